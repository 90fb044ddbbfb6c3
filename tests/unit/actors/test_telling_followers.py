"""A high watermark rides on the next batch; it is told by itself only where none has come for a while."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from unittest.mock import Mock

import pytest

from rayqueue.actors.replication import replica_hands
from rayqueue.actors.replication.replica_hands import WATERMARK_MS, ReplicaHands
from rayqueue.protocol.replica import FollowHello


@pytest.fixture
def hands() -> Iterator[ReplicaHands]:
    made = ReplicaHands(FollowHello(1, 0, "1a"), None, Mock(), Mock(), Mock(), 1 << 20, 1 << 20, Mock())
    yield made
    made.stop()


def test_followers_of_a_busy_partition_get_no_message_besides_its_batches(
    hands: ReplicaHands, monkeypatch: pytest.MonkeyPatch
) -> None:
    busy, quiet = Mock(closed=False), Mock(closed=False)
    now_ms = 0
    monkeypatch.setattr(replica_hands, "boot_ms", lambda: now_ms)
    hands.tell_later(quiet)
    for now_ms in range(5 * WATERMARK_MS):
        hands.told(busy)
        hands.tell_later(busy)
        hands.tick(now_ms)
        assert (busy.tell_followers.call_count, quiet.tell_followers.call_count) == (0, now_ms >= WATERMARK_MS)
    while (due_ms := hands.next_deadline_ms()) is not None:
        assert due_ms <= now_ms + 2 * WATERMARK_MS
        hands.tick(due_ms)
    assert busy.tell_followers.call_count == 1


def test_partitions_that_come_due_one_after_the_other_are_told_together(
    hands: ReplicaHands, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_ms = 0
    monkeypatch.setattr(replica_hands, "boot_ms", lambda: now_ms)
    waits_ms: list[int] = []
    turns: set[int] = set()

    def tell(since_ms: int) -> None:
        waits_ms.append(now_ms - since_ms)
        turns.add(now_ms)

    for now_ms in range(10 * WATERMARK_MS):
        hands.tell_later(Mock(closed=False, tell_followers=partial(tell, now_ms)))
        hands.tick(now_ms)
    assert len(turns) == 9
    assert WATERMARK_MS <= min(waits_ms) <= max(waits_ms) <= 2 * WATERMARK_MS
