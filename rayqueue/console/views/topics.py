"""The API behind the Topics pages."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import msgspec
from aiohttp import web

from rayqueue.client.admin.descriptions import add_known, describe_partition
from rayqueue.client.admin.settings import topic_config_entries
from rayqueue.common.format.schema.log_schema import field_tree
from rayqueue.common.format.schema.type_text import parse_schema
from rayqueue.common.health.stages import (
    topic_uses,
)
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_body, read_query
from rayqueue.console.listing import Json, Listing, page_of, sort_rows
from rayqueue.console.sample import TopicSample
from rayqueue.console.sampler import SAMPLER
from rayqueue.console.schemas import describe_columns
from rayqueue.console.visibility import respond_after_change, sample_with, visible_sample, without_figure
from rayqueue.console.visitor import VISITOR, on_topic, requires
from rayqueue.errors import UnknownTopicOrPartition

TOPIC = ResourceType.TOPIC
routes = web.RouteTableDef()


_TOPIC_COLUMNS: dict[str, Callable[[TopicSample], Any]] = {
    "name": lambda topic: topic.info.name,
    "partitions": lambda topic: len(topic.status.partitions),
    "replication_factor": lambda topic: topic.replication_factor,
    "records": lambda topic: topic.records,
    "size": lambda topic: topic.size,
    "disk_size": lambda topic: topic.disk_size,
    "records_in": lambda topic: topic.rates and topic.rates.records_in,
    "records_out": lambda topic: topic.rates and topic.rates.records_out,
    "lag": lambda topic: topic.lag,
}


def summarize_topic(topic: TopicSample) -> Json:
    """Returns the figures of a topic for a list."""
    partitions = topic.status.partitions
    return {
        **{name: value(topic) for name, value in _TOPIC_COLUMNS.items()},
        "typed": topic.info.typed,
        "internal": topic.internal,
        "queue": topic.info.is_queue,
        "offline": sum(partition.offline for partition in partitions),
        "under_replicated": sum(partition.under_replicated for partition in partitions),
    }


@routes.get("/api/topics")
@requires()
async def list_topics(request: web.Request) -> web.Response:
    """Returns one page of topics."""
    listing = read_query(request, Listing)
    sample = await visible_sample(request)
    search = listing.search.lower()
    topics = [
        topic
        for name, topic in sample.topics.items()
        if search in name.lower() and (listing.internal or not topic.internal)
    ]
    return json_response(page_of(sort_rows(topics, listing, _TOPIC_COLUMNS), listing, summarize_topic))


class _NameFilter(msgspec.Struct):
    operation: Operation = Operation.DESCRIBE


@routes.get("/api/topic-names")
@requires()
async def list_topic_names(request: web.Request) -> web.Response:
    """Returns the number of partitions of each topic that is not internal, and that allows the given `operation`."""
    operation = read_query(request, _NameFilter).operation
    topics = (await visible_sample(request)).topics
    names = [name for name, one in topics.items() if not one.internal and VISITOR.get().may(operation, TOPIC, name)]
    return json_response({name: len(topics[name].status.partitions) for name in names})


@routes.get("/api/topics/{topic}")
@requires(on_topic(Operation.DESCRIBE))
async def describe_topic(request: web.Request) -> web.Response:
    """Returns a topic with its schema, settings, groups and history, and one page of its partitions."""
    name = request.match_info["topic"]
    sampler = request.app[SAMPLER]
    await request.app[CONTEXT].wait_for_topic(name)
    sample = await sample_with(request, lambda sample: name in sample.topics)
    if (topic := sample.topics.get(name)) is None:
        raise UnknownTopicOrPartition(f"Topic {name!r} does not exist.")

    history = sampler.history.topic(name)
    sees_settings = VISITOR.get().may(Operation.DESCRIBE_CONFIGS, TOPIC, name)

    def describe(index: int) -> Json:
        partition = describe_partition(topic.info.partitions[index], sample.logs[name, index], sample.skipped)
        offline = topic.status.partitions[index].offline
        return {**asdict(partition), "offline": offline, "upload_lag": partition.upload_lag}

    return json_response(
        {
            **summarize_topic(topic),
            "operations": VISITOR.get().operations(TOPIC, name),
            "has_queue_page": name in sample.queues,
            "compression_backlog": topic.compression_backlog,
            "rows_per_batch": topic.rows_per_batch,
            "bytes_per_record": topic.bytes_per_record,
            "tiered": topic.tiering is not None,
            "remote_size": topic.tiering and topic.tiering.remote_size,
            "upload_lag": topic.tiering and add_known(topic.tiering.upload_lags),
            "iceberg_table": topic.info.iceberg_table or None,
            "key_column": topic.info.key_column,
            "compacted": "compact" in topic.info.configs["cleanup.policy"],
            "schema_version": topic.info.schema.version,
            "lenient": topic.info.typed and topic.info.configs.get("schema.validation") == "lenient",
            "columns": describe_columns(field_tree(topic.info.schema).columns()) if topic.info.typed else [],
            "settings": list(topic_config_entries(topic.info).values()) if sees_settings else None,
            "groups": [{"group": group_id, "lag": lag} for group_id, lag in topic.groups.items()],
            "stage_uses": topic_uses(sample.stages, name),
            "history": without_figure(history, "lag") if topic.is_partial else history,
            "rejections": [rejection for rejection in sample.status.rejections if rejection.topic == name],
            "partition_page": page_of(range(len(topic.info.partitions)), read_query(request, Listing), describe),
        }
    )


class _NewTopic(msgspec.Struct):
    name: str
    partitions: int = 1
    replication_factor: int | None = None
    schema: str = ""
    key_column: str = ""
    settings: dict[str, str] = {}


async def _creation_needs(request: web.Request) -> list[Action]:
    return [Action(Operation.CREATE, TOPIC, (await read_body(request, _NewTopic)).name)]


@routes.post("/api/topics")
@requires(_creation_needs)
async def create_topic(request: web.Request) -> web.Response:
    """Creates a topic. The schema has the syntax of `rayqueue topic create --schema`."""
    new = await read_body(request, _NewTopic)
    schema = parse_schema(new.schema) if new.schema.strip() else None
    await VISITOR.get().admin.create_topic(
        new.name, new.partitions, new.replication_factor, new.settings, schema, new.key_column or None
    )
    return await respond_after_change(request)


class _TopicChange(msgspec.Struct):
    settings: dict[str, str | None] = {}
    partitions: int | None = None
    confirmed: bool = False
    force: bool = False


async def _change_needs(request: web.Request) -> list[Action]:
    name = request.match_info["topic"]
    change = await read_body(request, _TopicChange)
    is_needed = {Operation.ALTER_CONFIGS: bool(change.settings), Operation.ALTER: change.partitions is not None}
    return [Action(operation, TOPIC, name) for operation in is_needed if is_needed[operation]]


@routes.patch("/api/topics/{topic}")
@requires(on_topic(Operation.DESCRIBE), _change_needs)
async def change_topic(request: web.Request) -> web.Response:
    """Changes settings, of which null restores the default, or adds partitions.

    A change that deletes records needs `confirmed`. Without it, the response has status 409 and describes the effect.
    More partitions for a compacted topic with records need `force`.
    """
    name = request.match_info["topic"]
    admin = VISITOR.get().admin
    change = await read_body(request, _TopicChange)
    if change.settings:
        if not change.confirmed and (
            affected := await request.app[CONTEXT].preview_config_change(change.settings, name)
        ):
            raise web.HTTPConflict(text=f"This change deletes records of {affected[0]}")
        await admin.alter_topic_config(name, change.settings)
    if change.partitions is not None:
        await admin.create_partitions(name, change.partitions, force=change.force)
    return await respond_after_change(request)


@routes.delete("/api/topics/{topic}")
@requires(on_topic(Operation.DELETE))
async def delete_topic(request: web.Request) -> web.Response:
    """Deletes a topic."""
    await VISITOR.get().admin.delete_topic(request.match_info["topic"])
    return await respond_after_change(request)
