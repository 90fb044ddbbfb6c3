"""Settings and checks that several tests of deployments share."""

from __future__ import annotations

from pathlib import Path

import pytest

import rayqueue
from rayqueue import errors

SMALL = {
    "console.enable": False,
    "num.replica.actors": 1,
    "num.standby.replica.actors": 0,
    "offsets.topic.num.partitions": 1,
}


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


def assert_not_running(name: str) -> None:
    with pytest.raises(errors.ClusterNotRunning):
        rayqueue.status(name)
