"""Builds arrays with any offsets, as a corrupt file or a faulty library would."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from rayqueue.common.format.schema.column_types import offset_width

TYPES_WITH_OFFSETS = [
    *(pa.string(), pa.large_string(), pa.binary(), pa.large_binary()),
    *(pa.list_(pa.int8()), pa.large_list(pa.int8()), pa.map_(pa.int8(), pa.int8())),
]

# Each function returns an array of the same length, whose rows contain those of its argument.
CONTAINERS = [
    lambda items: items,
    lambda items: pa.StructArray.from_arrays([items], ["a"]),
    lambda items: pa.FixedSizeListArray.from_arrays(items, 1),
    lambda items: pa.ListArray.from_arrays(range(len(items) + 1), items),
    lambda items: pa.LargeListArray.from_arrays(range(len(items) + 1), items),
    lambda items: pa.MapArray.from_arrays(range(len(items) + 1), pa.array(range(len(items))), items),
]


def with_offsets(kind: pa.DataType, offsets: Sequence[int]) -> pa.Array:
    """Returns an array that has four bytes or items in total, regardless of its offsets."""
    memory = np.zeros(len(offsets), f"i{offset_width(kind)}")
    buffers, children = [None, pa.py_buffer(memory)], None
    if kind.num_fields:
        item = {"key": 1, "value": 2} if pa.types.is_map(kind) else 1
        children = [pa.array([item] * 4, kind.field(0).type)]
    else:
        buffers.append(pa.py_buffer(b"abcd"))
    array = pa.Array.from_buffers(kind, len(offsets) - 1, buffers, children=children)
    memory[:] = offsets  # Arrow has checked the first and the last offset by now.
    return array
