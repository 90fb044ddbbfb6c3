"""`rayqueue status`, `rayqueue doctor`, the admin clients and the console agree on the health of a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import confluent_kafka
import pyarrow as pa
import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

import rayqueue
from rayqueue import aio
from rayqueue.admin import with_group_findings
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.errors import InvalidReplicationFactor, StorageError, UnknownTopicOrPartition
from rayqueue.testing import InProcessCluster, wait_until
from tests.console.monitored import Monitored
from tests.console.support import Api
from tests.support.cli_support import FAILURE, Cli

pytestmark = pytest.mark.slow


@pytest.fixture
def env(tmp_path: Path) -> Iterator[Monitored]:
    with (
        InProcessCluster(tmp_path, brokers=2, console=True) as cluster,
        rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
    ):
        yield Monitored(cluster, admin)


def assert_verdict(env: Monitored, subjects: set[str]) -> None:
    """Waits for findings about exactly these subjects, and checks that every view of the cluster shows them."""
    wait_until(lambda: {finding.subject for finding in env.admin.describe_health().findings} == subjects)
    env.sample_when(lambda sample: {finding.subject for finding in sample.status.findings} == subjects)
    assert env.scrape().value("rayqueue_healthy") == (not subjects)
    cli, exit_status = Cli(env.cluster.bootstrap_servers), FAILURE if subjects else 0
    assert {finding["subject"] for finding in cli.json("status", status=exit_status)["findings"]} == subjects
    checks = cli.json("doctor", status=exit_status)["checks"]
    assert {check["name"] for check in checks if check["result"] == "fail"} == subjects


def test_full_disk_is_reported_until_space_is_back(env: Monitored) -> None:
    env.admin.create_topic("events", 1, 1)
    leader = env.admin.describe_topic("events").partitions[0].leader
    assert_verdict(env, set())
    with rayqueue.Producer(env.servers) as producer, env.cluster.full_disk(leader):
        assert isinstance(producer.produce("events", b"x").exception(), StorageError)
        assert not env.admin.describe_health().healthy
        assert rejected(env) == {("events", "StorageError"): 1}
        assert_verdict(env, {"disks"})
        writable = [env.scrape().value("rayqueue_disk_writable", process=f"broker-{n}/replica-0") for n in (0, 1)]
        assert writable == [number != leader for number in (0, 1)]
    assert_verdict(env, set())  # No producer has written since.


def test_member_that_does_not_poll_is_reported_while_records_wait(env: Monitored) -> None:
    env.admin.create_topic("events", 1, 1)
    settings = {"max_poll_interval_ms": 200, "heartbeat_interval_ms": 50, "enable_auto_commit": False}
    with (
        rayqueue.Producer(env.servers) as producer,
        rayqueue.Consumer("events", env.servers, group_id="stuck", **settings) as consumer,
    ):
        wait_until(lambda: consumer.poll(0.05) is None and consumer.assignment())
        wait_until(lambda: env.admin.describe_group("stuck").members[0].problem)
        without_groups = env.admin.describe_health()
        assert without_groups.healthy
        producer.produce("events", b"x").result()
        assert_verdict(env, {"groups"})
        assert env.admin.describe_health().ready
        # This is how `rayqueue.status` completes what it has collected through Ray.
        assert not with_group_findings(without_groups, env.servers).healthy
    assert_verdict(env, set())


def test_stopped_processes_are_reported(env: Monitored) -> None:
    env.cluster.stop_replica(1)  # The broker itself keeps running, and no partition is affected.
    assert_verdict(env, {"brokers"})
    env.cluster.start_replica(1)
    assert_verdict(env, set())
    env.cluster.stop_coordinator(0)
    assert_verdict(env, {"coordinator"})


def test_concurrent_requests_share_polls(env: Monitored) -> None:
    async def describe() -> list[ClusterStatus]:
        async with aio.AdminClient(env.servers) as admin:
            return await asyncio.gather(*(admin.describe_health() for _ in range(40)))

    assert all(status.healthy for status in asyncio.run(describe()))
    polls = env.scrape().value(
        "rayqueue_request_duration_seconds_count", process="coordinator-0", request="ReportHealth"
    )
    assert polls < 20


# Rejected requests


def rejected(env: Monitored) -> dict[tuple[str, str], int]:
    return {(one.topic, one.error): one.count for one in env.admin.describe_health().rejections}


def test_missing_topic_of_a_kafka_producer_is_shown_until_it_is_created(env: Monitored) -> None:
    producer = confluent_kafka.Producer({**env.servers, "client.id": "connector"})
    producer.produce("orders", b"x")
    wait_until(lambda: ("orders", "UnknownTopicOrPartition") in rejected(env))

    checks = Cli(env.cluster.bootstrap_servers).json("doctor")["checks"]
    (check,) = [check for check in checks if check["name"] == "rejected requests"]
    assert check["result"] == "warn" and "connector" in check["found"] and "'orders'" in check["advice"]
    assert env.scrape().total("rayqueue_rejected_requests_total", topic="orders", error="UnknownTopicOrPartition") >= 1
    (shown,) = Api(env.cluster.console_url).get("/api/overview").json()["rejections"]
    assert shown["message"] == check["advice"]

    env.admin.create_topic("orders")
    assert producer.flush(30) == 0
    assert rejected(env) == {}


def test_rejections_of_both_protocols_are_counted_once(env: Monitored) -> None:
    env.admin.create_topic("typed", schema=pa.schema({"n": pa.int8()}))
    env.admin.create_topic("keyed", config={"cleanup.policy": "compact"})
    producer = confluent_kafka.Producer(env.servers)
    producer.produce("typed", b'{"n": "text"}')  # The conversion rejects this record.
    producer.produce("keyed", b"no key")  # The log rejects this one.
    assert producer.flush(30) == 0
    kafka = AdminClient(env.servers)
    entry = ConfigEntry("retention.ms", "soon", incremental_operation=AlterConfigOpType.SET)
    change = ConfigResource("topic", "keyed", incremental_configs=[entry])
    for futures in (kafka.create_topics([NewTopic("kafka", 1, 9)]), kafka.incremental_alter_configs([change])):
        assert all(future.exception(30) for future in futures.values())

    with pytest.raises(InvalidReplicationFactor):
        env.admin.create_topic("native", 1, 9)
    with pytest.raises(UnknownTopicOrPartition):
        env.admin.describe_topic("absent")

    counts = rejected(env)
    assert counts.pop(("absent", "UnknownTopicOrPartition")) >= 1
    assert counts == {
        ("typed", "InvalidRecord"): 1,
        ("keyed", "InvalidRecord"): 1,
        ("keyed", "ConfigError"): 1,
        ("kafka", "InvalidReplicationFactor"): 1,
        ("native", "InvalidReplicationFactor"): 1,
    }
    assert env.admin.describe_health().healthy


def test_normal_operation_and_a_failover_reject_nothing(env: Monitored) -> None:
    for _ in range(2):
        env.admin.create_topic("events", 2, 2, config={"min.insync.replicas": 1}, exist_ok=True)
    env.admin.create_topic("temporary")
    env.admin.delete_topic("temporary")
    with (
        rayqueue.Producer(env.servers) as producer,
        rayqueue.Consumer(env.servers, group_id="g", auto_offset_reset="earliest") as consumer,
    ):
        consumer.subscribe(["events"])
        for restart in (True, False):
            for partition in (0, 1):
                producer.produce("events", b"x", partition=partition).result()
                assert consumer.poll(30) is not None
            consumer.commit()
            if restart:
                env.cluster.stop_broker(1)
                env.cluster.start_broker(1)
    assert rejected(env) == {}


def test_overview_shows_the_free_disk_space_of_each_broker(env: Monitored) -> None:
    env.sample_when(lambda sample: all(broker.disk_free_bytes for broker in sample.brokers))
    nodes = Api(env.cluster.console_url).get("/api/overview").json()["nodes"]
    brokers = [broker for node in nodes for broker in node["brokers"]]
    assert [0 < broker["disk_free_bytes"] <= broker["disk_total_bytes"] for broker in brokers] == [True, True]


def test_status_recognizes_unnamed_queues(env: Monitored) -> None:
    queues = [rayqueue.Queue(bootstrap_servers=env.cluster.bootstrap_servers) for _ in range(2)]
    queues[0].put("item")
    queues[1].put("item")
    queues[1].get()
    summary = env.admin.describe_health().format()
    assert "(2 unnamed)" in summary
    assert [queue.name for queue in queues if queue.name in summary] == []
    for queue in queues:
        queue.shutdown()
