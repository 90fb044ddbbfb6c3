"""The controller's handlers for users, ACLs and quotas.

The response to a change waits for every connected process. A new user can then log in anywhere, and a revoked
permission works nowhere.
"""

from __future__ import annotations

from typing import Any

from rayqueue.common.metadata.records import AclRecord, QuotaRecord, Record, RemoveUserRecord, UserRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.security import (
    AclsResponse,
    AlterQuotaRequest,
    AlterUserRequest,
    CreateAclsRequest,
    DeleteAclsRequest,
    DeleteUserRequest,
    DescribeAclsRequest,
    DescribeQuotasRequest,
    DescribeUsersRequest,
    QuotasResponse,
    UserInfo,
    UsersResponse,
)
from rayqueue.common.security.acls import check_new_acl, check_new_user_name
from rayqueue.common.security.quotas import check_limit
from rayqueue.errors import ConfigError, UserAlreadyExists, UserNotFound
from rayqueue.server.controller.result import ControllerResult

# Every process keeps all users and ACLs in memory, and a request that lists them is handled in one step.
MAX_USERS = 10_000
MAX_ACLS = 50_000
MAX_QUOTAS = 10_000


def alter_user(state: ClusterState, request: AlterUserRequest) -> ControllerResult:
    """Creates, changes or deletes a user. A retry of a creation succeeds, because it has the same random salts."""
    name = request.name
    existing = state.users.get(request.name)
    if existing is None and (request.must_exist or request.removed):
        raise _not_found(name)
    if existing is None:
        check_new_user_name(name)
    if existing is None and len(state.users) >= MAX_USERS:
        raise ConfigError(f"The cluster has {MAX_USERS} users already. Delete users that are not in use.")
    credentials = {credential.mechanism: credential for credential in existing or ()}
    if existing is not None and request.must_exist is False and set(existing) != set(request.credentials):
        raise UserAlreadyExists(f"User {name!r} already exists. To change its password, run `rayqueue user alter`.")
    for mechanism in request.removed:
        if credentials.pop(mechanism, None) is None:
            raise UserNotFound(f"User {name!r} has no credential for {mechanism}.")
    credentials |= {credential.mechanism: credential for credential in request.credentials}
    if request.removed and not credentials:
        return _await_all(state, [RemoveUserRecord(name)], UsersResponse(-1))
    record = UserRecord(name, tuple(credentials[mechanism] for mechanism in sorted(credentials)))
    return _await_all(state, [] if record.credentials == existing else [record], UsersResponse(-1))


def delete_user(state: ClusterState, request: DeleteUserRequest) -> ControllerResult:
    """Deletes a user."""
    if request.name not in state.users:
        raise _not_found(request.name)
    return _await_all(state, [RemoveUserRecord(request.name)], UsersResponse(-1))


def describe_users(state: ClusterState, _: DescribeUsersRequest) -> ControllerResult:
    """Lists the users without their credentials."""
    users = [
        UserInfo(name, {credential.mechanism: credential.iterations for credential in state.users[name]})
        for name in sorted(state.users)
    ]
    return ControllerResult([], UsersResponse(-1, users))


def create_acls(state: ClusterState, request: CreateAclsRequest) -> ControllerResult:
    """Adds the ACLs that do not exist yet."""
    new = [acl for acl in dict.fromkeys(request.acls) if acl not in state.authorizer.acls]
    for acl in new:
        check_new_acl(acl, state.users)
    if len(state.authorizer.acls) + len(new) > MAX_ACLS:
        raise ConfigError(f"A cluster can have at most {MAX_ACLS} ACLs. Replace literal names by prefixes.")
    return _await_all(state, [AclRecord(acl) for acl in new], AclsResponse(-1, new))


def delete_acls(state: ClusterState, request: DeleteAclsRequest) -> ControllerResult:
    """Removes the selected ACLs."""
    selected = list(filter(request.filter.matches, state.authorizer.acls))
    return _await_all(state, [AclRecord(acl, is_removed=True) for acl in selected], AclsResponse(-1, selected))


def describe_acls(state: ClusterState, request: DescribeAclsRequest) -> ControllerResult:
    """Lists the selected ACLs in the order of their creation."""
    return ControllerResult([], AclsResponse(-1, list(filter(request.filter.matches, state.authorizer.acls))))


def alter_quota(state: ClusterState, request: AlterQuotaRequest) -> ControllerResult:
    """Sets and removes limits of an entity."""
    existing = state.quotas.get(request.entity, {})
    limits = {kind: limit for kind, limit in {**existing, **request.limits}.items() if limit is not None}
    for kind, limit in limits.items():
        check_limit(kind, limit)
    if limits and not existing and len(state.quotas) >= MAX_QUOTAS:
        raise ConfigError(f"A cluster can have at most {MAX_QUOTAS} quotas. Use * for a default.")
    is_changed = limits != existing and not request.validate_only
    return _await_all(state, [QuotaRecord(request.entity, limits)] if is_changed else [], QuotasResponse(-1))


def describe_quotas(state: ClusterState, _: DescribeQuotasRequest) -> ControllerResult:
    """Lists the quotas."""
    return ControllerResult([], QuotasResponse(-1, list(state.quotas.items())))


def _await_all(state: ClusterState, records: list[Record], response: Any) -> ControllerResult:
    return ControllerResult(records, response, frozenset(state.followers()).copy)


def _not_found(name: str) -> UserNotFound:
    return UserNotFound(f"User {name!r} does not exist. Run `rayqueue user list` to see the users.")
