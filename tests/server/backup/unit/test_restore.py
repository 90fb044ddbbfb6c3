"""The steps of a restore, on a backup that the test builds. No server runs."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import google_crc32c
import pytest
from msgspec.structs import astuple, replace

from rayqueue import errors
from rayqueue.actors.deployment import restore as directories
from rayqueue.common.config.topic import WEEK_MS, RetentionLimits
from rayqueue.common.format.backup import SLICE_HEADER, Extent, Piece, SegmentTimes, StoredLog
from rayqueue.common.format.batch_header import SPARSE_BATCH
from rayqueue.common.format.log.batches import gap_batch
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.metadata.records import BackupRecord, ConfigRecord
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.util.clock import wall_ms
from rayqueue.server.backup import restore
from rayqueue.server.controller.backup import UpdateBackup, check_writable, describe_missing_replicas, update_backup
from rayqueue.server.coordinator_runtime.shard import Elected, Loaded, Replay
from rayqueue.server.replication.log_directories import partition_directory
from rayqueue.server.replication.unified_log import load_producers
from rayqueue.server.storage.log import Log
from rayqueue.server.storage.retention import find_expired
from tests.server.backup.unit.support import COUNTERS, StoredCluster
from tests.server.replication.simulation.file_system import SimulatedFiles
from tests.server.storage.unit.harness import batch, contents, expected, flip_bit, log_directory, open_log, read_all
from tests.server.transactions.unit.harness import with_open_transaction


@pytest.fixture
def old(tmp_path: Path) -> StoredCluster:
    return StoredCluster(tmp_path)


def restored_log(old: StoredCluster, broker_id: int = 0) -> closing[Log]:
    return closing(open_log(Path(partition_directory(str(old.disks / str(broker_id)), old.topic.name, *old.key))))


def fill(old: StoredCluster, stored: StoredLog) -> dict[int, Any]:
    with closing(open_log(log_directory(old.disks))) as log:
        restore.fill_log(log, stored, lambda extent: old.store.read([extent])[0], 0, compresses=True)
        return read_all(log)


# The logs


def test_segments_and_producers_keep_their_ages_whatever_the_timestamps(old: StoredCluster) -> None:
    batches = [batch(offset, timestamp=-1, producer=offset) for offset in range(4)]
    pieces = old.piece(batches[0]), old.piece(*batches[1:])
    segments = SegmentTimes(0, 1000, 2000), SegmentTimes(2, 3000, 4000)
    old.back_up(StoredLog(*old.key, 0, 0, 4, 0, pieces, segments=segments, compacted_offset=2))

    old.restore("force")

    with restored_log(old) as log:
        assert [(one.base_offset, one.last_write_ms()) for one in log.segments] == [(0, 2000), (2, 4000)]
        assert (log.segments[-1].created_ms, log.compacted_offset) == (3000, 2)
        producers = load_producers(log, 9000)
        producers.expire(3500, limit=10)
        assert list(producers.entries) == [2, 3]


@pytest.mark.parametrize(("ages_in_days", "expired"), [((30, 29, 20, 1), 3), ((30, 20, 20, 20), 4), ((None,) * 4, 0)])
def test_backup_without_times_gets_its_ages_from_the_timestamps(old: StoredCluster, ages_in_days, expired) -> None:
    timestamps = [-1 if age is None else wall_ms() - age * 86_400_000 for age in ages_in_days]
    batches = [batch(offset, timestamp=timestamp, producer=offset) for offset, timestamp in enumerate(timestamps)]
    old.back_up(StoredLog(*old.key, 0, 0, 4, 0, (old.piece(*batches),)))

    old.restore("force")

    with restored_log(old) as log:
        week = RetentionLimits(WEEK_MS, -1, -1)
        assert find_expired(log, wall_ms(), 4, retention=week).offset == expired
        producers = load_producers(log, wall_ms())
        producers.expire(wall_ms() - 86_400_000, limit=10)
        assert 3 in producers.entries


@pytest.mark.parametrize("start", [3, 6], ids=["within a batch", "without records"])
def test_every_replica_gets_the_records_the_producers_and_the_horizon(old: StoredCluster, start: int) -> None:
    pieces = old.piece(batch(0, 2), batch(2, 2)), old.piece(batch(4, 2))
    old.back_up(StoredLog(*old.key, 0, start, 6, 5, pieces, old.extent(b"producers")))

    image = old.restore("force", brokers=2)

    for broker_id in (0, 1):
        with restored_log(old, broker_id) as log:
            assert read_all(log) == expected(start, 6)
            boundaries = [
                (one["base_offset"], one["last_offset"]) for block in log.entries_from(start) for one in block
            ]
            assert boundaries == ([(2, 3), (4, 5)] if start < 6 else [])
            assert log.latest_snapshot() == (start, b"producers")
            assert (log.high_watermark, log.tombstone_horizon, log.loss_epoch) == (6, 5, image.state.restore.epoch)
            assert log.compacted_offset <= start


@pytest.mark.parametrize("start", [2, 3, 4], ids=["at a batch", "within a batch", "without records"])
def test_producers_survive_a_power_loss_after_the_restore(old: StoredCluster, start: int) -> None:
    stored = StoredLog(*old.key, 0, start, 4, 0, (old.piece(batch(2, 2)),), old.extent(b"producers"))
    directory = log_directory(Path("/broker"))
    for seed in range(8):
        files = SimulatedFiles(Random(seed), lambda: 0)
        files.format("/broker")
        with closing(open_log(directory, files)) as log:
            restore.fill_log(log, stored, lambda extent: old.store.read([extent])[0], 0, compresses=True)

        files.lose_power()

        with closing(open_log(directory, files)) as log:
            assert log.latest_snapshot() == (start, b"producers")


@pytest.mark.parametrize(
    ("start", "bases", "split_slices"),
    [(0, [0, 50], 3), (20, [20, 50], 5), (0, [0, 35, 50], 5)],
    ids=["whole segments", "after a deletion", "segments of another leader"],
)
def test_slices_that_continue_a_segment_are_restored_without_splitting_them(
    old: StoredCluster, tmp_path: Path, start: int, bases: list[int], split_slices: int
) -> None:
    with closing(open_log(log_directory(tmp_path / "source"))) as source:
        source.append([batch(offset) for offset in range(50)], 1000)
        source.roll()
        source.append([batch(offset, epoch=offset // 75) for offset in range(50, 100)], 1000)
        slices = [source.read(offset, 1 << 20, offset + 10) for offset in range(0, 100, 10)]
    data = b"".join(SLICE_HEADER.pack(len(one.entries), len(one.data)) + one.entries + one.data for one in slices)
    segments = tuple(SegmentTimes(base, 1000, 1000) for base in bases)
    stored = StoredLog(*old.key, 1, start, 100, 0, (Piece(0, 100, old.extent(data)),), segments=segments)

    with patch.object(Log, "append", autospec=True, side_effect=Log.append) as append:
        assert fill(old, stored) == expected(start, 100)

    assert sum(len(call.args[1]) for call in append.call_args_list) == 10 * split_slices
    with closing(open_log(log_directory(old.disks))) as log:
        assert [one.base_offset for one in log.segments] == bases
        assert log.leader_epochs == [(0, start), (1, 75)]
    restored, original = contents(log_directory(old.disks)), contents(Path(source.directory))
    for name in (f"{50:020d}.arrow", f"{50:020d}.index"):
        assert restored[name] == original[name]


def test_gap_batch_that_overlaps_the_previous_piece_is_shortened(old: StoredCluster) -> None:
    layout = batch(0, attributes=SPARSE_BATCH).header.layout
    gap = gap_batch(SchemaHistory().stored(layout), layout, 1, 3, 0, 1000)
    pieces = old.piece(batch(0), batch(1)), old.piece(gap), old.piece(batch(3), batch(4))

    assert sorted(fill(old, StoredLog(*old.key, 0, 0, 5, 0, pieces))) == [0, 1, 4]


@pytest.mark.parametrize("offsets", [(0, 1), (1, 2), (0, 2), (0, 1, 2, 3)])
def test_pieces_must_cover_exactly_the_log(old: StoredCluster, offsets: tuple[int, ...]) -> None:
    pieces = tuple(old.piece(batch(offset)) for offset in offsets)

    with pytest.raises((errors.CorruptRemoteObject, errors.OffsetOutOfRange)):
        fill(old, StoredLog(*old.key, 0, 0, 3, 0, pieces))


# The metadata


@pytest.mark.parametrize("is_clean", [True, False])
def test_restored_cluster_starts_sealed_and_above_all_counters(old: StoredCluster, is_clean: bool) -> None:
    old.state.replay(replace(old.state.restore, owner="earlier", epoch=4, rollback_epoch=4, rollback_producer_id=7))
    old.back_up(is_clean=is_clean)

    image = old.restore("force")

    state = image.state
    claim = old.store.newest()
    counters = claim.counters
    partition = state.partition(*old.key)
    assert (claim.sequence, claim.generation, claim.has_shut_down) == (2, 2, is_clean)
    assert claim.owner == state.backup_owner != "earlier"
    assert state.backup.seal and state.backup.reserved == 2
    gaps = [new - used for new, used in zip(astuple(counters), astuple(COUNTERS), strict=True)]
    assert [gap >= 1000 for gap in gaps] == [True, True, True, not is_clean]
    assert (state.restore.epoch, state.next_producer_id, image.end, state.registry.next_id) == astuple(counters)
    assert partition.leader_epoch == partition.partition_epoch == counters.epoch
    rollback = state.restore.rollback_epoch, state.restore.rollback_producer_id, partition.unclean_epoch
    assert rollback == ((4, 7, -1) if is_clean else (counters.epoch, counters.producer_id, counters.epoch))


def test_copy_leaves_the_store_alone(old: StoredCluster) -> None:
    old.back_up()
    before = old.objects()

    state = old.restore("copy").state

    assert old.objects() == before
    assert state.cluster_id != old.state.cluster_id and not state.backup.uri


def test_backup_record_changes_only_from_the_expected_value(old: StoredCluster) -> None:
    outdated = BackupRecord("s3://former")

    with pytest.raises(errors.BrokerNotAvailable):
        update_backup(old.state, UpdateBackup(outdated, replace(outdated, reserved=1)))


def test_sealed_controller_accepts_elections_but_no_change_of_content(old: StoredCluster) -> None:
    old.state.replay(replace(old.state.backup, seal="seal"))
    election = old.state.partition(*old.key)
    check_writable(old.state, [election])

    for record in (replace(election, partition=1), ConfigRecord(old.key[0], "retention.ms", "1"), old.state.settings):
        with pytest.raises(errors.BrokerNotAvailable):
            check_writable(old.state, [election, record])


@pytest.mark.parametrize("is_clean", [True, False])
def test_open_transaction_is_aborted_once_after_a_restore(old: StoredCluster, is_clean: bool) -> None:
    old.back_up(is_clean=is_clean)
    record = old.restore("force").state.restore
    coordinator, producer = with_open_transaction()
    idle = coordinator.initialize("idle")

    def load(epoch: int) -> list[bool]:
        for event in (Elected(epoch, restore=record), Replay(list(coordinator.log)), Loaded()):
            coordinator.step(event)
        return [marker.is_commit for marker in coordinator.write_markers()]

    assert load(record.epoch) == [False]
    with pytest.raises(errors.RayQueueError):
        coordinator.end(producer, is_commit=True)
    if is_clean:
        coordinator.add_partition(idle, "idle")
        assert load(record.epoch + 1) == []
    else:
        with pytest.raises(errors.ProducerFenced):
            coordinator.add_partition(idle, "idle")


def test_small_copy_reports_its_missing_replicas_once_it_has_a_backup(old: StoredCluster) -> None:
    old.back_up()
    state = old.restore("salvage", brokers=1).state
    assert not describe_missing_replicas(state)

    state.replay(state.backup.moved_to("s3://state/second"))

    assert describe_missing_replicas(state)


def test_backup_from_a_lower_feature_level_is_restored_at_the_lowest_supported_one(old: StoredCluster) -> None:
    old.state.feature_level = THIS_RELEASE.min_level - 1
    old.back_up(is_clean=True)

    assert old.restore().state.feature_level == THIS_RELEASE.min_level


# The store


def test_backup_without_the_mark_needs_force(old: StoredCluster) -> None:
    old.back_up(is_clean=True)
    download = directories._download_objects

    def restart_the_owner(*args: Any) -> Any:
        old.back_up(is_clean=False)
        return download(*args)

    with patch.object(directories, "_download_objects", restart_the_owner), pytest.raises(errors.ConfigError):
        old.restore()


@pytest.mark.parametrize("pattern", ["objects/*.data", "objects/*.index", "backups/*.json"])
def test_damage_changes_nothing_and_the_previous_backup_is_a_rollback(old: StoredCluster, pattern: str) -> None:
    old.back_up(old.log_with(1), is_clean=True)
    old.back_up(old.log_with(2), is_clean=True)
    flip_bit(max(Path(old.store.uri).glob(pattern)), 20)
    before = old.objects()

    with pytest.raises(errors.CorruptRemoteObject):
        old.restore()
    assert old.objects() == before

    gaps = 2 if pattern.endswith("json") else 1  # The damaged entry may have been a claim.
    assert old.restore("previous").state.restore.rollback_epoch == COUNTERS.epoch + gaps * restore.GAPS.epoch
    with restored_log(old) as log:
        assert log.end_offset == 1


def test_store_that_has_lost_its_journal_does_not_look_empty(old: StoredCluster) -> None:
    old.back_up()
    old.back_up()
    for path in Path(old.store.uri).glob("backups/*"):
        path.unlink()

    with pytest.raises(errors.CorruptRemoteObject):
        restore.choose_backup(old.store, None)


def test_extent_cannot_name_a_foreign_file(old: StoredCluster) -> None:
    old.store.create("foreign", b"x")

    with pytest.raises(errors.CorruptRemoteObject):
        old.store.read([Extent("foreign", 1, 0, 1, google_crc32c.value(b"x"))])


def test_restore_uses_a_backup_that_the_owner_commits_just_before_the_claim(old: StoredCluster) -> None:
    old.back_up(old.log_with(1))
    journal = type(old.store.journal)

    def append_late(self: Any, entry: Any) -> None:
        patcher.undo()
        old.back_up(old.log_with(2))
        self.append(entry)

    with pytest.MonkeyPatch.context() as patcher:
        patcher.setattr(journal, "append", append_late)
        state = old.restore("force").state

    assert old.store.newest().owner == state.backup_owner
    with restored_log(old) as log:
        assert log.end_offset == 2


def test_restore_that_has_lost_its_claim_installs_nothing(old: StoredCluster) -> None:
    old.back_up()

    with (
        patch.object(directories, "_write_logs", lambda *_: restore.claim(old.store, "force", "rival")),
        pytest.raises(errors.RemoteLogFenced),
    ):
        old.restore("force")

    assert not directories.has_used_directory(old.disks)


# The directories


@pytest.mark.parametrize("step", ["_write_logs", "_install_broker", "_install_coordinator"])
def test_interrupted_restore_leaves_no_cluster_and_can_be_repeated(old: StoredCluster, step: str) -> None:
    old.back_up(is_clean=True)
    with patch.object(directories, step, side_effect=InterruptedError), pytest.raises(InterruptedError):
        old.restore()
    assert not directories.has_used_directory(old.disks)
    for downloaded in old.disks.glob("restore-0/pieces/*"):  # The downloads are not durable.
        downloaded.write_bytes(b"")

    directories.discard_unused(str(old.disks))
    old.restore()

    assert directories.has_used_directory(old.disks)
    with restored_log(old) as log:
        assert read_all(log) == expected(0, 1)


@pytest.mark.parametrize("name", ["0", "coordinator-0"])
def test_restore_into_a_directory_with_files_changes_nothing(old: StoredCluster, name: str) -> None:
    old.back_up(is_clean=True)
    (old.disks / name).mkdir(parents=True)
    (old.disks / name / "notes").write_text("important")
    before = old.objects(), contents(old.disks)

    directories.discard_unused(str(old.disks))
    with pytest.raises(errors.StorageError):
        old.restore()

    assert (old.objects(), contents(old.disks)) == before
