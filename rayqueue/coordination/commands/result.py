"""What a command's handler gives back, and what handlers may know."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rayqueue.config.broker import BrokerConfig
from rayqueue.coordination.records import Record
from rayqueue.coordination.topic_rules import Schemas

# The replica actors by (broker id, slot) that a response waits for.
Actors = frozenset[tuple[int, int]]


@dataclass(frozen=True)
class Result:
    """A handler changes nothing: the machine replays the records, and answers once they are committed.

    Attributes:
        records: to append as one batch; none when nothing changes.
        response: to send; the `index` of a `ChangeResponse` is filled in by the machine.
        waits_for: the response also waits until these replica actors have applied the records; asked anew at each look.
        dead_too: True: also for those whose process is away at present (it will be back), until the timeout.
        timeout_ms: how long to wait for them.
        on_timeout: given the response and those that are still missing then, gives what to send.
    """

    records: list[Record]
    response: Any
    waits_for: Callable[[], Actors] = frozenset
    dead_too: bool = False
    timeout_ms: int = 30_000
    on_timeout: Callable[[Any, Actors], Any] | None = None


@dataclass(frozen=True)
class Surroundings:
    """What handlers need besides the state.

    Attributes:
        config: of the brokers. schemas: knowledge of Arrow schemas. new_topic_id: makes the 16 bytes of a random UUID.
    """

    config: BrokerConfig
    schemas: Schemas
    new_topic_id: Callable[[], bytes]
