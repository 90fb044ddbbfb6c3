"""Conversion between the Arrow layouts of multidimensional arrays: tensors, ragged tensors and nested lists.

Every conversion passes through one form, which is the items of all arrays in row-major order, and the shape of each
array as an int64 array of shape (arrays, dimensions). No function visits the items in Python.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.conversion.rejections import UnfitValue
from rayqueue.common.format.schema.column_types import (
    ColumnType,
    Int64Array,
    Tensor,
    is_list,
    list_lengths,
    with_fields,
)

_MAX_LIST_OFFSET = 2**31 - 1


def wrong_shape(reason: str) -> UnfitValue:
    """Returns the error for an array whose shape does not fit its column."""
    return UnfitValue(reason, "Give each row the shape of the column. The first dimension of a batch counts its rows.")


def list_levels(column: ColumnType) -> list[ColumnType]:
    """Returns a type and its nested item types, down to the first one that is not a list without an extension."""
    levels = [column]
    while is_list(levels[-1].storage) and not levels[-1].extension:
        levels.append(levels[-1].children[0])
    return levels


def exact_integer_limit(dtype: np.dtype[Any]) -> int:
    """Returns the magnitude from which a float of this dtype stands for more than one integer."""
    return int(2 ** (np.finfo(dtype).nmant + 1))


def items_from_numpy(array: npt.NDArray[Any], kind: pa.DataType) -> pa.Array | None:
    """Copies the items of an array to Arrow, in row-major order.

    Floats are rounded to fit a narrower float type, as Python's floats are. All other conversions are exact.

    Returns:
        The items, or None if the caller must convert and check them one by one.
    """
    types = pa.types
    source = array.dtype.kind
    if source == "b" and types.is_boolean(kind):
        return pa.Array.from_buffers(kind, array.size, [None, pa.py_buffer(np.packbits(array, bitorder="little"))])
    if source not in "iuf" or array.itemsize > 8 or not (types.is_integer(kind) or types.is_floating(kind)):
        return None
    letter = "f" if types.is_floating(kind) else "i" if types.is_signed_integer(kind) else "u"
    dtype = np.dtype(f"{letter}{kind.byte_width}")
    is_widened = source == letter and array.itemsize <= dtype.itemsize and source != "f"
    if array.dtype == dtype or is_widened:
        return copy_items(array, kind, dtype)
    if array.size and not (source == letter == "f"):
        if letter == "f":
            high = exact_integer_limit(dtype)
            low = -high
        else:
            low, high = np.iinfo(dtype).min, np.iinfo(dtype).max
        if source == "f":
            high = min(high, exact_integer_limit(array.dtype) - 1)
            low = max(low, 1 - exact_integer_limit(array.dtype))
        if not (low <= array.min().item() and array.max().item() <= high):
            return None
        if source == "f" and (array != np.trunc(array)).any():
            return None
    try:
        with np.errstate(over="raise", under="ignore", invalid="ignore"):
            return copy_items(array, kind, dtype)
    except FloatingPointError:
        return None


def copy_items(array: npt.NDArray[Any], kind: pa.DataType, dtype: np.dtype[Any]) -> pa.Array:
    """Copies an array to an Arrow type that has the memory layout of `dtype`. It does not check the values."""
    # Arrow's memory pool reuses pages, whereas the kernel would have to clear new ones for NumPy.
    memory = pa.allocate_buffer(array.size * dtype.itemsize)
    np.ndarray(array.shape, dtype, memory)[...] = array
    return pa.Array.from_buffers(kind, array.size, [None, memory])


def split_tensors(array: pa.Array, tensor: Tensor) -> tuple[pa.Array, Int64Array]:
    """Returns the items and the shapes of stored tensors, with their dimensions in the order of the values."""
    items, shapes = tensor.split(array)
    return _transpose(items, shapes, tensor.axes)


def split_lists(array: pa.Array, ndim: int, empty_shape: tuple[int, ...] | None) -> tuple[pa.Array, Int64Array]:
    """Returns the items and the shapes of lists that are nested `ndim` levels deep.

    Args:
        array: The lists, without nulls.
        ndim: The number of levels.
        empty_shape: Supplies the dimensions below an empty list, which are 0 if this is None.

    Raises:
        ValueError: The lists of a row differ in length, or contain a null.
    """
    shapes = np.zeros((len(array), ndim), np.int64) + (empty_shape or 0)
    counts = np.ones(len(array), np.int64)  # The number of lists that each row has at the current level.
    for level in range(ndim):
        has_lists = counts > 0
        if pa.types.is_fixed_size_list(array.type):  # The lengths would have an entry for each pixel of an image.
            shapes[has_lists, level] = array.type.list_size
        else:
            lengths = list_lengths(array)
            shapes[has_lists, level] = lengths[(np.cumsum(counts) - counts)[has_lists]]
            if (lengths != np.repeat(shapes[:, level], counts)).any():
                raise wrong_shape("the nested lists of a row differ in length")
        array = array.flatten()
        counts = counts * shapes[:, level]
        if array.null_count:
            raise ValueError("a tensor cannot contain a null")
    return array, shapes


def join_tensors(items: pa.Array, shapes: Int64Array, column: ColumnType) -> pa.Array:
    """Returns the storage of a tensor type, except that the items keep their type.

    Raises:
        ValueError: A shape does not fit the type.
    """
    tensor = column.tensor
    storage = column.storage
    assert tensor is not None
    if shapes.shape[1] != tensor.ndim:
        raise wrong_shape(f"expected {tensor.ndim} dimensions, not {shapes.shape[1]}")
    if tensor.value_shape is not None:
        if (differs := shapes != tensor.value_shape).any():
            wrong = shapes[differs.any(axis=1)][0]
            raise UnfitValue(
                f"expected the shape {tensor.value_shape}, not {tuple(wrong.tolist())}",
                "Give each row the shape of the column. For shapes that vary, use a column of the type "
                "ray.data.extensions.ArrowVariableShapedTensorType.",
            )
        items, shapes = _transpose(items, shapes, tuple(map(tensor.axes.index, range(tensor.ndim))))
        return uniform_lists(items, len(shapes), math.prod(tensor.value_shape), storage)
    data_field, shape_field = storage
    size_type = shape_field.type.value_type
    sizes = copy_items(shapes, size_type, np.dtype(f"i{size_type.byte_width}"))
    data = _lists(items, shapes.prod(axis=1), data_field.type)
    children = [data, uniform_lists(sizes, len(shapes), tensor.ndim, shape_field.type)]
    kind = pa.struct([data_field.with_type(data.type), shape_field])
    return pa.Array.from_buffers(kind, len(shapes), [None], children=children)


def join_lists(items: pa.Array, shapes: Int64Array, kind: pa.DataType) -> pa.Array:
    """Returns one level of the nested list type `kind` for each dimension. The items keep their type.

    Raises:
        ValueError: The type has too few levels, or a dimension differs from the size of a fixed-size list.
    """
    if not is_list(kind):
        raise wrong_shape("the values have more dimensions than the column")
    if len(shapes) == 1:  # A single row needs no array of lengths, which would have an entry for each pixel.
        return _join_row(items, 1, shapes[0].tolist(), kind)
    if shapes.shape[1] > 1:
        items = join_lists(items, np.repeat(shapes[:, 1:], shapes[:, 0], axis=0), kind.value_type)
    return _lists(items, shapes[:, 0], kind)


def _join_row(items: pa.Array, count: int, shape: list[int], kind: pa.DataType) -> pa.Array:
    if not is_list(kind):
        raise wrong_shape("the values have more dimensions than the column")
    if len(shape) > 1:
        items = _join_row(items, count * shape[0], shape[1:], kind.value_type)
    return uniform_lists(items, count, shape[0], kind)


def uniform_lists(items: pa.Array, count: int, length: int, kind: pa.DataType) -> pa.Array:
    """Returns `count` lists of the type `kind` that each have `length` items. The items keep their type."""
    if pa.types.is_fixed_size_list(kind):
        if count and length != kind.list_size:
            raise wrong_shape(f"expected {kind.list_size} items, not {length}")
        return _from_offsets(items, count, None, kind)
    offsets: npt.NDArray[Any] = np.arange(count + 1, dtype=_offset_dtype(items, kind))
    offsets *= length
    return _from_offsets(items, count, offsets, kind)


def _lists(items: pa.Array, lengths: Int64Array, kind: pa.DataType) -> pa.Array:
    if pa.types.is_fixed_size_list(kind):
        wrong = lengths[lengths != kind.list_size]
        return uniform_lists(items, len(lengths), int(wrong[0]) if len(wrong) else kind.list_size, kind)
    offsets = np.zeros(len(lengths) + 1, _offset_dtype(items, kind))
    np.cumsum(lengths, out=offsets[1:])
    return _from_offsets(items, len(lengths), offsets, kind)


def _offset_dtype(items: pa.Array, kind: pa.DataType) -> type[np.int32 | np.int64]:
    if pa.types.is_large_list(kind):
        return np.int64
    if len(items) > _MAX_LIST_OFFSET:
        raise ValueError(f"{len(items)} items do not fit into one list array")
    return np.int32


def _from_offsets(items: pa.Array, count: int, offsets: npt.NDArray[Any] | None, kind: pa.DataType) -> pa.Array:
    if items.type != kind.value_type:
        kind = with_fields(kind, [kind.value_field.with_type(items.type).with_nullable(True)])
    buffers = [None] if offsets is None else [None, pa.py_buffer(offsets)]
    return pa.Array.from_buffers(kind, count, buffers, children=[items])


def _transpose(items: pa.Array, shapes: Int64Array, axes: tuple[int, ...]) -> tuple[pa.Array, Int64Array]:
    """Reorders the dimensions of arrays that all have the same shape, as `numpy.transpose` does."""
    if axes == tuple(range(len(axes))) or not len(shapes):
        return items, shapes
    positions = np.arange(len(items)).reshape(len(shapes), *shapes[0]).transpose(0, *(axis + 1 for axis in axes))
    return items.take(copy_items(positions, pa.int64(), np.dtype(np.int64))), shapes[:, axes]
