"""Members of a consumer group that a test polls from its own thread."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

from rayqueue import Consumer, Message, TopicPartition
from tests.support.env import TIMEOUT, Env, numbers


class Member:
    """A consumer that records what it receives.

    Attributes:
        messages: The records that it has consumed.
        events: Its rebalance callbacks, as pairs of "assign", "revoke" or "lost" and the partition numbers.
    """

    def __init__(self, env: Env, group: str, *topics: str, **settings: Any) -> None:
        self.messages: list[Message] = []
        self.events: list[tuple[str, list[int]]] = []
        # The long default session shows that a rebalance in a test does not depend on a session timeout.
        settings = {"heartbeat_interval_ms": 500, "session_timeout_ms": 120_000, **settings}
        self.consumer = env.consumer(group_id=group, **settings)
        if topics:
            self.subscribe(*topics)

    def subscribe(self, *topics: str) -> None:
        self.consumer.subscribe(list(topics), **{f"on_{e}": self._recorder(e) for e in ("assign", "revoke", "lost")})

    def _recorder(self, event: str) -> Callable[[Consumer, list[TopicPartition]], None]:
        return lambda _, partitions: self.events.append((event, [tp.partition for tp in partitions]))

    @property
    def partitions(self) -> list[int]:
        return [tp.partition for tp in self.consumer.assignment()]

    def poll(self) -> None:
        self.messages += self.consumer.consume(500, timeout=0.01)


def consumed(*members: Member) -> list[int]:
    """Returns the sorted numbers of all records that the members have consumed, including duplicates."""
    return sorted(number for member in members for number in numbers(member.messages))


def poll_until(members: Sequence[Member], condition: Callable[[], Any]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"Timed out polling {[member.consumer for member in members]}."
        for member in members:
            member.poll()


def poll_for(members: Sequence[Member], seconds: float) -> None:
    """Polls until a configured timeout has certainly expired."""
    deadline = time.monotonic() + seconds
    poll_until(members, lambda: time.monotonic() > deadline)


def wait_for_balance(*members: Member, partitions: int) -> None:
    """Polls until the members share the partitions evenly, and checks that each partition has one owner."""
    shares = sorted(partitions // len(members) + (i < partitions % len(members)) for i in range(len(members)))
    poll_until(members, lambda: sorted(len(member.partitions) for member in members) == shares)
    assert sorted(number for member in members for number in member.partitions) == list(range(partitions))


def fill_partitions(env: Env, topic: str, partitions: int, each: int, start: int = 0) -> None:
    """Writes consecutively numbered records, `each` of them to every partition."""
    for partition in range(partitions):
        env.fill(topic, each, partition, start=start + partition * each)
