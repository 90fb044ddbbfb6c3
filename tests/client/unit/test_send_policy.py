"""Each row of the table of `SendPolicy`: what the rule holds, for how long, and which events end the wait."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest

from rayqueue.client.producer import policy
from rayqueue.client.producer.accumulator import RecordAccumulator
from rayqueue.client.producer.batches import TablePart, TopicBatch
from rayqueue.client.producer.partition_queue import PartitionQueue
from rayqueue.client.producer.policy import MAX_GATHER_S, NO_WAIT, Round, SendPolicy
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.format.codec import RecordBuffer
from rayqueue.common.format.schema.schema_changes import UNTYPED, UNTYPED_VERSION
from rayqueue.common.protocol.controller import PartitionInfo, TopicInfo

PARTITIONS = 32
NOW = 100.0


class Producer:
    """The state that the policy reads, without a sender."""

    def __init__(self, **settings: Any) -> None:
        config = ProducerConfig.parse(settings)
        partitions = [PartitionInfo(number, 0, 0, [0], [0], "host", 1, "") for number in range(PARTITIONS)]
        self.topic = ProducerTopic(TopicInfo("t", b"id", UNTYPED, {}, partitions), config)
        self.topic.queues = [PartitionQueue(self.topic, number) for number in range(PARTITIONS)]
        self.accumulator = RecordAccumulator(config, None, None)
        self.in_flight: list[Any] = []
        self.policy = SendPolicy(config, self.accumulator, self.in_flight)

    def add(self, batch: TopicBatch, now: float) -> Any:
        assert self.accumulator.append(batch, now)
        self.policy.on_append(batch)
        return batch

    def add_record(self, now: float = NOW) -> TopicBatch:
        records = RecordBuffer(100)
        records.append(b"v", None, None, None, None, None, 100)
        return self.add(TopicBatch(self.topic, None, records, 33, 1, records, schema_version=UNTYPED_VERSION), now)

    def add_table(self, now: float = NOW) -> TopicBatch:
        values = [b"%100d" % number for number in range(500)]
        table = self.topic.convert_table(pa.table({"key": values, "value": values}))
        part = TablePart(self.topic, self.topic.layout_of(table), table, self.topic.size_of(table), table.num_rows)
        part.copy_if_small()
        if (batch := self.accumulator.add_table(part)) is None:
            return self.add(TopicBatch.of_table(part, None), now)
        self.policy.on_table(batch, part, now)
        return batch

    def send(self, started_at: float = NOW, ended_at: float = NOW) -> None:
        due = self.policy.release_due(self.topic, math.inf)
        for _ in due:
            self.accumulator.enqueue(self.topic)
        self.in_flight.append(SimpleNamespace(sent_at=started_at))
        self.policy.on_sent({self.topic: due}, started_at, ended_at)

    def send_round(self) -> Round:
        self.add_table()
        self.add_table()
        self.send()
        return self.policy._rounds[self.topic]

    def send_time(self, now: float = NOW) -> float:
        return self.policy.send_time(self.topic, now)

    def cause(self, event: str) -> None:
        if event == "memory":
            self.accumulator.memory_waiters[object()] = None
        elif event == "result":
            self.policy.on_wait(self.topic)
        elif event == "next round":
            self.topic.accepted_bytes += policy.MAX_ROUND_BYTES
        else:
            self.policy.flush()


@pytest.fixture(params=["memory", "result", "next round", "flush"])
def event(request: pytest.FixtureRequest) -> str:
    return request.param


def ends_wait(producer: Producer, event: str, until: float, now: float = NOW) -> bool:
    """Checks that the first pending batch waits until a time, and returns whether an event shortens that wait."""
    assert producer.send_time(now) == pytest.approx(until)
    producer.cause(event)
    return producer.send_time(now) < until - 1e-9


@pytest.mark.parametrize("add", [Producer.add_record, Producer.add_table])
def test_no_rule_holds_a_light_load(add: Any) -> None:
    producer = Producer()
    add(producer)
    assert producer.send_time() <= NOW


def test_linger_of_the_open_batch(event: str) -> None:
    producer = Producer(linger_ms=500)
    batch = producer.add_record()
    assert producer.policy.open_batch_linger_end(batch) == NOW + 0.5
    assert ends_wait(producer, event, NOW + 0.5) == (event in ("memory", "flush"))


def test_linger_of_tables(event: str) -> None:
    producer = Producer(linger_ms=500)
    batch = producer.add_table()
    assert producer.policy.open_batch_linger_end(batch) == NOW + 0.5
    assert ends_wait(producer, event, NOW + 0.5) == (event != "next round")


def test_busy_sender(event: str) -> None:
    producer = Producer()
    batch = producer.add_record()
    producer.in_flight.append(SimpleNamespace(sent_at=NOW - 0.01))
    assert producer.policy.busy_sender_end(batch, NOW) == NO_WAIT
    producer.in_flight.append(SimpleNamespace(sent_at=NOW - 0.005))
    assert producer.policy.busy_sender_end(batch, NOW) == NOW + MAX_GATHER_S
    assert producer.policy.busy_sender_end(batch, NOW + 0.02) == NO_WAIT, "The requests are no longer recent."
    assert ends_wait(producer, event, NOW + MAX_GATHER_S) == (event in ("memory", "flush"))


@pytest.mark.parametrize(("send_s", "wait_s"), [(0.002, 0.006), (0.1, MAX_GATHER_S)])
def test_tight_loop(event: str, send_s: float, wait_s: float) -> None:
    producer = Producer()
    for _ in range(2):
        producer.add_record(NOW - 1)
        producer.send(NOW - 0.001 - send_s, NOW - 0.001)
    producer.in_flight.clear()
    producer.policy._futile_waits.clear()
    batch = producer.add_record()
    assert producer.policy.tight_loop_end(batch) == pytest.approx(NOW + wait_s)
    assert ends_wait(producer, event, NOW + wait_s) == (event != "next round")


@pytest.mark.parametrize("flushed_records", [1, 2])
def test_record_after_a_flush_of_several_waits_for_the_next_group(flushed_records: int) -> None:
    producer = after_sends_of_two_milliseconds()
    flushed = producer.add_record(NOW + 1)
    for _ in range(flushed_records - 1):
        flushed.records.append(b"v", None, None, None, None, None, 100)
    producer.cause("flush")
    producer.send(NOW + 1, NOW + 1.002)
    producer.in_flight.clear()
    producer.add_record(NOW + 2)
    assert (producer.send_time(NOW + 2) > NOW + 2) == (flushed_records > 1)


def test_round(event: str) -> None:
    producer = Producer()
    last_round = producer.send_round()
    producer.add_record(NOW)
    producer.topic.open_batch = None
    until = NOW + PARTITIONS * policy.ROUND_WAIT_PER_PARTITION_S
    assert producer.policy.round_end(last_round) == until
    assert ends_wait(producer, event, until) == (event in ("next round", "flush"))
    last_round.last_batch.completed = last_round.last_batch.count
    assert producer.policy.round_end(last_round) == NO_WAIT


def test_backlog(event: str) -> None:
    producer = Producer()
    last_round = producer.send_round()
    producer.add_table()
    producer.topic.open_batch = None
    assert producer.policy.backlog_end(last_round) == NO_WAIT
    producer.accumulator.available_memory //= 2
    assert producer.policy.backlog_end(last_round) == math.inf
    assert ends_wait(producer, event, NOW + policy.MAX_ROUND_WAIT_S) == (event != "memory")


def test_burst(event: str) -> None:
    producer = Producer()
    last_round = producer.send_round()
    first = producer.add_table()
    last_round.last_batch.completed = last_round.last_batch.count
    assert producer.policy.burst_end(first, last_round) > NOW
    for number in range(1, 25):
        producer.add_table(NOW + number * 0.01)
    until = NOW + policy.MAX_BURST_WAIT_S
    assert producer.policy.burst_end(first, last_round) == until
    assert ends_wait(producer, event, until) == (event != "memory")


def after_sends_of_two_milliseconds() -> Producer:
    producer = Producer()
    for _ in range(2):
        producer.add_record(NOW - 1)
        producer.send(NOW - 0.007, NOW - 0.005)
    producer.in_flight.clear()
    producer.policy._futile_waits.clear()
    return producer


def test_tables_of_a_tight_loop_wait_while_further_ones_arrive(event: str) -> None:
    producer = after_sends_of_two_milliseconds()
    producer.add_table()
    assert producer.send_time() == pytest.approx(NOW + 0.018)
    producer.add_table(NOW + 0.01)
    assert producer.send_time(NOW + 0.01) == pytest.approx(NOW + 0.02)
    producer.add_table(NOW + 0.02)
    assert ends_wait(producer, event, NOW + MAX_GATHER_S, NOW + 0.02) == (event != "next round")


def test_tables_of_a_tight_loop_leave_when_their_batch_is_full() -> None:
    producer = after_sends_of_two_milliseconds()
    first = producer.add_table()
    table_size = first.size
    while producer.add_table() is first:
        assert producer.send_time() > NOW
    assert producer.send_time() <= NOW
    assert 0 <= producer.topic.max_table_batch_size - first.size < 2 * table_size


def test_table_after_a_pause_or_a_futile_wait_leaves_at_once() -> None:
    producer = after_sends_of_two_milliseconds()
    producer.add_table(NOW + 0.002)
    assert producer.send_time(NOW + 0.002) <= NOW + 0.002

    producer = after_sends_of_two_milliseconds()
    producer.add_table()
    producer.policy.release_due(producer.topic, NOW + 0.019)
    producer.accumulator.enqueue(producer.topic)
    producer.policy.on_sent({}, NOW + 0.018, NOW + 0.02)
    producer.add_table(NOW + 0.02)
    assert producer.send_time(NOW + 0.02) <= NOW + 0.02
