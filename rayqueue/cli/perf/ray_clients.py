"""The clients of `rayqueue perf cluster`, which are Ray actors."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from functools import partial
from typing import Any

import pyarrow.compute as pc
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from rayqueue.cli.perf.clients import RayqueueReader, RayqueueWriter
from rayqueue.cli.perf.latency import receive_latencies, send_at_rate, use_precise_timers
from rayqueue.cli.perf.payload import random_table
from rayqueue.cli.perf.throughput import READ_TIMEOUT_S, Transfer, produce_records, produce_tables, value_pool
from rayqueue.common.util.error_text import last_line
from rayqueue.common.util.interrupts import deferred_interrupts
from rayqueue.consumer import Consumer
from rayqueue.errors import RayQueueError
from rayqueue.server.controller.planner import RayNode
from rayqueue.types import TopicPartition

_MESSAGES_PER_CALL = 10_000
_EXIT_TIMEOUT_S = 10.0


class PerfClient:
    """The actor of one client. It runs one load at a time.

    Args:
        connection: The settings with which a producer or a consumer connects.
        size: Size of a value in bytes.
        table_rows: Number of records in a table.
        seconds: The duration of `write` and of `read`.
    """

    def __init__(self, connection: Mapping[str, Any], size: int, table_rows: int, seconds: float) -> None:
        self._connection = connection
        self._consumer_settings = {**connection, "mapped.reads": False}
        self._size = size
        self._seconds = seconds
        self._table = random_table(table_rows, size)
        self._values = value_pool(size)
        self._timed_writer: RayqueueWriter
        self._timed_reader: RayqueueReader

    def start(self) -> None:
        """Prepares the process. The caller waits for this call to know that the actor has been placed."""
        use_precise_timers()

    def write(
        self, topic: str, settings: Mapping[str, Any], uses_tables: bool, partitions: int, max_records: int
    ) -> Transfer:
        """Writes as fast as possible until the time is over or `max_records` would be exceeded.

        It writes in rounds, each of which gives all partitions the same number of records. Their size doubles until
        the rest of the time is filled. A single loop would fill the producer's buffer at once, which a slow link takes
        minutes to deliver.
        """
        unit = partitions * (self._table.num_rows if uses_tables else 1)
        with RayqueueWriter(topic, {**self._connection, **settings}) as writer:
            if uses_tables:
                write = partial(produce_tables, writer, self._table)
            else:
                write = partial(produce_records, writer, self._values)
            started_s = time.perf_counter()
            sent = 0
            count = min(unit, max_records)
            while count > 0:
                sent += write(count).records
                elapsed_s = time.perf_counter() - started_s
                records_in_remaining_time = int(sent / elapsed_s * (self._seconds - elapsed_s))
                count = min(sent, max_records - sent, records_in_remaining_time) // unit * unit
        return Transfer(sent, sent * self._size, elapsed_s)

    def read(self, topic: str, uses_tables: bool, ends: Mapping[int, int]) -> tuple[Transfer, dict[int, int]]:
        """Reads and verifies the records of `write`, and returns the total and the records from each partition.

        `ends` has the end offset of each partition to read. A partition starts over at its end, so that a fast broker
        stays busy while a slow one delivers its records.

        Raises:
            RayQueueError: A value is not one that was written, or a record was skipped or repeated.
            TimeoutError: No record arrived for `READ_TIMEOUT_S` seconds.
        """
        known_values = set(self._values)

        def read_messages() -> tuple[int, bool]:
            values = [message.value for message in consumer.consume(_MESSAGES_PER_CALL, READ_TIMEOUT_S)]
            return len(values), known_values.issuperset(values)

        def read_table() -> tuple[int, bool]:
            values = consumer.consume_arrow(timeout=READ_TIMEOUT_S)["value"]
            return len(values), pc.all(pc.is_in(values, self._table["value"]), min_count=0).as_py()

        received = 0
        finished = dict.fromkeys(ends, 0)  # The records of the complete passes over each partition.
        with Consumer(self._consumer_settings) as consumer:
            consumer.assign([TopicPartition(topic, partition, 0) for partition in ends])
            started_s = time.perf_counter()
            while (elapsed_s := time.perf_counter() - started_s) < self._seconds:
                count, are_values_known = read_table() if uses_tables else read_messages()
                if count == 0:
                    raise TimeoutError(f"It received {received:,} records, and then none for {READ_TIMEOUT_S:g} s.")
                if not are_values_known:
                    raise RayQueueError(f"Topic {topic!r} has returned a value that was not written.")
                received += count
                for partition, end in ends.items():
                    if consumer.position((topic, partition)) == end:
                        finished[partition] += end
                        consumer.seek((topic, partition), 0)
            offsets = {partition: finished[partition] + consumer.position((topic, partition)) for partition in ends}
        if sum(offsets.values()) != received:
            raise RayQueueError(
                f"Topic {topic!r} has returned {received:,} records for {sum(offsets.values()):,} offsets."
            )
        return Transfer(received, received * self._size, elapsed_s), offsets

    # Two clients on one machine measure the latency. Their producer and their consumer end with the actors.

    def connect_sender(self, topic: str, settings: Mapping[str, Any], partitions: int) -> None:
        """Opens the connections for `send_timed`, by writing an empty record to each partition."""
        self._timed_writer = RayqueueWriter(topic, {**self._connection, **settings})
        self._timed_writer.send_values([b""] * partitions)
        self._timed_writer.flush()

    def connect_receiver(self, topic: str, partitions: int) -> None:
        """Opens the connections for `receive_timed`, by reading the records of `connect_sender`."""
        self._timed_reader = RayqueueReader(topic, self._consumer_settings)
        self._timed_reader.rewind()
        receive_latencies(self._timed_reader, partitions)

    def send_timed(self, records: int, rate: float) -> Transfer:
        return send_at_rate(self._timed_writer, records, rate, self._size)

    def receive_timed(self, records: int, rate: float) -> Sequence[int]:
        """Returns the latencies of the records of `send_timed` in nanoseconds."""
        return receive_latencies(self._timed_reader, records, READ_TIMEOUT_S + 1 / rate)


class RayClients:
    """A `PerfClient` with the given arguments on each of the nodes. A node can occur several times.

    The actors reserve no CPU, so they neither wait for other work nor make the autoscaler add nodes. They end with the
    process that has created them.

    Attributes:
        actors: The handles in the order of the nodes. A client's number is its index.
    """

    def __init__(self, nodes: Sequence[RayNode], *arguments: Any) -> None:
        actor_class: Any = ray.remote(num_cpus=0)(PerfClient)
        strategies = [NodeAffinitySchedulingStrategy(node.node_id, soft=False) for node in nodes]
        self.actors = [actor_class.options(scheduling_strategy=one).remote(*arguments) for one in strategies]
        self._nodes = nodes
        self._calls: dict[int, Future[Any]] = {}

    def results(self, calls: Mapping[int, Any], timeout_s: float, action: str) -> list[Any]:
        """Waits for calls of the actors, and returns their results in the same order.

        Args:
            calls: Ray's reference to each result, by the client's number.
            timeout_s: The time within which all calls must end.
            action: A verb for the message of an error, such as "write".

        Raises:
            RayQueueError: A client could not be placed, has died, has raised an error or has not responded in time.
        """
        self._calls = {client: reference.future() for client, reference in calls.items()}
        wait(self._calls.values(), timeout_s, FIRST_EXCEPTION)
        # The other calls are still running after a failure, so they are not its cause.
        for client, call in sorted(self._calls.items(), key=lambda item: not item[1].done()):
            error = call.exception() if call.done() else TimeoutError(f"It has not responded for {timeout_s:g} s.")
            if error is None:
                continue
            failure = f"Client {client} on node {self._nodes[client].address} failed to {action}."
            if isinstance(error, ray.exceptions.RayTaskError):
                raise RayQueueError(f"{failure} {error.cause}")
            cause = last_line(error).rstrip(".")
            raise RayQueueError(f"{failure} {cause}. Check that the node is alive and has this release.")
        return [call.result() for call in self._calls.values()]

    def close(self) -> None:
        """Kills the actors, and waits for their calls to end. A producer could otherwise create its topic again."""
        with deferred_interrupts():
            for actor in self.actors:
                ray.kill(actor)
            wait(self._calls.values(), _EXIT_TIMEOUT_S)
