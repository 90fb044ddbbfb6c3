"""The deadlines of an actor's machines, kept so that a turn costs as much as it has stepped, however many there are."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Generic, TypeVar

M = TypeVar("M", bound=Hashable)


class Deadlines(Generic[M]):
    """A machine's deadline changes only when it is stepped. Most are put off or dropped long before they are due (a
    follower acks), so they are not kept in order: all are looked through only when the first may have come.

    Attributes:
        stepped: machines that have to be asked for their deadline, which is then given to `set`.
        first_ms: no deadline is before it; None: there is none. It may be that of one that has been put off since.
    """

    def __init__(self) -> None:
        self.stepped: set[M] = set()
        self.first_ms: int | None = None
        self._due_ms: dict[M, int] = {}

    def set(self, machine: M, due_ms: int | None) -> None:
        """Replaces the machine's deadline."""
        if due_ms is None:
            self._due_ms.pop(machine, None)
            return
        self._due_ms[machine] = due_ms
        if self.first_ms is None or due_ms < self.first_ms:
            self.first_ms = due_ms

    def take_due(self, now_ms: int) -> list[M]:
        """The machines whose deadline has come; they have none any more."""
        if self.first_ms is None or now_ms < self.first_ms:
            return []
        due = [machine for machine, due_ms in self._due_ms.items() if due_ms <= now_ms]
        for machine in due:
            del self._due_ms[machine]
        self.first_ms = min(self._due_ms.values(), default=None)
        return due
