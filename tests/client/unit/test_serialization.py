"""Serializers, row sizes and the splitting of batches."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import date
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from rayqueue.client.conversion.serialization import (
    check_row_sizes,
    make_serializer,
    split_by_size,
    to_bytes,
)
from rayqueue.client.conversion.table_converter import TableConverter
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.errors import ConfigError, RecordTooLarge, SerializationError


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "expected"),
    [(b"x", b"x"), ("é", b"\xc3\xa9"), (None, None), (bytearray(b"ab"), b"ab"), (memoryview(b"ab"), b"ab"), ("", b"")],
)
def test_bytes_and_text_need_no_serializer(value: object, expected: bytes | None) -> None:
    assert to_bytes(value, "value") == expected


@pytest.mark.slow
@pytest.mark.parametrize("value", [5, 1.5, {"a": 1}, object(), "\ud800"])
def test_other_values_need_a_serializer(value: object) -> None:
    with pytest.raises(SerializationError):
        to_bytes(value, "value")


@dataclass
class Box:
    content: Any


@pytest.mark.parametrize(
    ("setting", "value", "expected"),
    [
        ("json", {"a": [1, None]}, b'{"a":[1,null]}'),
        ("json", None, None),
        ("json", {np.str_("a"): np.float32(0.5), np.int8(1): np.eye(1, dtype=int)}, b'{"a":0.5,"1":[[1]]}'),
        ("json", Box([np.bool_(True), {2}]), b'{"content":[true,[2]]}'),
        ("json", {1: date(2026, 1, 2), "raw": msgspec.Raw(b"[1]")}, b'{"1":"2026-01-02","raw":[1]}'),
        ("utf-8", "k", b"k"),
        (str, 12, b"12"),
        (lambda number: number.to_bytes(2, "big"), 258, b"\x01\x02"),
    ],
)
def test_serializers(setting: Any, value: Any, expected: bytes | None) -> None:
    assert make_serializer(setting, "value")(value) == expected


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("json", math.nan),
        ("json", b"bytes"),
        ("json", {"a": [bytearray(1)]}),
        ("json", {b"key": 1}),
        ("json", Box({b"bytes"})),
        ("json", Box(math.nan)),
        ("json", Box(np.array([math.nan]))),
        ("json", np.array([b"a"])),
        ("json", np.datetime64(1, "ns")),
        ("json", object()),
        ("json", [(1.5, {"b": -math.inf})]),
        ("utf-8", 5),
        (lambda value: 1 / 0, 1),
        (lambda value: [1], 1),
    ],
)
def test_failed_serializer_raises(setting: Any, value: Any) -> None:
    with pytest.raises(SerializationError):
        make_serializer(setting, "value")(value)


def test_unknown_serializer_is_rejected() -> None:
    with pytest.raises(ConfigError):
        make_serializer("avro", "value")


def test_size_limit_includes_the_offsets_of_nested_values_like_the_leader() -> None:
    check_row_sizes(pa.record_batch({"words": [[""] * 200] * 2}), "t", {"max.message.bytes": 1000})
    with pytest.raises(RecordTooLarge):
        check_row_sizes(pa.record_batch({"words": [[""] * 300] * 2}), "t", {"max.message.bytes": 1000})


def test_size_limit_applies_to_each_row() -> None:
    check_row_sizes(pa.record_batch({"value": [b"x" * 100] * 100}), "t", {"max.message.bytes": 1000})
    with pytest.raises(RecordTooLarge):
        check_row_sizes(pa.record_batch({"value": [b"x", b"x" * 2000]}), "t", {"max.message.bytes": 1000})


def test_split_keeps_all_rows_and_bounds_the_size() -> None:
    batch = pa.record_batch({"value": [b"x" * 10] * 500 + [b"x" * 5000] * 3})
    pieces = list(split_by_size(batch, 4000))
    assert pa.concat_batches(pieces) == batch
    assert all(piece.num_rows == 1 or 0 < piece.nbytes <= 2 * 4000 for piece in pieces)
    assert list(split_by_size(batch.slice(0, 0), 10)) == []


def test_slice_is_encoded_without_the_other_rows() -> None:
    table = pa.table({"key": [b"k"] * 200_000, "value": [b"v"] * 200_000})
    piece = TableConverter(UNTYPED_SCHEMA, "t").convert(table, 0).slice(150_000, 1000)
    assert piece.serialize().size < 1.1 * piece.nbytes + 1000
