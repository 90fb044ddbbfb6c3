"""`rayqueue log dump`, `verify` and `salvage` on the files of a log."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from hypothesis import given, strategies as st

from rayqueue.cli.log import log_commands
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, serialize_schema
from rayqueue.errors import StorageError, UnsupportedVersion
from rayqueue.server.storage import inspection
from rayqueue.server.storage.cleaner import LogCleaner
from tests.server.storage.unit.damaged_logs import DAMAGE, RECORDS, write_log
from tests.server.storage.unit.harness import (
    NO_LIMIT,
    Crash,
    FastFiles,
    PowerLoss,
    batch,
    batch_of,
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


@pytest.fixture(autouse=True)
def no_recheck_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inspection, "_RECHECK_DELAY_S", 0)


def run(*arguments: object, answer: str | None = None) -> Result:
    return CliRunner().invoke(log_commands, list(map(str, arguments)), input=answer)


def problems(directory: Path) -> list[inspection.Problem]:
    return [problem for report in inspection.verify(str(directory)) for problem in report.problems]


def salvage(directory: Path) -> None:
    inspection.salvage(inspection.plan_salvage(str(directory)))


def dumped_offsets(items) -> list[int]:
    batches = [item for item in items if isinstance(item, inspection.DumpedBatch)]
    return [item.header.base_offset for item in batches if item.rows is not None and item.rows.num_rows]


@pytest.mark.parametrize("damage", sorted(DAMAGE.keys() - {"directory"}))
def test_verify_reports_damage_and_changes_nothing(directory: Path, damage: str) -> None:
    write_log(directory, flushed=True)
    assert not problems(directory)
    DAMAGE[damage](directory)
    before = contents(directory)
    assert problems(directory) and contents(directory) == before


def test_commands_skip_a_corrupt_batch_and_report_it_once(broker: Path, directory: Path) -> None:
    write_log(directory, flushed=True)
    corrupt_record(directory, 7)
    assert [problem.offset for problem in problems(directory)] == [7]
    verified, dumped = run("verify", broker, "--json"), run("dump", directory, "-f", r"%o\n")
    assert (verified.exit_code, json.loads(verified.stdout)["problems"]) == (1, 1)
    assert (dumped.exit_code, list(map(int, dumped.stdout.split()))) == (1, [*range(7), *range(8, RECORDS)])


def test_dump_continues_while_segments_are_merged(directory: Path) -> None:
    log = open_log(directory, cleanup_policy="compact")
    for _ in range(3):
        fill(log, 2)
        log.roll_if_due(NO_LIMIT)
    items = inspection.dump(str(directory))
    first = next(items)
    assert LogCleaner(1 << 20, None, (1, 2)).clean(log, 0, 6, None)
    assert dumped_offsets([first, *items]) == list(range(6))


@pytest.mark.slow
@pytest.mark.parametrize("damage", sorted(DAMAGE.keys() - {"directory"}))
def test_salvage_keeps_every_valid_batch_and_the_original_files(broker: Path, directory: Path, damage: str) -> None:
    write_log(directory, flushed=True)
    DAMAGE[damage](directory)
    original = contents(directory)
    valid = dumped_offsets(inspection.dump(str(directory)))
    assert run("salvage", directory, "--yes").exit_code == 0
    assert contents(Path(f"{directory}.original-1")) == original
    assert run("verify", broker).exit_code == 0
    log = open_log(directory)
    assert (log.end_offset, log.corrupt_offset) == (RECORDS, None)
    fill(log, 1)
    assert read_all(log) == {offset: expected(0, RECORDS + 1)[offset] for offset in [*valid, RECORDS]}


@given(st.data(), st.booleans())
def test_salvage_loses_at_most_the_batch_with_a_flipped_bit(data: st.DataObject, without_index: bool) -> None:
    with scratch() as broker:
        directory = log_directory(broker)
        write_log(directory, flushed=True)
        path = data.draw(st.sampled_from(segment_files(directory)), label="file")
        flip_bit(path, data.draw(st.integers(0, path.stat().st_size - 1)), data.draw(st.integers(0, 7)))
        if without_index:
            path.with_suffix(".index").unlink()
        salvage(directory)
        log = open_log(directory)
        found = read_all(log)
        assert log.end_offset == RECORDS and len(found) >= RECORDS - 1
        assert found.items() <= expected(0, RECORDS).items()


@pytest.mark.slow
def test_salvage_loses_nothing_if_any_byte_of_a_schema_is_corrupt(broker: Path, monkeypatch) -> None:
    monkeypatch.setattr(inspection, "_files", FastFiles())
    template = log_directory(broker / "template")
    write_log(template, flushed=True)
    for position in range(len(serialize_schema(DEFAULT_SCHEMA))):
        shutil.copytree(broker / "template", broker / str(position))
        directory = log_directory(broker / str(position))
        flip_bit(segment_files(directory)[0], position, bit=7 if position % 2 else position // 2 % 8)
        salvage(directory)
        assert read_all(open_log(directory)) == expected(0, RECORDS)


def test_salvage_keeps_the_start_offset_and_the_leader_epochs(directory: Path) -> None:
    log = open_log(directory)
    for epoch in (1, 2, 3):
        fill(log, 2, 2, epoch=epoch)
    log.write_snapshot(12, b"state")
    log.delete_before(1)
    log.mark_corrupt(2)
    log.close()
    for offset in (2, 4):
        corrupt_record(directory, offset)
    salvage(directory)
    salvaged = open_log(directory)
    assert (salvaged.leader_epochs, salvaged.corrupt_offset) == (log.leader_epochs, None)
    assert read_all(salvaged) == expected(1, 2) | expected(6, 12)
    assert salvaged.latest_snapshot() == (12, b"state")


def test_salvage_does_not_restore_truncated_batches(directory: Path) -> None:
    log = open_log(directory)
    fill(log, 6)
    log.truncate(3)
    log.close()
    corrupt_record(directory, 2)
    segment_files(directory)[0].with_suffix(".index").unlink()
    salvage(directory)
    assert read_all(open_log(directory)) == expected(0, 2)


def test_salvage_ignores_a_batch_inside_a_record(directory: Path) -> None:
    log, inner = open_log(directory), batch(1)
    log.append([batch(0), batch_of(1, [(b"key", b"".join((inner.metadata, inner.body)))]), batch(2)], 0)
    log.close()
    (path,) = segment_files(directory)
    flip_bit(path, path.read_bytes().rindex(b"key"))
    salvage(directory)
    assert list(read_all(open_log(directory))) == [0, 2]


def test_salvage_of_a_missing_directory_starts_at_the_given_offset(directory: Path) -> None:
    assert isinstance(run("salvage", directory, "--yes").exception, StorageError)
    write_log(directory, flushed=True)
    shutil.rmtree(directory)
    assert run("salvage", directory, "--yes", "--min-end-offset", 500).exit_code == 0
    log = open_log(directory)
    fill(log, 1)
    assert read_all(log) == expected(500, 501)


@pytest.mark.slow
def test_interrupted_salvage_can_be_repeated(broker: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for changes in range(1000):
        directory, files = log_directory(broker / str(changes)), PowerLoss()
        write_log(directory, flushed=True)
        corrupt_record(directory, 7)
        original, files.changes_left = contents(directory), changes
        monkeypatch.setattr(inspection, "_files", files)
        try:
            salvage(directory)
            break
        except Crash:
            files.changes_left = None
            salvage(directory)
        finally:
            files.close()
        assert contents(Path(f"{directory}.original-1")) == original
        assert read_all(open_log(directory)) == expected(0, 7) | expected(8, RECORDS)
    assert 20 < changes < 999


@pytest.mark.parametrize("answer", ["n\n", ""])
def test_salvage_changes_nothing_without_confirmation(broker: Path, directory: Path, answer: str) -> None:
    write_log(directory, flushed=True)
    before = contents(broker)
    assert run("salvage", directory, answer=answer).exit_code != 0
    assert contents(broker) == before


def test_salvage_refuses_to_run_while_a_replica_actor_holds_its_lock(broker: Path, directory: Path) -> None:
    write_log(directory, flushed=True)
    (broker / "locks").mkdir()
    with (broker / "locks" / "replica-1").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        before = contents(broker)
        assert isinstance(run("salvage", directory, "--yes").exception, StorageError)
        assert contents(broker) == before
    assert run("salvage", directory, answer="y\n").exit_code == 0


def test_salvage_refuses_to_run_as_another_user(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_log(directory, flushed=True)
    monkeypatch.setattr(os, "geteuid", lambda: directory.stat().st_uid + 1)
    assert isinstance(run("salvage", directory, "--yes").exception, StorageError)


def test_salvage_rejects_an_unknown_version(broker: Path, directory: Path) -> None:
    log = open_log(directory)
    log.append([batch(0), with_version(batch(1), 9)], 0)
    log.close()
    before = contents(broker)
    assert isinstance(run("salvage", directory, "--yes").exception, UnsupportedVersion)
    assert contents(broker) == before
