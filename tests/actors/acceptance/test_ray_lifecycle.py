"""Starting, finding and stopping a cluster on Ray."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import InProcessCluster, wait_until
from tests.actors.acceptance.support import SMALL, assert_not_running
from tests.support.certificates import tls_config
from tests.support.cli_support import FAILURE, Cli, advised
from tests.support.env import Env
from tests.support.ray_processes import PATIENT, process_title, send_signal, wait_for_status, wait_until_healthy
from tests.support.stored_stage import store_ended_stage
from tests.support.transaction_support import open_transaction

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180), pytest.mark.usefixtures("ray_connection")]

ACTOR_CLASSES = {
    "coordinator": "Coordinator",
    "broker": "Broker",
    "replica": "PartitionReplica",
    "groups": "GroupCoordinator",
}


@pytest.fixture(scope="module")
def data_dir(tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp("cluster")


@pytest.fixture(scope="module")
def cluster(ray_connection, data_dir):
    with rayqueue.start(brokers=1, data_dir=data_dir, config=SMALL) as running:
        yield running


@pytest.fixture
def env(cluster):
    with closing(Env(cluster)) as env:
        yield env


def test_status_describes_every_process_and_topic(env: Env, cluster, data_dir):
    topic = env.topic(4)
    status = wait_until_healthy(cluster)
    assert (status.problems, status.needs_token, cluster.needs_token) == ([], False, False)
    assert sorted(process.role for process in status.processes) == sorted(ACTOR_CLASSES)
    for process in status.processes:
        assert process_title(process).startswith(f"ray::{ACTOR_CLASSES[process.role]}")
        assert process.endpoint.startswith("127.0.0.1:")
        assert Path(process.data_dir).is_relative_to(data_dir)
        assert Path(process.log_file).exists()
    (described,) = [t for t in status.topics if t.name == topic]
    assert [(p.leader, p.isr, p.offline) for p in described.partitions] == [(0, [0], False)] * 4
    assert status.to_dict()["partitions"] == status.partitions >= 4


def test_start_on_a_running_cluster_changes_nothing(cluster, data_dir):
    pids = [process.pid for process in cluster.status().processes]
    for again in (rayqueue.start(brokers=1, data_dir=data_dir, config=SMALL), rayqueue.start()):
        assert (again.bootstrap_servers, again.cluster_id) == (cluster.bootstrap_servers, cluster.cluster_id)
    assert [process.pid for process in cluster.status().processes] == pids


def test_start_rejects_conflicting_or_invalid_arguments(cluster, tmp_path):
    for arguments in (
        {"data_dir": tmp_path},
        {"config": {**SMALL, "retention.ms": 1000}},
        {"config": {"token": "not-the-token-of-the-cluster"}},
        {"config": {"retention.msec": 1}},
        {"name": "127.0.0.1:9092"},
        {"brokers": 0},
    ):
        with pytest.raises(errors.ConfigError):
            rayqueue.start(**arguments)


def test_cluster_is_found_by_name(env: Env, cluster):
    topic = env.topic()
    assert rayqueue.connect().bootstrap_servers == cluster.bootstrap_servers
    with rayqueue.AdminClient() as admin:
        assert topic in admin.list_topics()
    with pytest.raises(errors.ClusterNotRunning):
        rayqueue.connect("other")
    assert_not_running("other")


def test_other_process_connects_by_address_without_ray_or_through_ray(cluster, ray_address):
    script = f"""
import sys, rayqueue
with rayqueue.AdminClient({cluster.bootstrap_servers!r}) as admin:
    admin.list_topics()
assert "ray" not in sys.modules
assert rayqueue.connect().cluster_id == {cluster.cluster_id!r}
"""
    subprocess.run([sys.executable, "-c", script], env={**os.environ, "RAY_ADDRESS": ray_address}, check=True)


def test_shutdown_ends_all_processes_and_start_restores_all_data(env: Env, cluster, data_dir, group):
    topic = env.topic(config={"retention.ms": 123_456_789})
    env.fill(topic, 10)
    with env.consumer(group_id=group, **PATIENT) as consumer:
        consumer.commit(offsets={(topic, 0): 7})
    rayqueue.start(config={"retention.ms": -1})
    settings, before = env.admin.describe_cluster_config(), cluster.status()
    assert settings["retention.ms"].value == "-1"
    rayqueue.shutdown()
    assert [process for process in before.processes if process_title(process)] == []
    assert_not_running("default")
    rayqueue.shutdown()

    with pytest.raises(errors.ConfigError):
        rayqueue.start(data_dir=data_dir, config={"retention.ms": "1000d"})
    assert_not_running("default")
    again = rayqueue.start(data_dir=data_dir)
    assert env.admin.describe_cluster_config() == settings
    assert sorted(one.name for one in again.status().processes) == sorted(one.name for one in before.processes)
    assert (again.cluster_id, again.bootstrap_servers) == (cluster.cluster_id, cluster.bootstrap_servers)
    assert again.status().healthy
    assert env.admin.describe_topic_config(topic)["retention.ms"].value == "123456789"
    assert env.read_numbers(topic, group_id=group) == [7, 8, 9]


def test_shutdown_uploads_the_last_records_and_can_be_interrupted(env: Env, cluster, data_dir, tmp_path, caplog):
    env.admin.alter_cluster_config({"remote.storage.uri": tmp_path})
    tiered = {"remote.storage.enable": True, "remote.upload.interval.ms": "1h"}
    complete, blocked = env.topic(config=tiered), env.topic(config=tiered)
    producer = open_transaction(env, blocked, "slow", transaction_timeout_ms=600_000)  # It outlasts a slow restart.

    def interrupt(record: logging.LogRecord) -> bool:
        if "'slow'" in record.getMessage():  # The progress names the transaction for which the shutdown waits.
            raise KeyboardInterrupt
        return True

    logger = logging.getLogger("rayqueue.cluster")
    logger.addFilter(interrupt)
    try:
        with caplog.at_level(logging.INFO, logger.name), pytest.raises(KeyboardInterrupt):
            rayqueue.shutdown()
    finally:
        logger.removeFilter(interrupt)
    env.fill_batches(complete, 5)

    result = Cli(env.servers).json("shutdown", "--timeout", 2, status=1)
    assert [(upload["topic"], upload["offsets"]) for upload in result["not_uploaded"]] == [(blocked, 1)]
    with InProcessCluster(tmp_path / "other") as other, closing(Env(other)) as new:
        stored = {topic.name: topic.has_shut_down for topic in new.admin.list_stored_topics(tmp_path)}
        assert stored == {complete: True, blocked: False}
        new.admin.restore_topic(complete, tmp_path, read_only=True)
        assert new.read_numbers(complete) == list(range(5))

    rayqueue.start(data_dir=data_dir)
    producer.commit_transaction()
    for topic in (complete, blocked):
        env.admin.delete_topic(topic)


def test_unusable_data_directories_are_rejected(cluster, data_dir, tmp_path):
    (tmp_path / "file").touch()
    # The broker is running, and it may still be removing the partitions of the topics that other tests have deleted.
    shutil.copytree(data_dir / "0", tmp_path / "no-metadata" / "0", ignore=shutil.ignore_patterns("t-*"))
    for directory in (tmp_path / "file" / "data", tmp_path / "no-metadata", data_dir / "0"):
        with pytest.raises(errors.StorageError):
            rayqueue.start("second", data_dir=directory)
        assert_not_running("second")


def test_directory_with_the_data_of_two_clusters_is_rejected(tmp_path):
    for name in ("first", "second"):
        with InProcessCluster(tmp_path / name):
            pass
    shutil.rmtree(tmp_path / "first" / "0")
    shutil.move(tmp_path / "second" / "0", tmp_path / "first")
    with pytest.raises(errors.ClusterMismatch):
        rayqueue.start("mixed", data_dir=tmp_path / "first")
    assert_not_running("mixed")


def test_cluster_starts_with_an_advertised_host_that_it_cannot_reach(tmp_path):
    config = {**SMALL, "listen.host": "127.0.0.1", "advertised.host": "127.0.0.2"}
    with rayqueue.start("behind-nat", brokers=1, data_dir=tmp_path, config=config) as cluster:
        assert cluster.bootstrap_servers.startswith("127.0.0.2:")
        assert cluster.internal_bootstrap_servers.startswith("127.0.0.1:")
        assert cluster.token and cluster.status().healthy
        with rayqueue.AdminClient(cluster="behind-nat") as through_ray:
            through_ray.create_topic("t")


def test_clients_in_ray_present_the_certificate_of_their_node(tmp_path):
    config = {**SMALL, **tls_config(tmp_path), "ssl.client.auth": "required"}
    with rayqueue.start("mutual-tls", brokers=1, data_dir=tmp_path / "data", config=config) as cluster:
        with rayqueue.AdminClient(cluster="mutual-tls") as admin, rayqueue.Producer(cluster="mutual-tls") as producer:
            admin.create_topic("t")
            producer.produce("t", b"v").result(30)
        assert [batch.num_rows for batch in rayqueue.train_iterator("t", cluster="mutual-tls")] == [1]
        status = cluster.status()
        assert status.healthy and not status.groups_error


def test_cluster_that_other_hosts_can_reach_requires_its_token(tmp_path):
    with rayqueue.start("open", brokers=1, data_dir=tmp_path, config={**SMALL, "listen.host": "0.0.0.0"}) as cluster:
        servers = cluster.bootstrap_servers
        assert cluster.status().needs_token
        assert (tmp_path / "token").stat().st_mode & 0o077 == 0
        with rayqueue.AdminClient(cluster="open") as through_ray:
            through_ray.create_topic("t")
        with rayqueue.Producer(bootstrap_servers=servers, token=cluster.token) as producer:
            producer.produce("t", b"v").result(30)
        for token in (None, "wrong"):
            with rayqueue.AdminClient(servers, token=token) as admin, pytest.raises(errors.AuthenticationError):
                admin.list_topics()
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAYQUEUE_TOKEN", cluster.token)
            with rayqueue.AdminClient(servers) as admin:
                assert admin.list_topics() == ["t"]


@pytest.mark.soak
def test_failed_stage_delays_neither_a_restart_nor_an_upgrade(env: Env, cluster, data_dir):
    store_ended_stage({"bootstrap_servers": env.servers}, "failed", env.topic(), 0, target="out", error="Broken.")
    rayqueue.start(brokers=1, data_dir=data_dir)
    assert rayqueue.cluster.restart() == [0]
    assert rayqueue.cluster.upgrade()
    status = wait_for_status(cluster, lambda status: status.stages, "the stage")
    assert status.stages[0].state == "failed" and not status.healthy
    with rayqueue.AdminClient() as admin:
        admin.delete_stage("failed")


@pytest.mark.soak
def test_rolling_restart_applies_the_settings_that_wait_for_it():
    with rayqueue.testing.cluster(config=SMALL) as cluster, rayqueue.AdminClient(cluster=cluster.name) as admin:
        admin.alter_cluster_config({"num.replica.actors": 2})
        assert cluster.status().pending_settings == {"num.replica.actors": "restart"}
        Cli("auto").follow(cluster.status(), "restart", "--name", cluster.name)
        status = wait_until_healthy(cluster)
        assert status.pending_settings == {}
        assert [process.slot for process in status.processes if process.role == "replica"] == [0, 1]


def test_concurrent_starts_return_the_same_cluster(tmp_path):
    try:
        with ThreadPoolExecutor(2) as pool:
            first, second = pool.map(lambda _: rayqueue.start("both", 1, tmp_path, SMALL), range(2))
        assert (first.cluster_id, first.bootstrap_servers) == (second.cluster_id, second.bootstrap_servers)
        assert first.status().healthy
    finally:
        rayqueue.shutdown("both")


@pytest.mark.soak
def test_directory_in_use_is_rejected(tmp_path):
    with InProcessCluster(tmp_path), pytest.raises(errors.StorageError):
        rayqueue.start("second", data_dir=tmp_path)
    rayqueue.shutdown("second")


def test_advised_start_brings_back_an_empty_broker_of_the_cluster_that_was_asked(tmp_path, monkeypatch):
    monkeypatch.delenv("RAYQUEUE_DATA_DIR")  # The command rejects a directory other than that of the running cluster.
    with rayqueue.start("shop", 2, tmp_path, SMALL) as cluster:
        cli = Cli(cluster.bootstrap_servers)
        broker = cluster.status().brokers[1]
        send_signal(broker, signal.SIGSTOP)  # The cluster would replace a killed broker before the status is taken.
        try:
            with rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
                wait_until(lambda: len(admin.describe_cluster().brokers) == 1)  # The metadata omits it when fenced.
            (problem,) = cli.json("status", status=FAILURE)["problems"]
        finally:
            send_signal(broker, signal.SIGKILL)
        assert advised(problem) == {"--name": ["start", "--name", "shop"]}
        # Ray's notice of the killed process can precede the JSON, because the command runs in this process.
        printed = cli(*advised(problem)["--name"], "--json").stdout
        assert cluster.status().cluster_id in printed
        assert len(wait_until_healthy(cluster, without=[broker]).brokers) == 2


@pytest.mark.soak
def test_start_adds_brokers_but_never_removes_them():
    with rayqueue.testing.cluster(config=SMALL) as cluster:
        grown = rayqueue.start(cluster.name, brokers=2)
        assert [broker.broker_id for broker in grown.status().brokers] == [0, 1]
        assert len(rayqueue.start(cluster.name, brokers=1).status().brokers) == 2


@pytest.mark.soak
def test_empty_broker_does_not_take_the_id_of_one_whose_directory_is_lost(tmp_path):
    with rayqueue.start("lossy", 1, tmp_path, SMALL), rayqueue.AdminClient(cluster="lossy") as admin:
        admin.create_topic("t")
    shutil.rmtree(tmp_path / "0")
    with rayqueue.start("lossy", 1, tmp_path, SMALL) as cluster:
        status = wait_for_status(cluster, lambda status: status.offline, "an offline partition")
        assert [(broker.broker_id, broker.state) for broker in status.brokers] == [(0, "gone"), (1, "running")]
        assert status.offline == [("t", 0)]
        assert status.problems


@pytest.mark.soak
def test_shutdown_ends_hung_processes():
    with rayqueue.testing.cluster(config=SMALL) as cluster:
        processes = wait_until_healthy(cluster).processes
        for process in processes:
            if process.role != "coordinator":
                send_signal(process, signal.SIGSTOP)
    wait_until(lambda: not any(process_title(process) for process in processes))
