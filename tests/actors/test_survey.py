"""The decision whether a start creates a cluster, continues one, or waits for more nodes."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from rayqueue.actors.deployment import lifecycle, nodes, survey
from rayqueue.actors.deployment.nodes import NodeReport
from rayqueue.actors.deployment.survey import Survey
from rayqueue.common.metadata.records import SettingsRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.features import THIS_RELEASE, Release
from rayqueue.common.util.commands import ADVISED_COMMAND
from rayqueue.errors import BrokerNotAvailable, ConfigError, StorageError, UnsupportedVersion
from rayqueue.server.cluster.options import MetadataReplica
from rayqueue.server.controller.settings import StartSettings, plan_start
from rayqueue.server.raft.messages import Membership
from tests.actors.node_reports import EMPTY_NODES, SELECTOR, VOTERS, node


def survey_of(*reports: NodeReport) -> Survey:
    present = [voter for voter in VOTERS if nodes.holders_of(voter, reports)]
    replicas = [MetadataReplica(voter, (1, 1), Membership(VOTERS)) for voter in present]
    settings = SettingsRecord(1, node_selector=SELECTOR)
    return Survey(list(reports), "", nodes.find_cluster_id(list(reports)), replicas, settings)


@pytest.mark.parametrize(
    "found",
    [
        pytest.param(survey_of(replace(node("head"), has_cluster_file=True), *EMPTY_NODES), id="file on the head"),
        pytest.param(survey_of(node("d", 3), *EMPTY_NODES), id="broker without a coordinator"),
        pytest.param(survey_of(node("a", 0), *EMPTY_NODES), id="minority of the voters"),
        pytest.param(replace(survey_of(*EMPTY_NODES), cluster_id="id"), id="node monitor"),
    ],
)
def test_sign_of_a_cluster_prevents_a_start_on_enough_empty_nodes(found):
    assert isinstance(found.obstacle(3, is_overdue=True), StorageError)


def test_ray_with_tls_on_any_node_needs_an_explicit_protocol():
    survey_of(*EMPTY_NODES).check_protocol_is_chosen()
    found = survey_of(*EMPTY_NODES, replace(node("head"), ray_tls={"ssl.ca.location": "/tls/ca.pem"}))
    with pytest.raises(ConfigError, match=r"-c ssl\.ca\.location=/tls/ca\.pem"):
        found.check_protocol_is_chosen()
    chosen = plan_start(ClusterState(), StartSettings.parse({"security.protocol": "PLAINTEXT"})[0])
    replace(found, settings=chosen).check_protocol_is_chosen()


def test_new_cluster_needs_all_of_its_nodes():
    assert isinstance(survey_of(node("head"), node("x"), node("y")).obstacle(3, is_overdue=True), ConfigError)
    assert survey_of(node("head"), *EMPTY_NODES).obstacle(3, is_overdue=False) is None


def test_existing_cluster_starts_without_a_late_minority():
    found = survey_of(node("head"), node("a", 0), node("c", 2))
    assert found.obstacle(3, is_overdue=False)
    assert found.obstacle(3, is_overdue=True) is None
    assert found.obstacle(5, is_overdue=True)


def test_worker_that_has_lost_its_label_still_counts():
    found = survey_of(node("a", 0), node("b", 1), replace(node("c", 2), labels={}))
    assert found.obstacle(3, is_overdue=False) is None


def test_shared_file_system_does_not_stand_in_for_the_selected_nodes():
    head, *selected = [node(name, 0, 1, 2) for name in ("head", "a", "b", "c")]
    assert survey_of(head).obstacle(1, is_overdue=True)
    assert survey_of(head, selected[0]).obstacle(3, is_overdue=True)
    assert list(survey_of(head, *selected).place_coordinators().values()) == selected


@pytest.mark.parametrize(("version", "is_usable"), [("0.8.0", False), ("0.9.0", True), ("0.10.0.dev0", True)])
def test_node_with_an_outdated_release_is_not_usable(monkeypatch, version, is_usable):
    monkeypatch.setattr(nodes.ray, "get", lambda task, timeout: task)
    release = [version, THIS_RELEASE.min_level, THIS_RELEASE.max_level]
    probe = {"version": version, "installation": {"release": release, "field_of_a_later_release": 1}}
    assert nodes.probe_result(probe, replace(node("a", 0), is_usable=False), "data").is_usable is is_usable


def test_new_cluster_rejects_a_node_without_its_feature_level():
    newer = Release("999.0", THIS_RELEASE.max_level, THIS_RELEASE.max_level + 1)
    assert survey_of(node("a"), replace(node("b"), release=newer)).place_coordinators() == {0: node("a")}
    with pytest.raises(UnsupportedVersion):
        survey_of(replace(node("a"), release=newer), node("b")).place_coordinators()


def test_start_waits_only_with_min_nodes_and_joins_a_concurrent_start(monkeypatch):
    joined = [node("a", 0)]
    late = [node("b", 1), node("c", 2)]
    monkeypatch.setattr(nodes, "list_nodes", lambda: joined)
    monkeypatch.setattr(survey, "POLL_INTERVAL_S", 0)

    def wait(min_nodes: int | None, is_running: bool) -> Survey | None:
        return survey.wait_for_nodes(
            lambda: survey_of(*joined), min_nodes, lambda: is_running, lambda _: joined.append(late.pop())
        )

    with pytest.raises(StorageError):
        wait(None, is_running=False)
    assert wait(3, is_running=True) is None
    assert len(wait(3, is_running=False).replicas) == 3


HEAD_OF_A_CLUSTER = replace(node("head"), has_cluster_file=True)


def first_reason(*joined: NodeReport) -> str:
    """Returns the first reason that a start for three nodes reports."""

    def stop(reason: str) -> None:
        raise InterruptedError(reason)

    with pytest.raises(InterruptedError) as stopped:
        survey.wait_for_nodes(lambda: survey_of(*joined), 3, lambda: False, stop)
    return str(stopped.value)


@pytest.mark.parametrize("joined", [(), (node("a", 0),), (node("x"),)], ids=["no node", "one node", "one empty node"])
def test_start_advises_no_recovery_until_the_nodes_have_had_time_to_boot(monkeypatch, joined):
    assert not ADVISED_COMMAND.search(first_reason(HEAD_OF_A_CLUSTER, *joined))
    monkeypatch.setattr(survey, "NODE_BOOT_S", 0)
    assert ADVISED_COMMAND.search(first_reason(HEAD_OF_A_CLUSTER, *joined))


def test_start_advises_a_recovery_at_once_if_all_nodes_have_joined():
    reason = first_reason(HEAD_OF_A_CLUSTER, node("a", 0), *EMPTY_NODES[:2])
    assert "'rayqueue quorum recover'" in reason and survey.EMPTY_DISK_CAUSES not in reason


def test_start_that_finds_only_empty_disks_names_the_causes():
    assert survey.EMPTY_DISK_CAUSES in first_reason(HEAD_OF_A_CLUSTER, *EMPTY_NODES)
    unreadable = replace(node("z"), is_usable=False)
    assert survey.EMPTY_DISK_CAUSES not in first_reason(HEAD_OF_A_CLUSTER, *EMPTY_NODES[:2], unreadable)


def test_start_finds_a_disk_that_is_mounted_while_it_waits(monkeypatch):
    joined = [HEAD_OF_A_CLUSTER, node("a"), node("b"), node("c")]
    mounted = [HEAD_OF_A_CLUSTER, node("a", 0), node("b", 1), node("c", 2)]
    monkeypatch.setattr(nodes, "list_nodes", lambda: joined)
    monkeypatch.setattr(survey, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(survey, "REPROBE_INTERVAL_S", -1)
    take = Mock(side_effect=[survey_of(*joined), survey_of(*mounted)])
    report_once = Mock(side_effect=[None])
    assert len(survey.wait_for_nodes(take, 3, lambda: False, report_once).replicas) == 3


@pytest.mark.parametrize("error", [BrokerNotAvailable("No response."), ConfigError("Cannot set up the runtime_env.")])
def test_quorum_is_not_recovered_while_a_node_has_not_run_its_probe(error, monkeypatch):
    monkeypatch.setattr(nodes, "probe_all", lambda _: ([node("a", 0), NodeReport("b", error=error)], ""))
    monkeypatch.setattr(nodes, "find_metadata", lambda *_: [])
    with pytest.raises(type(error)):
        lifecycle._find_survivor("data")
