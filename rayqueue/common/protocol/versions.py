"""The versions of the native RPCs, and the encoding of a message for a peer with an older release (KIP-35).

All RPCs share one sequence of versions, so a struct can be a part of several RPCs. Each connection uses the highest
version that both ends support. A released struct changes in only one way, by a new last field with a default:

    priority: Annotated[int, Since(9)] = 0

The release that adds the field raises `NEWEST_VERSION` to that number. A message in an older version lacks the field,
and its receiver sees the default. The sender fails instead of dropping any other value, unless the field is
`ignorable`. A receiver rejects a field that it does not know.
"""

# Decision: A cluster has one feature level, and all native RPCs share one sequence of versions. An upgrade recreates
#   the coordinators first, and lets their placer start each broker again.
# Reason: All processes come from one package, so separate features or versions would always change together. A struct
#   can then be a part of several RPCs. With the coordinators first, every actor that the cluster creates during or
#   after the upgrade has the new runtime environment, and the upgrade needs no stored state.
# Cost: The level cannot fall, although Kafka allows that for some levels. A message for an older peer is converted in
#   Python, which makes such a connection slower until both ends are upgraded.
# Rejected: Fields that an old reader skips, as with Kafka's tagged fields, because a skipped field of a request or of a
#   record loses data silently. Restarting the actors, because Ray keeps their runtime environment.

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import Any, get_args

import msgspec

from rayqueue.errors import UnsupportedVersion

# The range that this release supports. For a rolling upgrade, it must include the newest version of the previous one.
OLDEST_VERSION = 8
NEWEST_VERSION = 8


@dataclass(frozen=True)
class Since:
    """Marks a field that older versions of its message do not have.

    Attributes:
        version: The first version with the field.
        ignorable: Whether a peer works correctly without the field's value, as it does without a hint or a metric.
    """

    version: int
    ignorable: bool = False


class ApiMessage(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The base of the mutable structs in a request or a response."""


class FrozenApiMessage(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """The base of the frozen structs in a request or a response. Type checkers need a frozen base for them."""


@functools.cache
def versioned_fields(struct_type: type[msgspec.Struct]) -> list[tuple[msgspec.structs.FieldInfo, Since]]:
    """Returns each field of a struct with the version that introduced it."""
    return [
        (field, next((one for one in get_args(field.type) if isinstance(one, Since)), Since(0)))
        for field in msgspec.structs.fields(struct_type)
    ]


def in_version(value: Any, version: int) -> Any:
    """Returns a value that encodes like `value`, but without the fields that are newer than `version`.

    Raises:
        UnsupportedVersion: Such a field does not have its default value, and it is not ignorable.
    """
    if isinstance(value, msgspec.Struct):
        return _fields_in_version(value, version)
    if isinstance(value, list | tuple | set | frozenset):
        return [in_version(item, version) for item in value]
    if isinstance(value, dict):
        return {key: in_version(item, version) for key, item in value.items()}
    return value


def _fields_in_version(message: msgspec.Struct, version: int) -> list[Any]:
    tag = message.__struct_config__.tag
    values = [] if tag is None else [tag]
    for field, since in versioned_fields(type(message)):
        value = getattr(message, field.name)
        if since.version <= version:
            values.append(in_version(value, version))
        elif not since.ignorable and value != _default(field):
            raise UnsupportedVersion(
                f"{type(message).__name__}.{field.name} needs version {since.version} of the protocol, but the other "
                f"end of the connection has only version {version}. Upgrade the side that runs the older release."
            )
    return values


def _default(field: msgspec.structs.FieldInfo) -> Any:
    return field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
