"""Looking into files from outside: what is there, and what is wrong with it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import rayqueue.storage.verify as verifying
from rayqueue.errors import StorageError
from rayqueue.protocol.index_entries import ENTRY_SIZE
from rayqueue.protocol.ipc import END_OF_STREAM
from rayqueue.protocol.schemas import DEFAULT_SCHEMA
from rayqueue.storage.log import Log
from rayqueue.storage.verify import Problem, dump, verify
from tests.unit.storage.compaction.harness import compact_all, keyed, opened
from tests.unit.storage.harness import FastFiles, config, expected, fill, names


@pytest.fixture
def log(tmp_path: Path) -> Path:
    """21 records in three segments."""
    log = Log.open(FastFiles(), str(tmp_path / "p"), DEFAULT_SCHEMA, config(segment_bytes=8192))
    fill(log, 21)
    log.close()
    return tmp_path / "p"


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verifying, "sleep", lambda _: None)


def segments(directory: Path, suffix: str = ".arrow") -> list[Path]:
    return [directory / name for name in names(directory, suffix)]


def flip(path: Path, position: int) -> None:
    content = bytearray(path.read_bytes())
    content[position] ^= 4
    path.write_bytes(content)


def problems(path: Path) -> list[Problem]:
    return [problem for report in verify(str(path)) for problem in report.problems]


def test_a_sound_log(log: Path) -> None:
    reports = list(verify(str(log)))
    assert [report.path for report in reports] == [str(path) for path in segments(log)]
    assert sum(report.records for report in reports) == sum(report.batches for report in reports) == 21
    assert [report.closed for report in reports] == [True, True, False]
    assert [r.next_offset for r in reports] == [*(r.base_offset for r in reports[1:]), 21]
    assert problems(log) == []
    (one,) = verify(str(segments(log)[1]))
    assert (one.base_offset, one.problems) == (reports[1].base_offset, [])


def test_a_log_that_is_being_written_is_sound(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    running = Log.open(FastFiles(), str(tmp_path / "p"), DEFAULT_SCHEMA, config())
    fill(running, 3)
    mapped = verifying._mapped

    def written_meanwhile(path: str) -> Any:
        fill(running, 2)
        return mapped(path)

    monkeypatch.setattr(verifying, "_mapped", written_meanwhile)
    (report,) = verify(str(tmp_path / "p"))
    running.close()
    assert (report.records, report.problems) == (5, [])


def changed_at(monkeypatch: pytest.MonkeyPatch, file: Path, change: Callable[[], object]) -> None:
    """Something happens when this file is about to be looked at, once."""
    mapped, due = verifying._mapped, [file]

    def look(path: str) -> Any:
        if [Path(path)] == due:
            due.clear()
            change()
        return mapped(path)

    monkeypatch.setattr(verifying, "_mapped", look)


@pytest.mark.parametrize("at", [0, 1])
def test_segments_that_retention_takes_meanwhile_are_no_loss(
    log: Path, monkeypatch: pytest.MonkeyPatch, at: int
) -> None:
    running = Log.open(FastFiles(), str(log), DEFAULT_SCHEMA, config(segment_bytes=8192))
    first, second, third = (int(path.stem) for path in segments(log))
    changed_at(monkeypatch, segments(log)[at], lambda: running.delete_before(third))
    assert [(report.base_offset, report.problems) for report in verify(str(log))][at:] == [(third, [])]
    fill(running, 10)
    changed_at(monkeypatch, segments(log)[0], lambda: running.delete_before(running.log_end_offset - 1))
    assert [batch.header.last_offset for batch in dump(str(log))][-1] == running.log_end_offset - 1
    assert first < second < third
    running.close()


def test_a_segment_that_is_compacted_meanwhile_is_looked_at_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    running = opened(tmp_path / "p")
    for _ in range(120):
        running.append([keyed(running.log_end_offset, [(b"a", b"." * 300), (b"b", b"." * 300)])], 0)
    before = segments(tmp_path / "p")
    changed_at(monkeypatch, before[1], lambda: [compact_all(running) for _ in range(2)])
    reports = list(verify(str(tmp_path / "p")))
    assert len(segments(tmp_path / "p")) < len(before), "some were joined"
    assert [problem for report in reports for problem in report.problems] == []
    running.close()


@pytest.mark.parametrize("at", [0, 1])
def test_records_are_dumped_once_though_their_segments_are_joined_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at: int
) -> None:
    running = opened(tmp_path / "p")
    for number in range(120):
        running.append([keyed(running.log_end_offset, [(b"%d" % (number % 70), b"." * 300)])], 0)
    before = segments(tmp_path / "p")
    changed_at(monkeypatch, before[at], lambda: [compact_all(running) for _ in range(2)])
    seen = [when for batch in dump(str(tmp_path / "p")) for when in batch.rows["timestamp"].cast("int64").to_pylist()]
    assert len(segments(tmp_path / "p")) < len(before), "some were joined"
    assert seen == sorted(set(seen)) and set(seen) >= set(range(1_050, 1_120)), "the newest record of each key"
    running.close()


def test_every_flipped_bit_of_a_segment_is_named(log: Path) -> None:
    path = segments(log)[1]
    before = path.read_bytes()
    (report,) = verify(str(path))
    first = next(batch.position for batch in dump(str(path)))
    for position in range(first, len(before) - len(END_OF_STREAM), 61):
        flip(path, position)
        found = problems(path)
        assert found and found[0].path == str(path), position
        assert first <= found[0].position <= position
        assert report.base_offset <= found[0].offset < report.next_offset
        path.write_bytes(before)


def test_every_flipped_bit_of_an_index_is_named(log: Path) -> None:
    path = segments(log, ".index")[0]
    before = path.read_bytes()
    for position in range(0, len(before), 7):
        flip(path, position)
        found = problems(log)
        assert any(p.path == str(path) and p.position == position // ENTRY_SIZE * ENTRY_SIZE for p in found), position
        path.write_bytes(before)


@pytest.mark.parametrize(
    ("suffix", "left", "message"),
    [
        (".arrow", -20, "the data ends before it"),
        (".arrow", 100, "no schema message"),
        (".arrow", 0, "no schema message"),
        (".index", -ENTRY_SIZE, "have no index entry"),
        (".index", -3, "no whole entry"),
        (".index", 0, "have no index entry"),
    ],
)
def test_what_is_missing_is_named(log: Path, suffix: str, left: int, message: str) -> None:
    path = segments(log, suffix)[-1]
    path.write_bytes(path.read_bytes()[:left] if left else b"")
    assert any(message in problem.message for problem in problems(log))


@pytest.mark.parametrize("lost", ["missing", "empty"])
def test_a_lost_index_is_one_problem_a_segment(log: Path, lost: str) -> None:
    for path in segments(log, ".index"):
        path.unlink() if lost == "missing" else path.write_bytes(b"")
    reports = list(verify(str(log)))
    assert [len(report.problems) for report in reports] == [1, 1, 1]
    if lost == "empty":
        first = reports[0]
        about = f"offsets 0 to {first.next_offset - 1} (batches: {first.batches}) have no index entry"
        assert first.problems[0].message == about


def test_missing_files_and_a_damaged_checkpoint_are_named(log: Path) -> None:
    flip(log / "checkpoint", 5)
    assert len(problems(log)) == 1
    segments(log, ".index")[2].unlink()
    assert len(problems(log)) == 2
    segments(log)[1].unlink()
    assert len(problems(log)) > 2


def test_a_closed_segment_without_its_marker_is_named(log: Path) -> None:
    path = segments(log)[0]
    path.write_bytes(path.read_bytes()[: -len(END_OF_STREAM)])
    assert len(problems(log)) == 1


def test_a_dump_shows_headers_and_rows(log: Path) -> None:
    batches = list(dump(str(log)))
    assert [batch.header.base_offset for batch in batches] == list(range(21))
    assert all(batch.sound for batch in batches)
    assert [v for batch in batches for v in batch.rows.column("value").to_pylist()] == expected(0, 21)


def test_a_dump_goes_on_after_a_damaged_batch(log: Path) -> None:
    entry = list(dump(str(log)))[9]
    flip(Path(entry.path), entry.position + entry.length - 40)
    batches = list(dump(str(log)))
    assert [batch.header.base_offset for batch in batches if not batch.sound] == [9]
    assert batches[9].rows is None and len(batches) == 21


@pytest.mark.parametrize(("left", "about"), [(-20, "within a message"), (0, "no schema"), (100, "no schema")])
def test_a_dump_tells_what_it_cannot_read(log: Path, left: int, about: str) -> None:
    path = segments(log)[-1]
    path.write_bytes(path.read_bytes()[:left] if left else b"")
    told: list[Problem] = []
    assert 0 < len(list(dump(str(log), told.append))) < 21
    assert [problem.path for problem in told] == [str(path)] and about in told[0].message


def test_an_empty_log_has_nothing_to_report(tmp_path: Path) -> None:
    log = Log.open(FastFiles(), str(tmp_path / "p"), DEFAULT_SCHEMA, config())
    fill(log, 2)
    log.delete_before(2)
    log.close()
    assert list(verify(str(tmp_path / "p"))) == list(dump(str(tmp_path / "p"))) == []


@pytest.mark.parametrize("name", ["nothing", "empty", "file.txt"])
def test_what_is_no_log_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "file.txt").write_text("hello")
    with pytest.raises(StorageError):
        list(verify(str(tmp_path / name)))
    with pytest.raises(StorageError):
        list(dump(str(tmp_path / name)))


@pytest.mark.parametrize("gone", [slice(1), slice(2, 3), slice(3)])
def test_segments_that_are_gone_at_either_end_are_named(log: Path, gone: slice) -> None:
    lost = segments(log)[gone]
    for path in lost:
        path.unlink()
    (problem,) = problems(log)
    assert problem.offset == int(lost[0].stem) and problem.message


@pytest.mark.parametrize("at", [0, 2])
@pytest.mark.parametrize(
    ("change", "offset"), [("truncate", 3), ("truncate", 20), ("reset", 50), ("delete_before", 21)]
)
def test_ends_that_move_meanwhile_are_no_loss(
    log: Path, monkeypatch: pytest.MonkeyPatch, at: int, change: str, offset: int
) -> None:
    running = Log.open(FastFiles(), str(log), DEFAULT_SCHEMA, config(segment_bytes=8192))
    changed_at(monkeypatch, segments(log)[at], lambda: getattr(running, change)(offset))
    assert problems(log) == []
    running.close()


def test_on_a_full_disk_the_checkpoint_follows_the_deletion(log: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    running = Log.open(FastFiles(), str(log), DEFAULT_SCHEMA, config(segment_bytes=8192))
    segments(log)[0].unlink()
    monkeypatch.setattr(verifying, "sleep", lambda _: running.delete_before(int(segments(log)[0].stem)))
    assert problems(log) == []
    running.close()


@pytest.mark.parametrize("unwritten", [0, 20])
def test_a_write_under_way_is_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unwritten: int) -> None:
    running = Log.open(FastFiles(), str(tmp_path), DEFAULT_SCHEMA, config())
    fill(running, 3)
    whole = {path: path.read_bytes() for path in segments(tmp_path) + segments(tmp_path, ".index")}
    for (path, content), less in zip(whole.items(), (unwritten, ENTRY_SIZE), strict=True):
        path.write_bytes(content[: len(content) - less])
    assert len(problems(tmp_path)) == 1, "nobody finishes it"
    monkeypatch.setattr(verifying, "sleep", lambda _: [path.write_bytes(whole[path]) for path in whole])
    assert problems(tmp_path) == []
    running.close()


def test_a_segment_that_is_closed_a_moment_after_the_next_began(log: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    segment = segments(log)[1]
    whole = segment.read_bytes()
    segment.write_bytes(whole.removesuffix(END_OF_STREAM))
    assert len(problems(log)) == 1
    monkeypatch.setattr(verifying, "sleep", lambda _: segment.write_bytes(whole))
    assert problems(log) == []
