"""The loop of a stage's worker, which does not depend on Ray.

The loop reads batches, starts the calls that `CallSchedule` chooses, and collects their results in the order of the
records. It writes them in one short transaction with its offsets after `commit_interval`, and before it gives up a
partition. A transaction that fails is repeated with the same results for as long as the worker owns their partitions.
Otherwise the worker continues from the group's offsets.
"""

from __future__ import annotations

import logging
import math
import queue
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, fields
from functools import partial
from typing import Any, TypeVar

from rayqueue._internal.backoff import doubled
from rayqueue._internal.error_text import summary, with_traceback
from rayqueue.client.admin.stages import StageProgress
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.consumer import Consumer, InternalConsumer
from rayqueue.data.connection import connect
from rayqueue.errors import (
    ClusterNotRunning,
    CommitOutcomeUnknown,
    OffsetOutOfRange,
    PartitionNotOwned,
    ProducerFenced,
    RayQueueError,
    StageFailed,
    StaleMemberEpoch,
    TransactionAbortable,
    UndecodableValue,
    UnknownMember,
    UnknownTopicOrPartition,
    Wakeup,
)
from rayqueue.protocol.dead_letters import Failure, RecordContent, error_report, error_text
from rayqueue.stage.batch import RESENT_LANE, Batch
from rayqueue.stage.function import UserFunction, is_environment_error
from rayqueue.stage.output import InvalidResult, OutputProducer, PendingOutput, ResultBuilder
from rayqueue.stage.policies import SUSPICION_S, FailureStreak
from rayqueue.stage.resending import Resender, ResendPosition
from rayqueue.stage.schedule import MAX_RETRY_DELAY_S, Call, CallSchedule
from rayqueue.stage.source import RecordReader, StageInput
from rayqueue.stage.spec import StageSpec
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.stage")

T = TypeVar("T")

# The transaction of a worker that dies while it commits blocks the target's readers for at most this time.
TRANSACTION_TIMEOUT_MS = 20_000
MAX_POLL_S = 0.25  # A waiting worker notices a request to stop after this time.
MIN_RECOVERY_DELAY_S = 0.05
# A worker commits before `commit_interval` has passed if it holds this much output.
MAX_PENDING_BYTES = 16 << 20
# A loop that wakes up this late has been blocked by a call that holds the GIL.
BLOCKED_LOOP_S = 1.0
RESEND_CHECK_INTERVAL_S = 1.0
# A worker that works off the batches which it has read ahead still polls this often.
REBALANCE_CHECK_INTERVAL_S = 1.0

# The group rejects the offsets of a member that has lost their partitions with these errors.
_OWNERSHIP_ERRORS = (PartitionNotOwned, StaleMemberEpoch, UnknownMember)

# Reports the records of the running calls, and returns how many workers have died on one. See `CrashTracker.announce`.
Announce = Callable[[Sequence[int]], int]
# Receives the number of successful calls and the id of a failed record. See `FailureStreak.add`.
CountFailure = Callable[[int, int], int]


@dataclass(frozen=True)
class WorkerState:
    """The state of a worker. All times are in seconds.

    Attributes:
        is_ready: Whether it has constructed the user's class and has connected.
        idle_s: The time that it has spent waiting for records or for a retry since it became ready.
        ready_s: The time since then.
        successes: The number of calls whose results it has added to its output.
        call_s: The age of its oldest running call, or 0.
        call_place: The partition and the first offset of that call in words, or "".
        overdue_records: The ids of that call's records if it has exceeded `batch_timeout`.
        problem: Why it keeps retrying, or "".
        error: The last error with its traceback, or "".
    """

    is_ready: bool = False
    idle_s: float = 0.0
    ready_s: float = 0.0
    successes: int = 0
    call_s: float = 0.0
    call_place: str = ""
    overdue_records: Sequence[int] = ()
    problem: str = ""
    error: str = ""

    @staticmethod
    def of(report: Any) -> WorkerState:
        """Converts the report of a worker of any release."""
        names = [field.name for field in fields(WorkerState) if hasattr(report, field.name)]
        return WorkerState(**{name: getattr(report, name) for name in names})


@dataclass
class _Counts:
    """What the next transaction adds to the figures of a partition."""

    records_in: int = 0
    records_out: int = 0
    dead_letters: int = 0
    resent: int = 0


class _Stopped(Exception):
    """The worker was asked to stop while it was waiting for a retry."""


class _DeploymentFailed(Exception):
    """The stage must stop at a batch, and commit everything before it.

    Attributes:
        reason: One line with the cause.
        advice: What the user must do.
    """

    def __init__(self, batch: Batch, reason: str, advice: str, error: BaseException) -> None:
        self.batch = batch
        self.reason = reason
        self.advice = advice
        self.error = error


class StageWorker:
    """Processes the partitions that the stage's group assigns to it.

    Args:
        spec: The stage.
        slot: The number of the worker within the stage.
        announce: Reports the first call, and every call while `announces_batches` is set.
        count_failure: Reports a failed record, and returns how many have failed in a row in the whole stage.

    Attributes:
        announces_batches: Whether to call `announce` before each call. Any thread may assign it.
    """

    _consumer: InternalConsumer
    _producer: OutputProducer
    _input: StageInput
    _resender: Resender

    def __init__(
        self, spec: StageSpec, slot: int, announce: Announce, count_failure: CountFailure = lambda *_: 0
    ) -> None:
        self.announces_batches = False
        self._spec = spec
        self._slot = slot
        self._announce = announce
        self._count_failure = count_failure
        self._stopping = threading.Event()
        self._function = UserFunction(spec)
        self._schedule = CallSchedule(spec.max_batches_in_flight, spec.max_retries, spec.retry_delay)
        self._ended: queue.SimpleQueue[tuple[Call, ResultBuilder, BaseException | None]] = queue.SimpleQueue()
        self._records = RecordReader(spec.source, spec.connection)
        self._streak = FailureStreak()
        self._has_called = False
        self._is_paused = False
        self._polled_s = -math.inf
        self._commits_before_calls_until_s = -math.inf
        # These attributes describe the work since the last commit.
        self._output = PendingOutput()
        self._counts: dict[int, _Counts] = {}  # By partition.
        self._commit_at_s = math.inf
        self._needs_rewind = False
        self._rewinds = 0
        self._committed: dict[int, tuple[int | None, StageProgress]] = {}  # By partition.
        # These attributes describe the resending of dead letters.
        self._resend_end: ResendPosition | None = None  # The end of the letters that are not committed yet.
        self._resend_check_s = -math.inf
        self._resend_problem = ""
        # Other threads read the remaining attributes for `report`.
        self._ready_at_s: float | None = None
        self._idle_s = 0.0
        self._waiting_since_s: float | None = None
        self._successes = 0
        self._problem = ""
        self._environment_problem = ""
        self._error = ""

    # Other threads call these methods.

    def stop(self) -> None:
        """Makes `run` commit and return after the running calls."""
        self._stopping.set()

    def report(self) -> WorkerState:
        problem = self._problem or self._environment_problem or self._resend_problem
        if self._ready_at_s is None:
            return WorkerState(problem=problem, error=self._error)
        now_s = time.monotonic()
        waiting_since_s = self._waiting_since_s
        running = [call for call in self._schedule.running if not call.has_returned]
        call_s = now_s - running[0].started_s if running else 0.0
        is_overdue = self._spec.batch_timeout is not None and call_s > self._spec.batch_timeout
        return WorkerState(
            is_ready=True,
            idle_s=self._idle_s + (0.0 if waiting_since_s is None else now_s - waiting_since_s),
            ready_s=now_s - self._ready_at_s,
            successes=self._successes,
            call_s=call_s,
            call_place=self._place(running[0].batch) if running else "",
            overdue_records=running[0].batch.record_ids() if is_overdue else (),
            problem=problem,
            error=self._error,
        )

    def _on_call_ended(self, call: Call, results: ResultBuilder, error: BaseException | None) -> None:
        call.has_returned = True
        self._ended.put((call, results, error))
        if self._waiting_since_s is not None:  # The loop is polling.
            self._consumer.wakeup()

    # Starting

    def run(self) -> None:
        """Processes records until `stop` is called. It waits for as long as the cluster is unavailable.

        Raises:
            StageFailed: The class cannot be constructed, a record has failed, or the stage cannot continue. The first
                line of the message contains the cause and the way out, and the traceback follows it.
            ProducerFenced: Another worker has taken the slot.
        """
        try:
            with closing(self._function), closing(self._records), ExitStack() as clients:
                self._connect(clients)
                try:
                    self._construct()
                    self._retry(self._subscribe)
                    self._ready_at_s = time.monotonic()
                    self._process_until_stopped()
                finally:
                    self._needs_rewind = True  # Closing revokes the partitions, which must not commit anything else.
        except _Stopped:
            return
        except CommitOutcomeUnknown as error:  # The group's offsets show the outcome to the next worker.
            raise ProducerFenced(str(error)) from error
        except (StageFailed, ProducerFenced):
            raise
        except _DeploymentFailed as failure:
            raise StageFailed(f"{failure.reason}. {failure.advice}\n{with_traceback(failure.error)}") from failure.error
        except Exception as error:
            raise StageFailed(f"The stage cannot continue: {summary(error)}.\n{with_traceback(error)}") from error

    def _connect(self, clients: ExitStack) -> None:
        spec = self._spec
        settings = {"transaction_timeout_ms": TRANSACTION_TIMEOUT_MS, **spec.producer_settings}
        config = dict(**spec.connection, **settings, transactional_id=spec.transactional_id(self._slot))
        self._producer = self._retry(partial(OutputProducer, spec, config))
        clients.enter_context(self._producer)
        # The predecessor's transaction blocks readers, so it is aborted before a model is loaded.
        self._retry(self._producer.init_transactions)
        self._input = self._retry(self._find_input)
        settings = {"auto_offset_reset": "earliest", "client_id": "rayqueue-stage", **spec.consumer_settings}
        config = dict(**spec.connection, **settings, group_id=spec.group_id, enable_auto_commit=False)
        options = ConsumerOptions(
            create_layout=self._input.create_layout,
            # `auto_offset_reset` applies only to partitions without a committed offset.
            out_of_range_reset="none" if spec.on_missing == "error" else "earliest",
            is_supervised=True,
        )
        self._consumer = self._retry(partial(InternalConsumer, options, config))
        clients.enter_context(self._consumer)
        self._resender = Resender(spec, self._input, self._consumer)

    def _find_input(self) -> StageInput:
        with connect(self._spec.connection) as (client, _):
            source = client.topic(self._spec.source)
        return StageInput(self._spec, source, self._producer.find_target_columns)

    def _construct(self) -> None:
        """Waits for the constructor. An error of the environment is retried, because a worker can start at any time."""
        spec = self._spec
        failures = 0
        outcomes: queue.SimpleQueue[BaseException | None] = queue.SimpleQueue()
        while True:
            self._function.construct(outcomes.put)
            if (error := outcomes.get()) is None:
                self._problem = ""
                return
            cause = f"Failed to construct {spec.fn.__name__}: {summary(error)}."
            if not is_environment_error(error, spec.retry_exceptions):
                raise StageFailed(
                    f"{cause} Fix the class, and deploy the stage again.\n{with_traceback(error)}"
                ) from error
            self._report_problem(cause, error)
            self._pause(self._schedule.delay_s(failures))
            failures += 1

    def _subscribe(self) -> None:
        self._producer.find_target()
        self._consumer.subscribe(self._spec.source, on_revoke=self._on_revoke, on_lost=self._on_lost)

    # The loop

    def _process_until_stopped(self) -> None:
        while True:
            try:
                if self._needs_rewind:
                    self._rewind()
                if self._stopping.is_set():
                    self._finish_calls()
                    return
                self._step()
            except _DeploymentFailed as failure:
                self._stop_at(failure)
                raise
            except RayQueueError as error:
                if not _is_transient(error):
                    raise
                log.warning("The stage %r continues from its last commit after this error: %s", self._spec.label, error)
                self._needs_rewind = True
                self._pause(doubled(MIN_RECOVERY_DELAY_S, self._rewinds, MAX_RETRY_DELAY_S))
                self._rewinds += 1

    def _step(self) -> None:
        """Handles what has happened since the last step, starts the calls that are due, and waits for one event."""
        self._collect(0.0)
        now_s = time.monotonic()
        if now_s - self._polled_s >= REBALANCE_CHECK_INTERVAL_S and self._schedule.next_call(now_s) is not None:
            self._poll(0.0, wants_records=False)
            return
        self._take_resent_letters()
        self._start_calls()
        self._release()  # A record on which workers have died is given up without a call.
        now_s = time.monotonic()
        timeout = max(0.0, min(MAX_POLL_S, self._commit_at_s - now_s, self._schedule.next_due_s() - now_s))
        wants_records = self._schedule.offer_records()
        if self._schedule.running and not wants_records:
            self._collect(timeout)
        else:
            self._poll(timeout, wants_records)

    def _poll(self, timeout: float, wants_records: bool) -> None:
        """Reads the next records. A worker that wants none still polls, so that it takes part in rebalances."""
        if not wants_records:
            self._consumer.pause(self._consumer.assignment())
        elif self._is_paused:
            self._consumer.resume(self._consumer.assignment())
        self._is_paused = not wants_records
        self._waiting_since_s = started_s = time.monotonic()
        try:
            timeout = timeout if self._ended.empty() else 0.0
            table = self._consumer.consume_arrow(self._spec.batch_size, timeout, self._input.columns)
        except Wakeup:
            return  # A call has ended.
        except OffsetOutOfRange as error:
            raise StageFailed(
                "The source no longer has the stage's next record. To continue with its oldest record, deploy the "
                f"stage with on_missing='earliest'.\n{with_traceback(error)}"
            ) from error
        except UndecodableValue as error:  # Decoding the record again would have the same result.
            self._schedule.add(Batch.unreadable(error.partition, error.offset), error)
            self._consumer.seek(TopicPartition(error.topic, error.partition, error.offset + 1))
            return
        finally:
            self._polled_s = time.monotonic()
            self._waiting_since_s = None
            self._idle_s += self._polled_s - started_s
        for batch in self._input.batches(table):
            self._schedule.add(batch)
        if not table.num_rows and self._commit_at_s == math.inf and not self._needs_rewind:
            self._commit()  # The positions of new partitions and those after markers are progress too.

    # Calls

    def _start_calls(self) -> None:
        schedule = self._schedule
        while (call := schedule.next_call(time.monotonic())) is not None:
            # The first announcement shows that a worker is ready, even if the call then holds the GIL.
            if self.announces_batches or not self._has_called:
                record_ids = [number for each in (*schedule.running, call) for number in each.batch.record_ids()]
                if not schedule.admit(call, self._announce(record_ids)):
                    continue
            if self._counts and (call.deaths or time.monotonic() < self._commits_before_calls_until_s):
                self._commit()
            results = ResultBuilder(self._producer, self._retry(self._producer.find_target), call.batch)
            self._has_called = True
            schedule.start(call, time.monotonic())
            self._function.call(call.batch.table, results.add, partial(self._on_call_ended, call, results))

    def _collect(self, timeout: float) -> None:
        """Waits for a call to end, handles all that have ended, and commits if that is due."""
        deadline_s = time.monotonic() + timeout
        ended = []
        with suppress(queue.Empty):
            ended.append(self._ended.get(timeout > 0, timeout))
            while True:
                ended.append(self._ended.get_nowait())
        if (now_s := time.monotonic()) - deadline_s >= BLOCKED_LOOP_S:
            self._commits_before_calls_until_s = now_s + SUSPICION_S
        for call, _, _ in ended:  # This comes first, because an outcome can end the loop with an error.
            self._schedule.end(call)
        for call, results, error in ended:
            if self._schedule.holds(call):
                self._handle_outcome(call, results, error)
        self._release()
        if time.monotonic() >= self._commit_at_s:
            self._commit()

    def _handle_outcome(self, call: Call, results: ResultBuilder, error: BaseException | None) -> None:
        spec = self._spec
        schedule = self._schedule
        try:
            if error is None:
                schedule.succeed(call, results.finish())
        except InvalidResult as invalid:
            error = invalid
        if isinstance(error, InvalidResult):
            reason = f"The function's result does not fit the target. {str(error).rstrip('.')}"
            advice = (
                "Fix the function or the target, and deploy the stage again. If the function passes on a new column of "
                "the source, select its input with columns."
            )
            raise _DeploymentFailed(call.batch, reason, advice, error.__cause__ or error)
        if error is not None:
            self._error = with_traceback(error)
            if not call.is_part:
                log.warning("A call of the stage %r has failed: %s", spec.label, error_text(error))
            if is_environment_error(error, spec.retry_exceptions):
                schedule.fail_in_environment(call, error, time.monotonic())
                if schedule.is_outage:
                    self._environment_problem = f"The calls of its function fail with {summary(error)}."
            else:
                schedule.fail(call, error, time.monotonic())
        if not schedule.is_outage:
            self._environment_problem = ""

    def _finish_calls(self) -> None:
        """Waits for the running calls, so that none of them is repeated, and commits."""
        while self._schedule.running:
            self._collect(max(0.0, min(MAX_POLL_S, self._commit_at_s - time.monotonic())))
        self._release()
        self._commit()

    # Finished batches

    def _release(self) -> None:
        """Adds the batches to the output that are finished and follow no unfinished one."""
        while (call := self._schedule.next_finished()) is not None:
            if call.results is not None:
                self._successes += 1
                self._output.add_results(call.batch.partition, call.results)
                self._finish(call).records_out += sum(result.num_rows for result in call.results)
            else:
                assert call.error is not None
                self._give_up(call, call.error)

    def _finish(self, call: Call) -> _Counts:
        """Moves past a batch whose output has been added, and returns the figures that count that output."""
        self._schedule.remove(call)
        batch = call.batch
        counts = self._counts.setdefault(batch.progress_partition, _Counts())
        if batch.letters:
            counts.resent += len(batch)
        else:
            counts.records_in += len(batch)
        due_s = min(call.started_s, time.monotonic()) + self._spec.commit_interval
        self._commit_at_s = min(self._commit_at_s, due_s if self._output.size < MAX_PENDING_BYTES else -math.inf)
        return counts

    def _give_up(self, call: Call, error: BaseException) -> None:
        """Adds the dead letter of one record to the output, with the headers of KIP-1191."""
        spec = self._spec
        batch = call.batch
        offset = int(call.batch.offsets[0])
        self._error = with_traceback(error)
        place = self._place(batch)
        if spec.dead_letter_topic is None:
            advice = "Fix the function and deploy the stage again, or pass dead_letter_topic to skip such records."
            raise _DeploymentFailed(batch, f"The record at {place} has failed: {summary(error)}", advice, error)
        remaining = self._remaining_failures(batch)
        if remaining >= 0:
            content: RecordContent | str
            if batch.letters:
                (letter,) = batch.letters
                content = RecordContent(letter.key, letter.value, letter.headers)
                timestamp_ms = letter.source_timestamp
            else:
                content, timestamp_ms = self._retry(partial(self._records.read, batch.partition, offset))
            attempts = max(1, call.attempts)
            report = error_report(error)
            failure = Failure(spec.group_id, spec.source, batch.partition, offset, attempts, report, timestamp_ms)
            self._output.add_letter(failure, content)
            self._finish(call).dead_letters += 1
        if remaining <= 0:
            reason = (
                f"{spec.max_consecutive_failures} records have failed in a row (max_consecutive_failures), the last "
                f"one at {place}: {summary(error)}"
            )
            advice = "Fix the function, deploy the stage again, and resend its dead letters."
            raise _DeploymentFailed(batch, reason, advice, error)

    def _place(self, batch: Batch) -> str:
        return f"offset {batch.offsets[0]} of {self._spec.source}-{batch.partition}"

    def _remaining_failures(self, batch: Batch) -> float:
        """Counts a failed record, and returns how many more may follow it. A letter that fails again does not count."""
        limit = self._spec.max_consecutive_failures
        if limit is None or batch.letters:
            return math.inf
        (record_id,) = batch.record_ids()
        # A worker whose node is broken fails alone, and a faulty function fails in all workers.
        own = self._streak.add("", self._successes, record_id)
        return limit - max(own, self._count_failure(self._successes, record_id))

    def _stop_at(self, failure: _DeploymentFailed) -> None:
        """Commits the work before a failed batch, so that the next deployment begins with that batch."""
        try:
            self._commit(errors={failure.batch.progress_partition: failure.reason})
        except RayQueueError as error:
            log.warning("The stage %r failed to commit its last results: %s", self._spec.label, error)

    # Resent dead letters

    def _take_resent_letters(self) -> None:
        """Adds the next resent letters to the schedule, if the worker owns partition 0 and has committed the others."""
        if self._resend_end is not None or time.monotonic() < self._resend_check_s:
            return
        # Without a dead-letter topic, only a request from before the deployment can be waiting.
        interval_s = RESEND_CHECK_INTERVAL_S if self._spec.dead_letter_topic else MAX_RETRY_DELAY_S
        self._resend_check_s = time.monotonic() + RESEND_CHECK_INTERVAL_S
        if 0 not in self._positions():
            self._resend_problem = ""
            return
        try:
            letters = self._resender.take(self._committed_progress(0)[1].resend_position)
        except RayQueueError as error:  # The records of the source must not wait for the letters.
            self._resend_check_s = time.monotonic() + MAX_RETRY_DELAY_S
            self._resend_problem = f"It cannot read the dead letters that were resent: {summary(error)}."
            log.warning("The stage %r tries again later. %s", self._spec.label, self._resend_problem)
            return
        self._resend_check_s = time.monotonic() + interval_s
        self._resend_problem = ""
        if letters is not None:
            self._resend_end = letters.end
            self._resend_check_s = -math.inf
            for batch, batch_error in letters.batches:
                self._schedule.add(batch, batch_error)
            if not letters.batches:
                self._commit_at_s = -math.inf

    def _store_resend_position(self) -> None:
        try:
            self._resender.store(self._committed[0][1].resend_position)
        except RayQueueError as error:  # The next owner of partition 0 stores it before it takes further letters.
            log.warning("The stage %r failed to store the progress of its resent letters: %s", self._spec.label, error)

    def _resend_position(self) -> ResendPosition | None:
        """Returns the position after the letters that have been released, or None if there are no letters."""
        if self._resend_end is None:
            return None
        topic_id, partition, end = self._resend_end
        return topic_id, partition, self._schedule.positions().get(RESENT_LANE, end)

    # Transactions

    def _positions(self) -> dict[int, int]:
        """Returns the offset after the released records, for each partition whose position is known."""
        waiting = self._schedule.positions()
        positions = self._consumer.consumer_group_metadata().positions
        return {tp.partition: waiting.get(tp.partition, tp.offset) for tp in positions if tp.offset is not None}

    def _committed_progress(self, partition: int) -> tuple[int | None, StageProgress]:
        """Returns the commit of a partition whose position is known, so that no transaction can still change it."""
        if partition not in self._committed:
            (committed,) = self._consumer.committed([(self._spec.source, partition)])
            self._committed[partition] = committed.offset, StageProgress.decode(committed.metadata) or StageProgress("")
        return self._committed[partition]

    def _next_progress(self, partition: int, error: str) -> StageProgress:
        _, old = self._committed_progress(partition)
        counts = self._counts.get(partition, _Counts())
        resend_position = self._resend_position() if partition == 0 else None
        return StageProgress(
            target=self._spec.target,
            name=self._spec.name,
            records_in=old.records_in + counts.records_in,
            records_out=old.records_out + counts.records_out,
            dead_letters=old.dead_letters + counts.dead_letters,
            error=error_text(error),
            resent=old.resent + counts.resent,
            resend_position=resend_position or old.resend_position,
        )

    def _commit(self, errors: dict[int, str] | None = None) -> None:
        """Commits the output with the offsets that have changed. `errors` are stored with their partitions' offsets."""
        if self._needs_rewind:
            return
        commits = {}
        for partition, offset in self._positions().items():
            self._retry(partial(self._committed_progress, partition))
            commit = offset, self._next_progress(partition, (errors or {}).get(partition, ""))
            if commit != self._committed[partition]:
                commits[partition] = commit
        if not self._counts.keys() <= commits.keys():
            raise TransactionAbortable("The worker has lost a partition whose results it has not committed.")
        if commits:
            source = self._spec.source
            offsets = [
                TopicPartition(source, number, at, progress.encode()) for number, (at, progress) in commits.items()
            ]
            self._run_transaction(offsets)
            self._committed.update(commits)
            self._rewinds = 0
        self._output = PendingOutput()
        self._counts = {}
        self._commit_at_s = math.inf
        if self._resend_end is not None and 0 in commits:
            self._store_resend_position()
        if RESENT_LANE not in self._schedule.positions():
            self._resend_end = None

    def _run_transaction(self, offsets: list[TopicPartition]) -> None:
        """Repeats the transaction until it commits, so that no call is repeated because of the cluster."""
        failures = 0
        while True:
            try:
                self._producer.write(self._output, offsets, self._consumer.consumer_group_metadata())
                self._retry(self._producer.commit_transaction)
            except RayQueueError as error:
                if not _is_transient(error) or isinstance(error.__cause__, _OWNERSHIP_ERRORS):
                    raise
                self._report_problem(f"It cannot commit its results: {summary(error.__cause__ or error)}.", error)
            else:
                self._problem = ""
                return
            self._retry(self._producer.abort_transaction)
            self._pause(doubled(MIN_RECOVERY_DELAY_S, failures, MAX_RETRY_DELAY_S))
            failures += 1

    def _rewind(self) -> None:
        """Discards all uncommitted work, and continues from the group's offsets."""
        self._retry(self._producer.abort_transaction)
        self._consumer.seek_to_committed()
        for lane in self._schedule.positions():
            self._schedule.drop(lane)
        self._output = PendingOutput()
        self._counts = {}
        self._commit_at_s = math.inf
        self._committed = {}
        self._resend_end = None
        self._needs_rewind = False
        self._problem = self._environment_problem = ""

    def _on_revoke(self, _: Consumer, partitions: list[TopicPartition]) -> None:
        try:
            if not self._needs_rewind:
                self._finish_calls()
        except _DeploymentFailed:
            self._needs_rewind = True  # The owner of the batch's partition meets the same failure again.
        except RayQueueError as error:  # If the error is permanent, the rewind or the next commit raises it again.
            log.warning("The stage %r failed to commit before a rebalance: %s", self._spec.label, error)
            self._needs_rewind = True
        for partition in partitions:
            self._schedule.drop(partition.partition)
            self._committed.pop(partition.partition, None)
            if partition.partition == 0:
                self._schedule.drop(RESENT_LANE)
                self._resend_end = None
        if not self._schedule.is_outage:
            self._environment_problem = ""

    def _on_lost(self, _: Consumer, __: list[TopicPartition]) -> None:
        self._needs_rewind = True

    # Waiting

    def _retry(self, call: Callable[[], T]) -> T:
        """Repeats a call of a client for as long as the cluster is unavailable, and returns its result."""
        failures = 0
        while True:
            try:
                result = call()
            except RayQueueError as error:
                if not (error.retriable or isinstance(error, ClusterNotRunning)):
                    raise
                self._report_problem(f"It is waiting for the cluster: {summary(error)}.", error)
            else:
                if failures:
                    self._problem = ""
                return result
            self._pause(doubled(MIN_RECOVERY_DELAY_S, failures, MAX_RETRY_DELAY_S))
            failures += 1

    def _report_problem(self, problem: str, error: BaseException) -> None:
        self._error = with_traceback(error)
        self._problem = problem
        log.warning("The stage %r tries again. %s", self._spec.label, problem)

    def _pause(self, seconds: float) -> None:
        if self._stopping.wait(seconds):
            raise _Stopped


def _is_transient(error: RayQueueError) -> bool:
    """Returns whether repeating the work since the last commit can succeed."""
    if isinstance(error, TransactionAbortable):
        # The leader has rejected a record, or the target was deleted. The same would happen again.
        return not isinstance(error.__cause__, ValueError | UnknownTopicOrPartition)
    return error.retriable
