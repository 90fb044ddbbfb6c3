"""Runs Java's VerifiableShareConsumer, `kafka-share-groups` and confluent-kafka's share consumer."""

from __future__ import annotations

import contextlib
from pathlib import Path

import confluent_kafka
import pytest

from rayqueue.testing import wait_until
from tests.compat.admin_tools import CONFIGS, command, table, tool
from tests.compat.harness import TIMEOUT_S, Cluster, kill_leader, run, running, unique_name, write_properties
from tests.compat.verifiable_clients import events, records, wait_for_more_acks

pytestmark = pytest.mark.compat

SHARE_GROUPS = "org.apache.kafka.tools.consumer.group.ShareGroupCommand"


@pytest.fixture
def group(cluster: Cluster) -> str:
    """A share group that starts at the beginning of its topics."""
    group = unique_name("share")
    tool(cluster, CONFIGS, "--alter", "--group", group, "--add-config", "share.auto.offset.reset=earliest")
    return group


def share_consumer(cluster: Cluster, topic: str, group: str, mode: str) -> list[object]:
    options = ["--topic", topic, "--group-id", group, f"--acknowledgement-mode={mode}", "--verbose"]
    return command(cluster, "org.apache.kafka.tools.VerifiableShareConsumer", *options)


def progress(cluster: Cluster, group: str) -> dict[int, tuple[str, str]]:
    """Returns the start offset and the lag of each partition, for a group that reads one topic."""
    rows = table(tool(cluster, SHARE_GROUPS, "--describe", "--group", group))
    return {int(row["PARTITION"]): (row["START-OFFSET"], row["LAG"]) for row in rows}


@pytest.mark.parametrize(("mode", "fault"), [("async", "no-fault"), ("sync", "kill")])
def test_java_share_consumers_finish_every_record(
    mode: str, fault: str, cluster: Cluster, group: str, tmp_path: Path
) -> None:
    """Two members share the partitions, and one of them leaves while the producer is running."""
    topic = cluster.create_topic(3)
    settings = write_properties(tmp_path / "producer.properties", {"enable.idempotence": "true", "retries": 1_000_000})
    options = ["--topic", topic, "--command-config", settings, "--throughput=200", "--repeating-keys=100"]

    with contextlib.ExitStack() as stack:
        producer = stack.enter_context(running(command(cluster, "org.apache.kafka.tools.VerifiableProducer", *options)))
        first, second = (stack.enter_context(running(share_consumer(cluster, topic, group, mode))) for _ in range(2))
        wait_until(lambda: all(events(one, "record_data") for one in (first, second)), TIMEOUT_S, "records at both")
        if fault == "kill":
            kill_leader(cluster, topic)
        first.stop()
        wait_for_more_acks(producer)
        producer.stop()
        finished = {partition: (str(end), "0") for partition, end in cluster.end_offsets(topic).items()}
        wait_until(lambda: progress(cluster, group) == finished, TIMEOUT_S, "the last acknowledgements")
        assert second.process.poll() is None
        second.stop()
        consumed = [record for consumer in (first, second) for record in records(consumer, "record_data")]
        acknowledgements = [event for one in (first, second) for event in events(one, "offsets_acknowledged")]

    stored = [(record.partition, record.offset, record.value.decode()) for record in cluster.read(topic)]
    assert sorted(set(consumed)) == stored
    if fault == "no-fault":
        assert all(event["success"] for event in acknowledgements)
        assert len(consumed) == len(stored)


def test_kafka_share_groups(cluster: Cluster, group: str) -> None:
    topic = cluster.create_topic(2)
    with cluster.producer() as producer:
        for number in range(20):
            producer.produce(topic, b"value", partition=number % 2)
    assert "share.auto.offset.reset=earliest" in tool(cluster, CONFIGS, "--describe", "--group", group)

    with running(share_consumer(cluster, topic, group, "sync")) as consumer:
        wait_until(lambda: len(events(consumer, "record_data")) == 20, TIMEOUT_S, "all records")
        assert {"GROUP": group, "STATE": "Stable"} in table(tool(cluster, SHARE_GROUPS, "--list", "--state"))
        [member] = table(tool(cluster, SHARE_GROUPS, "--describe", "--members", "--group", group))
        assert member["ASSIGNMENT"] == f"{topic}:0,1"
        refused = run(command(cluster, SHARE_GROUPS, "--delete", "--group", group), check=False)
        assert "not EMPTY" in refused.stdout + refused.stderr
        consumer.stop()
    assert progress(cluster, group) == {0: ("10", "0"), 1: ("10", "0")}

    tool(cluster, SHARE_GROUPS, "--reset-offsets", "--group", group, "--topic", topic, "--to-earliest", "--execute")
    assert progress(cluster, group) == {0: ("0", "10"), 1: ("0", "10")}
    tool(cluster, SHARE_GROUPS, "--delete-offsets", "--group", group, "--topic", topic)
    assert topic not in tool(cluster, SHARE_GROUPS, "--describe", "--group", group)
    tool(cluster, SHARE_GROUPS, "--delete", "--group", group)
    assert group not in tool(cluster, SHARE_GROUPS, "--list")


def test_confluent_share_consumer_continues_after_a_failover(cluster: Cluster, group: str) -> None:
    topic, received = cluster.create_topic(3), set[bytes]()
    settings = {"bootstrap.servers": cluster.bootstrap_servers, "group.id": group}

    with contextlib.closing(confluent_kafka.ShareConsumer(settings)) as consumer, cluster.producer() as producer:
        consumer.subscribe([topic])

        def exchange(numbers: range) -> None:
            values = {b"%d" % number for number in numbers}
            for number in numbers:
                producer.produce(topic, b"%d" % number, partition=number % 3)

            def has_received_all() -> bool:
                received.update(message.value() for message in consumer.poll(0.1))
                return received >= values

            wait_until(has_received_all, TIMEOUT_S, "the records")
            assert not any(consumer.commit_sync(TIMEOUT_S).values())

        exchange(range(300))
        kill_leader(cluster, topic)
        received.clear()
        exchange(range(300, 600))
    assert len(received) == 300
    assert progress(cluster, group) == dict.fromkeys(range(3), ("200", "0"))
