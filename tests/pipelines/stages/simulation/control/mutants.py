"""Planted bugs in the rules of a release, which the simulation must detect."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from rayqueue.common.protocol.stages import Release, StageEntry, UpdateStageRequest
from rayqueue.pipelines.stages.control import supervisor
from rayqueue.pipelines.stages.control.pool import WorkerPool
from rayqueue.pipelines.stages.control.rollout import Rollout, StandbyStep, Successors, decide_standby
from rayqueue.pipelines.stages.control.supervisor import Supervisor
from rayqueue.server.groups import releases, stages
from tests.simulation.framework import Mutants

_after_replacement = releases._after_replacement
_create_pool = WorkerPool.__init__


def deploy_over_any_entry(release: Release, entry: StageEntry | None, request: UpdateStageRequest) -> bool:
    return releases.may_deploy(release, entry, replace(request, replaced_ms=None))


def deploy_over_stop(release: Release, entry: StageEntry | None, request: UpdateStageRequest) -> bool:
    running = entry and replace(entry, stop_timeout_ms=None, report=replace(entry.report, state="running"))
    return releases.may_deploy(release, running, request)


def keep_unproven_version(release: Release, *arguments: Any) -> Release:
    return _after_replacement(replace(release, is_on_trial=False), *arguments)


def stand_by_for_ever(*arguments: Any) -> StandbyStep:
    step = decide_standby(*arguments)
    return StandbyStep.WAIT if step is StandbyStep.END else step


def create_proven_pool(pool: WorkerPool, *arguments: Any) -> None:
    _create_pool(pool, *arguments)
    if pool._is_restarted:
        pool.assume_has_worked()


async def return_false(*_: object) -> bool:
    return False


async def return_at_once(*_: object) -> list[int]:
    return []


MUTANTS: Mutants = {
    "a failed trial requests no fallback": (releases, "_after_failure", lambda release, *_: release),
    "a version on trial becomes the previous one": (releases, "_after_replacement", keep_unproven_version),
    "a late request replaces any entry": (stages, "may_deploy", deploy_over_any_entry),
    "a late request replaces a stopped entry": (stages, "may_deploy", deploy_over_stop),
    "a candidate ignores later deployments": (Rollout, "supersede", lambda *_: None),
    "no worker is preempted": (Successors, "worker_limit", lambda *_: None),
    "a standby never ends": (supervisor, "decide_standby", stand_by_for_ever),
    "the new workers do not wait for the old ones": (Supervisor, "_wait_for_retirement", return_at_once),
    "a restart revives a replaced deployment": (Supervisor, "_was_replaced", lambda _: False),
    "a restart proves a candidate": (WorkerPool, "__init__", create_proven_pool),
    "a silent version is not protected": (Supervisor, "_is_predecessor_only_silent", return_false),
}
