"""Commits and fetches the offsets of a consumer's group.

This module does no I/O. Call its methods only on the scheduler. Two rules keep a committed offset from going back:

* A commit is pinned to the member epoch in which its positions were read, and every retry carries that epoch. In the
  meantime, the partition may have moved to another member and back. The coordinator rejects the old epoch in that
  case, whereas the current epoch would let the commit overwrite the other member's progress.
* Requests are sent one at a time, with increasing sequence numbers. A request that has timed out can still arrive
  after a later one, and the coordinator then ignores it because of its number.
"""

# Decision: If a signal handler closes a consumer, the final commit leaves out the result of the last read. The consumer
#   recognizes a handler by its `frame` argument.
# Reason: The handler may exit before those records are finished, and the group would then skip them. We tried to
#   complete the close at the next read instead. It then never completed if the handler exited, so `on_revoke` did not
#   run.
# Cost: If the loop does finish those records, the group repeats them. `wakeup` avoids that.

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple

from rayqueue.client.consumer.membership import GroupMembership
from rayqueue.client.metrics import CommitCounters
from rayqueue.client.network.client import copy_error
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.client.network.scheduler import Future, ScheduledTask
from rayqueue.errors import RayQueueError, RequestTimeout, from_code
from rayqueue.protocol.groups import (
    OFFSET_COMMIT,
    OFFSET_FETCH,
    CommittedOffset,
    GroupPartition,
    OffsetCommitRequest,
    OffsetFetchRequest,
)

UNSTABLE_RETRY_S = 0.1


class FetchedOffset(NamedTuple):
    """The position of a group in a partition.

    Attributes:
        offset: The committed offset, or None.
        leader_epoch: The leader epoch of the last consumed record, or -1.
        metadata: The string that was committed with the offset.
        is_new: Whether the partition has no committed offset and was created after the group subscribed. A member
            starts such a partition at its beginning, unless `auto.offset.reset` is "none".
    """

    offset: int | None
    leader_epoch: int
    metadata: str
    is_new: bool


class _PendingCommit(NamedTuple):
    offsets: dict[GroupPartition, CommittedOffset]
    epoch: int | None
    deadline: float
    future: Future[None]


class CommitManager:
    """Sends the commits of one consumer in the order of the calls.

    Args:
        metadata: The client's metadata cache.
        membership: The consumer's membership. It need not be subscribed.
    """

    def __init__(self, metadata: ClusterMetadata, membership: GroupMembership) -> None:
        self.counters = CommitCounters()
        self._scheduler = metadata.scheduler
        self._request_timeout = metadata.network.request_timeout
        self._membership = membership
        self._sequences = itertools.count(1)
        self._pending: deque[_PendingCommit] = deque()  # The commits of the request in flight come first.
        self._sender: ScheduledTask[None] | None = None

    def commit(self, offsets: Iterable[CommittedOffset], epoch: int | None) -> Future[None]:
        """Queues a commit. Commits that wait behind a request in flight are combined if they have the same epoch.

        A member must pass only partitions that it owns. The coordinator cannot detect that a partition has moved to
        another member and back if the consumer has not acquired it again yet.

        Args:
            offsets: The offsets to commit.
            epoch: The value of `GroupMembership.commit_epoch` when the offsets were read. None commits as a
                non-member, which the coordinator accepts only while the group is empty.

        Returns:
            A future that completes within `request.timeout.ms`. If the coordinator rejects some partitions, the future
            has the first of their errors, and the other partitions are committed. After a retriable error, the commit
            may or may not take effect, but never after a later commit of the same partition has succeeded. A caller
            that stops waiting does not cancel the commit.
        """
        future: Future[None] = Future()
        by_partition = {GroupPartition(offset.topic_id, offset.partition): offset for offset in offsets}
        if not by_partition:
            future.set_result(None)
            return future
        timer = self._scheduler.call_later(self._request_timeout, partial(self._time_out, future))
        future.add_done_callback(timer.cancel)
        self._pending.append(_PendingCommit(by_partition, epoch, timer.deadline, future))
        if self._sender is None or self._sender.done:
            self._sender = self._scheduler.spawn(self._send_pending())
            self._sender.add_done_callback(partial(self._on_sender_done, self._sender))
        return future

    async def flush(self) -> None:
        """Waits until all earlier commits have succeeded or failed. Does not raise their errors."""
        for commit in list(self._pending):
            await self._scheduler.wait(commit.future, None)

    async def fetch_committed(
        self, partitions: Iterable[GroupPartition], as_member: bool = False, stable: bool = False
    ) -> dict[GroupPartition, FetchedOffset]:
        """Returns the group's position in each partition, after all earlier commits of this consumer have completed.

        The operation retries until it succeeds or is cancelled.

        Args:
            partitions: The partitions to look up.
            as_member: Whether a member needs the start offsets of partitions that it has acquired. Only then is
                `is_new` reported.
            stable: Whether to wait for the end of the transactions that have stored offsets for the partitions. Their
                records would otherwise be processed a second time (KIP-447).

        Raises:
            UnknownMember: `as_member` is set, and the member was removed. Its heartbeats will report the partitions as
                lost.
        """
        await self.flush()
        membership = self._membership
        request = OffsetFetchRequest(membership.group_id, list(partitions), membership.member_id if as_member else "")
        if not request.partitions:
            return {}
        while (response := await membership.coordinator.call(OFFSET_FETCH, request)).unstable_partitions and stable:
            await self._scheduler.sleep(UNSTABLE_RETRY_S)
        new = set(response.new_partitions)
        fetched = {}
        for found in response.offsets:
            partition = GroupPartition(found.topic_id, found.partition)
            offset = None if found.offset < 0 else found.offset
            fetched[partition] = FetchedOffset(offset, found.leader_epoch, found.metadata, partition in new)
        return fetched

    async def _send_pending(self) -> None:
        pending = self._pending
        while pending:
            batch = list(itertools.takewhile(lambda commit: commit.epoch == pending[0].epoch, pending))
            if active := [commit for commit in batch if not commit.future.done]:
                await self._send(active)
            for _ in batch:
                pending.popleft()

    async def _send(self, batch: list[_PendingCommit]) -> None:
        """Commits the last offset of each partition in the batch, and completes the futures."""
        membership = self._membership
        epoch = batch[0].epoch
        offsets = {partition: offset for commit in batch for partition, offset in commit.offsets.items()}
        member_id, committer_id = ("", membership.member_id) if epoch is None else (membership.member_id, "")
        request = OffsetCommitRequest(
            membership.group_id, member_id, epoch or 0, list(offsets.values()), next(self._sequences), committer_id
        )
        started = self._scheduler.now()
        timeout = batch[-1].deadline - started
        try:
            response = await self._scheduler.with_timeout(membership.coordinator.call(OFFSET_COMMIT, request), timeout)
        except RayQueueError as error:
            errors = dict.fromkeys(offsets, error)
        else:
            outcomes = zip(offsets, response.errors, response.messages, strict=True)
            errors = {partition: from_code(code, message) for partition, code, message in outcomes if code}
            assert self._sender is not None
            self._sender.last_error = None
            if not errors:
                counters = self.counters
                latency_s = self._scheduler.now() - started
                counters.commits += 1
                counters.latency_sum_s += latency_s
                counters.latency_max_s = max(counters.latency_max_s, latency_s)
        for commit in batch:
            if failed := [partition for partition in commit.offsets if partition in errors]:
                commit.future.set_exception(copy_error(errors[failed[0]]))
            else:
                commit.future.set_result(None)

    def _time_out(self, future: Future[None]) -> None:
        assert self._sender is not None
        error = self._sender.last_error or RequestTimeout(
            f"The coordinator of group {self._membership.group_id!r} did not confirm the commit within "
            "request.timeout.ms. The commit may still take effect."
        )
        future.set_exception(copy_error(error))

    def _on_sender_done(self, sender: ScheduledTask[None]) -> None:
        """Fails the remaining commits if the client was closed."""
        if sender.error is not None:
            remaining, self._pending = self._pending, deque()
            for commit in remaining:
                commit.future.set_exception(sender.error)
