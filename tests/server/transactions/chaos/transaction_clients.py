"""A client of the transaction workload, which runs in its own process.

The client writes its history until its standard input closes. A producer then abandons an open transaction, a member of
the stage processes the remaining input, and a reader reads to the high watermarks.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import rayqueue
from rayqueue.client.admin.descriptions import PartitionDescription
from rayqueue.errors import (
    CommitOutcomeUnknown,
    NotLeaderOrFollower,
    ProducerFenced,
    RayQueueError,
    TransactionAbortable,
)
from rayqueue.types import OFFSET_BEGINNING, TopicPartition
from tests.chaos.features import connection
from tests.chaos.group_member import KAFKA_GROUPS, SESSION_TIMEOUT_MS
from tests.chaos.history import Recorder
from tests.chaos.kafka_clients import ClientDefect, KafkaConsumer, KafkaProducer
from tests.chaos.log_clients import (
    ERROR_BACKOFF_S,
    MAX_FILLER_BYTES,
    MAX_POLL_RECORDS,
    POLL_TIMEOUT_S,
    client_parser,
    describe_error,
    stop_on_stdin_close,
    value_of,
)
from tests.chaos.waiting import pause, wait_for
from tests.server.transactions.chaos.transaction_checker import (
    COMPACTED_TOPIC,
    EXPIRING_TOPIC,
    OUTPUT_TOPIC,
    PLAIN_TOPIC,
    TOPICS,
    TRANSACTION_TIMEOUT_S,
)

STAGE_GROUP = "stage"

MAX_TRANSACTION_RECORDS = 16
VALUES_PER_KEY = 12  # About a third of these consecutive values go to the compacted topic, where they share a key.
ABORT_PROBABILITY = 0.2
FLUSH_PROBABILITY = 0.5  # Without a flush, a transaction ends while its records are still in flight.
MEAN_REPLACEMENT_INTERVAL_S = 4.0
MAX_RACE_DELAY_S = 0.05  # A new instance needs about this time to connect and to initialize.
REWIND_INTERVAL_S = 5.0
# These are shorter than a cut or a freeze. A client therefore repeats requests whose first copies arrive later.
REQUEST_TIMEOUT_MS = 2_000
CALL_TIMEOUT_S = 4.0


class Record(NamedTuple):
    """A record to send. `source` is the value from which the stage has derived it."""

    topic: str
    partition: int
    value: str
    key: str | None = None
    source: str | None = None


class Work(NamedTuple):
    """The contents of a transaction. The last two fields are the arguments of `send_offsets_to_transaction`."""

    records: Sequence[Record]
    offsets: Sequence[TopicPartition] = ()
    group_metadata: Any = None


def repeat_while_retriable(call: Callable[[], Any]) -> Any:
    """Repeats a call for as long as it raises retriable errors, and returns its result."""
    while True:
        try:
            return call()
        except RayQueueError as error:
            if not error.retriable:
                raise
            print(f"Repeating a call after {describe_error(error)}", file=sys.stderr, flush=True)
            pause(ERROR_BACKOFF_S)


class Instance:
    """One transactional producer, which handles each error as the documentation advises.

    Attributes:
        is_usable: Whether the producer has had no fatal error.
    """

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        self.is_usable = True
        self._history = history
        self._random = random.Random(args.seed)
        settings = {
            **connection(args, kafka=args.kafka),
            "transactional.id": args.transactional_id,
            "transaction.timeout.ms": round(TRANSACTION_TIMEOUT_S * 1000),
            "request.timeout.ms": REQUEST_TIMEOUT_MS,
            "linger.ms": 2,
        }
        self._producer = KafkaProducer(settings) if args.kafka else rayqueue.Producer(settings)
        history.add("init")
        try:
            repeat_while_retriable(partial(self._producer.init_transactions, CALL_TIMEOUT_S))
        except RayQueueError as error:
            self._record_error(error)
        else:
            history.add("initialized")

    def begin(self, work: Work) -> bool:
        """Begins a transaction and writes to it. Returns whether it can still be committed."""
        self._history.add("begin")
        try:
            self._producer.begin_transaction()
        except RayQueueError as error:
            self._record_error(error)
            return False
        return self.write(work)

    def write(self, work: Work) -> bool:
        """Adds records and offsets to the open transaction. Returns whether it can still be committed."""
        try:
            for record in work.records:
                self._send(record)
            if work.offsets:
                send_offsets = self._producer.send_offsets_to_transaction
                repeat_while_retriable(partial(send_offsets, work.offsets, work.group_metadata, CALL_TIMEOUT_S))
        except RayQueueError as error:
            self._record_error(error)
            return False
        return True

    def flush(self) -> bool:
        """Waits briefly for the records in flight. Returns whether the transaction can still be committed."""
        try:
            self._producer.flush(CALL_TIMEOUT_S)
        except RayQueueError as error:
            self._record_error(error)
            return False
        return True

    def commit(self) -> bool:
        """Commits the transaction, or aborts it if the commit fails. Returns whether the commit was confirmed."""
        self._history.add("commit")
        try:
            repeat_while_retriable(partial(self._producer.commit_transaction, CALL_TIMEOUT_S))
        except RayQueueError as error:
            is_definite = isinstance(error, TransactionAbortable | ProducerFenced)
            self._history.add("commit-failed" if is_definite else "commit-unknown")
            self._record_error(error)
            self.abort()
            return False
        self._history.add("committed")
        return True

    def abort(self) -> None:
        """Aborts the transaction, unless the producer has had a fatal error."""
        if not self.is_usable:
            return
        try:
            repeat_while_retriable(partial(self._producer.abort_transaction, CALL_TIMEOUT_S))
        except RayQueueError as error:
            self._record_error(error)
        else:
            self._history.add("aborted")

    def close(self) -> None:
        self._producer.close()

    def _send(self, record: Record) -> None:
        def on_delivery(error: RayQueueError | None, metadata: Any) -> None:
            if error is None:  # A failure shows in the outcome of the transaction.
                position = {"topic": record.topic, "partition": metadata.partition, "offset": metadata.offset}
                self._history.add("ack", value=record.value, **position)

        self._history.add("send", **record._asdict())
        payload = f"{record.value} ".encode() + b"." * self._random.randrange(MAX_FILLER_BYTES)
        key = record.key and record.key.encode()
        self._producer.produce(record.topic, payload, key=key, partition=record.partition, on_delivery=on_delivery)

    def _record_error(self, error: RayQueueError) -> None:
        if isinstance(error, TransactionAbortable):
            self._history.add("abortable", error=describe_error(error.__cause__ or error))
            return
        self.is_usable = False
        if isinstance(error, ClientDefect):  # In the history, the instance looks like one that was killed.
            print(f"Replacing the producer after {describe_error(error)}", file=sys.stderr, flush=True)
            return
        is_fenced = isinstance(error, ProducerFenced | CommitOutcomeUnknown)
        self._history.add("fenced" if is_fenced else "error", error=describe_error(error))


class Writer(ABC):
    """Commits and aborts transactions under one transactional id, and regularly replaces its producer instance.

    A replacement happens in the middle of a transaction. The old instance either commits while its successor
    initializes, or it pauses and tries to commit during the first transaction of its successor.
    """

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        self._args = args
        self._history = history
        self._random = random.Random(f"{args.name} {args.seed}")
        self._value_count = 0
        self._instance_count = 0
        self._paused: Instance | None = None
        self._start_instance()

    @abstractmethod
    def _next_work(self) -> Work:
        """Returns the contents of the next transaction, which may be empty."""

    @abstractmethod
    def _rewind(self) -> None:
        """Prepares the next transaction after one whose commit was not confirmed."""

    def _next_value(self) -> str:
        self._value_count += 1
        return f"{self._args.name}-{self._value_count}"

    def _start_instance(self) -> None:
        self._instance_count += 1
        self._instance_name = f"{self._args.name}.{self._instance_count}"
        self._instance = Instance(self._args, self._history.for_process(self._instance_name))
        self._replace_at = time.monotonic() + self._random.expovariate(1 / MEAN_REPLACEMENT_INTERVAL_S)

    def _run_transaction(self) -> bool:
        """Runs the next transaction. Returns False if there was nothing to write."""
        self._ensure_usable_instance()
        work = self._next_work()
        if not work.records:
            return False
        can_commit = self._instance.begin(work)
        if can_commit and (self._paused or self._random.random() < FLUSH_PROBABILITY):
            can_commit = self._instance.flush()
        self._resume_paused_instance()
        if not can_commit or self._random.random() < ABORT_PROBABILITY:
            self._instance.abort()
        elif time.monotonic() > self._replace_at:
            self._replace_instance()
        elif self._instance.commit():
            return True
        self._ensure_usable_instance()  # The outcome of a failed instance's transaction is final only after this.
        self._rewind()
        return True

    def _ensure_usable_instance(self) -> None:
        while not self._instance.is_usable:
            self._instance.close()
            self._start_instance()

    def _replace_instance(self) -> None:
        old = self._instance
        if self._random.choice(["pause", "race"]) == "pause" and old.flush():
            self._paused = old
            self._start_instance()
            return
        with ThreadPoolExecutor(1) as executor:
            started = executor.submit(self._start_instance)
            pause(self._random.uniform(0, MAX_RACE_DELAY_S))
            old.commit()
            started.result()
        old.close()

    def _resume_paused_instance(self) -> None:
        """Lets the fenced instance commit. In half of the cases, it first writes another record."""
        zombie, self._paused = self._paused, None
        if zombie is None:
            return
        record = Record(PLAIN_TOPIC, self._random.randrange(self._args.partitions), self._next_value())
        if zombie.write(Work(self._random.choice([[], [record]]))):
            zombie.commit()
        else:
            zombie.abort()
        zombie.close()


class Producer(Writer):
    """Writes each transaction to random partitions of the plain, the compacted and the expiring topic."""

    def run(self, stop: threading.Event) -> int:
        """Writes until `stop` is set. It then ends the process with an open transaction, which must time out."""
        while not stop.is_set():
            started, count = time.monotonic(), self._value_count
            self._run_transaction()
            stop.wait(started + (self._value_count - count) / self._args.rate - time.monotonic())
        if self._instance.begin(self._next_work()):
            self._instance.flush()
        os._exit(0)  # A normal exit would abort the transaction.

    def _next_work(self) -> Work:
        return Work([self._next_record() for _ in range(self._random.randint(2, MAX_TRANSACTION_RECORDS))])

    def _next_record(self) -> Record:
        topic, value = self._random.choice([PLAIN_TOPIC, COMPACTED_TOPIC, EXPIRING_TOPIC]), self._next_value()
        if topic != COMPACTED_TOPIC:
            return Record(topic, self._random.randrange(self._args.partitions), value)
        number = self._value_count // VALUES_PER_KEY
        return Record(topic, number % self._args.partitions, value, key=f"{self._instance_name}-{number}")

    def _rewind(self) -> None:
        """Does nothing, because a producer never repeats a value."""


class StageMember(Writer):
    """Consumes the plain topic in a group. It commits one output for each input, together with the input's offset."""

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        super().__init__(args, history)
        self._settings = {
            **connection(args, kafka=args.kafka),
            "group.id": STAGE_GROUP,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "isolation.level": "read_committed",
        }
        if args.kafka:
            self._consumer = KafkaConsumer({**self._settings, **KAFKA_GROUPS["eager"]})
        else:
            self._consumer = rayqueue.Consumer({**self._settings, "session.timeout.ms": SESSION_TIMEOUT_MS})

    def run(self, stop: threading.Event) -> int:
        """Works until `stop` is set and the group has processed all input. Returns the exit status."""
        with self._consumer:
            repeat_while_retriable(partial(self._consumer.subscribe, [PLAIN_TOPIC]))
            while not stop.is_set():
                self._run_transaction()
            wait_for(
                lambda: not self._run_transaction() and self._group_is_at_end(),
                self._args.end_timeout,
                "the stage to process all input",
            )
        self._instance.close()
        return 0

    def _next_work(self) -> Work:
        messages = consume(self._consumer, self._history)
        records = [Record(OUTPUT_TOPIC, m.partition, self._next_value(), source=value_of(m.value)) for m in messages]
        next_offsets = {message.partition: message.offset + 1 for message in messages}
        offsets = [TopicPartition(PLAIN_TOPIC, partition, offset) for partition, offset in next_offsets.items()]
        return Work(records, offsets, self._consumer.consumer_group_metadata())

    def _rewind(self) -> None:
        repeat_while_retriable(self._consumer.seek_to_committed)

    def _group_is_at_end(self) -> bool:
        """Returns whether only markers and aborted records follow the group's offsets."""
        with rayqueue.AdminClient(connection(self._args)) as admin:
            ends = high_watermarks(admin, [PLAIN_TOPIC])
        with rayqueue.Consumer(self._settings) as probe:
            probe.assign(list(ends))
            return not probe.consume(1, POLL_TIMEOUT_S) and not unfinished_partitions(probe, ends)


class Reader:
    """Reads all topics with `read_committed`. It regularly reads again what compaction and retention have left."""

    def __init__(self, args: argparse.Namespace, history: Recorder) -> None:
        self._args = args
        self._history = history
        self._topics = [*TOPICS, *args.also_read]
        self._partitions: list[TopicPartition] = []
        for topic in self._topics:
            self._partitions += [TopicPartition(topic, number, OFFSET_BEGINNING) for number in range(args.partitions)]
        self._read_since_rewind: set[tuple[str, int]] = set()
        settings = {
            **connection(args, kafka=args.kafka),
            "auto.offset.reset": "earliest",
            "isolation.level": "read_committed",
        }
        if args.kafka:
            # confluent-kafka requires a group id, but this consumer neither joins the group nor commits.
            self._consumer = KafkaConsumer({**settings, "group.id": "unused", "enable.auto.commit": False})
        else:
            self._consumer = rayqueue.Consumer(settings, mapped_reads=args.mapped)

    def run(self, stop: threading.Event) -> int:
        """Reads until `stop` is set, and then to the high watermarks. Returns the exit status."""
        with self._consumer, rayqueue.AdminClient(connection(self._args)) as admin:
            repeat_while_retriable(partial(self._consumer.assign, self._partitions))
            rewind_at = time.monotonic() + REWIND_INTERVAL_S
            while not stop.is_set() and not self._args.final:
                self._read()
                if time.monotonic() > rewind_at:
                    self._rewind()
                    rewind_at = time.monotonic() + REWIND_INTERVAL_S
            self._read_to_end(admin)
        return 0

    def _read(self) -> None:
        if messages := consume(self._consumer, self._history):
            self._history.add("read", records=[(m.partition, m.offset, value_of(m.value)) for m in messages])
            self._read_since_rewind.update((message.topic, message.partition) for message in messages)

    def _rewind(self) -> None:
        """Seeks only in partitions that have been read, because librdkafka cannot seek before it has fetched."""
        for topic, partition in self._read_since_rewind:
            if topic in (COMPACTED_TOPIC, EXPIRING_TOPIC):
                self._consumer.seek(TopicPartition(topic, partition, OFFSET_BEGINNING))
        self._read_since_rewind.clear()

    def _read_to_end(self, admin: rayqueue.AdminClient) -> None:
        deadline = time.monotonic() + self._args.end_timeout
        ends = repeat_while_retriable(partial(high_watermarks, admin, self._topics))
        while unfinished := repeat_while_retriable(partial(unfinished_partitions, self._consumer, ends)):
            if time.monotonic() > deadline:
                self._history.add("blocked", error=f"Blocked: {', '.join(unfinished)}")
                return
            self._read()
        starts = repeat_while_retriable(partial(describe_partitions, admin, EXPIRING_TOPIC))
        self._history.add("done", offsets={str(one.partition): one.start_offset for one in starts})


def consume(consumer: Any, history: Recorder) -> list[Any]:
    """Returns the next messages. No fault may cause an error here."""
    try:
        return consumer.consume(MAX_POLL_RECORDS, POLL_TIMEOUT_S)
    except RayQueueError as error:
        history.add("error", error=describe_error(error))
        pause(ERROR_BACKOFF_S)
        return []


def describe_partitions(admin: rayqueue.AdminClient, topic: str) -> Sequence[PartitionDescription]:
    """Describes the partitions of a topic with their offsets.

    Raises:
        NotLeaderOrFollower: A leader did not respond.
    """
    partitions = admin.describe_topic(topic).partitions
    for partition in partitions:
        if partition.end_offset is None:
            raise NotLeaderOrFollower(f"{topic}-{partition.partition} has no offsets: {partition.error}")
    return partitions


def high_watermarks(admin: rayqueue.AdminClient, topics: Sequence[str]) -> dict[TopicPartition, Any]:
    return {TopicPartition(t, one.partition): one.end_offset for t in topics for one in describe_partitions(admin, t)}


def unfinished_partitions(consumer: Any, ends: dict[TopicPartition, int]) -> list[str]:
    """Describes the partitions in which the consumer has not reached the given offsets."""
    positions = {partition: consumer.position(partition) for partition in ends}
    return [f"{tp.topic}-{tp.partition} at {positions[tp]} of {end}" for tp, end in ends.items() if positions[tp] < end]


def main() -> int:
    client_types = {"producer": Producer, "stage": StageMember, "reader": Reader}
    parser = client_parser("tests.server.transactions.chaos.transaction_clients", __doc__)
    parser.add_argument("role", choices=[*client_types])
    parser.add_argument("--transactional-id", help="The transactional id of a producer or of a member of the stage.")
    parser.add_argument("--rate", type=float, default=80.0, help="The highest number of values to send per second.")
    parser.add_argument("--kafka", action="store_true", help="Use confluent-kafka instead of the native client.")
    parser.add_argument("--mapped", action="store_true", help="Read from memory-mapped segments.")
    parser.add_argument("--also-read", action="append", default=[], help="A further topic for a reader.")
    args = parser.parse_args()
    return client_types[args.role](args, Recorder(args.history, args.name)).run(stop_on_stdin_close())


if __name__ == "__main__":
    sys.exit(main())
