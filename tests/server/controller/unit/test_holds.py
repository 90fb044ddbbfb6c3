"""The controller's responses to the holds of stages."""

from __future__ import annotations

import pytest

from rayqueue.common.protocol.backlog import ResetHoldRequest
from rayqueue.common.protocol.controller import ChangeResponse
from rayqueue.server.controller.controller import SessionOpened
from tests.server.controller.unit.harness import TIMEOUTS, Cluster


@pytest.mark.parametrize("leader_returns", [True, False])
def test_reset_after_a_failover_waits_until_the_leader_has_the_hold_or_is_fenced(leader_returns: bool) -> None:
    cluster = Cluster(brokers=4)  # Broker 3 has no replica of the topic, and stays away.
    cluster.fail_over()
    for follower in (1, 2):
        cluster.step(SessionOpened(cluster.incarnation(follower)))

    call = cluster.send(ResetHoldRequest("stage", "stage", cluster.partition.topic_id, []))
    cluster.apply_all()
    assert call in cluster.pending

    if leader_returns:
        cluster.step(SessionOpened(cluster.incarnation(0)))
        cluster.apply_all()
    else:
        cluster.advance(TIMEOUTS.actor_ms)
    assert isinstance(cluster.responses[call], ChangeResponse)
