"""Parsing of `--schema` and `--schema-file`."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from rayqueue.cli.schema_file import read_schema_file
from rayqueue.common.format.schema.column_types import ColumnType, format_type
from rayqueue.common.format.schema.type_text import format_schema, parse_schema, parse_type
from rayqueue.errors import ConfigError


def test_columns_with_simple_types():
    assert parse_schema("tailnum:string, delay: double,day:date32") == pa.schema(
        [("tailnum", pa.string()), ("delay", pa.float64()), ("day", pa.date32())]
    )


@pytest.mark.parametrize(
    "text",
    ["float", "Float", "list<float>", "fixed_size_list<item: float>[2]", "map<string, float>", "struct<a: float>"],
)
def test_float_without_a_size_is_rejected(text):
    with pytest.raises(ConfigError, match=r"float64.*float32"):
        parse_schema(f"a:{text} not null")


def test_floats_are_printed_with_their_size_and_read_back():
    names = pa.struct([("double", pa.float32()), pa.field("float", pa.float64(), False), ("a float", pa.float16())])
    schema = pa.schema({"float": names, "b": pa.map_(pa.float64(), pa.list_(pa.float32(), 2)), "c": pa.float64()})
    text = format_schema(map(ColumnType, schema))
    assert text == (
        "float:struct<double: float32, float: float64 not null, a float: float16>,"
        "b:map<float64, fixed_size_list<item: float32>[2]>,c:float64"
    )
    assert parse_schema(text) == schema


def test_not_null():
    assert parse_schema("id:int64 not null").field("id").nullable is False


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        pa.int8(),
        pa.uint64(),
        pa.float32(),
        pa.float64(),
        pa.bool_(),
        pa.string(),
        pa.large_string(),
        pa.binary(),
        pa.binary(16),
        pa.date32(),
        pa.timestamp("ms"),
        pa.timestamp("us", tz="UTC"),
        pa.timestamp("ns", tz="Europe/Berlin"),
        pa.time64("us"),
        pa.duration("ms"),
        pa.decimal128(12, 2),
        pa.decimal256(40, 3),
        pa.list_(pa.int64()),
        pa.map_(pa.string(), pa.list_(pa.float64())),
        pa.struct([("a", pa.int64()), ("b", pa.list_(pa.struct([("c", pa.decimal128(5, 1))])))]),
    ],
    ids=str,
)
def test_types_are_parsed_as_they_are_printed(kind):
    assert parse_type(format_type(kind)) == kind


@pytest.mark.parametrize("text", ["a", "a:", ":string", "a:strnig", "a:list<int64,int64>", "a:decimal(99,2)"])
def test_invalid_schemas_are_rejected(text):
    with pytest.raises(ConfigError):
        parse_schema(text)


SCHEMA = pa.schema([("a", pa.int64()), ("b", pa.list_(pa.string()))])


def test_schema_file_formats(tmp_path):
    table = SCHEMA.empty_table()
    pq.write_table(table, tmp_path / "one.parquet")
    with pa.ipc.new_file(tmp_path / "one.arrow", SCHEMA):
        pass
    with pa.ipc.new_stream(tmp_path / "stream.arrow", SCHEMA):
        pass
    (tmp_path / "message").write_bytes(SCHEMA.serialize())
    (tmp_path / "map.json").write_text(json.dumps({"a": "int64", "b": "list<string>"}))
    (tmp_path / "list.json").write_text(
        json.dumps([{"name": "a", "type": "int64"}, {"name": "b", "type": "list<string>"}])
    )
    for path in sorted(tmp_path.iterdir()):
        assert read_schema_file(str(path)).equals(SCHEMA), path


@pytest.mark.parametrize("content", ["hello", '["a"]'])
def test_file_without_a_schema_is_rejected(tmp_path, content):
    (tmp_path / "file").write_text(content)
    with pytest.raises(ConfigError):
        read_schema_file(str(tmp_path / "file"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ("a timestamp", ["a", "timestamp"]),
        ("topic partition _offset timestamp offset", ["offset"]),
        ("topic partition offset timestamp a", ["a"]),
        ("topic partition offset timestamp key headers value", None),
        ("a offset", ["a", "offset"]),
    ],
)
def test_only_columns_that_rayqueue_added_are_removed(tmp_path, columns, expected):
    pq.write_table(pa.table({name: [1] for name in columns.split()}), tmp_path / "file")
    schema = read_schema_file(str(tmp_path / "file"))
    assert (schema and schema.names) == expected
