"""The asyncio clients. They have the same settings and method names as the blocking clients.

The clients run on the caller's event loop and have no threads of their own. Every call is safe to cancel.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from contextvars import ContextVar
from datetime import datetime
from functools import partial
from operator import length_hint
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Literal, NoReturn, ParamSpec, TypeVar

import pyarrow as pa

from rayqueue.client.admin import (
    access,
    cluster,
    groups,
    offset_resets,
    queues,
    restores,
    schema_changes,
    settings,
    stages,
    subjects,
    transactions,
)
from rayqueue.client.admin import topics as topic_operations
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
    column_names,
    is_single_partition,
    positive_int,
    requested_offset,
    split_arguments,
    timeout_seconds,
    topic_list,
    topic_partition,
    topic_partitions,
)
from rayqueue.client.consumer.core import (
    ConsumerCore,
    RebalanceCallback,
    parse_callbacks,
    parse_offsets,
    parse_partitions,
    parse_seek,
    parse_stop_at,
    parse_times,
)
from rayqueue.client.consumer.message import Message
from rayqueue.client.consumer.options import ConsumerOptions
from rayqueue.client.consumer.recipient import Recipient, notes_caller
from rayqueue.client.consumer.subscription_state import Subscription
from rayqueue.client.conversion.batch_formats import ReaderBatchFormat, optional_converter
from rayqueue.client.conversion.exports import is_pandas, open_stream
from rayqueue.client.conversion.large_inputs import estimate_size
from rayqueue.client.conversion.schema_arguments import SchemaLike
from rayqueue.client.conversion.serialization import Headers
from rayqueue.client.kafka_names import methods_reject_kafka_names, rejects_kafka_names
from rayqueue.client.network.drivers import AsyncioDriver, resolve
from rayqueue.client.network.scheduler import Operation
from rayqueue.client.producer.accumulator import Calls, OnDelivery, TableBatch
from rayqueue.client.producer.core import ProducerCore, WouldBlock
from rayqueue.client.producer.futures import AsyncBatchFuture, AsyncRecordFuture, FutureContext
from rayqueue.client.producer.table_stream import TableStream
from rayqueue.client.share.core import ShareConsumerCore, subscribed_names
from rayqueue.client.share.fetcher import Demand
from rayqueue.config.clients import AdminConfig, ConsumerConfig, ShareConsumerConfig
from rayqueue.consumer import BaseConsumer
from rayqueue.errors import ClientClosed, RayQueueError
from rayqueue.health.backup import BackupStatus
from rayqueue.health.stages import SourceFile, StageStatus
from rayqueue.health.status import ClusterStatus
from rayqueue.operations import dead_letters, ledgers, replay
from rayqueue.operations.runner import OperationRunner
from rayqueue.producer import INTERRUPTED_FLUSH_S, BaseProducer, warn_not_closed
from rayqueue.protocol.ledger import RetryRows
from rayqueue.schema_registry.schemas import ResolvedSchema
from rayqueue.security.acls import Acl
from rayqueue.types import ConsumerGroupMetadata, Duration, RecordMetadata, TopicPartition, Watermarks

if TYPE_CHECKING:
    from rayqueue.aio.queue import Queue

__all__ = ["AdminClient", "Consumer", "Producer", "Queue", "ShareConsumer"]

T = TypeVar("T")
P = ParamSpec("P")

log = logging.getLogger("rayqueue.producer")

# Larger batches are converted and partitioned on the loop's executor.
_MAX_INLINE_TABLE_BYTES = 512 * 1024
_MAX_INLINE_ROWS = 100
# A task that produces without ever waiting yields to the loop after this many calls.
_CALLS_PER_YIELD = 1000

# The event loop references a task only weakly.
_closing_tasks: set[asyncio.Task[None]] = set()
_enclosing_callbacks: ContextVar[tuple[asyncio.Future[None], ...]] = ContextVar("rebalance callbacks", default=())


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

    async def _run(
        self, method: Callable[Concatenate[AdminCore, P], Operation[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        self._operations.check_open()
        if self._driver.forked:
            self._open()
        return await self._driver.run(method(self._core, *args, **kwargs))

    def __repr__(self) -> str:
        return f"aio.AdminClient({self._config.bootstrap_servers!r})"

    def __reduce__(self) -> tuple[type[AdminClient], tuple[dict[str, Any]]]:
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

    async def create_partitions(self, name: str, partitions: int) -> None:
        """Increases the number of partitions of a topic. See `rayqueue.AdminClient.create_partitions`."""
        await self._run(topic_operations.create_partitions, name, partitions)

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
        await self._run(groups.delete_group, group)

    async def delete_group_offsets(self, group: str, partitions: Iterable[PartitionLike]) -> None:
        """Deletes some of a group's committed offsets. See `rayqueue.AdminClient.delete_group_offsets`."""
        await self._run(groups.delete_group_offsets, group, partitions)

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

    async def replay_stage(
        self,
        name: str,
        *,
        since: str | datetime | None = None,
        deployment: int | None = None,
        force: bool = False,
        dry_run: bool = False,
    ) -> list[OffsetReset]:
        """Moves a stage back, so that it processes records again. See `rayqueue.AdminClient.replay_stage`."""
        stage = await self.describe_stage(name)
        return await self._operations.run_async(replay.replay_stage, stage, since, deployment, force, dry_run)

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
    ) -> ResendResult:
        """Appends dead letters to their input topic again. See `rayqueue.AdminClient.resend_dead_letters`.

        `on_progress` runs on the event loop. After a cancellation, the current batch may still be resent.
        """
        loop = asyncio.get_running_loop()

        def report(count: int) -> None:
            if on_progress is not None:
                loop.call_soon_threadsafe(on_progress, count)

        return await self._operations.run_async(dead_letters.resend_dead_letters, name, limit, report, force)


class Consumer(BaseConsumer[AsyncioDriver]):
    """Reads records from topics, like `rayqueue.Consumer`.

    Cancelling a call never loses a record, because the position moves only when the call returns. One task at a time
    may read records. Rebalance callbacks run on the event loop, and may be coroutine functions.

    The consumer subscribes to `topics` when you enter its `async with` block, or otherwise in its first call.
    `mapped.reads` is off by default, because reading a mapped file can block the loop on the disk.

    Args:
        *topics: The topics to subscribe to. A string that starts with `^` is a regular expression. One argument may be
            a dict of settings by their dotted Kafka names.
        stop_at: With `"latest"`, a loop over the consumer ends at the offsets that were the end of the log when the
            loop started. A partition without a committed offset then starts at its beginning, unless you set
            `auto.offset.reset`. With `None`, the loop waits for new records.
        columns: The columns that `consume_arrow` and `iter_batches` return. The brokers omit the others where that
            saves at least half of the bytes. Such a consumer returns only tables, and no messages.
        **settings: Consumer settings as keyword arguments.

    Raises:
        ConfigError: A setting is unknown, is invalid, or contradicts another setting.
    """

    def __init__(
        self,
        *topics: Any,
        stop_at: Literal["latest", "end"] | None = None,
        columns: Sequence[str] | None = None,
        **settings: Any,
    ) -> None:
        names, given = split_arguments(topics, settings)
        self._stop_at = parse_stop_at(stop_at, allow_offsets=False)
        options = ConsumerOptions(columns=column_names(columns), is_bounded=bool(stop_at), waits_for_topics=not stop_at)
        self._config = ConsumerConfig.parse({"mapped_reads": False} | ConsumerConfig.normalize(given))
        self._callbacks: dict[str, RebalanceCallback | None] = {}
        self._reading_task: asyncio.Task[Any] | None = None
        self._recipient = None if self._config.group_id is None else Recipient()
        self._running_callbacks: list[asyncio.Future[None]] = []  # Each future completes when its callback has ended.
        self._closed: asyncio.Future[None] | None = None
        self._driver = driver = AsyncioDriver(self._config)
        self._core = ConsumerCore(driver.metadata, self._config, driver.notify_foreground, options=options)
        driver.manage(self, self._core.close_abandoned)
        if names:
            self._core.deferred_subscription = Subscription(names, self._config.exclude_internal_topics)

    async def _run(self, method: Callable[..., Operation[T]], *arguments: Any) -> T:
        """Runs an operation that limits its own time, after the constructor's subscription."""
        if self._core.deferred_subscription is not None:
            await self._driver.run(self._core.start_deferred_subscription(None))
        return await self._driver.run(method(*arguments))

    async def _run_within(self, timeout: Duration | None, method: Callable[..., Operation[T]], *arguments: Any) -> T:
        return await self._driver.run(self._core.within(timeout_seconds(timeout), method, *arguments))

    # Subscribing and assigning

    @rejects_kafka_names
    async def subscribe(
        self,
        topics: Any,
        on_assign: RebalanceCallback | None = None,
        on_revoke: RebalanceCallback | None = None,
        on_lost: RebalanceCallback | None = None,
    ) -> None:
        """Subscribes to topics. See `rayqueue.Consumer.subscribe`."""
        subscription = Subscription(topic_list(topics), self._config.exclude_internal_topics)
        callbacks = parse_callbacks(on_assign=on_assign, on_revoke=on_revoke, on_lost=on_lost)
        self._core.check_open()
        missing_topics = await self._driver.run(self._core.look_up_subscription(subscription))
        if not self._core.is_member:
            await self.unsubscribe()
        self._callbacks = callbacks
        await self._driver.run(self._core.subscribe(subscription, missing_topics))

    async def unsubscribe(self) -> None:
        """Stops reading all partitions, runs `on_revoke` and leaves the group. See `rayqueue.Consumer.unsubscribe`."""
        if sys.exception() is not None:
            await self._driver.run(self._core.discard_latest_result())
        self._rewind_after_failure()
        try:
            await self._driver.run(self._core.revoke_all())
            await self._run_callbacks(nested=True)
        finally:
            if not self._core.closing:
                await self._driver.run(self._core.unsubscribe())

    async def assign(self, partitions: Iterable[PartitionLike] | PartitionLike) -> None:
        """Reads the given partitions. See `rayqueue.Consumer.assign`."""
        wanted = topic_partitions(partitions)
        with_offsets = [partition for partition in wanted if requested_offset(partition) is not None]
        if self._is_in_callback():
            for partition in with_offsets:
                await self.seek(partition)
            return
        self._core.check_open()
        await self._driver.run(self._core.check_assignable(wanted))
        if self.subscription():
            await self.unsubscribe()
        self._rewind_after_failure()
        await self._driver.run(self._core.assign(wanted))

    async def unassign(self, partitions: Iterable[PartitionLike] | PartitionLike | None = None) -> None:
        """Stops reading the given partitions. See `rayqueue.Consumer.unassign`."""
        if partitions is None:
            await self.unsubscribe()
        else:
            self._rewind_after_failure()
            await self._run(self._core.unassign, topic_partitions(partitions))

    # Reading

    @notes_caller
    async def poll(self, timeout: Duration | None = 1.0) -> Message | None:
        """Returns the next record, or `None` after `timeout` seconds. See `rayqueue.Consumer.poll`."""
        return await self._read(self._core.collector.take_message, timeout)

    @notes_caller
    async def consume(self, num_messages: int | None = None, timeout: Duration | None = 1.0) -> list[Message]:
        """Returns a list of records as soon as at least one is available. See `rayqueue.Consumer.consume`."""
        count = self._config.max_poll_records if num_messages is None else positive_int(num_messages, "num_messages")
        return await self._read(partial(self._core.collector.take_messages, count), timeout) or []

    @notes_caller
    async def consume_arrow(
        self, max_records: int | None = None, timeout: Duration | None = 1.0, columns: Sequence[str] | None = None
    ) -> pa.Table:
        """Returns the available records as an Arrow table. See `rayqueue.Consumer.consume_arrow`."""
        table = await self._read(self._core.table_taker(max_records, columns), timeout)
        return self._core.empty_table(columns) if table is None else table

    def __aiter__(self) -> AsyncIterator[Message]:
        """Yields records from the current position, until the consumer is closed or has reached its `stop_at`."""
        return _Iteration(self, self._core.collector.take_message, self._stop_at)

    def iter_batches(
        self,
        batch_format: ReaderBatchFormat = "pyarrow",
        columns: Sequence[str] | None = None,
        max_records: int | None = None,
        stop_at: Literal["latest", "end"] | PartitionMap[int] | None = None,
        *,
        batch_size: int | None = None,
    ) -> AsyncIterator[Any]:
        """Yields non-empty batches for `async for`. See `rayqueue.Consumer.iter_batches`."""
        columns = self._core.select_columns(columns)
        take = self._core.table_taker(max_records, columns, batch_size)
        convert = optional_converter(batch_format, columns)
        return _Iteration(self, take, parse_stop_at(stop_at, allow_offsets=True) or self._stop_at, convert)

    async def _read(
        self,
        take: Callable[[], T | None],
        timeout: Duration | None,
        bounded: bool = False,
        convert: Callable[[T], T] | None = None,
    ) -> T | None:
        """Waits for a result of `take`. Returns None after the timeout, after `close` or at the end of an iteration."""
        core = self._core
        driver = self._driver
        task = asyncio.current_task()
        scheduler = driver.scheduler
        collector = core.collector
        membership = core.membership
        recipient = self._recipient
        caller = None if recipient is None else recipient.begin_read()
        driver.bind()
        core.check_open()
        if timeout is not None and not (type(timeout) is float and timeout >= 0):
            timeout = timeout_seconds(timeout)
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        may_skip_wait = not length_hint(collector.messages) and (collector.ready or timeout == 0)
        if may_skip_wait or self._reading_task not in (None, task):
            # This lets other tasks run during a long loop over buffered records, and lets a cancelled read finish.
            await asyncio.sleep(0)
        outer_task = self._reading_task
        if outer_task not in (None, task):
            raise RayQueueError("Another task is reading from this consumer. Create one consumer for each task.")
        if recipient is not None and recipient.is_processing:
            self._rewind_after_failure()
            recipient.is_processing = False
        core.subscriptions.returned = {}
        try:
            self._reading_task = task
            if membership is not None:
                membership.polling = membership.polled = True
            if core.deferred_subscription and not await driver.run(core.start_deferred_subscription(timeout)):
                return None
            while not core.closing:
                if core.needs_attention or scheduler.busy:
                    await self._run_callbacks(nested=outer_task is not None)
                    core.subscriptions.returned = {}
                with driver.lock:
                    scheduler.busy = True
                    result = None if core.closing else take()
                    scheduler.busy = False
                if result is not None:
                    if convert is not None:
                        result = await asyncio.to_thread(convert, result)
                    if recipient is not None and caller is not None:
                        recipient.received(caller)
                    return result
                if bounded and core.all_partitions_at_end() and await driver.run(core.iteration_finished()):
                    return None
                if (remaining := deadline - time.monotonic()) <= 0:
                    return None
                if outer_task is not None or not core.needs_attention:
                    await driver.wait_foreground(remaining)
            return None
        except BaseException as error:
            core.undelivered = core.subscriptions.returned
            with driver.lock:
                core.restore_undelivered()
            if isinstance(error, ClientClosed) and core.closing:
                return None
            raise
        finally:
            self._reading_task = outer_task
            if membership is not None:
                membership.polling = False

    def _rewind_after_failure(self) -> None:
        """Moves the positions back to the latest result if the task that received it was cancelled or has failed."""
        if self._recipient is not None and self._recipient.has_failed():
            self._recipient.is_processing = False
            with self._driver.lock:
                self._core.rewind_unprocessed()

    async def _run_callbacks(self, nested: bool) -> None:
        """Runs the rebalance callbacks that are due. Unless `nested` is set, it then raises any pending error."""
        while (rebalance := await self._driver.run(self._core.next_rebalance(nested))) is not None:
            callback = self._callbacks.get(rebalance.callback)
            rebalance.started = True
            ended = self._driver.bind().create_future()
            self._running_callbacks.append(ended)
            token = _enclosing_callbacks.set((*_enclosing_callbacks.get(), ended))
            try:
                if callback is not None and inspect.isawaitable(outcome := callback(self, rebalance.partitions)):
                    await outcome
            finally:
                _enclosing_callbacks.reset(token)
                self._running_callbacks.remove(ended)
                resolve(ended)
                self._driver.submit(self._core.finish_rebalance(rebalance))
            if self._driver.scheduler.stopped:
                return

    def _is_in_callback(self) -> bool:
        """Returns whether the caller is a running callback of this consumer, or a task that one has started."""
        return any(callback in self._running_callbacks for callback in _enclosing_callbacks.get())

    # Positions

    async def seek(self, partition: PartitionLike, offset: int | None = None) -> None:
        """Sets the offset of the next record to return from a partition. See `rayqueue.Consumer.seek`."""
        await self._run(self._core.seek, *parse_seek(partition, offset))

    async def seek_to_beginning(self, *partitions: Any) -> None:
        """Seeks to the first available record of the given partitions, or of all assigned partitions."""
        await self._run(self._core.seek, parse_partitions(partitions), "earliest")

    async def seek_to_end(self, *partitions: Any) -> None:
        """Seeks to the current end of the given partitions, or of all assigned partitions."""
        await self._run(self._core.seek, parse_partitions(partitions), "latest")

    async def seek_to_committed(self) -> None:
        """Seeks back to the group's offsets. See `rayqueue.Consumer.seek_to_committed`."""
        await self._run(self._core.seek_to_committed)

    def pause(self, *partitions: Any) -> None:
        """Stops returning records from the given partitions, or from all assigned partitions, until `resume`."""
        self._set_paused(partitions, True)

    def resume(self, *partitions: Any) -> None:
        """Resumes the given paused partitions, or all of them."""
        self._set_paused(partitions, False)

    def _set_paused(self, partitions: tuple[Any, ...], paused: bool) -> None:
        self._driver.check_usable()
        with self._driver.lock:
            self._core.set_paused_now(parse_partitions(partitions), paused)

    async def position(self, partition: PartitionLike, timeout: Duration | None = None) -> int:
        """Returns the offset of the next record from a partition. See `rayqueue.Consumer.position`."""
        return await self._run_within(timeout, self._core.position, topic_partition(partition))

    async def get_watermark_offsets(self, partition: PartitionLike, timeout: Duration | None = None) -> Watermarks:
        """Returns the log start offset and the high watermark. See `rayqueue.Consumer.get_watermark_offsets`."""
        return await self._run_within(timeout, self._core.watermarks, topic_partition(partition))

    async def offsets_for_times(
        self, times: PartitionMap[int | datetime] | Sequence[TopicPartition], timeout: Duration | None = None
    ) -> Any:
        """Finds the first record at or after a time in each partition. See `rayqueue.Consumer.offsets_for_times`."""
        as_dict = isinstance(times, Mapping)
        return await self._run_within(timeout, self._core.offsets_for_times, parse_times(times), as_dict)

    async def lag(self) -> dict[TopicPartition, int]:
        """Returns the number of records that the consumer can still read in each assigned partition."""
        return await self._run_within(None, self._core.lag)

    # Commits

    async def commit(self, message: Message | None = None, offsets: Any = None, asynchronous: bool = False) -> Any:
        """Commits offsets for the group. See `rayqueue.Consumer.commit`.

        With `asynchronous=True`, the call returns an `asyncio.Future` without waiting for the coordinator.
        """
        given = parse_offsets(message, offsets)
        loop = self._driver.bind()
        if given is None:
            self._rewind_after_failure()
        with self._driver.lock:
            commit = self._core.prepare_commit(given)
        if not asynchronous:
            return await self._driver.run(self._core.commit(commit))
        future: asyncio.Future[None] = loop.create_future()
        self._driver.start(self._core.commit(commit), partial(resolve, future))
        return future

    async def committed(
        self, partitions: Iterable[PartitionLike] | PartitionLike | None = None, timeout: Duration | None = None
    ) -> Any:
        """Returns the group's committed offsets. See `rayqueue.Consumer.committed`."""
        self._core.require_group("committed")
        wanted = None if partitions is None else topic_partitions(partitions)
        found = await self._run_within(timeout, self._core.committed, wanted)
        return found[0].offset if partitions is not None and is_single_partition(partitions) else found

    # Closing

    async def close(self, timeout: Duration | None = None, commit: bool = True) -> None:
        """Runs `on_revoke`, commits, leaves the group and disconnects. See `rayqueue.Consumer.close`.

        The latest records are not committed if the task that received them was cancelled or has raised an exception.
        If you cancel the call, the consumer continues to close in the background.
        """
        seconds = timeout_seconds(timeout)
        core = self._core
        driver = self._driver
        if driver.forked:
            return
        if core.closing:
            if self._closed is not None and not self._closed.done() and not self._is_in_callback():
                await asyncio.wait([self._closed], timeout=seconds)
            return
        closed = self._closed = driver.bind().create_future()
        core.begin_close()
        # A read may be converting a result that is not processed yet.
        if self._reading_task is not None or core.is_closed_by_exception():
            with driver.lock:
                core.rewind_unprocessed()
        self._rewind_after_failure()
        deadline = time.monotonic() + (driver.network.request_timeout if seconds is None else seconds)
        try:
            if self._running_callbacks and not self._is_in_callback():  # The callback may still have to commit.
                await asyncio.wait(self._running_callbacks, timeout=deadline - time.monotonic())
            await driver.run(core.revoke_all())
            await self._run_callbacks(nested=True)
        finally:
            remaining = None if seconds is None else max(0.0, deadline - time.monotonic())
            driver.start(core.close(remaining, commit), partial(resolve, closed))
        await asyncio.shield(closed)

    async def __aenter__(self) -> Consumer:
        try:
            await self._driver.run(self._core.start_deferred_subscription(None))
        except BaseException:
            self._driver.abandon()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._core.block_has_failed = kind is not None
        await self.close()

    def __repr__(self) -> str:
        return f"aio.Consumer({self._config.bootstrap_servers!r}, {self._core.describe()})"


class _Iteration(AsyncIterator[T]):
    """One loop over a consumer. Unlike an asynchronous generator, it continues after a step has been cancelled."""

    def __init__(
        self, consumer: Consumer, take: Callable[[], T | None], stop_at: Any, convert: Callable[[T], T] | None = None
    ) -> None:
        self._consumer = consumer
        self._take = take
        self._stop_at = stop_at
        self._convert = convert
        self._recipient = consumer._recipient
        self._token = object()
        self._started = self._finished = False

    @notes_caller
    async def __anext__(self) -> T:
        consumer = self._consumer
        bounded = self._stop_at is not None
        if not self._started:
            consumer._core.check_open()
            if bounded:
                await consumer._run(consumer._core.set_ends, self._stop_at, self._token)
            self._started = True
        is_open = not (self._finished or consumer._core.closing)
        if is_open and (result := await consumer._read(self._take, None, bounded, self._convert)) is not None:
            return result
        self._finish()
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """Ends the iteration, as for an asynchronous generator."""
        self._finish()

    def _finish(self) -> None:
        if not self._finished and self._stop_at is not None:
            self._consumer._driver.submit(self._consumer._core.clear_ends(self._token))
        self._started = self._finished = True

    def __del__(self) -> None:
        self._finish()


class _LoopCallbacks:
    """Runs delivery callbacks on the event loop, outside the producer's core."""

    def __init__(self, driver: AsyncioDriver) -> None:
        self.started = False
        self._driver = driver
        self._due: deque[Calls] = deque()

    def start(self) -> None:
        self.started = True

    def submit(self, callback: Callable[[], object]) -> None:
        self.submit_calls(iter([(callback, ())]))

    def submit_calls(self, calls: Calls) -> None:
        self._due.append(calls)
        self._schedule()

    def _schedule(self) -> None:
        loop = self._driver.loop
        if loop is None or loop.is_closed():
            self._run()  # The producer was never closed, and its records have just failed.
        else:
            loop.call_soon(self._run)

    def _run(self) -> None:
        while self._due:
            calls = self._due.popleft()
            try:
                for function, arguments in calls:
                    try:
                        function(*arguments)
                    except Exception:
                        log.exception("A delivery callback raised an exception. The record is not affected.")
            except BaseException:  # The remaining callbacks run if the loop continues, for example after Ctrl-C.
                self._due.appendleft(calls)
                self._schedule()
                raise


def _is_small(data: Any) -> bool:
    """Returns whether the data of `produce_batch` can be converted without blocking the loop."""
    if isinstance(data, (pa.Table, pa.RecordBatch)):
        return bool(data.get_total_buffer_size() <= _MAX_INLINE_TABLE_BYTES)
    # The length of another library's DataFrame can require a query.
    if is_pandas(data) and type(data).__module__.startswith("pandas"):
        return len(data) <= _MAX_INLINE_ROWS and estimate_size(data)[1] <= _MAX_INLINE_TABLE_BYTES
    return isinstance(data, (list, tuple)) and len(data) <= _MAX_INLINE_ROWS


class Producer(BaseProducer[AsyncioDriver]):
    """Writes records to topics, like `rayqueue.Producer`.

    Use the producer in an `async with` block or await `close`. It can deliver records only while its event loop runs.
    If it is never closed, it warns with the number of its undelivered records.

    If you cancel `produce` or `produce_batch`, the producer has not accepted the records. The exceptions are a stream
    and a table that is accepted in parts, of which the first rows may have been accepted. Calls for one topic are
    accepted in the order in which they start.

    Args:
        config: Producer settings by their dotted Kafka names, such as `{"linger.ms": 5}`.
        **settings: The same settings as keyword arguments, such as `linger_ms=5`.

    Raises:
        ConfigError: A setting is unknown, is invalid, or contradicts another setting.
    """

    def _open(self) -> None:
        driver = AsyncioDriver(self._config)
        context = FutureContext(_LoopCallbacks(driver), driver.bind)
        core = ProducerCore(self._config, driver.metadata, driver.lock, context)
        driver.manage(self, core.close_abandoned)
        self._finalizer = weakref.finalize(self, _warn_if_undelivered, driver, core)
        driver.on_fork(core.topics.clear)
        # For each topic with calls that must wait, the futures that give those calls their turn.
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}
        self._calls_until_yield = _CALLS_PER_YIELD
        self._arrow_is_loaded = False
        self._core = core
        self._topics = core.topics
        self._future_type = AsyncRecordFuture
        self._driver = driver

    def _bind(self) -> None:
        self._reopen_after_fork()
        self._core.check_open()
        self._driver.bind()

    async def produce(  # type: ignore[override]
        self,
        topic: str,
        value: Any = None,
        key: Any = None,
        partition: int | None = None,
        headers: Headers | None = None,
        timestamp: int | datetime | None = None,
        on_delivery: OnDelivery | None = None,
    ) -> AsyncRecordFuture:
        """Queues one record, and returns a future that you can await for its acknowledgement.

        The call waits only for metadata and for buffer space. `on_delivery` runs on the event loop. `send` is an alias
        of this method. See `rayqueue.Producer.produce`.
        """
        # `_call` binds the loop for each new batch. Looking up the running loop for each record would be too slow.
        driver = self._driver
        if (loop := driver.loop) is None or not loop.is_running() or driver.thread_id != threading.get_ident():
            self._bind()
        self._calls_until_yield -= 1 if type(value) is bytes else 10  # Validating or serializing a value takes longer.
        call = None
        if self._calls_until_yield > 0 and not (self._waiting and str(topic) in self._waiting):
            try:
                return BaseProducer.produce(self, topic, value, key, partition, headers, timestamp, on_delivery)  # type: ignore[return-value]
            except WouldBlock as blocked:
                call = blocked.resume
        self._bind()
        arguments = (topic, value, key, partition, headers, timestamp, on_delivery)
        async with self._in_order(topic) as deadline:
            return await self._resume(call or partial(BaseProducer.produce, self, *arguments), deadline)

    send = produce

    async def send_and_wait(
        self,
        topic: str,
        value: Any = None,
        key: Any = None,
        partition: int | None = None,
        headers: Headers | None = None,
        timestamp: int | datetime | None = None,
    ) -> RecordMetadata:
        """Produces one record and waits for its acknowledgement. If you cancel the call, it may still be written."""
        return await (await self.produce(topic, value, key, partition, headers, timestamp))

    async def produce_batch(
        self, topic: str, data: Any, key_column: str | None = None, partition: int | None = None
    ) -> AsyncBatchFuture:
        """Queues a table, and returns a future that you can await for the acknowledgements of all rows.

        Streams are read, and large tables are converted, on the loop's executor, where serializers and the partitioner
        then also run. Do not modify the data before the call returns. See `rayqueue.Producer.produce_batch`.
        """
        self._bind()
        core = self._core
        self._calls_until_yield -= _CALLS_PER_YIELD // 10
        async with self._in_order(topic) as deadline:
            state, partition = await self._resume(partial(core.find_topic, topic, partition), deadline)
            # Opening a stream can execute a query.
            reader = None if _is_small(data) else await asyncio.to_thread(open_stream, data)
            if reader is not None:
                with reader:
                    return await self._append_stream(TableStream(core, state, reader, key_column, partition))
            prepare = partial(core.prepare_table, state, key_column=key_column, partition=partition)
            return AsyncBatchFuture(topic, await self._append_table(prepare, data, deadline))

    async def _append_stream(self, stream: TableStream) -> AsyncBatchFuture:
        """Queues all batches of a stream. After an error, it waits until the number of written rows is known."""
        try:
            while (table := await asyncio.to_thread(stream.read)) is not None:
                deadline = time.monotonic() + self._config.max_block_ms / 1000
                stream.add(await self._append_table(stream.prepare, table, deadline, stream.accepted_rows > 0))
        except RayQueueError as error:
            await stream.future(AsyncBatchFuture)
            raise stream.fail(error) from error.__cause__
        return stream.future(AsyncBatchFuture)

    async def _append_table(
        self, prepare: Callable[[Any], list[TableBatch]], data: Any, deadline: float, has_accepted_rows: bool = False
    ) -> list[TableBatch]:
        """Converts a table with `prepare`, and queues its parts. The call may have accepted other rows before."""
        core = self._core
        inline = _is_small(data)
        batches = None
        while batches is None:
            try:
                batches = prepare(data) if inline else await asyncio.to_thread(prepare, data)
            except WouldBlock as blocked:
                await self._driver.run(blocked.wait(max(0.0, deadline - time.monotonic())))
        for batch in batches:
            is_first = batch is batches[0] and not has_accepted_rows
            with nullcontext() if is_first else core.failing_in_future(batch):
                if inline:
                    batch.partition()
                else:
                    await asyncio.to_thread(batch.partition)
                await self._resume(partial(core.append, batch), deadline if is_first else None)
        return batches

    @asynccontextmanager
    async def _in_order(self, topic: str) -> AsyncIterator[float]:
        """Waits until the earlier calls for a topic have finished, and yields the deadline from `max.block.ms`."""
        deadline = time.monotonic() + self._config.max_block_ms / 1000
        waiting = self._waiting.setdefault(str(topic), deque())
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting.append(turn)
        try:
            if waiting[0] is not turn:
                await turn
            elif self._calls_until_yield <= 0:
                self._calls_until_yield = _CALLS_PER_YIELD
                await asyncio.sleep(0)
            yield deadline
        finally:
            waiting.remove(turn)
            if waiting:
                resolve(waiting[0])
            else:
                del self._waiting[str(topic)]

    def _call(self, call: Callable[[], Any]) -> Any:
        self._bind()
        return call()

    async def _resume(self, call: Callable[[], Any], deadline: float | None) -> Any:
        """Makes a call of the core. If it would block, waits until the deadline at most, and resumes it."""
        while True:
            try:
                return call()
            except WouldBlock as blocked:
                wait = blocked.wait
                call = blocked.resume or call
            await self._driver.run(wait(None if deadline is None else max(0.0, deadline - time.monotonic())))
            if not self._arrow_is_loaded and any(topic.typed for topic in self._topics.values()):
                # Arrow imports pandas when it first converts Python values, which would block the loop.
                await asyncio.to_thread(pa.array, [])
                self._arrow_is_loaded = True

    async def init_transactions(self, timeout: Duration | None = None) -> None:
        """Prepares the producer for transactions. See `rayqueue.Producer.init_transactions`."""
        await self._driver.run(self._transactions().initialize(timeout_seconds(timeout)))

    async def begin_transaction(self) -> None:
        """Opens a transaction. See `rayqueue.Producer.begin_transaction`."""
        await self._driver.run(self._transactions().begin())

    async def send_offsets_to_transaction(
        self, offsets: Any, group_metadata: ConsumerGroupMetadata | str, timeout: Duration | None = None
    ) -> None:
        """Adds a group's offsets to the transaction. See `rayqueue.Producer.send_offsets_to_transaction`."""
        await self._driver.run(self._sending_offsets(offsets, group_metadata, timeout))

    async def commit_transaction(self, timeout: Duration | None = None) -> None:
        """Commits the transaction. See `rayqueue.Producer.commit_transaction`.

        If you cancel the call, the transaction may still commit. Call this method again to learn its outcome.
        """
        await self._driver.run(self._transactions().commit(timeout_seconds(timeout)))

    async def abort_transaction(self, timeout: Duration | None = None) -> None:
        """Aborts the transaction. See `rayqueue.Producer.abort_transaction`."""
        await self._driver.run(self._transactions().abort(timeout_seconds(timeout)))

    @asynccontextmanager
    async def transaction(self, consumer: Consumer | None = None) -> AsyncIterator[None]:
        """Runs an `async with` block in a transaction. See `rayqueue.Producer.transaction`."""
        transactions = self._transactions()
        block = object()
        core = None if consumer is None else consumer._core
        try:
            await self._driver.run(transactions.initialize_and_begin(block, rewinds=consumer is not None))
            yield
            group = None if consumer is None else consumer.consumer_group_metadata()
            await self._driver.run(self._ending_block(core, group))
        except BaseException as error:
            try:
                if consumer is not None and not transactions.is_open_outside(block):
                    with suppress(ClientClosed):
                        await consumer.seek_to_committed()
            finally:
                with suppress(ClientClosed):
                    await self._driver.run(self._aborting_block(transactions, block, core, error))
            raise

    async def flush(self, timeout: Duration | None = None) -> int:
        """Waits for all accepted records, and returns how many are still in flight. See `rayqueue.Producer.flush`."""
        return await self._finish(self._core.flush, timeout_seconds(timeout))

    async def close(self, timeout: Duration | None = None) -> int:
        """Flushes and closes the producer, and returns the number of undelivered records.

        If you cancel the call, the producer continues to deliver its records in the background for up to three
        seconds. See `rayqueue.Producer.close`.
        """
        seconds = timeout_seconds(timeout)
        self._core.reject_new_records()
        self._finalizer.detach()
        try:
            await self._finish(self._core.flush, seconds)
            return await self._finish(self._core.close, 0)
        except asyncio.CancelledError:
            task = asyncio.create_task(self._close_in_background())
            _closing_tasks.add(task)
            task.add_done_callback(_closing_tasks.discard)
            raise

    async def _close_in_background(self) -> None:
        """Closes the producer within a few seconds. It ignores the cancellation at the end of `asyncio.run`."""
        if self._driver.scheduler.stopped:
            return
        closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._driver.start(self._core.close(INTERRUPTED_FLUSH_S), lambda _: resolve(closed))
        while not (closed.done() or self._driver.scheduler.stopped):
            with suppress(asyncio.CancelledError):
                await asyncio.wait([closed], timeout=INTERRUPTED_FLUSH_S)

    async def _finish(self, method: Callable[[float | None], Operation[int]], timeout: float | None) -> int:
        if self._driver.forked or self._driver.scheduler.stopped:
            return len(self)
        try:
            return await self._driver.run(method(timeout))
        except ClientClosed:  # A concurrent `close` has given every record its outcome.
            return 0

    async def __aenter__(self) -> Producer:
        self._bind()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Flushes and closes the producer. After a cancellation, it waits at most three seconds for the flush.

        Raises:
            RayQueueError: The block has ended normally, but records have failed unnoticed. See `rayqueue.Producer`.
        """
        with self._leaving_block(kind) as timeout:
            await self.close(timeout)


def _warn_if_undelivered(driver: AsyncioDriver, core: ProducerCore) -> None:
    undelivered = 0 if driver.forked else core.accumulator.undelivered()
    if undelivered:
        # Python hides a `ResourceWarning` by default, and these records may be lost.
        log.warning("An asyncio producer with %d undelivered records was not closed", undelivered)
        warn_not_closed(undelivered)


class ShareConsumer:
    """Takes records together with the other members of a share group, like `rayqueue.ShareConsumer`.

    The consumer joins its group at the start of an `async with` block, in `subscribe`, or in the first call that reads
    records. Several tasks can read from it at the same time. A cancelled call gives its records back.

    Args:
        *topics: The names of the topics to subscribe to. One argument may be a dict of settings by their dotted names.
        **settings: Share consumer settings as keyword arguments. `group_id` is required.

    Raises:
        ConfigError: A setting is unknown or invalid.
    """

    def __init__(self, *topics: Any, **settings: Any) -> None:
        names, given = split_arguments(topics, settings)
        self._config = ShareConsumerConfig.parse(given)
        self._driver = AsyncioDriver(self._config)
        self._core = ShareConsumerCore(self._driver.metadata, self._config)
        self._core.topics = subscribed_names(names) if names else []
        self._driver.manage(self, self._core.close)

    async def subscribe(self, topics: str | Iterable[str]) -> None:
        """Replaces the subscription. See `rayqueue.ShareConsumer.subscribe`."""
        await self._driver.run(self._core.subscribe(subscribed_names(topics)))

    def subscription(self) -> list[str]:
        """Returns the names of the subscribed topics."""
        return list(self._core.topics)

    async def poll(self, timeout: Duration | None = 1.0) -> Message | None:
        """Locks and returns one record, or returns `None` after the timeout. See `rayqueue.ShareConsumer.poll`."""
        return next(iter(await self.consume(1, timeout)), None)

    async def consume(self, num_messages: int | None = None, timeout: Duration | None = 1.0) -> list[Message]:
        """Locks and returns records of one topic. See `rayqueue.ShareConsumer.consume`."""
        return await self._read(self._core.demand(num_messages, "num_messages"), timeout, self._core.messages)

    async def consume_arrow(
        self, max_records: int | None = None, timeout: Duration | None = 1.0, columns: Sequence[str] | None = None
    ) -> pa.Table:
        """Locks and returns records as one table. See `rayqueue.ShareConsumer.consume_arrow`."""
        to_table = partial(self._core.table, column_names(columns))
        return await self._read(self._core.demand(max_records, "max_records"), timeout, to_table)

    async def __aiter__(self) -> AsyncIterator[Message]:
        """Yields one locked record at a time, until the consumer is closed."""
        with suppress(ClientClosed):
            while (message := await self.poll(None)) is not None:
                yield message

    async def _read(self, demand: Demand, timeout: Duration | None, decode: Callable[[Demand], T]) -> T:
        try:
            await self._driver.run(self._core.poll(demand, timeout_seconds(timeout)))
            return decode(demand)
        except BaseException:
            self._driver.submit(self._core.give_back(demand))
            raise

    async def acknowledge(
        self,
        records: Message | Iterable[Message] | pa.Table,
        type: Literal["accept", "release", "reject", "renew"] = "accept",
        error: str | BaseException | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Reports the outcome for locked records. See `rayqueue.ShareConsumer.acknowledge`."""
        calls = self._core.prepare_acknowledgement(records, type, error)
        await self._driver.run(self._core.acknowledge(calls, timeout_seconds(timeout)))

    def wakeup(self) -> None:
        """Makes the call that is waiting for records raise `Wakeup`. If there is none, the next such call raises it."""
        self._driver.submit(self._core.wakeup())

    async def close(self, timeout: Duration | None = None) -> None:
        """Leaves the group and disconnects. See `rayqueue.ShareConsumer.close`."""
        with suppress(ClientClosed):
            await self._driver.run(self._core.close(timeout_seconds(timeout)))

    async def __aenter__(self) -> ShareConsumer:
        try:
            if self._core.topics:
                await self.subscribe(self._core.topics)
        except BaseException:
            self._driver.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"aio.ShareConsumer({self._config.bootstrap_servers!r}, group {self._config.group_id!r})"

    def __reduce__(self) -> NoReturn:
        raise TypeError("A ShareConsumer cannot be pickled. Create it in the process that uses it.")


if not TYPE_CHECKING:  # A type checker that sees a module-level __getattr__ accepts every misspelled name.

    def __getattr__(name: str) -> Any:
        """Imports `Queue` on first use, because it imports Ray if that is installed, which takes a second."""
        if name != "Queue":
            raise AttributeError(f"module 'rayqueue.aio' has no attribute {name!r}")
        from rayqueue.aio.queue import Queue

        return Queue
