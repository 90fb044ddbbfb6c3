"""A state machine makes exactly the transitions that its module's docstring lists."""

from __future__ import annotations

import re
from types import ModuleType
from typing import Any

import pytest

from rayqueue.client.consumer import membership
from rayqueue.common.protocol.groups import LEAVE_EPOCH
from rayqueue.errors import FencedInstance, UnknownMember
from rayqueue.server.raft import raft
from tests.client.unit.scripted_group import ScriptedClient
from tests.server.raft.simulation.simulation import Simulation as Quorum
from tests.support.seeds import seeded_random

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


@pytest.mark.slow
def test_raft_role_transitions(monkeypatch: pytest.MonkeyPatch) -> None:
    run = lambda: [Quorum(seed).run() for seed in range(20)]  # noqa: E731
    check(raft, record_transitions(raft.RaftNode, "role", role, run, monkeypatch))


def run_random_member(seed: int) -> None:
    """Sends random events to a member. The group simulation reaches some of its transitions too rarely."""
    random, client = seeded_random(seed), ScriptedClient()
    member = client.membership
    events = (
        lambda: member.subscribe(["t"]),
        lambda: client.scheduler.start(member.leave()),
        lambda: client.connection.close(),
        lambda: client.respond(LEAVE_EPOCH if member.state is membership.MemberState.LEAVING else 1, [0]),
        lambda: client.reject(random.choice((UnknownMember, FencedInstance))),
        lambda: member.acquire(member.to_acquire()),
        member.take_lost,
        lambda: client.advance(random.choice((0.5, 50))),
    )
    client.subscribe()
    for _ in range(100):
        random.choice(events)()
        client.run_due()
    client.scheduler.cancel_all()


def test_group_member_transitions(monkeypatch: pytest.MonkeyPatch) -> None:
    run = lambda: [run_random_member(seed) for seed in range(10)]  # noqa: E731
    made = record_transitions(membership.GroupMembership, "state", lambda state: state.name.lower(), run, monkeypatch)
    check(membership, made)
