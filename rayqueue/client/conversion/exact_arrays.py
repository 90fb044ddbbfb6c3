"""Recognizes a dict of NumPy arrays that already have the dtypes and the shapes of a topic's columns.

Such arrays need neither a cast nor a check of their values. This module rejects nothing. `TableConverter` converts or
rejects every other dict, and its result for these arrays would be the same.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.format.schema.column_types import ColumnType, numpy_dtype
from rayqueue.format.schema.log_schema import LogSchema


class _ArrayForm(NamedTuple):
    """The NumPy array for a column. The form for `fixed_size_list<float>[384]` has float32 and the shape `(384,)`."""

    name: str
    dtype: np.dtype[Any]
    row_shape: tuple[int, ...]
    nan_is_null: bool


class ExactArrays:
    """Recognizes the arrays for one version of a typed topic."""

    def __init__(self, schema: LogSchema) -> None:
        forms = [_form_of(name, column) for name, column in schema.declared.items()]
        self._forms = [] if None in forms else [form for form in forms if form is not None]

    def buffers(self, columns: dict[Any, Any], max_size: int) -> tuple[list[np.ndarray], int] | None:
        """Returns the arguments for `TableCopier.snapshot_values`, or None. No array may exceed `max_size` bytes."""
        if not self._forms or len(columns) != len(self._forms):
            return None
        buffers = []
        rows = 0
        for name, dtype, row_shape, nan_is_null in self._forms:
            array = columns.get(name)
            if type(array) is not np.ndarray or array.dtype != dtype or not array.ndim or array.shape[1:] != row_shape:
                return None
            rows = rows or len(array)
            if not rows or len(array) != rows or array.nbytes > max_size:
                return None
            if nan_is_null and np.count_nonzero(np.isnan(array)):
                return None
            values = array.ravel()
            buffers.append(np.packbits(values, bitorder="little") if dtype.kind == "b" else values)
        return buffers, rows


def _form_of(name: str, column: ColumnType) -> _ArrayForm | None:
    """Returns the form for a column of numbers, or of lists or tensors with a fixed number of them."""
    storage = column.storage
    row_shape: tuple[int, ...] = ()
    item = column
    if isinstance(storage, pa.FixedSizeListType) and storage.list_size:
        item, row_shape = column.children[0], (storage.list_size,)
        if (tensor := column.tensor) is not None:
            is_row_major = tensor.axes == tuple(range(tensor.ndim))
            if not (tensor.shape and is_row_major and math.prod(tensor.shape) == storage.list_size):
                return None
            row_shape = tensor.shape
        elif column.extension:
            return None
    dtype = numpy_dtype(item.storage)
    if item.extension or dtype.kind not in "biuf" or (column.tensor is not None and column.tensor.dtype != dtype):
        return None
    nan_is_null = dtype.kind == "f" and not row_shape and column.field.nullable
    return _ArrayForm(name, dtype, row_shape, nan_is_null)
