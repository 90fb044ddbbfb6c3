"""The connection and the calls that `rayqueue.Queue` and `rayqueue.aio.Queue` have in common.

All handles of one queue in a process share a `QueueSession`. All sessions with the same settings share a
`SharedClient`, whose I/O thread renews the locks, also while the caller's thread or event loop is busy.

A call is a generator that yields the operations for that thread. Between them, it converts the items on the caller's
side. `run` and `run_async` drive such a generator.

Before an operation, the generator can yield a step for `DirectCalls` instead of the driver. Its result is whether the
caller's thread has done the work of the operation.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import math
import os
import threading
import uuid
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from functools import partial
from itertools import tee
from types import TracebackType
from typing import Any, Self, TypeVar, overload

from msgspec.structs import replace

from rayqueue.client.admin.queues import open_queue_request
from rayqueue.client.arguments import duration_ms, to_seconds
from rayqueue.client.consumer.message import Message
from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.client.network.direct import DirectCalls
from rayqueue.client.network.life_cycle import give_back_all
from rayqueue.client.network.scheduler import Operation, TaskScheduler
from rayqueue.client.queue.core import Completion, ItemRequest, Put, QueueCore, encode_items, limited_items
from rayqueue.client.queue.holds import QueueHolder
from rayqueue.client.queue.item_formats import item_format
from rayqueue.client.queue.optional_ray import Empty, Full, ReferencedObjects, is_connected_to_ray
from rayqueue.client.queue.pickling import IncompatibleItem
from rayqueue.client.share.pool import ConnectionPool
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.config.environment import with_environment, without_environment
from rayqueue.common.config.group import MAX_DELAY_MS
from rayqueue.common.config.names import (
    UNNAMED_QUEUE_PREFIX,
    check_no_address,
    dead_letter_queue_name,
    is_generated_queue_name,
)
from rayqueue.common.config.settings import INT32_MAX
from rayqueue.common.config.topic import DEFAULT_ITEM_FORMAT
from rayqueue.common.protocol.controller import OpenQueueRequest
from rayqueue.common.protocol.dead_letters import Headers, error_report, error_text, read_error
from rayqueue.common.protocol.share import (
    RETRY_DELAY,
    Acknowledgement,
    AcknowledgeType,
    QueueSizeResponse,
    Withheld,
)
from rayqueue.common.text.excerpts import excerpt, quoted
from rayqueue.common.util.clock import monotonic_s
from rayqueue.common.util.interrupts import InterruptSafeLock, is_exit_on_signal
from rayqueue.errors import (
    ClusterRolledBack,
    InvalidRecordState,
    MissingDependency,
    QueueFull,
    RayQueueError,
    RequestTimeout,
    SerializationError,
)
from rayqueue.types import Duration

log = logging.getLogger("rayqueue.queue")

T = TypeVar("T")
Steps = Generator[tuple[BlockingDriver | DirectCalls | ReferencedObjects, Any], Any, T]

UNNAMED_EXPIRATION_MS = 24 * 3600 * 1000
# Each Ray task unpickles a new handle, so a session outlives its handles for this time.
SESSION_LINGER_S = 30.0


def run[T](steps: Steps[T]) -> T:
    """Drives a call on the calling thread."""
    try:
        driver, operation = next(steps)
        while True:
            try:
                result = driver.run(operation)
            except BaseException as error:
                driver, operation = steps.throw(error)
            else:
                driver, operation = steps.send(result)
    except StopIteration as stop:
        value: T = stop.value
        return value


async def run_async[T](steps: Steps[T]) -> T:
    """Drives a call on the running event loop."""
    try:
        driver, operation = next(steps)
        while True:
            try:
                result = await driver.run_async(operation)
            except BaseException as error:
                driver, operation = steps.throw(error)
            else:
                driver, operation = steps.send(result)
    except StopIteration as stop:
        value: T = stop.value
        return value


class SharedClient:
    """The I/O thread and the connections of the queues with the same settings. It closes when it is garbage collected.

    Attributes:
        cores: The queues that have not been closed.
        holder: Keeps the unnamed queues from expiring.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self.driver = BlockingDriver(AdminConfig.parse(settings), "rayqueue-queue")
        self.pool = ConnectionPool(self.driver.network)
        self.cores: dict[QueueCore, None] = {}
        self.holder = QueueHolder(self.driver.metadata)
        with self.driver.lock:
            self.direct_calls = DirectCalls(self.driver)
        for_each = partial(_run_for_each, self.driver.scheduler, self.cores)
        flush = partial(for_each, QueueCore.flush)
        self.driver.manage(self, flush, flush, partial(for_each, QueueCore.give_back_all))

    @property
    def is_usable(self) -> bool:
        """Whether further queues may use this client."""
        return not (self.driver.forked or self.driver.scheduler.stopped or self.driver.has_former_cluster)

    def close_queue(self, core: QueueCore) -> None:
        """Closes a queue in the background. It is safe in finalizers."""

        async def close() -> None:
            await core.close()
            del self.cores[core]

        self.driver.submit(close())


async def _run_for_each(
    scheduler: TaskScheduler, cores: dict[QueueCore, None], operation: Callable[[QueueCore], Operation[None]]
) -> None:
    await scheduler.gather(map(operation, list(cores)))


_clients: weakref.WeakValueDictionary[str, SharedClient] = weakref.WeakValueDictionary()
_clients_lock = InterruptSafeLock(threading.RLock())
os.register_at_fork(after_in_child=_clients_lock.plain._at_fork_reinit)  # type: ignore[attr-defined]


def _shared_client(settings: Mapping[str, Any]) -> SharedClient:
    key = _settings_key(settings)
    with _clients_lock:
        client = _clients.get(key)
        if client is None or not client.is_usable:
            client = _clients[key] = SharedClient(settings)
        return client


def _settings_key(settings: Mapping[str, Any]) -> str:
    return repr(sorted(settings.items()))


class _Hold:
    """Keeps an unnamed queue from expiring, until this object is garbage collected."""

    def __init__(self, settings: Mapping[str, Any], name: str) -> None:
        self.client = _shared_client(settings)
        self.client.driver.submit(self.client.holder.add(name))
        weakref.finalize(self, _release, self.client, name).atexit = False


def _release(client: SharedClient, name: str) -> None:
    client.driver.submit(client.holder.remove(name))


class QueueSession:
    """The core for one queue, on a `SharedClient`. It closes when it is garbage collected."""

    def __init__(self, settings: Mapping[str, Any], name: str, topic_id: bytes) -> None:
        client = _shared_client(settings)
        self.driver = client.driver
        self.direct_calls = client.direct_calls
        self._metadata = self.driver.new_metadata()
        self.core = QueueCore(self._metadata, name, topic_id, client.pool)
        client.cores[self.core] = None
        weakref.finalize(self, client.close_queue, self.core).atexit = False

    @property
    def is_usable(self) -> bool:
        """Whether new calls may use the session. Its tasks stay with it, so none can finish an item of a new one."""
        return not (self.driver.forked or self._metadata.is_rolled_back)

    def linger(self) -> None:
        """Keeps the session open for `SESSION_LINGER_S`. The timer holds the reference."""
        scheduler = self.driver.scheduler
        scheduler.call_soon(partial(scheduler.call_later, SESSION_LINGER_S, partial(id, self)))


_sessions: weakref.WeakValueDictionary[tuple[bytes, str], QueueSession] = weakref.WeakValueDictionary()


@atexit.register
def _give_back_before_ray_stops() -> None:
    """Runs before Ray's exit handler, which stops a local cluster, because Ray was imported before this line."""
    if is_connected_to_ray():
        give_back_all()


class QueueHandle:
    """Identifies a queue and a format, and provides the steps of each call. Pickling it copies no connection.

    A handle of an unnamed queue or of its dead letters holds that queue from the moment at which the queue can exist.
    That is when the handle is opened, pickled or unpickled.

    Args:
        name: The name of the queue.
        format_name: The format of the items, or None for the one that the queue has stored.
        settings: The client settings.
        request: The request that opens the queue before the first call, or None to look it up.

    Attributes:
        is_unnamed: Whether the name was generated.
        max_size: The queue's limit when it was opened, or 0 if it has none.
    """

    # Whether opening the queue replaces `format_name`. A handle in a stored item can lack this attribute.
    _awaits_format = False
    _hold: _Hold | None = None

    def __init__(
        self, name: str, format_name: str | None, settings: Mapping[str, Any], request: OpenQueueRequest | None = None
    ) -> None:
        AdminConfig.parse(settings)
        self.name = name
        self.format_name = DEFAULT_ITEM_FORMAT if format_name is None else format_name
        self.is_unnamed = False
        self.max_size = 0
        self._format = item_format(self.format_name)
        self._awaits_format = format_name is None
        self._settings = dict(settings)
        self._request = request
        self._topic_id = b""
        self._session: QueueSession | None = None

    @classmethod
    def create(
        cls,
        maxsize: int | None,
        name: str | None,
        max_deliveries: int | None,
        retry_delay: Duration | None,
        lock_timeout: Duration | None,
        format_name: str | None,
        settings: Mapping[str, Any],
        time_limit: Duration | None = None,
    ) -> QueueHandle:
        """Validates the arguments of `rayqueue.Queue`, and returns a handle that has not been opened."""
        check_no_address(maxsize)
        check_no_address(name)
        queue_name = f"{UNNAMED_QUEUE_PREFIX}{uuid.uuid4().hex}" if name is None else name
        expiration_ms = UNNAMED_EXPIRATION_MS if name is None else None
        request = open_queue_request(
            queue_name, maxsize, max_deliveries, retry_delay, lock_timeout, expiration_ms, time_limit
        )
        handle = cls(queue_name, format_name, with_environment(settings), request)
        handle.is_unnamed = name is None
        return handle

    def __getstate__(self) -> dict[str, Any]:
        if self._request is not None:  # The copy can create the queue.
            self._hold_queue()
        state = {**vars(self), "_format": None, "_session": None}
        state.pop("_hold", None)
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _format=item_format(state["format_name"]))
        self._settings = without_environment(self._settings)  # A handle in a stored item may name no cluster.
        self._hold_queue()

    def _hold_queue(self) -> None:
        """Starts holding the queue in the background if it is unnamed. It neither blocks nor raises an error."""
        name = self.name.removeprefix(dead_letter_queue_name(""))
        if not is_generated_queue_name(name) or (self._hold is not None and self._hold.client.is_usable):
            return
        try:
            self._hold = _Hold(self._settings, name)
        except RayQueueError as error:  # The settings do not work in this process, so each call raises the error too.
            log.warning("This process cannot keep the queue %r from expiring: %s", name, error)

    @property
    def settings(self) -> Mapping[str, Any]:
        """The client settings."""
        return self._settings

    def dead_letters(self) -> QueueHandle:
        """Returns a handle for the queue's dead letters."""
        format_name = None if self._awaits_format else self.format_name
        handle = QueueHandle(dead_letter_queue_name(self.name), format_name, self._settings)
        handle._hold = self._hold
        return handle

    def open(self, timeout: float | None = None) -> Steps[QueueSession]:
        """Returns the session, after creating or looking up the queue if this handle has not done so."""
        session = self._session
        if session is not None and session.is_usable:
            return session
        if session is not None and not session.driver.forked:
            log.warning("The queue %r was restored from a backup, which may lack its latest changes.", self.name)
        topic_id = self._topic_id  # Another thread can call `look_up_again`.
        settings_key = _settings_key(self._settings)
        client = _shared_client(self._settings)
        shared = _sessions.get((topic_id, settings_key))
        if client.driver.network.config.bootstrap_servers == "auto" and (shared is None or not shared.is_usable):
            # Another cluster may have the name by now. A new session then gets another client.
            yield client.driver, client.driver.discover_again()
        if not topic_id:
            session = QueueSession(self._settings, self.name, b"")
            request = self._request
            if request is not None and not self._awaits_format:
                request = replace(request, initial_format=self.format_name)
            topic = yield session.driver, session.core.open(request, timeout)
            if self._awaits_format:
                self.format_name = topic.queue_format or DEFAULT_ITEM_FORMAT
                self._format = item_format(self.format_name)
                self._awaits_format = False
            self._topic_id, self.max_size, self._request = topic.topic_id, int(topic.configs["queue.max.size"]), None
            topic_id = topic.topic_id
        key = topic_id, settings_key
        shared = _sessions.get(key)
        if shared is None or not shared.is_usable or shared.driver.scheduler.stopped:
            if session is not None and session.is_usable:  # This call has just created the session.
                shared = _sessions[key] = session
            else:
                shared = _sessions[key] = QueueSession(self._settings, self.name, topic_id)
        if shared is not session:
            shared.linger()
        self._session = shared
        self._hold_queue()
        return shared

    def disconnect(self) -> None:
        """Stops holding the queue and using the session, which closes when no other handle and no task uses it."""
        self._session = self._hold = None

    def look_up_again(self) -> None:
        """Makes the next call use the queue that then has this name, because the present one has been deleted."""
        self._topic_id = b""
        self._session = None

    def _call[T](self, start: Callable[[QueueCore], Operation[T]], timeout: float | None = None) -> Steps[T]:
        """Runs an operation, and repeats it in a new session if a rollback has rejected it."""
        while True:
            session = yield from self.open(timeout)
            try:
                result: T = yield session.driver, start(session.core)
            except ClusterRolledBack:
                continue
            return result

    def delete(self) -> Steps[None]:
        yield from self._call(QueueCore.delete)
        self.disconnect()

    def size(self) -> Steps[QueueSizeResponse]:
        response = yield from self._call(QueueCore.size)
        self.max_size = response.max_size
        return response

    def join(self, timeout: Duration | None) -> Steps[None]:
        timeout = _checked_timeout(True, timeout)
        started = monotonic_s()
        yield from self._call(lambda core: core.join(_remaining(timeout, started)), timeout)

    def purge(self) -> Steps[int]:
        return (yield from self._call(QueueCore.purge))

    def put(
        self,
        items: Iterable[Any],
        block: bool,
        timeout: Duration | None,
        delay: Duration | None = None,
        headers: Headers | None = None,
    ) -> Steps[None]:
        """Appends all items or none of them. Each item gets the headers."""
        timeout = _checked_timeout(block, timeout)
        delay_ms = 0 if delay is None else duration_ms(delay, "delay", MAX_DELAY_MS)
        started = monotonic_s()
        session = yield from self.open(timeout)
        objects = ReferencedObjects()
        while True:
            serializing_since = monotonic_s()
            unread, items = tee(items)  # A generator is read only up to the limit, and a later attempt needs its items.
            values = limited_items(self._format.serialize(item, objects) for item in unread)
            started += monotonic_s() - serializing_since  # The timeout does not include the serialization.
            if not objects.missing:
                break
            # A call that does not wait for room still waits for its objects, which can be on another node.
            yield objects, _remaining(timeout, started) or None
        if not values:
            return
        put = Put(encode_items(values, headers=None if headers is None else [headers] * len(values)), delay_ms)
        if (yield session.direct_calls, partial(session.core.direct_put, put)):
            return
        try:
            yield session.driver, session.core.put(put, block, _remaining(timeout, started))
        except ClusterRolledBack:  # Nothing was written. An unknown outcome would be a `DeliveryTimeout`.
            yield from self.put(items, block, _remaining(timeout, started), delay, headers)
        except QueueFull as error:
            raise Full(str(error)) from None

    def get(self, count: int, block: bool, timeout: Duration | None) -> Steps[list[Any]]:
        """Removes exactly `count` items, or none."""
        timeout = _checked_timeout(block, timeout)
        started = monotonic_s()
        session = yield from self.open(timeout)
        if not count:
            return []
        count = min(count, INT32_MAX)
        while True:
            wanted = ItemRequest(count, count, provisional=True, needs_response=timeout == 0)
            try:
                items = yield from self._acquire(session, wanted, timeout, started)
                if (yield session.direct_calls, partial(session.core.direct_accept, wanted)):
                    return items
                if (yield session.driver, session.core.accept(wanted, _remaining(timeout, started) or None)):
                    return items
            except ClusterRolledBack:
                session = yield from self.open()
            except BaseException:
                session.driver.submit(session.core.abandon(wanted))
                raise

    def receive(self, block: bool, timeout: Duration | None) -> Steps[Task]:
        """Locks the next item."""
        return (yield from self._receive(1, block, timeout))[0]

    def receive_batch(
        self, max_items: int, block: bool, timeout: Duration | None, batch_wait_timeout: Duration
    ) -> Steps[TaskBatch]:
        """Locks the next items. The leader decides how many of them may share a batch."""
        if not item_count(max_items):
            raise ValueError("max_items must be at least 1, but is 0.")
        batch_wait_ms = duration_ms(batch_wait_timeout, "batch_wait_timeout", INT32_MAX)
        return TaskBatch((yield from self._receive(min(max_items, INT32_MAX), block, timeout, batch_wait_ms)))

    def _receive(
        self, max_items: int, block: bool, timeout: Duration | None, batch_wait_ms: int = 0
    ) -> Steps[list[Task]]:
        timeout = _checked_timeout(block, timeout)
        started = monotonic_s()
        session = yield from self.open(timeout)
        wanted = ItemRequest(max_items, needs_response=timeout == 0, has_tasks=True, batch_wait_ms=batch_wait_ms)
        try:
            items = yield from self._acquire(session, wanted, timeout, started)
            messages = session.core.messages(wanted)
            return [Task(session, message, item, wanted) for message, item in zip(messages, items, strict=True)]
        except ClusterRolledBack:
            return (yield from self._receive(max_items, block, _remaining(timeout, started), batch_wait_ms))
        except BaseException:
            session.driver.submit(session.core.abandon(wanted))
            raise

    def _acquire(
        self, session: QueueSession, wanted: ItemRequest, timeout: float | None, started: float
    ) -> Steps[list[Any]]:
        """Locks items and deserializes them. If one cannot be deserialized, the others return to the queue.

        A corrupt item goes to the dead letters. An item that needs other code has failed one delivery.

        A `SystemExit` can come from a module that the item imports. It only fails this delivery, as it does in a task.
        """
        has_items = yield (
            session.direct_calls,
            partial(session.core.direct_acquire, wanted, _remaining(timeout, started)),
        )
        if not has_items and not (yield session.driver, session.core.acquire(wanted, _remaining(timeout, started))):
            if (outage := wanted.outage) is not None:
                message = f"The queue {self.name!r} may have items, but its leader was unavailable. {outage}"
                raise Empty(message) from outage
            if wanted.withheld is Withheld.FOR_IDLE_WORKER:  # A worker that stops here could leave them behind.
                message = f"The queue {self.name!r} has items, but reserves them for another worker. Try again."
                raise Empty(message) from RequestTimeout("The other worker has not taken the items in time.")
            count = wanted.min_records
            raise Empty(f"The queue {self.name!r} has {'no item' if count == 1 else f'fewer than {count} items'}.")
        items = []
        for value in session.core.values(wanted):
            try:
                items.append(self._format.decode(value))
            except MissingDependency:
                yield session.driver, session.core.fail(wanted, len(items), AcknowledgeType.RETURN, "")
                raise
            except IncompatibleItem as error:
                report = error_report(error.__cause__)
                yield session.driver, session.core.fail(wanted, len(items), AcknowledgeType.RELEASE, report)
                raise SerializationError(
                    f"Failed to unpickle an item: {error}. This delivery has failed, so the item is delivered again "
                    "or becomes a dead letter. Give this process the modules and the classes that the writer has."
                ) from error.__cause__
            except Exception as error:
                failure = SerializationError(f"Failed to read an item as {self.format_name}: {error_text(error)}")
                report = error_report(failure.with_traceback(error.__traceback__))
                yield session.driver, session.core.fail(wanted, len(items), AcknowledgeType.REJECT, report)
                raise SerializationError(f"{failure}. The item was moved to the queue's dead letters.") from error
            except SystemExit as error:
                if is_exit_on_signal(error):
                    raise
                report = error_report(error)
                yield session.driver, session.core.fail(wanted, len(items), AcknowledgeType.RELEASE, report)
                raise
        return items


class _Finishing(ABC):
    """The `with` block of a task or a batch, which gives an outcome to each task that has none."""

    @property
    @abstractmethod
    def _tasks(self) -> Sequence[Task]:
        """The tasks that the block finishes."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: type[BaseException] | None, error: BaseException | None, __: TracebackType | None) -> None:
        run(self._exit(error))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, _: type[BaseException] | None, error: BaseException | None, __: TracebackType | None
    ) -> None:
        await run_async(self._exit(error))

    def _exit(self, error: BaseException | None) -> Steps[None]:
        tasks = [task for task in self._tasks if task._finalizer.alive]
        if not tasks:
            return
        is_stopping = isinstance(error, KeyboardInterrupt) or is_exit_on_signal(error)
        if is_stopping or isinstance(error, (asyncio.CancelledError, GeneratorExit)):
            returns = _take_outcomes(tasks, AcknowledgeType.RETURN).acknowledgements
            _finish_in_background(
                tasks[0]._session, Completion([replace(one, is_involuntary=is_stopping) for one in returns])
            )
            return
        try:
            yield from _finish(tasks, AcknowledgeType.ACCEPT if error is None else AcknowledgeType.RELEASE, error)
        except RayQueueError as failure:
            if failure.retriable:  # An outage must not end the worker's loop.
                log.warning("The outcome of %r is not confirmed yet. Retrying in the background: %s", self, failure)
            elif tasks[0].time_left == 0 and isinstance(failure, InvalidRecordState):
                log.warning("%r has exceeded the queue's time limit, so its delivery has failed.", self)
            elif error is None and not isinstance(failure, InvalidRecordState | ClusterRolledBack):
                raise
            else:
                log.warning("Failed to finish %r, so its delivery has failed: %s", self, failure)


class Task(_Finishing):
    """An item that `Queue.receive` has locked. The lock is renewed until the task has an outcome.

    Use the task in a `with` or an `async with` block. The end of the block acknowledges the item. An exception releases
    it for another delivery, and becomes the error of its dead letter if that was the last delivery. Ctrl-C, a
    cancellation or `sys.exit` in a handler of SIGTERM returns the item without counting the delivery. So do the garbage
    collection of an unfinished task, and an exit of the process that no uncaught error has caused.

    Attributes:
        value: The item.
        delivery_count: The number of this delivery, starting at 1.
        offset: The position of the item in its queue. It is the same for every delivery.
        timestamp: The time at which the item was put, in milliseconds since the epoch.
        headers: The headers of the record. Those of a dead letter name its origin and its last error.
    """

    def __init__(self, session: QueueSession, message: Message, value: Any, request: ItemRequest) -> None:
        self.value = value
        self.delivery_count: int = message.delivery_count or 0
        self.offset = message.offset
        self.timestamp = message.timestamp
        self.headers = message.headers
        self._session = session
        self._deadline = None if request.time_limit_ms < 0 else monotonic_s() + request.time_limit_ms / 1000
        returned = self._acknowledgement(AcknowledgeType.RETURN)
        self._finalizer = weakref.finalize(self, _finish_in_background, session, Completion([returned]))
        self._finalizer.atexit = False

    @property
    def time_left(self) -> float | None:
        """The seconds until this delivery exceeds the queue's `time_limit`, or `None` if the queue has no limit.

        At 0, the delivery has failed, and the queue no longer accepts its outcome. Python cannot stop your code, so
        check this value in a long loop, or pass it as a timeout.
        """
        return None if self._deadline is None else max(0.0, self._deadline - monotonic_s())

    @property
    def error(self) -> str | None:
        """The last error of a dead letter, or `None` for any other item."""
        return read_error(self.headers)[0]

    @property
    def traceback(self) -> str | None:
        """The end of the traceback of `error`, or `None` if that was not an exception."""
        return read_error(self.headers)[1]

    def acknowledge(self) -> None:
        """Removes the item from the queue, and returns when that has been replicated.

        This succeeds even after the lock has expired, as it can during a call that holds the GIL.

        Raises:
            InvalidRecordState: The task already has an outcome, it has exceeded its time limit, or its lock has ended
                and the item has become a dead letter.
        """
        run(_finish([self], AcknowledgeType.ACCEPT))

    def release(self, error: str | BaseException | None = None, *, delay: Duration | None = None) -> None:
        """Fails this delivery. The item is delivered again after a delay, or becomes a dead letter.

        Args:
            error: The reason, which becomes the error of the dead letter if this was the last delivery.
            delay: The time until the next delivery, in seconds, up to a year. The default is the queue's retry delay.

        Raises:
            InvalidRecordState: The task already has an outcome, or its delivery has failed and another one has started.
            ConfigError: The delay is invalid. The task keeps its lock.
        """
        run(_finish([self], AcknowledgeType.RELEASE, error, delay))

    def reject(self, error: str | BaseException | None = None) -> None:
        """Moves the item to the dead letters without another delivery. It raises the errors of `release`."""
        run(_finish([self], AcknowledgeType.REJECT, error))

    def give_back(self, *, delay: Duration | None = None) -> None:
        """Returns the item to the queue without counting this delivery. It raises the errors of `release`.

        Args:
            delay: The time until the next delivery, in seconds, up to a year. By default, there is no delay.
        """
        run(_finish([self], AcknowledgeType.RETURN, delay=delay))

    async def acknowledge_async(self) -> None:
        """Works like `acknowledge`, without blocking the event loop."""
        await run_async(_finish([self], AcknowledgeType.ACCEPT))

    async def release_async(self, error: str | BaseException | None = None, *, delay: Duration | None = None) -> None:
        """Works like `release`, without blocking the event loop."""
        await run_async(_finish([self], AcknowledgeType.RELEASE, error, delay))

    async def reject_async(self, error: str | BaseException | None = None) -> None:
        """Works like `reject`, without blocking the event loop."""
        await run_async(_finish([self], AcknowledgeType.REJECT, error))

    async def give_back_async(self, *, delay: Duration | None = None) -> None:
        """Works like `give_back`, without blocking the event loop."""
        await run_async(_finish([self], AcknowledgeType.RETURN, delay=delay))

    def __repr__(self) -> str:
        return f"Task({self._session.core.name!r}, offset {self.offset}, delivery {self.delivery_count})"

    def __reduce__(self) -> Any:
        raise TypeError("A Task cannot be pickled, because this process holds its lock. Pass task.value instead.")

    @property
    def _tasks(self) -> Sequence[Task]:
        return (self,)

    def _acknowledgement(self, kind: AcknowledgeType, report: str = "", delay_ms: int = RETRY_DELAY) -> Acknowledgement:
        return Acknowledgement(self.offset, self.offset + 1, kind, self.delivery_count, report, delay_ms)


class TaskBatch(_Finishing, Sequence[Task]):
    """The tasks that `Queue.receive_batch` has locked, in the order of the queue. It has at least one.

    Use the batch in a `with` or an `async with` block, which follows the rules of `Task`. The end of the block sends
    the outcome of all tasks that have none, in one request. Call a method of a single task to give it another outcome.
    """

    def __init__(self, tasks: list[Task]) -> None:
        self._members = tasks

    @property
    def _tasks(self) -> Sequence[Task]:
        return self._members

    @overload
    def __getitem__(self, index: int) -> Task: ...
    @overload
    def __getitem__(self, index: slice) -> list[Task]: ...
    def __getitem__(self, index: int | slice) -> Task | list[Task]:
        return self._members[index]

    def __len__(self) -> int:
        return len(self._members)

    def __repr__(self) -> str:
        return f"TaskBatch(size {len(self)}, first {self[0]!r})"


def _take_outcomes(
    tasks: Sequence[Task], kind: AcknowledgeType, report: str = "", delay_ms: int = RETRY_DELAY
) -> Completion:
    """Gives an outcome to the tasks that have none. A second outcome could end the lock of a later delivery."""
    prepared = [(task, task._acknowledgement(kind, report, delay_ms)) for task in tasks]
    return Completion([one for task, one in prepared if task._finalizer.detach() is not None])


def _finish(
    tasks: Sequence[Task],
    kind: AcknowledgeType,
    error: str | BaseException | None = None,
    delay: Duration | None = None,
) -> Steps[None]:
    """Sends one outcome for tasks that were received together, and waits until it has been stored."""
    delay_ms = RETRY_DELAY if delay is None else duration_ms(delay, "delay", MAX_DELAY_MS)
    session = tasks[0]._session
    completion = _take_outcomes(tasks, kind, error_report(error), delay_ms)
    if not completion.acknowledgements:
        raise InvalidRecordState(f"{tasks[0]!r} already has an outcome.")
    try:
        if not (yield session.direct_calls, partial(session.core.direct_finish, completion)):
            yield session.driver, session.core.finish(completion)
    except BaseException:
        if not completion.outcomes:  # The locks would otherwise be renewed forever.
            _finish_in_background(session, completion)
        raise


def _finish_in_background(session: QueueSession, completion: Completion) -> None:
    """Sends an outcome for which no caller waits. If it never arrives, the item returns when its lock ends."""

    async def finish() -> None:
        try:
            await session.core.finish(completion)
        except RayQueueError as error:  # The lock has ended, the queue is deleted, or the cluster is unavailable.
            log.info("The queue %r has not confirmed the outcome of a task: %s", session.core.name, error)

    session.driver.submit(finish())


def item_count(count: int) -> int:
    """Validates a number of items with the errors that `ray.util.queue` raises."""
    if not isinstance(count, int):
        raise TypeError(f"The number of items must be an int, not {type(count).__name__}.")
    if count < 0:
        raise ValueError(f"The number of items must not be negative, but is {count}.")
    return count


def _checked_timeout(block: bool, timeout: Duration | None) -> float | None:
    """Returns the seconds to wait, which are 0 for a call that does not block."""
    if not block:
        return 0.0
    if timeout is None:
        return None
    seconds = timeout if type(timeout) is float else to_seconds(timeout, "timeout")
    if not seconds >= 0:
        raise ValueError(f"timeout must be a non-negative number of seconds, or None, not {excerpt(quoted(timeout))}.")
    return None if seconds == math.inf else seconds


def _remaining(timeout: float | None, started: float) -> float | None:
    """Returns what is left of a timeout. Only a call that does not block has 0, which makes it wait for an answer."""
    return timeout and max(math.ulp(0), started + timeout - monotonic_s())
