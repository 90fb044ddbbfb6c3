"""A stage's worker, which performs the actions of a `WorkerStateMachine` and makes no decisions. It does not use Ray.

The thread of `run` is the only one that touches the state machine. One further thread reads the input, one writes the
transactions, one asks for room, and one runs the function. Each passes its events through a queue. The
successes of a `CallSeries` are the exception, because they must not wake the loop.

The group checks the ownership of a partition only at a commit, so it accepts a partition that has gone and come back.
The input therefore stays in its rebalance callback until no commit for the old ownership can follow.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple, Protocol

from rayqueue.common.protocol.dead_letters import RecordContent
from rayqueue.common.util.error_text import causes
from rayqueue.common.util.file_locks import is_waiting_for_lock
from rayqueue.errors import ClusterRolledBack, ProducerFenced, RecordTooLarge, StageFailed
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.stages.calls import CallDeclined, CallFailed, CallRequest, Cause, Outcome
from rayqueue.pipelines.stages.failures import FailureReport, LaneRanges, Verdict
from rayqueue.pipelines.stages.inputs.interface import InputFailed, SourceResult, StageInput
from rayqueue.pipelines.stages.inputs.tombstones import choose_policy
from rayqueue.pipelines.stages.inputs.topic_columns import TopicColumns
from rayqueue.pipelines.stages.inputs.topic_input import TopicInput
from rayqueue.pipelines.stages.records import Batch, Lane, record_id
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.timer import Timer
from rayqueue.pipelines.stages.waiting import ClusterWait, Stopped
from rayqueue.pipelines.stages.worker import output
from rayqueue.pipelines.stages.worker.failure_search import retry_delay_s
from rayqueue.pipelines.stages.worker.function import UserFunction
from rayqueue.pipelines.stages.worker.output import OutputProducer
from rayqueue.pipelines.stages.worker.results import ResultBuilder
from rayqueue.pipelines.stages.worker.runner import CallRunner, cannot_continue
from rayqueue.pipelines.stages.worker.runs import Call
from rayqueue.pipelines.stages.worker.series import CallSeries
from rayqueue.pipelines.stages.worker.state_machine import (
    Action,
    AskPeer,
    CheckRoom,
    Commit,
    End,
    PrepareLetter,
    Read,
    ReleaseLanes,
    RequestVerdict,
    Rewind,
    StartCall,
    WorkerStateMachine,
)

log = logging.getLogger("rayqueue.stage")


# The transaction of a worker that dies while it commits blocks the target's readers for at most this time.
TRANSACTION_TIMEOUT_MS = 20_000
CANDIDATE_SLOT = "trial"
# The longest wait of a read, and of the loop.
MAX_WAIT_S = 0.2
# A loop that wakes up this late has been blocked by a call that holds the GIL.
BLOCKED_LOOP_S = 1.0
# The loop updates the statistics for `report` this often.
PUBLISH_INTERVAL_S = 0.1
# A worker reports a rate limit for this time after the last rejected call. Many services count their calls per minute.
RATE_LIMIT_REPORT_S = 60.0

# Passes an event to the state machine. It receives the time.
Event = Callable[[WorkerStateMachine, float], object]


class ProcessBroken(Exception):
    """All calls in this process fail, so a new one must continue. The message is the error of the last call."""


class WorkerLinks(Protocol):
    """The connections of a worker to its supervisor and to its peers. Any thread may use them."""

    def announce(self, record_ids: Sequence[int]) -> int:
        """Calls the stage's `CrashTracker.announce`."""

    def count_failure(self, successes: int, record_id: int) -> int:
        """Calls the stage's `FailureStreak.add`."""

    def judge(self, report: FailureReport) -> Verdict:
        """Calls the stage's `FailurePolicy.judge`."""

    def ask_free_slots(self, peer: str, on_response: Callable[[int], None]) -> None:
        """Calls a peer's `free_slots` without waiting. The response of a peer that has died is 0."""

    def send_call(self, peer: str, request: CallRequest, on_end: Callable[[Outcome | None], None]) -> None:
        """Calls a peer's `run_for_peer` without waiting. The outcome is None if the peer has died."""


@dataclass(frozen=True)
class WorkerReport:
    """The state of a worker. All times are in seconds.

    Attributes:
        is_constructed: Whether it has connected, and has constructed the user's class.
        is_ready: Whether it has also been activated, and takes part in the work.
        ready_s: The time since it became ready.
        idle_s: The part of that time without a call. With several calls at once, each free slot counts for its share.
        partitions: The number of partitions that it owns.
        calls: The number of its calls, including those for peers.
        called_records: The number of records in those.
        successes: The number of calls whose results it has added to its output.
        call_s: The age of its oldest running call, or 0.
        call_place: The first record of that call in words, or "".
        overdue_records: The ids of that call's records if it has exceeded `batch_timeout`.
        is_rate_limited: Whether a service has recently rejected a call because of its rate.
        problem: Why it keeps retrying, or "".
        error: The last error with its traceback, or "".
        successful_calls: The number of calls that have succeeded in its process, including those for peers.
        survived: See `ProcessHealth`.
        omitted_fields: See `TopicColumns`.
        has_committed_call: See `WorkerStateMachine`.
        has_empty_result: See `WorkerStateMachine`.
        is_locked_out: Whether its constructor waits for something that another process may hold, such as a file.
    """

    is_constructed: bool = False
    is_ready: bool = False
    ready_s: float = 0.0
    idle_s: float = 0.0
    partitions: int = 0
    calls: int = 0
    called_records: int = 0
    successes: int = 0
    call_s: float = 0.0
    call_place: str = ""
    overdue_records: Sequence[int] = ()
    is_rate_limited: bool = False
    problem: str = ""
    error: str = ""
    successful_calls: int = 0
    survived: Sequence[str] = ()
    omitted_fields: Sequence[str] = ()
    has_committed_call: bool = False
    has_empty_result: bool = False
    is_locked_out: bool = False


class _Snapshot(NamedTuple):
    """What the loop has last copied from the state machine for other threads."""

    lanes: int = 0
    successes: int = 0
    problem: str = ""
    error: str = ""
    successful_calls: int = 0
    survived: Sequence[str] = ()
    has_committed_call: bool = False
    has_empty_result: bool = False

    @staticmethod
    def of(machine: WorkerStateMachine) -> _Snapshot:
        health = machine.health
        return _Snapshot(
            machine.lane_count,
            machine.successes,
            machine.problem(),
            machine.last_error,
            health.successes,
            tuple(health.survived),
            machine.has_committed_call,
            machine.has_empty_result,
        )


class _Mailbox:
    """The queue of events for the loop. It also serves the threads that must wait for the loop."""

    def __init__(self) -> None:
        self._events: queue.SimpleQueue[Event] = queue.SimpleQueue()
        self._released = threading.Semaphore(0)
        self._closed: Future[None] = Future()

    def post(self, event: Event) -> None:
        self._events.put(event)

    def take(self, timeout_s: float) -> list[Event]:
        """Waits for an event, and returns all that have arrived."""
        events = []
        with suppress(queue.Empty):
            events.append(self._events.get(timeout=timeout_s))
            while True:
                events.append(self._events.get_nowait())
        return events

    def wait_for[T](self, result: Future[T], default: T) -> T:
        """Returns a result, or the default if the loop has ended without it."""
        wait([result, self._closed], return_when=FIRST_COMPLETED)  # type: ignore[arg-type]
        return result.result() if result.done() else default

    def ask[T](self, query: Callable[[WorkerStateMachine, float], T], default: T) -> T:
        """Runs a function in the loop, and returns its result."""
        result: Future[T] = Future()
        self.post(lambda machine, now_s: result.set_result(query(machine, now_s)))
        return self.wait_for(result, default)

    def on_revoked(self, lanes: Collection[Lane]) -> None:
        self._hold_input(lambda machine, _: machine.on_revoked(lanes))

    def on_lost(self) -> None:
        self._hold_input(lambda machine, _: machine.on_lost())

    def _hold_input(self, event: Event) -> None:
        """Keeps the input in its rebalance callback until `ReleaseLanes`, or until the loop has ended."""
        if not self._closed.done():
            self.post(event)
            self._released.acquire()

    def release_input(self) -> None:
        self._released.release()

    def close(self) -> None:
        self._closed.set_result(None)
        self.release_input()


class StageWorker:
    """Processes the records that the stage's input assigns to it. Any thread may call the methods other than `run`.

    Args:
        spec: The stage.
        slot: The number of the worker within the stage.
        links: Its connections to the other actors of the stage.
    """

    _producer: OutputProducer
    _input: StageInput

    def __init__(self, spec: StageSpec, slot: int, links: WorkerLinks) -> None:
        self._spec = spec
        self._slot = slot
        self._links = links
        self._mailbox = _Mailbox()
        self._function = UserFunction(spec)
        self._runner = CallRunner(spec, self._function, self._create_builder, links.announce)
        self._series = CallSeries()
        self._reader = ThreadPoolExecutor(1, "rayqueue-stage-input")
        self._writer = ThreadPoolExecutor(1, "rayqueue-stage-output")
        self._room_checker = ThreadPoolExecutor(1, "rayqueue-stage-room")
        self._stopping = threading.Event()
        self._may_begin = threading.Event()  # It is set by `activate` and by `stop`.
        self._start_wait = ClusterWait(spec.label, self._stopping)
        self._input_wait = ClusterWait(spec.label, self._stopping)
        self._output_wait = ClusterWait(spec.label, self._stopping)
        self._room_wait = ClusterWait(spec.label, self._stopping)
        self._is_constructed = False
        self._is_locked_out = False
        self._is_ready = False
        self._ready_at_s = 0.0
        self._snapshot = _Snapshot()
        self._rate_limit = Timer()

    def activate(self) -> None:
        """Lets the worker take over its slot and join the work. Until then, it disturbs no other deployment."""
        self._may_begin.set()

    def stop(self) -> None:
        """Makes `run` commit and return after the running calls."""
        self._mailbox.post(lambda machine, _: machine.on_stop())
        self._stopping.set()
        self._may_begin.set()

    def configure(self, announces_batches: bool, peers: Sequence[str], is_on_trial: bool = False) -> None:
        """Sets whether to announce every call, which other workers may run calls for this one, and the trial."""
        self._runner.announces_batches = announces_batches
        self._mailbox.post(lambda machine, _: machine.on_trial_changed(is_on_trial))
        self._mailbox.post(lambda machine, _: machine.on_peers_changed(peers))

    def isolate(self, ranges: LaneRanges, triggers: Collection[int]) -> None:
        """Passes on the records that may have broken an earlier process. See `FailurePolicy`."""
        self._mailbox.post(lambda machine, _: machine.on_isolation_changed(ranges, triggers))

    def report(self) -> WorkerReport:
        snapshot = self._snapshot
        problem = snapshot.problem
        error = snapshot.error or self._output_wait.error or self._input_wait.error or self._start_wait.error
        for cluster_wait in (self._start_wait, self._room_wait, self._input_wait, self._output_wait):
            if cluster_wait.problem:
                problem = cluster_wait.problem
                error = cluster_wait.error
        if not self._is_ready:
            is_locked_out = not self._is_constructed and (self._is_locked_out or is_waiting_for_lock())
            return WorkerReport(self._is_constructed, problem=problem, error=error, is_locked_out=is_locked_out)
        stats = self._runner.meter.stats()
        now_s = time.monotonic()
        oldest = stats.oldest
        call_s = 0.0 if oldest is None else now_s - oldest.started_s
        is_overdue = self._spec.batch_timeout is not None and call_s > self._spec.batch_timeout
        return WorkerReport(
            is_constructed=True,
            is_ready=True,
            ready_s=now_s - self._ready_at_s,
            idle_s=now_s - self._ready_at_s - stats.busy_s,
            partitions=snapshot.lanes,
            calls=stats.calls,
            called_records=stats.records,
            successes=snapshot.successes,
            is_rate_limited=self._rate_limit.is_running(now_s),
            call_s=call_s,
            call_place="" if oldest is None else oldest.batch.place,
            overdue_records=oldest.batch.record_ids() if oldest is not None and is_overdue else (),
            problem=problem or self._input.problem,
            error=error,
            successful_calls=snapshot.successful_calls,
            survived=snapshot.survived,
            has_committed_call=snapshot.has_committed_call,
            has_empty_result=snapshot.has_empty_result,
            omitted_fields=self._input.omitted_fields if isinstance(self._input, TopicInput) else (),
        )

    def free_slots(self) -> int:
        """Returns the number of calls that the worker would now run for a peer."""
        return self._mailbox.ask(WorkerStateMachine.free_slots, 0) if self._is_ready else 0

    def run_for_peer(self, request: CallRequest) -> Outcome:
        """Calls the function with the records of another worker, and waits for the outcome."""
        if not self._is_ready:
            return CallDeclined()
        call = self._mailbox.ask(lambda machine, now_s: machine.admit_peer_call(request, now_s), None)
        if call is None:
            return CallDeclined()
        result: Future[Outcome] = Future()

        def on_outcome(outcome: Outcome) -> None:
            result.set_result(outcome)
            self._mailbox.post(lambda machine, now_s: machine.on_peer_call_ended(call, outcome, now_s))

        self._runner.start(request, on_outcome)
        return self._mailbox.wait_for(result, CallDeclined())

    # Starting

    def run(self) -> None:
        """Processes records until `stop` is called. It waits for as long as the cluster is unavailable.

        Raises:
            StageFailed: The class cannot be constructed, a record has failed, or the stage cannot continue. The first
                line of the message contains the cause and the way out, and the traceback follows it.
            ProducerFenced: Another worker has taken the slot, or must continue after a rollback or an unknown outcome.
            ProcessBroken: The worker has committed its work, and a new process must continue.
        """
        try:
            with closing(self._function), ExitStack() as clients:
                try:
                    self._start(clients)
                    end = self._loop()
                finally:
                    self._stopping.set()
                    self._mailbox.close()
                    self._room_checker.shutdown(wait=False)  # Closing the producer ends its request.
                    self._reader.shutdown()
                    self._writer.shutdown()
        except Stopped:
            return
        except StageFailed, ProducerFenced:
            raise
        except Exception as error:
            raise _stage_failed(_failure_of(error)) from error
        if end.failure is not None:
            raise _stage_failed(self._with_schema_advice(end.failure))
        if end.broken_by is not None:
            raise ProcessBroken(end.broken_by.reason)
        if end.is_outcome_unknown:
            raise ProducerFenced("The outcome of a commit is unknown. The stored positions show it to the next worker.")

    def _with_schema_advice(self, failure: CallFailed) -> CallFailed:
        # A source with add_columns can add the function's new column just after the same script has deployed it.
        if failure.cause is Cause.RECORD and isinstance(self._input, TopicInput) and self._input.misses_schema_change:
            advice = (
                f"{failure.advice} The schema of {self._spec.source!r} has changed since the deployment. If the "
                "function needs a new column, you only have to deploy it again."
            )
            return replace(failure, advice=advice)
        return failure

    def _start(self, clients: ExitStack) -> None:
        retry = self._start_wait.retry
        self._producer = retry(partial(self._create_producer, self._slot))
        clients.enter_context(self._producer)
        if self._may_begin.is_set() and not self._stopping.is_set():
            # The predecessor's transaction blocks readers, so it is aborted before a model is loaded.
            retry(self._producer.init_transactions)
        else:
            # The previous deployment still runs with this transactional id, and must not be fenced yet.
            retry(self._try_transactions)
        self._input = retry(self._open_input)
        clients.callback(self._input.close)
        self._construct()
        self._is_constructed = True
        self._may_begin.wait()
        if self._stopping.is_set():
            raise Stopped
        retry(self._producer.init_transactions)
        retry(partial(self._input.start, self._mailbox))
        self._ready_at_s = time.monotonic()
        self._is_ready = True

    def _create_producer(self, slot: int | str) -> OutputProducer:
        spec = self._spec
        settings = {"transaction_timeout_ms": TRANSACTION_TIMEOUT_MS, **spec.producer_settings}
        return OutputProducer(spec, dict(**spec.connection, **settings, transactional_id=spec.transactional_id(slot)))

    def _try_transactions(self) -> None:
        """Checks the permission and the settings for transactions, with an id that fences no running worker."""
        # The check of another deployment can fence this one, after the coordinator has accepted the request.
        with self._create_producer(CANDIDATE_SLOT) as producer, suppress(ProducerFenced):
            producer.init_transactions()

    def _open_input(self) -> StageInput:
        spec = self._spec
        if spec.open_source is not None:
            source_input: StageInput = spec.open_source(spec, self._producer, self._input_wait)
            return source_input
        with connect(spec.connection) as (client, _):
            source = client.topic(spec.source)
        targets = [self._producer.find_target(name).info for name in spec.targets]
        columns = TopicColumns(spec, source, choose_policy(spec, source, targets), self._producer.accepts_column)
        return TopicInput(spec, columns)

    def _create_builder(self, batch: Batch) -> ResultBuilder:
        return ResultBuilder(self._spec, self._producer, batch, self._input.forwards_tombstones)

    def _construct(self) -> None:
        """Waits for the constructor. An error of the environment is retried, because a worker can start at any time."""
        failures = 0
        while (failure := self._runner.construct()) is not None:
            if failure.cause is not Cause.ENVIRONMENT:
                raise _stage_failed(failure)
            self._is_locked_out = failure.may_be_lock
            self._start_wait.report(f"{failure.reason}.", failure.traceback)
            self._start_wait.pause(retry_delay_s(self._spec.retry_delay, failures))
            failures += 1
        self._start_wait.clear()

    # The loop

    def _loop(self) -> End:
        machine = WorkerStateMachine(self._spec, self._input.forwards_tombstones)
        published_s = time.monotonic()
        while True:
            now_s = time.monotonic()
            for action in machine.actions(now_s):
                if isinstance(action, End):
                    self._snapshot = _Snapshot.of(machine)
                    return action
                self._perform(action)
            if now_s - published_s >= PUBLISH_INTERVAL_S:
                self._snapshot = _Snapshot.of(machine)
                published_s = now_s
            deadline_s = min(machine.deadline_s(now_s), self._series.resume(machine, now_s), now_s + MAX_WAIT_S)
            events = self._mailbox.take(max(0.0, deadline_s - time.monotonic()))
            now_s = time.monotonic()
            self._series.pause(machine, now_s)
            if now_s - deadline_s >= BLOCKED_LOOP_S:
                machine.on_gil_held(now_s)
            for event in events:
                event(machine, now_s)

    def _perform(self, action: Action) -> None:
        post = self._mailbox.post
        match action:
            case Read():
                self._submit(self._reader, partial(self._read, action))
            case CheckRoom():
                self._submit(self._room_checker, self._check_room)
            case Rewind():
                self._submit(self._reader, self._rewind)
            case ReleaseLanes():
                self._mailbox.release_input()
            case StartCall(call, request, peer):
                if peer is None:
                    self._runner.start(request, partial(self._on_call_ended, call))
                else:
                    self._links.send_call(peer, request, partial(self._on_call_ended, call))
            case AskPeer(asked):
                self._links.ask_free_slots(
                    asked, lambda slots: post(lambda machine, now_s: machine.on_peer_responded(asked, slots, now_s))
                )
            case RequestVerdict(report):
                self._submit(self._writer, partial(self._request_verdict, report))
            case PrepareLetter():
                self._submit(self._writer, partial(self._prepare_letter, action))
            case Commit():
                self._submit(self._writer, partial(self._commit, action))
            case End():
                raise AssertionError("The loop handles the end itself.")

    def _submit(self, thread: ThreadPoolExecutor, job: Callable[[], Event]) -> None:
        """Runs a job that returns an event. An exception of the job is raised in the loop."""

        def on_done(done: Future[Event]) -> None:
            self._mailbox.post(lambda machine, now_s: done.result()(machine, now_s))

        thread.submit(job).add_done_callback(on_done)

    def _on_call_ended(self, first: Call, outcome: Outcome | None) -> None:
        """Starts the next call of the series that began with a `StartCall`, or passes the outcome to the loop."""
        # The loop may still be waiting for the GIL to handle a stop.
        if not self._stopping.is_set() and (request := self._series.next_request(outcome, time.monotonic())):
            self._runner.start(request, partial(self._on_call_ended, first))
            return

        def handle(machine: WorkerStateMachine, now_s: float) -> None:
            call = self._series.end(first)
            if outcome is None:  # The records may have killed the peer, and can kill this worker next.
                self._runner.announces_batches = True
            elif isinstance(outcome, CallFailed) and all(run.error is None for run in call.runs):
                # Only the first failure is logged, because the retries and the bisection repeat it many times.
                log.warning("A call of the stage %r has failed: %s", self._spec.label, outcome.reason)
            if isinstance(outcome, CallFailed) and outcome.retry_after_s is not None:
                self._rate_limit = Timer(now_s + RATE_LIMIT_REPORT_S)
            machine.on_call_ended(call, outcome, now_s)

        self._mailbox.post(handle)

    # Each of the remaining methods runs on the thread for the input, the output or the room, and returns an event.

    def _read(self, action: Read) -> Event:
        read = partial(self._input.read, action.max_records, action.paused, MAX_WAIT_S, action.room)
        try:
            result = self._input_wait.retry(read)
        except Stopped:
            return _no_event
        except Exception as error:  # The work that is finished is committed before the stage stops.
            failure = _failure_of(error)
            return lambda machine, _: machine.on_input_failed(failure)
        if isinstance(result, SourceResult):
            self._runner.meter.add_busy_time(result.busy_s)
        return lambda machine, now_s: machine.on_read(result, now_s)

    def _check_room(self) -> Event:
        try:
            room = self._room_wait.retry(self._producer.check_room)
        except Stopped:
            return _no_event
        return lambda machine, now_s: machine.on_room_checked(room, now_s)

    def _rewind(self) -> Event:
        self._input_wait.retry(self._input.rewind)
        self._output_wait.clear()  # The checkpoint that could not be committed has been discarded.
        return lambda machine, _: machine.on_rewound()

    def _request_verdict(self, report: FailureReport) -> Event:
        verdict = self._links.judge(report)
        return lambda machine, now_s: machine.on_verdict(verdict, now_s)

    def _prepare_letter(self, action: PrepareLetter) -> Event:
        assert isinstance(self._input, TopicInput)  # Only the records of a topic reach the function.
        record = action.run.records
        retry = self._output_wait.retry
        letter: RecordContent | CallFailed
        letter = retry(partial(self._input.build_letter, record, action.error, action.run.attempts))
        streak = 0
        try:
            retry(partial(self._producer.check_letter, letter))
        except RecordTooLarge as error:
            reason = f"The failed record at {record.place} is too large for a dead letter: {action.error.reason}"
            advice = f"Fix the function or raise the limit, and deploy the stage again. {error}"
            letter = replace(action.error, reason=reason, advice=advice)
        else:
            if action.successes is not None:
                streak = self._links.count_failure(action.successes, record_id(record.lane, record.start))
        return lambda machine, now_s: machine.on_letter_prepared(letter, streak, now_s)

    def _commit(self, action: Commit) -> Event:
        outcome = output.commit(action.checkpoint, self._producer, self._input, self._output_wait)
        return lambda machine, now_s: machine.on_commit_ended(outcome, now_s)


def _no_event(_: WorkerStateMachine, __: float) -> None:
    """Does nothing. The request to stop has been posted already."""


def _failure_of(error: Exception) -> CallFailed:
    """Describes an error that stops the stage. After a rollback, it raises `ProducerFenced` to get a new worker."""
    if any(isinstance(cause, ClusterRolledBack) for cause in causes(error)):
        raise ProducerFenced("The cluster was rolled back. The next worker starts at the stored positions.") from error
    return error.failure if isinstance(error, InputFailed) else cannot_continue(error)


def _stage_failed(failure: CallFailed) -> StageFailed:
    return StageFailed(f"{failure.reason}. {failure.advice}\n{failure.traceback}".rstrip())
