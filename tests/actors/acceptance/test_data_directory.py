"""A data directory that is too old or too new is rejected and left unchanged."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.testing import InProcessCluster
from tests.actors.acceptance.support import contents
from tests.support.cli_support import FAILURE, Cli
from tests.support.env import Env


def set_format_version(data_dir: Path, version: int) -> None:
    for path in data_dir.rglob("*.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"version": version}))


def set_feature_level(data_dir: Path, level: int) -> None:
    for identity in data_dir.glob("*/identity.json"):
        version = json.loads(identity.read_text())["version"]
        identity.with_name("feature-level.json").write_text(json.dumps({"version": version, "level": level}))


CHANGES = {
    "older format": lambda data_dir: set_format_version(data_dir, 1),
    "newer format": lambda data_dir: set_format_version(data_dir, 99),
    "higher level": lambda data_dir: set_feature_level(data_dir, 99),
}


@pytest.fixture(params=CHANGES)
def unsupported(request, tmp_path):
    """Yields a directory that this release must not use, and checks afterwards that it is unchanged."""
    with InProcessCluster(tmp_path) as cluster:
        env = Env(cluster)
        env.fill(env.topic(), 3)
        env.close()
    CHANGES[request.param](tmp_path)
    before = contents(tmp_path)
    yield tmp_path
    assert contents(tmp_path) == before


@pytest.mark.slow
def test_in_process_cluster_and_log_tools_reject_the_directory(unsupported):
    with pytest.raises(errors.UnsupportedVersion) as raised:
        InProcessCluster(unsupported).start()
    (log,) = unsupported.glob("0/partitions/t-*")
    for arguments in (("dump", unsupported), ("verify", log), ("salvage", log, "--yes")):
        assert str(raised.value).rpartition(". ")[2] in Cli("")("log", *arguments, status=FAILURE).stderr


@pytest.mark.slow
@pytest.mark.usefixtures("ray_connection")
def test_start_rejects_the_directory(unsupported):
    with pytest.raises(errors.UnsupportedVersion):
        rayqueue.start("unsupported", data_dir=unsupported)
    with pytest.raises(errors.ClusterNotRunning):
        rayqueue.status("unsupported")


@pytest.mark.slow
def test_status_shows_the_release_and_the_level(env: Env):
    status = env.admin.describe_health()
    assert {process.release for process in status.processes} == {rayqueue.__version__}
    assert (status.feature_level, status.upgrade_advice) == (status.coordinator.max_feature_level, "")
    cli = Cli(env.servers)
    assert status.release_summary in cli("status").stdout
    assert rayqueue.__version__ in cli("status", "--verbose").stdout.split("\nbroker 0")[1].splitlines()[0]
