"""Moving partitions between brokers."""

from __future__ import annotations

import pytest

from rayqueue import TopicPartition, errors
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, continuous_traffic


@pytest.fixture
def env(start_cluster) -> Env:
    return start_cluster(brokers=4)


def create_topic(env: Env) -> tuple[str, list[int], list[int]]:
    """Creates a topic with two replicas. Returns its name, its brokers and the other two brokers."""
    topic = env.topic(replication_factor=2)
    replicas = env.partition(topic).replicas
    return topic, replicas, [broker for broker in range(4) if broker not in replicas]


def wait_for_reassignments(env: Env) -> None:
    wait_until(lambda: not env.admin.list_partition_reassignments(), TIMEOUT, "the reassignments to finish")


@pytest.mark.slow
def test_partition_moves_under_traffic_and_the_old_files_are_deleted(env: Env):
    topic, old, new = create_topic(env)
    with continuous_traffic(env, topic):
        env.admin.reassign_partitions({(topic, 0): new})
        wait_for_reassignments(env)
    partition = env.partition(topic)
    assert (partition.replicas, sorted(partition.isr), partition.leader) == (new, new, new[0])
    wait_until(lambda: not any(env.cluster.segment_files(broker, topic) for broker in old))


@pytest.mark.slow
def test_replication_factor_can_be_raised_and_lowered(env: Env):
    topic = env.topic(2, replication_factor=1)
    env.fill(topic, 50, partition=0)
    env.fill(topic, 50, partition=1, start=50)
    env.admin.reassign_partitions({(topic, 0): [0, 1, 2], TopicPartition(topic, 1): [3, 2, 1]})
    wait_for_reassignments(env)
    assert env.admin.describe_topic(topic).configs["min.insync.replicas"] == "2"
    env.fill(topic, 1, partition=0, start=100)
    env.admin.reassign_partitions({(topic, 0): [1], (topic, 1): [1]})
    wait_for_reassignments(env)
    env.fill(topic, 1, partition=1, start=101)
    assert sorted(env.read_numbers(topic)) == list(range(102))
    assert [p.replicas for p in env.admin.describe_topic(topic).partitions] == [[1], [1]]


@pytest.mark.slow
def test_stopped_replica_is_replaced_and_deletes_its_files_after_a_restart(env: Env):
    topic, (leader, stopped), (new, _) = create_topic(env)
    env.fill(topic, 1)
    env.cluster.stop_replica(stopped)
    env.admin.reassign_partitions({(topic, 0): [leader, new]})
    wait_for_reassignments(env)
    env.fill(topic, 1, start=1)
    assert env.cluster.segment_files(stopped, topic)
    env.cluster.start_replica(stopped)
    wait_until(lambda: not env.cluster.segment_files(stopped, topic))
    assert env.read_numbers(topic) == [0, 1]


@pytest.mark.slow
def test_reassignment_finishes_after_the_leader_fails(env: Env):
    topic, (leader, _), new = create_topic(env)
    with continuous_traffic(env, topic):
        env.cluster.stop_replica(new[1])  # Keeps the reassignment from finishing before the failover.
        env.admin.reassign_partitions({(topic, 0): new})
        env.cluster.stop_replica(leader)
        env.cluster.start_replica(new[1])
        wait_for_reassignments(env)
    assert env.partition(topic).replicas == new


@pytest.mark.slow
def test_pending_reassignment_is_listed_and_can_be_cancelled(env: Env):
    topic, (leader, follower), (new, _) = create_topic(env)
    env.cluster.stop_replica(new)
    env.admin.reassign_partitions({(topic, 0): [leader, new]})
    pending = env.admin.list_partition_reassignments()[TopicPartition(topic, 0)]
    assert (pending.replicas, pending.adding, pending.removing) == ([leader, follower, new], [new], [follower])
    assert env.admin.describe_topic(topic).replication_factor == 2
    assert env.admin.describe_cluster().under_replicated == []
    env.admin.reassign_partitions({(topic, 0): None})
    assert env.admin.list_partition_reassignments() == {}
    assert env.partition(topic).replicas == [leader, follower]
    with pytest.raises(errors.NoReassignmentInProgress):
        env.admin.reassign_partitions({(topic, 0): None})
    with pytest.raises(errors.InvalidReplicaAssignment):
        env.admin.reassign_partitions({(topic, 0): [9]})


@pytest.mark.slow
def test_throttle_slows_only_the_new_replica_and_can_be_lifted(env: Env):
    topic, old, (new, _) = create_topic(env)
    env.fill_batches(topic, 100, size=10_000)
    env.admin.reassign_partitions({(topic, 0): [*old, new]}, throttle=1_000)  # The copy would take 17 minutes.
    wait_until(lambda: env.cluster.segment_files(new, topic))
    env.fill_batches(topic, 10, start=100)
    assert env.admin.list_partition_reassignments()
    env.admin.reassign_partitions({(topic, 0): [*old, new]})
    wait_for_reassignments(env)
    env.move_leader(topic, new)
    assert env.read_numbers(topic) == list(range(110))
