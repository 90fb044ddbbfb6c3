"""The API behind the Overview, Topics, Groups, Queues, Stages and Transactions pages.

The figures come from the sampler, so that a page responds immediately even while a broker hangs. Changes go through
the admin client. A group id can contain any character, so it is a query parameter and not a part of the path.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Generator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import asdict, fields, replace
from itertools import groupby, islice
from operator import attrgetter
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from aiohttp import web

from rayqueue.client.admin.dead_letters import read_dead_letters
from rayqueue.client.admin.descriptions import (
    GroupOffset,
    OffsetReset,
    describe_partition,
    number_spans,
)
from rayqueue.client.admin.queues import DeadLetter, QueueDescription, is_queue
from rayqueue.client.admin.settings import describe_group_config, describe_topic_config
from rayqueue.client.admin.stages import StageDescription
from rayqueue.client.admin.transactions import TransactionDescription
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_body, read_query, send_events
from rayqueue.console.reader import TopicReader
from rayqueue.console.reader_threads import READERS
from rayqueue.console.records import PREVIEW_BYTES, describe_bytes
from rayqueue.console.sample import BrokerSample, GroupSample, Sample, TopicSample, add_known
from rayqueue.console.sampler import SAMPLER
from rayqueue.console.schemas import describe_columns
from rayqueue.console.security import not_a_write
from rayqueue.errors import ConfigError, GroupCoordinatorNotAvailable, GroupNotFound, UnknownTopicOrPartition
from rayqueue.format.log_schema import field_tree
from rayqueue.format.type_text import parse_schema
from rayqueue.health.status import LONG_TRANSACTION_S, PartitionStatus
from rayqueue.protocol.groups import SHARE_GROUP
from rayqueue.types import TopicPartition

T = TypeVar("T")
Json = dict[str, Any]

PAGE_SIZE = 100
MAX_EVENTS = 100
MAX_DEAD_LETTERS = 50
# The map shows this many topics for each broker, and this many replicas of each. Those with problems come first.
MAP_TOPICS = 8
MAP_REPLICAS = 32

routes = web.RouteTableDef()


def setup(app: web.Application) -> None:
    """Adds the routes."""
    app.add_routes(routes)


class _Listing(msgspec.Struct):
    """The part of a table that a page shows. `sort` names a column, and starts with "-" for descending order."""

    search: str = ""
    sort: str = ""
    page: Annotated[int, msgspec.Meta(ge=1)] = 1
    internal: bool = False


def _page(items: Sequence[T], listing: _Listing, describe: Callable[[T], Json]) -> Json:
    """Returns one page of items. A page beyond the end is replaced by the last one."""
    pages = max(1, -(-len(items) // PAGE_SIZE))
    page = min(listing.page, pages)
    rows = [describe(item) for item in items[(page - 1) * PAGE_SIZE : page * PAGE_SIZE]]
    return {"rows": rows, "total": len(items), "page": page, "pages": pages}


def _sorted(items: list[T], listing: _Listing, columns: Mapping[str, Callable[[T], Any]]) -> list[T]:
    """Sorts items by the requested column. Items whose value is unknown come last."""
    if not listing.sort:
        return items
    value = columns.get(listing.sort.removeprefix("-"))
    if value is None:
        raise ConfigError(f"Cannot sort by {listing.sort!r}. Use one of {', '.join(columns)}.")
    known = sorted((item for item in items if value(item) is not None), key=value, reverse=listing.sort[0] == "-")
    return known + [item for item in items if value(item) is None]


async def _changed(request: web.Request) -> web.Response:
    """Takes a new sample, so that the next page shows a change, and returns an empty response."""
    await request.app[SAMPLER].sample(max_age_s=0)
    return json_response({})


# Overview


@routes.get("/api/changes")
async def stream_changes(request: web.Request) -> web.StreamResponse:
    """Sends an event after every sample, at which the open page reloads its data."""

    async def changes() -> AsyncGenerator[tuple[str, int]]:
        version = -1
        while True:
            version = await request.app[SAMPLER].wait(version)
            yield "change", version

    return await send_events(request, changes())


@routes.get("/api/overview")
async def describe_overview(request: web.Request) -> web.Response:
    """Returns the health, the history, the map and the timeline."""
    sampler = request.app[SAMPLER]
    sample = await sampler.sample()
    topics = [topic for topic in sample.topics.values() if not topic.internal]
    replicas = _replicas_by_broker(topics)
    nodes = defaultdict(list)
    for broker in sample.brokers:
        nodes[broker.description.node_id].append(
            _describe_broker(sample, broker, replicas[broker.description.broker_id])
        )
    coordinators = [process for process in sample.status.processes if process.role == "coordinator"]
    return json_response(
        {
            "healthy": sample.status.healthy,
            "health": sample.health,
            "problems": sample.status.problems,
            "releases": sample.status.releases,
            "feature_level": sample.status.feature_level,
            "upgrade_advice": sample.status.upgrade_advice,
            "rejections": sample.status.rejections,
            "rates": sample.rates and sample.rates._asdict(),
            "lag": sample.lag,
            "lag_s": sample.lag_s,
            "topics": len(topics),
            "partitions": sum(len(topic.status.partitions) for topic in topics),
            "groups": len(sample.groups),
            "nodes": [
                {
                    "node_id": node_id,
                    "brokers": nodes[node_id],
                    "coordinators": [
                        {"id": one.coordinator_id, "role": one.quorum_role, "state": one.state, "release": one.release}
                        for one in coordinators
                        if one.node_id == node_id
                    ],
                }
                for node_id in dict.fromkeys([*nodes, *(one.node_id for one in coordinators)])
            ],
            "history": sampler.history.cluster(),
            "events": sampler.timeline.events()[: -MAX_EVENTS - 1 : -1],
        }
    )


def _replica_role(partition: PartitionStatus, broker_id: int) -> str:
    if partition.offline:
        return "offline"
    return "leader" if broker_id == partition.leader else "follower" if broker_id in partition.isr else "lagging"


def _replicas_by_broker(topics: list[TopicSample]) -> dict[int, dict[str, list[tuple[int, str]]]]:
    """Returns the partition and the role of each replica, by broker id and topic."""
    replicas: dict[int, dict[str, list[tuple[int, str]]]] = defaultdict(lambda: defaultdict(list))
    for topic in topics:
        for partition in topic.status.partitions:
            for broker_id in partition.replicas:
                replicas[broker_id][topic.info.name].append((partition.partition, _replica_role(partition, broker_id)))
    return replicas


def _describe_broker(sample: Sample, broker: BrokerSample, replicas: dict[str, list[tuple[int, str]]]) -> Json:
    def is_healthy(replica: tuple[int, str]) -> bool:
        return replica[1] in ("leader", "follower")

    shown = sorted(replicas, key=lambda name: all(map(is_healthy, replicas[name])))[:MAP_TOPICS]
    processes = [process for process in sample.status.processes if process.broker_id == broker.description.broker_id]
    return {
        **asdict(broker.description),
        "log_bytes": broker.log_bytes,
        "releases": sorted({process.release for process in processes if process.release}),
        "has_problem": any(process.state != "running" or process.disk_problem for process in processes),
        "topics": [
            {
                "name": name,
                "replicas": sorted(sorted(replicas[name], key=is_healthy)[:MAP_REPLICAS]),
                "more_replicas": max(0, len(replicas[name]) - MAP_REPLICAS),
            }
            for name in sorted(shown)
        ],
        "more_topics": len(replicas) - len(shown),
    }


# Topics

_TOPIC_COLUMNS: dict[str, Callable[[TopicSample], Any]] = {
    "name": lambda topic: topic.info.name,
    "partitions": lambda topic: len(topic.status.partitions),
    "replication_factor": lambda topic: topic.replication_factor,
    "records": lambda topic: topic.records,
    "size": lambda topic: topic.size,
    "records_in": lambda topic: topic.rates and topic.rates.records_in,
    "records_out": lambda topic: topic.rates and topic.rates.records_out,
    "lag": lambda topic: topic.lag,
}


def _summarize_topic(topic: TopicSample) -> Json:
    partitions = topic.status.partitions
    return {
        **{name: value(topic) for name, value in _TOPIC_COLUMNS.items()},
        "typed": topic.info.typed,
        "internal": topic.internal,
        "queue": is_queue(topic.info),
        "offline": sum(partition.offline for partition in partitions),
        "under_replicated": sum(partition.under_replicated for partition in partitions),
    }


@routes.get("/api/topics")
async def list_topics(request: web.Request) -> web.Response:
    """Returns one page of topics."""
    listing, sample = read_query(request, _Listing), await request.app[SAMPLER].sample()
    search = listing.search.lower()
    topics = [
        topic
        for name, topic in sample.topics.items()
        if search in name.lower() and (listing.internal or not topic.internal)
    ]
    return json_response(_page(_sorted(topics, listing, _TOPIC_COLUMNS), listing, _summarize_topic))


@routes.get("/api/topic-names")
async def list_topic_names(request: web.Request) -> web.Response:
    """Returns the number of partitions of each topic that is not internal."""
    topics = (await request.app[SAMPLER].sample()).topics
    return json_response({name: len(topic.status.partitions) for name, topic in topics.items() if not topic.internal})


@routes.get("/api/topics/{topic}")
async def describe_topic(request: web.Request) -> web.Response:
    """Returns a topic with its schema, settings, groups and history, and one page of its partitions."""
    name, sampler = request.match_info["topic"], request.app[SAMPLER]
    sample = await sampler.sample()
    if (topic := sample.topics.get(name)) is None:
        raise UnknownTopicOrPartition(f"Topic {name!r} does not exist.")

    def describe(index: int) -> Json:
        partition = describe_partition(topic.info.partitions[index], sample.logs[name, index], sample.skipped)
        offline = topic.status.partitions[index].offline
        return {**asdict(partition), "offline": offline, "upload_lag": partition.upload_lag}

    return json_response(
        {
            **_summarize_topic(topic),
            "has_queue_page": name in sample.queues,
            "tiered": topic.tiering is not None,
            "remote_size": topic.tiering and topic.tiering.remote_size,
            "upload_lag": topic.tiering and add_known(topic.tiering.upload_lags),
            "iceberg_table": topic.info.iceberg_table or None,
            "key_column": topic.info.key_column,
            "schema_version": topic.info.schema.version,
            "lenient": topic.info.typed and topic.info.configs.get("schema.validation") == "lenient",
            "columns": describe_columns(field_tree(topic.info.schema).columns()) if topic.info.typed else [],
            "settings": list(describe_topic_config(topic.info).values()),
            "groups": [{"group": group_id, "lag": lag} for group_id, lag in topic.groups.items()],
            "history": sampler.history.topic(name),
            "rejections": [rejection for rejection in sample.status.rejections if rejection.topic == name],
            "partition_page": _page(range(len(topic.info.partitions)), read_query(request, _Listing), describe),
        }
    )


class _NewTopic(msgspec.Struct):
    name: str
    partitions: int = 1
    replication_factor: int | None = None
    schema: str = ""
    key_column: str = ""
    settings: dict[str, str] = {}


@routes.post("/api/topics")
async def create_topic(request: web.Request) -> web.Response:
    """Creates a topic. The schema has the syntax of `rayqueue topic create --schema`."""
    new = await read_body(request, _NewTopic)
    schema = parse_schema(new.schema) if new.schema.strip() else None
    await request.app[CONTEXT].admin.create_topic(
        new.name, new.partitions, new.replication_factor, new.settings, schema, new.key_column or None
    )
    return await _changed(request)


class _TopicChange(msgspec.Struct):
    settings: dict[str, str | None] = {}
    partitions: int | None = None
    confirmed: bool = False


@routes.patch("/api/topics/{topic}")
async def change_topic(request: web.Request) -> web.Response:
    """Changes settings, of which null restores the default, or adds partitions.

    A change that deletes records needs `confirmed`. Without it, the response has status 409 and describes the effect.
    """
    name, admin = request.match_info["topic"], request.app[CONTEXT].admin
    change = await read_body(request, _TopicChange)
    if change.settings:
        if not change.confirmed and (affected := await admin.preview_config_change(change.settings, name)):
            raise web.HTTPConflict(text=f"This change deletes records of {affected[0]}")
        await admin.alter_topic_config(name, change.settings)
    if change.partitions is not None:
        await admin.create_partitions(name, change.partitions)
    return await _changed(request)


@routes.delete("/api/topics/{topic}")
async def delete_topic(request: web.Request) -> web.Response:
    """Deletes a topic."""
    await request.app[CONTEXT].admin.delete_topic(request.match_info["topic"])
    return await _changed(request)


# Groups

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


class _GroupId(msgspec.Struct):
    id: str


@routes.get("/api/groups")
async def list_groups(request: web.Request) -> web.Response:
    """Returns one page of groups. `complete` is false while a group coordinator does not respond."""
    listing, sample = read_query(request, _Listing), await request.app[SAMPLER].sample()
    groups = [group for group_id, group in sample.groups.items() if listing.search.lower() in group_id.lower()]
    page = _page(_sorted(groups, listing, _GROUP_COLUMNS), listing, _summarize_group)
    return json_response({**page, "complete": sample.groups_complete})


@routes.get("/api/group")
async def describe_group(request: web.Request) -> web.Response:
    """Returns a group with its members and history, and one page of its offsets."""
    group_id, sampler = read_query(request, _GroupId).id, request.app[SAMPLER]
    sample = await sampler.sample()
    if (group := sample.groups.get(group_id)) is None:
        if not sample.groups_complete:
            raise GroupCoordinatorNotAvailable(f"The coordinator of group {group_id!r} may be down. Retry later.")
        raise GroupNotFound(f"Group {group_id!r} does not exist.")
    description = group.description
    dead_letter_topic = request.app[CONTEXT].state.group_config(group_id).errors_deadletterqueue_topic_name
    return json_response(
        {
            **_summarize_group(group),
            "waiting": description.waiting,
            "in_flight": description.in_flight,
            "dead": description.dead,
            "has_dead_letters": description.type == SHARE_GROUP and bool(dead_letter_topic),
            "epoch": description.epoch,
            "assignor": description.assignor,
            "member_list": replace(description, offsets=[]).to_dict()["members"],
            "offset_page": _page(description.offsets, read_query(request, _Listing), GroupOffset.to_dict),
            "history": sampler.history.group(group_id),
            "ray_dashboard_url": request.app[CONTEXT].ray_dashboard_url,
        }
    )


@routes.delete("/api/group")
async def delete_group(request: web.Request) -> web.Response:
    """Deletes a group that has no members."""
    await request.app[CONTEXT].admin.delete_group(read_query(request, _GroupId).id)
    return await _changed(request)


class _ResetTarget(msgspec.Struct):
    """`to` is a time in milliseconds if it is a number. Without a topic, all committed partitions are reset."""

    to: Literal["earliest", "latest"] | int
    topic: str = ""


@routes.post("/api/group/reset-preview")
@not_a_write
async def preview_reset(request: web.Request) -> web.Response:
    """Returns the offsets that a reset would commit."""
    group_id, target = read_query(request, _GroupId).id, await read_body(request, _ResetTarget)
    topics = [target.topic] if target.topic else None
    return json_response(await request.app[CONTEXT].admin.reset_group_offsets(group_id, target.to, True, topics))


@routes.post("/api/group/reset")
async def reset_offsets(request: web.Request) -> web.Response:
    """Commits exactly the offsets of a preview, even if the partitions have grown since."""
    group_id, changes = read_query(request, _GroupId).id, await read_body(request, list[OffsetReset])
    offsets = {TopicPartition(change.topic, change.partition): change.after for change in changes}
    await request.app[CONTEXT].admin.reset_group_offsets(group_id, offsets)
    return await _changed(request)


# Queues and dead letters

_QUEUE_COLUMNS = {
    name: attrgetter(name) for name in ("name", "waiting", "in_flight", "dead_letters", "oldest_age_s", "max_size")
}


@routes.get("/api/queues")
async def list_queues(request: web.Request) -> web.Response:
    """Returns one page of queues."""
    listing, sample = read_query(request, _Listing), await request.app[SAMPLER].sample()
    queues = [queue for name, queue in sample.queues.items() if listing.search.lower() in name.lower()]
    return json_response(_page(_sorted(queues, listing, _QUEUE_COLUMNS), listing, QueueDescription.to_dict))


@routes.get("/api/queues/{queue}")
async def describe_queue(request: web.Request) -> web.Response:
    """Returns a queue with its history and the settings of its group."""
    name, sampler = request.match_info["queue"], request.app[SAMPLER]
    if (queue := (await sampler.sample()).queues.get(name)) is None:
        raise UnknownTopicOrPartition(f"Queue {name!r} does not exist.")
    settings = describe_group_config(request.app[CONTEXT].state.group_overrides.get(name, {}))
    return json_response(
        {**queue.to_dict(), "settings": list(settings.values()), "history": sampler.history.queue(name)}
    )


@routes.delete("/api/queues/{queue}")
async def delete_queue(request: web.Request) -> web.Response:
    """Deletes a queue with its dead letters."""
    await request.app[CONTEXT].admin.delete_queue(request.match_info["queue"])
    return await _changed(request)


@routes.get("/api/dead-letters")
async def list_dead_letters(request: web.Request) -> web.Response:
    """Returns the first dead letters of a queue or a share group that have not been resent, with truncated values."""
    group_id = read_query(request, _GroupId).id

    def read(reader: TopicReader) -> Generator[web.Response]:
        backlog = reader.locate_dead_letters(group_id)
        rows = list(map(_describe_dead_letter, islice(read_dead_letters(reader, backlog), MAX_DEAD_LETTERS + 1)))
        more = len(rows) > MAX_DEAD_LETTERS
        yield json_response({"topic": backlog.topic.name, "rows": rows[:MAX_DEAD_LETTERS], "more": more})

    async with aclosing(request.app[READERS].run(read)) as responses:
        return await anext(responses)


def _describe_dead_letter(letter: DeadLetter) -> Json:
    numbers = ("partition", "offset", "timestamp", "source_partition", "source_offset", "delivery_count")
    texts = {"source_topic": letter.source_topic, "error": letter.error, "omitted": letter.omitted}
    return {
        **{name: getattr(letter, name) for name in numbers},
        **{name: text and text[:PREVIEW_BYTES] for name, text in texts.items()},
        "value": describe_bytes(letter.value),
    }


class _Resend(msgspec.Struct, forbid_unknown_fields=True):
    limit: Annotated[int, msgspec.Meta(ge=1)] | None = None


@routes.post("/api/dead-letters/resend")
async def resend_dead_letters(request: web.Request) -> web.Response:
    """Resends dead letters. A queue receives only as many as it has room for, so that the request does not wait."""
    group_id, limit = read_query(request, _GroupId).id, (await read_body(request, _Resend)).limit
    context = request.app[CONTEXT]
    queue = await context.admin.describe_queue(group_id) if context.state.is_queue(group_id) else None
    if queue is not None and queue.max_size:
        if (room := queue.max_size - (queue.waiting or 0)) <= 0:
            raise web.HTTPConflict(text=f"The queue {group_id!r} is full. Retry when its consumers have taken items.")
        limit = min(room, limit or room)
    result = await context.admin.resend_dead_letters(group_id, limit)
    await request.app[SAMPLER].sample(max_age_s=0)
    return json_response(result)


# Stages and transactions

_STAGE_COLUMNS = {field.name: attrgetter(field.name) for field in fields(StageDescription)}
_TRANSACTION_COLUMNS = {name: attrgetter(name) for name in ("transactional_id", "state", "age_s", "timeout_s")}


@routes.get("/api/stages")
async def list_stages(request: web.Request) -> web.Response:
    """Returns one page of stages. `complete` is false while a group coordinator does not respond."""
    listing, sample = read_query(request, _Listing), await request.app[SAMPLER].sample()
    search = listing.search.lower()
    stages = [stage for stage in sample.stages if search in stage.group_id.lower() or search in stage.name.lower()]
    page = _page(_sorted(stages, listing, _STAGE_COLUMNS), listing, StageDescription.to_dict)
    return json_response({**page, "complete": sample.groups_complete})


def _summarize_transaction(transaction: TransactionDescription) -> Json:
    return {
        **{name: value(transaction) for name, value in _TRANSACTION_COLUMNS.items()},
        "is_long": (transaction.age_s or 0) >= LONG_TRANSACTION_S,
        "is_abortable": transaction.is_abortable,
        "groups": transaction.groups,
        "topics": [
            {"name": name, "partitions": number_spans([one.partition for one in partitions])}
            for name, partitions in groupby(transaction.partitions, attrgetter("topic"))
        ],
    }


@routes.get("/api/transactions")
async def list_transactions(request: web.Request) -> web.Response:
    """Returns one page of open transactions. `complete` is false while a transaction coordinator does not respond."""
    listing, sample = read_query(request, _Listing), await request.app[SAMPLER].sample()
    found = [one for one in sample.transactions if listing.search.lower() in one.transactional_id.lower()]
    page = _page(_sorted(found, listing, _TRANSACTION_COLUMNS), listing, _summarize_transaction)
    return json_response({**page, "complete": sample.transactions_complete})


class _TransactionalId(msgspec.Struct):
    id: str


@routes.post("/api/transactions/abort")
async def abort_transaction(request: web.Request) -> web.Response:
    """Aborts the open transaction of a transactional id."""
    await request.app[CONTEXT].admin.abort_transaction(read_query(request, _TransactionalId).id)
    return await _changed(request)
