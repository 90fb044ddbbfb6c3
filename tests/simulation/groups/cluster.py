"""The simulated servers: one partition of the offsets topic, three group coordinators, and their connections."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from random import Random
from typing import Any, NamedTuple

from rayqueue.errors import GroupCoordinatorNotAvailable
from rayqueue.protocol.groups import GroupCoordinatorAddress
from rayqueue.server.groups import coordinator as groups
from rayqueue.server.groups.assignors import TopicMetadata
from rayqueue.server.groups.coordinator import GroupCoordinatorConfig, GroupCoordinatorShard
from rayqueue.server.runtime.records import EncodedRecord, ShardOwner, owner_record
from rayqueue.server.runtime.shard import (
    Append,
    Committed,
    Elected,
    Loaded,
    Replay,
    Request,
    Respond,
    Tick,
    Unload,
    Warn,
)
from tests.simulation.framework import Clock, Network, Process, Scheduler, Trace
from tests.simulation.groups.checker import Checker, generation_of

BROKER_IDS = (1, 2, 3)
APPEND_TIMEOUT_US = 1_000_000
CALL_TIMEOUT_US = 700_000
RELOAD_BACKOFF_US = 50_000
RETRANSMIT_US = 40_000

CONFIG = GroupCoordinatorConfig(
    heartbeat_interval_ms=400,
    disconnect_grace_ms=800,
    recovery_grace_ms=1_500,
    pause_threshold_ms=300,
    assignment_interval_ms=100,
    kafka_session_timeout_ms=3_000,
    revocation_warning_ms=5_000,
    retention_check_interval_ms=5_000,
    unknown_topic_grace_ms=4_000,
)


def first_call_only(callback: Callable[..., None]) -> Callable[..., None]:
    """Returns a function that ignores all calls after the first, for a response that races with its timeout."""
    pending = [callback]
    return lambda *args: pending.pop()(*args) if pending else None


class Batch(NamedTuple):
    """One append. The owner's generation stands for its producer id and epoch. Sequence 0 is the fence."""

    broker_id: int
    generation: int
    leader_epoch: int
    sequence: int
    records: list[EncodedRecord]


class OffsetsPartition:
    """The log of the shard. It accepts the batches of the latest owner, in order.

    Attributes:
        isolated: The brokers whose batches are delayed until they leave this set.
        reject_rate: The probability that an append fails.
        loss_rate: The probability that the response to an append is lost.
        delay_rate: The probability that an append arrives after its timeout.
        faulty_appends: The number of appends that one of these rates has affected.
    """

    def __init__(self, scheduler: Scheduler, random: Random, checker: Checker) -> None:
        self.leader, self.leader_epoch, self.end_offset = 1, 1, 0
        self.isolated: set[int] = set()
        self.reject_rate = self.loss_rate = self.delay_rate = 0.0
        self.faulty_appends = 0
        self._scheduler, self._random, self._checker = scheduler, random, checker
        self._records: list[tuple[int, EncodedRecord]] = []
        self._generation = 0
        self._next_sequence: dict[int, int] = {}  # By generation.
        self._last_arrival_us: dict[int, int] = {}  # By generation. A connection keeps the order of its batches.

    def read(self, start: int, end: int) -> list[EncodedRecord]:
        return [record for offset, record in self._records if start <= offset < end]

    def append(self, batch: Batch, on_result: Callable[[str, int], None]) -> None:
        """Sends a batch. `on_result` receives an error, or "" and the offset after the batch."""
        scheduler, respond = self._scheduler, first_call_only(on_result)

        def time_out() -> None:
            if batch.broker_id in self.isolated:
                scheduler.after(APPEND_TIMEOUT_US, time_out)
            else:
                respond("RequestTimeout", 0)

        def arrive() -> None:
            if batch.broker_id in self.isolated:
                retry_us = scheduler.now_us + RETRANSMIT_US
                self._last_arrival_us[batch.generation] = max(self._last_arrival_us[batch.generation], retry_us)
                scheduler.at(retry_us, arrive)
                return
            error = self._append(batch)
            if self._random.random() < self.loss_rate:
                self.faulty_appends += 1
            else:
                scheduler.after(self._latency_us(), partial(respond, error, self.end_offset))

        scheduler.after(APPEND_TIMEOUT_US, time_out)
        arrival_us = max(scheduler.now_us + self._latency_us(), self._last_arrival_us.get(batch.generation, 0) + 1)
        draw = self._random.random()
        if draw < self.reject_rate:
            self.faulty_appends += 1
            scheduler.at(arrival_us, partial(respond, "NotEnoughReplicas", 0))
            return
        if draw < self.reject_rate + self.delay_rate:
            self.faulty_appends += 1
            arrival_us += self._random.randrange(3 * APPEND_TIMEOUT_US)
        self._last_arrival_us[batch.generation] = arrival_us
        scheduler.at(arrival_us, arrive)

    def _append(self, batch: Batch) -> str:
        if batch.leader_epoch < self.leader_epoch:
            return "FencedLeaderEpoch"
        if batch.generation < self._generation:
            return "ProducerFenced"
        if batch.sequence != self._next_sequence.get(batch.generation, 0):
            return "OutOfOrderSequence"
        self._generation = batch.generation
        self._next_sequence[batch.generation] = batch.sequence + 1
        self._records += enumerate(batch.records, self.end_offset)
        self.end_offset += len(batch.records)
        self._checker.appended(batch.records)
        return ""

    def compact(self) -> int:
        """Compacts the log below a random offset, and returns the number of removed records."""
        limit = self._random.randrange(self.end_offset + 1)
        latest = {key: offset for offset, (key, _) in self._records if offset < limit}
        drop_tombstones = self._random.random() < 0.5
        size = len(self._records)
        self._records = [
            (offset, (key, value))
            for offset, (key, value) in self._records
            if offset >= limit or (latest[key] == offset and not (drop_tombstones and value is None))
        ]
        self._checker.compacted([record for _, record in self._records])
        return size - len(self._records)

    def _latency_us(self) -> int:
        return 100 + int(self._random.random() * 1_900)


class Coordinator:
    """The group coordinator of one broker. It drives the real state machine in the same way as the actor.

    Attributes:
        leader_epoch: The epoch in which its broker leads the partition according to its metadata, or -1.
        streams: The open connections of the current process, by number.
    """

    def __init__(self, broker_id: int, cluster: Cluster) -> None:
        random = self._random = cluster.random
        self.broker_id = broker_id
        self.clock = Clock(cluster.scheduler, random.uniform(0.98, 1.02), random.randrange(10_000), 1_700_000_000_000)
        self.leader_epoch = -1
        self._cluster = cluster
        self._topics: dict[str, TopicMetadata] = {}
        self._attempt = 0
        self.start()

    @property
    def is_running(self) -> bool:
        return self.process.alive and not self.process.paused

    def start(self) -> None:
        """Starts a new process."""
        self._trace("starts")
        self.shard = GroupCoordinatorShard(self.broker_id, CONFIG)
        self.process = Process(self._cluster.scheduler, self.clock, self.shard, self._step, Tick(), self._perform)
        self.streams: dict[int, Stream] = {}
        self.stream_numbers = count(1)
        self.process.post(groups.ConfigChanged(CONFIG))
        self.set_topics(self._topics)
        self.set_leader_epoch(self.leader_epoch)

    def kill(self) -> None:
        self._trace("is killed")
        self.process.end()
        for stream in list(self.streams.values()):
            stream.reset()

    def set_topics(self, topics: dict[str, TopicMetadata]) -> None:
        self._topics = topics
        self.process.post(groups.TopicsChanged(topics))

    def set_leader_epoch(self, leader_epoch: int) -> None:
        self.leader_epoch = leader_epoch
        self.process.post(partial(self._reload, leader_epoch, 20_000))

    def request(self, message: Any, stream: int, respond: Callable[[Any], None]) -> None:
        checker = self._cluster.checker
        generation_at_arrival = generation_of(checker.owner)

        def check_and_respond(response: Any) -> None:
            checker.responded(response, generation_of(self.shard.owner), generation_at_arrival)
            respond(response)

        self.process.post(Request(check_and_respond, message, stream))

    # The state machine

    def _step(self, event: Any, now_ms: int) -> Sequence[object]:
        if callable(event):
            event()
            return ()
        shard, checker = self.shard, self._cluster.checker
        checker.seen[type(event).__name__] += 1
        effects = shard.step(event, now_ms, self.clock.wall_ms())
        shard.validate()
        if isinstance(event, Committed) and not shard.has_uncommitted_appends and self._random.random() < 0.1:
            checker.check_idle_coordinator(shard)
        return effects

    def _handle(self, event: object) -> None:
        self._perform(self._step(event, self.clock.now_ms()))

    def _perform(self, effects: Sequence[object]) -> None:
        for effect in effects:
            self._cluster.checker.seen[type(effect).__name__] += 1
            match effect:
                case Append():
                    self._append(effect.records, lambda _, number=effect.number: self._handle(Committed(number)))
                case Respond():
                    effect.call(effect.response)
                case groups.Push() if effect.stream in self.streams:
                    self.streams[effect.stream].send_to_member(effect.response)
                case Warn():
                    self._trace(effect.message)

    # The log

    def _reload(self, leader_epoch: int, max_delay_us: int) -> None:
        self._attempt += 1
        self._handle(Unload())
        if leader_epoch >= 0:
            load = self._in_this_attempt(partial(self._load, leader_epoch))
            self._cluster.scheduler.after(self._random.randrange(max_delay_us), load)

    def _load(self, leader_epoch: int) -> None:
        partition = self._cluster.partition
        position = partition.end_offset
        self._handle(Elected(leader_epoch))
        self._handle(Replay(partition.read(0, position)))
        self._generation, self._sequence = generation_of(self.shard.owner) + 1, 0

        def fenced(end_offset: int) -> None:
            self._trace(f"serves generation {self._generation} in epoch {leader_epoch}")
            self._handle(Replay(partition.read(position, end_offset)))
            self._handle(Loaded())

        owner = ShardOwner(self._generation, self.broker_id, "", leader_epoch)
        self._append([owner_record(owner)], fenced)

    def _append(self, records: list[EncodedRecord], on_commit: Callable[[int], None]) -> None:
        leader_epoch = self.shard.epoch

        def on_result(error: str, end_offset: int) -> None:
            if error:
                self._trace(f"failed to append: {error}")
                self._cluster.checker.seen["failed append"] += 1
                self._reload(leader_epoch, RELOAD_BACKOFF_US)
            else:
                on_commit(end_offset)

        batch = Batch(self.broker_id, self._generation, leader_epoch, self._sequence, records)
        self._sequence += 1
        self._cluster.partition.append(batch, self._in_this_attempt(on_result))

    def _in_this_attempt(self, action: Callable[..., None]) -> Callable[..., None]:
        """Returns a callback that runs in the current process, unless the shard has been unloaded by then."""
        process, attempt = self.process, self._attempt
        return lambda *args: process.post(lambda: action(*args) if attempt == self._attempt else None)

    def _trace(self, text: str) -> None:
        self._cluster.trace.add(f"coordinator {self.broker_id}", text)


class Stream:
    """A member's connection to a coordinator. It is ordered in both directions, and its ends close independently.

    A heartbeat that was sent before the member's end closed can arrive after the heartbeats of a newer stream.

    Args:
        cluster: The cluster.
        coordinator: The coordinator that accepts the connection.
        host: The name of the consumer, for `Cluster.black_holes`.
        member: The group id and the member id.
        on_response: Receives this stream and a response.
        on_close: Receives this stream when the member notices that it is broken.
    """

    def __init__(
        self,
        cluster: Cluster,
        coordinator: Coordinator,
        host: str,
        member: tuple[str, str],
        on_response: Callable[[Stream, Any], None],
        on_close: Callable[[Stream], None],
    ) -> None:
        self._cluster, self._scheduler, self._random = cluster, cluster.scheduler, cluster.random
        self._coordinator, self._process, self._streams = coordinator, coordinator.process, coordinator.streams
        self._link, self._member = (host, coordinator.broker_id), member
        self._on_response, self._on_close = on_response, on_close
        self._to_coordinator: deque[Callable[[], None]] = deque()
        self._to_member: deque[Callable[[], None]] = deque()
        self._stalled_until_us = 0
        self._open_at_member = self._open_at_coordinator = True
        self._number = next(coordinator.stream_numbers)
        self._streams[self._number] = self
        self._process.post(groups.StreamOpened(*member, self._number))

    def send_to_coordinator(self, message: Any) -> None:
        def deliver() -> None:
            if self._open_at_coordinator and self._process.alive:
                self._coordinator.request(message, self._number, self.send_to_member)

        self._send(self._to_coordinator, deliver)

    def send_to_member(self, message: Any) -> None:
        self._send(self._to_member, lambda: self._on_response(self, message) if self._open_at_member else None)

    def close(self) -> None:
        """Closes the member's end."""
        if self._open_at_member:
            self._open_at_member = False
            self._close_coordinator_end_later()

    def reset(self) -> None:
        """Breaks the connection. Each end notices it after its own delay."""
        self._close_coordinator_end_later()
        self._scheduler.after(int(self._random.random() ** 3 * 3_000_000), self._close_member_end)

    def stall(self, duration_us: int) -> None:
        """Delays everything that the member sends."""
        self._stalled_until_us = max(self._stalled_until_us, self._scheduler.now_us + duration_us)

    def _send(self, queue: deque[Callable[[], None]], deliver: Callable[[], None]) -> None:
        queue.append(deliver)
        self._scheduler.after(100 + int(self._random.random() ** 2 * 4_000), partial(self._deliver_next, queue))

    def _deliver_next(self, queue: deque[Callable[[], None]]) -> None:
        stalled_us = self._stalled_until_us - self._scheduler.now_us if queue is self._to_coordinator else 0
        if self._link not in self._cluster.black_holes and stalled_us <= 0:
            queue.popleft()()
        elif self._open_at_member or self._open_at_coordinator:
            self._scheduler.after(max(RETRANSMIT_US, stalled_us), partial(self._deliver_next, queue))

    def _close_coordinator_end_later(self) -> None:
        self.stall(int(self._random.random() ** 4 * 5_000_000))
        self._send(self._to_coordinator, self._close_coordinator_end)

    def _close_coordinator_end(self) -> None:
        if self._open_at_coordinator:
            self._open_at_coordinator = False
            del self._streams[self._number]
            self._process.post(groups.StreamClosed(*self._member, self._number))

    def _close_member_end(self) -> None:
        if self._open_at_member:
            self._open_at_member = False
            self._on_close(self)


class Cluster:
    """The servers and the metadata of one simulation.

    Attributes:
        metadata_delay_us: The maximum time until a broker learns that it no longer leads the partition.
        black_holes: The pairs of a consumer name and a broker id between which streams deliver nothing.
    """

    def __init__(self, seed: int, trace: bool) -> None:
        self.random = Random(seed)
        self.scheduler = Scheduler(self.random)
        self.trace = Trace(self.scheduler, trace)
        self.network = Network(self.scheduler, self.random)
        self.checker = Checker(self.scheduler)
        self.partition = OffsetsPartition(self.scheduler, self.random, self.checker)
        self.black_holes: set[tuple[str, int]] = set()
        self.metadata_delay_us = 20_000
        self.topics: dict[str, TopicMetadata] = {}
        self.coordinators = {broker_id: Coordinator(broker_id, self) for broker_id in BROKER_IDS}
        self._topic_numbers = count(1)
        self._known_leaders = dict.fromkeys(BROKER_IDS, (1, 1))  # The leader and its epoch in each broker's metadata.
        for broker_id, coordinator in self.coordinators.items():
            self.network.attach(broker_id, partial(self._receive_call, coordinator))
        self.coordinators[1].set_leader_epoch(1)

    # Metadata

    def elect(self, leader: int) -> None:
        """Starts a new leader epoch. Each broker learns of it after its own delay."""
        self.partition.leader = leader
        self.partition.leader_epoch += 1
        self.trace.add("metadata", f"broker {leader} leads in epoch {self.partition.leader_epoch}")
        for broker_id in BROKER_IDS:
            delay_us = self.random.randrange(20_000 if broker_id == leader else self.metadata_delay_us)
            self.scheduler.after(delay_us, partial(self._learn_leader, broker_id, leader, self.partition.leader_epoch))

    def _learn_leader(self, broker_id: int, leader: int, epoch: int) -> None:
        if epoch > self._known_leaders[broker_id][1]:
            self._known_leaders[broker_id] = leader, epoch
            self.coordinators[broker_id].set_leader_epoch(epoch if leader == broker_id else -1)

    def add_partitions(self, name: str, partitions: int) -> None:
        """Adds partitions to a topic, which is created if necessary."""
        topic = self.topics.get(name) or TopicMetadata(b"%016d" % next(self._topic_numbers), ())
        added = tuple(tuple(self.random.sample(BROKER_IDS, 2)) for _ in range(partitions))
        self._publish_topics({**self.topics, name: topic._replace(replicas=topic.replicas + added)})

    def delete_topic(self, name: str) -> None:
        self.checker.deleted_topics.add(self.topics[name].topic_id)
        self._publish_topics({other: topic for other, topic in self.topics.items() if other != name})

    def _publish_topics(self, topics: dict[str, TopicMetadata]) -> None:
        self.topics = topics
        for coordinator in self.coordinators.values():
            self.scheduler.after(self.random.randrange(200_000), partial(self._learn_topics, coordinator))

    def _learn_topics(self, coordinator: Coordinator) -> None:
        coordinator.set_topics(self.topics)

    # Requests of consumers

    def known_leader(self) -> int:
        """Returns the leader of the partition according to a random broker."""
        return self._known_leaders[self.random.choice(BROKER_IDS)][0]

    def find_coordinator(self, failed_epoch: int, on_response: Callable[[Any], None]) -> None:
        leader, epoch = self._known_leaders[self.random.choice(BROKER_IDS)]
        response: Any = GroupCoordinatorAddress(0, leader, "", 0, "", epoch)
        if epoch <= failed_epoch and self.random.random() < 0.5:
            response = GroupCoordinatorNotAvailable("There is no newer coordinator.")
        self.scheduler.after(self.random.randrange(200, 5_000), partial(on_response, response))

    def call(self, broker_id: int, message: Any, on_response: Callable[[Any], None]) -> None:
        """Sends a request to a coordinator. The response is None after a timeout."""
        client, respond = object(), first_call_only(on_response)
        self.network.attach(client, respond)
        self.network.send(client, broker_id, (client, message))
        self.scheduler.after(CALL_TIMEOUT_US, partial(respond, None))

    def _receive_call(self, coordinator: Coordinator, packet: Any) -> None:
        client, message = packet
        coordinator.request(message, 0, partial(self.network.send, coordinator.broker_id, client))
