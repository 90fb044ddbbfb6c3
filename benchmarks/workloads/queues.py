"""`rayqueue.Queue`, compared with `ray.util.queue`.

`ray.util.queue` keeps its items in an actor's memory. rayqueue writes each item to its log, and stores the removal of
the item before `get` returns. Both queues are on the same node, and the same code uses both of them.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import random
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import ray.util.queue
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

import rayqueue
from benchmarks.metrics import Figure, Metric
from benchmarks.nodes import Node
from benchmarks.session import Session
from benchmarks.systems.base import RAYQUEUE
from benchmarks.workloads.base import Workload
from rayqueue.cli.perf.payload import random_values

ITEM_RATE = Metric("queue_items", "`Queue`, put and get of 1 KB", "items/s", higher_is_better=True)
BATCH_RATE = Metric("queue_batches", "`Queue`, put and get of 1 KB, 100 at a time", "items/s", higher_is_better=True)
DELAYED_RATE = Metric(
    "queue_delayed",
    "`Queue`, put and get of 1 KB with 100,000 delayed items present",
    "items/s",
    higher_is_better=True,
)
MEAN_WAIT = Metric("queue_wait", "`Queue`, mean wait for uneven tasks at 70% load", "ms")

ITEM_BYTES = 1024
BATCH_ITEMS = 100
RATE_ROUND_S = 1.5

DELAYED_ITEMS = 100_000
DELAY_S = 3600.0
DELAYING_THREADS = 8
DELAYED_ROUND_S = 4.0  # A round includes the leader's periodic cleanup.

WORKERS = 8
LOAD = 0.7
# One task in twenty is slow. The slow tasks make up about three quarters of the work.
FAST_TASK_S, SLOW_TASK_S, SLOW_FRACTION = 0.02, 1.0, 0.05
WAIT_ROUND_S = 10.0

_PEER = "ray.util.queue"
_WITHOUT_DELAYS = "without them"

AnyQueue = rayqueue.Queue | ray.util.queue.Queue


class _Task(NamedTuple):
    """A task that is due at a wall-clock time, and keeps its worker busy for a duration. Both are in seconds."""

    due_s: float
    duration_s: float


@contextlib.contextmanager
def _queues(session: Session) -> Iterator[tuple[dict[str, AnyQueue], Node]]:
    """Yields a queue of each kind by the name of its system, and the node on which the clients should run."""
    system = session.rayqueue(brokers=1)
    with contextlib.ExitStack() as stack:
        ours = rayqueue.Queue(**system.connection)
        stack.callback(ours.shutdown)
        server = system.leader_node(ours.name)
        placement = NodeAffinitySchedulingStrategy(server.id, soft=False)
        theirs = ray.util.queue.Queue(actor_options={"num_cpus": 0, "scheduling_strategy": placement})
        stack.callback(theirs.shutdown, force=True)
        yield {RAYQUEUE: ours, _PEER: theirs}, session.node_apart_from(server)


# Throughput


def _one_item(queue: AnyQueue, items: list[bytes]) -> list[bytes]:
    queue.put(items[0])
    return [queue.get()]


def _one_batch(queue: AnyQueue, items: list[bytes]) -> list[bytes]:
    queue.put_nowait_batch(items)
    return queue.get_nowait_batch(len(items))


def _items_per_second(queue: AnyQueue, count: int, seconds: float) -> float:
    """Puts `count` items, gets them, and then continues with the next ones."""
    values = itertools.cycle(random_values(1000, ITEM_BYTES))
    round_trip = _one_item if count == 1 else _one_batch
    round_trip(queue, list(itertools.islice(values, count)))  # Opens the connections.
    total = 0
    started = time.perf_counter()
    while time.perf_counter() - started < seconds:
        items = list(itertools.islice(values, count))
        if round_trip(queue, items) != items:
            raise AssertionError("The items that were received are not the items that were sent.")
        total += count
    return total / (time.perf_counter() - started)


def run_throughput(session: Session) -> dict[Metric, Figure]:
    seconds, figures = session.scaled(RATE_ROUND_S), {}
    with _queues(session) as (queues, node):

        def measure(queue: AnyQueue, count: int) -> float:
            session.prepare_page_cache(100_000_000)
            return session.worker(node).run(_items_per_second, queue, count, seconds)

        for metric, count in ((ITEM_RATE, 1), (BATCH_RATE, BATCH_ITEMS)):
            rates = session.alternate({name: functools.partial(measure, one, count) for name, one in queues.items()})
            figures[metric] = Figure(rates[RAYQUEUE], _PEER, rates[_PEER])
    return figures


def _put_delayed(queue: rayqueue.Queue, count: int) -> None:
    """Puts each item with a separate call and a different due time, so that the queue cannot combine their states."""
    value = random_values(1, ITEM_BYTES)[0]

    def put(numbers: range) -> None:
        for number in numbers:
            queue.put(value, delay=DELAY_S + number / 10)

    with ThreadPoolExecutor(DELAYING_THREADS) as pool:
        list(pool.map(put, [range(first, count, DELAYING_THREADS) for first in range(DELAYING_THREADS)]))


def run_delayed(session: Session) -> dict[Metric, Figure]:
    """Compares a queue that contains delayed items with an empty queue."""
    system, count = session.rayqueue(brokers=1), int(session.scaled(DELAYED_ITEMS))
    with contextlib.ExitStack() as stack:
        queues = {name: rayqueue.Queue(**system.connection) for name in (RAYQUEUE, _WITHOUT_DELAYS)}
        for queue in queues.values():
            stack.callback(queue.shutdown)
        worker = session.worker(session.node_apart_from(system.leader_node(queues[RAYQUEUE].name)))
        session.log(f"  putting {count:,} delayed items")
        session.prepare_page_cache(count * ITEM_BYTES)
        for _ in range(10):  # Each call of a worker has a time limit.
            worker.run(_put_delayed, queues[RAYQUEUE], count // 10)

        def measure(queue: rayqueue.Queue) -> float:
            session.prepare_page_cache(100_000_000)
            return worker.run(_items_per_second, queue, 1, session.scaled(DELAYED_ROUND_S))

        rates = session.alternate({name: functools.partial(measure, queue) for name, queue in queues.items()})
        if (size := queues[RAYQUEUE].size()) != count:
            raise AssertionError(f"The queue contains {size} delayed items instead of {count}.")
    return {DELAYED_RATE: Figure(rates[RAYQUEUE], _WITHOUT_DELAYS, rates[_WITHOUT_DELAYS])}


# Waiting time


def _schedule(seed: int, seconds: float) -> Iterator[_Task]:
    """Yields tasks with Poisson arrivals, and with due times relative to the start of the round."""
    generator = random.Random(seed)
    mean_duration_s = SLOW_FRACTION * SLOW_TASK_S + (1 - SLOW_FRACTION) * FAST_TASK_S
    due_s = 0.0
    while due_s < seconds:
        yield _Task(due_s, SLOW_TASK_S if generator.random() < SLOW_FRACTION else FAST_TASK_S)
        due_s += generator.expovariate(LOAD * WORKERS / mean_duration_s)


@contextlib.contextmanager
def _task_source(queue: AnyQueue) -> Iterator[Callable[[int, float], int]]:
    def submit(seed: int, seconds: float) -> int:
        tasks, started_s = list(_schedule(seed, seconds)), time.time() + 0.2  # The workers need time to start waiting.
        for task in tasks:
            time.sleep(max(0.0, started_s + task.due_s - time.time()))
            queue.put((started_s + task.due_s, task.duration_s))
        queue.put_nowait_batch([None] * WORKERS)
        return len(tasks)

    queue.put(None)  # These two calls open the connections.
    queue.get()
    yield submit


@contextlib.contextmanager
def _task_worker(queue: AnyQueue) -> Iterator[Callable[[], list[float]]]:
    def work() -> list[float]:
        waits_s = []
        while (item := queue.get()) is not None:
            task = _Task(*item)
            waits_s.append(time.time() - task.due_s)
            time.sleep(task.duration_s)
        return waits_s

    queue.put(None)
    queue.get()
    yield work


def run_wait(session: Session) -> dict[Metric, Figure]:
    """Measures the time from the due time of a task until a worker has it. Both queues get the same tasks."""
    seconds = session.scaled(WAIT_ROUND_S)

    def mean_wait_ms(queue: AnyQueue, seeds: Iterator[int]) -> float:
        with contextlib.ExitStack() as stack:
            loads: list[Any] = [_task_source] + [_task_worker] * WORKERS
            submit, *workers = (
                stack.enter_context(session.worker(node, index).prepare(load, queue))
                for index, load in enumerate(loads)
            )
            results = [worker.start() for worker in workers]
            count = submit(next(seeds), seconds)
            waits_s = [wait_s for result in results for wait_s in result()]
        if len(waits_s) != count:
            raise AssertionError(f"The workers received {len(waits_s)} of {count} tasks.")
        return 1000 * statistics.fmean(waits_s)

    with _queues(session) as (queues, node):
        turns = {name: functools.partial(mean_wait_ms, queue, itertools.count()) for name, queue in queues.items()}
        waits = session.alternate(turns)
    return {MEAN_WAIT: Figure(waits[RAYQUEUE], _PEER, waits[_PEER])}


THROUGHPUT = Workload("queue", [ITEM_RATE, BATCH_RATE], run_throughput)
DELAYED = Workload("queue-delayed", [DELAYED_RATE], run_delayed)
WAIT = Workload("queue-wait", [MEAN_WAIT], run_wait)
