"""Random calls of one consumer on a cluster with many servers, compared with a model of its logs and positions."""

from __future__ import annotations

import random
import time
from bisect import bisect_left
from collections.abc import Callable, Collection
from typing import Any

import pyarrow as pa
import pytest

from rayqueue import TopicPartition
from rayqueue.client.consumer.fetch_sessions import MAX_RESERVE_BYTES
from rayqueue.errors import Wakeup
from rayqueue.server.storage.compression import BLOCK_BYTES
from rayqueue.testing import wait_until
from tests.client.simulation.mutants import MUTANTS
from tests.simulation.framework import planted
from tests.support.env import TIMEOUT, Env, take, unique_name
from tests.support.seeds import seeded_random

PARTITIONS = 12
SERVERS = 6
FETCH_MAX_BYTES = 600_000
MAX_BATCH_BYTES = 130_000
SMALL_SEGMENT_BYTES = 8192


class WrongRecord(AssertionError):
    """The consumer has returned another record than the next one. The first argument names the anomaly."""


class Model:
    """A topic, a consumer of all of its partitions, and what that consumer must return.

    Args:
        env: The cluster.
        rng: The source of all choices.
        mapped_reads: Whether the consumer reads the files.
        compressed: Whether the batches and the segments are small, so that the replicas compress them.

    Attributes:
        offsets: The offsets of the committed records of each partition. Each record has its offset in the column `n`.
        starts: The first offset of each partition that has not been deleted.
        ends: The offset after the last record or marker of each partition.
        positions: The offset after the last record that was returned, or the target of a later seek.
    """

    def __init__(self, env: Env, rng: random.Random, mapped_reads: bool, compressed: bool = False) -> None:
        self.env = env
        self.rng = rng
        self.compressed = compressed
        config = {"segment.bytes": SMALL_SEGMENT_BYTES} if compressed else {}
        self.topic = env.topic(PARTITIONS, schema={"n": int, "padding": bytes}, replication_factor=2, config=config)
        self.columns = 0
        self.offsets: list[list[int]] = [[] for _ in range(PARTITIONS)]
        self.starts = [0] * PARTITIONS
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
        return offsets[bisect_left(offsets, max(self.starts[partition], self.positions[partition])) :]

    def readable_count(self) -> int:
        return sum(len(self.unread(partition)) for partition in range(PARTITIONS) if partition not in self.paused)

    def check_row(self, partition: int, offset: int, value: dict[str, Any]) -> None:
        assert partition not in self.paused
        if offset not in self.offsets[partition]:
            raise WrongRecord("dirty read", partition, offset)
        if offset < self.starts[partition]:
            raise WrongRecord("deleted record", partition, offset)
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

    # Parts of the steps

    def write_transaction(self, partitions: Collection[int], is_aborted: bool) -> None:
        rng = self.rng
        self.producer.begin_transaction()
        for partition in partitions:
            for _ in range(rng.randint(1, 4)):
                offsets = range(self.ends[partition], self.ends[partition] + rng.choice([1, 1, 5, 40]))
                padding = bytes(rng.choice([0, 20 if self.compressed else 3000]))
                rows = {"n": list(offsets), "padding": [padding] * len(offsets)}
                self.producer.produce_batch(self.topic, rows, partition=partition).result(TIMEOUT)
                self.offsets[partition] += [] if is_aborted else offsets
                self.ends[partition] = offsets.stop
            self.ends[partition] += 1  # The marker.
        (self.producer.abort_transaction if is_aborted else self.producer.commit_transaction)()

    def move(self, partition: int, offset: int) -> None:
        self.positions[partition] = offset
        self.consumer.seek((self.topic, partition), offset)

    def set_paused(self, partitions: Collection[int]) -> None:
        self.consumer.resume()
        self.paused = set(partitions)
        self.consumer.pause([(self.topic, partition) for partition in self.paused])

    def read_partition(self, partition: int, count: int) -> None:
        """Takes up to `count` records of a partition in one call if possible. The other partitions stay paused."""
        self.set_paused(set(range(PARTITIONS)) - {partition})
        for message in take(self.consumer, min(count, len(self.unread(partition)))):
            self.check_row(message.partition, message.offset, message.value)

    def wait_for_watermarks(self, partition: int) -> None:
        """Lets the consumer receive the start and the end of a partition, without returning any records."""
        state = self.consumer._core.subscriptions.assignment[self.topic, partition]

        def has_watermarks() -> bool:
            self.consumer._read(lambda: None, 0.0)
            return (state.log_start, state.readable_end) == (self.starts[partition], self.ends[partition])

        wait_until(has_watermarks, TIMEOUT, "the consumer to receive the watermarks")

    def wait_for_compression(self, partition: int) -> None:
        leader = self.env.partition(self.topic, partition).leader

        def is_compressed() -> bool:
            closed = self.env.cluster.segment_files(leader, self.topic, partition)[:-1]
            try:
                return all(path.suffix == ".zst" or path.stat().st_size <= BLOCK_BYTES for path in closed)
            except FileNotFoundError:  # The file has just been compressed.
                return False

        wait_until(is_compressed, TIMEOUT, "the leader to compress the closed segments")

    # The steps

    def write(self) -> None:
        partitions = self.rng.sample(range(PARTITIONS), self.rng.randint(1, PARTITIONS))
        self.write_transaction(partitions, is_aborted=self.rng.random() < 0.3)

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
        self.move(partition, min(offset, max(0, self.ends[partition] - 1)))

    def seek_to_deleted_records(self) -> None:
        """Deletes records that the consumer has just returned and still has in its buffer, and seeks back to them."""
        partition = self.rng.randrange(PARTITIONS)
        if unread := self.unread(partition):
            self.read_partition(partition, self.rng.randint(1, 10))
            self.starts[partition] = self.positions[partition]
            self.env.admin.delete_records({(self.topic, partition): self.starts[partition]})
            self.wait_for_watermarks(partition)
            self.move(partition, unread[0])
            self.read_partition(partition, 1)
            self.set_paused(())

    def repeat_failed_batch(self) -> None:
        """Repeats a batch that spans an aborted transaction, after another transaction has aborted in the meantime.

        The other partitions get their turns after the first repeated record. The consumer then drops the bytes that it
        has decompressed, and reads them from the files again.
        """
        partition = self.rng.randrange(PARTITIONS)
        for is_aborted in (False, True):
            self.write_transaction([partition], is_aborted)
        repeated = self.offsets[partition][-2:]
        for _ in range(3):
            self.write_transaction([partition], is_aborted=False)
        self.wait_for_compression(partition)
        self.consumer.seek_to_end((self.topic, partition))  # This drops the batches that have arrived over the socket.
        self.move(partition, repeated[0])
        self.read_partition(partition, len(repeated) + 1)

        self.write_transaction([partition], is_aborted=True)
        self.wait_for_watermarks(partition)
        self.move(partition, repeated[0])
        self.read_partition(partition, 1)
        for other in set(range(PARTITIONS)) - {partition}:
            self.move(other, self.starts[other])
            self.read_partition(other, 1)
        self.read_partition(partition, len(repeated))
        self.set_paused(())

    def pause_or_resume(self) -> None:
        self.set_paused(self.rng.sample(range(PARTITIONS), self.rng.choice([0, 0, 1, PARTITIONS - 1])))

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
        if self.compressed:
            choices += [self.seek_to_deleted_records, self.repeat_failed_batch]
        self.write_transaction(range(PARTITIONS), is_aborted=False)
        for _ in range(2):
            self.write()
        for _ in range(steps):
            (self.change_schema if self.rng.random() < 0.02 else self.rng.choice(choices))()
            self.check_consumer()
        self.set_paused(())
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


@pytest.fixture
def run_compressed(start_cluster) -> Callable[[int, bool], None]:
    """A function that runs the model on compressed segments. Its arguments are the seed and `mapped_reads`."""
    env = start_cluster(brokers=2, config={"min.insync.replicas": 1, "log.retention.check.interval.ms": 100})

    def run(seed: int, mapped_reads: bool) -> None:
        model = Model(env, seeded_random(seed), mapped_reads, compressed=True)
        with model.consumer:
            model.run(steps=80)

    return run


@pytest.mark.slow
def test_random_calls_return_no_aborted_or_deleted_record_of_compressed_segments(run_compressed, mapped_reads, soak):
    for seed in range((2 if mapped_reads else 1) * soak):
        run_compressed(seed, mapped_reads)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "anomaly"), [("a forgotten abort", "dirty read"), ("a seek ignores the log's start", "deleted record")]
)
def test_planted_bug_is_detected(run_compressed, name: str, anomaly: str):
    """The cluster is real, so a seed does not determine the run. Nearly every seed exposes these bugs."""
    with planted(MUTANTS, name), pytest.raises(WrongRecord) as raised:
        for seed in range(20):
            run_compressed(seed, True)
    assert raised.value.args[0] == anomaly
