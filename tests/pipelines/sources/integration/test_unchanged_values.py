"""A value arrives unchanged, or its row fails. The readers are compared with `csv`, `json` and DuckDB."""

from __future__ import annotations

import csv
import io
import json
import struct
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import assume, given, settings, strategies as st
from msgspec.structs import replace

from rayqueue.client.conversion.table_converter import TableConverter
from rayqueue.common.protocol.ledger import FileEntry
from rayqueue.errors import SchemaMismatch
from rayqueue.pipelines.sources.files import stores
from rayqueue.pipelines.sources.files.read import RowsChanged, read_file
from rayqueue.pipelines.sources.formats import FileReader, UnfitRows, UnreadableFile, parquet, records
from rayqueue.pipelines.sources.target import Converted, Parse
from tests.pipelines.sources.integration.support import file_source
from tests.pipelines.sources.unit.readers import (
    UNFIT,
    checksum,
    inferred,
    parquet_bytes,
    propose,
    raw_records,
    read_rows,
    reader_for,
)
from tests.support.env import Env

UNREADABLE = "the rest of the file fails"
TEXTS = {"a": pa.string(), "b": pa.string()}
UNREAD = FileEntry("waiting")
INT96 = {"use_deprecated_int96_timestamps": True, "store_schema": False}


def ingest(reader: FileReader, columns: Any, entry: FileEntry = UNREAD) -> list[Any]:
    """Returns the values of each row that a read adds to an entry, or `UNFIT`. The last item can be `UNREADABLE`."""
    schema = inferred(columns)

    def convert(raw: pa.Table, parse: Parse, place: str) -> Iterator[Converted]:
        for position in range(len(raw)):
            row = raw.slice(position, 1)
            try:
                yield Converted(row, TableConverter(schema, "topic").convert(parse(row, schema), 0))
            except (UnfitRows, SchemaMismatch) as error:
                yield Converted(row, None, error)

    rows: list[Any] = []
    try:
        for progress in read_file(entry, reader, mock.Mock(convert=convert, topic=mock.Mock(schema=schema)), "file"):
            for batch in progress.rows:
                rows += [[row[name] for name in schema.declared] for row in batch.to_pylist()]
            if progress.failed:
                rows.append(UNFIT)
    except UnreadableFile:
        rows.append(UNREADABLE)
    return rows


# Inferred types


@pytest.mark.parametrize(
    ("suffix", "kind", "kept", "changed"),
    [
        ("csv", pa.int64(), ["0", "-7", "NA", ""], ["02134", "+49", "-01", "-0", " 5", "5.0"]),
        ("csv", pa.float64(), ["0", "-0.5", "1e-05", "inf", "1.000000000000000056e-01"], ["007", "+1.5", "-00.5"]),
        ("csv", pa.float64(), ["1700000000.123456"], ["0.12345678901234567891", "99999999999999.99", "1e-400"]),
        ("csv", pa.float32(), ["0.1"], ["0.123456789"]),
        ("csv", pa.float16(), ["0.5"], ["0.12345"]),
        ("csv", pa.decimal128(9, 2), ["1.5"], ["007"]),
        ("csv", pa.timestamp("us", "UTC"), ["2026-01-31T12:00Z"], ["2026-01-31T12:00", "2026-01-31"]),
        ("jsonl", pa.int64(), ["7", "7.0", "null"], ['"007"', '"7"', '"\\u0037"']),
        ("jsonl", pa.float64(), ["7", "0.1"], ['"Infinity"', "0.12345678901234567891", "99999999999999.99", "1e-400"]),
        ("jsonl", pa.list_(pa.struct({"b": pa.int64()})), ['[{"b":7},null]'], ['[null,{"b":"007"}]']),
        ("jsonl", pa.timestamp("us", "UTC"), ['"2026-01-31T12:00Z"'], ["1700000000000000", '"2026-01-31T12:00"']),
        ("parquet", pa.list_(pa.struct({"b": pa.float32()})), [[{"b": 0.5}, None]], [[{"b": 0.123456789}]]),
        (
            "parquet",
            pa.timestamp("ms", "UTC"),
            [datetime(2026, 1, 1, tzinfo=UTC)],
            [1700000000000, datetime(2026, 1, 1)],
        ),
    ],
)
def test_only_a_declared_type_changes_a_value(suffix: str, kind: Any, kept: list[Any], changed: list[Any]) -> None:
    for value in kept + changed:
        text = f"a\n{value}\n" if suffix == "csv" else f'{{"a":{value}}}'
        reader = reader_for(f"a.{suffix}", parquet_bytes({"a": [value]}) if suffix == "parquet" else text.encode())
        declared = read_rows(reader, {"a": kind})
        assert declared != [UNFIT], value
        assert read_rows(reader, inferred({"a": kind})) == (declared if value in kept else [UNFIT]), value


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(st.lists(st.text("0019.-+e ", max_size=5) | st.floats(allow_nan=False).map(repr), min_size=1, max_size=3))
def test_inferred_type_accepts_its_samples(texts: list[str]) -> None:
    reader = reader_for("a.csv", "\n".join(["a", *texts, ""]).encode())
    rows = read_rows(reader, inferred(propose(reader)))
    assert len(rows) == len(texts) and UNFIT not in rows


def test_directory_keeps_leading_zeros_unless_it_has_two_digits() -> None:
    columns = {"text": pa.string(), "n": pa.int64()}
    assert ingest(reader_for("n=01/a.txt", b"x"), columns) == [["x", 1]]
    assert ingest(reader_for("n=02134/a.txt", b"x"), columns) == [UNFIT]


def test_topic_remembers_its_inferred_types(env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "SETTLE_S", 0.0)
    (tmp_path / "a.csv").write_text("first\n1\n")
    source = file_source(env, tmp_path, add_columns=True)
    (tmp_path / "b.csv").write_text("added\n2\n")
    source.run_once()
    env.admin.alter_topic_schema(source.target, add={"declared": "int64"}, rename={"first": "renamed"})
    later = tmp_path / "later"
    later.mkdir()
    for name in ("first", "renamed", "added", "declared"):
        (later / f"{name}.csv").write_text(f"{name}\n007\n")
    other = file_source(env, later, source.target)
    other.run_once()
    assert set(other.files()) == {"first.csv", "renamed.csv", "added.csv"}

    # The advice in the error works.
    env.admin.alter_topic_schema(source.target, rename={"added": "old"}, add={"added": "string"})
    env.admin.retry_files(other.name)
    other.run_once()
    assert other.column("declared") == [None, None, 7, None]
    assert other.column("added") == [None, None, None, "007"]


# CSV


@pytest.mark.parametrize(
    ("text", "options", "rows"),
    [
        ('1,"Blue" Monday\n2,x\n', {}, [UNFIT, ["2", "x"]]),
        ('1,"a \\"b\\""\n2,x\n', {}, [UNFIT, ["2", "x"]]),
        ('1,"a \\"b\\""\n', {"escape_char": "\\"}, [["1", 'a "b"']]),
        ('0,x\n1,"a \\"b\nc,d"\n', {}, [["0", "x"], UNREADABLE]),
        ('1,"a\n2,"b" c"\n3,x\n', {}, [UNREADABLE]),
        ('1,"Main St\nBoston, MA"\n', {}, [["1", "Main St\nBoston, MA"]]),
        ('1,"a\nb"\n', {"newlines_in_values": False}, [UNREADABLE]),
        ('0,"a" b\n1,"a\n2,12"\n', {}, [UNFIT, UNREADABLE]),
        ('1\t"a\nb"\n1\t"a\n2\t12"\n', {"delimiter": "\t"}, [["1", "a\nb"], UNREADABLE]),
        ('1|"a\n2|12"\n', {"delimiter": "|", "newlines_in_values": True}, [["1", "a\n2|12"]]),
        ('1|"a\n2|12"\n', {"delimiter": "|", "quote_char": False}, [["1", '"a'], ["2", '12"']]),
    ],
)
def test_stray_quotes(text: str, options: dict[str, Any], rows: list[Any]) -> None:
    assert ingest(reader_for("a.csv", text.encode(), column_names=list(TEXTS), **options), TEXTS) == rows


@pytest.mark.slow
def test_any_character_can_be_special() -> None:
    for character in set(map(chr, range(1, 128))) - set('\r\nxy,"'):
        for option in ("delimiter", "quote_char", "escape_char"):
            options = {"delimiter": ",", "quote_char": '"', option: character}
            text = "{quote_char}x{quote_char}{delimiter}y".format(**options)
            assert ingest(reader_for("a.csv", text.encode(), column_names=list(TEXTS), **options), TEXTS) == [
                ["x", "y"]
            ]


@pytest.mark.slow
@settings(max_examples=500, deadline=None)
@given(text=st.text('aé ,,""\n\r\\', max_size=20), width=st.integers(1, 2), window=st.sampled_from([1, 5, 100]))
def test_any_text_is_read_as_the_strict_csv_module_reads_it(text: str, width: int, window: int) -> None:
    columns = dict(list(TEXTS.items())[:width])
    assume('" ' not in text)  # Spaces in quotes are a value, which the module does not tell from an empty cell.
    with mock.patch.object(records, "_WINDOW_BYTES", window):
        rows = ingest(reader_for("a.csv", text.encode(), column_names=list(columns)), columns)
    found = iter([[value or "" for value in row] if isinstance(row, list) else row for row in rows])
    try:
        for row in csv.reader(io.StringIO(text, newline=""), strict=True):
            if width == 1 or "".join(row).strip():
                assert next(found) == ((row or [""]) if max(1, len(row)) == width else UNFIT)
    except csv.Error:
        assert next(found) in (UNFIT, UNREADABLE)
    else:
        assert not list(found)


def test_numbers_of_one_type_stay_in_their_columns() -> None:
    reader = reader_for("a.csv", b"a,b,c,d\n1,.5,2,\n3,1.5,04,2.5\n,3.5,5,4.5\n")
    schema = inferred({"a": pa.int64(), "b": pa.float64(), "c": pa.int64(), "d": pa.float64()})
    rows = [{"a": 1, "b": 0.5, "c": 2, "d": None}, UNFIT, {"a": None, "b": 3.5, "c": 5, "d": 4.5}]
    assert read_rows(reader, schema) == rows
    with pytest.raises(UnfitRows, match="'c'"):
        reader.parse(next(reader.chunks()).slice(1, 1), schema)


def test_wide_rows_are_read_in_larger_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "_WINDOW_BYTES", 1000)
    lines = [b"x" * length for length in [299] * 30 + [9000, 1, 299]]
    reader = reader_for("a.csv", b"\n".join(lines), column_names=["a"])
    assert [len(chunk) for chunk in reader.chunks()][:2] == [3, 13]
    assert raw_records(reader) == lines


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["csv", "json", "parquet"])
@pytest.mark.parametrize("selection", ["*", "text", "number"])
def test_file_of_duckdb_has_its_rows(tmp_path: Path, suffix: str, selection: str) -> None:
    query = f"""SELECT {selection} FROM (
        SELECT nullif(n % 4, 3) * -1234567890123 AS number, pow(-1.7, 9 * n - 200) AS fraction, n % 3 = 0 AS flag,
            ['007', '', NULL, 'NA', ' "a",', e'b\\r\\n\\nc', 'é\\'][n % 7 + 1] AS text
        FROM range(52) AS numbers(n))"""
    path = tmp_path / f"a.{suffix}"
    with duckdb.connect() as database:
        database.execute(f"COPY ({query}) TO '{path}'")
        expected = list(map(list, database.execute(query).fetchall()))
    reader = reader_for(path.name, path.read_bytes())
    assert ingest(reader, propose(reader)) == expected


# JSON

_TEXT = st.text('a7{}[]",:\\\né\u2028', max_size=6)
_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | _TEXT,
    lambda values: st.lists(values, max_size=3) | st.dictionaries(_TEXT, values, max_size=3),
    max_leaves=5,
)


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(
    values=st.lists(_VALUES, min_size=1, max_size=4),
    indent=st.sampled_from([None, 0, 2]),
    separator=st.sampled_from(["", " ", "\n", "\r\n", ",", ",\n"]),
    escapes=st.booleans(),
)
def test_json_has_the_values_of_the_json_module(values: list[Any], indent: Any, separator: str, escapes: bool) -> None:
    text = separator.join(json.dumps({"a": value}, indent=indent, ensure_ascii=escapes) for value in values)
    reader = reader_for("a.json", (f"[{text}]" if "," in separator else text).encode())
    assert [json.loads(stored or "null") for (stored,) in ingest(reader, {"a": pa.json_()})] == values
    assert UNFIT not in ingest(reader, propose(reader))


# INT96


def test_int96_times_keep_their_year(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parquet, "_BATCH_BYTES", 200)
    times = [datetime(1, 1, 1), None, datetime(2026, 1, 31), datetime(9999, 12, 31, 23, 59, 59, 999_999)] * 5
    rows = [{"n": n, "time": time, "nested": [{"n": n, "time": time}]} for n, time in enumerate(times)]
    data = parquet_bytes(pa.Table.from_pylist(rows), row_group_size=13, **INT96)
    reader = reader_for("a.parquet", data)
    assert read_rows(reader, inferred(propose(reader))) == rows
    # Release 0.4 has created topics with nanoseconds, and has stored checksums of the overflowed values.
    overflowed = pq.read_table(io.BytesIO(data))
    assert read_rows(reader, overflowed.schema)[:4] == [UNFIT, rows[1], rows[2], UNFIT]
    assert checksum(reader.chunks()) == checksum([overflowed])


def test_int96_times_keep_their_nanoseconds() -> None:
    times = pa.array([1001, 2000], pa.timestamp("ns"))
    data = parquet_bytes({"a": times}, compression="none", **INT96)
    reader = reader_for("a.parquet", data)
    assert [time.value for (time,) in ingest(reader, propose(reader))] == [1001, 2000]
    assert ingest(reader, {"a": pa.timestamp("us")})[0] == UNFIT
    distant = reader_for(
        "a.parquet", data.replace(struct.pack("<qi", 1001, 2440588), struct.pack("<qi", 1001, 5000000))
    )
    for unit in ("us", "ns"):
        assert ingest(distant, {"a": pa.timestamp(unit)}) == [UNFIT, [datetime(1970, 1, 1, microsecond=2)]]


# Files that release 0.4 has half read


@pytest.mark.parametrize(
    ("path", "data", "committed", "failed", "rest"),
    [
        ("a.csv", b"a\n1\n\n2\n3\n", [b"1", b"2"], (), [[3]]),
        ("a.csv", b"a\n1\n2\n\n3\n", [b"1", b"2"], (), [[None], [3]]),
        ("a.csv", b'a\n"1"0\n"x\ny"z\n2\n3\n', [b'"1"0', b"2"], (1,), [[3]]),
        ("a.json", b'{"a":1}\n{"a":8}{"a":9}\n{"a":2}\n{"a":3}\n', [b'{"a":1}', b'{"a":2}'], (1,), [[3]]),
        ("a.json", b'{"a":1}\n{"a":8}{"a":9}\n{"a":2}\n', [b'{"a":1}'], (1,), [[8], [9], [2]]),
        ("a.jsonl", b'{"a":8}{"a":9}\nbad\n{"a":1}\n{"a":3}\n', [b'{"a":1}'], (0, 1), [[3]]),
    ],
)
def test_half_read_file_continues(path: str, data: bytes, committed: list[bytes], failed: Any, rest: Any) -> None:
    raw = pa.table({'["a"]' if path == "a.csv" else "record": committed})
    entry = FileEntry("waiting", rows=len(committed) + len(failed), checksum=checksum([raw]), failed_rows=failed)
    assert ingest(reader_for(path, data), {"a": pa.int64()}, entry) == rest
    with pytest.raises(RowsChanged):
        ingest(reader_for(path, data.replace(b"1", b"7")), {"a": pa.int64()}, entry)


def test_entry_without_a_layout_keeps_its_empty_rows() -> None:
    data = b"a,b\nx,y\n,\nz,y\n,\n"
    entry = FileEntry("waiting", rows=2, checksum=checksum([pa.table({'["a", "b"]': [b"x,y", b","]})]))
    for stored in (entry, replace(entry, has_new_division=True)):
        assert ingest(reader_for("a.csv", data), TEXTS, stored) == [["z", "y"], [None, None]]
