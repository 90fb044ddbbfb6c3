"""What a file source does with the fields that its target lacks."""

from __future__ import annotations

import json
from pathlib import Path

import pyarrow as pa
import pytest

from rayqueue.pipelines.sources.files import stores
from rayqueue.pipelines.sources.ledger_input import MAX_LETTERS_IN_A_ROW
from tests.pipelines.sources.integration.support import file_source, numbers_source, parquet, write
from tests.support.cli_support import Cli
from tests.support.env import Env


@pytest.fixture(autouse=True)
def files_settle_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "SETTLE_S", 0.0)


def test_unknown_field_fails_its_row_and_unknown_column_its_file(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.jsonl", '{"n": 1}\n{"n": 2, "x": 0}\n{"n": 3}\n')
    write(tmp_path / "b.csv", "n,x\n4,0\n5,0\n")
    write(tmp_path / "README.txt", "Two\nlines\n")
    source = numbers_source(env, tmp_path)
    with source.running():
        assert (source.catch_up().dead_letters, source.column()) == (3, [1, 3])
        env.admin.alter_topic_schema(source.target, add={"x": pa.int64()})
        env.admin.retry_files(source.name)
        source.catch_up()
    assert (sorted(source.column()), source.states()) == ([1, 2, 3, 4, 5], {"README.txt": "failed"})


@pytest.mark.slow
def test_columns_selects_fields_in_every_format(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "day=1/a.json", '[{"n": 1, "x": {"y": 1}}, {"n": 2, "x": 5}]\n')
    write(tmp_path / "b.csv", b"x,n\n\xff,3\n")
    write(tmp_path / "c.parquet", parquet(n=[4], x=["a"]))
    write(tmp_path / "d.csv", "x,y\n1,2\n")
    write(tmp_path / "e.json", '{"Records": [{"n": 5}]}\n')
    source = file_source(env, tmp_path, columns=("n",), add_columns=True)
    source.run_once()
    assert sorted(source.rows(), key=str) == [{"n": number} for number in (1, 2, 3, 4)]
    assert source.states() == {"d.csv": "failed", "e.json": "failed"}


@pytest.mark.slow
def test_null_field_gets_the_type_of_its_first_value(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a.jsonl", '{"tip": null, "users": [{"id": 1, "age": null}]}\n')
    write(tmp_path / "a.csv", "n,km\n1,\n")
    source = file_source(env, tmp_path, add_columns=True)
    row = {"n": 2, "km": 3, "tip": 0.5, "users": [{"id": 2, "age": 30}], "car": {"id": 1, "seats": 4}}
    with source.running():
        write(tmp_path / "b.jsonl", '{"car": {"id": 1, "seats": null}}\n')
        source.catch_up()
        write(tmp_path / "c.jsonl", json.dumps(row) + "\n")
        assert source.catch_up().dead_letters == 0
    assert source.rows()[-1] == row


@pytest.mark.slow
def test_keys_that_are_data_leave_room_for_a_repair(env: Env, tmp_path: Path) -> None:
    target = env.topic(schema=pa.schema({"cart": pa.struct({"sku": pa.int64()})}))
    source = file_source(env, tmp_path, target, add_columns=True)
    with source.running():
        for file in "abcdef":
            write(tmp_path / f"{file}.jsonl", json.dumps({"cart": {f"{file}{n}": 1 for n in range(90)}}) + "\n")
        assert source.catch_up().dead_letters == 1
        env.admin.alter_topic_schema(target, rename={"cart": "old"}, add={"cart": pa.json_()})
        env.admin.retry_files(source.name)
        assert source.catch_up().records_out == 6


@pytest.mark.slow
def test_source_whose_recent_rows_all_fail_reports_a_problem(env: Env, tmp_path: Path) -> None:
    bad_rows = MAX_LETTERS_IN_A_ROW * '{"m": 1}\n'
    source = numbers_source(env, tmp_path)
    with source.running() as worker:
        write(tmp_path / "a.jsonl", bad_rows + '{"n": 1}\n')
        source.catch_up()
        assert not worker.report().problem
        write(tmp_path / "b.jsonl", '{"n": 2}\n' + bad_rows)
        source.catch_up()
        assert ".jsonl" in Cli(env.servers).follow(worker.report().problem, "dead-letters", "--json").stdout
        env.admin.retry_files(source.name, ["a.jsonl", "b.jsonl"], rows="none")
        source.catch_up()
        assert not worker.report().problem
