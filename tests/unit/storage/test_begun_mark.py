"""A log whose files are gone is told from one that has not begun."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from rayqueue.errors import CorruptRecord
from rayqueue.protocol.schemas import DEFAULT_SCHEMA, serialize_schema
from rayqueue.storage.files import AppendFile
from rayqueue.storage.log import Log
from rayqueue.storage.segment import Segment
from tests.unit.storage.harness import FastFiles, config, expected, fill, open_log, values


def opened(directory: Path, files: FastFiles | None = None) -> Log:
    mark = str(directory / "begun" / "p")
    settings = config(segment_bytes=4096)
    return Log.open(files or FastFiles(), str(directory / "partitions" / "p"), DEFAULT_SCHEMA, settings, mark)


def log_gone(directory: Path) -> None:
    shutil.rmtree(directory / "partitions" / "p")


def all_logs_gone(directory: Path) -> None:
    shutil.rmtree(directory / "partitions")


def files_gone(directory: Path, pattern: str = "*") -> None:
    for path in (directory / "partitions" / "p").glob(pattern):
        path.unlink()


def segments_gone(directory: Path) -> None:
    files_gone(directory, "0*")


def checkpoint_and_tail_gone(directory: Path) -> None:
    files_gone(directory, "checkpoint")
    newest = max((directory / "partitions" / "p").glob("*.arrow"))
    newest.unlink()
    newest.with_suffix(".index").unlink()


@pytest.mark.parametrize("was_killed", [True, False])
@pytest.mark.parametrize("lose", [log_gone, all_logs_gone, files_gone, segments_gone, checkpoint_and_tail_gone])
def test_a_log_that_has_lost_files_is_short_until_that_is_accepted(
    tmp_path: Path, lose: Callable[[Path], None], was_killed: bool
) -> None:
    log = opened(tmp_path)
    fill(log, 12)
    assert log.segment_count > 1
    if not was_killed:
        log.close()
    lose(tmp_path)
    for _ in range(2):  # a process may end before it has told anybody
        assert opened(tmp_path).is_short
    log = opened(tmp_path)
    end = log.log_end_offset
    assert end < 12
    log.accept_end()
    log = opened(tmp_path)
    assert not log.is_short
    fill(log, 3)
    assert values(opened(tmp_path)) == expected(0, end + 3)


def nothing(log: Log) -> None:
    """It has not begun."""


def expire(log: Log) -> None:
    fill(log, 3)
    log.enforce_retention(1 << 50, log.log_end_offset)


def cut_to_nothing(log: Log) -> None:
    fill(log, 3)
    log.truncate(0)


def begin_elsewhere(log: Log) -> None:
    log.reset(7)


@pytest.mark.parametrize("was_killed", [True, False])
@pytest.mark.parametrize("empty", [nothing, expire, cut_to_nothing, begin_elsewhere])
def test_an_empty_log_has_lost_nothing(tmp_path: Path, empty: Callable[[Log], None], was_killed: bool) -> None:
    log = opened(tmp_path)
    empty(log)
    assert log.log_start_offset == log.log_end_offset
    if not was_killed:
        log.close()
    again = opened(tmp_path)
    assert not again.is_short and again.log_end_offset == log.log_end_offset


def test_a_log_that_has_not_begun_costs_nothing(tmp_path: Path) -> None:
    opened(tmp_path).close()
    assert not list(tmp_path.iterdir())


def test_a_log_that_was_emptied_before_it_was_opened_again_is_missed_too(tmp_path: Path) -> None:
    """Its offsets must not be given again."""
    begin_elsewhere(opened(tmp_path))
    log_gone(tmp_path)
    assert opened(tmp_path).is_short


@pytest.mark.parametrize("was_killed", [True, False])
def test_a_log_of_an_earlier_version_is_noted_when_it_is_opened(tmp_path: Path, was_killed: bool) -> None:
    log = open_log(tmp_path / "partitions" / "p")
    fill(log, 3)
    if not was_killed:
        log.close()
    assert not opened(tmp_path).is_short
    assert not opened(tmp_path).is_short
    log_gone(tmp_path)
    assert opened(tmp_path).is_short


def test_a_log_whose_first_segment_was_left_empty_is_missed_too(tmp_path: Path) -> None:
    """Its process died before the first record was written."""
    directory = tmp_path / "partitions" / "p"
    directory.mkdir(parents=True)
    Segment.create(FastFiles(), str(directory), 0, serialize_schema(DEFAULT_SCHEMA))
    fill(opened(tmp_path), 3)
    log_gone(tmp_path)
    assert opened(tmp_path).is_short


def test_a_mark_that_cannot_be_made_does_not_hold_up_the_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class NoMarks(FastFiles):
        def open_append(self, path: str, create: bool = True) -> AppendFile:
            if "begun" in path:
                raise OSError(errno.EACCES, os.strerror(errno.EACCES), path)
            return super().open_append(path, create)

    log = opened(tmp_path, NoMarks())
    fill(log, 3)
    assert caplog.text
    assert values(log) == expected(0, 3)
    opened(tmp_path)
    log_gone(tmp_path)
    assert opened(tmp_path).is_short


def test_a_first_segment_that_is_gone_is_missed_by_every_start_until_it_is_forgotten(tmp_path: Path) -> None:
    log = opened(tmp_path)
    fill(log, 20, count=3)
    log.close()
    first, second, *_ = sorted((tmp_path / "partitions" / "p").glob("*.arrow"))
    first.unlink()
    for _ in range(2):
        log = opened(tmp_path)
        assert log.is_short and log.hole == (0, int(second.stem))
        log.accept_end()
    log.forget_hole()
    log = opened(tmp_path)
    assert not log.is_short and log.hole is None and log.lacks_records


def test_a_hole_that_nobody_could_fill_is_not_missed_again(tmp_path: Path) -> None:
    log = opened(tmp_path)
    fill(log, 20, count=3)
    log.close()
    _, second, third, *_ = sorted((tmp_path / "partitions" / "p").glob("*.arrow"))
    second.unlink()
    log = opened(tmp_path)
    log.accept_end()
    log.forget_hole()
    log = opened(tmp_path)
    assert (log.is_short, log.hole, log.damaged_below) == (False, None, int(third.stem))
    log.reset(0)
    assert log.damaged_below == 0


def with_accepted_hole(tmp_path: Path) -> list[Path]:
    """The segments of a log that has lost the fourth."""
    log = opened(tmp_path)
    fill(log, 60, count=3)
    log.close()
    segments = sorted((tmp_path / "partitions" / "p").glob("*.arrow"))
    segments[3].unlink()
    log = opened(tmp_path)
    log.accept_end()
    log.forget_hole()
    log.close()
    return segments


def test_a_new_loss_before_an_accepted_hole_is_missed(tmp_path: Path) -> None:
    segments = with_accepted_hole(tmp_path)
    segments[1].unlink()
    assert opened(tmp_path).hole == (0, int(segments[2].stem))


@pytest.mark.parametrize(("how", "number"), [("truncate", 1), ("reset", 0), ("delete_before", 5)])
def test_a_log_lacks_records_until_its_accepted_hole_is_gone(tmp_path: Path, how: str, number: int) -> None:
    segments = with_accepted_hole(tmp_path)
    log = opened(tmp_path)
    assert log.lacks_records and log.hole is None
    getattr(log, how)(int(segments[number].stem))
    assert not log.lacks_records
    assert not opened(tmp_path).lacks_records, "also after a kill"


@pytest.mark.parametrize("inside", [0, 1])
def test_a_start_in_a_hole_is_missing_and_not_out_of_range(tmp_path: Path, inside: int) -> None:
    """Whoever is told that it is out of range goes to the start, which is here."""
    hole, after = (int(path.stem) for path in with_accepted_hole(tmp_path)[3:5])
    log = opened(tmp_path)
    start = log.delete_before(hole + inside)
    with pytest.raises(CorruptRecord):
        log.read(start, 1, after + 3)
    log.delete_before(after)
    assert log.read(after, 1, after + 3) is not None and not log.lacks_records
