"""The delivery state of one share group in one partition (KIP-932). This state machine does no I/O.

No record from `next_offset` on has been delivered. Below that offset, only the unfinished records have a state. The
state therefore stays small, even if one record stays locked while millions pass it.

    new ---> AVAILABLE --- acquire ---> ACQUIRED --- accept --------------------------------> finished
                 ^                       |    |                                                  ^
                 +-- release, or the ----+    +-- reject, or the last --> ARCHIVING -- dead letter is committed
                     lock is abandoned            delivery has failed

A lock is *abandoned* if it expires, or if the member's connection closes. A released or abandoned record becomes
available after the group's retry delay.

One record can make a member fail all records that it holds. Three rules protect those other records:

* For its last delivery, a record that has failed before is the only record of its fetch.
* A record whose previous lock was abandoned may have killed its member. It is therefore isolated from its third
  delivery on, and is then also the only record that its member holds in this partition.
* An abandoned record is given up only if the member held no other record.

The caller passes the result of `take_change` to the share coordinator. It must not confirm an acknowledgement, or
deliver a record that is not provisional, before that change has been stored.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import astuple

from rayqueue._internal.backoff import doubled
from rayqueue.config.group import MAX_DELIVERY_COUNT, MAX_RECORD_LOCKS, GroupConfig
from rayqueue.errors import InvalidRecordState, ProtocolError, RayQueueError
from rayqueue.protocol.share import (
    NO_SEQUENCE,
    Acknowledgement,
    AcknowledgeType,
    Receipt,
    RecordState,
    ShareState,
    StateBatch,
)

AVAILABLE, ACQUIRED, ARCHIVING = RecordState.AVAILABLE, RecordState.ACQUIRED, RecordState.ARCHIVING

FIRST_ISOLATED_DELIVERY = 3  # For abandoned records.
# These limits keep the whole state within one record of the coordinator's log. Only provisional fetches can reach
# the first one, because the limit for locks does not apply to them.
MAX_BATCHES = 2 * MAX_RECORD_LOCKS
MAX_STORED_ERRORS = 250
MAX_RECEIPTS = 4_096
MAX_STORED_FAILED_CALLS = 50_000

REJECTED = "The consumer rejected the record."
RELEASED = "The consumer released the record, and it has reached the delivery limit."
EXPIRED = "The lock expired, and the record has reached the delivery limit."
DISCONNECTED = "The consumer died or disconnected, and the record has reached the delivery limit."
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
    """The result of `SharePartition.acquire`. With `is_isolated`, the fetch must not acquire any other record."""

    ranges: list[AcquiredRecords]
    is_isolated: bool = False


@dataclass(slots=True)
class InFlightBatch:
    """A `StateBatch` with the fields that are not stored.

    Attributes:
        deadline_ms: The monotonic time at which the lock or the retry delay ends, or None if there is neither.
        provisional: Whether the lock exists only in memory. The stored records are then available.
        inherited: Whether the lock is older than this leader or the member's connection. The member may not know of it.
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
    provisional: bool = False
    inherited: bool = False

    def stored(self) -> StateBatch:
        """Returns the form in which the coordinator stores the batch."""
        first, end = self.first_offset, self.end_offset
        if self.provisional:
            return StateBatch(first, end, AVAILABLE, self.delivery_count - 1, abandoned=self.abandoned)
        return StateBatch(
            first, end, self.state, self.delivery_count, self.member_id, self.retry_at_ms, self.abandoned, self.error
        )


class SharePartition:
    """Decides which member may process which record.

    Args:
        config: The group's settings.
        state: The stored state. Its locks start again, so that a member can finish its records after a failover.
        leader_epoch: The epoch of this leader.
        now: The current time.

    Attributes:
        config: The group's settings. The caller replaces them when they change.
        next_offset: The first offset that has never been acquired.
        dead_count: The number of records that the group has given up.
        in_flight_count: The number of records that are archiving, or that have a lock which is not provisional.
        next_deadline_ms: A monotonic time that is not later than any deadline, or None if there is none.
    """

    def __init__(self, config: GroupConfig, state: ShareState, leader_epoch: int, now: Now) -> None:
        self.config = config
        self.next_offset = state.next_offset
        self.dead_count = state.dead_count
        self.in_flight_count = 0
        self.next_deadline_ms: int | None = None
        self._leader_epoch = leader_epoch
        self._batches: dict[int, InFlightBatch] = {}  # By first offset.
        self._receipts = {receipt.member_id: receipt for receipt in state.receipts}
        self._crowded_members: set[str] = set()  # They have held several records since they last held none.
        self._isolated_members: set[str] = set()  # They hold a record that must be their only one.

        # Indexes of the batches by their first offsets, and sums of their sizes.
        self._offsets: list[int] = []
        self._deliverable: list[int] = []
        self._locked: dict[str, dict[int, None]] = {}
        self._archiving: dict[int, None] = {}
        self._unfinished_count = self._deliverable_count = self._provisional_count = 0

        # What has changed since the last call of `take_change`.
        self._changed_offsets: dict[int, None] = {}
        self._new_receipts: dict[str, Receipt] = {}
        self._stored_next_offset = state.next_offset

        for stored in state.batches:
            self._add(self._restore(stored, now))
        for member_id in self._locked:
            self._note_crowding(member_id)
        self._changed_offsets.clear()

    def _restore(self, stored: StateBatch, now: Now) -> InFlightBatch:
        batch = InFlightBatch(*astuple(stored))
        if batch.state is ACQUIRED:
            batch.deadline_ms, batch.inherited = self._lock_deadline(now), True
            if batch.abandoned and self._is_isolated_delivery(batch.delivery_count, abandoned=True):
                self._isolated_members.add(batch.member_id)
        elif batch.state is AVAILABLE and batch.retry_at_ms > now.wall_ms:
            # The previous leader's clock may have been far ahead.
            delay_ms = min(batch.retry_at_ms - now.wall_ms, self._retry_delay_ms(batch.delivery_count))
            batch.deadline_ms = now.monotonic_ms + delay_ms
        return batch

    # Queries

    @property
    def start_offset(self) -> int:
        """The offset of the oldest unfinished record, or `next_offset`. Kafka calls it the SPSO."""
        return self._offsets[0] if self._offsets else self.next_offset

    def waiting_count(self, end_offset: int) -> int:
        """Returns the number of records below `end_offset` that are new, available, delayed or provisionally locked."""
        return self._unfinished_count - self.in_flight_count + max(0, end_offset - self.next_offset)

    def deliverable_count(self, high_watermark: int) -> int:
        """Returns the number of records that `acquire` could return now, if the limit for locks is not reached."""
        new_count = max(0, high_watermark - self.next_offset) if self._room() > 0 else 0
        return self._deliverable_count + new_count

    def finished_range(self, offset: int) -> tuple[int, int]:
        """Returns the largest range of finished offsets around `offset`. It is empty if that record is unfinished."""
        position = bisect_right(self._offsets, offset)
        first = self._batches[self._offsets[position - 1]].end_offset if position else 0
        end = self._offsets[position] if position < len(self._offsets) else self.next_offset
        return (first, end) if first <= offset < end else (offset, offset)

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

    def _room(self) -> int:
        if len(self._batches) >= MAX_BATCHES:
            return 0
        return self.config.share_partition_max_record_locks - (self._unfinished_count - self._provisional_count)

    def _can_divide(self) -> bool:
        """Returns whether a fetch may take a part of a batch. At the limit, it waits if another batch can still end."""
        return len(self._batches) < MAX_BATCHES or len(self._deliverable) == len(self._batches)

    # Acquiring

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
    ) -> Acquisition:
        """Locks the oldest records that can be delivered.

        Args:
            member_id: The member.
            max_records: The limit for the number of records.
            high_watermark: The end of the committed records.
            now: The current time.
            min_records: Nothing is locked if fewer records are deliverable. Above 1, the locks must be provisional.
            provisional: Whether the member acts on a record only after its acknowledgement has been confirmed. Such
                records cannot harm each other, and they do not count toward the limit for locks.
            has_other_records: Whether the fetch has already acquired records of another partition.
        """
        if self.deliverable_count(high_watermark) < min_records:
            return Acquisition([])
        if member_id in self._isolated_members and not provisional:
            return Acquisition([])
        ranges: list[AcquiredRecords] = []
        while max_records and self._deliverable:
            batch = self._batches[self._deliverable[0]]
            is_isolated = not provisional and self._is_isolated_delivery(batch.delivery_count + 1, batch.abandoned)
            if batch.end_offset - batch.first_offset > (1 if is_isolated else max_records) and not self._can_divide():
                break
            if is_isolated:
                if ranges or has_other_records:
                    return Acquisition(ranges)
                return self._acquire_isolated(batch, member_id, now)
            count = min(max_records, batch.end_offset - batch.first_offset)
            (taken,) = self._take(batch.first_offset, batch.first_offset + count)
            ranges.append(self._lock(taken, member_id, provisional, now))
            max_records -= count
        room = self._room()
        count = min(max_records, high_watermark - self.next_offset, max_records if provisional and room > 0 else room)
        if count > 0:
            new = InFlightBatch(self.next_offset, self.next_offset + count, AVAILABLE, 0)
            self.next_offset = new.end_offset
            ranges.append(self._lock(new, member_id, provisional, now))
        return Acquisition(ranges)

    def note_other_records(self, member_id: str) -> None:
        """Records that a member also holds records of another partition."""
        if member_id in self._locked:
            self._crowded_members.add(member_id)

    def _is_isolated_delivery(self, delivery_count: int, abandoned: bool) -> bool:
        limit = self.config.share_delivery_count_limit
        first_isolated = min(FIRST_ISOLATED_DELIVERY, limit) if abandoned else limit
        return delivery_count > 1 and delivery_count >= first_isolated

    def _acquire_isolated(self, batch: InFlightBatch, member_id: str, now: Now) -> Acquisition:
        if batch.abandoned:
            if member_id in self._locked:
                return Acquisition([])  # With further records, the member might never be free for this one.
            self._isolated_members.add(member_id)
        (taken,) = self._take(batch.first_offset, batch.first_offset + 1)
        return Acquisition([self._lock(taken, member_id, False, now)], is_isolated=True)

    def _lock(self, batch: InFlightBatch, member_id: str, provisional: bool, now: Now) -> AcquiredRecords:
        batch.state, batch.member_id, batch.provisional, batch.retry_at_ms = ACQUIRED, member_id, provisional, 0
        batch.delivery_count = min(batch.delivery_count + 1, MAX_DELIVERY_COUNT)
        batch.deadline_ms = self._lock_deadline(now)
        self._add(batch)
        self._note_crowding(member_id)
        return AcquiredRecords(batch.first_offset, batch.end_offset, batch.delivery_count)

    def _lock_deadline(self, now: Now) -> int:
        return now.monotonic_ms + self.config.share_record_lock_duration_ms

    def _note_crowding(self, member_id: str) -> None:
        offsets = self._locked[member_id]
        first = next(iter(offsets))
        if len(offsets) > 1 or self._batches[first].end_offset > first + 1:
            self._crowded_members.add(member_id)

    def confirm_delivery(self, member_id: str, records: AcquiredRecords, now: Now) -> bool:
        """Starts the locks again just before the records are sent. Returns False if the member has lost any of them."""
        if not self._is_locked(member_id, *records):
            return False
        for batch in self._overlapping(records.first_offset, records.end_offset):
            self._restart_lock(batch, now)
        return True

    def _restart_lock(self, batch: InFlightBatch, now: Now) -> None:
        batch.deadline_ms = self._lock_deadline(now)
        self._note_deadline(batch.deadline_ms)  # It is earlier than before if the group's setting was lowered.

    def give_back(self, member_id: str, records: AcquiredRecords) -> None:
        """Undoes the acquisition of records that were not sent, as far as the member still has their locks."""
        first, end, delivery_count = records
        for batch in list(self._overlapping(first, end)):
            if (batch.member_id, batch.delivery_count) == (member_id, delivery_count):
                (taken,) = self._take(max(first, batch.first_offset), min(end, batch.end_offset))
                self._return(taken)
        self._forget_if_idle(member_id)

    def _return(self, batch: InFlightBatch) -> None:
        first, end, delivery_count = batch.first_offset, batch.end_offset, batch.delivery_count - 1
        if not delivery_count and end == self.next_offset:
            self.next_offset = first
        else:
            self._add(InFlightBatch(first, end, AVAILABLE, delivery_count, abandoned=batch.abandoned))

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
        receipt = self._receipts.get(member_id)
        if receipt is not None and NO_SEQUENCE < sequence <= receipt.sequence:
            failed = set(receipt.failed if sequence == receipt.sequence else range(len(calls)))
            return [_not_locked_error() if index in failed else None for index in range(len(calls))]
        self.expire(now)
        errors: list[RayQueueError | None] = []
        for call in calls:
            errors.append(self._check(member_id, call))
            if errors[-1] is None:
                for acknowledgement in call:
                    self._apply(acknowledgement, now)
        self._forget_if_idle(member_id)
        is_renewal = all(one.type is AcknowledgeType.RENEW for call in calls for one in call)
        if sequence != NO_SEQUENCE and not is_renewal:  # A renewal can simply be repeated.
            receipt = Receipt(member_id, sequence, [index for index, error in enumerate(errors) if error is not None])
            add_receipt(self._receipts, receipt)
            add_receipt(self._new_receipts, receipt)
        return errors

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
        first, end, kind = acknowledgement.first_offset, acknowledgement.end_offset, acknowledgement.type
        if kind is AcknowledgeType.RENEW:
            self._split(first)
            self._split(end)
            for batch in self._overlapping(first, end):
                self._restart_lock(batch, now)
                batch.inherited = False
            return
        for batch in reversed(self._take(first, end)):  # In this order, `_return` can lower `next_offset` repeatedly.
            if kind is AcknowledgeType.RETURN:
                self._return(batch)
            elif kind is AcknowledgeType.REJECT:
                self._give_up(batch, acknowledgement.error or REJECTED)
            elif kind is AcknowledgeType.RELEASE:
                self._fail(batch, acknowledgement.error or RELEASED, now, abandoned=False)

    def _fail(self, batch: InFlightBatch, error: str, now: Now, abandoned: bool) -> None:
        """Ends a failed delivery of a batch that has been removed from the state."""
        # Another record of the member may have caused the failure.
        is_cause_unknown = abandoned and batch.member_id in self._crowded_members
        if batch.delivery_count >= self.config.share_delivery_count_limit and not is_cause_unknown:
            self._give_up(batch, error)
            return
        retry = InFlightBatch(
            batch.first_offset, batch.end_offset, AVAILABLE, batch.delivery_count, abandoned=abandoned
        )
        if delay_ms := self._retry_delay_ms(batch.delivery_count):
            retry.deadline_ms, retry.retry_at_ms = now.monotonic_ms + delay_ms, now.wall_ms + delay_ms
        self._add(retry)

    def _retry_delay_ms(self, delivery_count: int) -> int:
        first_ms = self.config.share_retry_backoff_ms
        return doubled(first_ms, max(0, delivery_count - 1), max(first_ms, self.config.share_retry_backoff_max_ms))

    def _give_up(self, batch: InFlightBatch, error: str) -> None:
        if not self.config.errors_deadletterqueue_topic_name:
            self.dead_count += batch.end_offset - batch.first_offset
            return
        error = error if len(self._archiving) < MAX_STORED_ERRORS else ""
        self._add(InFlightBatch(batch.first_offset, batch.end_offset, ARCHIVING, batch.delivery_count, error=error))

    def archived(self, first: int, end: int) -> None:
        """Finishes the archiving records in a range, because their dead letters have been committed."""
        for batch in list(self._overlapping(first, end)):
            if batch.state is ARCHIVING:
                (taken,) = self._take(max(first, batch.first_offset), min(end, batch.end_offset))
                self.dead_count += taken.end_offset - taken.first_offset

    # Members and time

    def expire(self, now: Now) -> None:
        """Ends the locks and the retry delays whose time has come."""
        if self.next_deadline_ms is None or now.monotonic_ms < self.next_deadline_ms:
            return
        self.next_deadline_ms = None
        members = set()
        for batch in list(self._batches.values()):
            if batch.deadline_ms is None:
                continue
            if batch.deadline_ms > now.monotonic_ms:
                self._note_deadline(batch.deadline_ms)
            elif batch.state is ACQUIRED:
                members.add(batch.member_id)
                self._remove(batch)
                self._fail(batch, EXPIRED, now, abandoned=True)
            else:  # The stored retry time has passed as well, so the stored state does not change.
                self._unindex(batch)
                batch.deadline_ms = None
                self._index(batch)
        for member_id in members:
            self._forget_if_idle(member_id)

    def abandon(self, member_id: str, now: Now) -> None:
        """Ends the locks of a member that has disconnected. These deliveries count."""
        for offset in list(self._locked.get(member_id, ())):
            batch = self._batches[offset]
            self._remove(batch)
            self._fail(batch, DISCONNECTED, now, abandoned=True)
        self._forget_if_idle(member_id)

    def mark_inherited(self, member_id: str) -> None:
        """Records that a member has replaced its connection, and may have missed the last response on the old one."""
        for offset in self._locked.get(member_id, ()):
            self._batches[offset].inherited = True

    def reclaim(self, member_id: str, held: Sequence[tuple[int, int]]) -> None:
        """Returns the inherited locks of a member that overlap none of the ranges which it still holds."""
        if member_id not in self._locked:
            return
        known = {batch.first_offset for first, end in _merged(held) for batch in self._overlapping(first, end)}
        for offset in sorted(self._locked[member_id], reverse=True):
            batch = self._batches[offset]
            if batch.inherited and offset not in known:
                self._remove(batch)
                self._return(batch)
            batch.inherited = False
        self._forget_if_idle(member_id)

    def _forget_if_idle(self, member_id: str) -> None:
        if member_id not in self._locked:
            self._crowded_members.discard(member_id)
            self._isolated_members.discard(member_id)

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
        self._count(batch, batch.end_offset - batch.first_offset)
        if batch.deadline_ms is not None:
            self._note_deadline(batch.deadline_ms)
        if batch.state is ACQUIRED:
            self._locked.setdefault(batch.member_id, {})[batch.first_offset] = None
        elif batch.state is ARCHIVING:
            self._archiving[batch.first_offset] = None
        elif batch.deadline_ms is None:
            insort(self._deliverable, batch.first_offset)

    def _unindex(self, batch: InFlightBatch) -> None:
        self._count(batch, batch.first_offset - batch.end_offset)
        if batch.state is ACQUIRED:
            del self._locked[batch.member_id][batch.first_offset]
            if not self._locked[batch.member_id]:
                del self._locked[batch.member_id]
        elif batch.state is ARCHIVING:
            del self._archiving[batch.first_offset]
        elif batch.deadline_ms is None:
            del self._deliverable[bisect_left(self._deliverable, batch.first_offset)]
        if not self._batches:
            self.next_deadline_ms = None

    def _count(self, batch: InFlightBatch, records: int) -> None:
        self._unfinished_count += records
        if batch.provisional:
            self._provisional_count += records
        elif batch.state is not AVAILABLE:
            self.in_flight_count += records
        elif batch.deadline_ms is None:
            self._deliverable_count += records

    def _note_deadline(self, deadline_ms: int) -> None:
        if self.next_deadline_ms is None or deadline_ms < self.next_deadline_ms:
            self.next_deadline_ms = deadline_ms

    # Invariants

    def validate(self) -> None:
        """Asserts the invariants."""
        assert self._offsets == sorted(self._batches)
        batches = [self._batches[offset] for offset in self._offsets]
        assert all(one.first_offset < one.end_offset <= self.next_offset for one in batches)
        assert all(one.end_offset <= following.first_offset for one, following in pairwise(batches))
        deliverable = [one for one in batches if one.state is AVAILABLE and one.deadline_ms is None]
        assert self._deliverable == [one.first_offset for one in deliverable]
        assert self._deliverable_count == _size(deliverable) and self._unfinished_count == _size(batches)
        assert self._provisional_count == _size([one for one in batches if one.provisional])
        assert self.in_flight_count == _size([one for one in batches if one.stored().state is not AVAILABLE])
        locks = {(one.member_id, one.first_offset) for one in batches if one.state is ACQUIRED}
        assert locks == {(member_id, offset) for member_id, offsets in self._locked.items() for offset in offsets}
        assert self._archiving.keys() == {one.first_offset for one in batches if one.state is ARCHIVING}
        assert self._locked.keys() >= self._crowded_members | self._isolated_members
        assert self.next_deadline_ms is not None or all(one.deadline_ms is None for one in batches)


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


def _size(batches: list[InFlightBatch]) -> int:
    return sum(batch.end_offset - batch.first_offset for batch in batches)


def _not_locked_error() -> InvalidRecordState:
    return InvalidRecordState(
        "The member does not hold the lock of a record that it has acknowledged. The record was acknowledged before, "
        "or its lock has ended and the group delivers it again."
    )
