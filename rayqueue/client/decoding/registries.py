"""Fetches schemas from the cluster's registry or from an external one, and compiles them.

The coroutines run on a client's scheduler. HTTP requests and compilation run on threads, so they block neither the
client's I/O thread nor an event loop.
"""

# Decision: The requests use `urllib`, and not `requests`.
# Reason: `requests` trusts the certificates of `certifi` instead of those of the system, so it would reject a registry
#   whose company has installed its own authority there.

from __future__ import annotations

import base64
import http.client
import re
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable
from functools import cached_property, partial
from typing import Protocol
from urllib.parse import quote, unquote, urlsplit

import msgspec

from rayqueue.client.admin import subjects
from rayqueue.client.admin.core import AdminCore
from rayqueue.client.decoding.writers import SingleWriterSchema, WriterSchema
from rayqueue.client.network.client import NetworkClient
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.common.config.clients import DeserializingConfig
from rayqueue.common.network.tls import client_context
from rayqueue.common.schemas.schemas import ResolvedSchema, SchemaType, parse_avro, parse_protobuf
from rayqueue.common.schemas.subjects import MAX_REFERENCES, MAX_RESOLVED_BYTES, MAX_SCHEMA_BYTES
from rayqueue.common.util.dependencies import AVRO_DECODER, JSON_SCHEMA_PARSER, PROTOBUF_DECODER
from rayqueue.errors import (
    AuthenticationError,
    AuthorizationError,
    ConfigError,
    InvalidSchema,
    SchemaNotFound,
    SchemaRegistryUnavailable,
    SubjectNotFound,
    TopicAuthorizationFailed,
)

# Only this many of a subject's latest versions contribute columns before a record uses them.
MAX_VERSIONS = 100
_MAX_RESPONSE_BYTES = 16 << 20
_MAX_REFERENCE_DEPTH = 100
# The error codes for an unknown subject, version and schema. Any other 404 means that the URL is wrong.
_NOT_FOUND_CODES = (40401, 40402, 40403)
# The name of a subject begins with its context, unless that is the default one.
_CONTEXT = re.compile(r":\.[^:]*:")
_UNKNOWN_ID = "The schema registry has no schema with the id {}"
_UNUSABLE = "The value's schema cannot be converted to columns. {}"


class SchemaSource(Protocol):
    """A source of schemas. After a failure, it raises a `RayQueueError` and never returns an empty result."""

    async def schema(self, subject: str, schema_id: int) -> ResolvedSchema | str:
        """Returns the schema that an id means for a subject, or the reason why the registry has none for the reader."""

    async def subject_ids(self, subject: str) -> list[int]:
        """Returns the schema ids of a subject's latest `MAX_VERSIONS` versions, oldest first."""


class ClusterRegistry:
    """The registry of the cluster that the client is connected to."""

    def __init__(self, metadata: ClusterMetadata) -> None:
        self._admin = AdminCore(metadata)

    async def schema(self, subject: str, schema_id: int) -> ResolvedSchema | str:
        try:
            return await subjects.get_schema(self._admin, schema_id)
        except SchemaNotFound:
            return _UNKNOWN_ID.format(schema_id)
        except TopicAuthorizationFailed as error:
            # A reader may read all schemas of its topic, so the record has the id of another topic's schema.
            return str(error)

    async def subject_ids(self, subject: str) -> list[int]:
        try:
            description = await subjects.describe_subject(self._admin, subject)
        except SubjectNotFound:
            return []
        return [version.schema_id for version in description.versions[-MAX_VERSIONS:]]


class _Reference(msgspec.Struct, frozen=True):
    name: str
    subject: str
    version: int


class _SchemaResponse(msgspec.Struct, rename="camel"):
    schema: str
    id: int = 0
    subject: str | None = None
    schema_type: SchemaType | None = None
    references: list[_Reference] | None = None


def _in_context_of(parent: str | None, subject: str) -> str:
    """Returns the full name of a subject to which a schema of the subject `parent` refers.

    For example, the result is `:.eu:address` for the parent `:.eu:orders-value` and the subject `address`.
    """
    context = _CONTEXT.match(parent or "")
    return context[0] + subject if context and not _CONTEXT.match(subject) else subject


class _ErrorResponse(msgspec.Struct):
    error_code: int = 0


class _Budget:
    """Applies the limits of the cluster's registry to one schema of another registry, with its references."""

    def __init__(self) -> None:
        self._references = 0
        self._characters = 0

    def add(self, response: _SchemaResponse, depth: int) -> None:
        """Counts a schema and the references that it declares, or raises `InvalidSchema`."""
        self._references += len(response.references or ())
        self._characters += len(response.schema)
        max_characters = MAX_SCHEMA_BYTES + MAX_RESOLVED_BYTES
        if self._references > MAX_REFERENCES or self._characters > max_characters or depth > _MAX_REFERENCE_DEPTH:
            raise InvalidSchema(
                f"It refers to itself, or it has more than {MAX_REFERENCES} references, {_MAX_REFERENCE_DEPTH} levels "
                f"of them, or {max_characters} characters with them."
            )


class HttpRegistry:
    """A registry with Confluent's REST API. After a failed request, it continues with the next of its URLs."""

    def __init__(self, network: NetworkClient, config: DeserializingConfig) -> None:
        self._network = network
        self._config = config
        self._urls = [urlsplit(url) for url in (config.schema_registry_url or "").split(",")]
        self._failures = 0
        # A lookup that has timed out continues with what it has fetched.
        self._version_ids: dict[tuple[str, int], int] = {}
        self._referenced: dict[tuple[str, int], _SchemaResponse] = {}

    async def schema(self, subject: str, schema_id: int) -> ResolvedSchema | str:
        path = f"/schemas/ids/{schema_id}"
        try:
            # Each context of a registry has separate ids. The registry finds the context by the subject.
            response = await self._get(f"{path}?subject={quote(subject, safe='')}", _SchemaResponse)
            # A producer can also register its schemas under another subject, such as the name of the record.
            response = response or await self._get(path, _SchemaResponse)
            if response is None:
                return _UNKNOWN_ID.format(schema_id)
            return await self._resolve(response, {}, _Budget(), 0)
        except InvalidSchema as error:
            self._referenced.clear()
            return _UNUSABLE.format(error)

    async def subject_ids(self, subject: str) -> list[int]:
        versions = await self._get(f"/subjects/{quote(subject, safe='')}/versions", list[int]) or []
        ids = []
        for version in sorted(versions)[-MAX_VERSIONS:]:
            if (subject, version) not in self._version_ids:
                try:
                    self._version_ids[subject, version] = (await self._version(subject, version)).id
                except InvalidSchema:  # The version is too large to contribute columns. Its records state the reason.
                    continue
            ids.append(self._version_ids[subject, version])
        return ids

    async def _version(self, subject: str, version: int) -> _SchemaResponse:
        path = f"/subjects/{quote(subject, safe='')}/versions/{version}?deleted=true"
        if (response := await self._get(path, _SchemaResponse)) is None:
            raise SchemaRegistryUnavailable(
                f"The schema registry names version {version} of the subject {subject!r}, but it lacks that version. "
                "Check the subject in the registry."
            )
        return response

    async def _resolve(
        self, response: _SchemaResponse, resolved: dict[_Reference, ResolvedSchema], budget: _Budget, depth: int
    ) -> ResolvedSchema:
        """Adds the references to a schema. A parser reads a version once for each of its names."""
        budget.add(response, depth)
        references = []
        for declared in response.references or ():
            reference = _Reference(declared.name, _in_context_of(response.subject, declared.subject), declared.version)
            if reference not in resolved:
                key = reference.subject, reference.version
                if key not in self._referenced:
                    self._referenced[key] = await self._version(*key)
                resolved[reference] = await self._resolve(self._referenced[key], resolved, budget, depth + 1)
            references.append((reference.name, resolved[reference]))
        return ResolvedSchema(response.schema_type or SchemaType.AVRO, response.schema, tuple(references))

    async def _get[T](self, path: str, result_type: type[T]) -> T | None:
        return await in_thread(self._network, partial(self._request, path, result_type))

    def _request[T](self, path: str, result_type: type[T]) -> T | None:
        url = self._urls[self._failures % len(self._urls)]
        base = f"{url.scheme}://{url.netloc.rpartition('@')[2]}{url.path.rstrip('/')}"
        request = urllib.request.Request(base + path, headers={"Accept": "application/vnd.schemaregistry.v1+json"})
        if user_info := self._config.basic_auth_user_info or unquote(url.netloc.rpartition("@")[0]):
            request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(user_info.encode()).decode()}")
        # If a server does not respond, time must remain for the other ones.
        timeout = self._config.request_timeout_ms / 1000 / (len(self._urls) + 1)
        try:
            try:
                with urllib.request.urlopen(request, timeout=timeout, context=self._tls_context) as response:
                    body = response.read(_MAX_RESPONSE_BYTES + 1)
                if len(body) > _MAX_RESPONSE_BYTES:
                    raise InvalidSchema(f"The response for {path} has more than {_MAX_RESPONSE_BYTES} bytes.")
                return msgspec.json.decode(body, type=result_type)
            except urllib.error.HTTPError as error:
                with error:
                    _check_not_found(base, error)
                return None
        except (OSError, http.client.HTTPException, msgspec.DecodeError) as error:
            self._failures += 1
            raise SchemaRegistryUnavailable(
                f"Failed to get {path} from the schema registry at {base}: {error}. Check that the registry is "
                "running, and check schema.registry.url and the schema.registry.ssl.* settings."
            ) from error

    @cached_property
    def _tls_context(self) -> ssl.SSLContext:
        config = self._config
        return client_context(
            config.schema_registry_ssl_ca_location,
            config.schema_registry_ssl_certificate_location,
            config.schema_registry_ssl_key_location,
            prefix="schema.registry.",
        )


def _check_not_found(base: str, error: urllib.error.HTTPError) -> None:
    """Raises an error unless the response states that the registry lacks a subject or a schema."""
    problem = f"The schema registry at {base} has responded with {error.code} {error.reason}."
    if error.code == http.HTTPStatus.UNAUTHORIZED:
        raise AuthenticationError(f"{problem} Set basic.auth.user.info to a valid 'name:password'.")
    if error.code == http.HTTPStatus.FORBIDDEN:
        raise AuthorizationError(f"{problem} Allow the user to read the topic's subject and its references.")
    if error.code != http.HTTPStatus.NOT_FOUND:
        raise error
    try:
        code = msgspec.json.decode(error.read(_MAX_RESPONSE_BYTES), type=_ErrorResponse).error_code
    except msgspec.DecodeError:
        code = 0
    if code not in _NOT_FOUND_CODES:
        raise ConfigError(f"{problem} Check that schema.registry.url is the address of a schema registry.")


def compile_schema(schema: ResolvedSchema) -> WriterSchema | str:
    """Returns a schema that decodes values, or the reason why it cannot. It imports the format's library.

    Raises:
        MissingDependency: The library is missing. That is no fault of the values, so they are not undecodable.
    """
    try:
        if schema.schema_type is SchemaType.AVRO:
            with AVRO_DECODER.importing():
                from rayqueue.client.decoding.avro import AvroWriter

            return SingleWriterSchema(AvroWriter(parse_avro(schema)))
        if schema.schema_type is SchemaType.PROTOBUF:
            with PROTOBUF_DECODER.importing():
                from rayqueue.client.decoding.protobuf import ProtobufSchema
                from rayqueue.common.schemas import protobuf_files  # noqa: F401

            return ProtobufSchema(parse_protobuf(schema))
        with JSON_SCHEMA_PARSER.importing():
            from rayqueue.client.decoding.json_schemas import JsonWriterSchema

        return JsonWriterSchema(schema)
    except (InvalidSchema, OverflowError, RecursionError, ValueError) as error:
        return _UNUSABLE.format(error)


async def in_thread[T](network: NetworkClient, function: Callable[[], T]) -> T:
    """Returns the result of a function that runs on another thread. A cancellation does not stop the function."""
    assert network.run_blocking is not None
    return await network.run_blocking(function)
