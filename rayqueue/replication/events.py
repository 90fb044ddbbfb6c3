"""What a partition's replica is told (events) and what it wants done (effects).

The shell performs effects in order. `Append`s of one drain of the queue go to the log in one write; the shell then
tells `Written`, and only because of that event does an ack follow. The same for `Flush` and `Flushed`, and for
`Truncate` or `ResetLog` and `Truncated` or `CutFailed`.
"""

from __future__ import annotations

from typing import Any

import msgspec

from rayqueue.protocol.batch_header import BatchHeader
from rayqueue.protocol.replica import ProduceBatch
from rayqueue.replication.leader_epochs import LeaderEpochs
from rayqueue.replication.producer_state import ProducerStates

NO_LEADER = -1


class Assignment(msgspec.Struct, frozen=True):
    """What the metadata log says of a partition.

    Attributes:
        leader: broker id, or NO_LEADER.
        leader_epoch, partition_epoch: the first rises with every new leadership, the second with every change.
        isr: the committed in-sync replicas.
        incarnations: of the replica actors that host the replicas, by broker id, as they are registered.
        report: this replica has to report where its log ends: either nobody may lead before all logs have been
            compared, or its log could not be opened at first and the coordinator counts it as failed.
    """

    leader: int
    leader_epoch: int
    partition_epoch: int
    replicas: list[int]
    isr: list[int]
    incarnations: dict[int, str]
    report: bool = False


# --- events: the log -----------------------------------------------------------------------------------------------


class Written(msgspec.Struct, frozen=True, gc=False):
    """All appends so far are in the page cache."""


class Rolled(msgspec.Struct, frozen=True, gc=False):
    """The last write has closed a segment: what is closed should become durable soon, acks do not wait for it."""


class WriteFailed(msgspec.Struct, frozen=True, gc=False):
    """The appends since the last `Written` are not in the log: the shell has cut it back to `written_end`."""

    message: str


class Flushed(msgspec.Struct, frozen=True, gc=False):
    """Everything below `end` is on stable storage: the answer to `Flush`."""

    end: int


class LogFailed(msgspec.Struct, frozen=True, gc=False):
    """The log is offline for good: an fsync or a write failed, and what the disk holds is not known any more."""

    message: str


class Truncated(msgspec.Struct, frozen=True):
    """`Truncate` or `ResetLog` has been performed; this is the log now."""

    log_start: int
    log_end: int
    epochs: LeaderEpochs
    producers: ProducerStates


class CutFailed(msgspec.Struct, frozen=True, gc=False):
    """`Truncate` or `ResetLog` could not be performed, the disk is full: the log is as it was."""

    message: str


class StartMoved(msgspec.Struct, frozen=True, gc=False):
    """Retention, a user who deletes records, or `AdvanceStart` has moved the log's start."""

    log_start: int


class Tick(msgspec.Struct, frozen=True, gc=False):
    """A deadline may have passed."""


# --- events: from the metadata log ---------------------------------------------------------------------------------


class Assign(msgspec.Struct, frozen=True):
    """What the metadata log says now. The shell tells a process that it leads only if that was committed for this
    incarnation of the process, not for an earlier one."""

    assignment: Assignment


# --- events at the leader ------------------------------------------------------------------------------------------


class Produce(msgspec.Struct, gc=False):
    """A checked batch has come. ref: the shell's, handed back in `Append` and `Reply`. acks: 0, 1 or -1."""

    ref: Any
    acks: int
    batch: ProduceBatch


class FollowFrom(msgspec.Struct, frozen=True, gc=False):
    """A follower subscribes, or subscribes again. Its log ends at `offset`; `last_epoch` is the leader epoch of its
    last batch, even if that batch is deleted (-1: it knows of no batch). Answered by `Feed` or `RefuseFollow`.

    Attributes:
        stream: the number of the connection over which it came; later ones of that incarnation have higher numbers.
        ref: the shell's subscription, handed back in `Feed`, `RefuseFollow` and `StopFeeding`.
    """

    follower: int
    incarnation: str
    leader_epoch: int
    offset: int
    last_epoch: int
    stream: int = 0
    ref: Any = None


class FollowAcked(msgspec.Struct, frozen=True, gc=False):
    """A follower holds everything from `log_start` to `end`, as durably as the topic asks. leader_epoch: the one in
    `AckFollow`."""

    follower: int
    incarnation: str
    leader_epoch: int
    end: int
    log_start: int = 0


class FollowEnded(msgspec.Struct, frozen=True, gc=False):
    """A follower's subscription has ended: it asked for that, or its stream is gone."""

    follower: int
    ref: Any = None


class IsrRefused(msgspec.Struct, frozen=True, gc=False):
    """The coordinator has refused the proposal made under this partition epoch. If the outcome is unknown, the shell
    repeats the request instead of sending this event. An accepted proposal arrives as `Assign`."""

    partition_epoch: int
    error: str


# --- events at a follower: leader_epoch is the one of the `Follow` that is answered ---------------------------------


class Fed(msgspec.Struct, gc=False):
    """The leader's answer to the latest `Follow`: batches, or only news of its watermarks. refs: the shell's.
    damaged_below: the leader's own log lacks some of the records below this offset."""

    leader_epoch: int
    headers: list[BatchHeader]
    refs: list[Any]
    high_watermark: int
    log_start: int
    damaged_below: int = 0


class Diverged(msgspec.Struct, frozen=True, gc=False):
    """The follower's log diverges from the leader's. `epoch` is the newest epoch in the leader's log that is not above
    the follower's last one; it ends at `end`. producers: given if there is no such epoch: their states below `end`."""

    leader_epoch: int
    epoch: int
    end: int
    producers: ProducerStates | None = None


class OutOfRange(msgspec.Struct, frozen=True, gc=False):
    """The end of the follower's log lies outside the leader's log. producers: their states below `log_start`; None: the
    answer did not come from the leader's machine; the records that were being fed have been deleted."""

    leader_epoch: int
    log_start: int
    log_end: int
    producers: ProducerStates | None = None


class FeedRefused(msgspec.Struct, frozen=True, gc=False):
    """The leader does not feed this follower now: one of the two has not heard of something yet."""

    leader_epoch: int
    error: str


class FeedLost(msgspec.Struct, frozen=True, gc=False):
    """The stream from the leader broke, or there is none."""

    leader_epoch: int


LogEvent = Rolled | WriteFailed | Flushed | LogFailed | Truncated | CutFailed | StartMoved | Tick
LeaderEvent = Produce | FollowFrom | FollowAcked | FollowEnded | IsrRefused
FollowerEvent = Fed | Diverged | OutOfRange | FeedRefused | FeedLost
Event = Written | LogEvent | Assign | LeaderEvent | FollowerEvent

# --- effects: the log ----------------------------------------------------------------------------------------------


class Append(msgspec.Struct, gc=False):
    """Write this batch at the end of the log."""

    ref: Any
    header: BatchHeader


class Flush(msgspec.Struct, frozen=True, gc=False):
    """Make what is written durable, then tell `Flushed`. At most one is under way."""


class Truncate(msgspec.Struct, frozen=True, gc=False):
    """Cut the log back to `end`, then tell `Truncated` or `CutFailed`. If `end` is the log's start, the log is empty
    afterwards, but still knows the producers and the last leader epoch of the records deleted below."""

    end: int


class ResetLog(msgspec.Struct, frozen=True, gc=False):
    """Empty the log and let it begin anew at `start`, with nothing known of what was below; then tell `Truncated` or
    `CutFailed`."""

    start: int


class AdvanceStart(msgspec.Struct, frozen=True, gc=False):
    """Records below `start` are gone at the leader: delete them here."""

    start: int


class ForgetHole(msgspec.Struct, frozen=True, gc=False):
    """Nothing more is done about the log's hole (`LogFacts.hole`): the next process need not be told of it."""


# --- effects: to clients -------------------------------------------------------------------------------------------


class Reply(msgspec.Struct, gc=False):
    """Tell the producer. timestamp: the append time where the log's time counts, else -1."""

    ref: Any
    base_offset: int
    timestamp: int = -1
    error: str = ""
    message: str = ""


class HighWatermark(msgspec.Struct, frozen=True, gc=False):
    """Consumers may read below this offset. It may be lower than before when the log was cut (`LogFacts`)."""

    offset: int


# --- effects of a leader -------------------------------------------------------------------------------------------


class Feed(msgspec.Struct, frozen=True, gc=False):
    """Push the batches written from `offset` on to this follower, with the high watermark and the log start. Send a
    first message at once, even without batches, and another whenever one of the three has moved."""

    follower: int
    incarnation: str
    offset: int
    ref: Any = None


class RefuseFollow(msgspec.Struct, frozen=True, gc=False):
    """Answer a `FollowFrom`. error "": the logs diverge, (epoch, end, producers) is for `Diverged`. "OffsetOutOfRange":
    (start, producers) is for `OutOfRange`."""

    follower: int
    incarnation: str
    error: str
    epoch: int = -1
    end: int = -1
    producers: ProducerStates | None = None
    start: int = -1
    ref: Any = None


class StopFeeding(msgspec.Struct, frozen=True, gc=False):
    """Push nothing more on this subscription. Every `Feed` is followed by exactly one of these."""

    follower: int
    incarnation: str
    ref: Any = None


class ProposeIsr(msgspec.Struct, frozen=True, gc=False):
    """Ask the coordinator for this ISR: (broker id, incarnation) of each. At most one is asked for at a time.

    The coordinator accepts it only if both epochs are the partition's present ones and every incarnation is the
    registered one. It then raises the partition epoch, even if the ISR stays the same.
    """

    isr: list[tuple[int, str]]
    leader_epoch: int
    partition_epoch: int


class Resign(msgspec.Struct, frozen=True, gc=False):
    """This replica cannot write: the coordinator should take it out of the ISR, and choose another leader if it leads.

    Attributes:
        disk_full: its log is intact, and it continues to lead if no other in-sync replica is there. False: its log has
            failed, or lacks records (`lost`).
        lost: its log was opened, and lacks records that were acked.
        partition_epoch: the only one under which this counts; -1: any.
    """

    leader_epoch: int
    disk_full: bool = False
    lost: bool = False
    partition_epoch: int = -1


class ReportLogEnd(msgspec.Struct, frozen=True, gc=False):
    """Tell the coordinator that the log is open, where it ends, and of which epoch its last batch is."""

    leader_epoch: int
    last_epoch: int
    log_end: int


# --- effects of a follower -----------------------------------------------------------------------------------------


class Follow(msgspec.Struct, frozen=True, gc=False):
    """Subscribe at the leader. This replaces any earlier subscription: what still arrives from that is dropped."""

    leader: int
    leader_epoch: int
    offset: int
    last_epoch: int


class Unfollow(msgspec.Struct, frozen=True, gc=False):
    """End the subscription."""


class AckFollow(msgspec.Struct, frozen=True, gc=False):
    """Tell the leader (`FollowAcked`), and where the log starts now."""

    leader_epoch: int
    end: int


LogEffect = Append | Flush | Truncate | ResetLog | AdvanceStart | ForgetHole
LeaderEffect = Reply | Feed | RefuseFollow | StopFeeding | ProposeIsr
FollowerEffect = Follow | Unfollow | AckFollow | ReportLogEnd
Effect = LogEffect | HighWatermark | Resign | LeaderEffect | FollowerEffect
