"""Helpers for the acceptance suite. Like the tests, they use only the public API."""

from __future__ import annotations

import logging
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pyarrow as pa

from rayqueue import AdminClient, Consumer, Message, Producer
from rayqueue.errors import RayQueueError
from rayqueue.testing import wait_until

# The limit for anything that is expected to happen. It is generous because tests share the machine with other work.
TIMEOUT = 30.0
INDEX_BYTES_PER_BATCH = 96  # The guide to operations has this figure.


def unique_name(prefix: str) -> str:
    return f"{prefix}-{uuid.uuid4().hex[:8]}"


def discard(producer: Producer) -> None:
    """Closes a producer at once. A test that causes failures need not inspect each of them."""
    with suppress(RayQueueError):
        producer.close(0)


class Env:
    """A running cluster, in this process or on Ray, and the clients of one test. `close` closes the clients."""

    def __init__(self, cluster: Any) -> None:
        self.cluster = cluster
        self.servers = cluster.bootstrap_servers
        self._clients = ExitStack()
        self._default_producer: Producer | None = None
        self.admin = self._clients.enter_context(AdminClient(bootstrap_servers=self.servers))

    def close(self) -> None:
        self._clients.close()

    def topic(self, partitions: int = 1, prefix: str = "t", **options: Any) -> str:
        """Creates a topic with a unique name. By default it has a replica on each of up to three brokers."""
        name = unique_name(prefix)
        self.admin.create_topic(name, partitions=partitions, **options)
        return name

    def producer(self, **settings: Any) -> Producer:
        producer = Producer(bootstrap_servers=self.servers, **settings)
        self._clients.callback(discard, producer)
        return producer

    def consumer(self, *topics: Any, **settings: Any) -> Consumer:
        consumer = Consumer(*topics, bootstrap_servers=self.servers, **settings)
        self._clients.callback(consumer.close)
        return consumer

    @property
    def default_producer(self) -> Producer:
        if self._default_producer is None:
            self._default_producer = self.producer()
        return self._default_producer

    def fill(self, topic: str, count: int, partition: int = 0, start: int = 0, size: int = 0, **options: Any) -> None:
        """Writes records whose values are the numbers from `start` on, padded to `size` bytes."""
        producer = self.default_producer
        futures = [
            producer.produce(topic, (b"%d" % number).ljust(size, b"."), partition=partition, **options)
            for number in range(start, start + count)
        ]
        producer.flush(TIMEOUT)
        for future in futures:
            future.result(TIMEOUT)

    def fill_batches(self, topic: str, count: int, start: int = 0, **options: Any) -> None:
        """Like `fill`, but writes each record in a batch of its own."""
        for number in range(start, start + count):
            self.fill(topic, 1, start=number, **options)

    def write_table(self, topic: str, table: pa.Table, **options: Any) -> None:
        self.default_producer.produce_batch(topic, table, **options).result(TIMEOUT)

    def read(self, topic: str, **settings: Any) -> list[Message]:
        """Reads a topic from its beginning to its current end."""
        with self.consumer(topic, stop_at="latest", **settings) as consumer:
            return list(consumer)

    def read_numbers(self, topic: str, **settings: Any) -> list[int]:
        return numbers(self.read(topic, **settings))

    def partition(self, topic: str, number: int = 0) -> Any:
        """Returns the current `PartitionDescription`."""
        return self.admin.describe_topic(topic).partitions[number]

    def disk_averages(self, topic: str) -> tuple[float | None, float | None]:
        """Returns the rows per batch and the bytes per record."""
        described = self.admin.describe_topic(topic)
        return described.rows_per_batch, described.bytes_per_record

    def leader(self, topic: str) -> int:
        """Waits until partition 0 has a leader that responds, and returns its broker id."""

        def online() -> Any:
            partition = self.partition(topic)
            return partition if partition.end_offset is not None else None

        return wait_until(online, TIMEOUT, f"a leader of {topic}").leader

    def followers(self, topic: str) -> list[int]:
        leader = self.leader(topic)
        return [broker for broker in self.partition(topic).replicas if broker != leader]

    def wait_for_isr(self, topic: str, brokers: Any = (0, 1, 2)) -> None:
        """Waits until exactly these brokers are in sync for every partition of the topic."""
        wait_until(
            lambda: all(set(p.isr) == set(brokers) for p in self.admin.describe_topic(topic).partitions),
            TIMEOUT,
            f"the ISR of {topic} to become {sorted(brokers)}",
        )

    def move_leader(self, topic: str, broker: int) -> None:
        """Makes a replica of partition 0 the leader, so that a test can read that replica's copy of the log."""
        replicas = self.partition(topic).replicas
        self.wait_for_isr(topic, replicas)
        self.admin.reassign_partitions({(topic, 0): [broker, *(other for other in replicas if other != broker)]})

        def elected() -> bool:
            self.admin.elect_leaders()
            return self.leader(topic) == broker

        wait_until(elected, TIMEOUT, f"broker {broker} to lead {topic}")

    def restart_replica(self, broker: int) -> None:
        self.cluster.stop_replica(broker)
        self.cluster.start_replica(broker)

    def stored_bytes(self, broker: int, topic: str, partition: int = 0) -> bytes:
        """Returns the plain bytes of a replica's data files."""
        paths = (str(path).removesuffix(".zst") for path in self.cluster.segment_files(broker, topic, partition))

        def read(path: str) -> bytes:
            try:
                return Path(path).read_bytes()
            except FileNotFoundError:
                return pa.input_stream(path + ".zst").read()

        return b"".join(map(read, paths))


def numbers(messages: list[Message]) -> list[int]:
    """Returns the numbers that `Env.fill` wrote into these records."""
    return [int(message.value.rstrip(b".")) for message in messages]


def logged_warnings(caplog: Any) -> list[logging.LogRecord]:
    """Returns the warnings that the data connectors have logged in this process."""
    names = ("rayqueue.data", "rayqueue.stream")
    return [record for record in caplog.records if record.name in names and record.levelno == logging.WARNING]


def take(consumer: Consumer, count: int) -> list[Message]:
    """Consumes exactly `count` records."""
    messages: list[Message] = []
    while len(messages) < count:
        received = consumer.consume(count - len(messages), timeout=TIMEOUT)
        assert received, f"Received only {len(messages)} of {count} records."
        messages += received
    return messages


class Traffic:
    """Counts the records that `continuous_traffic` has written and read so far."""

    def __init__(self) -> None:
        self.acknowledged = 0
        self.consumed: list[int] = []
        self.tasks: list[Any] = []

    def wait_for_progress(self, records: int = 20) -> None:
        """Waits until that many more records have been acknowledged and consumed."""
        target = self.acknowledged + records
        self.wait_until(lambda: min(self.acknowledged, len(self.consumed)) >= target)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        def check() -> bool:
            for task in self.tasks:
                if task.done():
                    task.result()
            return condition()

        wait_until(check, TIMEOUT, "the producer and the consumer to make progress")


@contextmanager
def continuous_traffic(env: Env, topic: str, timeout: float = TIMEOUT) -> Iterator[Traffic]:
    """Produces to and consumes from a one-partition topic in the background.

    At the end of the block, it checks that no client saw an error and that every acknowledged record was consumed
    exactly once and in order. `timeout` is the longest wait for an acknowledgement, in seconds.
    """
    traffic, stop_producing, stop_consuming = Traffic(), threading.Event(), threading.Event()
    producer, consumer = env.producer(), env.consumer(topic)

    def produce() -> None:
        while not stop_producing.wait(0.002):
            producer.produce(topic, b"%d" % traffic.acknowledged).result(timeout)
            traffic.acknowledged += 1

    def consume() -> None:
        while not stop_consuming.is_set():
            traffic.consumed += numbers(consumer.consume(100, timeout=0.05))

    with ThreadPoolExecutor(2) as pool:
        traffic.tasks = producing, consuming = [pool.submit(produce), pool.submit(consume)]
        try:
            traffic.wait_for_progress()
            yield traffic
            traffic.wait_for_progress()
            stop_producing.set()
            producing.result()
            traffic.wait_until(lambda: len(traffic.consumed) >= traffic.acknowledged)
        finally:
            stop_producing.set()
            stop_consuming.set()
    consuming.result()
    assert traffic.consumed == list(range(traffic.acknowledged))
    assert env.read_numbers(topic) == traffic.consumed
