"""Decides which instants of a backup stay, and which objects they need. This module does no I/O.

The two newest instants always stay, and an owner continues only from them. The older ones serve copies.

The coordinator holds only the two newest indexes in memory. A new coordinator reads the older ones between its rounds.
Until it has read one, it keeps every object up to that instant's number, and releases no tiered file.
"""

# Decision: Older instants serve only copies.
# Reason: The history of a store then never branches. Without the last instant before its deletion, a topic would return
#   up to an hour short.
# Cost: To take a whole cluster back, the operator starts a copy and gives it a new `backup.uri`.

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence

from msgspec import UNSET

from rayqueue.common.format.backup import Backup, BackupEntry, History, sequence_of

HOUR_MS = 3_600_000
# This many of an hour's first and last deletions keep an instant, and as many of its requests. An application with
# temporary topics, or one that requests a backup after each job, would otherwise keep every instant.
KEPT_AT_EACH_END = 3


def retain(newest: Sequence[Backup], candidates: History, window_start_ms: int, requested: Iterable[int]) -> History:
    """Returns the part of a history that stays.

    Within the window, that is the last instant of each hour, each clean end, the requested backups, and the instant
    before the deletion of a topic. The newest instant before the window stays too, because it shows the cluster at the
    window's start.

    Args:
        newest: The instants that stay in any case.
        candidates: The other instants.
        window_start_ms: The time up to which a copy must be able to go back.
        requested: The numbers of the backups that users have requested.
    """
    # The numbers give the order, because the clock may have been set back.
    instants = sorted({*newest, *candidates.older}, key=lambda backup: backup.number)
    last_of_hour = {}
    deletions_by_hour: dict[int, list[Backup]] = {}
    requests_by_hour: dict[int, list[Backup]] = {}
    requested = set(requested)
    before_window = None
    kept = set(newest)
    for backup in instants:
        if backup.taken_ms <= window_start_ms:
            before_window = backup
            continue
        hour = backup.taken_ms // HOUR_MS
        last_of_hour[hour] = backup
        if backup.number in candidates.clean_ends:
            kept.add(backup)
        elif backup.number in candidates.before_deletions:
            deletions_by_hour.setdefault(hour, []).append(backup)
        if backup.number in requested:
            requests_by_hour.setdefault(hour, []).append(backup)
    for backups in (*deletions_by_hour.values(), *requests_by_hour.values()):
        kept.update(backups[:KEPT_AT_EACH_END], backups[-KEPT_AT_EACH_END:])
    kept.update(last_of_hour.values())
    if before_window is not None:
        kept.add(before_window)
    numbers = {backup.number for backup in kept}
    return History(
        older=tuple(backup for backup in reversed(instants) if backup in kept and backup not in newest),
        clean_ends=tuple(sorted(numbers.intersection(candidates.clean_ends))),
        before_deletions=tuple(sorted(numbers.intersection(candidates.before_deletions))),
    )


def count_recent(entry: BackupEntry, now_ms: int, retention_ms: int) -> int | None:
    """Returns the number of the newest instants from whose oldest one on all tiered files stay.

    A copy of a running cluster shows an instant that is replaced within seconds, and it reads the owner's tiered files.
    They therefore stay for an hour, unless the retention is shorter. The result is None if no instant is that old.
    """
    if entry.stored_history is UNSET or retention_ms < HOUR_MS:
        return len(entry.backups)
    for count, backup in enumerate(entry.backups + entry.history.older, 1):
        if backup.taken_ms <= now_ms - HOUR_MS:
            return max(count, len(entry.backups))
    return None


class ObjectUsers:
    """Tracks the instants that use each object. Its size does not depend on the number of instants.

    The name of an object has the number of the first instant that can use it. This class adds the number of the last
    one, and assumes that all instants in between use the object too. The methods are too slow for the event loop.
    """

    def __init__(self) -> None:
        self._last_users: dict[str, int] = {}

    def add(self, names: Iterable[str], number: int = 0) -> None:
        """Records that the instant with a number uses some objects. With 0, it records only that they exist."""
        for name in names:
            self._last_users[name] = max(number, self._last_users.get(name, 0))

    def remove(self, names: Iterable[str]) -> None:
        """Forgets objects that have been deleted."""
        for name in names:
            self._last_users.pop(name, None)

    def garbage(self, newest_entry: int, retained: Collection[int], unread: Collection[int]) -> list[str]:
        """Returns the objects that no entry from the newest one on can need, with the oldest one first.

        Args:
            newest_entry: The number of that entry. An object with a higher number belongs to a future entry.
            retained: The numbers of its instants.
            unread: Those among them that were not passed to `add`. They may use any object up to their number.
        """
        numbers = sorted(retained)
        newest_unread = max(unread, default=0)
        garbage: list[str] = []
        for name, last_user in self._last_users.items():
            first_user = sequence_of(name)
            position = bisect_left(numbers, first_user)
            is_used = position < len(numbers) and numbers[position] <= last_user
            if not is_used and newest_unread < first_user <= newest_entry:
                heapq.heappush(garbage, name)  # Unlike one long sort, this lets the loop have the GIL.
        return [heapq.heappop(garbage) for _ in range(len(garbage))]
