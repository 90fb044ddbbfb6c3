"""The simulated servers: one partition of the offsets topic, three group coordinators, and their connections."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from random import Random
from typing import Any

from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.common.metadata.records import PartitionRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.groups import GroupCoordinatorAddress
from rayqueue.errors import GroupCoordinatorNotAvailable
from rayqueue.server.coordinator_runtime.log import GENERATIONS_PER_PRODUCER_ID
from rayqueue.server.coordinator_runtime.records import ShardOwner, owner_record
from rayqueue.server.coordinator_runtime.shard import (
    Committed,
    Loaded,
    Request,
    Unload,
)
from rayqueue.server.groups import coordinator as groups
from rayqueue.server.groups.assignors import SubscribedTopic
from rayqueue.server.groups.coordinator import GroupCoordinatorConfig, GroupCoordinatorShard
from tests.server.groups.simulation.checker import Checker, generation_of
from tests.simulation.framework import Clock, Network, Scheduler, Trace
from tests.simulation.runtime.leaders import InternalPartition, Leaders
from tests.simulation.runtime.process import CoordinatorProcess

BROKER_IDS = (1, 2, 3)
CALL_TIMEOUT_US = 700_000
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


class ObservedShard(GroupCoordinatorShard):
    """The real state machine, which reports each of its steps to the checker and the trace."""

    def __init__(self, broker_id: int, cluster: Cluster) -> None:
        super().__init__(broker_id, CONFIG)
        self._name, self._cluster = f"coordinator {broker_id}", cluster

    def step(self, event: object, now_ms: int, wall_ms: int) -> list[object]:
        cluster, checker, was_loaded = self._cluster, self._cluster.checker, self.is_loaded
        effects = super().step(event, now_ms, wall_ms)
        super().validate()
        for item in (event, *effects):
            checker.seen[type(item).__name__] += 1
        match event:
            case Committed() if self._deferred.issued <= self._deferred.committed and cluster.random.random() < 0.1:
                checker.check_idle_coordinator(self)
            case Loaded():
                cluster.trace.add(self._name, f"serves generation {generation_of(self.owner)} in epoch {self.epoch}")
            case Unload() if event.error is not None:
                checker.seen["failed append" if was_loaded else "failed load"] += 1
                cluster.trace.add(self._name, str(event.error))
        return effects

    def validate(self) -> None:
        """Does nothing, because `step` checks the invariants even without `RAYQUEUE_VALIDATE`."""


class Coordinator:
    """The group coordinator of one broker. It connects the real runtime to its clients, as the actor does.

    Attributes:
        shard: The only shard of the offsets topic in the current process.
        streams: The open connections of the current process, by number.
    """

    def __init__(self, broker_id: int, cluster: Cluster) -> None:
        random = cluster.random
        self.broker_id = broker_id
        self.clock = Clock(cluster.scheduler, random.uniform(0.98, 1.02), random.randrange(10_000), 1_700_000_000_000)
        self._cluster = cluster
        self._metadata = cluster.leaders.metadata()
        self._topics: dict[str, SubscribedTopic] = {}
        self.start()

    @property
    def is_running(self) -> bool:
        return self.process.alive and not self.process.paused

    @property
    def known_partition(self) -> PartitionRecord:
        """The partition of the offsets topic according to this broker's metadata."""
        return self._metadata.topics[GROUPS_TOPIC].partitions[0]

    def start(self) -> None:
        """Starts a new process."""
        self._trace("starts")
        self.process = CoordinatorProcess(self.broker_id, self.clock, self._cluster.leaders)
        new_machine = partial(ObservedShard, self.broker_id, self._cluster)
        runtime = self.process.add_runtime(GROUPS_TOPIC, new_machine, self._push)
        self.process.on_metadata(self._metadata)
        (self.shard,) = runtime.shards
        self.streams: dict[int, Stream] = {}
        self.stream_numbers = count(1)
        self.post(groups.ConfigChanged(CONFIG))
        self.set_topics(self._topics)

    def kill(self) -> None:
        self._trace("is killed")
        self.process.end()
        for stream in list(self.streams.values()):
            stream.reset()

    def post(self, event: groups.GroupEvent) -> None:
        self.process.post(self.shard.step, event)

    def set_topics(self, topics: dict[str, SubscribedTopic]) -> None:
        self._topics = topics
        self.post(groups.TopicsChanged(topics))

    def set_metadata(self, metadata: ClusterState) -> None:
        self._metadata = metadata
        self.process.post(self.process.on_metadata, metadata)

    def request(self, message: Any, stream: int, respond: Callable[[Any], None]) -> None:
        checker, machine = self._cluster.checker, self.shard.machine
        generation_at_arrival = generation_of(checker.owner)

        def check_and_respond(response: Any) -> None:
            checker.responded(response, generation_of(machine.owner), generation_at_arrival)
            respond(response)

        self.process.post(self.shard.submit, Request(check_and_respond, message, stream))

    def _push(self, push: groups.Push) -> None:
        if push.stream in self.streams:
            self.streams[push.stream].send_to_member(push.response)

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
        self._shard = coordinator.shard
        self._link, self._member = (host, coordinator.broker_id), member
        self._on_response, self._on_close = on_response, on_close
        self._to_coordinator: deque[Callable[[], None]] = deque()
        self._to_member: deque[Callable[[], None]] = deque()
        self._stalled_until_us = 0
        self._open_at_member = self._open_at_coordinator = True
        self._number = next(coordinator.stream_numbers)
        self._streams[self._number] = self
        self._process.post(self._shard.step, groups.StreamOpened(*member, self._number))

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
            self._process.post(self._shard.step, groups.StreamClosed(*self._member, self._number))

    def _close_member_end(self) -> None:
        if self._open_at_member:
            self._open_at_member = False
            self._on_close(self)


class Cluster:
    """The servers and the metadata of one simulation.

    Attributes:
        partition: The only partition of the offsets topic.
        metadata_delay_us: The maximum time until a broker learns that it no longer leads the partition.
        black_holes: The pairs of a consumer name and a broker id between which streams deliver nothing.
    """

    def __init__(self, seed: int, trace: bool) -> None:
        self.random = Random(seed)
        self.scheduler = Scheduler(self.random)
        self.trace = Trace(self.scheduler, trace)
        self.network = Network(self.scheduler, self.random)
        self.checker = Checker(self.scheduler)
        self.partition = InternalPartition(1, self.checker.appended)
        self.leaders = Leaders(self.scheduler, self.random, BROKER_IDS)
        self.leaders.create_topic(GROUPS_TOPIC, [self.partition])
        if self.random.random() < 0.25:  # The owners will soon need the next producer id.
            generation = GENERATIONS_PER_PRODUCER_ID - self.random.randint(2, 4)
            self.partition.add([owner_record(ShardOwner(generation, 1, "", 0))])
        self.black_holes: set[tuple[str, int]] = set()
        self.metadata_delay_us = 20_000
        self.topics: dict[str, SubscribedTopic] = {}
        self.coordinators = {broker_id: Coordinator(broker_id, self) for broker_id in BROKER_IDS}
        self._topic_numbers = count(1)
        for broker_id, coordinator in self.coordinators.items():
            self.network.attach(broker_id, partial(self._receive_call, coordinator))

    # Metadata

    def elect(self, leader: int) -> None:
        """Starts a new leader epoch. Each broker learns of it after its own delay."""
        self.partition.elect(leader)
        metadata, epoch = self.leaders.metadata(), self.partition.leader_epoch
        self.trace.add("metadata", f"broker {leader} leads in epoch {epoch}")
        for broker_id in BROKER_IDS:
            delay_us = self.random.randrange(20_000 if broker_id == leader else self.metadata_delay_us)
            self.scheduler.after(delay_us, self._learn_leader, self.coordinators[broker_id], metadata, epoch)

    def _learn_leader(self, coordinator: Coordinator, metadata: ClusterState, epoch: int) -> None:
        if epoch > coordinator.known_partition.leader_epoch:
            coordinator.set_metadata(metadata)

    def add_partitions(self, name: str, partitions: int) -> None:
        """Adds partitions to a topic, which is created if necessary."""
        topic = self.topics.get(name) or SubscribedTopic(b"%016d" % next(self._topic_numbers), ())
        added = tuple(tuple(self.random.sample(BROKER_IDS, 2)) for _ in range(partitions))
        self._publish_topics({**self.topics, name: topic._replace(replicas=topic.replicas + added)})

    def delete_topic(self, name: str) -> None:
        self.checker.deleted_topics.add(self.topics[name].topic_id)
        self._publish_topics({other: topic for other, topic in self.topics.items() if other != name})

    def _publish_topics(self, topics: dict[str, SubscribedTopic]) -> None:
        self.topics = topics
        for coordinator in self.coordinators.values():
            self.scheduler.after(self.random.randrange(200_000), partial(self._learn_topics, coordinator))

    def _learn_topics(self, coordinator: Coordinator) -> None:
        coordinator.set_topics(self.topics)

    # Requests of consumers

    def known_leader(self) -> int:
        """Returns the leader of the partition according to a random broker."""
        return self.coordinators[self.random.choice(BROKER_IDS)].known_partition.leader

    def find_coordinator(self, failed_epoch: int, on_response: Callable[[Any], None]) -> None:
        known = self.coordinators[self.random.choice(BROKER_IDS)].known_partition
        leader, epoch = known.leader, known.leader_epoch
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
