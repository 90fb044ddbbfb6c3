"""`Authorizer`, which decides from the ACLs whether a user may perform an operation.

A user may do nothing unless an ACL allows it, and an ACL that denies it takes precedence. Kafka's `StandardAuthorizer`
decides in the same way (KIP-801).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from rayqueue.common.security.acls import (
    CLUSTER_NAME,
    WILDCARD,
    Acl,
    Operation,
    PatternType,
    PermissionType,
    ResourceType,
)

# An ACL that allows one of the values also allows the key.
_ALLOWED_BY = {
    Operation.DESCRIBE: {Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER},
    Operation.DESCRIBE_CONFIGS: {Operation.ALTER_CONFIGS},
}


class _Index:
    """The ACLs of one user for one type of resource, by their pattern."""

    def __init__(self) -> None:
        self.by_pattern: dict[tuple[PatternType, str], set[Acl]] = {}
        self.prefix_lengths: Counter[int] = Counter()

    def add(self, acl: Acl) -> None:
        self.by_pattern.setdefault((acl.pattern_type, acl.name), set()).add(acl)
        if acl.pattern_type is PatternType.PREFIXED:
            self.prefix_lengths[len(acl.name)] += 1

    def remove(self, acl: Acl) -> None:
        pattern = acl.pattern_type, acl.name
        self.by_pattern[pattern].remove(acl)
        if not self.by_pattern[pattern]:
            del self.by_pattern[pattern]
        if acl.pattern_type is PatternType.PREFIXED:
            self.prefix_lengths -= Counter([len(acl.name)])

    def covering(self, name: str) -> Iterator[Acl]:
        """Yields the ACLs that apply to a name. It can yield an ACL twice."""
        yield from self.by_pattern.get((PatternType.LITERAL, name), ())
        yield from self.by_pattern.get((PatternType.LITERAL, WILDCARD), ())
        for length in self.prefix_lengths:
            yield from self.by_pattern.get((PatternType.PREFIXED, name[:length]), ())


class Authorizer:
    """The ACLs of a cluster. The time of a decision does not depend on their number.

    Attributes:
        acls: All ACLs, in the order of their creation. Only `add` and `remove` may change them.
    """

    def __init__(self) -> None:
        self.acls: dict[Acl, None] = {}
        self._indexes: dict[tuple[str, ResourceType], _Index] = {}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Authorizer) and self.acls == other.acls

    def add(self, acl: Acl) -> None:
        """Adds an ACL unless it exists."""
        if acl not in self.acls:
            self.acls[acl] = None
            self._indexes.setdefault((acl.user, acl.resource_type), _Index()).add(acl)

    def remove(self, acl: Acl) -> None:
        """Removes an ACL if it exists."""
        if acl in self.acls:
            del self.acls[acl]
            key = acl.user, acl.resource_type
            self._indexes[key].remove(acl)
            if not self._indexes[key].by_pattern:
                del self._indexes[key]

    def authorize(self, user: str, host: str | None, operation: Operation, kind: ResourceType, name: str) -> bool:
        """Returns whether a user may perform an operation.

        As in Kafka, a user who may create on the cluster may create every topic. A user who may write to any topic may
        also write idempotently (KIP-679).

        Args:
            user: The name of the user.
            host: The user's IP address. With None, an ACL applies whatever its host is.
            operation: The operation.
            kind: The type of the resource.
            name: The name of the resource.
        """
        if self._is_allowed(user, host, operation, kind, name):
            return True
        if operation is Operation.CREATE and kind is ResourceType.TOPIC:
            return self._is_allowed(user, host, operation, ResourceType.CLUSTER, CLUSTER_NAME)
        if operation is Operation.IDEMPOTENT_WRITE:
            return self.authorize_any_topic(user, host, Operation.WRITE)
        return False

    def authorize_any_topic(self, user: str, host: str | None, operation: Operation) -> bool:
        """Returns whether there is a name of a topic on which a user may perform an operation."""
        names = (name for index in self._indexes_of(user, ResourceType.TOPIC) for _, name in index.by_pattern)
        return any(self._is_allowed(user, host, operation, ResourceType.TOPIC, name) for name in names)

    def _is_allowed(self, user: str, host: str | None, operation: Operation, kind: ResourceType, name: str) -> bool:
        is_allowed = False
        for index in self._indexes_of(user, kind):
            for acl in index.covering(name):
                if host is not None and acl.host not in (WILDCARD, host):
                    continue
                is_exact = acl.operation in (operation, Operation.ALL)
                if acl.permission is PermissionType.ALLOW:
                    is_allowed = is_allowed or is_exact or acl.operation in _ALLOWED_BY.get(operation, ())
                elif is_exact:
                    return False
        return is_allowed

    def _indexes_of(self, user: str, kind: ResourceType) -> list[_Index]:
        return [index for owner in (user, WILDCARD) if (index := self._indexes.get((owner, kind))) is not None]
