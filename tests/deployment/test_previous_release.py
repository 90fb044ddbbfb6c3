"""Upgrades between the checkout and the real previous release, which is built from the repository's history."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import pyarrow as pa
import pytest
import ray

import rayqueue
from rayqueue.cluster import finalize_upgrade, upgrade
from rayqueue.protocol.features import THIS_RELEASE
from rayqueue.ray_api import named_actors, private
from rayqueue.stage.control import supervisor_handle
from rayqueue.testing import wait_until
from tests.deployment import application
from tests.deployment.acceptance.support import contents
from tests.deployment.builds import (
    CHECKOUT_RELEASE,
    PREVIOUS_LEVEL,
    Build,
    RunningProgram,
    copy_of_checkout,
    outdated_release,
    previous_release,
)
from tests.installation.support import add_old_version
from tests.registry.support import Rest
from tests.support.ray_processes import RAY_TIMEOUT, process_title, wait_until_healthy

pytestmark = [pytest.mark.timeout(1200), pytest.mark.usefixtures("ray_connection")]

NAME = "previous-release"
# These settings save CPU time, with few processes, few partitions and few heartbeats.
SMALL = [
    "console.enable=false",
    "num.replica.actors=1",
    "num.standby.replica.actors=0",
    "offsets.topic.num.partitions=1",
    "broker.heartbeat.interval.ms=2s",
    "broker.session.timeout.ms=8s",
]
# The stages and the sources that the previous release and the checkout deploy. Each writes the topic of its name.
OLD_STAGE, NEW_STAGE = "old-stage", "new-stage"
OLD_SOURCE, NEW_SOURCE = "old-source", "new-source"
STAGES = (OLD_STAGE, OLD_SOURCE, NEW_STAGE, NEW_SOURCE)
ROWS_PER_FILE = 10


class Process(NamedTuple):
    pid: int
    release: str


class Installation:
    """The directory from which the cluster and the stages import rayqueue. A new release replaces its contents."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def install(self, build: Build) -> Build:
        """Replaces the installed release in one step, and returns the installed build."""
        link = self.directory.with_suffix(".link")
        link.symlink_to(build.directory)
        link.replace(self.directory)
        return Build(self.directory, build.version)


@pytest.fixture(scope="module")
def old(tmp_path_factory) -> Build:
    build = previous_release(tmp_path_factory.mktemp("releases") / "old")
    build.compile()
    return build


@pytest.fixture(scope="module")
def new(tmp_path_factory) -> Build:
    build = copy_of_checkout(tmp_path_factory.mktemp("releases") / "new", CHECKOUT_RELEASE)
    build.compile()
    return build


@pytest.fixture
def data_dir(tmp_path, ray_address, monkeypatch) -> Iterator[Path]:
    monkeypatch.setenv("RAY_ADDRESS", ray_address)  # The builds run in subprocesses.
    yield tmp_path / "data"
    for supervisor in supervisor_handle.find_supervisors(lambda name: name.name in STAGES):
        supervisor.kill()
    rayqueue.shutdown(NAME)


def start_cluster(build: Build, data_dir: Path, brokers: int) -> None:
    settings = [f"--config={setting}" for setting in SMALL]
    build.command("start", "--name", NAME, "--brokers", brokers, "--data-dir", data_dir, *settings)


def process_of(actor: Any, installation: Installation) -> Process:
    """Returns the process of an actor, and checks that it has imported rayqueue only from the installation."""

    def inspect(_: object) -> tuple[int, str, list[str]]:
        import os
        import sys

        modules = [module for name, module in list(sys.modules.items()) if name.partition(".")[0] == "rayqueue"]
        files = [module.__file__ for module in modules if "__file__" in vars(module)]
        return os.getpid(), sys.modules["rayqueue"].__version__, files

    pid, release, files = ray.get(actor.__ray_call__.remote(inspect), timeout=RAY_TIMEOUT)
    assert [file for file in files if not Path(file).is_relative_to(installation.directory)] == []
    return Process(pid, release)


def supervisor_of(stage: str, installation: Installation) -> Process | None:
    """Returns the process of a stage's only supervisor, or None while Ray restarts it or another one replaces it."""
    found = supervisor_handle.find_supervisors(lambda name: name.name == stage)
    if len(found) != 1:
        return None
    try:
        return process_of(ray.get_actor(found[0].name.actor_name, supervisor_handle.NAMESPACE), installation)
    except ray.exceptions.ActorUnavailableError:
        return None


def worker_of(stage: str) -> int | None:
    """Returns the pid of the live worker in a stage's group, if there is one."""
    with rayqueue.AdminClient(cluster=NAME) as admin:
        actor_ids = {member.ray_actor_id for member in admin.describe_group(stage).members}
    return next((one.pid for one in private.actor_table() if one.actor_id in actor_ids and one.state == "ALIVE"), None)


def read_topic(topic: str) -> list[rayqueue.Message]:
    with rayqueue.Consumer(topic, cluster=NAME, auto_offset_reset="earliest", stop_at="latest") as consumer:
        return list(consumer)


def wait_for_result(stage: str) -> Process:
    """Waits until a worker of a stage commits a further result, and returns that worker."""
    with rayqueue.Consumer(stage, cluster=NAME, auto_offset_reset="latest") as consumer:
        message = wait_until(lambda: consumer.poll(1.0), RAY_TIMEOUT, f"a result of {stage}")
    pid, release = message.key.decode().split()
    return Process(int(pid), release)


class Workload:
    """The applications of both releases, and their stages and sources."""

    def __init__(self, old: RunningProgram, new: RunningProgram, installation: Installation) -> None:
        self._old, self._new = old, new
        self._applications = (old, new)
        self._installation = installation
        self._landing = installation.directory.with_name("landing")
        self._rows = 0  # The number of rows in all files of `_landing`.
        self._stages: set[str] = set()  # The stages that have been deployed.
        self._sources: set[str] = set()

    def start(self, slowdown: float = 1.0) -> None:
        with rayqueue.AdminClient(cluster=NAME) as admin:
            config = {"segment.bytes": "16KiB"}  # The load closes segments, which the replicas compress.
            admin.create_topic(application.TOPIC, application.PARTITIONS, replication_factor=3, config=config)
            for stage in (OLD_STAGE, NEW_STAGE):
                admin.create_topic(stage, partitions=1, replication_factor=3)
            for source in (OLD_SOURCE, NEW_SOURCE):
                admin.create_topic(source, partitions=1, replication_factor=3, schema=pa.schema({"n": pa.int64()}))
        self._landing.mkdir()
        self._add_file()
        for program in self._applications:
            program.call("start_load", slowdown)

    def deploy(self, program: RunningProgram, stage: str, source: str) -> None:
        self.deploy_stage(program, stage, self._installation.directory)
        program.call("start_source", source, str(self._installation.directory), str(self._landing))
        self._sources.add(source)

    def deploy_stage(self, program: RunningProgram, stage: str, imports_from: Path) -> None:
        program.call("start_stage", stage, str(imports_from))
        self._stages.add(stage)

    def _add_file(self) -> None:
        path = self._landing / f"{self._rows}.tmp"
        path.write_text("".join(f'{{"n": {self._rows + row}}}\n' for row in range(ROWS_PER_FILE)))
        path.rename(path.with_suffix(".jsonl"))
        self._rows += ROWS_PER_FILE

    def supervisor(self, stage: str) -> Process:
        return wait_until(lambda: supervisor_of(stage, self._installation), RAY_TIMEOUT, f"the supervisor of {stage}")

    def workers(self, *stages: str) -> list[int]:
        return [wait_until(partial(worker_of, stage), RAY_TIMEOUT, f"the worker of {stage}") for stage in stages]

    def kill(self, role: Literal["supervisor", "worker"], *stages: str) -> None:
        """Kills one actor of each stage, and waits for the new workers. New processes run the installed release."""
        self._add_file()
        workers = self.workers(*stages)
        for stage, worker in zip(stages, workers, strict=True):
            os.kill(worker if role == "worker" else self.supervisor(stage).pid, signal.SIGKILL)
        for stage in stages:  # A supervisor must have restarted before it can start a worker.
            self.supervisor(stage)
        wait_until(lambda: set(workers).isdisjoint(self.workers(*stages)), RAY_TIMEOUT, "the new workers")

    def check_releases(self, stage: str, source: str, supervisors: Build, worker: Build) -> None:
        assert self.supervisor(stage).release == self.supervisor(source).release == supervisors.version
        assert wait_for_result(stage).release == worker.version

    def check_phase(self, release: str, level: int) -> None:
        """Checks that the cluster runs a release, and that every client and every stage makes progress with it."""
        self._add_file()
        wait_until_healthy(rayqueue.connect(NAME))
        for name, actor in named_actors.find_each(named_actors.actor_names(NAME)).items():
            assert process_of(actor, self._installation).release == release, name

        for stage in self._stages:
            wait_for_result(stage)
        for source in self._sources:
            self._check_rows(source)
        for program, other in (self._applications, self._applications[::-1]):
            program.call("wait_for_progress")
            self._wait_for_status(program, {"healthy": True, "releases": [release], "feature_level": level})
            for stage in self._stages | self._sources:
                self._wait_for_running_stage(program, stage)
            pickled = program.call("pickle_queues", "handles")
            assert other.call("pass_through_queues", pickled, release) == release

    def _check_rows(self, source: str) -> None:
        """Waits until a source has loaded all files, and checks that its target has each row once."""
        wait_until(lambda: len(read_topic(source)) >= self._rows, RAY_TIMEOUT, f"the rows of {source}")
        assert sorted(record.value["n"] for record in read_topic(source)) == list(range(self._rows))

    def _wait_for_status(self, program: RunningProgram, expected: dict[str, Any]) -> None:
        wait_until(lambda: program.call("cluster_status") == expected, RAY_TIMEOUT, f"the status {expected}")

    def _wait_for_running_stage(self, program: RunningProgram, stage: str) -> None:
        """Waits for the state "running", which shows that the supervisor has received a report of its worker."""
        wait_until(lambda: program.call("stage_status", stage)["state"] == "running", RAY_TIMEOUT, f"{stage} to run")

    def _entries(self, role: str) -> list[Any]:
        """Returns the entries in the histories of all clients with a role."""
        entries = []
        histories = self._old.call("histories") | self._new.call("histories")
        for client, history in histories.items():
            if client.startswith(role):
                entries += [tuple(entry) if isinstance(entry, list) else entry for entry in history]
        return entries

    def finish(self) -> None:
        """Stops the load, and checks that no record and no item was lost or written twice."""
        for program in self._applications:
            program.call("stop_writers")
        acknowledged, put = self._entries("producer"), self._entries("writer")
        stored = [(record.partition, record.offset, record.value.decode()) for record in read_topic(application.TOPIC)]
        assert sorted(stored) == sorted(acknowledged)

        # A group and a queue deliver at least once, so only a repetition at the same offset is allowed.
        wait_until(lambda: set(self._entries("member")) >= set(stored), RAY_TIMEOUT, "the group to read all records")
        queue = rayqueue.Queue(name=application.QUEUE, cluster=NAME)
        wait_until(lambda: queue.empty() and not queue.in_flight(), RAY_TIMEOUT, "the queue to become empty")
        for program in self._applications:
            program.call("stop_readers")
        assert set(self._entries("member")) == set(stored)
        assert sorted(item for _, item in set(self._entries("worker"))) == sorted(put)

        # Each release stops what the other one has deployed.
        stoppers = {OLD_STAGE: self._new, OLD_SOURCE: self._new, NEW_STAGE: self._old, NEW_SOURCE: self._old}
        for stage in self._stages:
            rayqueue.get_stage(stage).wait(RAY_TIMEOUT, until_caught_up=True)
            status = stoppers[stage].call("stop_stage", stage)
            assert status["state"] == "stopped"
            assert status["records_in"] == status["records_out"] == len(stored)
            results = [record.value.decode() for record in read_topic(stage)]
            assert sorted(results) == sorted(value for _, _, value in stored)
        for source in self._sources:
            status = stoppers[source].call("stop_stage", source)
            assert (status["state"], status["records_out"]) == ("stopped", self._rows)
            self._check_rows(source)


def compressed_segments(data_dir: Path, broker: int) -> list[Path]:
    return list(data_dir.glob(f"{broker}/partitions/{application.TOPIC}-*/*.arrow.zst"))


@pytest.mark.slow
def test_cluster_of_the_previous_release_is_upgraded_under_load(old, new, data_dir, tmp_path):
    """Most of its time is the CPU time of starting processes. Add a step that starts one to the next test instead."""
    installation = Installation(tmp_path / "installed")
    with old.run(application.__file__, NAME) as old_application, new.run(application.__file__, NAME) as new_application:
        start_cluster(installation.install(old), data_dir, brokers=3)
        workload = Workload(old_application, new_application, installation)
        workload.start(slowdown=3.0)
        workload.deploy_stage(old_application, OLD_STAGE, installation.directory)
        workload.check_phase(old.version, PREVIOUS_LEVEL)
        first_worker = wait_for_result(OLD_STAGE)
        for broker in range(3):
            wait_until(partial(compressed_segments, data_dir, broker), RAY_TIMEOUT, "a compressed segment")

        installation.install(new).command("upgrade", "--name", NAME)
        workload.check_phase(new.version, PREVIOUS_LEVEL)
        assert finalize_upgrade(NAME) == THIS_RELEASE.max_level
        assert wait_for_result(OLD_STAGE) == first_worker == (first_worker.pid, old.version)

        # The old release changes and deploys on a topic that the checkout has changed.
        new_application.call("change_topic", OLD_STAGE, {"segment.compression": "none"})
        overrides = old_application.call("change_topic", OLD_STAGE, {"retention.ms": "30d"})
        assert {"segment.compression", "retention.ms"} <= set(overrides)
        workload.deploy_stage(old_application, OLD_STAGE, old.directory)
        wait_until(lambda: wait_for_result(OLD_STAGE) != first_worker, RAY_TIMEOUT, "a result of the new worker")
        assert wait_for_result(OLD_STAGE).release == old.version
        workload.check_phase(new.version, THIS_RELEASE.max_level)
        workload.finish()

    processes = rayqueue.status(NAME).processes
    old.command("shutdown", "--name", NAME)
    assert_has_stopped(processes)


@pytest.mark.soak
@pytest.mark.parametrize(("level", "goes_back"), [(THIS_RELEASE.min_level, False), (PREVIOUS_LEVEL, True)])
def test_stages_and_sources_of_both_releases_restart_during_an_upgrade(new, data_dir, tmp_path, level, goes_back):
    old = previous_release(tmp_path / "old", level)
    old.compile()
    installation = Installation(tmp_path / "installed")
    with old.run(application.__file__, NAME) as old_application, new.run(application.__file__, NAME) as new_application:
        start_cluster(installation.install(old), data_dir, brokers=3)
        workload = Workload(old_application, new_application, installation)
        workload.start()
        workload.deploy(old_application, OLD_STAGE, OLD_SOURCE)
        first_workers = workload.workers(OLD_STAGE, OLD_SOURCE)

        # The new release is installed, so the checkout can deploy. The cluster still runs the old release.
        installed = installation.install(new)
        workload.deploy(new_application, NEW_STAGE, NEW_SOURCE)
        workload.check_phase(old.version, level)

        # The old actors keep running through the upgrade, although their files have been replaced.
        installed.command("upgrade", "--name", NAME)
        workload.check_phase(new.version, level)
        assert workload.workers(OLD_STAGE, OLD_SOURCE) == first_workers
        workload.check_releases(OLD_STAGE, OLD_SOURCE, supervisors=old, worker=old)
        workload.kill("worker", OLD_STAGE, OLD_SOURCE)
        workload.check_releases(OLD_STAGE, OLD_SOURCE, supervisors=old, worker=new)

        if goes_back:
            # The operator goes back. The old release must run what the checkout has deployed.
            installation.install(old).command("upgrade", "--name", NAME)
            workload.kill("worker", NEW_STAGE, NEW_SOURCE)
            workload.check_releases(NEW_STAGE, NEW_SOURCE, supervisors=new, worker=old)
            workload.kill("supervisor", NEW_STAGE, NEW_SOURCE)
            workload.check_releases(NEW_STAGE, NEW_SOURCE, supervisors=old, worker=old)
            workload.check_phase(old.version, level)
            installation.install(new).command("upgrade", "--name", NAME)

        # Ray restarts the supervisors with the arguments that the old release has pickled.
        workload.kill("supervisor", OLD_STAGE, OLD_SOURCE)
        workload.check_releases(OLD_STAGE, OLD_SOURCE, supervisors=new, worker=new)
        assert rayqueue.status(NAME).feature_level == level
        assert finalize_upgrade(NAME) == THIS_RELEASE.max_level

        # A deployment of the checkout replaces actors that run the old release, if the operator went back.
        workload.deploy(new_application, NEW_STAGE, NEW_SOURCE)
        workload.check_phase(new.version, THIS_RELEASE.max_level)
        workload.check_releases(NEW_STAGE, NEW_SOURCE, supervisors=new, worker=new)
        workload.finish()

    processes = rayqueue.status(NAME).processes
    old.command("shutdown", "--name", NAME)
    assert_has_stopped(processes)


@pytest.mark.soak
def test_extras_that_the_previous_release_needs_are_reported_before_the_upgrade(old, data_dir, tmp_path):
    start_cluster(old, data_dir, brokers=1)
    installed = copy_of_checkout(tmp_path / "installed", CHECKOUT_RELEASE)
    for package in ("protobuf", "pyiceberg"):
        add_old_version(installed.directory, package)
    assert "ok    extras" in installed.command("doctor", "--name", NAME)

    schema = 'syntax = "proto3"; message M {}'
    Rest(rayqueue.connect(NAME).schema_registry_url).register("events-value", schema, schemaType="PROTOBUF")
    with rayqueue.AdminClient(cluster=NAME) as admin:
        admin.alter_cluster_config({"remote.storage.uri": str(tmp_path / "store")})
        admin.create_topic("table", config={"remote.storage.enable": True, "iceberg.enable": True})
    for command in ("doctor", "upgrade"):
        output = installed.command(command, "--name", NAME, status=1)
        assert ".[registry]" in output and ".[iceberg]" in output, output
    assert rayqueue.status(NAME).releases == [old.version]


def assert_has_stopped(processes: list[Any]) -> None:
    assert named_actors.actor_names(NAME) == []
    assert [process.name for process in processes if process_title(process)] == []


@pytest.mark.soak
def test_cluster_of_the_previous_release_is_shut_down_and_started_with_the_checkout(old, new, data_dir):
    start_cluster(old, data_dir, brokers=1)
    with rayqueue.AdminClient(cluster=NAME) as admin, rayqueue.Producer(cluster=NAME) as producer:
        admin.create_topic("kept")
        producer.produce("kept", b"before").result()
    status = rayqueue.status(NAME)
    assert status.releases == [old.version]

    assert rayqueue.shutdown(NAME)
    assert_has_stopped(status.processes)

    new.command("start", "--name", NAME, "--data-dir", data_dir)
    status = wait_until_healthy(rayqueue.connect(NAME))
    assert (status.releases, status.feature_level) == ([new.version], PREVIOUS_LEVEL)
    assert [record.value for record in read_topic("kept")] == [b"before"]


@pytest.mark.slow
def test_directory_that_was_never_finalized_is_rejected_until_an_older_release_finalizes_it(data_dir, tmp_path):
    lower, outdated = outdated_release(tmp_path / "lower"), outdated_release(tmp_path / "outdated")
    outdated.compile()
    lower.replace("protocol/features.py", r"max_level=\d+", f"max_level={THIS_RELEASE.min_level - 1}")
    lower.python("-c", f"import rayqueue\nwith rayqueue.testing.InProcessCluster({str(data_dir)!r}): pass")
    before = contents(data_dir)
    with pytest.raises(rayqueue.errors.UnsupportedVersion):
        rayqueue.start(NAME, data_dir=data_dir)
    assert (contents(data_dir), named_actors.actor_names(NAME)) == (before, [])

    # These are the steps in the error.
    start_cluster(outdated, data_dir, brokers=1)
    with pytest.raises(rayqueue.errors.UnsupportedVersion):
        rayqueue.start(NAME, data_dir=data_dir)
    outdated.command("upgrade", "--finalize", "--name", NAME)
    # The level now fits, but the running processes are too old for a rolling upgrade.
    actors = named_actors.find_each(named_actors.actor_names(NAME))
    with pytest.raises(rayqueue.errors.UnsupportedVersion):
        upgrade(NAME)
    assert named_actors.find_each(named_actors.actor_names(NAME)) == actors
    outdated.command("shutdown", "--name", NAME)
    assert rayqueue.start(NAME, data_dir=data_dir).status().feature_level == THIS_RELEASE.min_level


@pytest.mark.soak
def test_stage_of_the_previous_release_frees_its_cpus_for_a_deployment_of_the_checkout(old, new, data_dir, tmp_path):
    installation = Installation(tmp_path / "installed")
    start_cluster(installation.install(old), data_dir, brokers=1)
    with rayqueue.AdminClient(cluster=NAME) as admin:
        admin.create_topic(application.TOPIC, partitions=1)
        admin.create_topic(OLD_STAGE, partitions=1)
    for build in (old, new):
        installation.install(build)
        with build.run(application.__file__, NAME) as program, rayqueue.Producer(cluster=NAME) as producer:
            program.call("start_stage", OLD_STAGE, str(installation.directory), ray.cluster_resources()["CPU"])
            producer.produce(application.TOPIC, build.version.encode()).result()
            rayqueue.get_stage(OLD_STAGE).wait(RAY_TIMEOUT, until_caught_up=True)
    results = [(record.key.decode().split()[1], record.value.decode()) for record in read_topic(OLD_STAGE)]
    assert results == [(old.version, old.version), (new.version, new.version)]
