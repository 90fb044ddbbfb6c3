"""Runs the cleaner for the compacted partitions of a replica actor, one log at a time."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Mapping
from functools import partial

from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.errors import (
    CorruptRecord,
    RayQueueError,
)
from rayqueue.server.replication.context import ReplicaContext, TokenBucket
from rayqueue.server.replication.controller_channel import PartitionKey
from rayqueue.server.replication.partition import FetchIsolation, Partition
from rayqueue.server.storage.cleaner import LogCleaner, needs_cleaning
from rayqueue.server.storage.log import Log

logger = logging.getLogger(__name__)

CLEANER_RETRY_S = 60.0


class LogCleaning:
    """Schedules the `LogCleaner`, and limits its rate. All methods must be called on the event loop.

    Args:
        context: The services of this process.
        partitions: A live view of the hosted partitions.
    """

    def __init__(self, context: ReplicaContext, partitions: Mapping[PartitionKey, Partition]) -> None:
        self._context = context
        self._partitions = partitions
        self._cleaning: asyncio.Task[None] | None = None
        self._cleaning_user_topic = False
        self._cleaner_retry_s: dict[Partition, float] = {}
        self._cleaner_bucket = TokenBucket(context.config.log_cleaner_io_max_bytes_per_second, time.monotonic)
        seed = random.Random(context.incarnation)
        self._cleaner = LogCleaner(
            context.config.log_cleaner_dedupe_buffer_size,
            self._throttle_cleaner,
            (seed.getrandbits(64), seed.getrandbits(64)),
        )

    def forget(self, partition: Partition) -> None:
        """Frees the state for a partition that is no longer hosted."""
        self._cleaner_retry_s.pop(partition, None)

    async def clean_now(self) -> None:
        """Runs a whole pass, after the running one. That may have missed the segments that were closed just now."""
        if self._cleaning is not None:
            await self._cleaning
        await self.start()

    def start(self) -> asyncio.Task[None]:
        """Starts a pass over the partitions unless one is running, and returns its task."""
        if self._cleaning is None or self._cleaning.done():
            self._cleaning = self._context.spawn(self._clean_logs(list(self._partitions.values())))
        return self._cleaning

    async def _clean_logs(self, partitions: list[Partition]) -> None:
        context = self._context
        self._cleaner.set_memory(context.config.log_cleaner_dedupe_buffer_size)
        knows_holds = await self._catch_up_for_cleaning(partitions)
        for partition in partitions:
            log = partition.log
            wall_ms = context.wall_ms()
            if log is None or not partition.is_cleanable or not needs_cleaning(log, wall_ms):
                continue
            if context.loop.time() < self._cleaner_retry_s.get(partition, 0.0):
                continue
            self._cleaning_user_topic = partition.topic.name not in INTERNAL_TOPICS
            producer_ids = frozenset(partition.unified_log.producers.entries)
            bounds = partition.read_bounds(FetchIsolation.TXN_COMMITTED)
            clean = partial(
                self._cleaner.clean,
                log,
                wall_ms,
                bounds.limit,
                producer_ids,
                partition.tombstone_limit() if knows_holds or not _may_be_held(partition) else 0,
                bounds.aborted,
                partition.retention_limit,
            )
            try:
                await context.loop.run_in_executor(context.cleaner_pool, clean)
            except RayQueueError as error:
                if partition.is_cleanable and partition.log is log:
                    self._cleaner_retry_s[partition] = context.loop.time() + CLEANER_RETRY_S
                    await self._cleaning_failed(partition, log, error)
                elif log.failed:
                    partition.health.handle_disk_error(log, "compact the log", error)
            partition.wake_subscribers()  # Consumers that map the log must switch to its new files.
            partition.compression.schedule()

    async def _catch_up_for_cleaning(self, partitions: list[Partition]) -> bool:
        """Returns whether the metadata is up to date. Only then may tombstones that a stage can need expire."""
        wall_ms = self._context.wall_ms()
        logs = [partition.log for partition in partitions if _may_be_held(partition)]
        if not any(log is not None and needs_cleaning(log, wall_ms) for log in logs):
            return False
        try:
            await self._context.catch_up()
        except RayQueueError as error:
            logger.debug("Compaction keeps the tombstones, because the metadata may lack a hold: %s", error)
            return False
        return True

    async def _cleaning_failed(self, partition: Partition, log: Log, error: RayQueueError) -> None:
        partition.health.handle_disk_error(log, "compact the log", error)
        if isinstance(error, CorruptRecord) and error.offset is not None:
            try:
                await partition.verify(error.offset, in_background=True)
            except RayQueueError as result:
                logger.info("Checked partition %s after the failed compaction: %s", partition, result)

    def _throttle_cleaner(self, size: int) -> None:
        """Limits the cleaner's rate and its use of the disk's reserve. This runs on the cleaner's thread."""
        if self._cleaning_user_topic:
            self._context.disk_space.check_room_for_compaction()
        self._cleaner_bucket.bytes_per_s = self._context.config.log_cleaner_io_max_bytes_per_second
        self._cleaner_bucket.take(size)
        time.sleep(self._cleaner_bucket.delay_s())


def _may_be_held(partition: Partition) -> bool:
    return partition.config.retention_wait_for_stages and partition.topic.name not in INTERNAL_TOPICS
