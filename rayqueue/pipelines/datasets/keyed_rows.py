"""`KeyedRows`, which holds records as Arrow columns and finds the latest record of each key."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.conversion.decoding import column_to_storage, to_declared
from rayqueue.client.conversion.tables import TopicLayout, allowing_nulls
from rayqueue.client.producer.partitioner import Int64Array
from rayqueue.common.format.schema.column_types import (
    ColumnType,
    boolean_array,
    boolean_values,
    fixed_width_values,
    validity,
)
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices
from rayqueue.errors import MissingKey

Flags = npt.NDArray[np.bool_]
Int32Array = npt.NDArray[np.int32]


@dataclass(frozen=True, slots=True)
class KeyedRows:
    """Records that have keys. The records of one partition are in the order of their offsets.

    Attributes:
        keys: The record keys, with the type `large_binary`.
        data: The selected columns, with their storage types.
    """

    keys: pa.Array
    partitions: Int32Array
    offsets: Int64Array
    is_tombstone: Flags
    data: pa.Table

    def __len__(self) -> int:
        return len(self.offsets)

    @staticmethod
    def concat(parts: Sequence[KeyedRows]) -> KeyedRows:
        """Joins at least one part. It does not copy `data`."""
        if len(parts) == 1:
            return parts[0]
        return KeyedRows(
            pa.concat_arrays([part.keys for part in parts]),
            np.concatenate([part.partitions for part in parts]),
            np.concatenate([part.offsets for part in parts]),
            np.concatenate([part.is_tombstone for part in parts]),
            pa.concat_tables([part.data for part in parts]),
        )

    def filter(self, keep: Flags) -> KeyedRows:
        """Returns the records whose flag is set."""
        if keep.all():
            return self
        mask = boolean_array(keep)
        return KeyedRows(
            self.keys.filter(mask),
            self.partitions[keep],
            self.offsets[keep],
            self.is_tombstone[keep],
            filter_table(self.data, keep),
        )

    def between(self, start: int, end: int) -> KeyedRows:
        """Returns some consecutive records, without copying them."""
        rows = slice(start, end)
        return KeyedRows(
            self.keys[rows], self.partitions[rows], self.offsets[rows], self.is_tombstone[rows], self.data[rows]
        )

    def key_ids(self) -> Int32Array:
        """Returns a number for each record, which is equal for equal keys and less than the number of records."""
        return fixed_width_values(self.keys.dictionary_encode().indices, np.dtype(np.int32))

    def last_rows(self) -> Int64Array:
        """Returns for each record the position of the last record with its key."""
        ids = self.key_ids()
        last = np.zeros(len(self), np.int64)
        np.maximum.at(last, ids, np.arange(len(self)))
        return last[ids]

    def latest(self) -> KeyedRows:
        """Returns the last record of each key, which can be a tombstone."""
        return self.filter(self.last_rows() == np.arange(len(self)))

    def live(self) -> KeyedRows:
        """Returns the records that are not tombstones."""
        return self.filter(~self.is_tombstone)

    def with_data(self, data: pa.Table) -> KeyedRows:
        """Returns the same records with other columns."""
        return replace(self, data=data)


class StoredColumns:
    """Converts some columns of a topic between their declared types and their storage types.

    Arrow cannot filter or join all declared types, such as views and dictionaries, but it can their storage types.

    Attributes:
        layout: The topic's columns.
        names: The selected columns.
        declared: Their declared types.
        types: The same types by name.
        schema: Their storage types. All columns are nullable, because a tombstone lacks them.

    Raises:
        SchemaMismatch: The topic does not have one of the columns.
    """

    def __init__(self, layout: TopicLayout, names: Sequence[str]) -> None:
        selection = layout.project(names)
        self.layout = layout
        self.names = tuple(names)
        self.declared = selection.schema
        self.types = {field.name: ColumnType(field) for field in selection.schema}
        self.schema = pa.schema([(name, column.storage) for name, column in self.types.items()])

    def to_stored(self, table: pa.Table) -> pa.Table:
        """Returns the selected columns of a reader's table, with their storage types."""
        columns = [column_to_storage(table[name], column) for name, column in self.types.items()]
        return pa.Table.from_arrays(columns, schema=self.schema)

    def to_declared(self, stored: pa.Table) -> pa.Table:
        """Returns the selected columns of a result of `to_stored`, as a consumer returns them."""
        columns = [to_declared(stored[name], column) for name, column in self.types.items()]
        return copy_unsafe_slices(pa.Table.from_arrays(columns, schema=allowing_nulls(self.declared, columns)))

    def empty(self) -> pa.Table:
        """Returns a result of `to_stored` without rows."""
        return pa.Table.from_batches([], self.schema)


class KeyedColumns:
    """Converts the tables of a consumer to `KeyedRows`.

    Args:
        stored: The columns of `KeyedRows.data`.

    Attributes:
        names: The columns that the consumer must return. The first is the partition.
    """

    def __init__(self, stored: StoredColumns) -> None:
        self.stored = stored
        self._names = names = stored.layout.metadata_columns
        self._tombstone = stored.layout.schema.tombstone_column
        needed = (names.offset, names.timestamp, names.key, self._tombstone)
        self.names = tuple(dict.fromkeys([names.partition, *stored.names, *needed]))

    def rows_of(self, table: pa.Table) -> KeyedRows:
        """Converts a table that has the columns in `names`. Its keys can be null."""
        flags = joined(table[self._tombstone]) if self.stored.layout.typed else None
        return KeyedRows(
            joined(table[self._names.key].cast(pa.large_binary())),
            numbers_of(table[self._names.partition], np.int32),
            numbers_of(table[self._names.offset], np.int64),
            _are_null(table[self._tombstone]) if flags is None else boolean_values(flags),
            self.stored.to_stored(table),
        )

    def empty(self) -> KeyedRows:
        """Returns no records."""
        no_keys = pa.nulls(0, pa.large_binary())
        return KeyedRows(no_keys, np.empty(0, np.int32), np.empty(0, np.int64), np.empty(0, bool), self.stored.empty())


def check_keys(topic: str, rows: KeyedRows) -> None:
    """Raises `MissingKey` if a record has no key."""
    if rows.keys.null_count:
        row = validity(rows.keys).argmin()
        partition, offset = int(rows.partitions[row]), int(rows.offsets[row])
        raise MissingKey(
            f"The record in {topic}-{partition} at offset {offset} has no key, so the topic has no table of keys. To "
            f"read all of its records, call rayqueue.read_table({topic!r}, latest_per_key=False).",
            topic=topic,
            partition=partition,
            offset=offset,
        )


def filter_table(table: pa.Table, keep: Flags) -> pa.Table:
    """Returns the rows whose flag is set."""
    return table if keep.all() else table.filter(boolean_array(keep))


def joined(column: pa.ChunkedArray) -> pa.Array:
    """Returns a column as one array. Arrow's `combine_chunks` would import pandas for a column without chunks."""
    return pa.concat_arrays(column.chunks) if column.num_chunks else pa.nulls(0, column.type)


def numbers_of[Number: np.integer](column: pa.ChunkedArray, kind: type[Number]) -> npt.NDArray[Number]:
    """Returns a copy of a column of integers or times that has no nulls."""
    return fixed_width_values(joined(column), np.dtype(kind))


def _are_null(column: pa.ChunkedArray) -> Flags:
    return ~np.concatenate([validity(chunk) for chunk in column.chunks])
