"""Starts and restarts that are concurrent, slow or interrupted."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest.mock import Mock, call

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.actors.deployment import lifecycle, nodes, ray_actors, rolling
from rayqueue.actors.runtime.supervisor import ProcessLock
from rayqueue.common.protocol.features import Release
from rayqueue.common.ray import named_actors
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.ray_processes import RAY_TIMEOUT, wait_for_status, wait_until_healthy

pytestmark = pytest.mark.timeout(180)

SMALL = {"console.enable": False, "num.replica.actors": 1, "num.standby.replica.actors": 0}
BROKER, REPLICA, STANDBY = "c/broker-1", "c/broker-1/replica-0", "c/broker-1/replica-1"


@pytest.fixture
def kill(monkeypatch) -> Mock:
    """Replaces Ray with actors whose `stop` is interrupted by Ctrl-C. Returns the mock of `kill`."""
    fakes = {
        "actor_names": lambda _: [BROKER, REPLICA, STANDBY, "c/broker-10"],
        "find": lambda name: name,
        "reports": lambda handles: {name: Mock(slot=0 if name == REPLICA else -1) for name in handles},
        "call": Mock(return_value=0),
        "call_all": Mock(side_effect=KeyboardInterrupt),
        "kill": Mock(),
    }
    for name, fake in fakes.items():
        for module in (named_actors, ray_actors):
            if hasattr(module, name):
                monkeypatch.setattr(module, name, fake)
    return fakes["kill"]


def test_interrupted_restart_kills_the_stopped_broker(kill):
    with pytest.raises(KeyboardInterrupt):
        rolling.shut_down_broker("c", 1)
    assert kill.mock_calls == [call(REPLICA), call(STANDBY), call(BROKER)]


def test_interrupted_restart_restarts_the_stopped_coordinator(kill):
    with pytest.raises(KeyboardInterrupt):
        rolling._restart_coordinator("c/coordinator-0", 1.0)
    assert kill.mock_calls == [call("c/coordinator-0", restart=True)]


@pytest.mark.slow
def test_failed_start_leaves_nothing_of_the_brokers_that_started_with_the_coordinator(
    ray_connection, tmp_path, monkeypatch, caplog
):
    actors = []

    def fail_before_formatting(name, *_):
        actors.extend(named_actors.actor_names(name))
        raise errors.RequestTimeout("Not ready.")

    monkeypatch.setattr(lifecycle, "_wait_for_coordinator", fail_before_formatting)
    with pytest.raises(errors.RequestTimeout):
        rayqueue.start("wave", 1, tmp_path, SMALL)
    assert actors == ["wave/broker-0", "wave/broker-0/groups", "wave/broker-0/replica-0", "wave/coordinator-0"]
    assert named_actors.actor_names("wave") == []
    assert not (tmp_path / "0").exists()
    assert "Failed to call stop on wave/broker" not in caplog.text


@pytest.mark.slow
def test_node_without_a_common_feature_level_is_rejected(ray_connection, tmp_path, monkeypatch):
    monkeypatch.setattr(nodes, "THIS_RELEASE", Release("99.0", min_level=98, max_level=99))
    with pytest.raises(errors.ConfigError):
        rayqueue.start("far-ahead", data_dir=tmp_path)
    assert named_actors.actor_names("far-ahead") == []


def test_restarted_first_actor_finds_its_cluster_without_a_coordinator(tmp_path):
    with InProcessCluster(tmp_path) as cluster:
        wait_until((tmp_path / "0" / "coordinators.json").exists)
        complete = cluster._brokers[0].options
    found = ray_actors._with_cluster(replace(complete, cluster_id="", coordinators=()))
    assert (found.cluster_id, found.coordinators) == (complete.cluster_id, complete.coordinators)


@pytest.mark.soak
def test_one_of_two_concurrent_starts_with_different_tokens_fails(ray_connection, tmp_path, monkeypatch):
    plan, barrier = lifecycle._plan_coordinators, threading.Barrier(2, timeout=RAY_TIMEOUT)
    monkeypatch.setattr(lifecycle, "_plan_coordinators", lambda *args: (barrier.wait(), plan(*args))[1])
    try:
        with ThreadPoolExecutor(2) as pool:
            starts = [pool.submit(rayqueue.start, "race", 1, tmp_path, SMALL | {"token": token}) for token in "ab"]
        assert {type(start.exception()) for start in starts} == {errors.ConfigError, type(None)}
        assert rayqueue.status("race").healthy
    finally:
        rayqueue.shutdown("race")


@pytest.mark.soak
def test_failed_start_does_not_shut_down_a_cluster_that_it_did_not_create(ray_connection, tmp_path, monkeypatch):
    with rayqueue.start("joined", 1, tmp_path, SMALL) as cluster:
        pids = [process.pid for process in cluster.status().processes]
        # The coordinator appears only after the second start has looked for it.
        monkeypatch.setattr(lifecycle, "_is_active", lambda _: False)
        for error in (KeyboardInterrupt, errors.RequestTimeout):
            monkeypatch.setattr(lifecycle, "_wait_until_ready", Mock(side_effect=error("Not ready.")))
            with pytest.raises(error):
                rayqueue.start("joined", 1, tmp_path)
            assert [process.pid for process in wait_until_healthy(cluster).processes] == pids


@pytest.mark.soak
def test_start_fails_if_the_cluster_is_shut_down_concurrently(ray_connection, tmp_path, monkeypatch):
    monkeypatch.setattr(ray_actors, "start_coordinator", lambda *_: None)
    with pytest.raises(errors.ClusterNotRunning):
        rayqueue.start("short", data_dir=tmp_path)


@pytest.mark.soak
def test_existing_cluster_keeps_starting_after_a_timeout(ray_connection, tmp_path, monkeypatch):
    with rayqueue.start("slow", 1, tmp_path, SMALL) as cluster:
        cluster.shutdown()
        monkeypatch.setattr(lifecycle, "_wait_until_ready", Mock(side_effect=errors.RequestTimeout("Not ready.")))
        with pytest.raises(errors.RequestTimeout):
            rayqueue.start("slow", 1, tmp_path, SMALL)
        wait_for_status(cluster, lambda status: status.healthy and status.brokers, "a running broker")


@pytest.mark.soak
def test_existing_cluster_starts_without_a_broker_whose_directory_is_locked(ray_connection, tmp_path, monkeypatch):
    with rayqueue.start("half", 2, tmp_path, SMALL) as cluster:
        with rayqueue.AdminClient(cluster="half") as admin:
            admin.create_topic("t", partitions=2, replication_factor=1)
        cluster.shutdown()
        monkeypatch.setattr(lifecycle, "MAX_WAITING_S", 0.5)
        # This process never sends a heartbeat, so the supervisor must not be allowed to kill it.
        config = SMALL | {"process.hang.timeout.ms": 3_600_000}
        lock = ProcessLock(tmp_path / "1" / "lock")
        assert lock.try_acquire()
        try:
            with pytest.raises(errors.StorageError):
                rayqueue.start("half", data_dir=tmp_path, config=config)
            assert not wait_for_status(cluster, lambda status: not status.offline, "leaders").healthy
            with rayqueue.AdminClient(cluster="half") as admin:
                assert not admin.describe_health().healthy
        finally:
            lock.release()
        wait_until_healthy(cluster)
        with rayqueue.AdminClient(cluster="half") as admin:
            assert admin.describe_health().healthy


@pytest.mark.soak
def test_start_of_a_boot_survives_an_outdated_setting_and_one_broken_broker(ray_connection, tmp_path):
    config = SMALL | {"retention.ms": "1d"}
    with rayqueue.start("boot", 3, tmp_path, config, min_nodes=1) as cluster:
        with rayqueue.AdminClient(cluster="boot") as admin:
            admin.alter_cluster_config({"retention.ms": -1})
        cluster.shutdown()
        (tmp_path / "2" / "lock").unlink()
        (tmp_path / "2" / "lock").mkdir()
        for _ in range(2):
            rayqueue.start("boot", 3, tmp_path, config, min_nodes=1)
        with rayqueue.AdminClient(cluster="boot") as admin:
            assert admin.describe_cluster_config()["retention.ms"].value == "-1"
        assert not cluster.status().healthy
