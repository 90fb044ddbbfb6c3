"""The errors with which the conversion into Arrow rejects a value, and the `SchemaMismatch` that reports them."""

from __future__ import annotations

import reprlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.former_names import ConflictingNames
from rayqueue.common.util.error_text import first_line
from rayqueue.errors import SchemaMismatch

# The exceptions with which Arrow, NumPy and the converters reject a value.
CONVERSION_ERRORS = (pa.ArrowException, TypeError, ValueError, ArithmeticError, RecursionError)

# The advice for a column or a field that a typed topic lacks.
ADD_COLUMN = "add it with `rayqueue topic alter-schema` or AdminClient.alter_topic_schema(name, schema=Class)"

_MAX_TYPE_CHARACTERS = 200


class _Abbreviator(reprlib.Repr):
    def repr_instance(self, x: object, level: int) -> str:
        """Omits the content of Arrow's containers. To print a corrupt one, Arrow would read beyond its buffers."""
        if isinstance(x, (pa.Array, pa.ChunkedArray, pa.ListScalar, pa.StructScalar)):
            return f"<{type(x).__name__}>"
        return super().repr_instance(x, level)


_abbreviator = _Abbreviator()
_abbreviator.maxstring = 80
_abbreviator.maxother = 120


class UnfitValue(ValueError):
    """A converter has rejected its value. The reason is a clause, and the remedy is one or more sentences."""

    def __init__(self, reason: str, remedy: str) -> None:
        super().__init__(reason)
        self.remedy = remedy


class TimeInWrongUnit(UnfitValue):
    """An integer is a recent time in a coarser unit than that of its column. See `unix_times`."""


class RejectedValue(ValueError):
    """A value that its type cannot store.

    Attributes:
        path: The names of the fields that contain the value, from the outside. `inside_field` adds them.
        position: The position of the outermost value among those that `exact_array` has received.
    """

    def __init__(self, value: Any, column: ColumnType, cause: Exception) -> None:
        reason = first_line(cause)
        remedy = "Correct the value, or write it to a column of another type."
        if isinstance(cause, UnfitValue):
            remedy = cause.remedy
        if isinstance(value, np.floating | np.integer):
            value = value.item()
        kind = str(column)
        if len(kind) > _MAX_TYPE_CHARACTERS:
            kind = kind[:_MAX_TYPE_CHARACTERS] + "..."
        super().__init__(f"has the type {kind} and cannot store {_abbreviator.repr(value)} ({reason}). {remedy}")
        self.path: list[str] = []
        self.position = 0


@contextmanager
def inside_field(name: str) -> Iterator[None]:
    """Adds a field's name to the path of a `RejectedValue`. The items of a list or a map have an empty name."""
    try:
        yield
    except RejectedValue as error:
        if name:
            error.path.insert(0, name)
        raise


@contextmanager
def at_position(position: int, is_nested: bool = False) -> Iterator[None]:
    """Corrects the position of a `RejectedValue` for values that start at a position, or are inside the value there."""
    try:
        yield
    except RejectedValue as error:
        error.position = position if is_nested else position + error.position
        raise


def name_row(error: SchemaMismatch, row: int) -> SchemaMismatch:
    """Adds the position of the rejected row to the message of an error, and returns the error."""
    error.args = (f"{error} (The error is in row {row}, counted from 0.)",)
    return error


@contextmanager
def explaining_rejections(column: str, topic: str, names_row: bool = False) -> Iterator[None]:
    """Turns the errors of a column's conversion into `SchemaMismatch`.

    Pass `names_row` only if each call of `exact_array` in the block receives the whole column.
    """
    try:
        yield
    except RejectedValue as error:
        path = ".".join([column, *error.path])
        mismatch = SchemaMismatch(f"Column {path!r} of topic {topic!r} {error}", field=path)
        raise name_row(mismatch, error.position) if names_row else mismatch from error.__cause__
    except CONVERSION_ERRORS as error:
        reason = first_line(error).rstrip(".")
        remedy = "Convert the column to the topic's type. If Ray Data has changed it, pass batch_format='pyarrow'."
        if isinstance(error, UnfitValue):
            remedy = error.remedy
        raise SchemaMismatch(
            f"Cannot convert column {column!r} for topic {topic!r} ({reason}). {remedy}", field=column
        ) from error


@contextmanager
def explaining_conflicts(topic: str) -> Iterator[None]:
    """Turns the error for a field that has both its current name and a former one into `SchemaMismatch`."""
    try:
        yield
    except ConflictingNames as error:
        raise SchemaMismatch(f"Cannot write field {error.path!r} of topic {topic!r}, because {error}.") from None
