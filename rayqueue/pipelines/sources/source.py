"""The interface between a source's ledger and the system that it reads.

A listing, a read or a fetch is discarded if its shard has been released since it began, even if the shard has returned.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any, NamedTuple, Protocol

import numpy as np
import pyarrow as pa

from rayqueue.common.protocol.backlog import UNLIMITED_ROOM, Room
from rayqueue.common.protocol.dead_letters import RecordContent
from rayqueue.pipelines.stages.calls import Result, group_results, join_results
from rayqueue.pipelines.stages.checkpoint import Checkpoint, Counts

Shard = int

# A step ends at this size or after this time, so that the worker can commit and take part in a rebalance.
MAX_STEP_BYTES = 4 << 20
MAX_STEP_S = 0.1

_NO_SOURCE_PARTITIONS = np.empty(0, np.int64)


class Backlog(NamedTuple):
    """What a source has not finished in one shard.

    Attributes:
        lag: The number of files or records that wait, or None if it is unknown.
        failed_files: The number of files that need a person.
        open_letters: The number of dead letters whose rows the target still lacks, or None if the source does not know.
        ignored_files: The number of ignored files that look like data.
        changed_files: The number of the failed files that no longer begin with their written rows.
    """

    lag: int | None
    failed_files: int = 0
    open_letters: int | None = None
    ignored_files: int = 0
    changed_files: int = 0


class _Rows(NamedTuple):
    batch: pa.RecordBatch
    partition: int | None


class Step:
    """The work of one call of `Source.read`. It is committed as a whole, or not at all.

    Attributes:
        counts: What it adds to the figures of each shard.
        resent: The number of dead letters that it has processed again, for each shard. `counts` includes them.
        final_letters: The number of its dead letters that no written row follows.
    """

    def __init__(self, room: Room = UNLIMITED_ROOM) -> None:
        self._room = room
        self._row_count = 0
        self.final_letters = 0
        self.counts: defaultdict[Shard, Counts] = defaultdict(Counts)
        self.resent: defaultdict[Shard, int] = defaultdict(int)
        self._rows: list[_Rows] = []
        self._senders: set[Shard] = set()
        self._work = Checkpoint()

    @property
    def is_full(self) -> bool:
        """Whether the source must add no further rows. Without room in the target, that holds from the start."""
        return self._work.size >= min(MAX_STEP_BYTES, self._room.size) or self._row_count >= self._room.records

    @property
    def shards(self) -> set[Shard]:
        """The shards that the worker must still own when it commits the step."""
        return {*self.counts, *self._senders}

    def add_rows(self, shard: Shard, rows: pa.RecordBatch, partition: int | None = None) -> None:
        """Adds a result of `Target.convert`. Without a partition, the keys or else the order of the steps choose it."""
        self._rows.append(_Rows(rows, partition))
        self._row_count += rows.num_rows
        self.final_letters = 0
        self.counts[shard].records_in += rows.num_rows
        self.counts[shard].records_out += rows.num_rows
        self._work.size += rows.get_total_buffer_size()

    def add_letter(self, shard: Shard, letter: RecordContent, records: int = 1) -> None:
        """Adds a dead letter that stands for a number of records."""
        self._work.letters.append(letter)
        self.final_letters += 1
        self.counts[shard].records_in += records
        self.counts[shard].dead_letters += 1
        self._work.size += len(letter.value or b"") + sum(len(value or b"") for _, value in letter.headers)

    def set_entry(self, shard: Shard, key: bytes, value: bytes | None) -> None:
        """Adds a record or a tombstone to the ledger."""
        self.send(shard, shard, key, value)

    def send(self, sender: Shard, recipient: Shard, key: bytes, value: bytes | None) -> None:
        """Adds a record for any shard. It is committed only if the worker still owns the shard `sender`."""
        self._senders.add(sender)
        self._work.ledger_entries[recipient, key] = value

    def to_checkpoint(self, target: str, round_robin: int) -> Checkpoint:
        """Ends the step, and returns its work without offsets. `round_robin` places the rows without keys."""
        self._work.size += sum(len(value or b"") for value in self._work.ledger_entries.values())
        results = []
        for batch, partition in self._rows:
            sources = np.full(batch.num_rows, round_robin, np.int64) if partition is None else _NO_SOURCE_PARTITIONS
            results.append(Result(target, batch, sources, partition))
        self._work.results += map(join_results, group_results(results))
        return self._work


class SourceState(Protocol):
    """The positions of a source after the steps that it has returned. It does no I/O, and reads no clock.

    A *poll* finds out which input exists. The polls of a worker have increasing numbers from 1.
    """

    def acquire(self, shard: Shard, records: Mapping[bytes, bytes]) -> None:
        """Continues a shard after the latest value for each key in its partition of the ledger."""

    def release(self, shard: Shard) -> None:
        """Forgets a shard, and everything that was read from it."""

    def on_request(self, shard: Shard, key: bytes, value: bytes) -> None:
        """Receives a request that was written after the records that `acquire` has received."""

    def is_caught_up(self, shard: Shard, poll: int) -> bool:
        """Returns whether the steps so far contain all input of a shard that existed when a poll began."""

    def backlog(self, shard: Shard) -> Backlog:
        """Returns what remains after the steps so far."""


class Source(Protocol):
    """Reads the input that belongs to the shards of one worker. One thread calls all methods."""

    @property
    def state(self) -> SourceState:
        """The state machine that decides what the source reads."""

    @property
    def problem(self) -> str:
        """Why it keeps retrying, or "". Any thread may read it."""

    @property
    def is_polling(self) -> bool:
        """Whether the last poll is still in progress."""

    def begin_poll(self, number: int) -> None:
        """Starts a poll without waiting for it."""

    def read(self, step: Step, timeout_s: float) -> float:
        """Adds the next work to a step. Returns the time for which it has waited for input, in seconds.

        Raises:
            InputFailed: The source cannot continue. The step is complete, and is still committed.
        """

    def close(self) -> None:
        """Closes the connections."""


def start_thread[T](function: Callable[..., T], *arguments: Any) -> Future[T]:
    """Runs a function on a daemon thread, because a request to the other system can hang."""
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(function(*arguments))
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, name="rayqueue-source-request", daemon=True).start()
    return result
