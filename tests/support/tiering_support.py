"""Settings and helpers for tests of tiered storage."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import confluent_kafka

from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env

SETTINGS = {"retention.ms": -1, "log.retention.check.interval.ms": 100}
# Every uploaded record leaves the disks immediately.
TIERED = {
    "remote.storage.enable": True,
    "remote.upload.interval.ms": 100,
    "local.retention.bytes": 0,
    "file.delete.delay.ms": 0,
}


def directory_of(env: Env, topic: str) -> Path:
    return Path(env.admin.describe_topic(topic).remote_uri)


def data_files(env: Env, topic: str) -> list[Path]:
    return sorted(directory_of(env, topic).glob("data/*/*.parquet"))


def problems(env: Env) -> str:
    return " ".join(env.admin.describe_health().problems)


def wait_until_only_remote(env: Env, topic: str) -> None:
    def is_done() -> bool:
        partitions = env.admin.describe_topic(topic).partitions
        return all(one.local_start_offset == one.tiered_offset == one.end_offset for one in partitions)

    wait_until(is_done, TIMEOUT)


def upload_separately(env: Env, topic: str, files: int, records: int, **options: Any) -> None:
    for number in range(files):
        env.fill(topic, records, start=number * records, **options)
        wait_until_only_remote(env, topic)


def read_with_kafka(env: Env, topic: str, count: int) -> list[Any]:
    with closing(confluent_kafka.Consumer({"bootstrap.servers": env.servers, "group.id": "unused"})) as consumer:
        consumer.assign([confluent_kafka.TopicPartition(topic, 0, confluent_kafka.OFFSET_BEGINNING)])
        messages: list[Any] = []
        wait_until(lambda: messages.extend(consumer.consume(count, 0.1)) or len(messages) >= count, TIMEOUT)
    assert not any(message.error() for message in messages)
    return messages


@contextmanager
def outage(store: Path) -> Iterator[None]:
    """Replaces the store with a file, so that every operation fails."""
    moved = store.rename(store.with_name("moved"))
    store.write_text("")
    try:
        yield
    finally:
        store.unlink()
        moved.rename(store)


def newest_object(directory: Path) -> Path:
    """Returns the newest entry of a journal, such as the directory `topic` or `manifests/0` of a tiered topic."""
    return max(directory.glob("*.json"))


def contents(store: Path) -> dict[Path, bytes | int]:
    """Returns all objects, and the times of the directories, which show an object that was deleted again."""
    paths = [store, *store.rglob("*")]
    return {path: path.read_bytes() if path.is_file() else path.stat().st_mtime_ns for path in paths}


def copy_stores(
    backup: Path, history: Path, bucket: Path, meanwhile: Callable[[], None] = lambda: None
) -> dict[str, str]:
    """Makes one pass of the guide's procedure, and returns the settings for the copy.

    `meanwhile` runs between each listing and the copying of its objects.
    """
    for source, target, excluded in [
        (backup / "backups", bucket / "backup/backups", ()),
        (backup, bucket / "backup", ("backups/",)),
        (history, bucket / "history", ("_iceberg.db",)),
    ]:
        keys = [Path(parent, name).relative_to(source) for parent, _, names in os.walk(source) for name in names]
        meanwhile()
        for key in keys:
            if not str(key).startswith(excluded) and not (target / key).exists():
                (target / key).parent.mkdir(parents=True, exist_ok=True)
                with contextlib.suppress(FileNotFoundError):  # The cluster has deleted the object since the listing.
                    shutil.copyfile(source / key, target / key)
    return {"backup.uri": str(bucket / "backup"), "remote.storage.uri": str(bucket / "history")}
