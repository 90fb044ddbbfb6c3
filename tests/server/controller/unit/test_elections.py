"""Leader election and ISR changes while replica actors fail, restart and shut down."""

from __future__ import annotations

from typing import Any

import pytest

from rayqueue.client.admin.descriptions import describe_cluster
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.metadata.records import PartitionRecord, TopicRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.controller import (
    AlterConfigRequest,
    AlterPartition,
    AlterPartitionsRequest,
    ControlledShutdownRequest,
    ElectLeadersRequest,
    MetadataRequest,
)
from rayqueue.errors import (
    ClusterMismatch,
    FencedLeaderEpoch,
    NotEnoughReplicas,
    NotLeaderOrFollower,
    ProtocolError,
    RequestTimeout,
    UnknownTopicOrPartition,
)
from rayqueue.server.controller.controller import (
    SHUTDOWN_EXPIRY_MS,
    UNCLEAN_GRACE_MS,
    Append,
    Applied,
    Event,
    LogMessage,
    SessionClosed,
    SessionOpened,
    Stalled,
    Tick,
)
from rayqueue.server.controller.partitions import mark_suspect, on_restart_without_log
from tests.server.controller.unit.harness import OK, TIMEOUTS, Cluster, Harness, create, spec
from tests.simulation.framework import slow_but
from tests.support.seeds import seeded_random

# --- Fencing, restarts and ISR changes ---


@pytest.mark.parametrize("factor", [1, 3])
def test_pool_growth_moves_leaders_off_unregistered_actors(factor: int) -> None:
    cluster = Harness()
    for broker_id in range(factor):
        cluster.broker(broker_id, pool=2)
    cluster.change(create(spec("t", 2 * factor, replication_factor=factor)))
    moving = next(p for p in cluster.state.topics["t"].partitions if (p.leader, p.slot % 2) == (0, 1)).partition
    cluster.broker(0, pool=1, generation=1)
    for p in list(cluster.state.topics["t"].partitions) if factor > 1 else []:
        members = [
            (replica, f"a{replica}/{cluster.state.slot_of(p, replica)}.{int(replica == 0)}") for replica in p.replicas
        ]
        slot = cluster.state.slot_of(p, p.leader)
        assert slot is not None
        proposal = AlterPartition(p.topic_id, p.partition, p.leader_epoch, p.partition_epoch, members)
        assert cluster.call(AlterPartitionsRequest(p.leader, slot, f"a{p.leader}/{slot}.0", [proposal])).errors == [OK]
    cluster.send(ElectLeadersRequest(None))
    assert cluster.state.topics["t"].partitions[moving].leader == 0
    cluster.broker(0, pool=2, generation=2, actors=False)
    partition = cluster.state.topics["t"].partitions[moving]
    assert (partition.leader, 0 in partition.isr) == ((0, True) if factor == 1 else (partition.replicas[1], False))
    cluster.actor(0, 1, 2)
    assert cluster.state.leader_actor(cluster.state.topics["t"].partitions[moving]) is not None


def test_fenced_leader_is_replaced_by_next_isr_member() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    assert cluster.leadership == (first, [first, second, third], [], 0)
    cluster.fence(first)
    assert cluster.leadership == (second, sorted([second, third]), [], 1)


def test_reconnect_within_timeout_changes_nothing() -> None:
    cluster = Cluster()
    before, leader = cluster.leadership, cluster.partition.leader
    cluster.step(SessionClosed(cluster.incarnation(leader)))
    cluster.advance(TIMEOUTS.reconnect_ms - 1)
    cluster.step(SessionOpened(cluster.incarnation(leader)))
    cluster.advance(10 * TIMEOUTS.actor_ms)
    assert cluster.leadership == before


def test_controller_pause_extends_session_deadlines() -> None:
    """The controller learns of one closed session before the pause is reported, and of another afterwards."""
    cluster = Cluster()
    before = cluster.leadership
    first, second, third = cluster.partition.replicas
    cluster.disconnect(cluster.incarnation(first))
    cluster.step(Stalled())
    cluster.disconnect(cluster.incarnation(second))
    cluster.advance(TIMEOUTS.actor_ms - 1)
    assert cluster.leadership == before
    cluster.step(SessionOpened(cluster.incarnation(first)))
    cluster.advance(1)
    assert cluster.leadership == (first, sorted([first, third]), [], 0)
    cluster.fence(first)
    assert cluster.leadership[0] == third


def test_fenced_follower_leaves_isr_without_new_leader_epoch() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    epoch = cluster.partition.partition_epoch
    cluster.fence(third)
    assert cluster.leadership == (first, sorted([first, second]), [], 0)
    assert cluster.partition.partition_epoch == epoch + 1


def test_last_isr_member_stays_leader_and_elr_member_can_take_over() -> None:
    cluster = Cluster()  # min.insync.replicas is 2
    first, second, third = cluster.partition.replicas
    cluster.fence(third)
    cluster.fence(second)
    assert cluster.leadership == (first, [first], [second], 0)
    cluster.fence(first)
    assert cluster.leadership == (first, [first], [second], 0)
    cluster.restart_actor(third)
    assert cluster.leadership == (first, [first], [second], 0)
    cluster.restart_actor(second)
    assert cluster.leadership == (second, [second], [first], 1)
    cluster.restart_actor(first)
    assert cluster.leadership == (second, [second], [first], 1)


def test_elr_is_empty_with_min_isr_of_one() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    first, second, third = cluster.partition.replicas
    for lost in (third, second, first):
        cluster.fence(lost)
    cluster.restart_actor(second)
    assert cluster.leadership == (first, [first], [], 0)
    cluster.restart_actor(first)
    assert cluster.leadership == (first, [first], [], 1)


def test_lowering_min_isr_clears_elr() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.fence(third)
    cluster.fence(second)
    assert cluster.partition.elr == [second]
    cluster.change(AlterConfigRequest("t", {"min.insync.replicas": "1"}))
    assert cluster.leadership == (first, [first], [], 0)


def test_restarted_leader_is_replaced() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.restart_actor(first)
    assert cluster.leadership == (second, sorted([second, third]), [], 1)


def test_restarted_follower_leaves_isr() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.restart_actor(third)
    assert cluster.leadership == (first, sorted([first, second]), [], 0)


def test_unfenced_leader_keeps_its_epoch() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    for lost in (third, second, first):
        cluster.fence(lost)
    cluster.step(SessionOpened(cluster.incarnation(first)))
    assert cluster.leadership == (first, [first], [second], 0)
    assert cluster.alter_isr([first]) == OK


def test_actors_have_time_to_reconnect_after_failover() -> None:
    cluster = Cluster()
    before = cluster.leadership
    first, second, _ = cluster.partition.replicas
    cluster.fail_over()
    cluster.advance(TIMEOUTS.actor_ms - 1)
    cluster.step(SessionOpened(cluster.incarnation(second)))
    cluster.step(SessionOpened(cluster.incarnation(first)))
    assert cluster.leadership == before
    cluster.advance(1)
    assert cluster.leadership == (first, sorted([first, second]), [], 0)


def fail_over_after_first_entry(cluster: Cluster, event: Event) -> None:
    """Fails over when only the first Raft entry of an event has been committed."""
    end = len(cluster.log)
    entry = next(effect for effect in cluster.step(event) if isinstance(effect, Append))
    del cluster.log[end + len(entry.records) :]
    cluster.fail_over()


def test_fencing_and_its_elections_are_atomic() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    others = [cluster.incarnation(second), cluster.incarnation(third)]
    cluster.disconnect(cluster.incarnation(first))
    cluster.now_ms += TIMEOUTS.reconnect_ms
    fail_over_after_first_entry(cluster, Tick())
    for incarnation in others:
        cluster.step(SessionOpened(incarnation))
    cluster.advance(10 * TIMEOUTS.actor_ms)
    assert cluster.leadership == (second, sorted([second, third]), [], 1)


def test_unfencing_and_its_elections_are_atomic() -> None:
    cluster = Cluster()  # min.insync.replicas is 2
    first, second, third = cluster.partition.replicas
    for lost in (third, second, first):
        cluster.fence(lost)
    assert cluster.leadership == (first, [first], [second], 0)
    eligible = cluster.incarnation(second)
    fail_over_after_first_entry(cluster, SessionOpened(eligible))
    cluster.step(SessionOpened(eligible))
    cluster.advance(10 * TIMEOUTS.actor_ms)
    assert cluster.leadership == (second, [second], [first], 1)


def test_leader_shrinks_and_expands_isr() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    assert cluster.alter_isr([first, second]) == OK
    assert cluster.leadership == (first, sorted([first, second]), [], 0)
    assert cluster.alter_isr([first]) == OK
    assert cluster.leadership == (first, [first], [second], 0)
    assert cluster.alter_isr([first, second, third]) == OK
    assert cluster.leadership == (first, sorted([first, second, third]), [], 0)


def test_alter_partition_is_idempotent() -> None:
    cluster = Cluster()
    first, second, _ = cluster.partition.replicas
    epoch = cluster.partition.partition_epoch
    assert cluster.alter_isr([first, second]) == OK
    after = cluster.partition
    assert cluster.alter_isr([first, second], partition_epoch=epoch) == OK
    assert cluster.partition == after


def test_invalid_isr_proposals_are_rejected() -> None:
    cluster = Cluster()
    p = cluster.partition
    first, second, third = p.replicas
    assert cluster.alter_isr([first, second], by=second) == NotLeaderOrFollower.code
    assert cluster.alter_isr([first, second], leader_epoch=p.leader_epoch + 1) == FencedLeaderEpoch.code
    assert cluster.alter_isr([first, second], partition_epoch=p.partition_epoch - 1) == FencedLeaderEpoch.code
    assert cluster.alter_isr([second, third]) == ProtocolError.code
    assert cluster.alter_isr([first, first, second]) == ProtocolError.code
    members = [(b, cluster.incarnation(b)) for b in (first, second)]
    assert cluster.alter_isr([], members=[*members, (7, "x")]) == ProtocolError.code
    assert cluster.alter_isr([], topic_id=b"?" * 16) == UnknownTopicOrPartition.code
    assert cluster.alter_isr([], partition=1) == UnknownTopicOrPartition.code
    assert cluster.partition == p


def test_restarted_replica_cannot_join_with_old_incarnation() -> None:
    """KIP-903: the leader saw the old process catch up, but the new one may have lost records."""
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    old = cluster.incarnation(third)
    cluster.restart_actor(third)
    members = [(first, cluster.incarnation(first)), (second, cluster.incarnation(second)), (third, old)]
    assert cluster.alter_isr([], members=members) == ClusterMismatch.code
    assert third not in cluster.partition.isr
    assert cluster.alter_isr([first, second, third]) == OK


def test_fenced_replica_cannot_join_isr() -> None:
    cluster = Cluster()
    cluster.fence(cluster.partition.replicas[2])
    assert cluster.alter_isr(cluster.partition.replicas) == ClusterMismatch.code


def test_fenced_or_replaced_actor_cannot_alter_isr() -> None:
    cluster = Cluster()
    leader = cluster.partition.leader
    old = cluster.incarnation(leader)
    cluster.fence(leader)
    with pytest.raises(ClusterMismatch):
        cluster.call(AlterPartitionsRequest(leader, 0, old, []))
    cluster.restart_actor(leader)
    with pytest.raises(ClusterMismatch):
        cluster.call(AlterPartitionsRequest(leader, 0, old, []))


def test_preferred_election_requires_in_sync_replica() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.restart_actor(first)
    response = cluster.call(ElectLeadersRequest(None))
    assert (response.moved, response.errors) == (0, [NotEnoughReplicas.code])
    assert cluster.alter_isr([first, second, third]) == OK
    response = cluster.call(ElectLeadersRequest(None))
    assert (response.moved, response.errors) == (1, [OK])
    assert cluster.leadership == (first, sorted([first, second, third]), [], 2)
    key = (cluster.partition.topic_id, 0)
    response = cluster.call(ElectLeadersRequest([key, (b"?" * 16, 0)]))
    assert (response.moved, response.errors) == (0, [OK, UnknownTopicOrPartition.code])


@pytest.mark.parametrize("seed", slow_but(range(6), range(60)))
def test_random_events_elect_only_complete_replicas(seed: int) -> None:
    """The model's `complete` set has the replicas with every record that could have been acknowledged."""
    rng = seeded_random(seed)
    cluster = Cluster()
    complete = set(range(3))
    before = cluster.partition
    for _ in range(120):
        broker_id = rng.randrange(3)
        incarnation = cluster.incarnation(broker_id)
        match rng.choice(["break", "open", "start", "pass", "shrink", "grow", "restart", "prefer"]):
            case "break" if cluster.controller.has_session(incarnation):
                cluster.disconnect(incarnation)
            case "open" if not cluster.controller.has_session(incarnation):
                cluster.step(SessionOpened(incarnation))
            case "start":
                cluster.restart_actor(broker_id)
            case "pass":
                cluster.advance(rng.choice([1, TIMEOUTS.reconnect_ms, TIMEOUTS.actor_ms]))
            case "shrink" | "grow" as change:
                p = cluster.partition
                proposed = set(p.isr) - {broker_id} if change == "shrink" else {*p.isr, broker_id}
                leads = (p.leader, 0) not in cluster.state.fenced_actors and p.leader in proposed
                if leads and cluster.alter_isr(sorted(proposed)) == OK:
                    complete |= proposed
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
        if len(after.isr) >= 2:
            complete = set(after.isr)
        before = after


def test_connected_elr_member_replaces_last_isr_member() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    assert cluster.alter_isr([first, second]) == OK and cluster.alter_isr([first]) == OK
    assert cluster.leadership == (first, [first], [second], 0)
    cluster.fence(first)
    assert cluster.leadership == (second, [second], [first], 1)
    assert third not in cluster.partition.elr


def test_full_restart_does_not_wait_for_missing_replica() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.fail_over()
    cluster.restart_actor(first)
    cluster.restart_actor(second)
    cluster.advance(TIMEOUTS.actor_ms)
    leader, isr, _, _ = cluster.leadership
    assert leader in (first, second) and third not in isr


# --- Replicas that are unfenced but have no session ---


@pytest.mark.parametrize("survivor", range(3))
@pytest.mark.parametrize("after_ms", [0, 2 * TIMEOUTS.actor_ms])
def test_first_replica_to_return_after_full_stop_leads(survivor: int, after_ms: int) -> None:
    """The dead replicas are still unfenced, but the partition must not be handed to them."""
    cluster = Cluster(**{"min.insync.replicas": "1"})
    cluster.fail_over()
    cluster.advance(after_ms)
    cluster.restart_actor(survivor)
    cluster.advance(2 * TIMEOUTS.actor_ms)
    assert cluster.leadership[:2] == (survivor, [survivor])


def test_replica_without_session_is_elected_when_it_reconnects() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    first, second, third = cluster.partition.replicas
    cluster.fence(third)
    cluster.step(SessionClosed(cluster.incarnation(first)))
    cluster.advance(TIMEOUTS.reconnect_ms - 1)
    cluster.step(SessionClosed(cluster.incarnation(second)))
    cluster.advance(1)
    assert cluster.leadership[:2] == (first, sorted([first, second]))
    cluster.step(SessionOpened(cluster.incarnation(second)))
    assert cluster.leadership[:2] == (second, [second])


@pytest.mark.parametrize("connected", [[], [2]])
def test_follower_fenced_while_leader_reconnects_leaves_isr(connected: list[int]) -> None:
    cluster = Cluster()
    first, second, _ = cluster.partition.replicas
    cluster.fail_over({cluster.incarnation(second): 10 * TIMEOUTS.actor_ms})
    for place in connected:
        cluster.step(SessionOpened(cluster.incarnation(cluster.partition.replicas[place])))
    cluster.advance(TIMEOUTS.failover_ms)
    cluster.step(SessionOpened(cluster.incarnation(first)))
    assert cluster.leadership == (first, sorted({0, 1, 2} - {second}), [], 0)


@pytest.mark.parametrize("factor", [1, 2, 3])
def test_new_partitions_avoid_fenced_actors(factor: int) -> None:
    """The actor's broker stays unfenced for several more seconds."""
    cluster = Cluster()
    lost = cluster.partition.leader
    cluster.fence(lost)
    cluster.send(create(spec("new", 6, replication_factor=factor)))
    partitions = cluster.state.topics["new"].partitions
    assert all(p.leader != lost and lost not in p.isr and set(p.isr) >= set(p.replicas) - {lost} for p in partitions)
    assert len({p.replicas[0] for p in partitions}) == min(3, factor + 1)


# --- Controlled shutdown, unclean elections and leader rebalancing ---


UNCLEAN = {"unclean.leader.election.enable": "true", "min.insync.replicas": "1"}
REBALANCE_INTERVAL_MS = 300_000


def shut_down(cluster: Harness, broker_id: int) -> int:
    """Requests a controlled shutdown and returns the call number."""
    return cluster.send(ControlledShutdownRequest(broker_id, f"b{broker_id}.0"))


def log_messages(cluster: Harness, event: Any) -> list[str]:
    return [effect.message for effect in cluster.step(event) if isinstance(effect, LogMessage)]


def test_controlled_shutdown_waits_for_new_leaders() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    call = shut_down(cluster, first)
    assert cluster.leadership == (second, sorted([second, third]), [], 1)
    assert call in cluster.pending
    for replica in (first, third):
        cluster.step(Applied(cluster.incarnation(replica), len(cluster.log)))
    assert call in cluster.pending
    cluster.step(Applied(cluster.incarnation(second), len(cluster.log)))
    assert cluster.responses[call].remaining == 0


def test_follower_in_controlled_shutdown_cannot_rejoin_isr() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    shut_down(cluster, third)
    assert cluster.leadership == (first, sorted([first, second]), [], 0)
    assert cluster.alter_isr([first, second, third]) == ClusterMismatch.code
    assert cluster.call(ElectLeadersRequest(None)).moved == 0


def test_only_isr_member_keeps_leading_during_controlled_shutdown() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    first, second, _ = cluster.partition.replicas
    assert cluster.alter_isr([first]) == OK
    before = cluster.partition
    call = shut_down(cluster, first)
    assert cluster.responses[call].remaining == 1 and cluster.partition == before
    assert cluster.alter_isr([first, second]) == OK
    call = shut_down(cluster, first)
    cluster.apply_all()
    assert cluster.responses[call].remaining == 0
    assert cluster.leadership == (second, [second], [], 1)


def test_brokers_in_controlled_shutdown_do_not_elect_each_other() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    shut_down(cluster, second)
    shut_down(cluster, first)
    assert cluster.leadership == (third, [third], [first], 1)
    call = shut_down(cluster, third)
    assert cluster.responses[call].remaining == 0
    assert cluster.partition.leader == third


def test_broker_in_controlled_shutdown_is_elected_as_last_resort() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.alter_isr([first, second])
    cluster.fence(third)
    call = shut_down(cluster, second)
    assert cluster.leadership == (first, [first], [second], 0) and cluster.responses[call].remaining == 0
    cluster.fence(first)
    assert cluster.leadership == (second, [second], [first], 1)


def test_election_prefers_active_elr_member() -> None:
    cluster = Cluster(**{"min.insync.replicas": "3"})
    first, second, third = cluster.partition.replicas
    assert cluster.alter_isr([first, second]) == OK and cluster.alter_isr([first]) == OK
    assert cluster.partition.elr == sorted([second, third])
    shut_down(cluster, second)
    cluster.fence(first)
    assert cluster.partition.leader == third


def test_restart_ends_controlled_shutdown() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    shut_down(cluster, third)
    cluster.fail_over()
    assert cluster.state.shutting_down == {third: f"b{third}.0"}
    cluster.broker(third, pool=1, generation=1)
    assert cluster.state.shutting_down == {}
    assert cluster.alter_isr([first, second, third]) == OK


def test_abandoned_controlled_shutdown_expires() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    shut_down(cluster, third)
    cluster.advance(SHUTDOWN_EXPIRY_MS - 1)
    assert cluster.alter_isr([first, second, third]) == ClusterMismatch.code
    cluster.advance(1)
    assert cluster.state.shutting_down == {}
    assert cluster.alter_isr([first, second, third]) == OK


def test_replaced_broker_cannot_request_controlled_shutdown() -> None:
    cluster = Cluster()
    cluster.broker(0, pool=1, generation=1)
    with pytest.raises(ClusterMismatch):
        cluster.call(ControlledShutdownRequest(0, "b0.0"))
    assert cluster.state.shutting_down == {}


def fence_all(cluster: Cluster) -> list[int]:
    """Fences all replicas, the leader last, so that the ELR is empty."""
    first, second, third = cluster.partition.replicas
    for replica in (third, second, first):
        cluster.fence(replica)
    assert cluster.leadership == (first, [first], [], 0)
    return [first, second, third]


def test_requested_unclean_election_resets_isr() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    first, second, third = fence_all(cluster)
    key = (cluster.partition.topic_id, 0)
    request = ElectLeadersRequest([key], unclean=True)
    assert cluster.call(request).errors == [NotEnoughReplicas.code]
    cluster.restart_actor(third)
    cluster.restart_actor(second)
    assert cluster.leadership == (first, [first], [], 0)
    response = cluster.call(request)
    assert (response.moved, response.errors) == (1, [OK])
    assert cluster.leadership == (second, [second], [], 1)
    assert cluster.partition.unclean_epoch == 1
    cluster.restart_actor(first)
    assert cluster.leadership == (second, [second], [], 1)
    assert (cluster.call(request).moved, cluster.call(request).errors) == (0, [OK])


def test_elr_member_is_elected_cleanly() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.fence(third)
    cluster.fence(second)
    cluster.fence(first)
    assert cluster.leadership == (first, [first], [second], 0)
    cluster.restart_actor(third)
    cluster.step(SessionOpened(cluster.incarnation(second)))
    assert cluster.leadership == (second, [second], [first], 1) and cluster.partition.unclean_epoch == -1


def test_automatic_unclean_election_waits_and_is_logged() -> None:
    cluster = Cluster(**UNCLEAN)
    first, _, third = fence_all(cluster)
    cluster.restart_actor(third)
    cluster.advance(UNCLEAN_GRACE_MS - 1)
    assert cluster.partition.leader == first
    cluster.now_ms += 1
    messages = log_messages(cluster, SessionOpened("unknown"))
    assert cluster.leadership == (third, [third], [], 1)
    assert len(messages) == 1 and "UNCLEAN" in messages[0] and "t-0" in messages[0] and f"[{first}]" in messages[0]
    cluster.fail_over()
    assert cluster.partition.unclean_epoch == 1


def test_unclean_election_clears_elr() -> None:
    cluster = Cluster(**{"unclean.leader.election.enable": "true"})
    first, second, third = cluster.partition.replicas
    for replica in (third, second, first):
        cluster.fence(replica)
    assert cluster.leadership == (first, [first], [second], 0)
    cluster.restart_actor(third)
    cluster.advance(UNCLEAN_GRACE_MS)
    assert cluster.leadership == (third, [third], [], 1)


def test_leader_that_returns_within_grace_period_prevents_unclean_election() -> None:
    cluster = Cluster(**UNCLEAN)
    first, _, third = fence_all(cluster)
    cluster.restart_actor(third)
    cluster.advance(UNCLEAN_GRACE_MS - 1)
    cluster.restart_actor(first)
    cluster.advance(10 * UNCLEAN_GRACE_MS)
    assert cluster.leadership == (first, [first], [], 1) and cluster.partition.unclean_epoch == -1


def test_automatic_unclean_election_follows_topic_setting() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    first, _, third = fence_all(cluster)
    cluster.restart_actor(third)
    cluster.advance(100 * UNCLEAN_GRACE_MS)
    assert cluster.partition.leader == first
    cluster.change(AlterConfigRequest("t", {"unclean.leader.election.enable": "true"}))
    cluster.advance(UNCLEAN_GRACE_MS)
    assert cluster.leadership == (third, [third], [], 1)


def test_controller_failover_causes_no_unclean_election() -> None:
    cluster = Cluster(**UNCLEAN)
    before = cluster.partition.leader
    cluster.fail_over()
    for replica in range(3):
        cluster.advance(TIMEOUTS.actor_ms // 4)
        cluster.step(SessionOpened(cluster.incarnation(replica)))
    cluster.advance(10 * UNCLEAN_GRACE_MS)
    assert cluster.partition.leader == before and cluster.partition.unclean_epoch == -1


class BalancedCluster(Harness):
    """Three brokers, and a topic with twelve partitions of three replicas."""

    def __init__(self, **config: Any) -> None:
        super().__init__(config)
        for broker_id in range(3):
            self.broker(broker_id, pool=1)
        self.change(create(spec("t", 12, replication_factor=3)))

    def leaders(self) -> list[int]:
        return [p.leader for _, p in self.state.partitions()]

    def counts(self) -> list[int]:
        return [self.leaders().count(broker_id) for broker_id in range(3)]

    def catch_up(self, broker_id: int) -> None:
        for _, p in list(self.state.partitions()):
            actors = self.state.replica_actors
            members = [(replica, actors[replica, 0].incarnation) for replica in sorted({*p.isr, broker_id})]
            proposal = AlterPartition(p.topic_id, p.partition, p.leader_epoch, p.partition_epoch, members)
            request = AlterPartitionsRequest(p.leader, 0, actors[p.leader, 0].incarnation, [proposal])
            assert self.call(request).errors == [OK]


def test_leaders_return_to_preferred_replica() -> None:
    cluster = BalancedCluster()
    wanted = cluster.leaders()
    assert cluster.counts() == [4, 4, 4]
    cluster.restart_actor(0)
    assert cluster.counts()[0] == 0
    cluster.advance(REBALANCE_INTERVAL_MS)
    assert cluster.counts()[0] == 0
    cluster.catch_up(0)
    cluster.advance(REBALANCE_INTERVAL_MS - 1)
    assert cluster.counts()[0] == 0
    cluster.advance(1)
    assert cluster.leaders() == wanted
    end = len(cluster.log)
    cluster.advance(5 * REBALANCE_INTERVAL_MS)
    assert len(cluster.log) == end


@pytest.mark.parametrize(("percentage", "moves"), [(25, False), (24, True)])
def test_small_imbalance_is_tolerated(percentage: int, moves: bool) -> None:
    cluster = BalancedCluster(leader_imbalance_per_broker_percentage=percentage)
    cluster.restart_actor(0)
    cluster.catch_up(0)
    mine = [(p.topic_id, p.partition) for _, p in cluster.state.partitions() if p.replicas[0] == 0]
    assert cluster.call(ElectLeadersRequest(mine[1:])).moved == 3
    cluster.advance(REBALANCE_INTERVAL_MS)
    assert cluster.counts()[0] == (4 if moves else 3)


def test_rebalance_settings_take_effect() -> None:
    off = BalancedCluster(auto_leader_rebalance_enable=False)
    often = BalancedCluster(leader_imbalance_check_interval_seconds=1)
    for cluster in (off, often):
        cluster.restart_actor(0)
        cluster.catch_up(0)
        cluster.advance(1_000)
    assert off.counts()[0] == 0 and off.controller.next_deadline_ms() is None
    assert often.counts() == [4, 4, 4]


def test_controlled_shutdown_times_out_if_new_leader_does_not_apply_it() -> None:
    cluster = Cluster()
    call = cluster.send(ControlledShutdownRequest(0, "b0.0", 100))
    cluster.advance(100)
    assert isinstance(cluster.responses[call], RequestTimeout)


def test_partition_with_fenced_last_isr_member_is_described_as_without_leader() -> None:
    cluster = Cluster(replicas=1)
    assert describe_cluster(cluster.call(MetadataRequest(None))).without_leader == []
    cluster.fence(0)
    assert describe_cluster(cluster.call(MetadataRequest(None))).without_leader == ["t-0"]


def test_replica_that_is_out_of_sync_is_compared_if_all_others_have_lost_their_logs() -> None:
    partition = PartitionRecord(b"id", 0, [0, 1, 2], 0, isr=[0, 1], elr=[], leader=0, leader_epoch=0, partition_epoch=0)
    state = ClusterState()
    state.replay_all([TopicRecord("t", b"id", UNTYPED), partition])
    for broker_id in (0, 1):
        state.replay(on_restart_without_log(state, state.partition(b"id", 0), broker_id))
    result = state.partition(b"id", 0)
    assert result.awaits_log_ends and result.candidates == {0, 1, 2}


def test_replica_without_a_log_does_not_replace_a_suspect_leader() -> None:
    partition = PartitionRecord(b"id", 0, [0, 1], 0, isr=[0, 1], elr=[], leader=0, leader_epoch=0, partition_epoch=0)
    state = ClusterState()
    state.replay_all([TopicRecord("t", b"id", UNTYPED), partition])
    state.replay(on_restart_without_log(state, state.partition(b"id", 0), 1))
    result = mark_suspect(state, state.partition(b"id", 0), 0)
    assert (result.leader, result.suspect, result.candidates) == (0, [0], {0})


@pytest.mark.parametrize(("unmarked_logs", "unclean"), [([0], [1]), ([], [])])
def test_replica_without_a_marker_is_compared_if_it_has_segments(unmarked_logs: list[int], unclean: list[int]) -> None:
    cluster = Cluster()
    topic_id = cluster.state.topics["t"].topic_id
    cluster.restart_actor(1, logs=[], unmarked_logs=[(topic_id, number) for number in unmarked_logs])
    partition = cluster.state.partition(topic_id, 0)
    assert [replica.broker_id for replica in partition.unclean] == unclean and 1 not in partition.isr
