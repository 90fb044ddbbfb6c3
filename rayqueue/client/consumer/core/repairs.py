"""What a cursor does about a batch that is damaged or missing at the replica that it reads from.

::

    at a follower   -> that one is asked to repair it; the cursor goes on at the leader
    at the leader   -> that one is asked, and the cursor waits for the answer:
        repaired            -> reads it again; damaged once more, it fails
        not now             -> tells the user once, and begins anew
        beyond repair       -> fails
"""

from __future__ import annotations

from collections.abc import Callable

from rayqueue.client.consumer.core.cursor import Cursor
from rayqueue.client.consumer.core.effects import Effect, Repair, Warn
from rayqueue.client.consumer.core.sources import Sources
from rayqueue.errors import CorruptRecord, RayQueueError


class Repairs:
    """See the module.

    Args:
        effects: takes what is to be done. tell: has one poll raise an error. fail: has every poll raise it.
    """

    def __init__(
        self,
        sources: Sources,
        effects: list[Effect],
        tell: Callable[[RayQueueError], None],
        fail: Callable[[Cursor, RayQueueError], None],
    ) -> None:
        self._sources = sources
        self._effects = effects
        self._tell, self._fail = tell, fail
        self._numbers = 0

    def damaged(self, cursor: Cursor, offset: int, why: str, after: int | None = None) -> None:
        """There is damage at the cursor's position, or at the end of its buffer. after: where it ends, if known."""
        self._numbers += 1
        follower = cursor.stream.endpoint if cursor.following and cursor.stream is not None else None
        repair = Repair(self._numbers, cursor, offset, follower, why, after)
        if follower is not None:
            self._sources.leave_follower(cursor)
        elif cursor.repaired == offset:
            self._fail(cursor, _lost(repair, why))
            return
        else:
            self._sources.unsubscribe(cursor)
            self._sources.drop_mapping(cursor)
            cursor.repairing = repair.number
        if offset == cursor.position:
            cursor.drop_buffer()
            cursor.reset_after_drain = False
        self._effects += [Warn(f"{_unreadable(repair, why)}; asking for a repair"), repair]

    def ended(self, repair: Repair, error: RayQueueError | None) -> None:
        """The answer; None: the batch is sound now."""
        cursor = repair.cursor
        if cursor.repairing != repair.number:
            return
        cursor.repairing = None
        self._sources.changed[cursor] = None
        if error is None:
            cursor.repaired = repair.offset
            return
        why = f"{repair.why}. It is not repaired: {error}"
        if isinstance(error, CorruptRecord):
            self._fail(cursor, _lost(repair, why))
        else:
            advice = "A sound copy may exist: see `rayqueue status`, and poll again"
            self._tell(CorruptRecord(f"{_unreadable(repair, why)}. {advice}", offset=repair.offset))


def _unreadable(repair: Repair, why: str) -> str:
    return f"{repair.cursor.topic}-{repair.cursor.partition} cannot be read at offset {repair.offset}: {why}"


def _lost(repair: Repair, why: str) -> CorruptRecord:
    text, cursor = _unreadable(repair, why), repair.cursor
    if repair.after is not None:
        place = f"TopicPartition({cursor.topic!r}, {cursor.partition}, {repair.after})"
        text += f". To go on after it: consumer.seek({place})"
    return CorruptRecord(text, offset=repair.offset)
