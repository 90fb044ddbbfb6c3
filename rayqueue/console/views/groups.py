"""The API behind the Groups pages."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Literal

import msgspec
from aiohttp import web

from rayqueue.client.admin.descriptions import GroupOffset, OffsetReset
from rayqueue.client.admin.group_findings import failing_record_findings
from rayqueue.common.protocol.groups import SHARE_GROUP
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_body, read_id, read_query
from rayqueue.console.listing import Json, Listing, page_of, sort_rows
from rayqueue.console.sample import GroupSample
from rayqueue.console.sampler import SAMPLER
from rayqueue.console.security import not_a_write
from rayqueue.console.views.dead_letters import shows_dead_letters
from rayqueue.console.views.queues import share_problems
from rayqueue.console.visibility import respond_after_change, sample_with, visible_sample
from rayqueue.console.visitor import VISITOR, on_id, requires
from rayqueue.errors import GroupCoordinatorNotAvailable, GroupNotFound
from rayqueue.types import TopicPartition

TOPIC = ResourceType.TOPIC
GROUP = ResourceType.GROUP
routes = web.RouteTableDef()


_GROUP_COLUMNS: dict[str, Callable[[GroupSample], Any]] = {
    "group": lambda group: group.description.group,
    "state": lambda group: group.description.state,
    "type": lambda group: group.description.type,
    "members": lambda group: len(group.description.members),
    "lag": lambda group: group.lag,
    "lag_s": lambda group: group.lag_s,
    "consume_rate": lambda group: group.consume_rate,
    "catch_up_s": lambda group: group.catch_up_s,
}


def _summarize_group(group: GroupSample) -> Json:
    topics = sorted({offset.topic for offset in group.description.offsets})
    figures = {name: value(group) for name, value in _GROUP_COLUMNS.items()}
    return {**figures, "produce_rate": group.produce_rate, "topics": topics}


@routes.get("/api/groups")
@requires()
async def list_groups(request: web.Request) -> web.Response:
    """Returns one page of groups. `complete` is false while a group coordinator does not respond."""
    listing = read_query(request, Listing)
    sample = await visible_sample(request)
    groups = [group for group_id, group in sample.groups.items() if listing.search.lower() in group_id.lower()]
    page = page_of(sort_rows(groups, listing, _GROUP_COLUMNS), listing, _summarize_group)
    return json_response({**page, "complete": sample.groups_complete})


@routes.get("/api/group")
@requires(on_id(Operation.DESCRIBE, GROUP))
async def describe_group(request: web.Request) -> web.Response:
    """Returns a group with its members and history, and one page of its offsets."""
    group_id = read_id(request)
    sampler = request.app[SAMPLER]
    sample = await sample_with(request, lambda sample: group_id in sample.groups)
    if (group := sample.groups.get(group_id)) is None:
        if not sample.groups_complete:
            raise GroupCoordinatorNotAvailable(f"The coordinator of group {group_id!r} may be down. Retry later.")
        raise GroupNotFound(f"Group {group_id!r} does not exist.")
    description = group.description
    history = sampler.history.group(group_id)
    failures = [sample.status.for_cluster(str(finding)) for finding in failing_record_findings(description)]
    return json_response(
        {
            **_summarize_group(group),
            "operations": VISITOR.get().operations(GROUP, group_id),
            "waiting": description.waiting,
            "in_flight": description.in_flight,
            "dead": description.dead,
            "problems": share_problems(sample, group_id) + failures,
            "has_dead_letters": description.type == SHARE_GROUP and shows_dead_letters(request, group_id),
            "epoch": description.epoch,
            "assignor": description.assignor,
            "member_list": replace(description, offsets=[]).to_dict()["members"],
            "offset_page": page_of(description.offsets, read_query(request, Listing), GroupOffset.to_dict),
            "history": {figure: [] for figure in history} if group.is_partial else history,
            "ray_dashboard_url": request.app[CONTEXT].ray_dashboard_url,
        }
    )


@routes.delete("/api/group")
@requires(on_id(Operation.DELETE, GROUP))
async def delete_group(request: web.Request) -> web.Response:
    """Deletes a group that has no members."""
    await VISITOR.get().admin.delete_group(read_id(request))
    return await respond_after_change(request)


class _ResetTarget(msgspec.Struct):
    """`to` is a time in milliseconds if it is a number. Without a topic, those with a committed offset are reset."""

    to: Literal["earliest", "latest"] | int
    topic: str = ""


async def _preview_needs(request: web.Request) -> list[Action]:
    topic = (await read_body(request, _ResetTarget)).topic
    return [Action(Operation.DESCRIBE, TOPIC, topic)] if topic else []


async def _reset_needs(request: web.Request) -> list[Action]:
    topics = dict.fromkeys(change.topic for change in await read_body(request, list[OffsetReset]))
    return [Action(Operation.READ, TOPIC, topic) for topic in topics]


@routes.post("/api/group/reset-preview")
@requires(on_id(Operation.DESCRIBE, GROUP), _preview_needs)
@not_a_write
async def preview_reset(request: web.Request) -> web.Response:
    """Returns the offsets that a reset would commit."""
    group_id = read_id(request)
    target = await read_body(request, _ResetTarget)
    topics = [target.topic] if target.topic else None
    changes = await VISITOR.get().admin.reset_group_offsets(group_id, target.to, True, topics)
    return json_response([change.to_dict() for change in changes])


@routes.post("/api/group/reset")
@requires(on_id(Operation.READ, GROUP), _reset_needs)
async def reset_offsets(request: web.Request) -> web.Response:
    """Commits exactly the offsets of a preview, even if the partitions have grown since."""
    group_id = read_id(request)
    changes = await read_body(request, list[OffsetReset])
    offsets = {TopicPartition(change.topic, change.partition): change.after for change in changes}
    await VISITOR.get().admin.reset_group_offsets(group_id, offsets)
    return await respond_after_change(request)
