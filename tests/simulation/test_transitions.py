"""The transitions drawn at the top of a machine are those that it makes: all of them, and no others."""

from __future__ import annotations

import re
from random import Random
from types import ModuleType
from typing import Any

import pytest

from rayqueue.client.groups.core import member
from rayqueue.client.producer.core import lanes
from rayqueue.errors import AuthenticationError, BrokerNotAvailable
from rayqueue.protocol.groups import LEAVE_EPOCH, GroupCoordinatorAddress
from rayqueue.raft import raft
from rayqueue.replication import follower
from tests.simulation.partitions.simulation import Simulation as Partitions
from tests.simulation.quorum.simulation import Simulation as Quorum
from tests.unit.client.groups.member_rig import Rig, part
from tests.unit.client.producer.test_delivery_simulation import World as Delivery

Transitions = set[tuple[str, str]]


def role(value: Any) -> str:
    return "follower" if value.name == "learner" else str(value.name)  # one that never stands for election


def made_by(kind: type, attribute: str, named: Any, run: Any, monkeypatch: pytest.MonkeyPatch) -> Transitions:
    """What the attribute of such machines goes through while `run` runs."""
    made: Transitions = set()

    def note(self: Any, name: str, value: Any) -> None:
        if name == attribute and hasattr(self, name) and getattr(self, name) is not value:
            made.add((named(getattr(self, name)), named(value)))
        object.__setattr__(self, name, value)

    monkeypatch.setattr(kind, "__setattr__", note)
    run()
    return made


def check(module: ModuleType, made: Transitions) -> None:
    rows = re.findall(r"^    ([a-z-]+) +([a-z-]+)  ", module.__doc__ or "", re.MULTILINE)
    drawn = {row for row in rows if row != ("from", "to")}
    from_any = {after for before, after in drawn if before == "any"}
    assert {row for row in made if row[1] not in from_any} == {row for row in drawn if row[0] != "any"}
    assert from_any <= {after for _, after in made}


def test_raft_role_transitions(monkeypatch: pytest.MonkeyPatch) -> None:
    run = lambda: [Quorum(seed).run() for seed in range(20)]  # noqa: E731
    check(raft, made_by(raft.RaftNode, "role", role, run, monkeypatch))


@pytest.mark.slow
def test_the_states_of_a_follower(monkeypatch: pytest.MonkeyPatch) -> None:
    run = lambda: [Partitions(seed).run() for seed in range(60)]  # noqa: E731
    check(follower, made_by(follower.Follower, "state", lambda state: state.value, run, monkeypatch))


def test_the_states_of_a_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    def run() -> None:
        for seed in range(5):
            world = Delivery(seed)
            for _ in range(250):
                world.step()

    names = {lanes.WAITING: "waiting", lanes.IN_FLIGHT: "in-flight", lanes.DONE: "done"}
    check(lanes, made_by(lanes.Batch, "state", names.get, run, monkeypatch))


def live(seed: int) -> None:
    """A member to which anything happens at any time. In simulated groups some of it never does, or hardly ever."""
    random, rig = Random(seed), Rig()
    machine = rig.machine
    address = GroupCoordinatorAddress(3, 1, "host", 9, "inc", rig.epoch)
    gone = BrokerNotAvailable("gone")
    events = (
        lambda: machine.subscribe(["a"]),
        lambda: machine.leave(rig.now),
        lambda: machine.on_found(random.choice((address, address, gone, AuthenticationError("token"))), rig.now),
        lambda: machine.on_opened(rig.now),
        lambda: machine.on_closed(gone, rig.now),
        lambda: rig.answer(LEAVE_EPOCH if machine.phase is member.Phase.LEAVING else 1, [part(0)]),
        lambda: rig.answer(0, error=random.choice(("UnknownMember", "FencedInstance")), message="refused"),
        lambda: machine.take([part(0)]),
        lambda: machine.take_lost(),
        lambda: rig.pass_ms(random.choice((500, 50_000))),
    )
    for _ in range(300):
        random.choice(events)()
        rig.plan()


def test_the_phases_of_a_member(monkeypatch: pytest.MonkeyPatch) -> None:
    run = lambda: [live(seed) for seed in range(20)]  # noqa: E731
    check(member, made_by(member.MemberMachine, "phase", lambda phase: phase.name.lower(), run, monkeypatch))
