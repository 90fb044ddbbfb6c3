"""Replicas that cannot write, as the disk under them is full or has failed: what the coordinator does about them."""

from __future__ import annotations

import pytest

from rayqueue.coordination.controller import UNCLEAN_GRACE_MS, SessionOpened
from rayqueue.protocol.controller import ElectLeadersRequest, Resignation, ResignRequest
from tests.unit.coordination.test_leadership import Cluster


def resign(cluster: Cluster, by: int, disk_full: bool = False) -> None:
    p = cluster.partition
    request = ResignRequest(
        by, 0, cluster.incarnation(by), [Resignation(p.topic_id, p.partition, p.leader_epoch, disk_full)]
    )
    cluster.call(request)


@pytest.mark.parametrize("disk_full", [False, True])
def test_a_follower_that_cannot_write_leaves_the_isr(disk_full: bool) -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    resign(cluster, third, disk_full)
    assert cluster.now == (first, sorted([first, second]), [], 0)


def test_a_leader_without_room_gives_way_and_leads_on_where_nobody_else_is_there() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    resign(cluster, first, disk_full=True)
    assert cluster.now == (second, sorted([second, third]), [], 1)
    cluster.lose(third)
    resign(cluster, second, disk_full=True)
    assert cluster.now == (second, [second], [third], 1)


def test_where_several_disks_are_full_the_lead_goes_round() -> None:
    """The first of those in sync is the one that has just given way: it holds all there is, as long as nothing is
    produced."""
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    resign(cluster, first, disk_full=True)
    assert cluster.ask(sorted([first, second, third])) == ""
    resign(cluster, second, disk_full=True)
    assert cluster.now[0] == third


def test_who_has_lost_acked_records_is_compared_with_the_others_before_it_leads() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    for broker_id in (third, second):
        cluster.lose(broker_id)
    assert cluster.now[:3] == (first, [first], [second])
    p = cluster.partition
    lost = Resignation(p.topic_id, p.partition, p.leader_epoch, lost=True)
    cluster.call(ResignRequest(first, 0, cluster.incarnation(first), [lost]))
    assert cluster.now[:3] == (-1, [], [second]), "it is there, and does not lead"
    cluster.start_again(second)
    assert cluster.now[:2] == (second, [second])


def test_a_loss_that_is_told_twice_takes_out_no_replica_that_is_in_sync_again() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    p = cluster.partition
    lost = Resignation(p.topic_id, p.partition, p.leader_epoch, lost=True, partition_epoch=p.partition_epoch)
    request = ResignRequest(third, 0, cluster.incarnation(third), [lost])
    cluster.call(request)
    assert cluster.now[1] == sorted([first, second])
    assert cluster.ask(sorted([first, second, third])) == ""
    cluster.call(request)  # the first answer was lost
    assert cluster.now[1] == sorted([first, second, third])


def test_a_topic_that_is_deleted_keeps_no_other_from_being_given_up() -> None:
    cluster = Cluster()
    first, second, _ = cluster.partition.replicas
    p = cluster.partition
    gone = Resignation(b"gone" * 4, 0, 0)
    here = Resignation(p.topic_id, p.partition, p.leader_epoch)
    cluster.call(ResignRequest(first, 0, cluster.incarnation(first), [gone, here]))
    assert cluster.now[0] == second


def test_an_old_leaders_wish_changes_nothing() -> None:
    cluster = Cluster()
    first, second, _ = cluster.partition.replicas
    p = cluster.partition
    resign(cluster, first)
    before = cluster.now
    for disk_full in (False, True):
        who = second, 0, cluster.incarnation(second)
        cluster.call(ResignRequest(*who, [Resignation(p.topic_id, p.partition, p.leader_epoch, disk_full)]))
    assert cluster.now == before


def test_a_leader_that_resigns_is_followed_by_the_next_in_sync() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    resign(cluster, first)
    assert cluster.now == (second, sorted([second, third]), [], 1)


@pytest.mark.parametrize("how", ["returns", "starts anew"])
def test_a_leader_that_resigns_alone_is_followed_by_the_first_that_comes_back(how: str) -> None:
    """Nobody asks a second time."""
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.lose(third)
    cluster.lose(second)
    assert cluster.now == (first, [first], [second], 0)
    resign(cluster, first)
    assert cluster.now == (-1, [first], [second], 1)
    if how == "returns":
        cluster.step(SessionOpened(cluster.incarnation(second)))
    else:
        cluster.start_again(second)
    assert cluster.now[0] == second and cluster.now[3] == 2
    cluster.lose(second)
    cluster.start_again(first)
    assert cluster.now[0] == first, "its process has started anew, and recovered its log"


def test_an_eligible_one_that_is_there_leads_at_once_when_the_leader_resigns() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.lose(third)
    cluster.lose(second)
    cluster.start_again(second)
    assert cluster.now == (first, [first], [second], 0), "it has to catch up first"
    resign(cluster, first)
    assert cluster.now == (second, [second], [first], 1)


def test_the_only_one_that_has_it_all_stays_the_leader_and_says_what_is_wrong() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    first, second, third = cluster.partition.replicas
    cluster.lose(third)
    cluster.lose(second)
    before = cluster.now
    assert before == (first, [first], [], 0)
    resign(cluster, first)
    assert cluster.now == before


def test_replicas_whose_logs_have_all_failed_do_not_hand_the_lead_to_each_other_for_ever() -> None:
    """A shared disk, perhaps: the processes live, and each that is elected resigns at once."""
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    resign(cluster, third)
    resign(cluster, first)
    assert cluster.now == (second, [second], [first], 1)
    resign(cluster, second)
    assert cluster.now == (-1, [second], [first], 2), "both are there, and neither can lead"
    end = len(cluster.log)
    resign(cluster, second)
    assert len(cluster.log) == end
    cluster.start_again(first)
    assert cluster.now[0] == first, "a new process has opened its log anew"


def test_an_eligible_one_whose_log_has_failed_does_not_take_over_from_one_that_is_lost() -> None:
    cluster = Cluster()
    first, second, third = cluster.partition.replicas
    cluster.lose(third)
    resign(cluster, second)
    assert cluster.now == (first, [first], [second], 0)
    cluster.lose(first)
    assert cluster.now == (first, [first], [second], 0), "it is waited for"


@pytest.mark.parametrize("asked", [True, False])
def test_an_unclean_leader_is_found_where_the_leaders_log_has_failed_though_all_processes_live(asked: bool) -> None:
    allowed = str(not asked).lower()
    cluster = Cluster(**{"min.insync.replicas": "1", "unclean.leader.election.enable": allowed})
    first, second, _ = cluster.partition.replicas
    assert cluster.ask([first]) == ""
    resign(cluster, first)
    assert cluster.now[0] == first
    if asked:
        p = cluster.partition
        cluster.call(ElectLeadersRequest([(p.topic_id, p.partition)], unclean=True))
    else:
        cluster.advance(UNCLEAN_GRACE_MS)
    assert cluster.now == (second, [second], [], 1)
