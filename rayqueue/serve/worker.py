"""Runs the tasks of a queue in one replica.

The queue counts the attempts. It moves a task without an attempt left to its dead letters, whether the handler raised
an exception or the replica died. Every worker also receives those dead letters, and records them as failures.

The worker stores a status before it acknowledges the task. If it dies between the two, the next worker finds the final
status and does not run the task again. During an outage, the worker keeps its tasks and their results, and retries.

A lock can end while its handler runs, for example during a call that holds the GIL. If the task then comes back to this
worker, also as a dead letter, that delivery waits for the outcome of the earlier one.

The time limit runs from the delivery. A task whose handler cannot start soon therefore goes back to the queue, so that
neither that wait nor an outage uses an attempt.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from rayqueue.client.queue.handle import QueueHandle, Steps, run
from rayqueue.client.queue.item_formats import item_format
from rayqueue.client.queue.pickling import IncompatibleItem
from rayqueue.common.protocol.dead_letters import error_text
from rayqueue.errors import (
    InvalidRecordState,
    MissingDependency,
    RayQueueError,
    RecordTooLarge,
    SerializationError,
    UnknownTopicOrPartition,
)
from rayqueue.queue import Empty, Task
from rayqueue.serve.health import Readiness
from rayqueue.serve.messages import TASK_QUEUE_HEADER, ArgumentFormat, TaskId, TaskMessage, decode_message, failure_item
from rayqueue.serve.result_store import MAX_EXPIRATION_INTERVAL_S, ResultStore, TaskStatus

log = logging.getLogger("rayqueue.serve")


# A receiving thread notices a stop after this time.
RECEIVE_TIMEOUT_S = 0.5
# A stop waits at least this long for the receiving threads, so that they can give back a task that is on its way.
RECEIVER_EXIT_S = 2.0
# The pause after an error of the cluster.
BACKOFF_S = 1.0
# An asynchronous handler is cancelled this long after its time limit, because the timer of a loop can fire early.
CANCELLATION_DELAY_S = 0.01
# A handler must start within this share of its time limit. A short limit allows a second, or half of the limit.
START_SHARE_OF_LIMIT = 0.1
START_TIME_S = 1.0
TIME_LIMIT_ERROR = "TimeoutError: The attempt has exceeded the time limit."

COUNTERS = ("succeeded", "failed_attempts", "failed", "unprocessable", "skipped", "returned")


class TaskQueues(NamedTuple):
    """The queues of a worker, in the format `bytes`. The result store keeps a failure whose queue is None."""

    tasks: QueueHandle
    failed: QueueHandle | None
    unprocessable: QueueHandle | None


def on_current_queue[T](queue: QueueHandle, call: Callable[[], Steps[T]]) -> T:
    """Runs a call of a queue. If the queue has been deleted and created again, the call uses the new one."""
    try:
        return run(call())
    except UnknownTopicOrPartition:
        queue.look_up_again()
        return run(call())


class _Stopped(Exception):
    """The worker has stopped, or has given the task back, before the task had an outcome."""


class _Overdue(Exception):
    """The handler has ended after its time limit, and the failure of its attempt has been recorded."""


class Worker:
    """Receives tasks and runs their handlers, from its construction until `stop`, while its replica is ready.

    Each task has a thread. An asynchronous handler runs on the event loop that has created the worker, because the
    replica's other coroutines and their objects belong to that loop. Without such a loop, each call gets a new one.

    Attributes:
        permanent_error: The error that keeps the worker from updating a task until a person acts, or None.
    """

    def __init__(
        self,
        queues: TaskQueues,
        store: ResultStore,
        handlers: Mapping[str, Callable[..., Any]],
        format_name: str,
        concurrency: int,
        readiness: Readiness,
    ) -> None:
        self._queues = queues
        self._store = store
        self._handlers = handlers
        self._arguments = ArgumentFormat(format_name)
        self._encode_result = item_format(format_name).encode
        self._readiness = readiness
        self._loop = _running_loop()
        self._stopping = threading.Event()
        self._stopped = threading.Event()  # It is set when `stop` no longer waits for the tasks.
        self._slots = threading.Semaphore(concurrency)
        self._threads = ThreadPoolExecutor(concurrency, "rayqueue-task")

        self._changed = threading.Condition()  # It protects the next seven attributes.
        self._running: set[Task] = set()
        self._starting: set[Task] = set()  # The running tasks whose handler may still start.
        self._in_handler: set[Task] = set()
        self._owners: dict[TaskId, Task] = {}  # The delivery of each task that decides its next status.
        self._coroutines: set[Future[Any]] = set()
        self._cancels_coroutines = False
        self._counts = Counter[str]()

        self.permanent_error: str | None = None

        self._receivers = [
            threading.Thread(target=target, name="rayqueue-task-receiver", daemon=True)
            for target in (self._receive_tasks, self._receive_dead_letters)
        ]
        for receiver in self._receivers:
            receiver.start()
        threading.Thread(target=self._expire_statuses, name="rayqueue-task-statuses", daemon=True).start()

    @property
    def is_receiving(self) -> bool:
        """Whether the worker still receives tasks."""
        return all(receiver.is_alive() for receiver in self._receivers)

    def overdue_handlers(self) -> int:
        """Returns the number of handlers that are still running after their time limit."""
        with self._changed:
            return sum(task.time_left == 0 for task in self._in_handler)

    def metrics(self) -> dict[str, int]:
        """Returns the number of running tasks, and the counters."""
        with self._changed:
            return {"running": len(self._running), **{name: self._counts[name] for name in COUNTERS}}

    def stop(self, timeout: float) -> None:
        """Waits at most `timeout` seconds for the running tasks, and gives the others back to the queue."""
        if self._stopping.is_set():
            return
        started = time.monotonic()
        self._stopping.set()
        if self._loop is not None and self._loop is _running_loop():
            self._cancel_coroutines()  # They cannot continue while this call blocks their loop.
        for receiver in self._receivers:
            receiver.join(started + max(timeout, RECEIVER_EXIT_S) - time.monotonic())
        with self._changed:
            self._changed.wait_for(lambda: not self._unfinished(), started + timeout - time.monotonic())
            unfinished = self._unfinished()
            self._stopped.set()
            self._changed.notify_all()
        for task in unfinished:
            self._give_back(task)
        self._cancel_coroutines()
        self._threads.shutdown(wait=False)

    def _unfinished(self) -> list[Task]:
        """Returns the running tasks, without those whose attempt has failed because their handler hangs."""
        return [task for task in self._running if task not in self._in_handler or task.time_left != 0]

    def _cancel_coroutines(self) -> None:
        with self._changed:
            self._cancels_coroutines = True
            for future in self._coroutines:
                future.cancel()

    def _expire_statuses(self) -> None:
        delay_s = 0.0
        while not self._stopping.wait(delay_s):
            try:
                delay_s = self._store.expire_statuses()
            except RayQueueError as error:
                log.warning("Failed to delete the expired statuses of %r: %s", self._queues.tasks.name, error)
                delay_s = MAX_EXPIRATION_INTERVAL_S

    # Receiving

    def _receive_tasks(self) -> None:
        while not self._stopping.is_set():
            if not self._readiness.wait(RECEIVE_TIMEOUT_S) or not self._slots.acquire(timeout=RECEIVE_TIMEOUT_S):
                continue
            if (task := self._receive(self._queues.tasks)) is None:
                self._slots.release()
                continue
            with self._changed:
                self._running.add(task)
            self._threads.submit(self._run, task)

    def _receive_dead_letters(self) -> None:
        dead_letters = self._queues.tasks.dead_letters()
        while not self._stopping.is_set():
            if (task := self._receive(dead_letters)) is None:
                continue
            record = partial(self._process, task, self._record_dead_letter)
            if self._has_owner(task):  # The other dead letters must not wait for that handler.
                threading.Thread(target=record, name="rayqueue-task-failure", daemon=True).start()
            else:
                record()

    def _has_owner(self, task: Task) -> bool:
        try:
            task_id = decode_message(task.value).task_id
        except ValueError:
            return False
        with self._changed:
            return task_id in self._owners

    def _receive(self, queue: QueueHandle) -> Task | None:
        """Returns the next task, or None if there is none yet or the worker is stopping."""
        try:
            task = on_current_queue(queue, partial(queue.receive, True, RECEIVE_TIMEOUT_S))
        except Empty:
            return None
        except RayQueueError as error:
            log.warning("Failed to receive a task from %r: %s", queue.name, error)
            self._stopping.wait(BACKOFF_S)
            return None
        if self._stopping.is_set():
            self._give_back(task)
            return None
        return task

    def _run(self, task: Task) -> None:
        with self._changed:
            self._starting.add(task)
        timer = None
        if (time_left := task.time_left) is not None:
            start_time_s = max(time_left * START_SHARE_OF_LIMIT, min(START_TIME_S, time_left / 2))
            timer = threading.Timer(start_time_s, self._withdraw, [task])
            timer.daemon = True
            timer.start()
        try:
            self._process(task, self._attempt)
        finally:
            if timer is not None:
                timer.cancel()
            with self._changed:
                self._starting.discard(task)
                self._running.remove(task)
                self._changed.notify_all()
            self._slots.release()

    def _withdraw(self, task: Task) -> None:
        """Gives a task back unless its handler has started. Its thread keeps its slot until the cluster responds."""
        if self._end_start(task):
            self._give_back(task)

    def _end_start(self, task: Task) -> bool:
        """Returns whether the caller is the first to decide between starting a task's handler and giving it back."""
        with self._changed:
            is_first = task in self._starting
            self._starting.discard(task)
            self._changed.notify_all()
            return is_first

    def _is_withdrawn(self, task: Task) -> bool:
        return task in self._running and task not in self._starting

    def _process(self, task: Task, action: Callable[[Task, TaskMessage], None]) -> None:
        """Applies an action to an unfinished task, and acknowledges it unless the action has given it an outcome."""
        try:
            with task, self._logging_errors(task):
                self._apply(task, action)
        except Exception:
            log.exception("Failed to finish %r, so the queue delivers the task again.", task)

    @contextmanager
    def _logging_errors(self, task: Task) -> Iterator[None]:
        """Handles the errors that are not the fault of a task."""
        try:
            yield
        except _Stopped:
            self._give_back(task)
        except InvalidRecordState:
            log.warning("The lock of %r has ended, so the queue delivers the task again.", task)
        except RayQueueError as error:  # If an acknowledgement has timed out, it still comes first and takes effect.
            log.warning("Failed to store the outcome of %r: %s", task, error)
            self._stopping.wait(BACKOFF_S)
            self._give_back(task)

    def _apply(self, task: Task, action: Callable[[Task, TaskMessage], None]) -> None:
        try:
            message = decode_message(task.value)
        except ValueError as error:
            self._fail(task.value, error_text(error), self._queues.unprocessable, "unprocessable")
            return
        task_id = message.task_id
        with self._changed:
            self._changed.wait_for(
                lambda: task_id not in self._owners or self._stopped.is_set() or self._is_withdrawn(task)
            )
            if task_id in self._owners:
                raise _Stopped
            self._owners[task_id] = task
        try:
            action(task, message)
        finally:
            self._disown(task, task_id)

    def _disown(self, task: Task, task_id: TaskId) -> None:
        with self._changed:
            if self._owners.get(task_id) is task:
                del self._owners[task_id]
            self._changed.notify_all()

    def _persist[T](self, operation: Callable[..., T], *args: Any) -> T:
        """Repeats an operation on the cluster until it succeeds, so that no fault of the cluster costs a result.

        Raises:
            RecordTooLarge: The operation can never succeed.
            _Stopped: The worker has stopped, and its tasks return to the queue.
        """
        while not self._stopped.is_set():
            try:
                result = operation(*args)
            except RecordTooLarge:
                raise
            except RayQueueError as error:
                log.warning("Failed to update a task of %r. Retrying: %s", self._queues.tasks.name, error)
                self.permanent_error = None if error.retriable else f"Failed to update a task: {error}"
            else:
                self.permanent_error = None
                return result
            self._stopped.wait(BACKOFF_S)
        raise _Stopped

    def _skips(self, message: TaskMessage, reopens: bool) -> bool:
        """Returns whether a task has a final status. With `reopens`, a failure becomes pending instead."""
        state = self._persist(self._store.state, message.task_id)
        if reopens and state.status is TaskStatus.FAILURE:  # The client that has resent the task has not done this.
            self._persist(self._store.reopen, message.task_id, state)
        elif state.status.is_final:
            self._count("skipped")
            return True
        return False

    # The outcomes

    def _attempt(self, task: Task, message: TaskMessage) -> None:
        if not self._readiness.wait(0):  # A reconfiguration has begun during the wait for the task.
            raise _Stopped
        if self._skips(message, message.resent):
            return
        try:
            if message.name not in self._handlers:
                raise LookupError(f"No handler is named {message.name!r}. The handlers are {sorted(self._handlers)}.")
            args, kwargs = self._arguments.decode(message)
        except MissingDependency as error:
            log.warning("This process cannot read the task %s, so it returns the task: %s", message.id, error)
            self._stopping.wait(BACKOFF_S)
            self._give_back(task)
            return
        except IncompatibleItem as error:  # A replica with newer code may be able to read the arguments.
            self._fail_attempt(task, message, error.__cause__ or error)
            return
        except Exception as error:
            self._fail(message, error_text(error), self._queues.unprocessable, "unprocessable")
            return
        self._persist(self._store.write, message.task_id, TaskStatus.STARTED)
        if not self._end_start(task) or not self._readiness.wait(0):
            raise _Stopped
        try:
            with self._time_limit(task, message):
                result = self._handlers[message.name](*args, **kwargs)
                if inspect.iscoroutine(result):
                    result = self._await(result, task.time_left)
        except _Overdue:
            return
        except _Stopped:
            raise
        except BaseException as error:  # No signal reaches this thread, so even `SystemExit` comes from the handler.
            self._fail_attempt(task, message, error)
            return
        if self._skips(message, message.resent):  # The task was cancelled while it ran.
            return
        try:
            self._persist(self._store.write, message.task_id, TaskStatus.SUCCESS, self._encode_result(result))
        except (SerializationError, RecordTooLarge) as error:  # Another attempt would fail in the same way.
            task.reject(error)
        else:
            self._count("succeeded")

    def _fail_attempt(self, task: Task, message: TaskMessage, error: BaseException) -> None:
        log.warning("Attempt %d of the task %s failed.", task.delivery_count, message.id, exc_info=error)
        self._record_failed_attempt(message, error)
        task.release(error)

    def _record_failed_attempt(self, message: TaskMessage, error: str | BaseException) -> None:
        self._persist(self._store.write, message.task_id, TaskStatus.RETRY, error_text(error).encode())
        self._count("failed_attempts")

    @contextmanager
    def _time_limit(self, task: Task, message: TaskMessage) -> Iterator[None]:
        """Fails the attempt when its time is over, even if the block never ends.

        Raises:
            _Overdue: The block has ended too late. This replaces its own exception.
        """
        if (time_left := task.time_left) is None:
            yield
            return
        expired = threading.Event()

        def expire() -> None:
            expired.set()
            log.warning("Attempt %d of the task %s has exceeded the time limit.", task.delivery_count, message.id)
            with self._logging_errors(task):
                self._record_failed_attempt(message, TIME_LIMIT_ERROR)
                self._disown(task, message.task_id)
                with suppress(InvalidRecordState):  # The leader has usually failed the delivery already.
                    task.release(TIME_LIMIT_ERROR)

        timer = threading.Timer(time_left, expire)
        timer.daemon = True
        timer.start()
        with self._changed:
            self._in_handler.add(task)
        try:
            yield
        finally:
            is_late = task.time_left == 0
            with self._changed:
                self._in_handler.remove(task)
            timer.cancel()
            timer.join()
            if is_late and not expired.is_set():  # The handler has held the GIL.
                expire()
            if expired.is_set():
                raise _Overdue

    def _await(self, coroutine: Coroutine[Any, Any, Any], time_left: float | None) -> Any:
        timeout = None if time_left is None else time_left + CANCELLATION_DELAY_S
        if self._loop is None:
            return asyncio.run(_with_timeout(coroutine, timeout))
        with self._changed:
            if self._cancels_coroutines:
                coroutine.close()
                raise _Stopped
            future = asyncio.run_coroutine_threadsafe(_with_timeout(coroutine, timeout), self._loop)
            self._coroutines.add(future)
        try:
            return future.result()
        except CancelledError:
            if self._stopping.is_set():
                raise _Stopped from None
            raise
        finally:
            with self._changed:
                self._coroutines.remove(future)

    def _record_dead_letter(self, task: Task, message: TaskMessage) -> None:
        if not self._skips(message, reopens=False):
            self._fail(message, task.error or "", self._queues.failed, "failed", task.traceback)

    def _fail(
        self,
        task: TaskMessage | bytes | None,
        error: str,
        queue: QueueHandle | None,
        counter: str,
        traceback: str | None = None,
    ) -> None:
        """Gives up a task. The status comes last, because a final status makes the next delivery skip the task."""
        log.error("Giving up %s: %s", f"the task {task.id}" if isinstance(task, TaskMessage) else "an item", error)
        item = failure_item(task, error, traceback)
        try:
            is_kept = queue is not None and self._persist(self._put_failure, queue, item)
            if not is_kept and isinstance(task, TaskMessage):
                self._persist(self._store.write_failure, task.task_id, error, item)
                self._count(counter)
                return
        except RecordTooLarge as too_large:
            log.error("Failed to keep the task, so it cannot be sent again: %s", too_large)
        if isinstance(task, TaskMessage):
            self._persist(self._store.write, task.task_id, TaskStatus.FAILURE, error.encode())
        self._count(counter)

    def _put_failure(self, queue: QueueHandle, item: bytes) -> bool:
        """Puts an item into a queue for failures. Returns False if that queue has been deleted."""
        try:
            origin = (TASK_QUEUE_HEADER, self._queues.tasks.name.encode())
            on_current_queue(queue, partial(queue.put, [item], True, None, headers=[origin]))
        except UnknownTopicOrPartition:
            log.warning("The queue %r has been deleted, so a failed task is kept only with its result.", queue.name)
            return False
        return True

    def _give_back(self, task: Task) -> None:
        try:
            with suppress(InvalidRecordState):  # The task has just finished, or its lock has ended.
                task.give_back()
                self._count("returned")
        except RayQueueError as error:
            log.warning("Failed to give %r back, so its delivery may count as an attempt: %s", task, error)

    def _count(self, name: str) -> None:
        with self._changed:
            self._counts[name] += 1


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


async def _with_timeout(coroutine: Coroutine[Any, Any, Any], timeout_s: float | None) -> Any:
    async with asyncio.timeout(timeout_s):
        return await coroutine
