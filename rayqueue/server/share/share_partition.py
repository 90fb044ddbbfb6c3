"""The delivery state of one share group in one partition (KIP-932). This state machine does no I/O.

No record from `next_offset` on has been delivered. Below that offset, only the unfinished records have a state. The
state therefore stays small, even if one record stays locked while millions pass it.

    new ---> AVAILABLE --- acquire ---> ACQUIRED --- accept --------------------------------> finished
                 ^                       |    |                                                  ^
                 +-- release, or the ----+    +-- reject, or the last --> ARCHIVING -- dead letter is committed
                     lock is abandoned            delivery has failed

A lock is *abandoned* if it expires, reaches the time limit, or if its member disconnects and does not return within a
grace period. A delivery counts only after the leader has sent the record, and the time of its lock starts then.

An available record is in one of three conditions. Only locks count toward `share.partition.max.record.locks`, so no
number of waiting records keeps a member from the others.

* It is *delayed* until its retry delay, or the delay that a client has chosen, has ended.
* It is *suspected* if its last lock was abandoned and its next delivery is the third or the last one. It may have
  killed its member, so it goes to a member that holds nothing else. Busy members pass it in the meantime. One lock
  duration after a busy member has first asked for records, the suspicion and the isolation of all of them end.
* Otherwise it is *deliverable*. For its last delivery, a record that has failed before is the only one of its fetch.

Without a delivery limit, no failure ends a record, and any number of records can keep failing. From its fifth delivery
on, a record is *failing*, and these rules keep it from holding up the others:

* It is the only record of its fetch, so that the good records of a failed batch succeed. The fetches grow again while
  failing records only succeed, as they do after an outage. A crowded state divides no further batches for this rule.
* After a fetch with failing records, the next one takes new records if there are any.
* The search for available records continues behind the last failing one, so each record gets its turn.

A queue adds two rules for a worker that is alive but could not renew its lock, as during a call that holds the GIL.
Each delivery after an abandoned one has a longer lock. A *late* acknowledgement still takes effect until the record
is given up: the last holder gets its lock back if the record is available, and any former holder can accept it.

A queue also keeps one fault from being charged to other items. Every last delivery is the only one of its fetch. So is
every other retry, until retries have succeeded in a row. `WorkerHealth` decides which worker may receive a retry.

The caller passes the result of `take_change` to the share coordinator. It must not confirm an acknowledgement, or
deliver a record that is not provisional, before that change has been stored.
"""

# Decision: A worker whose lock has expired can still finish its item, until the item is given up. The lock doubles with
#   each expiry. A delivery that has exceeded the time limit has no late result. Share groups keep Kafka's rule.
# Reason: The leader cannot distinguish a call that holds the GIL from a frozen process. Rejecting the result would
#   repeat the task until it becomes a dead letter, although every attempt succeeds.
# Cost: With several idle workers, such a task runs on more than one of them. The stored state names only the last
#   former holder of an available item, so a failover can make the leader reject another late result.

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from itertools import chain, islice, pairwise
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import astuple

from rayqueue.common.config.group import DEFAULT_DELIVERY_LIMIT, MAX_DELIVERY_COUNT, MAX_RECORD_LOCKS, GroupConfig
from rayqueue.common.protocol.share import (
    CLOSING_DELAY,
    NO_SEQUENCE,
    RETRY_DELAY,
    Acknowledgement,
    AcknowledgeType,
    Receipt,
    RecordState,
    ShareState,
    StateBatch,
    Withheld,
)
from rayqueue.common.util.backoff import doubled
from rayqueue.errors import InvalidRecordState, ProtocolError, RayQueueError
from rayqueue.server.share.worker_health import NO_ATTEMPTS, RECONNECT_MS, Attempts, WorkerHealth

AVAILABLE = RecordState.AVAILABLE
ACQUIRED = RecordState.ACQUIRED
ARCHIVING = RecordState.ARCHIVING

FIRST_ISOLATED_DELIVERY = 3  # For abandoned records.
# A fetch may take one failing record for this many that have succeeded in a row. A bad record that is among them then
# fails few others.
RECOVERIES_PER_FAILING_RECORD = 500
RECOVERIES_PER_RETRIED_ITEM = 2  # The same in a queue, where the last delivery of each item is still alone.
LOCK_DOUBLINGS = 6  # The longest lock in a queue is 64 times the first one.
# A lock whose records have not been sent lasts this much longer, because the fetch may wait for the share coordinator.
SENDING_TIME_MS = 10_000
# The event loop ends the delays of at most this many batches at a time, and restores no more than that.
BATCHES_PER_STEP = 2_000
# A member that must leave some deliveries to others looks at this many of the oldest batches, and at as many others.
MAX_PASSED_BATCHES = 32
# These limits keep the whole state within one record of the coordinator's log, which can have 8 MiB.
MAX_BATCHES = 150_000
# Delayed puts leave room for the other records.
MAX_DELAYED_BATCHES = MAX_BATCHES - MAX_RECORD_LOCKS
MAX_STORED_ERRORS = 250
MAX_RECEIPTS = 4_096
MAX_STORED_FAILED_CALLS = 50_000

REJECTED = "The consumer rejected the record."
RELEASED = "The consumer released the record, and it has reached the delivery limit."
EXPIRED = "The lock expired, and the record has reached the delivery limit."
DISCONNECTED = "The consumer died or disconnected, and the record has reached the delivery limit."
OVERDUE = "The task exceeded its time limit, and the record has reached the delivery limit."
_ERROR_NOT_STORED = "The error was not stored, because too many records were waiting for the dead-letter topic."


class Now(NamedTuple):
    """The monotonic time for deadlines, and the wall-clock time for stored retry times, in milliseconds."""

    monotonic_ms: int
    wall_ms: int


class AcquiredRecords(NamedTuple):
    """A range of records that a member has locked. `end_offset` is exclusive."""

    first_offset: int
    end_offset: int
    delivery_count: int


class Acquisition(NamedTuple):
    """The result of `SharePartition.acquire`.

    Attributes:
        is_isolated: Whether the fetch must not acquire any other record.
        withheld: The reason why the member has received none of the deliverable records.
    """

    ranges: list[AcquiredRecords]
    is_isolated: bool = False
    withheld: Withheld = Withheld.NOTHING


class Reservation(NamedTuple):
    """A member for which an item waits, and the monotonic time at which another member first had to leave the item."""

    member_id: str
    since_ms: int


class DelayedRecords(NamedTuple):
    """A range of records that was put with a delay. `due_ms` is the wall-clock time at which the delay ends."""

    first_offset: int
    end_offset: int
    due_ms: int


class AbandonedLock(NamedTuple):
    """A delivery that may still succeed. `limit_ms` is the monotonic time of its time limit, or None."""

    member_id: str
    delivery_count: int
    limit_ms: int | None = None


@dataclass(slots=True)
class InFlightBatch:
    """A `StateBatch` with the fields that are not stored.

    Attributes:
        deadline_ms: The monotonic time at which the lock, the delay or the wait for an idle member ends, or None.
        limit_ms: The monotonic time at which the delivery reaches its time limit, or None.
        provisional: Whether the lock exists only in memory. The stored records are then available.
        sent_ms: The monotonic time since which the member may have the locked records, or None until they are sent.
        inherited: Whether the lock is older than this leader or the member's connection. The member may not know of it.
        is_alone: Whether the locked record was the only one of its fetch.
        is_suspected: Whether the available records wait for a member that holds no others.
        abandoned_locks: The former holders in a queue, with the latest one last.
        attempts: The members that have tried the items of a queue, as far as this leader knows them.
        reservation: The worker to which others have left the available items of a queue, or None.
    """

    first_offset: int
    end_offset: int
    state: RecordState
    delivery_count: int
    member_id: str = ""
    retry_at_ms: int = 0
    abandoned: bool = False
    error: str = ""
    deadline_ms: int | None = None
    limit_ms: int | None = None
    provisional: bool = False
    sent_ms: int | None = None
    inherited: bool = False
    is_alone: bool = False
    is_suspected: bool = False
    abandoned_locks: tuple[AbandonedLock, ...] = ()
    attempts: Attempts = NO_ATTEMPTS
    reservation: Reservation | None = None

    @property
    def size(self) -> int:
        """The number of records."""
        return self.end_offset - self.first_offset

    @property
    def is_sent(self) -> bool:
        """Whether the member may have received the locked records."""
        return self.sent_ms is not None

    def set_delay(self, delay_ms: int, now: Now) -> None:
        """Delays an available batch that is not in the state yet."""
        self.deadline_ms = now.monotonic_ms + delay_ms
        self.retry_at_ms = now.wall_ms + delay_ms

    def stored(self) -> StateBatch:
        """Returns the form in which the coordinator stores the batch."""
        first, end = self.first_offset, self.end_offset
        if self.provisional:
            return StateBatch(first, end, AVAILABLE, self.delivery_count - 1, abandoned=self.abandoned)
        return StateBatch(
            first, end, self.state, self.delivery_count, self.member_id, self.retry_at_ms, self.abandoned, self.error
        )


type MayTake = Callable[[InFlightBatch], bool]


class SharePartition:
    """Decides which member may process which record.

    Args:
        config: The group's settings.
        state: The stored state. Its locks start again, so that a member can finish its records after a failover.
        leader_epoch: The epoch of this leader.
        now: The current time.
        is_queue: Whether the partition belongs to a queue.

    Attributes:
        config: The group's settings. The caller replaces them when they change.
        next_offset: The first offset that has never been acquired or delayed.
        dead_count: The number of records that the group has given up.
        in_flight_count: The number of records that are archiving, or that have a lock which is not provisional.
        workers: The recent outcomes of a queue's workers. It stays empty for a share group.
    """

    def __init__(
        self, config: GroupConfig, state: ShareState, leader_epoch: int, now: Now, is_queue: bool = False
    ) -> None:
        self.config = config
        self.next_offset = state.next_offset
        self.dead_count = state.dead_count
        self.in_flight_count = 0
        self._leader_epoch = leader_epoch
        self._is_queue = is_queue
        self._batches: dict[int, InFlightBatch] = {}  # By first offset.
        self._receipts = {receipt.member_id: receipt for receipt in state.receipts}
        # The delayed puts from `next_offset` on, in order. Only the log stores them until they become batches.
        self._delayed_puts: deque[DelayedRecords] = deque()
        # The member, the offset and the delivery count of each lock whose record a late result has finished.
        self._superseded_locks: dict[tuple[str, int, int], None] = {}

        # The members that hold locks, with the monotonic time at which their isolation or their grace period ends.
        self._isolated_members: dict[str, int] = {}
        self._disconnected_members: dict[str, int] = {}

        # The rules for failing records.
        self._search_offset = 0
        self._is_turn_of_new_records = False
        # The failing records, or a queue's retries, that have succeeded since the last failure.
        self._recovered_count = 0

        self._filling_since_ms: int | None = None  # The start of the wait for a full batch.
        # The offsets at which the searches behind the reserved items continue, by whether the items are suspected.
        self._passed_offsets = {False: 0, True: 0}

        # Indexes of the batches by their first offsets, and sums of their sizes.
        self._offsets: list[int] = []
        self._deliverable: list[int] = []
        self._suspected: list[int] = []
        self._never_passed: dict[int, None] = {}  # The suspected batches without a deadline.
        self._locked: dict[str, dict[int, None]] = {}
        self._archiving: dict[int, None] = {}
        self._unfinished_count = self._deliverable_count = self._locked_count = 0
        self._delayed_count = self._delayed_batch_count = 0

        # A heap with the deadline and the first offset of available batches. An entry can outlive its deadline's use.
        self._waits: list[tuple[int, int]] = []
        self._next_lock_deadline_ms: int | None = None  # It is not later than any deadline of a lock or of a member.

        # What has changed since the last call of `take_change`.
        self._changed_offsets: dict[int, None] = {}
        self._new_receipts: dict[str, Receipt] = {}
        self._stored_next_offset = state.next_offset

        self.workers = WorkerHealth(self._locked)

        for stored in sorted(state.batches, key=attrgetter("first_offset")):
            self._restore(InFlightBatch(*astuple(stored)), now)
        for member_id, offsets in self._locked.items():
            batch = self._batches[next(iter(offsets))]
            if len(offsets) == 1 and batch.abandoned and self._is_isolated_delivery(batch.delivery_count, True):
                self._isolate(member_id, now)
            if is_queue:
                self.workers.note_inherited_lock(member_id, now.monotonic_ms)
        self._changed_offsets.clear()

    def _restore(self, batch: InFlightBatch, now: Now) -> None:
        """Adds a stored batch. The previous leader's clock may have been far ahead, so the settings bound its times."""
        remaining_ms = batch.retry_at_ms - now.wall_ms
        time_limit_ms = self.config.share_record_time_limit_ms
        if batch.state is ACQUIRED:
            batch.deadline_ms = self._lock_deadline(batch, now)
            batch.inherited = True
            batch.sent_ms = now.monotonic_ms
            if time_limit_ms > 0:
                has_stored_limit = batch.retry_at_ms > 0
                batch.limit_ms = now.monotonic_ms + (
                    min(remaining_ms, time_limit_ms) if has_stored_limit else time_limit_ms
                )
        elif batch.state is AVAILABLE:
            if batch.member_id:
                limit_ms = now.monotonic_ms + time_limit_ms if time_limit_ms > 0 else None
                batch.abandoned_locks = (AbandonedLock(batch.member_id, batch.delivery_count, limit_ms),)
            if not self._is_queue or batch.abandoned:  # In a queue, a client may have chosen a longer delay.
                remaining_ms = min(remaining_ms, self._retry_delay_ms(batch.delivery_count))
            if remaining_ms > 0:
                batch.deadline_ms = now.monotonic_ms + remaining_ms
            else:
                batch.is_suspected = self._is_suspect(batch)
        self._add(batch)

    # Queries

    @property
    def start_offset(self) -> int:
        """The offset of the oldest unfinished record, or `next_offset`. Kafka calls it the SPSO."""
        return self._offsets[0] if self._offsets else self.next_offset

    @property
    def next_deadline_ms(self) -> int | None:
        """A monotonic time that is not later than any deadline, or None if there is none."""
        lock_ms = self._next_lock_deadline_ms
        if not self._waits:
            return lock_ms
        return self._waits[0][0] if lock_ms is None else min(lock_ms, self._waits[0][0])

    def waiting_count(self, end_offset: int) -> int:
        """Returns the number of records below `end_offset` that are new, available, delayed or provisionally locked."""
        return self._unfinished_count - self.in_flight_count + max(0, end_offset - self.next_offset)

    @property
    def delayed_count(self) -> int:
        """The number of records below `next_offset` that wait for the end of a delay."""
        return self._delayed_count

    def deliverable_count(self, high_watermark: int) -> int:
        """Returns the number of records that `acquire` could return to an idle member, if it had no other limit."""
        if self.is_at_lock_limit:
            return 0
        return self._deliverable_count + self._new_count(high_watermark)

    def _new_count(self, high_watermark: int) -> int:
        if self.is_at_batch_limit:
            return 0
        end = min(high_watermark, self._delayed_puts[0].first_offset) if self._delayed_puts else high_watermark
        return max(0, end - self.next_offset)

    @property
    def is_at_lock_limit(self) -> bool:
        """Whether `share.partition.max.record.locks` prevents further deliveries."""
        return self._locked_count >= self.config.share_partition_max_record_locks

    @property
    def is_at_batch_limit(self) -> bool:
        """Whether the state is so large that it prevents the first delivery of further records."""
        return len(self._batches) >= MAX_BATCHES

    @property
    def is_at_delay_limit(self) -> bool:
        """Whether the queue holds the maximum number of delayed batches, and must reject further delayed puts."""
        return self._delayed_batch_count + len(self._delayed_puts) >= MAX_DELAYED_BATCHES

    @property
    def has_locks(self) -> bool:
        """Whether any member has locked a record."""
        return bool(self._locked)

    def longest_delivery_ms(self, now: Now) -> int:
        """Returns the age of the oldest lock whose records have been sent, or 0 if there is none."""
        oldest_ms = now.monotonic_ms
        for offsets in self._locked.values():
            for offset in offsets:
                if (sent_ms := self._batches[offset].sent_ms) is not None:
                    oldest_ms = min(oldest_ms, sent_ms)
        return now.monotonic_ms - oldest_ms

    def finished_range(self, offset: int) -> tuple[int, int]:
        """Returns the largest range of finished offsets around `offset`. It is empty if that record is unfinished."""
        position = bisect_right(self._offsets, offset)
        first = self._batches[self._offsets[position - 1]].end_offset if position else 0
        end = self._offsets[position] if position < len(self._offsets) else self.next_offset
        return (first, end) if first <= offset < end else (offset, offset)

    def reserved_items(self, now: Now) -> list[tuple[int, Reservation]]:
        """Returns the offsets of the oldest items that wait for a certain worker, with their reservations."""
        offsets = sorted(self._deliverable[:MAX_PASSED_BATCHES] + self._suspected[:MAX_PASSED_BATCHES])
        return [
            (offset, reservation)
            for offset in offsets
            if (reservation := self._batches[offset].reservation) is not None
            if self.workers.is_present(reservation.member_id, now.monotonic_ms)
        ]

    def holds_locks(self, member_id: str) -> bool:
        """Returns whether a member has locked any record."""
        return member_id in self._locked

    def archiving(self) -> list[StateBatch]:
        """Returns the records that wait for their dead letters, in the order of their offsets."""
        return [self._batches[offset].stored() for offset in sorted(self._archiving)]

    @property
    def is_archiving(self) -> bool:
        """Whether any record waits for its dead letter."""
        return bool(self._archiving)

    def _can_divide(self) -> bool:
        """Returns whether a fetch may take a part of a batch. At the limit, it waits if another batch can still end."""
        return not self.is_at_batch_limit or len(self._deliverable) + len(self._suspected) == len(self._batches)

    # Acquiring

    def has_records_for(self, member_id: str, high_watermark: int, now: Now) -> bool:
        """Returns whether `acquire` would find records. A busy member passes the suspected ones, as it does there."""
        if not self.deliverable_count(high_watermark):
            return False
        if member_id not in self._locked:
            return True
        self._pass_suspected(now)
        return member_id not in self._isolated_members and bool(self._deliverable or self._new_count(high_watermark))

    def acquire(
        self,
        member_id: str,
        max_records: int,
        high_watermark: int,
        now: Now,
        *,
        min_records: int = 1,
        provisional: bool = False,
        has_other_records: bool = False,
        batch_wait_ms: int = 0,
    ) -> Acquisition:
        """Locks the oldest records that can be delivered. Call `confirm_delivery` or `give_back` for them afterwards.

        Args:
            member_id: The member.
            max_records: The limit for the number of records.
            high_watermark: The end of the committed records.
            now: The current time.
            min_records: Nothing is locked if fewer records are deliverable. Above 1, the locks must be provisional.
            provisional: Whether the member acts on a record only after its acknowledgement has been confirmed. Such
                records cannot harm each other, and they do not count toward the limit for locks.
            has_other_records: Whether the fetch has already acquired records of another partition.
            batch_wait_ms: The time for which fewer than `max_records` new records wait for further ones.
        """
        if self._is_queue:
            self.workers.note_request(member_id, now.monotonic_ms, takes_single_items=min_records == 1)
        if self.deliverable_count(high_watermark) < min_records:
            if min_records == 1:
                self._filling_since_ms = None
            return Acquisition([])
        # The items of a failed batch have the same attempts, so one decision serves all of them.
        decisions: dict[tuple[int, Attempts], list[str]] = {}

        def may_take(batch: InFlightBatch) -> bool:
            if not self._is_queue:
                return True
            if (key := (batch.delivery_count + 1, batch.attempts)) not in decisions:
                decisions[key] = self.workers.better_workers(member_id, *key, self.config, now.monotonic_ms)
            if better := decisions[key]:
                since_ms = batch.reservation.since_ms if batch.reservation else now.monotonic_ms
                batch.reservation = Reservation(better[0], since_ms)
            return not better

        if self._is_queue:
            healthy, pause_end_ms = self.workers.pause(member_id, self.config, now.monotonic_ms)
            if healthy and now.monotonic_ms < pause_end_ms:
                self._wake_at(pause_end_ms)
                return self._left_to(healthy)
            # A failed batch would use up the only delivery of all its items, and that of a failing worker is at risk.
            if (healthy or self.config.last_delivery == 1) and not provisional:
                max_records = 1
        if batch_wait_ms and self._is_filling(max_records, high_watermark, batch_wait_ms, may_take, now):
            return Acquisition([], withheld=Withheld.FOR_FULL_BATCH)
        result = self._acquire(member_id, max_records, high_watermark, may_take, provisional, has_other_records, now)
        if not result.ranges:
            return self._left_to(chain.from_iterable(decisions.values()))
        count = sum(end - first for first, end, _ in result.ranges)
        if count < min_records:
            for records in reversed(result.ranges):
                self.give_back(member_id, records)
            return Acquisition([])
        self._batches[result.ranges[0].first_offset].is_alone = count == 1
        if any(records.delivery_count == 1 for records in result.ranges):  # A retry leaves the new records waiting.
            self._filling_since_ms = None
        return result

    def _left_to(self, member_ids: Iterable[str]) -> Acquisition:
        """Returns the result for a member that has left all items to others. One that holds a lock will come back."""
        may_have_left = any(member_id not in self._locked for member_id in member_ids)
        return Acquisition([], withheld=Withheld.FOR_IDLE_WORKER if may_have_left else Withheld.NOTHING)

    def _is_filling(self, size: int, high_watermark: int, wait_ms: int, may_take: MayTake, now: Now) -> bool:
        """Returns whether a fetch should wait for a full batch. All members share the wait, so one gets all records."""
        room = self.config.share_partition_max_record_locks - self._locked_count
        if self.deliverable_count(high_watermark) >= min(size, room):
            return False
        first = self._next_deliverable(may_take, includes_suspected=True)
        is_next_a_first_delivery = first.delivery_count == 0 if first else self._new_count(high_watermark) > 0
        if not is_next_a_first_delivery:  # Further records would not join a retry.
            return False
        if self._filling_since_ms is None:
            self._filling_since_ms = now.monotonic_ms
        if now.monotonic_ms >= (end_ms := self._filling_since_ms + wait_ms):
            return False
        self._wake_at(end_ms)
        return True

    def _acquire(
        self,
        member_id: str,
        max_records: int,
        high_watermark: int,
        may_take: MayTake,
        provisional: bool,
        has_other_records: bool,
        now: Now,
    ) -> Acquisition:
        takes_retries = provisional or not (self._is_turn_of_new_records and self._new_count(high_watermark))
        if not provisional:
            is_idle = member_id not in self._locked and not has_other_records
            if is_idle and takes_retries and self._suspected and (suspect := self._next_suspect(may_take)):
                return self._acquire_isolated(suspect, member_id, now)
            self._pass_suspected(now)
            if member_id in self._isolated_members:
                return Acquisition([])
            max_records = min(max_records, self.config.share_partition_max_record_locks - self._locked_count)
        ranges: list[AcquiredRecords] = []
        while takes_retries and max_records and (batch := self._next_deliverable(may_take, provisional)):
            is_alone = self._is_isolated_delivery(batch.delivery_count + 1, batch.abandoned)
            if (is_alone or self._is_kept_apart(batch.delivery_count + 1)) and not provisional:
                if ranges or has_other_records:
                    return Acquisition(sorted(ranges))
                if is_alone:
                    return self._acquire_isolated(batch, member_id, now)
                return self._acquire_apart(batch, member_id, max_records, may_take, now)
            if batch.size > max_records and not self._can_divide():
                break
            (taken,) = self._take(batch.first_offset, batch.first_offset + min(max_records, batch.size))
            ranges.append(self._lock(taken, member_id, provisional, now))
            max_records -= taken.size
        if count := min(max_records, self._new_count(high_watermark)):
            new = InFlightBatch(self.next_offset, self.next_offset + count, AVAILABLE, 0)
            self.next_offset = new.end_offset
            self._is_turn_of_new_records = False
            ranges.append(self._lock(new, member_id, provisional, now))
        return Acquisition(sorted(ranges))

    def _next_deliverable(self, may_take: MayTake, includes_suspected: bool) -> InFlightBatch | None:
        if not self._deliverable_count:
            return None
        indexes = (self._deliverable, self._suspected) if includes_suspected else (self._deliverable,)
        batches = [batch for offsets in indexes if (batch := self._first_in(offsets, may_take))]
        return min(batches, key=attrgetter("first_offset"), default=None)

    def _next_suspect(self, may_take: MayTake) -> InFlightBatch | None:
        """Returns the next suspected batch. It precedes the deliverable ones, unless it is failing."""
        suspect = self._first_in(self._suspected, may_take)
        if suspect is None or not self._deliverable or not self._is_failing(suspect.delivery_count + 1):
            return suspect
        rivals = suspect, next(self._in_search_order(self._deliverable))
        first = min(rivals, key=lambda batch: (batch.first_offset < self._search_offset, batch.first_offset))
        return suspect if first is suspect else None

    def _first_in(self, offsets: list[int], may_take: MayTake) -> InFlightBatch | None:
        """Returns a batch of an index that a member may take. Repeated calls reach all batches."""
        found = next(filter(may_take, islice(self._in_search_order(offsets), MAX_PASSED_BATCHES)), None)
        if found is None and len(offsets) > MAX_PASSED_BATCHES:
            is_suspected = offsets is self._suspected
            start = max(MAX_PASSED_BATCHES, bisect_left(offsets, self._passed_offsets[is_suspected]))
            window = [self._batches[offset] for offset in offsets[start : start + MAX_PASSED_BATCHES]]
            if (found := next(filter(may_take, window), None)) is None:
                self._passed_offsets[is_suspected] = window[-1].end_offset if window else 0
        return found

    def _in_search_order(self, offsets: list[int]) -> Iterator[InFlightBatch]:
        """Yields the batches of an index. With a delivery limit, the oldest one comes first."""
        start = 0 if self.config.has_delivery_limit else bisect_left(offsets, self._search_offset)
        for position in chain(range(start, len(offsets)), range(start)):
            yield self._batches[offsets[position]]

    def _is_failing(self, delivery_count: int) -> bool:
        return delivery_count >= DEFAULT_DELIVERY_LIMIT and not self.config.has_delivery_limit

    def _is_kept_apart(self, delivery_count: int) -> bool:
        """Returns whether a delivery shares its fetch only with others of its kind, and only while those succeed."""
        return delivery_count > 1 if self._is_queue else self._is_failing(delivery_count)

    def _acquire_apart(
        self, first: InFlightBatch, member_id: str, max_records: int, may_take: MayTake, now: Now
    ) -> Acquisition:
        """Locks records that are kept apart, starting with those of `first`, and no others."""
        ranges: list[AcquiredRecords] = []
        recoveries = RECOVERIES_PER_RETRIED_ITEM if self._is_queue else RECOVERIES_PER_FAILING_RECORD
        count = max(1, self._recovered_count // recoveries)
        if len(self._batches) >= MAX_BATCHES // 2:  # Single records would fill the state, and block the new ones.
            count = max(count, first.size)
        count = min(count, max_records)
        while count and (batch := self._first_in(self._deliverable, may_take)):
            delivery = batch.delivery_count + 1
            if self._is_isolated_delivery(delivery, batch.abandoned) or not self._is_kept_apart(delivery):
                break
            if batch.size > count and not self._can_divide():
                self._end_turn(batch)
                break
            (taken,) = self._take(batch.first_offset, batch.first_offset + min(count, batch.size))
            self._end_turn(taken)
            ranges.append(self._lock(taken, member_id, False, now))
            count -= taken.size
        return Acquisition(sorted(ranges), is_isolated=True)

    def _end_turn(self, batch: InFlightBatch) -> None:
        """Lets the new records and all other available ones precede the next delivery of a batch, if it is failing."""
        if self._is_failing(batch.delivery_count + 1):
            self._search_offset = batch.end_offset
            self._is_turn_of_new_records = True

    def _is_isolated_delivery(self, delivery_count: int, abandoned: bool) -> bool:
        limit = self.config.last_delivery
        first_isolated = min(FIRST_ISOLATED_DELIVERY, limit) if abandoned else limit
        return delivery_count > 1 and delivery_count >= first_isolated

    def _is_suspect(self, batch: InFlightBatch) -> bool:
        return batch.abandoned and self._is_isolated_delivery(batch.delivery_count + 1, abandoned=True)

    def _pass_suspected(self, now: Now) -> None:
        """Starts the time after which the suspected records also go to busy members."""
        deadline_ms = now.monotonic_ms + self.config.share_record_lock_duration_ms
        for offset in self._never_passed:
            self._batches[offset].deadline_ms = deadline_ms
            heappush(self._waits, (deadline_ms, offset))
        self._never_passed.clear()

    def _acquire_isolated(self, batch: InFlightBatch, member_id: str, now: Now) -> Acquisition:
        if batch.size > 1 and not self._can_divide():
            return Acquisition([])
        if batch.is_suspected:
            self._isolate(member_id, now, batch.deadline_ms)
        (taken,) = self._take(batch.first_offset, batch.first_offset + 1)
        self._end_turn(taken)
        return Acquisition([self._lock(taken, member_id, False, now)], is_isolated=True)

    def _isolate(self, member_id: str, now: Now, until_ms: int | None = None) -> None:
        if until_ms is None:
            until_ms = now.monotonic_ms + self.config.share_record_lock_duration_ms
        self._isolated_members[member_id] = until_ms
        self._note_lock_deadline(until_ms)

    def _lock(self, batch: InFlightBatch, member_id: str, provisional: bool, now: Now) -> AcquiredRecords:
        batch.state = ACQUIRED
        batch.member_id = member_id
        batch.provisional = provisional
        batch.retry_at_ms = 0
        batch.is_suspected = False
        batch.reservation = None
        batch.delivery_count = min(batch.delivery_count + 1, MAX_DELIVERY_COUNT)
        batch.deadline_ms = self._lock_deadline(batch, now) + SENDING_TIME_MS
        self._add(batch)
        return AcquiredRecords(batch.first_offset, batch.end_offset, batch.delivery_count)

    def _lock_deadline(self, batch: InFlightBatch, now: Now) -> int:
        duration_ms = self.config.share_record_lock_duration_ms
        if self._is_queue and batch.abandoned:
            duration_ms = doubled(duration_ms, batch.delivery_count - 1, duration_ms << LOCK_DOUBLINGS)
        return now.monotonic_ms + duration_ms

    def confirm_delivery(self, member_id: str, records: AcquiredRecords, now: Now) -> bool:
        """Starts the locks just before the records are sent. Returns False if the member has lost any of them."""
        first, end, delivery_count = records
        if not self._is_locked(member_id, first, end, delivery_count):
            return False
        self._split(first)
        self._split(end)
        for batch in self._overlapping(first, end):
            batch.sent_ms = now.monotonic_ms
            self._restart_lock(batch, now)
            if (limit_ms := self.config.share_record_time_limit_ms) > 0 and not batch.provisional:
                batch.limit_ms = now.monotonic_ms + limit_ms
                batch.retry_at_ms = now.wall_ms + limit_ms
                self._note_lock_deadline(batch.limit_ms)
                self._changed_offsets[batch.first_offset] = None  # The next write stores the time limit.
        return True

    def restart_locks(self, member_id: str, now: Now) -> None:
        """Renews the locks of a member that cannot do so itself. Their time limits stay."""
        for batch in self._locks_of(member_id):
            if batch.is_sent:
                self._restart_lock(batch, now)

    def _restart_lock(self, batch: InFlightBatch, now: Now) -> None:
        batch.deadline_ms = self._lock_deadline(batch, now)
        self._note_lock_deadline(batch.deadline_ms)

    def give_back(self, member_id: str, records: AcquiredRecords) -> None:
        """Undoes the acquisition of records that were not sent, as far as the member still has their locks."""
        first, end, delivery_count = records
        for batch in list(self._overlapping(first, end)):
            if (batch.state, batch.member_id, batch.delivery_count) == (ACQUIRED, member_id, delivery_count):
                (taken,) = self._take(max(first, batch.first_offset), min(end, batch.end_offset))
                self._return(taken)
        self._forget_if_idle(member_id)

    def _return(self, batch: InFlightBatch) -> None:
        """Ends the delivery of a batch that has been removed from the state, without counting it."""
        first = batch.first_offset
        end = batch.end_offset
        delivery_count = batch.delivery_count - 1
        if not delivery_count and end == self.next_offset:
            self.next_offset = first
            return
        returned = InFlightBatch(first, end, AVAILABLE, delivery_count, abandoned=batch.abandoned)
        returned.abandoned_locks, returned.attempts = batch.abandoned_locks, batch.attempts
        returned.is_suspected = self._is_suspect(returned)
        self._add(returned)

    # Delayed puts

    @property
    def has_delayed_puts(self) -> bool:
        """Whether `start_delays` may have something to do."""
        return bool(self._delayed_puts)

    def add_delayed_put(self, records: DelayedRecords) -> None:
        """Notes records that the log stores with a delay. They must follow those of the previous call."""
        self._delayed_puts.append(records)

    def start_delays(self, high_watermark: int, now: Now) -> bool:
        """Moves `next_offset` past the committed delayed puts, and returns whether that has changed the state.

        The records before a delayed put become an available batch, so that they keep their order. The state may
        exceed the limit for delayed puts, which concurrent ones can pass together, but keeps room for further locks.
        """
        previous_offset = self.next_offset
        while self._delayed_puts and self._delayed_puts[0].end_offset <= high_watermark:
            first, end, due_ms = self._delayed_puts[0]
            if due_ms > now.wall_ms and end > self.next_offset:
                if len(self._batches) >= (MAX_DELAYED_BATCHES + MAX_BATCHES) // 2:
                    break
                if first > self.next_offset:
                    self._add(InFlightBatch(self.next_offset, first, AVAILABLE, 0))
                delayed = InFlightBatch(max(first, self.next_offset), end, AVAILABLE, 0)
                delayed.set_delay(due_ms - now.wall_ms, now)
                self._add(delayed)
                self.next_offset = end
            self._delayed_puts.popleft()
        return self.next_offset != previous_offset

    def purge(self, high_watermark: int) -> int:
        """Finishes all committed records that are neither locked nor archiving, and returns their number."""
        count = max(0, high_watermark - self.next_offset)
        self.next_offset += count
        while self._delayed_puts and self._delayed_puts[0].end_offset <= self.next_offset:
            self._delayed_puts.popleft()
        count += self._deliverable_count + self._delayed_count
        # Removing a full state batch by batch would block the event loop, so this keeps the others instead.
        self._changed_offsets |= dict.fromkeys(self._batches)
        self._offsets = sorted(chain(self._archiving, *self._locked.values()))
        self._batches = {offset: self._batches[offset] for offset in self._offsets}
        self._deliverable = []
        self._suspected = []
        self._never_passed = {}
        self._waits = []
        self._unfinished_count -= self._deliverable_count + self._delayed_count
        self._deliverable_count = self._delayed_count = self._delayed_batch_count = 0
        return count

    # Acknowledging

    def acknowledge(
        self, member_id: str, calls: Sequence[Sequence[Acknowledgement]], now: Now, sequence: int = NO_SEQUENCE
    ) -> list[RayQueueError | None]:
        """Applies sets of acknowledgements, and returns the error of each set. A set that fails changes nothing.

        Args:
            member_id: The member.
            calls: The sets. The ranges of each one must ascend.
            now: The current time.
            sequence: The number of the request, as in `ShareAcknowledgeRequest`.
        """
        if self._is_queue:
            self.workers.note_request(member_id, now.monotonic_ms)
        receipt = self._receipts.get(member_id)
        if receipt is not None and NO_SEQUENCE < sequence <= receipt.sequence:
            failed = set(receipt.failed if sequence == receipt.sequence else range(len(calls)))
            return [_not_locked_error() if index in failed else None for index in range(len(calls))]
        errors: list[RayQueueError | None] = []
        for call in calls:
            error = self._check(member_id, call)
            if error is None:
                for acknowledgement in call:
                    self._apply(acknowledgement, now)
            elif self._is_queue and len(call) == 1 and self._apply_late(member_id, call[0], now):
                error = None
            errors.append(error)
        self._forget_if_idle(member_id)
        if self._is_queue:  # A request that finishes no item counts as one failure, because its items may be one batch.
            applied = [one for call, error in zip(calls, errors, strict=True) if error is None for one in call]
            first_of = {one.type: one for one in reversed(applied)}
            if AcknowledgeType.ACCEPT not in first_of and (released := first_of.get(AcknowledgeType.RELEASE)):
                self._note_failure(member_id, released.first_offset, released.error, now)
        is_renewal = all(one.type is AcknowledgeType.RENEW for call in calls for one in call)
        if sequence != NO_SEQUENCE and not is_renewal:  # A renewal can simply be repeated.
            receipt = Receipt(member_id, sequence, [index for index, error in enumerate(errors) if error is not None])
            add_receipt(self._receipts, receipt)
            add_receipt(self._new_receipts, receipt)
        return errors

    def _note_failure(self, member_id: str, offset: int, error: str, now: Now) -> None:
        if self._is_queue:
            if not self.workers.is_failing(member_id):  # A broken worker must not keep the others' batches small.
                self._recovered_count = 0
            self.workers.note_failure(member_id, offset, error, now.monotonic_ms)

    def _note_success(self, member_id: str, batch: InFlightBatch, now: Now) -> None:
        if self._is_kept_apart(batch.delivery_count):
            self._recovered_count += batch.size
        if self._is_queue:
            self.workers.note_success(member_id, batch.attempts, now.monotonic_ms)

    def _check(self, member_id: str, call: Sequence[Acknowledgement]) -> RayQueueError | None:
        previous_end = 0
        for one in call:
            if not previous_end <= one.first_offset < one.end_offset:
                return ProtocolError("The acknowledged ranges must not be empty, and must ascend without overlapping.")
            if one.type is AcknowledgeType.RENEW and not self.config.share_renew_acknowledge_enable:
                return InvalidRecordState("The group does not allow renewals. Set share.renew.acknowledge.enable.")
            if not self._is_locked(member_id, one.first_offset, one.end_offset, one.delivery_count):
                return _not_locked_error()
            previous_end = one.end_offset
        if len(self._batches) + 2 * len(call) > MAX_BATCHES and self._would_exceed_batches(call):
            return InvalidRecordState("The partition has too many separate ranges of unfinished records.")
        return None

    def _would_exceed_batches(self, call: Sequence[Acknowledgement]) -> bool:
        boundaries = {offset for one in call for offset in (one.first_offset, one.end_offset)}
        splits = sum(
            offset not in self._batches and any(self._overlapping(offset, offset + 1)) for offset in boundaries
        )
        finished = sum(one.type is AcknowledgeType.ACCEPT for one in call)
        return splits > finished and len(self._batches) + splits - finished > MAX_BATCHES

    def _is_locked(self, member_id: str, first: int, end: int, delivery_count: int) -> bool:
        """Returns whether a member holds all records of a range. A delivery count of 0 matches any."""
        for batch in self._overlapping(first, end):
            is_held = batch.state is ACQUIRED and batch.member_id == member_id
            if batch.first_offset > first or not is_held or delivery_count not in (0, batch.delivery_count):
                return False
            first = batch.end_offset
        return first >= end

    def _apply(self, acknowledgement: Acknowledgement, now: Now) -> None:
        first = acknowledgement.first_offset
        end = acknowledgement.end_offset
        kind = acknowledgement.type
        if kind is AcknowledgeType.RENEW:
            self._split(first)
            self._split(end)
            for batch in self._overlapping(first, end):
                self._restart_lock(batch, now)
                batch.inherited = False
            return
        for batch in reversed(self._take(first, end)):  # In this order, `_return` can lower `next_offset` repeatedly.
            if kind is AcknowledgeType.ACCEPT:
                self._supersede(batch, batch.abandoned_locks)
                self._note_success(batch.member_id, batch, now)
            elif kind is AcknowledgeType.RETURN:
                if self._is_queue and not acknowledgement.is_involuntary:
                    batch.attempts = self.workers.note_return(batch.member_id, batch.delivery_count, batch.attempts)
                if acknowledgement.delay_ms > 0:
                    self._postpone(batch, acknowledgement.delay_ms, now)
                else:
                    self._return(batch)
            elif kind is AcknowledgeType.REJECT:
                self._give_up(batch, acknowledgement.error or REJECTED)
            else:
                self._fail(batch, acknowledgement.error or RELEASED, now, delay_ms=acknowledgement.delay_ms)

    def _postpone(self, batch: InFlightBatch, delay_ms: int, now: Now) -> None:
        """Works like `_return`, and delays the next delivery. The member is alive, so the records are not suspected."""
        postponed = InFlightBatch(batch.first_offset, batch.end_offset, AVAILABLE, batch.delivery_count - 1)
        postponed.abandoned_locks, postponed.attempts = batch.abandoned_locks, batch.attempts
        postponed.set_delay(delay_ms, now)
        self._add(postponed)

    def _fail(
        self, batch: InFlightBatch, error: str, now: Now, *, abandoned: bool = False, delay_ms: int = RETRY_DELAY
    ) -> None:
        """Ends a failed delivery of a batch that has been removed from the state."""
        if batch.delivery_count >= self.config.last_delivery:
            self._give_up(batch, error)
            return
        if self._is_failing(batch.delivery_count):
            self._recovered_count = 0
        retry = InFlightBatch(
            batch.first_offset, batch.end_offset, AVAILABLE, batch.delivery_count, abandoned=abandoned
        )
        retry.abandoned_locks = batch.abandoned_locks
        if self._is_queue:
            retry.attempts = batch.attempts.after_failure(batch.member_id, batch.is_alone)
        # `Queue.get` returns an item only if it is the one call that has removed it, so it has no late result.
        is_in_time = batch.limit_ms is None or now.monotonic_ms < batch.limit_ms
        if abandoned and is_in_time and self._is_queue and not batch.provisional and batch.size == 1:
            retry.abandoned_locks += (AbandonedLock(batch.member_id, batch.delivery_count, batch.limit_ms),)
            if len(self._batches) < MAX_RECORD_LOCKS:  # The stored state has no room for more ids.
                retry.member_id = batch.member_id
        # A member that has ended is no sign of a bad record, unless that keeps happening to the record's members.
        has_lost_member = abandoned or delay_ms == CLOSING_DELAY
        if has_lost_member and self.config.has_default_backoff and batch.delivery_count < FIRST_ISOLATED_DELIVERY:
            delay_ms = 0
        elif delay_ms in (RETRY_DELAY, CLOSING_DELAY):
            delay_ms = self._retry_delay_ms(batch.delivery_count)
        if delay_ms:
            retry.set_delay(delay_ms, now)
        else:
            retry.is_suspected = self._is_suspect(retry)
        self._add(retry)

    def _retry_delay_ms(self, delivery_count: int) -> int:
        first_ms = self.config.share_retry_backoff_ms
        return doubled(first_ms, max(0, delivery_count - 1), max(first_ms, self.config.share_retry_backoff_max_ms))

    def _give_up(self, batch: InFlightBatch, error: str) -> None:
        if not self.config.errors_deadletterqueue_topic_name:
            self.dead_count += batch.size
            return
        error = error if len(self._archiving) < MAX_STORED_ERRORS else ""
        self._add(InFlightBatch(batch.first_offset, batch.end_offset, ARCHIVING, batch.delivery_count, error=error))

    def archived(self, first: int, end: int) -> None:
        """Finishes the archiving records in a range, because their dead letters have been committed."""
        for batch in list(self._overlapping(first, end)):
            if batch.state is ARCHIVING and first < end:
                (taken,) = self._take(max(first, batch.first_offset), min(end, batch.end_offset))
                self.dead_count += taken.size

    def cancel_dead_letters(self) -> None:
        """Ends the archiving of all records, because the group has lost its dead-letter topic.

        The default limit has ended with that topic, so the records that have reached it are delivered again. The state
        does not show whether their last delivery was a rejection.
        """
        for offset in list(self._archiving):
            batch = self._batches[offset]
            self._remove(batch)
            if self._is_failing(batch.delivery_count):
                self._add(InFlightBatch(offset, batch.end_offset, AVAILABLE, batch.delivery_count))
            else:
                self.dead_count += batch.size

    # Late results. Only a batch with a single record has `abandoned_locks`.

    def _apply_late(self, member_id: str, acknowledgement: Acknowledgement, now: Now) -> bool:
        """Applies the acknowledgement of a member that has lost its lock. Returns False if it comes too late."""
        offset = acknowledgement.first_offset
        delivery_count = acknowledgement.delivery_count
        is_renewal = acknowledgement.type is AcknowledgeType.RENEW
        if acknowledgement.end_offset != offset + 1 or (is_renewal and not self.config.share_renew_acknowledge_enable):
            return False
        if (member_id, offset, delivery_count) in self._superseded_locks:
            if not is_renewal:
                del self._superseded_locks[member_id, offset, delivery_count]
            return True
        batch = self._batches.get(offset)
        lock = None if batch is None else _find_abandoned_lock(batch, member_id, delivery_count, now)
        if batch is None or lock is None:
            return False
        if acknowledgement.type is AcknowledgeType.ACCEPT:
            self._remove(batch)
            holders = [other for other in batch.abandoned_locks if other != lock]
            if batch.state is ACQUIRED and batch.is_sent and not batch.provisional:
                holders.append(AbandonedLock(batch.member_id, batch.delivery_count))
            self._supersede(batch, holders)
            self._note_success(member_id, batch, now)
            self._forget_if_idle(batch.member_id)
            return True
        if not self._restore_lock(batch, lock, now):
            return False
        self._apply(acknowledgement, now)
        return True

    def _restore_lock(self, batch: InFlightBatch, lock: AbandonedLock, now: Now) -> bool:
        """Gives an abandoned lock back to its member, unless a later delivery has happened. Returns whether it has."""
        if batch.state is not AVAILABLE or batch.delivery_count != lock.delivery_count or self.is_at_lock_limit:
            return False
        self._remove(batch)
        restored = InFlightBatch(batch.first_offset, batch.end_offset, ACQUIRED, lock.delivery_count, lock.member_id)
        restored.abandoned = True
        restored.attempts = batch.attempts
        restored.sent_ms = now.monotonic_ms
        restored.abandoned_locks = tuple(other for other in batch.abandoned_locks if other != lock)
        restored.deadline_ms = self._lock_deadline(restored, now)
        restored.limit_ms = lock.limit_ms
        if lock.limit_ms is not None:
            restored.retry_at_ms = now.wall_ms + lock.limit_ms - now.monotonic_ms
        self._add(restored)
        return True

    def _supersede(self, batch: InFlightBatch, locks: Sequence[AbandonedLock]) -> None:
        """Lets the other deliveries of a finished record be acknowledged without effect."""
        for lock in locks:
            self._superseded_locks[lock.member_id, batch.first_offset, lock.delivery_count] = None
            if len(self._superseded_locks) > MAX_RECORD_LOCKS:  # A dead member never acknowledges.
                del self._superseded_locks[next(iter(self._superseded_locks))]

    # Time

    def expire(self, now: Now) -> None:
        """Ends the locks, the grace periods and the delays whose time has come."""
        if self._next_lock_deadline_ms is not None and self._next_lock_deadline_ms <= now.monotonic_ms:
            self._next_lock_deadline_ms = None
            for member_id in list(self._locked):
                self._expire_member(member_id, now)
        for _ in range(BATCHES_PER_STEP):
            if not self._waits or self._waits[0][0] > now.monotonic_ms:
                break
            deadline_ms, offset = heappop(self._waits)
            batch = self._batches.get(offset)
            if batch is not None and batch.state is AVAILABLE and batch.deadline_ms == deadline_ms:
                self._unindex(batch)  # The stored retry time has passed as well, so the stored state does not change.
                batch.deadline_ms = None
                if batch.is_suspected:
                    batch.is_suspected = False
                else:  # Its delay has ended.
                    batch.is_suspected = self._is_suspect(batch)
                self._index(batch)

    def _expire_member(self, member_id: str, now: Now) -> None:
        if self._disconnected_members.get(member_id, math.inf) <= now.monotonic_ms:
            self.abandon(member_id, now)
            return
        if self._isolated_members.get(member_id, math.inf) <= now.monotonic_ms:
            del self._isolated_members[member_id]
        failure = None
        for batch in self._locks_of(member_id):
            assert batch.deadline_ms is not None
            if batch.limit_ms is not None and batch.limit_ms <= now.monotonic_ms:
                self._remove(batch)
                self._fail(batch, OVERDUE, now, abandoned=True)  # Another record may have frozen the member.
                failure = batch.first_offset, "The task exceeded its time limit."
            elif batch.deadline_ms > now.monotonic_ms:
                self._note_lock_deadline(batch.deadline_ms)
                self._note_lock_deadline(batch.limit_ms)
            elif batch.provisional and batch.delivery_count >= self.config.last_delivery:
                self._remove(batch)  # The member is alive, and its call has not returned the records.
                self._return(batch)
            else:
                if batch.is_sent:
                    failure = batch.first_offset, "The lock expired."
                self._abandon_lock(batch, EXPIRED, now)
        if failure is not None:
            self._note_failure(member_id, *failure, now)
        self._forget_if_idle(member_id)
        self._note_lock_deadline(self._disconnected_members.get(member_id))
        self._note_lock_deadline(self._isolated_members.get(member_id))

    def _abandon_lock(self, batch: InFlightBatch, error: str, now: Now) -> None:
        self._remove(batch)
        has_late_results = self._is_queue and not batch.provisional and len(self._batches) < MAX_RECORD_LOCKS
        if not batch.is_sent:
            self._return(batch)
        elif has_late_results:  # Each task of a batch has its own outcome.
            for offset in range(batch.first_offset, batch.end_offset):
                self._fail(replace(batch, first_offset=offset, end_offset=offset + 1), error, now, abandoned=True)
        else:
            self._fail(batch, error, now, abandoned=True)

    def extend_locks(self, until_ms: int) -> None:
        """Lets no lock end before a monotonic time, because the members could not reach a working leader."""
        for member_id, offsets in self._locked.items():
            if member_id in self._disconnected_members:
                self._disconnected_members[member_id] = max(self._disconnected_members[member_id], until_ms)
            for offset in offsets:
                batch = self._batches[offset]
                batch.deadline_ms = max(batch.deadline_ms or 0, until_ms)
                if batch.limit_ms is not None:
                    batch.limit_ms = max(batch.limit_ms, until_ms)

    # Members

    def _locks_of(self, member_id: str) -> list[InFlightBatch]:
        """Returns a member's batches with the newest first, so that `_return` can lower `next_offset` repeatedly."""
        return [self._batches[offset] for offset in sorted(self._locked.get(member_id, ()), reverse=True)]

    def abandon(self, member_id: str, now: Now) -> None:
        """Ends the locks of a member that has left or died. The deliveries that it may have received count."""
        if batches := self._locks_of(member_id):
            self._note_failure(member_id, batches[-1].first_offset, "The worker disconnected.", now)
        for batch in batches:
            self._abandon_lock(batch, DISCONNECTED, now)
        self._forget_if_idle(member_id)

    def disconnect(self, member_id: str, deadline_ms: int | None) -> None:
        """Notes that a member's connection has ended, so the member may have missed the last response.

        Args:
            member_id: The member.
            deadline_ms: The monotonic time at which the member loses its locks unless `reconnect` is called, or None.
        """
        for batch in self._locks_of(member_id):
            batch.inherited = True
            if not batch.is_sent:
                self._remove(batch)
                self._return(batch)
        if deadline_ms is not None and member_id in self._locked:
            self._disconnected_members[member_id] = deadline_ms
            self._note_lock_deadline(deadline_ms)
        self._forget_if_idle(member_id)

    def end_session(self, member_id: str, now: Now, host: str = "") -> None:
        """Notes that a member has no connection. Unless `reconnect` is called soon, no item waits for it any longer."""
        if self._is_queue:
            self.workers.note_disconnection(member_id, host, now.monotonic_ms)
            self._wake_at(now.monotonic_ms + RECONNECT_MS)

    def reconnect(self, member_id: str, now: Now) -> None:
        """Notes that a member uses the partition on a new connection."""
        self._disconnected_members.pop(member_id, None)
        if self._is_queue:
            self.workers.note_request(member_id, now.monotonic_ms, takes_single_items=False)

    def reclaim(self, member_id: str, held: Sequence[tuple[int, int]], now: Now) -> None:
        """Compares a member's locks with the ranges that it still holds.

        The member's inherited locks outside of those ranges are returned, because it has not received the records. The
        others stay inherited, because a range can refer to an earlier delivery whose acknowledgement is being repeated.
        In a queue, the member gets its abandoned locks within the ranges back.
        """
        if self._is_queue:
            self.workers.note_request(member_id, now.monotonic_ms, takes_single_items=False)
        ranges = list(_merged(held))
        for first, _ in ranges:  # A task of a queue holds one record, which has its own range.
            batch = self._batches.get(first)
            if batch is not None and (lock := _find_abandoned_lock(batch, member_id, batch.delivery_count, now)):
                self._restore_lock(batch, lock, now)
        # A leader can send only a part of a lock, and fail before it has stored that it took the rest back.
        for offset in chain.from_iterable(ranges):
            for batch in list(self._overlapping(offset, offset + 1)):
                if batch.inherited and batch.member_id == member_id and not self.is_at_batch_limit:
                    self._split(offset)
        for batch in self._locks_of(member_id):
            if batch.inherited and not _overlaps(ranges, batch):
                self._remove(batch)
                self._return(batch)
        self._forget_if_idle(member_id)

    def _forget_if_idle(self, member_id: str) -> None:
        if member_id not in self._locked:
            self._isolated_members.pop(member_id, None)
            self._disconnected_members.pop(member_id, None)

    # The log

    def skip(self, first: int, end: int) -> None:
        """Finishes a range that has no records, because compaction or retention has removed them."""
        members = {batch.member_id for batch in self._take(first, end)}
        if first <= self.next_offset < end:
            self.next_offset = end
        for member_id in members:
            self._forget_if_idle(member_id)

    def truncate(self, end_offset: int) -> None:
        """Forgets the records from `end_offset` on, which the log has lost. New records will have their offsets."""
        if end_offset < self.next_offset:
            self.skip(end_offset, self.next_offset)
            self.next_offset = end_offset

    # Storage

    @property
    def has_changes(self) -> bool:
        """Whether the state differs from the last result of `take_change`."""
        return bool(self._changed_offsets or self._new_receipts) or self.next_offset != self._stored_next_offset

    def take_change(self) -> ShareState:
        """Returns what has changed since the previous call."""
        changed, self._changed_offsets = self._changed_offsets, {}
        receipts, self._new_receipts = self._new_receipts, {}
        self._stored_next_offset = self.next_offset
        return ShareState(
            self.next_offset,
            self._leader_epoch,
            self.dead_count,
            [self._batches[offset].stored() for offset in changed if offset in self._batches],
            list(receipts.values()),
            [offset for offset in changed if offset not in self._batches],
        )

    # The batches and their indexes

    def _overlapping(self, first: int, end: int) -> Iterator[InFlightBatch]:
        offsets = self._offsets
        for position in range(max(0, bisect_right(offsets, first) - 1), bisect_left(offsets, end)):
            batch = self._batches[offsets[position]]
            if batch.end_offset > first:
                yield batch

    def _split(self, offset: int) -> None:
        """Makes a batch start at `offset`, if that offset is inside a batch."""
        position = bisect_right(self._offsets, offset)
        if position and (batch := self._batches[self._offsets[position - 1]]).first_offset < offset < batch.end_offset:
            self._remove(batch)
            self._add(replace(batch, end_offset=offset))
            self._add(replace(batch, first_offset=offset))

    def _take(self, first: int, end: int) -> list[InFlightBatch]:
        """Removes the unfinished records of a range from the state, and returns them."""
        self._split(first)
        self._split(end)
        batches = list(self._overlapping(first, end))
        for batch in batches:
            self._remove(batch)
        return batches

    def _add(self, batch: InFlightBatch) -> None:
        self._batches[batch.first_offset] = batch
        insort(self._offsets, batch.first_offset)
        self._changed_offsets[batch.first_offset] = None
        self._index(batch)

    def _remove(self, batch: InFlightBatch) -> None:
        del self._batches[batch.first_offset]
        del self._offsets[bisect_left(self._offsets, batch.first_offset)]
        self._changed_offsets[batch.first_offset] = None
        self._unindex(batch)

    def _index(self, batch: InFlightBatch) -> None:
        offset = batch.first_offset
        self._count(batch, 1)
        if batch.state is ACQUIRED:
            self._locked.setdefault(batch.member_id, {})[offset] = None
            self._note_lock_deadline(batch.deadline_ms)
            self._note_lock_deadline(batch.limit_ms)
        elif batch.state is ARCHIVING:
            self._archiving[offset] = None
        elif batch.is_suspected:
            insort(self._suspected, offset)
            if batch.deadline_ms is None:
                self._never_passed[offset] = None
        elif batch.deadline_ms is None:
            insort(self._deliverable, offset)
        if batch.state is AVAILABLE and batch.deadline_ms is not None:
            heappush(self._waits, (batch.deadline_ms, offset))

    def _unindex(self, batch: InFlightBatch) -> None:
        offset = batch.first_offset
        self._count(batch, -1)
        if batch.state is ACQUIRED:
            del self._locked[batch.member_id][offset]
            if not self._locked[batch.member_id]:
                del self._locked[batch.member_id]
        elif batch.state is ARCHIVING:
            del self._archiving[offset]
        elif batch.is_suspected:
            del self._suspected[bisect_left(self._suspected, offset)]
            self._never_passed.pop(offset, None)
        elif batch.deadline_ms is None:
            del self._deliverable[bisect_left(self._deliverable, offset)]

    def _count(self, batch: InFlightBatch, sign: int) -> None:
        records = sign * batch.size
        self._unfinished_count += records
        if batch.provisional:
            return
        if batch.state is not AVAILABLE:
            self.in_flight_count += records
            if batch.state is ACQUIRED:
                self._locked_count += records
        elif batch.is_suspected or batch.deadline_ms is None:
            self._deliverable_count += records
        else:
            self._delayed_count += records
            self._delayed_batch_count += sign

    def _wake_at(self, time_ms: int) -> None:
        """Sets a deadline that changes no batch, so that the caller offers the records to the waiting fetches again."""
        if (entry := (time_ms, -1)) not in self._waits[:1]:
            heappush(self._waits, entry)

    def _note_lock_deadline(self, deadline_ms: int | None) -> None:
        earliest_ms = self._next_lock_deadline_ms
        if deadline_ms is not None and (earliest_ms is None or deadline_ms < earliest_ms):
            self._next_lock_deadline_ms = deadline_ms

    # Invariants

    def validate(self) -> None:
        """Asserts the invariants."""
        assert self._offsets == sorted(self._batches)
        batches = [self._batches[offset] for offset in self._offsets]
        assert all(batch.first_offset < batch.end_offset <= self.next_offset for batch in batches)
        assert all(batch.end_offset <= following.first_offset for batch, following in pairwise(batches))
        assert all(batch.size == 1 for batch in batches if batch.abandoned_locks)
        assert self._unfinished_count == _size(batches)
        assert self.in_flight_count == _size([batch for batch in batches if batch.stored().state is not AVAILABLE])
        assert self._archiving.keys() == {batch.first_offset for batch in batches if batch.state is ARCHIVING}
        self._validate_available([batch for batch in batches if batch.state is AVAILABLE])
        self._validate_locked([batch for batch in batches if batch.state is ACQUIRED])

    def _validate_available(self, batches: list[InFlightBatch]) -> None:
        suspected = [batch for batch in batches if batch.is_suspected]
        deliverable = [batch for batch in batches if not batch.is_suspected and batch.deadline_ms is None]
        assert self._suspected == [batch.first_offset for batch in suspected]
        assert self._never_passed.keys() == {batch.first_offset for batch in suspected if batch.deadline_ms is None}
        assert self._deliverable == [batch.first_offset for batch in deliverable]
        assert self._deliverable_count == _size(deliverable) + _size(suspected)
        assert self._delayed_count == _size(batches) - self._deliverable_count
        assert self._delayed_batch_count == len(batches) - len(deliverable) - len(suspected)
        waits = {(batch.deadline_ms, batch.first_offset) for batch in batches if batch.deadline_ms is not None}
        assert waits <= set(self._waits)

    def _validate_locked(self, batches: list[InFlightBatch]) -> None:
        locks = {(batch.member_id, batch.first_offset) for batch in batches}
        assert locks == {(member_id, offset) for member_id, offsets in self._locked.items() for offset in offsets}
        assert self._locked_count == _size([batch for batch in batches if not batch.provisional])
        assert self._locked.keys() >= self._isolated_members.keys() | self._disconnected_members.keys()
        deadlines = [*self._isolated_members.values(), *self._disconnected_members.values()]
        for batch in batches:
            assert batch.deadline_ms is not None
            deadlines += [batch.deadline_ms] if batch.limit_ms is None else [batch.deadline_ms, batch.limit_ms]
        earliest_ms = self._next_lock_deadline_ms
        assert not deadlines or (earliest_ms is not None and earliest_ms <= min(deadlines))


def last_error(batch: StateBatch) -> str:
    """Returns the reason why the group gives up the records of an archiving batch."""
    return batch.error or _ERROR_NOT_STORED


def add_receipt(receipts: dict[str, Receipt], receipt: Receipt) -> None:
    """Replaces the receipt of a member. Only the receipts of the most recently active members are kept."""
    receipts.pop(receipt.member_id, None)
    receipts[receipt.member_id] = receipt
    if len(receipts) > MAX_RECEIPTS:
        del receipts[next(iter(receipts))]
    if receipt.failed:
        failures = [one for one in receipts.values() if one.failed]
        excess = sum(len(one.failed) for one in failures) - MAX_STORED_FAILED_CALLS
        for oldest in failures:
            if excess <= 0:
                break
            excess -= len(receipts.pop(oldest.member_id).failed)


def _merged(ranges: Sequence[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yields disjoint ranges with the same offsets, so that a member cannot make the leader visit a batch often."""
    covered = 0
    for first, end in sorted(ranges):
        if end > max(first, covered):
            yield max(first, covered), end
            covered = end


def _overlaps(ranges: list[tuple[int, int]], batch: InFlightBatch) -> bool:
    """Returns whether a batch has an offset in one of some ascending, disjoint ranges."""
    position = bisect_left(ranges, (batch.end_offset, 0))
    return position > 0 and ranges[position - 1][1] > batch.first_offset


def _find_abandoned_lock(batch: InFlightBatch, member_id: str, delivery_count: int, now: Now) -> AbandonedLock | None:
    """Returns the abandoned lock of a delivery, unless that delivery has exceeded its time limit."""
    for lock in batch.abandoned_locks:
        if (lock.member_id, lock.delivery_count) == (member_id, delivery_count):
            return lock if lock.limit_ms is None or now.monotonic_ms < lock.limit_ms else None
    return None


def _size(batches: list[InFlightBatch]) -> int:
    return sum(batch.size for batch in batches)


def _not_locked_error() -> InvalidRecordState:
    return InvalidRecordState(
        "The member does not hold the lock of a record that it has acknowledged. The record was acknowledged before, "
        "or its lock or its time limit has ended, which has failed the delivery."
    )
