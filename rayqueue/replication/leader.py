"""The leader of a partition: gives batches their offsets, feeds followers, and acks when the promise of the acks holds.

::

    Produce --> refused (duplicate waits, sequence gap, fenced, too few in sync, offline) --> Reply
            --> Append ... Written --> [Flush ... Flushed] --> durable here --> Reply (acks 0 and 1)
    FollowFrom --> Feed ... FollowAcked --> durable there ----'
                                                             `--> HighWatermark, Reply (acks=all)

The high watermark is the least of what the maximal ISR holds durably (`in_sync`): the leader's own `durable_end` and
what each follower acked under this epoch. It does not move while the committed ISR is below `min.insync.replicas`
(KIP-966), and never falls. A new leader's high watermark may be behind the true one, but the true one is at most the
end of the leader's log when it took over (`epoch_start`). So a replica may join the ISR only if it holds the log up to
`epoch_start`, and clients are not told the log's end before the high watermark has reached `epoch_start` (KIP-207).
"""

from __future__ import annotations

from collections import deque

import msgspec

from rayqueue.config.topic import TopicConfig
from rayqueue.errors import OutOfOrderSequence, ProducerFenced
from rayqueue.protocol.batch_header import LOG_APPEND_TIME, NO_PRODUCER, NO_TIMESTAMP, BatchHeader
from rayqueue.protocol.replica import GROUP_PRODUCER_BASE, ProduceBatch
from rayqueue.replication import events as ev
from rayqueue.replication.flushing import Flushing
from rayqueue.replication.in_sync import InSync
from rayqueue.replication.leader_epochs import NO_EPOCH
from rayqueue.replication.limits import Limits
from rayqueue.replication.log_facts import LogFacts
from rayqueue.replication.producer_state import ProducerStates
from rayqueue.replication.progress import Progress


class Waiting(msgspec.Struct, frozen=True, gc=False):
    """An ack that is due once `last_offset` is covered."""

    last_offset: int
    reply: ev.Reply


class Leader:
    """One partition's leader, from its election to its end. Deterministic: no clock, no I/O, no threads.

    Args:
        broker_id: its own.
        assignment: it leads under its leader epoch.
        log, flushing: the replica's.
        config: the topic's settings.
    """

    def __init__(
        self,
        broker_id: int,
        assignment: ev.Assignment,
        log: LogFacts,
        flushing: Flushing,
        config: TopicConfig,
        limits: Limits,
        now_ms: int,
    ) -> None:
        self.leader_epoch = assignment.leader_epoch
        self.epoch_start = log.log_end
        self.followers: dict[int, Progress] = {}  # all other replicas
        self.in_sync = InSync(broker_id, assignment.isr, assignment.partition_epoch)
        self._broker_id = broker_id
        self._assignment = assignment
        self._log = log
        self._flushing = flushing
        self._config = config
        self._limits = limits
        # Ordered by last_offset, except for duplicates: theirs may be lower, and they may wait longer than they must.
        self._until_durable: deque[Waiting] = deque()  # acks 0 and 1
        self._until_committed: deque[Waiting] = deque()  # acks=all
        self._know_followers(now_ms)

    def start(self) -> list[ev.Effect]:
        """What to do on taking over. Nobody can fill a hole in a leader's log."""
        return self._log.forget_hole() + self.advance()

    def configure(self, config: TopicConfig) -> None:
        """New settings; they count from the next batch on."""
        self._config = config

    @property
    def committed_in_epoch(self) -> bool:
        """Whether all that the log held when this leadership began is known to be committed (KIP-207)."""
        return self._log.high_watermark >= self.epoch_start

    # --- produce ---------------------------------------------------------------------------------------------------

    def produce(self, event: ev.Produce, wall_ms: int) -> list[ev.Effect]:
        """Refuses a batch, recognises it, or gives it its offsets."""
        batch, log = event.batch, self._log
        refusal = self._refusal(event)
        if refusal is not None:
            return [refusal]
        if batch.producer_id != NO_PRODUCER:
            try:
                seen = log.producers.check(
                    batch.producer_id, batch.producer_epoch, batch.base_sequence, batch.record_count
                )
            except (OutOfOrderSequence, ProducerFenced) as error:
                return [ev.Reply(event.ref, -1, error=type(error).__name__, message=str(error))]
            if seen is not None:
                by_log = self._config.message_timestamp_type == "LogAppendTime"
                reply = ev.Reply(event.ref, seen.base_offset, seen.timestamp if by_log else NO_TIMESTAMP)
                return self._ack_when_due(event.acks, Waiting(seen.last_offset, reply))
        header = self._header(batch, wall_ms)
        log.append(header, wall_ms)
        appended_at = wall_ms if header.attributes & LOG_APPEND_TIME else NO_TIMESTAMP
        waiting = Waiting(header.last_offset, ev.Reply(event.ref, header.base_offset, appended_at))
        (self._until_committed if event.acks == -1 else self._until_durable).append(waiting)
        return [ev.Append(event.ref, header)]

    def _refusal(self, event: ev.Produce) -> ev.Reply | None:
        epoch = event.batch.leader_epoch
        if epoch > self.leader_epoch:
            message = f"this replica led in {self.leader_epoch}"
            return ev.Reply(event.ref, -1, error="NotLeaderOrFollower", message=message)
        if epoch < self.leader_epoch and event.batch.producer_id >= GROUP_PRODUCER_BASE:
            # A group coordinator serves its groups under one leader epoch: under a newer one another process may.
            message = f"this replica leads in {self.leader_epoch}, the batch is of {epoch}"
            return ev.Reply(event.ref, -1, error="FencedLeaderEpoch", message=message)
        needed, there = self._config.min_insync_replicas, len(self.in_sync.committed)
        if event.acks == -1 and there < needed:
            message = f"min.insync.replicas is {needed}, in sync is {there}"
            return ev.Reply(event.ref, -1, error="NotEnoughReplicas", message=message)
        return None

    def _header(self, batch: ProduceBatch, wall_ms: int) -> BatchHeader:
        attributes, low, high = batch.attributes, batch.min_timestamp, batch.max_timestamp
        if self._config.message_timestamp_type == "LogAppendTime":
            attributes, low, high = attributes | LOG_APPEND_TIME, wall_ms, wall_ms
        log_end = self._log.log_end
        return BatchHeader(
            log_end,
            log_end + batch.record_count - 1,
            batch.record_count,
            self.leader_epoch,
            batch.producer_id,
            batch.producer_epoch,
            batch.base_sequence,
            low,
            high,
            attributes,
            0,
        )

    def _ack_when_due(self, acks: int, waiting: Waiting) -> list[ev.Effect]:
        """Answers a duplicate at once when the first one's offset is covered; else it waits like the first one."""
        queue, covered = self._until_durable, self._flushing.durable_end
        if acks == -1:
            queue, covered = self._until_committed, self._log.high_watermark
        if waiting.last_offset < covered:
            return [waiting.reply]
        queue.append(waiting)
        return []

    # --- what holds ------------------------------------------------------------------------------------------------

    def written(self, old_end: int, now_ms: int) -> list[ev.Effect]:
        """The log has grown from `old_end` on."""
        for follower in self.followers.values():
            follower.leader_wrote(old_end, now_ms)
        return self.advance()

    def advance(self) -> list[ev.Effect]:
        """Moves the high watermark as far as it may, and answers who has waited for that."""
        effects: list[ev.Effect] = []
        durable = self._flushing.durable_end
        committed = self._committed_end(durable)
        if committed > self._log.high_watermark:
            self._log.high_watermark = committed
            effects.append(ev.HighWatermark(committed))
        waiting, committed = self._until_committed, self._log.high_watermark
        while waiting and waiting[0].last_offset < committed:
            effects.append(waiting.popleft().reply)
        waiting = self._until_durable
        while waiting and waiting[0].last_offset < durable:
            effects.append(waiting.popleft().reply)
        return effects

    def _committed_end(self, durable: int) -> int:
        """The offset below which every replica that may be in sync holds the log."""
        maximal = self.in_sync.maximal
        if len(self.in_sync.committed) < min(self._config.min_insync_replicas, len(self._assignment.replicas)):
            return self._log.high_watermark
        if len(maximal) == 1:
            return durable
        for one in maximal:
            if one != self._broker_id:
                durable = min(durable, self.followers[one].end)
        return durable

    # --- followers -------------------------------------------------------------------------------------------------

    def follow_from(self, event: ev.FollowFrom) -> list[ev.Effect]:
        """A follower wants to be fed. That replaces its feed, unless it has asked over a newer stream already."""
        follower = self.followers.get(event.follower)
        if follower is None:
            return [_refuse(event, "NotLeaderOrFollower")]
        if event.leader_epoch < self.leader_epoch:
            return [_refuse(event, "FencedLeaderEpoch")]
        if event.leader_epoch > self.leader_epoch or event.incarnation != follower.incarnation:
            # The leader or the follower has not read the newest metadata yet; or the follower's process was replaced.
            return [_refuse(event, "UnknownLeaderEpoch")]
        if event.stream < follower.stream:
            # Read late from a stream that the follower has given up: if it were fed there, it would wait for ever.
            return [_refuse(event, "NotLeaderOrFollower")]
        follower.stream = event.stream
        return [*follower.stop_feeding(), self._divergence(event) or follower.start_feeding(event)]

    def _divergence(self, event: ev.FollowFrom) -> ev.RefuseFollow | None:
        """The refusal for a follower whose log is not a prefix of this one (KIP-101, KIP-279, asked for as in KIP-595).
        A follower that has to begin anew above records deleted here also gets those records' producer states."""
        log = self._log
        empty = event.last_epoch == NO_EPOCH
        if event.offset < log.log_start or (empty and event.offset > log.log_end):
            return _refuse(event, "OffsetOutOfRange", start=log.log_start, producers=log.producers.below(log.log_start))
        epoch, end = log.epochs.end_of(event.last_epoch, log.log_end)
        if empty or (epoch == event.last_epoch and end >= event.offset):
            return None
        if epoch != NO_EPOCH:
            return _refuse(event, "", epoch, end)
        end = max(end, log.log_start)
        return _refuse(event, "", epoch, end, log.producers.below(end))

    def follow_acked(self, event: ev.FollowAcked, now_ms: int) -> list[ev.Effect]:
        """A follower holds the log up to `end`. An ack counts, however late it arrives, if it is of this leader epoch
        and of the follower's present incarnation. No other ack counts: the follower may have lost the records since."""
        follower = self.followers.get(event.follower)
        if follower is None or not self._counts(event, follower):
            return []
        follower.acked(min(event.end, self._log.written_end), self._log.written_end, now_ms)
        follower.log_start = max(follower.log_start, event.log_start)
        if event.follower in self.in_sync.maximal:
            return self.advance()
        return self.review(now_ms)

    def is_deleted(self, start: int) -> bool:
        """Whether every other replica that may lead next has told that it deleted its records below `start`."""
        others = (self.followers[one] for one in self.in_sync.maximal if one != self._broker_id)
        return all(follower.log_start >= start for follower in others)

    def _counts(self, event: ev.FollowAcked, follower: Progress) -> bool:
        return event.leader_epoch == self.leader_epoch and event.incarnation == follower.incarnation

    def follow_ended(self, event: ev.FollowEnded) -> list[ev.Effect]:
        """A follower's subscription has ended. If another one has replaced it, that one goes on."""
        follower = self.followers.get(event.follower)
        if follower is not None and follower.feed is not None and follower.feed.ref is event.ref:
            return follower.stop_feeding()
        return []

    # --- the ISR ---------------------------------------------------------------------------------------------------

    def reassign(self, assignment: ev.Assignment, now_ms: int) -> list[ev.Effect]:
        """The metadata log says more under the same leader epoch."""
        self._assignment = assignment
        if assignment.partition_epoch > self.in_sync.partition_epoch:
            self.in_sync.commit(assignment.isr, assignment.partition_epoch)
        stopped = self._know_followers(now_ms)
        return [*stopped, *self.advance(), *self.review(now_ms)]

    def _know_followers(self, now_ms: int) -> list[ev.Effect]:
        """Takes the followers from the assignment, each by its incarnation."""
        assignment = self._assignment
        known, self.followers = self.followers, {}
        for one in {*assignment.replicas, *assignment.isr} - {self._broker_id}:
            incarnation = assignment.incarnations.get(one, "")
            follower = known.get(one)
            if follower is not None and follower.incarnation == incarnation:
                self.followers[one] = known.pop(one)
            else:
                self.followers[one] = Progress(incarnation, now_ms)
        return [effect for gone in known.values() for effect in gone.stop_feeding()]

    def review(self, now_ms: int) -> list[ev.Effect]:
        """Proposes another ISR where it should be another."""
        if not self.in_sync.may_propose(now_ms):
            return []
        wanted = self._wanted(now_ms)
        if not self.in_sync.wants(wanted):
            return []
        self.in_sync.propose(wanted)
        incarnations = self._assignment.incarnations
        isr = [(one, incarnations.get(one, "")) for one in sorted(wanted)]
        return [ev.ProposeIsr(isr, self.leader_epoch, self.in_sync.partition_epoch)]

    def _wanted(self, now_ms: int) -> frozenset[int]:
        """Who ought to be in sync: members that do not lag, and others that may join."""
        wanted = {self._broker_id}
        for one, follower in self.followers.items():
            lags_from_ms = follower.lags_from_ms(self._log.written_end, self._limits.lag_time_max_ms)
            lags = lags_from_ms is not None and now_ms >= lags_from_ms
            if not lags and (one in self.in_sync.committed or self._may_join(follower)):
                wanted.add(one)
        return frozenset(wanted)

    def _may_join(self, follower: Progress) -> bool:
        """Whether the follower holds every committed record, also those of earlier epochs that this leader does not yet
        know to be committed."""
        return follower.feed is not None and follower.end >= max(self._log.high_watermark, self.epoch_start)

    def refused(self, event: ev.IsrRefused, now_ms: int) -> list[ev.Effect]:
        """The coordinator does not take the proposal."""
        self.in_sync.refuse(event.partition_epoch, now_ms + self._limits.backoff_ms)
        return []

    # --- deadlines, failures, the end ------------------------------------------------------------------------------

    def next_deadline_ms(self) -> int | None:
        """When a member of the ISR will lag, or a refused proposal may be made anew."""
        in_sync, end, lag_ms = self.in_sync, self._log.written_end, self._limits.lag_time_max_ms
        if in_sync.outstanding or in_sync.retry_ms is not None:
            return in_sync.retry_ms
        if not self.followers:  # asked after each batch
            return None
        first: int | None = None
        for one in in_sync.maximal:
            due = None if one == self._broker_id else self.followers[one].lags_from_ms(end, lag_ms)
            if due is not None and (first is None or due < first):
                first = due
        return first

    def tick(self, now_ms: int) -> list[ev.Effect]:
        """A deadline may have passed, or the topic's settings have changed."""
        return self.advance() + self.review(now_ms)

    def write_failed(self, error: str, message: str) -> list[ev.Effect]:
        """Answers the producers of the unwritten batches with an error. The log is already cut back; nobody has read
        these batches, so their offsets are assigned again."""
        effects: list[ev.Effect] = []
        for queue in (self._until_durable, self._until_committed):
            for _ in range(len(queue)):
                item = queue.popleft()
                if item.last_offset < self._log.log_end:
                    queue.append(item)
                else:
                    effects.append(ev.Reply(item.reply.ref, -1, error=error, message=message))
        return effects

    def end(self, error: str, message: str) -> list[ev.Effect]:
        """The leadership is over: whoever waits is told, and no follower is fed any more."""
        effects: list[ev.Effect] = []
        for queue in (self._until_durable, self._until_committed):
            effects += [ev.Reply(item.reply.ref, -1, error=error, message=message) for item in queue]
            queue.clear()
        for follower in self.followers.values():
            effects += follower.stop_feeding()
        return effects

    def validate(self) -> None:
        """Every invariant."""
        self.in_sync.validate()
        assert self._flushing.durable_end >= self._log.high_watermark or self._log.high_watermark <= self.epoch_start
        for follower in self.followers.values():
            assert follower.end <= self._log.written_end


def _refuse(
    event: ev.FollowFrom,
    error: str,
    epoch: int = -1,
    end: int = -1,
    producers: ProducerStates | None = None,
    start: int = -1,
) -> ev.RefuseFollow:
    return ev.RefuseFollow(event.follower, event.incarnation, error, epoch, end, producers, start, event.ref)
