"""Mapped reads while the replica appends to, truncates, compacts and deletes its log."""

from __future__ import annotations

import os
import random
from pathlib import Path
from unittest.mock import Mock

import pytest

from rayqueue.common.format.batch_header import ENTRY_SIZE
from rayqueue.common.format.log import mapped
from rayqueue.common.format.log.batches import decode, unpack_entries
from rayqueue.common.format.log.mapped import MappedLog
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.errors import CorruptRecord, OffsetOutOfRange, StorageError
from rayqueue.server.storage.cleaner import LogCleaner
from rayqueue.server.storage.quarantine import Quarantines
from tests.server.storage.unit.harness import (
    NO_LIMIT,
    FastFiles,
    batch_of,
    fill,
    flip_bit,
    open_log,
    record,
    segment_files,
)


def values(found: LogSlice) -> list[bytes]:
    batches = decode(found.data, unpack_entries(found.entries), UNTYPED_SCHEMA)
    return [value for rows in batches for value in rows["value"].to_pylist()]


def test_reader_returns_the_same_slices_as_the_growing_log(directory: Path, monkeypatch) -> None:
    monkeypatch.setattr(mapped, "_MIN_MAPPING_BYTES", 4096)
    log, reader, rng, offset = (
        open_log(directory, segment_bytes=30_000),
        MappedLog(str(directory), 0),
        random.Random(1),
        0,
    )
    for _ in range(300):
        fill(log, 1, rng.randint(1, 3), size=rng.choice([20, 2000]), codec=rng.choice(["none", "lz4"]))
        offset = rng.randrange(log.end_offset) if rng.random() < 0.2 else offset
        arguments = offset, rng.choice([1, 5000, NO_LIMIT]), log.end_offset - rng.randrange(2)
        found, wanted = reader.read(*arguments), log.read(*arguments)
        if found is not None:
            found.data, offset = found.data.to_pybytes(), found.next_offset
        assert found == wanted


def test_limit_counts_decompressed_bytes(directory: Path) -> None:
    fill(open_log(directory), 10, size=100_000, codec="zstd")
    assert MappedLog(str(directory), 0).read(0, 250_000, 10).next_offset == 2


def test_reader_holds_no_file_descriptors(directory: Path) -> None:
    fill(open_log(directory), 1)
    reader, before = MappedLog(str(directory), 0), len(os.listdir("/dev/fd"))
    assert reader.read(0, 1, 1) and len(os.listdir("/dev/fd")) <= before


def test_decoded_records_outlive_truncation_deletion_and_the_reader(directory: Path) -> None:
    log, reader = open_log(directory), MappedLog(str(directory), 0)
    fill(log, 20, size=10_000)
    found = reader.read(0, NO_LIMIT, 20)
    batches = decode(found.data, unpack_entries(found.entries), UNTYPED_SCHEMA)
    reader.release()
    log.truncate(1)
    log.delete_before(1)
    assert [rows["value"][0].as_py() for rows in batches] == [record(offset, 10_000)[1] for offset in range(20)]


def test_reader_of_an_older_generation_sees_neither_removed_nor_new_records(directory: Path) -> None:
    log, reader = open_log(directory), MappedLog(str(directory), 0)
    fill(log, 10)
    reader.read(0, 1, 10)
    log.truncate(5)
    fill(log, 5, size=40)
    with pytest.raises(StorageError):
        reader.read(5, 1, 10)
    assert values(MappedLog(str(directory), log.generation).read(5, 1, 10)) == [record(5, 40)[1]]


def test_reader_does_not_return_records_of_a_quarantined_log(directory: Path) -> None:
    log, reader = open_log(directory), MappedLog(str(directory), 0)
    fill(log, 10)
    reader.read(0, 1, 1)
    log.abort()
    Quarantines(FastFiles(), str(directory.parent)).add_log(str(directory))
    fill(open_log(directory), 2, size=21)
    assert values(reader.read(1, 1, 2)) == [record(1, 21)[1]]


def test_reader_continues_in_a_compacted_segment(directory: Path) -> None:
    log, reader = open_log(directory, cleanup_policy="compact"), MappedLog(str(directory), 0)
    log.append([batch_of(offset, [(b"k", b"%d" % offset)]) for offset in range(10)], 0)
    log.roll_if_due(NO_LIMIT)
    assert values(reader.read(0, 1, 10)) == [b"0"]
    assert LogCleaner(1 << 20, None, (1, 2)).clean(log, 0, 10, None)
    assert values(reader.read(1, NO_LIMIT, 10)) == [b"9"]


def test_deleted_offset_is_out_of_range(directory: Path) -> None:
    log, reader = open_log(directory, segment_bytes=4096), MappedLog(str(directory), 0)
    fill(log, 20)
    reader.read(0, 1, 20)
    log.delete_before(15)
    with pytest.raises(OffsetOutOfRange):
        reader.read(1, 1, 20)


def test_reader_stops_at_a_corrupt_index_entry_or_a_short_file(directory: Path) -> None:
    fill(open_log(directory), 10, size=10_000)
    reader, (path,) = MappedLog(str(directory), 0), segment_files(directory)
    flip_bit(path.with_suffix(".index"), 3 * ENTRY_SIZE + 16)
    assert reader.read(0, NO_LIMIT, 10).next_offset == 3
    os.truncate(path, 70_000)
    assert len(values(reader.read(4, NO_LIMIT, 10))) == 2
    for offset in (3, 6, 9):
        with pytest.raises(CorruptRecord):
            reader.read(offset, NO_LIMIT, 10)


def test_reader_lists_no_directory_to_continue_and_seeks_share_one_listing(directory: Path, monkeypatch) -> None:
    log, reader = open_log(directory), MappedLog(str(directory), 0)
    for _ in range(10):
        fill(log, 2)
        log.roll()
    monkeypatch.setattr(mapped, "segment_offsets", listings := Mock(wraps=mapped.segment_offsets))
    for offset in range(20):
        assert values(reader.read(offset, 1, 20)) == [record(offset)[1]]
        reader.release()
    assert listings.call_count == 0
    for offset in range(1, 20, 2):
        assert values(MappedLog(str(directory), 0).read(offset, 1, 20)) == [record(offset)[1]]
    assert listings.call_count == 1


def test_reader_finds_a_segment_that_the_shared_listing_lacks(directory: Path) -> None:
    log = open_log(directory)
    for offset in (1, 3, 5):
        fill(log, 2)
        log.roll()
        os.utime(directory, ns=(0, 0))  # All changes happen within one tick of the clock.
        assert values(MappedLog(str(directory), 0).read(offset, 1, 6)) == [record(offset)[1]]
