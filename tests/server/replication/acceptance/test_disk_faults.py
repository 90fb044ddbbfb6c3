"""A full, failing or hanging disk on one broker loses no acknowledged record."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest

from rayqueue import TopicPartition, errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.env import TIMEOUT, Env, continuous_traffic, take


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["full_disk", "failing_disk"])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_broker_with_a_bad_disk_leaves_the_isr_without_client_errors(start_cluster, fault, role):
    # The lag limit is out of reach, so only the disk error can remove the broker from the ISR.
    env = start_cluster(brokers=3, config={"replica.lag.time.max.ms": 600_000})
    topic = env.topic()
    victim = env.leader(topic) if role == "leader" else env.followers(topic)[0]
    with continuous_traffic(env, topic) as traffic:
        with getattr(env.cluster, fault)(victim):
            env.wait_for_isr(topic, {0, 1, 2} - {victim})
            traffic.wait_for_progress()
        if fault == "failing_disk":
            env.restart_replica(victim)
        env.wait_for_isr(topic)
    env.move_leader(topic, victim)
    assert env.read_numbers(topic) == traffic.consumed


@pytest.mark.slow
def test_follower_with_a_hanging_disk_leaves_the_isr_and_rejoins(start_cluster):
    env = start_cluster(brokers=3, config={"replica.lag.time.max.ms": 1000})
    topic = env.topic()
    leader, (victim, other) = env.leader(topic), env.followers(topic)
    with continuous_traffic(env, topic) as traffic:
        with env.cluster.hanging_disk(victim):
            env.wait_for_isr(topic, [leader, other])
            traffic.wait_for_progress()
        env.wait_for_isr(topic)


@pytest.mark.slow
def test_write_to_a_hanging_disk_is_acknowledged_only_after_it_completes(single: Env):
    topic, producer = single.topic(), single.producer()
    producer.produce(topic, b"0").result(TIMEOUT)
    with single.cluster.hanging_disk(0):
        pending = producer.produce(topic, b"1")
        assert producer.flush(0.3) == 1
    assert pending.result(TIMEOUT).offset == 1
    assert single.read_numbers(topic) == [0, 1]


@pytest.mark.slow
def test_replica_whose_disk_failed_does_not_lead_after_a_restart(replicated: Env):
    """After a write error, the kernel may have dropped acknowledged records from the page cache."""
    env, cluster = replicated, replicated.cluster
    topic = env.topic(replication_factor=2, config={"min.insync.replicas": 2})
    witness = env.topic()  # Its ISR shows which brokers the coordinator considers lost.
    first, (second,) = env.leader(topic), env.followers(topic)
    env.fill_batches(topic, 10)
    with cluster.failing_disk(first):
        env.producer(acks=1).produce(topic, b"10").result(TIMEOUT)
        env.wait_for_isr(topic, [second])
        cluster.stop_replica(first)
    for segment in cluster.segment_files(first, topic):
        segment.unlink()
    cluster.stop_replica(second)
    env.wait_for_isr(witness, {0, 1, 2} - {first, second})
    cluster.start_replica(first)
    cluster.start_replica(second)
    env.wait_for_isr(topic, [first, second])
    assert env.read_numbers(topic) == list(range(11))


@pytest.mark.slow
def test_idle_leader_resigns_when_its_disk_fails_during_retention(start_cluster):
    env = start_cluster(brokers=2, config={"log.retention.check.interval.ms": 50})
    topic = env.topic()
    env.fill(topic, 1)
    leader, (follower,) = env.leader(topic), env.followers(topic)
    with env.cluster.failing_disk(leader):
        env.admin.alter_topic_config(topic, {"retention.ms": 1})
        env.wait_for_isr(topic, [follower])
        assert env.leader(topic) == follower


def test_full_disk_of_the_only_replica_raises_storage_error_until_there_is_space(single: Env):
    topic, producer = single.topic(), single.producer()
    with single.cluster.full_disk(0), pytest.raises(errors.StorageError):
        producer.produce(topic, b"0").result(TIMEOUT)
    producer.produce(topic, b"1").result(TIMEOUT)
    assert single.read_numbers(topic) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("action", ["retention", "delete_records"])
def test_deleting_records_on_a_full_disk_frees_a_part_of_the_active_segment(start_cluster, action):
    env = start_cluster(config={"log.retention.check.interval.ms": 50})
    # A full disk also starts the compression, and a segment that is compressed first is never trimmed.
    topic = env.topic(config={"segment.compression": "none"})
    env.fill_batches(topic, 20, size=1000)
    with env.cluster.full_disk(0):
        if action == "retention":
            env.admin.alter_topic_config(topic, {"retention.records": 5})
        else:
            env.admin.delete_records({(topic, 0): 15})
        wait_until(lambda: [int(path.name[:20]) for path in env.cluster.segment_files(0, topic)] == [15])
        assert env.read_numbers(topic) == list(range(15, 20))


@pytest.mark.slow
def test_segments_have_at_most_half_of_the_current_reserve(start_cluster):
    env = start_cluster()
    topic = env.topic()
    env.admin.alter_cluster_config({"log.disk.reserved.bytes": "2MiB"})
    env.fill_batches(topic, 10, size=300_000)
    assert [int(path.stem) for path in env.cluster.segment_files(0, topic)] == [0, 3, 6, 9]


@pytest.mark.slow
def test_groups_and_metadata_work_on_a_full_disk(single: Env):
    topic = single.topic()
    single.fill(topic, 3)
    with single.cluster.full_disk(0):
        consumer = single.consumer(topic, group_id="readers", auto_offset_reset="earliest")
        take(consumer, 3)
        consumer.commit()
        single.admin.create_topic("new")
        assert [one.offset for one in consumer.committed([TopicPartition(topic, 0)])] == [3]


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["log", "directory"])
def test_leader_that_lost_its_files_during_a_restart_copies_them_again(start_cluster, lost):
    env = start_cluster(brokers=3)
    topic = env.topic()
    env.fill_batches(topic, 10)
    victim = env.leader(topic)
    env.cluster.stop()
    directory = env.cluster.data_dir / str(victim)
    for path in [directory] if lost == "directory" else list(directory.glob(f"*/{topic}-*")):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    with InProcessCluster(env.cluster.data_dir, brokers=0) as cluster:
        for broker_id in sorted(range(3), key=lambda one: one != victim):
            cluster.start_broker(broker_id)
        with closing(Env(cluster)) as restarted:
            restarted.wait_for_isr(topic)
            restarted.move_leader(topic, victim)
            assert restarted.read_numbers(topic) == list(range(10))


def test_replica_that_starts_on_a_full_disk_serves_once_there_is_space(start_cluster):
    env = start_cluster(config={"log.retention.check.interval.ms": 100})
    topic = env.topic()
    env.fill(topic, 1)
    env.cluster.stop_replica(0)
    env.cluster.segment_files(0, topic)[0].with_suffix(".index").unlink()  # Recovery has to write a new index.
    with env.cluster.full_disk(0):
        env.cluster.start_replica(0)
        with pytest.raises(errors.StorageError):
            env.fill(topic, 1, start=-1)
    wait_until(lambda: env.partition(topic).end_offset == 1)
    env.fill(topic, 1, start=1)
    assert env.read_numbers(topic) == [0, 1]


@pytest.mark.slow
def test_leader_with_a_hanging_write_is_replaced(replicated: Env):
    env, topic = replicated, replicated.topic()
    victim = env.leader(topic)
    with continuous_traffic(env, topic) as traffic:
        with env.cluster.hanging_disk(victim):
            traffic.wait_for_progress()
            assert env.leader(topic) != victim
        env.wait_for_isr(topic)


@pytest.mark.slow
def test_leader_resigns_when_an_fsync_exceeds_its_deadline(start_cluster):
    env = start_cluster(brokers=3, config={"log.io.timeout.ms": 200, "replica.lag.time.max.ms": 600_000})
    topic = env.topic()
    victim = env.leader(topic)
    with continuous_traffic(env, topic) as traffic:
        with env.cluster.hanging_disk(victim, only_fsync=True):
            wait_until(lambda: env.leader(topic) != victim)
            traffic.wait_for_progress()
        env.wait_for_isr(topic)


@pytest.mark.slow
def test_broker_whose_disk_threads_all_hang_gives_up_its_new_partitions(start_cluster):
    env = start_cluster(brokers=3, config={"log.io.timeout.ms": 200})
    flushed = env.topic(partitions=6)
    with env.cluster.hanging_disk(0, only_fsync=True):
        for partition in range(6):
            env.fill(flushed, 1, partition=partition)
        env.admin.create_topic("new", 3, 3)  # Broker 0 has no thread to open its logs.
        for partition in range(3):
            env.fill("new", 1, partition=partition, start=partition)
    env.wait_for_isr("new")
    assert sorted(env.read_numbers("new")) == [0, 1, 2]
