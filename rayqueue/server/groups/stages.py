"""The rules for changing the entry of a group's stage. `rayqueue.protocol.stages` describes the entry."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from rayqueue.errors import ConfigError, StaleMemberEpoch, UnsupportedVersion
from rayqueue.protocol.groups import CommittedOffset, GroupPartition
from rayqueue.protocol.stages import (
    FINAL_STATES,
    MAX_RECORDED_DEPLOYMENTS,
    MAX_SCALED_WORKERS,
    ControlChange,
    Deployment,
    LetterRange,
    RecordedDeployment,
    StageActivity,
    StageControl,
    StageEntry,
    StageReport,
    UpdateStageRequest,
)
from rayqueue.server.groups.group import ConsumerGroup


class LastReport(NamedTuple):
    """What the coordinator keeps only in memory about the last report of a stage.

    Attributes:
        received_ms: The time of the report, or else of the deployment or of the loading of the group.
    """

    received_ms: int
    activity: StageActivity | None = None


def updated_entry(entry: StageEntry | None, request: UpdateStageRequest, wall_ms: int) -> StageEntry | None:
    """Returns the entry of a stage after a request. Only a deployment creates an entry.

    Raises:
        ConfigError: The request deploys the stage with another source, or its limits for the workers are invalid.
    """
    if request.deployment is not None:
        entry = _deploy(entry, request.group_id, request.deployment, wall_ms)
    if entry is None:
        return None
    if request.deployment_id == entry.deployment.deployment_id:
        if request.report is not None and entry.report.state not in FINAL_STATES:
            entry = replace(entry, report=request.report)
        if request.stop_timeout_ms is not None:
            entry = replace(entry, stop_timeout_ms=request.stop_timeout_ms)
    if request.concurrency is not None:
        minimum, maximum = request.concurrency
        if minimum > MAX_SCALED_WORKERS:
            raise ConfigError(f"A stage can be scaled to at most {MAX_SCALED_WORKERS} workers, not {minimum}.")
        entry = replace(entry, deployment=replace(entry.deployment, min_workers=minimum, max_workers=maximum))
    if entry.deployment.min_workers > entry.deployment.max_workers:
        raise ConfigError("The lowest number of workers must not exceed the highest one.")
    if request.letters:
        entry = replace(entry, letters=_advance(entry.letters, request.letters))
    return entry


def _deploy(entry: StageEntry | None, group_id: str, deployment: Deployment, wall_ms: int) -> StageEntry:
    if entry is None:
        return StageEntry(deployment, wall_ms, StageReport(), None, [])
    if deployment.deployment_id == entry.deployment.deployment_id:
        return entry
    if deployment.source != entry.deployment.source:
        raise ConfigError(
            f"The stage of group {group_id!r} reads {entry.deployment.source!r}, not {deployment.source!r}. Delete it "
            "first, or choose another name and group."
        )
    return StageEntry(deployment, wall_ms, StageReport(), None, entry.letters)


def _advance(stored: list[LetterRange], changes: list[LetterRange]) -> list[LetterRange]:
    ranges = {(letters.topic_id, letters.partition): letters for letters in stored}
    for change in changes:
        key = change.topic_id, change.partition
        previous = ranges.get(key, change)
        start = max(previous.start, change.start)
        ranges[key] = LetterRange(*key, start, max(start, previous.end, change.end))
    return [ranges[key] for key in sorted(ranges)]


def updated_control(
    control: StageControl, previous: StageEntry | None, entry: StageEntry, request: UpdateStageRequest
) -> StageControl:
    """Returns the control after a request that has changed the entry from `previous` to `entry`."""
    deployment = entry.deployment
    if request.deployment is not None:
        control = replace(control, is_followed=request.follows_control)
    if entry.report.state == "failed":  # A person now deploys the stage, and should learn promptly whether that helps.
        control = replace(control, working_version="")
    elif request.working_version and request.deployment_id == deployment.deployment_id:
        control = replace(control, working_version=request.working_version)
    if request.change is not None:
        control = _apply_change(control, deployment, request.change)
    if previous is not None and previous.deployment.dead_letter_topic not in ("", deployment.dead_letter_topic):
        return next_revision(control, is_stale=True)
    # A topic that the stage has had before can still contain its letters.
    if previous is not None and previous.deployment.dead_letter_topic != deployment.dead_letter_topic:
        return next_revision(control, is_stale=control.account.count != 0)
    if previous is not None and previous.letters != entry.letters:
        return next_revision(control)
    return control


def _apply_change(control: StageControl, deployment: Deployment, change: ControlChange) -> StageControl:
    if change.source != deployment.source:  # The permissions were checked for the topic in the request.
        raise ConfigError(f"The stage does not read {change.source!r}.")
    if (change.is_paused or change.drains) and not control.is_followed:
        raise UnsupportedVersion("The stage was deployed with release 0.4. Deploy it again, or stop it.")
    if change.is_paused is not None:
        control = replace(control, is_paused=change.is_paused)
    if change.account is not None:
        if change.account.revision != control.account.revision:
            raise StaleMemberEpoch("The dead letters of the stage have changed during the call. Repeat it.")
        control = next_revision(replace(control, account=change.account))
    return control


def next_revision(control: StageControl, is_stale: bool = False) -> StageControl:
    """Invalidates the counts of letters that are in progress. With `is_stale`, it also demands a new count."""
    account = control.account
    account = replace(account, revision=account.revision + 1, is_stale=account.is_stale or is_stale)
    return replace(control, account=account)


def record_deployment(group: ConsumerGroup, entry: StageEntry, function: str, source_id: bytes) -> StageControl:
    """Returns the group's control with a record of the entry's deployment."""
    earlier = group.control.deployments
    deployment_id = entry.deployment.deployment_id
    if earlier and earlier[-1].deployment_id == deployment_id:  # Ray has restarted the supervisor.
        return group.control
    offsets = {key.partition: stored.offset for key, stored in group.offsets.items() if key.topic_id == source_id}
    number = earlier[-1].number + 1 if earlier else 1
    recorded = RecordedDeployment(number, deployment_id, entry.deployed_ms, function, _by_partition(offsets))
    return replace(group.control, deployments=[*earlier, recorded][-MAX_RECORDED_DEPLOYMENTS:])


def hold_offsets(group: ConsumerGroup, topic_id: bytes, unverified: Iterable[CommittedOffset] = ()) -> list[int] | None:
    """Returns the offsets for the hold of a group's stage, or None if the hold must be released.

    `unverified` has the offsets of the group's commits that wait for their transaction coordinators.
    """
    offsets = {key.partition: stored.offset for key, stored in group.offsets.items() if key.topic_id == topic_id}
    # The stage has been deleted, or its first deployment has failed.
    if group.stage is None or not group.stage.deployment.name or (group.stage.report.state == "failed" and not offsets):
        return None
    # An open transaction can move an offset back. If it moves one forward, it can still be aborted.
    undecided = list(unverified)
    for key, pending in group.pending_offsets.items():
        undecided.append(CommittedOffset(key.topic_id, key.partition, pending.offset.offset))
    for commit in undecided:
        if commit.topic_id == topic_id and commit.partition in offsets:
            offsets[commit.partition] = min(offsets[commit.partition], commit.offset)
    return _by_partition(offsets)


def _by_partition(offsets: dict[int, int]) -> list[int]:
    return [max(0, offsets.get(partition, 0)) for partition in range(max(offsets, default=-1) + 1)]


def moves_back(group: ConsumerGroup, offsets: Iterable[CommittedOffset]) -> bool:
    """Returns whether a commit would lower one of a group's offsets."""
    for offset in offsets:
        stored = group.offsets.get(GroupPartition(offset.topic_id, offset.partition))
        if stored is not None and offset.offset < stored.offset:
            return True
    return False
