"""The decisions of the node monitor."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from rayqueue.actors.deployment.monitor_policy import DEFAULT_GRACE_S, SIGNAL_SKEW_S, MonitorPolicy
from rayqueue.server.cluster.options import PlacementReport

STANDBY = PlacementReport()
RUNNING = PlacementReport(is_complete=True, broker_nodes={"a", "b"}, coordinator_nodes={"b", "c"})
ENDING = replace(RUNNING, is_ending=True)
ALL_NODES = {"head", "a", "b", "c"}


def check(policy: MonitorPolicy, *reports: PlacementReport, is_draining=False, is_ray_ending=False, now_s=0.0) -> str:
    return policy.with_coordinators(reports, is_draining=is_draining, is_ray_ending=is_ray_ending, now_s=now_s).action


@pytest.fixture
def policy() -> MonitorPolicy:
    """The policy of a monitor on the head that has seen its cluster run."""
    policy = MonitorPolicy("head")
    assert check(policy, STANDBY, RUNNING, STANDBY) == "wait"
    return policy


def test_election_does_not_erase_the_last_placement(policy):
    assert check(policy, STANDBY) == check(policy, now_s=1000) == "wait"
    assert policy.placement == RUNNING


def test_cluster_that_the_monitor_shut_down_restarts_even_if_the_coordinators_keep_their_nodes(policy):
    assert check(policy, STANDBY, ENDING) == "shut down"
    assert policy.without_coordinators(ALL_NODES).action == "restart"


def test_outdated_report_does_not_shut_down_a_cluster_that_is_starting(policy):
    check(policy, ENDING)
    assert check(policy, STANDBY) == "wait"


def test_end_of_ray_shuts_the_cluster_down_without_a_report_and_then_frees_the_head(policy):
    assert check(policy, is_draining=True, is_ray_ending=True) == "shut down"
    assert policy.without_coordinators(ALL_NODES - {"head"}).action == "exit"


@pytest.mark.parametrize(("report", "action"), [(RUNNING, "exit"), (ENDING, "shut down")])
def test_draining_monitor_waits_for_the_signals_of_the_other_nodes(policy, report, action):
    for now_s in (100, 99 + SIGNAL_SKEW_S):
        assert check(policy, RUNNING, is_draining=True, now_s=now_s) == "wait"
    assert check(policy, report, is_draining=True, now_s=100 + SIGNAL_SKEW_S) == action


def test_coordinators_that_were_stopped_on_live_nodes_are_not_restarted(policy):
    assert policy.without_coordinators(ALL_NODES).action == "exit"


def test_restart_after_a_lost_node_is_repeated_until_it_succeeds(policy):
    assert policy.without_coordinators(ALL_NODES - {"c"}).action == "restart"
    moved = replace(RUNNING, coordinator_nodes={"a"})
    check(policy, moved)  # The attempt gets as far as an active coordinator, and then fails.
    assert policy.without_coordinators(ALL_NODES).action == "restart"
    policy.on_restarted(RUNNING)
    assert (policy.placement, policy.without_coordinators(ALL_NODES).action) == (RUNNING, "exit")


def test_monitor_that_has_seen_no_placement_restarts_the_cluster():
    assert MonitorPolicy("head").without_coordinators(ALL_NODES).action == "restart"


@pytest.mark.parametrize("first", sorted(ALL_NODES))
def test_grace_period_ends_with_the_first_node_that_the_cluster_needs(policy, first):
    deadlines_ms = dict.fromkeys(ALL_NODES, 90_000) | {first: 40_000, "unused": 11_000}
    assert policy.grace_s(deadlines_ms, wall_ms=10_000) == 30


def test_drain_without_a_future_deadline_gets_the_default_grace_period(policy):
    assert policy.grace_s({"a": 0, "b": 9_000}, wall_ms=10_000) == DEFAULT_GRACE_S
