"""Access control lists, with Kafka's model (KIP-11) and its prefixed names (KIP-290)."""

from __future__ import annotations

import enum
import ipaddress
from collections.abc import Container
from typing import Annotated

import msgspec
from msgspec.structs import force_setattr

from rayqueue.common.config.names import MAX_NAME_LENGTH, is_topic_name
from rayqueue.errors import ConfigError

WILDCARD = "*"
# The name of the only resource of the type `CLUSTER`. Kafka's tools send this name.
CLUSTER_NAME = "kafka-cluster"
MAX_USER_CHARACTERS = 255
MAX_RESOURCE_CHARACTERS = 1_024

_Text = Annotated[str, msgspec.Meta(max_length=MAX_RESOURCE_CHARACTERS)]


class ResourceType(enum.StrEnum):
    """The kinds of resource. A queue is a topic together with the group of the same name."""

    TOPIC = "topic"
    GROUP = "group"
    CLUSTER = "cluster"
    TRANSACTIONAL_ID = "transactional_id"


class Operation(enum.StrEnum):
    """What a user can do with a resource. `ALL` stands for every other operation."""

    ALL = "all"
    READ = "read"
    WRITE = "write"
    CREATE = "create"
    DELETE = "delete"
    ALTER = "alter"
    DESCRIBE = "describe"
    CLUSTER_ACTION = "cluster_action"
    DESCRIBE_CONFIGS = "describe_configs"
    ALTER_CONFIGS = "alter_configs"
    IDEMPOTENT_WRITE = "idempotent_write"


class PatternType(enum.StrEnum):
    """How the name in an ACL selects resources. The literal name `*` selects all of them."""

    LITERAL = "literal"
    PREFIXED = "prefixed"


class PermissionType(enum.StrEnum):
    """The effect of an ACL. An ACL that denies an operation takes precedence over all that allow it."""

    ALLOW = "allow"
    DENY = "deny"


_CONFIGS = (Operation.DESCRIBE_CONFIGS, Operation.ALTER_CONFIGS)
# The operations that apply to each type of resource.
OPERATIONS = {
    ResourceType.TOPIC: (
        Operation.READ,
        Operation.WRITE,
        Operation.CREATE,
        Operation.DELETE,
        Operation.ALTER,
        Operation.DESCRIBE,
        *_CONFIGS,
    ),
    ResourceType.GROUP: (Operation.READ, Operation.DELETE, Operation.DESCRIBE, *_CONFIGS),
    ResourceType.CLUSTER: (
        Operation.CREATE,
        Operation.ALTER,
        Operation.DESCRIBE,
        Operation.CLUSTER_ACTION,
        Operation.IDEMPOTENT_WRITE,
        *_CONFIGS,
    ),
    ResourceType.TRANSACTIONAL_ID: (Operation.WRITE, Operation.DESCRIBE),
}


class Acl(msgspec.Struct, frozen=True, order=True, array_like=True, forbid_unknown_fields=True):
    """A rule that allows or denies one operation to a user. You can pass each enum as its text, such as `"read"`.

    Attributes:
        user: The name of the user, or `*` for all users.
        operation: The operation. Allowing `read`, `write`, `delete` or `alter` also allows `describe`, and allowing
            `alter_configs` also allows `describe_configs`.
        resource_type: `topic`, `group`, `transactional_id` or `cluster`.
        name: The name of the resource, a prefix of it, or `*` for all. The cluster needs no name.
        pattern_type: `literal`, or `prefixed` if `name` is a prefix.
        permission: `allow` or `deny`.
        host: The IP address from which the user connects, or `*` for any.

    Raises:
        ConfigError: A field is invalid.
    """

    user: _Text
    operation: Operation
    resource_type: ResourceType
    name: _Text = ""
    pattern_type: PatternType = PatternType.LITERAL
    permission: PermissionType = PermissionType.ALLOW
    host: _Text = WILDCARD

    def __post_init__(self) -> None:
        _parse_choices(self)
        if self.user != WILDCARD:
            check_user_name(self.user)
        force_setattr(self, "host", _parse_host(self.host))
        if self.resource_type is ResourceType.CLUSTER:
            if self.name not in ("", CLUSTER_NAME, WILDCARD):
                raise ConfigError(f"An ACL for the cluster needs no name, but it has the name {self.name!r}.")
            force_setattr(self, "name", self.name or CLUSTER_NAME)
        if not isinstance(self.name, str) or not 0 < len(self.name) <= MAX_RESOURCE_CHARACTERS:
            raise ConfigError(f"An ACL needs a name of 1 to {MAX_RESOURCE_CHARACTERS} characters, or * for all names.")

    def __str__(self) -> str:
        names = f"{self.name!r}" if self.pattern_type is PatternType.LITERAL else f"with the prefix {self.name!r}"
        resource = "the cluster" if self.resource_type is ResourceType.CLUSTER else f"{self.resource_type} {names}"
        origin = "" if self.host == WILDCARD else f" from {self.host}"
        return f"{self.permission} {self.operation} on {resource} to user {self.user!r}{origin}"

    def covers(self, name: str) -> bool:
        """Returns whether the ACL applies to the resource of its type that has this name."""
        if self.pattern_type is PatternType.PREFIXED:
            return name.startswith(self.name)
        return self.name in (name, WILDCARD)

    def to_dict(self) -> dict[str, str]:
        """Returns the fields as text."""
        return {field: str(getattr(self, field)) for field in self.__struct_fields__}


class AclFilter(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Selects the ACLs whose fields equal the given ones. A field that is `None` matches any value.

    Attributes:
        applies_to: Selects the ACLs that apply to the resource with this name, also through a prefix or `*`.

    Raises:
        ConfigError: A field is invalid.
    """

    user: _Text | None = None
    operation: Operation | None = None
    resource_type: ResourceType | None = None
    name: _Text | None = None
    pattern_type: PatternType | None = None
    permission: PermissionType | None = None
    host: _Text | None = None
    applies_to: _Text | None = None

    def __post_init__(self) -> None:
        _parse_choices(self)
        if self.host is not None:
            force_setattr(self, "host", _parse_host(self.host))

    def matches(self, acl: Acl) -> bool:
        """Returns whether the filter selects an ACL."""
        return (
            self.user in (None, acl.user)
            and self.name in (None, acl.name)
            and self.operation in (None, acl.operation)
            and self.resource_type in (None, acl.resource_type)
            and self.pattern_type in (None, acl.pattern_type)
            and self.permission in (None, acl.permission)
            and self.host in (None, acl.host)
            and (self.applies_to is None or acl.covers(self.applies_to))
        )


def check_user_name(name: str) -> None:
    """Raises `ConfigError` unless a user can have this name."""
    is_valid = isinstance(name, str) and 0 < len(name) <= MAX_USER_CHARACTERS and name.isprintable()
    if not is_valid or name == WILDCARD:
        raise ConfigError(f"A user name has 1 to {MAX_USER_CHARACTERS} printable characters, and is not *.")


def check_new_user_name(name: str) -> None:
    """Raises `ConfigError` unless a user can be created with this name."""
    check_user_name(name)
    _check_is_unambiguous("user name", name, "An ACL applies to one user, or with * alone to all users.")


def check_new_acl(acl: Acl, users: Container[str]) -> None:
    """Raises `ConfigError` if an ACL would not apply to what it seems to name, such as `clicks ` or the literal `ord*`.

    `Acl` itself accepts such names, so that a stored ACL can be loaded and deleted.

    Args:
        acl: The ACL.
        users: The names of the existing users, which are always accepted.
    """
    if acl.user != WILDCARD and acl.user not in users:
        check_new_user_name(acl.user)
    is_prefix = acl.pattern_type is PatternType.PREFIXED
    if acl.name == WILDCARD and not is_prefix:
        return
    advice = "Use the literal name * for all names, or the pattern type prefixed (--prefix) with a prefix without *."
    _check_is_unambiguous(f"{acl.resource_type} name", acl.name, advice)
    if acl.resource_type is ResourceType.TOPIC:
        is_start_of_name = is_prefix and is_topic_name(f"{acl.name}x")
        if not (is_topic_name(acl.name) or is_start_of_name):
            raise ConfigError(
                f"No topic can match the name {acl.name!r}. Use 1 to {MAX_NAME_LENGTH} characters from a-z, A-Z, 0-9, "
                "'.', '_' and '-'."
            )


def _check_is_unambiguous(description: str, name: str, wildcard_advice: str) -> None:
    if name != name.strip():
        raise ConfigError(f"The {description} {name!r} starts or ends with white space. Remove it.")
    if name.endswith(WILDCARD):
        raise ConfigError(f"The * in the {description} {name!r} would not be a wildcard. {wildcard_advice}")


def canonical_host(address: str) -> str:
    """Returns the usual spelling of an IP address. A dual-stack socket reports an IPv4 peer as an IPv6 address.

    Raises:
        ValueError: The text is not an IP address.
    """
    parsed = ipaddress.ip_address(address)
    return str(getattr(parsed, "ipv4_mapped", None) or parsed)


def _parse_host(host: str) -> str:
    try:
        return host if host == WILDCARD else canonical_host(host)
    except ValueError:
        raise ConfigError(f"The host of an ACL must be an IP address or *, not {host!r}.") from None


def _parse_choices(entry: Acl | AclFilter) -> None:
    kinds = {
        "operation": Operation,
        "resource_type": ResourceType,
        "pattern_type": PatternType,
        "permission": PermissionType,
    }
    for field, kind in kinds.items():
        if (value := getattr(entry, field)) is not None or isinstance(entry, Acl):
            force_setattr(entry, field, _parse_choice(field, kind, value))


def _parse_choice[Choice: enum.StrEnum](field: str, kind: type[Choice], value: object) -> Choice:
    try:
        return kind(str(value).lower().replace("-", "_"))
    except ValueError:
        raise ConfigError(f"The {field} of an ACL must be one of {', '.join(kind)}, not {value!r}.") from None
