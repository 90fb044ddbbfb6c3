"""The last hand-out, pure: which records the user is still working on, and where to go back to if that fails.

Records count as processed once the user asks for more, or commits them. Nothing else ends a hand-out: no pause, no
seek, and not leaving a loop.
"""

from __future__ import annotations

from collections.abc import Mapping

from rayqueue.client.consumer.core.cursor import Cursor


class HandOut:
    """What the last call that reads has given to the user: one record, many, or none.

    Attributes:
        after_one: the offset after the record, where one alone was handed out, of the cursor named to `reads_from`.
            Setting it replaces the hand-out before. The reader does so itself: a call for each record costs too much.
    """

    __slots__ = ("_committed", "_cursor", "_starts", "after_one")

    def __init__(self) -> None:
        self.after_one: int | None = None
        self._cursor: Cursor | None = None
        self._starts: Mapping[Cursor, int | None] = {}
        self._committed: dict[tuple[str, int], int] = {}

    def processed(self) -> None:
        """The user asks for more."""
        self.after_one, self._starts = None, {}

    def reads_from(self, cursor: Cursor) -> None:
        """Single records are of this cursor from now on."""
        self.after_one, self._cursor = None, cursor

    def gave(self, starts: Mapping[Cursor, int | None]) -> None:
        """Records of these cursors were handed out, from these offsets on."""
        self.after_one, self._starts, self._committed = None, starts, {}

    def committed(self, offsets: Mapping[tuple[str, int], int]) -> None:
        """The user has asked to commit these offsets, by (topic, partition)."""
        self._note_one()
        self._committed.update(offsets)

    def take_back(self) -> dict[Cursor, int]:
        """Ends the hand-out as failed, and returns the cursors that have to go back, and where to: to its first record
        that the user has not committed. One that the user has moved further back stays there."""
        self._note_one()
        back = {}
        for cursor, start in self._starts.items():
            if start is not None and cursor.position is not None:
                offset = max(start, self._committed.get(cursor.key, start))
                if offset < cursor.position:
                    back[cursor] = offset
        self._starts = {}
        return back

    def _note_one(self) -> None:
        if self.after_one is not None:
            assert self._cursor is not None
            self.gave({self._cursor: self.after_one - 1})
