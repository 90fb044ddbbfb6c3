"""Reads the dead letters of a share group or a queue, and writes them to their source again. It never deserializes.

Resending takes the dead letters with a share consumer, and accepts them after their copies have been replicated. It is
therefore at least once, and concurrent calls divide the work. A dead-letter queue deletes the accepted letters. An
ordinary topic keeps them, and the share group `resend_group_name` remembers that they were resent.

Any client that may write to the dead-letter topic can forge the headers of a letter. They therefore only choose among
the topics that the cluster knows as the group's sources.

The letters of a stage are not written anywhere. Resending stores the offset up to which the stage must process them.
A source of files reads its failed rows again from the files, which `rayqueue.admin.ledgers` requests.
"""

from __future__ import annotations

import dataclasses
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from typing import Any

import pyarrow as pa
from msgspec.structs import replace

from rayqueue.admin.runner import Session
from rayqueue.client.admin import queues, stages
from rayqueue.client.admin.descriptions import GroupOffset
from rayqueue.client.admin.groups import delete_group
from rayqueue.client.admin.queues import DeadLetter, DeadLetterBacklog, DeadLetterSources, ResendResult
from rayqueue.client.admin.settings import alter_group_config
from rayqueue.client.arguments import as_int64
from rayqueue.client.consumer.message import Message, is_written_by_broker
from rayqueue.client.conversion.decoding import with_declared_types
from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.client.queue.core import Put, QueueCore, encode_items
from rayqueue.common.config.group import MAX_DELIVERY_COUNT, MAX_RECORD_LOCKS, SOURCES_SETTING
from rayqueue.common.config.topic import MAX_RECORD_BYTES, TopicConfig
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol import share
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.dead_letters import SUPERSEDED, original_headers, read_error
from rayqueue.common.protocol.kafka.json_records import InvalidJsonRecord, JsonCodec
from rayqueue.common.protocol.stages import ControlChange, LetterAccount, LetterRange, UpdateStageRequest
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.commands import advised
from rayqueue.consumer import Consumer
from rayqueue.errors import (
    AuthorizationError,
    ConfigError,
    GroupAuthorizationFailed,
    GroupNotEmpty,
    GroupNotFound,
    InvalidRecordState,
    OffsetOutOfRange,
    RecordTooLarge,
    RequestTimeout,
)
from rayqueue.producer import InternalProducer, Producer
from rayqueue.share_consumer import InternalShareConsumer, ShareConsumer
from rayqueue.types import TopicPartition

BATCH_RECORDS = 500
# A fetch exceeds this size by at most one batch of the log, so its letters fit into one write to a queue.
BATCH_BYTES = 8 << 20
POLL_TIMEOUT_S = 1.0
# A read that passes only the marker of a transaction returns after this time.
READ_TIMEOUT_S = 0.05
# A call fails if dead letters exist but none arrives for this time.
STALL_TIMEOUT_S = 30.0

# Each call must find all letters that have not been resent, whatever the cluster's defaults are.
_READER_SETTINGS = {
    "share.auto.offset.reset": "earliest",
    "share.delivery.count.limit": MAX_DELIVERY_COUNT,
    "share.retry.backoff.ms": 0,
    "share.partition.max.record.locks": MAX_RECORD_LOCKS,
}
_LACKS_CONTENT = "The dead letter lacks the content of its record."
_DELETED_SOURCE = "The input topic no longer exists."
_UNKNOWN_SOURCE = (
    "The dead letter names a topic that is not known to be its input topic. If you trust the writers of the "
    f"dead-letter topic, add that topic to the share group's {SOURCES_SETTING}, and resend again."
)


def list_dead_letters(session: Session, group: str, limit: int | None) -> list[DeadLetter]:
    """Implements `AdminClient.list_dead_letters`."""
    limit = _checked_limit(limit)
    backlog = session.driver.run(queues.locate_dead_letters(session.admin, group))
    with Consumer(session.settings, auto_offset_reset="earliest") as consumer:
        return list(islice(read_dead_letters(consumer, backlog, session.driver.check_usable), limit))


def resend_dead_letters(
    session: Session,
    group: str,
    limit: int | None,
    on_progress: Callable[[int], object] | None,
    force: bool = False,
    only: TopicPartition | None = None,
) -> ResendResult:
    """Implements `AdminClient.resend_dead_letters`."""
    run = session.driver.run
    admin = session.admin
    limit = _checked_limit(limit)
    backlog = run(queues.locate_dead_letters(admin, group))
    if backlog.stage is not None and backlog.stage.kind == "files":
        raise ConfigError(
            f"The stage {backlog.stage.label!r} reads its failed rows from their files again. Repair the files or "
            "the target, and call retry_files or run 'rayqueue ingest retry'."
        )
    if only is not None:
        if limit is not None:
            raise ConfigError("Pass either limit or only, not both.")
        if _waiting_letter(session, backlog, only).omitted is not None:
            return ResendResult(0, {_LACKS_CONTENT: 1})
    if backlog.stage is not None:
        _check_targets(session, backlog.stage)
        rejects_keys = backlog.stage.is_sink and not force
        if only is not None:
            backlog, limit = _narrow_to_oldest(session, backlog, only), 1
        return _request_from_stage(session, backlog, limit, on_progress, rejects_keys)
    if not backlog.waiting or limit == 0:
        return ResendResult(0, {})
    if not backlog.topic.is_queue:
        run(alter_group_config(admin, backlog.reader_group, _READER_SETTINGS))
    with ExitStack() as stack:
        target: _QueueTarget | _TopicTarget
        if backlog.queue is not None:
            target = _QueueTarget(session.driver, backlog.queue)
        else:
            producer = InternalProducer({**session.settings, "buffer_memory": 2 * MAX_RECORD_BYTES})
            stack.callback(producer.close, 0)
            target = _TopicTarget(producer, lambda name: run(admin.find_topic(name)))
        options = {"group_id": backlog.reader_group, "enable_auto_renew": True, "fetch_max_bytes": BATCH_BYTES}
        consumer = InternalShareConsumer(session.settings, backlog.topic.name, **options)
        stack.enter_context(consumer)
        if only is None:
            result = _move(session, backlog, consumer, target, limit, on_progress)
        else:
            result = _move_one(session, backlog, consumer, target, only)
            if on_progress is not None:
                on_progress(result.resent)
    if backlog.topic.is_queue:
        # This removes only the empty membership. A queue keeps its progress and its settings, so the
        # membership can also remain.
        with suppress(GroupAuthorizationFailed, GroupNotEmpty, GroupNotFound):
            run(delete_group(admin, backlog.reader_group))
    return result


def _waiting_letter(session: Session, backlog: DeadLetterBacklog, position: TopicPartition) -> DeadLetter:
    """Returns the letter of a backlog at a position, or raises `OffsetOutOfRange`."""
    if not isinstance(position, TopicPartition) or position.offset is None:
        raise ConfigError(f"only must be a TopicPartition with an offset, not {position!r}.")
    for offset in backlog.offsets:
        is_same_partition = (offset.topic, offset.partition) == (position.topic, position.partition)
        if is_same_partition and _first_waiting(offset) <= position.offset < (offset.last_stable_offset or 0):
            with Consumer(session.settings, auto_offset_reset="earliest") as consumer:
                letters = read_letters(consumer, position, position.offset + 1, session.driver.check_usable)
                for letter in filter(backlog.includes, letters):
                    return letter
    raise OffsetOutOfRange(
        f"No dead letter of {backlog.group!r} is waiting at offset {position.offset} of "
        f"{position.topic}-{position.partition}. It may have been resent already."
    )


def _narrow_to_oldest(session: Session, backlog: DeadLetterBacklog, position: TopicPartition) -> DeadLetterBacklog:
    """Returns the part of a stage's backlog that starts with one letter. A stage cannot pass older letters."""
    narrowed = dataclasses.replace(
        backlog, offsets=[offset for offset in backlog.offsets if offset.partition == position.partition]
    )
    with Consumer(session.settings, auto_offset_reset="earliest") as consumer:
        letters = read_dead_letters(consumer, narrowed, session.driver.check_usable)
        oldest = next((letter for letter in letters if letter.omitted is None), None)
    if oldest is None or oldest.offset != position.offset:
        raise ConfigError(
            f"The stage of group {backlog.group!r} processes its dead letters in order, and the one at offset "
            f"{position.offset} is not the oldest. Resend the older ones first, or resend all of them."
        )
    return narrowed


def _check_targets(session: Session, stage: StageStatus) -> None:
    """Raises `ConfigError` if a stage writes to a compacted topic."""
    for name in stage.targets:
        target = session.driver.run(session.admin.find_topic(name))
        if target is not None and TopicConfig.parse_known(target.configs).compacted:
            raise ConfigError(
                f"The stage's target {name!r} is compacted, so the result of an old record could replace a newer "
                f"one with its key. Run {advised('stage describe', stage.label)} to see how to repair them."
            )


def _request_from_stage(
    session: Session,
    backlog: DeadLetterBacklog,
    limit: int | None,
    on_progress: Callable[[int], object] | None,
    rejects_keys: bool,
) -> ResendResult:
    """Counts the waiting letters of a stage, and stores the request to process them in one step."""
    ends: dict[int, int] = {}
    resent = 0
    skipped = Counter[str]()
    with Consumer(session.settings, auto_offset_reset="earliest") as consumer:
        for letter in read_dead_letters(consumer, backlog, session.driver.check_usable):
            if resent == limit:
                break
            if rejects_keys and letter.key is not None:
                raise ConfigError(
                    f"The stage of group {backlog.group!r} is a sink, and its dead letter at offset "
                    f"{letter.offset} has a key. The old record could undo a newer write with that key, so nothing "
                    "was resent. Pass force=True if that does no harm. Otherwise deploy the corrected version, and "
                    "repeat the records in their order with replay_stage."
                )
            ends[letter.partition] = letter.offset + 1
            if letter.omitted is None:
                resent += 1
            else:
                skipped[_LACKS_CONTENT] += 1
    ranges = [LetterRange(backlog.topic.topic_id, partition, 0, end) for partition, end in ends.items()]
    request = UpdateStageRequest(backlog.group, letters=ranges)
    retired = skipped.total()
    if resent != limit:
        retired += _count_deleted(backlog, resent + retired)
    if retired and backlog.account is not None:
        request.change = _retire(backlog, retired)
    try:
        session.driver.run(stages.update_stage(session.admin, request))
    except AuthorizationError:
        # Only the correction of the count needs the permission to read the source.
        session.driver.run(stages.update_stage(session.admin, UpdateStageRequest(backlog.group, letters=ranges)))
    if on_progress is not None:
        on_progress(resent)
    return ResendResult(resent, dict(skipped))


def discard_dead_letters(
    session: Session, name: str, repair: Callable[[list[bytes | None]], object] | None = None
) -> int:
    """Implements `AdminClient.discard_dead_letters`.

    `repair` first receives the keys of the letters whose records may still be current. An unknown key is None.
    """
    run = session.driver.run
    stage = run(stages.describe_stage(session.admin, name))
    if stage.kind == "files":
        raise ConfigError(
            f"The stage {name!r} reads files. Give up their rows with 'rayqueue ingest retry --rows none'."
        )
    backlog = run(queues.locate_stage_letters(session.admin, stage))
    if backlog.stage is not None and backlog.stage.is_resending:  # A worker may be processing some of them.
        raise ConfigError(f"The stage {name!r} has not finished the letters that were resent. Let it run first.")
    with Consumer(session.settings, auto_offset_reset="earliest") as consumer:
        letters = [(one.key, one.omitted) for one in read_dead_letters(consumer, backlog, session.driver.check_usable)]
    letters += [(None, None)] * _count_deleted(backlog, len(letters))
    if repair is not None:
        repair([key for key, omitted in letters if omitted != SUPERSEDED])
    ends = {offset.partition: offset.last_stable_offset or 0 for offset in backlog.offsets}
    ranges = [LetterRange(backlog.topic.topic_id, partition, end, end) for partition, end in ends.items()]
    request = UpdateStageRequest(backlog.group, letters=ranges, change=_retire(backlog, len(letters)))
    run(stages.update_stage(session.admin, request))
    return len(letters)


def _count_deleted(backlog: DeadLetterBacklog, found: int) -> int:
    """Returns how many letters a stage still counts although their topic has deleted them. It has `found` others."""
    assert backlog.stage is not None
    # The stage's count would include letters that the caller could not read.
    if backlog.stage.is_resending or any(offset.blocked_offsets for offset in backlog.offsets):
        return 0
    has_gap = any((offset.start or 0) > (offset.committed or 0) for offset in backlog.offsets)
    return max(0, backlog.stage.waiting_dead_letters - found) if has_gap else 0


def _retire(backlog: DeadLetterBacklog, count: int) -> ControlChange:
    assert backlog.stage is not None
    account = backlog.account or LetterAccount()  # Without one, the coordinator's error names the feature level.
    return ControlChange(backlog.stage.subscription, account=replace(account, count=account.count + count))


def _move(
    session: Session,
    backlog: DeadLetterBacklog,
    consumer: ShareConsumer,
    target: _QueueTarget | _TopicTarget,
    limit: int | None,
    on_progress: Callable[[int], object] | None,
) -> ResendResult:
    """Resends the letters that were waiting at the start, so that a record which fails again is not repeated."""
    ends = {offset.partition: offset.last_stable_offset or 0 for offset in backlog.offsets}
    unfinished = {offset.partition for offset in backlog.offsets if offset.waiting}
    remaining = backlog.waiting
    resent = 0
    skipped = Counter[str]()
    kept: list[Message] = []  # These stay locked until the end, so that they are not delivered again.
    sources = session.driver.run(queues.dead_letter_sources(session.admin, backlog))
    while remaining > 0 and unfinished and resent != limit and len(kept) + BATCH_RECORDS <= MAX_RECORD_LOCKS:
        count = min(remaining, target.batch_size(), remaining if limit is None else limit - resent)
        if not (messages := _take(session, backlog, consumer, count)):
            break
        letters: dict[int, DeadLetter] = {}
        finished: list[Message] = []
        # Accepting a letter that was not resent would delete it from a queue.
        passed = kept if backlog.topic.is_queue else finished
        for index, message in enumerate(messages):
            if message.offset >= ends.get(message.partition, 0):
                unfinished.discard(message.partition)
                kept.append(message)
                continue
            remaining -= 1
            if not backlog.includes(letter := parse_dead_letter(message)):
                passed.append(message)
            elif letter.omitted is not None:
                skipped[_LACKS_CONTENT] += 1
                passed.append(message)
            elif _may_resend(letter, is_written_by_broker(message), sources, backlog):
                letters[index] = letter
            elif letter.source_topic in sources.existing:
                skipped[_UNKNOWN_SOURCE] += 1
                kept.append(message)  # The next call resends it if the user has named its source.
            else:
                skipped[_DELETED_SOURCE] += 1
                passed.append(message)
        obstacles = target.write(letters) if letters else {}
        skipped.update(obstacles.values())
        for index in letters:
            (passed if index in obstacles else finished).append(messages[index])
        if finished:
            consumer.acknowledge(finished)
        resent += len(letters) - len(obstacles)
        if on_progress is not None:
            on_progress(len(letters) - len(obstacles))
    if kept:
        with suppress(InvalidRecordState):  # The locks have ended, which has the same effect.
            consumer.acknowledge(kept, "release")
    return ResendResult(resent, dict(skipped))


def _move_one(
    session: Session,
    backlog: DeadLetterBacklog,
    consumer: InternalShareConsumer,
    target: _QueueTarget | _TopicTarget,
    position: TopicPartition,
) -> ResendResult:
    """Resends one letter. All others remain as they were, and so does a letter that is skipped."""
    sources = session.driver.run(queues.dead_letter_sources(session.admin, backlog))
    try:
        message = _take_at(session, backlog, consumer, position)
        letter = parse_dead_letter(message)
        if _may_resend(letter, is_written_by_broker(message), sources, backlog):
            obstacle = target.write({0: letter}).get(0)
        else:
            obstacle = _UNKNOWN_SOURCE if letter.source_topic in sources.existing else _DELETED_SOURCE
        if obstacle is not None:
            return ResendResult(0, {obstacle: 1})
        consumer.acknowledge(message)
        return ResendResult(1, {})
    finally:
        consumer.return_locks()


def _take_at(
    session: Session, backlog: DeadLetterBacklog, consumer: ShareConsumer, position: TopicPartition
) -> Message:
    """Locks the letter at a position. A share group delivers in order, so this also locks the older letters."""
    older = 0
    while messages := _take(session, backlog, consumer, BATCH_RECORDS):
        for message in messages:
            if (message.partition, message.offset) == (position.partition, position.offset):
                return message
            older += message.partition == position.partition
        if older >= MAX_RECORD_LOCKS:
            raise ConfigError(
                f"Only the oldest {MAX_RECORD_LOCKS:,} dead letters of a partition can be resent singly, and the one "
                f"at offset {position.offset} is not among them. Resend the older ones first."
            )
    raise InvalidRecordState(
        f"Another client has locked the dead letter at offset {position.offset}. Retry if it remains in the list."
    )


def _take(session: Session, backlog: DeadLetterBacklog, consumer: ShareConsumer, count: int) -> list[Message]:
    """Locks dead letters. The result is empty if other clients have taken the remaining ones."""
    deadline = time.monotonic() + STALL_TIMEOUT_S
    session.driver.check_usable()
    while not (messages := consumer.consume(count, POLL_TIMEOUT_S)):
        if not session.driver.run(queues.locate_dead_letters(session.admin, backlog.group)).waiting:
            break
        if time.monotonic() > deadline:
            raise _stalled_error(backlog.topic.name)
    return messages


class _QueueTarget:
    """Appends dead letters to a queue, and waits while the queue is full."""

    def __init__(self, driver: BlockingDriver, queue: TopicInfo) -> None:
        self._driver = driver
        self._is_bounded = queue.configs["queue.max.size"] != "0"
        with driver.lock:
            self._core = QueueCore(driver.metadata, queue.name, queue.topic_id)

    def batch_size(self) -> int:
        """Returns the number of letters for the next write. A batch needs room for all of its items at once."""
        size = self._driver.run(self._core.size()) if self._is_bounded else None
        return max(1, min(BATCH_RECORDS, size.max_size - size.size)) if size and size.max_size else BATCH_RECORDS

    def write(self, letters: Mapping[int, DeadLetter]) -> dict[int, str]:
        """Works like `_TopicTarget.write`. A queue accepts every letter."""
        values = [one.value for one in letters.values()]
        keys = [one.key for one in letters.values()]
        items = encode_items(values, keys, [one.headers for one in letters.values()])
        self._driver.run(self._core.put(Put(items), block=True, timeout=None))
        return {}


class _TopicTarget:
    """Appends dead letters to the partitions from which they came."""

    def __init__(self, producer: Producer, find_topic: Callable[[str], TopicInfo | None]) -> None:
        self._producer = producer
        self._find_topic = find_topic

    def batch_size(self) -> int:
        return BATCH_RECORDS

    def write(self, letters: Mapping[int, DeadLetter]) -> dict[int, str]:
        """Returns when the letters are replicated. The result has the reason for each one that cannot be resent."""
        sources: defaultdict[str, defaultdict[int | None, dict[int, DeadLetter]]] = defaultdict(
            lambda: defaultdict(dict)
        )
        for index, letter in letters.items():
            sources[letter.source_topic or ""][letter.source_partition][index] = letter
        futures: list[Any] = []
        single: dict[int, Any] = {}  # The future of each letter of an untyped topic.
        obstacles: dict[int, str] = {}
        for name, partitions in sources.items():
            topic = self._find_topic(name)
            for partition, batch in partitions.items():
                if topic is None or partition is None or partition >= len(topic.partitions):
                    obstacles |= dict.fromkeys(batch, "The input partition no longer exists.")
                elif TopicConfig.parse_known(topic.configs).compacted:
                    reason = f"Topic {name!r} is compacted, so the record could replace a newer one with its key."
                    obstacles |= dict.fromkeys(batch, reason)
                elif topic.typed:
                    tables = _typed_tables(topic, batch, obstacles)
                    futures += [self._producer.produce_batch(name, table, partition=partition) for table in tables]
                else:
                    for index, letter in batch.items():
                        with _noting_size(index, letter, obstacles):
                            headers = letter.headers or None
                            single[index] = self._producer.produce(name, letter.value, letter.key, partition, headers)
        for future in futures:
            future.result()
        for index, future in single.items():
            with _noting_size(index, letters[index], obstacles):
                future.result()
        return obstacles


@contextmanager
def _noting_size(index: int, letter: DeadLetter, obstacles: dict[int, str]) -> Iterator[None]:
    """Adds an obstacle for a letter that is too large. Its source may have accepted it in a compressed batch."""
    try:
        yield
    except RecordTooLarge as error:
        obstacles[index] = f"The record does not fit topic {letter.source_topic!r}. {error}"


def _typed_tables(topic: TopicInfo, letters: Mapping[int, DeadLetter], obstacles: dict[int, str]) -> list[pa.Table]:
    """Converts dead letters as if a Kafka client had produced them. Adds those that do not fit to `obstacles`."""
    schema = LogSchema(topic.schema)
    config = TopicConfig.parse_known(topic.configs)
    codec = JsonCodec(schema)
    now_ms = wall_ms()

    def convert(indexes: list[int]) -> list[pa.Table]:
        records = as_records([letters[index] for index in indexes], [now_ms] * len(indexes))
        try:
            table = pa.Table.from_batches([codec.to_batch(records, config)])
        except (InvalidJsonRecord, RecordTooLarge) as error:
            if len(indexes) > 1:
                return convert(indexes[: len(indexes) // 2]) + convert(indexes[len(indexes) // 2 :])
            obstacles[indexes[0]] = f"The record does not fit topic {topic.name!r}. {error}"
            return []
        return [with_declared_types(table, schema.declared)]

    return convert(list(letters))


def as_records(letters: Sequence[DeadLetter], timestamps_ms: Sequence[int]) -> pa.RecordBatch:
    """Returns the content of dead letters with the columns of an untyped topic."""
    columns = [
        [letter.key for letter in letters],
        [letter.value for letter in letters],
        [letter.headers or None for letter in letters],
        timestamps_ms,
    ]
    arrays = [pa.array(values, kind) for values, kind in zip(columns, DEFAULT_SCHEMA.types, strict=True)]
    return pa.record_batch(arrays, schema=DEFAULT_SCHEMA)


def read_dead_letters(
    consumer: Consumer, backlog: DeadLetterBacklog, check_open: Callable[[], object] = lambda: None
) -> Iterator[DeadLetter]:
    """Yields the dead letters of a backlog by partition and offset, without locking them.

    Args:
        consumer: A consumer without a group.
        backlog: The offsets to read.
        check_open: Raises an error to end the call. It is called before every read.
    """
    for offset in backlog.offsets:
        start = TopicPartition(offset.topic, offset.partition, _first_waiting(offset))
        yield from filter(backlog.includes, read_letters(consumer, start, offset.last_stable_offset or 0, check_open))


def _first_waiting(offset: GroupOffset) -> int:
    return max(offset.committed or 0, offset.start or 0)


def read_letters(
    consumer: Consumer, start: TopicPartition, end: int, check_open: Callable[[], object]
) -> Iterator[DeadLetter]:
    """Yields the dead letters of all groups in a range of one partition. See `read_dead_letters`."""
    position = start.offset or 0
    if position < end:
        consumer.assign([start])
    deadline = time.monotonic() + STALL_TIMEOUT_S
    while position < end:
        check_open()
        try:
            messages = consumer.consume(BATCH_RECORDS, READ_TIMEOUT_S)
        except OffsetOutOfRange:  # The letters were deleted in the meantime.
            consumer.seek_to_beginning()
            messages = []
        yield from (parse_dead_letter(message) for message in messages if message.offset < end)
        if messages:
            deadline = time.monotonic() + STALL_TIMEOUT_S
        elif time.monotonic() > deadline:
            raise _stalled_error(start.topic)
        position = consumer.position(start)


def parse_dead_letter(message: Message) -> DeadLetter:
    """Separates a record of a dead-letter topic from the headers that describe its source."""
    headers = message.headers or []
    source = {name: value for name, value in headers if name.startswith(share.DEAD_LETTER_PREFIX)}

    def text(name: str) -> str | None:
        value = source.get(name)
        return None if value is None else value.decode(errors="replace")

    def number(name: str) -> int | None:
        value = source.get(name) or b""
        return int(value) if value.isdigit() and len(value) < 20 else None

    error, traceback = read_error(headers)
    return DeadLetter(
        partition=message.partition,
        offset=message.offset,
        timestamp=message.timestamp,
        key=message.key,
        value=message.value,
        headers=original_headers(headers),
        group=text(share.DEAD_LETTER_GROUP),
        source_topic=text(share.DEAD_LETTER_TOPIC),
        source_partition=number(share.DEAD_LETTER_PARTITION),
        source_offset=number(share.DEAD_LETTER_OFFSET),
        delivery_count=number(share.DEAD_LETTER_DELIVERY_COUNT),
        error=error,
        omitted=text(share.DEAD_LETTER_RECORD_OMITTED),
        traceback=traceback,
        source_timestamp=number(share.DEAD_LETTER_TIMESTAMP),
    )


def _may_resend(letter: DeadLetter, is_genuine: bool, sources: DeadLetterSources, backlog: DeadLetterBacklog) -> bool:
    """Returns whether a letter may go to the topic that it names. An item that a client has put there names none."""
    if letter.source_topic is None:
        return backlog.queue is not None
    return letter.source_topic in sources.named or (is_genuine and letter.source_topic in sources.read)


def _checked_limit(limit: int | None) -> int | None:
    number = None if limit is None else as_int64(limit)
    if limit is not None and (number is None or number < 0):
        raise ConfigError(f"limit must be a non-negative integer or None, not {limit!r}.")
    return number


def _stalled_error(topic: str) -> RequestTimeout:
    return RequestTimeout(f"No dead letter arrived from {topic!r} within {STALL_TIMEOUT_S:g} s. Run `rayqueue status`.")
