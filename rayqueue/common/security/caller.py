"""`Caller`, the user behind one connection.

A caller remembers the permissions that its requests have used. This makes the next check a lookup. It also gives one
rule for all revocations: a connection ends when it loses a permission that it has used. Its subscriptions, sessions and
waiting requests end with it, and the client receives the error after it has connected again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from rayqueue.common.security.acls import CLUSTER_NAME, MAX_USER_CHARACTERS, Operation, ResourceType
from rayqueue.common.security.authorizer import Authorizer
from rayqueue.common.security.scram import ScramCredential
from rayqueue.errors import (
    AuthorizationError,
    ClusterAuthorizationFailed,
    GroupAuthorizationFailed,
    NotLeaderOrFollower,
    RayQueueError,
    TopicAuthorizationFailed,
    TransactionalIdAuthorizationFailed,
)

# The memory for the remembered permissions of one connection, and the size of each without its name.
MAX_REMEMBERED_BYTES = 128 << 10
_PERMISSION_BYTES = 128

GRANT_ADVICE = "An administrator can grant it with `rayqueue acl create`."

_ERRORS: dict[ResourceType, type[AuthorizationError]] = {
    ResourceType.TOPIC: TopicAuthorizationFailed,
    ResourceType.GROUP: GroupAuthorizationFailed,
    ResourceType.CLUSTER: ClusterAuthorizationFailed,
    ResourceType.TRANSACTIONAL_ID: TransactionalIdAuthorizationFailed,
}


class SecurityMetadata(Protocol):
    """The part of the cluster's metadata that authentication and authorization need. `ClusterState` describes it."""

    @property
    def users(self) -> Mapping[str, Sequence[ScramCredential]]: ...

    @property
    def authorizer(self) -> Authorizer: ...

    def topic_name(self, topic_id: bytes) -> str | None: ...

    def is_deleted(self, topic_id: bytes) -> bool: ...


class Action(NamedTuple):
    """An operation on a resource. A topic is identified by its name or by its id."""

    operation: Operation
    resource_type: ResourceType = ResourceType.CLUSTER
    name: str | bytes = CLUSTER_NAME


class UnresolvedTopicId(NotLeaderOrFollower):
    """A request has the id of a topic that this process does not know yet, so it cannot be authorized."""


class Caller:
    """A user on one connection. The superuser and the members of the cluster have no `Caller`.

    Args:
        user: The name of the user.
        host: The user's IP address, or None if it is unknown.
        metadata: Returns the current metadata.
        on_denied: Called with the error for each denied action.

    Attributes:
        used_bytes: The estimated size of the remembered permissions.
    """

    def __init__(
        self,
        user: str,
        host: str | None,
        metadata: Callable[[], SecurityMetadata],
        on_denied: Callable[[AuthorizationError], None] = lambda _: None,
    ) -> None:
        self.user = user
        self.host = host
        self._metadata = metadata
        self._on_denied = on_denied
        self._used: set[tuple[Operation, ResourceType, str | bytes]] = set()
        self.used_bytes = 0

    def may(self, operation: Operation, kind: ResourceType, name: str | bytes = CLUSTER_NAME) -> bool:
        """Returns whether the user may perform an operation. Use it to filter a response."""
        metadata = self._metadata()
        resolved = metadata.topic_name(name) if isinstance(name, bytes) else name
        return resolved is not None and metadata.authorizer.authorize(self.user, self.host, operation, kind, resolved)

    def may_on_any_topic(self, operation: Operation) -> bool:
        """Returns whether the user may perform an operation on at least one topic, which need not exist."""
        return self._metadata().authorizer.authorize_any_topic(self.user, self.host, operation)

    def require(self, operation: Operation, kind: ResourceType, name: str | bytes = CLUSTER_NAME) -> None:
        """Checks an action of a request. It accepts the id of a deleted topic, which the handler then reports.

        Raises:
            AuthorizationError: The user may not perform it. The error is the same whether or not the resource exists.
            UnresolvedTopicId: The topic id is unknown.
        """
        action = operation, kind, name
        if action in self._used:
            return
        if not self.may(*action):
            self._deny(*action)
        elif self.used_bytes <= MAX_REMEMBERED_BYTES:
            self._used.add(action)
            self.used_bytes += _PERMISSION_BYTES + len(name)

    def has_used(self, operation: Operation, kind: ResourceType, name: str | bytes) -> bool:
        """Returns whether `require` has allowed an action. It stays allowed for as long as the connection is open."""
        return (operation, kind, name) in self._used

    def find_denial(self, actions: Iterable[Action]) -> RayQueueError | None:
        """Checks actions like `require`, and returns the first error instead of raising it."""
        try:
            for action in actions:
                self.require(*action)
        except RayQueueError as error:
            return error
        return None

    def has_lost_access(self) -> bool:
        """Returns whether the connection must end. Call it after a change that may have revoked a permission."""
        metadata = self._metadata()
        if self.user not in metadata.users or self.used_bytes > MAX_REMEMBERED_BYTES:
            return True
        return not all(
            self.may(operation, kind, name) or (isinstance(name, bytes) and metadata.is_deleted(name))
            for operation, kind, name in self._used
        )

    def _deny(self, operation: Operation, kind: ResourceType, name: str | bytes) -> None:
        """Raises the error for an action that is not allowed, unless its topic is deleted."""
        if isinstance(name, bytes):
            topic_id = name
            topic = self._metadata().topic_name(name)
            if topic is None and self._metadata().is_deleted(topic_id):
                return
            if topic is None:
                raise UnresolvedTopicId(f"This process does not know the topic id {topic_id.hex()}.")
            name = topic if self.may(Operation.DESCRIBE, kind, topic) else topic_id.hex()
        raise self.record_denial(_ERRORS[kind](describe_denial(self.user, operation, kind, name)))

    def record_denial(self, error: AuthorizationError) -> AuthorizationError:
        """Adds a denied request to the audit log, and returns its error."""
        self._on_denied(error)
        return error


def describe_denial(user: str | None, operation: Operation, kind: ResourceType, name: str) -> str:
    """Returns the message of an `AuthorizationError`. A client with a certificate does not know its `user`."""
    subject = "The user" if user is None else f"User {user!r}"
    name = name[:MAX_USER_CHARACTERS]
    resource = "the cluster" if kind is ResourceType.CLUSTER else f"{kind.replace('_', ' ')} {name!r}"
    if operation is Operation.IDEMPOTENT_WRITE:  # This permission alone would not help the producer.
        operation = Operation.WRITE
        resource = "the topic"
    return f"{subject} lacks the permission {operation.upper()} on {resource}. {GRANT_ADVICE}"
