"""The reader of CSV. pyarrow divides the records into fields, and `text_values` converts the fields."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from functools import lru_cache

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from rayqueue.format.schema.column_types import stored_offsets
from rayqueue.format.schema.log_schema import LogSchema
from rayqueue.format.schema.schemas import MAX_COLUMNS, binary_array
from rayqueue.ingest.formats.columns import SchemaInference
from rayqueue.ingest.formats.options import ReaderOptions
from rayqueue.ingest.formats.reader import (
    FileReader,
    check_values,
    parse_column,
    records_of,
    single_array,
)
from rayqueue.ingest.formats.records import CsvSplitter, skip_lines, split_records
from rayqueue.ingest.formats.streams import UnreadableFile
from rayqueue.ingest.formats.text_values import AmbiguousRows, UnfitRows

# pyarrow needs several kilobytes for each column, so a header of nothing but delimiters must not reach it.
_MAX_HEADER_BYTES = 256 * MAX_COLUMNS
_MAX_HEADER_DELIMITERS = 10 * MAX_COLUMNS
_EMPTY_LINE = binary_array([b""])
_LINE_BREAK = binary_array([b"\n"])[0]
_LINES_TYPE = pa.list_(pa.binary())
_QUOTE_ADVICE = (
    "If the quotes are a part of the values, set the reader option quote_char to False. If a backslash escapes them, "
    "set escape_char to a backslash."
)


class CsvReader(FileReader):
    """Reads CSV. Its raw rows are the records after the header."""

    # The names of the columns. They are empty until `chunks` has read the header.
    _names: tuple[str, ...] = ()
    # In a file with one column, an empty line is a null.
    _keeps_null_rows = True
    # Whether an earlier row has failed for its quotes. A later read of the file tries that row again first.
    _has_stray_quotes = False

    def chunks(self) -> Iterator[pa.Table]:
        options = self._options
        self._names = options.column_names or ()
        self._check_names(self._names)
        for records in split_records(skip_lines(self._text_blocks(), options.skip_rows), _splitter(options)):
            has_text = np.diff(stored_offsets(records)) > 0
            if not self._names and has_text.any():
                header = int(has_text.argmax())
                self._names = _parse_header(records[header].as_py(), options)
                self._check_names(self._names)
                records, has_text = records[header + 1 :], has_text[header + 1 :]
            if not has_text.all() and not (len(self._names) == 1 and self._keeps_null_rows):
                records = records.filter(has_text)
            # The checksum covers the name of the column, so it shows a header that gives the rows another meaning.
            yield pa.Table.from_arrays([records], [json.dumps(self._names)])

    def use_former_division(self) -> bool:
        self._keeps_null_rows = False
        return len(self._names) == 1

    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        if not self._names:
            return
        records = list(filter(_is_utf8, records_of(raw).to_pylist()))
        parse_options = _parse_options(self._options)
        parse_options.invalid_row_handler = lambda row: "skip"
        fields = self._read_fields(_join_lines(pa.array(records, pa.binary())), parse_options)
        for name, texts in zip(fields.column_names, fields.columns, strict=True):
            inference.add_texts(name, single_array(texts), self._options)

    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        if not self._names:
            return pa.table({})
        records = records_of(raw)
        offsets = stored_offsets(records)
        text = records.buffers()[2][offsets[0] : offsets[-1]].to_pybytes()
        lines = _join_lines(records)
        if (quote := str(self._options.quote_char or "").encode()) and quote in text:
            if not _splitter(self._options).has_only_enclosing_quotes(lines):
                self._check_quotes(records, quote)
            if b"\n" in text or b"\r" in text:
                self._check_line_breaks(records)
        try:
            fields = self._read_fields(lines, _parse_options(self._options))
        except pa.ArrowInvalid as error:
            reason = re.sub(r"^CSV parse error: (Row #\d+: )?", "", str(error))
            raise UnfitRows(
                "A row does not have one field for each column. Check the reader options delimiter, quote_char, "
                f"escape_char and skip_rows. {reason}"
            ) from error
        if len(fields) != len(raw):
            raise UnfitRows(f"The parser found {len(fields)} rows in {len(raw)} records. Check their quotes.")
        if not text.isascii():
            check_values(fields)
        # A chunk of a wide file has few rows, so its numbers are converted together. The error for a single row must
        # name its column, though.
        number_types = schema.conversion(_number_types) if len(raw) > 1 else {}
        groups: dict[object, list[str]] = {}
        for name in fields.column_names:
            groups.setdefault(number_types.get(name, name), []).append(name)
        columns = {}
        for names in groups.values():
            texts = single_array(pa.chunked_array([single_array(fields[name]) for name in names]))
            values = parse_column(names[0], texts, schema, self._options)
            columns.update({name: values.slice(index * len(raw), len(raw)) for index, name in enumerate(names)})
        return pa.Table.from_arrays([columns[name] for name in fields.column_names], fields.column_names)

    def _check_quotes(self, records: pa.Array, quote: bytes) -> None:
        """Rejects text after a closing quote. pyarrow would remove the quotes from the value."""
        if not pc.match_substring_regex(records, _splitter(self._options).regular_record).false_count:
            return
        reason = f"Text follows the quote that closes a field. {_QUOTE_ADVICE}"
        if len(records) == 1:
            self._has_stray_quotes = True
            record = records[0].as_py()
            # An unpaired quote can open a value that continues on the next line.
            if len(record.splitlines()) > 1 or re.sub(rb"\\.", b"", record).count(quote) % 2:
                raise AmbiguousRows(reason)
        raise UnfitRows(reason)

    def _check_line_breaks(self, records: pa.Array) -> None:
        """Rejects the rows that two stray quotes may have joined."""
        options = self._options
        # Files with tabs or bars often have no quoting. Commas and semicolons are common in values with several lines.
        trusts_quotes = options.delimiter in ",;" and not self._has_stray_quotes
        if options.newlines_in_values or (options.newlines_in_values is None and trusts_quotes):
            return
        for record in records.filter(pc.match_substring_regex(records, r"[\r\n]")).to_pylist():
            widths = {line.count(options.delimiter.encode()) + 1 for line in record.splitlines() if line}
            if options.newlines_in_values is False or widths == {len(self._names)}:
                raise AmbiguousRows(
                    "Quotes enclose several lines that could be separate rows. If they are one value, set the reader "
                    f"option newlines_in_values to True. {_QUOTE_ADVICE}"
                )

    def _read_fields(self, lines: pa.Buffer, parse_options: pyarrow.csv.ParseOptions) -> pa.Table:
        """Returns the fields of the records as strings, without checking that they are UTF-8."""
        convert_options = _convert_options(self._names, self._options.null_values)
        return self._selected(_read_csv(lines, self._names, parse_options, convert_options).slice(1))


def _join_lines(records: pa.Array) -> pa.Buffer:
    """Returns the records as one text, with a line break before and after each of them."""
    # Without a line break at the start, pyarrow would remove a byte order mark from the first record. Without one
    # at the end, it would take an empty last field for a quoted one if the field before it is quoted.
    lines = pa.concat_arrays([_EMPTY_LINE, records, _EMPTY_LINE])
    offsets = pa.py_buffer(np.array([0, len(lines)], np.int32))
    one_list = pa.Array.from_buffers(_LINES_TYPE, 1, [None, offsets], children=[lines])
    return pc.binary_join(one_list, _LINE_BREAK)[0].as_buffer()


def _number_types(schema: LogSchema) -> dict[str, tuple[pa.DataType, bool]]:
    """Returns the type of each column of plain numbers, and whether that type is inferred."""
    return {
        field.name: (field.type, field.is_inferred)
        for field in schema.root.children
        if not field.metadata and (pa.types.is_integer(field.type) or pa.types.is_floating(field.type))
    }


def _read_csv(
    text: pa.Buffer,
    names: Sequence[str],
    parse_options: pyarrow.csv.ParseOptions,
    convert_options: pyarrow.csv.ConvertOptions | None,
) -> pa.Table:
    read_options = pyarrow.csv.ReadOptions(use_threads=False, block_size=len(text) + 1, column_names=names)
    return pyarrow.csv.read_csv(pa.BufferReader(text), read_options, parse_options, convert_options)


@lru_cache(maxsize=16)
def _splitter(options: ReaderOptions) -> CsvSplitter:
    quote = str(options.quote_char or "")
    escape = str(options.escape_char or "")
    return CsvSplitter(options.delimiter.encode(), quote.encode(), escape.encode(), options.double_quote)


def _parse_options(options: ReaderOptions) -> pyarrow.csv.ParseOptions:
    return pyarrow.csv.ParseOptions(
        delimiter=options.delimiter,
        quote_char=options.quote_char or False,
        double_quote=options.double_quote,
        escape_char=options.escape_char or False,
        newlines_in_values=True,
        ignore_empty_lines=False,
    )


@lru_cache(maxsize=16)
def _convert_options(names: tuple[str, ...], null_values: tuple[str, ...] | None) -> pyarrow.csv.ConvertOptions:
    return pyarrow.csv.ConvertOptions(
        check_utf8=False,
        column_types=dict.fromkeys(names, pa.string()),
        null_values=["", *(null_values or ())],
        strings_can_be_null=True,
        quoted_strings_can_be_null=False,
    )


@lru_cache(maxsize=16)
def _parse_header(record: bytes, options: ReaderOptions) -> tuple[str, ...]:
    advice = "Check the reader options encoding, delimiter and skip_rows."
    if len(record) > _MAX_HEADER_BYTES or record.count(options.delimiter.encode()) > _MAX_HEADER_DELIMITERS:
        raise UnreadableFile(f"The header is too long for a topic, which has at most {MAX_COLUMNS} columns. {advice}")
    if not _is_utf8(record):
        raise UnreadableFile(f"The header {record[:100]!r} is not valid text. {advice}")
    # pyarrow removes one byte order mark, which must not be a part of the first name.
    header = _read_csv(pa.py_buffer(b"\xef\xbb\xbf%b\n" % record), (), _parse_options(options), None)
    if header.num_columns == 1 and options.delimiter == "," and (other := re.search(rb"[;\t|]", record)):
        raise UnreadableFile(
            f"The header {record[:100].decode(errors='ignore')!r} has no comma. Set the reader option delimiter to "
            f"{other[0].decode()!r}, or name its only column with the options column_names and skip_rows."
        )
    return tuple(header.schema.names)


def _is_utf8(record: bytes) -> bool:
    try:
        record.decode()
    except UnicodeDecodeError:
        return False
    return True
