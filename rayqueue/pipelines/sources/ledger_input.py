"""The input of a source. It reads and writes the ledger for a `LedgerState`, whose module has the rules."""

# Decision: `LedgerInput.read` returns finished work. The worker's state machine decides about commits, rebalances and
#   the stop, but its schedule of calls stays empty.
# Reason: The checksum and the position of a file must describe exactly the committed rows. The schedule could divide a
#   batch anywhere, and it would blame a row for the death of a worker.

from __future__ import annotations

import random
import time
from collections.abc import Collection

from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.common.protocol.backlog import UNLIMITED_ROOM, Room
from rayqueue.common.protocol.replica import EARLIEST_TIMESTAMP, LATEST_TIMESTAMP
from rayqueue.common.util.commands import advised
from rayqueue.consumer import Consumer, InternalConsumer
from rayqueue.errors import RayQueueError
from rayqueue.pipelines.datasets.connection import connect
from rayqueue.pipelines.sources.ledger_state import LedgerState
from rayqueue.pipelines.sources.source import Source, Step
from rayqueue.pipelines.stages.checkpoint import Checkpoint
from rayqueue.pipelines.stages.inputs.interface import InputFailed, OwnershipListener, SourceResult
from rayqueue.pipelines.stages.records import Lane
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.runner import cannot_continue
from rayqueue.producer import Producer
from rayqueue.types import TopicPartition

_COLUMNS = ("partition", "key", "value")
# The status reports a problem when this many rows or files in a row have become dead letters.
MAX_LETTERS_IN_A_ROW = 10


class LedgerInput:
    """Implements `StageInput` for a source. Its shards are the lanes.

    Args:
        spec: The stage.
        source: The system to read.
        poll_interval_s: The time between the end of a poll and the start of the next one.
    """

    forwards_tombstones = False

    def __init__(self, spec: StageSpec, source: Source, poll_interval_s: float) -> None:
        self._spec = spec
        self._source = source
        settings = {"client_id": "rayqueue-source", **spec.consumer_settings, "auto_offset_reset": "earliest"}
        settings |= {"group_id": spec.group_id, "enable_auto_commit": False, "isolation_level": "read_committed"}
        self._consumer = InternalConsumer(ConsumerOptions(is_supervised=True), {**spec.connection, **settings})
        # With a fixed start of the round robin, short runs would fill only one partition of the target.
        self._state = LedgerState(spec, source.state, poll_interval_s, random.randrange(2**31))
        self._failure: InputFailed | None = None
        self._letters_in_a_row = 0

    @property
    def problem(self) -> str:
        problem = self._source.problem
        if problem or self._letters_in_a_row < MAX_LETTERS_IN_A_ROW:
            return problem
        return (
            "All of its recent input has failed, so the format or the columns have probably changed. Run "
            f"{advised('stage dead-letters', self._spec.label)} to see the errors and their remedies."
        )

    def start(self, listener: OwnershipListener) -> None:
        def on_revoke(_: Consumer, revoked: list[TopicPartition]) -> None:
            shards = [each.partition for each in revoked]
            listener.on_revoked(shards)
            self._state.release(shards)

        # After a loss, the worker discards the result of the current read, and then calls `rewind`.
        self._consumer.subscribe(self._spec.source, on_revoke=on_revoke, on_lost=lambda *_: listener.on_lost())

    def rewind(self) -> None:
        self._state.release(list(self._state.shards))
        self._failure = None
        self._consumer.seek_to_committed()

    def close(self) -> None:
        self._consumer.close()
        self._source.close()

    # Reading

    def read(
        self, max_records: int, paused: Collection[Lane], timeout_s: float, room: Room = UNLIMITED_ROOM
    ) -> SourceResult:
        if self._failure is not None:
            raise self._failure
        # The read waits for the ledger while shards are loading, and afterwards for the source.
        was_loaded = self._state.is_loaded
        self._read_ledger(0.0 if was_loaded else timeout_s)
        self._load_new_shards()
        positions = self._consumer.known_positions()
        if not self._source.is_polling and (poll := self._state.next_poll(positions, time.monotonic())):
            self._source.begin_poll(poll)
        if not max_records:
            return SourceResult(len(self._state.shards))
        step = Step(room)
        started_s = time.monotonic()
        waited_s = 0.0
        try:
            waited_s = self._source.read(step, timeout_s if was_loaded and not step.is_full else 0.0)
        except InputFailed as failure:  # The next read raises it, so that the work before the failure is committed.
            self._failure = failure
        except RayQueueError as error:  # The worker must not repeat the call, because the source is past the lost step.
            raise InputFailed(cannot_continue(error)) from error
        self._count_letters(step)
        return SourceResult(
            len(self._state.shards), self._state.complete(step), time.monotonic() - started_s - waited_s
        )

    def _count_letters(self, step: Step) -> None:
        if any(counts.records_out for counts in step.counts.values()):
            self._letters_in_a_row = 0
        self._letters_in_a_row += step.final_letters
        # A user has omitted the failed files, or they belong to another worker now.
        backlogs = map(self._source.state.backlog, self._state.shards)
        if self._letters_in_a_row and self._state.is_loaded and all(each.open_letters == 0 for each in backlogs):
            self._letters_in_a_row = 0

    def _read_ledger(self, timeout_s: float) -> None:
        table = self._consumer.consume_arrow(None, timeout_s, _COLUMNS)
        records = zip(*(column.to_pylist() for column in table.columns), strict=True)
        self._state.on_records(records, self._consumer.known_positions())

    def _load_new_shards(self) -> None:
        """Begins to load each new partition whose position is known. No former owner can commit to it any more."""
        ledger = self._spec.source
        new = [shard for shard in self._consumer.known_positions() if shard not in self._state.shards]
        if not new:
            return
        # The consumer's own lookup would return the last stable offsets instead of the high watermarks.
        with connect(self._spec.connection) as (metadata, _):
            starts = metadata.list_offsets(ledger, dict.fromkeys(new, EARLIEST_TIMESTAMP))
            ends = metadata.list_offsets(ledger, dict.fromkeys(new, LATEST_TIMESTAMP), read_committed=False)
        for found in self._consumer.committed([(ledger, shard) for shard in new]):
            self._consumer.seek((ledger, found.partition), starts[found.partition])
            self._state.begin_loading(found.partition, found.offset or 0, found.metadata, ends[found.partition])

    # Writing

    def add_progress(self, checkpoint: Checkpoint, producer: Producer) -> None:
        ledger = self._spec.source
        for (shard, key), value in checkpoint.ledger_entries.items():
            producer.produce(ledger, value, key, partition=shard)
        offsets = [TopicPartition(ledger, shard, *commit) for shard, commit in checkpoint.ledger_offsets.items()]
        # The worker discards the work of a lost shard itself.
        group = self._consumer.consumer_group_metadata()._replace(has_lost_records=False)
        producer.send_offsets_to_transaction(offsets, group)

    def on_committed(self, checkpoint: Checkpoint) -> None:
        """Does nothing, because the checkpoint contains all progress."""
