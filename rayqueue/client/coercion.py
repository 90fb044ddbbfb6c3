"""Lossless conversion of Python values, Arrow columns and tables to a topic's schema.

One rule applies throughout: a value is read back equal to what was written, or the conversion raises an error. Arrow's
own conversions do not follow that rule. `pa.array` truncates 1.5 in an integer column, drops microseconds in a column
of milliseconds, ignores unknown struct fields, and interprets a naive `datetime` as UTC. A "safe" cast rounds floats,
drops the time of day from a timestamp, and parses text as numbers.

There are two exceptions. Python numbers are rounded to fit a float32 or float16 column, because Python has no such
types. The `timestamp` column of a record is rounded down to milliseconds, as in Kafka.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, MappingView, Sequence
from copy import deepcopy
from datetime import date, datetime, time, timedelta
from decimal import Context, Decimal
from fractions import Fraction
from functools import lru_cache, partial
from numbers import Number
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.arguments import aware_datetime
from rayqueue.client.serialization import Serializer, check_timestamp, timestamp_ms
from rayqueue.client.tables import MetadataColumns
from rayqueue.errors import SchemaMismatch, SerializationError
from rayqueue.protocol.schemas import DEFAULT_SCHEMA, TIMESTAMP_TYPE, data_fields, leaf_types, nulls, plain_type

# The exceptions with which Arrow and the converters of this module reject a value.
CONVERSION_ERRORS = (pa.ArrowException, TypeError, ValueError, OverflowError)

_Converter = Callable[[Any], Any]

_MICROSECONDS_PER_UNIT = {"s": 1_000_000, "ms": 1000, "us": 1, "ns": 1}
_UNITS_PER_DAY = {"s": 86_400, "ms": 86_400 * 10**3, "us": 86_400 * 10**6, "ns": 86_400 * 10**9}
# The smallest magnitude that is rounded to infinity.
_OVERFLOW_THRESHOLDS = {pa.float16(): 2.0**16 - 2.0**4, pa.float32(): 2.0**128 - 2.0**103}
_NUMPY_NAT = -(2**63)
_SCALAR_TYPES = frozenset({int, float, str, bytes, bool, type(None)})
_IMMUTABLE_TYPES = (date, time, timedelta, str, bytes, pa.Scalar, pa.Array, pa.ChunkedArray, Number)
_UNNAMED_INDEX_PREFIX = "__index_level_"
_MAX_CACHED_NULL_ROWS = 64 * 1024


def _is_list(kind: pa.DataType) -> bool:
    return bool(pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind))


def _is_text_or_bytes(kind: pa.DataType) -> bool:
    types = pa.types
    is_text = types.is_string(kind) or types.is_large_string(kind) or types.is_string_view(kind)
    is_bytes = types.is_binary(kind) or types.is_large_binary(kind) or types.is_binary_view(kind)
    return bool(is_text or is_bytes or types.is_fixed_size_binary(kind))


# Python values


def exact_array(values: Sequence[Any], kind: pa.DataType | None) -> pa.Array:
    """Converts Python values to an Arrow array without changing any of them.

    Args:
        values: The values. None is null. A map is a dict or a list of pairs. In a timestamp column with a time zone, a
            naive `datetime` is in local time and a naive `pandas.Timestamp` is in UTC.
        kind: The type of the array, or None to let Arrow infer it.

    Raises:
        Exception: One of `CONVERSION_ERRORS`, if a value does not fit the type or would change.
    """
    convert = None if kind is None else _converter(kind)
    if convert is not None:
        values = [None if value is None else convert(value) for value in values]
    return pa.array(values, kind)


@lru_cache(maxsize=1024)
def _converter(kind: pa.DataType) -> _Converter | None:
    """Returns a function that checks and prepares a non-null value for `pa.array`, or None if Arrow needs none."""
    types = pa.types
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
    if _is_list(kind):
        if kind.value_type in _OVERFLOW_THRESHOLDS:
            return partial(_to_narrow_float_list, _OVERFLOW_THRESHOLDS[kind.value_type], kind.value_type.byte_width)
        return partial(_to_list, _converter(kind.value_type))
    if types.is_struct(kind):
        return partial(_to_struct, {field.name: _converter(field.type) for field in kind})
    if types.is_map(kind):
        return partial(_to_map, _converter(kind.key_type), _converter(kind.item_type))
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


def _to_narrow_float_list(threshold: float, width: int, values: Any) -> Any:
    """Checks the norm of the list first, because checking each value of an embedding would be slow."""
    if isinstance(values, np.ndarray):
        if type(values) is np.ndarray and values.dtype.kind == "f" and values.itemsize <= width:
            return values
        values = values.tolist()
    try:
        in_range = math.hypot(*_to_list(None, values)) < threshold
    except TypeError:  # The list contains a null, or a value that the check below rejects.
        in_range = False
    return values if in_range else _to_list(partial(_to_narrow_float, threshold), values)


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
    converted = value.astype(f"{value.dtype.kind}8[{unit}]")
    if converted.astype(value.dtype) != value:  # The way back also reveals an overflow.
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


def _to_list(convert: _Converter | None, values: Any) -> Any:
    if type(values) is not list:
        if isinstance(values, (str, bytes, Mapping)):
            raise TypeError(f"expected a list, not {type(values).__name__}")
        if isinstance(values, np.ma.MaskedArray):  # Arrow would ignore the mask.
            values = values.tolist()
    return values if convert is None else [_apply(convert, value) for value in values]


def _to_struct(converters: dict[str, _Converter | None], value: Any) -> dict[str, Any]:
    fields = dict(_pairs(value))
    if len(fields) < len(value):
        raise ValueError("a field occurs twice")
    unknown = fields.keys() - converters.keys()
    if unknown:
        raise ValueError(f"the struct has no field {min(map(str, unknown))!r}")
    return {name: _apply(converters[name], item) for name, item in fields.items()}


def _to_map(convert_key: _Converter | None, convert_item: _Converter | None, value: Any) -> list[tuple[Any, Any]]:
    return [(_apply(convert_key, key), _apply(convert_item, item)) for key, item in _pairs(value)]


def _pairs(value: Any) -> Any:
    if isinstance(value, Mapping):
        return value.items()
    if not isinstance(value, (list, tuple)):
        raise TypeError(f"expected a dict or a list of pairs, not {type(value).__name__}")
    for pair in value:
        if not isinstance(pair, (tuple, list)) or len(pair) != 2:
            raise TypeError(f"{pair!r} is not a key-value pair")
    return value


# Single rows of typed topics


class RowValidator:
    """Validates each row of a typed topic when it is produced, so that an invalid row cannot fail a whole batch.

    Args:
        schema: The topic's log schema.
        topic: The topic's name, for error messages.
    """

    def __init__(self, schema: pa.Schema, topic: str) -> None:
        self._topic = topic
        self._types = {field.name: field.type for field in data_fields(schema)}
        self._checks = [(name, schema.field(name).nullable, _size_check(kind)) for name, kind in self._types.items()]

    def validate(self, row: Any) -> tuple[dict[str, Any], int]:
        """Returns a deep copy of the row and its approximate size in bytes.

        Raises:
            SchemaMismatch: The row is not a dict, or a column is unknown, is missing or has another type.
        """
        if type(row) is not dict and not isinstance(row, Mapping):
            raise SchemaMismatch(
                f"Topic {self._topic!r} is typed, so the value must be a dict with the columns "
                f"{', '.join(self._types)}, not {type(row).__name__}."
            )
        unknown = row.keys() - self._types.keys()
        if unknown:
            raise SchemaMismatch(
                f"Topic {self._topic!r} has no column {min(map(str, unknown))!r}. Its columns are "
                f"{', '.join(self._types)}."
            )
        copy, size = {**row}, 0
        for name, nullable, check in self._checks:
            value = copy.get(name)
            try:
                if type(value) not in _SCALAR_TYPES:
                    value = copy[name] = _snapshot(value)
                    if not nullable and exact_array([value], self._types[name]).null_count:  # For example, NaT.
                        value = None
                if value is not None:
                    size += check(value)
            except (*CONVERSION_ERRORS, RecursionError) as error:
                raise SchemaMismatch(
                    f"Column {name!r} of topic {self._topic!r} has type {self._types[name]} and cannot store this "
                    f"{type(row[name]).__name__} ({str(error).splitlines()[0]})."
                ) from error
            if value is None and not nullable:
                raise SchemaMismatch(f"Column {name!r} of topic {self._topic!r} is not nullable and requires a value.")
        return copy, size

    def to_columns(self, rows: Sequence[Mapping[str, Any]]) -> list[pa.Array]:
        """Converts validated rows to the topic's columns, without `timestamp`."""
        columns = []
        for name, kind in self._types.items():
            convert = pa.array if pa.types.is_integer(kind) else exact_array  # Integers need no second check.
            columns.append(convert([row.get(name) for row in rows], kind))
        return columns


def _size_check(kind: pa.DataType) -> Callable[[Any], int]:
    """Returns a function that validates a value and returns its size. Common values need no call into Arrow."""
    types = pa.types

    def convert(value: Any) -> int:
        if isinstance(value, bool) and not types.is_boolean(kind):
            raise TypeError("a bool is not a number")
        return int(exact_array([value], kind).nbytes)

    if types.is_integer(kind):
        bits = kind.bit_width
        low, high = (-(1 << bits - 1), 1 << bits - 1) if types.is_signed_integer(kind) else (0, 1 << bits)
        return lambda value: 8 if type(value) is int and low <= value < high else convert(value)
    if types.is_float64(kind):
        return lambda value: 8 if type(value) is float else convert(value)
    if types.is_string(kind) or types.is_large_string(kind):
        return lambda value: len(value) if type(value) is str and value.isascii() else convert(value)
    if types.is_binary(kind) or types.is_large_binary(kind):
        return lambda value: len(value) if type(value) is bytes or type(value) is bytearray else convert(value)
    return convert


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


def cast_column(column: pa.ChunkedArray, field: pa.Field, topic: str) -> pa.ChunkedArray:
    """Casts a column to the type of a field if no value changes.

    Numbers convert to other numeric types, and text and bytes convert to each other. Dictionaries are decoded, tensors
    become nested lists, and a column of nulls converts to any type.

    Raises:
        SchemaMismatch: The types are incompatible, a value would change, or the field does not allow nulls.
    """
    source = column.type
    if source != field.type:
        try:
            column = _cast(column, field.type)
        except (pa.ArrowException, OverflowError) as error:
            raise SchemaMismatch(
                f"Cannot convert column {field.name!r} from {source} to {field.type} for topic {topic!r} "
                f"({str(error).splitlines()[0]}). Cast the column, or create a topic with its type."
            ) from error
    # This check follows the cast, because the null count of a dictionary column omits nulls in the dictionary.
    if not field.nullable and column.null_count:
        raise SchemaMismatch(f"Column {field.name!r} contains nulls, but it is not nullable in topic {topic!r}.")
    return column


def _cast(column: pa.ChunkedArray, target: pa.DataType) -> pa.ChunkedArray:
    if pa.types.is_dictionary(column.type):
        column = _decode_dictionary(column)
    elif isinstance(column.type, pa.BaseExtensionType):
        column = pa.chunked_array([_unwrap_extension(chunk) for chunk in column.chunks], plain_type(column.type))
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
    if _is_text_or_bytes(kind):
        return "text"
    if types.is_timestamp(kind) and kind.tz is not None:
        return "instant"
    if types.is_timestamp(kind) or types.is_date(kind):
        return "local time"
    if types.is_time(kind):
        return "time of day"
    return "list" if _is_list(kind) else str(kind.id)


def _decode_dictionary(column: pa.ChunkedArray) -> pa.ChunkedArray:
    kind = column.type.value_type
    plain = {pa.string_view(): pa.string(), pa.binary_view(): pa.binary()}.get(kind)
    if plain is None:
        return column.cast(kind)
    # Arrow cannot `take` from views, which Polars uses for its categories.
    return pa.chunked_array([chunk.dictionary.cast(plain).take(chunk.indices) for chunk in column.chunks], plain)


def _unwrap_extension(column: pa.ExtensionArray) -> pa.Array:
    """Returns the values of an extension column with the type `plain_type(column.type)`."""
    storage, plain = column.storage, plain_type(column.type)
    permutation = getattr(column.type, "permutation", None)
    if permutation and permutation != sorted(permutation):
        raise pa.ArrowInvalid("the dimensions of the tensors are permuted")
    if pa.types.is_struct(storage.type) and not pa.types.is_struct(plain):
        storage = pc.struct_field(storage, "data")
    items = storage.flatten() if _is_list(storage.type) else storage
    # Tensors store NaT as a number, which would be read back as a time.
    has_times = pa.types.is_timestamp(items.type) or pa.types.is_duration(items.type)
    if has_times and pc.any(pc.equal(items.cast(pa.int64()), _NUMPY_NAT)).as_py():
        raise pa.ArrowInvalid("a tensor contains NaT")
    if storage.type == plain:
        return storage
    # The storage has one flat list for each tensor, regardless of the number of dimensions.
    shape = column.type.shape
    size = math.prod(shape)
    flat = storage.cast(pa.list_(storage.type.value_type, size))
    values = flat.values.slice(flat.offset * size, len(flat) * size)
    for length in reversed(shape[1:]):
        values = pa.FixedSizeListArray.from_arrays(values, length)
    return pa.FixedSizeListArray.from_arrays(values, type=plain, mask=flat.is_null() if flat.null_count else None)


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
    if _is_list(source) and _is_list(target):
        item = source.value_field.with_type(_resolve_null_types(source.value_type, target.value_type))
        if types.is_fixed_size_list(source):
            return pa.list_(item, source.list_size)
        return pa.large_list(item) if types.is_large_list(source) else pa.list_(item)
    return source


def _converts_text(source: pa.DataType, target: pa.DataType) -> bool:
    """Returns whether a cast would parse or format text at any level of nesting."""
    types = pa.types
    if types.is_dictionary(source):
        return _converts_text(source.value_type, target)
    if isinstance(source, pa.BaseExtensionType):
        return _converts_text(source.storage_type, target)
    if types.is_struct(source) and types.is_struct(target):
        targets = {field.name: field.type for field in target}
        return any(_converts_text(field.type, targets[field.name]) for field in source if field.name in targets)
    if types.is_map(source) and types.is_map(target):
        return _converts_text(source.key_type, target.key_type) or _converts_text(source.item_type, target.item_type)
    if _is_list(source) and _is_list(target):
        return _converts_text(source.value_type, target.value_type)
    return _is_text_or_bytes(source) != _is_text_or_bytes(target)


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
    return _is_list(kind) and _equal_columns(pc.list_flatten(left), pc.list_flatten(right))


# Tables


class TableConverter:
    """Converts the data of `produce_batch` to a record batch with a topic's log schema.

    Args:
        schema: The topic's log schema.
        topic: The topic's name, for error messages.
        typed: Whether the topic is typed.
        key_serializer: The producer's key serializer. A typed topic ignores it.
        value_serializer: The producer's value serializer. A typed topic ignores it.
    """

    def __init__(
        self,
        schema: pa.Schema,
        topic: str,
        *,
        typed: bool,
        key_serializer: Serializer | None = None,
        value_serializer: Serializer | None = None,
    ) -> None:
        self._schema = schema
        self._fields = {field.name: field for field in schema}
        self._metadata_columns = MetadataColumns.beside(schema.names[:-1])
        self._timestamp_column = self._metadata_columns.timestamp
        self._topic = topic
        self._typed = typed
        self._key_serializer = None if typed else key_serializer
        self._value_serializer = None if typed else value_serializer

    def convert(self, data: Any, now_ms: int, key_column: str | None = None) -> pa.RecordBatch:
        """Returns the rows as one record batch. Arrow data of the right type is not copied, and all other data is.

        Args:
            data: Any data that `Producer.produce_batch` accepts.
            now_ms: The timestamp for rows that have none.
            key_column: For an untyped topic, the column that contains the keys. Integers become 8 big-endian bytes.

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
        columns = self._select_columns(table, key_column)
        rows = table.num_rows
        arrays = []
        for name, field in self._fields.items():
            column = columns.get(name)
            if name == self._timestamp_column:
                arrays.append(self._timestamps(column, rows, now_ms))
            elif column is not None:
                arrays.append(_combine_chunks(cast_column(column, field, self._topic)))
            elif field.nullable:
                cached = not self._typed and rows <= _MAX_CACHED_NULL_ROWS
                arrays.append(_cached_nulls(rows, name) if cached else nulls(rows, field.type))
            else:
                raise SchemaMismatch(f"The table lacks column {name!r} ({field.type}) of topic {self._topic!r}.")
        return pa.RecordBatch.from_arrays(arrays, schema=self._schema)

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
        raise SchemaMismatch(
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
                if name in self._fields and name not in schema.names:
                    raise SchemaMismatch(
                        f"Column {name!r} was the index of a DataFrame and is missing from the table. Pass "
                        "preserve_index=True to Table.from_pandas, or index=True to DataFrame.to_parquet."
                    )

    def _from_arrays(
        self, columns: list[tuple[Any, Any]], convert: Callable[[Any, pa.DataType | None], pa.Array]
    ) -> pa.Table:
        """Builds a table from named columns. `convert` receives each column and its type in the topic, or None."""
        names, arrays = [str(name) for name, _ in columns], []
        for name, (_, column) in zip(names, columns, strict=True):
            kind = self._fields[name].type if name in self._fields else None
            try:
                arrays.append(convert(column, None if name == self._timestamp_column else kind))
            except CONVERSION_ERRORS as error:
                target = "Arrow" if kind is None else kind
                raise SchemaMismatch(
                    f"Cannot convert column {name!r} to {target} for topic {self._topic!r}: {error}"
                ) from error
        if len(set(map(len, arrays))) > 1:
            raise SchemaMismatch(f"The columns differ in length: {dict(zip(names, map(len, arrays), strict=True))}.")
        return pa.Table.from_arrays(arrays, names)

    def _from_pandas(self, frame: Any, key_column: str | None) -> pa.Table:
        columns = list(frame.items())
        names = [str(name) for name in frame.columns]
        # A level of the index is written if the topic has a column for it. Other levels only label the rows.
        for level, level_name in enumerate(frame.index.names):
            name = _index_column_name(level_name, level, names)
            if name in self._fields or name == key_column:
                columns.append((name, frame.index.get_level_values(level)))
        return self._from_arrays(columns, self._from_series)

    @staticmethod
    def _from_series(series: Any, kind: pa.DataType | None) -> pa.Array:
        if series.dtype != np.object_ or kind is None:
            # Without the copy, Arrow would share memory that the caller may change before it is sent.
            return pa.array(series.copy(deep=True), from_pandas=True)
        leaves = leaf_types(kind)
        needs_type = _contains_map(kind) or any(map(pa.types.is_temporal, leaves))
        if not needs_type and not (pa.types.is_nested(kind) and any(map(pa.types.is_floating, leaves))):
            return pa.array(series, from_pandas=True)
        # Arrow's inference would not recognize maps, would truncate times to the type of the first one, and would turn
        # a NaN inside a list into null.
        values = [None if missing else value for missing, value in zip(series.isna(), series, strict=True)]
        return exact_array(values, kind if needs_type else None)

    @staticmethod
    def _from_numpy(array: np.ndarray[Any, Any], kind: pa.DataType | None) -> pa.Array:
        if array.ndim == 0:
            raise ValueError("the array has no dimensions")
        if array.dtype == np.object_:
            return exact_array(array.tolist(), kind)
        flat = array.reshape(-1)
        if array.dtype.kind in "SU":  # Arrow would end each string at its first zero byte.
            values = pa.array(flat.tolist(), pa.binary() if array.dtype.kind == "S" else pa.string())
        else:
            values = pa.array(flat.astype(flat.dtype.newbyteorder("=")))  # This also copies the data.
        if pa.types.is_timestamp(values.type) and kind is not None and getattr(leaf_types(kind)[0], "tz", None):
            values = values.cast(pa.timestamp(values.type.unit, "UTC"))  # NumPy has no time zones.
        for length in reversed(array.shape[1:]):
            if length == 0:
                raise ValueError(f"the shape {array.shape} has an empty dimension")
            values = pa.FixedSizeListArray.from_arrays(values, length)
        return values

    def _from_dicts(self, rows: Sequence[Any], key_column: str | None) -> pa.Table:
        """Converts each value as `produce` would. A value that a row lacks is null."""
        if not rows:
            return self._schema.empty_table()
        if self._key_serializer is not None and key_column == "value":
            raise SerializationError(
                "key_column='value' cannot be used with a key_serializer. Put the keys in a column named 'key'."
            )
        names: dict[str, None] = {}
        for row in rows:
            if not isinstance(row, Mapping):
                raise SchemaMismatch(
                    f"The list for produce_batch() must contain dicts, not {type(row).__name__}. Use produce() for a "
                    "single record."
                )
            names.update(dict.fromkeys(row))
        # A table without columns has no rows, and an untyped topic requires the column `value`.
        required = self._fields.get("value", self._schema.field(0))
        if not names or (required.nullable and names.keys() <= {*self._fields, key_column}):
            names.setdefault(required.name)
        columns = []
        for name in names:
            values = [row.get(name) for row in rows]
            convert = timestamp_ms if name == self._timestamp_column else self._serializer_of(name, key_column)
            columns.append((name, values if convert is None else [_apply(convert, value) for value in values]))
        return self._from_arrays(columns, exact_array)

    def _serializer_of(self, name: str, key_column: str | None) -> Serializer | None:
        if name == "value":
            return self._value_serializer
        return self._key_serializer if name in ("key", key_column) else None

    def _check_serialized(self, table: pa.Table | pa.RecordBatch, key_column: str | None) -> None:
        """Rejects a column that would need a serializer. Serializers apply only to a list of dicts."""
        for field in table.schema:
            kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
            if self._serializer_of(field.name, key_column) and not (pa.types.is_null(kind) or _is_text_or_bytes(kind)):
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
                continue
            if name in columns:
                raise SchemaMismatch(f"The table has two columns named {name!r}. Rename one of them.")
            columns[name] = column if isinstance(column, pa.ChunkedArray) else pa.chunked_array([column])
        if not self._typed:
            if key_column is not None and key_column != "key":
                self._move_key_column(columns, key_column)
            if "value" not in columns:
                raise SchemaMismatch(
                    f"Topic {self._topic!r} is untyped, so the table must have a column named 'value'. To store your "
                    "own columns, create a topic with a schema."
                )
        unknown = columns.keys() - self._fields.keys()
        if unknown:
            hint = "" if self._typed else " (an untyped topic has only key, value, headers and timestamp)"
            raise SchemaMismatch(
                f"Topic {self._topic!r} has no column {min(unknown)!r}{hint}. Drop the column, or create a topic that "
                "has it."
            )
        return columns

    def _is_position(self, name: str, kind: pa.DataType) -> bool:
        """Returns whether a column can be one that a consumer has added, such as `offset`.

        Ignoring those columns lets you produce a table that you have read from another topic.
        """
        if name not in self._metadata_columns.computed:
            return False
        kind = kind.value_type if pa.types.is_dictionary(kind) else kind
        has_expected_type = _is_text_or_bytes if name == self._metadata_columns.topic else pa.types.is_integer
        return bool(pa.types.is_null(kind) or has_expected_type(kind))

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
        columns["key"] = cast_column(column, DEFAULT_SCHEMA.field("key").with_name(key_column), self._topic)

    def _timestamps(self, column: pa.ChunkedArray | None, rows: int, now_ms: int) -> pa.Array:
        if column is None:
            times = np.empty(rows, dtype=np.int64)
            times.fill(now_ms)
            return pa.Array.from_buffers(TIMESTAMP_TYPE, rows, [None, pa.py_buffer(times)])
        try:
            if pa.types.is_integer(column.type):
                column = column.cast(pa.int64()).cast(TIMESTAMP_TYPE)
            elif pa.types.is_timestamp(column.type):
                # Rounding in UTC avoids errors for local times that are ambiguous at the end of daylight saving time.
                column = column.cast(pa.timestamp(column.type.unit, "UTC"))
                column = pc.floor_temporal(column, unit="millisecond").cast(TIMESTAMP_TYPE)
            column = cast_column(column, pa.field(self._timestamp_column, TIMESTAMP_TYPE), self._topic)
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
