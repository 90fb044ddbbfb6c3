"""The supervisor's reaction to errors that a test cannot make Ray raise. The workers' actors are mocks."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest import mock

import pytest
import ray

from rayqueue.protocol.stages import StageReport, UpdateStageRequest
from rayqueue.server.groups.stages import updated_entry
from rayqueue.stage.cluster_client import deployment_of
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.status import StageStatus
from rayqueue.stage.supervisor import StageSupervisor, _EntryFollower
from rayqueue.stage.worker import WorkerState
from tests.acceptance.support import TIMEOUT

SPEC = StageSpec(len, "source", "target", "group", deployment_id="deployment")


def test_worker_that_the_memory_monitor_kills_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    killed = ray.exceptions.OutOfMemoryError("The node is low on memory.")
    remote = mock.Mock()
    actor = remote.return_value.options.return_value.remote.return_value
    actor.report.remote = mock.AsyncMock(return_value=WorkerState())
    monkeypatch.setattr(ray, "remote", remote)
    monkeypatch.setattr(ray, "kill", mock.Mock())
    monkeypatch.setattr(ray, "get_runtime_context", mock.Mock())
    monkeypatch.setattr(ray, "nodes", list)
    entry = updated_entry(None, UpdateStageRequest("group", deployment_of(SPEC)), 0)
    cluster = mock.Mock(update=mock.Mock(return_value=entry), find=mock.Mock(return_value=None))
    monkeypatch.setattr("rayqueue.stage.supervisor.StageClient", lambda _: cluster)

    async def main() -> StageStatus:
        async def run() -> None:
            if actor.run.remote.call_count == 1:
                raise killed
            await asyncio.Event().wait()

        actor.run.remote.side_effect = run
        supervisor = StageSupervisor(SPEC)
        while actor.run.remote.call_count < 2 and (await supervisor.status()).state != "failed":
            await asyncio.sleep(0.01)
        return await supervisor.stop(0)

    status = asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    assert (status.state, status.restarts) == ("stopped", 1)


@pytest.mark.parametrize("is_deleted", [False, True], ids=["replaced", "deleted"])
def test_restarted_supervisor_does_not_take_its_stage_back(monkeypatch: pytest.MonkeyPatch, is_deleted: bool) -> None:
    successor = deployment_of(replace(SPEC, deployment_id="successor"))
    entry = None if is_deleted else updated_entry(None, UpdateStageRequest("group", successor), 0)
    cluster = mock.Mock(update=lambda request, _: updated_entry(entry, request, 0))
    monkeypatch.setattr("rayqueue.stage.supervisor.StageClient", lambda _: cluster)
    follower = _EntryFollower(SPEC)
    assert not follower.is_replaced
    assert asyncio.run(follower.send(StageReport("running"), []))
    assert follower.is_replaced
    assert follower.entry == entry


def test_unexpected_error_while_reporting_fails_the_stage(monkeypatch: pytest.MonkeyPatch) -> None:
    broken = mock.Mock(update=mock.Mock(side_effect=KeyError), find=mock.Mock(return_value=None))
    monkeypatch.setattr(ray, "get_runtime_context", mock.Mock())
    monkeypatch.setattr("rayqueue.stage.supervisor.StageClient", lambda _: broken)

    async def main() -> StageStatus:
        supervisor = StageSupervisor(SPEC)
        while (status := await supervisor.status()).state != "failed":
            await asyncio.sleep(0.01)
        return status

    assert "KeyError" in asyncio.run(asyncio.wait_for(main(), TIMEOUT)).error
