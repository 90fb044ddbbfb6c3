"""`rayqueue ready` and `ClusterStatus.ready` show whether the next broker may be stopped."""

from __future__ import annotations

import socket
import threading
from pathlib import Path

import pytest

import rayqueue
from rayqueue.testing import InProcessCluster, wait_until
from tests.support.cli_support import FAILURE, Cli


@pytest.mark.slow
def test_cluster_is_not_ready_until_each_member_is_back(tmp_path: Path) -> None:
    with (
        InProcessCluster(tmp_path, brokers=3, coordinators=3) as cluster,
        rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
    ):
        cli = Cli(cluster.bootstrap_servers)
        admin.create_topic("events", 1, 3)
        wait_until(lambda: admin.describe_health().ready)

        cluster.stop_broker(1)
        assert any("events-0" in obstacle for obstacle in cli.json("ready", status=FAILURE)["obstacles"])
        cluster.start_broker(1)
        wait_until(lambda: admin.describe_health().ready)
        assert len(admin.describe_topic("events").partitions[0].isr) == 3

        standby = (cluster.active_coordinator_id + 1) % 3
        cluster.stop_coordinator(standby)
        assert f"coordinator {standby}" in cli("ready", status=FAILURE).stdout
        cluster.start_coordinator(standby)
        wait_until(lambda: admin.describe_health().ready)


@pytest.mark.slow
def test_probe_needs_the_token_and_a_coordinator_but_not_ray(tmp_path: Path) -> None:
    token = "the-token-of-this-cluster"
    with InProcessCluster(tmp_path, config={"token": token}) as cluster:
        cli = Cli(cluster.bootstrap_servers)
        with cli.process("ready", "--token", token, "--timeout", 60, prefix=("env", "PYTHONVERBOSE=1")) as process:
            _, imports = process.communicate()
        assert process.returncode == 0
        assert "import 'click'" in imports and "import 'ray'" not in imports
        cli("ready", "--token", "the-token-of-another-cluster", status=FAILURE)
        cluster.stop_coordinator(0)
        cli("ready", "--token", token, status=FAILURE)


def test_refusal_is_ready_and_silence_is_not() -> None:
    with socket.socket() as refusing, socket.create_server(("127.0.0.1", 0)) as silent:
        refusing.bind(("127.0.0.1", 0))
        servers = f"127.0.0.1:{refusing.getsockname()[1]}"
        assert Cli(servers).json("ready") == {"ready": True, "obstacles": []}
        Cli(f"{servers},127.0.0.1:{silent.getsockname()[1]}")("ready", "--timeout", 0.2, status=FAILURE)


def test_unknown_name_is_ready_and_a_hanging_lookup_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    responds = threading.Event()

    def look_up(*_: object) -> None:
        responds.wait()
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    cli = Cli("brokers.invalid:9092")
    cli("ready", "--timeout", 0.1, status=FAILURE)
    responds.set()
    cli("ready")


def test_outage_of_dns_is_not_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    Cli("brokers.invalid:9092")("ready", "--timeout", 0.2, status=FAILURE)
