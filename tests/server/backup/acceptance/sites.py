"""A site whose clusters come and go over one backup, and the records that the tests write there."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import rayqueue
from rayqueue.testing import InProcessCluster

ONLY_ON_REQUEST_MS = 3_600_000


class Site:
    """A store, and the clusters that use it. Each cluster gets empty disks unless the test names a directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.store = root / "mount" / "backup"
        self.store.parent.mkdir()
        self._numbers = itertools.count()

    def cluster(self, data_dir: Path | None = None, config: Any = None, **options: Any) -> InProcessCluster:
        settings = {
            "backup.uri": str(self.store),
            "backup.interval.ms": ONLY_ON_REQUEST_MS,
            "offsets.topic.num.partitions": 1,
            **(config or {}),
        }
        return InProcessCluster(data_dir or self.root / f"disks-{next(self._numbers)}", config=settings, **options)

    def objects(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.store.rglob("*") if path.is_file()}

    def size(self) -> int:
        size = 0
        for path in (self.store / "objects").iterdir():
            with contextlib.suppress(FileNotFoundError):  # The cluster is deleting its garbage.
                size += path.stat().st_size
        return size

    @contextlib.contextmanager
    def unmounted(self) -> Iterator[None]:
        away = self.store.parent.rename(self.root / "away")
        try:
            yield
        finally:
            away.rename(self.store.parent)


def admin_of(cluster: InProcessCluster) -> rayqueue.AdminClient:
    return rayqueue.AdminClient(cluster.bootstrap_servers, token=cluster.token)


def write(cluster: InProcessCluster, *values: bytes, topic: str = "events", **settings: Any) -> None:
    with admin_of(cluster) as admin:
        if topic not in admin.list_topics():
            admin.create_topic(topic, partitions=1)
    with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers, **settings) as producer:
        for value in values:
            producer.produce(topic, value).result()


def messages(cluster: InProcessCluster, topic: str = "events") -> list[rayqueue.Message]:
    servers = cluster.bootstrap_servers
    with rayqueue.Consumer(topic, bootstrap_servers=servers, auto_offset_reset="earliest", stop_at="latest") as reader:
        return list(reader)


def read(cluster: InProcessCluster, topic: str = "events") -> list[bytes]:
    return [message.value for message in messages(cluster, topic)]


def back_up(cluster: InProcessCluster, timeout: float = 30) -> Any:
    with admin_of(cluster) as admin:
        return admin.create_backup(timeout=timeout)
