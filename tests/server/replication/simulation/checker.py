"""The invariants of replicated partitions. A violation raises `AssertionError`.

The checker keeps the *committed log* of each partition, which grows whenever a leader's high watermark passes its end.

* Only one process leads in a leader epoch, and its followers append only records from its log.
* A new leader and every member of the ISR have all committed records.
* The ISR that a leader waits for includes the controller's ISR.
* A high watermark decreases only with a truncation, and a log equals the committed log below it.
* A producer's batches are committed once and in order, and `acks=all` is acknowledged only after the commit.
* Consumers read only committed records, and skip only those that compaction may remove.
* A log has the latest committed value of each key, so a deleted key never returns.
* A replica quarantines its log only outside the ISR, and deletes the quarantine only if a complete copy exists.
* A recovered log has every record that its replica had counted as synced, and no record that was truncated or deleted.
* The scrubber and the compression find damage only where a fault has caused it.
* Their finding removes a replica from the ISR only if `min.insync.replicas` members remain.
* No replica is removed while one with a reported finding remains.

A tiered topic has further invariants.

* A replica deletes local records only below the committed end of the store, and a leader appends only from there on.
* A leader serves every record that neither a client nor the total retention has deleted, and no deleted record returns.
* A leader reports no leader epoch as ending before one of its records, even if only the store has that record.

An unclean election can lose committed records. After one, only the checks that do not use the committed log continue.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pyarrow as pa

from rayqueue.common.format.batch_header import (
    ABORT_MARKER,
    CONTROL_BATCH,
    NO_PRODUCER,
    SPARSE_BATCH,
    TRANSACTIONAL,
    BatchHeader,
    IndexEntry,
    parse_valid_entries,
)
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.format.log.batches import decode, unpack_entries
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.metadata.records import PartitionRecord, Record, ReplicaActorRecord
from rayqueue.server.replication.log_health import Damage, LogHealth
from rayqueue.server.replication.partition import Partition
from rayqueue.server.replication.producer_state import ProducerStateManager
from rayqueue.server.replication.unified_log import UnifiedLog
from rayqueue.server.storage.log import Log
from tests.server.replication.simulation import typed_topic
from tests.server.replication.simulation.coordinator import TOPIC_ID, Coordinator
from tests.simulation.framework import Trace

# A key and a value. The value of a tombstone is None.
KeyValue = tuple[bytes, bytes | None]
MARKER: KeyValue = b"marker", None  # It takes the place of a marker's key and value.


class LogRecord(NamedTuple):
    """A record, or the marker of a transaction.

    Attributes:
        attributes: The bits `TRANSACTIONAL`, `CONTROL_BATCH` and `ABORT_MARKER` of its batch.
    """

    leader_epoch: int
    producer_id: int
    producer_epoch: int
    sequence: int
    key_value: KeyValue
    attributes: int

    @staticmethod
    def of(header: BatchHeader, offset: int, key_value: KeyValue) -> LogRecord:
        sequence = header.base_sequence + offset - header.base_offset
        attributes = header.attributes & (TRANSACTIONAL | CONTROL_BATCH | ABORT_MARKER)
        return LogRecord(
            header.leader_epoch, header.producer_id, header.producer_epoch, sequence, key_value, attributes
        )

    @property
    def is_marker(self) -> bool:
        return bool(self.attributes & CONTROL_BATCH)

    @property
    def is_transactional(self) -> bool:
        """Whether it is a record in a transaction."""
        return self.attributes == TRANSACTIONAL


class Outcomes:
    """The outcomes of the transactional records in a sequence of records.

    Attributes:
        by_offset: Whether each record that has a marker is committed.
        open: The offsets of the other records, by producer id.
    """

    def __init__(self) -> None:
        self.by_offset: dict[int, bool] = {}
        self.open: dict[int, list[int]] = {}

    def add(self, offset: int, record: LogRecord) -> None:
        if record.is_transactional:
            self.open.setdefault(record.producer_id, []).append(offset)
        elif record.is_marker:
            is_committed = not record.attributes & ABORT_MARKER
            self.by_offset.update(dict.fromkeys(self.open.pop(record.producer_id, ()), is_committed))

    def is_aborted(self, offset: int) -> bool:
        return not self.by_offset.get(offset, True)


@dataclass
class Replica:
    """What the checker knows about one replica. It survives restarts of the broker.

    Attributes:
        records: The record that was last appended at each offset. Only those from `start` up to `end` exist.
        synced_offset: The replica has counted the records below this offset as synced, and has not truncated them.
        max_end: The records from this offset on were never written, or have been removed durably.
        damaged: A fault has changed the files, and they have not been quarantined.
        lost_in_start: The number of the broker's start in which a power loss may have removed acknowledged records.
            It is reset to 0 when a later process has registered, which informs the controller.
        shortened: The log has lost records in a way that the replica cannot notice, and has not been complete since.
            The replica may become the leader, but its followers must keep their records.
        recovering: The replica was damaged or lost records, and has not been a complete member of the ISR since.
    """

    broker_id: int
    index: int
    records: list[LogRecord | None] = field(default_factory=list)
    start: int = 0
    end: int = 0
    synced_offset: int = 0
    max_end: int = 0
    damaged: bool = False
    lost_in_start: int = 0
    shortened: bool = False
    recovering: bool = False
    partition: ObservedPartition | None = None

    def __str__(self) -> str:
        return f"Replica {self.broker_id} of partition {self.index} (offsets {self.start} to {self.end})"

    def forget_log(self) -> None:
        """Notes that the log's directory was removed or renamed."""
        self.damaged = False
        self.start = self.end = self.synced_offset = 0

    @property
    def is_trusted(self) -> bool:
        """Whether the replica must have all records that the controller believes it to have."""
        return not self.damaged and not self.lost_in_start and not self.shortened


class History:
    """Everything that the leaders of one partition have appended and committed.

    Attributes:
        deletable: The offset below which records may be deleted.
        deleted: The highest offset for which a leader has confirmed `DeleteRecords`.
        had_unclean_election: Whether `committed` has stopped being the truth.
    """

    def __init__(self) -> None:
        self.committed: list[LogRecord] = []
        self.appended: dict[tuple[int, int], LogRecord] = {}  # By leader epoch and offset.
        self.leaders: dict[int, str] = {}  # The incarnation that led each epoch.
        self.inherited: dict[int, list[LogRecord | None]] = {}  # The log of each epoch's leader at its election.
        self.key_offsets: defaultdict[bytes, list[int]] = defaultdict(list)
        self.outcomes = Outcomes()
        self.last_sequences: dict[int, tuple[int, int]] = {}  # The epoch and the sequence, by producer id.
        self.deletable = self.deleted = 0
        self.had_unclean_election = False

    def commit(self, record: LogRecord) -> None:
        epoch, sequence = self.last_sequences.get(record.producer_id, (-1, -1))
        if record.is_marker:
            self.last_sequences[record.producer_id] = max((epoch, sequence), (record.producer_epoch, -1))
        elif record.producer_id != NO_PRODUCER:
            expected = (epoch, sequence + 1) if record.producer_epoch <= epoch else (record.producer_epoch, 0)
            actual = self.last_sequences[record.producer_id] = record.producer_epoch, record.sequence
            assert actual == expected, f"{record} is a duplicate or is out of order. Expected {expected}."
        self.key_offsets[record.key_value[0]].append(len(self.committed))
        self.outcomes.add(len(self.committed), record)
        self.committed.append(record)

    def is_obsolete(self, offset: int) -> bool:
        """Returns whether compaction may remove a committed record."""
        (key, value), is_aborted = self.committed[offset].key_value, self.outcomes.is_aborted
        is_replaced = any(later > offset and not is_aborted(later) for later in self.key_offsets[key])
        return value is None or is_replaced or is_aborted(offset)


class Checker:
    """Observes all replicas, the controller and the clients.

    Attributes:
        produced: The records of each batch that a producer has built, by the body of its Arrow message.
        schemas: The committed versions of the topic's schema.
        compacted: Whether the topic is compacted.
        tiered: Whether the topic is tiered.
        counts: The number of acknowledgements, truncations and other events.
        on_committed: Called when the committed log of a partition has grown.
        on_unusable: Called with a replica whose log has become suspect or cannot be opened, the reason, and whether
            it is suspect.
        on_acknowledged: Called with the records of each batch that was acknowledged with `acks=all`.
    """

    def __init__(self, coordinator: Coordinator, trace: Trace, compacted: bool) -> None:
        self.histories = [History() for _ in coordinator.partitions]
        self.replicas = {
            (broker_id, index): Replica(broker_id, index)
            for broker_id in coordinator.state.brokers
            for index in range(len(self.histories))
        }
        self.produced: dict[bytes, list[KeyValue]] = {}
        self.schemas = SchemaHistory(coordinator.state.topics_by_id[TOPIC_ID].schema)
        self.compacted = compacted
        self.tiered = TOPIC_ID in coordinator.state.remote_logs
        self.counts = Counter(dict.fromkeys(("acks", "reads", "truncations", "quarantines"), 0))
        self.on_committed: Callable[[], None] = lambda: None
        self.on_unusable: Callable[[Replica, str, bool], None] = lambda replica, reason, is_suspect: None
        self.on_acknowledged: Callable[[list[KeyValue]], None] = lambda records: None
        self._coordinator = coordinator
        self._trace = trace
        self._previous = list(coordinator.partitions)
        coordinator.on_commit = self._metadata_committed

    # Replicas

    def appending(self, partition: ObservedPartition, batches: list[LogBatch]) -> None:
        """Records batches before they are written, because a crash during the write can leave some of them."""
        replica, history = partition.replica, self.histories[partition.index]
        base_offset = batches[0].header.base_offset
        if self.tiered and partition.leader is not None and self._is_current(partition):
            uploaded = self._coordinator.remote_pointer(partition.index).end_offset
            assert base_offset >= uploaded, f"{replica} assigns offsets again, because the store ends at {uploaded}."
        replica.max_end = max(replica.max_end, batches[-1].header.last_offset + 1)
        replica.records[base_offset:] = [None] * (base_offset - len(replica.records))
        for batch in batches:
            header = batch.header
            epoch, offsets = header.leader_epoch, range(header.base_offset, header.last_offset + 1)
            if header.attributes & SPARSE_BATCH:
                replica.records += [history.appended[epoch, offset] for offset in offsets]
                continue
            key_values = [MARKER] if header.attributes & CONTROL_BATCH else self._produced_records(batch)
            for offset, key_value in zip(offsets, key_values, strict=True):
                record = LogRecord.of(header, offset, key_value)
                if partition.leader is None:
                    is_inherited = record in history.inherited[partition.leader_epoch][offset : offset + 1]
                    is_new = epoch == partition.leader_epoch and history.appended[epoch, offset] == record
                    assert is_inherited or is_new, f"{replica} appends {record}, which is not in its leader's log."
                history.appended[epoch, offset] = record
                replica.records.append(record)

    def _produced_records(self, batch: LogBatch) -> list[KeyValue]:
        """Returns the records of a batch, which the leader of a typed topic may have converted."""
        if (body := bytes(batch.body)) not in self.produced:
            schema = self.schemas.version(batch.header.schema_version)
            rows = pa.ipc.read_record_batch(pa.py_buffer(batch.metadata + body), schema.stored(batch.header.attributes))
            records = typed_topic.key_values(rows, schema)
            assert records in self.produced.values(), f"No producer has sent the records {records}."
            self.produced[body] = records
        return self.produced[body]

    def recovered(self, replica: Replica, log: Log) -> None:
        """Checks a log that has just been opened, whatever the other replicas have."""
        if not replica.damaged:
            end = log.end_offset
            assert end >= replica.synced_offset, f"{replica} had synced {replica.synced_offset}, but ends at {end}."
            is_empty = log.start_offset == end
            assert is_empty or end <= replica.max_end, f"{replica} has revived the offsets {replica.max_end} to {end}."
            assert is_empty or log.start_offset >= replica.start, f"{replica} has revived offset {log.start_offset}."
        replica.synced_offset = min(replica.synced_offset, log.end_offset)
        replica.max_end = log.end_offset

    def _is_current(self, partition: ObservedPartition) -> bool:
        return self._coordinator.partitions[partition.index].leader_epoch == partition.leader_epoch

    def observe(self, partition: ObservedPartition) -> None:
        """Checks a replica after its process has run."""
        replica, log, leader = partition.replica, partition.log, partition.leader
        if log is None or log.closed or not self._coordinator.partitions:  # The topic may have been deleted.
            return
        history, record = self.histories[partition.index], self._coordinator.partitions[partition.index]
        if not (partition.unified_log.busy or log.failed):
            replica.synced_offset = max(replica.synced_offset, partition.unified_log.syncer.synced_offset)
        if (log.start_offset, log.end_offset) != (replica.start, replica.end):
            has_shrunk = log.end_offset < replica.end
            if self.tiered and log.start_offset > replica.end:
                self.counts["copies of only the tail"] += 1
            replica.start, replica.end = log.start_offset, log.end_offset
            self._trace.add(partition.incarnation, str(replica))
            limit = self._coordinator.remote_pointer(partition.index).end_offset if self.tiered else history.deletable
            assert replica.start <= limit, f"{replica} has deleted records that it must keep."
            if has_shrunk:
                self.counts["truncations"] += 1
                self._check_isr(record)
        was_in_isr, partition.in_isr = partition.in_isr, replica.broker_id in partition.record.isr
        is_readable = not (replica.damaged or log.failed or partition.unified_log.busy)
        if self.compacted and partition.in_isr and not was_in_isr and is_readable:
            self.check_content(replica, log)
        if leader is None:
            return
        is_current = self._is_current(partition)
        if history.leaders.get(partition.leader_epoch) != partition.incarnation:
            first = history.leaders.setdefault(partition.leader_epoch, partition.incarnation)
            assert first == partition.incarnation, f"{first} and {partition.incarnation} led in the same epoch."
            history.inherited[partition.leader_epoch] = replica.records[: replica.end]
            if is_current and not replica.shortened:
                self._check_complete(replica, "leads")
        if is_current:
            assert leader.tracker.maximal_isr.issuperset(record.isr), (
                f"{replica} waits for {sorted(leader.tracker.maximal_isr)}, but the ISR is {record.isr}."
            )
        if is_current and self.tiered:
            self._check_remote_range(partition)

    def _check_remote_range(self, partition: ObservedPartition) -> None:
        """Checks the first offset that a leader serves, and its leader epochs below the start of its local log."""
        replica, history, start = partition.replica, self.histories[partition.index], partition.log_start_offset
        assert start <= history.deletable, f"{replica} serves only the records from offset {start} on."
        assert start >= history.deleted, f"{replica} serves the deleted records from offset {start} on."
        if start < replica.start and not history.had_unclean_election:
            epoch = history.committed[replica.start - 1].leader_epoch
            end = partition.end_of_epoch(epoch)[1]
            assert end >= replica.start, f"{replica} reports that leader epoch {epoch} ends at offset {end}."

    def high_watermark_moved(self, partition: ObservedPartition, old: int, new: int) -> None:
        """Checks a new high watermark, and extends the committed log if it belongs to a leader."""
        self.observe(partition)
        replica, history = partition.replica, self.histories[partition.index]
        if old != new:
            self._trace.add(partition.incarnation, f"The high watermark of partition {partition.index} is {new}")
        assert min(old, replica.end) <= new <= replica.end, f"{replica} moved its high watermark from {old} to {new}."
        if history.had_unclean_election:
            return
        committed, end = history.committed, len(history.committed)
        may_commit = partition.leader is not None or len(partition.record.replicas) == 1
        if may_commit and new > end:
            for record in replica.records[end:new]:
                assert record is not None, f"{replica} has committed records that it never had."
                history.commit(record)
            self.on_committed()
            self._check_isr(self._coordinator.partitions[partition.index])
        assert new <= len(committed), f"{replica} has high watermark {new}, but only {len(committed)} is committed."
        assert replica.records[replica.start : new] == committed[replica.start : new], (
            f"{replica} differs from the committed log below its high watermark {new}."
        )

    def is_complete(self, replica: Replica) -> bool:
        """Returns whether a replica has all committed records from its start offset on."""
        history = self.histories[replica.index]
        start, end = replica.start, len(history.committed)
        is_equal = start <= end <= replica.end and replica.records[start:end] == history.committed[start:]
        return is_equal or history.had_unclean_election

    def _check_complete(self, replica: Replica, role: str) -> None:
        end = len(self.histories[replica.index].committed)
        assert self.is_complete(replica), f"{replica} {role}, but lacks committed records below offset {end}."

    def _check_isr(self, record: PartitionRecord) -> None:
        for broker_id in record.isr:
            replica = self.replicas[broker_id, record.partition]
            replica.shortened = replica.shortened and not self.is_complete(replica)
            if replica.is_trusted:
                self._check_complete(replica, "is in the ISR")
                replica.recovering = False

    def _metadata_committed(self, records: Sequence[Record]) -> None:
        if (topic := self._coordinator.state.topics_by_id.get(TOPIC_ID)) is not None:
            self.schemas.update(topic.schema)
        for record in records:
            if isinstance(record, ReplicaActorRecord):
                for index in range(len(self.histories)):
                    replica = self.replicas[record.broker_id, index]
                    if int(record.incarnation.partition(".")[2]) > replica.lost_in_start:
                        replica.lost_in_start = 0
        for partition in self._coordinator.partitions:
            self.histories[partition.partition].had_unclean_election |= partition.unclean_epoch >= 0
            self._check_isr(partition)
        for old, new in zip(self._previous, self._coordinator.partitions, strict=False):
            self._check_repairs(old, new)
            self._check_removals(old, new)
        self._previous = list(self._coordinator.partitions)

    def _check_repairs(self, old: PartitionRecord, new: PartitionRecord) -> None:
        """Checks that no finding has taken a replica that the partition needs for its writes."""
        for broker_id in set(old.isr).intersection(new.suspect).difference(new.isr):
            replica = self.replicas[broker_id, new.partition]
            if replica.partition is not None and replica.partition.could_postpone_repair:
                self.counts["repairs"] += 1
                minimum = self._coordinator.state.min_insync_replicas(TOPIC_ID)
                assert len(new.isr) >= minimum, f"A finding in {replica} has stopped the writes. The ISR is {new.isr}."

    def _check_removals(self, old: PartitionRecord, new: PartitionRecord) -> None:
        if removed := set(old.replicas) - set(new.replicas):
            damaged = self._coordinator.state.damage(new).keys() & set(new.target or new.replicas)
            assert not damaged, f"The replicas {removed} were removed in favor of the damaged replicas {damaged}."

    def quarantining(self, replica: Replica) -> None:
        """Checks that a replica may give up its log."""
        self.counts["quarantines"] += 1
        record = self._coordinator.partitions[replica.index]
        replica.forget_log()
        if record.unclean_epoch < 0:
            assert replica.broker_id not in record.candidates, f"{replica} is quarantined, but can be elected."

    def found_damage(self, replica: Replica, damage: Damage) -> None:
        """Checks a finding of the scrubber or of the compression."""
        self.counts["findings"] += 1
        assert replica.damaged or not damage.is_in_log, f"{replica} is intact, but is reported: {damage.reason}"

    def deleting_log(self, replica: Replica) -> None:
        """Checks that a replica may delete its log after a reassignment."""
        replica.forget_log()
        replica.shortened = False
        for record in self._coordinator.partitions:
            self._check_isr(record)

    def deleting_quarantine(self, replica: Replica) -> None:
        """Checks that the quarantined files are no longer needed. The replica's new log also counts as a copy."""
        logs = [other for other in self.replicas.values() if other.index == replica.index]
        assert any(map(self.is_complete, logs)), f"{replica} deletes its quarantine, but no log is complete."

    def check_content(self, replica: Replica, log: Log) -> dict[bytes, bytes]:
        """Reads a whole log and compares it with the records that were appended. Returns the value of each key."""
        records: dict[int, KeyValue] = {}
        offset = log.start_offset
        while (found := log.read(offset, 1 << 20, log.end_offset)) is not None:
            records.update(decode_records(found.entries, found.data, self.schemas))
            offset = found.next_offset
        appended, outcomes = {}, Outcomes()
        for offset in range(log.start_offset, log.end_offset):
            record = replica.records[offset]
            assert record is not None, f"{replica} never appended offset {offset}."
            outcomes.add(offset, record)
            if not record.is_marker:
                appended[offset] = record.key_value
        expected, actual = {}, {}
        for offset, (key, value) in appended.items():
            if offset in records or not self.compacted:
                assert records.get(offset) == (key, value), f"{replica} has a wrong record at offset {offset}."
            if not outcomes.is_aborted(offset):
                expected[key] = value
                if offset in records:
                    actual[key] = value
        values = {key: value for key, value in actual.items() if value is not None}
        # A shortened log can have lost the records and the markers for which its cleaner had removed earlier records.
        if not self.histories[replica.index].had_unclean_election and not replica.shortened:
            assert values == {key: value for key, value in expected.items() if value is not None}, (
                f"{replica} has the values {actual} after compaction, but its latest records are {expected}."
            )
        return values

    # Clients

    def acknowledged(self, index: int, base_offset: int, records: list[KeyValue]) -> None:
        """Checks a successful response to a request with `acks=all`."""
        self.counts["acks"] += 1
        self.on_acknowledged(records)
        history = self.histories[index]
        committed = [record.key_value for record in history.committed[base_offset : base_offset + len(records)]]
        assert committed == records or history.had_unclean_election, (
            f"Offset {base_offset} of partition {index} was acknowledged for {records}, but {committed} is committed."
        )

    def consumed(
        self, index: int, start: int, end: int, records: dict[int, KeyValue], read_committed: bool = False
    ) -> None:
        """Checks the records that a consumer has received for the offsets from `start` up to `end`.

        With `read_committed`, the caller must check which transactional records the consumer has skipped.
        """
        self.counts["reads"] += 1
        self.compare_with_committed(index, start, end, records, "A consumer read", read_committed)

    def compare_with_committed(
        self, index: int, start: int, end: int, records: dict[int, KeyValue], subject: str, read_committed: bool = False
    ) -> None:
        """Checks that `records` are the committed records of a range of offsets. `subject` starts each message."""
        history = self.histories[index]
        if history.had_unclean_election:
            return
        assert end <= len(history.committed), f"{subject} uncommitted records of partition {index}."
        for offset in range(start, end):
            record = history.committed[offset]
            if offset in records:
                assert records[offset] == record.key_value, f"{subject} a wrong record at {index}@{offset}."
            elif not record.is_marker and not (read_committed and record.is_transactional):
                is_obsolete = self.compacted and history.is_obsolete(offset)
                assert is_obsolete, f"{subject} no record at {index}@{offset}."


def decode_records(entries: bytes, data: Any, schemas: SchemaHistory) -> dict[int, KeyValue]:
    """Returns the records of consecutive batches by offset. Raises `CorruptRecord` if a CRC does not match."""
    records: dict[int, KeyValue] = {}
    schema = schemas.version(parse_valid_entries(entries)[0].schema_version)
    batches = decode(pa.py_buffer(data), unpack_entries(entries), schema)
    for header, batch in zip(map(IndexEntry.header, parse_valid_entries(entries)), batches, strict=True):
        if header.attributes & CONTROL_BATCH:
            continue
        is_sparse = header.attributes & SPARSE_BATCH
        offsets = batch["offset"].to_pylist() if is_sparse else range(header.base_offset, header.last_offset + 1)
        if schema.typed:
            pairs = typed_topic.key_values(batch, schema)
        else:
            pairs = list(zip(batch["key"].to_pylist(), batch["value"].to_pylist(), strict=True))
        records.update(zip(offsets, pairs, strict=True))
    return records


class ObservedPartition(Partition):
    """A real partition that the checker knows. Its log must be an `ObservedUnifiedLog`.

    Attributes:
        finding: The last damage of the current log that did not have to be repaired at once, or None.
        has_failed: Whether the current log has become suspect for another reason.
    """

    def __init__(self, checker: Checker, *args: Any) -> None:
        super().__init__(*args)
        self.incarnation = self._context.incarnation
        self.replica = checker.replicas[self._context.broker_id, self.index]
        self.replica.partition = self
        self.in_isr = False
        self.checker = checker
        self.finding: Damage | None = None
        self.has_failed = False

    @property
    def could_postpone_repair(self) -> bool:
        return self.finding is not None and not self.has_failed


class ObservedLogHealth(LogHealth):
    """The real health of a log, which reports its findings to the checker."""

    _partition: ObservedPartition

    def found_damage(self, damage: Damage) -> None:
        self._partition.checker.found_damage(self._partition.replica, damage)
        self._partition.finding = damage
        super().found_damage(damage)

    def read_failed(self, damage: Damage) -> bool:
        hands_over = super().read_failed(damage)
        self._partition.has_failed |= not hands_over
        return hands_over

    def become_suspect(self, reason: str, offset: int) -> None:
        self._partition.checker.on_unusable(self._partition.replica, reason, True)
        finding = self._partition.finding
        self._partition.has_failed |= finding is None or finding.reason != reason
        super().become_suspect(reason, offset)

    async def _open_log(self, unclean: bool) -> None:
        self._partition.finding, self._partition.has_failed = None, False
        await super()._open_log(unclean)
        if self._open_error is not None:
            self._partition.checker.on_unusable(self._partition.replica, str(self._open_error), False)

    async def close(self, delete: bool) -> bool:
        has_succeeded = await super().close(delete)
        if delete and has_succeeded:
            self._partition.replica.max_end = 0
        return has_succeeded


class ObservedLog(Log):
    """A real log that reports its truncations to its replica."""

    replica: Replica

    def _truncate(self, end: int, row: int, position: int) -> None:
        self.replica.synced_offset = min(self.replica.synced_offset, end)
        super()._truncate(end, row, position)
        self.replica.max_end = end

    def reset(self, start: int, tombstone_horizon: int | None = None) -> None:
        self.replica.start = min(self.replica.start, start)
        self.replica.synced_offset = min(self.replica.synced_offset, start)
        super().reset(start, tombstone_horizon)


class ObservedUnifiedLog(UnifiedLog):
    """A real log that reports its appends and its high watermarks to the checker."""

    _partition: ObservedPartition

    def attach(self, log: ObservedLog, producers: ProducerStateManager) -> None:
        log.replica = self._partition.replica
        self._partition.checker.recovered(log.replica, log)
        super().attach(log, producers)

    def append(self, log: Log, batches: list[LogBatch], wall_ms: int) -> bytes:
        self._partition.checker.appending(self._partition, batches)
        entries = super().append(log, batches, wall_ms)
        self._partition.checker.observe(self._partition)
        return entries

    def set_high_watermark(self, offset: int) -> None:
        self._partition.checker.high_watermark_moved(self._partition, self.high_watermark, offset)
        super().set_high_watermark(offset)
