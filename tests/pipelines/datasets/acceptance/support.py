"""Topics, datasets and readers that several tests of the integration with Ray Data share."""

from __future__ import annotations

import multiprocessing
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyarrow as pa
import pytest
import ray
from ray.data import DataContext

import rayqueue
from rayqueue import TopicRange
from tests.server.transactions.acceptance.support import transactional, write
from tests.support.env import TIMEOUT, Env

ROWS = 4000

Place = tuple[int, int]

Records = list[tuple[int, int]]  # (partition, offset)


def fill_with_gaps(env: Env, topic: str, partitions: int = 1) -> int:
    """Commits the numbers from 0 on, between aborted transactions. Returns how many there are."""
    producer, count = transactional(env), 0
    for partition in range(partitions):
        for size in (7, 30, 13):
            write(producer, topic, [b"-1"] * 25, commit=False, partition=partition)
            write(producer, topic, [b"%d" % number for number in range(count, count + size)], partition=partition)
            count += size
        write(producer, topic, [b"-1"] * 25, commit=False, partition=partition)
    return count


def in_child(function: Callable[[], Any]) -> Any:
    """Returns the result of a function in a forked child."""
    context = multiprocessing.get_context("fork")
    ours, theirs = context.Pipe()
    process = context.Process(target=lambda: theirs.send(function()))
    process.start()
    try:
        assert ours.poll(TIMEOUT), "The child hangs or has failed."
        return ours.recv()
    finally:
        process.kill()
        process.join()


def open_stream(env: Env, topic: str, group: str, trigger: Any = "available_now", **options: Any) -> Any:
    return rayqueue.stream_topic(topic, group, trigger, bootstrap_servers=env.servers, **options)


def datasets(stream: Any) -> Iterator[Records]:
    """Yields the records in each dataset of a stream."""
    for _ in stream:
        yield [(partition, offset) for partition, start, end in stream.range for offset in range(start, end)]


def assignment_sizes(env: Env, group: str) -> list[int]:
    if group not in [summary.group for summary in env.admin.list_groups()]:
        return []
    return sorted(len(member.assignment) for member in env.admin.describe_group(group).members)


class Worker:
    """Runs a stream on a background thread. While `proceed` is cleared, it does not finish its current dataset."""

    def __init__(self, stream: Any, paused: bool = False) -> None:
        self.stream = stream
        self.current: Records = []
        self.finished: list[Records] = []
        self.proceed = threading.Event()
        if not paused:
            self.proceed.set()
        self._executor = ThreadPoolExecutor(1)
        self._result = self._executor.submit(self._run)

    def _run(self) -> None:
        for dataset in datasets(self.stream):
            self.current = dataset
            assert self.proceed.wait(TIMEOUT)
            self.finished.append(dataset)

    @property
    def processed(self) -> Records:
        return [record for dataset in self.finished for record in dataset]

    def close(self) -> None:
        self.stream.stop()
        self.proceed.set()
        self._result.result(TIMEOUT)
        self._executor.shutdown()


def workers(env: Env, source: Any, count: int, size: int = 32, **options: Any) -> list[Any]:
    return [
        rayqueue.train_iterator(source, size, rank=rank, world_size=count, bootstrap_servers=env.servers, **options)
        for rank in range(count)
    ]


def places(batch: pa.Table) -> list[Place]:
    return list(zip(batch["partition"].to_pylist(), batch["offset"].to_pylist(), strict=True))


def filled(env: Env, *counts: int) -> tuple[str, TopicRange]:
    topic = env.topic(partitions=len(counts))
    for partition, count in enumerate(counts):
        env.fill(topic, count, partition)
    return topic, rayqueue.topic_range(topic, bootstrap_servers=env.servers)


@pytest.fixture(scope="module", autouse=True)
def small_blocks(ray_connection: None) -> Iterator[None]:
    context = DataContext.get_current()
    context.enable_progress_bars = False
    before = context.target_max_block_size
    context.target_max_block_size = 1000  # Bytes. A task then writes its first rows before it has produced its last.
    yield
    context.target_max_block_size = before


def numbered(then: Callable[[int], None], tasks: int) -> ray.data.Dataset:
    """Returns a dataset of numbered rows. It calls `then` with the first number of each batch."""

    def make(batch: dict[str, Any]) -> dict[str, Any]:
        then(int(batch["id"][0]))
        return {"value": batch["id"].astype("S"), "key": (batch["id"] % 7).astype("S")}

    return ray.data.range(ROWS, override_num_blocks=tasks).map_batches(make, batch_size=100)
