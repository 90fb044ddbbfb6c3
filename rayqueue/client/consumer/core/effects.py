"""What the fetch machine is told once (its limits), and what it says must be done (its effects)."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from rayqueue.client.consumer.core.cursor import Cursor
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.replica import FetchRequest, OffsetQuery


class Limits(NamedTuple):
    """Bounds and policies; bytes and ms. `backoff_ms(n)`: the wait after n failures."""

    stream_bytes: int
    partition_bytes: int
    reset: str
    mapped: bool
    metadata_max_age_ms: int
    backoff_ms: Callable[[int], int]


class Open(NamedTuple):
    """Open an exchange; the answer is `on_opened` or `on_closed`."""

    endpoint: Endpoint


class Close(NamedTuple):
    """Close an exchange that nobody needs; it gives no further event."""

    endpoint: Endpoint


class Send(NamedTuple):
    """Send a request on an open exchange."""

    endpoint: Endpoint
    request: FetchRequest


class Refresh(NamedTuple):
    """Ask for metadata of these topics (None: all), not older than `min_index`; the answer is `on_metadata`."""

    topics: list[str] | None
    min_index: int


class LookUp(NamedTuple):
    """Ask the leader for offsets; the answer is `on_offsets` with the same number."""

    number: int
    endpoint: Endpoint
    queries: list[OffsetQuery]


class Repair(NamedTuple):
    """Have the batch at this offset repaired, at this follower or else at the leader; the answer is `Repairs.ended`.
    why, after: what is wrong with it, and the offset after it if that is known, for an error."""

    number: int
    cursor: Cursor
    offset: int
    follower: Endpoint | None
    why: str
    after: int | None


class DropMapping(NamedTuple):
    """Forget the mapped segments of a cursor: they are no longer what it reads."""

    cursor: Cursor


class Warn(NamedTuple):
    """Tell the log."""

    text: str


Effect = Open | Close | Send | Refresh | LookUp | Repair | DropMapping | Warn
