"""The positions of a Kafka source, and the decisions about them. It does no I/O.

Partition n belongs to shard `n % shards`. Its entry in the ledger is its only position, so the source needs no group in
the other cluster. A poll fetches the ends of the partitions, which give the lag.
"""

from __future__ import annotations

import enum
import logging
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from rayqueue.common.protocol.ledger import (
    PARTITION_PREFIX,
    POLL_KEY,
    RESENT_KEY,
    KafkaEntry,
    decode_kafka_entry,
    kafka_key,
)
from rayqueue.common.util.commands import advised
from rayqueue.pipelines.datasets.topic_range import OnMissing
from rayqueue.pipelines.sources.source import Backlog, Shard, Step
from rayqueue.pipelines.stages.calls import CallFailed
from rayqueue.pipelines.stages.inputs.interface import InputFailed
from rayqueue.pipelines.stages.inputs.resending import ResendPosition
from rayqueue.pipelines.stages.timer import Timer

log = logging.getLogger("rayqueue.stage")

# The source reports a transaction that has blocked a partition for this time. The first value is Kafka's default
# transaction.timeout.ms, and the second applies while a client waits for the partition.
OPEN_TRANSACTION_S = 60.0
AWAITED_TRANSACTION_S = 5.0
# A partition that lags behind more polls joins the latest ones.
MAX_POLLED_ENDS = 100


@dataclass(frozen=True)
class KafkaOptions:
    """The `source_options` of a Kafka source. `ingest_kafka` describes the fields that are not listed here.

    Attributes:
        origin: The servers and the topic, for the status.
        decoding: `value_format` and the other settings of a decoder. It is empty for an untyped target.
        topic_id: The id that the topic had at the source's first deployment. See `TopicState`.
        start_offsets: The first offset to copy, for each partition that it had then. Later partitions start at 0.
        shards: The number of shards in the ledger.
    """

    origin: str
    topic: str
    kafka_config: Mapping[str, Any] = field(repr=False)
    decoding: Mapping[str, Any] = field(repr=False)
    add_columns: bool
    on_missing: OnMissing
    topic_id: str = ""
    start_offsets: Sequence[int] = ()
    shards: int = 0
    columns: Sequence[str] | None = None

    def place_of(self, partition: int) -> str:
        """Returns the name of a partition in messages."""
        return f"partition {partition} of {self.origin}"


class OffsetRange(NamedTuple):
    """The log start offset, the last stable offset and the high watermark of a partition."""

    start: int
    stable_end: int
    end: int


class TopicState(NamedTuple):
    """The result of `KafkaTopic.inspect`. The id is in hexadecimal digits, or "" if the cluster has no topic ids."""

    topic_id: str
    partitions: int
    ranges: dict[int, OffsetRange]


class Activity(enum.Enum):
    """What can have a problem, apart from a partition."""

    POLL = enum.auto()
    FETCH = enum.auto()
    RESEND = enum.auto()
    TRANSACTION = enum.auto()


class _PolledEnd(NamedTuple):
    """A high watermark, and the first poll that is served only when the position has reached it."""

    poll: int
    offset: int


@dataclass(eq=False)
class Partition:
    """A partition of the Kafka topic.

    Attributes:
        position: The position after the steps so far.
        ends: The results of the polls that the position has not reached, in increasing order.
        retry_at_s: The end of the delay after a failed fetch.
        blocked_since_s: The time since which the polls have found an open transaction at the position, or None.
    """

    number: int
    shard: _KafkaShard
    position: KafkaEntry
    ends: deque[_PolledEnd] = field(default_factory=deque)
    retry_at_s: float = 0.0
    blocked_since_s: float | None = None


@dataclass(eq=False)
class _KafkaShard:
    """The partitions of one shard.

    Attributes:
        polled_in: The number of the last poll that has succeeded, or 0.
        awaited_poll: The number of the last poll for which a client waits, or 0.
    """

    number: Shard
    partitions: dict[int, Partition] = field(default_factory=dict)
    polled_in: int = 0
    awaited_poll: int = 0


@dataclass
class _Resending:
    """The state of the resent letters in the worker that owns shard 0.

    Attributes:
        committed: The last position in the ledger.
        backoff: The worker does not ask for letters while this timer runs.
        is_committing: Whether a step has letters whose position the worker has not read back from the ledger yet.
    """

    committed: ResendPosition | None = None
    backoff: Timer = field(default_factory=Timer)
    is_committing: bool = False


class KafkaSourceState:
    """Implements `SourceState`. All times are monotonic and in seconds.

    Args:
        label: The name of the source.
        options: Its options.

    Attributes:
        resending: The state of the resent letters, or None unless the worker owns shard 0.
        problems: Why the source keeps retrying each activity or partition.
    """

    def __init__(self, label: str, options: KafkaOptions) -> None:
        self.resending: _Resending | None = None
        self.problems: dict[Activity | Partition, str] = {}
        self._label = label
        self._options = options
        self._shards: dict[Shard, _KafkaShard] = {}
        self._last_poll = 0
        self._polled_shards: list[_KafkaShard] = []  # The shards at the start of that poll.

    def report(self, subject: Activity | Partition, problem: str) -> None:
        if subject not in self.problems:
            log.warning("The source %r tries again. %s", self._label, problem)
        self.problems[subject] = problem

    # Shards and their positions

    def acquire(self, shard: Shard, records: Mapping[bytes, bytes]) -> None:
        owned = _KafkaShard(shard)
        self._shards[shard] = owned
        self._add_partitions(owned, len(self._options.start_offsets))
        if shard == 0:
            self.resending = _Resending()
        for key, value in records.items():
            if key.startswith(PARTITION_PREFIX):
                number = int(key.removeprefix(PARTITION_PREFIX))
                owned.partitions[number] = Partition(number, owned, decode_kafka_entry(value))
            else:
                self.on_request(shard, key, value)

    def _add_partitions(self, owned: _KafkaShard, count: int) -> None:
        if owned.number >= self._options.shards:  # A user has added this partition to the ledger.
            return
        starts = self._options.start_offsets
        for number in range(owned.number, count, self._options.shards):
            if number not in owned.partitions:
                start = KafkaEntry(starts[number] if number < len(starts) else 0)
                owned.partitions[number] = Partition(number, owned, start)

    def release(self, shard: Shard) -> None:
        for partition in self._shards.pop(shard).partitions.values():
            self.problems.pop(partition, None)
        if shard == 0:
            self.resending = None
            self.problems.pop(Activity.RESEND, None)

    def owns(self, shard: _KafkaShard) -> bool:
        """Returns False after a release, also if the shard has returned. Its positions may have moved meanwhile."""
        return self._shards.get(shard.number) is shard

    def partitions(self) -> list[Partition]:
        return [partition for owned in self._shards.values() for partition in owned.partitions.values()]

    def on_request(self, shard: Shard, key: bytes, value: bytes) -> None:
        if key == POLL_KEY:
            self._shards[shard].awaited_poll = self._last_poll + 1
        elif key == RESENT_KEY and shard == 0:  # The step with the resent letters has been committed.
            self.resending = _Resending(msgspec.json.decode(value, type=ResendPosition))

    def move(self, step: Step, partition: Partition, position: KafkaEntry) -> None:
        """Advances a partition in the step that has its records."""
        if position.offset <= partition.position.offset:  # The end of a fetch often repeats the last position.
            return
        partition.position = position
        partition.blocked_since_s = None
        while partition.ends and partition.ends[0].offset <= position.offset:
            partition.ends.popleft()
        step.set_entry(partition.shard.number, kafka_key(partition.number), msgspec.json.encode(position))

    def on_resent(self, step: Step, letters: int, position: ResendPosition) -> None:
        """Stores the position after resent letters in their step. No further ones are taken before its commit."""
        assert self.resending is not None
        step.resent[0] += letters
        step.set_entry(0, RESENT_KEY, msgspec.json.encode(position))
        self.resending.is_committing = True

    def is_caught_up(self, shard: Shard, poll: int) -> bool:
        owned = self._shards[shard]
        for partition in owned.partitions.values():
            if partition.ends and partition.ends[0].poll <= poll:
                return False
        return owned.polled_in >= poll

    def backlog(self, shard: Shard) -> Backlog:
        owned = self._shards[shard]
        if not owned.polled_in or Activity.POLL in self.problems:
            return Backlog(None)
        return Backlog(sum(one.ends[-1].offset - one.position.offset for one in owned.partitions.values() if one.ends))

    # Polls

    def begin_poll(self, number: int) -> set[Shard]:
        """Returns the shards for whose partitions the caller must look up the offsets."""
        self._last_poll = number
        self._polled_shards = list(self._shards.values())
        return set(self._shards)

    def on_polled(self, topic: TopicState, now_s: float) -> None:
        """Adds the new partitions and the ends of all, or raises `InputFailed`."""
        self.check_topic_id(topic)
        self.problems.pop(Activity.POLL, None)
        for owned in filter(self.owns, self._polled_shards):
            self._add_partitions(owned, topic.partitions)
            for number in owned.partitions.keys() & topic.ranges.keys():
                self._add_range(owned.partitions[number], topic.ranges[number], now_s)
            owned.polled_in = self._last_poll
        self._report_open_transaction(now_s)

    def _add_range(self, partition: Partition, offsets: OffsetRange, now_s: float) -> None:
        ends = partition.ends
        position = partition.position.offset
        if offsets.end > (ends[-1].offset if ends else position):
            # The result also stands for the earlier polls that have failed.
            first_poll = ends.pop().poll if len(ends) == MAX_POLLED_ENDS else partition.shard.polled_in + 1
            ends.append(_PolledEnd(first_poll, offsets.end))
        if not offsets.stable_end <= position < offsets.end:
            partition.blocked_since_s = None
        elif partition.blocked_since_s is None:  # The next records wait for the end of a transaction.
            partition.blocked_since_s = now_s

    def _report_open_transaction(self, now_s: float) -> None:
        for owned in self._shards.values():
            limit_s = (
                OPEN_TRANSACTION_S if self.is_caught_up(owned.number, owned.awaited_poll) else AWAITED_TRANSACTION_S
            )
            for partition in owned.partitions.values():
                if partition.blocked_since_s is not None and now_s - partition.blocked_since_s >= limit_s:
                    problem = (
                        f"An open transaction at offset {partition.position.offset} blocks "
                        f"{self._options.place_of(partition.number)}. If its producer has ended, find it with "
                        "'kafka-transactions.sh find-hanging'."
                    )
                    self.report(Activity.TRANSACTION, problem)
                    return
        self.problems.pop(Activity.TRANSACTION, None)

    # Positions that the topic lacks

    def check_topic_id(self, topic: TopicState) -> None:
        """Raises `InputFailed` if the positions belong to another topic. An old cluster has no topic ids."""
        if topic.topic_id and self._options.topic_id and topic.topic_id != self._options.topic_id:
            reason = (
                f"The topic {self._options.origin} is not the one that the source has read. It was deleted and created "
                "again, or the servers belong to another cluster"
            )
            raise self._lost_position(reason)

    def _lost_position(self, reason: str) -> InputFailed:
        advice = (
            f"Run {advised('stage delete', self._label)}, and deploy the source again. It then copies "
            "the whole topic, or only its new records with auto.offset.reset=latest. The target keeps its records."
        )
        return InputFailed(CallFailed.of_deployment(reason, advice))

    def skip_missing(self, step: Step, partition: Partition, offsets: OffsetRange, error: str) -> None:
        """Moves a position that the log lacks to the start of the log, or raises `InputFailed`."""
        offset = partition.position.offset
        place = self._options.place_of(partition.number)
        if offset >= offsets.start:  # Retention is not the cause, so the target may have records that Kafka has lost.
            raise self._lost_position(
                f"The log of {place} was truncated below offset {offset}, up to which the source has copied it. An "
                f"unclean leader election can cause that. librdkafka reports: {error}"
            )
        reason = f"The offsets {offset} to {offsets.start - 1} of {place} were deleted before the source has read them"
        if self._options.on_missing == "error":
            advice = "To continue with the oldest record, deploy the source with on_missing='earliest'."
            raise InputFailed(CallFailed.of_deployment(reason, advice))
        log.warning("%s. The source %r continues with the oldest record.", reason, self._label)
        self.move(step, partition, KafkaEntry(offsets.start))
