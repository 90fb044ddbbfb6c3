"""Tests of the readers that turn one file into rows."""

from __future__ import annotations

import bz2
import gzip
import io
import itertools
import json
import lzma
import random
import re
import uuid
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from unittest import mock

import pandas as pd
import pyarrow as pa
import pyarrow.csv
import pytest
from hypothesis import example, given, settings, strategies as st

from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schema_changes import DropField, RenameField, SchemaUpdate
from rayqueue.errors import ConfigError
from rayqueue.pipelines.sources.formats import (
    FileReader,
    NewField,
    UnfitRows,
    UnknownFields,
    UnreadableFile,
    check_options,
    find_new_fields,
    parquet,
    records,
    streams,
)
from tests.pipelines.sources.unit.readers import (
    UNFIT,
    checksum,
    parquet_bytes,
    propose,
    raw_records,
    read_rows,
    reader_for,
)
from tests.support.schemas import typed_definition, typed_schema

MB = 1 << 20
COMPRESSORS = {
    "gz": gzip.compress,
    "bz2": bz2.compress,
    "xz": lambda data: lzma.compress(data, preset=0),
    "zst": lambda data: pa.compress(data, "zstd", asbytes=True),
    "lz4": lambda data: pa.compress(data, "lz4", asbytes=True),
}


class RecordingFile(io.BytesIO):
    """Records the size of each request, and raises `error` for the request with the number `failing_request`."""

    def __init__(self, data: bytes, failing_request: int = -1, error: Exception | None = None) -> None:
        super().__init__(data)
        self.requests: list[int] = []
        self._failing_request = failing_request
        self._error = error

    def read(self, size: int | None = -1) -> bytes:
        if self._error is not None and len(self.requests) == self._failing_request:
            raise self._error
        data = super().read(size)
        self.requests.append(len(data))
        return data


def new_fields(reader: FileReader, columns: Any) -> list[NewField]:
    with pytest.raises(UnknownFields) as caught:
        reader.parse(next(reader.chunks()), typed_schema(columns))
    return caught.value.fields


# Formats and options


@pytest.mark.parametrize(
    ("path", "data", "row"),
    [
        ("a.CSV", b"a,b\n1,x\n", {"a": 1, "b": "x"}),
        ("a.b.tsv", b"a\tb\n1\tx,y", {"a": 1, "b": "x,y"}),
        ("a.ndjson", b'\n \t\r\n{"a": [1.5]}\r\n\n', {"a": [1.5]}),
        ("a.log", b'"one, line\r\n', {"text": '"one, line'}),
        ("a.png", b"\x00\xff\n", {"bytes": b"\x00\xff\n"}),
        ("a.pq", parquet_bytes({"a": [1]}), {"a": 1}),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@pytest.mark.parametrize("compression", ["", *COMPRESSORS])
def test_suffix_selects_format_and_compression(path: str, data: bytes, row: Any, compression: str) -> None:
    if compression:
        path = f"{path}.{compression}"
        data = COMPRESSORS[compression](data[:3]) + COMPRESSORS[compression](data[3:])
    assert read_rows(reader_for(path, data), propose(reader_for(path, data))) == [row]


def test_format_and_compression_override_suffix() -> None:
    compressed = gzip.compress(b"a\n")
    assert raw_records(reader_for("a.csv.gz", compressed, "binary")) == [compressed]
    assert raw_records(reader_for("a", compressed, "text", compression="gzip")) == [b"a"]
    assert raw_records(reader_for("a.txt.gz", b"a\n", compression="none")) == [b"a"]
    assert raw_records(reader_for("a.parquet.gz", parquet_bytes({"a": [b"x"]}))) == [b"x"]
    with pytest.raises(UnreadableFile):
        reader_for("a.csv/data", b"a\n")


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "txt", "parquet", "csv.gz", "txt.xz", "png"])
def test_empty_file_has_no_rows_unless_it_is_binary(suffix: str) -> None:
    assert raw_records(reader_for(f"a.{suffix}", b"")) == ([b""] if suffix == "png" else [])


@pytest.mark.parametrize(
    ("format", "options"),
    [
        ("xml", {}),
        (None, {"sep": ";"}),
        ("parquet", {"delimiter": ";"}),
        (None, {"delimiter": ";;"}),
        (None, {"delimiter": "\n"}),
        (None, {"delimiter": '"'}),
        (None, {"quote_char": True}),
        (None, {"skip_rows": -1}),
        (None, {"null_values": "NA"}),
        (None, {"column_names": ["a", "a"]}),
        (None, {"true_values": ["0"]}),
        (None, {"decimal_point": "e"}),
        (None, {"timestamp_parsers": ["%Y %Q"]}),
        (None, {"timestamp_parsers": ["%Y %Y"]}),
        (None, {"encoding": "hex"}),
        (None, {"compression": "zip"}),
    ],
)
def test_invalid_option_is_rejected(format: str | None, options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        check_options(format, options)


def test_csv_options() -> None:
    data = b"a \"title\r\n\r\n1,5;ja;31.01.2026;-;'x;\\'y'\n1.5;ja;;;\n2;nein;30.02.2026;;\n-;;2026-01-02;NA;\n"
    options: dict[str, Any] = {
        "delimiter": ";",
        "quote_char": "'",
        "escape_char": "\\",
        "skip_rows": 2,
        "column_names": list("abcde"),
        "decimal_point": ",",
        "true_values": ["ja"],
        "false_values": ["nein"],
        "null_values": ["-"],
        "timestamp_parsers": ["%d.%m.%Y"],
    }
    columns = {"a": pa.float64(), "b": pa.bool_(), "c": pa.date32(), "d": pa.string(), "e": pa.string()}
    assert read_rows(reader_for("a.csv", data, **options), columns) == [
        {"a": 1.5, "b": True, "c": date(2026, 1, 31), "d": None, "e": "x;'y"},
        UNFIT,
        UNFIT,
        {"a": None, "b": None, "c": date(2026, 1, 2), "d": "NA", "e": None},
    ]
    assert propose(reader_for("a.csv", data.partition(b"\n1.5")[0], **options)) == pa.schema(columns)


# Records


@pytest.mark.slow
@settings(max_examples=400, deadline=None)
@given(
    text=st.text(alphabet='a,,""\n\r\\', max_size=30),
    quote=st.sampled_from(['"', '"', False]),
    escape=st.sampled_from([False, False, "\\"]),
    double_quote=st.booleans(),
    window=st.sampled_from([1, 3, 8, 100]),
)
@example(text='5" disk,a\n"b\n",7"', quote='"', escape=False, double_quote=True, window=100)
@example(text='a,"\nbcdef"\n', quote='"', escape=False, double_quote=True, window=3)
def test_csv_is_split_as_pyarrow_splits_it(text: str, quote: Any, escape: Any, double_quote: bool, window: int) -> None:
    options = {"quote_char": quote, "escape_char": escape, "double_quote": double_quote}
    expected = []

    def collect(row: Any) -> str:
        expected.append(row.text.encode())
        return "skip"

    # No row has this many fields, so pyarrow passes the text of each one to the handler.
    read_options = pyarrow.csv.ReadOptions(use_threads=False, column_names=[str(n) for n in range(40)])
    parse_options = pyarrow.csv.ParseOptions(newlines_in_values=True, invalid_row_handler=collect, **options)
    pyarrow.csv.read_csv(io.BytesIO(text.encode().removesuffix(b"\n") + b"\nend\n"), read_options, parse_options)

    found = []
    is_complete = True
    with mock.patch.object(records, "_WINDOW_BYTES", window), mock.patch.object(streams, "BLOCK_BYTES", 5):
        try:
            reader = reader_for("a.csv", text.encode(), column_names=["a", "b"], **options)
            reader.resume(None)  # It keeps the rows without values, as pyarrow does.
            for chunk in reader.chunks():
                found += chunk.column(0).to_pylist()
        except UnreadableFile:
            is_complete = False
    # The handler's text lacks an escaped line break at its end.
    assert [text.rstrip(b"\r\n") for text in found] == [text.rstrip(b"\r\n") for text in expected[:-1]]
    assert is_complete == (expected[-1] == b"end")


@pytest.mark.parametrize("escape", [b"", b"\\"])
@pytest.mark.parametrize("double_quote", [False, True])
def test_fast_check_of_quotes_accepts_only_regular_records(escape: bytes, double_quote: bool) -> None:
    splitter = records.CsvSplitter(b",", b'"', escape, double_quote)
    assert splitter.has_only_enclosing_quotes(pa.py_buffer(b'\n"a,",b,""\n"c"\n'))
    for characters in itertools.product(b'a,"\n' + escape, repeat=6):
        text = bytes(characters)
        is_one_record = splitter.record.fullmatch(text + b"\n")
        if is_one_record and not re.fullmatch(splitter.regular_record, text):
            assert not splitter.has_only_enclosing_quotes(pa.py_buffer(b'\n"a"\n%b\n"a"\n' % text))


@settings(max_examples=200, deadline=None)
@given(text=st.text(alphabet="a\n\r", max_size=12), window=st.integers(1, 14), block=st.integers(1, 5))
def test_lines_do_not_depend_on_blocks(text: str, window: int, block: int) -> None:
    data = text.encode()
    with mock.patch.object(records, "_WINDOW_BYTES", window), mock.patch.object(streams, "BLOCK_BYTES", block):
        assert raw_records(reader_for("a.txt", data)) == data.splitlines()
        skipping = reader_for("a.csv", data, skip_rows=2, column_names=["a"])
        assert raw_records(skipping) == data.splitlines()[2:]


def test_malformed_csv_rows_are_unfit() -> None:
    reader = reader_for("a.csv", b'a,b\n1\n1,2,3\n\xff,2\n\xef\xbb\xbfx,2\n"x\r\ny",2\n\xff\n')
    rows = read_rows(reader, {"a": pa.string(), "b": pa.int8()})
    assert rows == [UNFIT, UNFIT, UNFIT, {"a": "\ufeffx", "b": 2}, {"a": "x\r\ny", "b": 2}, UNFIT]
    assert reader.describe_row(next(reader.chunks()).slice(2, 1)) == b"\xff,2"


@pytest.mark.parametrize(
    ("path", "data"),
    [
        ("a.csv", b"a,a\n1,2\n"),
        ("a.csv", b"\xe9\n1\n"),
        ("a.csv", b"," * 100_000),
        ("a.csv", b"path\n1\n"),
        ("a.txt", "text".encode("utf-16-le")),
        ("a.json", b'[{"a": 1}'),
        ("a.csv.gz", b"a,b\n1,2\n"),
        ("a.parquet", parquet_bytes({"a": [1]})[:-1]),
        ("a.parquet", b"PAR1"),
        ("a=1/a=2/a.txt", b"a"),
        ("a=%ff/a.txt", b"a"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unreadable_file(path: str, data: bytes) -> None:
    with pytest.raises(UnreadableFile):
        list(reader_for(path, data, with_path=True).chunks())


@pytest.mark.parametrize("compression", COMPRESSORS)
def test_rows_before_a_truncation_are_yielded(compression: str) -> None:
    compress = COMPRESSORS[compression]
    data = compress(b"one\ntwo\nthr") + compress(b"ee\n")[:8]
    found = []
    with pytest.raises(UnreadableFile):
        for chunk in reader_for(f"a.txt.{compression}", data).chunks():
            found += chunk.column(0).to_pylist()
    assert found == [b"one", b"two"]


def test_rows_before_a_missing_gzip_trailer_are_yielded() -> None:
    chunks = reader_for("a.txt.gz", gzip.compress(b"one\ntwo\nthr")[:-8]).chunks()
    assert next(chunks).column(0).to_pylist() == [b"one", b"two"]
    with pytest.raises(UnreadableFile):
        next(chunks)


def test_row_above_the_limit_is_unreadable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "_WINDOW_BYTES", 4)
    monkeypatch.setattr(records, "MAX_ROW_BYTES", 10)
    assert raw_records(reader_for("a.txt", b"0123456789\r\nx")) == [b"0123456789", b"x"]
    for data in (b"0123456789a\n", b"0123456789abcdef"):
        with pytest.raises(UnreadableFile):
            raw_records(reader_for("a.txt", data))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_byte_order_mark_overrides_encoding(encoding: str) -> None:
    reader = reader_for("a.csv", "\ufeffa\né😀\n".encode(encoding), encoding="latin-1")
    assert read_rows(reader, {"a": pa.string()}) == [{"a": "é😀"}]


def test_invalid_bytes_affect_only_their_row() -> None:
    columns = {"text": pa.string()}
    assert read_rows(reader_for("a.txt", b"\xe9\nok"), columns) == [UNFIT, {"text": "ok"}]
    assert read_rows(reader_for("a.txt", b"\x81\n\xe9", encoding="cp1252"), columns) == [UNFIT, {"text": "é"}]
    utf16 = "\ufeff\ud800a\nok".encode("utf-16-le", "surrogatepass")
    assert read_rows(reader_for("a.txt", utf16), columns) == [UNFIT, {"text": "ok"}]
    assert read_rows(reader_for("a.jsonl", b'{"text":"\xe9"}\n{}'), columns) == [UNFIT, {"text": None}]


class StoreError(Exception):
    pass


@pytest.mark.parametrize("error", [OSError("outage"), StoreError(), ValueError()], ids=repr)
@pytest.mark.parametrize("path", ["a.txt", "a.txt.gz", "a.txt.xz", "a.parquet"])
def test_error_of_the_file_is_not_changed(path: str, error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (streams, parquet):
        monkeypatch.setattr(module, "BLOCK_BYTES", 4096)
    monkeypatch.setattr(parquet, "_BUFFER_BYTES", 4096)
    values = [random.Random(seed).randbytes(50).hex() for seed in range(400)]
    data = "\n".join(values).encode()
    if path.endswith("parquet"):
        data = parquet_bytes({"a": values}, row_group_size=150)
    elif not path.endswith("txt"):
        data = COMPRESSORS[path[-2:]](data)
    working = RecordingFile(data)
    assert len(raw_records(reader_for(path, working))) == len(values)
    for request in range(len(working.requests)):
        with pytest.raises(type(error)) as caught:
            list(reader_for(path, RecordingFile(data, request, error)).chunks())
        assert caught.value is error


@pytest.mark.slow
def test_endless_line_is_rejected_after_the_rows_before_it() -> None:
    data = gzip.compress(b"first\n") + gzip.compress(b"x" * MB) * 10_000
    chunks = reader_for("a.txt.gz", data).chunks()
    assert next(chunks).column(0).to_pylist() == [b"first"]
    with pytest.raises(UnreadableFile):
        next(chunks)
    with pytest.raises(UnreadableFile):
        next(reader_for("a.png.gz", data).chunks())


def test_blank_lines_give_empty_chunks() -> None:
    data = gzip.compress(b"\n" * MB) * 10_000
    for path in ("a.csv.gz", "a.jsonl.gz"):
        assert len(next(reader_for(path, data).chunks())) == 0


# Values


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (pa.string(), {"007": "007", "NA": "NA", " null": " null", "": None, '""': ""}),
        (pa.int32(), {"007": 7, "-5.0": -5, " +5": 5, "NA": None, '""': None, "1.5": UNFIT, "0xFFFFFFFF": UNFIT}),
        (pa.uint8(), {"255": 255, "256": UNFIT, "-1": UNFIT}),
        (pa.float64(), {"0.1": 0.1, "-inf": float("-inf"), "1e999": UNFIT, "9007199254740993": UNFIT, "1e20": 1e20}),
        (pa.float32(), {"0.5": 0.5, "1e39": UNFIT}),
        (pa.decimal128(4, 2), {"1.5": Decimal("1.5"), "1e1": Decimal(10), "1.005": UNFIT, "100": UNFIT}),
        (pa.bool_(), {"true": True, "0": False, "": None, "maybe": UNFIT}),
        (pa.date32(), {"2026-01-31": date(2026, 1, 31), "2026-02-30": UNFIT, "2026-01-31 12:00": UNFIT}),
        (pa.time32("s"), {"12:30:00": time(12, 30), "12:30:00.5": UNFIT}),
        (pa.duration("s"), {"PT5S": timedelta(seconds=5), "soon": UNFIT}),
        (
            pa.timestamp("s"),
            {"2026-01-31 12:00:00.000": datetime(2026, 1, 31, 12), "2026-01-31 12:00:00.5": UNFIT},
        ),
        (pa.timestamp("ns"), {"9999-01-01 00:00:00": UNFIT, "2026-01-31T12:00:00Z": UNFIT}),
        (
            pa.timestamp("ms", "Europe/Berlin"),
            dict.fromkeys(["2026-01-31T13:00:00+01:00", "2026-01-31 12:00"], datetime(2026, 1, 31, 12, tzinfo=UTC)),
        ),
        (pa.uuid(), {str(uuid.UUID(int=1)): uuid.UUID(int=1).bytes, "sixteen letters!": UNFIT}),
        (pa.list_(pa.int8()), {'"[1, 2]"': [1, 2], "[1": UNFIT}),
        (pa.json_(), {"[1]": "[1]", "{": UNFIT}),
    ],
    ids=lambda value: str(value) if isinstance(value, pa.DataType) else "",
)
def test_text_arrives_exactly_or_is_unfit(kind: pa.DataType, values: dict[str, Any]) -> None:
    data = "a,b\n" + "".join(f"{text},1\n" for text in values)
    rows = read_rows(reader_for("a.csv", data.encode(), columns=["a"]), {"a": kind})
    assert rows == [value if value is UNFIT else {"a": value} for value in values.values()]


@pytest.mark.parametrize(("path", "data"), [("a.csv", b"fare\ncheap"), ("a.jsonl", b'{"fare": "cheap"}')])
def test_error_for_one_row_names_column_and_value(path: str, data: bytes) -> None:
    reader = reader_for(path, data)
    with pytest.raises(UnfitRows, match="fare.*cheap"):
        reader.parse(next(reader.chunks()), typed_schema({"fare": pa.int64()}))


@pytest.mark.parametrize(
    ("texts", "kind"),
    [
        (["1", "NA", "-2"], pa.int64()),
        (["1", "007"], pa.string()),
        (["+4912345"], pa.string()),
        (["10000000000000000000"], pa.string()),
        (["0x10"], pa.string()),
        (["1", "0.30000000000000004", "NaN"], pa.float64()),
        (["0.5", "9007199254740993"], pa.string()),
        (["0.12345678901234567890123"], pa.string()),
        (["1e-99999999999999999999"], pa.string()),
        (["true", "False"], pa.bool_()),
        (["2026-01-31"], pa.date32()),
        (["2026-02-30"], pa.string()),
        (["2026-01-31", "2026-01-31 12:00:00"], pa.timestamp("us")),
        (["2026-01-31T12:00:00.123456789Z"], pa.timestamp("ns", "UTC")),
        (["2026-01-31T12:00:00Z", "2026-01-31T12:00:00"], pa.string()),
        ([""], pa.string()),
        (["NA"], pa.string()),
    ],
    ids=str,
)
def test_inferred_type_keeps_the_values_of_all_files(texts: list[str], kind: pa.DataType) -> None:
    readers = [reader_for("a.csv", f"a,b\n{text},1".encode()) for text in texts]
    assert propose(*readers).field("a").type == kind


def test_proposal_joins_formats_and_ignores_bad_rows() -> None:
    required = pa.table({"a": [1], "b": [None]}, pa.schema([pa.field("a", pa.int32(), False), ("b", pa.null())]))
    schema = propose(
        reader_for("day=2026-01-31/a.parquet", parquet_bytes(required), with_path=True),
        reader_for("a.jsonl", b'{"a": 1, "c": null, "d": {"e": 1}}\nnot JSON\n[1]\n{"d": {"e": 1.5}}'),
    )
    nested = pa.struct({"e": pa.float64()})
    text = pa.string()
    assert schema == pa.schema({"a": pa.int64(), "b": text, "c": text, "d": nested, "day": pa.date32(), "path": text})
    with pytest.raises(UnreadableFile):
        propose(reader_for("a.jsonl", b"not JSON", with_path=True))


@pytest.mark.parametrize(
    ("name", "data"),
    [("a.csv", b"own\n1"), ("a.jsonl", b'{"own": 1}'), ("a.parquet", parquet_bytes({"own": [1]}))],
    ids=["csv", "jsonl", "parquet"],
)
def test_directories_and_path_become_columns(name: str, data: bytes) -> None:
    path = f"own=x/zip=007/other/n=07/city=a%2Fb/gap=__HIVE_DEFAULT_PARTITION__/{name}"
    text = pa.string()
    columns = [("own", pa.int8()), pa.field("zip", text, False), ("n", pa.int8()), ("city", text), ("path", text)]
    reader = reader_for(path, data, with_path=True)
    assert read_rows(reader, columns) == [{"own": 1, "zip": "007", "n": 7, "city": "a/b", "path": path}]
    assert new_fields(reader, columns[:3]) == [NewField(("city",), text), NewField(("path",), text)]


def test_json_row_takes_only_missing_values_from_the_path() -> None:
    reader = reader_for("a=1/b.jsonl", b'{"a": 2}\n{}\n{"path": "own"}', with_path=True)
    rows = read_rows(reader, {"a": pa.int8(), "path": pa.string()})
    assert rows == [{"a": 2, "path": "a=1/b.jsonl"}, {"a": 1, "path": "a=1/b.jsonl"}, UNFIT]


def test_unknown_fields_are_reported_unless_they_are_null() -> None:
    items = pa.list_(pa.struct({"x": pa.int64()}))
    columns = {"a": pa.int64(), "items": items}
    row = {"a": 1, "timestamp": 5, "nothing": None, "items": [{"x": 1, "y": "new", "z": None}]}
    expected = [NewField(("timestamp",), pa.int64()), NewField(("items", "y"), pa.string())]
    assert new_fields(reader_for("a.jsonl", json.dumps(row).encode()), columns) == expected
    assert new_fields(reader_for("a.parquet", parquet_bytes(pa.Table.from_pylist([row]))), columns) == expected
    assert new_fields(reader_for("a.csv", b"a,timestamp,nothing\n1,5,"), columns) == expected[:1]
    only_nulls = reader_for("a.jsonl", b'{"nothing": null, "items": [{"z": null}]}')
    assert read_rows(only_nulls, columns) == [{"a": None, "items": [{"x": None}]}]


def test_former_and_dropped_names_are_known() -> None:
    definition = typed_definition({"old": pa.int64(), "gone": pa.int64()})
    schema = LogSchema(definition.with_update(SchemaUpdate((RenameField(1, "new"), DropField(2)), "", 0)))
    assert find_new_fields(pa.schema({"old": pa.int8(), "gone": pa.int8()}), schema) == []
    assert read_rows(reader_for("new=5/a.csv", b"old,gone\n1,x"), schema) == [{"new": 1}]
    assert read_rows(reader_for("a.jsonl", b'{"old": 1, "gone": "x"}\n{"old": 1, "new": 2}'), schema) == [
        {"new": 1},
        UNFIT,
    ]


# Parquet


def test_parquet_keeps_extension_types_without_running_their_code() -> None:
    calls = []

    class Trap(pa.ExtensionType):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__(pa.int64(), "tests.trap")

        def __arrow_ext_serialize__(self) -> bytes:
            return b"could be a pickle"

        @classmethod
        def __arrow_ext_deserialize__(cls, storage_type: pa.DataType, serialized: bytes) -> Trap:
            calls.append(serialized)
            return cls()

    trap = pa.ExtensionArray.from_storage(Trap(), pa.array([1]))
    tensor = pa.ExtensionArray.from_storage(
        pa.fixed_shape_tensor(pa.int8(), [2]), pa.array([[1, 2]], pa.list_(pa.int8(), 2))
    )
    table = pa.table({"a": trap, "b": pa.StructArray.from_arrays([trap], ["c"]), "d": tensor})
    data = parquet_bytes(table)
    pa.register_extension_type(Trap())
    try:
        schema = propose(reader_for("a.parquet", data))
        assert read_rows(reader_for("a.parquet", data), schema) == [{"a": 1, "b": {"c": 1}, "d": [1, 2]}]
        assert not calls
    finally:
        pa.unregister_extension_type("tests.trap")
    extensions = [node.extension for column in typed_schema(schema).declared.values() for node in column.walk()]
    assert list(filter(None, extensions)) == ["tests.trap", "tests.trap", "arrow.fixed_shape_tensor"]


def test_parquet_with_invalid_column_metadata_does_not_abort_the_process() -> None:
    data = parquet_bytes({"a": [1, None]}, store_schema=False)
    # The column becomes required, which contradicts the histogram of its nulls.
    damaged = data.replace(b"\x25\x02\x18\x01a", b"\x25\x00\x18\x01a")
    with pytest.raises(UnreadableFile):
        list(reader_for("a.parquet", damaged).chunks())


@pytest.mark.parametrize("index", [{"name": "id"}, {"name": "id", "start": 0, "stop": 9, "step": 1}, 7])
def test_metadata_of_pandas_that_does_not_describe_the_file_is_ignored(index: Any) -> None:
    metadata = {"pandas": json.dumps({"index_columns": [index]})}
    reader = reader_for("a.parquet", parquet_bytes(pa.table({"a": [1]}, metadata=metadata)))
    assert read_rows(reader, typed_schema({"a": pa.int64(), "id": pa.int64()})) == [{"a": 1, "id": None}]


def test_parquet_page_checksum_is_verified() -> None:
    options = {"compression": "none", "write_page_checksum": True, "write_statistics": False}
    data = parquet_bytes({"a": ["original"]}, **options)
    with pytest.raises(UnreadableFile):
        list(reader_for("a.parquet", data.replace(b"original", b"modified")).chunks())


def test_invalid_parquet_string_is_unfit_and_can_be_described() -> None:
    data = parquet_bytes({"a": pa.array([b"\xff", b"ok"]).view(pa.string()), "b": [date(2026, 1, 31)] * 2})
    reader = reader_for("a.parquet", data)
    assert read_rows(reader, propose(reader)) == [UNFIT, {"a": "ok", "b": date(2026, 1, 31)}]
    described = reader.describe_row(next(reader.chunks()).slice(0, 1))
    assert json.loads(described) == {"a": {"base64": "/w=="}, "b": "2026-01-31"}


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("store_schema", [False, True])
def test_repeated_parquet_value_is_decoded_in_small_batches(is_nested: bool, store_schema: bool) -> None:
    indices = pa.array([None] * 10 + [0] * 100 + [1] * 20_000, pa.int32())
    values = pa.DictionaryArray.from_arrays(indices, ["small", "x" * (MB // 2)])
    if is_nested:
        values = pa.ListArray.from_arrays(range(len(values) + 1), values)
    data = parquet_bytes({"a": values}, store_schema=store_schema, write_statistics=False)
    before = pa.total_allocated_bytes()
    rows = 0
    for chunk in reader_for("a.parquet", data).chunks():
        assert chunk.nbytes < 5 * MB
        assert pa.total_allocated_bytes() - before < 200 * MB
        rows += len(chunk)
        if rows > 300:
            break
    assert rows > 300


def test_parquet_list_that_repeats_a_large_value_is_rejected() -> None:
    values = pa.DictionaryArray.from_arrays(pa.array([0] * 10_000 + [1] * 2_000, pa.int32()), ["", "x" * MB])
    lists = pa.ListArray.from_arrays([*range(10_001), len(values)], values)
    with pytest.raises(UnreadableFile):
        next(reader_for("a.parquet", parquet_bytes({"a": lists}, write_statistics=False)).chunks())


@pytest.mark.parametrize("row_group_size", [10_000, 3_000_000])
def test_large_parquet_file_is_read_in_few_requests(row_group_size: int) -> None:
    table = pa.table({"a": pa.arange(0, 1_200_000), "b": pa.arange(1, 1_200_001)})
    data = parquet_bytes(table, row_group_size=row_group_size, compression="none", use_dictionary=False)
    file = RecordingFile(data)
    chunks = list(reader_for("a.parquet", file).chunks())
    assert pa.concat_tables(chunks) == table
    assert max(chunk.nbytes for chunk in chunks) <= 4 * MB
    assert len(file.requests) <= 10
    assert max(file.requests) <= 5 * MB
    assert sum(file.requests) < 1.2 * len(data)


# Checksums

ALL_TYPES = pa.table(
    {
        "int": [1, None, 3, 4, 5],
        "bool": [True, False, None, True, True],
        "text": ["a", "", None, "bc", "a"],
        "decimal": [Decimal("1.5"), None, None, Decimal(2), Decimal(3)],
        "fixed": pa.array([b"ab", None, b"cd", b"ef", b"gh"], pa.binary(2)),
        "null": [None] * 5,
        "list": [[1, None], [], None, [2], [3]],
        "vector": pa.array([[1, 2], [3, 4], [5, 6], [7, 8], [9, 0]], pa.list_(pa.float32(), 2)),
        "struct": [{"a": ["x"]}, None, {"a": None}, {"a": []}, {"a": ["y", "z"]}],
        "map": pa.array([{"k": 1}, None, {}, {"l": None}, {"m": 2}], pa.map_(pa.string(), pa.int8())),
    }
)


def test_checksum_is_a_stable_format() -> None:
    assert checksum([]) == 0
    assert checksum(reader_for("a.csv", b"a,b\n1,2\n3,4\n").chunks()) == 2657948149
    assert checksum([ALL_TYPES]) == 356900422


def test_checksum_ignores_how_rows_are_stored() -> None:
    expected = checksum([ALL_TYPES])
    for cut in range(len(ALL_TYPES) + 1):
        assert checksum([ALL_TYPES.slice(0, cut), ALL_TYPES.slice(0, 0), ALL_TYPES.slice(cut)]) == expected
    encoded = ALL_TYPES.set_column(2, "text", ALL_TYPES["text"].dictionary_encode())
    assert checksum([encoded]) == expected
    for data in (parquet_bytes(encoded, row_group_size=2), parquet_bytes(ALL_TYPES, use_dictionary=False)):
        assert checksum(reader_for("a.parquet", data).chunks()) == expected
    plain = reader_for("a.csv", b"a\n1\n2\n")
    assert checksum(plain.chunks()) == checksum(reader_for("a.csv.gz", gzip.compress(b"\r\na\r\n1\r\n2")).chunks())


def test_checksum_ignores_what_nulls_hide() -> None:
    mask = pa.array([True, False])
    lists = pa.ListArray.from_arrays([0, 2, 3], [7, 8, 9], mask=mask)
    structs = pa.StructArray.from_arrays([pa.array(["hidden", "x"])], ["a"], mask=mask)
    columns = [lists, structs]
    for values in (pa.array([7, 8]), pa.array([True, True]), pa.array(["hidden", "x"]), pa.array([b"hidden", b"x"])):
        columns.append(pa.Array.from_buffers(values.type, 2, [pa.py_buffer(b"\x02"), *values.buffers()[1:]]))
    for column in columns:
        clean = pa.array(column.to_pylist(), column.type)
        assert checksum([pa.table({"a": column})]) == checksum([pa.table({"a": clean})])


def test_checksum_detects_changes() -> None:
    columns = [["ab", "c"], ["a", "bc"], ["c", "ab"], ["ab", "c", ""], ["ab", None, "c"], ["ab", "c", None]]
    assert len({checksum([pa.table({"a": values})]) for values in columns}) == len(columns)
    for name in set(ALL_TYPES.schema.names) - {"null"}:
        column = ALL_TYPES.select([name])
        assert checksum([column]) != checksum([column.take([0, 3, 2, 1, 4])])


def test_index_that_pandas_stores_as_a_range_is_a_column() -> None:
    frame = pd.DataFrame({"v": [3, 4, 5]}, pd.RangeIndex(204, 198, -2, name="id"))
    data = frame.to_parquet(row_group_size=2)
    schema = propose(reader_for("a.parquet", data))
    assert read_rows(reader_for("a.parquet", data), schema) == [{"v": 3 + n, "id": 204 - 2 * n} for n in range(3)]


def test_files_of_pandas_with_and_without_a_stored_index_fit_one_schema() -> None:
    frame = pd.DataFrame({"v": [3, 4, 5]})
    files = [frame.to_parquet(), frame.iloc[[2, 0, 1]].to_parquet()]
    schema = propose(*(reader_for("a.parquet", data) for data in files))
    assert [row["v"] for data in files for row in read_rows(reader_for("a.parquet", data), schema)] == [
        3,
        4,
        5,
        5,
        3,
        4,
    ]


def test_rows_that_a_stray_quote_joins_are_unfit() -> None:
    data = b'id,t\n1,"a\n""b"""\n2,"5 inch\n3,ok\n4,"say"\n5,6" disk\n'
    rows = read_rows(reader_for("a.csv", data), pa.schema({"id": pa.int64(), "t": pa.string()}))
    assert rows == [{"id": 1, "t": 'a\n"b"'}, UNFIT, {"id": 5, "t": '6" disk'}]
