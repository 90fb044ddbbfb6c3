"""A damaged batch is replaced in place, and only by itself."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest

from rayqueue.errors import CorruptRecord, StorageError
from rayqueue.protocol.index_entries import ENTRY_SIZE
from rayqueue.storage.log import Log
from rayqueue.storage.reader import LogSlice
from rayqueue.storage.repair import damaged_entries
from tests.unit.storage.harness import EVERYTHING, BrokenDisk, FastFiles, config, expected, fill, open_log, values


def read(log: Log, offset: int, max_bytes: int = 1) -> LogSlice:
    found = log.read(offset, max_bytes, EVERYTHING)
    assert found is not None
    return found


def second_batch(log: Log) -> tuple[np.void, bytes]:
    fill(log, 20)
    found = read(log, 1)
    return found.entries.copy()[0], found.data.to_pybytes()


def test_whichever_byte_is_damaged_the_file_becomes_what_it_was(tmp_path: Path) -> None:
    log = open_log(tmp_path, segment_bytes=4096)
    entry, copy = second_batch(log)
    path = min(tmp_path.glob("*.arrow"))
    before, mapped = path.read_bytes(), read(log, 0, 4096)
    for at in range(len(copy)):
        FastFiles().overwrite(str(path), int(entry["position"]) + at, bytes([copy[at] ^ 0x20]))
        os.utime(path, (1_000, 1_000))
        assert damaged_entries(mapped) == [entry]
        log.restore(entry, copy)
        assert not damaged_entries(mapped) and path.read_bytes() == before
        assert path.stat().st_mtime == 1_000, "a closed segment keeps its age"


def test_nothing_else_is_taken_for_a_copy(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    entry, copy = second_batch(log)
    for other in (b"", copy[:-8], copy + bytes(8), copy[:-1] + b"!", read(log, 2).data.to_pybytes()):
        with pytest.raises(CorruptRecord):
            log.restore(entry, other)
    assert values(log) == expected(0, 20)


def test_a_copy_that_comes_after_a_cut_leaves_the_new_records_alone(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    entry, copy = second_batch(log)
    log.truncate(1)
    log.restore(entry, copy)
    fill(log, 2, count=3)
    log.restore(entry, copy)
    assert values(log) == expected(0, 7)


def test_a_copy_that_comes_after_retention_brings_nothing_back(tmp_path: Path) -> None:
    log = open_log(tmp_path, segment_bytes=4096)
    entry, copy = second_batch(log)
    log.delete_before(19)
    log.restore(entry, copy)
    assert values(log) == expected(19, 20)


def test_a_disk_that_fails_at_it_takes_the_log_offline(tmp_path: Path) -> None:
    disk = BrokenDisk()
    log = open_log(tmp_path, disk)
    entry, copy = second_batch(log)
    disk.fail_sync = True
    with pytest.raises(StorageError):
        log.restore(entry, copy)


def test_nothing_is_written_once_another_process_may_have_the_log(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    entry, copy = second_batch(log)
    log.close()
    with pytest.raises(StorageError):
        log.restore(entry, copy)


def test_a_file_that_was_cut_under_its_mapping_is_an_error_and_no_signal(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    second_batch(log)
    os.truncate(min(tmp_path.glob("*.arrow")), 0)
    with pytest.raises(CorruptRecord):
        log.read_unmapped(19, 1)


@pytest.mark.parametrize(("policy", "hole"), [("delete", (7, 8)), ("compact", (0, 8))])
def test_a_hole_that_was_noted_is_found_by_the_next_start(tmp_path: Path, policy: str, hole: tuple[int, int]) -> None:
    log = open_log(tmp_path, cleanup_policy=policy)
    fill(log, 20)
    log.note_hole(7)
    again = open_log(tmp_path)
    assert again.is_short and again.hole == hole


@pytest.mark.parametrize("by_retention", [False, True])
@pytest.mark.parametrize("suffix", ["index", "arrow"])
def test_the_writer_puts_no_empty_file_in_the_place_of_a_lost_one(
    tmp_path: Path, suffix: str, by_retention: bool
) -> None:
    log = open_log(tmp_path, segment_bytes=4096)
    fill(log, 21)
    lost = max(tmp_path.glob(f"*.{suffix}"))
    lost.unlink()
    log._state.release()
    log.update_config(config(retention_records=1))
    with pytest.raises(StorageError):
        log.enforce_retention(1_000, 0) if by_retention else fill(log, 1)
    assert log.lost_file and not lost.exists()
    again = open_log(tmp_path)
    assert again.is_short == (suffix == "arrow")
    assert values(again) == expected(0, int(lost.stem) if again.is_short else 21)


def test_a_read_ends_before_a_damaged_entry_and_the_next_one_fails_there(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    fill(log, 20)
    FastFiles().overwrite(str(min(tmp_path.glob("*.index"))), 15 * ENTRY_SIZE + 30, b"!")
    assert read(log, 0, 1 << 20).next_offset == 15
    with pytest.raises(CorruptRecord):
        read(log, 15)


def test_what_stands_before_a_missing_end_is_read(tmp_path: Path) -> None:
    log = open_log(tmp_path, segment_bytes=4096)
    fill(log, 20)
    log.close()
    first, second, *_ = sorted(tmp_path.glob("*.arrow"))
    os.truncate(first, first.stat().st_size - 100)
    log, offset = open_log(tmp_path), 0
    with pytest.raises(CorruptRecord):
        while True:
            offset = read(log, offset, 1 << 20).next_offset
    assert offset == int(second.stem) - 1


def test_a_lost_start_counts_as_deleted_once_somebody_deletes_it(tmp_path: Path) -> None:
    log = open_log(tmp_path, segment_bytes=4096)
    fill(log, 20)
    log.close()
    min(tmp_path.glob("*.arrow")).unlink()
    log = open_log(tmp_path)
    log.forget_hole()
    start = log.log_start_offset
    assert log.deleted_below == 0 < start
    log.delete_before(2)
    assert open_log(tmp_path).deleted_below == 2
    log.delete_before(start)
    assert open_log(tmp_path).deleted_below == start and not log.lacks_records


def test_only_a_log_that_was_emptied_inherits_its_leaders_hole(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    fill(log, 20)
    log.delete_before(5)
    log.inherit_hole(0, 10)
    assert not log.lacks_records
    log.reset(10)
    log.inherit_hole(0, 10)
    assert log.lacks_records and log.deleted_below == 0
