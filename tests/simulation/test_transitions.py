"""A state machine makes exactly the transitions that its module's docstring lists."""

from __future__ import annotations

import re
from random import Random
from types import ModuleType
from typing import Any

import pytest

from rayqueue.client.groups.core import member
from rayqueue.client.producer.core import lanes
from rayqueue.errors import AuthenticationError, BrokerNotAvailable, FencedInstance, UnknownMember
from rayqueue.protocol.groups import LEAVE_EPOCH, GroupCoordinatorAddress
from rayqueue.raft import raft
from tests.simulation.quorum.simulation import Simulation as Quorum
from tests.unit.client.groups.member_rig import Rig, part
from tests.unit.client.producer.test_delivery_simulation import World as Delivery

Transitions = set[tuple[str, str]]


def role(value: Any) -> str:
    return "follower" if value.name == "learner" else str(value.name)  # A learner is a follower without a vote.


def record_transitions(
    kind: type, attribute: str, named: Any, run: Any, monkeypatch: pytest.MonkeyPatch
) -> Transitions:
    """Returns the changes of an attribute in all instances of a class during `run`."""
    made: Transitions = set()

    def record(self: Any, name: str, value: Any) -> None:
        if name == attribute and hasattr(self, name) and getattr(self, name) is not value:
            made.add((named(getattr(self, name)), named(value)))
        object.__setattr__(self, name, value)

    monkeypatch.setattr(kind, "__setattr__", record)
    run()
    return made


def check(module: ModuleType, made: Transitions) -> None:
    rows = re.findall(r"^    ([a-z-]+) +([a-z-]+)  ", module.__doc__ or "", re.MULTILINE)
    documented = {row for row in rows if row != ("from", "to")}
    from_any = {after for before, after in documented if before == "any"}
    assert {row for row in made if row[1] not in from_any} == {row for row in documented if row[0] != "any"}
    assert from_any <= {after for _, after in made}


def test_raft_role_transitions(monkeypatch: pytest.MonkeyPatch) -> None:
    run = lambda: [Quorum(seed).run() for seed in range(20)]  # noqa: E731
    check(raft, record_transitions(raft.RaftNode, "role", role, run, monkeypatch))


def test_producer_batch_transitions(monkeypatch: pytest.MonkeyPatch) -> None:
    def run() -> None:
        for seed in range(5):
            world = Delivery(seed)
            for _ in range(250):
                world.step()

    names = {lanes.WAITING: "waiting", lanes.IN_FLIGHT: "in-flight", lanes.DONE: "done"}
    check(lanes, record_transitions(lanes.Batch, "state", names.get, run, monkeypatch))


def run_random_member(seed: int) -> None:
    """Sends random events to a member. The group simulation reaches some of its transitions too rarely."""
    random, rig = Random(seed), Rig()
    machine = rig.machine
    address = GroupCoordinatorAddress(3, 1, "host", 9, "inc", rig.epoch)
    unavailable = BrokerNotAvailable("unavailable")
    events = (
        lambda: machine.subscribe(["a"]),
        lambda: machine.leave(rig.now),
        lambda: machine.on_found(random.choice((address, address, unavailable, AuthenticationError("token"))), rig.now),
        lambda: machine.on_opened(rig.now),
        lambda: machine.on_closed(unavailable, rig.now),
        lambda: rig.answer(LEAVE_EPOCH if machine.phase is member.Phase.LEAVING else 1, [part(0)]),
        lambda: rig.answer(0, error=random.choice((UnknownMember.code, FencedInstance.code)), message="refused"),
        lambda: machine.take([part(0)]),
        lambda: machine.take_lost(),
        lambda: rig.pass_ms(random.choice((500, 50_000))),
    )
    for _ in range(300):
        random.choice(events)()
        rig.plan()


def test_group_member_transitions(monkeypatch: pytest.MonkeyPatch) -> None:
    run = lambda: [run_random_member(seed) for seed in range(20)]  # noqa: E731
    check(member, record_transitions(member.MemberMachine, "phase", lambda phase: phase.name.lower(), run, monkeypatch))
