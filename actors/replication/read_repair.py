"""Read repair: what a replica has damaged or lost, it gets again from the others.

Batches leave a replica unread, so it is the reader who finds damage, and asks for `repair`. The replica looks itself::

    sound                                       -> nothing to do
    damaged, and another has the same batch     -> that is written in its place; no role or epoch changes
    else, and the others' logs are sound        -> it copies its log again (`giving_way`)
    else                                        -> an error; the replica goes on with what it has

A copy counts only if it matches the replica's own index entry, so any replica may give one, in sync or not (Alagappan
et al., Protocol-Aware Recovery for Consensus-Based Storage, FAST 2018).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from rayqueue.actors.legacy import DataChannel
from rayqueue.errors import BrokerNotAvailable, CorruptRecord, NotLeaderOrFollower, OffsetOutOfRange, RayQueueError
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.replica import CheckedLog, ReadBatchRequest
from rayqueue.storage.repair import check_copy, damaged_entries

if TYPE_CHECKING:
    from rayqueue.actors.replication.hosted_partition import HostedPartition

log = logging.getLogger(__name__)

T = TypeVar("T")

CHECKED_BYTES = 1 << 20  # from the damage on: a bad block takes several batches
PIECE_BYTES = 4 << 20  # a batch may be larger than an answer can be
CALL_TIMEOUT_S = 5.0


class ReadRepair:
    """One attempt at a partition. It waits for other replicas, so never on the loop.

    Args:
        token: the cluster's.
    """

    def __init__(self, partition: HostedPartition, token: str | None) -> None:
        self._partition = partition
        self._key = partition.topic_id, partition.partition
        self._token = token
        self._peers = list(partition.peers.values())

    def at(self, offset: int) -> None:
        """Repairs the batch that holds `offset`, if it is damaged, and as far as it can those that follow closely.

        Raises:
            CorruptRecord: it cannot be repaired.
            BrokerNotAvailable: not now, as some replicas do not answer.
            NotLeaderOrFollower: this replica gives way.
            OffsetOutOfRange, StorageError: as `Log.read` and `Log.restore`.
        """
        partition = self._partition
        if partition.log.hole is not None:  # a retry may reach the next process before that has cut its log
            raise NotLeaderOrFollower(f"{partition!r} has given way, and is to be copied again")
        offset = max(offset, partition.first_offset)  # the log may start inside the batch
        try:
            partition.check_held(offset)
            self._in_place(offset)
        except (CorruptRecord, BrokerNotAvailable) as error:
            log.error("%r: %s", partition, error)
            try:
                if not partition.giving_way.at(partition, offset, lambda: self._is_mended(offset)):
                    return
            except (CorruptRecord, BrokerNotAvailable) as refusal:
                if offset < partition.first_offset:
                    return  # it counts as deleted by now
                kind = BrokerNotAvailable if error.retriable or refusal.retriable else CorruptRecord
                raise kind(f"{error}; nor can the log be copied again ({refusal})") from error
            raise NotLeaderOrFollower(f"{partition!r} is damaged, and gives way") from error

    def check(self, offset: int) -> CheckedLog:
        """Checks some batches from `offset` on, and repairs them in place. Raises as `at`, but never gives way."""
        own = self._partition.log
        start = own.log_start_offset
        end = self._in_place(offset) if start <= offset < own.log_end_offset else max(start, offset)
        return CheckedLog(start, end, own.lacks_records)

    def around(self, read: Callable[[], T]) -> T:
        """What `read` gives, which reads the log here; it is called again after each repair. Raises as `at`, but
        CorruptRecord also while replicas are away: whoever asked would try for ever, and not hear why."""
        repaired = set()
        while True:
            try:
                return read()
            except CorruptRecord as error:
                if error.offset is None or error.offset in repaired:
                    raise
                repaired.add(error.offset)
                try:
                    self.at(error.offset)
                except BrokerNotAvailable as failure:
                    raise CorruptRecord(str(failure)) from failure

    def _is_mended(self, offset: int) -> bool:
        """Tries in place once more."""
        try:
            self._partition.check_held(offset)
            self._in_place(offset)
        except OffsetOutOfRange:
            return True  # deleted meanwhile
        except (CorruptRecord, BrokerNotAvailable) as error:
            log.info("%r, at the second attempt: %s", self._partition, error)
            return False
        return True

    def _in_place(self, offset: int) -> int:
        """The offset up to which the log is sound now."""
        found = self._partition.log.read_unmapped(offset, CHECKED_BYTES)
        if found is None:
            return offset
        for entry in damaged_entries(found):
            try:
                self._restore(entry)
            except (CorruptRecord, BrokerNotAvailable):
                if entry["base_offset"] <= offset:
                    raise
                return int(entry["base_offset"])  # the reader will come to it
        return found.next_offset

    def _restore(self, entry: np.void) -> None:
        name = f"the batch of offsets {entry['base_offset']} to {entry['last_offset']}"
        failures: dict[int, RayQueueError] = {}
        for peer in self._peers:
            try:
                copy = self._copy(peer, entry)
            except RayQueueError as error:
                failures[peer.broker_id] = error
                continue
            self._partition.log.restore(entry, copy)
            log.warning("%r: %s was damaged, and is repaired from broker %d", self._partition, name, peer.broker_id)
            self._peers.sort(key=lambda one: one.broker_id in failures)  # one that hangs is waited for once
            return
        why = "; ".join(f"broker {one}: {error}" for one, error in failures.items()) or "there is no other replica"
        kind = BrokerNotAvailable if any(error.retriable for error in failures.values()) else CorruptRecord
        raise kind(f"{name} is damaged, and there is no copy of it ({why})")

    def _copy(self, peer: Endpoint, entry: np.void) -> bytes:
        channel = DataChannel(peer.host, peer.port, self._token)
        batch = *self._key, int(entry["last_offset"]), int(entry["crc"])
        pieces = (ReadBatchRequest(*batch, at, PIECE_BYTES) for at in range(0, int(entry["length"]), PIECE_BYTES))
        copy = b"".join(channel.call("read_batch", piece, bytes, CALL_TIMEOUT_S) for piece in pieces)
        check_copy(entry, copy)
        return copy


def read_batch(partition: HostedPartition, request: ReadBatchRequest) -> bytes:
    """A piece of a batch as it stands in the log, unchecked.

    Raises:
        CorruptRecord: that batch is not here. Others: as `Log.read`.
    """
    found = partition.log.read_unmapped(request.offset, 1)
    if found is None or found.entries[0]["crc"] != request.crc:
        raise CorruptRecord("it does not hold that batch, or has compacted it")
    return bytes(memoryview(found.data)[request.position :][: request.length])
