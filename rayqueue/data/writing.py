"""Writing rows so that each is taken once, whoever writes them and however often: a task that runs again, or twice.

Three things identify a row: the producer id, which follows from the work; the partition; and the sequence number there,
which is the row's place among the task's rows for that partition. So the leader's check of sequence numbers decides
whether a row is new.

A writer first asks the leaders how many of its rows their logs have, and leaves those out. If a log turns out to have
more than that (another writer does the same work), or if the outcome of a batch is not known, the writer asks again and
goes through the rows again.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.leader_queries import Question, ask_leaders
from rayqueue.client.producer.batches import Destination
from rayqueue.client.producer.core.sequences import Identity
from rayqueue.client.producer.future import BatchFuture
from rayqueue.client.producer.pipeline import Pipeline
from rayqueue.client.producer.topics import ProducerTopic
from rayqueue.config.clients import ProducerConfig
from rayqueue.data.connection import Connection
from rayqueue.data.routing import Routing
from rayqueue.errors import (
    ConfigError,
    DeliveryTimeout,
    NotLeaderOrFollower,
    OutOfOrderSequence,
    RayQueueError,
    UnknownTopicOrPartition,
)
from rayqueue.net.blocking import BlockingClient
from rayqueue.protocol.controller import TopicInfo
from rayqueue.protocol.replica import (
    DESCRIBE_PRODUCERS,
    DescribeProducersRequest,
    ProducerQuery,
    ProducerResult,
)

log = logging.getLogger("rayqueue.data")

# Goings over the rows without the logs having come any further, before a writer gives up.
FRUITLESS_MAX = 3

Rows = Callable[[], Iterable[Any]]


class WriteTarget(NamedTuple):
    """A topic as a job that writes to it knows it from its beginning to its end. Picklable.

    Attributes:
        connection: settings of the producers: `bootstrap_servers`, `token`, ...
        topic, topic_id: its name and id (32 hex digits).
        partitions: how many there were when the job began: more would change where rows go.
        key_column: of the tables, where the topic has no schema and the keys are not in a column `key`.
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
        """The topic as it is now.

        Args:
            producer: more settings of the producers, such as {"compression.type": "zstd"}.

        Raises:
            ConfigError: a setting is none, or takes away what makes a row be taken once.
        """
        settings = {**(producer or {}), **connection}
        _config(settings)
        return cls(settings, info.name, info.topic_id.hex(), len(info.partitions), key_column)


class RowsWritten(NamedTuple):
    """What `RowWriter.write` has done.

    Attributes:
        rows: how many there are. Each was written once, and is committed.
        deleted: how many of them had been written before, to partitions which by now have none of them left.
    """

    rows: int
    deleted: int


class RowWriter:
    """Writes rows to a topic, on one thread at a time; another one may stop it.

    Args:
        target: where to.
    """

    def __init__(self, target: WriteTarget) -> None:
        self._target = target
        self._config = _config(target.connection)
        self._client = ClusterClient(self._config)
        self._attempt: _Attempt | None = None
        self._stopped = False

    def write(self, producer_id: int, rows: Rows, partition: int | None = None) -> RowsWritten:
        """Writes each row exactly once, even if the same work was begun before or is done elsewhere at the same time.

        Args:
            producer_id: identifies this work: `write_ids.task_producer` or `named_producer`. No other work may use it.
            rows: gives the rows from the first on, each time it is called: tables as `Producer.produce_batch` takes
                them. Their order has to be the same each time; where one table ends and the next begins does not
                matter.
            partition: where all rows go, in order; None: by key, and in stripes where there is none.

        Raises:
            SchemaMismatch, RecordTooLarge: rows do not fit the topic. What came before them may be written.
            UnknownTopicOrPartition: the topic is gone, or was deleted and created again.
            RayQueueError: it could not be finished. What is written stays, and a new call with the same id continues
                there.
        """
        best, fruitless = -1, 0
        while True:
            held = describe_producer(self._client, self._target, producer_id, self._config.delivery_timeout_ms / 1000)
            starts = {number: one.next_sequence for number, one in held.items()}
            deleted = sum(one.next_sequence for one in held.values() if one.deleted)
            come = sum(starts.values())
            best, fruitless = max(best, come), 0 if come > best else fruitless + 1
            try:
                with _Attempt(self._target, self._config, Identity(producer_id, starts), partition) as self._attempt:
                    if self._stopped:  # before `stop` could find it
                        self._attempt.stop()
                    return RowsWritten(self._attempt.write(rows), deleted)
            except _Unfinished as unfinished:
                error = unfinished.why
            again = error.retriable or isinstance(error, (OutOfOrderSequence, DeliveryTimeout))
            if not again or fruitless >= FRUITLESS_MAX:
                raise error
            log.info("Resuming the write to topic %s after an error: %s", self._target.topic, error)
            time.sleep(self._client.backoff(fruitless))

    def stop(self) -> None:
        """Has `write`, in whichever thread, end by a RayQueueError, also when it waits for the cluster."""
        self._stopped = True
        self._client.close()
        attempt = self._attempt
        if attempt is not None:
            attempt.stop()

    def __enter__(self) -> RowWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self._client.close()


def write_rows(target: WriteTarget, producer_id: int, rows: Rows, partition: int | None = None) -> RowsWritten:
    """See `RowWriter.write`."""
    with RowWriter(target) as writer:
        return writer.write(producer_id, rows, partition)


def describe_producer(
    client: ClusterClient, target: WriteTarget, producer_id: int, timeout_s: float
) -> dict[int, ProducerResult]:
    """By partition, how many rows of a producer it has taken, all of them committed.

    Raises:
        UnknownTopicOrPartition: the topic is gone, or another one by now.
        RayQueueError: a leader did not say so within the timeout.
    """
    _check_topic(target, client.topic(target.topic))
    questions = [Question(target.topic, number, producer_id) for number in range(target.partitions)]
    return dict(enumerate(ask_leaders(client, questions, _ask_producers, timeout_s)))


def _ask_producers(channel: BlockingClient, questions: Sequence[Question], timeout_s: float) -> list[ProducerResult]:
    queries = [ProducerQuery(q.topic_id, q.partition, q.query) for q in questions]
    request = DescribeProducersRequest(queries)
    return channel.call(DESCRIBE_PRODUCERS, request, timeout_s).results


def _check_topic(target: WriteTarget, info: TopicInfo) -> None:
    """Raises UnknownTopicOrPartition where the name belongs to another topic than the one that the job began with."""
    if info.topic_id.hex() != target.topic_id:
        raise UnknownTopicOrPartition(
            f"Topic {target.topic!r} was deleted and recreated during the write. Write the dataset again."
        )


def _config(settings: Mapping[str, Any]) -> ProducerConfig:
    config = ProducerConfig.parse(settings)
    if not config.enable_idempotence:
        raise ConfigError(
            "The write requires idempotent producers with acks=all. Remove the conflicting settings from "
            "producer_config."
        )
    if callable(config.partitioner) or config.value_serializer is not None or config.key_serializer is not None:
        raise ConfigError(
            "producer_config cannot contain a partitioner or serializer function. Use key_column or partition.by to "
            "choose partitions, and serialize the values in the dataset."
        )
    return config


class _Unfinished(Exception):
    """An attempt has ended before its rows."""

    def __init__(self, why: RayQueueError) -> None:
        super().__init__(str(why))
        self.why = why


@contextmanager
def _unfinished() -> Iterator[None]:
    try:
        yield
    except RayQueueError as error:
        raise _Unfinished(error) from error


class _Attempt:
    """One going over the rows, with a producer of its own."""

    def __init__(self, target: WriteTarget, config: ProducerConfig, identity: Identity, partition: int | None) -> None:
        self._target = target
        self._identity = identity
        self._partition = partition
        self._pipeline = Pipeline(config, identity=identity)
        self._sent: deque[BatchFuture] = deque()

    def __enter__(self) -> _Attempt:
        return self

    def __exit__(self, *error: object) -> None:
        self._pipeline.close(0)

    def stop(self) -> None:
        """Has `write` end. From any thread."""
        self._pipeline.give_up(RayQueueError("The write was stopped."))

    def write(self, rows: Rows) -> int:
        """Goes over all rows; how many there are.

        Raises:
            _Unfinished: not all of them could be written. What `rows` itself raises comes as it is: it may be of the
                same kind, and going over the rows again would not mend it.
        """
        count = 0
        with _unfinished():
            topic = self._open()
            routing = Routing(topic, self._target.partitions, self._identity, self._partition)
        for table in rows():
            with _unfinished():
                count += self._send(topic, routing, table)
        with _unfinished():
            self._take_acks(wait=True)
        return count

    def _open(self) -> ProducerTopic:
        topic, target = self._pipeline.topic(self._target.topic), self._target
        if topic.partitions < target.partitions:
            self._pipeline.refresh_topic(topic)
        if topic.partitions < target.partitions:
            raise NotLeaderOrFollower(
                f"The brokers do not have the metadata of all partitions of topic {topic.name!r} yet."
            )
        _check_topic(target, topic.info)
        return topic

    def _send(self, topic: ProducerTopic, routing: Routing, table: Any) -> int:
        batch = topic.fit(table, self._target.key_column)
        for rows, partition, partitions in routing.route(batch):
            whole = None if partition is None else Destination(partition)
            self._sent.append(self._pipeline.add_table(topic, rows, whole, partitions))
            self._take_acks()
        return batch.num_rows

    def _take_acks(self, wait: bool = False) -> None:
        while self._sent and (wait or self._sent[0].done()):
            self._sent.popleft().result()
