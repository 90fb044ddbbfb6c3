"""The records that wait for one partition, and the batches that the sender makes of them."""

from __future__ import annotations

import math
from collections import deque
from itertools import islice

from rayqueue.client.conversion.name_changes import first_row_without_retyped_values, outdated_names
from rayqueue.client.network.client import NodeConnection
from rayqueue.client.producer.batches import BatchSlice, encode_slices
from rayqueue.client.producer.encoding import decode, encode_tables
from rayqueue.client.producer.idempotence import ProducerBatch, SequenceState
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.format.codec import (
    SMALL_BATCH_RECORDS,
)
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.errors import InvalidRecord, InvalidTimestamp, RayQueueError


class PartitionQueue:
    """The records of one partition that have no outcome yet.

    Attributes:
        slices: The slices that have not been encoded, in order.
        sequence: The encoded batches and their sequence numbers.
        leader: The leader's address, or None if the partition has no leader.
        connection: The connection to the leader, or None if the sender has not requested one.
        retry_at: The time before which the sender skips the partition.
        failures: The number of consecutive failures, which determines the backoff.
        last_error: The latest error since the last acknowledgement, or None.
        acknowledged_at: The time at which the last acknowledged request was sent.
    """

    def __init__(self, topic: ProducerTopic, partition: int) -> None:
        self.topic = topic
        self.topic_id = topic.info.topic_id
        self.partition = partition
        self.slices: deque[BatchSlice] = deque()
        self.sequence = SequenceState(topic.config.enable_idempotence, topic.config.max_in_flight)
        self.leader: Endpoint | None = None
        self.leader_epoch = -1
        self.connection: NodeConnection | None = None
        self.retry_at = 0.0
        self.failures = 0
        self.last_error: RayQueueError | None = None
        self.acknowledged_at = -math.inf

    def build_batch(self) -> ProducerBatch | None:
        """Removes as many slices as fit into one batch, and encodes them. Returns None if there are no slices."""
        queue = self.slices
        if not queue:
            return None
        first = queue[0]
        slices = [first]
        size, count = first.size, len(first.rows)
        for piece in islice(queue, 1, None):
            size += piece.size
            if first.records and piece.records:
                count += len(piece.rows)
                can_join = count <= SMALL_BATCH_RECORDS
            else:
                can_join = first.table is not None and piece.table is not None
            if not can_join or piece.layout != first.layout or size > first.max_joined_size:
                break
            slices.append(piece)
        topic = self.topic
        batch = encode_slices(topic, slices)
        # The size of a slice can be an average, and it omits the validity bitmaps.
        max_size = topic.max_request_size * 9 // 8 + topic.metadata_size
        while len(slices) > 1 and (size := max(len(batch.message), batch.decompressed_size)) > max_size:
            slices = slices[: max(1, len(slices) * topic.max_request_size // size)]
            batch = encode_slices(topic, slices)
        for _ in slices:
            queue.popleft()
        return batch

    def split_batch(self, batch: ProducerBatch) -> None:
        """Replaces a batch of several records with its two halves. The batch must not be in the log."""
        first, *others = batch.slices
        slices = batch.slices if others else first.batch.divide(first)
        middle = len(slices) // 2
        halves = slices[:middle], slices[middle:]
        self.sequence.split(batch, [encode_slices(self.topic, half) for half in halves])

    def convert_batch(self, batch: ProducerBatch) -> None:
        """Encodes an outdated batch in the current version. It keeps its sequence number.

        Raises:
            RayQueueError: The records cannot be converted again.
        """
        topic = self.topic
        if not all(piece.batch.is_convertible for piece in batch.slices):
            raise outdated_names(topic.name)
        original = encode_slices(topic, batch.slices)  # The batch itself may be the result of an earlier conversion.
        rows = topic.convert_by_name(decode(topic, original))
        new = encode_tables(topic, batch.slices, [rows], topic.layout_of(rows), rows.num_rows)
        # These statements contain no call, so a signal handler cannot run between them.
        batch.message = new.message
        batch.crc = new.crc
        batch.attributes = new.attributes
        batch.schema_version = new.schema_version
        batch.decompressed_size = new.decompressed_size

    def can_convert_some_record(self, batch: ProducerBatch) -> bool:
        """Returns whether `convert_batch` accepts a record of an outdated batch that it rejects as a whole."""
        topic = self.topic
        rows = decode(topic, encode_slices(topic, batch.slices))
        row = first_row_without_retyped_values(rows, topic.schemas.version_of(rows), topic.schema)
        if row is None:
            return False
        try:
            topic.convert_by_name(rows.slice(row, 1))
        except RayQueueError:
            return False
        return True

    def rejects_every_record(self, batch: ProducerBatch, error: InvalidRecord) -> bool:
        """Returns whether the leader's error for a batch is known to apply to each of its records."""
        topic = self.topic
        if isinstance(error, InvalidTimestamp):
            earliest, latest = topic.accepted_timestamps()
            low, high = batch.min_timestamp, batch.max_timestamp
            return low == high or low > latest or high < earliest
        if not topic.requires_key:
            return False
        keys = topic.schemas.version(batch.schema_version).record_keys(decode(topic, batch))
        return bool(keys.null_count == batch.record_count)
