"""The consumer's credit, windows and turns against many scripted servers, in virtual time."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from rayqueue.client.consumer.completed_fetch import DecodedBatches
from rayqueue.client.consumer.fetch_collector import MAX_DECODED_RUNS
from rayqueue.client.consumer.fetch_sessions import INITIAL_WINDOW_BYTES, MAX_RESERVE_BYTES
from rayqueue.client.consumer.options import ConsumerOptions
from tests.client.unit.credit_servers import (
    BACKLOG,
    BATCH_BYTES,
    BATCH_RECORDS,
    FIRST_PORT,
    RECORD_BYTES,
    Servers,
)

MIB = 1 << 20


@pytest.fixture
def start() -> Iterator[Callable[..., Servers]]:
    started: list[Servers] = []

    def start(*arguments: Any, **options: Any) -> Servers:
        started.append(Servers(*arguments, **options))
        return started[-1].start()

    yield start
    for servers in started:
        servers.network.scheduler.cancel_all()


@pytest.mark.parametrize(("partitions", "count"), [(200, 1), (200, 20), (8, 8)])
def test_fetch_max_bytes_bounds_all_connections_together(start, partitions: int, count: int):
    servers = start([BACKLOG] * partitions, count, fetch_max_bytes=2 * MIB)
    peak = 0
    for _ in range(80):
        peak = max(peak, servers.unread_bytes)
        assert len(servers.take(400)) == 400
    assert MIB < peak <= 2 * MIB + count * (MAX_RESERVE_BYTES + BATCH_BYTES)
    assert len(servers.returned) == partitions


def test_prefetching_starts_small(start):
    assert start([BACKLOG]).unread_bytes < INITIAL_WINDOW_BYTES + BATCH_BYTES


def test_reader_of_ranges_starts_with_its_whole_window(start):
    servers = start([BACKLOG], options=ConsumerOptions(reads_ranges=True))
    servers.network.run(servers.core.set_ends({("t", 0): BACKLOG}, "token"))
    servers.take(2 * BATCH_RECORDS + 1)
    assert servers.unread_bytes > 7 * MIB


def test_window_stops_growing_when_the_application_does_not_wait(start):
    servers = start([BACKLOG])
    for _ in range(200):
        assert servers.take(BATCH_RECORDS)
    assert servers.unread_bytes < 2 * MIB


def test_link_with_a_round_trip_of_100_ms_gives_60_megabytes_per_second(start):
    servers = start([BACKLOG], round_trip_s=0.1)
    servers.take_for(0.8)
    assert servers.take_for(0.5) * RECORD_BYTES / 0.5 > 60e6


def test_paused_partitions_do_not_narrow_the_window_of_a_readable_one(start):
    servers = start([BACKLOG] * 9, round_trip_s=0.1)
    servers.set_paused(range(1, 9), True)
    servers.take_for(0.8)
    assert servers.take_for(0.2) * RECORD_BYTES / 0.2 > 60e6


def test_full_window_counts_as_fetch_min_bytes(start):
    servers = start([BACKLOG], fetch_min_bytes=MIB, fetch_max_bytes=MIB)
    for _ in range(10):
        assert servers.take(10_000)


def test_consumer_waits_for_fetch_min_bytes_again_after_it_has_returned_all_records(start):
    servers = start([0], fetch_min_bytes=MIB)
    for batches in (1, 2):
        servers.set_ends({0: batches * BATCH_RECORDS})
        assert servers.take(BATCH_RECORDS) == []
        servers.network.advance(0.5)
        assert servers.take(BATCH_RECORDS) == [0] * BATCH_RECORDS


def test_idle_and_frozen_servers_leave_the_credit_to_the_busy_one(start):
    servers = start([0] * 800, 4, round_trip_s=0.1, fetch_max_bytes=8 * MIB)
    servers.withholding.add(FIRST_PORT + 1)
    servers.set_ends(dict.fromkeys(range(1, 800, 4), BACKLOG))
    servers.take_for(0.3)
    servers.set_ends(dict.fromkeys(range(0, 800, 4), BACKLOG))
    servers.take_for(0.3)
    assert servers.take_for(0.5) * RECORD_BYTES / 5 > MIB  # The bytes in each round trip.


def test_unused_credit_is_taken_back_when_another_server_needs_it(start):
    servers = start([0] * 400, 2, fetch_max_bytes=8 * MIB)
    servers.withholding.add(FIRST_PORT)
    servers.set_ends(dict.fromkeys(range(0, 400, 2), BACKLOG))
    for partition in range(0, 400, 2):
        servers.seek(partition, BACKLOG)
    servers.set_ends(dict.fromkeys(range(1, 400, 2), BACKLOG))
    assert servers.unread_bytes < 4 * MIB
    servers.network.advance(2)
    assert servers.unread_bytes > 6 * MIB


@pytest.mark.parametrize("busy", [1, 4, 20])
def test_record_of_a_quiet_partition_waits_for_one_turn_of_the_others(start, busy: int):
    servers = start([0] + [BACKLOG] * busy, fetch_max_bytes=12 * MIB)
    for _ in range(8):  # The windows grow.
        servers.take(20_000)
    servers.set_ends({0: BATCH_RECORDS})
    assert servers.sent[0] == 1
    assert 0 in servers.take(300 * busy + 1)


def test_slow_application_changes_its_partition_within_a_run(start):
    servers = start([BACKLOG] * 3)
    partitions = []
    for _ in range(9):
        partitions += servers.take(1)
        servers.network.advance(0.6)
    assert set(partitions) == {0, 1, 2}


def test_only_a_few_runs_are_decoded_at_a_time(start):
    servers = start([BACKLOG] * 30)
    for _ in range(30):
        (partition,) = servers.take(1)
        servers.set_paused(range(partition, partition + 1), True)
    runs = [one for one in gc.get_objects() if type(one) is DecodedBatches]
    layout = servers.core.subscriptions.select(None)[0].layout
    assert sum(run.layout is layout for run in runs) == MAX_DECODED_RUNS


def test_seek_within_the_buffer_fetches_nothing_again(start):
    servers = start([20 * BATCH_RECORDS])
    while servers.returned[0] < 19 * BATCH_RECORDS:
        first = servers.returned[0]
        servers.take(75)
        servers.seek(0, first)  # This is in an earlier batch than the position.
        servers.take(25)
        servers.seek(0, first + 30)
    assert servers.sent[0] == 20


def test_seek_beyond_the_buffer_wastes_little_after_an_earlier_one(start):
    servers = start([BACKLOG])
    for offset in range(100_000, 200_000, 10_000):
        servers.seek(0, offset)
        assert servers.take(1)
    assert servers.sent[0] <= 11 * 2


def test_short_pause_fetches_nothing_again(start):
    servers = start([40 * BATCH_RECORDS] * 4, round_trip_s=0.01)
    while servers.returned.total() < 4 * 40 * BATCH_RECORDS:
        servers.take(100)
        servers.set_paused(range(4), True)
        servers.network.advance(0.02)
        assert not servers.take(100)
        servers.set_paused(range(4), False)
    assert servers.sent.total() == 4 * 40


def test_paused_partitions_lose_their_buffers_when_a_readable_one_needs_the_room(start):
    servers = start([0] + [10 * BATCH_RECORDS] * 30, fetch_max_bytes=MIB)
    servers.set_paused(range(1, 31), True)
    servers.set_ends({0: 100 * BATCH_RECORDS})
    while servers.take(500):
        pass
    assert servers.returned == {0: 100 * BATCH_RECORDS}
    servers.set_paused(range(1, 31), False)
    while servers.take(500):
        pass
    assert servers.returned == dict(enumerate(servers.ends))


def test_seek_to_the_start_of_an_exact_batch_fetches_nothing_again(start):
    servers = start([20 * BATCH_RECORDS])
    for first in range(0, 900, 180):
        for _ in range(2):
            servers.seek(0, first)
            while (table := servers.core.collector.take_batch(180, ("offset",))) is None:
                servers.network.advance()
            assert table["offset"].to_pylist() == list(range(first, first + 180))
    assert servers.sent[0] <= 20


def test_exact_batch_may_exceed_fetch_max_bytes(start):
    servers = start([BACKLOG] * 2, fetch_max_bytes=100_000)
    for _ in range(200):
        if (table := servers.core.collector.take_batch(2001, ("offset",))) is not None:
            break
        assert [state.position for state in servers.core.subscriptions.select(None)] == [0, 0]
        servers.network.advance()
    assert table.num_rows == 2001 == sum(state.position for state in servers.core.subscriptions.select(None))
