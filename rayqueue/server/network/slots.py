"""`UserSlots`, the limit on a resource that all users of a process share."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress

from rayqueue.errors import BrokerNotAvailable


class UserSlots:
    """Counts the uses of a resource, so that one user cannot take all of it. Only one event loop may use the object.

    The user None is the superuser, to which only the total applies.

    Args:
        name: What the slots are for, in the plural, for error messages.
        advice: The sentence that ends an error message.
        total: The number of slots.
        per_user: The number of slots that one user may have.

    Attributes:
        used: The number of slots that are taken.
    """

    def __init__(self, name: str, advice: str, total: int, per_user: int) -> None:
        self.used = 0
        self._name = name
        self._advice = advice
        self._total = total
        self._per_user = per_user
        self._used_by: Counter[str | None] = Counter()
        self._released = asyncio.Event()

    def take(self, user: str | None, reserved: int = 0) -> None:
        """Takes a slot, if `reserved` slots remain free after that. The caller must call `release` later.

        Raises:
            BrokerNotAvailable: The user can have no further slot.
        """
        if obstacle := self._find_obstacle(user, reserved):
            raise BrokerNotAvailable(f"{obstacle} {self._advice}")
        self.used += 1
        self._used_by[user] += 1

    def release(self, user: str | None) -> None:
        """Undoes one call of `take`."""
        self.used -= 1
        self._used_by[user] -= 1
        if not self._used_by[user]:
            del self._used_by[user]
        self._released.set()

    async def wait(self, user: str | None, timeout_s: float) -> None:
        """Returns when the user can take a slot, or after the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._find_obstacle(user):
                    self._released.clear()
                    await self._released.wait()

    def _find_obstacle(self, user: str | None, reserved: int = 0) -> str:
        if user is not None and self._used_by[user] >= self._per_user:
            return f"User {user!r} has reached the limit for the {self._name} of one user, which is {self._per_user}."
        if self.used >= (limit := self._total - reserved):
            return f"The {self._name} of all users have reached their limit, which is {limit}."
        return ""
