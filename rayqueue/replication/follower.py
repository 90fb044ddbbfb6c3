"""A follower of a partition: finds where its log and the leader's part, cuts its own there, and appends what it is fed.

    from     to       because
    idle     asked    there is a leader
    waiting  asked    the time is over
    asked    fed      the leader's log goes on where this one ends
    asked    cutting  Diverged, OutOfRange; this log has a hole that the leader can fill
    fed      cutting  the first batch for an emptied log begins before that log's start
    cutting  asked    Truncated
    cutting  fed      Truncated, and that batch fits now
    any      waiting  refused, lost, CutFailed, a write failed, what came does not continue the log
    any      idle     the leadership is over, or nobody leads

`Follow` says where the log ends and of which epoch its last batch is. The leader answers with batches, or with the
offset where the logs diverge; then the follower truncates its log and asks again, until its log is a prefix of the
leader's (KIP-101, KIP-279, asked for as in KIP-595). The follower never truncates to its high watermark: records above
it may be committed, too.

The follower acks what it holds durably, and only in state FED: only then has the leader compared the two logs.
"""

from __future__ import annotations

from enum import Enum

from rayqueue.protocol.batch_header import BatchHeader
from rayqueue.replication import events as ev
from rayqueue.replication.flushing import Flushing
from rayqueue.replication.leader_epochs import NO_EPOCH
from rayqueue.replication.limits import Limits
from rayqueue.replication.log_facts import LogFacts
from rayqueue.replication.producer_state import ProducerStates

NOTHING = -1
DISK_FULL = "what comes cannot be written, the disk is full"
OUTSIDE = "says that this log diverges where it has nothing"
SILENT_MS = 2_000  # a leader that has just been elected, or is being replaced, refuses a few times


class State(Enum):
    """Where the follower stands with its leader; see the module."""

    IDLE = "idle"
    WAITING = "waiting"
    ASKED = "asked"
    FED = "fed"
    CUTTING = "cutting"


class Follower:
    """One partition's follower, under one leader epoch.

    Args:
        leader, leader_epoch: whom it follows; NO_LEADER: nobody.
        log, flushing: the replica's.

    Attributes:
        trouble: why it is not fed, if that has been so for a while; else "".
    """

    def __init__(self, leader: int, leader_epoch: int, log: LogFacts, flushing: Flushing, limits: Limits) -> None:
        self.leader = leader
        self.leader_epoch = leader_epoch
        self.state = State.IDLE
        self.trouble = ""
        self._log = log
        self._flushing = flushing
        self._limits = limits
        self._deadline_ms = 0  # in WAITING
        self._acked = NOTHING  # since `Follow`
        self._leader_high_watermark = NOTHING  # as last fed
        self._leader_log_start = NOTHING
        self._held_back: ev.Fed | None = None  # in CUTTING: what is to be appended to the emptied log
        self._given: ProducerStates | None = None  # in CUTTING: what is known of producers below the emptied log
        self._missed = False  # in CUTTING: more came on that stream after `_held_back`, and was dropped
        self._failing_ms = NOTHING  # since when it has failed to append

    def start(self) -> list[ev.Effect]:
        """What to do on becoming a follower."""
        return [] if self.leader == ev.NO_LEADER else self._follow()

    def _follow(self) -> list[ev.Effect]:
        log = self._log
        assert log.settled
        self.state = State.ASKED
        self._acked = self._leader_high_watermark = self._leader_log_start = NOTHING
        return [ev.Follow(self.leader, self.leader_epoch, log.log_end, log.last_epoch)]

    def _wait(self, now_ms: int, why: str, backoff_ms: int | None = None) -> list[ev.Effect]:
        # Fed meanwhile, with nothing new: what has failed before is over.
        is_over = self.state is State.FED and now_ms - self._deadline_ms >= SILENT_MS
        if self._failing_ms == NOTHING or is_over:
            self._failing_ms = now_ms
        self.state = State.WAITING
        self.trouble = why if now_ms - self._failing_ms >= SILENT_MS else ""
        self._deadline_ms = now_ms + (self._limits.backoff_ms if backoff_ms is None else backoff_ms)
        return []

    def _fault(self, now_ms: int, what: str) -> list[ev.Effect]:
        """What comes over the wire may be wrong: begin anew."""
        return [*self._wait(now_ms, f"the leader, broker {self.leader}, {what}"), ev.Unfollow()]

    def next_deadline_ms(self) -> int | None:
        """When to ask again; not while a write is under way."""
        return self._deadline_ms if self.state is State.WAITING and self._log.settled else None

    def tick(self, now_ms: int) -> list[ev.Effect]:
        """A deadline may have passed."""
        deadline_ms = self.next_deadline_ms()
        return self._follow() if deadline_ms is not None and now_ms >= deadline_ms else []

    # --- what the leader says --------------------------------------------------------------------------------------

    def step(self, event: ev.FollowerEvent, now_ms: int, wall_ms: int) -> list[ev.Effect]:
        """Takes what came from the leader's stream."""
        if not self._of_my_epoch(event.leader_epoch) or self.state not in (State.ASKED, State.FED):
            self._missed = self.state is State.CUTTING
            return []
        match event:
            case ev.Fed():
                return self._fed(event, now_ms, wall_ms)
            case ev.Diverged(epoch=epoch, end=end):
                self._given = event.producers if epoch == NO_EPOCH else None
                return self._diverged(epoch, end, now_ms)
            case ev.OutOfRange(log_start=start, log_end=end):
                self._given = event.producers
                return self._out_of_range(start, end, now_ms)
            case ev.FeedRefused(error=error):
                return self._wait(now_ms, f"broker {self.leader} leads, and does not feed this replica: {error}")
            case ev.FeedLost():
                return self._wait(now_ms, f"broker {self.leader} leads, and is not reached")

    def _of_my_epoch(self, leader_epoch: int) -> bool:
        """An earlier leader may still send, if it does not know yet that it was replaced: that does not count."""
        return leader_epoch == self.leader_epoch

    def _fed(self, event: ev.Fed, now_ms: int, wall_ms: int) -> list[ev.Effect]:
        log = self._log
        effects: list[ev.Effect] = []
        if log.hole is not None:
            cut = self._cut_to_fill(log.hole, event)
            if cut is not None:
                self.state, self._given = State.CUTTING, None
                return [ev.Unfollow(), cut]
            effects = log.forget_hole()
        self.state = State.FED
        for header, ref in zip(event.headers, event.refs, strict=True):
            if not self._continues(header):
                if self._begins_before(header):
                    return effects + self._begin_at(header.base_offset, event)
                return [*effects, *self._fault(now_ms, "sends what does not continue this log")]
            log.append(header, wall_ms)
            effects.append(ev.Append(ref, header))
            self._failing_ms = NOTHING
        self.trouble = ""
        self._leader_high_watermark = max(self._leader_high_watermark, event.high_watermark)
        self._leader_log_start = max(self._leader_log_start, event.log_start)
        return effects + self.advance()

    def _cut_to_fill(self, hole: tuple[int, int], leader: ev.Fed) -> ev.Truncate | ev.ResetLog | None:
        """How to give up all from the hole on, to copy it again. Asked only once a leader feeds this log: until then
        the records after the hole may be the only ones left."""
        start, end = hole
        if max(start, leader.log_start) >= min(end, self._log.log_end):
            return None  # it has been cut off, or the leader has deleted those records
        kept = start if start > self._log.log_start else 0
        if leader.damaged_below > max(kept, leader.log_start):
            return None  # the leader lacks some of what would be given up
        return ev.Truncate(kept) if kept else ev.ResetLog(0)

    def _continues(self, header: BatchHeader) -> bool:
        fits = header.base_offset == self._log.log_end <= header.last_offset + 1
        return fits and self._log.epochs.last <= header.leader_epoch <= self.leader_epoch

    def _begins_before(self, header: BatchHeader) -> bool:
        """Whether this log is empty and starts inside this batch. The leader's log may start inside a batch (records
        were deleted up to there); a follower that emptied its log to begin there has to begin with the whole batch."""
        log = self._log
        return log.log_start == log.log_end and header.base_offset < log.log_end <= header.last_offset

    def _begin_at(self, start: int, event: ev.Fed) -> list[ev.Effect]:
        self.state = State.CUTTING
        self._held_back, self._missed, self._given = event, False, self._log.producers
        return [ev.ResetLog(start)]

    def _diverged(self, epoch: int, end: int, now_ms: int) -> list[ev.Effect]:
        """Truncates this log to the offset where `epoch` ends, in the leader's log or in this one, whichever is lower.
        If this log has no batch of that epoch, it is truncated to the end of its own newest earlier epoch, and the
        follower then asks again with that epoch: the leader's `end` may lie inside a batch of this log (KIP-279).

        A leader that has none of these epochs has deleted everything below `end`. This log is then emptied and begins
        at `end`, not lower: if this replica leads later, it must not assign the offsets below again.

        Everything below this log's own start was committed. If the logs diverge below that start, the leader came from
        an unclean election: its records there are not those that were deleted here, and some of them may be acked. So
        this log, which is in no ISR by then, is emptied and begins at 0, to copy all that the leader has.
        """
        log = self._log
        if self.state is State.FED or not log.settled:
            return self._fault(now_ms, "has fed this log, and says that it diverges")
        mine, my_end = log.epochs.end_of(epoch, log.log_end)
        if epoch == NO_EPOCH:
            if not 0 <= end <= log.log_end or log.last_epoch == NO_EPOCH:
                return self._fault(now_ms, OUTSIDE)
            self.state = State.CUTTING
            return [ev.ResetLog(end)]
        end = min(end, my_end) if mine == epoch else my_end
        if not 0 <= end < log.log_end:
            return self._fault(now_ms, OUTSIDE)
        self.state = State.CUTTING
        return [ev.Truncate(end) if end >= log.log_start else ev.ResetLog(0)]

    def _out_of_range(self, log_start: int, log_end: int, now_ms: int) -> list[ev.Effect]:
        """Empties this log and begins at the leader's start, if this log ends below that start, or is empty and begins
        beyond the leader's end. Only an answer from the leader's machine counts: it brings the producers' states of the
        deleted records, by which a retry is recognised."""
        log = self._log
        before, beyond = log.log_end < log_start, log.log_end > log_end and log.last_epoch == NO_EPOCH
        if not (before or beyond) or not log.settled or self._given is None:
            return self._wait(now_ms, f"broker {self.leader} leads, and its log has changed meanwhile")
        self.state = State.CUTTING
        return [ev.ResetLog(log_start)]

    def truncated(self, now_ms: int, wall_ms: int) -> list[ev.Effect]:
        """The log is cut: ask again."""
        held_back, self._held_back = self._held_back, None
        if self.state is not State.CUTTING:
            return []
        if self._given is not None:
            self._log.producers = self._given
        if held_back is None:
            return self._follow()
        effects = self._fed(held_back, now_ms, wall_ms)
        if self._missed and self._held_back is None:
            effects += [*self._wait(now_ms, "more came while the log was cut"), ev.Unfollow()]
        return effects

    def cut_failed(self, now_ms: int) -> list[ev.Effect]:
        """The log could not be cut: the follower asks again later, and the leader compares the logs again."""
        self._held_back = None
        if self.state is not State.CUTTING:
            return []
        return [*self._wait(now_ms, "the log cannot be cut, the disk is full"), ev.Unfollow()]

    # --- what holds ------------------------------------------------------------------------------------------------

    def advance(self) -> list[ev.Effect]:
        """Acks what holds now, and takes over the leader's watermarks as far as this log goes."""
        if self.state is not State.FED:
            return []
        log, durable = self._log, self._flushing.durable_end
        effects: list[ev.Effect] = []
        if durable > self._acked:
            self._acked = durable
            effects.append(ev.AckFollow(self.leader_epoch, durable))
        committed = min(self._leader_high_watermark, durable)
        if committed > log.high_watermark:
            log.high_watermark = committed
            effects.append(ev.HighWatermark(committed))
        start = min(self._leader_log_start, log.high_watermark)
        if start > log.log_start:
            log.log_start = start
            effects.append(ev.AdvanceStart(start))
        return effects

    def start_moved(self) -> list[ev.Effect]:
        """Records were deleted here: tells the leader, which may be waiting for that."""
        return [ev.AckFollow(self.leader_epoch, self._acked)] if self.state is State.FED else []

    # --- failures, the end -----------------------------------------------------------------------------------------

    def write_failed(self, now_ms: int, backoff_ms: int) -> list[ev.Effect]:
        """Nothing was appended, so the next batches on the stream would leave a gap. The follower ends the
        subscription, and asks again after `backoff_ms`."""
        if self.leader == ev.NO_LEADER:
            return []
        return self.end() + self._wait(now_ms, DISK_FULL, backoff_ms)

    def end(self) -> list[ev.Effect]:
        """It follows no more."""
        subscribed = self.state is not State.IDLE  # in WAITING too: a refusal does not end the shell's subscription
        self.state = State.IDLE
        return [ev.Unfollow()] if subscribed else []

    def validate(self) -> None:
        """Every invariant."""
        assert (self.state is State.IDLE) or self.leader != ev.NO_LEADER
        assert self._acked <= self._flushing.durable_end
        assert self._held_back is None or self.state is State.CUTTING
