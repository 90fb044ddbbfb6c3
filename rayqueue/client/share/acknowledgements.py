"""Sends a member's acknowledgements, and tracks and renews its locks."""

# Decision: The native share consumer does not combine an acknowledgement with the next fetch.
# Reason: `acknowledge` returns when the outcome is replicated, so it cannot wait for the next `consume`. If it locked
#   the next records itself, they would wait for a member that may never ask for them.
# Cost: A loop of `consume` and `acknowledge` waits for two writes, where a Kafka client waits for one.

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, pairwise
from operator import itemgetter

from rayqueue.client.network.client import DirectCall
from rayqueue.client.network.scheduler import Future, ScheduledTask, Timer
from rayqueue.client.share.leaders import LeaderClient
from rayqueue.common.protocol.api import MAX_SHORT_LIST
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.share import (
    CLOSING_DELAY,
    MAX_ACKNOWLEDGEMENTS,
    SHARE_ACKNOWLEDGE,
    Acknowledgement,
    AcknowledgeType,
    HeldRecords,
    ShareAcknowledgeRequest,
    ShareAcknowledgeResponse,
)
from rayqueue.errors import RayQueueError, from_code

log = logging.getLogger("rayqueue.consumer")


# A lock is renewed after this fraction of its duration, which leaves time for a failover.
RENEWAL_FRACTION = 1 / 3
# A leader extends the locks after an outage. A member without automatic renewal therefore keeps reporting a lock for
# this long after its time has passed.
EXPIRED_LEASE_S = 600.0
# The approximate limit for the message of one request. The leader accepts twice as much.
MAX_REQUEST_BYTES = 512 << 10
ACKNOWLEDGEMENT_BYTES = 28


@dataclass(eq=False, slots=True)
class _Lease:
    """The locks of records that were acquired together. `renewed_at` is on the scheduler's clock."""

    delivery_count: int
    renewed_at: float
    is_renewing: bool = False


@dataclass(slots=True)
class _PartitionLocks:
    """The locks of one partition.

    Attributes:
        leases: The lease of each record that the application has not acknowledged, by offset.
        calls: The acknowledgements without an outcome, in order.
        request: The request in flight, which has the first calls. A retry must have the same number and content.
        attempts: The number of times that this request has been sent.
    """

    leases: dict[int, _Lease] = field(default_factory=dict)
    calls: deque[tuple[list[Acknowledgement], Future[None]]] = field(default_factory=deque)
    request: ShareAcknowledgeRequest | None = None
    attempts: int = 0
    sender: ScheduledTask[None] | None = None


class AcknowledgementSender:
    """The locks of one member. Call its methods under the driver's lock.

    Args:
        leaders: The connections.
        group_id: The share group.
        member_id: The member.
        auto_renew: Whether to renew each lock until its record is acknowledged.
        on_repeated: Called with the partition when a request has its outcome after more than one attempt.
    """

    def __init__(
        self,
        leaders: LeaderClient,
        group_id: str,
        member_id: str,
        auto_renew: bool,
        on_repeated: Callable[[GroupPartition], None],
    ) -> None:
        self._leaders = leaders
        self._scheduler = leaders.metadata.scheduler
        self._group_id = group_id
        self._member_id = member_id
        self._auto_renew = auto_renew
        self._on_repeated = on_repeated
        self._partitions: dict[GroupPartition, _PartitionLocks] = {}
        self._sequence = 0
        self._lock_duration = 0.0
        self._confirmed_at = 0.0  # The last time at which the member knew that its locks were being renewed.
        self._timer: Timer | None = None

    def add_locks(self, partition: GroupPartition, offsets: range, delivery_count: int, lock_duration_ms: int) -> None:
        """Records that the member has acquired records."""
        lease = _Lease(delivery_count, self._scheduler.now())
        if self._timer is None:
            self._confirmed_at = lease.renewed_at
        self._locks_of(partition).leases.update(dict.fromkeys(offsets, lease))
        if self._timer is None or lock_duration_ms / 1000 < self._lock_duration:
            self._lock_duration = lock_duration_ms / 1000
            self._schedule_renewal()

    def holds_locks(self, partition: GroupPartition) -> bool:
        """Returns whether the member may still need a lock in a partition."""
        locks = self._partitions.get(partition)
        return locks is not None and bool(locks.leases or locks.calls)

    @property
    def has_missed_renewals(self) -> bool:
        """Whether locks may have expired although they are renewed automatically, as after a call that held the GIL."""
        is_renewing = self._auto_renew and self._timer is not None
        return is_renewing and self._scheduler.now() - self._confirmed_at > self._lock_duration

    def held(self, partition: GroupPartition) -> HeldRecords:
        """Returns the records of a partition whose locks the member may still need."""
        locks = self._locks_of(partition)
        ranges = [(first, end) for first, end, _ in runs(sorted(locks.leases.items()))]
        ranges += [(one.first_offset, one.end_offset) for call, _ in locks.calls for one in call]
        return HeldRecords(partition, ranges[:MAX_ACKNOWLEDGEMENTS])

    def send(self, partition: GroupPartition, call: list[Acknowledgement]) -> Future[None]:
        """Queues acknowledgements that succeed or fail together. They are retried until they have an outcome."""
        return self.send_each(partition, [call])[0]

    def send_each(self, partition: GroupPartition, calls: list[list[Acknowledgement]]) -> list[Future[None]]:
        """Works like `send` for several independent calls, which share a request."""
        locks = self._locks_of(partition)
        outcomes: list[Future[None]] = [Future() for _ in calls]
        self._update_leases(locks, [part for call in calls for part in call])
        locks.calls.extend(zip(calls, outcomes, strict=True))
        self._start_sender(partition, locks)
        return outcomes

    def direct_call(
        self, partition: GroupPartition, call: list[Acknowledgement], on_queued: Callable[[Future[None]], None]
    ) -> DirectCall | None:
        """Returns the call that sends acknowledgements from the caller's thread, or None if `send` is necessary.

        An interrupt can close the connection, so the member must hold no other lock. `on_queued` receives what `send`
        would return, possibly twice.
        """
        locks = self._locks_of(partition)
        connection = self._leaders.idle_connection(partition)
        count = sum(part.end_offset - part.first_offset for part in call)
        if connection is None or locks.sender is not None or len(locks.leases) > count:
            return None
        request = self._next_request(partition, [call])
        outcome: Future[None] = Future()

        def begin() -> None:
            if not outcome.done and not locks.calls:
                locks.request, locks.attempts = request, 1
                self._update_leases(locks, call)
                locks.calls.append((call, outcome))
            on_queued(outcome)

        def finish(response: ShareAcknowledgeResponse, _: object) -> bool:
            if locks.sender is not None or any(response.errors):
                return False
            self._note_response(response)
            outcome.set_result(None)
            locks.request = None
            locks.calls.clear()
            return True

        def hand_over(_: DirectCall) -> None:
            # The sender repeats the request, and the leader responds with the result of the first attempt.
            self._start_sender(partition, locks)

        timeout = self._leaders.request_timeout()
        return DirectCall(connection, SHARE_ACKNOWLEDGE, request, timeout, (), begin, finish, hand_over)

    def _update_leases(self, locks: _PartitionLocks, call: list[Acknowledgement]) -> None:
        leases = locks.leases
        now = self._scheduler.now()
        for part in call:
            is_renewal = part.type is AcknowledgeType.RENEW
            delivery_count = part.delivery_count
            for offset in range(part.first_offset, part.end_offset):
                lease = leases.get(offset)
                if lease is not None and lease.delivery_count == delivery_count:
                    if is_renewal:
                        lease.renewed_at = now
                    else:
                        del leases[offset]

    def _start_sender(self, partition: GroupPartition, locks: _PartitionLocks) -> None:
        if locks.sender is None:
            locks.sender = self._scheduler.spawn(self._send_calls(partition, locks))

    def end_all(self, kind: AcknowledgeType, error: str = "") -> None:
        """Gives one outcome to all records that the application has not acknowledged."""
        for partition, locks in self._partitions.items():
            for first, end, lease in list(runs(sorted(locks.leases.items()))):
                outcome = Acknowledgement(
                    first, end, kind, lease.delivery_count, error, CLOSING_DELAY, is_involuntary=True
                )
                self.send(partition, [outcome])

    async def flush(self) -> None:
        """Waits until the acknowledgements that have been queued so far have an outcome."""
        for outcome in [locks.calls[-1][1] for locks in self._partitions.values() if locks.calls]:
            await self._scheduler.wait(outcome, None)

    def _locks_of(self, partition: GroupPartition) -> _PartitionLocks:
        if partition not in self._partitions:
            self._partitions[partition] = _PartitionLocks()
        return self._partitions[partition]

    async def _send_calls(self, partition: GroupPartition, locks: _PartitionLocks) -> None:
        while locks.calls:
            if locks.request is None:
                calls = list(_calls_of_one_request(call for call, _ in locks.calls))
                locks.request, locks.attempts = self._next_request(partition, calls), 0
            count = len(locks.request.calls)
            try:
                response = await self._leaders.metadata.network.retry(partial(self._attempt, locks.request))
                self._note_response(response)
            except RayQueueError as error:
                response = ShareAcknowledgeResponse([error.code] * count, [str(error)] * count, 0)
            locks.request = None
            for code, message in zip(response.errors, response.messages, strict=True):
                _, outcome = locks.calls.popleft()
                if code:
                    outcome.set_exception(from_code(code, message))
                else:
                    outcome.set_result(None)
            if locks.attempts > 1:
                self._on_repeated(partition)
        locks.sender = None

    def _next_request(self, partition: GroupPartition, calls: list[list[Acknowledgement]]) -> ShareAcknowledgeRequest:
        self._sequence += 1
        return ShareAcknowledgeRequest(self._group_id, self._member_id, partition, self._sequence, calls)

    def _note_response(self, response: ShareAcknowledgeResponse) -> None:
        self._confirmed_at = self._scheduler.now()
        self._lock_duration = response.lock_duration_ms / 1000

    async def _attempt(self, request: ShareAcknowledgeRequest) -> ShareAcknowledgeResponse:
        connection = await self._leaders.connect(request.partition)
        self._locks_of(request.partition).attempts += 1
        return await self._leaders.call(connection, request.partition, SHARE_ACKNOWLEDGE, request)

    # Renewal

    def _schedule_renewal(self) -> None:
        previous = self._timer  # It is cancelled last, so that an interrupt cannot end the renewals.
        self._timer = self._scheduler.call_later(self._lock_duration * RENEWAL_FRACTION / 2, self._renew_or_forget)
        if previous is not None:
            previous.cancel()

    def _renew_or_forget(self) -> None:
        """Renews the locks that are due. Without automatic renewal, it forgets the locks that expired long ago."""
        now = self._scheduler.now()
        self._timer = None
        due_age = self._lock_duration * RENEWAL_FRACTION if self._auto_renew else self._lock_duration + EXPIRED_LEASE_S
        for partition, locks in self._partitions.items():
            due = [item for item in locks.leases.items() if now - item[1].renewed_at >= due_age]
            for first, end, lease in list(runs(sorted(item for item in due if not item[1].is_renewing))):
                if self._auto_renew:
                    lease.is_renewing = True
                    outcome = self.send(
                        partition, [Acknowledgement(first, end, AcknowledgeType.RENEW, lease.delivery_count)]
                    )
                    outcome.add_done_callback(partial(self._renewed, locks, range(first, end), lease, outcome))
                else:
                    _forget(locks, range(first, end), lease)
        if any(locks.leases for locks in self._partitions.values()):
            self._schedule_renewal()

    def _renewed(self, locks: _PartitionLocks, offsets: range, lease: _Lease, outcome: Future[None]) -> None:
        lease.is_renewing = False
        if outcome.error is not None and _forget(locks, offsets, lease):
            log.warning("Lost the lock of offset %d in group %r: %s", offsets.start, self._group_id, outcome.error)


def _forget(locks: _PartitionLocks, offsets: range, lease: _Lease) -> bool:
    """Removes the offsets that still belong to a lease, and returns whether there were any."""
    remaining = [offset for offset in offsets if locks.leases.get(offset) is lease]
    for offset in remaining:
        del locks.leases[offset]
    return bool(remaining)


def _calls_of_one_request(calls: Iterable[list[Acknowledgement]]) -> Iterator[list[Acknowledgement]]:
    size = 0
    for number, call in enumerate(calls):
        size += sum(ACKNOWLEDGEMENT_BYTES + len(one.error.encode()) for one in call)
        if number and (number == MAX_SHORT_LIST or size > MAX_REQUEST_BYTES):
            return
        yield call


def runs[T](items: Iterable[tuple[int, T]]) -> Iterator[tuple[int, int, T]]:
    """Yields the first offset, the end offset and the value of each run of consecutive offsets with equal values.

    The offsets must be distinct and ascend.
    """
    for value, group in groupby(items, itemgetter(1)):
        offsets = list(map(itemgetter(0), group))
        first = offsets[0]
        if offsets[-1] - first >= len(offsets):
            for offset, following in pairwise(offsets):
                if following > offset + 1:
                    yield first, offset + 1, value
                    first = following
        yield first, offsets[-1] + 1, value
