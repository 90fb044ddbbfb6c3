"""Rolling upgrades between the checkout and a build of it that has one more feature level."""

from __future__ import annotations

import itertools
import json
import shutil
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest
import ray

import rayqueue
from rayqueue import errors
from rayqueue.cluster import Cluster, finalize_upgrade, restart, upgrade
from rayqueue.common.metadata.records import split_batch
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.ray import named_actors
from rayqueue.common.util.files import OsFiles
from rayqueue.server.raft.messages import RECORDS
from rayqueue.server.raft.storage import read_state
from rayqueue.testing import wait_until
from tests.actors.builds import (
    NEXT_LEVEL,
    NEXT_RECORD_TAG,
    NEXT_RELEASE,
    NEXT_SETTING,
    Build,
    copy_of_checkout,
    next_release,
)
from tests.installation.support import add_old_version
from tests.server.schema_registry.support import Rest
from tests.support.cli_support import advised
from tests.support.ray_processes import RAY_TIMEOUT, send_signal, wait_until_healthy

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("ray_connection")]

NAME = "upgraded"
SMALL = {"console.enable": False, "num.replica.actors": 1, "num.standby.replica.actors": 0}
PARTITIONS = 3
RELEASE, LEVEL = THIS_RELEASE.version, THIS_RELEASE.max_level


@pytest.fixture
def new(tmp_path, ray_address, monkeypatch) -> Build:
    monkeypatch.setenv("RAY_ADDRESS", ray_address)  # The builds run in subprocesses.
    return next_release(tmp_path / "new")


@pytest.fixture
def data_dir(tmp_path) -> Iterator[Path]:
    yield tmp_path / "data"
    rayqueue.shutdown(NAME)


@contextmanager
def under_load() -> Iterator[None]:
    """Runs a producer and a group member of the checkout during a block, and checks that no record is lost."""
    stopping, sent, received = threading.Event(), [], []

    def produce() -> None:
        with rayqueue.Producer(cluster=NAME) as producer:
            for number in itertools.count():
                sent.append(producer.produce("load", b"%d" % number, partition=number % PARTITIONS))
                if stopping.wait(0.02):
                    return

    def consume() -> None:
        with rayqueue.Consumer("load", cluster=NAME, group_id="load", auto_offset_reset="earliest") as consumer:
            while not (producing.done() and len(set(received)) >= len(sent)) and not abandoned.is_set():
                if message := consumer.poll(0.1):
                    received.append((message.partition, message.offset, int(message.value)))

    with rayqueue.AdminClient(cluster=NAME) as admin:
        admin.create_topic("load", partitions=PARTITIONS, replication_factor=3)
    abandoned = threading.Event()
    with ThreadPoolExecutor() as threads:
        producing = threads.submit(produce)
        consuming = threads.submit(consume)
        try:
            yield
            stopping.set()
            producing.result(RAY_TIMEOUT)
            consuming.result(RAY_TIMEOUT)
        finally:
            stopping.set()
            abandoned.set()
    acknowledged = [(one.result().partition, one.result().offset, number) for number, one in enumerate(sent)]
    assert acknowledged == [(number % PARTITIONS, number // PARTITIONS, number) for number in range(len(sent))]
    assert set(received) == set(acknowledged)
    with rayqueue.Consumer("load", cluster=NAME, auto_offset_reset="earliest", stop_at="latest") as consumer:
        assert sorted((one.partition, one.offset, int(one.value)) for one in consumer) == sorted(acknowledged)


def assert_runs(release: str, level: int) -> None:
    status = wait_until_healthy(rayqueue.connect(NAME))
    assert ({process.release for process in status.processes}, status.feature_level) == ({release}, level)


def deletion_writes_the_next_record(data_dir: Path) -> bool:
    """Deletes a topic, and returns whether the metadata log then has a record of the next feature level."""
    with rayqueue.AdminClient(cluster=NAME) as admin:
        admin.create_topic("deleted")
        admin.delete_topic("deleted")
    directory = Path(rayqueue.status(NAME).coordinator.data_dir)
    assert directory.parent == data_dir
    entries = [entry for entry in read_state(OsFiles(), directory / "metadata").entries if entry.kind == RECORDS]
    return NEXT_RECORD_TAG in {msgspec.msgpack.decode(data)[0] for one in entries for data in split_batch(one.payload)}


def file_contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def pids(cluster: Cluster) -> dict[str, int]:
    return {process.name: process.pid for process in wait_until_healthy(cluster).processes}


@pytest.mark.soak
def test_upgrade_under_load_goes_back_and_forward_and_loses_nothing(new, data_dir):
    rayqueue.start(NAME, 3, data_dir, SMALL)
    with under_load():
        new.command("upgrade", "--name", NAME)
        assert_runs(NEXT_RELEASE, LEVEL)
        assert rayqueue.status(NAME).upgrade_advice
        assert not deletion_writes_the_next_record(data_dir)

        upgrade(NAME)
        assert_runs(RELEASE, LEVEL)
        new.command("upgrade", "--name", NAME, "--finalize", status=1)

        new.command("upgrade", "--name", NAME)
        new.command(*advised(rayqueue.status(NAME).upgrade_advice)["--finalize"])
        assert not rayqueue.status(NAME).upgrade_advice
        assert_runs(NEXT_RELEASE, NEXT_LEVEL)
        assert deletion_writes_the_next_record(data_dir)
        for going_back in (upgrade, finalize_upgrade):
            with pytest.raises(errors.UnsupportedVersion):
                going_back(NAME)

    rayqueue.shutdown(NAME)
    before = file_contents(data_dir)
    with pytest.raises(errors.UnsupportedVersion):
        rayqueue.start(NAME, data_dir=data_dir)
    assert file_contents(data_dir) == before


@pytest.mark.soak
def test_cluster_from_a_wheel_is_upgraded_by_a_job_with_the_next_wheel(new, data_dir, tmp_path):
    def run_job(build: Build, code: str) -> None:
        runtime_env = {"py_modules": [str(build.wheel())], "env_vars": {"JOB_SECRET": "secret"}}
        build.python("-c", f"import ray, rayqueue.cluster as c; ray.init(runtime_env={runtime_env}); {code}")

    old = copy_of_checkout(tmp_path / "old", "998.0.0")
    config = {"num.replica.actors": 1, "num.standby.replica.actors": 1}
    run_job(old, f"c.start({NAME!r}, 3, {str(data_dir)!r}, {config})")
    assert_runs(old.version, LEVEL)
    with under_load():
        run_job(new, f"c.upgrade({NAME!r})")
        assert_runs(NEXT_RELEASE, LEVEL)
        new.command("config", "set", f"{NEXT_SETTING}=1", "--name", NAME, status=1)
        run_job(new, f"c.finalize_upgrade({NAME!r})")
        new.command("config", "set", f"{NEXT_SETTING}=1", "--name", NAME)

        # The jobs have ended. The cluster creates the missing actors, and those of a new broker, from the new wheel.
        cluster = rayqueue.connect(NAME)
        lost = [process for process in cluster.status().processes if process.role == "groups"][:1]
        ray.kill(ray.get_actor(f"{NAME}/broker-0/groups", "rayqueue"))
        cluster.add_broker()
        wait_until_healthy(cluster, without=lost)
        assert_runs(NEXT_RELEASE, NEXT_LEVEL)

    def origin(_: object) -> tuple[str, bool]:
        import os

        import rayqueue

        return rayqueue.__file__, "JOB_SECRET" in os.environ

    for actor in named_actors.actor_names(NAME):
        path, has_secret = ray.get(ray.get_actor(actor, "rayqueue").__ray_call__.remote(origin))
        assert "py_modules_files" in path and not has_secret


@pytest.mark.slow
def test_only_broker_and_coordinator_are_upgraded_after_an_installation_in_place(new, data_dir, tmp_path):
    installed = copy_of_checkout(tmp_path / "installed", "998.0.0")
    # The console and the standby stay, because no other test in CI upgrades them.
    settings = ["--config=num.replica.actors=1", "--config=offsets.topic.num.partitions=1"]
    installed.compile()
    new.compile()
    installed.command("start", "--name", NAME, "--data-dir", data_dir, *settings)
    with rayqueue.AdminClient(cluster=NAME) as admin, rayqueue.Producer(cluster=NAME) as producer:
        admin.create_topic("kept")
        producer.produce("kept", b"before").result()
        shutil.rmtree(installed.directory)
        shutil.copytree(new.directory, installed.directory)
        Rest(rayqueue.connect(NAME).schema_registry_url).register("kept-value", '"string"')
        old_decoder = add_old_version(installed.directory, "pyruhvro")
        assert "pip install '.[registry]'" in installed.command("upgrade", "--name", NAME, status=1)
        assert_runs("998.0.0", LEVEL)
        shutil.rmtree(old_decoder)
        installed.command("upgrade", "--name", NAME)
        with rayqueue.AdminClient(rayqueue.connect(NAME).bootstrap_servers) as admin:
            installed.command(*advised(admin.describe_health().upgrade_advice)["--finalize"])
            wait_until(lambda: not admin.describe_health().upgrade_advice)
        producer.produce("kept", b"after").result()
    assert_runs(NEXT_RELEASE, NEXT_LEVEL)
    with rayqueue.Consumer("kept", cluster=NAME, auto_offset_reset="earliest", stop_at="latest") as consumer:
        assert [record.value for record in consumer] == [b"before", b"after"]


@pytest.mark.soak
def test_interrupted_upgrade_continues_where_it_stopped(new, data_dir):
    cluster = rayqueue.start(NAME, 3, data_dir, SMALL)
    with under_load():
        with new.launch("-m", "rayqueue", "upgrade", "--name", NAME) as process:
            assert any(f"{NAME}/broker-1" in line for line in process.stdout)
            with pytest.raises(errors.ConfigError):
                restart(NAME)
            process.send_signal(signal.SIGINT)
            process.communicate()
        assert process.returncode == 128 + signal.SIGINT
        before = pids(cluster)
        assert cluster.status().releases == [RELEASE, NEXT_RELEASE]
        new.command("upgrade", "--name", NAME, "--finalize", status=1)

        with rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
            (command,) = advised(admin.describe_health().upgrade_advice).values()
        output = new.command(*command, "--json")
        assert f"{NAME}/broker-2" in json.loads(output[output.index("{") :])["recreated"]
        assert_runs(NEXT_RELEASE, LEVEL)
        after = pids(cluster)
        assert all(after[name] == pid for name, pid in before.items() if name.startswith(("coordinator", "broker 0")))


@pytest.mark.soak
@pytest.mark.parametrize(
    ("file", "failure", "reaches_broker"),
    [
        ("__init__", "raise ImportError('broken')", False),
        ("coordinator", "Coordinator.__init__ = lambda *_: 1 / 0", False),
        ("coordinator", "Coordinator.run = lambda _: 1 / 0", False),
        ("partition_replica", "PartitionReplica.__init__ = lambda *_: 1 / 0", True),
    ],
    ids=["import", "coordinator constructor", "coordinator exits", "replica constructor"],
)
def test_release_that_fails_to_start_stops_the_upgrade(new, data_dir, file, failure, reaches_broker):
    new.replace(f"actors/{file}.py", r"\Z", f"\nimport sys\nif 'default_worker' in sys.argv[0]:\n    {failure}\n")
    cluster = rayqueue.start(NAME, 3, data_dir, SMALL)
    with under_load():
        before = pids(cluster)
        print(new.command("upgrade", "--name", NAME, status=1))
        status = cluster.status()
        assert all(one.pid == before[one.name] for one in status.processes if one.broker_id in (1, 2))
        if reaches_broker:
            assert status.coordinator.release == NEXT_RELEASE
            upgrade(NAME)
        assert_runs(RELEASE, LEVEL)


@pytest.mark.soak
def test_upgrade_does_not_begin_while_two_brokers_are_down(new, data_dir):
    cluster = rayqueue.start(NAME, 3, data_dir, {**SMALL, "process.hang.timeout.ms": "10m"})
    before = pids(cluster)
    paused = [process for process in cluster.status().processes if process.role == "replica"][:2]
    try:
        for process in paused:
            send_signal(process, signal.SIGSTOP)
        wait_until(lambda: not cluster.status().healthy, RAY_TIMEOUT)
        new.command("upgrade", "--name", NAME, "--timeout", 2, status=1)
    finally:
        for process in paused:
            send_signal(process, signal.SIGCONT)
    assert pids(cluster) == before


@pytest.mark.slow
def test_running_cluster_is_left_alone_if_its_level_is_too_old(data_dir, monkeypatch):
    cluster = rayqueue.start(NAME, 1, data_dir, SMALL)
    before = pids(cluster)
    later_release = msgspec.structs.replace(THIS_RELEASE, min_level=NEXT_LEVEL, max_level=NEXT_LEVEL)
    monkeypatch.setattr("rayqueue.actors.deployment.lifecycle.THIS_RELEASE", later_release)
    with pytest.raises(errors.UnsupportedVersion):
        rayqueue.start(NAME)
    assert pids(cluster) == before
