"""The operations of the admin client, which `rayqueue.AdminClient` and `rayqueue.aio.AdminClient` both run.

This module does no I/O. The public operations are documented on `rayqueue.AdminClient`.

Every operation ends in bounded time. A lookup is limited by `request.timeout.ms`, and a change of the metadata by
`CHANGE_TIMEOUT_MS`. An operation can be cancelled at any `await`, because the client keeps no state for it. A change
that has already been sent may still take effect.
"""

from __future__ import annotations

import contextlib
import dataclasses
import difflib
import logging
import os
import secrets
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple, TypeVar

import pyarrow as pa

from rayqueue._internal.clock import wall_ms
from rayqueue.client.admin import descriptions, queues, settings, stages, subjects, transactions
from rayqueue.client.admin.descriptions import (
    INTERNAL_PREFIX,
    ClusterDescription,
    GroupDescription,
    GroupOffset,
    GroupSummary,
    NewTopic,
    OffsetReset,
    PartitionReassignment,
    TopicDescription,
)
from rayqueue.client.admin.group_findings import add_groups, affects_status
from rayqueue.client.admin.queues import DeadLetterBacklog, QueueDescription
from rayqueue.client.admin.restores import StoredTopic, TopicRestore, describe_restore, describe_stored_topic
from rayqueue.client.admin.schema_changes import (
    SchemaEdit,
    SchemaVersion,
    declared_columns,
    describe_versions,
    key_columns_of_matching_versions,
    plan_changes,
)
from rayqueue.client.admin.settings import AffectedTopic, ConfigEntry, RetentionChange
from rayqueue.client.admin.stages import STOP_TIMEOUT_S
from rayqueue.client.admin.transactions import TransactionDescription
from rayqueue.client.arguments import (
    PartitionLike,
    PartitionMap,
    as_int64,
    check_text,
    duration_ms,
    partition_key,
    positive_int,
    timestamp_ms,
    topic_names,
    topic_partition,
    topic_partitions,
    worker_limits,
)
from rayqueue.client.network.metadata import ClusterMetadata, PartitionQuery, SendQueries, unknown_partition
from rayqueue.client.network.scheduler import Operation
from rayqueue.config import clients
from rayqueue.config.broker import BrokerConfig
from rayqueue.config.clients import AdminConfig, canonical_position
from rayqueue.config.environment import with_environment
from rayqueue.config.group import SOURCES_SETTING, GroupConfig
from rayqueue.config.names import (
    GROUPS_TOPIC,
    INTERNAL_TOPICS,
    TRANSACTION_STATE_TOPIC,
    check_topic_name,
    is_topic_name,
)
from rayqueue.config.settings import INT32_MAX, merge
from rayqueue.config.topic import TopicConfig
from rayqueue.errors import (
    AuthorizationError,
    BrokerNotAvailable,
    ConcurrentTransactions,
    ConfigError,
    GroupAuthorizationFailed,
    GroupNotEmpty,
    GroupNotFound,
    InvalidGroup,
    InvalidPartitions,
    InvalidReplicaAssignment,
    InvalidReplicationFactor,
    InvalidTopic,
    InvalidTransactionState,
    NotGroupCoordinator,
    NotLeaderOrFollower,
    OffsetOutOfRange,
    RayQueueError,
    RequestTimeout,
    SchemaMismatch,
    StageNotFound,
    TopicAlreadyExists,
    TransactionalIdNotFound,
    UnknownSchemaVersion,
    UnknownTopicOrPartition,
    UnsupportedVersion,
    from_code,
)
from rayqueue.format.schema.column_types import ColumnType
from rayqueue.format.schema.log_schema import LogSchema, evolve, field_tree
from rayqueue.format.schema.schema_changes import MAX_SCHEMA_BYTES, SchemaUpdate
from rayqueue.format.schema.schemas import (
    deserialize_schema,
    serialize_schema,
)
from rayqueue.health.model import HealthModel
from rayqueue.health.stages import INACTIVE_STATES, StageDescription, find_stage
from rayqueue.health.status import ClusterStatus
from rayqueue.net.addresses import format_urls
from rayqueue.protocol import registry, security
from rayqueue.protocol import transactions as transaction_rpc
from rayqueue.protocol.api import MAX_CHANGED_PARTITIONS, MAX_SHORT_LIST, Api, Empty
from rayqueue.protocol.controller import (
    ALTER_CLUSTER_CONFIG,
    ALTER_CONFIG,
    ALTER_GROUP_CONFIG,
    ALTER_SCHEMA,
    CREATE_PARTITIONS,
    CREATE_TOPICS,
    DELETE_TOPICS,
    DESCRIBE_CLUSTER_CONFIG,
    DESCRIBE_GROUP_CONFIG,
    ELECT_LEADERS,
    METADATA,
    OPEN_QUEUE,
    REASSIGN_PARTITIONS,
    AlterClusterConfigRequest,
    AlterConfigRequest,
    AlterGroupConfigRequest,
    AlterSchemaRequest,
    BrokerInfo,
    ChangeResponse,
    ClusterConfigResponse,
    CreatePartitionsRequest,
    CreateTopicsRequest,
    DeleteTopicsRequest,
    DescribeClusterConfigRequest,
    DescribeGroupConfigRequest,
    ElectLeadersRequest,
    Endpoint,
    MetadataRequest,
    MetadataResponse,
    NamedError,
    OpenQueueRequest,
    Reassignment,
    ReassignPartitionsRequest,
    TopicInfo,
    TopicSpec,
)
from rayqueue.protocol.groups import (
    DELETE_GROUP,
    DESCRIBE_GROUP,
    FIND_GROUP_COORDINATOR,
    LIST_GROUPS,
    OFFSET_COMMIT,
    SHARE_GROUP,
    CommittedOffset,
    DeleteGroupRequest,
    DescribeGroupRequest,
    DescribeGroupResponse,
    FindGroupCoordinatorRequest,
    GroupPartition,
    ListGroupsRequest,
    OffsetCommitRequest,
)
from rayqueue.protocol.health import DESCRIBE_HEALTH, REPORT_TIMEOUT_S
from rayqueue.protocol.replica import (
    DELETE_RECORDS,
    DESCRIBE_LOGS,
    EARLIEST_TIMESTAMP,
    FIND_TIMESTAMPS,
    LATEST_TIMESTAMP,
    DeleteRecordsQuery,
    DeleteRecordsRequest,
    FindTimestampsRequest,
    LogDescription,
    OffsetResult,
    SkippedResult,
    TimestampQuery,
)
from rayqueue.protocol.share import (
    ALTER_SHARE_OFFSETS,
    DESCRIBE_SHARE_OFFSETS,
    AlterShareOffsetsRequest,
    SharePartitionSummary,
    ShareStateRequest,
    StartOffset,
)
from rayqueue.protocol.stages import SUPERVISOR_TIMEOUT_MS, UPDATE_STAGE, StageEntry, UpdateStageRequest
from rayqueue.protocol.tiering import (
    LIST_REMOTE_FILES,
    LIST_STORED_TOPICS,
    REBUILD_MANIFESTS,
    RESTORE_TOPIC,
    ListRemoteFilesRequest,
    ListStoredTopicsRequest,
    RebuildManifestsRequest,
    RestoreTopicRequest,
    read_only_error,
)
from rayqueue.schema_registry.schemas import ResolvedSchema
from rayqueue.schema_registry.subjects import resolve
from rayqueue.security.acls import Acl, AclFilter, check_user_name
from rayqueue.security.quotas import QuotaEntity, QuotaType, check_limit
from rayqueue.security.scram import SALT_BYTES, ScramCredential, ScramMechanism
from rayqueue.types import OFFSET_END, TopicPartition

log = logging.getLogger("rayqueue.client")

T = TypeVar("T")
Item = TypeVar("Item")
ChangeT = TypeVar("ChangeT", bound=ChangeResponse)
PartitionKey = tuple[str, int]

# The time that the coordinator may wait for the affected replicas to apply a change.
CHANGE_TIMEOUT_MS = 30_000
# The additional time that the client waits for the coordinator's response.
CHANGE_MARGIN_S = 5.0
# The interval at which a call that waits for a stage repeats its request.
STAGE_POLL_INTERVAL_S = 0.2
RESTORE_TIMEOUT_S = 600.0  # A restore makes several requests to the object store for each partition.
# The time for which a listing waits until a remote file has been rewritten without its deleted records.
REWRITE_TIMEOUT_S = 10.0
REWRITE_POLL_S = 0.25
# The time that a broker has to replay a change before the client stops waiting for it.
PROPAGATION_TIMEOUT_S = 2.0
LEADER_WAIT_S = 10.0
# The time after which a description reports a leader as unavailable.
DESCRIBE_TIMEOUT_S = 3.0
# The number of queues, groups or transactions that are looked up at the same time.
CONCURRENT_LOOKUPS = 32

_KEEP_THROTTLE = -1
_NO_THROTTLE = 0


class _LogResult(NamedTuple):
    description: LogDescription | None
    error: int = 0
    message: str = ""


class AdminCore:
    """Implements the admin operations on one client's metadata cache and connections."""

    def __init__(self, metadata: ClusterMetadata) -> None:
        self._metadata = metadata
        self._network = metadata.network
        self._scheduler = metadata.scheduler
        self._bounded = metadata.with_default_timeout
        # The metadata index of this client's latest change. Lookups wait for it, so that the client reads its writes.
        self._change_index = -1

    # Topics

    async def create_topic(self, topic: NewTopic, exist_ok: bool) -> None:
        try:
            await self.create_topics([topic])
        except TopicAlreadyExists:
            if not exist_ok:
                raise
            if difference := _difference(await self._topic(topic.name), _topic_spec(topic)):
                raise TopicAlreadyExists(
                    f"Topic {topic.name!r} already exists with a different definition: {difference}."
                ) from None

    async def create_topics(self, topics: Sequence[NewTopic]) -> None:
        if not isinstance(topics, Iterable):
            raise ConfigError(f"create_topics takes a list of NewTopic objects, not {topics!r}.")
        specs = [_topic_spec(topic) for topic in topics]
        for name, count in Counter(spec.name for spec in specs).items():
            if count > 1:
                raise TopicAlreadyExists(f"Topic {name!r} is listed twice. Remove one of the entries.")
        results = []
        for batch in _split_specs(specs):
            results += (await self._change(CREATE_TOPICS, CreateTopicsRequest(batch, CHANGE_TIMEOUT_MS))).results
        _check_results(results, "create")

    async def delete_topic(self, name: str) -> None:
        names = await self.list_topics(internal=True)
        if name not in names:
            await self._check_visible(name)
            similar = difflib.get_close_matches(str(name), names, n=1)
            hint = f"Did you mean {similar[0]!r}?" if similar else "Run `rayqueue topic list` to see all topics."
            raise UnknownTopicOrPartition(f"Cannot delete topic {name!r} because it does not exist. {hint}")
        response = await self._change(DELETE_TOPICS, DeleteTopicsRequest([name], CHANGE_TIMEOUT_MS))
        # The topic is unknown if an earlier attempt deleted it and the response was lost.
        with contextlib.suppress(UnknownTopicOrPartition):
            _check_results(response.results, "delete")

    async def list_stored_topics(self, uri: str | os.PathLike[str] | None) -> list[StoredTopic]:
        request = ListStoredTopicsRequest(_store_uri(uri))
        response = await self._network.call(await self._first_broker(), LIST_STORED_TOPICS, request, RESTORE_TIMEOUT_S)
        return list(map(describe_stored_topic, response.topics))

    async def restore_topic(
        self,
        name: str,
        uri: str | os.PathLike[str] | None,
        replication_factor: int | None,
        schemas: bool,
        force: bool,
        read_only: bool,
    ) -> TopicRestore:
        if force and read_only:
            raise ConfigError("Pass either force or read_only. A read-only restore never takes the files.")
        request = RestoreTopicRequest(
            check_text(name, "The name of the topic"),
            _store_uri(uri),
            uuid.uuid4().bytes,
            -1 if replication_factor is None else positive_int(replication_factor, "replication_factor"),
            bool(schemas),
            bool(force),
            bool(read_only),
        )
        response = await self._network.call(await self._first_broker(), RESTORE_TOPIC, request, RESTORE_TIMEOUT_S)
        await self._await_brokers(response.index)
        for group, count in response.expired_offsets.items():
            log.warning(
                "Topic %s no longer has the next %d offsets of group %s, so their results may be lost.",
                name,
                count,
                group,
            )
        return describe_restore(name, response)

    async def _first_broker(self) -> Endpoint:
        """Returns the same broker in all clients. It runs one restore at a time."""
        alive = [broker for broker in (await self._refresh([])).brokers if broker.alive]
        if not alive:
            raise BrokerNotAvailable("No broker is available. Run `rayqueue status` to check the cluster.")
        return Endpoint(-1, alive[0].host, alive[0].port, "")

    async def rebuild_manifests(self, name: str) -> list[int]:
        topic = await self._topic(name)
        if not topic.remote_uri:
            raise ConfigError(f"Topic {name!r} has no manifests, because it is not tiered.")
        if topic.is_read_only:
            raise read_only_error(name, "rebuild the manifests of")
        unchecked = set(range(len(topic.partitions)))
        rebuilt = set[int]()
        deadline_s = self._scheduler.now() + LEADER_WAIT_S
        while True:
            leaders = {topic.partitions[number].leader for number in unchecked}
            for broker in (await self._refresh([])).brokers:
                if broker.alive and broker.broker_id in leaders:
                    endpoint = Endpoint(-1, broker.host, broker.port, "")
                    request = RebuildManifestsRequest(name)
                    response = await self._network.call(endpoint, REBUILD_MANIFESTS, request, RESTORE_TIMEOUT_S)
                    unchecked -= response.partitions.keys()
                    rebuilt.update(number for number, was_lost in response.partitions.items() if was_lost)
            if not unchecked:
                return sorted(rebuilt)
            if self._scheduler.now() >= deadline_s:
                raise NotLeaderOrFollower(
                    f"The partitions {sorted(unchecked)} of topic {name!r} were not checked, because they have no "
                    "leader. Repeat the call when `rayqueue status` shows them online."
                )
            await self._scheduler.sleep(self._network.backoff(1))
            topic = await self._topic(name)

    async def list_remote_files(self, name: str) -> list[str]:
        request = ListRemoteFilesRequest((await self._topic(name)).name)
        deadline_s = self._scheduler.now() + REWRITE_TIMEOUT_S
        while True:
            response = await self._bounded(self._metadata.call_broker(LIST_REMOTE_FILES, request, slow=True))
            if not response.cut_partitions:
                return response.uris
            if self._scheduler.now() >= deadline_s:
                log.warning(
                    "The first remote files of the partitions %s of topic %s still contain deleted records. Skip the "
                    "rows whose __offset is below the start offset of their partition.",
                    response.cut_partitions,
                    name,
                )
                return response.uris
            await self._scheduler.sleep(REWRITE_POLL_S)

    async def create_partitions(self, name: str, partitions: int) -> None:
        current = len((await self._topic(name)).partitions)
        total = as_int64(partitions)
        if total is None or total <= current:
            raise InvalidPartitions(
                f"Topic {name!r} has {current} partitions. The new total must be greater than that, not {partitions!r}."
            )
        response = await self._change(CREATE_PARTITIONS, CreatePartitionsRequest(name, total, CHANGE_TIMEOUT_MS))
        _check_results(response.results, "change")

    async def list_topics(self, internal: bool) -> list[str]:
        names = (topic.name for topic in (await self._refresh()).topics)
        return sorted(name for name in names if internal or not name.startswith(INTERNAL_PREFIX))

    async def describe_topics(self, names: Iterable[str] | None, internal: bool) -> list[TopicDescription]:
        if names is None:
            topics = sorted((await self._refresh()).topics, key=lambda topic: topic.name)
            topics = [topic for topic in topics if internal or not topic.name.startswith(INTERNAL_PREFIX)]
        else:
            names = topic_names(names)
            by_name = await self._topics(names)
            topics = [by_name[name] for name in names]
        logs = await self._describe_logs(topics)
        skipped = await self._count_skipped(descriptions.topic_ranges(logs), topics)
        return [descriptions.describe_topic(topic, logs, skipped) for topic in topics]

    # Schemas

    async def describe_schema_history(self, name: str) -> list[SchemaVersion]:
        return describe_versions((await self._topic(name)).schema)

    async def alter_topic_schema(self, name: str, edit: SchemaEdit, dry_run: bool) -> SchemaVersion:
        attempts = 0
        while True:
            topic = await self._topic(name)
            definition = topic.schema
            changes = plan_changes(topic, edit)
            if not changes:
                return dataclasses.replace(describe_versions(definition)[-1], changes=[])
            request = AlterSchemaRequest(
                name, topic.topic_id, definition.version, changes, wall_ms(), CHANGE_TIMEOUT_MS, dry_run
            )
            response = await (self._ask_coordinator if dry_run else self._change)(ALTER_SCHEMA, request)
            try:
                _check_results(response.results, "change")
            except UnknownSchemaVersion:  # Another client has changed the schema in the meantime.
                await self._scheduler.sleep(self._network.backoff(attempts))
                attempts += 1
                continue
            key_column = definition.key_column and evolve(definition, changes)[definition.key_column]
            update = SchemaUpdate(changes, key_column, request.timestamp_ms)
            return describe_versions(definition.with_update(update))[-1]

    # Settings

    async def describe_topic_config(self, name: str) -> dict[str, ConfigEntry]:
        return settings.describe_topic_config(await self._topic(name))

    async def alter_topic_config(self, name: str, config: Mapping[str, Any]) -> None:
        changes = _config_changes(config, await self._topic(name))
        response = await self._change(ALTER_CONFIG, AlterConfigRequest(name, changes, CHANGE_TIMEOUT_MS))
        _check_results(response.results, "change")

    async def describe_group_config(self, group: str) -> dict[str, ConfigEntry]:
        request = DescribeGroupConfigRequest(check_text(group, "The group id"))
        response = await self._ask_coordinator(DESCRIBE_GROUP_CONFIG, request)
        return settings.describe_group_config(response.overrides, response.defaults)

    async def alter_group_config(self, group: str, config: Mapping[str, Any]) -> None:
        if not isinstance(config, Mapping) or not config:
            raise ConfigError("config must be a dict of group settings. A value of None restores the default.")
        request = AlterGroupConfigRequest(check_text(group, "The group id"), GroupConfig.to_changes(config))
        with queues.requiring_known_settings():
            await self._change(ALTER_GROUP_CONFIG, request)

    async def describe_cluster_config(self) -> dict[str, ConfigEntry]:
        return settings.describe_cluster_config(await self._stored_settings())

    async def alter_cluster_config(self, config: Mapping[str, Any]) -> None:
        await self._change(ALTER_CLUSTER_CONFIG, AlterClusterConfigRequest(_cluster_changes(config), CHANGE_TIMEOUT_MS))

    async def preview_config_change(self, config: Mapping[str, Any], topic: str | None) -> list[AffectedTopic]:
        if topic is None:
            stored = (await self._stored_settings()).values
            changes = _cluster_changes(config)
            await self._ask_coordinator(ALTER_CLUSTER_CONFIG, AlterClusterConfigRequest(changes, validate_only=True))
            candidates = [RetentionChange.of_cluster(one, changes, stored) for one in (await self._refresh()).topics]
        else:
            info = await self._topic(topic)
            changes = _config_changes(config, info)
            validated = await self._ask_coordinator(
                ALTER_CONFIG, AlterConfigRequest(topic, changes, validate_only=True)
            )
            _check_results(validated.results, "change")
            # Only a reset needs the cluster's defaults, which the owner of a topic may not be allowed to read.
            stored = (await self._stored_settings()).values if None in changes.values() else {}
            candidates = [RetentionChange.of(info, changes, stored)]
        deleting = [change for change in candidates if change.changes]
        topics = [change.topic for change in deleting]
        logs = await self._describe_logs(topics)
        skipped = await self._count_skipped(descriptions.topic_ranges(logs), topics)
        affected = []
        for change in deleting:
            description = descriptions.describe_topic(change.topic, logs, skipped)
            if any(one.error or one.start_offset != one.end_offset for one in description.partitions):
                affected.append(change.describe(description, await self._first_recent_offsets(change, description)))
        return affected

    async def _first_recent_offsets(self, change: RetentionChange, topic: TopicDescription) -> dict[int, int]:
        if change.max_age_ms is None:
            return {}
        keys = [(topic.name, partition.partition) for partition in topic.partitions if partition.records]
        timestamp = max(0, wall_ms() - change.max_age_ms)
        offsets = await self._list_offsets({topic.name: change.topic}, keys, timestamp)
        return {number: offset for (_, number), offset in offsets.items()}

    async def _stored_settings(self) -> ClusterConfigResponse:
        response = await self._ask_coordinator(DESCRIBE_CLUSTER_CONFIG, DescribeClusterConfigRequest())
        self._change_index = max(self._change_index, response.index)
        return response

    # Records

    async def delete_records(self, offsets: PartitionMap[int] | Iterable[PartitionLike]) -> dict[TopicPartition, int]:
        targets = _deletion_offsets(offsets)
        topics = await self._topics_of(targets)
        # The end is looked up only once. A retry of the deletion must not delete records that have arrived since.
        to_end = [key for key, offset in targets.items() if offset == OFFSET_END]
        targets |= await self._list_offsets(topics, to_end, LATEST_TIMESTAMP)

        async def send(leader: Endpoint, batch: list[PartitionQuery]) -> list[OffsetResult]:
            request = DeleteRecordsRequest([DeleteRecordsQuery(q.topic_id, q.partition, q.argument) for q in batch])
            return (await self._network.call(leader, DELETE_RECORDS, request)).results

        queries = [PartitionQuery(*key, offset, topics[key[0]].topic_id) for key, offset in targets.items()]
        results = await self._bounded(self._metadata.query_leaders(queries, send))
        return {TopicPartition(*key): result.offset for key, result in zip(targets, results, strict=True)}

    # Brokers and leaders

    async def describe_cluster(self) -> ClusterDescription:
        return descriptions.describe_cluster(await self._refresh())

    async def describe_health(self) -> ClusterStatus:
        # A broker may have to finish an earlier poll first, and each poll can wait for a process that hangs.
        report = await self._bounded(self._metadata.call_broker(DESCRIBE_HEALTH, Empty(), wait_s=2 * REPORT_TIMEOUT_S))
        index = max(self._change_index, report.controller.metadata_index if report.controller else -1)
        metadata = await self._bounded(self._metadata.refresh(None, index))
        status = HealthModel(metadata).status(report, wall_ms())
        url = format_urls(status.bootstrap_servers, uses_tls=self._network.security.tls)
        return await self.add_group_findings(dataclasses.replace(status, schema_registry_url=url))

    async def add_group_findings(self, status: ClusterStatus) -> ClusterStatus:
        """Adds the stages and the problems of the groups to a status, or the reason why they are unknown."""
        if all(topic.name != GROUPS_TOPIC for topic in status.topics):
            return status
        if any(topic == GROUPS_TOPIC for topic, _ in status.offline):
            return status  # The status already has that finding, and the requests would only time out.
        try:
            groups = await self._scheduler.with_timeout(self._groups_for_status(), DESCRIBE_TIMEOUT_S)
        except RayQueueError as error:
            return dataclasses.replace(status, groups_error=str(error))
        return add_groups(status, groups)

    async def _groups_for_status(self) -> list[GroupDescription]:
        async def look_up(group: str) -> DescribeGroupResponse | None:
            # A group can be deleted after it was listed, and a user can list groups without describing them.
            with contextlib.suppress(GroupNotFound, AuthorizationError):
                return await self._call_group(group, DESCRIBE_GROUP, DescribeGroupRequest(group))
            return None

        names = [summary.group for summary in await self.list_groups() if summary.group and summary.type != SHARE_GROUP]
        suspects = [group for group in await self._look_up_each(look_up, names) if group and affects_status(group)]
        if not suspects:
            return []
        known = await self._all_topics()
        by_id = {topic.topic_id: topic for topic in known.values()}
        consumed = [(group, descriptions.group_topics(group, known, by_id)) for group in suspects]
        involved = list({topic.name: topic for _, topics in consumed for topic in topics}.values())
        logs = await self._describe_logs(involved)
        ranges: set[descriptions.RangeKey] = set()
        for group, topics in consumed:
            ranges |= descriptions.group_ranges(group.offsets, (), topics, logs)
        skipped = await self._count_skipped(ranges, involved)
        return [descriptions.describe_group(group, topics, logs, {}, skipped, wall_ms()) for group, topics in consumed]

    async def elect_leaders(self, partitions: Iterable[PartitionLike] | None, unclean: bool) -> int:
        if partitions is None:
            if unclean:
                raise ConfigError("An unclean election can lose acknowledged records, so you must name the partitions.")
            return (await self._change(ELECT_LEADERS, ElectLeadersRequest(None))).moved
        keys = [partition_key(tp) for tp in topic_partitions(partitions)]
        topics = await self._topics_of(keys)
        request = ElectLeadersRequest([(topics[name].topic_id, number) for name, number in keys], unclean)
        response = await self._change(ELECT_LEADERS, request)
        for (name, number), code in zip(keys, response.errors, strict=False):
            if code and unclean:
                raise from_code(code, f"No replica of {name}-{number} is online. Start one of its brokers.")
            if code:
                raise from_code(
                    code, f"The preferred leader of {name}-{number} is offline or out of sync. Retry later."
                )
        return response.moved

    async def reassign_partitions(self, assignment: PartitionMap[Sequence[int] | None], throttle: int | None) -> None:
        if not isinstance(assignment, Mapping):
            raise ConfigError(
                f"assignment must be a dict from (topic, partition) to broker ids or None, not {assignment!r}."
            )
        if throttle is not None and (type(throttle) is not int or throttle < 1):
            raise ConfigError(
                f"throttle must be an integer in bytes per second, or None for no limit, not {throttle!r}."
            )
        targets = {partition_key(key): replicas for key, replicas in assignment.items()}
        topics = await self._topics_of(targets)
        changes = [
            Reassignment(topics[name].topic_id, number, _broker_ids(replicas, f"{name}-{number}"))
            for (name, number), replicas in targets.items()
        ]
        if throttle is None:
            # The throttle applies to the whole cluster, so a cancellation must not lift it for other reassignments.
            throttle = _KEEP_THROTTLE if all(change.replicas is None for change in changes) else _NO_THROTTLE
        results = []
        # A request without changes still sets the throttle.
        for start in range(0, max(1, len(changes)), MAX_CHANGED_PARTITIONS):
            request = ReassignPartitionsRequest(changes[start : start + MAX_CHANGED_PARTITIONS], throttle)
            results += (await self._change(REASSIGN_PARTITIONS, request)).results
        _check_results(results, "reassign")

    async def list_partition_reassignments(self) -> dict[TopicPartition, PartitionReassignment]:
        return {
            TopicPartition(topic.name, p.partition): PartitionReassignment(
                list(p.replicas), list(p.adding), list(p.removing), list(p.isr)
            )
            for topic in (await self._refresh()).topics
            for p in topic.partitions
            if p.adding or p.removing
        }

    # Groups

    async def list_groups(self) -> list[GroupSummary]:
        # The offsets topic is created with the first group.
        shards = [p.partition for topic in (await self._refresh([GROUPS_TOPIC])).topics for p in topic.partitions]
        calls = (
            self._call_group_coordinator(
                FindGroupCoordinatorRequest("", shard=shard), LIST_GROUPS, ListGroupsRequest(shard)
            )
            for shard in shards
        )
        responses = await self._bounded(self._scheduler.gather(calls))
        groups = [
            GroupSummary(g.group_id, g.state, g.members, g.group_type, g.protocol_type)
            for response in responses
            for g in response.groups
        ]
        return sorted(groups, key=lambda summary: summary.group)

    async def describe_group(self, group: str) -> GroupDescription:
        try:
            response, shares = await self._group_state(group)
        except GroupNotFound:
            if (topic := (await self._all_topics()).get(group)) is not None and queues.is_queue(topic):
                raise GroupNotFound(f"{group!r} is a queue. Run `rayqueue queue describe {group}`.") from None
            raise
        known = await self._all_topics()
        topics = descriptions.group_topics(response, known, {topic.topic_id: topic for topic in known.values()})
        logs = await self._describe_logs(topics)
        timestamps = await self._find_timestamps(descriptions.first_unconsumed(response.offsets, topics, logs))
        skipped = await self._count_skipped(descriptions.group_ranges(response.offsets, shares, topics, logs), topics)
        return descriptions.describe_group(response, topics, logs, timestamps, skipped, wall_ms(), shares)

    async def reset_group_offsets(
        self, group: str, to: str | datetime | int | PartitionMap[int], dry_run: bool, topics: Iterable[str] | None
    ) -> list[OffsetReset]:
        if isinstance(to, Mapping) and topics is not None:
            raise ConfigError("reset_group_offsets does not accept topics together with explicit offsets.")
        infos = await self._all_topics()
        existing = await self._empty_group(group, infos, must_exist=topics is None and not isinstance(to, Mapping))
        committed = existing.offsets if existing else []
        names = {topic.topic_id: name for name, topic in infos.items()}
        before = {(names[c.topic_id], c.partition): c.offset for c in committed if c.topic_id in names}

        if isinstance(to, Mapping):
            requested = {partition_key(key): offset for key, offset in to.items()}
            infos = await self._topics_of(requested)
            after = await self._check_in_range(infos, requested)
        else:
            timestamp = _reset_timestamp(to)
            keys = list(before)
            if topics is not None:
                infos = await self._topics(topic_names(topics))
                keys = [(name, p.partition) for name, topic in infos.items() for p in topic.partitions]
            after = await self._list_offsets(infos, keys, timestamp)
            # A partition without a record at or after the time continues with the next record that arrives.
            after |= await self._list_offsets(infos, [key for key in keys if after[key] < 0], LATEST_TIMESTAMP)

        if after and not dry_run and existing and existing.group_type == SHARE_GROUP:
            starts = [
                StartOffset(GroupPartition(infos[name].topic_id, number), at) for (name, number), at in after.items()
            ]
            for first in range(0, len(starts), MAX_CHANGED_PARTITIONS):
                request = AlterShareOffsetsRequest(group, starts[first : first + MAX_CHANGED_PARTITIONS])
                await self._call_group(group, ALTER_SHARE_OFFSETS, request)
        elif after and not dry_run:
            marks = {
                (commit.topic_id, commit.partition): stages.metadata_after_reset(commit.metadata)
                for commit in committed
            }
            offsets = []
            for (name, number), offset in after.items():
                topic_id = infos[name].topic_id
                offsets.append(CommittedOffset(topic_id, number, offset, metadata=marks.get((topic_id, number), "")))
            response = await self._call_group(group, OFFSET_COMMIT, OffsetCommitRequest(group, "", 0, offsets))
            for code, message in zip(response.errors, response.messages, strict=True):
                if code:
                    raise from_code(code, message)
        previous = {key: offset for key, offset in before.items() if offset >= 0}
        return [OffsetReset(*key, previous.get(key), offset) for key, offset in sorted(after.items())]

    async def delete_group(self, group: str) -> None:
        await self._call_group(group, DELETE_GROUP, DeleteGroupRequest(group))

    async def delete_group_offsets(self, group: str, partitions: Iterable[PartitionLike]) -> None:
        tps = topic_partitions(partitions)
        topics = await self._topics([tp.topic for tp in tps])
        keys = [GroupPartition(topics[tp.topic].topic_id, tp.partition) for tp in tps]
        if (await self._call_group(group, DESCRIBE_GROUP, DescribeGroupRequest(group))).group_type != SHARE_GROUP:
            await self._call_group(group, DELETE_GROUP, DeleteGroupRequest(group, keys))
            return
        if set(keys) != {GroupPartition(t.topic_id, p.partition) for t in topics.values() for p in t.partitions}:
            raise ConfigError("A share group deletes its progress only for whole topics. Pass all their partitions.")
        request = AlterShareOffsetsRequest(group, deleted_topics=[topic.topic_id for topic in topics.values()])
        await self._call_group(group, ALTER_SHARE_OFFSETS, request)

    async def _group_state(self, group: str) -> tuple[DescribeGroupResponse, list[SharePartitionSummary]]:
        """Returns a group with its offsets, and the stored progress if it is a share group."""
        response = await self._call_group(group, DESCRIBE_GROUP, DescribeGroupRequest(group))
        if response.group_type != SHARE_GROUP:
            return response, []
        shares = await self._share_progress(group)
        return descriptions.with_start_offsets(response, shares), shares

    async def _share_progress(self, group: str) -> list[SharePartitionSummary]:
        return (await self._call_group(group, DESCRIBE_SHARE_OFFSETS, ShareStateRequest(group))).partitions

    async def _empty_group(
        self, group: str, topics: Mapping[str, TopicInfo], must_exist: bool
    ) -> DescribeGroupResponse | None:
        """Returns a group whose offsets can be reset, or None if it does not exist."""
        response = None
        names_queue = group in topics and queues.is_queue(topics[group])
        try:
            response, _ = await self._group_state(group)
        except GroupNotFound:
            if must_exist and not names_queue:
                raise
        if names_queue and (not response or response.group_type == SHARE_GROUP):
            raise InvalidGroup(f"Group {group!r} belongs to a queue, which deletes the items that it finishes.")
        if response and response.members:
            has_static = any(member.instance_id for member in response.members)
            hint = " A stopped static member counts until its session.timeout.ms expires." if has_static else ""
            raise GroupNotEmpty(f"Group {group!r} has active members. Stop its consumers or its stage first.{hint}")
        return response

    async def _check_in_range(
        self, topics: Mapping[str, TopicInfo], offsets: Mapping[PartitionKey, Any]
    ) -> dict[PartitionKey, int]:
        """Returns the offsets as integers, or raises `OffsetOutOfRange` if one is outside its partition."""
        starts = await self._list_offsets(topics, list(offsets), EARLIEST_TIMESTAMP)
        ends = await self._list_offsets(topics, list(offsets), LATEST_TIMESTAMP)
        for key, offset in offsets.items():
            if as_int64(offset) is None or not starts[key] <= offset <= ends[key]:
                raise OffsetOutOfRange(
                    f"Offset {offset!r} is outside {key[0]}-{key[1]}, which has offsets {starts[key]} to {ends[key]}."
                )
        return {key: int(offset) for key, offset in offsets.items()}

    # Queues

    async def create_queue(self, request: OpenQueueRequest, exist_ok: bool) -> None:
        if not exist_ok and request.name in await self._all_topics():
            raise TopicAlreadyExists(f"A queue or a topic with the name {request.name!r} already exists.")
        with queues.requiring_known_settings():
            _check_results((await self._change(OPEN_QUEUE, request)).results, "create")

    async def delete_queue(self, name: str) -> None:
        (queue,), topics = await self._queues([name])
        response = await self._change(DELETE_TOPICS, queues.delete_queue_request(queue, topics))
        # A topic is unknown if an earlier attempt deleted it and the response was lost.
        _check_results([one for one in response.results if one.error != UnknownTopicOrPartition.code], "delete")

    async def list_queues(self) -> list[str]:
        return [queue.name for queue in (await self._queues(None))[0]]

    async def describe_queues(self, names: Iterable[str] | None) -> list[QueueDescription]:
        wanted, topics = await self._queues(names)
        involved = [one for queue in wanted for one in (queue, queues.dead_letter_queue(queue, topics)) if one]
        groups = [topic.name for topic in involved]
        progress = dict(zip(groups, await self._look_up_each(self._share_progress, groups), strict=True))
        logs = await self._describe_logs(involved)
        timestamps = await self._find_timestamps(queues.oldest_items(wanted, progress, logs))
        return [queues.describe_queue(queue, topics, progress, logs, timestamps, wall_ms()) for queue in wanted]

    async def locate_dead_letters(self, group: str) -> DeadLetterBacklog:
        """Returns the offsets of a group's dead letters that have not been resent."""
        if await self.stage_of(group) is not None:
            return await self._locate_stage_letters(await self.describe_stage(group))
        try:
            name = await self._dead_letter_topic_of(group)
        except (ConfigError, GroupAuthorizationFailed):  # The name of a stage can differ from its group id.
            if (stage := find_stage(await self.list_stages(), group)) is None:
                raise
            return await self._locate_stage_letters(stage)
        topic = await self._topic(name)
        source = (await self._all_topics()).get(group)
        reader_group = name if queues.is_queue(topic) else queues.resend_group_name(group)
        shares = await self._share_progress(reader_group)
        logs = await self._describe_logs([topic])
        skipped = await self._count_skipped(descriptions.group_ranges((), shares, [topic], logs), [topic])
        offsets = descriptions.describe_share_offsets(shares, [topic], logs, {}, skipped, wall_ms())
        queue = source if source is not None and queues.is_queue(source) else None
        return DeadLetterBacklog(group, queue, topic, reader_group, _require_leaders(offsets))

    async def _dead_letter_topic_of(self, group: str) -> str:
        if name := (await self.describe_group_config(group))["errors.deadletterqueue.topic.name"].value:
            return name
        raise ConfigError(
            f"{group!r} is no queue, no stage and no share group with a dead-letter topic. Run `rayqueue queue list` "
            "or `rayqueue stage list`, or set errors.deadletterqueue.topic.name for the share group."
        )

    async def _locate_stage_letters(self, stage: StageDescription) -> DeadLetterBacklog:
        entry = await self._entry_of(stage)
        if not stage.dead_letter_topic:
            raise ConfigError(f"The stage {stage.label!r} has no dead letters. Deploy it with a dead_letter_topic.")
        topic = await self._topic(stage.dead_letter_topic)
        requested = [CommittedOffset(letters.topic_id, letters.partition, letters.end) for letters in entry.letters]
        logs = await self._describe_logs([topic])
        offsets = descriptions.describe_offsets(requested, (), {}, [topic], logs, {}, {}, wall_ms())
        return DeadLetterBacklog(stage.group_id, None, topic, "", _require_leaders(offsets), stage.target)

    async def dead_letter_sources(self, backlog: DeadLetterBacklog) -> queues.DeadLetterSources:
        """Returns the topics from which a group's dead letters can have come, according to the cluster's state."""
        metadata = await self._refresh()
        group = backlog.group
        topics = {topic.name: topic for topic in metadata.topics}
        if backlog.queue is not None:
            return queues.DeadLetterSources({group}, set(), set(topics))
        if named := (await self.describe_group_config(group))[SOURCES_SETTING].value:
            return queues.DeadLetterSources(set(named.split(",")), set(), set(topics))
        read_ids = {summary.partition.topic_id for summary in await self._share_progress(group)}
        read = {name for name, topic in topics.items() if topic.topic_id in read_ids}
        if metadata.feature_level < 2:  # The sources cannot be named, and the letters may have no mark.
            return queues.DeadLetterSources(read, set(), set(topics))
        return queues.DeadLetterSources(set(), read, set(topics))

    async def _queues(self, names: Iterable[str] | None) -> tuple[list[TopicInfo], dict[str, TopicInfo]]:
        """Returns the named queues or all of them, and all topics."""
        topics = await self._all_topics()
        if names is None:
            return queues.listed_queues(topics), topics
        names = topic_names(names)
        for name in names:
            if name not in topics:
                await self._check_visible(name)
                raise UnknownTopicOrPartition(
                    f"Queue {name!r} does not exist. Run `rayqueue queue list` to see all queues."
                )
            if not queues.is_queue(topics[name]):
                raise InvalidTopic(f"{name!r} is an ordinary topic, not a queue. Use `rayqueue topic` to manage it.")
        return [topics[name] for name in names], topics

    # Transactions

    async def list_transactions(self, include_idle: bool) -> list[TransactionDescription]:
        async def list_shard(shard: int) -> list[transaction_rpc.TransactionListing]:
            find = FindGroupCoordinatorRequest("", shard=shard, is_transactional_id=True)
            request = transaction_rpc.ListTransactionsRequest(shard, include_idle=include_idle)
            call = self._call_group_coordinator(find, transaction_rpc.LIST_TRANSACTIONS, request)
            return (await self._bounded(call)).transactions

        async def describe(name: str) -> transaction_rpc.DescribeTransactionResponse | None:
            try:
                return await self._call_transaction(name, transaction_rpc.DESCRIBE_TRANSACTION)
            except TransactionalIdNotFound:  # The id has expired after it was listed.
                return None

        async def list_hanging() -> list[transaction_rpc.OpenTransaction]:
            hanging, errors = await self._ask_participants(transaction_rpc.LIST_HANGING, Empty())
            if errors:
                raise errors[0]
            return hanging

        # The state topic is created for the first transactional producer.
        topic = (await self._all_topics()).get(TRANSACTION_STATE_TOPIC)
        shards = await self._look_up_each(list_shard, range(len(topic.partitions) if topic else 0))
        names = [one.transactional_id for shard in shards for one in shard]
        responses = filter(None, await self._look_up_each(describe, names))
        hanging = await self._bounded(self._network.retry(list_hanging)) if topic else []
        topics = await self.topics_by_id()
        found = [transactions.describe_transaction(response, topics, wall_ms()) for response in responses]
        found += transactions.describe_hanging(hanging, topics, wall_ms())
        return sorted((one for one in found if include_idle or one.age_s is not None), key=transactions.oldest_first)

    async def describe_transaction(self, transactional_id: str) -> TransactionDescription:
        async def find_hanging() -> TransactionDescription | None:
            hanging, _ = await self._ask_participants(transaction_rpc.LIST_HANGING, Empty())
            described = transactions.describe_hanging(hanging, await self.topics_by_id(), wall_ms())
            return next((found for found in described if found.transactional_id == transactional_id), None)

        await self._check_transactional_id(transactional_id)
        try:
            response = await self._call_transaction(transactional_id, transaction_rpc.DESCRIBE_TRANSACTION)
        except TransactionalIdNotFound:
            if (hanging := await find_hanging()) is None:
                raise
            return hanging
        if response.started_ms < 0 and (hanging := await find_hanging()) is not None:
            return hanging
        return transactions.describe_transaction(response, await self.topics_by_id(), wall_ms())

    async def abort_transaction(
        self, transactional_id: str | None, partition: PartitionLike | None = None, group: str | None = None
    ) -> None:
        if [transactional_id, partition, group].count(None) != 2:
            raise ConfigError("Pass exactly one of transactional_id, partition and group.")
        if transactional_id is not None:
            await self._abort_by_id(transactional_id)
            return
        if group is not None:
            request = transaction_rpc.AbortHangingRequest(group_id=group)
            blocked = f"group {group!r}"
            aborted = await self._call_group(group, transaction_rpc.ABORT_HANGING, request)
        else:
            name, number = partition_key(partition)
            aborted = await self._abort_in_partition(name, number)
            blocked = f"partition {name}-{number}"
        if not aborted.transactions:
            raise InvalidTransactionState(
                f"No hanging transaction blocks {blocked}. Run `rayqueue transaction list`. If a coordinator knows "
                "the transaction, abort it by its transactional id."
            )

    async def _abort_in_partition(self, name: str, number: int) -> transaction_rpc.HangingTransactions:
        async def attempt() -> transaction_rpc.HangingTransactions:
            topic = (await self._topics_of([(name, number)]))[name]
            if (leader := topic.partitions[number].leader_endpoint) is None:
                raise NotLeaderOrFollower(f"Partition {name}-{number} has no leader. Run `rayqueue status`.")
            request = transaction_rpc.AbortHangingRequest(partition=GroupPartition(topic.topic_id, number))
            return await self._network.call(leader, transaction_rpc.ABORT_HANGING, request)

        return await self._bounded(self._network.retry(attempt))

    async def _abort_by_id(self, name: str) -> None:
        """Aborts the ongoing transaction of an id and its hanging ones. It fails only if there is neither."""

        async def check_markers() -> None:
            response = await self._call_transaction(name, transaction_rpc.DESCRIBE_TRANSACTION)
            if response.state is transaction_rpc.TransactionState.PREPARE_ABORT:
                raise ConcurrentTransactions(
                    f"The transaction of {name!r} is aborted, but it still blocks the partitions that have not stored "
                    "its marker. Run `rayqueue status` to see whether they are available."
                )

        await self._check_transactional_id(name)
        abort_hanging = transaction_rpc.ABORT_HANGING, transaction_rpc.AbortHangingRequest(name)
        try:
            await self._call_transaction(name, transaction_rpc.ABORT_TRANSACTION)
        except (TransactionalIdNotFound, InvalidTransactionState):
            aborted, errors = await self._ask_participants(*abort_hanging)
            if errors:
                raise errors[0] from None
            if not aborted:
                raise
            return
        await self._bounded(self._network.retry(check_markers))
        await self._ask_participants(*abort_hanging)  # The status still reports what an unavailable process has.

    async def _ask_participants(
        self, api: Api[Any, transaction_rpc.HangingTransactions], request: Any
    ) -> tuple[list[transaction_rpc.OpenTransaction], list[RayQueueError]]:
        """Sends a request about hanging transactions to each online leader and group coordinator, once.

        Returns:
            The transactions in the responses, and the errors of the processes that were unavailable.
        """
        found: list[transaction_rpc.OpenTransaction] = []
        errors: list[RayQueueError] = []

        async def ask(target: Endpoint | int) -> None:
            try:
                if isinstance(target, int):
                    lookup = FindGroupCoordinatorRequest("", shard=target)
                    address = await self._bounded(self._metadata.call_broker(FIND_GROUP_COORDINATOR, lookup))
                    target = Endpoint(address.broker_id, address.host, address.port, address.incarnation)
                found.extend((await self._network.call(target, api, request)).transactions)
            except UnsupportedVersion as error:
                log.debug("A process of release 0.2 cannot find hanging transactions: %s", error)
            except RayQueueError as error:
                if not error.retriable:
                    raise
                errors.append(error)

        leaders: dict[str, Endpoint] = {}  # By incarnation.
        shards: dict[int, int] = {}  # For each broker, one of the shards of its group coordinator.
        for topic in (await self._all_topics()).values():
            for partition in topic.partitions:
                if not partition.leader_online or (leader := partition.leader_endpoint) is None:
                    continue
                if topic.name == GROUPS_TOPIC:
                    shards[partition.leader] = partition.partition
                elif topic.name not in INTERNAL_TOPICS:
                    leaders[leader.incarnation] = leader
        targets: list[Endpoint | int] = [*leaders.values(), *shards.values()]
        await self._look_up_each(ask, targets)
        return found, errors

    async def _check_transactional_id(self, name: str) -> None:
        """Rejects an id that cannot exist. A lookup of its coordinator would create the state topic."""
        if not check_text(name, "The transactional id"):
            raise ConfigError("The transactional id must be a non-empty string.")
        if TRANSACTION_STATE_TOPIC not in await self._all_topics():
            raise TransactionalIdNotFound(f"No producer has used the transactional id {name!r}.")

    async def _call_transaction(self, name: str, api: Api[transaction_rpc.TransactionRequest, T]) -> T:
        find = FindGroupCoordinatorRequest(name, is_transactional_id=True)
        return await self._bounded(self._call_group_coordinator(find, api, transaction_rpc.TransactionRequest(name)))

    # Stages

    async def list_stages(self) -> list[StageDescription]:
        names = [summary.group for summary in await self.list_groups() if summary.group and summary.type != SHARE_GROUP]
        return list(filter(None, await self._look_up_each(self.stage_of, names)))

    async def describe_stage(self, name: str) -> StageDescription:
        check_text(name, "The name of the stage")
        # Most stages have the name of their group, which saves a request for every other group.
        stage = await self.stage_of(name) if name else None
        if stage is not None and stage.name == name and stage.state not in INACTIVE_STATES:
            return stage
        if (stage := find_stage(await self.list_stages(), name)) is None:
            raise StageNotFound(
                f"No stage has the name or the group {name!r}. Run `rayqueue stage list` to see all stages."
            )
        return stage

    async def scale_stage(self, name: str, concurrency: Any) -> None:
        await self.scale_described_stage(await self.describe_stage(name), concurrency)

    async def scale_described_stage(self, stage: StageDescription, concurrency: Any) -> None:
        limits = worker_limits(concurrency)
        if stage.state in INACTIVE_STATES:
            raise ConfigError(
                f"The stage {stage.label!r} is {stage.state}. Deploy it with map_topic and the new concurrency."
            )
        await self._entry_of(stage)
        await self.update_stage(UpdateStageRequest(stage.group_id, concurrency=limits))

    async def stop_stage(self, name: str, timeout: Any) -> StageDescription:
        timeout_ms = duration_ms(timeout, "timeout", INT32_MAX)
        return await self.stop_described_stage(await self.describe_stage(name), timeout_ms)

    async def delete_stage(self, name: str) -> None:
        await self.delete_described_stage(await self.describe_stage(name))

    async def delete_described_stage(self, stage: StageDescription) -> None:
        if stage.state not in INACTIVE_STATES:
            await self.stop_described_stage(stage, round(1000 * STOP_TIMEOUT_S))
        # The session and the transaction of a worker that was killed take a moment to end.
        deadline = self._scheduler.now() + STOP_TIMEOUT_S
        while True:
            try:
                return await self.delete_group(stage.group_id)
            except GroupNotEmpty:
                if self._scheduler.now() >= deadline:
                    raise
            await self._scheduler.sleep(STAGE_POLL_INTERVAL_S)

    async def update_stage(self, request: UpdateStageRequest) -> StageEntry | None:
        """Changes the entry of a stage, and returns it."""
        return (await self._call_group(request.group_id, UPDATE_STAGE, request)).entry

    async def stop_described_stage(self, stage: StageDescription, timeout_ms: int) -> StageDescription:
        """Stores the request to stop, and waits until the supervisor has followed it or is known to be gone."""
        deployment_id = (await self._entry_of(stage)).deployment.deployment_id
        await self.update_stage(
            UpdateStageRequest(stage.group_id, deployment_id=deployment_id, stop_timeout_ms=timeout_ms)
        )
        # A supervisor can die at the end of the timeout, and a failover then restarts the wait for its next report.
        deadline = self._scheduler.now() + (timeout_ms + 2 * SUPERVISOR_TIMEOUT_MS) / 1000
        while (current := await self.stage_of(stage.group_id)) is not None and current.state == "stopping":
            if self._scheduler.now() >= deadline:
                raise RequestTimeout(
                    f"The stage {stage.label!r} is still stopping. Look for its workers in Ray's dashboard."
                )
            await self._scheduler.sleep(STAGE_POLL_INTERVAL_S)
        if current is None:
            raise StageNotFound(f"The stage {stage.label!r} was deleted.")
        if current.state not in INACTIVE_STATES:
            raise GroupNotEmpty(
                f"The stage {stage.label!r} has been deployed again. Repeat the call. If release 0.2 has deployed it, "
                "call stop() on its handle."
            )
        return current

    async def _entry_of(self, stage: StageDescription) -> StageEntry:
        """Returns the entry of a stage, for the operations that need one."""
        group = await self._call_group(stage.group_id, DESCRIBE_GROUP, DescribeGroupRequest(stage.group_id))
        if group.stage is None:
            raise UnsupportedVersion(
                f"The cluster stores only the offsets of the stage {stage.label!r}. If an upgrade from release 0.2 is "
                "not complete, run 'rayqueue upgrade --finalize'. Then deploy the stage again with map_topic."
            )
        return group.stage.entry

    async def stage_of(self, group: str) -> StageDescription | None:
        with contextlib.suppress(GroupNotFound, GroupAuthorizationFailed):  # A user can list groups without access.
            if stages.has_stage(await self._call_group(group, DESCRIBE_GROUP, DescribeGroupRequest(group))):
                return stages.describe_stage(await self.describe_group(group))
        return None

    # Lookups

    async def _look_up_each(self, look_up: Callable[[Item], Operation[T]], items: Sequence[Item]) -> list[T]:
        """Returns the result for each item, with a bounded number of lookups in progress."""
        results: list[T] = []
        for first in range(0, len(items), CONCURRENT_LOOKUPS):
            results += await self._scheduler.gather(map(look_up, items[first : first + CONCURRENT_LOOKUPS]))
        return results

    async def find_topic(self, name: str) -> TopicInfo | None:
        """Returns the current metadata of a topic, or None if it does not exist."""
        return next(iter((await self._refresh([name])).topics), None)

    async def _refresh(self, topics: list[str] | None = None) -> MetadataResponse:
        return await self._bounded(self._metadata.refresh(topics, self._change_index))

    async def _all_topics(self) -> dict[str, TopicInfo]:
        """Returns all topics by name. A lookup of a name that does not exist would count as a rejected request."""
        return {topic.name: topic for topic in (await self._refresh()).topics}

    async def _check_visible(self, name: str) -> None:
        """Raises `TopicAuthorizationFailed` if a topic is missing from a list because the user may not describe it."""
        if is_topic_name(name):
            await self._refresh([name])

    async def topics_by_id(self) -> dict[bytes, TopicInfo]:
        return {topic.topic_id: topic for topic in (await self._refresh()).topics}

    async def _topics(self, names: Iterable[str]) -> dict[str, TopicInfo]:
        """Returns the current metadata of topics by name, or raises `UnknownTopicOrPartition`."""
        names = list(dict.fromkeys(names))
        found = {topic.name: topic for topic in (await self._refresh(topic_names(names))).topics}
        # For a missing topic, `ClusterMetadata.topic` raises the error that suggests a similar name.
        return {
            name: found.get(name) or await self._bounded(self._metadata.topic(name, refresh=True)) for name in names
        }

    async def _topic(self, name: str) -> TopicInfo:
        check_topic_name(name)
        return (await self._topics([name]))[name]

    async def _topics_of(self, keys: Iterable[PartitionKey]) -> dict[str, TopicInfo]:
        """Works like `_topics` for the topics of some partitions, and also checks that the partitions exist."""
        keys = list(keys)
        topics = await self._topics(name for name, _ in keys)
        for name, number in keys:
            if not 0 <= number < len(topics[name].partitions):
                raise unknown_partition(topics[name], number)
        return topics

    async def _list_offsets(
        self, topics: Mapping[str, TopicInfo], keys: list[PartitionKey], timestamp: int
    ) -> dict[PartitionKey, int]:
        queries = [PartitionQuery(name, number, timestamp, topics[name].topic_id) for name, number in keys]
        results = await self._bounded(self._metadata.list_offsets(queries))
        return {key: result.offset for key, result in zip(keys, results, strict=True)}

    async def _describe_logs(self, topics: list[TopicInfo]) -> descriptions.Logs:
        """Returns the leader's description of each partition, or the reason why it is missing."""

        async def send(leader: Endpoint, batch: list[PartitionQuery]) -> list[_LogResult]:
            response = await self._network.call(leader, DESCRIBE_LOGS, Empty())
            hosted = {(entry.topic_id, entry.partition): _LogResult(entry) for entry in response.logs}
            missing = _LogResult(None, NotLeaderOrFollower.code, "The leader has not opened the partition yet.")
            return [hosted.get((query.topic_id, query.partition), missing) for query in batch]

        queries = [PartitionQuery(t.name, p.partition, None, t.topic_id) for t in topics for p in t.partitions]
        logs: dict[PartitionKey, LogDescription | str] = {}
        for query, outcome in zip(queries, await self._ask_available_leaders(queries, send), strict=True):
            description = outcome.description if isinstance(outcome, _LogResult) else None
            logs[query.topic, query.partition] = description or str(outcome)
        return logs

    async def _find_timestamps(self, offsets: Mapping[PartitionKey, descriptions.RecordKey]) -> descriptions.Timestamps:
        """Returns the timestamp of the first record from each offset on, unless its leader is unavailable."""

        async def send(leader: Endpoint, batch: list[PartitionQuery]) -> list[OffsetResult]:
            request = FindTimestampsRequest([TimestampQuery(q.topic_id, q.partition, q.argument) for q in batch])
            return (await self._network.call(leader, FIND_TIMESTAMPS, request)).results

        queries = [PartitionQuery(*key, offset, topic_id) for key, (topic_id, _, offset) in offsets.items()]
        outcomes = zip(offsets.values(), await self._ask_available_leaders(queries, send), strict=True)
        return {
            key: descriptions.found_timestamp(outcome) for key, outcome in outcomes if isinstance(outcome, OffsetResult)
        }

    async def _count_skipped(self, ranges: set[descriptions.RangeKey], topics: list[TopicInfo]) -> descriptions.Skipped:
        """Returns the number of skipped offsets in each range, unless its leader is unavailable."""
        names = {topic.topic_id: topic.name for topic in topics}
        keys = list(ranges)
        read_committed = True  # Every lag and size is that of a reader with the default isolation level.
        queries = [
            PartitionQuery(names[topic_id], number, (start, end, read_committed), topic_id)
            for topic_id, number, start, end in keys
        ]
        outcomes = zip(keys, await self._ask_available_leaders(queries, self._metadata.count_skipped), strict=True)
        return {key: outcome.count for key, outcome in outcomes if isinstance(outcome, SkippedResult)}

    async def _ask_available_leaders(self, queries: list[PartitionQuery], send: SendQueries[Any]) -> list[Any]:
        """Returns the result of each query, or the reason why there is none after `DESCRIBE_TIMEOUT_S`."""
        outcomes: dict[int, Any] = {}
        timeout = min(DESCRIBE_TIMEOUT_S, self._network.request_timeout)
        reason = f"The leader did not respond within {timeout:g} s."
        try:
            await self._scheduler.with_timeout(self._metadata.collect_from_leaders(queries, send, outcomes), timeout)
        except UnknownTopicOrPartition as error:  # A topic was deleted after the lookup.
            reason = str(error)
        except RayQueueError as error:
            if not error.retriable:
                raise
        return [outcomes.get(number, reason) for number in range(len(queries))]

    # Users, ACLs and quotas

    async def set_user(self, name: str, credentials: list[ScramCredential], must_exist: bool) -> None:
        """Creates a user or replaces its credentials with the result of `hash_password`."""
        check_user_name(name)
        await self._change(security.ALTER_USER, security.AlterUserRequest(name, credentials, must_exist=must_exist))

    async def delete_user(self, name: str) -> None:
        check_user_name(name)
        await self._change(security.DELETE_USER, security.DeleteUserRequest(name))

    async def list_users(self) -> list[descriptions.UserDescription]:
        response = await self._ask_coordinator(security.DESCRIBE_USERS, security.DescribeUsersRequest())
        return [descriptions.UserDescription(user.name, sorted(map(str, user.iterations))) for user in response.users]

    async def create_acls(self, acls: Iterable[Acl]) -> None:
        listed: list[Acl] = [acls] if isinstance(acls, Acl) else list(acls)
        if not all(isinstance(acl, Acl) for acl in listed):
            raise ConfigError("Pass a list of rayqueue.Acl objects.")
        for start in range(0, len(listed), MAX_SHORT_LIST):
            await self._change(security.CREATE_ACLS, security.CreateAclsRequest(listed[start : start + MAX_SHORT_LIST]))

    async def list_acls(self, fields: Mapping[str, Any]) -> list[Acl]:
        request = security.DescribeAclsRequest(_acl_filter(fields))
        return sorted((await self._ask_coordinator(security.DESCRIBE_ACLS, request)).acls)

    async def delete_acls(self, acls: Iterable[Acl]) -> None:
        for acl in [acls] if isinstance(acls, Acl) else list(acls):
            if not isinstance(acl, Acl):
                raise ConfigError("Pass a list of rayqueue.Acl objects, such as the result of list_acls().")
            await self._change(security.DELETE_ACLS, security.DeleteAclsRequest(_acl_filter(acl.to_dict())))

    async def set_quota(self, limits: Mapping[str, float | None], user: str | None, client_id: str | None) -> None:
        if not isinstance(limits, Mapping) or not limits.keys() <= set(QuotaType):
            raise ConfigError(f"The limits of a quota must be a dict with the keys {', '.join(QuotaType)}.")
        changes = {QuotaType(name): limit for name, limit in limits.items()}
        for kind, limit in changes.items():
            if limit is not None:
                check_limit(kind, limit)
        await self._change(security.ALTER_QUOTA, security.AlterQuotaRequest(QuotaEntity(user, client_id), changes))

    async def delete_quota(self, user: str | None, client_id: str | None) -> None:
        await self.set_quota(dict.fromkeys(QuotaType), user, client_id)

    async def list_quotas(self) -> list[descriptions.QuotaDescription]:
        response = await self._ask_coordinator(security.DESCRIBE_QUOTAS, security.DescribeQuotasRequest())
        quotas = (descriptions.describe_quota(*quota) for quota in response.quotas)
        return sorted(quotas, key=lambda quota: (quota.user or "", quota.client_id or ""))

    # The schema registry

    async def list_subjects(self) -> list[subjects.SubjectSummary]:
        response = await self._ask_registry(registry.LIST_SUBJECTS, Empty())
        return [subjects.summarize_subject(info) for info in response.subjects]

    async def describe_subject(self, subject: str, deleted: bool = False) -> subjects.SubjectDescription:
        request = registry.DescribeSubjectRequest(check_text(subject, "The subject"), bool(deleted))
        return subjects.describe_subject(await self._ask_registry(registry.DESCRIBE_SUBJECT, request))

    async def get_schema(self, schema_id: int, as_source: bool = False) -> ResolvedSchema:
        number = as_int64(schema_id)
        if number is None:
            raise ConfigError(f"A schema id must be an integer, not {schema_id!r}.")
        response = await self._ask_registry(registry.GET_SCHEMA, registry.GetSchemaRequest(number, bool(as_source)))
        return resolve(response.schemas)[number]

    async def _ask_registry(self, api: Api[Any, T], request: Any) -> T:
        return await self._bounded(self._metadata.call_broker(api, request))

    # Requests to coordinators

    async def _ask_coordinator(self, api: Api[Any, T], request: Any) -> T:
        """Sends a request that changes nothing to the active coordinator."""
        return await self._bounded(self._metadata.call_coordinator(api, request, self._network.request_timeout))

    async def _change(self, api: Api[Any, ChangeT], request: Any) -> ChangeT:
        """Sends a change to the active coordinator, and waits until the live brokers have replayed it."""
        # An unreachable cluster fails here after `request.timeout.ms`, instead of after the longer time for a change.
        await self._refresh([])
        timeout = CHANGE_TIMEOUT_MS / 1000 + CHANGE_MARGIN_S
        response = await self._scheduler.with_timeout(self._metadata.call_coordinator(api, request, timeout), timeout)
        await self._await_brokers(response.index)
        return response

    async def _await_brokers(self, index: int) -> None:
        """Waits until the live brokers have replayed a change, because another client may ask any of them next."""
        self._change_index = max(self._change_index, index)
        brokers = (await self._refresh([])).brokers
        await self._scheduler.gather(self._await_replay(broker, index) for broker in brokers if broker.alive)

    async def _await_replay(self, broker: BrokerInfo, index: int) -> None:
        call = self._network.call(Endpoint(-1, broker.host, broker.port, ""), METADATA, MetadataRequest([], index))
        try:
            await self._scheduler.with_timeout(call, PROPAGATION_TIMEOUT_S)
        except RayQueueError as error:  # The broker has failed, and will replay the change when it returns.
            log.info("Broker %d did not confirm metadata index %d: %s", broker.broker_id, index, error)

    async def _call_group(self, group: str, api: Api[Any, T], request: Any) -> T:
        if not check_text(group, "The group id"):
            raise ConfigError("The group id must be a non-empty string.")
        return await self._bounded(self._call_group_coordinator(FindGroupCoordinatorRequest(group), api, request))

    async def _call_group_coordinator(self, find: FindGroupCoordinatorRequest, api: Api[Any, T], request: Any) -> T:
        """Sends a request to a group coordinator, and repeats it after a failover."""

        async def locate() -> Endpoint:
            address = await self._metadata.call_broker(FIND_GROUP_COORDINATOR, find)
            return Endpoint(address.broker_id, address.host, address.port, address.incarnation)

        async def attempt() -> T:
            endpoint = await locate()

            async def check() -> None:
                if await locate() != endpoint:
                    raise NotGroupCoordinator("Another group coordinator has taken over.")

            return await self._metadata.unless_replaced(self._network.call(endpoint, api, request), check)

        return await self._network.retry(attempt)


def _require_leaders(offsets: list[GroupOffset]) -> list[GroupOffset]:
    """Returns the offsets of a dead-letter topic, or raises `NotLeaderOrFollower` if some are unknown."""
    for offset in offsets:
        if offset.end is None:
            reason = offset.error or "The leader did not respond."
            raise NotLeaderOrFollower(f"Cannot read {offset.topic}-{offset.partition}. {reason}")
    return offsets


def _check_results(results: list[NamedError], verb: str) -> None:
    """Raises the first error. If there are several results, the message lists the outcome of each."""
    failed = [result for result in results if result.error]
    if not failed:
        return
    if len(results) == 1:
        raise from_code(failed[0].error, failed[0].message)
    message = " ".join(f"Failed to {verb} {result.name!r}: {result.message}" for result in failed)
    if succeeded := [repr(result.name) for result in results if not result.error]:
        message += f" The request succeeded for {', '.join(succeeded)}."
    raise from_code(failed[0].error, message)


# Validation of arguments. The client checks types and everything that needs pyarrow. The coordinator checks the rest.


def admin_settings(config: Any, keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Combines the arguments of an admin client's constructor. `config` may also be just the bootstrap servers."""
    if isinstance(config, (str, list, tuple)):
        config = {"bootstrap.servers": config}
    return AdminConfig.normalize(with_environment(merge(config, keywords)))


def hash_password(password: str) -> list[ScramCredential]:
    """Returns a salted hash for each mechanism. This takes several milliseconds, so it must not run on a loop."""
    text = clients.password(password)
    return [ScramCredential.from_password(one, text, secrets.token_bytes(SALT_BYTES)) for one in ScramMechanism]


def _topic_spec(topic: NewTopic) -> TopicSpec:
    """Validates a new topic. The random topic id in the result makes a repeated request idempotent."""
    if not isinstance(topic, NewTopic):
        raise ConfigError(f"Expected a NewTopic, not {topic!r}.")
    if not isinstance(topic.name, str):
        raise InvalidTopic(f"A topic name must be a str, not {type(topic.name).__name__}.")
    partitions = _count(topic.partitions, "partitions", InvalidPartitions)
    factor = topic.replication_factor
    replicas = -1 if factor is None else _count(factor, "replication_factor", InvalidReplicationFactor)
    columns = None if topic.schema is None else declared_columns(topic.schema)
    if topic.key_column is not None:
        _check_column(topic.key_column, columns, "key_column", SchemaMismatch)
    if not isinstance(topic.config or {}, Mapping):
        raise ConfigError(f"config must be a dict of topic settings, not {type(topic.config).__name__}.")
    configs = TopicConfig.to_texts(topic.config or {})
    TopicConfig.parse(configs)
    if configs.get("partition.by"):
        _check_column(configs["partition.by"], columns, "partition.by", ConfigError)
    schema = b"" if columns is None else serialize_schema(columns)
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


def _count(value: object, name: str, error_class: type[RayQueueError]) -> int:
    number = as_int64(value)
    if number is None or number < 1:
        raise error_class(f"{name} must be a positive integer, not {value!r}.")
    return number


def _check_column(column: str, schema: pa.Schema | None, name: str, error_class: type[RayQueueError]) -> None:
    """Checks that the argument or setting `name` refers to a column of the schema."""
    if schema is None:
        raise error_class(f"{name}={column!r} requires a typed topic. Pass a schema with that column, or omit {name}.")
    if column not in schema.names:
        similar = difflib.get_close_matches(str(column), schema.names, n=1, cutoff=0.5)
        hint = f"Did you mean {similar[0]!r}?" if similar else f"The columns are {', '.join(schema.names[:20])}."
        raise error_class(f"{name}={column!r} is not a column of the schema. {hint}")


def _difference(topic: TopicInfo, spec: TopicSpec) -> str:
    """Describes the first difference between an existing topic and a requested one, or returns an empty string."""
    if len(topic.partitions) != spec.partitions:
        return f"{len(topic.partitions)} partitions, not {spec.partitions}"
    replicas = len(topic.partitions[0].replicas)
    if spec.replication_factor not in (-1, replicas):
        return f"replication factor {replicas}, not {spec.replication_factor}"
    # A service that creates its topic at every start must keep working after the schema has changed.
    requested = deserialize_schema(spec.schema) if spec.schema else None
    key_columns = [] if requested is None else key_columns_of_matching_versions(topic.schema, requested)
    if not key_columns and (topic.typed or requested is not None):
        existing = field_tree(topic.schema).columns() if topic.typed else None
        return f"{_format_schema(existing)}, not {_format_schema(requested)}"
    if spec.key_column not in (topic.key_column, *key_columns):
        return f"key column {topic.key_column or 'none'}, not {spec.key_column or 'none'}"
    for name, value in spec.configs.items():
        if _current_setting(topic, name, value) != topic.configs.get(name):
            return f"{name}={topic.configs.get(name)}, not {value}"
    return ""


def _current_setting(topic: TopicInfo, name: str, value: str) -> str:
    """Returns the value of a topic setting, with the current name of a column that it refers to."""
    former_names = LogSchema(topic.schema).former_names if name == "partition.by" else None
    return (former_names and former_names.current.get(value)) or value


def _format_schema(schema: pa.Schema | None) -> str:
    if schema is None:
        return "no schema"
    return "columns (" + ", ".join(f"{field.name}: {ColumnType(field)}" for field in schema) + ")"


def _cluster_changes(config: Mapping[str, Any]) -> dict[str, str | None]:
    if not isinstance(config, Mapping) or not config:
        raise ConfigError("config must be a dict of settings. A value of None restores the default.")
    return BrokerConfig.parse_changes(config)


def _config_changes(config: Mapping[str, Any], topic: TopicInfo) -> dict[str, str | None]:
    """Validates changes of a topic's settings, and returns them as text by dotted name. `None` removes an override."""
    if not isinstance(config, Mapping) or not config:
        raise ConfigError("config must be a dict of topic settings. A value of None restores the default.")
    removed = {TopicConfig.lookup(key).name for key, value in config.items() if value is None}
    changed = TopicConfig.to_texts({key: value for key, value in config.items() if value is not None})
    if both := removed.intersection(changed):
        raise ConfigError(f"Cannot both set and reset {', '.join(sorted(both))}.")
    kept = {name: topic.configs[name] for name in topic.overrides if name in topic.configs and name not in removed}
    TopicConfig.parse(kept | changed)
    if changed.get("partition.by"):
        _check_column(
            changed["partition.by"],
            field_tree(topic.schema).columns() if topic.typed else None,
            "partition.by",
            ConfigError,
        )
    return {**changed, **dict.fromkeys(removed)}


def _deletion_offsets(offsets: Any) -> dict[PartitionKey, int]:
    """Converts the argument of `delete_records` to an offset for each partition."""
    pairs: list[tuple[TopicPartition, Any]]
    if isinstance(offsets, Mapping):
        pairs = [(topic_partition(key), offset) for key, offset in offsets.items()]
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


def _broker_ids(replicas: Any, partition: str) -> list[int] | None:
    if replicas is None:
        return None
    if not isinstance(replicas, (list, tuple)) or not replicas or not all(type(item) is int for item in replicas):
        raise InvalidReplicaAssignment(
            f"The replicas of {partition} must be a list of broker ids, or None to cancel, not {replicas!r}."
        )
    return list(replicas)


def _reset_timestamp(to: Any) -> int:
    """Converts the target of an offset reset to the timestamp of a `ListOffsets` request."""
    to = canonical_position(to)
    if to == "earliest":
        return EARLIEST_TIMESTAMP
    if to == "latest":
        return LATEST_TIMESTAMP
    if isinstance(to, (datetime, int)) and not isinstance(to, bool):
        return timestamp_ms(to)
    raise ConfigError(
        "The target must be 'earliest', 'latest', a datetime, milliseconds since the epoch, or a dict from partition "
        f"to offset, not {to!r}."
    )


def _acl_filter(fields: Mapping[str, Any]) -> AclFilter:
    if unknown := sorted(fields.keys() - AclFilter.__struct_fields__):
        raise ConfigError(f"An ACL has no field {unknown[0]!r}. Use one of {', '.join(AclFilter.__struct_fields__)}.")
    return AclFilter(**fields)


def _store_uri(uri: str | os.PathLike[str] | None) -> str:
    """Returns the location of a store for a request, in which "" stands for the cluster's own store."""
    return "" if uri is None else check_text(os.fspath(uri) if isinstance(uri, os.PathLike) else uri, "The URI")
