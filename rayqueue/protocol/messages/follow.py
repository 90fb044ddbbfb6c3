"""Follower to leader: replication, on an exchange of kind "follow"."""

from __future__ import annotations

import msgspec

ANYWHERE = 2**63 - 1  # FollowPart.damaged_below


class FollowHello(msgspec.Struct, array_like=True):
    """First message of a follower's process on a follow exchange: who it is.

    Attributes:
        number: of its streams to this leader, rising: what still comes on an older one is no news.
        reads_files: it is on the leader's host, and reads large batches from its file (`FollowPart.file`).
    """

    broker_id: int
    slot: int
    incarnation: str
    number: int = 0
    reads_files: bool = False


class FollowPartition(msgspec.Struct, array_like=True):
    """Asks to be fed.

    Attributes:
        subscription: chosen by the follower, never used again on the stream.
        leader_epoch: under which it follows.
        offset, last_epoch: where its log ends, and of which leader epoch its last batch is, also where that is
            deleted; -1: not known.
    """

    subscription: int
    topic_id: bytes
    partition: int
    leader_epoch: int
    offset: int
    last_epoch: int


class FollowAck(msgspec.Struct, array_like=True, gc=False):
    """The follower holds everything below `end`, as durably as the topic asks. watched: consumers wait there, so that
    it wants to hear of the high watermark at once; else with the next batch, or soon. log_start: what is below it the
    follower has deleted."""

    subscription: int
    leader_epoch: int
    end: int
    watched: bool = False
    log_start: int = 0


class FollowRequest(msgspec.Struct, array_like=True):
    """Changes a follow stream: what to begin and to end, what is held, and bytes of credit to add."""

    add: list[FollowPartition]
    remove: list[int]
    acks: list[FollowAck]
    credit: int


class FollowPart(msgspec.Struct, array_like=True):
    """News of one subscription.

    Attributes:
        entries: index entries of the batches in this part's row; empty: no row data.
        file: has no row: the batches stand in this file of the leader's, where their entries say.
        log_end: of the leader.
        error: the subscription has ended with this error; "OffsetOutOfRange" with log_start and log_end.
        epoch, end: when epoch is not -1 the subscription has ended, because the logs diverge: of the epochs up to the
            follower's last the leader's latest is `epoch`, and ends at `end`.
        producers: when the follower's log has to begin anew: what the leader knows of them below where that is
            (`replication.producer_state`); empty: not told.
        damaged_below: the leader's log may lack records below this offset; anywhere, if it does not say.
    """

    subscription: int
    leader_epoch: int
    high_watermark: int
    log_start: int
    log_end: int
    entries: bytes = b""
    error: str = ""
    epoch: int = -1
    end: int = -1
    producers: bytes = b""
    file: str = ""
    damaged_below: int = ANYWHERE


class FollowResponse(msgspec.Struct, array_like=True):
    """Parts; row i beside it is the data of part i. Parts without a row come last."""

    parts: list[FollowPart]
