"""Commits and fetches the offsets of a consumer's group.

`CommitManager` decides what to commit, and `CommitSender` sends the requests. This module does no I/O. Call its methods
only on the scheduler, unless a docstring allows more. Two rules keep a committed offset from going back:

* A commit is pinned to the member epoch in which its positions were read, and every retry carries that epoch. In the
  meantime, the partition may have moved to another member and back. The coordinator rejects the old epoch in that
  case, whereas the current epoch would let the commit overwrite the other member's progress.
* Requests are sent one at a time, with increasing sequence numbers. A request that has timed out can still arrive
  after a later one, and the coordinator then ignores it because of its number.

A periodic commit also leaves out the records of a loop over batches that has an end. A member does not release their
partitions to the group.
"""

# Decision: If a signal handler closes a consumer, the final commit leaves out the result of the last read. The consumer
#   recognizes a handler by its `frame` argument.
# Reason: The handler may exit before those records are finished, and the group would then skip them. We tried to
#   complete the close at the next read instead. It then never completed if the handler exited, so `on_revoke` did not
#   run.
# Cost: If the loop does finish those records, the group repeats them. `wakeup` avoids that.

from __future__ import annotations

import itertools
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from rayqueue.client.consumer.hand_over import can_hand_over
from rayqueue.client.consumer.membership import GroupMembership
from rayqueue.client.consumer.subscription_state import (
    HeldRange,
    PartitionKey,
    SubscriptionState,
    TopicPartitionState,
    partition_names,
)
from rayqueue.client.metrics import CommitCounters
from rayqueue.client.network.client import copy_error
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, ScheduledTask
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.protocol.groups import (
    OFFSET_COMMIT,
    OFFSET_FETCH,
    CommittedOffset,
    GroupPartition,
    OffsetCommitRequest,
    OffsetFetchRequest,
)
from rayqueue.errors import ConfigError, PartitionNotOwned, RayQueueError, RequestTimeout, from_code
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.consumer")

# With `offsets.retention.minutes`, a group without members loses old offsets, so unchanged ones are committed again.
COMMIT_REFRESH_S = 600.0
COMMIT_WARNING_INTERVAL_S = 30.0
UNSTABLE_RETRY_S = 0.1


class FetchedOffset(NamedTuple):
    """The position of a group in a partition.

    Attributes:
        offset: The committed offset, or None.
        leader_epoch: The leader epoch of the last consumed record, or -1.
        metadata: The string that was committed with the offset.
        is_new: Whether the partition has no committed offset and was created after the group subscribed. A member
            starts such a partition at its beginning, unless `auto.offset.reset` is "none".
    """

    offset: int | None
    leader_epoch: int
    metadata: str
    is_new: bool


class Commit(NamedTuple):
    """The user's request to commit, as of the time of the call.

    Attributes:
        offsets: The topic name and the offset of each partition. A topic id is empty if it must be looked up.
        epoch: The member epoch in which the offsets were read, or None for a consumer that is not a member.
        result: The value of `SubscriptionState.returned`.
        handed_over: The value of `CommitManager.handed_over`.
        covers_all: Whether the user has committed everything that the consumer has returned.
    """

    offsets: list[tuple[str, CommittedOffset]]
    epoch: int | None
    result: object
    handed_over: Mapping[PartitionKey, int]
    covers_all: bool


class _PendingCommit(NamedTuple):
    offsets: dict[GroupPartition, CommittedOffset]
    epoch: int | None
    deadline: float
    future: Future[None]


class CommitManager:
    """Decides which offsets a consumer commits and when, and tracks what is committed in its partitions.

    Args:
        metadata: The client's metadata cache.
        config: The consumer's settings.
        subscriptions: The consumer's partitions and positions.
        membership: The consumer's membership, or None if it has no group and therefore commits nothing.
        is_closing: Returns whether the consumer is closing.

    Attributes:
        handed_over: The final position in each partition that the member has released before a poll. A commit and a
            transaction keep a reference to the dict. It only grows, and the poll replaces it with a new one.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        config: ConsumerConfig,
        subscriptions: SubscriptionState,
        membership: GroupMembership | None,
        is_closing: Callable[[], bool],
    ) -> None:
        self._metadata = metadata
        self._scheduler = metadata.scheduler
        self._config = config
        self._subscriptions = subscriptions
        self._membership = membership
        self._is_closing = is_closing
        self._sender = None if membership is None else CommitSender(metadata, membership)
        self.counters = CommitCounters() if self._sender is None else self._sender.counters
        self.handed_over: dict[PartitionKey, int] = {}
        self._final_offsets: dict[GroupPartition, FetchedOffset] = {}  # What the group had at each hand-over.
        self._auto_commit_started = False
        self._commit_warned_at = -math.inf
        self._previous_commit_queued: Future[None] | None = None

    def require_group(self, method: str) -> GroupMembership:
        """Returns the membership, or raises `ConfigError` if there is no group. Any thread may call it."""
        if self._membership is None:
            raise ConfigError(
                f"{method}() requires a consumer group. Set group_id, or store the result of position() yourself and "
                "pass it to assign() after a restart."
            )
        return self._membership

    # Commits of the application

    def prepare(self, given: list[tuple[str, CommittedOffset]] | None) -> Commit:
        """Captures a commit on the caller's thread, which must hold the lock, before a later poll moves the positions.

        Args:
            given: The output of `parse_offsets`. None commits the positions or the stored offsets.
        """
        epoch = self.require_group("commit").commit_epoch
        covers_all = given is None
        if given is None:
            given = []
            for state in self._subscriptions.select(None):
                position = self._subscriptions.undelivered.get(state, state.position)
                if not self._config.enable_auto_offset_store:
                    given += [] if state.stored is None else [(state.topic, state.stored)]
                elif position is not None:
                    given.append((state.topic, state.offset_to_commit(position)))
        offsets = [self._with_topic_id(*entry) for entry in given]
        return Commit(offsets, epoch, self._subscriptions.returned, self.handed_over, covers_all)

    def _with_topic_id(self, topic: str, offset: CommittedOffset) -> tuple[str, CommittedOffset]:
        known = self._subscriptions.assignment.get((topic, offset.partition))
        return topic, offset if offset.topic_id or known is None else replace(offset, topic_id=known.topic_id)

    def _state_of(self, topic: str, offset: CommittedOffset) -> TopicPartitionState | None:
        state = self._subscriptions.assignment.get((topic, offset.partition))
        return state if state is not None and state.topic_id == offset.topic_id else None

    async def commit(self, commit: Commit) -> list[TopicPartition]:
        """Sends a commit after all earlier ones, and returns the committed offsets.

        A member commits only its own partitions. The coordinator cannot detect that a partition has moved to another
        member and back if this consumer has not acquired it again yet.
        """
        own = []
        foreign = []
        for topic, offset in commit.offsets:
            state = self._state_of(topic, offset)
            final = commit.handed_over.get((topic, offset.partition))
            if final not in (None, offset.offset) or (state is None and commit.epoch is not None):
                foreign.append(f"{topic}-{offset.partition}")
                continue
            if state is not None:
                self._subscriptions.record_explicit_commit(state, offset.offset, commit.result)
                state.committed_on_revoke = state.revoking
            if final is None:
                own.append((topic, offset))
            elif (key := GroupPartition(offset.topic_id, offset.partition)) in self._final_offsets:
                self._final_offsets[key] = FetchedOffset(final, offset.leader_epoch, offset.metadata, False)
        if self._previous_commit_queued is not None or not all(offset.topic_id for _, offset in own):
            own = await self._look_up_topic_ids(own)
        await self._send_commit(own, commit.epoch)
        if commit.covers_all and commit.epoch is None:
            await self.commit_released_held()
        if foreign:
            raise PartitionNotOwned(
                f"Cannot commit {', '.join(foreign[:10])}, because this member does not own the partition or its topic "
                "was deleted."
            )
        return [public_offset(topic, offset) for topic, offset in commit.offsets]

    async def _look_up_topic_ids(self, offsets: list[tuple[str, CommittedOffset]]) -> list[tuple[str, CommittedOffset]]:
        """Completes offsets of topics that are not assigned. Later commits wait here too, which keeps their order."""
        previous = self._previous_commit_queued
        queued = self._previous_commit_queued = Future[None]()

        async def look_up() -> list[tuple[str, CommittedOffset]]:
            names = {topic for topic, offset in offsets if not offset.topic_id}
            ids = {name: (await self._metadata.topic(name, refresh=True)).topic_id for name in names}
            if previous is not None:
                await previous
            return [(topic, one if one.topic_id else replace(one, topic_id=ids[topic])) for topic, one in offsets]

        def let_next_commit_proceed() -> None:
            queued.set_result(None)
            if self._previous_commit_queued is queued:
                self._previous_commit_queued = None

        try:
            return await self._metadata.with_default_timeout(look_up())
        finally:
            if previous is None:
                let_next_commit_proceed()
            else:  # If this commit has failed or was cancelled, the previous one may still be waiting.
                previous.add_done_callback(let_next_commit_proceed)

    def _send_commit(self, offsets: list[tuple[str, CommittedOffset]], epoch: int | None) -> Future[None]:
        assert self._sender is not None
        states = {state: offset for topic, offset in offsets if (state := self._state_of(topic, offset)) is not None}
        for state, offset in states.items():
            state.committed = None
            state.last_commit = offset

        def on_done() -> None:
            for state, offset in states.items():
                if future.error is None and state.last_commit is offset:
                    state.committed = offset.offset

        future = self._sender.commit([offset for _, offset in offsets], epoch)
        future.add_done_callback(on_done)
        return future

    async def commit_starts(self, states: list[TopicPartitionState]) -> None:
        """Commits the `chosen_start` of partitions, whatever the value of `enable.auto.commit`."""
        offsets = [
            (state.topic, state.offset_to_commit(at)) for state in states if (at := state.chosen_start) is not None
        ]
        await self._send_commit(offsets, self.require_group("commit").commit_epoch)

    def store_offsets(self, offsets: list[tuple[str, CommittedOffset]] | None) -> None:
        """Sets the offsets for the next commit. The caller must hold the lock."""
        self.require_group("store_offsets")
        if self._config.enable_auto_offset_store:
            raise ConfigError("store_offsets() requires enable.auto.offset.store=False.")
        if offsets is None:
            raise ConfigError("store_offsets() requires a message or offsets.")
        for topic, offset in [self._with_topic_id(*entry) for entry in offsets]:
            if (state := self._state_of(topic, offset)) is None:
                raise PartitionNotOwned(
                    f"Cannot store an offset for {topic}-{offset.partition}, because the partition is not assigned to "
                    "this consumer or its topic was deleted."
                )
            state.stored = offset
            state.explicit_commit = None
            state.committed_on_revoke = False

    def record_committed(self, positions: Iterable[TopicPartition]) -> None:
        """Records that these positions have been committed, for example by a transaction."""
        for tp in positions:
            if (state := self._subscriptions.assignment.get((tp.topic, tp.partition))) and tp.offset is not None:
                self._subscriptions.record_explicit_commit(state, tp.offset, self._subscriptions.returned)

    # Automatic commits

    def start_periodic_commits(self) -> None:
        """Starts the periodic commits if `enable.auto.commit` is set. Further calls have no effect."""
        if self._membership is not None and self._config.enable_auto_commit and not self._auto_commit_started:
            self._auto_commit_started = True
            self._scheduler.spawn(self._commit_periodically())

    async def _commit_periodically(self) -> None:
        refreshed_at = self._scheduler.now()
        while True:
            await self._scheduler.sleep(self._config.auto_commit_interval_ms / 1000)
            if self._scheduler.now() - refreshed_at >= COMMIT_REFRESH_S:
                refreshed_at = self._scheduler.now()
                for state in self._subscriptions.assignment.values():
                    state.committed = None
            await self.commit_processed()

    async def commit_processed(self) -> None:
        """Makes an automatic commit without the latest result, and waits for all pending commits."""
        if not self._is_closing():
            states = [state for state in self._subscriptions.assignment.values() if not state.revoking]
            self.auto_commit(states, final=False)
        await self.flush()

    def auto_commit(self, states: list[TopicPartitionState], final: bool) -> None:
        """Commits the offsets that have changed, if `enable.auto.commit` is set.

        A position is committed even if nothing was read yet, so that the group keeps a seek and has a lag.

        Args:
            states: The partitions.
            final: Whether the partitions are being given up. A periodic commit leaves out the latest result, because
                the application may still be processing it. Held records wait for `commit_released_held`.
        """
        membership = self._membership
        if membership is None or not self._config.enable_auto_commit or membership.lost:
            return
        offsets = []
        for state in states:
            if final and not self._is_closing() and self._subscriptions.has_held_records(state):
                assert state.position is not None
                held = HeldRange(state.topic, self._subscriptions.held[state], state.offset_to_commit(state.position))
                self._subscriptions.released_held[state.group_partition] = held
                continue
            if state.key not in self.handed_over and (offset := self._due_offset(state, final)) is not None:
                offsets.append((state.topic, offset))
        if offsets:
            future = self._send_commit(offsets, membership.commit_epoch)
            future.add_done_callback(partial(self._log_commit_failure, future, states if final else None))

    def _due_offset(self, state: TopicPartitionState, final: bool) -> CommittedOffset | None:
        """Returns the offset for an automatic commit, or None if the partition needs none."""
        offset = state.stored
        if self._config.enable_auto_offset_store:
            position = state.position if final else self._subscriptions.processed_offset(state)
            offset = None if position is None else state.offset_to_commit(position)
        if offset is None or offset.offset == state.committed:
            return None
        return offset if offset.offset >= (state.explicit_commit or 0) else None

    async def commit_released_held(self) -> None:
        """Commits the held records of the partitions that the application has given up. It must not be a member."""
        released, self._subscriptions.released_held = self._subscriptions.released_held, {}
        if not released:
            return
        try:
            stored = await self._metadata.with_default_timeout(self.fetch_committed(list(released)))
            # Another consumer of the group may have read further in the meantime.
            ahead = [held for key, held in released.items() if (stored[key].offset or 0) < held.end.offset]
            await self._send_commit([(held.topic, held.end) for held in ahead], None)
        except RayQueueError as error:
            topics = ", ".join(sorted({held.topic for held in released.values()}))
            log.warning("Failed to commit the batches of %s, so the group will read them again: %s", topics, error)

    def _log_commit_failure(self, future: Future[None], released: list[TopicPartitionState] | None) -> None:
        if future.error is None:
            return
        if released is not None:
            message = "Failed to commit the final offsets of %s, so some records will be read again: %s"
            log.warning(message, partition_names(released), future.error)
        elif self._scheduler.now() - self._commit_warned_at >= COMMIT_WARNING_INTERVAL_S and not self._is_closing():
            self._commit_warned_at = self._scheduler.now()
            log.warning("Failed to commit offsets. Retrying: %s", future.error)

    # Hand-overs between two polls

    async def freeze_finished(self, candidates: Callable[[], list[TopicPartitionState]]) -> list[TopicPartitionState]:
        """Ends the commits of those candidates that `can_hand_over` accepts, and returns them."""
        await self.commit_processed()
        last_commits = {state: state.last_commit for state in candidates()}
        lookup = self.fetch_committed([state.group_partition for state in last_commits], as_member=True, stable=True)
        fetched = await self._metadata.with_default_timeout(lookup)
        # The application has continued meanwhile. A commit that it has made since outdates the fetched offset.
        current = [one for one in candidates() if one in last_commits and one.last_commit is last_commits[one]]
        finished = []
        for state in current if self._previous_commit_queued is None else ():
            found = fetched[state.group_partition]
            if state.position is not None and can_hand_over(state, found.offset):
                self.handed_over[state.key] = state.position
                self._final_offsets[state.group_partition] = found
                finished.append(state)
        return finished

    def is_rewound(self, state: TopicPartitionState) -> bool:
        """Returns whether the final automatic commit would move a partition back that has been handed over."""
        if not (self._config.enable_auto_commit and state.key in self.handed_over):
            return False
        offset = self._due_offset(state, final=True)
        return offset is not None and offset.offset < self.handed_over[state.key]

    def forget(self, states: list[TopicPartitionState]) -> None:
        """Completes the hand-over of partitions that have left the assignment."""
        if ended := {state.key for state in states if self._final_offsets.pop(state.group_partition, None)}:
            self.handed_over = {key: offset for key, offset in self.handed_over.items() if key not in ended}

    # Waiting for commits, and reading the group's offsets

    async def flush(self) -> None:
        """Waits until all earlier commits have succeeded or failed. Does not raise their errors."""
        if self._previous_commit_queued is not None:
            await self._previous_commit_queued
        if self._sender is not None:
            await self._sender.flush()

    async def fetch_committed(
        self, partitions: list[GroupPartition], as_member: bool = False, stable: bool = False
    ) -> dict[GroupPartition, FetchedOffset]:
        """Works like `CommitSender.fetch_committed`, and also waits for the commits that look up their topics.

        It hides the progress of a partition's next owner until the application has seen the revocation.
        """
        assert self._sender is not None
        await self.flush()
        fetched = await self._sender.fetch_committed(partitions, as_member, stable)
        return {key: self._final_offsets.get(key, found) for key, found in fetched.items()}

    async def committed(self, partitions: list[TopicPartition] | None) -> list[TopicPartition]:
        """Returns the group's offsets for the given partitions, or for the assigned ones."""
        if partitions is None:
            partitions = [TopicPartition(*key) for key in sorted(self._subscriptions.assignment)]
        names = {partition.topic for partition in partitions}
        topics = {name: await self._metadata.topic(name, refresh=True) for name in names}
        keys = [GroupPartition(topics[partition.topic].topic_id, partition.partition) for partition in partitions]
        fetched = await self.fetch_committed(keys)
        return [
            TopicPartition(
                partition.topic,
                partition.partition,
                found.offset,
                found.metadata or None,
                _known_epoch(found.leader_epoch),
            )
            for partition, found in zip(partitions, map(fetched.__getitem__, keys), strict=True)
        ]


class CommitSender:
    """Sends the commits of one consumer in the order of the calls.

    Args:
        metadata: The client's metadata cache.
        membership: The consumer's membership. It need not be subscribed.
    """

    def __init__(self, metadata: ClusterMetadata, membership: GroupMembership) -> None:
        self.counters = CommitCounters()
        self._scheduler = metadata.scheduler
        self._request_timeout = metadata.network.request_timeout
        self._membership = membership
        self._sequences = itertools.count(1)
        self._pending: deque[_PendingCommit] = deque()  # The commits of the request in flight come first.
        self._task: ScheduledTask[None] | None = None

    def commit(self, offsets: Iterable[CommittedOffset], epoch: int | None) -> Future[None]:
        """Queues a commit. Commits that wait behind a request in flight are combined if they have the same epoch.

        A member must pass only partitions that it owns. The coordinator cannot detect that a partition has moved to
        another member and back if the consumer has not acquired it again yet.

        Args:
            offsets: The offsets to commit.
            epoch: The value of `GroupMembership.commit_epoch` when the offsets were read. None commits as a
                non-member, which the coordinator accepts only while the group is empty.

        Returns:
            A future that completes within `request.timeout.ms`. If the coordinator rejects some partitions, the future
            has the first of their errors, and the other partitions are committed. After a retriable error, the commit
            may or may not take effect, but never after a later commit of the same partition has succeeded. A caller
            that stops waiting does not cancel the commit.
        """
        future: Future[None] = Future()
        by_partition = {GroupPartition(offset.topic_id, offset.partition): offset for offset in offsets}
        if not by_partition:
            future.set_result(None)
            return future
        timer = self._scheduler.call_later(self._request_timeout, partial(self._time_out, future))
        future.add_done_callback(timer.cancel)
        self._pending.append(_PendingCommit(by_partition, epoch, timer.deadline, future))
        if self._task is None or self._task.done:
            self._task = self._scheduler.spawn(self._send_pending())
            self._task.add_done_callback(partial(self._on_task_done, self._task))
        return future

    async def flush(self) -> None:
        """Waits until all earlier commits have succeeded or failed. Does not raise their errors."""
        for commit in list(self._pending):
            await self._scheduler.wait(commit.future, None)

    async def fetch_committed(
        self, partitions: Iterable[GroupPartition], as_member: bool = False, stable: bool = False
    ) -> dict[GroupPartition, FetchedOffset]:
        """Returns the group's position in each partition, after all earlier commits of this consumer have completed.

        The operation retries until it succeeds or is cancelled.

        Args:
            partitions: The partitions to look up.
            as_member: Whether a member needs the start offsets of partitions that it has acquired. Only then is
                `is_new` reported.
            stable: Whether to wait for the end of the transactions that have stored offsets for the partitions. Their
                records would otherwise be processed a second time (KIP-447).

        Raises:
            UnknownMember: `as_member` is set, and the member was removed. Its heartbeats will report the partitions as
                lost.
        """
        await self.flush()
        membership = self._membership
        request = OffsetFetchRequest(membership.group_id, list(partitions), membership.member_id if as_member else "")
        if not request.partitions:
            return {}
        while (response := await membership.coordinator.call(OFFSET_FETCH, request)).unstable_partitions and stable:
            await self._scheduler.sleep(UNSTABLE_RETRY_S)
        new = set(response.new_partitions)
        fetched = {}
        for found in response.offsets:
            partition = GroupPartition(found.topic_id, found.partition)
            offset = None if found.offset < 0 else found.offset
            fetched[partition] = FetchedOffset(offset, found.leader_epoch, found.metadata, partition in new)
        return fetched

    async def _send_pending(self) -> None:
        pending = self._pending
        while pending:
            batch = list(itertools.takewhile(lambda commit: commit.epoch == pending[0].epoch, pending))
            if active := [commit for commit in batch if not commit.future.done]:
                await self._send(active)
            for _ in batch:
                pending.popleft()

    async def _send(self, batch: list[_PendingCommit]) -> None:
        """Commits the last offset of each partition in the batch, and completes the futures."""
        membership = self._membership
        epoch = batch[0].epoch
        offsets = {partition: offset for commit in batch for partition, offset in commit.offsets.items()}
        member_id, committer_id = ("", membership.member_id) if epoch is None else (membership.member_id, "")
        request = OffsetCommitRequest(
            membership.group_id, member_id, epoch or 0, list(offsets.values()), next(self._sequences), committer_id
        )
        started = self._scheduler.now()
        timeout = batch[-1].deadline - started
        try:
            response = await self._scheduler.with_timeout(membership.coordinator.call(OFFSET_COMMIT, request), timeout)
        except RayQueueError as error:
            errors = dict.fromkeys(offsets, error)
        else:
            outcomes = zip(offsets, response.errors, response.messages, strict=True)
            errors = {partition: from_code(code, message) for partition, code, message in outcomes if code}
            assert self._task is not None
            self._task.last_error = None
            if not errors:
                counters = self.counters
                latency_s = self._scheduler.now() - started
                counters.commits += 1
                counters.latency_sum_s += latency_s
                counters.latency_max_s = max(counters.latency_max_s, latency_s)
        for commit in batch:
            if failed := [partition for partition in commit.offsets if partition in errors]:
                commit.future.set_exception(copy_error(errors[failed[0]]))
            else:
                commit.future.set_result(None)

    def _time_out(self, future: Future[None]) -> None:
        assert self._task is not None
        error = self._task.last_error or RequestTimeout(
            f"The coordinator of group {self._membership.group_id!r} did not confirm the commit within "
            "request.timeout.ms. The commit may still take effect."
        )
        future.set_exception(copy_error(error))

    def _on_task_done(self, task: ScheduledTask[None]) -> None:
        """Fails the remaining commits if the client was closed."""
        if task.error is not None:
            remaining, self._pending = self._pending, deque()
            for commit in remaining:
                commit.future.set_exception(task.error)


def public_offset(topic: str, offset: CommittedOffset) -> TopicPartition:
    """Returns a committed offset in the form of the public API."""
    return TopicPartition(
        topic, offset.partition, offset.offset, offset.metadata or None, _known_epoch(offset.leader_epoch)
    )


def _known_epoch(leader_epoch: int) -> int | None:
    return leader_epoch if leader_epoch >= 0 else None
