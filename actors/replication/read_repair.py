"""Read repair: what a replica has damaged or lost, it gets again from the others.

Batches leave a replica unread, so it is the reader who finds damage, and asks for `repair`. The replica looks itself::

    sound                                       -> nothing to do
    damaged, and another has the same batch     -> that is written in its place; no role or epoch changes
    else, and all others in sync can serve it   -> gives way: notes a hole, and ends its process
    else                                        -> an error; the replica goes on with what it has

A copy counts only if it matches the replica's own index entry, so any replica may give one, in sync or not (Alagappan
et al., Protocol-Aware Recovery for Consensus-Based Storage, FAST 2018). After giving way, the next process finds the
hole as it would a segment lost while it was stopped: it leaves the ISR, and copies the log from there on. It takes a
new process because a leader counts every ack of the same incarnation, also those for what is then cut off.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from rayqueue.channels.data_channel import DataChannel
from rayqueue.errors import BrokerNotAvailable, CorruptRecord, NotLeaderOrFollower, RayQueueError, StorageError
from rayqueue.protocol.messages.hello import Empty
from rayqueue.protocol.messages.logs import ReadBatchRequest, RepairRequest
from rayqueue.protocol.messages.metadata import Endpoint
from rayqueue.storage.repair import check_copy, damaged_entries

if TYPE_CHECKING:
    from rayqueue.actors.replication.hosted_partition import HostedPartition

log = logging.getLogger(__name__)

T = TypeVar("T")

CHECKED_BYTES = 1 << 20  # from the damage on: a bad block takes several batches
PIECE_BYTES = 4 << 20  # a batch may be larger than an answer can be
CALL_TIMEOUT_S = 5.0


class GivesWay(StorageError):
    """Why a process ends: one of its logs is to be copied again."""


class ReadRepair:
    """One attempt at a partition. It waits for other replicas, so never on the loop.

    Args:
        token: the cluster's. end_process: has another process take the place of this one.
    """

    def __init__(self, partition: HostedPartition, token: str | None, end_process: Callable[[GivesWay], None]) -> None:
        self._partition = partition
        self._key = partition.topic_id, partition.partition
        self._token = token
        self._end_process = end_process
        self._peers = list(partition.peers.values())

    def at(self, offset: int) -> None:
        """Repairs the batch that holds `offset`, if it is damaged, and as far as it can those that follow closely.

        Raises:
            CorruptRecord: it cannot be repaired.
            BrokerNotAvailable: not now, as some replicas do not answer.
            NotLeaderOrFollower: this replica gives way.
            OffsetOutOfRange, StorageError: as `Log.read` and `Log.restore`.
        """
        offset = max(offset, self._partition.log.log_start_offset)  # the log may start inside the batch
        try:
            self._in_place(offset)
        except (CorruptRecord, BrokerNotAvailable) as error:
            log.error("%r: %s", self._partition, error)
            if self._give_way(offset):
                raise NotLeaderOrFollower(f"{self._partition!r} is damaged, and gives way") from error
            raise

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

    def fill_hole_soon(self) -> None:
        """Gives way if the others in sync hold what this log had to go on without. Returns at once."""

        def run() -> None:
            try:
                self._give_way(self._partition.log.damaged_below - 1)
            except RayQueueError as error:
                log.warning("%r goes on without the records that it has lost: %s", self._partition, error)

        threading.Thread(target=run, name="repair", daemon=True).start()

    def _in_place(self, offset: int) -> None:
        found = self._partition.log.read_unmapped(offset, CHECKED_BYTES)
        for entry in [] if found is None else damaged_entries(found):
            try:
                self._restore(entry)
            except (CorruptRecord, BrokerNotAvailable):
                if entry["base_offset"] <= offset:
                    raise
                return  # the reader will come to it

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
        batch = *self._key, int(entry["last_offset"]), int(entry["crc"])
        pieces = (ReadBatchRequest(*batch, at, PIECE_BYTES) for at in range(0, int(entry["length"]), PIECE_BYTES))
        copy = b"".join(self._call(peer, "read_batch", piece, bytes) for piece in pieces)
        check_copy(entry, copy)
        return copy

    def _give_way(self, offset: int) -> bool:
        """Whether it does. Any of the others in sync may lead next: if one of them could not fill the hole, replicas
        would give way to each other for ever."""
        partition = self._partition
        in_sync = [peer for peer in self._peers if peer.broker_id in partition.isr]
        if not in_sync or not all(self._can_serve(peer, offset) for peer in in_sync):
            return False
        partition.log.note_hole(offset)
        self._end_process(GivesWay(f"{partition.directory} cannot be read at offset {offset}, and is copied again"))
        return True

    def _can_serve(self, peer: Endpoint, offset: int) -> bool:
        try:
            self._call(peer, "check_batch", RepairRequest(*self._key, offset), Empty)
        except RayQueueError as error:
            if error.retriable:
                raise BrokerNotAvailable(f"broker {peer.broker_id} may hold offset {offset}: {error}") from error
            log.warning("%r cannot give way to broker %d: %s", self._partition, peer.broker_id, error)
            return False
        return True

    def _call(self, peer: Endpoint, action: str, request: object, reply: type[T]) -> T:
        return DataChannel(peer.host, peer.port, self._token).call(action, request, reply, CALL_TIMEOUT_S)


def read_batch(partition: HostedPartition, request: ReadBatchRequest) -> bytes:
    """A piece of a batch as it stands in the log, unchecked.

    Raises:
        CorruptRecord: that batch is not here. Others: as `Log.read`.
    """
    found = partition.log.read_unmapped(request.offset, 1)
    if found is None or found.entries[0]["crc"] != request.crc:
        raise CorruptRecord("it does not hold that batch, or has compacted it")
    return bytes(memoryview(found.data)[request.position :][: request.length])


def check_batch(partition: HostedPartition, offset: int) -> Empty:
    """Answers if another replica could copy this log again from `offset` on, as far as is known here.

    Raises:
        CorruptRecord: this log has a hole, or is damaged there. Others: as `Log.read`.
    """
    found = partition.log.read_unmapped(offset, 1)  # None at its end: what the other has there is not committed
    if partition.log.lacks_records or (found is not None and damaged_entries(found)):
        raise CorruptRecord("its log is damaged, too")
    return Empty()
