"""Freeing the segments of a queue that contain only finished items. `test_crashes` interrupts it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from rayqueue.common.format.log.mapped import MappedLog
from rayqueue.errors import StorageError
from rayqueue.server.replication.producer_state import RETAINED_BATCHES
from rayqueue.server.replication.unified_log import load_producers
from rayqueue.server.storage import inspection
from rayqueue.server.storage.finished_segments import find_finished_segments, free_segments
from rayqueue.server.storage.log import Log
from tests.server.storage.unit.harness import NO_LIMIT, FullDisk, expected, fill, open_log, read_all, segment_files

SIZE = 10_000
SEGMENT_BYTES = 25_000  # A segment holds two batches.
BLOCK_BYTES = 4096


def free(log: Log, *ranges: tuple[int, int], producers: tuple[int, ...] = ()) -> None:
    while segments := find_finished_segments(log, ranges, log.end_offset):
        free_segments(log, segments, producers, RETAINED_BATCHES)


def test_only_segments_within_a_finished_range_are_freed(directory: Path) -> None:
    log = open_log(directory, segment_bytes=SEGMENT_BYTES)
    fill(log, 14, size=SIZE)
    free(log, (1, 7), (8, 14))
    kept = expected(0, 2, SIZE) | expected(6, 8, SIZE) | expected(12, 14, SIZE)
    assert read_all(log) == kept and len(segment_files(directory)) == 5
    log.close()
    assert read_all(open_log(directory)) == kept
    assert not [problem for report in inspection.verify(str(directory)) for problem in report.problems]


def test_last_committed_batch_remains(directory: Path) -> None:
    log = open_log(directory, segment_bytes=SEGMENT_BYTES)
    fill(log, 8, size=SIZE)
    assert [segment.base_offset for segment in find_finished_segments(log, [(1, 8)], 6)] == [2]


def test_gaps_are_merged_and_keep_their_leader_epochs(directory: Path) -> None:
    log = open_log(directory, segment_bytes=SEGMENT_BYTES)
    for epoch in range(3):
        fill(log, 41, size=SIZE, epoch=epoch)
        free(log, (1, log.end_offset))
    assert len(segment_files(directory)) == 3
    copy = log.read_for_follower(50, 1 << 20, NO_LIMIT)
    assert (copy.base_offset, copy.next_offset) == (50, 82)
    gaps = next(log.entries_from(2))[["base_offset", "last_offset", "leader_epoch"]].tolist()
    assert gaps == [(2, 40, 0), (41, 81, 1), (82, 121, 2)]


def test_producer_state_can_be_rebuilt_from_the_freed_log(directory: Path) -> None:
    log = open_log(directory, segment_bytes=SEGMENT_BYTES)
    fill(log, 40, size=SIZE, producer=7)
    fill(log, 4, size=SIZE)
    before = load_producers(log, 0).entries
    free(log, (1, 44), producers=(7,))
    assert read_all(log).keys() == {0, 1, 42, 43}
    assert load_producers(log, 0).entries == before


def test_mapped_reader_keeps_its_slice_and_then_sees_the_gap(directory: Path) -> None:
    log = open_log(directory, segment_bytes=SEGMENT_BYTES)
    fill(log, 8, size=SIZE)
    mapped = MappedLog(str(directory), log.generation)
    held = mapped.read(2, 1, 8)
    free(log, (1, 8))
    assert b"record 2 " in held.data.to_pybytes()
    assert mapped.read(3, 1, 8).next_offset == 6


class DiskWithBlocks(FullDisk):
    """A full disk that regains the blocks of the files that are removed or replaced."""

    def remove(self, path: str) -> None:
        if self.room is not None and os.path.exists(path):
            self.room += -(-os.path.getsize(path) // BLOCK_BYTES) * BLOCK_BYTES
        super().remove(path)

    def replace(self, source: str, target: str) -> None:
        self.remove(target)
        super().replace(source, target)


def test_freeing_needs_no_free_space(directory: Path) -> None:
    disk = DiskWithBlocks()
    log = open_log(directory, disk, segment_bytes=SEGMENT_BYTES)
    for producer in range(20):
        fill(log, 1, size=SIZE, producer=producer)
    disk.room = 0
    free(log, (1, 20), producers=tuple(range(20)))
    assert read_all(log).keys() == {0, 1, 18, 19} and disk.room > 16 * SIZE


def test_disk_that_regains_no_space_keeps_the_records(directory: Path) -> None:
    disk = FullDisk()
    log = open_log(directory, disk, segment_bytes=SEGMENT_BYTES)
    fill(log, 8, size=SIZE)
    disk.room = 0
    with pytest.raises(StorageError):
        free(log, (1, 8))
    assert read_all(log) == expected(0, 8, SIZE)
    disk.room = None
    free(log, (1, 8))
    assert read_all(log).keys() == {0, 1, 6, 7}
