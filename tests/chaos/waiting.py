"""Waits for conditions while the cluster may be unavailable."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from ray.exceptions import RayError

from rayqueue.errors import RayQueueError

POLL_INTERVAL_S = 0.05


class WaitTimeout(AssertionError):
    """A condition did not become true within its timeout."""


def wait_for(condition: Callable[[], Any], timeout_s: float, description: str) -> Any:
    """Calls `condition` until it returns a true value, and returns that value.

    An error from rayqueue or Ray counts as false, because a fault can make any request fail. `description` completes
    the phrase "waiting for" in the error message.

    Raises:
        WaitTimeout: The condition did not become true within `timeout_s`.
    """
    deadline = time.monotonic() + timeout_s
    last_error = ""
    while True:
        try:
            if result := condition():
                return result
        except (RayQueueError, RayError) as error:
            last_error = f" The last error was {type(error).__name__}: {error}"
        if time.monotonic() > deadline:
            raise WaitTimeout(f"Timed out after {timeout_s:g} s waiting for {description}.{last_error}")
        pause(POLL_INTERVAL_S)


def pause(seconds: float) -> None:
    """Sleeps for a duration that is part of the schedule, such as a fault's length. Use `wait_for` for a condition."""
    threading.Event().wait(seconds)
