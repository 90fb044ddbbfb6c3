"""The exact size of each row of a batch, which can be far from the average if it has strings or lists."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.common.format.schema.column_types import is_text_or_bytes, stored_offsets, value_offsets

Sizes = npt.NDArray[np.float64]
# Returns the size of one value of a type, without the bytes of a string and without nested values.
ValueSize = Callable[[pa.DataType], float]


def stored_size(kind: pa.DataType) -> float:
    """Is the `ValueSize` for Arrow's layout, without validity bitmaps. A boolean takes an eighth of a byte."""
    types = pa.types
    if types.is_null(kind) or types.is_struct(kind) or types.is_fixed_size_list(kind):
        return 0
    if types.is_large_list(kind) or types.is_large_string(kind) or types.is_large_binary(kind):
        return 8
    return 4 if types.is_nested(kind) or _has_variable_bytes(kind) else float(kind.bit_width / 8)


def null_size(kind: pa.DataType) -> float:
    """Returns the bytes that a null takes, with its validity bit. It is as large as a value of a fixed-size type."""
    size = 1 / 8 + stored_size(kind)
    if pa.types.is_struct(kind):
        return size + sum(null_size(field.type) for field in kind)
    return size + (kind.list_size * null_size(kind.value_type) if pa.types.is_fixed_size_list(kind) else 0)


def row_sizes(columns: Sequence[pa.Array], value_size: ValueSize = stored_size, byte_size: float = 1) -> Sizes:
    """Returns the size of each row.

    Args:
        columns: Valid arrays of the same length, with storage types. There must be at least one.
        value_size: The size of each value, at any depth.
        byte_size: The size of each byte of a string or a binary value.
    """
    rows = np.arange(len(columns[0]) + 1, dtype=np.int64)
    fixed_size = 0.0
    ends = np.zeros(len(rows))
    # Each array adds its values from `bounds[row]` up to `bounds[row + 1]` to each row.
    pending = [(column, rows) for column in columns]
    while pending:
        array, bounds = pending.pop()
        kind = array.type
        if bounds is rows:
            fixed_size += value_size(kind)
        else:
            np.add(ends, bounds * float(value_size(kind)), out=ends)
        if pa.types.is_struct(kind):
            pending += [(array.field(index), bounds) for index in range(kind.num_fields)]
        elif pa.types.is_fixed_size_list(kind):
            pending.append((array.values, (bounds + array.offset) * kind.list_size))
        elif pa.types.is_nested(kind):
            if len(array.values):
                pending.append((array.values, value_offsets(array)[bounds]))
        elif _has_variable_bytes(kind):
            offsets = value_offsets(array)
            if offsets[0] != offsets[-1]:
                np.add(ends, (offsets if bounds is rows else offsets[bounds]) * float(byte_size), out=ends)
    return np.diff(ends) + fixed_size


def find_oversized_row(columns: Sequence[pa.Array], limit: int) -> tuple[int, int] | None:
    """Returns the index and the stored size of the largest row, or None if every row has at most `limit` bytes.

    Producers and leaders both apply `max.message.bytes` with this function.
    """
    if sum(map(_size_bound, columns)) <= limit:  # This is almost always true, and the exact sizes are expensive.
        return None
    sizes = row_sizes(columns)
    row = int(sizes.argmax())
    size = int(sizes[row])
    return (row, size) if size > limit else None


def _size_bound(array: pa.Array) -> float:
    """Returns a stored size that no value of a valid array exceeds. This takes much less time than `row_sizes`."""
    kind = array.type
    size = stored_size(kind)
    if pa.types.is_struct(kind):
        return sum(_size_bound(array.field(index)) for index in range(kind.num_fields))
    if pa.types.is_fixed_size_list(kind):
        return int(kind.list_size) * _size_bound(array.values)
    if pa.types.is_nested(kind):
        length = _max_length(array)
        return size + length * _size_bound(array.values) if length else size
    return size + _max_length(array) if _has_variable_bytes(kind) else size


def _max_length(array: pa.Array) -> int:
    """Returns the length of the longest list, map, string or binary value."""
    offsets = stored_offsets(array)
    return 0 if offsets[0] == offsets[-1] else int((offsets[1:] - offsets[:-1]).max())


def _has_variable_bytes(kind: pa.DataType) -> bool:
    return is_text_or_bytes(kind) and not pa.types.is_fixed_size_binary(kind)
