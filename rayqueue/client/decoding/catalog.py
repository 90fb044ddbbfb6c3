"""The compiled schemas that one client knows.

A failed lookup makes a record undecodable only if the registry responds that it lacks the id. Every other failure
belongs to the reader.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from rayqueue.client.decoding import SchemasNeeded
from rayqueue.client.decoding.registries import ClusterRegistry, HttpRegistry, SchemaSource, compile_schema, in_thread
from rayqueue.client.decoding.writers import WriterSchema
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Operation, ScheduledTask
from rayqueue.common.config.clients import DeserializingConfig
from rayqueue.errors import RayQueueError, SchemaRegistryUnavailable

# Values that are not framed can look like any number of ids, so one lookup has only this many.
MAX_LOOKUP_IDS = 32
# A schema can be imported or permitted after its records, so an unknown id is looked up again after this time.
UNKNOWN_ID_TTL_S = 60.0


class _UnknownId(NamedTuple):
    reason: str
    until: float


class SchemaCatalog:
    """Caches the schemas of a registry. Only the scheduler changes it.

    The key of a schema is the subject of its topic with its id, because each context of a registry has separate ids.

    Attributes:
        subjects: The schema ids of each subject that was looked up, oldest first.
    """

    def __init__(self, metadata: ClusterMetadata, config: DeserializingConfig) -> None:
        self.subjects: dict[str, list[int]] = {}
        self._metadata = metadata
        self._scheduler = metadata.scheduler
        self._registry: SchemaSource = (
            ClusterRegistry(metadata) if config.schema_registry_url is None else HttpRegistry(metadata.network, config)
        )
        self._schemas: dict[tuple[str, int], WriterSchema | str] = {}
        self._unknown: dict[tuple[str, int], _UnknownId] = {}
        self._lookup: ScheduledTask[None] | None = None

    def get(self, subject: str, schema_id: int) -> WriterSchema | str | None:
        """Returns a schema, or the reason why its values cannot be decoded, or None if it must be looked up."""
        key = subject, schema_id
        if (unknown := self._unknown.get(key)) is not None and self._scheduler.now() < unknown.until:
            return unknown.reason
        return self._schemas.get(key)

    def look_up(self, needed: SchemasNeeded) -> ScheduledTask[None]:
        """Starts a lookup unless one is running, and returns that. The task outlives a caller that stops waiting.

        The task fails with `SchemaRegistryUnavailable` if the registry does not respond within `request.timeout.ms`.
        """
        if self._lookup is None or self._lookup.done:
            self._lookup = self._scheduler.start(self._look_up(needed))
        return self._lookup

    async def _look_up(self, needed: SchemasNeeded) -> None:
        now = self._scheduler.now()
        self._unknown = {key: unknown for key, unknown in self._unknown.items() if unknown.until > now}
        subject = needed.subject
        for schema_id in needed.ids[:MAX_LOOKUP_IDS]:
            await self._load(subject, schema_id)
        found = {schema_id for schema_id in needed.ids if (subject, schema_id) in self._schemas}
        has_versions = subject in self.subjects and found <= set(self.subjects[subject])
        if needed.needs_versions and not has_versions:
            ids = await self._retry(partial(self._registry.subject_ids, subject))
            for schema_id in ids:
                await self._load(subject, schema_id)
            self.subjects[subject] = ids

    async def _load(self, subject: str, schema_id: int) -> None:
        key = subject, schema_id
        if self.get(*key) is None:
            if isinstance(schema := await self._retry(partial(self._registry.schema, *key)), str):
                self._unknown[key] = _UnknownId(schema, self._scheduler.now() + UNKNOWN_ID_TTL_S)
            else:
                self._schemas[key] = await in_thread(self._metadata.network, partial(compile_schema, schema))

    async def _retry[T](self, attempt: Callable[[], Operation[T]]) -> T:
        try:
            return await self._metadata.with_default_timeout(self._metadata.network.retry(attempt))
        except RayQueueError as error:
            if not error.retriable or isinstance(error, SchemaRegistryUnavailable):
                raise
            raise SchemaRegistryUnavailable(f"The schema registry has not responded in time. {error}") from error
