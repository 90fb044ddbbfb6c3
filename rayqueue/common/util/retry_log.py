"""Logs the failures of an operation that is retried, without reporting an ordinary start or failover as a fault."""

from __future__ import annotations

import logging
import time

# The processes of a cluster start one after another, and leaders move during a restart. On a busy machine, an operation
# that depends on another process can fail for this long although nothing is wrong.
EXPECTED_WAIT_S = 30.0


class RetryLog:
    """Logs the consecutive failures of one operation for debugging, and warns once if they persist."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._first_failure_s: float | None = None
        self._has_warned = False

    def failed(self, message: str, *args: object, is_expected: bool = True) -> None:
        """Logs a failure. One that is not expected during a start or a failover causes the warning immediately."""
        now_s = time.monotonic()
        if self._first_failure_s is None:
            self._first_failure_s = now_s
        is_problem = not is_expected or now_s - self._first_failure_s >= EXPECTED_WAIT_S
        if is_problem and not self._has_warned:
            self._has_warned = True
            self._logger.warning(message, *args)
        else:
            self._logger.debug(message, *args)

    def succeeded(self) -> None:
        """Ends the series of failures."""
        self._first_failure_s = None
        self._has_warned = False
