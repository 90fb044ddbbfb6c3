"""Drives a `SharePartition` and a `ShareCoordinatorShard` for tests."""

from __future__ import annotations

from itertools import count
from typing import Any

from msgspec.structs import replace

from rayqueue.common.config.group import GroupConfig
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.share import (
    NO_SEQUENCE,
    Acknowledgement,
    AcknowledgeType,
    LoadShareStateRequest,
    ShareState,
    WriteShareStateRequest,
)
from rayqueue.errors import RayQueueError
from rayqueue.server.coordinator_runtime.records import EncodedRecord
from rayqueue.server.coordinator_runtime.shard import Append, Committed, Elected, Loaded, Replay, Request, Respond
from rayqueue.server.share.coordinator import ShareCoordinatorShard
from rayqueue.server.share.share_partition import Now, SharePartition

KEY = GroupPartition(b"topic".ljust(16, b"."), 0)
LOCK_MS = 1_000
WALL_OFFSET_MS = 1_700_000_000_000


def canonical(state: ShareState) -> ShareState:
    """Returns a state whose batches are in the order of their offsets."""
    return replace(state, batches=sorted(state.batches, key=lambda batch: batch.first_offset))


class Coordinator:
    """A loaded shard whose appends are committed immediately."""

    def __init__(self, log: list[EncodedRecord] | None = None, *events: object) -> None:
        self.machine = ShareCoordinatorShard()
        self.log = list(log or [])
        for event in (*events, Elected(1), Replay(list(self.log)), Loaded()):
            self.step(event)

    def step(self, event: object) -> list[Any]:
        """Handles an event, and returns the responses."""
        responses = []
        effects = self.machine.step(event, 0, 0)
        self.machine.validate()
        for effect in effects:
            if isinstance(effect, Append):
                self.log += effect.records
                responses += self.step(Committed(effect.number))
            elif isinstance(effect, Respond):
                responses.append(effect.response)
        return responses

    def call(self, message: Any) -> Any:
        """Returns the response to a request, or raises its error."""
        (response,) = self.step(Request(None, message))
        if isinstance(response, RayQueueError):
            raise response
        return response

    def load(
        self, owner: str, epoch: int = 1, key: GroupPartition = KEY, partition_count: int = 1, start: int = 0
    ) -> ShareState:
        return canonical(self.call(LoadShareStateRequest("g", key, owner, epoch, partition_count, start)))

    def write(self, owner: str, sequence: int, change: ShareState | None, key: GroupPartition = KEY) -> None:
        self.call(WriteShareStateRequest("g", key, owner, sequence, change))


class Leader:
    """A share partition that stores its changes in a coordinator.

    Args:
        is_queue: Whether the partition belongs to a queue.
        settings: Fields of `GroupConfig`. None stands for the declared default.
    """

    def __init__(self, high_watermark: int = 100, is_queue: bool = False, **settings: Any) -> None:
        self._is_queue = is_queue
        defaults = {"share_record_lock_duration_ms": LOCK_MS, "errors_deadletterqueue_topic_name": "dead"}
        defaults |= {"share_delivery_count_limit": 5, "share_retry_backoff_ms": 0}
        given = defaults | settings
        self.config = GroupConfig.parse({name: value for name, value in given.items() if value is not None})
        self.high_watermark = high_watermark
        self.now = Now(0, WALL_OFFSET_MS)
        self.coordinator = Coordinator()
        self._epochs = count(1)
        self._load()

    def _load(self) -> None:
        epoch = next(self._epochs)
        self._owner, self._sequences = f"owner {epoch}", count(1)
        state = self.coordinator.load(self._owner, epoch)
        self.machine = SharePartition(self.config, state, epoch, self.now, self._is_queue)

    def store(self) -> None:
        self.machine.validate()
        if self.machine.has_changes:
            self.coordinator.write(self._owner, next(self._sequences), self.machine.take_change())

    def fail_over(self, clock_step_ms: int = 0) -> None:
        """Stores the changes, and then replaces both the coordinator and the leader."""
        self.store()
        self.now = self.now._replace(wall_ms=self.now.wall_ms + clock_step_ms)
        self.coordinator = Coordinator(self.coordinator.log)
        self._load()

    def advance(self, duration_ms: int) -> None:
        self.now = Now(self.now.monotonic_ms + duration_ms, self.now.wall_ms + duration_ms)
        self.machine.expire(self.now)
        self.machine.validate()

    def acquire(self, member_id: str, max_records: int, sends: bool = True, **options: Any) -> dict[int, int]:
        """Returns the delivery count of each acquired offset. With `sends`, the records also leave the leader."""
        ranges = self.machine.acquire(member_id, max_records, self.high_watermark, self.now, **options).ranges
        if sends:
            assert all(self.machine.confirm_delivery(member_id, records, self.now) for records in ranges)
        self.machine.validate()
        return {offset: delivery_count for first, end, delivery_count in ranges for offset in range(first, end)}

    def acknowledge(
        self, member_id: str, first: int, end: int, kind: AcknowledgeType, sequence: int = NO_SEQUENCE, **fields: Any
    ) -> RayQueueError | None:
        call = [Acknowledgement(first, end, kind, **fields)]
        (error,) = self.machine.acknowledge(member_id, [call], self.now, sequence)
        self.machine.validate()
        return error

    def archiving(self) -> list[int]:
        """Returns the offsets that wait for their dead letters."""
        return [offset for one in self.machine.archiving() for offset in range(one.first_offset, one.end_offset)]
