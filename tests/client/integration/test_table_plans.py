"""A table's conversion is planned once for its schema, and the values of each table are checked."""

from __future__ import annotations

import asyncio
from unittest import mock

import pandas as pd
import pyarrow as pa
import pytest

from rayqueue import AdminClient, aio
from rayqueue.client.conversion import table_converter
from rayqueue.client.conversion.large_inputs import divide
from rayqueue.client.conversion.table_converter import TableConverter
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.errors import SchemaMismatch
from rayqueue.testing import InProcessCluster
from tests.support.schemas import typed_schema

COLUMNS = {"id": [1, 2], "city": ["Zürich", None], "paid": [True, False], "tags": [["a"], []]}
TABLE = pa.table(COLUMNS)
FRAME = pd.DataFrame(COLUMNS)


def test_tables_with_the_types_of_the_topic_are_planned_once_and_not_cast() -> None:
    converter = TableConverter(typed_schema(TABLE.schema), "t")
    with (
        mock.patch.object(converter, "_plan", wraps=converter._plan) as plan,
        mock.patch.object(table_converter, "cast_column", wraps=table_converter.cast_column) as cast,
    ):
        for table in (TABLE, pa.table(COLUMNS), pa.record_batch(COLUMNS)):
            assert converter.convert(table, 0).select(list(COLUMNS)).to_pydict() == COLUMNS
    assert (plan.call_count, cast.call_count) == (1, 0)


@pytest.mark.parametrize(
    ("field", "values"),
    [
        (pa.field("a", pa.int64(), nullable=False), pa.array([1, None])),
        (pa.field("a", pa.int8()), pa.array([1, 300])),
        (pa.field("a", pa.time32("s")), pa.array([1, 86_400], pa.time32("s"))),
        (pa.field("a", pa.json_()), pa.array(["{}", "{"])),
    ],
)
def test_values_of_a_later_table_are_checked(field: pa.Field, values: pa.Array) -> None:
    converter = TableConverter(typed_schema([field]), "t")
    converter.convert(pa.table({"a": values[:1]}), 0)
    with pytest.raises(SchemaMismatch):
        converter.convert(pa.table({"a": values}), 0)


def test_another_schema_or_key_column_gets_its_own_plan() -> None:
    converter = TableConverter(UNTYPED_SCHEMA, "t")
    table = pa.table({"value": [b"v"], "topic": [b"k"], "partition": [0], "offset": [0]})
    reordered = table.select([1, 0, 2, 3])
    for data, key_column, key in [(table, None, None), (table, "topic", b"k"), (reordered, "topic", b"k")]:
        (row,) = converter.convert(data, 0, key_column).to_pylist()
        assert (row["key"], row["value"]) == (key, b"v")


def test_data_frame_is_read_as_series_only_if_pandas_does_not_return_arrays(monkeypatch: pytest.MonkeyPatch) -> None:
    converter = TableConverter(typed_schema(TABLE.schema), "t")
    with mock.patch.object(pd.DataFrame, "_ixs", autospec=True, side_effect=pd.DataFrame._ixs) as create_series:
        assert converter.convert(*divide(FRAME), 0) == converter.convert(TABLE, 0)
        assert not create_series.called
        monkeypatch.delattr(pd.DataFrame, "_iter_column_arrays")
        assert converter.convert(*divide(FRAME), 0) == converter.convert(TABLE, 0)
        assert create_series.called


def test_asyncio_producer_uses_a_thread_only_for_a_long_data_frame(tmp_path) -> None:
    async def uses_thread(frame: pd.DataFrame) -> bool:
        async with aio.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            await producer.produce_batch("t", TABLE)
            with mock.patch.object(aio.producer, "asyncio", wraps=asyncio) as module:
                await producer.produce_batch("t", frame)
            return module.to_thread.called

    with InProcessCluster(tmp_path) as cluster, AdminClient(bootstrap_servers=cluster.bootstrap_servers) as admin:
        admin.create_topic("t", schema=TABLE.schema)
        assert not asyncio.run(uses_thread(FRAME))
        assert asyncio.run(uses_thread(pd.concat([FRAME] * 100)))
