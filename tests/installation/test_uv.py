"""Programs and commands under `uv run`, and environments in which Ray cannot start a process.

The projects download nothing. Their environments are empty, and `sitecustomize.py` adds the installed packages.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray
import uv
from ray.cluster_utils import Cluster

import rayqueue
from rayqueue.common.ray import environments
from rayqueue.common.ray.environments import HEAD_RESOURCE
from rayqueue.errors import BrokerNotAvailable, ConfigError, StageFailed
from rayqueue.pipelines.stages import deployment
from rayqueue.pipelines.stages.control import resources
from tests.support.env import Env

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WAY_OUT = "RAY_ENABLE_UV_RUN_RUNTIME_ENV=0"
SMALL = {"console.enable": False, "num.replica.actors": 1, "num.standby.replica.actors": 0}

LOCAL_PIPELINE = f"""
import pathlib, sys
import ray, rayqueue

def save(batch):
    pathlib.Path("result").write_text(sys.prefix)

with rayqueue.start(data_dir="data", config={SMALL}), rayqueue.AdminClient() as admin, rayqueue.Producer() as producer:
    admin.create_topic("events")
    producer.produce("events", b"1").result()
    with rayqueue.map_topic(save, "events", None, name="save", num_cpus=0) as stage:
        stage.wait(until_caught_up=True)
        print(repr(stage))

# The application's own call still tries to upload the directory.
try:
    ray.init(address=sys.argv[1])
except Exception as error:
    print(type(error).__name__)
"""
DEPLOYMENT = f"""
import pathlib, sys
import ray, rayqueue

def save(batch, path):
    pathlib.Path(path).write_text(sys.prefix)

with rayqueue.start("uv", data_dir=sys.argv[1], config={SMALL}):
    with rayqueue.AdminClient(cluster="uv") as admin, rayqueue.Producer(cluster="uv") as producer:
        admin.create_topic("events")
        producer.produce("events", b"1").result()
    rayqueue.map_topic(save, "events", None, name="save", fn_args=[sys.argv[2]], cluster="uv")
    ray.shutdown()
    with rayqueue.get_stage("save") as stage:
        stage.wait(until_caught_up=True)
    assert stage.status().state == "stopped"
"""
OWN_CONNECTION = """
import sys
import ray, rayqueue

ray.init(log_to_driver=False)
try:
    rayqueue.start("uv", data_dir=sys.argv[1])
except rayqueue.errors.ConfigError as error:
    print(error)
"""


class Project:
    """A uv project without dependencies."""

    def __init__(self, home: Path, address: str) -> None:
        self.directory = home / "app"
        self.directory.mkdir()
        self._address = address
        (self.directory / "pyproject.toml").write_text('[project]\nname = "app"\nversion = "1"\n')
        packages = sysconfig.get_path("purelib")
        (self.directory / "sitecustomize.py").write_text(f"import site\nsite.addsitedir({packages!r})\n")
        self.options = ["--offline", "--python", sys.executable, "--cache-dir", home / "cache"]

    def add_relative_dependency(self) -> None:
        """Adds a dependency that a copy of the project cannot find, as `uv add ../clone` does."""
        clone = self.directory.with_name("clone")
        clone.mkdir()
        (clone / "pyproject.toml").write_text('[project]\nname = "clone"\nversion = "1"\n[tool.uv]\npackage = false\n')
        with open(self.directory / "pyproject.toml", "a") as file:
            file.write('dependencies = ["clone"]\n[tool.uv.sources]\nclone = { path = "../clone" }\n')

    def forbid_uploads(self) -> None:
        """Makes Ray reject an upload, because the commands then run in a directory without `pyproject.toml`."""
        (self.directory / "scripts").mkdir()
        self.options += ["--directory", "scripts"]

    def python(self, *arguments: object, status: int = 0, **variables: str) -> str:
        """Runs Python with `uv run`, and returns its standard output, or else its standard error."""
        environment = os.environ | {"PYTHONPATH": str(self.directory), "RAY_ADDRESS": self._address, **variables}
        environment.pop("RAY_ENABLE_UV_RUN_RUNTIME_ENV", None)
        command = list(map(str, [uv.find_uv_bin(), "run", *self.options, "python", *arguments]))
        result = subprocess.run(command, cwd=self.directory, env=environment, capture_output=True, text=True)
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout or result.stderr

    def check_of_doctor(self) -> dict[str, str]:
        """Returns the check of uv. The command fails, because no rayqueue cluster is running."""
        checks = json.loads(self.python("-m", "rayqueue", "doctor", "--json", status=1))["checks"]
        return next(check for check in checks if check["name"] == "uv")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A Ray cluster that rayqueue has not started. Only its head has the variable `HAS_PYTHON`."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_TMPDIR", directory)  # Otherwise the cluster would become the default one of this machine.
        patch.delenv("RAY_worker_niceness", raising=False)
        patch.setenv("HAS_PYTHON", "1")
        nodes = Cluster()
        try:
            # Each process that has failed to start counts against this limit for a minute.
            config = {"worker_maximum_startup_concurrency": 8}
            nodes.add_node(num_cpus=1, include_dashboard=False, _system_config=config)
            patch.delenv("HAS_PYTHON")
            yield nodes
        finally:
            ray.shutdown()
            nodes.shutdown()


@pytest.fixture
def project(tmp_path: Path, cluster: Cluster) -> Project:
    return Project(tmp_path, cluster.address)


@pytest.fixture
def connected(cluster: Cluster) -> None:
    if not ray.is_initialized():
        ray.init(address=cluster.address, log_to_driver=False, logging_level="ERROR")


def test_local_ray_uses_the_interpreter_and_the_directory_of_the_caller(project: Project, cluster: Cluster):
    project.add_relative_dependency()
    project.forbid_uploads()
    with tempfile.TemporaryDirectory() as directory:  # Ray's sockets need a short path.
        output = project.python("-c", LOCAL_PIPELINE, cluster.address, RAY_ADDRESS="local", RAY_TMPDIR=directory)
    assert output.splitlines()[-2:] == ["Stage('save', group_id='save')", "RuntimeError"]
    assert (project.directory / "scripts/result").read_text() == str(project.directory / ".venv")


def test_commands_upload_nothing_and_start_servers_at_normal_priority(project: Project, tmp_path: Path):
    project.forbid_uploads()
    settings = [f"--config={name}={value}" for name, value in SMALL.items()]
    project.python("-m", "rayqueue", "start", "--data-dir", tmp_path / "data", *settings)
    # Unlike the Ray that the other tests share, this one lowers the priority of its workers. The servers keep theirs.
    processes = json.loads(project.python("-m", "rayqueue", "status", "--json"))["processes"]
    assert {os.getpriority(os.PRIO_PROCESS, process["pid"]) for process in processes} == {os.nice(0)}
    for command in (["topic", "list"], ["shutdown"]):
        project.python("-m", "rayqueue", *command)
    assert WAY_OUT in project.check_of_doctor()["advice"]


def test_stage_runs_in_a_copy_of_the_project_if_the_nodes_have_another_environment(project: Project, tmp_path: Path):
    project.python("-c", DEPLOYMENT, tmp_path / "data", tmp_path / "result")
    assert Path((tmp_path / "result").read_text()).match("working_dir_files/*/.venv")


def test_start_and_doctor_name_the_dependency_that_a_copy_of_the_project_lacks(project: Project, tmp_path: Path):
    project.add_relative_dependency()
    error = project.python("-c", OWN_CONNECTION, tmp_path / "data")
    check = project.check_of_doctor()
    assert "clone" in error and "../clone" in check["found"]
    assert WAY_OUT in check["advice"] and check["advice"] in error


def test_ray_does_not_outlive_a_temporary_environment(project: Project):
    project.options.append("--isolated")
    assert "uv add" in project.python("-m", "rayqueue", "start", RAY_ADDRESS="local", status=1)


@pytest.mark.usefixtures("connected")
def test_task_whose_process_never_starts_ends_at_the_time_limit(tmp_path: Path):
    (tmp_path / "sitecustomize.py").write_text("import os\nos._exit(1)\n")
    runtime_env = {"env_vars": {"PYTHONPATH": str(tmp_path)}}
    task = ray.remote(num_cpus=0, runtime_env=runtime_env)(lambda: None)
    _, errors = environments.run_on_nodes({environments.head_node_id(): task.remote}, 1.0, runtime_env)
    (error,) = errors.values()
    assert isinstance(error, BrokerNotAvailable) and "raylet.err" in str(error)


@pytest.mark.usefixtures("connected")
def test_deployment_fails_with_the_output_of_the_command_on_any_node(env: Env, cluster: Cluster, tmp_path, monkeypatch):
    def deploy(command: str, **options: object) -> None:
        options |= {"runtime_env": {"py_executable": command}, "bootstrap_servers": env.servers}
        topic = env.topic()
        rayqueue.map_topic(print, topic, None, group_id=topic, num_cpus=0, **options).wait(until_caught_up=True)

    with pytest.raises(ConfigError, match="not found"):
        deploy("missing-python")

    # This command works on the head, where the caller checks it.
    script = tmp_path / "python.sh"
    script.write_text(f': "${{HAS_PYTHON:?}}"\nexec "{sys.executable}" "$@"\n')
    cluster.add_node(num_cpus=1, resources={"other": 1})
    monkeypatch.setattr(resources, "supervisor_placement", lambda: {"resources": {HEAD_RESOURCE: 0.001}})
    with pytest.raises(StageFailed, match="HAS_PYTHON"):
        deploy(f"bash {script}", resources={"other": 0.1})

    monkeypatch.setattr(resources, "supervisor_placement", lambda: {"resources": {"other": 0.1}})
    monkeypatch.setattr(deployment, "PROGRESS_INTERVAL_S", 1.0)
    with pytest.raises(StageFailed, match="HAS_PYTHON"):
        deploy(f"bash {script}")
