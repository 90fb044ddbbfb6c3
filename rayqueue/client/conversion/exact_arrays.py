"""Prepares a small dict of NumPy arrays and lists for one call of the codec, without building an Arrow table.

This module has no rules for values, and rejects nothing. An array with the dtype of its column needs no check. Other
numbers pass through `items_from_numpy`, and Python values through `exact_array`. `TableConverter` converts or rejects
every other dict, and its result for these columns would be the same.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.casts import is_stored_unchanged
from rayqueue.client.conversion.large_inputs import estimate_size
from rayqueue.client.conversion.python_values import exact_array
from rayqueue.client.conversion.rejections import CONVERSION_ERRORS
from rayqueue.client.conversion.tensors import items_from_numpy, uniform_lists
from rayqueue.common.format.schema.column_types import ColumnType, is_list, numpy_dtype
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.row_sizes import null_size
from rayqueue.common.format.schema.schemas import nulls

# A conversion is repeated if the dict is declined later. Above these sizes, that would cost more than a table does.
_MAX_OBJECT_ROWS = 512
_MAX_CONVERTED_BYTES = 256 << 10


class ExactArrays:
    """Prepares the dicts for one version of a typed topic."""

    def __init__(self, schema: LogSchema) -> None:
        self._columns = {name: _Column(kind, name == schema.key_column) for name, kind in schema.declared.items()}

    def buffers(self, data: dict[Any, Any], max_size: int) -> tuple[list[Any], int] | None:
        """Returns the arguments for `TableCopier.snapshot_values`, or None. No column may exceed `max_size` bytes."""
        rows = 0
        has_array = False  # A dict that has only short lists costs less as rows.
        for values in data.values():
            is_array = type(values) is np.ndarray and values.ndim > 0
            if not (is_array or type(values) is list):
                return None
            rows = rows or len(values)
            if not rows or len(values) != rows or (is_array and values.nbytes > max_size):
                return None
            has_array |= is_array
        if not has_array or not data.keys() <= self._columns.keys():
            return None
        buffers: list[Any] = []
        with_objects = []
        for name, column in self._columns.items():
            values = data.get(name)
            if values is None:
                buffer = column.omitted(rows, max_size)
            elif type(values) is list or values.dtype.kind == "O":
                with_objects.append((len(buffers), column))
                buffer = values
            else:
                buffer = column.from_numbers(values)
            if buffer is None:
                return None
            buffers.append(buffer)
        # Python values take the longest, so they wait until no other column can be declined.
        for position, column in with_objects:
            buffers[position] = column.from_objects(buffers[position], max_size)
            if buffers[position] is None:
                return None
        return buffers, rows


class _Column:
    """Prepares the values of one column. Each method returns a buffer, an Arrow array, or None to decline them."""

    def __init__(self, column: ColumnType, is_key: bool) -> None:
        self._column = column
        self._is_nullable = column.field.nullable
        self._may_be_omitted = self._is_nullable and not is_key
        self._null_size = null_size(column.storage)
        # The converter of a nested value could consume an iterator, which `TableConverter` may still have to read.
        self._takes_objects = not column.children and is_stored_unchanged(column.storage, column)
        self._has_items = is_list(column.storage)
        self._has_offsets = self._has_items and not isinstance(column.storage, pa.FixedSizeListType)
        item = column.children[0] if self._has_items else column
        self._item_type = item.storage
        self._dtype = numpy_dtype(item.storage)
        self._takes_numbers = not item.extension and self._dtype.kind in "biuf" and _has_order_of_numpy(column)
        self._row_shape = _row_shape(column)

    def omitted(self, rows: int, max_size: int) -> pa.Array | None:
        return (
            nulls(rows, self._column.storage) if self._may_be_omitted and rows * self._null_size <= max_size else None
        )

    def from_objects(self, values: list[Any] | np.ndarray[Any, Any], max_size: int) -> pa.Array | None:
        if not self._takes_objects or len(values) > _MAX_OBJECT_ROWS or len(values) * self._null_size > max_size:
            return None
        objects = values if isinstance(values, list) else values.tolist()
        if estimate_size(objects)[1] > max_size:
            return None
        try:
            array = exact_array(objects, self._column)
        except CONVERSION_ERRORS:
            return None
        lacks_required_value = array.null_count and not self._is_nullable
        return None if lacks_required_value or isinstance(array, pa.ChunkedArray) else array

    def from_numbers(self, array: np.ndarray[Any, Any]) -> Any:
        has_shape = array.ndim == 2 if self._row_shape is None else array.shape[1:] == self._row_shape
        if not (self._takes_numbers and has_shape and array.size):
            return None
        dtype = array.dtype
        nan_is_null = dtype.kind == "f" and self._is_nullable and not self._has_items
        if nan_is_null and np.count_nonzero(np.isnan(array)):
            return None
        if dtype == self._dtype and not self._has_offsets:
            return np.packbits(array, bitorder="little") if dtype.kind == "b" else array.ravel()
        if array.nbytes > _MAX_CONVERTED_BYTES or (items := items_from_numpy(array, self._item_type)) is None:
            return None
        if self._has_offsets:
            return uniform_lists(items, len(array), array.size // len(array), self._column.storage)
        return items.buffers()[1]


def _has_order_of_numpy(column: ColumnType) -> bool:
    """Returns whether a column stores the items of a NumPy array unchanged and in row-major order."""
    if (tensor := column.tensor) is None:
        return not column.extension
    if not tensor.shape or tensor.axes != tuple(range(tensor.ndim)):
        return False
    size = math.prod(tensor.shape)
    return getattr(column.storage, "list_size", size) == size and tensor.dtype == numpy_dtype(tensor.item_type)


def _row_shape(column: ColumnType) -> tuple[int, ...] | None:
    """Returns the shape of a row, such as `(384,)` for `fixed_size_list<float>[384]`, or None if it can vary."""
    if column.tensor is not None:
        return column.tensor.shape
    if isinstance(column.storage, pa.FixedSizeListType):
        return (column.storage.list_size,)
    return None if is_list(column.storage) else ()
