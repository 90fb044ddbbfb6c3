"""Records as the command line and the console export them to CSV.

A string is written as it is, and any other value in its JSON form. As in PostgreSQL, null is an empty field, and an
empty string is `""`. A text that a spreadsheet could run as a formula gets an apostrophe, as OWASP advises against CSV
injection::

    "=1+1"  ->  '=1+1        "-3"  ->  '-3        -3  ->  -3        "a;=1"  ->  "a;'=1"
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.decoding import column_to_storage
from rayqueue.client.conversion.record_layout import HEADERS, USER_COLUMNS, key_column_of
from rayqueue.client.conversion.tables import LEADING_COLUMNS
from rayqueue.client.record_text.printed_records import json_headers, json_value, typed_keys
from rayqueue.common.format.json.json_columns import JsonRows, bytes_to_json, encode_json, json_values
from rayqueue.common.format.schema.column_types import ColumnType, is_text_or_bytes
from rayqueue.common.format.schema.schemas import declared_type

# A spreadsheet can skip spaces and invisible characters. In East Asian locales, it also accepts the full-width signs.
_SKIPPED = r"\p{Z}\p{Cc}\p{Cf}"
_SIGN = r"[-=+@\x{ff0d}\x{ff1d}\x{ff0b}\x{ff20}]"
_FORMULA = rf"^(?:[\t\r\n\x00]|[{_SKIPPED}]*{_SIGN})"
# A spreadsheet can split at another character than the file's delimiter. It then ignores the quotes of all cells but
# the first, so a cell starts after each of those characters and after each line break.
_INNER_FORMULAS = {
    ",": rf'([;\t\r\n][{_SKIPPED}"]*)({_SIGN})',
    "\t": rf'([,;\t\r\n][{_SKIPPED}"]*)({_SIGN})',
}
_NEEDS_QUOTES = r'^$|[",;\t\r\n]'
_UNTYPED_COLUMNS = ["partition", "offset", "timestamp", "key", "value", "headers"]


class _Cells(NamedTuple):
    """The cells of one column. `is_text` has one value for each cell, or one for all of them."""

    strings: pa.Array
    is_text: npt.ArrayLike = False


def csv_header(schema: pa.Schema, delimiter: str = ",") -> bytes:
    """Returns the line with the names of the columns, for batches of the schema."""
    names = _UNTYPED_COLUMNS if key_column_of(schema) is None else schema.names[1:]
    return _lines([_json_cells([name]) for name in names], delimiter)


def csv_lines(batch: pa.RecordBatch, declared: Mapping[str, ColumnType], delimiter: str = ",") -> bytes:
    """Returns one line for each record.

    Args:
        batch: Whole records, as `record_layout` describes them, with the storage types of the user's columns.
        declared: The declared types of the user's columns.
        delimiter: A comma or a tab.
    """
    _, partitions, offsets, timestamps = batch.columns[:LEADING_COLUMNS]
    cells = [_cast_cells(partitions), _cast_cells(offsets), _time_cells(timestamps)]
    if key_column_of(batch.schema) is None:
        cells += [_text_cells(batch["key"]), _text_cells(batch["value"]), _header_cells(batch["headers"])]
        return _lines(cells, delimiter)

    headers, tombstones, rescued_values, rescued_errors = batch.columns[HEADERS:]
    tombstones = tombstones.fill_null(False)
    for column, kind in zip(batch.columns[USER_COLUMNS], declared.values(), strict=True):
        strings, is_text = _column_cells(column, kind)
        cells.append(_Cells(pc.if_else(tombstones, None, strings) if tombstones.true_count else strings, is_text))
    keys = list(map(json_value, typed_keys(pa.Table.from_batches([batch]), declared)))
    cells += [_json_cells(keys), _header_cells(headers), _cast_cells(tombstones)]
    return _lines([*cells, _text_cells(rescued_values), _text_cells(rescued_errors)], delimiter)


def table_csv_lines(table: pa.Table, delimiter: str) -> bytes:
    """Works like `csv_lines` for a table whose columns have their declared types."""
    declared = {}
    if key_column_of(table.schema) is not None:
        for index in range(table.num_columns)[USER_COLUMNS]:
            field = table.field(index)
            declared[field.name] = kind = declared_type(field)
            table = table.set_column(index, field.name, column_to_storage(table.column(index), kind))
    return b"".join(csv_lines(batch, declared, delimiter) for batch in table.to_batches() if batch.num_rows)


def _time_cells(timestamps: pa.Array) -> _Cells:
    """Returns the times of the records in the form of a timestamp column. The records of a batch often share a time."""
    encoded = timestamps.dictionary_encode()
    return _Cells(_json_cells(json_values(encoded.dictionary), has_text=False).strings.take(encoded.indices))


def _column_cells(column: pa.Array, kind: ColumnType) -> _Cells:
    has_text = is_text_or_bytes(kind.storage)
    if has_text and not kind.extension:
        return _text_cells(column)
    if pa.types.is_integer(kind.storage) and not kind.extension:
        return _cast_cells(column)
    return _json_cells([row[kind.field.name] for row in JsonRows([kind]).write([column])], has_text)


def _cast_cells(column: pa.Array) -> _Cells:
    return _Cells(column.cast(pa.string()))


def _text_cells(column: pa.Array) -> _Cells:
    try:
        return _Cells(column.cast(pa.string()), is_text=True)
    except pa.ArrowInvalid:  # Some bytes are not UTF-8.
        return _json_cells([None if value is None else bytes_to_json(value) for value in column.to_pylist()])


def _header_cells(headers: pa.Array) -> _Cells:
    if headers.null_count == len(headers):
        return _Cells(pa.repeat("[]", len(headers)))
    return _json_cells(list(map(json_headers, headers.to_pylist())), has_text=False)


def _json_cells(values: Sequence[Any], has_text: bool = True) -> _Cells:
    """Converts values in their JSON form. Without `has_text`, the strings are decimals, times or the like."""
    strings = [value if value is None or type(value) is str else encode_json(value) for value in values]
    return _Cells(pa.array(strings, pa.string()), has_text and [type(value) is str for value in values])


def _lines(columns: Sequence[_Cells], delimiter: str) -> bytes:
    """Puts an apostrophe before each formula, and joins the cells as RFC 4180 describes."""
    rows = len(columns[0].strings)
    # Arrow compiles a pattern in each call, which would dominate for a topic with many columns.
    cells = pa.concat_arrays([column.strings for column in columns])
    is_text = np.concatenate([np.full(rows, column.is_text, bool) for column in columns])
    is_formula = pc.and_(pa.array(is_text), pc.match_substring_regex(cells, _FORMULA))
    if is_formula.true_count:
        cells = pc.if_else(is_formula, pc.binary_join_element_wise("'", cells, ""), cells)
    needs_quotes = pc.match_substring_regex(cells, _NEEDS_QUOTES)
    if needs_quotes.true_count:
        cells = pc.replace_substring_regex(cells, _INNER_FORMULAS[delimiter], r"\1'\2")
        quoted = pc.binary_join_element_wise('"', pc.replace_substring(cells, '"', '""'), '"', "")
        cells = pc.if_else(needs_quotes, quoted, cells)
    fields = [cells.slice(index * rows, rows) for index in range(len(columns))]
    lines = pc.binary_join_element_wise(*fields, delimiter, null_handling="replace")
    return b"\r\n".join([*lines.cast(pa.binary()).to_pylist(), b""])
