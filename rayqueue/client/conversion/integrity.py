"""Checks that the Arrow data of a caller refers only to its own buffers.

Arrow's kernels follow offsets without checking them, and neither an IPC reader nor `Array.from_buffers` checks more
than the first and the last one. A corrupt table could therefore crash the producer, or put other memory into the log.

Arrow's full validation would cost too much. It reads every byte of text, which the leader does anyway. It also reads
all values of a nested column for each slice of that column.
"""

from __future__ import annotations

from collections.abc import Mapping

import pyarrow as pa

from rayqueue._internal.error_text import first_line
from rayqueue.errors import SchemaMismatch
from rayqueue.format.schema.column_types import ColumnType, children_of, is_list, offset_width, stored_offsets

_TEXT_AS_BYTES = {pa.string().id: pa.binary(), pa.large_string().id: pa.large_binary()}


def check_table(table: pa.Table, stored_types: Mapping[str, ColumnType], topic: str) -> None:
    """Checks the sizes of all buffers, and every offset and index that the producer or Arrow will follow.

    Args:
        table: The caller's data.
        stored_types: The types of the topic's columns, by their names.
        topic: The topic's name, for error messages.

    Raises:
        SchemaMismatch: A column is corrupt.
    """
    for position, column in enumerate(table.columns):
        try:
            column.validate()
            if not _has_fixed_width(column.type):
                stored = stored_types.get(table.field(position).name)
                for chunk in column.chunks:
                    _check_offsets(chunk, will_be_cast=stored is None or stored.storage != column.type)
        except (pa.ArrowException, ValueError) as error:
            name = table.field(position).name
            raise SchemaMismatch(
                f"Column {name!r} of the table for topic {topic!r} is corrupt ({first_line(error)}). Repair the file "
                "or the code that the table comes from.",
                field=name,
            ) from error


def _has_fixed_width(kind: pa.DataType) -> bool:
    """Returns whether a type has neither offsets nor indices. Arrow's decimals are fixed-size binary types."""
    return isinstance(kind, pa.FixedSizeBinaryType) or pa.types.is_primitive(kind)


def _check_offsets(array: pa.Array, will_be_cast: bool) -> None:
    """Checks an array that has passed `validate`, which covers the first and the last offset of each nested array."""
    kind = array.type
    if kind.id in _TEXT_AS_BYTES:
        array.view(_TEXT_AS_BYTES[kind.id]).validate(full=True)
    elif isinstance(array, pa.ExtensionArray):
        _check_offsets(array.storage, will_be_cast)
    elif pa.types.is_struct(kind):
        for child in children_of(array):
            _check_offsets(child, will_be_cast)
    elif is_list(kind) or pa.types.is_map(kind):
        _check_list_offsets(array)
        # A cast also reads items that belong to no list.
        _check_offsets(array.values if will_be_cast else children_of(array)[0], will_be_cast)
    elif not _has_fixed_width(kind):
        array.validate(full=True)


def _check_list_offsets(array: pa.Array) -> None:
    if pa.types.is_fixed_size_list(array.type):  # The validation of pyarrow 21 ignores the array's own offset.
        if (array.offset + len(array)) * array.type.list_size > len(array.values):
            raise ValueError("a fixed-size list has too few items")
        return
    offsets = stored_offsets(array)
    first, last = offsets[0], offsets[-1]
    if not len(array):  # Even an empty array has an offset, which `nbytes` follows.
        width = offset_width(array.type)
        first = last = int.from_bytes(bytes((array.buffers()[1] or b"")[array.offset * width :][:width]), "little")
    if first < 0 or last > len(array.values) or (offsets[1:] < offsets[:-1]).any():
        raise ValueError("the offsets of a list are out of order or out of range")
