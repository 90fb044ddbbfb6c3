"""Where the rows of a write task go: the same partitions for the same rows, however they are cut into tables.

Keyed rows go by the hash of their key, as any producer's. Rows without a key go in stripes: so many to one partition,
as many to the next. And a row's sequence number is its place among the rows that the task sends to that partition.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.client.producer.core.sequences import SEQUENCE_MODULUS, Identity
from rayqueue.client.producer.encoding.keys import hash_column
from rayqueue.client.producer.topics import ProducerTopic
from rayqueue.errors import RecordTooLarge

# Few enough that a task with many rows keeps all partitions busy. Many enough that a task with few rows writes to one
# partition only: each producer costs a partition's leader a few hundred bytes for a day.
STRIPE_ROWS = 1 << 16

Places = npt.NDArray[np.int64]


class Routed(NamedTuple):
    """Rows, and where they go: all to one partition, or int64 a row."""

    rows: pa.RecordBatch
    partition: int | None
    partitions: Places | None = None


class Routing:
    """Routes the rows of one task, from the first on, and leaves out what its partitions have already.

    Args:
        topic: whose rule it is.
        partitions: how many there are to be used: as many as when the job began.
        identity: whose rows they are. Rows without a key begin at the partition that its producer id says, modulo their
            number: the tasks of a job, whose ids follow each other, at one after another.
        partition: where all rows go; None: by their keys and in stripes.
    """

    def __init__(
        self,
        topic: ProducerTopic,
        partitions: int,
        identity: Identity,
        partition: int | None = None,
    ) -> None:
        self._topic = topic
        self._partitions = partitions
        self._turn = identity.producer_id % partitions
        self._fixed = partition
        self._row = 0
        self._places: Places = np.zeros(partitions, dtype=np.int64)
        self._starts: Places = np.array(
            [identity.next_sequences.get(one, 0) for one in range(partitions)], dtype=np.int64
        )

    def route(self, batch: pa.RecordBatch) -> Iterator[Routed]:
        """Routes the next rows (with the topic's log schema), without those that the logs have already.

        Raises:
            SchemaMismatch: the key column is of a type that cannot be hashed.
            RecordTooLarge: more rows for a partition than there are sequence numbers.
        """
        by_key = self._by_key(batch)
        if by_key is not None:
            yield from self._left(batch, by_key)
        else:
            for rows, partition in self._stripes(batch):
                skipped = self._skipped(partition, rows.num_rows)
                if skipped < rows.num_rows:
                    yield Routed(rows.slice(skipped), partition)
        self._row += batch.num_rows
        if int(self._places.max()) >= SEQUENCE_MODULUS:
            raise RecordTooLarge(
                f"One task cannot write more than {SEQUENCE_MODULUS - 1} rows to a partition. Use smaller blocks."
            )

    def _by_key(self, batch: pa.RecordBatch) -> Places | None:
        """The partition of each row; None: none of them has a key that counts."""
        topic, name = self._topic, self._topic.route_column
        if self._fixed is not None or name is None or not topic.partitioner.uses_keys or self._partitions == 1:
            return None
        column = batch.column(batch.schema.get_field_index(name))
        if column.null_count == batch.num_rows:
            return None
        hashes, keyed = hash_column(column, name)
        targets = topic.partitioner.by_keys(hashes, self._partitions)
        if keyed is not None:
            rows = np.flatnonzero(~keyed)
            targets[rows] = self._unkeyed((self._row + rows) // STRIPE_ROWS)
        return targets

    def _unkeyed(self, stripe: Any) -> Any:
        """The partition of a stripe, or of an array of them."""
        if self._fixed is not None:
            return self._fixed
        only = self._topic.partitioner.only(self._partitions)
        return (self._turn + stripe) % self._partitions if only is None else stripe * 0 + only

    def _stripes(self, batch: pa.RecordBatch) -> Iterator[tuple[pa.RecordBatch, int]]:
        at, rows = 0, batch.num_rows
        while at < rows:
            stripe, inside = divmod(self._row + at, STRIPE_ROWS)
            count = min(rows - at, STRIPE_ROWS - inside)
            yield batch.slice(at, count), int(self._unkeyed(stripe))
            at += count

    def _skipped(self, partition: int, count: int) -> int:
        """How many of the next `count` rows of a partition are there."""
        place = int(self._places[partition])
        self._places[partition] += count
        return min(max(int(self._starts[partition]) - place, 0), count)

    def _left(self, batch: pa.RecordBatch, targets: Places) -> Iterator[Routed]:
        counts = np.bincount(targets, minlength=self._partitions)
        skipped = np.clip(self._starts - self._places, 0, counts)
        self._places += counts
        if skipped.any():
            # The place of each row among those of its partition in this batch.
            order = np.argsort(targets, kind="stable")
            places = np.empty_like(order)
            places[order] = np.arange(len(order)) - np.repeat(np.cumsum(counts) - counts, counts)
            left = np.flatnonzero(places >= skipped[targets])
            batch, targets = batch.take(pa.array(left)), targets[left]
        if batch.num_rows:
            yield Routed(batch, None, targets)
