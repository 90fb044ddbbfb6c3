"""Conversion of Python values to the types of a topic. This module decides which values a type accepts.

A value is stored unchanged, or it is rejected. The only exception is that a float is rounded to fit a narrower float
type. Arrow's own conversion does not follow that rule. `pa.array` truncates 1.5 in an integer column, drops
microseconds in a column of milliseconds, and ignores unknown struct fields.

`casts` converts whole Arrow columns faster, and the extension's `RowWriter` converts the usual values of a row. Both
leave each case in which they have a doubt to this module. The page `docs/reference/values.md` states the rules for
users.
"""

# Decision: In a nullable float column of a DataFrame or a NumPy batch, NaN is written as null. In a column that is not
#   a float, NaN is null for every writer.
# Reason: Both libraries use NaN for a missing float, and missing values are far more common than computed NaNs. A
#   stored NaN would spoil every sum over the column.
# Rejected: Masked arrays, whose mask most libraries drop without an error.
#
# Decision: A date or a time becomes ISO 8601 text in a string column. Text is never parsed as a time, except in JSON.
# Reason: Readers of JSON and CSV parse the strings that look like times, while an inferred schema keeps them as
#   strings.
# Cost: The text can differ from that in the file, because the reader has dropped its form and its UTC offset.

from __future__ import annotations

import json
import math
import pickle
import sys
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, MappingView, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal
from enum import Enum
from fractions import Fraction
from functools import lru_cache, partial
from itertools import chain, groupby
from types import NoneType
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.client.arguments import aware_datetime
from rayqueue.client.conversion.decoding import PickledBytes
from rayqueue.client.conversion.foreign_tensors import as_numpy, is_tensor, is_tensor_type, nested_as_numpy
from rayqueue.client.conversion.integrity import TOO_DEEP, check_column, is_too_deep
from rayqueue.client.conversion.local_time import check_is_one_instant
from rayqueue.client.conversion.rejections import (
    ADD_COLUMN,
    CONVERSION_ERRORS,
    RejectedValue,
    TimeInWrongUnit,
    UnfitValue,
    at_position,
    inside_field,
)
from rayqueue.client.conversion.tensors import (
    copy_items,
    exact_integer_limit,
    items_from_numpy,
    join_lists,
    join_tensors,
    list_levels,
    wrong_shape,
)
from rayqueue.common.format.json.json_columns import is_json
from rayqueue.common.format.schema.column_types import (
    UUID,
    ColumnType,
    format_type,
    is_list,
    is_text_or_bytes,
    numpy_dtype,
)
from rayqueue.common.format.schema.unix_times import find_wrong_unit
from rayqueue.common.util.instance_values import unpack_instance

_Converter = Callable[[Any], Any]

_NANOSECONDS_PER_UNIT = {"D": 86_400 * 10**9, "s": 10**9, "ms": 10**6, "us": 1000, "ns": 1}
# Every unit can represent these years and durations, because nanoseconds in 64 bits cover them.
_FIRST_USUAL_YEAR, _LAST_USUAL_YEAR = 1678, 2261
_MAX_USUAL_DAYS = 100_000
_MAX_USUAL_NANOSECONDS = _MAX_USUAL_DAYS * _NANOSECONDS_PER_UNIT["D"]
_UNITS_PER_DAY = {"s": 86_400, "ms": 86_400 * 10**3, "us": 86_400 * 10**6, "ns": 86_400 * 10**9}
# The smallest magnitude that is rounded to infinity.
_OVERFLOW_THRESHOLDS = {pa.float16(): 2.0**16 - 2.0**4, pa.float32(): 2.0**128 - 2.0**103}
BOOL8 = "arrow.bool8"
# A value up to this size may be copied once more, which takes less time than creating an Arrow array for it.
MAX_SMALL_BYTES = 64 << 10
# For a shorter list, converting each item is faster than a check of the whole list.
_MIN_BULK_ITEMS = 8
_MAX_CACHED_CLASSES = 32
_ARROW_CLASSES = (pa.Scalar, pa.Array, pa.ChunkedArray)
# The classes of `pandas.NA`, `pandas.NaT` and `numpy.ma.masked`. Importing pandas would take a second.
_NULL_CLASS_NAMES = frozenset({"NAType", "NaTType", "MaskedConstant"})

_NUMPY_INTEGERS = frozenset(np.dtype(code).type for code in np.typecodes["AllInteger"])
_NUMBER_CLASSES = (int, float, np.integer, np.floating, Decimal, Fraction)
_FALSE_INTEGER_CLASSES = (bool, np.timedelta64)  # Both are subclasses of an integer type.
_FLOAT_CLASSES = (float, np.floating)
_TEXT_OR_BYTES = (str, bytes, bytearray, memoryview)
_NOT_A_TIME = -(2**63)

_WIDEN = "Correct the value, or write it to a column with a wider type."
_ROUND = "Round the value, or write it to a column with a more precise type."


class Encoded(NamedTuple):
    """A value that is already an Arrow array with one row, because `pa.array` would visit each of its items.

    Attributes:
        has_only_numbers: Whether the row is a flat list without nulls, in which `check_values` could find no fault.
    """

    row: pa.Array
    has_only_numbers: bool = False


def exact_array(values: Sequence[Any], kind: pa.DataType | ColumnType) -> pa.Array:
    """Converts Python values to an Arrow array without changing any of them.

    Args:
        values: The values. None is null. A map is a dict or a list of pairs. A list or a tensor is a NumPy array or
            nested lists. In a timestamp column with a time zone, a naive `datetime` is in local time, and a naive
            `pandas.Timestamp` is rejected unless that is UTC.
        kind: The storage type of the array, or the declared type of its column.

    Returns:
        An array of the storage type.

    Raises:
        RejectedValue: A value does not fit the type or would change.
    """
    column = kind if isinstance(kind, ColumnType) else plain_column(kind)
    try:
        if (lists := _join_numpy_rows(values, column)) is not None:
            return lists
        return build_array(_convert_all(column, values), column.storage)
    except CONVERSION_ERRORS as error:
        cause = error
    # The conversion does not track its position, so that valid values cost less. A search finds the innermost value.
    if len(values) > 1:
        exact_array(values[: len(values) // 2], column)
        with at_position(len(values) // 2):
            exact_array(values[len(values) // 2 :], column)
    for name, child, items in nested_values(values[0], column):
        with inside_field(name), at_position(0, is_nested=True):
            exact_array(items, child)
    try:
        converter_for(column)(values[0])  # Its reason is clearer than that of Arrow.
    except CONVERSION_ERRORS as error:
        cause = error
    raise RejectedValue(values[0], column, cause) from cause


def _join_numpy_rows(values: Sequence[Any], column: ColumnType) -> pa.Array | None:
    """Converts rows that are all NumPy vectors of one dtype in one step. It returns None for any other rows."""
    if len(values) and is_tensor(values[0]) and not column.is_pickled:
        values = list(map(as_numpy, values))
    if not is_list(column.storage) or column.has_extension or set(map(type, values)) != {np.ndarray}:
        return None
    if {(value.ndim, value.dtype) for value in values} != {(1, values[0].dtype)}:
        return None
    items = items_from_numpy(np.concatenate(values), column.storage.value_type)
    if items is None:
        return None
    return join_lists(items, np.array([value.shape for value in values], np.int64), column.storage)


def nested_values(value: Any, column: ColumnType) -> Iterator[tuple[str, ColumnType, list[Any]]]:
    """Yields the name, the type and the values of each field inside a value. Only a struct's fields have a name."""
    if column.extension:
        return
    is_sequence = isinstance(value, (list, tuple)) or (isinstance(value, np.ndarray) and value.ndim > 0)
    if is_list(column.storage) and is_sequence:
        yield "", column.children[0], list(value)
    elif pa.types.is_struct(column.storage) and isinstance(fields := unpack_instance(value), Mapping):
        for child in column.children:
            yield child.field.name, child, [fields.get(child.field.name)]
    elif pa.types.is_map(column.storage) and isinstance(value, Mapping):
        key, item = column.children[0].children
        yield "", key, list(value.keys())
        yield "", item, list(value.values())
    elif pa.types.is_map(column.storage) and is_sequence:
        pairs = [pair for pair in value if isinstance(pair, (list, tuple)) and len(pair) == 2]
        for position, child in enumerate(column.children[0].children):
            yield "", child, [pair[position] for pair in pairs]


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


def _convert_all(column: ColumnType, values: Sequence[Any]) -> Sequence[Any]:
    """Applies `converter_for` to each value, unless none of them needs it."""
    if _need_no_conversion(values, column):
        return values
    converters = converters_for(column)
    return [converters[type(value)](value) for value in values]


def _need_no_conversion(values: Sequence[Any], column: ColumnType) -> bool:
    """Returns whether `pa.array` stores each value as the converter would, or rejects it as the converter would.

    It examines one level of all values at a time, which is many times faster than a call of the converter for each.
    """
    types = pa.types
    kind = column.storage
    classes = set(map(type, values))
    if NoneType in classes:
        classes.remove(NoneType)
        values = [value for value in values if value is not None]
    if not classes:
        return True
    if column.extension:
        return False
    if types.is_integer(kind):
        return classes == {int}
    if is_text_or_bytes(kind):
        return classes <= {str, bytes}
    if types.is_float64(kind) and classes == {float}:
        return True
    if types.is_float64(kind) or types.is_float32(kind):
        # No value is larger than the norm. Smaller values neither overflow nor lose the digits of an integer.
        return classes <= {int, float} and math.hypot(*values) < exact_integer_limit(numpy_dtype(kind))
    if types.is_boolean(kind):
        return classes == {bool}
    if types.is_date(kind):
        return classes == {date}
    if types.is_timestamp(kind) and kind.unit == "us" and classes == {datetime}:
        return {value.tzinfo is None for value in values} == {kind.tz is None}
    if is_list(kind) and classes == {list}:
        return _need_no_conversion(list(chain.from_iterable(values)), column.children[0])
    if types.is_struct(kind) and classes == {dict}:
        fields = {child.field.name: child for child in column.children}
        if not fields.keys() >= set().union(*values):
            return False
        return all(_need_no_conversion([one.get(name) for one in values], fields[name]) for name in fields)
    return False


@lru_cache(maxsize=4096)
def converter_for(column: ColumnType) -> _Converter:
    """Returns the function that checks a value and prepares it for `build_array`. It returns None for a null.

    A number, a time or a NumPy array in the result fits its type, and no list, dict or array belongs to the caller.
    Arrow still rejects invalid text and bytes of the wrong length, and `check_values` a null in a required field.
    """
    converters = converters_for(column)
    return lambda value: converters[type(value)](value)


class Converters(dict[type, _Converter]):
    """The converter of a column for each class of values, so that a class is examined once and not for each value."""

    def __init__(self, column: ColumnType) -> None:
        self._column = column
        self._convert = _to_pickle if column.is_pickled else _converter_of_present_values(column)

    def __missing__(self, kind: Any) -> _Converter:
        if len(self) >= _MAX_CACHED_CLASSES:  # A program can create any number of classes.
            self.clear()
        converter = self[kind] = self._choose(kind)
        return converter

    def _choose(self, kind: Any) -> _Converter:
        convert = self._convert
        if self._column.is_pickled:
            return convert
        if is_tensor_type(kind):
            return lambda tensor: self._convert_any(as_numpy(tensor))
        if issubclass(kind, Enum):
            return lambda member: self._convert_any(member.value)
        if kind is NoneType or kind.__name__ in _NULL_CLASS_NAMES:
            return lambda null: None
        if issubclass(kind, _ARROW_CLASSES):
            return self._convert_arrow
        if pa.types.is_floating(self._column.storage):
            return convert
        if issubclass(kind, _FLOAT_CLASSES):
            return lambda number: None if number != number else convert(number)
        if issubclass(kind, (np.datetime64, np.timedelta64)):
            return lambda moment: None if _steps_of(moment) == _NOT_A_TIME else convert(moment)
        return convert

    def _convert_any(self, value: Any) -> Any:
        return self[type(value)](value)

    def _convert_arrow(self, value: Any) -> Any:
        if is_too_deep(value.type):
            raise UnfitValue(TOO_DEEP, "Flatten the value.")
        if isinstance(value, pa.Scalar):
            return _to_scalar(self._column, value) if value.is_valid else None
        check_column(value)
        return self._convert(value)


converters_for = lru_cache(maxsize=4096)(Converters)


def _converter_of_present_values(column: ColumnType) -> _Converter:
    types = pa.types
    kind = column.storage
    if column.tensor is not None:
        return partial(_to_tensor, column, _bulk_test(column.children[0]))
    if column.is_json:
        return _to_json_text
    if column.extension == UUID:
        return _to_uuid
    if column.extension == BOOL8 and kind == pa.int8():
        return _to_bool8
    if types.is_boolean(kind):
        return _to_boolean
    if types.is_integer(kind):
        return partial(_to_integer, integer_range(kind))
    if types.is_floating(kind):
        return partial(_to_float, numpy_dtype(kind), _OVERFLOW_THRESHOLDS.get(kind, math.inf))
    if types.is_decimal(kind):
        return partial(_to_decimal, Decimal(f"1e{-kind.scale}"), Context(prec=kind.precision, traps=[]))
    if types.is_string(kind) or types.is_large_string(kind):
        return _to_text
    if is_text_or_bytes(kind):
        return _to_bytes
    if types.is_timestamp(kind):
        return partial(_to_timestamp, kind, kind.unit, kind.tz is not None)
    if types.is_date(kind):
        return partial(_to_date, kind)
    if types.is_time(kind):
        return partial(_to_time, kind.unit)
    if types.is_duration(kind):
        return partial(_to_duration, kind, kind.unit)
    if is_list(kind):
        return _ListConverter(column).convert
    if types.is_struct(kind):
        converters = {child.field.name: converters_for(child) for child in column.children}
        return partial(_to_struct, kind, converters, any(child.children for child in column.children))
    if types.is_map(kind):
        return partial(_to_map, kind, *map(converters_for, column.children[0].children))
    if types.is_interval(kind):
        return _to_interval
    return _reject_for_null_type


def _wrong_class(expected: str) -> UnfitValue:
    return UnfitValue(f"the type needs {expected}", f"Convert the value to {expected} before you write it.")


def _to_scalar(column: ColumnType, value: pa.Scalar) -> Any:
    """Accepts an Arrow scalar of the storage type. Its Python value could be less precise."""
    if value.type != column.storage:
        raise UnfitValue(
            f"it has the type {format_type(value.type)}", "Cast the value, or write it to a column of its type."
        )
    if column.is_json:
        return _to_json_text(value.as_py())
    row = pa.repeat(value, 1)
    row.validate(full=True)
    return Encoded(row) if column.children else value


def _reject_for_null_type(value: Any) -> None:
    raise _wrong_class("None")


# Numbers


def integer_range(kind: pa.DataType) -> range:
    """Returns the values that an integer type, or the integers of a time type, can have."""
    if pa.types.is_unsigned_integer(kind):
        return range(2**kind.bit_width)
    return range(-(2 ** (kind.bit_width - 1)), 2 ** (kind.bit_width - 1))


def _to_boolean(value: Any) -> bool:
    if not isinstance(value, (bool, np.bool_)):
        raise _wrong_class("a bool")
    return bool(value)


def _to_bool8(value: Any) -> int:
    return int(value) if isinstance(value, (bool, np.bool_)) else _to_integer(range(-128, 128), value)


def _is_number(value: Any) -> bool:
    return isinstance(value, _NUMBER_CLASSES) and not isinstance(value, _FALSE_INTEGER_CLASSES)


def _to_integer(allowed: range, value: Any, expected: str = "an integer") -> int:
    if type(value) is not int and type(value) not in _NUMPY_INTEGERS:
        if isinstance(value, str):
            raise UnfitValue(f"the type needs {expected}", "Parse the text before you write it.")
        if not _is_number(value):
            raise _wrong_class(expected)
        if not math.isfinite(value) or value != int(value):
            raise UnfitValue("it is not an integer", _ROUND)
        _check_not_rounded(value)
    number = int(value)
    if not allowed.start <= number < allowed.stop:  # The operator `in` would divide large integers.
        raise UnfitValue(f"it is not between {allowed.start} and {allowed.stop - 1}", _WIDEN)
    return number


@lru_cache(maxsize=16)
def _exact_integer_limit(float_class: Any) -> int:
    return exact_integer_limit(np.asarray(float_class(0) if issubclass(float_class, np.floating) else 0.0).dtype)


def _check_not_rounded(value: Any) -> None:
    """Rejects a float that is so large that several integers are rounded to it."""
    kind: Any = type(value)
    if isinstance(value, _FLOAT_CLASSES) and abs(float(value)) >= _exact_integer_limit(kind):
        raise UnfitValue(
            "a float of this size may be a rounded integer",
            "pandas and NumPy turn integers into floats if one of them is missing. Read a file with pyarrow.csv or "
            "pyarrow.json, and not with pandas.read_json, which Ray Data also uses for lines=True. Pass "
            "types_mapper=pd.ArrowDtype to to_pandas, and batch_format='pyarrow' to map_batches.",
        )


def _to_float(dtype: np.dtype[Any], overflow_threshold: float, value: Any) -> Any:
    is_float = isinstance(value, _FLOAT_CLASSES)
    if not (is_float or _is_number(value)):
        raise _wrong_class("a number")
    number = float(value)
    if overflow_threshold <= abs(number) < math.inf:
        raise UnfitValue("it is so large that it would become infinite", _WIDEN)
    if not (is_float or _equals_float(value, dtype.type(number))):
        raise UnfitValue(
            "it would lose digits", "Convert the value to a float if you accept that, or use a wider type."
        )
    return np.float16(number) if dtype.itemsize == 2 else number  # Old versions of Arrow need NumPy's type for float16.


def _equals_float(value: Any, stored: Any) -> bool:
    if isinstance(value, (int, np.integer)):
        return int(stored) == int(value)
    return value in (float(stored), Decimal(str(stored)))  # A float equals the decimal that it prints as.


def _to_decimal(step: Decimal, context: Context, value: Any) -> Decimal:
    """Arrow's own check fails far from the column's scale. For example, it converts 5e-45 to 0.00."""
    number = value
    if not isinstance(value, Decimal):
        if not _is_number(value) or isinstance(value, Fraction):
            raise _wrong_class("a Decimal")
        _check_not_rounded(value)
        number = Decimal(str(value))
    quantized = context.quantize(number, step)
    if quantized.is_nan() or quantized != number:
        raise UnfitValue(f"it does not fit into {context.prec} digits in steps of {step}", _ROUND)
    return quantized


# Times


def _to_timestamp(kind: pa.TimestampType, unit: str, has_zone: bool, value: Any) -> Any:
    if not isinstance(value, datetime):
        if isinstance(value, np.datetime64):
            return _numpy_time_to_integer(value, unit)
        if type(value) is date and not has_zone:
            return _to_timestamp(kind, unit, has_zone, datetime.combine(value, time()))
        number = _to_integer(integer_range(kind), value, "a datetime")
        _check_unit(number, unit)
        return number
    is_subclass = type(value) is not datetime
    if is_subclass or unit in ("s", "ms"):
        _check_resolution(value.microsecond, getattr(value, "nanosecond", 0), unit)
    if not has_zone:
        _check_no_time_zone(value)
    is_usual = _FIRST_USUAL_YEAR <= value.year <= _LAST_USUAL_YEAR
    if is_subclass and hasattr(value, "to_datetime64"):  # Arrow misreads pandas outside the years 1 to 9999.
        if has_zone and value.tzinfo is None:
            check_is_one_instant(value)
        if is_usual:
            return value.value // _NANOSECONDS_PER_UNIT[unit]  # type: ignore[attr-defined]
        return _numpy_time_to_integer(value.to_datetime64(), unit)
    if has_zone and value.tzinfo is None:
        value = aware_datetime(value)
    elif has_zone and value.tzinfo is not UTC:
        value.utcoffset()  # A zone is the user's code, which must not fail later for a whole batch.
    return value if is_usual else _checked_by_arrow(value, kind)


def _checked_by_arrow(value: datetime | timedelta, kind: pa.DataType) -> datetime | timedelta:
    pa.array([value], kind)  # This rejects a time whose number of units exceeds 64 bits.
    return value


def _to_date(kind: pa.DataType, value: Any) -> Any:
    if isinstance(value, date) and not isinstance(value, datetime):
        return value
    units_per_day = 1 if pa.types.is_date32(kind) else _UNITS_PER_DAY["ms"]
    if isinstance(value, np.datetime64):
        return _to_integer(integer_range(kind), _numpy_time_to_integer(value, "D") * units_per_day)
    if isinstance(value, datetime):
        _check_no_time_zone(value)
        has_time_of_day = value.time() != time(0) or getattr(value, "nanosecond", 0) != 0
    else:
        value = _to_integer(integer_range(kind), value, "a date")
        if pa.types.is_date64(kind):
            _check_unit(value, "ms")
        has_time_of_day = value % units_per_day != 0
    if has_time_of_day:
        raise UnfitValue("it has a time of day", "Convert the value to a date, or write it to a timestamp column.")
    return _to_date(kind, value.to_datetime64()) if hasattr(value, "to_datetime64") else value


def _to_duration(kind: pa.DurationType, unit: str, value: Any) -> Any:
    if isinstance(value, np.timedelta64):
        return _numpy_time_to_integer(value, unit)
    if hasattr(value, "to_timedelta64"):  # Arrow misreads a duration of pandas that Python cannot represent.
        return _numpy_time_to_integer(value.to_timedelta64(), unit)
    if not isinstance(value, timedelta):
        return _to_integer(integer_range(kind), value, "a timedelta")
    _check_resolution(value.microseconds, 0, unit)
    return value if abs(value.days) <= _MAX_USUAL_DAYS else _checked_by_arrow(value, kind)


def _to_time(unit: str, value: Any) -> Any:
    if isinstance(value, np.timedelta64):
        value = _numpy_time_to_integer(value, unit)
    if not isinstance(value, time):
        return _to_integer(range(_UNITS_PER_DAY[unit]), value, "a time")
    _check_no_time_zone(value)
    _check_resolution(value.microsecond, 0, unit)
    return value


def _to_interval(value: Any) -> Any:
    """Arrow checks the parts. A list is accepted, because a Parquet export has an interval in that form."""
    if not isinstance(value, (list, tuple)):
        return value
    return tuple(_to_integer(integer_range(pa.int64()), part) for part in value)


def _check_unit(number: int, unit: str) -> None:
    if wrong := find_wrong_unit(number, unit):
        raise TimeInWrongUnit(wrong.reason, f"Multiply it by {wrong.factor}, or convert it to a datetime.")


def _check_no_time_zone(value: datetime | time) -> None:
    if value.tzinfo is not None:
        raise UnfitValue("it has a time zone", "Remove the time zone, or write the value to a column that has one.")


def _check_resolution(microseconds: int, nanoseconds: int, unit: str) -> None:
    if (1000 * microseconds + nanoseconds) % _NANOSECONDS_PER_UNIT[unit]:
        raise UnfitValue(f"it is more precise than the unit {unit}", _ROUND)


def _steps_of(value: Any) -> int:
    """Returns the number that a `datetime64` or a `timedelta64` stores."""
    return int.from_bytes(value.data, sys.byteorder, signed=True)


@lru_cache(maxsize=64)
def _nanoseconds_per_step(dtype: np.dtype[Any]) -> int:
    """Returns the length of a step of a NumPy time, or 0 for a rare unit such as months."""
    unit, multiple = np.datetime_data(dtype)
    return multiple * _NANOSECONDS_PER_UNIT.get(unit, 0)


def _numpy_time_to_integer(value: Any, unit: str) -> int:
    if step_ns := _nanoseconds_per_step(value.dtype):  # Python's integers are several times as fast as NumPy's casts.
        nanoseconds = _steps_of(value) * step_ns
        count, remainder = divmod(nanoseconds, _NANOSECONDS_PER_UNIT[unit])
        if not remainder and abs(nanoseconds) <= _MAX_USUAL_NANOSECONDS:
            return count
    try:
        converted = value.astype(f"{value.dtype.kind}8[{unit}]")
        is_exact = converted.astype(value.dtype) == value  # In older NumPy versions, only this reveals an overflow.
    except OverflowError:
        is_exact = False
    if not is_exact:
        raise UnfitValue(f"the unit {unit} cannot represent it", "Round the value, or use a column with its unit.")
    return int(converted.astype(np.int64))


def _to_iso_8601(value: date | time | np.datetime64) -> str:
    if isinstance(value, np.datetime64):
        # Python and pandas print the seconds always, and their fraction only if it is not zero.
        seconds = value.astype("M8[s]")
        has_whole_seconds = np.datetime_data(value.dtype)[0] != "D" and seconds == value
        return str(seconds if has_whole_seconds else value)
    return value.isoformat().replace("+00:00", "Z")


# Text and bytes


def _to_text(value: Any) -> Any:
    """Readers of JSON and CSV parse the strings that look like times, so a time becomes text again."""
    if isinstance(value, _TEXT_OR_BYTES):
        return value
    if isinstance(value, (date, time, np.datetime64)):
        return _to_iso_8601(value)
    if _is_number(value):  # Formatting the number would not restore a text such as "007".
        raise UnfitValue(
            "the type needs a str",
            "If the number comes from a file, read its column as text, as dtype=str does in pandas.read_csv.",
        )
    raise _wrong_class("a str")


def _to_bytes(value: Any) -> Any:
    if isinstance(value, uuid.UUID):
        return value.bytes
    if not isinstance(value, _TEXT_OR_BYTES):
        raise _wrong_class("bytes")
    return value


def _to_uuid(value: Any) -> Any:
    if isinstance(value, uuid.UUID):
        return value.bytes
    if not isinstance(value, (bytes, bytearray, memoryview)):
        raise _wrong_class("a UUID")
    return value


def _to_json_text(value: Any) -> str:
    """Returns the text for a JSON column. As in Arrow, a string is the JSON text itself and not a JSON string."""
    if not isinstance(value, str):
        return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_to_json_value)
    if not is_json(value):
        raise UnfitValue("it is not JSON text", "To store a string, pass it through json.dumps().")
    return value


def _to_json_value(value: Any) -> Any:
    """Converts the values that a reader of JSON can have made of a number, an array or a string."""
    value = as_numpy(value)
    if _is_missing(value):
        return None
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, msgspec.Struct):  # This keeps the tag that selects a class of a union.
        return msgspec.to_builtins(value, enc_hook=_to_json_value)
    if (fields := unpack_instance(value)) is not value:
        return fields
    if isinstance(value, (date, time, np.datetime64)):
        return _to_iso_8601(value)
    if isinstance(value, np.ndarray):
        return list(value) if value.ndim else value[()]
    if isinstance(value, (np.bool_, np.integer, np.floating)):
        return value.item()
    raise UnfitValue(f"JSON has no {type(value).__name__}", "Convert that part of the value to a str or a number.")


def _is_missing(value: Any) -> bool:
    """Returns whether a value is the marker of pandas, NumPy or Arrow for a missing value. NaN is a number."""
    if isinstance(value, (np.datetime64, np.timedelta64)):
        return bool(np.isnat(value))
    return type(value).__name__ in _NULL_CLASS_NAMES or (isinstance(value, pa.Scalar) and not value.is_valid)


def _to_pickle(value: Any) -> bytes | None:
    if value is None:
        return None
    if isinstance(value, PickledBytes):
        return bytes(value)
    try:
        return pickle.dumps(value)
    except Exception as error:  # The `__reduce__` method of an object can raise anything.
        raise TypeError(f"pickling raised {error!r}") from error


# Nested values


def _to_tensor(column: ColumnType, are_plain_numbers: Callable[[Any], bool], value: Any) -> Any:
    tensor = column.tensor
    assert tensor is not None
    if tensor.shape is not None and tensor.dtype.kind in "iuf" and tensor.axes == tuple(range(tensor.ndim)):
        if type(value) is list and (len(value),) == tensor.shape and are_plain_numbers(value):
            return list(value)
        is_array = type(value) is np.ndarray and value.shape == tensor.shape
        if is_array and (numbers := _to_numbers(value, column.storage, tensor.dtype)) is not None:
            return numbers
    value = _with_explicit_nulls(value)
    # With the dtype `object`, NumPy does not round the numbers of a list to a common type.
    array = np.array(nested_as_numpy(value), object) if isinstance(value, (list, tuple)) else np.asarray(value)
    if array.ndim != tensor.ndim:
        raise wrong_shape(f"expected {tensor.ndim} dimensions, not {array.ndim}")
    items = items_from_numpy(array, tensor.item_type)
    if tensor.dtype.kind == "U":
        if (array.astype(tensor.dtype) != array.astype(object)).any():
            raise ValueError(f"expected strings of at most {tensor.dtype.itemsize // 4} characters")
        items = copy_items(array, tensor.item_type, tensor.dtype)
    elif array.dtype == tensor.dtype and array.dtype.kind in "mM":
        items = copy_items(array, tensor.item_type, tensor.dtype)
    elif items is None:
        item = plain_column(tensor.item_type)
        items = build_array(_convert_all(item, list(array.flat)), item.storage)
    row = join_tensors(items, np.array([array.shape], np.int64), column)
    if items.null_count or not len(items):  # The dimensions of an empty array can be too large.
        tensor.split(row)
    return Encoded(row)


def _with_explicit_nulls(value: Any) -> Any:
    """Replaces the arrays that have a mask with lists, at any depth. NumPy would drop a mask, or turn it into NaN."""
    if isinstance(value, (list, tuple)):
        is_nested = len(value) > 0 and hasattr(value[0], "__len__")
        return list(map(_with_explicit_nulls, value)) if is_nested else value
    has_arrow_nulls = isinstance(value, (pa.Array, pa.ChunkedArray)) and value.null_count > 0
    has_pandas_nulls = hasattr(getattr(value, "dtype", None), "na_value") and np.any(value.isna())
    return value.tolist() if isinstance(value, np.ma.MaskedArray) or has_arrow_nulls or has_pandas_nulls else value


def _to_numbers(array: np.ndarray[Any, Any], kind: pa.DataType, dtype: np.dtype[Any]) -> Any:
    """Copies an array once, for a list of numbers with `dtype`. Returns None if each item needs its own conversion."""
    is_small = array.size * dtype.itemsize <= MAX_SMALL_BYTES
    if is_small and array.dtype == dtype:
        return array.flatten()
    if (items := items_from_numpy(array, kind.value_type)) is None:
        return None
    if is_small:
        return np.frombuffer(items.buffers()[1], dtype, array.size)
    return Encoded(join_lists(items, np.array([[array.size]], np.int64), kind), has_only_numbers=True)


def number_dtype(column: ColumnType) -> np.dtype[Any] | None:
    """Returns the dtype of the NumPy arrays that the converter of a list of numbers returns, and otherwise None."""
    if not is_list(column.storage) or column.children[0].extension:
        return None
    dtype = numpy_dtype(column.storage.value_type)
    return dtype if dtype.kind in "iuf" else None


def _bulk_test(item: ColumnType) -> Callable[[Any], bool]:
    """Returns a function that tests without a loop in Python whether all items are numbers that need no conversion."""
    kind = item.storage
    if pa.types.is_integer(kind) and not item.extension:
        allowed = integer_range(kind)
        return lambda values: set(map(type, values)) == {int} and min(values) in allowed and max(values) in allowed
    if (pa.types.is_float32(kind) or pa.types.is_float64(kind)) and not item.extension:
        threshold = _OVERFLOW_THRESHOLDS.get(kind, math.inf)
        return lambda values: set(map(type, values)) == {float} and math.hypot(*values) < threshold
    return lambda values: False


class _ListConverter:
    """Converts the values of a list type."""

    def __init__(self, column: ColumnType) -> None:
        (item,) = column.children
        self._kind = column.storage
        self._length: int | None = getattr(self._kind, "list_size", None)
        self._levels = list_levels(item)
        self._dtype = number_dtype(column)
        self._converters = converters_for(item)
        self._are_plain_numbers = _bulk_test(item)
        self._has_nested_items = bool(item.children)

    def convert(self, values: Any) -> Any:
        if type(values) is not list and type(values) is not tuple:
            if type(values) is np.ndarray and (converted := self._convert_array(values)) is not None:
                return converted
            is_table = hasattr(values, "columns")  # The items of a DataFrame are the labels of its columns.
            if is_table or isinstance(values, (str, bytes, Mapping)) or not isinstance(values, Iterable):
                raise _wrong_class("a list")
        items = list(values)
        if self._length not in (None, len(items)):
            raise _wrong_class(f"a list of {self._length} items")
        if len(items) >= _MIN_BULK_ITEMS and self._are_plain_numbers(items):
            return items
        converters = self._converters
        items = [converters[type(item)](item) for item in items]
        if not (self._has_nested_items and _has_encoded(items)):
            return items
        return Encoded(join_lists(build_array(items, self._kind.value_type), np.array([[len(items)]]), self._kind))

    def _convert_array(self, array: np.ndarray[Any, Any]) -> Any:
        """Returns None if each item needs its own conversion."""
        levels = self._levels
        if array.ndim != len(levels) or levels[-1].extension:
            return None
        if self._dtype is not None and self._length in (None, len(array)):
            return _to_numbers(array, self._kind, self._dtype)
        items = items_from_numpy(array, levels[-1].storage)
        return None if items is None else Encoded(join_lists(items, np.array([array.shape], np.int64), self._kind))


def unknown_field(name: str) -> UnfitValue:
    """Returns the reason for rejecting a value with a field that its struct does not have."""
    return UnfitValue(f"the struct has no field {name!r}", f"Omit the field, or {ADD_COLUMN}.")


def _to_struct(kind: pa.StructType, converters: dict[str, Converters], has_nested_fields: bool, value: Any) -> Any:
    fields = value
    if type(value) is not dict:
        pairs = _pairs(unpack_instance(value))
        fields = dict(pairs)
        if len(fields) < len(pairs):
            raise ValueError("a field occurs twice")
    if not fields.keys() <= converters.keys():
        raise unknown_field(min(map(str, fields.keys() - converters.keys())))
    fields = {name: converters[name][type(item)](item) for name, item in fields.items()}
    if not (has_nested_fields and _has_encoded(fields.values())):
        return fields
    return Encoded(_build_struct([[fields.get(field.name)] for field in kind], kind))


def _to_map(kind: pa.MapType, for_keys: Converters, for_items: Converters, value: Any) -> Any:
    pairs = [(for_keys[type(key)](key), for_items[type(item)](item)) for key, item in _pairs(value)]
    for key, _ in pairs:
        if key is None:
            raise ValueError("the key of a map cannot be null")
    if not _has_encoded(chain.from_iterable(pairs)):
        return pairs
    entries = _build_struct(list(zip(*pairs, strict=True)), kind.field(0).type)
    offsets = pa.py_buffer(np.array([0, len(pairs)], np.int32))
    return Encoded(pa.Array.from_buffers(kind, 1, [None, offsets], children=[entries]))


def _build_struct(columns: Sequence[Sequence[Any]], kind: pa.StructType) -> pa.Array:
    children = [build_array(values, field.type) for values, field in zip(columns, kind, strict=True)]
    return pa.Array.from_buffers(kind, len(children[0]), [None], children=children)


def _pairs(value: Any) -> Any:
    if isinstance(value, (dict, Mapping)):  # The first class is only for speed.
        return value.items()
    if getattr(value, "dtype", None) is not None or isinstance(value, (Iterator, MappingView)):
        value = list(value)
    if not isinstance(value, (list, tuple)):
        raise _wrong_class("a dict")
    for pair in map(as_numpy, value):
        if not isinstance(pair, (tuple, list, np.ndarray)) or len(pair) != 2:
            raise _wrong_class("a dict")
    return value
