"""When a process that does not answer counts as hanging: the counting that both watches share."""

from __future__ import annotations

from rayqueue.actors.processes.lock_holder import Holder


class Misses:
    """Counts questions, not seconds, so that no process is ended because the whole machine stood still.

    Args:
        stopped_after: the limit for a process that a signal has stopped: it will not answer.
        hangs_after: for any other: it may be starved, or wait for its disk.

    Attributes:
        count: questions in a row without an answer. holder: the process that they count against.
    """

    def __init__(self, stopped_after: int, hangs_after: int) -> None:
        self._stopped_after = stopped_after
        self._hangs_after = hangs_after
        self.count = 0
        self.holder: Holder | None = None

    def clear(self, holder: Holder | None = None) -> None:
        """It has answered, or does not listen yet. holder: which process, if that is known."""
        self.holder, self.count = holder, 0

    def add(self, holder: Holder | None, questions: int = 1) -> None:
        """No answer came, and this process holds the lock now. A successor does not inherit the count."""
        if holder != self.holder:
            self.holder, self.count = holder, 0
        self.count += questions

    def too_many(self, stopped: bool) -> bool:
        """Whether the process is to be ended."""
        return self.count >= (self._stopped_after if stopped else self._hangs_after)
