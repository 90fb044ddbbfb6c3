"""The controller's handling of brokers that are drained, lost or removed, and the recovery of a lost quorum."""

from __future__ import annotations

import pytest

from rayqueue.common.metadata.records import NO_LEADER, BrokerDrainRecord
from rayqueue.common.metadata.state import MetadataImage
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.controller import (
    AllocateProducerIds,
    DrainReason,
    ElectLeadersRequest,
    MetadataRequest,
    RegisterBroker,
    RegisterConsole,
    RegisterCoordinator,
    ResignReason,
)
from rayqueue.errors import (
    BrokerNotAvailable,
    ConfigError,
    InvalidReplicaAssignment,
    InvalidReplicationFactor,
    NotEnoughReplicas,
)
from rayqueue.server.controller.controller import DRAIN_STEP_MS, SessionOpened
from rayqueue.server.controller.drains import DrainBroker, RemoveBroker
from rayqueue.server.controller.recovery import QuorumRecovery, recover
from rayqueue.server.raft import messages as raft
from rayqueue.server.raft.messages import Membership
from tests.server.controller.unit.harness import OK, TIMEOUTS, Cluster, create, spec


def drain(cluster: Cluster, broker_id: int, reason: DrainReason = DrainReason.NODE_DRAIN, move: bool = True) -> None:
    cluster.call(DrainBroker(BrokerDrainRecord(broker_id, reason, move), f"n{broker_id}"))


def power_off(cluster: Cluster, broker_id: int) -> None:
    cluster.disconnect(cluster.incarnation(broker_id))
    cluster.disconnect(cluster.state.brokers[broker_id].incarnation)
    cluster.advance(TIMEOUTS.broker_ms)


def lose(cluster: Cluster, broker_id: int) -> None:
    power_off(cluster, broker_id)
    drain(cluster, broker_id, DrainReason.NODE_LOSS)


def listed_brokers(cluster: Cluster) -> list[int]:
    return [broker.broker_id for broker in cluster.call(MetadataRequest([])).brokers]


# --- Draining nodes ---


def test_console_moves_only_when_its_broker_leaves_service() -> None:
    cluster = Cluster()
    cluster.call(RegisterConsole(0, "first", "host", 1))
    power_off(cluster, 0)
    with pytest.raises(BrokerNotAvailable):
        cluster.call(RegisterConsole(1, "second", "host", 1))
    drain(cluster, 0, DrainReason.NODE_LOSS)
    cluster.call(RegisterConsole(1, "second", "host", 1))
    cluster.broker(0, generation=1)
    assert 0 in cluster.state.brokers_in_service() and cluster.state.console_broker() == 1


def test_leader_moves_immediately_and_the_replica_follows() -> None:
    cluster = Cluster(3, brokers=4)
    drain(cluster, 0)
    assert (cluster.partition.leader, cluster.assignment) == (1, ([0, 1, 2, 3], [3], [0, 1, 2]))
    assert listed_brokers(cluster) == [0, 1, 2, 3]
    cluster.alter_isr([0, 1, 2, 3])
    assert cluster.assignment == ([3, 1, 2], [], [1, 2, 3])
    assert listed_brokers(cluster) == [1, 2, 3]


def test_replica_without_another_broker_stays_in_sync_until_one_is_added() -> None:
    cluster = Cluster(3)
    drain(cluster, 0)
    assert (cluster.partition.leader, cluster.assignment) == (1, ([0, 1, 2], [], [0, 1, 2]))
    assert cluster.call(ElectLeadersRequest(None)).moved == 0
    cluster.broker(3, pool=1)
    cluster.advance(DRAIN_STEP_MS)
    assert cluster.partition.target == [3, 1, 2]
    assert cluster.state.size == 3


def test_draining_broker_leads_only_as_a_last_resort() -> None:
    cluster = Cluster(3)
    drain(cluster, 0)
    cluster.fence(1)
    assert cluster.partition.leader == 2
    cluster.fence(2)
    assert cluster.partition.leader == 0


def test_only_replica_moves_with_its_leadership() -> None:
    cluster = Cluster(1, brokers=2)
    drain(cluster, 0)
    assert (cluster.partition.leader, cluster.partition.target) == (0, [1])
    cluster.alter_isr([0, 1])
    assert (cluster.partition.leader, cluster.partition.replicas) == (1, [1])


def test_replicas_wait_for_a_replacement_and_go_to_its_zone() -> None:
    cluster = Cluster(2, brokers=3)
    drain(cluster, 0, move=False)
    assert (cluster.partition.leader, cluster.partition.target) == (1, [])
    cluster.call(RegisterBroker(3, "dir3", "b3", "h", 1, "n3", 1, zone="other"))
    cluster.actor(3, 0)
    drain(cluster, 0)
    assert cluster.partition.target == [3, 1]


def test_move_is_redirected_if_its_target_is_drained() -> None:
    cluster = Cluster(2, brokers=4)
    drain(cluster, 0)
    assert cluster.partition.target == [2, 1]
    drain(cluster, 2)
    assert cluster.assignment[:2] == ([0, 1, 3], [3])


def test_drain_continues_after_a_controller_failover() -> None:
    cluster = Cluster(2, brokers=2)
    drain(cluster, 0)
    cluster.fail_over()
    for broker_id in range(3):
        cluster.broker(broker_id, pool=1)
    cluster.advance(DRAIN_STEP_MS)
    assert cluster.partition.target == [2, 1]


def test_move_waits_while_a_remaining_replica_is_suspect() -> None:
    cluster = Cluster(3, brokers=5)
    drain(cluster, 0)
    cluster.resign(2, ResignReason.SUSPECT)
    drain(cluster, 3)
    assert cluster.partition.target == [3, 1, 2]
    cluster.alter_isr([0, 1, 2])
    cluster.advance(DRAIN_STEP_MS)
    assert cluster.partition.target == [4, 1, 2]


def test_new_partitions_use_a_draining_broker_only_if_they_must() -> None:
    cluster = Cluster(3)
    drain(cluster, 0)
    cluster.change(create(spec("two", 4, 2), spec("default", 4)))
    assert all(0 not in partition.replicas for partition in cluster.state.topics["two"].partitions)
    assert all(p.leader != 0 and len(p.replicas) == 3 for p in cluster.state.topics["default"].partitions)


def test_broker_returns_to_service_on_another_node_only() -> None:
    cluster = Cluster(3)
    drain(cluster, 0)
    cluster.broker(0, pool=1, generation=1)
    assert cluster.state.drain_reason(0) is DrainReason.NODE_DRAIN
    cluster.broker(0, node="rebooted", pool=1, generation=2)
    drain(cluster, 0)  # This request is about the previous node.
    assert cluster.state.drain_reason(0) is None


# --- Lost nodes ---


def test_replicas_of_a_lost_broker_are_recreated() -> None:
    cluster = Cluster(3, brokers=4)
    lose(cluster, 0)
    cluster.alter_isr([1, 2, 3])
    assert (cluster.partition.replicas, listed_brokers(cluster), cluster.state.size) == ([3, 1, 2], [1, 2, 3], 4)


def test_only_replica_stays_on_its_lost_broker() -> None:
    cluster = Cluster(1, brokers=2)
    lose(cluster, 0)
    assert cluster.assignment == ([0], [], [0])


def test_broker_that_is_online_is_not_lost() -> None:
    cluster = Cluster(3, brokers=4)
    drain(cluster, 0, DrainReason.NODE_LOSS)
    assert not cluster.state.drains


def test_lost_broker_returns_to_service_and_does_not_raise_the_size() -> None:
    cluster = Cluster(3)
    lose(cluster, 0)
    lose(cluster, 1)
    cluster.broker(3, pool=1)
    cluster.broker(0, node="rebooted", pool=1, generation=1)
    cluster.step(SessionOpened(cluster.state.brokers[1].incarnation))
    assert (cluster.state.brokers_in_service(), cluster.state.size) == ({0, 1, 2, 3}, 3)


def test_default_replication_factor_ignores_lost_brokers() -> None:
    cluster = Cluster(3)
    lose(cluster, 0)
    assert cluster.create("new").results[0].error == OK
    assert cluster.state.topics["new"].replication_factor == 2


# --- Removal ---


def test_removal_is_throttled_and_lowers_the_size_once() -> None:
    cluster = Cluster(3, brokers=4)
    cluster.call(RemoveBroker(0, throttle=100))
    cluster.call(RemoveBroker(0, throttle=200))
    assert (cluster.partition.target, cluster.state.reassignment_throttle, cluster.state.size) == ([3, 1, 2], 200, 3)
    cluster.alter_isr([0, 1, 2, 3])
    assert (listed_brokers(cluster), cluster.state.reassignment_throttle) == ([1, 2, 3], 0)


def test_removed_broker_gets_no_replicas_even_after_a_restart() -> None:
    cluster = Cluster(1, brokers=2)
    cluster.call(RemoveBroker(1))
    cluster.broker(1, node="rebooted", pool=1, generation=1)
    assert cluster.reassign([1]) == InvalidReplicaAssignment.code
    assert cluster.change(create(spec("new", 1, 2))).results[0].error == InvalidReplicationFactor.code


def test_removal_of_a_replaced_broker_keeps_the_size() -> None:
    cluster = Cluster(3)
    lose(cluster, 0)
    cluster.broker(3, pool=1)
    cluster.call(RemoveBroker(0))
    assert cluster.state.size == 3


def test_removal_of_a_replaced_broker_does_not_cancel_the_replacement_of_another() -> None:
    cluster = Cluster(1)
    lose(cluster, 1)
    cluster.broker(3, pool=1)
    lose(cluster, 2)
    cluster.call(RemoveBroker(1))
    assert cluster.state.size == 3
    cluster.call(RemoveBroker(2))
    assert cluster.state.size == 2


def test_broker_whose_offline_partition_was_moving_cannot_be_removed() -> None:
    cluster = Cluster(1, brokers=2)
    drain(cluster, 0)
    power_off(cluster, 0)
    with pytest.raises(NotEnoughReplicas):
        cluster.call(RemoveBroker(0))


def test_cancelled_removal_restores_the_size() -> None:
    cluster = Cluster(1, brokers=2)
    for request in (RemoveBroker(1), RemoveBroker(1, cancel=True), RemoveBroker(1, cancel=True)):
        cluster.call(request)
    assert (cluster.state.drains, cluster.state.size) == ({}, 2)


def test_impossible_removals_are_rejected() -> None:
    with pytest.raises(ConfigError):
        Cluster(1, brokers=1).call(RemoveBroker(0))
    with pytest.raises(ConfigError):
        Cluster(1).call(RemoveBroker(7))
    cluster = Cluster(2, brokers=3)
    cluster.call(RemoveBroker(0))
    with pytest.raises(InvalidReplicationFactor):
        cluster.call(RemoveBroker(1))
    cluster = Cluster(1, brokers=2)
    power_off(cluster, 0)
    with pytest.raises(NotEnoughReplicas):
        cluster.call(RemoveBroker(0))
    assert not cluster.state.drains


# --- Recovery of the quorum ---

VOTERS = tuple(Voter(number, f"d{number}") for number in range(3))


def recover_from(cluster: Cluster, log: list[bytes], brokers: set[int]) -> tuple[raft.RaftSnapshot, QuorumRecovery]:
    """Recovers coordinator 1 from `log`, and starts a controller on the result."""
    entries = raft.first_entries(Membership(VOTERS))
    entries.append(raft.Entry(len(entries) + 1, 7, raft.RECORDS, raft.encode(log)))
    snapshot, recovery = recover(raft.PersistentState(7, entries=entries), VOTERS[1], brokers)
    cluster.log = MetadataImage.load(snapshot.data).records()
    cluster.fail_over()
    return snapshot, recovery


def test_recovery_leaves_one_voter_and_reports_the_consequences() -> None:
    cluster = Cluster(3)
    cluster.change(create(spec("single", 3, 1)))
    for number, directory_id in VOTERS:
        cluster.call(RegisterCoordinator(number, directory_id, f"c{number}", "h", 1, f"n{number}"))
    elsewhere = [f"single-{p.partition}" for p in cluster.state.topics["single"].partitions if p.replicas != [1]]
    snapshot, recovery = recover_from(cluster, cluster.log, {1})
    assert recovery == QuorumRecovery(1, [0, 2], [0, 2], elsewhere, ["t"])
    assert snapshot.membership == Membership((VOTERS[1],)) and snapshot.epoch > 1_000
    assert (cluster.state.coordinators, cluster.state.brokers_in_service(), cluster.state.size) == ({}, {1}, 3)
    cluster.broker(1, pool=1, generation=1)
    assert cluster.leadership[:2] == (1, [1])


@pytest.mark.parametrize("configs", [{}, {"min.insync.replicas": "2"}])
def test_min_isr_is_lowered_until_the_topic_has_healed(configs: dict[str, str]) -> None:
    cluster = Cluster(3, **configs)
    recover_from(cluster, cluster.log, {1})
    recover_from(cluster, cluster.log, {1})
    for broker_id in (1, 3):
        cluster.broker(broker_id, pool=1, generation=1)
    cluster.advance(DRAIN_STEP_MS)
    assert (cluster.min_isr, cluster.partition.adding) == (1, [3])
    cluster.alter_isr([1, 3])
    assert (cluster.min_isr, cluster.state.topics["t"].overrides) == (2, configs)


def test_recovery_does_not_trust_an_outdated_log() -> None:
    cluster = Cluster(3)
    outdated = list(cluster.log)
    cluster.fence(0)  # Broker 1 leads, and broker 0 misses records.
    lost_epoch, lost_ids = cluster.partition.leader_epoch, cluster.call(AllocateProducerIds(0))
    recover_from(cluster, outdated, {0, 1})
    for broker_id in (0, 1):
        cluster.broker(broker_id, pool=1, generation=1)
    cluster.report(0, last_epoch=0, log_end=10)
    assert cluster.partition.leader == NO_LEADER
    cluster.report(1, last_epoch=lost_epoch, log_end=20)
    assert cluster.partition.leader == 1 and cluster.partition.leader_epoch > lost_epoch
    assert cluster.call(AllocateProducerIds(0)).first >= lost_ids.first + lost_ids.count
