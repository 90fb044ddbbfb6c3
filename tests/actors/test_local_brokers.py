"""A command finds a cluster on its own machine without Ray, but only the one that a lookup through Ray would find."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import rayqueue
from rayqueue.client.network import local_brokers
from rayqueue.client.network.local_brokers import find_brokers
from rayqueue.common.ray import lookup
from tests.support.certificates import tls_config
from tests.support.cli_support import FAILURE
from tests.support.env import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(180),
    pytest.mark.skipif(sys.platform != "linux", reason="It needs /proc."),
]

SMALL = {"num.replica.actors": 1, "num.standby.replica.actors": 0, "console.enable": False}
# The command reports a lookup, which would start a subprocess. A slow machine must not be the reason for one.
WATCHED_COMMAND = """
import sys
from rayqueue.cli.main import main
from rayqueue.client.network import metadata

metadata.SLOW_RESPONSE_S = 30
sys.modules["ray"] = None
sys.addaudithook(lambda event, _: event == "subprocess.Popen" and print("Started a subprocess", file=sys.stderr))
main()
"""


def run_without_ray(*arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", WATCHED_COMMAND, *arguments]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("is_protected", [False, True], ids=["owner", "tls and token"])
def test_command_gets_the_result_of_the_lookup_without_ray(
    ray_connection, ray_address, tmp_path, monkeypatch, is_protected
):
    monkeypatch.setenv("RAY_ADDRESS", ray_address)
    protection = {**tls_config(tmp_path), "token": "secret"} if is_protected else {}
    with rayqueue.testing.cluster(config=SMALL | protection) as cluster:
        with rayqueue.AdminClient(cluster=cluster.name) as admin:
            admin.create_topic("orders")
        wait_until(lambda: find_brokers(cluster.name))

        (notice,) = find_brokers(cluster.name)
        *expected, config = lookup.locate(cluster.name)
        assert [notice.cluster_id, "{}:{}".format(*notice.address), notice.token, notice.owner_uid] == expected
        for name in "security_protocol", "ssl_ca_location", "node_certificate":
            assert getattr(notice, name) == getattr(config, name)

        listed = run_without_ray("topic", "list", "--name", cluster.name)
        assert (listed.returncode, listed.stderr) == (0, "")
        assert "orders" in listed.stdout

        as_user = run_without_ray("topic", "list", "--name", cluster.name, "--username", "ana", RAYQUEUE_PASSWORD="a")
        assert as_user.returncode == FAILURE
        assert "orders" not in as_user.stdout
    wait_until(lambda: not find_brokers(cluster.name))


# The choice between Ray instances, with a made-up table of processes

PUBLISHER = """
import sys
from rayqueue.client.network.local_brokers import BrokerNotice, publish

publish(
    BrokerNotice(
        ray_address="head:6379", ray_session="first", cluster="default", cluster_id=sys.argv[1], address=("host", 1),
        token="", owner_uid=None, security_protocol="PLAINTEXT", ssl_ca_location=None, node_certificate=(None, None),
    )
)
print(flush=True)
sys.stdin.read()
"""
HEAD = "/ray/gcs_server\0--session-name=first"
NODE = "/ray/raylet\0--gcs-address=head:6379"
OTHER_NODE = "/ray/raylet\0--gcs-address=head:6380"


class Machine:
    """A directory that takes the place of /proc."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        (directory / "self").symlink_to("/proc/self")

    def add(self, command_line: str) -> Path:
        process = self._directory / str(len(list(self._directory.iterdir())))
        process.mkdir()
        (process / "cmdline").write_text(command_line)
        return process

    def add_broker(self, pid: int, namespaces: Path = Path("/proc/self/ns")) -> None:
        process = self.add("ray::Broker")
        (process / "fd").symlink_to(f"/proc/{pid}/fd")
        (process / "ns").symlink_to(namespaces)


@pytest.fixture(scope="module")
def publishers() -> Iterator[list[int]]:
    """The ids of two processes with notices that differ only in the id of the cluster."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        subprocess.Popen([sys.executable, "-c", PUBLISHER, "one"], **pipes) as first,
        subprocess.Popen([sys.executable, "-c", PUBLISHER, "two"], **pipes) as second,
    ):
        assert first.stdout.readline() and second.stdout.readline()
        yield [first.pid, second.pid]


@pytest.fixture
def machine(tmp_path, monkeypatch) -> Machine:
    monkeypatch.setattr(local_brokers, "_PROCESSES", tmp_path)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    return Machine(tmp_path)


@pytest.mark.parametrize(
    ("processes", "variable", "is_found"),
    [
        ([HEAD, NODE], "", True),
        ([HEAD, NODE, NODE], "auto", True),
        ([HEAD, NODE, OTHER_NODE], "head:6379", True),
        ([HEAD, NODE, OTHER_NODE], "", False),
        ([HEAD, OTHER_NODE], "", False),
        ([HEAD], "", False),
        ([HEAD, NODE], "head:6380", False),
        ([HEAD, NODE], "local", False),
        ([HEAD, NODE], "ray://head:6379", False),
        ([NODE], "head:6379", False),
        ([HEAD.replace("first", "second"), NODE], "head:6379", False),
    ],
)
def test_broker_counts_only_in_the_ray_instance_that_a_lookup_would_ask(
    machine, publishers, monkeypatch, processes, variable, is_found
):
    monkeypatch.setenv("RAY_ADDRESS", variable)
    for command_line in processes:
        machine.add(command_line)
    machine.add_broker(publishers[0])

    assert [notice.cluster_id for notice in find_brokers("default")] == ["one"] * is_found
    assert find_brokers("other") == []


def test_broker_of_another_unix_user_or_network_is_ignored(machine, publishers, monkeypatch):
    machine.add(HEAD)
    namespaces = machine.add(NODE)
    (namespaces / "net").touch()
    machine.add_broker(publishers[0], namespaces)
    assert find_brokers("default") == []

    machine.add_broker(publishers[0])
    assert len(find_brokers("default")) == 1

    other_uid = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other_uid)
    assert find_brokers("default") == []


def test_two_clusters_with_one_name_are_left_to_ray(machine, publishers):
    machine.add(HEAD)
    machine.add(NODE)
    for pid in publishers:
        machine.add_broker(pid)

    assert find_brokers("default") == []
