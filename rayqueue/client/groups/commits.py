"""The part of a consumer that is about what its group has committed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from concurrent.futures import Future
from typing import Any, Literal, overload

from rayqueue.client.arguments import (
    PartitionLike,
    as_int64,
    check_text,
    is_single_partition,
    requested_offset,
    timeout_seconds,
    topic_partition,
    topic_partitions,
)
from rayqueue.client.consumer.core.cursor import Cursor
from rayqueue.client.consumer.positions import Positions
from rayqueue.client.groups.auto_commit import offset_of
from rayqueue.client.groups.membership import Membership
from rayqueue.errors import ConfigError, PartitionNotOwned
from rayqueue.message import Message
from rayqueue.protocol.groups import CommittedOffset, GroupPartition
from rayqueue.types import TopicPartition

_NO_GROUP = "Set group_id, or store the result of position() yourself and pass it to assign() after a restart."


_Wanted = list[tuple[str, CommittedOffset]]  # with the topics' names


class Commits(Positions):
    """Committed offsets of the partitions that a consumer reads."""

    _membership: Membership | None

    @overload
    def commit(
        self, message: Message | None = None, offsets: Any = None, asynchronous: Literal[False] = False
    ) -> list[TopicPartition]: ...

    @overload
    def commit(
        self, message: Message | None = None, offsets: Any = None, *, asynchronous: Literal[True]
    ) -> Future[None]: ...

    def commit(
        self, message: Message | None = None, offsets: Any = None, asynchronous: bool = False
    ) -> list[TopicPartition] | Future[None]:
        """Commits offsets for the group. Without arguments, it commits the current positions.

        A committed offset is the offset of the next record to read. Commits take effect in the order of the calls. If
        the group coordinator is unavailable, the call retries for up to `request.timeout.ms`.

        Args:
            message: Commits the offset after this message, for its partition only.
            offsets: A dict from partition to offset, or a list of `TopicPartition` objects with offsets and optional
                `metadata`.
            asynchronous: Whether to return without waiting. The consumer still waits for the commit before it closes or
                gives up the partition.

        Returns:
            The committed offsets. With `asynchronous=True`, a `concurrent.futures.Future` that raises any error.

        Raises:
            ConfigError: The consumer has no `group.id`, or both `message` and `offsets` were given.
            PartitionNotOwned: A partition is no longer assigned to this member. Its new owner reads the uncommitted
                records again.
            UnknownMember: The consumer was removed from the group. The next `poll` rejoins it.
            GroupCoordinatorNotAvailable: The group had no coordinator until the timeout. You can retry.
            BrokerNotAvailable: No broker could be reached until the timeout. You can retry.
            RequestTimeout: The coordinator did not respond in time. You can retry.
        """
        membership = self._of_group("commit")
        with self._guard:
            wanted, foreign = self._split(self._wanted(message, offsets), membership.subscribed)
            self._reader.last.committed({(topic, one.partition): one.offset for topic, one in wanted})
            if asynchronous:
                future = membership.committer.commit_later([offset for _, offset in wanted])
                return _failed(foreign) if foreign else future
            membership.committer.commit([offset for _, offset in wanted])
            if foreign:
                raise PartitionNotOwned(foreign)
            return [
                TopicPartition(topic, o.partition, o.offset, o.metadata or None, _epoch(o.leader_epoch))
                for topic, o in wanted
            ]

    @overload
    def committed(self, partitions: PartitionLike, timeout: float | None = None) -> int | None: ...

    @overload
    def committed(
        self, partitions: Iterable[PartitionLike] | None = None, timeout: float | None = None
    ) -> list[TopicPartition]: ...

    def committed(
        self, partitions: Iterable[PartitionLike] | PartitionLike | None = None, timeout: float | None = None
    ) -> Any:
        """Returns the group's committed offsets.

        Args:
            partitions: One partition or a list of partitions. The default is the current assignment.
            timeout: The maximum time to wait, in seconds. The default is `request.timeout.ms`.

        Returns:
            For one partition, its offset. Otherwise a list of `TopicPartition` objects with `offset`, `metadata` and
                `leader_epoch`. The offset is `None` if the group has not committed one.

        Raises:
            ConfigError: The consumer has no `group.id`.
            UnknownTopicOrPartition: A topic does not exist.
            RayQueueError: The group coordinator could not be reached in time. The error is `retriable`.
        """
        membership = self._of_group("committed")
        with self._guard:
            asked = topic_partitions(sorted(self._engine.machine.cursors) if partitions is None else partitions)
            questions = [GroupPartition(self._topic_id(tp.topic), tp.partition) for tp in asked]
            answers = membership.committer.committed(questions, timeout_seconds(timeout)) if questions else []
            found = [
                TopicPartition(
                    tp.topic,
                    tp.partition,
                    answer.offset if answer.offset >= 0 else None,
                    answer.metadata or None,
                    _epoch(answer.leader_epoch),
                )
                for tp, answer in zip(asked, answers, strict=True)
            ]
            return found[0].offset if partitions is not None and is_single_partition(partitions) else found

    def _split(self, wanted: _Wanted, member: bool) -> tuple[_Wanted, str]:
        """Splits `wanted` into what we may commit, and an error text for the rest: a member commits only for what it
        reads.

        The coordinator alone would miss one case: the partition went to another member, was read there, and came back
        to this member, whose reader has not been told yet.
        """
        cursors = self._engine.machine.cursors
        if not member:
            return wanted, ""
        held = [one for one in wanted if (one[0], one[1].partition) in cursors]
        foreign = [f"{topic}-{o.partition}" for topic, o in wanted if (topic, o.partition) not in cursors]
        if not foreign:
            return held, ""
        names = ", ".join(foreign[:10])
        return (
            held,
            f"{names} is not, or not any more, read by this member of the group: its offset is for others to commit",
        )

    def _of_group(self, what: str) -> Membership:
        if self._membership is None:
            raise ConfigError(f"{what}() requires a consumer group. {_NO_GROUP}")
        return self._membership

    def _wanted(self, message: Message | None, offsets: Any) -> _Wanted:
        if message is not None and offsets is not None:
            raise ConfigError("commit() takes either a message or offsets, not both.")
        if message is not None:
            if not isinstance(message, Message):
                raise ConfigError(
                    f"commit() expected a Message, not {message!r}. To commit offsets, call commit(offsets=...)."
                )
            topic_id = self._topic_id(message.topic)
            return [
                (
                    message.topic,
                    CommittedOffset(topic_id, message.partition, message.offset + 1, message.leader_epoch),
                )
            ]
        if offsets is not None:
            return [self._given(tp) for tp in _partitions(offsets)]
        cursors: list[Cursor] = [c for _, c in sorted(self._engine.machine.cursors.items()) if c.position is not None]
        return [(cursor.topic, offset_of(cursor)) for cursor in cursors]

    def _given(self, tp: TopicPartition) -> tuple[str, CommittedOffset]:
        offset = requested_offset(tp)
        if not isinstance(offset, int):
            raise ConfigError(f"The offset to commit must be that of the next record to read, not {tp.offset!r}.")
        epoch = as_int64(-1 if tp.leader_epoch is None else tp.leader_epoch)
        if epoch is None:
            raise ConfigError(f"leader_epoch must be an integer, not {tp.leader_epoch!r}.")
        metadata = check_text(tp.metadata or "", "metadata")
        return tp.topic, CommittedOffset(self._topic_id(tp.topic), tp.partition, offset, epoch, metadata)

    def _topic_id(self, topic: str) -> bytes:
        info = self._engine.machine.leaders.topics.get(topic) or self._engine.client.topic(topic)
        return info.topic_id


def _partitions(offsets: Any) -> list[TopicPartition]:
    if isinstance(offsets, Mapping):
        named = [(topic_partition(tp), offset) for tp, offset in offsets.items()]
        return [TopicPartition(tp.topic, tp.partition, offset) for tp, offset in named]
    return topic_partitions(offsets)


def _failed(text: str) -> Future[None]:
    future: Future[None] = Future()
    future.set_exception(PartitionNotOwned(text))
    return future


def _epoch(leader_epoch: int) -> int | None:
    return leader_epoch if leader_epoch >= 0 else None
