"""Faults that corrupt the files of a replica."""

from __future__ import annotations

import numpy as np

from rayqueue._internal.files import OsFiles
from rayqueue.format.batches import ENTRY
from tests.chaos.context import FaultContext
from tests.chaos.faults.outcome import FaultSkipped, Outcome

BIT_FLIPS = 24


def flip_bits(context: FaultContext) -> Outcome:
    """Flips bits in random batches of closed segments. The damage remains undetected until those batches are read.

    The fault always damages node 0, which never loses its disk. Each batch therefore keeps an intact copy.
    """
    logs = sorted(context.cluster.nodes[0].data_dir.glob(f"**/partitions/{context.workload.topic}-*"))
    closed_segments = [segment for log in logs for segment in sorted(log.glob("*.arrow"))[:-1]]
    if not closed_segments:
        raise FaultSkipped("no segment is closed yet")
    files = OsFiles()
    changed_bytes = 0
    for segment in context.random.choices(closed_segments, k=BIT_FLIPS):
        entries = np.fromfile(segment.with_suffix(".index"), ENTRY)
        entry = entries[context.random.randrange(len(entries))]
        position = int(entry["position"]) + context.random.randrange(int(entry["length"]))
        original = files.read(str(segment), position, 1)
        mask = 1 << context.random.randrange(8)
        files.overwrite(str(segment), position, bytes([original[0] ^ mask]))
        if files.read(str(segment), position, 1) != original:
            changed_bytes += 1
    return Outcome(f"{len(logs)} logs on node 0", f"changed {changed_bytes} bytes in batches")
