"""Follows docs/migration/kafka.md with MirrorMaker 2, from Apache Kafka to rayqueue and back."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import confluent_kafka
import pyarrow as pa
import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

import rayqueue
from rayqueue.testing import InProcessCluster, wait_until
from tests.compat import install
from tests.compat.apache_kafka import running_kafka
from tests.compat.harness import TIMEOUT_S, running

pytestmark = pytest.mark.compat

GUIDE = Path(__file__).parents[2] / "docs/migration/kafka.md"
PARTITIONS, RECORDS, DELETED = 3, 300, 10
SETTINGS = {"retention.ms": "864000000", "max.message.bytes": "2000000", "segment.bytes": "50000000"}


class Side:
    """One of the two clusters, as confluent-kafka sees it."""

    def __init__(self, servers: str) -> None:
        self.servers = servers
        self._connection = {"bootstrap.servers": servers, "log_level": 0}
        self._admin = AdminClient(self._connection)

    def create_topic(self, topic: str, settings: Mapping[str, str]) -> None:
        self._admin.create_topics([NewTopic(topic, PARTITIONS, config=dict(settings))])[topic].result(TIMEOUT_S)

    def settings(self, topic: str, names: Mapping[str, str]) -> dict[str, str]:
        [future] = self._admin.describe_configs([ConfigResource("topic", topic)]).values()
        return {name: entry.value for name, entry in future.result(TIMEOUT_S).items() if name in names}

    def fill(self, topic: str) -> None:
        """Writes records with keys, headers and tombstones in two transactions, and aborts one between them."""
        producer = confluent_kafka.Producer(self._connection | {"transactional.id": topic})
        producer.init_transactions(TIMEOUT_S)
        for end in (producer.commit_transaction, producer.abort_transaction, producer.commit_transaction):
            producer.begin_transaction()
            for number in range(RECORDS):
                headers = [("trace", b"%d" % number), ("trace", None)]
                producer.produce(topic, b"%d" % number if number % 20 else None, b"%d" % (number % 30), headers=headers)
            producer.flush(TIMEOUT_S)
            end(TIMEOUT_S)

    def delete_first_records(self, topic: str) -> None:
        offsets = [TopicPartition(topic, partition, DELETED) for partition in range(PARTITIONS)]
        for future in self._admin.delete_records(offsets).values():
            future.result(TIMEOUT_S)

    def read(self, topic: str, group: str = "none", commit_after: int | None = None) -> list[list[Any]]:
        """Returns the committed records of each partition from a group's offsets on.

        With `commit_after`, the group consumes that many records of each partition.
        """
        partitions: list[list[Any]] = [[] for _ in range(PARTITIONS)]
        if topic not in self._admin.list_topics(timeout=TIMEOUT_S).topics:
            return partitions
        options = {"enable.auto.commit": False, "enable.partition.eof": True, "auto.offset.reset": "earliest"}
        with contextlib.closing(confluent_kafka.Consumer(self._connection | options | {"group.id": group})) as consumer:
            consumer.assign([TopicPartition(topic, partition) for partition in range(PARTITIONS)])
            unfinished = set(range(PARTITIONS))
            while unfinished:
                message = consumer.poll(TIMEOUT_S)
                if message.error() is None:
                    partitions[message.partition()].append(message)
                else:
                    assert message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF, message.error()
                    unfinished.discard(message.partition())
            for messages in partitions if commit_after is not None else ():
                consumer.commit(messages[:commit_after][-1], asynchronous=False)
        return [[(one.key(), one.value(), one.headers(), one.timestamp()) for one in ones] for ones in partitions]

    def has_offsets(self, group: str) -> bool:
        future = self._admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])[group]
        return len(future.result(TIMEOUT_S).topic_partitions) == PARTITIONS


@pytest.fixture
def kafka(tmp_path: Path) -> Iterator[Side]:
    with running_kafka(tmp_path) as (host, port):
        yield Side(f"{host}:{port}")


@pytest.fixture
def ours(tmp_path: Path) -> Iterator[Side]:
    with InProcessCluster(tmp_path / "rayqueue", config={"broker.session.timeout.ms": 9_000}) as cluster:
        yield Side(cluster.bootstrap_servers)


def mirror_maker(path: Path, kafka: Side, ours: Side, *titles: str) -> list[object]:
    """Returns the command that runs MirrorMaker with the configurations that have these titles in the guide."""
    blocks = dict(re.findall(r'```properties title="(.+?)"\n(.+?)```', GUIDE.read_text(), re.DOTALL))
    text = "".join(blocks[title] for title in titles)
    text = text.replace("kafka.example.com:9092", kafka.servers).replace("rayqueue.example.com:9092", ours.servers)
    path.write_text(text)
    return [*install.java(), "org.apache.kafka.connect.mirror.MirrorMaker", path]


def migrate(source: Side, target: Side, command: list[object]) -> None:
    """Mirrors a topic with two groups, of which one has read everything, and checks the result."""
    source.create_topic("orders", SETTINGS)
    source.fill("orders")
    source.delete_first_records("orders")  # The offsets in the target must differ from those in the source.
    records = source.read("orders", "behind", commit_after=50)
    source.read("orders", "current", commit_after=2 * RECORDS)
    assert sum(map(len, records)) == 2 * RECORDS - PARTITIONS * DELETED

    def is_complete() -> bool:
        return (
            target.has_offsets("current")
            and target.read("orders") == records
            and not any(target.read("orders", "current"))
        )

    with running(command) as program:
        wait_until(is_complete, TIMEOUT_S, "the records and the offsets")
        program.stop()

    assert target.settings("orders", SETTINGS) == SETTINGS
    # MirrorMaker rounds the offsets of a group with a lag down, or leaves them out.
    for unread, partition in zip(target.read("orders", "behind"), records, strict=True):
        assert len(unread) >= len(partition) - 50


def test_migration_from_kafka(kafka: Side, ours: Side, tmp_path: Path) -> None:
    compacted = {"cleanup.policy": "compact", "compression.type": "gzip", "min.compaction.lag.ms": "60000"}
    kafka.create_topic("accounts", compacted)
    migrate(kafka, ours, mirror_maker(tmp_path / "mm2.properties", kafka, ours, "to-rayqueue.properties"))
    assert ours.settings("accounts", compacted) == compacted


def test_return_to_kafka(kafka: Side, ours: Side, tmp_path: Path) -> None:
    own_settings = {"partitioner": "round_robin", "retention.records": 1000, "schema.validation": "lenient"}
    with rayqueue.AdminClient(ours.servers) as admin, rayqueue.Producer(bootstrap_servers=ours.servers) as producer:
        admin.create_topic("rides", PARTITIONS, schema=pa.schema({"km": pa.float64()}), config=own_settings)
        producer.produce("rides", {"km": 2.5}, partition=0)
    titles = "to-rayqueue.properties", "to-kafka.properties"
    migrate(ours, kafka, mirror_maker(tmp_path / "mm2.properties", kafka, ours, *titles))
    [(_, value, _, _)], _, _ = kafka.read("rides")
    assert json.loads(value) == {"km": 2.5}
