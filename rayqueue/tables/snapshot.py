"""`Snapshot`, the table of a view at one moment.

A snapshot is immutable, so threads read it without a lock. Its records are in runs, as in a log-structured merge tree.
A change adds a run and shares the older ones. A run is merged into its predecessor when it has a quarter of that size,
and a merge with the oldest run drops the tombstones. A snapshot therefore has at most about a third more rows than
keys, however many changes it has seen.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.client.conversion.decoding import DictConverter
from rayqueue.client.conversion.tables import CONVERSION_ERRORS
from rayqueue.client.producer.partitioner import Int64Array
from rayqueue.common.format.schema.schemas import nulls
from rayqueue.errors import SerializationError
from rayqueue.pipelines.datasets.keyed_rows import KeyedRows, StoredColumns
from rayqueue.tables.keys import keys_of
from rayqueue.tables.runs import NOT_FOUND, Run, row_numbers
from rayqueue.tables.values import value_columns, value_converter

log = logging.getLogger("rayqueue.tables")

_MERGE_RATIO = 4
# A run with fewer rows is always merged, because a merge then costs hardly more than the new run itself.
_MIN_RUN_ROWS = 512
# An iteration converts this many keys at a time.
_LISTED_KEYS = 1 << 16


class ViewColumns:
    """The columns of a view, and their conversions. All snapshots of one load share them.

    Args:
        kept: The columns of the runs.
        columns: The user's argument.
        deserializers: The user's conversions.
        key_format: The setting `key.format`.

    Attributes:
        taken: The columns of `Snapshot.take`.
        listed: The columns of `Snapshot.to_arrow`.
    """

    def __init__(
        self,
        kept: StoredColumns,
        columns: Sequence[str] | None,
        deserializers: Deserializers,
        key_format: str | None = None,
    ) -> None:
        layout = kept.layout
        self.kept = kept
        self._has_warned = False
        self.keys = keys_of(layout, deserializers.key, key_format)
        self.to_row = DictConverter(kept.types)
        self.to_value = value_converter(layout, columns, deserializers)
        self.taken = StoredColumns(layout, value_columns(layout, columns))
        adds_key = columns is None and not layout.key_column
        self.listed = (
            StoredColumns(layout, [layout.metadata_columns.key, *self.taken.names]) if adds_key else self.taken
        )

    def warn_about_key(self, error: TypeError) -> None:
        """Logs the first lookup with a key of the wrong type, such as the text "7" from a URL for the integer 7."""
        if not self._has_warned:
            self._has_warned = True
            topic = self.kept.layout.topic
            log.warning(
                "The keys of topic %s are %s, but %s. Convert it to find it.", topic, self.keys.description, error
            )


class _Locations(NamedTuple):
    """For each of some keys, the position of its run and its row there. The run is `NOT_FOUND` for a missing key."""

    runs: Int64Array
    rows: Int64Array


class Snapshot(Mapping[Any, Any]):
    """The latest value of each key.

    Args:
        columns: The view's columns.
        runs: The runs, newest first. The oldest has no tombstones.
        size: The number of keys.
    """

    def __init__(self, columns: ViewColumns, runs: Sequence[Run], size: int) -> None:
        self.columns = columns
        self._runs = runs
        self._size = size
        self._encode = columns.keys.encode

    @classmethod
    def of(cls, columns: ViewColumns, rows: KeyedRows) -> Snapshot:
        """Returns a snapshot of records that have distinct keys and are not tombstones."""
        return cls(columns, [Run(rows, columns.to_row)], len(rows))

    @property
    def nbytes(self) -> int:
        """The memory of the records and the indexes, in bytes."""
        return sum(run.nbytes for run in self._runs)

    def __repr__(self) -> str:
        return f"<{self._size} keys of topic {self.columns.kept.layout.topic!r}>"

    # Single keys

    def __len__(self) -> int:
        return self._size

    def __contains__(self, key: object) -> bool:
        return self._find(key) is not None

    def __getitem__(self, key: Any) -> Any:
        if (found := self._find(key)) is None:
            raise KeyError(key)
        return self._value(*found)

    def get(self, key: Any, default: Any = None) -> Any:
        found = self._find(key)
        return default if found is None else self._value(*found)

    def _find(self, key: Any) -> tuple[Run, int] | None:
        try:
            encoded = self._encode(key)
        except TypeError as error:  # As in a dict, a key of another type is missing.
            self.columns.warn_about_key(error)
            return None
        if encoded is None:
            return None
        for run in self._runs:
            if (row := run.find(encoded)) != NOT_FOUND:
                return None if run.is_tombstone[row] else (run, row)
        return None

    def _value(self, run: Run, row: int) -> Any:
        to_value = self.columns.to_value
        try:
            return run.row(row) if to_value is None else to_value(run.row(row))
        except (SerializationError, *CONVERSION_ERRORS) as error:
            place = f"{self.columns.kept.layout.topic}-{run.rows.partitions[row]} at offset {run.rows.offsets[row]}"
            if isinstance(error, SerializationError):
                raise SerializationError(f"Cannot read the record in {place}. {error}") from error.__cause__
            raise SerializationError(
                f"The record in {place} has no Python value ({error}). Use take() to read it."
            ) from error

    # Many keys

    def take(self, keys: Any) -> pa.Table:
        """Implements `TableView.take`."""
        columns = self.columns.taken
        found = self._locate(self.columns.keys.encode_all(keys))
        sources = []
        for number, run in enumerate(self._runs):
            for start, block in zip(run.starts, run.blocks, strict=True):
                is_here = (found.runs == number) & (start <= found.rows) & (found.rows < start + len(block))
                if is_here.any():
                    sources.append((block.select(columns.names), np.where(is_here, found.rows - start, NOT_FOUND)))
        if not sources:
            missing = [nulls(len(found.rows), kind) for kind in columns.schema.types]
            return columns.to_declared(pa.Table.from_arrays(missing, schema=columns.schema))
        batch, rows = sources[0] if len(sources) == 1 else _gather(sources)
        return columns.to_declared(pa.Table.from_batches([batch.take(row_numbers(rows))]))

    def _locate(self, keys: pa.Array) -> _Locations:
        runs = np.full(len(keys), NOT_FOUND, np.int64)
        rows = runs.copy()
        for number in reversed(range(len(self._runs))):  # A newer run overwrites the results of the older ones.
            run = self._runs[number]
            found = run.find_all(keys)
            (positions,) = (found != NOT_FOUND).nonzero()
            rows[positions] = found = found[positions]
            runs[positions] = np.where(run.rows.is_tombstone[found], NOT_FOUND, number)
        return _Locations(runs, rows)

    def __iter__(self) -> Iterator[Any]:
        rows = self._live_rows()
        for start in range(0, len(rows), _LISTED_KEYS):
            yield from self.columns.keys.decode(rows.between(start, start + _LISTED_KEYS))

    def to_arrow(self) -> pa.Table:
        """Implements `TableView.to_arrow`."""
        return self.columns.listed.to_declared(self._live_rows().data)

    def _live_rows(self) -> KeyedRows:
        return _merge([run.rows for run in self._runs]).live()

    # Changes

    def with_changes(self, changes: KeyedRows) -> Snapshot | None:
        """Returns the snapshot after some newer records, or None if a key has two partitions or two record keys."""
        last_rows = changes.last_rows()
        is_last = last_rows == np.arange(len(changes))
        if not self._have_same_origins(changes, np.flatnonzero(~is_last), changes, last_rows[~is_last]):
            return None
        changes = changes.filter(is_last)
        found = self._locate(changes.keys)
        for number, run in enumerate(self._runs):
            (positions,) = (found.runs == number).nonzero()
            if not self._have_same_origins(changes, positions, run.rows, found.rows[positions]):
                return None
        size = self._size - int((found.runs != NOT_FOUND).sum()) + int((~changes.is_tombstone).sum())

        merged = [changes]
        older = list(self._runs)
        while older and len(older[0]) < max(_MIN_RUN_ROWS, _MERGE_RATIO * sum(map(len, merged))):
            merged.append(older.pop(0).rows)
        rows = _merge(merged) if older else _merge(merged).live()
        return Snapshot(self.columns, [Run(rows, self.columns.to_row), *older], size)

    def _have_same_origins(self, left: KeyedRows, left_rows: Int64Array, right: KeyedRows, rows: Int64Array) -> bool:
        """Returns whether some pairs of rows have the same partition and the same record key."""
        if (left.partitions[left_rows] != right.partitions[rows]).any():
            return False
        if (name := self.columns.keys.record_key_column) is None or not len(rows):
            return True
        return bool(left.data[name].take(row_numbers(left_rows)).equals(right.data[name].take(row_numbers(rows))))

    def without_expired(self, log_starts: npt.NDArray[np.int64]) -> Snapshot:
        """Returns the snapshot without the records that retention has deleted. There is a start for each partition."""
        if all((run.rows.offsets >= log_starts[run.rows.partitions]).all() for run in self._runs):
            return self
        rows = self._live_rows()
        return Snapshot.of(self.columns, rows.filter(rows.offsets >= log_starts[rows.partitions]))


def _gather(sources: Sequence[tuple[pa.RecordBatch, Int64Array]]) -> tuple[pa.RecordBatch, Int64Array]:
    """Copies the wanted rows of several batches into one. Each batch comes with its row for each key."""
    parts = []
    gathered_rows = np.full(len(sources[0][1]), NOT_FOUND, np.int64)
    count = 0
    for batch, rows in sources:
        is_here = rows != NOT_FOUND
        parts.append(batch.take(row_numbers(rows[is_here])))
        gathered_rows[is_here] = np.arange(count, count + len(parts[-1]))
        count += len(parts[-1])
    return pa.concat_batches(parts), gathered_rows


def _merge(parts: Sequence[KeyedRows]) -> KeyedRows:
    """Returns the latest records of some parts, which have distinct keys each and are given newest first."""
    return parts[0] if len(parts) == 1 else KeyedRows.concat(parts[::-1]).latest()
