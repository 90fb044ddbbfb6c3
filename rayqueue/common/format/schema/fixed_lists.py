"""Protection from a fault in pyarrow, which selects the wrong rows from a slice of nested fixed-size lists.

`take`, `filter` and `drop_null` compute a wrong address if a fixed-size list directly contains another one, and either
of them has an offset. They then return other rows or foreign memory. The lists can be at any depth of a column. For
example, with the type `fixed_size_list<fixed_size_list<int8>[2]>[2]`, `matrices.slice(1).take([0])` returns the third
matrix instead of the second one. Versions 21 and 27 both have the fault. Concatenation and the writers of IPC and
Parquet are not affected.

`copy_unsafe_slices` removes these offsets. It is applied to the columns that a writer receives and to the tables that
a reader returns. Code that selects rows from any other slice, or from the result of `flatten`, must apply it too.
"""

from __future__ import annotations

from typing import Any

import pyarrow as pa

# To filter a table with an expression, Arrow slices its chunks to this length.
_MAX_UNSLICED_ROWS = 32 * 1024
_CONTAINER_TYPES = (pa.ListType, pa.LargeListType, pa.FixedSizeListType, pa.StructType, pa.MapType)


def has_nested_fixed_lists(kind: pa.DataType, is_in_fixed_list: bool = False) -> bool:
    """Returns whether a type has, at any depth, a fixed-size list whose items are stored as fixed-size lists."""
    if isinstance(kind, pa.BaseExtensionType):
        return has_nested_fixed_lists(kind.storage_type, is_in_fixed_list)
    if not isinstance(kind, _CONTAINER_TYPES):
        return False
    is_fixed_list = isinstance(kind, pa.FixedSizeListType)
    if is_fixed_list and is_in_fixed_list:
        return True
    return any(has_nested_fixed_lists(kind.field(index).type, is_fixed_list) for index in range(kind.num_fields))


def copy_unsafe_slices(data: Any) -> Any:
    """Returns an array, a chunked array, a record batch or a table from which Arrow selects the right rows.

    The result has the same class and the same values. Only slices of nested fixed-size lists are copied.
    """
    if isinstance(data, (pa.Table, pa.RecordBatch)):
        if not any(map(has_nested_fixed_lists, data.schema.types)):
            return data
        if isinstance(data, pa.RecordBatch):
            return pa.RecordBatch.from_arrays(list(map(copy_unsafe_slices, data.columns)), schema=data.schema)
        # Arrow would also slice a column wherever another column starts a new chunk.
        return pa.Table.from_batches(map(copy_unsafe_slices, data.to_batches(_MAX_UNSLICED_ROWS)), data.schema)
    if not has_nested_fixed_lists(data.type):
        return data
    if isinstance(data, pa.ChunkedArray):
        return pa.chunked_array(map(copy_unsafe_slices, data.chunks), data.type)
    return pa.concat_arrays([data]) if _has_offset(data) else data


def _has_offset(array: pa.Array) -> bool:
    """Returns whether a list or a struct at any depth is a slice, or becomes one when its parent is flattened."""
    if isinstance(array, pa.ExtensionArray):
        return _has_offset(array.storage)
    if not isinstance(array.type, _CONTAINER_TYPES) or not len(array):
        return False
    if array.offset:
        return True
    if isinstance(array, pa.StructArray):
        return any(_has_offset(array.field(index)) for index in range(array.type.num_fields))
    skips_items = not isinstance(array, pa.FixedSizeListArray) and array.offsets[0].as_py() != 0
    return skips_items or _has_offset(array.values)
