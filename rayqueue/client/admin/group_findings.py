"""The part of the health model that finds groups whose work cannot proceed without a person.

Lag alone is no problem, and neither is an application that was stopped on purpose.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import replace

from rayqueue.client.admin import descriptions
from rayqueue.client.admin.core import AdminCore
from rayqueue.client.admin.descriptions import GroupDescription, GroupOffset, GroupSummary
from rayqueue.client.admin.groups import describe_group, list_groups, share_progress
from rayqueue.client.admin.leader_queries import DESCRIBE_TIMEOUT_S, count_skipped, describe_logs, find_timestamps
from rayqueue.client.admin.stages import count_missed, has_stage, stage_from_group
from rayqueue.client.admin.streams import StreamFailure
from rayqueue.common.config.group import DEAD_LETTER_SETTING, DEFAULT_DELIVERY_LIMIT, DELIVERY_LIMIT_SETTING
from rayqueue.common.config.names import GROUPS_TOPIC, RESEND_GROUP_PREFIX, SHARE_STATE_TOPIC, dead_letter_queue_name
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.stages import AWAITS_TURN, INACTIVE_STATES, StageStatus, command_argument
from rayqueue.common.health.status import MAX_LISTED, Finding
from rayqueue.common.protocol.backlog import RoomWait
from rayqueue.common.protocol.groups import SHARE_GROUP, STREAM_MARK, DescribeGroupResponse, pipeline_mark
from rayqueue.common.protocol.stage_progress import StageProgress
from rayqueue.common.text.control_characters import printable
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.commands import advised
from rayqueue.errors import AuthorizationError, GroupNotFound, RayQueueError

# Most problems of a stage have the name of its state. These are the others.
# The stage is inactive, and its next records were deleted.
OVERTAKEN = "overtaken"
# The stage holds records beyond the retention, and is stopped or endangers a disk with them.
HOLDING = "holding"
# The stage waits for room, and no running stage will make enough of it.
BLOCKED = "blocked"
# The source does not read a file, because the file no longer begins with its written rows.
OVERWRITTEN = "overwritten"

# The description and the advice for each problem of a stage. The reason of the stage follows the description, and
# contains the way out that is specific to the cause.
_STAGE_TEXTS = {
    "failed": ("has failed.", "When you deploy it again with {function}, it continues where it has stopped."),
    "not running": ("is not running.", "Deploy it again with {function}, and it continues where it has stopped."),
    "retrying": ("is retrying.", "It continues when the cause has ended, or when you deploy it again with {function}."),
    "stalled": ("is stalled.", "It continues when that code returns."),
    "waiting": ("is waiting.", "It starts as soon as Ray has the resources."),
    OVERTAKEN: (
        "cannot continue, because up to {missed} records that it has not processed were deleted from {partitions}, "
        "probably by retention.",
        "Deploy it with {function} and on_missing='earliest' to process the remaining records.",
    ),
}


def affects_status(group: DescribeGroupResponse) -> bool:
    """Returns whether a group is worth the requests to the leaders that `add_groups` needs."""
    if has_stage(group) or any(member.problem for member in group.members):
        return True
    return not group.members and any(pipeline_mark(offset.metadata) == STREAM_MARK for offset in group.offsets)


def add_groups(status: ClusterStatus, groups: Sequence[GroupDescription]) -> ClusterStatus:
    """Adds the stages to a status, and the findings about stages, stuck members, streams and failing records."""
    stages = {group.group: stage for group in groups if (stage := stage_from_group(group))}
    listed = list(stages.values())
    findings = list(status.findings)
    for group in groups:
        stage = stages.get(group.group)
        if stage is not None and (problem := stage_problem(stage, group, listed)):
            findings.append(stage_finding(stage, group, problem, command_argument(stage, listed), listed))
        elif group.type == SHARE_GROUP:
            findings += failing_record_findings(group)
        elif group.members:
            findings += _member_findings(group)
        else:
            findings += _stream_findings(group)
    return replace(status, findings=findings, stages=listed)


def _scales_to_zero(stage: StageStatus) -> bool:
    return stage.concurrency is not None and stage.concurrency[0] == 0


def _awaits_turn(stage: StageStatus, stages: Sequence[StageStatus]) -> bool:
    """Returns whether a stage lacks resources that another one will probably free when it is idle."""
    if stage.state != "waiting" or not _scales_to_zero(stage) or not stage.reason.startswith(AWAITS_TURN):
        return False
    return any(_scales_to_zero(other) for other in stages if other.workers or other.state == "starting")


def stage_problem(stage: StageStatus, group: GroupDescription, stages: Sequence[StageStatus]) -> str:
    """Returns the state of a stage if it needs a person, or the name of another problem, or ""."""
    if stage.state in INACTIVE_STATES and _overtaken_offsets(stage, group):
        return OVERTAKEN
    if stage.state == "not running" and not stage.name and not stage.lag:
        return ""  # A stage without a name normally ends with the process that has started it.
    if stage.state in _STAGE_TEXTS and not _awaits_turn(stage, stages):
        return stage.state
    wait = group.stored_stage.wait if group.stored_stage is not None and stage.wait_reason else None
    if wait is not None:
        reader_awaits_turn = any(_awaits_turn(other, stages) for other in stages if other.group_id == wait.group_id)
        if wait.unlimited_topics or not (wait.is_stage_running or reader_awaits_turn):
            return BLOCKED
    if endangered_broker(group) is not None or (stage.held_bytes and stage.state in ("stopped", "paused")):
        return HOLDING
    commits = filter(None, (StageProgress.decode(offset.metadata) for offset in group.offsets))
    is_reading = stage.kind == "files" and stage.state == "running"
    return OVERWRITTEN if is_reading and any(progress.changed_files for progress in commits) else ""


def endangered_broker(group: GroupDescription) -> int | None:
    """Returns a broker whose disk is filling up with the records that a stage holds beyond the retention, or None."""
    stored = group.stored_stage
    return None if stored is None or stored.excess is None else stored.excess.broker_id


def _holding_text(stage: StageStatus, group: GroupDescription) -> str:
    text = f"It holds {stage.held_bytes:,} bytes beyond the retention of {stage.source}."
    if (broker_id := endangered_broker(group)) is not None:
        text += f" Broker {broker_id} is running out of space for them, and the topic then rejects writes."
    return text


def _holding_advice(stage: StageStatus, argument: str) -> str:
    remedy = f"Give the stage {stage.waiting_for or stage.label!r} more workers, or add disk space"
    if stage.state == "stopped":
        remedy = "Deploy it again"
    elif stage.state == "paused":
        remedy = "Resume it"
    deletion = advised("stage delete", argument) if argument else advised("group delete", stage.group_id)
    release = advised("topic alter-config", stage.source, config="retention.wait.for.stages=false")
    return f"{remedy}. To let retention delete the records that it has not processed, run {deletion} or {release}."


def _sharing_advice(reader: StageStatus, stages: Sequence[StageStatus]) -> str:
    """Returns the way out for a stage that lacks resources, which the stages that wait for it may be holding."""
    chain = [reader]
    for awaited in chain:
        chain += [stage for stage in stages if stage.waiting_for == awaited.label and stage not in chain]
    commands = [
        advised("stage scale", command_argument(stage, stages), 0, stage.concurrency[1])
        for stage in chain
        if stage.kind == "topic" and stage.concurrency and stage.concurrency[0]
    ]
    cause = f"The stage {reader.label!r} lacks the resources for a worker."
    if not commands:
        return f"{cause} Waiting stages free theirs after their downscale_delay. If that is not enough, add a node."
    return (
        f"{cause} If its writers hold those resources, this is a deadlock. Add a node, or run "
        f"{' and '.join(commands)} to let the stages take turns."
    )


def _blocked_advice(wait: RoomWait, stages: Sequence[StageStatus]) -> str:
    remedies = []
    reader = next((stage for stage in stages if stage.group_id == wait.group_id), None)
    if reader is not None and reader.state == "waiting":
        remedies.append(_sharing_advice(reader, stages))
    elif wait.name and not wait.is_stage_running:
        remedies.append(
            f"The stage {wait.name!r} is not running. Resume or deploy it, or run "
            f"{advised('stage delete', wait.name)} if you no longer need it."
        )
    if wait.unlimited_topics:
        remedies.append(
            f"Run 'rayqueue topic alter-config TOPIC --config retention.bytes=SIZE' for "
            f"{', '.join(wait.unlimited_topics)}, with a size for which all partitions fit on the disks. That deletes "
            "the oldest records, except those that a named stage holds. To keep all records, add disk space instead."
        )
    elif not wait.limit:
        remedies.append("Add disk space, delete topics, or lower their retention.bytes.")
    return f"{' '.join(remedies)} The waiting stage resumes automatically when there is room."


def stage_finding(
    stage: StageStatus, group: GroupDescription, problem: str, argument: str, stages: Sequence[StageStatus]
) -> Finding:
    """Describes the result of `stage_problem`. `argument` is the result of `command_argument` for `stages`."""
    owner = f"Stage {stage.label!r}"
    if stage.label != stage.group_id:
        owner += f" of group {stage.group_id!r}"
    if problem == HOLDING:
        description = f"{owner} is {stage.state}. {_holding_text(stage, group)}"
        return Finding("stages", printable(description), printable(_holding_advice(stage, argument)))
    if problem == BLOCKED:
        assert group.stored_stage is not None and group.stored_stage.wait is not None
        description = f"{owner} has no room for its output. {stage.wait_reason}"
        return Finding("stages", printable(description), printable(_blocked_advice(group.stored_stage.wait, stages)))
    if problem == OVERWRITTEN:
        description = f"{owner} does not read some files, because they no longer begin with their written rows."
        advice = (
            "To read each replaced file as a new one, deploy the source with allow_overwrites=True or "
            f"--allow-overwrites. Run {advised('ingest list', argument)} to see the files, and "
            f"{advised('ingest retry', argument, 'PATH', rows='none')} to omit the present version of one."
        )
        return Finding("stages", printable(description), printable(advice))
    description, advice = _STAGE_TEXTS[problem]
    overtaken = _overtaken_offsets(stage, group)
    description = description.format(partitions=_names(overtaken), missed=sum(map(count_missed, overtaken)))
    if stage.held_bytes:
        description += f" {_holding_text(stage, group)}"
    advice = advice.format(function=stage.deploying_function)
    if not argument:
        advice += f" If you no longer need it, run {advised('group delete', stage.group_id)}."
    else:
        if stage.error:
            advice += f" Run {advised('stage describe', argument)} to see the last error."
        # Only the entry of a stage can store that it was stopped, and a stop changes nothing about retention.
        if problem != OVERTAKEN and not stage.held_bytes and group.stored_stage is not None:
            advice += f" To leave it stopped, run {advised('stage stop', argument)}."
        if stage.state in INACTIVE_STATES:
            advice += f" If you no longer need it, run {advised('stage delete', argument)}."
    reason = " ".join(stage.reason.split())
    if reason and not reason.endswith("."):
        reason += "."
    return Finding("stages", printable(f"{owner} {description} {reason}".rstrip()), printable(advice))


def _overtaken_offsets(stage: StageStatus, group: GroupDescription) -> list[GroupOffset]:
    return [offset for offset in group.offsets if offset.topic == stage.source and count_missed(offset)]


def _member_findings(group: GroupDescription) -> Iterator[Finding]:
    """Yields a finding for each kind of problem that keeps records waiting."""
    reported = set()
    for member in group.members:
        if not member.problem or member.problem in reported:
            continue
        waiting = [offset for offset in group.offsets if offset.member_id == member.member_id and offset.lag]
        if waiting:
            reported.add(member.problem)
            description = (
                f"Member {member.client_id!r} of group {group.group!r} on {member.host} makes no progress, and records "
                f"are waiting in {_names(waiting)}. {member.problem}"
            )
            yield Finding("groups", description)


def failing_record_findings(group: GroupDescription) -> Iterator[Finding]:
    """Yields a finding if a share group has records that keep failing."""
    failing = [offset for offset in group.offsets if offset.failing]
    # A dead letter that cannot be resent fails once in each resending, which reports it.
    resends_letters = group.group.startswith((RESEND_GROUP_PREFIX, dead_letter_queue_name("")))
    if not failing or resends_letters:
        return
    count = sum(offset.failing or 0 for offset in failing)
    records = "a record that keeps" if count == 1 else f"{count:,} records that keep"
    example = failing[0]
    description = (
        f"Share group {group.group!r} has {records} failing in {_names(failing)}. The record at offset "
        f"{example.failing_offset} of {example.topic}-{example.partition} has failed {example.failed_deliveries} "
        "deliveries."
    )
    limit = f"{DELIVERY_LIMIT_SETTING}={DEFAULT_DELIVERY_LIMIT}"
    creation = advised("topic create", "TOPIC", config="errors.deadletterqueue.group.enable=true")
    change = advised("group alter-config", group.group, f"{DEAD_LETTER_SETTING}=TOPIC", limit)
    advice = (
        "The group retries such records, so fix the cause or let the consumer reject them. To make them dead letters "
        f"at their next failure, run {creation} and {change}."
    )
    yield Finding("queues", printable(description), printable(advice))


def _stream_findings(group: GroupDescription) -> Iterator[Finding]:
    """Yields the reason why a stream without members has stopped or cannot start, if there is one."""
    offsets = [offset for offset in group.offsets if pipeline_mark(offset.metadata) == STREAM_MARK]
    deletion = f"If you no longer need the stream, run {advised('group delete', group.group)}."
    if overtaken := [offset for offset in offsets if count_missed(offset)]:
        yield Finding(
            "groups",
            f"The stream of group {group.group!r} cannot continue, because records that it has not processed were "
            f"deleted from {_names(overtaken)}, probably by retention.",
            f"Start it with on_missing='earliest' to read the remaining records. {deletion}",
        )
        return
    for offset in offsets:
        if (failure := StreamFailure.decode(offset.metadata)) is not None:
            yield Finding(
                "groups",
                f"The stream of group {group.group!r} has stopped with {failure.error}.",
                f"Remove the cause and start the stream again. It then repeats that dataset. {deletion}",
            )
            return


def _names(offsets: list[GroupOffset]) -> str:
    names = ", ".join(f"{offset.topic}-{offset.partition}" for offset in offsets[:MAX_LISTED])
    return f"{names} and {len(offsets) - MAX_LISTED} more" if len(offsets) > MAX_LISTED else names


async def add_group_findings(core: AdminCore, status: ClusterStatus) -> ClusterStatus:
    """Adds the stages and the problems of the groups to a status, or the reason why they are unknown."""
    if all(topic.name != GROUPS_TOPIC for topic in status.topics):
        return status
    if any(topic == GROUPS_TOPIC for topic, _ in status.offline):
        return status  # The status already has that finding, and the requests would only time out.
    try:
        summaries = await core.scheduler.with_timeout(list_groups(core), DESCRIBE_TIMEOUT_S)
        groups = await core.scheduler.with_timeout(_groups_for_status(core, summaries), DESCRIBE_TIMEOUT_S)
    except RayQueueError as error:
        return replace(status, groups_error=str(error))
    status = add_groups(status, groups)
    has_share_state = any(topic.name == SHARE_STATE_TOPIC for topic in status.topics)
    if not has_share_state or any(topic == SHARE_STATE_TOPIC for topic, _ in status.offline):
        return status
    try:
        findings = await core.scheduler.with_timeout(_share_group_findings(core, summaries), DESCRIBE_TIMEOUT_S)
    except RayQueueError as error:
        return replace(status, groups_error=f"The state of the share groups is unavailable. {error}")
    return replace(status, findings=[*status.findings, *findings])


async def _share_group_findings(core: AdminCore, summaries: Sequence[GroupSummary]) -> list[Finding]:
    async def look_up(group: str) -> list[Finding]:
        with contextlib.suppress(GroupNotFound, AuthorizationError):
            if any(share.failing for share in await share_progress(core, group)):
                return list(failing_record_findings(await describe_group(core, group)))
        return []

    names = [summary.group for summary in summaries if summary.type == SHARE_GROUP]
    return [finding for findings in await core.look_up_each(look_up, names) for finding in findings]


async def _groups_for_status(core: AdminCore, summaries: Sequence[GroupSummary]) -> list[GroupDescription]:
    async def look_up(group: str) -> DescribeGroupResponse | None:
        # A group can be deleted after it was listed, and a user can list groups without describing them.
        with contextlib.suppress(GroupNotFound, AuthorizationError):
            return await core.group(group)
        return None

    names = [summary.group for summary in summaries if summary.group and summary.type != SHARE_GROUP]
    suspects = [group for group in await core.look_up_each(look_up, names) if group and affects_status(group)]
    if not suspects:
        return []
    known = await core.all_topics()
    by_id = {topic.topic_id: topic for topic in known.values()}
    consumed = [(group, descriptions.group_topics(group, known, by_id)) for group in suspects]
    involved = list({topic.name: topic for _, topics in consumed for topic in topics}.values())
    logs = await describe_logs(core, involved)
    ranges: set[descriptions.RangeKey] = set()
    for group, topics in consumed:
        ranges |= descriptions.group_ranges(group.offsets, (), topics, logs)
    skipped = await count_skipped(core, ranges, involved)
    lookups = [
        find_timestamps(core, descriptions.first_unconsumed(one.offsets, topics, logs)) for one, topics in consumed
    ]
    described = []
    for (group, topics), timestamps in zip(consumed, await core.scheduler.gather(lookups), strict=True):
        described.append(descriptions.describe_group(group, topics, logs, timestamps, skipped, wall_ms()))
    return described
