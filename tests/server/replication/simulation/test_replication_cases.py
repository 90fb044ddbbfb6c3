"""Scripted cases on the simulated cluster, for situations that random faults reach only rarely.

The checker verifies its invariants throughout, and `converge` compares the files of all replicas at the end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import permutations
from random import Random

import pytest

from rayqueue.common.protocol import replica as rpc
from rayqueue.common.protocol.controller import (
    AlterConfigRequest,
    DeleteTopicsRequest,
    ElectLeadersRequest,
)
from rayqueue.errors import (
    FencedLeaderEpoch,
    NotEnoughReplicasAfterAppend,
    NotLeaderOrFollower,
    RayQueueError,
    StorageError,
    UnknownLeaderEpoch,
)
from rayqueue.server.storage.quarantine import Quarantines
from tests.server.replication.simulation.broker import DIRECTORY, FILE_LOSSES, MEMBER_TOKEN, TOPIC, Broker
from tests.server.replication.simulation.coordinator import COORDINATOR, TOPIC_ID
from tests.server.replication.simulation.file_system import DISK_BYTES, File, SimulatedFiles
from tests.server.replication.simulation.scripted import COMPACTED, LOG, Cluster, delete_key_and_compact, log_of
from tests.server.replication.simulation.transport import SimulatedConnector
from tests.simulation.framework import between


@pytest.fixture(params=range(2), ids="seed{}".format)
def start(request: pytest.FixtureRequest) -> Iterator[Callable[..., Cluster]]:
    with ExitStack() as stack:

        def start_cluster(settings: dict[str, object] | None = None, brokers: int = 3) -> Cluster:
            cluster = stack.enter_context(Cluster(settings or {}, brokers, request.param))
            cluster.converge()
            return cluster

        yield start_cluster


def has_quarantine(broker: Broker) -> bool:
    return bool(broker.quarantines)


# Divergence


def test_old_leader_truncates_its_uncommitted_batch(start) -> None:
    cluster = start()
    old = cluster.roles[0]
    cluster.produce(cluster.records(2))
    cluster.append_to_leader_only(5)
    cluster.produce(cluster.records(1))
    old.start()
    cluster.converge()
    assert log_of(old).end_offset == 3


@pytest.mark.slow
@pytest.mark.parametrize("committed", [0, 2])
@pytest.mark.parametrize(("first_count", "second_count"), [(3, 2), (2, 3), (2, 2)])
def test_replicas_with_different_uncommitted_epochs_converge(start, committed, first_count, second_count) -> None:
    """Each of two leaders has an epoch that the other lacks, so one comparison is not enough (KIP-279)."""
    cluster = start()
    first = cluster.roles[0]
    if committed:
        cluster.produce(cluster.records(committed))
    cluster.append_to_leader_only(first_count)
    second, third = (one for one in cluster.roles if one is not first)
    cluster.wait_for_leader(second)
    third.kill()
    cluster.append_to_leader_only(second_count)
    first.start()
    cluster.wait(lambda: first.process.partitions)
    cluster.coordinator.call(ElectLeadersRequest(None, unclean=True))
    cluster.wait_for_leader(first)
    cluster.start_brokers()
    cluster.converge()
    assert {log_of(broker).end_offset for broker in cluster.roles} == {committed + first_count}


def test_follower_that_deleted_records_follows_a_shorter_log_after_an_unclean_election(start) -> None:
    cluster = start()
    leader, follower, stale = cluster.roles
    cluster.produce(cluster.records(2))
    stale.kill()
    cluster.produce(cluster.records(5))
    cluster.delete_records(6)
    leader.kill()
    follower.kill()
    stale.start()
    cluster.run_for(1.0)
    cluster.coordinator.call(ElectLeadersRequest(None, unclean=True))
    cluster.wait_for_leader(stale)
    cluster.start_brokers()
    cluster.converge()
    assert {(log_of(one).start_offset, log_of(one).end_offset) for one in cluster.roles} == {(0, 2)}


def test_truncation_waits_until_a_full_disk_has_room(start) -> None:
    cluster = start({"flush.messages": 1})
    old = cluster.roles[0]
    cluster.append_to_leader_only(5)
    cluster.produce(cluster.records(1))
    old.files.full = True
    old.start()
    cluster.run_for(3.0)
    assert old.files.errors and old.broker_id not in cluster.record.isr
    old.files.full = False
    cluster.converge()
    assert not cluster.checker.counts["quarantines"]


# Leaders that lack committed records

every_start_order = pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)


def end_offsets(cluster: Cluster) -> set[int]:
    return {log_of(broker).end_offset for broker in cluster.roles}


@pytest.mark.slow
@every_start_order
@pytest.mark.parametrize("cleanly", [True, False], ids=["stopped", "killed"])
@pytest.mark.parametrize("loss", FILE_LOSSES)
def test_leader_that_lost_files_copies_the_records_again(loss: str, cleanly: bool, order: tuple[int, ...]) -> None:
    with Cluster({"segment.bytes": 2_000}, brokers=3, seed=0) as cluster:
        cluster.converge()
        roles = cluster.roles
        for _ in range(4):
            cluster.produce(cluster.records(2))
        cluster.stop_all(cleanly)
        roles[0].lose_files(0, loss)
        cluster.start_in_order([roles[position] for position in order])
        cluster.converge()
        assert end_offsets(cluster) == {8}


def test_loss_of_a_segment_that_was_created_after_an_idle_roll_is_noticed(start) -> None:
    cluster = start({"segment.ms": 500})
    roles = cluster.roles
    cluster.produce(cluster.records(2))
    cluster.run_for(2.0)
    cluster.produce(cluster.records(2))
    cluster.run_for(0.2)
    cluster.stop_all(cleanly=False)
    for suffix in (".arrow", ".index"):
        roles[0].files.unlink_durably(f"{LOG}/{2:020d}{suffix}")
    roles[0].replicas[0].damaged = True
    cluster.start_in_order(roles)
    cluster.converge()
    assert end_offsets(cluster) == {4}


def test_partition_that_was_never_written_does_not_wait_for_a_lost_replica(start) -> None:
    cluster = start()
    cluster.stop_all(cleanly=False)
    cluster.start_in_order(cluster.roles[:2])
    cluster.produce(cluster.records(1))


@pytest.mark.slow
@every_start_order
@pytest.mark.parametrize("end", [0, 2])
@pytest.mark.parametrize("earlier_power_loss", [False, True])
def test_followers_replace_a_leader_with_a_shortened_log(earlier_power_loss: bool, end: int, order) -> None:
    """An earlier election by log end does not explain the loss, because the followers have caught up since."""
    with Cluster({"flush.messages": 1}, brokers=3, seed=0) as cluster:
        cluster.converge()
        for _ in range(3):
            cluster.produce(cluster.records(2))
        if earlier_power_loss:
            for broker in cluster.roles:
                broker.lose_power(may_lose_acknowledged=False)
            cluster.start_brokers()
            cluster.wait(lambda: cluster.record.loss_epoch >= 0)
        cluster.converge()
        roles = cluster.roles
        cluster.stop_all(cleanly=True)
        roles[0].shorten_log(0, end)
        cluster.start_in_order([roles[position] for position in order])
        cluster.converge()
        assert end_offsets(cluster) == {6}


def restart_with_shortened_leader(cluster: Cluster) -> list[Broker]:
    """Commits six records, and restarts only the leader with two of them. Returns the replicas, the leader first."""
    for _ in range(3):
        cluster.produce(cluster.records(2))
    cluster.converge()
    roles = cluster.roles
    cluster.stop_all(cleanly=True)
    roles[0].shorten_log(0, 2)
    cluster.start_in_order(roles[:1])
    return roles


@pytest.mark.parametrize("min_insync_replicas", [1, 2])
def test_follower_that_is_out_of_sync_or_eligible_replaces_a_shortened_leader(start, min_insync_replicas) -> None:
    cluster = start({"min.insync.replicas": min_insync_replicas})
    leader, *followers = restart_with_shortened_leader(cluster)
    follower = max(followers, key=lambda one: one.broker_id in cluster.record.elr)
    follower.start()
    cluster.wait_for_leader(follower)
    assert cluster.record.suspect == [leader.broker_id] and cluster.record.last_loss_epoch < cluster.record.leader_epoch
    cluster.start_brokers()
    cluster.converge()
    assert end_offsets(cluster) == {6}


def test_uncommitted_records_of_a_shortened_leader_are_truncated(start) -> None:
    cluster = start()
    restart_with_shortened_leader(cluster)
    producer = cluster.unreplicated_producer
    assert cluster.complete(producer.send([producer.build(cluster.records(9))])) == [2]
    cluster.start_brokers()
    cluster.converge()
    assert end_offsets(cluster) == {6}


@pytest.mark.slow
def test_conflicting_committed_records_are_all_kept_until_an_operator_chooses(start) -> None:
    cluster = start({"min.insync.replicas": 1})
    leader, *followers = restart_with_shortened_leader(cluster)
    cluster.coordinator.on_commit = lambda records: None  # The checker cannot follow two committed logs.
    cluster.checker.histories[0].had_unclean_election = True
    producer = cluster.unreplicated_producer
    assert cluster.complete(producer.send([producer.build(cluster.records(1))])) == [2]
    cluster.start_in_order(followers)
    cluster.run_for(10.0)
    assert cluster.record.isr == [leader.broker_id]
    assert [log_of(broker).end_offset for broker in (leader, *followers)] == [3, 6, 6]
    assert all(broker.process.manager.problems() for broker in followers)

    leader.kill()
    cluster.run_for(1.0)
    cluster.coordinator.call(ElectLeadersRequest(None, unclean=True))
    cluster.start_in_order([leader])
    cluster.converge()
    assert end_offsets(cluster) == {6}


def test_follower_keeps_the_committed_records_that_it_truncates_after_an_election_by_log_end(start) -> None:
    """Two replicas lose the same unsynced records, and the third one is no longer a candidate."""
    cluster = start()
    leader, eligible, stale = cluster.roles
    for _ in range(3):
        cluster.produce(cluster.records(2))
    cluster.converge()
    stale.process.loop.spawn(stale.process.stop())
    cluster.wait(lambda: stale.broker_id not in cluster.record.candidates)
    cluster.stop_all(cleanly=True)
    cluster.checker.histories[0].had_unclean_election = True  # The loss is outside the guarantees.
    for broker in (leader, eligible):
        broker.shorten_log(0, 2)
        broker.shutdown_states.clear()
    cluster.start_in_order([leader, eligible, stale])
    cluster.converge()
    assert end_offsets(cluster) == {2}
    assert [[one.lost_offset for one in broker.quarantines] for broker in (leader, eligible, stale)] == [[], [], [2]]


def test_only_candidate_without_its_log_does_not_empty_a_replica_that_is_out_of_sync(start) -> None:
    cluster = start({"min.insync.replicas": 1})
    leader, *followers = cluster.roles
    cluster.produce(cluster.records(2))
    for follower in followers:
        follower.kill()
    cluster.wait(lambda: cluster.record.candidates == {leader.broker_id})
    leader.kill()
    leader.lose_files(0, "log")
    cluster.start_in_order([leader, *followers])
    cluster.converge()
    assert end_offsets(cluster) == {2}


# Deleted records and producer states


@pytest.mark.slow
@pytest.mark.parametrize("offset", [4, 5, 8])
def test_new_replica_of_a_log_with_deleted_records_recognizes_duplicates(start, offset: int) -> None:
    """The log starts at a batch, inside a batch, or is empty."""
    cluster = start()
    replaced = cluster.roles[1]
    batches = [cluster.produce(cluster.records(4)) for _ in range(2)]
    cluster.delete_records(offset)
    replaced.lose_disk()
    replaced.start()
    cluster.converge()
    cluster.wait(lambda: log_of(replaced).start_offset == offset)
    replaced.kill()
    replaced.start()
    cluster.converge()
    cluster.elect(replaced)
    cluster.converge()
    assert [cluster.send(batch) for batch in batches] == [0, 4]
    assert log_of(replaced).end_offset == 8


def test_batch_does_not_overtake_another_one_after_the_leader_has_forgotten_the_producer(start) -> None:
    cluster = start()
    leader = cluster.roles[0]
    cluster.produce(cluster.records(1))
    leader.process.partitions[0].unified_log.producers.expire(before_ms=0, limit=0)
    first, second = (cluster.producer.build(cluster.records(1)) for _ in range(2))
    assert isinstance(cluster.send(second), NotLeaderOrFollower)
    assert isinstance(cluster.send(first), NotLeaderOrFollower)
    assert [cluster.send(first), cluster.send(second)] == [1, 2]


def test_producer_state_is_saved_after_a_deletion_has_made_room(start, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start()
    leader = cluster.roles[0]
    batch = cluster.produce(cluster.records(2))
    log = log_of(leader)
    write_snapshot = log.write_snapshot

    def write_if_room(*arguments: object) -> None:
        if log.start_offset == 0:
            raise StorageError("No space left on device.")
        write_snapshot(*arguments)

    monkeypatch.setattr(log, "write_snapshot", write_if_room)
    cluster.delete_records(2)
    leader.kill()
    leader.start()
    cluster.converge()
    cluster.elect(leader)
    cluster.converge()
    assert cluster.send(batch) == 0


def test_retry_of_a_truncated_batch_is_appended_again(start) -> None:
    cluster = start()
    old, *followers = cluster.roles
    cluster.produce(cluster.records(1))
    batch = cluster.producer.build(cluster.records(2))
    heal = cluster.network.cut(between([old.broker_id], [COORDINATOR, *(one.broker_id for one in followers)]))
    assert isinstance(cluster.send(batch), RayQueueError) and log_of(old).end_offset == 3
    cluster.run_for(2.0)
    heal()
    cluster.converge()
    assert log_of(old).end_offset == 1
    cluster.elect(old)
    assert cluster.send(batch) == 1 and log_of(old).end_offset == 3


def test_waiting_request_fails_when_the_isr_becomes_too_small(start) -> None:
    cluster = start()
    for follower in cluster.roles[1:]:
        follower.kill()
    assert isinstance(cluster.send(cluster.producer.build(cluster.records(1))), NotEnoughReplicasAfterAppend)


# Compaction


def test_replica_that_missed_a_tombstone_copies_the_log_again(start) -> None:
    cluster = start(COMPACTED)
    away = cluster.roles[2]
    cluster.produce([(b"deleted", b"old")])
    away.kill()
    delete_key_and_compact(cluster)
    away.start()
    cluster.converge()
    assert b"deleted" not in cluster.checker.check_content(away.replicas[0], log_of(away))


@pytest.mark.slow
def test_deleted_key_does_not_return_through_a_leader_that_has_not_compacted(start) -> None:
    """A replica resets its log for one leader, copies the old value from a second, and finishes with the first."""
    cluster = start(COMPACTED)
    compacted, uncompacted, away = cluster.roles
    uncompacted.process.manager._cleaning._cleaner.clean = lambda *args: False
    cluster.produce([(b"deleted", b"old")])
    for _ in range(20):
        cluster.produce([(b"key", b"%0500d" % cluster.random.getrandbits(1600))])
    away.kill()
    delete_key_and_compact(cluster)
    cluster.network.window_bytes = 1_000
    cluster.network.slow([(one.broker_id, away.broker_id) for one in (compacted, uncompacted)], 50_000)
    away.start()
    cluster.wait(lambda: away.process.partitions and log_of(away) and log_of(away).tombstone_horizon)
    heal = cluster.network.cut([(compacted.broker_id, away.broker_id)])
    cluster.elect(uncompacted)
    cluster.wait(lambda: log_of(away).end_offset)
    assert log_of(away).end_offset < log_of(compacted).tombstone_horizon
    cluster.elect(compacted)
    heal()
    cluster.converge()
    assert b"deleted" not in cluster.checker.check_content(away.replicas[0], log_of(away))


# Disks


def test_flushed_records_survive_if_the_disk_had_no_room_for_the_first_checkpoint(start) -> None:
    cluster = start({"flush.messages": 1})
    for broker in cluster.roles:
        broker.disk_latency_us = None
    sending = cluster.loop.spawn(cluster.producer.send([cluster.producer.build(cluster.records(1))]))
    cluster.wait(lambda: all(log_of(broker).end_offset for broker in cluster.roles))
    for broker in cluster.roles:
        broker.files.full, broker.disk_latency_us = True, 1_000
    cluster.wait(sending.done)
    assert sending.result() == [0]
    for broker in cluster.roles:
        broker.files.full = False
        broker.lose_power(may_lose_acknowledged=False)
    cluster.start_brokers()
    cluster.converge()
    assert {log_of(broker).end_offset for broker in cluster.roles} == {1}


def test_follower_that_cannot_append_deletes_the_records_that_the_leader_has_deleted(start) -> None:
    cluster = start()
    follower = cluster.roles[2]
    reserve = cluster.coordinator.config.log_disk_reserved_bytes
    follower.files.free_bytes = reserve + 4096
    for _ in range(4):
        cluster.produce(cluster.records(2))
    follower.files.free_bytes = reserve
    cluster.produce(cluster.records(2))
    cluster.delete_records(6)
    cluster.wait(lambda: log_of(follower).segments[0].base_offset == 6)
    assert follower.broker_id not in cluster.record.isr
    follower.files.free_bytes = DISK_BYTES
    cluster.converge()


def test_leader_with_a_hanging_fsync_resigns(start) -> None:
    cluster = start({"flush.messages": 1})
    leader = cluster.roles[0]
    leader.disk_latency_us = None
    cluster.produce(cluster.records(1))
    assert leader.broker_id not in cluster.record.isr


def test_follower_makes_the_leader_quarantine_a_corrupt_log(start) -> None:
    cluster = start()
    leader, _, lagging = cluster.roles
    lagging.kill()
    cluster.produce([(b"key", b"recognizable")])
    cluster.corrupt(leader, b"recognizable")
    lagging.start()
    cluster.wait(lambda: has_quarantine(leader))
    cluster.converge()
    assert not leader.replicas[0].damaged


def test_quarantine_is_durable_after_a_retry() -> None:
    for seed in range(10):
        files = SimulatedFiles(Random(seed), lambda: 0)
        files.make_directory(LOG)
        files.write_back()
        files.has_io_error = lambda path: True
        with pytest.raises(StorageError):
            Quarantines(files, f"{DIRECTORY}/partitions").add_log(LOG)
        files.has_io_error = None
        Quarantines(files, f"{DIRECTORY}/partitions").add_log(LOG)
        files.lose_power()
        assert files.list_directory(LOG) is None


def test_only_copy_stays_in_place_when_it_is_corrupt(start) -> None:
    cluster = start({"min.insync.replicas": 1})
    leader, *followers = cluster.roles
    for follower in followers:
        follower.kill()
    cluster.produce([(b"key", b"recognizable")])
    cluster.corrupt(leader, b"recognizable")
    cluster.start_brokers()
    cluster.run_for(10.0)
    assert (cluster.record.leader, cluster.record.suspect) == (leader.broker_id, [leader.broker_id])
    assert log_of(leader).end_offset == 1 and not has_quarantine(leader)


def test_raising_min_insync_replicas_keeps_the_eligible_replicas(start) -> None:
    cluster = start()
    leader, *followers = cluster.roles
    cluster.produce(cluster.records(1))
    for follower in followers:
        follower.kill()
    cluster.wait(lambda: cluster.record.elr)
    leader.lose_disk()
    cluster.coordinator.call(AlterConfigRequest(TOPIC, {"min.insync.replicas": "3"}))
    cluster.run_for(1.0)
    cluster.start_brokers()
    cluster.converge()
    assert {log_of(broker).end_offset for broker in cluster.roles} == {1}


# Reassignment and deletion


def test_replica_that_is_removed_and_added_again_does_not_join_with_a_log_that_it_will_delete(start) -> None:
    cluster = start(brokers=4)
    cluster.produce(cluster.records(3))
    original = cluster.record.replicas
    (spare,) = set(cluster.brokers) - set(original)
    slow = cluster.roles[2]
    slow.process.delayed_metadata = []
    for replicas in ([spare if one == slow.broker_id else one for one in original], original):
        cluster.reassign(replicas)
        cluster.run_for(1.0)
    slow.process.release_metadata()
    cluster.run_for(0.5)
    cluster.converge()


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["reassigned", "deleted"])
def test_stray_log_is_deleted_at_the_start(start, reason: str) -> None:
    cluster = start(brokers=4)
    cluster.produce(cluster.records(1))
    stopped = cluster.roles[2]
    stopped.kill()
    if reason == "deleted":
        cluster.coordinator.call(DeleteTopicsRequest([TOPIC]))
    else:
        cluster.reassign(sorted(set(cluster.brokers) - {stopped.broker_id}))
    cluster.run_for(1.0)
    assert stopped.files.list_directory(LOG)
    stopped.start()
    cluster.run_for(1.0)
    assert not [path for path, node in stopped.files.walk(DIRECTORY) if isinstance(node, File)]


# Stale sessions


@pytest.mark.parametrize(
    ("incarnation", "session_number", "epoch_change", "error"),
    [
        ("previous", 100, 0, UnknownLeaderEpoch),
        (None, 0, 0, UnknownLeaderEpoch),
        (None, 100, -1, FencedLeaderEpoch),
        (None, 100, 1, UnknownLeaderEpoch),
    ],
)
def test_stale_subscription_is_rejected_and_its_ack_ignored(
    start, incarnation: str | None, session_number: int, epoch_change: int, error: type[RayQueueError]
) -> None:
    cluster = start()
    leader, follower, _ = cluster.roles
    follower.process.loop.pause()
    producer = cluster.unreplicated_producer
    assert cluster.complete(producer.send([producer.build(cluster.records(1))])) == [0]
    responses: list[rpc.ReplicateResponse] = []

    async def subscribe() -> None:
        connector = SimulatedConnector(cluster.network, "stale", cluster.loop, MEMBER_TOKEN)
        connection = await connector.connect("host", leader.broker_id, 1.0)
        identity = rpc.FollowerIdentity(follower.broker_id, incarnation or str(follower), session_number)
        wanted = rpc.ReplicatePartition(1, TOPIC_ID, 0, cluster.record.leader_epoch + epoch_change, 0, -1)
        request = rpc.ReplicateRequest([wanted], [], [], 1 << 20, identity)
        stream = connection.subscribe(rpc.REPLICATE, request, lambda response, _: responses.append(response))
        ack = rpc.ReplicateRequest([], [], [rpc.ReplicaAck(1, 1, 0, False)], 0)
        connection.send(rpc.REPLICATE, ack, correlation_id=stream)

    cluster.complete(subscribe())
    cluster.run_for(0.05)
    assert [part.error for response in responses for part in response.parts] == [error.code]
    assert leader.process.partitions[0].high_watermark == 0


# The confirmation of a coordinator


def confirm_owner(cluster: Cluster, broker: Broker, leader_epoch: int, producer_epoch: int = 0) -> bool:
    """Asks a broker to confirm the cluster's producer, which stands in for a coordinator."""

    async def call() -> bool:
        connector = SimulatedConnector(cluster.network, "owner", cluster.loop, MEMBER_TOKEN)
        connection = await connector.connect("host", broker.broker_id, 1.0)
        request = rpc.ConfirmOwnerRequest(TOPIC_ID, 0, leader_epoch, 7, producer_epoch)
        response = await connection.call(rpc.CONFIRM_OWNER, request, 5.0)
        connection.close()
        return response.is_confirmed

    return cluster.complete(call())


def test_only_the_current_owner_is_confirmed(start) -> None:
    cluster = start()
    leader, follower, _ = cluster.roles
    epoch = cluster.record.leader_epoch
    assert not confirm_owner(cluster, leader, epoch)  # The producer is unknown.
    cluster.produce(cluster.records(1))
    assert confirm_owner(cluster, leader, epoch)
    assert confirm_owner(cluster, leader, epoch)
    assert not confirm_owner(cluster, leader, epoch, producer_epoch=1)
    assert not confirm_owner(cluster, leader, epoch - 1)
    assert not confirm_owner(cluster, follower, epoch)
    assert log_of(leader).end_offset == 1


def test_leader_that_was_replaced_without_noticing_confirms_no_owner(start) -> None:
    cluster = start()
    old, new, _ = cluster.roles
    epoch = cluster.record.leader_epoch
    cluster.produce(cluster.records(1))
    assert confirm_owner(cluster, old, epoch)
    # The old leader does not see the new one leave, and the third replica cannot prevent the election.
    cluster.network.cut(between([old.broker_id], [COORDINATOR, new.broker_id]))
    assert not confirm_owner(cluster, old, epoch)
    cluster.elect(new)
    assert old.process.partitions[0].leader.epoch == epoch
    assert not confirm_owner(cluster, old, epoch)


def test_leader_confirms_no_owner_while_it_could_not_commit(start) -> None:
    cluster = start({"min.insync.replicas": 2})
    leader, *followers = cluster.roles
    cluster.produce(cluster.records(1))
    for follower in followers:
        follower.kill()
    cluster.wait(lambda: leader.process.partitions[0].record.isr == [leader.broker_id])
    assert not confirm_owner(cluster, leader, cluster.record.leader_epoch)
