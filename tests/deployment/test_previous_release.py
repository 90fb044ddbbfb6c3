"""Upgrades between the checkout and the real previous release, which is built from the repository's history."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import ray

import rayqueue
from rayqueue.cluster import finalize_upgrade
from rayqueue.protocol.features import THIS_RELEASE
from rayqueue.ray_api import named_actors, private
from rayqueue.stage.control import supervisor_handle
from rayqueue.testing import wait_until
from tests.deployment import application
from tests.deployment.builds import PREVIOUS_LEVEL, Build, copy_of_checkout, previous_release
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
# The stages that the previous release and the checkout deploy. Each writes the topic of its name.
OLD_STAGE, NEW_STAGE = "old-stage", "new-stage"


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


class RunningApplication:
    """A process that runs `application.py`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def call(self, method: str, *arguments: object) -> Any:
        """Calls a method of `Application`, and returns its result. The other output goes to the test's report."""
        print(json.dumps([method, *arguments]), file=self._process.stdin, flush=True)
        for line in self._process.stdout:
            if line.startswith(application.RESULT_PREFIX):
                return json.loads(line.removeprefix(application.RESULT_PREFIX))
            if line.strip():
                print(line, end="")
        raise AssertionError(f"The application exited in {method}. Its output contains the error.")


@contextmanager
def running_application(build: Build) -> Iterator[RunningApplication]:
    with build.launch(application.__file__, NAME) as process:
        try:
            yield RunningApplication(process)
        finally:
            process.kill()


@pytest.fixture(scope="module")
def old(tmp_path_factory) -> Build:
    build = previous_release(tmp_path_factory.mktemp("releases") / "old")
    build.compile()
    return build


@pytest.fixture(scope="module")
def new(tmp_path_factory) -> Build:
    build = copy_of_checkout(tmp_path_factory.mktemp("releases") / "new")
    build.compile()
    return build


@pytest.fixture
def data_dir(tmp_path, ray_address, monkeypatch) -> Iterator[Path]:
    monkeypatch.setenv("RAY_ADDRESS", ray_address)  # The builds run in subprocesses.
    yield tmp_path / "data"
    for name in supervisor_handle.actor_names():
        if any(stage in name for stage in (OLD_STAGE, NEW_STAGE)):
            with private.ignoring_missing_actor_classes():
                ray.kill(ray.get_actor(name, supervisor_handle.NAMESPACE))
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


def legacy_supervisors(stage: str) -> list[private.ActorEntry]:
    """Returns the supervisor that release 0.3 has created for a stage, unless it has ended."""
    return [actor for actor in private.actor_table() if actor.name == stage and actor.state != "DEAD"]


def read_topic(topic: str) -> list[rayqueue.Message]:
    with rayqueue.Consumer(topic, cluster=NAME, auto_offset_reset="earliest", stop_at="latest") as consumer:
        return list(consumer)


def wait_for_result(stage: str, other_than: Process | None = None) -> Process:
    """Waits until a worker of a stage commits a further result, and returns that worker."""
    with rayqueue.Consumer(stage, cluster=NAME, auto_offset_reset="latest") as consumer:

        def poll() -> Process | None:
            if message := consumer.poll(1.0):
                pid, release = message.key.decode().split()
                worker = Process(int(pid), release)
                if worker != other_than:
                    return worker
            return None

        return wait_until(poll, RAY_TIMEOUT, f"a result of {stage}")


def replace_worker(stage: str) -> Process:
    """Kills the worker of a stage, and returns its successor when that has committed a result."""
    worker = wait_for_result(stage)
    os.kill(worker.pid, signal.SIGKILL)
    return wait_for_result(stage, other_than=worker)


class Workload:
    """The applications of both releases, and their stages."""

    def __init__(self, old: RunningApplication, new: RunningApplication, installation: Installation) -> None:
        self._old, self._new = old, new
        self._applications = (old, new)
        self._installation = installation
        self._stages: list[str] = []

    def start(self) -> None:
        with rayqueue.AdminClient(cluster=NAME) as admin:
            admin.create_topic(application.TOPIC, partitions=application.PARTITIONS, replication_factor=3)
        for program in self._applications:
            program.call("start_load")

    def start_stage(self, program: RunningApplication, stage: str) -> None:
        with rayqueue.AdminClient(cluster=NAME) as admin:
            admin.create_topic(stage, partitions=1, replication_factor=3)
        program.call("start_stage", stage, str(self._installation.directory))
        self._stages.append(stage)

    def check_phase(self, release: str, level: int) -> None:
        """Checks that the cluster runs a release, and that every client and every stage makes progress with it."""
        wait_until_healthy(rayqueue.connect(NAME))
        for name, actor in named_actors.find_each(named_actors.actor_names(NAME)).items():
            assert process_of(actor, self._installation).release == release, name

        for stage in self._stages:
            wait_for_result(stage)
        for program, other in (self._applications, self._applications[::-1]):
            program.call("wait_for_progress")
            self._wait_for_status(program, {"healthy": True, "releases": [release], "feature_level": level})
            for stage in self._stages:
                self._wait_for_running_stage(program, stage)
            pickled = program.call("pickle_queues", "handles")
            assert other.call("pass_through_queues", pickled, release) == release

    def _wait_for_status(self, program: RunningApplication, expected: dict[str, Any]) -> None:
        wait_until(lambda: program.call("cluster_status") == expected, RAY_TIMEOUT, f"the status {expected}")

    def _wait_for_running_stage(self, program: RunningApplication, stage: str) -> None:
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

        # Each release stops one of the stages.
        for stage, program in ((OLD_STAGE, self._new), (NEW_STAGE, self._old)):
            rayqueue.get_stage(stage).wait(RAY_TIMEOUT, until_caught_up=True)
            status = program.call("stop_stage", stage)
            assert status["state"] == "stopped"
            assert status["records_in"] == status["records_out"] == len(stored)
            results = [record.value.decode() for record in read_topic(stage)]
            assert sorted(results) == sorted(value for _, _, value in stored)


@pytest.mark.slow
def test_cluster_of_the_previous_release_is_upgraded_under_load_and_can_go_back(old, new, data_dir, tmp_path):
    installation = Installation(tmp_path / "installed")
    with running_application(old) as old_application, running_application(new) as new_application:
        start_cluster(installation.install(old), data_dir, brokers=3)
        workload = Workload(old_application, new_application, installation)
        workload.start()
        workload.start_stage(old_application, OLD_STAGE)
        old_worker = wait_for_result(OLD_STAGE)
        assert old_worker.release == old.version

        # The new release is installed, so the checkout can deploy a stage. The cluster still runs the old release.
        installed = installation.install(new)
        workload.start_stage(new_application, NEW_STAGE)
        workload.check_phase(old.version, PREVIOUS_LEVEL)

        installed.command("upgrade", "--name", NAME)
        assert replace_worker(NEW_STAGE).release == new.version
        workload.check_phase(new.version, PREVIOUS_LEVEL)

        installation.install(old).command("upgrade", "--name", NAME)
        workload.check_phase(old.version, PREVIOUS_LEVEL)

        installation.install(new).command("upgrade", "--name", NAME)
        workload.check_phase(new.version, PREVIOUS_LEVEL)
        assert finalize_upgrade(NAME) == THIS_RELEASE.max_level

        # The stage of the old release has kept running, and is now deployed again.
        assert wait_for_result(OLD_STAGE) == old_worker
        new_application.call("start_stage", OLD_STAGE, str(installation.directory))
        assert wait_for_result(OLD_STAGE, other_than=old_worker).release == new.version
        assert legacy_supervisors(OLD_STAGE) == []
        workload.check_phase(new.version, THIS_RELEASE.max_level)
        workload.finish()

    processes = rayqueue.status(NAME).processes
    old.command("shutdown", "--name", NAME)
    assert_has_stopped(processes)


@pytest.mark.soak
def test_extras_that_the_previous_release_needs_are_reported_before_the_upgrade(old, data_dir, tmp_path):
    start_cluster(old, data_dir, brokers=1)
    installed = copy_of_checkout(tmp_path / "installed")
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
def test_cluster_of_the_previous_release_is_shut_down_and_started_with_the_checkout(old, data_dir):
    start_cluster(old, data_dir, brokers=1)
    with rayqueue.AdminClient(cluster=NAME) as admin, rayqueue.Producer(cluster=NAME) as producer:
        admin.create_topic("kept")
        producer.produce("kept", b"before").result()
    status = rayqueue.status(NAME)
    assert status.releases == [old.version]

    assert rayqueue.shutdown(NAME)
    assert_has_stopped(status.processes)

    status = wait_until_healthy(rayqueue.start(NAME, data_dir=data_dir))
    assert (status.releases, status.feature_level) == ([THIS_RELEASE.version], PREVIOUS_LEVEL)
    assert [record.value for record in read_topic("kept")] == [b"before"]


@pytest.mark.soak
@pytest.mark.parametrize(
    "event", ["none", "worker dies", "supervisor dies", "supervisor hangs", "lack of CPUs", "deletion"]
)
def test_stage_of_the_previous_release_is_managed_and_deployed_again(old, new, data_dir, tmp_path, event):
    installation = Installation(tmp_path / "installed")
    start_cluster(installation.install(old), data_dir, brokers=1)
    num_cpus = ray.cluster_resources()["CPU"] if event == "lack of CPUs" else 0
    with (
        rayqueue.AdminClient(cluster=NAME) as admin,
        rayqueue.Producer(cluster=NAME) as producer,
        running_application(old) as old_application,
        running_application(new) as new_application,
    ):
        admin.create_topic(application.TOPIC)
        admin.create_topic(OLD_STAGE)
        producer.produce(application.TOPIC, b"before").result()
        old_application.call("start_stage", OLD_STAGE, str(installation.directory), num_cpus)
        (result,) = wait_until(lambda: read_topic(OLD_STAGE), RAY_TIMEOUT, "the result of the stage")
        (supervisor,) = legacy_supervisors(OLD_STAGE)
        installation.install(new)
        with pytest.raises(rayqueue.errors.StageNotFound, match="deploy the stage again"):
            rayqueue.get_stage(OLD_STAGE)

        def wait_for_state(state: str) -> None:
            wait_until(lambda: admin.describe_stage(OLD_STAGE).state == state, RAY_TIMEOUT, f"the state {state}")

        expected = [b"before", b"after"]
        if event == "worker dies":
            os.kill(int(result.key.split()[0]), signal.SIGKILL)
            wait_for_state("failed")
            assert "deploy the stage again" in admin.describe_stage(OLD_STAGE).reason
        elif event == "supervisor dies":
            os.kill(supervisor.pid, signal.SIGKILL)
            wait_for_state("not running")
        elif event == "supervisor hangs":
            os.kill(supervisor.pid, signal.SIGSTOP)
        elif event == "deletion":
            assert admin.stop_stage(OLD_STAGE).state == "stopped"
            admin.delete_stage(OLD_STAGE)
            wait_until(lambda: not legacy_supervisors(OLD_STAGE), RAY_TIMEOUT, "the end of the supervisor")
            expected.insert(0, b"before")

        try:
            new_application.call("start_stage", OLD_STAGE, str(installation.directory), num_cpus)
        finally:
            if event == "supervisor hangs":
                with suppress(ProcessLookupError):
                    os.kill(supervisor.pid, signal.SIGCONT)
        wait_until(lambda: not legacy_supervisors(OLD_STAGE), RAY_TIMEOUT, "the end of the supervisor")

        # The new deployment keeps running when the user goes back, and the previous release can stop it.
        installation.install(old)
        producer.produce(application.TOPIC, b"after").result()
        rayqueue.get_stage(OLD_STAGE).wait(RAY_TIMEOUT, until_caught_up=True)
        assert old_application.call("stop_stage", OLD_STAGE)["state"] == "stopped"
    assert [record.value for record in read_topic(OLD_STAGE)] == expected
