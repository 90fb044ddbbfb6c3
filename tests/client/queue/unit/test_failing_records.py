"""A share group without a delivery limit keeps its failing records, and they do not hold up the others."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rayqueue.common.config.group import MAX_DELIVERY_COUNT
from rayqueue.common.protocol.share import CLOSING_DELAY, AcknowledgeType, RecordState, ShareState, StateBatch
from rayqueue.server.share import share_partition
from rayqueue.server.share.share_partition import SharePartition
from tests.client.queue.unit.harness import LOCK_MS, Leader

ACCEPT, RELEASE, REJECT, RENEW, RETURN = AcknowledgeType
MAX_BACKOFF_MS = 300_000


def group(records: int, **settings) -> Leader:
    """Returns a group without a dead-letter topic, by default without a limit and a backoff."""
    return Leader(records, **{"errors_deadletterqueue_topic_name": None, "share_delivery_count_limit": None} | settings)


def work(leader: Leader, is_bad, max_records: int = 100) -> tuple[list[int], bool]:
    """Fetches a batch, which fails as a whole if it has a bad record. Returns it, and whether it has succeeded."""
    offsets = list(leader.acquire("a", max_records))
    assert offsets == sorted(offsets)
    succeeds = not any(map(is_bad, offsets))
    for first, end in [(batch.first_offset, batch.end_offset) for batch in leader.machine._locks_of("a")]:
        assert leader.acknowledge("a", first, end, ACCEPT if succeeds else RELEASE) is None
    return offsets, succeeds


def fail_all(leader: Leader, times: int) -> None:
    for _ in range(times):
        work(leader, lambda _: True, leader.high_watermark)


def test_default_backoff_doubles_up_to_its_maximum_and_the_record_stays():
    leader = group(1, share_retry_backoff_ms=None)
    for delivery in range(1, 13):
        assert leader.acquire("a", 1) == {0: delivery}
        leader.acknowledge("a", 0, 1, RELEASE)
        leader.fail_over()
        leader.advance(min(1_000 << delivery - 1, MAX_BACKOFF_MS) - 1)
        assert not leader.acquire("a", 1)
        leader.advance(1)
    leader.acquire("a", 1)
    leader.acknowledge("a", 0, 1, REJECT)
    assert (leader.machine.dead_count, leader.machine.start_offset) == (1, 1)


def test_delivery_count_stops_at_its_maximum():
    leader = group(1, share_retry_backoff_ms=None)
    state = ShareState(1, batches=[StateBatch(0, 1, RecordState.AVAILABLE, MAX_DELIVERY_COUNT - 1)])
    leader.machine = SharePartition(leader.config, state, 1, leader.now)
    for _ in range(3):
        assert leader.acquire("a", 1) == {0: MAX_DELIVERY_COUNT}
        leader.acknowledge("a", 0, 1, RELEASE)
        leader.advance(MAX_BACKOFF_MS)


@pytest.mark.parametrize("backoff_ms", [None, 1_000])
@pytest.mark.parametrize("ending", ["close", "crash", "expiry"])
def test_default_backoff_begins_with_the_third_member_that_ends(ending, backoff_ms):
    leader, delayed = group(1, share_retry_backoff_ms=backoff_ms), []
    for _ in range(3):
        assert leader.acquire("a", 1)
        if ending == "close":
            leader.acknowledge("a", 0, 1, RELEASE, delay_ms=CLOSING_DELAY)
        elif ending == "crash":
            leader.machine.abandon("a", leader.now)
        else:
            leader.advance(LOCK_MS)
        delayed.append(leader.machine.delayed_count)
        leader.advance(MAX_BACKOFF_MS)
    assert delayed == ([0, 0, 1] if backoff_ms is None else [1, 1, 1])


def test_good_records_of_a_failing_batch_succeed_at_their_fifth_delivery():
    leader = group(100)
    fail_all(leader, 4)
    assert [work(leader, {0, 50}.__contains__)[0] for _ in range(100)] == [[offset] for offset in range(100)]
    assert leader.machine.waiting_count(100) == 2


@pytest.mark.parametrize("kills_member", [False, True])
def test_records_that_are_always_due_take_turns_with_each_other_and_with_new_ones(kills_member):
    leader = group(3)
    fail_all(leader, 4)
    if kills_member:
        for _ in range(3):
            leader.acquire("a", 1)
            leader.machine.abandon("a", leader.now)
    leader.high_watermark = 1_000
    fetches = []
    for _ in range(12):
        offsets = list(leader.acquire("a", 10))
        fetches.append(offsets[0])
        if offsets[0] < 3 and kills_member:
            leader.machine.abandon("a", leader.now)
        else:
            leader.acknowledge("a", offsets[0], offsets[-1] + 1, RELEASE if offsets[0] < 3 else ACCEPT)
    assert [offset for offset in fetches if offset < 3] == [0, 1, 2, 0, 1, 2]


def test_isolation_does_not_fill_the_state(monkeypatch):
    monkeypatch.setattr(share_partition, "MAX_BATCHES", 20)
    leader = group(100)
    fail_all(leader, 60)
    leader.high_watermark = 101
    assert not leader.machine.is_at_batch_limit and list(leader.acquire("a", 1)) == [100]


def test_fetches_grow_after_an_outage_until_a_record_fails(monkeypatch):
    monkeypatch.setattr(share_partition, "RECOVERIES_PER_FAILING_RECORD", 2)
    leader = group(1_000)
    fail_all(leader, 4)
    sizes = [len(work(leader, lambda _: False)[0]) for _ in range(16)]
    assert sizes[:4] == [1, 1, 1, 1] and sizes[-1] == 100
    fail_all(leader, 1)
    assert len(leader.acquire("a", 100)) == 1


def test_only_rejected_records_end_with_the_dead_letter_topic():
    leader = Leader(2)
    leader.acquire("a", 1)
    leader.acknowledge("a", 0, 1, REJECT)
    fail_all(leader, 5)
    assert leader.archiving() == [0, 1]
    leader.machine.config = replace(leader.config, errors_deadletterqueue_topic_name="", share_delivery_count_limit=-1)
    leader.machine.cancel_dead_letters()
    assert (leader.acquire("a", 2), leader.machine.dead_count) == ({1: 6}, 1)
