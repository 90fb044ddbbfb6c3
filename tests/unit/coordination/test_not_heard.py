"""Who leads while the coordinator does not hear everybody: some of them may be gone, and nobody has missed them yet."""

from __future__ import annotations

import pytest

from rayqueue.coordination.brokers import SessionTimeouts
from rayqueue.coordination.controller import SessionClosed, SessionOpened
from tests.unit.coordination.harness import create, spec
from tests.unit.coordination.test_leadership import Cluster


@pytest.mark.parametrize("survivor", range(3))
@pytest.mark.parametrize("after_ms", [0, 2 * SessionTimeouts.actor_ms])
def test_after_a_stop_of_all_whoever_comes_back_leads(survivor: int, after_ms: int) -> None:
    """All were in sync. The others count as there until they have been missed; nothing may be left to them alone."""
    cluster = Cluster(**{"min.insync.replicas": "1"})
    cluster.restart()
    cluster.advance(after_ms)
    cluster.start_again(survivor)
    cluster.advance(2 * SessionTimeouts.actor_ms)
    assert cluster.now[:2] == (survivor, [survivor])


def test_who_was_not_heard_when_the_leader_was_lost_leads_once_it_is() -> None:
    cluster = Cluster(**{"min.insync.replicas": "1"})
    first, second, third = cluster.partition.replicas
    cluster.lose(third)
    cluster.step(SessionClosed(cluster.incarnation(first)))
    cluster.advance(SessionTimeouts.reconnect_ms - 1)
    cluster.step(SessionClosed(cluster.incarnation(second)))
    cluster.advance(1)
    assert cluster.now[:2] == (first, sorted([first, second])), "both may be gone for good"
    cluster.step(SessionOpened(cluster.incarnation(second)))
    assert cluster.now[:2] == (second, [second])


@pytest.mark.parametrize("heard", [[], [2]])
def test_a_follower_that_is_lost_while_the_leader_opens_its_stream_anew_is_not_waited_for(heard: list[int]) -> None:
    """Whether another follower is heard then, or none."""
    cluster = Cluster()
    first, second, _ = cluster.partition.replicas
    cluster.restart({cluster.incarnation(second): 10 * SessionTimeouts.actor_ms})
    for place in heard:
        cluster.step(SessionOpened(cluster.incarnation(cluster.partition.replicas[place])))
    cluster.advance(SessionTimeouts.failover_ms)
    cluster.step(SessionOpened(cluster.incarnation(first)))
    assert cluster.now == (first, sorted({0, 1, 2} - {second}), [], 0)


@pytest.mark.parametrize("factor", [1, 2, 3])
def test_what_is_created_just_after_a_loss_is_led_by_who_is_there(factor: int) -> None:
    """The lost one's broker counts as alive for some seconds more; that its process is gone is no news any more."""
    cluster = Cluster()
    lost = cluster.partition.leader
    cluster.lose(lost)
    cluster.send(create(spec("new", 6, replication_factor=factor)))
    partitions = cluster.state.topics["new"].partitions
    assert all(p.leader != lost and lost not in p.isr and set(p.isr) >= set(p.replicas) - {lost} for p in partitions)
    assert len({p.replicas[0] for p in partitions}) == min(3, factor + 1), "in the end it is to lead its share"
