"""Killed and hung processes of a three-broker cluster on Ray lose no acknowledged record."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import pytest

import rayqueue
from tests.support.env import Env, continuous_traffic
from tests.support.ray_processes import (
    PATIENT,
    RAY_TIMEOUT,
    process_title,
    send_signal,
    wait_for_status,
    wait_until_healthy,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

CONFIG = {"num.replica.actors": 1, "num.standby.replica.actors": 0, "offsets.topic.num.partitions": 1}
ROLES = ["replica", "broker", "coordinator"]

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux lets the supervisor detect a hang.")


@pytest.fixture(scope="module")
def cluster(ray_connection):
    with rayqueue.testing.cluster(brokers=3, config=CONFIG) as running:
        yield running


@pytest.fixture
def env(cluster) -> Iterator[Env]:
    wait_until_healthy(cluster)
    with closing(Env(cluster)) as env:
        yield env


def process_serving(env: Env, topic: str, role: str):
    """Returns the active coordinator, or the process with this role on the broker that leads the topic."""
    status, leader = env.cluster.status(), env.leader(topic)
    if role == "coordinator":
        return status.coordinator
    (process,) = [p for p in status.processes if (p.role, p.broker_id) == (role, leader)]
    return process


@contextmanager
def suspended(*processes) -> Iterator[None]:
    for process in processes:
        send_signal(process, signal.SIGSTOP)
    try:
        yield
    finally:
        for process in processes:
            with suppress(ProcessLookupError):  # The cluster has replaced the hung process.
                send_signal(process, signal.SIGCONT)


@pytest.mark.parametrize("role", ROLES)
def test_killed_process_restarts_on_its_port(env: Env, cluster, role):
    topic = env.topic()
    endpoints = {process.endpoint for process in cluster.status().processes}
    victim, epoch = process_serving(env, topic, role), env.partition(topic).leader_epoch
    with continuous_traffic(env, topic) as traffic:
        send_signal(victim, signal.SIGKILL)
        traffic.wait_for_progress()
    status = wait_until_healthy(cluster, without=[victim])
    assert {process.endpoint for process in status.processes} == endpoints
    assert (env.partition(topic).leader_epoch > epoch) == (role == "replica")

    def is_reported(status) -> bool:
        return any(role in one.process and one.time_ms > victim.started_ms for one in status.restarts[:1])

    assert wait_for_status(cluster, is_reported, "the report of the restart").restarts[0].cause == "crash"


def test_killing_all_processes_at_once_loses_nothing(env: Env, cluster):
    replicated, unreplicated = env.topic(), env.topic(replication_factor=1)
    processes = cluster.status().processes
    # The producers wait until Ray has restarted all processes.
    with continuous_traffic(env, replicated, RAY_TIMEOUT), continuous_traffic(env, unreplicated, RAY_TIMEOUT):
        for process in processes:
            send_signal(process, signal.SIGKILL)
        wait_until_healthy(cluster, without=processes)


@needs_linux
def test_hung_leader_is_replaced(env: Env, cluster):
    topic = env.topic()
    victim = process_serving(env, topic, "replica")
    with continuous_traffic(env, topic) as traffic, suspended(victim):
        traffic.wait_for_progress()
        assert env.leader(topic) != victim.broker_id
        wait_until_healthy(cluster, without=[victim])
        assert not process_title(victim)


@pytest.mark.parametrize("roles", [["broker"], ["coordinator"], ROLES], ids="+".join)
def test_cluster_serves_while_processes_are_suspended_and_recovers_afterwards(env: Env, cluster, roles):
    topic = env.topic()
    victims = [process_serving(env, topic, role) for role in roles]
    with continuous_traffic(env, topic) as traffic, suspended(*victims):
        traffic.wait_for_progress()
        with rayqueue.AdminClient(env.servers) as new_client:
            new_client.alter_topic_config(topic, {"retention.ms": -1})
    wait_until_healthy(cluster)


@pytest.mark.soak
@pytest.mark.parametrize("role", ["broker", "coordinator"])
def test_hung_process_is_replaced(env: Env, cluster, role):
    victim = process_serving(env, env.topic(), role)
    with suspended(victim):
        wait_until_healthy(cluster, without=[victim])


@pytest.mark.parametrize("fault", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.soak)])
def test_commits_survive_the_loss_of_the_group_coordinators_process(env: Env, cluster, group, fault):
    partition, consumer = (env.topic(), 0), env.consumer(group_id=group, **PATIENT)
    consumer.commit(offsets={partition: 7})
    victim = process_serving(env, "__consumer_offsets", "groups")
    send_signal(victim, fault)
    assert consumer.committed(partition) == 7
    consumer.commit(offsets={partition: 8})
    wait_until_healthy(cluster, without=[victim])
    assert consumer.committed(partition) == 8


@pytest.mark.soak
def test_rolling_restart_replaces_every_process_without_disturbing_clients(env: Env, cluster, ray_address):
    topic = env.topic()
    processes, leader = cluster.status().processes, env.leader(topic)
    with continuous_traffic(env, topic):
        command = [sys.executable, "-m", "rayqueue", "restart", "--name", cluster.name]
        subprocess.run(command, env={**os.environ, "RAY_ADDRESS": ray_address}, check=True)
    assert wait_until_healthy(cluster, without=processes).bootstrap_servers == env.servers
    assert env.leader(topic) == leader


@pytest.mark.soak
def test_first_coordinator_rejoins_after_losing_its_directory(env: Env, cluster):
    """Ray restarts it with its original arguments, but it must not create a second cluster."""
    topic = env.topic()
    (first,) = [process for process in cluster.status().processes if process.coordinator_id == 0]
    shutil.rmtree(first.data_dir)
    send_signal(first, signal.SIGKILL)
    wait_for_status(cluster, lambda status: status.coordinator.pid not in (0, first.pid), "another coordinator")
    assert rayqueue.start(cluster.name, brokers=3).cluster_id == cluster.cluster_id
    status = wait_for_status(cluster, lambda status: status.healthy and status.voters == [0, 1, 2], "three voters")
    assert topic in [described.name for described in status.topics]


@pytest.mark.soak
def test_standby_process_takes_over_from_a_killed_replica_actor(ray_connection):
    def with_role(status, role: str) -> list:
        return [process for process in status.processes if (process.role, process.state) == (role, "running")]

    with rayqueue.testing.cluster(config={"num.replica.actors": 1}) as cluster, closing(Env(cluster)) as env:
        status = wait_for_status(cluster, lambda status: with_role(status, "standby"), "a standby process")
        (leader,), (standby,) = with_role(status, "replica"), with_role(status, "standby")
        with continuous_traffic(env, env.topic()):
            send_signal(leader, signal.SIGKILL)
        assert [(p.pid, p.endpoint) for p in with_role(cluster.status(), "replica")] == [(standby.pid, leader.endpoint)]
