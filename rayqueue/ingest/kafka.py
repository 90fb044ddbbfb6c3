"""The source of `ingest_kafka`. It copies partition n of a Kafka topic to partition n of the target.

Partition n belongs to shard `n % shards`. Its entry in the ledger is its only position, so the source needs no group in
the other cluster. A poll fetches the ends of the partitions, which give the lag.

If the topic is deleted and created again, librdkafka continues at the same offsets in the new one. The source therefore
holds the records of each fetch until a later request has shown that the topic still has the same id.
"""

from __future__ import annotations

import enum
import logging
import math
import shlex
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, wait
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa

from rayqueue._internal.error_text import summary
from rayqueue.client.admin.queues import DeadLetter
from rayqueue.client.consumer.options import DEFAULT_OPTIONS
from rayqueue.consumer import InternalConsumer
from rayqueue.data.topic_range import OnMissing
from rayqueue.errors import RayQueueError, SchemaMismatch, SchemaRegistryUnavailable
from rayqueue.ingest.kafka_topic import (
    FETCH_WAIT_S,
    Fetched,
    KafkaFailed,
    KafkaTopic,
    OffsetRange,
    TopicState,
    position_after,
)
from rayqueue.ingest.kafka_values import RecordConverter
from rayqueue.ingest.source import MAX_STEP_S, Backlog, Shard, Step, start_thread
from rayqueue.ingest.target import Converted, Target
from rayqueue.operations.dead_letters import as_records
from rayqueue.protocol.dead_letters import Failure, RecordContent, error_text
from rayqueue.protocol.ledger import (
    PARTITION_PREFIX,
    POLL_KEY,
    RESENT_KEY,
    KafkaEntry,
    decode_kafka_entry,
    kafka_key,
)
from rayqueue.stage.calls import CallFailed
from rayqueue.stage.inputs.interface import InputFailed
from rayqueue.stage.inputs.resending import RESEND_CHECK_INTERVAL_S, Resender, ResendPosition, source_of, timestamp_of
from rayqueue.stage.spec import MAX_RETRY_DELAY_S, StageSpec

log = logging.getLogger("rayqueue.stage")

POLL_INTERVAL_S = 2.0
RETRY_DELAY_S = 1.0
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


class _Activity(enum.Enum):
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
class _Partition:
    """A partition of the Kafka topic.

    Attributes:
        position: The position after the steps so far.
        ends: The results of the polls that the position has not reached, in increasing order.
        assign_s: The time at which the consumer starts to fetch it, or None while it does so.
        blocked_s: The time since which the polls have found an open transaction at the position, or None.
    """

    number: int
    shard: _KafkaShard
    position: KafkaEntry
    ends: deque[_PolledEnd] = field(default_factory=deque)
    assign_s: float | None = -math.inf
    blocked_s: float | None = None


@dataclass(eq=False)
class _KafkaShard:
    """The partitions of one shard.

    Attributes:
        polled_in: The number of the last poll that has succeeded, or 0.
        awaited_poll: The number of the last poll for which a client waits, or 0.
    """

    number: Shard
    partitions: dict[int, _Partition] = field(default_factory=dict)
    polled_in: int = 0
    awaited_poll: int = 0


class _Poll(NamedTuple):
    number: int
    shards: list[_KafkaShard]
    result: Future[TopicState]


@dataclass
class _Run:
    """Fetched records of one partition. `records` has those that no step contains yet."""

    partition: _Partition
    fetched: Fetched
    records: pa.Table


@dataclass
class _Fetch:
    """The runs of one fetch that are not finished, and the request that has followed it."""

    runs: deque[_Run]
    check: Future[TopicState]


@dataclass
class _Resending:
    """The state of the resent letters in the worker that owns shard 0.

    Attributes:
        committed: The last position in the ledger.
        check_s: The time at which the worker next asks for letters.
        is_committing: Whether a step has letters whose position the worker has not read back from the ledger yet.
    """

    committed: ResendPosition | None = None
    check_s: float = -math.inf
    is_committing: bool = False


class KafkaSource:
    """Implements `Source`."""

    def __init__(self, spec: StageSpec, options: KafkaOptions, target: Target) -> None:
        self._spec = spec
        self._options = options
        self._target = target
        with ExitStack() as clients:
            self._kafka = clients.enter_context(closing(KafkaTopic(options.topic, options.kafka_config)))
            self._converter = RecordConverter(options.topic, spec.connection, options.decoding)
            clients.callback(self._converter.close)
            member = InternalConsumer(DEFAULT_OPTIONS, spec.connection)
            clients.callback(member.close)
            self._resender = Resender(spec, member)
            self._clients = clients.pop_all()
        self._shards: dict[Shard, _KafkaShard] = {}
        self._last_poll = 0
        self._poll: _Poll | None = None
        self._fetch: _Fetch | None = None
        self._continue_s = -math.inf  # After an outage, the fetch waits until this time.
        self._resending: _Resending | None = None
        self._problems: dict[_Activity | _Partition, str] = {}

    @property
    def problem(self) -> str:
        return next(iter(list(self._problems.values())), "")

    def _report(self, subject: _Activity | _Partition, problem: str) -> None:
        if subject not in self._problems:
            log.warning("The source %r tries again. %s", self._spec.label, problem)
        self._problems[subject] = problem

    def _outage(self, reason: object) -> str:
        return f"It cannot read {self._options.origin}: {reason}. Check that cluster, and the workers' access to it."

    def _place(self, partition: int) -> str:
        return f"partition {partition} of {self._options.origin}"

    def close(self) -> None:
        self._clients.close()

    # Shards and their positions

    def acquire(self, shard: Shard, records: Mapping[bytes, bytes]) -> None:
        owned = _KafkaShard(shard)
        self._shards[shard] = owned
        self._add_partitions(owned, len(self._options.start_offsets))
        if shard == 0:
            self._resending = _Resending()
        for key, value in records.items():
            if key.startswith(PARTITION_PREFIX):
                number = int(key.removeprefix(PARTITION_PREFIX))
                owned.partitions[number] = _Partition(number, owned, decode_kafka_entry(value))
            else:
                self.on_request(shard, key, value)

    def _add_partitions(self, owned: _KafkaShard, count: int) -> None:
        if owned.number >= self._options.shards:  # A user has added this partition to the ledger.
            return
        starts = self._options.start_offsets
        for number in range(owned.number, count, self._options.shards):
            if number not in owned.partitions:
                start = KafkaEntry(starts[number] if number < len(starts) else 0)
                owned.partitions[number] = _Partition(number, owned, start)

    def release(self, shard: Shard) -> None:
        owned = self._shards.pop(shard)
        for partition in owned.partitions.values():
            self._problems.pop(partition, None)
            if partition.assign_s is None:
                self._kafka.unassign(partition.number)
        if self._fetch is not None:
            self._fetch.runs = deque(run for run in self._fetch.runs if run.partition.shard is not owned)
        if shard == 0:
            self._resending = None
            self._problems.pop(_Activity.RESEND, None)

    def on_request(self, shard: Shard, key: bytes, value: bytes) -> None:
        if key == POLL_KEY:
            self._shards[shard].awaited_poll = self._last_poll + 1
        elif key == RESENT_KEY and shard == 0:
            self._resending = _Resending(msgspec.json.decode(value, type=ResendPosition))

    def _move(self, step: Step, partition: _Partition, position: KafkaEntry) -> None:
        if position.offset <= partition.position.offset:
            return
        partition.position = position
        partition.blocked_s = None
        while partition.ends and partition.ends[0].offset <= position.offset:
            partition.ends.popleft()
        step.set_entry(partition.shard.number, kafka_key(partition.number), msgspec.json.encode(position))

    def has_served(self, shard: Shard, poll: int) -> bool:
        owned = self._shards[shard]
        for partition in owned.partitions.values():
            if partition.ends and partition.ends[0].poll <= poll:
                return False
        return owned.polled_in >= poll

    def backlog(self, shard: Shard) -> Backlog:
        owned = self._shards[shard]
        if not owned.polled_in or _Activity.POLL in self._problems:
            return Backlog(None)
        return Backlog(sum(one.ends[-1].offset - one.position.offset for one in owned.partitions.values() if one.ends))

    # Polls

    @property
    def is_polling(self) -> bool:
        return self._poll is not None

    def begin_poll(self, number: int) -> None:
        shards = dict(self._shards)
        result = start_thread(self._kafka.inspect, lambda partition: partition % self._options.shards in shards)
        self._last_poll = number
        self._poll = _Poll(number, list(shards.values()), result)

    def _check_poll(self) -> None:
        poll = self._poll
        if poll is None or not poll.result.done():
            return
        self._poll = None
        try:
            state = poll.result.result()
        except KafkaFailed as error:
            self._report(_Activity.POLL, self._outage(error))
            return
        self._check_topic_id(state)
        self._problems.pop(_Activity.POLL, None)
        self._target.grow(state.partitions)
        for owned in poll.shards:
            if self._shards.get(owned.number) is owned:
                self._add_partitions(owned, state.partitions)
                for number in owned.partitions.keys() & state.ranges.keys():
                    self._add_range(owned.partitions[number], state.ranges[number])
                owned.polled_in = poll.number
        self._report_open_transaction()

    def _check_topic_id(self, state: TopicState) -> None:
        if state.topic_id and self._options.topic_id and state.topic_id != self._options.topic_id:
            reason = (
                f"The topic {self._options.origin} is not the one that the source has read. It was deleted and created "
                "again, or the servers belong to another cluster"
            )
            raise self._lost_position(reason)

    def _lost_position(self, reason: str) -> InputFailed:
        advice = (
            f"Run 'rayqueue stage delete {shlex.quote(self._spec.label)}', and deploy the source again. It then copies "
            "the whole topic, or only its new records with auto.offset.reset=latest. The target keeps its records."
        )
        return InputFailed(CallFailed.of_deployment(reason, advice))

    def _add_range(self, partition: _Partition, offsets: OffsetRange) -> None:
        ends = partition.ends
        position = partition.position.offset
        if offsets.end > (ends[-1].offset if ends else position):
            # The result also stands for the earlier polls that have failed.
            first_poll = ends.pop().poll if len(ends) == MAX_POLLED_ENDS else partition.shard.polled_in + 1
            ends.append(_PolledEnd(first_poll, offsets.end))
        if not offsets.stable_end <= position < offsets.end:
            partition.blocked_s = None
        elif partition.blocked_s is None:
            partition.blocked_s = time.monotonic()

    def _report_open_transaction(self) -> None:
        for owned in self._shards.values():
            limit_s = OPEN_TRANSACTION_S if self.has_served(owned.number, owned.awaited_poll) else AWAITED_TRANSACTION_S
            for partition in owned.partitions.values():
                if partition.blocked_s is not None and time.monotonic() - partition.blocked_s >= limit_s:
                    problem = (
                        f"An open transaction at offset {partition.position.offset} blocks "
                        f"{self._place(partition.number)}. If its producer has ended, find it with "
                        "'kafka-transactions.sh find-hanging'."
                    )
                    self._report(_Activity.TRANSACTION, problem)
                    return
        self._problems.pop(_Activity.TRANSACTION, None)

    # Reading

    def read(self, step: Step, timeout_s: float) -> float:
        self._check_poll()
        self._resend(step)
        if self._poll is not None or step.shards:
            timeout_s = min(timeout_s, FETCH_WAIT_S)
        waited_s = 0.0
        if self._fetch is None:
            waited_s = self._start_fetch(timeout_s)
        if self._fetch is None:
            return waited_s
        started_s = time.monotonic()
        if started_s < self._continue_s:
            time.sleep(timeout_s)
        else:
            wait([self._fetch.check], timeout_s)
        waited_s += time.monotonic() - started_s
        if time.monotonic() >= self._continue_s and self._fetch.check.done():
            self._continue_fetch(step, self._fetch)
        return waited_s

    def _start_fetch(self, timeout_s: float) -> float:
        """Returns the time for which it has waited for records."""
        started_s = time.monotonic()
        partitions = {}
        for owned in self._shards.values():
            partitions.update(owned.partitions)
        for partition in partitions.values():
            if partition.assign_s is not None and partition.assign_s <= started_s:
                self._assign(partition)
        started_cpu_s = time.thread_time()
        fetched = self._kafka.fetch(timeout_s)
        waited_s = max(0.0, time.monotonic() - started_s - (time.thread_time() - started_cpu_s))
        if fetched:
            runs = deque(_Run(partitions[number], part, part.records) for number, part in fetched.items())
            self._fetch = _Fetch(runs, self._start_check(runs))
        return waited_s

    def _assign(self, partition: _Partition) -> None:
        try:
            self._kafka.assign(partition.number, partition.position)
        except KafkaFailed as error:
            self._assign_later(partition, str(error))
        else:
            partition.assign_s = None

    def _assign_later(self, partition: _Partition, error: str) -> None:
        self._report(partition, self._outage(f"Partition {partition.number}: {error}"))
        partition.assign_s = time.monotonic() + RETRY_DELAY_S

    def _start_check(self, runs: deque[_Run]) -> Future[TopicState]:
        out_of_range = {run.partition.number for run in runs if run.fetched.is_out_of_range}
        return start_thread(self._kafka.inspect, out_of_range.__contains__)

    def _continue_fetch(self, step: Step, fetch: _Fetch) -> None:
        deadline_s = time.monotonic() + MAX_STEP_S
        try:
            state = fetch.check.result()
            self._check_topic_id(state)
            while fetch.runs:
                self._copy(step, fetch.runs[0], deadline_s)
                if not fetch.runs[0].records.num_rows:
                    self._finish(step, fetch.runs.popleft(), state)
                if step.is_full or time.monotonic() >= deadline_s:
                    break
        except KafkaFailed as error:
            self._report(_Activity.FETCH, self._outage(error))
            fetch.check = self._start_check(fetch.runs)
            self._continue_s = time.monotonic() + RETRY_DELAY_S
        except SchemaRegistryUnavailable as error:
            self._report(_Activity.FETCH, f"It is waiting for the schema registry: {summary(error)}.")
            self._continue_s = time.monotonic() + RETRY_DELAY_S
        else:
            self._problems.pop(_Activity.FETCH, None)
            if not fetch.runs:
                self._fetch = None

    def _copy(self, step: Step, run: _Run, deadline_s: float) -> None:
        """Adds the next records of a run to a step."""
        partition = run.partition
        if not run.records.num_rows:
            return
        self._target.grow(partition.number + 1)
        for converted in self._convert(run.records, partition.number):
            if converted.rows is None:
                step.add_letter(partition.shard.number, self._build_letter(converted, partition.number))
            else:
                step.add_rows(partition.shard.number, converted.rows, partition.number)
            run.records = run.records.slice(converted.raw.num_rows)
            self._move(step, partition, position_after(converted.raw))
            if step.is_full or time.monotonic() >= deadline_s:
                return

    def _convert(self, records: pa.Table, partition: int) -> Iterator[Converted]:
        try:
            yield from self._converter.convert(records, self._target, self._place(partition))
        except SchemaMismatch as error:
            reason = f"The records in {self._place(partition)} do not fit the target. {error_text(str(error))}"
            advice = "Change the schema of the target, and deploy the source again."
            raise InputFailed(CallFailed.of_deployment(reason.rstrip("."), advice)) from error

    def _build_letter(self, failed: Converted, partition: int) -> RecordContent:
        """Returns the dead letter of a record, or raises `InputFailed` if the source has no dead-letter topic."""
        raw = failed.raw
        offset = raw["offset"][0].as_py()
        error = error_text(str(failed.error))
        if self._spec.dead_letter_topic is None:
            reason = f"Failed to copy the record at offset {offset} in {self._place(partition)}. {error.rstrip('.')}"
            advice = "Pass a dead_letter_topic to skip such records, or change the target. Then deploy it again."
            raise InputFailed(CallFailed.of_deployment(reason, advice))
        content: RecordContent | str = error
        if not raw["is_damaged"][0].as_py():
            content = RecordContent(raw["key"][0].as_py(), raw["value"][0].as_py(), raw["headers"][0].as_py() or [])
        failure = Failure(
            self._spec.group_id, self._options.topic, partition, offset, 1, error, raw["timestamp"][0].value
        )
        return self._target.build_letter(failure, content)

    def _finish(self, step: Step, run: _Run, state: TopicState) -> None:
        """Handles what has followed the records of a run."""
        partition = run.partition
        fetched = run.fetched
        if fetched.after is not None:
            self._move(step, partition, fetched.after)
            self._problems.pop(partition, None)
        if not fetched.error:
            return
        self._kafka.unassign(partition.number)
        partition.assign_s = time.monotonic()
        if fetched.is_out_of_range and partition.number in state.ranges:
            self._skip_missing(step, partition, state.ranges[partition.number], fetched.error)
        else:
            self._assign_later(partition, fetched.error)

    def _skip_missing(self, step: Step, partition: _Partition, offsets: OffsetRange, error: str) -> None:
        """Moves a position that the log lacks to the start of the log, or raises `InputFailed`."""
        offset = partition.position.offset
        place = self._place(partition.number)
        if offset >= offsets.start:
            raise self._lost_position(
                f"The log of {place} was truncated below offset {offset}, up to which the source has copied it. An "
                f"unclean leader election can cause that. librdkafka reports: {error}"
            )
        reason = f"The offsets {offset} to {offsets.start - 1} of {place} were deleted before the source has read them"
        if self._options.on_missing == "error":
            advice = "To continue with the oldest record, deploy the source with on_missing='earliest'."
            raise InputFailed(CallFailed.of_deployment(reason, advice))
        log.warning("%s. The source %r continues with the oldest record.", reason, self._spec.label)
        self._move(step, partition, KafkaEntry(offsets.start))

    # Resent letters

    def _resend(self, step: Step) -> None:
        """Adds the next resent letters to a step, if the worker owns shard 0 and has committed the earlier ones."""
        resending = self._resending
        if resending is None or resending.is_committing or time.monotonic() < resending.check_s:
            return
        try:
            taken = self._resender.take(resending.committed)
            outcomes = [] if taken is None else self._convert_letters(list(taken.letters.values()))
        except RayQueueError as error:  # The records of the topic must not wait for the letters.
            self._report(_Activity.RESEND, f"It cannot process the dead letters that were resent: {summary(error)}.")
            resending.check_s = time.monotonic() + MAX_RETRY_DELAY_S
            return
        self._problems.pop(_Activity.RESEND, None)
        if taken is None:
            # Without a dead-letter topic, only a request from before the deployment can be waiting.
            interval_s = RESEND_CHECK_INTERVAL_S if self._spec.dead_letter_topic else MAX_RETRY_DELAY_S
            resending.check_s = time.monotonic() + interval_s
            return
        for partition, outcome in outcomes:
            if isinstance(outcome, RecordContent):
                step.add_letter(0, outcome)
            else:
                # Any writer of the dead-letter topic can forge the partition.
                step.add_rows(0, outcome, partition % self._target.topic.partition_count)
        step.resent[0] += len(taken.letters)
        step.set_entry(0, RESENT_KEY, msgspec.json.encode(taken.position_at(taken.end)))
        resending.is_committing = True

    def _convert_letters(self, letters: list[DeadLetter]) -> list[tuple[int, pa.RecordBatch | RecordContent]]:
        """Returns the rows of the letters, and a new letter for each one that fails again, with their partitions."""
        by_partition = defaultdict(list)
        for letter in letters:
            by_partition[source_of(letter)[0]].append(letter)
        self._target.refresh()
        outcomes: list[tuple[int, pa.RecordBatch | RecordContent]] = []
        for partition, own in by_partition.items():
            records = pa.table(as_records(own, [timestamp_of(letter) for letter in own]))
            records = records.append_column("offset", [[source_of(letter)[1] for letter in own]])
            records = records.append_column("is_damaged", [[False] * len(own)])
            for converted in self._convert(records, partition):
                outcome = self._build_letter(converted, partition) if converted.rows is None else converted.rows
                outcomes.append((partition, outcome))
        return outcomes
