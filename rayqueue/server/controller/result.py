"""The result that each request handler of the controller returns.

All consequences of one event go into one metadata entry. Otherwise a new coordinator could see that a process was lost
but never elect its replacements.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rayqueue.common.metadata.records import (
    ActorKey,
    Record,
)


@dataclass(frozen=True)
class ControllerResult:
    """The result of a request handler. A handler changes nothing itself.

    Attributes:
        records: The records to append atomically.
        response: The response to send when they are committed. The controller sets `ChangeResponse.index`.
        awaited_actors: Returns the replica actors that must apply the records before the response is sent. It is
            called again after later records, because leaders can change in the meantime.
        await_disconnected: Whether to wait also for actors that have no session.
        timeout_ms: The maximum time to wait.
        on_timeout: Builds the response if some actors have not applied the records in time, from the original response
            and those actors. Without it, the request fails with `RequestTimeout`.
        expires_when_fenced: Whether the time ends when an awaited actor is fenced before it has applied the records.
    """

    records: list[Record]
    response: Any
    awaited_actors: Callable[[], frozenset[ActorKey]] = frozenset
    await_disconnected: bool = False
    timeout_ms: int = 30_000
    on_timeout: Callable[[Any, frozenset[ActorKey]], Any] | None = None
    expires_when_fenced: bool = False
