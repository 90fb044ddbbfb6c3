"""Python values as Arrow columns, exactly: what would lose something on the way is refused.

`pa.array` alone cuts 1.5 to 1 in a column of integers, microseconds in a column of milliseconds, drops fields that a
struct does not have, and takes a datetime without a zone for UTC, where Python means local time.

The one thing that is rounded is a number in a column of float32 or float16: Python has no such floats.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Context, Decimal
from fractions import Fraction
from functools import lru_cache, partial
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.arguments import aware_datetime

Convert = Callable[[Any], Any]

_MICROS = {"s": 1_000_000, "ms": 1000, "us": 1, "ns": 1}  # microseconds of a unit
_DAY = {"s": 86_400, "ms": 86_400 * 10**3, "us": 86_400 * 10**6, "ns": 86_400 * 10**9}
_INFINITE_FROM = {pa.float16(): 2.0**16 - 2.0**4, pa.float32(): 2.0**128 - 2.0**103}


def exact_array(values: Sequence[Any], kind: pa.DataType | None) -> pa.Array:
    """Python values as a column.

    Args:
        values: None is null. A map is a dict or a list of pairs. A datetime without a zone is local time in a column of
            instants (a timestamp with a zone); pandas' Timestamp without one is UTC, as its `timestamp()` says.
        kind: the column's type; None: as Arrow guesses it.

    Raises:
        ArrowException, TypeError, ValueError, OverflowError: a value does not fit, or would lose something.
    """
    convert = None if kind is None else converter(kind)
    if convert is not None:
        values = [None if value is None else convert(value) for value in values]
    return pa.array(values, kind)


@lru_cache(maxsize=1024)
def converter(kind: pa.DataType) -> Convert | None:
    """What makes a value (not None) of a type fit for `pa.array`, or raises; None: nothing has to be done."""
    types = pa.types
    if types.is_integer(kind):
        return _whole
    if kind in _INFINITE_FROM:
        return partial(_narrow_float, _INFINITE_FROM[kind])
    if types.is_decimal(kind):
        return partial(_decimal, Decimal(f"1e{-kind.scale}"), Context(prec=kind.precision, traps=[]))
    if types.is_timestamp(kind):
        return lambda value: _timestamp(value, kind)
    if types.is_date(kind):
        return _date
    if types.is_time(kind) or types.is_duration(kind):
        return lambda value: _clock(value, kind)
    if types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind):
        if kind.value_type in _INFINITE_FROM:
            return partial(_narrow_floats, _INFINITE_FROM[kind.value_type], kind.value_type.byte_width)
        return partial(_list, converter(kind.value_type))
    if types.is_struct(kind):
        fields = {kind.field(i).name: converter(kind.field(i).type) for i in range(kind.num_fields)}
        return lambda value: _struct(value, fields)
    if types.is_map(kind):
        key, item = converter(kind.key_type), converter(kind.item_type)
        return lambda value: [(_each(k, key), _each(v, item)) for k, v in map(_pair, _items(value))]
    return None


def _each(value: Any, convert: Convert | None) -> Any:
    return value if value is None or convert is None else convert(value)


def _whole(value: Any) -> Any:
    if type(value) is not int and isinstance(value, (float, np.floating, Decimal, Fraction)):
        if not math.isfinite(value) or value != int(value):
            raise ValueError(f"{value} is not an integer")
        return int(value)
    return value


def _narrow_float(infinite_from: float, value: Any) -> Any:
    if isinstance(value, (float, int, np.number)) and infinite_from <= abs(float(value)) < math.inf:
        raise ValueError(f"{value} is too large: it would become infinite")
    return value


def _narrow_floats(infinite_from: float, width: int, values: Any) -> Any:
    """Embeddings are long: their values are looked at one by one only if all together are too large."""
    if isinstance(values, np.ndarray):
        if values.dtype.kind == "f" and values.itemsize <= width:
            return values
        values = values.tolist()
    try:
        small = math.hypot(*_list(None, values)) < infinite_from
    except TypeError:  # a null among them, or something that is refused below
        small = False
    return values if small else _list(partial(_narrow_float, infinite_from), values)


def _decimal(step: Decimal, digits: Context, value: Any) -> Any:
    """Arrow's own check fails far from the column's scale: it makes 0.00 of 5e-45."""
    if not isinstance(value, Decimal):
        return value
    made = digits.quantize(value, step)
    if made.is_nan() or made != value:
        raise ValueError(f"{value} does not fit {digits.prec} digits in steps of {step}")
    return made


def _timestamp(value: Any, kind: pa.TimestampType) -> Any:
    if isinstance(value, np.datetime64):
        return _of_numpy(value, kind.unit)
    if not isinstance(value, datetime):
        return _whole(value)
    if value != value:  # pandas' NaT
        return None
    _check_fine(value, value.microsecond, getattr(value, "nanosecond", 0), kind.unit)
    return value if kind.tz is None else aware_datetime(value)


def _clock(value: Any, kind: Any) -> Any:
    if isinstance(value, np.timedelta64):
        return _of_numpy(value, kind.unit)
    if isinstance(value, time):
        if value.tzinfo is not None:
            raise ValueError(f"{value} has a time zone, and a column of times of day has none")
        _check_fine(value, value.microsecond, 0, kind.unit)
    elif isinstance(value, timedelta):
        if value != value:
            return None
        _check_fine(value, value.microseconds, getattr(value, "nanoseconds", 0), kind.unit)
    elif isinstance(value, pa.Scalar):
        return value  # Arrow takes it only if it has the column's type
    elif pa.types.is_time(kind) and not 0 <= _whole(value) < _DAY[kind.unit]:
        raise ValueError(f"{value} {kind.unit} is not a time of day")
    return _whole(value)


def _check_fine(value: Any, micros: int, nanos: int, unit: str) -> None:
    if micros % _MICROS[unit] or (nanos and unit != "ns"):
        raise ValueError(f"{value} is finer than {unit}: round it")


def _of_numpy(value: Any, unit: str) -> int | None:
    if np.isnat(value):
        return None
    made = value.astype(f"{value.dtype.kind}8[{unit}]")
    if made != value:
        raise ValueError(f"{value} is finer than {unit}: round it")
    return int(made.astype(np.int64))


def _date(value: Any) -> Any:
    if isinstance(value, datetime):
        if value != value:
            return None
        if value.time() != time(0) or getattr(value, "nanosecond", 0) != 0:
            raise ValueError(f"{value} is not a date, because it has a time of day")
    elif not isinstance(value, date):
        _whole(value)
    return value


def _list(convert: Convert | None, values: Any) -> Any:
    if type(values) is not list and isinstance(values, (str, bytes, Mapping)):
        raise TypeError(f"expected a list, not {type(values).__name__}")
    return values if convert is None else [_each(value, convert) for value in values]


def _struct(value: Any, fields: dict[str, Convert | None]) -> dict[str, Any]:
    given = dict(map(_pair, _items(value)))
    if len(given) < len(value):
        raise ValueError("a field is given twice")
    unknown = given.keys() - fields.keys()
    if unknown:
        raise ValueError(f"there is no field {sorted(map(str, unknown))[0]!r}")
    return {name: _each(item, fields[name]) for name, item in given.items()}


def _items(value: Any) -> Any:
    if isinstance(value, Mapping):
        return value.items()
    if isinstance(value, (list, tuple)):
        return value
    raise TypeError(f"a {type(value).__name__} is neither a dict nor a list of pairs")


def _pair(pair: Any) -> tuple[Any, Any]:
    if not isinstance(pair, (tuple, list)) or len(pair) != 2:
        raise TypeError(f"{pair!r} is not a key-value pair")
    return pair[0], pair[1]
