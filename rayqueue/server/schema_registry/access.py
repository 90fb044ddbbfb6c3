"""Checks whether a user may read or change a subject. A `Caller` of None is the superuser.

A subject follows the ACLs of the topic after which it is named. A shared subject follows those of a topic with its
whole name. A reader needs every schema that its records can have, so two more rules allow reads:

* A user who may describe any topic may read the shared subjects, because the records of every topic can use them.
* A user who may read a schema may read the versions that it refers to.
"""

# Decision: There is no resource type for subjects. A subject that is not named after a topic can be read by every user
#   who may describe some topic.
# Reason: Kafka's tools and protocol have no such resource type. A consumer must be able to decode its topic without
#   further ACLs, and the brokers do not know which ids the records of a topic have.
# Cost: A shared subject cannot be hidden from other teams.

from __future__ import annotations

from collections.abc import Callable, Iterable

from rayqueue.common.schemas.subjects import ALL_SUBJECTS, Registry, SubjectVersion, topic_of
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Action, Caller
from rayqueue.errors import TopicAuthorizationFailed
from rayqueue.server.network.scheduler import in_steps


def action_on(subject: str, operation: Operation) -> Action:
    """Returns what a user needs for an operation on a subject. The settings of `ALL_SUBJECTS` belong to the cluster."""
    if subject == ALL_SUBJECTS:
        return Action(operation)
    return Action(operation, ResourceType.TOPIC, topic_of(subject) or subject)


def readable_subjects(caller: Caller | None) -> Callable[[str], bool]:
    """Returns a function that returns whether the user may read a subject."""
    if caller is None:
        return lambda _: True
    may_read_shared = caller.may_on_any_topic(Operation.DESCRIBE)
    return lambda subject: (
        (may_read_shared and topic_of(subject) is None) or caller.may(*action_on(subject, Operation.DESCRIBE))
    )


def require_subject(caller: Caller | None, subject: str) -> None:
    """Raises `AuthorizationError` unless the user may read a subject."""
    if caller is not None and not readable_subjects(caller)(subject):
        caller.require(*action_on(subject, Operation.DESCRIBE))


async def require_version(caller: Caller | None, registry: Registry, subject: str, number: int) -> None:
    """Raises `AuthorizationError` unless the user may read a version. The error does not show whether it exists."""
    version = registry.subjects.get(subject, {}).get(number)
    if version is None or not await _may_read_any(caller, registry, [version]):
        require_subject(caller, subject)


async def require_schema(caller: Caller | None, registry: Registry, schema_id: int) -> None:
    """Raises `AuthorizationError` unless the user may read a schema. The error does not show its subjects."""
    if caller is not None and not await _may_read_any(caller, registry, registry.versions_of_schema(schema_id)):
        raise caller.record_denial(
            TopicAuthorizationFailed(
                f"User {caller.user!r} lacks the permission DESCRIBE on a topic whose subject has schema {schema_id}. "
                "An administrator can grant it with `rayqueue acl create`."
            )
        )


async def _may_read_any(caller: Caller | None, registry: Registry, versions: Iterable[SubjectVersion]) -> bool:
    """Returns whether the user may read the subject of one of the versions, or of a schema that refers to one."""
    is_readable = readable_subjects(caller)
    pending = list(versions)
    visited: set[int] = set()
    while pending:
        referrers: set[int] = set()
        async for version in in_steps(pending):
            if is_readable(version.subject):
                return True
            referrers.update(registry.referrers(version))
        pending = [version for schema_id in referrers - visited for version in registry.versions_of_schema(schema_id)]
        visited |= referrers
    return False
