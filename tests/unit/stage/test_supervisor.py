"""The supervisor's reaction to errors that a test cannot make Ray raise. The workers' actors are mocks."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
import ray

from rayqueue.errors import UnsupportedVersion
from rayqueue.protocol.stages import StageEntry, StageReport, UpdateStageRequest
from rayqueue.server.groups.stages import updated_entry
from rayqueue.stage.cluster_client import deployment_of
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.status import StageStatus
from rayqueue.stage.supervisor import StageSupervisor, _EntryFollower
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
    monkeypatch.setattr("rayqueue.ray_api.private.has_value", lambda _: False)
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


@pytest.mark.parametrize("is_deleted", [False, True], ids=["replaced", "deleted"])
def test_restarted_supervisor_of_release_0_2_does_not_take_its_stage_back(
    monkeypatch: pytest.MonkeyPatch, is_deleted: bool
) -> None:
    spec, stored, values = StageSpec(len, "source", "target", "group"), {}, {}

    def update(request: UpdateStageRequest, _: float = 0.0) -> StageEntry | None:
        stored["entry"] = updated_entry(stored.get("entry"), request, 0)
        return stored["entry"]

    context = mock.Mock(was_current_actor_reconstructed=False, get_actor_id=lambda: "actor")
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    monkeypatch.setattr("rayqueue.ray_api.private.has_value", values.__contains__)
    monkeypatch.setattr("rayqueue.ray_api.private.store_value", values.__setitem__)
    monkeypatch.setattr("rayqueue.stage.supervisor.StageClient", lambda _: mock.Mock(update=update))

    async def start() -> bool:
        follower = _EntryFollower(spec)
        assert await follower.send(StageReport(), [])
        return follower.is_replaced

    assert not asyncio.run(start())
    if is_deleted:
        stored.clear()
    else:
        values.clear()  # The deployment that replaces it removes its values.
        update(UpdateStageRequest("group", deployment_of(spec, "successor")))
    expected, context.was_current_actor_reconstructed = stored.get("entry"), True
    assert asyncio.run(start())
    assert stored["entry"] == expected


def test_unexpected_error_while_reporting_fails_the_stage(monkeypatch: pytest.MonkeyPatch) -> None:
    broken = mock.Mock(update=mock.Mock(side_effect=KeyError), find=mock.Mock(return_value=None))
    monkeypatch.setattr(ray, "get_runtime_context", mock.Mock())
    monkeypatch.setattr("rayqueue.ray_api.private.has_value", lambda _: False)
    monkeypatch.setattr("rayqueue.stage.supervisor.StageClient", lambda _: broken)

    async def main() -> StageStatus:
        supervisor = StageSupervisor(StageSpec(len, "source", "target", "group"))
        while (status := await supervisor.status()).state != "failed":
            await asyncio.sleep(0.01)
        return status

    assert "KeyError" in asyncio.run(asyncio.wait_for(main(), TIMEOUT)).error
