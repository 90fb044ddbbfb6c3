"""The controller's handlers for topics: creation, deletion, new partitions, settings and schema changes.

Requests come from clients, so every field is validated. An error affects only its own topic.

A schema change names the version to which it applies. A retry could otherwise exchange two names twice.
"""

# Decision: If too few brokers are online, up to half of the replicas of a new internal topic go to fenced brokers.
# Reason: The first group, queue or transaction creates the topic, and it must work whenever existing topics do. A lower
#   replication factor would be permanent.

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import msgspec
from msgspec.structs import replace

from rayqueue.common.config.broker import DEFAULT_REPLICAS_MAX, BrokerConfig
from rayqueue.common.config.group import DEAD_LETTER_SETTING
from rayqueue.common.config.iceberg import catalog_location, missing_catalog_message, table_name
from rayqueue.common.config.names import INTERNAL_TOPICS, check_topic_name
from rayqueue.common.config.settings import INT64_MAX
from rayqueue.common.config.topic import QUEUE_FORMAT, TopicConfig
from rayqueue.common.format.schema.schema_changes import (
    MAX_CHANGES,
    MAX_HISTORY_BYTES,
    MAX_SCHEMA_BYTES,
    MAX_SCHEMA_VERSIONS,
    FieldChange,
    SchemaDefinition,
    SchemaUpdate,
)
from rayqueue.common.metadata.records import (
    FIRST_GENERATION,
    NEW_TOPICS,
    ActorKey,
    ConfigRecord,
    GroupConfigRecord,
    IntendedFactorRecord,
    LoweredMinIsrRecord,
    PartitionRecord,
    Record,
    RemoteDeletionRecord,
    RemoteLogRecord,
    RemoveTopicRecord,
    SchemaRecord,
    SettingsRecord,
    TopicRecord,
)
from rayqueue.common.metadata.state import ICEBERG_ENABLE, MIN_INSYNC_REPLICAS, ClusterState, Topic, effective_configs
from rayqueue.common.protocol.api import MAX_CHANGED_PARTITIONS
from rayqueue.common.protocol.controller import (
    AlterConfigRequest,
    AlterSchemaRequest,
    CreateInternalTopic,
    CreatePartitionsRequest,
    CreateTopicsRequest,
    DeleteTopicsRequest,
    DrainReason,
    NamedError,
    ReplicaAssignment,
    TopicSpec,
    TopicsResponse,
)
from rayqueue.common.protocol.features import FIRST_LEVEL
from rayqueue.common.protocol.tiering import read_only_error
from rayqueue.common.util.commands import advised
from rayqueue.errors import (
    BrokerNotAvailable,
    ConfigError,
    IncompatibleSchema,
    InvalidPartitions,
    InvalidReplicaAssignment,
    InvalidTopic,
    RayQueueError,
    RequestTimeout,
    SchemaMismatch,
    TopicAlreadyExists,
    UnknownSchemaVersion,
    UnknownTopicOrPartition,
)
from rayqueue.server.controller.brokers import SessionTimeouts
from rayqueue.server.controller.partitions import check_min_insync, clear_elrs
from rayqueue.server.controller.placement import ReplicaPlacer
from rayqueue.server.controller.result import ControllerResult

TOPIC_ID_BYTES = 16
REMOTE_STORAGE_ENABLE = "remote.storage.enable"
# The name of a directory has at most 255 bytes, and a topic name can have 249.
MAX_TOPIC_NAME_IN_URI = 150
# An internal topic ignores the cluster's topic defaults. It is always read in full, so it is compacted. Its segments
# are small, because the active segment is never compacted.
INTERNAL_TOPIC_SETTINGS = {
    "cleanup.policy": "compact",
    "segment.bytes": str(16 << 20),
    "retention.ms": "-1",
    "retention.bytes": "-1",
    "retention.records": "-1",
    "message.timestamp.type": "CreateTime",
    "message.timestamp.before.max.ms": str(INT64_MAX),
    "unclean.leader.election.enable": "false",
}
# The settings of an internal topic that an operator may change. The others could delete offsets or reject commits.
INTERNAL_TOPIC_ALTERABLE_SETTINGS = (
    "flush.messages",
    "flush.ms",
    "follower.replication.throttled.replicas",
    "leader.replication.throttled.replicas",
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "min.insync.replicas",
    "segment.bytes",
    "segment.ms",
    "unclean.leader.election.enable",
)
# The largest records are a member's assignment, with about ten bytes per partition, and the state of a share partition.
INTERNAL_RECORD_BYTES_MAX = 8 * 1024 * 1024

# For each topic name, a function that returns the replica actors that must apply the change.
_Waits = Mapping[str, Callable[[], frozenset[ActorKey]]]


class Schemas(Protocol):
    """The Arrow operations that the controller needs. They are injected, so this package does not import pyarrow."""

    def first_columns(self, user_schema: bytes, is_restored: bool = False) -> bytes:
        """Checks a user's IPC schema, and returns it in the form that the metadata stores. Raises `SchemaMismatch`.

        A restored topic may have types that a new topic may not have.
        """
        ...

    def columns(self, schema: SchemaDefinition) -> dict[str, bool]:
        """Returns the current columns of a typed topic, and for each whether it can be hashed."""
        ...

    def evolve(self, schema: SchemaDefinition, changes: Sequence[FieldChange], max_record_bytes: int) -> dict[str, str]:
        """Checks changes, and returns the new name of each column that remains. Raises `IncompatibleSchema`."""
        ...

    def reassigns_names(self, schema: SchemaDefinition) -> bool:
        """Returns whether the last change of a schema has given a name another meaning."""
        ...

    def check_table_types(self, schema: SchemaDefinition) -> None:
        """Raises `IncompatibleSchema` if a field has a type that Iceberg lacks."""
        ...


@dataclass(frozen=True)
class ControllerContext:
    """The controller's inputs other than the metadata log.

    Attributes:
        settings: The settings with which this coordinator was started. See `controller.settings`.
        schemas: The Arrow operations.
        new_topic_id: Returns 16 random bytes.
        session_timeouts: Returns the session timeouts for the cluster's current settings.
        start_level: See `CoordinatorOptions`.
    """

    settings: SettingsRecord
    schemas: Schemas
    new_topic_id: Callable[[], bytes]
    session_timeouts: Callable[[BrokerConfig], SessionTimeouts] = SessionTimeouts.of
    start_level: int = FIRST_LEVEL


# --- Handlers ---


def create_topics(state: ClusterState, request: CreateTopicsRequest, context: ControllerContext) -> ControllerResult:
    """Creates topics. The response waits until their leaders are serving.

    It also waits for the unfenced leaders of a topic that already exists, because that topic may be only a moment old.
    """
    creator = TopicCreator(state, context)
    results = []
    for spec in request.topics:
        try:
            creator.add(spec)
            results.append(NamedError(spec.name))
        except RayQueueError as error:
            results.append(NamedError(spec.name, error.code, str(error)))
    if request.validate_only:
        return _validated(results)
    return await_leaders(creator.records, results, creator.waits, request.timeout_ms)


def create_internal_topic(
    state: ClusterState, request: CreateInternalTopic, context: ControllerContext
) -> ControllerResult:
    """Creates the topic of a coordinator unless it exists. The response waits until its leaders are serving.

    The first group, queue or transaction can come while a minority of the brokers is down. The topic then gets replicas
    on those brokers too, which join the ISR when they return.
    """
    if topic := state.topics.get(request.name):
        return _unchanged(state, topic, request.timeout_ms)
    config = state.config
    factor = config.offsets_topic_replication_factor or -1
    settings = {**INTERNAL_TOPIC_SETTINGS, "max.message.bytes": str(INTERNAL_RECORD_BYTES_MAX)}
    spec = TopicSpec(request.name, config.offsets_topic_num_partitions, factor, settings, b"", "")
    creator = TopicCreator(state, context, ReplicaPlacer(state, fill_up_to=topic_size(state, spec)[1]))
    try:
        creator.create(spec)
    except RayQueueError as error:
        return _failed(request.name, error)
    return await_leaders(creator.records, [NamedError(request.name)], creator.waits, request.timeout_ms)


class TopicCreator:
    """Builds the records for the topics of one request. Each topic sees the names and the load of the earlier ones."""

    def __init__(self, state: ClusterState, context: ControllerContext, placer: ReplicaPlacer | None = None) -> None:
        self.records: list[Record] = []
        self.waits: dict[str, Callable[[], frozenset[ActorKey]]] = {}
        self._state = state
        self._context = context
        self._placer = placer or ReplicaPlacer(state)
        self._names: set[str] = set()  # The names and the ids of the new topics.
        self._ids: set[bytes] = set()
        self._partition_count = state.partition_count
        self._schema_bytes = 0
        self._with_tables: list[str] = []  # The new topics with an Iceberg table.

    def add(self, spec: TopicSpec) -> None:
        """Creates a user's topic. A known topic id identifies a retry, which succeeds without a change."""
        _check_user_topic_name(spec.name)
        if spec.topic_id in self._state.deleted:
            return  # The first attempt created the topic, and it has been deleted since. Its id must not be reused.
        if topic := self._state.topics.get(spec.name):
            is_retry = topic.topic_id == spec.topic_id
            self.waits[spec.name] = partial(_leader_actors, self._state, topic.topic_id, include_fenced=is_retry)
            if is_retry:
                return
        self.create(spec)

    def restore(self, spec: TopicSpec, schema: SchemaDefinition, remote: RemoteLogRecord) -> None:
        """Creates a user's topic with all versions of its schema, and with a directory that already has its files."""
        _check_user_topic_name(spec.name)
        if schema.typed:
            self._context.schemas.first_columns(schema.first_columns, is_restored=True)
        self.create(spec, schema, remote)

    def create(
        self, spec: TopicSpec, schema: SchemaDefinition | None = None, remote: RemoteLogRecord | None = None
    ) -> None:
        """Validates and creates a topic, which may be internal. Only a restore passes the last two arguments."""
        if spec.name in self._state.topics or spec.name in self._names:
            raise TopicAlreadyExists(
                f"Topic {spec.name!r} already exists. Pass exist_ok=True (--exist-ok) to accept an existing topic."
            )
        is_used_id = spec.topic_id in self._state.topics_by_id or spec.topic_id in self._ids
        if len(spec.topic_id) not in (0, TOPIC_ID_BYTES) or is_used_id:
            raise InvalidTopic(
                f"The id of topic {spec.name!r} must be {TOPIC_ID_BYTES} bytes that no other topic uses."
            )
        config = self._state.config
        schemas = self._context.schemas
        count, factor = topic_size(self._state, spec)
        _check_new_partitions(count, self._partition_count, config.max_partitions)
        _check_request_size(self._partition_count - self._state.partition_count + count)
        if not spec.assignments:
            self._placer.check(factor)
        overrides = normalize_overrides(spec.configs, request_limit(spec.name, config))
        if overrides.get("queue.enable") == "true" and (count != 1 or spec.schema):
            raise ConfigError("A queue has one partition and no schema. Create it with rayqueue.Queue instead.")
        configs = {**config.topic_defaults, **overrides}
        intended_factor = max(factor, _intended_factor(self._state, spec))
        check_min_insync(configs.get(MIN_INSYNC_REPLICAS), intended_factor, f"topic {spec.name!r}")
        if self._schema_bytes + len(spec.schema) > MAX_SCHEMA_BYTES:
            raise SchemaMismatch(
                f"The schema of topic {spec.name!r} has {len(spec.schema)} bytes, but the schemas of one request can "
                f"have {MAX_SCHEMA_BYTES} in total. Use fewer fields, shorter names or less field metadata."
            )
        self._schema_bytes += len(spec.schema)
        schema = schema or SchemaDefinition(spec.schema and schemas.first_columns(spec.schema), spec.key_column)
        _check_keys(schemas, schema, configs)
        check_effective_settings(overrides, config.topic_defaults)

        topic_id = spec.topic_id or self._context.new_topic_id()
        self._placer.begin_topic(overrides, count)
        partitions = _new_partitions(
            self._state, self._placer, topic_id, range(count), factor, spec.assignments or None
        )
        is_restored = remote is not None
        if remote is None and overrides.get(REMOTE_STORAGE_ENABLE) == "true":
            remote = _new_remote_log(self._state, spec.name, topic_id, self._context)
        # A problem with the table must not prevent a restore. The table's committer reports it instead.
        if remote is not None and overrides.get(ICEBERG_ENABLE) == "true" and not is_restored:
            _check_new_table(self._state, spec.name, schema, remote.store_uri, schemas, self._with_tables)
            self._with_tables.append(spec.name)
        self.records.append(TopicRecord(spec.name, topic_id, schema))
        self.records += [remote] if remote else []
        self.records += [ConfigRecord(topic_id, name, value) for name, value in sorted(overrides.items())]
        self.records += partitions
        if intended_factor > factor:
            self.records.append(IntendedFactorRecord(topic_id, intended_factor))
            if int(configs.get(MIN_INSYNC_REPLICAS, 1)) > factor:
                self.records.append(ConfigRecord(topic_id, MIN_INSYNC_REPLICAS, str(factor)))
                self.records.append(LoweredMinIsrRecord(topic_id, overrides.get(MIN_INSYNC_REPLICAS)))
        self.waits[spec.name] = partial(_leader_actors, self._state, topic_id)
        self._ids.add(topic_id)
        self._names.add(spec.name)
        self._partition_count += count


def _check_user_topic_name(name: str) -> None:
    check_topic_name(name)
    if name in INTERNAL_TOPICS:
        raise InvalidTopic(f"The topic name {name!r} is reserved. Choose a different name.")


def directory_prefix(state: ClusterState, name: str) -> str:
    """Returns the start of the names that this cluster gives to a topic's directories in the store."""
    return f"{name[:MAX_TOPIC_NAME_IN_URI]}-{zlib.crc32(state.cluster_id.encode()):08x}"


def _new_remote_log(state: ClusterState, name: str, topic_id: bytes, context: ControllerContext) -> RemoteLogRecord:
    """Chooses a directory. Its id is not the topic's, because the tiering of a topic can end and start again."""
    root = state.config.remote_storage_uri
    if root is None:
        raise ConfigError(
            f"Topic {name!r} cannot be tiered, because the cluster has no object store. Run `rayqueue config set "
            "remote.storage.uri=URI` with a directory or a bucket."
        )
    uri = f"{root}/{directory_prefix(state, name)}{context.new_topic_id()[4:].hex()}"
    return RemoteLogRecord(topic_id, uri, FIRST_GENERATION)


def _check_new_table(
    state: ClusterState,
    name: str,
    schema: SchemaDefinition,
    store_uri: str | None,
    schemas: Schemas,
    new_topics: Sequence[str] = (),
) -> None:
    """Raises `ConfigError` unless a topic can get an Iceberg table. `new_topics` get one in the same request."""
    if catalog_location(state.config, store_uri) is None:
        raise ConfigError(missing_catalog_message(name))
    tiered = (state.topics_by_id[topic_id] for topic_id in state.remote_logs)
    for other in [*new_topics, *(topic.name for topic in tiered if topic.overrides.get(ICEBERG_ENABLE) == "true")]:
        if table_name(other) == table_name(name):
            raise ConfigError(
                f"The topics {other!r} and {name!r} cannot both have an Iceberg table, because both tables would have "
                f"the name {table_name(name)}. Use another name for one of the topics."
            )
    try:
        schemas.check_table_types(schema)
    except IncompatibleSchema as error:
        raise ConfigError(f"Topic {name!r} cannot have an Iceberg table. {error}") from error


def topic_size(state: ClusterState, spec: TopicSpec) -> tuple[int, int]:
    """Returns the number of partitions and the replication factor of a new topic, with the defaults applied."""
    if spec.assignments:
        return len(spec.assignments), len(spec.assignments[0].replicas)
    config = state.config
    count = config.num_partitions if spec.partitions == -1 else spec.partitions
    intended_factor = _intended_factor(state, spec)
    if spec.replication_factor != -1 and not intended_factor:
        return count, spec.replication_factor
    # Fenced brokers count too. Otherwise a topic created during an outage would keep fewer replicas permanently.
    in_service = len(state.brokers_in_service())
    draining = sum(drain.reason is DrainReason.NODE_DRAIN for drain in state.drains.values())
    brokers = max(in_service, min(in_service + draining, state.size))
    if intended_factor:
        return count, max(1, min(intended_factor, brokers))
    return count, config.default_replication_factor or max(1, min(DEFAULT_REPLICAS_MAX, brokers))


def _intended_factor(state: ClusterState, spec: TopicSpec) -> int:
    """Returns the factor that the settings give a new topic after a restore on too few brokers, or else 0."""
    if NEW_TOPICS not in state.intended_factors or spec.assignments:
        return 0
    if spec.replication_factor == -1:
        return state.config.default_replication_factor or state.intended_factors[NEW_TOPICS]
    return spec.replication_factor if spec.name in INTERNAL_TOPICS else 0


def _new_partitions(
    state: ClusterState,
    placer: ReplicaPlacer,
    topic_id: bytes,
    numbers: range,
    factor: int,
    chosen: list[ReplicaAssignment] | None,
) -> list[Record]:
    if chosen is None:
        assignments = [placer.place(factor) for _ in numbers]
    elif len(chosen) == len(numbers):
        assignments = [placer.assign(one.replicas, one.slot, factor) for one in chosen]
    else:
        raise InvalidReplicaAssignment(f"There are {len(chosen)} assignments for {len(numbers)} new partitions.")
    records: list[Record] = []
    for number, (replicas, slot) in zip(numbers, assignments, strict=True):
        # A fenced actor starts outside the ISR. It will not be fenced again, so nothing would remove it.
        isr = [broker_id for broker_id in replicas if placer.is_unfenced(broker_id, slot)] or list(replicas)
        record = PartitionRecord(topic_id, number, replicas, slot, isr, [], isr[0], state.restore.epoch, 0)
        # A rollback may have lost an earlier partition with this number, whose epochs and offsets a client still has.
        records.append(replace(record, loss_epoch=state.restore.rollback_epoch) if numbers.start else record)
    return records


def create_partitions(state: ClusterState, request: CreatePartitionsRequest) -> ControllerResult:
    """Increases the number of partitions of a topic. The current number is accepted, so that a retry succeeds."""
    try:
        topic = state.topic(request.name)
        if topic.name in INTERNAL_TOPICS:
            raise InvalidTopic(f"Cannot add partitions to the internal topic {topic.name!r}. Its groups would move.")
        if state.is_queue(topic.name):
            raise InvalidPartitions(f"Cannot add partitions to the queue {topic.name!r}, which must keep its order.")
        if state.is_read_only(topic.topic_id):
            raise read_only_error(topic.name, "add partitions to")
        current = len(topic.partitions)
        if request.partitions == current:
            return _unchanged(state, topic, request.timeout_ms)
        if request.partitions < current:
            raise InvalidPartitions(
                f"Topic {topic.name!r} has {current} partitions. The new total must be greater than that, not "
                f"{request.partitions}."
            )
        records = added_partitions(state, topic, request.partitions, request.assignments)
        if state.topic_config(topic).compacted and not request.force:
            raise InvalidPartitions(
                f"Cannot add partitions to the compacted topic {topic.name!r}, which has records or is offline. "
                "Keys would move to other partitions, where no new value or tombstone replaces their old value, and "
                "reading the topic as a table would then fail. Copy the records to a new topic with more partitions "
                "instead. To add them anyway, pass force=True or "
                f"run {advised('topic add-partitions', topic.name, request.partitions, force=True)}."
            )
    except RayQueueError as error:
        return _failed(request.name, error)
    if request.validate_only:
        return _validated([NamedError(topic.name)])
    waits = {topic.name: partial(_leader_actors, state, topic.topic_id, first=current)}
    return await_leaders(records, [NamedError(topic.name)], waits, request.timeout_ms)


def added_partitions(
    state: ClusterState, topic: Topic, total: int, assignments: list[ReplicaAssignment] | None = None
) -> list[Record]:
    """Returns the records that increase the number of a topic's partitions to `total`."""
    numbers = range(len(topic.partitions), total)
    _check_new_partitions(len(numbers), state.partition_count, state.config.max_partitions)
    _check_request_size(len(numbers))
    placer = ReplicaPlacer(state)
    placer.begin_topic(topic.overrides, total, topic.partitions)
    return _new_partitions(state, placer, topic.topic_id, numbers, topic.replication_factor, assignments)


def delete_topics(state: ClusterState, request: DeleteTopicsRequest) -> ControllerResult:
    """Deletes topics. The response waits until the connected replica actors have removed their replicas.

    A queue loses its group settings and its dead-letter queue too, unless another queue writes its dead letters there.
    """
    records: list[Record] = []
    results = []
    waits: dict[str, Callable[[], frozenset[ActorKey]]] = {}
    named = set(request.names)
    implied = set(filter(None, map(state.dead_letter_queue, named))) - named
    dependent_queues = _queues_by_dead_letter_topic(state, named | implied)
    for name in request.names:
        try:
            topic = state.topic(name)
            if request.topic_ids.get(name, topic.topic_id) != topic.topic_id:
                raise UnknownTopicOrPartition(f"Topic {name!r} has been deleted and created again.")
            if name in INTERNAL_TOPICS:
                raise InvalidTopic(f"Cannot delete the internal topic {name!r}, which stores the progress of groups.")
            if name in waits:
                raise UnknownTopicOrPartition(f"Topic {name!r} is listed twice.")
            if (queue := dependent_queues.get(name)) is not None:
                raise InvalidTopic(
                    f"Cannot delete {name!r}, because it receives the dead letters of the queue {queue!r}. Remove its "
                    f"items with get(), or delete both with {advised('queue delete', queue)}."
                )
        except RayQueueError as error:
            results.append(NamedError(name, error.code, str(error)))
            continue
        actors = hosting_actors(state, topic)
        records += _removal_records(state, topic)
        if (letters := state.dead_letter_queue(name)) in implied and letters not in dependent_queues:
            actors |= hosting_actors(state, state.topics[letters])
            records += _removal_records(state, state.topics[letters])
        waits[name] = actors.copy
        results.append(NamedError(name))
    progress = "The topic was deleted from the metadata, but its replicas have not all been removed yet."
    return _await_actors(records, results, waits, request.timeout_ms, progress, await_disconnected=False)


def _removal_records(state: ClusterState, topic: Topic) -> list[Record]:
    records: list[Record] = [RemoveTopicRecord(topic.topic_id)]
    if (remote := state.remote_logs.get(topic.topic_id)) is not None and not remote.is_read_only:
        records.append(RemoteDeletionRecord(remote.uri, remote.generation))
    if state.is_queue(topic.name):
        records.append(GroupConfigRecord(topic.name, {}))
    return records


def _queues_by_dead_letter_topic(state: ClusterState, deleted: set[str]) -> dict[str, str]:
    """Returns the queues that remain after a deletion. A queue cannot finish a failed item without its dead letters."""
    return {
        target: group_id
        for group_id, overrides in state.group_overrides.items()
        if (target := overrides.get(DEAD_LETTER_SETTING)) in deleted
        and group_id not in deleted
        and state.is_queue(group_id)
    }


def alter_config(state: ClusterState, request: AlterConfigRequest, context: ControllerContext) -> ControllerResult:
    """Sets and removes overrides of a topic atomically. The response waits for the connected replica actors."""
    try:
        records = config_records(state, request, context)
    except RayQueueError as error:
        return _failed(request.name, error)
    if request.validate_only:
        return _validated([NamedError(request.name)])
    waits = {request.name: hosting_actors(state, state.topics[request.name]).copy}
    progress = "The settings were changed, but they are not in effect on every replica yet."
    return _await_actors(records, [NamedError(request.name)], waits, request.timeout_ms, progress, False)


def config_records(state: ClusterState, request: AlterConfigRequest, context: ControllerContext) -> list[Record]:
    """Validates a change of a topic's settings, and returns its records."""
    topic = state.topic(request.name)
    changes = {TopicConfig.lookup(key).name: value for key, value in request.configs.items()}
    if len(changes) < len(request.configs):
        raise ConfigError("A setting is given twice, with different spellings. Remove one of them.")
    protected = sorted(changes.keys() - INTERNAL_TOPIC_ALTERABLE_SETTINGS)
    if topic.name in INTERNAL_TOPICS and protected:
        raise InvalidTopic(
            f"Cannot change {', '.join(protected)} of the internal topic {topic.name!r}. The settings that can be "
            f"changed are {', '.join(INTERNAL_TOPIC_ALTERABLE_SETTINGS)}."
        )
    merged = {name: value for name, value in {**topic.overrides, **changes}.items() if value is not None}
    overrides = normalize_overrides(merged, request_limit(topic.name, state.config))
    if (overrides.get("queue.enable") == "true") != state.is_queue(topic.name):
        raise ConfigError(f"Cannot change queue.enable of topic {topic.name!r}. Create another topic or queue instead.")
    # A change to `pickle` would let every writer of the queue run code in its readers.
    stored_format = state.queue_format(topic.name)
    if stored_format and QUEUE_FORMAT in changes and overrides.get(QUEUE_FORMAT) != stored_format:
        raise ConfigError(
            f"The queue {topic.name!r} has the format {stored_format}, which cannot be changed. Create another queue, "
            "or pass format= to its clients."
        )
    configs = {**state.topic_defaults, **overrides}
    if MIN_INSYNC_REPLICAS in changes:
        check_min_insync(configs.get(MIN_INSYNC_REPLICAS), topic.smallest_factor, f"topic {topic.name!r}")
    _check_keys(context.schemas, topic.schema, configs)
    check_effective_settings(overrides, state.topic_defaults)
    changed = [name for name in sorted(changes) if overrides.get(name) != topic.overrides.get(name)]
    records: list[Record] = [ConfigRecord(topic.topic_id, name, overrides.get(name)) for name in changed]
    if MIN_INSYNC_REPLICAS in changed:
        effective = effective_configs(overrides, state.topic_defaults, topic.smallest_factor)
        records += clear_elrs(topic.partitions, int(effective[MIN_INSYNC_REPLICAS]))
    records += _tiering_records(state, topic, configs, context)
    if ICEBERG_ENABLE in changed and overrides.get(ICEBERG_ENABLE) == "true":
        _check_new_table(state, topic.name, topic.schema, state.store_uri(topic.name), context.schemas)
    return records


def _tiering_records(
    state: ClusterState, topic: Topic, configs: Mapping[str, str], context: ControllerContext
) -> list[Record]:
    """Returns the records that start or end the tiering of a topic whose settings become `configs` (KIP-950)."""
    remote = state.remote_logs.get(topic.topic_id)
    if remote is not None and remote.is_read_only:
        if configs.get(REMOTE_STORAGE_ENABLE) != "true":
            raise read_only_error(topic.name, "end the tiering of")
        if configs.get(ICEBERG_ENABLE) == "true":
            raise read_only_error(topic.name, "create an Iceberg table for")
    if configs.get(REMOTE_STORAGE_ENABLE) == "true":
        return [] if remote else [_new_remote_log(state, topic.name, topic.topic_id, context)]
    if remote is None:
        return []
    if configs.get("remote.log.delete.on.disable") != "true":
        raise ConfigError(
            f"Choose what happens to the records of topic {topic.name!r} in the object store. To keep them and stop "
            "the uploads, set remote.log.copy.disable=true instead. To delete them, also set "
            "remote.log.delete.on.disable=true."
        )
    return [RemoteLogRecord(topic.topic_id, "", 0), RemoteDeletionRecord(remote.uri, remote.generation)]


def alter_schema(state: ClusterState, request: AlterSchemaRequest, context: ControllerContext) -> ControllerResult:
    """Adds a version to a topic's schema. The response waits for the replica actors that are not fenced.

    A fenced leader without followers still acknowledges writes, with the names that it knows. A change that gives a
    name another meaning therefore succeeds only when every leader has applied it.

    `partition.by` follows its column through a rename, in the same entry of the metadata log.
    """
    try:
        topic = state.topic(request.name)
        if topic.topic_id != request.topic_id:
            raise UnknownTopicOrPartition(f"Topic {topic.name!r} has been deleted and created again.")
        records: list[Record] = []
        if _was_applied(topic.schema, request):
            changed = topic.schema.at_version(request.base_version + 1)
        else:
            changed, records = _change_schema(state, topic, request, context)
        needs_leaders = context.schemas.reassigns_names(changed)
        if needs_leaders and records:
            _check_leaders_are_unfenced(state, topic)
    except RayQueueError as error:
        return _failed(request.name, error)
    if request.validate_only:
        return _validated([NamedError(topic.name)])
    hosting = hosting_actors(state, topic)
    # A replica that becomes a leader later applies the change before its election.
    leaders = _leader_actors(state, topic.topic_id) if needs_leaders else frozenset()
    waits = {topic.name: lambda: leaders | unfenced_actors(state, hosting)}
    progress = "The schema was changed, but the change is not in effect on every replica yet."
    if needs_leaders:
        progress += " Until it is, new records can get the previous meaning of a name. Do not repeat the change."
    # A leader that has not reached a new coordinator yet has no session, but it still accepts writes.
    results = [NamedError(topic.name)]
    return _await_actors(records, results, waits, request.timeout_ms, progress, True, expires_when_fenced=True)


def _check_leaders_are_unfenced(state: ClusterState, topic: Topic) -> None:
    for partition in topic.partitions:
        leader = state.leader_actor(partition)
        if leader is None or (leader.broker_id, leader.slot) in state.fenced_actors:
            raise BrokerNotAvailable(
                f"The schema of topic {topic.name!r} was not changed. The change gives a name another meaning, so "
                f"every leader must apply it, but partition {partition.partition} has no available leader. Run "
                "`rayqueue status`, and repeat the change when the partition is available."
            )


def _was_applied(schema: SchemaDefinition, request: AlterSchemaRequest) -> bool:
    if not 1 <= request.base_version < schema.version:
        return False
    update = schema.updates[request.base_version - 1]
    return (update.changes, update.timestamp_ms) == (request.changes, request.timestamp_ms)


def _change_schema(
    state: ClusterState, topic: Topic, request: AlterSchemaRequest, context: ControllerContext
) -> tuple[SchemaDefinition, list[Record]]:
    """Validates a change, and returns the new schema and the records that store it."""
    schema = topic.schema
    if state.is_read_only(topic.topic_id):
        raise read_only_error(topic.name, "change the schema of")
    if not schema.typed:
        raise IncompatibleSchema(f"Topic {topic.name!r} is untyped. Create a topic with a schema instead.")
    if request.base_version != schema.version:
        raise UnknownSchemaVersion(
            f"The change is for version {request.base_version} of the schema, but topic {topic.name!r} has version "
            f"{schema.version}."
        )
    if not request.changes:
        raise IncompatibleSchema("The request has no changes.")
    _check_history_size(topic, request.changes)
    new_names = context.schemas.evolve(schema, request.changes, state.topic_config(topic).max_message_bytes)
    partition_by = state.configs(topic)["partition.by"]
    if schema.key_column and schema.key_column not in new_names:
        raise IncompatibleSchema(
            f"Cannot drop field {schema.key_column!r}, because it is the key column of topic {topic.name!r}."
        )
    if partition_by and partition_by not in new_names:
        raise IncompatibleSchema(
            f"Cannot drop field {partition_by!r}, because it chooses the partition of the records in topic "
            f"{topic.name!r}. Change the setting partition.by first."
        )
    key_column = schema.key_column and new_names[schema.key_column]
    update = SchemaUpdate(request.changes, key_column, request.timestamp_ms)
    changed = schema.with_update(update)
    if topic.overrides.get(ICEBERG_ENABLE) == "true":
        context.schemas.check_table_types(changed)
    records: list[Record] = [SchemaRecord(topic.topic_id, update)]
    if partition_by and new_names[partition_by] != partition_by:
        records.append(ConfigRecord(topic.topic_id, "partition.by", new_names[partition_by]))
    return changed, records


def _check_history_size(topic: Topic, changes: Sequence[FieldChange]) -> None:
    advice = "Create a new topic with the schema that you need."
    if topic.schema.version >= MAX_SCHEMA_VERSIONS:
        raise IncompatibleSchema(f"Topic {topic.name!r} has reached {MAX_SCHEMA_VERSIONS} schema versions. {advice}")
    count = len(changes) + sum(len(update.changes) for update in topic.schema.updates)
    if count > MAX_CHANGES:
        raise IncompatibleSchema(
            f"The schema of topic {topic.name!r} would have {count} changes, but the limit is {MAX_CHANGES}. {advice}"
        )
    size = len(msgspec.msgpack.encode((topic.schema.updates, changes)))
    if size > MAX_HISTORY_BYTES:
        raise IncompatibleSchema(
            f"The schema changes of topic {topic.name!r} would have {size} bytes, but the limit is "
            f"{MAX_HISTORY_BYTES}. {advice}"
        )


# --- Responses ---


def _failed(name: str, error: RayQueueError) -> ControllerResult:
    return ControllerResult([], TopicsResponse(-1, [NamedError(name, error.code, str(error))]))


def _validated(results: list[NamedError]) -> ControllerResult:
    return ControllerResult([], TopicsResponse(-1, results))


def _unchanged(state: ClusterState, topic: Topic, timeout_ms: int) -> ControllerResult:
    return await_leaders([], [NamedError(topic.name)], {topic.name: leader_waits(state, topic)}, timeout_ms)


def leader_waits(state: ClusterState, topic: Topic) -> Callable[[], frozenset[ActorKey]]:
    """Returns the function with which a result waits for the unfenced leaders of an existing topic."""
    return partial(_leader_actors, state, topic.topic_id, include_fenced=False)


def await_leaders(records: list[Record], results: list[NamedError], waits: _Waits, timeout_ms: int) -> ControllerResult:
    """Builds a result that waits until the leaders serve their partitions."""
    progress = "The partitions were created, but they are not all being served yet."
    return _await_actors(records, results, waits, timeout_ms, progress, await_disconnected=True)


def _await_actors(
    records: list[Record],
    results: list[NamedError],
    waits: _Waits,
    timeout_ms: int,
    progress: str,
    await_disconnected: bool,
    expires_when_fenced: bool = False,
) -> ControllerResult:
    """Builds a result that waits for replica actors. After the timeout, each delayed topic gets `RequestTimeout`."""

    def awaited_actors() -> frozenset[ActorKey]:
        return frozenset(key for actors_of_topic in waits.values() for key in actors_of_topic())

    def with_timeout(result: NamedError, missing: frozenset[ActorKey]) -> NamedError:
        delayed = [] if result.error or result.name not in waits else sorted(waits[result.name]() & missing)
        if not delayed:
            return result
        actors = ", ".join(f"broker {broker_id} slot {slot}" for broker_id, slot in delayed)
        message = f"{progress} Timed out waiting for {actors}. Run `rayqueue status` to see which processes are down."
        return NamedError(result.name, RequestTimeout.code, message)

    def on_timeout(response: TopicsResponse, missing: frozenset[ActorKey]) -> TopicsResponse:
        return TopicsResponse(response.index, [with_timeout(result, missing) for result in response.results])

    response = TopicsResponse(-1, results)
    return ControllerResult(
        records, response, awaited_actors, await_disconnected, timeout_ms, on_timeout, expires_when_fenced
    )


def unfenced_actors(state: ClusterState, actors: frozenset[ActorKey]) -> frozenset[ActorKey]:
    """Returns those of some replica actors that are registered and not fenced."""
    return actors.intersection(state.replica_actors) - state.fenced_actors


def hosting_actors(state: ClusterState, topic: Topic) -> frozenset[ActorKey]:
    """Returns the replica actors that host a replica of the topic."""
    return frozenset(
        (broker_id, slot)
        for partition in topic.partitions
        for broker_id in partition.replicas
        if (slot := state.slot_of(partition, broker_id)) is not None
    )


def _leader_actors(
    state: ClusterState, topic_id: bytes, first: int = 0, include_fenced: bool = True
) -> frozenset[ActorKey]:
    """Returns the actors, registered or not, that lead the partitions from `first` on. A deleted topic has none."""
    topic = state.topics_by_id.get(topic_id)
    actors = frozenset(
        (partition.leader, slot)
        for partition in (topic.partitions[first:] if topic else [])
        if (slot := state.slot_of(partition, partition.leader)) is not None
    )
    return actors if include_fenced else actors - state.fenced_actors


# --- Validation ---


def request_limit(topic: str, config: BrokerConfig) -> int:
    """Returns the size limit of a write to a topic, in bytes. The limit for clients does not bind internal topics."""
    return INTERNAL_RECORD_BYTES_MAX if topic in INTERNAL_TOPICS else config.socket_request_max_bytes


def normalize_overrides(given: Mapping[str, str], max_request_bytes: int) -> dict[str, str]:
    """Validates topic settings, and returns them with dotted names and canonical values.

    Raises:
        ConfigError: A setting is unknown, invalid or given twice, or it contradicts another one.
    """
    TopicConfig.parse(given)
    overrides = TopicConfig.to_texts(given)
    if int(overrides.get("max.message.bytes", 0)) > max_request_bytes:
        raise ConfigError(
            f"max.message.bytes={overrides['max.message.bytes']} exceeds the brokers' "
            f"socket.request.max.bytes={max_request_bytes}. Lower max.message.bytes, or raise "
            "socket.request.max.bytes."
        )
    return overrides


def _check_request_size(new_partitions: int) -> None:
    if new_partitions > MAX_CHANGED_PARTITIONS:
        raise InvalidPartitions(
            f"The request would create {new_partitions} partitions, but one request can create "
            f"{MAX_CHANGED_PARTITIONS}. Create fewer partitions, and add the others with further requests."
        )


def _check_new_partitions(count: int, cluster_count: int, limit: int) -> None:
    if count < 1:
        raise InvalidPartitions(f"A topic must have at least 1 partition, not {count}.")
    if cluster_count + count > limit:
        raise InvalidPartitions(
            f"Cannot add {count} partitions. The cluster has {cluster_count}, and max.partitions is {limit}."
        )


def _check_keys(schemas: Schemas, schema: SchemaDefinition, configs: Mapping[str, str]) -> None:
    """Checks that the columns which route records can be hashed."""
    for setting, column, error in (
        ("key_column", schema.key_column, SchemaMismatch),
        ("partition.by", configs.get("partition.by", ""), ConfigError),
    ):
        if not column:
            continue
        if not schema.typed:
            raise error(f"{setting} {column!r} requires a typed topic. Provide a schema, or omit {setting}.")
        columns = schemas.columns(schema)
        if column not in columns:
            raise error(f"{setting} {column!r} is not a column of the topic. The columns are {', '.join(columns)}.")
        if not columns[column]:
            raise error(f"{setting} {column!r} cannot be hashed. Use a column of strings, bytes or integers.")


def check_effective_settings(overrides: Mapping[str, str], defaults: Mapping[str, str]) -> None:
    """Raises `ConfigError` if a topic's overrides contradict the cluster's defaults."""
    TopicConfig.parse(effective_configs(overrides, defaults, replicas=1))
