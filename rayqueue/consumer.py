"""The `Consumer` class."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, NoReturn

import pyarrow as pa

from rayqueue.client.arguments import (
    PartitionLike,
    PartitionMap,
    column_names,
    positive_int,
    requested_offset,
    split_arguments,
    timeout_seconds,
    topic_list,
    topic_partitions,
)
from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.consumer.assignment import Assignment, Callback, stops
from rayqueue.client.consumer.core.fetcher import COMMITTED
from rayqueue.client.consumer.core.subscription import Subscription
from rayqueue.client.consumer.dataframes import frame_of
from rayqueue.client.consumer.engine import Engine
from rayqueue.client.consumer.guard import Guard
from rayqueue.client.consumer.positions import OffsetAndTimestamp
from rayqueue.client.consumer.reader import Reader
from rayqueue.client.groups.assignment import GroupAssignment
from rayqueue.client.groups.commits import Commits
from rayqueue.client.groups.membership import Membership
from rayqueue.config.clients import ConsumerConfig
from rayqueue.errors import ConfigError
from rayqueue.message import Message
from rayqueue.types import TopicPartition

__all__ = ["Consumer", "Message", "OffsetAndTimestamp"]


class Consumer(Commits):
    """Reads records from topics, as messages or as Arrow tables.

    The consumer returns the records of each partition in offset order. Without a `group.id`, it reads all partitions of
    its topics. With a `group.id`, it shares the partitions with the other members of the group and resumes from the
    group's committed offsets (KIP-848). A background thread sends the heartbeats, so a slow consumer is not removed
    from its group.

    A consumer is not thread-safe. Use it in a `with` block or call `close`.

    Args:
        *topics: The topics to subscribe to. A string that starts with `^` is a regular expression. One argument may be
            a dict of settings by their dotted Kafka names.
        stop_at: With `"latest"`, a loop over the consumer ends at the offsets that were the end of the log when the
            loop started. With `None`, the loop waits for new records.
        **settings: Consumer settings as keyword arguments, such as `auto_offset_reset="earliest"`.

    Raises:
        ConfigError: A setting is unknown, is invalid, or contradicts another setting.
        UnknownTopicOrPartition: A topic does not exist.
    """

    def __init__(self, *topics: Any, stop_at: Literal["latest"] | None = None, **settings: Any) -> None:
        names, given = split_arguments(topics, settings)
        if stop_at not in (None, "latest"):
            raise ConfigError(
                f"stop_at must be None or 'latest', not {stop_at!r}. To stop at specific offsets, use iter_batches."
            )
        self._config = ConsumerConfig.parse(given)
        self._stop_at = stop_at
        self._guard = Guard()
        client = ClusterClient(self._config)
        self._engine = Engine(client, self._config)
        self._machine = self._engine.machine
        self._membership = None if self._config.group_id is None else Membership(self._engine)
        owner = weakref.ref(self)
        self._assignment: Assignment = (
            Assignment(self._engine, owner)
            if self._membership is None
            else GroupAssignment(self._engine, owner, self._membership)
        )
        self._reader = Reader(self._engine, self._assignment)
        self._timeout_s = self._config.request_timeout_ms / 1000
        # The connections are closed even if the application never closes the consumer.
        self._finalize = weakref.finalize(self, _end, self._membership, self._engine)
        if names:
            try:
                self.subscribe(names)
            except BaseException:
                self.close()
                raise

    # --- what to read ------------------------------------------------------------------------------------------

    def subscribe(
        self,
        topics: Any,
        on_assign: Callback | None = None,
        on_revoke: Callback | None = None,
        on_lost: Callback | None = None,
    ) -> None:
        """Subscribes to topics, replacing the previous subscription or assignment.

        A group member receives its partitions during `poll`. If it subscribes again, it keeps its positions in the
        topics that are in both subscriptions. A consumer without a group starts every partition according to
        `auto.offset.reset`.

        The consumer discovers new topics and partitions when it refreshes its metadata (`metadata.max.age.ms`).

        Each callback runs inside `poll` as `callback(consumer, partitions)`. It receives only the partitions that were
        added or removed. `unsubscribe` and `close` also run `on_revoke` or `on_lost`.

        Args:
            topics: A topic name, a regular expression that starts with `^`, or a list of these.
            on_assign: Called when partitions are added. It may call `seek`.
            on_revoke: Called before partitions are removed. It may still commit offsets for them.
            on_lost: Called when partitions were removed without notice, because the session expired or the topic was
                deleted. It cannot commit offsets for them. The default is `on_revoke`.

        Raises:
            UnknownTopicOrPartition: A named topic does not exist. A regular expression may match no topic.
        """
        with self._guard:
            self._reader.let_go()
            callbacks = {"on_assign": on_assign, "on_revoke": on_revoke, "on_lost": on_lost}
            self._assignment.subscribe(Subscription(topic_list(topics)), callbacks)
            self._fix_latest()

    def subscription(self) -> list[str]:
        """Returns the subscribed topic names and regular expressions."""
        with self._guard:
            found = self._assignment.subscription
            return [] if found is None else [*found.names, *(pattern.pattern for pattern in found.patterns)]

    def unsubscribe(self) -> None:
        """Stops reading all partitions, runs `on_revoke` and leaves the group. You can subscribe again later."""
        with self._guard:
            self._reader.let_go()
            self._assignment.clear()
            self._engine.perform()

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
        with self._guard:
            wanted = topic_partitions(partitions)
            if self._assignment.telling:
                for tp in wanted:
                    if requested_offset(tp) is not None:
                        self.seek(tp)
                return
            self._reader.let_go()
            self._assignment.assign(wanted)
            self._fix_latest(*([COMMITTED] if self._config.auto_offset_reset == "latest" else []))

    def unassign(self, partitions: Iterable[PartitionLike] | PartitionLike | None = None) -> None:
        """Stops reading the given partitions. Without an argument, it is the same as `unsubscribe`.

        Raises:
            ConfigError: Partitions were given, but the group manages this consumer's assignment.
        """
        with self._guard:
            self._reader.let_go()
            if partitions is None:
                self._assignment.clear()
            else:
                self._assignment.unassign([cursor.key for cursor in self._cursors((partitions,))])
            self._engine.perform()

    def assignment(self) -> list[TopicPartition]:
        """Returns the partitions that are assigned to this consumer, sorted."""
        with self._guard:
            return [TopicPartition(*key) for key in sorted(self._machine.cursors)]

    # --- reading -----------------------------------------------------------------------------------------------

    def poll(self, timeout: float | None = 1.0) -> Message | None:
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
        """
        guard = self._guard
        if not guard.acquire(False):
            raise guard.busy()
        try:
            if guard.shut:
                raise guard.refusal()
            return self._reader.poll(timeout)
        finally:
            guard.release()

    def consume(self, num_messages: int | None = None, timeout: float | None = 1.0) -> list[Message]:
        """Returns a list of records as soon as at least one is available.

        It raises the same errors as `poll`. Records that precede an error are returned first.

        Args:
            num_messages: The maximum number of records. The default is `max.poll.records`.
            timeout: The maximum time to wait for the first record, in seconds. `None` waits indefinitely.

        Returns:
            The records. The list is empty if the timeout expired.
        """
        with self._guard:
            count = (
                self._config.max_poll_records if num_messages is None else positive_int(num_messages, "num_messages")
            )
            return self._reader.consume(count, timeout_seconds(timeout))

    def consume_arrow(
        self, max_records: int | None = None, timeout: float | None = 1.0, columns: Sequence[str] | None = None
    ) -> pa.Table:
        """Returns the available records as an Arrow table as soon as at least one is available.

        The data is not copied, and deserializers are not applied. One table contains records of only one schema, so
        different typed topics come in separate tables. This method raises the same errors as `poll`.

        Args:
            max_records: The maximum number of rows. By default the table is limited to about 8 MB.
            timeout: The maximum time to wait for the first record, in seconds. `None` waits indefinitely.
            columns: The columns to return, in this order. Other columns are not decoded.

        Returns:
            A table that is empty if the timeout expired. Its columns are `topic` (string), `partition` (int32),
                `offset` (int64) and `timestamp` (timestamp[ms, UTC]). For an untyped topic, they are followed by `key`
                (binary), `headers` (map of string to binary) and `value` (binary). For a typed topic, they are followed
                by the topic's columns.

        Raises:
            SchemaMismatch: The topic does not have one of the requested columns.
        """
        with self._guard:
            count = None if max_records is None else positive_int(max_records, "max_records")
            return self._reader.table(count, timeout_seconds(timeout), column_names(columns))

    def __iter__(self) -> Iterator[Message]:
        """Yields records from the current position. The loop ends only if the consumer has `stop_at="latest"`."""
        with self._guard:
            until = self._freeze(self._stop_at)
        try:
            yield from self._reader.messages(self._config.max_poll_records, until, self._guard)
        finally:
            self._thaw(until is not None)

    if not TYPE_CHECKING:  # a type checker says so by itself

        def __aiter__(self) -> NoReturn:
            raise TypeError("rayqueue has no asyncio client yet. Run the consumer loop in its own thread.")

    def iter_batches(
        self,
        format: Literal["arrow", "pandas"] = "arrow",
        columns: Sequence[str] | None = None,
        max_records: int | None = None,
        stop_at: Literal["latest"] | PartitionMap[int] | None = None,
    ) -> Iterator[Any]:
        """Yields non-empty tables with the same columns as `consume_arrow`.

        Args:
            format: `"arrow"` for `pyarrow.Table`, or `"pandas"` for `pandas.DataFrame`. In a DataFrame, integer and
                boolean columns that contain nulls have pandas' nullable dtypes.
            columns: The columns to return, in this order. Other columns are not decoded.
            max_records: The maximum number of rows in each table.
            stop_at: Overrides the consumer's `stop_at`. It can also be a dict with an exclusive end offset for each
                assigned partition.
        """
        if format not in ("arrow", "pandas"):
            raise ConfigError(f"format must be 'arrow' or 'pandas', not {format!r}.")
        wanted = column_names(columns)
        count = None if max_records is None else positive_int(max_records, "max_records")
        return self._batches(format, wanted, count, stop_at or self._stop_at)

    def _batches(self, format: str, columns: tuple[str, ...] | None, count: int | None, stop: Any) -> Iterator[Any]:
        with self._guard:
            until = self._freeze(stop)
        try:
            while True:
                with self._guard:
                    table = self._reader.table(count, None, columns, until)
                if not table.num_rows:
                    return
                yield table if format == "arrow" else self._frame_of(table)
        finally:
            self._thaw(until is not None)

    def _frame_of(self, table: pa.Table) -> Any:
        """Converts a table to a DataFrame. If that fails, it rewinds the consumer so that no record is skipped."""
        try:
            return frame_of(table)
        except Exception:
            with self._guard:
                self._reader.take_back()
            raise

    def _freeze(self, stop_at: str | PartitionMap[int] | None) -> Any:
        if stop_at is None:
            return None
        if isinstance(stop_at, Mapping):
            ends_of = stops(stop_at)
        elif stop_at == "latest":
            ends_of = self._ends
        else:
            raise ConfigError(f"stop_at must be None, 'latest' or a dict from partition to offset, not {stop_at!r}.")
        self._reader.let_go()
        return self._assignment.freeze(ends_of)

    def _thaw(self, frozen: bool) -> None:
        if frozen and not self._guard.closed:
            self._reader.let_go()
            self._assignment.thaw()

    # --- the end -----------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Commits the positions if `enable.auto.commit` is set, runs `on_revoke`, leaves the group and disconnects.

        If a `with` block ends with an exception, the records from the last call are not committed, so the group
        processes them again. Further calls to `close` have no effect.
        """
        if self._guard.closed:
            return
        with self._guard:
            try:
                self._reader.let_go()
                self._assignment.clear()
            finally:
                self._guard.close()
                self._finalize()

    def __enter__(self) -> Consumer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is not None and self._membership is not None and not self._guard.shut:
            # The records handed out last were not processed: unless the user has committed them, they are read again.
            with self._guard:
                self._reader.take_back()
        self.close()

    def __repr__(self) -> str:
        state = "closed" if self._guard.closed else f"{len(self._machine.cursors)} partitions"
        group = "" if self._membership is None or self._guard.closed else f", {self._membership.describe()}"
        return f"Consumer({self._config.bootstrap_servers!r}, {state}{group})"

    def __reduce__(self) -> NoReturn:
        raise TypeError("A Consumer cannot be pickled. Create it in the process that uses it.")


def _end(membership: Membership | None, engine: Engine) -> None:
    if engine.client.is_forked:
        return  # its sockets are the parent's too: to shut them down would cut off the parent
    try:
        if membership is not None:
            membership.close()
    finally:
        engine.close()
