"""Runs TransactionalMessageCopier, the client of Kafka's system test for transactions, and `kafka-transactions`."""

from __future__ import annotations

import json

import pytest

import rayqueue
from rayqueue.config.names import GROUPS_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.testing import wait_until
from tests.compat import install
from tests.compat.harness import TIMEOUT_S, BackgroundProgram, Cluster, kill_leader, running, unique_name
from tests.compat.test_admin_commands import table, tool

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
