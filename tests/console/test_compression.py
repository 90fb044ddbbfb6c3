"""The admin client, the commands, the console and the metrics show the compression of segments, and its failures."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

import rayqueue
from rayqueue.common.util.files import AppendFile, Piece
from rayqueue.server.replication import log_compression
from rayqueue.testing import InProcessCluster, wait_until
from rayqueue.testing.faulty_disk import FaultyDisk
from tests.console.monitored import Monitored
from tests.console.support import Api
from tests.support.cli_support import FAILURE, Cli

EVENTS = 150
SEGMENTS = {"segment.bytes": 32 << 10}


@pytest.fixture
def env(tmp_path: Path) -> Iterator[Monitored]:
    with (
        InProcessCluster(tmp_path, config={"retention.ms": -1}, console=True) as cluster,
        rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
    ):
        yield Monitored(cluster, admin)


def write_single_events(env: Monitored, topic: str) -> None:
    env.admin.create_topic(topic, config=SEGMENTS)
    with rayqueue.Producer(env.servers, batch_size=1) as producer:
        for number in range(EVENTS):
            producer.produce(topic, b"event %d" % number)


def test_every_view_has_the_sizes_of_compressed_segments(env: Monitored) -> None:
    write_single_events(env, "events")
    wait_until(lambda: env.admin.describe_topic("events").compression_backlog == 0)
    assert [path.suffix for path in env.cluster.segment_files(0, "events")].count(".arrow") == 1

    topic = env.admin.describe_topic("events")
    assert topic.disk_size < topic.size / 2
    assert topic.bytes_per_record == topic.disk_size / EVENTS
    # Retention counts the plain bytes.
    (affected,) = env.admin.preview_config_change({"retention.bytes": topic.size // 2}, "events")
    assert affected.expired_records == pytest.approx(EVENTS / 2, abs=1)

    sizes = {"size": topic.size, "disk_size": topic.disk_size, "compression_backlog": 0}
    cli = Cli(env.cluster.bootstrap_servers)
    described = cli.json("topic", "describe", "events")
    scrape = env.scrape()
    page = Api(env.cluster.console_url).get("/api/topics/events").json()
    for view in (described, described["partitions"][0], page, page["partition_page"]["rows"][0]):
        assert {name: view[name] for name in sizes} == sizes
    assert {name: scrape.value(f"rayqueue_topic_{name}_bytes", topic="events") for name in sizes} == sizes
    assert topic.disk_size <= scrape.value("rayqueue_log_size_bytes", broker=0) < topic.size / 2
    assert "Waiting" not in cli("topic", "describe", "events").stdout


@pytest.mark.slow
def test_failing_compression_is_reported_once_for_each_broker(env: Monitored, monkeypatch: pytest.MonkeyPatch) -> None:
    errors = {"clicks": errno.EDQUOT, "views": errno.EDQUOT, "orders": errno.EMFILE}
    write = FaultyDisk.write

    def write_or_fail(disk: FaultyDisk, file: AppendFile, pieces: Sequence[Piece]) -> int:
        code = errors.get(Path(file.path).parent.name.partition("-")[0])
        if code and file.path.endswith(".zst.tmp"):
            raise OSError(code, os.strerror(code), file.path)
        return write(disk, file, pieces)

    def reported() -> list[list[str]]:
        findings = env.admin.describe_health().findings
        return sorted([name for name in ("clicks", "orders", "views") if name in one.description] for one in findings)

    monkeypatch.setattr(FaultyDisk, "write", write_or_fail)
    monkeypatch.setattr(log_compression, "MIN_RETRY_S", 0.05)
    monkeypatch.setattr(log_compression, "MAX_RETRY_S", 0.2)
    for topic in errors:
        write_single_events(env, topic)
    wait_until(lambda: reported() == [["clicks", "orders", "views"]])

    status = env.admin.describe_health()
    assert status.ready and not status.offline
    assert all(one.subject == "disks" and "Broker 0" in one.description for one in status.findings)
    scrape, clicks = env.scrape(), env.admin.describe_topic("clicks")
    assert scrape.total("rayqueue_compression_failing") == 1
    assert 0 < clicks.compression_backlog < clicks.disk_size
    assert 0 < scrape.value("rayqueue_topic_compression_backlog_bytes", topic="clicks") < clicks.disk_size
    cli = Cli(env.cluster.bootstrap_servers)
    assert "Waiting to be compressed" in cli("topic", "describe", "clicks").stdout
    assert "topic alter-config clicks segment.compression=none" in cli("status", status=FAILURE).stdout

    with rayqueue.Producer(env.servers) as producer, env.cluster.full_disk(0):
        assert producer.produce("clicks", b"x").exception()
        # Only the full disk is a finding.
        wait_until(lambda: ["accept writes" in one for one in env.admin.describe_health().problems] == [True])

    cli("topic", "alter-config", "orders", "segment.compression=none")
    wait_until(lambda: reported() == [["clicks", "views"]])
    errors.clear()
    wait_until(lambda: env.admin.describe_health().healthy)
    assert env.scrape().total("rayqueue_compression_failing") == 0
