"""Single rows of a typed topic, from `produce` to the consumer's dict."""

from __future__ import annotations

from collections import OrderedDict
from datetime import UTC, datetime

import pyarrow as pa
import pytest

from rayqueue.common.format import codec
from tests.support.env import TIMEOUT, Env, take

EVENT = {"tags": ["a", None], "at": datetime(2026, 1, 31, tzinfo=UTC), "user": "Zoë", "id": -1}
SCHEMA = pa.Table.from_pylist([EVENT]).schema


@pytest.mark.skipif(codec.NAME != "compiled", reason="The extension is not in use.")
@pytest.mark.parametrize("key_column", [None, "user"])
def test_event_needs_no_call_of_arrow(env: Env, key_column, monkeypatch):
    topic = env.topic(3, schema=SCHEMA, key_column=key_column)
    producer, consumer = env.producer(compression_type="zstd"), env.consumer(topic)
    monkeypatch.delattr(pa, "array")
    monkeypatch.delattr(pa.ipc, "read_record_batch")
    written = producer.produce(topic, EVENT, "Zoë", headers={"h": b"1"}).result(TIMEOUT)
    (message,) = take(consumer, 1)
    assert (message.value, message.key) == (EVENT, "Zoë" if key_column else "Zoë".encode())
    assert (message.headers, message.timestamp, message.rescued_error) == ([("h", b"1")], written.timestamp, None)


@pytest.mark.parametrize("config", [{}, {"partition.by": "id"}])
def test_row_has_the_same_partition_alone_and_in_a_table(env: Env, config):
    topic = env.topic(5, schema=SCHEMA, key_column="user", config=config)
    rows = [EVENT | {"user": f"é{number}", "id": number - 5} for number in range(10)]
    env.write_table(topic, pa.Table.from_pylist(rows))
    expected = {message.value["id"]: message.partition for message in env.read(topic)}
    assert {row["id"]: env.default_producer.produce(topic, row).result(TIMEOUT).partition for row in rows} == expected


def test_unusual_rows_keep_their_place_and_no_row_is_shared_with_the_caller(env: Env):
    topic, producer = env.topic(schema=SCHEMA), env.producer(linger_ms=20_000)
    expected, tags = [], []
    for number in range(12):
        tags.append(str(number))
        row = EVENT | {"id": number, "tags": tags}
        given = [row, OrderedDict(row), row, None][number % 4]  # The extension declines the second and the fourth.
        producer.produce(topic, given, b"%d" % number)
        expected.append((b"%d" % number, given and row | {"tags": list(tags), "tip": None}))
    env.admin.alter_topic_schema(topic, add={"tip": pa.float64()})
    producer.produce(topic, EVENT | {"tip": 1.5})
    producer.flush(TIMEOUT)
    assert [(one.key, one.value) for one in env.read(topic)] == [*expected, (None, EVENT | {"tip": 1.5})]
