"""Faults of files: bits that flip in closed segments."""

from __future__ import annotations

import numpy as np

from rayqueue._internal.files import OsFiles
from rayqueue.format.batches import ENTRY
from tests.chaos.faults_processes import Outcome
from tests.chaos.world import NotPossible, World

FLIPS = 24


def flip_bits(world: World) -> Outcome:
    """A bit flips in some batches on one node, and stays so until a new replica or the final catch-up reads there.

    Always on the same node, which never loses its disk: so another copy of each batch is sound.
    """
    logs = sorted(world.cluster.nodes[0].data.glob(f"**/partitions/{world.workload.topic}-*"))
    closed = [segment for log in logs for segment in sorted(log.glob("*.arrow"))[:-1]]
    if not closed:
        raise NotPossible("no segment is closed yet")
    files, flipped = OsFiles(), 0
    for segment in world.random.choices(closed, k=FLIPS):
        entries = np.fromfile(segment.with_suffix(".index"), ENTRY)
        entry = entries[world.random.randrange(len(entries))]
        at = int(entry["position"]) + world.random.randrange(int(entry["length"]))
        before = files.read(str(segment), at, 1)
        files.overwrite(str(segment), at, bytes([before[0] ^ 1 << world.random.randrange(8)]))
        flipped += files.read(str(segment), at, 1) != before
    return Outcome(f"{len(logs)} logs on node 0", f"{flipped} bytes of batches read otherwise than before")
