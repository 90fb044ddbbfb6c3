"""Partition reassignment (KIP-455)."""

from __future__ import annotations

import pytest

from rayqueue.common.protocol.controller import (
    AlterConfigRequest,
    AlterPartition,
    AlterPartitionsRequest,
    DeleteTopicsRequest,
    ElectLeadersRequest,
    MetadataRequest,
    Reassignment,
    ReassignPartitionsRequest,
    ResignReason,
)
from rayqueue.errors import (
    ClusterMismatch,
    ConfigError,
    InvalidReplicaAssignment,
    NoReassignmentInProgress,
    NotEnoughReplicas,
    UnknownTopicOrPartition,
)
from rayqueue.server.controller.controller import Append, Call
from tests.server.controller.unit.harness import OK, TIMEOUTS, Cluster, Harness
from tests.simulation.framework import slow_but
from tests.support.seeds import seeded_random

BROKERS = 5


def assert_converges(cluster: Cluster) -> None:
    """Restarts all replicas and lets them catch up. Any reassignment must then be complete."""
    for broker_id in range(BROKERS):
        cluster.restart_actor(broker_id)
    for _ in range(3):
        cluster.advance(TIMEOUTS.actor_ms)
        assert cluster.alter_isr(sorted(cluster.partition.replicas)) == OK
    assert cluster.partition.target == [] and sorted(cluster.partition.isr) == sorted(cluster.partition.replicas)


EVENTS = ["lose", "start", "pass", "shrink", "grow", "grow", "reassign", "cancel", "restart", "prefer"]


def test_reassignment_completes_when_new_replicas_are_in_sync() -> None:
    cluster = Cluster(2, brokers=BROKERS)
    assert cluster.reassign([2, 3]) == OK
    assert cluster.assignment == ([0, 1, 2, 3], [2, 3], [0, 1])
    epoch = cluster.partition.leader_epoch
    assert cluster.alter_isr([0, 1, 2]) == OK
    assert cluster.assignment == ([0, 1, 2, 3], [2, 3], [0, 1, 2])
    assert cluster.alter_isr([0, 1, 2, 3]) == OK
    assert cluster.assignment == ([2, 3], [], [2, 3])
    assert (cluster.partition.leader, cluster.partition.leader_epoch, cluster.partition.target) == (2, epoch + 1, [])


def test_simultaneous_completions_share_one_raft_entry() -> None:
    """Raft limits the number of uncommitted entries, and the controller cannot survive a rejected proposal."""
    cluster = Cluster(2, partitions=20, brokers=BROKERS)
    changes = [Reassignment(cluster.partition.topic_id, number, [number % 2]) for number in range(20)]
    cluster.hold = True
    cluster.pending.add(0)
    effects = cluster.step(Call(0, ReassignPartitionsRequest(changes)))
    assert all(cluster.partition_at(number).replicas == [number % 2] for number in range(20))
    assert sum(isinstance(effect, Append) for effect in effects) <= 2


def test_fenced_broker_is_listed_while_it_has_replicas() -> None:
    def listed_brokers() -> list[int]:
        return [broker.broker_id for broker in cluster.call(MetadataRequest(None)).brokers]

    cluster = Cluster(2, brokers=BROKERS)
    cluster.disconnect("b1.0")
    cluster.fence(1)
    cluster.advance(TIMEOUTS.broker_ms)
    assert listed_brokers() == [0, 1, 2, 3, 4]
    cluster.reassign([0, 2])
    cluster.alter_isr([0, 2])
    assert listed_brokers() == [0, 2, 3, 4]
    cluster.broker(1, pool=1, generation=1)
    assert listed_brokers() == [0, 1, 2, 3, 4]


def test_remaining_leader_gets_a_new_epoch_when_a_replica_is_removed() -> None:
    cluster = Cluster(3, brokers=BROKERS)
    cluster.reassign([4, 0, 3])
    before = cluster.partition.leader_epoch
    cluster.alter_isr([0, 1, 2, 3, 4])
    assert cluster.assignment == ([4, 0, 3], [], [0, 3, 4])
    assert (cluster.partition.leader, cluster.partition.leader_epoch) == (0, before + 1)


def test_derived_min_isr_rises_only_on_completion() -> None:
    cluster = Cluster(1, brokers=BROKERS)
    assert cluster.reassign([0, 1, 2]) == OK
    assert cluster.min_isr == 1
    cluster.alter_isr([0, 1, 2])
    assert (cluster.partition.replicas, cluster.min_isr) == ([0, 1, 2], 2)


def test_lower_replication_factor_lowers_min_isr_and_clears_elr() -> None:
    cluster = Cluster(3, partitions=2, brokers=BROKERS)
    cluster.alter_isr([0, 1], number=1)
    cluster.alter_isr([1], number=1)
    assert cluster.partition_at(1).elr == [0]
    assert cluster.reassign([1]) == OK
    assert (cluster.partition.replicas, cluster.partition.isr, cluster.partition.leader, cluster.min_isr) == (
        [1],
        [1],
        1,
        1,
    )
    assert cluster.partition_at(1).elr == []


def test_smallest_partition_determines_min_isr() -> None:
    cluster = Cluster(1, partitions=2, brokers=BROKERS)
    cluster.reassign([0, 1, 2], 0)
    cluster.alter_isr([0, 1, 2], number=0)
    assert cluster.min_isr == 1
    cluster.reassign([0, 1, 2], 1)
    cluster.alter_isr([0, 1, 2], number=1)
    assert cluster.min_isr == 2


def test_cancellation_restores_original_assignment() -> None:
    cluster = Cluster(3, brokers=BROKERS)
    before = cluster.partition
    cluster.reassign([3, 4, 0])
    cluster.alter_isr([0, 1, 2, 3])
    assert cluster.reassign(None) == OK
    after = cluster.partition
    assert (after.replicas, after.slot, after.isr) == (before.replicas, before.slot, before.isr)
    assert (after.leader, after.leader_epoch, after.target, after.adding) == (0, before.leader_epoch + 1, [], [])
    assert cluster.reassign(None) == NoReassignmentInProgress.code


def test_cancellation_moves_leader_off_removed_replica() -> None:
    cluster = Cluster(2, brokers=BROKERS)
    cluster.reassign([3, 4])
    cluster.alter_isr([0, 1, 3])
    cluster.fence(0)
    cluster.fence(1)
    assert cluster.partition.leader == 3
    assert cluster.reassign(None) == NotEnoughReplicas.code
    cluster.restart_actor(1)
    assert cluster.alter_isr([1, 3]) == OK
    epoch = cluster.partition.leader_epoch
    assert cluster.reassign(None) == OK
    assert (cluster.partition.replicas, cluster.partition.leader, cluster.partition.leader_epoch) == (
        [0, 1],
        1,
        epoch + 1,
    )


def test_second_reassignment_replaces_first() -> None:
    cluster = Cluster(2, brokers=BROKERS)
    cluster.reassign([2, 3])
    cluster.alter_isr([0, 1, 2])
    assert cluster.reassign([4, 2]) == OK
    assert cluster.assignment == ([0, 1, 4, 2], [4, 2], [0, 1, 2])
    cluster.alter_isr([0, 1, 2, 4])
    assert (cluster.partition.replicas, cluster.partition.leader) == ([4, 2], 4)


def test_reassignment_to_original_replicas_cancels() -> None:
    cluster = Cluster(2, brokers=BROKERS)
    cluster.reassign([2, 3])
    assert cluster.reassign([1, 0]) == OK
    assert (cluster.partition.replicas, cluster.partition.target, cluster.partition.isr) == ([1, 0], [], [0, 1])


def test_reordering_changes_only_preferred_leader() -> None:
    cluster = Cluster(3, brokers=BROKERS)
    cluster.alter_isr([0])
    before = cluster.partition
    assert cluster.reassign([2, 1, 0]) == OK
    assert (cluster.partition.replicas, cluster.partition.leader, cluster.partition.isr) == ([2, 1, 0], 0, [0])
    assert cluster.partition.leader_epoch == before.leader_epoch
    end = len(cluster.log)
    assert cluster.reassign([2, 1, 0]) == OK and len(cluster.log) == end


def test_reassignment_survives_leader_failure() -> None:
    cluster = Cluster(3, brokers=BROKERS)
    cluster.reassign([3, 4])
    cluster.fence(0)
    assert cluster.partition.leader == 1 and cluster.partition.target == [3, 4]
    assert cluster.alter_isr([1, 2, 3, 4]) == OK
    assert (cluster.partition.replicas, cluster.partition.leader, cluster.partition.isr) == ([3, 4], 3, [3, 4])


def test_reassignment_waits_for_fenced_new_replica() -> None:
    cluster = Cluster(2, brokers=BROKERS)
    cluster.reassign([0, 4])
    cluster.fence(4)
    assert cluster.alter_isr([0, 1, 4]) == ClusterMismatch.code
    cluster.advance(60_000)
    assert cluster.assignment == ([0, 1, 4], [4], [0, 1])
    cluster.restart_actor(4)
    assert cluster.alter_isr([0, 1, 4]) == OK
    assert cluster.partition.replicas == [0, 4]


def test_reassignment_waits_for_min_isr_among_target() -> None:
    cluster = Cluster(3, brokers=BROKERS)  # min.insync.replicas is 2
    cluster.alter_isr([0, 1])
    assert cluster.reassign([1, 2, 3]) == OK
    cluster.fence(1)
    cluster.alter_isr([0, 3])
    assert cluster.partition.target == [1, 2, 3]
    cluster.alter_isr([0, 2, 3])
    assert (cluster.partition.replicas, cluster.partition.isr) == ([1, 2, 3], [2, 3])


def test_reassignment_keeps_last_online_replica() -> None:
    cluster = Cluster(2, brokers=BROKERS)
    cluster.fence(0)
    cluster.fence(1)
    cluster.restart_actor(0)
    assert cluster.partition.isr == [1]
    assert cluster.reassign([1]) == OK
    assert cluster.partition.replicas == [0, 1]
    cluster.restart_actor(1)
    assert (cluster.partition.replicas, cluster.partition.leader) == ([1], 1)


def test_fenced_replica_can_be_replaced() -> None:
    cluster = Cluster(3, brokers=BROKERS)
    cluster.fence(2)
    cluster.reassign([0, 1, 4])
    cluster.alter_isr([0, 1, 4])
    assert (cluster.partition.replicas, cluster.partition.isr) == ([0, 1, 4], [0, 1, 4])


def test_reassignment_survives_failover() -> None:
    cluster = Cluster(2, brokers=BROKERS)
    cluster.reassign([2, 3])
    cluster.fail_over()
    cluster.alter_isr([0, 1, 2, 3])
    assert cluster.partition.replicas == [2, 3]


def test_new_controller_repeats_uncommitted_completion() -> None:
    cluster = Cluster(2, brokers=BROKERS)
    cluster.reassign([2, 3])
    cluster.alter_isr([0, 1, 2, 3])
    while cluster.partition.replicas == [2, 3]:
        cluster.log.pop()
        cluster.fail_over()
    for broker_id in range(BROKERS):
        cluster.restart_actor(broker_id)
    assert cluster.partition.target in ([2, 3], [])
    assert_converges(cluster)


def test_added_replica_is_elected_uncleanly_only_on_request() -> None:
    """It may be empty, and completing the reassignment would then delete the other copies."""
    cluster = Cluster(2, brokers=BROKERS, **{"unclean.leader.election.enable": "true", "min.insync.replicas": "1"})
    cluster.reassign([4])
    cluster.fence(1)
    cluster.fence(0)
    cluster.advance(60_000)
    assert cluster.assignment == ([0, 1, 4], [4], [0]) and cluster.partition.leader == 0
    cluster.restart_actor(1)
    cluster.advance(60_000)
    assert (cluster.partition.leader, cluster.partition.isr, cluster.partition.unclean_epoch) == (
        1,
        [1],
        cluster.partition.leader_epoch,
    )
    cluster.fence(1)
    assert cluster.call(ElectLeadersRequest([(cluster.partition.topic_id, 0)], unclean=True)).moved == 1
    assert cluster.partition.leader == 4


def test_topic_deletion_ends_reassignment() -> None:
    cluster = Cluster(2, brokers=BROKERS)
    cluster.reassign([2, 3])
    cluster.change(DeleteTopicsRequest(["t"]))
    assert not cluster.state.reassigning
    cluster.advance(10_000)


@pytest.mark.parametrize(
    ("replicas", "error"),
    [
        ([], InvalidReplicaAssignment.code),
        ([1, 1], InvalidReplicaAssignment.code),
        ([1, 9], InvalidReplicaAssignment.code),
        ([1, -1], InvalidReplicaAssignment.code),
        ([1, 4], InvalidReplicaAssignment.code),
        (None, NoReassignmentInProgress.code),
    ],
)
def test_rejected_reassignment_changes_nothing(replicas: list[int] | None, error: int) -> None:
    cluster = Cluster(2, brokers=BROKERS)
    cluster.disconnect("b4.0")
    cluster.advance(60_000)
    end = len(cluster.log)
    assert cluster.reassign(replicas, throttle=5) == error
    assert len(cluster.log) == end


def test_target_below_explicit_min_isr_is_rejected() -> None:
    cluster = Cluster(3, brokers=BROKERS, **{"min.insync.replicas": "2"})
    assert cluster.reassign([1]) == ConfigError.code
    assert cluster.reassign([1, 4]) == OK


def test_partitions_of_one_request_are_independent() -> None:
    cluster = Cluster(2, partitions=3, brokers=BROKERS)
    topic_id = cluster.partition.topic_id
    changes = [
        Reassignment(topic_id, 0, [2, 3]),
        Reassignment(topic_id, 0, [3, 4]),
        Reassignment(b"?" * 16, 0, [1]),
        Reassignment(topic_id, 7, [1]),
        Reassignment(topic_id, 2, [3, 4]),
    ]
    results = cluster.call(ReassignPartitionsRequest(changes)).results
    assert [r.error for r in results] == [
        OK,
        InvalidReplicaAssignment.code,
        UnknownTopicOrPartition.code,
        UnknownTopicOrPartition.code,
        OK,
    ]
    assert [cluster.partition_at(n).target for n in range(3)] == [[2, 3], [], [3, 4]]


def test_throttle_lasts_until_the_last_reassignment_ends() -> None:
    cluster = Cluster(2, partitions=2, brokers=BROKERS)
    cluster.reassign([2, 3], throttle=1_000_000)
    cluster.reassign([2, 3], number=1)
    cluster.reassign(None)
    assert cluster.state.reassignment_throttle == 1_000_000
    cluster.call(ReassignPartitionsRequest([], throttle=5))
    assert cluster.state.reassignment_throttle == 5
    cluster.reassign(None, number=1)
    assert cluster.state.reassignment_throttle == 0


def test_lowering_min_isr_completes_reassignment() -> None:
    cluster = Cluster(3, brokers=BROKERS, **{"min.insync.replicas": "3"})
    cluster.fence(2)
    assert cluster.reassign([0, 2, 4]) == OK
    cluster.alter_isr([0, 1, 4])
    assert cluster.partition.target == [0, 2, 4]
    cluster.change(AlterConfigRequest("t", {"min.insync.replicas": "2"}))
    assert (cluster.partition.replicas, cluster.partition.isr) == ([0, 2, 4], [0, 4])


@pytest.mark.parametrize("seed", slow_but(range(8), range(80)))
def test_random_reassignments_elect_only_complete_replicas(seed: int) -> None:
    """The model's `complete` set has the replicas with every record that could have been acknowledged."""
    rng = seeded_random(seed)
    cluster = Cluster(rng.choice([2, 3]), brokers=BROKERS)
    complete = set(cluster.partition.isr)
    before = cluster.partition
    for _ in range(150):
        minimum = cluster.min_isr
        broker_id = rng.randrange(BROKERS)
        match rng.choice(EVENTS):
            case "lose" if cluster.controller.has_session(cluster.incarnation(broker_id)):
                cluster.fence(broker_id)
            case "start":
                cluster.restart_actor(broker_id)
            case "pass":
                cluster.advance(rng.choice([1, TIMEOUTS.reconnect_ms, TIMEOUTS.actor_ms]))
            case "shrink" | "grow" as change:
                p = cluster.partition
                proposed = set(p.isr) - {broker_id} if change == "shrink" else {*p.isr, broker_id}
                if (
                    (p.leader, 0) not in cluster.state.fenced_actors
                    and p.leader in proposed
                    and broker_id in p.replicas
                ):
                    try:
                        if cluster.alter_isr(sorted(proposed)) == OK:
                            complete |= proposed
                    except ClusterMismatch:
                        pass
            case "reassign":
                cluster.reassign(rng.sample(range(BROKERS), rng.choice([1, 2, 3])))
            case "cancel":
                cluster.reassign(None)
            case "restart":
                cluster.fail_over()
            case "prefer":
                cluster.call(ElectLeadersRequest(None))
        after = cluster.partition
        assert after.leader in complete
        assert after.isr and set(after.isr) <= complete and set(after.elr) <= complete
        assert after.leader_epoch >= before.leader_epoch and after.partition_epoch >= before.partition_epoch
        if after.leader != before.leader:
            assert after.leader_epoch > before.leader_epoch
        if after != before:
            assert after.partition_epoch > before.partition_epoch
        if len(after.isr) >= max(1, min(minimum, cluster.min_isr)):
            complete = set(after.isr)
        before = after
    assert_converges(cluster)


def test_reassignment_keeps_old_replica_while_leader_is_suspect() -> None:
    """Broker 1 is out of sync, but it may have the only good copy of the records that broker 0 has lost."""
    cluster = Cluster(2, brokers=BROKERS)
    assert cluster.alter_isr([0]) == OK
    cluster.resign(0, ResignReason.SUSPECT)
    assert cluster.reassign([0, 2]) == OK
    assert cluster.alter_isr([0, 2]) == OK
    assert cluster.assignment == ([0, 1, 2], [2], [0, 2])
    cluster.report(0, 0, 10)
    assert cluster.assignment == ([0, 2], [], [0, 2])


def test_shrinking_waits_for_suspect_follower() -> None:
    cluster = Cluster(3, **{"min.insync.replicas": "1"})
    cluster.resign(1, ResignReason.SUSPECT)
    assert cluster.reassign([0, 1]) == OK
    assert cluster.partition.removing == [2]
    assert cluster.alter_isr([0, 1, 2]) == OK
    assert cluster.partition.replicas == [0, 1]


def test_suspect_replica_can_be_removed() -> None:
    cluster = Cluster(3, brokers=BROKERS)
    cluster.resign(2, ResignReason.SUSPECT)
    assert cluster.reassign([0, 1, 3]) == OK
    assert cluster.alter_isr([0, 1, 3]) == OK
    assert (cluster.partition.replicas, cluster.partition.suspect) == ([0, 1, 3], [])


@pytest.mark.parametrize("target", [None, [0], [0, 3]])
def test_added_replica_is_not_dropped_while_remaining_one_is_suspect(target: list[int] | None) -> None:
    cluster = Cluster(1, brokers=BROKERS)
    assert cluster.reassign([0, 2]) == OK
    cluster.resign(0, ResignReason.SUSPECT)
    assert cluster.reassign(target) == NotEnoughReplicas.code
    assert cluster.partition.replicas == [0, 2]


def test_shrinking_waits_until_a_damaged_replica_reports_its_repair() -> None:
    cluster = Cluster(3)
    assert cluster.alter_isr([0, 1]) == OK
    outdated = cluster.resignation(1, ResignReason.REPAIRED, cluster.partition.partition_epoch)
    cluster.report_damage(1)
    assert cluster.reassign([1]) == OK
    cluster.call(outdated)
    cluster.fail_over()
    assert cluster.alter_isr([0]) == cluster.alter_isr([0, 1]) == OK
    assert cluster.partition.removing == [0, 2]
    cluster.resign(1, ResignReason.REPAIRED)
    assert cluster.partition.replicas == [1]


def test_damaged_replica_can_be_removed_and_added_again() -> None:
    cluster = Cluster(3)
    assert cluster.alter_isr([0, 1]) == OK
    cluster.report_damage(1)
    assert cluster.reassign([0]) == cluster.reassign([1]) == OK
    assert cluster.alter_isr([0, 1]) == OK
    assert cluster.partition.replicas == [1]


def test_added_replica_is_not_dropped_while_remaining_one_is_damaged() -> None:
    cluster = Cluster(2, brokers=BROKERS, **{"min.insync.replicas": "2"})
    assert cluster.reassign([0, 2]) == OK
    cluster.report_damage(0)
    assert cluster.reassign(None) == NotEnoughReplicas.code


def test_partition_returns_to_same_replica_actor() -> None:
    cluster = Harness()
    cluster.broker(0, pool=4)
    cluster.create("t", 4)
    cluster.broker(1, pool=1)
    topic = cluster.state.topics["t"]
    slot = cluster.state.slot_of(topic.partitions[3], 0)
    for old, new in ((0, 1), (1, 0)):
        cluster.call(ReassignPartitionsRequest([Reassignment(topic.topic_id, 3, [new])]))
        partition = topic.partitions[3]
        actors = [cluster.state.actor_of(partition, broker_id) for broker_id in (old, new)]
        members = [(actor.broker_id, actor.incarnation) for actor in actors]
        proposal = AlterPartition(topic.topic_id, 3, partition.leader_epoch, partition.partition_epoch, members)
        cluster.call(AlterPartitionsRequest(old, actors[0].slot, actors[0].incarnation, [proposal]))
        assert topic.partitions[3].replicas == [new]
    assert cluster.state.slot_of(topic.partitions[3], 0) == slot == 3
