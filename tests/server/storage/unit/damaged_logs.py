"""A small log, and the kinds of damage that its recovery must handle."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from tests.server.storage.unit.harness import (
    batch,
    corrupt_record,
    fill,
    flip_bit,
    open_log,
    segment_files,
)

RECORDS = 18
BATCH_BYTES = len(batch(0).metadata) + len(batch(0).body)


def write_log(directory: Path, flushed: bool) -> None:
    """Writes several segments, and then either closes the log or abandons it like a killed process."""
    log = open_log(directory, segment_bytes=4096)
    fill(log, RECORDS)
    if flushed:
        log.close()


def shorten(path: Path, by: int) -> None:
    os.truncate(path, path.stat().st_size - by)


DAMAGE: dict[str, Callable[[Path], object]] = {
    "directory": shutil.rmtree,
    "checkpoint": lambda directory: (directory / "checkpoint").unlink(),
    "checkpoint bit": lambda directory: flip_bit(directory / "checkpoint", 30),
    "all segments": lambda directory: [path.unlink() for path in directory.glob("0*")],
    "first segment": lambda directory: segment_files(directory)[0].unlink(),
    "middle segment": lambda directory: segment_files(directory)[1].unlink(),
    "last segment": lambda directory: segment_files(directory)[-1].unlink(),
    "short middle segment": lambda directory: shorten(segment_files(directory)[1], 1000),
    "short last segment": lambda directory: shorten(segment_files(directory)[-1], 100),
    "last batch": lambda directory: shorten(segment_files(directory)[-1], BATCH_BYTES),
    "checkpoint and one bit": lambda directory: ((directory / "checkpoint").unlink(), corrupt_record(directory, 1)),
    "index and one bit": lambda directory: (min(directory.glob("*.index")).unlink(), corrupt_record(directory, 1)),
}
