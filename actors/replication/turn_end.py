"""What is said at the end of a turn: all that the turn has for one peer goes in one message, and wakes it once."""

from __future__ import annotations

from collections.abc import Callable

Defer = Callable[[Callable[[], None]], None]


class TurnEnd:
    """Belongs to the actor's loop."""

    def __init__(self) -> None:
        self._due: dict[Callable[[], None], None] = {}

    def defer(self, send: Callable[[], None]) -> None:
        """Has `send` called once, however often it is given, in the order in which each was first given."""
        self._due[send] = None

    def run(self) -> None:
        """Calls them, also those that they defer."""
        while self._due:
            due, self._due = self._due, {}
            for send in due:
                send()
