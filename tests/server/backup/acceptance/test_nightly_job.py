"""A job that restores its backup every night must behave like one that keeps its disks."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyiceberg.catalog import load_catalog

import rayqueue
from rayqueue.testing import InProcessCluster, wait_until
from tests.server.backup.acceptance.sites import Site, admin_of, messages, read, write
from tests.support.env import TIMEOUT, Env
from tests.support.iceberg_support import wait_for_table
from tests.support.tiering_support import problems

pytestmark = pytest.mark.slow

DAY_S = 86_400
WITH_TABLE = {"remote.storage.enable": True, "iceberg.enable": True}
# No limit is a whole number of days, so the duration of a run cannot decide what expires.
SETTINGS = {
    "retention.ms": "36h",
    "segment.ms": "36h",
    "max.compaction.lag.ms": "12h",
    "delete.retention.ms": "12h",
    "producer.id.expiration.ms": "12h",
    "transactional.id.expiration.ms": "36h",
    "offsets.retention.minutes": 36 * 60,
    "log.retention.check.interval.ms": "1h",  # The job ends before the first check.
}
TOPICS: dict[str, dict[str, Any]] = {
    "by-time": {},
    "by-bytes": {"retention.ms": -1, "retention.bytes": 25_000},
    "by-records": {"retention.ms": -1, "retention.records": 25},
    "compacted": {"cleanup.policy": "compact"},
}
# Each of the four compacted logs keeps an empty batch for each leader epoch.
LOG_GROWTH_PER_START = 4 * 800


class Job(Site):
    """Writes the same amount every night."""

    def __init__(self, root: Path, keeps_disks: bool) -> None:
        root.mkdir()
        super().__init__(root)
        self.keeps_disks = keeps_disks
        self.sizes: list[dict[str, int]] = []

    def run(self, day: int) -> dict[str, Any]:
        """Runs one night, and returns what its user can see."""
        disks = self.root / f"disks-{0 if self.keeps_disks else day}"
        history = self.root / "history"
        with (
            self.cluster(disks, SETTINGS | {"remote.storage.uri": history}) as cluster,
            contextlib.closing(Env(cluster)) as env,
        ):
            self._work(env, day)
            seen: dict[str, Any] = {
                topic: [(one.offset, one.key, one.value) for one in messages(cluster, topic)] for topic in TOPICS
            }
            for topic in TOPICS.keys() - {"compacted"}:
                assert len(seen[topic]) <= (40 if topic == "by-time" else 50)
                seen[topic] = seen[topic][-20:]  # A new segment can trigger the deletion of earlier ones at any moment.
            seen["settings"] = {topic: env.admin.describe_topic(topic).configs for topic in env.admin.list_topics()}
            seen["groups"] = sorted(one.group for one in env.admin.list_groups())
            seen["start of the queue"] = env.partition("tasks").start_offset >= 10 * (day - 1)
            rides = env.admin.describe_topic("rides")
            cluster.stop(timeout_s=120)  # On a busy machine, the default can end the uploads early.
        table = load_catalog("rayqueue", uri=rides.iceberg_catalog).load_table(rides.iceberg_table)
        seen["table"] = sorted(table.scan().to_arrow()["day"].to_pylist())
        # The plain bytes do not depend on whether a replica has compressed a segment before the shutdown.
        segments = [pa.input_stream(str(path)).read() for path in segment_files(disks)]
        self.sizes.append(
            {
                "logs": sum(map(len, segments)),
                "records": sum(pa.ipc.open_stream(data).read_all().num_rows for data in segments),
                # A kept metadata log grows until its next snapshot.
                "metadata": 0 if self.keeps_disks else size_of(disks / "coordinator-0"),
                "backup": size_of(self.store),
                "tiered bytes": size_of(history),
                "tiered objects": len(list(history.rglob("*"))),
                "snapshots": len(table.snapshots()),
            }
        )
        return seen

    def _work(self, env: Env, day: int) -> None:
        for topic, config in TOPICS.items():
            env.admin.create_topic(topic, 1, config=config, exist_ok=True)
        env.admin.create_topic("rides", 1, schema={"day": int}, config=WITH_TABLE, exist_ok=True)
        now_ms = time.time_ns() // 10**6
        producer = env.producer(transactional_id=f"run-{day}", linger_ms=60_000)
        with producer.transaction():
            for topic in TOPICS:
                for number in range(10):
                    producer.produce(topic, b"%1000d" % day, key=b"%d" % number, timestamp=now_ms)
            producer.produce("compacted", b"address", key=b"user %d" % day, timestamp=now_ms)
            producer.produce("compacted", None, key=b"user %d" % (day - 1), timestamp=now_ms)
            producer.produce_batch("rides", pa.table({"day": [day] * 10}))
        env.admin.reset_group_offsets(f"run-{day}", {("by-time", 0): env.partition("by-time").end_offset})
        queue = rayqueue.Queue(name="tasks", bootstrap_servers=env.servers)
        for _ in range(10):
            queue.put(day)
            assert queue.get(timeout=TIMEOUT) == day


def segment_files(directory: Path) -> list[Path]:
    return [*directory.rglob("*.arrow"), *directory.rglob("*.arrow.zst")]


def size_of(directory: Path) -> int:
    size = sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())
    assert size
    return size


@pytest.mark.timeout(900)
@pytest.mark.parametrize("days", [5, pytest.param(30, marks=pytest.mark.soak)])
def test_restored_cluster_behaves_like_one_that_kept_its_disks(tmp_path: Path, monkeypatch, days: int) -> None:
    kept, restored = Job(tmp_path / "kept", keeps_disks=True), Job(tmp_path / "restored", keeps_disks=False)
    real_time, real_time_ns = time.time, time.time_ns
    day = 0
    monkeypatch.setattr(time, "time", lambda: real_time() + day * DAY_S)
    monkeypatch.setattr(time, "time_ns", lambda: real_time_ns() + day * DAY_S * 10**9)
    for day in range(1, days + 1):
        seen = restored.run(day)
        assert seen == kept.run(day), f"day {day}"
        for path in segment_files(kept.root):
            if path.stat().st_mtime < real_time() + DAY_S / 2:  # The kernel has used the real clock.
                os.utime(path, (time.time(), time.time()))
        assert seen["table"] == sorted([*range(max(1, day - 1), day + 1)] * 10)
        assert seen["start of the queue"]

    assert all(20 <= len(seen[topic]) <= 50 for topic in TOPICS)
    assert b"user 1" not in [key for _, key, _ in seen["compacted"]]
    assert seen["groups"][:3] == [f"run-{day}" for day in range(days - 2, days + 1)]
    if days == 30:  # The journals in the stores need about two weeks to reach their lengths.
        for job in (kept, restored):
            # The backup has up to three instants. Its size varies with the garbage in their objects.
            assert all(night["backup"] <= 4 * night["logs"] for night in job.sizes), job.sizes
            for name in job.sizes[0].keys() - {"backup"}:
                sizes = [night[name] for night in job.sizes]
                allowance = 10 * LOG_GROWTH_PER_START if name == "logs" else 0
                assert max(sizes[20:]) <= 1.05 * max(sizes[:20]) + allowance, (job.root.name, name, sizes)


def test_catalog_that_is_down_costs_neither_the_last_backup_nor_a_row(tmp_path: Path, caplog) -> None:
    site, catalog = Site(tmp_path), tmp_path / "catalog"
    config = {"remote.storage.uri": tmp_path / "history", "iceberg.catalog.uri": f"sqlite:///{catalog}/tables.db"}
    with site.cluster(config=config) as cluster:
        with contextlib.closing(Env(cluster)) as env:
            env.admin.create_topic("events", 1, config=WITH_TABLE | {"remote.upload.interval.ms": 100})
            write(cluster, b"first")
            wait_for_table(env, "events", 1)
        moved = catalog.rename(tmp_path / "moved")
        write(cluster, b"last")
        cluster.stop(timeout_s=6)
    assert "Iceberg table may lack" in caplog.text
    moved.rename(catalog)

    with site.cluster(config=config) as cluster, contextlib.closing(Env(cluster)) as env:
        wait_for_table(env, "events", 2)
        # A backup restores the groups, so a new pipeline needs no offsets.
        rayqueue.stream_topic("events", "new", bootstrap_servers=env.servers)


def replication(cluster: InProcessCluster) -> dict[str, tuple[int, int]]:
    """Returns the replication factor and `min.insync.replicas` of each topic."""
    with admin_of(cluster) as admin:
        topics = map(admin.describe_topic, admin.list_topics(internal=True))
        return {one.name: (len(one.partitions[0].replicas), int(one.configs["min.insync.replicas"])) for one in topics}


@pytest.mark.parametrize(
    "config",
    [
        {},
        pytest.param(
            {"default.replication.factor": 3, "offsets.topic.replication.factor": 3, "min.insync.replicas": 2},
            marks=pytest.mark.soak,
        ),
    ],
)
def test_replicas_return_with_the_next_restore_on_enough_brokers(tmp_path: Path, config: dict[str, Any]) -> None:
    site = Site(tmp_path)
    with site.cluster(config=config, brokers=3) as cluster, admin_of(cluster) as admin:
        admin.create_topic("events", 1, config={"min.insync.replicas": 3})
        write(cluster, b"monday")

    with site.cluster(config=config) as cluster, contextlib.closing(Env(cluster)) as env:
        write(cluster, b"tuesday")
        write(cluster, b"tuesday", topic="later")
        env.admin.create_topic("scratch", 1, replication_factor=1, config={"min.insync.replicas": 1})
        env.admin.reset_group_offsets("readers", {("events", 0): 1})
        assert "3 topics lack replicas" in problems(env)
        if not config:
            env.admin.alter_cluster_config({"default.replication.factor": 1})
            wait_until(lambda: not problems(env), TIMEOUT)

    with site.cluster(config=config, brokers=2) as cluster:
        assert replication(cluster)["events"] == (2, 2)

    with site.cluster(config=config, brokers=3) as cluster, contextlib.closing(Env(cluster)) as env:
        assert replication(cluster) == {
            "events": (3, 3),
            "later": (3, 2),
            "scratch": (1, 1),
            "__consumer_offsets": (3, 2),
        }
        assert read(cluster) == [b"monday", b"tuesday"]
        wait_until(lambda: not problems(env), TIMEOUT)
