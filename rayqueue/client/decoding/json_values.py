"""Decodes JSON values, with or without a JSON Schema.

JSON names its fields, so `JsonReader` converts each value directly to the columns of its event type, by the rules of
`json_columns`. A JSON Schema only contributes columns. The values are not validated against it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from functools import partial
from itertools import chain
from typing import Any

import msgspec
import pyarrow as pa

from rayqueue.client.conversion.schema_inference import observed_type
from rayqueue.client.decoding.columns import (
    UNSIGNED_JSON_COLUMN,
    VALUE,
    Column,
    Kind,
    merge,
    struct_array,
)
from rayqueue.client.decoding.event_types import has_alternatives
from rayqueue.client.decoding.writers import MAX_DECODED_BYTES
from rayqueue.common.format.json.json_columns import InvalidJson, JsonRows
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.errors import RecordTooLarge

# The columns for integers in the order in which they widen, each with the values that it holds.
INTEGER_COLUMNS = (
    (Column.leaf(pa.int64()), range(-(2**63), 2**63)),
    (UNSIGNED_JSON_COLUMN, range(2**64)),
    (Column.leaf(pa.decimal128(38, 0)), range(1 - 10**38, 10**38)),
)
# The alternatives that can hold a parsed value, the best one first. `event_types` gives them their names.
_ALTERNATIVES = {
    type(None): (),
    bool: ("as_bool", "as_json"),
    int: ("as_int", "as_uint64", "as_decimal128_38_0", "as_float", "as_json"),
    float: ("as_float", "as_json"),
    Decimal: ("as_float", "as_json"),
    str: ("as_string", "as_json"),
    list: ("as_list", "as_json"),
    dict: ("as_struct", "as_map_of_string", "as_json"),
}


class JsonReader:
    """Converts JSON objects to one set of columns.

    Args:
        row: The columns.
        is_chosen: Whether the user has chosen the columns. The reader then drops the fields that they lack, and reads
            strings as numbers. Otherwise both make a value invalid.
    """

    def __init__(self, row: Column, is_chosen: bool) -> None:
        self.row = row
        self._rows = JsonRows([ColumnType(field) for field in row.type], parses_text=is_chosen)
        self._hook = partial(_prepare, row, is_chosen) if is_chosen or has_alternatives(row) else None

    def read(self, texts: list[bytes]) -> pa.Array | None:
        """Returns the values as a struct array, or None if one of them does not fit."""
        try:
            columns = self._rows.read(texts, self._hook, MAX_DECODED_BYTES, find_first=False)
        except InvalidJson, RecordTooLarge:
            return None
        return struct_array(self.row, len(texts), columns)

    def read_leniently(self, texts: list[bytes]) -> tuple[pa.Array, dict[int, str]]:
        """Returns the fields that fit, and the reason for each position from which something was left out.

        Raises:
            ValueError: The values would take too much memory.
        """
        try:
            columns, reasons = self._rows.read_leniently(texts, self._hook, MAX_DECODED_BYTES)
        except RecordTooLarge as error:
            raise ValueError(str(error)) from error
        return struct_array(self.row, len(texts), columns), reasons


def _prepare(column: Column, drops_unknown: bool, index: int, value: Any) -> Any:
    """Drops the unknown fields of a parsed value in place, and selects the alternatives that no schema declares."""
    if column.kind is Kind.ALTERNATIVES:
        alternatives = {child.name: child for child in column.children}
        is_large = type(value) is int and value >= 2**63
        for name in _ALTERNATIVES[type(value)][1 if is_large else 0 :]:
            if name in alternatives:
                return {name: _prepare(alternatives[name], drops_unknown, index, value)}
    elif column.kind is Kind.STRUCT and type(value) is dict:
        for name in value.keys() - column.storage.names if drops_unknown else ():
            del value[name]
        for child in column.children:
            if child.children and child.name in value:
                value[child.name] = _prepare(child, drops_unknown, index, value[child.name])
    elif (column.kind, type(value)) in ((Kind.LIST, list), (Kind.MAP, dict)) and column.children[-1].children:
        for position in value if type(value) is dict else range(len(value)):
            value[position] = _prepare(column.children[-1], drops_unknown, index, value[position])
    return value


def as_object(text: bytes) -> bytes:
    """Returns an object with a JSON value as its one field. Invalid text could add fields, so it stays as it is."""
    try:
        return msgspec.json.encode({VALUE: msgspec.json.decode(text, type=msgspec.Raw)})
    except ValueError, RecursionError:
        return text


def grow_columns(row: Column, texts: list[bytes]) -> Column:
    """Returns columns that also have the fields of some JSON objects, and whose integers are wide enough for them."""
    observed = replace(Column.from_type(observed_type(texts)), is_wrapper=row.is_wrapper)
    # The second merge keeps the existing type of a column if the new values conflict with it.
    row = merge(merge(row, observed), row)
    values = []
    for text in texts:
        with suppress(ValueError, RecursionError):  # `JsonReader` reports such a text.
            values.append(msgspec.json.decode(text))
    return _widen_integers(row, values)


def _widen_integers(column: Column, values: list[Any]) -> Column:
    if column.kind is Kind.LEAF:
        integers = [value for value in values if type(value) is int]
        if not integers or not pa.types.is_integer(column.type):
            return column
        wider = column_for_integers(min(integers), max(integers), narrowest=column.type)
        return column if wider is None or wider.type == column.type else wider.named(column.name)
    objects = [value for value in values if type(value) is dict]
    if column.kind is Kind.LIST:
        items = list(chain.from_iterable(value for value in values if type(value) is list))
        return replace(column, children=(_widen_integers(column.children[0], items),))
    if column.kind is Kind.MAP:
        items = list(chain.from_iterable(map(dict.values, objects)))
        return replace(column, children=(column.children[0], _widen_integers(column.children[1], items)))
    by_name: dict[str, list[Any]] = {}
    for name, value in chain.from_iterable(map(dict.items, objects)):
        by_name.setdefault(name, []).append(value)
    children = [_widen_integers(child, by_name.get(child.name, [])) for child in column.children]
    return replace(column, children=tuple(children))


def column_for_integers(lowest: int, highest: int, narrowest: pa.DataType | None = None) -> Column | None:
    """Returns the first column from the type `narrowest` on that holds a range of integers, or None."""
    candidates = INTEGER_COLUMNS[1:] if narrowest == pa.uint64() else INTEGER_COLUMNS
    return next((column for column, held in candidates if lowest in held and highest in held), None)
