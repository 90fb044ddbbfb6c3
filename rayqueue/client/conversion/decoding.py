"""Conversion of stored columns to their declared Arrow types and to Python values.

The schema and the records of a topic come from other clients. This module is the only place that passes them to the
code of an extension type or to `pickle`.
"""

from __future__ import annotations

import importlib
import io
import logging
import pickletools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice, repeat
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from msgspec.structs import replace

from rayqueue.client.stored_paths import StoredUnpickler
from rayqueue.common.format import codec
from rayqueue.common.format.batch_header import HAS_HEADERS, HAS_KEYS
from rayqueue.common.format.codec.layouts import describe_message
from rayqueue.common.format.codec.types import FieldKind, FieldLayout, OpenRows, RowLayout, RowReader, RunReader
from rayqueue.common.format.ipc import split_message
from rayqueue.common.format.log.batches import encode_batch
from rayqueue.common.format.schema.column_types import (
    ColumnType,
    Tensor,
    children_of,
    fixed_width_values,
    flatten,
    list_lengths,
    validity,
    with_children,
)
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import leaf_types

log = logging.getLogger("rayqueue.consumer")

# The extension reads a copy of a batch. For larger values, that copy costs more than the extension saves.
_MAX_COPIED_BYTES_PER_VALUE = 256
# The extension creates no reader for an unknown time zone, and `to_python` reports it.
_UNKNOWN_ZONE_ERRORS = (pa.ArrowException, KeyError, ValueError)
_NANOSECOND_TIME = pa.time64("ns")
_PICKLE_OPCODES = frozenset(opcode.code.encode("latin-1") for opcode in pickletools.opcodes)
# A pickle can refer to a function only with STACK_GLOBAL, with EXT1 to EXT4, or with a name that ends in a newline.
_PICKLE_IMPORT = re.compile(rb"[\n\x82-\x84\x93]")

# Types


def resolve(column: ColumnType, *, pickled_values: bool, pickled_metadata: bool) -> ColumnType:
    """Returns a declared type with the extension types that this process has registered.

    An extension type that is not registered remains in the field's metadata, as Arrow defines it. If a registered type
    rejects its metadata or its storage, the column stays opaque.

    Args:
        column: The declared type.
        pickled_values: Whether to resolve the type of Python objects, whose values are unpickled on access.
        pickled_metadata: Whether to resolve a type whose metadata could be a pickle that runs code.
    """
    if not column.has_extension:
        return column

    def is_trusted(node: ColumnType) -> bool:
        may_run_code = node.metadata[:1] in _PICKLE_OPCODES and _PICKLE_IMPORT.search(node.metadata)
        return (pickled_values or not node.is_pickled) and (pickled_metadata or not may_run_code)

    try:
        if any(node.extension.startswith("pandas.") for node in column.walk()):
            importlib.import_module("pandas.core.arrays.arrow.extension_types")  # pandas registers its types lazily.
        resolved = ColumnType(pa.ipc.read_schema(pa.schema([column.to_field(is_trusted)]).serialize()).field(0))
        if resolved.to_field().type != column.to_field().type:
            raise TypeError(f"the registered type has the storage type {resolved.storage}")
        if any(node.is_pickled and not node.is_opaque for node in resolved.walk()) and not pickled_values:
            raise TypeError("the registered type contains Python objects")
    except Exception as error:  # The deserializer of an extension type can raise anything.
        name = column.field.name
        log.warning("Failed to load the type %s of column %r. Using its storage type: %r", column, name, error)
        return column
    return resolved


# Arrow arrays


def to_declared(stored: pa.ChunkedArray, column: ColumnType) -> pa.ChunkedArray:
    """Converts a stored column to `column.field.type`. It copies only the values of dictionaries and views."""
    if column.is_plain:
        return stored
    if pa.types.is_dictionary(column.base):
        chunks = [_wrap(chunk, column) for chunk in _dictionary_chunks(stored.combine_chunks(), column)]
    else:
        chunks = [_to_declared(chunk, column) for chunk in stored.chunks]
    return pa.chunked_array(chunks, column.field.type)


def with_declared_types(table: pa.Table, columns: Mapping[str, ColumnType]) -> pa.Table:
    """Applies `to_declared` to the named columns of a table. They become nullable, because a tombstone lacks them."""
    for name, column in columns.items():
        position = table.schema.get_field_index(name)
        table = table.set_column(position, column.field.with_nullable(True), to_declared(table[position], column))
    return table


def _to_declared(array: pa.Array, column: ColumnType) -> pa.Array:
    if column.is_plain:
        return array
    if not all(child.is_plain for child in column.children):
        array = with_children(array, column.base, list(map(_to_declared, children_of(array), column.children)))
    elif pa.types.is_dictionary(column.base):
        array = pa.concat_arrays(list(_dictionary_chunks(array, column)))
    elif array.type != column.base:
        array = array.cast(column.base)
    return _wrap(array, column)


def _wrap(array: pa.Array, column: ColumnType) -> pa.Array:
    kind = column.field.type
    return kind.wrap_array(array) if isinstance(kind, pa.BaseExtensionType) else array


def _dictionary_chunks(values: pa.Array, column: ColumnType) -> Iterator[pa.Array]:
    """Encodes values with the declared categories first. A chunk has no more values than its indices can address."""
    kind = column.base
    capacity = 1 << kind.index_type.bit_width - pa.types.is_signed_integer(kind.index_type)
    for categories in (column.categories, []) if column.categories else ([],):
        combined = pa.concat_arrays([pa.array(categories, values.type), values]) if categories else values
        encoded = combined.dictionary_encode()
        if len(encoded.dictionary) <= capacity:
            indices = encoded.indices.slice(len(categories)).cast(kind.index_type)
            yield pa.DictionaryArray.from_arrays(
                indices, encoded.dictionary.cast(kind.value_type), ordered=kind.ordered
            )
            return
    yield from _dictionary_chunks(values.slice(0, len(values) // 2), column)
    yield from _dictionary_chunks(values.slice(len(values) // 2), column)


def column_to_storage(values: pa.ChunkedArray, column: ColumnType) -> pa.ChunkedArray:
    """Applies `to_storage` to each chunk of a column. A column that has the storage type is returned unchanged."""
    if values.type == column.storage:
        return values
    return pa.chunked_array([to_storage(chunk, column) for chunk in values.chunks], column.storage)


def to_storage(array: pa.Array, column: ColumnType) -> pa.Array:
    """Converts an array of `column.field.type` to the storage type, without accessing it through an extension type."""
    if column.is_plain:
        return array
    if isinstance(array, pa.ExtensionArray):
        array = array.storage
    if not all(child.is_plain for child in column.children):
        return with_children(array, column.storage, list(map(to_storage, children_of(array), column.children)))
    if pa.types.is_dictionary(array.type):
        return array.dictionary.cast(column.storage).take(array.indices)  # Arrow cannot `take` from views.
    return array if array.type == column.storage else array.cast(column.storage)


# Python values


class PickledBytes(bytes):
    """The pickle of a Python object that the reader has not unpickled. A writer does not pickle it a second time."""

    __slots__ = ()


def to_objects(values: pa.ChunkedArray, column: ColumnType) -> npt.NDArray[np.object_]:
    """Returns the results of `to_python_or_scalars` for a column of the declared type, with the shape (rows,)."""
    rows = (row for chunk in column_to_storage(values, column).chunks for row in to_python_or_scalars(chunk, column))
    return np.fromiter(rows, object, len(values))


def to_python_or_scalars(stored: pa.Array, column: ColumnType) -> list[Any]:
    """Returns the results of `to_python`, with a `pyarrow.Scalar` for each value that Python cannot represent.

    Raises:
        ValueError: An object cannot be unpickled.
    """
    try:
        return to_python(stored, column)
    except pa.ArrowException, ArithmeticError, ValueError, KeyError:  # An unknown time zone raises `KeyError`.
        if column.has_pickles:
            raise
    if len(stored) == 1:
        return [stored[0]]
    half = len(stored) // 2
    return to_python_or_scalars(stored[:half], column) + to_python_or_scalars(stored[half:], column)


def to_python(stored: pa.Array, column: ColumnType) -> list[Any]:
    """Converts an array of the storage type to Python values.

    A tensor becomes a NumPy array with its own memory. A Python object is unpickled unless its type is opaque.

    Raises:
        ValueError: An object cannot be unpickled, an extension type rejects a value, or Python cannot represent one.
    """
    _check_nanoseconds(stored)
    if not column.has_extension:
        return stored.to_pylist()
    if column.is_pickled:
        convert = PickledBytes if column.is_opaque else _unpickle
        return [None if data is None else convert(data) for data in stored.to_pylist()]
    values: list[Any]
    if column.tensor is not None:
        values = [tensor.copy() for tensor in _tensors(stored, column.tensor)]
    elif isinstance(column.field.type, pa.BaseExtensionType):
        try:
            return _to_declared(stored, column).to_pylist()
        except Exception as error:  # The scalar class of an extension type can raise anything.
            raise ValueError(f"{column.extension} raised {error!r}") from error
    elif not column.children:
        return stored.to_pylist()
    elif pa.types.is_struct(stored.type):
        names = [child.field.name for child in column.children]
        rows = zip(*map(to_python, flatten(stored), column.children), strict=True)
        return [
            dict(zip(names, row, strict=True)) if ok else None for ok, row in zip(validity(stored), rows, strict=True)
        ]
    else:
        (items,) = flatten(stored)
        (child,) = column.children
        if pa.types.is_map(stored.type):
            remaining: Iterator[Any] = zip(*map(to_python, flatten(items), child.children), strict=True)
        else:
            remaining = iter(to_python(items, child))
        values = [list(islice(remaining, length)) for length in list_lengths(stored).tolist()]
    if not stored.null_count:
        return values
    present = iter(values)
    return [next(present) if is_valid else None for is_valid in validity(stored)]


def create_row_reader(types: dict[str, ColumnType]) -> RowReader | None:
    """Returns the extension's reader for messages with some results of `resolve`, or None if they need `to_python`."""
    layout = _describe_readable(types)
    with suppress(*_UNKNOWN_ZONE_ERRORS):
        return codec.row_reader(layout) if layout else None
    return None


def create_run_reader(schema: LogSchema, types: dict[str, ColumnType], attributes: int) -> RunReader | None:
    """Returns the extension's reader for stored batches, or None if they need Arrow.

    Args:
        schema: The version of the batches.
        types: The results of `resolve` for its columns. They are empty for an untyped topic.
        attributes: The `LAYOUT_ATTRIBUTES` of the batches.
    """
    if attributes & ~(HAS_KEYS | HAS_HEADERS):
        return None
    stored = _describe_readable(types, list(schema.stored(attributes))[len(types) :])
    if stored is None:
        return None
    columns = {column.name: column for column in stored.row.children}
    absent = FieldLayout(kind=FieldKind.NULL)
    record = {
        "key": columns.get(schema.key_column or schema.names.key, absent),
        "value": replace(stored.row, children=stored.row.children[: len(types)]) if types else columns["value"],
        "headers": columns.get(schema.names.headers, absent),
        "timestamp": columns[schema.names.timestamp],
    }
    row = replace(stored.row, children=tuple(replace(field, name=name) for name, field in record.items()))
    with suppress(*_UNKNOWN_ZONE_ERRORS):
        return codec.run_reader(stored, replace(stored, row=row))
    return None


def _describe_readable(types: dict[str, ColumnType], system_fields: Sequence[pa.Field] = ()) -> RowLayout | None:
    is_opaque = any(node.is_opaque for column in types.values() for node in column.walk())
    return None if is_opaque else describe_message(types.values(), system_fields)


class DictConverter:
    """Converts some columns of stored batches to one dict for each row, with the values of `to_python`.

    Attributes:
        types: The columns.
        has_pickles: Whether a conversion would unpickle Python objects.
        is_nested: Whether a row can contain lists or dicts.
    """

    def __init__(self, types: dict[str, ColumnType]) -> None:
        self.types = types
        self.has_pickles = any(column.has_pickles for column in types.values())
        self.is_nested = any(column.children and column.tensor is None for column in types.values())
        self._reader = create_row_reader(types)

    def convert(self, batch: pa.RecordBatch) -> list[dict[str, Any]]:
        """Returns the rows of a batch that has the columns. It raises the errors of `to_python`."""
        names = list(self.types)
        batch = batch.select(names)
        if self._reader and _has_small_values(batch) and (rows := self._reader.read(encode_batch(batch))):
            return rows
        columns = map(to_python, batch.columns, self.types.values())
        return list(map(dict, map(zip, repeat(names), zip(*columns, strict=True))))

    def open(self, batches: Sequence[pa.RecordBatch]) -> OpenRows | None:
        """Returns the extension's reader for single rows of some batches, or None if they need `convert`."""
        selected = [batch.select(list(self.types)) for batch in batches]
        if self._reader is None or not all(map(_has_small_values, selected)):
            return None
        return self._reader.open(encode_batch(selected[0] if len(selected) == 1 else pa.concat_batches(selected)))

    def row_getter(self, batch: pa.RecordBatch, message: pa.Buffer) -> Callable[[int], dict[str, Any]]:
        """Returns a function that converts one row of a batch. `message` has that batch, with exactly the columns."""
        rows = self._reader.open(split_message(message)) if self._reader else None

        def get_row(row: int) -> dict[str, Any]:
            return (rows and rows.read(row)) or self.convert(batch.slice(row, 1))[0]

        return get_row


def _has_small_values(batch: pa.RecordBatch) -> bool:
    limit = _MAX_COPIED_BYTES_PER_VALUE * batch.num_columns * len(batch)
    # The buffers of a slice include its parent's rows. `nbytes` excludes them, but takes much longer.
    return bool(batch.get_total_buffer_size() <= limit or batch.nbytes <= limit)


def _check_nanoseconds(stored: pa.Array) -> None:
    """Rejects a time of day with nanoseconds at any level of nesting, because Arrow would drop them silently."""
    if _NANOSECOND_TIME not in leaf_types(stored.type):
        return
    if stored.type.num_fields:
        for child in flatten(stored):
            _check_nanoseconds(child)
    elif (fixed_width_values(stored.drop_null(), np.dtype(np.int64)) % 1000).any():
        raise ValueError("datetime.time cannot represent nanoseconds")


def _unpickle(data: bytes) -> Any:
    try:
        return StoredUnpickler(io.BytesIO(data)).load()
    except Exception as error:  # A pickle can raise anything.
        raise ValueError(f"unpickling raised {error!r}") from error


def stack_tensors(stored: pa.Array, tensor: Tensor) -> npt.NDArray[Any]:
    """Returns the non-null tensors of a fixed-shape type as one array of shape (tensors, *shape).

    The result is read-only if it shares memory with `stored`.
    """
    assert tensor.shape is not None
    items, shapes = tensor.split(stored)
    stacked = _item_values(items, tensor).reshape(len(shapes), *tensor.shape)
    return stacked.transpose(0, *(axis + 1 for axis in tensor.axes))


def _tensors(stored: pa.Array, tensor: Tensor) -> Iterator[npt.NDArray[Any]]:
    if tensor.shape is not None:
        yield from stack_tensors(stored, tensor)
        return
    items, shapes = tensor.split(stored)
    values = _item_values(items, tensor)
    start = 0
    for shape, size in zip(shapes.tolist(), shapes.prod(axis=1).tolist(), strict=True):
        yield values[start : start + size].reshape(shape)
        start += size


def _item_values(items: pa.Array, tensor: Tensor) -> npt.NDArray[Any]:
    if tensor.dtype.kind == "O":
        return np.fromiter(items.to_pylist(), object, len(items))
    return fixed_width_values(items.cast(pa.uint8()) if tensor.dtype.kind == "b" else items, tensor.dtype)
