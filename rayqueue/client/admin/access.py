"""The admin client's operations on users, ACLs and quotas."""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping
from typing import Any

from rayqueue.client.admin import descriptions
from rayqueue.client.admin.core import AdminCore
from rayqueue.client.arguments import limited_list
from rayqueue.common.config import clients
from rayqueue.common.protocol import security
from rayqueue.common.protocol.api import MAX_SHORT_LIST
from rayqueue.common.security.acls import Acl, AclFilter, check_user_name
from rayqueue.common.security.quotas import QuotaEntity, QuotaType, check_limit
from rayqueue.common.security.scram import SALT_BYTES, ScramCredential, ScramMechanism
from rayqueue.errors import ConfigError


def hash_password(password: str) -> list[ScramCredential]:
    """Returns a salted hash for each mechanism. This takes several milliseconds, so it must not run on a loop."""
    text = clients.password(password)
    return [ScramCredential.from_password(one, text, secrets.token_bytes(SALT_BYTES)) for one in ScramMechanism]


async def set_user(core: AdminCore, name: str, credentials: list[ScramCredential], must_exist: bool) -> None:
    """Creates a user or replaces its credentials with the result of `hash_password`."""
    check_user_name(name)
    await core.change(security.ALTER_USER, security.AlterUserRequest(name, credentials, must_exist=must_exist))


async def delete_user(core: AdminCore, name: str) -> None:
    check_user_name(name)
    await core.change(security.DELETE_USER, security.DeleteUserRequest(name))


async def list_users(core: AdminCore) -> list[descriptions.UserDescription]:
    response = await core.ask_coordinator(security.DESCRIBE_USERS, security.DescribeUsersRequest())
    return [descriptions.UserDescription(user.name, sorted(map(str, user.iterations))) for user in response.users]


async def create_acls(core: AdminCore, acls: Iterable[Acl]) -> None:
    listed: list[Acl] = [acls] if isinstance(acls, Acl) else limited_list(acls, "ACLs")
    if not all(isinstance(acl, Acl) for acl in listed):
        raise ConfigError("Pass a list of rayqueue.Acl objects.")
    for start in range(0, len(listed), MAX_SHORT_LIST):
        await core.change(security.CREATE_ACLS, security.CreateAclsRequest(listed[start : start + MAX_SHORT_LIST]))


async def list_acls(core: AdminCore, fields: Mapping[str, Any]) -> list[Acl]:
    request = security.DescribeAclsRequest(_acl_filter(fields))
    return sorted((await core.ask_coordinator(security.DESCRIBE_ACLS, request)).acls)


async def delete_acls(core: AdminCore, acls: Iterable[Acl]) -> None:
    for acl in [acls] if isinstance(acls, Acl) else limited_list(acls, "ACLs"):
        if not isinstance(acl, Acl):
            raise ConfigError("Pass a list of rayqueue.Acl objects, such as the result of list_acls().")
        await core.change(security.DELETE_ACLS, security.DeleteAclsRequest(_acl_filter(acl.to_dict())))


async def set_quota(
    core: AdminCore, limits: Mapping[str, float | None], user: str | None, client_id: str | None
) -> None:
    if not isinstance(limits, Mapping) or not limits.keys() <= set(QuotaType):
        raise ConfigError(f"The limits of a quota must be a dict with the keys {', '.join(QuotaType)}.")
    changes = {QuotaType(name): limit for name, limit in limits.items()}
    for kind, limit in changes.items():
        if limit is not None:
            check_limit(kind, limit)
    await core.change(security.ALTER_QUOTA, security.AlterQuotaRequest(QuotaEntity(user, client_id), changes))


async def delete_quota(core: AdminCore, user: str | None, client_id: str | None) -> None:
    await set_quota(core, dict.fromkeys(QuotaType), user, client_id)


async def list_quotas(core: AdminCore) -> list[descriptions.QuotaDescription]:
    response = await core.ask_coordinator(security.DESCRIBE_QUOTAS, security.DescribeQuotasRequest())
    quotas = (descriptions.describe_quota(*quota) for quota in response.quotas)
    return sorted(quotas, key=lambda quota: (quota.user or "", quota.client_id or ""))


def _acl_filter(fields: Mapping[str, Any]) -> AclFilter:
    if unknown := sorted(fields.keys() - AclFilter.__struct_fields__):
        raise ConfigError(f"An ACL has no field {unknown[0]!r}. Use one of {', '.join(AclFilter.__struct_fields__)}.")
    return AclFilter(**fields)
