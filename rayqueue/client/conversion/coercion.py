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
import logging
import math
import pickle
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, MappingView, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Context, Decimal
from fractions import Fraction
from functools import lru_cache, partial
from itertools import groupby
from numbers import Number
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.arguments import aware_datetime
from rayqueue.client.conversion.decoding import to_declared, to_python, to_storage
from rayqueue.client.conversion.serialization import Serializer, check_timestamp, timestamp_ms
from rayqueue.client.conversion.tensors import (
    copy_items,
    items_from_numpy,
    join_lists,
    join_tensors,
    list_levels,
    split_lists,
    split_tensors,
)
from rayqueue.errors import SchemaMismatch, SerializationError
from rayqueue.format.batch_header import OPTIONAL_COLUMNS
from rayqueue.format.json.json_columns import is_json
from rayqueue.format.schema.column_types import (
    UUID,
    ColumnType,
    children_of,
    flatten,
    is_list,
    is_text_or_bytes,
    validity,
    with_children,
    with_fields,
)
from rayqueue.format.schema.former_names import ConflictingNames
from rayqueue.format.schema.log_schema import LogSchema, key_bytes, parse_key
from rayqueue.format.schema.schemas import (
    DEFAULT_SCHEMA,
    TIMESTAMP_TYPE,
    declared_type,
    leaf_types,
    nulls,
    timestamp_array,
)

log = logging.getLogger("rayqueue.client")

# The exceptions with which Arrow and the converters of this module reject a value.
CONVERSION_ERRORS = (pa.ArrowException, TypeError, ValueError, OverflowError)

_Converter = Callable[[Any], Any]

_MICROSECONDS_PER_UNIT = {"s": 1_000_000, "ms": 1000, "us": 1, "ns": 1}
_UNITS_PER_DAY = {"s": 86_400, "ms": 86_400 * 10**3, "us": 86_400 * 10**6, "ns": 86_400 * 10**9}
# The smallest magnitude that is rounded to infinity.
_OVERFLOW_THRESHOLDS = {pa.float16(): 2.0**16 - 2.0**4, pa.float32(): 2.0**128 - 2.0**103}
_BOOL8 = "arrow.bool8"
_NUMPY_NAT = -(2**63)
_SCALAR_TYPES = frozenset({int, float, str, bytes, bool, type(None)})
_IMMUTABLE_TYPES = (date, time, timedelta, str, bytes, pa.Scalar, pa.Array, pa.ChunkedArray, Number)
_UNNAMED_INDEX_PREFIX = "__index_level_"
_MAX_CACHED_NULL_ROWS = 64 * 1024


# Python values


class _Encoded(NamedTuple):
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
    column = kind if isinstance(kind, ColumnType) else _plain_column(kind)
    convert = _converter(column)
    if convert is not None:
        values = [None if value is None else convert(value) for value in values]
    return _build_array(values, column.storage)


@lru_cache(maxsize=1024)
def _plain_column(kind: pa.DataType) -> ColumnType:
    return ColumnType(pa.field("", kind))


def _has_encoded(values: Iterable[Any]) -> bool:
    return _Encoded in map(type, values)


def _build_array(values: Sequence[Any], kind: pa.DataType) -> pa.Array:
    """Returns the array for the results of a converter."""
    if not kind.num_fields or not _has_encoded(values):
        return pa.array(values, kind)
    parts = []
    for is_encoded, group in groupby(values, lambda value: type(value) is _Encoded):
        run = list(group)
        parts += [value.row for value in run] if is_encoded else [pa.array(run, kind)]
    return parts[0] if len(parts) == 1 else pa.concat_arrays(parts)


@lru_cache(maxsize=4096)
def _converter(column: ColumnType) -> _Converter | None:
    """Returns a function that checks and prepares a non-null value for `_build_array`, or None if none is needed."""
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
    if column.extension == _BOOL8 and kind == pa.int8():
        return lambda value: int(value) if isinstance(value, (bool, np.bool_)) else _to_integer(value)
    if types.is_integer(kind):
        return _to_integer
    if kind in _OVERFLOW_THRESHOLDS:
        return partial(_to_narrow_float, _OVERFLOW_THRESHOLDS[kind])
    if types.is_decimal(kind):
        return partial(_to_decimal, Decimal(f"1e{-kind.scale}"), Context(prec=kind.precision, traps=[]))
    if types.is_timestamp(kind):
        return partial(_to_timestamp, kind)
    if types.is_date(kind):
        return _to_date
    if types.is_time(kind) or types.is_duration(kind):
        return partial(_to_time_or_duration, kind)
    if is_list(kind):
        return partial(_to_list, kind, _converter(column.children[0]), list_levels(column.children[0]))
    if types.is_struct(kind):
        return partial(_to_struct, kind, {child.field.name: _converter(child) for child in column.children})
    if types.is_map(kind):
        return partial(_to_map, kind, *map(_converter, column.children[0].children))
    return None


def _apply(convert: _Converter | None, value: Any) -> Any:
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


def _check_json_texts(array: pa.Array, column: ColumnType) -> None:
    """Raises `ValueError` if a JSON field at any depth of a storage array has a text that is not JSON."""
    if column.is_json:
        for text in array.drop_null().to_pylist():
            _to_json_text(text)
    elif column.children and column.has_extension:
        for child, values in zip(column.children, flatten(array), strict=True):
            _check_json_texts(values, child)


def _to_pickle(value: Any) -> bytes:
    try:
        return pickle.dumps(value)
    except Exception as error:  # The `__reduce__` method of an object can raise anything.
        raise TypeError(f"pickling raised {error!r}") from error


def _to_tensor(column: ColumnType, value: Any) -> _Encoded:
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
    return _Encoded(row)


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
                return _Encoded(join_lists(items, np.array([values.shape], np.int64), kind))
            if kind.value_type in _OVERFLOW_THRESHOLDS:
                values = values.tolist()
    if convert is None or _fits_narrow_floats(values, levels[0]):
        return values
    converted = [_apply(convert, value) for value in values]
    if not (levels[0].children and _has_encoded(converted)):
        return converted
    return _Encoded(join_lists(_build_array(converted, kind.value_type), np.array([[len(converted)]]), kind))


def _fits_narrow_floats(values: Any, item: ColumnType) -> bool:
    """Checks the norm of a list of float32 or float16 values, because checking each value of an embedding is slow."""
    threshold = _OVERFLOW_THRESHOLDS.get(item.storage)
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
    fields = {name: _apply(converters[name], item) for name, item in fields.items()}
    if not _has_encoded(fields.values()):
        return fields
    return _Encoded(_build_struct([[fields.get(field.name)] for field in kind], kind))


def _to_map(kind: pa.MapType, convert_key: _Converter | None, convert_item: _Converter | None, value: Any) -> Any:
    pairs = [(_apply(convert_key, key), _apply(convert_item, item)) for key, item in _pairs(value)]
    if not any(map(_has_encoded, pairs)):
        return pairs
    if any(key is None for key, _ in pairs):
        raise ValueError("the key of a map cannot be None")
    entries = _build_struct(list(zip(*pairs, strict=True)), kind.field(0).type)
    offsets = pa.py_buffer(np.array([0, len(pairs)], np.int32))
    return _Encoded(pa.Array.from_buffers(kind, 1, [None, offsets], children=[entries]))


def _build_struct(columns: Sequence[Sequence[Any]], kind: pa.StructType) -> pa.Array:
    children = [_build_array(values, field.type) for values, field in zip(columns, kind, strict=True)]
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


# Single rows of typed topics


class TypedValue(msgspec.Struct, gc=False):
    """The validated value of one record of a typed topic.

    Attributes:
        validator: The validator of the schema version whose names `row` uses.
        row: The columns. A tombstone has at most the key column.
    """

    validator: RowValidator
    row: dict[str, Any]
    is_tombstone: bool = False


class RowValidator:
    """Validates each row of a typed topic when it is produced, so that an invalid row cannot fail a whole batch.

    Args:
        schema: The version of the topic's schema.
        topic: The topic's name, for error messages.
    """

    def __init__(self, schema: LogSchema, topic: str) -> None:
        self.schema = schema
        self._topic = topic
        self._types = schema.declared
        self._names = frozenset(self._types)
        self._former_names = schema.former_names
        self._checks = [(name, column.field.nullable, _simple_size(column)) for name, column in self._types.items()]

    def validate(self, row: Any, is_partial: bool = False) -> tuple[dict[str, Any], int]:
        """Returns a copy of the row that shares no mutable value with it, and its approximate size in bytes.

        The copy has the current names of the fields. With `is_partial`, the row may lack required columns.

        Raises:
            SchemaMismatch: The row is not a dict, or a column is unknown, is missing or has another type.
        """
        if type(row) is not dict and not isinstance(row, Mapping):
            advice = " Pass dataclasses.asdict(value)." if is_dataclass(row) else ""
            raise SchemaMismatch(
                f"Topic {self._topic!r} is typed, so the value must be a dict with the columns "
                f"{', '.join(self._types)}, not {type(row).__name__}.{advice}"
            )
        if self._former_names is not None:
            with _explaining_conflicts(self._topic):
                row = self._former_names.translate_value(row)
        if not self._names.issuperset(row):
            unknown = row.keys() - self._names
            raise SchemaMismatch(
                f"Topic {self._topic!r} has no column {min(map(str, unknown))!r}. Its columns are "
                f"{', '.join(self._types)}."
            )
        copy = {**row}
        size = 0
        for name, nullable, simple_size in self._checks:
            value = copy.get(name)
            try:
                if value is not None:
                    value_size = simple_size(value)
                    if value_size is None:
                        value, value_size = _prepare(value, self._types[name])
                        copy[name] = value
                    size += value_size
            except (*CONVERSION_ERRORS, RecursionError) as error:
                raise SchemaMismatch(
                    f"Column {name!r} of topic {self._topic!r} has type {self._types[name]} and cannot store this "
                    f"{type(row[name]).__name__} ({str(error).splitlines()[0]})."
                ) from error
            if value is None and not nullable and not is_partial:
                raise SchemaMismatch(f"Column {name!r} of topic {self._topic!r} is not nullable and requires a value.")
        return copy, size

    def validate_record(self, row: Any, key: Any) -> tuple[TypedValue, int]:
        """Returns the value of a record and its approximate size in bytes.

        Args:
            row: A dict, or None for a tombstone.
            key: For a topic with a key column, the key that the caller gave, or None.

        Raises:
            SchemaMismatch: The row is invalid, or the key does not match the key column.
        """
        name = self.schema.key_column
        if row is None:
            copy, size = self.validate({} if key is None else {name: self._key_value(key)}, is_partial=True)
            return TypedValue(self, copy, True), size
        copy, size = self.validate(row)
        if key is not None and self.validate({name: self._key_value(key)}, is_partial=True)[0][name] != copy.get(name):
            raise SchemaMismatch(
                f"The key {key!r:.60} differs from the key column {name!r} of topic {self._topic!r}. Omit the key."
            )
        return TypedValue(self, copy), size

    def _key_value(self, key: Any) -> Any:
        """Returns the value of the key column for a key, which can also be the bytes that Kafka clients use."""
        name = self.schema.key_column
        try:
            return parse_key(key, self._types[name].storage) if isinstance(key, bytes) else key
        except ValueError as error:
            raise SchemaMismatch(f"The key does not fit column {name!r} of topic {self._topic!r}: {error}.") from error

    def to_columns(self, rows: Sequence[Mapping[str, Any]]) -> list[pa.Array]:
        """Converts validated rows to the topic's columns, without `timestamp`."""
        return [_build_array([row.get(name) for row in rows], column.storage) for name, column in self._types.items()]


@contextmanager
def _explaining_conflicts(topic: str) -> Iterator[None]:
    try:
        yield
    except ConflictingNames as error:
        raise SchemaMismatch(f"Cannot write field {error.path!r} of topic {topic!r}, because {error}.") from None


def _simple_size(column: ColumnType) -> Callable[[Any], int | None]:
    """Returns a function that returns the size of a common, valid and immutable value, and None for any other."""
    types = pa.types
    kind = column.storage
    if types.is_integer(kind):
        bits = kind.bit_width
        low, high = (-(1 << bits - 1), 1 << bits - 1) if types.is_signed_integer(kind) else (0, 1 << bits)
        return lambda value: 8 if type(value) is int and low <= value < high else None
    if types.is_float64(kind):
        return lambda value: 8 if type(value) is float else None
    if (types.is_string(kind) or types.is_large_string(kind)) and not column.is_json:
        return lambda value: len(value) if type(value) is str and value.isascii() else None
    if (types.is_binary(kind) or types.is_large_binary(kind)) and not column.is_pickled:
        return lambda value: len(value) if type(value) is bytes else None
    return lambda value: None


def _prepare(value: Any, column: ColumnType) -> tuple[Any, int]:
    """Validates a value, and returns a copy for `_build_array` and its size. The copy of NaT is None."""
    if isinstance(value, bool) and not (
        column.storage == pa.bool_() or column.is_pickled or column.is_json or column.extension == _BOOL8
    ):
        raise TypeError("a bool is not a number")
    prepared = _apply(_converter(column), value)
    if type(prepared) is _Encoded:
        return prepared, prepared.row.get_total_buffer_size()
    prepared = _snapshot(prepared)
    row = pa.array([prepared], column.storage)
    return None if row.null_count else prepared, row.nbytes


def _snapshot(value: Any) -> Any:
    """Copies everything mutable in a value, because the row is encoded after `produce` has returned."""
    if type(value) in _SCALAR_TYPES or isinstance(value, _IMMUTABLE_TYPES):
        return value
    if isinstance(value, bytearray):  # The copy is not `bytes`, because a buffer can also be a list of numbers.
        return bytearray(value)
    if isinstance(value, memoryview):
        return bytearray(value) if value.format == "B" else np.array(value, order="C").data
    if isinstance(value, (list, tuple)):
        items = value if _SCALAR_TYPES.issuperset(map(type, value)) else map(_snapshot, value)
        return list(items) if isinstance(value, list) else tuple(items)
    if isinstance(value, Mapping):
        return {key: _snapshot(item) for key, item in value.items()}
    # The `copy` method of an array or a Series of objects would share the items.
    if getattr(value, "dtype", None) == np.object_ or isinstance(value, (Iterator, MappingView)):
        return [_snapshot(item) for item in value]
    return value.copy() if isinstance(value, np.ndarray) else deepcopy(value)


# Arrow columns


def cast_column(values: pa.ChunkedArray, field: pa.Field, target: ColumnType, topic: str) -> pa.ChunkedArray:
    """Casts a column to the storage type of a topic's column if no value changes.

    Numbers convert to other numeric types, and text and bytes convert to each other. Tensors and nested lists convert
    to each other. An extension type converts to and from its storage type. A column of nulls converts to any type.

    Args:
        values: The column.
        field: The column's field, whose metadata can name an extension type.
        target: The type of the topic's column.
        topic: The topic's name, for error messages.

    Raises:
        SchemaMismatch: The types are incompatible, a value would change, or the topic's column does not allow nulls.
    """
    source: Any = field.type
    try:
        if target.has_extension or (field.type != target.storage and _has_encoding(field)):
            if pa.types.is_dictionary(values.type):
                values = _decode_dictionary(values)
            source = ColumnType(field.with_type(values.type))
            chunks = values.chunks or [pa.nulls(0, values.type)]
            values = pa.chunked_array([_rearrange(to_storage(chunk, source), source, target) for chunk in chunks])
        if values.type != target.storage:
            values = _cast(values, target.storage)
        if target.has_extension:
            for chunk in values.chunks:
                target.check_tensors(chunk)
    except CONVERSION_ERRORS as error:
        raise SchemaMismatch(
            f"Cannot convert column {field.name!r} from {source} to {target} for topic {topic!r} "
            f"({str(error).splitlines()[0]}). Cast the column, or create a topic with its type."
        ) from error
    # This check follows the cast, because the null count of a dictionary column omits nulls in the dictionary.
    if not target.field.nullable and values.null_count:
        raise SchemaMismatch(f"Column {field.name!r} contains nulls, but it is not nullable in topic {topic!r}.")
    return values


def _has_encoding(field: pa.Field, is_nested: bool = False) -> bool:
    """Returns whether a field may contain an extension type or a nested dictionary, which `_cast` does not handle."""
    kind = field.type
    if isinstance(kind, pa.BaseExtensionType) or any(key.endswith(b":name") for key in field.metadata or ()):
        return True
    if pa.types.is_dictionary(kind):
        return is_nested or _has_encoding(pa.field("", kind.value_type))
    return any(_has_encoding(kind.field(index), True) for index in range(kind.num_fields))


def _rearrange(array: pa.Array, source: ColumnType, target: ColumnType, is_entries: bool = False) -> pa.Array:
    """Converts the storage of `source` to the layout that the extension types of `target` require.

    The leaves keep their types, so the caller must still cast the result. The fields of a struct are matched by name,
    unless the struct contains the entries of a map.
    """
    if pa.types.is_null(array.type) or not (source.has_extension or target.has_extension):
        return array
    if source.is_pickled and target.is_pickled:
        return array
    if source.is_pickled and not source.is_opaque or target.is_pickled and source.has_pickles:
        raise TypeError("Python objects can be written only to a column of Python objects")
    if target.is_pickled:  # Ray Data infers the type of each block, so some blocks of objects have other types.
        return exact_array(to_python(array, source), target)
    if source.tensor and target.tensor:
        if (source.tensor.shape, source.tensor.axes) == (target.tensor.shape, target.tensor.axes):
            return array
    elif source.extension and target.extension:
        if (source.extension, source.metadata) != (target.extension, target.metadata):
            raise TypeError("the extension types differ")
    elif target.tensor and len(list_levels(source)) - 1 != target.tensor.ndim:
        return array  # The values can only be the storage of the tensors.
    elif source.tensor and pa.types.is_struct(target.storage):
        return array

    rows = array.drop_null() if array.null_count else array
    if source.tensor or target.tensor:
        rows = _rearrange_tensors(rows, source, target)
    elif source.children and _type_family(source.storage) == _type_family(target.storage):
        targets = target.children
        if pa.types.is_struct(rows.type) and not is_entries:
            by_name = {child.field.name: child for child in targets}
            targets = [by_name.get(child.field.name, child) for child in source.children]
        children = list(
            map(partial(_rearrange, is_entries=pa.types.is_map(rows.type)), children_of(rows), source.children, targets)
        )
        fields = [old.storage_field.with_type(new.type) for old, new in zip(source.children, children, strict=True)]
        rows = with_children(rows, with_fields(rows.type, fields), children)
    else:
        return array
    if not array.null_count:
        return rows
    is_valid = validity(array)
    return rows.take(pa.array(np.cumsum(is_valid) - 1, mask=~is_valid))


def _rearrange_tensors(rows: pa.Array, source: ColumnType, target: ColumnType) -> pa.Array:
    if source.tensor is not None:
        items, shapes = split_tensors(rows, source.tensor)
    else:
        assert target.tensor is not None
        if list_levels(source)[-1].is_pickled:
            raise TypeError("a tensor cannot contain Python objects")
        items, shapes = split_lists(rows, target.tensor.ndim, target.tensor.value_shape)
    if target.tensor is not None:
        return join_tensors(items, shapes, target)
    # Tensors store NaT as a number, which a list would return as a time.
    has_times = pa.types.is_timestamp(items.type) or pa.types.is_duration(items.type)
    if has_times and pc.any(pc.equal(items.cast(pa.int64()), _NUMPY_NAT)).as_py():
        raise ValueError("a tensor contains NaT")
    if target.has_extension or (source.tensor and source.tensor.dtype.kind == "U"):
        raise TypeError("the types are incompatible")
    return join_lists(items, shapes, target.storage)


def _cast(column: pa.ChunkedArray, target: pa.DataType) -> pa.ChunkedArray:
    if pa.types.is_dictionary(column.type):
        column = _decode_dictionary(column)
    resolved = _resolve_null_types(column.type, target)
    if resolved != column.type:
        column = column.cast(resolved)
    if column.type == target:
        return column
    if _type_family(column.type) != _type_family(target) or _converts_text(column.type, target):
        raise pa.ArrowInvalid("the types are incompatible")
    result = column.cast(target)
    if _may_lose_digits(column.type, target) and not _equal_columns(result.cast(column.type), column):
        raise pa.ArrowInvalid(f"values would lose {'their time of day' if pa.types.is_date(target) else 'digits'}")
    return result


def _type_family(kind: pa.DataType) -> str:
    """Returns a name that is equal for types whose values have the same meaning."""
    types = pa.types
    if types.is_integer(kind) or types.is_floating(kind) or types.is_decimal(kind):
        return "number"
    if is_text_or_bytes(kind):
        return "text"
    if types.is_timestamp(kind) and kind.tz is not None:
        return "instant"
    if types.is_timestamp(kind) or types.is_date(kind):
        return "local time"
    if types.is_time(kind):
        return "time of day"
    return "list" if is_list(kind) else str(kind.id)


def _decode_dictionary(column: pa.ChunkedArray) -> pa.ChunkedArray:
    kind = column.type.value_type
    plain = {pa.string_view(): pa.string(), pa.binary_view(): pa.binary()}.get(kind)
    if plain is None:
        return column.cast(kind)
    # Arrow cannot `take` from views, which Polars uses for its categories.
    return pa.chunked_array([chunk.dictionary.cast(plain).take(chunk.indices) for chunk in column.chunks], plain)


def _resolve_null_types(source: pa.DataType, target: pa.DataType) -> pa.DataType:
    """Replaces each null type in `source` with the corresponding type in `target`.

    Arrow infers the null type where no row has a value, which is compatible with any type.
    """
    types = pa.types
    if types.is_null(source):
        return target
    if types.is_struct(source) and types.is_struct(target):
        targets = {field.name: field.type for field in target}
        return pa.struct([f.with_type(_resolve_null_types(f.type, targets.get(f.name, f.type))) for f in source])
    if types.is_map(source) and types.is_map(target):
        key_type = _resolve_null_types(source.key_type, target.key_type)
        return pa.map_(key_type, _resolve_null_types(source.item_type, target.item_type))
    if is_list(source) and is_list(target):
        item = source.value_field.with_type(_resolve_null_types(source.value_type, target.value_type))
        if types.is_fixed_size_list(source):
            return pa.list_(item, source.list_size)
        return pa.large_list(item) if types.is_large_list(source) else pa.list_(item)
    return source


def _converts_text(source: pa.DataType, target: pa.DataType) -> bool:
    """Returns whether a cast would parse or format text at any level of nesting."""
    types = pa.types
    if types.is_struct(source) and types.is_struct(target):
        targets = {field.name: field.type for field in target}
        return any(_converts_text(field.type, targets[field.name]) for field in source if field.name in targets)
    if types.is_map(source) and types.is_map(target):
        return _converts_text(source.key_type, target.key_type) or _converts_text(source.item_type, target.item_type)
    if is_list(source) and is_list(target):
        return _converts_text(source.value_type, target.value_type)
    return is_text_or_bytes(source) != is_text_or_bytes(target)


def _may_lose_digits(source: pa.DataType, target: pa.DataType) -> bool:
    """Returns whether Arrow's safe cast could change a value without an error, so that the result must be checked."""
    types = pa.types
    if types.is_nested(source) or types.is_date(target) or types.is_float16(target):
        return True
    if types.is_floating(target):
        return bool(types.is_decimal(source) or (types.is_floating(source) and target.bit_width < source.bit_width))
    return bool(types.is_decimal(target) and types.is_floating(source))


def _equal_columns(left: pa.ChunkedArray, right: pa.ChunkedArray) -> bool:
    """Compares two columns of one type. NaN equals NaN at any level of nesting."""
    if left.equals(right):
        return True
    if not left.is_null().equals(right.is_null()):
        return False
    kind = left.type
    if pa.types.is_floating(kind):
        left, right = left.cast(pa.float64()), right.cast(pa.float64())  # Arrow cannot compare float16.
        equal = pc.or_(pc.equal(left, right), pc.and_(pc.is_nan(left), pc.is_nan(right)))
        return bool(pc.all(equal, min_count=0).as_py())
    if pa.types.is_struct(kind):
        return all(map(_equal_columns, left.flatten(), right.flatten()))
    if pa.types.is_map(kind):
        entries = pa.list_(kind.field(0))
        return _equal_columns(left.cast(entries), right.cast(entries))
    # A cast never changes the length of a list, so comparing the items is enough.
    return is_list(kind) and _equal_columns(pc.list_flatten(left), pc.list_flatten(right))


# Tables


def _wrong_columns(message: str) -> SchemaMismatch:
    return SchemaMismatch(message, has_wrong_columns=True)


class TableConverter:
    """Converts the data of `produce_batch` to a record batch that the log can store.

    Args:
        schema: The version of the topic's schema.
        topic: The topic's name, for error messages.
        key_serializer: The producer's key serializer. A topic with a key column ignores it.
        value_serializer: The producer's value serializer. A typed topic ignores it.
    """

    def __init__(
        self,
        schema: LogSchema,
        topic: str,
        *,
        key_serializer: Serializer | None = None,
        value_serializer: Serializer | None = None,
    ) -> None:
        self.schema = schema
        self._fields = {field.name: field for field in (*schema.stored(OPTIONAL_COLUMNS), *schema.stored())}
        self._metadata_columns = schema.names
        self._timestamp_column = schema.names.timestamp
        self._types = {name: declared_type(field) for name, field in self._fields.items()}
        self._json_columns = [one for one in schema.extension_columns if any(node.is_json for node in one.walk())]
        self._former_names = schema.former_names
        self._topic = topic
        self._typed = schema.typed
        self._reported_columns: set[str] = set()
        self._key_serializer = None if schema.key_column else key_serializer
        self._value_serializer = None if schema.typed else value_serializer

    def convert(
        self, data: Any, now_ms: int, key_column: str | None = None, inherited: pa.Table | None = None
    ) -> pa.RecordBatch:
        """Returns the rows as one record batch. Arrow data of the right type is not copied, and all other data is.

        Args:
            data: Any data that `Producer.produce_batch` accepts.
            now_ms: The timestamp for rows that have none.
            key_column: For an untyped topic, the column that contains the keys. Integers become 8 big-endian bytes.
            inherited: The columns `key` and `headers` for data that lacks them. The rows match by their position. A
                table with too few rows is ignored, and so is the key for a topic with a key column.

        Raises:
            SchemaMismatch: A column is missing, is unknown, occurs twice or cannot be converted without loss.
            SerializationError: A serializer failed or cannot be applied, or a timestamp is out of range.
        """
        if key_column is not None and not isinstance(key_column, str):
            raise SchemaMismatch(f"key_column must be the name of a column, not {key_column!r}.")
        if isinstance(data, (list, tuple)):
            table = self._from_dicts(data, key_column)
        else:
            table = self._from_columns(data, key_column)
            if self._key_serializer or self._value_serializer:
                self._check_serialized(table, key_column)
        rows = table.num_rows
        if self._former_names is not None:
            with _explaining_conflicts(self._topic):
                fields, translated = self._former_names.translate_columns(list(table.schema), table.columns)
            table = type(table).from_arrays(translated, schema=pa.schema(fields))
        if inherited is not None and inherited.num_rows >= rows:
            table = self._with_inherited(table, inherited.slice(0, rows))
        columns = self._select_columns(table, key_column)
        timestamps = self._timestamps(columns.get(self._timestamp_column), rows, now_ms)
        names = self._metadata_columns
        is_partial = self._typed and (names.tombstone in columns or names.rescued_error in columns)

        def convert(name: str, may_be_null: bool) -> pa.Array:
            column = columns.get(name)
            kind = self._types[name]
            if may_be_null and not kind.field.nullable:
                kind = ColumnType(kind.field.with_nullable(True))
            if column is not None:
                # The key of an untyped topic can come from a column with another name.
                given = table.field(name) if self._typed else pa.field(name, column.type)
                return _combine_chunks(cast_column(column, given, kind, self._topic))
            if not kind.field.nullable:
                raise _wrong_columns(f"The table lacks column {name!r} ({kind.storage}) of topic {self._topic!r}.")
            cached = not self._typed and rows <= _MAX_CACHED_NULL_ROWS
            return _cached_nulls(rows, name) if cached else nulls(rows, kind.storage)

        arrays = [convert(name, is_partial) for name in self.schema.declared]
        if not self._typed:
            return pa.RecordBatch.from_arrays([*arrays, timestamps], schema=DEFAULT_SCHEMA)
        for column in self._json_columns:
            try:
                _check_json_texts(arrays[list(self.schema.declared).index(column.field.name)], column)
            except ValueError as error:
                raise SchemaMismatch(
                    f"Column {column.field.name!r} of topic {self._topic!r} is invalid: {error}."
                ) from None
        given = columns.keys() - {*self.schema.declared, self._timestamp_column}
        if not given:
            return self.schema.build_batch(arrays, timestamps)
        if given & {names.rescued_value, names.rescued_error}:
            given |= {names.rescued_value, names.rescued_error}
        return self._with_system_columns(arrays, timestamps, {name: convert(name, True) for name in given})

    def _with_inherited(self, table: pa.Table | pa.RecordBatch, inherited: pa.Table) -> pa.Table:
        names = self._metadata_columns
        columns = {names.headers: inherited["headers"]}
        if not self.schema.key_column:
            columns[names.key] = inherited["key"]
        extended = pa.Table.from_batches([table]) if isinstance(table, pa.RecordBatch) else table
        for name, column in columns.items():
            if name not in table.schema.names:
                extended = extended.append_column(name, column)
        return extended

    def _with_system_columns(
        self, arrays: list[pa.Array], timestamps: pa.Array, system: dict[str, pa.Array]
    ) -> pa.RecordBatch:
        schema = self.schema
        names = self._metadata_columns
        keys = system.get(names.key)
        tombstones = system.get(names.tombstone)
        if keys is not None and schema.key_column:  # A key that equals the key column is not stored again.
            own = key_bytes(arrays[list(schema.declared).index(schema.key_column)])
            keys = pc.if_else(pc.fill_null(pc.equal(keys, own), False), pa.scalar(None, pa.binary()), keys)
        batch = schema.build_batch(
            arrays,
            timestamps,
            keys=keys,
            headers=system.get(names.headers),
            tombstones=None if tombstones is None else tombstones.fill_null(False),
            rescued=(system[names.rescued_value], system[names.rescued_error])
            if names.rescued_error in system
            else None,
        )
        schema.check_rows(batch)
        return batch

    def _from_columns(self, data: Any, key_column: str | None) -> pa.Table | pa.RecordBatch:
        if isinstance(data, (pa.Table, pa.RecordBatch)):
            self._check_range_index(data)
            return data
        if type(data).__module__.partition(".")[0] == "pandas" and hasattr(data, "columns"):
            return self._from_pandas(data, key_column)
        if isinstance(data, Mapping) and data and all(isinstance(array, np.ndarray) for array in data.values()):
            return self._from_arrays(list(data.items()), self._from_numpy)
        cause = None
        if hasattr(data, "__arrow_c_stream__"):
            try:
                table = pa.table(data)
            except CONVERSION_ERRORS as error:  # For example, a Series is a stream of values instead of rows.
                cause = error
            else:
                self._check_range_index(table)
                return table
        raise _wrong_columns(
            "produce_batch() takes a pyarrow Table or RecordBatch, a DataFrame, a dict of NumPy arrays or a list of "
            f"dicts, not this {type(data).__name__}. Use pa.table() for a dict of lists, produce() for a single "
            "record, or write_topic() for a Ray dataset."
        ) from cause

    def _check_range_index(self, table: pa.Table | pa.RecordBatch) -> None:
        """Rejects a table that lacks a column of the topic because that column was a `RangeIndex` in pandas.

        Arrow stores only the bounds of such an index. They cannot be used, because the table may have been sliced.
        """
        schema = table.schema
        if schema.metadata is None:
            return
        for index in (schema.pandas_metadata or {}).get("index_columns", ()):
            if isinstance(index, dict):
                name = _index_column_name(index.get("name"), 0, schema.names)
                if self._current_name(name) in self._fields and name not in schema.names:
                    raise SchemaMismatch(
                        f"Column {name!r} was the index of a DataFrame and is missing from the table. Pass "
                        "preserve_index=True to Table.from_pandas, or index=True to DataFrame.to_parquet."
                    )

    def _current_name(self, name: str) -> str | None:
        """Returns the name that a column has now, or None if it was dropped."""
        return name if self._former_names is None else self._former_names.current.get(name, name)

    def _with_current_fields(self, name: str, column: Any) -> Any:
        """Translates the former names inside the Python objects of a column. Arrow data is translated later."""
        nested = None if self._former_names is None else self._former_names.nested.get(name)
        if nested is None or not (isinstance(column, list) or column.dtype == np.object_):
            return column
        translated = column.copy()
        positions = getattr(translated, "iat", translated)  # A Series has another index.
        with _explaining_conflicts(self._topic):
            for position, value in enumerate(column):
                positions[position] = nested.translate_value(value)
        return translated

    def _from_arrays(
        self, columns: list[tuple[Any, Any]], convert: Callable[[Any, ColumnType | None], pa.Array]
    ) -> pa.Table:
        """Builds a table from named columns. `convert` receives each column and its type in the topic, or None."""
        names = [str(name) for name, _ in columns]
        arrays = []
        fields = []
        for name, (_, column) in zip(names, columns, strict=True):
            current = self._current_name(name)
            if current is None:  # The column only keeps the number of rows.
                arrays.append(pa.nulls(len(column)))
                fields.append(pa.field(name, pa.null()))
                continue
            kind = self._types.get(current)
            column = self._with_current_fields(current, column)
            try:
                arrays.append(convert(column, None if name == self._timestamp_column else kind))
            except CONVERSION_ERRORS as error:
                target = "Arrow" if kind is None else kind
                raise SchemaMismatch(
                    f"Cannot convert column {name!r} to {target} for topic {self._topic!r}: {error}"
                ) from error
            if kind is not None and kind.has_pickles:  # The field marks the values as already pickled.
                fields.append(kind.to_field().with_name(name))
                arrays[-1] = to_declared(pa.chunked_array(arrays[-1:]), kind)
            else:
                fields.append(pa.field(name, arrays[-1].type))
        if len(set(map(len, arrays))) > 1:
            raise SchemaMismatch(f"The columns differ in length: {dict(zip(names, map(len, arrays), strict=True))}.")
        return pa.Table.from_arrays(arrays, schema=pa.schema(fields))

    def _from_pandas(self, frame: Any, key_column: str | None) -> pa.Table:
        columns = list(frame.items())
        names = [str(name) for name in frame.columns]
        # A level of the index is written if the topic has a column for it. Other levels only label the rows.
        for level, level_name in enumerate(frame.index.names):
            name = _index_column_name(level_name, level, names)
            if self._current_name(name) in self._fields or name == key_column:
                columns.append((name, frame.index.get_level_values(level)))
        return self._from_arrays(columns, self._from_series)

    @staticmethod
    def _from_series(series: Any, column: ColumnType | None) -> pa.Array:
        if column is not None and column.has_pickles:
            return exact_array(list(series), column)
        if series.dtype != np.object_ or column is None:
            # Without the copy, Arrow would share memory that the caller may change before it is sent.
            return pa.array(series.copy(deep=True), from_pandas=True)
        kind = column.storage
        leaves = leaf_types(kind)
        needs_type = _contains_map(kind) or any(map(pa.types.is_temporal, leaves)) or column.has_extension
        needs_type = needs_type or (is_list(kind) and any(getattr(value, "ndim", 0) > 1 for value in series))
        if not needs_type and not (pa.types.is_nested(kind) and any(map(pa.types.is_floating, leaves))):
            return pa.array(series, from_pandas=True)
        # Arrow's inference would not recognize maps and tensors, would truncate times to the type of the first one,
        # and would turn a NaN inside a list into null.
        values = [None if missing else value for missing, value in zip(series.isna(), series, strict=True)]
        if needs_type and leaves[0] in _OVERFLOW_THRESHOLDS:
            _check_not_rounded(values, np.dtype(f"f{leaves[0].byte_width}"))
        return exact_array(values, column if needs_type else None)

    @staticmethod
    def _from_numpy(array: np.ndarray[Any, Any], kind: ColumnType | None) -> pa.Array:
        if array.ndim == 0:
            raise ValueError("the array has no dimensions")
        if array.dtype == np.object_:
            return exact_array(array.tolist(), kind)
        if kind is not None and (kind.has_pickles or (kind.tensor and array.dtype.kind in "mMU")):
            return exact_array(list(array), kind)
        flat = array.reshape(-1)
        if array.dtype.kind in "SU":  # Arrow would end each string at its first zero byte.
            values = pa.array(flat.tolist(), pa.binary() if array.dtype.kind == "S" else pa.string())
        else:
            values = pa.array(flat.astype(flat.dtype.newbyteorder("=")))  # This also copies the data.
        if pa.types.is_timestamp(values.type) and kind is not None and getattr(leaf_types(kind.storage)[0], "tz", None):
            values = values.cast(pa.timestamp(values.type.unit, "UTC"))  # NumPy has no time zones.
        for length in reversed(array.shape[1:]):
            if length == 0:
                raise ValueError(f"the shape {array.shape} has an empty dimension")
            values = pa.FixedSizeListArray.from_arrays(values, length)
        return values

    def _from_dicts(self, rows: Sequence[Any], key_column: str | None) -> pa.Table:
        """Converts each value as `produce` would. A value that a row lacks is null."""
        if not rows:
            return self.schema.stored().empty_table()
        if self._key_serializer is not None and key_column == "value":
            raise SerializationError(
                "key_column='value' cannot be used with a key_serializer. Put the keys in a column named 'key'."
            )
        names: dict[str, None] = {}
        for row in rows:
            if not isinstance(row, Mapping):
                raise _wrong_columns(
                    f"The list for produce_batch() must contain dicts, not {type(row).__name__}. Use produce() for a "
                    "single record."
                )
            names.update(dict.fromkeys(row))
        # A table without columns has no rows, and an untyped topic requires the column `value`.
        required = self.schema.stored().field(0 if self._typed else "value")
        if not names or (not self._typed and names.keys() <= {*self._fields, key_column}):
            names.setdefault(required.name)
        columns = []
        for name in names:
            values = [row.get(name) for row in rows]
            convert = timestamp_ms if name == self._timestamp_column else self._serializer_of(name, key_column)
            columns.append((name, values if convert is None else [_apply(convert, value) for value in values]))
        return self._from_arrays(columns, exact_array)

    def _serializer_of(self, name: str, key_column: str | None) -> Serializer | None:
        if name == "value" and not self._typed:
            return self._value_serializer
        return self._key_serializer if name in (self._metadata_columns.key, key_column) else None

    def _check_serialized(self, table: pa.Table | pa.RecordBatch, key_column: str | None) -> None:
        """Rejects a column that would need a serializer. Serializers apply only to a list of dicts."""
        for field in table.schema:
            kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
            if self._serializer_of(field.name, key_column) and not (pa.types.is_null(kind) or is_text_or_bytes(kind)):
                raise SerializationError(
                    f"The {'value' if field.name == 'value' else 'key'}_serializer cannot be applied to column "
                    f"{field.name!r} ({kind}) of a table. Pass table.to_pylist(), or convert the column to bytes or "
                    "strings."
                )

    def _select_columns(self, table: pa.Table | pa.RecordBatch, key_column: str | None) -> dict[str, pa.ChunkedArray]:
        """Returns the columns to write, by their names in the topic."""
        columns: dict[str, pa.ChunkedArray] = {}
        for name, column in zip(table.schema.names, table.columns, strict=True):
            is_label = self._is_position(name, column.type) or name.startswith(_UNNAMED_INDEX_PREFIX)
            if is_label and name not in self._fields and name != key_column:
                self._report_ignored_column(name, table.schema.names)
                continue
            if name in columns:
                raise _wrong_columns(f"The table has two columns named {name!r}. Rename one of them.")
            columns[name] = column if isinstance(column, pa.ChunkedArray) else pa.chunked_array([column])
        if not self._typed:
            if key_column is not None and key_column != "key":
                self._move_key_column(columns, key_column)
            if "value" not in columns:
                raise _wrong_columns(
                    f"Topic {self._topic!r} is untyped, so the table must have a column named 'value'. To store your "
                    "own columns, create a topic with a schema."
                )
        unknown = columns.keys() - self._fields.keys()
        if unknown:
            hint = "" if self._typed else " (an untyped topic has only key, value, headers and timestamp)"
            advice = "add it with `rayqueue topic alter-schema`" if self._typed else "create a topic that has it"
            raise _wrong_columns(
                f"Topic {self._topic!r} has no column {min(unknown)!r}{hint}. Drop the column, or {advice}."
            )
        return columns

    def _is_position(self, name: str, kind: pa.DataType) -> bool:
        """Returns whether a column can be one that a consumer has added, such as `offset`.

        Ignoring those columns lets you produce a table that you have read from another topic.
        """
        if name not in self._metadata_columns.computed:
            return False
        kind = kind.value_type if pa.types.is_dictionary(kind) else kind
        has_expected_type = is_text_or_bytes if name == self._metadata_columns.topic else pa.types.is_integer
        return bool(pa.types.is_null(kind) or has_expected_type(kind))

    def _report_ignored_column(self, name: str, names: list[str]) -> None:
        """Warns once about a column that may be the user's own, because the table lacks a complete position."""
        metadata = self._metadata_columns
        has_position = metadata.partition in names and metadata.offset in names
        if name in metadata.computed and not has_position and name not in self._reported_columns:
            self._reported_columns.add(name)
            log.warning(
                "Ignored the column %r, which topic %r does not have and which has the name of a metadata column. To "
                "store it, include it in the topic's schema.",
                name,
                self._topic,
            )

    def _move_key_column(self, columns: dict[str, pa.ChunkedArray], key_column: str) -> None:
        if key_column not in columns:
            raise SchemaMismatch(f"key_column={key_column!r} is not a column of the table ({', '.join(columns)}).")
        if "key" in columns:
            raise SchemaMismatch(
                f"The table has a column named 'key', and key_column={key_column!r} is also given. Use only one of "
                "them."
            )
        column = columns[key_column] if key_column == "value" else columns.pop(key_column)
        if pa.types.is_dictionary(column.type):
            column = _decode_dictionary(column)
        if pa.types.is_integer(column.type):
            column = pa.chunked_array([_to_big_endian(chunk) for chunk in column.chunks], pa.binary())
        columns["key"] = cast_column(column, pa.field(key_column, column.type), self._types["key"], self._topic)

    def _timestamps(self, column: pa.ChunkedArray | None, rows: int, now_ms: int) -> pa.Array:
        if column is None:
            times = np.empty(rows, dtype=np.int64)
            times.fill(now_ms)
            return timestamp_array(times)
        try:
            if pa.types.is_integer(column.type):
                column = column.cast(pa.int64()).cast(TIMESTAMP_TYPE)
            elif pa.types.is_timestamp(column.type):
                # Rounding in UTC avoids errors for local times that are ambiguous at the end of daylight saving time.
                column = column.cast(pa.timestamp(column.type.unit, "UTC"))
                column = pc.floor_temporal(column, unit="millisecond").cast(TIMESTAMP_TYPE)
            column = cast_column(
                column, pa.field(self._timestamp_column, column.type), _plain_column(TIMESTAMP_TYPE), self._topic
            )
        except (pa.ArrowException, SchemaMismatch) as error:
            raise SchemaMismatch(
                f"Column {self._timestamp_column!r} sets the timestamps of the records in topic {self._topic!r}, but "
                f"its {column.type} values are not times or milliseconds since the epoch. To store the column "
                "unchanged, create a topic whose schema includes it."
            ) from error
        if column.null_count:
            column = column.fill_null(pa.scalar(now_ms, TIMESTAMP_TYPE))
        if rows:
            for bound in pc.min_max(column.cast(pa.int64())).values():
                check_timestamp(bound.as_py())
        return _combine_chunks(column)


@lru_cache(maxsize=16)
def _cached_nulls(rows: int, name: str) -> pa.Array:
    """Returns a null column of an untyped topic. Successive tables often have the same length and no keys."""
    return nulls(rows, DEFAULT_SCHEMA.field(name).type)


def _check_not_rounded(values: Iterable[Any], dtype: np.dtype[Any]) -> None:
    """Rejects NumPy arrays of floats that `exact_array` would round, because tables are converted without rounding."""
    for value in values:
        if isinstance(value, np.ndarray) and value.dtype.kind == "f" and value.itemsize > dtype.itemsize:
            with np.errstate(over="ignore"):
                if not np.array_equal(value.astype(dtype), value, equal_nan=True):
                    raise ValueError("values would lose digits")


def _index_column_name(name: Any, level: int, column_names: list[str]) -> str:
    """Returns the name that Arrow gives to a level of a DataFrame's index."""
    return f"{_UNNAMED_INDEX_PREFIX}{level}__" if name is None or str(name) in column_names else str(name)


def _contains_map(kind: pa.DataType) -> bool:
    return bool(pa.types.is_map(kind)) or any(_contains_map(kind.field(i).type) for i in range(kind.num_fields))


def _to_big_endian(column: pa.Array) -> pa.Array:
    data = column.fill_null(0).to_numpy(zero_copy_only=False).astype(">u8" if column.type == pa.uint64() else ">i8")
    keys = pa.Array.from_buffers(pa.binary(8), len(column), [None, pa.py_buffer(data.tobytes())]).cast(pa.binary())
    return pc.if_else(column.is_valid(), keys, pa.scalar(None, pa.binary())) if column.null_count else keys


def _combine_chunks(column: pa.ChunkedArray) -> pa.Array:
    if column.num_chunks == 1:
        return column.chunk(0)
    combined = column.combine_chunks()
    if isinstance(combined, pa.ChunkedArray):
        raise SchemaMismatch(f"A column of {column.nbytes} bytes does not fit into one array. Produce smaller tables.")
    return combined
