"""The supervisor's reaction to events that a test cannot make Ray or the cluster produce. Both are fakes."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import ray

from rayqueue.client.admin.stages import CODE_IS_LOST
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol.stages import (
    Release,
    StageControl,
    StageEntry,
    StageReport,
    UpdateStageRequest,
    UpdateStageResponse,
)
from rayqueue.errors import RequestTimeout
from rayqueue.pipelines.stages.control import cluster_view, pool, rollout, supervisor
from rayqueue.pipelines.stages.control.cluster_client import deployment_of
from rayqueue.pipelines.stages.control.first_offsets import FirstOffsets
from rayqueue.pipelines.stages.control.stored_spec import freeze
from rayqueue.pipelines.stages.control.supervisor import Supervisor
from rayqueue.pipelines.stages.failures import FailureReport, Verdict
from rayqueue.pipelines.stages.messages import Fields, Message, fields_of
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.pipelines.stages.worker.threads import WorkerReport
from rayqueue.server.groups.stages import updated_entry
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
        self.control = StageControl()
        self.requests: list[UpdateStageRequest] = []

    def update(self, request: UpdateStageRequest, _: float = 0) -> UpdateStageResponse:
        self.entry = updated_entry(self.entry, request, 0)
        self.requests.append(request)
        self.after_update(request)
        return UpdateStageResponse(self.entry, self.control)

    def find(self, group_id: str, _: float) -> StageStatus | None:
        if self.entry is None:
            return None
        return StageStatus("", group_id, "source", "target", "running", self.members, lag=0)

    def partition_count(self, _: str) -> int:
        return 1

    def unread_columns(self, _: StageSpec) -> list[str]:
        return []


class FakeWorkers:
    """Responds for all workers, which are idle.

    Attributes:
        deaths: The errors with which the next workers die while they start.
        messages: What the workers have received.
        runs: The responses to the message `run`, which end the workers.
        holds_gil: Whether the workers do not respond to polls.
    """

    def __init__(self) -> None:
        self.deaths: list[Exception] = []
        self.messages: list[Message] = []
        self.runs: list[asyncio.Future[Any]] = []
        self.holds_gil = False
        self.omitted_fields: tuple[str, ...] = ()
        self._polls = 0

    @property
    def may_join(self) -> bool:
        return any(message["arguments"].get("is_active") for message in self.messages)

    @property
    def were_stopped(self) -> bool:
        return any(message["kind"] == "stop" for message in self.messages)

    def end(self, is_fenced: bool = False) -> None:
        self.runs[-1].set_result({"report": fields_of(WorkerReport()), "failure": "", "is_fenced": is_fenced})

    def remote(self, message: Message) -> asyncio.Future[Any]:
        self.messages.append(message)
        response = asyncio.get_running_loop().create_future()
        if message["kind"] == "run" and self.deaths:
            response.set_exception(self.deaths.pop())
            self._polls = -1
        elif message["kind"] == "run":
            self.runs.append(response)
        elif message["kind"] == "poll" and not self.holds_gil:
            self._polls += 1
            report = WorkerReport()
            if self._polls > 1 and not self.deaths:
                report = WorkerReport(True, message["arguments"]["is_active"], self._polls, self._polls)
            response.set_result(
                fields_of(replace(report, omitted_fields=self.omitted_fields if report.is_ready else ()))
            )
        return response


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    fake = FakeCluster()
    monkeypatch.setattr(cluster_view, "StageClient", lambda _: fake)
    return fake


@pytest.fixture(autouse=True)
def workers(monkeypatch: pytest.MonkeyPatch) -> FakeWorkers:
    fake = FakeWorkers()
    remote = mock.Mock()
    remote.return_value.options.return_value.remote.return_value.handle = fake
    monkeypatch.setattr(ray, "remote", remote)
    monkeypatch.setattr(ray, "kill", mock.Mock())
    context = mock.Mock(was_current_actor_reconstructed=False, current_actor="supervisor")
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    monkeypatch.setattr(pool.private, "log_directory", lambda: None)
    monkeypatch.setattr(pool.private, "has_process", lambda _: True)
    monkeypatch.setattr(supervisor.stored_spec, "forget", mock.Mock())
    monkeypatch.setattr(supervisor, "find_others", lambda _: [])
    monkeypatch.setattr(supervisor, "find_first_offsets", lambda _: FirstOffsets({}))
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
        running = Supervisor(object, fields_of(spec), "", [])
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
    before = cluster.update(UpdateStageRequest("group", deployment_of(replace(SPEC, deployment_id="old")))).entry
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


def test_stage_without_input_scales_to_zero_only_after_a_worker_has_constructed_the_class(
    cluster: FakeCluster, workers: FakeWorkers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayqueue.pipelines.stages.control.activity.ACTIVITY_WINDOW_S", 0)
    workers.holds_gil = True

    async def main() -> None:
        Supervisor(object, fields_of(replace(SPEC, min_workers=0, downscale_delay=0)), "", [])
        await until(lambda: workers.runs)
        for _ in range(3):
            await pass_rounds(cluster)
        assert not workers.were_stopped
        workers.holds_gil = False
        workers.runs[0].set_exception(OUT_OF_MEMORY)
        await until(lambda: workers.were_stopped)
        workers.end()
        await pass_rounds(cluster)
        assert (cluster.entry.report.state, cluster.entry.report.pending_workers) == ("running", 0)
        assert cluster.requests[-1].activity is not None

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))


def test_omitted_fields_are_reported_after_their_worker_has_ended(cluster: FakeCluster, workers: FakeWorkers) -> None:
    async def scale_to_zero(_: Supervisor) -> None:
        await until(lambda: "tip" in cluster.entry.report.reason)
        cluster.update(UpdateStageRequest("group", concurrency=(0, 1)))
        await until(lambda: workers.were_stopped)
        workers.end()
        await pass_rounds(cluster)

    workers.omitted_fields = ("tip",)
    status = deploy(replace(SPEC, downscale_delay=0), scale_to_zero)
    assert status["workers"] == 0 and "tip" in status["reason"]


def test_stage_without_workers_asks_for_room_before_it_starts_one(
    cluster: FakeCluster, workers: FakeWorkers, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals: list[str] = []

    def find(*_: object) -> StageStatus:
        wait_reason = refusals.pop() if refusals else ""  # The cluster shows a wait only shortly after a request.
        return StageStatus("", "group", "source", "target", "running", lag=1000, wait_reason=wait_reason)

    async def fill_target(_: Supervisor) -> None:
        await until(lambda: workers.were_stopped)
        workers.end()
        monkeypatch.setattr(cluster, "check_room", lambda *_: refusals.append("No room."), raising=False)
        monkeypatch.setattr(cluster, "find", find)
        await pass_rounds(cluster)
        assert len(workers.runs) == 1
        monkeypatch.setattr(cluster, "check_room", lambda *_: None)
        await until(lambda: len(workers.runs) == 2)

    deploy(replace(SPEC, min_workers=0, downscale_delay=0), fill_target)


def test_busy_stage_grows_only_after_its_rate_limit_has_ended(
    cluster: FakeCluster, workers: FakeWorkers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rayqueue.pipelines.stages.control.autoscaler.SCALE_UP_DELAY_S", 0)
    monkeypatch.setattr(pool.WorkerPool, "utilizations", lambda _: [1.0])
    monkeypatch.setattr(pool.WorkerPool, "is_rate_limited", True)
    monkeypatch.setattr(cluster, "find", lambda *_: StageStatus("", "group", "source", "target", "running", lag=1000))

    async def end_rate_limit(_: Supervisor) -> None:
        await pass_rounds(cluster)
        assert len(workers.runs) == 1
        monkeypatch.setattr(pool.WorkerPool, "is_rate_limited", False)
        await until(lambda: len(workers.runs) == 2)

    deploy(replace(SPEC, max_workers=2, ordered_calls=False), end_rate_limit)


def store_remote_deployment(cluster: FakeCluster, deployment_id: str) -> None:
    cluster.update(UpdateStageRequest("group", deployment_of(replace(SPEC, deployment_id=deployment_id))))


@pytest.mark.parametrize(("arguments", "expected"), [((), Verdict.BACK_OFF), (("new",), Verdict.NEVER_WORKED)])
def test_deployment_outlasts_unknown_errors_only_if_its_version_has_worked(
    cluster: FakeCluster, arguments: tuple[str, ...], expected: Verdict
) -> None:
    spec = replace(SPEC, name="model")
    cluster.control = StageControl(working_version=freeze(spec).code_version)

    async def fail_all_calls(running: Supervisor) -> None:
        await pass_rounds(cluster)
        (worker_id,) = running._pool._workers
        report = fields_of(FailureReport(0, 100, list(range(100)), has_other_records=True))
        assert await running.judge(worker_id, report) == Verdict.REPLACE
        assert await running.judge(worker_id, report) == expected

    deploy(freeze(replace(spec, fn_args=arguments)), fail_all_calls)
    assert not any(request.working_version for request in cluster.requests)


SCRIPT = """
import pickle
from ray import cloudpickle
from rayqueue.pipelines.stages.control.stored_spec import freeze
from rayqueue.pipelines.stages.spec import StageSpec

def is_known(city):
    return city in {"Oslo", "Bern", "Rome", "%s"}

class Model:
    def __call__(self, batch):
        return [is_known(city) for city in batch]

print(freeze(pickle.loads(cloudpickle.dumps(StageSpec(Model, "in", (), "group", "name")))).code_version)
"""


@pytest.mark.slow
def test_version_depends_on_the_code_but_not_on_its_process_or_its_path() -> None:
    def version(city: str, path: str) -> str:
        code = f"exec(compile({SCRIPT % city!r}, {path!r}, 'exec'))"
        return subprocess.check_output([sys.executable, "-c", code], text=True)

    assert version("Riga", "monday/job.py") == version("Riga", "tuesday/job.py") != version("Lima", "tuesday/job.py")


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
    monkeypatch.setattr(rollout, "LEASE_S", 0)
    monkeypatch.setattr(supervisor.SupervisorHandle, "find", lambda _: None)
    store_remote_deployment(cluster, stored_id)

    async def main() -> None:
        candidate = Supervisor(object, fields_of(SPEC), "old", [])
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


# The safety rules of a rollout


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.005)


async def pass_rounds(cluster: FakeCluster) -> None:
    """Returns when the supervisor has sent a few further reports."""
    count = len(cluster.requests)
    await until(lambda: len(cluster.requests) >= count + 4)


def has_exited() -> bool:
    return mock.call("supervisor") in ray.kill.call_args_list


def run_until(condition: Callable[[], object], old_letters: list[Any] | None = None) -> Fields:
    """Runs a supervisor until a condition holds, and returns its description."""

    async def main() -> Fields:
        running = Supervisor(object, fields_of(SPEC), "", old_letters or [])
        await until(condition)
        return await running.describe()

    return asyncio.run(asyncio.wait_for(main(), TIMEOUT))


def other_supervisor(has_stored: bool) -> mock.Mock:
    return mock.Mock(**{"describe.return_value.has_stored": has_stored})


def test_new_workers_join_only_after_the_old_ones_have_committed(cluster, workers, monkeypatch) -> None:
    store_remote_deployment(cluster, "old")
    seen = []

    def stop_slowly(_: float) -> None:
        asyncio.run(asyncio.wait_for(pass_rounds(cluster), TIMEOUT))
        seen.append((cluster.entry.deployment.deployment_id, workers.may_join))

    old = other_supervisor(has_stored=True)
    old.stop = stop_slowly
    candidate = other_supervisor(has_stored=False)
    monkeypatch.setattr(supervisor, "find_others", lambda _: [old, candidate])
    run_until(lambda: seen and workers.may_join)
    assert seen == [(SPEC.deployment_id, False)]
    assert not candidate.stop.called and not candidate.kill.called


def test_supervisor_never_ends_a_deployment_that_was_stored_after_its_own(cluster, workers, monkeypatch) -> None:
    later = other_supervisor(has_stored=True)

    def find_others(_: object) -> list[mock.Mock]:
        store_remote_deployment(cluster, "later")
        return [later]

    monkeypatch.setattr(supervisor, "find_others", find_others)
    run_until(has_exited)
    assert not later.stop.called and not later.kill.called and not workers.may_join


@pytest.mark.parametrize("is_later", [False, True])
def test_supervisor_that_does_not_respond_is_killed_unless_it_is_a_later_one(monkeypatch, is_later: bool) -> None:
    silent = mock.Mock(**{"describe.side_effect": RequestTimeout("The supervisor hangs.")})
    monkeypatch.setattr(supervisor, "find_others", lambda _: [silent])
    stops = supervisor._plan_stops(mock.Mock(), {silent.name.deployment_id} if is_later else set(), Release())[0]
    assert stops == ([] if is_later else [silent.kill])


@pytest.mark.parametrize("command", ["deploy", "delete", "stop"])
def test_supervisor_lets_its_workers_commit_and_exits_after_a_later_command(cluster, workers, command: str) -> None:
    def apply_command(_: UpdateStageRequest) -> None:
        cluster.after_update = lambda _: None
        if command == "deploy":
            store_remote_deployment(cluster, "later")
        elif command == "delete":
            cluster.entry = None
        else:
            cluster.update(UpdateStageRequest("group", deployment_id=SPEC.deployment_id, stop_timeout_ms=60_000))

    async def check(_: Supervisor) -> None:
        cluster.after_update = apply_command
        await until(lambda: workers.were_stopped or ray.kill.called)
        await pass_rounds(cluster)
        assert not ray.kill.called
        workers.end()
        await until(has_exited)

    assert deploy(then=check)["state"] == "stopped"
    assert sum(request.deployment == deployment_of(SPEC) for request in cluster.requests) == 1


@pytest.mark.parametrize("state", ["failed", "stopped"])
def test_restarted_supervisor_does_not_revive_its_deployment(cluster, workers, state: str) -> None:
    report = StageReport(state, error="The model is broken.")
    cluster.update(UpdateStageRequest("group", deployment_of(SPEC), deployment_id=SPEC.deployment_id, report=report))
    ray.get_runtime_context().was_current_actor_reconstructed = True
    assert run_until(lambda: len(cluster.requests) > 5)["state"] == state
    assert not workers.messages


def test_interrupted_deployment_changes_nothing(cluster: FakeCluster) -> None:
    async def main() -> None:
        assert await Supervisor(object, fields_of(SPEC), "", []).cancel_deployment()
        await until(lambda: has_exited() or cluster.entry)

    asyncio.run(asyncio.wait_for(main(), TIMEOUT))
    assert cluster.entry is None


@pytest.mark.parametrize("is_new", [True, False])
def test_only_a_new_stage_skips_the_existing_dead_letters(cluster, workers, is_new: bool) -> None:
    if not is_new:
        store_remote_deployment(cluster, "old")
    run_until(lambda: workers.may_join, old_letters=[(bytes(16), 0, 7, 7)])
    assert [letters.start for letters in cluster.entry.letters] == ([7] if is_new else [])


def test_replacement_of_a_worker_gets_its_slot_and_therefore_fences_it(cluster, workers) -> None:
    workers.deaths = [OUT_OF_MEMORY]
    deploy()
    starts = ray.remote.return_value.options.return_value.remote.call_args_list
    assert [start.args[0]["arguments"]["slot"] for start in starts] == [0, 0]


def test_report_renews_the_session_of_a_worker_that_holds_the_gil(cluster, workers, monkeypatch) -> None:
    monkeypatch.setattr(pool.private, "actor_id_of", lambda _: "worker")

    async def hold_gil(_: Supervisor) -> None:
        workers.holds_gil = True
        await until(lambda: cluster.requests[-1].busy_actors == ["worker"])

    assert deploy(then=hold_gil)["restarts"] == 0


# The log


def test_decisions_go_to_the_file_and_only_warnings_to_standard_error(
    cluster, workers, monkeypatch, tmp_path: Path, caplog, capsys
) -> None:
    monkeypatch.setattr(pool.private, "log_directory", lambda: tmp_path)
    # These three calls restore the logger after the test.
    monkeypatch.setattr(pool.log, "handlers", [])
    monkeypatch.setattr(pool.log, "propagate", True)
    caplog.set_level(logging.WARNING, pool.log.name)

    def scale(_: UpdateStageRequest) -> None:
        cluster.entry = updated_entry(cluster.entry, UpdateStageRequest("group", concurrency=(2, 2)), 0)

    async def operate(_: Supervisor) -> None:
        workers.end(is_fenced=True)
        cluster.after_update = scale
        await until(lambda: len(workers.runs) == 3)

    workers.deaths = [OUT_OF_MEMORY]
    deploy(replace(SPEC, name="a/b"), operate)
    for handler in pool.log.handlers:
        handler.close()
    logged = (tmp_path / "rayqueue-stage-a_b.log").read_text()
    for event in ("becomes the current one", "may join", "low on memory", "fenced", "from 1 to 2 workers. A user"):
        assert logged.count(event) == 1, logged
    (warning,) = capsys.readouterr().err.splitlines()
    assert "low on memory" in warning


def test_paused_stage_tests_its_class_and_has_no_worker_until_it_is_resumed(cluster, workers) -> None:
    cluster.control = StageControl(is_paused=True)

    async def resume(running: Supervisor) -> None:
        while not workers.were_stopped:
            await asyncio.sleep(0.01)
        workers.end()
        while cluster.entry.report.state != "paused":
            await asyncio.sleep(0.01)
        assert len(workers.runs) == 1
        cluster.control = StageControl()
        assert (await running.status())["status"]["state"] != "paused"
        while cluster.entry.report.state != "running":
            await asyncio.sleep(0.01)

    assert deploy(then=resume)["workers"] == 1


def test_deployment_needs_no_worker_to_replace_a_paused_stage_without_code(cluster, workers, monkeypatch) -> None:
    store_remote_deployment(cluster, "old")
    lost = StageStatus("", "group", "source", "target", "paused", reason=CODE_IS_LOST)
    monkeypatch.setattr(cluster, "find", lambda *_: lost)
    workers.holds_gil = True
    run_until(lambda: cluster.entry.deployment.deployment_id == SPEC.deployment_id)
