"""Read repair: a replica replaces a damaged batch by another replica's copy of it.

Batches leave a replica unread, so it is the reader who finds damage, and asks for `repair`. The replica believes
neither the reader nor the other replicas: it checks its own bytes, and takes only a copy that matches its own index
entry. So any replica may give one, in sync or not, and no role or epoch changes (Alagappan et al., Protocol-Aware
Recovery for Consensus-Based Storage, FAST 2018). Nothing here runs on the loop.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from rayqueue.channels.data_channel import DataChannel
from rayqueue.errors import BrokerNotAvailable, CorruptRecord, RayQueueError
from rayqueue.protocol.messages.logs import ReadBatchRequest
from rayqueue.protocol.messages.metadata import Endpoint
from rayqueue.storage.repair import damaged_entries

if TYPE_CHECKING:
    from rayqueue.actors.replication.hosted_partition import HostedPartition

log = logging.getLogger(__name__)

T = TypeVar("T")

CHECKED_BYTES = 1 << 20  # from the damage on: a bad block takes several batches
PIECE_BYTES = 4 << 20  # a batch may be larger than an answer can be
PIECE_TIMEOUT_S = 5.0


class ReadRepair:
    """One attempt at a partition, on the caller's thread.

    Args:
        token: the cluster's.
    """

    def __init__(self, partition: HostedPartition, token: str | None) -> None:
        self._partition = partition
        self._token = token
        self._peers = list(partition.peers.values())

    def at(self, offset: int) -> None:
        """Repairs the batch that holds `offset`, if it is damaged, and as far as it can those that follow closely.

        Raises:
            CorruptRecord: no replica has a sound copy of that batch.
            BrokerNotAvailable: none that answered has one, and some did not answer.
            OffsetOutOfRange, StorageError: as `Log.read` and `Log.restore`.
        """
        own = self._partition.log
        offset = max(offset, own.log_start_offset)  # the log may start inside the batch
        found = own.read(offset, CHECKED_BYTES, own.log_end_offset)
        for entry in [] if found is None else damaged_entries(found):
            try:
                self._restore(entry)
            except (CorruptRecord, BrokerNotAvailable) as error:
                log.error("%r: %s", self._partition, error)
                if entry["base_offset"] <= offset:
                    raise
                return

    def around(self, read: Callable[[], T]) -> T:
        """What `read` gives, which reads the log here; it is called again after each repair. Raises as `at`."""
        repaired = set()
        while True:
            try:
                return read()
            except CorruptRecord as error:
                if error.offset is None or error.offset in repaired:
                    raise
                repaired.add(error.offset)
                self.at(error.offset)

    def _restore(self, entry: np.void) -> None:
        name = f"the batch of offsets {entry['base_offset']} to {entry['last_offset']}"
        failures: dict[int, RayQueueError] = {}
        for peer in self._peers:
            try:
                self._partition.log.restore(entry, self._copy(peer, entry))
            except RayQueueError as error:
                failures[peer.broker_id] = error
                continue
            log.warning("%r: %s was damaged, and is repaired from broker %d", self._partition, name, peer.broker_id)
            self._peers.sort(key=lambda one: one.broker_id in failures)  # one that hangs is waited for once
            return
        why = "; ".join(f"broker {one}: {error}" for one, error in failures.items()) or "there is no other replica"
        kind = BrokerNotAvailable if any(error.retriable for error in failures.values()) else CorruptRecord
        raise kind(f"{name} does not match its CRC32C, and cannot be repaired ({why})")

    def _copy(self, peer: Endpoint, entry: np.void) -> bytes:
        channel = DataChannel(peer.host, peer.port, self._token)
        batch = self._partition.topic_id, self._partition.partition, int(entry["last_offset"]), int(entry["crc"])
        pieces = (ReadBatchRequest(*batch, at, PIECE_BYTES) for at in range(0, int(entry["length"]), PIECE_BYTES))
        return b"".join(channel.call("read_batch", piece, bytes, PIECE_TIMEOUT_S) for piece in pieces)


def read_batch(partition: HostedPartition, request: ReadBatchRequest) -> bytes:
    """A piece of a batch as it stands in the log, unchecked.

    Raises:
        CorruptRecord: that batch is not here. Others: as `Log.read`.
    """
    found = partition.log.read(request.offset, 1, partition.log.log_end_offset)
    if found is None or found.entries[0]["crc"] != request.crc:
        raise CorruptRecord("it does not hold that batch, or has compacted it")
    return bytes(memoryview(found.data)[request.position :][: request.length])
