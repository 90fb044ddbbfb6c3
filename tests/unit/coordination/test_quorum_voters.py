"""Who should vote: one step at a time, from what is there."""

from __future__ import annotations

import pytest

from rayqueue.coordination.node import VoterCandidate, next_membership_change
from rayqueue.coordination.placement import voters_wanted
from rayqueue.raft.messages import Action, Membership, Voter
from rayqueue.raft.raft import PeerStatus, QuorumStatus


def v(coordinator_id: int, directory_id: str = "x") -> Voter:
    """A copy."""
    return Voter(coordinator_id, directory_id)


def status(voters: str, learners: str = "", ready: str = "", me: int = 1) -> QuorumStatus:
    """What an active node says; coordinators are single digits."""
    membership = Membership(tuple(v(int(b)) for b in voters), tuple(v(int(b)) for b in learners))
    peers = [PeerStatus(v(int(b)), 9, 0, b in ready or b in voters) for b in voters + learners if int(b) != me]
    return QuorumStatus(v(me), "leader", 2, v(me), membership, 9, 9, peers)


def coordinators(nodes: str, dead: str = "") -> list[VoterCandidate]:
    """Coordinators 1, 2, ... on the nodes named by letters."""
    return [VoterCandidate(v(b), node, str(b) not in dead) for b, node in enumerate(nodes, 1)]


@pytest.mark.parametrize(("count", "wanted"), [(0, 1), (1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (6, 5), (100, 5)])
def test_an_odd_number_votes(count: int, wanted: int) -> None:
    assert voters_wanted(count, 5) == wanted


@pytest.mark.parametrize(
    ("now", "there", "change"),
    [
        (status("1"), coordinators("a"), None),
        (status("1"), coordinators("ab"), None),
        (status("123"), coordinators("abcd"), None),
        (status("123"), coordinators("abcd", dead="3"), None),  # it may come back
        # One voter becomes three: both learn, then both are promoted.
        (status("1"), coordinators("abc"), (Action.ADD_LEARNER, v(2))),
        (status("1", "2", ready="2"), coordinators("abc"), (Action.ADD_LEARNER, v(3))),
        (status("1", "23", ready="2"), coordinators("abc"), None),
        (status("1", "23", ready="23"), coordinators("abc"), (Action.PROMOTE, v(2))),
        (status("12", "3", ready="3"), coordinators("abc"), (Action.PROMOTE, v(3))),
        (status("1", "2", ready="2"), coordinators("abc", dead="3"), None),
        # A coordinator that is gone: its vote goes, the spare one takes over.
        (status("129"), coordinators("abcd"), (Action.REMOVE, v(9))),
        (status("12"), coordinators("abcd", dead="3"), (Action.ADD_LEARNER, v(4))),
        (status("12", "3"), coordinators("abcd", dead="3"), (Action.REMOVE, v(3))),
        (status("12", "9"), coordinators("abc"), (Action.REMOVE, v(9))),
        (status("9", me=9), coordinators("ab"), None),  # the only one there is
        # Voters are spread over nodes, also later.
        (status("1"), coordinators("aaabc"), (Action.ADD_LEARNER, v(4))),
        (status("12"), coordinators("abbc"), (Action.ADD_LEARNER, v(4))),
        (status("123"), coordinators("aabc"), (Action.ADD_LEARNER, v(4))),
        (status("1234"), coordinators("aabc"), (Action.REMOVE, v(2))),
        (status("123"), coordinators("aaa"), None),
        # What is too much goes: the leader last.
        (status("123", "4"), coordinators("abcd"), (Action.REMOVE, v(4))),
        (status("12"), coordinators("ab"), (Action.REMOVE, v(2))),
        (status("12", me=2), coordinators("ab"), (Action.REMOVE, v(1))),
        (status("1234"), coordinators("abcd", dead="2"), (Action.REMOVE, v(2))),
        (status("1234"), coordinators("abbd"), (Action.REMOVE, v(3))),
    ],
)
def test_next_change(now: QuorumStatus, there: list[VoterCandidate], change: tuple[Action, Voter] | None) -> None:
    assert next_membership_change(now, there, 5) == change


def test_a_new_directory_replaces_the_old_one() -> None:
    places = [*coordinators("ab"), VoterCandidate(v(3, "new"), "c", True)]
    assert next_membership_change(status("123"), places, 5) == (Action.REMOVE, v(3))
    assert next_membership_change(status("12"), places, 5) == (Action.ADD_LEARNER, v(3, "new"))


def test_it_comes_to_rest() -> None:
    """From any beginning, changes that all succeed end, with an odd number of voters, spread as far as it goes."""
    for nodes in ("a", "ab", "abc", "aab", "aabb", "aabbc", "aaabcd", "aabbccdd"):
        there = coordinators(nodes)
        membership = Membership((v(1),))
        for _ in range(40):
            peers = [PeerStatus(x, 9, 0, True) for x in (*membership.voters, *membership.learners) if x != v(1)]
            change = next_membership_change(QuorumStatus(v(1), "leader", 2, v(1), membership, 9, 9, peers), there, 5)
            if change is None:
                break
            action, voter = change
            voters = [x for x in membership.voters if x != voter] + [voter] * (action is Action.PROMOTE)
            learners = [x for x in membership.learners if x != voter] + [voter] * (action is Action.ADD_LEARNER)
            membership = Membership(tuple(voters), tuple(learners))
        assert change is None and not membership.learners, nodes
        assert len(membership.voters) == voters_wanted(len(nodes), 5)
        homes = {nodes[x.coordinator_id - 1] for x in membership.voters}
        assert len(homes) == min(len(set(nodes)), len(membership.voters)), nodes
