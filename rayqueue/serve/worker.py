"""Runs the tasks of a queue in one replica.

The queue counts the attempts. It moves a task without an attempt left to its dead letters, whether the handler raised
an exception or the replica died. Every worker also receives those dead letters, and records them as failures.

The worker stores a status before it acknowledges the task. If it dies between the two, the next worker finds the final
status and does not run the task again.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NamedTuple

from rayqueue.client.queue.item_formats import item_format
from rayqueue.errors import InvalidRecordState, RayQueueError, RecordTooLarge, SerializationError
from rayqueue.protocol.dead_letters import error_text
from rayqueue.queue import Empty, Queue, Task
from rayqueue.serve.messages import ArgumentFormat, TaskMessage, decode_message, failure_item
from rayqueue.serve.result_store import MAX_EXPIRATION_INTERVAL_S, ResultStore, TaskStatus

log = logging.getLogger("rayqueue.serve")

# A receiving thread notices a stop after this time.
RECEIVE_TIMEOUT_S = 0.5
# A stop waits at least this long for the receiving threads, so that they can give back a task that is on its way.
RECEIVER_EXIT_S = 2.0
# The pause after an error of the cluster.
BACKOFF_S = 1.0

COUNTERS = ("succeeded", "failed_attempts", "failed", "unprocessable", "skipped", "returned")


class TaskQueues(NamedTuple):
    """The queues of a worker, in the format `bytes`. A failure is dropped if its queue is None."""

    tasks: Queue
    failed: Queue | None
    unprocessable: Queue | None


class _Stopped(Exception):
    """The worker has cancelled an asynchronous handler."""


class Worker:
    """Receives tasks and runs their handlers, from its construction until `stop`.

    Each task has a thread. An asynchronous handler runs on the event loop that has created the worker, because the
    replica's other coroutines and their objects belong to that loop. Without such a loop, each call gets a new one.
    """

    def __init__(
        self,
        queues: TaskQueues,
        store: ResultStore,
        handlers: Mapping[str, Callable[..., Any]],
        format_name: str,
        concurrency: int,
    ) -> None:
        self._queues = queues
        self._store = store
        self._handlers = handlers
        self._arguments = ArgumentFormat(format_name)
        self._encode_result = item_format(format_name).encode
        self._loop = _running_loop()
        self._stopping = threading.Event()
        self._slots = threading.Semaphore(concurrency)
        self._threads = ThreadPoolExecutor(concurrency, "rayqueue-task")

        self._changed = threading.Condition()  # It protects the next four attributes.
        self._running: set[Task] = set()
        self._coroutines: set[Future[Any]] = set()
        self._cancels_coroutines = False
        self._counts = Counter[str]()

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
            self._changed.wait_for(lambda: not self._running, started + timeout - time.monotonic())
            unfinished = list(self._running)
        for task in unfinished:
            self._give_back(task)
        self._cancel_coroutines()
        self._threads.shutdown(wait=False)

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
            if not self._slots.acquire(timeout=RECEIVE_TIMEOUT_S):
                continue
            if (task := self._receive(self._queues.tasks)) is None:
                self._slots.release()
                continue
            with self._changed:
                self._running.add(task)
            self._threads.submit(self._run, task)

    def _receive_dead_letters(self) -> None:
        dead_letters = self._queues.tasks.dead_letters
        while not self._stopping.is_set():
            if (task := self._receive(dead_letters)) is not None:
                self._process(task, self._record_dead_letter)

    def _receive(self, queue: Queue) -> Task | None:
        """Returns the next task, or None if there is none yet or the worker is stopping."""
        try:
            task = queue.receive(timeout=RECEIVE_TIMEOUT_S)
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
        try:
            self._process(task, self._attempt)
        finally:
            with self._changed:
                self._running.remove(task)
                self._changed.notify_all()
            self._slots.release()

    def _process(self, task: Task, action: Callable[[Task, TaskMessage], None]) -> None:
        """Applies an action to an unfinished task, and acknowledges it unless the action has given it an outcome."""
        try:
            with task:
                try:
                    self._apply(task, action)
                except _Stopped:
                    self._give_back(task)
                except InvalidRecordState:
                    log.warning("The lock of %r has ended, so the queue delivers the task again.", task)
                except RayQueueError as error:  # The task is not at fault, so it keeps its attempt.
                    log.warning("Failed to store the outcome of %r, so it returns to the queue: %s", task, error)
                    self._stopping.wait(BACKOFF_S)
                    self._give_back(task)
        except Exception:
            log.exception("Failed to finish %r, so the queue delivers the task again.", task)

    def _apply(self, task: Task, action: Callable[[Task, TaskMessage], None]) -> None:
        try:
            message = decode_message(task.value)
        except ValueError as error:
            self._fail(task.value, error_text(error), self._queues.unprocessable, "unprocessable")
            return
        if self._store.state(message.task_id).status.is_final:
            self._count("skipped")
        else:
            action(task, message)

    # The outcomes

    def _attempt(self, task: Task, message: TaskMessage) -> None:
        try:
            if message.name not in self._handlers:
                raise LookupError(f"No handler is named {message.name!r}. The handlers are {sorted(self._handlers)}.")
            args, kwargs = self._arguments.decode(message)
        except Exception as error:
            self._fail(message, error_text(error), self._queues.unprocessable, "unprocessable")
            return
        self._store.write(message.task_id, TaskStatus.STARTED)
        try:
            result = self._handlers[message.name](*args, **kwargs)
            if inspect.iscoroutine(result):
                result = self._await(result)
        except _Stopped:
            raise
        except BaseException as error:  # No signal reaches this thread, so even `SystemExit` comes from the handler.
            log.warning("Attempt %d of the task %s failed.", task.delivery_count, message.id, exc_info=True)
            self._store.write(message.task_id, TaskStatus.RETRY, error_text(error).encode())
            self._count("failed_attempts")
            task.release(error)
            return
        if self._store.state(message.task_id).status.is_final:  # The task was cancelled while it ran.
            self._count("skipped")
            return
        try:
            self._store.write(message.task_id, TaskStatus.SUCCESS, self._encode_result(result))
        except (SerializationError, RecordTooLarge) as error:  # Another attempt would fail in the same way.
            task.reject(error)
        else:
            self._count("succeeded")

    def _await(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        if self._loop is None:
            return asyncio.run(coroutine)
        with self._changed:
            if self._cancels_coroutines:
                coroutine.close()
                raise _Stopped
            future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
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
        self._fail(message, task.error or "", self._queues.failed, "failed")

    def _fail(self, task: TaskMessage | bytes | None, error: str, queue: Queue | None, counter: str) -> None:
        """Gives up a task. The status comes last, because a final status makes the next delivery skip the task."""
        log.error("Giving up %s: %s", f"the task {task.id}" if isinstance(task, TaskMessage) else "an item", error)
        if queue is not None:
            try:
                queue.put(failure_item(task, error))
            except RecordTooLarge as too_large:
                log.error("Failed to put the task into %r: %s", queue.name, too_large)
        if isinstance(task, TaskMessage):
            self._store.write(task.task_id, TaskStatus.FAILURE, error.encode())
        self._count(counter)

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
