"""Checks the invariants of state machines after each event, if `RAYQUEUE_VALIDATE` is set.

The variable also enables the check of the field names in the responses to Kafka clients.

The checks are slow. The test suite enables them, and production does not.
"""

from __future__ import annotations

import os
from typing import Protocol

IS_ENABLED = bool(os.environ.get("RAYQUEUE_VALIDATE"))


class StateMachine(Protocol):
    """A state machine that can check its invariants."""

    def validate(self) -> None:
        """Raises `AssertionError` if an invariant does not hold."""


def validate(state_machine: StateMachine) -> None:
    """Checks the invariants if validation is enabled. Only the thread that drives the state machine may call it."""
    if IS_ENABLED:
        state_machine.validate()
