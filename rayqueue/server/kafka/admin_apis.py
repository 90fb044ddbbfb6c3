"""Kafka's APIs for topics, settings, leader elections and reassignments.

Each change becomes the native request that `AdminClient` would send, and the controller validates it. The response
waits until this process has loaded the change, so that the client's next request to the same node sees it.
"""

from __future__ import annotations

import asyncio
import enum
import itertools
import re
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from functools import partial
from typing import Any

import msgspec

from rayqueue.common.config.broker import KAFKA_TOPIC_DEFAULTS, BrokerConfig
from rayqueue.common.config.group import GroupConfig, default_settings
from rayqueue.common.config.names import check_topic_name
from rayqueue.common.config.settings import Setting, to_text
from rayqueue.common.config.topic import MAX_RECORD_BYTES, NATIVE_SETTINGS, TopicConfig, split_list
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.format.schema.schemas import opaque_columns, rejecting_invalid_schemas, serialize_schema
from rayqueue.common.format.schema.type_text import format_schema, parse_schema
from rayqueue.common.metadata.records import PartitionRecord
from rayqueue.common.metadata.state import ClusterState, effective_configs
from rayqueue.common.network.addresses import format_address
from rayqueue.common.protocol import controller as rpc
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Api, decode, encode
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import (
    NO_TOPIC_ID,
    ConfigResource,
    ErrorCode,
    broker_of,
    error_code,
    node_id,
    slot_of,
)
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.common.security.acls import ResourceType
from rayqueue.errors import (
    BrokerNotAvailable,
    ConfigError,
    InvalidPartitions,
    InvalidReplicaAssignment,
    InvalidReplicationFactor,
    NotEnoughReplicas,
    ProtocolError,
    RayQueueError,
    RequestTimeout,
    SchemaMismatch,
    TopicAlreadyExists,
    UnknownTopicOrPartition,
    UnsupportedVersion,
    from_code,
)
from rayqueue.server.cluster.address_book import AddressBook
from rayqueue.server.controller.topics import topic_size
from rayqueue.server.kafka.metadata_apis import (
    deny_description,
    describable_topics,
    describe_topic,
    missing_topic_code,
    replica_nodes,
)
from rayqueue.server.kafka.permissions import authorized_operations
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer, error_fields
from rayqueue.server.network.listener import Listener
from rayqueue.server.network.permissions import delete_topic
from rayqueue.server.network.scheduler import in_steps

# The limits for the time that a request may take. A client's own timeout applies between them.
MIN_TIMEOUT_S = 5.0
MAX_TIMEOUT_S = 30.0
# These limits bound the time for which one response occupies the event loop.
MAX_DESCRIBED_RESOURCES = 5_000
# With these settings, a Kafka admin client creates a typed topic. They are not stored as settings.
SCHEMA_SETTING = "schema"
KEY_COLUMN_SETTING = "key.column"
MAX_SCHEMA_CHARACTERS = 32_767  # This is the length of a string in the older versions of Kafka's protocol.
MAX_DESCRIBED_PARTITIONS = 2_000

PREFERRED_ELECTION = 0
UNCLEAN_ELECTION = 1
_ELECTION_FAILURES = {
    PREFERRED_ELECTION: ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE,
    UNCLEAN_ELECTION: ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE,
}
_LIST_SETTINGS = frozenset(
    {"cleanup.policy", "follower.replication.throttled.replicas", "leader.replication.throttled.replicas"}
)
_INT32_TEXT = re.compile("[0-9]{1,10}")
# The types of resource that have settings in Kafka. Loggers and client metrics have none in rayqueue.
_KAFKA_RESOURCE_TYPES = frozenset({2, 4, 8, 16, 32})


class Source(enum.IntEnum):
    """The origin of a setting's value."""

    TOPIC = 1
    DYNAMIC_DEFAULT_BROKER = 3
    STATIC_BROKER = 4
    DEFAULT = 5
    GROUP = 8


class ValueType(enum.IntEnum):
    """The type of a setting's value."""

    BOOLEAN = 1
    STRING = 2
    LONG = 5
    DOUBLE = 6
    LIST = 7
    PASSWORD = 9


class AlterConfigOperation(enum.IntEnum):
    """A change of a setting (KIP-339)."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


class ControllerCalls:
    """The native requests for one Kafka request. They share its deadline."""

    def __init__(self, server: KafkaServer, request: KafkaRequest) -> None:
        self._actor = server.actor
        timeout_s = min(max(request.body.get("timeout", MAX_TIMEOUT_S * 1000) / 1000, MIN_TIMEOUT_S), MAX_TIMEOUT_S)
        self._deadline = self._actor.loop.time() + timeout_s

    @property
    def _remaining_s(self) -> float:
        return max(0.0, self._deadline - self._actor.loop.time())

    @property
    def wait_ms(self) -> int:
        """The time for which the controller may wait for the replica actors to apply a change."""
        return int(self._remaining_s * 1000 / 3)

    async def call[Request, Change: rpc.ChangeResponse | rpc.MetadataResponse](
        self, api: Api[Request, Change], request: Request
    ) -> Change:
        """Sends a request to the active coordinator, and waits until the local metadata is as new as the response.

        The request uses this process's member connection, which is exempt from the limits for clients and also carries
        the heartbeats. This method therefore applies those limits first.

        Raises:
            ProtocolError: A native client could not send the request.
            RequestTimeout: The outcome is unknown.
        """
        assert not api.members_only, "A Kafka client has the client principal."
        message = encode(request)
        if len(message) > api.max_bytes:
            raise ProtocolError(f"The request has more than {api.max_bytes} bytes. Split it.")
        try:
            decode(message, api.request)
        except ProtocolError as error:
            raise ProtocolError(f"A name or a list in the request is too long ({error.__cause__}).") from None
        if not self._remaining_s:
            raise RequestTimeout("The request timed out before this change was attempted.")
        try:
            response = await self._actor.coordinator.call(api, request, self._remaining_s)
        except BrokerNotAvailable as error:
            raise RequestTimeout(str(error)) from error
        await self._actor.metadata.wait_for(response.index, self._remaining_s)
        return response

    async def current_state(self) -> ClusterState:
        """Returns metadata that includes every change that was complete before this call, on whichever node."""
        response = await self.call(rpc.METADATA, rpc.MetadataRequest([]))
        if self._actor.metadata.index < response.index:
            raise RequestTimeout("This node has not received the current metadata in time.")
        return self._actor.metadata.state

    async def change_topics[Request](
        self, api: Api[Request, rpc.TopicsResponse], request: Request
    ) -> dict[str, Message]:
        """Sends a request, and returns the error fields for each topic name."""
        results = (await self.call(api, request)).results
        # With a timeout, the change is committed but a replica has not applied it yet. Kafka reports that as success.
        return {
            result.name: {} if result.error == RequestTimeout.code else _result_fields(result) for result in results
        }


class AdminApis:
    """Handles the admin requests of Kafka clients on a broker or a replica actor."""

    def __init__(self, server: KafkaServer) -> None:
        self._server = server
        self._loader = server.actor.metadata
        self._config = server.actor.options.config
        server.register(apis.CREATE_TOPICS, self._create_topics)
        server.register(apis.DELETE_TOPICS, self._delete_topics)
        server.register(apis.CREATE_PARTITIONS, self._create_partitions)
        server.register(apis.DESCRIBE_TOPIC_PARTITIONS, self._describe_topic_partitions)
        server.register(apis.LIST_CONFIG_RESOURCES, self._list_config_resources)
        server.register(apis.DESCRIBE_CONFIGS, self._describe_configs, large_response=True)
        server.register(apis.ALTER_CONFIGS, partial(self._alter_configs, is_incremental=False))
        server.register(apis.INCREMENTAL_ALTER_CONFIGS, partial(self._alter_configs, is_incremental=True))
        server.register(apis.ELECT_LEADERS, self._elect_leaders)
        server.register(apis.ALTER_PARTITION_REASSIGNMENTS, self._alter_reassignments)
        server.register(apis.LIST_PARTITION_REASSIGNMENTS, self._list_reassignments)

    # Topics

    async def _create_topics(self, request: KafkaRequest) -> Message:
        calls = ControllerCalls(self._server, request)
        validate_only = request.body["validate_only"]
        topics, results = _distinct(request.body["topics"], lambda topic: topic["name"])
        specs = {}
        async for name, topic in in_steps(topics.items()):
            try:
                specs[name] = spec = topic_spec(topic, self._config)
                if (text := spec.configs.pop(SCHEMA_SETTING, None)) is not None:
                    spec.schema = await self._server.actor.run_blocking(_serialized_schema, text)
            except RayQueueError as error:
                results[name] = error_fields(error)
                specs.pop(name, None)
        try:
            native = rpc.CreateTopicsRequest(list(specs.values()), calls.wait_ms, validate_only)
            results |= await calls.change_topics(rpc.CREATE_TOPICS, native)
        except RayQueueError as error:
            results |= dict.fromkeys(specs, error_fields(error))
        async for name, result in in_steps(results.items()):
            if not result:
                results[name] = self._describe_new_topic(specs[name], validate_only)
            elif result["error_code"] == TopicAlreadyExists.code:  # The native message names Python's arguments.
                result["error_message"] = f"Topic {name!r} already exists."
        _count_failures(request, results.items())
        return {"topics": [{"name": name, **result} for name, result in results.items()]}

    def _describe_new_topic(self, spec: rpc.TopicSpec, validate_only: bool) -> Message:
        state = self._loader.state
        count, factor = topic_size(state, spec)
        return {
            "topic_id": NO_TOPIC_ID if validate_only else spec.topic_id,
            "num_partitions": count,
            "replication_factor": factor,
            "configs": _topic_settings(state, TopicConfig.to_texts(spec.configs), factor),
        }

    async def _delete_topics(self, request: KafkaRequest) -> Message:
        calls = ControllerCalls(self._server, request)
        body = request.body
        wanted = body["topics"] if "topics" in body else [{"name": name} for name in body["topic_names"]]
        topics, results = _distinct(wanted, lambda topic: (topic["name"], topic.get("topic_id", NO_TOPIC_ID)))
        names = {}
        try:
            state = await calls.current_state()
            async for key in in_steps(topics):
                name, topic_id = key
                if (name is None) == (topic_id == NO_TOPIC_ID):
                    results[key] = error_fields(ProtocolError("Identify a topic by either its name or its id."))
                elif name is None and topic_id not in state.topics_by_id:
                    results[key] = error_fields(apis.UnknownTopicId("No topic has this id."))
                else:
                    name = state.topics_by_id[topic_id].name if name is None else name
                    caller = request.connection.peer.caller
                    if caller is not None and (denial := caller.find_denial(delete_topic(state, name))):
                        results[key] = error_fields(denial)
                    else:
                        names[key] = name
            ids = {name: topic_id for (_, topic_id), name in names.items() if topic_id != NO_TOPIC_ID}
            native = rpc.DeleteTopicsRequest(list(dict.fromkeys(names.values())), calls.wait_ms, ids)
            deleted = {
                name: {"topic_id": state.topics[name].topic_id} for name in names.values() if name in state.topics
            }
            by_name = await calls.change_topics(rpc.DELETE_TOPICS, native)
            results |= {key: {"name": name, **(by_name[name] or deleted.get(name, {}))} for key, name in names.items()}
        except RayQueueError as error:
            results = dict.fromkeys(topics, error_fields(error)) | results
        _count_failures(request, ((names.get(key) or key[0] or "", result) for key, result in results.items()))
        return {"responses": [{"name": key[0], "topic_id": key[1], **result} for key, result in results.items()]}

    async def _create_partitions(self, request: KafkaRequest) -> Message:
        calls = ControllerCalls(self._server, request)

        async def create(topic: Message) -> Message:
            name = topic["name"]
            count = topic["count"]
            assignments = topic["assignments"]
            # The controller accepts the current number, because native clients retry.
            if count == len((await calls.current_state()).topic(name).partitions):
                raise InvalidPartitions(f"Topic {name!r} already has {count} partitions.")
            chosen = None if assignments is None else [_assignment(one["broker_ids"]) for one in assignments]
            native = rpc.CreatePartitionsRequest(name, count, calls.wait_ms, request.body["validate_only"], chosen)
            return (await calls.change_topics(rpc.CREATE_PARTITIONS, native))[name]

        results = await _apply_each(request.body["topics"], lambda topic: topic["name"], create)
        _count_failures(request, results.items())
        return {"results": [{"name": name, **result} for name, result in results.items()]}

    async def _describe_topic_partitions(self, request: KafkaRequest) -> Message:
        """Returns one page of partitions in the order of topic names (KIP-966)."""
        state = self._loader.state
        body = request.body
        cursor = body["cursor"] or {"topic_name": "", "partition_index": 0}
        remaining = max(1, min(body["response_partition_limit"], MAX_DESCRIBED_PARTITIONS))
        caller = request.connection.peer.caller
        topics: list[Message] = []
        names = sorted({topic["name"] for topic in body["topics"]} or describable_topics(state, caller))
        async for name in in_steps(names):
            if name < cursor["topic_name"]:
                continue
            if (denial := deny_description(caller, name)) is not None:
                topics.append(denial)
                continue
            operations = {"topic_authorized_operations": authorized_operations(caller, ResourceType.TOPIC, name)}
            if not remaining:
                return {"topics": topics, "next_cursor": {"topic_name": name, "partition_index": 0}}
            if (topic := state.topics.get(name)) is None:
                if body["topics"]:  # A request for all topics omits one that was deleted since an earlier step.
                    topics.append({"name": name, "error_code": missing_topic_code(name), **operations})
                continue
            first = max(0, cursor["partition_index"]) if name == cursor["topic_name"] else 0
            page = topic.partitions[first : first + remaining]
            topics.append(describe_topic(state, msgspec.structs.replace(topic, partitions=page)) | operations)
            for entry, partition in zip(topics[-1]["partitions"], page, strict=True):
                entry |= {
                    "eligible_leader_replicas": replica_nodes(state, partition, partition.elr),
                    "last_known_elr": [],
                }
            remaining -= len(page)
            if first + len(page) < len(topic.partitions):
                return {"topics": topics, "next_cursor": {"topic_name": name, "partition_index": first + len(page)}}
        return {"topics": topics}

    # Settings

    def _list_config_resources(self, request: KafkaRequest) -> Message:
        state = self._loader.state
        names: dict[ConfigResource, Iterable[str]] = {
            ConfigResource.TOPIC: state.topics,
            ConfigResource.BROKER: [str(node_id(*key)) for key in state.replica_actors],
            ConfigResource.GROUP: state.group_overrides,
        }
        wanted = request.body["resource_types"] or names
        if not _KAFKA_RESOURCE_TYPES.issuperset(wanted):
            return {"error_code": UnsupportedVersion.code}
        return {
            "config_resources": [
                {"resource_type": kind, "resource_name": name}
                for kind in names
                if kind in wanted
                for name in names[kind]
            ]
        }

    async def _describe_configs(self, request: KafkaRequest) -> Message:
        body = request.body
        results = list[Message]()
        for resource in body["resources"]:
            await asyncio.sleep(0)  # Describing thousands of topics must not delay the records and the heartbeats.
            kind, name = _resource_key(resource)
            try:
                if len(results) >= MAX_DESCRIBED_RESOURCES:
                    raise ProtocolError(f"A request can describe at most {MAX_DESCRIBED_RESOURCES} resources.")
                entries = self._settings_of(kind, name, request.connection.listener)
                if kind == ConfigResource.TOPIC and (topic := self._loader.state.topics[name]).typed:
                    entries += await self._server.actor.run_blocking(_schema_settings, topic.schema)
            except RayQueueError as error:
                results.append({**resource, **error_fields(error)})
                continue
            if keys := set(resource["configuration_keys"] or ()):
                entries = [entry for entry in entries if entry["name"] in keys]
            for entry in entries:
                if not body["include_synonyms"]:
                    entry["synonyms"] = []
                if not body.get("include_documentation"):
                    entry["documentation"] = None
            results.append({**resource, "configs": entries})
        return {"results": results}

    def _settings_of(self, kind: int, name: str, listener: Listener) -> list[Message]:
        state = self._loader.state
        if kind == ConfigResource.TOPIC:
            check_topic_name(name)
            topic = state.topic(name)
            return _topic_settings(state, topic.overrides, topic.smallest_factor)
        if kind == ConfigResource.GROUP:
            return _group_settings(state, name)
        if kind != ConfigResource.BROKER:
            raise ProtocolError(f"Only topics, brokers and groups have settings, not resources of type {kind}.")
        if not name:  # This stands for the dynamic defaults of all brokers.
            return [one for one in _cluster_settings(state) if one["config_source"] == Source.DYNAMIC_DEFAULT_BROKER]
        actor = next((actor for key, actor in state.replica_actors.items() if str(node_id(*key)) == name), None)
        if actor is None:
            raise ProtocolError(f"The cluster has no node with the id {name!r}.")
        protocol = ("SASL_" if self._server.actor.options.needs_token else "") + (
            "SSL" if listener.tls else "PLAINTEXT"
        )
        identity = {
            "advertised.listeners": f"{protocol}://{format_address(*AddressBook(state, listener).address_of(actor))}",
            "broker.id": name,
            "node.id": name,
        }
        entries = [_entry(key, ValueType.STRING, {Source.STATIC_BROKER: value}) for key, value in identity.items()]
        return [{**entry, "read_only": True} for entry in entries] + _cluster_settings(state)

    async def _alter_configs(self, request: KafkaRequest, is_incremental: bool) -> Message:
        """Handles AlterConfigs and IncrementalAlterConfigs. A change for any broker applies to the whole cluster."""
        calls = ControllerCalls(self._server, request)
        validate_only = request.body["validate_only"]

        async def alter(resource: Message) -> Message:
            kind, name = _resource_key(resource)
            entries = _without_repeats(resource["configs"])
            state = await calls.current_state()
            if kind == ConfigResource.TOPIC:
                check_topic_name(name)
                topic = state.topic(name)
                # AlterConfigs removes the overrides that the request lacks, except those described as read-only.
                changes = {} if is_incremental else dict.fromkeys(topic.overrides.keys() - NATIVE_SETTINGS)
                changes |= _changed_settings(entries, TopicConfig.find, state.configs(topic), self._config)
                native = rpc.AlterConfigRequest(name, changes, calls.wait_ms, validate_only)
                return (await calls.change_topics(rpc.ALTER_CONFIG, native))[name]
            if kind == ConfigResource.GROUP:
                overrides = _group_overrides(state, name)
                changes = {} if is_incremental else dict.fromkeys(overrides)
                changes |= _changed_settings(entries, GroupConfig.find, overrides, self._config)
                user = request.connection.peer.user or ""
                group_request = rpc.AlterGroupConfigRequest(name, changes, validate_only, user)
                await calls.call(rpc.ALTER_GROUP_CONFIG, group_request)
                return {}
            self._settings_of(kind, name, request.connection.listener)  # It raises an error for a missing resource.
            # In Kafka, AlterConfigs keeps the static settings of a broker. Here, it keeps all that the request lacks.
            defaults = effective_configs({}, state.topic_defaults, 1)
            if changes := _changed_settings(entries, BrokerConfig.find_any, defaults, self._config):
                cluster_request = rpc.AlterClusterConfigRequest(changes, calls.wait_ms, validate_only)
                await calls.call(rpc.ALTER_CLUSTER_CONFIG, cluster_request)
            return {}

        results = await _apply_each(request.body["resources"], _resource_key, alter)
        _count_failures(
            request, ((name if kind == ConfigResource.TOPIC else "", one) for (kind, name), one in results.items())
        )
        return {
            "responses": [
                {"resource_type": kind, "resource_name": name, **result} for (kind, name), result in results.items()
            ]
        }

    # Partitions

    async def _elect_leaders(self, request: KafkaRequest) -> Message:
        calls = ControllerCalls(self._server, request)
        wanted = request.body["topic_partitions"]
        election = request.body.get("election_type", PREFERRED_ELECTION)
        results: dict[tuple[str, int], Message] = {
            (topic["topic"], number): {} for topic in wanted or () for number in topic["partitions"]
        }
        response: Message = {}
        try:
            if election not in _ELECTION_FAILURES:
                raise ProtocolError(f"The election type {election} is unknown.")
            state = await calls.current_state()
            keys = [(topic.name, one.partition) for topic, one in state.partitions()] if wanted is None else results
            before = _find_partitions(state, list(keys), results)
            ids = [(partition.topic_id, partition.partition) for partition in before.values()]
            elected = await calls.call(rpc.ELECT_LEADERS, rpc.ElectLeadersRequest(ids, election == UNCLEAN_ELECTION))
            after = _find_partitions(self._loader.state, before, {})
            for (key, partition), code in zip(before.items(), elected.errors, strict=True):
                if code == NotEnoughReplicas.code:
                    code = _ELECTION_FAILURES[election]
                elif not code and after.get(key, partition).leader_epoch == partition.leader_epoch:
                    code = ErrorCode.ELECTION_NOT_NEEDED
                if wanted is not None or code != ErrorCode.ELECTION_NOT_NEEDED:
                    results[key] = {"error_code": code}
        except RayQueueError as error:
            response = error_fields(error)
            results = dict.fromkeys(results, response)
        topics = _by_topic(results, "partition_id").items()
        return {**response, "replica_election_results": [{"topic": t, "partition_result": ps} for t, ps in topics]}

    async def _alter_reassignments(self, request: KafkaRequest) -> Message:
        """Moves partitions between brokers. A partition keeps its slot, so only the broker of each node id counts."""
        calls = ControllerCalls(self._server, request)
        may_resize = request.body.get("allow_replication_factor_change", True)
        wanted = [{"name": topic["name"], **one} for topic in request.body["topics"] for one in topic["partitions"]]
        targets, results = _distinct(wanted, lambda one: (one["name"], one["partition_index"]))
        changes = {}
        try:
            for key, partition in _find_partitions(await calls.current_state(), targets, results).items():
                nodes = targets[key]["replicas"]
                if nodes is not None and not may_resize and len(nodes) != len(partition.target or partition.replicas):
                    results[key] = error_fields(
                        InvalidReplicationFactor("The request must keep the replication factor.")
                    )
                else:
                    replicas = None if nodes is None else _assignment(nodes).replicas
                    changes[key] = rpc.Reassignment(partition.topic_id, partition.partition, replicas)
            native = await calls.call(rpc.REASSIGN_PARTITIONS, rpc.ReassignPartitionsRequest(list(changes.values())))
        except RayQueueError as error:
            return error_fields(error)
        results |= {key: _result_fields(one) for key, one in zip(changes, native.results, strict=True)}
        topics = [{"name": name, "partitions": ps} for name, ps in _by_topic(results, "partition_index").items()]
        return {"allow_replication_factor_change": may_resize, "responses": topics}

    def _list_reassignments(self, request: KafkaRequest) -> Message:
        state = self._loader.state
        topics = request.body["topics"]
        wanted = {(topic["name"], number) for topic in topics or () for number in topic["partition_indexes"]}
        results = {}
        for topic_id, number in sorted(state.reassigning):
            key = (state.topics_by_id[topic_id].name, number)
            partition = state.partition(topic_id, number)
            if topics is None or key in wanted:
                removing = [broker_id for broker_id in partition.replicas if broker_id not in partition.target]
                results[key] = {
                    "replicas": replica_nodes(state, partition, partition.replicas),
                    "adding_replicas": replica_nodes(state, partition, partition.adding),
                    "removing_replicas": replica_nodes(state, partition, removing),
                }
        return {
            "topics": [{"name": name, "partitions": ps} for name, ps in _by_topic(results, "partition_index").items()]
        }


# The entries of requests and responses


def _result_fields(result: rpc.NamedError) -> Message:
    return {"error_code": error_code(result.error), "error_message": result.message} if result.error else {}


def _count_failures(request: KafkaRequest, results: Iterable[tuple[str, Message]]) -> None:
    """Counts the rejections among the results of a change. Each result comes with the name of its topic, or ""."""
    failures = ((topic, result) for topic, result in results if result.get("error_code"))
    for topic, result in itertools.islice(failures, MAX_SHORT_LIST):
        request.connection.count_rejection(topic, from_code(result["error_code"], result["error_message"]))


def _distinct[Key: Hashable](
    entries: list[Message], key: Callable[[Message], Key]
) -> tuple[dict[Key, Message], dict[Key, Message]]:
    """Returns the entries whose key occurs once, and a failure for each other key."""
    counts = Counter(map(key, entries))
    failure = error_fields(ProtocolError("The request lists this entry more than once."))
    distinct = {key(entry): entry for entry in entries if counts[key(entry)] == 1}
    return distinct, {repeated: failure for repeated, count in counts.items() if count > 1}


async def _apply_each[Key: Hashable](
    entries: list[Message], key: Callable[[Message], Key], apply: Callable[[Message], Awaitable[Message]]
) -> dict[Key, Message]:
    """Applies the entries of a request one after the other, and returns the error fields for each key."""
    distinct, results = _distinct(entries, key)
    if len(distinct) > MAX_SHORT_LIST:
        failure = error_fields(ProtocolError(f"A request can change at most {MAX_SHORT_LIST} topics. Split it."))
        return results | dict.fromkeys(distinct, failure)
    for name, entry in distinct.items():
        try:
            results[name] = await apply(entry)
        except RayQueueError as error:
            results[name] = error_fields(error)
    return results


def _by_topic(results: Mapping[tuple[str, int], Message], number_field: str) -> dict[str, list[Message]]:
    topics: dict[str, list[Message]] = {}
    for (name, number), result in results.items():
        topics.setdefault(name, []).append({number_field: number, **result})
    return topics


def _find_partitions(
    state: ClusterState, keys: Iterable[tuple[str, int]], failures: dict[tuple[str, int], Message]
) -> dict[tuple[str, int], PartitionRecord]:
    """Returns the partitions that exist, and adds the others to `failures`."""
    found = {}
    for name, number in keys:
        if name in state.topics and 0 <= number < len(state.topics[name].partitions):
            found[name, number] = state.topics[name].partitions[number]
        else:
            failures[name, number] = {"error_code": UnknownTopicOrPartition.code}
    return found


def topic_spec(topic: Message, config: BrokerConfig) -> rpc.TopicSpec:
    count = topic["num_partitions"]
    factor = topic["replication_factor"]
    assignments = sorted(topic["assignments"], key=lambda one: one["partition_index"])
    if assignments and (count, factor) != (-1, -1):
        raise ProtocolError("With assignments, the number of partitions and the replication factor must be -1.")
    if [one["partition_index"] for one in assignments] != list(range(len(assignments))):
        raise InvalidReplicaAssignment("The assigned partitions must have consecutive numbers that start at 0.")
    configs = {entry["name"]: _value_of(entry, config) for entry in topic["configs"]}
    chosen = [_assignment(one["broker_ids"]) for one in assignments]
    key_column = configs.pop(KEY_COLUMN_SETTING, "")
    return rpc.TopicSpec(topic["name"], count, factor, configs, b"", key_column, uuid.uuid4().bytes, chosen)


def _serialized_schema(text: str) -> bytes:
    """Returns the schema for the value of the setting `schema`. This can be slow, so it runs on a thread."""
    if len(text) > MAX_SCHEMA_CHARACTERS:
        raise ConfigError(
            f"The setting {SCHEMA_SETTING!r} has {len(text)} characters, but the limit is {MAX_SCHEMA_CHARACTERS}. "
            "Create the topic with `rayqueue topic create` instead."
        )
    try:
        with rejecting_invalid_schemas():
            return serialize_schema(opaque_columns(parse_schema(text)))
    except SchemaMismatch as error:
        raise ConfigError(f"The setting {SCHEMA_SETTING!r} is invalid. {error}") from error


def _schema_settings(schema: SchemaDefinition) -> list[Message]:
    """Describes the current schema of a typed topic. This can be slow, so it runs on a thread."""
    values = {
        SCHEMA_SETTING: (format_schema(LogSchema(schema).declared.values()), "The columns of the typed topic."),
        KEY_COLUMN_SETTING: (schema.key_column, "The column that is the record key."),
    }
    return [
        _entry(
            name, ValueType.STRING, {Source.TOPIC: value.encode()[:MAX_SCHEMA_CHARACTERS].decode(errors="ignore")}, doc
        )
        | {"read_only": True}
        for name, (value, doc) in values.items()
        if value
    ]


def _assignment(nodes: list[int]) -> rpc.ReplicaAssignment:
    """Converts node ids to brokers. All replicas of a partition have the same slot, which the first node determines."""
    replicas = [node if node < 0 else broker_of(node) for node in nodes]  # The controller rejects a negative id.
    return rpc.ReplicaAssignment(replicas, slot_of(nodes[0]) if nodes else 0)


# Changes of settings


def _resource_key(resource: Message) -> tuple[int, str]:
    return resource["resource_type"], resource["resource_name"]


def _without_repeats(entries: list[Message]) -> list[Message]:
    if len({entry["name"] for entry in entries}) < len(entries):
        raise ProtocolError("A setting is given twice. Remove one of them.")
    return entries


def _value_of(entry: Message, config: BrokerConfig) -> str:
    """Returns the value to store for an entry.

    Kafka accepts any `max.message.bytes`, and the limit for requests then applies first. Native producers check their
    records against the stored value, so it is lowered to that limit.
    """
    name = entry["name"]
    value = entry["value"]
    if value is None:
        raise ConfigError(f"The setting {name!r} has no value.")
    if KAFKA_TOPIC_DEFAULTS.get(name, name) == "max.message.bytes" and _INT32_TEXT.fullmatch(value):
        return str(min(int(value), config.socket_request_max_bytes, MAX_RECORD_BYTES))
    return value


def _changed_settings(
    entries: list[Message], find: Callable[[str], Setting | None], current: Mapping[str, str], config: BrokerConfig
) -> dict[str, str | None]:
    """Converts the entries of a request to new values. `current` has the values that list operations start from."""
    changes: dict[str, str | None] = {}
    for entry in entries:
        name = entry["name"]
        declared = find(entry["name"])
        operation = entry.get("config_operation", AlterConfigOperation.SET)
        if name in (SCHEMA_SETTING, KEY_COLUMN_SETTING):
            raise ConfigError(
                f"The setting {name!r} can be given only when a topic is created. To change a schema, run "
                "`rayqueue topic alter-schema`."
            )
        if entry["value"] is None and operation != AlterConfigOperation.DELETE:
            raise ProtocolError(f"The setting {name!r} has no value.")
        if operation == AlterConfigOperation.SET:
            changes[name] = _value_of(entry, config)
        elif operation == AlterConfigOperation.DELETE:
            if declared is not None:  # A setting that rayqueue lacks is never set.
                changes[name] = None
        elif operation not in (AlterConfigOperation.APPEND, AlterConfigOperation.SUBTRACT):
            raise ProtocolError(f"The operation {operation} for the setting {name!r} is unknown.")
        elif declared is None or declared.name not in _LIST_SETTINGS:
            raise ConfigError(f"Cannot append to or subtract from the setting {name!r}, which is not a list.")
        else:
            items = set(split_list(current[declared.name]))
            given = set(split_list(entry["value"]))
            changes[name] = ",".join(
                sorted(items | given if operation == AlterConfigOperation.APPEND else items - given)
            )
    return changes


# Descriptions of settings


def _entry(name: str, kind: ValueType, values: Mapping[Source, str | None], doc: str | None = None) -> Message:
    """Describes a setting. `values` has its value in each source that defines it, in the order of precedence."""
    synonyms = [{"name": name, "value": value, "source": source} for source, value in values.items()]
    return {
        "name": name,
        "value": synonyms[0]["value"],
        "config_source": synonyms[0]["source"],
        "config_type": kind,
        "is_sensitive": kind is ValueType.PASSWORD,
        "synonyms": synonyms,
        "documentation": doc,
    }


def _value_type(name: str, value: Any) -> ValueType:
    types = {bool: ValueType.BOOLEAN, int: ValueType.LONG, float: ValueType.DOUBLE}
    return ValueType.LIST if name in _LIST_SETTINGS else types.get(type(value), ValueType.STRING)


def _topic_settings(state: ClusterState, overrides: Mapping[str, str], factor: int) -> list[Message]:
    built_in = effective_configs({}, {}, factor)
    sources = {Source.TOPIC: overrides, Source.DYNAMIC_DEFAULT_BROKER: state.topic_defaults, Source.DEFAULT: built_in}
    effective = effective_configs(overrides, state.topic_defaults, factor)
    entries = []
    for name, setting in TopicConfig.settings().items():
        values = {source: _kafka_value(name, given[name]) for source, given in sources.items() if name in given}
        entry = _entry(name, _value_type(name, setting.default), values, setting.doc)
        # MirrorMaker does not copy a read-only setting, so Kafka never receives a name that it would reject.
        entries.append(entry | {"value": _kafka_value(name, effective[name]), "read_only": name in NATIVE_SETTINGS})
    return entries


def _group_overrides(state: ClusterState, group_id: str) -> Mapping[str, str]:
    if not group_id:
        raise ProtocolError("The group id is empty. The defaults of groups are the cluster's group.share.* settings.")
    return state.group_overrides.get(group_id, {})


def _group_settings(state: ClusterState, group_id: str) -> list[Message]:
    overrides = _group_overrides(state, group_id)
    defaults = state.group_defaults(group_id)
    built_ins = state.group_built_ins(group_id)
    entries = []
    for name, setting in GroupConfig.settings().items():
        values = {Source.GROUP: overrides[name]} if name in overrides else {}
        if name in defaults:
            values[Source.DYNAMIC_DEFAULT_BROKER] = defaults[name]
        values[Source.DEFAULT] = built_ins.get(name, to_text(setting.default))
        entries.append(_entry(name, _value_type(name, setting.default), values, setting.doc))
    return entries


def _kafka_value(name: str, value: str) -> str:
    return "uncompressed" if (name, value) == ("compression.type", "none") else value


def _cluster_settings(state: ClusterState) -> list[Message]:
    """Describes the broker settings and the topic defaults. A default also appears under its name in Kafka."""
    factor = topic_size(state, rpc.TopicSpec("", -1, -1, {}, b"", ""))[1]
    defaults = {entry["name"]: entry for entry in _topic_settings(state, {}, factor)}
    renamed = [defaults[name] | {"name": kafka_name} for kafka_name, name in KAFKA_TOPIC_DEFAULTS.items()]
    own = [_broker_setting(state, setting) for setting in (BrokerConfig.settings() | default_settings()).values()]
    return [*own, *defaults.values(), *renamed]


def _broker_setting(state: ClusterState, setting: Setting) -> Message:
    if setting.secret:
        return _entry(setting.name, ValueType.PASSWORD, {Source.STATIC_BROKER: None}, setting.doc) | {"read_only": True}
    values: dict[Source, str | None] = {}
    if setting.name in state.settings.values:
        values[Source.DYNAMIC_DEFAULT_BROKER] = state.settings.values[setting.name]
    values[Source.DEFAULT] = None if setting.default is None else to_text(setting.default)
    typed_value = getattr(state.config, setting.attribute, setting.default)  # A group default is not an attribute.
    return _entry(setting.name, _value_type(setting.name, typed_value), values, setting.doc)
