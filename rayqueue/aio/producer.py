"""`rayqueue.aio.Producer`, the asyncio form of `rayqueue.Producer`."""

from __future__ import annotations

import asyncio
import logging
import threading
import weakref
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.aio.consumer import Consumer
from rayqueue.client.arguments import (
    timeout_seconds,
)
from rayqueue.client.conversion.exports import is_pandas, open_stream
from rayqueue.client.conversion.integrity import size_of_rows
from rayqueue.client.conversion.large_inputs import estimate_size
from rayqueue.client.conversion.serialization import Headers
from rayqueue.client.network.asyncio_driver import AsyncioDriver
from rayqueue.client.network.drivers import resolve
from rayqueue.client.network.scheduler import Operation
from rayqueue.client.producer.batches import Calls, OnDelivery, QueuedTable, TablePart, TopicBatch
from rayqueue.client.producer.core import ProducerCore, WouldBlock
from rayqueue.client.producer.futures import AsyncBatchFuture, AsyncRecordFuture, FutureContext
from rayqueue.client.producer.outages import is_pending
from rayqueue.client.producer.table_stream import TableStream
from rayqueue.common.util.clock import monotonic_s
from rayqueue.errors import ClientClosed, RayQueueError
from rayqueue.producer import INTERRUPTED_FLUSH_S, BaseProducer, warn_not_closed
from rayqueue.types import ConsumerGroupMetadata, Duration, RecordMetadata

log = logging.getLogger("rayqueue.producer")

# Larger batches are converted and partitioned on the loop's executor.
_MAX_INLINE_TABLE_BYTES = 512 * 1024
_MAX_INLINE_ROWS = 100
# A list can be longer if its rows are small.
_MAX_INLINE_SMALL_ROWS = 256
# A task that produces without ever waiting yields to the loop after this many calls.
_CALLS_PER_YIELD = 1000

# The event loop references a task only weakly.
_closing_tasks: set[asyncio.Task[None]] = set()


class _LoopCallbacks:
    """Runs delivery callbacks on the event loop, outside the producer's core."""

    def __init__(self, driver: AsyncioDriver) -> None:
        self.started = False
        self._driver = driver
        self._due: deque[Calls] = deque()

    def start(self) -> None:
        self.started = True

    def submit(self, callback: Callable[[], object]) -> None:
        self.submit_calls(iter([(callback, ())]))

    def submit_calls(self, calls: Calls) -> None:
        self._due.append(calls)
        self._schedule()

    def _schedule(self) -> None:
        loop = self._driver.loop
        if loop is None or loop.is_closed():
            self._run()  # The producer was never closed, and its records have just failed.
        else:
            loop.call_soon(self._run)

    def _run(self) -> None:
        while self._due:
            calls = self._due.popleft()
            try:
                for function, arguments in calls:
                    try:
                        function(*arguments)
                    except Exception:
                        log.exception("A delivery callback raised an exception. The record is not affected.")
            except BaseException:  # The remaining callbacks run if the loop continues, for example after Ctrl-C.
                self._due.appendleft(calls)
                self._schedule()
                raise


def _is_small(data: Any) -> bool:
    """Returns whether the data of `produce_batch` can be converted without blocking the loop."""
    if isinstance(data, (pa.Table, pa.RecordBatch)):
        return size_of_rows(data, _MAX_INLINE_TABLE_BYTES) <= _MAX_INLINE_TABLE_BYTES
    # The length of another library's DataFrame can require a query.
    if is_pandas(data) and type(data).__module__.startswith("pandas"):
        return len(data) <= _MAX_INLINE_ROWS and estimate_size(data)[1] <= _MAX_INLINE_TABLE_BYTES
    if type(data) is dict and all(
        type(column) is np.ndarray and column.dtype.kind in "biuf" for column in data.values()
    ):
        return sum(column.nbytes for column in data.values()) <= _MAX_INLINE_TABLE_BYTES
    if not isinstance(data, (list, tuple)) or len(data) > _MAX_INLINE_SMALL_ROWS:
        return False
    return len(data) <= _MAX_INLINE_ROWS or estimate_size(data)[1] <= _MAX_INLINE_TABLE_BYTES


class Producer(BaseProducer[AsyncioDriver]):
    """Writes records to topics, like `rayqueue.Producer`.

    Use the producer in an `async with` block or await `close`. It can deliver records only while its event loop runs.
    If it is never closed, it warns with the number of its undelivered records.

    If you cancel `produce` or `produce_batch`, the producer has not accepted the records. The exceptions are a stream
    and a table that is accepted in parts, of which the first rows may have been accepted. Calls for one topic are
    accepted in the order in which they start.

    Args:
        config: Producer settings by their dotted Kafka names, such as `{"linger.ms": 5}`.
        **settings: The same settings as keyword arguments, such as `linger_ms=5`.

    Raises:
        ConfigError: A setting is unknown, is invalid, or contradicts another setting.
    """

    def _open(self) -> None:
        driver = AsyncioDriver(self._config)
        context = FutureContext(_LoopCallbacks(driver), driver.bind)
        core = ProducerCore(self._config, driver.metadata, driver.lock, context)
        driver.manage(self, core.close_abandoned)
        self._finalizer = weakref.finalize(self, _warn_if_undelivered, driver, core)
        driver.on_fork(core.topics.clear)
        # For each topic with calls that must wait, the futures that give those calls their turn.
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        self._calls_until_yield = _CALLS_PER_YIELD
        self._arrow_is_loaded = False
        self._core = core
        self._topics = core.topics
        self._future_type = AsyncRecordFuture
        self._driver = driver

    def _bind(self) -> None:
        self._reopen_after_fork()
        self._core.check_open()
        self._driver.bind()

    async def produce(  # type: ignore[override]
        self,
        topic: str,
        value: Any = None,
        key: Any = None,
        partition: int | None = None,
        headers: Headers | None = None,
        timestamp: int | datetime | None = None,
        on_delivery: OnDelivery | None = None,
    ) -> AsyncRecordFuture:
        """Queues one record, and returns a future that you can await for its acknowledgement.

        The call waits only for metadata and for buffer space. `on_delivery` runs on the event loop. `send` is an alias
        of this method. See `rayqueue.Producer.produce`.
        """
        # `_call` binds the loop for each new batch. Looking up the running loop for each record would be too slow.
        driver = self._driver
        if (loop := driver.loop) is None or not loop.is_running() or driver.thread_id != threading.get_ident():
            self._bind()
        self._calls_until_yield -= 1 if type(value) is bytes else 10  # Validating or serializing a value takes longer.
        call = None
        if self._calls_until_yield > 0 and not (self._waiting and str(topic) in self._waiting):
            try:
                return BaseProducer.produce(self, topic, value, key, partition, headers, timestamp, on_delivery)  # type: ignore[return-value]
            except WouldBlock as blocked:
                call = blocked.resume
        self._bind()
        arguments = (topic, value, key, partition, headers, timestamp, on_delivery)
        async with self._in_order(topic) as deadline:
            return await self._resume(call or partial(BaseProducer.produce, self, *arguments), deadline)

    send = produce

    async def send_and_wait(
        self,
        topic: str,
        value: Any = None,
        key: Any = None,
        partition: int | None = None,
        headers: Headers | None = None,
        timestamp: int | datetime | None = None,
    ) -> RecordMetadata:
        """Produces one record and waits for its acknowledgement. If you cancel the call, it may still be written."""
        return await (await self.produce(topic, value, key, partition, headers, timestamp))

    async def produce_batch(
        self, topic: str, data: Any, key_column: str | None = None, partition: int | None = None
    ) -> AsyncBatchFuture:
        """Queues a table, and returns a future that you can await for the acknowledgements of all rows.

        Streams are read, and large tables are converted, on the loop's executor, where serializers and the partitioner
        then also run. Do not modify the data before the call returns. See `rayqueue.Producer.produce_batch`.
        """
        self._bind()
        core = self._core
        self._calls_until_yield -= _CALLS_PER_YIELD // 10
        async with self._in_order(topic) as deadline:
            state, partition = await self._resume(partial(core.find_topic, topic, partition), deadline)
            # Opening a stream can execute a query.
            reader = None if _is_small(data) else await asyncio.to_thread(open_stream, data)
            if reader is not None:
                with reader:
                    return await self._append_stream(TableStream(core, state, reader, key_column, partition))
            prepare = partial(core.prepare_table, state, key_column=key_column, partition=partition)
            return AsyncBatchFuture(topic, await self._append_table(prepare, data, deadline))

    async def _append_stream(self, stream: TableStream) -> AsyncBatchFuture:
        """Queues all batches of a stream. After an error, it waits until the number of written rows is known."""
        try:
            while (table := await asyncio.to_thread(stream.read)) is not None:
                deadline = monotonic_s() + self._config.max_block_ms / 1000
                stream.add(await self._append_table(stream.prepare, table, deadline, stream.accepted_rows))
        except RayQueueError as error:
            if is_pending(error):
                raise
            with stream.reporting_stall():
                await stream.future(AsyncBatchFuture)
            raise stream.fail(error) from error.__cause__
        return stream.future(AsyncBatchFuture)

    async def _append_table(
        self, prepare: Callable[[Any], list[TablePart]], data: Any, deadline: float, accepted_rows: int = 0
    ) -> list[QueuedTable]:
        """Converts a table with `prepare`, and queues its parts. The call may have `accepted_rows` before."""
        core = self._core
        inline = _is_small(data)
        parts = None
        while parts is None:
            try:
                parts = prepare(data) if inline else await asyncio.to_thread(prepare, data)
            except WouldBlock as blocked:
                await self._driver.run(blocked.wait(max(0.0, deadline - monotonic_s())))
        queued = []
        for part in parts:
            if (batch := core.add_table(part)) is None:
                batch = TopicBatch.of_table(part, core.context)
                with core.failing_in_future(batch, accepted_rows) if accepted_rows else nullcontext():
                    if inline or part.is_small:
                        batch.partition_if_large()
                    else:
                        await asyncio.to_thread(batch.partition_if_large)
                    await self._resume(partial(core.append, batch), None if accepted_rows else deadline)
            queued.append((batch, part))
            accepted_rows += part.count
        return queued

    @asynccontextmanager
    async def _in_order(self, topic: str) -> AsyncIterator[float]:
        """Waits until the earlier calls for a topic have finished, and yields the deadline from `max.block.ms`."""
        deadline = monotonic_s() + self._config.max_block_ms / 1000
        waiting = self._waiting.setdefault(str(topic), deque())
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting.append(turn)
        try:
            if waiting[0] is not turn:
                await turn
            elif self._calls_until_yield <= 0:
                self._calls_until_yield = _CALLS_PER_YIELD
                await asyncio.sleep(0)
            yield deadline
        finally:
            waiting.remove(turn)
            if waiting:
                resolve(waiting[0])
            else:
                del self._waiting[str(topic)]

    def _call(self, call: Callable[..., Any], *arguments: Any) -> Any:
        self._bind()
        return call(*arguments)

    async def _resume(self, call: Callable[[], Any], deadline: float | None) -> Any:
        """Makes a call of the core. If it would block, waits until the deadline at most, and resumes it."""
        while True:
            try:
                return call()
            except WouldBlock as blocked:
                wait = blocked.wait
                call = blocked.resume or call
            await self._driver.run(wait(None if deadline is None else max(0.0, deadline - monotonic_s())))
            if not self._arrow_is_loaded and any(topic.typed for topic in self._topics.values()):
                # Arrow imports pandas when it first converts Python values, which would block the loop.
                await asyncio.to_thread(pa.array, [])
                self._arrow_is_loaded = True

    async def init_transactions(self, timeout: Duration | None = None) -> None:
        """Prepares the producer for transactions. See `rayqueue.Producer.init_transactions`."""
        await self._driver.run(self._transactions().initialize(timeout_seconds(timeout)))

    async def begin_transaction(self) -> None:
        """Opens a transaction. See `rayqueue.Producer.begin_transaction`."""
        await self._driver.run(self._transactions().begin())

    async def send_offsets_to_transaction(
        self, offsets: Any, group_metadata: ConsumerGroupMetadata | str, timeout: Duration | None = None
    ) -> None:
        """Adds a group's offsets to the transaction. See `rayqueue.Producer.send_offsets_to_transaction`."""
        await self._driver.run(self._sending_offsets(offsets, group_metadata, timeout))

    async def commit_transaction(self, timeout: Duration | None = None) -> None:
        """Commits the transaction. See `rayqueue.Producer.commit_transaction`.

        If you cancel the call, the transaction may still commit. Call this method again to learn its outcome.
        """
        await self._driver.run(self._transactions().commit(timeout_seconds(timeout)))

    async def abort_transaction(self, timeout: Duration | None = None) -> None:
        """Aborts the transaction. See `rayqueue.Producer.abort_transaction`."""
        await self._driver.run(self._transactions().abort(timeout_seconds(timeout)))

    @asynccontextmanager
    async def transaction(self, consumer: Consumer | None = None) -> AsyncIterator[None]:
        """Runs an `async with` block in a transaction. See `rayqueue.Producer.transaction`."""
        transactions = self._transactions()
        block = object()
        core = None if consumer is None else consumer._core
        try:
            await self._driver.run(transactions.initialize_and_begin(block, rewinds=consumer is not None))
            yield
            group = None if consumer is None else consumer.consumer_group_metadata()
            await self._driver.run(self._ending_block(core, group))
        except BaseException as error:
            try:
                if consumer is not None and not transactions.is_open_outside(block):
                    with suppress(ClientClosed):
                        await consumer.seek_to_committed()
            finally:
                with suppress(ClientClosed):
                    await self._driver.run(self._aborting_block(transactions, block, core, error))
            raise

    async def flush(self, timeout: Duration | None = None) -> int:
        """Waits for all accepted records, and returns how many are still in flight. See `rayqueue.Producer.flush`."""
        undelivered = await self._finish(self._core.flush, timeout_seconds(timeout))
        self._raise_failure()
        return undelivered

    async def close(self, timeout: Duration | None = None) -> int:
        """Flushes and closes the producer, and returns the number of undelivered records.

        If you cancel the call, the producer continues to deliver its records in the background for up to three
        seconds. See `rayqueue.Producer.close`.
        """
        seconds = timeout_seconds(timeout)
        self._core.reject_new_records()
        self._finalizer.detach()
        try:
            await self._finish(self._core.flush_before_close, seconds)
            undelivered = await self._finish(partial(self._core.close, caller_reports=True), 0)
        except asyncio.CancelledError:
            task = asyncio.create_task(self._close_in_background())
            _closing_tasks.add(task)
            task.add_done_callback(_closing_tasks.discard)
            raise
        self._raise_failure()
        return undelivered

    async def _close_in_background(self) -> None:
        """Closes the producer within a few seconds. It ignores the cancellation at the end of `asyncio.run`."""
        if self._driver.scheduler.stopped:
            return
        closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._driver.start(self._core.close(INTERRUPTED_FLUSH_S), lambda _: resolve(closed))
        while not (closed.done() or self._driver.scheduler.stopped):
            with suppress(asyncio.CancelledError):
                await asyncio.wait([closed], timeout=INTERRUPTED_FLUSH_S)

    async def _finish(self, method: Callable[[float | None], Operation[int]], timeout: float | None) -> int:
        if self._driver.forked or self._driver.scheduler.stopped:
            return len(self)
        try:
            return await self._driver.run(method(timeout))
        except ClientClosed:  # A concurrent `close` has given every record its outcome.
            return 0

    async def __aenter__(self) -> Producer:
        self._bind()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Flushes and closes the producer. After a cancellation, it waits at most three seconds for the flush.

        Raises:
            RayQueueError: The block has ended normally, and `close` has raised this error. See `rayqueue.Producer`.
        """
        with self._leaving_block(kind) as timeout:
            await self.close(timeout)


def _warn_if_undelivered(driver: AsyncioDriver, core: ProducerCore) -> None:
    undelivered = 0 if driver.forked else core.accumulator.undelivered()
    if undelivered:
        # Python hides a `ResourceWarning` by default, and these records may be lost.
        log.warning("An asyncio producer with %d undelivered records was not closed", undelivered)
        warn_not_closed(undelivered)
