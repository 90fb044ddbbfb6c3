"""The coordinator node: unsupported records, backpressure, reads, and the membership of the quorum."""

from __future__ import annotations

from random import Random

import pytest

from rayqueue.common.metadata.records import (
    ClusterRecord,
    CoordinatorRecord,
    ProducerIdsRecord,
    encode_batch,
    encode_record,
)
from rayqueue.common.metadata.state import SNAPSHOT_VERSION, ClusterState, MetadataImage
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.controller import AllocateProducerIds, MetadataRequest, RegisterBroker, RegisterGroupActor
from rayqueue.common.protocol.features import FIRST_LEVEL, THIS_RELEASE, Release
from rayqueue.errors import (
    BrokerNotAvailable,
    NotController,
    UnsupportedVersion,
)
from rayqueue.server.controller.brokers import SessionTimeouts
from rayqueue.server.controller.controller import Call, FormatCluster, Tick
from rayqueue.server.controller.node import (
    VOTER_CHECK_INTERVAL_MS,
    Activated,
    CoordinatorNode,
    Effect,
    Event,
    Halted,
    RecordsCommitted,
    Respond,
    VoterCandidate,
    VoterManager,
    next_membership_change,
)
from rayqueue.server.controller.planner import UNRESPONSIVE_MS, voters_wanted
from rayqueue.server.controller.recovery import recover
from rayqueue.server.controller.topics import ControllerContext
from rayqueue.server.raft import messages as raft
from rayqueue.server.raft.messages import Membership, MembershipAction
from rayqueue.server.raft.raft import PeerStatus, QuorumStatus, RaftConfig, RaftNode, apply_membership_change
from tests.server.controller.unit.harness import FakeSchemas, stored_settings

# --- Unsupported records ---

KNOWN = encode_record(ProducerIdsRecord(7))
UNKNOWN_TYPE, UNKNOWN_FIELD = raft.encode([99, 1]), raft.encode([9, 7, "new"])
UNSUPPORTED_ENTRIES = [
    raft.Entry(2, 1, raft.RECORDS, raft.encode([KNOWN, UNKNOWN_TYPE])),
    raft.Entry(2, 1, raft.RECORDS, raft.encode([KNOWN, UNKNOWN_FIELD])),
    raft.Entry(2, 1, 77, b""),
]


def start_node(state: raft.PersistentState, start_level: int = FIRST_LEVEL, **limits: int) -> CoordinatorNode:
    context = ControllerContext(
        stored_settings(), FakeSchemas(), lambda: bytes(16), lambda _: SessionTimeouts(), start_level
    )
    return CoordinatorNode(RaftNode(v(1), state, RaftConfig(**limits), Random(0), 0), context, ("host", 1))


def run(node: CoordinatorNode, *events: Event, now_ms: int = 0) -> list[Effect]:
    """Steps the node through the events, then completes its writes, and returns all effects."""
    effects = [effect for event in events for effect in node.step(event, now_ms, 0)]
    while node.problem is None and node.raft.writes.completed < node.raft.writes.issued:
        effects += node.step(raft.Persisted(node.raft.writes.issued), now_ms, 0)
    node.validate()
    return effects


def assert_halted(node: CoordinatorNode, effects: list[Effect]) -> None:
    assert isinstance(node.problem, UnsupportedVersion) and effects[-1] == Halted(node.problem)
    assert not any(isinstance(effect, RecordsCommitted | Activated) for effect in effects)
    assert node.controller is None and node.next_deadline_ms() is None
    assert node.image.state.next_producer_id == 0
    assert run(node, raft.VoteRequest(v(2), v(1), 99, 99, 99, forced=True)) == []
    (respond,) = run(node, Call(9, MetadataRequest(None)))
    assert isinstance(respond.response, NotController)


@pytest.mark.parametrize("entry", UNSUPPORTED_ENTRIES)
def test_leader_with_unsupported_entry_never_becomes_active(entry: raft.Entry) -> None:
    node = start_node(raft.PersistentState(entries=[*raft.first_entries(Membership((v(1),))), entry]))
    assert_halted(node, run(node, Tick()))


@pytest.mark.parametrize("entry", UNSUPPORTED_ENTRIES)
def test_standby_halts_at_unsupported_entry(entry: raft.Entry) -> None:
    node = start_node(raft.PersistentState(entries=raft.first_entries(Membership((v(1), v(2), v(3))))))
    assert_halted(node, run(node, raft.AppendRequest(v(2), v(1), 1, 1, 1, (entry,), 2, 0)))


def level_entry(index: int, level: int) -> raft.Entry:
    return raft.Entry(index, 1, raft.RECORDS, encode_batch([ClusterRecord("c1", 0, level)]))


def test_election_without_a_start_does_not_raise_a_level_that_is_too_low() -> None:
    node = start_node(raft.PersistentState(entries=[*raft.first_entries(Membership((v(1),))), level_entry(2, 3)]))
    effects = run(node, Tick())
    assert isinstance(node.problem, UnsupportedVersion)
    assert not any(isinstance(effect, Activated) for effect in effects)


def test_start_raises_the_level_in_its_first_record_whatever_releases_are_registered() -> None:
    old = CoordinatorRecord(2, "directory", "old", "host", 1, "node", Release("0.2.0", 1, 1))
    registration = raft.Entry(3, 1, raft.RECORDS, encode_batch([old]))
    entries = [*raft.first_entries(Membership((v(1),))), level_entry(2, 1), registration]
    node = start_node(raft.PersistentState(entries=entries), THIS_RELEASE.min_level)
    effects = run(node, Tick()) + run(node, Call(1, MetadataRequest(None)))
    batches = [effect.records for effect in effects if isinstance(effect, RecordsCommitted)]
    assert batches[2] == [encode_record(ClusterRecord("c1", 0, THIS_RELEASE.min_level))]


def test_start_does_not_lower_the_level() -> None:
    entries = [*raft.first_entries(Membership((v(1),))), level_entry(2, THIS_RELEASE.max_level)]
    node = start_node(raft.PersistentState(entries=entries), THIS_RELEASE.max_level - 1)
    run(node, Tick())
    run(node, Call(1, MetadataRequest(None)))
    assert node.image.state.feature_level == THIS_RELEASE.max_level


def test_recovery_of_the_quorum_leaves_a_low_level_to_the_next_start() -> None:
    entries = [*raft.first_entries(Membership((v(1), v(2), v(3)))), level_entry(2, 3)]
    snapshot, _ = recover(raft.PersistentState(entries=entries), v(1), brokers=[])
    assert MetadataImage.load(snapshot.data).state.feature_level == 3


def test_standby_catches_up_with_a_log_that_begins_at_a_lower_level() -> None:
    node = start_node(raft.PersistentState(entries=raft.first_entries(Membership((v(1), v(2), v(3))))))
    for index, level in ((2, 1), (3, 2), (4, 3), (5, 4)):
        run(node, raft.AppendRequest(v(2), v(1), 1, index - 1, 1, (level_entry(index, level),), index, 0))
        assert (node.problem, node.image.state.feature_level) == (None, level)


def test_unsupported_snapshot_halts_node() -> None:
    snapshot = raft.RaftSnapshot(5, 1, Membership((v(1),)), raft.encode([SNAPSHOT_VERSION + 1, 0, [], [], []]))
    node = start_node(raft.PersistentState(1, None, snapshot, 5, 1))
    assert_halted(node, run(node, Tick()))


def test_active_coordinator_steps_down_at_unsupported_record() -> None:
    node = start_node(raft.PersistentState(entries=raft.first_entries(Membership((v(1),)))))
    run(node, Tick())
    run(node, Call(1, FormatCluster("c1")))
    assert run(node, Call(2, MetadataRequest(None, min_index=99))) == []
    node.raft.step(raft.Propose(0, raft.encode([UNKNOWN_TYPE])), 0)
    effects = run(node, Tick())
    assert [type(effect) for effect in effects] == [raft.StepDown, Respond, Halted]
    assert effects[1].response.retriable
    assert_halted(node, effects)


# --- Backpressure and reads ---

REGISTER_BROKER = RegisterBroker(0, "directory", "process", "host", 1, "node", 1)


def active_node(**limits: int) -> CoordinatorNode:
    node = start_node(raft.PersistentState(entries=raft.first_entries(Membership((v(1),)))), **limits)
    run(node, Tick())
    run(node, Call(0, FormatCluster("c1")))
    return node


def responses(effects: list[Effect]) -> dict[int, object]:
    return {effect.call: effect.response for effect in effects if isinstance(effect, Respond)}


@pytest.mark.parametrize("limits", [{"uncommitted_bytes_max": 400}, {"uncommitted_entries_max": 20}])
def test_requests_beyond_raft_limits_are_rejected_without_effect(limits: dict[str, int]) -> None:
    node, accepted = active_node(**limits), 0
    for _ in range(2):
        results = responses(run(node, *(Call(call, AllocateProducerIds(0)) for call in range(100))))
        rejected = [isinstance(results[call], BrokerNotAvailable) for call in range(100)]
        first = rejected.index(True)
        assert first > 0 and all(rejected[first:])
        accepted += first
        assert node.image.state.next_producer_id == accepted * results[0].count


def test_step_down_fails_open_calls_and_resets_backpressure() -> None:
    node = active_node(uncommitted_entries_max=4)
    for epoch in (10, 20, 30):
        deposing = raft.AppendRequest(v(2), v(1), epoch, 99, 9, (), 0, 0)
        effects = run(node, Call(1, AllocateProducerIds(0)), deposing)
        assert isinstance(responses(effects)[1], BrokerNotAvailable)
        assert any(isinstance(effect, raft.StepDown) for effect in effects)
        run(node, Tick(), now_ms=epoch * 1_000)
    assert responses(run(node, Call(1, AllocateProducerIds(0)), now_ms=30_000))[1].count


def test_proposal_rejected_by_raft_is_fatal() -> None:
    with pytest.raises(RuntimeError):
        run(active_node(entry_bytes_max=30), Call(1, REGISTER_BROKER))


@pytest.fixture
def unconfirmed(monkeypatch: pytest.MonkeyPatch) -> CoordinatorNode:
    """An active node whose reads are never confirmed by a majority."""
    node = active_node()
    step = node.raft.step
    monkeypatch.setattr(node.raft, "step", lambda event, now: [] if isinstance(event, raft.Read) else step(event, now))
    return node


@pytest.mark.parametrize(
    "request_",
    [FormatCluster("c1"), MetadataRequest(None), RegisterGroupActor(7, "process", "host", 1)],
    ids=["no change", "read", "error"],
)
def test_unrelated_records_of_same_step_do_not_confirm_read(unconfirmed: CoordinatorNode, request_: object) -> None:
    run(unconfirmed, Call(1, REGISTER_BROKER))
    effects = run(unconfirmed, Call(2, request_), now_ms=SessionTimeouts.broker_ms)
    assert unconfirmed.image.state.fenced_brokers == {0}
    assert responses(effects) == {}


def test_commit_of_earlier_request_does_not_confirm_read(unconfirmed: CoordinatorNode) -> None:
    """The acknowledgements of that commit may have been sent before the second request arrived."""
    assert responses(run(unconfirmed, Call(1, REGISTER_BROKER), Call(2, REGISTER_BROKER))).keys() == {1}


# --- Choosing voters ---


def v(coordinator_id: int, directory_id: str = "x") -> Voter:
    return Voter(coordinator_id, directory_id)


def status(voters: str, learners: str = "", ready: str = "", me: int = 1) -> QuorumStatus:
    """Returns a leader's status. Each digit is a coordinator id."""
    membership = Membership(tuple(v(int(b)) for b in voters), tuple(v(int(b)) for b in learners))
    peers = [PeerStatus(v(int(b)), 9, 0, b in ready or b in voters) for b in voters + learners if int(b) != me]
    return QuorumStatus(v(me), "leader", 2, v(me), membership, 9, 9, peers)


def coordinators(count: int, dead: str = "", retiring: str = "") -> list[VoterCandidate]:
    """Returns the coordinators 1 to `count`."""
    return [VoterCandidate(v(n), str(n) not in dead, str(n) in retiring) for n in range(1, count + 1)]


@pytest.mark.parametrize(("count", "wanted"), [(0, 1), (1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (6, 5), (100, 5)])
def test_number_of_voters_is_odd(count: int, wanted: int) -> None:
    assert voters_wanted(count, 5) == wanted


@pytest.mark.parametrize(
    ("quorum", "candidates", "change"),
    [
        (status("1"), coordinators(1), None),
        (status("1"), coordinators(2), None),
        (status("123"), coordinators(4), None),
        (status("123"), coordinators(4, dead="3"), None),
        (status("1"), coordinators(3), (MembershipAction.ADD_LEARNER, v(2))),
        (status("1", "2", ready="2"), coordinators(3), (MembershipAction.ADD_LEARNER, v(3))),
        (status("1", "23", ready="2"), coordinators(3), None),
        (status("1", "23", ready="23"), coordinators(3), (MembershipAction.PROMOTE, v(2))),
        (status("12", "3", ready="3"), coordinators(3), (MembershipAction.PROMOTE, v(3))),
        (status("1", "2", ready="2"), coordinators(3, dead="3"), None),
        (status("129"), coordinators(4), (MembershipAction.REMOVE, v(9))),
        (status("12"), coordinators(4, dead="3"), (MembershipAction.ADD_LEARNER, v(4))),
        (status("12", "3"), coordinators(4, dead="3"), (MembershipAction.REMOVE, v(3))),
        (status("12", "9"), coordinators(3), (MembershipAction.REMOVE, v(9))),
        (status("9", me=9), coordinators(2), None),
        (status("123", "4"), coordinators(4), (MembershipAction.REMOVE, v(4))),
        (status("12"), coordinators(2), (MembershipAction.REMOVE, v(2))),
        (status("12", me=2), coordinators(2), (MembershipAction.REMOVE, v(1))),
        (status("1234"), coordinators(4, dead="2"), (MembershipAction.REMOVE, v(2))),
        (status("123"), coordinators(4, retiring="1"), (MembershipAction.ADD_LEARNER, v(4))),
        (status("123", "4"), coordinators(4, retiring="1"), None),
        (status("123", "4", ready="4"), coordinators(4, retiring="1"), (MembershipAction.PROMOTE, v(4))),
        (status("1234"), coordinators(4, retiring="1"), (MembershipAction.REMOVE, v(1))),
        (status("123"), coordinators(4, dead="3", retiring="3"), (MembershipAction.REMOVE, v(3))),
        (status("123"), coordinators(4, dead="4", retiring="3"), None),
        (status("1", "2", ready="2"), coordinators(2, retiring="1"), (MembershipAction.PROMOTE, v(2))),
        (status("1"), coordinators(1, retiring="1"), None),
        (status("12345", "6", ready="6"), coordinators(6, retiring="2"), (MembershipAction.REMOVE, v(2))),
    ],
)
def test_next_membership_change(
    quorum: QuorumStatus, candidates: list[VoterCandidate], change: tuple[MembershipAction, Voter] | None
) -> None:
    assert next_membership_change(quorum, candidates, 5) == change


def test_new_directory_replaces_old_voter() -> None:
    candidates = [*coordinators(2), VoterCandidate(v(3, "new"), True)]
    assert next_membership_change(status("123"), candidates, 5) == (MembershipAction.REMOVE, v(3))
    assert next_membership_change(status("12"), candidates, 5) == (MembershipAction.ADD_LEARNER, v(3, "new"))


@pytest.mark.slow
@pytest.mark.parametrize("count", range(1, 9))
@pytest.mark.parametrize("retiring", ["", "1", "2", "12", "123"])
@pytest.mark.parametrize("initial", ["1", "123", "12345"])
def test_membership_converges_to_the_coordinators_that_stay(count: int, retiring: str, initial: str) -> None:
    candidates = coordinators(max(count + len(retiring), len(initial)), retiring=retiring)
    staying = {candidate.voter for candidate in candidates if not candidate.retiring}
    membership, wanted = status(initial).membership, voters_wanted(len(staying))
    for _ in range(40):
        me, *others = (*membership.voters, *membership.learners)
        quorum = QuorumStatus(me, "leader", 2, me, membership, 9, 9, [PeerStatus(x, 9, 0, True) for x in others])
        if (change := next_membership_change(quorum, candidates, 5)) is None:
            break
        membership = apply_membership_change(membership, *change, RaftConfig())
        assert isinstance(membership, Membership), membership
        assert len(membership.voters) >= min(len(initial), wanted, 4)
    assert change is None and not membership.learners
    assert len(membership.voters) == wanted and staying.issuperset(membership.voters)


# --- Pacing changes ---


ME, SECOND, THIRD = (Voter(number, f"directory {number}") for number in (1, 2, 3))


def registered(third: str = "its first process") -> ClusterState:
    """Returns a state with three coordinators on separate nodes."""
    state = ClusterState()
    for voter in (ME, SECOND, THIRD):
        number, incarnation = voter.coordinator_id, third if voter == THIRD else "a process"
        state.replay(CoordinatorRecord(number, voter.directory_id, incarnation, "host", number, f"node {number}"))
    return state


def single_voter(*learners: Voter, unresponsive: Voter | None = None) -> QuorumStatus:
    peers = [PeerStatus(learner, 9, UNRESPONSIVE_MS if learner == unresponsive else 0, False) for learner in learners]
    return QuorumStatus(ME, "leader", 2, ME, Membership((ME,), learners), 9, 9, peers)


def test_changes_are_proposed_once_per_interval() -> None:
    manager, state = VoterManager(), registered()
    assert manager.poll(single_voter(), state, 1_000) == (MembershipAction.ADD_LEARNER, SECOND)
    assert manager.next_check_ms == 1_000 + VOTER_CHECK_INTERVAL_MS
    assert manager.poll(single_voter(), state, manager.next_check_ms - 1) is None
    assert manager.poll(single_voter(SECOND), state, manager.next_check_ms) == (MembershipAction.ADD_LEARNER, THIRD)


def test_removed_learner_is_readmitted_after_restart() -> None:
    manager, state = VoterManager(), registered()
    assert manager.poll(single_voter(SECOND, THIRD, unresponsive=THIRD), state, 0) == (MembershipAction.REMOVE, THIRD)
    assert manager.poll(single_voter(SECOND), state, VOTER_CHECK_INTERVAL_MS) is None
    again = registered(third="its second process")
    assert manager.poll(single_voter(SECOND), again, 2 * VOTER_CHECK_INTERVAL_MS) == (
        MembershipAction.ADD_LEARNER,
        THIRD,
    )


def test_removed_learner_is_readmitted_after_delay() -> None:
    manager, state = VoterManager(), registered()
    assert manager.poll(single_voter(SECOND, THIRD, unresponsive=THIRD), state, 0) == (MembershipAction.REMOVE, THIRD)
    assert manager.poll(single_voter(SECOND), state, 60_000) == (MembershipAction.ADD_LEARNER, THIRD)
