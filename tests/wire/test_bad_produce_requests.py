"""The leader rejects invalid produce requests and keeps serving other clients."""

from __future__ import annotations

import os
import threading
from typing import Any

import google_crc32c
import msgspec
import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.protocol import ipc
from rayqueue.protocol.api import encode
from rayqueue.protocol.batch_header import COMPRESSION_CODES
from rayqueue.protocol.controller import TopicInfo
from rayqueue.protocol.replica import PRODUCE, ProduceRequest
from rayqueue.testing.inprocess import InProcessCluster
from tests.wire.client import (
    TIME,
    TIMEOUT_S,
    Batch,
    WireClient,
    answer,
    produce,
    random_values,
    records,
    send,
)


def test_repeated_batch_is_deduplicated_after_a_restart(
    cluster: InProcessCluster, wire: WireClient, topic: TopicInfo
) -> None:
    batch = wire.batch(topic, [b"a", b"b"], producer=(11, 0, 0))
    assert produce(wire.open("produce", topic), batch).base_offset == 0
    cluster.stop_replica(0)
    cluster.start_replica(0)
    exchange = wire.open("produce", topic)
    assert produce(exchange, batch).base_offset == 0
    assert produce(exchange, wire.batch(topic, [b"c"], producer=(11, 0, 2))).base_offset == 2


def compressed_row(batch: pa.RecordBatch, codec_name: str) -> pa.Buffer:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema, options=pa.ipc.IpcWriteOptions(compression=codec_name)) as writer:
        writer.write_batch(batch)
        end = sink.tell()
    prefix = batch.schema.serialize().size
    return sink.getvalue().slice(prefix, end - prefix)


def damaged(row: pa.Buffer, at: int) -> pa.Buffer:
    data = bytearray(row.to_pybytes())
    data[at] ^= 0x10
    return pa.py_buffer(bytes(data))


def with_crc(row: pa.Buffer, topic: TopicInfo, count: int = 1, **fields: Any) -> Batch:
    """Returns a batch with a valid CRC over arbitrary bytes."""
    crc = 0
    try:
        message = ipc.split_message(row)
        crc = ipc.wire_crc(message, google_crc32c.value(message.body))
    except errors.CorruptRecord:
        fields.setdefault("crc", 1)
    return Batch(topic.topic_id, 0, row, count, **{"crc": crc, **fields})


def bad_batches(topic: TopicInfo) -> dict[str, tuple[Batch, str]]:
    good = records([b"x" * 50]).serialize()
    inflating = compressed_row(records([bytes(1_000_000)] * 20), "zstd")
    assert inflating.size < 100_000
    other = pa.record_batch({"a": pa.array([1.5])}).serialize()
    no_time = pa.RecordBatch.from_arrays(
        [*records([b"x"]).columns[:3], pa.nulls(1, records([b"x"]).schema.field(3).type)], names=list("abcd")
    ).serialize()
    return {
        "a bit flipped": (
            Batch(topic.topic_id, 0, damaged(good, good.size - 70), 1, crc=with_crc(good, topic).crc),
            "CorruptRecord",
        ),
        "cut short": (with_crc(good.slice(0, good.size - 8), topic), "CorruptRecord"),
        "not arrow": (with_crc(pa.py_buffer(os.urandom(500)), topic), "CorruptRecord"),
        "empty": (with_crc(pa.py_buffer(b""), topic), "CorruptRecord"),
        "a schema": (with_crc(records([b"x"]).schema.serialize(), topic), "CorruptRecord"),
        "other columns": (with_crc(other, topic), "SchemaMismatch"),
        "no timestamp": (with_crc(no_time, topic), "SchemaMismatch"),
        "wrong count": (with_crc(good, topic, count=2), "ProtocolError"),
        "wrong time": (with_crc(good, topic, time=TIME + 1), "ProtocolError"),
        "time before 1970": (with_crc(records([b"x"], -1).serialize(), topic, time=-1), "ProtocolError"),
        "time in ns": (with_crc(records([b"x"], 10**18).serialize(), topic, time=10**18), "ProtocolError"),
        "wrong compression": (with_crc(good, topic, attributes=3), "ProtocolError"),
        "control batch": (with_crc(good, topic, attributes=32), "ProtocolError"),
        "no sequence": (with_crc(good, topic, producer=(4, -1, -1)), "ProtocolError"),
        "no rows": (with_crc(records([]).serialize(), topic, count=0), "ProtocolError"),
        "too large": (with_crc(records([b"x" * (1 << 20) + b"y"]).serialize(), topic), "RecordTooLarge"),
        "inflates to 20 MB": (
            with_crc(inflating, topic, count=20, attributes=COMPRESSION_CODES["zstd"]),
            "RecordTooLarge",
        ),
        "unknown partition": (Batch(topic.topic_id, 7, good, 1), "UnknownTopicOrPartition"),
        "unknown topic": (Batch(b"?" * 16, 0, good, 1), "UnknownTopicOrPartition"),
        "newer epoch": (with_crc(good, topic, leader_epoch=99), "NotLeaderOrFollower"),
    }


def test_invalid_batches_are_rejected_with_typed_errors(wire: WireClient, topic: TopicInfo) -> None:
    exchange = wire.open("produce", topic)
    cases = bad_batches(topic)
    got = {name: produce(exchange, batch) for name, (batch, _) in cases.items()}
    assert {name: result.error for name, result in got.items()} == {name: error for name, (_, error) in cases.items()}
    assert all(result.message for result in got.values())
    assert produce(exchange, wire.batch(topic, [b"fine"])).base_offset == 0


def test_each_batch_of_a_request_has_its_own_result(wire: WireClient, topic: TopicInfo) -> None:
    exchange = wire.open("produce", topic)
    send(exchange, [wire.batch(topic, [bytes(partition)], partition) for partition in (0, 1, 7, 0)])
    assert [(r.base_offset, r.error) for r in answer(exchange).results] == [
        (0, ""),
        (0, ""),
        (-1, "UnknownTopicOrPartition"),
        (1, ""),
    ]


@pytest.mark.parametrize(
    ("message", "rows"),
    [
        (b"\xff garbage", [b"x"]),
        (encode(ProduceRequest(1, -1, [])), []),
        (encode(ProduceRequest(1, 5, [])), [b"x"]),
        (encode({"not": "a request"}), [b"x"]),
    ],
)
def test_malformed_request_closes_only_its_connection(
    wire: WireClient, topic: TopicInfo, message: bytes, rows: list[bytes]
) -> None:
    exchange = wire.open("produce", topic)
    exchange.send(PRODUCE, msgspec.Raw(message), [pa.py_buffer(row) for row in rows])
    with pytest.raises(errors.ProtocolError):
        exchange.receive()
    assert produce(wire.open("produce", topic), wire.batch(topic, [b"fine"])).base_offset == 0


def test_oversized_request_closes_its_connection(wire: WireClient, topic: TopicInfo) -> None:
    exchange = wire.open("produce", topic)
    send(exchange, [wire.batch(topic, [bytes(9 << 20)])])
    with pytest.raises(errors.ProtocolError, match=r"socket\.request\.max\.bytes"):
        answer(exchange)


def test_producer_that_reads_no_responses_blocks_no_other_producer(wire: WireClient, topic: TopicInfo) -> None:
    stalled_connection = wire.open("produce", topic)
    batch = wire.batch(topic, random_values(800))
    sent = 0
    stalled = threading.Event()

    def flood() -> None:
        nonlocal sent
        try:
            while not stalled.is_set():
                send(stalled_connection, [batch])
                sent += 1
        except errors.RayQueueError:
            stalled.set()  # The test closes the connection below.

    thread = threading.Thread(target=flood)
    thread.start()
    exchange = wire.open("produce", topic, 1)
    for number in range(50):
        assert produce(exchange, wire.batch(topic, [b"x"], 1)).base_offset == number
    stalled.set()
    stalled_connection.close()
    thread.join(TIMEOUT_S)
    assert not thread.is_alive()
    assert produce(exchange, wire.batch(topic, [b"x"], 1)).base_offset == 50
