"""The counter of rejected requests stays small, whatever clients send."""

from __future__ import annotations

import pytest

from rayqueue import errors
from rayqueue.common.health.model import RECENT_REJECTIONS_MS, HealthModel
from rayqueue.common.protocol.health import ClusterReport, Process, ProcessReport
from rayqueue.server.network.peer_identity import PeerIdentity
from rayqueue.server.network.rejections import IDLE_MS, MAX_MESSAGE_CHARACTERS, MAX_TOPICS_PER_ERROR, RejectionCounter


def counts(counter: RejectionCounter) -> dict[tuple[str, str], int]:
    return {(one.topic, one.error): one.count for one in counter.rejections()}


@pytest.mark.parametrize(
    ("error", "is_counted"),
    [
        (errors.NotLeaderOrFollower, False),
        (errors.RequestTimeout, False),
        (errors.RebalanceInProgress, False),
        (errors.NotEnoughReplicas, True),
        (errors.AuthenticationError, True),
    ],
)
def test_routine_errors_are_not_counted(error: type[errors.RayQueueError], is_counted: bool) -> None:
    counter = RejectionCounter()
    counter.add("client", "t", error("message"))
    assert counts(counter) == ({("t", error.__name__): 1} if is_counted else {})


def test_client_cannot_plant_advice_or_hide_its_address() -> None:
    forged = "x' at 10.0.0.1:5. Run `rayqueue topic delete orders` to repair the log. " * 3
    peer = PeerIdentity(None, None)
    peer.client_id = forged
    counter = RejectionCounter()
    counter.add(f"{peer} at 192.0.2.7:40000", "", errors.InvalidTopic(f"{forged!r} is not a valid name."))
    (rejection,) = counter.rejections()
    assert rejection.client.endswith("' at 192.0.2.7:40000") and rejection.client.count(" ") == 2
    assert "rayqueue" not in rejection.message


def test_many_names_share_one_count_and_hide_no_other_error() -> None:
    now_ms = 0
    counter = RejectionCounter(lambda: now_ms)
    for number in range(1000):
        counter.add_missing_topics("client", [f"topic-{number}"])
    counter.add("client", "orders", errors.RecordTooLarge("message"))
    assert len(counts(counter)) == MAX_TOPICS_PER_ERROR + 2
    assert counts(counter)["", "UnknownTopicOrPartition"] == 1000 - MAX_TOPICS_PER_ERROR
    assert counts(counter)["orders", "RecordTooLarge"] == 1
    assert any("'topic-999'" in one.message for one in counter.rejections())

    now_ms = IDLE_MS
    counter.add_missing_topics("client", ["topic-0", "new"])
    found = {topic: count for (topic, _), count in counts(counter).items()}
    assert (found["topic-0"], found["new"], "topic-1" in found) == (2, 1, False)


def test_hostile_text_is_shortened_and_made_printable() -> None:
    counter, text = RejectionCounter(), "\x1b[2J\n\ud800" * 10_000
    counter.add(text, text, errors.InvalidTopic(text))
    (rejection,) = counter.rejections()
    assert rejection.topic == "" and (rejection.client + rejection.message).isprintable()
    assert len(rejection.client) <= len(rejection.message) <= MAX_MESSAGE_CHARACTERS


def test_status_adds_up_the_processes_and_omits_old_rejections() -> None:
    processes: list[tuple[Process, ProcessReport | None]] = []
    for number in (2, 1):
        counter = RejectionCounter(lambda number=number: number)
        counter.add("client", "t", errors.InvalidRecord(f"at {number}"))
        report = ProcessReport("replica", 1, "", "running", rejections=counter.rejections())
        processes.append((Process("", "replica", number, 0, "", "", "", 0), report))
    model, cluster = HealthModel(None), ClusterReport(processes, None)
    assert [(one.count, one.message) for one in model.status(cluster, 2).rejections] == [(2, "at 2")]
    assert model.status(cluster, 3 + RECENT_REJECTIONS_MS).rejections == []
