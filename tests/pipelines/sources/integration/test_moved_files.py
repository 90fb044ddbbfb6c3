"""Files that move between the shards of several workers, and the decision about a held file."""

from __future__ import annotations

from pathlib import Path

import pytest

from rayqueue.pipelines.sources.files import stores
from tests.pipelines.sources.integration.support import file_source, numbers_source, write
from tests.support.env import Env

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def no_settling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "SETTLE_S", 0.0)


def test_workers_hand_over_the_files_of_a_renamed_directory(env: Env, tmp_path: Path) -> None:
    for number in range(20):
        write(tmp_path / f"in/{number}.csv", f"n\n{number}\n")
    write(tmp_path / "in/bad.csv", "n\n20\nx\n")
    source = numbers_source(env, tmp_path)
    with source.running(0), source.running(1):
        source.wait_until(lambda: len(env.admin.describe_group(source.name).members) == 2, "both workers to join")
        source.catch_up()
        (tmp_path / "in").rename(tmp_path / "processed")
        with open(tmp_path / "processed/0.csv", "a") as file:
            file.write("21\n")
        status = source.catch_up()
    assert sorted(source.column()) == list(range(22))
    assert (source.states(), status.failed_files, status.dead_letters) == ({"processed/bad.csv": "failed"}, 1, 1)
    assert {file.path.partition("/")[0] for file in env.admin.list_files(source.name, "done")} == {"processed"}


def test_moved_file_keeps_the_columns_of_its_first_directory(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "city=Oslo/a.csv", "n\n1\n")
    source = file_source(env, tmp_path, include_paths=True)
    source.run_once()
    (tmp_path / "city=Oslo/a.csv").rename(tmp_path / "a.done")
    write(tmp_path / "a.done", "n\n1\n2\n")
    source.run_once()
    assert source.rows()[1:] == [{"n": 2, "city": "Oslo", "path": str(tmp_path / "a.done")}]


def test_overwritten_file_gets_the_columns_of_its_current_directory(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "city=Oslo/a.csv", "n\n1\n")
    source = file_source(env, tmp_path, allow_overwrites=True)
    source.run_once()
    (tmp_path / "city=Oslo").rename(tmp_path / "city=Rome")
    source.run_once()
    write(tmp_path / "city=Rome/a.csv", "n\n2\n")
    source.run_once()
    assert source.rows() == [{"n": 1, "city": "Oslo"}, {"n": 2, "city": "Rome"}]


@pytest.mark.parametrize("name", ["b.jsonl.1", "b.done"])
def test_file_that_was_empty_keeps_its_format(env: Env, tmp_path: Path, name: str) -> None:
    write(tmp_path / "b.jsonl", "")
    source = numbers_source(env, tmp_path)
    source.run_once()
    write(tmp_path / "b.jsonl", '{"n": 1}\n')
    (tmp_path / "b.jsonl").rename(tmp_path / name)
    write(tmp_path / "b.jsonl", '{"n": 2}\n')
    source.run_once()
    assert (sorted(source.column()), source.states()) == ([1, 2], {})


@pytest.mark.parametrize(("rows", "expected"), [("all", [1, 1, 2]), ("missing", [1, 2])])
def test_held_file_waits_for_a_decision(env: Env, tmp_path: Path, rows: str, expected: list[int]) -> None:
    write(tmp_path / "a.csv", "n\n1\n")
    source = numbers_source(env, tmp_path)
    with source.running():
        source.catch_up()
        (tmp_path / "a.csv").rename(tmp_path / "b.csv")
        write(tmp_path / "a.csv", "n\n1\n2\n")
        assert (source.catch_up().failed_files, source.states()) == (1, {"a.csv": "held"})
        assert env.admin.retry_files(source.name) == []
        env.admin.retry_files(source.name, ["a.csv"], rows)
        assert source.catch_up().failed_files == 0
    assert source.column() == expected
