"""The admin client's operations on topics and their records.

The client checks the types of the arguments and everything that needs pyarrow. The coordinator checks the rest.
"""

from __future__ import annotations

import contextlib
import logging
import uuid
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import pyarrow as pa

from rayqueue.client.admin import descriptions
from rayqueue.client.admin.core import CHANGE_TIMEOUT_MS, AdminCore, PartitionKey, check_results
from rayqueue.client.admin.descriptions import INTERNAL_PREFIX, NewTopic, TopicDescription
from rayqueue.client.admin.leader_queries import count_skipped, describe_logs, list_offsets
from rayqueue.client.admin.schema_changes import declared_columns, key_columns_of_matching_versions
from rayqueue.client.arguments import (
    PartitionLike,
    PartitionMap,
    as_int64,
    limited_list,
    positive_int,
    topic_names,
    topic_partition,
    topic_partitions,
)
from rayqueue.client.network.metadata import PartitionQuery
from rayqueue.common.config.names import check_topic_name
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.log_schema import LogSchema, field_tree
from rayqueue.common.format.schema.schema_changes import MAX_SCHEMA_BYTES
from rayqueue.common.format.schema.schemas import deserialize_schema, has_inferred_types, serialize_schema
from rayqueue.common.protocol.api import MAX_CHANGED_PARTITIONS, MAX_SHORT_LIST
from rayqueue.common.protocol.controller import (
    CREATE_PARTITIONS,
    CREATE_TOPICS,
    DELETE_TOPICS,
    CreatePartitionsRequest,
    CreateTopicsRequest,
    DeleteTopicsRequest,
    Endpoint,
    TopicInfo,
    TopicSpec,
)
from rayqueue.common.protocol.replica import (
    DELETE_RECORDS,
    LATEST_TIMESTAMP,
    DeleteRecordsQuery,
    DeleteRecordsRequest,
    OffsetResult,
)
from rayqueue.common.text.excerpts import quoted
from rayqueue.common.util.error_text import closest_name
from rayqueue.errors import (
    ConfigError,
    InvalidPartitions,
    InvalidReplicationFactor,
    InvalidTopic,
    OffsetOutOfRange,
    RayQueueError,
    SchemaMismatch,
    TopicAlreadyExists,
    UnknownTopicOrPartition,
)
from rayqueue.types import OFFSET_END, TopicPartition

log = logging.getLogger(__name__)

# The settings that determine what a topic's records mean and where they go. An operator may tune all others.
MEANING_SETTINGS = frozenset(
    {"cleanup.policy", "partitioner", "partition.by", "message.timestamp.type", "queue.enable"}
)


async def create_topic(core: AdminCore, topic: NewTopic, exist_ok: bool) -> None:
    try:
        await create_topics(core, [topic])
    except TopicAlreadyExists:
        if not exist_ok:
            raise
        existing, spec = await core.topic(topic.name), topic_spec(topic)
        if difference := _difference_in_meaning(existing, spec):
            raise TopicAlreadyExists(
                f"Topic {topic.name!r} already exists with a different definition: {difference}."
            ) from None
        # An operator may have changed these, which must not keep the service from starting.
        if differences := _differences_in_operation(existing, spec):
            log.warning("Topic %r already exists, and keeps its settings: %s.", topic.name, "; ".join(differences))


async def create_topics(core: AdminCore, topics: Sequence[NewTopic]) -> None:
    if not isinstance(topics, Iterable):
        raise ConfigError(f"create_topics takes a list of NewTopic objects, not {quoted(topics)}.")
    specs = [topic_spec(topic) for topic in limited_list(topics, "topics")]
    for name, count in Counter(spec.name for spec in specs).items():
        if count > 1:
            raise TopicAlreadyExists(f"Topic {name!r} is listed twice. Remove one of the entries.")
    results = []
    for batch in _split_specs(specs):
        results += (await core.change(CREATE_TOPICS, CreateTopicsRequest(batch, CHANGE_TIMEOUT_MS))).results
    check_results(results, "create")


async def delete_topic(core: AdminCore, name: str) -> None:
    if not isinstance(name, str):
        check_topic_name(name)
    if name not in await core.existing_topics([name]):
        await core.check_visible(name)
        similar = closest_name(name, await list_topics(core, internal=True))
        hint = f"Did you mean {similar!r}?" if similar else "Run `rayqueue topic list` to see all topics."
        raise UnknownTopicOrPartition(f"Cannot delete topic {name!r} because it does not exist. {hint}")
    response = await core.change(DELETE_TOPICS, DeleteTopicsRequest([name], CHANGE_TIMEOUT_MS))
    # The topic is unknown if an earlier attempt deleted it and the response was lost.
    with contextlib.suppress(UnknownTopicOrPartition):
        check_results(response.results, "delete")


async def create_partitions(core: AdminCore, name: str, partitions: int, force: bool) -> None:
    current = len((await core.topic(name)).partitions)
    total = as_int64(partitions)
    if total is None or total <= current:
        raise InvalidPartitions(
            f"Topic {name!r} has {current} partitions. The new total must be greater, not {quoted(partitions)}."
        )
    request = CreatePartitionsRequest(name, total, CHANGE_TIMEOUT_MS, force=bool(force))
    response = await core.change(CREATE_PARTITIONS, request)
    check_results(response.results, "change")


async def list_topics(core: AdminCore, internal: bool) -> list[str]:
    names = (topic.name for topic in (await core.refresh()).topics)
    return sorted(name for name in names if internal or not name.startswith(INTERNAL_PREFIX))


async def describe_topics(core: AdminCore, names: Iterable[str] | None, internal: bool) -> list[TopicDescription]:
    if names is None:
        topics = sorted((await core.refresh()).topics, key=lambda topic: topic.name)
        topics = [topic for topic in topics if internal or not topic.name.startswith(INTERNAL_PREFIX)]
    else:
        names = topic_names(names)
        by_name = await core.topics(names)
        topics = [by_name[name] for name in names]
    return await describe_with_logs(core, topics)


async def describe_with_logs(core: AdminCore, topics: list[TopicInfo]) -> list[TopicDescription]:
    """Combines the metadata of topics with the state of their logs."""
    logs = await describe_logs(core, topics)
    skipped = await count_skipped(core, descriptions.topic_ranges(logs), topics)
    return [descriptions.describe_topic(topic, logs, skipped) for topic in topics]


async def delete_records(
    core: AdminCore, offsets: PartitionMap[int] | Iterable[PartitionLike]
) -> dict[TopicPartition, int]:
    targets = _deletion_offsets(offsets)
    topics = await core.topics_of(targets)
    # The end is looked up only once. A retry of the deletion must not delete records that have arrived since.
    to_end = [key for key, offset in targets.items() if offset == OFFSET_END]
    targets |= await list_offsets(core, topics, to_end, LATEST_TIMESTAMP)

    async def send(leader: Endpoint, batch: list[PartitionQuery]) -> list[OffsetResult]:
        request = DeleteRecordsRequest([DeleteRecordsQuery(q.topic_id, q.partition, q.argument) for q in batch])
        return (await core.network.call(leader, DELETE_RECORDS, request)).results

    queries = [PartitionQuery(*key, offset, topics[key[0]].topic_id) for key, offset in targets.items()]
    results = await core.bounded(core.metadata.query_leaders(queries, send))
    return {TopicPartition(*key): result.offset for key, result in zip(targets, results, strict=True)}


def topic_spec(topic: NewTopic) -> TopicSpec:
    """Validates a new topic. The random topic id in the result makes a repeated request idempotent."""
    if not isinstance(topic, NewTopic):
        raise ConfigError(f"Expected a NewTopic, not {quoted(topic)}.")
    if not isinstance(topic.name, str):
        raise InvalidTopic(f"A topic name must be a str, not {type(topic.name).__name__}.")
    partitions = positive_int(topic.partitions, "partitions", InvalidPartitions)
    factor = topic.replication_factor
    replicas = -1 if factor is None else positive_int(factor, "replication_factor", InvalidReplicationFactor)
    columns = None if topic.schema is None else declared_columns(topic.schema)
    if topic.key_column is not None:
        check_column(topic.key_column, columns, "key_column", SchemaMismatch)
    if not isinstance(topic.config or {}, Mapping):
        raise ConfigError(f"config must be a dict of topic settings, not {type(topic.config).__name__}.")
    configs = TopicConfig.to_texts(topic.config or {})
    TopicConfig.parse(configs)
    if configs.get("partition.by"):
        check_column(configs["partition.by"], columns, "partition.by", ConfigError)
    schema = b"" if columns is None else serialize_schema(columns, has_inferred_types(topic.schema))
    return TopicSpec(topic.name, partitions, replicas, configs, schema, topic.key_column or "", uuid.uuid4().bytes)


def _split_specs(specs: list[TopicSpec]) -> list[list[TopicSpec]]:
    """Splits topics into batches that each fit into one `CreateTopicsRequest`."""
    batches: list[list[TopicSpec]] = []
    schema_bytes = partitions = 0
    for spec in specs:
        if len(spec.schema) > MAX_SCHEMA_BYTES:
            raise SchemaMismatch(
                f"The schema of topic {spec.name!r} has {len(spec.schema)} bytes, and the limit is {MAX_SCHEMA_BYTES}. "
                "Use fewer fields, shorter names or less field metadata."
            )
        is_full = (
            schema_bytes + len(spec.schema) > MAX_SCHEMA_BYTES or partitions + spec.partitions > MAX_CHANGED_PARTITIONS
        )
        if not batches or len(batches[-1]) == MAX_SHORT_LIST or is_full:
            batches.append([])
            schema_bytes = partitions = 0
        batches[-1].append(spec)
        schema_bytes += len(spec.schema)
        partitions += max(1, spec.partitions)
    return batches


def check_column(column: str, schema: pa.Schema | None, name: str, error_class: type[RayQueueError]) -> None:
    """Checks that the argument or setting `name` refers to a column of the schema."""
    if not isinstance(column, str):
        raise error_class(f"{name} must be the name of a column, not {quoted(column)}.")
    if schema is None:
        raise error_class(f"{name}={column!r} requires a typed topic. Pass a schema with that column, or omit {name}.")
    if column not in schema.names:
        similar = closest_name(column, schema.names, cutoff=0.5)
        hint = f"Did you mean {similar!r}?" if similar else f"The columns are {', '.join(schema.names[:20])}."
        raise error_class(f"{name}={column!r} is not a column of the schema. {hint}")


def _difference_in_meaning(topic: TopicInfo, spec: TopicSpec) -> str:
    """Describes the first difference that gives the data of an existing topic another meaning, or returns ""."""
    # A service that creates its topic at every start must keep working after it has gained partitions or columns.
    if len(topic.partitions) < spec.partitions:
        return f"{len(topic.partitions)} partitions, not {spec.partitions}"
    requested = deserialize_schema(spec.schema) if spec.schema else None
    key_columns = [] if requested is None else key_columns_of_matching_versions(topic.schema, requested)
    if not key_columns and (topic.typed or requested is not None):
        existing = field_tree(topic.schema).columns() if topic.typed else None
        difference = f"{_format_schema(existing)}, not {_format_schema(requested)}"
        if existing is None or requested is None:
            return difference
        return f"{difference}. To add fields, pass the new schema or class to alter_topic_schema(name, schema=Class)"
    if spec.key_column not in (topic.key_column, *key_columns):
        return f"key column {topic.key_column or 'none'}, not {spec.key_column or 'none'}"
    return next((text for name, text in _different_settings(topic, spec).items() if name in MEANING_SETTINGS), "")


def _differences_in_operation(topic: TopicInfo, spec: TopicSpec) -> list[str]:
    """Describes the other differences, such as those in the retention, a limit or the replication factor."""
    differences = list(_different_settings(topic, spec).values())
    replicas = len(topic.partitions[0].replicas)
    if spec.replication_factor not in (-1, replicas):
        differences.append(f"replication factor {replicas}, not {spec.replication_factor}")
    return differences


def _different_settings(topic: TopicInfo, spec: TopicSpec) -> dict[str, str]:
    return {
        name: f"{name}={topic.configs.get(name)}, not {value}"
        for name, value in spec.configs.items()
        if _current_setting(topic, name, value) != topic.configs.get(name)
    }


def _current_setting(topic: TopicInfo, name: str, value: str) -> str:
    """Returns the value of a topic setting, with the current name of a column that it refers to."""
    former_names = LogSchema(topic.schema).former_names if name == "partition.by" else None
    return (former_names and former_names.current.get(value)) or value


def _format_schema(schema: pa.Schema | None) -> str:
    if schema is None:
        return "no schema"
    return "columns (" + ", ".join(f"{field.name}: {ColumnType(field)}" for field in schema) + ")"


def _deletion_offsets(offsets: Any) -> dict[PartitionKey, int]:
    """Converts the argument of `delete_records` to an offset for each partition."""
    pairs: list[tuple[TopicPartition, Any]]
    if isinstance(offsets, Mapping):
        pairs = [(topic_partition(key), offset) for key, offset in limited_list(offsets.items(), "partitions")]
    else:
        pairs = [(tp, tp.offset) for tp in topic_partitions(offsets)]
    targets = {}
    for tp, offset in pairs:
        number = as_int64(offset)
        if number is None or number < OFFSET_END:
            raise OffsetOutOfRange(
                f"The offset for {tp.topic}-{tp.partition} must be at least 0, or -1 to delete all records, not "
                f"{offset!r}."
            )
        targets[tp.topic, tp.partition] = number
    return targets
