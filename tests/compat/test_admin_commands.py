"""Runs Kafka's command-line tools, and compares their output and their effects with the native admin client."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from rayqueue.testing import wait_until
from tests.compat.admin_tools import CONFIGS, TOPICS, command, table, tool
from tests.compat.harness import TIMEOUT_S, Cluster, run, running, unique_name

pytestmark = pytest.mark.compat

GROUPS = "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand"
GET_OFFSETS = "org.apache.kafka.tools.GetOffsetShell"
DELETE_RECORDS = "org.apache.kafka.tools.DeleteRecordsCommand"
CONSOLE_CONSUMER = "org.apache.kafka.tools.consumer.ConsoleConsumer"

FIRST_TIMESTAMP = 1_700_000_000_000


@pytest.fixture
def topic(cluster: Cluster) -> str:
    """A topic with 10 records in partition 0 and 20 in partition 1. The timestamps increase by 1 with each offset."""
    topic = cluster.create_topic(2, {"retention.ms": -1})
    with cluster.producer() as producer:
        for partition, count in enumerate([10, 20]):
            for offset in range(count):
                producer.produce(topic, b"value", partition=partition, timestamp=FIRST_TIMESTAMP + offset)
    assert cluster.end_offsets(topic) == {0: 10, 1: 20}
    return topic


def test_kafka_topics(cluster: Cluster) -> None:
    topic = unique_name("topic")
    create = ["--create", "--topic", topic, "--partitions=2", "--replication-factor=3", "--config=retention.ms=60000"]
    tool(cluster, TOPICS, *create)
    created = cluster.admin.describe_topic(topic)
    assert [len(partition.replicas) for partition in created.partitions] == [3, 3]
    assert created.configs["retention.ms"] == "60000"
    assert "TopicExistsException" in run(command(cluster, TOPICS, *create), check=False).stderr
    assert topic in tool(cluster, TOPICS, "--list").split()

    tool(cluster, TOPICS, "--alter", "--topic", topic, "--partitions=4")
    output = tool(cluster, TOPICS, "--describe", "--topic", topic)
    assert re.search(r"PartitionCount: 4\s+ReplicationFactor: 3\s+Configs: \S*retention.ms=60000", output)
    rows = re.findall(r"Partition: (\d+)\s+Leader: (\d+)\s+Replicas: (\S+)\s+Isr: (\S+)", output)
    for partition, row in zip(cluster.admin.describe_topic(topic).partitions, rows, strict=True):
        # A node id is the broker id plus a multiple of 10,000.
        leader, replicas, isr = ([int(node) % 10_000 for node in nodes.split(",")] for nodes in row[1:])
        assert (int(row[0]), leader, replicas) == (partition.partition, [partition.leader], partition.replicas)
        assert sorted(isr) == sorted(partition.isr)

    tool(cluster, TOPICS, "--delete", "--topic", topic)
    assert topic not in cluster.admin.list_topics()


def test_kafka_configs(cluster: Cluster, topic: str) -> None:
    def configs(*arguments: str) -> str:
        return tool(cluster, CONFIGS, "--entity-type=topics", "--entity-name", topic, *arguments)

    def described(*arguments: str) -> dict[str, str]:
        return dict(re.findall(r"^\s+([\w.]+)=(\S*) sensitive", configs("--describe", *arguments), re.MULTILINE))

    configs("--alter", "--add-config", "retention.ms=60000,segment.bytes=2097152")
    assert described() == {"retention.ms": "60000", "segment.bytes": "2097152"}
    configs("--alter", "--delete-config", "retention.ms")
    description = cluster.admin.describe_topic(topic)
    assert (description.overrides, description.configs["segment.bytes"]) == (["segment.bytes"], "2097152")
    # The native description omits this setting.
    assert described("--all") == description.configs | {"queue.format": "pickle"}

    invalid = command(cluster, CONFIGS, "--topic", topic, "--alter", "--add-config", "retention.ms=soon")
    assert "InvalidConfigurationException" in run(invalid, check=False).stderr


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_kafka_consumer_groups(protocol: str, cluster: Cluster, topic: str) -> None:
    group = unique_name("group")

    def groups(*arguments: str) -> str:
        return tool(cluster, GROUPS, "--group", group, *arguments)

    settings = {"group.protocol": protocol, "client.id": "reader", "auto.commit.interval.ms": 100}
    options = [f"--command-property={name}={value}" for name, value in settings.items()]
    consume = command(cluster, CONSOLE_CONSUMER, "--topic", topic, "--group", group, "--from-beginning", *options)
    with running(consume) as consumer:
        wait_until(lambda: len(consumer.lines()) == 30, TIMEOUT_S, "the records")
        wait_until(lambda: cluster.committed_offsets(group) == {0: 10, 1: 20}, TIMEOUT_S, "the commits")
        listed = table(tool(cluster, GROUPS, "--list", "--state", "--type"))
        assert {"GROUP": group, "TYPE": protocol.title(), "STATE": "Stable"} in listed
        columns = ("TOPIC", "PARTITION", "CURRENT-OFFSET", "LAG", "CLIENT-ID")
        rows = sorted(tuple(row[column] for column in columns) for row in table(groups("--describe")))
        assert rows == [(topic, "0", "10", "0", "reader"), (topic, "1", "20", "0", "reader")]
        [member] = table(groups("--describe", "--members"))
        assert (member["CLIENT-ID"], member["#PARTITIONS"]) == ("reader", "2")
        refused = run(command(cluster, GROUPS, "--group", group, "--delete"), check=False)
        assert "GroupNotEmptyException" in refused.stdout + refused.stderr
        consumer.stop()

    groups("--reset-offsets", "--topic", topic, "--shift-by=-3", "--execute")
    assert cluster.committed_offsets(group) == {0: 7, 1: 17}
    groups("--delete-offsets", "--topic", f"{topic}:0")
    assert cluster.committed_offsets(group) == {1: 17}
    groups("--delete")
    assert group not in [summary.group for summary in cluster.admin.list_groups()]


@pytest.mark.parametrize(
    ("time", "expected"),
    [("earliest", [0, 0]), ("latest", [10, 20]), ("max-timestamp", [9, 19]), (FIRST_TIMESTAMP + 5, [5, 5])],
)
def test_kafka_get_offsets(time: object, expected: list[int], cluster: Cluster, topic: str) -> None:
    output = tool(cluster, GET_OFFSETS, "--topic", topic, "--time", time)
    assert output.split() == [f"{topic}:{partition}:{offset}" for partition, offset in enumerate(expected)]


def test_kafka_delete_records(cluster: Cluster, topic: str, tmp_path: Path) -> None:
    partitions = [{"topic": topic, "partition": 0, "offset": 4}, {"topic": topic, "partition": 1, "offset": -1}]
    (tmp_path / "offsets.json").write_text(json.dumps({"version": 1, "partitions": partitions}))
    output = tool(cluster, DELETE_RECORDS, "--offset-json-file", tmp_path / "offsets.json")
    assert sorted(re.findall(r"-(\d)\s+low_watermark: (\d+)", output)) == [("0", "4"), ("1", "20")]
    assert [(record.partition, record.offset) for record in cluster.read(topic)] == [(0, n) for n in range(4, 10)]
