"""The futures that `produce` and `produce_batch` return.

A future only refers to the topic batches that hold its records, so it is cheap enough to create one for every record.
Waiting does not take the client's lock.
"""

# Decision: An acknowledgement queues one iterator for all callbacks of a batch's records in a partition. The callback
#   thread or the event loop creates each record's metadata just before the call.
# Reason: Queueing each callback cost about 3 µs, most of it under the client's lock.
# Cost: The callbacks of a slice stay in memory until the last one has run.

from __future__ import annotations

import asyncio
import math
import threading
from abc import abstractmethod
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec

from rayqueue.client.arguments import timeout_seconds
from rayqueue.client.network.blocking_driver import WAIT_SLICE_S
from rayqueue.client.network.client import copy_error
from rayqueue.client.network.drivers import resolve
from rayqueue.client.producer.accumulator import CallbackExecutor
from rayqueue.client.producer.batches import Awaited, BatchSlice, QueuedTable, Span, TopicBatch
from rayqueue.client.producer.failures import UnnoticedFailures
from rayqueue.client.producer.outages import LimitedWaiter, explain, failing_queue_of, stall_error
from rayqueue.common.util.clock import monotonic_s
from rayqueue.errors import DeliveryTimeout, RayQueueError, RequestTimeout
from rayqueue.types import Duration, RecordMetadata

# The partition, the base offset and the number of records with consecutive offsets.
Run = tuple[int, int, int]


@dataclass(frozen=True, slots=True)
class FutureContext:
    """The parts of a producer that its futures need.

    Attributes:
        callbacks: Runs the functions of `add_done_callback`.
        prepare_wait: Raises an error if the caller would wait forever, for example in a forked child.
        failures: Learns which futures the application has inspected.
        on_wait: Called in any thread before a caller waits for a topic batch that is still pending.
    """

    callbacks: CallbackExecutor
    prepare_wait: Callable[[], object]
    failures: UnnoticedFailures = field(default_factory=UnnoticedFailures)
    on_wait: Callable[[TopicBatch], object] = lambda batch: None


def _prepare_wait(batch: TopicBatch) -> None:
    batch.context.prepare_wait()
    if not batch.queued:
        batch.context.on_wait(batch)


def _wait(batch: TopicBatch, awaited: Awaited, timeout: Duration | None, started: float) -> None:
    """Blocks until some records of a batch have their outcomes.

    Raises:
        RequestTimeout: `timeout` seconds have passed since `started`.
        DeliveryTimeout: The wait has no timeout, and has stalled.
    """
    seconds = None if timeout is None else timeout_seconds(timeout)
    deadline = math.inf if seconds is None else started + seconds
    done = threading.Lock()
    done.acquire()
    wake: Callable[[], object] = LimitedWaiter(done.release, started) if seconds is None else done.release
    try:
        batch.waiters[wake] = awaited
        while batch.completed != batch.count and not (batch.completed and batch.is_done(awaited)):
            remaining = deadline - monotonic_s()
            if remaining <= 0:
                error = RequestTimeout(
                    f"No acknowledgement arrived within {seconds} s. The producer is still trying to deliver the "
                    f"record.{explain(failing_queue_of(batch, awaited))}"
                )
                batch.topic.config.add_cluster_to(error)
                raise error
            _prepare_wait(batch)
            if done.acquire(timeout=remaining if remaining < WAIT_SLICE_S else WAIT_SLICE_S):
                _check_outcome(batch, awaited)
                return
    finally:
        batch.waiters.pop(wake, None)


def _check_outcome(batch: TopicBatch, awaited: Awaited) -> None:
    """Raises `DeliveryTimeout` if a waiter was called without an outcome, which means that the wait has stalled."""
    if not batch.is_done(awaited):
        raise stall_error(batch.topic.config, failing_queue_of(batch, awaited))


def _wait_on_loop(batch: TopicBatch, awaited: Awaited, started: float | None = None) -> Generator[Any]:
    """Suspends the task until a record has an outcome. Each wait has its own future, which the task can cancel."""
    if batch.is_done(awaited):
        return
    _prepare_wait(batch)
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    wake = LimitedWaiter(partial(resolve, done), monotonic_s() if started is None else started)
    batch.waiters[wake] = awaited
    try:
        yield from done
    finally:
        batch.waiters.pop(wake, None)
    _check_outcome(batch, awaited)


class _DoneCallback:
    """The waiter for a function of `add_done_callback`. An equal object finds it again in `TopicBatch.waiters`.

    Attributes:
        repetition: The number of earlier waiters for the same future and function.
    """

    __slots__ = ("_callbacks", "_function", "_future", "repetition")

    def __init__(self, future: _DeliveryFuture, function: Callable[[Any], Any], callbacks: CallbackExecutor) -> None:
        self.repetition = 0
        self._future = future
        self._function = function
        self._callbacks = callbacks

    def __call__(self) -> None:
        self._callbacks.submit(partial(self._future.add_done_callback, self._function))

    def __hash__(self) -> int:
        return id(self._future)

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, _DoneCallback)
            and self._future is other._future
            and self.repetition == other.repetition
            and self._function == other._function
        )


class _DeliveryFuture(msgspec.Struct, frozen=True, gc=False, eq=False):
    """The behavior that all producer futures share."""

    @abstractmethod
    def _first_incomplete(self) -> tuple[TopicBatch, Awaited] | None:
        """Returns a topic batch and its records for which the future still waits, or None if it is done."""

    @abstractmethod
    def _mark_inspected(self) -> None:
        """Leaves a failure of this future's records to the application, so that the producer does not report it."""

    def done(self) -> bool:
        """Returns whether all records of this future have been acknowledged or have failed."""
        return self._first_incomplete() is None

    def add_done_callback(self, function: Callable[[Any], Any]) -> None:
        """Calls `function(future)` when the future is done.

        The function runs on the producer's callback thread, or on the event loop of an asyncio producer. If the future
        is already done, it runs immediately on the calling thread.
        """
        self._mark_inspected()
        while (incomplete := self._first_incomplete()) is not None:
            batch, awaited = incomplete
            callbacks = batch.context.callbacks
            if not callbacks.started:
                callbacks.start()
            wake = _DoneCallback(self, function, callbacks)
            while wake in batch.waiters:
                wake.repetition += 1
            batch.waiters[wake] = awaited
            # If the outcome arrived meanwhile, the side that removes the waiter is responsible for the callback.
            if not batch.is_done(awaited) or batch.waiters.pop(wake, None) is None:
                return
        function(self)

    def remove_done_callback(self, function: Callable[[Any], Any]) -> int:
        """Removes a function that `add_done_callback` has added and that is not due yet. Returns how often it was."""
        incomplete = self._first_incomplete()
        if incomplete is None:
            return 0
        batch = incomplete[0]
        wake = _DoneCallback(self, function, batch.context.callbacks)
        while batch.waiters.pop(wake, None) is not None:
            wake.repetition += 1
        return wake.repetition

    def cancel(self) -> bool:
        """Returns False, because a record that the producer has accepted cannot be withdrawn."""
        return False

    def cancelled(self) -> bool:
        """Returns False. See `cancel`."""
        return False

    def __reduce__(self) -> NoReturn:
        raise TypeError("A future cannot be pickled. Pass its result() instead.")

    if not TYPE_CHECKING:  # These methods only improve error messages, and would hide the errors from type checkers.

        def __await__(self):
            raise TypeError("The future of a blocking Producer cannot be awaited. Use rayqueue.aio.Producer.")

        def __getattr__(self, name):
            hint = {
                "get": " Use result(timeout) to wait.",
                "_condition": " concurrent.futures cannot wait for it. Use the producer's flush() instead.",
            }.get(name, "")
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}.{hint}")


class RecordFuture(_DeliveryFuture, frozen=True):
    """The result of `Producer.produce`. It is thread-safe, and cannot be pickled."""

    _batch: TopicBatch
    _row: int

    def result(self, timeout: Duration | None = None) -> RecordMetadata:
        """Waits for the acknowledgement and returns the record's position.

        Args:
            timeout: The maximum time to wait, in seconds. With `None`, the call waits until an outage has lasted for
                two minutes, or for `delivery.timeout.ms` if you have set it.

        Raises:
            DeliveryTimeout: With `is_pending`, an outage has ended the wait, and the producer keeps trying to deliver
                the record. Otherwise the producer has given up, and the record may have been written.
            RequestTimeout: `timeout` expired. The producer keeps trying to deliver the record.
            RayQueueError: The record was not written. The subclass gives the reason.
        """
        piece, position = self._outcome(timeout)
        if piece.error is not None:
            raise copy_error(piece.error)
        return self._batch.metadata(self._row, piece, position)

    def exception(self, timeout: Duration | None = None) -> RayQueueError | None:
        """Waits like `result`, and returns the delivery error, or `None` on success."""
        return self._outcome(timeout)[0].error

    def metadata(self, timeout: Duration | None = None) -> RecordMetadata:
        """Waits like `result`, but returns metadata with offset -1 instead of raising a delivery error."""
        return self._batch.metadata(self._row, *self._outcome(timeout))

    def _outcome(self, timeout: Duration | None) -> tuple[BatchSlice, int]:
        """Returns the record's slice and its position in the slice. Every inspection of the future calls it."""
        batch = self._batch
        if batch.completed != batch.count:
            self._wait_for_outcome(timeout)
        outcome = batch.outcome(self._row)
        assert outcome is not None
        if outcome[0].error is not None:
            self._mark_inspected()
        return outcome

    def _wait_for_outcome(self, timeout: Duration | None) -> None:
        _wait(self._batch, self._row, timeout, monotonic_s())

    def _mark_inspected(self) -> None:
        self._batch.context.failures.notice(self._batch, self._row)

    def _first_incomplete(self) -> tuple[TopicBatch, Awaited] | None:
        return None if self._batch.is_done(self._row) else (self._batch, self._row)

    def __repr__(self) -> str:
        state = "pending"
        if (outcome := self._batch.outcome(self._row)) is not None:
            state = repr(outcome[0].error or self._batch.metadata(self._row, *outcome))
        return f"<{type(self).__name__} for {self._batch.topic.name}: {state}>"


def run_of(span: Span) -> Run:
    """Returns the offsets of acknowledged rows."""
    piece, position, count = span
    return piece.partition, -1 if piece.base_offset < 0 else piece.base_offset + position, count


def add_run(runs: list[Run], run: Run) -> None:
    """Appends a run to a list, or extends the last one if the run continues it. All offsets are -1 with `acks=0`."""
    partition, offset, count = run
    if runs:
        last_partition, last_offset, last_count = runs[-1]
        if partition == last_partition and (last_offset < 0 or offset == last_offset + last_count):
            runs[-1] = (partition, last_offset, last_count + count)
            return
    runs.append(run)


class BatchFuture(_DeliveryFuture, frozen=True):
    """The result of `Producer.produce_batch`. It is thread-safe, and cannot be pickled."""

    _topic: str
    _tables: Sequence[QueuedTable]
    _acknowledged: tuple[Run, ...] = ()  # The earlier rows of a stream, whose batches have been released.

    def result(self, timeout: Duration | None = None) -> list[tuple[int, int, int]]:
        """Waits for the acknowledgements of all rows and returns their positions.

        Args:
            timeout: The maximum time to wait, in seconds. With `None`, the limit of `RecordFuture.result` applies.

        Returns:
            A sorted list with one `(partition, base_offset, count)` tuple for each run of consecutive offsets.
                `base_offset` is -1 with `acks=0`.

        Raises:
            DeliveryTimeout: With `is_pending`, an outage has ended the wait, and the producer keeps trying.
            RequestTimeout: `timeout` expired. The producer keeps trying to deliver the rows.
            RayQueueError: Some rows failed. A table is not written atomically, and the message states how many rows
                were written.
        """
        error = self.exception(timeout)
        if error is not None:
            raise error
        delivered = map(run_of, spans_of(self))
        runs: list[Run] = []
        for run in sorted([*self._acknowledged, *delivered]):
            add_run(runs, run)
        return runs

    def exception(self, timeout: Duration | None = None) -> RayQueueError | None:
        """Waits like `result`, and returns the first delivery error, or `None` on success."""
        started = monotonic_s()
        while (incomplete := self._first_incomplete()) is not None:
            _wait(*incomplete, timeout, started)
        spans = spans_of(self)
        errors = [piece.error for piece, _, _ in spans if piece.error is not None]
        if not errors:
            return None
        self._mark_inspected()
        cause = next((error for error in errors if isinstance(error, DeliveryTimeout)), errors[0])
        acknowledged = sum(count for _, _, count in self._acknowledged)
        written = acknowledged + sum(count for piece, _, count in spans if piece.error is None)
        total = acknowledged + sum(part.count for _, part in self._tables)
        error = copy_error(cause)
        error.args = (f"{cause} ({written} of the {total} records of this call were written)",)
        error.__cause__ = cause
        return error

    def _mark_inspected(self) -> None:
        for batch, part in self._tables:
            batch.context.failures.notice_table(batch, part)

    def _first_incomplete(self) -> tuple[TopicBatch, Awaited] | None:
        for batch, part in self._tables:
            if not batch.is_done(part):
                return batch, part
        return None

    def __repr__(self) -> str:
        completed = sum(count for piece, _, count in spans_of(self) if piece.is_done)
        pending = sum(part.count for _, part in self._tables) - completed
        return f"<{type(self).__name__} for {self._topic}: {f'{pending} records pending' if pending else 'done'}>"


def slice_of_each_row(future: BatchFuture) -> Iterator[BatchSlice]:
    """Yields the slice with the outcome of each row. The future must be done, and must not belong to a stream."""
    for batch, part in future._tables:
        for row in range(part.first_row, part.first_row + part.count):
            outcome = batch.outcome(row)
            assert outcome is not None
            yield outcome[0]


def spans_of(future: BatchFuture) -> list[Span]:
    """Returns the places of the rows of a future, without those that a stream has released."""
    return [span for batch, part in future._tables for span in batch.spans(part)]


def _check_done(future: _DeliveryFuture) -> None:
    if not future.done():
        raise asyncio.InvalidStateError("The future is not done, and waiting would block the event loop. Await it.")


class AsyncRecordFuture(RecordFuture, frozen=True):
    """The result of `aio.Producer.produce`. Awaiting it returns the `RecordMetadata` or raises the delivery error.

    The wait has the limit of `RecordFuture.result` without a timeout. Cancelling it affects neither the record nor
    other waits, and you can await the future again. `result`, `exception` and `metadata` never block. They raise
    `asyncio.InvalidStateError` if the future is not done.
    """

    def __await__(self) -> Generator[Any, None, RecordMetadata]:
        yield from _wait_on_loop(self._batch, self._row)
        return self.result()

    def _wait_for_outcome(self, timeout: Duration | None) -> None:
        _check_done(self)


class AsyncBatchFuture(BatchFuture, frozen=True):
    """The result of `aio.Producer.produce_batch`. It can be awaited like an `AsyncRecordFuture`."""

    def __await__(self) -> Generator[Any, None, list[tuple[int, int, int]]]:
        started = monotonic_s()
        for batch, part in self._tables:
            yield from _wait_on_loop(batch, part, started)
        return self.result()

    def exception(self, timeout: Duration | None = None) -> RayQueueError | None:
        """Returns the first delivery error, or `None` on success. The future must be done."""
        _check_done(self)
        return super().exception()
