"""A log that has lost records in its middle, or its first ones: they are copied again before anything is acked."""

from __future__ import annotations

import pytest

from rayqueue.replication import events as ev
from tests.unit.replication.harness import Cluster, log_of


def with_hole(hole: tuple[int, int], start: int = 0, leader_start: int = 0) -> Cluster:
    """Two logs of six records; that of broker 2 has the hole. Nobody leads yet."""
    cluster = Cluster(2)
    for broker_id, first in ((1, leader_start), (2, start)):
        log = log_of(*[0] * 6)
        log.advance_start(first)
        cluster.restart(broker_id, log)
    cluster[2].replica._log.hole = hole
    return cluster


def done(cluster: Cluster) -> list[ev.Effect]:
    kinds = ev.Truncate, ev.ResetLog, ev.ForgetHole, ev.AckFollow
    return [effect for effect in cluster[2].effects if isinstance(effect, kinds)]


@pytest.mark.parametrize(
    ("hole", "start", "leader_start", "cuts"),
    [
        ((2, 4), 0, 0, [ev.Truncate(2)]),
        ((0, 4), 4, 0, [ev.ResetLog(0)]),
        ((0, 4), 4, 3, [ev.ResetLog(0), ev.ResetLog(3)]),
        ((0, 4), 4, 4, []),
    ],
)
def test_a_follower_copies_again_what_the_leader_has_of_it(
    hole: tuple[int, int], start: int, leader_start: int, cuts: list[ev.Effect]
) -> None:
    cluster = with_hole(hole, start, leader_start)
    cluster.lead(1, [1])
    assert done(cluster) == [], "not before the leader has answered"
    cluster.run()
    assert done(cluster)[: len(cuts) + 1] == [*cuts, ev.ForgetHole()]
    assert cluster[2].log.batches == cluster[1].log.batches


def test_a_replica_that_had_to_lead_with_it_is_in_sync_and_keeps_its_log() -> None:
    cluster = with_hole((2, 4))
    cluster.lead(2, [2])
    cluster.run().lead(1, [1, 2])
    cluster.run()
    assert done(cluster) == [ev.ForgetHole(), ev.AckFollow(2, 6)]


@pytest.mark.parametrize(("damaged_below", "first"), [(2, ev.Truncate(2)), (3, ev.ForgetHole())])
def test_a_follower_gives_up_nothing_that_its_leader_may_lack(damaged_below: int, first: ev.Effect) -> None:
    cluster = with_hole((2, 4))
    cluster.lead(1, [1])
    cluster[2].step(ev.Fed(1, [], [], 6, 0, damaged_below))
    assert done(cluster)[0] == first
