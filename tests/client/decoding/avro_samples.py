"""Generates Avro schemas, each with its values."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC
from decimal import Decimal
from typing import Any, NamedTuple

from hypothesis import strategies as st

from tests.client.decoding.support import record

INT32, INT64 = st.integers(-(2**31), 2**31 - 1), st.integers(-(2**63), 2**63 - 1)
TIMES = st.datetimes(timezones=st.just(UTC))
SIMPLE_TYPES = [
    ("boolean", st.booleans()),
    ("int", INT32),
    ("long", INT64),
    ("float", st.floats(width=32, allow_nan=False)),
    ("double", st.floats(allow_nan=False)),
    ("bytes", st.binary(max_size=5)),
    ("string", st.text(max_size=5)),
    ({"type": "int", "logicalType": "date"}, st.dates()),
    ({"type": "int", "logicalType": "time-millis"}, st.times()),
    ({"type": "long", "logicalType": "time-micros"}, st.times()),
    ({"type": "long", "logicalType": "timestamp-millis"}, TIMES),
    ({"type": "long", "logicalType": "timestamp-micros"}, TIMES),
    ({"type": "long", "logicalType": "local-timestamp-micros"}, st.datetimes()),
    ({"type": "long", "logicalType": "unknown"}, INT64),
    ({"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}, st.decimals(-999, 999, places=2)),
    ({"type": "bytes", "logicalType": "decimal", "precision": 50}, st.integers(-(10**49), 10**49).map(Decimal)),
]


class Sample(NamedTuple):
    """A schema, the name of its branch in a union, and its values as fastavro writes them."""

    schema: Any
    branch: str
    values: st.SearchStrategy[Any]


@st.composite
def samples(draw: st.DrawFn, names: Iterator[str], depth: int, kinds: tuple[str, ...] = ()) -> Sample:
    nested = ("record", "array", "map", "union", "union") if depth else ()
    kind, name = draw(st.sampled_from(kinds or ("simple", "simple", "enum", *nested, "fixed", "null"))), next(names)
    if kind == "simple":
        schema, values = draw(st.sampled_from(SIMPLE_TYPES))
        return Sample(schema, schema if isinstance(schema, str) else schema["type"], values)
    if kind == "null":
        return Sample("null", "null", st.none())
    if kind == "enum":
        return Sample({"type": "enum", "name": name, "symbols": list("ABC")}, name, st.sampled_from("ABC"))
    if kind == "fixed":
        return Sample({"type": "fixed", "name": name, "size": 3}, name, st.binary(min_size=3, max_size=3))
    if kind in ("array", "map"):
        item = draw(samples(names, depth - 1))
        if kind == "array":
            return Sample({"type": kind, "items": item.schema}, kind, st.lists(item.values, max_size=3))
        values = st.dictionaries(st.text(max_size=2), item.values, max_size=3)
        return Sample({"type": kind, "values": item.schema}, kind, values)
    parts = draw(st.lists(samples(names, depth - 1), min_size=1, max_size=4))
    if kind == "record":
        fields = {next(names): part for part in parts}
        schema = record(name, **{field: part.schema for field, part in fields.items()})
        return Sample(schema, name, st.fixed_dictionaries({field: part.values for field, part in fields.items()}))
    branches = {part.branch: part for part in parts if part.branch} | {"null": Sample("null", "null", st.none())}
    ordered = draw(st.permutations(list(branches.values())))[: draw(st.integers(1, 5))]
    values = st.one_of([st.tuples(st.just(part.branch), part.values) for part in ordered])
    return Sample([part.schema for part in ordered], "", values)
