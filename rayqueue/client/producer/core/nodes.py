"""A replica actor as a producer sees it: the link to it, what it has yet to answer, and the lanes that wait for it."""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

from rayqueue.client.producer.core.effects import DeliverySettings
from rayqueue.client.producer.core.lanes import Batch, Lane
from rayqueue.errors import RayQueueError
from rayqueue.protocol.api import MAX_SHORT_LIST
from rayqueue.protocol.replica import MAX_DECOMPRESSED_REQUEST_BYTES

# A batch of this size travels alone, without a copy; smaller ones of several partitions share a request.
ALONE_BYTES = 128 * 1024

# Batches of a request, each with its `sent` count at that time: the answer does not apply to a batch that was sent
# again since.
Sent = list[tuple[Batch, int]]


class Request(NamedTuple):
    """What has been sent and not been answered."""

    sent_ms: float
    batches: Sent


class Node:
    """See the module.

    Attributes:
        link: the shell's; None: there is none. connecting: one is being opened.
        failures: links that ended or could not be opened, in a row. last_error: of the last one.
        blocked_until_ms: no link is opened before. asked_ms: when the metadata was asked last, because it was silent.
        window: requests it takes unanswered.
        requests: unanswered, in order.
        ready: lanes with batches to send, in the order of their turns.
    """

    __slots__ = ("asked_ms", "blocked_until_ms", "connecting", "failures", "last_error", "link", "ready", "requests",
                 "window")  # fmt: skip

    def __init__(self, window: int) -> None:
        self.link: Any = None
        self.connecting = False
        self.failures = 0
        self.last_error: RayQueueError | None = None
        self.blocked_until_ms = 0.0
        self.asked_ms = 0.0
        self.window = window
        self.requests: deque[Request] = deque()
        self.ready: dict[Lane, None] = {}

    def opened(self, link: Any, window: int) -> None:
        """There is a link."""
        self.link, self.connecting, self.failures, self.blocked_until_ms = link, False, 0, 0.0
        self.window, self.last_error = window, None

    def lost(self, error: RayQueueError, blocked_until_ms: float) -> Sent:
        """There is no link any more, or none could be opened; what was unanswered, in order."""
        self.link, self.connecting = None, False
        self.failures += 1
        self.last_error = error
        self.blocked_until_ms = blocked_until_ms
        requests, self.requests = self.requests, deque()
        return [sent for request in requests for sent in request.batches]

    def next_batches(self, now_ms: float, max_bytes: int) -> list[Batch]:
        """The batches of one request: one a lane, lanes in turn; a large batch alone."""
        batches: list[Batch] = []
        size = decompressed_size = 0
        again: list[Lane] = []
        for lane in list(self.ready):
            batch = lane.next_batch() if lane.blocked_until_ms <= now_ms else None
            if batch is None:
                # An answer, or the end of its backoff, makes it ready again.
                del self.ready[lane]
                continue
            decompressed_size += batch.decompressed_size
            if batches and (
                batch.size >= ALONE_BYTES
                or size + batch.size > max_bytes
                or decompressed_size > MAX_DECOMPRESSED_REQUEST_BYTES
                or len(batches) == MAX_SHORT_LIST
            ):
                break
            lane.send(batch)
            batches.append(batch)
            size += batch.size
            del self.ready[lane]
            if lane.waiting:
                again.append(lane)
            if batch.size >= ALONE_BYTES:
                break
        for lane in again:
            self.ready[lane] = None
        return batches

    def next_deadline_ms(self, settings: DeliverySettings) -> float | None:
        """When it has been silent for too long, or may be connected to."""
        if self.requests:
            sent_ms = self.requests[0].sent_ms
            look_ms = max(sent_ms, self.asked_ms) + settings.silence_ms
            return min(sent_ms + settings.request_timeout_ms, look_ms)
        return self.blocked_until_ms if self.ready and self.link is None and not self.connecting else None

    @property
    def unused(self) -> bool:
        """Whether nothing is left of it: an incarnation that is gone."""
        return self.link is None and not self.connecting and not self.ready

    def validate(self) -> None:
        """The invariants."""
        assert len(self.requests) <= max(self.window, 1)
        assert self.link is not None or not self.requests
