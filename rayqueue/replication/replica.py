"""One partition's replica on one broker: which role it plays, from what the metadata log says.

::

    (no role) --Assign--> leader <--Assign, a higher leader epoch--> follower
        ^                   |                                          |
        `---- LogFailed, closed: for good -----------------------------'

A role lasts for one leader epoch. The next epoch makes a new role, even if the leader is the same broker; only the log
(`LogFacts`), its flushes (`Flushing`) and its high watermark continue. A higher partition epoch under the same leader
epoch may change the ISR and the replicas, but not the role.

Where Kafka is the model: KIP-101 and KIP-279 (divergence by leader epoch), KIP-497 (ISR by compare-and-set on the
partition epoch), KIP-903 (each member by its incarnation), KIP-966 (a high watermark that stands below
min.insync.replicas), KIP-207 (what a new leader may tell). Where we differ, and why: a follower says what it holds
(`FollowAcked`) instead of implying it by where it fetches, so that it can be fed ahead of its fsync; and an addition to
the ISR that was refused still counts until the partition epoch has moved (`in_sync`).
"""

from __future__ import annotations

from rayqueue.backoff import earlier
from rayqueue.config.topic import TopicConfig
from rayqueue.replication import events as ev
from rayqueue.replication.flushing import Flushing
from rayqueue.replication.follower import DISK_FULL, Follower, State
from rayqueue.replication.leader import Leader
from rayqueue.replication.limits import Limits
from rayqueue.replication.log_facts import LogFacts
from rayqueue.replication.producer_state import ProducerStates


class Replica:
    """A replica's machine. Deterministic: no clock, no I/O, no threads.

    Args:
        broker_id: its own.
        facts: the log, as it was opened.
        config: the topic's settings.

    Attributes:
        leader_epoch: the newest known, -1 before the first `Assign`.
        offline: why nothing can be read or written any more, "" while it can.
    """

    def __init__(self, broker_id: int, facts: LogFacts, config: TopicConfig, limits: Limits | None = None) -> None:
        self.broker_id = broker_id
        self.leader_epoch = -1
        self.offline = ""
        self.role: Leader | Follower | None = None
        self._partition_epoch = -1
        self._isr: list[int] = []
        self._next: ev.Assignment | None = None  # came while the log was being written or cut, and waits for that
        self._log = facts
        self._config = config
        self._limits = limits or Limits()
        self._flushing = Flushing(facts, config)
        self._resigned_epoch = -1  # under which it asked for another leader, because its disk is full
        self._resign_again_ms: int | None = None  # not before
        self._failed_writes = 0  # in a row

    # --- what the shell reads --------------------------------------------------------------------------------------

    @property
    def leading(self) -> bool:
        return isinstance(self.role, Leader)

    @property
    def high_watermark(self) -> int:
        """Below it all is committed, as far as is known here."""
        return self._log.high_watermark

    @property
    def log_start(self) -> int:
        """The first offset that can be read; the shell may not have come to deleting what is below it."""
        return self._log.log_start

    @property
    def log_end(self) -> int:
        """The next offset to give."""
        return self._log.log_end

    @property
    def written_end(self) -> int:
        """Below it all is in the page cache, and may be fed to followers."""
        return self._log.written_end

    @property
    def follows_in_sync(self) -> bool:
        """Whether it follows, and is in sync as far as it has heard: then it may tell consumers what is committed."""
        return isinstance(self.role, Follower) and self.broker_id in self._isr

    @property
    def committed_in_epoch(self) -> bool:
        """Whether a leader may tell where its log ends (KIP-207)."""
        return isinstance(self.role, Leader) and self.role.committed_in_epoch

    @property
    def producers(self) -> ProducerStates:
        return self._log.producers

    @property
    def trouble(self) -> str:
        """Why this replica cannot hold the records that it should; "" while it does, or is catching up."""
        if self._failed_writes and not self.offline:
            return DISK_FULL
        role = self.role  # asked by other threads, too
        return self.offline or (role.trouble if isinstance(role, Follower) else "")

    def next_deadline_ms(self) -> int | None:
        """When `Tick` is wanted."""
        return earlier(self._flushing.deadline_ms, self.role.next_deadline_ms() if self.role else None)

    # --- what the shell does besides events ------------------------------------------------------------------------

    def configure(self, config: TopicConfig) -> None:
        """New settings; they count from the next event on (`Tick`, where none is due)."""
        self._config = config
        self._flushing.configure(config)
        if isinstance(self.role, Leader):
            self.role.configure(config)

    def close(self, error: str, message: str) -> list[ev.Effect]:
        """It plays no role any more."""
        self._next = None
        return self._end_role(error, message)

    def _end_role(self, error: str, message: str) -> list[ev.Effect]:
        role, self.role = self.role, None
        if isinstance(role, Leader):
            return role.end(error, message)
        return role.end() if role is not None else []

    # --- the transitions -------------------------------------------------------------------------------------------

    def step(self, event: ev.Event, now_ms: int, wall_ms: int) -> list[ev.Effect]:
        """Takes an event and says what to do, in this order."""
        role = self.role
        match event:
            case ev.Produce():
                return role.produce(event, wall_ms) if isinstance(role, Leader) else [self._refuse_produce(event)]
            case ev.Written():
                return self._written(now_ms)
            case ev.FollowAcked():
                return role.follow_acked(event, now_ms) if isinstance(role, Leader) else []
            case ev.Fed() | ev.Diverged() | ev.OutOfRange() | ev.FeedRefused() | ev.FeedLost():
                return role.step(event, now_ms, wall_ms) if isinstance(role, Follower) else []
            case ev.FollowFrom():
                return role.follow_from(event) if isinstance(role, Leader) else [self._refuse_follow(event)]
            case ev.FollowEnded():
                return role.follow_ended(event) if isinstance(role, Leader) else []
            case ev.IsrRefused():
                return role.refused(event, now_ms) if isinstance(role, Leader) else []
            case ev.Assign(assignment=assignment):
                return self._assign(assignment, now_ms)
            case _:
                return self._step_log(event, now_ms, wall_ms) + self._assign_next(now_ms)

    def _written(self, now_ms: int) -> list[ev.Effect]:
        log, role = self._log, self.role
        old_end, log.written_end = log.written_end, log.log_end
        self._failed_writes = 0
        effects = self._flushing.written(now_ms)
        effects += role.written(old_end, now_ms) if isinstance(role, Leader) else self._advance()
        return effects + self._assign_next(now_ms)

    def _step_log(self, event: ev.LogEvent, now_ms: int, wall_ms: int) -> list[ev.Effect]:
        log, flushing, role = self._log, self._flushing, self.role
        match event:
            case ev.Flushed(end=end):
                return flushing.flushed(end) + self._advance()
            case ev.Rolled():
                return flushing.flush()
            case ev.Tick():
                return flushing.tick(now_ms) + (role.tick(now_ms) if role else [])
            case ev.WriteFailed(message=message):
                return self._write_failed(message, now_ms)
            case ev.LogFailed(message=message):
                return self._go_offline(message)
            case ev.StartMoved(log_start=start):
                log.log_start = max(log.log_start, min(start, log.high_watermark))
                return role.start_moved() if isinstance(role, Follower) else []
            case ev.Truncated():
                return self._truncated(event, now_ms, wall_ms)
            case ev.CutFailed():
                return role.cut_failed(now_ms) if isinstance(role, Follower) else []

    def _truncated(self, event: ev.Truncated, now_ms: int, wall_ms: int) -> list[ev.Effect]:
        log = self._log
        old_mark = log.high_watermark
        log.cut(event.log_start, event.log_end, event.epochs, event.producers)
        self._flushing.truncated()
        effects: list[ev.Effect] = []
        if log.high_watermark != old_mark:
            effects = [ev.HighWatermark(log.high_watermark)]
        if isinstance(self.role, Follower):
            effects += self.role.truncated(now_ms, wall_ms)
        return effects

    def _advance(self) -> list[ev.Effect]:
        return self.role.advance() if self.role else []

    def _assign(self, assignment: ev.Assignment, now_ms: int) -> list[ev.Effect]:
        known = (self.leader_epoch, self._partition_epoch)
        if (assignment.leader_epoch, assignment.partition_epoch) < known:
            return []
        if self.offline:
            return self._decline(assignment)
        if assignment.leader_epoch > self.leader_epoch and (self._cutting or not self._log.settled):
            self._next = assignment
            return []
        self._partition_epoch, self._isr = assignment.partition_epoch, assignment.isr
        effects: list[ev.Effect] = []
        if assignment.report:
            log = self._log
            effects = [ev.ReportLogEnd(assignment.leader_epoch, log.last_epoch, log.log_end)]
        if assignment.leader_epoch == self.leader_epoch:
            return effects + (self.role.reassign(assignment, now_ms) if isinstance(self.role, Leader) else [])
        first, self.leader_epoch = self.leader_epoch < 0, assignment.leader_epoch
        effects += self._end_role("NotLeaderOrFollower", "another leadership has begun: look again who leads")
        if first:
            effects += self._flushing.start()
        if assignment.leader == self.broker_id:
            leader = Leader(self.broker_id, assignment, self._log, self._flushing, self._config, self._limits, now_ms)
            self.role = leader
            return effects + leader.start()
        follower = Follower(assignment.leader, self.leader_epoch, self._log, self._flushing, self._limits)
        self.role = follower
        return effects + follower.start()

    def _assign_next(self, now_ms: int) -> list[ev.Effect]:
        """What waited for the log, unless it has to wait longer."""
        if self._next is None:
            return []
        assignment, self._next = self._next, None
        return self._assign(assignment, now_ms)

    def _decline(self, assignment: ev.Assignment) -> list[ev.Effect]:
        """Resigns again if this replica, whose log has failed, was elected, or if acks=all wait for it: the coordinator
        did not know of the failure."""
        elected = assignment.leader == self.broker_id and assignment.leader_epoch > self.leader_epoch
        is_news = assignment.partition_epoch > self._partition_epoch
        self.leader_epoch = max(self.leader_epoch, assignment.leader_epoch)
        self._partition_epoch, self._isr = assignment.partition_epoch, assignment.isr
        return [ev.Resign(assignment.leader_epoch)] if elected or (is_news and self._waited_for) else []

    @property
    def _cutting(self) -> bool:
        return isinstance(self.role, Follower) and self.role.state is State.CUTTING

    # --- refusals and failures -------------------------------------------------------------------------------------

    def _refuse_produce(self, event: ev.Produce) -> ev.Reply:
        if self.offline:
            return ev.Reply(event.ref, -1, error=self._why_not, message=self.offline)
        return ev.Reply(event.ref, -1, error="NotLeaderOrFollower", message="this replica does not lead")

    @property
    def _replaceable(self) -> bool:
        """Whether others are in sync, of which one may lead instead."""
        return any(one != self.broker_id for one in self._isr)

    @property
    def _waited_for(self) -> bool:
        """Whether acks=all wait for it: it is in sync, and so are others."""
        return self._replaceable and self.broker_id in self._isr

    @property
    def _why_not(self) -> str:
        """The error for producers when the disk fails: if another replica may lead, it makes them look for it."""
        return "NotLeaderOrFollower" if self._replaceable else "StorageError"

    def _refuse_follow(self, event: ev.FollowFrom) -> ev.RefuseFollow:
        """A follower that knows of a later epoch is ahead of us: it should ask again, not look elsewhere."""
        ahead = event.leader_epoch > self.leader_epoch and not self.offline
        error = "UnknownLeaderEpoch" if ahead else "NotLeaderOrFollower"
        return ev.RefuseFollow(event.follower, event.incarnation, error, ref=event.ref)

    def _write_failed(self, message: str, now_ms: int) -> list[ev.Effect]:
        """The disk is full. Other brokers may have room, so this replica should neither lead nor stay in the ISR."""
        self._log.cut_back()
        if isinstance(self.role, Leader):
            resigned = self._step_down(now_ms)
            error = self._why_not if self._resigned_epoch == self.leader_epoch else "StorageError"
            return self.role.write_failed(error, message) + resigned
        if self.role is None:
            return []
        resigned = [ev.Resign(self.leader_epoch, disk_full=True)] if self._waited_for else []
        # Many partitions share a disk: retrying at the usual pace, they would keep this process and the leaders busy.
        backoff_ms = min(self._limits.backoff_ms << min(self._failed_writes, 16), self._limits.disk_backoff_max_ms)
        self._failed_writes += 1
        return [*self.role.write_failed(now_ms, backoff_ms), *resigned]

    def _step_down(self, now_ms: int) -> list[ev.Effect]:
        """Asks for another leader, but at most once in `lag_time_max_ms`: if all disks are full, the leadership would
        otherwise go round among the replicas without a pause."""
        if not self._replaceable or (self._resign_again_ms is not None and now_ms < self._resign_again_ms):
            return []
        self._resigned_epoch, self._resign_again_ms = self.leader_epoch, now_ms + self._limits.lag_time_max_ms
        return [ev.Resign(self.leader_epoch, disk_full=True)]

    def _go_offline(self, message: str) -> list[ev.Effect]:
        """The log goes offline for good, because it is not known any more what the disk holds. This replica should
        neither lead nor stay in the ISR."""
        if self.offline:
            return []
        self.offline = message
        self._flushing.stop()
        resigned: list[ev.Effect] = [ev.Resign(self.leader_epoch)] if self.leading or self._waited_for else []
        return self._end_role(self._why_not, message) + resigned

    def validate(self) -> None:
        """Every invariant; called after each event in tests."""
        self._log.validate()
        self._flushing.validate()
        assert not (self.offline and self.role)
        if self.role is not None:
            self.role.validate()
