"""Finds the queues and the share groups of one process whose records cannot move, for the health model.

A backlog alone is no problem, and neither are workers that were stopped on purpose. A limit that only slows a busy
group down is not reported either, because it works as designed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from heapq import nlargest

from rayqueue.common.protocol import health
from rayqueue.common.protocol.dead_letters import TRACEBACK_SEPARATOR
from rayqueue.common.protocol.groups import process_of_member
from rayqueue.common.protocol.health import QueueReport, ShareProblem
from rayqueue.server.network.scheduler import in_steps
from rayqueue.server.share.active_partition import ActiveSharePartition
from rayqueue.server.share.manager import SharePartitionManager
from rayqueue.server.share.queue_leader import QueueLeader
from rayqueue.server.share.share_partition import SharePartition
from rayqueue.server.share.worker_health import RESTARTS

CHECK_INTERVAL_S = 1.0
# A failure or a standstill is reported after this time, so that an ordinary failover is not.
PATIENCE_MS = 5_000
MAX_REPORTED = 200  # For the problems and for the queues.
MAX_NAMED_WORKERS = 3
RECENT_RESTART_MS = 60_000  # A worker that keeps restarting is reported for this long after it has last ended.
MAX_ERROR_CHARACTERS = 200


class ShareMonitor:
    """Inspects all share partitions once per second.

    Attributes:
        problems: The result of the last check. Any thread may read it.
        queues: The largest queues that were not empty at that time. Any thread may read it.
    """

    def __init__(self, manager: SharePartitionManager) -> None:
        self.problems: list[ShareProblem] = []
        self.queues: list[QueueReport] = []
        self._manager = manager

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            problems = []
            queues = []
            async for share, queue in in_steps(self._manager.active_partitions()):
                if share.error is not None:
                    continue
                epoch = share.partition.leader_epoch
                for kind, detail in _find_problems(share, queue):
                    problems.append(ShareProblem(share.group_id, share.key, epoch, kind, detail))
                if queue is not None and share.is_serving:
                    queues.append(_describe_queue(share))
                    if workers := self._describe_broken_workers(share):
                        problems.append(ShareProblem(share.group_id, share.key, epoch, health.BROKEN_WORKER, workers))
                    if item := self._describe_reserved_item(share):
                        problems.append(ShareProblem(share.group_id, share.key, epoch, health.RESERVED_ITEM, item))
            self.problems = problems[:MAX_REPORTED]
            self.queues = nlargest(MAX_REPORTED, filter(_item_count, queues), key=_item_count)

    def _describe_broken_workers(self, share: ActiveSharePartition) -> str:
        """Returns a sentence for each broken worker that is still running, or "" if there is none."""
        sentences = []
        for member_id, failures in share.serving_machine().workers.broken_workers().items():
            if member_id == RESTARTS:
                if share.now().monotonic_ms - failures.last_ms <= RECENT_RESTART_MS:
                    sentence = f"{failures.count} processes in a row have ended before finishing a task"
                    sentences.append(f"{sentence}, the last one on {failures.last_host}.")
            elif worker := self._describe_worker(share, member_id):
                error = failures.last_error.partition(TRACEBACK_SEPARATOR)[0][:MAX_ERROR_CHARACTERS]
                sentence = f"{worker} has failed {failures.count} times in a row"
                sentences.append(f"{sentence}, the last time with {error!r}." if error else f"{sentence}.")
        if len(sentences) > MAX_NAMED_WORKERS:
            sentences[MAX_NAMED_WORKERS:] = [f"The queue has {len(sentences)} such workers."]
        return " ".join(sentences)

    def _describe_reserved_item(self, share: ActiveSharePartition) -> str:
        """Returns a sentence about the oldest item that has waited long for a certain worker, or ""."""
        now = share.now()
        for offset, (member_id, since_ms) in share.serving_machine().reserved_items(now):
            waited_ms = now.monotonic_ms - since_ms
            if waited_ms >= PATIENCE_MS and (worker := self._describe_worker(share, member_id)):
                return f"{worker} has kept the item at offset {offset} waiting for {waited_ms // 1000} s."
        return ""

    def _describe_worker(self, share: ActiveSharePartition, member_id: str) -> str:
        """Returns a name such as "Process 4711 on 10.0.0.7", or "" if the member is not connected."""
        if (session := self._manager.find_session(share.group_id, member_id)) is None:
            return ""
        pid = process_of_member(member_id)
        worker = f"Member {member_id!r}" if pid is None else f"Process {pid}"
        return f"{worker} on {session.connection.host}"


def _find_problems(share: ActiveSharePartition, queue: QueueLeader | None) -> Iterator[tuple[str, str]]:
    """Yields the kind and the detail of each problem."""
    now_ms = share.now().monotonic_ms
    if share.state_wait_started_ms is not None and now_ms - share.state_wait_started_ms >= PATIENCE_MS:
        yield health.STATE_UNAVAILABLE, share.last_failure
    if not share.is_serving:
        return
    if (failure := share.dead_letter_failure) is not None and now_ms - failure.since_ms >= PATIENCE_MS:
        yield health.DEAD_LETTERS_FAIL, failure.error
    machine = share.serving_machine()
    if now_ms - share.delivered_ms >= PATIENCE_MS:
        yield from _find_standstill(machine, share.readable_end)
        is_blocking = queue is not None and queue.has_blocked_producers(now_ms - PATIENCE_MS)
        if is_blocking and not machine.in_flight_count:
            yield health.QUEUE_FULL, ""
    if queue is not None and machine.is_at_delay_limit:
        yield health.DELAY_LIMIT, ""


def _find_standstill(machine: SharePartition, end_offset: int) -> Iterator[tuple[str, str]]:
    """Yields the limit that keeps waiting records from being delivered."""
    if machine.waiting_count(end_offset) <= machine.delayed_count or machine.deliverable_count(end_offset):
        return
    if machine.is_at_lock_limit:
        yield health.LOCK_LIMIT, ""
    elif machine.is_at_batch_limit or machine.has_delayed_puts:
        yield health.STATE_LIMIT, ""


def _describe_queue(share: ActiveSharePartition) -> QueueReport:
    machine = share.serving_machine()
    return QueueReport(
        partition=share.key,
        leader_epoch=share.partition.leader_epoch,
        waiting=machine.waiting_count(share.readable_end),
        delayed=machine.delayed_count,
        in_flight=machine.in_flight_count,
        longest_task_ms=machine.longest_delivery_ms(share.now()),
        idle_ms=share.now().monotonic_ms - share.delivered_ms,
    )


def _item_count(queue: QueueReport) -> int:
    return queue.waiting + queue.in_flight
