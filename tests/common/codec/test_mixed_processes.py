"""Processes with and without the extension work together."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from rayqueue import AdminClient, Consumer, Producer
from rayqueue.common.format import codec
from rayqueue.testing import InProcessCluster
from tests.common.codec.twins import compiled
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.skipif(compiled is None, reason="The extension is not built.")]

# A cluster that runs until its standard input ends. For each line, it copies a topic with its own clients.
OTHER_PROCESS = """
import sys
from rayqueue import Consumer, Producer
from rayqueue.testing import InProcessCluster

with InProcessCluster(sys.argv[1]) as cluster:
    print(cluster.bootstrap_servers, flush=True)
    for servers, source, target in map(str.split, sys.stdin):
        settings = {"bootstrap_servers": servers, "auto_offset_reset": "earliest", "stop_at": "latest"}
        with Consumer(source, **settings) as consumer, Producer(bootstrap_servers=servers) as producer:
            for message in consumer:
                producer.produce(target, message.value, key=message.key, headers=message.headers).result()
        print("copied", flush=True)
"""


def test_clients_and_servers_with_different_codecs_exchange_records(tmp_path):
    other_codec = "plain" if codec.NAME == "compiled" else "compiled"
    command, environment = [sys.executable, "-c", OTHER_PROCESS, tmp_path / "other"], {"RAYQUEUE_CODEC": other_codec}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        subprocess.Popen(command, env=os.environ | environment, **pipes) as other,
        InProcessCluster(tmp_path / "own") as own,
    ):
        other_servers = other.stdout.readline().strip()
        for servers, name in (own.bootstrap_servers, codec.NAME), (other_servers, other_codec):
            assert_codec_is_reported(servers, name)
            with AdminClient(bootstrap_servers=servers) as admin:
                for topic in "source", "copy":
                    admin.create_topic(topic, partitions=3)
            with Producer(bootstrap_servers=servers) as producer:
                for number in range(20):
                    value, headers = b"v" * number if number % 5 else None, [("é", b"%d" % number)] * (number % 3)
                    producer.produce("source", value, key=b"k%d" % number, headers=headers).result(TIMEOUT)
            print(servers, "source", "copy", file=other.stdin, flush=True)
            assert other.stdout.readline() == "copied\n"
            assert len(read(servers, "source")) == 20
            assert read(servers, "copy") == read(servers, "source")
    assert other.returncode == 0


def read(servers: str, topic: str) -> dict[bytes, tuple]:
    """Returns the partition, the value and the headers for each key."""
    with Consumer(topic, bootstrap_servers=servers, auto_offset_reset="earliest", stop_at="latest") as consumer:
        return {message.key: (message.partition, message.value, message.headers) for message in consumer}


def assert_codec_is_reported(servers: str, name: str) -> None:
    cli = Cli(servers)
    assert {process["codec"] for process in cli.json("status")["processes"]} == {name}
    assert ["Codec", name] in [line.split() for line in cli.lines("status", "--verbose")]
    checks = {check["name"]: check for check in cli.json("doctor")["checks"]}
    for check, used in (checks["cluster codec"], name), (checks["local codec"], codec.NAME):
        assert (check["found"], check["result"]) == (used, "warn" if used == "plain" else "ok")
        assert bool(check["advice"]) == (used == "plain")
