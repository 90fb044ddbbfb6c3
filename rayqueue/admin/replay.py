"""Moves a stage back, and retires the dead letters of the records that it then repeats.

A replay is an ordinary seek, which is one write at the coordinator and needs a group without members. The caller keeps
the workers away with a lease, so the stage continues if the caller dies.

A replay with an end leaves *finished* ranges after the new offset, which the seek stores in the offset's metadata. A
stage at offset 90 that repeats 20 to 50 gets the offset 20 and the finished range (50, 90). The workers pass over that
range, and the commit that moves beyond it removes it. Any other seek removes it too.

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
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from msgspec.structs import replace

from rayqueue.admin.dead_letters import read_letters
from rayqueue.admin.runner import Session
from rayqueue.client.admin import stages
from rayqueue.client.admin.core import AdminCore, PartitionKey
from rayqueue.client.admin.descriptions import GroupDescription, OffsetReset
from rayqueue.client.admin.groups import describe_group
from rayqueue.client.admin.leader_queries import describe_logs, list_offsets
from rayqueue.client.admin.offset_resets import reset_group_offsets
from rayqueue.client.admin.queues import find_retirement
from rayqueue.client.arguments import timestamp_ms
from rayqueue.common.config.clients import canonical_position
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.health.stages import INACTIVE_STATES, StageStatus, stages_behind
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.protocol.groups import OFFSET_FETCH, OffsetFetchRequest
from rayqueue.common.protocol.offset_ranges import NO_END, OffsetRanges, difference, offsets_from, union
from rayqueue.common.protocol.replica import EARLIEST_TIMESTAMP
from rayqueue.common.protocol.stage_progress import StageProgress, finished_ranges, pending_ranges
from rayqueue.common.protocol.stages import LetterAccount, LetterRange, RetiredLetters, StageEntry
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
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.stage")

# The workers finish their batches. The session and the transaction of one that had to be killed end later.
DRAIN_TIMEOUT_S = 3 * stages.STOP_TIMEOUT_S
# The ranges of a partition must fit into the metadata of its offset.
MAX_REPLAYED_RANGES = 8


@dataclass(frozen=True)
class ReplayOptions:
    """The arguments of `AdminClient.replay_stage`."""

    since: str | datetime | None
    deployment: int | None
    until: datetime | None
    until_deployment: int | None
    force: bool
    out_of_order: bool
    dry_run: bool

    @property
    def has_end(self) -> bool:
        return self.until is not None or self.until_deployment is not None


class _Seek(NamedTuple):
    """The change of one partition, with its new `StageProgress.finished`."""

    change: OffsetReset
    finished: OffsetRanges


def replay_stage(session: Session, stage: StageStatus, options: ReplayOptions) -> list[OffsetReset]:
    """Implements `AdminClient.replay_stage`."""
    if stage.ledger:
        raise ConfigError(f"{stage.label!r} is a source. Replay the stages that read its target instead.")
    _check_options(options)
    seeks = session.driver.run(_plan(session.admin, stage, options))
    if not options.dry_run and seeks:
        seeks = session.driver.run(_drain_and_seek(session.admin, stage, options))
        recount_after_seek(session, stage.group_id)
    return [seek.change for seek in seeks]


def _check_options(options: ReplayOptions) -> None:
    since, until = options.since, options.until
    if (since is None) == (options.deployment is None):
        raise ConfigError("A replay needs either since or deployment.")
    if since is not None and not isinstance(since, datetime) and canonical_position(since) != "earliest":
        raise ConfigError(f"since must be 'start' or a datetime, not {since!r}.")
    if until is not None and options.until_deployment is not None:
        raise ConfigError("A replay has one end. Pass either until or until_deployment.")
    if until is not None and not isinstance(until, datetime):
        raise ConfigError(f"until must be a datetime, not {until!r}. To end at a deployment, pass until_deployment.")
    if isinstance(since, datetime) and until is not None and timestamp_ms(until) <= timestamp_ms(since):
        raise ConfigError(f"until ({until}) must be later than since ({since}).")
    first, end = options.deployment, options.until_deployment
    if isinstance(first, int) and isinstance(end, int) and end <= first:
        raise ConfigError(
            f"The replay ends where deployment {end} has started, so it would repeat nothing. To repeat only "
            f"deployment {first}, pass until_deployment={first + 1} or --until-deployment {first + 1}. If that "
            "deployment does not exist yet, pass no end."
        )


async def _plan(core: AdminCore, stage: StageStatus, options: ReplayOptions) -> list[_Seek]:
    """Adds the requested offsets to the pending ones, so a replay never skips a record that the source still has."""
    topics = await core.topics([stage.source])
    committed = {
        (stage.source, offset.partition): offset
        for offset in (await core.group(stage.group_id)).offsets
        if offset.topic_id == topics[stage.source].topic_id
    }
    keys = sorted(committed)
    starts = await list_offsets(core, topics, keys, EARLIEST_TIMESTAMP)
    from_start = await _offsets_from_start(core, stage, options, topics, starts)
    from_end = await _offsets_from_end(core, stage, options, topics, keys)
    seeks = []
    for key in keys:
        before = pending_ranges(committed[key].offset, committed[key].metadata)
        wanted = union(before + difference(from_start[key], from_end[key]))
        after = difference(wanted, [(-NO_END, starts[key])])
        if after != wanted and not options.force:
            raise OffsetOutOfRange(
                f"The replay may need records before offset {starts[key]} of {key[0]}-{key[1]}, which have been "
                "deleted. Pass force=True or --force to repeat only the remaining records."
            )
        if len(after) > MAX_REPLAYED_RANGES + 1:
            raise ConfigError(
                f"The stage {stage.label!r} can repeat at most {MAX_REPLAYED_RANGES} separate ranges of "
                f"{key[0]}-{key[1]} at a time. Wait until it has caught up, or replay one range that covers them."
            )
        position = after[0][0]
        change = OffsetReset(*key, committed[key].offset, position, repeated=difference(after, before))
        seeks.append(_Seek(change, offsets_from(position, without=after)))
    if options.has_end and not options.out_of_order and any(map(_overtakes_later_records, seeks)):
        await _check_order_is_irrelevant(core, stage)
    return seeks


async def _offsets_from_start(
    core: AdminCore,
    stage: StageStatus,
    options: ReplayOptions,
    topics: Mapping[str, TopicInfo],
    starts: Mapping[PartitionKey, int],
) -> dict[PartitionKey, OffsetRanges]:
    """Returns what the replay would repeat without an end. `starts` has the log start offsets."""
    keys = list(starts)
    if options.deployment is not None:
        return _offsets_from_deployment(stage, options.deployment, keys, "replay it since a time")
    if not isinstance(options.since, datetime):
        return {key: offsets_from(starts[key]) for key in keys}
    found = await list_offsets(core, topics, keys, timestamp_ms(options.since))
    oldest = await list_offsets(core, topics, keys, 0)
    # If no remaining record is older, the deleted ones may not be either.
    return {key: offsets_from(0) if found[key] == oldest[key] else _offsets_from_found(found[key]) for key in keys}


async def _offsets_from_end(
    core: AdminCore,
    stage: StageStatus,
    options: ReplayOptions,
    topics: Mapping[str, TopicInfo],
    keys: list[PartitionKey],
) -> dict[PartitionKey, OffsetRanges]:
    """Returns what the end of the replay leaves out."""
    if options.until_deployment is not None:
        return _offsets_from_deployment(stage, options.until_deployment, keys, "pass no end for the latest one")
    if options.until is None:
        return dict.fromkeys(keys, ())
    found = await list_offsets(core, topics, keys, timestamp_ms(options.until))
    return {key: _offsets_from_found(found[key]) for key in keys}


def _offsets_from_found(offset: int) -> OffsetRanges:
    """Returns the offsets from the result of a search by time on. It is negative if all records are older."""
    return () if offset < 0 else offsets_from(offset)


def _offsets_from_deployment(
    stage: StageStatus, number: int, keys: list[PartitionKey], alternative: str
) -> dict[PartitionKey, OffsetRanges]:
    """Returns the offsets that were pending when a deployment started. That is all of a partition that came later."""
    recorded = {one["number"]: one for one in stage.deployments}
    if number not in recorded:
        raise ConfigError(
            f"The stage {stage.label!r} has no record of deployment {number!r}. Choose one of {list(recorded)}, or "
            f"{alternative}."
        )
    firsts = dict(enumerate(recorded[number]["offsets"]))
    ranges = {key: [(firsts.get(key[1], 0), NO_END)] for key in keys}
    for partition, start, end in recorded[number]["replayed"]:
        ranges.get((stage.source, partition), []).append((start, end))
    return {key: union(ranges[key]) for key in keys}


def _overtakes_later_records(seek: _Seek) -> bool:
    """Returns whether the stage would repeat a record without a later one that it has already processed."""
    repeated = seek.change.repeated
    return bool(repeated and seek.finished and repeated[0][0] < seek.finished[-1][0])


async def _check_order_is_irrelevant(core: AdminCore, stage: StageStatus) -> None:
    """Raises `ConfigError` if the results of a stage reach a sink or a compacted topic, in which the last one wins."""
    for reached in [stage, *stages_behind(stage, await stages.list_stages(core))]:
        targets = await core.existing_topics(reached.targets)
        compacted = [name for name, topic in targets.items() if TopicConfig.parse_known(topic.configs).compacted]
        if reached.is_sink or compacted:
            place = f"the compacted topic {compacted[0]!r}" if compacted else f"the sink {reached.label!r}"
            raise ConfigError(
                f"A replay of {stage.label!r} with an end repeats old records without the later ones, so it could undo "
                f"newer values in {place}. Replay it without an end, which keeps the order. If no later record "
                "replaces an earlier one, pass out_of_order=True or --out-of-order."
            )


async def _drain_and_seek(core: AdminCore, stage: StageStatus, options: ReplayOptions) -> list[_Seek]:
    deadline = core.scheduler.now() + DRAIN_TIMEOUT_S
    while core.scheduler.now() < deadline:
        # An inactive stage has no workers to drain.
        await stages.change_control(core, stage, drains=stage.state not in INACTIVE_STATES)
        if await _is_quiet(core, stage.group_id):
            # The workers have committed their last batches since the first plan, and retention has continued.
            seeks = await _plan(core, stage, options)
            offsets = {(change.topic, change.partition): change.after for change, _ in seeks}
            finished = {(change.topic, change.partition): ranges for change, ranges in seeks}
            with suppress(GroupNotEmpty):  # A worker was still starting.
                await reset_group_offsets(core, stage.group_id, offsets, False, None, finished)
                return seeks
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
        positions = [one for one in group.offsets if one.topic == stage.source]
        committed = {one.partition: one.committed or 0 for one in positions}
        offsets = [committed.get(partition, 0) for partition in range(max(committed, default=-1) + 1)]
        finished = [(one.partition, *left_out) for one in positions for left_out in finished_ranges(one.metadata)]
        seeks = [
            RetiredLetters(part.requested.topic_id, part.requested.partition, part.end, offsets, finished)
            for part in unfinished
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
        progress = StageProgress.decode(offset.metadata)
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
