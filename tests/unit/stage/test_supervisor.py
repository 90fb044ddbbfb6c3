"""The supervisor's reaction to errors that a test cannot make Ray raise. The workers' actors are mocks."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
import ray

from rayqueue.errors import UnsupportedVersion
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.status import StageStatus
from rayqueue.stage.supervisor import StageSupervisor
from rayqueue.stage.worker import WorkerReport
from tests.acceptance.support import TIMEOUT


def test_worker_that_the_memory_monitor_kills_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    killed = ray.exceptions.OutOfMemoryError("The node is low on memory.")
    remote = mock.Mock()
    actor = remote.return_value.options.return_value.remote.return_value
    actor.report.remote = mock.AsyncMock(return_value=WorkerReport())
    monkeypatch.setattr(ray, "remote", remote)
    monkeypatch.setattr(ray, "kill", mock.Mock())
    monkeypatch.setattr(ray, "get_runtime_context", mock.Mock())
    monkeypatch.setattr(ray, "nodes", list)
    old_cluster = mock.Mock(update=mock.Mock(side_effect=UnsupportedVersion), find=mock.Mock(return_value=None))
    monkeypatch.setattr("rayqueue.stage.supervisor.StageClient", lambda _: old_cluster)

    async def main() -> StageStatus:
        async def run() -> None:
            if actor.run.remote.call_count == 1:
                raise killed
            await asyncio.Event().wait()

        actor.run.remote.side_effect = run
        supervisor = StageSupervisor(StageSpec(len, "source", "target", "group"))
        while actor.run.remote.call_count < 2 and (await supervisor.status()).state != "failed":
            await asyncio.sleep(0.01)
        return await supervisor.stop(0)

    status = asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    assert (status.state, status.restarts) == ("stopped", 1)
