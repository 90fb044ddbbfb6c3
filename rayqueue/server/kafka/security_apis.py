"""The Kafka APIs that manage ACLs (KIP-140), SCRAM credentials (KIP-554) and quotas (KIP-546)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from rayqueue.common.protocol import security as rpc
from rayqueue.common.protocol.api import MAX_SHORT_LIST
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import ACL_OPERATIONS, ErrorCode, error_code
from rayqueue.common.protocol.kafka.codec import Message
from rayqueue.common.security.acls import (
    WILDCARD,
    Acl,
    AclFilter,
    PatternType,
    PermissionType,
    ResourceType,
    check_new_acl,
)
from rayqueue.common.security.quotas import QuotaEntity, QuotaType
from rayqueue.common.security.scram import (
    MAX_ITERATIONS,
    MAX_SALT_BYTES,
    MIN_ITERATIONS,
    ScramCredential,
    ScramMechanism,
)
from rayqueue.errors import ConfigError, ProtocolError, RayQueueError, UserAlreadyExists, UserNotFound
from rayqueue.server.kafka.admin_apis import ControllerCalls
from rayqueue.server.kafka.server import KafkaRequest, KafkaServer
from rayqueue.server.network.scheduler import in_steps

USER_PREFIX = "User:"
# In a filter, the code 1 matches every value. The pattern type 2 selects the ACLs that apply to the filter's name.
ANY = 1
MATCH = 2
# A filter for quotas selects one name, the default, or both the default and all names.
EXACT_NAME, DEFAULT_NAME, ANY_NAME = range(3)

_RESOURCE_TYPES = {
    ResourceType.TOPIC: 2,
    ResourceType.GROUP: 3,
    ResourceType.CLUSTER: 4,
    ResourceType.TRANSACTIONAL_ID: 5,
}
_PATTERN_TYPES = {PatternType.LITERAL: 3, PatternType.PREFIXED: 4}
_PERMISSION_TYPES = {PermissionType.DENY: 2, PermissionType.ALLOW: 3}
_ENTITY_FIELDS = {"user": "user", "client-id": "client_id"}
_MECHANISMS = {ScramMechanism.SHA_256: 1, ScramMechanism.SHA_512: 2}


class UnsupportedSaslMechanism(RayQueueError):
    """A request names an unknown variant of SCRAM."""

    code = ErrorCode.UNSUPPORTED_SASL_MECHANISM


class UnacceptableCredential(RayQueueError):
    """A user's name, salt or number of iterations is invalid."""

    code = 93


class SecurityApis:
    """Handles these requests on a broker or a replica actor."""

    def __init__(self, server: KafkaServer) -> None:
        self._server = server
        server.register(apis.DESCRIBE_ACLS, self._describe_acls, large_response=True)
        server.register(apis.CREATE_ACLS, self._create_acls)
        server.register(apis.DELETE_ACLS, self._delete_acls, large_response=True)
        server.register(apis.DESCRIBE_USER_SCRAM_CREDENTIALS, self._describe_users, large_response=True)
        server.register(apis.ALTER_USER_SCRAM_CREDENTIALS, self._alter_users)
        server.register(apis.DESCRIBE_CLIENT_QUOTAS, self._describe_quotas, large_response=True)
        server.register(apis.ALTER_CLIENT_QUOTAS, self._alter_quotas)

    # ACLs

    async def _describe_acls(self, request: KafkaRequest) -> Message:
        try:
            selection = _to_filter(request.body)
            state = await ControllerCalls(self._server, request).current_state()
        except RayQueueError as error:
            return _failure(error)
        resources: dict[tuple[ResourceType, str, PatternType], list[Message]] = {}
        async for acl in in_steps(list(state.authorizer.acls)):
            if selection is not None and selection.matches(acl):
                resources.setdefault((acl.resource_type, acl.name, acl.pattern_type), []).append(_describe_acl(acl))
        return {"resources": [{**entries[0], "acls": entries} for entries in resources.values()]}

    async def _create_acls(self, request: KafkaRequest) -> Message:
        calls = ControllerCalls(self._server, request)
        acls: list[Acl] = []
        results: list[Message] = []  # The result for a valid ACL is empty.
        async for entry in in_steps(request.body["creations"]):
            try:
                acl = _to_acl(entry)
                check_new_acl(acl, self._server.actor.metadata.state.users)  # The controller would reject all entries.
                acls.append(acl)
                results.append({})
            except RayQueueError as error:
                results.append(_failure(error))
        try:
            await calls.call(rpc.CREATE_ACLS, rpc.CreateAclsRequest(acls))
        except RayQueueError as error:
            results = [result or _failure(error) for result in results]
        return {"results": results}

    async def _delete_acls(self, request: KafkaRequest) -> Message:
        calls = ControllerCalls(self._server, request)
        results = list[Message]()
        async for entry in in_steps(request.body["filters"]):
            try:
                _check_count(len(request.body["filters"]))
                deleted = []
                if (selection := _to_filter(entry)) is not None:
                    deleted = (await calls.call(rpc.DELETE_ACLS, rpc.DeleteAclsRequest(selection))).acls
                results.append({"matching_acls": [_describe_acl(acl) async for acl in in_steps(deleted)]})
            except RayQueueError as error:
                results.append(_failure(error))
        return {"filter_results": results}

    # Users

    async def _describe_users(self, request: KafkaRequest) -> Message:
        try:
            users = (await ControllerCalls(self._server, request).current_state()).users
        except RayQueueError as error:
            return _failure(error)
        named = Counter(entry["name"] for entry in request.body["users"] or ())
        results = []
        async for name in in_steps(list(named) or sorted(name for name in users if users[name])):
            if named[name] > 1:
                result = _failure(UserAlreadyExists(f"The request lists the user {name!r} more than once."))
            elif not (credentials := users.get(name)):
                result = _failure(UserNotFound(f"The user {name!r} has no SCRAM credential."))
            else:
                infos = [{"mechanism": _MECHANISMS[one.mechanism], "iterations": one.iterations} for one in credentials]
                result = {"credential_infos": infos}
            results.append({"user": name, **result})
        return {"results": results}

    async def _alter_users(self, request: KafkaRequest) -> Message:
        calls = ControllerCalls(self._server, request)
        results = []
        changes: dict[str, list[Message]] = {}
        async for entry in in_steps([*request.body["deletions"], *request.body["upsertions"]]):
            changes.setdefault(entry["name"], []).append(entry)
        async for name, entries in in_steps(changes.items()):
            try:
                _check_count(len(changes))
                await calls.call(rpc.ALTER_USER, _to_alteration(name, entries))
                results.append({"user": name})
            except RayQueueError as error:
                is_invalid = isinstance(error, ConfigError)
                results.append({"user": name, **_failure(UnacceptableCredential(str(error)) if is_invalid else error)})
        return {"results": results}

    # Quotas

    async def _describe_quotas(self, request: KafkaRequest) -> Message:
        try:
            components = _by_entity_type(request.body["components"])
            state = await ControllerCalls(self._server, request).current_state()
        except RayQueueError as error:
            return _failure(error)
        entries = []
        async for entity, limits in in_steps(list(state.quotas.items())):
            names = {
                kind: name for kind, field in _ENTITY_FIELDS.items() if (name := getattr(entity, field)) is not None
            }
            has_others = request.body["strict"] and names.keys() != components.keys()
            if not has_others and all(_selects(component, names.get(kind)) for kind, component in components.items()):
                parts = [
                    {"entity_type": kind, "entity_name": None if name == WILDCARD else name}
                    for kind, name in names.items()
                ]
                values = [{"key": str(kind), "value": limit} for kind, limit in limits.items()]
                entries.append({"entity": parts, "values": values})
        return {"entries": entries}

    async def _alter_quotas(self, request: KafkaRequest) -> Message:
        calls = ControllerCalls(self._server, request)
        results = []
        async for entry in in_steps(request.body["entries"]):
            try:
                _check_count(len(request.body["entries"]))
                change = rpc.AlterQuotaRequest(_to_entity(entry["entity"]), _to_limits(entry["ops"]))
                change.validate_only = request.body["validate_only"]
                await calls.call(rpc.ALTER_QUOTA, change)
                results.append({"entity": entry["entity"]})
            except RayQueueError as error:
                results.append({"entity": entry["entity"], **_failure(error)})
        return {"entries": results}


def _failure(error: RayQueueError) -> Message:
    code = ProtocolError.code if isinstance(error, ConfigError) else error_code(error.code)
    return {"error_code": code, "error_message": str(error)}


def _check_count(count: int) -> None:
    if count > MAX_SHORT_LIST:
        raise ProtocolError(f"A request can have at most {MAX_SHORT_LIST} entries. Split it.")


def _find[T](codes: Mapping[T, int], code: int) -> T | None:
    return next((value for value, known in codes.items() if known == code), None)


def _decode[T](codes: Mapping[T, int], code: int, description: str) -> T:
    if (value := _find(codes, code)) is None:
        raise ProtocolError(f"An ACL cannot have the {description} with the code {code}.")
    return value


def _to_acl(entry: Message) -> Acl:
    if not entry["principal"].startswith(USER_PREFIX):
        raise ProtocolError(f"A principal must have the form {USER_PREFIX}NAME.")
    return Acl(
        user=entry["principal"].removeprefix(USER_PREFIX),
        operation=_decode(ACL_OPERATIONS, entry["operation"], "operation"),
        resource_type=_decode(_RESOURCE_TYPES, entry["resource_type"], "resource type"),
        name=entry["resource_name"],
        pattern_type=_decode(_PATTERN_TYPES, entry["resource_pattern_type"], "pattern type"),
        permission=_decode(_PERMISSION_TYPES, entry["permission_type"], "permission type"),
        host=entry["host"],
    )


def _to_filter(entry: Message) -> AclFilter | None:
    """Converts a filter. Returns None if no ACL can have one of its values, such as a delegation token."""
    principal = entry["principal_filter"]
    name = entry["resource_name_filter"]
    pattern = entry["pattern_type_filter"]
    operation = _find(ACL_OPERATIONS, entry["operation"])
    kind = _find(_RESOURCE_TYPES, entry["resource_type_filter"])
    pattern_type = _find(_PATTERN_TYPES, pattern)
    permission = _find(_PERMISSION_TYPES, entry["permission_type"])
    if (
        (operation is None and entry["operation"] != ANY)
        or (kind is None and entry["resource_type_filter"] != ANY)
        or (pattern_type is None and pattern not in (ANY, MATCH))
        or (permission is None and entry["permission_type"] != ANY)
    ):
        return None
    if principal is not None and not principal.startswith(USER_PREFIX):
        return None
    return AclFilter(
        user=None if principal is None else principal.removeprefix(USER_PREFIX),
        operation=operation,
        resource_type=kind,
        name=None if pattern == MATCH else name,
        pattern_type=pattern_type,
        permission=permission,
        host=entry["host_filter"],
        applies_to=name if pattern == MATCH else None,
    )


def _describe_acl(acl: Acl) -> Message:
    return {
        "resource_type": _RESOURCE_TYPES[acl.resource_type],
        "resource_name": acl.name,
        "pattern_type": _PATTERN_TYPES[acl.pattern_type],
        "principal": USER_PREFIX + acl.user,
        "host": acl.host,
        "operation": ACL_OPERATIONS[acl.operation],
        "permission_type": _PERMISSION_TYPES[acl.permission],
    }


def _to_alteration(name: str, entries: list[Message]) -> rpc.AlterUserRequest:
    """Combines the deletions and the new credentials of one user."""
    if len({entry["mechanism"] for entry in entries}) < len(entries):
        raise UserAlreadyExists(f"The request changes a credential of the user {name!r} more than once.")
    request = rpc.AlterUserRequest(name)
    for entry in entries:
        if (mechanism := _find(_MECHANISMS, entry["mechanism"])) is None:
            raise UnsupportedSaslMechanism(f"The SCRAM mechanism with the code {entry['mechanism']} is unknown.")
        if "salt" not in entry:  # The entry is a deletion.
            request.removed.append(mechanism)
            continue
        salt = bytes(entry["salt"])
        iterations = entry["iterations"]
        if not MIN_ITERATIONS <= iterations <= MAX_ITERATIONS or not 0 < len(salt) <= MAX_SALT_BYTES:
            raise UnacceptableCredential(
                f"A credential needs {MIN_ITERATIONS} to {MAX_ITERATIONS} iterations, and a salt of 1 to "
                f"{MAX_SALT_BYTES} bytes."
            )
        salted_password = bytes(entry["salted_password"])
        request.credentials.append(ScramCredential.from_salted_password(mechanism, salt, iterations, salted_password))
    return request


def _by_entity_type(parts: list[Message]) -> dict[str, Message]:
    by_type = {part["entity_type"]: part for part in parts[: len(_ENTITY_FIELDS)]}
    if len(by_type) < len(parts) or not by_type.keys() <= _ENTITY_FIELDS.keys():
        raise ProtocolError("The entity types of a quota are user and client-id, and each can occur once.")
    return by_type


def _selects(component: Message, name: str | None) -> bool:
    """Returns whether a part of a filter selects an entity that has this name for the part's type."""
    wanted = {EXACT_NAME: component["match"], DEFAULT_NAME: WILDCARD, ANY_NAME: name}
    return name is not None and name == wanted.get(component["match_type"])


def _to_entity(parts: list[Message]) -> QuotaEntity:
    names = {_ENTITY_FIELDS[kind]: part["entity_name"] for kind, part in _by_entity_type(parts).items()}
    if WILDCARD in names.values():
        raise ProtocolError("A quota cannot have the name *. Use the default entity.")
    return QuotaEntity(**{field: WILDCARD if name is None else name for field, name in names.items()})


def _to_limits(operations: list[Message]) -> dict[QuotaType, float | None]:
    limits = {one["key"]: None if one["remove"] else one["value"] for one in operations[: len(QuotaType)]}
    if len(limits) < len(operations) or not limits.keys() <= set(QuotaType):
        raise ProtocolError(f"The keys of a quota are {', '.join(QuotaType)}, and each can occur once.")
    return {QuotaType(key): limit for key, limit in limits.items()}
