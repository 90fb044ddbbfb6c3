"""`Records`, which an input reads, and `Batch`, the records of one call of a stage's function."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.decoding import column_to_storage, to_declared
from rayqueue.client.conversion.schema_cache import per_schema
from rayqueue.client.conversion.tables import concat_tables
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices, has_nested_fixed_lists

# A lane is a sequence of records whose results keep their order, such as a partition. The input numbers its lanes.
Lane = int
# The lane of the resent letters. Their positions are their offsets in the dead-letter topic.
RESENT_LANE: Lane = -1
Positions = npt.NDArray[np.int64]

# The columns of `Records.metadata`. An input provides only those that the stage needs.
PARTITION = "partition"  # The partition of the source that the results of a record follow.
KEY = "key"  # The key as bytes.
HEADERS = "headers"
TOMBSTONE = "tombstone"  # Whether the record is a tombstone that the function must not receive.


@dataclass(frozen=True)
class Records:
    """Consecutive records of one lane.

    Attributes:
        origin: The name of the lane in messages, such as "orders-3".
        positions: The increasing position of each record in the lane, such as its offset.
        table: The columns that the function receives.
        metadata: What the stage itself needs to know about each record.
        size: The approximate memory of both tables, in bytes.
        partition_column: The name of the column in `table` that equals `PARTITION`, or "" if there is none.
        may_have_tombstones: False if it is known that `TOMBSTONE` is true in no row, which saves a check in each call.
    """

    lane: Lane
    origin: str
    positions: Positions
    table: pa.Table
    metadata: pa.Table
    size: int
    partition_column: str = ""
    may_have_tombstones: bool = True

    @staticmethod
    def unreadable(lane: Lane, origin: str, position: int) -> Records:
        """Returns one record that cannot be converted to a table."""
        empty = pa.table({})
        return Records(lane, origin, np.array([position], np.int64), empty, empty, 0)

    def __len__(self) -> int:
        return len(self.positions)

    @property
    def is_resent(self) -> bool:
        return self.lane == RESENT_LANE

    @property
    def start(self) -> int:
        """The position of the first record."""
        return int(self.positions[0])

    @property
    def place(self) -> str:
        """The first record in words."""
        return f"offset {self.start} of {self.origin}"

    def slice(self, start: int, end: int) -> Records:
        count = end - start
        return Records(
            lane=self.lane,
            origin=self.origin,
            positions=self.positions[start:end],
            table=self.table.slice(start, count),
            metadata=self.metadata.slice(start, count),
            size=self.size * count // len(self),
            partition_column=self.partition_column,
            may_have_tombstones=self.may_have_tombstones,
        )

    def has_columns_of(self, other: Records) -> bool:
        """Returns whether both can be in one table. Decoded records can gain a column at any time."""
        own = self.table.schema
        others = other.table.schema
        return bool(own == others or (own.names == others.names and own.types == others.types))

    def followed_by(self, other: Records) -> Records:
        """Returns these records and the next ones of the lane, which must have the same columns."""
        return replace(
            self,
            positions=np.concatenate([self.positions, other.positions]),
            table=concat_tables([self.table, other.table]),
            metadata=concat_tables([self.metadata, other.metadata]),
            size=self.size + other.size,
            may_have_tombstones=self.may_have_tombstones or other.may_have_tombstones,
        )

    @property
    def has_tombstones(self) -> bool:
        """Whether there are records that the function must not receive."""
        if not self.may_have_tombstones or TOMBSTONE not in self.metadata.column_names:
            return False
        return bool(pc.any(self.metadata[TOMBSTONE]).as_py())

    @cached_property
    def keys(self) -> list[bytes | None]:
        """The key of each record, or None if it has none or the input does not provide it."""
        if KEY not in self.metadata.column_names:
            return [None] * len(self)
        keys: list[bytes | None] = self.metadata[KEY].to_pylist()
        return keys

    @cached_property
    def key_set(self) -> frozenset[bytes | None]:
        return frozenset(self.keys)

    def end_before_reinsertion(self, rows: range) -> int:
        """Returns the first of some rows whose key an earlier one of them deletes, or else their end."""
        if not self.has_tombstones:
            return rows.stop
        deleted = set()
        tombstones = self.metadata[TOMBSTONE].slice(rows.start, len(rows)).to_pylist()
        for row, is_tombstone in zip(rows, tombstones, strict=True):
            if is_tombstone:
                deleted.add(self.keys[row])
            elif self.keys[row] in deleted:
                return row
        return rows.stop


@dataclass(frozen=True)
class Batch:
    """The records of one call. They can come from several lanes, and those of each lane are in their order.

    Attributes:
        positions: The positions of the records in each lane.
        place: The first record in words.
        table: See `Records`.
        metadata: See `Records`.
        partition_column: See `Records`.
        has_tombstones: See `Records`.
    """

    positions: dict[Lane, Positions]
    place: str
    table: pa.Table
    metadata: pa.Table
    partition_column: str
    has_tombstones: bool

    @staticmethod
    def of(parts: Sequence[Records]) -> Batch:
        """Joins records of different lanes that have the same columns. It copies none of them."""
        table = parts[0].table
        metadata = parts[0].metadata
        if len(parts) > 1:
            table = concat_tables([part.table for part in parts])
            metadata = concat_tables([part.metadata for part in parts])
        return Batch(
            positions={part.lane: part.positions for part in parts},
            place=parts[0].place,
            table=table,
            metadata=metadata,
            partition_column=parts[0].partition_column,
            has_tombstones=any(part.has_tombstones for part in parts),
        )

    def without_tombstones(self) -> tuple[pa.Table, pa.Table]:
        """Returns the rows of `table` and of `metadata` for the records that the function receives."""
        table = copy_unsafe_slices(self.table) if _has_nested_fixed_lists(self.table.schema) else self.table
        if not self.has_tombstones:
            return table, self.metadata
        # Arrow would slice the table at the chunks of a mask, and it cannot filter the views of a declared type.
        is_live = pc.invert(self.metadata[TOMBSTONE]).combine_chunks()
        columns = []
        for column, kind in zip(table.columns, map(ColumnType, table.schema), strict=True):
            columns.append(to_declared(column_to_storage(column, kind).filter(is_live), kind))
        live = pa.Table.from_arrays(columns, schema=table.schema)
        return copy_unsafe_slices(live), self.metadata.filter(is_live)

    def record_ids(self) -> list[int]:
        """Returns the result of `record_id` for each record."""
        ids = []
        for lane, positions in self.positions.items():
            ids += [record_id(lane, position) for position in positions.tolist()]
        return ids


@per_schema
def _has_nested_fixed_lists(schema: pa.Schema) -> bool:
    return any(map(has_nested_fixed_lists, schema.types))


def record_id(lane: Lane, position: int) -> int:
    """Returns a number that identifies a record among all records of the stage, in every worker."""
    return (lane << 64) + position
