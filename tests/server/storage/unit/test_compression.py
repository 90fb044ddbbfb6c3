"""The compression of closed segments, and every other operation of a log on compressed segments."""

from __future__ import annotations

import errno
import os
import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pyarrow as pa
import pytest

from rayqueue.common.format import ipc
from rayqueue.common.format.log import seekable
from rayqueue.common.format.log.mapped import MappedLog
from rayqueue.common.format.log.seekable import FRAME_BYTES
from rayqueue.common.format.log.segment_file import SegmentFile
from rayqueue.errors import CorruptLog, CorruptRecord, StorageError
from rayqueue.server.storage import inspection
from rayqueue.server.storage.cleaner import LogCleaner
from rayqueue.server.storage.compression import compress_segment, waiting_segments
from rayqueue.server.storage.finished_segments import free_segments
from rayqueue.server.storage.log import Log
from rayqueue.testing import wait_until
from tests.server.storage.unit.harness import (
    NO_LIMIT,
    FastFiles,
    FullDisk,
    batch,
    batch_of,
    contents,
    corrupt_record,
    expected,
    flip_bit,
    open_log,
    read_all,
)

COUNT = 900  # The first segment has these records in four frames.
TOTAL = COUNT + 10


def closed_log(directory: Path, files: FastFiles | None = None, count: int = COUNT, **settings: object) -> Log:
    """Returns a log with a closed segment of single records, and ten more records. All of them are committed."""
    log = open_log(directory, files, **settings)
    log.append([batch(offset, timestamp=offset) for offset in range(count)], 0)
    log.roll()
    log.append([batch(offset, timestamp=offset) for offset in range(count, count + 10)], 0)
    log.write_index()
    log.high_watermark = log.end_offset
    return log


def compressed_log(directory: Path, files: FastFiles | None = None, **settings: object) -> Log:
    log = closed_log(directory, files, **settings)
    assert compress_segment(log, log.segments[0])
    return log


def first_files(directory: Path) -> list[str]:
    return sorted(path.name[20:] for path in directory.glob("0" * 20 + ".*"))


def damage_frame(file: SegmentFile, number: int) -> None:
    flip_bit(Path(file.path), file.compressed.frame_start(number * FRAME_BYTES))


def problems(directory: Path) -> list[inspection.Problem]:
    return [problem for report in inspection.verify(str(directory)) for problem in report.problems]


# Which segments are compressed


def test_files_keep_their_bytes_and_their_time(directory: Path) -> None:
    log = closed_log(directory)
    log.flush()
    paths = [Path(log.segments[0].data_path), Path(log.segments[0].index_path)]
    for path in paths:
        os.utime(path, (1000, 1000))
    plain, size = [path.read_bytes() for path in paths], log.size_bytes

    assert compress_segment(log, log.segments[0])

    assert first_files(directory) == [".arrow.zst", ".index.zst"]
    assert [pa.input_stream(f"{path}.zst").read() for path in paths] == plain
    assert [os.stat(f"{path}.zst").st_mtime for path in paths] == [1000, 1000]
    on_disk = sum(len(data) for name, data in contents(directory).items() if name != "checkpoint")
    assert log.size_bytes == size and log.stored_bytes == on_disk < size / 5
    assert not any(waiting_segments(log)) and not problems(directory)


def test_only_closed_and_committed_segments_wait(directory: Path) -> None:
    log = closed_log(directory, count=20)
    assert list(waiting_segments(log)) == [log.segments[0]] and not compress_segment(log, log.segments[1])
    log.high_watermark = 19
    assert not any(waiting_segments(log)) and not compress_segment(log, log.segments[0])


@pytest.mark.parametrize(
    "values",
    [
        pytest.param([bytes(40_000)] * 5, id="large batches"),
        pytest.param([random.Random(number).randbytes(4000) for number in range(20)], id="random values"),
        pytest.param([b"one"], id="less than a block"),
    ],
)
def test_segment_that_gains_little_stays_plain(directory: Path, values: list[bytes]) -> None:
    log = open_log(directory)
    log.append([batch_of(offset, [(None, value)]) for offset, value in enumerate(values)], 0)
    log.roll()
    log.high_watermark = log.end_offset
    assert not compress_segment(log, log.segments[0])
    assert first_files(directory) == [".arrow", ".index"] and not any(waiting_segments(log))


def test_segment_stays_plain_if_its_sample_misleads(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rayqueue.server.storage.compression._sample_shrinks", lambda segment: True)
    values = [random.Random(number).randbytes(4000) for number in range(20)]
    test_segment_that_gains_little_stays_plain(directory, values)


def test_segment_with_a_batch_that_no_read_could_return_stays_plain(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(seekable, "MAX_READ_BYTES", 300_000)
    test_segment_that_gains_little_stays_plain(directory, [bytes(400_000), *[b"small"] * 50])


# Faults during the compression


@pytest.mark.parametrize("room", [0, 100, 15_000])
def test_full_disk_leaves_the_plain_files(directory: Path, room: int) -> None:
    files = FullDisk()
    log = closed_log(directory, files)
    log.flush()
    files.room = room
    with pytest.raises(StorageError):
        compress_segment(log, log.segments[0])
    assert first_files(directory) == [".arrow", ".index"] and not log.failed
    files.room = None
    assert compress_segment(log, log.segments[0]) and read_all(log) == expected(0, TOTAL)


def test_copy_takes_no_more_than_its_room(directory: Path) -> None:
    log = closed_log(directory)
    with pytest.raises(StorageError):
        compress_segment(log, log.segments[0], room_bytes=1000)
    assert first_files(directory) == [".arrow", ".index"]


class Interrupting(FastFiles):
    """Runs a function after the last copy of a segment has been written."""

    operation: Callable[[], object] | None = None

    def sync(self, file) -> None:
        if file.path.endswith(".index.zst.tmp") and (operation := self.operation):
            self.operation = None
            operation()


@pytest.mark.parametrize(
    ("operation", "start", "end"),
    [
        pytest.param(lambda log: log.truncate(5), 0, 5, id="truncation"),
        pytest.param(lambda log: log.delete_before(COUNT), COUNT, TOTAL, id="deletion"),
        pytest.param(lambda log: log.close(), 0, TOTAL, id="close"),
    ],
)
def test_change_of_the_log_ends_the_compression(directory: Path, operation, start: int, end: int) -> None:
    files = Interrupting()
    log = closed_log(directory, files)
    files.operation = lambda: operation(log)
    assert not compress_segment(log, log.segments[0])
    log.close()
    assert read_all(open_log(directory)) == expected(start, end)
    assert not list(directory.glob("*.zst*"))


def test_cleaner_compresses_its_result_after_the_compression_of_the_old_segment(directory: Path) -> None:
    """Both compressions would use the same temporary names."""
    files = Interrupting()
    log = open_log(directory, files, cleanup_policy="compact")
    for base in (0, 20):
        log.append([batch_of(offset, [(b"%d" % (offset // 2), b"value")]) for offset in range(base, base + 20)], 0)
        log.roll()
    log.high_watermark = 40
    assert compress_segment(log, log.segments[1])
    with ThreadPoolExecutor(1) as pool:
        cleanings = []

        def clean() -> None:
            cleanings.append(pool.submit(LogCleaner(1 << 20, None, (1, 2)).clean, log, 0, 40, None))
            wait_until(lambda: log.compaction_count)
            assert not wait(cleanings, timeout=0.3).done

        files.operation = clean
        assert not compress_segment(log, log.segments[0])
    assert cleanings[0].result() and first_files(directory) == [".arrow.zst", ".index.zst"] and not log.failed


def test_corrupt_index_is_rebuilt_first_and_a_short_file_is_reported(directory: Path) -> None:
    log = closed_log(directory)
    flip_bit(Path(log.segments[0].index_path), 500)
    assert compress_segment(log, log.segments[0]) and not problems(directory)
    log.roll()
    os.truncate(log.segments[1].data_path, log.segments[1].size - 8)
    with pytest.raises(CorruptRecord):
        compress_segment(log, log.segments[1])
    os.remove(log.segments[1].data_path)
    with pytest.raises(CorruptRecord):
        compress_segment(log, log.segments[1])


# Readers


def test_reads_and_lookups_return_what_they_did_before(directory: Path) -> None:
    def observe(log: Log) -> list[object]:
        reads = [log.read(offset, size, NO_LIMIT) for offset in (0, 311, COUNT - 1) for size in (0, 5000, NO_LIMIT)]
        piped = log.read(0, NO_LIMIT, NO_LIMIT, pipe_limit=NO_LIMIT)
        times = [log.offset_for_timestamp(700, NO_LIMIT), log.offset_of_largest_timestamp(COUNT)]
        return [reads, len(piped.data), times, log.measure(3, TOTAL, 4), log.segments[0].last_write_ms()]

    log = closed_log(directory)
    before = observe(log)
    assert compress_segment(log, log.segments[0])
    assert observe(log) == before
    log.close()
    assert observe(open_log(directory)) == before


def test_read_continues_if_its_plain_file_disappears(directory: Path) -> None:
    class CompressesBeforeRead(FastFiles):
        log: Log | None = None

        def read(self, path: str, position: int = 0, length: int = -1) -> bytes:
            if path.endswith(".arrow") and (log := self.log):
                self.log = None
                assert compress_segment(log, log.segments[0])
            return super().read(path, position, length)

    files = CompressesBeforeRead()
    files.log = log = closed_log(directory, files)
    assert read_all(log) == expected(0, TOTAL) and log.segments[0].is_compressed


def test_mapped_reader_continues_in_the_compressed_files(directory: Path) -> None:
    log, reader = closed_log(directory), MappedLog(str(directory), 0)
    first = reader.read(0, 5000, TOTAL)
    assert not reader.is_copying and compress_segment(log, log.segments[0])
    found = reader.read(first.next_offset, NO_LIMIT, TOTAL, max_copied_bytes=5000)
    assert reader.is_copying and found.data.to_pybytes() == log.read(first.next_offset, 5000, TOTAL).data
    assert reader.read(COUNT, NO_LIMIT, TOTAL, max_copied_bytes=1).next_offset == TOTAL and not reader.is_copying
    log.truncate(5)
    with pytest.raises(StorageError):
        reader.read(1, 1, TOTAL)


def test_mapped_reader_notices_that_a_compressed_file_was_replaced(directory: Path) -> None:
    log = open_log(directory, cleanup_policy="compact", segment_compression="none")
    reader = MappedLog(str(directory), 0)
    log.append([batch_of(offset, [(b"%d" % (offset // 2), b"value")]) for offset in range(40)], 0)
    log.roll()
    log.high_watermark = 40
    assert compress_segment(log, log.segments[0]) and reader.read(0, 1, 40)
    assert LogCleaner(1 << 20, None, (1, 2)).clean(log, 0, 40, None)
    assert first_files(directory) == [".arrow.zst", ".index.zst"]  # The cleaner keeps the form despite the setting.
    assert reader.read(1, NO_LIMIT, 40).data.to_pybytes() == log.read(1, NO_LIMIT, 40).data


def test_pin_reads_through_the_compression_and_a_deletion(directory: Path) -> None:
    log = closed_log(directory)
    pin, wanted = log.pin(threading.Semaphore(1)), log.read(400, 9000, TOTAL)
    assert compress_segment(log, log.segments[0])
    assert pin.read(400, 9000, TOTAL) == wanted and not pin.uses_space
    log.delete_before(COUNT)
    assert not first_files(directory) and pin.read(400, 9000, TOTAL) == wanted


# Changes of a compressed segment


def test_truncation_makes_the_segment_plain_or_changes_nothing(directory: Path) -> None:
    files = FullDisk()
    log = compressed_log(directory, files)
    files.room = 100_000
    with pytest.raises(StorageError):
        log.truncate(500)
    assert first_files(directory) == [".arrow.zst", ".index.zst"] and read_all(log) == expected(0, TOTAL)
    files.room = None
    assert log.truncate(500) == 500 and first_files(directory) == [".arrow", ".index"]
    assert compress_segment(log, log.segments[0])
    log.close()
    assert read_all(open_log(directory)) == expected(0, 500) and first_files(directory) == [".arrow.zst", ".index.zst"]


@pytest.mark.parametrize(
    "replace",
    [
        pytest.param(lambda log: LogCleaner(1 << 20, None, (1, 2)).clean(log, 0, 40, None), id="compaction"),
        pytest.param(lambda log: free_segments(log, log.segments, (), 1), id="finished items"),
    ],
)
def test_plain_replacement_removes_the_compressed_files(directory: Path, replace) -> None:
    log = open_log(directory, cleanup_policy="compact")
    log.append([batch_of(offset, [(b"key", b"value")]) for offset in range(40)], 0)
    log.roll()
    log.high_watermark = 40
    assert compress_segment(log, log.segments[0])
    replace(log)
    assert first_files(directory) == [".arrow", ".index"]


def test_compressed_segment_is_not_trimmed(directory: Path) -> None:
    log = compressed_log(directory)
    log.delete_before(COUNT - 1)
    assert log.trim_first_segment(NO_LIMIT) == 0 and read_all(log) == expected(COUNT - 1, TOTAL)


def test_compressed_last_segment_is_not_appended_to_after_a_restart(directory: Path) -> None:
    log = compressed_log(directory)
    log.truncate(COUNT)
    log.close()
    log = open_log(directory)
    log.append([batch(COUNT)], 0)
    assert log.segment_count == 2 and first_files(directory) == [".arrow.zst", ".index.zst"]


def test_recovery_keeps_the_plain_form_of_two(directory: Path) -> None:
    log = closed_log(directory)
    log.flush()
    plain = {name: data for name, data in contents(directory).items() if name.startswith("0" * 20)}
    compress_segment(log, log.segments[0])
    log.close()
    for name, data in plain.items():
        (directory / name).write_bytes(data)
    assert read_all(open_log(directory)) == expected(0, TOTAL) and first_files(directory) == [".arrow", ".index"]


# Damage


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("damage", [lambda file: damage_frame(file, 0), lambda file: os.remove(file.path)])
def test_damaged_index_is_rebuilt_and_compressed_again(directory: Path, damage, restarts: bool) -> None:
    log = compressed_log(directory)
    damage(log.segments[0].index_file)
    if restarts:
        log.close()
        log = open_log(directory)
    assert read_all(log) == expected(0, TOTAL) and first_files(directory) == [".arrow.zst", ".index"]
    assert compress_segment(log, log.segments[0]) and not problems(directory)


@pytest.mark.parametrize("damage", [os.remove, lambda path: os.truncate(path, os.path.getsize(path) // 2)])
def test_recovery_reports_a_lost_or_shortened_file(directory: Path, damage) -> None:
    log = compressed_log(directory)
    log.close()
    damage(log.segments[0].data_path)
    before = contents(directory)
    with pytest.raises(CorruptLog):
        open_log(directory)
    assert contents(directory) == before


def test_damaged_seek_table_is_reported_and_loses_nothing(directory: Path) -> None:
    log = compressed_log(directory)
    log.close()
    path = Path(log.segments[0].data_path)
    flip_bit(path, path.stat().st_size - 1)
    assert read_all(open_log(directory)) == expected(0, TOTAL)
    assert [problem.path for problem in problems(directory)] == [str(path)]


def test_verify_names_the_compressed_file_behind_an_incomplete_plain_copy(directory: Path) -> None:
    log = compressed_log(directory)
    log.close()
    file = log.segments[0].data_file
    Path(file.plain_path).write_bytes(file.read(0, 10_000))
    assert any(file.compressed_path in problem.message for problem in problems(directory))


def test_flipped_bit_within_a_frame_is_never_taken_for_a_newer_format(directory: Path) -> None:
    log = closed_log(directory, count=12)
    compress_segment(log, log.segments[0])
    log.close()
    path = Path(log.segments[0].data_path)
    stored, plain = path.read_bytes(), pa.input_stream(str(path)).read()
    version_at = plain.index(ipc.SIGNATURE) - ipc.SIGNATURE_AT + ipc.VALUE_AT
    # One bit of a frame changes many plain bytes. Here they include the version of the first batch.
    damaged = plain[:version_at] + b"25" + plain[version_at + 2 : version_at + 9] + b"f" + plain[version_at + 10 :]
    path.write_bytes(b"".join(seekable.compress([damaged])))
    assert stored != path.read_bytes() and inspection.plan_salvage(str(directory)).lost == [(0, 0)]


def test_damaged_frame_loses_only_its_batches(directory: Path) -> None:
    log = compressed_log(directory)
    entries = next(log.entries_from(0))
    is_damaged = (entries["position"] + entries["length"] > FRAME_BYTES) & (entries["position"] < 2 * FRAME_BYTES)
    first, last = entries["base_offset"][is_damaged][[0, -1]].tolist()
    damage_frame(log.segments[0].data_file, 1)

    assert log.read(0, NO_LIMIT, NO_LIMIT).next_offset == first
    with pytest.raises(CorruptRecord) as error:
        log.verify(first)
    assert error.value.offset == first
    log.verify(last + 1)
    log.close()
    assert problems(directory)[0].offset == first and len(problems(directory)) <= 2

    plan = inspection.plan_salvage(str(directory))
    inspection.salvage(plan)
    assert plan.lost == [(first, last)] and not problems(directory)
    assert read_all(open_log(directory)) == expected(0, first) | expected(last + 1, TOTAL)
    assert [path.name[:20] for path in directory.glob("*.arrow")] == [f"{COUNT:020d}"]  # The rest is compressed again.


@pytest.mark.parametrize("damage", ["frame", "two frames", "last frame", "missing file", "missing files"])
def test_next_intact_offset_skips_exactly_the_damaged_batches(directory: Path, damage: str) -> None:
    log = compressed_log(directory)
    segment = log.segments[0]
    (entries,) = segment.entry_blocks()
    last = segment.size // FRAME_BYTES
    frames = {"frame": [1], "two frames": [0, 1], "last frame": [last]}.get(damage, range(last + 1))
    for frame in frames:
        flip_bit(Path(segment.data_path), segment.data_file.compressed.frame_start(frame * FRAME_BYTES))
    if damage.startswith("missing"):
        os.remove(segment.data_path)
    if damage == "missing files":
        os.remove(segment.index_path)
    starts, ends = entries["position"], entries["position"] + entries["length"]
    damaged = entries["base_offset"][(ends > frames[0] * FRAME_BYTES) & (starts < (frames[-1] + 1) * FRAME_BYTES)]
    assert log.next_intact_offset(int(damaged[0])) == damaged[-1] + 1


def test_next_intact_offset_passes_corrupt_batches_bad_sectors_and_a_lost_end(directory: Path) -> None:
    class BadSector(FastFiles):
        position = -1

        def read(self, path: str, position: int = 0, length: int = -1) -> bytes:
            if path.endswith(".arrow") and position <= self.position < position + length:
                raise OSError(errno.EIO, os.strerror(errno.EIO), path)
            return super().read(path, position, length)

    log = closed_log(directory, files := BadSector(), count=10)
    positions = next(log.segments[0].entry_blocks())["position"].tolist()
    for offset in (2, 4, 10, 19):
        corrupt_record(directory, offset)
    files.position = positions[3] + 1
    os.truncate(log.segments[0].data_path, positions[7] + 1)
    assert [log.next_intact_offset(offset) for offset in (1, 2, 7, 19)] == [1, 5, 11, 20]
