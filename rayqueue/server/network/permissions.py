"""What a user needs for each native API. A server refuses to register an API for clients that is missing here.

The permissions are those of the corresponding requests in Kafka. `server.kafka.permissions` has the table for Kafka's
protocol, and `docs/security.md` has both from the user's point of view.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from rayqueue.common.config.group import DEAD_LETTER_SETTING, SOURCES_SETTING
from rayqueue.common.config.names import INTERNAL_TOPICS, dead_letter_queue_name
from rayqueue.common.config.topic import QUEUE_FORMAT, split_list
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol import (
    backlog,
    backup,
    controller,
    groups,
    health,
    registry,
    replica,
    security,
    share,
    stages,
    tiering,
    transactions,
    tunnels,
)
from rayqueue.common.protocol.api import Api
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action, Caller
from rayqueue.server.network.access import Permission

ALTER = Operation.ALTER
ALTER_CONFIGS = Operation.ALTER_CONFIGS
CREATE = Operation.CREATE
DELETE = Operation.DELETE
DESCRIBE = Operation.DESCRIBE
DESCRIBE_CONFIGS = Operation.DESCRIBE_CONFIGS
READ = Operation.READ
WRITE = Operation.WRITE
TOPIC = ResourceType.TOPIC
GROUP = ResourceType.GROUP
TRANSACTIONAL_ID = ResourceType.TRANSACTIONAL_ID

Needs = Callable[[Any, ClusterState], Iterable[Action]]


# --- What requests need ---


def _nothing(request: Any, state: ClusterState) -> Iterable[Action]:
    return ()


def _cluster(operation: Operation) -> Needs:
    return lambda request, state: [Action(operation)]


def _named_topic(operation: Operation) -> Needs:
    return lambda request, state: [Action(operation, TOPIC, request.name)]


def _topic_id(operation: Operation) -> Needs:
    return lambda request, state: [Action(operation, TOPIC, request.topic_id)]


def _queried_topics(operation: Operation) -> Needs:
    return lambda request, state: _topics_of(operation, request.queries)


def _group(operation: Operation) -> Needs:
    return lambda request, state: [Action(operation, GROUP, request.group_id)]


def _transactional_id(operation: Operation) -> Needs:
    return lambda request, state: [Action(operation, TRANSACTIONAL_ID, request.transactional_id)]


def _topics(operation: Operation, keys: Iterable[str | bytes] | None) -> Iterator[Action]:
    return (Action(operation, TOPIC, key) for key in dict.fromkeys(keys or ()))


def _topics_of(operation: Operation, partitions: Iterable[Any] | None) -> Iterator[Action]:
    return _topics(operation, [one.topic_id for one in partitions or ()])


def _find_coordinator(request: groups.FindGroupCoordinatorRequest, state: ClusterState) -> Iterator[Action]:
    if request.shard < 0:  # A client that lists the groups asks for each shard.
        yield Action(DESCRIBE, TRANSACTIONAL_ID if request.is_transactional_id else GROUP, request.group_id)


def _heartbeat(request: Any, state: ClusterState) -> Iterator[Action]:
    yield Action(READ, GROUP, request.group_id)
    yield from _topics(DESCRIBE, request.topics)


def _commit(request: Any, state: ClusterState) -> Iterator[Action]:
    yield Action(READ, GROUP, request.group_id)
    yield from _topics_of(READ, request.offsets)


def _transactional_commit(request: transactions.TransactionalCommitRequest, state: ClusterState) -> Iterator[Action]:
    yield Action(WRITE, TRANSACTIONAL_ID, request.transactional_id)
    yield from _commit(request, state)


def _abort_hanging(request: transactions.AbortHangingRequest, state: ClusterState) -> Iterator[Action]:
    """Without an id, the request can discard the records of any producer. Kafka's `WriteTxnMarkers` needs the same."""
    if request.transactional_id:
        yield Action(WRITE, TRANSACTIONAL_ID, request.transactional_id)
    else:
        yield Action(ALTER)


def _fetch_offsets(request: groups.OffsetFetchRequest, state: ClusterState) -> Iterator[Action]:
    yield Action(DESCRIBE, GROUP, request.group_id)
    yield from _topics_of(DESCRIBE, request.partitions)


def _delete_group(request: groups.DeleteGroupRequest, state: ClusterState) -> Iterator[Action]:
    yield Action(DELETE, GROUP, request.group_id)
    yield from _topics_of(READ, request.partitions)


def _update_stage(request: stages.UpdateStageRequest, state: ClusterState) -> Iterator[Action]:
    """A user who may read with a group can already take its partitions and move its offsets."""
    yield Action(READ, GROUP, request.group_id)
    if request.deployment is not None:
        yield Action(READ, TOPIC, request.deployment.source)
        yield from _topics(WRITE, request.deployment.targets)  # The targets decide which stages wait for each other.
    yield from _topics(READ, [topic_id for topic_id, _, _ in request.first_offsets])
    yield from _topics_of(DESCRIBE, request.letters)
    if request.change is not None:  # It outlasts a deployment, so it needs the permissions of a seek.
        yield Action(READ, TOPIC, request.change.source)


def _check_room(request: backlog.CheckRoomRequest, state: ClusterState) -> Iterator[Action]:
    yield Action(READ, GROUP, request.group_id)
    yield from _topics(WRITE, request.targets)


def _share_fetch(request: share.ShareFetchRequest, state: ClusterState) -> Iterator[Action]:
    yield Action(READ, GROUP, request.group_id)
    yield from _topics_of(READ, [*request.partitions, *(held.partition for held in request.held or ())])


def _share_acknowledge(request: share.ShareAcknowledgeRequest, state: ClusterState) -> Iterator[Action]:
    yield Action(READ, GROUP, request.group_id)
    yield Action(READ, TOPIC, request.partition.topic_id)


def _alter_share_offsets(request: share.AlterShareOffsetsRequest, state: ClusterState) -> Iterator[Action]:
    yield Action(READ if request.deleted_topics == [] else DELETE, GROUP, request.group_id)
    if request.offsets:
        yield Action(READ, GROUP, request.group_id)
    yield from _topics_of(READ, [offset.partition for offset in request.offsets])
    yield from _topics(READ, request.deleted_topics)


def _setting(settings: Mapping[str, str | None], name: str) -> Iterator[str]:
    """Yields the values of a setting. A request can spell its name with underscores, and can repeat it that way."""
    return (value for key, value in settings.items() if value and key.replace("_", ".") == name)


def create_topic(name: str, settings: Mapping[str, str | None]) -> Iterator[Action]:
    """Yields what a new topic needs. A queue takes over the group with its name, and its deletion resets that group."""
    yield Action(CREATE, TOPIC, name)
    if any(value != "false" for value in _setting(settings, "queue.enable")):
        yield Action(ALTER_CONFIGS, GROUP, name)


def _create_topics(request: controller.CreateTopicsRequest, state: ClusterState) -> Iterator[Action]:
    return (action for topic in request.topics for action in create_topic(topic.name, topic.configs))


def configure_group(group_id: str, settings: Mapping[str, str | None]) -> Iterator[Action]:
    """Yields what a change of a group's settings needs. The leader checks the source when it writes a dead letter."""
    yield Action(ALTER_CONFIGS, GROUP, group_id)
    yield from _topics(WRITE, _setting(settings, DEAD_LETTER_SETTING))
    for sources in _setting(settings, SOURCES_SETTING):
        yield from _topics(READ, split_list(sources))


def _queue_settings(state: ClusterState, name: str) -> dict[str, str]:
    """Returns the effective settings of a queue. Storing a format is a change even if it is the default one."""
    return {**state.configs(state.topics[name]), QUEUE_FORMAT: state.queue_format(name)}


def _open_queue(request: controller.OpenQueueRequest, state: ClusterState) -> Iterator[Action]:
    """A user of an existing queue may pass the settings that the queue already has."""
    name = request.name
    topic = state.topics.get(request.name)
    dead_letters = dead_letter_queue_name(request.name)
    yield Action(DESCRIBE, TOPIC, name)
    if topic is None:
        yield from _topics(CREATE, [name, dead_letters])
        if dead_letters in state.topics:  # The new queue would write to a queue that can belong to another user.
            yield Action(WRITE, TOPIC, dead_letters)
    elif not request.topic_configs.items() <= _queue_settings(state, name).items():
        yield Action(ALTER_CONFIGS, TOPIC, name)
    if dead_letters not in state.topics and dead_letters in _setting(request.group_configs, DEAD_LETTER_SETTING):
        yield Action(CREATE, TOPIC, dead_letters)
    # The creation of a queue sets the settings of its group, which may exist already.
    if topic is None or not request.group_configs.items() <= state.group_overrides.get(name, {}).items():
        yield from configure_group(name, request.group_configs)


def delete_topic(state: ClusterState, name: str) -> Iterator[Action]:
    """Yields the actions for the deletion of a topic. A queue is deleted together with its dead letters."""
    yield Action(DELETE, TOPIC, name)
    if (letters := state.dead_letter_queue(name)) is not None:
        yield Action(DELETE, TOPIC, letters)


def _delete_topics(request: controller.DeleteTopicsRequest, state: ClusterState) -> Iterator[Action]:
    for name in request.names:
        yield from delete_topic(state, name)


def _restore_topic(request: tiering.RestoreTopicRequest, state: ClusterState) -> Iterator[Action]:
    yield Action(ALTER)  # The brokers read any location with their own credentials.
    yield Action(CREATE, TOPIC, request.name)


# --- Changes of requests ---


def _limit_auto_create(caller: Caller, request: controller.MetadataRequest) -> None:
    names = request.topics or ()
    request.auto_create &= all(caller.may(CREATE, TOPIC, name) and caller.may(DESCRIBE, TOPIC, name) for name in names)


def _limit_hold(caller: Caller, request: stages.UpdateStageRequest) -> None:
    """A hold can stop the writers of a topic, which a user who may only read it must not be able to do."""
    if request.deployment is not None:
        source = request.deployment.source
        request.holds_source &= any(caller.may(operation, TOPIC, source) for operation in (WRITE, ALTER, ALTER_CONFIGS))


def _set_user(caller: Caller, request: controller.AlterGroupConfigRequest | controller.OpenQueueRequest) -> None:
    request.user = caller.user


# --- Restrictions of responses ---


def _visible(caller: Caller, entries: Iterable[Any]) -> list[Any]:
    """Returns the entries whose `topic_id` the user may describe."""
    entries = list(entries)
    topic_ids = {key for key in {entry.topic_id for entry in entries} if caller.may(DESCRIBE, TOPIC, key)}
    return [entry for entry in entries if entry.topic_id in topic_ids]


def _restrict_metadata(
    caller: Caller, request: controller.MetadataRequest, response: controller.MetadataResponse
) -> controller.MetadataResponse:
    def is_visible(name: str) -> bool:  # A client counts the shards of the coordinators in the internal topics.
        return name in INTERNAL_TOPICS or caller.may(DESCRIBE, TOPIC, name)

    forbidden = [name for name in dict.fromkeys(request.topics or ()) if not is_visible(name)]
    if forbidden:
        caller.find_denial([Action(DESCRIBE, TOPIC, forbidden[0])])  # This adds an entry to the audit log.
    return replace(response, topics=[one for one in response.topics if is_visible(one.name)], forbidden=forbidden)


def _restrict_logs(caller: Caller, _: Any, response: replica.DescribeLogsResponse) -> replica.DescribeLogsResponse:
    return replace(response, logs=_visible(caller, response.logs))


def _restrict_offsets(caller: Caller, _: Any, response: groups.OffsetFetchResponse) -> groups.OffsetFetchResponse:
    return groups.OffsetFetchResponse(
        _visible(caller, response.offsets),
        _visible(caller, response.new_partitions),
        _visible(caller, response.unstable_partitions),
    )


def may_list_group(caller: Caller, group_id: str) -> bool:
    """Returns whether a list of groups has a group."""
    return caller.may(DESCRIBE, GROUP, group_id) or caller.may(DESCRIBE, ResourceType.CLUSTER)


def _restrict_groups(caller: Caller, _: Any, response: groups.ListGroupsResponse) -> groups.ListGroupsResponse:
    return replace(response, groups=[group for group in response.groups if may_list_group(caller, group.group_id)])


def _restrict_group(caller: Caller, _: Any, response: groups.DescribeGroupResponse) -> groups.DescribeGroupResponse:
    members = [
        replace(
            member,
            topics=[name for name in member.topics if caller.may(DESCRIBE, TOPIC, name)],
            assigned=_visible(caller, member.assigned),
            revoking=_visible(caller, member.revoking),
            target=_visible(caller, member.target),
        )
        for member in response.members
    ]
    stage = response.stage
    if stage is not None and not caller.may(DESCRIBE, TOPIC, stage.entry.deployment.source):
        stage = None
    if stage is not None and stage.wait is not None:
        stage = replace(stage, wait=stage.wait.restricted(lambda name: caller.may(DESCRIBE, TOPIC, name)))
    return replace(response, members=members, offsets=_visible(caller, response.offsets), stage=stage)


def _restrict_stage(
    caller: Caller, request: stages.UpdateStageRequest, response: stages.UpdateStageResponse
) -> stages.UpdateStageResponse:
    """Hides the entry as `_restrict_group` does. A supervisor must see its own entry even after losing the source."""
    if response.entry is None or response.entry.deployment.deployment_id == request.deployment_id:
        return response
    return (
        response if caller.may(DESCRIBE, TOPIC, response.entry.deployment.source) else stages.UpdateStageResponse(None)
    )


def _held_queues(request: share.HoldQueuesRequest, _: ClusterState) -> list[Action]:
    return [Action(DESCRIBE, TOPIC, topic_id) for topic_id in set(request.topic_ids)]


def _restrict_share_state(caller: Caller, _: Any, response: share.ShareGroupState) -> share.ShareGroupState:
    visible = set(_visible(caller, [one.partition for one in response.partitions]))
    return replace(response, partitions=[one for one in response.partitions if one.partition in visible])


def _restrict_transactions(
    caller: Caller, _: Any, response: transactions.ListTransactionsResponse
) -> transactions.ListTransactionsResponse:
    visible = [one for one in response.transactions if caller.may(DESCRIBE, TRANSACTIONAL_ID, one.transactional_id)]
    return replace(response, transactions=visible)


def _restrict_transaction(
    caller: Caller, _: Any, response: transactions.DescribeTransactionResponse
) -> transactions.DescribeTransactionResponse:
    visible_groups = [group_id for group_id in response.groups if may_list_group(caller, group_id)]
    return replace(response, partitions=_visible(caller, response.partitions), groups=visible_groups)


def _restrict_hanging(
    caller: Caller, _: Any, response: transactions.HangingTransactions
) -> transactions.HangingTransactions:
    """A user sees the transactions that block a visible topic or group, but only the ids that the user may describe."""
    visible = []
    for transaction in response.transactions:
        if transaction.group_id is None:
            is_visible = caller.may(DESCRIBE, TOPIC, transaction.partition.topic_id)
        else:
            is_visible = may_list_group(caller, transaction.group_id)
        if is_visible:
            shows_id = caller.may(DESCRIBE, TRANSACTIONAL_ID, transaction.transactional_id)
            visible.append(transaction if shows_id else replace(transaction, transactional_id=""))
    return replace(response, transactions=visible)


# --- Entries of the audit log ---


def _fields(*names: str) -> Callable[[Any], str]:
    return lambda request: " ".join(f"{name}={getattr(request, name)!r}" for name in names)


def _setting_names(*names: str) -> Callable[[Any], str]:
    """Leaves out the values of the settings. A client can send a secret by mistake, even though it is rejected."""
    return lambda request: f"{_fields(*names, 'validate_only')(request)} settings={list(request.configs)}"


def _aborted_hanging(request: transactions.AbortHangingRequest) -> str:
    entry = _fields("transactional_id", "group_id")(request)
    if (partition := request.partition) is not None:
        entry += f" topic_id={partition.topic_id.hex()} partition={partition.partition}"
    return entry


def _offset_reset(request: groups.OffsetCommitRequest) -> str | None:
    """Describes an admin client's reset of offsets. Returns None for the commit of a consumer."""
    if request.member_id or request.committer_id:
        return None
    return f"group_id={request.group_id!r} partitions={len(request.offsets)}"


def _stage_change(request: stages.UpdateStageRequest) -> str | None:
    """Describes a user's change of a stage. Returns None for the requests of the stage's own actors."""
    if request.deployment is not None:
        change = f"deploy source={request.deployment.source!r} target={request.deployment.target!r}"
    elif request.stop_timeout_ms is not None:
        change = "stop"
    elif request.concurrency is not None:
        change = f"concurrency={request.concurrency}"
    elif any(letters.start < letters.end for letters in request.letters):
        change = "resend"
    elif request.change is not None and request.change.is_paused is not None:
        change = "pause" if request.change.is_paused else "resume"
    elif request.change is not None and request.change.rolls_back:
        change = "rollback"
    elif request.change is not None and request.change.account is not None:
        change = "retire dead letters"
    else:
        return None
    return f"group_id={request.group_id!r} {change}"


def _deleted_records(request: replica.DeleteRecordsRequest) -> str:
    return ", ".join(f"{one.topic_id.hex()}-{one.partition} below {one.offset}" for one in request.queries)


PERMISSIONS: dict[Api[Any, Any], Permission] = {
    # The cluster
    controller.METADATA: Permission(_nothing, _limit_auto_create, _restrict_metadata),
    health.DESCRIBE_HEALTH: Permission(_cluster(DESCRIBE)),
    backup.CREATE_BACKUP: Permission(_cluster(ALTER), audit=_fields("timeout_ms")),
    controller.DESCRIBE_CLUSTER_CONFIG: Permission(_cluster(DESCRIBE_CONFIGS)),
    controller.ALTER_CLUSTER_CONFIG: Permission(_cluster(ALTER_CONFIGS), audit=_setting_names()),
    controller.ELECT_LEADERS: Permission(_cluster(ALTER), audit=_fields("unclean")),
    controller.REASSIGN_PARTITIONS: Permission(_cluster(ALTER), audit=lambda one: f"partitions={len(one.changes)}"),
    # The proxy. The client at the other end of a tunnel logs in by itself.
    tunnels.DESCRIBE_PROXY_PORTS: Permission(_nothing),
    tunnels.OPEN_TUNNEL: Permission(_nothing),
    tunnels.TUNNEL: Permission(_nothing),
    # Users, ACLs and quotas
    security.DESCRIBE_USERS: Permission(_cluster(DESCRIBE)),
    security.ALTER_USER: Permission(_cluster(ALTER), audit=_fields("name")),
    security.DELETE_USER: Permission(_cluster(ALTER), audit=_fields("name")),
    security.DESCRIBE_ACLS: Permission(_cluster(DESCRIBE)),
    security.CREATE_ACLS: Permission(_cluster(ALTER), audit=lambda request: "; ".join(map(str, request.acls))),
    security.DELETE_ACLS: Permission(_cluster(ALTER), audit=lambda request: str(request.filter)),
    security.DESCRIBE_QUOTAS: Permission(_cluster(DESCRIBE_CONFIGS)),
    security.ALTER_QUOTA: Permission(_cluster(ALTER_CONFIGS), audit=_fields("entity", "limits", "validate_only")),
    # Topics
    controller.CREATE_TOPICS: Permission(
        _create_topics,
        audit=lambda request: f"names={[topic.name for topic in request.topics]} validate_only={request.validate_only}",
    ),
    controller.DELETE_TOPICS: Permission(_delete_topics, audit=_fields("names")),
    controller.CREATE_PARTITIONS: Permission(
        _named_topic(ALTER), audit=_fields("name", "partitions", "validate_only", "force")
    ),
    controller.ALTER_SCHEMA: Permission(_named_topic(ALTER), audit=_fields("name", "base_version", "validate_only")),
    controller.ALTER_CONFIG: Permission(_named_topic(ALTER_CONFIGS), audit=_setting_names("name")),
    tiering.RESTORE_TOPIC: Permission(_restore_topic, audit=_fields("name", "force", "read_only")),
    tiering.LIST_STORED_TOPICS: Permission(_cluster(ALTER)),  # The brokers read any location with their credentials.
    tiering.REBUILD_MANIFESTS: Permission(_named_topic(ALTER), audit=_fields("name")),
    tiering.LIST_REMOTE_FILES: Permission(_named_topic(READ)),
    # The schema registry. The handlers apply the rules of `server.schema_registry.access`.
    registry.GET_SCHEMA: Permission(_nothing),
    registry.LIST_SUBJECTS: Permission(_nothing),
    registry.DESCRIBE_SUBJECT: Permission(_nothing),
    # Records. A request can be for several topics, so `ReplicaManager` checks each batch, and `ConsumerSession` checks
    # each subscription. The handler of LOCATE_DATA offers a user no files.
    replica.PRODUCE: Permission(_nothing),
    replica.FETCH: Permission(_nothing),
    replica.LOCATE_DATA: Permission(_nothing),
    controller.INIT_PRODUCER_ID: Permission(_cluster(Operation.IDEMPOTENT_WRITE)),
    replica.DESCRIBE_LOGS: Permission(_nothing, restrict=_restrict_logs),
    replica.LIST_OFFSETS: Permission(_queried_topics(DESCRIBE)),
    replica.FIND_TIMESTAMPS: Permission(_queried_topics(DESCRIBE)),
    replica.COUNT_SKIPPED: Permission(_queried_topics(DESCRIBE)),
    replica.FIND_GAPS: Permission(_queried_topics(DESCRIBE)),
    replica.DESCRIBE_COMPACTION: Permission(_queried_topics(DESCRIBE)),
    replica.FIND_WRITTEN: Permission(_queried_topics(DESCRIBE)),
    replica.DESCRIBE_PRODUCERS: Permission(_queried_topics(DESCRIBE)),
    replica.MEASURE: Permission(_queried_topics(READ)),
    replica.VERIFY_BATCH: Permission(_topic_id(READ)),
    replica.DELETE_RECORDS: Permission(_queried_topics(DELETE), audit=_deleted_records),
    # Groups
    groups.FIND_GROUP_COORDINATOR: Permission(_find_coordinator),
    groups.GROUP_HEARTBEAT: Permission(_heartbeat),
    groups.OFFSET_COMMIT: Permission(_commit, audit=_offset_reset),
    groups.OFFSET_FETCH: Permission(_fetch_offsets, restrict=_restrict_offsets),
    groups.LIST_GROUPS: Permission(_nothing, restrict=_restrict_groups),
    groups.DESCRIBE_GROUP: Permission(_group(DESCRIBE), restrict=_restrict_group),
    groups.DELETE_GROUP: Permission(_delete_group, audit=_fields("group_id")),
    stages.UPDATE_STAGE: Permission(_update_stage, _limit_hold, _restrict_stage, _stage_change),
    backlog.CHECK_ROOM: Permission(_check_room),
    controller.DESCRIBE_GROUP_CONFIG: Permission(_group(DESCRIBE_CONFIGS)),
    controller.ALTER_GROUP_CONFIG: Permission(
        lambda request, _: configure_group(request.group_id, request.configs),
        _set_user,
        audit=_setting_names("group_id"),
    ),
    # Share groups and queues
    share.SHARE_HEARTBEAT: Permission(_heartbeat),
    share.SHARE_FETCH: Permission(_share_fetch),
    share.CANCEL_SHARE_FETCH: Permission(_nothing),  # It affects only a fetch on the same connection.
    share.SHARE_ACKNOWLEDGE: Permission(_share_acknowledge),
    share.DESCRIBE_SHARE_OFFSETS: Permission(_group(DESCRIBE), restrict=_restrict_share_state),
    share.ALTER_SHARE_OFFSETS: Permission(_alter_share_offsets, audit=_fields("group_id")),
    share.QUEUE_SIZE: Permission(_topic_id(DESCRIBE)),
    share.HOLD_QUEUES: Permission(_held_queues),
    share.PURGE_QUEUE: Permission(_topic_id(DELETE), audit=lambda request: request.topic_id.hex()),
    controller.OPEN_QUEUE: Permission(_open_queue, _set_user, audit=_fields("name")),
    # Transactions
    transactions.INIT_TRANSACTIONS: Permission(_transactional_id(WRITE)),
    transactions.END_TRANSACTION: Permission(_transactional_id(WRITE)),
    transactions.ADD_WRITER: Permission(_transactional_id(WRITE)),
    transactions.RENEW_TRANSACTION: Permission(_transactional_id(WRITE)),
    transactions.TRANSACTIONAL_COMMIT: Permission(_transactional_commit),
    transactions.LIST_TRANSACTIONS: Permission(_nothing, restrict=_restrict_transactions),
    transactions.DESCRIBE_TRANSACTION: Permission(_transactional_id(DESCRIBE), restrict=_restrict_transaction),
    transactions.ABORT_TRANSACTION: Permission(_transactional_id(WRITE), audit=_fields("transactional_id")),
    transactions.LIST_HANGING: Permission(_nothing, restrict=_restrict_hanging),
    transactions.ABORT_HANGING: Permission(_abort_hanging, restrict=_restrict_hanging, audit=_aborted_hanging),
}
