"""The reader of CSV. `csv_dialect` divides the records into fields, and `text_values` converts the fields."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import chain

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from msgspec.structs import replace

from rayqueue.common.format.schema.column_types import stored_offsets
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import binary_array
from rayqueue.common.protocol.ledger import CsvLayout
from rayqueue.pipelines.sources.formats.csv_dialect import CsvDialect, get_dialect, is_utf8
from rayqueue.pipelines.sources.formats.csv_layout import ExpectedColumns, expected_columns, find_layout, only_columns
from rayqueue.pipelines.sources.formats.inference import SchemaInference
from rayqueue.pipelines.sources.formats.names import known_names, match_names
from rayqueue.pipelines.sources.formats.options import split_suffixes
from rayqueue.pipelines.sources.formats.reader import (
    FileReader,
    check_values,
    parse_column,
    records_of,
    single_array,
)
from rayqueue.pipelines.sources.formats.records import skip_lines, split_records
from rayqueue.pipelines.sources.formats.streams import AmbiguousFile
from rayqueue.pipelines.sources.formats.text_values import AmbiguousRows, UnfitRows, is_number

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
    # In a file with one column, an empty line is a null, because PostgreSQL and DuckDB write a null in that way.
    _keeps_null_rows = True
    # Whether an earlier row has failed for its quotes. A later read of the file tries that row again first.
    _has_stray_quotes = False
    # The text, if `choose_layout` has begun to read it.
    _unread: Iterator[bytes] | None = None

    def choose_layout(self, schema: LogSchema | None) -> None:
        blocks = self._text_blocks()
        head = next(filter(None, blocks), b"")
        self._unread = chain([head], blocks)
        expected = ExpectedColumns() if schema is None else schema.conversion(expected_columns)
        if self._columns is not None:
            expected = only_columns(expected, self._columns)
        self.layout = find_layout(head, self._options, self._usual_delimiter, expected)

    def _can_start(self, head: bytes) -> bool:
        """Waits for the header and one row."""
        lines = re.split(rb"[\r\n]+", head.lstrip(), maxsplit=2)
        return len(lines) > (1 if self._options.column_names else 2)

    def resume(self, layout: CsvLayout | None) -> None:
        options = self._options
        if layout is None:
            delimiter = options.delimiter or self._usual_delimiter
            layout = CsvLayout(delimiter, options.skip_rows or 0, keeps_empty_rows=True)
        # The decimal point has no effect on the positions of the rows, so a retry can change it.
        detected_point = "." if options.thousands_separator == "," else layout.decimal_point
        self.layout = replace(layout, decimal_point=options.decimal_point or detected_point)

    @property
    def _usual_delimiter(self) -> str:
        return "\t" if split_suffixes(self._path)[0] == "tsv" else ","

    @property
    def _dialect(self) -> CsvDialect:
        assert self.layout is not None
        return get_dialect(self.layout, self._options)

    def chunks(self) -> Iterator[pa.Table]:
        if self.layout is None:
            self.choose_layout(None)
        blocks, self._unread = self._unread or self._text_blocks(), None
        dialect = self._dialect
        self._names = self._options.column_names or ()
        self._check_names([name for name in self._names if name])
        header = dialect.layout.delimiter.join(self._names).encode()
        for records in split_records(skip_lines(blocks, dialect.layout.skip_rows), dialect.splitter):
            offsets = stored_offsets(records)
            has_text = offsets[1:] > offsets[:-1]
            if not self._names and has_text.any():
                position = int(has_text.argmax())
                header = records[position].as_py()
                self._names = dialect.parse_header(header)
                self._check_names([name for name in self._names if name])
                records, has_text = records[position + 1 :], has_text[position + 1 :]
            if len(self._names) == 1:
                has_text |= self._keeps_null_rows
            elif self._names and not dialect.layout.keeps_empty_rows:
                has_text &= ~dialect.lacks_values(records, header)
            if not has_text.all():
                records = records.filter(has_text)
            yield pa.Table.from_arrays([records], schema=_raw_schema(self._names))

    def use_former_division(self) -> bool:
        self._keeps_null_rows = False
        return len(self._names) == 1

    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        if not self._names:
            return
        dialect = self._dialect
        records = list(filter(is_utf8, dialect.without_padding(records_of(raw)).to_pylist()))
        fields = dialect.read_fields(_join_lines(pa.array(records, pa.binary())), self._names, skips_invalid_rows=True)
        if 2 * len(fields) < len(raw):
            cause = "are not valid text" if 2 * len(records) < len(raw) else f"do not have {len(self._names)} fields"
            raise AmbiguousFile(
                f"Most of the rows from line {dialect.layout.skip_rows + 1} on {cause}, so they give no schema for a "
                "new topic. Check the reader options encoding, delimiter, quote_char and skip_rows."
            )
        # pandas saves its index as a column without a name.
        has_index = "" in self._names and 2 * fields[self._names.index("")].null_count < len(fields)
        fields = self._selected(self._named(fields, keeps_unnamed=has_index), inference.names)
        for name, texts in zip(fields.column_names, fields.columns, strict=True):
            inference.add_texts(name, single_array(texts), dialect.options)

    def _match_names(self, names: Iterable[str], known: frozenset[str]) -> tuple[str, ...]:
        """Also removes the spaces around the name of a new column."""
        matched = super()._match_names(names, known)
        if self._columns is not None or known.issuperset(matched):
            return matched
        return match_names(matched, frozenset(name if name in known else name.strip() or name for name in matched))

    def _names_in(self, raw: pa.Table) -> Iterator[tuple[str, ...]]:
        yield self._names

    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        if not self._names:
            return pa.table({})
        dialect = self._dialect
        records = dialect.without_padding(records_of(raw))
        offsets = stored_offsets(records)
        text = records.buffers()[2][offsets[0] : offsets[-1]].to_pybytes()
        lines = _join_lines(records)
        if (quote := str(self._options.quote_char or "").encode()) and quote in text:
            if not dialect.splitter.has_only_enclosing_quotes(lines):
                self._check_quotes(records, quote)
            if b"\n" in text or b"\r" in text:
                self._check_line_breaks(records)
        try:
            fields = dialect.read_fields(lines, self._names)
        except pa.ArrowInvalid as error:
            if len(raw) == 1 and text.startswith(b"```"):
                raise UnfitRows("The row is a Markdown fence. Remove it.") from error
            reason = re.sub(r"^CSV parse error: (Row #\d+: )?", "", str(error))
            raise UnfitRows(
                "A row does not have one field for each column. Check the reader options delimiter, quote_char, "
                f"escape_char and skip_rows. {reason}"
            ) from error
        if len(fields) != len(raw):
            raise UnfitRows(f"The parser found {len(fields)} rows in {len(raw)} records. Check their quotes.")
        known = schema.conversion(known_names)
        if self._columns is None and "" in self._names:
            self._check_unnamed(fields, keeps_unnamed="" in known)
        fields = self._selected(self._named(fields, keeps_unnamed="" in known), known)
        if not text.isascii():
            check_values(fields)
        if dialect.options.decimal_point == "," and self._options.decimal_point is None:
            _check_decimal_commas(fields, schema)
        # A chunk of a wide file has few rows, so its numbers are converted together. The error for a single row must
        # name its column, though.
        number_types = schema.conversion(_number_types) if len(raw) > 1 else {}
        columns = dict(zip(fields.schema.names, map(single_array, fields.columns), strict=True))
        groups: dict[object, list[str]] = {}
        for name in columns:
            groups.setdefault(number_types.get(name, name), []).append(name)
        for first, *others in groups.values():
            if not others:
                columns[first] = parse_column(first, columns[first], schema, dialect.options)
                continue
            names = [first, *others]
            values = parse_column(first, pa.concat_arrays([columns[name] for name in names]), schema, dialect.options)
            columns.update({name: values.slice(index * len(raw), len(raw)) for index, name in enumerate(names)})
        return pa.Table.from_arrays(list(columns.values()), list(columns))

    def _check_quotes(self, records: pa.Array, quote: bytes) -> None:
        """Rejects text after a closing quote. pyarrow would remove the quotes from the value."""
        if not pc.match_substring_regex(records, self._dialect.splitter.regular_record).false_count:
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
        delimiter = self._dialect.layout.delimiter
        # Files with tabs or bars often have no quoting. Commas and semicolons are common in values with several lines.
        trusts_quotes = delimiter in ",;" and not self._has_stray_quotes
        if options.newlines_in_values or (options.newlines_in_values is None and trusts_quotes):
            return
        for record in records.filter(pc.match_substring_regex(records, r"[\r\n]")).to_pylist():
            widths = {line.count(delimiter.encode()) + 1 for line in record.splitlines() if line}
            if options.newlines_in_values is False or widths == {len(self._names)}:
                raise AmbiguousRows(
                    "Quotes enclose several lines that could be separate rows. If they are one value, set the reader "
                    f"option newlines_in_values to True. {_QUOTE_ADVICE}"
                )

    def _unused_columns(self, keeps_unnamed: bool) -> list[int]:
        """Returns the positions of the columns without a name. A topic can have the first of them as the column ""."""
        return [index for index, name in enumerate(self._names) if not name][int(keeps_unnamed) :]

    def _named(self, fields: pa.Table, keeps_unnamed: bool) -> pa.Table:
        if "" not in self._names:
            return fields
        return fields.select(sorted(set(range(len(self._names))).difference(self._unused_columns(keeps_unnamed))))

    def _check_unnamed(self, fields: pa.Table, keeps_unnamed: bool) -> None:
        for index in self._unused_columns(keeps_unnamed):
            if pc.match_substring_regex(single_array(fields[index]).view(pa.binary()), r"[^ \t]").true_count:
                raise UnfitRows(
                    f"Column {index + 1} has a value, but no name in the header. Name it, or select the other columns "
                    "with columns."
                )


def _check_decimal_commas(fields: pa.Table, schema: LogSchema) -> None:
    """Rejects a number such as 1,234. Other numbers have shown a decimal comma, but those may be typing errors."""
    known = schema.root.fields_by_name
    for name, texts in zip(fields.column_names, fields.columns, strict=True):
        if name in known and is_number(known[name].type):
            is_doubtful = pc.match_substring_regex(single_array(texts), r"^\D*[1-9]\d{0,2},\d{3}\D*$")
            if is_doubtful.true_count:
                raise UnfitRows(
                    f"Column {name!r} has the value {texts.filter(is_doubtful)[0].as_py()!r}, whose comma can separate "
                    "a fraction or thousands. Set the reader option decimal_point or thousands_separator to ','."
                )


@lru_cache(maxsize=16)
def _raw_schema(names: tuple[str, ...]) -> pa.Schema:
    """The checksum covers the name of the column, so it shows a header that gives the rows another meaning."""
    return pa.schema({json.dumps(names): pa.binary()})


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
