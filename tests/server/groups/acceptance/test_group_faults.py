"""Consumer groups survive the loss of members, group coordinators and brokers."""

from __future__ import annotations

import gc
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from rayqueue import Consumer, errors
from rayqueue.testing import wait_until
from tests.support.env import Env, take
from tests.support.members import Member, consumed, fill_partitions, poll_for, poll_until, wait_for_balance

# With one partition, the leader of this topic is the broker that coordinates every group.
OFFSETS_TOPIC = "__consumer_offsets"
ONE_SHARD = {"offsets.topic.num.partitions": 1}


@pytest.fixture
def env(start_cluster) -> Env:
    return start_cluster(brokers=3, config=ONE_SHARD)


def restart_group_coordinator(env: Env, broker: int) -> None:
    env.cluster.stop_group_coordinator(broker)
    env.cluster.start_group_coordinator(broker)


def restart_replica(env: Env, broker: int) -> None:
    env.restart_replica(broker)


def restart_broker(env: Env, broker: int) -> None:
    env.cluster.stop_broker(broker)
    env.cluster.start_broker(broker)


def stop_broker(env: Env, broker: int) -> None:
    env.cluster.stop_broker(broker)


def crash_replica_and_group_coordinator(env: Env, broker: int) -> None:
    env.cluster.stop_replica(broker)
    env.cluster.stop_group_coordinator(broker)


def restart_cluster(env: Env, broker: int) -> None:
    env.cluster.stop()
    env.cluster.start()


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [restart_group_coordinator, restart_replica, stop_broker, crash_replica_and_group_coordinator, restart_cluster],
)
def test_group_keeps_its_assignment_and_offsets_when_its_coordinator_fails(env: Env, group, fault):
    topic = env.topic(4)
    members = [Member(env, group, topic, enable_auto_commit=False) for _ in range(2)]
    wait_for_balance(*members, partitions=4)
    events = [list(member.events) for member in members]

    def consume_and_commit(start: int) -> None:
        fill_partitions(env, topic, 4, each=10, start=start)
        poll_until(members, lambda: len(consumed(*members)) >= start + 40)
        for member in members:
            member.consumer.commit()

    consume_and_commit(0)
    fault(env, env.leader(OFFSETS_TOPIC))
    assert [offset.committed for offset in env.admin.describe_group(group).offsets] == [10] * 4
    consume_and_commit(40)
    assert [offset.committed for offset in env.admin.describe_group(group).offsets] == [20] * 4
    assert consumed(*members) == list(range(80))
    assert [member.events for member in members] == events


@pytest.mark.slow
def test_committed_offset_never_goes_back_during_failovers(env: Env, group):
    partition, acknowledged, stop = (env.topic(), 0), [0], threading.Event()
    writer, reader = env.consumer(group_id=group), env.consumer(group_id=group)
    writer.commit(offsets={partition: 0})

    def commit_continuously() -> None:
        while not stop.wait(0.002):
            writer.commit(offsets={partition: len(acknowledged)})
            acknowledged.append(len(acknowledged))

    with ThreadPoolExecutor(1) as pool:
        committing = pool.submit(commit_continuously)
        try:
            for fault in 2 * [restart_replica, restart_group_coordinator, restart_broker]:
                fault(env, env.leader(OFFSETS_TOPIC))
                before = acknowledged[-1]
                assert reader.committed(partition) >= before
                wait_until(lambda before=before: acknowledged[-1] > before or committing.done())
                env.wait_for_isr(OFFSETS_TOPIC)
        finally:
            stop.set()
        committing.result()


@pytest.mark.slow
def test_member_keeps_reading_without_a_coordinator_and_commits_when_it_returns(env: Env, group):
    topic = env.topic()
    member = Member(env, group, topic, enable_auto_commit=False)
    wait_for_balance(member, partitions=1)
    assert member.consumer.position((topic, 0)) == 0
    broker = env.leader(OFFSETS_TOPIC)
    env.cluster.stop_group_coordinator(broker)
    env.fill(topic, 20)
    poll_until([member], lambda: len(member.messages) == 20)
    with pytest.raises(errors.RayQueueError) as raised:
        env.consumer(group_id=group, request_timeout_ms=300).commit(offsets={(topic, 0): 1})
    assert raised.value.retriable
    restart = threading.Timer(0.3, env.cluster.start_group_coordinator, [broker])
    restart.start()
    try:
        member.consumer.commit()
    finally:
        restart.join()
    assert member.consumer.committed((topic, 0)) == 20
    assert member.events == [("assign", [0])]


@pytest.mark.slow
def test_member_gives_up_its_partitions_after_a_session_without_a_coordinator(env: Env, group):
    member = Member(env, group, env.topic(2), session_timeout_ms=1000, heartbeat_interval_ms=200)
    wait_for_balance(member, partitions=2)
    broker = env.leader(OFFSETS_TOPIC)
    env.cluster.stop_group_coordinator(broker)
    poll_until([member], lambda: member.events[-1] == ("lost", [0, 1]))
    assert member.partitions == []
    env.cluster.start_group_coordinator(broker)
    wait_for_balance(member, partitions=2)


@pytest.mark.slow
def test_briefly_disconnected_members_keep_their_partitions(start_cluster, group):
    env = start_cluster(config={**ONE_SHARD, "group.disconnect.grace.ms": 2000})
    topic = env.topic(2)
    members = [Member(env, group, topic) for _ in range(2)]
    wait_for_balance(*members, partitions=2)
    events = [list(member.events) for member in members]
    with env.cluster.cut_client_link(0):
        poll_for(members, 0.05)
    poll_for(members, 2.5)
    assert [member.events for member in members] == events


def test_commit_fails_while_the_offsets_topic_has_too_few_replicas(env: Env, group):
    partition = (env.topic(), 0)
    env.consumer(group_id=group).commit(offsets={partition: 1})
    leader, followers = env.leader(OFFSETS_TOPIC), env.followers(OFFSETS_TOPIC)
    for follower in followers:
        env.cluster.stop_replica(follower)
    env.wait_for_isr(OFFSETS_TOPIC, [leader])
    with pytest.raises(errors.RayQueueError) as raised:
        env.consumer(group_id=group, request_timeout_ms=500).commit(offsets={partition: 2})
    assert raised.value.retriable
    for follower in followers:
        env.cluster.start_replica(follower)
    assert env.consumer(group_id=group).committed(partition) in (1, 2)  # The outcome of a timeout is unknown.


CRASHING_MEMBER = """
import os, signal, sys
from rayqueue import Consumer

servers, topic, group = sys.argv[1:]
consumer = Consumer(
    topic, bootstrap_servers=servers, group_id=group, auto_offset_reset="earliest", session_timeout_ms=120_000
)
for message in consumer:
    if message.offset == 3:
        consumer.commit(message)
    elif message.offset == 4:
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_killed_members_partitions_move_and_only_uncommitted_records_are_repeated(start_cluster, group):
    env = start_cluster(config={**ONE_SHARD, "group.disconnect.grace.ms": 200})
    topic = env.topic()
    env.fill(topic, 10)
    assert subprocess.run([sys.executable, "-c", CRASHING_MEMBER, env.servers, topic, group]).returncode == -9
    assert [message.offset for message in take(env.consumer(topic, group_id=group), 6)] == [4, 5, 6, 7, 8, 9]


@pytest.mark.slow
def test_garbage_collected_consumer_leaves_its_group(env: Env, group):
    topic = env.topic(2)
    member = Member(env, group, topic)
    dropped = [Consumer(topic, group_id=group, bootstrap_servers=env.servers, session_timeout_ms=120_000)]
    poll_until([member], lambda: dropped[0].poll(0.01) or len(member.partitions) == len(dropped[0].assignment()) == 1)
    dropped.clear()
    gc.collect()
    wait_for_balance(member, partitions=2)


@pytest.mark.slow
def test_group_resumes_from_a_compacted_offsets_topic(start_cluster, group):
    env = start_cluster(config={**ONE_SHARD, "log.retention.check.interval.ms": 50})
    topic = env.topic()
    member = Member(env, group, topic, enable_auto_commit=False)
    wait_for_balance(member, partitions=1)
    env.admin.alter_topic_config(OFFSETS_TOPIC, {"segment.bytes": 8192, "min.cleanable.dirty.ratio": 0})
    env.fill(topic, 200)
    for message in take(member.consumer, 200):
        member.consumer.commit(message)
    wait_until(lambda: len(env.read(OFFSETS_TOPIC)) < 50)
    restart_group_coordinator(env, 0)
    assert member.consumer.committed((topic, 0)) == 200
    member.consumer.commit()
    assert member.events == [("assign", [0])]


@pytest.mark.slow
def test_commit_without_enough_replicas_raises_a_documented_error(replicated: Env, group):
    topic = replicated.topic()
    consumer = replicated.consumer(group_id=group, enable_auto_commit=False, request_timeout_ms=1500)
    consumer.commit(offsets={(topic, 0): 0})
    for broker in {0, 1, 2} - {replicated.admin.describe_group(group).coordinator}:
        replicated.cluster.stop_replica(broker)
    with pytest.raises((errors.GroupCoordinatorNotAvailable, errors.RequestTimeout)):
        consumer.commit(offsets={(topic, 0): 1})
