"""Lossless conversion of Python values, Arrow columns and tables to a topic's schema.

One rule applies throughout: a value is read back equal to what was written, or the conversion raises an error. Arrow's
own conversions do not follow that rule. `pa.array` truncates 1.5 in an integer column, drops microseconds in a column
of milliseconds, ignores unknown struct fields, and interprets a naive `datetime` as UTC. A "safe" cast rounds floats,
drops the time of day from a timestamp, and parses text as numbers.

There are two exceptions. The numbers in a row are rounded to fit a float32 or float16 column, because Python has no
such types. The `timestamp` column of a record is rounded down to milliseconds, as in Kafka.
"""

from __future__ import annotations

import json
import math
import pickle
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, MappingView, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Context, Decimal
from fractions import Fraction
from functools import lru_cache, partial
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.client.arguments import aware_datetime
from rayqueue.client.conversion.tensors import (
    copy_items,
    items_from_numpy,
    join_lists,
    join_tensors,
    list_levels,
)
from rayqueue.format.json.json_columns import is_json
from rayqueue.format.schema.column_types import (
    UUID,
    ColumnType,
    flatten,
    is_list,
)

# The exceptions with which Arrow and the converters of this module reject a value.
CONVERSION_ERRORS = (pa.ArrowException, TypeError, ValueError, OverflowError)

_Converter = Callable[[Any], Any]

_MICROSECONDS_PER_UNIT = {"s": 1_000_000, "ms": 1000, "us": 1, "ns": 1}
_UNITS_PER_DAY = {"s": 86_400, "ms": 86_400 * 10**3, "us": 86_400 * 10**6, "ns": 86_400 * 10**9}
# The smallest magnitude that is rounded to infinity.
OVERFLOW_THRESHOLDS = {pa.float16(): 2.0**16 - 2.0**4, pa.float32(): 2.0**128 - 2.0**103}
BOOL8 = "arrow.bool8"


class Encoded(NamedTuple):
    """A value that is already an Arrow array with one row, because `pa.array` would visit each of its items."""

    row: pa.Array


def exact_array(values: Sequence[Any], kind: pa.DataType | ColumnType | None) -> pa.Array:
    """Converts Python values to an Arrow array without changing any of them.

    Args:
        values: The values. None is null. A map is a dict or a list of pairs. A list or a tensor is a NumPy array or
            nested lists. In a timestamp column with a time zone, a naive `datetime` is in local time and a naive
            `pandas.Timestamp` is in UTC.
        kind: The storage type of the array, the declared type of its column, or None to let Arrow infer the type.

    Returns:
        An array of the storage type.

    Raises:
        Exception: One of `CONVERSION_ERRORS`, if a value does not fit the type or would change.
    """
    if kind is None:
        return pa.array(values)
    column = kind if isinstance(kind, ColumnType) else plain_column(kind)
    convert = converter_for(column)
    if convert is not None:
        values = [None if value is None else convert(value) for value in values]
    return build_array(values, column.storage)


@lru_cache(maxsize=1024)
def plain_column(kind: pa.DataType) -> ColumnType:
    return ColumnType(pa.field("", kind))


def _has_encoded(values: Iterable[Any]) -> bool:
    return Encoded in map(type, values)


def build_array(values: Sequence[Any], kind: pa.DataType) -> pa.Array:
    """Returns the array for the results of a converter."""
    if not kind.num_fields or not _has_encoded(values):
        return pa.array(values, kind)
    parts = []
    for is_encoded, group in groupby(values, lambda value: type(value) is Encoded):
        run = list(group)
        parts += [value.row for value in run] if is_encoded else [pa.array(run, kind)]
    return parts[0] if len(parts) == 1 else pa.concat_arrays(parts)


@lru_cache(maxsize=4096)
def converter_for(column: ColumnType) -> _Converter | None:
    """Returns a function that checks and prepares a non-null value for `build_array`, or None if none is needed."""
    types = pa.types
    kind = column.storage
    if column.tensor is not None:
        return partial(_to_tensor, column)
    if column.is_pickled:
        return _to_pickle
    if column.is_json:
        return _to_json_text
    if column.extension == UUID:
        return lambda value: value.bytes if isinstance(value, uuid.UUID) else value
    if column.extension == BOOL8 and kind == pa.int8():
        return lambda value: int(value) if isinstance(value, (bool, np.bool_)) else _to_integer(value)
    if types.is_integer(kind):
        return _to_integer
    if kind in OVERFLOW_THRESHOLDS:
        return partial(_to_narrow_float, OVERFLOW_THRESHOLDS[kind])
    if types.is_decimal(kind):
        return partial(_to_decimal, Decimal(f"1e{-kind.scale}"), Context(prec=kind.precision, traps=[]))
    if types.is_timestamp(kind):
        return partial(_to_timestamp, kind)
    if types.is_date(kind):
        return _to_date
    if types.is_time(kind) or types.is_duration(kind):
        return partial(_to_time_or_duration, kind)
    if is_list(kind):
        return partial(_to_list, kind, converter_for(column.children[0]), list_levels(column.children[0]))
    if types.is_struct(kind):
        return partial(_to_struct, kind, {child.field.name: converter_for(child) for child in column.children})
    if types.is_map(kind):
        return partial(_to_map, kind, *map(converter_for, column.children[0].children))
    return None


def convert_value(convert: _Converter | None, value: Any) -> Any:
    return value if value is None or convert is None else convert(value)


def _to_integer(value: Any) -> Any:
    if type(value) is not int and isinstance(value, (float, np.floating, Decimal, Fraction)):
        if not math.isfinite(value) or value != int(value):
            raise ValueError(f"{value} is not an integer")
        return int(value)
    return value


def _to_narrow_float(threshold: float, value: Any) -> Any:
    if isinstance(value, (float, int, np.number)) and threshold <= abs(float(value)) < math.inf:
        raise ValueError(f"{value} is so large that it would become infinite")
    return value


def _to_decimal(step: Decimal, context: Context, value: Any) -> Any:
    """Arrow's own check fails far from the column's scale. For example, it converts 5e-45 to 0.00."""
    if not isinstance(value, Decimal):
        return value
    quantized = context.quantize(value, step)
    if quantized.is_nan() or quantized != value:
        raise ValueError(f"{value} does not fit into {context.prec} digits in steps of {step}")
    return quantized


def _to_timestamp(kind: pa.TimestampType, value: Any) -> Any:
    if isinstance(value, np.datetime64):
        return _numpy_time_to_integer(value, kind.unit)
    if not isinstance(value, datetime):
        return _to_integer(value)
    if value != value:  # This is pandas' NaT.
        return None
    _check_resolution(value, value.microsecond, getattr(value, "nanosecond", 0), kind.unit)
    if kind.tz is not None:
        return aware_datetime(value)
    if value.tzinfo is not None:
        raise ValueError(f"{value} has a time zone, but the column has none")
    return value


def _to_time_or_duration(kind: Any, value: Any) -> Any:
    if isinstance(value, np.timedelta64):
        return _numpy_time_to_integer(value, kind.unit)
    if isinstance(value, time):
        if value.tzinfo is not None:
            raise ValueError(f"{value} has a time zone, but the column has none")
        _check_resolution(value, value.microsecond, 0, kind.unit)
    elif isinstance(value, timedelta):
        _check_resolution(value, value.microseconds, getattr(value, "nanoseconds", 0), kind.unit)
    elif isinstance(value, pa.Scalar):
        return value  # Arrow accepts a scalar only if it has the column's type.
    elif pa.types.is_time(kind) and not 0 <= _to_integer(value) < _UNITS_PER_DAY[kind.unit]:
        raise ValueError(f"{value} {kind.unit} is not a time of day")
    return _to_integer(value)


def _check_resolution(value: Any, microseconds: int, nanoseconds: int, unit: str) -> None:
    if microseconds % _MICROSECONDS_PER_UNIT[unit] or (nanoseconds and unit != "ns"):
        raise ValueError(f"{value} must be rounded to the column's unit, {unit}")


def _numpy_time_to_integer(value: Any, unit: str) -> int | None:
    if np.isnat(value):
        return None
    try:
        converted = value.astype(f"{value.dtype.kind}8[{unit}]")
        is_exact = converted.astype(value.dtype) == value  # In older NumPy versions, only this reveals an overflow.
    except OverflowError:
        is_exact = False
    if not is_exact:
        raise ValueError(f"{value} cannot be represented in the column's unit, {unit}")
    return int(converted.astype(np.int64))


def _to_date(value: Any) -> Any:
    if isinstance(value, datetime):
        if value != value:
            return None
        if value.time() != time(0) or getattr(value, "nanosecond", 0) != 0:
            raise ValueError(f"{value} is not a date, because it has a time of day")
    elif not isinstance(value, date):
        _to_integer(value)
    return value


def _to_json_text(value: Any) -> str:
    """Returns the text for a JSON column. As in Arrow, a string is the JSON text itself and not a JSON string."""
    if not isinstance(value, str):
        return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    if not is_json(value):
        raise ValueError(f"{value!r:.60} is not JSON text; use json.dumps() to store a string")
    return value


def check_json_texts(array: pa.Array, column: ColumnType) -> None:
    """Raises `ValueError` if a JSON field at any depth of a storage array has a text that is not JSON."""
    if column.is_json:
        for text in array.drop_null().to_pylist():
            _to_json_text(text)
    elif column.children and column.has_extension:
        for child, values in zip(column.children, flatten(array), strict=True):
            check_json_texts(values, child)


def _to_pickle(value: Any) -> bytes:
    try:
        return pickle.dumps(value)
    except Exception as error:  # The `__reduce__` method of an object can raise anything.
        raise TypeError(f"pickling raised {error!r}") from error


def _to_tensor(column: ColumnType, value: Any) -> Encoded:
    tensor = column.tensor
    assert tensor is not None
    if isinstance(value, np.ma.MaskedArray):  # NumPy would drop the mask.
        value = value.tolist()
    # With the dtype `object`, NumPy does not round the numbers of a list to a common type.
    array = np.array(value, object) if isinstance(value, (list, tuple)) else np.asarray(value)
    items = items_from_numpy(array, tensor.item_type)
    if tensor.dtype.kind == "U":
        if (array.astype(tensor.dtype) != array.astype(object)).any():
            raise ValueError(f"expected strings of at most {tensor.dtype.itemsize // 4} characters")
        items = copy_items(array, tensor.item_type, tensor.dtype)
    elif array.dtype == tensor.dtype and array.dtype.kind in "mM":
        items = copy_items(array, tensor.item_type, tensor.dtype)
    elif items is None:
        items = exact_array(list(array.flat) if array.dtype.kind in "mM" else array.ravel().tolist(), tensor.item_type)
    row = join_tensors(items, np.array([array.shape], np.int64), column)
    if items.null_count or not len(items):  # The dimensions of an empty array can be too large.
        tensor.split(row)
    return Encoded(row)


def _to_list(kind: pa.DataType, convert: _Converter | None, levels: list[ColumnType], values: Any) -> Any:
    """Converts a list. `levels` is the item type, followed by its own item types if it is a list."""
    if type(values) is not list:
        if isinstance(values, (str, bytes, Mapping)):
            raise TypeError(f"expected a list, not {type(values).__name__}")
        if isinstance(values, np.ma.MaskedArray):  # Arrow would ignore the mask.
            values = values.tolist()
        elif isinstance(values, np.ndarray):
            is_plain = values.ndim == len(levels) and not levels[-1].extension
            if is_plain and (items := items_from_numpy(values, levels[-1].storage)) is not None:
                return Encoded(join_lists(items, np.array([values.shape], np.int64), kind))
            if kind.value_type in OVERFLOW_THRESHOLDS:
                values = values.tolist()
    if convert is None or _fits_narrow_floats(values, levels[0]):
        return values
    converted = [convert_value(convert, value) for value in values]
    if not (levels[0].children and _has_encoded(converted)):
        return converted
    return Encoded(join_lists(build_array(converted, kind.value_type), np.array([[len(converted)]]), kind))


def _fits_narrow_floats(values: Any, item: ColumnType) -> bool:
    """Checks the norm of a list of float32 or float16 values, because checking each value of an embedding is slow."""
    threshold = OVERFLOW_THRESHOLDS.get(item.storage)
    try:
        return threshold is not None and isinstance(values, (list, tuple)) and math.hypot(*values) < threshold
    except TypeError:  # The list contains a null, or a value that the item's converter rejects.
        return False


def _to_struct(kind: pa.StructType, converters: dict[str, _Converter | None], value: Any) -> Any:
    pairs = _pairs(value)
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a field occurs twice")
    unknown = fields.keys() - converters.keys()
    if unknown:
        raise ValueError(f"the struct has no field {min(map(str, unknown))!r}")
    fields = {name: convert_value(converters[name], item) for name, item in fields.items()}
    if not _has_encoded(fields.values()):
        return fields
    return Encoded(_build_struct([[fields.get(field.name)] for field in kind], kind))


def _to_map(kind: pa.MapType, convert_key: _Converter | None, convert_item: _Converter | None, value: Any) -> Any:
    pairs = [(convert_value(convert_key, key), convert_value(convert_item, item)) for key, item in _pairs(value)]
    if not any(map(_has_encoded, pairs)):
        return pairs
    if any(key is None for key, _ in pairs):
        raise ValueError("the key of a map cannot be None")
    entries = _build_struct(list(zip(*pairs, strict=True)), kind.field(0).type)
    offsets = pa.py_buffer(np.array([0, len(pairs)], np.int32))
    return Encoded(pa.Array.from_buffers(kind, 1, [None, offsets], children=[entries]))


def _build_struct(columns: Sequence[Sequence[Any]], kind: pa.StructType) -> pa.Array:
    children = [build_array(values, field.type) for values, field in zip(columns, kind, strict=True)]
    return pa.Array.from_buffers(kind, len(children[0]), [None], children=children)


def _pairs(value: Any) -> Any:
    if isinstance(value, Mapping):
        return value.items()
    if getattr(value, "dtype", None) == np.object_ or isinstance(value, (Iterator, MappingView)):
        value = list(value)
    if not isinstance(value, (list, tuple)):
        raise TypeError(f"expected a dict or a list of pairs, not {type(value).__name__}")
    for pair in value:
        if not isinstance(pair, (tuple, list)) or len(pair) != 2:
            raise TypeError(f"{pair!r} is not a key-value pair")
    return value
