"""A follower makes another connection while its leader still has the old one: only the newer one counts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from rayqueue.replication import events as ev
from tests.unit.actors.test_cutting import ME, OTHER, Rig, assignment
from tests.unit.storage.harness import FastFiles

EPOCH = 7


class Stream:
    """Notes what the follower would be sent. It is its own subscription, too."""

    def __init__(self, number: int) -> None:
        self.number, self.stream = number, self
        self.said: list[Any] = []

    def feed(self, subscription: object, offset: int) -> None:
        self.said.append(offset)

    def refuse(self, subscription: object, refusal: ev.RefuseFollow) -> None:
        self.said.append(refusal.error)

    def stop(self, subscription: object) -> None:
        self.said.append("stop")

    def on_news(self, subscription: object) -> None:
        """News of the partition."""


class Leader(Rig):
    """Leads the partition of ten batches."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, FastFiles())
        self.partition.assign(assignment(ME, EPOCH), {}, self.now_ms, 0)

    def asked(self, stream: Stream, offset: int = 30) -> None:
        self.partition.step(ev.FollowFrom(OTHER, "2a", EPOCH, offset, 0, stream.number, stream), self.now_ms, 0)

    def ended(self, stream: Stream) -> None:
        self.partition.step(ev.FollowEnded(OTHER, stream), self.now_ms, 0)


@pytest.fixture
def leader(tmp_path: Path) -> Leader:
    return Leader(tmp_path / "p")


def test_a_request_over_a_stream_that_has_been_replaced_is_read_late_and_refused(leader: Leader) -> None:
    """The follower listens there no more: fed over it, it would wait for ever."""
    old, new = Stream(1), Stream(2)
    leader.asked(new)
    leader.asked(old)
    assert (old.said, new.said) == (["NotLeaderOrFollower"], [30])
    leader.partition.assign(assignment(OTHER, EPOCH + 1), {}, leader.now_ms, 0)
    assert (old.said, new.said) == (["NotLeaderOrFollower"], [30, "stop"])


def test_the_end_of_a_stream_that_has_been_replaced_is_no_news(leader: Leader) -> None:
    old, new = Stream(1), Stream(2)
    leader.asked(old)
    leader.asked(new)
    leader.ended(old)
    assert (old.said, new.said) == ([30, "stop"], [30])
    leader.partition.assign(assignment(OTHER, EPOCH + 1), {}, leader.now_ms, 0)
    assert new.said == [30, "stop"], "it was fed until then"


def test_the_end_of_the_present_one_is(leader: Leader) -> None:
    stream = Stream(1)
    leader.asked(stream)
    leader.ended(stream)
    assert stream.said == [30, "stop"]
    leader.partition.assign(assignment(OTHER, EPOCH + 1), {}, leader.now_ms, 0)
    assert stream.said == [30, "stop"], "only once"
