"""`produce_batch` with streams, with tables above 2 GiB and with large records."""

from __future__ import annotations

import io
import re
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue import errors
from tests.server.transactions.acceptance.support import transactional
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, Env

SCHEMA = pa.schema({"id": pa.int64(), "data": pa.binary()})
ROWS = 100


def numbered(index: int, size: int = 1) -> pa.RecordBatch:
    return pa.record_batch([range(index * ROWS, (index + 1) * ROWS), [bytes(size)] * ROWS], schema=SCHEMA)


def reader_of(batches: Iterable[pa.RecordBatch]) -> pa.RecordBatchReader:
    return pa.RecordBatchReader.from_batches(SCHEMA, batches)


def read_ids(env: Env, topic: str) -> list[int]:
    return [message.value["id"] for message in env.read(topic)]


def written_rows(error: BaseException) -> int:
    """Returns the number of written rows, which only the message has."""
    match = re.search(r"\((\d+) [^(]*were written", str(error))
    assert match, error
    return int(match[1])


class Query:
    """Has only Arrow's stream interface and a length, like a DuckDB query."""

    def __init__(self, batches: Iterable[pa.RecordBatch]) -> None:
        self._reader = reader_of(batches)

    def __len__(self) -> int:
        raise AssertionError("The length would execute the query.")

    def __arrow_c_stream__(self, requested_schema: Any = None) -> Any:
        return self._reader.__arrow_c_stream__(requested_schema)


@pytest.mark.parametrize("open_source", [reader_of, Query])
@pytest.mark.parametrize("key_column", [None, "id"])
def test_stream_is_read_only_as_fast_as_it_is_written(env: Env, open_source, key_column: str | None) -> None:
    topic = env.topic(3, schema=SCHEMA, key_column=key_column)
    producer = env.producer(buffer_memory=250_000)
    columns = []
    in_memory = []

    def batches() -> Iterator[pa.RecordBatch]:
        for index in range(20):
            ids = np.arange(index * ROWS, (index + 1) * ROWS)
            columns.append(weakref.ref(ids))
            in_memory.append(sum(column() is not None for column in columns))
            yield pa.record_batch([ids, [bytes(1000)] * ROWS], schema=SCHEMA)

    runs = producer.produce_batch(topic, open_source(batches())).result(TIMEOUT)
    assert max(in_memory) <= 8  # The buffer holds two batches.
    assert len(runs) == (3 if key_column else 1)
    messages = env.read(topic)
    assert sorted(message.value["id"] for message in messages) == list(range(20 * ROWS))
    for partition, base_offset, count in runs:
        ids = [message.value["id"] for message in messages if message.partition == partition]
        assert (base_offset, count) == (0, len(ids))
        assert ids == sorted(ids)


def test_empty_stream_writes_nothing_but_must_have_the_columns(env: Env) -> None:
    producer = env.producer()
    assert producer.produce_batch(env.topic(schema=SCHEMA), reader_of([])).result(TIMEOUT) == []
    with pytest.raises(errors.SchemaMismatch):
        producer.produce_batch(env.topic(schema={"other": int}), reader_of([]))
    with pytest.raises(errors.SchemaMismatch):
        producer.produce_batch(env.topic(), pa.chunked_array([[1]]))


def fail_in_the_source() -> pa.RecordBatch:
    raise pa.ArrowInvalid("CSV parse error")


@pytest.mark.parametrize(
    ("third_batch", "error_type"),
    [
        (fail_in_the_source, errors.RayQueueError),
        (lambda: numbered(2), errors.SchemaMismatch),
        (lambda: numbered(0, size=2000), errors.RecordTooLarge),
    ],
    ids=["source", "value", "size"],
)
def test_error_of_a_stream_states_how_many_rows_were_written(env: Env, third_batch, error_type) -> None:
    topic = env.topic(schema={"id": pa.uint8(), "data": bytes}, config={"max.message.bytes": 1000})

    def batches() -> Iterator[pa.RecordBatch]:
        yield numbered(0)
        yield numbered(1)
        yield third_batch()

    with pytest.raises(errors.RayQueueError) as raised:
        env.producer().produce_batch(topic, reader_of(batches()))
    assert raised.type is error_type
    assert written_rows(raised.value) == 2 * ROWS
    assert read_ids(env, topic) == list(range(2 * ROWS))


@pytest.mark.usefixtures("wrong_producer_clock")
def test_failed_delivery_ends_an_endless_stream(env: Env) -> None:
    topic = env.topic(schema=SCHEMA)
    producer = env.producer()
    valid = numbered(0).append_column("timestamp", pa.nulls(ROWS, pa.int64()))
    in_the_future = numbered(1).append_column("timestamp", pa.array([7 * 10**12] * ROWS))

    def batches() -> Iterator[pa.RecordBatch]:
        yield valid
        producer.flush(TIMEOUT)
        while True:
            yield in_the_future

    with pytest.raises(errors.InvalidTimestamp) as raised:
        producer.produce_batch(topic, pa.RecordBatchReader.from_batches(valid.schema, batches()))
    assert written_rows(raised.value) == ROWS
    assert read_ids(env, topic) == list(range(ROWS))


def test_transaction_has_a_whole_stream_or_none_of_it(env: Env) -> None:
    topic = env.topic(schema=SCHEMA)
    producer = transactional(env)

    def batches() -> Iterator[pa.RecordBatch]:
        yield numbered(5)
        yield fail_in_the_source()

    producer.init_transactions()
    producer.begin_transaction()
    with pytest.raises(errors.RayQueueError):
        producer.produce_batch(topic, reader_of(batches()))
    with pytest.raises(errors.TransactionAbortable):
        producer.commit_transaction()
    producer.abort_transaction()
    with producer.transaction():
        producer.produce_batch(topic, reader_of(map(numbered, range(3))))
    assert read_ids(env, topic) == list(range(3 * ROWS))


def test_stream_continues_with_a_schema_that_has_changed(env: Env) -> None:
    topic = env.topic(schema={"id": pa.int8(), "data": bytes})

    def batches() -> Iterator[pa.RecordBatch]:
        yield numbered(0)
        env.admin.alter_topic_schema(topic, widen={"id": pa.int64()})
        yield numbered(1)

    env.producer().produce_batch(topic, reader_of(batches())).result(TIMEOUT)
    assert read_ids(env, topic) == list(range(2 * ROWS))


def test_error_about_a_large_record_names_the_limits_that_are_too_low(env: Env) -> None:
    value = bytes(2 << 20)
    producer = env.producer(buffer_memory="1MiB")
    topic = env.topic()
    with pytest.raises(errors.RecordTooLarge) as for_the_topic:
        producer.produce(topic, value)
    with pytest.raises(errors.RecordTooLarge) as for_a_row:
        producer.produce_batch(topic, [{"value": value}])
    with pytest.raises(errors.RecordTooLarge) as for_the_buffer:
        producer.produce(env.topic(config={"max.message.bytes": "3MiB"}), value)
    limits = ("socket.request.max.bytes", "max.message.bytes", "buffer.memory")
    named = [
        {limit for limit in limits if limit in str(one.value)} for one in (for_the_topic, for_a_row, for_the_buffer)
    ]
    assert named == [{"max.message.bytes", "buffer.memory"}, {"max.message.bytes"}, {"buffer.memory"}]


@pytest.mark.parametrize("form", ["record", "row", "table"])
def test_open_producer_accepts_a_record_after_the_advice_was_followed(env: Env, form: str) -> None:
    value = bytes(2 << 20)
    producer = env.producer()
    topic = env.topic(schema={"value": bytes} if form == "row" else None)
    write, data = {
        "record": (producer.produce, value),
        "row": (producer.produce, {"value": value}),
        "table": (producer.produce_batch, [{"value": value}]),
    }[form]
    with pytest.raises(errors.RecordTooLarge) as rejected:
        write(topic, data)

    Cli(env.servers).follow(rejected.value, "alter-config")

    write(topic, data).result(TIMEOUT)


def test_raised_limit_applies_to_a_value_that_can_be_serialized_only_once(env: Env) -> None:
    topic = env.topic()
    producer = env.producer(value_serializer=io.BytesIO.read)
    producer.produce(topic, io.BytesIO(b"first")).result(TIMEOUT)
    env.admin.alter_topic_config(topic, {"max.message.bytes": "3MiB"})

    producer.produce(topic, io.BytesIO(bytes(2 << 20))).result(TIMEOUT)

    assert [len(message.value) for message in env.read(topic)] == [5, 2 << 20]


@pytest.mark.parametrize("compression", ["none", "zstd"])
@pytest.mark.parametrize("is_typed", [False, True])
def test_record_above_a_lowered_limit_fails_alone(env: Env, is_typed: bool, compression: str) -> None:
    topic = env.topic(schema={"value": bytes} if is_typed else None)
    producer = env.producer(linger_ms=60_000, compression_type=compression)

    def produce(size: int) -> Any:
        return producer.produce(topic, {"value": bytes(size)} if is_typed else bytes(size), headers={"size": str(size)})

    produce(0)
    producer.flush(TIMEOUT)
    env.admin.alter_topic_config(topic, {"max.message.bytes": 2000})
    futures = [produce(size) for size in (1, 2, 5000, 3, 4)]
    with pytest.raises(errors.RecordTooLarge):
        producer.flush(TIMEOUT)

    assert isinstance(futures.pop(2).exception(), errors.RecordTooLarge)
    assert [future.result().offset for future in futures] == [1, 2, 3, 4]
    values = [message.value["value"] if is_typed else message.value for message in env.read(topic)]
    assert values == [bytes(size) for size in range(5)]
    assert producer.metrics()["buffer-available-bytes"] == producer.metrics()["buffer-total-bytes"]


def test_table_that_omits_a_wide_column_is_expanded_in_parts(env: Env) -> None:
    wide = pa.struct({"pixels": pa.list_(pa.float32(), 50_000), "flags": pa.list_(pa.bool_(), 7), "name": pa.string()})
    topic = env.topic(schema={"id": int, "wide": wide}, config={"compression.type": "lz4"})
    producer = env.producer(buffer_memory="8MiB")

    producer.produce_batch(topic, pa.table({"id": range(200)})).result(TIMEOUT)

    assert [message.value for message in env.read(topic)] == [{"id": n, "wide": None} for n in range(200)]


def test_rows_that_omit_an_image_are_sent_in_batches_within_the_limit(env: Env) -> None:
    topic = env.topic(schema={"id": int, "image": pa.fixed_shape_tensor(pa.uint8(), [224, 224, 3])})
    producer = env.producer(max_request_size=1 << 20, batch_size=1 << 20, linger_ms=100)
    futures = [producer.produce(topic, {"id": number}) for number in range(100)]
    assert [future.result(TIMEOUT).offset for future in futures] == list(range(100))
    assert producer.metrics()["batch-size-avg"] <= 1.125 * 2**20


# These inputs have 2.2 GB after their conversion. Most of them share one value, so they take little memory before it.

LARGE_ROWS = 22_000
VALUE = bytes(100_000)
IDS = np.arange(LARGE_ROWS)


def large_binary() -> pa.Table:
    return pa.table({"id": IDS, "data": pa.array([VALUE] * LARGE_ROWS, pa.large_binary())})


LARGE_INPUTS = {
    "chunks": lambda: pa.table([IDS, pa.chunked_array([pa.array([VALUE] * 220)] * 100)], schema=SCHEMA),
    "large binary": large_binary,
    "slices of large binary": lambda: large_binary().to_reader(max_chunksize=ROWS),
    "large binary in pandas": lambda: large_binary().to_pandas(types_mapper=pd.ArrowDtype),
    "strings in pandas": lambda: pd.DataFrame({"id": IDS, "data": pd.array([VALUE.decode()] * LARGE_ROWS, "string")}),
    "views": lambda: pa.table(
        {"id": IDS, "data": pa.concat_arrays([pa.array([VALUE], pa.binary_view())] * LARGE_ROWS)}
    ),
    "dictionary": lambda: pa.table({"id": IDS, "data": pa.DictionaryArray.from_arrays(IDS * 0, [VALUE])}),
    "DataFrame": lambda: pd.DataFrame({"id": IDS, "data": [VALUE] * LARGE_ROWS}),
    "NumPy": lambda: {"id": IDS, "data": np.array([VALUE] * LARGE_ROWS, object)},
    "rows": lambda: [{"id": number, "data": VALUE} for number in range(LARGE_ROWS)],
    "stream": lambda: reader_of(numbered(index, len(VALUE)) for index in range(LARGE_ROWS // ROWS)),
}


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize("key_column", [None, "id"])
@pytest.mark.parametrize("name", LARGE_INPUTS)
def test_input_above_two_gigabytes_is_written(env: Env, name: str, key_column: str | None) -> None:
    topic = env.topic(2, schema=SCHEMA, key_column=key_column, replication_factor=1)
    runs = env.producer(compression_type="lz4").produce_batch(topic, LARGE_INPUTS[name]()).result()
    assert len(runs) == (2 if key_column else 1)
    assert sum(count for _, _, count in runs) == LARGE_ROWS
