"""Cut links between brokers, coordinators and clients lose no acknowledged record."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from rayqueue import errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, continuous_traffic, numbers, take

SHORT_LAG = {"replica.lag.time.max.ms": 1000}


@pytest.mark.slow
def test_follower_cut_off_from_its_leader_leaves_the_isr_and_rejoins(start_cluster):
    env = start_cluster(brokers=3, config=SHORT_LAG)
    topic = env.topic()
    leader, (follower, other) = env.leader(topic), env.followers(topic)
    with continuous_traffic(env, topic) as traffic:
        with env.cluster.cut_broker_link(leader, follower):
            env.wait_for_isr(topic, [leader, other])
            traffic.wait_for_progress()
        env.wait_for_isr(topic)


@pytest.mark.slow
def test_isolated_leader_is_replaced_and_acknowledges_nothing_on_its_own(replicated: Env):
    env, topic = replicated, replicated.topic()
    leader, followers = env.leader(topic), env.followers(topic)
    with continuous_traffic(env, topic) as traffic:
        with ExitStack() as faults:
            for follower in followers:
                faults.enter_context(env.cluster.cut_broker_link(leader, follower))
            faults.enter_context(env.cluster.cut_coordinator_link(leader))
            traffic.wait_for_progress()
            env.wait_for_isr(topic, followers)
        env.wait_for_isr(topic)
    env.move_leader(topic, leader)
    assert env.read_numbers(topic) == traffic.consumed


@pytest.mark.slow
def test_leader_cut_off_from_the_coordinator_is_replaced(replicated: Env):
    env, topic = replicated, replicated.topic()
    leader = env.leader(topic)
    with continuous_traffic(env, topic) as traffic:
        with env.cluster.cut_coordinator_link(leader):
            wait_until(lambda: env.leader(topic) != leader)
            traffic.wait_for_progress()
        env.wait_for_isr(topic)


def test_clients_resume_after_their_link_to_the_leader_heals(replicated: Env):
    env, topic = replicated, replicated.topic()
    producer, consumer = env.producer(), env.consumer(topic, mapped_reads=False)
    producer.produce(topic, b"0").result(TIMEOUT)
    assert numbers(take(consumer, 1)) == [0]
    with env.cluster.cut_client_link(env.leader(topic)):
        pending = producer.produce(topic, b"1")
        with pytest.raises(errors.DeliveryTimeout):
            env.producer(delivery_timeout_ms=500, request_timeout_ms=400).produce(topic, b"-1").result(TIMEOUT)
        assert not pending.done()
    assert pending.result(TIMEOUT).offset == 1
    assert numbers(take(consumer, 1)) == [1]
    assert env.read_numbers(topic) == [0, 1]


@pytest.mark.slow
def test_isolated_coordinator_is_replaced(start_cluster):
    env = start_cluster(brokers=3, coordinators=3)
    topic = env.topic()
    isolated = env.cluster.active_coordinator_id
    with continuous_traffic(env, topic), env.cluster.isolate_coordinator(isolated):
        wait_until(lambda: env.cluster.active_coordinator_id not in (None, isolated))
        created = env.topic()
    assert set(env.admin.list_topics()) == {topic, created}


@pytest.mark.slow
def test_unreachable_follower_leaves_the_isr_long_before_the_lag_limit(start_cluster):
    env = start_cluster(brokers=3, config={"replica.lag.time.max.ms": 600_000, "replica.socket.timeout.ms": 300})
    topic = env.topic()
    leader, (follower, other) = env.leader(topic), env.followers(topic)
    with continuous_traffic(env, topic) as traffic, env.cluster.cut_broker_link(leader, follower):
        env.wait_for_isr(topic, [leader, other])
        traffic.wait_for_progress()


@pytest.mark.slow
def test_write_that_loses_its_isr_does_not_block_other_topics_of_the_producer(start_cluster):
    env = start_cluster(brokers=2, config={"replica.socket.timeout.ms": 300})
    blocked = env.topic(config={"min.insync.replicas": 2})
    leader, (follower,) = env.leader(blocked), env.followers(blocked)
    healthy = env.topic(config={"min.insync.replicas": 1})
    env.move_leader(healthy, leader)
    producer = env.producer(request_timeout_ms=600_000, delivery_timeout_ms=900_000)
    with env.cluster.cut_broker_link(leader, follower):
        waiting = producer.produce(blocked, b"0")
        assert producer.flush(0.05) == 1
        assert producer.produce(healthy, b"0").result(TIMEOUT).offset == 0
        assert not waiting.done()
    assert waiting.result(TIMEOUT).offset == 0
    assert env.read_numbers(blocked) == [0]
