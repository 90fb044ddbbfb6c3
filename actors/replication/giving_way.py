"""A replica that lacks records gives way to those that hold them: it notes a hole in its log, and ends its process.

The next process finds the hole as it would a segment lost while it was stopped: it leaves the ISR, cuts its log, and
copies it again. It takes a new process because a leader counts every ack of the same incarnation, also those for what
is then cut off. What is cut off may be the last sound copy, so whoever may feed this replica first checks all its log.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from rayqueue.actors.legacy import REPAIR_TIMEOUT_S, DataChannel
from rayqueue.errors import BrokerNotAvailable, CorruptRecord, NotLeaderOrFollower, RayQueueError, StorageError
from rayqueue.protocol.replica import CheckedLog, RepairRequest

if TYPE_CHECKING:
    from rayqueue.actors.replication.hosted_partition import HostedPartition

log = logging.getLogger(__name__)


class GivesWay(StorageError):
    """Why a process ends: one of its logs is to be recovered, or copied again."""


class GivingWay:
    """One partition's.

    Args:
        token: the cluster's. end_process: has another process take the place of this one.
    """

    __slots__ = ("_checked_last", "_end_process", "_token", "_trying")

    def __init__(self, token: str | None, end_process: Callable[[GivesWay], None]) -> None:
        self._token = token
        self._end_process = end_process
        self._trying = threading.Lock()
        self._checked_last = 0  # where the last attempt stopped: the next one looks there before it reads whole logs

    def look(self, partition: HostedPartition) -> None:
        """If the log had to go on with a hole, has a thread see whether others can fill it by now. Returns at once."""
        if partition.log.lacks_records and partition.log.hole is None and not self._trying.locked():
            try:
                threading.Thread(target=self._fill_hole, args=(partition,), name="repair", daemon=True).start()
            except RuntimeError as error:  # too many threads
                log.warning("%r looks for its lost records later: %s", partition, error)

    def _fill_hole(self, partition: HostedPartition) -> None:
        try:
            self.at(partition, partition.log.damaged_below - 1)
        except RayQueueError as error:
            log.debug("%r goes on without the records that it has lost: %s", partition, error)

    def at(self, partition: HostedPartition, offset: int, is_mended: Callable[[], bool] = lambda: False) -> bool:
        """Gives way, as the log cannot be read at `offset`. It waits for other replicas, so never on the loop.

        Args:
            is_mended: asked after the check of the others, by when a copy may be at hand.

        Returns:
            Whether it gives way; False: it is mended.

        Raises:
            CorruptRecord: the others could not fill the hole. BrokerNotAvailable: that is not known yet.
            NotLeaderOrFollower: another thread is at it. StorageError: the hole cannot be noted.
        """
        if not self._trying.acquire(blocking=False):
            raise NotLeaderOrFollower(f"{partition!r} is damaged, and waits for the others to check their logs")
        try:
            feeders, isr = _feeders(partition), partition.assignment.isr
            self._check_spared(partition, isr)
            self._check_feeders(partition, feeders, offset)
            if is_mended():
                return False
            has_changed = feeders != _feeders(partition) or isr != partition.assignment.isr
            if has_changed or offset < partition.first_offset:  # the check may take minutes
                raise BrokerNotAvailable("the partition has changed while its logs were checked")
            partition.log.note_hole(offset)
            self._end_process(GivesWay(f"{partition.directory} cannot be read at offset {offset}, and is copied again"))
            return True
        except (CorruptRecord, BrokerNotAvailable):
            self._give_up_start(partition)
            raise
        finally:
            self._trying.release()

    def _check_spared(self, partition: HostedPartition, isr: list[int]) -> None:
        """Raises BrokerNotAvailable if the ISR needs this replica, and all that could take its place are away. One that
        answers is not waited for: this very damage may keep it from catching up."""
        if partition.replica.broker_id not in isr or len(isr) > partition.config.min_insync_replicas:
            return
        away = []
        for broker_id in set(_others(partition)).difference(isr):
            try:
                self._check(partition, broker_id, -1)
                return
            except BrokerNotAvailable as error:
                away.append(str(error))
        if away:
            raise BrokerNotAvailable(f"fewer than min.insync.replicas would be in sync, and {'; '.join(away)}")

    def _check_feeders(self, partition: HostedPartition, feeders: list[int], offset: int) -> None:
        own = partition.log
        if len(partition.assignment.replicas) == 1:
            raise CorruptRecord("no other replica")
        if not feeders:
            raise BrokerNotAvailable("no other replica is in sync")
        for broker_id in feeders:
            found = self._check(partition, broker_id, offset)
            if found.lacks_records or found.log_start > offset:  # this one would give way again and again
                raise CorruptRecord(f"broker {broker_id} lacks records, too: if a replica is whole, have it lead")
            self._check(partition, broker_id, self._checked_last)
        for broker_id in feeders:
            self._checked_last, committed, end = own.deleted_below, partition.high_watermark, own.log_end_offset
            while self._checked_last < end:
                following = self._check(partition, broker_id, self._checked_last).next_offset
                if following <= self._checked_last:
                    break  # its log ends there
                self._checked_last = following
            if self._checked_last < committed:
                raise BrokerNotAvailable(f"the log of broker {broker_id} ends before what is committed")

    def _give_up_start(self, partition: HostedPartition) -> None:
        """First records that no replica holds any more count as deleted: nobody has to wait for them."""
        own = partition.log
        first, start = own.deleted_below, own.log_start_offset
        if first < start:
            held = min([start, *(self._check(partition, broker_id, -1).log_start for broker_id in _others(partition))])
            if first < held:
                log.error("%r: no replica holds offsets %d to %d any more", partition, first, held - 1)
                own.give_up(held)

    def _check(self, partition: HostedPartition, broker_id: int, offset: int) -> CheckedLog:
        peer = partition.peers.get(broker_id)
        if peer is None:
            raise BrokerNotAvailable(f"the replica actor of broker {broker_id} has not registered yet")
        channel = DataChannel(peer.host, peer.port, self._token)
        request = RepairRequest(partition.topic_id, partition.partition, offset)
        try:
            return channel.call("check_log", request, CheckedLog, REPAIR_TIMEOUT_S)
        except RayQueueError as error:
            kind = CorruptRecord if isinstance(error, CorruptRecord) else BrokerNotAvailable
            raise kind(f"broker {broker_id}: {error}") from error


def _others(partition: HostedPartition) -> list[int]:
    """The brokers of the other replicas; also those that are not among the `peers` yet."""
    return [one for one in partition.assignment.replicas if one != partition.replica.broker_id]


def _feeders(partition: HostedPartition) -> list[int]:
    """Who may feed it if it gives way: its leader, or else the others in sync."""
    assignment, others = partition.assignment, _others(partition)
    return [assignment.leader] if assignment.leader in others else [one for one in others if one in assignment.isr]
