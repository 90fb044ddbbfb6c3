"""`rayqueue.aio.Consumer`, the asyncio form of `rayqueue.Consumer`."""

from __future__ import annotations

import asyncio
import inspect
import math
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Literal

import pyarrow as pa

from rayqueue.client.arguments import (
    PartitionLike,
    PartitionMap,
    column_names,
    is_single_partition,
    positive_int,
    requested_offset,
    split_arguments,
    timeout_seconds,
    topic_list,
    topic_partition,
    topic_partitions,
)
from rayqueue.client.consumer.core import (
    ConsumerCore,
    RebalanceCallback,
    parse_callbacks,
    parse_offsets,
    parse_partitions,
    parse_seek,
    parse_stop_at,
    parse_times,
)
from rayqueue.client.consumer.fetch_collector import Unconverted
from rayqueue.client.consumer.message import Message
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.client.consumer.recipient import Recipient, notes_caller
from rayqueue.client.consumer.subscription_state import NO_MESSAGES, Subscription
from rayqueue.client.conversion.batch_formats import ReaderBatchFormat
from rayqueue.client.kafka_names import rejects_kafka_names
from rayqueue.client.network.asyncio_driver import AsyncioDriver
from rayqueue.client.network.drivers import resolve
from rayqueue.client.network.scheduler import Operation
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.util.clock import monotonic_s
from rayqueue.consumer import BaseConsumer
from rayqueue.errors import ClientClosed, RayQueueError
from rayqueue.types import Duration, TopicPartition, Watermarks

_enclosing_callbacks: ContextVar[tuple[asyncio.Future[None], ...]] = ContextVar("rebalance callbacks", default=())


class Consumer(BaseConsumer[AsyncioDriver]):
    """Reads records from topics, like `rayqueue.Consumer`.

    Cancelling a call never loses a record, because the position moves only when the call returns. One task at a time
    may read records. Rebalance callbacks run on the event loop, and may be coroutine functions.

    The consumer subscribes to `topics` when you enter its `async with` block, or otherwise in its first call.
    `mapped.reads` is off by default, because reading a mapped file can block the loop on the disk.

    Args:
        *topics: The topics to subscribe to. A string that starts with `^` is a regular expression. One argument may be
            a dict of settings by their dotted Kafka names.
        stop_at: With `"latest"`, a loop over the consumer ends at the offsets that were the end of the log when the
            loop started. With `None`, the loop waits for new records.
        columns: The columns that `consume_arrow` and `iter_batches` return. The brokers omit the others where that
            saves at least half of the bytes. Such a consumer returns only tables, and no messages.
        **settings: Consumer settings as keyword arguments.

    Raises:
        ConfigError: A setting is unknown, is invalid, or contradicts another setting.
    """

    def __init__(
        self,
        *topics: Any,
        stop_at: Literal["latest", "end"] | None = None,
        columns: Sequence[str] | None = None,
        **settings: Any,
    ) -> None:
        names, given = split_arguments(topics, settings)
        self._stop_at = parse_stop_at(stop_at, allow_offsets=False)
        self._config = ConsumerConfig.parse({"mapped_reads": False} | ConsumerConfig.normalize(given))
        self._callbacks: dict[str, RebalanceCallback | None] = {}
        self._reading_task: asyncio.Task[Any] | None = None
        self._looping_task: weakref.ref[asyncio.Task[Any]] | None = None  # It is set if a loop made the latest read.
        self._recipient = None if self._config.group_id is None else Recipient()
        options = ConsumerOptions(
            columns=column_names(columns),
            holds_batches=True,
            waits_for_topics=not stop_at,
            recipient=self._recipient,
        )
        self._running_callbacks: list[asyncio.Future[None]] = []  # Each future completes when its callback has ended.
        self._closed: asyncio.Future[None] | None = None
        self._driver = driver = AsyncioDriver(self._config)
        self._core = ConsumerCore(driver.metadata, self._config, driver.notify_foreground, options=options)
        driver.manage(self, self._core.close_abandoned)
        driver.on_fork(self._core.subscriptions.settle_prepared)  # A loop in the child must raise an error.
        if names:
            self._core.deferred_subscription = Subscription(names, self._config.exclude_internal_topics)

    async def _run[T](self, method: Callable[..., Operation[T]], *arguments: Any) -> T:
        """Runs an operation that limits its own time, after the constructor's subscription."""
        if self._core.deferred_subscription is not None:
            await self._driver.run(self._core.start_deferred_subscription(None))
        return await self._driver.run(method(*arguments))

    async def _run_within[T](self, timeout: Duration | None, method: Callable[..., Operation[T]], *arguments: Any) -> T:
        return await self._driver.run(self._core.within(timeout_seconds(timeout), method, *arguments))

    # Subscribing and assigning

    @rejects_kafka_names
    async def subscribe(
        self,
        topics: Any,
        on_assign: RebalanceCallback | None = None,
        on_revoke: RebalanceCallback | None = None,
        on_lost: RebalanceCallback | None = None,
    ) -> None:
        """Subscribes to topics. See `rayqueue.Consumer.subscribe`."""
        subscription = Subscription(topic_list(topics), self._config.exclude_internal_topics)
        callbacks = parse_callbacks(on_assign=on_assign, on_revoke=on_revoke, on_lost=on_lost)
        self._core.check_open()
        missing_topics = await self._driver.run(self._core.look_up_subscription(subscription))
        if not self._core.is_member:
            await self.unsubscribe()
        self._callbacks = callbacks
        self._core.has_callbacks = any(callbacks.values())
        await self._driver.run(self._core.subscribe(subscription, missing_topics))

    async def unsubscribe(self) -> None:
        """Stops reading all partitions, runs `on_revoke` and leaves the group. See `rayqueue.Consumer.unsubscribe`."""
        if sys.exception() is not None:
            await self._driver.run(self._core.discard_latest_result())
        self._rewind_after_failure()
        try:
            await self._driver.run(self._core.revoke_all())
            await self._run_callbacks(nested=True)
        finally:
            if not self._core.closing:
                await self._driver.run(self._core.unsubscribe())

    async def assign(self, partitions: Iterable[PartitionLike] | PartitionLike) -> None:
        """Reads the given partitions. See `rayqueue.Consumer.assign`."""
        wanted = topic_partitions(partitions)
        with_offsets = [partition for partition in wanted if requested_offset(partition) is not None]
        if self._is_in_callback():
            for partition in with_offsets:
                await self.seek(partition)
            return
        self._core.check_open()
        await self._driver.run(self._core.check_assignable(wanted))
        if self.subscription():
            await self.unsubscribe()
        self._rewind_after_failure()
        await self._driver.run(self._core.assign(wanted))

    async def unassign(self, partitions: Iterable[PartitionLike] | PartitionLike | None = None) -> None:
        """Stops reading the given partitions. See `rayqueue.Consumer.unassign`."""
        if partitions is None:
            await self.unsubscribe()
        else:
            self._rewind_after_failure()
            await self._run(self._core.unassign, topic_partitions(partitions))

    # Reading

    @notes_caller
    async def poll(self, timeout: Duration | None = 1.0) -> Message | None:
        """Returns the next record, or `None` after `timeout` seconds. See `rayqueue.Consumer.poll`."""
        return await self._read(self._core.collector.take_message, timeout)

    @notes_caller
    async def consume(self, num_messages: int | None = None, timeout: Duration | None = 1.0) -> list[Message]:
        """Returns a list of records as soon as at least one is available. See `rayqueue.Consumer.consume`."""
        count = self._config.max_poll_records if num_messages is None else positive_int(num_messages, "num_messages")
        return await self._read(partial(self._core.collector.take_messages, count), timeout) or []

    @notes_caller
    async def consume_arrow(
        self, max_records: int | None = None, timeout: Duration | None = 1.0, columns: Sequence[str] | None = None
    ) -> pa.Table:
        """Returns the available records as an Arrow table. See `rayqueue.Consumer.consume_arrow`."""
        table = await self._read(self._core.table_taker(max_records, columns), timeout)
        return self._core.empty_table(columns) if table is None else table

    def __aiter__(self) -> AsyncIterator[Message]:
        """Yields records from the current position, until the consumer is closed or has reached its `stop_at`."""
        return _Iteration(self, self._core.collector.take_message, self._stop_at)

    def iter_batches(
        self,
        batch_format: ReaderBatchFormat = "pyarrow",
        columns: Sequence[str] | None = None,
        max_records: int | None = None,
        stop_at: Literal["latest", "end"] | PartitionMap[int] | None = None,
        *,
        batch_size: int | None = None,
    ) -> AsyncIterator[Any]:
        """Yields non-empty batches for `async for`. See `rayqueue.Consumer.iter_batches`."""
        take = self._core.table_taker(max_records, columns, batch_size, batch_format)
        end = parse_stop_at(stop_at, allow_offsets=True) or self._stop_at
        return _Iteration(self, take, end, holds=end is not None and self._core.holds_batches)

    async def _read[T](
        self,
        take: Callable[[], T | None],
        timeout: Duration | None,
        bounded: bool = False,
        holds: bool = False,
    ) -> T | None:
        """Waits for a result of `take`. Returns None after the timeout, after `close` or at the end of an iteration."""
        core = self._core
        driver = self._driver
        task = asyncio.current_task()
        scheduler = driver.scheduler
        collector = core.collector
        membership = core.membership
        recipient = self._recipient
        caller = None if recipient is None else recipient.begin_read()
        self._looping_task = None
        driver.bind()
        core.check_open()
        if timeout is not None and not (type(timeout) is float and timeout >= 0):
            timeout = timeout_seconds(timeout)
        deadline = math.inf if timeout is None else monotonic_s() + timeout
        may_skip_wait = not collector.has_prepared_messages and (collector.ready or timeout == 0)
        if may_skip_wait or self._reading_task not in (None, task):
            # This lets other tasks run during a long loop over buffered records, and lets a cancelled read finish.
            await asyncio.sleep(0)
        outer_task = self._reading_task
        if outer_task not in (None, task):
            raise RayQueueError("Another task is reading from this consumer. Create one consumer for each task.")
        if recipient is not None and recipient.is_processing:
            self._rewind_after_failure()
            recipient.is_processing = False
        if core.has_postponed_revocation:
            core.needs_attention = True
        core.subscriptions.returned = {}
        try:
            self._reading_task = task
            if membership is not None:
                membership.polling = membership.polled = True
                membership.thread = threading.get_ident()
                membership.newer_members = ()
            if core.deferred_subscription and not await driver.run(core.start_deferred_subscription(timeout)):
                return None
            while not core.closing:
                if core.needs_attention or scheduler.busy:
                    await self._run_callbacks(nested=outer_task is not None)
                    core.subscriptions.returned = {}
                with driver.lock:
                    scheduler.busy = True
                    result = None if core.closing else take()
                    scheduler.busy = False
                if result is not None:
                    if isinstance(result, Unconverted):
                        result = await asyncio.to_thread(result.convert)
                    if core.subscriptions.held and not holds:
                        core.end_hold()
                    if recipient is not None and caller is not None:
                        recipient.received(caller)
                    return result
                if bounded and core.all_partitions_at_end() and await driver.run(core.iteration_finished()):
                    return None
                if (remaining := deadline - monotonic_s()) <= 0:
                    return None
                if outer_task is not None or not core.needs_attention:
                    await driver.wait_foreground(remaining)
            return None
        except BaseException as error:
            core.subscriptions.undelivered = core.subscriptions.returned
            with driver.lock:
                core.restore_undelivered()
            if isinstance(error, ClientClosed) and core.closing:
                return None
            self._config.add_cluster_to(error)
            raise
        finally:
            self._reading_task = outer_task
            if core.subscriptions.held and recipient is not None:
                recipient.is_processing = True  # The task is still processing the batches of its job.
            if membership is not None:
                membership.polling = False

    def _rewind_after_failure(self) -> None:
        """Moves the positions back to the latest result if the task that received it was cancelled or has failed."""
        if self._recipient is not None and self._recipient.has_failed():
            self._recipient.is_processing = False
            with self._driver.lock:
                self._core.rewind_unprocessed()

    async def _run_callbacks(self, nested: bool) -> None:
        """Runs the rebalance callbacks that are due. Unless `nested` is set, it then raises any pending error."""
        while (rebalance := await self._driver.run(self._core.next_rebalance(nested))) is not None:
            callback = self._callbacks.get(rebalance.callback)
            rebalance.started = True
            ended = self._driver.bind().create_future()
            self._running_callbacks.append(ended)
            token = _enclosing_callbacks.set((*_enclosing_callbacks.get(), ended))
            try:
                if callback is not None and inspect.isawaitable(outcome := callback(self, rebalance.partitions)):
                    await outcome
            finally:
                _enclosing_callbacks.reset(token)
                self._running_callbacks.remove(ended)
                resolve(ended)
                self._driver.submit(self._core.finish_rebalance(rebalance))
            if self._driver.scheduler.stopped:
                return

    def _is_in_callback(self) -> bool:
        """Returns whether the caller is a running callback of this consumer, or a task that one has started."""
        return any(callback in self._running_callbacks for callback in _enclosing_callbacks.get())

    # Positions

    async def seek(self, partition: PartitionLike, offset: int | None = None) -> None:
        """Sets the offset of the next record to return from a partition. See `rayqueue.Consumer.seek`."""
        await self._run(self._core.seek, *parse_seek(partition, offset))

    async def seek_to_beginning(self, *partitions: Any) -> None:
        """Seeks to the first available record of the given partitions, or of all assigned partitions."""
        await self._run(self._core.seek, parse_partitions(partitions), "earliest")

    async def seek_to_end(self, *partitions: Any) -> None:
        """Seeks to the current end of the given partitions, or of all assigned partitions."""
        await self._run(self._core.seek, parse_partitions(partitions), "latest")

    async def seek_to_committed(self) -> None:
        """Seeks back to the group's offsets. See `rayqueue.Consumer.seek_to_committed`."""
        await self._run(self._core.seek_to_committed)

    def pause(self, *partitions: Any) -> None:
        """Stops returning records from the given partitions, or from all assigned partitions, until `resume`."""
        self._set_paused(partitions, True)

    def resume(self, *partitions: Any) -> None:
        """Resumes the given paused partitions, or all of them."""
        self._set_paused(partitions, False)

    def _set_paused(self, partitions: tuple[Any, ...], paused: bool) -> None:
        self._driver.check_usable()
        with self._driver.lock:
            self._core.set_paused_now(parse_partitions(partitions), paused)

    async def position(self, partition: PartitionLike, timeout: Duration | None = None) -> int:
        """Returns the offset of the next record from a partition. See `rayqueue.Consumer.position`."""
        return await self._run_within(timeout, self._core.position, topic_partition(partition))

    async def get_watermark_offsets(self, partition: PartitionLike, timeout: Duration | None = None) -> Watermarks:
        """Returns the log start offset and the high watermark. See `rayqueue.Consumer.get_watermark_offsets`."""
        return await self._run_within(timeout, self._core.watermarks, topic_partition(partition))

    async def offsets_for_times(
        self, times: PartitionMap[int | datetime] | Sequence[TopicPartition], timeout: Duration | None = None
    ) -> Any:
        """Finds the first record at or after a time in each partition. See `rayqueue.Consumer.offsets_for_times`."""
        as_dict = isinstance(times, Mapping)
        return await self._run_within(timeout, self._core.offsets_for_times, parse_times(times), as_dict)

    async def lag(self) -> dict[TopicPartition, int]:
        """Returns the number of records that the consumer can still read in each assigned partition."""
        return await self._run_within(None, self._core.lag)

    # Commits

    async def commit(self, message: Message | None = None, offsets: Any = None, asynchronous: bool = False) -> Any:
        """Commits offsets for the group. See `rayqueue.Consumer.commit`.

        With `asynchronous=True`, the call returns an `asyncio.Future` without waiting for the coordinator.
        """
        given = parse_offsets(message, offsets)
        loop = self._driver.bind()
        if given is None:
            self._rewind_after_failure()
        with self._driver.lock:
            commit = self._core.commits.prepare(given)
        if not asynchronous:
            return await self._driver.run(self._core.commits.commit(commit))
        future: asyncio.Future[None] = loop.create_future()
        self._driver.start(self._core.commits.commit(commit), partial(resolve, future))
        return future

    async def committed(
        self, partitions: Iterable[PartitionLike] | PartitionLike | None = None, timeout: Duration | None = None
    ) -> Any:
        """Returns the group's committed offsets. See `rayqueue.Consumer.committed`."""
        self._core.commits.require_group("committed")
        wanted = None if partitions is None else topic_partitions(partitions)
        found = await self._run_within(timeout, self._core.commits.committed, wanted)
        return found[0].offset if partitions is not None and is_single_partition(partitions) else found

    # Closing

    async def close(self, timeout: Duration | None = None, commit: bool = True) -> None:
        """Runs `on_revoke`, commits, leaves the group and disconnects. See `rayqueue.Consumer.close`.

        The latest records are not committed if the task that received them was cancelled or has raised an exception.
        If you cancel the call, the consumer continues to close in the background.
        """
        seconds = timeout_seconds(timeout)
        core = self._core
        driver = self._driver
        if driver.forked:
            return
        if core.closing:
            if self._closed is not None and not self._closed.done() and not self._is_in_callback():
                await asyncio.wait([self._closed], timeout=seconds)
            return
        closed = self._closed = driver.bind().create_future()
        core.begin_close()
        # A read may be converting a result that is not processed yet.
        if self._reading_task is not None or core.is_closed_by_exception():
            with driver.lock:
                core.rewind_unprocessed()
        self._rewind_after_failure()
        deadline = monotonic_s() + (driver.network.request_timeout if seconds is None else seconds)
        try:
            if self._running_callbacks and not self._is_in_callback():  # The callback may still have to commit.
                await asyncio.wait(self._running_callbacks, timeout=deadline - monotonic_s())
            await driver.run(core.revoke_all())
            await self._run_callbacks(nested=True)
        finally:
            remaining = None if seconds is None else max(0.0, deadline - monotonic_s())
            driver.start(core.close(remaining, commit), partial(resolve, closed))
        await asyncio.shield(closed)

    async def __aenter__(self) -> Consumer:
        self._exception_at_entry = sys.exception()
        try:
            await self._driver.run(self._core.start_deferred_subscription(None))
        except BaseException:
            self._driver.abandon()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._core.end_block(kind is not None, self._exception_at_entry)
        await self.close()

    def __repr__(self) -> str:
        return f"aio.Consumer({self._config.bootstrap_servers!r}, {self._core.describe()})"


class _Iteration[T](AsyncIterator[T]):
    """One loop over a consumer. Unlike an asynchronous generator, it continues after a step has been cancelled."""

    def __init__(
        self,
        consumer: Consumer,
        take: Callable[[], T | None],
        stop_at: Any,
        holds: bool = False,
    ) -> None:
        self._consumer = consumer
        self._take = consumer._core.holding(take) if holds else take
        self._holds = holds
        self._stop_at = stop_at
        self._recipient = consumer._recipient
        self._token = object()
        self._messages = NO_MESSAGES
        self._started = self._finished = False

    def __anext__(self) -> Coroutine[Any, Any, T]:
        if self._recipient is not None:
            self._recipient.note_caller()
        return self._next()

    async def _next(self) -> T:
        consumer = self._consumer
        # The messages that this task's latest read has prepared need neither the lock nor any other step.
        task = consumer._looping_task
        is_continuing = task is not None and task() is asyncio.current_task() and not consumer._core.needs_attention
        if is_continuing and (self._recipient is None or self._recipient.continue_reading()):
            # Python can run a signal handler after a call of `next`, and its exception would lose the message.
            for message in self._messages:
                return message  # type: ignore[return-value]
        bounded = self._stop_at is not None
        if not self._started:
            consumer._core.check_open()
            if bounded:
                await consumer._run(consumer._core.set_ends, self._stop_at, self._token)
            self._started = True
        if not (self._finished or consumer._core.closing):
            result = await consumer._read(self._take, None, bounded, self._holds)
            if result is not None:
                self._messages = consumer._core.collector.messages
                reader = asyncio.current_task()
                consumer._looping_task = None if reader is None else weakref.ref(reader)
                return result
        self._finish()
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """Ends the iteration, as for an asynchronous generator."""
        self._finish()

    def _finish(self) -> None:
        if not self._finished and self._stop_at is not None:
            self._consumer._driver.submit(self._consumer._core.clear_ends(self._token))
        self._started = self._finished = True
        self._messages = NO_MESSAGES

    def __del__(self) -> None:
        self._finish()
