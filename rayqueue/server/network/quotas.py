"""`ClientQuotaManager`, which measures what the clients of a process use, and decides how long they must wait.

A request is never rejected. What it uses becomes a debt, which its quota pays off at a constant rate. The next request
of that kind waits until the debt has fallen to the allowed burst. The response contains this time (KIP-219).
A debt belongs to the quota and not to a connection, so connecting again does not avoid it.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable

from rayqueue.common.security.quotas import QuotaEntity, Quotas, QuotaType, find_quota

# A client that has been idle may use this many seconds of its quota at once.
BURST_S = 1.0
_MIN_PURGE_SIZE = 1_000

_Account = tuple[QuotaType, QuotaEntity]


def to_throttle_ms(delay_s: float) -> int:
    """Converts a delay to the throttle time of a response, which is an int32 in milliseconds."""
    return min(math.ceil(delay_s * 1000), 2**31 - 1)


class ClientQuotaManager:
    """The debts of all quotas in one process.

    Attributes:
        quotas: The configured quotas.
        metered: The quota for which each API waits in addition to that for request time, by API key.
        throttled_s: For each type, the time by which clients have exceeded their quotas, in seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.quotas: Quotas = {}
        self.metered: dict[int, QuotaType] = {}
        self.throttled_s: defaultdict[QuotaType, float] = defaultdict(float)
        self._clock = clock
        self._paid_at: dict[_Account, float] = {}  # The time at which each debt will have been paid off.
        self._purge_size = _MIN_PURGE_SIZE

    def configure(self, quotas: Quotas) -> None:
        """Replaces the quotas. It forgives all debts, so that a higher limit takes effect immediately."""
        self.quotas = quotas
        self._paid_at = {}

    def quotas_of(self, user: str | None, client_id: str) -> ClientQuotas | None:
        """Returns the quotas of a client, or None if it has none."""
        found = {kind: find_quota(self.quotas, kind, user, client_id) for kind in QuotaType} if self.quotas else {}
        limits = {kind: quota for kind, quota in found.items() if quota is not None}
        return ClientQuotas(self, limits) if limits else None

    def add_debt(self, account: _Account, seconds: float) -> None:
        """Records a use that takes a quota this long to pay off. A negative time is a refund."""
        now_s = self._clock()
        paid_at = self._paid_at[account] = max(self._paid_at.get(account, now_s), now_s) + seconds
        self.throttled_s[account[0]] += max(0.0, min(seconds, paid_at - now_s - BURST_S))
        if len(self._paid_at) > self._purge_size:
            self._paid_at = {key: at for key, at in self._paid_at.items() if at > now_s}
            self._purge_size = max(_MIN_PURGE_SIZE, 2 * len(self._paid_at))

    def delay_s(self, account: _Account) -> float:
        """Returns the time until a quota can be used again, in seconds."""
        now_s = self._clock()
        return max(0.0, self._paid_at.get(account, now_s) - now_s - BURST_S)


class ClientQuotas:
    """The quotas that apply to one connection."""

    def __init__(self, manager: ClientQuotaManager, limits: dict[QuotaType, tuple[QuotaEntity, float]]) -> None:
        self._manager = manager
        self._limits = limits

    def record(self, kind: QuotaType, amount: float) -> None:
        """Records a number of bytes, or for `REQUEST` a time in seconds."""
        if kind in self._limits:
            entity, limit = self._limits[kind]
            allowed_per_s = limit / 100 if kind is QuotaType.REQUEST else limit  # That limit is a percentage.
            self._manager.add_debt((kind, entity), amount / allowed_per_s)

    def delay_s(self, kind: QuotaType) -> float:
        """Returns the time until the connection may use a quota again, in seconds."""
        if kind not in self._limits:
            return 0.0
        entity, _ = self._limits[kind]
        return self._manager.delay_s((kind, entity))

    def fetch_limit(self, max_bytes: int) -> int:
        """Reduces the size of a fetch, so that a consumer receives records regularly instead of after long pauses."""
        if QuotaType.FETCH not in self._limits:
            return max_bytes
        _, bytes_per_s = self._limits[QuotaType.FETCH]
        return min(max_bytes, int(bytes_per_s * BURST_S))
