"""Why a member has nothing to read, in words."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from rayqueue.client.groups.watch import WaitingWatch, why_nothing
from rayqueue.protocol.groups import AssignedTopic, DescribeGroupResponse, MemberDescription
from tests.unit.client.groups.member_rig import Rig, part


def member(
    name: str,
    holds: list[int] | None = None,
    revoking: list[int] | None = None,
    target: list[int] | None = None,
    behind_ms: int = 0,
) -> MemberDescription:
    def topics(partitions: list[int] | None) -> list[AssignedTopic]:
        return [AssignedTopic(b"t" * 16, "t", partitions)] if partitions else []

    shares = topics(holds), topics(revoking), topics(target)
    return MemberDescription(name, "", f"host-{name}", f"client-{name}", 4, ["t"], *shares, 10, behind_ms, 45_000)


def why(*members: MemberDescription) -> str:
    return why_nothing(DescribeGroupResponse("g", "Reconciling", 4, "uniform", 0, 0, list(members), []), "me")


def test_who_holds_what_it_waits_for_and_since_when() -> None:
    text = why(
        member("me", target=[1, 2]), member("x", [0], [1], [0], behind_ms=12_000), member("y", [2, 3], target=[3])
    )
    assert all(name in text for name in ("t-1", "client-x", "host-x", "12", "t-2"))


class Waiting:
    """A member that holds a partition, has come to its end, and is to have another, which somebody does not give up.

    Attributes:
        asked: how often its coordinator was.
    """

    def __init__(self, *held: int) -> None:
        self.asked = 0
        machine = Rig().joined(*map(part, held)).machine
        self.watch = WaitingWatch(self, lambda: None)  # type: ignore[arg-type]
        self.watch.session = SimpleNamespace(machine=machine, lock=nullcontext(), ring=lambda: None)  # type: ignore[assignment]

    def call(self, *_: object) -> DescribeGroupResponse:
        self.asked += 1
        mine, other = member("m", [0], target=[0, 1]), member("x", revoking=[1])
        return DescribeGroupResponse("g", "Reconciling", 4, "uniform", 0, 0, [mine, other], [])

    def close(self) -> None:
        """The connection."""


@pytest.mark.parametrize("held", [(), (0,)])
def test_who_waits_for_more_to_come_to_its_end_says_why_and_asks_now_and_then(held: tuple[int, ...]) -> None:
    waiting = Waiting(*held)
    for now_ms in range(0, 10_000, 10):
        assert not waiting.watch.settled()  # it looks again whenever it is woken, as each answer does
        waiting.watch(now_ms)
    assert "t-1" in waiting.watch.text
    assert 10 < waiting.asked < 60
