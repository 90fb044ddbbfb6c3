"""The consumer without I/O: subscriptions, rebalances and positions. It leaves commits to `CommitManager`.

`rayqueue.Consumer` and `rayqueue.aio.Consumer` add only the waiting and the user's callbacks. The coroutines in this
module run on the scheduler. The docstring of each other method states where it may run.

The assignment changes only while the application is inside a call such as `poll`. The caller takes each change from
`next_rebalance`, runs the user's callback, and then calls `finish_rebalance`. `hand_over` only informs the group of a
revocation early. None of these steps waits for the network, so `poll` keeps to its timeout:

    assigned  the partitions are added, the callback runs, and their committed offsets are fetched
    revoked   the partitions stop, the callback runs, the offsets are committed, and the group is informed
    lost      the partitions are dropped without a commit, and the callback runs
"""

from __future__ import annotations

import logging
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Literal

import pyarrow as pa

from rayqueue.client.arguments import (
    PartitionMap,
    as_int64,
    check_text,
    column_names,
    partition_key,
    positive_int,
    requested_offset,
    timestamp_ms,
    topic_partition,
    topic_partitions,
)
from rayqueue.client.consumer.commits import CommitManager, public_offset
from rayqueue.client.consumer.fetch_collector import FetchCollector
from rayqueue.client.consumer.fetcher import Fetcher
from rayqueue.client.consumer.group_start import GroupStart, start_of_new_partitions
from rayqueue.client.consumer.interactive import current_session
from rayqueue.client.consumer.member_monitor import MemberMonitor
from rayqueue.client.consumer.membership import GroupMembership
from rayqueue.client.consumer.message import Message, topic_id_of
from rayqueue.client.consumer.options import DEFAULT_OPTIONS, ConsumerOptions
from rayqueue.client.consumer.subscription_state import (
    COMMITTED,
    PartitionKey,
    Subscription,
    SubscriptionState,
    TopicPartitionState,
    partition_names,
)
from rayqueue.client.conversion.batch_slices import BatchConverter
from rayqueue.client.conversion.tables import TopicLayout, untyped_table_schema
from rayqueue.client.metrics import Metrics, latency_metrics
from rayqueue.client.network.client import copy_error
from rayqueue.client.network.metadata import SLOW_RESPONSE_S, ClusterMetadata, PartitionQuery, unknown_partition
from rayqueue.client.network.scheduler import Future, Operation
from rayqueue.common.config.clients import ConsumerConfig, canonical_position
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.groups import CommittedOffset, GroupPartition
from rayqueue.common.protocol.replica import EARLIEST_TIMESTAMP, LATEST_TIMESTAMP
from rayqueue.common.text.excerpts import quoted
from rayqueue.common.util.error_text import summary
from rayqueue.errors import (
    ClientClosed,
    ConfigError,
    PartitionNotOwned,
    RayQueueError,
    UnknownTopicOrPartition,
    Wakeup,
)
from rayqueue.types import OFFSET_END, ConsumerGroupMetadata, OffsetAndTimestamp, TopicPartition, Watermarks

log = logging.getLogger("rayqueue.consumer")

CallbackName = Literal["on_assign", "on_revoke", "on_lost"]
RebalanceCallback = Callable[[Any, list[TopicPartition]], Any]

ABANDONED_CLOSE_TIMEOUT_S = 3.0


@dataclass(eq=False)
class Rebalance:
    """A change of the assignment that the user's callback must see.

    Attributes:
        started: Whether the caller has begun to run the callback. A callback never runs twice for one change.
    """

    callback: CallbackName
    states: list[TopicPartitionState]
    started: bool = False

    @property
    def partitions(self) -> list[TopicPartition]:
        return [TopicPartition(*key) for key in sorted(state.key for state in self.states)]


class ConsumerCore:
    """The state and the operations of one consumer.

    Args:
        metadata: The client's metadata cache.
        config: The consumer's settings.
        notify: Wakes the caller that waits for records. It must be safe in any thread and in signal handlers.
        run_in_background: Runs a function on another thread, for `Fetcher`.
        options: The internal arguments of rayqueue's own tools.

    Attributes:
        needs_attention: Whether a poll must call `next_rebalance` before it takes records.
        closing: Whether `close` was called. No poll returns records after that.
        has_callbacks: Whether the subscription has a rebalance callback. The caller sets it.
        holds_batches: Whether a loop over batches that has an end must take them through `holding`.
        has_postponed_revocation: Whether a revoked partition stays for a job. Each read then checks for a commit.
        deferred_subscription: A subscription from the constructor of an asyncio consumer, which cannot wait for it.
    """

    def __init__(
        self,
        metadata: ClusterMetadata,
        config: ConsumerConfig,
        notify: Callable[[], None],
        run_in_background: Callable[[Callable[[], None]], None] | None = None,
        options: ConsumerOptions = DEFAULT_OPTIONS,
    ) -> None:
        self.config = config
        self.metadata = metadata
        self.scheduler = metadata.scheduler
        self.subscriptions = SubscriptionState(
            options.create_layout or partial(TopicLayout, allow_pickle=config.allow_pickle), config.check_crcs
        )
        ready: OrderedDict[TopicPartitionState, None] = OrderedDict()
        self.fetcher = Fetcher(
            metadata,
            config,
            self.subscriptions,
            ready.setdefault,
            self._on_progress,
            self._request_attention,
            run_in_background,
            options,
        )
        self.collector = FetchCollector(
            self.fetcher,
            ready,
            self.subscriptions,
            config,
            self.scheduler,
            self._on_progress,
            tables_only=options.columns is not None,
        )
        self.membership: GroupMembership | None = None
        if config.group_id is not None:
            reader = None if options.is_supervised else self  # A stage's supervisor ends a worker that is stuck.
            self.membership = GroupMembership(
                metadata, config, self._request_attention, options.is_supervised, current_session()
            )
            self._monitor = MemberMonitor(self.membership, metadata.scheduler, config, self._describe_lag, reader)

        self.needs_attention = True
        self.closing = False
        self.commits = CommitManager(metadata, config, self.subscriptions, self.membership, lambda: self.closing)
        self.has_callbacks = False
        self.deferred_subscription: Subscription | None = None
        self._block_has_failed: bool | None = None  # It is None until the consumer's `with` block has ended.
        self._subscribing: Future[None] | None = None
        self._notify = notify
        self._recipient = options.recipient
        self._columns = options.columns
        self._group_start = GroupStart(
            metadata, config, self.subscriptions, self.fetcher, self.commits, self.membership, self._on_progress
        )
        commits_positions = (
            self.membership is not None and config.enable_auto_commit and config.enable_auto_offset_store
        )
        self.holds_batches = options.holds_batches and commits_positions
        self.has_postponed_revocation = False
        self._waits_for_topics = options.waits_for_topics and self.membership is not None
        self._has_started = False
        self._wakeup_requested = False
        self._progress: Future[None] | None = None
        self._rebalances: list[Rebalance] = []
        self._missing_topics: set[str] = set()

        self._ends: dict[GroupPartition, int] | None = None
        self._ends_token: object = None
        self._unfinished: deque[TopicPartitionState] = deque()  # These were not at their ends in the last full check.

        metadata.ends_at_rollback = True
        metadata.add_listener(self._on_metadata)
        self.scheduler.on_recovery(self._recover)

    @property
    def is_member(self) -> bool:
        """Whether the group manages the assignment. Any thread may read this property."""
        return self.membership is not None and self.membership.subscribed

    def describe(self) -> str:
        """Returns the state in words, for `repr`. Any thread may call this method."""
        if self.closing:
            return "closed"
        group = "" if self.membership is None else f", {self.membership.describe()}"
        return f"{len(self.subscriptions.assignment)} partitions{group}"

    def metrics(self) -> Metrics:
        """Returns the result of `Consumer.metrics`. Any thread may call this method."""
        states = list(self.subscriptions.assignment.values())
        known = [(state, at) for state in states if (at := state.position) is not None and state.readable_end >= 0]
        commits = self.commits.counters
        return {
            "records-consumed-total": self.collector.returned_records,
            "bytes-consumed-total": self.collector.taken_bytes,
            "records-lag-max": max((max(0, state.readable_end - at) for state, at in known), default=None),
            "records-lead-min": min((max(0, at - state.log_start) for state, at in known), default=None),
            "assigned-partitions": len(states),
            "rebalance-total": 0 if self.membership is None else self.membership.rebalances,
            "commit-total": commits.commits,
            **latency_metrics("commit-latency", commits.latency_sum_s, commits.latency_max_s, commits.commits),
            "connection-count": len(self.metadata.network.connections),
        }

    def check_open(self) -> None:
        """Raises `ClientClosed` once `close` has been called. Any thread may call this method."""
        if self.closing:
            raise ClientClosed("The consumer is closed. Create a new one.")

    def _request_attention(self) -> None:
        self.needs_attention = True
        self._on_progress()

    def _on_progress(self) -> None:
        """Wakes the caller that waits for records, and the operations that wait for a position."""
        progress, self._progress = self._progress, None
        if progress is not None:
            self.scheduler.call_soon(partial(progress.set_result, None))
        self._notify()

    async def within[T](self, timeout: float | None, method: Callable[..., Operation[T]], *arguments: Any) -> T:
        """Runs an operation within `timeout` seconds, or within `request.timeout.ms` if that is None."""

        async def operation() -> T:
            await self.start_deferred_subscription(None)
            return await method(*arguments)

        return await self.metadata.with_default_timeout(operation(), timeout)

    # Subscribing and assigning

    async def look_up_subscription(self, subscription: Subscription) -> set[str]:
        """Refreshes the metadata for a new subscription, and returns the second argument of `subscribe`."""
        return await self._look_up_topics(subscription.names, bool(subscription.patterns), self._waits_for_topics)

    async def _look_up_topics(self, names: list[str], everything: bool = False, may_wait: bool = False) -> set[str]:
        """Refreshes the metadata, and returns the topics that were missing. The broker may have created them since.

        If no broker responds and all topics are cached, the cache is used. Polls then wait for the cluster as usual.

        Raises:
            UnknownTopicOrPartition: One of the topics does not exist, and `may_wait` is false.
        """
        metadata = self.metadata
        missing: set[str] = set()

        async def refresh() -> None:
            await metadata.refresh(None if everything else names)
            missing.update(names - metadata.topics.keys())
            for name in names:
                try:
                    await metadata.topic(name, refresh=name in missing, auto_create=True)
                except UnknownTopicOrPartition as error:
                    if not may_wait:
                        raise
                    log.warning("Group %r is waiting for a topic. %s", self.config.group_id, error)

        are_cached = not everything and all(name in metadata.topics for name in names)
        try:
            await metadata.with_default_timeout(refresh(), SLOW_RESPONSE_S if are_cached else None)
        except RayQueueError as error:
            if not (are_cached and error.retriable):
                raise
            metadata.request_update()
        return missing

    async def subscribe(self, subscription: Subscription, missing_topics: set[str]) -> None:
        """Starts a subscription after its lookup. Unless the consumer is a member, it must have no partitions."""
        self.subscriptions.subscription = subscription
        self._missing_topics = missing_topics
        self.deferred_subscription = None
        self._start(subscription.needed_metadata())
        if self.membership is not None:
            self._update_membership(subscription)
            return
        partitions = subscription.partitions(self.metadata.topics)
        added = [self._add(topic, key[1], self.config.auto_offset_reset) for key, topic in partitions.items()]
        self._queue_rebalance("on_assign", added)
        await self._resolve_resets(added)

    async def start_deferred_subscription(self, timeout: float | None) -> bool:
        """Starts `deferred_subscription`, and returns whether that has completed within `timeout` seconds."""

        async def subscribe(subscription: Subscription) -> None:
            missing_topics = await self.look_up_subscription(subscription)
            if self.deferred_subscription is subscription:
                await self.subscribe(subscription, missing_topics)

        if self.deferred_subscription is None:
            return True
        task = self._subscribing = self._subscribing or self.scheduler.start(subscribe(self.deferred_subscription))
        if await self.scheduler.wait(task, timeout):
            self._subscribing = None
            task.result()
        return task.done

    async def check_assignable(self, partitions: list[TopicPartition]) -> None:
        """Raises `UnknownTopicOrPartition` unless all partitions exist."""
        await self._look_up_topics(list(dict.fromkeys(partition.topic for partition in partitions)))
        self._topics_of(partitions)

    def _topics_of(self, partitions: list[TopicPartition]) -> list[TopicInfo]:
        topics = []
        for partition in partitions:
            topic = self.metadata.topics.get(partition.topic)
            if topic is None:
                raise _deleted(partition.topic)
            if not 0 <= partition.partition < len(topic.partitions):
                raise unknown_partition(topic, partition.partition)
            topics.append(topic)
        return topics

    async def assign(self, partitions: list[TopicPartition]) -> None:
        """Replaces a manual assignment after `check_assignable`. The consumer must have no subscription."""
        assignment = self.subscriptions.assignment
        wanted = dict(zip(partitions, self._topics_of(partitions), strict=True))
        kept = {(partition.topic, partition.partition, topic.topic_id) for partition, topic in wanted.items()}
        self._release([state for state in assignment.values() if (*state.key, state.topic_id) not in kept])
        self._start(list({partition.topic for partition in partitions}))
        default = self.config.auto_offset_reset if self.membership is None else COMMITTED
        for partition in partitions:
            start = requested_offset(partition)
            if (state := assignment.get((partition.topic, partition.partition))) is None:
                self._add(wanted[partition], partition.partition, default if start is None else start)
            elif start is not None:
                self._move(state, start)
        self._group_start.look_up(assignment.values())
        await self._resolve_resets(assignment.values())
        await self.commits.flush()

    async def unassign(self, partitions: list[TopicPartition]) -> None:
        """Stops reading some manually assigned partitions."""
        states = self.subscriptions.select(partitions)
        if self.is_member and states:
            raise ConfigError(
                "A group member cannot unassign individual partitions. Pause them, or unsubscribe from the topic."
            )
        self._release(list(dict.fromkeys(states)))
        await self.commits.flush()

    async def revoke_all(self) -> None:
        """Queues the callbacks for giving up all partitions. The caller runs them and then calls `unsubscribe`."""
        self.deferred_subscription = None
        if self.subscriptions.subscription is None:
            return
        self._rebalances = [one for one in self._rebalances if one.started or one.callback != "on_assign"]
        if self.membership is not None:
            self._lose(self._states_of(self.membership.take_lost()))
        self._revoke(self.subscriptions.assignment.values())

    async def unsubscribe(self, commit: bool = True) -> None:
        """Gives up all partitions, waits for the pending commits, and leaves the group."""
        self._rebalances.clear()
        self._release(list(self.subscriptions.assignment.values()), commit)
        self.subscriptions.subscription = None
        self.metadata.track([])
        if self.membership is not None and self.membership.subscribed:
            # The member must leave even if the caller stops waiting.
            await self.scheduler.spawn(self._leave(self.membership))
        await self.commits.flush()

    async def _leave(self, membership: GroupMembership) -> None:
        await self.commits.flush()
        if self.subscriptions.subscription is None:
            membership.release(list(membership.owned))
            await membership.leave()

    def _start(self, tracked_topics: list[str] | None) -> None:
        self._has_started = True
        self.metadata.track(tracked_topics)
        self.commits.start_periodic_commits()

    def _add(self, topic: TopicInfo, partition: int, start: int | str) -> TopicPartitionState:
        state = self.subscriptions.add(topic, partition)
        if self._ends is not None:
            state.end = self._ends.get(state.group_partition, 0)
        self.fetcher.seek(state, start)
        return state

    def _remove(self, states: list[TopicPartitionState]) -> None:
        for state in states:
            self.fetcher.remove(state)
        self.subscriptions.remove(states)
        self.commits.forget(states)
        self._on_progress()

    # Rebalances

    def _on_metadata(self) -> None:
        subscription = self.subscriptions.subscription
        if subscription is not None and self.is_member:
            self._update_membership(subscription)
        if self.metadata.error is not None or self._outdated_states() or self._missing_partitions():
            self._request_attention()

    def _update_membership(self, subscription: Subscription) -> None:
        assert self.membership is not None
        topics = self.metadata.topics
        self.membership.subscribe(subscription.names, subscription.pattern_matches(topics), self._missing_topics)
        missing = {name for name in subscription.names if name not in topics}
        for name in sorted(missing - self._missing_topics):
            log.warning("Topic %r does not exist. The consumer will read it when it is created.", name)
        self._missing_topics = missing
        if missing:
            self.metadata.request_update()

    def _outdated_states(self) -> list[TopicPartitionState]:
        """Returns the partitions whose topic has been deleted."""
        lookup = self.metadata.partition
        states = self.subscriptions.assignment.values()
        return [state for state in states if lookup(state.topic, state.topic_id, state.partition) is None]

    def _missing_partitions(self) -> dict[PartitionKey, TopicInfo]:
        """Returns the partitions that the consumer should read but has not added yet."""
        subscription = self.subscriptions.subscription
        topics = self.metadata.topics
        if subscription is None:
            return {}
        if self.membership is None:
            wanted = subscription.partitions(topics)
            return {key: topic for key, topic in wanted.items() if key not in self.subscriptions.assignment}
        missing = {}
        for partition, name in self.membership.to_acquire().items():
            if self.metadata.partition(name, partition.topic_id, partition.partition) is None:
                self.metadata.request_update()  # The coordinator has learned of the partition before this consumer.
            elif (name, partition.partition) not in self.subscriptions.assignment:
                missing[name, partition.partition] = topics[name]
        return missing

    async def next_rebalance(self, nested: bool = False) -> Rebalance | None:
        """Returns the next change for a callback. Without one, a poll may take records.

        Args:
            nested: Whether the caller is a callback or is giving up all partitions. No new changes begin then.

        Raises:
            RayQueueError: The poll must raise this error. Errors are raised after the callbacks have run.
        """
        if not nested:
            for rebalance in [one for one in self._rebalances if one.started]:
                self._finish(rebalance)  # An interrupt has prevented `finish_rebalance`.
            if not self._rebalances and not self.closing:
                self._plan_rebalances()
        found = next((rebalance for rebalance in self._rebalances if not rebalance.started), None)
        if found is None and not nested:
            self._raise_pending_error()
        return found

    async def finish_rebalance(self, rebalance: Rebalance) -> None:
        """Completes a change after its callback has returned or raised."""
        self._finish(rebalance)

    def _finish(self, rebalance: Rebalance) -> None:
        if rebalance not in self._rebalances:
            return
        self._rebalances.remove(rebalance)
        states = [state for state in rebalance.states if self.subscriptions.is_assigned(state)]
        if rebalance.callback == "on_assign":
            self._group_start.look_up(states)
        elif rebalance.callback == "on_revoke" and not self.closing:
            self._release(states)

    def _plan_rebalances(self) -> None:
        """Queues the next step toward the assignment that the group or the metadata calls for."""
        if self.membership is not None and self.is_member:
            self._lose(list({*self._states_of(self.membership.take_lost()), *self._outdated_states()}))
            revoked = self._states_of(self.membership.to_release())
            releasable = [state for state in revoked if not self._stays_with_job(state)]
            self.has_postponed_revocation = len(releasable) < len(revoked)
            self._revoke(releasable)
        else:
            self._handle_deleted_topics()
        if self._rebalances or not (missing := self._missing_partitions()):
            return
        if self.membership is not None:
            self.membership.acquire(GroupPartition(topic.topic_id, key[1]) for key, topic in missing.items())
        start = start_of_new_partitions(self.config) if self.membership is None else COMMITTED
        self._queue_rebalance("on_assign", [self._add(topic, key[1], start) for key, topic in missing.items()])

    def _stays_with_job(self, state: TopicPartitionState) -> bool:
        """Returns whether the member keeps a partition that the group revokes, because a job holds its records."""
        is_subscribed = self.membership is not None and state.topic in self.membership.topics
        return is_subscribed and self.subscriptions.has_held_records(state)

    def _handle_deleted_topics(self) -> None:
        """Drops the deleted topics of a pattern. A topic that the user has named raises errors until it returns."""
        subscription = self.subscriptions.subscription
        lost = []
        for state in self._outdated_states():
            topic = self.metadata.topics.get(state.topic)
            if subscription is not None and (topic is not None or state.topic not in subscription.names):
                lost.append(state)
            elif topic is not None and state.partition < len(topic.partitions):
                self._remove([state])
                self._add(topic, state.partition, start_of_new_partitions(self.config)).paused = state.paused
            else:
                self.metadata.request_update()
                if not isinstance(state.error, UnknownTopicOrPartition):
                    self.fetcher.fail(state, _deleted(state.topic))
        self._lose(lost)

    def _states_of(self, partitions: Mapping[GroupPartition, str]) -> list[TopicPartitionState]:
        assignment = self.subscriptions.assignment
        states = (assignment.get((topic, partition.partition)) for partition, topic in partitions.items())
        return [state for state in states if state is not None and state.group_partition in partitions]

    def _queue_rebalance(self, callback: CallbackName, states: list[TopicPartitionState]) -> None:
        if states:
            self._rebalances.append(Rebalance(callback, states))
            self.needs_attention = True

    def _lose(self, states: list[TopicPartitionState]) -> None:
        if states:
            self._remove(states)
            if self.membership is not None:
                self.membership.release(state.group_partition for state in states)
            self._queue_rebalance("on_lost", [state for state in states if not state.revoking])

    def _revoke(self, states: Iterable[TopicPartitionState]) -> None:
        revoked = [state for state in states if not state.revoking]
        for state in revoked:
            state.revoking = True
            self.fetcher.rewind(state)
            self.fetcher.restart(state)
        self._queue_rebalance("on_revoke", revoked)

    def _release(self, states: list[TopicPartitionState], commit: bool = True) -> None:
        """Commits and removes partitions. The group can reassign them once the commits have completed."""
        if not states:
            return
        if commit and (rewound := list(filter(self.commits.is_rewound, states))):
            error = PartitionNotOwned(
                f"The group does not follow the seek in {partition_names(rewound)}, because another member had already "
                "taken over from the committed offset. To read those records again, reset the group's offsets."
            )
            log.warning("%s", error)
            self.fetcher.report(error)
        if commit:
            self.commits.auto_commit([state for state in states if not state.committed_on_revoke], final=True)
        self._remove(states)
        if self.membership is not None and self.is_member:
            self.scheduler.spawn(self._confirm_release(self.membership, states))

    async def _confirm_release(self, membership: GroupMembership, states: list[TopicPartitionState]) -> None:
        await self.commits.flush()
        # In the meantime, the member may have lost a partition and acquired it again.
        in_use = {state.group_partition for state in self.subscriptions.assignment.values()}
        membership.release({state.group_partition for state in states} - in_use)

    # The methods of `PartitionReader`, which the membership calls between two polls

    def count_returned(self) -> int:
        """Returns the number of records that the application has received."""
        return self.collector.returned_records

    def is_task_running(self) -> bool:
        """Returns whether the asyncio task that polls the consumer is still running. Any thread may call it."""
        return self._recipient is not None and not self._recipient.has_reader_ended()

    async def hand_over(self) -> bool:
        """Releases the revoked partitions that the application has finished, and returns whether there were any.

        They stay in the assignment, and the next poll revokes them like any other.
        """
        if self.membership is None or not self._processed_revocations():
            return False
        finished = await self.commits.freeze_finished(self._processed_revocations)
        self._revoke(finished)
        self.membership.release(state.group_partition for state in finished)
        return bool(finished)

    def _processed_revocations(self) -> list[TopicPartitionState]:
        """Returns the revoked partitions of which the application has no records. A callback needs a poll first."""
        revoked = [] if self.has_callbacks else self._pending_revocations()
        return [state for state in revoked if self.subscriptions.processed_offset(state) == state.position]

    def _pending_revocations(self) -> list[TopicPartitionState]:
        return [] if self.membership is None or self.closing else self._states_of(self.membership.to_release())

    def is_blocking(self) -> bool:
        """Returns whether the consumer still reads revoked partitions, and no job holds records of them."""
        revoked = self._pending_revocations()
        return bool(revoked) and not any(map(self._stays_with_job, revoked))

    async def commit_processed(self) -> None:
        """Makes an automatic commit without the latest result, and waits for all pending commits."""
        await self.commits.commit_processed()

    # Polling

    def wakeup(self) -> None:
        """Makes the current or the next poll raise `Wakeup`. Any thread and any signal handler may call it."""
        self._wakeup_requested = self.needs_attention = True
        self._notify()

    def _raise_pending_error(self) -> None:
        """Clears `needs_attention` unless there is an error to raise."""
        self.needs_attention = False  # This comes first, because another thread may call `wakeup` now.
        error: RayQueueError | None = None
        if self._wakeup_requested:
            error = Wakeup("Consumer.wakeup() interrupted the call.")
            self._wakeup_requested = False
        elif not self._has_started:
            error = RayQueueError("The consumer has no topics. Call subscribe() or assign() first.")
        elif not self.closing and (self._fatal_error() or self.fetcher.next_error(peek=True)):
            if self.collector.end_batch():
                self.needs_attention = True  # This poll returns the rows that precede the error.
            else:
                error = self._fatal_error() or self.fetcher.next_error()
        if error is not None or self.closing:
            self.needs_attention = True
        if error is not None:
            raise copy_error(error)

    def _fatal_error(self) -> RayQueueError | None:
        return self.metadata.error or (None if self.membership is None else self.membership.error)

    def restore_undelivered(self) -> None:
        """Moves the positions back to `SubscriptionState.undelivered`. The caller must hold the lock."""
        if self.subscriptions.undelivered:
            self.scheduler.busy = True  # The recovery discards the buffers, which are ahead of the positions now.
            self.subscriptions.restore_positions()
            self.scheduler.wake()

    def _recover(self) -> None:
        self.subscriptions.restore_positions()
        self.collector.recover()
        self.fetcher.recover()
        self._request_attention()

    async def discard_latest_result(self) -> None:
        """Runs `rewind_unprocessed` as an operation."""
        self.rewind_unprocessed()

    def end_block(self, has_raised: bool, exception_at_entry: BaseException | None) -> None:
        """Notes how the consumer's `with` block has ended. The thread or the task of that block must call it.

        An exception that was being handled when the block began, as in a retry, is no failure of the block. A newer one
        is, because an `ExitStack` that is closed in an `except` block passes no exception.
        """
        active = sys.exception()
        self._block_has_failed = has_raised or (active is not None and active is not exception_at_entry)

    def is_closed_by_exception(self) -> bool:
        """Returns whether an exception has caused the calling thread's `close`, so that the latest result has failed.

        An exception is active in a `finally` or `except` block.
        """
        return sys.exception() is not None if self._block_has_failed is None else self._block_has_failed

    def rewind_unprocessed(self) -> None:
        """Moves the positions back to the records that the application may still be processing.

        The caller must run on the scheduler, or on the same event loop with the lock.
        """
        self.subscriptions.settle_prepared()
        for state in self.subscriptions.held | self.subscriptions.returned:
            offset = self.subscriptions.processed_offset(state)
            if self.subscriptions.is_assigned(state) and offset is not None and offset != state.position:
                self.fetcher.seek(state, offset)
        self.subscriptions.returned = {}
        self.subscriptions.discard_held()
        self.needs_attention |= self.has_postponed_revocation

    def holding[T](self, take: Callable[[], T | None]) -> Callable[[], T | None]:
        """Returns a function that works like `take`, and holds the records. See `SubscriptionState.held`."""

        def take_and_hold() -> T | None:
            result = take()
            self.subscriptions.hold_latest_result()
            return result

        return take_and_hold

    def end_hold(self) -> None:
        """Counts the held records as processed, because another kind of read returns records. It needs no lock."""
        self.subscriptions.held = {}
        if self.has_postponed_revocation:
            self.needs_attention = True

    def table_taker(
        self, max_records: Any, columns: Any, batch_size: Any = None, batch_format: Any = "pyarrow"
    ) -> Callable[[], Any]:
        """Checks the arguments of a call that reads tables, and returns the function that takes the next batch.

        That function returns None, a batch, or an `Unconverted` if the format is not Arrow.
        """
        if batch_size is not None and max_records is not None:
            raise ConfigError("Pass either batch_size for exact batches or max_records for a limit, not both.")
        names = self.select_columns(columns)
        converter = BatchConverter.parse(batch_format, names)
        if batch_size is not None:
            return partial(self.collector.take_batch, positive_int(batch_size, "batch_size"), names, converter)
        count = None if max_records is None else positive_int(max_records, "max_records")
        return partial(self.collector.take_table, count, names, converter)

    def select_columns(self, columns: Any) -> tuple[str, ...] | None:
        """Returns the columns for the argument of a call. They default to those of the consumer."""
        names = column_names(columns)
        if names is None:
            return self._columns
        if self._columns is None:
            return names
        # The brokers never omit the tombstone flags, so a call can add them after `UnselectedTombstone`.
        if missing := {name for name in names if name not in self._columns and name.lstrip("_") != "tombstone"}:
            raise ConfigError(
                f"The consumer was created with columns={list(self._columns)}, so it cannot return {sorted(missing)}. "
                "Add them to the consumer's columns."
            )
        return names

    def empty_table(self, columns: Any) -> pa.Table:
        """Returns a table without rows, in the schema of one of the consumer's topics. Any thread may call it."""
        columns = self.select_columns(columns)
        decoders = self.fetcher.decoders
        if (layout := self._any_layout()) is not None:
            decoder = None if decoders is None else decoders.of(layout)
            schema = layout.project(columns).schema if decoder is None else decoder.provisional_schema(columns)
            return pa.Table.from_batches([], schema)
        if decoders is not None:
            return pa.Table.from_batches(
                [], decoders.of_untyped("", b"", is_compacted=False).provisional_schema(columns)
            )
        return pa.Table.from_batches([], untyped_table_schema(columns))

    def _any_layout(self) -> TopicLayout | None:
        """Returns the columns of the first assigned topic, or else of a subscribed one, or else of an earlier one."""
        for state in list(self.subscriptions.assignment.values()):
            return state.layout
        for name in sorted(self.membership.topics if self.membership is not None else ()):
            if (info := self.metadata.topics.get(name)) is not None:
                return self.subscriptions.create_layout(info)
        return self.subscriptions.last_removed_layout

    # Iterations that end

    async def set_ends(self, stop_at: Literal["latest"] | dict[PartitionKey, int], token: object) -> None:
        """Stops each partition at its current end or at the given offset, until `clear_ends` receives the same token.

        Partitions that the group assigns later also stop at the offsets that are their ends now. A topic that is
        deleted and created again contributes no further records, because it may never reach the old offsets.

        Raises:
            UnknownTopicOrPartition: The member is waiting for a topic.
        """
        subscription = self.subscriptions.subscription
        if self.is_member and subscription is not None:
            for name in sorted(self._missing_topics):
                await self.metadata.with_default_timeout(self.metadata.topic(name, refresh=True))
            keys = list(subscription.partitions(self.metadata.topics))
        else:
            keys = sorted(self.subscriptions.assignment)
        if stop_at == "latest":
            ends = await self.metadata.with_default_timeout(self._readable_ends(keys))
        elif missing := [key for key in keys if key not in stop_at]:
            raise ConfigError(f"stop_at has no offset for the assigned partition {missing[0][0]}-{missing[0][1]}.")
        else:
            ends = dict(stop_at)
        topics = self.metadata.topics
        self._ends = {
            GroupPartition(topics[name].topic_id, number): end for (name, number), end in ends.items() if name in topics
        }
        self._ends_token = token
        for state in self.subscriptions.assignment.values():
            self.fetcher.set_end(state, self._ends.get(state.group_partition, 0))

    async def clear_ends(self, token: object) -> None:
        """Undoes `set_ends`, unless another iteration has called it since."""
        if self._ends_token is token:
            self._ends = self._ends_token = None
            for state in self.subscriptions.assignment.values():
                self.fetcher.set_end(state, None)
            self._notify()

    def all_partitions_at_end(self) -> bool:
        """Returns whether all partitions are at their ends. A member must also ask `iteration_finished`.

        An iteration calls this method after each response, so it does not check the finished partitions every time.
        Any thread may call it.
        """
        unfinished = self._unfinished
        with suppress(IndexError):  # All of them have finished, but a seek or a rebalance may have added others.
            while unfinished[0].at_end or not self.subscriptions.is_assigned(unfinished[0]):
                unfinished.popleft()
            return False
        unfinished = deque(state for state in list(self.subscriptions.assignment.values()) if not state.at_end)
        self._unfinished = unfinished
        return not unfinished

    async def iteration_finished(self) -> bool:
        """Returns whether all records up to the ends have been returned, and the group is not about to assign more."""
        if self.needs_attention or not self.all_partitions_at_end():
            return False
        if self.membership is not None and self.is_member:
            # A member receives no further partitions while it keeps a revoked one, which it does until its job ends.
            keeps_revoked = any(map(self._stays_with_job, self._pending_revocations()))
            if not (keeps_revoked or self.membership.is_settled()):
                return False
        if has_short_batch := self.collector.end_batch():
            self._notify()
        return not has_short_batch

    # Positions

    async def seek(self, partitions: list[TopicPartition] | None, start: int | str) -> None:
        """Moves the given partitions, or all of them, to an offset, "earliest" or "latest"."""
        states = self.subscriptions.select(partitions)
        for state in states:
            self._move(state, start)
        await self._resolve_resets(states)

    async def seek_to_committed(self) -> None:
        """Moves all partitions back to the group's offsets, which are looked up in the background."""
        self.commits.require_group("seek_to_committed")
        states = self.subscriptions.select(None)
        self.subscriptions.undelivered = {}
        self.subscriptions.returned = {}
        self.subscriptions.discard_held()
        self.needs_attention |= self.has_postponed_revocation
        self.fetcher.has_lost_results = False
        for state in states:
            self._move(state, COMMITTED)
            state.stored = None
        self._group_start.look_up(states)

    def _move(self, state: TopicPartitionState, start: int | str) -> None:
        """Seeks at the user's request. The stored offset must not cover records that will be read again."""
        self.fetcher.seek(state, start)
        state.has_sought = start != COMMITTED
        self._notify()  # The buffer can already have the records, and then no response wakes a waiting poll.
        state.committed_on_revoke = state.has_new_results = self.fetcher.has_lost_results = False
        if start == "earliest":
            state.stored = None
        elif isinstance(start, int) and state.stored is not None and state.stored.offset > start:
            state.stored = state.offset_to_commit(start)

    async def set_paused(self, partitions: list[TopicPartition] | None, paused: bool) -> None:
        """Pauses or resumes the given partitions, or all of them."""
        self.set_paused_now(partitions, paused)

    def set_paused_now(self, partitions: list[TopicPartition] | None, paused: bool) -> None:
        """Works like `set_paused`, for a caller that runs on the same event loop as the scheduler."""
        assignment = self.subscriptions.assignment
        # A partition that has moved to another member must not keep the others paused, so its error comes last.
        assigned = partitions and [one for one in partitions if (one.topic, one.partition) in assignment]
        for state in self.subscriptions.select(partitions if paused else assigned):
            if state.paused != paused:
                self.fetcher.set_paused(state, paused)
        self._notify()
        self.subscriptions.select(partitions)  # This raises for a partition that is not assigned.

    def paused(self) -> list[TopicPartition]:
        """Returns the paused partitions. Any thread may call this method."""
        return [TopicPartition(*key) for key, state in sorted(self.subscriptions.assignment.items()) if state.paused]

    async def _resolve_resets(self, states: Iterable[TopicPartitionState]) -> None:
        """Waits for the positions that depend on the end of the log, so that they are the ends as of this call.

        With a group, it also waits briefly for the start of the log, because a commit leaves out a partition that has
        no position. If the cluster is unavailable, the lookups continue in the background.
        """
        states = list(states)
        may_be_latest = ("latest", COMMITTED) if self.config.auto_offset_reset == "latest" else ("latest",)
        await self._wait_for_resets(states, may_be_latest, self.metadata.network.request_timeout)
        if self.membership is not None:
            await self._wait_for_resets(states, ("earliest",), SLOW_RESPONSE_S)

    async def _wait_for_resets(
        self, states: list[TopicPartitionState], resets: tuple[str, ...], timeout: float
    ) -> None:
        if waiting := [state for state in states if state.reset in resets]:
            task = self.scheduler.spawn(self._wait_for_positions(waiting))
            try:
                await self.scheduler.wait(task, timeout)
            finally:
                task.cancel()

    async def _wait_for_positions(self, states: list[TopicPartitionState]) -> None:
        for state in states:
            while state.position is None and self.subscriptions.is_assigned(state):
                if state.error or self._fatal_error():
                    break
                self._progress = self._progress or Future()
                await self._progress

    async def position(self, partition: TopicPartition) -> int:
        """Returns the position of an assigned partition, after looking it up if necessary."""
        state = self.subscriptions.get(partition)
        self._group_start.look_up([state])
        await self._wait_for_positions([state])
        if state.position is None:
            raise copy_error(state.error or self._fatal_error() or PartitionNotOwned(f"{state} is no longer assigned."))
        return state.position

    async def watermarks(self, partition: TopicPartition) -> Watermarks:
        """Returns the log start offset and the high watermark of any partition."""
        queries = [
            PartitionQuery(partition.topic, partition.partition, timestamp)
            for timestamp in (EARLIEST_TIMESTAMP, LATEST_TIMESTAMP)
        ]
        low, high = await self.metadata.list_offsets(queries, self.config.read_committed)
        return Watermarks(low.offset, high.offset)

    async def offsets_for_times(self, times: list[tuple[TopicPartition, int]], as_dict: bool) -> Any:
        """Returns the result of `Consumer.offsets_for_times` for the output of `parse_times`."""
        results = await self.metadata.list_offsets(
            [PartitionQuery(partition.topic, partition.partition, time) for partition, time in times],
            self.config.read_committed,
        )
        found = [(partition, result) for (partition, _), result in zip(times, results, strict=True)]
        if as_dict:
            return {
                TopicPartition(*partition): OffsetAndTimestamp(one.offset, one.timestamp) if one.offset >= 0 else None
                for partition, one in found
            }
        return [
            TopicPartition(partition.topic, partition.partition, one.offset if one.offset >= 0 else OFFSET_END)
            for partition, one in found
        ]

    async def lag(self) -> dict[TopicPartition, int]:
        """Returns the number of records between the position and the readable end of each partition."""
        keys = sorted(self.subscriptions.assignment)
        read_committed = self.config.read_committed
        ends = await self.metadata.list_offsets(
            [PartitionQuery(*key, LATEST_TIMESTAMP) for key in keys], read_committed
        )
        lags = {}
        queries = []
        for key, end in zip(keys, ends, strict=True):
            position = await self.position(TopicPartition(*key))
            lags[TopicPartition(*key)] = max(0, end.offset - position)
            if position < end.offset and position <= end.last_marker_offset:
                queries.append(PartitionQuery(*key, (position, end.offset, read_committed)))
        results = await self.metadata.query_leaders(queries, self.metadata.count_skipped)
        for query, skipped in zip(queries, results, strict=True):
            lags[TopicPartition(query.topic, query.partition)] -= skipped.count
        return lags

    async def _readable_ends(self, keys: list[PartitionKey]) -> dict[PartitionKey, int]:
        queries = [PartitionQuery(*key, LATEST_TIMESTAMP) for key in keys]
        results = await self.metadata.list_offsets(queries, self.config.read_committed)
        return {key: result.offset for key, result in zip(keys, results, strict=True)}

    def _describe_lag(self) -> str:
        states = self.subscriptions.assignment.values()
        lag = sum(max(0, state.readable_end - state.position) for state in states if state.position is not None)
        return f"the lag is {lag} records in {len(states)} partitions"

    # Transactions of the application

    def group_metadata(self) -> ConsumerGroupMetadata:
        """Returns the result of `Consumer.consumer_group_metadata`. The caller must hold the lock."""
        membership = self.commits.require_group("consumer_group_metadata")
        if self.config.enable_auto_commit:
            raise ConfigError(
                "A consumer whose offsets belong to transactions needs enable.auto.commit=False. It would otherwise "
                "also commit the records of an aborted transaction."
            )
        commit = self.commits.prepare(None)
        self.fetcher.mark_results_reported()
        return ConsumerGroupMetadata(
            group_id=membership.group_id,
            member_id="" if commit.epoch is None else membership.member_id,
            member_epoch=-1 if commit.epoch is None else commit.epoch,
            positions=[public_offset(topic, offset) for topic, offset in commit.offsets],
            topic_ids={key: state.topic_id for key, state in self.subscriptions.assignment.items()},
            has_lost_records=self.fetcher.has_lost_results,
            handed_over=commit.handed_over,
        )

    def report_failure(self, error: BaseException) -> None:
        """Records that the returned records could not be processed. The status reports a failure that lasts."""
        if self.membership is not None:
            self.membership.progress.on_failure(summary(error), self.scheduler.now())

    def report_success(self, positions: Sequence[TopicPartition]) -> None:
        """Records that the records before these positions have been processed and committed."""
        if self.membership is not None:
            self.membership.progress.on_success(frozenset((tp.topic, tp.partition, tp.offset) for tp in positions))
        self.commits.record_committed(positions)

    # Closing

    def begin_close(self) -> bool:
        """Ends all polls, and returns False if the consumer was already closing. Any thread may call it."""
        was_closing = self.closing
        self.closing = True
        self.needs_attention = True
        self._notify()
        return not was_closing

    async def close(self, timeout: float | None, commit: bool) -> None:
        """Commits, leaves the group and stops the client. It stops after `timeout` seconds in any case."""
        try:
            self.fetcher.report_mapped_reads()
            await self.scheduler.wait(self.scheduler.spawn(self._finish_reading(commit)), timeout)
        finally:
            self.scheduler.stop()

    async def _finish_reading(self, commit: bool) -> None:
        await self.unsubscribe(commit)
        if commit:
            await self.commits.commit_released_held()

    async def close_abandoned(self) -> None:
        """Closes a consumer that was garbage collected or is still open at exit. Its latest result is not committed."""
        self.begin_close()
        if self.subscriptions.held or self.subscriptions.released_held:
            log.warning(
                "The consumer was not closed, so group %r will read the batches of its job again. Use a `with` block, "
                "or call close() or commit() when the job has succeeded.",
                self.config.group_id,
            )
        self.rewind_unprocessed()
        await self.close(ABANDONED_CLOSE_TIMEOUT_S, commit=True)


def _deleted(topic: str) -> UnknownTopicOrPartition:
    return UnknownTopicOrPartition(f"Topic {topic!r} was deleted. Unsubscribe from it, or create it again.")


# The arguments of the public methods. These functions raise `ConfigError` for invalid values.


def parse_callbacks(**callbacks: RebalanceCallback | None) -> dict[str, RebalanceCallback | None]:
    """Returns the rebalance callbacks by name. `on_lost` defaults to `on_revoke`."""
    for name, callback in callbacks.items():
        if callback is not None and not callable(callback):
            raise ConfigError(f"{name} must be a function that takes (consumer, partitions), not {callback!r}.")
    return callbacks | {"on_lost": callbacks["on_lost"] or callbacks["on_revoke"]}


def parse_partitions(arguments: tuple[Any, ...]) -> list[TopicPartition] | None:
    """Returns partitions that were given individually or in lists. No arguments mean all partitions."""
    return [partition for argument in arguments for partition in topic_partitions(argument)] if arguments else None


def parse_seek(partition: Any, offset: int | None) -> tuple[list[TopicPartition], int | str]:
    """Returns the arguments for `ConsumerCore.seek`."""
    target = topic_partition(partition)
    start = requested_offset(target if offset is None else TopicPartition(target.topic, target.partition, offset))
    if start is None:
        raise ConfigError(f"seek() requires an offset, as in seek({target!r}, offset).")
    return [target], start


def parse_stop_at(stop_at: Any, allow_offsets: bool) -> Literal["latest"] | dict[PartitionKey, int] | None:
    """Returns the argument for `ConsumerCore.set_ends`, or None for an iteration that does not end."""
    if allow_offsets and isinstance(stop_at, Mapping):
        ends = {partition_key(partition): as_int64(offset) for partition, offset in stop_at.items()}
        return {key: offset for key, offset in ends.items() if offset is not None}
    if stop_at is None:
        return None
    if isinstance(stop_at, str) and canonical_position(stop_at) == "latest":
        return "latest"
    raise ConfigError(
        f"stop_at must be None or 'latest', not {quoted(stop_at)}. iter_batches() also accepts a dict from partition "
        "to offset."
    )


def parse_times(times: PartitionMap[int | datetime] | Sequence[TopicPartition]) -> list[tuple[TopicPartition, int]]:
    """Returns each partition of `offsets_for_times` with its time in milliseconds since the epoch."""
    if isinstance(times, Mapping):
        return [(topic_partition(partition), timestamp_ms(time)) for partition, time in times.items()]
    pairs = [(partition, timestamp_ms(partition.offset)) for partition in topic_partitions(times)]
    for partition, milliseconds in pairs:
        if milliseconds < 0:  # A missing offset and the special offsets are negative too.
            raise ConfigError(f"The offset of {partition!r} is not a time. Pass a dict for a time before 1970.")
    return pairs


def parse_offsets(message: Message | None, offsets: Any) -> list[tuple[str, CommittedOffset]] | None:
    """Returns the topic names and offsets for `commit` or `store_offsets`, or None if neither argument was given."""
    if message is not None:
        if offsets is not None:
            raise ConfigError("Pass either a message or offsets, not both.")
        if not isinstance(message, Message):
            raise ConfigError(f"Expected a Message, not {message!r}. Pass offsets with the keyword `offsets`.")
        offset = CommittedOffset(topic_id_of(message), message.partition, message.offset + 1, message.leader_epoch)
        return [(message.topic, offset)]
    if offsets is None:
        return None
    if isinstance(offsets, Mapping):
        offsets = [TopicPartition(*partition_key(partition), offset) for partition, offset in offsets.items()]
    return [(partition.topic, _committed_offset(partition)) for partition in topic_partitions(offsets)]


def _committed_offset(partition: TopicPartition) -> CommittedOffset:
    offset = requested_offset(partition)
    if not isinstance(offset, int):
        raise ConfigError(f"The offset to commit must be that of the next record to read, not {partition.offset!r}.")
    epoch = as_int64(-1 if partition.leader_epoch is None else partition.leader_epoch)
    if epoch is None:
        raise ConfigError(f"leader_epoch must be an integer, not {partition.leader_epoch!r}.")
    return CommittedOffset(b"", partition.partition, offset, epoch, check_text(partition.metadata or "", "metadata"))
