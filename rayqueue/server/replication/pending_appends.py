"""Produce requests and their batches, from their arrival until each batch has an outcome."""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Any

import msgspec

from rayqueue.common.protocol.replica import ProduceBatch, ProduceResult
from rayqueue.errors import RayQueueError
from rayqueue.server.replication.log_validator import ValidatedBatch
from rayqueue.server.replication.producer_quota import Origin

ACKS_ALL = -1


class AppendOrigin(enum.Enum):
    """The writer of a batch, which determines what the leader checks. A client cannot choose it.

    Attributes:
        CLIENT: A producer. Its batches are hostile input.
        CONVERTER: This process, which has converted the batch of a Kafka producer without `JsonCodec`.
        MEMBER: Another process of the cluster.
        MARKER: This process, which has built the marker that a transaction coordinator requested.
        COORDINATOR: A member that writes to an internal topic. It owns the partition's state for one leader epoch, so
            the leader rejects its batches in any other.
    """

    CLIENT = enum.auto()
    CONVERTER = enum.auto()
    MEMBER = enum.auto()
    MARKER = enum.auto()
    COORDINATOR = enum.auto()


class DelayedProduce:
    """A produce request that waits for the outcome of its batches.

    Attributes:
        results: One result for each batch. A result is final only when `remaining` is 0.
        remaining: The number of batches without an outcome.
        has_errors: Whether a batch has failed.
        client: The client that sent the request.
    """

    __slots__ = ("_on_complete", "acks", "client", "deadline_s", "has_errors", "remaining", "results")

    def __init__(
        self, count: int, acks: int, deadline_s: float, on_complete: Callable[[], None], client: Origin
    ) -> None:
        self.results: list[Any] = [None] * count
        self.remaining = count
        self.has_errors = False
        self.acks = acks
        self.deadline_s = deadline_s
        self._on_complete: Callable[[], None] | None = on_complete
        self.client = client

    def complete(self) -> None:
        """Records that one batch has succeeded."""
        self.remaining -= 1
        if not self.remaining:
            # The callback reads the results from this object. Keeping it would keep the request in a reference cycle.
            on_complete, self._on_complete = self._on_complete, None
            assert on_complete is not None
            on_complete()

    def fail(self, index: int, error: RayQueueError, appended: bool = False) -> None:
        """Records that the batch at `index` has failed. `appended` means that it may still be committed."""
        self.results[index] = ProduceResult(-1, -1, error.code, str(error), appended)
        self.has_errors = True
        self.complete()


class PendingBatch(msgspec.Struct):
    """A batch that waits to be appended.

    Attributes:
        validated: The result of the validation, or None while it runs on another thread.
        transaction_number: The number under which the transaction coordinator has confirmed the batch, or None.
        limits_records: Whether `max.message.bytes` applies to each record.
        is_outdated: Whether the batch has failed its `schema_check`. The leader still acknowledges it as a duplicate.
    """

    request: DelayedProduce
    index: int
    batch: ProduceBatch
    origin: AppendOrigin
    validated: ValidatedBatch | RayQueueError | None
    transaction_number: int | None = None
    limits_records: bool = True
    is_outdated: bool = False
