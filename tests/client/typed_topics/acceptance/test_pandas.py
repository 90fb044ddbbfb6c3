"""A pandas DataFrame is read back equal to what was written."""

from __future__ import annotations

from datetime import date, time
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue import errors
from tests.support.env import Env

NOT_A_FLOAT = 2**53 + 1


def read_frame(env: Env, topic: str, columns: list[str]) -> pd.DataFrame:
    return pd.concat(env.consumer(topic).iter_batches("pandas", columns=columns, stop_at="latest"))


def test_all_dtypes_and_a_named_index_round_trip(env: Env):
    days = pd.to_datetime(["2026-01-01", "2026-01-02", "2026-01-03"])
    preserved = {
        "int": [1, -2, NOT_A_FLOAT],
        "uint8": np.array([1, 2, 3], "uint8"),
        "float": [1.5, np.nan, -0.0],
        "bool": [True, False, True],
        "text": ["a", None, "ü"],
        "bytes": [b"\0", None, b""],
        "time": days.where([True, False, True]),
        "zoned": days.tz_localize("Europe/Berlin"),
        "delta": days - days[0],
        "day": [date(2026, 1, 1), None, date(1900, 1, 1)],
        "list": [[1, 2], None, []],
        "struct": [{"x": 1, "y": "a"}, None, {"x": 2, "y": None}],
        "nullable_int": pd.array([1, None, NOT_A_FLOAT], "Int64"),
        "nullable_bool": pd.array([True, None, False], "boolean"),
    }
    # These columns keep their values but return with another dtype.
    converted = {
        "string": pd.array(["a", None, "c"], "string"),
        "category": pd.Categorical(["b", None, "b"], ["c", "b"]),
        "arrow": pd.array([1, None, NOT_A_FLOAT], "int64[pyarrow]"),
    }
    frame = pd.DataFrame({**preserved, **converted}, index=pd.Index([30, 10, 20], name="id"))
    topic = env.topic(schema=pa.Schema.from_pandas(frame))
    env.write_table(topic, frame)
    result = read_frame(env, topic, [*frame.columns, "id"]).set_index("id")
    pd.testing.assert_frame_equal(result[list(preserved)], frame[list(preserved)])
    pd.testing.assert_frame_equal(result.astype(frame.dtypes), frame)


def test_timestamp_index_sets_the_record_timestamps(env: Env):
    topic, times = env.topic(), pd.date_range("2026-01-01", periods=3, freq="D", tz="UTC", name="timestamp")
    env.write_table(topic, pd.DataFrame({"value": ["a", "b", "c"]}, index=times))
    assert read_frame(env, topic, ["timestamp"])["timestamp"].tolist() == times.tolist()


def test_unnamed_index_that_is_not_a_column_of_the_topic_is_ignored(env: Env):
    topic = env.topic()
    for index in (pd.RangeIndex(5, 7), pd.Index([1, 2]), pd.MultiIndex.from_tuples([(1, 2), (3, 4)])):
        env.write_table(topic, pd.DataFrame({"value": ["a", "b"]}, index=index))
    assert read_frame(env, topic, ["value"])["value"].tolist() == [b"a", b"b"] * 3


@pytest.mark.slow
@pytest.mark.parametrize("nested", [False, True])
def test_time_of_day_with_nanoseconds_is_not_rounded(env: Env, nested):
    times = pa.array([1000, 1001], pa.time64("ns"))
    table = pa.table({"at": pa.MapArray.from_arrays([0, 1, 2], ["a", "a"], times) if nested else times})
    topic = env.topic(schema=table.schema)
    env.write_table(topic, table)
    exact, inexact = env.read(topic)
    assert exact.value == {"at": [("a", time(microsecond=1))] if nested else time(microsecond=1)}
    with pytest.raises(errors.SerializationError):
        _ = inexact.value
    assert read_frame(env, topic, ["at"])["at"].tolist() == [exact.value["at"], table["at"][1]]


def test_frame_gives_its_schema_with_the_named_levels_of_its_index(env: Env):
    frame = pd.DataFrame(
        {
            "city": ["Oslo", "Rome"],
            "day": [date(2026, 1, 1), None],
            "id": pd.array([NOT_A_FLOAT, None], "Int64"),
            "size": pd.Categorical(["small", "small"], ["small", "large"], ordered=True),
        },
        index=[7, 3],
    )
    for given in (frame, frame.set_index("city")):
        topic = env.topic(schema=given)
        assert env.admin.describe_topic(topic).schema.names == list(frame)
        env.write_table(topic, given)
        pd.testing.assert_frame_equal(read_frame(env, topic, list(frame)), frame.reset_index(drop=True))


@pytest.mark.parametrize("values", [[None, None], [[], []], [1, "one"], [2**70, 1]])
def test_frame_whose_values_determine_no_type_gives_no_schema(env: Env, values):
    with pytest.raises(errors.SchemaMismatch, match="'note'"):
        env.topic(schema=pd.DataFrame({"note": pd.Series(values, dtype=object)}))


@pytest.mark.parametrize("build", [pa.table, pa.record_batch])
def test_table_gives_its_schema_and_a_dict_of_lists_is_a_table(env: Env, build):
    columns = {"id": [NOT_A_FLOAT, None], "stops": (["a", "b"], ["c", "d"]), "km": np.array([0.5, 2.0])}
    topic = env.topic(schema=build(columns))
    for invalid in ({"id": [1]}, {"id": [1.5, 2]}, {"id": 1}):
        with pytest.raises(errors.SchemaMismatch):
            env.write_table(topic, columns | invalid)
    env.write_table(topic, columns)
    assert [message.value for message in env.read(topic)] == build(columns).to_pylist()


def test_schema_of_a_frame_keeps_an_index_of_times_and_has_room_for_larger_decimals(env: Env):
    frame = pd.DataFrame({"price": [Decimal("1.5"), Decimal("12.5")]}, index=pd.date_range("2026", periods=2))
    topic = env.topic(schema=frame.head(1))
    env.write_table(topic, frame)
    assert [tuple(message.value.values()) for message in env.read(topic)] == list(frame["price"].items())
