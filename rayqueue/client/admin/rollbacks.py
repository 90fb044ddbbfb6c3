"""Returns a stage to its previous version. The request goes through the stage's entry, so it needs no access to Ray."""

from __future__ import annotations

from typing import Any

from rayqueue.client.admin.core import AdminCore
from rayqueue.client.admin.stages import STAGE_POLL_INTERVAL_S, change_control, describe_stage, entry_of, stage_of
from rayqueue.client.arguments import timeout_seconds
from rayqueue.common.health.stages import StageStatus
from rayqueue.errors import ConfigError, RequestTimeout, StageFailed, StageNotFound

ROLLBACK_TIMEOUT_S = 600.0


async def rollback_stage(core: AdminCore, name: str, timeout: Any) -> StageStatus:
    seconds = timeout_seconds(timeout)
    return await roll_back_described_stage(core, await describe_stage(core, name), seconds)


async def roll_back_described_stage(core: AdminCore, stage: StageStatus, seconds: float | None) -> StageStatus:
    """Stores the request, and waits until the previous version has started or has failed to."""
    started_s = core.scheduler.now()
    stored = await entry_of(core, stage)
    previous_id = stored.control.release.previous_id
    if not stored.has_standby or stage.state in ("stopping", "stopped"):
        raise _no_previous_version(stage)
    current_id = stored.entry.deployment.deployment_id
    await change_control(core, stage, rolls_back=current_id)
    while True:
        stored = await entry_of(core, stage)
        release = stored.control.release
        if (status := await stage_of(core, stage.group_id)) is None:
            raise StageNotFound(f"The stage {stage.label!r} was deleted.")
        if stored.entry.deployment.deployment_id == previous_id:
            if status.state == "failed":
                raise StageFailed(status.error)
            if status.state not in ("starting", "pausing"):
                return status
        elif (failure := release.failure_of(previous_id)) is not None:
            await change_control(core, stage, forgets_failure=previous_id)
            raise StageFailed(f"The previous version cannot start, so the stage is unchanged. {failure.error}")
        elif stored.entry.deployment.deployment_id != current_id or stored.entry.stop_timeout_ms is not None:
            raise ConfigError(f"The stage {stage.label!r} was stopped or deployed again during the rollback.")
        elif not stored.has_standby:
            raise _no_previous_version(stage)
        if seconds is not None and core.scheduler.now() - started_s >= seconds:
            raise RequestTimeout(
                f"The previous version of the stage {stage.label!r} has not started yet, but the rollback continues. "
                f"{status.reason}".rstrip()
            )
        await core.scheduler.sleep(STAGE_POLL_INTERVAL_S)


def _no_previous_version(stage: StageStatus) -> ConfigError:
    return ConfigError(
        f"The stage {stage.label!r} has no previous version to return to. A stage of map_topic keeps the last one that "
        f"has worked until the stage is stopped or Ray ends. Deploy the code that you want with "
        f"{stage.deploying_function}."
    )
