"""A topic used as a queue, compared with `ray.util.queue`.

One process puts an item, waits for the acknowledgement, gets the item, and then continues with the next one.
`ray.util.queue` keeps its items in an actor's memory, and rayqueue writes them to its log.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from typing import Any

from ray.util.queue import Queue
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import RAYQUEUE
from benchmarks.workloads.base import VALUE_SIZE, Workload
from rayqueue.cli.perf.clients import RayqueueReader
from rayqueue.cli.perf.payload import random_values

ITEM_RATE = Metric("awaited_items", "Awaited items", "items/s", higher_is_better=True)

ROUND_S = 1.0
_PEER = "ray.util.queue"
_TIMEOUT_S = 30.0


def _items_per_second(round_trip: Callable[[bytes], bytes | None], seconds: float) -> float:
    items = itertools.cycle(random_values(1000, VALUE_SIZE))
    round_trip(next(items))  # Opens the connections.
    count = 0
    started = time.perf_counter()
    while time.perf_counter() - started < seconds:
        item = next(items)
        if round_trip(item) != item:
            raise AssertionError("The item that was received is not the item that was sent.")
        count += 1
    return count / (time.perf_counter() - started)


def _through_topic(connection: dict[str, Any], topic: str, seconds: float) -> float:
    def round_trip(item: bytes) -> bytes | None:
        producer.produce(topic, item).result(_TIMEOUT_S)
        return reader.read(_TIMEOUT_S)

    with rayqueue.Producer(**connection) as producer, RayqueueReader(topic, connection) as reader:
        return _items_per_second(round_trip, seconds)


def _through_ray_queue(queue: Queue, seconds: float) -> float:
    def round_trip(item: bytes) -> bytes | None:
        queue.put(item)
        return queue.get()

    return _items_per_second(round_trip, seconds)


def run(session: Session) -> dict[Metric, Figure]:
    system = session.rayqueue(brokers=1)
    seconds = session.scaled(ROUND_S)
    with system.topic() as topic:
        server = system.leader_node(topic)
        worker = session.worker(session.node_apart_from(server))
        placement = NodeAffinitySchedulingStrategy(server.id, soft=False)
        queue = Queue(actor_options={"num_cpus": 0, "scheduling_strategy": placement})

        def through_topic() -> float:
            session.prepare_page_cache(10_000_000)
            return worker.run(_through_topic, system.connection, topic, seconds)

        try:
            rates = session.alternate(
                {RAYQUEUE: through_topic, _PEER: lambda: worker.run(_through_ray_queue, queue, seconds)}
            )
        finally:
            queue.shutdown(force=True)
    return {ITEM_RATE: Figure(rates[RAYQUEUE], _PEER, rates[_PEER])}


WORKLOAD = Workload("ray-queue", [ITEM_RATE], run)
