"""Runs Kafka Connect in distributed mode, in which it keeps its connectors and their offsets in compacted topics."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from rayqueue.testing import wait_until
from tests.compat import install
from tests.compat.harness import TIMEOUT_S, Cluster, free_port, running, unique_name, write_properties

pytestmark = pytest.mark.compat


def create_connector(url: str, name: str, config: dict[str, str]) -> None:
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(
        f"{url}/connectors/{name}/config", json.dumps(config).encode(), headers, method="PUT"
    )
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def is_accepted() -> bool:
        try:
            opener.open(request, timeout=TIMEOUT_S).close()
        except urllib.error.URLError as error:  # The worker is starting or rebalancing.
            print(f"Failed to create the connector {name}: {error}")
            return False
        return True

    wait_until(is_accepted, TIMEOUT_S, f"Connect to accept the connector {name}")


def test_file_source_and_sink_resume_after_a_restart(cluster: Cluster, tmp_path: Path) -> None:
    topic, group, url = cluster.create_topic(1), unique_name("connect"), f"http://127.0.0.1:{free_port()}"
    source, sink = tmp_path / "source.txt", tmp_path / "sink.txt"
    settings = {
        "bootstrap.servers": cluster.bootstrap_servers,
        "group.id": group,
        "listeners": url,
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        "plugin.discovery": "service_load",
        "scheduled.rebalance.max.delay.ms": 0,
        **{f"{kind}.storage.topic": f"{group}-{kind}" for kind in ("config", "offset", "status")},
    }
    properties = write_properties(tmp_path / "worker.properties", settings)
    worker_command = [*install.java(), "org.apache.kafka.connect.cli.ConnectDistributed", properties]
    lines = [f"line {number}\n" for number in range(2000)]

    def wait_for_copy() -> None:
        wait_until(lambda: sink.exists() and sink.stat().st_size >= source.stat().st_size, TIMEOUT_S, "the copy")

    source.write_text("".join(lines[:1000]))
    with running(worker_command) as worker:
        create_connector(url, "source", {"connector.class": "FileStreamSource", "file": str(source), "topic": topic})
        create_connector(url, "sink", {"connector.class": "FileStreamSink", "file": str(sink), "topics": topic})
        wait_for_copy()
        worker.stop()

    source.write_text("".join(lines))
    with running(worker_command) as worker:
        wait_for_copy()
        worker.stop()

    assert sink.read_text().splitlines(keepends=True) == lines
    assert [f"{record.value.decode()}\n" for record in cluster.read(topic)] == lines
    assert cluster.committed_offsets("connect-sink") == {0: len(lines)}
