"""The API behind the Overview, Pipeline, Topics, Groups, Queues, Stages and Transactions pages.

The figures come from the sampler, so that a page responds immediately even while a broker hangs. Changes go through
the visitor's admin client.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing
from dataclasses import asdict, replace
from functools import partial
from itertools import groupby, islice
from operator import attrgetter
from typing import Annotated, Any, Literal

import msgspec
from aiohttp import web

from rayqueue.admin.dead_letters import read_dead_letters
from rayqueue.client.admin.descriptions import GroupOffset, OffsetReset, add_known, describe_partition, number_spans
from rayqueue.client.admin.group_findings import failing_record_findings, stage_finding, stage_problem
from rayqueue.client.admin.queues import DeadLetter, QueueDescription, resend_group_name
from rayqueue.client.admin.settings import group_config_entries, topic_config_entries
from rayqueue.client.admin.transactions import HANGING, TransactionDescription
from rayqueue.common.config.names import dead_letter_queue_name
from rayqueue.common.format.schema.log_schema import field_tree
from rayqueue.common.format.schema.type_text import parse_schema
from rayqueue.common.health.stages import (
    PAUSED_STATES,
    StageStatus,
    command_argument,
    find_stage,
    stage_notes,
    topic_uses,
)
from rayqueue.common.health.status import LONG_TRANSACTION_S, PartitionStatus
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.groups import SHARE_GROUP
from rayqueue.common.protocol.share import MAX_ERROR_CHARACTERS
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action
from rayqueue.console.context import CONTEXT
from rayqueue.console.http import json_response, read_body, read_id, read_query, send_events
from rayqueue.console.listing import Json, Listing, page_of, sort_rows
from rayqueue.console.reader import NonNegative, TopicReader
from rayqueue.console.reader_threads import READERS
from rayqueue.console.records import PREVIEW_BYTES, describe_bytes
from rayqueue.console.sample import BrokerSample, GroupSample, Sample, TopicSample
from rayqueue.console.sampler import SAMPLER
from rayqueue.console.schemas import describe_columns
from rayqueue.console.security import not_a_write
from rayqueue.console.timeline import limit_events
from rayqueue.console.visibility import Visibility, sample_with, sample_with_stage, visible_sample, without_figure
from rayqueue.console.visitor import VISITOR, on_cluster, on_id, on_topic, requires
from rayqueue.errors import GroupCoordinatorNotAvailable, GroupNotFound, StageNotFound, UnknownTopicOrPartition
from rayqueue.types import TopicPartition

TOPIC = ResourceType.TOPIC
GROUP = ResourceType.GROUP

MAX_EVENTS = 100
MAX_DEAD_LETTERS = 50
# The map shows this many topics for each broker, and this many replicas of each. Those with problems come first.
MAP_TOPICS = 8
MAP_REPLICAS = 32

routes = web.RouteTableDef()


async def _changed(request: web.Request) -> web.Response:
    """Takes a new sample, so that the next page shows a change, and returns an empty response."""
    await request.app[SAMPLER].sample(max_age_s=0)
    return json_response({})


# Overview


@routes.get("/api/changes")
@requires()
async def stream_changes(request: web.Request) -> web.StreamResponse:
    """Sends an event after every sample, at which the open page reloads its data."""

    async def changes() -> AsyncGenerator[tuple[str, int]]:
        version = -1
        while True:
            version = await request.app[SAMPLER].wait(version)
            yield "change", version

    return await send_events(request, changes())


@routes.get("/api/overview")
@requires(on_cluster(Operation.DESCRIBE))
async def describe_overview(request: web.Request) -> web.Response:
    """Returns the health, the history, the map and the timeline."""
    sampler = request.app[SAMPLER]
    sample = await visible_sample(request)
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
            "backup": sample.status.backup,
            "waiting_stages": [
                {"group_id": one.group_id, "label": one.label, "state": one.state, "letters": one.waiting_dead_letters}
                for one in sample.stages
                if one.waiting_dead_letters or one.state in PAUSED_STATES
            ],
            "queue_letters": {name: queue.dead_letters for name, queue in sample.queues.items() if queue.dead_letters},
            "restarts": sample.status.restarts,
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
            "events": limit_events(Visibility(VISITOR.get()).events(sampler.timeline.events()), MAX_EVENTS)[::-1],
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
        "disk_free_bytes": broker.disk_free_bytes,
        "disk_total_bytes": broker.disk_total_bytes,
        "scrubber": broker.scrubber and asdict(broker.scrubber),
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
    "disk_size": lambda topic: topic.disk_size,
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
    return json_response(page_of(sort_rows(topics, listing, _TOPIC_COLUMNS), listing, _summarize_topic))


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
            **_summarize_topic(topic),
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
    return await _changed(request)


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
    return await _changed(request)


@routes.delete("/api/topics/{topic}")
@requires(on_topic(Operation.DELETE))
async def delete_topic(request: web.Request) -> web.Response:
    """Deletes a topic."""
    await VISITOR.get().admin.delete_topic(request.match_info["topic"])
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
            "problems": _share_problems(sample, group_id) + failures,
            "has_dead_letters": description.type == SHARE_GROUP and _shows_dead_letters(request, group_id),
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
    return await _changed(request)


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
    return await _changed(request)


# Queues and dead letters

_QUEUE_COLUMNS = {
    name: attrgetter(name)
    for name in ("name", "ready", "delayed", "waiting", "in_flight", "dead_letters", "oldest_age_s", "max_size")
}


def _share_problems(sample: Sample, group_id: str) -> list[str]:
    return [sample.status.for_cluster(problem.text) for problem in sample.share_problems if problem.group == group_id]


def _summarize_queue(sample: Sample, queue: QueueDescription) -> dict[str, Any]:
    return {**queue.to_dict(), "problems": _share_problems(sample, queue.name)}


async def _queue_needs(request: web.Request) -> list[Action]:
    return [Action(Operation.DESCRIBE, GROUP, request.match_info["queue"])]


async def _queue_deletion_needs(request: web.Request) -> list[Action]:
    return [Action(Operation.DELETE, TOPIC, dead_letter_queue_name(request.match_info["queue"]))]


def _dead_letter_actions(state: ClusterState, group_id: str, on_reader: Operation) -> list[Action]:
    """Returns what reading a group's dead letters needs. `on_reader` applies to the group that takes them."""
    actions = [Action(Operation.DESCRIBE_CONFIGS, GROUP, group_id)]
    if topic := state.group_config(group_id).errors_deadletterqueue_topic_name:
        reader = topic if state.is_queue(topic) else resend_group_name(group_id)
        actions += [Action(Operation.READ, TOPIC, topic), Action(on_reader, GROUP, reader)]
    return actions


def _shows_dead_letters(request: web.Request, group_id: str) -> bool:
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
            "has_dead_letters": _shows_dead_letters(request, name),
            "settings": list(settings.values()) if visitor.may(Operation.DESCRIBE_CONFIGS, GROUP, name) else None,
            "history": history if sees_dead_letters else without_figure(history, "dead_letters"),
        }
    )


@routes.delete("/api/queues/{queue}")
@requires(on_topic(Operation.DELETE, "queue"), _queue_deletion_needs)
async def delete_queue(request: web.Request) -> web.Response:
    """Deletes a queue with its dead letters."""
    await VISITOR.get().admin.delete_queue(request.match_info["queue"])
    return await _changed(request)


@routes.get("/api/dead-letters")
@requires(_dead_letter_needs)
async def list_dead_letters(request: web.Request) -> web.Response:
    """Returns the first dead letters of a queue or a share group that have not been resent, with truncated values."""
    return await _list_dead_letters(request, await _resend_needs(request))


async def _list_dead_letters(request: web.Request, resend_needs: list[Action]) -> web.Response:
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


class _Resend(msgspec.Struct, forbid_unknown_fields=True):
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
    resend = await read_body(request, _Resend)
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


# Stages and transactions

_STAGE_COLUMNS = {
    name: attrgetter(name)
    for name in (
        *("label", "state", "source", "target", "workers"),
        *("lag", "records_in", "records_out", "waiting_dead_letters", "busy_fraction", "mean_batch_size"),
    )
}
_TRANSACTION_COLUMNS = {name: attrgetter(name) for name in ("transactional_id", "state", "age_s", "timeout_s")}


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
            "topics": [_summarize_topic(topic) for name, topic in sample.topics.items() if name in names],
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
    return await _list_dead_letters(request, [Action(Operation.READ, GROUP, read_id(request))])


class _StageResend(_Resend):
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


def _summarize_transaction(transaction: TransactionDescription) -> Json:
    return {
        **{name: value(transaction) for name, value in _TRANSACTION_COLUMNS.items()},
        "is_long": (transaction.age_s or 0) >= LONG_TRANSACTION_S,
        "is_abortable": transaction.is_abortable,
        "producer_id": str(transaction.producer_id),  # The id of a writer exceeds JavaScript's exact integers.
        "operations": VISITOR.get().operations(ResourceType.TRANSACTIONAL_ID, transaction.transactional_id),
        "groups": transaction.groups,
        "topics": [
            {"name": name, "partitions": number_spans([one.partition for one in partitions])}
            for name, partitions in groupby(transaction.partitions, attrgetter("topic"))
        ],
    }


@routes.get("/api/transactions")
@requires()
async def list_transactions(request: web.Request) -> web.Response:
    """Returns one page of open transactions. `complete` is false while a transaction coordinator does not respond."""
    listing = read_query(request, Listing)
    sample = await visible_sample(request)
    found = [one for one in sample.transactions if listing.search.lower() in one.transactional_id.lower()]
    page = page_of(sort_rows(found, listing, _TRANSACTION_COLUMNS), listing, _summarize_transaction)
    return json_response({**page, "complete": sample.transactions_complete})


@routes.post("/api/transactions/abort")
@requires(on_id(Operation.WRITE, ResourceType.TRANSACTIONAL_ID))
async def abort_transaction(request: web.Request) -> web.Response:
    """Aborts the open transaction of a transactional id."""
    await VISITOR.get().admin.abort_transaction(read_id(request))
    return await _changed(request)


class _Producer(msgspec.Struct):
    producer_id: int


@routes.post("/api/transactions/abort-hanging")
@requires(on_cluster(Operation.ALTER))
async def abort_hanging_transaction(request: web.Request) -> web.Response:
    """Aborts the hanging transactions in the partitions and groups that a producer without a known id blocks."""
    producer_id = read_query(request, _Producer).producer_id
    admin = VISITOR.get().admin
    for transaction in await admin.list_transactions():
        if transaction.state == HANGING and transaction.producer_id == producer_id:
            for partition in transaction.partitions:
                await admin.abort_transaction(partition=partition)
            for group in transaction.groups:
                await admin.abort_transaction(group=group)
    return await _changed(request)
