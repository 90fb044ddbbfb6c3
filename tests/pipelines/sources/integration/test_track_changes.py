"""`track_changes` and the format "paths" with a real cluster."""

from __future__ import annotations

import os
from datetime import UTC, datetime
from pathlib import Path

import pytest

import rayqueue
from rayqueue.errors import ConfigError
from rayqueue.pipelines.sources.files import stores
from tests.pipelines.sources.integration.support import file_source, write
from tests.support.cli_support import Cli
from tests.support.env import Env, unique_name

TRACKED = {"format": "binary", "track_changes": True}


@pytest.fixture(autouse=True)
def files_settle_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "SETTLE_S", 0.0)


def test_versions_are_records_and_deletions_are_tombstones(env: Env, tmp_path: Path) -> None:
    source = file_source(env, tmp_path, **TRACKED)
    for path in ("deleted", "edited", "emptied", "sub/last"):
        write(tmp_path / path, "old")
    source.run_once()
    (tmp_path / "deleted").unlink()
    (tmp_path / "sub/last").unlink()
    (tmp_path / "sub/last").symlink_to("nowhere")
    write(tmp_path / "edited", "new")
    write(tmp_path / "emptied", "")
    assert source.run_once().failed_files == 1
    assert source.states() == {"sub/last": "missing"}
    with pytest.raises(ConfigError):
        env.admin.retry_files(source.name, "edited", "delete")
    assert Cli(env.servers).json("ingest", "retry", source.name, "--rows", "delete", "--yes")["retried"] == ["sub/last"]
    assert source.run_once().failed_files == 0
    records = [(Path(os.fsdecode(one.key)).name, one.value and one.value["bytes"]) for one in env.read(source.target)]
    assert records[4:] == [("deleted", None), ("edited", b"new"), ("emptied", None), ("last", None)]
    assert [file.path for file in env.admin.list_files(source.name, "done")] == ["edited", "emptied"]


@pytest.mark.slow
@pytest.mark.parametrize("tracks", [False, True])
def test_paths_describe_a_file_of_any_size(env: Env, tmp_path: Path, tracks: bool) -> None:
    video = tmp_path / "camera=north/a.mp4"
    write(video, "")
    os.truncate(video, 1 << 36)
    source = file_source(env, tmp_path, format="paths", track_changes=tracks)
    rows = []
    with source.running():
        for time_s in (1, 2, 3):
            os.utime(video, (time_s, time_s))
            assert source.catch_up().failed_files == 0
            modified = datetime.fromtimestamp(time_s, UTC)
            rows.append({"path": str(video), "size": 1 << 36, "modified": modified, "camera": "north"})
    assert source.rows()[-3:] == rows if tracks else len(source.rows()) == 1


def test_deployment_that_cannot_track_changes_is_rejected(env: Env, tmp_path: Path) -> None:
    compacted = {"cleanup.policy": "compact"}
    for key, config in [
        ("path", {}),
        ("id", compacted),
        ("path", {**compacted, "partition.by": "id"}),
        ("path", {**compacted, "partitioner": "round_robin"}),
    ]:
        target = unique_name("target")
        env.admin.create_topic(target, schema={"path": str, "id": str, "bytes": bytes}, key_column=key, config=config)
        with pytest.raises(ConfigError):
            file_source(env, tmp_path, target, **TRACKED)
    for tracks in (False, True):
        first = file_source(env, tmp_path, format="binary", track_changes=tracks)
        file_source(env, tmp_path, first.target, name=first.name, format="binary", track_changes=tracks)
        with pytest.raises(ConfigError):
            file_source(env, tmp_path, first.target, name=first.name, format="binary", track_changes=not tracks)
    with pytest.raises(ConfigError):
        rayqueue.ingest_files(tmp_path, "rows", format="csv", track_changes=True, bootstrap_servers=env.servers)
    with pytest.raises(ConfigError):
        rayqueue.ingest_files(tmp_path, "rows", allow_overwrites=True, bootstrap_servers=env.servers, **TRACKED)
