"""The result of a fault, and the errors that a fault raises if it cannot be injected."""

from __future__ import annotations

from typing import NamedTuple


class Outcome(NamedTuple):
    """The result of a fault, as text for the report.

    Attributes:
        target: The processes, nodes, links or files that the fault affected.
        evidence: The observations that show that the fault took effect. A run fails if this is empty.
    """

    target: str
    evidence: str


class FaultSkipped(Exception):
    """The fault cannot be injected in the current state of the run. The message gives the reason."""


class TargetUnavailable(FaultSkipped):
    """The target has exited, or is not ready after another fault. The nemesis retries the fault with a new target."""
