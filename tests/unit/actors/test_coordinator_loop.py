"""A coordinator's loop, turn by turn, with a quorum of one on a real disk."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rayqueue.actors.coordination.attendance import Attendance
from rayqueue.actors.coordination.loop import CoordinatorLoop, LogCopy
from rayqueue.actors.coordination.open_calls import OpenCalls
from rayqueue.actors.coordination.quorum_links import QuorumLinks
from rayqueue.actors.coordination.watch_hub import WatchHub
from rayqueue.config.broker import BrokerConfig
from rayqueue.coordination.brokers import SessionTimeouts
from rayqueue.coordination.controller import Call, FormatCluster
from rayqueue.errors import BrokerNotAvailable, RequestTimeout
from rayqueue.protocol.controller import MetadataRequest, RegisterBroker, RegisterCoordinator, RegisterReplicaActor
from rayqueue.raft import messages as qe
from rayqueue.raft.messages import AppendRequest, Membership, Voter, first_entries
from rayqueue.raft.raft import RaftConfig
from rayqueue.raft.storage import RaftStorage
from rayqueue.storage.files import OsFiles

ME, OTHER = Voter(0, "x"), Voter(1, "x")


class Turns:
    """Runs a loop by hand."""

    def __init__(self, directory: Path, bounds: RaftConfig) -> None:
        self.calls = OpenCalls()
        self.hub = WatchHub(lambda news: None)
        store = RaftStorage(OsFiles(), directory, first_entries(Membership((ME,))))
        links = QuorumLinks(ME, "c1", None, lambda voter: None, lambda event: None)
        self.loop = CoordinatorLoop(
            BrokerConfig.parse(None),
            lambda: ("127.0.0.1", 1),
            self.hub,
            Attendance(),
            lambda: LogCopy(ME, store, links, bounds),
            self.calls,
            lambda state: None,
            lambda standing: None,
        )
        self._now_ms = 0

    def turn(self, *events: Call | AppendRequest) -> None:
        """All of them come at once."""
        self._now_ms += 1
        self.loop.handle(events, self._now_ms, 0)

    def wait(self, ms: int) -> None:
        """Time passes, and nothing comes."""
        self._now_ms += ms
        self.turn()

    def refused(self, call: Call) -> bool:
        """Whether a call was answered with the request to try again; one that has no answer fails the test."""
        try:
            self.calls.wait(call, timeout_s=0)
        except BrokerNotAvailable:
            return True
        return False

    def answered(self, call: Call) -> bool:
        try:
            self.calls.wait(call, timeout_s=0)
        except RequestTimeout:
            return False
        return True

    def close(self) -> None:
        self.loop.close(BrokerNotAvailable("the test is over"))
        self.hub.close()


@pytest.fixture
def turns(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Turns]:
    """A loop that is active, and holds a cluster."""
    made = Turns(tmp_path, RaftConfig(**getattr(request, "param", {})))
    made.turn()
    made.turn(made.calls.begin(FormatCluster("c1")))
    yield made
    made.close()


def registration(coordinator_id: int) -> RegisterCoordinator:
    """A command that changes something."""
    return RegisterCoordinator(coordinator_id, "x", f"process {coordinator_id}", "host", 1, f"node {coordinator_id}")


@pytest.mark.parametrize("turns", [{"uncommitted_bytes_max": 2_000}, {"uncommitted_entries_max": 20}], indirect=True)
def test_what_the_quorum_has_no_room_for_is_refused_before_it_is_taken(turns: Turns) -> None:
    for _ in range(2):  # what was committed makes room again
        calls = [turns.calls.begin(registration(i)) for i in range(100)]
        turns.turn(*calls)
        refused = [turns.refused(call) for call in calls]
        taken = refused.index(True)
        assert taken > 0 and all(refused[taken:])
        assert turns.loop.machine is not None and len(turns.loop.image.state.coordinators) == taken


def test_why_it_steps_down_is_logged_and_told_to_who_waits(turns: Turns, caplog: pytest.LogCaptureFixture) -> None:
    call = turns.calls.begin(registration(0))
    turns.turn(call, AppendRequest(OTHER, ME, 9, 9, 9, (), 0, 0))
    with pytest.raises(BrokerNotAvailable):
        turns.calls.wait(call, timeout_s=0)
    assert caplog.text


@pytest.mark.parametrize("turns", [{"uncommitted_entries_max": 4}], indirect=True)
def test_what_it_had_proposed_when_it_stepped_down_takes_no_room_when_it_is_active_again(turns: Turns) -> None:
    for epoch in (9, 19, 29):
        turns.turn(turns.calls.begin(registration(epoch)), AppendRequest(OTHER, ME, epoch, 9, 9, (), 0, 0))
        assert turns.loop.machine is None
        for _ in range(100):
            turns.wait(100)
        assert turns.loop.machine is not None, "it is the only voter"
    call = turns.calls.begin(registration(5))
    turns.turn(call)
    assert not turns.refused(call)


@pytest.mark.parametrize("turns", [{"entry_bytes_max": 100}], indirect=True)
def test_it_does_not_go_on_with_records_that_the_quorum_has_refused(turns: Turns) -> None:
    with pytest.raises(RuntimeError):
        turns.turn(turns.calls.begin(RegisterCoordinator(0, "x", "process", "long" * 100, 1, "node")))


@pytest.fixture
def unconfirmed(turns: Turns, monkeypatch: pytest.MonkeyPatch) -> Turns:
    """No majority confirms any more that this coordinator is the active one: another may be, and know better."""
    node = turns.loop.node
    assert node is not None
    step = node.raft.step
    monkeypatch.setattr(node.raft, "step", lambda event, now: [] if isinstance(event, qe.Read) else step(event, now))
    return turns


UNKNOWN = RegisterReplicaActor(7, 0, "process", "host", 1, 1)  # of no broker, and refused


@pytest.mark.parametrize("request_", [registration(0), MetadataRequest(None), UNKNOWN])
def test_what_changes_nothing_is_not_answered_unconfirmed_though_a_process_expires_in_the_same_step(
    unconfirmed: Turns, request_: object
) -> None:
    calls = unconfirmed.calls
    unconfirmed.turn(calls.begin(registration(0)))
    unconfirmed.turn(calls.begin(RegisterBroker(0, "x", "process", "host", 1, "node", 1)))
    again = calls.begin(request_)
    unconfirmed.wait(SessionTimeouts.broker_ms - 2)
    assert not unconfirmed.loop.image.state.fenced_brokers
    unconfirmed.turn(again)
    assert unconfirmed.loop.image.state.fenced_brokers, "the broker has expired"
    assert not unconfirmed.answered(again)


def test_what_changes_nothing_is_not_answered_unconfirmed_though_it_waited_for_the_change_of_another(
    unconfirmed: Turns,
) -> None:
    """Answers to the other one may have been sent long before this call came, and say nothing of that time."""
    change, again = (unconfirmed.calls.begin(registration(0)) for _ in range(2))
    unconfirmed.turn(change, again)
    assert unconfirmed.answered(change), "its commit confirms it"
    assert not unconfirmed.answered(again)
