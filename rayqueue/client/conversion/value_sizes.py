"""The stored size of a result of `converter_for`, which is known without an Arrow array for the usual values.

These functions reject nothing. They return None for a value that Arrow must check or that the caller can still change.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.common.format.schema.column_types import ColumnType, is_list, is_text_or_bytes
from rayqueue.common.format.schema.row_sizes import null_size, stored_size

# Returns the size of a value that is not None, in bytes. A boolean counts as one byte.
type Measure = Callable[[Any], int | None]

# The results of a fixed size, apart from Arrow's scalars.
FIXED_SIZE_CLASSES = (int, float, date, time, timedelta, Decimal)


def fixed_size(column: ColumnType) -> int | None:
    """Returns the size of each value among the `FIXED_SIZE_CLASSES`, or None if the column has other values."""
    types = pa.types
    kind = column.storage
    if types.is_decimal(kind):
        return int(kind.byte_width) if 0 <= kind.scale <= kind.precision else None
    is_number_or_time = types.is_primitive(kind) and not (types.is_null(kind) or types.is_interval(kind))
    return math.ceil(stored_size(kind)) if is_number_or_time else None


def size_of_null(column: ColumnType) -> int:
    return math.ceil(null_size(column.storage))


def measure_for(column: ColumnType) -> Measure:
    """Returns the function that measures the values of a column or a nested field."""
    kind = column.storage
    if (size := fixed_size(column)) is not None:
        return lambda value: size if isinstance(value, FIXED_SIZE_CLASSES) else None
    own_size = int(stored_size(kind))
    if pa.types.is_fixed_size_binary(kind):
        return lambda value: own_size if type(value) is bytes and len(value) == own_size else None
    if pa.types.is_string(kind) or pa.types.is_large_string(kind):
        return _text_measure(own_size)
    if is_text_or_bytes(kind):
        return lambda value: own_size + len(value) if type(value) is bytes else None
    if is_list(kind):
        return _list_measure(own_size, column.children[0])
    if pa.types.is_struct(kind):
        return _struct_measure(column.children)
    if pa.types.is_map(kind):
        return _map_measure(own_size, *column.children[0].children)
    return lambda value: None


def _text_measure(own_size: int) -> Measure:
    def measure(value: Any) -> int | None:
        if not isinstance(value, str):
            return None
        try:
            return own_size + len(value if value.isascii() else value.encode())
        except UnicodeEncodeError:  # UTF-8 cannot encode an unpaired surrogate.
            return None

    return measure


def _size_of_nested_null(field: ColumnType) -> int | None:
    return size_of_null(field) if field.field.nullable else None


def _list_measure(own_size: int, item: ColumnType) -> Measure:
    measure_item, null_item_size, item_size = measure_for(item), _size_of_nested_null(item), fixed_size(item)

    def measure(value: Any) -> int | None:
        if type(value) is not list:
            return own_size + value.nbytes if type(value) is np.ndarray else None
        if item_size is not None and {int, float, bool}.issuperset(map(type, value)):
            return own_size + item_size * len(value)
        total = own_size
        for one in value:
            if (size := null_item_size if one is None else measure_item(one)) is None:
                return None
            total += size
        return total

    return measure


def _struct_measure(children: list[ColumnType]) -> Measure:
    fields = [(child.field.name, measure_for(child), _size_of_nested_null(child)) for child in children]

    def measure(value: Any) -> int | None:
        if type(value) is not dict:
            return None
        total = 0
        for name, measure_field, null_field_size in fields:
            one = value.get(name)
            if (size := null_field_size if one is None else measure_field(one)) is None:
                return None
            total += size
        return total

    return measure


def _map_measure(own_size: int, key: ColumnType, item: ColumnType) -> Measure:
    measure_key, measure_item, null_item_size = measure_for(key), measure_for(item), _size_of_nested_null(item)

    def measure(value: Any) -> int | None:
        if type(value) is not list:
            return None
        total = own_size
        for name, one in value:
            key_size, item_size = measure_key(name), null_item_size if one is None else measure_item(one)
            if key_size is None or item_size is None:
                return None
            total += key_size + item_size
        return total

    return measure
