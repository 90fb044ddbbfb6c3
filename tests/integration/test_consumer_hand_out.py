"""A `with` block that ends with an error commits all but the last hand-out, however the records were read."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from random import Random

import pytest

from rayqueue.consumer import Consumer
from rayqueue.message import Message
from rayqueue.types import TopicPartition
from tests.integration.consumer_cluster import WAIT_S, World, take
from tests.integration.group_members import group_name

PARTITIONS = (0, 1)
RECORDS = 100  # of each; more than a walk can reach


class WorkFailed(Exception):
    """The user's own error."""


@pytest.fixture(scope="module")
def filled(shared: World) -> str:
    topic = shared.topic(partitions=len(PARTITIONS))
    for partition in PARTITIONS:
        for start in range(0, RECORDS, 10):
            shared.fill(topic, 10, partition, start)
    return topic


@pytest.mark.parametrize("stop_at", [None, "latest"])
@pytest.mark.parametrize("offset", [3, RECORDS - 1])
def test_the_record_at_which_a_loop_failed_is_read_again(
    world: World, filled: str, stop_at: str | None, offset: int
) -> None:
    group = group_name()
    with pytest.raises(WorkFailed), world.consumer(group_id=group, stop_at=stop_at) as consumer:
        consumer.assign((filled, 0))
        for message in consumer:
            if message.offset == offset:
                raise WorkFailed
    assert world.consumer(group_id=group).committed((filled, 0)) == offset


def test_a_loop_that_has_ended_has_processed_all(world: World, filled: str) -> None:
    group = group_name()
    with pytest.raises(WorkFailed), world.consumer(filled, group_id=group, stop_at="latest") as consumer:
        list(consumer)
        raise WorkFailed
    assert [world.consumer(group_id=group).committed((filled, p)) for p in PARTITIONS] == [RECORDS, RECORDS]


@pytest.mark.parametrize("pause", [False, True])
def test_a_poll_after_a_list_is_the_last_hand_out(world: World, filled: str, pause: bool) -> None:
    group = group_name()
    with pytest.raises(WorkFailed), world.consumer(group_id=group) as consumer:
        consumer.assign((filled, 0))
        take(consumer, 5)
        consumer.commit()
        consumer.poll(WAIT_S)
        if pause:
            consumer.pause()
        raise WorkFailed
    assert world.consumer(group_id=group).committed((filled, 0)) == 5


class Walk:
    """Random calls on a consumer, beside a model that knows only what its user has seen.

    Attributes:
        next: by partition, the offset that has to come next.
        unprocessed: by partition, the first offset of the last hand-out. committed: what the user has committed since.
    """

    def __init__(self, consumer: Consumer, topic: str, random: Random) -> None:
        consumer.assign([TopicPartition(topic, partition, 0) for partition in PARTITIONS])
        self.consumer, self.topic, self.random = consumer, topic, random
        self.iterator = iter(consumer)
        self.next = dict.fromkeys(PARTITIONS, 0)
        self.unprocessed: dict[int, int] = {}
        self.committed: dict[int, int] = {}
        self.paused: set[int] = set()

    def step(self) -> None:
        consumer, random = self.consumer, self.random
        partition, count, later = random.choice(PARTITIONS), random.randint(1, 6), random.random() < 0.5
        place = (self.topic, partition)
        wait_s = 0 if len(self.paused) == len(PARTITIONS) else WAIT_S
        call = random.choice(["poll", "consume", "arrow", "iterate", "break", "pause", "seek", "commit", "commit some"])
        print(call, partition, count)
        match call:
            case "poll":
                self.got_messages([consumer.poll(wait_s)])
            case "consume":
                self.got_messages(consumer.consume(count, wait_s))
            case "arrow":
                self.got((row["partition"], row["offset"]) for row in consumer.consume_arrow(count, wait_s).to_pylist())
            case "iterate" if wait_s:
                for _ in range(count):
                    self.got_messages([next(self.iterator)])
            case "break":
                self.iterator = iter(consumer)
            case "pause":
                (consumer.resume if partition in self.paused else consumer.pause)(place)
                self.paused ^= {partition}
            case "seek":
                self.next[partition] = random.randrange(15)
                consumer.seek(place, self.next[partition])
            case "commit":
                self.committed = dict(self.next)
                consumer.commit(asynchronous=later)
            case "commit some":
                self.committed[partition] = max(0, self.next[partition] - count)
                consumer.commit(offsets={place: self.committed[partition]}, asynchronous=later)

    def got_messages(self, messages: Iterable[Message | None]) -> None:
        self.got((message.partition, message.offset) for message in messages if message is not None)

    def got(self, records: Iterable[tuple[int, int]]) -> None:
        self.unprocessed, self.committed = {}, {}
        for partition, offset in records:
            assert offset == self.next[partition] and partition not in self.paused
            self.unprocessed.setdefault(partition, offset)
            self.next[partition] += 1

    def fail(self) -> None:
        for partition, first in self.unprocessed.items():
            while self.next[partition] > first and self.next[partition] > self.committed.get(partition, 0):
                self.next[partition] -= 1
        raise WorkFailed


@pytest.mark.parametrize("seed", range(100))
def test_any_calls_commit_what_the_model_says(world: World, filled: str, seed: int) -> None:
    random, group = Random(seed), group_name()
    settings = {"stop_at": random.choice([None, "latest"]), "auto_commit_interval_ms": random.choice([1, 60_000])}
    with suppress(WorkFailed), world.consumer(group_id=group, **settings) as consumer:
        walk = Walk(consumer, filled, random)
        for _ in range(random.randint(2, 12)):
            walk.step()
        if random.random() < 0.9:
            walk.fail()
    found = world.consumer(group_id=group).committed([(filled, partition) for partition in PARTITIONS])
    assert {tp.partition: tp.offset for tp in found} == walk.next
