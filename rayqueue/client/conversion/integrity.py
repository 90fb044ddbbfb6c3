"""Checks that the Arrow data of a caller refers only to its own buffers, and that its text is UTF-8.

Arrow's kernels follow offsets without checking them, and neither an IPC reader nor `Array.from_buffers` checks more
than the first and the last one. A corrupt table could therefore crash the producer, or put other memory into the log.

Arrow's full validation would cost too much for a large table. It takes a step for each string, even if all text is
ASCII. It also reads all values of a nested column for each slice of that column.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.schema_cache import per_schema
from rayqueue.common.format.schema.column_types import ColumnType, children_of, offset_width, stored_offsets
from rayqueue.common.format.schema.schemas import leaf_types
from rayqueue.common.util.error_text import first_line
from rayqueue.errors import SchemaMismatch

# Up to this size, one call of Arrow's full validation is faster than a check of each column in Python.
_MAX_FULLY_VALIDATED_BYTES = 512 << 10
# A table may be deeper than a topic's types, because nested lists can become a tensor. Arrow's IPC has the same limit.
MAX_INPUT_DEPTH = 64
TOO_DEEP = f"its type is nested more than {MAX_INPUT_DEPTH} levels deep"
_BYTE_ARRAYS = (pa.StringArray, pa.LargeStringArray, pa.BinaryArray, pa.LargeBinaryArray)
_LIST_ARRAYS = (pa.ListArray, pa.LargeListArray, pa.FixedSizeListArray)  # A `MapArray` is also a `ListArray`.


def check_table(table: pa.Table, stored_types: Mapping[str, ColumnType], topic: str) -> None:
    """Checks the sizes of all buffers, and every offset and index that the producer or Arrow will follow.

    Args:
        table: The caller's data.
        stored_types: The types of the topic's columns, by their names.
        topic: The topic's name, for error messages.

    Raises:
        SchemaMismatch: A column is corrupt, or is nested too deeply for the functions that visit its levels.
    """
    schema = table.schema
    nested, with_offsets, too_deep = _columns_to_check(schema)
    for name in too_deep:
        raise SchemaMismatch(
            f"Cannot write column {name!r} to topic {topic!r}, because {TOO_DEEP}. Flatten it.", field=name
        )
    is_small = size_of_rows(table, _MAX_FULLY_VALIDATED_BYTES) <= _MAX_FULLY_VALIDATED_BYTES
    suspects = nested if is_small else with_offsets
    try:
        table.validate(full=is_small)
    except pa.ArrowException:  # The loop finds the column. Later checks find values that are invalid but safe to read.
        suspects = list(range(len(schema)))
    for position in suspects:
        field = schema.field(position)
        stored = stored_types.get(field.name)
        try:
            check_column(table.column(position), will_be_cast=stored is None or stored.storage != field.type)
        except (pa.ArrowException, ValueError) as error:
            raise SchemaMismatch(
                f"Column {field.name!r} of the table for topic {topic!r} is corrupt ({first_line(error)}). Repair the "
                "file or the code that the table comes from.",
                field=field.name,
            ) from error


@per_schema
def _columns_to_check(schema: pa.Schema) -> tuple[list[int], list[int], list[str]]:
    """Returns the positions of the columns that need a check after Arrow's full validation, and after its short one.

    The third list has the names of the columns that are nested too deeply.
    """
    kinds = list(enumerate(schema.types))
    nested = [at for at, kind in kinds if not _is_flat(kind)]
    too_deep = [schema.field(at).name for at in nested if is_too_deep(kinds[at][1])]
    return nested, [at for at, kind in kinds if not _has_fixed_width(kind)], too_deep


def check_text(rows: pa.RecordBatch, stored: pa.Schema, topic: str) -> None:
    """Checks the strings of converted rows at every depth. Arrow does not check them when it reads or casts a table.

    Args:
        rows: Columns whose offsets are valid, and that have the types of `stored`.
        stored: The schema of the rows in the log.
        topic: The topic's name, for error messages.

    Raises:
        SchemaMismatch: A string is not UTF-8.
    """
    positions = _columns_with_text(stored)
    if positions and size_of_rows(rows, _MAX_FULLY_VALIDATED_BYTES) <= _MAX_FULLY_VALIDATED_BYTES and is_valid(rows):
        return
    for position in positions:
        if not _is_utf8(rows.column(position)):
            name = stored.field(position).name
            raise SchemaMismatch(
                f"Column {name!r} of the table for topic {topic!r} has text that is not valid UTF-8. Read the data "
                "with the encoding that it was written in, or store it in a binary column.",
                field=name,
            )


def is_valid(data: pa.RecordBatch | pa.Array) -> bool:
    """Returns whether the data passes Arrow's full validation."""
    try:
        data.validate(full=True)
    except pa.ArrowException:
        return False
    return True


@per_schema
def _columns_with_text(schema: pa.Schema) -> list[int]:
    return [at for at, kind in enumerate(schema.types) if {pa.string(), pa.large_string()} & set(leaf_types(kind))]


def _is_utf8(array: pa.Array) -> bool:
    """Returns whether all strings in an array of a storage type are UTF-8. It reads only the rows of a slice."""
    if isinstance(array, (pa.StringArray, pa.LargeStringArray)):
        offsets = stored_offsets(array)
        content = np.frombuffer(array.buffers()[2] or b"", np.uint8)[offsets[0] : offsets[-1]]
        is_ascii = content.max(initial=0) < 0x80
        return bool(is_ascii) or is_valid(array)
    return not array.type.num_fields or all(map(_is_utf8, children_of(array)))


def is_too_deep(kind: pa.DataType) -> bool:
    """Returns whether a caller's type has more than `MAX_INPUT_DEPTH` levels. It does not visit the deeper ones."""
    level = [kind]
    for _ in range(MAX_INPUT_DEPTH + 1):
        level = [inner for outer in level for inner in _inner_types(outer)]
        if not level:
            return False
    return True


def _inner_types(kind: pa.DataType) -> list[pa.DataType]:
    if isinstance(kind, pa.BaseExtensionType):
        return [kind.storage_type]
    if isinstance(kind, pa.DictionaryType):
        return [kind.value_type]
    return [kind.field(index).type for index in range(kind.num_fields)]


def size_of_rows(table: pa.Table | pa.RecordBatch, enough: int) -> int:
    """Returns the bytes that the buffers of a table take. It is safe for a table that has not been checked.

    If they exceed `enough`, and the table is a short, flat slice, the result counts only the rows of the slice.
    """
    size: int = table.get_total_buffer_size()
    # Arrow copies the offsets of a slice to measure it, which takes too long for many rows.
    if table.num_rows <= enough < size and not _columns_to_check(table.schema)[0]:
        with suppress(pa.ArrowException):  # `check_table` reports the damage.
            table.validate()
            batches = table.to_batches() if isinstance(table, pa.Table) else [table]
            size = pa.ipc.get_record_batch_size(batches[0]) if len(batches) == 1 else size
    return size


def check_column(column: pa.Array | pa.ChunkedArray, will_be_cast: bool = False) -> None:
    """Checks a column of a table, or an array that is one value of a row.

    Raises:
        ValueError, pyarrow.ArrowException: The column is corrupt.
    """
    column.validate()
    for chunk in column.chunks if isinstance(column, pa.ChunkedArray) else [column]:
        _check_array(chunk, will_be_cast)


def _is_flat(kind: pa.DataType) -> bool:
    return not kind.num_fields and not isinstance(kind, pa.BaseExtensionType | pa.DictionaryType)


def _has_fixed_width(kind: pa.DataType) -> bool:
    """Returns whether a type has neither offsets nor indices. Arrow's decimals are fixed-size binary types."""
    return isinstance(kind, pa.FixedSizeBinaryType) or pa.types.is_primitive(kind)


def _check_array(array: pa.Array, will_be_cast: bool) -> None:
    """Checks an array that has passed `validate`, so that its buffers have room for its rows at every depth."""
    if isinstance(array, _BYTE_ARRAYS):
        _check_offsets(array, len(array.buffers()[2] or b""))
    elif isinstance(array, pa.ExtensionArray):
        _check_array(array.storage, will_be_cast)
    elif isinstance(array, pa.StructArray):
        for child in children_of(array):
            _check_array(child, will_be_cast)
    elif isinstance(array, _LIST_ARRAYS):
        items = array.values
        start, end = _check_item_range(array, len(items))
        # A cast also reads items that belong to no list.
        _check_array(items if will_be_cast else items.slice(start, end - start), will_be_cast)
    elif not _has_fixed_width(array.type):
        array.validate(full=True)


def _check_item_range(array: pa.Array, item_count: int) -> tuple[int, int]:
    """Returns the positions at which the items of all lists or maps start and end."""
    kind = array.type
    if isinstance(array, pa.FixedSizeListArray):  # The validation of pyarrow 21 ignores the array's own offset.
        start, end = array.offset * kind.list_size, (array.offset + len(array)) * kind.list_size
    elif len(array):
        return _check_offsets(array, item_count)
    else:  # Even an empty array has an offset, which `nbytes` follows.
        width = offset_width(kind)
        start = end = int.from_bytes(bytes((array.buffers()[1] or b"")[array.offset * width :][:width]), "little")
    if end > item_count:
        raise ValueError("a list has too few items")
    return start, end


def _check_offsets(array: pa.Array, limit: int) -> tuple[int, int]:
    """Requires offsets that ascend from 0 or more to at most `limit`. Returns the first and the last one."""
    offsets = stored_offsets(array)
    first, last = int(offsets[0]), int(offsets[-1])
    if first < 0 or last > limit or np.count_nonzero(offsets[1:] < offsets[:-1]):
        raise ValueError("its offsets are out of order or out of range")
    return first, last
