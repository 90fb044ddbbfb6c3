"""`TableCommitter`, which keeps the Iceberg table of one topic up to date.

The committer runs on the broker that leads partition 0. It shows the committed manifests in the table, and then records
in the store which manifests the table still needs. The uploaders delete a retired file only after that. A failure of
the catalog therefore delays deletions, and never an upload.

This module imports pyiceberg only when a topic has a table, and only on the threads for the catalog.
"""

# Decision: The number of an Iceberg table's snapshots has no limit. The time between two commits grows with that number
#   instead.
# Reason: With a limit, a reader could be away for less than `iceberg.snapshot.retention.ms`. The cost of a commit is
#   linear in the number of snapshots, so the longer interval bounds the committer's share of a core.
# Cost: A table with a short upload interval and a long retention follows its topic later than that interval.

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Hashable
from typing import TYPE_CHECKING, Any, Protocol

from msgspec.structs import replace

from rayqueue.common.config.iceberg import CatalogLocation, catalog_location, missing_catalog_message
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.schema.log_schema import SchemaHistory
from rayqueue.common.format.tiered.manifests import Manifest, RemoteTopic, TableState
from rayqueue.common.format.tiered.store import ObjectExists, optional_cleanup
from rayqueue.common.metadata.records import RemoteLogRecord
from rayqueue.common.metadata.state import Topic
from rayqueue.common.protocol.tiering import CheckCatalogRequest
from rayqueue.common.util.dependencies import ICEBERG
from rayqueue.errors import RemoteStorageError
from rayqueue.server.tiering.remote_files import CommittedManifests, ManifestServices

if TYPE_CHECKING:  # pyiceberg is optional.
    from rayqueue.server.tiering.iceberg_table import IcebergTable, TableOutcome

log = logging.getLogger(__name__)


# The committer looks at an unchanged table this often, and repairs it if another program has changed or dropped it.
CHECK_INTERVAL_MS = 60_000
# Every commit rewrites the list of all snapshots, which takes about 0.2 ms for each one. Commits are at least this far
# apart for each snapshot, so a table with many snapshots gets fewer new ones and uses about a tenth of a core.
INTERVAL_PER_SNAPSHOT_MS = 2


class CommitServices(ManifestServices, Protocol):
    """What a committer needs from its process."""

    def wall_ms(self) -> int:
        """Returns the time since the epoch, in milliseconds."""

    def run_on_catalog[T](self, function: Callable[..., T], *args: Any) -> Awaitable[T]:
        """Runs a blocking function on a thread that the uploads do not need."""


class TableCommitter:
    """The committer of one tiered topic. Only one call of `step` may run at a time.

    A topic without `iceberg.enable` has a committer too, which drops the table that the topic may have had.

    Attributes:
        shown_offsets: The sum of the partitions' end offsets in the last update of the table.
    """

    def __init__(self, services: CommitServices, remote: RemoteLogRecord) -> None:
        self.shown_offsets = 0
        self._services = services
        self._remote = remote
        self._schemas = SchemaHistory()
        self._manifests = CommittedManifests(services, remote)
        self._table: IcebergTable | None = None
        # The metadata at the start of the last successful step.
        self._settings: Hashable = None
        self._versions: Hashable = None
        self._started_ms = 0
        self._next_check_ms = 0
        self._snapshots = 0

    def has_work(self, is_urgent: bool) -> bool:
        """Returns whether `step` should run. An urgent update does not wait for the interval."""
        settings, versions = self._inputs()
        now_ms = self._services.wall_ms()
        interval_ms = self._topic_config().remote_upload_interval_ms
        if settings != self._settings or now_ms < self._started_ms:
            return True
        if is_urgent:
            return versions != self._versions
        is_due = versions != self._versions or now_ms >= self._next_check_ms
        return is_due and now_ms - self._started_ms >= max(interval_ms, self._snapshots * INTERVAL_PER_SNAPSHOT_MS)

    def _inputs(self) -> tuple[Hashable, Hashable]:
        """Returns the metadata whose change is applied immediately, and the metadata that waits for the interval."""
        topic = self._topic()
        config = self._topic_config()
        if not config.iceberg_enable:
            return (), ()
        settings = self._catalog(), config.iceberg_snapshot_retention_ms, topic.schema.version
        return settings, (len(topic.partitions), sum(one.sequence for one in topic.remote_pointers.values()))

    async def step(self) -> None:
        """Creates, updates or drops the table. An update remains due until the topic's descriptor is up to date.

        Raises:
            RayQueueError: The change has failed, or its outcome is unknown.
        """
        services = self._services
        catalog = self._catalog()
        name = self._topic().name
        inputs = self._inputs()
        started_ms = services.wall_ms()
        is_enabled = self._topic_config().iceberg_enable
        if is_enabled and catalog is None:
            raise RemoteStorageError(missing_catalog_message(name))
        identifier = catalog.identifier(name) if is_enabled and catalog else None
        directory = RemoteTopic.open(self._remote.uri)
        recorded = await services.run(directory.table_states.newest)
        if recorded is not None or is_enabled:
            descriptor = await services.run(directory.check_owner, self._remote.generation)
        if recorded is not None and recorded.identifier != identifier:
            await services.run_on_catalog(drop_table, catalog, recorded.identifier, directory)
            await services.run(directory.delete_tables)
            recorded = None
            self._table = None
            self._manifests = CommittedManifests(services, self._remote)
        next_check_ms = started_ms + CHECK_INTERVAL_MS
        if catalog is not None and identifier is not None:
            await self._free_name(catalog, identifier)
            if recorded is None:  # With this entry, the deletion of the topic finds the table.
                recorded = TableState(sequence=1, identifier=identifier)
                await services.run(directory.table_states.append, recorded)
            manifests = await self._manifests.read()
            # A restore starts from the descriptor, and could never continue a table that is ahead of it.
            if descriptor.partitions < len(manifests) or descriptor.schema.version < self._topic().schema.version:
                return
            outcome = await self._update(directory, catalog, recorded, manifests)
            self.shown_offsets = sum(manifest.end_offset for manifest in manifests)
            self._snapshots = outcome.snapshots
            if outcome.next_expiry_ms is not None:
                next_check_ms = min(next_check_ms, outcome.next_expiry_ms)
        self._settings, self._versions = inputs
        self._started_ms = started_ms
        self._next_check_ms = next_check_ms

    async def _free_name(self, catalog: CatalogLocation, identifier: tuple[str, str]) -> None:
        """Drops the table of an abandoned topic with this name. Raises `RemoteStorageError` for an original's name."""
        services = self._services
        restore = services.state.restore
        if problem := restore.catalog_problem(catalog):
            raise RemoteStorageError(problem)
        if self._snapshots:  # The name already belongs to this topic.
            return
        for abandoned in restore.abandoned:
            if catalog.identifier(abandoned.name) == identifier:
                directory = RemoteTopic.open(abandoned.uri)
                stored = await services.run(directory.descriptors.newest)
                if stored is not None and stored.generation == abandoned.generation:
                    log.info("The Iceberg table %s no longer shows %s", ".".join(identifier), abandoned.uri)
                    await services.run_on_catalog(drop_table, catalog, identifier, directory)

    async def _update(
        self, directory: RemoteTopic, catalog: CatalogLocation, recorded: TableState, manifests: list[Manifest]
    ) -> TableOutcome:
        services = self._services
        if any(one.sequence < recorded.oldest_manifest(partition) for partition, one in enumerate(manifests)):
            raise ObjectExists(f"The table of {directory.uri} is newer than this broker's metadata.")
        self._schemas.update(self._topic().schema)
        retention_ms = self._topic_config().iceberg_snapshot_retention_ms
        rewinds = services.state.restore.rewinds.get(directory.uri, ())

        def update_table() -> TableOutcome:
            with ICEBERG.importing():
                from rayqueue.server.tiering.iceberg_table import IcebergTable, TableContent

            self._table = self._table or IcebergTable(directory)
            content = TableContent(manifests, self._schemas.version(self._schemas.latest), retention_ms, rewinds)
            return self._table.update(catalog, recorded.identifier, content)

        outcome = await services.run_on_catalog(update_table)
        needed = replace(recorded, oldest_manifests=outcome.oldest_manifests, tagged_manifests=outcome.tagged_manifests)
        if needed != recorded:
            following = replace(needed, sequence=recorded.sequence + 1)
            await services.run(directory.table_states.append, following)
            with optional_cleanup():
                await services.run(directory.table_states.prune, following.sequence)
        return outcome

    def _topic(self) -> Topic:
        return self._manifests.topic()

    def _topic_config(self) -> TopicConfig:
        return self._services.state.topic_config(self._topic())

    def _catalog(self) -> CatalogLocation | None:
        return catalog_location(self._services.state.config, self._remote.store_uri)


def drop_table(catalog: CatalogLocation | None, identifier: tuple[str, str], directory: RemoteTopic) -> None:
    """Removes the table of a topic from the cluster's catalog, if both exist. It blocks."""
    if catalog is not None:
        with ICEBERG.importing():
            from rayqueue.server.tiering.iceberg_catalog import drop_own_table

        drop_own_table(catalog, identifier, directory.uri)


def check_catalog_on_broker(request: CheckCatalogRequest) -> None:
    """Makes a broker's part of the check of a catalog. It blocks.

    Raises:
        RemoteStorageError: The check has failed.
        MissingDependency: The node lacks the extra `iceberg`.
    """
    with ICEBERG.importing():
        from rayqueue.server.tiering.iceberg_catalog import check_catalog

    check_catalog(CatalogLocation(request.uri, request.warehouse, request.namespace), request.topics, request.own_uris)
