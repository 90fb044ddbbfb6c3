"""The admin client's operations on queues and dead letters, with their arguments and results."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from numbers import Real
from operator import itemgetter
from typing import Any, NamedTuple

import msgspec

from rayqueue.client.admin.core import AdminCore, check_results
from rayqueue.client.admin.descriptions import (
    GroupOffset,
    Logs,
    RecordKey,
    Timestamps,
    describe_offsets,
    describe_share_offsets,
    first_unconsumed,
    group_ranges,
    start_offsets,
)
from rayqueue.client.admin.groups import share_progress
from rayqueue.client.admin.leader_queries import count_skipped, describe_logs, find_timestamps
from rayqueue.client.admin.settings import describe_group_config
from rayqueue.client.admin.stages import describe_stage, entry_of, list_stages, stage_of
from rayqueue.client.arguments import duration_ms, topic_names
from rayqueue.common.config.group import MAX_DELAY_MS, MAX_DELIVERY_COUNT, NO_LIMIT, SOURCES_SETTING, GroupConfig
from rayqueue.common.config.names import RESEND_GROUP_PREFIX, check_topic_name, dead_letter_queue_name
from rayqueue.common.config.settings import INT32_MAX
from rayqueue.common.config.topic import DEFAULT_ITEM_FORMAT, QUEUE_FORMAT, TopicConfig
from rayqueue.common.format.json.json_columns import bytes_to_json
from rayqueue.common.health.stages import StageStatus, find_stage
from rayqueue.common.protocol.controller import (
    DELETE_TOPICS,
    OPEN_QUEUE,
    DeleteTopicsRequest,
    OpenQueueRequest,
    TopicInfo,
)
from rayqueue.common.protocol.groups import CommittedOffset
from rayqueue.common.protocol.share import SharePartitionSummary
from rayqueue.common.protocol.stages import LetterAccount, RetiredLetters
from rayqueue.common.text.excerpts import quoted
from rayqueue.common.util.clock import wall_ms
from rayqueue.errors import (
    ConfigError,
    GroupAuthorizationFailed,
    InvalidTopic,
    NotLeaderOrFollower,
    TopicAlreadyExists,
    UnknownTopicOrPartition,
)
from rayqueue.types import Duration

# The stored progress of share groups by group id. A group is missing if its share coordinator did not respond.
ShareProgress = Mapping[str, Sequence[SharePartitionSummary]]


@dataclass(frozen=True)
class QueueDescription:
    """The state of a queue. A figure is `None` if a process that it depends on did not respond.

    Attributes:
        name: The name of the queue.
        max_size: The number of waiting items at which the queue rejects further ones, or 0 if there is no limit.
        waiting: The number of items that wait for a consumer or for the end of a delay.
        in_flight: The number of items that consumers have received and have not finished.
        dead: The number of items that the queue has ever given up.
        dead_letters: The number of items that are in its dead-letter queue now. It is `None` without such a queue.
        oldest_age_s: The time since the oldest item that is neither finished nor delayed was put, in seconds, or 0 if
            there is no such item.
        error: The reason why the queue's own figures are missing, or `""`.
        delayed: The part of `waiting` that waits for the end of a delay.
        format: The format of the items, for the handles that do not choose one.
    """

    name: str
    max_size: int
    waiting: int | None = None
    in_flight: int | None = None
    dead: int | None = None
    dead_letters: int | None = None
    oldest_age_s: float | None = None
    error: str = ""
    delayed: int | None = None
    format: str = DEFAULT_ITEM_FORMAT

    @property
    def ready(self) -> int | None:
        """The part of `waiting` that a worker can receive now."""
        return None if self.waiting is None else self.waiting - (self.delayed or 0)

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return {**asdict(self), "ready": self.ready}


@dataclass(frozen=True)
class DeadLetter:
    """A record that a share group, a queue or a stage has given up (KIP-1191).

    The attributes that describe the origin are `None` if the record lacks their headers. Any client that may write to
    the dead-letter topic can set those headers.

    Attributes:
        partition: The partition of the dead-letter topic.
        offset: The offset in that partition.
        timestamp: The time at which the record was given up, in milliseconds since the epoch.
        key: The key of the record.
        value: The value as bytes, which are never deserialized. The value of a typed record is JSON.
        headers: The headers of the record, without those that start with `__dlq.errors.`.
        group: The group that has given up the record.
        source_topic: The topic or the queue from which the record came.
        source_partition: The record's partition in that topic.
        source_offset: The record's offset in that partition.
        delivery_count: The number of times that the record was delivered.
        error: The last error.
        omitted: The reason why the dead letter lacks the key, the value and the headers of the record, or `None`.
        traceback: The end of the last error's traceback, or `None` if that error was not an exception.
        source_timestamp: The timestamp of the record in milliseconds since the epoch. Only a stage stores it.
    """

    partition: int
    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None = field(repr=False)
    headers: list[tuple[str, bytes | None]]
    group: str | None
    source_topic: str | None
    source_partition: int | None
    source_offset: int | None
    delivery_count: int | None
    error: str | None
    omitted: str | None
    traceback: str | None = field(default=None, repr=False)
    source_timestamp: int | None = field(default=None, repr=False)

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON. Bytes have the form that `rayqueue topic consume` prints."""

        def to_json(data: bytes | None) -> Any:
            return None if data is None else bytes_to_json(data)

        return {
            **vars(self),
            "key": to_json(self.key),
            "value": to_json(self.value),
            "size": len(self.value or b""),
            "headers": [[name, to_json(value)] for name, value in self.headers],
        }


@dataclass(frozen=True)
class ResendResult:
    """The result of `AdminClient.resend_dead_letters`.

    Attributes:
        resent: The number of dead letters that were written to their input topic again, or that a stage will process
            again.
        skipped: The number of dead letters that cannot be resent, by reason. They remain in the dead-letter topic.
    """

    resent: int
    skipped: dict[str, int]

    def to_dict(self) -> dict[str, Any]:
        """Returns a dict that can be serialized as JSON."""
        return asdict(self)


@dataclass(frozen=True)
class DeadLetterBacklog:
    """The part of a group's dead-letter topic that has not been resent.

    Attributes:
        group: The group that has given up the records.
        queue: The topic of that group if it is a queue, or None.
        topic: The dead-letter topic.
        reader_group: The share group that keeps the progress of resending, or "" for a stage.
        offsets: The progress of resending in each partition. All leaders have responded.
        stage: The stage of the group, which processes its letters itself, or None.
        account: The account of that stage, or None.
        finished: For each partition, the ascending ranges of letters that were resent before an older one.
    """

    group: str
    queue: TopicInfo | None
    topic: TopicInfo
    reader_group: str
    offsets: list[GroupOffset]
    stage: StageStatus | None = None
    account: LetterAccount | None = None
    finished: Mapping[int, list[tuple[int, int]]] = field(default_factory=dict)

    @property
    def waiting(self) -> int:
        """The number of dead letters that a share consumer can take now, including those of other groups."""
        return sum(offset.waiting or 0 for offset in self.offsets)

    def includes(self, letter: DeadLetter) -> bool:
        """Returns whether a dead letter waits for the group. A queue also owns the items that clients put there."""
        finished = self.finished.get(letter.partition, [])
        earlier = bisect_right(finished, letter.offset, key=itemgetter(0))
        if earlier and letter.offset < finished[earlier - 1][1]:
            return False
        if self.account is not None and find_retirement(self.account.retired, self.topic.topic_id, letter):
            return False
        return letter.group == self.group or (letter.group is None and self.queue is not None)


def find_retirement(retired: Iterable[RetiredLetters], topic_id: bytes, letter: DeadLetter) -> RetiredLetters | None:
    """Returns the first of `retired` that covers a stage's letter in the topic with this id, or None."""
    partition = letter.source_partition or 0
    for seek in retired:
        if seek.topic_id == topic_id and seek.partition == letter.partition and letter.offset < seek.end:
            first_repeated = seek.offsets[partition] if partition < len(seek.offsets) else 0
            offset = letter.source_offset or 0
            is_left_out = any(number == partition and start <= offset < end for number, start, end in seek.finished)
            if offset >= first_repeated and not is_left_out:
                return seek
    return None


class DeadLetterSources(NamedTuple):
    """The topics to which the dead letters of a group may be resent.

    Attributes:
        named: The topics that the group's settings name, which accept any letter.
        read: The topics that the group has read. They accept only the letters that a broker has written, because any
            member can add a topic here, and any writer of the dead-letter topic can forge headers.
        existing: All topics that the user can see.
    """

    named: set[str]
    read: set[str]
    existing: set[str]


def resend_group_name(group: str) -> str:
    """Returns the share group that remembers which of a group's dead letters in an ordinary topic were resent."""
    return RESEND_GROUP_PREFIX + group


def listed_queues(topics: Mapping[str, TopicInfo]) -> list[TopicInfo]:
    """Returns the queues in sorted order, without those that hold the dead letters of another queue."""
    names = {name for name, topic in topics.items() if topic.is_queue}
    return [topics[name] for name in sorted(names - set(map(dead_letter_queue_name, names)))]


def dead_letter_queue(queue: TopicInfo, topics: Mapping[str, TopicInfo]) -> TopicInfo | None:
    """Returns the queue that was created for the dead letters of a queue, if it exists."""
    topic = topics.get(dead_letter_queue_name(queue.name))
    return topic if topic is not None and topic.is_queue else None


def oldest_items(queues: Sequence[TopicInfo], progress: ShareProgress, logs: Logs) -> dict[tuple[str, int], RecordKey]:
    """Returns the position of the oldest item that is neither finished nor delayed, for each queue that has one."""
    known = [queue for queue in queues if queue.name in progress]
    shares = [_without_delayed(share) for queue in known for share in progress[queue.name]]
    return first_unconsumed(start_offsets(shares), known, logs)


def _without_delayed(share: SharePartitionSummary) -> SharePartitionSummary:
    """Starts a summary at its oldest item that is not delayed, so that a long delay does not look like a backlog."""
    return msgspec.structs.replace(share, start_offset=share.oldest_due_offset)


def describe_queue(
    queue: TopicInfo,
    topics: Mapping[str, TopicInfo],
    progress: ShareProgress,
    logs: Logs,
    timestamps: Timestamps,
    now_ms: int,
) -> QueueDescription:
    """Combines the stored progress of a queue and of its dead-letter queue with their logs.

    The leader's own count is not used, because a request for it would postpone the expiration of the queue.
    """

    def describe(topic: TopicInfo | None) -> GroupOffset | None:
        if topic is None or (shares := progress.get(topic.name)) is None:
            return None
        # A queue rejects transactional writes, so it has no skipped offsets.
        return describe_share_offsets(list(map(_without_delayed, shares)), [topic], logs, timestamps, {}, now_ms)[0]

    max_size = int(queue.configs["queue.max.size"])
    own = describe(queue)
    letters = describe(dead_letter_queue(queue, topics))
    letter_count = None if letters is None else letters.lag
    format_name = queue.queue_format or DEFAULT_ITEM_FORMAT
    if own is None:
        error = "The share coordinator did not respond."
        return QueueDescription(queue.name, max_size, dead_letters=letter_count, error=error, format=format_name)
    return QueueDescription(
        queue.name,
        max_size,
        own.waiting,
        own.in_flight,
        own.dead,
        letter_count,
        own.lag_s,
        own.error,
        own.delayed,
        format_name,
    )


def open_queue_request(
    name: str,
    maxsize: int | None,
    max_deliveries: int | None,
    retry_delay: Duration | None,
    lock_timeout: Duration | None,
    expiration_ms: int | None = None,
    time_limit: Duration | None = None,
    format_name: str | None = None,
) -> OpenQueueRequest:
    """Validates the arguments of `rayqueue.Queue`, and returns the request that creates or changes the queue.

    With `format_name`, the request fails unless the queue has that format afterwards.
    """
    topic: dict[str, Any] = {} if expiration_ms is None else {"queue.expiration.ms": expiration_ms}
    if maxsize is not None:
        if isinstance(maxsize, bool) or not isinstance(maxsize, Real):
            raise ConfigError(
                f"maxsize must be a number of items, not {quoted(maxsize)}. Pass a queue's name as name=."
            )
        topic["queue.max.size"] = max(0, maxsize)
    if format_name is not None:
        topic[QUEUE_FORMAT] = format_name
    if max_deliveries == NO_LIMIT:
        raise ConfigError(f"max_deliveries must be from 1 to {MAX_DELIVERY_COUNT}, not {max_deliveries}.")
    group = {
        "share.delivery.count.limit": max_deliveries,
        "share.retry.backoff.ms": _milliseconds(retry_delay, "retry_delay"),
        "share.record.lock.duration.ms": _milliseconds(lock_timeout, "lock_timeout"),
        "share.record.time.limit.ms": _time_limit_ms(time_limit),
    }
    changes = {key: text for key, text in GroupConfig.to_changes(group).items() if text is not None}
    check_topic_name(name)
    return OpenQueueRequest(name, TopicConfig.to_texts(topic), changes)


def delete_queue_request(queue: TopicInfo, topics: Mapping[str, TopicInfo]) -> DeleteTopicsRequest:
    """Returns the request that deletes a queue with its dead letters, but no newer topics with the same names."""
    ids = {topic.name: topic.topic_id for topic in (queue, dead_letter_queue(queue, topics)) if topic}
    return DeleteTopicsRequest(list(ids), topic_ids=ids)


def _milliseconds(seconds: Duration | None, name: str) -> int | None:
    return None if seconds is None else duration_ms(seconds, name, INT32_MAX)


def _time_limit_ms(seconds: Duration | None) -> int | None:
    limit_ms = None if seconds is None else duration_ms(seconds, "time_limit", MAX_DELAY_MS)
    if limit_ms == 0:
        raise ConfigError(
            f"time_limit must be at least a millisecond, not {quoted(seconds)}. To remove the limit of a queue, set "
            "share.record.time.limit.ms=-1 for the group with the queue's name."
        )
    return limit_ms


async def create_queue(core: AdminCore, request: OpenQueueRequest, exist_ok: bool) -> None:
    if not exist_ok and request.name in await core.existing_topics([request.name]):
        raise TopicAlreadyExists(f"A queue or a topic with the name {request.name!r} already exists.")
    check_results((await core.change(OPEN_QUEUE, request)).results, "create")


async def delete_queue(core: AdminCore, name: str) -> None:
    (queue,), topics = await _queues(core, [name])
    response = await core.change(DELETE_TOPICS, delete_queue_request(queue, topics))
    # A topic is unknown if an earlier attempt deleted it and the response was lost.
    check_results([one for one in response.results if one.error != UnknownTopicOrPartition.code], "delete")


async def list_queues(core: AdminCore) -> list[str]:
    return [queue.name for queue in (await _queues(core, None))[0]]


async def describe_queues(core: AdminCore, names: Iterable[str] | None) -> list[QueueDescription]:
    wanted, topics = await _queues(core, names)
    involved = [one for queue in wanted for one in (queue, dead_letter_queue(queue, topics)) if one]
    groups = [topic.name for topic in involved]
    progress = dict(zip(groups, await core.look_up_each(partial(share_progress, core), groups), strict=True))
    logs = await describe_logs(core, involved)
    timestamps = await find_timestamps(core, oldest_items(wanted, progress, logs))
    return [describe_queue(queue, topics, progress, logs, timestamps, wall_ms()) for queue in wanted]


async def locate_dead_letters(core: AdminCore, group: str) -> DeadLetterBacklog:
    """Returns the offsets of a group's dead letters that have not been resent."""
    if await stage_of(core, group) is not None:
        return await locate_stage_letters(core, await describe_stage(core, group))
    try:
        name = await _dead_letter_topic_of(core, group)
    except ConfigError, GroupAuthorizationFailed:  # The name of a stage can differ from its group id.
        if (stage := find_stage(await list_stages(core), group)) is None:
            raise
        return await locate_stage_letters(core, stage)
    topic = await core.topic(name)
    source = (await core.existing_topics([group])).get(group)
    reader_group = name if topic.is_queue else resend_group_name(group)
    shares = await share_progress(core, reader_group, with_finished=True)
    logs = await describe_logs(core, [topic])
    skipped = await count_skipped(core, group_ranges((), shares, [topic], logs), [topic])
    offsets = describe_share_offsets(shares, [topic], logs, {}, skipped, wall_ms())
    queue = source if source is not None and source.is_queue else None
    finished = {one.partition.partition: one.finished for one in shares if one.partition.topic_id == topic.topic_id}
    return DeadLetterBacklog(group, queue, topic, reader_group, _require_leaders(offsets), finished=finished)


async def _dead_letter_topic_of(core: AdminCore, group: str) -> str:
    if name := (await describe_group_config(core, group))["errors.deadletterqueue.topic.name"].value:
        return name
    raise ConfigError(
        f"{group!r} is no queue, no stage and no share group with a dead-letter topic. Run `rayqueue queue list` "
        "or `rayqueue stage list`, or set errors.deadletterqueue.topic.name for the share group."
    )


async def locate_stage_letters(core: AdminCore, stage: StageStatus) -> DeadLetterBacklog:
    """Works like `locate_dead_letters` for a stage."""
    stored = await entry_of(core, stage)
    entry = stored.entry
    if not stage.dead_letter_topic:
        raise ConfigError(f"The stage {stage.label!r} has no dead letters. Deploy it with a dead_letter_topic.")
    topic = await core.topic(stage.dead_letter_topic)
    requested = [CommittedOffset(letters.topic_id, letters.partition, letters.end) for letters in entry.letters]
    logs = await describe_logs(core, [topic])
    offsets = describe_offsets(requested, (), {}, [topic], logs, {}, {}, wall_ms())
    account = stored.control.account
    # Another client may have resent or discarded letters since the stage was described.
    is_resending = stage.is_resending or any(letters.start < letters.end for letters in entry.letters)
    stage = replace(stage, is_resending=is_resending, retired_dead_letters=max(0, account.count))
    return DeadLetterBacklog(stage.group_id, None, topic, "", _require_leaders(offsets), stage, account)


async def dead_letter_sources(core: AdminCore, backlog: DeadLetterBacklog) -> DeadLetterSources:
    """Returns the topics from which a group's dead letters can have come, according to the cluster's state."""
    group = backlog.group
    topics = await core.all_topics()
    if backlog.queue is not None:
        return DeadLetterSources({group}, set(), set(topics))
    if named := (await describe_group_config(core, group))[SOURCES_SETTING].value:
        return DeadLetterSources(set(named.split(",")), set(), set(topics))
    read_ids = {summary.partition.topic_id for summary in await share_progress(core, group)}
    read = {name for name, topic in topics.items() if topic.topic_id in read_ids}
    return DeadLetterSources(set(), read, set(topics))


async def _queues(core: AdminCore, names: Iterable[str] | None) -> tuple[list[TopicInfo], dict[str, TopicInfo]]:
    """Returns the named queues or all of them, and topics that include these and their dead letters."""
    if names is None:
        topics = await core.all_topics()
        return listed_queues(topics), topics
    names = topic_names(names)
    topics = await core.existing_topics([*names, *map(dead_letter_queue_name, names)])
    for name in names:
        if name not in topics:
            await core.check_visible(name)
            raise UnknownTopicOrPartition(
                f"Queue {name!r} does not exist. Run `rayqueue queue list` to see all queues."
            )
        if not topics[name].is_queue:
            raise InvalidTopic(f"{name!r} is an ordinary topic, not a queue. Use `rayqueue topic` to manage it.")
    return [topics[name] for name in names], topics


def _require_leaders(offsets: list[GroupOffset]) -> list[GroupOffset]:
    """Returns the offsets of a dead-letter topic, or raises `NotLeaderOrFollower` if some are unknown."""
    for offset in offsets:
        if offset.end is None:
            reason = offset.error or "The leader did not respond."
            raise NotLeaderOrFollower(f"Cannot read {offset.topic}-{offset.partition}. {reason}")
    return offsets
