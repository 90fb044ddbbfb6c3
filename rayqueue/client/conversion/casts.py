"""Conversion of Arrow columns to the types of a topic.

`python_values` decides which values a type accepts. This module applies the same rules to whole arrays where it can do
so with certainty. It converts any other array through Python values, which also gives the errors their details. Arrow's
"safe" cast alone would round floats, drop the time of day from a timestamp, and parse text as numbers.
"""

# Decision: The rules for Python values decide for every writer.
# Reason: With separate rules for rows, tables and `write_topic`, the same data could pass one of them and fail or
#   change in another. A faster path that never rejects a value cannot disagree about what is rejected.
# Cost: A rare conversion, such as one from floats to decimals, takes a few microseconds for each value.

from __future__ import annotations

from datetime import datetime
from functools import lru_cache
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.decoding import to_python, to_python_or_scalars, to_storage
from rayqueue.client.conversion.python_values import BOOL8, exact_array, plain_column, unknown_field
from rayqueue.client.conversion.rejections import RejectedValue, UnfitValue, explaining_rejections, inside_field
from rayqueue.client.conversion.tensors import (
    items_from_numpy,
    join_lists,
    join_tensors,
    list_levels,
    split_lists,
    split_tensors,
)
from rayqueue.common.format.json.json_columns import is_json
from rayqueue.common.format.schema.column_types import (
    UUID,
    ColumnType,
    fixed_width_values,
    flatten,
    is_list,
    is_text_or_bytes,
    list_lengths,
    numpy_dtype,
    validity,
    with_children,
)
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices, has_nested_fixed_lists
from rayqueue.common.format.schema.schemas import leaf_types, nulls
from rayqueue.common.format.schema.unix_times import has_wrong_unit

_PANDAS_PERIOD = "pandas.period"
_NUMPY_NAT = -(2**63)
_MAX_DECIMAL_DIGITS = 38
# A float64 keeps every decimal number with this many digits.
_FLOAT_DIGITS = 15


def cast_column(
    values: pa.ChunkedArray, field: pa.Field, target: ColumnType, topic: str, allow_pickle: bool = False
) -> pa.ChunkedArray:
    """Converts a column to the storage type of a topic's column. A column of that type is usually not copied.

    Arrow can select rows from the result, even if the caller has passed a slice. See `fixed_lists`.

    Args:
        values: The column.
        field: The column's field, whose metadata can name an extension type.
        target: The type of the topic's column.
        topic: The topic's name, for error messages.
        allow_pickle: Whether to unpickle Python objects for a column of another type.

    Raises:
        SchemaMismatch: A value does not fit the type or would change, or a required field has a null.
    """
    with explaining_rejections(field.name, topic):
        values = copy_unsafe_slices(values)
        if values.null_count == len(values) and values.type != target.storage:
            values = pa.chunked_array([nulls(len(values), target.storage)])
        elif values.type != target.storage or target.has_extension:
            if pa.types.is_dictionary(values.type):
                values = decode_dictionary(values)
            source = _source_type(field, values.type)
            chunks = [_convert_chunk(to_storage(one, source), source, target, allow_pickle) for one in values.chunks]
            values = pa.chunked_array(chunks, target.storage)
        if not target.field.nullable and values.null_count:
            raise _null_in_required_field(target)
        for chunk in values.chunks:
            check_values(chunk, target)
    return values


def is_stored_unchanged(kind: pa.DataType, target: ColumnType) -> bool:
    """Returns whether `cast_column` only has to check the null count of a column with the type `kind`."""
    needs_work = target.has_extension or _needs_checks(target) or has_nested_fixed_lists(kind)
    return kind == target.storage and not needs_work


def _source_type(field: pa.Field, kind: pa.DataType) -> ColumnType:
    if field.metadata or kind.num_fields or isinstance(kind, pa.BaseExtensionType):
        return ColumnType(field.with_type(kind))
    return plain_column(kind)


def decode_dictionary(column: pa.ChunkedArray) -> pa.ChunkedArray:
    kind = column.type.value_type
    plain = {pa.string_view(): pa.string(), pa.binary_view(): pa.binary()}.get(kind)
    if plain is None:
        return column.cast(kind)
    # Arrow cannot `take` from views, which Polars uses for its categories.
    return pa.chunked_array([chunk.dictionary.cast(plain).take(chunk.indices) for chunk in column.chunks], plain)


def _convert_chunk(array: pa.Array, source: ColumnType, target: ColumnType, allow_pickle: bool) -> pa.Array:
    if allow_pickle and source.has_pickles and not target.has_pickles:
        return exact_array(to_python(array, source), target)
    return _convert(array, source, target)


def _convert(array: pa.Array, source: ColumnType, target: ColumnType) -> pa.Array:
    """Converts an array from the storage type of `source` to that of `target`."""
    if array.type == target.storage and _is_same_extension(source, target):
        return array
    if not (source.has_extension or target.has_extension):
        converted = _cast_exactly(array, target.storage)
        if converted is not None:
            return converted
    is_present = validity(array)
    if pa.types.is_floating(array.type) and not (pa.types.is_floating(target.storage) or target.is_pickled):
        is_present = is_present & ~np.isnan(fixed_width_values(array, numpy_dtype(array.type)))
    if not is_present.any():
        return nulls(len(array), target.storage)
    if is_present.all():
        return _convert_present(array, source, target)
    rows = _convert_present(array.filter(is_present), source, target)
    return rows.take(pa.array(np.cumsum(is_present) - 1, mask=~is_present))


def _is_same_extension(source: ColumnType, target: ColumnType) -> bool:
    """Returns whether two extension types give their storage the same meaning."""
    if source.tensor and target.tensor:
        return (source.tensor.shape, source.tensor.axes) == (target.tensor.shape, target.tensor.axes)
    if source.is_pickled and target.is_pickled:
        return True
    return bool(source.extension) and (source.extension, source.metadata) == (target.extension, target.metadata)


def _convert_present(rows: pa.Array, source: ColumnType, target: ColumnType) -> pa.Array:
    """Implements `_convert` for an array without nulls."""
    # These types are converted only through Python values.
    if (source.is_pickled and not source.is_opaque) or (target.is_pickled and source.has_pickles):
        raise TypeError("Python objects can be written only to a column of Python objects")
    if target.is_pickled:  # Ray Data infers the type of each block, so some blocks of objects have other types.
        return exact_array(to_python(rows, source), target)
    if _needs_python_values(source, target):
        return exact_array(_python_values(rows, source), target)
    if target.is_json and not is_text_or_bytes(rows.type):
        if any(node.extension and not node.tensor for node in source.walk()):
            raise TypeError(f"it has the type {source}, whose extension types have no meaning in JSON")
        return exact_array([_to_json_value(value, source) for value in _python_values(rows, source)], target)

    # An extension type gives its storage a meaning, which the conversion must keep.
    if not _is_same_extension(source, target):
        if _is_rearranged(source, target):
            rows = _rearrange_tensors(rows, source, target)
            return _convert(rows, plain_column(rows.type), plain_column(target.storage))
        # The stored number of an extension type is no time. That of a period has no meaning without its frequency.
        is_reinterpreted = pa.types.is_temporal(target.storage) and not pa.types.is_temporal(rows.type)
        is_period = source.extension == _PANDAS_PERIOD
        if source.extension and (target.extension or is_reinterpreted or is_period):
            raise TypeError(f"it has the extension type {source}, but the topic has {target}")

    # Only the storage remains to be converted.
    converted = _convert_storage(rows, source, target)
    return exact_array(_python_values(rows, source), target) if converted is None else converted


def _convert_storage(rows: pa.Array, source: ColumnType, target: ColumnType) -> pa.Array | None:
    """Converts an array without nulls as a whole. It returns None if only Python values can show whether it fits."""
    types = pa.types
    kind = target.storage
    # Nested types
    if types.is_struct(rows.type) and types.is_struct(kind):
        return _convert_structs(rows, source, target)
    if types.is_struct(rows.type) and types.is_map(kind):
        return _structs_to_maps(rows, source, target)
    if _has_entries(source) and types.is_map(kind):
        return _convert_maps(rows, source, target)
    if is_list(rows.type) and is_list(kind):
        return _convert_lists(rows, source, target)
    # Numbers
    if _is_binary_number(rows.type) and _is_binary_number(kind):
        return items_from_numpy(fixed_width_values(rows, numpy_dtype(rows.type)), kind)
    if types.is_float64(rows.type) and types.is_decimal128(kind):
        return _floats_to_decimals(rows, kind)
    if types.is_decimal128(rows.type) and types.is_float64(kind):
        return _decimals_to_floats(rows)
    if rows.type == pa.int64() and types.is_timestamp(kind):
        is_wrong = has_wrong_unit(fixed_width_values(rows, np.dtype(np.int64)), kind.unit)
        return None if is_wrong.any() else rows.view(kind)
    if rows.type == pa.int64() and types.is_duration(kind):
        return rows.view(kind)
    if types.is_integer(rows.type) and types.is_decimal(kind):  # Arrow casts only to decimals that fit any integer.
        return _cast_exactly(rows.cast(pa.decimal128(_MAX_DECIMAL_DIGITS)), kind)
    return None if source.children else _cast_exactly(rows, kind)


def _needs_python_values(source: ColumnType, target: ColumnType) -> bool:
    """Returns whether a cast of the storage could accept a value that `python_values` rejects.

    For example, the storage of a UUID accepts text, and the storage of a boolean in `bool8` is a number.
    """
    if source.extension == BOOL8:
        return target.extension != BOOL8
    if source.extension == UUID:
        return _is_text(target.storage)
    if target.extension == UUID:
        return _is_text(source.storage)
    if target.is_json:
        return is_text_or_bytes(source.storage) and not _is_text(source.storage)
    # Flat values do not show their shape. Only the exact storage type is taken for tensors without their type.
    return target.tensor is not None and not _is_rearranged(source, target) and source.storage != target.storage


def _is_text(kind: pa.DataType) -> bool:
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind))


def _python_values(rows: pa.Array, source: ColumnType) -> list[Any]:
    if any(node.is_pickled and not node.is_opaque for node in source.walk()):
        raise TypeError("Python objects can be written only to a column of Python objects")
    if pa.types.is_floating(rows.type):  # Python's floats would hide the precision of the type.
        return list(fixed_width_values(rows, numpy_dtype(rows.type)))
    if any(map(pa.types.is_time, leaf_types(rows.type))):
        rows.validate(full=True)  # Arrow would return the time 24:00 as 00:00.
    values = to_python_or_scalars(rows, source)
    if source.children and any(_type_family(kind) == "local time" for kind in leaf_types(rows.type)):
        return list(map(_with_numpy_times, values))
    return values


def _with_numpy_times(value: Any) -> Any:
    """Replaces each naive `datetime`, which would be in local time, with a `datetime64`, which is in UTC."""
    if type(value) is datetime and value.tzinfo is None:
        return np.datetime64(value)
    if type(value) is dict:
        return {name: _with_numpy_times(item) for name, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_with_numpy_times, value))
    return value


def _to_json_value(value: Any, source: ColumnType) -> Any:
    """Returns a value for a JSON column. Arrow fills the keys that an object lacks with nulls, so those are omitted."""
    if type(value) is dict:
        present = [child for child in source.children if value[child.field.name] is not None]
        return {child.field.name: _to_json_value(value[child.field.name], child) for child in present}
    if type(value) is not list:
        return value
    if not pa.types.is_map(source.storage):
        return [_to_json_value(item, source.children[0]) for item in value]
    members = {key: _to_json_value(item, source.children[0].children[1]) for key, item in value}
    if len(members) < len(value):
        raise ValueError("a key occurs twice in a map")
    return members


def _floats_to_decimals(floats: pa.Array, kind: pa.DataType) -> pa.Array | None:
    """Returns the decimals that the floats are printed as, or None if one of them has many digits or does not fit."""
    if not 0 <= kind.scale <= _FLOAT_DIGITS:
        return None
    values = fixed_width_values(floats, np.dtype(np.float64))
    factor = 10.0**kind.scale
    if not (abs(values) < 10.0**_FLOAT_DIGITS / factor).all():
        return None
    digits = np.rint(values * factor)
    if (digits / factor != values).any():
        return None
    decimals = pa.array(digits.astype(np.int64)).cast(pa.decimal128(_MAX_DECIMAL_DIGITS))
    return _cast_exactly(decimals.view(pa.decimal128(_MAX_DECIMAL_DIGITS, kind.scale)), kind)


def _decimals_to_floats(decimals: pa.Array) -> pa.Array | None:
    """Returns the floats that are printed as the decimals, or None if one of those has many digits."""
    scale = decimals.type.scale
    integers = _cast_exactly(decimals.view(pa.decimal128(_MAX_DECIMAL_DIGITS)), pa.int64())
    if integers is None or not 0 <= scale <= _FLOAT_DIGITS:
        return None
    digits = fixed_width_values(integers, np.dtype(np.int64)).astype(np.float64)
    return pa.array(digits / 10.0**scale) if (abs(digits) < 10.0**_FLOAT_DIGITS).all() else None


def _is_binary_number(kind: pa.DataType) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind))


def _cast_exactly(values: pa.Array, kind: pa.DataType) -> pa.Array | None:
    """Casts values within their family of types. It returns None if a value might change or be rejected."""
    if values.type == kind:
        return values
    family = _type_family(kind)
    if family == "instant" and pa.types.is_timestamp(values.type):
        values = values.view(pa.timestamp(values.type.unit, "UTC"))  # A column without a time zone is in UTC.
    if family is None or family != _type_family(values.type):
        return None
    try:
        result = values.cast(kind)
        return result if family == "text" or result.cast(values.type).equals(values) else None
    except pa.ArrowException:
        return None


def _type_family(kind: pa.DataType) -> str | None:
    """Returns a name that is equal for types between which Arrow's cast keeps the meaning of a value, or None."""
    types = pa.types
    if types.is_integer(kind) or types.is_decimal(kind):
        return "exact number"
    if is_text_or_bytes(kind):
        return "text"
    if types.is_timestamp(kind) and kind.tz is not None:
        return "instant"
    if types.is_timestamp(kind) or types.is_date(kind):
        return "local time"
    if types.is_time(kind):
        return "time of day"
    return "duration" if types.is_duration(kind) else None


# Nested types. These functions receive arrays without nulls.


def _convert_structs(rows: pa.Array, source: ColumnType, target: ColumnType) -> pa.Array:
    given = {}
    names = {child.field.name for child in target.children}
    for child, values in zip(source.children, flatten(rows), strict=True):
        name = child.field.name
        if name in given:
            raise ValueError(f"the field {name!r} occurs twice")
        if name not in names and values.null_count < len(values):
            (example,) = _python_values(values.drop_null().slice(0, 1), child)
            raise RejectedValue({name: example}, target, unknown_field(name))
        given[name] = values, child
    children = []
    for child in target.children:
        name = child.field.name
        with inside_field(name):
            children.append(_convert(*given[name], child) if name in given else nulls(len(rows), child.storage))
    return pa.Array.from_buffers(target.storage, len(rows), [None], children=children)


def _convert_lists(rows: pa.Array, source: ColumnType, target: ColumnType) -> pa.Array | None:
    """Returns None if a list does not have the fixed size of the target."""
    lengths = list_lengths(rows)
    if (lengths != getattr(target.storage, "list_size", lengths)).any():
        return None
    items = _convert(flatten(rows)[0], source.children[0], target.children[0])
    return join_lists(items, lengths.reshape(-1, 1), target.storage)


def _has_entries(column: ColumnType) -> bool:
    """Returns whether a type is a map, or a list of keys and values, which is how Polars represents one."""
    if not is_list(column.storage):
        return bool(pa.types.is_map(column.storage))
    return [child.field.name for child in column.children[0].children] == ["key", "value"]


def _convert_maps(rows: pa.Array, source: ColumnType, target: ColumnType) -> pa.Array:
    (entries,) = flatten(rows)
    keys, items = map(_convert, flatten(entries), source.children[0].children, target.children[0].children)
    return _build_maps(keys, items, list_lengths(rows), target)


def _structs_to_maps(rows: pa.Array, source: ColumnType, target: ColumnType) -> pa.Array:
    """Arrow infers a struct with one field for each key of any dict. The field is null where a dict lacks the key."""
    key, item = target.children[0].children
    keys = exact_array([child.field.name for child in source.children], key)
    fields = [nulls(0, item.storage)]
    for child, values in zip(source.children, flatten(rows), strict=True):
        with inside_field(child.field.name):
            fields.append(_convert(values, child, item))
    items = pa.concat_arrays(fields)
    is_present = validity(items).reshape(len(keys), len(rows)).T
    row_numbers, key_numbers = np.nonzero(is_present)
    items = items.take(key_numbers * len(rows) + row_numbers)
    return _build_maps(keys.take(key_numbers), items, is_present.sum(axis=1), target)


def _build_maps(keys: pa.Array, items: pa.Array, lengths: Any, target: ColumnType) -> pa.Array:
    if keys.null_count:
        raise _null_in_required_field(target.children[0].children[0])
    entries = pa.Array.from_buffers(target.children[0].storage, len(keys), [None], children=[keys, items])
    lists = join_lists(entries, lengths.reshape(-1, 1), pa.list_(entries.type))
    return with_children(lists, target.storage, [entries])


def _is_rearranged(source: ColumnType, target: ColumnType) -> bool:
    """Returns whether the values are tensors on one side, and tensors of another layout or lists on the other.

    Any other values for a tensor column can only be the storage of the tensors.
    """
    if target.tensor is not None:
        return source.tensor is not None or len(list_levels(source)) - 1 == target.tensor.ndim
    return source.tensor is not None and is_list(target.storage)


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
    if pa.types.is_timestamp(items.type) or pa.types.is_duration(items.type):  # Tensors store NaT as a number.
        items = pc.if_else(pc.equal(items.cast(pa.int64()), _NUMPY_NAT), None, items)
    if target.has_extension or (source.tensor and source.tensor.dtype.kind == "U"):
        raise TypeError("the types are incompatible")
    return join_lists(items, shapes, target.storage)


# Values that have the right type, but that the topic does not allow


@lru_cache(maxsize=4096)
def _needs_checks(column: ColumnType) -> bool:
    if column.tensor is not None or column.is_json or _has_range(column.storage):
        return True
    fields = _inner_fields(column)
    may_contain_nulls = fields[1:] if pa.types.is_map(column.storage) else fields  # Arrow allows no null as a key.
    return any(map(_needs_checks, fields)) or not all(child.field.nullable for child in may_contain_nulls)


def _has_range(kind: pa.DataType) -> bool:
    return bool(pa.types.is_time(kind) or pa.types.is_decimal(kind) or pa.types.is_date64(kind))


def _inner_fields(column: ColumnType) -> list[ColumnType]:
    """Returns the fields of a struct, the item of a list, or the key and the item of a map."""
    return column.children[0].children if pa.types.is_map(column.storage) else column.children


def check_values(array: pa.Array, column: ColumnType) -> None:
    """Checks an array of the storage type at every depth. The array itself may contain nulls.

    Raises:
        RejectedValue: A required field has a null, a text is not JSON, or a value is outside the range of its type.
        ValueError: A tensor is invalid.
    """
    if not _needs_checks(column):
        return
    if column.tensor is not None:
        column.tensor.split(array)
    elif column.is_json:
        invalid = [text for text in array.drop_null().to_pylist() if not is_json(text)]
        exact_array(invalid, column)  # This raises the error for the first of them.
    elif column.children:
        rows = array.drop_null() if array.null_count else array
        if pa.types.is_map(rows.type):
            (rows,) = flatten(rows)
        for child, values in zip(_inner_fields(column), flatten(rows), strict=True):
            with inside_field(child.field.name if pa.types.is_struct(column.storage) else ""):
                if values.null_count and not child.field.nullable:
                    raise _null_in_required_field(child)
                check_values(values, child)
    else:
        array.validate(full=True)


def _null_in_required_field(column: ColumnType) -> RejectedValue:
    return RejectedValue(
        None, column, UnfitValue("it is not nullable", "Fill in the missing values, or drop their rows.")
    )
