"""Columns that went through Python on their way from a topic to a topic, with the types that they had.

Ray Data hands maps (the headers of records, say) to functions on rows or NumPy arrays as lists of pairs. Of what comes
back it makes lists of lists, or pickled objects where keys and values are not of one type. NumPy's times have no zone:
they are UTC. And it has no nulls: among whole numbers they are NaN, among times NaT.
"""

from __future__ import annotations

import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.coercion import exact_array
from rayqueue.errors import SchemaMismatch

_EXACT_BELOW = 2.0**53  # floats: of larger whole numbers some are left out


def typed_again(table: pa.Table, schema: pa.Schema) -> pa.Table:
    """The table with such columns as the topic has them. For tables of this job only: pickled objects are loaded.

    Args:
        schema: the topic's log schema.

    Raises:
        SchemaMismatch: a value does not fit its column.
    """
    for index, name in enumerate(table.column_names):
        column = table.column(index)
        wanted = schema.field(name).type if name in schema.names else column.type
        if _has_zone(wanted) and pa.types.is_timestamp(column.type) and not _has_zone(column.type):
            table = table.set_column(index, name, column.cast(pa.timestamp(column.type.unit, "UTC")))
        elif pa.types.is_integer(wanted) and pa.types.is_floating(column.type):
            table = table.set_column(index, name, _with_nulls(column, name))
        elif _is_pickled(column.type) or (pa.types.is_map(wanted) and pa.types.is_list(column.type)):
            try:
                table = table.set_column(index, name, exact_array(column.to_pylist(), wanted))
            except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
                raise SchemaMismatch(f"Cannot convert column {name!r} to the topic's type {wanted}: {error}") from error
    return table


def _with_nulls(column: pa.ChunkedArray, name: str) -> pa.ChunkedArray:
    """Whole numbers that became floats as there were nulls among them."""
    absent = pc.is_nan(column)
    if not pc.any(absent).as_py():
        return column
    column = pc.if_else(absent, None, column)
    if pc.any(pc.greater_equal(pc.abs(column), _EXACT_BELOW)).as_py():
        raise SchemaMismatch(
            f"Column {name!r} contains nulls and integers above 2**53, which NumPy has rounded. Use "
            "batch_format='pyarrow' in the transformations before write_topic."
        )
    return column


def _is_pickled(kind: pa.DataType) -> bool:
    return isinstance(kind, pa.ExtensionType) and kind.extension_name == "ray.data.arrow_pickled_object"


def _has_zone(kind: pa.DataType) -> bool:
    return pa.types.is_timestamp(kind) and kind.tz is not None
