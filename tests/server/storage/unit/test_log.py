"""Appending, reading, flushing, retention and truncation of an open log, including disk errors."""

from __future__ import annotations

import errno
import os
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pyarrow as pa
import pytest
from msgspec.structs import replace

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.batch_header import ENTRY_SIZE, SPARSE_BATCH, BatchLayout, pack_entry, parse_valid_entries
from rayqueue.common.format.log.batches import gap_batch
from rayqueue.common.format.log.segment import Segment
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.common.util.files import AppendFile
from rayqueue.errors import CorruptLog, CorruptRecord, OffsetOutOfRange, StorageError
from rayqueue.server.replication.log_validator import parse_log_batches
from rayqueue.server.storage import log as log_module
from rayqueue.server.storage.log import delete_log, marker_path
from rayqueue.server.storage.retention import find_expired
from rayqueue.testing.faulty_disk import FaultyDisk
from tests.server.storage.unit.harness import (
    NO_LIMIT,
    FastFiles,
    FullDisk,
    batch,
    contents,
    corrupt_record,
    expected,
    fill,
    flip_bit,
    open_log,
    read_all,
    segment_files,
)
from tests.support.batch_sizes import decompressed_size
from tests.support.seeds import seeded_random

# Appending and reading


def test_new_log_creates_only_a_marker_until_the_first_append(broker: Path, directory: Path) -> None:
    log = open_log(directory)
    assert (log.start_offset, log.end_offset, log.flush(), log.read(0, 1, NO_LIMIT)) == (0, 0, 0, None)
    log.close()
    assert [path.suffix for path in broker.glob("*/*")] == [".unwritten"]


def test_segments_are_plain_arrow_streams_within_the_size_limit(directory: Path) -> None:
    log = open_log(directory, segment_bytes=4096)
    fill(log, 30, 2)
    paths = segment_files(directory)
    assert log.rolled and log.segment_count == len(paths) > 3
    assert log.size_bytes == sum(path.stat().st_size for path in paths)
    assert max(path.stat().st_size for path in paths) <= 4096
    table = pa.concat_tables(pa.ipc.open_stream(path.read_bytes()).read_all() for path in paths)
    assert table["value"].to_pylist() == [value for _, value in expected(0, 60).values()]


def test_append_does_not_copy_the_earlier_index_entries_for_each_batch(directory: Path, monkeypatch) -> None:
    copied = []

    class Entry(bytes):
        def __radd__(self, earlier: object) -> bytes:
            if isinstance(earlier, bytes):
                copied.append(len(earlier) // ENTRY_SIZE)
            return NotImplemented

    monkeypatch.setattr(log_module, "pack_entry", lambda *fields: Entry(pack_entry(*fields)))
    log = open_log(directory)
    for first in (0, 50):  # The first append creates a segment, and the second one continues it.
        log.append([batch(offset) for offset in range(first, first + 50)], 1000)
    assert sum(copied) <= 100 and read_all(log) == expected(0, 100)


def test_slice_is_appended_unchanged_only_if_it_continues_the_active_segment(directory: Path) -> None:
    log = open_log(directory, segment_ms=5000)
    fill(log, 1)
    first, last = batch(1), batch(2)
    data = b"".join((first.metadata, first.body, last.metadata, last.body))
    length = len(data) // 2

    def entries(shift: int = 0, padding: int = 0, **changes: int) -> bytes:
        position = log.size_bytes + shift
        changed = pack_entry(replace(last.header, **changes), position + length, length + padding, len(last.metadata))
        return pack_entry(first.header, position, length, len(first.metadata)) + changed

    for field in ("base_offset", "last_offset", "leader_epoch", "schema_version"):
        assert not log.append_unchanged(entries(**{field: 1}), data, 1000), field
    assert not log.append_unchanged(entries(attributes=SPARSE_BATCH), data, 1000)
    assert not log.append_unchanged(entries(shift=8), bytes(8) + data, 1000)
    assert not log.append_unchanged(entries(padding=4), data + bytes(4), 1000)
    assert not log.append_unchanged(entries()[:-4] + bytes(4), data, 1000)
    assert not log.append_unchanged(entries(), data[:-8], 1000)
    assert not log.append_unchanged(entries(), data, 6000)
    log.max_segment_bytes = log.size_bytes + len(data) - 1
    assert not log.append_unchanged(entries(), data, 1000)

    log.max_segment_bytes += 1
    assert log.append_unchanged(entries(), data, 1000)
    assert read_all(log) == expected(0, 3)


def test_files_are_private(broker: Path, directory: Path) -> None:
    umask = os.umask(0)
    try:
        log = open_log(directory)
        fill(log, 1)
        log.write_snapshot(1, b"state")
        log.close()
    finally:
        os.umask(umask)
    assert {(path.is_dir(), stat.S_IMODE(path.stat().st_mode)) for path in broker.rglob("*")} == {
        (True, 0o700),
        (False, 0o600),
    }


def test_append_returns_the_index_entries_of_a_single_segment(directory: Path) -> None:
    log = open_log(directory, segment_bytes=4096)
    assert log.append([batch(0), batch(1)], 0) == log.read(0, NO_LIMIT, NO_LIMIT).entries
    assert log.append([batch(offset) for offset in range(2, 20)], 0) == b""
    assert read_all(log) == expected(0, 20)


def test_append_of_more_batches_than_one_system_call_accepts(directory: Path) -> None:
    log = open_log(directory)
    log.append([batch(offset) for offset in range(1100)], 0)
    assert read_all(log) == expected(0, 1100)


def test_append_rejects_batches_that_do_not_continue_the_log(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 1)
    for batches in ([batch(0)], [batch(2)], [batch(1), batch(3)]):
        with pytest.raises(OffsetOutOfRange):
            log.append(batches, 0)
    assert read_all(log) == expected(0, 1)


@pytest.mark.slow
def test_read_returns_whole_batches_within_the_limits(directory: Path) -> None:
    log, rng, batches = open_log(directory), seeded_random(1), []
    for _ in range(700):
        batches.append(batch(log.end_offset, rng.randint(1, 5)))
        log.append(batches[-1:], 0)
        if rng.random() < 0.02:
            log.write_index()
    for _ in range(500):
        offset, max_bytes = rng.randrange(log.end_offset), rng.choice([0, 3000, 100_000])
        limit = rng.choice([NO_LIMIT, offset + rng.randrange(20)])
        wanted, size = [], 0
        for one in (one for one in batches if offset <= one.header.last_offset < limit):
            if wanted and size + decompressed_size(one) > max_bytes:
                break
            wanted.append(one.header)
            size += decompressed_size(one)
        found = log.read(offset, max_bytes, limit)
        assert wanted == ([one.header for one in parse_log_batches(found.entries, found.data)] if found else [])
        if found:
            assert (found.base_offset, found.next_offset) == (wanted[0].base_offset, wanted[-1].last_offset + 1)
            assert found.decompressed_size == size


def test_read_limit_counts_decompressed_bytes(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 10, size=100_000, codec="zstd")
    found = log.read(0, 350_000, NO_LIMIT)
    assert log.size_bytes < 20_000
    assert found.next_offset == 3 and 300_000 < found.decompressed_size <= 350_000
    assert len(parse_log_batches(found.entries, found.data)) == 3


def test_read_outside_the_log_raises(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 5)
    log.delete_before(2)
    assert log.read(5, 1, NO_LIMIT) is None
    for offset in (-1, 1, 6):
        with pytest.raises(OffsetOutOfRange):
            log.read(offset, 1, NO_LIMIT)


def test_follower_read_starts_a_gap_batch_at_the_requested_offset(directory: Path) -> None:
    log = open_log(directory)
    log.append(
        [
            gap_batch(UNTYPED_SCHEMA.stored(SPARSE_BATCH), BatchLayout(0, SPARSE_BATCH), 0, 9, 3, 1000),
            batch(10, 5, epoch=3),
        ],
        0,
    )
    found = log.read_for_follower(4, NO_LIMIT, NO_LIMIT)
    (gap,) = parse_log_batches(found.entries, found.data)
    assert (gap.header.base_offset, gap.header.last_offset, gap.header.leader_epoch) == (4, 9, 3)
    assert log.read_for_follower(12, NO_LIMIT, NO_LIMIT).base_offset == 10


def test_entries_from_starts_at_the_batch_that_contains_the_offset(directory: Path) -> None:
    log = open_log(directory, segment_bytes=4096)
    fill(log, 20, 3)
    bases = [base for entries in log.entries_from(31) for base in entries["base_offset"].tolist()]
    assert bases == list(range(30, 60, 3))


def test_timestamp_lookup_finds_the_first_record_among_unordered_timestamps(directory: Path) -> None:
    log, rng, timestamps = open_log(directory, segment_bytes=4096), seeded_random(2), []
    for _ in range(40):
        first = rng.randrange(1000)
        fill(log, 1, 3, timestamp=first)
        timestamps += [first, first + 1, first + 2]
    log.delete_before(7)
    for timestamp in range(0, 1010, 7):
        matches = [
            (offset, found) for offset, found in enumerate(timestamps) if found >= timestamp and 7 <= offset < 90
        ]
        assert log.offset_for_timestamp(timestamp, 91) == (matches[0] if matches else None)


@pytest.mark.parametrize("sampled", [False, True])
def test_measure_splits_a_range_into_equal_parts(directory: Path, sampled: bool, monkeypatch) -> None:
    if sampled:
        monkeypatch.setattr(log_module, "_MEASURE_MAX_ENTRIES", 50)
    log = open_log(directory, segment_bytes=100_000)
    fill(log, 400, 2)
    with mock.patch.object(Segment, "entries", autospec=True, side_effect=Segment.entries) as reads:
        offsets, records, sizes = log.measure(3, 795, 8)
    assert reads.call_count <= 4 * len(log.segments), "Adjacent samples must share a read."
    assert (offsets[0], offsets[-1], len(offsets)) == (3, 795, 9)
    assert records == [offset - 3 for offset in offsets] and not any(offset % 2 for offset in offsets[1:-1])
    stored = [entries["length"][(entries["base_offset"] < 795)].sum() for entries in log.entries_from(3)]
    assert sizes[-1] == sum(stored)
    assert all(abs(size - sizes[-1] * part / 8) < sizes[-1] / 25 for part, size in enumerate(sizes))
    assert log.measure(5, 5, 8) == ([5], [0], [0])


@pytest.mark.slow
def test_reads_are_correct_while_the_log_is_written_truncated_and_deleted(directory: Path) -> None:
    log, done = open_log(directory, segment_bytes=4096), threading.Event()
    fill(log, 20)

    def read_until_done(seed: int) -> int:
        rng, reads = seeded_random(seed), 0
        while not done.is_set():
            offset = log.end_offset - rng.randrange(30)
            try:
                found = log.read(offset, 2000, NO_LIMIT)
            except OffsetOutOfRange:
                continue
            if found is not None:
                assert parse_log_batches(found.entries, found.data)[0].header.base_offset == offset
                reads += 1
        return reads

    with ThreadPoolExecutor(3) as pool:
        readers = [pool.submit(read_until_done, seed) for seed in range(2)]
        try:
            for step in range(40):
                deletion = pool.submit(log.delete_before, log.end_offset - step % 20)
                fill(log, 25, size=20 + step)
                deletion.result()
                log.truncate(log.end_offset - 3)
        finally:
            done.set()
        assert all(reader.result() for reader in readers)


# Corruption


def test_verify_reports_only_the_corrupt_batch(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 3, 2)
    corrupt_record(directory, 3)
    log.verify(1)
    log.verify(4)
    with pytest.raises(CorruptRecord) as raised:
        log.verify(3)
    assert raised.value.offset == 2


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: os.truncate(path, 100)])
def test_missing_or_short_data_file_raises_corrupt_record(directory: Path, damage) -> None:
    log = open_log(directory, segment_bytes=4096)
    fill(log, 20)
    path = segment_files(directory)[1]
    damage(path)
    with pytest.raises(CorruptRecord) as raised:
        read_all(log)
    assert raised.value.offset == int(path.stem) and not log.failed


@pytest.mark.parametrize("segment", [0, -1])
@pytest.mark.parametrize("damage", [Path.unlink, lambda path: os.truncate(path, 90), lambda path: flip_bit(path, 90)])
def test_corrupt_index_is_rebuilt_on_read(directory: Path, segment: int, damage) -> None:
    log = open_log(directory, segment_bytes=4096)
    log.append([batch(offset) for offset in range(18)], 0)
    log.write_index()
    before = contents(directory)
    damage(segment_files(directory)[segment].with_suffix(".index"))
    assert read_all(log) == expected(0, 18)
    assert contents(directory) == before
    fill(log, 2)
    assert read_all(log) == expected(0, 20)


def test_corrupt_offset_persists_until_the_start_offset_passes_it(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 10)
    log.mark_corrupt(5)
    log.mark_corrupt(2)
    log.abort()
    log = open_log(directory)
    log.delete_before(5)
    assert log.corrupt_offset == 5
    log.delete_before(6)
    log.abort()
    assert log.corrupt_offset is None and open_log(directory).corrupt_offset is None


# Disk errors


class BrokenSync(FastFiles):
    def __init__(self) -> None:
        self.error, self.synced = 0, []

    def sync(self, file: AppendFile) -> None:
        self.synced.append(file.path)
        if error := self.error:
            self.error = 0
            raise OSError(error, os.strerror(error))


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_failed_fsync_is_never_retried(directory: Path, error: int) -> None:
    files = BrokenSync()
    log = open_log(directory, files)
    fill(log, 3)
    files.error = error
    for operation in (log.flush, log.flush, lambda: fill(log, 1), lambda: log.read(0, 1, 3), lambda: log.truncate(0)):
        with pytest.raises(StorageError):
            operation()
    log.close()
    assert log.failed and log.flushed_offset == 0 and len(files.synced) == 1


def test_log_remains_suspect_and_is_fully_verified_after_a_failed_fsync(directory: Path) -> None:
    files = BrokenSync()
    log = open_log(directory, files)
    fill(log, 3)
    log.flush()
    fill(log, 1)
    files.error = errno.EIO
    with pytest.raises(StorageError):
        log.flush()
    log.mark_corrupt(-1)
    corrupt_record(directory, 0)
    with pytest.raises(CorruptLog):
        open_log(directory)
    corrupt_record(directory, 0)  # This restores the bit.
    assert open_log(directory).corrupt_offset == 3


def test_flush_of_an_unchanged_log_does_no_fsync(directory: Path) -> None:
    files = BrokenSync()
    log = open_log(directory, files)
    fill(log, 1)
    log.flush()
    fill(log, 1)
    files.synced.clear()
    assert log.flush() == log.flush() == 2
    assert files.synced == [str(segment_files(directory)[0])]


@pytest.mark.parametrize("existing", [0, 3])
def test_append_on_a_full_disk_writes_all_batches_or_none(broker: Path, directory: Path, existing: int) -> None:
    files = FullDisk()
    log = open_log(directory, files, segment_bytes=4096)
    fill(log, existing)
    before, batches = contents(broker), [batch(offset) for offset in range(existing, 14)]
    for room in range(0, 20_000, 61):
        files.room = room
        try:
            log.append(batches, 1000)
            break
        except StorageError:
            assert not log.failed and log.end_offset == existing and contents(broker) == before
    assert room > 5000
    log.write_index()
    assert log.flush() == 14 and read_all(log) == expected(0, 14)
    files.room = None
    log.close()
    assert read_all(open_log(directory)) == expected(0, 14)


def test_retention_and_truncation_work_on_a_full_disk(directory: Path) -> None:
    files = FullDisk()
    log = open_log(directory, files, segment_bytes=4096)
    fill(log, 30)
    count, files.room = log.segment_count, 0
    log.delete_before(15)
    assert len(segment_files(directory)) < count
    log.truncate(27)
    log.abort()
    assert read_all(open_log(directory)) == expected(15, 27)


def test_lack_of_file_descriptors_does_not_fail_the_log(directory: Path) -> None:
    class NoDescriptors(FastFiles):
        exhausted = False

        def open_append(self, path: str, create: bool = True) -> AppendFile:
            if self.exhausted:
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            return super().open_append(path, create)

    files = NoDescriptors()
    log = open_log(directory, files)
    fill(log, 2)
    log.roll_if_due(1000)
    log.roll_if_due(1000)  # The log was idle, so this closes its files.
    files.exhausted = True
    for operation in (lambda: fill(log, 1), log.flush, lambda: log.truncate(1)):
        with pytest.raises(StorageError):
            operation()
    files.exhausted = False
    fill(log, 1)
    assert log.flush() == 3 and read_all(log) == expected(0, 3)


def test_append_and_read_do_not_wait_for_an_fsync(directory: Path) -> None:
    started, release = threading.Event(), threading.Event()

    class SlowSync(FastFiles):
        def sync(self, file: AppendFile) -> None:
            started.set()
            assert release.wait(30)

    log = open_log(directory, SlowSync(), segment_bytes=4096)
    fill(log, 2)
    with ThreadPoolExecutor(1) as pool:
        flush = pool.submit(log.flush)
        assert started.wait(30)
        fill(log, 10)
        log.roll_if_due(1 << 50)
        assert read_all(log) == expected(0, 12)
        release.set()
        assert flush.result() == 2


def test_rolling_and_reopening_segments_do_not_wait_for_a_disk_whose_fsync_hangs(directory: Path) -> None:
    disk, size = FaultyDisk(), 200_000
    log = open_log(directory, disk, segment_bytes=3 * size)

    def run_event_loop() -> None:
        fill(log, 5, size=size)
        log.roll_if_due(1000)
        log.roll_if_due(1000)  # The log was idle, so this closes its files.
        fill(log, 1, size=size)
        log.roll_if_due(NO_LIMIT)

    with ThreadPoolExecutor(1) as pool, disk.hanging(only_fsync=True):
        pool.submit(run_event_loop).result(30)
    assert log.segment_count == 3 and read_all(log) == expected(0, 6, size)
    log.close()
    assert read_all(open_log(directory)) == expected(0, 6, size)


# Retention


def test_time_retention_deletes_expired_segments_below_the_high_watermark(directory: Path) -> None:
    log = open_log(directory, segment_ms=10, retention_ms=100)
    for time in (0, 10, 20):
        fill(log, 2, now_ms=time, timestamp=time)
    assert [find_expired(log, now, 6).offset for now in (100, 101, 111, 121)] == [0, 2, 4, 6]
    assert find_expired(log, 121, 5) == (4, ["retention.ms=100"])
    log.delete_before(6)
    assert not segment_files(directory)
    fill(log, 1)
    log.close()
    assert read_all(open_log(directory)) == expected(6, 7)


@pytest.mark.parametrize("setting", [{"retention_records": 40}, {"retention_bytes": 30_000}])
def test_size_retention_keeps_at_least_the_limit(directory: Path, setting: dict[str, int]) -> None:
    log = open_log(directory, retention_ms=-1, **setting)
    for _ in range(200):
        fill(log, 1)
        log.roll_if_due(1000)
        log.delete_before(find_expired(log, 1000, log.end_offset).offset)
    ((name, limit),) = setting.items()
    assert limit <= (log.size_bytes if name == "retention_bytes" else log.end_offset - log.start_offset) <= limit * 1.3


@pytest.mark.parametrize("name", ["retention.ms", "retention.records", "retention.bytes"])
def test_retention_by_batch_deletes_within_the_active_segment(directory: Path, name: str) -> None:
    stored = batch(0)
    limit = {"retention.ms": 35, "retention.records": 3, "retention.bytes": 3 * len(stored.metadata + stored.body)}[
        name
    ]
    log = open_log(directory, **{"retention.ms": -1, name: limit})
    for time in range(0, 100, 10):
        fill(log, 1, timestamp=time)
    assert find_expired(log, 100, 10) == (0, [])
    assert find_expired(log, 100, 5, by_batch=True).offset == 5
    log.delete_before(2)
    assert find_expired(log, 100, 10, by_batch=True) == (7, [f"{name}={limit}"])


def test_trimming_frees_the_deleted_batches_of_the_active_segment(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 10, count=2)
    log.delete_before(13)
    size = log.size_bytes
    assert log.trim_first_segment(max_bytes=100) == 0
    assert log.trim_first_segment(max_bytes=size) == size - log.size_bytes > size // 2
    assert [int(path.stem) for path in segment_files(directory)] == [12]
    assert log.trim_first_segment(max_bytes=size) == 0
    fill(log, 1)
    log.close()
    assert read_all(open_log(directory)) == expected(13, 21)


def test_trimming_keeps_a_corrupt_segment(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 10)
    log.delete_before(5)
    corrupt_record(directory, 7)
    before = contents(directory)
    with pytest.raises(CorruptRecord) as raised:
        log.trim_first_segment(1 << 20)
    assert raised.value.offset == 7 and contents(directory) == before


def test_compacted_topic_has_no_retention(directory: Path) -> None:
    log = open_log(directory, cleanup_policy="compact", retention_ms=1)
    fill(log, 1)
    assert find_expired(log, 1 << 50, 1).offset == 0


def test_unreadable_segment_still_expires(directory: Path) -> None:
    log = open_log(directory, segment_ms=10, retention_ms=100)
    for time in (0, 10):
        fill(log, 1, now_ms=time, timestamp=time + 5)
    for path in directory.glob(f"{0:020d}.*"):
        path.unlink()
    assert find_expired(log, 112, 2).offset == 1


MINUTE_MS = 60_000
TIERED = {"remote_storage_enable": True, "retention_ms": -1}


@pytest.mark.parametrize(
    ("settings", "age_ms"),
    [
        ({"retention_ms": MINUTE_MS}, 15_000),
        ({"retention_ms": 0}, 5_000),
        ({"retention_ms": MINUTE_MS, "cleanup_policy": "compact,delete"}, 15_000),
        ({**TIERED, "local_retention_ms": MINUTE_MS}, 15_000),
        # Retention by age does not apply to these.
        ({"retention_ms": -1}, 10 * MINUTE_MS),
        ({"retention_ms": MINUTE_MS, "cleanup_policy": "compact"}, 10 * MINUTE_MS),
        ({"retention_ms": MINUTE_MS, "queue_enable": True}, 10 * MINUTE_MS),
    ],
)
@pytest.mark.parametrize("timestamp", [0, 1 << 42], ids=["old records", "future records"])
def test_segment_closes_at_a_quarter_of_the_retention(directory: Path, settings, age_ms: int, timestamp: int) -> None:
    first_append_ms = 100 * MINUTE_MS
    log = open_log(directory, segment_ms=10 * MINUTE_MS, **settings)
    fill(log, 1, now_ms=first_append_ms, timestamp=timestamp)
    fill(log, 1, now_ms=first_append_ms + 4_000, timestamp=timestamp)
    log.close()
    log = open_log(directory, segment_ms=10 * MINUTE_MS, **settings)
    log.roll_if_due(first_append_ms + age_ms - 1)
    assert log.active_segment is not None
    log.roll_if_due(first_append_ms + age_ms)
    assert log.active_segment is None


def test_segment_closes_after_the_clock_was_set_back(directory: Path) -> None:
    log = open_log(directory, retention_ms=MINUTE_MS)
    fill(log, 1, now_ms=100 * MINUTE_MS)
    log.roll_if_due(100 * MINUTE_MS - 1_000)
    assert log.active_segment is not None
    log.roll_if_due(MINUTE_MS)
    assert log.active_segment is None


def test_shortened_retention_closes_the_active_segment(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 1, now_ms=1000)
    log.roll_if_due(MINUTE_MS)
    assert log.active_segment is not None
    log.config = TopicConfig.parse({"retention.ms": MINUTE_MS})
    log.roll_if_due(MINUTE_MS)
    assert log.active_segment is None


def test_segment_age_survives_a_restart(directory: Path) -> None:
    log = open_log(directory, segment_ms=100)
    fill(log, 1, now_ms=1000)
    log.close()
    log = open_log(directory, segment_ms=100)
    log.roll_if_due(1099)
    assert not log.rolled
    log.roll_if_due(1100)
    assert log.rolled


def test_deletion_keeps_the_epoch_of_the_last_deleted_record(directory: Path) -> None:
    log = open_log(directory)
    for epoch in (1, 4, 6):
        fill(log, 2, epoch=epoch)
    log.delete_before(3)
    assert log.leader_epochs == [(4, 2), (6, 4)]
    log.delete_before(6)
    log.close()
    assert open_log(directory).leader_epochs == [(6, 5)]
    with pytest.raises(OffsetOutOfRange):
        open_log(directory).delete_before(7)


def test_snapshots_keep_the_newest_two_and_the_one_at_the_start_offset(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 10)
    log.write_snapshot(2, b"start", durable=True)
    log.delete_before(2)
    for offset in (4, 6, 8):
        log.write_snapshot(offset, b"%d" % offset)
    snapshots = sorted(directory.glob("*.snapshot"))
    assert [int(path.stem) for path in snapshots] == [2, 6, 8]
    flip_bit(snapshots[-1], 4)
    assert log.latest_snapshot() == (6, b"6")
    log.truncate(5)
    assert log.latest_snapshot() == (2, b"start")


# Truncation


@pytest.mark.parametrize("offset", range(0, 41, 3))
def test_truncate_removes_whole_batches_from_the_offset(directory: Path, offset: int) -> None:
    log = open_log(directory, segment_bytes=4096)
    for epoch in range(20):
        fill(log, 1, 2, epoch=epoch)
    log.high_watermark, end = 40, offset - offset % 2
    assert log.truncate(offset) == log.end_offset == log.high_watermark == end
    assert log.generation == 1 and log.leader_epochs == [(epoch, 2 * epoch) for epoch in range(end // 2)]
    assert sum(pa.ipc.open_stream(path.read_bytes()).read_all().num_rows for path in segment_files(directory)) == end
    fill(log, 2, size=33, epoch=30)
    log.abort()
    assert read_all(open_log(directory)) == expected(0, end) | expected(end, end + 2, 33)


def test_truncate_neither_rewrites_nor_shortens_the_segment(directory: Path) -> None:
    files = FullDisk()
    log = open_log(directory, files)
    fill(log, 200, size=5000)
    (path,) = segment_files(directory)
    before, files.room = path.stat(), 1000
    log.truncate(199)
    assert (path.stat().st_ino, path.stat().st_size) == (before.st_ino, before.st_size)
    assert read_all(log) == expected(0, 199, 5000)


@pytest.mark.parametrize("start", [2, 7, 100])
def test_reset_forgets_everything_except_the_tombstone_horizon(directory: Path, start: int) -> None:
    log = open_log(directory)
    fill(log, 10, epoch=3)
    log.write_snapshot(5, b"state", durable=True)
    log.delete_before(5)
    log.reset(start, tombstone_horizon=60)
    log.reset(start, tombstone_horizon=50)
    log.reset(start)
    log.abort()
    log = open_log(directory)
    assert (log.start_offset, log.end_offset, log.tombstone_horizon) == (start, start, 50)
    assert log.leader_epochs == [] and log.latest_snapshot() is None and not segment_files(directory)
    assert parse_valid_entries(log.append([batch(start)], 0))[0].base_offset == start


# Deletion


def test_delete_log_removes_the_marker(broker: Path, directory: Path) -> None:
    fill(open_log(directory), 1)
    for _ in range(2):
        delete_log(FastFiles(), str(directory), marker_path(str(directory)))
        assert not contents(broker) and not list(directory.parent.iterdir())
