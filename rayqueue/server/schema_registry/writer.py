"""`RegistryWriter`, which checks the schemas of clients, and sends changes of the registry to the controller."""

from __future__ import annotations

import asyncio
import hashlib
import uuid
from typing import Any, NamedTuple

import msgspec

from rayqueue.common.protocol import registry as rpc
from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.controller import ChangeResponse
from rayqueue.common.schemas.schemas import SchemaType
from rayqueue.common.schemas.subjects import (
    MAX_SCHEMA_BYTES,
    MAX_VERSIONS,
    LinkedSchema,
    Registry,
    SchemaReference,
    StoredSchema,
    SubjectVersion,
)
from rayqueue.errors import (
    BrokerNotAvailable,
    IncompatibleSchema,
    InvalidSchema,
    RequestTimeout,
    SchemaNotFound,
    SubjectChanged,
)
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.controller.registry import check_mode
from rayqueue.server.schema_registry.checker import NEW_SCHEMA_ID, CheckRequest, SchemaChecker
from rayqueue.server.schema_registry.reader import RegistryReader

# A change is repeated for this long, which covers a failover of the coordinator.
CHANGE_TIMEOUT_S = 10.0
RETRY_BACKOFF_S = 0.05
# The number of checks of one schema while other clients keep changing its subject.
MAX_CHECKS = 20


class NewSchema(NamedTuple):
    """A schema as a client has sent it, with the client's `normalize` flag and the version that it expects, if any."""

    schema_type: SchemaType
    text: str
    references: tuple[SchemaReference, ...]
    normalizes: bool = False
    version: int | None = None


class Import(NamedTuple):
    """What an imported schema keeps, apart from its version. The UUID is optional."""

    schema_id: int
    guid: str | None


class _Checked(NamedTuple):
    """The result of a check, and the digest of its inputs."""

    schema: StoredSchema
    problems: list[str]
    digest: bytes


class RegistryWriter:
    """Serves the requests that contain a schema or change the registry. The caller must have authorized them.

    Each `user` argument is the name of the user, or None for the superuser. It must be used on the loop.
    """

    def __init__(self, process: ServerProcess, reader: RegistryReader) -> None:
        self._process = process
        self._reader = reader
        self._checker = SchemaChecker()
        # The fingerprints of recent schemas by a hash of their text. Each producer sends its schema when it starts,
        # and must not wait behind the checks of other clients for that.
        self._fingerprints: dict[bytes, bytes] = {}

    def close(self) -> None:
        """Ends the process that checks schemas."""
        self._checker.close()

    async def register(
        self, user: str | None, subject: str, schema: NewSchema, imported: Import | None = None
    ) -> tuple[SubjectVersion, bool]:
        """Adds a schema to a subject unless the subject has it. Returns its version, and whether that is new.

        Raises:
            IncompatibleSchema: The schema does not meet the subject's level of compatibility.
            RayQueueError: The schema is invalid, or the controller has rejected it or is not available.
        """
        if imported is None:
            for fingerprint in await self._fingerprints_of(user, schema):
                if (existing := self._reader.registry.find_version(subject, fingerprint)) is not None:
                    return existing, False
        for _ in range(MAX_CHECKS):
            await self._reader.sync()
            try:
                return await self._check_and_register(user, subject, schema, imported)
            except SubjectChanged:
                await asyncio.sleep(RETRY_BACKOFF_S)
        raise BrokerNotAvailable(f"Other clients keep changing subject {subject!r}. Retry later.")

    async def _check_and_register(
        self, user: str | None, subject: str, schema: NewSchema, imported: Import | None
    ) -> tuple[SubjectVersion, bool]:
        stored, problems, digest = await self._check(user, schema, subject, rejects_flaws=imported is None)
        registry = self._reader.registry
        if imported is None:
            if (existing := registry.find_version(subject, stored.fingerprint)) is not None:
                return existing, False
            check_mode(registry, subject, is_import=False)
            if schema.version not in (None, following := registry.next_version(subject)):
                raise InvalidSchema(
                    f"The next version of subject {subject!r} is {following}, not {schema.version}. Remove the "
                    "version from the request, or import the schema with its id."
                )
        if problems and imported is None:
            raise IncompatibleSchema(
                f"The schema does not meet the level {registry.compatibility(subject)} of subject {subject!r}. "
                f"{' '.join(problems)} Change the schema, or set another level with PUT /config/{subject}."
            )
        request = rpc.RegisterSchemaRequest(subject, stored, digest)
        if imported is not None:
            stored = msgspec.structs.replace(stored, guid=imported.guid or stored.guid)
            request = rpc.RegisterSchemaRequest(subject, stored, digest, imported.schema_id, schema.version)
        return (await self.change(rpc.REGISTER_SCHEMA, request)).version, True

    async def look_up(self, user: str | None, subject: str, schema: NewSchema, deleted: bool) -> SubjectVersion:
        """Returns the version of a subject that has a schema. Raises `SubjectNotFound` or `SchemaNotFound`."""
        await self._reader.find(lambda registry: registry.existing_versions(subject, deleted))
        fingerprints = await self._fingerprints_of(user, schema)

        def find(registry: Registry) -> SubjectVersion:
            for fingerprint in fingerprints:
                if (version := registry.find_version(subject, fingerprint, deleted)) is not None:
                    return version
            raise SchemaNotFound(f"Schema not found in subject {subject!r}. Register it first.")

        return await self._reader.find(find)

    async def find_problems(
        self, user: str | None, subject: str, schema: NewSchema, version: SubjectVersion | None
    ) -> list[str]:
        """Returns why a schema is not compatible with a version, or else with those that a registration checks."""
        return (await self._check(user, schema, subject, rejects_flaws=True, only=version)).problems

    async def change[ChangeT: ChangeResponse](self, api: Api[Any, ChangeT], request: Any) -> ChangeT:
        """Sends a request to the controller, and waits until this broker has applied its records."""
        loop = self._process.loop
        deadline_s = loop.time() + CHANGE_TIMEOUT_S
        while True:
            try:
                response = await self._process.coordinator.call(api, request, deadline_s - loop.time())
                break
            except BrokerNotAvailable, RequestTimeout:
                await asyncio.sleep(RETRY_BACKOFF_S)
                if loop.time() >= deadline_s:
                    raise
        await self._reader.wait_for(response.index)
        return response

    async def _fingerprints_of(self, user: str | None, schema: NewSchema) -> list[bytes]:
        """Returns the fingerprints under which a schema can be stored. It may have been stored without `normalize`."""
        spellings = dict.fromkeys([schema._replace(normalizes=False), schema])
        return [await self._fingerprint(user, spelling) for spelling in spellings]

    async def _fingerprint(self, user: str | None, schema: NewSchema) -> bytes:
        key = hashlib.sha256(msgspec.msgpack.encode(schema)).digest()
        fingerprint = self._fingerprints.pop(key, None) or (await self._check(user, schema)).schema.fingerprint
        self._fingerprints[key] = fingerprint
        if len(self._fingerprints) > MAX_VERSIONS:
            del self._fingerprints[next(iter(self._fingerprints))]
        return fingerprint

    async def _check(
        self,
        user: str | None,
        schema: NewSchema,
        subject: str | None = None,
        rejects_flaws: bool = False,
        only: SubjectVersion | None = None,
    ) -> _Checked:
        """Validates a schema. With a subject, it also compares it with the subject's versions, or with `only` one."""
        _check_size(schema.text)
        try:
            self._reader.registry.check_references(schema.schema_type, schema.references)
        except InvalidSchema:
            await self._reader.sync()  # Another broker may have registered a reference a moment ago.
        async with self._checker.turn(user):
            registry = self._reader.registry
            registry.check_references(schema.schema_type, schema.references)
            request = CheckRequest([], rejects_flaws=rejects_flaws, normalizes=schema.normalizes)
            digest = b""
            if subject is not None:
                versions = registry.versions_to_check(subject) if only is None else [only]
                request.versions = [(version.version, version.schema_id) for version in versions]
                request.level = registry.compatibility(subject)
                request.policy = registry.policy(subject)
                digest = registry.digest_of_check(subject, schema.references)
            references = registry.link_references(schema.references)
            request.schemas = registry.link(schema_id for _, schema_id in (*references, *request.versions))
            request.schemas.append(LinkedSchema(NEW_SCHEMA_ID, schema.schema_type, schema.text, references))
            result = await self._checker.check(request)
        _check_size(result.text)
        _check_size(result.descriptor)
        named = sorted(map(msgspec.structs.astuple, schema.references))
        fingerprint = hashlib.sha256(msgspec.msgpack.encode([schema.schema_type, result.digest, named])).digest()
        guid = str(uuid.UUID(bytes=fingerprint[:16]))
        stored = StoredSchema(schema.schema_type, result.text, result.descriptor, schema.references, fingerprint, guid)
        return _Checked(stored, result.problems, digest)


def _check_size(text: str) -> None:
    if (size := len(text.encode())) > MAX_SCHEMA_BYTES:
        raise InvalidSchema(
            f"The schema takes {size} bytes, and the limit is {MAX_SCHEMA_BYTES}. Move some types into references."
        )
