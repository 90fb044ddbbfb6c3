"""The upgrade from the real previous release, which is built from the repository's history. It needs a shutdown."""

from __future__ import annotations

import json
import shutil
from collections.abc import Container, Iterator
from functools import partial
from pathlib import Path

import pytest

import rayqueue
from rayqueue.cluster import upgrade
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.ray import named_actors
from rayqueue.errors import UnsupportedVersion
from rayqueue.pipelines.stages.control import supervisor_handle
from tests.actors import application
from tests.actors.builds import Build, previous_release

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), pytest.mark.usefixtures("ray_connection")]

NAME = "previous-release"
# These settings save CPU time, with few processes and few partitions.
SMALL = {
    "console.enable": "false",
    "num.replica.actors": 1,
    "num.standby.replica.actors": 0,
    "offsets.topic.num.partitions": 1,
}


@pytest.fixture
def old(tmp_path, ray_address, monkeypatch) -> Iterator[Build]:
    monkeypatch.setenv("RAY_ADDRESS", ray_address)  # The build runs in subprocesses.
    build = previous_release(tmp_path / "old")
    build.compile()
    yield build
    kill_stages()
    try:
        rayqueue.shutdown(NAME, timeout_s=0)
    except UnsupportedVersion:  # The test has failed while the old cluster was running.
        build.command("shutdown", "--name", NAME)


def kill_stages(names: Container[str] = application.STAGES) -> None:
    for supervisor in supervisor_handle.find_supervisors(lambda name: name.name in names):
        supervisor.kill()


def assert_names_both_releases(text: object) -> None:
    assert "rayqueue 0.8" in str(text) and f"rayqueue {rayqueue.__version__}" in str(text)


def contents(directory: str) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}


def list_topics(**connection: str) -> None:
    with rayqueue.AdminClient(**connection) as admin:
        admin.list_topics()


def assert_running_cluster_is_refused(data_dir: str, servers: str) -> None:
    actors = named_actors.find_each(named_actors.actor_names(NAME))
    calls = [partial(call, NAME) for call in (rayqueue.status, rayqueue.connect, upgrade, rayqueue.shutdown)]
    calls += [partial(rayqueue.start, NAME, data_dir=data_dir)]
    calls += [partial(list_topics, cluster=NAME), partial(list_topics, bootstrap_servers=servers)]
    for call in calls:
        with pytest.raises(UnsupportedVersion) as raised:
            call()
        assert_names_both_releases(raised.value)
    assert named_actors.find_each(named_actors.actor_names(NAME)) == actors


def test_work_of_the_previous_release_continues_from_its_directory_and_from_its_backup(old, tmp_path):
    data_dir, backup, files = (str(tmp_path / name) for name in ("data", "backup", "files"))
    (tmp_path / "files").mkdir()
    settings = [f"--config={name}={value}" for name, value in (SMALL | {"backup.uri": backup}).items()]
    old.command("start", "--name", NAME, "--brokers", 1, "--data-dir", data_dir, *settings)
    old.python(application.__file__, NAME, files, old.directory)
    servers = json.loads(old.command("status", "--name", NAME, "--json"))["bootstrap_servers"]
    assert_running_cluster_is_refused(data_dir, servers)
    old.command("shutdown", "--name", NAME)
    last_backup = shutil.copytree(backup, tmp_path / "last-backup")

    # The new deployment replaces the old actors of the stage. It would wait a minute for those of the source.
    kill_stages([application.ROWS])
    rayqueue.start(NAME, data_dir=data_dir)
    assert_names_both_releases(old.command("topic", "list", "--name", NAME, status=1))
    assert_names_both_releases(old.command("shutdown", "--name", NAME, status=1))
    application.run_round(NAME, files, "", number=1)
    kill_stages()
    rayqueue.shutdown(NAME, timeout_s=0)
    files_before = contents(data_dir)
    refusal = old.command("start", "--name", NAME, "--data-dir", data_dir, status=1)
    assert f"feature level {THIS_RELEASE.max_level}" in refusal and contents(data_dir) == files_before

    rayqueue.start(NAME, 1, tmp_path / "restored", {"backup.uri": str(last_backup)})
    application.run_round(NAME, files, "", number=1)
