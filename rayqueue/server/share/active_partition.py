"""Drives the `SharePartition` of one group in a partition that this process leads.

The driver loads the state, stores its changes, writes the dead letters, and wakes the fetches that wait. It lasts until
the leadership ends, the share coordinator fences it, or nothing uses it any longer.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

from rayqueue.common.config.clients import BY_DURATION
from rayqueue.common.config.group import GroupConfig
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.share import (
    LOAD_SHARE_STATE,
    WRITE_SHARE_STATE,
    LoadShareStateRequest,
    StateBatch,
    WriteShareStateRequest,
)
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.condition import Condition
from rayqueue.common.util.retry_log import RetryLog
from rayqueue.common.util.validation import validate
from rayqueue.errors import NotLeaderOrFollower, RayQueueError, RequestTimeout
from rayqueue.server.cluster.shard_client import CoordinatorCaller
from rayqueue.server.replication.context import TICK_INTERVAL_S, ReplicaContext
from rayqueue.server.replication.log_queries import offset_for_timestamp
from rayqueue.server.replication.partition import FetchIsolation, Partition
from rayqueue.server.share.delayed_puts import find_delayed_puts
from rayqueue.server.share.share_partition import BATCHES_PER_STEP, Now, SharePartition

log = logging.getLogger(__name__)

# The result is the error of a write, or None. It is not raised, so a caller that fails need not retrieve it.
StoreOutcome = asyncio.Future[RayQueueError | None]

MIN_BACKOFF_S = 0.01
MAX_BACKOFF_S = 0.5
MAX_DEAD_LETTER_BACKOFF_S = 5.0
# A request waits this long for the share coordinator. The clients' default request timeouts are longer.
COORDINATOR_WAIT_S = 5.0
# The time that members have to reach the leader after a failover or a stall, as in a consumer group.
RECOVERY_GRACE_MS = 10_000
# A pause of the process or a write of the state is a *stall* if it lasts this long, or for a third of a lock or of
# the time limit.
STALL_MS = 1_000
MIN_STALL_MS = 33  # With a tiny time limit, every ordinary write would otherwise extend it.
TIMER_RESOLUTION_MS = 10


@dataclass(frozen=True)
class ShareServices:
    """What the share partitions of one process use.

    Attributes:
        write_dead_letters: Works like `DeadLetterWriter.write`.
        new_owner_id: Returns a string that no other call in the cluster returns.
        recovery_grace_ms: See `RECOVERY_GRACE_MS`.
    """

    context: ReplicaContext
    store: CoordinatorCaller
    write_dead_letters: Callable[[str, Partition, StateBatch], Awaitable[int]]
    new_owner_id: Callable[[], str]
    recovery_grace_ms: int = RECOVERY_GRACE_MS


class Failure(NamedTuple):
    """The last error of an operation that is being retried, and the monotonic time of the first one."""

    error: str
    since_ms: int


class Waiter(Protocol):
    """A fetch that waits for records."""

    def offer(self, share: ActiveSharePartition) -> int:
        """Lets the fetch try to acquire records. Returns how many records it will come back for without locks."""

    def wake(self) -> None:
        """Ends the wait."""


class ActiveSharePartition:
    """A share partition whose state this process is loading or owns.

    Args:
        services: The services of the process.
        group_id: The group.
        partition: A partition that this process leads.
        partition_count: The number of partitions in its topic.
        config: The group's settings.
        on_close: Called once when the object has become unusable.

    Attributes:
        machine: The state, or None until it has been loaded. Call `changed` after you have changed it.
        error: The reason why the object is unusable, or None.
        members: The members whose sessions use the partition.
        waiters: The fetches that wait for records, in the order of their arrival.
        stored_start_offset: The offset below which the stored state has no unfinished record.
        condition: Is notified after every change.
        read_lock: Orders the reads, so that each one finds the batches that the previous one has cached.
        state_wait_started_ms: The monotonic time at which the running load or write of the state began, or None.
        last_failure: A sentence about the last failure of that load or write, or "".
        dead_letter_failure: The reason why the dead letters have not been written, or None.
        delivered_ms: The monotonic time of the last delivery, or of the activation. The manager sets it.
    """

    mapped = True  # The partition need not keep large batches in memory for this subscriber.

    def __init__(
        self,
        services: ShareServices,
        group_id: str,
        partition: Partition,
        partition_count: int,
        config: GroupConfig,
        on_close: Callable[[ActiveSharePartition], None],
    ) -> None:
        self.group_id = group_id
        self.partition = partition
        self.key = GroupPartition(*partition.key)
        self.machine: SharePartition | None = None
        self.error: RayQueueError | None = None
        self.members: set[str] = set()
        self.waiters: dict[Waiter, None] = {}
        self.stored_start_offset = 0
        self.condition = Condition()
        self.read_lock = asyncio.Lock()
        self._services = services
        self._context = services.context
        self._config = config
        self.state_wait_started_ms: int | None = self.now().monotonic_ms
        self.last_failure = "The state is being loaded."
        self.dead_letter_failure: Failure | None = None
        self.delivered_ms = self.now().monotonic_ms
        self._on_close = on_close
        self._leader = partition.leader
        self._owner = ""
        self._sequence = 0
        self._needs_write = False
        self._next_write: list[StoreOutcome] = []  # The callers that wait for a write which has not started.
        self._current_write: list[StoreOutcome] = []
        self._writing: asyncio.Task[None] | None = None
        self._archiving: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline_ms: int | None = None
        # A series of stalls continues as long as each one begins before the last extension of the locks has ended.
        self._series_started_ms = self._extended_until_ms = self.now().monotonic_ms
        partition.add_consumer(self)
        self._loading = self._context.spawn(self._load(partition_count))

    def __repr__(self) -> str:
        return f"group {self.group_id!r} in partition {self.partition}"

    def now(self) -> Now:
        return Now(int(self._context.loop.time() * 1000), self._context.wall_ms())

    @property
    def isolation(self) -> FetchIsolation:
        """The records that the group receives."""
        return FetchIsolation.of_consumer(self._config.share_isolation_level == "read_committed")

    @property
    def readable_end(self) -> int:
        """The offset below which records can be delivered."""
        return self.partition.read_bounds(self.isolation).limit

    @property
    def is_serving(self) -> bool:
        """Whether the state is loaded, and this process still leads the partition."""
        return self.machine is not None and self.error is None and self.partition.leader is self._leader

    def set_config(self, config: GroupConfig) -> None:
        """Adopts the group's settings. Locks and delays that are running keep their deadlines."""
        if config != self._config:
            self._config = config
            if self.machine is not None:
                self.machine.config = config
                self.changed()

    # Loading

    async def loaded(self) -> SharePartition:
        """Waits for the state.

        Raises:
            RayQueueError: The state is not available. The error is retriable unless the topic was deleted.
        """
        if self.machine is None:
            await self.condition.wait_for(lambda: self.machine or self.error, COORDINATOR_WAIT_S)
        return self.serving_machine()

    def serving_machine(self) -> SharePartition:
        """Returns the state without waiting, or raises the errors of `loaded`."""
        if self.error is not None:
            raise type(self.error)(str(self.error))
        if self.partition.leader is not self._leader:
            raise self.partition.not_leader_error()
        if self.machine is None:
            raise NotLeaderOrFollower(f"The leader cannot serve {self} yet. {self.last_failure}")
        return self.machine

    async def _load(self, partition_count: int) -> None:
        partition = self.partition

        async def attempt() -> SharePartition:
            start = await self._initial_offset()
            self._owner = self._services.new_owner_id()
            request = LoadShareStateRequest(
                self.group_id, self.key, self._owner, partition.leader_epoch, partition_count, start
            )
            state = await self._services.store.call(LOAD_SHARE_STATE, request)
            is_queue = partition.config.queue_enable
            restore = partial(SharePartition, self._config, state, partition.leader_epoch, self.now(), is_queue)
            if len(state.batches) <= BATCHES_PER_STEP:
                machine = restore()
            else:  # The largest state takes a second, which would delay the heartbeats of the process.
                machine = await self._context.loop.run_in_executor(self._context.conversion_pool, restore)
            log_end = partition.leader_log().end_offset
            self.stored_start_offset = machine.start_offset
            # After an unclean election, the log can have other records at offsets that the group has finished.
            machine.truncate(log_end if state.leader_epoch < 0 else partition.end_of_epoch(state.leader_epoch)[1])
            machine.skip(0, partition.log_start_offset)
            if is_queue:  # The queue rejects delayed puts until the state is loaded, so this finds all of them.
                for records in await find_delayed_puts(partition, machine.next_offset, self._context.wall_ms()):
                    machine.add_delayed_put(records)
            machine.config = self._config  # The settings may have changed in the meantime.
            machine.extend_locks(self.now().monotonic_ms + self._services.recovery_grace_ms)
            return machine

        try:
            self.machine = await self._retry("load", attempt)
        except RayQueueError as error:
            self._fenced(error)
        else:
            self.state_wait_started_ms = None
            self.last_failure = ""
            self.changed(store=self.machine.has_changes)

    async def _initial_offset(self) -> int:
        """Returns the offset at which the group starts if it has no state."""
        partition = self.partition
        reset = self._config.share_auto_offset_reset
        partition.leader_log()
        log_start = partition.log_start_offset
        end = self.readable_end
        if reset == "earliest" or partition.config.queue_enable:
            return log_start
        if reset == "latest":
            return end
        since_ms = self._context.wall_ms() - int(reset.removeprefix(f"{BY_DURATION}:"))
        found = await offset_for_timestamp(partition, since_ms, end)
        return end if found is None else found[0]

    async def _retry[T](self, action: str, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeats an operation until it succeeds or fails with an error that is not retriable."""
        failures = 0
        retry_log = RetryLog(log)
        while True:
            try:
                return await attempt()
            except RayQueueError as error:
                if not error.retriable:
                    raise
                self.last_failure = f"The last error was: {error}"
                retry_log.failed("Failed to %s the state of %s. Retrying: %s", action, self, error)
            await asyncio.sleep(doubled(MIN_BACKOFF_S, failures, MAX_BACKOFF_S))
            failures += 1

    def _fenced(self, error: RayQueueError) -> None:
        log.info("Discarded the state of %s: %s", self, error)
        self.close(NotLeaderOrFollower(f"The leader must load the state of {self} again. {error}"))

    # Reacting to changes

    def wake(self) -> None:
        """Reacts to a change of the partition's watermarks or role, at the end of this loop iteration."""
        self._context.defer(self._context.sends, self._partition_changed)

    def _partition_changed(self) -> None:
        if self.partition.leader is not self._leader:
            self.close(self.partition.not_leader_error())
        elif self.is_serving:
            machine = self.serving_machine()
            log_start = self.partition.read_bounds(FetchIsolation.LOG_END).log_start
            is_behind = machine.start_offset < log_start
            if is_behind:
                machine.skip(0, log_start)
            self.changed(store=is_behind)

    def changed(self, store: bool = False) -> None:
        """Acts on a change of `machine`. With `store`, the change is written although no caller waits for it."""
        machine = self.machine
        if machine is None or not self.is_serving:
            return
        has_started_delays = machine.has_delayed_puts and machine.start_delays(self.readable_end, self.now())
        if store or has_started_delays:
            self._request_write()
        if self.waiters:
            self._offer_records(machine)
        if machine.is_archiving and self._archiving is None:
            self._archiving = self._context.spawn(self._archive(machine))
        self.set_timer()
        self.condition.notify()
        validate(machine)
        self.close_if_unused()

    def _offer_records(self, machine: SharePartition) -> None:
        """Serves the waiting fetches in order, for as long as there are records."""
        end = self.readable_end
        promised = 0
        if not machine.deliverable_count(end):
            return
        for waiter in list(self.waiters):
            promised += waiter.offer(self)
            if machine.deliverable_count(end) <= promised:
                break
        if promised and self.waiters:  # A member that was woken may find its records in another partition.
            self._context.loop.call_later(TICK_INTERVAL_S, self.wake)

    # Time

    def set_timer(self) -> None:
        """Makes sure that the state's next deadline is noticed. While locks exist, the timer also detects stalls."""
        if self.machine is None or self.error is not None or (deadline_ms := self.machine.next_deadline_ms) is None:
            return
        now_ms = self.now().monotonic_ms
        if self.machine.has_locks:
            deadline_ms = min(deadline_ms, now_ms + self._stall_ms)
        # Each expiry passes over all locks, so deadlines that are close together share one.
        deadline_ms = max(deadline_ms, now_ms + TIMER_RESOLUTION_MS)
        if self._timer_deadline_ms is not None and self._timer_deadline_ms <= deadline_ms:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._context.loop.call_later((deadline_ms - now_ms) / 1000, self._expire, deadline_ms)
        self._timer_deadline_ms = deadline_ms

    def _expire(self, due_ms: int) -> None:
        self._timer = self._timer_deadline_ms = None
        if self.machine is not None and self.is_serving:
            self._excuse_stall(self.machine, due_ms)
            if self.state_wait_started_ms is not None:
                self._excuse_stall(self.machine, self.state_wait_started_ms)
            self.machine.expire(self.now())
            self.changed(store=self.machine.has_changes)

    @property
    def _stall_ms(self) -> int:
        lock_ms, limit_ms = self._config.share_record_lock_duration_ms, self._config.share_record_time_limit_ms
        shortest_ms = min(lock_ms, limit_ms) if limit_ms > 0 else lock_ms
        return min(STALL_MS, max(MIN_STALL_MS, shortest_ms // 3))

    def _excuse_stall(self, machine: SharePartition, since_ms: int) -> None:
        """Extends the locks if the leader has been unable to confirm renewals for long, which is no member's fault.

        A member sends one request at a time. While that one waits, the member cannot renew its other locks.
        """
        now_ms = self.now().monotonic_ms
        stalled_ms = now_ms - since_ms
        if stalled_ms < self._stall_ms:
            return
        grace_ms = self._services.recovery_grace_ms
        if since_ms > self._extended_until_ms:
            self._series_started_ms = since_ms
        # With a short time limit, every write of a busy leader can be a stall. A hung task must still reach its limit.
        is_steady = since_ms - self._series_started_ms > grace_ms
        endangers_renewals = stalled_ms >= min(STALL_MS, self._config.share_record_lock_duration_ms // 3)
        if is_steady and not endangers_renewals:
            return
        until_ms = now_ms + min(2 * stalled_ms, grace_ms)
        self._extended_until_ms = max(self._extended_until_ms, until_ms)
        machine.extend_locks(until_ms)

    # Storing

    async def store(self) -> None:
        """Waits until the current state has been stored, which also proves that no other leader has loaded it.

        Raises:
            NotLeaderOrFollower: This process no longer owns the state. The change may or may not have been stored.
            RequestTimeout: The coordinator has not responded in time. The change may be stored later.
        """
        if (error := await self.start_store()) is not None:
            raise error

    def start_store(self) -> StoreOutcome:
        """Works like `store`, but does not wait. The write includes all changes until the caller is next suspended."""
        self.serving_machine()
        loop = self._context.loop
        done: StoreOutcome = loop.create_future()
        self._next_write.append(done)
        self._request_write()
        timer = loop.call_later(COORDINATOR_WAIT_S, self._store_timed_out, done)
        done.add_done_callback(lambda _: timer.cancel())
        return done

    def _store_timed_out(self, done: StoreOutcome) -> None:
        if done in self._next_write:
            self._next_write.remove(done)
        _finish([done], RequestTimeout(f"The share coordinator has not stored the state of {self} in time."))

    def _request_write(self) -> None:
        self._needs_write = True
        if self._writing is None:
            self._writing = self._context.spawn(self._write_changes(self.serving_machine()))

    async def _write_changes(self, machine: SharePartition) -> None:
        """Writes one change at a time. What happens in the meantime forms the next change."""
        while self._needs_write:
            self._needs_write = False
            self._current_write = self._next_write
            self._next_write = []
            change = machine.take_change() if machine.has_changes else None
            start_offset = machine.start_offset
            self._sequence += change is not None
            request = WriteShareStateRequest(self.group_id, self.key, self._owner, self._sequence, change)
            started_ms = self.state_wait_started_ms = self.now().monotonic_ms
            try:
                await self._retry("store", partial(self._services.store.call, WRITE_SHARE_STATE, request))
            except RayQueueError as error:
                self._fenced(error)
                return
            self.state_wait_started_ms = None
            self.last_failure = ""
            self._excuse_stall(machine, started_ms)
            self.stored_start_offset = start_offset
            _finish(self._current_write, None)
        self._writing = None
        self.condition.notify()
        self.close_if_unused()

    # Dead letters

    async def _archive(self, machine: SharePartition) -> None:
        """Writes the dead letters of the archiving records, and only then finishes those records."""
        failures = 0
        retry_log = RetryLog(log)
        while batches := machine.archiving():
            if not self._config.errors_deadletterqueue_topic_name:
                machine.cancel_dead_letters()
                self.changed(store=True)
                continue
            try:
                await self.store()  # A leader that has been replaced must not write dead letters.
                for batch in batches:
                    end = await self._services.write_dead_letters(self.group_id, self.partition, batch)
                    machine.archived(batch.first_offset, end)
                    self.dead_letter_failure = None
                    self.changed(store=True)
            except RayQueueError as error:
                since_ms = self.dead_letter_failure.since_ms if self.dead_letter_failure else self.now().monotonic_ms
                self.dead_letter_failure = Failure(f"The last error was: {error}", since_ms)
                message = "Failed to write the dead letters of %s. Retrying: %s"
                retry_log.failed(message, self, error, is_expected=error.retriable)
                await asyncio.sleep(doubled(MIN_BACKOFF_S, failures, MAX_DEAD_LETTER_BACKOFF_S))
                failures += 1
            else:
                failures = 0
                retry_log.succeeded()
        self._archiving = self.dead_letter_failure = None
        self.close_if_unused()

    # Closing

    def close_if_unused(self) -> None:
        """Frees the state if no member uses it and all work is done. A queue always keeps the state of its group."""
        is_queue = self.partition.config.queue_enable
        if self.members or is_queue or self._writing is not None or self._archiving is not None:
            return
        if self.machine is None or not self.machine.in_flight_count:
            self.close(NotLeaderOrFollower(f"The leader has unloaded the state of {self}."))

    def close(self, error: RayQueueError) -> None:
        """Discards the state, and fails the requests that wait for it. The stored locks remain."""
        if self.error is not None:
            return
        self.error = error
        self.partition.remove_consumer(self)
        for pending in (self._loading, self._writing, self._archiving, self._timer):
            if pending is not None:
                pending.cancel()
        _finish([*self._current_write, *self._next_write], error)
        for waiter in list(self.waiters):
            waiter.wake()
        self.condition.notify()
        self._on_close(self)


def _finish(futures: list[StoreOutcome], error: RayQueueError | None) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None if error is None else type(error)(str(error)))
