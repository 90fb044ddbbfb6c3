"""The producer's protocol: which batches go to which replica actor when, and what becomes of them.

A deterministic machine: events are method calls with `now_ms`, what must be done comes back as effects
(`core.effects`), in order. The shell (`client.producer.transport`) owns threads, streams and clocks. Kafka's
Sender and RecordAccumulator are the model, with the epoch bump of KIP-360; per-partition lanes are in `core.lanes`.

A producer with a given identity (`sequences.Identity`) must never begin another epoch: under a new epoch, records that
are in the log already would be written again. So it ends at the first batch that fails, and all others fail too.
"""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from typing import Any

from rayqueue.client.producer.core.effects import (
    Connect,
    Delivered,
    DeliverySettings,
    Disconnect,
    Effect,
    Failed,
    NeedProducerId,
    RefreshMetadata,
    Send,
)
from rayqueue.client.producer.core.lanes import DONE, IN_FLIGHT, Batch, Lane
from rayqueue.client.producer.core.nodes import Node, Request
from rayqueue.client.producer.core.sequences import EPOCH_MAX
from rayqueue.errors import (
    DeliveryTimeout,
    FencedLeaderEpoch,
    NotLeaderOrFollower,
    OutOfOrderSequence,
    ProducerFenced,
    RayQueueError,
    RequestTimeout,
    UnknownTopicOrPartition,
)
from rayqueue.protocol.replica import ProduceRequest

# Errors that mean our metadata is old: refresh it and retry. Only metadata tells whether a topic is really gone.
_STALE = (NotLeaderOrFollower, FencedLeaderEpoch, UnknownTopicOrPartition)


class Delivery:
    """The machine.

    Args:
        settings: limits.
        backoff_ms: how long to wait before try n + 1, from n.
    """

    def __init__(self, settings: DeliverySettings, backoff_ms: Callable[[int], float]) -> None:
        self._settings = settings
        self._backoff_ms = backoff_ms
        self._nodes: dict[Hashable, Node] = {}
        self._by_age: deque[Batch] = deque()  # every batch, by deadline; done ones are dropped when they come up front
        self._wake: list[tuple[float, int, Lane]] = []  # lanes in backoff
        self._numbers = itertools.count()
        self._producer = (-1, 0)  # id and first epoch of new lanes
        self._producer_id_asked = False
        self._without_id: dict[Lane, None] = {}
        self._orphans: dict[Lane, None] = {}  # lanes with batches whose leader is not known
        self._refreshing: set[str] = set()
        self._ended: RayQueueError | None = None  # why nothing is sent any more

    # --- events ----------------------------------------------------------------------------------------------------

    def make_lane(self, topic: str, topic_id: bytes, partition: int) -> Lane:
        """A lane for a partition; it has no leader yet."""
        idempotent, window = self._settings.idempotent, self._settings.max_in_flight
        lane = Lane(topic, topic_id, partition, idempotent=idempotent, window=window)
        given = self._settings.identity
        if given is None:
            lane.sequences.adopt(*self._producer)
        else:
            lane.sequences.adopt(given.producer_id, 0, given.next_sequences.get(partition, 0))
        return lane

    def add(self, batches: Iterable[Batch]) -> None:
        """New batches, each at the end of its lane."""
        for batch in batches:
            batch.lane.add(batch)
            self._by_age.append(batch)
            self._make_ready(batch.lane)

    def set_leader(self, lane: Lane, node: Hashable, leader_epoch: int) -> None:
        """The metadata names a partition's leader (None: none now).

        Batches of an idempotent producer that the old leader has not answered go to the new leader at once: the log
        recognises duplicates. Metadata with an older leader epoch than the one known here is ignored: the leader that
        it names may be a zombie.
        """
        self._refreshing.discard(lane.topic)
        if leader_epoch < lane.leader_epoch:
            return
        lane.leader_epoch = leader_epoch
        if node == lane.node:
            return
        self._forget_ready(lane)
        lane.node = node
        lane.blocked_until_ms = 0.0
        if lane.idempotent:
            for batch in lane.in_flight[::-1]:
                lane.put_back(batch)
        self._make_ready(lane)

    def refreshed(self, topic: str) -> None:
        """An attempt to refresh a topic's metadata has ended, well or not."""
        self._refreshing.discard(topic)

    def remove_topic(self, lanes: Iterable[Lane], error: RayQueueError) -> list[Effect]:
        """The topic is gone: its batches fail."""
        effects: list[Effect] = []
        for lane in lanes:
            for batch in [*lane.in_flight, *lane.waiting]:
                effects.append(self._fail(batch, error))
            self._forget_ready(lane)
            self._without_id.pop(lane, None)
        return effects

    def replace_topic(self, lanes: Iterable[Lane], topic_id: bytes) -> None:
        """The topic was deleted, and a new one has its name and as many partitions: the batches go there
        (`set_leader`)."""
        for lane in lanes:
            self._forget_ready(lane)
            lane.begin_anew(topic_id)
            self._make_ready(lane)

    def end(self, error: RayQueueError) -> None:
        """Nothing is sent any more: at each `poll` all that is there fails."""
        self._ended = self._ended or error

    def abort(self, error: RayQueueError) -> list[Effect]:
        """Gives up everything that is outstanding."""
        return self.remove_topic({batch.lane: None for batch in self._by_age if batch.state != DONE}, error)

    def set_producer_id(self, producer_id: int, producer_epoch: int) -> None:
        """The producer id for lanes that have none."""
        self._producer_id_asked = False
        self._producer = (producer_id, producer_epoch)
        lanes, self._without_id = self._without_id, {}
        for lane in lanes:
            lane.sequences.adopt(producer_id, producer_epoch)
            self._make_ready(lane)

    def connected(self, node: Hashable, link: Any, window: int) -> None:
        """A link is open; the server takes `window` requests before it stops reading."""
        self._node(node).opened(link, max(1, min(self._settings.max_in_flight, window)))

    def disconnected(self, node: Hashable, link: Any, error: RayQueueError, now_ms: float) -> list[Effect]:
        """A link broke, or (link None) could not be opened: what is unanswered goes back to its place, in order."""
        state = self._node(node)
        if state.link is not link or (link is None and not state.connecting):
            return []  # an old link; its requests have been taken back already
        effects: list[Effect] = []
        topics = {lane.topic: None for lane in state.ready}
        wait_ms = self._backoff_ms(state.failures) if link is None else 0.0
        for batch, sent in reversed(state.lost(error, now_ms + wait_ms)):
            if batch.state == IN_FLIGHT and batch.sent == sent:
                topics[batch.lane.topic] = None
                effects += self._come_back(batch, error, now_ms)
        return effects + [e for topic in topics for e in self._refresh(topic)]

    def answered(
        self, node: Hashable, link: Any, results: list[tuple[int, int, RayQueueError | None]], now_ms: float
    ) -> list[Effect]:
        """The answer to the oldest request of a link: (base offset, append time or -1, error) a batch."""
        state = self._node(node)
        if state.link is not link or not state.requests:
            return []
        request = state.requests.popleft()
        effects: list[Effect] = []
        for (batch, sent), (offset, timestamp, error) in zip(request.batches, results, strict=True):
            if batch.state != IN_FLIGHT or batch.sent != sent:
                continue  # given up meanwhile, or sent to another leader
            if error is None:
                batch.lane.acked(batch)
                effects.append(Delivered(batch, offset, timestamp))
                self._make_ready(batch.lane)
            else:
                effects += self._refused(batch, error, now_ms)
        return effects

    # --- what to do now --------------------------------------------------------------------------------------------

    def poll(self, now_ms: float) -> list[Effect]:
        """Everything that is due: what is out of time, silent nodes, and all that may be sent."""
        effects = self._expire(now_ms)
        if self._ended is not None:
            return effects + self.abort(self._ended)
        while self._wake and self._wake[0][0] <= now_ms:
            self._make_ready(heapq.heappop(self._wake)[2])
        self._orphans = {lane: None for lane in self._orphans if lane.waiting}
        for lane in self._orphans:
            effects += self._refresh(lane.topic)
        for key, node in list(self._nodes.items()):
            if node.requests:
                effects += self._silent(key, node, now_ms)
            if node.ready:
                effects += self._send_to(key, node, now_ms)
        if self._without_id and not self._producer_id_asked:
            self._producer_id_asked = True
            effects.append(NeedProducerId())
        return effects

    def next_deadline_ms(self) -> float | None:
        """When `poll` will have something to do without any other event."""
        while self._by_age and self._by_age[0].state == DONE:
            self._by_age.popleft()
        times = [self._by_age[0].deadline_ms] if self._by_age else []
        times += [self._wake[0][0]] if self._wake else []
        for node in self._nodes.values():
            due_ms = node.next_deadline_ms(self._settings)
            if due_ms is not None:
                times.append(due_ms)
        return min(times) if times else None

    def link(self, lane: Lane) -> Any:
        """The link that the lane's batches would take now, or None."""
        node = self._nodes.get(lane.node)
        return None if node is None else node.link

    @property
    def needs_producer_id(self) -> bool:
        """Whether nothing can be stamped before `set_producer_id`."""
        return self._settings.idempotent and self._settings.identity is None and self._producer[0] < 0

    @property
    def owing(self) -> int:
        """How many nodes have requests that they have not answered, without those found `_silent` since."""
        owing = 0
        for node in self._nodes.values():  # asked for each lone record: a generator costs more than the work
            if node.requests and node.asked_ms <= node.requests[0].sent_ms:
                owing += 1
        return owing

    @property
    def has_work(self) -> bool:
        """Whether `poll` might find something to send, or to ask for, without any other event."""
        if self._orphans or self._without_id or self._ended is not None:
            return True
        for node in self._nodes.values():  # noqa: SIM110 - as above
            if node.ready:
                return True
        return False

    def has_room(self, lanes: Iterable[Lane]) -> bool:
        """Whether a batch for one of these lanes could be sent at once; if not, it is better to let batches grow. Also
        True when the producer has ended: its batches only fail, and need not wait for that."""
        if self._ended is not None:
            return True
        for lane in lanes:
            node = self._nodes.get(lane.node)
            if not lane.waiting and (node is None or node.link is None or len(node.requests) < node.window):
                return True
        return False

    # --- inside ----------------------------------------------------------------------------------------------------

    def _node(self, key: Hashable) -> Node:
        if key not in self._nodes:
            self._nodes[key] = Node(self._settings.max_in_flight)
        return self._nodes[key]

    def _make_ready(self, lane: Lane) -> None:
        if self._ended is None and lane.drained() and not lane.restart():
            self._without_id[lane] = None
        if not lane.waiting:
            return
        if lane.node is None:
            self._orphans[lane] = None
        elif lane.idempotent and lane.sequences.producer_id < 0:
            self._without_id[lane] = None
        else:
            self._node(lane.node).ready[lane] = None

    def _forget_ready(self, lane: Lane) -> None:
        self._orphans.pop(lane, None)
        node = self._nodes.get(lane.node)
        if node is not None:
            node.ready.pop(lane, None)
            if node.unused:
                del self._nodes[lane.node]

    def _send_to(self, key: Hashable, node: Node, now_ms: float) -> list[Effect]:
        if node.connecting or node.blocked_until_ms > now_ms:
            return []
        if node.link is None:
            node.connecting = True
            return [Connect(key)]
        effects: list[Effect] = []
        limit = self._settings.max_request_size
        while len(node.requests) < node.window and (batches := node.next_batches(now_ms, limit)):
            timeout_ms = int(min(self._settings.request_timeout_ms, 2**31 - 1))
            request = ProduceRequest(self._settings.acks, timeout_ms, [batch.header() for batch in batches])
            effects.append(Send(key, node.link, request, [batch.message for batch in batches]))
            if self._settings.acks == 0:
                for batch in batches:
                    batch.lane.acked(batch)
                    effects.append(Delivered(batch, -1, -1))
            else:
                node.requests.append(Request(now_ms, [(b, b.sent) for b in batches]))
        return effects

    def _refused(self, batch: Batch, error: RayQueueError, now_ms: float) -> list[Effect]:
        lane = batch.lane
        if isinstance(error, OutOfOrderSequence) and batch.stamped:
            if not lane.is_first_unresolved(batch):
                lane.put_back(batch)  # a batch before it has to go first
            elif self._settings.identity is not None:
                return [self._fail(batch, error)]
            else:
                batch.last_error = error
                lane.unstamp(batch)
            self._make_ready(lane)
            return []
        if error.retriable or isinstance(error, _STALE):
            stale = self._refresh(lane.topic) if isinstance(error, _STALE) else []
            return self._come_back(batch, error, now_ms) + stale
        if isinstance(error, ProducerFenced):
            lane.sequences.producer_epoch = EPOCH_MAX  # so the drain ends with a new producer id
        return [self._fail(batch, error)]

    def _come_back(self, batch: Batch, error: RayQueueError, now_ms: float) -> list[Effect]:
        """Puts a batch that may be sent again back in its place; fails it if its retries are used up."""
        lane = batch.lane
        batch.last_error = error
        if batch.attempts >= self._settings.retries:
            return [self._fail(batch, error)]
        lane.put_back(batch)
        lane.blocked_until_ms = max(lane.blocked_until_ms, now_ms + self._backoff_ms(batch.attempts))
        batch.attempts += 1
        heapq.heappush(self._wake, (lane.blocked_until_ms, next(self._numbers), lane))
        return []

    def _fail(self, batch: Batch, error: RayQueueError) -> Failed:
        if self._settings.identity is not None:
            self._ended = self._ended or error
        batch.lane.drop(batch)
        self._make_ready(batch.lane)
        return Failed(batch, error)

    def _expire(self, now_ms: float) -> list[Effect]:
        effects: list[Effect] = []
        while self._by_age and (self._by_age[0].state == DONE or self._by_age[0].deadline_ms <= now_ms):
            batch = self._by_age.popleft()
            if batch.state != DONE:
                effects.append(self._fail(batch, self._timeout(batch)))
        return effects

    def _timeout(self, batch: Batch) -> DeliveryTimeout:
        known = "They may or may not have been written" if batch.sent else "They were never sent"
        return DeliveryTimeout(
            f"{batch.record_count} records for {batch.lane.topic}-{batch.lane.partition} were not acknowledged within "
            f"delivery.timeout.ms={self._settings.delivery_timeout_ms:g}. {known}{self.trouble(batch.lane, batch)}"
        )

    def trouble(self, lane: Lane, batch: Batch | None = None) -> str:
        """What keeps a lane (or this batch of it) from its acks, as the end of a message; empty if nothing is known."""
        node = self._nodes.get(lane.node)
        error = (node.last_error if node is not None else None) or (batch.last_error if batch else lane.last_error)
        if error is not None:
            return f". The last error was {type(error).__name__}: {error}"
        return ". The partition has no leader. Run `rayqueue status` for details." if lane.node is None else ""

    def _silent(self, key: Hashable, node: Node, now_ms: float) -> list[Effect]:
        """Looks after a node that does not answer: it may hang or be lost though its link stands. First refreshes the
        metadata, as another node may lead by now; after `request.timeout.ms` closes the link."""
        sent_ms = node.requests[0].sent_ms
        if now_ms - sent_ms < self._settings.request_timeout_ms:
            if now_ms - max(sent_ms, node.asked_ms) < self._settings.silence_ms:
                return []
            node.asked_ms = now_ms
            topics = {batch.lane.topic: None for request in node.requests for batch, _ in request.batches}
            return [effect for topic in topics for effect in self._refresh(topic)]
        error = RequestTimeout(f"no answer within request.timeout.ms={self._settings.request_timeout_ms:g}")
        return [Disconnect(node.link), *self.disconnected(key, node.link, error, now_ms)]

    def _refresh(self, topic: str) -> list[Effect]:
        if topic in self._refreshing:
            return []
        self._refreshing.add(topic)
        return [RefreshMetadata(topic)]

    def validate(self) -> None:
        """The invariants."""
        for node in self._nodes.values():
            node.validate()
        for lane in {batch.lane for batch in self._by_age}:
            lane.validate()
