"""Starts and shutdowns of a cluster with a backup, on one Ray node."""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.actors.deployment import lifecycle, restore
from rayqueue.common.format.backup import BackupStore
from rayqueue.server.controller.settings import StartSettings
from rayqueue.testing import InProcessCluster
from tests.actors.acceptance.support import SMALL, assert_not_running
from tests.support.env import Env
from tests.support.transaction_support import open_transaction

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.usefixtures("ray_connection")]

NUMBERS = list(range(10))


@pytest.fixture
def store(tmp_path: Path) -> Path:
    (tmp_path / "mount").mkdir()
    return tmp_path / "mount" / "backup"


@pytest.fixture
def config(store: Path) -> Iterator[dict[str, object]]:
    """With this interval, only the last backup of a clean end has the records of a test."""
    yield {**SMALL, "backup.uri": str(store), "backup.interval.ms": 3_600_000}
    rayqueue.shutdown(timeout_s=0)


@pytest.fixture
def topic(tmp_path: Path, config) -> str:
    """A topic in the backup of a cluster that has shut down."""
    with InProcessCluster(tmp_path / "original", config=config) as original:
        return write(original)


def write(cluster) -> str:
    with contextlib.closing(Env(cluster)) as env:
        topic = env.topic()
        env.fill(topic, len(NUMBERS))
    return topic


def read(cluster, topic: str) -> list[int]:
    with contextlib.closing(Env(cluster)) as env:
        return env.read_numbers(topic)


@contextlib.contextmanager
def unmounted(store: Path) -> Iterator[None]:
    hidden = store.parent.rename(store.parent.with_name("hidden"))
    store.parent.touch()
    yield
    store.parent.unlink()
    hidden.rename(store.parent)


def start_command(ray_address: str, data_dir: Path, store: Path) -> subprocess.Popen[str]:
    options = [f"--data-dir={data_dir}", f"--config=backup.uri={store}", "--restore=force", "--json"]
    return subprocess.Popen(
        [sys.executable, "-m", "rayqueue", "start", *options],
        env={**os.environ, "RAY_ADDRESS": ray_address},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )


def test_start_restores_and_shutdown_takes_the_last_backup(tmp_path, config, topic):
    with rayqueue.start(data_dir=tmp_path / "ray", config=config) as cluster:
        assert read(cluster, topic) == NUMBERS
        later = write(cluster)
    with InProcessCluster(tmp_path / "next", config=config) as following:
        assert read(following, later) == NUMBERS


@pytest.mark.soak
def test_disks_win_and_a_lost_cluster_needs_force(tmp_path, config, store):
    topic = write(rayqueue.start(brokers=2, data_dir=tmp_path / "old", config=config, restore="force"))
    rayqueue.shutdown(timeout_s=0)
    with unmounted(store):
        with pytest.raises(errors.RemoteStorageError):
            rayqueue.start(data_dir=tmp_path / "new", config=config, restore="force")
        cluster = rayqueue.start(data_dir=tmp_path / "old", config=config, restore="force")
        assert read(cluster, topic) == NUMBERS
    with rayqueue.AdminClient() as admin:
        admin.create_backup()
    with unmounted(store), pytest.raises(errors.RemoteStorageError):
        rayqueue.shutdown(timeout_s=1)

    with pytest.raises(errors.ConfigError):
        rayqueue.start(data_dir=tmp_path / "new", config=config)
    assert_not_running("default")
    with rayqueue.start(data_dir=tmp_path / "new", config=config, restore="force") as restored:
        assert len(restored.status().brokers) == 2
        assert read(restored, topic) == NUMBERS


@pytest.mark.soak
def test_cluster_that_waits_for_its_store_can_continue_without_it(tmp_path, config, store, topic, monkeypatch):
    monkeypatch.setattr("rayqueue.actors.deployment.lifecycle.OUTAGE_TIMEOUT_S", 1.0)
    with unmounted(store):
        with pytest.raises(errors.RemoteStorageError):
            rayqueue.start(data_dir=tmp_path / "original", config=config)
        with rayqueue.start(min_nodes=1) as cluster, rayqueue.AdminClient() as admin:
            admin.alter_cluster_config({"backup.uri": None})
            assert read(cluster, write(cluster)) == read(cluster, topic)


@pytest.mark.soak
def test_copy_of_an_older_instant_needs_empty_disks(tmp_path, config, topic):
    arguments = {"data_dir": tmp_path / "copy", "config": config, "restore": "copy", "restore_at": datetime.now(UTC)}
    with InProcessCluster(tmp_path / "next", config=config) as following:
        later = write(following)
    with rayqueue.start(**arguments) as copy, rayqueue.AdminClient() as admin:
        assert read(copy, topic) == NUMBERS and later not in admin.list_topics()
        with pytest.raises(errors.ConfigError, match="restore_at"):
            rayqueue.start(**arguments)
    with pytest.raises(errors.ConfigError, match="restore_at"):
        rayqueue.start(**arguments)
    assert_not_running("default")


@pytest.mark.soak
def test_copied_bucket_is_refused_on_the_ray_of_its_original(tmp_path, config, store):
    with rayqueue.start(data_dir=tmp_path / "original", config=config):
        staging = {**config, "backup.uri": shutil.copytree(store, tmp_path / "copied")}
        with pytest.raises(errors.ClusterMismatch):
            rayqueue.start("staging", data_dir=tmp_path / "staging", config=staging, restore="force")


@pytest.mark.soak
def test_copy_starts_again_with_the_same_arguments(tmp_path, config, store, topic):
    objects = set(store.rglob("*"))
    with pytest.raises(errors.ConfigError):
        rayqueue.start(data_dir=tmp_path / "original", config=config, restore="copy")
    assert_not_running("default")
    with rayqueue.start(data_dir=tmp_path / "copy", config=config, restore="copy") as copy:
        later = write(copy)
        assert rayqueue.start(config=config, restore="copy").cluster_id == copy.cluster_id
    with rayqueue.start(data_dir=tmp_path / "copy", config=config, restore="copy") as copy:
        assert read(copy, topic) == read(copy, later) == NUMBERS
    assert set(store.rglob("*")) == objects


@pytest.mark.soak
@pytest.mark.skipif(sys.platform != "linux", reason="The test needs a directory in which nobody can write.")
def test_start_with_a_store_that_rejects_writes_can_be_repeated(tmp_path, config):
    for _ in range(2):
        with pytest.raises(errors.ConfigError):
            rayqueue.start(data_dir=tmp_path / "data", config={**config, "backup.uri": "/proc/backup"})
    with rayqueue.start(data_dir=tmp_path / "data", config=config) as cluster:
        topic = write(cluster)
    with InProcessCluster(tmp_path / "next", config=config) as following:
        assert read(following, topic) == NUMBERS


@pytest.mark.soak
def test_waiting_starts_take_over_from_an_interrupted_restore(tmp_path, store, topic, ray_address):
    backups = BackupStore.open(str(store))
    before = backups.newest()
    # The task that reads the index blocks on a named pipe.
    index = store / "objects" / before.backups[0].index.name
    index.rename(tmp_path / "index")
    os.mkfifo(index)
    with contextlib.ExitStack() as cleanup:
        starts = []
        for awaited in ("Warning: Looking for a backup", "another start", "another start"):
            starts.append(cleanup.enter_context(start_command(ray_address, tmp_path / "data", store)))
            cleanup.callback(starts[-1].kill)
            assert any(awaited in line for line in starts[-1].stderr)
        (tmp_path / "index").rename(index)
        starts[0].send_signal(signal.SIGINT)
        logs = "".join(start.communicate()[1] for start in starts)
    assert [start.returncode for start in starts] == [130, 0, 0], logs
    assert "Traceback" not in logs
    assert backups.newest().generation == before.sequence + 1
    assert read(rayqueue.connect(), topic) == NUMBERS


@pytest.mark.soak
@pytest.mark.parametrize("has_uri", [True, False])
def test_directories_of_an_interrupted_restore_are_no_sign_of_a_cluster(tmp_path, config, store, topic, has_uri):
    brokers = [restore.NewBroker(number, str(tmp_path / "data"), "node", 1) for number in range(2)]
    restore.ClusterRestore(StartSettings(), None, brokers, restore.run_here).restore(
        restore.find_backup(str(store), None)
    )
    shutil.rmtree(tmp_path / "data" / "coordinator-0")
    with rayqueue.start(data_dir=tmp_path / "data", config=config if has_uri else SMALL) as cluster:
        status = cluster.status()
        assert len(status.brokers) == 1
        assert (topic in [one.name for one in status.topics]) == has_uri


@pytest.mark.soak
def test_backup_continues_through_an_interrupted_shutdown_a_restart_and_an_upgrade(
    tmp_path, config, store, monkeypatch
):
    def seal_and_interrupt(name: str, timeout_s: float) -> bool:
        lifecycle.call_active(name, "finish_backup", timeout_s)
        raise KeyboardInterrupt

    cluster = rayqueue.start(data_dir=tmp_path / "data", config=config)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(lifecycle, "_finish_backup", seal_and_interrupt)
        rayqueue.shutdown()
    topics = [write(cluster)]
    assert not BackupStore.open(str(store)).newest().has_shut_down
    assert "abandoned" not in (tmp_path / "data" / "logs" / "coordinator-0.log").read_text()
    for step in (rayqueue.cluster.restart, rayqueue.cluster.upgrade):
        step()
        topics.append(write(cluster))
    rayqueue.shutdown()
    with InProcessCluster(tmp_path / "next", config=config) as following:
        assert [read(following, topic) for topic in topics] == [NUMBERS] * 3


@pytest.mark.soak
def test_blocked_tiered_topic_leaves_time_for_the_backup(tmp_path, config, caplog):
    cluster = rayqueue.start(data_dir=tmp_path / "data", config={**config, "remote.storage.uri": tmp_path / "tiered"})
    with contextlib.closing(Env(cluster)) as env:
        topic = env.topic(config={"remote.storage.enable": True, "remote.log.copy.disable": True})
        env.fill(topic, len(NUMBERS))
        blocked = env.topic(config={"remote.storage.enable": True})
        open_transaction(env, blocked, "slow")
        with caplog.at_level(logging.WARNING):
            rayqueue.shutdown(timeout_s=10)
    assert blocked in caplog.text
    with InProcessCluster(tmp_path / "next", config=config) as following:
        assert read(following, topic) == NUMBERS
