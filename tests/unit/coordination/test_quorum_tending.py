"""Which copies of the metadata log the active coordinator asks for: a step at a time, and none that does not answer."""

from __future__ import annotations

from rayqueue.coordination.metadata import ClusterState, CoordinatorRecord
from rayqueue.coordination.node import VOTER_CHECK_INTERVAL_MS, VoterManager
from rayqueue.coordination.placement import UNRESPONSIVE_MS
from rayqueue.raft.messages import Action, Membership, Voter
from rayqueue.raft.raft import PeerStatus, QuorumStatus

ME, SECOND, THIRD = (Voter(number, f"directory {number}") for number in (1, 2, 3))


def registered(third: str = "its first process") -> ClusterState:
    """Three coordinators, each on a node of its own."""
    state = ClusterState()
    for voter in (ME, SECOND, THIRD):
        number, incarnation = voter.coordinator_id, third if voter == THIRD else "a process"
        state.replay(CoordinatorRecord(number, voter.directory_id, incarnation, "host", number, f"node {number}"))
    return state


def status(*learners: Voter, silent: Voter | None = None) -> QuorumStatus:
    """We vote alone; `silent` has just been missed for long enough."""
    peers = [PeerStatus(learner, 9, UNRESPONSIVE_MS if learner == silent else 0, False) for learner in learners]
    return QuorumStatus(ME, "leader", 2, ME, Membership((ME,), learners), 9, 9, peers)


def test_it_asks_for_a_change_and_then_waits() -> None:
    tending, state = VoterManager(), registered()
    assert tending.next_change(status(), state, 1_000) == (Action.ADD_LEARNER, SECOND)
    assert tending.due_ms == 1_000 + VOTER_CHECK_INTERVAL_MS
    assert tending.next_change(status(), state, tending.due_ms - 1) is None
    assert tending.next_change(status(SECOND), state, tending.due_ms) == (Action.ADD_LEARNER, THIRD)


def test_a_copy_that_says_nothing_is_given_up_until_another_process_has_it() -> None:
    tending, state = VoterManager(), registered()
    assert tending.next_change(status(SECOND, THIRD, silent=THIRD), state, 0) == (Action.REMOVE, THIRD)
    assert tending.next_change(status(SECOND), state, VOTER_CHECK_INTERVAL_MS) is None
    again = registered(third="its second process")
    assert tending.next_change(status(SECOND), again, 2 * VOTER_CHECK_INTERVAL_MS) == (Action.ADD_LEARNER, THIRD)


def test_a_copy_that_was_given_up_is_tried_again_later() -> None:
    tending, state = VoterManager(), registered()
    assert tending.next_change(status(SECOND, THIRD, silent=THIRD), state, 0) == (Action.REMOVE, THIRD)
    assert tending.next_change(status(SECOND), state, 60_000) == (Action.ADD_LEARNER, THIRD)
