"""Reads the DataFrames and the queries of other libraries through Arrow's stream interface.

An export is not always the data. This module rejects a column whose values the library is known to change.
"""

from __future__ import annotations

import re
from collections.abc import Sized
from contextlib import ExitStack
from functools import lru_cache
from typing import Any

import pyarrow as pa

from rayqueue.common.util.error_text import summary
from rayqueue.errors import RayQueueError, SchemaMismatch

# Polars exports the addresses of Python objects in this type, and uses it for nothing else.
_POLARS_OBJECT = pa.binary(8)
# DuckDB drops the UTC offset of a time, adds padding to bits, makes large unsigned numbers negative, and exports the
# internal bytes of unlimited ones. The pattern finds these types at any depth, as in `STRUCT(flags BIT)[]`.
_CHANGED_DUCKDB_TYPE = re.compile(r"\b(TIME WITH TIME ZONE|BIT|UHUGEINT|BIGNUM|VARINT)(?=$|[\[,)])")


def is_frame(data: Any) -> bool:
    """Returns whether the data is a DataFrame in memory. A length is no proof, because a DuckDB query also has one."""
    return _is_frame_class(type(data))  # type: ignore[arg-type]


@lru_cache(maxsize=256)
def _is_frame_class(kind: type) -> bool:
    return issubclass(kind, Sized) and any(base.__name__ == "DataFrame" for base in kind.__mro__)


def is_pandas(data: Any) -> bool:
    return is_frame(data) and hasattr(type(data), "iloc")


def is_exported_frame(data: Any) -> bool:
    """Returns whether the data is a DataFrame that is read through its export, such as one of Polars."""
    is_exported = hasattr(data, "__arrow_c_stream__") and not isinstance(data, (pa.Table, pa.RecordBatch))
    return is_exported and is_frame(data) and not is_pandas(data)


def comes_from(data: Any, package: str) -> bool:
    """Returns whether a package defines the class of an object or one of its bases. It does not import the package."""
    return package in _packages_of(type(data))  # type: ignore[arg-type]


@lru_cache(maxsize=256)
def _packages_of(kind: type) -> frozenset[str]:
    return frozenset(base.__module__.partition(".")[0].lstrip("_") for base in kind.__mro__)


def export_table(data: Any) -> pa.Table:
    """Returns all rows of an object with Arrow's stream interface.

    Raises:
        SchemaMismatch: The export of a column does not contain its values.
    """
    table = pa.table(data)
    _check_export(data, table.schema)
    return table


def export_column(name: str, data: Any) -> pa.ChunkedArray:
    """Works like `export_table` for one column, which has Arrow's stream interface or its array interface."""
    column = pa.chunked_array(data if hasattr(data, "__arrow_c_stream__") else [pa.array(data)])
    _check_export(data, pa.schema({str(name): column.type}))
    return column


def _check_export(data: Any, schema: pa.Schema) -> None:
    if hasattr(type(data), "to_native"):  # Narwhals wraps the DataFrames of other libraries.
        data = data.to_native()
    if comes_from(data, "polars"):
        for field in schema:
            if field.type == _POLARS_OBJECT:
                advice = "Convert the column to another dtype. You can also write the rows of to_dicts()."
                raise _changed_by_export(field.name, "the Polars dtype Object", advice)
    elif comes_from(data, "duckdb"):
        for name, kind in zip(data.columns, data.dtypes, strict=True):
            if found := _CHANGED_DUCKDB_TYPE.search(str(kind)):
                advice = "Cast the values to another type in the query, such as VARCHAR."
                raise _changed_by_export(name, f"the DuckDB type {found[0]}", advice)


def _changed_by_export(name: str, kind: str, advice: str) -> SchemaMismatch:
    return SchemaMismatch(
        f"Column {name!r} has {kind}, whose export to Arrow does not keep the values. {advice}",
        has_wrong_columns=True,
        field=name,
    )


class InputStream:
    """A stream of rows that a write reads. Use it as a context manager.

    An open stream can block its source, such as the connection of a DuckDB query, and the traceback of an error can
    keep local variables for any time. The block therefore ends by dropping the reference to the reader, and Arrow
    releases a stream with its last reference. Unlike `close`, that is safe while another thread is reading, and it
    leaves a reader open that the caller has passed.
    """

    def __init__(self, reader: pa.RecordBatchReader) -> None:
        self.schema = reader.schema
        self._reader = reader

    def __enter__(self) -> InputStream:
        return self

    def __exit__(self, *exception: object) -> None:
        del self._reader

    def read_next_batch(self) -> pa.RecordBatch:
        """Returns the next batch, or raises `StopIteration` at the end."""
        return self._reader.read_next_batch()


def open_stream(data: Any) -> InputStream | None:
    """Opens the data if it is a stream of rows. Returns None if it is in memory or is no table.

    Raises:
        SchemaMismatch: The export of a column does not contain its values.
        RayQueueError: The source has failed.
    """
    if isinstance(data, (pa.Table, pa.RecordBatch)) or not hasattr(data, "__arrow_c_stream__"):
        return None
    if isinstance(data, pa.RecordBatchReader):
        return InputStream(data)
    if is_frame(data):
        return None
    try:
        stream = InputStream(pa.RecordBatchReader.from_stream(data))
    except pa.ArrowException, TypeError, ValueError:  # The conversion raises the error that explains the input.
        return None
    except Exception as error:  # A source such as a query can start its work here, and can raise anything.
        raise RayQueueError(f"Failed to open the stream, so no row was written: {summary(error)}.") from error
    with ExitStack() as on_error:
        _check_export(data, on_error.enter_context(stream).schema)
        on_error.pop_all()
    return stream
