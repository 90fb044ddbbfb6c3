"""The detection of duplicate and missing batches of idempotent producers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count, islice, repeat

import pytest

from rayqueue.common.format.batch_header import NO_PRODUCER, SEQUENCE_MODULUS, BatchHeader
from rayqueue.errors import CorruptRecord, OutOfOrderSequence, ProducerFenced, TooManyProducers
from rayqueue.server.replication.producer_quota import Origin
from rayqueue.server.replication.producer_state import MIN_IDLE_MS, RETAINED_BATCHES, ProducerStateManager

PRODUCER = 7


def header(offset: int, sequence: int, epoch: int = 0, producer: int = PRODUCER) -> BatchHeader:
    """Returns the header of a batch with two records."""
    return BatchHeader(offset, offset + 1, 2, 0, producer, epoch, sequence, 0, 0, 0, 0)


def with_batches(count: int) -> ProducerStateManager:
    """Returns the state after `count` written batches, whose sequence numbers equal their offsets."""
    states = ProducerStateManager()
    for offset in range(0, 2 * count, 2):
        states.append(header(offset, offset), 1000, offset + 2)
    return states


def test_unknown_producer_may_start_at_any_sequence() -> None:
    assert with_batches(1).check(PRODUCER + 1, 3, 99, 2) is None


def test_recent_batches_are_duplicates_and_the_next_one_is_new() -> None:
    states = with_batches(RETAINED_BATCHES + 1)
    assert [states.check(PRODUCER, 0, sequence, 2).base_offset for sequence in range(2, 12, 2)] == [2, 4, 6, 8, 10]
    assert states.check(PRODUCER, 0, 12, 2) is None


@pytest.mark.parametrize(("epoch", "sequence", "count"), [(0, 0, 2), (0, 14, 2), (0, 10, 1), (1, 12, 2)])
def test_other_sequences_are_out_of_order(epoch: int, sequence: int, count: int) -> None:
    with pytest.raises(OutOfOrderSequence):
        with_batches(RETAINED_BATCHES + 1).check(PRODUCER, epoch, sequence, count)


def test_new_epoch_fences_the_old_one_except_for_duplicates() -> None:
    states = with_batches(1)
    assert states.check(PRODUCER, 1, 0, 2) is None
    states.append(header(2, 0, epoch=1), 1000, 4)
    assert states.check(PRODUCER, 0, 0, 2).base_offset == 0
    with pytest.raises(ProducerFenced):
        states.check(PRODUCER, 0, 2, 2)


def test_sequence_wraps_around() -> None:
    states = ProducerStateManager()
    states.append(header(0, SEQUENCE_MODULUS - 1), 1000, 2)
    assert states.position(PRODUCER) == (1, 2)


def test_undoing_a_failed_write_restores_all_retained_batches() -> None:
    states = with_batches(RETAINED_BATCHES)
    for number in range(8):
        states.append(header(10 + 2 * number, 2 * number, epoch=1), 1000, written_offset=10)
    states.truncate(10)
    assert states.entries == with_batches(RETAINED_BATCHES).entries


def test_snapshot_has_only_the_batches_below_its_offset() -> None:
    states = with_batches(3)
    positions = [ProducerStateManager(states.snapshot(offset)).position(PRODUCER) for offset in (6, 5, 1)]
    assert positions == [(6, 6), (4, 4), (0, 0)]
    assert states.position(PRODUCER) == (6, 6)


def test_invalid_snapshot_is_rejected() -> None:
    with pytest.raises(CorruptRecord):
        ProducerStateManager(b"\x01")


def test_only_idle_producers_expire() -> None:
    states = with_batches(1)
    states.append(header(2, 0, producer=PRODUCER + 1), 2000, 4)
    states.append(header(4, -1, producer=NO_PRODUCER), 2000, 6)
    states.expire(2000, 100)
    assert list(states.entries) == [PRODUCER + 1]


def with_producers(*producers: int) -> ProducerStateManager:
    """Returns the state after one batch for each of the producer ids, which are a millisecond apart."""
    states = ProducerStateManager()
    for number, producer in enumerate(producers):
        states.append(header(2 * number, states.position(producer)[0], producer=producer), number, 2 * number + 2)
    return states


def test_new_producer_replaces_only_the_longest_idle_one_that_has_stopped_retrying() -> None:
    states = with_producers(1, 2, 3, 1)
    with pytest.raises(TooManyProducers):
        states.admit(4, ("host", 0), 3, MIN_IDLE_MS)
    states.admit(4, ("host", 0), 3, MIN_IDLE_MS + 1)
    assert list(states.entries) == [3, 1]


def add_producers(states: ProducerStateManager, origins: Iterable[Origin], wall_ms: int = 0) -> int:
    """Adds a producer for each origin until one is rejected, and returns their number. The limit is 1,000."""
    added = 0
    with suppress(TooManyProducers):
        for origin in islice(origins, 1000):
            producer = max(states.entries, default=0) + 1
            states.admit(producer, origin, 1000, wall_ms)
            states.append(header(2 * producer, 0, producer=producer), wall_ms, 2 * producer + 2)
            added += 1
    return added


def test_connection_and_host_leave_places_for_other_clients() -> None:
    states = ProducerStateManager()
    assert add_producers(states, repeat(("a", 0))) == 500
    assert add_producers(states, zip(repeat("a"), count(1))) == 400
    assert add_producers(states, zip(repeat("b"), count(1000))) == 90


@pytest.mark.parametrize("forget", [lambda states: states.expire(1, 1000), lambda states: states.truncate(0)])
def test_client_regains_the_places_of_forgotten_producers(forget: Callable[[ProducerStateManager], None]) -> None:
    states = ProducerStateManager()
    add_producers(states, repeat(("a", 0)))
    forget(states)
    assert add_producers(states, repeat(("a", 0))) == 500


def test_client_replaces_its_idle_producers() -> None:
    states = ProducerStateManager()
    add_producers(states, repeat(("a", 0)))
    assert add_producers(states, repeat(("a", 0)), MIN_IDLE_MS) == len(states.entries) == 500


def test_expiration_limits_the_number_of_producers() -> None:
    states = with_producers(1, 2, 3, 1)
    states.expire(0, 2)
    assert list(states.entries) == [3, 1]


def test_repeated_truncation_finds_every_affected_producer() -> None:
    states = with_producers(1, 2, 3, 1)
    states.truncate(6)
    states.truncate(4)
    assert [states.position(producer) for producer in (1, 2, 3)] == [(2, 2), (2, 4), (0, 0)]
