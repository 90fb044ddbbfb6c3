"""`Timer`, an optional deadline. It reads no clock, so a state machine can use it."""

from dataclasses import dataclass


@dataclass
class Timer:
    """A timer starts unset. Once it is set, it is running until its deadline, and has fired from then on.

    Attributes:
        deadline_s: The monotonic time at which it fires, in seconds, or None if it is not set.
    """

    deadline_s: float | None = None

    @property
    def is_set(self) -> bool:
        return self.deadline_s is not None

    def is_running(self, now_s: float) -> bool:
        return self.deadline_s is not None and now_s < self.deadline_s

    def has_fired(self, now_s: float) -> bool:
        return self.deadline_s is not None and now_s >= self.deadline_s

    def fire_by(self, deadline_s: float) -> None:
        """Sets the deadline, unless the timer has an earlier one."""
        if self.deadline_s is None or deadline_s < self.deadline_s:
            self.deadline_s = deadline_s

    def cancel(self) -> None:
        self.deadline_s = None
