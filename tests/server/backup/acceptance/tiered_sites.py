"""A site with a backup and a tiered topic."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.server.backup.acceptance.sites import Site
from tests.support.env import Env
from tests.support.iceberg_support import scan, wait_for_table
from tests.support.tiering_support import (
    SETTINGS,
    wait_until_only_remote,
)

TOPIC = "events"


class TieredSite(Site):
    """A site with a second store for the tiered topics."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.history = root / "history"
        self.history.mkdir()

    @contextlib.contextmanager
    def run(self, is_lost: bool = False, config: Any = None, **options: Any) -> Iterator[Env]:
        """Runs a cluster. If it `is_lost`, it ends without its last uploads and its last backup."""
        settings = {**SETTINGS, "remote.storage.uri": str(self.history), **(config or {})}
        with self.cluster(config=settings, **options) as cluster:
            with contextlib.closing(Env(cluster)) as env:
                yield env
            if is_lost:
                cluster.stop(timeout_s=0)


def upload(env: Env, *values: int, partition: int = 0) -> None:
    for value in values:
        env.fill(TOPIC, 1, start=value, partition=partition)
    wait_until_only_remote(env, TOPIC)


def create(env: Env, config: dict[str, Any], *values: int) -> None:
    env.admin.create_topic(TOPIC, partitions=1, config=config)
    upload(env, *values)


def in_table(env: Env, rows: int) -> list[int]:
    return [int(value) for value in scan(wait_for_table(env, TOPIC, rows))["value"].to_pylist()]
