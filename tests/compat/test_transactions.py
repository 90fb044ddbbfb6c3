"""Runs exactly-once applications on Java's client and on librdkafka through crashes, and `kafka-transactions`."""

from __future__ import annotations

import json
import os
import signal
import sys
from contextlib import closing

import pytest

import rayqueue
from rayqueue.common.config.names import GROUPS_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.protocol.kafka import apis
from rayqueue.server.kafka.metadata_apis import GROUP_KEY_TYPE, TRANSACTION_KEY_TYPE
from rayqueue.testing import wait_until
from tests.compat import install
from tests.compat.admin_tools import table, tool
from tests.compat.harness import PROGRAMS_DIR, TIMEOUT_S, BackgroundProgram, Cluster, kill_leader, running, unique_name
from tests.server.kafka.support import RawKafkaConnection

pytestmark = pytest.mark.compat

COPIER = "org.apache.kafka.tools.TransactionalMessageCopier"
TRANSACTIONS = "org.apache.kafka.tools.TransactionsCommand"
RECORDS = 30_000


def wait_for_commits(copier: BackgroundProgram) -> None:
    def commits() -> int:
        return sum(json.loads(line).get("stage") == "ProcessLoop" for line in copier.lines())

    target = commits() + 5
    wait_until(lambda: commits() >= target or copier.process.poll() is not None, TIMEOUT_S, "more transactions")
    assert copier.process.poll() is None, "The copier has failed, or has finished before the faults."


@pytest.mark.parametrize("mode", [[], ["--group-mode", "--use-group-metadata"]], ids=["assigned", "group"])
def test_copier_copies_each_record_once(mode: list[str], cluster: Cluster) -> None:
    """The copier aborts transactions at random and is killed twice. Its last instance loses three leaders."""
    source, target, group = cluster.create_topic(1), cluster.create_topic(1), unique_name("group")
    with cluster.producer() as producer:
        for number in range(RECORDS):
            producer.produce(source, str(number))
    command = [*install.java(), COPIER, "--broker-list", cluster.bootstrap_servers, "--enable-random-aborts", *mode]
    command += ["--input-topic", source, "--input-partition", 0, "--output-topic", target, "--consumer-group", group]
    command += ["--transactional-id", unique_name("txn"), "--transaction-size", 20]

    for _ in range(2):
        with running(command) as copier:
            wait_for_commits(copier)
    with running(command) as copier:
        for topic in (target, TRANSACTION_STATE_TOPIC, GROUPS_TOPIC):
            wait_for_commits(copier)
            kill_leader(cluster, topic)
        wait_until(lambda: cluster.committed_offsets(group) == {0: RECORDS}, TIMEOUT_S, "the last commit")

    wait_until(lambda: len(cluster.read_committed(target)) >= RECORDS, TIMEOUT_S, "the last marker")
    assert [int(record.value) for record in cluster.read_committed(target)] == list(range(RECORDS))


def kill_coordinator(cluster: Cluster, key: str, key_type: int) -> None:
    """Kills the replica actor that coordinates a group or a transaction, and waits until the cluster has recovered."""
    host, port = cluster.bootstrap_servers.split(",")[0].split(":")
    with closing(RawKafkaConnection(host, int(port))) as connection:

        def find_endpoint() -> str | None:
            node = connection.call(apis.FIND_COORDINATOR, {"key": key, "key_type": key_type}, 3)
            return None if node["error_code"] else f"{node['host']}:{node['port']}"

        endpoint = wait_until(find_endpoint, TIMEOUT_S, "the coordinator")
        [victim] = [process for process in rayqueue.status(cluster.name).processes if process.endpoint == endpoint]
        os.kill(victim.pid, signal.SIGKILL)
        wait_until(lambda: find_endpoint() not in (None, endpoint), TIMEOUT_S, "the new coordinator")

    def has_recovered() -> bool:
        topics = [cluster.admin.describe_topic(topic) for topic in (GROUPS_TOPIC, TRANSACTION_STATE_TOPIC)]
        return all(len(partition.isr) == 3 for topic in topics for partition in topic.partitions)

    wait_until(has_recovered, TIMEOUT_S, "the recovery of the killed coordinator")


def test_librdkafka_application_survives_ten_crashes_without_a_restart(cluster: Cluster) -> None:
    """The crashes hit the coordinators of its group and of its transactions, and the leaders of its topics."""
    source, target, name = cluster.create_topic(), cluster.create_topic(), unique_name("doubler")
    program = PROGRAMS_DIR / "librdkafka_exactly_once.py"
    sent = 0

    def wait_for_progress() -> None:
        goal = application.lines().count("committed") + 3

        def has_committed() -> bool:
            nonlocal sent
            assert application.process.poll() is None, "The application has failed."
            producer.produce(source, str(sent), partition=sent % 3)
            sent += 1
            return application.lines().count("committed") >= goal

        wait_until(has_committed, 60, "more transactions")
        for _ in range(300):  # The next crash interrupts the work on these records.
            has_committed()

    command = [sys.executable, program, cluster.bootstrap_servers, source, target, name]
    with cluster.producer() as producer, running(command) as application:
        for victim in [GROUP_KEY_TYPE, TRANSACTION_KEY_TYPE, target, GROUP_KEY_TYPE, source] * 2:
            wait_for_progress()
            if isinstance(victim, str):
                kill_leader(cluster, victim)
            else:
                kill_coordinator(cluster, name, victim)
        wait_for_progress()
        producer.flush()
        wait_until(lambda: sum(cluster.committed_offsets(name).values()) == sent, TIMEOUT_S, "the last commit")

    wait_until(lambda: len(cluster.read_committed(target)) >= sent, TIMEOUT_S, "the last marker")
    assert sorted(int(record.value) for record in cluster.read_committed(target)) == list(range(0, 2 * sent, 2))


@pytest.mark.parametrize("action", ["abort", "forceTerminateTransaction"])
def test_operator_ends_an_open_transaction(action: str, cluster: Cluster) -> None:
    topic, name = cluster.create_topic(2), unique_name("txn")
    partition = ["--topic", topic, "--partition", 0]
    settings = {"transactional_id": name, "transaction_timeout_ms": TIMEOUT_S * 1000, **cluster.client_settings}
    with rayqueue.Producer(**settings) as transactional, cluster.producer() as plain:
        transactional.init_transactions()
        transactional.begin_transaction()
        for producer, value in [(transactional, b"aborted"), (plain, b"behind")]:
            for number in range(2):
                producer.produce(topic, value, partition=number)
            producer.flush()

        if action == "abort":
            [listed] = [row for row in table(tool(cluster, TRANSACTIONS, "list")) if row["TransactionalId"] == name]
            assert listed["TransactionState"] == "Ongoing"
            [described] = table(tool(cluster, TRANSACTIONS, "describe", "--transactional-id", name))
            assert sorted(described["TopicPartitions"].split(",")) == [f"{topic}-0", f"{topic}-1"]
            producers = table(tool(cluster, TRANSACTIONS, "describe-producers", *partition))
            starts = {row["ProducerId"]: row["CurrentTransactionStartOffset"] for row in producers}
            assert starts.pop(listed["ProducerId"]) == "0" and set(starts.values()) == {"None"}
            assert table(tool(cluster, TRANSACTIONS, "find-hanging", *partition, "--max-transaction-timeout", 0)) == []
        assert cluster.read_committed(topic) == []

        arguments = [*partition, "--start-offset", 0] if action == "abort" else ["--transactionalId", name]
        tool(cluster, TRANSACTIONS, action, *arguments)
        wait_until(lambda: len(cluster.read_committed(topic)) >= 2, TIMEOUT_S, "the markers of both partitions")
        with pytest.raises(rayqueue.errors.RayQueueError):
            transactional.commit_transaction()
    assert [record.value for record in cluster.read_committed(topic)] == [b"behind", b"behind"]
