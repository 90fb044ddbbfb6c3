"""Faults that corrupt the files of a replica."""

from __future__ import annotations

import contextlib
from pathlib import Path
from random import Random

import numpy as np

from rayqueue._internal.files import OsFiles
from rayqueue.format.log.batches import ENTRY
from tests.chaos.context import FaultContext
from tests.chaos.faults.outcome import FaultSkipped, Outcome, TargetUnavailable

BIT_FLIPS = 24


def flip_bits(context: FaultContext) -> Outcome:
    """Flips bits in random batches of closed segments. The damage remains undetected until those batches are read.

    The fault always damages node 0, which never loses its disk. Each batch therefore keeps an intact copy.
    """
    logs = sorted(context.cluster.nodes[0].data_dir.glob(f"**/partitions/{context.workload.topic}-*"))
    closed_segments = [segment for log in logs for segment in sorted(log.glob("*.arrow"))[:-1]]
    if not closed_segments:
        raise FaultSkipped("no segment is closed yet")
    changed_bytes = 0
    for segment in context.random.choices(closed_segments, k=BIT_FLIPS):
        with contextlib.suppress(FileNotFoundError):  # Retention has deleted the segment in the meantime.
            changed_bytes += _flip_bit(segment, context.random)
    if not changed_bytes:
        raise TargetUnavailable("retention has deleted the chosen segments")
    return Outcome(f"{len(logs)} logs on node 0", f"changed {changed_bytes} bytes in batches")


def _flip_bit(segment: Path, random: Random) -> bool:
    """Flips a bit in a random batch, and returns whether the file has changed."""
    files = OsFiles()
    entries = np.fromfile(segment.with_suffix(".index"), ENTRY)
    entry = entries[random.randrange(len(entries))]
    position = int(entry["position"]) + random.randrange(int(entry["length"]))
    original = files.read(str(segment), position, 1)
    files.overwrite(str(segment), position, bytes([original[0] ^ 1 << random.randrange(8)]))
    return files.read(str(segment), position, 1) != original
