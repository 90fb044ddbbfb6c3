"""One Raft node, for tests that play the roles of its disk and its peers."""

from __future__ import annotations

from random import Random
from typing import Any

from rayqueue.common.metadata.voter import Voter
from rayqueue.server.raft import messages
from rayqueue.server.raft.messages import (
    AppendRequest,
    AppendResponse,
    Entry,
    Membership,
    PersistentState,
    VoteRequest,
    VoteResponse,
    first_entries,
)
from rayqueue.server.raft.raft import RaftConfig, RaftNode

A, B, C, D = (Voter(one, "x") for one in (1, 2, 3, 4))


class SingleNode:
    """Node A, by default with the voters A, B and C. `effects` has the effects of the last event."""

    def __init__(
        self, voters: tuple[Voter, ...] = (A, B, C), state: PersistentState | None = None, **config: int
    ) -> None:
        self.now_ms = 1_000
        self.state = state or PersistentState(entries=first_entries(Membership(voters)))
        self.raft = RaftNode(A, self.state, RaftConfig(**config), Random(1), self.now_ms)
        self.effects: list[Any] = []

    def step(self, event: Any, durable: bool = True) -> list[Any]:
        """Handles an event. With `durable`, all writes complete immediately, and their effects are included."""
        self.effects = list(self.raft.step(event, self.now_ms))
        self.raft.validate()
        if durable:
            self.persist()
        return self.effects

    def persist(self) -> list[Any]:
        while self.raft.writes.completed < self.raft.writes.issued:
            self.effects += self.raft.step(messages.Persisted(self.raft.writes.issued), self.now_ms)
            self.raft.validate()
        return self.effects

    def wait(self, ms: int, durable: bool = True) -> list[Any]:
        self.now_ms += ms
        return self.step(messages.Tick(), durable)

    def elect(self, *by: Voter) -> SingleNode:
        """Makes the node the active leader of the next epoch, with the support of `by` (by default B)."""
        self.wait(1_000)
        for peer in by or (B,):
            self.step(VoteResponse(peer, A, self.raft.epoch + 1, True, pre=True))
        for peer in by or (B,):
            self.step(VoteResponse(peer, A, self.raft.epoch, True))
        for peer in by or (B,):
            self.ack(peer)
        assert self.raft.is_active
        return self

    def ack(self, peer: Voter, match: int | None = None, round_: int = 0) -> list[Any]:
        """Delivers an acknowledgement, by default of the whole log."""
        end = self.raft.log.end if match is None else match
        return self.step(AppendResponse(peer, A, self.raft.epoch, end, round_))

    def append(self, leader: Voter, epoch: int, prev: tuple[int, int], *entries: Entry, commit: int = 0) -> list[Any]:
        return self.step(AppendRequest(leader, A, epoch, *prev, entries, commit, 0))

    def request_vote(self, candidate: Voter, epoch: int, last: tuple[int, int], **kind: bool) -> list[Any]:
        return self.step(VoteRequest(candidate, A, epoch, *last, **kind))

    def sent[T](self, kind: type[T]) -> list[T]:
        """Returns the messages of a type among the last effects."""
        return [e.message for e in self.effects if isinstance(e, messages.Send) and isinstance(e.message, kind)]

    def emitted[T](self, kind: type[T]) -> list[T]:
        """Returns the last effects of a type."""
        return [e for e in self.effects if isinstance(e, kind)]
