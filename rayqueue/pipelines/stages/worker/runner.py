"""Runs the calls in one worker, for its own records and for those of its peers, and measures them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from rayqueue.client.conversion.batch_formats import BATCH_CONVERTERS
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.error_text import summary
from rayqueue.errors import ClusterRolledBack, RayQueueError, TransactionAbortable
from rayqueue.pipelines.stages.calls import CallFailed, CallRequest, CallSucceeded, CallSuspected, Cause, Outcome
from rayqueue.pipelines.stages.records import Batch
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.timer import Timer
from rayqueue.pipelines.stages.worker.classification import (
    classify,
    is_database_error,
    is_environment_error,
    is_held_error,
)
from rayqueue.pipelines.stages.worker.function import UserFunction
from rayqueue.pipelines.stages.worker.results import InvalidResult, ResultBuilder

OnOutcome = Callable[[Outcome], None]

# A class is constructed again after all calls have failed with an error of a database for this time. The time doubles.
MIN_RECONNECT_DELAY_S = 2.0
MAX_RECONNECT_DELAY_S = 300.0


@dataclass(eq=False)
class RunningCall:
    batch: Batch
    started_s: float


class CallStats(NamedTuple):
    """What the function has done since the start of the worker.

    Attributes:
        busy_s: The duration of all calls, divided by the number that can run at once.
        oldest: The oldest call that is running, or None.
    """

    calls: int
    records: int
    busy_s: float
    oldest: RunningCall | None


class CallMeter:
    """Knows the running calls, and sums up the finished ones. Any thread may use it."""

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._lock = threading.Lock()
        self._running: list[RunningCall] = []
        self._calls = 0
        self._records = 0
        self._finished_s = 0.0

    def start(self, batch: Batch, records: int) -> RunningCall:
        with self._lock:
            self._running.append(RunningCall(batch, time.monotonic()))
            self._calls += records > 0
            self._records += records
            return self._running[-1]

    def end(self, call: RunningCall) -> None:
        with self._lock:
            self._running.remove(call)
            self._finished_s += time.monotonic() - call.started_s

    def add_busy_time(self, seconds: float) -> None:
        """Counts the work of a source, which makes no calls."""
        with self._lock:
            self._finished_s += seconds

    def batches(self) -> list[Batch]:
        with self._lock:
            return [call.batch for call in self._running]

    def stats(self) -> CallStats:
        with self._lock:
            now_s = time.monotonic()
            total_s = self._finished_s + sum(now_s - call.started_s for call in self._running)
            return CallStats(self._calls, self._records, total_s / self._slots, next(iter(self._running), None))


@dataclass
class _DatabaseOutage:
    """Most database connections never recover from a restart of their server, so the constructor must open new ones.

    Attributes:
        reconnect_timer: Fires when the class must be constructed again. The first failed call sets it.
    """

    reconnect_timer: Timer = field(default_factory=Timer)
    reconnections: int = 0

    def on_failure(self) -> None:
        delay_s = doubled(MIN_RECONNECT_DELAY_S, self.reconnections, MAX_RECONNECT_DELAY_S)
        self.reconnect_timer.fire_by(time.monotonic() + delay_s)

    def on_reconnection(self) -> None:
        self.reconnect_timer.cancel()
        self.reconnections += 1


class CallRunner:
    """Turns a `CallRequest` into an `Outcome`, on the thread of the function.

    Args:
        spec: The stage.
        function: The function.
        create_builder: Returns the object that receives the results of a batch.
        announce: Reports the records of the running calls, and returns how many workers have died on one of them.

    Attributes:
        announces_batches: Whether to call `announce` before every call. Any thread may assign it.
    """

    def __init__(
        self,
        spec: StageSpec,
        function: UserFunction,
        create_builder: Callable[[Batch], ResultBuilder],
        announce: Callable[[Sequence[int]], int],
    ) -> None:
        self.announces_batches = False
        self.meter = CallMeter(spec.max_batches_in_flight)
        self._spec = spec
        self._function = function
        self._create_builder = create_builder
        self._announce = announce
        self._has_announced = False
        self._database_outage = _DatabaseOutage()

    def construct(self) -> CallFailed | None:
        """Waits for the constructor of the class, and returns why it has failed, or None."""
        failure: Future[CallFailed | None] = Future()
        self._function.submit(lambda: failure.set_result(self._construct()))
        return failure.result()

    def start(self, request: CallRequest, on_outcome: OnOutcome) -> None:
        """Starts a call without waiting for it. Any thread may call this method."""
        self._function.submit(partial(self._begin, request, on_outcome))

    def _construct(self) -> CallFailed | None:
        if (error := self._function.construct()) is None:
            return None
        assert self._spec.fn is not None
        reason = f"Failed to construct {self._spec.fn.__name__}: {summary(error)}"
        is_held = is_held_error(error)
        if is_held or is_environment_error(error, self._spec.retry_exceptions):
            # Databases and locks report a conflict as they report an outage, or as a timeout.
            may_be_lock = is_held or is_database_error(error) or isinstance(error, TimeoutError)
            return replace(CallFailed.of(Cause.ENVIRONMENT, error), reason=reason, may_be_lock=may_be_lock)
        return CallFailed.of_deployment(reason, "Fix the class, and deploy the stage again.", error)

    def _reconnect(self, batch: Batch) -> CallFailed | None:
        """Constructs the class again if that is due, and returns why it has failed, or None."""
        # The instance is not replaced while an `async` call still uses it.
        if self._database_outage.reconnect_timer.has_fired(time.monotonic()) and not self.meter.batches():
            self._database_outage.on_reconnection()
        elif self._function.is_constructed:
            return None
        call = self.meter.start(batch, 0)  # `batch_timeout` also applies to a constructor that hangs now.
        failure = self._construct()
        self.meter.end(call)
        # The class has worked before, so the outage has caused any error.
        return None if failure is None else replace(failure, cause=Cause.ENVIRONMENT)

    def _begin(self, request: CallRequest, on_outcome: OnOutcome) -> None:
        if (failure := self._reconnect(request.batch)) is not None:
            on_outcome(failure)
            return
        try:
            deaths = self._count_deaths(request)
            results = self._create_builder(request.batch)
        except Exception as error:
            # The supervisor or the lookup of a target has failed, for which no record is to blame.
            if isinstance(error, ClusterRolledBack) or (isinstance(error, RayQueueError) and error.retriable):
                on_outcome(CallFailed.of(Cause.ENVIRONMENT, error))
            else:
                on_outcome(cannot_continue(error))
            return
        # These records have killed an earlier worker. Their owner must commit its work and isolate them first.
        if deaths > request.deaths:
            on_outcome(CallSuspected(deaths))
            return
        call = self.meter.start(request.batch, results.table.num_rows)
        on_end = partial(self._end, call, results, on_outcome)
        # The batch has only tombstones, which the function does not receive.
        if not results.table.num_rows:
            on_end(None)
            return
        try:
            argument = BATCH_CONVERTERS[self._spec.batch_format](results.table)
        except Exception as error:
            self.meter.end(call)
            reason = f"The batch that starts at {request.batch.place} cannot be converted: {summary(error)}"
            advice = "Deploy the stage with another batch_format, with other columns, or with the code that is missing."
            on_outcome(CallFailed.of_deployment(reason, advice, error))
            return
        self._function.invoke(argument, results.add, on_end)

    def _count_deaths(self, request: CallRequest) -> int:
        # The first announcement shows that a worker is ready, even if the call then holds the GIL.
        if self._has_announced and not self.announces_batches and not request.deaths:
            return 0
        self._has_announced = True
        batches = [*self.meter.batches(), request.batch]
        return self._announce([number for batch in batches for number in batch.record_ids()])

    def _end(
        self, call: RunningCall, results: ResultBuilder, on_outcome: OnOutcome, error: BaseException | None
    ) -> None:
        outcome: Outcome
        if error is not None:
            outcome = self._classify(error)
            if outcome.cause is Cause.ENVIRONMENT and is_database_error(error):
                self._database_outage.on_failure()
        else:
            if results.table.num_rows:
                self._database_outage = _DatabaseOutage()
            try:
                outcome = CallSucceeded(results.finish(), was_called=results.table.num_rows > 0)
            except Exception as result_error:
                outcome = self._classify(result_error)
        self.meter.end(call)
        on_outcome(outcome)

    def _classify(self, error: BaseException) -> CallFailed:
        if isinstance(error, InvalidResult):
            reason = f"The function's result does not fit the stage. {str(error).rstrip('.')}"
            advice = (
                "Fix the function or the target, and deploy the stage again. If the function passes on a new column of "
                "the input topic, select its input with columns."
            )
            return CallFailed.of_deployment(reason, advice, error.__cause__ or error)
        return classify(error, self._spec.retry_exceptions)


def cannot_continue(error: BaseException) -> CallFailed:
    """Describes an error of the worker itself, which stops the stage."""
    advice = "Remove the cause, and deploy the stage again."
    # The message of a failed transaction advises an abort, which is not the user's task here.
    cause = error.__cause__ if isinstance(error, TransactionAbortable) and error.__cause__ else error
    return CallFailed.of_deployment(f"The stage cannot continue: {summary(cause)}", advice, error)
