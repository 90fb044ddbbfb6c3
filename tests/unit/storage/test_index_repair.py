"""An index that a reader makes again, beside a writer that cuts the log or closes it; and one that is lost."""

from __future__ import annotations

import mmap
import os
from pathlib import Path

import pytest

from rayqueue.config.topic import TopicConfig
from rayqueue.errors import CorruptRecord, StorageError
from rayqueue.protocol.index_entries import ENTRY_SIZE
from rayqueue.protocol.schemas import DEFAULT_SCHEMA
from rayqueue.storage.log import Log
from tests.unit.storage.compaction.harness import compact
from tests.unit.storage.harness import EVERYTHING, FastFiles, config, expected, fill, names, values


def opened(directory: Path, settings: TopicConfig | None = None) -> Log:
    return Log.open(FastFiles(), str(directory), DEFAULT_SCHEMA, settings or config(segment_bytes=4096))


def damage_index(directory: Path, name: str) -> None:
    """That of the batch at offset 20."""
    path = directory / name
    raw = bytearray(path.read_bytes())
    raw[20 * ENTRY_SIZE + 8] ^= 1
    path.write_bytes(raw)


def test_a_reader_that_repairs_an_index_finds_the_segment_cut_meanwhile(tmp_path: Path) -> None:
    """It takes the segment, finds the index damaged, and before it has the lock the segment is cut: with the old
    length it would read beyond the end of the new file (SIGBUS), and lay the old index over the new one."""
    log = opened(tmp_path / "p", settings=config(segment_bytes=100_000))
    fill(log, 150, size=1000)
    segment = log._state.segments[0]
    assert segment.closed
    repair = log._durability.repair_index
    repaired = []

    def later(which: object) -> None:
        log._durability.repair_index = repair  # type: ignore[method-assign]
        log.truncate(4)
        repaired.append(which)
        repair(which)  # type: ignore[arg-type]

    log._durability.repair_index = later  # type: ignore[method-assign,assignment]
    damage_index(tmp_path / "p", names(tmp_path / "p", ".index")[0])
    segment.release()
    with pytest.raises(CorruptRecord):
        log.read(20, 100, EVERYTHING)
    assert repaired == [segment] and segment.removed
    fill(log, 2, epoch=3)
    assert values(log) == expected(0, 4, 1000) + expected(4, 6)
    assert values(opened(tmp_path / "p")) == values(log)


def test_a_reader_makes_no_index_for_a_log_that_is_closed(tmp_path: Path) -> None:
    log = opened(tmp_path / "p")
    fill(log, 10, count=3)
    segment = log._state.segments[0]
    log.close()
    before = {path.name: path.read_bytes() for path in (tmp_path / "p").iterdir()}
    with pytest.raises(StorageError):
        log._durability.repair_index(segment)
    assert {path.name: path.read_bytes() for path in (tmp_path / "p").iterdir()} == before


def without_indexes(directory: Path, lost: slice = slice(-1), **settings: object) -> Log:
    """A log of 21 records that has lost indexes while it was idle: of all closed segments, unless told otherwise."""
    log = opened(directory)
    fill(log, 21)
    log.close()
    log = opened(directory, config(**settings))
    log._state.release()
    for name in names(directory, ".index")[lost]:
        (directory / name).unlink()
    return log


@pytest.mark.parametrize("end", [0, 1])
def test_a_cut_makes_lost_indexes_again(tmp_path: Path, end: int) -> None:
    log = without_indexes(tmp_path)
    assert log.truncate(end) == end and values(log) == expected(0, end)


def test_a_cut_leaves_a_lost_index_of_the_active_segment_to_a_recovery(tmp_path: Path) -> None:
    log = without_indexes(tmp_path, slice(-1, None))
    with pytest.raises(StorageError):
        log.truncate(1)
    assert log.lost_file and values(opened(tmp_path)) == expected(0, 21)


def test_retention_makes_lost_indexes_again(tmp_path: Path) -> None:
    log = without_indexes(tmp_path, retention_ms=1)
    assert log.enforce_retention(2_000, 21) and log.log_start_offset == 21


def test_compaction_makes_lost_indexes_again(tmp_path: Path) -> None:
    log = without_indexes(tmp_path, cleanup_policy="compact")
    assert log.compaction_due(EVERYTHING // 2, 21) is not None
    log._state.release()
    (tmp_path / names(tmp_path, ".index")[0]).unlink()
    done = compact(log, now_ms=EVERYTHING // 2)
    assert done is not None and done.finished and values(log) == expected(0, 21)


def test_a_lost_index_is_made_again_only_as_far_as_its_data_file_goes(tmp_path: Path) -> None:
    log = opened(tmp_path, config(segment_bytes=1 << 16))
    fill(log, 900)
    log.close()
    log = opened(tmp_path, config(retention_ms=1))
    log._state.release()
    first = log._state.segments[0]
    os.truncate(first.path(".arrow"), 2 * mmap.PAGESIZE)
    os.unlink(first.path(".index"))
    assert log.enforce_retention(2_000, 900)


def test_retention_leaves_a_lost_segment_to_a_recovery(tmp_path: Path) -> None:
    log = without_indexes(tmp_path, slice(1), retention_ms=1)
    (tmp_path / names(tmp_path, ".arrow")[0]).unlink()
    with pytest.raises(StorageError):
        log.enforce_retention(2_000, 21)
    assert log.lost_file and opened(tmp_path).hole is not None


def test_a_flush_leaves_a_lost_file_to_a_recovery(tmp_path: Path) -> None:
    log = opened(tmp_path)
    fill(log, 3)
    log._state.release()
    (tmp_path / names(tmp_path, ".index")[-1]).unlink()
    with pytest.raises(StorageError):
        log.flush()
    assert log.lost_file and values(opened(tmp_path)) == expected(0, 3)
