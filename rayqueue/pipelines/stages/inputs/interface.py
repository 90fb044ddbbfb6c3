"""The interface between a stage's worker and the origin of its records.

An input divides its records into lanes, and owns each lane in at most one worker. It stores the position of each lane
in the transaction that has the results, and that transaction must fail if the worker no longer owns the lane. A topic
does this with its consumer group (KIP-447). A source also writes its positions as records (KIP-618).

There are two kinds of input. A topic returns a `ReadResult`, whose records the worker passes to the function. The
worker then tracks their positions, and asks `TopicInput` for the dead letter of a record that fails. A source returns a
`SourceResult`, whose rows, dead letters and positions are ready to be committed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from rayqueue.common.protocol.backlog import UNLIMITED_ROOM, Room
from rayqueue.pipelines.stages.calls import CallFailed
from rayqueue.pipelines.stages.checkpoint import Checkpoint
from rayqueue.pipelines.stages.records import Lane, Records
from rayqueue.producer import Producer


class InputFailed(Exception):
    """The input cannot continue until the user has followed the advice in `failure`."""

    def __init__(self, failure: CallFailed) -> None:
        super().__init__(failure.reason)
        self.failure = failure


class ReadRecords(NamedTuple):
    """Records of one lane. With an error, it is one record that must not reach the function."""

    records: Records
    error: CallFailed | None = None


class ReadResult(NamedTuple):
    """The records that a read of a topic has returned.

    Attributes:
        parts: The next records. Those of each lane are in their order.
        positions: The position after all records that have been read, for each owned lane whose position is known. A
            lane that has ended is omitted once its last position has been committed.
    """

    parts: Sequence[ReadRecords]
    positions: Mapping[Lane, int]


class SourceResult(NamedTuple):
    """The work that a read of a source has finished. It needs no call of a function.

    Attributes:
        shard_count: The number of the ledger's shards that the worker owns. They are the lanes of a source.
        work: The rows and the dead letters with the changes of the ledger, or None if nothing has changed.
        busy_s: The time that the source has spent on that work, in seconds.
    """

    shard_count: int
    work: Checkpoint | None = None
    busy_s: float = 0.0


class OwnershipListener(Protocol):
    """Receives the changes of ownership during `StageInput.read`.

    Both methods return only when no commit for the lanes can follow. The input must not acquire a lane before that.
    """

    def on_revoked(self, lanes: Collection[Lane]) -> None:
        """Commits the finished work of lanes that the input still owns, and forgets them."""

    def on_lost(self) -> None:
        """Discards all work that is not committed, because another worker may own some of the lanes."""


class StageInput(Protocol):
    """The records of one worker. One thread calls `read` and `rewind`, and another one writes."""

    @property
    def forwards_tombstones(self) -> bool:
        """Whether the tombstones in its records go to the targets."""

    @property
    def problem(self) -> str:
        """Why it keeps retrying, or "". Any thread may read it."""

    def start(self, listener: OwnershipListener) -> None:
        """Begins to acquire lanes. Until then, the input does not affect any other worker."""

    def read(
        self, max_records: int, paused: Collection[Lane], timeout_s: float, room: Room = UNLIMITED_ROOM
    ) -> ReadResult | SourceResult:
        """Returns records as soon as there are some. With `max_records=0`, it only takes part in rebalances.

        `room` limits the rows of a source. The records of a topic take no room until the worker calls the function.

        Raises:
            InputFailed: The input cannot continue.
            RayQueueError: If the error is retriable, the call has had no effect and is repeated.
        """

    def rewind(self) -> None:
        """Continues all lanes at their committed positions."""

    def add_progress(self, checkpoint: Checkpoint, producer: Producer) -> None:
        """Adds the positions and the figures of a checkpoint to the producer's open transaction."""

    def on_committed(self, checkpoint: Checkpoint) -> None:
        """Records that the transaction of the last `add_progress` has been committed."""

    def close(self) -> None:
        """Gives up all lanes without a commit."""
