"""How a quorum node sees the quorum."""

from __future__ import annotations

import msgspec

from rayqueue.coordination.quorum.messages import Membership, Voter


class PeerStatus(msgspec.Struct, frozen=True):
    """Another copy as the leader sees it.

    Attributes:
        match: known to be the same and durable up to this index. silent_ms: since it was last heard.
        caught_up: near enough to be made a voter.
    """

    voter: Voter
    match: int
    silent_ms: int
    caught_up: bool


class QuorumStatus(msgspec.Struct, frozen=True):
    """A node's view. peers: only of a leader."""

    me: Voter
    role: str
    epoch: int
    leader: Voter | None
    membership: Membership
    commit: int
    end: int
    peers: list[PeerStatus]

    def silent_voters(self, at_least_ms: int) -> list[str]:
        """Voters that a leader has not heard for so long, in words: with each of them fewer may go."""
        return [
            f"coordinator {peer.voter.coordinator_id} has not responded for {peer.silent_ms // 1000} s"
            for peer in self.peers
            if peer.silent_ms >= at_least_ms and peer.voter in self.membership.voters
        ]
