"""What a replica actor does for all its partitions' machines: fsyncs, links to leaders, requests to the coordinator."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from rayqueue.actors.driver import boot_ms
from rayqueue.actors.metadata.registration import CoordinatorChannel
from rayqueue.actors.replication.compactor import Compactor
from rayqueue.actors.replication.coordinator_requests import CoordinatorRequests
from rayqueue.actors.replication.deadlines import Deadlines
from rayqueue.actors.replication.disk_thread import DiskThread
from rayqueue.actors.replication.hosted_partition import Cut, HostedPartition
from rayqueue.actors.replication.leader_link import AGAIN_MS
from rayqueue.actors.replication.leader_links import LeaderLinks
from rayqueue.actors.replication.partition_compaction import Outcome
from rayqueue.backoff import earlier
from rayqueue.protocol.replica import FollowHello, ProduceResult
from rayqueue.replication import events as ev
from rayqueue.storage.compaction.plan import Plan

if TYPE_CHECKING:
    from rayqueue.actors.replication.partition_table import Unopened

# A follower hears of a new high watermark after this, or twice this at most, unless a batch tells it before: so it gets
# one such message in this time, for all its partitions. It hears at once if a consumer waits there.
WATERMARK_MS = 50


class Later(msgspec.Struct):
    """An event for a partition's machine, on its way to the loop."""

    partition: HostedPartition
    event: ev.Event


class CutDone(msgspec.Struct):
    """What became of a cut, on its way to the loop."""

    partition: HostedPartition
    event: ev.Truncated | ev.CutFailed | ev.LogFailed


class CompactionDone(msgspec.Struct):
    """What became of a round of compaction, on its way to the loop."""

    partition: HostedPartition
    outcome: Outcome


class ReplicaHands:
    """What a partition cannot do itself: what its actor does for all partitions. Called on the loop.

    Args:
        who: this process. token: the cluster's. coordinator: where to ask.
        post: gives an event to the loop's thread. submit: the same, or handles it at once on the caller's.
        compaction_memory, compaction_bytes_per_s: what compaction may use.
        end_process: has another process take the place of this one.

    Attributes:
        deadlines: those of the partitions' machines. Only the loop touches it.
    """

    def __init__(
        self,
        who: FollowHello,
        token: str | None,
        coordinator: CoordinatorChannel,
        post: Callable[[Any], None],
        submit: Callable[[Any], None],
        compaction_memory: int,
        compaction_bytes_per_s: int,
        end_process: Callable[[BaseException], None],
    ) -> None:
        self.token, self.end_process = token, end_process
        self._post = post
        self.deadlines = Deadlines[HostedPartition]()
        self._to_tell: dict[HostedPartition, int] = {}  # when each is due
        self._tell_ms: int | None = None  # when to tell followers next; None: there was nothing to tell
        self._flusher = DiskThread[ev.Flushed]("flusher", self.later)
        self._cutter = DiskThread[ev.Truncated | ev.CutFailed]("cutter", lambda *done: post(CutDone(*done)))
        self._compactor = Compactor(
            compaction_memory, compaction_bytes_per_s, lambda *done: post(CompactionDone(*done))
        )
        self._links = LeaderLinks(who, token, submit)
        self._requests = CoordinatorRequests(coordinator, who.broker_id, who.slot, who.incarnation, self.later)

    def reply(self, reply: ev.Reply) -> None:
        """Tells a producer."""
        item = reply.ref
        item.request.complete(item.index, ProduceResult(reply.base_offset, reply.timestamp, reply.error, reply.message))

    def flush(self, partition: HostedPartition) -> None:
        """Has an fsync made; answered by `Flushed` or `LogFailed`."""
        self._flusher.submit(partition, lambda: ev.Flushed(partition.log.flush()))

    def cut(self, partition: HostedPartition, effect: Cut) -> None:
        """Has the log cut back; answered by `cut_done`."""
        self._cutter.submit(partition, lambda: partition.cut(effect))

    def compact(self, partition: HostedPartition, due: Plan, wall_ms: int) -> None:
        """Has the log compacted; answered by `PartitionCompaction.done`."""
        self._compactor.submit(partition, due, wall_ms, partition.replica.producers.ids())

    def follow(self, partition: HostedPartition, effect: ev.Follow) -> None:
        """Subscribes at the leader."""
        self._links.follow(partition, effect)

    def unfollow(self, partition: HostedPartition) -> None:
        """Ends the subscription."""
        self._links.unfollow(partition)

    def ack(self, partition: HostedPartition, effect: ev.AckFollow) -> None:
        """Tells the leader what is held."""
        self._links.ack(partition, effect)

    def propose(self, partition: HostedPartition, effect: ev.ProposeIsr) -> None:
        """Asks the coordinator for an ISR."""
        self._requests.propose(partition, effect)

    def resign(self, partition: HostedPartition | Unopened, effect: ev.Resign) -> None:
        """Asks the coordinator to do without this replica. From any thread."""
        self._requests.resign(partition, effect)

    def report(self, partition: HostedPartition, effect: ev.ReportLogEnd) -> None:
        """Tells the coordinator where the log ends."""
        self._requests.report(partition, effect)

    def later(self, partition: HostedPartition, event: ev.Event) -> None:
        """Has the machine told, in another turn."""
        self._post(Later(partition, event))

    def tell_later(self, partition: HostedPartition) -> None:
        """Has followers told of the high watermark soon, if nothing goes to them before."""
        due_ms = self._to_tell.setdefault(partition, boot_ms() + WATERMARK_MS)
        if self._tell_ms is None:
            self._tell_ms = due_ms

    def told(self, partition: HostedPartition) -> None:
        """A batch goes to the partition's followers, and the high watermark with it."""
        self._to_tell.pop(partition, None)

    def tick(self, now_ms: int) -> None:
        """Tells followers what is due."""
        if self._tell_ms is None or now_ms < self._tell_ms:
            return
        for partition in [one for one, due_ms in self._to_tell.items() if due_ms <= now_ms]:
            del self._to_tell[partition]
            if not partition.closed:
                partition.tell_followers()
        self._tell_ms = now_ms + WATERMARK_MS if self._to_tell else None

    def end_turn(self) -> None:
        """Sends what the turn's effects had to say to leaders."""
        self._links.flush()

    def next_deadline_ms(self) -> int | None:
        """When a turn is wanted though nothing comes."""
        first_ms = earlier(self.deadlines.first_ms, self._tell_ms)
        return earlier(first_ms, boot_ms() + AGAIN_MS) if self._links.unsent else first_ms

    def close(self) -> None:
        """Ends the links to leaders. Inside the loop."""
        self._links.close()

    def stop(self) -> None:
        """Ends the threads."""
        self._requests.stop()
        self._flusher.stop()
        self._cutter.stop()
        self._compactor.stop()
