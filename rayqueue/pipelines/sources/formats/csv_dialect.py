"""The division of the records of CSV into fields, by pyarrow."""

from __future__ import annotations

import codecs
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from msgspec.structs import replace

from rayqueue.common.format.schema.column_types import boolean_values, stored_offsets
from rayqueue.common.format.schema.schemas import MAX_COLUMNS, binary_array
from rayqueue.common.protocol.ledger import CsvLayout
from rayqueue.pipelines.sources.formats.options import ReaderOptions
from rayqueue.pipelines.sources.formats.records import CsvSplitter
from rayqueue.pipelines.sources.formats.spellings import literal
from rayqueue.pipelines.sources.formats.streams import UnreadableFile

# pyarrow needs several kilobytes for each column, so a header of nothing but delimiters must not reach it.
_MAX_HEADER_BYTES = 256 * MAX_COLUMNS
_MAX_HEADER_DELIMITERS = 10 * MAX_COLUMNS
# pyarrow hands each text to another thread. For a text up to this size, that takes longer than `bytes.split`.
_MAX_SPLIT_BYTES = 4096


class CsvDialect:
    """A layout together with the options of its file.

    Attributes:
        options: The options with the decimal point of the layout.
        parse_header: Returns the names in a record, or raises `UnreadableFile`.
    """

    def __init__(self, layout: CsvLayout, options: ReaderOptions) -> None:
        quote = str(options.quote_char or "")
        escape = str(options.escape_char or "")
        self.layout = layout
        self.options = replace(options, decimal_point=layout.decimal_point)
        self.splitter = CsvSplitter(
            layout.delimiter.encode(), quote.encode(), escape.encode(), options.double_quote, layout.has_padding
        )
        self.parse_header = lru_cache(maxsize=16)(self._parse_header)
        self._strict_options = self._parse_options()
        self._special_marks = [mark.encode() for mark in (quote, escape) if mark]
        self._null_fields = {text.encode() for text in ("", *(options.null_values or ()))}
        empty_cell = rf"([ \t]*|{''.join(map(literal, quote * 2))})"
        self._empty_row = f"^{empty_cell}({literal(layout.delimiter)}{empty_cell})*$"
        self._is_blank = np.zeros(256, np.bool_)  # Whether an empty row can contain each byte.
        self._is_blank[list(f" \t{layout.delimiter}{quote}".encode())] = True

    def _parse_options(self) -> pyarrow.csv.ParseOptions:
        return pyarrow.csv.ParseOptions(
            delimiter=self.layout.delimiter,
            quote_char=self.options.quote_char or False,
            double_quote=self.options.double_quote,
            escape_char=self.options.escape_char or False,
            newlines_in_values=True,
            ignore_empty_lines=False,
        )

    def without_padding(self, records: pa.Array) -> pa.Array:
        """Removes the spaces after each delimiter, if the layout has them."""
        if not self.layout.has_padding:
            return records
        return pc.replace_substring_regex(records, self.splitter.padded_field, rb"\1")

    def lacks_values(self, records: pa.Array, header: bytes) -> npt.NDArray[np.bool_]:
        """Returns which records have only empty cells, or repeat the header as after `cat *.csv`."""
        result = np.zeros(len(records), np.bool_)
        offsets = stored_offsets(records)
        if offsets[0] == offsets[-1]:
            return result
        # A regular expression for each record would slow a clean file down, so the first two bytes select a few.
        codes = np.frombuffer(records.buffers()[2], np.uint8)
        first = codes.take(offsets[:-1], mode="clip")
        if not self._can_start_row_without_values(header[0]).take(first).any():
            return result
        if len(suspects := np.flatnonzero(self._is_blank.take(first))):
            second = codes.take(np.minimum(offsets[suspects] + 1, offsets[suspects + 1] - 1), mode="clip")
            if len(suspects := suspects[self._is_blank.take(second)]):
                result[suspects] = boolean_values(pc.match_substring_regex(records.take(suspects), self._empty_row))
        lengths = np.diff(offsets)
        for line in (header, codecs.BOM_UTF8 + header):
            if len(suspects := np.flatnonzero((first == line[0]) & (lengths == len(line)))):
                result[suspects] |= boolean_values(pc.equal(records.take(suspects), binary_array([line])[0]))
        return result

    def _can_start_row_without_values(self, header_start: int) -> npt.NDArray[np.bool_]:
        flags = self._is_blank.copy()
        flags[header_start] = flags[codecs.BOM_UTF8[0]] = True
        return flags

    def read_fields(self, lines: pa.Buffer, names: tuple[str, ...], skips_invalid_rows: bool = False) -> pa.Table:
        """Returns the fields of the lines after an empty one as strings, without checking that they are UTF-8."""
        if len(lines) <= _MAX_SPLIT_BYTES and (fields := self._split_fields(lines.to_pybytes(), names)) is not None:
            return fields
        parse_options = self._strict_options
        if skips_invalid_rows:
            parse_options = self._parse_options()
            parse_options.invalid_row_handler = lambda row: "skip"
        return _read_csv(lines, names, parse_options, _convert_options(names, self.options.null_values)).slice(1)

    def _split_fields(self, text: bytes, names: tuple[str, ...]) -> pa.Table | None:
        """Works like `read_fields`, but returns None if the text has a quote, an escape or a row of another width."""
        if any(mark in text for mark in self._special_marks):
            return None
        rows = [line.split(self.layout.delimiter.encode()) for line in text.split(b"\n")[1:-1]]
        if set(map(len, rows)) != {len(names)}:
            return None
        nulls = self._null_fields
        columns = ([None if cell in nulls else cell for cell in cells] for cells in zip(*rows, strict=True))
        return pa.Table.from_arrays([pa.array(cells, pa.binary()).view(pa.string()) for cells in columns], names)

    def _parse_header(self, record: bytes) -> tuple[str, ...]:
        advice = "Check the reader options encoding, delimiter and skip_rows."
        if len(record) > _MAX_HEADER_BYTES or record.count(self.layout.delimiter.encode()) > _MAX_HEADER_DELIMITERS:
            raise UnreadableFile(
                f"The header is too long for a topic, which has at most {MAX_COLUMNS} columns. {advice}"
            )
        if not is_utf8(record):
            raise UnreadableFile(f"The header {record[:100]!r} is not valid text. {advice}")
        # pyarrow removes one byte order mark, which must not be a part of the first name.
        line = codecs.BOM_UTF8 + self.without_padding(binary_array([record]))[0].as_py() + b"\n"
        return tuple(_read_csv(pa.py_buffer(line), (), self._strict_options, None).schema.names)


# Most files of a source have the same dialect.
get_dialect = lru_cache(maxsize=16)(CsvDialect)


def _read_csv(
    text: pa.Buffer,
    names: Sequence[str],
    parse_options: pyarrow.csv.ParseOptions,
    convert_options: pyarrow.csv.ConvertOptions | None,
) -> pa.Table:
    read_options = pyarrow.csv.ReadOptions(use_threads=False, block_size=len(text) + 1, column_names=names)
    return pyarrow.csv.read_csv(pa.BufferReader(text), read_options, parse_options, convert_options)


@lru_cache(maxsize=16)
def _convert_options(names: tuple[str, ...], null_values: tuple[str, ...] | None) -> pyarrow.csv.ConvertOptions:
    return pyarrow.csv.ConvertOptions(
        check_utf8=False,
        column_types=dict.fromkeys(names, pa.string()),
        null_values=["", *(null_values or ())],
        strings_can_be_null=True,
        quoted_strings_can_be_null=False,
    )


def is_utf8(record: bytes) -> bool:
    try:
        record.decode()
    except UnicodeDecodeError:
        return False
    return True
