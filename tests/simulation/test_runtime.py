"""Minimal state machines on the coordinator runtime, with two internal topics in one simulated process."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from rayqueue.errors import NotGroupCoordinator
from rayqueue.server.coordinator_runtime.records import RecordCodec, StoredStruct
from rayqueue.server.coordinator_runtime.shard import CoordinatorShard
from tests.simulation.framework import Clock, Scheduler
from tests.simulation.runtime.leaders import InternalPartition, Leaders
from tests.simulation.runtime.process import CoordinatorProcess

TOPICS = ("first", "second")
SECOND_US = 1_000_000


class TotalKey(StoredStruct, tag="total", frozen=True):
    pass


class Total(StoredStruct, tag=0, frozen=True):
    value: int


CODEC = RecordCodec("totals", {TotalKey: Total})


class Adder(CoordinatorShard):
    """Adds each request to a total, and responds with the total."""

    def _reset(self) -> None:
        self.total = 0

    def _replay(self, key: bytes, value: bytes | None) -> None:
        self.total = CODEC.decode(key, value)[1].value

    def _dispatch(self, message: int) -> int:
        if message:
            self.total += message
            self._append([CODEC.encode((TotalKey(), Total(self.total)))])
        return self.total


class Broker:
    """Leads both topics, and runs a process that has a runtime for each."""

    def __init__(self) -> None:
        random = Random(0)
        self.scheduler = Scheduler(random)
        self.leaders = Leaders(self.scheduler, random, [1])
        for topic in TOPICS:
            self.leaders.create_topic(topic, [InternalPartition(1, lambda _: None) for _ in range(2)])
        self.start()

    def start(self) -> None:
        self.process = CoordinatorProcess(1, Clock(self.scheduler), self.leaders)
        self.runtimes = {topic: self.process.add_runtime(topic, Adder) for topic in TOPICS}
        self.process.on_metadata(self.leaders.metadata())

    def restart(self) -> None:
        self.process.end()
        self.start()

    def run(self, duration_us: int) -> None:
        self.scheduler.run(self.scheduler.now_us + duration_us)

    def add(self, topic: str, number: int) -> Any:
        future = self.runtimes[topic].shard_for("key").call(number)
        self.run(5 * SECOND_US)
        return future.result()


@pytest.fixture
def broker() -> Iterator[Broker]:
    broker = Broker()
    yield broker
    broker.process.end()


def test_each_topic_keeps_its_state_across_a_restart(broker: Broker) -> None:
    assert [broker.add("first", 1), broker.add("second", 10), broker.add("first", 2)] == [1, 10, 3]
    broker.restart()
    assert [broker.add(topic, 0) for topic in TOPICS] == [3, 10]


@pytest.mark.parametrize(("fault", "total"), [("reject_rate", 1), ("loss_rate", 3)])
def test_state_follows_the_log_after_a_failed_append(broker: Broker, fault: str, total: int) -> None:
    broker.add("first", 1)
    setattr(broker.leaders, fault, 1.0)
    with pytest.raises(NotGroupCoordinator):
        broker.add("first", 2)
    setattr(broker.leaders, fault, 0.0)
    broker.run(5 * SECOND_US)
    assert broker.add("first", 0) == total


def test_delayed_append_of_a_killed_process_is_fenced(broker: Broker) -> None:
    broker.add("first", 1)
    broker.leaders.delay_rate = 1.0
    broker.runtimes["first"].shard_for("key").call(2)
    broker.run(1_000)
    assert broker.leaders.faulty_appends == 1
    broker.leaders.delay_rate = 0.0
    broker.restart()
    broker.run(5 * SECOND_US)
    broker.restart()
    assert broker.add("first", 0) == 1
