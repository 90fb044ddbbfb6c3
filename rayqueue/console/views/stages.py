"""The API behind the Pipeline and Stages pages."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from operator import attrgetter

from aiohttp import web

from rayqueue.client.admin.group_findings import stage_finding, stage_problem
from rayqueue.common.health.stages import (
    StageStatus,
    command_argument,
    find_stage,
    stage_notes,
)
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_body, read_id, read_query
from rayqueue.console.listing import Json, Listing, page_of, sort_rows
from rayqueue.console.sample import Sample
from rayqueue.console.sampler import SAMPLER
from rayqueue.console.views.dead_letters import Resend, respond_with_dead_letters
from rayqueue.console.views.topics import summarize_topic
from rayqueue.console.visibility import sample_with_stage, visible_sample
from rayqueue.console.visitor import VISITOR, on_id, requires
from rayqueue.errors import GroupCoordinatorNotAvailable, StageNotFound, UnknownTopicOrPartition

TOPIC = ResourceType.TOPIC
GROUP = ResourceType.GROUP
routes = web.RouteTableDef()


_STAGE_COLUMNS = {
    name: attrgetter(name)
    for name in (
        *("label", "state", "source", "target", "workers"),
        *("lag", "records_in", "records_out", "waiting_dead_letters", "busy_fraction", "mean_batch_size"),
    )
}


def _summarize_stage(sample: Sample, stage: StageStatus) -> Json:
    group = sample.groups[stage.group_id]
    problem = stage_problem(stage, group.description, sample.stages)
    rate = sample.source_rates[stage.group_id] if stage.ledger else group.consume_rate
    return {**stage.to_dict(), "label": stage.label, "problem": problem, "consume_rate": rate}


@routes.get("/api/stages")
@requires()
async def list_stages(request: web.Request) -> web.Response:
    """Returns one page of stages. `complete` is false while a group coordinator does not respond."""
    listing = read_query(request, Listing)
    sample = await visible_sample(request)
    search = listing.search.lower()
    stages = [stage for stage in sample.stages if search in stage.group_id.lower() or search in stage.name.lower()]
    page = page_of(sort_rows(stages, listing, _STAGE_COLUMNS), listing, partial(_summarize_stage, sample))
    return json_response({**page, "complete": sample.groups_complete})


@routes.get("/api/pipeline")
@requires()
async def describe_pipeline(request: web.Request) -> web.Response:
    """Returns all stages, and those of their topics that exist. The page derives the graph from them."""
    sample = await visible_sample(request)
    names: set[str] = set()
    for stage in sample.stages:
        names.update((stage.source, *stage.targets, stage.dead_letter_topic))
    return json_response(
        {
            "stages": [_summarize_stage(sample, stage) for stage in sample.stages],
            "topics": [summarize_topic(topic) for name, topic in sample.topics.items() if name in names],
            "complete": sample.groups_complete,
        }
    )


def _requested_stage(request: web.Request, sample: Sample) -> StageStatus:
    group_id = read_id(request)
    for stage in sample.stages:
        if stage.group_id == group_id:
            return stage
    if not sample.groups_complete:
        raise GroupCoordinatorNotAvailable(f"The coordinator of group {group_id!r} may be down. Retry later.")
    raise StageNotFound(f"Group {group_id!r} has no stage whose input topic and targets you may describe.")


@routes.get("/api/stage")
@requires(on_id(Operation.DESCRIBE, GROUP))
async def describe_stage(request: web.Request) -> web.Response:
    """Returns the stage of a group with its finding, its workers and its history."""
    sample = await sample_with_stage(request, read_id(request))
    stage = _requested_stage(request, sample)
    group = sample.groups[stage.group_id]
    if stage.ledger:  # The figures of a source's group refer to its ledger.
        group = replace(group, lag=None, lag_s=None, produce_rate=None)
        history = request.app[SAMPLER].history.source(stage.group_id)
    else:
        history = request.app[SAMPLER].history.group(stage.group_id)
    argument = command_argument(stage, sample.stages)
    keys = {topic.name: topic.key_column for topic in sample.status.topics if topic.compacted}
    problem = stage_problem(stage, group.description, sample.stages)
    finding = stage_finding(stage, group.description, problem, argument, sample.stages) if problem else None
    letters = _stage_letter_topic(sample, stage.group_id)
    return json_response(
        {
            **_summarize_stage(sample, stage),
            "finding": sample.status.finding_for_cluster(finding) if finding else None,
            "notes": [sample.status.for_cluster(note) for note in stage_notes(stage, argument, sample.stages, keys)],
            "lag_s": group.lag_s,
            "produce_rate": group.produce_rate,
            "catch_up_s": group.catch_up_s if stage.catch_up_seconds is None else stage.catch_up_seconds,
            "has_dead_letters": bool(letters) and VISITOR.get().may(Operation.READ, TOPIC, letters),
            "has_files": stage.kind == "files" and VISITOR.get().may(Operation.READ, TOPIC, stage.ledger),
            "member_list": replace(group.description, offsets=[]).to_dict()["members"],
            "history": {figure: [] for figure in history} if group.is_partial else history,
            "ray_dashboard_url": request.app[CONTEXT].ray_dashboard_url,
        }
    )


def _stage_letter_topic(sample: Sample, group_id: str) -> str:
    """Returns the dead-letter topic of a group's stage, or "" if the admin client would find another stage's."""
    stage = find_stage(sample.stages, group_id)
    return stage.dead_letter_topic if stage is not None and stage.group_id == group_id else ""


async def _stage_letter_needs(request: web.Request) -> list[Action]:
    group_id = read_id(request)
    topic = _stage_letter_topic(await sample_with_stage(request, group_id), group_id)
    return [Action(Operation.READ, TOPIC, topic)] if topic else []


async def _check_stage_letters(request: web.Request) -> None:
    sample = await visible_sample(request)
    stage = _requested_stage(request, sample)
    if not _stage_letter_topic(sample, stage.group_id):
        raise UnknownTopicOrPartition(f"The stage {stage.label!r} has no dead-letter topic that you can read here.")


@routes.get("/api/stage/dead-letters")
@requires(on_id(Operation.DESCRIBE, GROUP), _stage_letter_needs)
async def list_stage_letters(request: web.Request) -> web.Response:
    """Returns the first dead letters of a stage that have not been resent, with truncated values."""
    await _check_stage_letters(request)
    return await respond_with_dead_letters(request, [Action(Operation.READ, GROUP, read_id(request))])


class _StageResend(Resend):
    force: bool = False


@routes.post("/api/stage/dead-letters/resend")
@requires(on_id(Operation.READ, GROUP), _stage_letter_needs)
async def resend_stage_letters(request: web.Request) -> web.Response:
    """Stores the request that a stage processes its dead letters again. A sink needs `force` for letters with a key."""
    resend = await read_body(request, _StageResend)
    await _check_stage_letters(request)
    admin = VISITOR.get().admin
    result = await admin.resend_dead_letters(read_id(request), resend.limit, force=resend.force, only=resend.position)
    await request.app[SAMPLER].sample(max_age_s=0)
    return json_response(result)
