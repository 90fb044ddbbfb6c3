"""Adapters that give confluent-kafka's clients the interface of the native clients.

The workload therefore runs the same code, and writes the same history, with either kind of client.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
from collections.abc import Callable, Container, Iterator
from concurrent.futures import Future, wait
from typing import Any, NamedTuple

import confluent_kafka

from rayqueue.errors import CommitOutcomeUnknown, ProducerFenced, RayQueueError, RequestTimeout, TransactionAbortable
from rayqueue.types import TopicPartition

REQUEST_TIMEOUT_S = 5.0
HANG_MARGIN_S = 10.0
# The errors of a request to a group coordinator that is moving, starting or unreachable.
COORDINATOR_ERRORS = {
    "NOT_COORDINATOR",
    "COORDINATOR_NOT_AVAILABLE",
    "COORDINATOR_LOAD_IN_PROGRESS",
    "_TIMED_OUT",
    "_TIMED_OUT_QUEUE",
    "_TRANSPORT",
    "_WAIT_COORD",
}
FENCING_ERRORS = {"_FENCED", "PRODUCER_FENCED", "INVALID_PRODUCER_EPOCH"}

Listener = Callable[[object, list[TopicPartition]], None]


class KafkaClientError(RayQueueError):
    """An error that confluent-kafka raised or reported."""


class ClientDefect(KafkaClientError):
    """A known defect of librdkafka has made a transactional producer unusable.

    The producer can wait forever for a group coordinator that has left the cluster (librdkafka's issue 5511). It can
    also reuse the sequence numbers of a batch that it has purged during an abort.
    """


class Record(NamedTuple):
    topic: str
    partition: int
    offset: int
    value: bytes


class Watermarks(NamedTuple):
    low: int
    high: int


@contextlib.contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except confluent_kafka.KafkaException as error:
        raise KafkaClientError(str(error)) from error


@contextlib.contextmanager
def _transaction_errors(
    fenced: type[RayQueueError] = ProducerFenced, names: Container[str] = FENCING_ERRORS
) -> Iterator[None]:
    """Raises the native error that demands the same reaction as the error of a transactional call."""
    try:
        yield
    except (confluent_kafka.KafkaException, SystemError) as exception:
        # If a delivery callback runs after a fatal error, confluent-kafka raises a `SystemError` with that cause.
        cause = exception.__cause__ if isinstance(exception, SystemError) else exception
        if not isinstance(cause, confluent_kafka.KafkaException):
            raise
        error = cause.args[0]
        if error.retriable():
            raise RequestTimeout(str(error)) from exception
        if error.txn_requires_abort():
            raise TransactionAbortable(str(error)) from exception
        if error.name() == "OUT_OF_ORDER_SEQUENCE_NUMBER" and "MsgPossiblyPersisted" in error.str():
            raise ClientDefect(str(error)) from exception
        raise (fenced if error.name() in names else KafkaClientError)(str(error)) from exception


def _to_kafka(partitions: list[TopicPartition]) -> list[confluent_kafka.TopicPartition]:
    unset = confluent_kafka.OFFSET_INVALID
    return [
        confluent_kafka.TopicPartition(tp.topic, tp.partition, unset if tp.offset is None else tp.offset)
        for tp in partitions
    ]


def _from_kafka(partitions: list[confluent_kafka.TopicPartition]) -> list[TopicPartition]:
    for tp in partitions:
        if tp.error:
            raise KafkaClientError(str(tp.error))
    return [TopicPartition(tp.topic, tp.partition, tp.offset if tp.offset >= 0 else None) for tp in partitions]


def _ignore(_: object, partitions: list[TopicPartition]) -> None:
    """The default listener for rebalances."""


class KafkaProducer:
    """A confluent-kafka producer. Its delivery callbacks run only during `poll` and `flush`."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._producer = confluent_kafka.Producer(settings)
        self._is_transactional = "transactional.id" in settings

    def __enter__(self) -> KafkaProducer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._producer.purge()

    def produce(
        self,
        topic: str,
        value: bytes,
        partition: int | None,
        on_delivery: Callable[[Any, Any], None],
        key: bytes | None = None,
    ) -> None:
        def report(error: confluent_kafka.KafkaError | None, message: Any) -> None:
            if error is None:
                on_delivery(None, Record(topic, message.partition(), message.offset(), value))
            else:
                on_delivery(KafkaClientError(str(error)), None)

        try:
            with _translated_errors():
                self._producer.produce(topic, value, key, -1 if partition is None else partition, on_delivery=report)
        except KafkaClientError as error:
            if self._is_transactional:  # The abort reports the cause if that is fatal.
                raise TransactionAbortable(str(error)) from error
            raise

    def poll(self, timeout: float) -> int:
        return self._producer.poll(timeout)

    def flush(self, timeout: float) -> int:
        with _transaction_errors():
            return self._producer.flush(timeout)

    def init_transactions(self, timeout: float) -> None:
        with _transaction_errors():
            self._producer.init_transactions(timeout)

    def begin_transaction(self) -> None:
        with _transaction_errors():
            self._producer.begin_transaction()

    def send_offsets_to_transaction(self, offsets: list[TopicPartition], group_metadata: Any, timeout: float) -> None:
        """Sends the offsets from another thread, because the call may never return."""
        result: Future[None] = Future()

        def send() -> None:
            try:
                with _transaction_errors():
                    self._producer.send_offsets_to_transaction(_to_kafka(offsets), group_metadata, timeout)
            except Exception as error:
                result.set_exception(error)
            else:
                result.set_result(None)

        threading.Thread(target=send, daemon=True).start()
        if not wait([result], timeout + HANG_MARGIN_S).done:
            raise ClientDefect(f"send_offsets_to_transaction() has ignored its timeout of {timeout:g} s.")
        result.result()

    def commit_transaction(self, timeout: float) -> None:
        """Commits. If the producer is fenced, an earlier attempt of librdkafka may still have succeeded."""
        with _transaction_errors(fenced=CommitOutcomeUnknown):
            self._producer.commit_transaction(timeout)

    def abort_transaction(self, timeout: float) -> None:
        """Aborts. As with Kafka, the error is fatal if the transaction has timed out before the coordinator knew it."""
        with _transaction_errors(names={*FENCING_ERRORS, "INVALID_TXN_STATE"}):
            self._producer.abort_transaction(timeout)


class KafkaConsumer:
    """A confluent-kafka consumer."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._consumer = confluent_kafka.Consumer(settings)
        self._buffered: list[Record] = []
        self._subscribe: Callable[[], None] = lambda: None

    def __enter__(self) -> KafkaConsumer:
        return self

    def __exit__(self, *_: object) -> None:
        self._consumer.close()

    def assign(self, partitions: list[TopicPartition]) -> None:
        self._buffered = []
        self._consumer.assign(_to_kafka(partitions))

    def subscribe(
        self,
        topics: list[str],
        on_assign: Listener = _ignore,
        on_revoke: Listener = _ignore,
        on_lost: Listener = _ignore,
    ) -> None:
        def adapt(listener: Listener) -> Callable[[object, list[Any]], None]:
            def callback(_: object, partitions: list[Any]) -> None:
                # `consume` must not return records of a partition after the member has given it up.
                changed = {tp.partition for tp in partitions}
                self._buffered = [record for record in self._buffered if record.partition not in changed]
                listener(self, _from_kafka(partitions))

            return callback

        listeners = {"on_assign": adapt(on_assign), "on_revoke": adapt(on_revoke), "on_lost": adapt(on_lost)}
        self._subscribe = functools.partial(self._consumer.subscribe, topics, **listeners)
        self._subscribe()

    def consume(self, count: int, timeout: float) -> list[Record]:
        """Polls one record at a time, because librdkafka's batch call can return records across a rebalance."""
        while len(self._buffered) < count:
            with _translated_errors():
                message = self._consumer.poll(0 if self._buffered else timeout)
            if message is None:
                break
            if message.error():
                self._handle_error(message.error())
                break
            self._buffered.append(Record(message.topic(), message.partition(), message.offset(), message.value()))
        records, self._buffered = self._buffered, []
        return records

    def _handle_error(self, error: confluent_kafka.KafkaError) -> None:
        """Raises the error, unless the coordinator failed while the member fetched the offsets of a new assignment.

        librdkafka does not retry that request with any broker. It leaves the partitions idle until they are assigned
        again, so the application has to rejoin the group.
        """
        if error.name() not in COORDINATOR_ERRORS or not error.str().startswith("Failed to fetch committed offset"):
            raise KafkaClientError(str(error))
        print(f"Rejoining the group after {error}", file=sys.stderr, flush=True)
        self._consumer.unsubscribe()
        self._subscribe()

    def commit(self, offsets: list[TopicPartition]) -> None:
        with _translated_errors():
            _from_kafka(self._consumer.commit(offsets=_to_kafka(offsets), asynchronous=False))

    def committed(self, partitions: list[TopicPartition]) -> list[TopicPartition]:
        with _translated_errors():
            return _from_kafka(self._consumer.committed(_to_kafka(partitions), REQUEST_TIMEOUT_S))

    def consumer_group_metadata(self) -> Any:
        return self._consumer.consumer_group_metadata()

    def position(self, partition: TopicPartition) -> int:
        """Returns the offset after the last record that the consumer has returned or skipped, or 0 if there is none."""
        return _from_kafka(self._consumer.position(_to_kafka([partition])))[0].offset or 0

    def seek(self, partition: TopicPartition) -> None:
        with _translated_errors():
            self._consumer.seek(*_to_kafka([partition]))

    def seek_to_committed(self) -> None:
        """Seeks back to the group's offsets in the partitions that the consumer has read.

        Raises:
            RequestTimeout: The offsets are not available yet.
        """
        read = [partition for partition in _from_kafka(self._consumer.assignment()) if self.position(partition)]
        try:
            committed = self.committed(read) if read else []
        except KafkaClientError as error:
            raise RequestTimeout(str(error)) from error
        for partition in committed:
            self.seek(TopicPartition(partition.topic, partition.partition, partition.offset or 0))

    def get_watermark_offsets(self, partition: TopicPartition) -> Watermarks:
        with _translated_errors():
            return Watermarks(*self._consumer.get_watermark_offsets(*_to_kafka([partition]), REQUEST_TIMEOUT_S))
