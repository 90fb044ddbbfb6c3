"""Fetch sessions reject invalid requests, respect the reader's credit, and cannot redirect a consumer."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from rayqueue import Consumer, errors
from rayqueue.common.format.batch_header import COMPRESSION_CODES
from rayqueue.common.format.log import checkpoint
from rayqueue.common.format.log.mapped import MappedLog
from rayqueue.common.network.addresses import is_local_directory
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.replica import FETCH, LOCATE_DATA, PING, FetchPartition, FetchRequest
from rayqueue.common.util.files import OsFiles
from rayqueue.server.replication.fetch_session import ConsumerSubscription
from tests.server.network.client import (
    TIMEOUT_S,
    Batch,
    Reader,
    WireClient,
    batch_of,
    compress,
    error_of,
    produce,
    random_values,
    records,
)


def test_offset_outside_the_log_is_rejected_with_the_valid_range(wire: WireClient, topic: TopicInfo):
    produce(wire.connect(topic), batch_of(topic, [b"a", b"b"]))
    for offset in (-1, 3, 10**12):
        (part,) = wire.subscribe(topic, offset).receive()
        assert (error_of(part), part.log_start, part.readable_end) == (errors.OffsetOutOfRange, 0, 2)


def test_each_invalid_partition_of_a_fetch_gets_its_own_error(wire: WireClient, topic: TopicInfo):
    reader = Reader(wire.connect(topic))
    wanted = [
        FetchPartition(1, b"?" * 16, 0, 0, -1, False),
        FetchPartition(2, topic.topic_id, 0, 0, 99, False),
        FetchPartition(3, topic.topic_id, 0, 0, -1, False),
        FetchPartition(3, topic.topic_id, 1, 0, -1, False),
    ]
    reader.connection.send(FETCH, FetchRequest(wanted, [], 1))
    assert {(part.subscription, error_of(part)) for part in reader.receive()} == {
        (1, errors.UnknownTopicOrPartition),
        (2, errors.FencedLeaderEpoch),
        (3, None),
        (3, errors.ProtocolError),
    }


def test_consumer_that_stops_reading_blocks_no_other_client(wire: WireClient, topic: TopicInfo):
    connection, batch = wire.connect(topic), batch_of(topic, random_values(5000))
    for _ in range(20):
        assert not produce(connection, batch).error
    wire.subscribe(topic, 0)  # It requests the whole log and never reads it.
    wire.subscribe(topic, 0).receive_values(100_000)
    assert produce(connection, batch_of(topic, [b"next"])).base_offset == 100_000


@pytest.mark.slow
@pytest.mark.parametrize("subscribe_first", [False, True], ids=["from disk", "from memory"])
def test_credit_counts_decompressed_bytes(wire: WireClient, topic: TopicInfo, subscribe_first):
    size, connection = 500_000, wire.connect(topic)
    batch = Batch(topic.topic_id, compress(records([bytes(size)]), "zstd"), attributes=COMPRESSION_CODES["zstd"])
    reader = wire.subscribe(topic, 0, credit=size) if subscribe_first else None
    for _ in range(10):
        assert not produce(connection, batch).error
    reader = reader or wire.subscribe(topic, 0, credit=size)

    for expected in (1, 2):
        reader.receive_values(expected)
        reader.connection.send(FETCH, FetchRequest([], [], 0))
        while PING not in [part.subscription for part in reader.receive()]:
            continue
        assert len(reader.values) == expected
        reader.connection.send(FETCH, FetchRequest([], [], size))


@pytest.mark.parametrize("subscribe_first", [False, True], ids=["from disk", "from memory"])
def test_subscription_stops_at_its_own_credit(wire: WireClient, topic: TopicInfo, subscribe_first):
    def write() -> None:
        for _ in range(5):
            assert not produce(wire.connect(topic), batch_of(topic, [bytes(10_000)])).error

    reader = Reader(wire.connect(topic))
    if not subscribe_first:
        write()
    wanted = FetchPartition(1, topic.topic_id, 0, 0, -1, False, credit=15_000)
    reader.connection.send(FETCH, FetchRequest([wanted], [], 1 << 30))
    if subscribe_first:
        write()
    for expected in (2, 4):
        reader.receive_values(expected)
        reader.connection.send(FETCH, FetchRequest([], [], 0))
        while PING not in [part.subscription for part in reader.receive()]:
            continue
        assert len(reader.values) == expected
        reader.connection.send(FETCH, FetchRequest([], [], 0, subscription_credits=[(1, 20_000), (2, 1)]))


def test_only_a_directory_with_the_nonce_file_counts_as_local(wire: WireClient, topic: TopicInfo, tmp_path):
    directory = wire.connect(topic).call(LOCATE_DATA, Empty(), TIMEOUT_S)
    (tmp_path / "nonce-").mkdir()
    assert is_local_directory(directory.path, directory.nonce)
    assert not is_local_directory(str(tmp_path), directory.nonce)
    assert not is_local_directory(str(tmp_path), f"/../../../../../../../../{__file__}")


def test_consumer_does_not_map_a_directory_outside_the_brokers(cluster, wire, topic: TopicInfo, tmp_path, monkeypatch):
    produce(wire.connect(topic), batch_of(topic, [b"a"]))
    real_part, mapped, redirected = ConsumerSubscription.part, [], []

    def redirect(subscription, batches):
        part = real_part(subscription, batches)
        if part is not None and part.path and not redirected:
            part.path = f"{part.path}/../../../..{tmp_path}"
            redirected.append(part.path)
        return part

    def record_path(log, path, *args, **kwargs):
        mapped.append(str(path))
        real_init(log, path, *args, **kwargs)

    real_init = MappedLog.__init__
    monkeypatch.setattr(ConsumerSubscription, "part", redirect)
    monkeypatch.setattr(MappedLog, "__init__", record_path)
    with Consumer(bootstrap_servers=cluster.bootstrap_servers) as consumer:
        consumer.assign([(topic.name, 0, 0)])
        assert consumer.poll(TIMEOUT_S).value == b"a"  # The consumer has closed the connection and subscribed again.
    assert redirected and mapped and redirected[0] not in mapped


def test_consumer_streams_a_log_whose_disk_format_it_does_not_know(cluster, wire, topic, tmp_path, monkeypatch):
    values = [bytes([number]) * 100_000 for number in range(3)]
    produce(wire.connect(topic), batch_of(topic, values))
    checkpoint.write_checkpoint(OsFiles(), str(tmp_path), checkpoint.Checkpoint(version=checkpoint.VERSION + 1))
    read_checkpoint = Mock(side_effect=lambda files, _: checkpoint.read_checkpoint(files, str(tmp_path)))
    monkeypatch.setattr("rayqueue.common.format.log.mapped.read_checkpoint", read_checkpoint)
    monkeypatch.setattr(MappedLog, "_slice", read_segment := Mock())
    with Consumer(bootstrap_servers=cluster.bootstrap_servers) as consumer:
        consumer.assign([(topic.name, 0, 0)])
        assert [consumer.poll(TIMEOUT_S).value for _ in values] == values
    assert read_checkpoint.called and not read_segment.called
