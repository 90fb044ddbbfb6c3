"""A high watermark rides on the next batch; it is told by itself only where none has come for a while."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from rayqueue.actors.replication import replica_hands
from rayqueue.actors.replication.replica_hands import WATERMARK_MS, ReplicaHands
from rayqueue.protocol.messages.follow import FollowHello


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
        assert due_ms <= now_ms + WATERMARK_MS
        hands.tick(due_ms)
    assert busy.tell_followers.call_count == 1
