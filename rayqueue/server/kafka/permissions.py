"""What a user needs for each of Kafka's APIs. A server refuses to register an API that is missing here.

Most requests list topics, groups or other *items*, and Kafka reports an error for each item that is denied. The session
removes those items before it calls the handler, and adds their errors to the response. A handler therefore never sees
them. A few handlers check their items themselves, because they keep them in a session or are on the record path.

Source: the table "Operations and Resources on Protocols" in Kafka's documentation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import (
    NO_TOPIC_ID,
    ConfigResource,
    ErrorCode,
    KafkaApi,
    UnknownTopicId,
    error_code,
)
from rayqueue.common.protocol.kafka.codec import Message, Steps
from rayqueue.common.security.acls import CLUSTER_NAME, OPERATIONS, Operation, ResourceType
from rayqueue.common.security.caller import Action, Caller, UnresolvedTopicId
from rayqueue.errors import RayQueueError, TopicAuthorizationFailed
from rayqueue.server.network.permissions import (
    ALTER,
    ALTER_CONFIGS,
    DELETE,
    DESCRIBE,
    DESCRIBE_CONFIGS,
    GROUP,
    READ,
    TOPIC,
    TRANSACTIONAL_ID,
    WRITE,
    configure_group,
    create_topic,
    may_list_group,
)
from rayqueue.server.network.scheduler import ITEMS_PER_STEP

Needs = Callable[[Any], Iterable[Action]]

TRANSACTION_KEY_TYPE = 1
_AUDITED_ITEMS = 100
# The fields with which the various requests identify an item, and list the partitions of a topic.
_IDENTITY_FIELDS = (
    "name",
    "topic",
    "topic_name",
    "topic_id",
    "group_id",
    "producer_id",
    "resource_type",
    "resource_name",
    "entity",
)
_PARTITION_LISTS = ("partitions", "partition_indexes")


def _nothing(_: Any) -> Iterable[Action]:
    return ()


@dataclass(frozen=True)
class Items:
    """A list in a request for whose entries the response has separate errors.

    Attributes:
        request_fields: The names of the lists. A version need not have all of them.
        response_field: The name of the list in the response that has an entry for each item.
        needs: Returns the actions for one item.
        are_atomic: Whether the denial of one item also prevents the others, which get `OPERATION_NOT_ATTEMPTED`.
    """

    request_fields: tuple[str, ...]
    response_field: str
    needs: Needs = _nothing
    are_atomic: bool = False


@dataclass(frozen=True)
class KafkaPermission:
    """What a user needs for an API.

    Attributes:
        needs: Returns the actions for the body of a request. If one is denied, the request and all of its items fail.
        items: Returns the items of a body, or None if this version has none.
        restrict: Receives the caller, the body and the response, and removes what the user may not see.
        audit: Describes a body for the audit log, without secrets. Only an administrative change has it.
    """

    needs: Needs = _nothing
    items: Callable[[Message], Items | None] = lambda _: None
    restrict: Callable[[Caller, Message, Message], None] | None = None
    audit: Callable[[Message], str] | None = None


class Authorization:
    """The check of one request of a user.

    Attributes:
        error: The reason why the request or one of its items was denied, or None.
        has_allowed_item: Whether an item remains for the handler.
    """

    def __init__(self, api: KafkaApi, caller: Caller, body: Message) -> None:
        self.error: RayQueueError | None = None
        self.has_allowed_item = False
        self._permission = PERMISSIONS[api]
        self._caller = caller
        self._body = body
        self._items = self._permission.items(body)
        self._failures: list[Message] = []

    def check(self) -> Steps[Message | None]:
        """Removes the denied items from the body. Returns the response if the whole request is denied, or else None."""
        denial = self._caller.find_denial(self._permission.needs(self._body))
        if self._items is not None:
            for field in filter(self._body.get, self._items.request_fields):
                self._body[field] = yield from self._allowed_items(self._body[field], self._items.needs, denial)
            if self._items.are_atomic and self._failures and denial is None:
                skipped = {"error_code": ErrorCode.OPERATION_NOT_ATTEMPTED}
                for field in self._items.request_fields:
                    self._failures += [_failed_item(item, skipped) for item in self._body[field]]
                return self._with_failures({})
        if denial is None:
            return None
        self.error = denial
        return self._with_failures(_error_fields(denial) | {"producer_id": -1, "producer_epoch": -1})

    def _allowed_items(self, items: list[Any], needs: Needs, denial: RayQueueError | None) -> Steps[list[Any]]:
        allowed = []
        for number, item in enumerate(items, 1):
            if (error := denial or self._caller.find_denial(needs(item))) is None:
                allowed.append(item)
                self.has_allowed_item = True
            else:
                self._failures.append(_failed_item(item, _error_fields(error)))
                self.error = error
            if not number % ITEMS_PER_STEP:
                yield
        return allowed

    def finish(self, response: Message) -> Message:
        """Completes the handler's response."""
        if self._permission.restrict is not None:
            self._permission.restrict(self._caller, self._body, response)
        return self._with_failures(response)

    def _with_failures(self, response: Message) -> Message:
        if self._items is None or not self._failures:
            return response
        field = self._items.response_field
        return response | {field: [*response.get(field, ()), *self._failures]}


def denial_code(error: RayQueueError) -> int:
    """Returns Kafka's code for an error of `Caller.require`."""
    return UnknownTopicId.code if isinstance(error, UnresolvedTopicId) else error_code(error.code)


def authorized_operations(caller: Caller | None, kind: ResourceType, name: str = CLUSTER_NAME) -> int:
    """Returns a bit for each operation that a client may perform on a resource (KIP-430)."""
    allowed = (operation for operation in OPERATIONS[kind] if caller is None or caller.may(operation, kind, name))
    return sum(1 << apis.ACL_OPERATIONS[operation] for operation in allowed)


# --- The entries for denied items ---


def _error_fields(error: RayQueueError) -> Message:
    return {"error_code": denial_code(error), "error_message": str(error)}


def _failed_item(item: Message | str, failure: Message) -> Message:
    """Returns an item's entry in a response. It has the fields of all APIs, and the codec picks those that it needs."""
    if isinstance(item, str):
        names = dict.fromkeys(("name", "group_id", "transactional_id", "key"), item)
        return failure | names | {"node_id": -1, "port": -1}
    identity = {field: item[field] for field in _IDENTITY_FIELDS if field in item} | {"user": item.get("name")}
    if "producer_id" in item:  # Only the entry for a marker lists topics.
        return identity | {"topics": [_failed_item(topic, failure) for topic in item["topics"]]}
    common = failure | dict.fromkeys(("low_watermark", "committed_offset", "start_offset"), -1)
    common["partition_error_code"] = failure["error_code"]
    entries = next((item[field] for field in _PARTITION_LISTS if field in item), ())
    numbers = (one if isinstance(one, int) else one.get("partition_index", one.get("partition")) for one in entries)
    partitions = [
        {**common, "partition_index": number, "partition": number, "partition_id": number} for number in numbers
    ]
    return failure | identity | dict.fromkeys(("partitions", "results_by_partition", "partition_result"), partitions)


# --- What requests and items need ---


def _topic_of(item: Message | str) -> str | bytes:
    """Returns the name of the topic that an item is about, or its id if the item has no name."""
    if isinstance(item, str):
        return item
    name = next((item[field] for field in ("name", "topic", "topic_name") if field in item), None)
    return item.get("topic_id", NO_TOPIC_ID) if name is None else name


def _topic(operation: Operation) -> Needs:
    return lambda item: [Action(operation, TOPIC, _topic_of(item))]


def _group(operation: Operation) -> Needs:
    return lambda item: [Action(operation, GROUP, item if isinstance(item, str) else item["group_id"] or "")]


def _transactional_id(field: str = "transactional_id") -> Needs:
    return lambda body: [Action(WRITE, TRANSACTIONAL_ID, body[field])]


def _cluster(operation: Operation) -> Needs:
    return lambda _: [Action(operation)]


def _each(request_field: str, response_field: str, needs: Needs = _nothing) -> Callable[[Message], Items]:
    items = Items((request_field,), response_field, needs)
    return lambda _: items


def _coordinator_key(body: Message, key: str) -> Action:
    return Action(DESCRIBE, TRANSACTIONAL_ID if body.get("key_type") == TRANSACTION_KEY_TYPE else GROUP, key)


def _coordinator_keys(body: Message) -> Items | None:
    if "coordinator_keys" not in body:
        return None
    return Items(("coordinator_keys",), "coordinators", lambda key: [_coordinator_key(body, key)])


def _heartbeat(body: Message) -> Iterator[Action]:
    yield Action(READ, GROUP, body["group_id"])
    yield from (Action(DESCRIBE, TOPIC, name) for name in body["subscribed_topic_names"] or ())


def _init_producer_id(body: Message) -> Iterator[Action]:
    if body["transactional_id"] is None:
        yield Action(Operation.IDEMPOTENT_WRITE)
    else:
        yield Action(WRITE, TRANSACTIONAL_ID, body["transactional_id"])


def _transactional_offsets(body: Message) -> Iterator[Action]:
    yield Action(WRITE, TRANSACTIONAL_ID, body["transactional_id"])
    yield Action(READ, GROUP, body["group_id"])


def _settings(item: Message) -> dict[str, str | None]:
    return {entry["name"]: entry["value"] for entry in item["configs"]}


def _new_topic(topic: Message) -> Iterable[Action]:
    return create_topic(topic["name"], _settings(topic))


def _config_resource(operation: Operation) -> Needs:
    def needs(resource: Message) -> Iterable[Action]:
        kind = resource["resource_type"]
        name = resource["resource_name"]
        if kind == ConfigResource.TOPIC:
            return [Action(operation, TOPIC, name)]
        if kind != ConfigResource.GROUP:
            return [Action(operation)]
        if operation is DESCRIBE_CONFIGS:
            return [Action(operation, GROUP, name)]
        return configure_group(name, _settings(resource))

    return needs


def _offset_fetch_items(body: Message) -> Items:
    if "groups" in body:
        return Items(("groups",), "groups", _group(DESCRIBE))
    return Items(("topics",), "topics", _topic(DESCRIBE))


# --- Restrictions of responses ---


def _visible_topics(caller: Caller, topics: Iterable[Message]) -> list[Message]:
    return [topic for topic in topics if caller.may(DESCRIBE, TOPIC, _topic_of(topic))]


def _restrict_group_offsets(caller: Caller, body: Message, response: Message) -> None:
    """Removes the offsets of forbidden topics. A forbidden topic that the request names gets an error."""
    named = {group["group_id"]: group["topics"] for group in body.get("groups", ())}
    for group in response.get("groups", [response]):
        group["topics"] = _visible_topics(caller, group.get("topics", ()))
        for topic in named.get(group.get("group_id")) or ():
            if (error := caller.find_denial(_topic(DESCRIBE)(topic))) is not None:
                group["topics"].append(_failed_item(topic, _error_fields(error)))


def _restrict_groups(caller: Caller, _: Message, response: Message) -> None:
    response["groups"] = [group for group in response.get("groups", ()) if may_list_group(caller, group["group_id"])]


def _restrict_members(caller: Caller, _: Message, response: Message) -> None:
    """Fails a group that is assigned a forbidden topic, because a partial assignment would look like a complete one."""
    groups = response.get("groups", [])
    for position, group in enumerate(groups):
        assigned = []
        for member in group.get("members", ()):
            names = member["subscribed_topic_names"]
            member["subscribed_topic_names"] = [name for name in names if caller.may(DESCRIBE, TOPIC, name)]
            for field in member.keys() & {"assignment", "target_assignment"}:
                assigned += member[field]["topic_partitions"]
        if len(_visible_topics(caller, assigned)) < len(assigned):
            error = TopicAuthorizationFailed("The group is assigned a topic that the user may not describe.")
            groups[position] = {"group_id": group["group_id"], **_error_fields(error)}


def _restrict_transactions(caller: Caller, _: Message, response: Message) -> None:
    states = response.get("transaction_states", ())
    response["transaction_states"] = [
        state | {"topics": _visible_topics(caller, state.get("topics", ()))}
        for state in states
        if caller.may(DESCRIBE, TRANSACTIONAL_ID, state["transactional_id"])
    ]


# --- Entries of the audit log ---


def _listed(*fields: str, describe: Callable[[Any], object] = _topic_of) -> Callable[[Message], str]:
    """Describes the items in those of the lists that a body has."""

    def audit(body: Message) -> str:
        items = [describe(item) for field in fields for item in (body.get(field) or ())[:_AUDITED_ITEMS]]
        details = [f"{field}={body[field]!r}" for field in ("group_id", "validate_only") if field in body]
        return " ".join([*details, str(items)])

    return audit


def _setting_names(resource: Message) -> object:
    return resource["resource_name"], [entry["name"] for entry in resource["configs"][:_AUDITED_ITEMS]]


def _quota_fields(entry: Message) -> object:
    return entry["entity"][:2], entry["ops"][:_AUDITED_ITEMS]


def _acl_fields(entry: Message) -> str:
    operation = next((name for name, code in apis.ACL_OPERATIONS.items() if code == entry["operation"]), "any")
    return " ".join(f"{field}={value}" for field, value in (entry | {"operation": operation}).items())


# The handler of such an API checks each topic itself.
BY_HANDLER = KafkaPermission()
_GROUP_MEMBER = KafkaPermission(_group(READ))
_QUERY = KafkaPermission(items=_each("topics", "topics", _topic(DESCRIBE)))
_DESCRIBE_MEMBERS = KafkaPermission(items=_each("group_ids", "groups", _group(DESCRIBE)), restrict=_restrict_members)
_ALTER_CONFIGS = KafkaPermission(
    items=_each("resources", "responses", _config_resource(ALTER_CONFIGS)),
    audit=_listed("resources", describe=_setting_names),
)

PERMISSIONS: dict[KafkaApi, KafkaPermission] = {
    # Metadata. Every user can list the nodes.
    apis.METADATA: BY_HANDLER,
    apis.DESCRIBE_TOPIC_PARTITIONS: BY_HANDLER,
    apis.DESCRIBE_CLUSTER: KafkaPermission(),
    apis.FIND_COORDINATOR: KafkaPermission(
        lambda body: [_coordinator_key(body, body["key"])] if "key" in body else [], _coordinator_keys
    ),
    # Records
    apis.PRODUCE: BY_HANDLER,
    apis.FETCH: BY_HANDLER,
    apis.LIST_OFFSETS: _QUERY,
    apis.OFFSET_FOR_LEADER_EPOCH: _QUERY,
    apis.DELETE_RECORDS: KafkaPermission(items=_each("topics", "topics", _topic(DELETE)), audit=_listed("topics")),
    apis.DESCRIBE_LOG_DIRS: KafkaPermission(_cluster(DESCRIBE)),
    # Consumer groups
    apis.JOIN_GROUP: _GROUP_MEMBER,
    apis.SYNC_GROUP: _GROUP_MEMBER,
    apis.HEARTBEAT: _GROUP_MEMBER,
    apis.LEAVE_GROUP: _GROUP_MEMBER,
    apis.CONSUMER_GROUP_HEARTBEAT: KafkaPermission(_heartbeat),
    apis.OFFSET_COMMIT: KafkaPermission(_group(READ), _each("topics", "topics", _topic(READ))),
    apis.OFFSET_FETCH: KafkaPermission(
        lambda body: () if "groups" in body else _group(DESCRIBE)(body), _offset_fetch_items, _restrict_group_offsets
    ),
    apis.OFFSET_DELETE: KafkaPermission(
        _group(DELETE), _each("topics", "topics", _topic(READ)), audit=_listed("topics")
    ),
    apis.LIST_GROUPS: KafkaPermission(restrict=_restrict_groups),
    apis.DESCRIBE_GROUPS: KafkaPermission(items=_each("groups", "groups", _group(DESCRIBE))),
    apis.CONSUMER_GROUP_DESCRIBE: _DESCRIBE_MEMBERS,
    apis.DELETE_GROUPS: KafkaPermission(
        items=_each("groups_names", "results", _group(DELETE)), audit=_listed("groups_names")
    ),
    # Producer ids and transactions
    apis.INIT_PRODUCER_ID: KafkaPermission(_init_producer_id),
    apis.ADD_PARTITIONS_TO_TXN: KafkaPermission(
        _transactional_id("v3_and_below_transactional_id"),
        # After a denial, Java's producer assumes that no transaction has started, and aborts without a request.
        lambda _: Items(("v3_and_below_topics",), "results_by_topic_v3_and_below", _topic(WRITE), are_atomic=True),
    ),
    apis.ADD_OFFSETS_TO_TXN: KafkaPermission(_transactional_offsets),
    apis.END_TXN: KafkaPermission(_transactional_id()),
    apis.TXN_OFFSET_COMMIT: KafkaPermission(_transactional_offsets, _each("topics", "topics", _topic(READ))),
    apis.LIST_TRANSACTIONS: KafkaPermission(restrict=_restrict_transactions),
    apis.DESCRIBE_TRANSACTIONS: KafkaPermission(
        items=_each("transactional_ids", "transaction_states", lambda one: [Action(DESCRIBE, TRANSACTIONAL_ID, one)]),
        restrict=_restrict_transactions,
    ),
    apis.DESCRIBE_PRODUCERS: KafkaPermission(items=_each("topics", "topics", _topic(READ))),
    apis.WRITE_TXN_MARKERS: KafkaPermission(
        _cluster(ALTER), _each("markers", "markers"), audit=_listed("markers", describe=lambda one: one["producer_id"])
    ),
    # Share groups. The handlers check the topics of a share session.
    apis.SHARE_GROUP_HEARTBEAT: KafkaPermission(_heartbeat),
    apis.SHARE_FETCH: _GROUP_MEMBER,
    apis.SHARE_ACKNOWLEDGE: _GROUP_MEMBER,
    apis.SHARE_GROUP_DESCRIBE: _DESCRIBE_MEMBERS,
    apis.DESCRIBE_SHARE_GROUP_OFFSETS: KafkaPermission(
        items=_each("groups", "groups", _group(DESCRIBE)), restrict=_restrict_group_offsets
    ),
    apis.ALTER_SHARE_GROUP_OFFSETS: KafkaPermission(
        _group(READ), _each("topics", "responses", _topic(READ)), audit=_listed("topics")
    ),
    apis.DELETE_SHARE_GROUP_OFFSETS: KafkaPermission(
        _group(DELETE), _each("topics", "responses", _topic(READ)), audit=_listed("topics")
    ),
    # Administration
    apis.CREATE_TOPICS: KafkaPermission(items=_each("topics", "topics", _new_topic), audit=_listed("topics")),
    apis.DELETE_TOPICS: KafkaPermission(
        items=lambda _: Items(("topics", "topic_names"), "responses", _topic(DELETE)),
        audit=_listed("topics", "topic_names"),
    ),
    apis.CREATE_PARTITIONS: KafkaPermission(items=_each("topics", "results", _topic(ALTER)), audit=_listed("topics")),
    apis.LIST_CONFIG_RESOURCES: KafkaPermission(_cluster(DESCRIBE_CONFIGS)),
    apis.DESCRIBE_CONFIGS: KafkaPermission(items=_each("resources", "results", _config_resource(DESCRIBE_CONFIGS))),
    apis.ALTER_CONFIGS: _ALTER_CONFIGS,
    apis.INCREMENTAL_ALTER_CONFIGS: _ALTER_CONFIGS,
    apis.ELECT_LEADERS: KafkaPermission(
        _cluster(ALTER), _each("topic_partitions", "replica_election_results"), audit=_listed("topic_partitions")
    ),
    apis.ALTER_PARTITION_REASSIGNMENTS: KafkaPermission(
        _cluster(ALTER), _each("topics", "responses"), audit=_listed("topics")
    ),
    apis.LIST_PARTITION_REASSIGNMENTS: KafkaPermission(_cluster(DESCRIBE)),
    # Users, ACLs and quotas
    apis.DESCRIBE_CLIENT_QUOTAS: KafkaPermission(_cluster(DESCRIBE_CONFIGS)),
    apis.ALTER_CLIENT_QUOTAS: KafkaPermission(
        _cluster(ALTER_CONFIGS), _each("entries", "entries"), audit=_listed("entries", describe=_quota_fields)
    ),
    apis.DESCRIBE_ACLS: KafkaPermission(_cluster(DESCRIBE)),
    apis.CREATE_ACLS: KafkaPermission(
        _cluster(ALTER), _each("creations", "results"), audit=_listed("creations", describe=_acl_fields)
    ),
    apis.DELETE_ACLS: KafkaPermission(
        _cluster(ALTER), _each("filters", "filter_results"), audit=_listed("filters", describe=_acl_fields)
    ),
    apis.DESCRIBE_USER_SCRAM_CREDENTIALS: KafkaPermission(_cluster(DESCRIBE), _each("users", "results")),
    apis.ALTER_USER_SCRAM_CREDENTIALS: KafkaPermission(
        _cluster(ALTER),
        lambda _: Items(("deletions", "upsertions"), "results"),
        audit=_listed("deletions", "upsertions"),
    ),
}
