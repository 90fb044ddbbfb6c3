"""Converts the columns of a table to NumPy arrays."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.conversion.decoding import column_to_storage, stack_tensors, to_objects
from rayqueue.client.conversion.tables import CONVERSION_ERRORS
from rayqueue.errors import SchemaMismatch, SerializationError
from rayqueue.format.schema.column_types import ColumnType


def convert_columns(convert: Callable[[pa.ChunkedArray, ColumnType], Any], table: pa.Table) -> dict[str, Any]:
    """Returns the result of `convert` for each column, by its name."""
    return {field.name: convert(table[field.name], ColumnType(field)) for field in table.schema}


def column_to_numpy(column: pa.ChunkedArray, kind: ColumnType) -> npt.NDArray[Any]:
    """Converts a column to an array whose dtype depends only on the column's type, and not on its values.

    Numbers, booleans and times keep their types, and other values become objects. A null becomes NaN among floats and
    NaT among times.

    Returns:
        An array of shape `(rows,)`, with one more dimension for each level of fixed-size lists and each dimension of a
        fixed-shape tensor. It is read-only if it shares Arrow's memory.

    Raises:
        SchemaMismatch: The column has a null that the dtype cannot represent.
        SerializationError: A Python object cannot be unpickled.
    """
    types = pa.types
    storage = kind.storage
    name = kind.field.name
    column = column_to_storage(column, kind)
    has_fixed_shape = types.is_fixed_size_list(storage) or (kind.tensor is not None and kind.tensor.shape is not None)
    if column.null_count and (has_fixed_shape or types.is_integer(storage) or types.is_boolean(storage)):
        raise null_error(column, name)
    if has_fixed_shape and kind.tensor is not None:
        return stack_tensors(column.chunk(0) if column.num_chunks == 1 else column.combine_chunks(), kind.tensor)
    if has_fixed_shape:
        items = pa.chunked_array([chunk.flatten() for chunk in column.chunks], storage.value_type)
        values = column_to_numpy(items, ColumnType(kind.children[0].field.with_name(name)))
        return values.reshape(len(column), storage.list_size, *values.shape[1:])
    if not any(node.tensor or node.is_pickled for node in kind.walk()):
        return np.asarray(column.to_numpy())
    try:
        return to_objects(column, kind)
    except CONVERSION_ERRORS as error:
        raise SerializationError(f"Cannot convert column {name!r} to Python values: {error}") from error


def null_error(column: pa.ChunkedArray, name: str) -> SchemaMismatch:
    """Returns the error for a column whose nulls an array cannot represent."""
    return SchemaMismatch(
        f"Column {name!r} has {column.null_count} nulls, which an array of {column.type} cannot represent. Read "
        "the batches as Arrow tables, and fill the nulls there."
    )
