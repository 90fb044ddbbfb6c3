"""The rules by which a leader advances the high watermark and changes the ISR."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.metadata.records import PartitionRecord
from rayqueue.server.replication.isr import UNKNOWN_OFFSET, IsrTracker

CONFIG = BrokerConfig.parse(
    {"replica.lag.time.max.ms": 10_000, "replica.socket.timeout.ms": 2_000, "replica.fetch.backoff.ms": 100}
)
INCARNATIONS = {1: "a", 2: "b", 3: "c"}


def record(isr: list[int], partition_epoch: int = 0) -> PartitionRecord:
    return PartitionRecord(b"t" * 16, 0, [1, 2, 3], 0, isr, [], 1, 0, partition_epoch)


def leader_of(isr: list[int], epoch_start_offset: int = 0) -> IsrTracker:
    tracker = IsrTracker(1, epoch_start_offset, CONFIG)
    tracker.update(record(isr), INCARNATIONS, 0.0)
    return tracker


def acknowledge(tracker: IsrTracker, broker_id: int, offset: int, leader_end: int = 10, now_s: float = 0.0) -> None:
    follower = tracker.followers[broker_id]
    follower.subscription = SimpleNamespace(last_request_s=now_s)
    follower.acknowledge(offset, leader_end, now_s)


def proposal(tracker: IsrTracker, log_end: int, high_watermark: int, now_s: float) -> list[int] | None:
    followers = tracker.propose(log_end, high_watermark, now_s)
    return None if followers is None else [follower.broker_id for follower in followers]


def test_high_watermark_waits_for_the_leader_and_every_member() -> None:
    tracker = leader_of([1, 2, 3])
    acknowledge(tracker, 2, 10)
    assert tracker.replicated_offset(10, 2) == UNKNOWN_OFFSET
    acknowledge(tracker, 3, 7)
    assert (tracker.replicated_offset(10, 2), tracker.replicated_offset(5, 2)) == (7, 5)


def test_high_watermark_stops_while_the_isr_is_too_small() -> None:
    tracker = leader_of([1])
    assert (tracker.replicated_offset(10, 2), tracker.replicated_offset(10, 1)) == (UNKNOWN_OFFSET, 10)


def test_acknowledgement_neither_decreases_nor_exceeds_the_leaders_log() -> None:
    tracker = leader_of([1, 2])
    acknowledge(tracker, 2, 99)
    acknowledge(tracker, 2, 3)
    assert tracker.followers[2].end_offset == 10


@pytest.mark.parametrize(("epoch_start", "high_watermark"), [(8, 2), (2, 8)])
def test_follower_joins_at_the_high_watermark_and_the_epoch_start(epoch_start: int, high_watermark: int) -> None:
    tracker = leader_of([1, 2], epoch_start)
    acknowledge(tracker, 3, 7)
    assert proposal(tracker, 10, high_watermark, 0.0) is None
    acknowledge(tracker, 3, 8)
    assert proposal(tracker, 10, high_watermark, 0.0) == [2, 3]
    assert proposal(tracker, 10, high_watermark, 0.0) is None


def test_proposed_member_counts_until_the_next_partition_epoch_even_after_a_rejection() -> None:
    tracker = leader_of([1, 2])
    acknowledge(tracker, 2, 10)
    acknowledge(tracker, 3, 8)
    assert proposal(tracker, 10, 8, 0.0) == [2, 3]
    tracker.reject(0, 0.0)
    assert tracker.replicated_offset(10, 2) == 8
    tracker.followers[3].subscription = None
    assert (proposal(tracker, 10, 8, 0.05), proposal(tracker, 10, 8, 0.1)) == (None, [2])
    tracker.update(record([1, 2], partition_epoch=1), INCARNATIONS, 0.2)
    assert tracker.replicated_offset(10, 2) == 10


def test_silent_follower_is_proposed_for_removal_but_counts_until_the_commit() -> None:
    tracker = leader_of([1, 2, 3])
    acknowledge(tracker, 2, 10)
    acknowledge(tracker, 3, 4)
    assert (proposal(tracker, 10, 4, 1.9), proposal(tracker, 10, 4, 2.0)) == (None, [2])
    assert tracker.replicated_offset(10, 2) == 4


def test_slow_follower_stays_until_the_lag_limit() -> None:
    tracker = leader_of([1, 2])
    acknowledge(tracker, 2, 1, now_s=9.0)
    assert (proposal(tracker, 10, 1, 9.9), proposal(tracker, 10, 1, 10.0)) == (None, [])


def test_follower_that_stays_one_write_behind_is_in_sync() -> None:
    tracker = leader_of([1, 2])
    for second in range(30):
        acknowledge(tracker, 2, second, leader_end=second + 1, now_s=second)
        assert proposal(tracker, second + 1, second, second) is None


def test_idle_follower_is_never_removed() -> None:
    tracker = leader_of([1, 2])
    acknowledge(tracker, 2, 10)
    assert proposal(tracker, 10, 10, 1e6) is None and tracker.is_settled(10, 1e6)


def test_restart_discards_the_followers_progress() -> None:
    tracker = leader_of([1, 2])
    acknowledge(tracker, 2, 10)
    (replaced,) = tracker.update(record([1, 2]), {**INCARNATIONS, 2: "new"}, 1.0)
    assert replaced.incarnation == "b" and tracker.replicated_offset(10, 2) == UNKNOWN_OFFSET
