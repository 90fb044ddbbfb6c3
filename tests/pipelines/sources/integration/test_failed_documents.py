"""The advice for the documents and the deletions that have become dead letters of a later stage."""

from __future__ import annotations

import sys
from pathlib import Path

import pyarrow as pa
import pytest

from rayqueue.admin import ledgers
from rayqueue.common.protocol.dead_letters import SUPERSEDED
from rayqueue.errors import ConfigError, RequestTimeout
from rayqueue.pipelines.sources.files import stores
from tests.pipelines.sources.integration.support import LocalSource, file_source, write
from tests.pipelines.stages.integration.support import new_spec, running, wait_for_progress, with_entry
from tests.support.cli_support import FAILURE, Cli, advised
from tests.support.env import Env, unique_name
from tests.support.stored_stage import StoredStage

TRACKED = {"format": "binary", "track_changes": True}


@pytest.fixture(autouse=True)
def files_settle_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "SETTLE_S", 0.0)


def failed_reader(env: Env, source: LocalSource, *paths: Path) -> str:
    stage = StoredStage(source.spec.connection, unique_name("stage"), source.target, "", "", env.topic())
    stage.give_up(len(paths), dict(enumerate(map(bytes, paths))))
    return stage.group_id


@pytest.mark.slow
def test_advice_brings_a_database_behind_a_model_up_to_date(env: Env, tmp_path: Path) -> None:
    database: dict[str, bytes] = {}
    failing: set[str] = set()

    def store(batch: pa.Table) -> None:
        for row in batch.to_pylist():
            if (name := Path(row["path"]).name) in failing:
                raise ValueError(name)
            if row["tombstone"]:
                database.pop(name, None)
            else:
                database[name] = row["bytes"]

    cli = Cli(env.servers)
    source = file_source(env, tmp_path, **TRACKED)
    schema = pa.schema({"path": pa.string(), "bytes": pa.binary()})
    results = env.topic(schema=schema, key_column="path", config={"cleanup.policy": "compact"})
    model = with_entry(new_spec(env, lambda batch: batch, 0, source=source.target, target=results))
    options = {"columns": ("path", "bytes", "tombstone"), "dead_letter_topic": env.topic(), "max_retries": 0}
    sink = with_entry(new_spec(env, store, 0, source=results, targets=(), **options))
    for name in ("deleted", "edited", "emptied", "returned", "witness"):
        write(tmp_path / name, "old")
    with running(model), running(sink) as run:
        wait_for_progress(env, sink, run, source.run_once().records_out)
        failing.update(["deleted", "edited", "emptied", "returned"])
        (tmp_path / "deleted").unlink()
        (tmp_path / "returned").unlink()
        write(tmp_path / "edited", "new")
        write(tmp_path / "emptied", "")
        source.run_once()
        write(tmp_path / "witness", "new")
        wait_for_progress(env, sink, run, source.run_once().records_out)
        assert len(database) == 5

        failing.clear()
        write(tmp_path / "returned", "back")
        source.run_once()
        with source.running():
            cli.follow(cli("stage", "describe", sink.group_id).stdout, "retry")
        wait_for_progress(env, sink, run, source.run_once().records_out)
    assert database == {"edited": b"new", "returned": b"back", "witness": b"new"}
    assert "dead-letters" not in advised(cli("stage", "describe", sink.group_id).stdout)
    assert source.run_once().records_out == 15 and not source.files()  # A new worker repeats no request.


@pytest.mark.slow
def test_each_document_goes_to_its_own_source_and_a_missing_one_keeps_its_record(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths = [tmp_path / "a.txt", tmp_path / "b.md"]
    for path in paths:
        write(path, "text")
    first = file_source(env, tmp_path, pattern="*.txt", **TRACKED)
    second = file_source(env, tmp_path, first.target, pattern="*.md", **TRACKED)
    assert [source.run_once().records_out for source in (first, second)] == [1, 1]
    paths[0].unlink()  # The source has no witness.
    monkeypatch.setattr(ledgers, "REWRITE_TIMEOUT_S", 0)
    with pytest.raises(RequestTimeout):  # The sources are stopped, but the requests are stored.
        env.admin.retry_files(first.name, rows="all", failed_in=failed_reader(env, first, *paths, tmp_path / "c.pdf"))
    assert [source.run_once().records_out for source in (first, second)] == [1, 2]
    paths[1].unlink()
    assert first.with_options(pattern="*").run_once().records_out == 1  # An old request deletes nothing.


def test_source_that_has_never_read_a_document_does_not_delete_it(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "volume/a", "text")
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/link").symlink_to(tmp_path / "volume")
    owner = file_source(env, tmp_path / "docs", follow_links=True, **TRACKED)
    other = file_source(env, tmp_path / "docs", owner.target, **TRACKED)
    assert [source.run_once().records_out for source in (owner, other)] == [1, 0]
    with owner.running():
        env.admin.retry_files(owner.name, rows="all", failed_in=failed_reader(env, owner, tmp_path / "docs/link/a"))
    assert [source.run_once().records_out for source in (owner, other)] == [2, 0]


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems reject such a name.")
def test_document_whose_key_differs_from_its_name_is_not_deleted(env: Env, tmp_path: Path) -> None:
    write(tmp_path / "a\udcff", "text")
    source = file_source(env, tmp_path, **TRACKED)
    source.run_once()
    (row,) = source.rows()
    with source.running():
        env.admin.retry_files(source.name, rows="all", failed_in=failed_reader(env, source, Path(row["path"])))
    assert source.rows() == [row, row]


def test_letters_remain_unless_all_of_their_documents_were_written(
    env: Env, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = file_source(env, tmp_path, **TRACKED)
    source.run_once()
    foreign = failed_reader(env, source, tmp_path / "a", Path("elsewhere/b"))
    Cli(env.servers)("ingest", "retry", source.name, "--rows", "all", "--failed-in", foreign, "--yes", status=FAILURE)
    reader = failed_reader(env, source, tmp_path / "a")
    with pytest.raises(ConfigError):
        env.admin.retry_files(source.name, failed_in=reader)
    unrelated = file_source(env, tmp_path, **TRACKED)
    unrelated.run_once()
    monkeypatch.setattr(ledgers, "REWRITE_TIMEOUT_S", 0)
    with pytest.raises(ConfigError):
        env.admin.retry_files(unrelated.name, rows="all", failed_in=reader)
    with pytest.raises(RequestTimeout):
        env.admin.retry_files(source.name, rows="all", failed_in=reader)
    assert [env.admin.describe_stage(name).waiting_dead_letters for name in (foreign, reader)] == [2, 1]


def test_letter_of_a_superseded_version_needs_no_repair(env: Env, tmp_path: Path) -> None:
    source = file_source(env, tmp_path, **TRACKED)
    source.run_once()
    stage = StoredStage(source.spec.connection, unique_name("stage"), source.target, "", "", env.topic())
    stage.give_up(1, omitted=SUPERSEDED)
    assert env.admin.retry_files(source.name, rows="all", failed_in=stage.group_id) == []
    assert not env.admin.describe_stage(stage.group_id).waiting_dead_letters
