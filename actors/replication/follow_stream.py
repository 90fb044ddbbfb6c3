"""The follow exchange, at the leader: what one follower's process is fed, all its partitions on one stream.

A request goes to the partition's machine as an event, and the machine says whether the follower is fed and from where
(`Feed`, `RefuseFollow`, `StopFeeding`). A follower is fed all that the leader has written, committed or not: it is the
followers' acks that commit it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec
import pyarrow as pa

from rayqueue.actors import legacy as codec
from rayqueue.actors.legacy import ServerExchange
from rayqueue.actors.replication.feed_throttle import FeedThrottle
from rayqueue.actors.replication.push_stream import FEW_RECORDS, MAX_PARTS, SMALL_BYTES, PushStream, Subscription
from rayqueue.actors.replication.turn_end import Defer
from rayqueue.errors import RayQueueError
from rayqueue.protocol.replica import FollowHello, FollowPart, FollowPartition, FollowRequest, FollowResponse
from rayqueue.replication import events as ev
from rayqueue.storage.compaction.trimming import begun_at
from rayqueue.storage.reader import LogSlice

if TYPE_CHECKING:
    from rayqueue.actors.replication.fresh_batches import FreshBatches
    from rayqueue.actors.replication.hosted_partition import HostedPartition

log = logging.getLogger(__name__)


@dataclass(eq=False)
class FeedSubscription(Subscription):
    """Attributes: leader_epoch: under which it is fed; offset -1: not yet. told: (high watermark, log start).
    watched: consumers wait at the follower for the high watermark."""

    leader_epoch: int = -1
    watched: bool = False
    stream: FollowStream = field(kw_only=True)


class FromFollower(msgspec.Struct, frozen=True):
    """What a follower says, and to which partitions, for one turn of the loop."""

    events: list[tuple[HostedPartition, ev.FollowFrom | ev.FollowAcked | ev.FollowEnded]]


Written = list[tuple[FeedSubscription, "FreshBatches"]]


class FollowStream(PushStream[FeedSubscription]):
    """One follower process's stream.

    Args:
        exchange: the stream.
        find: the partition that is hosted here by id and number; raises when there is none.
        submit: gives news to the loop.
        max_bytes, defer: see `PushStream`.
        throttle: the process's, for followers that are being added.
    """

    def __init__(
        self,
        exchange: ServerExchange,
        find: Callable[[bytes, int], HostedPartition],
        submit: Callable[[FromFollower], None],
        max_bytes: int,
        defer: Defer,
        throttle: FeedThrottle,
    ) -> None:
        super().__init__(exchange, max_bytes, defer)
        self._fresh: Written = []  # of this turn; belongs to the loop
        self._throttle = throttle
        self._find = find
        self._submit = submit
        self._hello = FollowHello(-1, -1, "")

    @property
    def reads_files(self) -> bool:
        """Whether the follower reads large batches from the log's file."""
        return self._hello.reads_files

    def __repr__(self) -> str:
        return f"FollowStream(broker {self._hello.broker_id} slot {self._hello.slot})"

    def run(self) -> None:
        """Reads to the end of the stream, then tells every partition that this follower is gone."""
        first = self._exchange.receive()
        if first is None:
            return
        self._hello = codec.decode(first[0], FollowHello)
        try:
            while (received := self._exchange.receive()) is not None:
                self._take(codec.decode(received[0], FollowRequest))
        finally:
            for subscription in list(self._subscriptions.values()):
                self._end(subscription)

    # --- the follower's side (the connection's thread) --------------------------------------------------------------

    def _take(self, request: FollowRequest) -> None:
        self._take_credit(request.credit)
        acks = FromFollower([])
        follower, incarnation = self._hello.broker_id, self._hello.incarnation
        for ack in request.acks:
            subscription = self._subscriptions.get(ack.subscription)
            if subscription is not None:
                subscription.watched = ack.watched
                event = ev.FollowAcked(follower, incarnation, ack.leader_epoch, ack.end, ack.log_start)
                acks.events.append((subscription.partition, event))
        if acks.events:
            self._submit(acks)
        for gone in request.remove:
            subscription = self._subscriptions.pop(gone, None)
            if subscription is not None:
                self._end(subscription)
        for wanted in request.add:
            self._add(wanted)
        self._push()

    def _add(self, wanted: FollowPartition) -> None:
        try:
            self._check_new(wanted.subscription)
            partition = self._find(wanted.topic_id, wanted.partition)
        except RayQueueError as error:
            part = FollowPart(wanted.subscription, wanted.leader_epoch, -1, -1, -1, error=type(error).__name__)
            self._plain.append(part)
            return
        who, epoch = self._hello, wanted.leader_epoch
        subscription = FeedSubscription(wanted.subscription, partition, -1, leader_epoch=epoch, stream=self)
        self._subscriptions[subscription.id] = subscription
        event = ev.FollowFrom(
            who.broker_id, who.incarnation, epoch, wanted.offset, wanted.last_epoch, who.number, subscription
        )
        self._submit(FromFollower([(partition, event)]))

    def _end(self, subscription: FeedSubscription) -> None:
        subscription.ended = True
        event = ev.FollowEnded(self._hello.broker_id, subscription)
        self._submit(FromFollower([(subscription.partition, event)]))

    # --- what the machine says (the loop) ---------------------------------------------------------------------------

    def feed(self, subscription: FeedSubscription, offset: int) -> None:
        """Pushes what is written from `offset` on."""
        subscription.offset = offset
        self._tell(subscription)
        self._push_soon(few=True)

    def refuse(self, subscription: FeedSubscription, refusal: ev.RefuseFollow) -> None:
        """Answers that it is not fed."""
        partition, producers = subscription.partition, refusal.producers
        start = partition.log.log_start_offset if refusal.start < 0 else refusal.start
        self._close(
            subscription,
            FollowPart(
                subscription.id,
                subscription.leader_epoch,
                partition.high_watermark,
                start,
                partition.log.log_end_offset,
                error=refusal.error,
                epoch=refusal.epoch,
                end=refusal.end,
                producers=b"" if producers is None else producers.dump(),
            ),
        )

    def stop(self, subscription: FeedSubscription) -> None:
        """Pushes nothing more."""
        part = FollowPart(subscription.id, subscription.leader_epoch, -1, -1, -1, error="NotLeaderOrFollower")
        self._close(subscription, part)

    def _close(self, subscription: FeedSubscription, part: FollowPart) -> None:
        if subscription.ended:  # by the follower, or by an error that it has been told
            return
        subscription.ended = True
        self._plain.append(part)
        self._push_soon(few=True)

    def on_news(self, subscription: FeedSubscription) -> None:
        """The partition has grown, or its high watermark or start has moved."""
        self._tell(subscription)
        few = subscription.partition.log.log_end_offset - subscription.offset <= FEW_RECORDS
        self._push_soon(few or bool(self._file(subscription, subscription.offset)))

    def _file(self, subscription: FeedSubscription, offset: int) -> str:
        """The file from which the follower reads what is large from `offset` on; "": it is sent."""
        return subscription.partition.log.active_file(offset)[0] if self.reads_files else ""

    def on_written(self, subscription: FeedSubscription, fresh: FreshBatches | None) -> None:
        """The partition has been written to, which happens once in a turn. fresh: what was written, if it is little."""
        if fresh is None:
            self.on_news(subscription)
        else:
            self._fresh.append((subscription, fresh))
            self._defer(self._push_fresh)

    def _push_fresh(self) -> None:
        """Pushes what the turn has written, in one message as far as it goes; for the rest the log is read."""
        written, self._fresh = self._fresh, []
        if self._exchange.idle and self._pushing.acquire(blocking=False):
            try:
                written = self._send_fresh(written)
            finally:
                self._pushing.release()
        for subscription, _ in written:
            self.on_news(subscription)
        if self._has_news():  # another thread may have found this one pushing, and left its news to it
            self._push_soon(few=True)

    def _send_fresh(self, written: Written) -> Written:
        """Sends those that may go as they are; returns the others."""
        left: Written = []
        with_rows: list[FollowPart] = []
        in_files: list[FollowPart] = []
        rows: list[pa.Buffer] = []
        for subscription, fresh in written:
            if len(with_rows) + len(in_files) >= MAX_PARTS or not self._continues(subscription, fresh):
                left.append((subscription, fresh))
                continue
            partition, epoch = subscription.partition, subscription.leader_epoch
            end = subscription.offset = fresh.next_offset
            self._add_credit(-fresh.size)
            high_watermark, start = subscription.told = partition.high_watermark, partition.log.deleted_below
            part = FollowPart(subscription.id, epoch, high_watermark, start, end, fresh.entries, file=fresh.file)
            part.damaged_below = partition.log.damaged_below
            if fresh.row is None:
                in_files.append(part)
            else:
                with_rows.append(part)
                rows.append(fresh.row)
        if with_rows or in_files:
            self._exchange.send(self._encode(with_rows + in_files), rows)
        return left

    def _continues(self, subscription: FeedSubscription, fresh: FreshBatches) -> bool:
        """Whether the follower has been fed all before these batches, and may be fed them now."""
        if subscription.offset != fresh.base_offset or subscription.ended or self._credit < fresh.size:
            return False
        if fresh.file and not self.reads_files:
            return False
        partition = subscription.partition
        return self._throttle.allowance((partition.topic_id, partition.partition), self._hello.broker_id) is None

    # --- pushing (any thread, one at a time) ------------------------------------------------------------------------

    def _encode(self, parts: list[FollowPart]) -> bytes:
        return codec.encode(FollowResponse(parts))

    def _part(self, subscription: FeedSubscription, max_bytes: int) -> tuple[FollowPart | None, pa.Buffer | None]:
        partition = subscription.partition
        if subscription.offset < 0:
            return None, None
        high_watermark, start = partition.high_watermark, partition.log.deleted_below
        end = partition.log.log_end_offset
        part = FollowPart(subscription.id, subscription.leader_epoch, high_watermark, start, end)
        part.damaged_below = partition.log.damaged_below
        offset = subscription.offset
        try:
            found = self._read_allowed(subscription, end, max_bytes)
        except Exception as error:  # a fault with one partition: the others go on
            log.error("%s-%d cannot be fed: %s", partition.topic, partition.partition, error)
            part.error = type(error).__name__
            subscription.ended = True
            return part, None
        if partition.replica.leader_epoch != subscription.leader_epoch:
            # The leader epoch has changed, and what was read may have been truncated and written anew under another
            # leader: it must not be sent as this epoch's.
            if found is not None:
                self._add_credit(found[1].size)
            return None, None
        if found is not None:
            part.entries = found[0]
        elif subscription.told == (high_watermark, start):
            return None, None
        subscription.told = (high_watermark, start)
        if found is None:
            return part, None
        if found[1].size > SMALL_BYTES:  # what `begun_at` has made is little, and stands in no file
            part.file = self._file(subscription, offset)
        return part, None if part.file else found[1]

    def _slice(self, subscription: FeedSubscription, max_bytes: int, limit: int) -> LogSlice | None:
        """A follower's log ends where one of the leader's batches ended, which may have been compacted away since."""
        found = super()._slice(subscription, max_bytes, limit)
        return None if found is None else begun_at(found, subscription.offset, subscription.partition.schema)

    def _read_allowed(self, subscription: FeedSubscription, end: int, max_bytes: int) -> tuple[bytes, pa.Buffer] | None:
        """What may be pushed now: where a throttled reassignment adds this follower, no more than that allows."""
        partition = subscription.partition
        allowed = self._throttle.allowance((partition.topic_id, partition.partition), self._hello.broker_id)
        if allowed is None or subscription.offset >= end:
            return self._read(subscription, end, max_bytes)
        if allowed <= 0:
            self._throttle.wait(subscription, lambda: self._throttle_over(subscription))
            return None
        found = self._read(subscription, end, min(max_bytes, allowed))
        if found is not None:
            self._throttle.spend(found[1].size)
        return found

    def _throttle_over(self, subscription: FeedSubscription) -> None:
        self._tell(subscription)
        self._push_soon(few=False)
