"""A start that waits for its nodes is visible in Ray, and keeps other starts from creating a second cluster."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import rayqueue
from rayqueue.actors.deployment import lifecycle
from rayqueue.actors.deployment.survey import EMPTY_DISK_CAUSES
from rayqueue.common.ray import named_actors
from rayqueue.common.util.commands import ADVISED_COMMAND
from rayqueue.errors import ClusterNotRunning, ConfigError
from rayqueue.testing import wait_until
from tests.support.local_ray import local_ray
from tests.support.ray_processes import RAY_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

NAME = "waiting"
SMALL = {"console.enable": False, "num.replica.actors": 1, "num.standby.replica.actors": 0}
# This selector matches the only node, so a start with it can differ from the boot without failing for that reason.
SELECTOR = {"absent-label": "!value"}

Boot = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def boot(ray_address: str, ray_connection: None, tmp_path: Path) -> Iterator[Boot]:
    """Yields a function that runs a start in the background. It returns when that start waits for more nodes."""

    def start(nodes: int = 2, **variables: str) -> subprocess.Popen[str]:
        options = [f"--name={NAME}", f"--data-dir={tmp_path}", f"--min-nodes={nodes}"]
        options.append("--node-selector=absent-label=!value")
        process = subprocess.Popen(
            [sys.executable, "-m", "rayqueue", "start", *options],
            env={**os.environ, "RAY_ADDRESS": ray_address, **variables},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        assert any("Waiting for nodes" in line for line in process.stderr)
        return process

    with contextlib.ExitStack() as stack:
        stack.callback(wait_until, lambda: named_actors.find_waiting_start(NAME) is None, RAY_TIMEOUT)
        stack.callback(rayqueue.shutdown, NAME)
        yield start


def status_error() -> str:
    with pytest.raises(ClusterNotRunning) as error:
        rayqueue.status(NAME)
    return str(error.value)


def test_status_and_clients_report_the_waiting_start_and_advise_no_other(
    boot: Boot, ray_address: str, tmp_path: Path
) -> None:
    process = boot()
    wait_until(lambda: "1 of 2 nodes" in status_error(), RAY_TIMEOUT)
    message = status_error()
    assert str(process.pid) in message and str(tmp_path) in message and not ADVISED_COMMAND.search(message)
    with pytest.raises(ClusterNotRunning, match="1 of 2 nodes"), rayqueue.AdminClient(cluster=NAME) as admin:
        admin.list_topics()
    variables = {**os.environ, "RAY_ADDRESS": ray_address}
    for command in ("doctor", "shutdown"):
        arguments = [sys.executable, "-m", "rayqueue", command, f"--name={NAME}"]
        result = subprocess.run(arguments, env=variables, capture_output=True, text=True)
        output = " ".join((result.stdout + result.stderr).split())
        assert f"process {process.pid} " in output and "rayqueue start" not in output


def test_client_reports_the_waiting_start_although_another_program_has_a_ray_instance(boot: Boot) -> None:
    """The client looks for its cluster in that instance too."""
    process = boot()
    with (
        local_ray(),
        pytest.raises(ClusterNotRunning, match=f"process {process.pid} "),
        rayqueue.AdminClient(cluster=NAME) as admin,
    ):
        admin.list_topics()


def test_only_a_start_with_the_same_directory_and_selector_is_accepted(
    boot: Boot, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    rayqueue.start(NAME, data_dir=tmp_path, config=SMALL).shutdown()
    process = boot(3)
    other = tmp_path_factory.mktemp("other")
    monkeypatch.setenv("RAYQUEUE_DATA_DIR", str(other))
    other_selector = {"data_dir": tmp_path, "node_selector": {"absent-label": "!other"}}
    # Only the directory rejects the start with `min_nodes`, because such a start may create a cluster.
    for arguments in ({}, {"data_dir": other}, {"data_dir": other, "min_nodes": 1}, other_selector):
        with pytest.raises(ConfigError, match=str(process.pid)):
            rayqueue.start(NAME, config=SMALL, **arguments)
    assert not named_actors.actor_names(NAME) and not list(other.iterdir())

    # An operator can end the wait, for example after a recovery of the quorum. The boot then joins that cluster.
    rayqueue.start(NAME, data_dir=tmp_path, config=SMALL)
    assert lifecycle.overview(NAME).options.settings.node_selector == SELECTOR
    assert process.wait(RAY_TIMEOUT) == 0


def test_start_by_hand_creates_no_cluster_in_the_directory_of_a_waiting_boot(boot: Boot, tmp_path: Path) -> None:
    """The nodes that the boot is waiting for may have the data."""
    process = boot()
    with pytest.raises(ConfigError, match=str(process.pid)):
        rayqueue.start(NAME, data_dir=tmp_path, config=SMALL)
    assert not named_actors.actor_names(NAME)


def test_second_boot_becomes_visible_when_the_first_one_is_killed(boot: Boot) -> None:
    first, second = boot(), boot()
    assert f"process {first.pid} " in status_error()
    first.kill()
    wait_until(lambda: f"process {second.pid} " in status_error(), RAY_TIMEOUT)


# In a Ray job with variables, such as the boot of `cluster.yaml`, the start runs in a child process.
IN_JOB = {"RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps({"runtime_env": {"env_vars": {"SECRET": "1"}}, "metadata": {}})}


@pytest.mark.parametrize(
    ("number", "variables"),
    [(signal.SIGKILL, {}), (signal.SIGKILL, IN_JOB), (signal.SIGINT, {})],
    ids=["killed", "killed in a job", "interrupted"],
)
def test_start_that_has_ended_blocks_no_later_start(
    boot: Boot, tmp_path: Path, number: signal.Signals, variables: dict[str, str]
) -> None:
    process = boot(**variables)
    process.send_signal(number)
    process.wait(RAY_TIMEOUT)
    wait_until(lambda: ADVISED_COMMAND.search(status_error()), RAY_TIMEOUT)
    assert rayqueue.start(NAME, data_dir=tmp_path / "other", config=SMALL).status().healthy


def test_boot_that_creates_a_cluster_names_the_changes_that_empty_all_disks(
    ray_connection: None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """If the head has been replaced too, no node has a sign of the earlier cluster."""
    caplog.set_level(logging.INFO, "rayqueue.cluster")
    for is_first_boot in (True, False):
        caplog.clear()
        rayqueue.start(NAME, data_dir=tmp_path, config=SMALL, min_nodes=1).shutdown()
        assert (EMPTY_DISK_CAUSES in caplog.text) is is_first_boot


def test_interrupted_call_removes_its_entry_although_its_process_continues(
    ray_connection: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        assert named_actors.find_waiting_start(NAME, RAY_TIMEOUT)
        raise KeyboardInterrupt

    monkeypatch.setattr(lifecycle, "take_survey", interrupt)
    with pytest.raises(KeyboardInterrupt) as interrupted:  # As in a notebook, the traceback keeps the call's objects.
        rayqueue.start(NAME, data_dir=tmp_path, min_nodes=2)
    assert interrupted.tb and named_actors.find_waiting_start(NAME) is None
