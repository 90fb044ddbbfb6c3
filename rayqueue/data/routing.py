"""The deterministic assignment of a write task's rows to partitions.

A retried task must send each row to the same partition under the same sequence number, even if its tables have other
boundaries. A row with a key goes to the key's partition. Rows without a key go to one partition after another, in
stripes of a fixed length. The sequence number of a row is its position among the task's rows for that partition.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.client.accumulator import ProducerTopic
from rayqueue.client.idempotence import FixedIdentity
from rayqueue.client.partitioner import UNASSIGNED, Int64Array, partitions_of_keys
from rayqueue.errors import RecordTooLarge
from rayqueue.protocol.batch_header import SEQUENCE_MODULUS
from rayqueue.protocol.murmur2 import partition_of

# A large task uses all partitions, and a small task uses only one. That matters because a leader keeps a few hundred
# bytes for each producer for a day.
STRIPE_ROWS = 1 << 16


class RoutedRows(NamedTuple):
    """Rows and their destination, which is one partition for all of them or an array with the partition of each."""

    rows: pa.RecordBatch
    destination: int | Int64Array


class RowRouter:
    """Routes all rows of one task in order, and omits those that the partitions already have.

    Args:
        topic: The topic, which provides the partitioning strategy and the key column.
        partition_count: The number of partitions when the job started.
        identity: The task's producer id and progress. The id selects the partition of the first stripe, so the tasks
            of a job start at consecutive partitions.
        partition: The partition for all rows, or None to use keys and stripes.
    """

    def __init__(
        self, topic: ProducerTopic, partition_count: int, identity: FixedIdentity, partition: int | None = None
    ) -> None:
        self._topic = topic
        self._partition_count = partition_count
        self._first_partition = identity.producer_id % partition_count
        self._fixed_partition = partition
        self._row_count = 0
        self._routed = np.zeros(partition_count, dtype=np.int64)
        self._written = np.array([identity.next_sequences.get(p, 0) for p in range(partition_count)], dtype=np.int64)

    def route(self, batch: pa.RecordBatch) -> Iterator[RoutedRows]:
        """Routes the next rows, which have the topic's log schema.

        Raises:
            SchemaMismatch: The keys have a type that cannot be hashed.
            RecordTooLarge: A partition would receive more rows than there are sequence numbers.
        """
        topic = self._topic
        uses_keys = self._fixed_partition is None and topic.partitioner.uses_keys and self._partition_count > 1
        keys = topic.keys_of(batch) if uses_keys else None
        yield from self._route_stripes(batch) if keys is None else self._route_keys(batch, keys)
        self._row_count += batch.num_rows
        if self._routed.max() >= SEQUENCE_MODULUS:
            raise RecordTooLarge(
                f"One task cannot write more than {SEQUENCE_MODULUS - 1} rows to a partition. Use smaller blocks."
            )

    def _stripe_partition(self, stripe: Any) -> Any:
        """Returns the partition for a stripe number, or for an array of stripe numbers."""
        if self._fixed_partition is not None:
            return self._fixed_partition
        if self._topic.partitioner.strategy == "hash":
            return partition_of(b"", self._partition_count)
        return (self._first_partition + stripe) % self._partition_count

    def _route_stripes(self, batch: pa.RecordBatch) -> Iterator[RoutedRows]:
        start = 0
        while start < batch.num_rows:
            stripe, position = divmod(self._row_count + start, STRIPE_ROWS)
            count = min(batch.num_rows - start, STRIPE_ROWS - position)
            partition = self._stripe_partition(stripe)
            skipped = max(0, int(self._written[partition] - self._routed[partition]))
            self._routed[partition] += count
            if skipped < count:
                yield RoutedRows(batch.slice(start + skipped, count - skipped), partition)
            start += count

    def _route_keys(self, batch: pa.RecordBatch, keys: pa.Array) -> Iterator[RoutedRows]:
        partitions = partitions_of_keys(keys, self._partition_count)
        unkeyed = np.flatnonzero(partitions == UNASSIGNED)
        partitions[unkeyed] = self._stripe_partition((self._row_count + unkeyed) // STRIPE_ROWS)
        counts = np.bincount(partitions, minlength=self._partition_count)
        skipped = np.clip(self._written - self._routed, 0, counts)
        self._routed += counts
        if skipped.any():
            # `positions` numbers the rows of each partition within this batch.
            order = np.argsort(partitions, kind="stable")
            positions = np.empty_like(order)
            positions[order] = np.arange(len(order)) - np.repeat(np.cumsum(counts) - counts, counts)
            remaining = np.flatnonzero(positions >= skipped[partitions])
            batch, partitions = batch.take(pa.array(remaining)), partitions[remaining]
        if batch.num_rows:
            yield RoutedRows(batch, partitions)
