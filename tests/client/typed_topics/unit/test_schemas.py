"""The log schemas of topics, and the helpers that build columns."""

from __future__ import annotations

import subprocess
import sys

import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.common.format.schema.column_types import MAX_DEPTH
from rayqueue.common.format.schema.schemas import (
    DEFAULT_SCHEMA,
    MAX_COLUMNS,
    TIMESTAMP_TYPE,
    binary_array,
    deserialize_schema,
    serialize_schema,
)
from rayqueue.errors import SchemaMismatch
from tests.support.schemas import typed_schema


def storable_type(kind: pa.DataType) -> pa.DataType:
    return typed_schema(pa.schema({"x": kind})).stored().field("x").type


def test_typed_schema_ends_with_the_timestamp() -> None:
    schema = typed_schema(pa.schema([pa.field("a", pa.int8(), nullable=False), pa.field("b", pa.string())])).stored()
    assert schema.names == ["a", "b", "timestamp"]
    assert schema.field("timestamp").type == TIMESTAMP_TYPE
    assert not schema.field("timestamp").nullable and not schema.field("a").nullable


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        pa.int8(), pa.uint64(), pa.float16(), pa.float64(), pa.bool_(), pa.null(), pa.string(), pa.large_string(),
        pa.binary(), pa.binary(7), pa.large_binary(), pa.date32(), pa.time64("us"), pa.timestamp("ns", "UTC"),
        pa.duration("s"), pa.decimal128(10, 2), pa.decimal256(40, 2), pa.list_(pa.int8()), pa.large_list(pa.string()),
        pa.list_(pa.float32(), 3), pa.struct([("x", pa.int8())]), pa.map_(pa.string(), pa.list_(pa.int64())),
    ],
    ids=str,
)  # fmt: skip
def test_supported_type_is_stored_unchanged(kind: pa.DataType) -> None:
    assert storable_type(kind) == kind


def test_nested_dictionaries_and_views_are_stored_as_plain_types() -> None:
    words = pa.dictionary(pa.int32(), pa.string())
    assert storable_type(words) == pa.string()
    assert storable_type(pa.list_(pa.binary_view())) == pa.list_(pa.binary())
    assert storable_type(pa.list_(words)) == pa.list_(pa.string())
    assert storable_type(pa.struct([("x", words)])) == pa.struct([("x", pa.string())])
    assert storable_type(pa.map_(pa.string(), words)) == pa.map_(pa.string(), pa.string())


def test_extension_type_is_stored_as_its_storage_type() -> None:
    assert storable_type(pa.uuid()) == pa.binary(16)
    assert storable_type(pa.list_(pa.fixed_shape_tensor(pa.int8(), [2, 3]))) == pa.list_(pa.list_(pa.int8(), 6))


@pytest.mark.parametrize(
    "kind",
    [pa.sparse_union([pa.field("a", pa.int8())]), pa.run_end_encoded(pa.int32(), pa.int8()), pa.list_view(pa.int8())],
)
def test_unsupported_type_is_rejected(kind: pa.DataType) -> None:
    with pytest.raises(SchemaMismatch):
        storable_type(kind)


def test_nesting_is_bounded() -> None:
    kind = pa.int8()
    for _ in range(MAX_DEPTH + 1):
        kind = pa.list_(kind)
    with pytest.raises(SchemaMismatch):
        storable_type(kind)


def test_record_timestamp_is_renamed_if_its_name_is_taken() -> None:
    schema = pa.schema([("_timestamp", pa.int8()), ("timestamp", pa.string())])
    assert typed_schema(schema).stored().names == ["_timestamp", "timestamp", "__timestamp"]


def test_duplicate_columns_and_invalid_column_counts_are_rejected() -> None:
    with pytest.raises(SchemaMismatch):
        typed_schema(pa.schema([("a", pa.int8()), ("b", pa.int8()), ("a", pa.int8())])).stored()
    with pytest.raises(SchemaMismatch):
        typed_schema(pa.schema([])).stored()
    with pytest.raises(SchemaMismatch):
        typed_schema(pa.schema([(f"c{i}", pa.int8()) for i in range(MAX_COLUMNS + 1)])).stored()


def test_schema_round_trips_without_its_metadata() -> None:
    assert deserialize_schema(serialize_schema(DEFAULT_SCHEMA)).equals(DEFAULT_SCHEMA)
    assert serialize_schema(DEFAULT_SCHEMA.with_metadata({"a": "b"})) == serialize_schema(DEFAULT_SCHEMA)
    assert len(serialize_schema(DEFAULT_SCHEMA)) % 8 == 0


@pytest.mark.parametrize("data", [b"", b"hello", b"\xff" * 64, b"\xff\xff\xff\xff\x10\0\0\0" + b"\0" * 16])
def test_invalid_serialized_schema_is_rejected(data: bytes) -> None:
    with pytest.raises(SchemaMismatch):
        deserialize_schema(data)


@given(st.lists(st.none() | st.binary(max_size=20), max_size=50))
def test_binary_array_equals_the_array_from_pyarrow(column: list[bytes | None]) -> None:
    array = binary_array(column)
    array.validate(full=True)
    assert array.equals(pa.array(column, pa.binary()))


@pytest.mark.slow
def test_building_columns_does_not_import_pandas() -> None:
    """The import takes half a second, and it fails while the interpreter is exiting."""
    script = (
        "import sys\nfrom rayqueue.common.format.schema.schemas import HEADERS_TYPE, binary_array, nulls\n"
        "assert len(nulls(3, HEADERS_TYPE)) == len(binary_array([b'', None, b'a'])) and 'pandas' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", script], check=True)
