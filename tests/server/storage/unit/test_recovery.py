"""Opening a log whose files are torn, corrupt, missing or from another release."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import google_crc32c
import pytest
from hypothesis import given, strategies as st

from rayqueue.common.format import ipc
from rayqueue.errors import CorruptLog, CorruptRecord, StorageError, UnsupportedVersion
from tests.server.storage.unit.damaged_logs import BATCH_BYTES, DAMAGE, RECORDS, shorten, write_log
from tests.server.storage.unit.harness import (
    FastFiles,
    FullDisk,
    batch,
    contents,
    corrupt_record,
    expected,
    fill,
    flip_bit,
    log_directory,
    open_log,
    read_all,
    scratch,
    segment_files,
    with_version,
)


def edit_checkpoint(directory: Path, **changes: object) -> None:
    path = directory / "checkpoint"
    fields = json.loads(path.read_text().splitlines()[0]) | changes
    line = json.dumps(fields).encode()
    path.write_bytes(b"%b\n%08x\n" % (line, google_crc32c.value(line)))


def assert_rejected(broker: Path, error: type[Exception], unclean: bool = False) -> None:
    before = contents(broker)
    with pytest.raises(error):
        open_log(log_directory(broker), unclean=unclean)
    assert contents(broker) == before


def test_open_after_close_reads_little_and_writes_nothing(broker: Path, directory: Path) -> None:
    class CountingReads(FastFiles):
        bytes_read = 0

        def read(self, path: str, position: int = 0, length: int = -1) -> bytes:
            data = super().read(path, position, length)
            self.bytes_read += len(data)
            return data

    log = open_log(directory)
    fill(log, 100, size=10_000, epoch=2)
    log.high_watermark = 90
    log.close()
    before, files = contents(broker), CountingReads()
    log = open_log(directory, files)
    assert files.bytes_read < 10_000
    assert (log.end_offset, log.flushed_offset, log.high_watermark, log.leader_epochs) == (100, 100, 90, [(2, 0)])
    log.close()
    assert contents(broker) == before


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize(("flushed", "unclean"), [(True, False), (True, True), (False, False)])
def test_lost_records_make_the_log_corrupt(broker: Path, damage: str, flushed: bool, unclean: bool) -> None:
    write_log(log_directory(broker), flushed)
    DAMAGE[damage](log_directory(broker))
    assert_rejected(broker, CorruptLog, unclean)


@pytest.mark.parametrize("damage", DAMAGE)
def test_unsynced_records_may_be_lost_in_an_unclean_shutdown(directory: Path, damage: str) -> None:
    write_log(directory, flushed=False)
    DAMAGE[damage](directory)
    on_disk = sum(data.count(b"record ") for data in contents(directory).values())
    end = open_log(directory, unclean=True).end_offset
    assert sum(data.count(b"record ") for data in contents(directory).values()) == on_disk
    log = open_log(directory)
    fill(log, 1)
    assert read_all(log) == expected(0, end + 1)


def test_dropped_segments_are_deleted_with_the_records_around_them(directory: Path) -> None:
    write_log(directory, flushed=False)
    corrupt_record(directory, 1)
    log = open_log(directory, unclean=True)
    assert log.end_offset == 1 and list(directory.glob("*.dropped-*"))
    fill(log, RECORDS)
    log.delete_before(RECORDS)
    assert not list(directory.glob("*.dropped-*"))


@pytest.mark.parametrize("missing", [1, 8, 100, BATCH_BYTES - 9, BATCH_BYTES - 3])
def test_batch_that_a_killed_process_wrote_partly_is_removed(directory: Path, missing: int) -> None:
    log = open_log(directory)
    fill(log, 3)
    log.append([batch(3)], 0)
    shorten(segment_files(directory)[0], missing)
    log = open_log(directory)
    fill(log, 2, size=40)
    assert read_all(log) == expected(0, 3) | expected(3, 5, 40)


def test_append_after_recovery_does_not_follow_the_end_of_stream_marker(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 3)
    log.abort()
    (path,) = segment_files(directory)
    os.truncate(path, path.stat().st_size - BATCH_BYTES)  # The index still has the entry of the lost batch.
    log = open_log(directory, unclean=True)
    fill(log, 2)
    log.close()
    assert read_all(open_log(directory)) == expected(0, 4)


def test_name_of_a_new_log_is_durable_before_its_records_count_as_flushed(directory: Path) -> None:
    flushed_offsets = []

    class Files(FastFiles):
        def sync_directory(self, path: str) -> None:
            if path == str(directory.parent):
                flushed_offsets.append(log.flushed_offset)

    log = open_log(directory, Files())
    fill(log, 1)
    assert log.flush() == 1 and flushed_offsets[0] == 0


def test_corrupt_length_is_not_mistaken_for_a_torn_tail(broker: Path, directory: Path) -> None:
    log = open_log(directory)
    fill(log, 1)
    log.append([batch(1), batch(2)], 0)
    (path,) = segment_files(directory)
    flip_bit(path, path.stat().st_size - 2 * BATCH_BYTES + ipc.BODY_LENGTH_AT + 2)
    assert_rejected(broker, CorruptLog)


@pytest.mark.parametrize("flushed", [False, True])
def test_missing_indexes_are_rebuilt_once_there_is_space(directory: Path, flushed: bool) -> None:
    write_log(directory, flushed)
    before, files = contents(directory), FullDisk()
    for path in directory.glob("*.index"):
        path.unlink()
    files.room = 100
    with pytest.raises(StorageError) as raised:
        open_log(directory, files)
    assert not isinstance(raised.value, CorruptLog)
    assert read_all(open_log(directory)) == expected(0, RECORDS)
    assert contents(directory) == before


@pytest.mark.slow
@given(st.data(), st.booleans(), st.booleans())
def test_one_flipped_bit_never_changes_or_silently_removes_a_record(data, flushed: bool, unclean: bool) -> None:
    with scratch() as broker:
        directory = log_directory(broker)
        write_log(directory, flushed)
        path = data.draw(st.sampled_from(sorted(directory.iterdir())), label="file")
        flip_bit(path, data.draw(st.integers(0, path.stat().st_size - 1)), data.draw(st.integers(0, 7)))
        before = contents(broker)
        try:
            log = open_log(directory, unclean=unclean)
        except CorruptLog:
            assert path.suffix != ".index" and contents(broker) == before
            return
        assert log.end_offset == RECORDS or (unclean and not flushed)
        try:
            assert read_all(log) == expected(0, log.end_offset)
        except CorruptRecord:
            assert flushed and path.suffix == ".arrow"


@pytest.mark.parametrize("unclean", [False, True])
@pytest.mark.parametrize("flushed", [False, True])
def test_unknown_batch_version_changes_nothing(broker: Path, directory: Path, flushed: bool, unclean: bool) -> None:
    log = open_log(directory)
    fill(log, 2)
    log.append([with_version(batch(offset), 3) for offset in range(2, 100)], 0)
    if flushed:
        log.close()
    assert_rejected(broker, UnsupportedVersion, unclean)


def test_flipped_bit_in_the_batch_version_is_corruption(broker: Path, directory: Path) -> None:
    write_log(directory, flushed=False)
    path = segment_files(directory)[-1]
    flip_bit(path, path.stat().st_size - BATCH_BYTES + ipc.VALUE_AT + 1, bit=1)
    assert_rejected(broker, CorruptLog)


@pytest.mark.parametrize("unclean", [False, True])
@pytest.mark.parametrize("flushed", [False, True])
@pytest.mark.parametrize("version", [2, 4])
def test_unknown_checkpoint_version_changes_nothing(broker: Path, version: int, flushed: bool, unclean: bool) -> None:
    directory = log_directory(broker)
    write_log(directory, flushed)
    (directory / "future.tmp").write_bytes(b"data")
    edit_checkpoint(directory, version=version, recovery_point="another type")
    assert_rejected(broker, UnsupportedVersion, unclean)


WRITER = """
import sys
from pathlib import Path
from tests.server.storage.unit.harness import fill, open_log

log = open_log(Path(sys.argv[1]), segment_bytes=1_000_000)
while True:
    fill(log, 1, size=100_000)
    print(log.end_offset, flush=True)
"""


@pytest.mark.slow
def test_killed_process_loses_no_appended_record(directory: Path) -> None:
    for appends in (3, 17):
        command = [sys.executable, "-c", WRITER, str(directory)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=Path(__file__).parents[4]) as writer:
            lines = [writer.stdout.readline() for _ in range(appends)]
            writer.send_signal(signal.SIGKILL)
            appended = int([*lines, *writer.stdout][-1])
        log = open_log(directory)
        assert log.end_offset >= appended and read_all(log) == expected(0, log.end_offset, 100_000)
