"""Random calls of one consumer on a cluster with many servers, compared with a model of its logs and positions."""

from __future__ import annotations

import random
import time
from bisect import bisect_left
from typing import Any

import pyarrow as pa
import pytest

from rayqueue import TopicPartition
from rayqueue.client.consumer.fetch_sessions import MAX_RESERVE_BYTES
from rayqueue.errors import Wakeup
from tests.support.env import TIMEOUT, Env, unique_name
from tests.support.seeds import seeded_random

PARTITIONS = 12
SERVERS = 6
FETCH_MAX_BYTES = 600_000
MAX_BATCH_BYTES = 130_000


class Model:
    """A topic, a consumer of all of its partitions, and what that consumer must return.

    Attributes:
        offsets: The offsets of the committed records of each partition. Each record has its offset in the column `n`.
        ends: The offset after the last record or marker of each partition.
        positions: The offset after the last record that was returned, or the target of a later seek.
    """

    def __init__(self, env: Env, rng: random.Random, mapped_reads: bool) -> None:
        self.env = env
        self.rng = rng
        self.topic = env.topic(PARTITIONS, schema={"n": int, "padding": bytes}, replication_factor=2)
        self.columns = 0
        self.offsets: list[list[int]] = [[] for _ in range(PARTITIONS)]
        self.ends = [0] * PARTITIONS
        self.positions = [0] * PARTITIONS
        self.paused: set[int] = set()
        self.peak_bytes = 0
        self.producer = env.producer(transactional_id=unique_name("x"))
        self.producer.init_transactions()
        settings = {"enable_auto_commit": False, "fetch_max_bytes": FETCH_MAX_BYTES, "max_poll_records": 20}
        self.consumer = env.consumer(group_id=unique_name("g"), mapped_reads=mapped_reads, **settings)
        self.consumer.assign([TopicPartition(self.topic, partition, 0) for partition in range(PARTITIONS)])
        self.messages = iter(self.consumer)

    # The model

    def unread(self, partition: int) -> list[int]:
        offsets = self.offsets[partition]
        return offsets[bisect_left(offsets, self.positions[partition]) :]

    def readable_count(self) -> int:
        return sum(len(self.unread(partition)) for partition in range(PARTITIONS) if partition not in self.paused)

    def check_row(self, partition: int, offset: int, value: dict[str, Any]) -> None:
        assert partition not in self.paused
        assert [offset] == [value["n"]] == self.unread(partition)[:1]
        self.positions[partition] = offset + 1

    def check_table(self, table: pa.Table) -> None:
        for row in table.select(["partition", "offset", "n"]).to_pylist():
            self.check_row(row["partition"], row["offset"], row)

    def check_position(self, partition: int, position: int) -> None:
        """The consumer can have passed markers and aborted records, but no record that it has not returned."""
        assert self.positions[partition] <= position <= min([*self.unread(partition)[:1], self.ends[partition]])

    def check_consumer(self) -> None:
        states = self.consumer._core.subscriptions.select(None)
        for state in states:
            self.check_position(state.partition, self.consumer.position(state.key))
        with self.consumer._driver.lock:
            self.peak_bytes = max(self.peak_bytes, sum(state.buffer.size for state in states))
        assert self.peak_bytes <= FETCH_MAX_BYTES + SERVERS * (MAX_RESERVE_BYTES + MAX_BATCH_BYTES)

    # The steps

    def write(self) -> None:
        rng = self.rng
        is_aborted = rng.random() < 0.3
        self.producer.begin_transaction()
        for partition in rng.sample(range(PARTITIONS), rng.randint(1, PARTITIONS)):
            for _ in range(rng.randint(1, 4)):
                offsets = range(self.ends[partition], self.ends[partition] + rng.choice([1, 1, 5, 40]))
                rows = {"n": list(offsets), "padding": [bytes(rng.choice([0, 3000]))] * len(offsets)}
                self.producer.produce_batch(self.topic, rows, partition=partition).result(TIMEOUT)
                self.offsets[partition] += [] if is_aborted else offsets
                self.ends[partition] = offsets.stop
            self.ends[partition] += 1  # The marker.
        (self.producer.abort_transaction if is_aborted else self.producer.commit_transaction)()

    def change_schema(self) -> None:
        self.columns += 1
        self.env.admin.alter_topic_schema(self.topic, add={f"column_{self.columns}": int})

    def poll(self) -> None:
        for _ in range(self.rng.randint(1, 30)):
            if (message := self.consumer.poll(0)) is not None:
                self.check_row(message.partition, message.offset, message.value)

    def consume(self) -> None:
        for message in self.consumer.consume(self.rng.randint(1, 100), 0.01):
            self.check_row(message.partition, message.offset, message.value)

    def consume_arrow(self) -> None:
        self.check_table(self.consumer.consume_arrow(self.rng.randint(1, 100), 0.01))

    def iterate(self) -> None:
        for _ in range(min(self.readable_count(), self.rng.randint(1, 50))):
            message = next(self.messages)
            self.check_row(message.partition, message.offset, message.value)

    def take_exact_batch(self) -> None:
        """Takes a batch. If there are too few records, it leaves the rows waiting for the next step."""
        size = self.rng.choice([1, 7, 64, 500])
        columns = self.rng.choice([None, None, ["partition", "offset", "n"]])
        if size > self.readable_count():
            take = self.consumer._core.table_taker(None, columns, size)
            table = self.consumer._read(take, 0.02)
        else:
            table = next(self.consumer.iter_batches(columns=columns, batch_size=size))
        if table is not None:
            precedes_change = f"column_{self.columns}" not in table.column_names and self.columns
            assert table.num_rows == size or precedes_change
            self.check_table(table)

    def seek(self) -> None:
        partition = self.rng.randrange(PARTITIONS)
        nearby = max(0, self.positions[partition] + self.rng.randint(-10, 10))
        offset = self.rng.choice([nearby, self.rng.randint(0, self.ends[partition])])
        # The last marker may not have been written yet.
        self.positions[partition] = min(offset, max(0, self.ends[partition] - 1))
        self.consumer.seek((self.topic, partition), self.positions[partition])

    def pause_or_resume(self) -> None:
        self.consumer.resume()
        self.paused = set(self.rng.sample(range(PARTITIONS), self.rng.choice([0, 0, 1, PARTITIONS - 1])))
        self.consumer.pause([(self.topic, partition) for partition in self.paused])

    def commit(self) -> None:
        for committed in self.consumer.commit():
            self.check_position(committed.partition, committed.offset)

    def wake_up(self) -> None:
        self.consumer.wakeup()
        with pytest.raises(Wakeup):
            self.consumer.poll(0)

    def run(self, steps: int) -> None:
        reads = [self.poll, self.consume, self.consume_arrow, self.iterate, *[self.take_exact_batch] * 2]
        choices = [*reads, *[self.seek] * 2, self.pause_or_resume, self.commit, self.wake_up, self.write]
        for _ in range(3):
            self.write()
        for _ in range(steps):
            (self.change_schema if self.rng.random() < 0.02 else self.rng.choice(choices))()
            self.check_consumer()
        self.consumer.resume()
        self.paused = set()
        deadline = time.monotonic() + TIMEOUT
        while self.readable_count():
            assert time.monotonic() < deadline
            self.consume()


@pytest.mark.slow
def test_random_calls_neither_skip_nor_repeat_records_and_respect_the_memory_limit(start_cluster, mapped_reads, soak):
    env = start_cluster(brokers=3, replicas=SERVERS // 3, config={"min.insync.replicas": 1})
    peaks = []
    for seed in range(3 * soak):
        model = Model(env, seeded_random(seed), mapped_reads)
        with model.consumer:
            model.run(steps=150)
        peaks.append(model.peak_bytes)
    assert mapped_reads or max(peaks) > FETCH_MAX_BYTES / 2
