"""Moves a stage back, and retires the dead letters of the records that it then repeats.

A replay is an ordinary seek, which is one write at the coordinator and needs a group without members. The caller keeps
the workers away with a lease, so the stage continues if the caller dies.

The coordinator marks the stage's `LetterAccount` as stale with every seek, and lets no worker join until the letters
have been counted again. The client that has made the seek does that. The supervisor does it too, because that client
can die, can lack permissions, or can be a Kafka client.
"""

# Decision: The caller of a replay renews a lease that makes the supervisor end its workers, and then commits the
#   offsets.
# Reason: The permissions, the hold and the fencing are those of any commit. An interrupted replay leaves no paused
#   stage behind.
# Cost: The workers load their model again, and each seek reads the waiting dead letters to count them.

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from msgspec.structs import replace

from rayqueue.client.admin import stages
from rayqueue.client.admin.core import AdminCore, PartitionKey
from rayqueue.client.admin.descriptions import GroupDescription, OffsetReset
from rayqueue.client.admin.groups import describe_group
from rayqueue.client.admin.leader_queries import describe_logs, list_offsets
from rayqueue.client.admin.offset_resets import reset_group_offsets
from rayqueue.client.admin.queues import find_retirement
from rayqueue.client.arguments import timestamp_ms
from rayqueue.config.clients import canonical_position
from rayqueue.consumer import Consumer
from rayqueue.errors import (
    AuthorizationError,
    ConfigError,
    GroupNotEmpty,
    NotLeaderOrFollower,
    OffsetOutOfRange,
    RayQueueError,
    StaleMemberEpoch,
    UnknownTopicOrPartition,
)
from rayqueue.health.stages import INACTIVE_STATES, StageStatus
from rayqueue.operations.dead_letters import read_letters
from rayqueue.operations.runner import Session
from rayqueue.protocol.groups import OFFSET_FETCH, OffsetFetchRequest
from rayqueue.protocol.replica import EARLIEST_TIMESTAMP
from rayqueue.protocol.stages import LetterAccount, LetterRange, RetiredLetters, StageEntry
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.stage")

# The workers finish their batches. The session and the transaction of one that had to be killed end later.
DRAIN_TIMEOUT_S = 3 * stages.STOP_TIMEOUT_S


def replay_stage(
    session: Session,
    stage: StageStatus,
    since: str | datetime | None,
    deployment: int | None,
    force: bool,
    dry_run: bool,
) -> list[OffsetReset]:
    """Implements `AdminClient.replay_stage`."""
    if stage.ledger:
        raise ConfigError(f"{stage.label!r} is a source. Replay the stages that read its target instead.")
    if (since is None) == (deployment is None):
        raise ConfigError("A replay needs either since or deployment.")
    if since is not None and not isinstance(since, datetime) and canonical_position(since) != "earliest":
        raise ConfigError(f"since must be 'start' or a datetime, not {since!r}.")
    changes = session.driver.run(_plan(session.admin, stage, since, deployment, force))
    if not dry_run and changes:
        changes = session.driver.run(_drain_and_seek(session.admin, stage, since, deployment, force))
        recount_after_seek(session, stage.group_id)
    return changes


async def _plan(
    core: AdminCore, stage: StageStatus, since: str | datetime | None, deployment: int | None, force: bool
) -> list[OffsetReset]:
    """Returns the changes of a replay, which never skips a record that the source still has."""
    topics = await core.topics([stage.source])
    committed: dict[PartitionKey, int] = {}
    for offset in (await core.group(stage.group_id)).offsets:
        if offset.topic_id == topics[stage.source].topic_id:
            committed[stage.source, offset.partition] = offset.offset
    keys = list(committed)
    starts = await list_offsets(core, topics, keys, EARLIEST_TIMESTAMP)
    if deployment is not None:
        first = dict(enumerate(_first_offsets(stage, deployment)))
        wanted = {key: first.get(key[1], 0) for key in keys}
    elif isinstance(since, datetime):
        wanted = await list_offsets(core, topics, keys, timestamp_ms(since))
        oldest = await list_offsets(core, topics, keys, 0)
        for key in keys:
            if wanted[key] == oldest[key]:  # No remaining record is older, so the deleted ones may not be either.
                wanted[key] = 0
            elif wanted[key] < 0:  # All records are older.
                wanted[key] = committed[key]
    else:
        wanted = starts
    changes = []
    for key in keys:
        position = min(wanted[key], committed[key])
        if position < starts[key] and not force:
            raise OffsetOutOfRange(
                f"The replay may need records before offset {starts[key]} of {key[0]}-{key[1]}, which have been "
                "deleted. Pass force=True or --force to repeat only the remaining records."
            )
        changes.append(OffsetReset(*key, committed[key], max(position, starts[key])))
    return changes


def _first_offsets(stage: StageStatus, number: int) -> list[int]:
    recorded: dict[int, list[int]] = {one["number"]: one["offsets"] for one in stage.deployments}
    if number not in recorded:
        raise ConfigError(
            f"The stage {stage.label!r} has no record of deployment {number!r}. Choose one of {list(recorded)}, or "
            "replay it since a time."
        )
    return recorded[number]


async def _drain_and_seek(
    core: AdminCore, stage: StageStatus, since: str | datetime | None, deployment: int | None, force: bool
) -> list[OffsetReset]:
    deadline = core.scheduler.now() + DRAIN_TIMEOUT_S
    while core.scheduler.now() < deadline:
        # An inactive stage has no workers to drain.
        await stages.change_control(core, stage, drains=stage.state not in INACTIVE_STATES)
        if await _is_quiet(core, stage.group_id):
            # The workers have committed their last batches since the first plan, and retention has continued.
            changes = await _plan(core, stage, since, deployment, force)
            offsets = {(change.topic, change.partition): change.after for change in changes}
            with suppress(GroupNotEmpty):  # A worker was still starting.
                return await reset_group_offsets(core, stage.group_id, offsets, False, None)
        await core.scheduler.sleep(stages.STAGE_POLL_INTERVAL_S)
    raise GroupNotEmpty(
        f"The stage {stage.label!r} was not moved, because its group still has a member or an open transaction. See "
        "'rayqueue group describe' and 'rayqueue transaction list'."
    )


async def _is_quiet(core: AdminCore, group_id: str) -> bool:
    """Returns whether a group has neither members nor offsets in an open transaction."""
    if (await core.group(group_id)).members:
        return False
    return not (await core.call_group(group_id, OFFSET_FETCH, OffsetFetchRequest(group_id, None))).unstable_partitions


# Counting the dead letters


def recount_after_seek(session: Session, group_id: str) -> None:
    """Calls `recount_letters`. An error is only logged, because the seek has succeeded and must not be repeated."""
    try:
        recount_letters(session, group_id)
    except RayQueueError as error:
        log.warning("The stage of group %r counts its dead letters again before it continues: %s", group_id, error)


def recount_letters(session: Session, group_id: str, is_supervisor: bool = False) -> None:
    """Renews a stale account. It has no effect while a worker can still commit."""
    run = session.driver.run
    if not run(_is_quiet(session.admin, group_id)):
        return
    group = run(describe_group(session.admin, group_id))
    stage = stages.stage_from_group(group)
    stored = group.stored_stage
    if stage is None or stored is None or not stored.control.account.is_stale:
        return
    account = replace(stored.control.account, is_stale=False)
    if not stage.ledger:  # The position of a source is in its ledger, so a seek repeats nothing.
        unfinished = list(_unfinished_letters(session, group, stored.entry))
        committed = {one.partition: one.committed or 0 for one in group.offsets if one.topic == stage.source}
        offsets = [committed.get(partition, 0) for partition in range(max(committed, default=-1) + 1)]
        seeks = [
            RetiredLetters(part.requested.topic_id, part.requested.partition, part.end, offsets) for part in unfinished
        ]
        account = replace(account, retired=seeks + account.retired)
        try:
            account = _count(session, stage, account, unfinished)
        except AuthorizationError as error:
            if not is_supervisor:
                raise
            # A stage that may only write its letters must still continue.
            log.warning("The stage %r keeps its number of dead letters: %s", stage.label, error)
    # Another process has been faster, or the account stays stale for the next attempt.
    with suppress(StaleMemberEpoch):
        run(stages.change_control(session.admin, stage, account=account))


class _Unfinished(NamedTuple):
    """The letters of one partition from `requested.start` to `end`, which a stage can still process."""

    topic: str
    requested: LetterRange
    end: int


def _unfinished_letters(session: Session, group: GroupDescription, entry: StageEntry) -> Iterator[_Unfinished]:
    run = session.driver.run
    ranges = {(letters.topic_id.hex(), letters.partition): letters for letters in entry.letters}
    for offset in group.offsets:
        # A worker has ended between its commit of resent letters and the update of the entry.
        progress = stages.StageProgress.decode(offset.metadata)
        if progress and (position := progress.resend_position) and (letters := ranges.get(position[:2])):
            ranges[position[:2]] = replace(letters, start=max(letters.start, position[2]))
    current = []
    if entry.deployment.dead_letter_topic:
        with suppress(UnknownTopicOrPartition):
            current.append(run(session.admin.topic(entry.deployment.dead_letter_topic)))
    for (name, partition), found in run(describe_logs(session.admin, current)).items():
        if isinstance(found, str):
            raise NotLeaderOrFollower(f"Cannot read {name}-{partition}. {found}")
        requested = ranges.pop((found.topic_id.hex(), partition), LetterRange(found.topic_id, partition, 0, 0))
        # The marker of the stage's last transaction can still be on its way, so the last stable offset is too low.
        yield _Unfinished(name, requested, found.high_watermark)
    # In the topics of earlier deployments, the stage processes only the letters that were already resent.
    topics = run(session.admin.topics_by_id(letters.topic_id for letters in ranges.values()))
    for letters in ranges.values():
        if letters.topic_id in topics and letters.start < letters.end:
            yield _Unfinished(topics[letters.topic_id].name, letters, letters.end)


def _count(
    session: Session, stage: StageStatus, account: LetterAccount, unfinished: list[_Unfinished]
) -> LetterAccount:
    """Corrects the count of an account, and drops the seeks that no letter needs."""
    waiting = 0
    read_ids = {part.requested.topic_id for part in unfinished}
    needed = [seek for seek in account.retired if seek.topic_id not in read_ids]
    with Consumer(session.settings, auto_offset_reset="earliest") as consumer:
        for topic, requested, end in unfinished:
            start = TopicPartition(topic, requested.partition, requested.start)
            for letter in read_letters(consumer, start, end, session.driver.check_usable):
                is_skipped = letter.omitted is not None and letter.offset < requested.end
                if letter.group != stage.group_id or is_skipped:
                    continue
                seek = find_retirement(account.retired, requested.topic_id, letter)
                if seek is None:
                    waiting += 1
                elif seek not in needed:
                    needed.append(seek)
    counted = stage.dead_letters - stage.resent - stage.retired_dead_letters
    return replace(account, count=account.count + counted - waiting, retired=needed)
