"""Handles the stages of the groups in one shard. `rayqueue.common.protocol.stages` describes the entry of a stage.

A stage belongs to the consumer group of its workers. Its supervisor can renew the session of a worker in its place.
`StageManager` handles the requests. The functions after it are the rules for an entry, and change nothing.
"""

# Decision: A stage has one record in the offsets topic, which the RPC `UpdateStage` changes. The supervisor polls it.
# Reason: Scaling, stopping and resending then work without Ray, for a stage without a name, and while the supervisor is
#   down.
# Cost: These operations take effect after up to a second.

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from rayqueue.common.protocol.groups import CommittedOffset, GroupPartition, OffsetCommitRequest
from rayqueue.common.protocol.stage_progress import pending_ranges
from rayqueue.common.protocol.stages import (
    DRAIN_LEASE_MS,
    FINAL_STATES,
    MAX_RECORDED_DEPLOYMENTS,
    MAX_SCALED_WORKERS,
    SUPERVISOR_TIMEOUT_MS,
    ControlChange,
    Deployment,
    DescribedStage,
    LetterRange,
    RecordedDeployment,
    StageActivity,
    StageControl,
    StageEntry,
    StageReport,
    UpdateStageRequest,
    UpdateStageResponse,
)
from rayqueue.common.protocol.transactions import TransactionalCommitRequest
from rayqueue.errors import ConfigError, RecordTooLarge, StaleMemberEpoch
from rayqueue.server.groups.group import ConsumerGroup, check_id
from rayqueue.server.groups.offsets import check_no_open_transaction, commit_offsets, offset_tombstones
from rayqueue.server.groups.records import Record, StageKey
from rayqueue.server.groups.releases import may_deploy, updated_release
from rayqueue.server.groups.shard_context import ShardContext
from rayqueue.server.groups.stage_records import ReleasedStage


@dataclass(frozen=True, slots=True)
class ReadHoldOffsets:
    """The message of a `Request` whose response is `hold_offsets` for the committed state."""

    group_id: str
    topic_id: bytes


class LastReport(NamedTuple):
    """What the coordinator keeps only in memory about the last report of a stage.

    Attributes:
        received_ms: The time of the report, or else of the deployment or of the loading of the group.
    """

    received_ms: int
    activity: StageActivity | None = None


class StageManager:
    """Stores the entries of the stages in one shard, and keeps their latest reports until the shard is unloaded.

    Args:
        shard: The shard.
        renew_session: Renews the session of a group's member, as its heartbeat would.
    """

    def __init__(self, shard: ShardContext, renew_session: Callable[[ConsumerGroup, str], object]) -> None:
        self._shard = shard
        self._renew_session = renew_session
        self._reports: dict[str, LastReport] = {}  # By group id.
        self._drain_deadlines_ms: dict[str, int] = {}  # By group id.
        self._standby_reports_ms: dict[str, dict[str, int]] = {}  # The last requests, by group id and deployment id.
        self._loaded_ms = 0

    def resume(self) -> None:
        """Starts the wait for each stage's next report after the shard was loaded."""
        self._loaded_ms = self._shard.now_ms()
        self._reports = dict.fromkeys(self._group_ids(), LastReport(self._loaded_ms))

    def _group_ids(self) -> set[str]:
        return {group.group_id for group in self._shard.state.groups.values() if group.stage is not None}

    def forget(self, group_id: str) -> None:
        """Discards what is kept in memory about a stage whose entry has been deleted."""
        del self._reports[group_id]
        self._standby_reports_ms.pop(group_id, None)
        self._drain_deadlines_ms.pop(group_id, None)

    def update(self, request: UpdateStageRequest) -> UpdateStageResponse:
        """Applies a deployment, a report or an operator's change, and returns the stage's entry."""
        shard = self._shard
        now_ms = shard.now_ms()
        check_id("group id", request.group_id)
        group = shard.state.group_or_empty(request.group_id)
        previous = group.stage
        if not may_deploy(group.control.release, previous, request):
            request = replace(request, deployment=None)
        entry = updated_entry(previous, request, shard.wall_ms())
        if entry is None:
            return UpdateStageResponse(None)
        control = updated_control(group.control, previous, entry, request)
        shard.write_if_small(_stage_records(group, entry, control), RecordTooLarge)
        group = shard.state.groups[group.group_id]  # The records may have created it.
        if request.change is not None and request.change.drains:
            self._drain_deadlines_ms[group.group_id] = now_ms + DRAIN_LEASE_MS
        deployment_id = entry.deployment.deployment_id
        if request.deployment_id == deployment_id:
            self._update_first_offsets(group, request)
            if request.function and (source := shard.topics().get(entry.deployment.source)) is not None:
                control = record_deployment(group, entry, request.function, source.topic_id)
                shard.write_if_small(_stage_records(group, entry, control), RecordTooLarge)
        is_new_deployment = previous is None or previous.deployment.deployment_id != deployment_id
        is_current_report = request.report is not None and request.deployment_id == deployment_id
        if is_current_report:
            self._reports[group.group_id] = LastReport(now_ms, request.activity)
        elif is_new_deployment:
            self._reports[group.group_id] = LastReport(now_ms)
        if is_current_report and (busy_actors := set(request.busy_actors)):
            for member_id, member in group.members.items():
                if member.ray_process.actor_id in busy_actors:
                    self._renew_session(group, member_id)
        # The replaced supervisor counts as alive until it has had the time to notice the replacement.
        alive_ids = [request.deployment_id, *([] if previous is None else [previous.deployment.deployment_id])]
        reports_ms = self._standby_reports_ms.get(group.group_id, {}) | dict.fromkeys(alive_ids, now_ms)
        standby_ids = group.control.release.standby_ids
        self._standby_reports_ms[group.group_id] = {one: ms for one, ms in reports_ms.items() if one in standby_ids}
        is_draining = now_ms < self._drain_deadlines_ms.get(group.group_id, now_ms)
        return UpdateStageResponse(entry, group.control, is_draining, self._has_standby(group))

    def _has_standby(self, group: ConsumerGroup) -> bool:
        heard_ms = self._standby_reports_ms.get(group.group_id, {}).get(group.control.release.previous_id)
        return heard_ms is not None and self._shard.now_ms() - heard_ms < SUPERVISOR_TIMEOUT_MS

    def _update_first_offsets(self, group: ConsumerGroup, request: UpdateStageRequest) -> None:
        """Stores or deletes the offsets at which a deployment starts. They have the deployment as their committer."""
        committer_id = f"deployment {request.deployment_id}"
        if request.has_failed_to_start:
            own = [partition for partition, stored in group.offsets.items() if stored.committer_id == committer_id]
            self._shard.write(offset_tombstones(group, own))
            return
        missing = []
        for topic_id, partition, offset in request.first_offsets:
            if GroupPartition(topic_id, partition) not in group.offsets:
                missing.append(CommittedOffset(topic_id, partition, offset))
        # Unlike a commit, this keeps the offsets in an old worker's open transaction, which replace these when it ends.
        commit = OffsetCommitRequest(group.group_id, "", 0, missing, committer_id=committer_id)
        records, _ = commit_offsets(group, commit, None, self._shard)
        self._shard.write_if_small(records, RecordTooLarge)

    def seek(self, group: ConsumerGroup) -> list[Record]:
        """Returns the records that accompany a change of the offsets by a client that is not a member."""
        if group.stage is None or group.size:
            return []
        # A worker that has lost its session could still commit results and letters, but without their offsets.
        check_no_open_transaction(group)
        self._drain_deadlines_ms.pop(group.group_id, None)
        return _stage_records(group, group.stage, next_revision(group.control, is_stale=True))

    def read_hold_offsets(
        self, message: ReadHoldOffsets, unverified: Iterable[TransactionalCommitRequest]
    ) -> list[int] | None:
        """Answers `ReadHoldOffsets`. `unverified` has the shard's commits that wait for their verification."""
        # A commit that moved forward at its arrival moves back if another one overtakes it during its verification.
        offsets = [offset for commit in unverified if commit.group_id == message.group_id for offset in commit.offsets]
        return hold_offsets(self._shard.state.group_or_empty(message.group_id), message.topic_id, offsets)

    def describe(self, group: ConsumerGroup) -> DescribedStage | None:
        """Describes the stage of a group, or returns None if the group has no stage."""
        if group.stage is None:
            return None
        report = self._reports[group.group_id]
        age_ms = self._shard.now_ms() - report.received_ms
        return DescribedStage(
            group.stage,
            age_ms,
            report.activity,
            control=group.control,
            has_standby=self._has_standby(group),
            since_load_ms=self._shard.now_ms() - self._loaded_ms,
        )

    def validate(self) -> None:
        """Asserts the invariants that hold between steps."""
        assert self._reports.keys() == self._group_ids()


def _stage_records(group: ConsumerGroup, entry: StageEntry, control: StageControl) -> list[Record]:
    """Returns the record that stores a stage, unless nothing has changed."""
    key = StageKey(group.group_id)
    return [] if entry == group.stage and control == group.control else [(key, ReleasedStage(entry, control))]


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
    control = replace(control, release=updated_release(control.release, previous, entry, request))
    if control.release.is_on_trial and control.release.failure_of(deployment.deployment_id):
        control = _with_failed_trial(control, deployment.deployment_id)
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


def _with_failed_trial(control: StageControl, deployment_id: str) -> StageControl:
    if not control.deployments or (last := control.deployments[-1]).deployment_id != deployment_id:
        return control
    return replace(control, deployments=[*control.deployments[:-1], replace(last, has_failed_trial=True)])


def _apply_change(control: StageControl, deployment: Deployment, change: ControlChange) -> StageControl:
    if change.source != deployment.source:  # The permissions were checked for the topic in the request.
        raise ConfigError(f"The stage does not read {change.source!r}.")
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
    offsets, replayed = _pending_offsets(group, source_id)
    number = earlier[-1].number + 1 if earlier else 1
    recorded = RecordedDeployment(
        number, deployment_id, entry.deployed_ms, function, offsets, entry.deployment.version, replayed
    )
    return replace(group.control, deployments=[*earlier, recorded][-MAX_RECORDED_DEPLOYMENTS:])


def _pending_offsets(group: ConsumerGroup, source_id: bytes) -> tuple[list[int], list[tuple[int, int, int]]]:
    """Returns `offsets` and `replayed` of a `RecordedDeployment` that starts now."""
    offsets = {}
    replayed = []
    for key, stored in group.offsets.items():
        if key.topic_id == source_id:
            *bounded, unbounded = pending_ranges(stored.offset, stored.metadata)
            offsets[key.partition] = unbounded[0]
            replayed += [(key.partition, start, end) for start, end in bounded]
    return _by_partition(offsets), sorted(replayed)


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
