"""Positions that have to be looked up at the leader: the ends of its log, or by time."""

from __future__ import annotations

from collections.abc import Iterator

from rayqueue.client.consumer.core.cursor import Cursor
from rayqueue.client.consumer.core.effects import LookUp
from rayqueue.client.consumer.core.leaders import may_pass
from rayqueue.errors import RayQueueError, from_code
from rayqueue.protocol.controller import Endpoint
from rayqueue.protocol.replica import EARLIEST_TIMESTAMP, LATEST_TIMESTAMP, OffsetQuery, OffsetResult

_QUERIES = {
    "earliest": (EARLIEST_TIMESTAMP,),
    "latest": (LATEST_TIMESTAMP,),
    "none": (EARLIEST_TIMESTAMP, LATEST_TIMESTAMP),
}


class Lookups:
    """Those under way."""

    def __init__(self) -> None:
        self._asked: dict[int, list[tuple[Cursor, int]]] = {}  # (cursor, queries asked for it), in order
        self._numbers = 0

    def ask(self, endpoint: Endpoint, cursors: list[Cursor], wall_ms: int) -> LookUp:
        """The question for the positions of these cursors, as their resets say."""
        self._numbers += 1
        asked = self._asked[self._numbers] = []
        queries = []
        for cursor in cursors:
            cursor.resolving = self._numbers
            timestamps = _timestamps(cursor.reset or "none", wall_ms)
            asked.append((cursor, len(timestamps)))
            for timestamp in timestamps:
                queries.append(OffsetQuery(cursor.topic_id, cursor.partition, timestamp, cursor.leader_epoch))
        return LookUp(self._numbers, endpoint, queries)

    def answered(
        self, number: int, answers: list[OffsetResult] | RayQueueError
    ) -> Iterator[tuple[Cursor, list[int] | RayQueueError | None]]:
        """Each cursor with its offsets, with what the user has to hear, or with None: it is to be asked again. A cursor
        that has been moved meanwhile is left out."""
        at = 0
        for cursor, count in self._asked.pop(number, []):
            mine = [] if isinstance(answers, RayQueueError) else answers[at : at + count]
            at += count
            if cursor.resolving != number:
                continue
            cursor.resolving = None
            failed = next((from_code(answer.error, answer.message) for answer in mine if answer.error), None)
            if len(mine) < count or (failed is not None and may_pass(failed)):
                yield cursor, None
            else:
                yield cursor, failed or [answer.offset for answer in mine]


def _timestamps(reset: str, wall_ms: int) -> tuple[int, ...]:
    name, _, duration_ms = reset.partition(":")
    if not duration_ms:
        return _QUERIES[name]
    return max(0, wall_ms - int(duration_ms)), LATEST_TIMESTAMP
