"""When the coordinator looks for the tiered objects of its backup, and which results it reports."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock, patch

from rayqueue.errors import RemoteStorageError
from rayqueue.server.backup.history_check import HistoryCheck
from tests.support.env import TIMEOUT


def new_state() -> Mock:
    return Mock(config=Mock(backup_interval_ms=10_000))


def test_check_runs_each_hour_and_each_minute_after_a_loss_or_an_outage() -> None:
    async def scenario() -> None:
        run = AsyncMock(side_effect=[set(), {"lost"}, RemoteStorageError("The store is down."), set()])
        with patch.object(asyncio.get_running_loop(), "time", return_value=0) as clock:
            check = HistoryCheck(Mock(run=run))
            seen = []
            for now_s in (0, 3599, 3600, 3659, 3660, 3720, 3780):
                clock.return_value = now_s
                check.on_backup(new_state(), is_requested=False)
                await check.wait(TIMEOUT)
                seen.append((run.call_count, *check.problems))
        assert seen == [(1,), (1,), (2, "lost"), (2, "lost"), (3, "lost"), (4,), (4,)]

    asyncio.run(scenario())


def problems_after_a_backup_during_the_check(before: set[str], after: set[str], is_requested: bool) -> list[str]:
    async def scenario() -> list[str]:
        async def run(function: object, state: Mock) -> set[str]:
            if state is not first:
                return after
            check.on_backup(new_state(), is_requested)
            return before

        first = new_state()
        check = HistoryCheck(Mock(run=run))
        check.on_backup(first, is_requested=False)
        await check.wait(TIMEOUT)
        return check.problems

    return asyncio.run(scenario())


def test_file_that_expires_during_a_check_is_no_loss() -> None:
    assert problems_after_a_backup_during_the_check({"expired", "lost"}, {"lost"}, is_requested=False) == ["lost"]


def test_request_during_a_check_gets_another_check() -> None:
    assert problems_after_a_backup_during_the_check(set(), {"lost"}, is_requested=True) == ["lost"]
