"""A partition replica inside a replica actor: its log, its machine, and the hands that perform the machine's effects.

Once it is made, all its methods but `cut`, `check_held` and `repair` run on the actor's loop. Other threads only read
its attributes, and the properties of `replica`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import pyarrow as pa

from rayqueue.actors import driver
from rayqueue.actors.replication.batch_checks import BatchChecks
from rayqueue.actors.replication.fed_followers import FedFollowers
from rayqueue.actors.replication.fresh_batches import log_batch
from rayqueue.actors.replication.giving_way import GivingWay
from rayqueue.actors.replication.partition_compaction import PartitionCompaction
from rayqueue.actors.replication.read_repair import ReadRepair
from rayqueue.config.names import INTERNAL_TOPICS
from rayqueue.config.topic import TopicConfig
from rayqueue.errors import CorruptRecord, RayQueueError, StorageError
from rayqueue.protocol.batch_header import BatchHeader
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.index_entries import batch_header
from rayqueue.replication import events as ev
from rayqueue.replication.leader_epochs import LeaderEpochs
from rayqueue.replication.limits import Limits
from rayqueue.replication.log_facts import LogFacts
from rayqueue.replication.producer_state import ProducerStates
from rayqueue.replication.replica import Replica
from rayqueue.storage.compaction.reading import KeyColumns
from rayqueue.storage.files import OsFiles
from rayqueue.storage.log import Log
from rayqueue.validation import validate

if TYPE_CHECKING:
    from rayqueue.actors.replication.replica_hands import ReplicaHands

log = logging.getLogger(__name__)

Listener = Callable[["HostedPartition"], None]
Cut = ev.Truncate | ev.ResetLog


class HostedPartition:
    """One replica, leading or following. Until the first `assign` it does neither.

    Args:
        files: the file system.
        directory: where its segments lie, or will lie. begun_mark, was_recovered: see `Log.open`.
        topic, topic_id, partition: which it is.
        schema: the topic's log schema.
        columns: where its keys stand; None: it has none.
        config: the topic's settings.
        broker_id: its own.
        alone: it is the only replica.
        limits: the times its machine goes by.
        wall_ms: now.
        max_batch_bytes: largest batch taken, decompressed.
        hands: the actor's.

    Attributes:
        peers: the processes of the other replicas by broker id, as far as they are known.
        assignment: the last that the metadata log gave.
        high_watermark, leading: as the machine has them; other threads may look.
    """

    def __init__(
        self,
        files: OsFiles,
        directory: Path,
        *,
        topic: str,
        topic_id: bytes,
        partition: int,
        schema: pa.Schema,
        columns: KeyColumns | None,
        config: TopicConfig,
        broker_id: int,
        alone: bool,
        limits: Limits,
        wall_ms: int,
        max_batch_bytes: int,
        hands: ReplicaHands,
        begun_mark: str,
        was_recovered: bool,
    ) -> None:
        self.topic = topic
        self.topic_id = topic_id
        self.partition = partition
        self.schema = schema
        key = columns.key if columns is not None else ""
        self.checks = BatchChecks(schema, max_batch_bytes, key, topic in INTERNAL_TOPICS)
        self.compaction = PartitionCompaction(columns)
        self.config = config
        self.directory = directory
        self.listeners: tuple[Listener, ...] = ()
        self.closed = False
        self.refusal = ""  # once it is closed: the name of the error for late callers
        self.peers: dict[int, Endpoint] = {}
        self.assignment = ev.Assignment(ev.NO_LEADER, -1, -1, [], [], {})
        self.giving_way = GivingWay(hands.token, hands.end_process)
        self._hands = hands
        self._followers = FedFollowers()
        self._pending: list[tuple[Any, BatchHeader]] = []
        self._cutting = False  # the cutter's thread has the log: retention is skipped
        self._cut_refused = False  # the last cut found the disk full
        self.log = Log.open(files, str(directory), schema, config, begun_mark, was_recovered)
        if config.flush_messages == 1 and self.log.flushed_offset < self.log.log_end_offset:
            # Flushed before it is served: the process before this one may have died between write and fsync, and a
            # producer's retry of such a batch would be acked as a duplicate, as if the batch were durable.
            self.log.flush()
        self.replica = Replica(broker_id, self._facts(alone, wall_ms), config, limits)
        self.high_watermark, self.leading = self.replica.high_watermark, False

    def __repr__(self) -> str:
        replica = self.replica
        return f"HostedPartition({self.topic}-{self.partition}, epoch {replica.leader_epoch}, end {replica.log_end})"

    def _facts(self, alone: bool, wall_ms: int) -> LogFacts:
        """The log as it was opened. Committed is what the last checkpoint says; for an only replica, all of the log."""
        start, end = self.log.log_start_offset, self.log.log_end_offset
        committed = end if alone else max(start, self.log.committed_offset)
        epochs, producers = LeaderEpochs(self.log.leader_epochs), self._producers(wall_ms)
        return LogFacts(start, end, end, self.log.flushed_offset, committed, epochs, producers, self.log.hole)

    def _producers(self, wall_ms: int) -> ProducerStates:
        """What the log says of its producers: the latest snapshot, and the index entries after it. A snapshot from
        before the log's start is not used: it lacks the batches that were deleted since, so a producer that wrote them
        and goes on would be refused."""
        states = ProducerStates()
        start = self.log.log_start_offset
        snapshot = self.log.latest_snapshot()
        if snapshot is not None and start <= snapshot[0] <= self.log.log_end_offset:
            try:
                states.load(snapshot[1])
                start = snapshot[0]
            except msgspec.DecodeError as error:
                log.warning("%s: a producer snapshot is damaged, the index is read instead: %s", self.topic, error)
        for entries in self.log.entries_from(start):
            states.replay((batch_header(entry) for entry in entries), wall_ms)
        return states

    # --- the machine's hands -----------------------------------------------------------------------------------------

    @property
    def dirty(self) -> bool:
        """Whether batches wait for `write`."""
        return bool(self._pending)

    def step(self, event: ev.Event, now_ms: int, wall_ms: int) -> None:
        """Steps the machine and performs its effects; appends wait for `write`."""
        leader_epoch = self.replica.leader_epoch
        effects = self.replica.step(event, now_ms, wall_ms)
        validate(self.replica)
        # Set before the effects, which tell consumers: this replica must not announce another leader's epoch.
        self.leading = self.replica.leading
        self._perform(effects, now_ms, wall_ms)
        self._hands.deadlines.stepped.add(self)
        if self.replica.leader_epoch != leader_epoch:
            self.notify()

    def later(self, event: ev.Event) -> None:
        """Steps the machine in another turn."""
        self._hands.later(self, event)

    def _perform(self, effects: Iterable[ev.Effect], now_ms: int, wall_ms: int) -> None:
        for effect in effects:
            match effect:
                case ev.Append():
                    self._pending.append((effect.ref, effect.header))
                case ev.Reply():
                    self._hands.reply(effect)
                case ev.HighWatermark(offset=offset):
                    self.high_watermark = offset
                    self.log.note_committed(offset)
                    self._committed()
                case ev.Flush():
                    self._hands.flush(self)
                case ev.Feed() | ev.RefuseFollow() | ev.StopFeeding():
                    self._followers.answer(effect)
                case ev.AckFollow():
                    self._hands.ack(self, effect)
                case ev.Follow():
                    self._hands.follow(self, effect)
                case ev.Unfollow():
                    self._hands.unfollow(self)
                case ev.Truncate() | ev.ResetLog():
                    self._cutting = True
                    self._hands.cut(self, effect)
                case ev.AdvanceStart():
                    self._advance_start(now_ms, wall_ms)
                case ev.ForgetHole():
                    self._forget_hole()
                case ev.ProposeIsr():
                    self._hands.propose(self, effect)
                case ev.Resign():
                    log.error("%r gives way to others in sync: %s", self, self.replica.offline or "it cannot write")
                    self._hands.resign(self, effect)
                case ev.ReportLogEnd():
                    self._hands.report(self, effect)

    def cut(self, effect: Cut) -> ev.Truncated | ev.CutFailed:
        """Cuts the log back. On a thread of its own: it may take as long as writing a whole segment does.

        Raises:
            RayQueueError: the log has failed.
        """
        try:
            match effect:
                case ev.Truncate(end=end):
                    self.log.truncate(end)
                case ev.ResetLog(start=start):
                    self.log.reset(start)
        except StorageError as error:
            if not self.log.online:
                raise
            return ev.CutFailed(str(error))
        start, end = self.log.log_start_offset, self.log.log_end_offset
        log.info("%r: its log, where it and the leader's part, was cut back: it goes from %d to %d", self, start, end)
        return ev.Truncated(start, end, LeaderEpochs(self.log.leader_epochs), self._producers(driver.wall_ms()))

    @property
    def first_offset(self) -> int:
        """Where the partition starts for clients: before this log, if that has lost what others may hold."""
        return self.log.deleted_below if len(self.assignment.replicas) > 1 else self.log.log_start_offset

    def check_held(self, offset: int) -> None:
        """Raises CorruptRecord where a client would take records that are lost here for deleted, and skip them."""
        if offset < (start := self.log.log_start_offset) and self.first_offset <= offset:
            raise CorruptRecord(f"this replica has lost the offsets below {start}", offset=offset)

    def repair(self) -> ReadRepair:
        """What repairs damaged batches from the other replicas."""
        return ReadRepair(self, self._hands.token)

    def cut_done(self, event: ev.Truncated | ev.CutFailed | ev.LogFailed, now_ms: int, wall_ms: int) -> None:
        """Takes the outcome of a cut."""
        self._cutting = False
        if self.closed:
            return
        if isinstance(event, ev.CutFailed) and not self._cut_refused:
            log.error("%r cannot follow, it is tried again: %s", self, event.message)
        self._cut_refused = isinstance(event, ev.CutFailed)
        self.step(event, now_ms, wall_ms)
        if isinstance(event, ev.Truncated) and event.log_start == event.log_end:
            self._write_deleted(event.log_start)  # as the leader told it
        if self.dirty and self.write(now_ms, wall_ms):  # what was held back
            self.after_roll(now_ms, wall_ms)

    def _advance_start(self, now_ms: int, wall_ms: int) -> None:
        """Deletes what the leader has deleted. On a full disk it is left for the next round of retention."""
        try:
            self._keep_producers(self.replica.log_start)
            self.log.delete_before(self.replica.log_start)
        except RayQueueError as error:
            log.warning("%r: records are deleted later: %s", self, error)
            self._look_at_log(error, now_ms, wall_ms)
            return
        self.step(ev.StartMoved(self.log.log_start_offset), now_ms, wall_ms)

    def _forget_hole(self) -> None:
        try:
            self.log.forget_hole()
        except StorageError as error:  # not a full disk: the log is offline
            self.later(ev.LogFailed(str(error)))

    def _look_at_log(self, error: RayQueueError, now_ms: int, wall_ms: int) -> None:
        """After an error of the log: if the log is offline by now, another replica has to serve the partition."""
        if not self.log.online:
            self.step(ev.LogFailed(str(error)), now_ms, wall_ms)

    def write(self, now_ms: int, wall_ms: int) -> bool:
        """Writes all waiting batches in one go: the group of the group commit. True: `after_roll` is due."""
        pending, self._pending = self._pending, []
        try:
            batches = [log_batch(ref, header) for ref, header in pending]
            rolled = self.log.append(batches, wall_ms)
        except RayQueueError as error:
            log.error("%s-%d: append failed: %s", self.topic, self.partition, error)
            self.step(ev.WriteFailed(str(error)), now_ms, wall_ms)
            self._look_at_log(error, now_ms, wall_ms)  # the log may be offline by now
            return False
        self.step(ev.Written(), now_ms, wall_ms)
        self._followers.written(batches, self.log)
        self._hands.told(self)
        return rolled

    def tell_followers(self) -> None:
        """Pushes followers what they have not been told."""
        self._followers.tell()

    def _committed(self) -> None:
        """The high watermark has moved."""
        for listener in self.listeners:
            listener(self)
        if self._followers.committed():
            self._hands.tell_later(self)

    def after_roll(self, now_ms: int, wall_ms: int) -> None:
        """Closed segments are made durable, and the producers' state is kept beside them."""
        try:
            self.log.write_snapshot(self.log.log_end_offset, self.replica.producers.dump())
        except StorageError as error:
            # Nothing is lost: the next start reads the producers' state from the log itself, and only takes longer.
            log.warning("%s-%d: no producer snapshot: %s", self.topic, self.partition, error)
        self.step(ev.Rolled(), now_ms, wall_ms)
        self._enforce_retention(now_ms, wall_ms)

    def notify(self) -> None:
        """Tells consumers and followers that the high watermark, the log start or the leader has moved."""
        for listener in self.listeners:
            listener(self)
        self.tell_followers()

    # --- life --------------------------------------------------------------------------------------------------------

    def assign(self, assignment: ev.Assignment, peers: dict[int, Endpoint], now_ms: int, wall_ms: int) -> None:
        """Takes an assignment from the metadata log."""
        self.assignment, self.peers = assignment, peers
        self.step(ev.Assign(assignment), now_ms, wall_ms)
        self.notify()
        self.giving_way.look(self)

    def configure(self, config: TopicConfig) -> None:
        """Takes new settings."""
        self.config = config
        self.replica.configure(config)
        self.log.update_config(config)
        self.later(ev.Tick())  # what was due under the old settings may be due earlier

    def retain(self, now_ms: int, wall_ms: int, producer_expiry_ms: int) -> None:
        """Retention, compaction, and forgetting idle producers. A log that has failed meanwhile is noticed here."""
        if self._cutting or self.replica.offline:
            return
        self.replica.producers.expire(wall_ms - producer_expiry_ms)
        if self.log.log_start_offset < self.replica.log_start:
            self._advance_start(now_ms, wall_ms)
        self._enforce_retention(now_ms, wall_ms)
        self.giving_way.look(self)
        self.compaction.begin(self, self._hands, now_ms, wall_ms)

    def _enforce_retention(self, now_ms: int, wall_ms: int) -> None:
        try:
            self.log.enforce_retention(wall_ms, self.high_watermark, self._keep_producers)
        except StorageError as error:
            log.error("%s-%d: retention failed: %s", self.topic, self.partition, error)
            self._look_at_log(error, now_ms, wall_ms)
        if self.log.log_start_offset > self.replica.log_start:  # also where a full disk let a part go and no more
            self._start_moved(now_ms, wall_ms)

    def delete_before(self, offset: int, now_ms: int, wall_ms: int) -> int:
        """Deletes records before `offset`; the new `first_offset`."""
        self._keep_producers(offset)
        self.log.delete_before(offset)
        self._start_moved(now_ms, wall_ms)
        return self.first_offset

    def _keep_producers(self, start: int) -> None:
        """Before records are deleted, keeps what they say of their producers: without it a retry would not be
        recognised after a restart."""
        if self.log.log_start_offset < start <= self.log.log_end_offset:
            self._write_deleted(start)

    def _write_deleted(self, start: int) -> None:
        producers = self.replica.producers
        if not len(producers):
            return
        try:
            self.log.write_snapshot(start, producers.below(start).dump(), durable=True)
        except StorageError as error:
            log.warning("%s-%d: no producer snapshot of what is deleted: %s", self.topic, self.partition, error)

    def _start_moved(self, now_ms: int, wall_ms: int) -> None:
        self.step(ev.StartMoved(self.log.log_start_offset), now_ms, wall_ms)
        self.notify()

    def close(self, error: str, message: str) -> None:
        """Stops serving: whoever waits gets the error. The log is the caller's from now on, to close or to discard."""
        self._pending.clear()
        self.refusal = error  # first: other threads read it when they see `closed`
        self.closed = True
        self._perform(self.replica.close(error, message), 0, 0)
        self.leading = False
        self.notify()
