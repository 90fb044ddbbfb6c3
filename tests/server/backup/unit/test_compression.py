"""Compressed slices, and a restore that compresses its segments. No server runs."""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.actors.deployment import restore
from rayqueue.common.format.backup import (
    MAX_COMPRESSED_SLICE_BYTES,
    SLICE_HEADER,
    Extent,
    Piece,
    SegmentTimes,
    StoredLog,
    slices_of,
)
from rayqueue.common.format.batch_header import pack_entry
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.metadata.records import ConfigRecord
from rayqueue.common.util.files import MAX_RESERVE_SHARE, OsFiles, Space
from rayqueue.server.backup.compression import pack_slice
from rayqueue.server.backup.inspection import Verifier
from rayqueue.server.replication.log_directories import partition_directory
from tests.server.backup.unit.support import StoredCluster
from tests.server.storage.unit.harness import batch, batch_of, expected, open_log, read_all

EXTENT = Extent("object", 0, 0, 0, 0)


@pytest.fixture
def old(tmp_path: Path) -> StoredCluster:
    return StoredCluster(tmp_path)


def slice_with(batches: list[LogBatch]) -> tuple[bytes, bytes]:
    messages = [b"".join((one.metadata, one.body)) for one in batches]
    entries = [
        pack_entry(one.header, 0, len(data), len(one.metadata)) for one, data in zip(batches, messages, strict=True)
    ]
    return b"".join(entries), b"".join(messages)


def events(start: int, end: int, size: int = 20) -> tuple[bytes, bytes]:
    return slice_with([batch(offset, size=size) for offset in range(start, end)])


def piece_with(old: StoredCluster, start: int, end: int, is_compressed: bool, size: int = 20) -> Piece:
    entries, data = events(start, end, size)
    extent = old.extent(b"".join(pack_slice(entries, data, is_compressed)))
    return Piece(start, end, extent, SLICE_HEADER.size + len(entries) + len(data) - extent.size)


def restored_directory(old: StoredCluster, partition: int = 0) -> Path:
    return Path(partition_directory(str(old.disks / "0"), old.topic.name, old.topic.topic_id, partition))


# Slices


@pytest.mark.parametrize(
    ("content", "is_compressed"),
    [
        (events(0, 50), True),
        (events(0, 2, size=40_000), False),
        (slice_with([batch_of(0, [(b"key", Random(0).randbytes(4000))])]), False),
        (events(0, 150, size=30_000), False),
    ],
    ids=["small batches", "large batches", "random bytes", "more than a reader accepts"],
)
def test_only_slices_of_small_batches_that_halve_are_compressed(content, is_compressed: bool) -> None:
    plain = b"".join(pack_slice(*content, may_compress=False))
    stored = b"".join(pack_slice(*content, may_compress=True))

    assert plain == SLICE_HEADER.pack(*map(len, content)) + b"".join(content)
    assert 2 * len(stored) < len(plain) if is_compressed else stored == plain
    assert list(slices_of(EXTENT, stored + plain + stored)) == [content] * 3


@pytest.mark.parametrize("other", [lambda data: data[:-1] + b"?", lambda data: data[:-1]], ids=["content", "length"])
def test_slice_that_decompresses_to_other_bytes_is_not_uploaded(other) -> None:
    codec = pa.Codec("zstd")

    with patch.object(pa, "Codec") as broken, pytest.raises(errors.StorageError):
        broken.return_value.compress = lambda data, asbytes: codec.compress(other(data), asbytes=True)
        pack_slice(*events(0, 50), may_compress=True)


def compressed(entries_size: int, data_size: int, content: bytes) -> bytes:
    rest = SLICE_HEADER.pack(entries_size, data_size) + pa.compress(content, "zstd", asbytes=True)
    return SLICE_HEADER.pack(0, len(rest)) + rest


def forged_slices() -> dict[str, bytes]:
    entries, data = events(0, 1)
    large_entries, large_data = events(0, 1, size=MAX_COMPRESSED_SLICE_BYTES)
    return {
        "too large": compressed(len(large_entries), len(large_data), large_entries + large_data),
        "larger than it claims": compressed(len(entries), len(data), entries + data + bytes(1 << 20)),
        "smaller than it claims": compressed(len(entries), len(data), entries + data[:-8]),
        "without entries": compressed(0, 0, b""),
        "corrupt entry": compressed(len(entries), len(data), b"?" + entries[1:] + data),
        "missing message": compressed(len(entries), 0, entries),
        "cut frame": compressed(len(entries), len(data), entries + data)[:-3],
        "cut header": bytes(12),
    }


@pytest.mark.parametrize("forgery", forged_slices())
def test_forged_slice_is_found_before_the_restore_claims_the_store(old: StoredCluster, forgery: str) -> None:
    old.back_up(StoredLog(*old.key, 0, 0, 1, 0, (Piece(0, 1, old.extent(forged_slices()[forgery]), 1),)))
    before = old.objects()

    with pytest.raises(errors.CorruptRemoteObject):
        old.restore("force")

    assert old.objects() == before
    (result,) = Verifier(old.store, lambda: None).verify()
    assert len(result.problems) == 1


def test_salvage_leaves_out_a_topic_with_a_forged_slice(old: StoredCluster) -> None:
    old.back_up(StoredLog(*old.key, 0, 0, 1, 0, (Piece(0, 1, old.extent(forged_slices()["too large"]), 1),)))

    assert old.topic.name not in old.restore("salvage").state.topics


def test_index_can_be_read_with_its_plain_and_its_compressed_pieces(old: StoredCluster) -> None:
    pieces = piece_with(old, 0, 20, is_compressed=False), piece_with(old, 20, 40, is_compressed=True)
    old.back_up(StoredLog(*old.key, 0, 0, 40, 0, pieces))
    backup = old.store.newest().backups[0]

    assert old.store.read_index(backup).logs[0].pieces == pieces


# The restore


@pytest.mark.parametrize(
    ("setting", "has_compressed_piece", "compressed_segments"),
    [("zstd", False, 2), ("none", False, 0), ("none", True, 2)],
)
def test_restore_compresses_closed_segments_and_keeps_their_times(
    old: StoredCluster, setting: str, has_compressed_piece: bool, compressed_segments: int
) -> None:
    old.state.replay(ConfigRecord(old.topic.topic_id, "segment.compression", setting))
    pieces = piece_with(old, 0, 30, is_compressed=False), piece_with(old, 30, 60, has_compressed_piece)
    segments = SegmentTimes(0, 1000, 2000), SegmentTimes(20, 3000, 4000), SegmentTimes(40, 5000, 6000)
    old.back_up(StoredLog(*old.key, 0, 5, 60, 0, pieces, old.extent(b"producers"), segments))

    old.restore("force")

    assert len(list(restored_directory(old).glob("*.arrow.zst"))) == compressed_segments
    with contextlib.closing(open_log(restored_directory(old))) as log:
        assert read_all(log) == expected(5, 60)
        assert [(one.base_offset, one.last_write_ms()) for one in log.segments] == [(5, 2000), (20, 4000), (40, 6000)]


@pytest.mark.parametrize(("size", "is_compressed"), [(20_000, True), (40_000, False)], ids=["small", "large"])
def test_large_last_segment_is_compressed_or_continued(old: StoredCluster, size: int, is_compressed: bool) -> None:
    pieces = (piece_with(old, 0, 60, is_compressed, size),)
    old.back_up(StoredLog(*old.key, 0, 0, 60, 0, pieces, None, (SegmentTimes(0, 1000, 2000),)))

    old.restore("force")

    with contextlib.closing(open_log(restored_directory(old))) as log:
        assert (log.segments[0].is_compressed, log.segments[0].last_write_ms()) == (is_compressed, 2000)
        log.append([batch(60, size=size)], 3000)
        assert len(log.segments) == (2 if is_compressed else 1)
        assert read_all(log) == expected(0, 61, size)


@contextlib.contextmanager
def small_disk(directory: Path, capacity: int) -> Iterator[None]:
    """Makes the free space follow the files in a directory, and rejects a write that does not fit."""
    lock = threading.Lock()
    real_write = OsFiles.write

    def space(*_: Any) -> Space:
        used = 0
        for parent, _, names in os.walk(directory):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    used += os.stat(os.path.join(parent, name)).st_size
        return Space(capacity - used, capacity)

    def write(self: OsFiles, file: Any, pieces: Any) -> int:
        with lock:
            if sum(map(len, pieces)) > space().free:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return real_write(self, file, pieces)

    with patch.multiple(OsFiles, space=space, write=write):
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    ("partitions", "is_compressed"), [(4, True), (2, False)], ids=["compressed pieces", "plain pieces"]
)
def test_restore_fits_on_a_quarter_of_the_plain_log(tmp_path: Path, partitions: int, is_compressed: bool) -> None:
    old = StoredCluster(tmp_path, partitions)
    records = 640 // partitions
    logs = []
    for number in range(partitions):
        pieces = tuple(piece_with(old, at, at + 10, is_compressed, size=20_000) for at in range(0, records, 10))
        logs.append(StoredLog(old.topic.topic_id, number, 0, 0, records, 0, pieces, None, (SegmentTimes(0, 1, 2),)))
    old.back_up(*logs)
    capacity = sum(piece.plain_size for log in logs for piece in log.pieces) // 4

    with small_disk(old.disks, capacity):
        old.restore("force")
        assert OsFiles().space(str(old.disks)).free > capacity * 2 * MAX_RESERVE_SHARE

    for number in range(partitions):
        with contextlib.closing(open_log(restored_directory(old, number))) as log:
            assert read_all(log) == expected(0, records, size=20_000)
            assert {one.last_write_ms() for one in log.segments} == {2}


@pytest.mark.parametrize(("free_mib", "threads"), [(100, restore.THREADS), (31, 2), (1, 1)])
def test_restore_writes_only_as_many_logs_at_once_as_segments_fit(old: StoredCluster, free_mib, threads) -> None:
    old.back_up()

    with (
        patch.object(OsFiles, "space", return_value=Space(free_mib << 20, 100 << 20)),
        patch.object(restore, "StorePool", wraps=restore.StorePool) as pool,
    ):
        old.restore("force")

    assert pool.call_args.args[0] == threads
