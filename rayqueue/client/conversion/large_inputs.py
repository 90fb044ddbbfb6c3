"""Divides the data of `produce_batch` into parts that can be converted one at a time.

A conversion returns one record batch, and a column of that batch cannot exceed 2 GiB. The size that matters is the one
after the conversion. It can be far above the size of the input, whose rows can share a dictionary or a Python object.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.dict_columns import is_pandas_column, pandas_values
from rayqueue.client.conversion.exports import export_table, is_exported_frame, is_pandas
from rayqueue.client.conversion.foreign_tensors import as_numpy, is_tensor
from rayqueue.client.conversion.integrity import is_too_deep
from rayqueue.client.conversion.rejections import UnfitValue
from rayqueue.client.conversion.schema_cache import per_schema
from rayqueue.common.format.schema.column_types import is_text_or_bytes
from rayqueue.common.util.instance_values import unpack_instance
from rayqueue.errors import SchemaMismatch

# The estimated size above which data is divided. An estimate can be eight times too low before a column overflows.
MAX_PART_BYTES = 256 << 20
# The largest offset of a string, binary or list column.
_MAX_OFFSET = 2**31 - 1

# The size of Python objects is estimated from at most this many rows, and from at most every 31st row.
_SAMPLE_ROWS = 256
_MIN_SAMPLE_STEP = 31
# The estimate ignores deeper levels, because an object can contain itself.
_MAX_SAMPLE_DEPTH = 6
# The estimated size of a number or an offset.
_WORD_BYTES = 8


def column_arrays(frame: Any) -> list[Any]:
    """Returns the NumPy array or the extension array of each column of a DataFrame. The caller must not modify them."""
    # The public API creates a Series for each column, which takes longer than converting a short column.
    if hasattr(type(frame), "_iter_column_arrays"):
        return list(frame._iter_column_arrays())
    return [pandas_values(one) for _, one in frame.items()]


def _is_backed_by_arrow(dtype: Any) -> bool:
    return getattr(dtype, "storage", None) == "pyarrow"


def divide(data: Any) -> Iterator[Any]:
    """Yields consecutive parts of about `MAX_PART_BYTES` at most. Small or invalid data is the only part.

    A dict must be a result of `as_columns`.
    """
    if is_exported_frame(data):
        with suppress(SchemaMismatch):  # The conversion raises it again.
            data = export_table(data)  # For example, Polars exports its columns without a copy.
    rows, size = estimate_size(data)
    if rows <= 1 or size <= MAX_PART_BYTES:
        yield _detach(data)
        return
    step = math.ceil(rows / math.ceil(size / MAX_PART_BYTES))
    for start in range(0, rows, step):
        yield from divide(_select(data, slice(start, start + step)))  # The rows can differ in size.


def _select(data: Any, rows: slice) -> Any:
    if isinstance(data, Mapping):
        return {name: _select(column, rows) for name, column in data.items()}
    return getattr(data, "iloc", data)[rows]


def _detach(data: Any) -> Any:
    """Copies the columns that are slices of an array above 2 GiB. Arrow cannot cast their offsets to 32 bits."""
    if isinstance(data, (pa.Table, pa.RecordBatch)) and data.get_total_buffer_size() > _MAX_OFFSET:
        return type(data).from_arrays(list(map(_detach_column, data.columns)), schema=data.schema)
    if isinstance(data, Mapping):
        for name, column in data.items():
            if not isinstance(column, np.ndarray) and (detached := _detach_in_dict(column)) is not column:
                data = {**data, name: detached}
        return data
    if is_pandas(data):
        for position, values in enumerate(column_arrays(data)):
            if (detached := _detach_pandas_values(values)) is not values:
                data = data.copy(deep=False)
                data.isetitem(position, detached)
    return data


def _detach_in_dict(column: Any) -> Any:
    if isinstance(column, pa.ChunkedArray):
        return _detach_column(column) if column.get_total_buffer_size() > _MAX_OFFSET else column
    if not is_pandas_column(column):
        return column
    values = pandas_values(column)
    if (detached := _detach_pandas_values(values)) is values:
        return column
    return type(column)(detached, index=column.index) if hasattr(column, "iloc") else detached


def _detach_pandas_values(values: Any) -> Any:
    if _is_backed_by_arrow(values.dtype) and pa.array(values).get_total_buffer_size() > _MAX_OFFSET:
        return values.dtype.__from_arrow__(_detach_column(pa.array(values)))
    return values


def _detach_column(column: pa.Array | pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
    if isinstance(column, pa.ChunkedArray):
        return pa.chunked_array(map(_detach_column, column.chunks), column.type)
    return pa.concat_arrays([column]) if column.get_total_buffer_size() > _MAX_OFFSET else column


def estimate_size(data: Any) -> tuple[int, float]:
    """Returns the number of rows and their estimated size after the conversion. Both are 0 for invalid data."""
    if isinstance(data, (pa.Table, pa.RecordBatch)):
        # Both bounds take much less time than the estimate. Each row, or else each chunk, can use the same buffers.
        size = data.get_total_buffer_size()
        bound = data.num_rows * size
        if bound > MAX_PART_BYTES and not _has_shared_values(data.schema):
            bound = size * len(data.to_batches()) if isinstance(data, pa.Table) else size
        return data.num_rows, bound if bound <= MAX_PART_BYTES else sum(map(_column_size, data.columns))
    if isinstance(data, (list, tuple)):
        return len(data), _sampled_size(data)
    if isinstance(data, Mapping):
        return _estimate_dict(data)
    if is_pandas(data):
        return len(data), sum(map(_pandas_size, column_arrays(data)))
    return 0, 0


def _estimate_dict(columns: Mapping[Any, Any]) -> tuple[int, float]:
    size = 0.0
    for column in columns.values():
        if isinstance(column, np.ndarray) and column.ndim:
            size += _numpy_size(column)
        elif isinstance(column, pa.ChunkedArray):
            size += _column_size(column)
        elif is_pandas_column(column):
            size += _pandas_size(pandas_values(column))
        else:
            return 0, 0
    lengths = set(map(len, columns.values()))
    return (lengths.pop(), size) if len(lengths) == 1 else (0, 0)


@per_schema
def _has_shared_values(schema: pa.Schema) -> bool:
    return any(is_too_deep(kind) or _can_share_values(kind) for kind in schema.types)


def _can_share_values(kind: pa.DataType) -> bool:
    """Returns whether several rows of an array might refer to one value, as those of a dictionary or a view do."""
    if isinstance(kind, (pa.ListType, pa.LargeListType, pa.FixedSizeListType, pa.StructType)):
        return any(_can_share_values(kind.field(index).type) for index in range(kind.num_fields))
    return not (pa.types.is_primitive(kind) or (is_text_or_bytes(kind) and not _is_view(kind)))


def _column_size(column: pa.Array | pa.ChunkedArray) -> float:
    return 0 if is_too_deep(column.type) else _arrow_size(column)  # The conversion rejects such a column.


def _arrow_size(array: pa.Array | pa.ChunkedArray) -> float:
    """Returns the size of a column in the plain layout. Unlike `nbytes`, it counts only what the rows refer to."""
    types = pa.types
    kind = array.type
    if not len(array) or types.is_null(kind):
        return 0
    if types.is_primitive(kind):
        return float(len(array) * kind.bit_width / 8)
    if isinstance(array, pa.ChunkedArray):
        return sum(map(_arrow_size, array.chunks))
    if isinstance(array, pa.ExtensionArray):
        return _arrow_size(array.storage)
    if _is_view(kind):  # A view has 16 bytes, and starts with the length of its value.
        return int(np.frombuffer(array.buffers()[1], np.uint32, 4 * len(array), 16 * array.offset)[::4].sum())
    if types.is_dictionary(kind):
        values = array.dictionary
        if is_text_or_bytes(values.type) and not _is_view(values.type):
            lengths = pc.binary_length(values).take(array.indices)
            return int(pc.sum(lengths, min_count=0).as_py()) + len(array) * _WORD_BYTES
        return len(array) * _arrow_size(values) / max(1, len(values))
    if types.is_run_end_encoded(kind):
        return len(array) * _arrow_size(array.values) / len(array.values)
    if types.is_struct(kind):
        return sum(_arrow_size(array.field(index)) for index in range(kind.num_fields))
    if types.is_union(kind) or types.is_list_view(kind) or types.is_large_list_view(kind):
        array.validate(full=True)  # Arrow follows the offset of each row to measure these types.
    if kind.num_fields == 1 and not types.is_union(kind):
        return _arrow_size(_list_values(array))
    return int(array.nbytes)


def _list_values(array: pa.Array) -> pa.Array:
    """Returns the values of all lists or maps. `flatten` would copy them if the array has nulls."""
    if isinstance(array, pa.FixedSizeListArray):
        return array.values.slice(array.offset * array.type.list_size, len(array) * array.type.list_size)
    if isinstance(array, (pa.ListArray, pa.LargeListArray)):
        offsets = array.offsets
        return array.values[offsets[0].as_py() : offsets[-1].as_py()]
    return array.flatten()


def _is_view(kind: pa.DataType) -> bool:
    return bool(pa.types.is_binary_view(kind) or pa.types.is_string_view(kind))


def _pandas_size(values: Any) -> float:
    if _is_backed_by_arrow(values.dtype):
        return _column_size(pa.array(values))
    # The kind "O" includes strings and categories.
    return _sampled_size(values) if values.dtype.kind == "O" else int(values.nbytes)


def _numpy_size(array: npt.NDArray[Any], depth: int = _MAX_SAMPLE_DEPTH) -> float:
    return _sampled_size(array.ravel(), depth) if array.dtype.kind in "OT" else array.nbytes


def _sampled_size(rows: Any, depth: int = _MAX_SAMPLE_DEPTH) -> float:
    """Estimates the size of a sequence of Python objects. Measuring all of them would double the conversion's time."""
    step = max(_MIN_SAMPLE_STEP, len(rows) // _SAMPLE_ROWS) | 1  # An even step would miss one of two alternating rows.
    positions = range(0, len(rows), step)
    size = sum(_object_size(rows[position], depth) for position in positions)
    return size * len(rows) / max(1, len(positions))


def _object_size(value: Any, depth: int) -> float:
    if isinstance(value, (bytes, str, bytearray)):
        return len(value) + _WORD_BYTES
    if isinstance(value, pa.Scalar):  # The scalar of a map is a `Mapping` whose `values` is no method.
        return _WORD_BYTES
    if depth and isinstance(members := unpack_instance(value), Mapping):
        return sum(_object_size(member, depth - 1) for member in members.values())
    if depth and isinstance(value, (list, tuple)):
        return _sampled_size(value, depth - 1)
    if is_tensor(value):
        with suppress(UnfitValue):  # The conversion raises this error with the name of the column.
            value = as_numpy(value)
    if depth and isinstance(value, np.ndarray):
        return _numpy_size(value, depth - 1)
    return value.nbytes if isinstance(value, memoryview) else _WORD_BYTES
