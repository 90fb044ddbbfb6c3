"""The supervisor's reaction to events that a test cannot make Ray or the cluster produce. Both are fakes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
import ray

from rayqueue.errors import RequestTimeout
from rayqueue.health.stages import StageDescription
from rayqueue.protocol.stages import StageEntry, UpdateStageRequest
from rayqueue.server.groups.stages import updated_entry
from rayqueue.stage.control import policies, pool, supervisor
from rayqueue.stage.control.cluster_client import deployment_of
from rayqueue.stage.control.supervisor import Supervisor
from rayqueue.stage.messages import Fields, Message, fields_of
from rayqueue.stage.spec import StageSpec
from rayqueue.stage.worker.threads import WorkerReport
from tests.support.env import TIMEOUT

SPEC = StageSpec(len, "source", ("target",), "group", deployment_id="deployment")
OUT_OF_MEMORY = ray.exceptions.OutOfMemoryError("The node is low on memory.")


class FakeCluster:
    """Replaces `StageClient`, and applies the coordinator's rules to one entry.

    Attributes:
        after_update: Is called with each request that has been applied. It can raise an error.
        members: The number of workers in the group.
    """

    def __init__(self) -> None:
        self.entry: StageEntry | None = None
        self.after_update: Callable[[UpdateStageRequest], None] = lambda _: None
        self.members = 0
        self.requests: list[UpdateStageRequest] = []

    def update(self, request: UpdateStageRequest, _: float = 0) -> StageEntry | None:
        self.entry = updated_entry(self.entry, request, 0)
        self.requests.append(request)
        self.after_update(request)
        return self.entry

    def find(self, group_id: str, _: float) -> StageDescription | None:
        if self.entry is None:
            return None
        return StageDescription(group_id, "", "source", "target", "running", self.members, 0, 0, 0, 0, "")

    def partition_count(self, _: str) -> int:
        return 1


class FakeWorkers:
    """Responds for all workers, which are idle.

    Attributes:
        deaths: The errors with which the next workers die while they start.
    """

    def __init__(self) -> None:
        self.deaths: list[Exception] = []
        self._polls = 0

    def remote(self, message: Message) -> asyncio.Future[Any]:
        response = asyncio.get_running_loop().create_future()
        if message["kind"] == "run" and self.deaths:
            response.set_exception(self.deaths.pop())
            self._polls = -1
        elif message["kind"] == "poll":
            self._polls += 1
            report = WorkerReport()
            if self._polls > 1 and not self.deaths:
                report = WorkerReport(True, message["arguments"]["is_active"], self._polls, self._polls)
            response.set_result(fields_of(report))
        return response


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    fake = FakeCluster()
    monkeypatch.setattr(supervisor, "StageClient", lambda _: fake)
    return fake


@pytest.fixture(autouse=True)
def workers(monkeypatch: pytest.MonkeyPatch) -> FakeWorkers:
    fake = FakeWorkers()
    remote = mock.Mock()
    remote.return_value.options.return_value.remote.return_value.handle = fake
    monkeypatch.setattr(ray, "remote", remote)
    monkeypatch.setattr(ray, "kill", mock.Mock())
    monkeypatch.setattr(ray, "get_runtime_context", lambda: mock.Mock(was_current_actor_reconstructed=False))
    monkeypatch.setattr(pool.private, "has_process", lambda _: True)
    monkeypatch.setattr(supervisor.stored_spec, "forget", mock.Mock())
    monkeypatch.setattr(supervisor, "find_others", lambda _: [])
    monkeypatch.setattr(supervisor, "_find_needs", lambda _: [])
    monkeypatch.setattr(supervisor, "_send_update", lambda *_: None)
    for module in (pool, supervisor):
        monkeypatch.setattr(module, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(pool, "STARTING_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(pool, "MIN_RESTART_DELAY_S", 0.001)
    return fake


def deploy(spec: StageSpec = SPEC, then: Callable[[Supervisor], Awaitable[None]] | None = None) -> Fields:
    """Runs a supervisor until it is deployed or has failed, and returns its status."""

    async def main() -> Fields:
        running = Supervisor(object, fields_of(spec), "", [], [])
        while not (progress := await running.await_deployment())["is_deployed"] and not progress["failure"]:
            await asyncio.sleep(0.01)
        if then is not None:
            await then(running)
        return (await running.status())["status"]

    return asyncio.run(asyncio.wait_for(main(), TIMEOUT))


def test_worker_that_the_memory_monitor_kills_is_replaced(cluster: FakeCluster, workers: FakeWorkers) -> None:
    workers.deaths = [OUT_OF_MEMORY]
    status = deploy()
    assert (status["state"], status["restarts"]) == ("running", 1)


def test_deployment_whose_workers_keep_dying_leaves_the_entry_alone(cluster: FakeCluster, workers: FakeWorkers) -> None:
    before = cluster.update(UpdateStageRequest("group", deployment_of(replace(SPEC, deployment_id="old"))))
    workers.deaths = [OUT_OF_MEMORY] * 100
    status = deploy()
    assert status["state"] == "failed" and "low on memory" in status["error"]
    assert cluster.entry == before


def test_deployment_continues_if_the_response_to_its_storing_is_lost(cluster: FakeCluster) -> None:
    def lose_response(request: UpdateStageRequest) -> None:
        if request.deployment is not None:
            raise RequestTimeout("The response is lost.")

    cluster.after_update = lose_response
    assert deploy()["state"] == "running"


def store_remote_deployment(cluster: FakeCluster, deployment_id: str) -> None:
    cluster.update(UpdateStageRequest("group", deployment_of(replace(SPEC, deployment_id=deployment_id))))


def test_deployment_waits_until_the_workers_of_another_ray_cluster_have_left(cluster: FakeCluster) -> None:
    store_remote_deployment(cluster, "old")
    cluster.members = 20

    def remove_member(_: UpdateStageRequest) -> None:
        if cluster.members and cluster.entry.deployment.deployment_id == SPEC.deployment_id:
            cluster.members -= 1

    cluster.after_update = remove_member
    assert not deploy()["error"]
    assert cluster.members == 0


def test_deployment_does_not_wait_forever_for_a_remote_worker(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "STOP_TIMEOUT_S", 0.05)
    store_remote_deployment(cluster, "old")
    cluster.members = 1
    assert not deploy()["error"]


@pytest.mark.parametrize(("stored_id", "winner_id"), [("old", SPEC.deployment_id), ("later", "later")])
def test_deployment_whose_call_has_ended_gives_way_to_a_later_one_in_another_ray_cluster(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, stored_id: str, winner_id: str
) -> None:
    monkeypatch.setattr(policies, "LEASE_S", 0)
    monkeypatch.setattr(supervisor.SupervisorHandle, "find", lambda _: None)
    store_remote_deployment(cluster, stored_id)

    async def main() -> None:
        candidate = Supervisor(object, fields_of(SPEC), "old", [], [])
        while (await candidate.describe())["state"] not in ("running", "stopped"):
            await asyncio.sleep(0.01)

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    assert cluster.entry.deployment.deployment_id == winner_id


def test_unexpected_error_while_reporting_fails_the_stage(cluster: FakeCluster) -> None:
    cluster.after_update = mock.Mock(side_effect=KeyError)
    assert "KeyError" in deploy()["error"]


def test_idle_stage_sends_its_activity_and_repeats_the_same_report(cluster: FakeCluster) -> None:
    async def wait_for_reports(running: Supervisor) -> None:
        while (await running.status())["status"]["workers"] < 2:
            await asyncio.sleep(0.01)
        cluster.requests.clear()
        while len(cluster.requests) < 10:
            await asyncio.sleep(0.01)

    status = deploy(replace(SPEC, min_workers=2, max_workers=2), wait_for_reports)
    (report,) = {request.report for request in cluster.requests[1:]}  # The first one can have been under way.
    assert report.state == "running" and "ordered_calls=False" in report.reason
    assert cluster.requests[-1].activity.busy_fraction == status["busy_fraction"] == 0
