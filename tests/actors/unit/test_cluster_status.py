"""The problems, the groups and the formatting of a cluster status."""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace
from typing import Any

import pytest

from rayqueue import admin
from rayqueue.client.admin.descriptions import GroupSummary
from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.model import partition_findings, process_findings
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.health.status import Finding, GroupStatus, PartitionStatus, ProcessStatus, QueueStatus, TopicStatus
from rayqueue.errors import RequestTimeout


def partition_problems(found: ClusterStatus) -> list[str]:
    return [str(finding) for finding in partition_findings(found)]


def status(*partitions: PartitionStatus) -> ClusterStatus:
    return ClusterStatus("c", "id", "h:1", False, "", 3, 17, [], [TopicStatus("t", False, list(partitions))])


def test_healthy_partition_has_no_problems() -> None:
    found = status(PartitionStatus(0, 1, 4, [1, 2, 3], [1, 2, 3], offline=False, min_isr=2))
    assert partition_problems(found) == []
    assert repr(found) == str(found)


def test_problems_are_ordered_by_severity() -> None:
    found = status(
        PartitionStatus(0, 1, 4, [1, 2, 3], [1, 2], offline=False, min_isr=2),
        PartitionStatus(1, 1, 4, [1, 2, 3], [1], offline=False, elr=[2], min_isr=2),
        PartitionStatus(2, -1, 4, [1, 2, 3], [3], offline=True, min_isr=1),
        PartitionStatus(3, 1, 9, [1, 2, 3], [1], offline=False, min_isr=1, unclean=True),
    )
    offline, unclean, minimum, replicated = partition_problems(found)
    assert "t-2" in offline
    assert "t-3" in unclean
    assert "t-1" in minimum and "t-0" not in minimum
    assert all(f"t-{number}" in replicated for number in range(4))
    assert "1 (eligible 2)" in found.format(verbose=True)
    counts = found.to_dict()
    assert [counts[k] for k in ("under_replicated", "under_min_isr", "offline", "unclean")] == [4, 1, 1, 1]


def test_reassignment_is_listed_but_is_not_a_problem() -> None:
    moving = PartitionStatus(0, 1, 4, [1, 2, 3], [1, 2], offline=False, adding=[3], removing=[2], min_isr=1)
    found = status(moving)
    assert partition_problems(found) == [] and found.reassigning == [("t", 0)]
    assert "1,-2,+3" in found.format(verbose=True)
    (topic,) = found.to_dict()["topics"]
    shown = topic["partitions"][0]
    assert (shown["adding"], shown["removing"], shown["reassigning"], shown["leader_epoch"]) == ([3], [2], True, 4)
    assert (shown["under_replicated"], shown["under_min_isr"]) == (False, False)


def test_processes_on_a_lost_node_share_one_problem() -> None:
    def process(role: str, number: int, state: str, node_id: str) -> ProcessStatus:
        broker, coordinator = (-1, number) if role == "coordinator" else (number, -1)
        return ProcessStatus(
            role, broker, -1, state, "reason" * (state != "running"), "", 0, node_id, "", "", coordinator_id=coordinator
        )

    processes = [
        process("coordinator", 1, "gone", "lost"),
        process("broker", 0, "gone", "lost"),
        process("groups", 0, "gone", "lost"),
        process("broker", 1, "gone", "alive"),
        process("broker", 2, "running", "alive"),
        process("groups", 2, "gone", "before"),  # The broker has moved to a new node.
        dataclasses.replace(process("replica", 2, "running", "alive"), slot=1, problem="t-0: full"),
        process("standby", 2, "gone", "alive"),
        process("console", 2, "failed", "alive"),
    ]
    lost_node, *others = map(str, process_findings(processes, {"lost", "before"}))
    assert "coordinator 1" in lost_node and "broker 0" in lost_node
    names = ["Broker 1 ", "Broker 2 groups", "Broker 2 replica 1"]
    assert all(problem.startswith(name) for problem, name in zip(others, names, strict=True))


class SlowAdmin:
    """An admin client with three groups. Describing one advances the clock by two seconds."""

    now_s = 0.0

    def __init__(self, settings: Any, **keywords: Any) -> None:
        self.settings = settings

    def __enter__(self) -> SlowAdmin:
        return self

    def __exit__(self, *error: object) -> None:
        """Does nothing."""

    def list_groups(self) -> list[GroupSummary]:
        return [GroupSummary(name, "Stable", 2) for name in "abc"]

    def describe_group(self, group: str) -> Any:
        SlowAdmin.now_s += 2.0
        return SimpleNamespace(state="Stable", members=[1, 2], lag=7)


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    SlowAdmin.now_s = 0.0
    monkeypatch.setattr(admin, "AdminClient", SlowAdmin)
    monkeypatch.setattr(admin, "time", SimpleNamespace(monotonic=lambda: SlowAdmin.now_s))


def with_groups_topic() -> ClusterStatus:
    return ClusterStatus("c", "id", "h:1", False, "", 3, 17, [], [TopicStatus(GROUPS_TOPIC, True, [])])


def test_groups_after_the_deadline_have_no_lag(slow: None) -> None:
    found = admin.with_groups(with_groups_topic(), {})
    assert [one.lag for one in found.groups] == [7, 7, None]
    assert {(one.state, one.members) for one in found.groups} == {("Stable", 2)}


def test_failure_to_list_groups_is_shown(slow: None, monkeypatch: pytest.MonkeyPatch) -> None:
    def time_out(_: SlowAdmin) -> list[GroupStatus]:
        raise RequestTimeout("The request timed out.")

    monkeypatch.setattr(SlowAdmin, "list_groups", time_out)
    found = admin.with_groups(with_groups_topic(), {})
    assert found.groups == [] and found.groups_error and found.groups_error in found.format()


def test_suspect_replica_is_a_problem() -> None:
    found = status(PartitionStatus(0, 1, 4, [1], [1], offline=False, suspect=[1]))
    (problem,) = partition_problems(found)
    assert "t-0" in problem and "rayqueue log salvage" in problem
    assert found.suspect == [("t", 0)] and found.to_dict()["suspect"] == 1


def test_waiting_reassignment_names_the_brokers_that_it_waits_for() -> None:
    copying = PartitionStatus(0, 7, 4, [7, 8, 9], [7], offline=False, adding=[9], removing=[8])
    blocked = dataclasses.replace(copying, isr=[7, 9], suspect=[7])
    assert "9" in copying.reassignment_wait and "7" not in copying.reassignment_wait
    assert "7" in blocked.reassignment_wait and "9" not in blocked.reassignment_wait
    assert blocked.reassignment_wait in partition_problems(status(blocked))[-1]
    assert copying.reassignment_wait in status(copying).format()
    assert PartitionStatus(0, 7, 4, [7], [7], offline=False).reassignment_wait == ""


def test_summary_starts_with_the_pipeline_and_fits_one_screen() -> None:
    partitions = [PartitionStatus(0, 0, 1, [0], [0], offline=False)]
    stages = [
        StageStatus("load", "load-group", "s3://landing", "texts", "running", ledger="load.ledger"),
        StageStatus("embed", "embed-group", "texts", "vectors", "running"),
        StageStatus("index", "index-group", "vectors", "", "failed"),
    ]
    found = dataclasses.replace(
        status(),
        processes=[ProcessStatus("broker", n, -1, "running", "", f"node{n}:7001", 1, "", "", "") for n in range(9)],
        topics=[TopicStatus(name, True, partitions) for name in (GROUPS_TOPIC, "load.ledger", "texts", "bank.ledger")],
        groups=[GroupStatus(name, "Stable", 1, 0) for name in ("audit", "embed-group")],
        stages=stages,
        findings=[Finding("stages", "The sink has failed.")],
        console_url="http://node0:8092",
        feature_level=4,
    )
    summary = found.format()
    positions = [summary.index(text) for text in ("The sink", "embed", "texts", "bank.ledger", "audit", "9 running")]
    assert positions == sorted(positions)
    assert len(summary.splitlines()) <= 24
    for detail in (GROUPS_TOPIC, "load.ledger", "embed-group", "7001"):
        assert detail not in summary
        assert detail in found.format(verbose=True) and detail in str(found.to_dict())


def test_unnamed_queues_share_one_line_with_their_totals() -> None:
    partitions = [PartitionStatus(0, 0, 1, [0], [0], offline=False)]
    *names, ordinary_topic = [f"queue-{number:032x}" for number in range(201)]
    topics = [TopicStatus(name, False, partitions) for name in (ordinary_topic, "queue-jobs", "dlq.queue-jobs")]
    without = dataclasses.replace(status(), topics=topics, queues=[QueueStatus("queue-jobs", 7)])
    found = dataclasses.replace(
        without,
        topics=topics + [TopicStatus(prefix + name, False, partitions) for name in names for prefix in ("", "dlq.")],
        queues=without.queues + [QueueStatus(name, 3, 0, 1, 2, 700.0) for name in names[:10]],
    )
    lines = [line.split() for line in found.format().splitlines()]
    lines.remove(["(200", "unnamed)", "30", "0", "10", "700", "s", "20"])
    assert lines == [line.split() for line in without.format().splitlines()]
    assert ordinary_topic in found.format()
    assert f"Queue {names[0]!r} has dead letters" in found.format(verbose=True)
    offline = dataclasses.replace(found, queues=[*found.queues, QueueStatus(names[10], None, None, None)])
    assert "(200 unnamed) ? ? ? - 20" in " ".join(offline.format().split())
