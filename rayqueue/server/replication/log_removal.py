"""Closes and deletes the logs that a replica actor no longer hosts, and reports the quarantines that it must keep."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Mapping
from functools import partial

from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.metadata.records import (
    PartitionRecord,
)
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.util.commands import advised
from rayqueue.errors import (
    RayQueueError,
    StorageError,
    UnsupportedVersion,
)
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.controller_channel import PartitionKey
from rayqueue.server.replication.log_directories import LOG_NAME, list_markers, partition_key
from rayqueue.server.replication.partition import Partition
from rayqueue.server.storage.quarantine import Quarantine

logger = logging.getLogger(__name__)


class LogRemoval:
    """Tracks the logs of one slot from their removal until their files are gone. It runs on the event loop.

    Args:
        context: The services of this process.
        slot: The number of this replica actor within its broker.
        partitions: A live view of the hosted partitions.
    """

    def __init__(self, context: ReplicaContext, slot: int, partitions: Mapping[PartitionKey, Partition]) -> None:
        self._context = context
        self._slot = slot
        self._partitions = partitions
        self._closing: dict[PartitionKey, asyncio.Task[bool]] = {}
        self._undeleted: dict[PartitionKey, str] = {}  # The directories whose deletion has failed or must wait.

    def close(self, partition: Partition, error: RayQueueError, delete: bool) -> None:
        """Closes a partition that is no longer hosted. Its pending requests fail with `error`."""
        self._track_closing(partition.key, partition.close(error, delete), partition.directory if delete else None)

    def delete_later(self, partition: Partition) -> None:
        """Lets `delete_remaining_logs` delete a log once `may_delete_removed_log` allows that."""
        self._undeleted[partition.key] = partition.directory

    def keep(self, key: PartitionKey) -> asyncio.Task[bool] | None:
        """Cancels a later deletion of a log that is hosted again. Returns the task that is still closing it, if any."""
        self._undeleted.pop(key, None)
        return self._closing.get(key)

    async def wait_until_closed(self) -> None:
        """Waits for all closings and deletions that have started."""
        await asyncio.gather(*self._closing.values())

    def _track_closing(self, key: PartitionKey, task: asyncio.Task[bool], deleted_directory: str | None) -> None:
        self._closing[key] = task
        task.add_done_callback(partial(self._closed, key, deleted_directory))

    def _closed(self, key: PartitionKey, deleted_directory: str | None, task: asyncio.Task[bool]) -> None:
        if self._closing.get(key) is task:
            del self._closing[key]
            has_failed = not task.cancelled() and task.exception() is None and not task.result()
            if has_failed and deleted_directory is not None and key not in self._partitions:
                self._undeleted[key] = deleted_directory

    def _start_deleting(self, key: PartitionKey, directory: str) -> None:
        self._track_closing(key, self._context.spawn(self._delete_stray_log(key, directory)), directory)

    def delete_stray_logs(self, state: ClusterState) -> None:
        """Deletes the logs of this slot that were deleted or reassigned while no process was running."""
        files = self._context.files
        parent = os.path.join(self._context.directory, "partitions")
        try:
            names = {*(files.list_directory(parent) or []), *list_markers(files, self._context.directory)}
        except OSError as error:
            logger.warning("Failed to list the logs in %s: %s", parent, error)
            return
        for match in filter(None, map(LOG_NAME.fullmatch, sorted(names))):
            key = partition_key(match)
            if key in self._closing or not self._is_stray(state, key):
                continue
            if key[0] in state.deleted:
                self._start_deleting(key, os.path.join(parent, match["log"]))
            else:  # After a restart of the cluster, the controller may not have noticed yet that the leader is down.
                self._undeleted[key] = os.path.join(parent, match["log"])

    def delete_remaining_logs(self) -> None:
        """Starts the deletions that have failed or have waited."""
        state = self._context.metadata
        for key in list(self._undeleted):
            record = self._record_in_slot(state, key)
            may_delete = record is None or may_delete_removed_log(state, record)
            if may_delete and key not in self._closing:
                self._start_deleting(key, self._undeleted.pop(key))

    def _is_stray(self, state: ClusterState, key: PartitionKey) -> bool:
        if key[0] not in state.topics_by_id:
            return key[0] in state.deleted and self._slot == 0
        record = self._record_in_slot(state, key)
        return record is not None and self._context.broker_id not in record.replicas

    def _record_in_slot(self, state: ClusterState, key: PartitionKey) -> PartitionRecord | None:
        """Returns a partition if its files on this broker belong to this slot, even after it has been reassigned."""
        topic = state.topics_by_id.get(key[0])
        if topic is None or key[1] >= len(topic.partitions):
            return None
        record = topic.partitions[key[1]]
        return record if record.slot % state.brokers[self._context.broker_id].pool_size == self._slot else None

    async def _delete_stray_log(self, key: PartitionKey, directory: str) -> bool:
        context = self._context
        try:
            await context.loop.run_in_executor(
                context.write_pool, context.quarantines.remove_replica, directory, context.loss_epoch_of_removed(key)
            )
        except (StorageError, UnsupportedVersion) as error:
            logger.warning("Failed to delete %s: %s", directory, error)
            return False
        logger.info("Deleted %s, whose partition was deleted or reassigned", directory)
        return True

    # Quarantines

    def refresh_quarantines(self) -> None:
        """Lists the quarantines again. Any thread may call this method."""
        try:
            self._context.quarantines.refresh()
        except StorageError as error:
            logger.warning("%s", error)

    def delete_quarantines_of_deleted_topics(self) -> None:
        """Deletes the quarantines that were kept after a reassignment, when their topic is deleted."""
        for quarantine in self._context.quarantines.all:
            key = _key_of_quarantine(quarantine)
            if key is not None and key[0] in self._context.metadata.deleted and key not in self._closing:
                self._start_deleting(key, quarantine.log_directory)

    def kept_quarantines(self) -> list[str]:
        """Returns one description for each kept quarantine of this slot. Any thread may call this method."""
        state = self._context.metadata
        descriptions = []
        for quarantine in self._context.quarantines.all:
            key = _key_of_quarantine(quarantine)
            if key is None or not quarantine.is_kept:
                continue
            topic = state.topics_by_id.get(key[0])
            if topic is not None and self._record_in_slot(state, key) is not None:
                descriptions.append(_describe_kept(quarantine, topic.name, key[1]))
        return descriptions


def _key_of_quarantine(quarantine: Quarantine) -> PartitionKey | None:
    name = LOG_NAME.fullmatch(os.path.basename(quarantine.log_directory))
    return None if name is None else partition_key(name)


def _describe_kept(quarantine: Quarantine, topic: str, partition: int) -> str:
    dump = advised("log dump", quarantine.path, from_offset=quarantine.lost_offset, skip_aborted=True, json=True)
    produce = advised("topic produce", topic, input_format="json")
    append = (
        "The partition can still have some of them, or newer values for their keys, and other brokers can have kept "
        f"the same ones. Select those that you need, and pass them to {produce}. "
    )
    return (
        f"{topic}-{partition}: The partition may have lost acknowledged records. The broker has kept its copy of them, "
        f"which starts at offset {quarantine.lost_offset}. To print them, run {dump} on the broker's node. "
        + ("" if topic in INTERNAL_TOPICS else append)
        + f"Then remove the directory {quarantine.path}, which ends this report."
    )


def may_delete_removed_log(state: ClusterState, record: PartitionRecord) -> bool:
    """Returns whether the present replicas can be trusted, so that a former one may delete its log."""
    # They may have lost power. The metadata shows that loss only after they have returned.
    return state.is_online(record, record.leader) and not state.damage(record)
