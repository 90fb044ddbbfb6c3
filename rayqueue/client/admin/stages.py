"""The admin client's operations on stages and sources.

The description of a stage comes from its entry at the group coordinator and from its group's offsets. The workers store
their figures in the metadata of the offsets. They commit them in the same transaction as the results, so the figures
are exact.
"""

from __future__ import annotations

import contextlib
import math
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec

from rayqueue.client.admin.core import AdminCore
from rayqueue.client.admin.descriptions import GroupDescription, GroupOffset
from rayqueue.client.admin.groups import delete_group, describe_group, list_groups
from rayqueue.client.admin.topics import delete_topic
from rayqueue.client.arguments import check_text, duration_ms, worker_limits
from rayqueue.common.config.settings import INT32_MAX
from rayqueue.common.health.stages import INACTIVE_STATES, PAUSED_STATES, StageState, StageStatus, find_stage
from rayqueue.common.protocol.backlog import RoomWait
from rayqueue.common.protocol.groups import SHARE_GROUP, DescribeGroupResponse, pipeline_mark
from rayqueue.common.protocol.ledger import LEDGER_SUFFIX
from rayqueue.common.protocol.offset_ranges import OffsetRanges, count_offsets, difference
from rayqueue.common.protocol.stage_progress import StageProgress, finished_ranges
from rayqueue.common.protocol.stages import (
    FINAL_STATES,
    SUPERVISOR_TIMEOUT_MS,
    UPDATE_STAGE,
    ControlChange,
    Deployment,
    DescribedStage,
    UpdateStageRequest,
    UpdateStageResponse,
)
from rayqueue.errors import (
    ConfigError,
    GroupAuthorizationFailed,
    GroupNotEmpty,
    GroupNotFound,
    RequestTimeout,
    StageNotFound,
    UnknownTopicOrPartition,
)

# The time that the workers have by default to finish their batches when a stage is stopped or replaced.
STOP_TIMEOUT_S = 60.0
# The interval at which a call that waits for a stage repeats its request.
STAGE_POLL_INTERVAL_S = 0.2
# A supervisor can die at the end of a stop's timeout, and a failover then restarts the wait for its next report.
STOP_MARGIN_MS = 2 * SUPERVISOR_TIMEOUT_MS
# A lower rate per second gives no estimate. Any member can report a rate, and the result must stay finite.
MIN_RATE = 1e-6
# The reason of a paused stage whose supervisor sends no reports.
CODE_IS_LOST = "Its code was lost with its supervisor. Deploy it again, and then resume it."
# The reason of a stage that is not `is_confirmed`, until `SUPERVISOR_TIMEOUT_MS` has passed.
AWAITS_REPORT = (
    "It has sent no recent report. If Ray is new or was restarted, as is usual for a restore, the stage continues only "
    "after you deploy it again."
)


def metadata_after_reset(metadata: str, finished: OffsetRanges = ()) -> str:
    """Returns what an offset keeps of its metadata in a reset. A stage keeps its counters and its resend position.

    The stage then processes all records from the new offset on, except for those in `finished`.
    """
    progress = StageProgress.decode(metadata)
    if progress is not None and progress.origin:
        return metadata  # The position of a source is in its ledger, so the reset changes nothing.
    if progress is None:
        return StageProgress("", finished=finished).encode() if finished else pipeline_mark(metadata)
    return msgspec.structs.replace(progress, error="", missed=0, finished=finished).encode()


def has_stage(group: DescribeGroupResponse) -> bool:
    """Returns whether a group stores the progress of a stage."""
    return group.stage is not None


def stage_from_group(group: GroupDescription) -> StageStatus | None:
    """Returns the stage whose progress a group stores, or None if there is none."""
    if group.stored_stage is None:
        return None
    return _with_backlog(_from_entry(group, group.stored_stage), group.stored_stage)


def _from_offsets(group: GroupDescription, deployment: Deployment, state: StageState) -> StageStatus:
    """Returns the status of a stage with the figures that its offsets contain."""
    offsets = [offset for offset in group.offsets if offset.topic == deployment.source]
    lags = [offset.lag for offset in offsets]
    ages = [offset.lag_s for offset in offsets]
    commits = [progress for offset in offsets if (progress := StageProgress.decode(offset.metadata))]
    stage = StageStatus(
        group_id=group.group,
        name=deployment.name,
        source=deployment.source,
        target=deployment.target,
        is_sink=not deployment.target,
        state=state,
        workers=len(_heartbeat_ages_ms(group)),
        lag=None if not lags or None in lags else sum(filter(None, lags)),
        records_in=sum(progress.records_in for progress in commits),
        records_out=sum(progress.records_out for progress in commits),
        dead_letters=sum(progress.dead_letters for progress in commits),
        resent=sum(progress.resent for progress in commits),
        lag_seconds=None if not ages or None in ages else max(filter(None, ages), default=0.0),
        missed_records=sum(map(count_missed, offsets)) + sum(progress.missed for progress in commits),
        is_blocked=any(offset.blocked_offsets for offset in offsets),
    )
    return _as_source(stage, offsets) if any(progress.origin for progress in commits) else stage


def _as_source(stage: StageStatus, offsets: list[GroupOffset]) -> StageStatus:
    """Replaces the figures that refer to the ledger with those of the input. Only a running source updates its lag."""
    commits = []
    for offset in sorted(offsets, key=lambda offset: offset.committed_ms):
        if (progress := StageProgress.decode(offset.metadata)) is not None and progress.origin:
            commits.append(progress)
    lags = [progress.lag for progress in commits]
    lag = sum(filter(None, lags)) if stage.workers and None not in lags else None
    return replace(
        stage,
        source=commits[-1].origin,
        ledger=stage.source,
        lag=lag,
        lag_seconds=0.0 if lag == 0 else None,
        missed_records=0,
        is_blocked=False,
        ignored_files=sum(progress.ignored_files for progress in commits),
        failed_files=sum(progress.failed_files for progress in commits),
    )


def _from_entry(group: GroupDescription, stage: DescribedStage) -> StageStatus:
    entry = stage.entry
    deployment = stage.entry.deployment
    report = stage.entry.report
    state, reason = _judge_state(group, stage)
    is_active = state not in INACTIVE_STATES
    busy_fraction, mean_batch_size = _recent_activity(stage) if is_active else (None, None)
    control = stage.control
    previous = control.release.previous
    can_return = stage.has_standby and state not in ("stopping", "stopped")
    status = _from_offsets(group, deployment, state)
    return replace(
        status,
        dead_letters=status.dead_letters + max(0, -control.account.count),
        retired_dead_letters=max(0, control.account.count),
        deployments=tuple(map(msgspec.structs.asdict, control.deployments)),
        version=deployment.version,
        is_on_trial=is_active and control.release.is_on_trial,
        previous_version=previous.version if previous is not None and can_return else None,
        reason=reason,
        error=report.error,
        pending_workers=report.pending_workers if is_active else 0,
        restarts=report.restarts,
        concurrency=(deployment.min_workers, deployment.max_workers),
        dead_letter_topic=deployment.dead_letter_topic,
        is_resending=any(letters.start < letters.end for letters in entry.letters),
        deployed_ms=entry.deployed_ms,
        busy_fraction=busy_fraction,
        mean_batch_size=mean_batch_size,
    )


def count_missed(offset: GroupOffset) -> int:
    """Returns how many of the offsets that a group still has to process have been deleted."""
    if offset.committed is None or offset.start is None or offset.start <= offset.committed:
        return 0
    return count_offsets(difference([(offset.committed, offset.start)], finished_ranges(offset.metadata)))


def _with_backlog(status: StageStatus, stage: DescribedStage) -> StageStatus:
    """Adds the time to catch up, the hold and the wait for room."""
    catch_up_s = 0.0 if status.lag == 0 else None
    if status.lag and status.workers and stage.activity is not None and stage.activity.backlog_rate > MIN_RATE:
        catch_up_s = status.lag / stage.activity.backlog_rate
    held_bytes = None if stage.excess is None else stage.excess.size
    status = replace(status, catch_up_seconds=catch_up_s, holds_source=stage.holds_source, held_bytes=held_bytes)
    # A worker asks for room even if it has nothing to write.
    has_input = status.lag != 0 or status.is_resending
    is_running = status.workers or status.state == "running"  # The stage may have scaled to zero during the wait.
    if stage.wait is None or not has_input or not is_running:
        return status
    if not stage.wait.is_stage_running:  # Its earlier rate shows nothing about the end of this wait.
        status = replace(status, catch_up_seconds=None)
    text = _describe_wait(stage.wait)
    return replace(status, waiting_for=stage.wait.name, wait_reason=text, reason=f"{status.reason} {text}".lstrip())


def _describe_wait(wait: RoomWait) -> str:
    subject = f"It waits for the stage {wait.name!r}" if wait.name else "It has paused"
    if wait.limit:
        return f"{subject}, because a partition of {wait.topic} has reached {wait.limit}."
    text = f"{subject}, because broker {wait.broker_id} is short of disk space."
    if wait.unlimited_topics:
        text += " Some topics of its pipeline have no retention.bytes."
    return text


def _recent_activity(stage: DescribedStage) -> tuple[float | None, float | None]:
    """Returns the busy fraction and the mean batch size of a stage, each in its documented range or else None."""
    activity = stage.activity
    if activity is None or stage.since_report_ms >= SUPERVISOR_TIMEOUT_MS:
        return None, None
    busy_fraction = min(activity.busy_fraction, 1.0) if activity.busy_fraction >= 0 else None
    mean_batch_size = activity.mean_batch_size if 0 < activity.mean_batch_size < math.inf else None
    return busy_fraction, mean_batch_size


def _heartbeat_ages_ms(group: GroupDescription) -> list[int]:
    """Returns the time since the last heartbeat of each worker that has recently sent one to this coordinator."""
    assert group.stored_stage is not None
    limit_ms = min(SUPERVISOR_TIMEOUT_MS, group.stored_stage.since_load_ms)
    return [age_ms for member in group.members if (age_ms := round(1000 * member.heard_s)) < limit_ms]


def is_confirmed(group: GroupDescription) -> bool:
    """Returns whether the present coordinator has just received a report or a heartbeat of a group's stage.

    The stored report and the stored members outlive Ray, so they prove nothing. After a failover, a running stage is
    confirmed as soon as it has reconnected. A supervisor reports each second, and a worker sends a heartbeat every 5 s.
    """
    stage = group.stored_stage
    assert stage is not None
    has_reported = stage.since_report_ms < min(SUPERVISOR_TIMEOUT_MS / 4, stage.since_load_ms)
    return has_reported or any(age_ms < SUPERVISOR_TIMEOUT_MS / 2 for age_ms in _heartbeat_ages_ms(group))


def without_supervisor(group: GroupDescription) -> GroupDescription:
    """Returns how the group of a stage whose actors are known to be gone will look after the timeouts."""
    assert group.stored_stage is not None
    stage = msgspec.structs.replace(group.stored_stage, since_report_ms=SUPERVISOR_TIMEOUT_MS)
    return replace(group, members=[], stored_stage=stage)


def _judge_state(group: GroupDescription, stage: DescribedStage) -> tuple[Any, str]:
    """Returns the state of a stage and its reason. The stored report counts only while the supervisor repeats it."""
    report = stage.entry.report
    is_silent = stage.since_report_ms >= SUPERVISOR_TIMEOUT_MS
    has_workers = bool(_heartbeat_ages_ms(group))
    if is_silent and is_confirmed(group):
        return "running", ""  # The workers still send heartbeats, although the supervisor sends no reports.
    if stage.entry.stop_timeout_ms is not None:
        return "stopped" if is_silent or report.state in FINAL_STATES else "stopping", ""
    if stage.control.is_paused and report.state not in FINAL_STATES:
        if is_silent:
            return "paused", CODE_IS_LOST
        return "paused" if report.state == "paused" and not has_workers else "pausing", ""
    if is_silent and report.state not in FINAL_STATES:
        if stage.entry.deployment.name:
            return (
                "not running",
                "Its supervisor sends no reports. Ray has probably ended or lost its head, or its login has failed.",
            )
        return "not running", "Its supervisor sends no reports. The process that started it has probably exited."
    if report.state in ("starting", "running") and not is_confirmed(group):
        return "starting", AWAITS_REPORT
    if report.state in PAUSED_STATES:  # The supervisor has not noticed yet that a user has resumed the stage.
        return "starting", ""
    may_be_idle = stage.entry.deployment.min_workers == 0 and stage.activity is not None
    if report.state == "running" and not has_workers and not may_be_idle:
        return "starting", report.reason
    return report.state, report.reason


async def list_stages(core: AdminCore) -> list[StageStatus]:
    names = [summary.group for summary in await list_groups(core) if summary.group and summary.type != SHARE_GROUP]
    return list(filter(None, await core.look_up_each(partial(stage_of, core), names)))


async def describe_stage(core: AdminCore, name: str) -> StageStatus:
    check_text(name, "The name of the stage")
    # Most stages have the name of their group, which saves a request for every other group.
    stage = await stage_of(core, name) if name else None
    if stage is not None and stage.name == name and stage.state not in INACTIVE_STATES:
        return stage
    if (stage := find_stage(await list_stages(core), name)) is None:
        raise StageNotFound(
            f"No stage has the name or the group {name!r}. Run `rayqueue stage list` to see all stages."
        )
    return stage


async def scale_stage(core: AdminCore, name: str, concurrency: Any) -> None:
    await scale_described_stage(core, await describe_stage(core, name), concurrency)


async def scale_described_stage(core: AdminCore, stage: StageStatus, concurrency: Any) -> None:
    limits = worker_limits(concurrency, is_source=bool(stage.ledger))
    if stage.state in INACTIVE_STATES:
        raise ConfigError(
            f"The stage {stage.label!r} is {stage.state}. Deploy it with {stage.deploying_function} and the new "
            "concurrency."
        )
    await update_stage(core, UpdateStageRequest(stage.group_id, concurrency=limits))


async def pause_stage(core: AdminCore, name: str) -> StageStatus:
    return await pause_described_stage(core, await describe_stage(core, name))


async def pause_described_stage(core: AdminCore, stage: StageStatus) -> StageStatus:
    if stage.state in (*INACTIVE_STATES, "stopping"):
        raise ConfigError(f"The stage {stage.label!r} is {stage.state}, so it cannot be paused.")
    await change_control(core, stage, is_paused=True)
    return await _wait_for_workers(core, stage, "pausing", round(1000 * STOP_TIMEOUT_S))


async def resume_stage(core: AdminCore, name: str) -> None:
    await resume_described_stage(core, await describe_stage(core, name))


async def resume_described_stage(core: AdminCore, stage: StageStatus) -> None:
    if stage.state in (*INACTIVE_STATES, "stopping") or not await _has_supervisor(core, stage):
        raise ConfigError(
            f"The stage {stage.label!r} cannot be resumed, because its deployment has ended and the cluster stores no "
            f"code. Run your script with {stage.deploying_function} to deploy it again, and then resume it."
        )
    await change_control(core, stage, is_paused=False)


async def _has_supervisor(core: AdminCore, stage: StageStatus) -> bool:
    """Waits for the next report of a stage. The last one can be older than a restart of Ray."""
    previous_ms = 0
    while (stored := (await core.group(stage.group_id)).stage) and stored.since_report_ms < SUPERVISOR_TIMEOUT_MS:
        if stored.since_report_ms < previous_ms:
            return True
        previous_ms = stored.since_report_ms + round(1000 * STAGE_POLL_INTERVAL_S / 2)
        await core.scheduler.sleep(STAGE_POLL_INTERVAL_S)
    return False


async def change_control(core: AdminCore, stage: StageStatus, **fields: Any) -> None:
    """Sends a `ControlChange` with some fields."""
    await update_stage(core, UpdateStageRequest(stage.group_id, change=ControlChange(stage.subscription, **fields)))


async def stop_stage(core: AdminCore, name: str, timeout: Any) -> StageStatus:
    timeout_ms = duration_ms(timeout, "timeout", INT32_MAX)
    return await stop_described_stage(core, await describe_stage(core, name), timeout_ms)


async def delete_stage(core: AdminCore, name: str) -> None:
    await delete_described_stage(core, await describe_stage(core, name))


async def delete_described_stage(core: AdminCore, stage: StageStatus) -> None:
    if stage.state not in INACTIVE_STATES:
        await stop_described_stage(core, stage, round(1000 * STOP_TIMEOUT_S))
    # A new source would continue from a ledger that an interrupted call has left, so the ledger goes first.
    if stage.ledger and stage.ledger == stage.group_id + LEDGER_SUFFIX:  # Any member can forge the offsets.
        with contextlib.suppress(UnknownTopicOrPartition):
            await delete_topic(core, stage.ledger)
    # The session and the transaction of a worker that was killed take a moment to end.
    deadline = core.scheduler.now() + STOP_TIMEOUT_S
    while True:
        try:
            return await delete_group(core, stage.group_id)
        except GroupNotEmpty:
            if core.scheduler.now() >= deadline:
                raise
        await core.scheduler.sleep(STAGE_POLL_INTERVAL_S)


async def update_stage(core: AdminCore, request: UpdateStageRequest) -> UpdateStageResponse:
    """Changes the stored state of a stage, and returns it."""
    return await core.call_group(request.group_id, UPDATE_STAGE, request)


async def stop_described_stage(core: AdminCore, stage: StageStatus, timeout_ms: int) -> StageStatus:
    """Stores the request to stop, and waits until the supervisor has followed it or is known to be gone."""
    deployment_id = (await entry_of(core, stage)).entry.deployment.deployment_id
    await update_stage(
        core, UpdateStageRequest(stage.group_id, deployment_id=deployment_id, stop_timeout_ms=timeout_ms)
    )
    current = await _wait_for_workers(core, stage, "stopping", timeout_ms)
    if current.state not in INACTIVE_STATES:
        raise GroupNotEmpty(f"The stage {stage.label!r} has been deployed again. Repeat the call.")
    return current


async def _wait_for_workers(core: AdminCore, stage: StageStatus, state: StageState, timeout_ms: int) -> StageStatus:
    """Waits until a stage has left the state in which its workers finish their batches."""
    deadline = core.scheduler.now() + (timeout_ms + STOP_MARGIN_MS) / 1000
    while (current := await stage_of(core, stage.group_id)) is not None and current.state == state:
        if core.scheduler.now() >= deadline:
            raise RequestTimeout(
                f"The stage {stage.label!r} is still {state}. Look for its workers in Ray's dashboard."
            )
        await core.scheduler.sleep(STAGE_POLL_INTERVAL_S)
    if current is None:
        raise StageNotFound(f"The stage {stage.label!r} was deleted.")
    return current


async def entry_of(core: AdminCore, stage: StageStatus) -> DescribedStage:
    """Returns the current entry of a stage."""
    group = await core.group(stage.group_id)
    if group.stage is None:
        raise StageNotFound(f"The stage {stage.label!r} was deleted.")
    return group.stage


async def has_stale_letters(core: AdminCore, group_id: str) -> bool:
    """Returns whether a group has a stage whose dead letters must be counted again."""
    stage = (await core.group(group_id)).stage
    return stage is not None and stage.control.account.is_stale


async def stage_of(core: AdminCore, group: str) -> StageStatus | None:
    description = await group_with_stage(core, group)
    return None if description is None else stage_from_group(description)


async def group_with_stage(core: AdminCore, group: str) -> GroupDescription | None:
    """Describes a group, or returns None if it has no stage."""
    with contextlib.suppress(GroupNotFound, GroupAuthorizationFailed):  # A user can list groups without access.
        if has_stage(await core.group(group)):
            description = await describe_group(core, group)
            return None if description.stored_stage is None else description
    return None
