"""A stage is running only while the present group coordinator receives its reports or its heartbeats."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import closing

import pytest
from msgspec.structs import replace

from rayqueue.client.admin import stages
from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol.stages import StageActivity, StageReport
from rayqueue.pipelines.stages.control import cluster_client
from rayqueue.pipelines.stages.control.supervisor_handle import SupervisorName
from rayqueue.testing import wait_until
from tests.support.env import TIMEOUT, Env, unique_name
from tests.support.stored_stage import StoredStage


def running_stage(env: Env) -> StoredStage:
    name = unique_name("stage")
    stage = StoredStage({"bootstrap_servers": env.servers}, name, env.topic(), "", name)
    stage.report("running")
    return stage


def describe(env: Env, stage: StoredStage) -> StageStatus:
    return env.admin.describe_stage(stage.name)


def start_worker(env: Env, stage: StoredStage) -> Callable[..., None]:
    """Adds a member to the stage's group, and returns the function that ends it."""
    worker = env.consumer(stage.source, group_id=stage.name)
    wait_until(lambda: worker.poll(0) is None and describe(env, stage).workers == 1, TIMEOUT)
    assert describe(env, stage).state == "running"
    return worker.close


@pytest.mark.slow
def test_stored_members_are_no_workers_after_a_restart(start_cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    env = start_cluster(brokers=1)
    stage = running_stage(env)
    end_worker = start_worker(env, stage)
    env.cluster.stop()
    end_worker(timeout=0)
    env.cluster.start()
    assert len(env.admin.describe_group(stage.name).members) == 1
    status = describe(env, stage)
    assert (status.state, status.reason, status.workers) == ("starting", stages.AWAITS_REPORT, 0)

    # A deployment also looks for the supervisor in Ray.
    names = [SupervisorName(stage.name, stage.name, "", stage.deployment_id)]
    monkeypatch.setattr(cluster_client, "is_ray_initialized", lambda: True)
    monkeypatch.setattr(cluster_client, "find_supervisors", lambda is_wanted: list(filter(is_wanted, names)))
    with closing(cluster_client.StageClient(stage.settings)) as client:
        assert client.find(stage.name).state == "starting"
        names[0] = names[0]._replace(deployment_id="candidate")
        assert client.find(stage.name).state == "not running"
        stage.deploy()
        assert client.find(stage.name).workers == 0


@pytest.mark.slow
def test_failover_is_no_problem_and_a_heartbeat_confirms_the_stage(start_cluster) -> None:
    env = start_cluster(brokers=1)
    stage = running_stage(env)
    start_worker(env, stage)
    env.cluster.stop_group_coordinator(0)
    env.cluster.start_group_coordinator(0)
    while (status := describe(env, stage)).state != "running":
        assert status.state == "starting"
    assert (status.workers, status.reason) == (1, "")


@pytest.mark.parametrize(
    ("since_report_ms", "since_load_ms", "state"),
    [(900, 60_000, "running"), (900, 900, "starting"), (5_000, 60_000, "starting"), (20_000, 60_000, "not running")],
)
def test_idle_stage_needs_a_recent_report(env: Env, since_report_ms: int, since_load_ms: int, state: str) -> None:
    stage = running_stage(env)
    stage.update(report=StageReport("running"), activity=StageActivity(0, 0), concurrency=(0, 1))
    group = env.admin.describe_group(stage.name)
    stored = replace(group.stored_stage, since_report_ms=since_report_ms, since_load_ms=since_load_ms)
    assert stages.stage_from_group(dataclasses.replace(group, stored_stage=stored)).state == state
