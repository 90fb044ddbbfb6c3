"""The audit log of a process: administrative changes, failed logins and denied requests.

The entries go to the logger `rayqueue.audit`, and thus to the process's log file.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import time
from collections import Counter
from collections.abc import Callable

from rayqueue.common.text.control_characters import printable

log = logging.getLogger("rayqueue.audit")

MAX_ENTRY_CHARACTERS = 2_000
# Each kind of event has its own limit, and so do the changes of each user. A flood of requests therefore cannot hide
# the change of another user.
MAX_BURST = 1_000
ENTRIES_PER_S = 10.0
SUMMARY_INTERVAL_S = 10.0


class AuditEvent(enum.StrEnum):
    """The kinds of entry."""

    CHANGE = "change"
    FAILED_LOGIN = "failed_login"
    DENIED = "denied"


class AuditLog:
    """Writes entries at a bounded rate, and reports how many it has left out. Use it on the event loop.

    Attributes:
        counts: The number of events of each kind, including those that were left out.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.counts: Counter[AuditEvent] = Counter()
        self._clock = clock
        # For each limit, the time at which its whole burst is available again.
        self._refilled_s: dict[tuple[AuditEvent, str | None], float] = {}
        self._omitted: Counter[AuditEvent] = Counter()

    def record(self, event: AuditEvent, user: str | None, address: str, text: str) -> None:
        """Adds an entry. `user` is None for a client that uses a token."""
        self.counts[event] += 1
        now_s = self._clock()
        limit = (event, user if event is AuditEvent.CHANGE else None)
        refilled_s = max(self._refilled_s.get(limit, now_s), now_s) + 1 / ENTRIES_PER_S
        if refilled_s - now_s > MAX_BURST / ENTRIES_PER_S:
            if not self._omitted[event]:
                asyncio.get_running_loop().call_later(SUMMARY_INTERVAL_S, self._summarize, event)
            self._omitted[event] += 1
            return
        self._refilled_s[limit] = refilled_s
        name = "<token>" if user is None else repr(user)
        log.info("%s", printable(f"event={event} address={address} user={name} {text}", MAX_ENTRY_CHARACTERS))

    def _summarize(self, event: AuditEvent) -> None:
        log.warning("event=%s Left out %d entries, because there were too many.", event, self._omitted.pop(event))
