"""`rayqueue perf cluster` on one Ray node. `tests/multihost/test_perf.py` runs it on hosts with limited links."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

import rayqueue
from rayqueue.testing import wait_until
from tests.support.cli_support import FAILURE, Cli
from tests.support.env import TIMEOUT, Env

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

COMMAND = ("perf", "cluster")


@pytest.fixture
def command_line(ray_address: str) -> Callable[[Env], Cli]:
    """A function that returns the command line of a cluster. Its processes use the Ray instance of the tests."""

    def create(env: Env) -> Cli:
        run = Cli(env.servers)
        run.environment["RAY_ADDRESS"] = ray_address
        return run

    return create


def read_until(process: subprocess.Popen[str], text: str) -> str:
    """Returns the standard error of the process up to the line that has the text."""
    seen = ""
    while text not in seen:
        line = process.stderr.readline()
        assert line, f"The command ended without printing {text!r}:\n{seen}"
        seen += line
    return seen


def perf_clients(ray_address: str, method: str = "") -> list[psutil.Process]:
    """Returns the processes of the command's actors in the Ray instance of the tests, or those in a method."""
    title = f"PerfClient.{method}" if method else "PerfClient"
    port = ray_address.rpartition(":")[2]
    processes = list(psutil.process_iter(["cmdline", "name"]))
    raylets = [one for one in processes if one.info["name"] == "raylet" and f":{port}" in " ".join(one.info["cmdline"])]
    workers = [child for raylet in raylets for child in raylet.children(recursive=True)]
    return [one for one in processes if one in workers and title in " ".join(one.info["cmdline"] or ())]


def topic_of(env: Env, load: str) -> str:
    (topic,) = [name for name in env.admin.list_topics() if name.endswith(load)]
    return topic


def test_report_has_every_figure_and_nothing_is_left(start_cluster, command_line, ray_address, tmp_path: Path) -> None:
    # The topics must not inherit defaults that would reject or delete their records.
    defaults = {"backup.uri": str(tmp_path / "backup"), "cleanup.policy": "compact"}
    env = start_cluster(brokers=3, config=defaults)
    options = ("--clients", 2, "-p", 3, "-r", 2, "-n", 600, "--size", 50, "--seconds", 1, "--rate", 1000, "--json")

    with command_line(env).process(*COMMAND, *options) as process:
        stdout, stderr = process.communicate()

    assert process.returncode == 0, stderr
    assert stderr.index(defaults["backup.uri"]) < stderr.index("[1/")
    report = json.loads(stdout)
    assert (report["clients"], report["partitions"], report["replication_factor"]) == (2, 3, 2)
    assert list(report["loads"]) == ["tables", "records", "events"]
    for load in report["loads"].values():
        assert 0 < load["write"]["records"] <= 600
        assert load["read"]["bytes"] == 50 * load["read"]["records"] > 0
    assert 0 < report["latency_records"] <= 600
    assert 0 < report["latency_ms"]["p50"] <= report["latency_ms"]["max"]
    assert [broker["partitions"] for broker in report["brokers"]] == [1, 1, 1]
    assert sum(broker["share"] for broker in report["brokers"]) == pytest.approx(1, abs=0.001)
    assert env.admin.list_topics() == []
    wait_until(lambda: not perf_clients(ray_address), TIMEOUT, "the end of the actors")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_removes_the_topics_and_the_actors(start_cluster, command_line, ray_address, number) -> None:
    env = start_cluster(config={"auto.create.topics.enable": True})

    with command_line(env).process(*COMMAND, "--seconds", 100) as process:
        read_until(process, "[2/")
        wait_until(lambda: env.admin.describe_topic(topic_of(env, "tables")).records, TIMEOUT, "the first records")
        process.send_signal(number)
        assert process.wait(TIMEOUT) == 128 + number

    wait_until(lambda: not perf_clients(ray_address), TIMEOUT, "the end of the actors")
    assert env.admin.list_topics() == []


def test_client_that_dies_is_an_error(start_cluster, command_line, ray_address) -> None:
    env = start_cluster()

    with command_line(env).process(*COMMAND, "--clients", 2, "--seconds", 100, "-n", 1000) as process:
        read_until(process, "[3/")
        wait_until(lambda: len(perf_clients(ray_address, "read")) == 2, TIMEOUT, "both reads")
        perf_clients(ray_address, "read")[0].kill()
        stdout, _ = process.communicate(timeout=TIMEOUT)

    assert (process.returncode, stdout) == (FAILURE, "")
    assert env.admin.list_topics() == []


def test_foreign_record_is_an_error(start_cluster, command_line) -> None:
    env = start_cluster()

    with command_line(env).process(*COMMAND, "--seconds", 0.5, "-n", 1000) as process:
        read_until(process, "Measuring with")
        process.send_signal(signal.SIGSTOP)
        with rayqueue.Producer(bootstrap_servers=env.servers) as producer:
            producer.produce(topic_of(env, "events"), b"foreign")
        process.send_signal(signal.SIGCONT)
        stdout, _ = process.communicate()

    assert (process.returncode, stdout) == (FAILURE, "")


def test_load_that_does_not_fit_is_rejected_before_any_write(start_cluster, command_line) -> None:
    env = start_cluster()

    with command_line(env).process(*COMMAND, "--size", 500_000, "--clients", 1000, "-p", 10) as process:
        _, stderr = process.communicate()

    assert process.returncode == FAILURE
    assert "[1/" not in stderr
    assert env.admin.list_topics() == []


def test_topics_of_a_killed_run_can_be_deleted_as_the_next_run_advises(start_cluster, command_line) -> None:
    env = start_cluster()
    run = command_line(env)
    with run.process(*COMMAND) as process:
        read_until(process, "Measuring with")  # The end of the block sends SIGKILL.

    with run.process(*COMMAND) as process:
        advice = read_until(process, "Measuring with")
        process.send_signal(signal.SIGINT)
        process.wait(TIMEOUT)
    assert env.admin.list_topics()
    run.follow(advice, "delete")

    assert env.admin.list_topics() == []
