"""Polling for conditions that other threads or processes make true."""

from __future__ import annotations

import time
from collections.abc import Callable

from rayqueue.client.arguments import to_seconds
from rayqueue.common.util.clock import monotonic_s
from rayqueue.types import Duration

POLL_INTERVAL_S = 0.02
# The interval grows with the wait, so that the checks leave the CPU to the processes that they wait for.
LONGEST_POLL_INTERVAL_S = 0.25


def wait_until[T](condition: Callable[[], T], timeout: Duration = 30.0, description: str = "the condition") -> T:
    """Calls `condition` repeatedly until it returns a true value.

    Use it instead of a sleep after a fault, because elections and replication happen in the background.

    Args:
        condition: A function without arguments. An exception that it raises ends the wait.
        timeout: The maximum time to wait, in seconds.
        description: What you are waiting for. It appears in the error message.

    Returns:
        The first true value that `condition` returned.

    Raises:
        AssertionError: The condition was still false after the timeout.
    """
    seconds = to_seconds(timeout, "timeout")
    started = monotonic_s()
    while not (result := condition()):
        waited = monotonic_s() - started
        if waited >= seconds:
            raise AssertionError(f"Timed out after {seconds:g} s waiting for {description}.")
        time.sleep(min(max(POLL_INTERVAL_S, waited / 10), LONGEST_POLL_INTERVAL_S))
    return result
