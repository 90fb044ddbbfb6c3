"""Fetches of records that are slow or impossible to convert. A long conversion would look like a hanging disk."""

from __future__ import annotations

from itertools import count

import pyarrow as pa
import pytest

from rayqueue.common.protocol.kafka import conversion, json_records
from rayqueue.server.kafka import record_reader
from tests.server.kafka.support import build_batch, parse_records

# The extension cannot convert float16, so both codecs use the slow converter for this schema.
SCHEMA = pa.schema({"a": pa.float16(), "b": pa.string()})


def offsets(connection, topic, offset):
    partition = connection.fetch(topic, offset)
    assert partition["error_code"] == 0
    return [record.offset for record in parse_records(partition["records"])]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "limit", "value", "expected"),
    [
        (record_reader, "MAX_CONVERSION_S", 0, [[0], [1], [2], [3], [4]]),
        (conversion, "MAX_DECOMPRESSED_RUNS", 2, [[0, 1], [2, 3], [4]]),
    ],
)
def test_conversion_of_many_small_batches_ends_early(start_cluster, monkeypatch, module, limit, value, expected):
    monkeypatch.setattr(record_reader, "MAX_CONVERSION_S", 3600)
    monkeypatch.setattr(module, limit, value)
    env = start_cluster()
    topic = env.topic(schema=SCHEMA, config={"message.timestamp.type": "LogAppendTime", "compression.type": "zstd"})
    connection, context = env.connect_to_leader(topic), env.cluster._replicas[0, 0].manager.context
    seconds = count(int(context.wall_clock()))
    monkeypatch.setattr(context, "wall_clock", lambda: next(seconds))  # Each append time needs its own Kafka batch.
    value = b'{"a":1,"b":"%s"}' % (b"x" * 10_000)  # A small batch would be stored without compression.
    for _ in range(5):
        assert connection.produce(topic, build_batch([value]))["error_code"] == 0
    assert [offsets(connection, topic, response[0]) for response in expected] == expected


def test_records_before_one_that_cannot_be_converted_are_returned(env, monkeypatch):
    monkeypatch.setattr(json_records, "MAX_CONVERSION_BYTES", 10_000)
    topic = env.topic(schema=SCHEMA)
    connection, values = env.connect_to_leader(topic), [b'{"a":1}', b'{"b":"%s"}' % (b"x" * 20_000), b'{"a":2}']
    assert connection.produce(topic, build_batch(values, timestamp=-1))["error_code"] == 0
    assert offsets(connection, topic, 0) == [0]
    assert connection.fetch(topic, 1)["error_code"] != 0
    assert offsets(connection, topic, 2) == [2]
