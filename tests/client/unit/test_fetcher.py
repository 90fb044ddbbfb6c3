"""The consumer's fetcher against scripted replicas, in virtual time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from rayqueue.client.consumer.completed_fetch import CompletedFetch
from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.client.consumer.fetch_buffer import _pop_joined
from rayqueue.client.consumer.fetcher import FOLLOWER_RETRY_S
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.common.format.batch_header import entry_at, pack_entry
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.protocol import replica
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import FetchPart, FetchPartition
from rayqueue.errors import CorruptRecord, OffsetOutOfRange, StorageError
from rayqueue.types import TopicPartition
from tests.client.unit.scripted_replicas import (
    BATCH_RECORDS,
    Cluster,
    local_directory,
    stored,
)
from tests.server.storage.unit import harness
from tests.support.seeds import seeded_random

BATCH_BYTES = len(stored(range(1))[0])  # Batches at higher offsets are a few bytes larger.


@pytest.fixture
def new_cluster() -> Iterator[Callable[..., Cluster]]:
    clusters: list[Cluster] = []
    yield lambda *args, **kwargs: clusters.append(Cluster(*args, **kwargs)) or clusters[-1]
    for cluster in clusters:
        cluster.network.scheduler.cancel_all()


def test_frozen_leader_is_left_for_its_successor(new_cluster):
    cluster = new_cluster(end=6).start()
    assert cluster.poll(wait=100) == list(range(6))
    cluster.network.frozen.add(10)
    cluster.leader, cluster.epoch = 11, 2
    cluster.append(3)
    assert cluster.poll(3, wait=3.1) == [6, 7, 8]


@pytest.mark.slow
def test_replica_of_an_older_epoch_neither_delivers_records_nor_resets_the_position(new_cluster):
    cluster = new_cluster(end=6)
    cluster.epoch, cluster.replica_epochs = 5, {10: 4}
    assert cluster.start().poll(wait=2) == []
    cluster.log_start = 3
    assert cluster.poll(wait=2) == []
    cluster.log_start, cluster.replica_epochs = 0, {}
    assert cluster.poll(wait=2) == list(range(6))


def test_buffered_records_are_returned_before_an_offset_error(new_cluster):
    cluster = new_cluster(end=30, auto_offset_reset="none", fetch_max_bytes=2 * BATCH_BYTES).start()
    buffered = BATCH_RECORDS * cluster.sent_batches
    cluster.log_start = 15
    cluster.append(0)
    assert 0 < buffered < 15 and cluster.poll() == list(range(buffered))
    for _ in range(2):
        with pytest.raises(OffsetOutOfRange):
            cluster.poll()
    cluster.network.run(cluster.core.seek(None, "earliest"))
    assert cluster.poll() == list(range(15, 30))


def test_storage_error_is_raised_once_and_the_fetch_is_retried(new_cluster):
    cluster, errors = new_cluster(end=3), [StorageError.code]
    cluster.intercept = lambda _, wanted: errors and FetchPart(wanted.subscription, 3, 0, 1, error=errors.pop())
    with pytest.raises(StorageError):
        cluster.start().poll()
    assert cluster.poll(wait=1) == [0, 1, 2]


@pytest.mark.parametrize(
    ("verification", "next_offset"),
    [(Empty(), 6), (CorruptRecord("only copy"), 6), (CorruptRecord(replica.NEXT_INTACT_OFFSET.format(9)), 9)],
    ids=["valid", "corrupt without an end", "two corrupt batches"],
)
def test_batch_that_stays_corrupt_raises_until_a_seek(new_cluster, verification, next_offset: int):
    cluster = new_cluster(end=12)
    cluster.corrupt_at, cluster.verification = 3, verification
    assert cluster.start().poll() == [0, 1, 2]
    for _ in range(2):
        with pytest.raises(CorruptRecord) as raised:
            cluster.poll(wait=1)
        assert (raised.value.offset, raised.value.next_offset) == (3, next_offset)
    cluster.network.run(cluster.core.seek(None, next_offset))
    assert cluster.poll() == list(range(next_offset, 12))


def test_seek_below_the_start_of_the_log_returns_no_buffered_records(new_cluster):
    cluster = new_cluster(end=9).start()
    assert cluster.poll(5) == list(range(5))
    cluster.log_start = 3
    cluster.append(0)
    cluster.network.run(cluster.core.seek(None, 1))
    assert cluster.poll(wait=1) == list(range(3, 9))


@pytest.mark.parametrize("fault", ["corrupt", "deleted"])
def test_rows_that_wait_for_an_exact_batch_are_returned_before_an_error(new_cluster, fault: str):
    cluster = new_cluster(end=6, auto_offset_reset="none").start()
    assert cluster.take_batch(8) is None
    if fault == "corrupt":
        cluster.corrupt_at = 6
    else:
        cluster.log_start = 9
    cluster.append(6)
    assert cluster.take_batch(8) == list(range(6))
    with pytest.raises(CorruptRecord if fault == "corrupt" else OffsetOutOfRange):
        cluster.take_batch(8)


def test_poll_returns_the_rows_that_have_waited_in_front_of_an_error(new_cluster):
    cluster = new_cluster(end=9)
    cluster.corrupt_at = 6
    cluster.start()
    for _ in range(5):
        assert cluster.collector.take_batch(8, None) is None
        cluster.network.advance(0.1)
    assert cluster.poll(6, wait=1) == list(range(6))


def test_failover_keeps_the_rows_that_wait_for_an_exact_batch(new_cluster):
    cluster = new_cluster(end=6).start()
    assert cluster.take_batch(8) is None
    cluster.leader, cluster.epoch = 11, 2
    cluster.append(3)
    assert cluster.take_batch(8) == list(range(8)) and cluster.sent_batches == 3


def test_reset_does_not_skip_waiting_rows_that_are_still_in_the_log(new_cluster):
    cluster = new_cluster(end=6, auto_offset_reset="latest").start()
    assert cluster.take_batch(8) is None
    cluster.append(-3)  # The log has lost its end.
    assert cluster.take_batch(8) is None
    cluster.append(6)
    assert cluster.take_batch(8) == list(range(8))


def test_batch_that_was_corrupted_in_transit_is_fetched_again(new_cluster):
    cluster = new_cluster(end=9)
    cluster.corrupt_at = 3
    cluster.start().corrupt_at = -1
    assert cluster.poll(wait=1) == list(range(9))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["frozen", "disconnected", "rejects", "unreadable"])
def test_local_follower_is_used_until_it_fails_and_is_tried_again_later(new_cluster, tmp_path: Path, fault: str):
    cluster = new_cluster(end=3)
    cluster.directories[11] = local_directory(tmp_path)
    assert cluster.start().poll() == [0, 1, 2] and cluster.subscribed_ports() == [11]

    def fail(port: int, wanted: FetchPartition) -> FetchPart | None:
        if port == 11 and fault == "rejects":
            return FetchPart(wanted.subscription, 6, 5, 1, error=OffsetOutOfRange.code)
        if port == 11 and fault == "unreadable":
            return FetchPart(wanted.subscription, 6, 0, 1, path=str(tmp_path / "partitions" / "missing"))
        return None

    cluster.intercept = fail
    if fault == "frozen":
        cluster.network.frozen.add(11)
    elif fault == "disconnected":
        cluster.network.open_transports(11)[0].disconnect()
    cluster.append(3)
    assert cluster.poll(3, wait=3.1) == [3, 4, 5] and cluster.subscribed_ports() == [10]

    cluster.intercept, cluster.network.frozen = lambda *_: None, set()
    cluster.poll(wait=3 * FOLLOWER_RETRY_S)
    assert cluster.subscribed_ports() == [11]


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/etc", "{root}/partitions/..", "{root}/partitions/../../other"])
def test_server_cannot_name_a_directory_outside_its_own(new_cluster, tmp_path: Path, path: str, monkeypatch):
    monkeypatch.setattr(
        "rayqueue.client.consumer.fetch_buffer.MappedLog", lambda *_: pytest.fail("The directory was opened.")
    )
    cluster = new_cluster(end=3)
    cluster.directories[10] = local_directory(tmp_path)
    cluster.intercept = lambda _, wanted: FetchPart(wanted.subscription, 3, 0, 1, path=path.format(root=tmp_path))
    assert cluster.start().poll(wait=1) == [] and cluster.sessions


def test_session_without_partitions_is_closed(new_cluster):
    cluster = new_cluster().start()
    cluster.network.run(cluster.core.unsubscribe())
    cluster.network.advance(3)
    assert not cluster.network.open_transports(10)


@pytest.mark.slow
def test_random_faults_and_calls_neither_skip_nor_repeat_records(new_cluster, soak: int):
    for seed in range(25 * soak):
        rng = seeded_random(seed)
        window = rng.choice([1024, 3 * BATCH_BYTES, 1 << 20])
        cluster = new_cluster(3, 30, seed, fetch_max_bytes=window, max_partition_fetch_bytes=window).start()
        network, core, positions, paused = cluster.network, cluster.core, [0, 0, 0], set()

        def check(messages: list[Any] | None, positions: list[int] = positions, paused: set[int] = paused) -> None:
            for message in messages or ():
                assert message.offset == positions[message.partition] and message.partition not in paused
                positions[message.partition] += 1

        for _ in range(120):
            number = rng.randrange(3)
            match rng.randrange(14):
                case 0:
                    cluster.end += BATCH_RECORDS * rng.randint(1, 3)
                    cluster.push()
                case 1:
                    cluster.leader, cluster.epoch = rng.choice([10, 11]), cluster.epoch + 1
                    cluster.push()
                case 2:
                    for transport in network.open_transports(rng.choice([1, 10, 11])):
                        transport.disconnect()
                case 3:
                    positions[number] = rng.randrange(cluster.end)
                    network.run(core.seek([TopicPartition("t", number)], positions[number]))
                case 4:
                    paused ^= {number}
                    network.run(core.set_paused([TopicPartition("t", number)], number in paused))
                case 5:
                    network.scheduler.recover()
                case 6:
                    network.frozen = set(rng.sample([10, 11], rng.randrange(2)))
                case 7 | 8:
                    network.advance(rng.choice([0, 0.1, 2]))
                case 9:
                    message = cluster.collector.take_message()
                    check(message and [message])
                case 10:
                    check(cluster.collector.take_messages(rng.randint(1, 10)))
                case kind:
                    size = rng.randint(1, 10)
                    table = (
                        cluster.collector.take_table(size, None)
                        if kind == 11
                        else cluster.collector.take_batch(20, None)
                    )
                    rows = [] if table is None else table.select(["topic", "partition", "offset"]).to_pylist()
                    check([TopicPartition(**row) for row in rows])

        # A server that was frozen has lost requests, which only a broken connection can do on a real network.
        for transport in [*network.open_transports(10), *network.open_transports(11)]:
            transport.disconnect()
        network.frozen = set()
        paused.clear()
        network.run(core.set_paused(None, False))
        for _ in range(300):
            if positions != [cluster.end] * 3:
                network.advance(0.1)
                check(cluster.collector.take_messages(1000))
        assert positions == [cluster.end] * 3, f"seed {seed}"


@pytest.mark.parametrize("size", [20, 100_000], ids=["small batches", "Arrow"])
def test_decoding_stops_before_a_corrupt_batch_and_at_a_new_leader_epoch(size: int):
    layout = TopicLayout(TopicInfo("t", b"id", UNTYPED, {}, []))

    def offsets(fetch: CompletedFetch, offset: int) -> list[int]:
        decoded = fetch.decode(offset, layout, 0, 1 << 30, None, Deserializers(None, None))
        return [message.offset for message in decoded.messages(0, len(decoded.offsets))]

    fetch = CompletedFetch(*stored(range(0, 12, 3), corrupt_at=6, size=size), 0, True)
    assert offsets(fetch, 4) == [3, 4, 5] and offsets(fetch, 9) == [9, 10, 11]
    with pytest.raises(CorruptRecord):
        offsets(fetch, 6)

    old, new = harness.batch(0, 3, size, epoch=1), harness.batch(3, 3, size, epoch=2)
    first, second = (b"".join((batch.metadata, batch.body)) for batch in (old, new))
    entries = pack_entry(old.header, 0, len(first), len(old.metadata))
    entries += pack_entry(new.header, len(first), len(second), len(new.metadata))
    assert offsets(CompletedFetch(first + second, entries, 0, True), 0) == [0, 1, 2]


@pytest.mark.parametrize(("offset", "version", "joined_end"), [(6, 0, 9), (9, 0, 6), (6, 1, 6)])
def test_buffered_fetches_are_joined_only_without_a_gap_and_with_one_layout(offset: int, version: int, joined_end: int):
    data, entries = stored(range(offset, offset + 1))
    entry = entry_at(entries, 0)
    entry.schema_version = version
    last = data, pack_entry(entry.header(), 0, entry.length, entry.header_length)
    fetches = deque(CompletedFetch(*one, BATCH_BYTES, True) for one in (stored(range(1)), stored(range(3, 4)), last))
    assert _pop_joined(fetches).next_offset == joined_end
