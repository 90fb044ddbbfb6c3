"""The scrubber finds damage in closed segments that no client reads."""

from __future__ import annotations

import pytest

from rayqueue import TopicPartition
from rayqueue.testing import wait_until
from tests.support.cli_support import Cli, advised
from tests.support.env import Env, numbers, take

RECORDS = 20
ALL = list(range(RECORDS))
FAST = {"log.retention.check.interval.ms": 50, "log.scrubber.interval.ms": 50}


def filled_topic(env: Env, compression: str = "none", **options) -> str:
    config = {"segment.bytes": 8192, "segment.compression": compression, **options.pop("config", {})}
    topic = env.topic(config=config, **options)
    env.fill_batches(topic, RECORDS)
    return topic


@pytest.mark.parametrize("compression", ["none", pytest.param("zstd", marks=pytest.mark.slow)])
def test_damaged_follower_heals_without_a_reader_and_without_a_trace(start_cluster, compression: str) -> None:
    env = start_cluster(brokers=2, config=FAST)
    topic = filled_topic(env, compression)
    (follower,) = env.followers(topic)
    intact = env.stored_bytes(env.leader(topic), topic)
    wait_until(lambda: env.stored_bytes(follower, topic) == intact)
    if compression == "zstd":
        wait_until(lambda: env.cluster.segment_files(follower, topic)[0].suffix == ".zst")
    epoch = env.partition(topic).leader_epoch
    env.cluster.corrupt_record(follower, topic, offset=3)

    wait_until(lambda: env.partition(topic).leader_epoch > epoch)
    env.wait_for_isr(topic, [0, 1])
    wait_until(lambda: not list(env.cluster.data_dir.glob("*/partitions/*.quarantine")))
    assert env.stored_bytes(follower, topic) == intact
    wait_until(lambda: not env.admin.describe_health().problems)


@pytest.mark.slow
@pytest.mark.parametrize("brokers", [1, 2], ids=["one replica", "the other replica is down"])
def test_only_copy_that_is_online_keeps_serving(start_cluster, brokers: int) -> None:
    env = start_cluster(brokers=brokers, config=FAST)
    topic = filled_topic(env, config={"min.insync.replicas": brokers})
    leader = env.leader(topic)
    for follower in env.followers(topic):
        env.cluster.stop_replica(follower)
    env.wait_for_isr(topic, [leader])
    env.cluster.corrupt_record(leader, topic, offset=3)
    stored = env.stored_bytes(leader, topic)

    wait_until(lambda: [text for text in env.admin.describe_health().problems if "is damaged" in text])
    consumer = env.consumer()
    consumer.assign([TopicPartition(topic, 0, 4)])
    assert numbers(take(consumer, RECORDS - 4)) == ALL[4:]
    assert (env.leader(topic), env.stored_bytes(leader, topic)) == (leader, stored)

    for follower in env.followers(topic):
        env.cluster.start_replica(follower)
        env.wait_for_isr(topic, [0, 1])
        assert env.read_numbers(topic) == ALL
        assert (env.leader(topic), len(env.partition(topic).isr)) == (follower, 2)


def test_status_names_the_way_out_if_every_replica_is_needed(start_cluster) -> None:
    env = start_cluster(brokers=2, config=FAST)
    topic = filled_topic(env, config={"min.insync.replicas": 2})
    (follower,) = env.followers(topic)
    epoch = env.partition(topic).leader_epoch
    env.cluster.corrupt_record(follower, topic, offset=3)

    (report,) = wait_until(lambda: [text for text in env.admin.describe_health().problems if "is damaged" in text])
    env.fill_batches(topic, 1, start=RECORDS)
    assert env.partition(topic).leader_epoch == epoch

    Cli(env.servers)(*advised(report)["alter-config"])
    wait_until(lambda: env.partition(topic).leader_epoch > epoch and not env.admin.describe_health().problems)
    env.wait_for_isr(topic, [0, 1])
    assert env.stored_bytes(follower, topic) == env.stored_bytes(env.leader(topic), topic)


@pytest.mark.parametrize("way_out", ["start the replica", "reassign"])
def test_status_explains_why_a_reassignment_to_a_damaged_replica_waits(start_cluster, way_out: str) -> None:
    env = start_cluster(brokers=3, config=FAST)
    topic = filled_topic(env)
    intact, (damaged, stopped) = env.leader(topic), env.followers(topic)
    env.cluster.stop_replica(stopped)
    env.wait_for_isr(topic, sorted([intact, damaged]))
    env.cluster.corrupt_record(damaged, topic, offset=3)

    def status():
        return next(one for one in env.admin.describe_health().topics if one.name == topic).partitions[0]

    wait_until(lambda: status().damaged == [damaged])
    env.admin.reassign_partitions({(topic, 0): [damaged]})
    assert f"damaged replicas on brokers {damaged}" in wait_until(lambda: status().reassignment_wait)

    if way_out == "reassign":
        env.admin.reassign_partitions({(topic, 0): [intact]})
    else:
        env.cluster.start_replica(stopped)
    wait_until(lambda: len(status().replicas) == 1)
    assert env.read_numbers(topic) == ALL
