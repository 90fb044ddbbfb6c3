"""What goes into the coordinator's machine, and what comes out.

    Call, Committed, WatchStarted, WatchEnded, Applied, Stalled, Tick  ->  machine

    machine  ->  Append, Publish, Reply, Refuse, Warn

Effects are performed in the order given. `node` answers `Append` with `Committed` once the records are durable.
"""

from __future__ import annotations

from typing import Any

import msgspec

from rayqueue.coordination.records import Record
from rayqueue.errors import RayQueueError

# --- events ---------------------------------------------------------------------------------------------------------


class Call(msgspec.Struct, frozen=True):
    """A request from outside. `call` names it until it is answered by Reply or Refuse, exactly once."""

    call: int
    request: Any  # a message of protocol.messages


class Committed(msgspec.Struct, frozen=True):
    """All records below index `end` are durable."""

    end: int


class WatchStarted(msgspec.Struct, frozen=True):
    """A process (by incarnation) has opened a stream of the metadata log; it may have several open for a moment."""

    watcher: str


class WatchEnded(msgspec.Struct, frozen=True):
    """One of its streams has ended."""

    watcher: str


class Applied(msgspec.Struct, frozen=True):
    """A process has acted on the metadata log below `index`."""

    watcher: str
    index: int


class Stalled(msgspec.Struct, frozen=True):
    """The coordinator's process stood still for a while: streams that end now ended because of that."""


class Tick(msgspec.Struct, frozen=True):
    """Time has passed: `next_deadline_ms` was reached."""


Event = Call | Committed | WatchStarted | WatchEnded | Applied | Stalled | Tick

# --- effects --------------------------------------------------------------------------------------------------------


class Append(msgspec.Struct, frozen=True):
    """Write these records at the end of the metadata log, and make them durable: then `Committed`."""

    records: list[Record]


class Publish(msgspec.Struct, frozen=True):
    """Watchers may be sent the records below index `end`."""

    end: int


class Reply(msgspec.Struct, frozen=True):
    """Answers a call. is_read: a majority has to be heard first, see `machine`."""

    call: int
    response: Any
    is_read: bool


class Refuse(msgspec.Struct, frozen=True):
    """Answers a call with an error. It has changed nothing, unless the error is RequestTimeout: then nobody knows.
    is_read: as in Reply."""

    call: int
    error: RayQueueError
    is_read: bool


class Warn(msgspec.Struct, frozen=True):
    """Something that an operator must not overlook."""

    message: str


Effect = Append | Publish | Reply | Refuse | Warn
