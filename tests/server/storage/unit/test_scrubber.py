"""One step of the scrubber finds all damage to records, and takes no change of the log for damage."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from rayqueue.common.util.files import OsFiles
from rayqueue.errors import CorruptRecord, StorageError
from rayqueue.server.replication.log_health import Damage
from rayqueue.server.replication.scrubber import Step, check_with_lock, check_without_lock
from rayqueue.server.storage.compression import compress_segment
from rayqueue.server.storage.log import Log
from tests.server.storage.unit.harness import (
    FastFiles,
    contents,
    corrupt_record,
    fill,
    flip_bit,
    open_log,
    segment_files,
)

RECORDS = 60


class InterruptedFiles(FastFiles):
    """Runs an action just before the scrubber's next read of a data file."""

    action: Callable[[], object] | None = None

    def uncached(self) -> OsFiles:
        outer = self

        class Uncached(OsFiles):
            def read(self, path: str, position: int = 0, length: int = -1) -> bytes:
                if ".arrow" in path and (action := outer.action):
                    outer.action = None
                    action()
                return super().read(path, position, length)

        return Uncached()


def closed_log(directory: Path, files: OsFiles | None = None) -> Log:
    log = open_log(directory, files, **{"segment.bytes": 16_384})
    fill(log, RECORDS)
    log.roll()
    log.high_watermark = log.flush()
    assert len(log.segments) > 2
    return log


def scrub(log: Log) -> Damage | None:
    offset = log.start_offset
    while (offset := max(offset, log.start_offset)) < log.end_offset:
        result = check_without_lock(log, offset) or check_with_lock(log, offset)
        if isinstance(result, Damage):
            return result
        offset = result.next_offset
    return None


def compress(log: Log) -> None:
    assert compress_segment(log, log.segments[0])


@pytest.mark.parametrize("is_compressed", [False, True])
def test_intact_log_is_not_changed(directory: Path, is_compressed: bool) -> None:
    log = closed_log(directory)
    if is_compressed:
        compress(log)
    before = contents(directory)
    assert scrub(log) is None and contents(directory) == before


@pytest.mark.parametrize("offset", [0, 7, RECORDS - 1])
def test_flipped_bit_is_found_in_its_batch(directory: Path, offset: int) -> None:
    log = closed_log(directory)
    corrupt_record(directory, offset)
    assert scrub(log).offset == offset
    log.delete_before(offset + 1)
    assert scrub(log) is None


@pytest.mark.parametrize("is_compressed", [False, True])
@pytest.mark.parametrize("damage", [Path.unlink, lambda path: os.truncate(path, 600), lambda path: flip_bit(path, 1)])
def test_missing_or_damaged_file_is_found(directory: Path, damage: Callable[[Path], None], is_compressed: bool) -> None:
    log = closed_log(directory)
    if is_compressed:
        compress(log)
    damage(Path(log.segments[0].data_path))
    assert scrub(log).offset == 0


def test_damaged_index_is_rebuilt(directory: Path) -> None:
    log = closed_log(directory)
    before = contents(directory)
    flip_bit(Path(log.segments[1].index_path), 200)
    assert scrub(log) is None and contents(directory) == before


@pytest.mark.parametrize(
    "change",
    [lambda log: log.truncate(3), lambda log: log.reset(500), lambda log: log.delete_before(50), compress],
    ids=["truncation", "reset", "deletion", "compression"],
)
def test_change_during_a_read_is_no_damage(directory: Path, change: Callable[[Log], object]) -> None:
    files = InterruptedFiles()
    log = closed_log(directory, files)
    files.action = lambda: change(log)
    assert scrub(log) is None and files.action is None


def test_lack_of_descriptors_is_no_damage(directory: Path) -> None:
    def fail() -> None:
        files.action = fail
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    files = InterruptedFiles()
    log = closed_log(directory, files)
    files.action = fail
    with pytest.raises(StorageError):
        scrub(log)
    assert not log.failed


@pytest.mark.parametrize("offset", [0, 7])
def test_compression_checks_every_batch(directory: Path, offset: int) -> None:
    log = closed_log(directory)
    corrupt_record(directory, offset)
    with pytest.raises(CorruptRecord) as raised:
        compress(log)
    assert raised.value.offset == offset and not log.segments[0].is_compressed


@pytest.mark.parametrize(("position", "length"), [(0, -1), (0, 0), (1, 4095), (4095, 2), (5000, 9000), (10_000, 1)])
def test_uncached_read_returns_the_same_bytes(tmp_path: Path, position: int, length: int) -> None:
    path = tmp_path / "file"
    path.write_bytes(os.urandom(10_000))
    assert OsFiles().uncached().read(str(path), position, length) == OsFiles().read(str(path), position, length)


def cached_pages(path: Path) -> int:
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        pages = ctypes.create_string_buffer(-(-len(mapped) // mmap.PAGESIZE))
        address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapped)))
        assert ctypes.CDLL(None).mincore(address, ctypes.c_size_t(len(mapped)), pages) == 0
    return sum(page & 1 for page in pages.raw)


@pytest.mark.skipif(sys.platform != "linux", reason="The test removes files from Linux's page cache.")
def test_scrubber_adds_nothing_to_the_page_cache(tmp_path: Path) -> None:
    directory = tmp_path / "partitions" / "log"
    log = closed_log(directory, OsFiles())
    paths = [*segment_files(directory), *directory.glob("*.index")]
    for path in paths:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    if any(map(cached_pages, paths)):
        pytest.skip("The file system keeps its files in memory.")
    assert isinstance(check_without_lock(log, 0), Step) and scrub(log) is None
    assert not any(map(cached_pages, paths))
