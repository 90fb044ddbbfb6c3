"""A write rejects the times and the columns that it would otherwise change or drop."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from rayqueue.errors import SchemaMismatch, SerializationError, StageFailed
from rayqueue.testing import apply_stage
from tests.support.env import Env
from tests.support.time_zones import NEW_YORK, local_time_zone

ZONED = pa.timestamp("us", "UTC")
NOON = datetime(2026, 1, 31, 12)
NOON_IN_UTC = NOON.replace(tzinfo=UTC)
NOON_IN_NEW_YORK = NOON_IN_UTC + timedelta(hours=5)
SECONDS = int(NOON_IN_UTC.timestamp())

# Each type with a function that nests a value in it, and the path of that value.
NESTINGS: dict[str, tuple[pa.DataType, Callable[[Any], Any], str]] = {
    "column": (ZONED, lambda value: value, "at"),
    "list": (pa.list_(ZONED), lambda value: [None, value], "at"),
    "struct": (pa.list_(pa.struct({"n": pa.int64(), "end": ZONED})), lambda value: [{"end": value}], "at.end"),
}
each_nesting = pytest.mark.parametrize(("kind", "nest", "path"), NESTINGS.values(), ids=NESTINGS)


def rejection(env: Env, topic: str, data: Any) -> SchemaMismatch:
    with pytest.raises(SchemaMismatch) as raised:
        env.write_table(topic, data)
    return raised.value


def nest_type(kind: pa.DataType, leaf: pa.DataType) -> pa.DataType:
    """Returns a type of `NESTINGS` with another type in place of `ZONED`."""
    if pa.types.is_list(kind):
        return pa.list_(nest_type(kind.value_type, leaf))
    if pa.types.is_struct(kind):
        return pa.struct({field.name: nest_type(field.type, leaf) for field in kind})
    return leaf if kind == ZONED else kind


def stored(env: Env, topic: str) -> list[Any]:
    return [message.value["at"] for message in env.read(topic)]


# Times without a zone


@each_nesting
def test_table_needs_a_zone_outside_utc(env: Env, kind: pa.DataType, nest: Callable[[Any], Any], path: str) -> None:
    topic = env.topic(schema={"at": kind})
    table = pa.table({"at": [nest(NOON)]})
    forms = [table, table.to_batches()[0], table.to_pandas(types_mapper=pd.ArrowDtype)]
    forms += [
        pd.DataFrame({"at": [nest(pd.Timestamp(NOON))]}),
        pd.DataFrame({"at": [nest(pd.Timestamp(NOON))]}, dtype=object),
    ]
    with local_time_zone(NEW_YORK):
        assert [rejection(env, topic, data).field for data in [*forms, table.to_reader()]] == [path] * 6
    with local_time_zone("UTC0"):
        for data in forms:
            env.write_table(topic, data)
    assert stored(env, topic) == pa.array([nest(NOON_IN_UTC)] * len(forms), kind).to_pylist()


@each_nesting
def test_pandas_time_in_a_row_needs_a_zone_outside_utc(
    env: Env, kind: pa.DataType, nest: Callable[[Any], Any], path: str
) -> None:
    topic = env.topic(schema={"at": kind, "wall": pa.timestamp("us")})
    naive, aware = nest(pd.Timestamp(NOON)), nest(pd.Timestamp(NOON).tz_localize("UTC"))
    with local_time_zone(NEW_YORK), env.producer() as producer:
        assert [rejection(env, topic, data).field for data in ([{"at": naive}], {"at": [naive]})] == [path] * 2
        with pytest.raises(SchemaMismatch) as raised:
            producer.produce(topic, {"at": naive})
        assert raised.value.field == path
        producer.produce(topic, {"at": aware, "wall": pd.Timestamp(NOON)})
    with local_time_zone("UTC0"):
        env.write_table(topic, [{"at": naive}])
    assert stored(env, topic) == pa.array([nest(NOON_IN_UTC)] * 2, kind).to_pylist()


def test_pandas_time_as_the_timestamp_of_a_record_needs_a_zone_outside_utc(env: Env) -> None:
    topic, frame = env.topic(), pd.DataFrame({"value": ["a"], "timestamp": [NOON]})
    with local_time_zone(NEW_YORK), env.producer() as producer:
        assert rejection(env, topic, frame.to_dict("list")).field == "timestamp"
        with pytest.raises(SerializationError):
            producer.produce_batch(topic, frame.to_dict("records"))
        with pytest.raises(SerializationError):
            producer.produce(topic, "a", timestamp=pd.Timestamp(NOON))


def test_maps_categories_indexes_and_record_timestamps_need_a_zone(env: Env) -> None:
    topic = env.topic(schema={"at": ZONED, "by_name": pa.map_(pa.string(), ZONED)})
    maps = pa.table({"by_name": pa.array([[("a", NOON)]], pa.map_(pa.string(), pa.timestamp("us")))})
    cases = [
        (maps, "by_name"),
        (pa.table({"by_name": [[{"key": "a", "value": NOON}]]}), "by_name"),  # Polars exports a map in this form.
        (pa.table({"by_name": [{"a": NOON}]}), "by_name.a"),
        (pd.DataFrame({"by_name": [[("a", pd.Timestamp(NOON))]]}), "by_name"),
        (pd.DataFrame({"at": [NOON]}).astype("category"), "at"),
        (pd.DataFrame({"at": [NOON]}).set_index("at"), "at"),
        (pd.DataFrame({"at": [NOON_IN_UTC], "timestamp": [NOON]}), "timestamp"),
    ]
    with local_time_zone("GMT0BST,M3.5.0/1,M10.5.0"):  # London equals UTC only in winter.
        assert [rejection(env, topic, data).field for data, _ in cases] == [field for _, field in cases]
        assert rejection(env, env.topic(), pa.table({"value": ["a"], "timestamp": [NOON]})).field == "timestamp"


def test_times_with_one_meaning_are_accepted_outside_utc(env: Env) -> None:
    topic, zone = env.topic(schema={"at": ZONED, "wall": pa.timestamp("ms")}), "America/New_York"
    columns = {"at": [NOON], "timestamp": [NOON]}
    with local_time_zone(NEW_YORK):
        env.write_table(topic, columns)
        env.write_table(topic, [{"at": NOON, "timestamp": NOON}])
        env.write_table(topic, pd.DataFrame(columns, dtype=object))
        env.write_table(topic, pd.DataFrame(columns).apply(lambda column: column.dt.tz_localize(zone)))
        env.write_table(topic, pa.table({name: pc.assume_timezone(pa.array([NOON]), zone) for name in columns}))
        env.write_table(topic, {name: np.array([NOON + timedelta(hours=5)], "M8[s]") for name in columns})
        env.write_table(topic, pa.table({"at": pa.nulls(1, pa.timestamp("s")), "wall": [NOON]}))
    *instants, wall = env.read(topic)
    expected = NOON_IN_NEW_YORK, NOON_IN_NEW_YORK.timestamp() * 1000
    assert [(message.value["at"], message.timestamp) for message in instants] == [expected] * 6
    assert wall.value == {"at": None, "wall": NOON}


@pytest.mark.parametrize("batch_format", ["pyarrow", "pandas", "numpy"])
def test_batch_of_a_reader_can_be_written_outside_utc(env: Env, batch_format: Any) -> None:
    schema = {name: kind for name, (kind, _, _) in NESTINGS.items()} | {"pair": pa.list_(ZONED, 2)}
    row = {name: nest(NOON_IN_UTC) for name, (_, nest, _) in NESTINGS.items()} | {"pair": [NOON_IN_UTC] * 2}
    source, copy = env.topic(schema=schema), env.topic(schema=schema)
    env.write_table(source, [row])
    with local_time_zone(NEW_YORK), env.consumer(source, stop_at="latest") as consumer:
        for batch in consumer.iter_batches(batch_format=batch_format):
            env.write_table(copy, batch)
    assert [(one.value, one.timestamp) for one in env.read(copy)] == [
        (one.value, one.timestamp) for one in env.read(source)
    ]


@pytest.mark.parametrize("unit", ["us", "ns"])
@each_nesting
def test_rows_of_a_reader_can_be_written_outside_utc(
    env: Env, kind: pa.DataType, nest: Callable[[Any], Any], path: str, unit: str
) -> None:
    rows = pa.array([nest(NOON_IN_UTC)], nest_type(kind, pa.timestamp(unit, "UTC")))
    source, copy = env.topic(schema={"at": rows.type}), env.topic(schema={"at": rows.type})
    env.write_table(source, pa.table({"at": rows}))
    with local_time_zone(NEW_YORK), env.consumer(source, stop_at="latest") as consumer:
        (frame,) = consumer.iter_batches(batch_format="pandas")
        for data in (frame.to_dict("records"), frame.to_dict("list"), [one.value for one in env.read(source)]):
            env.write_table(copy, data)
    assert stored(env, copy) == stored(env, source) * 3


def test_stage_fails_instead_of_giving_up_each_record() -> None:
    with local_time_zone(NEW_YORK), pytest.raises(StageFailed):
        apply_stage(lambda batch: pd.DataFrame({"at": [NOON]}), [{"n": 1}], target_schema={"at": ZONED})


# Large integers


def test_advice_for_large_integers_works_for_a_table_in_pandas(env: Env) -> None:
    topic, table = env.topic(schema={"at": int}), pa.table({"at": [2**60 + 1, None]})
    assert "types_mapper=pd.ArrowDtype" in str(rejection(env, topic, table.to_pandas()))
    env.write_table(topic, table.to_pandas(types_mapper=pd.ArrowDtype))
    assert stored(env, topic) == [2**60 + 1, None]


# Integers in a coarser unit


@each_nesting
def test_unix_time_in_a_coarser_unit_is_rejected(
    env: Env, kind: pa.DataType, nest: Callable[[Any], Any], path: str
) -> None:
    topic = env.topic(schema={"at": kind})
    for number in (SECONDS, SECONDS * 1000, float(SECONDS), np.uint32(SECONDS)):
        row = {"at": nest(number)}
        with pytest.raises(SchemaMismatch) as raised:
            env.default_producer.produce(topic, row)
        forms = [[row], {"at": [nest(number)]}, pd.DataFrame([row]), pa.Table.from_pylist([row])]
        assert {raised.value.field, *(rejection(env, topic, data).field for data in forms)} == {path}
    assert env.read(topic) == []


def test_timestamp_column_in_seconds_is_rejected(env: Env) -> None:
    topic = env.topic()
    for dtype in ("int32", "int64", "float64"):
        assert rejection(env, topic, {"value": ["a"], "timestamp": np.array([SECONDS], dtype)}).field == "timestamp"
    env.write_table(topic, {"value": ["a", "b"], "timestamp": [5, SECONDS * 1000]})
    assert [message.timestamp for message in env.read(topic)] == [5, SECONDS * 1000]


def test_time_in_january_1970_can_be_written_as_a_time(env: Env) -> None:
    topic, moment = env.topic(schema={"at": pa.timestamp("ms")}), datetime(1970, 1, 21)
    for data in ([{"at": moment}], [{"at": np.datetime64(moment)}], pa.table({"at": [moment]})):
        env.write_table(topic, data)
    assert stored(env, topic) == [moment] * 3
    assert rejection(env, env.topic(schema={"at": pa.date64()}), [{"at": 20 * 86_400_000}]).field == "at"


# Columns that would be dropped


@pytest.mark.parametrize("columns", [["partition", "offset", "n"], ["topic", "partition", "offset", "n"]])
def test_stage_can_store_the_offset_and_pass_on_the_rest_of_the_position(columns: list[str]) -> None:
    result = apply_stage(lambda batch: batch.select(columns), [{"n": 7}], target_schema={"offset": int, "n": int})
    assert result.to_pylist() == [{"offset": 0, "n": 7}]


@pytest.mark.parametrize("options", [{}, {"schema": {"value": str}}], ids=["untyped", "typed"])
def test_column_or_named_index_is_never_dropped(env: Env, options: dict[str, Any]) -> None:
    topic, frame = env.topic(**options), pd.DataFrame({"value": ["a", "b"]})
    for own in ({"topic": "sports"}, {"offset": 7}, {"partition": 1, "timestamp_type": 0}):
        assert rejection(env, topic, frame.assign(**own)).has_wrong_columns
    numbered = frame.rename_axis("id")
    assert rejection(env, topic, numbered).field == "id"
    assert rejection(env, topic, pa.Table.from_pandas(numbered)).field == "id"
    shadowed = frame.set_index(pd.Index(["x", "y"], name="value"))
    assert rejection(env, topic, shadowed).field == "value"
    assert rejection(env, topic, pa.Table.from_pandas(shadowed)).has_wrong_columns
    assert env.read(topic) == []

    env.write_table(topic, numbered.reset_index("id", drop=True))
    env.write_table(topic, pa.Table.from_pandas(numbered).replace_schema_metadata())
    env.write_table(topic, frame.set_index("value", drop=False))
    env.write_table(topic, pa.Table.from_pandas(frame.set_index("value", drop=False)))
    env.write_table(topic, frame.assign(topic="t", partition=0, offset=[0, 1]).set_index(["partition", "offset"]))
    assert len(env.read(topic)) == 10
