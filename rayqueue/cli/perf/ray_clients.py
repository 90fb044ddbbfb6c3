"""The clients of `rayqueue perf cluster`, which are Ray actors, and the loads that run in them."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from functools import partial
from typing import Any, TypeVar

import pyarrow.compute as pc
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from rayqueue._internal.error_text import last_line
from rayqueue.cli.perf.clients import RayqueueReader, RayqueueWriter
from rayqueue.cli.perf.latency import receive_latencies, send_at_rate
from rayqueue.cli.perf.payload import random_table
from rayqueue.cli.perf.throughput import READ_TIMEOUT_S, Transfer, produce_records, produce_tables, value_pool
from rayqueue.consumer import Consumer
from rayqueue.errors import RayQueueError
from rayqueue.server.controller.planner import RayNode
from rayqueue.types import TopicPartition

T = TypeVar("T")
Settings = Mapping[str, Any]

_MESSAGES_PER_CALL = 10_000
_EXIT_TIMEOUT_S = 10.0


class PerfClient:
    """The actor of one client. It runs one load at a time."""

    def run(self, load: Callable[[], T]) -> T:
        return load()


class RayClients:
    """One actor on each of the given nodes, in their order. A node can occur several times.

    The actors reserve no CPU, so they neither wait for other work nor make the autoscaler add nodes. They end with the
    process that has created them.
    """

    def __init__(self, nodes: Sequence[RayNode]) -> None:
        actor_class: Any = ray.remote(num_cpus=0)(PerfClient)
        strategies = [NodeAffinitySchedulingStrategy(node.node_id, soft=False) for node in nodes]
        self._nodes = nodes
        self._actors = [actor_class.options(scheduling_strategy=strategy).remote() for strategy in strategies]
        self._calls: dict[int, Future[Any]] = {}

    def run(self, loads: Mapping[int, Callable[[], T]], timeout_s: float, action: str) -> list[T]:
        """Runs loads at the same time, and returns their results in the same order.

        Args:
            loads: The load of each client that takes part, by the client's number.
            timeout_s: The time within which all loads must end.
            action: A verb for the message of an error, such as "write".

        Raises:
            RayQueueError: A client could not be placed, has died, has raised an error or has not responded in time.
        """
        self._calls = {number: self._actors[number].run.remote(load).future() for number, load in loads.items()}
        wait(self._calls.values(), timeout_s, FIRST_EXCEPTION)
        # The other calls are still running after a failure, so they are not its cause.
        for number, call in sorted(self._calls.items(), key=lambda item: not item[1].done()):
            error = call.exception() if call.done() else TimeoutError(f"It has not responded for {timeout_s:g} s.")
            if error is not None:
                cause = last_line(getattr(error, "cause", None) or error)
                raise RayQueueError(
                    f"Client {number} on node {self._nodes[number].address} failed to {action}: {cause} Check "
                    "'rayqueue status', and that the node is alive and has this release of rayqueue."
                )
        return [call.result() for call in self._calls.values()]

    def close(self) -> None:
        """Kills the actors, and waits for their loads to end. A producer could otherwise create its topic again."""
        for actor in self._actors:
            ray.kill(actor)
        wait(self._calls.values(), _EXIT_TIMEOUT_S)


def write_for(
    seconds: float, topic: str, settings: Settings, size: int, table_rows: int | None, unit: int, max_records: int
) -> Transfer:
    """Writes as fast as possible for about `seconds`, and waits for all acknowledgements.

    It writes in rounds, whose size doubles until the rest of the time is filled. A single loop would fill the
    producer's buffer at once, which a slow link takes minutes to deliver.

    Args:
        seconds: The intended duration.
        topic: The topic to write to.
        settings: Producer settings.
        size: Size of a value in bytes.
        table_rows: Number of records in a table, or None to call `produce` for each record.
        unit: The size of the first round in records. Every round is a multiple of it.
        max_records: The number of records at which the load ends early.
    """
    with RayqueueWriter(topic, settings) as writer:
        if table_rows is None:
            write = partial(produce_records, writer, value_pool(size))
        else:
            write = partial(produce_tables, writer, random_table(table_rows, size))
        started_s = time.perf_counter()
        sent = 0
        count = min(unit, max_records)
        while count > 0:
            sent += write(count).records
            elapsed_s = time.perf_counter() - started_s
            records_in_remaining_time = int(sent / elapsed_s * (seconds - elapsed_s))
            count = min(sent, max_records - sent, records_in_remaining_time) // unit * unit
    return Transfer(sent, sent * size, elapsed_s)


def read_for(
    seconds: float, topic: str, settings: Settings, size: int, table_rows: int | None, ends: Mapping[int, int]
) -> tuple[Transfer, dict[int, int]]:
    """Reads and verifies the records of `write_for`, and returns the total and the records from each partition.

    A partition starts over at its end, so that a fast broker stays busy while a slow one delivers its records. `ends`
    has the end offset of each partition to read. The other arguments are those of `write_for`.

    Raises:
        RayQueueError: A value is not one that was written, or a record was skipped or repeated.
        TimeoutError: No record arrived for `READ_TIMEOUT_S` seconds.
    """

    def read_messages() -> tuple[int, bool]:
        values = [message.value for message in consumer.consume(_MESSAGES_PER_CALL, READ_TIMEOUT_S)]
        return len(values), written.issuperset(values)

    def read_table() -> tuple[int, bool]:
        values = consumer.consume_arrow(timeout=READ_TIMEOUT_S)["value"]
        return len(values), pc.all(pc.is_in(values, written), min_count=0).as_py()

    written = set(value_pool(size)) if table_rows is None else random_table(table_rows, size)["value"].chunk(0)
    read = read_messages if table_rows is None else read_table
    received = 0
    finished = dict.fromkeys(ends, 0)  # The records of the complete passes over each partition.
    with Consumer({**settings, "mapped.reads": False}) as consumer:
        consumer.assign([TopicPartition(topic, partition, 0) for partition in ends])
        started_s = time.perf_counter()
        while (elapsed_s := time.perf_counter() - started_s) < seconds:
            count, are_values_known = read()
            if count == 0:
                raise TimeoutError(f"It received {received:,} records, and then none for {READ_TIMEOUT_S:g} s.")
            if not are_values_known:
                raise RayQueueError(f"Topic {topic!r} has returned a value that was not written.")
            received += count
            for partition, end in ends.items():
                if consumer.position((topic, partition)) == end:
                    finished[partition] += end
                    consumer.seek((topic, partition), 0)
        by_partition = {partition: finished[partition] + consumer.position((topic, partition)) for partition in ends}
    if sum(by_partition.values()) != received:
        raise RayQueueError(
            f"Topic {topic!r} has returned {received:,} records for {sum(by_partition.values()):,} offsets."
        )
    return Transfer(received, received * size, elapsed_s), by_partition


def send_timed(topic: str, settings: Settings, records: int, rate: float, size: int) -> Transfer:
    """Runs `latency.send_at_rate` with a new producer."""
    with RayqueueWriter(topic, settings) as writer:
        return send_at_rate(writer, records, rate, size)


def receive_timed(topic: str, settings: Settings, records: int, rate: float) -> Sequence[int]:
    """Returns the latencies of the records of `send_timed` in nanoseconds. Both must run on the same machine."""
    with RayqueueReader(topic, {**settings, "mapped.reads": False}) as reader:
        reader.rewind()
        return receive_latencies(reader, records, READ_TIMEOUT_S + 1 / rate)
