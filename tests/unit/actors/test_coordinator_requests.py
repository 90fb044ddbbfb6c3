"""What leaders ask of the coordinator: asked again while the outcome is not known, and no longer."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from rayqueue.actors.replication import coordinator_requests
from rayqueue.actors.replication.assignments import resignation
from rayqueue.actors.replication.coordinator_requests import CoordinatorRequests
from rayqueue.coordination.metadata import PartitionRecord
from rayqueue.errors import BrokerNotAvailable, ClusterMismatch, RayQueueError, UnknownTopicOrPartition
from rayqueue.protocol.api import Empty
from rayqueue.protocol.controller import AlterPartitionsResponse, Resignation, ResignReason
from rayqueue.replication import events as ev

WAIT_S = 10.0


class Partition:
    topic_id, partition = b"t" * 16, 0
    log = SimpleNamespace(lacks_records=True)


class Coordinator:
    """Stands in for the channel: answers with what it was given, in order; an error is raised."""

    def __init__(self, *answers: Any) -> None:
        self.answers = list(answers)
        self.asked: list[str] = []
        self.requests: list[Any] = []
        self.changed = threading.Condition()

    def call(self, action: str, request: Any, *_: Any) -> Any:
        with self.changed:
            self.asked.append(action)
            self.requests.append(request)
            answer = self.answers.pop(0)
            self.changed.notify_all()
        if isinstance(answer, RayQueueError):
            raise answer
        return answer

    def wait_for(self, count: int) -> None:
        with self.changed:
            assert self.changed.wait_for(lambda: len(self.asked) >= count, WAIT_S)


@pytest.fixture(autouse=True)
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordinator_requests, "RETRY_S", 0.001)


def started(coordinator: Coordinator) -> tuple[CoordinatorRequests, list[ev.IsrRefused]]:
    refused: list[ev.IsrRefused] = []
    return CoordinatorRequests(coordinator, 1, 0, "i", lambda _, event: refused.append(event)), refused  # type: ignore[arg-type]


def test_a_proposal_is_repeated_until_its_outcome_is_known() -> None:
    away = BrokerNotAvailable("the coordinator is away")
    coordinator = Coordinator(away, away, AlterPartitionsResponse(1, [""]))
    proposals, refused = started(coordinator)
    proposals.propose(Partition(), ev.ProposeIsr([(1, "i")], 0, 3))  # type: ignore[arg-type]
    coordinator.wait_for(3)
    proposals.stop()
    assert refused == [] and coordinator.asked == ["alter_partitions"] * 3


@pytest.mark.parametrize("answer", [AlterPartitionsResponse(1, ["FencedLeaderEpoch"]), ClusterMismatch("gone")])
def test_a_refusal_is_told_and_not_repeated(answer: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    coordinator = Coordinator(answer, Empty())
    proposals, refused = started(coordinator)
    proposals.propose(Partition(), ev.ProposeIsr([(1, "i")], 0, 3))  # type: ignore[arg-type]
    coordinator.wait_for(1)
    proposals.resign(Partition(), ev.Resign(0))  # type: ignore[arg-type]
    coordinator.wait_for(2)
    proposals.stop()
    assert [event.partition_epoch for event in refused] == [3]
    assert coordinator.asked == ["alter_partitions", "resign"]
    said = [record.getMessage() for record in caplog.records if record.name == coordinator_requests.__name__]
    assert not [text for text in said if "refused" in text], "each broker that is being restarted brings many of them"


def test_a_loss_counts_only_under_the_partition_epoch_in_which_it_was_found() -> None:
    """Asked again after the answer was lost, it must not take out a replica that is in sync again."""
    record = PartitionRecord(
        Partition.topic_id, 0, [1, 2], [0, 0], isr=[1, 2], elr=[], leader=2, leader_epoch=4, partition_epoch=9
    )
    lost = resignation(record, 1, "i", lost=True)
    assert lost is not None
    coordinator = Coordinator(Empty())
    proposals, _ = started(coordinator)
    proposals.resign(Partition(), lost)  # type: ignore[arg-type]
    coordinator.wait_for(1)
    proposals.stop()
    assert coordinator.requests[0].partitions == [Resignation(Partition.topic_id, 0, 4, ResignReason.SUSPECT, 9)]


def test_a_leader_of_a_topic_that_is_gone_does_not_ask_to_be_replaced_for_ever() -> None:
    coordinator = Coordinator(UnknownTopicOrPartition("deleted"), Empty())
    proposals, _ = started(coordinator)
    proposals.resign(Partition(), ev.Resign(0))  # type: ignore[arg-type]
    coordinator.wait_for(1)
    proposals.resign(Partition(), ev.Resign(1))  # type: ignore[arg-type]
    coordinator.wait_for(2)
    proposals.stop()
    assert coordinator.asked == ["resign"] * 2 and coordinator.answers == []


def test_the_end_of_a_log_is_told_until_it_is_taken_also_while_this_process_counts_as_gone() -> None:
    coordinator = Coordinator(BrokerNotAvailable("away"), ClusterMismatch("gone"), Empty())
    proposals, _ = started(coordinator)
    proposals.report(Partition(), ev.ReportLogEnd(3, 2, 70))  # type: ignore[arg-type]
    coordinator.wait_for(3)
    proposals.stop()
    assert coordinator.asked == ["report_log_ends"] * 3 and coordinator.answers == []
    assert coordinator.requests[-1].logs[0].log_end
