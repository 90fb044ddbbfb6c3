"""Replicas that may have lost data: unclean restarts (KIP-966), failed disks and suspect logs."""

from __future__ import annotations

import msgspec
import pytest

from rayqueue.common.metadata.records import NO_LEADER, decode_record, encode_record
from rayqueue.common.protocol.controller import (
    ElectLeadersRequest,
    MetadataRequest,
    Reassignment,
    ReassignPartitionsRequest,
    ReportLogEnds,
    Resignation,
    ResignReason,
    ResignRequest,
)
from rayqueue.errors import (
    ClusterMismatch,
    FencedLeaderEpoch,
)
from rayqueue.server.controller.controller import UNCLEAN_GRACE_MS, SessionOpened
from tests.server.controller.unit.harness import OK, Cluster
from tests.simulation.framework import slow_but
from tests.support.seeds import seeded_random

# --- Unclean restarts ---


def test_unclean_follower_leaves_isr_and_is_not_eligible() -> None:
    cluster = Cluster(**{"min.insync.replicas": "3"})
    first, second, third = cluster.partition.replicas
    cluster.restart_actor(third, unclean=True)
    assert cluster.leadership == (first, sorted([first, second]), [], 0)
    assert cluster.unclean == [third]
    assert cluster.alter_isr([first, second, third]) == OK
    assert cluster.leadership[1] == sorted([first, second, third]) and cluster.unclean == []


def test_unclean_leader_is_replaced() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.restart_actor(first, unclean=True)
    assert cluster.leadership == (second, sorted([second, third]), [], 1)


def test_highest_log_is_elected_after_all_replicas_report() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.fail_over()
    for broker_id in (second, first, third):
        cluster.restart_actor(broker_id, unclean=True)
    assert cluster.leadership[:3] == (-1, [], []) and set(cluster.unclean) == {first, second, third}
    cluster.report(first, 0, 70)
    cluster.report(third, 0, 75)
    assert cluster.partition.leader == -1
    epoch = cluster.partition.leader_epoch
    cluster.report(second, 0, 60)
    assert cluster.leadership == (third, [third], [], epoch + 1) and cluster.unclean == []


def test_higher_epoch_beats_longer_log() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.lose_power()
    cluster.report(first, 3, 900)
    cluster.report(second, 4, 12)
    cluster.report(third, 4, 10)
    assert cluster.partition.leader == second
    assert cluster.partition.leader_epoch == 5


@pytest.mark.parametrize("others", [75, 74])
def test_election_waits_for_highest_log_unless_an_equal_one_is_online(others: int) -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.lose_power()
    cluster.report(first, 0, 75)
    cluster.report(second, 0, others)
    cluster.fence(first)
    cluster.report(third, 0, 60)
    assert cluster.partition.leader == (second if others == 75 else -1)
    cluster.step(SessionOpened(cluster.incarnation(first)))
    assert cluster.partition.leader == (second if others == 75 else first)


def test_unclean_replicas_are_remembered_until_leader_proves_alive() -> None:
    """Each restart moves the leadership to a replica that is dead but not yet fenced."""
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.restart_actor(first, unclean=True)
    assert cluster.partition.leader == second
    cluster.restart_actor(second, unclean=True)
    assert cluster.partition.leader == third
    cluster.restart_actor(third, unclean=True)
    assert cluster.leadership[:3] == (-1, [], [])
    for broker_id, end in ((third, 5), (second, 6), (first, 7)):
        assert cluster.partition.leader == -1
        cluster.report(broker_id, 0, end)
    assert cluster.partition.leader == first


def test_partition_waits_for_possibly_clean_isr_member() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.fail_over()
    cluster.restart_actor(first, unclean=True)
    cluster.restart_actor(second, unclean=True)
    cluster.advance(60_000)
    assert cluster.leadership[:3] == (third, [third], [])
    cluster.report(first, 0, 3)
    cluster.report(second, 0, 4)
    assert cluster.partition.leader == third
    epoch = cluster.partition.leader_epoch
    cluster.restart_actor(third)
    assert cluster.leadership == (third, [third], [], epoch + 1)


def test_single_unclean_replica_is_elected_without_report() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    first, second, third = cluster.partition.replicas
    cluster.fence(second)
    cluster.fence(third)
    assert cluster.leadership == (first, [first], [], 0)
    cluster.fence(first)
    cluster.restart_actor(first, unclean=True)
    assert cluster.leadership == (first, [first], [], 2) and cluster.unclean == []


def test_former_elr_members_are_compared() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.fence(third)
    cluster.fence(second)
    cluster.fence(first)
    assert cluster.leadership == (first, [first], [second], 0)
    cluster.restart_actor(first, unclean=True)
    assert cluster.leadership[:3] == (-1, [], [second])
    cluster.restart_actor(second, unclean=True)
    cluster.report(first, 0, 3)
    cluster.report(second, 0, 4)
    assert cluster.partition.leader == second


def test_clean_elr_member_is_elected() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    for broker_id in (third, second, first):
        cluster.fence(broker_id)
    cluster.restart_actor(first, unclean=True)
    cluster.restart_actor(second)
    assert cluster.leadership[:3] == (second, [second], [])


def test_log_that_recovery_has_shortened_is_not_elected_with_flush_messages_one() -> None:
    cluster = Cluster(**{"flush.messages": "1"})
    first, second, third = cluster.partition.replicas
    cluster.lose_power()
    cluster.report(first, 0, 5)
    cluster.report(second, 0, 20)
    cluster.report(third, 0, 20)
    assert cluster.partition.leader == second


def test_election_waits_for_fenced_highest_log() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.lose_power()
    cluster.report(first, 0, 9)
    cluster.fence(first)
    cluster.report(second, 0, 8)
    cluster.report(third, 0, 7)
    assert cluster.partition.leader == -1
    cluster.restart_actor(first)
    cluster.report(first, 0, 9)
    assert cluster.partition.leader == first


def test_highest_log_is_elected_when_it_reconnects() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.lose_power()
    cluster.report(first, 0, 9)
    cluster.fence(first)
    cluster.report(second, 0, 8)
    cluster.report(third, 0, 7)
    cluster.step(SessionOpened(cluster.incarnation(first)))
    assert cluster.partition.leader == first


def test_stale_log_end_reports_are_ignored() -> None:
    cluster = Cluster()
    first = cluster.partition.replicas[0]
    cluster.report(first, 0, 99)
    assert cluster.partition.leader == first and cluster.partition.partition_epoch == 0
    cluster.lose_power()
    cluster.report(first, 0, 99, leader_epoch=cluster.partition.leader_epoch - 1)
    cluster.report(first, 0, 99, partition=5)
    cluster.report(first, 0, 99, topic_id=b"?" * 16)
    assert all(replica.log_end == -1 for replica in cluster.partition.unclean)
    with pytest.raises(ClusterMismatch):
        cluster.call(ReportLogEnds(first, 0, "unknown", []))


def test_log_end_reports_survive_failover() -> None:
    cluster = Cluster()
    first = cluster.partition.replicas[0]
    cluster.lose_power()
    cluster.report(first, 0, 9)
    before = cluster.partition
    cluster.fail_over()
    assert cluster.partition == before


@pytest.mark.parametrize("seed", slow_but(range(6), range(60)))
def test_random_restarts_elect_complete_or_highest_log(seed: int) -> None:
    """A clean election must keep all acknowledged records, and a comparison must choose the highest log."""
    rng = seeded_random(seed)
    cluster = Cluster()
    ends, acked, by_log = dict.fromkeys(range(3), 0), 0, 0
    for _ in range(80):
        p = cluster.partition
        online = [b for b in range(3) if cluster.state.is_online(p, b)]
        step, victim, restarted_uncleanly = rng.randrange(5), rng.randrange(3), set[int]()
        if step == 0 and set(p.isr) <= set(online) and len(p.isr) >= 2:
            acked = ends[p.leader] + 1
            ends.update(dict.fromkeys(p.isr, acked))
        elif step == 1 and p.leader in online and p.leader_epoch:
            ends.update(dict.fromkeys(online, ends[p.leader]))
            assert cluster.alter_isr(sorted(online)) == OK
        elif step == 2 and victim in online:
            cluster.fence(victim)
        elif step >= 3:
            if rng.random() < 0.5:
                ends[victim] = rng.randint(0, ends[victim])
                restarted_uncleanly = {victim}
            cluster.restart_actor(victim, unclean=bool(restarted_uncleanly))
        members = {replica.broker_id for replica in p.unclean} | (restarted_uncleanly & {*p.isr, *p.elr})
        for replica in cluster.partition.unclean:
            if cluster.partition.awaits_log_ends and cluster.state.is_online(cluster.partition, replica.broker_id):
                cluster.report(replica.broker_id, 0, ends[replica.broker_id])
        now = cluster.partition
        if now.leader == -1 or now.leader_epoch == p.leader_epoch or not cluster.state.is_online(now, now.leader):
            continue
        if {*p.isr, *p.elr} - restarted_uncleanly:
            assert ends[now.leader] >= acked
        else:
            by_log += 1
            assert ends[now.leader] == max(ends[b] for b in members)
            acked = min(acked, ends[now.leader])
    assert seed or by_log


# --- Unclean elections and reassignments while logs are compared ---


def test_unclean_election_prefers_highest_reported_log() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.lose_power()
    cluster.report(first, 0, 70)
    cluster.report(third, 0, 75)
    cluster.fence(second)
    assert cluster.partition.leader == -1
    response = cluster.call(ElectLeadersRequest([(cluster.partition.topic_id, 0)], unclean=True))
    assert response.moved == 1
    assert (cluster.partition.leader, cluster.partition.isr, cluster.unclean) == (third, [third], [])
    assert cluster.partition.unclean_epoch == cluster.partition.leader_epoch


@pytest.mark.parametrize("end", [0, 1000])
def test_unclean_election_prefers_unreported_log_to_empty_one(end: int) -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.lose_power()
    cluster.report(first, -1, end)
    cluster.fence(third)
    cluster.call(ElectLeadersRequest([(cluster.partition.topic_id, 0)], unclean=True))
    assert cluster.partition.leader == second


def test_reassignment_keeps_replicas_whose_logs_are_compared() -> None:
    cluster = Cluster()
    cluster.broker(3, pool=1)
    first, second, third = cluster.partition.replicas
    cluster.fail_over()
    for broker_id in (first, second, third):
        cluster.restart_actor(broker_id, unclean=True)
    cluster.report(first, 0, 70)
    assert cluster.partition.leader == -1 and cluster.partition.awaits_log_ends

    assert cluster.reassign([first, second, 3]) == OK
    assert set(cluster.unclean) == {first, second, third}
    assert cluster.reassign([3]) == OK and cluster.partition.target == [3]
    cluster.report(second, 0, 60)
    cluster.report(third, 0, 75)
    assert cluster.partition.leader == third and cluster.partition.target == [3]


def test_reassignment_does_not_elect_offline_replica() -> None:
    cluster = Cluster()  # min.insync.replicas is 2
    first, second, third = cluster.partition.replicas
    assert cluster.alter_isr([first, second]) == OK and cluster.alter_isr([first]) == OK
    cluster.fence(second)
    p = cluster.partition
    assert (p.isr, p.elr) == ([first], [second])
    cluster.call(
        ResignRequest(
            first, 0, cluster.incarnation(first), [Resignation(p.topic_id, 0, p.leader_epoch, ResignReason.OFFLINE)]
        )
    )
    assert cluster.partition.leader == -1
    for target, error in (([first, second], OK), ([first, third], OK), ([third], OK)):
        change = Reassignment(p.topic_id, 0, target)
        assert cluster.call(ReassignPartitionsRequest([change])).results[0].error == error
        assert cluster.partition.leader == -1
    cluster.step(SessionOpened(cluster.incarnation(second)))
    assert cluster.partition.leader == second


# --- Replicas that cannot write or cannot open their log ---


@pytest.mark.parametrize("reason", [ResignReason.OFFLINE, ResignReason.CANNOT_WRITE])
def test_resigning_follower_leaves_isr(reason: ResignReason) -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.resign(third, reason)
    assert cluster.leadership == (first, sorted([first, second]), [], 0)


def test_leader_that_cannot_write_resigns_unless_alone() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.resign(first, ResignReason.CANNOT_WRITE)
    assert cluster.leadership == (second, sorted([second, third]), [], 1)
    cluster.fence(third)
    cluster.resign(second, ResignReason.CANNOT_WRITE)
    assert cluster.leadership == (second, [second], [third], 1)


def test_leadership_rotates_among_full_disks() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.resign(first, ResignReason.CANNOT_WRITE)
    assert cluster.alter_isr(sorted([first, second, third])) == OK
    cluster.resign(second, ResignReason.CANNOT_WRITE)
    assert cluster.leadership[0] == third


def test_deleted_topic_does_not_affect_other_resignations() -> None:
    cluster = Cluster()
    first, second, _ = cluster.partition.replicas
    p = cluster.partition
    deleted = Resignation(b"?" * 16, 0, 0, ResignReason.OFFLINE)
    existing = Resignation(p.topic_id, p.partition, p.leader_epoch, ResignReason.OFFLINE)
    cluster.call(ResignRequest(first, 0, cluster.incarnation(first), [deleted, existing]))
    assert cluster.leadership[0] == second


def test_offline_leader_is_replaced() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.resign(first, ResignReason.OFFLINE)
    assert cluster.leadership == (second, sorted([second, third]), [], 1)


@pytest.mark.parametrize("how", ["returns", "restarts"])
def test_offline_leader_is_replaced_when_elr_member_returns(how: str) -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.fence(third)
    cluster.fence(second)
    assert cluster.leadership == (first, [first], [second], 0)
    cluster.resign(first, ResignReason.OFFLINE)
    assert cluster.leadership == (-1, [first], [second], 1)
    if how == "returns":
        cluster.step(SessionOpened(cluster.incarnation(second)))
    else:
        cluster.restart_actor(second)
    assert cluster.leadership[0] == second and cluster.leadership[3] == 2
    cluster.fence(second)
    cluster.restart_actor(first)
    assert cluster.leadership[0] == first


def test_offline_leader_is_replaced_by_connected_elr_member() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.fence(third)
    cluster.fence(second)
    cluster.restart_actor(second)
    assert cluster.leadership == (first, [first], [second], 0)
    cluster.resign(first, ResignReason.OFFLINE)
    assert cluster.leadership == (second, [second], [first], 1)


def test_offline_only_copy_stays_leader() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    first, second, third = cluster.partition.replicas
    cluster.fence(third)
    cluster.fence(second)
    before = cluster.leadership
    assert before == (first, [first], [], 0)
    cluster.resign(first, ResignReason.OFFLINE)
    assert cluster.leadership == before


def test_offline_replicas_are_not_elected() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.resign(third, ResignReason.OFFLINE)
    cluster.resign(first, ResignReason.OFFLINE)
    assert cluster.leadership == (second, [second], [first], 1)
    cluster.resign(second, ResignReason.OFFLINE)
    assert cluster.leadership == (-1, [second], [first], 2)
    end = len(cluster.log)
    cluster.resign(second, ResignReason.OFFLINE)
    assert len(cluster.log) == end
    cluster.restart_actor(first)
    assert cluster.leadership[0] == first


def test_offline_elr_member_does_not_replace_fenced_leader() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.fence(third)
    cluster.resign(second, ResignReason.OFFLINE)
    assert cluster.leadership == (first, [first], [second], 0)
    cluster.fence(first)
    assert cluster.leadership == (first, [first], [second], 0)


@pytest.mark.parametrize("requested", [True, False])
def test_unclean_election_replaces_offline_leader(requested: bool) -> None:
    allowed = str(not requested).lower()
    cluster = Cluster(**{"min.insync.replicas": "1", "unclean.leader.election.enable": allowed})
    first, second, _ = cluster.partition.replicas
    assert cluster.alter_isr([first]) == OK
    cluster.resign(first, ResignReason.OFFLINE)
    assert cluster.leadership[0] == first
    if requested:
        p = cluster.partition
        cluster.call(ElectLeadersRequest([(p.topic_id, p.partition)], unclean=True))
    else:
        cluster.advance(UNCLEAN_GRACE_MS)
    assert cluster.leadership == (second, [second], [], 1)


@pytest.mark.parametrize("reason", ResignReason)
def test_resignation_with_stale_leader_epoch_is_ignored(reason: ResignReason) -> None:
    cluster = Cluster()
    stale = cluster.resignation(1, reason)
    cluster.fence(0)
    before = cluster.partition
    cluster.call(stale)
    assert cluster.partition == before


def test_retried_resignation_does_not_remove_replica_that_rejoined() -> None:
    cluster = Cluster()
    request = cluster.resignation(2, ResignReason.CANNOT_WRITE, cluster.partition.partition_epoch)
    cluster.call(request)
    assert cluster.partition.isr == [0, 1]
    assert cluster.alter_isr([0, 1, 2]) == OK
    cluster.call(request)
    assert cluster.partition.isr == [0, 1, 2]


def test_log_end_report_clears_offline_state() -> None:
    cluster = Cluster()
    cluster.resign(2, ResignReason.OFFLINE)
    assert cluster.alter_isr([0, 1, 2]) == ClusterMismatch.code
    cluster.report(2, 0, 10)
    assert cluster.alter_isr([0, 1, 2]) == OK


# --- Directories restored from a backup ---


@pytest.mark.parametrize("flush", ["1", "1000"])
@pytest.mark.parametrize("previous", ["", "older"])
def test_restart_on_another_directory_is_unclean(flush: str, previous: str) -> None:
    cluster = Cluster(**{"flush.messages": flush, "min.insync.replicas": "3"})
    cluster.restart_actor(0, previous_incarnation=previous)
    assert cluster.leadership == (1, [1, 2], [], 1) and cluster.unclean == [0]


@pytest.mark.parametrize("unclean", [True, False])
def test_restart_invalidates_reported_log_end(unclean: bool) -> None:
    cluster = Cluster()
    cluster.lose_power()
    cluster.report(0, 0, 9)
    cluster.restart_actor(0, unclean=unclean)
    cluster.report(1, 0, 8)
    cluster.report(2, 0, 7)
    assert cluster.partition.leader == NO_LEADER
    cluster.report(0, 0, 3)
    assert cluster.partition.leader == 1


# --- Suspect replicas ---


def test_suspect_leader_is_replaced_and_is_not_eligible() -> None:
    cluster = Cluster(**{"min.insync.replicas": "3"})
    cluster.resign(0, ResignReason.SUSPECT)
    assert cluster.leadership == (1, [1, 2], [], 1) and cluster.unclean == []
    assert cluster.call(MetadataRequest(["t"])).topics[0].partitions[0].suspect == [0]


def test_suspect_follower_raises_leader_epoch_and_recovers_by_joining_isr() -> None:
    cluster = Cluster()
    cluster.resign(2, ResignReason.SUSPECT)
    assert cluster.leadership == (0, [0, 1], [], 1) and cluster.partition.suspect == [2]
    cluster.report(2, -1, 0)
    assert cluster.alter_isr([0]) == OK and cluster.partition.suspect == [2]
    assert cluster.alter_isr([0, 2]) == OK and cluster.partition.suspect == []


def test_suspect_replica_outside_isr_invalidates_pending_isr_proposals() -> None:
    """The leader may have seen the replica catch up just before it found the corruption."""
    cluster = Cluster()
    assert cluster.alter_isr([0, 1]) == OK
    for _ in range(2):  # The second time, the replica is already listed.
        before = cluster.partition
        cluster.resign(2, ResignReason.SUSPECT)
        assert cluster.leadership == (0, [0, 1], [], before.leader_epoch + 1)
        assert cluster.alter_isr([0, 1, 2], leader_epoch=before.leader_epoch) == FencedLeaderEpoch.code


def test_suspect_leader_waits_for_fenced_elr_member() -> None:
    cluster = Cluster()
    cluster.fence(2)
    cluster.fence(1)
    cluster.resign(0, ResignReason.SUSPECT)
    assert cluster.leadership == (NO_LEADER, [], [1], 1)
    cluster.restart_actor(0)
    assert cluster.partition.leader == NO_LEADER
    cluster.restart_actor(1)
    assert cluster.leadership[:3] == (1, [1], []) and cluster.partition.suspect == [0]


def test_suspect_replica_is_dropped_from_log_comparison() -> None:
    cluster = Cluster()
    cluster.lose_power()
    cluster.report(1, 0, 8)
    cluster.report(2, 0, 9)
    cluster.resign(0, ResignReason.SUSPECT)
    assert cluster.leadership[:2] == (2, [2])


def test_suspect_only_copy_keeps_leading_until_it_reports_recovery() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    assert cluster.alter_isr([0]) == OK
    cluster.resign(0, ResignReason.SUSPECT)
    assert cluster.leadership == (0, [0], [], 0) and cluster.partition.suspect == [0]
    end = len(cluster.log)
    cluster.resign(0, ResignReason.SUSPECT)
    assert len(cluster.log) == end
    cluster.report(0, 0, 5)
    assert cluster.leadership == (0, [0], [], 1) and cluster.partition.suspect == []


def test_suspect_only_copy_is_replaced_once_another_replica_is_in_sync() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    assert cluster.alter_isr([0]) == OK
    cluster.resign(0, ResignReason.SUSPECT)
    assert cluster.alter_isr([0, 1]) == OK and cluster.partition.suspect == [0]
    cluster.resign(0, ResignReason.SUSPECT)
    assert cluster.leadership == (1, [1], [], 1)


def test_suspect_only_copy_in_elr_becomes_leader() -> None:
    cluster = Cluster(replicas=2, **{"min.insync.replicas": "2"})
    cluster.resign(1, ResignReason.OFFLINE)
    cluster.resign(0, ResignReason.SUSPECT)
    assert cluster.leadership[:3] == (NO_LEADER, [], [1])
    cluster.resign(1, ResignReason.SUSPECT)
    assert cluster.leadership[:3] == (1, [1], []) and cluster.partition.suspect == [0, 1]


def test_unclean_election_prefers_replica_that_is_not_suspect() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    cluster.resign(1, ResignReason.SUSPECT)
    assert cluster.alter_isr([0]) == OK
    cluster.fence(0)
    cluster.call(ElectLeadersRequest([(cluster.partition.topic_id, 0)], unclean=True))
    assert cluster.partition.leader == 2


def test_resignations_for_same_partition_are_applied_in_order() -> None:
    cluster = Cluster()
    request = cluster.resignation(2, ResignReason.OFFLINE)
    request.partitions += cluster.resignation(2, ResignReason.SUSPECT).partitions
    cluster.call(request)
    assert (cluster.partition.offline, cluster.partition.suspect) == ([cluster.incarnation(2)], [2])


@pytest.mark.parametrize("seed", slow_but(range(10), range(100)))
def test_random_corruption_never_leaves_partition_without_candidate(seed: int) -> None:
    rng = seeded_random(seed)
    cluster = Cluster(**{"min.insync.replicas": rng.choice("123")})
    for _ in range(80):
        before, broker_id = cluster.partition, rng.randrange(3)
        connected = cluster.controller.has_session(cluster.incarnation(broker_id))
        match rng.choice(["suspect", "resign", "fence", "restart", "report", "expand", "expand"]):
            case "suspect" if connected:
                cluster.resign(broker_id, ResignReason.SUSPECT)
                after = cluster.partition
                assert broker_id in after.suspect
                if before.candidates == {broker_id}:
                    assert (after.leader, after.isr) == (broker_id, [broker_id])
                else:
                    assert broker_id not in after.candidates and after.leader_epoch > before.leader_epoch
            case "resign" if connected:
                cluster.resign(broker_id, rng.choice([ResignReason.OFFLINE, ResignReason.CANNOT_WRITE]))
            case "fence" if connected:
                cluster.fence(broker_id)
            case "restart":
                cluster.restart_actor(broker_id, unclean=rng.random() < 0.5)
            case "report" if connected:
                cluster.report(broker_id, 0, rng.randrange(5))
            case "expand" if cluster.state.is_online(before, before.leader):
                cluster.alter_isr(sorted({*before.isr, broker_id}))
        after = cluster.partition
        assert after.candidates
        assert after == before or after.partition_epoch > before.partition_epoch
        assert after.leader == before.leader or after.leader_epoch > before.leader_epoch
    for broker_id in range(3):
        cluster.restart_actor(broker_id)
    for broker_id in range(3):
        cluster.report(broker_id, 0, 5)
    assert cluster.state.is_online(cluster.partition, cluster.partition.leader)


# --- Leaders that lack committed records ---


def test_eligible_follower_replaces_the_leader_that_it_reports() -> None:
    cluster = Cluster()
    cluster.resign(2, ResignReason.SUSPECT_LEADER)
    assert cluster.leadership == (2, [2], [], 1)
    assert cluster.partition.suspect == [0] and cluster.partition.last_loss_epoch == -1


def test_report_of_a_follower_that_is_out_of_sync_elects_an_in_sync_replica() -> None:
    cluster = Cluster()
    assert cluster.alter_isr([0, 1]) == OK
    cluster.resign(2, ResignReason.SUSPECT_LEADER)
    assert cluster.leadership == (1, [1], [], 1)


def test_salvage_is_recorded_as_a_loss_and_its_leader_stays() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    assert cluster.alter_isr([0]) == OK
    cluster.resign(0, ResignReason.SUSPECT)
    cluster.restart_actor(0)
    cluster.resign(1, ResignReason.SUSPECT_LEADER)
    assert cluster.partition.last_loss_epoch == -1
    cluster.report(0, last_epoch=0, log_end=5)
    assert cluster.partition.leader == 0 and cluster.partition.last_loss_epoch == cluster.partition.leader_epoch


def test_partition_record_without_a_loss_epoch_is_still_readable() -> None:
    partition = Cluster().partition
    fields = msgspec.msgpack.decode(encode_record(partition))
    assert decode_record(msgspec.msgpack.encode(fields[:16])) == partition
