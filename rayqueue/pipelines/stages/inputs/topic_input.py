"""The input of `map_topic`: the partitions of a topic that the stage's group assigns to a worker.

Each partition is a lane, and the resent dead letters are another one. The group stores the positions, and the metadata
of its offsets stores the stage's counters, and the finished ranges that a replay leaves out.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rayqueue.client.admin.queues import DeadLetter
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.client.conversion.record_layout import KEY, key_column_of
from rayqueue.client.record_text.printed_records import table_records
from rayqueue.common.format.json.json_columns import encode_json
from rayqueue.common.protocol.backlog import UNLIMITED_ROOM, Room
from rayqueue.common.protocol.dead_letters import SUPERSEDED, Failure, RecordContent, build_dead_letter, error_text
from rayqueue.common.protocol.offset_ranges import OffsetRanges, count_offsets, difference, union
from rayqueue.common.protocol.replica import EARLIEST_TIMESTAMP
from rayqueue.common.protocol.stage_progress import StageProgress
from rayqueue.common.protocol.stages import join_targets
from rayqueue.common.util.error_text import summary
from rayqueue.consumer import Consumer, InternalConsumer
from rayqueue.errors import OffsetOutOfRange, RayQueueError, RequestTimeout, UndecodableValue
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.datasets.record_consumer import RecordConsumer
from rayqueue.pipelines.stages.calls import CallFailed, Cause
from rayqueue.pipelines.stages.checkpoint import Checkpoint, Counts
from rayqueue.pipelines.stages.inputs.interface import InputFailed, OwnershipListener, ReadRecords, ReadResult
from rayqueue.pipelines.stages.inputs.resending import (
    RESEND_CHECK_INTERVAL_S,
    LetterConverter,
    Resender,
    ResentLetters,
    source_of,
)
from rayqueue.pipelines.stages.inputs.tombstones import TombstonePolicy
from rayqueue.pipelines.stages.inputs.topic_columns import TopicColumns
from rayqueue.pipelines.stages.records import RESENT_LANE, Lane, Records
from rayqueue.pipelines.stages.spec import MAX_RETRY_DELAY_S, StageSpec
from rayqueue.pipelines.stages.timer import Timer
from rayqueue.producer import Producer
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.stage")

READ_RECORD_TIMEOUT_S = 30.0
# The owner of this partition also processes the resent letters, and stores their position with its offset.
RESEND_PARTITION = 0


class _Commit(NamedTuple):
    """What the group stores for one partition."""

    offset: int | None
    progress: StageProgress


@dataclass
class _Resending:
    """The state of the resent letters in the worker that owns partition 0.

    Attributes:
        taken: The letters in the lane `RESENT_LANE`, or None.
        is_committed: Whether all of those have been committed.
        backoff: The worker does not ask for letters while this timer runs.
        problem: Why it cannot read them, or "".
    """

    taken: ResentLetters | None = None
    is_committed: bool = False
    backoff: Timer = field(default_factory=Timer)
    problem: str = ""


class TopicInput:
    """Implements `StageInput` with a member of the stage's consumer group."""

    def __init__(self, spec: StageSpec, columns: TopicColumns) -> None:
        self._spec = spec
        self._columns = columns
        settings = {"auto_offset_reset": "earliest", "client_id": "rayqueue-stage", **spec.consumer_settings}
        config = dict(**spec.connection, **settings, group_id=spec.group_id, enable_auto_commit=False)
        options = ConsumerOptions(
            create_layout=columns.create_layout,
            # `auto_offset_reset` applies only to partitions without a committed offset.
            out_of_range_reset="none" if spec.on_missing == "error" else "earliest",
            is_supervised=True,
            columns=columns.selected,
            on_deleted=self._add_gap,
        )
        self._gaps: dict[int, list[range]] = {}  # The deleted offsets that the consumer has skipped, by partition.
        self._consumer = InternalConsumer(options, config)
        self._record_reader = RecordReader(spec.source, spec.connection)
        self._resender = Resender(spec, self._consumer)
        self._letter_converter = LetterConverter(spec, columns, self._consumer)
        self._resending = _Resending()
        self._committed: dict[int, _Commit] = {}  # By partition.
        self._uncommitted: dict[int, _Commit] = {}  # What the open transaction changes.
        # The finished ranges of each partition at its assignment. They outlast the commits that remove them.
        self._finished: dict[int, OffsetRanges] = {}

    @property
    def forwards_tombstones(self) -> bool:
        return self._columns.tombstones is TombstonePolicy.FORWARD

    @property
    def omitted_fields(self) -> tuple[str, ...]:
        return self._columns.omitted_fields

    @property
    def misses_schema_change(self) -> bool:
        """Whether another deployment could give the function other columns."""
        return self._columns.is_outdated and self._spec.columns is None

    @property
    def problem(self) -> str:
        return self._resending.problem

    def start(self, listener: OwnershipListener) -> None:
        def on_revoke(_: Consumer, revoked: list[TopicPartition]) -> None:
            partitions = [each.partition for each in revoked]
            listener.on_revoked([*partitions, RESENT_LANE] if RESEND_PARTITION in partitions else partitions)
            self._forget(partitions)

        self._consumer.subscribe(self._spec.source, on_revoke=on_revoke, on_lost=lambda *_: listener.on_lost())

    def _forget(self, partitions: Collection[int]) -> None:
        for partition in partitions:
            self._committed.pop(partition, None)
            self._finished.pop(partition, None)
        if RESEND_PARTITION in partitions:
            self._resending = _Resending()

    def rewind(self) -> None:
        self._consumer.seek_to_committed()
        self._forget([RESEND_PARTITION, *self._committed])

    def close(self) -> None:
        self._consumer.close()
        self._record_reader.close()

    # Reading

    def read(
        self, max_records: int, paused: Collection[Lane], timeout_s: float, room: Room = UNLIMITED_ROOM
    ) -> ReadResult:
        parts: list[ReadRecords] = []
        if self._resending.is_committed:
            # This result omits the lane. The state machine then forgets its position before the next letters arrive.
            self._resending = _Resending()
        else:
            if max_records:
                parts = self._take_resent_letters()
            parts = parts or self._consume(max_records, paused, timeout_s)
        self._pass_finished_ranges()
        positions = self._consumer.known_positions()
        if self._resending.taken is not None:
            positions[RESENT_LANE] = self._resending.taken.end
        return ReadResult(parts, positions)

    def _consume(self, max_records: int, paused: Collection[Lane], timeout_s: float) -> list[ReadRecords]:
        try:
            if not max_records:  # This runs the callbacks, and raises the same errors as a call that takes records.
                self._consumer.wait_for_result(lambda: None, 0.0)
                return []
            self._pause_only(paused)
            table = self._consumer.consume_arrow(max_records, timeout_s)
        except OffsetOutOfRange as error:
            reason = f"The input topic no longer has the stage's next record{self._describe_missed()}"
            advice = "To continue with its oldest record, deploy the stage with on_missing='earliest'."
            raise InputFailed(CallFailed.of_deployment(reason, advice, error)) from error
        except UndecodableValue as error:  # Decoding the record again would have the same result.
            record = Records.unreadable(error.partition, f"{error.topic}-{error.partition}", error.offset)
            pending = self._without_finished([record])
            self._consumer.seek(TopicPartition(error.topic, error.partition, error.offset + 1))
            return [ReadRecords(record, CallFailed.of(Cause.RECORD, error))] if pending else []
        try:
            pending = self._without_finished(list(self._columns.records_by_partition(table)))
            return [part for records in pending for part in self._columns.until_tombstone(records)]
        except Exception:  # A lookup can fail, after which the same records must be read again.
            self._consumer.driver.run(self._consumer.core.discard_latest_result())
            raise

    def _without_finished(self, parts: list[Records]) -> list[Records]:
        """Removes the records that a replay leaves out. A read does not stop at the end of a replayed range."""
        self._look_up({records.lane for records in parts})
        pending = []
        for records in parts:
            if finished := self._finished.get(records.lane):
                finished_rows = [(start, end) for start, end in records.positions.searchsorted(finished).tolist()]
                pending += [records.slice(*rows) for rows in difference([(0, len(records))], finished_rows)]
            else:
                pending.append(records)
        return pending

    def _pass_finished_ranges(self) -> None:
        """Moves each partition that has reached a finished range to the end of that range."""
        if not self._finished:
            return
        for partition, position in self._consumer.known_positions().items():
            for start, end in self._finished.get(partition, ()):
                if start <= position < end:
                    self._consumer.seek(TopicPartition(self._spec.source, partition, end))

    def _describe_missed(self) -> str:
        """Returns a clause with the number of deleted offsets, or "" if the log ends before the position instead."""
        positions = self._consumer.known_positions()
        with connect(self._spec.connection) as (metadata, _):
            starts = metadata.list_offsets(self._spec.source, dict.fromkeys(positions, EARLIEST_TIMESTAMP))
        missed = sum(max(0, starts[partition] - position) for partition, position in positions.items())
        return f", and this worker has missed up to {missed} records" if missed else ""

    def _add_gap(self, partition: int, gap: range) -> None:
        """Keeps skipped offsets until a commit passes them. After a rewind, a gap replaces those that it covers."""
        commit = self._committed.get(partition)
        counted_until = 0 if commit is None or commit.offset is None else commit.offset
        earlier = [one for one in self._gaps.get(partition, ()) if counted_until < one.stop <= gap.start]
        self._gaps[partition] = [*earlier, gap]

    def _count_missed(self, partition: int, start: int, end: int) -> int:
        """Returns how many offsets from `start` to `end` the consumer has skipped because they were deleted."""
        gaps = [(max(start, gap.start), min(end, gap.stop)) for gap in self._gaps.get(partition, ())]
        return count_offsets(difference(gaps, self._finished.get(partition, ()))) if gaps else 0

    def _pause_only(self, paused: Collection[Lane]) -> None:
        states = list(self._consumer.core.subscriptions.assignment.values())
        to_pause = [state.key for state in states if state.partition in paused and not state.paused]
        to_resume = [state.key for state in states if state.partition not in paused and state.paused]
        if to_pause:
            self._consumer.pause(to_pause)
        if to_resume:
            self._consumer.resume(to_resume)

    def _take_resent_letters(self) -> list[ReadRecords]:
        """Returns the next resent letters, if the worker owns partition 0 and has committed the earlier ones."""
        resending = self._resending
        if (
            resending.taken is not None
            or resending.backoff.is_running(time.monotonic())
            or RESEND_PARTITION not in self._consumer.known_positions()
        ):
            return []
        try:
            self._look_up([RESEND_PARTITION])
            taken = self._resender.take(self._committed[RESEND_PARTITION].progress.resend_position)
            parts = [] if taken is None else self._letter_converter.convert(list(taken.letters.values()))
        except RayQueueError as error:  # The records of the source must not wait for the letters.
            resending.backoff = Timer(time.monotonic() + MAX_RETRY_DELAY_S)
            resending.problem = f"It cannot read the dead letters that were resent: {summary(error)}."
            log.warning("The stage %r tries again later. %s", self._spec.label, resending.problem)
            return []
        # Without a dead-letter topic, only a request from before the deployment can be waiting.
        interval_s = RESEND_CHECK_INTERVAL_S if self._spec.dead_letter_topic else MAX_RETRY_DELAY_S
        resending.backoff = Timer(time.monotonic() + interval_s)
        resending.problem = ""
        resending.taken = taken
        return parts

    # Writing

    def build_letter(self, record: Records, error: CallFailed, attempts: int) -> RecordContent:
        """Returns the dead letter of a record in `ReadResult.parts` that is not committed."""
        content: RecordContent | str
        # A resent letter has failed again. The new letter names the original record, which may be deleted by now.
        if record.is_resent:
            letter = self._resent_letter(record.start)
            partition, offset = source_of(letter)
            content = RecordContent(letter.key, letter.value, letter.headers)
            timestamp_ms = letter.source_timestamp
        else:
            partition = record.lane
            offset = record.start
            content, timestamp_ms = self._record_reader.read(partition, offset)
        failure = Failure(
            self._spec.group_id, self._spec.source, partition, offset, attempts, error.report, timestamp_ms
        )
        return build_dead_letter(failure, content)

    def _resent_letter(self, offset: int) -> DeadLetter:
        assert self._resending.taken is not None
        return self._resending.taken.letters[offset]

    def add_progress(self, checkpoint: Checkpoint, producer: Producer) -> None:
        partitions = {RESEND_PARTITION if lane == RESENT_LANE else lane for lane in checkpoint.positions}
        self._look_up(partitions)
        self._uncommitted = {}
        for partition in partitions:
            commit = self._next_commit(partition, checkpoint)
            # The first checkpoint after a rebalance usually repeats what the group has already stored.
            if commit != self._committed[partition]:
                self._uncommitted[partition] = commit
        if self._uncommitted:
            offsets = [
                TopicPartition(self._spec.source, partition, commit.offset, commit.progress.encode())
                for partition, commit in self._uncommitted.items()
            ]
            # The worker reads ahead, and discards the records of a lost partition itself.
            group = self._consumer.consumer_group_metadata()._replace(has_lost_records=False)
            producer.send_offsets_to_transaction(offsets, group)

    def _look_up(self, partitions: Collection[int]) -> None:
        """Fills `_committed` for partitions whose position is known, so that no transaction can still change them."""
        missing = [(self._spec.source, partition) for partition in partitions if partition not in self._committed]
        for found in self._consumer.committed(missing) if missing else ():
            progress = StageProgress.decode(found.metadata) or StageProgress("")
            if progress.finished:
                self._finished.setdefault(found.partition, union(progress.finished))
            # Both threads look partitions up. The other one may have stored a newer commit in the meantime.
            self._committed.setdefault(found.partition, _Commit(found.offset, progress))

    def _next_commit(self, partition: int, checkpoint: Checkpoint) -> _Commit:
        old_offset, old = self._committed[partition]
        own = checkpoint.counts.get(partition, Counts())
        error = checkpoint.errors.get(partition, "")
        resent = Counts()
        resend_position = old.resend_position
        if partition == RESEND_PARTITION and RESENT_LANE in checkpoint.positions:
            assert self._resending.taken is not None
            resent = checkpoint.counts.get(RESENT_LANE, resent)
            error = checkpoint.errors.get(RESENT_LANE, error)
            resend_position = self._resending.taken.position_at(checkpoint.positions[RESENT_LANE])
        position = checkpoint.positions.get(partition, 0)
        progress = StageProgress(
            target=join_targets(self._spec.targets),
            name=self._spec.name,
            records_in=old.records_in + own.records_in,
            records_out=old.records_out + own.records_out + resent.records_out,
            dead_letters=old.dead_letters + own.dead_letters + resent.dead_letters,
            error=error_text(error),
            resent=old.resent + resent.records_in,
            resend_position=resend_position,
            missed=old.missed + self._count_missed(partition, old_offset or 0, position),
            finished=difference(old.finished, [(0, position)]) if old.finished else (),
        )
        return _Commit(checkpoint.positions.get(partition, old_offset), progress)

    def on_committed(self, checkpoint: Checkpoint) -> None:
        self._committed.update(self._uncommitted)
        if RESENT_LANE not in checkpoint.positions:
            return
        try:
            self._resender.store(self._committed[RESEND_PARTITION].progress.resend_position)
        except RayQueueError as error:  # The owner of partition 0 stores it before it takes further letters.
            log.warning("The stage %r failed to store the progress of its resent letters: %s", self._spec.label, error)
        assert self._resending.taken is not None
        self._resending.is_committed = checkpoint.positions[RESENT_LANE] == self._resending.taken.end


class RecordReader:
    """Reads single records of the source again for their dead letters, because a batch can lack some of their parts."""

    def __init__(self, source: str, connection: Mapping[str, Any]) -> None:
        self._source = source
        self._settings = {**connection, "auto_offset_reset": "none", "isolation_level": "read_uncommitted"}
        self._consumer: RecordConsumer | None = None

    def close(self) -> None:
        if self._consumer is not None:
            self._consumer.close()

    def read(self, partition: int, offset: int) -> tuple[RecordContent | str, int | None]:
        """Returns a record or the reason why it is missing, and its time in milliseconds. A typed value is JSON."""
        consumer = self._consumer = self._consumer or RecordConsumer(self._settings)
        consumer.assign([TopicPartition(self._source, partition, offset)])
        try:
            table = consumer.consume_arrow(1, READ_RECORD_TIMEOUT_S)
        except OffsetOutOfRange as error:
            return str(error), None
        finally:
            consumer.unassign()
        record = next(table_records(table), None)
        if record is None:
            raise RequestTimeout(f"Failed to read offset {offset} of {self._source}-{partition} again in time.")
        if record.offset != offset:
            return SUPERSEDED, None
        key = record.key if key_column_of(table.schema) is None else table.columns[KEY][0].as_py()
        value = record.whole_value
        if value is not None and not isinstance(value, bytes):
            value = encode_json(value)
        return RecordContent(key, value, record.headers or []), record.timestamp
