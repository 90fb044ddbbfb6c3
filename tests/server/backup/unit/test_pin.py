"""A pin reads a log as it was, or it fails."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from rayqueue.common.format.log.batches import gap_batch
from rayqueue.errors import StorageError
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.pin import LogPin
from tests.server.storage.unit.harness import NO_LIMIT, clean, compacted_log, log_directory, write_segment


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    """A log with two segments of two records, which all have the same key."""
    log = compacted_log(log_directory(tmp_path))
    write_segment(log, (b"key", b"0"), (b"key", b"1"))
    write_segment(log, (b"key", b"2"), (b"key", b"3"))
    log.high_watermark = 4
    yield log
    log.abort()


def pin_of(log: Log, slots: int = 8) -> LogPin:
    return log.pin(threading.Semaphore(slots))


def read(source: Log | LogPin, offset: int = 0) -> bytes:
    return bytes(source.read(offset, 1 << 20, NO_LIMIT).data)


def delete_records(log: Log) -> None:
    log.delete_before(4)


def trim_first_segment(log: Log) -> None:
    log.delete_before(1)
    assert log.trim_first_segment(NO_LIMIT)


def compact(log: Log) -> None:
    assert clean(log)


def free_queue_items(log: Log) -> None:
    first = log.segments[0]
    log.replace_with_gaps([first], [gap_batch(log.schemas.stored(first.layout), first.layout, 0, 1, 0, 1000)])


def delete_topic(log: Log) -> None:
    log.abort()
    shutil.rmtree(log.directory)


@pytest.mark.parametrize("change", [delete_records, trim_first_segment, compact, free_queue_items, delete_topic])
def test_pin_keeps_what_the_log_removes(log: Log, change: Callable[[Log], None]) -> None:
    before = read(log), read(log, 2)
    pin = pin_of(log)
    pin.release_before(1)  # The first segment still has a wanted record.

    change(log)

    assert (read(pin), read(pin, 2)) == before
    assert pin.uses_space
    pin.end("The cut has ended.")
    assert not pin.uses_space


@pytest.mark.parametrize("change", [delete_records, compact])
def test_file_can_be_removed_while_the_pin_opens_it(log: Log, change: Callable[[Log], None]) -> None:
    before = read(log)
    pin = pin_of(log)

    def read_late(*args: object) -> bytes:
        patcher.stop()
        change(log)
        return log.files.read(*args)

    patcher = patch.object(log.files, "read", read_late)
    patcher.start()
    assert read(pin) == before


def test_pin_that_begins_during_a_replacement_reads_the_new_segment(log: Log) -> None:
    pins = []
    rename = log.files.replace

    def pin_and_rename(source: str, target: str) -> None:
        if target == log.segments[0].data_path:
            pins.append(pin_of(log))
        rename(source, target)

    with patch.object(log.files, "replace", pin_and_rename):
        free_queue_items(log)

    assert read(pins[0]) == read(log)


def test_truncation_ends_the_pin(log: Log) -> None:
    pin = pin_of(log)
    log.truncate(2)
    write_segment(log, (b"key", b"x"), (b"key", b"y"))

    with pytest.raises(StorageError) as raised:
        read(pin, 2)
    assert raised.type is StorageError


def test_pin_without_a_free_slot_does_not_read_the_replacement(log: Log) -> None:
    pin = pin_of(log, slots=0)
    compact(log)

    with pytest.raises(StorageError) as raised:
        read(pin)
    assert raised.type is StorageError  # `CorruptRecord` would blame the replica.
