"""Observes the fsyncs of in-process clusters, and derives from them the files that a power failure would leave."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from rayqueue.testing import InProcessCluster
from rayqueue.testing.faulty_disk import FaultyDisk


def is_journal(path: Path) -> bool:
    return path.parent.name == "journals"


class Disk:
    """Observes the fsyncs of all in-process clusters.

    Attributes:
        synced: The paths of the segments and journals that have been synced, in order.
        before_sync: Called with the path of a file. It can block or raise.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.synced: list[Path] = []
        self.before_sync: Callable[[Path], None] = lambda path: None
        self._durable_sizes: dict[Path, int] = {}
        self._original_sync = FaultyDisk.sync
        monkeypatch.setattr(FaultyDisk, "sync", lambda files, file: self._sync(files, file))

    def _sync(self, files: FaultyDisk, file) -> None:
        path, size = Path(file.path), os.fstat(file.fd).st_size
        self.before_sync(path)
        self._original_sync(files, file)
        self._durable_sizes[path] = size
        if path.suffix == ".arrow" or is_journal(path):
            self.synced.append(path)

    def syncs_during(self, action: Callable[[], None]) -> list[Path]:
        count = len(self.synced)
        action()
        return self.synced[count:]

    def copy_after_power_failure(self, cluster: InProcessCluster, target: Path) -> Path:
        """Copies the directory of an idle cluster, without the bytes of its segments that have not been synced."""
        shutil.copytree(cluster.data_dir, target, ignore=shutil.ignore_patterns("*.index", "*.tmp", "*.new"))
        for segment in target.glob("*/partitions/*/*.arrow"):
            os.truncate(segment, self._durable_sizes.get(cluster.data_dir / segment.relative_to(target), 0))
        for state in target.glob("*/shutdown/*.json"):
            state.write_text(json.dumps(json.loads(state.read_text()) | {"boot_id": "before the power failure"}))
        return target
