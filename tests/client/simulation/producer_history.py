"""The faults and the checker that the producer's random schedules share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

from rayqueue.errors import (
    DeliveryTimeout,
    NotEnoughReplicas,
    NotEnoughReplicasAfterAppend,
    RayQueueError,
    RecordTooLarge,
)
from tests.client.simulation.producer import LEADERS, Cluster, SimulatedProducer


def raising(error: type[RayQueueError], condition: Callable[[list[bytes]], bool] = bool) -> Callable[..., None]:
    def hook(values: list[bytes]) -> None:
        if condition(values):
            raise error("injected")

    return hook


def add_random_errors(cluster: Cluster, random: Random) -> None:
    cluster.before_append = raising(NotEnoughReplicas, lambda _: random.random() < 0.05)
    cluster.after_append = raising(NotEnoughReplicasAfterAppend, lambda _: random.random() < 0.05)


def heal(cluster: Cluster) -> None:
    cluster.dead.clear()
    cluster.before_append = cluster.after_append = lambda values: None
    for partition in cluster.partitions:
        partition.elect(partition.leader or LEADERS[0])


class History:
    """Produces consecutive numbers, and checks the guarantees of an idempotent producer against the logs."""

    def __init__(self, producer: SimulatedProducer) -> None:
        self.producer = producer
        self.count = 0
        self.futures: dict[int, Any] = {}
        self.tables: list[tuple[range, Any]] = []
        self.callbacks: Counter[int] = Counter()

    def produce(self, key: bytes | None = None, partition: int | None = None) -> None:
        number, self.count = self.count, self.count + 1
        callback = lambda error, metadata: self.callbacks.update([number])  # noqa: E731
        self.futures[number] = self.producer.produce(b"%d" % number, key, partition, callback)

    def produce_table(self, rows: int, key: bytes | None = None) -> None:
        numbers = range(self.count, self.count + rows)
        self.count += rows
        self.tables.append((numbers, self.producer.produce_table([b"%d" % number for number in numbers], key)))

    def check(self) -> Counter[str]:
        """Returns the number of records with each outcome."""
        logs = [[int(value) for value in partition.values] for partition in self.producer.cluster.partitions]
        stored = Counter(number for log in logs for number in log)
        assert max(stored.values(), default=1) == 1, "A record was written twice."
        assert max(self.callbacks.values(), default=1) == 1
        assert self.callbacks.keys() >= self.futures.keys()
        outcomes: Counter[str] = Counter()
        acknowledged = set()
        for number, future in self.futures.items():
            error = future.exception(0)
            outcomes[type(error).__name__] += 1
            if error is None:
                metadata = future.result(0)
                assert logs[metadata.partition][metadata.offset] == number
                acknowledged.add(number)
            elif isinstance(error, RecordTooLarge):
                assert number not in stored
            else:
                assert isinstance(error, DeliveryTimeout)
        for numbers, future in self.tables:
            if future.exception(0) is None:
                runs = [logs[partition][offset : offset + count] for partition, offset, count in future.result(0)]
                assert sorted(number for run in runs for number in run) == list(numbers)
                acknowledged.update(numbers)
        for log in logs:
            in_order = [number for number in log if number in acknowledged]
            assert in_order == sorted(in_order)
        return outcomes
