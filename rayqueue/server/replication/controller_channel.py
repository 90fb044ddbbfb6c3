"""Sends the requests of all partitions of a replica actor to the controller, in batches and with retries."""

# Decision: A replica actor sends its first proposal immediately, and then waits 100 ms before its next request to the
#   controller. All proposals from that time share one request.
# Reason: A restarted replica actor opens its logs one after the other, and rejoins each ISR as soon as it has caught
#   up. Every process loads every change of the metadata, so one change for each partition takes CPU time from the
#   failover.
# Cost: A change of the ISR or a resignation can wait for 100 ms.

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from rayqueue.common.protocol.api import Api
from rayqueue.common.protocol.controller import (
    ALTER_PARTITIONS,
    REPORT_LOG_ENDS,
    RESIGN,
    AlterPartition,
    AlterPartitionsRequest,
    LogEnd,
    ReportLogEnds,
    Resignation,
    ResignReason,
    ResignRequest,
)
from rayqueue.common.protocol.tiering import COMMIT_REMOTE_LOG, CommitRemoteLogRequest
from rayqueue.errors import RayQueueError, from_code
from rayqueue.server.replication.context import ReplicaContext

log = logging.getLogger(__name__)


# A topic id and a partition number.
PartitionKey = tuple[bytes, int]
# Sends a request to the active coordinator, with a timeout in seconds.
CallController = Callable[[Api[Any, Any], Any, float], Awaitable[Any]]

REQUEST_TIMEOUT_S = 3.0
RETRY_BACKOFF_S = 0.1
# Every process of the cluster loads each change of the metadata. A restarted follower catches up with one partition
# after the other, so without this pause between requests it would cause one change for each partition.
PROPOSAL_INTERVAL_S = 0.1


class ControllerChannel:
    """Queues ISR proposals, resignations and log end reports. It corresponds to Kafka's `AlterPartitionManager`.

    Each request names the epoch in which it was made, so sending it twice is harmless. A request is retried until the
    controller has handled it, or until a newer request of the same kind for the same partition replaces it.
    """

    def __init__(self, context: ReplicaContext, slot: int, call: CallController) -> None:
        self._context = context
        self._sender = context.broker_id, slot, context.incarnation
        self._call = call
        self._proposals: dict[PartitionKey, tuple[AlterPartition, Callable[[], None]]] = {}
        self._resignations: dict[PartitionKey, Resignation] = {}
        self._reports: dict[PartitionKey, LogEnd] = {}
        self._task: asyncio.Task[None] | None = None

    def alter_partition(self, change: AlterPartition, on_rejected: Callable[[], None]) -> None:
        """Proposes a new ISR. An accepted proposal arrives through the metadata log."""
        self._proposals[change.topic_id, change.partition] = change, on_rejected
        self._start()

    def resign(self, resignation: Resignation) -> None:
        """Requests that the partition continues without this replica."""
        self._resignations[resignation.topic_id, resignation.partition] = resignation
        self._start()

    def offer_resignation(self, resignation: Resignation) -> None:
        """Reports damage or its repair, unless a more urgent resignation is waiting. The caller must repeat it."""
        waiting = self._resignations.get((resignation.topic_id, resignation.partition))
        if waiting is None or waiting.reason in (ResignReason.DAMAGED, ResignReason.REPAIRED):
            self.resign(resignation)

    def report_log_end(self, log_end: LogEnd) -> None:
        """Reports that a log is open and healthy, and where it ends."""
        self._reports[log_end.topic_id, log_end.partition] = log_end
        self._start()

    async def commit_remote_log(self, request: CommitRemoteLogRequest) -> None:
        """Makes one attempt to advance the pointer of a tiered partition. Raises a `RayQueueError` if it fails."""
        await self._call(COMMIT_REMOTE_LOG, request, REQUEST_TIMEOUT_S)

    def withdraw(self, key: PartitionKey) -> None:
        """Drops the partition's unsent resignation and report, because its state has changed."""
        self._resignations.pop(key, None)
        self._reports.pop(key, None)

    def _start(self) -> None:
        if self._task is None or self._task.done():
            self._task = self._context.spawn(self._run())

    async def _run(self) -> None:
        while self._proposals or self._resignations or self._reports:
            try:
                has_proposals = bool(self._proposals)
                await self._send_proposals()
                if resignations := dict(self._resignations):
                    request = ResignRequest(*self._sender, list(resignations.values()))
                    await self._call(RESIGN, request, REQUEST_TIMEOUT_S)
                    _remove_sent(self._resignations, resignations)
                if reports := dict(self._reports):
                    report = ReportLogEnds(*self._sender, list(reports.values()))
                    await self._call(REPORT_LOG_ENDS, report, REQUEST_TIMEOUT_S)
                    _remove_sent(self._reports, reports)
                if has_proposals:
                    await asyncio.sleep(PROPOSAL_INTERVAL_S)
            except RayQueueError as error:
                # The controller rejects all requests of a fenced process, but needs them once it is unfenced.
                log.debug("Failed to send a request to the controller, and will retry: %s", error)
                await asyncio.sleep(RETRY_BACKOFF_S)

    async def _send_proposals(self) -> None:
        proposals = dict(self._proposals)
        if not proposals:
            return
        request = AlterPartitionsRequest(*self._sender, [change for change, _ in proposals.values()])
        try:
            codes = (await self._call(ALTER_PARTITIONS, request, REQUEST_TIMEOUT_S)).errors
        except RayQueueError as error:
            if error.retriable:
                raise
            codes = [error.code] * len(proposals)
        _remove_sent(self._proposals, proposals)
        for (change, on_rejected), code in zip(proposals.values(), codes, strict=True):
            if code:
                log.debug("The controller rejected %s with %r", change, from_code(code, ""))
                on_rejected()


def _remove_sent[T](queue: dict[PartitionKey, T], sent: dict[PartitionKey, T]) -> None:
    """Removes the requests that were not replaced while they were in flight."""
    for key, request in sent.items():
        if queue.get(key) is request:
            del queue[key]
