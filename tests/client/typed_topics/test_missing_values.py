"""Every kind of missing value becomes null or is rejected, at every depth and inside JSON."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from rayqueue.errors import SchemaMismatch, SerializationError
from tests.support.env import TIMEOUT, Env
from tests.support.generated_values import LEAVES

# The markers of a missing value. The reference promises that every nullable type accepts them.
MARKERS = [None, pd.NA, pd.NaT, np.ma.masked, pa.scalar(None), pa.scalar(None, pa.string())]
NOT_A_TIME = [np.datetime64("NaT", "ns"), np.timedelta64("NaT", "s")]
NOT_A_NUMBER = [math.nan, np.float32("nan"), pa.scalar(math.nan), Decimal("NaN"), Decimal("sNaN")]
MISSING = [*MARKERS, *NOT_A_TIME, *NOT_A_NUMBER]

# For each place of a value, the type of the column and the value of the column.
PLACES: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "column": (lambda kind: kind, lambda value: value),
    "list": (pa.list_, lambda value: [value]),
    "struct": (lambda kind: pa.struct({"a": kind}), lambda value: {"a": value}),
    "map": (lambda kind: pa.map_(pa.string(), kind), lambda value: [("a", value)]),
    "matrix": (lambda kind: pa.list_(pa.list_(pa.struct({"a": kind}), 1), 1), lambda value: [[{"a": value}]]),
}


def objects(value: Any) -> np.ndarray[Any, Any]:
    return np.fromiter([value], object, 1)


def write_in_every_form(env: Env, topic: str, value: Any) -> list[bool]:
    """Writes a value to the column `x` as a row and in each form of table. Returns which writes were accepted."""
    producer = env.default_producer
    writes = [(producer.produce, {"x": value}), (producer.produce_batch, [{"x": value}])]
    writes.append((producer.produce_batch, {"x": objects(value)}))
    writes.append((producer.produce_batch, pd.DataFrame({"x": pd.Series(objects(value), dtype=object)})))
    accepted = [False] * len(writes)
    for index, (write, data) in enumerate(writes):
        with suppress(SchemaMismatch):
            write(topic, data)
            accepted[index] = True
    return accepted


def stored_values(env: Env, topic: str) -> list[Any]:
    assert env.default_producer.flush(TIMEOUT) == 0
    return [message.value["x"] for message in env.read(topic)]


def cases() -> Iterator[Any]:
    """Yields each type with each place. The usual run has one place for each type."""
    for number, kind in enumerate(LEAVES):
        for position, place in enumerate(PLACES):
            marks = () if position == number % len(PLACES) else pytest.mark.soak
            yield pytest.param(kind, place, marks=marks, id=f"{kind} in {place}")


@pytest.mark.parametrize(("kind", "place"), list(cases()))
def test_missing_value_is_null_or_rejected(env: Env, kind: pa.DataType, place: str) -> None:
    column_type, column_value = PLACES[place]
    topic = env.topic(schema={"x": column_type(kind)})
    count = 0
    for value in MARKERS:
        accepted = write_in_every_form(env, topic, column_value(value))
        assert all(accepted), value
        count += len(accepted)
    for value in NOT_A_TIME + ([] if pa.types.is_floating(kind) else NOT_A_NUMBER):
        count += sum(write_in_every_form(env, topic, column_value(value)))
    assert stored_values(env, topic) == [column_value(None)] * count


@pytest.mark.parametrize("kind", [pa.int64(), pa.string(), pa.timestamp("us"), pa.date32(), pa.json_()], ids=str)
def test_required_field_and_key_of_a_map_reject_a_missing_value(env: Env, kind: pa.DataType) -> None:
    topic = env.topic(schema={"x": {"a": pa.field("a", kind, nullable=False), "b": pa.map_(pa.string(), pa.int8())}})
    present = LEAVES[kind][0] if kind in LEAVES else 0
    for value in MISSING:
        assert not any(write_in_every_form(env, topic, {"a": value})), value
        assert not any(write_in_every_form(env, topic, {"a": present, "b": [(value, 1)]})), value
    assert all(write_in_every_form(env, topic, {"a": present, "b": [("key", 1)]}))


def test_missing_value_inside_a_json_column_is_null_or_rejected(env: Env) -> None:
    topic = env.topic(schema={"x": pa.json_()})
    count = 0
    for value in [*MARKERS, *NOT_A_TIME]:
        accepted = write_in_every_form(env, topic, {"a": [value]})
        assert all(accepted), value
        count += len(accepted)
    for items in (np.array(["NaT"], "M8[s]"), np.ma.array([1], mask=True), *map(objects, NOT_A_NUMBER)):
        count += sum(write_in_every_form(env, topic, {"a": items}))
    assert list(map(json.loads, stored_values(env, topic))) == [{"a": [None]}] * count


def test_tensor_rejects_a_missing_item(env: Env) -> None:
    topic = env.topic(schema={"x": pa.fixed_shape_tensor(pa.float64(), [1, 2])})
    masked = np.ma.array([1.0, 2.0], mask=[False, True])
    vectors = [masked, pa.array([1.0, None]), pd.array([1.0, None], "Float64"), *([1.0, one] for one in MARKERS)]
    for value in (masked.reshape(1, 2), *([vector] for vector in vectors)):
        assert not any(write_in_every_form(env, topic, value)), value
    assert all(write_in_every_form(env, topic, [np.ma.array([1.0, 2.0])]))


@dataclass
class Holder:
    a: Any


def test_json_serializer_writes_null_or_rejects_a_missing_value(env: Env) -> None:
    topic = env.topic()
    producer = env.producer(value_serializer="json")
    for value in MISSING:
        for holder in ({"a": [value]}, {"a": objects(value)}, Holder([value])):
            with suppress(SerializationError):
                producer.produce(topic, holder)
    for key in (math.nan, Decimal("NaN"), pd.NaT):
        with pytest.raises(SerializationError):
            producer.produce(topic, {key: 1})
    producer.produce(topic, Holder({Decimal("1.5"): Decimal("2.50")})).result(TIMEOUT)
    *missing, last = (message.value for message in env.read(topic))
    assert (set(missing), last) == ({b'{"a":[null]}'}, b'{"a":{"1.5":"2.50"}}')


def test_missing_value_is_no_timestamp_of_a_record(env: Env) -> None:
    topic = env.topic()
    for value in MISSING[1:]:
        with pytest.raises(SerializationError):
            env.default_producer.produce(topic, b"", timestamp=value)
