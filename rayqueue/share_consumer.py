"""The `ShareConsumer` class."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal, NoReturn

import pyarrow as pa

from rayqueue.client.arguments import column_names, split_arguments, timeout_seconds
from rayqueue.client.consumer.message import Message
from rayqueue.client.network.blocking_driver import BlockingDriver
from rayqueue.client.share.core import ShareConsumerCore, subscribed_names
from rayqueue.client.share.fetcher import Demand
from rayqueue.common.config.clients import ShareConsumerConfig
from rayqueue.errors import ClientClosed
from rayqueue.types import Duration

__all__ = ["ShareConsumer"]


class ShareConsumer:
    """Takes records from topics together with the other members of a share group (KIP-932).

    The members share records, not partitions, so any number of them can work on one partition. Each call locks the
    records that it returns, and no others. You must `acknowledge` each of them. A record is delivered again if you
    release it, if its lock expires, or if the consumer closes or dies first. Records can therefore arrive out of order.

    A new group starts at the beginning of its topics. It retries a failed record with a growing delay, until you accept
    or reject the record. With a dead-letter topic, it gives up after five deliveries. These are settings of the group.
    See `AdminClient.alter_group_config`.

    The consumer is thread-safe. Use it in a `with` block or call `close`.

    Other records pass a failing one, up to 150,000 separate ranges of unfinished records in a partition. Without a
    delivery limit, a record arrives alone from its fifth delivery on, so it does not keep failing its batch.

    Args:
        *topics: The names of the topics to subscribe to. One argument may be a dict of settings by their dotted names.
        **settings: Share consumer settings as keyword arguments. `group_id` is required.

    Raises:
        ConfigError: A setting is unknown or invalid.
        UnknownTopicOrPartition: A topic does not exist.
        InconsistentGroupProtocol: The group id belongs to a consumer group.
    """

    def __init__(self, *topics: Any, **settings: Any) -> None:
        names, given = split_arguments(topics, settings)
        self._config = ShareConsumerConfig.parse(given)
        self._driver = driver = BlockingDriver(self._config, "rayqueue-share-consumer")
        try:
            with driver.lock:
                self._core = ShareConsumerCore(driver.metadata, self._config)
            driver.manage(self, self._core.close)
            if names:
                self.subscribe(names)
        except BaseException:
            driver.close()
            raise

    def subscribe(self, topics: str | Iterable[str]) -> None:
        """Replaces the subscription. The group's start in a new topic is stored when this call returns.

        Raises:
            UnknownTopicOrPartition: A topic does not exist.
            ConfigError: A topic is a regular expression, which share groups do not support.
        """
        self._driver.run(self._core.subscribe(subscribed_names(topics)))

    def subscription(self) -> list[str]:
        """Returns the names of the subscribed topics."""
        return list(self._core.topics)

    def poll(self, timeout: Duration | None = 1.0) -> Message | None:
        """Locks and returns one record, or returns `None` if no record is available within the timeout.

        An unavailable leader or coordinator is not an error. The consumer reconnects automatically.

        Args:
            timeout: The maximum time to wait for a record, in seconds. `None` waits indefinitely.

        Raises:
            UnknownTopicOrPartition: All subscribed topics were deleted.
            Wakeup: `wakeup` was called.
        """
        return next(iter(self.consume(1, timeout)), None)

    def consume(self, num_messages: int | None = None, timeout: Duration | None = 1.0) -> list[Message]:
        """Locks and returns records of one topic as soon as at least one is available. It raises the errors of `poll`.

        Args:
            num_messages: The maximum number of records. The default is `max.poll.records`.
            timeout: The maximum time to wait for the first record, in seconds. `None` waits indefinitely.
        """
        return self._read(self._core.demand(num_messages, "num_messages"), timeout, self._core.messages)

    def consume_arrow(
        self, max_records: int | None = None, timeout: Duration | None = 1.0, columns: Sequence[str] | None = None
    ) -> pa.Table:
        """Works like `consume`, but returns the records as one Arrow table, for processing them as a batch.

        Args:
            max_records: The maximum number of rows.
            timeout: The longest wait for a record in seconds, or None for no limit.
            columns: The columns that follow `delivery_count`, as in `Consumer.consume_arrow`. The first five columns
                are always present, because `acknowledge` needs them.

        Returns:
            A table that is empty if the timeout expired. It has the columns of `Consumer.consume_arrow`, and
                `delivery_count` (int32) after `timestamp`. Pass it, or some of its rows, to `acknowledge`.

        Raises:
            UnselectedTombstone: A record is a tombstone, and the columns lack `tombstone`. All records of the call
                return to the group, and their deliveries do not count.
        """
        to_table = partial(self._core.table, column_names(columns))
        return self._read(self._core.demand(max_records, "max_records"), timeout, to_table)

    def __iter__(self) -> Iterator[Message]:
        """Yields one locked record at a time, until the consumer is closed."""
        with suppress(ClientClosed):
            while (message := self.poll(None)) is not None:
                yield message

    def _read[T](self, demand: Demand, timeout: Duration | None, decode: Callable[[Demand], T]) -> T:
        try:
            self._driver.run(self._core.poll(demand, timeout_seconds(timeout)))
            return decode(demand)
        except BaseException:
            self._driver.submit(self._core.give_back(demand))
            raise

    def acknowledge(
        self,
        records: Message | Iterable[Message] | pa.Table,
        type: Literal["accept", "release", "reject", "renew"] = "accept",
        error: str | BaseException | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Reports the outcome for locked records, and returns when it has been replicated.

        The records of one partition succeed or fail together. Pass many records at once to save round trips.

        Args:
            records: A message, several messages, or rows of a table from `consume_arrow`.
            type: `"accept"` finishes the records. `"release"` delivers them again after the group's retry delay, unless
                they have reached its delivery limit. `"reject"` gives them up immediately. `"renew"` restarts their
                locks (KIP-1222). A record that is given up goes to the group's dead-letter topic, if it has one.
            error: The reason for a release or a rejection. The dead letter has its first 1,000 characters.
            timeout: The maximum time to wait, in seconds. The default is `request.timeout.ms`.

        Raises:
            InvalidRecordState: This consumer does not hold the lock of a record. The record was acknowledged before, or
                its lock has ended and the group delivers it again.
            RequestTimeout: The cluster did not confirm the outcome in time. The consumer keeps sending it.
        """
        calls = self._core.prepare_acknowledgement(records, type, error)
        self._driver.run(self._core.acknowledge(calls, timeout_seconds(timeout)))

    def wakeup(self) -> None:
        """Makes the call that is waiting for records raise `Wakeup`. If there is none, the next such call raises it."""
        self._driver.submit(self._core.wakeup())

    def close(self, timeout: Duration | None = None) -> None:
        """Leaves the group and disconnects. The records that you have not acknowledged count as failed deliveries.

        Args:
            timeout: The maximum time to wait for the cluster, in seconds. The default is three seconds.
        """
        self._driver.submit(self._core.close(timeout_seconds(timeout)))
        self._driver.join()

    def __enter__(self) -> ShareConsumer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return (
            f"ShareConsumer({self._config.bootstrap_servers!r}, group {self._config.group_id!r}, {self._core.topics})"
        )

    def __reduce__(self) -> NoReturn:
        raise TypeError("A ShareConsumer cannot be pickled. Create it in the process that uses it.")


class InternalShareConsumer(ShareConsumer):
    """A share consumer for operations that must lock records only to reach a later one."""

    def return_locks(self) -> None:
        """Gives back all records that have no outcome yet, without a retry delay. Their deliveries do not count."""
        self._driver.run(self._core.return_locks())
