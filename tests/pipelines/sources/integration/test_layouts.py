"""How a source finds, stores and reports the layout of its files."""

from __future__ import annotations

import logging
from unittest import mock

import pytest

from rayqueue.pipelines.sources.files import stores
from rayqueue.pipelines.sources.formats.delimited import CsvReader
from tests.pipelines.sources.integration.support import file_source, write

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def files_settle_at_once(monkeypatch):
    monkeypatch.setattr(stores, "SETTLE_S", 0.0)


@pytest.mark.parametrize("has_letters", [True, False])
def test_ambiguous_file_creates_no_topic_and_stops_no_other_file(env, tmp_path, has_letters):
    write(tmp_path / "a.csv", "1,1.5\n2,2.5\n")
    source = file_source(env, tmp_path, has_letters=has_letters, add_columns=True)
    with source.running():
        assert source.catch_up().failed_files == 1
        assert source.target not in env.admin.list_topics()
        assert "column_names" in source.files()["a.csv"].error
        write(tmp_path / "b.csv", "Rides;\nn;km\n3;3.5\n")
        source.catch_up()
        env.admin.retry_files(source.name)
        source.catch_up()
    assert (source.rows(), source.states()) == ([{"n": 3, "km": 3.5}], {"a.csv": "failed"})

    decided = source.with_options(reader_options={"column_names": ["n", "km"]})
    env.admin.retry_files(source.name)
    assert decided.run_once().failed_files == 0
    assert source.column() == [3, 1, 2]


def test_file_is_read_for_the_topic_that_the_user_creates_later(env, tmp_path):
    write(tmp_path / "a.csv", "country,2025,2026\nPeru,1,2\n")
    source = file_source(env, tmp_path)
    with source.running():
        assert source.catch_up().failed_files == 1
        env.admin.create_topic(source.target, schema={"country": str, "2025": int, "2026": int})
        env.admin.retry_files(source.name)
        assert source.catch_up().failed_files == 0
    assert source.rows() == [{"country": "Peru", "2025": 1, "2026": 2}]


def test_new_topic_is_reported_with_its_odd_columns(env, tmp_path, caplog):
    write(tmp_path / "a.csv", "n,km\n1,1.5\n2,#DIV/0!\n3,2.5\n")
    with caplog.at_level(logging.WARNING, "rayqueue.stage"):
        file_source(env, tmp_path)
    assert "'n' (int64), 'km' (string)" in caplog.text
    assert "#DIV/0!" in caplog.text


def test_file_continues_with_its_stored_layout(env, tmp_path):
    text = "title\nn;km\n1;1,5\n"
    write(tmp_path / "a.csv", text)
    source = file_source(env, tmp_path, env.topic(schema={"n": int, "km": float}))
    source.run_once()
    write(tmp_path / "a.csv", f"{text};\n2;2,5\n")
    with mock.patch.object(CsvReader, "choose_layout", side_effect=AssertionError):
        source.run_once()
    assert (source.column("km"), source.states()) == ([1.5, 2.5], {})


def test_repair_can_remove_the_title(env, tmp_path):
    write(tmp_path / "a.csv", "Rides\nn,km\n1,1.5\n2,far\n")
    source = file_source(env, tmp_path, env.topic(schema={"n": int, "km": float}))
    with source.running():
        source.catch_up()
        write(tmp_path / "a.csv", "n,km\n1,1.5\n2,2.5\n")
        source.catch_up()
    assert (source.column(), source.states()) == ([1, 2], {})


def test_overwritten_file_can_have_another_layout(env, tmp_path):
    write(tmp_path / "a.csv", "Rides\nn,km\n1,1.5\n")
    source = file_source(env, tmp_path, env.topic(schema={"n": int, "km": float}), allow_overwrites=True)
    with source.running():
        source.catch_up()
        write(tmp_path / "a.csv", "n,km\n2,2\n")  # The stored layout would find two columns with one name.
        source.catch_up()
    assert (source.column(), source.states()) == ([1, 2], {})
