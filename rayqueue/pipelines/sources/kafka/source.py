"""Copies partition n of a Kafka topic to partition n of the target, from the positions in a `KafkaSourceState`.

If the topic is deleted and created again, librdkafka continues at the same offsets in the new one. The source therefore
holds the records of each fetch until a later request has shown that the topic still has the same id.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, closing
from dataclasses import dataclass

import pyarrow as pa

from rayqueue.admin.dead_letters import as_records
from rayqueue.client.admin.queues import DeadLetter
from rayqueue.client.consumer.options import DEFAULT_OPTIONS
from rayqueue.common.protocol.dead_letters import Failure, RecordContent, error_text
from rayqueue.common.util.error_text import summary
from rayqueue.consumer import InternalConsumer
from rayqueue.errors import RayQueueError, SchemaMismatch, SchemaRegistryUnavailable
from rayqueue.pipelines.sources.kafka.state import Activity, KafkaOptions, KafkaSourceState, Partition, TopicState
from rayqueue.pipelines.sources.kafka.topic import (
    FETCH_WAIT_S,
    Fetched,
    KafkaFailed,
    KafkaTopic,
    position_after,
)
from rayqueue.pipelines.sources.kafka.values import RecordConverter
from rayqueue.pipelines.sources.source import MAX_STEP_S, Step, start_thread
from rayqueue.pipelines.sources.target import Converted, Target
from rayqueue.pipelines.stages.calls import CallFailed
from rayqueue.pipelines.stages.inputs.interface import InputFailed
from rayqueue.pipelines.stages.inputs.resending import RESEND_CHECK_INTERVAL_S, Resender, source_of, timestamp_of
from rayqueue.pipelines.stages.spec import MAX_RETRY_DELAY_S, StageSpec
from rayqueue.pipelines.stages.timer import Timer

POLL_INTERVAL_S = 2.0
RETRY_DELAY_S = 1.0


@dataclass
class _FetchedPartition:
    """Fetched records of one partition. `records` has those that no step contains yet."""

    partition: Partition
    fetched: Fetched
    records: pa.Table


@dataclass
class _Fetch:
    """The parts of one fetch that are not finished, and the request that has followed it."""

    parts: deque[_FetchedPartition]
    check: Future[TopicState]


class KafkaSource:
    """Implements `Source` for a Kafka topic. It fetches the records, and `KafkaSourceState` keeps the positions."""

    def __init__(self, spec: StageSpec, options: KafkaOptions, target: Target) -> None:
        self._spec = spec
        self._options = options
        self._target = target
        with ExitStack() as clients:
            self._kafka = clients.enter_context(closing(KafkaTopic(options.topic, options.kafka_config)))
            self._converter = RecordConverter(options.topic, spec.connection, options.decoding, options.columns)
            clients.callback(self._converter.close)
            member = InternalConsumer(DEFAULT_OPTIONS, spec.connection)
            clients.callback(member.close)
            self._resender = Resender(spec, member)
            self._clients = clients.pop_all()
        self.state = KafkaSourceState(spec.label, options)
        self._assigned: dict[int, Partition] = {}  # The partitions that the consumer fetches, by their numbers.
        self._poll: Future[TopicState] | None = None
        self._fetch: _Fetch | None = None
        self._fetch_backoff = Timer()  # After an outage, the fetch waits while this timer runs.

    @property
    def problem(self) -> str:
        return next(iter(list(self.state.problems.values())), "")

    def _outage(self, reason: object) -> str:
        return f"It cannot read {self._options.origin}: {reason}. Check that cluster, and the workers' access to it."

    def close(self) -> None:
        self._clients.close()

    # Polls

    @property
    def is_polling(self) -> bool:
        return self._poll is not None

    def begin_poll(self, number: int) -> None:
        shards = self.state.begin_poll(number)
        self._poll = start_thread(self._kafka.inspect, lambda partition: partition % self._options.shards in shards)

    def _check_poll(self) -> None:
        poll = self._poll
        if poll is None or not poll.done():
            return
        self._poll = None
        try:
            topic = poll.result()
        except KafkaFailed as error:
            self.state.report(Activity.POLL, self._outage(error))
        else:
            self.state.on_polled(topic, time.monotonic())
            self._target.grow(topic.partitions)

    # Reading

    def read(self, step: Step, timeout_s: float) -> float:
        self._drop_released()
        self._check_poll()
        if step.is_full:  # The target has no room. The polls continue, so the lag stays current.
            return 0.0
        self._resend(step)
        if self._poll is not None or step.shards:  # The poll's result and the resent letters must not wait for records.
            timeout_s = min(timeout_s, FETCH_WAIT_S)
        waited_s = 0.0
        if self._fetch is None:
            waited_s = self._start_fetch(timeout_s)
        if self._fetch is None:
            return waited_s
        started_s = time.monotonic()
        if self._fetch_backoff.is_running(started_s):
            time.sleep(timeout_s)
        else:
            wait([self._fetch.check], timeout_s)
        waited_s += time.monotonic() - started_s
        if not self._fetch_backoff.is_running(time.monotonic()) and self._fetch.check.done():
            self._continue_fetch(step, self._fetch)
        return waited_s

    def _drop_released(self) -> None:
        """Stops fetching the partitions of released shards, and discards their fetched records."""
        for partition in list(self._assigned.values()):
            if not self.state.owns(partition.shard):
                self._unassign(partition)
        if self._fetch is not None:
            self._fetch.parts = deque(part for part in self._fetch.parts if self.state.owns(part.partition.shard))

    def _start_fetch(self, timeout_s: float) -> float:
        """Returns the time for which it has waited for records."""
        started_s = time.monotonic()
        for partition in self.state.partitions():
            if partition.number not in self._assigned and partition.retry_at_s <= started_s:
                self._assign(partition)
        started_cpu_s = time.thread_time()
        fetched = self._kafka.fetch(timeout_s)
        waited_s = max(0.0, time.monotonic() - started_s - (time.thread_time() - started_cpu_s))
        if fetched:
            parts = deque(
                _FetchedPartition(self._assigned[number], part, part.records) for number, part in fetched.items()
            )
            self._fetch = _Fetch(parts, self._start_check(parts))
        return waited_s

    def _assign(self, partition: Partition) -> None:
        try:
            self._kafka.assign(partition.number, partition.position)
        except KafkaFailed as error:
            self._assign_later(partition, str(error))
        else:
            self._assigned[partition.number] = partition

    def _unassign(self, partition: Partition) -> None:
        self._kafka.unassign(partition.number)
        del self._assigned[partition.number]

    def _assign_later(self, partition: Partition, error: str) -> None:
        self.state.report(partition, self._outage(f"Partition {partition.number}: {error}"))
        partition.retry_at_s = time.monotonic() + RETRY_DELAY_S

    def _start_check(self, parts: deque[_FetchedPartition]) -> Future[TopicState]:
        out_of_range = {part.partition.number for part in parts if part.fetched.is_out_of_range}
        return start_thread(self._kafka.inspect, out_of_range.__contains__)

    def _continue_fetch(self, step: Step, fetch: _Fetch) -> None:
        deadline_s = time.monotonic() + MAX_STEP_S
        try:
            topic = fetch.check.result()
            self.state.check_topic_id(topic)
            while fetch.parts:
                self._copy(step, fetch.parts[0], deadline_s)
                if not fetch.parts[0].records.num_rows:
                    self._finish(step, fetch.parts.popleft(), topic)
                if step.is_full or time.monotonic() >= deadline_s:
                    break
        except KafkaFailed as error:  # The records stay in memory until a check of the topic's id succeeds.
            self.state.report(Activity.FETCH, self._outage(error))
            fetch.check = self._start_check(fetch.parts)
            self._fetch_backoff = Timer(time.monotonic() + RETRY_DELAY_S)
        except SchemaRegistryUnavailable as error:
            self.state.report(Activity.FETCH, f"It is waiting for the schema registry: {summary(error)}.")
            self._fetch_backoff = Timer(time.monotonic() + RETRY_DELAY_S)
        else:
            self.state.problems.pop(Activity.FETCH, None)
            if not fetch.parts:
                self._fetch = None

    def _copy(self, step: Step, part: _FetchedPartition, deadline_s: float) -> None:
        """Adds the next records of a part to a step."""
        partition = part.partition
        if not part.records.num_rows:  # The fetch has returned only markers, aborted records or an error.
            return
        self._target.grow(partition.number + 1)
        for converted in self._convert(part.records, partition.number):
            if converted.rows is None:
                step.add_letter(partition.shard.number, self._build_letter(converted, partition.number))
            else:
                step.add_rows(partition.shard.number, converted.rows, partition.number)
            part.records = part.records.slice(converted.raw.num_rows)
            self.state.move(step, partition, position_after(converted.raw))
            if step.is_full or time.monotonic() >= deadline_s:
                return

    def _convert(self, records: pa.Table, partition: int) -> Iterator[Converted]:
        try:
            yield from self._converter.convert(records, self._target, self._options.place_of(partition))
        except SchemaMismatch as error:
            reason = (
                f"The records in {self._options.place_of(partition)} do not fit the target. {error_text(str(error))}"
            )
            advice = "Change the schema of the target, and deploy the source again."
            raise InputFailed(CallFailed.of_deployment(reason.rstrip("."), advice)) from error

    def _build_letter(self, failed: Converted, partition: int) -> RecordContent:
        """Returns the dead letter of a record, or raises `InputFailed` if the source has no dead-letter topic."""
        raw = failed.raw
        offset = raw["offset"][0].as_py()
        error = error_text(str(failed.error))
        if self._spec.dead_letter_topic is None:
            place = self._options.place_of(partition)
            reason = f"Failed to copy the record at offset {offset} in {place}. {error.rstrip('.')}"
            advice = "Pass a dead_letter_topic to skip such records, or change the target. Then deploy it again."
            raise InputFailed(CallFailed.of_deployment(reason, advice))
        content: RecordContent | str = error
        if not raw["is_damaged"][0].as_py():
            content = RecordContent(raw["key"][0].as_py(), raw["value"][0].as_py(), raw["headers"][0].as_py() or [])
        failure = Failure(
            self._spec.group_id, self._options.topic, partition, offset, 1, error, raw["timestamp"][0].value
        )
        return self._target.build_letter(failure, content)

    def _finish(self, step: Step, part: _FetchedPartition, topic: TopicState) -> None:
        """Handles what has followed the records of a part."""
        partition = part.partition
        fetched = part.fetched
        if fetched.after is not None:
            self.state.move(step, partition, fetched.after)
            self.state.problems.pop(partition, None)
        if not fetched.error:
            return
        # librdkafka may have skipped records after the error, so the next fetch starts at the position again.
        self._unassign(partition)
        if fetched.is_out_of_range and partition.number in topic.ranges:
            self.state.skip_missing(step, partition, topic.ranges[partition.number], fetched.error)
        else:
            self._assign_later(partition, fetched.error)

    # Resent letters

    def _resend(self, step: Step) -> None:
        """Adds the next resent letters to a step, if the worker owns shard 0 and has committed the earlier ones."""
        resending = self.state.resending
        if resending is None or resending.is_committing or resending.backoff.is_running(time.monotonic()):
            return
        try:
            taken = self._resender.take(resending.committed)
            outcomes = [] if taken is None else self._convert_letters(list(taken.letters.values()))
        except RayQueueError as error:  # The records of the topic must not wait for the letters.
            self.state.report(
                Activity.RESEND, f"It cannot process the dead letters that were resent: {summary(error)}."
            )
            resending.backoff = Timer(time.monotonic() + MAX_RETRY_DELAY_S)
            return
        self.state.problems.pop(Activity.RESEND, None)
        if taken is None:
            # Without a dead-letter topic, only a request from before the deployment can be waiting.
            interval_s = RESEND_CHECK_INTERVAL_S if self._spec.dead_letter_topic else MAX_RETRY_DELAY_S
            resending.backoff = Timer(time.monotonic() + interval_s)
            return
        for partition, outcome in outcomes:
            if isinstance(outcome, RecordContent):
                step.add_letter(0, outcome)
            else:
                # Any writer of the dead-letter topic can forge the partition.
                step.add_rows(0, outcome, partition % self._target.topic.partition_count)
        self.state.on_resent(step, len(taken.letters), taken.position_at(taken.end))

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
