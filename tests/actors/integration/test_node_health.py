"""The status reports restarted servers, and replicas and votes that share a node."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

import rayqueue
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.health.model import HealthModel
from rayqueue.common.health.spread import stacked_partitions
from rayqueue.common.protocol.controller import BrokerInfo, DrainReason, MetadataResponse, PartitionInfo, TopicInfo
from rayqueue.common.protocol.health import (
    CRASH,
    OUT_OF_MEMORY,
    ClusterReport,
    ControllerReport,
    Process,
    ProcessReport,
    Restart,
)
from rayqueue.server.cluster.options import PlacementReport
from rayqueue.server.controller.placement import Location, plan_rebalance
from rayqueue.server.quorum.votes import leaving_votes, stacked_votes
from rayqueue.testing import InProcessCluster, wait_until

ZONES = {"a": "east", "b": "east", "c": "east", "x": "west", "y": "west"}


def metadata(nodes: str, replicas: list[int]) -> MetadataResponse:
    """Describes one partition, and a broker for each letter of `nodes`."""
    brokers = [BrokerInfo(number, "h", 1, node, "i", True, ZONES[node]) for number, node in enumerate(nodes)]
    partition = PartitionInfo(0, replicas[0], 0, replicas, replicas, "h", 1, "i")
    topic = TopicInfo("events", b"id", UNTYPED, {"min.insync.replicas": "1"}, [partition])
    return MetadataResponse("id", 1, brokers, "h", 1, 1, [topic])


def report(*restarts: Restart) -> ClusterReport:
    process = Process("broker-0", "broker", 0, -1, "a", "i", "h", 1)
    running = ProcessReport("broker", 1, "i", "running", restarts=restarts)
    return ClusterReport([(process, running)], ControllerReport(1, 1, {"i"}, [], [0]))


@pytest.mark.parametrize(
    ("nodes", "factor", "is_healthy"),
    [("aaa", 3, True), ("aab", 3, True), ("abca", 3, True), ("aabc", 3, False), ("aab", 2, False), ("xxabc", 4, True)],
)
def test_shared_node_is_a_problem_only_if_there_is_a_better_one(nodes: str, factor: int, is_healthy: bool) -> None:
    status = HealthModel(metadata(nodes, list(range(factor)))).status(report(), 0)
    assert status.healthy == is_healthy
    assert all("events-0" in problem for problem in status.problems)


@given(st.text(list(ZONES), min_size=5, max_size=7), st.integers(2, 5))
def test_rebalance_removes_the_problem(nodes: str, factor: int) -> None:
    assignment = {("events", 0): list(range(factor))}
    assignment |= plan_rebalance(assignment, {number: Location(ZONES[node], node) for number, node in enumerate(nodes)})
    assert not stacked_partitions(metadata(nodes, assignment["events", 0]))


def test_draining_broker_is_an_obstacle_and_its_node_is_not_free() -> None:
    cluster = metadata("abb", [1, 2])
    cluster.brokers[0].drain = DrainReason.NODE_DRAIN
    status = HealthModel(cluster).status(report(), 0)
    assert status.healthy and not status.ready


def test_votes_are_reported_while_they_can_be_spread_or_are_leaving() -> None:
    state = SimpleNamespace(coordinators={number: SimpleNamespace(node_id=node) for number, node in enumerate("aabc")})
    placement = PlacementReport(is_complete=True, coordinators={1: "a", 2: "b", 3: "c"}, voter_nodes=set("abc"))
    assert any(stacked_votes(state, [0, 1, 2], placement))
    assert not any(stacked_votes(state, [0, 1, 2], PlacementReport(voter_nodes=set("ab"))))
    assert any(leaving_votes([0, 1, 2, 3], placement))
    assert not any([*stacked_votes(state, [1, 2, 3], placement), *leaving_votes([1, 2, 3], placement)])


@pytest.mark.parametrize(
    ("cause", "count", "is_healthy"), [(CRASH, 5, True), (OUT_OF_MEMORY, 2, True), (OUT_OF_MEMORY, 3, False)]
)
def test_restarts_are_listed_for_a_limited_time(cause: str, count: int, is_healthy: bool) -> None:
    restarted = report(*[Restart("broker-0/groups", 1000, cause, "The message of Ray")] * count)
    status = HealthModel(None).status(restarted, 14 * 60_000)
    assert [(one.process, one.cause, one.count) for one in status.restarts] == [("broker-0/groups", cause, count)]
    assert cause in status.format()
    assert status.healthy == is_healthy and status.ready
    later = HealthModel(None).status(restarted, 16 * 60_000)
    assert later.healthy and not later.restarts


def test_broker_that_waits_for_its_move_is_a_problem_and_an_obstacle(tmp_path: Path) -> None:
    with InProcessCluster(tmp_path) as cluster, rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
        wait_until(lambda: admin.describe_health().ready)
        placement = PlacementReport(is_complete=True, coordinators={0: "old-node"}, moving={0: "free-node"})
        cluster._coordinators[0].placer = SimpleNamespace(report=placement, stop=lambda: None)
        status = admin.describe_health()
    assert "free-node" in status.problems[0] and "free-node" in status.obstacles[0]


@pytest.mark.slow
def test_broker_without_replicas_is_missed_until_it_has_restarted(tmp_path: Path) -> None:
    with InProcessCluster(tmp_path, brokers=2) as cluster, rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
        cluster.kill_broker(1)
        wait_until(lambda: len(admin.describe_cluster().brokers) == 1)  # The metadata omits it once it is fenced.
        status = admin.describe_health()
        assert [(broker.broker_id, broker.state) for broker in status.brokers] == [(0, "running"), (1, "gone")]
        assert [finding.subject for finding in status.findings] == ["brokers"]
        cluster.start_broker(1)
        wait_until(lambda: admin.describe_health().healthy)


@pytest.mark.parametrize("lost_nodes", [{"b"}, set()], ids=["through Ray", "by address"])
def test_lost_node_is_one_finding_with_its_address_and_the_topics_of_the_user(lost_nodes: set[str]) -> None:
    def topic(name: str, partitions: int, isr: list[int]) -> TopicInfo:
        infos = [PartitionInfo(number, 0, 0, [0, 1, 2], isr, "h", 1, "replica-a") for number in range(partitions)]
        return TopicInfo(name, name.encode(), UNTYPED, {"min.insync.replicas": "1"}, infos)

    processes: list[tuple[Process, ProcessReport | None]] = []
    for number, node in enumerate("abc"):
        for role in ("coordinator", "broker", "replica", "groups"):
            name = f"{role}-{node}"
            process = Process(name, role, number, 0, node, name, f"10.0.0.{number}", 1)
            processes.append((process, None if node == "b" else ProcessReport(role, 1, name, "running")))
    sessions = {process.incarnation for process, response in processes if response}
    controller = ControllerReport(1, 1, sessions, ["coordinator 1 has not responded for 9 s"], [0, 1, 2])
    topics = [topic("__consumer_offsets", 16, [0, 2]), topic("orders", 40, [0, 2]), topic("slow", 1, [0])]
    model = HealthModel(replace(metadata("abc", [0]), topics=topics))
    outage, other_cause = model.status(ClusterReport(processes, controller), 0, lost_nodes).findings
    assert "10.0.0.1" in outage.description and "slow" not in outage.description
    assert outage.description.index("orders") < outage.description.index("__consumer_offsets")
    assert other_cause.subject == "partitions" and "slow-0" in other_cause.description
