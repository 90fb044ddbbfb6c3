"""Acquires records for a member of a share group. It never prefetches, so no record waits for a busy member.

With one leader, a request waits there and acquires the records as soon as they arrive. With several leaders, that could
acquire more than the caller wants. The member then asks all of them only whether they have records, and acquires from
one at a time.

After a request or a connection has failed, the member reports its locks to the leader, even if the application reads no
further record. The leader then lets the member keep those locks, and takes back the records of a lost response without
counting their delivery.

On a slow link, a response can take longer than the timeout of a call. The next call then continues to wait for it.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from rayqueue.client.consumer.completed_fetch import CompletedFetch, DecodedBatches
from rayqueue.client.network.client import DirectCall, NodeConnection, copy_error
from rayqueue.client.network.scheduler import Future, ScheduledTask, Semaphore
from rayqueue.client.share.acknowledgements import AcknowledgementSender
from rayqueue.client.share.leaders import LeaderClient, deleted_error, no_leader_error
from rayqueue.client.share.pool import CROWDED_REQUESTS
from rayqueue.common.network.framing import SMALL_FRAME_BYTES, Buffer
from rayqueue.common.protocol.controller import Endpoint
from rayqueue.common.protocol.groups import GroupPartition, new_member_id
from rayqueue.common.protocol.share import (
    CANCEL_SHARE_FETCH,
    SHARE_FETCH,
    Acknowledgement,
    AcknowledgeType,
    CancelShareFetchRequest,
    ShareFetchRequest,
    ShareFetchResponse,
    Withheld,
)
from rayqueue.errors import RayQueueError, RequestTimeout, from_code

log = logging.getLogger("rayqueue.consumer")

# The wait is short for two reasons. The member notices a frozen leader only when a request is overdue. The leader can
# lock records for an unreachable member for as long as that member's request waits.
MAX_WAIT_S = 2.0
# These stay below `CROWDED_REQUESTS`, so a member that shares no connection never waits for room on it.
MAX_CONCURRENT_FETCHES = 24
MAX_WAITING_FETCHES = 16
# While some leaders keep delivering, the others are asked for records at this interval.
WATCH_INTERVAL_S = 0.1
MAX_RETURN_WAIT_S = 0.25

Partitions = dict[Endpoint, list[GroupPartition]]


class AcquiredBatches(NamedTuple):
    """Batches with a locked record for each of their offsets."""

    partition: GroupPartition
    batches: CompletedFetch
    delivery_count: int

    @property
    def offsets(self) -> range:
        return range(self.batches.base_offset, self.batches.next_offset)


@dataclass(eq=False)
class Demand:
    """The limits and the result of one call that reads records. The limits are those of `ShareFetchRequest`.

    The caller owns this object, so it can give the records back even if an interrupt hides the end of its operation.

    Attributes:
        needs_response: Whether the fetch continues after its timeout until a leader has responded.
        has_tasks: Whether each record gets its own outcome, which can still take effect after its lock has expired.
        acquired: The records, which all belong to one topic.
        values: The same records with decoded values, or None if `value.format` does not apply.
        time_limit_ms: The time for which the member may process the records, or -1 if there is no limit.
        withheld: The reason why the last response had none of the deliverable records.
        direct_request: The request of a direct call, until it has acquired records or `fetch` continues with it.
        outage: The reason why no leader could be asked when the time ran out, or None.
    """

    max_records: int
    min_records: int = 1
    provisional: bool = False
    needs_response: bool = False
    has_tasks: bool = False
    batch_wait_ms: int = 0
    acquired: list[AcquiredBatches] = field(default_factory=list)
    values: list[DecodedBatches] | None = None
    time_limit_ms: int = -1
    withheld: Withheld = Withheld.NOTHING
    direct_request: _Request | None = None
    outage: RayQueueError | None = None


@dataclass(eq=False)
class _Request:
    """A fetch request in flight.

    Attributes:
        demand: None if the request acquires nothing, or if its caller has stopped waiting.
        failures: The entries of `ShareFetcher._failures` after which the request has reported the member's locks.
    """

    connection: NodeConnection
    message: ShareFetchRequest
    demand: Demand | None
    done: Future[None] = field(default_factory=Future)
    failures: dict[GroupPartition, tuple[int, float]] = field(default_factory=dict)


class ShareFetcher:
    """The fetches and the locks of one member. Call its methods under the driver's lock.

    Args:
        leaders: The topics and the connections.
        group_id: The share group.
        max_bytes: The limit for one fetch. While a fetch whose caller has left can still deliver that much, further
            fetches ask only for as much as a connection's receive buffer holds.
        auto_renew: Whether to renew each lock until its record is acknowledged.
    """

    def __init__(self, leaders: LeaderClient, group_id: str, max_bytes: int, auto_renew: bool) -> None:
        self.member_id = new_member_id()
        self.acknowledgements = AcknowledgementSender(leaders, group_id, self.member_id, auto_renew, self._report_again)
        self._leaders = leaders
        self._metadata = leaders.metadata
        self._scheduler = leaders.metadata.scheduler
        self._group_id = group_id
        self._max_bytes = max_bytes
        self._request_number = 0
        self._slots = Semaphore(MAX_CONCURRENT_FETCHES)
        self._waiting_slots = Semaphore(MAX_WAITING_FETCHES)
        self._failures: dict[GroupPartition, tuple[int, float]] = {}  # The count, and the time of the next attempt.
        self._last_error: RayQueueError | None = None
        self._ready_leaders: dict[Endpoint, None] = {}  # The leaders that probably have records.
        self._watched_at = -math.inf
        self._returns: dict[Future[None], None] = {}  # Each completes when records are back at their leader.
        self._connections: set[NodeConnection] = set()  # The open connections on which the member has had locks.
        self._reporting: ScheduledTask[None] | None = None
        self._requests: dict[_Request, None] = {}  # The requests without a response, the oldest first.
        self._is_stopped = False

    async def fetch(self, demand: Demand, timeout: float | None) -> None:
        """Fills `demand.acquired`, or leaves it empty if no record is available within `timeout` seconds.

        Raises:
            RayQueueError: A leader returned a permanent error, or all topics were deleted.
        """
        scheduler = self._scheduler
        deadline = math.inf if timeout is None else scheduler.now() + timeout
        if (arriving := self.arriving_request(demand)) is not None:
            arriving.demand = demand
            await self._wait_for_response(arriving)
            if demand.acquired:
                return
        await self.wait_for_returns()
        while True:
            if self._is_stopped:
                await scheduler.wait(Future(), None if timeout is None else max(0.0, deadline - scheduler.now()))
                return
            partitions, retry_at = self._fetchable()
            wait = max(0.0, min(MAX_WAIT_S, min(deadline, retry_at) - scheduler.now()))
            if (request := demand.direct_request) is not None:
                demand.direct_request = None
                await self._wait_for_response(request)
            elif not partitions:
                scheduler.record_error(self._last_error or no_leader_error())
                await scheduler.sleep(retry_at - scheduler.now() if demand.needs_response else wait)
            elif len(partitions) == 1:
                await self._acquire(*next(iter(partitions.items())), demand, wait)
            else:
                await self._acquire_from_any(partitions, demand, wait)
            has_responded = bool(partitions) and not self._failures
            if demand.acquired or (scheduler.now() >= deadline and (has_responded or not demand.needs_response)):
                demand.outage = None if has_responded else self._last_error
                return

    def arriving_request(self, demand: Demand) -> _Request | None:
        """Returns the request of an earlier call with the same limits, if its caller has left during the response."""
        if self._is_stopped or demand.direct_request is not None:
            return None
        limits = demand.max_records, demand.min_records, demand.provisional
        for request in self._requests:
            message = request.message
            has_same_limits = (message.max_records, message.min_records, message.provisional) == limits
            is_usable = request.demand is None and has_same_limits and request.connection.is_receiving
            if is_usable and all(one.topic_id in self._leaders.topics for one in message.partitions):
                return request
        return None

    def direct_call(self, partition: GroupPartition, demand: Demand, timeout: float | None) -> DirectCall | None:
        """Returns the call that sends the first request of `fetch` from the caller's thread, or None.

        An interrupt can close the connection, so the member must hold no lock.
        """
        connection = self._leaders.idle_connection(partition)
        locks = self.acknowledgements
        if connection is None or connection not in self._connections or self._failures or self._returns:
            return None
        if self._is_stopped or locks.holds_locks(partition) or locks.has_missed_renewals:
            return None
        wait = MAX_WAIT_S if timeout is None else min(MAX_WAIT_S, timeout)
        request = _Request(connection, self._message([partition], demand, wait), demand)

        def begin() -> None:
            demand.direct_request = request
            self._requests[request] = None

        def finish(response: ShareFetchResponse, buffers: Sequence[Buffer]) -> bool:
            if self._is_stopped or response.errors or not response.parts:
                return False
            self._on_response(request, response, buffers)  # After an interrupt, `hand_over` repeats this.
            demand.direct_request = None  # The request refers to the demand, so the two would form a cycle.
            return True

        def hand_over(call: DirectCall) -> None:
            self._leaders.take_over(call, partition, partial(self._on_response, request), wait)

        limit = self._leaders.request_timeout(wait)
        return DirectCall(connection, SHARE_FETCH, request.message, limit, (), begin, finish, hand_over)

    def abandon(self, demand: Demand) -> None:
        """Returns the records of a call that has failed, including those that its direct request may still acquire."""
        if demand.direct_request is not None:
            self._stop_waiting(demand.direct_request)
        self.give_back(demand.acquired)

    async def open_partitions(self) -> None:
        """Makes the leaders load all partitions, which sets the start offsets of a new group."""

        async def attempt() -> None:
            partitions, retry_at = self._fetchable()
            for request in [self._send(leader, keys, None, 0.0) for leader, keys in partitions.items()]:
                await request.done
            if self._failures or retry_at < math.inf:
                raise copy_error(self._last_error or no_leader_error())

        await self._metadata.network.retry(attempt)

    def _start_reporting(self) -> None:
        if (self._reporting is None or self._reporting.done) and not self._scheduler.stopped:
            self._reporting = self._scheduler.spawn(self._report_locks())

    async def _report_locks(self) -> None:
        try:
            await self.open_partitions()  # Each request for a partition that has failed lists the locks.
        except RayQueueError as error:  # The topic was deleted or may no longer be read. The next call raises that.
            log.debug("Failed to report the locks in group %r: %s", self._group_id, error)

    def _report_after_close(self, connection: NodeConnection) -> None:
        if connection not in self._connections:
            self._connections.add(connection)
            connection.on_close(partial(self._connection_closed, connection))

    def _connection_closed(self, connection: NodeConnection) -> None:
        self._connections.remove(connection)
        for topic_id, topic in self._leaders.topics.items():
            for info in topic.partitions:
                if self.acknowledgements.holds_locks(partition := GroupPartition(topic_id, info.partition)):
                    self._failures.setdefault(partition, (0, self._scheduler.now()))
                    self._last_error = self._leaders.as_retriable(connection.error)
                    self._start_reporting()

    def _report_again(self, partition: GroupPartition) -> None:
        """Reports the locks after an acknowledgement that had to be repeated.

        Its first attempt may have released a record, which the leader then locked for this member again, in a response
        that was lost. An earlier report had to list that record, so it has kept the new lock.
        """
        count, retry_at = self._failures.get(partition, (0, self._scheduler.now()))
        self._failures[partition] = count, retry_at  # The response to an earlier report does not remove a new entry.
        self._start_reporting()

    def give_back(
        self,
        acquired: Sequence[AcquiredBatches],
        failed: tuple[int, int] = (-1, -1),
        error: str = "",
        outcome: AcknowledgeType = AcknowledgeType.RELEASE,
    ) -> None:
        """Returns records that the application has not seen. Their deliveries do not count.

        Args:
            acquired: The records.
            failed: The partition and the offset of one record that the client cannot read.
            error: The reason for that.
            outcome: What happens to that record instead.
        """
        partition, offset = failed
        for one in acquired:
            start, stop, count = one.offsets.start, one.offsets.stop, one.delivery_count
            unseen = partial(Acknowledgement, type=AcknowledgeType.RETURN, delivery_count=count, is_involuntary=True)
            call = [unseen(start, stop)]
            if partition == one.partition.partition and offset in one.offsets:
                parts = (
                    unseen(start, offset),
                    Acknowledgement(offset, offset + 1, outcome, count, error),
                    unseen(offset + 1, stop),
                )
                call = [part for part in parts if part.first_offset < part.end_offset]
            self.hold_fetches_until(self.acknowledgements.send(one.partition, call))

    def hold_fetches_until(self, returned: Future[None]) -> None:
        """Makes new fetches wait briefly for a future, so that the member receives records in their order."""
        self._returns[returned] = None
        returned.add_done_callback(partial(self._returns.pop, returned, None))

    async def wait_for_returns(self) -> None:
        """Waits briefly until the records of cancelled calls are back, so that no fetch overtakes them."""
        deadline = self._scheduler.now() + MAX_RETURN_WAIT_S
        while self._returns and self._scheduler.now() < deadline:
            await self._scheduler.wait(next(iter(self._returns)), deadline - self._scheduler.now())

    async def flush(self) -> None:
        """Waits until the records of cancelled calls are back, and all acknowledgements have an outcome."""
        await self.wait_for_returns()
        await self.acknowledgements.flush()
        if self._reporting is not None:
            await self._scheduler.wait(self._reporting, MAX_RETURN_WAIT_S)

    async def stop(self) -> None:
        """Gives all records back without counting their deliveries. No fetch finds records afterwards."""
        if self._is_stopped:
            return
        self._is_stopped = True
        requests = list(self._requests)
        for request in requests:
            self._cancel(request)
        self.acknowledgements.end_all(AcknowledgeType.RETURN)
        for request in requests:
            await self._scheduler.wait(request.done, None)  # Its response may contain records, which then go back.
        await self.flush()

    def _fetchable(self) -> tuple[Partitions, float]:
        """Returns the partitions that can be fetched now, and the time at which to look for further ones."""
        if self._metadata.error is not None:
            raise copy_error(self._metadata.error)
        if not self._leaders.topics:
            self._metadata.request_update()
            raise deleted_error()
        now = self._scheduler.now()
        partitions = Partitions()
        retry_at = math.inf
        for key in [key for key in self._failures if key.topic_id not in self._leaders.topics]:
            del self._failures[key]
        for topic_id, topic in self._leaders.topics.items():
            for info in topic.partitions:
                key = GroupPartition(topic_id, info.partition)
                leader = info.leader_endpoint
                if leader is None and self._failures.get(key, (0, now))[1] <= now:
                    self._failed(key, self._leaders.as_retriable(no_leader_error()))
                if key in self._failures and self._failures[key][1] > now:
                    retry_at = min(retry_at, self._failures[key][1])
                elif leader is not None:
                    partitions.setdefault(leader, []).append(key)
        return partitions, retry_at

    def _failed(self, partition: GroupPartition, error: RayQueueError) -> None:
        count, _ = self._failures.get(partition, (0, 0.0))
        self._failures[partition] = count + 1, self._scheduler.now() + self._metadata.network.backoff(count)
        self._last_error = error

    async def _acquire(self, leader: Endpoint, partitions: list[GroupPartition], demand: Demand, wait: float) -> None:
        scheduler = self._scheduler
        deadline = scheduler.now() + wait
        with ExitStack() as slots:
            if wait:
                if not await self._waiting_slots.acquire(scheduler, wait):
                    return
                slots.callback(self._waiting_slots.release)
            await self._slots.acquire(scheduler)
            slots.callback(self._slots.release)
            while (earlier := self._request_to_await(leader, scheduler.now() < deadline)) is not None:
                if not await scheduler.wait(earlier.done, deadline - scheduler.now() if wait else None):
                    return
            wanted = None if self._is_stopped else demand  # The fetcher may have stopped during the wait for a slot.
            request = self._send(leader, partitions, wanted, max(0.0, deadline - scheduler.now()))
            request.done.add_done_callback(slots.pop_all().close)
        await self._wait_for_response(request)

    def _request_to_await(self, leader: Endpoint, may_wait: bool) -> _Request | None:
        """Returns the fetch that must end first, because a crowded connection allows a member one of each kind."""
        connection = self._leaders.connection(leader)
        if len(connection.pending) < CROWDED_REQUESTS:
            return None
        own = (request for request in self._requests if request.connection is connection)
        return next((request for request in own if bool(request.message.max_wait_ms) == may_wait), None)

    async def _wait_for_response(self, request: _Request) -> None:
        try:
            await request.done
        finally:
            self._stop_waiting(request)

    def _stop_waiting(self, request: _Request) -> None:
        if not request.done.done:
            self._cancel(request)
            self.hold_fetches_until(request.done)

    async def _acquire_from_any(self, partitions: Partitions, demand: Demand, wait: float) -> None:
        if not self._ready_leaders or self._scheduler.now() - self._watched_at >= WATCH_INTERVAL_S:
            await self._watch(partitions, 0.0 if self._ready_leaders else wait)
        while self._ready_leaders and not demand.acquired:
            leader = next(iter(self._ready_leaders))
            del self._ready_leaders[leader]
            if leader in partitions:
                await self._acquire(leader, partitions[leader], demand, 0.0)
                if demand.acquired:
                    self._ready_leaders[leader] = None

    async def _watch(self, partitions: Partitions, wait: float) -> None:
        """Waits until any leader has records, or until a leader has failed or all of them have responded."""
        self._watched_at = self._scheduler.now()
        requests = [self._send(leader, keys, None, wait) for leader, keys in partitions.items()]
        finished: Future[None] = Future()

        def on_done(request: _Request) -> None:
            has_failed = wait and not self._failures.keys().isdisjoint(request.message.partitions)
            if request.done.error is not None:
                finished.set_exception(request.done.error)
            elif self._ready_leaders or has_failed or all(one.done.done for one in requests):
                finished.set_result(None)

        for request in requests:
            request.done.add_done_callback(partial(on_done, request))
        try:
            if await self._scheduler.wait(finished, wait + MAX_WAIT_S):  # One of the leaders may be frozen.
                finished.result()
        finally:
            for request in requests:
                self._cancel(request)

    def _message(self, partitions: list[GroupPartition], demand: Demand | None, wait: float) -> ShareFetchRequest:
        self._request_number += 1
        message = ShareFetchRequest(self._group_id, self.member_id, self._request_number, partitions, 0)
        message.max_wait_ms = math.ceil(wait * 1000)
        if demand is not None:
            # Slow leaders can respond to several calls that have timed out, all at the same moment.
            is_limit_in_use = any(one.demand is None and one.message.max_records for one in self._requests)
            message.max_bytes = min(self._max_bytes, SMALL_FRAME_BYTES) if is_limit_in_use else self._max_bytes
            message.max_records = demand.max_records
            message.min_records = demand.min_records
            message.provisional = demand.provisional
            message.batch_wait_ms = demand.batch_wait_ms
        return message

    def _send(self, leader: Endpoint, partitions: list[GroupPartition], demand: Demand | None, wait: float) -> _Request:
        message = self._message(partitions, demand, wait)
        request = _Request(self._leaders.connection(leader), message, demand)
        # An acknowledgement that hangs at a former leader would hold up the renewals of new locks. A former leader must
        # also not deliver records after a report, because the present one takes back what the report omits.
        self._leaders.disconnect_former_leaders(partitions, request.connection)
        # The leader ends the member's locks soon after this connection, also those that another one has delivered.
        if any(map(self.acknowledgements.holds_locks, partitions)):
            self._report_after_close(request.connection)
        # A response with records may have been lost, or the member would receive a record that it is still processing.
        if not self._failures.keys().isdisjoint(partitions) or self.acknowledgements.has_missed_renewals:
            message.held = [self.acknowledgements.held(partition) for partition in partitions]
            request.failures = {key: self._failures[key] for key in partitions if key in self._failures}
        self._requests[request] = None
        on_response = partial(self._on_response, request)
        self._leaders.send(request.connection, partitions, SHARE_FETCH, message, on_response, wait)
        return request

    def _cancel(self, request: _Request) -> None:
        request.demand = None
        if not request.done.done and request.message.max_wait_ms:
            cancellation = CancelShareFetchRequest(self._group_id, self.member_id, request.message.number)
            request.connection.send(CANCEL_SHARE_FETCH, cancellation)

    def _on_response(
        self, request: _Request, response: ShareFetchResponse | RayQueueError, buffers: Sequence[Buffer]
    ) -> None:
        self._requests.pop(request, None)
        partitions = request.message.partitions
        acquired = []
        if isinstance(response, ShareFetchResponse) and response.throttle_ms:
            # The member asks again before a long wait has ended, because the quota may have been raised.
            retry_at = self._scheduler.now() + min(response.throttle_ms / 1000, MAX_WAIT_S)
            self._failures |= dict.fromkeys(partitions, (0, retry_at))
            self._last_error = RequestTimeout("The client has exceeded its fetch quota. Run `rayqueue quota list`.")
            request.done.set_result(None)
            return
        if isinstance(response, RayQueueError):
            errors = dict.fromkeys(partitions, response)
        else:
            errors = {
                one.partition: self._leaders.as_retriable(from_code(one.error, one.message)) for one in response.errors
            }
            if response.has_records:
                self._ready_leaders[request.connection.endpoint] = None
            for part, data in zip(response.parts, buffers, strict=True):
                batches = CompletedFetch(data, part.entries, part.decompressed_size, check_crcs=True)
                acquired.append(one := AcquiredBatches(part.partition, batches, part.delivery_count))
                # A leader restores an expired lock only if the member renews or reports that record separately.
                has_tasks = request.demand is not None and request.demand.has_tasks
                for offsets in [range(offset, offset + 1) for offset in one.offsets] if has_tasks else [one.offsets]:
                    self.acknowledgements.add_locks(
                        one.partition, offsets, one.delivery_count, response.lock_duration_ms
                    )
            if acquired:
                self._report_after_close(request.connection)
            if request.demand is not None:
                request.demand.time_limit_ms = response.time_limit_ms
                request.demand.withheld = response.withheld
        if request.message.max_records and any(error.retriable for error in errors.values()):
            self._scheduler.call_soon(self._start_reporting)
        for partition in partitions:
            if partition in errors:
                self._failed(partition, errors[partition])
            elif partition in request.failures and self._failures.get(partition) is request.failures[partition]:
                del self._failures[partition]
        if request.demand is None:
            self.give_back(acquired)
        else:
            request.demand.acquired = acquired
        permanent = next((error for error in errors.values() if not error.retriable), None)
        if permanent is None or acquired:
            request.done.set_result(None)
        else:
            request.done.set_exception(copy_error(permanent))
