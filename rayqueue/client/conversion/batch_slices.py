"""Divides a table into the batches of a reader, in the reader's batch format.

Each call of pyarrow costs microseconds for each column, however few rows it has. A reader therefore builds and converts
one table for many small batches. Each batch is the same as if its rows had been read and converted alone.
"""

# Decision: An Arrow batch shares the memory of the whole table. A batch in any other format is a copy of its slice.
# Reason: A slice of an array of objects would keep all objects alive. A copy of Arrow's columns would cost as much as
#   the calls that the slicing saves, and they share the memory of their stored batch in any case.
# Cost: Keeping one Arrow batch, or one of pandas' columns of strings, keeps the response or the mapping of its records.

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator, Sequence
from itertools import compress, repeat
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.conversion.batch_formats import (
    BATCH_CONVERTERS,
    column_to_numbers,
    column_to_numpy,
    column_to_objects,
    holds_objects,
    parse_batch_format,
    to_dataframe,
    view_as_numpy,
)
from rayqueue.client.conversion.decoding import column_to_storage, to_declared
from rayqueue.client.conversion.tables import ADDED_KEY, LEADING_COLUMNS, allowing_nulls
from rayqueue.common.format.schema.column_types import ColumnType, validity
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices, has_nested_fixed_lists
from rayqueue.errors import ConfigError

# The limits for a table that has several batches. Arrow's objects for one batch take kilobytes.
MAX_TABLE_BYTES = 1 << 20
MAX_TABLE_BATCHES = 128

type ColumnSplitter = Callable[[pa.ChunkedArray, ColumnType, Sequence[slice]], list[Any]]


def max_batches(batch_bytes: float) -> int:
    """Returns the number of batches of some size that one table may have."""
    return max(1, min(MAX_TABLE_BATCHES, int(MAX_TABLE_BYTES / max(1.0, batch_bytes))))


class BatchColumns:
    """What the division of a reader's tables needs to know about their columns. Create it once for each schema.

    Attributes:
        schema: The selected columns. A table can differ from it as `allowing_nulls` describes.
        types: The type of each column, by its name.
    """

    def __init__(self, schema: pa.Schema) -> None:
        self.schema = schema
        self.types = {field.name: ColumnType(field) for field in schema}
        self._has_nested_fixed_lists = any(map(has_nested_fixed_lists, schema.types))
        self._dictionaries = {
            name: kind
            for name, kind in self.types.items()
            if any(pa.types.is_dictionary(node.base) for node in kind.walk())
        }

    def reorder(self, table: pa.Table, rows: npt.NDArray[np.int64]) -> pa.Table:
        """Works like `table.take(rows)`, which fails for views, for some dictionaries and for some slices."""
        indices = pa.Array.from_buffers(pa.int64(), len(rows), [None, pa.py_buffer(rows)])
        columns = []
        for column, kind in zip(table.columns, self.types.values(), strict=True):
            stored = copy_unsafe_slices(pa.concat_arrays(column_to_storage(column, kind).chunks))
            columns.append(to_declared(pa.chunked_array([stored.take(indices)]), kind))
        return pa.Table.from_arrays(columns, schema=table.schema)

    def slice_table(self, table: pa.Table, batches: Sequence[slice]) -> list[pa.Table]:
        """Returns a table for each slice. Its dictionaries and its nullable columns depend only on its own rows."""
        tables = [table.slice(rows.start, rows.stop - rows.start) for rows in batches]
        if self._dictionaries or table.schema != self.schema:
            tables = list(map(self._with_own_types, tables))
        return list(map(copy_unsafe_slices, tables)) if self._has_nested_fixed_lists else tables

    def _with_own_types(self, table: pa.Table) -> pa.Table:
        columns = dict(zip(self.types, table.columns, strict=True))
        for name, kind in self._dictionaries.items():
            columns[name] = to_declared(column_to_storage(columns[name], kind), kind)
        arrays = list(columns.values())
        return pa.Table.from_arrays(arrays, schema=allowing_nulls(self.schema, arrays))


class BatchConverter(NamedTuple):
    """Converts the tables of a reader to its batch format. Equal converters return equal batches.

    Attributes:
        name: A key of `BATCH_CONVERTERS`, or `"torch"`.
        split_column: Converts a column for all batches at once, if a batch is a dict of columns.
        omits_topic: Whether a batch lacks the default columns that a tensor cannot hold.
    """

    name: str
    split_column: ColumnSplitter | None = None
    omits_topic: bool = False

    @classmethod
    def parse(cls, batch_format: Any, columns: Sequence[str] | None) -> BatchConverter:
        """Returns the converter for the user's argument.

        Args:
            batch_format: The argument.
            columns: The selected columns, or None for the default ones. Those start with the name of the topic, which
                a tensor cannot hold, so `"torch"` omits that column. It also omits the `key` of a compacted topic.

        Raises:
            ConfigError: The format is unknown, or it is `"torch"` and PyTorch is not installed.
        """
        name = parse_batch_format(batch_format, ["torch"])
        if name != "torch":
            return cls(name, _split_array if name == "numpy" else None)
        try:
            importlib.import_module("torch")
        except ImportError as error:
            raise ConfigError("batch_format='torch' requires PyTorch. Run `pip install torch`.") from error
        return cls(name, _split_tensor, omits_topic=columns is None)

    def convert(self, table: pa.Table, columns: BatchColumns) -> Any:
        """Converts a table that is one batch."""
        if self.split_column is None:
            return BATCH_CONVERTERS[self.name](table)
        return self._split(table, columns, [slice(0, table.num_rows)])[0]

    def split(self, table: pa.Table, columns: BatchColumns, batches: Sequence[slice]) -> Iterator[list[Any]]:
        """Yields the batches for consecutive slices that cover a table, normally all in one list.

        If a conversion fails, the method yields the earlier batches one at a time, and then raises the error.
        """
        try:
            converted = self._split(table, columns, batches)
        except Exception:  # The loop below raises the error at the batch that has caused it.
            converted = None
        if converted is None:
            for part in columns.slice_table(table, batches):
                yield [self.convert(part, columns)]
        else:
            yield converted

    def _split(self, table: pa.Table, columns: BatchColumns, batches: Sequence[slice]) -> list[Any]:
        if self.name == "pandas":
            return _split_frame(table, columns, batches)
        if self.split_column is None:
            return columns.slice_table(table, batches)
        names = _tensor_columns(columns.schema) if self.omits_topic else list(columns.types)
        values = [self.split_column(table[name], columns.types[name], batches) for name in names]
        return list(map(dict, map(zip, repeat(names), zip(*values, strict=True))))


AS_ARROW = BatchConverter("pyarrow")


def _tensor_columns(schema: pa.Schema) -> list[str]:
    """Returns the default columns without the metadata columns that a tensor cannot hold."""
    names: list[str] = schema.names
    if schema.field(LEADING_COLUMNS).metadata == ADDED_KEY:
        del names[LEADING_COLUMNS]
    return names[1:]


def _split_array(column: pa.ChunkedArray, kind: ColumnType, batches: Sequence[slice]) -> list[npt.NDArray[Any]]:
    """Returns the result of `column_to_numpy` for each slice of a column."""
    if len(batches) == 1:
        return [column_to_numpy(column, kind)]
    stored = column_to_storage(column, kind)
    if _has_one_dtype(stored):
        values = view_as_numpy(column, kind)
        return [values[rows].copy() for rows in batches]
    if pa.types.is_integer(stored.type) and (values := view_as_numpy(column, kind)).dtype != object:
        # The floats are exact, so the batches without a null can have their integers back.
        counts = _count_nulls(stored, batches)
        integer = np.dtype(stored.type.to_pandas_dtype())
        return [values[rows].astype(values.dtype if n else integer) for rows, n in zip(batches, counts, strict=True)]
    return [column_to_numpy(column[rows], kind) for rows in batches]


def _count_nulls(column: pa.ChunkedArray, batches: Sequence[slice]) -> list[int]:
    nulls_before = np.append(0, np.cumsum(~np.concatenate([validity(chunk) for chunk in column.chunks])))
    counts: list[int] = np.diff(nulls_before[[0, *(rows.stop for rows in batches)]]).tolist()
    return counts


def _has_one_dtype(stored: pa.ChunkedArray) -> bool:
    """Returns whether all slices of a column become arrays with one dtype, whose items contain no arrays."""
    types, kind = pa.types, stored.type
    if types.is_fixed_size_list(kind):
        items = pa.chunked_array([chunk.flatten() for chunk in stored.chunks], kind.value_type)
        return not stored.null_count and not items.null_count and _has_one_dtype(items)
    changes_with_nulls = types.is_integer(kind) or types.is_boolean(kind)
    return not types.is_nested(kind) and not (changes_with_nulls and stored.null_count)


def _split_frame(table: pa.Table, columns: BatchColumns, batches: Sequence[slice]) -> list[Any]:
    """Returns the result of `to_dataframe` for each slice. A batch converts only the columns whose dtype can vary."""
    if len(batches) == 1:
        return list(map(to_dataframe, columns.slice_table(table, batches)))
    import pandas as pd

    types = pa.types
    shared = table.columns
    objects = {}
    varying: list[list[int]] = [[] for _ in batches]
    for position, (column, kind) in enumerate(zip(table.columns, columns.types.values(), strict=True)):
        if holds_objects(kind):
            shared[position] = pa.nulls(len(table))
            # Each batch is converted alone, because its values decide their form, and its arrays share memory.
            objects[position] = np.concatenate([column_to_objects(column[rows], kind) for rows in batches])
            continue
        if not kind.is_plain:
            shared[position] = pa.nulls(len(table))
            affected = varying
        elif column.null_count and (types.is_integer(kind.storage) or types.is_boolean(kind.storage)):
            shared[position] = column.fill_null(False if types.is_boolean(kind.storage) else 0)
            affected = list(compress(varying, _count_nulls(column, batches)))
        else:
            continue
        for positions in affected:
            positions.append(position)
    whole = pa.table(shared, names=table.column_names).to_pandas()
    for position, values in objects.items():
        whole.isetitem(position, pd.Series(values, dtype=object))
    parts = columns.slice_table(table, batches) if any(varying) else []
    frames = []
    for number, (rows, positions) in enumerate(zip(batches, varying, strict=True)):
        frame = whole.iloc[rows].copy()
        frame.index = range(len(frame))
        if positions:
            own = to_dataframe(parts[number].select(positions))
            for position, (_, series) in zip(positions, own.items(), strict=True):
                frame.isetitem(position, series)
        frames.append(frame)
    return frames


def _split_tensor(column: pa.ChunkedArray, kind: ColumnType, batches: Sequence[slice]) -> list[Any]:
    """Returns a tensor for each slice of a column, or a list with the tensors of its rows if they differ in shape."""
    import torch

    def convert(rows: Any) -> Any:
        # An array may be a read-only mapping of a segment. Writing to a tensor that shares it would crash the process.
        return list(map(convert, rows)) if isinstance(rows, list) else torch.from_numpy(rows.copy())

    numbers = column_to_numbers(column, kind, nan_is_null=pa.types.is_floating(kind.storage))
    return [convert(numbers[rows]) for rows in batches]
