"""The topics that a consumer has subscribed to, the partitions that it reads, and its position in each of them."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from operator import length_hint
from typing import Any, NamedTuple

from rayqueue.client.consumer.fetch_buffer import FetchBuffer
from rayqueue.client.consumer.message import Message
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.protocol.controller import Endpoint, TopicInfo
from rayqueue.common.protocol.groups import CommittedOffset, GroupPartition
from rayqueue.errors import ConfigError, RayQueueError, UnknownTopicOrPartition
from rayqueue.types import TopicPartition

# The reset strategy of a partition that starts at the group's committed offset.
COMMITTED = "committed"

PartitionKey = tuple[str, int]

NO_MESSAGES: Iterator[Message] = iter(())


class Subscription:
    """Topic names and regular expressions. A regular expression is matched at the start of a topic's name.

    Args:
        topics: Names, patterns that start with `^`, and compiled patterns.
        exclude_internal: Whether patterns skip internal topics, such as `__consumer_offsets`.

    Raises:
        ConfigError: The list is empty, or an item is neither a name nor a valid pattern.
    """

    def __init__(self, topics: Iterable[str | re.Pattern[str]], exclude_internal: bool) -> None:
        self.names: list[str] = []
        self.patterns: list[re.Pattern[str]] = []
        self._excluded = INTERNAL_TOPICS if exclude_internal else frozenset()
        for topic in topics:
            if isinstance(topic, re.Pattern):
                self.patterns.append(topic)
            elif not isinstance(topic, str) or not topic:
                raise ConfigError(f"A topic must be a name or a '^pattern', not {topic!r}.")
            elif topic.startswith("^"):
                try:
                    self.patterns.append(re.compile(topic))
                except re.error as error:
                    raise ConfigError(f"{topic!r} is not a regular expression: {error}") from None
            else:
                self.names.append(topic)
        self.names = list(dict.fromkeys(self.names))
        if not self.names and not self.patterns:
            raise ConfigError("subscribe() requires at least one topic. To end a subscription, call unsubscribe().")

    def expressions(self) -> list[str]:
        """Returns the names and the text of the patterns."""
        return [*self.names, *(pattern.pattern for pattern in self.patterns)]

    def needed_metadata(self) -> list[str] | None:
        """Returns the topics whose metadata the subscription needs, or None for all topics."""
        return None if self.patterns else self.names

    def pattern_matches(self, names: Iterable[str]) -> dict[str, list[str]]:
        """Returns the matching topic names for the text of each pattern."""
        candidates = [name for name in names if name not in self._excluded]
        return {pattern.pattern: list(filter(pattern.match, candidates)) for pattern in self.patterns}

    def partitions(self, topics: dict[str, TopicInfo]) -> dict[PartitionKey, TopicInfo]:
        """Returns all existing partitions of the subscribed topics, in sorted order."""
        names = {*self.names, *(name for matches in self.pattern_matches(topics).values() for name in matches)}
        return {
            (name, number): topics[name]
            for name in sorted(names & topics.keys())
            for number in range(len(topics[name].partitions))
        }


class HeldRange(NamedTuple):
    """The held records of a partition that the application has given up, from `first` up to the offset to commit."""

    topic: str
    first: int
    end: CommittedOffset


class TopicPartitionState:
    """The state of one assigned partition. A recreated topic gets new states, because its id differs.

    Attributes:
        buffer: The batches that have been fetched.
        prepared: The messages or batches of this partition that the next reads return, or None.
        reset: How to find the position: `COMMITTED` or a value of `auto.offset.reset`. None if there is a position.
        consumed_epoch: The leader epoch of the last returned record, or -1 after a seek.
        end: The offset at which the current iteration stops, or None.
        paused: Whether the user has paused the partition.
        awaits_schema: Whether the next batch needs a schema that the metadata or the registry has yet to provide.
        revoking: Whether the partition is being given up. The consumer returns no more of its records.
        error: The error that every poll raises until the user seeks.

        stored: The offset from `store_offsets`, or None.
        committed: The offset that is known to be committed, or None while a commit is pending or after it has failed.
        last_commit: The latest commit that was queued.
        explicit_commit: The offset of the user's latest commit, or None after a seek. Automatic commits never go below
            it.
        committed_on_revoke: Whether `on_revoke` has committed the final offset.
        unfinished_job: What a job had read when this consumer last gave up the partition, or None.
        chosen_start: The offset that a reset to the end or to a time has found for the group, or None.
        first_read: The position from which the consumer first returned records of the partition, or None.
        has_sought: Whether the user has chosen the position.
        has_new_results: Whether it has returned records since the last `consumer_group_metadata` or seek.

        leader_epoch: The newest leader epoch that the consumer has seen, or -1. Older leaders may lack records that
            it has already returned, so it does not read from them (KIP-320).
        readable_end: The latest high watermark from the replica, or its last stable offset for `read_committed`, or -1.
        log_start: The latest log start offset from the replica, or -1.
        lookup: The leader that is looking up the position, in a tuple that identifies the request, or None.
        unmappable_epoch: The leader epoch in which mapping has failed, or -1.
        verifying: Whether the leader is checking a batch that arrived corrupt.
        verified_offset: The offset of the last batch that the leader has found valid, or None.
    """

    def __init__(self, layout: TopicLayout, partition: int, check_crcs: bool) -> None:
        self.layout = layout
        self.topic = layout.topic
        self.topic_id = layout.topic_id
        self.partition = partition
        self.key = (self.topic, partition)

        self.buffer = FetchBuffer(check_crcs)
        self.prepared: PreparedResults | None = None
        self.reset: str | None = None
        self.consumed_epoch = -1
        self.end: int | None = None
        self.paused = False
        self.awaits_schema = False
        self.revoking = False
        self.error: RayQueueError | None = None

        self.stored: CommittedOffset | None = None
        self.committed: int | None = None
        self.last_commit: CommittedOffset | None = None
        self.explicit_commit: int | None = None
        self.committed_on_revoke = False
        self.unfinished_job: HeldRange | None = None
        self.chosen_start: int | None = None
        self.first_read: int | None = None
        self.has_sought = False
        self.has_new_results = False

        self.leader_epoch = -1
        self.readable_end = -1
        self.log_start = -1
        self.lookup: tuple[Endpoint] | None = None
        self.unmappable_epoch = -1
        self.verifying = False
        self.verified_offset: int | None = None

    def __repr__(self) -> str:
        return f"{self.topic}-{self.partition}"

    @property
    def position(self) -> int | None:
        """The offset of the next record to return, or None until `reset` has been resolved. Any thread may read it."""
        prepared = self.prepared
        return self.buffer.position if prepared is None else prepared.position

    @property
    def group_partition(self) -> GroupPartition:
        return GroupPartition(self.topic_id, self.partition)

    @property
    def at_end(self) -> bool:
        """Whether all records of the current iteration have been returned, or wait for an exact batch."""
        return self.end is not None and self.buffer.next_offset >= self.end

    def offset_to_commit(self, offset: int) -> CommittedOffset:
        return CommittedOffset(self.topic_id, self.partition, offset, self.consumed_epoch)


def partition_names(states: list[TopicPartitionState]) -> str:
    """Returns the names of the first ten partitions, for a log line."""
    return ", ".join(map(str, states[:10]))


class PreparedResults:
    """Messages or batches of one partition that the application receives one at a time.

    Taking a result from the iterator is the only step that returning it needs. The position follows from the number of
    results that remain. For example, with the offsets 4, 5 and 9 and two remaining messages, the position is 5.

    Args:
        state: The partition.
        queue: The results. Each leaves the queue when it is taken, so the application decides how long it lives.
        offsets: The offset of each record.
        size: The number of records in each result.

    Attributes:
        results: The iterator. It runs no Python code, so it is safe in any thread.
        layout: The layout that the partition had when the results were prepared.
    """

    def __init__(self, state: TopicPartitionState, queue: deque[Any], offsets: Sequence[int], size: int) -> None:
        self.state = state
        self.layout = state.layout
        self.offsets = offsets
        self.size = size
        self._queue = queue
        self._turns = repeat(queue, len(offsets) // size)
        self._withdrawn: list[object] = []
        self.results: Iterator[Any] = map(deque.popleft, self._turns)

    @property
    def remaining(self) -> int:
        """The number of results that the iterator will yield."""
        return length_hint(self._turns)

    @property
    def returned_count(self) -> int:
        """The number of records that the application has taken."""
        return len(self.offsets) - self.size * (length_hint(self._turns) or len(self._withdrawn))

    @property
    def position(self) -> int:
        """The offset after the last record that the application has taken."""
        count = self.returned_count
        return int(self.offsets[count - 1]) + 1 if count else int(self.offsets[0])

    @property
    def latest_offset(self) -> int:
        """The first offset of the last result that the application has taken."""
        return int(self.offsets[max(0, self.returned_count - self.size)])

    def count_as_taken(self) -> None:
        """Moves the position past a result that the application receives directly, and that is not in the queue."""
        next(self._turns)

    def withdraw(self) -> None:
        """Ends the iterator. This is one step for other threads and for signal handlers, and keeps the position."""
        self._withdrawn.extend(self._turns)
        self._queue.clear()  # A batch would keep its mapped segment on the disk.


class SubscriptionState:
    """The subscription, the assigned partitions, and the records that the application may still be processing.

    Records count as processed when the application asks for more or commits them. A pause, a seek or the end of a loop
    does not change that. The exception is a loop over batches that has an end, because a job typically collects those
    batches before it processes any. Its records are *held*. They count as processed only when the application commits
    them, closes the consumer without an exception, or receives records from another kind of read.

    Attributes:
        subscription: The subscription, or None if there is none or the partitions are assigned manually.
        assignment: The assigned partitions.
        returned: For each partition in the result of the latest poll, the offset of its first record. Every poll
            starts with a new, empty dict.
        held: For each partition, the offset of the first held record.
        released_held: The held records of the partitions that the application has given up, such as with `assign`.
        undelivered: The first offsets of a result that did not reach the application, until they have been restored.
        create_layout: Returns the columns of a topic. See `ConsumerOptions`.
        last_removed_layout: The columns of the partition that was removed last, or None.
    """

    def __init__(self, create_layout: Callable[..., TopicLayout], check_crcs: bool) -> None:
        self.create_layout = create_layout
        self._check_crcs = check_crcs
        self._prepared: PreparedResults | None = None
        self.last_removed_layout: TopicLayout | None = None
        self.subscription: Subscription | None = None
        self.assignment: dict[PartitionKey, TopicPartitionState] = {}
        self.returned: dict[TopicPartitionState, int] = {}
        self.held: dict[TopicPartitionState, int] = {}
        self.released_held: dict[GroupPartition, HeldRange] = {}
        self.undelivered: dict[TopicPartitionState, int] = {}
        self._commits_of_result: tuple[object, dict[TopicPartitionState, int]] = (None, {})
        self._layouts: dict[str, TopicLayout] = {}
        self._fixed_versions: dict[bytes, int | None] = {}

    def fix_schema_version(self, topic_id: bytes, version: int | None) -> None:
        """Makes the partitions that are added from now on return their records in one version, or the current one."""
        if self._fixed_versions.get(topic_id) != version:
            self._fixed_versions[topic_id] = version
            self._layouts = {}

    def _create_layout(self, topic: TopicInfo) -> TopicLayout:
        return self.create_layout(topic, schema_version=self._fixed_versions.get(topic.topic_id))

    def add(self, topic: TopicInfo, partition: int) -> TopicPartitionState:
        """Adds a partition that has no position yet."""
        layout = self._layouts.get(topic.name)
        if layout is None or layout.topic_id != topic.topic_id:
            layout = self._layouts[topic.name] = self._create_layout(topic)
        state = self.assignment[topic.name, partition] = TopicPartitionState(layout, partition, self._check_crcs)
        state.unfinished_job = self.released_held.pop(state.group_partition, None)
        return state

    def update_schemas(self, topics: Mapping[str, TopicInfo]) -> None:
        """Gives the assigned partitions new layouts if the metadata has a newer version of their topic's schema."""
        for name, layout in list(self._layouts.items()):
            topic = topics.get(name)
            if topic is not None and topic.topic_id == layout.topic_id and topic.schema.version > layout.schemas.latest:
                self._layouts[name] = self._create_layout(topic)
                for state in self.assignment.values():
                    if state.layout is layout:
                        state.layout = self._layouts[name]

    def remove(self, states: Iterable[TopicPartitionState]) -> None:
        for state in states:
            del self.assignment[state.key]
            self.held.pop(state, None)
            self.last_removed_layout = state.layout
        topics = {topic for topic, _ in self.assignment}
        self._layouts = {name: layout for name, layout in self._layouts.items() if name in topics}

    def is_assigned(self, state: TopicPartitionState) -> bool:
        return self.assignment.get(state.key) is state

    def get(self, partition: TopicPartition) -> TopicPartitionState:
        """Returns an assigned partition, or raises `UnknownTopicOrPartition`."""
        state = self.assignment.get((partition.topic, partition.partition))
        if state is None:
            raise UnknownTopicOrPartition(
                f"{partition.topic}-{partition.partition} is not assigned to this consumer. Assign it, or subscribe "
                "and poll first. In a group, a poll can move a partition to another member, so call assignment() again."
            )
        return state

    def select(self, partitions: Iterable[TopicPartition] | None) -> list[TopicPartitionState]:
        """Returns the given assigned partitions, or all of them in sorted order."""
        if partitions is None:
            return [self.assignment[key] for key in sorted(self.assignment)]
        return [self.get(partition) for partition in partitions]

    def prepare(
        self, state: TopicPartitionState, queue: deque[Any], offsets: Sequence[int], size: int = 1
    ) -> PreparedResults:
        """Lets a partition's position follow some messages or batches, until `settle_prepared` is called."""
        prepared = self._prepared = state.prepared = PreparedResults(state, queue, offsets, size)
        return prepared

    def settle_prepared(self) -> None:
        """Withdraws the prepared results that remain, and moves their buffer past the others.

        This must precede every change that affects the records which a partition may return.
        """
        prepared = self._prepared
        if prepared is not None:
            prepared.withdraw()
            returned = self.returned  # The caller's thread replaces the dict without the lock.
            if prepared.state in returned:
                # A loop takes messages without a poll. Its latest result is the last of them.
                returned[prepared.state] = max(returned[prepared.state], prepared.latest_offset)
            prepared.state.buffer.advance(prepared.position)
            prepared.state.prepared = self._prepared = None

    def restore_positions(self) -> None:
        """Moves the positions back to `undelivered`. The buffers are invalid until `Fetcher.recover` has run."""
        self.settle_prepared()
        for state, offset in self.undelivered.items():
            state.buffer.restore_position(offset)
        self.undelivered = {}

    def record_explicit_commit(self, state: TopicPartitionState, offset: int, result: object) -> None:
        """Notes that the user has committed `offset` while `result` was the value of `returned`."""
        state.explicit_commit = offset
        held = self.held  # The caller's thread replaces the dict without the lock.
        if state in held and offset < (state.position or 0):
            held[state] = offset
        else:  # The position can then pass a transaction's marker, which must not count as a held record.
            held.pop(state, None)
        if result is self.returned:
            if self._commits_of_result[0] is not result:
                self._commits_of_result = result, {}
            self._commits_of_result[1][state] = offset

    def hold_latest_result(self) -> None:
        """Adds the records of the latest result to the held ones."""
        held = self.held
        for state, first in self.returned.items():
            held[state] = min(first, held.get(state, first))

    def discard_held(self) -> None:
        """Forgets the held records, which the group will read again."""
        self.held = {}
        self.released_held = {}

    def has_held_records(self, state: TopicPartitionState) -> bool:
        position = state.position
        return position is not None and self.held.get(state, position) < position

    def processed_offset(self, state: TopicPartitionState) -> int | None:
        """Returns the position without the held records, and without the uncommitted ones of the latest result."""
        self.settle_prepared()
        if state.position is None:
            return None
        processed = min(state.position, self.held.get(state, state.position))
        if (first := self.returned.get(state)) is None:
            return processed
        result, commits = self._commits_of_result
        committed = commits.get(state, first) if result is self.returned else first
        return min(processed, max(first, committed))
