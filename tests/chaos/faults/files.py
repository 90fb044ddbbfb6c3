"""Faults that corrupt the files of a replica."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from random import Random

import numpy as np

from rayqueue.common.format.log.batches import ENTRY
from rayqueue.common.util.files import OsFiles
from tests.chaos.context import FaultContext
from tests.chaos.faults.outcome import FaultSkipped, Outcome, TargetUnavailable

BIT_FLIPS = 24
COMPRESSED_SEGMENTS = "*.arrow.zst"


def flip_bits(context: FaultContext) -> Outcome:
    """Flips bits in random closed segments. The damage remains undetected until those bytes are read.

    The fault always damages node 0, which never loses its disk. Each batch therefore keeps an intact copy.
    """
    logs = sorted(context.cluster.nodes[0].data_dir.glob(f"**/partitions/{context.workload.topic}-*"))
    closed_segments = [segment for log in logs for segment in segment_files(log)[:-1]]
    if not closed_segments:
        raise FaultSkipped("no segment is closed yet")
    changed_bytes = 0
    for segment in context.random.choices(closed_segments, k=BIT_FLIPS):
        with contextlib.suppress(FileNotFoundError):  # Retention or compression has just removed the file.
            changed_bytes += _flip_bit(segment, context.random)
    if not changed_bytes:
        raise TargetUnavailable("retention or compression has removed the chosen files")
    return Outcome(f"{len(logs)} logs on node 0", f"changed {changed_bytes} bytes in segments")


def segment_files(directory: Path, patterns: tuple[str, ...] = ("*.arrow", COMPRESSED_SEGMENTS)) -> list[Path]:
    """Returns the data files below a directory. Unlike `Path.rglob`, it skips a directory that is being deleted."""
    paths = [Path(parent, name) for parent, _, names in os.walk(directory) for name in names]
    return sorted(path for path in paths if any(map(path.match, patterns)))


def _flip_bit(segment: Path, random: Random) -> bool:
    """Flips a bit in a random batch, or anywhere in a compressed file. Returns whether the file has changed."""
    files = OsFiles()
    if segment.match(COMPRESSED_SEGMENTS):
        position = random.randrange(segment.stat().st_size)
    else:
        entries = np.fromfile(segment.with_suffix(".index"), ENTRY)
        entry = entries[random.randrange(len(entries))]
        position = int(entry["position"]) + random.randrange(int(entry["length"]))
    original = files.read(str(segment), position, 1)
    files.overwrite(str(segment), position, bytes([original[0] ^ 1 << random.randrange(8)]))
    return files.read(str(segment), position, 1) != original
