"""The controller's rules for the backup. `server.backup` takes the backups."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from rayqueue.common.metadata.records import (
    NEW_TOPICS,
    BackupRecord,
    ClusterSizeRecord,
    DeploymentRecord,
    OlderInstantsRecord,
    PartitionRecord,
    ProducerIdsRecord,
    Record,
    RemotePointerRecord,
    SettingsRecord,
)
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.api import Empty
from rayqueue.errors import BrokerNotAvailable, RemoteLogFenced
from rayqueue.server.controller.result import ControllerResult


@dataclass(frozen=True)
class UpdateBackup:
    """Replaces the cluster's `BackupRecord` if it is still `expected`, and with it `older_instants` if given."""

    expected: BackupRecord
    record: BackupRecord
    older_instants: OlderInstantsRecord | None = None


def update_backup(state: ClusterState, request: UpdateBackup) -> ControllerResult:
    """Handles `UpdateBackup`. Raises `BrokerNotAvailable` if the record has changed."""
    if state.backup != request.expected:
        raise BrokerNotAvailable("The settings of the backup have changed.")
    records: list[Record] = []
    # An uploader must learn of an older instant's manifest before `oldest_manifests` passes it.
    if request.older_instants is not None and request.older_instants != state.older_instants:
        records.append(request.older_instants)
    if request.record != state.backup:
        records.append(request.record)
    return ControllerResult(records, Empty())


def check_writable(state: ClusterState, records: Iterable[Record]) -> None:
    """Raises a `RayQueueError` if the cluster is sealed or fenced, and the records change its content."""
    if state.backup.write_error and not all(_passes_seal(state, record) for record in records):
        if state.backup.fenced:
            raise RemoteLogFenced(state.backup.write_error)
        raise BrokerNotAvailable(state.backup.write_error)


def _passes_seal(state: ClusterState, record: Record) -> bool:
    if isinstance(record, SettingsRecord):  # This is how the operator overrides the seal.
        return record.config().backup_uri != state.backup.uri
    if isinstance(record, PartitionRecord):
        topic = state.topics_by_id.get(record.topic_id)
        return topic is not None and record.partition < len(topic.partitions)
    return isinstance(record, DeploymentRecord | ClusterSizeRecord | ProducerIdsRecord | RemotePointerRecord)


def describe_missing_replicas(state: ClusterState) -> list[str]:
    """Returns the status of the topics that lack replicas since a restore, unless the operator has accepted that."""
    if state.restore.copied_from and not state.backup.uri:  # A copy for a test is often smaller than its original.
        return []
    factors = {state.topics_by_id[key].name: one for key, one in state.intended_factors.items() if key != NEW_TOPICS}
    can_accept = state.size < state.intended_factors.get(NEW_TOPICS, 0)
    if not factors or (can_accept and state.config.default_replication_factor == state.size):
        return []
    problem = (
        f"A restore had too few brokers, so {len(factors)} topics lack replicas, such as {max(factors)}. They return "
        f"with the next restore on {max(factors.values())} brokers. Or add brokers and run 'rayqueue topic reassign "
        "TOPIC PARTITION=BROKERS' for each partition."
    )
    if can_accept:
        problem += f" To accept the smaller cluster, set default.replication.factor={state.size}."
    return [problem]
