"""Runs the disk operations of one replica off the event loop, and notices when they hang."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from rayqueue.errors import RequestTimeout
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.partition_state import PartitionState

logger = logging.getLogger(__name__)

T = TypeVar("T")
F = TypeVar("F", bound="asyncio.Future[Any]")


class DiskOperations:
    """The disk operations of one replica, and their watchdog.

    Args:
        context: The services of the replica actor.
        partition: The partition.
        on_overdue: Called when an operation exceeds `log.io.timeout.ms` while no other one is overdue.
        on_recovered: Called when the last overdue operation has finished.

    Attributes:
        lock: Held while the files are changed from the write pool, so that one operation at a time does so.
        overdue: The operations that have exceeded `log.io.timeout.ms` and are still running.
    """

    def __init__(
        self,
        context: ReplicaContext,
        partition: PartitionState,
        on_overdue: Callable[[], None],
        on_recovered: Callable[[], None],
    ) -> None:
        self.lock = asyncio.Lock()
        self.overdue: set[asyncio.Future[Any]] = set()
        self._context = context
        self._partition = partition
        self._on_overdue = on_overdue
        self._on_recovered = on_recovered

    async def run(self, operation: Callable[..., T], *args: Any) -> T:
        """Runs an operation on the write pool. The caller must hold `lock`."""
        assert self.lock.locked()
        return await self.watch(self._context.loop.run_in_executor(self._context.write_pool, operation, *args))

    async def read(self, operation: Callable[[], T], *, for_follower: bool = False) -> T:
        """Runs an operation on the read pool. Raises `RequestTimeout` if it exceeds `log.io.timeout.ms`."""
        context, timeout_s = self._context, self._context.config.log_io_timeout_ms / 1000

        def start() -> asyncio.Future[T]:
            return self.watch(context.loop.run_in_executor(context.read_pool, operation))

        reading = start() if for_follower else context.client_reads.submit(start, timeout_s)
        await asyncio.wait([reading], timeout=timeout_s)
        if not reading.done():
            if not for_follower:
                reading.cancel()
            raise RequestTimeout(f"Failed to read partition {self._partition} within log.io.timeout.ms.")
        return reading.result()

    def watch(self, operation: F) -> F:
        """Counts an operation as overdue for as long as it exceeds `log.io.timeout.ms`.

        The time includes waiting for a thread, so the rule also covers a pool that other partitions have blocked.
        """
        context = self._context
        timer = context.loop.call_later(context.config.log_io_timeout_ms / 1000, self._operation_overdue, operation)
        operation.add_done_callback(partial(self._operation_done, timer))
        return operation

    def _operation_overdue(self, operation: asyncio.Future[Any]) -> None:
        if operation.done() or self._partition.closed is not None:
            return
        if not self.overdue:
            logger.warning("A disk operation of partition %s has exceeded log.io.timeout.ms", self._partition)
            self._on_overdue()
        self.overdue.add(operation)

    def _operation_done(self, timer: asyncio.TimerHandle, operation: asyncio.Future[Any]) -> None:
        timer.cancel()
        error = None if operation.cancelled() else operation.exception()  # Its caller may have stopped waiting.
        if operation in self.overdue:
            self.overdue.remove(operation)
            if error is not None:
                logger.warning("An overdue disk operation of partition %s failed: %s", self._partition, error)
            if not self.overdue:
                self._on_recovered()
