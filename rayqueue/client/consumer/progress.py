"""Decides whether a group member is stuck, and how long its session must be. It does no I/O and reads no clock."""

# Decision: A member sends a problem with its heartbeats if it has not polled, or has only failed, for
#   `max.poll.interval.ms`. After a pause of its process, it asks for a longer session, up to that interval.
# Reason: From the outside, a stuck member looks like one that commits rarely. A call that holds the GIL also stops the
#   heartbeats, so with a fixed session the group would repeat that call forever.
# Cost: For `max.poll.interval.ms` after such a pause, the group takes longer to notice that the member's node has
#   frozen.

from __future__ import annotations

import math
from collections.abc import Hashable

from rayqueue.common.config.clients import ConsumerConfig


class MemberProgress:
    """Follows the three ways in which a member can run without making progress. All times are in seconds.

    * The application no longer polls.
    * Its transactions keep failing, so it reads the same records again and again.
    * A call holds the GIL until the session expires, with the same effect. The coordinator cannot distinguish that from
      a frozen process. The member therefore asks for a longer session, up to `max.poll.interval.ms`.

    Attributes:
        session_timeout_ms: The session timeout that the member requests.
        is_overdue: Whether the last poll was more than `max.poll.interval.ms` ago. The membership sets it.
    """

    def __init__(self, config: ConsumerConfig) -> None:
        self.session_timeout_ms = config.session_timeout_ms
        self.is_overdue = False
        self._config = config
        self._poll_interval = config.max_poll_interval_ms / 1000
        self._longest_session_ms = max(config.session_timeout_ms, config.max_poll_interval_ms)
        self._longest_pause_ms = self._longest_session_ms - config.heartbeat_interval_ms
        self._failure = ""
        self._failing_since = math.inf
        self._positions: Hashable = None
        self._pause_ended_at = -math.inf
        self._excessive_pauses = 0  # The consecutive pauses that even the longest session does not cover.

    def on_failure(self, failure: str, now: float) -> None:
        """Records that an attempt to process records has failed, and that the member reads them again."""
        self._failure = failure
        self._failing_since = min(self._failing_since, now)

    def on_success(self, positions: Hashable) -> None:
        """Records that the member has committed these positions. An attempt without records does not count."""
        if positions != self._positions:
            self._positions = positions
            self._failure = ""
            self._failing_since = math.inf

    def on_tick(self, pause: float, now: float) -> None:
        """Adjusts the session. `pause` is the time by which the periodic check is late, because no thread could run."""
        pause_ms = round(1000 * pause)
        if 2 * pause_ms >= self._config.session_timeout_ms:
            self._pause_ended_at = now
            self._excessive_pauses = self._excessive_pauses + 1 if pause_ms > self._longest_pause_ms else 0
            # A heartbeat can be due when a pause begins, so the session needs room for its interval too.
            needed_ms = self._config.session_timeout_ms + 2 * pause_ms
            self.session_timeout_ms = min(max(self.session_timeout_ms, needed_ms), self._longest_session_ms)
        elif now - self._pause_ended_at > self._poll_interval:
            self.session_timeout_ms = self._config.session_timeout_ms
            self._excessive_pauses = 0

    def problem(self, now: float) -> str:
        """Returns why the member is stuck and what the operator can do, or ""."""
        interval = f"{self._poll_interval:g} s (max.poll.interval.ms)"
        if self._excessive_pauses > 1:
            return (
                "Its process has repeatedly paused for longer than its session timeout, so the member has lost its "
                "partitions. A call that holds the GIL can cause this. Use smaller batches, or raise "
                "max.poll.interval.ms."
            )
        if now - self._failing_since >= self._poll_interval:
            return (
                f"Every attempt to process its records has failed for {interval}. It continues when you have removed "
                f"the cause. The last error was {self._failure}."
            )
        if self.is_overdue:
            return (
                f"It has not asked for records for {interval}. If a call hangs, restart its process. If the work takes "
                "that long, raise max.poll.interval.ms."
            )
        return ""
