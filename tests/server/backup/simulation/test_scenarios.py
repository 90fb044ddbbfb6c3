"""One scripted scenario for each rule of the cut, the journal and the clean end."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Coroutine, Iterator
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from rayqueue import errors
from rayqueue.common.format.backup import BackupStore, Counters, StoredLog, extents_by_object, object_name, slices_of
from rayqueue.common.health.backup import describe_backup
from rayqueue.common.metadata.records import DeploymentRecord, ProducerIdsRecord, decode_record
from rayqueue.common.protocol.backup import ReleaseResponse
from rayqueue.server.backup import participant, restore
from rayqueue.server.backup.cut import Cut, CutTaker
from rayqueue.server.backup.ownership import Ownership
from rayqueue.server.backup.tiered import TieredNeeds
from rayqueue.server.replication.producer_state import ProducerStateManager
from tests.server.backup.simulation.scripted import KEY, TIMEOUT_S, ScriptedCluster, ScriptedServices
from tests.server.replication.simulation.world import World


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedCluster]:
    """A cluster with one committed record, and without a manager."""
    monkeypatch.setattr(participant, "PREPARE_WAIT_S", 0.05)
    # Some scenarios write during a hold, which a simulated flush can outlast.
    scripted = ScriptedCluster(World(Random(0), {"flush.messages": -1}, partitions=1, brokers=3))
    with scripted.world as world:
        world.run_for(0.3)
        world.converge()
        assert scripted.write(producer_id=1) == 0
        yield scripted


@pytest.fixture
def owner(cluster: ScriptedCluster) -> ScriptedCluster:
    """The same cluster after its first backup."""
    cluster.start_manager()
    cluster.back_up()
    return cluster


def take_cut(cluster: ScriptedCluster) -> Coroutine[Any, Any, Cut]:
    return CutTaker(ScriptedServices(cluster)).take(awaits_commits=False, seal="")


def change_partition(cluster: ScriptedCluster, **changes: Any) -> None:
    """Changes the coordinator's metadata, as if the brokers had not received the record yet."""
    coordinator = cluster.world.coordinator
    coordinator.state.replay(replace(coordinator.partitions[0], **changes))


# The cut


def test_leader_commits_nothing_between_the_hold_and_the_release(cluster: ScriptedCluster) -> None:
    with cluster.paused_before("ReleaseCut", take_cut(cluster)) as cut:
        assert cluster.write() == 1
        cluster.world.run_for(0.06)
        assert cluster.partition.leader.tracker.replicated_offset(2, 2) == 2
        assert cluster.partition.high_watermark == 1

    assert cluster.result_of(cut).logs[KEY].high_watermark == 1
    assert cluster.partition.high_watermark == 2


def test_hold_ends_by_itself_and_makes_the_cut_void(cluster: ScriptedCluster) -> None:
    with cluster.paused_before("ReleaseCut", take_cut(cluster)) as cut:
        assert cluster.write(producer_id=2) == 1

    with pytest.raises(errors.RequestTimeout):
        cluster.result_of(cut)


@pytest.mark.parametrize(("step", "is_in_cut"), [("HoldCut", True), ("ReleaseCut", False)])
def test_metadata_is_copied_during_the_hold(cluster: ScriptedCluster, step: str, is_in_cut: bool) -> None:
    with cluster.paused_before(step, take_cut(cluster)) as cut:
        cluster.world.coordinator.state.replay(ProducerIdsRecord(5000))

    assert (cluster.result_of(cut).counters.producer_id == 5000) == is_in_cut


def test_cut_has_no_uncommitted_record_and_no_process(cluster: ScriptedCluster) -> None:
    with cluster.without_commits():
        cluster.write()
        cut = cluster.world.complete(take_cut(cluster))

    assert cut.logs[KEY].high_watermark == 1
    assert not any(isinstance(decode_record(record), DeploymentRecord) for record in cut.records)


def test_cut_has_the_highest_epoch_and_the_tombstone_horizon(cluster: ScriptedCluster) -> None:
    change_partition(cluster, partition_epoch=70)
    cluster.partition.log.tombstone_horizon = 1

    cut = cluster.world.complete(take_cut(cluster))

    assert (cut.counters.epoch, cut.counters.metadata_index) == (70, cluster.world.coordinator.image.end)
    assert cut.logs[KEY].tombstone_horizon == 1


@pytest.mark.parametrize("field", ["leader", "leader_epoch"])
def test_report_of_a_former_leader_makes_the_cut_void(cluster: ScriptedCluster, field: str) -> None:
    values = {"leader": cluster.leader.broker_id % 3 + 1, "leader_epoch": 70}
    change_partition(cluster, partition_epoch=70, **{field: values[field]})

    with pytest.raises(errors.NotLeaderOrFollower):
        cluster.world.complete(take_cut(cluster))


def test_watermark_below_the_start_of_the_epoch_makes_the_cut_void(cluster: ScriptedCluster) -> None:
    with cluster.paused_before("HoldCut", take_cut(cluster)) as cut:
        change_partition(cluster, partition_epoch=0)  # Even a partition that looks new must not count as empty.
        cluster.partition.leader.tracker.epoch_start_offset = 2

    with pytest.raises(errors.NotLeaderOrFollower):
        cluster.result_of(cut)


def test_partition_that_has_never_been_led_counts_as_empty(cluster: ScriptedCluster) -> None:
    change_partition(cluster, partition_epoch=0)
    cluster.edits["ReleaseCut"] = lambda _: ReleaseResponse([], [], 0.0)

    assert cluster.world.complete(take_cut(cluster)).logs == {}


def test_actor_rejects_the_requests_of_an_earlier_cut(cluster: ScriptedCluster) -> None:
    with cluster.paused_before("ReleaseCut", take_cut(cluster)) as earlier:
        later = cluster.world.loop.create_task(take_cut(cluster))
        cluster.world.run_for(0.06)

    with pytest.raises(errors.BrokerNotAvailable):
        cluster.result_of(earlier)
    assert KEY in cluster.result_of(later).logs


def test_deposed_coordinator_neither_confirms_nor_uploads_its_cut(owner: ScriptedCluster) -> None:
    owner.write()
    before = dict(owner.objects)
    with owner.paused_before("ReleaseCut", owner.manager.create(0.3)) as backup:
        owner.world.coordinator.crash()

    with pytest.raises(errors.RemoteStorageError):
        owner.result_of(backup)
    assert owner.objects == before


def test_requested_backup_waits_for_the_commit_of_an_acknowledged_write(owner: ScriptedCluster) -> None:
    with owner.without_commits():
        assert owner.write() == 1
        with pytest.raises(errors.RemoteStorageError):
            owner.world.complete(owner.manager.create(0.3))

    owner.back_up()
    assert owner.stored_log.end_offset == 2


def test_request_is_not_served_by_a_cut_that_began_earlier(owner: ScriptedCluster) -> None:
    owner.write()
    with owner.paused_before("UploadCut", owner.manager.create(TIMEOUT_S)):
        owner.write()
        later = owner.world.loop.create_task(owner.manager.create(TIMEOUT_S))

    owner.result_of(later)
    assert owner.stored_log.end_offset == 3


# The upload


def test_upload_reads_the_log_as_it_was_during_the_hold(owner: ScriptedCluster) -> None:
    owner.write()
    with owner.paused_before("UploadCut", owner.manager.create(TIMEOUT_S)) as backup:
        owner.write(producer_id=2)
        assert not owner.delete_before(3)

    owner.result_of(backup)
    assert (owner.stored_log.start_offset, owner.stored_log.end_offset) == (0, 2)


def test_backup_has_the_producers_of_the_deleted_records_and_no_later_ones(owner: ScriptedCluster) -> None:
    expected = owner.partition.unified_log.producers.snapshot(1)
    owner.write(producer_id=2)
    owner.delete_before(1)

    owner.back_up()

    assert expected != ProducerStateManager().snapshot(1)
    assert owner.store.read([owner.stored_log.producers]) == [expected]


def test_upload_continues_until_the_pieces_cover_the_log(owner: ScriptedCluster) -> None:
    for _ in range(3):
        owner.write()

    with patch.multiple(participant, OBJECTS_PER_REQUEST=1, OBJECT_BYTES=1, READ_BYTES=1):
        owner.back_up()

    assert [piece.end_offset for piece in owner.stored_log.pieces] == [1, 2, 3, 4]


@pytest.mark.parametrize("suffix", [".data", ".index"])
def test_entry_follows_all_of_its_objects(owner: ScriptedCluster, suffix: str) -> None:
    create = owner.store.create

    def fail(name: str, data: bytes) -> None:
        if name.endswith(suffix):
            raise errors.RemoteStorageError("The store has failed.")
        create(name, data)

    owner.write()
    with patch.object(owner.store, "create", fail), pytest.raises(errors.RemoteStorageError):
        owner.world.complete(owner.manager.create(0.3))
    assert owner.stored_log.end_offset == 1

    owner.back_up()
    assert owner.stored_log.end_offset == 2


def test_corrupt_batch_is_uploaded_from_another_replica(cluster: ScriptedCluster) -> None:
    damaged = cluster.leader
    cluster.world.converge()
    damaged.replicas[0].damaged = True
    path = cluster.partition.log.segments[0].data_path
    damaged.files.overwrite(path, damaged.files.read(path).index(b"p0:0001"), b"X")

    cluster.start_manager()
    cluster.back_up()

    (extent,) = cluster.stored_log.extents()
    ((_, messages),) = slices_of(extent, *cluster.store.read([extent]))
    assert b"p0:0001" in bytes(messages)


def test_ranges_of_lost_objects_are_uploaded_again(owner: ScriptedCluster) -> None:
    owner.write()
    owner.back_up()
    owner.write()
    lost = owner.stored_log.pieces[0].extent.name
    owner.store.delete(lost)

    with patch.object(owner.checker, "check_store"):  # It would report the loss.
        owner.back_up()

    assert [(piece.start_offset, piece.end_offset) for piece in owner.stored_log.pieces] == [(0, 1), (1, 2), (2, 3)]
    assert lost not in extents_by_object([owner.stored_log])


def test_leader_does_not_upload_to_an_empty_mount_point(owner: ScriptedCluster, tmp_path: Path) -> None:
    owner.write()
    owner.store = BackupStore.open(str(tmp_path))  # The coordinator keeps the store that it has opened.

    with pytest.raises(errors.RemoteStorageError):
        owner.world.complete(owner.manager.create(0.3))
    assert not list(tmp_path.iterdir())


# The journal and its garbage


def test_pieces_in_a_former_location_are_not_reused(owner: ScriptedCluster) -> None:
    ownership = Ownership(ScriptedServices(owner))
    ownership.record = owner.record.moved_to("").moved_to(owner.record.uri)

    owner.world.complete(ownership.refresh())

    assert ownership.retained and not ownership.logs


def test_metadata_keeps_the_tiered_files_of_both_backups(owner: ScriptedCluster) -> None:
    for manifest in (5, 6):
        needs = TieredNeeds({"topic": {0: manifest}}, frozenset())
        with patch("rayqueue.server.backup.ownership.needs_of", return_value=needs):
            owner.write()
            owner.back_up()
    assert owner.record.oldest_manifests == {"topic": {0: 5}}

    ownership = Ownership(ScriptedServices(owner))
    indexes = [owner.store.read_index(owner.entry.backups[0]), errors.CorruptRemoteObject("The index is damaged.")]
    with (
        patch("rayqueue.server.backup.ownership.needs_of", return_value=needs),
        patch.object(owner.store, "read_index", side_effect=indexes, __name__="read_index"),
    ):
        owner.world.complete(ownership.refresh())
    owner.world.complete(ownership.set_mark(False))  # The unreadable backup may still need its files.
    assert owner.record.oldest_manifests == {"topic": {0: 5}}


def test_store_keeps_the_objects_of_two_backups_and_of_future_entries(owner: ScriptedCluster) -> None:
    future = object_name(99, 0, "data")
    owner.store.create(future, b"of a successor")
    owner.store.create(object_name(1, 0, "data"), b"of a failed cut")
    for producer_id in (2, 3):
        owner.delete_before(owner.write(producer_id))
        owner.back_up()

    needed = {future}
    for backup in owner.entry.backups:
        needed.update([backup.index.name, *extents_by_object(owner.store.read_index(backup).logs)])
    assert len(owner.entry.backups) == 2
    assert owner.store.stored_objects().keys() == needed


def test_nothing_is_deleted_while_the_index_of_a_retained_backup_is_unreadable(owner: ScriptedCluster) -> None:
    ownership = Ownership(ScriptedServices(owner))

    def read_index(backup: object) -> None:
        raise errors.CorruptRemoteObject("The index is damaged.")

    with patch.object(owner.store, "read_index", read_index):
        for step in (ownership.refresh, ownership.list_if_due):
            owner.world.complete(step())

    assert not owner.world.complete(ownership.find_garbage())


def write_backups(owner: ScriptedCluster, count: int) -> None:
    for _ in range(count):
        owner.write()
        owner.back_up()


def test_marks_of_requests_expire_with_their_backups(owner: ScriptedCluster) -> None:
    owner.store.add_request(99)  # A successor has written this one.
    owner.start_manager()
    write_backups(owner, 3)

    assert set(owner.store.requests().values()) == {99, *(backup.number for backup in owner.entry.backups)}


def test_request_fails_if_a_successor_may_have_missed_its_mark(owner: ScriptedCluster) -> None:
    with owner.paused_before("add_request", owner.manager.create(0.5)) as backup:
        pass
    with (
        patch.object(ScriptedServices, "submit", side_effect=errors.NotController("A successor is active.")),
        pytest.raises(errors.RemoteStorageError),
    ):
        owner.result_of(backup)


def test_backups_continue_while_deletions_hang(owner: ScriptedCluster) -> None:
    owner.paused.add("delete")
    write_backups(owner, 4)
    owner.world.complete(owner.manager.finish(TIMEOUT_S))

    assert "delete" in owner.waiting and owner.entry.has_shut_down


@pytest.mark.slow
def test_denied_deletions_are_reported_until_the_garbage_is_gone(owner: ScriptedCluster) -> None:
    with patch.object(owner.store.store, "delete", side_effect=errors.RemoteStorageError("AccessDenied")):
        write_backups(owner, 20)
        report = owner.manager.report()
    assert "AccessDenied" in describe_backup(report).problem and not report.is_overdue

    write_backups(owner, 1)

    assert not describe_backup(owner.manager.report()).problem
    assert sum(name.endswith(".index") for name in owner.objects) == 2
    assert min(owner.store.journal.sequences()) > 1


def test_locked_object_keeps_no_other_garbage(owner: ScriptedCluster) -> None:
    names = [object_name(1, number, "data") for number in range(30)]
    for name in names:
        owner.store.create(name, b"of a failed cut")
    delete = owner.store.delete

    def delete_unless_locked(name: str) -> None:
        if name == names[0]:
            raise errors.RemoteStorageError("AccessDenied")
        delete(name)

    with patch.object(owner.store, "delete", delete_unless_locked):
        write_backups(owner, 1)
        assert owner.world.run_until(lambda: owner.store.stored_objects().keys() & names == {names[0]}, TIMEOUT_S)


def test_loop_of_the_coordinator_never_visits_the_pieces(owner: ScriptedCluster) -> None:
    field = StoredLog.pieces
    visits = []

    def read_pieces(log: StoredLog) -> object:
        stack = [frame.f_code for frame, _ in traceback.walk_stack(sys._getframe())]
        visits.append("thread" if ScriptedServices.run.__code__ in stack else stack[1].co_name)
        return field.__get__(log)

    with patch.object(StoredLog, "pieces", property(read_pieces)):
        owner.start_manager()
        write_backups(owner, 3)
        owner.world.complete(owner.manager.finish(TIMEOUT_S))

    assert set(visits) == {"thread"}


def test_pieces_of_a_failed_cut_are_not_reused_after_another_entry(owner: ScriptedCluster) -> None:
    ownership = Ownership(ScriptedServices(owner))
    owner.world.complete(ownership.refresh())
    (piece,) = owner.stored_log.pieces
    uncommitted = replace(piece, extent=replace(piece.extent, name=object_name(ownership.next_sequence, 0, "data")))
    ownership.logs[KEY] = replace(owner.stored_log, pieces=(piece, uncommitted))

    owner.world.complete(ownership.set_mark(False))

    assert ownership.logs[KEY].pieces == (piece,)


def test_number_of_an_entry_is_reserved_before_it_is_written_and_recorded_afterwards(owner: ScriptedCluster) -> None:
    owner.write()
    with owner.paused_before("append", owner.manager.create(TIMEOUT_S)) as backup:
        assert (owner.record.reserved, owner.record.sequence) == (2, 1)

    owner.result_of(backup)
    assert owner.record.sequence == 2
    assert owner.store.stored_objects()[owner.stored_log.pieces[-1].extent.name] == 2


def test_restore_that_takes_the_reserved_number_fences_the_owner(owner: ScriptedCluster) -> None:
    owner.write()
    with owner.paused_before("append", owner.manager.create(TIMEOUT_S)) as backup:
        claimed = restore.claim(owner.store, "force", "successor")

    with pytest.raises(errors.RemoteLogFenced):
        owner.result_of(backup)
    owner.world.run_for(0.1)
    assert owner.entry == claimed.entry
    assert isinstance(owner.write(), errors.NotLeaderOrFollower)
    assert owner.delete_before(1) == errors.NotLeaderOrFollower.code


def test_entry_above_the_reserved_number_fences_an_idle_owner(owner: ScriptedCluster) -> None:
    owner.store.journal.append(replace(owner.entry, sequence=2))

    with pytest.raises(errors.RemoteLogFenced):
        owner.back_up()
    assert owner.record.fenced


def test_owner_does_not_continue_a_journal_that_has_lost_its_last_entry(owner: ScriptedCluster) -> None:
    owner.write()
    owner.back_up()
    del owner.objects[owner.store.journal.key(2)]

    with pytest.raises(errors.RemoteStorageError):
        owner.world.complete(owner.manager.create(0.3))


def test_entry_carries_the_counters_and_the_generation_on(owner: ScriptedCluster) -> None:
    entry = replace(owner.entry, counters=Counters(900, 901, 902, 903))
    del owner.objects[owner.store.journal.key(1)]
    owner.store.journal.append(entry)
    owner.write(producer_id=2)

    owner.start_manager()
    owner.back_up()

    assert (owner.entry.sequence, owner.entry.generation, owner.entry.counters) == (2, 1, entry.counters)


# The clean end


def test_cluster_rejects_writes_from_before_its_last_cut_until_the_mark_is_removed(owner: ScriptedCluster) -> None:
    def assert_sealed() -> None:
        owner.world.run_for(0.05)
        assert isinstance(owner.write(), errors.NotLeaderOrFollower)
        assert owner.delete_before(1) == errors.NotLeaderOrFollower.code

    assert not owner.entry.has_shut_down
    with owner.paused_before("HoldCut", owner.manager.finish(TIMEOUT_S)) as shutdown:
        assert_sealed()
    owner.result_of(shutdown)
    assert owner.entry.has_shut_down

    owner.world.loop.call_soon(owner.manager.cancel_shutdown)
    with owner.paused_before("append", owner.manager.wait_until_open(TIMEOUT_S)) as opening:
        assert_sealed()
    owner.result_of(opening)
    assert not owner.entry.has_shut_down
    assert owner.write() == 1


def test_shutdown_before_the_first_backup_also_ends_with_the_mark(cluster: ScriptedCluster) -> None:
    cluster.paused.add("newest")
    cluster.start_manager()
    with cluster.paused_before("newest", cluster.manager.finish(TIMEOUT_S)) as shutdown:
        cluster.world.run_for(0.01)

    cluster.result_of(shutdown)
    assert cluster.entry.has_shut_down


def assert_gets_no_mark(owner: ScriptedCluster) -> None:
    with pytest.raises(errors.RemoteStorageError):
        owner.world.complete(owner.manager.finish(0.3))
    assert not owner.entry.has_shut_down


def test_mark_waits_for_the_commit_of_every_record(owner: ScriptedCluster) -> None:
    with owner.without_commits():
        owner.write()
        assert_gets_no_mark(owner)

    owner.world.complete(owner.manager.finish(TIMEOUT_S))
    owner.checker.check_last_backup()


def test_mark_waits_until_the_leader_has_applied_the_seal(owner: ScriptedCluster) -> None:
    owner.leader.process.delayed_metadata = []

    assert_gets_no_mark(owner)


def test_mark_waits_for_a_running_deletion(owner: ScriptedCluster) -> None:
    owner.leader.disk_latency_us = None
    deletion = owner.leader.process.loop.create_task(owner.partition.leader.delete_records(1, 1e9, None))

    assert_gets_no_mark(owner)
    assert not deletion.done()
