"""Parsing of JSON lines for typed topics. A value must be stored exactly or rejected."""

import datetime
import decimal

import pyarrow as pa
import pytest

from rayqueue.cli.formatting import Template
from rayqueue.client.record_text.printed_records import format_json
from rayqueue.common.format.json.json_columns import InvalidJson
from tests.cli.unit.support import parse_lines, print_rows
from tests.support.schemas import typed_schema

SCHEMA = pa.schema([("carrier", pa.string()), ("delay", pa.float64())])
UTC = datetime.UTC
VALUES = [
    (pa.int8(), -5),
    (pa.uint64(), 2**64 - 1),
    (pa.bool_(), True),
    (pa.string(), "é"),
    (pa.binary(), b"text"),
    (pa.binary(), b"\xff\x00"),
    (pa.binary(2), b"xy"),
    (pa.list_(pa.binary()), [b"hi", b"\xff"]),
    (pa.float64(), float("inf")),
    (pa.time64("ns"), 1),
    (pa.timestamp("s"), 1_700_000_000_000),
    (pa.timestamp("s", "Africa/Monrovia"), 0),
    (pa.decimal128(7, 2), decimal.Decimal("12.50")),
    (pa.date32(), datetime.date(2013, 1, 1)),
    (pa.time64("us"), datetime.time(5, 6, 7, 8)),
    (pa.duration("ms"), datetime.timedelta(hours=1, milliseconds=3)),
    (pa.timestamp("us"), datetime.datetime(2013, 1, 1, 5, 0, 0, 12)),
    (pa.timestamp("ms", "UTC"), datetime.datetime(2013, 1, 1, 5, tzinfo=UTC)),
    (pa.timestamp("ns"), 1_700_000_000_123_456_789),
    (pa.timestamp("ns"), 1_700_000_000_123_456_000),
    (pa.timestamp("ns", "Europe/Berlin"), -1),
    (pa.duration("ns"), 1_234_567),
    (pa.duration("ns"), 1_234_000),
    (pa.list_(pa.date32()), [datetime.date(2013, 1, 1), None]),
    (pa.struct([("a", pa.decimal128(5, 1)), ("b", pa.string())]), {"a": decimal.Decimal("1.5"), "b": None}),
    (pa.map_(pa.string(), pa.int64()), [("x", 1), ("y", 2)]),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "formatter", [format_json, Template(r"%v\n").formatter(is_terminal=False)], ids=["record", "row"]
)
@pytest.mark.parametrize("name", ["x", "value"])
def test_printed_values_are_parsed_back_equal(formatter, name):
    for data_type, value in VALUES:
        table = pa.table({name: pa.array([value, None], data_type)})
        printed = print_rows(table, formatter)
        assert parse_lines(printed, typed_schema(table.schema)).select([name]).equals(table), printed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "data_type", "expected"),
    [
        (b"1.0", pa.int8(), 1),
        (b"1", pa.float64(), 1.0),
        (b"1e300", pa.float64(), 1e300),
        (b'{"a":1}', pa.map_(pa.string(), pa.int64()), [("a", 1)]),
        (b"12345678901234567.89", pa.decimal128(20, 2), decimal.Decimal("12345678901234567.89")),
        (b'"2013-01-01T06:00:00+01:00"', pa.timestamp("ms", "UTC"), datetime.datetime(2013, 1, 1, 5, tzinfo=UTC)),
        (b'"2013-01-01T05:00:00"', pa.timestamp("s", "Asia/Tokyo"), datetime.datetime(2013, 1, 1, 5, tzinfo=UTC)),
    ],
)
def test_accepted_values(text, data_type, expected):
    table = parse_lines(b'{"x":%s}\n{}' % text, typed_schema([("x", data_type)]))
    assert table["x"].to_pylist() == [expected, None]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "data_type"),
    [
        (b"300", pa.int8()),
        (b"19.99", pa.int64()),
        (b"9007199254740993", pa.float64()),
        (b"1e300", pa.float32()),
        (b'"\xff"', pa.string()),
        (b"5", pa.date64()),
        (b'{"typo":3}', pa.struct([("a", pa.int64())])),
        (b'"abc"', pa.list_(pa.binary())),
        (b'["kv"]', pa.map_(pa.string(), pa.string())),
        (b'"2013-01-01T00:00:00+02:00"', pa.timestamp("us")),
        (b'"2013-01-01T00:00:00.0001Z"', pa.timestamp("ms", "UTC")),
        (b'"2013-01-01T00:00:00.0000001Z"', pa.timestamp("us", "UTC")),
        (b'"9999-01-01T00:00:00Z"', pa.timestamp("ns", "UTC")),
        (b'"PT0.0000001S"', pa.duration("us")),
    ],
)
def test_values_that_would_change_are_rejected_with_their_position(text, data_type):
    with pytest.raises(InvalidJson) as raised:
        parse_lines(b'{}\n{"x":%s}' % text, typed_schema([("x", data_type)]))
    assert raised.value.index == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "key_column"),
    [
        (b"text", ""),
        (b"null", ""),
        (b"[1]", ""),
        (b'{"delay":1} {"delay":2}', ""),
        (b'{"dealy":1}', ""),
        (b'{"key":"UA","value":{"carrier":"AA"}}', "carrier"),
        (b'{"key":"UA","value":"text"}', "carrier"),
    ],
)
def test_invalid_lines_are_rejected(line, key_column):
    with pytest.raises(InvalidJson):
        parse_lines(line, typed_schema(SCHEMA, key_column))


def test_required_column_must_be_present():
    with pytest.raises(InvalidJson):
        parse_lines(b'{"id":1}\n{}\n', typed_schema([pa.field("id", pa.int64(), nullable=False)]))


def test_record_key_fills_the_key_column():
    table = parse_lines(b'{"key":"UA","value":{"delay":1}}', typed_schema(SCHEMA, "carrier"))
    assert table.to_pylist() == [{"carrier": "UA", "delay": 1.0}]


def test_record_timestamps_are_truncated_to_milliseconds():
    table = parse_lines(b'{"timestamp":"1970-01-01T01:00:00.001999+01:00"}\n\n{"timestamp":1.5}', typed_schema(SCHEMA))
    assert table["timestamp"].cast(pa.int64()).to_pylist() == [1, 1]
