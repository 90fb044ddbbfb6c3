"""Which instants of a backup stay, and which objects they keep."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from unittest.mock import Mock

import pytest
from hypothesis import given, strategies as st

from rayqueue.common.format.backup import Backup, Extent, History, object_name
from rayqueue.server.backup.instants import ObjectUsers, count_recent, retain

MINUTE_MS = 60_000


def kept_minutes(
    minutes: Iterable[int],
    window: int,
    clean_ends: Collection[int] = (),
    before_deletions: Collection[int] = (),
    requested: Collection[int] = (),
) -> list[int]:
    """Takes a backup at each of some minutes, and returns the minutes of those that remain."""
    newest: tuple[Backup, ...] = ()
    history = History()
    requests = []
    for number, minute in enumerate(minutes, 1):
        backup = Backup(number=number, taken_ms=minute * MINUTE_MS, size=0, index=Extent("", 0, 0, 0, 0))
        candidates = History(
            older=newest + history.older,
            clean_ends=history.clean_ends + ((number,) if minute in clean_ends else ()),
            before_deletions=history.before_deletions + ((number,) if minute in before_deletions else ()),
        )
        newest = (backup, *newest[:1])
        if minute in requested:
            requests.append(number)
        history = retain(newest, candidates, (minute - window) * MINUTE_MS, requests)
    instants = newest + history.older
    assert {*history.clean_ends, *history.before_deletions} <= {backup.number for backup in instants}
    return [backup.taken_ms // MINUTE_MS for backup in reversed(instants)]


def test_last_instant_of_each_hour_and_the_newest_before_the_window_stay() -> None:
    assert kept_minutes(range(331), window=180) == [119, 179, 239, 299, 329, 330]


def test_without_retention_only_the_two_newest_stay() -> None:
    assert kept_minutes(range(200), window=0, clean_ends=[100, 190], before_deletions=[195]) == [198, 199]


def test_clean_ends_stay_until_they_leave_the_window() -> None:
    assert kept_minutes(range(111), window=45, clean_ends=[10, 70, 80]) == [59, 70, 80, 109, 110]


def test_end_of_the_last_run_stays_after_a_month_without_one() -> None:
    assert kept_minutes([0, 1, 2, *range(43_200, 43_210)], window=1440) == [2, 43_208, 43_209]


def test_temporary_topics_keep_a_bounded_number_of_instants() -> None:
    assert kept_minutes(range(50), window=1440, before_deletions=range(10, 40)) == [10, 11, 12, 37, 38, 39, 48, 49]


def test_first_and_last_requests_of_an_hour_stay_until_they_leave_the_window() -> None:
    kept = kept_minutes(range(111), window=50, requested=[10, *range(70, 90)])
    assert kept == [59, 70, 71, 72, 87, 88, 89, 109, 110]


def test_requests_and_deletions_do_not_displace_each_other() -> None:
    assert 25 in kept_minutes(range(50), window=1440, before_deletions=range(10, 40), requested=[25])
    assert 25 in kept_minutes(range(50), window=1440, before_deletions=[25], requested=range(10, 40))


def test_clock_that_is_set_back_expires_nothing() -> None:
    assert kept_minutes([600, 660, 720, 0, 1, 2], window=1440) == [600, 660, 720, 1, 2]


@pytest.mark.parametrize(("now", "window", "count"), [(100, 1440, None), (130, 1440, 3), (999, 1440, 2), (100, 0, 2)])
def test_all_tiered_files_of_the_last_hour_stay(now: int, window: int, count: int | None) -> None:
    backups = [Mock(taken_ms=minute * MINUTE_MS) for minute in (100, 99, 59, 50)]
    entry = Mock(backups=backups[:2], history=Mock(older=backups[2:]))

    assert count_recent(entry, now * MINUTE_MS, window * MINUTE_MS) == count


NUMBERS = st.integers(1, 10)


@given(st.sets(NUMBERS), st.sets(NUMBERS), st.permutations(range(1, 11)))
def test_garbage_is_what_no_retained_instant_uses(retained: set[int], skipped: set[int], order: list[int]) -> None:
    unread = retained & skipped
    lifetimes = {}
    for first in range(1, 13):
        for last in range(first - 1, 11):  # The first of these objects is that of a failed cut.
            lifetimes[object_name(first, last, "data")] = range(first, last + 1)
    users = ObjectUsers()
    for number in order:
        if number not in unread:
            users.add([name for name, lifetime in lifetimes.items() if number in lifetime], number)
    users.add(lifetimes)

    garbage = set(users.garbage(10, retained, unread))

    unused = {name for name, lifetime in lifetimes.items() if retained.isdisjoint(lifetime) and lifetime.start <= 10}
    assert garbage <= unused if unread else garbage == unused
