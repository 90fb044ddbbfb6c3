"""The API behind the Queues pages."""

from __future__ import annotations

from functools import partial
from operator import attrgetter
from typing import Any

from aiohttp import web

from rayqueue.client.admin.queues import QueueDescription
from rayqueue.client.admin.settings import group_config_entries
from rayqueue.common.config.names import dead_letter_queue_name
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_query
from rayqueue.console.listing import Listing, page_of, sort_rows
from rayqueue.console.sample import Sample
from rayqueue.console.sampler import SAMPLER
from rayqueue.console.views.dead_letters import shows_dead_letters
from rayqueue.console.visibility import respond_after_change, sample_with, visible_sample, without_figure
from rayqueue.console.visitor import VISITOR, on_topic, requires
from rayqueue.errors import UnknownTopicOrPartition

TOPIC = ResourceType.TOPIC
GROUP = ResourceType.GROUP


routes = web.RouteTableDef()


_QUEUE_COLUMNS = {
    name: attrgetter(name)
    for name in ("name", "ready", "delayed", "waiting", "in_flight", "dead_letters", "oldest_age_s", "max_size")
}


def share_problems(sample: Sample, group_id: str) -> list[str]:
    """Returns the problems of a share group or a queue."""
    return [sample.status.for_cluster(problem.text) for problem in sample.share_problems if problem.group == group_id]


def _summarize_queue(sample: Sample, queue: QueueDescription) -> dict[str, Any]:
    return {**queue.to_dict(), "problems": share_problems(sample, queue.name)}


async def _queue_needs(request: web.Request) -> list[Action]:
    return [Action(Operation.DESCRIBE, GROUP, request.match_info["queue"])]


async def _queue_deletion_needs(request: web.Request) -> list[Action]:
    return [Action(Operation.DELETE, TOPIC, dead_letter_queue_name(request.match_info["queue"]))]


@routes.get("/api/queues")
@requires()
async def list_queues(request: web.Request) -> web.Response:
    """Returns one page of queues."""
    listing = read_query(request, Listing)
    sample = await visible_sample(request)
    queues = [queue for name, queue in sample.queues.items() if listing.search.lower() in name.lower()]
    return json_response(
        page_of(sort_rows(queues, listing, _QUEUE_COLUMNS), listing, partial(_summarize_queue, sample))
    )


@routes.get("/api/queues/{queue}")
@requires(on_topic(Operation.DESCRIBE, "queue"), _queue_needs)
async def describe_queue(request: web.Request) -> web.Response:
    """Returns a queue with its history and the settings of its group."""
    name = request.match_info["queue"]
    sampler = request.app[SAMPLER]
    sample = await sample_with(request, lambda sample: name in sample.queues)
    if (queue := sample.queues.get(name)) is None:
        raise UnknownTopicOrPartition(f"Queue {name!r} does not exist.")
    state = request.app[CONTEXT].state
    overrides = state.group_overrides.get(name, {})
    settings = group_config_entries(overrides, state.group_defaults(name), state.group_built_ins(name))
    visitor = VISITOR.get()
    history = sampler.history.queue(name)
    sees_dead_letters = visitor.may(Operation.DESCRIBE, TOPIC, dead_letter_queue_name(name))
    return json_response(
        {
            **_summarize_queue(sample, queue),
            "operations": visitor.operations(TOPIC, name),
            "dead_letter_operations": visitor.operations(TOPIC, dead_letter_queue_name(name)),
            "has_dead_letters": shows_dead_letters(request, name),
            "settings": list(settings.values()) if visitor.may(Operation.DESCRIBE_CONFIGS, GROUP, name) else None,
            "history": history if sees_dead_letters else without_figure(history, "dead_letters"),
        }
    )


@routes.delete("/api/queues/{queue}")
@requires(on_topic(Operation.DELETE, "queue"), _queue_deletion_needs)
async def delete_queue(request: web.Request) -> web.Response:
    """Deletes a queue with its dead letters."""
    await VISITOR.get().admin.delete_queue(request.match_info["queue"])
    return await respond_after_change(request)
