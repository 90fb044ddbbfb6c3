"""Which coordinator runs where, and when one whose node is lost is given up."""

from __future__ import annotations

from rayqueue.coordination.metadata import ClusterState, CoordinatorRecord
from rayqueue.coordination.placement import REPLACE_MS, UNRESPONSIVE_MS, CoordinatorView, plan_coordinators
from rayqueue.raft.messages import Membership, Voter
from rayqueue.raft.raft import PeerStatus, QuorumStatus

HOMES = {0: "a", 1: "b", 2: "c"}
COPIES = {"a": {0: "copy 0"}, "b": {1: "copy 1"}}  # of the nodes that are left when c is lost


def coordinators(silent_ms: int = 0, count: int = 3) -> CoordinatorView:
    """So many, each on a node of its own; the first is active, and has not heard the last one for a while."""
    state = ClusterState()
    for number in range(count):
        state.replay(CoordinatorRecord(number, f"copy {number}", "a process", "host", 1, HOMES[number]))
    voters = [Voter(number, f"copy {number}") for number in range(count)]
    peers = [PeerStatus(voter, 9, silent_ms if voter == voters[-1] else 0, True) for voter in voters[1:]]
    status = QuorumStatus(voters[0], "leader", 2, voters[0], Membership(tuple(voters)), 9, 9, peers)
    return CoordinatorView.of(state, status)


def test_there_are_as_many_as_should_vote() -> None:
    first, empty = coordinators(count=1), {"a": {0: "copy 0"}, "b": {}, "c": {}}
    assert plan_coordinators(first, empty, empty, {}, brokers=3) == HOMES
    assert plan_coordinators(first, empty, empty, {}, brokers=2) == {0: "a"}  # two would survive no more losses


def test_one_that_is_not_heard_does_not_run() -> None:
    assert set(coordinators(UNRESPONSIVE_MS - 1).running) == {0, 1, 2}
    assert set(coordinators(UNRESPONSIVE_MS).running) == {0, 1}


def test_a_lost_node_is_waited_for_before_another_coordinator_takes_the_number() -> None:
    there = {**COPIES, "d": {}}
    assert plan_coordinators(coordinators(REPLACE_MS - 1), there, there, HOMES, 3) == {0: "a", 1: "b"}
    assert plan_coordinators(coordinators(REPLACE_MS), there, there, HOMES, 3) == {0: "a", 1: "b", 2: "d"}


def test_a_coordinator_comes_back_where_its_copy_is() -> None:
    silent = coordinators(UNRESPONSIVE_MS)
    back = {**COPIES, "c again": {2: "copy 2"}}
    assert plan_coordinators(silent, back, back, HOMES, 3) == {0: "a", 1: "b", 2: "c again"}
    replaced = {**COPIES, "d": {2: "a copy of before"}}
    assert plan_coordinators(silent, replaced, replaced, HOMES, 3) == {0: "a", 1: "b"}


def test_one_whose_node_is_there_is_not_replaced_though_the_node_cannot_be_used() -> None:
    alive = {"a", "b", "c", "d"}
    assert plan_coordinators(coordinators(REPLACE_MS), {**COPIES, "d": {}}, alive, HOMES, 3) == {0: "a", 1: "b"}
