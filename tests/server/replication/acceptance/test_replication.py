"""Replication, leader failover and restarts of a three-broker cluster."""

from __future__ import annotations

import shutil
from contextlib import ExitStack

import pyarrow as pa
import pytest

from rayqueue import OFFSET_END, TopicPartition, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, continuous_traffic, numbers, take


@pytest.fixture
def env(replicated: Env) -> Env:
    return replicated


@pytest.mark.slow
def test_acknowledged_records_are_stored_identically_on_every_replica(env: Env):
    topic = env.topic(config={"segment.bytes": 16384})
    producer = env.producer(batch_size=4096)
    for number in range(1000):
        producer.produce(topic, b"%d" % number * 20)
    producer.produce_batch(topic, pa.table({"value": [b"row"] * 5000})).result(TIMEOUT)
    assert producer.flush(TIMEOUT) == 0
    env.wait_for_isr(topic)
    assert len(env.cluster.segment_files(0, topic)) > 1
    assert env.stored_bytes(0, topic) == env.stored_bytes(1, topic) == env.stored_bytes(2, topic)
    assert len(env.read(topic)) == 6000


@pytest.mark.slow
def test_repeated_leader_failover_loses_and_duplicates_nothing(env: Env):
    topic = env.topic()
    with continuous_traffic(env, topic) as traffic:
        for _ in range(3):
            leader = env.leader(topic)
            env.cluster.stop_replica(leader)
            traffic.wait_for_progress()
            assert env.leader(topic) != leader
            env.cluster.start_replica(leader)
            env.wait_for_isr(topic)


@pytest.mark.slow
def test_rolling_restart_does_not_disturb_clients(env: Env):
    topic = env.topic()
    with continuous_traffic(env, topic) as traffic:
        for broker in range(3):
            env.cluster.stop_broker(broker)
            traffic.wait_for_progress()
            env.cluster.start_broker(broker)
            env.wait_for_isr(topic)


@pytest.mark.slow
def test_controlled_shutdown_moves_all_leaders_of_a_broker_with_several_replica_actors(start_cluster):
    env = start_cluster(brokers=3, replicas=2)
    topic = env.topic(6)
    env.cluster.stop_broker(0)
    env.wait_for_isr(topic, [1, 2])
    for partition in range(6):
        env.fill(topic, 1, partition, start=partition)
    env.cluster.start_broker(0)
    env.wait_for_isr(topic)
    assert sorted(env.read_numbers(topic)) == list(range(6))


@pytest.mark.slow
def test_writes_wait_while_fewer_than_min_insync_replicas_are_in_sync(env: Env):
    topic, producer = env.topic(), env.producer()
    leader, followers = env.leader(topic), env.followers(topic)
    producer.produce(topic, b"0").result(TIMEOUT)
    env.cluster.stop_replica(followers[0])
    producer.produce(topic, b"1").result(TIMEOUT)
    env.cluster.stop_replica(followers[1])
    env.wait_for_isr(topic, [leader])
    pending = producer.produce(topic, b"2")
    with pytest.raises((errors.NotEnoughReplicas, errors.DeliveryTimeout)):
        env.producer(delivery_timeout_ms=700, request_timeout_ms=500).produce(topic, b"-1").result(TIMEOUT)
    assert not pending.done()
    env.cluster.start_replica(followers[1])
    pending.result(TIMEOUT)
    # A timeout leaves the outcome of the other record unknown.
    assert [number for number in env.read_numbers(topic) if number >= 0] == [0, 1, 2]


@pytest.mark.slow
def test_restarted_follower_catches_up(env: Env):
    topic = env.topic(config={"segment.bytes": 65536})
    leader, follower = env.leader(topic), env.followers(topic)[0]
    env.cluster.stop_replica(follower)
    env.fill(topic, 2000, size=150)
    env.wait_for_isr(topic, {0, 1, 2} - {follower})
    env.cluster.start_replica(follower)
    env.wait_for_isr(topic)
    assert env.stored_bytes(follower, topic) == env.stored_bytes(leader, topic)


@pytest.mark.slow
@pytest.mark.parametrize(("delete_before", "start"), [(43, 43), (OFFSET_END, 60)])
def test_follower_behind_the_log_start_restarts_from_the_leaders_start(env: Env, delete_before, start):
    topic = env.topic(config={"segment.bytes": 4096})
    follower = env.followers(topic)[0]
    env.fill(topic, 1)
    env.cluster.stop_replica(follower)
    env.wait_for_isr(topic, {0, 1, 2} - {follower})
    env.fill_batches(topic, 59, start=1, size=100)
    env.admin.delete_records({(topic, 0): delete_before})
    env.cluster.start_replica(follower)
    env.move_leader(topic, follower)
    assert env.consumer().get_watermark_offsets((topic, 0)) == (start, 60)
    assert env.read_numbers(topic) == list(range(start, 60))


@pytest.mark.slow
def test_unreplicated_records_are_invisible_and_are_truncated_after_a_failover(env: Env):
    topic = env.topic(config={"min.insync.replicas": 1})
    leader, followers = env.leader(topic), env.followers(topic)
    consumer = env.consumer(topic)
    env.fill(topic, 1)
    assert numbers(take(consumer, 1)) == [0]
    with ExitStack() as faults:
        for follower in followers:
            faults.enter_context(env.cluster.cut_broker_link(leader, follower))
        assert env.producer(acks=1).produce(topic, b"-1").result(TIMEOUT).offset == 1
        assert consumer.poll(0.1) is None
        env.cluster.stop_replica(leader)
    env.fill_batches(topic, 3, start=1)
    assert numbers(take(consumer, 3)) == [1, 2, 3]
    env.cluster.start_replica(leader)
    env.move_leader(topic, leader)
    assert env.read_numbers(topic) == [0, 1, 2, 3]


@pytest.mark.slow
def test_restarted_cluster_has_all_records(env: Env):
    topic = env.topic(2)
    env.fill(topic, 200, partition=0)
    env.fill(topic, 200, partition=1, start=200)
    env.cluster.stop()
    env.cluster.start()
    env.fill(topic, 1, start=400)
    env.wait_for_isr(topic)
    assert sorted(env.read_numbers(topic)) == list(range(401))


@pytest.mark.slow
def test_preferred_leader_is_elected_once_it_is_in_sync(env: Env):
    topic = env.topic()
    preferred, followers = env.leader(topic), env.followers(topic)
    assert env.admin.elect_leaders() == 0
    env.cluster.stop_replica(preferred)
    env.wait_for_isr(topic, followers)
    with pytest.raises(errors.NotEnoughReplicas):
        env.admin.elect_leaders([(topic, 0)])
    env.cluster.start_replica(preferred)
    env.wait_for_isr(topic)
    assert env.admin.elect_leaders([TopicPartition(topic, 0)]) == 1
    assert env.leader(topic) == preferred


@pytest.mark.slow
def test_stale_replica_leads_only_after_an_explicit_unclean_election(env: Env):
    topic = env.topic(replication_factor=2, config={"min.insync.replicas": 1})
    leader, (stale,) = env.leader(topic), env.followers(topic)
    env.fill(topic, 1)
    env.cluster.stop_replica(stale)
    env.wait_for_isr(topic, [leader])
    env.fill(topic, 1, start=1)
    env.cluster.stop_replica(leader)
    env.cluster.start_replica(stale)
    wait_until(lambda: env.admin.elect_leaders([(topic, 0)], unclean=True) == 1)
    assert env.leader(topic) == stale
    assert env.read_numbers(topic) == [0]


@pytest.mark.slow
def test_power_loss_on_the_leader_loses_no_acknowledged_record(env: Env):
    topic = env.topic()
    env.fill_batches(topic, 10)
    leader = env.leader(topic)
    env.cluster.power_off(leader, lost_records=4)
    env.cluster.start_replica(leader)
    env.fill(topic, 1, start=10)
    env.move_leader(topic, leader)
    assert env.read_numbers(topic) == list(range(11))


@pytest.mark.parametrize("longest_starts_first", [True, False])
def test_longest_log_leads_after_a_power_loss_on_all_brokers(env: Env, longest_starts_first):
    topic = env.topic()
    env.fill_batches(topic, 10)
    first, longest, third = env.partition(topic).replicas
    env.cluster.stop_coordinator(0)  # All machines lose power at the same time, so no failover happens in between.
    for broker, lost_records in ((first, 4), (longest, 1), (third, 2)):
        env.cluster.power_off(broker, lost_records)
    env.cluster.start_coordinator(0)
    for broker in (longest, first, third) if longest_starts_first else (first, third, longest):
        env.cluster.start_replica(broker)
    assert env.producer().produce(topic, b"9").result(TIMEOUT).offset == 9
    env.wait_for_isr(topic)
    assert env.read_numbers(topic) == list(range(10))


@pytest.mark.slow
def test_only_replica_leads_again_after_a_power_loss(single: Env):
    topic = single.topic()
    single.fill_batches(topic, 3)
    single.cluster.power_off(0, lost_records=1)
    single.cluster.start_replica(0)
    assert single.read_numbers(topic) == [0, 1]


@pytest.mark.slow
def test_broker_restored_from_an_older_copy_of_its_directory_loses_nothing(env: Env, tmp_path):
    topic, cluster = env.topic(), env.cluster
    directory = cluster.data_dir / str(env.leader(topic))
    env.fill(topic, 1)
    cluster.stop()
    shutil.copytree(directory, tmp_path / "backup")
    cluster.start()
    env.fill(topic, 1, start=1)
    cluster.stop()
    shutil.rmtree(directory)
    shutil.move(tmp_path / "backup", directory)
    cluster.start()
    env.fill(topic, 1, start=2)
    assert env.read_numbers(topic) == [0, 1, 2]
