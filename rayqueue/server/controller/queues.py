"""The controller's handlers for the settings of share groups, and for queues.

A queue is a topic with one partition and `queue.enable=true`, together with the share group of the same name. Its dead
letters are a second queue. One entry of the metadata log creates all of them.
"""

# Decision: Only the creation of a queue, or an explicit change of a queue without a format, stores `queue.format`.
# Reason: A change to `pickle` would let writers run code in the readers. Taking the format from any later handle would
#   let a tool that reads bytes change it for all workers.
# Cost: A queue without a stored format needs one command to get one. Another format needs another queue.
#
# Decision: A queue is a topic and a share group with the same name.
# Reason: One leader knows both ends of the queue, so the order, the size and the limit are exact. Replication, locks
#   and dead letters are those of any topic and share group.
# Cost: One process limits the rate of a queue. A topic with several partitions and `ShareConsumer` has no such limit.

from __future__ import annotations

from collections.abc import Collection, Mapping

from rayqueue.common.config.group import DEAD_LETTER_SETTING, MAX_DELIVERY_COUNT, MAX_RECORD_LOCKS, GroupConfig
from rayqueue.common.config.names import INTERNAL_TOPICS, MAX_ID_CHARACTERS, check_topic_name, dead_letter_queue_name
from rayqueue.common.config.topic import QUEUE_FORMAT
from rayqueue.common.metadata.records import GroupConfigRecord, Record
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.controller import (
    MAX_QUEUE_ITEM_BYTES,
    AlterConfigRequest,
    AlterGroupConfigRequest,
    DescribeGroupConfigRequest,
    GroupConfigResponse,
    NamedError,
    OpenQueueRequest,
    TopicSpec,
)
from rayqueue.common.util.commands import advised
from rayqueue.errors import ConfigError, InvalidGroup, InvalidTopic
from rayqueue.server.controller import topics
from rayqueue.server.controller.result import ControllerResult
from rayqueue.server.controller.topics import ControllerContext, TopicCreator

# Every process keeps the settings of all groups in memory.
MAX_CONFIGURED_GROUPS = 100_000

_DEAD_LETTER_PREFIX = "errors.deadletterqueue."

# A record is larger than its item, and a dead letter is larger than its record.
_RECORD_MARGIN_BYTES = 1 << 20
# Finished items free their space when their whole segment is finished, so the segments of a queue are small.
_QUEUE_SETTINGS = {"queue.enable": "true", "cleanup.policy": "", "segment.bytes": str(16 << 20)}
_QUEUE_GROUP_SETTINGS = {
    "share.auto.offset.reset": None,  # An existing group with the queue's name may have another value.
    "share.partition.max.record.locks": str(MAX_RECORD_LOCKS),
}


# --- The settings of groups ---


def describe_group_config(state: ClusterState, request: DescribeGroupConfigRequest) -> ControllerResult:
    """Returns the overrides and the defaults of a group, which need not exist."""
    group_id = request.group_id
    overrides = dict(state.group_overrides.get(group_id, {}))
    response = GroupConfigResponse(-1, overrides, state.group_defaults(group_id), state.group_built_ins(group_id))
    return ControllerResult([], response)


def alter_group_config(state: ClusterState, request: AlterGroupConfigRequest) -> ControllerResult:
    """Sets and removes overrides of a group atomically. The response waits for the connected replica actors."""
    group_id = request.group_id
    if not 0 < len(group_id) <= MAX_ID_CHARACTERS:
        raise InvalidGroup(f"The group id must have 1 to {MAX_ID_CHARACTERS} characters, not {len(group_id)}.")
    overrides = _changed_overrides(state, group_id, request.configs)
    response = GroupConfigResponse(-1, overrides)
    if request.validate_only:
        return ControllerResult([], response)
    actors = frozenset(state.replica_actors)
    return ControllerResult(_group_records(state, group_id, overrides, request.user), response, actors.copy)


def _changed_overrides(
    state: ClusterState, group_id: str, given: Mapping[str, str | None], new_topics: Collection[str] = ()
) -> dict[str, str]:
    """Validates changes of a group's settings, and returns all of its overrides afterwards."""
    changes = GroupConfig.to_changes(given)
    if (target := changes.get(DEAD_LETTER_SETTING)) and target not in new_topics:
        check_dead_letter_topic(state, target)
    merged = {**state.group_overrides.get(group_id, {}), **changes}
    if group_id not in state.group_overrides and len(state.group_overrides) >= MAX_CONFIGURED_GROUPS:
        raise ConfigError(f"{MAX_CONFIGURED_GROUPS} groups have settings already. Delete groups that are not in use.")
    return {name: value for name, value in sorted(merged.items()) if value is not None}


def _group_records(state: ClusterState, group_id: str, overrides: dict[str, str], user: str) -> list[Record]:
    """Returns the record for new overrides. A user who changes how dead letters are written becomes their writer."""
    changes = overrides.items() ^ state.group_overrides.get(group_id, {}).items()
    if not any(name.startswith(_DEAD_LETTER_PREFIX) for name, _ in changes):
        user = state.dead_letter_users.get(group_id, "")
    return [GroupConfigRecord(group_id, overrides, user)] if changes else []


def check_dead_letter_topic(state: ClusterState, name: str) -> None:
    """Raises `ConfigError` unless a topic can receive dead letters."""
    topic = state.topics.get(name)
    if topic is None or not state.topic_config(topic).errors_deadletterqueue_group_enable:
        setting = "errors.deadletterqueue.group.enable=true"
        command = advised("topic create" if topic is None else "topic alter-config", name, config=setting)
        raise ConfigError(f"The dead-letter topic {name!r} must exist and have {setting}. Run {command}.")
    if topic.typed or state.topic_config(topic).compacted:
        raise ConfigError(f"The dead-letter topic {name!r} must be neither typed nor compacted. Choose another topic.")


# --- Queues ---


def open_queue(state: ClusterState, request: OpenQueueRequest, context: ControllerContext) -> ControllerResult:
    """Creates a queue with its dead-letter queue, or changes the given settings of an existing one.

    The response waits until the leaders serve the queues with these settings.
    """
    name = request.name
    dead_letter_name = dead_letter_queue_name(request.name)
    check_topic_name(name)
    for existing in filter(None, map(state.topics.get, (name, dead_letter_name))):
        if existing.name in INTERNAL_TOPICS or not state.topic_config(existing).queue_enable:
            raise InvalidTopic(
                f"Cannot open the queue {name!r}, because {existing.name!r} is an ordinary topic. Choose another name, "
                "or read the topic with a ShareConsumer."
            )

    creator = TopicCreator(state, context)
    records = list[Record]()
    group_settings: dict[str, str | None] = dict(request.group_configs)
    if name in state.topics:
        records += _altered_topic(state, name, request.topic_configs, context)
    else:
        topic_settings = dict(request.topic_configs)
        if request.initial_format:
            topic_settings.setdefault(QUEUE_FORMAT, request.initial_format)
        creator.add(_queue_spec(state, name, topic_settings, MAX_QUEUE_ITEM_BYTES + _RECORD_MARGIN_BYTES))
        group_settings = {**_new_group_settings(dead_letter_name), **group_settings}
    overrides = _changed_overrides(state, name, group_settings, [dead_letter_name])
    records += _group_records(state, name, overrides, request.user)
    if overrides.get(DEAD_LETTER_SETTING) == dead_letter_name and dead_letter_name not in state.topics:
        records += _add_dead_letter_queue(state, creator, dead_letter_name, request.user)
    waits = creator.waits if name not in state.topics else {name: topics.leader_waits(state, state.topics[name])}
    return topics.await_leaders([*records, *creator.records], [NamedError(name)], waits, request.timeout_ms)


def _new_group_settings(dead_letter_name: str) -> dict[str, str | None]:
    """Returns the changes for the group of a new queue. An existing group loses its settings for dead letters."""
    removed = dict.fromkeys(name for name in GroupConfig.settings() if name.startswith(_DEAD_LETTER_PREFIX))
    return {**removed, **_QUEUE_GROUP_SETTINGS, DEAD_LETTER_SETTING: dead_letter_name}


def _queue_spec(state: ClusterState, name: str, settings: Mapping[str, str], max_record_bytes: int) -> TopicSpec:
    limit = min(max_record_bytes, state.config.socket_request_max_bytes)
    return TopicSpec(name, 1, -1, {**_QUEUE_SETTINGS, "max.message.bytes": str(limit), **settings}, b"", "")


def _altered_topic(
    state: ClusterState, name: str, settings: Mapping[str, str], context: ControllerContext
) -> list[Record]:
    return topics.config_records(state, AlterConfigRequest(name, dict(settings)), context) if settings else []


def _add_dead_letter_queue(state: ClusterState, creator: TopicCreator, name: str, user: str) -> list[Record]:
    """Creates a queue that is its own dead-letter topic, so that an item which fails there only moves to its end."""
    settings = {"errors.deadletterqueue.group.enable": "true"}
    creator.add(_queue_spec(state, name, settings, MAX_QUEUE_ITEM_BYTES + 2 * _RECORD_MARGIN_BYTES))
    group_settings = {**_new_group_settings(name), "share.delivery.count.limit": str(MAX_DELIVERY_COUNT)}
    overrides = _changed_overrides(state, name, group_settings, [name])
    return _group_records(state, name, overrides, user)
