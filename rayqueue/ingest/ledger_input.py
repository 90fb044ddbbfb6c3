"""The input of a source: the shards of its ledger that the stage's group assigns to a worker.

A transaction contains rows, the ledger's entries for those rows, and an offset for each shard that it changes. These
rules make the rows exact:

* The group accepts an offset only from the owner of its partition (KIP-447), so a former owner commits nothing.
* A new owner learns its position in a partition only after all transactions with an offset for it have ended. It then
  looks up the end of the partition, and reads the ledger up to there. It therefore sees every committed entry.

The offset does not influence what a source reads. It is the position that the worker had reached in the ledger before
the last poll whose input is committed. A client can therefore write a request, and wait until the offset has passed it.
"""

from __future__ import annotations

import math
import random
import time
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from rayqueue.client.admin.stages import StageProgress
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.consumer import Consumer, InternalConsumer
from rayqueue.errors import RayQueueError
from rayqueue.ingest.source import Shard, Source, Step
from rayqueue.producer import Producer
from rayqueue.protocol.ledger import REQUEST_PREFIX
from rayqueue.protocol.stages import join_targets
from rayqueue.stage.checkpoint import Checkpoint, Counts
from rayqueue.stage.inputs.interface import InputFailed, OwnershipListener, SourceResult
from rayqueue.stage.records import Lane
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.worker.runner import cannot_continue
from rayqueue.types import TopicPartition

_COLUMNS = ("partition", "key", "value")


class _Poll(NamedTuple):
    """A poll, and the position in the ledger before it."""

    number: int
    position: int


@dataclass
class _OwnedShard:
    """A partition of the ledger that the worker owns.

    Attributes:
        offset: The group's offset after the steps so far.
        progress: The metadata of that offset.
        end: The end of the partition at the time at which the worker has acquired it.
        records: The latest value for each key while the worker is reading up to `end`. Afterwards it is None.
        polls: The polls whose input is not complete yet.
    """

    offset: int
    progress: StageProgress
    end: int
    records: dict[bytes, bytes] | None = field(default_factory=dict)
    polls: deque[_Poll] = field(default_factory=deque)

    @property
    def is_loading(self) -> bool:
        return self.records is not None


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
        self._poll_interval_s = poll_interval_s
        settings = {"client_id": "rayqueue-source", **spec.consumer_settings, "auto_offset_reset": "earliest"}
        settings |= {"group_id": spec.group_id, "enable_auto_commit": False, "isolation_level": "read_committed"}
        self._consumer = InternalConsumer(ConsumerOptions(is_supervised=True), {**spec.connection, **settings})
        self._shards: dict[Shard, _OwnedShard] = {}
        self._polls = 0
        self._next_poll_s = math.inf
        self._is_poll_requested = False
        # The turn selects the partition for rows without keys. With a fixed start, short runs would fill only one.
        self._turn = random.randrange(2**31)
        self._failure: InputFailed | None = None

    @property
    def problem(self) -> str:
        return self._source.problem

    def start(self, listener: OwnershipListener) -> None:
        def on_revoke(_: Consumer, revoked: list[TopicPartition]) -> None:
            shards = [each.partition for each in revoked]
            listener.on_revoked(shards)
            self._release(shards)

        def on_lost(*_: object) -> None:
            listener.on_lost()
            self._release(list(self._shards))

        self._consumer.subscribe(self._spec.source, on_revoke=on_revoke, on_lost=on_lost)

    def _release(self, shards: Collection[Shard]) -> None:
        for shard in shards:
            owned = self._shards.pop(shard, None)
            if owned is not None and not owned.is_loading:
                self._source.release(shard)

    def rewind(self) -> None:
        self._release(list(self._shards))
        self._failure = None
        self._consumer.seek_to_committed()

    def close(self) -> None:
        self._consumer.close()
        self._source.close()

    # Reading

    def read(self, max_records: int, paused: Collection[Lane], timeout_s: float) -> SourceResult:
        if self._failure is not None:
            raise self._failure
        is_loading = not self._shards or any(owned.is_loading for owned in self._shards.values())
        self._read_ledger(timeout_s if is_loading else 0.0)
        self._acquire()
        # The order of the files would depend on their shards if a poll began before all of them are loaded.
        if self._shards and not any(owned.is_loading for owned in self._shards.values()):
            self._poll_if_due()
        if not max_records:
            return SourceResult(len(self._shards))
        step = Step()
        started_s = time.monotonic()
        waited_s = 0.0
        try:
            waited_s = self._source.read(step, 0.0 if is_loading else timeout_s)
        except InputFailed as failure:
            self._failure = failure
        except RayQueueError as error:  # The worker must not repeat the call, because the source is past the lost step.
            raise InputFailed(cannot_continue(error)) from error
        return SourceResult(len(self._shards), self._complete(step), time.monotonic() - started_s - waited_s)

    def _positions(self) -> dict[Shard, int]:
        """Returns the consumer's position in each partition in which it is known."""
        states = list(self._consumer.core.subscriptions.assignment.values())
        return {state.partition: state.position for state in states if state.position is not None}

    def _read_ledger(self, timeout_s: float) -> None:
        table = self._consumer.consume_arrow(None, timeout_s, _COLUMNS)
        for shard, key, value in zip(*(column.to_pylist() for column in table.columns), strict=True):
            owned = self._shards.get(shard)
            if owned is None:  # The partition is new, and `_acquire` returns to its start.
                continue
            if owned.records is not None:
                owned.records[key] = value
            elif key.startswith(REQUEST_PREFIX):
                self._source.on_request(shard, key, value)
                self._is_poll_requested = True

    def _acquire(self) -> None:
        """Begins to load the new shards, and passes the loaded ones to the source."""
        ledger = self._spec.source
        positions = self._positions()
        for shard, owned in self._shards.items():
            if owned.records is not None and positions.get(shard, -1) >= owned.end:
                self._source.acquire(shard, owned.records)
                owned.records = None
                self._is_poll_requested = True
        new = [(ledger, shard) for shard in positions if shard not in self._shards]
        for found in self._consumer.committed(new) if new else ():
            start, end = self._consumer.get_watermark_offsets((ledger, found.partition))
            self._consumer.seek((ledger, found.partition), start)
            progress = StageProgress.decode(found.metadata) or StageProgress("")
            self._shards[found.partition] = _OwnedShard(found.offset or 0, progress, end)

    def _poll_if_due(self) -> None:
        if self._source.is_polling:
            return
        now_s = time.monotonic()
        if self._next_poll_s == math.inf:
            self._next_poll_s = now_s + self._poll_interval_s
        if now_s < self._next_poll_s and not self._is_poll_requested:
            return
        self._polls += 1
        self._next_poll_s = math.inf
        self._is_poll_requested = False
        positions = self._positions()
        for shard, owned in self._shards.items():
            last_position = owned.polls[-1].position if owned.polls else owned.offset
            if positions.get(shard, -1) > last_position:
                owned.polls.append(_Poll(self._polls, positions[shard]))
        self._source.begin_poll(self._polls)

    def _complete(self, step: Step) -> Checkpoint | None:
        """Returns the work of a step with the offsets after it, or None if nothing has changed."""
        work = step.to_checkpoint(self._spec.targets[0], self._turn)
        self._turn += bool(work.results)
        changed = step.shards
        for shard, owned in self._shards.items():
            if owned.is_loading:
                continue
            offset = owned.offset
            while owned.polls and self._source.has_served(shard, owned.polls[0].number):
                offset = owned.polls.popleft().position
            progress = self._next_progress(shard, owned.progress, step)
            if shard in changed or offset != owned.offset or progress != owned.progress:
                owned.offset = offset
                owned.progress = progress
                work.ledger_offsets[shard] = offset, progress.encode()
        return work if work.ledger_offsets else None

    def _next_progress(self, shard: Shard, old: StageProgress, step: Step) -> StageProgress:
        counts = step.counts.get(shard, Counts())
        backlog = self._source.backlog(shard)
        dead_letters = old.dead_letters + counts.dead_letters
        resent = old.resent + step.resent.get(shard, 0)
        if backlog.open_letters is not None:
            resent = max(0, dead_letters - backlog.open_letters)
        return replace(
            initial_progress(self._spec),
            records_in=old.records_in + counts.records_in - step.resent.get(shard, 0),
            records_out=old.records_out + counts.records_out,
            dead_letters=dead_letters,
            resent=resent,
            lag=backlog.lag,
            failed_files=backlog.failed_files,
        )

    # Writing

    def add_progress(self, checkpoint: Checkpoint, producer: Producer) -> None:
        ledger = self._spec.source
        for (shard, key), value in checkpoint.ledger_entries.items():
            producer.produce(ledger, value, key, partition=shard)
        if checkpoint.ledger_offsets:
            offsets = [TopicPartition(ledger, shard, *commit) for shard, commit in checkpoint.ledger_offsets.items()]
            # The worker discards the work of a lost shard itself.
            group = self._consumer.consumer_group_metadata()._replace(has_lost_records=False)
            producer.send_offsets_to_transaction(offsets, group)

    def on_committed(self, checkpoint: Checkpoint) -> None:
        """Does nothing, because the checkpoint contains all progress."""


def initial_progress(spec: StageSpec) -> StageProgress:
    """Returns the metadata of a shard that has had no input."""
    return StageProgress(join_targets(spec.targets), spec.name, origin=spec.source_options["origin"])
