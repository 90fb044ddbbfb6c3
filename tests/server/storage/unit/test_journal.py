"""The journal's file, and the replay of a log."""

from __future__ import annotations

import errno
import random
from pathlib import Path

import pytest

from rayqueue.common.format.log.checkpoint import JournalKey
from rayqueue.errors import CorruptLog
from rayqueue.server.storage.finished_segments import free_segments
from rayqueue.server.storage.journal_file import ENTRY_HEADER, HEADER_BYTES, JournalFile, read_journal
from rayqueue.server.storage.journal_replay import JournalReplay, remove_unnamed_journals
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.quarantine import Quarantines
from tests.server.storage.unit.harness import (
    FastFiles,
    batch,
    batch_of,
    clean,
    compacted_log,
    contents,
    expected,
    fill,
    flip_bit,
    open_log,
    read_all,
    segment_files,
)

LAP_BYTES = 4096
SECTOR_BYTES = 64


def new_journal(broker: Path, files=None, lap_bytes: int = 1 << 16) -> JournalFile:
    journal = JournalFile(files or FastFiles(), str(broker / "journals" / "0-test-0"), lap_bytes)
    journal.create()
    return journal


def entry(next_offset: int, data: bytes) -> bytes:
    return ENTRY_HEADER.pack(0, next_offset, 0, 0, len(data)) + data


def read_offsets(path: str | Path) -> tuple[list[int], str]:
    content = read_journal(FastFiles(), str(path))
    return [one.next_offset for one in content.entries.get(0, [])], content.damage


@pytest.mark.parametrize("seed", range(5))
def test_torn_frame_loses_no_needed_entry_and_is_no_damage(broker, seed):
    rng, needed, previous_lap, durable = random.Random(seed), [], [], [b""]

    class TearingFiles(FastFiles):
        def sync(self, file):
            current = Path(file.path).read_bytes()
            if durable[0]:
                old = durable[0].ljust(len(current), b"\0")
                sectors = range(0, len(current), SECTOR_BYTES)
                torn = b"".join(rng.choice((old, current))[at : at + SECTOR_BYTES] for at in sectors)
                (broker / "torn").write_bytes(torn[: rng.randint(len(durable[0]), len(current))])
                offsets, damage = read_offsets(broker / "torn")
                assert not damage and set(needed) <= set(offsets) and offsets == sorted(offsets)
            durable[0] = current

    journal = new_journal(broker, TearingFiles(), LAP_BYTES)
    for offset in range(150):
        data = entry(offset, rng.randbytes(rng.randrange(900)))
        if not journal.has_room(len(data)) or rng.random() < 0.1:
            journal.release_previous_lap()
            needed[:] = [one for one in needed if one not in previous_lap]
        lap = journal.lap
        journal.write(data)
        previous_lap = needed.copy() if journal.lap != lap else previous_lap
        needed.append(offset)
    assert journal.lap > 10 and len(durable[0]) <= HEADER_BYTES + 2 * LAP_BYTES


def test_earlier_lap_is_not_read(broker):
    journal = new_journal(broker, lap_bytes=LAP_BYTES)
    for offset in range(9):  # A lap has room for four entries.
        journal.write(entry(offset, bytes(800)))
        journal.release_previous_lap()
    assert read_offsets(journal.path) == ([4, 5, 6, 7, 8], "")
    assert journal.fill == pytest.approx(0.11, abs=0.01)


def test_journal_is_full_until_the_previous_lap_is_released(broker):
    journal = new_journal(broker, lap_bytes=LAP_BYTES)
    while journal.has_room(100):
        journal.write(entry(1, bytes(100 - ENTRY_HEADER.size)))
    assert journal.lap == 1 and journal.fill > 0.9
    journal.release_previous_lap()
    assert journal.has_room(100)


def test_record_that_contains_another_journal_adds_no_entry(broker):
    other = new_journal(broker / "other", lap_bytes=LAP_BYTES)
    for offset in range(5):
        other.write(entry(offset, b"forged"))
    journal = new_journal(broker)
    journal.write(entry(7, Path(other.path).read_bytes()))
    flip_bit(Path(journal.path), HEADER_BYTES + 100)  # The search for frames continues within the record.
    assert read_offsets(journal.path) == ([], "")


class JournaledLog:
    """A log with one flushed record, whose later appends go to a journal."""

    def __init__(self, broker: Path, log: Log) -> None:
        self.log, self.directory, self.journal = log, Path(log.directory), new_journal(broker)
        fill(log, 1)
        self.join(0)

    def join(self, number: int) -> None:
        self.log.journal_key = JournalKey("0-test-0", number)
        self.log.flush()

    def append(self, count: int, make=batch) -> None:
        log = self.log
        for _ in range(count):
            added = make(log.end_offset)
            log.append([added], 1000)
            data, segment = b"".join((added.metadata, added.body)), log.active_segment
            fields = log.journal_key.number, log.end_offset, segment.base_offset, segment.size - len(data), len(data)
            self.journal.write(ENTRY_HEADER.pack(*fields) + data)

    def lose_power(self) -> None:
        self.log.abort()
        for segment in self.log.segments:
            if segment.synced_size < segment.size:
                with open(segment.data_path, "r+b") as file:
                    file.truncate(segment.synced_size)


@pytest.fixture
def journaled(broker, directory) -> JournaledLog:
    return JournaledLog(broker, open_log(directory))


def test_replay_restores_the_records_and_can_be_repeated(journaled, directory):
    journaled.append(5)
    journaled.lose_power()
    assert JournalReplay(FastFiles()).replay(str(directory)) == ""
    restored = contents(directory)
    assert JournalReplay(FastFiles()).replay(str(directory)) == "" and contents(directory) == restored
    assert read_all(open_log(directory, unclean=True)) == expected(0, 6)


def test_replay_keeps_the_records_after_the_last_entry(journaled, directory):
    journaled.append(2)
    fill(journaled.log, 3)
    journaled.log.abort()
    assert read_all(open_log(directory, unclean=True)) == expected(0, 6)


def test_entries_after_a_lost_append_are_cut_off_for_good(journaled, directory):
    journaled.append(2)
    fill(journaled.log, 1)  # This append is too large for the journal, and its flush has not run.
    journaled.append(2)
    journaled.lose_power()
    for _ in range(2):
        log = open_log(directory, unclean=True)
        assert read_all(log) == expected(0, 3)
        log.abort()


def test_truncation_keeps_the_earlier_entries_and_voids_the_later_ones(journaled, directory):
    journaled.append(5)
    journaled.log.truncate(3)
    journaled.lose_power()
    assert read_all(open_log(directory, unclean=True)) == expected(0, 3)


def test_replay_does_not_write_to_a_compacted_segment(broker, directory):
    journaled = JournaledLog(broker, compacted_log(directory))
    journaled.append(5, lambda offset: batch_of(offset, [(b"key", b"%d" % offset)]))
    journaled.log.roll()
    assert clean(journaled.log)
    journaled.lose_power()
    assert read_all(open_log(directory, unclean=True)) == expected(0, 1) | {5: (b"key", b"5")}


def test_replay_does_not_write_to_a_freed_segment(journaled, directory):
    journaled.append(5)
    log = journaled.log
    log.flush()  # This writes no checkpoint.
    log.roll()
    free_segments(log, log.segments, frozenset(), 0)
    freed = segment_files(directory)[0].read_bytes()
    journaled.lose_power()
    assert read_all(open_log(directory, unclean=True)) == {}
    assert segment_files(directory)[0].read_bytes() == freed


def test_entries_follow_a_log_into_its_quarantine(journaled, directory):
    journaled.append(5)
    journaled.lose_power()
    quarantines = Quarantines(FastFiles(), str(directory.parent))
    quarantines.add_log(str(directory))
    log = open_log(directory, unclean=True)
    assert read_all(log) == {}
    quarantines.resolve(quarantines.pending(str(directory)), log, loss_epoch=3)
    (kept,) = quarantines.all
    assert b"record 5 " in segment_files(Path(kept.path))[0].read_bytes()


DAMAGE = {
    "missing": Path.unlink,
    "zeroed": lambda path: path.write_bytes(bytes(path.stat().st_size)),
    "header": lambda path: flip_bit(path, 10),
    "frame": lambda path: flip_bit(path, path.read_bytes().index(b"record 2 ")),
    "shortened": lambda path: path.write_bytes(path.read_bytes()[: path.read_bytes().index(b"record 1 ")]),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_journal_matters_only_after_an_unclean_shutdown(journaled, directory, damage):
    journaled.append(5)
    journaled.log.abort()
    DAMAGE[damage](Path(journaled.journal.path))
    for _ in range(2):
        with pytest.raises(CorruptLog):
            open_log(directory, unclean=True)
    open_log(directory, unclean=False).abort()
    assert read_all(open_log(directory, unclean=True)) == expected(0, 6)


def test_unreadable_journal_counts_as_damaged(journaled, directory):
    class BadSector(FastFiles):
        def read(self, path, position=0, length=-1):
            if path == journaled.journal.path:
                raise OSError(errno.EIO, "Input/output error")
            return super().read(path, position, length)

    journaled.append(5)
    journaled.log.abort()
    with pytest.raises(CorruptLog):
        open_log(directory, BadSector(), unclean=True)
    assert read_all(open_log(directory, BadSector())) == expected(0, 6)


def test_failed_fsync_of_a_replay_is_not_an_error_to_retry(journaled, directory):
    class FailingSync(FastFiles):
        def sync(self, file):
            raise OSError(errno.EIO, "Input/output error")

    journaled.log.abort()
    with pytest.raises(CorruptLog):
        open_log(directory, FailingSync())


def test_journal_is_removed_only_when_no_directory_names_it(journaled, broker, directory):
    def exists_after_removal() -> bool:
        remove_unnamed_journals(FastFiles(), str(broker), ["0-test-0"])
        return Path(journaled.journal.path).exists()

    journaled.lose_power()
    (directory.parent / ".DS_Store").touch()
    assert exists_after_removal()
    flip_bit(directory / "checkpoint", 5)
    assert exists_after_removal()
    flip_bit(directory / "checkpoint", 5)
    quarantines = Quarantines(FastFiles(), str(directory.parent))
    quarantines.add_log(str(directory))
    assert exists_after_removal()
    quarantines.resolve(quarantines.pending(str(directory)), None, loss_epoch=3)
    assert not exists_after_removal()
