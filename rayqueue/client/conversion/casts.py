"""Conversion of Arrow columns to the types of a topic."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.decoding import to_python, to_storage
from rayqueue.client.conversion.python_values import (
    CONVERSION_ERRORS,
    exact_array,
)
from rayqueue.client.conversion.tensors import (
    join_lists,
    join_tensors,
    list_levels,
    split_lists,
    split_tensors,
)
from rayqueue.errors import SchemaMismatch
from rayqueue.format.schema.column_types import (
    ColumnType,
    children_of,
    is_list,
    is_text_or_bytes,
    validity,
    with_children,
    with_fields,
)

_NUMPY_NAT = -(2**63)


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
                values = decode_dictionary(values)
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
        column = decode_dictionary(column)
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


def decode_dictionary(column: pa.ChunkedArray) -> pa.ChunkedArray:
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
