"""Planning a dataset over a 100 GB log. The data files are absent, because measuring needs only the indexes."""

from __future__ import annotations

from pathlib import Path

import google_crc32c
import numpy as np
import pytest

from rayqueue.data.measuring import CUTS
from rayqueue.data.splitting import Measured, split
from rayqueue.data.topic_range import TopicRange
from rayqueue.protocol.batch_header import ENTRY_SIZE
from rayqueue.protocol.batches import ENTRY
from rayqueue.storage.files import OsFiles
from rayqueue.storage.segment import Segment
from tests.unit.storage.harness import open_log, scratch

GIB = 1 << 30
SEGMENTS = 100
BATCHES = 4096  # a segment's, of 256 KiB and 2,500 records each
BATCH_BYTES = GIB // BATCHES
RECORDS = 2500


def segment(directory: Path, number: int) -> Segment:
    """A segment of 1 GiB of which there is the index only."""
    base = number * BATCHES * RECORDS
    entries = np.zeros(BATCHES, ENTRY)
    entries["base_offset"] = base + np.arange(BATCHES) * RECORDS
    entries["last_offset"] = entries["base_offset"] + RECORDS - 1
    entries["position"] = np.arange(BATCHES) * BATCH_BYTES
    entries["length"], entries["record_count"] = BATCH_BYTES, RECORDS
    raw = entries.tobytes()
    sums = [google_crc32c.value(raw[at : at + ENTRY_SIZE - 4]) for at in range(0, len(raw), ENTRY_SIZE)]
    entries["entry_crc"] = sums
    made = Segment(OsFiles(), str(directory), base)
    made.next_offset, made.size, made.index = base + BATCHES * RECORDS, GIB, (BATCHES, b"")
    Path(made.index_path).write_bytes(entries.tobytes())
    return made


@pytest.mark.parametrize("parts", [200, 3000])
def test_100_gb_are_cut_into_equal_parts(parts: int) -> None:
    with scratch() as directory:
        log = open_log(directory / "partitions" / "log")
        log.segments = tuple(segment(directory, number) for number in range(SEGMENTS))
        log.end_offset = end = log.segments[-1].next_offset
        marks = log.measure(0, end, CUTS)
    assert marks.sizes[-1] == SEGMENTS * GIB and marks.records[-1] == end
    whole = TopicRange("t", {0: [(0, end)]})
    found = split(whole, [Measured(0, *(np.array(column) for column in marks))], parts)
    assert len(found) == parts and sum(part.records for part in found) == end
    share = SEGMENTS * GIB / parts
    assert max(abs(part.size - share) for part in found) <= SEGMENTS * GIB / CUTS + BATCH_BYTES
