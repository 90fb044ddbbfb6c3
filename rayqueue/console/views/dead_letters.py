"""The API that lists and resends the dead letters of a queue or a share group."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import aclosing
from itertools import islice
from typing import Annotated

import msgspec
from aiohttp import web

from rayqueue.admin.dead_letters import read_dead_letters
from rayqueue.client.admin.queues import DeadLetter, resend_group_name
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.share import MAX_ERROR_CHARACTERS
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_body, read_id
from rayqueue.console.listing import Json
from rayqueue.console.reader import NonNegative, TopicReader
from rayqueue.console.reader_threads import READERS
from rayqueue.console.records import PREVIEW_BYTES, describe_bytes
from rayqueue.console.sampler import SAMPLER
from rayqueue.console.visitor import VISITOR, requires
from rayqueue.types import TopicPartition

TOPIC = ResourceType.TOPIC
GROUP = ResourceType.GROUP
routes = web.RouteTableDef()


MAX_DEAD_LETTERS = 50


def _dead_letter_actions(state: ClusterState, group_id: str, on_reader: Operation) -> list[Action]:
    """Returns what reading a group's dead letters needs. `on_reader` applies to the group that takes them."""
    actions = [Action(Operation.DESCRIBE_CONFIGS, GROUP, group_id)]
    if topic := state.group_config(group_id).errors_deadletterqueue_topic_name:
        reader = topic if state.is_queue(topic) else resend_group_name(group_id)
        actions += [Action(Operation.READ, TOPIC, topic), Action(on_reader, GROUP, reader)]
    return actions


def shows_dead_letters(request: web.Request, group_id: str) -> bool:
    """Returns whether a group has a topic for dead letters, and the visitor may list them."""
    state = request.app[CONTEXT].state
    return bool(state.group_config(group_id).errors_deadletterqueue_topic_name) and all(
        VISITOR.get().may(*action) for action in _dead_letter_actions(state, group_id, Operation.DESCRIBE)
    )


async def _dead_letter_needs(request: web.Request) -> list[Action]:
    return _dead_letter_actions(request.app[CONTEXT].state, read_id(request), Operation.DESCRIBE)


async def _resend_needs(request: web.Request) -> list[Action]:
    return resend_actions(request.app[CONTEXT].state, read_id(request))


def resend_actions(state: ClusterState, group_id: str) -> list[Action]:
    """Returns what resending the dead letters of a queue or a share group needs.

    The sources of a share group's dead letters are not known before they are read. The brokers check those.
    """
    actions = _dead_letter_actions(state, group_id, Operation.READ)
    if state.is_queue(group_id):
        actions.append(Action(Operation.WRITE, TOPIC, group_id))
    return [*actions, Action(Operation.DESCRIBE, GROUP, group_id)]


@routes.get("/api/dead-letters")
@requires(_dead_letter_needs)
async def list_dead_letters(request: web.Request) -> web.Response:
    """Returns the first dead letters of a queue or a share group that have not been resent, with truncated values."""
    return await respond_with_dead_letters(request, await _resend_needs(request))


async def respond_with_dead_letters(request: web.Request, resend_needs: list[Action]) -> web.Response:
    """Returns the first dead letters of the requested group, and whether the visitor may do `resend_needs`."""
    group_id = read_id(request)
    may_resend = all(VISITOR.get().may(*action) for action in resend_needs)

    def read(reader: TopicReader) -> Generator[web.Response]:
        backlog = reader.locate_dead_letters(group_id)
        rows = list(map(_describe_dead_letter, islice(read_dead_letters(reader, backlog), MAX_DEAD_LETTERS + 1)))
        more = len(rows) > MAX_DEAD_LETTERS
        yield json_response(
            {"topic": backlog.topic.name, "rows": rows[:MAX_DEAD_LETTERS], "more": more, "may_resend": may_resend}
        )

    async with aclosing(request.app[READERS].run(VISITOR.get(), read)) as responses:
        return await anext(responses)


def _describe_dead_letter(letter: DeadLetter) -> Json:
    numbers = ("partition", "offset", "timestamp", "source_partition", "source_offset", "delivery_count")
    texts = {"source_topic": letter.source_topic, "error": letter.error, "omitted": letter.omitted}
    return {
        **{name: getattr(letter, name) for name in numbers},
        **{name: text and text[:PREVIEW_BYTES] for name, text in texts.items()},
        "traceback": letter.traceback and letter.traceback[-2 * MAX_ERROR_CHARACTERS :],
        "value": describe_bytes(letter.value),
    }


class Resend(msgspec.Struct, forbid_unknown_fields=True):
    """`only` has the topic, the partition and the offset of the only letter to resend."""

    limit: Annotated[int, msgspec.Meta(ge=1)] | None = None
    only: tuple[str, NonNegative, NonNegative] | None = None

    @property
    def position(self) -> TopicPartition | None:
        return None if self.only is None else TopicPartition(*self.only)


@routes.post("/api/dead-letters/resend")
@requires(_resend_needs)
async def resend_dead_letters(request: web.Request) -> web.Response:
    """Resends dead letters. A queue receives only as many as it has room for, so that the request does not wait."""
    group_id = read_id(request)
    resend = await read_body(request, Resend)
    limit = resend.limit
    context = request.app[CONTEXT]
    queue = await VISITOR.get().admin.describe_queue(group_id) if context.state.is_queue(group_id) else None
    if queue is not None and queue.max_size:
        if (room := queue.max_size - (queue.waiting or 0)) <= 0:
            raise web.HTTPConflict(text=f"The queue {group_id!r} is full. Retry when its consumers have taken items.")
        if resend.only is None:
            limit = min(room, limit or room)
    result = await VISITOR.get().admin.resend_dead_letters(group_id, limit, only=resend.position)
    await request.app[SAMPLER].sample(max_age_s=0)
    return json_response(result)
