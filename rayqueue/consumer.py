"""The `Consumer` class."""

from __future__ import annotations

import concurrent.futures
import math
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, NoReturn, overload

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
from rayqueue.client.consumer.subscription_state import Subscription
from rayqueue.client.conversion.batch_formats import ReaderBatchFormat
from rayqueue.client.kafka_names import rejects_kafka_names
from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.client.network.callback_thread import CallbackThread
from rayqueue.client.network.drivers import Driver
from rayqueue.client.network.scheduler import Operation
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.util.clock import monotonic_s
from rayqueue.common.util.interrupts import is_in_signal_handler
from rayqueue.errors import ClientClosed, RayQueueError, RequestTimeout
from rayqueue.types import ConsumerGroupMetadata, Duration, OffsetAndTimestamp, TopicPartition, Watermarks

__all__ = ["Consumer", "Message", "OffsetAndTimestamp"]


_CALLBACK_WAIT_S = 0.005


class BaseConsumer[DriverT: Driver]:
    """The methods that never wait, which the blocking and the asyncio consumer share."""

    _driver: DriverT
    _core: ConsumerCore
    _exception_at_entry: BaseException | None = None  # What was being handled when the `with` block began.

    def subscription(self) -> list[str]:
        """Returns the subscribed topic names and regular expressions."""
        self._driver.check_usable()
        subscription = self._core.subscriptions.subscription or self._core.deferred_subscription
        return [] if subscription is None else subscription.expressions()

    def assignment(self) -> list[TopicPartition]:
        """Returns the partitions that are assigned to this consumer, sorted.

        The assignment changes only inside a poll. If another member has taken over a finished partition since then, you
        can still pause it, seek in it and commit its unchanged offset, which stores nothing. A commit of another offset
        raises `PartitionNotOwned`.
        """
        self._driver.check_usable()
        return [TopicPartition(*key) for key in sorted(self._core.subscriptions.assignment)]

    def wakeup(self) -> None:
        """Makes the call that is waiting for records raise `Wakeup`. If there is none, the next such call raises it.

        Use it to stop a consumer loop from another thread or from a signal handler. The consumer remains usable.
        """
        self._core.wakeup()

    def paused(self) -> list[TopicPartition]:
        """Returns the paused partitions, sorted."""
        self._driver.check_usable()
        return self._core.paused()

    def metrics(self) -> dict[str, float | None]:
        """Returns the consumer's metrics by name, without waiting. Any thread can call it, also after `close`.

        The names are those of Kafka's Java client. Totals, averages and maxima of latencies cover the consumer's whole
        life. A metric is `None` while it has no value.

        | Name | Meaning |
        |---|---|
        | `records-consumed-total` | Records returned to the application. |
        | `bytes-consumed-total` | Bytes of the batches that the consumer has begun to read, as it received them. |
        | `records-lag-max` | The largest distance from a position to the latest known high watermark. |
        | `records-lead-min` | The smallest distance from the start of a log to the position. |
        | `assigned-partitions` | Partitions that are assigned now. |
        | `rebalance-total` | Changes of the assignment by the group. |
        | `commit-total` | Successful commit requests. |
        | `commit-latency-avg`, `commit-latency-max` | Duration of these requests, in milliseconds. |
        | `connection-count` | Connections to the cluster. |
        """
        return self._core.metrics()

    def consumer_group_metadata(self) -> ConsumerGroupMetadata:
        """Returns the consumer's membership and positions, for `Producer.send_offsets_to_transaction` (KIP-447).

        Call it after you have processed the records, once for each transaction. It does not wait for the network.

        Raises:
            ConfigError: The consumer has no `group.id`, or `enable.auto.commit` is not false.
        """
        self._driver.check_usable()
        with self._driver.lock:
            return self._core.group_metadata()

    def store_offsets(self, message: Message | None = None, offsets: Any = None) -> None:
        """Marks records as processed, so that the next automatic commit or `commit()` includes them.

        Use it with `enable.auto.offset.store=False` if you process records after you have asked for more, for example
        in other threads. The call does not wait for the network.

        Args:
            message: Stores the offset after this message, for its partition only.
            offsets: A dict from partition to offset, or a list of `TopicPartition` objects with offsets.

        Raises:
            ConfigError: The consumer has no `group.id`, or `enable.auto.offset.store` is not false.
            PartitionNotOwned: A partition is no longer assigned to this consumer.
        """
        given = parse_offsets(message, offsets)
        self._driver.check_usable()
        with self._driver.lock:
            self._core.commits.store_offsets(given)

    def __reduce__(self) -> NoReturn:
        raise TypeError("A Consumer cannot be pickled. Create it in the process that uses it.")


class Consumer(BaseConsumer[BlockingDriver]):
    """Reads records from topics, as messages or as Arrow tables.

    The consumer returns the records of each partition in offset order. Without a `group.id`, it reads all partitions of
    its topics. With a `group.id`, it shares the partitions with the other members of the group and resumes from the
    group's committed offsets (KIP-848). A background thread sends the heartbeats, so a slow consumer keeps the
    partitions that no other member is waiting for.

    With the setting `value_type`, `message.value` is an instance of that class. A row that the class rejects raises
    `SerializationError` at that access.

    Only one thread at a time may read records. `commit`, `store_offsets`, `wakeup` and `close` are safe in any thread,
    in callbacks and in signal handlers. Use the consumer in a `with` block or call `close`.

    Args:
        *topics: The topics to subscribe to. A string that starts with `^` is a regular expression. One argument may be
            a dict of settings by their dotted Kafka names.
        stop_at: With `"latest"`, a loop over the consumer ends at the offsets that were the end of the log when the
            loop started. With `None`, the loop waits for new records.
        columns: The columns that `consume_arrow` and `iter_batches` return. The brokers omit the others where that
            saves at least half of the bytes. Such a consumer returns only tables, and no messages.
        **settings: Consumer settings as keyword arguments, such as `group_id="billing"`.

    Raises:
        ConfigError: A setting is unknown, is invalid, or contradicts another setting.
        UnknownTopicOrPartition: A topic does not exist. A group member without `stop_at` waits for it instead.
    """

    def __init__(
        self,
        *topics: Any,
        stop_at: Literal["latest", "end"] | None = None,
        columns: Sequence[str] | None = None,
        **settings: Any,
    ) -> None:
        options = ConsumerOptions(columns=column_names(columns), holds_batches=True, waits_for_topics=not stop_at)
        self._open(topics, stop_at, settings, options)

    def _open(
        self, topics: Sequence[Any], stop_at: str | None, settings: Mapping[str, Any], options: ConsumerOptions
    ) -> None:
        names, given = split_arguments(topics, settings)
        self._stop_at = parse_stop_at(stop_at, allow_offsets=False)
        self._config = ConsumerConfig.parse(given)
        self._callbacks: dict[str, RebalanceCallback | None] = {}
        self._reading_thread: int | None = None
        self._callback_thread: int | None = None
        self._closing_thread: int | None = None
        self._deferred_close: Callable[[], None] | None = None  # A signal handler has called `close` inside a read.
        self._driver = driver = BlockingDriver(self._config, "rayqueue-consumer")
        try:
            self._core = ConsumerCore(
                driver.metadata, self._config, driver.notify_foreground, driver.callbacks.run, options
            )
            driver.manage(self, self._core.close_abandoned)
            driver.on_fork(self._core.subscriptions.settle_prepared)  # A loop in the child must raise an error.
            if names:
                self.subscribe(names)
        except BaseException:
            driver.close()
            raise

    def _run[T](self, timeout: Duration | None, method: Callable[..., Operation[T]], *arguments: Any) -> T:
        """Runs an operation within the user's timeout, or within `request.timeout.ms`."""
        return self._driver.run(self._core.within(timeout_seconds(timeout), method, *arguments))

    # Subscribing and assigning

    @rejects_kafka_names
    def subscribe(
        self,
        topics: Any,
        on_assign: RebalanceCallback | None = None,
        on_revoke: RebalanceCallback | None = None,
        on_lost: RebalanceCallback | None = None,
    ) -> None:
        """Subscribes to topics, replacing the previous subscription or assignment.

        A group member receives its partitions during `poll`. If it subscribes again, it keeps its positions in the
        topics that are in both subscriptions. A consumer without a group starts every partition according to
        `auto.offset.reset`.

        If a named topic does not exist, a group member without `stop_at` logs a warning and waits for it. The group
        reads that topic from its beginning. The consumer discovers other new topics and partitions when it refreshes
        its metadata (`metadata.max.age.ms`).

        Each callback runs inside `poll` as `callback(consumer, partitions)`. It receives only the partitions that were
        added or removed. `unsubscribe` and `close` also run `on_revoke` or `on_lost`.

        Args:
            topics: A topic name, a regular expression that starts with `^`, or a list of these.
            on_assign: Called when partitions are added. It may call `seek` or `commit` to choose the start offsets.
            on_revoke: Called before partitions are removed. An offset that it commits for them is final.
            on_lost: Called when partitions were removed without notice, because the session expired, the consumer did
                not poll in time, or the topic was deleted. It cannot commit for them. The default is `on_revoke`.

        Raises:
            UnknownTopicOrPartition: A named topic does not exist, and the consumer has `stop_at` or no group. A regular
                expression may match no topic.
        """
        subscription = Subscription(topic_list(topics), self._config.exclude_internal_topics)
        callbacks = parse_callbacks(on_assign=on_assign, on_revoke=on_revoke, on_lost=on_lost)
        self._core.check_open()
        missing_topics = self._driver.run(self._core.look_up_subscription(subscription))
        if not self._core.is_member:
            self.unsubscribe()
        self._callbacks = callbacks
        self._core.has_callbacks = any(callbacks.values())
        self._driver.run(self._core.subscribe(subscription, missing_topics))

    def unsubscribe(self) -> None:
        """Stops reading all partitions, runs `on_revoke` and leaves the group. You can subscribe again later.

        While an exception is being handled, as in a `finally` block, the latest records are not committed.
        """
        if sys.exception() is not None:
            self._driver.run(self._core.discard_latest_result())
        try:
            self._driver.run(self._core.revoke_all())
            self._run_callbacks(nested=True)
        finally:
            if not self._core.closing:
                self._driver.run(self._core.unsubscribe())

    def assign(self, partitions: Iterable[PartitionLike] | PartitionLike) -> None:
        """Reads the given partitions, replacing the previous subscription or assignment.

        Each partition starts at its `offset`. Without an offset, it keeps its current position. If it has none, it
        starts at the group's committed offset, or according to `auto.offset.reset`.

        A consumer with manually assigned partitions is not a member of its group. It can commit offsets only while the
        group has no members. Inside an `on_assign` callback, this method only sets the positions.

        Args:
            partitions: One `TopicPartition` or a list of them.

        Raises:
            UnknownTopicOrPartition: A topic or partition does not exist.
            BrokerNotAvailable: The metadata of a new topic could not be fetched within `request.timeout.ms`.
        """
        wanted = topic_partitions(partitions)
        with_offsets = [partition for partition in wanted if requested_offset(partition) is not None]
        if self._callback_thread == threading.get_ident():
            for partition in with_offsets:
                self.seek(partition)
            return
        self._core.check_open()
        self._driver.run(self._core.check_assignable(wanted))
        if self._core.subscriptions.subscription is not None:
            self.unsubscribe()
        self._driver.run(self._core.assign(wanted))

    def unassign(self, partitions: Iterable[PartitionLike] | PartitionLike | None = None) -> None:
        """Stops reading the given partitions. Without an argument, it is the same as `unsubscribe`.

        Raises:
            ConfigError: Partitions were given, but the group manages this consumer's assignment.
        """
        if partitions is None:
            self.unsubscribe()
        else:
            self._driver.run(self._core.unassign(topic_partitions(partitions)))

    # Reading

    def poll(self, timeout: Duration | None = 1.0) -> Message | None:
        """Returns the next record, or `None` if no record arrives within the timeout.

        An unavailable leader or coordinator is not an error. The consumer reconnects automatically, and
        `repr(consumer)` shows the state of its group membership.

        Args:
            timeout: The maximum time to wait, in seconds. 0 does not wait. `None` or a negative value waits
                indefinitely.

        Raises:
            OffsetOutOfRange: The position is outside the log, and `auto.offset.reset` is `none`. Call `seek` to
                continue.
            CorruptRecord: No replica has a valid copy of the next batch. Call `seek` to skip it.
            UnknownTopicOrPartition: A topic was deleted.
            FencedInstance: Another consumer joined with the same `group.instance.id`.
            GroupMaxSizeReached: The group already has `group.max.size` members.
            PartitionNotOwned: You have sought back in a partition that another member had already taken over, so the
                automatic commit cannot move the group there. The next call continues with the other partitions.
            Wakeup: `wakeup` was called.
        """
        previous = self._core.subscriptions.returned
        try:
            return self._read(self._core.collector.take_message, timeout)
        except BaseException as error:
            self._restore_late_result(previous, error)
            raise

    def consume(self, num_messages: int | None = None, timeout: Duration | None = 1.0) -> list[Message]:
        """Returns a list of records as soon as at least one is available.

        It raises the same errors as `poll`. Records that precede an error are returned first.

        Args:
            num_messages: The maximum number of records. The default is `max.poll.records`.
            timeout: The maximum time to wait for the first record, in seconds. `None` waits indefinitely.

        Returns:
            The records. The list is empty if the timeout expired.
        """
        count = self._config.max_poll_records if num_messages is None else positive_int(num_messages, "num_messages")
        previous = self._core.subscriptions.returned
        try:
            return self._read(partial(self._core.collector.take_messages, count), timeout) or []
        except BaseException as error:
            self._restore_late_result(previous, error)
            raise

    def consume_arrow(
        self, max_records: int | None = None, timeout: Duration | None = 1.0, columns: Sequence[str] | None = None
    ) -> pa.Table:
        """Returns the available records as an Arrow table as soon as at least one is available.

        The table shares the memory of large fetched batches. Small batches are joined and compressed ones are
        decompressed, which copies them. Deserializers are not applied. One table contains records of only one schema,
        so different typed topics come in separate tables. This method raises the same errors as `poll`.

        Args:
            max_records: The maximum number of rows. By default the table is limited to about 8 MB.
            timeout: The maximum time to wait for the first record, in seconds. `None` waits indefinitely.
            columns: The columns to return, in this order. Other columns are not decoded. You can also select
                `timestamp_type` and, in a typed topic, `key`, `headers`, `tombstone`, `rescued_value` and
                `rescued_error`. If the consumer has `columns`, they are the default, and you can select only from them
                and `tombstone`.

        Returns:
            A table that is empty if the timeout expired. Its columns are `topic` (string), `partition` (int32),
                `offset` (int64) and `timestamp` (timestamp[ms, UTC]). For an untyped topic, they are followed by `key`
                (binary), `headers` (map of string to binary) and `value` (binary). For a typed topic, they are followed
                by the topic's columns. If it is compacted, `tombstone` (bool) follows those, and `key` (binary)
                precedes them unless it has a key column. If the topic has a column with the name of a metadata column,
                the metadata column gets a leading underscore, as in `_timestamp`.

        Raises:
            SchemaMismatch: The topic does not have one of the requested columns.
            UnselectedTombstone: The next record of a typed or decoded topic is a tombstone, and the columns lack
                `tombstone`. The position stays before it. Columns that give only positions and times accept it.
        """
        previous = self._core.subscriptions.returned
        try:
            table = self._read(self._core.table_taker(max_records, columns), timeout)
            return self._core.empty_table(columns) if table is None else table
        except BaseException as error:
            self._restore_late_result(previous, error)
            raise

    def __iter__(self) -> Iterator[Message]:
        """Yields records from the current position, until the consumer is closed or has reached its `stop_at`."""
        return self._iterate(self._core.collector.take_message, self._stop_at)

    if not TYPE_CHECKING:  # A type checker reports the mistake without this method.

        def __aiter__(self) -> NoReturn:
            raise TypeError("rayqueue.Consumer blocks. Use rayqueue.aio.Consumer with `async for`.")

    def iter_batches(
        self,
        batch_format: ReaderBatchFormat = "pyarrow",
        columns: Sequence[str] | None = None,
        max_records: int | None = None,
        stop_at: Literal["latest", "end"] | PartitionMap[int] | None = None,
        *,
        batch_size: int | None = None,
    ) -> Iterator[Any]:
        """Yields non-empty batches with the same columns as `consume_arrow`.

        In a group, a loop that has an end is one job, so you may collect its batches and process them afterwards. The
        consumer commits them automatically only when you close it without an exception, and keeps their partitions
        until then. A long job calls `commit` after each batch that it has finished.

        Args:
            batch_format: `"pyarrow"` for a `pyarrow.Table`, `"pandas"` for a `DataFrame`, or `"numpy"` or `"torch"`
                for a dict of arrays whose first dimension is the number of records. In a DataFrame, integer and boolean
                columns that contain nulls have pandas' nullable dtypes. You can modify any array in place. As in
                `train_iterator`, `"torch"` supports numbers, booleans and times (as int64), its default columns omit
                `topic` and a binary `key`, and a list of numbers becomes one tensor for each row.
            columns: The columns to return, in this order. Other columns are not decoded.
            max_records: The maximum number of rows in each table. It excludes `batch_size`.
            stop_at: Overrides the consumer's `stop_at`. It can also be a dict with an exclusive end offset for each
                assigned partition.
            batch_size: The exact number of rows in each batch. The loop waits until that many have arrived. Only the
                last batch before the end, before an error or before a change of the schema is shorter. The positions
                follow the batches, so a commit never includes rows that still wait.

        Raises:
            ConfigError: An argument is invalid, or the format is `"torch"` and PyTorch is not installed.
            SchemaMismatch: The topic lacks a column, or a tensor cannot hold its values. The batch is not skipped.
            UnselectedTombstone: See `consume_arrow`.
            UnknownTopicOrPartition: The iteration has an end, and the group is waiting for a missing topic.
        """
        take = self._core.table_taker(max_records, columns, batch_size, batch_format)
        return self._iterate(take, parse_stop_at(stop_at, allow_offsets=True) or self._stop_at)

    def _iterate[T](self, take: Callable[[], T | None], stop_at: Any) -> Iterator[T]:
        core = self._core
        core.check_open()
        yields_messages = take == core.collector.take_message
        bounded = stop_at is not None
        if holds := bounded and core.holds_batches and not yields_messages:
            take = core.holding(take)
        with self._stopping_at(stop_at):
            while True:
                previous = core.subscriptions.returned
                try:
                    if (result := self._read(take, None, bounded, holds)) is None:
                        return
                except BaseException as error:
                    if isinstance(error, ClientClosed) and core.closing:
                        return
                    self._restore_late_result(previous, error)
                    raise
                yield result
                if yields_messages and not core.needs_attention:
                    # The messages that the read has prepared need neither the lock nor any other step. Python runs no
                    # signal handler between taking one of them and yielding it, so the loop must contain no call.
                    for message in core.collector.messages:
                        yield message  # type: ignore[misc]
                        if core.needs_attention:
                            break

    @contextmanager
    def _stopping_at(self, stop_at: Any) -> Iterator[None]:
        """Limits the partitions for the duration of an iteration. None sets no limits."""
        core = self._core
        driver = self._driver
        token = object()
        try:
            if stop_at is not None:
                driver.run(core.set_ends(stop_at, token))
            yield
        finally:
            # The garbage collector can finalize an abandoned iterator at any time, also inside the consumer.
            if stop_at is not None and driver.can_wait and not driver.forked:
                with suppress(ClientClosed):
                    driver.run(core.clear_ends(token))
            elif stop_at is not None:
                driver.submit(core.clear_ends(token))

    def _read[T](
        self,
        take: Callable[[], T | None],
        timeout: Duration | None,
        bounded: bool = False,
        holds: bool = False,
    ) -> T | None:
        """Waits for a result of `take`. Returns None after the timeout, after `close`, or at the end of an iteration.

        This is the record path. It reads the sockets and decodes the records on the caller's thread. If an exception
        keeps a result from reaching the application, the positions move back before it.
        """
        core = self._core
        driver = self._driver
        thread = threading.get_ident()
        scheduler = driver.scheduler
        collector = core.collector
        membership = core.membership
        outer_thread = self._reading_thread
        if outer_thread is not None and not outer_thread == thread == self._callback_thread:
            raise RayQueueError("Another call is reading from this consumer. Create one consumer for each thread.")
        if core.closing or driver.forked:
            driver.check_usable()
            core.check_open()
        if timeout is not None and not (type(timeout) is float and timeout >= 0):
            timeout = timeout_seconds(timeout)
        deadline = math.inf if timeout is None else monotonic_s() + timeout
        if core.has_postponed_revocation:
            core.needs_attention = True
        core.subscriptions.returned = {}
        try:
            self._reading_thread = thread
            if membership is not None:
                membership.polling = membership.polled = True
                membership.thread = thread
                membership.newer_members = ()
            wait = not (collector.ready or bounded)
            interrupted = False
            nested = self._callback_thread == thread
            while True:
                if interrupted or (core.needs_attention and not nested):
                    self._run_callbacks(nested)
                    core.subscriptions.returned = {}
                    wait = False
                if core.closing:
                    return None
                events: Sequence[Any] = ()
                if not collector.has_prepared:
                    events = driver.wait_foreground(deadline - monotonic_s() if wait else 0.0)
                with driver.lock:
                    if interrupted := scheduler.busy:
                        continue  # The I/O thread recovers before it runs the next operation.
                    scheduler.busy = True
                    driver.read_foreground(events)
                    result = None if core.closing else take()
                    scheduler.busy = False
                if core.closing:
                    core.check_open()  # The final commit leaves out this result, so it is not returned.
                if result is not None:
                    if isinstance(result, Unconverted):
                        result = result.convert()
                    if core.subscriptions.held and not holds:
                        core.end_hold()
                    return result
                if bounded and core.all_partitions_at_end() and driver.run(core.iteration_finished()):
                    return None
                if monotonic_s() >= deadline and not (core.needs_attention and wait and not nested):
                    return None
                wait = True
        except BaseException as error:
            core.subscriptions.undelivered = core.subscriptions.returned
            with driver.lock:
                core.restore_undelivered()
            scheduler.wake()
            if isinstance(error, ClientClosed) and core.closing:
                return None
            self._config.add_cluster_to(error)
            raise
        finally:
            self._reading_thread = outer_thread
            if membership is not None:
                membership.polling = False
            if self._deferred_close is not None:
                close, self._deferred_close = self._deferred_close, None
                close()

    def _restore_late_result(self, previous: object, error: BaseException) -> None:
        """Moves the positions back if a signal handler has raised `error` while `_read` was returning its result.

        Python can run signal handlers at that point, where `_read` can no longer catch the exception.

        Args:
            previous: The value of `SubscriptionState.returned` before the call of `_read`.
            error: The exception.
        """
        core = self._core
        if core.subscriptions.returned is not previous and not isinstance(error, RayQueueError):
            with self._driver.lock:
                core.subscriptions.undelivered = core.subscriptions.returned
                core.restore_undelivered()

    def _run_callbacks(self, nested: bool) -> None:
        """Runs the rebalance callbacks that are due. Unless `nested` is set, it then raises any pending error."""
        outer = self._callback_thread
        while (rebalance := self._driver.run(self._core.next_rebalance(nested))) is not None:
            callback = self._callbacks.get(rebalance.callback)
            partitions = rebalance.partitions
            try:
                self._callback_thread = threading.get_ident()
                rebalance.started = True
                if callback is not None:
                    callback(self, partitions)
            finally:
                self._callback_thread = outer
                with suppress(ClientClosed):  # The callback has closed the consumer.
                    self._driver.run(self._core.finish_rebalance(rebalance))
            if self._driver.scheduler.stopped:
                return

    # Positions

    def seek(self, partition: PartitionLike, offset: int | None = None) -> None:
        """Sets the offset of the next record to return from a partition, and clears any error on that partition.

        If the offset is outside the log, the next read follows `auto.offset.reset`. Without that setting, it continues
        at the nearer end of the log.

        Args:
            partition: An assigned partition.
            offset: An offset, `OFFSET_BEGINNING` or `OFFSET_END`. The default is `partition.offset`.

        Raises:
            UnknownTopicOrPartition: The partition is not assigned to this consumer.
            OffsetOutOfRange: The offset is negative and is not one of the two constants.
        """
        self._driver.run(self._core.seek(*parse_seek(partition, offset)))

    def seek_to_beginning(self, *partitions: Any) -> None:
        """Seeks to the first available record of the given partitions, or of all assigned partitions."""
        self._driver.run(self._core.seek(parse_partitions(partitions), "earliest"))

    def seek_to_end(self, *partitions: Any) -> None:
        """Seeks to the current end of the given partitions, or of all assigned partitions."""
        self._driver.run(self._core.seek(parse_partitions(partitions), "latest"))

    def seek_to_committed(self) -> None:
        """Seeks back to the group's offsets in all assigned partitions, for example after an aborted transaction.

        A partition without a committed offset returns to where this consumer started to read it.

        Raises:
            ConfigError: The consumer has no `group.id`.
        """
        self._driver.run(self._core.seek_to_committed())

    def pause(self, *partitions: Any) -> None:
        """Stops returning records from the given partitions, or from all assigned partitions, until `resume`.

        A paused partition keeps its prefetched records, unless other partitions need the memory. A loop with `stop_at`
        does not end until you have resumed it.
        """
        self._driver.run(self._core.set_paused(parse_partitions(partitions), True))

    def resume(self, *partitions: Any) -> None:
        """Resumes the given paused partitions, or all of them.

        Raises:
            UnknownTopicOrPartition: A partition is not assigned. The others have been resumed.
        """
        self._driver.run(self._core.set_paused(parse_partitions(partitions), False))

    def position(self, partition: PartitionLike, timeout: Duration | None = None) -> int:
        """Returns the offset of the next record that the consumer will return from a partition.

        Args:
            partition: An assigned partition.
            timeout: The maximum time to wait if the position must be looked up, in seconds. The default is
                `request.timeout.ms`.

        Raises:
            UnknownTopicOrPartition: The partition is not assigned to this consumer.
            RequestTimeout: The timeout expired.
            OffsetOutOfRange: The partition has no position, and `auto.offset.reset` is `none`.
        """
        target = topic_partition(partition)
        self._driver.check_usable()
        timeout = timeout_seconds(timeout)
        known = self._core.subscriptions.get(target).position
        return self._run(timeout, self._core.position, target) if known is None else known

    def get_watermark_offsets(self, partition: PartitionLike, timeout: Duration | None = None) -> Watermarks:
        """Returns the log start offset and the high watermark of a partition.

        With `read_committed`, the second offset is the last stable offset, which an open transaction holds back.

        Args:
            partition: Any partition. It does not have to be assigned.
            timeout: The maximum time to wait, in seconds. The default is `request.timeout.ms`.

        Raises:
            UnknownTopicOrPartition: The topic or the partition does not exist.
        """
        return self._run(timeout, self._core.watermarks, topic_partition(partition))

    @overload
    def offsets_for_times(
        self, times: PartitionMap[int | datetime], timeout: Duration | None = None
    ) -> dict[TopicPartition, OffsetAndTimestamp | None]: ...

    @overload
    def offsets_for_times(
        self, times: Sequence[TopicPartition], timeout: Duration | None = None
    ) -> list[TopicPartition]: ...

    def offsets_for_times(
        self, times: PartitionMap[int | datetime] | Sequence[TopicPartition], timeout: Duration | None = None
    ) -> Any:
        """Finds the first record at or after a given time in each partition (KIP-79).

        Args:
            times: A dict from partition to time, or a list of `TopicPartition` objects with the time in `offset`. A
                time is in milliseconds since the epoch, or a `datetime`. A naive `datetime` is in local time.
            timeout: The maximum time to wait, in seconds. The default is `request.timeout.ms`.

        Returns:
            For a dict, a dict from `TopicPartition` to `OffsetAndTimestamp`, with `None` if all records are older. For
                a list, a list of `TopicPartition` objects for `seek`, with `OFFSET_END` if all records are older.
        """
        return self._run(timeout, self._core.offsets_for_times, parse_times(times), isinstance(times, Mapping))

    def lag(self) -> dict[TopicPartition, int]:
        """Returns the number of records that the consumer can still read in each assigned partition."""
        return self._run(None, self._core.lag)

    # Commits

    @overload
    def commit(
        self, message: Message | None = None, offsets: Any = None, asynchronous: Literal[False] = False
    ) -> list[TopicPartition]: ...

    @overload
    def commit(
        self, message: Message | None = None, offsets: Any = None, *, asynchronous: Literal[True]
    ) -> concurrent.futures.Future[None]: ...

    def commit(
        self, message: Message | None = None, offsets: Any = None, asynchronous: bool = False
    ) -> list[TopicPartition] | concurrent.futures.Future[None]:
        """Commits offsets for the group. Without arguments, it commits the current positions or the stored offsets.

        A committed offset is the offset of the next record to read. Commits take effect in the order of the calls. If
        the group coordinator is unavailable, the call retries for up to `request.timeout.ms`.

        Args:
            message: Commits the offset after this message, for its partition only.
            offsets: A dict from partition to offset, or a list of `TopicPartition` objects with offsets and optional
                `metadata`.
            asynchronous: Whether to return without waiting. The consumer still waits for the commit before it closes or
                gives up the partition.

        Returns:
            The committed offsets. With `asynchronous=True`, a `concurrent.futures.Future` that raises any error.

        Raises:
            ConfigError: The consumer has no `group.id`, or both `message` and `offsets` were given.
            PartitionNotOwned: A partition is no longer assigned to this member. Its new owner reads the uncommitted
                records again.
            UnknownMember: The consumer was removed from the group. The next `poll` rejoins it.
            GroupCoordinatorNotAvailable: The group had no coordinator until the timeout. You can retry.
            BrokerNotAvailable: No broker could be reached until the timeout. You can retry.
            RequestTimeout: The coordinator did not respond in time. You can retry.
        """
        given = parse_offsets(message, offsets)
        self._driver.check_usable()
        with self._driver.lock:
            commit = self._core.commits.prepare(given)
        if not asynchronous and self._driver.can_wait:
            return self._driver.run(self._core.commits.commit(commit))
        future = _CommitFuture(self._driver.callbacks)
        self._driver.start(self._core.commits.commit(commit), future.complete)
        if not asynchronous:
            raise RequestTimeout(
                "The commit was queued, but it cannot be confirmed, because a signal handler or a finalizer made the "
                "call while its thread was inside this consumer."
            )
        return future

    @overload
    def committed(self, partitions: PartitionLike, timeout: Duration | None = None) -> int | None: ...

    @overload
    def committed(
        self, partitions: Iterable[PartitionLike] | None = None, timeout: Duration | None = None
    ) -> list[TopicPartition]: ...

    def committed(
        self, partitions: Iterable[PartitionLike] | PartitionLike | None = None, timeout: Duration | None = None
    ) -> Any:
        """Returns the group's committed offsets.

        Args:
            partitions: One partition or a list of partitions. The default is the current assignment.
            timeout: The maximum time to wait, in seconds. The default is `request.timeout.ms`.

        Returns:
            For one partition, its offset. Otherwise a list of `TopicPartition` objects with `offset`, `metadata` and
                `leader_epoch`. The offset is `None` if the group has not committed one.

        Raises:
            ConfigError: The consumer has no `group.id`.
            UnknownTopicOrPartition: A topic does not exist.
            RayQueueError: The group coordinator could not be reached in time. The error is `retriable`.
        """
        self._core.commits.require_group("committed")
        found = self._run(
            timeout, self._core.commits.committed, None if partitions is None else topic_partitions(partitions)
        )
        return found[0].offset if partitions is not None and is_single_partition(partitions) else found

    # Closing

    def close(self, timeout: Duration | None = None, commit: bool = True) -> None:
        """Runs `on_revoke`, commits the positions if `enable.auto.commit` is set, leaves the group and disconnects.

        A call that is waiting for records in another thread returns no records, and a loop over the consumer ends.
        Records that another thread is still processing count as processed. To let it finish first, call `wakeup` and
        close the consumer in that thread. Further calls to `close` only wait for the first one.

        If you close the consumer in a signal handler, or because of an exception in a `with`, `finally` or `except`
        block, the records from the last call are not committed. Neither are the batches of `iter_batches` with
        `stop_at`. The group then processes them again.

        Args:
            timeout: The maximum time to wait for the group coordinator, in seconds. By default, the final commit can
                take `request.timeout.ms`, and leaving the group can take three seconds.
            commit: Whether to make the final automatic commit. Commits that are already pending are always sent.
        """
        seconds = timeout_seconds(timeout)
        core = self._core
        driver = self._driver
        thread = threading.get_ident()
        if driver.forked:
            return
        if not core.begin_close():
            # A callback or a signal handler must not wait for a call that can only continue after it has returned.
            if thread not in (self._closing_thread, self._callback_thread, self._reading_thread):
                driver.join(2 * driver.network.request_timeout if seconds is None else seconds)
        elif driver.can_wait:
            self._close(seconds, commit)
        elif thread == self._reading_thread:
            self._deferred_close = partial(self._close, seconds, commit)
        else:  # The I/O thread closes the consumer when the interrupted call has ended. It cannot run the callbacks.
            self._discard_unprocessed()
            driver.submit(core.close(seconds, commit))

    def _discard_unprocessed(self) -> None:
        """Leaves the latest result out of the final commit unless the application is known to have finished it.

        A read that is in progress will never return the result. A signal handler can exit before the code that it has
        interrupted finishes the result.
        """
        if self._reading_thread is not None or self._core.is_closed_by_exception() or is_in_signal_handler():
            self._driver.submit(self._core.discard_latest_result())

    def _close(self, seconds: float | None, commit: bool) -> None:
        core = self._core
        driver = self._driver
        deadline = monotonic_s() + (driver.network.request_timeout if seconds is None else seconds)
        try:
            self._closing_thread = threading.get_ident()
            self._discard_unprocessed()
            while self._callback_thread not in (None, threading.get_ident()) and monotonic_s() < deadline:
                time.sleep(_CALLBACK_WAIT_S)
            driver.run(core.revoke_all())
            self._run_callbacks(nested=True)
        finally:
            remaining = None if seconds is None else max(0.0, deadline - monotonic_s())
            driver.submit(core.close(remaining, commit))
            self._closing_thread = None
        driver.join(None if remaining is None else remaining + 1.0)

    def __enter__(self) -> Consumer:
        self._exception_at_entry = sys.exception()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._core.end_block(kind is not None, self._exception_at_entry)
        self.close()

    def __repr__(self) -> str:
        return f"Consumer({self._config.bootstrap_servers!r}, {self._core.describe()})"


class InternalConsumer(Consumer):
    """The base class of the consumers in rayqueue's own tools. It is not part of the public API.

    A subclass uses the public methods of `Consumer` and the members that this class declares, but no private ones.

    Args:
        options: Changes of the behaviour that no setting offers.
        config: Consumer settings in a dict.
        **settings: Further settings as keyword arguments.

    Attributes:
        core: The state and the operations of the consumer.
        driver: Runs the operations of the core.
    """

    def __init__(self, options: ConsumerOptions, config: Mapping[str, Any], /, **settings: Any) -> None:
        self._open([config], None, settings, options)
        self.core = self._core
        self.driver = self._driver

    def known_positions(self) -> dict[int, int]:
        """Returns the known positions by partition, without waiting. The consumer must read only one topic."""
        states = list(self.core.subscriptions.assignment.values())
        return {state.partition: state.position for state in states if state.position is not None}

    run_within = Consumer._run
    wait_for_result = Consumer._read


class _CommitFuture(concurrent.futures.Future[None]):
    """The outcome of an asynchronous commit. Its callbacks run outside the I/O thread, so they may use the consumer."""

    def __init__(self, callbacks: CallbackThread) -> None:
        super().__init__()
        self._callback_thread = callbacks
        self.set_running_or_notify_cancel()  # A queued commit cannot be cancelled.

    def complete(self, error: BaseException | None) -> None:
        if error is None:
            self.set_result(None)
        else:
            self.set_exception(error)

    def add_done_callback(self, fn: Callable[[Any], object]) -> None:
        if self.done():
            super().add_done_callback(fn)
        else:
            super().add_done_callback(lambda future: self._callback_thread.run(partial(fn, future)))
