"""Writes that read the data of another library through Arrow's stream interface."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Callable, Iterator
from typing import Any

import duckdb
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue import aio
from rayqueue.errors import RayQueueError, SchemaMismatch, StageFailed
from rayqueue.testing import apply_stage
from tests.support.env import TIMEOUT, Env, unique_name

# Exports that do not have the values


class PolarsBatches:
    """Exports a column of objects as Polars does. It contains their addresses."""

    __module__ = "polars.lazyframe"

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return pa.table({"n": [1], "id": pa.array([b"\xc02Bs\xa4\x7f\0\0"], pa.binary(8))}).__arrow_c_stream__()


class DataFrame(PolarsBatches):
    def __len__(self) -> int:
        return 1


@pytest.mark.parametrize("data", [DataFrame(), PolarsBatches()], ids=["frame", "stream"])
def test_column_of_polars_objects_is_rejected(env: Env, data: Any) -> None:
    schema = {"n": int, "id": bytes}
    with pytest.raises(SchemaMismatch) as raised:
        env.write_table(env.topic(schema=schema), data)
    assert raised.value.field == "id"
    with pytest.raises(StageFailed):
        apply_stage(lambda batch: data, [{"n": 1}], target_schema=schema)


def test_column_of_polars_objects_is_rejected_in_a_schema(env: Env) -> None:
    with pytest.raises(SchemaMismatch) as raised:
        env.admin.create_topic(unique_name("t"), schema=DataFrame())
    assert raised.value.field == "id"


@pytest.mark.parametrize(
    ("expression", "kind"),
    [
        ("TIMETZ '12:00:00+05'", pa.time64("us")),
        ("[{'a': '0101'::BIT}]", pa.list_(pa.struct({"a": pa.binary()}))),
        (f"{2**128 - 1}::UHUGEINT", pa.decimal128(38)),
        ("123::VARINT", pa.binary()),
        ("TIME '24:00:00'", pa.string()),
    ],
)
def test_column_that_duckdb_changes_is_rejected(env: Env, expression: str, kind: pa.DataType) -> None:
    with duckdb.connect() as connection:
        with pytest.raises(SchemaMismatch) as raised:
            env.write_table(env.topic(schema={"x": kind}), connection.sql(f"SELECT {expression} AS x"))
        assert raised.value.field == "x"
        query = connection.sql(f"SELECT {{'BIT': ({expression})::VARCHAR}} AS x")
        env.write_table(env.topic(schema={"x": {"BIT": str}}), query)


def test_subclass_of_a_pandas_frame_is_converted_by_its_values(env: Env) -> None:
    """Arrow's own conversion would turn the dicts into a struct, and so add or omit keys."""

    class Frame(pd.DataFrame):
        pass

    topic = env.topic(schema={"x": pa.json_()})
    env.write_table(topic, Frame({"x": [{"a": None}]}))
    assert env.read(topic)[0].value == {"x": '{"a":null}'}


# The release of streams


@pytest.fixture
def without_collections() -> Iterator[None]:
    """A garbage collection would also release a stream."""
    gc.disable()
    yield
    gc.enable()


class Source:
    """A stream whose second batch is the result of a function."""

    def __init__(self, second_batch: Callable[[], Any]) -> None:
        self._second_batch = second_batch
        self.released = threading.Event()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return pa.RecordBatchReader.from_batches(pa.schema({"n": pa.int64()}), self._batches()).__arrow_c_stream__()

    def _batches(self) -> Iterator[pa.RecordBatch]:
        try:
            yield pa.record_batch({"n": [1]})
            yield pa.record_batch({"n": [self._second_batch()]})
            yield pa.record_batch({"n": [3]})
        finally:
            self.released.set()


@pytest.mark.usefixtures("without_collections")
@pytest.mark.parametrize("query", ["SELECT '1' AS n", "SELECT 1 AS other", "SELECT error('broken')::INT AS n"])
def test_failed_query_does_not_block_its_connection(env: Env, query: str) -> None:
    topic = env.topic(schema={"n": int})
    with duckdb.connect() as connection:
        with pytest.raises(RayQueueError) as kept:
            env.write_table(topic, connection.sql(query))
        env.write_table(topic, connection.sql("SELECT 2 AS n"))
        with pytest.raises((RayQueueError, duckdb.Error, OSError)) as kept_by_stage:
            apply_stage(lambda batch: connection.sql(query), [{"n": 1}], target_schema={"n": int})
        env.write_table(topic, connection.sql("SELECT 3 AS n"))
    assert kept.tb and kept_by_stage.tb and [message.value["n"] for message in env.read(topic)] == [2, 3]


@pytest.mark.blocking_only
@pytest.mark.usefixtures("without_collections")
def test_interrupted_write_releases_its_stream(env: Env) -> None:
    def interrupt(key: bytes, count: int) -> int:
        raise KeyboardInterrupt

    source = Source(lambda: 2)
    with pytest.raises(KeyboardInterrupt) as kept:
        env.producer(partitioner=interrupt).produce_batch(env.topic(2, schema={"n": int}, key_column="n"), source)
    assert kept.tb and source.released.is_set()


@pytest.mark.usefixtures("without_collections")
def test_asyncio_producer_releases_a_stream_after_an_error_and_after_a_cancellation(env: Env) -> None:
    topic = env.topic(schema={"n": pa.int8()})
    is_reading, may_continue = threading.Event(), threading.Event()

    def read_slowly() -> int:
        is_reading.set()
        assert may_continue.wait(TIMEOUT)
        return 2

    async def write() -> None:
        async with aio.Producer(bootstrap_servers=env.servers) as producer:
            rejected = Source(lambda: 300)
            with pytest.raises(SchemaMismatch) as kept:
                await producer.produce_batch(topic, rejected)
            assert kept.tb and rejected.released.is_set()

            slow = Source(read_slowly)
            task = asyncio.create_task(producer.produce_batch(topic, slow))
            assert await asyncio.to_thread(is_reading.wait, TIMEOUT)
            task.cancel()
            with pytest.raises(asyncio.CancelledError) as cancelled:
                await task
            may_continue.set()
            assert cancelled.tb and await asyncio.to_thread(slow.released.wait, TIMEOUT)

    asyncio.run(write())


def test_reader_of_the_caller_stays_open(env: Env) -> None:
    reader = pa.RecordBatchReader.from_stream(Source(lambda: 300))
    with pytest.raises(SchemaMismatch):
        env.write_table(env.topic(schema={"n": pa.int8()}), reader)
    assert reader.read_all()["n"].to_pylist() == [3]


@pytest.mark.usefixtures("without_collections")
def test_stage_closes_a_generator_whose_result_was_rejected() -> None:
    closed = []

    def generate(batch: Any) -> Any:
        try:
            yield [{"n": "text"}]
        finally:
            closed.append(generate)

    async def generate_async(batch: Any) -> Any:
        try:
            yield [{"n": "text"}]
        finally:
            closed.append(generate_async)

    for function in (generate, generate_async):
        with pytest.raises(SchemaMismatch) as kept:
            apply_stage(function, [{"n": 1}], target_schema={"n": int})
        assert kept.tb and function in closed
