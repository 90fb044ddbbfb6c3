"""How much a stretch of a log holds, and where it may be cut: against a reading of all of it."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from rayqueue.errors import CorruptRecord
from rayqueue.protocol.schemas import DEFAULT_SCHEMA
from rayqueue.storage.log import Log
from rayqueue.storage.measuring import Marks
from tests.unit.storage.compaction.harness import compact, keyed, records, settings
from tests.unit.storage.harness import EVERYTHING, FastFiles, batch, config


def open_log(directory: Path, **given: object) -> Log:
    return Log.open(FastFiles(), str(directory), DEFAULT_SCHEMA, config(**given))


def check(log: Log, marks: Marks, start: int, end: int, held: list[int]) -> None:
    """Marks are where batches begin, and count the records before them. held: the offsets that have a record."""
    offsets, counts, sizes = marks
    assert offsets[0] == start and offsets[-1] == end and counts[0] == sizes[0] == 0
    assert all(a < b for a, b in zip(offsets, offsets[1:], strict=False))
    assert all(a <= b for a, b in zip(sizes, sizes[1:], strict=False))
    for offset, count in zip(offsets, counts, strict=True):
        assert count == sum(start <= one < offset for one in held)
    for offset in offsets[1:-1]:
        found = log.read(offset, 1, EVERYTHING)
        assert found is not None and found.base_offset == offset


@pytest.mark.parametrize("segment_bytes", [2048, 1 << 20], ids=["many segments", "one"])
def test_a_log_is_cut_at_batches_about_as_far_apart_as_can_be(tmp_path: Path, segment_bytes: int) -> None:
    log = open_log(tmp_path, segment_bytes=segment_bytes)
    for base in range(0, 600, 6):
        log.append([batch(base, 6, size=30)], 0)
    for start, end, cuts in [(0, 600, 10), (0, 600, 1000), (3, 597, 7), (6, 594, 3), (100, 101, 5), (599, 600, 1)]:
        marks = log.measure(start, end, cuts)
        check(log, marks, start, end, list(range(600)))
        assert len(marks.offsets) <= cuts + 2
    marks = log.measure(0, 600, 10)
    widths = [b - a for a, b in zip(marks.sizes, marks.sizes[1:], strict=False)]
    assert len(widths) >= 10 and max(widths[:-1]) <= log.size_bytes / 10 + 2 * log.size_bytes / 100


def test_of_a_compacted_log_the_records_that_are_left_are_counted(tmp_path: Path) -> None:
    draw = random.Random(4)
    log = Log.open(FastFiles(), str(tmp_path), DEFAULT_SCHEMA, settings())
    end = 0
    for _ in range(120):
        count = draw.randrange(1, 7)
        log.append([keyed(end, [(b"%d" % draw.randrange(40), b"v" * 30) for _ in range(count)])], 0)
        end += count
    assert compact(log) is not None
    held = list(records(log))
    assert len(held) < end / 2
    for _ in range(60):
        start = draw.randrange(end)
        stop = draw.randrange(start + 1, end + 1)
        check(log, log.measure(start, stop, draw.randrange(1, 40)), start, stop, held)


@pytest.mark.parametrize("closed", [True, False])
def test_a_damaged_index_is_made_again_unless_it_is_being_written(tmp_path: Path, closed: bool) -> None:
    log = open_log(tmp_path, segment_bytes=8192 if closed else 1 << 20)
    for base in range(0, 300, 3):
        log.append([batch(base, 3, size=30)], 0)
    right = log.measure(0, 300, 50)
    log._state.release()
    damage(min(tmp_path.glob("*.index")))
    if closed:
        assert log.measure(0, 300, 50) == right
    else:
        with pytest.raises(CorruptRecord):
            log.measure(0, 300, 50)


def damage(index: Path) -> None:
    """Another position in each entry."""
    raw = bytearray(index.read_bytes())
    for at in range(16, len(raw), 80):
        raw[at] ^= 8
    index.write_bytes(raw)
