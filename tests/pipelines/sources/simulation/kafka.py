"""The topic of a simulated Kafka source, its resent letters, and the invariants of its entries."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pyarrow as pa

from rayqueue.client.admin.queues import DeadLetter
from rayqueue.common.protocol.ledger import KafkaEntry, decode_kafka_entry, kafka_key
from rayqueue.common.protocol.stages import LetterRange
from rayqueue.pipelines.sources.kafka import source
from rayqueue.pipelines.sources.kafka.state import KafkaOptions, OffsetRange, TopicState
from rayqueue.pipelines.sources.kafka.topic import RECORDS_SCHEMA, Fetched, KafkaFailed
from rayqueue.pipelines.stages.inputs.resending import ResendPosition, ResentLetters
from tests.pipelines.sources.simulation.checker import Checker, place_of
from tests.pipelines.sources.simulation.cluster import Cluster
from tests.pipelines.sources.simulation.world import Row, Target, World
from tests.simulation.framework import Injected

TOPIC_ID = "original"
LEADER_EPOCH = 7
MAX_PARTITIONS = 6


class Connection:
    """Replaces the `KafkaTopic` of one worker.

    Attributes:
        topic_id: The topic that it reaches. Another topic has other records at the same offsets.
    """

    def __init__(self, world: World, logs: list[list[Row | None]]) -> None:
        self.topic_id = TOPIC_ID
        self._world = world
        self._logs = logs
        self._positions: dict[int, int] = {}

    def inspect(self, is_wanted: Callable[[int], bool]) -> TopicState:
        if self._world.strikes("failed polls"):
            raise KafkaFailed("The lookup has failed")
        ranges = {
            number: OffsetRange(0, len(log), len(log)) for number, log in enumerate(self._logs) if is_wanted(number)
        }
        return TopicState(self.topic_id, len(self._logs), ranges)

    def assign(self, partition: int, position: KafkaEntry) -> None:
        assert partition not in self._positions, "librdkafka rejects a second assignment."
        assert position.leader_epoch == LEADER_EPOCH or not position.offset, f"wrong entry: {position} has no epoch"
        if self._world.strikes("failed reads"):
            raise KafkaFailed("The seek has failed")
        self._positions[partition] = position.offset

    def unassign(self, partition: int) -> None:
        del self._positions[partition]

    def fetch(self, timeout_s: float) -> dict[int, Fetched]:
        fetched = {}
        for partition, start in self._positions.items():
            end = min(len(self._logs[partition]), start + self._world.random.randint(0, 12))
            if end > start:
                error = "A batch is damaged" if self._world.strikes("failed reads") else ""
                fetched[partition] = Fetched(self._records(partition, start, end), KafkaEntry(end, LEADER_EPOCH), error)
                self._positions[partition] = end + 2 if error else end  # librdkafka skips such a batch.
        return fetched

    def _records(self, partition: int, start: int, end: int) -> pa.Table:
        prefix = b"" if self.topic_id == TOPIC_ID else b"other "
        records = []
        for offset, row in enumerate(self._logs[partition][start:end], start):
            if row is not None:
                records.append({"value": prefix + row, "offset": offset, "leader_epoch": LEADER_EPOCH, "timestamp": 0})
        return pa.Table.from_pylist(records, RECORDS_SCHEMA)


class Kafka:
    """Implements the simulation's `Origin`, and replaces the `Resender` of all workers."""

    name = "kafka-sources"

    def __init__(self, world: World, cluster: Cluster, checker: Checker) -> None:
        self._world = world
        self._checker = checker
        self._logs: list[list[Row | None]] = [[], []]  # None is a marker or an aborted record.
        self._connections: list[Connection] = []
        self._requested = range(0)  # The resent letters, as the stage's entry has them.

    def patches(self) -> list[Any]:
        clients = {
            "KafkaTopic": self._connect,
            "Resender": lambda *_: self,
            "InternalConsumer": lambda *_: SimpleNamespace(close=lambda: None),
        }
        delays = {"RETRY_DELAY_S": 0.2, "RESEND_CHECK_INTERVAL_S": 0.2}
        return [self._world.virtual_time(source), patch.multiple(source, **clients, **delays)]

    def _connect(self, *_: object) -> Connection:
        self._connections.append(Connection(self._world, self._logs))
        return self._connections[-1]

    def open_source(self) -> source.KafkaSource:
        options = KafkaOptions("kafka", "topic", {}, {}, False, "error", TOPIC_ID, [0, 0], self._world.shards)
        return source.KafkaSource(self._world.spec, options, Target(self._world, "value"))

    # The producers and the operator

    def produce(self) -> None:
        random = self._world.random
        for _ in range(random.randint(1, 12)):
            partition = random.randrange(len(self._logs))
            log = self._logs[partition]
            log.append(None if random.random() < 0.2 else self._world.new_row(partition, len(log)))

    def faults(self) -> dict[str, Callable[[], Injected | None]]:
        return {"new partition": self._add_partition, "other topic": self._switch_topic}

    def _add_partition(self) -> Injected | None:
        if len(self._logs) == MAX_PARTITIONS:
            return None
        self._logs.append([])
        return Injected("added a partition")

    def _switch_topic(self) -> Injected:
        """Makes the running workers fail. Their replacements reach the original topic, so that the run can finish."""
        for connection in self._connections:
            connection.topic_id = "other"
        return Injected("the workers reach another topic")

    def retry_failures(self) -> None:
        self._requested = range(self._requested.start, len(self._checker.letters))

    def take(self, committed: ResendPosition | None) -> ResentLetters | None:
        if committed is not None:
            self._requested = range(max(self._requested.start, committed[2]), self._requested.stop)
        offsets = self._requested[:4]
        letters = {}
        for offset in offsets:
            row = self._checker.letters[offset]
            partition, number = place_of(row)
            letters[offset] = DeadLetter(0, offset, 0, None, row, [], "", "", int(partition), number, 1, "", None)
        return (
            ResentLetters(LetterRange(b"", 0, offsets.start, offsets.stop), letters, offsets.stop) if letters else None
        )

    # Invariants

    def _position(self, partition: int) -> int:
        value = self._checker.entries.get(kafka_key(partition))
        return 0 if value is None else decode_kafka_entry(value).offset

    def check(self) -> None:
        checker = self._checker
        passed = 0
        for partition, log in enumerate(self._logs):
            position = self._position(partition)
            rows = list(filter(None, log[:position]))
            passed += len(rows)
            assert all(map(checker.has_or_reports, rows)), f"lost row: partition {partition} before {position}"
            later = filter(None, log[position:])
            assert not any(map(checker.has_or_reports, later)), f"wrong entry: partition {partition} is past {position}"
        assert checker.total("records_in") == passed, "wrong figures: records_in"
        assert checker.total("resent") == checker.processed_rows - passed, "wrong figures: resent"

    def expect_catch_up(self, shard: int) -> Callable[[], None]:
        ends = {number: len(log) for number, log in enumerate(self._logs) if number % self._world.shards == shard}

        def check() -> None:
            for partition, end in ends.items():
                assert self._position(partition) >= end, f"early catch-up: partition {partition} is before {end}"

        return check

    def unfinished(self) -> list[object]:
        return [row for log in self._logs for row in log if row is not None and not self._checker.has(row)]
