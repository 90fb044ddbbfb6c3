"""What the delivery machine says is done here: links are opened and sent on, and records get their outcome.

Events come on the links' own threads, so that an ack reaches its future without another hop; all of them step the
machine under one lock.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.producer.buffer import Buffer
from rayqueue.client.producer.core.delivery import Delivery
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
from rayqueue.client.producer.core.lanes import Batch, Lane
from rayqueue.client.producer.core.sequences import Identity
from rayqueue.client.producer.future import Part, Receipt
from rayqueue.client.producer.link import ProduceLink, Results
from rayqueue.client.producer.metadata import Metadata
from rayqueue.client.producer.send_guard import SendGuard
from rayqueue.client.producer.topics import ProducerTopic
from rayqueue.config.clients import ProducerConfig
from rayqueue.errors import BrokerNotAvailable, RayQueueError, UnknownTopicOrPartition
from rayqueue.net.shared_memory import ClientMemory
from rayqueue.protocol.controller import InitProducerIdResponse, MetadataResponse, TopicInfo
from rayqueue.validation import validate

log = logging.getLogger("rayqueue.producer")

# Called when an answer has come, before its records get their outcome, with: how many servers still owe an answer,
# whether there is more to send, and the machine's next deadline. Returns whether to wake the sender thread once the
# records have their outcome.
OnAnswer = Callable[[int, bool, "float | None"], bool]


def now_ms() -> float:
    """The clock of linger, backoff and deadlines."""
    return time.monotonic() * 1000


class Transport:
    """See the module.

    Args:
        config: the producer's settings.
        cluster: whose connections to use.
        buffer: gets the memory of delivered records back; its bell is rung when there may be more to send.
        identity: of a producer that is not new (see `sequences.Identity`); None: a new producer.

    Attributes:
        topics: those produced to, by name. Changed under the machine's lock.
        metadata: asks the brokers.
        on_answer: see `OnAnswer`.
    """

    def __init__(
        self, config: ProducerConfig, cluster: ClusterClient, buffer: Buffer, identity: Identity | None
    ) -> None:
        self._config = config
        self._cluster = cluster
        self._buffer = buffer
        settings = DeliverySettings(
            acks=config.acks,
            idempotent=config.enable_idempotence,
            retries=config.retries,
            max_in_flight=config.max_in_flight,
            max_request_size=config.max_request_size,
            request_timeout_ms=config.request_timeout_ms,
            delivery_timeout_ms=config.delivery_timeout_ms,
            identity=identity,
        )
        self._machine = Delivery(settings, lambda attempt: cluster.backoff(attempt) * 1000)
        self._has_identity = identity is not None
        self._lock = threading.Lock()  # the machine's
        self._links: set[ProduceLink] = set()
        self._guard = SendGuard(config.request_timeout_ms / 1000, self._hanging)
        self._stopping = False
        self.topics: dict[str, ProducerTopic] = {}
        self.metadata = Metadata(config, cluster, self._take_metadata, self._take_producer_id)
        self.on_answer: OnAnswer = lambda owing, more, deadline: True

    # --- topics ----------------------------------------------------------------------------------------------------

    def open_topic(self, topic: ProducerTopic, deadline: float) -> None:
        """A topic that is produced to from now on. deadline: of `time.monotonic`, for what has to be asked first.

        Raises: as `Metadata.topic`.
        """
        if self._machine.needs_producer_id:
            self.metadata.ask_producer_id(deadline)
        self._guard.start()
        with self._lock:
            self._lead(topic, topic.info)
            self.topics[topic.name] = topic

    def ask_ahead(self, name: str) -> None:
        """Has asked in the background what `open_topic` will need."""
        self.metadata.refresh(name)
        if self._machine.needs_producer_id:
            self.metadata.renew_producer_id()

    def _lead(self, topic: ProducerTopic, info: TopicInfo) -> None:
        for number in range(len(topic.lanes), len(info.partitions)):
            topic.lanes.append(self._machine.make_lane(info.name, info.topic_id, number))
        topic.update(info, self._config)
        topic.refreshed_ms = now_ms()
        for partition in info.partitions:
            self._machine.set_leader(
                topic.lanes[partition.partition], partition.leader_endpoint, partition.leader_epoch
            )

    def _take_metadata(self, names: list[str], answer: MetadataResponse | None) -> None:
        """News of some topics; None: nobody answered."""
        effects: list[Effect] = []
        gone = []
        found = {info.name: info for info in answer.topics} if answer is not None else {}
        with self._lock:
            # Checked under the lock: else a topic that was opened or created again since would count as deleted.
            is_outdated = answer is not None and self._cluster.is_outdated(answer)
            for name in names:
                topic, info = self.topics.get(name), found.get(name)
                self._machine.refreshed(name)
                if topic is None or answer is None or is_outdated:
                    continue
                if info is not None and self._goes_on(topic, info):
                    self._lead(topic, info)
                    continue
                del self.topics[name]  # deleted, or replaced by one that is different
                gone.append(topic)
                error = UnknownTopicOrPartition(f"Topic {name!r} was deleted while records for it were in flight.")
                effects += self._machine.remove_topic(topic.lanes, error)
            busy = self._guard.sending_on
            lanes = [lane for topic in self.topics.values() for lane in topic.lanes] if busy else []
        for topic in gone:
            self._buffer.drop(topic)
        if busy is not None and not any(lane.node == busy.node for lane in lanes):
            self._guard.release(busy)
        if is_outdated:
            for name in names:
                self.metadata.refresh(name)
        self._perform(effects)
        self._buffer.bell.ring()

    def _goes_on(self, topic: ProducerTopic, info: TopicInfo) -> bool:
        """Whether the topic that has this name now takes the records produced so far. It does if it is the same topic,
        or if it was deleted and created again with the same schema, key column and number of partitions (as in Kafka,
        where the name counts). A producer with a given identity takes only the same topic."""
        old = topic.info
        if info.topic_id == old.topic_id:
            return True
        kept = (old.schema, old.key_column, old.typed, len(old.partitions))
        if self._has_identity or kept != (info.schema, info.key_column, info.typed, len(info.partitions)):
            return False
        self._machine.replace_topic(topic.lanes, info.topic_id)
        return True

    def _take_producer_id(self, answer: InitProducerIdResponse) -> None:
        """The id under which batches are numbered."""
        with self._lock:
            self._machine.set_producer_id(answer.producer_id, answer.producer_epoch)
        self._buffer.bell.ring()

    def trouble(self, topic: str, partition: int) -> str:
        """What keeps a partition (-1: any) from its acks, as the end of a message; empty if nothing is known."""
        with self._lock:
            state = self.topics.get(topic)
            lanes = [] if state is None else state.lanes if partition < 0 else [state.lanes[partition]]
            return next(filter(None, map(self._machine.trouble, lanes)), "")

    # --- links, on their own threads -------------------------------------------------------------------------------

    def link_opened(self, link: ProduceLink, window: int) -> None:
        """The link can be sent on."""
        with self._lock:
            self._machine.connected(link.node, link, window)
        self._buffer.bell.ring()

    def link_answered(self, link: ProduceLink, results: Results) -> None:
        """The oldest request of the link is answered."""
        machine = self._machine
        with self._lock:
            effects = machine.answered(link.node, link, results, now_ms())
            validate(machine)
            owing, more, deadline = machine.owing, machine.has_work, machine.next_deadline_ms()
        wake = self.on_answer(owing, more, deadline)
        self._perform(effects)
        # Waking the sender for nothing would hold up the caller who waits for this very ack.
        if wake:
            self._buffer.bell.ring()

    def link_ended(self, link: ProduceLink, opened: bool, error: RayQueueError) -> None:
        """The link broke, was closed, or could not be opened."""
        with self._lock:
            self._links.discard(link)
            effects = self._machine.disconnected(link.node, link if opened else None, error, now_ms())
            validate(self._machine)
        if effects and not self._stopping:
            log.info("link to %s:%s ended: %s", link.node.host, link.node.port, error)
        self._perform(effects)
        self._buffer.bell.ring()

    # --- what the sender asks --------------------------------------------------------------------------------------

    def has_room(self, topic: ProducerTopic) -> bool:
        """Whether a batch of this topic could be sent at once."""
        with self._lock:
            return self._machine.has_room(topic.lanes)

    def roomy(self, topics: Iterable[ProducerTopic]) -> set[ProducerTopic]:
        """Those of which a batch could be sent at once."""
        with self._lock:
            return {topic for topic in topics if self._machine.has_room(topic.lanes)}

    def owing(self) -> tuple[int, bool]:
        """How many servers owe an answer; and whether the machine is idle: no answer is owed, and no deadline is
        set."""
        with self._lock:
            owing = self._machine.owing
            return owing, not owing and self._machine.next_deadline_ms() is None

    def is_direct(self) -> bool:
        """Whether there is only one link, and it shares memory: a send is then a short notice, and delays no other
        server."""
        with self._lock:
            return len(self._links) == 1 and all(link.memory is not None for link in self._links)

    def memory_of(self, lane: Lane) -> ClientMemory | None:
        """The memory shared with the lane's leader, or None. Not used with acks=0: no answer would say that it has been
        read."""
        link = self._machine.link(lane)
        return None if link is None or self._config.acks == 0 else link.memory

    def offer(self, batches: list[Batch], now: float) -> float | None:
        """Takes batches and sends what may be sent. Returns when (ms) to call it again without new batches, or None."""
        with self._lock:
            self._machine.add(batches)
            effects = self._machine.poll(now)
            validate(self._machine)
            deadline = self._machine.next_deadline_ms()
        self._perform(effects)
        return deadline

    # --- doing it --------------------------------------------------------------------------------------------------

    def _perform(self, effects: list[Effect]) -> None:
        freed = 0
        complete: list[Receipt] = []
        for effect in effects:
            match effect:
                case Delivered(batch, offset, timestamp):
                    freed += _settle(batch, offset, timestamp, None, complete)
                case Failed(batch, error):
                    freed += _settle(batch, -1, -1, error, complete)
                case Send(node, link, request, rows):
                    self._send(node, link, request, rows)
                case Connect(node):
                    self._connect(node)
                case Disconnect(link):
                    link.close()
                case RefreshMetadata(topic):
                    self.metadata.refresh(topic)
                case NeedProducerId():
                    self.metadata.renew_producer_id()
        if freed or complete:
            self._buffer.freed(freed, complete)

    def _send(self, node: Any, link: ProduceLink, request: Any, rows: list[Any]) -> None:
        self._guard.begin(link)
        try:
            link.send(request, rows)
        except RayQueueError as error:
            self._guard.end()
            with self._lock:
                effects = self._machine.disconnected(node, link, error, now_ms())
            link.close()
            self._perform(effects)
            self._buffer.bell.ring()  # the batches that came back are due at another time
        else:
            self._guard.end()

    def _hanging(self, link: ProduceLink) -> None:
        """A send hangs: asks for metadata, as another server may lead the partitions by now (see `_take_metadata`)."""
        with self._lock:
            names = [topic.name for topic in self.topics.values() if any(x.node == link.node for x in topic.lanes)]
        for name in names:
            self.metadata.refresh(name)

    def _connect(self, node: Any) -> None:
        timeout_s = self._config.socket_connection_setup_timeout_ms / 1000
        link = ProduceLink(node, self._cluster, self, self._config.client_id, timeout_s)
        with self._lock:
            if self._stopping:
                return
            self._links.add(link)
        try:
            link.start()
        except RuntimeError as error:  # the interpreter is ending: no thread can start
            self.link_ended(link, False, BrokerNotAvailable(f"no new connection can be made: {error}"))

    # --- the end ---------------------------------------------------------------------------------------------------

    def give_up(self, error: RayQueueError) -> None:
        """Everything that is outstanding, and everything that comes, fails at the sender's next look."""
        with self._lock:
            self._machine.end(error)
        self._buffer.bell.ring()

    def abort(self, error: RayQueueError) -> None:
        """Fails everything that is outstanding."""
        with self._lock:
            effects = self._machine.abort(error)
        self._perform(effects)

    def close(self, timeout_s: float) -> None:
        """Ends the links, and whatever hangs in them; each thread is waited for so long."""
        with self._lock:
            self._stopping = True
            links = list(self._links)
        self.metadata.stop()
        self._guard.stop()
        for link in links:
            link.close()
        for link in links:
            link.join(timeout_s)
        self.metadata.join(timeout_s)


def _settle(batch: Batch, offset: int, timestamp: int, error: RayQueueError | None, complete: list[Receipt]) -> int:
    """Gives a batch's records their outcome; the bytes that are free. `complete` gets receipts with nothing open."""
    parts: list[Part] = batch.part if isinstance(batch.part, list) else [batch.part]
    batch.message = None
    freed = 0
    for part in parts:
        receipt = part.receipt
        if receipt.settle(part, offset, timestamp, error):
            complete.append(receipt)
        freed += part.reserved
        if offset >= 0:
            offset += part.count
    return freed
