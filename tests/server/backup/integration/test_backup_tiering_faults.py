"""Tests of tiered topics in a backup that pause a part of an `InProcessCluster`, or decode its objects."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from rayqueue import errors
from rayqueue.common.format.backup import BackupStore
from rayqueue.common.format.tiered.manifests import Journal, Manifest, TopicDescriptor
from rayqueue.server.backup.restore import choose_backup
from rayqueue.server.backup.tiered import verify_tiered
from rayqueue.server.tiering.committer import TableCommitter
from rayqueue.testing import wait_until
from tests.server.backup.acceptance.tiered_sites import TOPIC, TieredSite, create, upload
from tests.support.env import TIMEOUT
from tests.support.iceberg_support import WITH_TABLE, IncrementalReader, scan, wait_for_table
from tests.support.tiering_support import (
    TIERED,
    contents,
    data_files,
    directory_of,
    newest_object,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


@pytest.fixture
def site(tmp_path: Path) -> TieredSite:
    return TieredSite(tmp_path)


def verify(site: TieredSite) -> list[tuple[str, int, str]]:
    chosen = choose_backup(BackupStore.open(str(site.store)), "copy")
    assert chosen is not None
    return list(verify_tiered(chosen.state()))


def test_idle_cluster_releases_files_and_then_stops_taking_backups(site: TieredSite) -> None:
    store = BackupStore.open(str(site.store))

    def has_equal_backups() -> bool:
        entry = store.newest()
        assert entry is not None
        return len({backup.index.crc for backup in entry.backups}) == 1

    with (
        site.run(config={"backup.interval.ms": 100, "backup.retention.ms": 0}) as env,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr("rayqueue.server.backup.manager.IDLE_INTERVALS", 3)
        create(env, TIERED, 0)
        directory = directory_of(env, TOPIC)
        env.admin.create_backup()
        env.admin.delete_records({(TOPIC, 0): 1})
        wait_until(lambda: not data_files(env, TOPIC), TIMEOUT)
        env.admin.create_backup()
        wait_until(has_equal_backups, TIMEOUT)
        assert env.admin.create_backup().number == env.admin.create_backup().number
        env.admin.delete_topic(TOPIC)
        wait_until(lambda: not directory.exists(), TIMEOUT)


def test_table_that_is_behind_the_cut_never_shows_the_undone_records(site: TieredSite) -> None:
    with pytest.MonkeyPatch.context() as patch:
        with site.run(is_lost=True) as old:
            create(old, WITH_TABLE, 0)
            reader = IncrementalReader(wait_for_table(old, TOPIC, 1))
            patch.setattr(TableCommitter, "has_work", lambda *_: False)
            upload(old, 1)
            old.admin.create_backup()
            upload(old, 100)
        with site.run(restore="force") as second:
            upload(second, 2)
    with site.run():
        assert reader.read(2, "value") == [b"1", b"2"]


@pytest.mark.parametrize("is_table_late", [False, True])
def test_column_that_was_added_after_the_cut_can_get_another_type(site: TieredSite, is_table_late: bool) -> None:
    with site.run(is_lost=True) as old:
        old.admin.create_topic(TOPIC, partitions=1, schema=pa.schema({"id": pa.int64()}), config=WITH_TABLE)
        old.write_table(TOPIC, pa.table({"id": [0]}))
        wait_for_table(old, TOPIC, 1)
        old.admin.create_backup()
        old.admin.alter_topic_schema(TOPIC, add={"extra": pa.string()})
        old.write_table(TOPIC, pa.table({"id": [100, 101], "extra": ["a", "b"]}))
        wait_for_table(old, TOPIC, 3)
    with pytest.MonkeyPatch.context() as patch:
        if is_table_late:
            patch.setattr(TableCommitter, "has_work", lambda *_: False)
        with site.run(restore="force") as new:
            if not is_table_late:
                assert "extra" not in scan(wait_for_table(new, TOPIC, 1)).column_names
            new.admin.alter_topic_schema(TOPIC, add={"extra": pa.float64()})
            new.write_table(TOPIC, pa.table({"id": [1], "extra": [0.5]}))
            patch.undo()
            rows = scan(wait_for_table(new, TOPIC, 2)).select(["id", "extra"])
            assert rows.to_pydict() == {"id": [0, 1], "extra": [None, 0.5]}


@pytest.mark.parametrize("kind", [TopicDescriptor, Manifest])
def test_restore_that_has_lost_does_not_change_the_topics_of_the_winner(
    site: TieredSite, monkeypatch: pytest.MonkeyPatch, kind: type
) -> None:
    """The loser pauses before a write, so the winner also finds what a crash at that point would leave."""
    with site.run(is_lost=True) as old:
        create(old, TIERED, 0)
        old.admin.create_backup()
        upload(old, 100)
    append = Journal.append

    def append_after_another_restore(journal: Journal[Any], entry: Any) -> None:
        if isinstance(entry, kind) and entry.generation > 1:
            monkeypatch.undo()
            with site.run(restore="force") as winner:
                upload(winner, 1)
            left_by_winner.update(objects())
        append(journal, entry)

    def objects() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in site.history.rglob("*") if path.is_file()}

    left_by_winner: dict[Path, bytes] = {}
    monkeypatch.setattr(Journal, "append", append_after_another_restore)
    with pytest.raises(errors.RemoteLogFenced), site.run(restore="force"):
        pass
    assert objects() == left_by_winner
    with site.run() as new:
        assert new.read_numbers(TOPIC) == [0, 1]


@pytest.mark.parametrize("is_manifest", [True, False])
def test_missing_object_is_reported_and_the_restore_changes_nothing(site: TieredSite, is_manifest: bool) -> None:
    with site.run() as old:
        create(old, TIERED, 0)
        manifest = newest_object(directory_of(old, TOPIC) / "manifests" / "0")
        (file,) = data_files(old, TOPIC)
    assert verify(site) == [(str(path), path.stat().st_size, "") for path in (manifest, file)]
    data = bytearray(file.read_bytes())
    data[4:40] = bytes(36)
    file.write_bytes(data)
    assert [uri for uri, _, problem in verify(site) if problem] == [str(file)]
    missing = manifest if is_manifest else file
    missing.unlink()
    assert [uri for uri, _, problem in verify(site) if problem] == [str(missing)]
    before = contents(site.history), site.objects()
    with pytest.raises(errors.CorruptRemoteObject, match=missing.name), site.run():
        pass
    with site.run(restore="copy") as copy:
        assert TOPIC in copy.admin.list_topics()
    assert (contents(site.history), site.objects()) == before
