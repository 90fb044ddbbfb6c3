"""Exactly-once writes for tasks that may be retried or may run twice at the same time.

A row is identified by its producer id, its partition and its sequence number. The producer id is derived from the task
(`data.write_ids`), and the other two from the row's position (`data.routing`). The leader's check of sequence numbers
therefore decides whether a row is new.

Each attempt first asks the leaders how many of the task's rows they have, and skips those. A new attempt starts if
another writer has advanced a log meanwhile, or if the outcome of a batch is unknown.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

from rayqueue.client.accumulator import ProducerTopic
from rayqueue.client.drivers import BlockingDriver
from rayqueue.client.futures import BatchFuture
from rayqueue.client.idempotence import FixedIdentity
from rayqueue.client.metadata import PartitionQuery
from rayqueue.config.clients import ProducerConfig
from rayqueue.data.connection import Connection
from rayqueue.data.routing import RowRouter
from rayqueue.errors import ConfigError, DeliveryTimeout, OutOfOrderSequence, RayQueueError, UnknownTopicOrPartition
from rayqueue.producer import Producer
from rayqueue.protocol.controller import Endpoint, TopicInfo
from rayqueue.protocol.replica import DESCRIBE_PRODUCERS, DescribeProducersRequest, ProducerQuery, ProducerResult

log = logging.getLogger("rayqueue.data")

# A writer fails after this many consecutive attempts during which no log has advanced.
MAX_ATTEMPTS_WITHOUT_PROGRESS = 3

Rows = Callable[[], Iterable[Any]]


class WriteTarget(NamedTuple):
    """The topic of a write job, as it was when the job started. It can be pickled.

    Attributes:
        connection: The settings of the producers, by attribute name.
        topic: The topic's name.
        topic_id: The topic's id as 32 hexadecimal digits.
        partitions: The number of partitions. The job ignores later ones, because they would change the routing.
        key_column: For an untyped topic, the column to use as the key instead of `key`.
    """

    connection: Connection
    topic: str
    topic_id: str
    partitions: int
    key_column: str | None = None

    @classmethod
    def of(
        cls,
        info: TopicInfo,
        connection: Connection,
        key_column: str | None = None,
        producer: Mapping[str, Any] | None = None,
    ) -> WriteTarget:
        """Returns the target for a topic's current metadata. `producer` has further settings for the producers.

        Raises:
            ConfigError: A setting is invalid or would break the exactly-once guarantee.
        """
        settings = ProducerConfig.normalize(producer or {}) | ProducerConfig.normalize(connection)
        config = ProducerConfig.parse(settings)
        if not config.enable_idempotence:
            raise ConfigError(
                "The write requires idempotent producers with acks=all. Remove the conflicting settings from "
                "producer_config."
            )
        if callable(config.partitioner) or config.value_serializer is not None or config.key_serializer is not None:
            raise ConfigError(
                "producer_config cannot contain a partitioner or serializer function. Use key_column or partition.by "
                "to choose partitions, and serialize the values in the dataset."
            )
        return cls(settings, info.name, info.topic_id.hex(), len(info.partitions), key_column)

    def check(self, info: TopicInfo) -> None:
        """Raises `UnknownTopicOrPartition` if the name now belongs to another topic."""
        if info.topic_id.hex() != self.topic_id:
            raise UnknownTopicOrPartition(
                f"Topic {self.topic!r} was deleted and recreated during the write. Write the dataset again."
            )


class RowsWritten(NamedTuple):
    """The result of `RowWriter.write`.

    Attributes:
        rows: The number of rows. Each of them was written once and is committed.
        deleted: The number of rows that an earlier call wrote to partitions which have since deleted all of them.
    """

    rows: int
    deleted: int


class RowWriter:
    """Writes rows to a topic. One thread at a time may write, and any thread may call `stop`."""

    def __init__(self, target: WriteTarget) -> None:
        self._target = target
        self._config = ProducerConfig.parse(target.connection)
        self._driver = BlockingDriver(self._config, "rayqueue-writer")
        self._attempt: _Attempt | None = None

    def write(self, producer_id: int, rows: Rows, partition: int | None = None) -> RowsWritten:
        """Writes each row exactly once, even if the same work was started before or is running elsewhere.

        Args:
            producer_id: The id from `write_ids.task_producer` or `named_producer`. No other work may use it.
            rows: Returns all rows as tables for `Producer.produce_batch`. Each call must return the rows in the same
                order, but the boundaries between the tables may differ.
            partition: The partition for all rows, or None to use keys and stripes.

        Raises:
            SchemaMismatch: Rows do not match the topic's schema. Earlier rows may have been written.
            RecordTooLarge: A row is too large. Earlier rows may have been written.
            UnknownTopicOrPartition: The topic was deleted.
            RayQueueError: The write failed. Another call with the same id continues it.
        """
        driver = self._driver
        most_written, attempts_without_progress = -1, 0
        while True:
            progress = driver.run(self._describe_producer(producer_id), self._config.delivery_timeout_ms / 1000)
            next_sequences = {number: result.next_sequence for number, result in enumerate(progress)}
            written = sum(next_sequences.values())
            attempts_without_progress = 0 if written > most_written else attempts_without_progress + 1
            most_written = max(most_written, written)
            self._attempt = attempt = _Attempt(self._target, FixedIdentity(producer_id, next_sequences))
            try:
                driver.check_usable()  # `stop` may have missed the new attempt.
                outcome = attempt.write(rows, partition)
            finally:
                attempt.close(0)
            if isinstance(outcome, int):
                return RowsWritten(outcome, sum(result.next_sequence for result in progress if result.deleted))
            can_resume = outcome.retriable or isinstance(outcome, (OutOfOrderSequence, DeliveryTimeout))
            if not can_resume or attempts_without_progress >= MAX_ATTEMPTS_WITHOUT_PROGRESS:
                raise outcome
            log.info("Resuming the write to topic %s after an error: %s", self._target.topic, outcome)
            driver.run(driver.scheduler.sleep(driver.network.backoff(attempts_without_progress)))

    async def _describe_producer(self, producer_id: int) -> list[ProducerResult]:
        """Returns the committed progress of a producer in each partition."""
        target, metadata = self._target, self._driver.metadata
        info = await metadata.topic(target.topic)
        target.check(info)

        async def send(leader: Endpoint, batch: list[PartitionQuery]) -> list[ProducerResult]:
            request = DescribeProducersRequest([ProducerQuery(q.topic_id, q.partition, producer_id) for q in batch])
            return (await metadata.network.call(leader, DESCRIBE_PRODUCERS, request)).results

        queries = [PartitionQuery(target.topic, number, None, info.topic_id) for number in range(target.partitions)]
        return await metadata.query_leaders(queries, send)

    def stop(self) -> None:
        """Makes `write` raise a `RayQueueError`, even while it waits for the cluster."""
        self._driver.close()
        if self._attempt is not None:
            self._attempt.close(0)

    def __enter__(self) -> RowWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self._driver.close()


def write_rows(target: WriteTarget, producer_id: int, rows: Rows, partition: int | None = None) -> RowsWritten:
    """Calls `RowWriter.write` on a temporary writer."""
    with RowWriter(target) as writer:
        return writer.write(producer_id, rows, partition)


class _Attempt(Producer):
    """A producer with a fixed identity that makes one pass over the rows."""

    _identity: FixedIdentity

    def __init__(self, target: WriteTarget, identity: FixedIdentity) -> None:
        self._target = target
        self._identity = identity
        self._futures: deque[BatchFuture] = deque()
        super().__init__(target.connection)

    def write(self, rows: Rows, partition: int | None) -> int | RayQueueError:
        """Returns the number of rows, or the error that ended the attempt.

        Errors of `rows` are raised instead. They can have the same types, but another attempt would not help.
        """
        target, count = self._target, 0
        try:
            topic, _ = self._call(partial(self._core.find_topic, target.topic, target.partitions - 1))
            target.check(topic.info)
        except RayQueueError as error:
            return error
        router = RowRouter(topic, target.partitions, self._identity, partition)
        for table in rows():
            try:
                count += self._send(topic, router, table)
            except RayQueueError as error:
                return error
        return next(filter(None, (future.exception() for future in self._futures)), count)

    def _send(self, topic: ProducerTopic, router: RowRouter, table: Any) -> int:
        batch = topic.convert_table(table, self._target.key_column)
        for rows, destination in router.route(batch):
            self._futures.append(self._append_table(topic.name, self._core.split_table(topic, rows, destination)))
            while self._futures and self._futures[0].done():
                self._futures.popleft().result()
        return int(batch.num_rows)
