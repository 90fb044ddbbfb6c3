"""The restore of a backup whose stores have been copied or moved. No server runs."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from rayqueue import errors
from rayqueue.common.format.backup import BackupStore
from rayqueue.common.format.tiered.manifests import RemoteTopic, TableState
from rayqueue.common.format.tiered.store import DirectoryStore
from rayqueue.common.metadata.records import ConfigRecord, RemoteDeletionRecord, RemoteLogRecord
from rayqueue.common.metadata.state import ICEBERG_ENABLE, ClusterState
from rayqueue.server.backup import relocation, tiered
from rayqueue.server.controller.topics import REMOTE_STORAGE_ENABLE, directory_prefix
from tests.server.backup.unit.support import TieredCluster
from tests.support.tiering_support import contents


class Buckets(TieredCluster):
    """Each bucket is a directory with the stores `backup` and `history`. The original's bucket is `prod`."""

    def __init__(self, root: Path) -> None:
        (root / "prod").mkdir()
        super().__init__(root / "prod")
        self.root = root
        self.disks = root / "disks"
        self.configure({"remote.storage.uri": str(self.history)})

    def configure(self, values: dict[str, str]) -> None:
        self.state.replay(replace(self.state.settings, values=self.state.settings.values | values))

    def copy(self, source: str = "prod", target: str = "staging") -> None:
        shutil.copytree(self.root / source, self.root / target)

    def uri_in(self, bucket: str) -> str:
        return self.remote.uri.replace("/prod/", f"/{bucket}/")

    def start(self, backup: str, history: str, mode: Any = "force", settings: Any = None) -> ClusterState:
        """Restores the cluster, and checks that no other bucket has changed."""
        if self.disks.exists():
            shutil.rmtree(self.disks)
        uris = {"backup.uri": f"{self.root}/{backup}/backup", "remote.storage.uri": f"{self.root}/{history}/history"}
        before = self._contents(backup, history)
        state = self.restore(mode, settings=uris | (settings or {})).state
        assert self._contents(backup, history) == before
        return state

    def refuse(self, backup: str, history: str, error: Any = errors.ConfigError, **options: Any) -> str:
        before = self._contents()
        with pytest.raises(error) as raised:
            self.start(backup, history, **options)
        assert self._contents() == before
        return str(raised.value)

    def continue_as(self, state: ClusterState) -> None:
        self.state = state
        self.store = BackupStore.open(state.backup.uri)
        self.back_up()

    def _contents(self, *skipped: str) -> list[Any]:
        excluded = {(self.root / name).resolve() for name in ("disks", *skipped)}
        return [contents(path) for path in sorted(self.root.iterdir()) if path.resolve() not in excluded]


@pytest.fixture
def old(tmp_path: Path) -> Buckets:
    return Buckets(tmp_path)


def uris(state: ClusterState) -> list[str]:
    return [remote.uri for remote in state.remote_logs.values()]


@pytest.mark.parametrize("mode", [None, "force", "previous", "copy"])
def test_restore_uses_the_copied_files_and_can_be_repeated(old: Buckets, mode: Any) -> None:
    old.back_up(is_clean=True)
    old.copy()

    for _ in range(2):
        state = old.start("staging", "staging", mode)
        assert uris(state) == [old.uri_in("staging")]
        assert state.is_read_only(old.topic.topic_id) == (mode == "copy")
        assert str(old.history) in state.restore.original_stores


@pytest.mark.parametrize("history", ["prod", "link", "empty"])
def test_copied_backup_without_copied_files_can_only_be_read(old: Buckets, history: str) -> None:
    old.back_up()
    old.copy()
    (old.root / "link").symlink_to(old.root / "prod")

    assert str(old.history) in old.refuse("staging", history)
    assert Path(*uris(old.start("staging", history, "copy"))).samefile(old.remote.uri)


def test_topic_in_an_earlier_store_must_be_copied_too(old: Buckets) -> None:
    old.configure({"remote.storage.uri": f"{old.root}/later/history"})
    old.back_up()
    old.copy("prod/backup", "staging/backup")

    assert f"Copy {old.remote.uri} to {old.uri_in('staging')}" in old.refuse("staging", "staging")
    old.refuse("staging", "prod")
    shutil.copytree(old.remote.uri, old.uri_in("staging"))
    assert uris(old.start("staging", "staging")) == [old.uri_in("staging")]


def test_another_path_of_the_backup_is_not_a_move(old: Buckets) -> None:
    old.back_up()
    (old.root / "link").symlink_to(old.root / "prod")

    assert not old.start("link", "prod").restore.original_stores


@pytest.mark.parametrize(("other", "is_same"), [("abfs://one", True), ("az://two", False)])
def test_spellings_of_a_bucket_are_recognized(tmp_path: Path, monkeypatch: Any, other: str, is_same: bool) -> None:
    monkeypatch.setattr(relocation, "open_store", lambda uri: DirectoryStore(f"{tmp_path}/{uri.partition('://')[2]}"))

    assert relocation._is_same_store("az://one", other) == is_same
    assert list(tmp_path.rglob("*")) == [tmp_path / "one"]


def test_topic_of_an_unmoved_backup_stays_unless_the_new_store_has_it(old: Buckets) -> None:
    old.back_up()

    assert uris(old.start("prod", "staging")) == [old.remote.uri]
    old.copy()
    before = contents(old.history)
    assert uris(old.start("prod", "staging")) == [old.uri_in("staging")]
    assert contents(old.history) == before


def test_only_the_copy_of_a_deleted_topic_is_deleted(old: Buckets) -> None:
    old.state.replay(RemoteLogRecord(old.topic.topic_id, "", 0))
    old.state.replay_all([RemoteDeletionRecord(old.remote.uri, 1), RemoteDeletionRecord(f"{old.root}/earlier/t", 1)])
    old.back_up()
    old.copy()

    assert list(old.start("staging", "staging").remote_deletions) == [old.uri_in("staging")]
    assert not old.start("staging", "prod").remote_deletions


@pytest.mark.parametrize("is_deleted", [False, True])
def test_later_topics_of_the_original_are_left_alone_by_every_generation(old: Buckets, is_deleted: bool) -> None:
    old.state.replay(RemoteLogRecord(old.topic.topic_id, "", 0))
    old.back_up()
    old.copy()
    later = RemoteTopic.open(f"{old.history}/{directory_prefix(old.state, old.topic.name)}{'0' * 24}")
    later.descriptors.append(replace(old.remote.descriptors.newest(), is_deleted=is_deleted))

    for _ in range(2):
        old.continue_as(old.start("staging", "prod"))
        assert not old.state.remote_deletions and not old.state.restore.abandoned


def test_copy_of_a_copy_leaves_both_originals_alone(old: Buckets) -> None:
    old.back_up()
    old.copy()
    old.continue_as(old.start("staging", "staging"))
    old.copy("staging", "third")

    old.refuse("staging", "prod")
    old.refuse("third", "prod")
    old.refuse("third", "staging")
    old.refuse("third", "staging", mode="previous")  # This backup does not name the store of staging.
    old.refuse("prod", "staging")
    assert uris(old.start("third", "third")) == [old.uri_in("third")]


def test_cluster_can_move_away_and_back(old: Buckets) -> None:
    old.back_up()
    for source, target in [("prod", "new"), ("new", "prod")] * 2:
        (old.root / source).rename(old.root / target)
        old.continue_as(old.start(target, target))
        assert uris(old.state) == [old.uri_in(target)]


def test_files_that_were_copied_before_the_last_restore_are_refused(old: Buckets) -> None:
    old.back_up()
    old.copy("prod/history", "staging/history")
    old.continue_as(old.start("prod", "prod"))
    old.copy("prod/backup", "staging/backup")

    old.refuse("staging", "staging", errors.CorruptRemoteObject)


def test_manifest_of_another_history_is_refused(old: Buckets) -> None:
    old.state.replay(replace(old.topic.remote_pointers[0], uploaded_ms=2))
    old.back_up()
    old.copy()

    old.refuse("staging", "staging", errors.CorruptRemoteObject)


def test_table_needs_another_namespace_and_a_catalog_outside_the_old_stores(old: Buckets) -> None:
    old.state.replay_all(
        ConfigRecord(old.topic.topic_id, name, "true") for name in (REMOTE_STORAGE_ENABLE, ICEBERG_ENABLE)
    )
    old.configure({"iceberg.catalog.uri": "https://catalog"})
    old.remote.table_states.append(TableState(sequence=1, identifier=("rayqueue", "events")))
    old.back_up()
    old.copy()
    renamed = {"iceberg.namespace": "staging"}

    assert "iceberg.namespace" in old.refuse("staging", "staging")
    old.refuse("staging", "staging", settings=renamed | {"iceberg.catalog.uri": f"sqlite:///{old.history}/catalog.db"})
    old.start("staging", "staging", settings=renamed)
    assert not RemoteTopic.open(old.uri_in("staging")).table_states.sequences()


def test_new_owner_keeps_the_files_of_the_backups_from_before_the_move(old: Buckets) -> None:
    uri = old.uri_in("staging")
    before = tiered.needs_of(old.index())
    after = tiered.TieredNeeds({uri: {0: 3}}, frozenset())
    deleted = tiered.TieredNeeds({}, frozenset([uri]))

    assert tiered.combined_needs([after, before]).oldest_manifests == {uri: {0: 1}}
    assert not tiered.combined_needs([deleted, before]).released_deletions
