"""The partitions that a replica actor hosts, brought in line with the metadata log.

`apply` compares what the cluster's state says with what is hosted, and opens, fences, configures or deletes: told the
same state twice, it does nothing the second time. `find` may be called from any thread.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import pyarrow as pa

from rayqueue.actors.driver import boot_ms, wall_ms
from rayqueue.actors.replication.assignments import Told, is_counted_on, resignation, told_of
from rayqueue.actors.replication.hosted_partition import HostedPartition
from rayqueue.actors.replication.partition_directories import PartitionDirectories
from rayqueue.actors.replication.partition_locks import Key, PartitionInUse, PartitionLocks
from rayqueue.coordination.metadata import (
    ClusterState,
    ConfigRecord,
    PartitionRecord,
    Record,
    RemoveTopicRecord,
    ReplicaActorRecord,
    Topic,
)
from rayqueue.errors import NotLeaderOrFollower, RayQueueError, StorageError, UnknownTopicOrPartition
from rayqueue.protocol.schemas import deserialize_schema
from rayqueue.replication.limits import Limits
from rayqueue.storage.compaction.reading import key_columns
from rayqueue.storage.files import OsFiles

if TYPE_CHECKING:
    from rayqueue.actors.replication.replica_hands import ReplicaHands

log = logging.getLogger(__name__)

Inside = Callable[[Callable[[], None]], None]
# Partitions are handed to the loop in groups, at intervals of this: waiting for the loop after each one would take
# longer than opening its log. One that takes long to recover delays only those of its own group.
HAND_OVER_S = 0.01
HAND_OVER_MAX = 256  # partitions in one turn: the others are served in between
# How long to wait for another process that still has a log open which belongs to this actor now. That process closes
# the log once it has read the same metadata.
IN_USE_S = 10.0
IN_USE_RETRY_S = 0.05


class RecordsLost(StorageError):
    """A log was opened, and ends before what was acked and on the disk."""


class Unopened(NamedTuple):
    """A partition that should be hosted here, and whose log cannot be opened."""

    topic_id: bytes
    partition: int


class _Facts:
    """What all partitions of a topic share, looked up once for all of them."""

    def __init__(self, state: ClusterState, topic: Topic) -> None:
        self.topic = topic
        self.schema: pa.Schema = deserialize_schema(topic.schema)
        self.config = state.topic_config(topic)


class PartitionTable:
    """What one replica actor hosts.

    Args:
        files: the file system. root: the broker's directory.
        broker_id, slot, incarnation: which actor, and which process of it.
        max_batch_bytes: largest batch taken, decompressed.
        hands, limits: handed to every partition.

    Attributes:
        failed: partitions whose log could not be opened, and why. Each `apply` tries them again.
        was_recovered: see `Log.open`; set before the first `apply`.
        closed_cleanly: `close_logs` has flushed all logs that there are here. sound: none of them has failed, ever.
    """

    def __init__(
        self,
        files: OsFiles,
        root: Path,
        broker_id: int,
        slot: int,
        incarnation: str,
        max_batch_bytes: int,
        hands: ReplicaHands,
        limits: Limits,
    ) -> None:
        self._files = files
        self._broker_id = broker_id
        self._slot = slot
        self._incarnation = incarnation
        self._max_batch_bytes = max_batch_bytes
        self._hands = hands
        self._limits = limits
        self._hosted: dict[Key, HostedPartition] = {}
        self.failed: dict[Key, RayQueueError] = {}
        self._settled: dict[Key, tuple[HostedPartition, Told]] = {}  # by the follower's thread, not in the loop yet
        self._settled_s = 0.0  # when the first of them was
        self._registered = False
        self._state: ClusterState | None = None
        self._locks = PartitionLocks(root)
        self._directories = PartitionDirectories(files, root, broker_id, self._locks)
        self._closed = threading.Event()  # set inside the loop, for good: what is opened after it is closed at once
        self.was_recovered, self.closed_cleanly, self.sound = False, False, True

    def __iter__(self) -> Iterator[HostedPartition]:
        return iter(list(self._hosted.values()))

    def __len__(self) -> int:
        return len(self._hosted)

    @property
    def has_opened_all(self) -> bool:
        """Whether every log that belongs here is open."""
        return self._registered and not self.failed

    def find(self, topic_id: bytes, partition: int) -> HostedPartition:
        """The partition hosted here.

        Raises:
            StorageError: its log could not be opened.
            NotLeaderOrFollower: this process has not read yet what it leads; or the log could not be opened, and
                another replica may lead.
            UnknownTopicOrPartition: it is not here.
        """
        hosted = self._hosted.get((topic_id, partition))
        if hosted is not None:
            return hosted
        failed = self.failed.get((topic_id, partition))
        if failed is not None:
            raise type(failed)(str(failed))
        if not self._registered:
            raise NotLeaderOrFollower("this replica actor has just started and does not lead yet: try again")
        raise UnknownTopicOrPartition(
            f"partition {partition} of topic id {topic_id.hex()} is not here: it was deleted, or ask for metadata again"
        )

    # --- following the metadata log ---------------------------------------------------------------------------------

    def apply(self, state: ClusterState, records: Sequence[Record], wall_ms: int, inside: Inside) -> None:
        """Brings what is hosted in line with `state`, which has replayed `records` already.

        Runs on the follower's thread. Logs are opened there, because a recovery may take long and those that are open
        must be served meanwhile; what touches a hosted partition runs inside the loop.

        Args:
            inside: runs a function inside the actor's loop and waits for it.
        """
        mine = state.replica_actors.get((self._broker_id, self._slot))
        if mine is None or mine.incarnation != self._incarnation:
            # This process must not lead under leader epochs that were committed for an earlier process of this actor.
            return
        facts: dict[bytes, _Facts] = {}
        # Partitions that are open here come first: another replica actor may wait for this one to close a log, while
        # this one waits for a log of that one.
        keys = self._touched(state, records)
        others = [key for key in keys if key not in self._hosted]
        try:
            self._settle_all(state, [key for key in keys if key in self._hosted], facts, wall_ms, inside)
            self._hand_over(inside)  # new leaders do not wait for a recovery
            in_use = self._settle_all(state, others, facts, wall_ms, inside)
            give_up = time.monotonic() + (IN_USE_S if records else 0)  # without records it is only a retry
            while in_use and time.monotonic() < give_up and not self._closed.wait(IN_USE_RETRY_S):
                in_use = self._settle_all(state, in_use, facts, wall_ms, inside)
            for key in in_use:  # for longer than a handover takes: an error
                self.failed[key] = StorageError(str(self.failed[key]))
        finally:
            # After an error, too: a log that was opened and not handed to the loop would be opened a second time.
            self._hand_over(inside)
        if not self._registered and not self._closed.is_set():
            self._registered = True
            self._directories.sweep(state, unfinished=self._slot == 0)

    def _settle_all(
        self, state: ClusterState, keys: list[Key], facts: dict[bytes, _Facts], wall_ms: int, inside: Inside
    ) -> list[Key]:
        """Settles partitions; those that another process still has open are given back."""
        in_use = []
        for key in keys:
            if self._closed.is_set():
                break
            if len(self._settled) >= HAND_OVER_MAX or time.monotonic() - self._settled_s > HAND_OVER_S:
                self._hand_over(inside)
            try:
                self._settle(state, key, facts, wall_ms, inside)
            except (RayQueueError, OSError) as error:
                if isinstance(error, PartitionInUse):
                    in_use.append(key)
                    passes = True
                else:
                    passes = self._resign(state, key, isinstance(error, RecordsLost))
                # One bad directory does not take the others with it; clients of this partition are told.
                if key not in self.failed:
                    log.error("partition %d of topic %s does not fit the metadata: %s", key[1], key[0].hex(), error)
                kind = NotLeaderOrFollower if passes else StorageError  # clients ask again after the first
                self.failed[key] = kind(f"the log of partition {key[1]} cannot be opened: {error}")
        return in_use

    def _resign(self, state: ClusterState, key: Key, lost: bool) -> bool:
        """Asks the coordinator to do without this replica, as its log cannot be opened. Returns whether another replica
        may lead instead."""
        topic = state.topics_by_id.get(key[0])
        if topic is None or key in self._hosted:
            return False
        record = topic.partitions[key[1]]
        resigned = resignation(record, self._broker_id, self._incarnation, lost)
        if resigned is not None:
            self._hands.resign(Unopened(*key), resigned)
        return lost or bool({*record.isr, *record.elr} - {self._broker_id})

    def _touched(self, state: ClusterState, records: Sequence[Record]) -> list[Key]:
        """The partitions to look at: all for the first state, later those that the records name or that failed."""
        if not self._registered or state is not self._state:  # another one: the log has begun anew, with a snapshot
            self._state = state
            return list(dict.fromkeys([*self._here(state), *self._hosted, *self.failed]))
        keys: dict[Key, None] = dict.fromkeys(self.failed)
        topics: set[bytes] = set()
        for record in records:
            if isinstance(record, PartitionRecord):
                keys[record.topic_id, record.partition] = None
            elif isinstance(record, (ConfigRecord, RemoveTopicRecord)):
                topics.add(record.topic_id)
            elif isinstance(record, ReplicaActorRecord):  # a follower's process, or a leader's, is another one now
                there = state.partitions_on(record.broker_id, record.slot)
                keys.update(dict.fromkeys(key for t, p in there if (key := (t.topic_id, p.partition)) in self._hosted))
        if topics:
            keys.update(dict.fromkeys(key for key in [*self._here(state), *self._hosted] if key[0] in topics))
        return list(keys)

    def _here(self, state: ClusterState) -> list[Key]:
        return [(t.topic_id, p.partition) for t, p in state.partitions_on(self._broker_id, self._slot)]

    def _settle(self, state: ClusterState, key: Key, facts: dict[bytes, _Facts], wall_ms: int, inside: Inside) -> None:
        """One partition: opened, dropped, fenced or configured, or left as it is."""
        topic = state.topics_by_id.get(key[0])
        hosted = self._hosted.get(key)
        if topic is None:
            self.failed.pop(key, None)
            if hosted is not None:
                gone = key[0] in state.deleted
                inside(lambda: self._drop(key, "UnknownTopicOrPartition", "the topic has been deleted", delete=gone))
            return
        record = topic.partitions[key[1]]
        if self._broker_id not in record.replicas:
            self._leave(topic, key, inside)
            return
        if state.slot_of(record, self._broker_id) != self._slot:
            self.failed.pop(key, None)
            if hosted is not None:
                inside(lambda: self._drop(key, "NotLeaderOrFollower", "other replicas hold it now", delete=False))
            return
        known = facts.get(key[0])
        if known is None:
            known = facts[key[0]] = _Facts(state, topic)
        told = told_of(state, record, self._broker_id, known.config)
        partition = hosted or self._open(known, record, wall_ms)
        if not self._settled:
            self._settled_s = time.monotonic()
        self._settled[key] = partition, told

    def _leave(self, topic: Topic, key: Key, inside: Inside) -> None:
        """Deletes the log of a partition that was given to other brokers. That is safe: the metadata log has committed
        that their replicas hold it."""
        if key in self._hosted:
            inside(lambda: self._drop(key, "NotLeaderOrFollower", "other replicas hold it now", delete=True))
        elif self.failed.pop(key, None) is not None:
            self._directories.remove(self._directories.of(topic, key[1]), key)

    def _open(self, facts: _Facts, record: PartitionRecord, wall_ms: int) -> HostedPartition:
        topic = facts.topic
        key = topic.topic_id, record.partition
        self._locks.take(key)
        try:
            opened = self._opened_log(facts, record, wall_ms)
            if opened.log.is_short:
                self._accept_end(opened, record)
            return opened
        except BaseException:
            self._locks.release(key)
            raise

    def _accept_end(self, opened: HostedPartition, record: PartitionRecord) -> None:
        try:
            if is_counted_on(record, self._broker_id):
                raise RecordsLost(f"{opened.log.directory} lacks records that were acked: others have to lead")
            if len(record.replicas) == 1:
                log.error("%r has lost records that were acked, and there is no other replica", opened)
            opened.log.accept_end()
        except StorageError:
            try:
                opened.log.close()
            except StorageError as error:  # it is closed all the same, and what came first says what to do
                log.warning("%r is not closed cleanly: %s", opened, error)
            raise

    def _opened_log(self, facts: _Facts, record: PartitionRecord, wall_ms: int) -> HostedPartition:
        topic = facts.topic
        directory = self._directories.of(topic, record.partition)
        return HostedPartition(
            self._files,
            directory,
            topic=topic.name,
            topic_id=topic.topic_id,
            partition=record.partition,
            schema=facts.schema,
            columns=key_columns(facts.schema, topic.typed, topic.key_column),
            config=facts.config,
            broker_id=self._broker_id,
            alone=len(record.replicas) == 1,
            limits=self._limits,
            wall_ms=wall_ms,
            max_batch_bytes=self._max_batch_bytes,
            hands=self._hands,
            begun_mark=str(self._directories.begun_mark(directory)),
            was_recovered=self.was_recovered,
        )

    def _hand_over(self, inside: Inside) -> None:
        if self._settled:
            inside(self._host)

    def _host(self) -> None:
        """What was settled is served so from now on. Inside the loop, while the follower's thread waits."""
        settled, self._settled = self._settled, {}
        for key, (partition, told) in settled.items():
            if not self._closed.is_set():
                self._hosted[key] = partition
                self.failed.pop(key, None)
                # Settings come before the assignment: once min.insync.replicas is raised, an ISR smaller than that must
                # not advance the high watermark, as a replica that left the ISR still counts as eligible to lead.
                if partition.config != told.config:
                    partition.configure(told.config)
                partition.assign(told.assignment, told.peers, boot_ms(), wall_ms())
            elif not partition.closed:  # it was opened since `close`
                partition.log.close()
                self._locks.release(key)

    def _drop(self, key: Key, error: str, message: str, delete: bool) -> None:
        if not self._closed.is_set():
            hosted = self._hosted.pop(key)
            try:
                hosted.close(error, message)
                if delete:
                    self._directories.removed(hosted.directory, hosted.log.discard())
                else:
                    hosted.log.close()
            finally:
                self._locks.release(key)

    def unlock(self) -> None:
        """Gives back the locks on logs, once nothing is opened any more."""
        self._locks.close()
        self._directories.removal.stop()

    def close(self) -> None:
        """Serves nothing any more. Inside the loop; `close_logs` follows."""
        self._closed.set()
        self.closed_cleanly = self.has_opened_all
        for hosted in self._hosted.values():
            hosted.close("NotLeaderOrFollower", "this replica actor is shutting down")

    def close_logs(self) -> None:
        """Flushes, so that the next start needs no recovery. Not on the loop, which sends clients on meanwhile."""
        for key, hosted in self._hosted.items():
            try:
                hosted.log.close()
            except (RayQueueError, OSError) as error:
                log.error("%r is not closed cleanly: %s", hosted, error)
                self.closed_cleanly = False
            self.sound &= hosted.log.sound
            self._locks.release(key)
        self.closed_cleanly &= self.sound
        self._hosted.clear()
        self._registered = False
