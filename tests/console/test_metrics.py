"""The console's samples and `/metrics` agree with the admin client and with what the clients did."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import confluent_kafka
import pytest

import rayqueue
from rayqueue import TopicPartition, aio
from rayqueue.common.format import codec
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.console.sample import Sample
from rayqueue.testing import wait_until
from tests.console.monitored import Monitored, monitored_cluster
from tests.console.support import Api
from tests.server.schema_registry.support import Rest

HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def env(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Monitored]:
    yield from monitored_cluster(tmp_path_factory.mktemp("cluster"))


@pytest.fixture
def own_env(tmp_path: Path) -> Iterator[Monitored]:
    yield from monitored_cluster(tmp_path)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


@pytest.mark.slow
def test_figures_agree_with_the_admin_client(env: Monitored) -> None:
    group_id = 'a "group"\\\nname'
    env.admin.create_topic("orders", 3, 2)
    env.produce("orders", [now_ms()] * 10, partition=0)
    env.produce("orders", [now_ms()] * 5, partition=1)
    env.admin.delete_records({("orders", 1): 2})
    env.admin.reset_group_offsets(group_id, {("orders", 0): 4})

    topic, group, sample = env.admin.describe_topic("orders"), env.admin.describe_group(group_id), env.sample()
    assert sample.status.healthy
    assert [broker.description for broker in sample.brokers] == env.admin.describe_cluster().brokers
    sampled = sample.topics["orders"]
    assert (sampled.records, sampled.size, sampled.groups) == (13, topic.size, {group_id: 9})
    offsets = zip(sample.groups[group_id].description.offsets, group.offsets, strict=True)
    assert all(dataclasses.replace(one, lag_s=other.lag_s) == other for one, other in offsets)

    scrape = env.scrape()
    assert (scrape.value("kafka_brokers"), scrape.value("kafka_topic_partitions", topic="orders")) == (3, 3)
    for partition, offset in zip(topic.partitions, group.offsets, strict=True):
        expected = {
            "topic_partition_current_offset": partition.end_offset,
            "topic_partition_oldest_offset": partition.start_offset,
            "topic_partition_leader": partition.leader,
            "topic_partition_replicas": 2,
            "topic_partition_in_sync_replica": 2,
            "topic_partition_under_replicated_partition": 0,
            "consumergroup_current_offset": -1 if offset.committed is None else offset.committed,
            "consumergroup_lag": offset.lag,
        }
        labels = {"topic": "orders", "partition": partition.partition}
        assert {name: scrape.value(f"kafka_{name}", **labels) for name in expected} == expected
    assert scrape.value("kafka_consumergroup_members", consumergroup=group_id) == 0
    assert scrape.value("rayqueue_consumergroup_lag_records", consumergroup=group_id) == group.lag
    assert scrape.value("rayqueue_topic_size_bytes", topic="orders") == topic.size
    assert scrape.value("rayqueue_topic_mean_batch_records", topic="orders") == topic.rows_per_batch
    assert scrape.total("rayqueue_records_in_total", topic="orders") == 15
    assert scrape.total("rayqueue_fsync_duration_seconds_count") >= 4
    assert len(fills := scrape.values("rayqueue_journal_fill_ratio")) == 3 and all(0 <= fill < 0.1 for fill in fills)
    assert scrape.total("rayqueue_request_duration_seconds_count", protocol="native", request="Produce") >= 2
    assert len(scrape.values("rayqueue_disk_free_bytes")) == 3


@pytest.mark.slow
def test_lag_in_seconds_is_the_age_of_the_first_uncommitted_record(env: Monitored) -> None:
    env.admin.create_topic("ages", 2)
    started_ms = now_ms()
    env.produce("ages", [started_ms - hours * HOUR_MS for hours in (9, 7, 5)])
    env.produce("ages", [started_ms - 3 * HOUR_MS] * 2)
    env.produce("ages", [started_ms + HOUR_MS // 2], partition=1)  # The producer's clock is ahead.

    for committed, hours in [(0, 9), (1, 7), (4, 3), (5, 0)]:
        env.admin.reset_group_offsets("ages", {("ages", 0): committed})
        group = env.admin.describe_group("ages")
        scraped = env.scrape().value("rayqueue_consumergroup_lag_seconds", consumergroup="ages")
        assert [age // 3600 for age in (group.lag_s, group.to_dict()["lag_s"], scraped)] == [hours] * 3
        assert (group.offsets[1].lag, group.offsets[1].lag_s) == (1, 0)


@pytest.mark.slow
def test_idle_consumer_has_no_lag_in_seconds(env: Monitored) -> None:
    topics = ("uncommitted", "expired", "abandoned", "behind")
    for topic in topics:
        env.admin.create_topic(topic, 2)
        for partition in (0, 1):
            env.produce(topic, [now_ms() - (5 + partition) * HOUR_MS] * 2, partition)
    env.admin.reset_group_offsets("idle", {(topic, 0): 0 for topic in topics[1:]})
    env.admin.delete_records({("expired", 0): 1})
    with closing(confluent_kafka.Consumer({**env.servers, "group.id": "idle", "enable.auto.commit": False})) as member:
        member.subscribe(["uncommitted", "expired", "behind"])
        wait_until(lambda: member.poll(0.05) or member.assignment())
        scrape = env.scrape()
    found = [scrape.values("rayqueue_consumergroup_lag_seconds", consumergroup="idle", topic=name) for name in topics]
    assert [[age // 3600 for age in ages] for ages in found] == [[], [], [], [5]]


@pytest.mark.slow
def test_sampling_does_not_write_to_the_offsets_topic(env: Monitored) -> None:
    env.admin.create_topic("quiet")
    env.admin.reset_group_offsets("quiet", {("quiet", 0): 0})
    before = env.sample_when(lambda sample: sample.groups_complete).topics["__consumer_offsets"].records
    assert env.sample().topics["__consumer_offsets"].records == before


@pytest.mark.slow
@pytest.mark.parametrize("mapped", [False, True])
def test_native_traffic_and_client_metrics(env: Monitored, mapped: bool) -> None:
    topic = f"native-{mapped}"
    env.admin.create_topic(topic)
    with rayqueue.Producer(env.servers) as producer:
        assert producer.metrics()["request-latency-avg"] is None
        for _ in range(20):
            producer.produce(topic, b"x" * 1000)
    sent = producer.metrics()
    assert (sent["record-send-total"], sent["record-error-total"], sent["requests-in-flight"]) == (20, 0, 0)
    assert sent["byte-total"] > 20_000 and sent["request-latency-max"] > 0
    assert sent["buffer-available-bytes"] == sent["buffer-total-bytes"]

    settings = {"group_id": topic, "auto_offset_reset": "earliest", "mapped_reads": mapped, "enable_auto_commit": False}
    with rayqueue.Consumer(env.servers, **settings) as consumer:
        consumer.subscribe([topic])
        assert consumer.poll(10) is not None
        assert (consumer.metrics()["records-consumed-total"], consumer.metrics()["records-lag-max"]) == (1, 19)
        while consumer.position(TopicPartition(topic, 0)) < 20:
            consumer.consume(7)
        consumer.commit()
        read = consumer.metrics()
    expected = {"records-consumed-total": 20, "records-lag-max": 0, "commit-total": 1, "rebalance-total": 1}
    assert {name: read[name] for name in expected} == expected

    wait_until(lambda: env.scrape().total("rayqueue_records_out_total", topic=topic) == 20)
    scrape = env.scrape()
    assert scrape.total("rayqueue_bytes_in_total", topic=topic) == read["bytes-consumed-total"]
    assert scrape.total("rayqueue_bytes_out_total", topic=topic) == read["bytes-consumed-total"]


def test_asyncio_client_metrics(env: Monitored) -> None:
    async def run() -> None:
        async with aio.Producer(env.servers) as producer:
            await producer.send_and_wait("aio", b"x")
            assert producer.metrics()["record-send-total"] == 1
        async with aio.Consumer("aio", bootstrap_servers=servers, auto_offset_reset="earliest") as consumer:
            assert await consumer.poll(10) is not None
            assert consumer.metrics()["records-consumed-total"] == 1

    servers = env.cluster.bootstrap_servers
    env.admin.create_topic("aio")
    asyncio.run(run())


@pytest.mark.slow
def test_traffic_of_kafka_clients(env: Monitored) -> None:
    env.admin.create_topic("kafka")
    producer = confluent_kafka.Producer(env.servers)
    for _ in range(10):
        producer.produce("kafka", b"x")
    assert producer.flush(30) == 0
    with closing(confluent_kafka.Consumer({**env.servers, "group.id": "kafka", "fetch.wait.max.ms": 10})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition("kafka", 0, 3)])
        assert len(consumer.consume(7, 30)) == 7
        scrape = env.scrape()
    assert [scrape.total(f"rayqueue_records_{way}_total", topic="kafka") for way in ("in", "out")] == [10, 7]
    assert scrape.total("rayqueue_request_duration_seconds_count", protocol="kafka", request="Produce") >= 1
    assert scrape.total("rayqueue_connections", peer="kafka") >= 2


@pytest.mark.slow
def test_failed_process_costs_only_its_own_figures(own_env: Monitored) -> None:
    env = own_env
    env.admin.create_topic("single", 3, 1)
    env.admin.create_topic("replicated", 3, 3)
    lost, kept = (
        next(p.partition for p in env.admin.describe_topic("single").partitions if p.leader == b) for b in (1, 2)
    )
    env.admin.reset_group_offsets("g", {("single", lost): 0})
    env.sample()

    env.cluster.stop_replica(1)
    sample = env.sample_when(lambda s: s.status.offline and s.groups_complete and s.topics["replicated"].size == 0)
    assert not sample.status.healthy and sample.status.offline == [("single", lost)]
    assert (sample.topics["single"].size, sample.groups["g"].lag, sample.groups["g"].lag_s, sample.lag) == (None,) * 4
    scrape = env.scrape()
    assert scrape.value("rayqueue_process_up", process="broker-1/replica-0") == 0
    assert scrape.value("rayqueue_offline_replicas", broker=1) == scrape.value("rayqueue_broker_replicas", broker=1)
    for name in ("kafka_topic_partition_current_offset", "kafka_consumergroup_lag"):
        assert [scrape.values(name, topic="single", partition=number) for number in (lost, kept)] == [[], [0]]
    assert scrape.total("rayqueue_leader_elections_total") >= 1
    assert scrape.total("rayqueue_isr_shrinks_total") == 3 + 2  # The offsets topic has two partitions.
    assert env.events() >= {("broker", "warning"), ("election", "warning"), ("isr", "warning")}

    env.cluster.start_replica(1)
    env.sample_when(lambda sample: sample.status.healthy and sample.lag == 0)
    assert env.events() >= {("broker", "info"), ("isr", "info")}


@pytest.mark.slow
def test_rates_survive_a_restart_and_a_missing_coordinator_is_reported(own_env: Monitored) -> None:
    env = own_env
    env.admin.create_topic("busy", 3, 1)
    partition = next(p.partition for p in env.admin.describe_topic("busy").partitions if p.leader == 1)

    def has_traffic(sample: Sample) -> bool:
        env.produce("busy", [now_ms()] * 100, partition)
        assert sample.rates is None or min(sample.rates) >= 0
        return sample.rates is not None and sample.rates.records_in > 0

    env.sample_when(has_traffic)
    env.cluster.stop_replica(1)
    env.cluster.start_replica(1)
    env.sample_when(has_traffic)

    with env.cluster.isolate_coordinator(0):
        scrape = env.scrape()
    assert (scrape.value("rayqueue_active_coordinator"), scrape.value("rayqueue_healthy")) == (0, 0)
    assert scrape.value("kafka_topic_partition_current_offset", topic="busy", partition=partition) > 0
    assert ("coordinator", "error") in env.events()


@pytest.mark.slow
def test_hanging_process_does_not_block_the_sample(own_env: Monitored) -> None:
    env, release = own_env, threading.Event()
    env.sample()
    env.cluster._replicas[2, 0].loop.call_soon_threadsafe(release.wait)
    try:
        scrape = env.scrape()
    finally:
        release.set()
    assert [scrape.value("rayqueue_process_up", process=f"broker-{b}/replica-0") for b in range(3)] == [1, 1, 0]
    assert [len(scrape.values("rayqueue_log_size_bytes", broker=b)) for b in range(3)] == [1, 1, 0]


@pytest.mark.slow
def test_metrics_and_overview_show_the_releases_and_the_feature_level(env: Monitored):
    scrape, level = env.scrape(), THIS_RELEASE.max_level
    assert scrape.value("rayqueue_feature_level") == level
    with_release = scrape.total("rayqueue_process_info", release=rayqueue.__version__, max_feature_level=level)
    assert with_release == len(scrape.values("rayqueue_process_up"))
    assert scrape.total("rayqueue_process_info", codec=codec.NAME) == with_release
    overview = Api(env.cluster.console_url).get("/api/overview").json()
    assert (overview["releases"], overview["feature_level"]) == ([rayqueue.__version__], level)
    assert {release for node in overview["nodes"] for one in node["brokers"] for release in one["releases"]} == {
        rayqueue.__version__
    }


@pytest.mark.slow
def test_schema_registry_reports_its_size_and_its_requests(env: Monitored) -> None:
    rest = Rest(env.cluster.schema_registry_url)
    for schema in ('"int"', '"long"'):
        rest.register("counted-value", schema)
    env.sample_when(lambda sample: sample.registry_size.versions == 2)
    scrape = env.scrape()
    assert [scrape.value(f"rayqueue_schema_registry_{name}") for name in ("subjects", "versions")] == [1, 2]
    assert scrape.value("rayqueue_schema_registry_bytes") > 0
    labels = {"protocol": "http", "request": "POST /subjects/{subject}/versions"}
    assert scrape.value("rayqueue_request_duration_seconds_count", **labels) == 2
