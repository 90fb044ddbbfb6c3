"""Confluent's REST API for the schema registry, with its status and error codes.

Each route declares what a user needs for it. `docs/guides/schema-registry.md` lists the routes.
"""

from __future__ import annotations

import enum
import logging
import re
import time
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any, NamedTuple
from urllib.parse import parse_qsl, unquote

import msgspec

from rayqueue import errors
from rayqueue.common.protocol import registry as rpc
from rayqueue.common.protocol.api import Name
from rayqueue.common.schemas.schemas import SchemaType
from rayqueue.common.schemas.subjects import (
    ALL_SUBJECTS,
    LATEST_VERSION,
    MAX_ID,
    MAX_REFERENCES,
    MAX_SUBJECT_CHARACTERS,
    Compatibility,
    CompatibilityPolicy,
    Mode,
    Registry,
    SchemaReference,
    StoredSchema,
    SubjectVersion,
)
from rayqueue.common.security.acls import Operation, ResourceType
from rayqueue.common.security.caller import Caller
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.network.connection import ServerConnection
from rayqueue.server.network.http import HttpConnection, HttpError, HttpRequest, HttpResponse
from rayqueue.server.network.scheduler import in_steps
from rayqueue.server.schema_registry import access
from rayqueue.server.schema_registry.reader import RegistryReader
from rayqueue.server.schema_registry.writer import Import, NewSchema, RegistryWriter

log = logging.getLogger(__name__)


# One schema can be in many subjects, so a list of schemas can be much larger than the registry.
MAX_LISTED_BYTES = 16 << 20

# The status and the `error_code` of each error. The first class that matches applies.
_ERROR_CODES: dict[type[errors.RayQueueError], tuple[int, int]] = {
    errors.AuthorizationError: (403, 40301),
    errors.SubjectNotFound: (404, 40401),
    errors.SubjectVersionNotFound: (404, 40402),
    errors.SchemaNotFound: (404, 40403),
    errors.IncompatibleSchema: (409, 409),
    errors.InvalidSchema: (422, 42201),
    errors.SchemaConflict: (422, 42205),
    errors.SchemaOperationNotPermitted: (422, 42205),
    errors.UnsupportedVersion: (422, 42205),
    errors.SchemaInUse: (422, 42206),
    errors.MissingDependency: (501, 50101),
    errors.BrokerNotAvailable: (503, 50003),
    errors.RequestTimeout: (503, 50002),
    errors.RayQueueError: (500, 50001),
}
_NUMBER = re.compile(r"[0-9]{1,10}")
_MAX_QUERY_FIELDS = 100
# Any other parameter must be empty or false. There are no aliases or contexts, so some of these have no effect.
_PARAMETERS = frozenset(
    {"deleted", "deletedOnly", "deleted_only", "lookupDeletedSchema", "latestOnly", "subjectPrefix", "offset", "limit"}
    | {"defaultToGlobal", "force", "format", "normalize", "permanent", "verbose"}
    | {"aliases", "referenceFormat", "reference_format", "subject"}
)
# The JSON that clients send for an option that is not in use: null, false, "", [], or objects with only such values.
_UNUSED = re.compile(rb'(?>[\s{},]|"\w+"\s*:|null|false|""|\[\s*\])*+')


# --- Bodies ---


class _Reference(msgspec.Struct):
    name: Name
    subject: Name
    version: Annotated[int, msgspec.Meta(ge=LATEST_VERSION, le=MAX_ID)]


class _SchemaBody(msgspec.Struct, rename="camel"):
    schema: str
    schema_type: SchemaType | None = None
    references: Annotated[list[_Reference], msgspec.Meta(max_length=MAX_REFERENCES)] | None = None
    id: Annotated[int, msgspec.Meta(ge=-1, le=MAX_ID)] | None = None  # Java's client sends -1 and 0 for none.
    version: Annotated[int, msgspec.Meta(ge=-1, le=MAX_ID)] | None = None
    guid: uuid.UUID | None = None
    # A response also describes a version with these fields. An import can send it back unchanged.
    subject: msgspec.Raw = msgspec.Raw()
    deleted: msgspec.Raw = msgspec.Raw()
    ts: msgspec.Raw = msgspec.Raw()


class _ConfigBody(msgspec.Struct, rename="camel"):
    """A setting that is absent stays as it is, and null removes it. A response has `compatibilityLevel`."""

    compatibility: Name | msgspec.UnsetType | None = msgspec.UNSET
    compatibility_level: Name | None = None
    compatibility_policy: Name | msgspec.UnsetType | None = msgspec.UNSET
    validate_new_schemas: bool | None = None


class _ModeBody(msgspec.Struct):
    mode: Name


class _Text(NamedTuple):
    """A response that is the text of a schema, and not a JSON string."""

    text: str


def _unsupported(option: str, error_code: int = 422) -> HttpError:
    return HttpError(422, f"The registry does not support {option[:100]!r}. Remove it from the request.", error_code)


# --- Routes ---


@dataclass(frozen=True)
class RestCall:
    """A request with the values in its path and its query."""

    reader: RegistryReader
    writer: RegistryWriter
    connection: ServerConnection
    path: dict[str, str]
    query: dict[str, str]
    body: bytes

    @property
    def caller(self) -> Caller | None:
        """The user, or None for the superuser."""
        return self.connection.peer.caller

    @property
    def subject(self) -> str:
        """The subject in the path, or `ALL_SUBJECTS` if the route has none."""
        subject = self.path.get("subject", ALL_SUBJECTS)
        if len(subject) > MAX_SUBJECT_CHARACTERS or not subject.isprintable():
            raise HttpError(422, f"A subject must have at most {MAX_SUBJECT_CHARACTERS} printable characters.", 42208)
        if subject.startswith(":."):
            raise HttpError(422, "The registry has no schema contexts. Remove the prefix from the subject.", 42208)
        return subject

    @property
    def version(self) -> int:
        """The version in the path, which can be `LATEST_VERSION`."""
        text = self.path["version"]
        if text in ("latest", str(LATEST_VERSION)):
            return LATEST_VERSION
        if not _NUMBER.fullmatch(text) or not 0 < int(text) <= MAX_ID:
            raise HttpError(422, f"A version must be 'latest' or a number from 1 to {MAX_ID}.", 42202)
        return int(text)

    def check_query(self) -> None:
        """Raises `HttpError` if the query requests something that the registry does not support."""
        for name, value in self.query.items():
            if name not in _PARAMETERS and value.lower() != "false":
                raise _unsupported(name)
        if self.query.get("format", "default") not in ("default", "serialized", "resolved"):
            raise _unsupported(f"format={self.query['format']}")

    @property
    def is_deleted_only(self) -> bool:
        """Whether the query selects only what is deleted. Python's client uses the second spelling."""
        return self.flag("deletedOnly") or self.flag("deleted_only")

    def flag(self, name: str) -> bool:
        """Returns whether the query sets a flag."""
        return self.query.get(name, "").lower() == "true"

    def page[T](self, items: list[T]) -> list[T]:
        """Returns the part of a list that `offset` and `limit` select. A negative limit selects all."""
        offset, limit = (self.query.get(name, "") for name in ("offset", "limit"))
        remaining = items[int(offset) :] if _NUMBER.fullmatch(offset) else items
        return remaining[: int(limit)] if _NUMBER.fullmatch(limit) else remaining

    def decode[Body: msgspec.Struct](self, body_type: type[Body], error_code: int) -> Body:
        """Returns the body. It may have other fields than those of the type only if they request nothing."""
        try:
            supported = {field.encode_name for field in msgspec.structs.fields(body_type)}
            for name, value in msgspec.json.decode(self.body, type=dict[str, msgspec.Raw]).items():
                if name not in supported and not _UNUSED.fullmatch(value):
                    raise _unsupported(name, error_code)
            return msgspec.json.decode(self.body, type=body_type)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise HttpError(422, f"The body of the request is invalid: {str(error)[:500]}", error_code) from error

    async def schema_id(self) -> int:
        """Returns the id of the existing schema that the path names by its id or by its UUID."""
        if "guid" in self.path:
            return await self.reader.find(lambda registry: registry.id_of_guid(self.path["guid"].lower()))
        if not _NUMBER.fullmatch(self.path["id"]):
            raise errors.SchemaNotFound("Schema not found. An id must be a positive number.")
        schema_id = int(self.path["id"])
        await self.reader.find(lambda registry: registry.schema(schema_id))
        return schema_id

    async def find_version(self) -> SubjectVersion:
        """Returns the version that the path names."""
        return await self.reader.find(
            lambda registry: registry.version(self.subject, self.version, self.flag("deleted"))
        )

    def audit(self, name: str, details: str) -> None:
        """Adds a change of the route's subject to the audit log."""
        self.connection.peer.audit_change(name, f"subject={self.subject!r} {details}")


Handler = Callable[[RestCall], Awaitable[Any]]
# Raises `AuthorizationError` unless the user may make the call.
Requirement = Callable[[RestCall, Caller], Awaitable[None]]


class Route(NamedTuple):
    """A method and a path with `{name}` for each variable part. The handler returns the body of the response."""

    method: str
    path: str
    requirement: Requirement
    handler: Handler

    def match(self, segments: list[str]) -> dict[str, str] | None:
        """Returns the variable parts of a path, or None if the path is another one."""
        pattern = self.path.split("/")[1:]
        if len(pattern) != len(segments) or not all(segments[1:]):
            return None
        pairs = list(zip(pattern, segments, strict=True))
        if any(part != segment for part, segment in pairs if not part.startswith("{")):
            return None
        return {part.strip("{}"): segment for part, segment in pairs if part.startswith("{")}


ROUTES: list[Route] = []


def _route(method: str, *paths: str, needs: Requirement) -> Callable[[Handler], Handler]:
    def add(handler: Handler) -> Handler:
        ROUTES.extend(Route(method, path, needs, handler) for path in paths)
        return handler

    return add


async def _login(call: RestCall, caller: Caller) -> None:
    """Allows every user. The response is constant, or has only the subjects that the user may read."""


async def _readable_subject(call: RestCall, caller: Caller) -> None:
    access.require_subject(caller, call.subject)


async def _readable_version(call: RestCall, caller: Caller) -> None:
    await access.require_version(caller, call.reader.registry, call.subject, call.version)


async def _readable_schema(call: RestCall, caller: Caller) -> None:
    schema_id = await call.schema_id()
    await access.require_schema(caller, call.reader.registry, schema_id)


def _allowed(operation: Operation) -> Requirement:
    async def require(call: RestCall, caller: Caller) -> None:
        caller.require(*access.action_on(call.subject, operation))

    return require


class RestApi:
    """Handles the HTTP requests on the listeners of one broker."""

    def __init__(self, process: ServerProcess, reader: RegistryReader) -> None:
        self._process = process
        self._reader = reader
        self._writer = RegistryWriter(process, reader)

    def accept(self, accepted: ServerConnection, data: bytes) -> None:
        """Replaces a connection whose first bytes are those of an HTTP request."""
        connection = HttpConnection(
            self._process.server, accepted, self._handle, self._process.options.find_host_problem
        )
        accepted.hand_over(connection)
        connection.data_received(data)

    def close(self) -> None:
        """Ends the process that checks schemas."""
        self._writer.close()

    async def _handle(self, request: HttpRequest) -> HttpResponse:
        """Returns the response to a request."""
        started_s = time.perf_counter()
        name = "unknown"
        try:
            route, call = self._match(request)
            name = f"{route.method} {route.path}"
            if call.caller is not None:
                await route.requirement(call, call.caller)
            call.check_query()
            result = await route.handler(call)
            await call.connection.charges.wait_to_respond()  # Until it is encoded, the result shares the stored texts.
            return HttpResponse(200, result.text.encode() if isinstance(result, _Text) else msgspec.json.encode(result))
        except HttpError as error:
            return error.response
        except errors.RayQueueError as error:
            status, error_code = next(codes for kind, codes in _ERROR_CODES.items() if isinstance(error, kind))
            request.connection.count_rejection("", error)
            return HttpError(status, str(error), error_code).response
        except Exception as error:
            log.exception("Failed to handle the request %s of %r", name, request.connection)
            return HttpError(500, f"The broker failed to handle the request: {error!r}", 50001).response
        finally:
            self._process.server.http_request_durations[name].observe(time.perf_counter() - started_s)

    def _match(self, request: HttpRequest) -> tuple[Route, RestCall]:
        path, _, query = request.target.partition("?")
        try:
            segments = [unquote(segment, errors="strict") for segment in path.strip("/").split("/")]
            fields = dict(parse_qsl(query, max_num_fields=_MAX_QUERY_FIELDS))
        except ValueError as error:
            raise HttpError(400, "The URL is not UTF-8, or has too many parameters.") from error
        matches = [(route, values) for route in ROUTES if (values := route.match(segments)) is not None]
        for route, values in matches:
            if route.method == request.method:
                return route, RestCall(self._reader, self._writer, request.connection, values, fields, request.body)
        if matches:
            raise HttpError(405, f"This path accepts only {', '.join(route.method for route, _ in matches)}.")
        raise HttpError(404, "The schema registry has no such path.")


# --- Schemas ---


@_route("GET", "/", needs=_login)
async def _root(call: RestCall) -> Any:
    return {}


@_route("GET", "/schemas/types", needs=_login)
async def _list_types(call: RestCall) -> Any:
    return list(SchemaType)


@_route("GET", "/contexts", needs=_login)
async def _list_contexts(call: RestCall) -> Any:
    return ["."]


@_route("GET", "/schemas", needs=_login)
async def _list_schemas(call: RestCall) -> Any:
    async with call.reader.list_slots:
        versions: list[SubjectVersion] = []
        async for subject in in_steps(await _selected_subjects(call)):
            found = call.reader.registry.versions(subject, call.flag("deleted"))
            versions += found[-1:] if call.flag("latestOnly") else found
        listed = []
        size = 0
        async for version in in_steps(call.page(versions)):
            if (schema := call.reader.registry.schemas.get(version.schema_id)) is not None:
                listed.append(_version_entity(call, version))
                size += len(schema.text) + len(schema.references) * MAX_SUBJECT_CHARACTERS
            if size > MAX_LISTED_BYTES:
                raise HttpError(422, f"The list exceeds {MAX_LISTED_BYTES} bytes. Pass offset and limit.")
        await call.connection.charges.wait_to_respond()
    return listed


@_route("GET", "/schemas/ids/{id}", "/schemas/guids/{guid}", needs=_readable_schema)
async def _get_schema(call: RestCall) -> Any:
    schema_id = await call.schema_id()
    return {"id": schema_id} | _schema_entity(call, call.reader.registry.schema(schema_id))


@_route("GET", "/schemas/ids/{id}/schema", needs=_readable_schema)
async def _get_schema_text(call: RestCall) -> Any:
    schema_id = await call.schema_id()
    return _Text(_text(call, call.reader.registry.schema(schema_id)))


@_route("GET", "/schemas/ids/{id}/subjects", needs=_readable_schema)
async def _list_subjects_of_schema(call: RestCall) -> Any:
    return call.page(list(dict.fromkeys(version.subject for version in await _versions_of_schema(call))))


@_route("GET", "/schemas/ids/{id}/versions", needs=_readable_schema)
async def _list_versions_of_schema(call: RestCall) -> Any:
    return [{"subject": one.subject, "version": one.version} for one in call.page(await _versions_of_schema(call))]


async def _versions_of_schema(call: RestCall) -> list[SubjectVersion]:
    schema_id = await call.schema_id()
    is_readable = access.readable_subjects(call.caller)
    async with call.reader.list_slots:
        versions = [
            version
            async for version in in_steps(call.reader.registry.versions_of_schema(schema_id))
            if (call.flag("deleted") or not version.is_deleted) and is_readable(version.subject)
        ]
        await call.connection.charges.wait_to_respond()
    return sorted(versions, key=lambda version: (version.subject, version.version))


def _text(call: RestCall, schema: StoredSchema) -> str:
    if call.query.get("format") == "resolved" and schema.schema_type is SchemaType.AVRO and schema.references:
        raise _unsupported("format=resolved")
    return (schema.descriptor if call.query.get("format") == "serialized" else "") or schema.text


def _schema_entity(call: RestCall, schema: StoredSchema) -> dict[str, Any]:
    entity: dict[str, Any] = {"guid": schema.guid, "schemaType": schema.schema_type, "schema": _text(call, schema)}
    if schema.references:
        entity["references"] = [msgspec.structs.asdict(reference) for reference in schema.references]
    return entity


def _version_entity(call: RestCall, version: SubjectVersion) -> dict[str, Any]:
    entity = {"subject": version.subject, "version": version.version, "id": version.schema_id}
    deleted = {"deleted": True} if version.is_deleted else {}
    return entity | deleted | _schema_entity(call, call.reader.registry.schema(version.schema_id))


# --- Subjects ---


@_route("GET", "/subjects", needs=_login)
async def _list_subjects(call: RestCall) -> Any:
    async with call.reader.list_slots:
        selected = await _selected_subjects(call)
        subjects = [one async for one in in_steps(selected) if _is_listed(call, call.reader.registry, one)]
        await call.connection.charges.wait_to_respond()
    return call.page(subjects)


async def _selected_subjects(call: RestCall) -> list[str]:
    prefix = call.query.get("subjectPrefix", "").removeprefix(":*:").removeprefix(":.:")  # These name contexts.
    return [subject for subject in await call.reader.subjects(call.caller) if subject.startswith(prefix)]


def _is_listed(call: RestCall, registry: Registry, subject: str) -> bool:
    is_deleted = not registry.versions(subject)
    return is_deleted if call.is_deleted_only else call.flag("deleted") or not is_deleted


@_route("GET", "/subjects/{subject}/versions", needs=_readable_subject)
async def _list_versions(call: RestCall) -> Any:
    deleted_only = call.is_deleted_only
    deleted = deleted_only or call.flag("deleted")
    versions = await call.reader.find(lambda registry: registry.existing_versions(call.subject, deleted))
    return call.page([version.version for version in versions if version.is_deleted or not deleted_only])


@_route("GET", "/subjects/{subject}/versions/{version}", needs=_readable_version)
async def _get_version(call: RestCall) -> Any:
    return _version_entity(call, await call.find_version())


@_route("GET", "/subjects/{subject}/versions/{version}/schema", needs=_readable_version)
async def _get_version_text(call: RestCall) -> Any:
    version = await call.find_version()
    return _Text(_text(call, call.reader.registry.schema(version.schema_id)))


@_route("GET", "/subjects/{subject}/versions/{version}/referencedby", needs=_readable_subject)
async def _list_referrers(call: RestCall) -> Any:
    version = await call.find_version()
    return call.page(call.reader.registry.referrers(version))


@_route("POST", "/subjects/{subject}/versions", needs=_allowed(Operation.WRITE))
async def _register(call: RestCall) -> Any:
    body = call.decode(_SchemaBody, 42201)
    imported = None
    if body.id is not None and body.id > 0:
        if call.caller is not None:
            call.caller.require(Operation.ALTER, ResourceType.CLUSTER)  # All subjects share the ids.
        imported = Import(body.id, None if body.guid is None else str(body.guid))
    schema = await _new_schema(call, body)
    version, is_new = await call.writer.register(call.connection.peer.user, call.subject, schema, imported)
    if is_new:
        call.audit("RegisterSchema", f"version={version.version} id={version.schema_id}")
    return _version_entity(call, version)


@_route("POST", "/subjects/{subject}", needs=_readable_subject)
async def _look_up(call: RestCall) -> Any:
    schema = await _new_schema(call, call.decode(_SchemaBody, 42201))
    version = await call.writer.look_up(call.connection.peer.user, call.subject, schema, call.flag("deleted"))
    return _version_entity(call, version)


@_route(
    "POST",
    "/compatibility/subjects/{subject}/versions",
    "/compatibility/subjects/{subject}/versions/{version}",
    needs=_readable_subject,
)
async def _test_compatibility(call: RestCall) -> Any:
    schema = await _new_schema(call, call.decode(_SchemaBody, 42201))
    version = None
    await call.reader.sync()
    # Every schema is compatible with the latest version of a subject that has none.
    if "version" in call.path and (call.version != LATEST_VERSION or call.reader.registry.versions(call.subject)):
        version = await call.find_version()
    problems = await call.writer.find_problems(call.connection.peer.user, call.subject, schema, version)
    return {"is_compatible": not problems} | ({"messages": problems} if call.flag("verbose") else {})


async def _new_schema(call: RestCall, body: _SchemaBody) -> NewSchema:
    """Returns the schema of a request. The user must be allowed to read its references."""
    references = []
    for one in body.references or ():
        await access.require_version(call.caller, call.reader.registry, one.subject, one.version)
        number = one.version
        if number == LATEST_VERSION:
            number = (await call.reader.find(partial(Registry.version, subject=one.subject, number=number))).version
        references.append(SchemaReference(one.name, one.subject, number))
    version = body.version if body.version is not None and body.version > 0 else None
    schema_type = body.schema_type or SchemaType.AVRO
    normalizes = schema_type is SchemaType.PROTOBUF and call.flag("normalize")  # The other types have one normal form.
    return NewSchema(schema_type, body.schema, tuple(references), normalizes, version)


@_route("DELETE", "/subjects/{subject}", needs=_allowed(Operation.DELETE))
async def _delete_subject(call: RestCall) -> Any:
    await call.reader.sync()
    versions = call.reader.registry.existing_versions(call.subject, deleted=True)
    return await _delete(call, versions, f"Subject {call.subject!r}", deleted_code=40404, present_code=40405)


@_route("DELETE", "/subjects/{subject}/versions/{version}", needs=_allowed(Operation.DELETE))
async def _delete_version(call: RestCall) -> Any:
    await call.reader.sync()
    deleted = call.flag("permanent") or call.version != LATEST_VERSION
    version = call.reader.registry.version(call.subject, call.version, deleted)
    name = f"Version {version.version} of subject {call.subject!r}"
    return (await _delete(call, [version], name, deleted_code=40406, present_code=40407))[0]


async def _delete(
    call: RestCall, versions: list[SubjectVersion], name: str, deleted_code: int, present_code: int
) -> list[int]:
    """Deletes versions, and returns their numbers. A permanent deletion must follow an ordinary one."""
    is_permanent = call.flag("permanent")
    present = [version for version in versions if not version.is_deleted]
    if is_permanent and present:
        raise HttpError(404, f"{name} is not deleted. Delete it without permanent=true first.", present_code)
    if not is_permanent and not present:
        raise HttpError(404, f"{name} is deleted. To delete it permanently, pass permanent=true.", deleted_code)
    numbers = [version.version for version in (versions if is_permanent else present)]
    call.audit("DeleteVersions", f"permanent={is_permanent} versions={numbers}")
    await call.writer.change(rpc.DELETE_VERSIONS, rpc.DeleteVersionsRequest(call.subject, numbers, is_permanent))
    return numbers


# --- Settings ---


@_route("GET", "/config", "/config/{subject}", needs=_allowed(Operation.DESCRIBE_CONFIGS))
async def _get_compatibility(call: RestCall) -> Any:
    registry = call.reader.registry
    own_level = registry.own_settings(call.subject).compatibility
    _check_is_set(call, own_level or registry.policies.get(call.subject), 40408)
    return _config_entity(registry, call.subject)


def _config_entity(registry: Registry, subject: str) -> dict[str, str]:
    entity: dict[str, str] = {"compatibilityLevel": registry.compatibility(subject)}
    if subject in registry.policies or ALL_SUBJECTS in registry.policies:
        entity["compatibilityPolicy"] = registry.policy(subject)
    return entity


@_route("PUT", "/config", "/config/{subject}", needs=_allowed(Operation.ALTER_CONFIGS))
async def _set_compatibility(call: RestCall) -> Any:
    body = call.decode(_ConfigBody, 42203)
    if body.validate_new_schemas is False:
        raise _unsupported("validateNewSchemas=false", 42203)
    level_name = body.compatibility  # It is None to remove the level, and UNSET to keep it.
    if not level_name and body.compatibility_level:
        level_name = body.compatibility_level
    level = _choice(Compatibility, level_name, 42203) if isinstance(level_name, str) else None
    policy_name = body.compatibility_policy
    policy = _choice(CompatibilityPolicy, policy_name, 42203) if isinstance(policy_name, str) else None
    sets_level = level_name is not msgspec.UNSET
    sets_policy = policy_name is not msgspec.UNSET
    changes: dict[str, str | None] = {}
    if sets_level:
        changes["compatibility"] = level
    if sets_policy:
        changes["compatibilityPolicy"] = policy
    if not changes:
        raise HttpError(422, "The request changes nothing. Pass compatibility or compatibilityPolicy.", 42203)
    call.audit("SetCompatibility", " ".join(f"{name}={value}" for name, value in changes.items()))
    request = rpc.SetCompatibilityRequest(call.subject, level, policy, sets_level, sets_policy)
    await call.writer.change(rpc.SET_COMPATIBILITY, request)
    return changes


@_route("DELETE", "/config", "/config/{subject}", needs=_allowed(Operation.ALTER_CONFIGS))
async def _reset_compatibility(call: RestCall) -> Any:
    previous = _config_entity(call.reader.registry, call.subject)
    call.audit("SetCompatibility", "compatibility=None")
    await call.writer.change(rpc.SET_COMPATIBILITY, rpc.SetCompatibilityRequest(call.subject, None, sets_policy=True))
    return previous


@_route("GET", "/mode", "/mode/{subject}", needs=_allowed(Operation.DESCRIBE_CONFIGS))
async def _get_mode(call: RestCall) -> Any:
    registry = call.reader.registry
    _check_is_set(call, registry.own_settings(call.subject).mode, 40409)
    return {"mode": registry.mode(call.subject)}


@_route("PUT", "/mode", "/mode/{subject}", needs=_allowed(Operation.ALTER_CONFIGS))
async def _set_mode(call: RestCall) -> Any:
    mode = _choice(Mode, call.decode(_ModeBody, 42204).mode, 42204)
    call.audit("SetMode", f"mode={mode}")
    await call.writer.change(rpc.SET_MODE, rpc.SetModeRequest(call.subject, mode, call.flag("force")))
    return {"mode": mode}


@_route("DELETE", "/mode/{subject}", needs=_allowed(Operation.ALTER_CONFIGS))
async def _reset_mode(call: RestCall) -> Any:
    previous = call.reader.registry.mode(call.subject)
    call.audit("SetMode", "mode=None")
    await call.writer.change(rpc.SET_MODE, rpc.SetModeRequest(call.subject, None))
    return {"mode": previous}


def _check_is_set(call: RestCall, own_value: object, error_code: int) -> None:
    if call.subject != ALL_SUBJECTS and own_value is None and not call.flag("defaultToGlobal"):
        message = f"Subject {call.subject!r} uses the default value. To get it, pass defaultToGlobal=true."
        raise HttpError(404, message, error_code)


def _choice[Choice: enum.StrEnum](choices: type[Choice], text: str, error_code: int) -> Choice:
    try:
        return choices(text.upper())
    except ValueError:
        raise HttpError(422, f"The value must be one of {', '.join(choices)}, not {text!r}.", error_code) from None
