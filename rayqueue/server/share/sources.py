"""Decides which topics a share group may read, and whose permissions its dead letters need.

The leader copies a failed record to the group's dead-letter topic. A member that could choose any source could thus
write any bytes there, and a reader of the dead letters may unpickle them.
"""

# Decision: A queue's group reads only its queue, and a share group only the topics that its settings name. If they name
#   none, a user may not read a topic with the group if the user may write to that topic but not to the dead-letter
#   topic.
# Reason: The stored state does not know which user has failed a record, so the leader cannot decide when it writes the
#   dead letter. Requiring the names would stop every existing group. Trusting the first topic that a group reads would
#   be a race.
# Cost: A user who produces and consumes one topic needs the setting or another permission, unless the dead-letter topic
#   is `dlq.TOPIC`. Without the setting, two users can still combine their permissions.

from __future__ import annotations

from rayqueue.common.config.group import SOURCES_SETTING
from rayqueue.common.config.names import dead_letter_queue_name
from rayqueue.common.config.topic import split_list
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Caller, describe_denial
from rayqueue.errors import InvalidGroup, TopicAuthorizationFailed

TOPIC = ResourceType.TOPIC


def _named_sources(state: ClusterState, group_id: str) -> list[str]:
    """Returns the topics that a group's dead-letter topic was set for, or nothing if the settings do not name them."""
    if state.is_queue(group_id):
        return [group_id]
    config = state.group_config(group_id)
    return split_list(config.errors_deadletterqueue_source_topics) if config.errors_deadletterqueue_topic_name else []


def is_source(state: ClusterState, group_id: str, topic: str) -> bool:
    """Returns whether the records of a topic can become a group's dead letters."""
    sources = _named_sources(state, group_id)
    return not sources or topic in sources


def check_reader(state: ClusterState, caller: Caller | None, group_id: str, topic_id: bytes) -> None:
    """Checks that a member may read a topic with a group. `caller` is None for the superuser.

    A group without named sources can read any topic, unless that gives the user a way to write to the dead-letter
    topic. The name `dlq.TOPIC` of a dead-letter topic also names a source.

    Raises:
        InvalidGroup: The group reads other topics.
        TopicAuthorizationFailed: The user may write to the topic, but not to the group's dead-letter topic.
    """
    topic = state.topic_name(topic_id)
    if topic is None:
        return  # The caller reports the unknown topic.
    sources = _named_sources(state, group_id)
    if topic in sources:
        return
    if state.is_queue(group_id):
        raise InvalidGroup(f"Group {group_id!r} belongs to a queue, so it cannot read {topic!r}. Use another group id.")
    if sources:
        raise InvalidGroup(
            f"Group {group_id!r} cannot read {topic!r}, because its {SOURCES_SETTING} lacks that topic. Add the topic "
            "to the setting, or use another group id."
        )
    target = state.group_config(group_id).errors_deadletterqueue_topic_name
    if caller is None or target in ("", dead_letter_queue_name(topic)):
        return
    if caller.may(Operation.WRITE, TOPIC, topic) and not caller.may(Operation.WRITE, TOPIC, target):
        raise caller.record_denial(
            TopicAuthorizationFailed(
                f"User {caller.user!r} may write to {topic!r}, so reading it with group {group_id!r} needs the "
                "permission WRITE on the group's dead-letter topic. An administrator can grant it with `rayqueue acl "
                f"create`, or can name the group's topics in its setting {SOURCES_SETTING}."
            )
        )


def check_dead_letter_user(state: ClusterState, group_id: str, source: str, target: str) -> None:
    """Raises `TopicAuthorizationFailed` unless the user who has configured a group's dead letters may copy them.

    The dead letters that a queue has by default need no user, so the queue outlives the user who has created it.
    """
    user = state.dead_letter_users.get(group_id)
    is_default = source == group_id and state.is_queue(source) and target in (source, dead_letter_queue_name(source))
    if user is None or is_default:
        return
    for operation, topic in ((Operation.READ, source), (Operation.WRITE, target)):
        if user not in state.users or not state.authorizer.authorize(user, None, operation, TOPIC, topic):
            raise TopicAuthorizationFailed(describe_denial(user, operation, TOPIC, topic))
