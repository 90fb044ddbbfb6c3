"""A value is stored unchanged or is rejected, whether it arrives in a row, a table, a DataFrame or JSON."""

from __future__ import annotations

import math
from contextlib import suppress
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import example, given, settings, strategies as st

from rayqueue.client.conversion.rows import RowValidator, to_columns
from rayqueue.client.conversion.table_converter import TableConverter
from rayqueue.client.record_text.printed_records import format_json
from rayqueue.common.format.json.json_columns import InvalidJson
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import leaf_types
from rayqueue.errors import SchemaMismatch
from tests.cli.unit.support import parse_lines, print_rows
from tests.support.schemas import typed_schema


def integers(low: int, high: int) -> st.SearchStrategy[int]:
    return st.integers(low, high) | st.sampled_from([low, high, high // 2 + 2])


def decimals(digits: int, places: int) -> st.SearchStrategy[Decimal]:
    return integers(1 - 10**digits, 10**digits - 1).map(lambda number: Decimal(f"{number}e-{places}"))


SPECIAL_FLOATS = st.sampled_from([math.nan, math.inf, -math.inf, 0.5, 3.0])
# Each family has types that users confuse with each other, and their values. Times are given as stored integers.
NUMBERS = {
    pa.int8(): integers(-128, 127),
    pa.int64(): integers(-(2**63), 2**63 - 1),
    pa.uint64(): integers(0, 2**64 - 1),
    pa.float16(): (st.floats(width=16) | SPECIAL_FLOATS).map(np.float16),
    pa.float32(): st.floats(width=32) | SPECIAL_FLOATS,
    pa.float64(): st.floats() | SPECIAL_FLOATS,
    pa.decimal128(5, 2): decimals(5, 2),
    pa.decimal128(30, 4): decimals(30, 4),
    pa.bool_(): st.booleans(),
}
TEXTS = {pa.string(): st.text(max_size=3) | st.just("1"), pa.binary(): st.binary(max_size=3)}
DATES = {
    pa.date32(): integers(-700_000, 2_000_000),
    pa.timestamp("s"): integers(-(10**10), 10**11),
    pa.timestamp("us"): integers(-(10**16), 10**17),
    pa.timestamp("ns"): integers(-(2**62), 2**62),
}
INSTANTS = {
    pa.timestamp("s", "Europe/Berlin"): integers(-(10**10), 10**11),
    pa.timestamp("ms", "UTC"): integers(-(10**13), 10**14),
    pa.timestamp("ns", "-03:30"): integers(-(2**62), 2**62),
}
TIMES_OF_DAY = {pa.time32("s"): integers(0, 86_399), pa.time64("us"): integers(0, 86_400 * 10**6 - 1)}
DURATIONS = {pa.duration("s"): integers(-(10**12), 10**12), pa.duration("ns"): integers(-(2**62), 2**62)}
FAMILIES = [NUMBERS, NUMBERS | TEXTS, TEXTS, DATES, INSTANTS, TIMES_OF_DAY | DURATIONS]
LEAVES = {kind: values for family in FAMILIES for kind, values in family.items()}

CONTAINERS = [
    lambda kind: kind,
    pa.list_,
    lambda kind: pa.list_(kind, 2),
    lambda kind: pa.struct([("a", kind)]),
    lambda kind: pa.struct([("b", kind), ("a", kind)]),
    lambda kind: pa.map_(pa.string(), kind),
]


def values_of(kind: pa.DataType) -> st.SearchStrategy[Any]:
    if pa.types.is_struct(kind):
        return st.fixed_dictionaries({field.name: values_of(field.type) | st.none() for field in kind})
    if pa.types.is_map(kind):
        return st.lists(st.tuples(st.sampled_from("ab"), values_of(kind.item_type) | st.none()), max_size=2)
    if kind.num_fields:
        return st.lists(values_of(kind.value_type) | st.none(), min_size=getattr(kind, "list_size", 0), max_size=2)
    return LEAVES[kind]


@st.composite
def cases(draw: st.DrawFn) -> tuple[pa.Array, pa.DataType]:
    """Generates a column, and a similar or equal type for the topic's column."""
    leaves, containers = st.sampled_from(list(draw(st.sampled_from(FAMILIES)))), st.sampled_from(CONTAINERS)
    kind, target = draw(leaves), draw(leaves)
    for container in draw(st.lists(containers, max_size=2)):
        kind, target = container(kind), draw(st.just(container) | containers)(target)
    return pa.array([draw(values_of(kind)), None], kind), target


def equivalent(sent: Any, stored_value: Any, kind: pa.DataType) -> bool:
    """Returns whether two values are equal apart from their representation.

    Text equals its bytes, a date equals its midnight, a dict equals its pairs, and a float equals its decimal. A float
    also equals the nearest float32 or float16. NaN is null in a column that has no NaN.
    """
    if isinstance(sent, float) and math.isnan(sent) and not pa.types.is_floating(kind):
        sent = None
    if sent is None or stored_value is None:
        return sent is stored_value
    if kind.num_fields:
        return isinstance(sent, (dict, list, tuple)) and nested_equivalent(sent, stored_value, kind)
    if isinstance(sent, (str, bytes)):
        return len({one.encode() if isinstance(one, str) else one for one in (sent, stored_value)}) == 1
    if isinstance(sent, date):
        return bool(to_datetime(sent) == to_datetime(stored_value))
    if {type(sent), type(stored_value)} == {float, Decimal}:
        return math.isclose(sent, stored_value, rel_tol=1e-3)  # This is the precision of a float16.
    if isinstance(sent, float) and kind in (pa.float16(), pa.float32()) and math.isfinite(stored_value):
        sent = float(kind.to_pandas_dtype()(sent))
    return bool(sent == stored_value or (sent != sent and stored_value != stored_value))


def nested_equivalent(sent: Any, stored_value: Any, kind: pa.DataType) -> bool:
    if pa.types.is_struct(kind):
        pairs = sent.items() if isinstance(sent, dict) else sent
        sent = [*pairs, *((name, None) for name in stored_value if name not in dict(pairs))]
        return all(equivalent(v, stored_value[k], kind[k].type) if k in stored_value else v is None for k, v in sent)
    if pa.types.is_map(kind) and isinstance(sent, dict):  # The null fields of a struct are keys that it lacks.
        stored_keys = dict(stored_value).keys()
        sent = {key: item for key, item in sent.items() if key in stored_keys or (item is not None and item == item)}
    if len(sent) != len(stored_value):
        return False
    if pa.types.is_map(kind):
        both = zip(sent.items() if isinstance(sent, dict) else sent, stored_value, strict=True)
        return all(equivalent(a[0], b[0], kind.key_type) and equivalent(a[1], b[1], kind.item_type) for a, b in both)
    return all(equivalent(a, b, kind.value_type) for a, b in zip(sent, stored_value, strict=True))


def to_datetime(value: date) -> datetime:
    if not isinstance(value, datetime):
        return datetime.combine(value, time())
    return value.astimezone(UTC) if value.tzinfo else value


def batch_of(data: Any, schema: LogSchema) -> pa.Array:
    return TableConverter(schema, "t").convert(data, 0)["x"]


def as_rows(column: pa.Array, schema: LogSchema) -> pa.Array:
    validator = RowValidator(schema, "t")
    return to_columns(validator.schema, [validator.validate(row)[0] for row in pa.table({"x": column}).to_pylist()])[0]


def as_dicts(column: pa.Array, schema: LogSchema) -> pa.Array:
    return batch_of(pa.table({"x": column}).to_pylist(), schema)


def as_arrow(column: pa.Array, schema: LogSchema) -> pa.Array:
    return batch_of(pa.table({"x": column}), schema)


def as_frame(column: pa.Array, schema: LogSchema) -> pa.Array:
    return batch_of(pd.DataFrame({"x": pd.arrays.ArrowExtensionArray(column)}), schema)


def as_json(column: pa.Array, schema: LogSchema) -> pa.Array:
    return batch_of(parse_lines(print_rows(pa.table({"x": column}), format_json), schema), schema)


def check(convert: Any, column: pa.Array, kind: pa.DataType) -> None:
    stored = convert(column, typed_schema(pa.schema([("x", kind)])))
    stored.validate(full=True)
    assert stored.type == kind
    for sent, stored_value in zip(column.to_pylist(), stored.to_pylist(), strict=True):
        assert equivalent(sent, stored_value, kind), (
            convert.__name__,
            sent,
            stored_value,
            kind,
        )


def json_is_unambiguous(kind: pa.DataType, target: pa.DataType) -> bool:
    """Returns whether JSON keeps enough information for a conversion between the two types.

    In JSON, a decimal or a NaN is text, bytes may be an object, and a float32 has few digits. An integer is a
    number like any other, so a narrow float column rounds it.
    """
    given, taken = set(leaf_types(kind)), set(leaf_types(target))
    return not (given | taken) & TEXTS.keys() and not (given | taken) & {pa.float16(), pa.float32()}


@pytest.mark.slow
@settings(max_examples=6 * settings().max_examples)
@given(cases())
@example((pa.array([datetime(2026, 1, 1, 13)]), pa.date32()))
@example((pa.array([70_000]), pa.float16()))
@example((pa.array([["1"]]), pa.list_(pa.int8())))
@example((pa.array([[("a", 1), ("a", 2)]], pa.map_(pa.string(), pa.int8())), pa.struct({"a": pa.int8()})))
def test_value_is_stored_unchanged_or_is_rejected(case: tuple[pa.Array, pa.DataType]) -> None:
    column, target = case
    for convert in (as_rows, as_dicts, as_arrow, as_frame, as_json):
        check(convert, column, column.type)  # A column of the topic's own type is never rejected.
        if convert is not as_json or json_is_unambiguous(column.type, target):
            with suppress(SchemaMismatch, InvalidJson):
                check(convert, column, target)


@pytest.mark.parametrize(
    ("value", "kind", "target"),
    [
        ([1, math.nan], pa.list_(pa.float32()), pa.list_(pa.float32(), 2)),
        ({"a": 1000, "b": math.nan}, *(pa.struct({"a": pa.timestamp(u), "b": pa.float64()}) for u in ("ms", "s"))),
        ([("a", math.nan)], pa.map_(pa.string(), pa.float64()), pa.map_(pa.string(), pa.float32())),
        (datetime(2026, 1, 1), pa.timestamp("ns"), pa.date32()),
    ],
)
def test_lossless_cast_is_accepted(value: Any, kind: pa.DataType, target: pa.DataType) -> None:
    check(as_arrow, pa.array([None, value, None], kind).slice(1), target)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*DATES, *INSTANTS, *DURATIONS], ids=str)
@given(data=st.data())
def test_time_outside_the_range_of_python_survives_json(kind: pa.DataType, data: st.DataObject) -> None:
    largest = 2 ** (kind.bit_width - 1) - 1
    # A time of day in the same column is then also printed as a number.
    both = pa.struct([("far", kind), ("clock", pa.time32("s"))])
    column = pa.array([{"far": data.draw(integers(-largest, largest) | st.just(3_000_000)), "clock": 1}], both)
    assert as_json(column, typed_schema(pa.schema([("x", both)]))).equals(column)
