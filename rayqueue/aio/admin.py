"""`rayqueue.aio.AdminClient`, the asyncio form of `rayqueue.AdminClient`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, Concatenate

from rayqueue.admin import dead_letters, ledgers, replay
from rayqueue.admin.runner import OperationRunner
from rayqueue.client.admin import (
    access,
    cluster,
    group_deletion,
    groups,
    offset_resets,
    queues,
    restores,
    rollbacks,
    schema_changes,
    settings,
    stages,
    subjects,
    topics as topic_operations,
    transactions,
)
from rayqueue.client.admin.core import AdminCore, admin_settings
from rayqueue.client.admin.descriptions import (
    ClusterDescription,
    GroupDescription,
    GroupSummary,
    NewTopic,
    OffsetReset,
    PartitionReassignment,
    QuotaDescription,
    TopicDescription,
    UserDescription,
)
from rayqueue.client.admin.queues import DeadLetter, QueueDescription, ResendResult, open_queue_request
from rayqueue.client.admin.restores import StoredTopic, TopicRestore
from rayqueue.client.admin.schema_changes import FieldPath, FieldType, SchemaEdit, SchemaVersion
from rayqueue.client.admin.settings import AffectedTopic, ConfigEntry
from rayqueue.client.admin.stages import STOP_TIMEOUT_S
from rayqueue.client.admin.subjects import SubjectDescription, SubjectSummary
from rayqueue.client.admin.transactions import TransactionDescription
from rayqueue.client.arguments import (
    PartitionLike,
    PartitionMap,
)
from rayqueue.client.conversion.schema_arguments import SchemaLike
from rayqueue.client.kafka_names import methods_reject_kafka_names
from rayqueue.client.network.asyncio_driver import AsyncioDriver
from rayqueue.client.network.scheduler import Operation
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.health.backup import BackupStatus
from rayqueue.common.health.cluster_status import ClusterStatus
from rayqueue.common.health.stages import SourceFile, StageStatus
from rayqueue.common.protocol.ledger import RetryRows
from rayqueue.common.schemas.schemas import ResolvedSchema
from rayqueue.common.security.acls import Acl
from rayqueue.types import Duration, TopicPartition


@methods_reject_kafka_names
class AdminClient:
    """Manages topics, partitions, groups, queues and leaders, like `rayqueue.AdminClient`.

    Use the client in an `async with` block or await `close`. If you cancel a call, a change that it has already sent
    may still take effect. Only the methods that read or resend dead letters use threads.

    Args:
        config: A dict of settings by their dotted names, or just the bootstrap servers as a string or a list.
        **settings: The same settings as keyword arguments.

    Raises:
        ConfigError: A setting is unknown or invalid.
    """

    def __init__(self, config: Mapping[str, Any] | str | Sequence[str] | None = None, /, **settings: Any) -> None:
        self._settings = admin_settings(config, settings)
        self._config = AdminConfig.parse(self._settings)
        self._operations = OperationRunner(self._settings)
        self._open()

    def _open(self) -> None:
        self._driver = AsyncioDriver(self._config)
        self._driver.manage(self)
        self._core = AdminCore(self._driver.metadata)

    async def _run[**P, T](
        self, method: Callable[Concatenate[AdminCore, P], Operation[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        self._operations.check_open()
        if self._driver.forked:
            self._open()
        return await self._driver.run(method(self._core, *args, **kwargs))

    def __repr__(self) -> str:
        return f"aio.AdminClient({self._config.bootstrap_servers!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._settings,)

    async def __aenter__(self) -> AdminClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections. Calls that are in progress raise `ClientClosed`. Closing twice has no effect."""
        self._operations.close()
        self._driver.close()
        await asyncio.sleep(0)  # The driver closes its sockets in the next iteration of the loop.

    # Topics

    async def create_topic(
        self,
        name: str,
        partitions: int = 1,
        replication_factor: int | None = None,
        config: Mapping[str, Any] | None = None,
        schema: SchemaLike | None = None,
        key_column: str | None = None,
        exist_ok: bool = False,
    ) -> None:
        """Creates a topic and waits until every partition has a leader. See `rayqueue.AdminClient.create_topic`."""
        await self._run(
            topic_operations.create_topic,
            NewTopic(name, partitions, replication_factor, config, schema, key_column),
            exist_ok,
        )

    async def create_topics(self, topics: Sequence[NewTopic]) -> None:
        """Creates several topics. See `rayqueue.AdminClient.create_topics`."""
        await self._run(topic_operations.create_topics, topics)

    async def delete_topic(self, name: str) -> None:
        """Permanently deletes a topic and its records. See `rayqueue.AdminClient.delete_topic`."""
        await self._run(topic_operations.delete_topic, name)

    async def create_backup(self, timeout: Duration = restores.BACKUP_TIMEOUT_S) -> BackupStatus:
        """Takes a backup now. See `rayqueue.AdminClient.create_backup`."""
        return await self._run(restores.create_backup, timeout)

    async def list_stored_topics(self, uri: str | os.PathLike[str] | None = None) -> list[StoredTopic]:
        """Returns the topics in an object store. See `rayqueue.AdminClient.list_stored_topics`."""
        return await self._run(restores.list_stored_topics, uri)

    async def restore_topic(
        self,
        name: str,
        uri: str | os.PathLike[str] | None = None,
        *,
        replication_factor: int | None = None,
        schemas: bool = True,
        force: bool = False,
        read_only: bool = False,
    ) -> TopicRestore:
        """Attaches a tiered topic from an object store. See `rayqueue.AdminClient.restore_topic`."""
        return await self._run(restores.restore_topic, name, uri, replication_factor, schemas, force, read_only)

    async def rebuild_manifests(self, name: str) -> list[int]:
        """Replaces the lost manifests of a tiered topic. See `rayqueue.AdminClient.rebuild_manifests`."""
        return await self._run(restores.rebuild_manifests, name)

    async def list_remote_files(self, name: str) -> list[str]:
        """Returns the URIs of a tiered topic's Parquet files. See `rayqueue.AdminClient.list_remote_files`."""
        return await self._run(restores.list_remote_files, name)

    async def create_partitions(self, name: str, partitions: int, *, force: bool = False) -> None:
        """Increases the number of partitions of a topic. See `rayqueue.AdminClient.create_partitions`."""
        await self._run(topic_operations.create_partitions, name, partitions, force)

    async def list_topics(self, internal: bool = False) -> list[str]:
        """Returns the sorted names of all topics. See `rayqueue.AdminClient.list_topics`."""
        return await self._run(topic_operations.list_topics, internal)

    async def describe_topic(self, name: str) -> TopicDescription:
        """Returns a topic's schema, settings and partitions. See `rayqueue.AdminClient.describe_topic`."""
        return (await self.describe_topics([name]))[0]

    async def describe_topics(
        self, names: Iterable[str] | None = None, internal: bool = False
    ) -> list[TopicDescription]:
        """Describes several topics. See `rayqueue.AdminClient.describe_topics`."""
        return await self._run(topic_operations.describe_topics, names, internal)

    async def alter_topic_schema(
        self,
        name: str,
        *,
        add: Mapping[FieldPath, FieldType] | None = None,
        rename: Mapping[FieldPath, str] | None = None,
        drop: Iterable[FieldPath] | None = None,
        widen: Mapping[FieldPath, FieldType] | None = None,
        make_optional: Iterable[FieldPath] | None = None,
        schema: SchemaLike | None = None,
        dry_run: bool = False,
    ) -> SchemaVersion:
        """Changes the schema of a typed topic. See `rayqueue.AdminClient.alter_topic_schema`."""
        edit = SchemaEdit.of(add, rename, drop, widen, make_optional, schema)
        return await self._run(schema_changes.alter_topic_schema, name, edit, dry_run)

    async def describe_schema_history(self, name: str) -> list[SchemaVersion]:
        """Returns all versions of a topic's schema. See `rayqueue.AdminClient.describe_schema_history`."""
        return await self._run(schema_changes.describe_schema_history, name)

    async def describe_topic_config(self, name: str) -> dict[str, ConfigEntry]:
        """Returns every setting of a topic. See `rayqueue.AdminClient.describe_topic_config`."""
        return await self._run(settings.describe_topic_config, name)

    async def alter_topic_config(self, name: str, config: Mapping[str, Any]) -> None:
        """Changes settings of a topic. See `rayqueue.AdminClient.alter_topic_config`."""
        await self._run(settings.alter_topic_config, name, config)

    async def describe_group_config(self, group: str) -> dict[str, ConfigEntry]:
        """Returns the settings of a share group. See `rayqueue.AdminClient.describe_group_config`."""
        return await self._run(settings.describe_group_config, group)

    async def alter_group_config(self, group: str, config: Mapping[str, Any]) -> None:
        """Changes settings of a share group. See `rayqueue.AdminClient.alter_group_config`."""
        await self._run(settings.alter_group_config, group, config)

    async def describe_cluster_config(self) -> dict[str, ConfigEntry]:
        """Returns the cluster's settings. See `rayqueue.AdminClient.describe_cluster_config`."""
        return await self._run(settings.describe_cluster_config)

    async def alter_cluster_config(self, config: Mapping[str, Any]) -> None:
        """Changes the cluster's settings. See `rayqueue.AdminClient.alter_cluster_config`."""
        await self._run(settings.alter_cluster_config, config)

    async def create_user(self, name: str, password: str | None = None) -> None:
        """Creates a user. See `rayqueue.AdminClient.create_user`."""
        credentials = [] if password is None else await asyncio.to_thread(access.hash_password, password)
        await self._run(access.set_user, name, credentials, False)

    async def alter_user(self, name: str, password: str) -> None:
        """Replaces the password of a user. See `rayqueue.AdminClient.alter_user`."""
        await self._run(access.set_user, name, await asyncio.to_thread(access.hash_password, password), True)

    async def delete_user(self, name: str) -> None:
        """Deletes a user and ends its connections. See `rayqueue.AdminClient.delete_user`."""
        await self._run(access.delete_user, name)

    async def list_users(self) -> list[UserDescription]:
        """Returns the users. See `rayqueue.AdminClient.list_users`."""
        return await self._run(access.list_users)

    async def create_acls(self, acls: Iterable[Acl]) -> None:
        """Adds ACLs. See `rayqueue.AdminClient.create_acls`."""
        await self._run(access.create_acls, acls)

    async def list_acls(self, **fields: str | None) -> list[Acl]:
        """Returns the ACLs. See `rayqueue.AdminClient.list_acls`."""
        return await self._run(access.list_acls, fields)

    async def delete_acls(self, acls: Iterable[Acl]) -> None:
        """Removes ACLs. See `rayqueue.AdminClient.delete_acls`."""
        await self._run(access.delete_acls, acls)

    async def set_quota(
        self, limits: Mapping[str, float | None], user: str | None = None, client_id: str | None = None
    ) -> None:
        """Limits a user or a client id. See `rayqueue.AdminClient.set_quota`."""
        await self._run(access.set_quota, limits, user, client_id)

    async def list_quotas(self) -> list[QuotaDescription]:
        """Returns the quotas. See `rayqueue.AdminClient.list_quotas`."""
        return await self._run(access.list_quotas)

    async def delete_quota(self, user: str | None = None, client_id: str | None = None) -> None:
        """Removes the limits of a user or a client id. See `rayqueue.AdminClient.delete_quota`."""
        await self._run(access.delete_quota, user, client_id)

    async def preview_config_change(self, config: Mapping[str, Any], topic: str | None = None) -> list[AffectedTopic]:
        """Returns the topics that would lose records. See `rayqueue.AdminClient.preview_config_change`."""
        return await self._run(settings.preview_config_change, config, topic)

    async def delete_records(self, offsets: PartitionMap[int] | Iterable[PartitionLike]) -> dict[TopicPartition, int]:
        """Deletes all records before the given offsets. See `rayqueue.AdminClient.delete_records`."""
        return await self._run(topic_operations.delete_records, offsets)

    # The schema registry

    async def list_subjects(self) -> list[SubjectSummary]:
        """Returns the subjects of the schema registry. See `rayqueue.AdminClient.list_subjects`."""
        return await self._run(subjects.list_subjects)

    async def describe_subject(self, subject: str, deleted: bool = False) -> SubjectDescription:
        """Returns a subject with its versions. See `rayqueue.AdminClient.describe_subject`."""
        return await self._run(subjects.describe_subject, subject, deleted)

    async def get_schema(self, schema_id: int, as_source: bool = False) -> ResolvedSchema:
        """Returns a schema with its references. See `rayqueue.AdminClient.get_schema`."""
        return await self._run(subjects.get_schema, schema_id, as_source)

    # Brokers and leaders

    async def describe_cluster(self) -> ClusterDescription:
        """Returns the brokers and the state of the cluster. See `rayqueue.AdminClient.describe_cluster`."""
        return await self._run(cluster.describe_cluster)

    async def describe_health(self) -> ClusterStatus:
        """Returns the cluster's state and its problems. See `rayqueue.AdminClient.describe_health`."""
        return await self._run(cluster.describe_health)

    async def elect_leaders(self, partitions: Iterable[PartitionLike] | None = None, unclean: bool = False) -> int:
        """Elects the preferred leaders. See `rayqueue.AdminClient.elect_leaders`."""
        return await self._run(cluster.elect_leaders, partitions, unclean)

    async def reassign_partitions(
        self, assignment: PartitionMap[Sequence[int] | None], throttle: int | None = None
    ) -> None:
        """Starts moving partitions to other brokers. See `rayqueue.AdminClient.reassign_partitions`."""
        await self._run(cluster.reassign_partitions, assignment, throttle)

    async def list_partition_reassignments(self) -> dict[TopicPartition, PartitionReassignment]:
        """Returns the reassignments in progress. See `rayqueue.AdminClient.list_partition_reassignments`."""
        return await self._run(cluster.list_partition_reassignments)

    # Groups

    async def list_groups(self) -> list[GroupSummary]:
        """Returns all consumer groups and share groups. See `rayqueue.AdminClient.list_groups`."""
        return await self._run(groups.list_groups)

    async def describe_group(self, group: str) -> GroupDescription:
        """Returns a group's members, offsets and lag. See `rayqueue.AdminClient.describe_group`."""
        return await self._run(groups.describe_group, group)

    async def reset_group_offsets(
        self,
        group: str,
        to: str | datetime | int | PartitionMap[int] = "earliest",
        dry_run: bool = False,
        topics: Iterable[str] | None = None,
    ) -> list[OffsetReset]:
        """Sets the offsets of a group without members. See `rayqueue.AdminClient.reset_group_offsets`."""
        changes = await self._run(offset_resets.reset_group_offsets, group, to, dry_run, topics)
        if changes and not dry_run and await self._run(stages.has_stale_letters, group):
            await self._operations.run_async(replay.recount_after_seek, group)
        return changes

    async def delete_group(self, group: str) -> None:
        """Deletes a group and its committed offsets. See `rayqueue.AdminClient.delete_group`."""
        await self._run(group_deletion.delete_group, group)

    async def delete_group_offsets(self, group: str, partitions: Iterable[PartitionLike]) -> None:
        """Deletes some of a group's committed offsets. See `rayqueue.AdminClient.delete_group_offsets`."""
        await self._run(group_deletion.delete_group_offsets, group, partitions)

    # Transactions and stages

    async def list_transactions(self, include_idle: bool = False) -> list[TransactionDescription]:
        """Returns the open transactions, oldest first. See `rayqueue.AdminClient.list_transactions`."""
        return await self._run(transactions.list_transactions, include_idle)

    async def describe_transaction(self, transactional_id: str) -> TransactionDescription:
        """Returns the state of a transactional id. See `rayqueue.AdminClient.describe_transaction`."""
        return await self._run(transactions.describe_transaction, transactional_id)

    async def abort_transaction(
        self, transactional_id: str | None = None, *, partition: PartitionLike | None = None, group: str | None = None
    ) -> None:
        """Aborts an open transaction. See `rayqueue.AdminClient.abort_transaction`."""
        await self._run(transactions.abort_transaction, transactional_id, partition, group)

    async def list_stages(self) -> list[StageStatus]:
        """Returns the stages and the sources. See `rayqueue.AdminClient.list_stages`."""
        return await self._run(stages.list_stages)

    async def describe_stage(self, name: str) -> StageStatus:
        """Returns the stage with this name or group id. See `rayqueue.AdminClient.describe_stage`."""
        return await self._run(stages.describe_stage, name)

    async def scale_stage(self, name: str, concurrency: int | tuple[int, int]) -> None:
        """Changes the number of a stage's workers. See `rayqueue.AdminClient.scale_stage`."""
        await self._run(stages.scale_stage, name, concurrency)

    async def pause_stage(self, name: str) -> StageStatus:
        """Ends the workers of a stage until it is resumed. See `rayqueue.AdminClient.pause_stage`."""
        return await self._run(stages.pause_stage, name)

    async def resume_stage(self, name: str) -> None:
        """Lets a paused stage continue. See `rayqueue.AdminClient.resume_stage`."""
        await self._run(stages.resume_stage, name)

    async def rollback_stage(self, name: str, timeout: Duration | None = rollbacks.ROLLBACK_TIMEOUT_S) -> StageStatus:
        """Returns a stage to its previous version. See `rayqueue.AdminClient.rollback_stage`."""
        return await self._run(rollbacks.rollback_stage, name, timeout)

    async def replay_stage(
        self,
        name: str,
        *,
        since: str | datetime | None = None,
        deployment: int | None = None,
        until: datetime | None = None,
        until_deployment: int | None = None,
        force: bool = False,
        out_of_order: bool = False,
        dry_run: bool = False,
    ) -> list[OffsetReset]:
        """Moves a stage back, so that it processes records again. See `rayqueue.AdminClient.replay_stage`."""
        stage = await self.describe_stage(name)
        options = replay.ReplayOptions(since, deployment, until, until_deployment, force, out_of_order, dry_run)
        return await self._operations.run_async(replay.replay_stage, stage, options)

    async def stop_stage(self, name: str, timeout: Duration = STOP_TIMEOUT_S) -> StageStatus:
        """Stops a stage, which keeps its progress. See `rayqueue.AdminClient.stop_stage`."""
        return await self._run(stages.stop_stage, name, timeout)

    async def delete_stage(self, name: str) -> None:
        """Stops a stage, and deletes it with its group. See `rayqueue.AdminClient.delete_stage`."""
        await self._run(stages.delete_stage, name)

    async def list_files(self, name: str, states: Iterable[str] | None = None) -> list[SourceFile]:
        """Returns the files that a source has found. See `rayqueue.AdminClient.list_files`."""
        return await self._operations.run_async(ledgers.list_files, name, states)

    async def retry_files(
        self,
        name: str,
        paths: Iterable[str] | None = None,
        rows: RetryRows = "missing",
        *,
        failed_in: str | None = None,
    ) -> list[str]:
        """Makes a source read files again. See `rayqueue.AdminClient.retry_files`."""
        return await self._operations.run_async(ledgers.retry_files, name, paths, rows, failed_in)

    # Queues and dead letters

    async def create_queue(
        self,
        name: str,
        maxsize: int | None = None,
        max_deliveries: int | None = None,
        retry_delay: Duration | None = None,
        lock_timeout: Duration | None = None,
        exist_ok: bool = False,
        *,
        time_limit: Duration | None = None,
        format: str | None = None,
    ) -> None:
        """Creates a queue with its dead-letter queue. See `rayqueue.AdminClient.create_queue`."""
        request = open_queue_request(
            name, maxsize, max_deliveries, retry_delay, lock_timeout, time_limit=time_limit, format_name=format
        )
        await self._run(queues.create_queue, request, exist_ok)

    async def delete_queue(self, name: str) -> None:
        """Permanently deletes a queue with its dead letters. See `rayqueue.AdminClient.delete_queue`."""
        await self._run(queues.delete_queue, name)

    async def list_queues(self) -> list[str]:
        """Returns the sorted names of all queues. See `rayqueue.AdminClient.list_queues`."""
        return await self._run(queues.list_queues)

    async def describe_queue(self, name: str) -> QueueDescription:
        """Returns the numbers of a queue's items. See `rayqueue.AdminClient.describe_queue`."""
        return (await self.describe_queues([name]))[0]

    async def describe_queues(self, names: Iterable[str] | None = None) -> list[QueueDescription]:
        """Describes several queues. See `rayqueue.AdminClient.describe_queues`."""
        return await self._run(queues.describe_queues, names)

    async def list_dead_letters(self, name: str, limit: int | None = 100) -> list[DeadLetter]:
        """Returns dead letters without removing them. See `rayqueue.AdminClient.list_dead_letters`."""
        return await self._operations.run_async(dead_letters.list_dead_letters, name, limit)

    async def discard_dead_letters(self, name: str) -> int:
        """Gives up the waiting dead letters of a stage. See `rayqueue.AdminClient.discard_dead_letters`."""
        return await self._operations.run_async(dead_letters.discard_dead_letters, name)

    async def resend_dead_letters(
        self,
        name: str,
        limit: int | None = None,
        on_progress: Callable[[int], object] | None = None,
        *,
        force: bool = False,
        only: TopicPartition | None = None,
    ) -> ResendResult:
        """Appends dead letters to their input topic again. See `rayqueue.AdminClient.resend_dead_letters`.

        `on_progress` runs on the event loop. After a cancellation, the current batch may still be resent.
        """
        loop = asyncio.get_running_loop()

        def report(count: int) -> None:
            if on_progress is not None:
                loop.call_soon_threadsafe(on_progress, count)

        return await self._operations.run_async(dead_letters.resend_dead_letters, name, limit, report, force, only)
