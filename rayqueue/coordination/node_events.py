"""What goes into a coordinator as a whole (`node`), and what comes out.

    Call, WatchNews, Tick; of the quorum: a message, Persisted, PeerLost  ->  node

    node  ->  Answer, Replayed, Restored, Snapshotted, Activated, Publish, Note, Warn;
              of the quorum: what is for the disk, Send, StepDown, LeaderKnown

Effects are performed in the order given.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec

from rayqueue.coordination.events import Applied, Call, Publish, Stalled, Tick, Warn, WatchEnded, WatchStarted
from rayqueue.coordination.quorum import events as qe
from rayqueue.coordination.quorum.messages import AnyMessage


class WatchNews(NamedTuple):
    """What the machine of a coordinator that was active in this epoch is to know."""

    epoch: int
    event: WatchStarted | WatchEnded | Applied | Stalled


Event = Call | WatchNews | Tick | AnyMessage | qe.Persisted | qe.PeerLost


class Answer(msgspec.Struct, frozen=True):
    """The response to a call, or its error; it may leave at once."""

    call: int
    answer: Any


class Replayed(msgspec.Struct, frozen=True):
    """The records of one command, encoded, are committed and in the image."""

    records: list[bytes]


class Restored(msgspec.Struct, frozen=True):
    """The image begins anew with these records, which stand for all below `end`."""

    records: list[bytes]
    end: int


class Snapshotted(msgspec.Struct, frozen=True):
    """These records stand for all that was replayed so far."""

    records: list[bytes]


class Activated(msgspec.Struct, frozen=True):
    """This coordinator takes commands, until `StepDown`. All records below `end` are committed."""

    epoch: int
    end: int


class Note(msgspec.Struct, frozen=True):
    """A line for the process's log."""

    message: str


News = Answer | Replayed | Restored | Snapshotted | Activated | Publish | Note | Warn | qe.StepDown | qe.LeaderKnown
Effect = News | qe.Send | qe.DiskEffect
