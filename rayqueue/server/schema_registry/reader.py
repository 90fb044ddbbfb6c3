"""`RegistryReader`, which reads the schema registry from a broker's copy of the metadata, and serves native clients."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from rayqueue.common.protocol import registry as rpc
from rayqueue.common.protocol.api import Empty
from rayqueue.common.schemas.subjects import Registry, SubjectVersion
from rayqueue.common.security.caller import Caller
from rayqueue.common.util.dependencies import SCHEMA_PARSERS
from rayqueue.errors import BrokerNotAvailable, SchemaNotFound, SubjectNotFound, SubjectVersionNotFound
from rayqueue.server.cluster.cluster_service import METADATA_WAIT_S
from rayqueue.server.cluster.process import ServerProcess
from rayqueue.server.network.native import NativeSession
from rayqueue.server.network.scheduler import in_steps
from rayqueue.server.schema_registry import access

# After this time, the client should ask another broker.
SYNC_TIMEOUT_S = 3.0
# A list is charged to the memory account only once it is complete, so only a few are built at the same time.
MAX_CONCURRENT_LISTS = 4


class RegistryReader:
    """Answers reads without the coordinator, unless they find nothing. It must be used on the loop.

    Attributes:
        list_slots: A handler holds one while it builds a response that grows with the registry.
    """

    def __init__(self, process: ServerProcess) -> None:
        self._process = process
        self._unconfirmed_parsers = dict(SCHEMA_PARSERS)
        self.list_slots = asyncio.Semaphore(MAX_CONCURRENT_LISTS)
        self._sync_turn = asyncio.Lock()
        self._started_syncs = 0
        self._finished_sync = 0  # The number of the latest request that has succeeded.
        process.server.register_with_caller(rpc.GET_SCHEMA, self._get_schema)
        process.server.register_with_caller(rpc.LIST_SUBJECTS, self._list_subjects)
        process.server.register_with_caller(rpc.DESCRIBE_SUBJECT, self._describe_subject)

    @property
    def registry(self) -> Registry:
        """The broker's copy. It raises `BrokerNotAvailable` while the copy is incomplete."""
        if not self._process.registered:
            raise BrokerNotAvailable(f"Broker {self._process.options.broker_id} is starting. Retry later.")
        return self._process.metadata.state.registry

    async def find[T](self, look_up: Callable[[Registry], T]) -> T:
        """Returns the result of a function that raises an error if a schema, a subject or a version is missing.

        Clients do not retry after such an error, so it is raised only from a copy that is known to be current.

        Raises:
            RayQueueError: The function has raised it, or the broker cannot reach the active coordinator.
        """
        try:
            return look_up(self.registry)
        except SchemaNotFound, SubjectNotFound, SubjectVersionNotFound:
            await self.sync()
        return look_up(self.registry)

    async def sync(self) -> None:
        """Waits until the copy has every change that was complete before the call.

        Concurrent callers share one request to the coordinator. It must start after their calls.
        """
        needed = self._started_syncs + 1
        coordinator = self._process.coordinator
        try:
            async with asyncio.timeout(SYNC_TIMEOUT_S), self._sync_turn:
                if self._finished_sync < needed:
                    self._started_syncs += 1
                    response = await coordinator.call(rpc.SYNC_REGISTRY, rpc.SyncRegistryRequest(), SYNC_TIMEOUT_S)
                    await self.wait_for(response.index)
                    self._finished_sync = self._started_syncs
        except TimeoutError:
            raise BrokerNotAvailable(
                f"Broker {self._process.options.broker_id} cannot reach the active coordinator. Retry at another "
                "broker, or run `rayqueue status` to check the cluster."
            ) from None

    async def wait_for(self, index: int) -> None:
        """Waits until the copy has the metadata records below `index`, or raises `BrokerNotAvailable`."""
        if not await self._process.metadata.wait_for(index, METADATA_WAIT_S):
            raise BrokerNotAvailable(f"The metadata of broker {self._process.options.broker_id} is late. Retry later.")

    def parser_problem(self) -> str:
        """Returns the text for `status` if the node lacks the parser of a stored schema, or "". It is thread-safe."""
        schemas = self._process.metadata.state.registry.schemas
        for schema_type, parser in list(self._unconfirmed_parsers.items()):
            if any(schema.schema_type == schema_type for schema in list(schemas.values())):
                if problem := parser.problem():
                    return f"The schema registry rejects the requests that contain a {schema_type} schema. {problem}"
                self._unconfirmed_parsers.pop(schema_type, None)
        return ""

    async def subjects(self, caller: Caller | None) -> list[str]:
        """Returns the subjects that a user may read, including deleted ones, in the order of their names."""
        is_readable = access.readable_subjects(caller)
        return [subject async for subject in in_steps(sorted(self.registry.subjects)) if is_readable(subject)]

    # The requests of native clients

    async def _get_schema(self, native: NativeSession, request: rpc.GetSchemaRequest) -> rpc.GetSchemaResponse:
        await self.find(lambda registry: registry.schema(request.schema_id))
        await access.require_schema(native.connection.peer.caller, self.registry, request.schema_id)
        await native.connection.charges.wait_to_respond()
        return rpc.GetSchemaResponse(self.registry.link([request.schema_id], request.as_source))

    async def _list_subjects(self, native: NativeSession, _: Empty) -> rpc.ListSubjectsResponse:
        async with self.list_slots:
            subjects = [
                _describe(self.registry, versions)
                async for subject in in_steps(await self.subjects(native.connection.peer.caller))
                if (versions := self.registry.versions(subject))
            ]
            await native.connection.charges.wait_to_respond()
        return rpc.ListSubjectsResponse(subjects)

    async def _describe_subject(
        self, native: NativeSession, request: rpc.DescribeSubjectRequest
    ) -> rpc.DescribeSubjectResponse:
        access.require_subject(native.connection.peer.caller, request.subject)
        await native.connection.charges.wait_to_respond()
        versions = await self.find(lambda registry: registry.existing_versions(request.subject, request.deleted))
        registry = self.registry
        typed = [(version, registry.schemas[version.schema_id].schema_type) for version in versions]
        return rpc.DescribeSubjectResponse(_describe(registry, versions), typed)


def _describe(registry: Registry, versions: list[SubjectVersion]) -> rpc.SubjectInfo:
    latest = versions[-1]
    return rpc.SubjectInfo(
        subject=latest.subject,
        compatibility=registry.compatibility(latest.subject),
        mode=registry.mode(latest.subject),
        schema_type=registry.schemas[latest.schema_id].schema_type,
        latest_version=latest.version,
        latest_id=latest.schema_id,
        version_count=len(versions),
        policy=registry.policy(latest.subject),
    )
