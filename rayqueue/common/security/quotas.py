"""The quotas of users and client ids (KIP-13, KIP-55 and KIP-124), and the choice of the one that applies."""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping
from typing import Annotated

import msgspec

from rayqueue.common.security.acls import MAX_USER_CHARACTERS, WILDCARD, check_user_name
from rayqueue.errors import ConfigError

_Name = Annotated[str, msgspec.Meta(max_length=MAX_USER_CHARACTERS)]


class QuotaType(enum.StrEnum):
    """What a quota limits. Each limit applies to every process separately."""

    PRODUCE = "producer_byte_rate"
    FETCH = "consumer_byte_rate"
    REQUEST = "request_percentage"


class QuotaEntity(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The clients to which quotas apply.

    A field is a name, or `*` for the default that gives every name a quota of its own, or None. All clients that
    differ only in a field that is None share the quota.

    Raises:
        ConfigError: A name is invalid, or both fields are None.
    """

    user: _Name | None = None
    client_id: _Name | None = None

    def __post_init__(self) -> None:
        if self.user is None and self.client_id is None:
            raise ConfigError("A quota needs a user, a client id, or both. Use * for the default.")
        if self.user is not None and self.user != WILDCARD:
            check_user_name(self.user)
        client_id = self.client_id
        if client_id is not None and not (isinstance(client_id, str) and len(client_id) <= MAX_USER_CHARACTERS):
            raise ConfigError(f"A client id in a quota is a string of at most {MAX_USER_CHARACTERS} characters.")


Quotas = Mapping[QuotaEntity, Mapping[QuotaType, float]]


def check_limit(kind: QuotaType, limit: float) -> None:
    """Raises `ConfigError` unless a quota can have this value."""
    is_number = isinstance(limit, int | float) and not isinstance(limit, bool) and math.isfinite(limit)
    if kind is QuotaType.REQUEST and not (is_number and limit >= 0.01):
        raise ConfigError(f"{kind} must be a number of at least 0.01, not {limit!r}.")
    if kind is not QuotaType.REQUEST and not (is_number and limit >= 1 and limit == int(limit)):
        raise ConfigError(f"{kind} must be a whole number of at least 1 byte per second, not {limit!r}.")


def find_quota(quotas: Quotas, kind: QuotaType, user: str | None, client_id: str) -> tuple[QuotaEntity, float] | None:
    """Returns the clients that share a client's quota, and its limit. Returns None if the client has no such quota.

    The most specific entity wins, and the user counts for more than the client id. The superuser, whose `user` is None,
    has only the quotas of its client id.
    """
    client_id = client_id[:MAX_USER_CHARACTERS]
    for user_key in (None,) if user is None else (user, WILDCARD, None):
        for client_key in (client_id, WILDCARD) if user_key is None else (client_id, WILDCARD, None):
            if (limit := quotas.get(QuotaEntity(user_key, client_key), {}).get(kind)) is not None:
                return QuotaEntity(None if user_key is None else user, None if client_key is None else client_id), limit
    return None
