"""What a backup needs of a tiered topic, and how a restore takes the topic. No server runs."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from rayqueue import errors
from rayqueue.common.format.tiered.manifests import (
    KEPT_ENTRIES,
    UNDONE_PARTITION_EPOCH,
    Manifest,
    ShutdownMark,
)
from rayqueue.common.metadata.records import BackupRecord, RemoteDeletionRecord
from rayqueue.server.backup import restore, tiered
from rayqueue.server.tiering.iceberg_changes import rewound_numbers, without_undone_files
from rayqueue.server.tiering.manager import RemoteLogManager
from rayqueue.server.tiering.uploader import PartitionUploader
from tests.server.backup.unit.support import TieredCluster
from tests.server.storage.unit.harness import contents


@pytest.fixture
def old(tmp_path: Path) -> TieredCluster:
    return TieredCluster(tmp_path)


def test_oldest_retained_backup_decides_which_manifests_and_topics_stay(old: TieredCluster) -> None:
    uri = old.remote.uri
    first = tiered.needs_of(old.index())
    old.point_to(2)
    second = tiered.needs_of(old.index())
    deleted = tiered.TieredNeeds({}, frozenset([uri]))

    assert tiered.combined_needs([second, first]).oldest_manifests == {uri: {0: 1}}
    # A copy can show any cut since the oldest backup, so a younger topic keeps all of its manifests.
    assert not tiered.combined_needs([second, tiered.TieredNeeds({}, frozenset())]).oldest_manifests
    assert not tiered.combined_needs([deleted, second]).released_deletions
    assert tiered.combined_needs([deleted, deleted]).released_deletions == {uri}


@pytest.mark.parametrize("is_clean", [True, False])
def test_restore_fences_the_old_owner_and_drops_its_stored_groups(old: TieredCluster, is_clean: bool) -> None:
    old.remote.shutdown_marks.create(ShutdownMark(sequence=1, descriptor=1, end_offsets=(2,)))
    old.back_up(is_clean=is_clean)

    state = old.restore("force").state

    with pytest.raises(errors.RemoteLogFenced):
        old.remote.check_owner(1)
    descriptor = old.remote.check_owner(state.remote_logs[old.topic.topic_id].generation)
    assert not descriptor.groups
    assert not old.remote.shutdown_marks.sequences()


def test_rollback_publishes_the_files_of_the_cut_and_undoes_the_later_ones(old: TieredCluster) -> None:
    old.back_up()
    old.upload(1, partition=1)

    state = old.restore("force").state

    manifest = old.remote.manifests(0).newest()
    assert manifest.sequence == state.topics[old.topic.name].remote_pointer(0).sequence == 3
    assert (manifest.files, [file.name for file in manifest.retired]) == ((old.saved,), [old.undone.name])
    added_later = old.remote.manifests(1).newest()
    assert (added_later.files, added_later.leader_epoch) == ((), UNDONE_PARTITION_EPOCH)
    rewinds = state.restore.rewinds[old.remote.uri]
    assert (rewound_numbers([1], rewinds), rewound_numbers([2, 1], rewinds)) == ([1], [3])
    assert not without_undone_files([manifest], rewinds)[0].retired


def test_missing_file_stops_the_restore_before_its_claim(old: TieredCluster) -> None:
    old.back_up()
    old.remote.store.delete(old.remote.data_key(0, old.saved.name))
    before = old.objects()

    with pytest.raises(errors.CorruptRemoteObject):
        old.restore("force")
    assert old.objects() == before


@pytest.mark.parametrize("step", ["_start_generation", "_publish"])
def test_restore_writes_nothing_after_a_later_claim(old: TieredCluster, step: str) -> None:
    old.back_up()
    original = getattr(tiered._Takeover, step)
    at_the_claim = {}

    def lose_the_claim(*args: object) -> object:
        restore.claim(old.store, "force", "rival")
        at_the_claim.update(contents(old.history))
        return original(*args)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(errors.RemoteLogFenced):
        patch.setattr(tiered._Takeover, step, lose_the_claim)
        old.restore("force")
    assert contents(old.history) == at_the_claim

    state = old.restore("force").state  # The next restore recognizes a generation of its own cluster.
    old.remote.check_owner(state.remote_logs[old.topic.topic_id].generation)


def test_restore_leaves_a_topic_that_another_cluster_has_taken(old: TieredCluster) -> None:
    old.back_up(replace(old.log_with(1), start_offset=1, pieces=()))
    old.remote.descriptors.append(replace(old.remote.descriptors.newest(), sequence=2, generation=2))
    before = contents(old.history)

    assert old.restore("force").state.is_read_only(old.topic.topic_id)
    assert contents(old.history) == before


def test_copy_neither_owns_nor_deletes_the_topics_of_the_original(old: TieredCluster) -> None:
    old.state.replay(RemoteDeletionRecord(f"{old.history}/deleted", 1))
    old.back_up()
    before = contents(old.history)

    state = old.restore("copy").state

    assert state.is_read_only(old.topic.topic_id) and not state.remote_deletions
    assert state.restore.original_stores == (str(old.history),)
    assert contents(old.history) == before


@pytest.mark.parametrize("record", [BackupRecord(), BackupRecord(seal="seal"), BackupRecord(fenced="Replaced.")])
def test_sealed_or_fenced_cluster_starts_no_job_that_changes_the_store(record: BackupRecord) -> None:
    manager = Mock(_failures={}, _running=set())
    manager._metadata.state.backup = record

    RemoteLogManager._start(manager, "key", "upload", Mock())

    assert manager._process.spawn.called == (record == BackupRecord())


def test_uploader_keeps_the_manifest_of_the_oldest_backup(old: TieredCluster) -> None:
    journal = old.remote.manifests(0)
    for number in range(3, KEPT_ENTRIES + 5):
        journal.append(Manifest(sequence=number))
    uploader = Mock(_journal=journal)
    uploader._services.run = asyncio.to_thread

    asyncio.run(PartitionUploader._prune(uploader, journal.newest(), Mock(oldest_needed=2, older_instants=())))

    assert min(journal.sequences()) == 2
