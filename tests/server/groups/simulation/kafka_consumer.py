"""Simulated Kafka consumers, which behave like the Java client: one for classic groups and one for KIP-848."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import count
from typing import Any

from rayqueue.client.network.scheduler import Cancelled, Future, TaskScheduler
from rayqueue.common.protocol import kafka_groups as rpc
from rayqueue.common.protocol.groups import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    LEAVE_STATIC_EPOCH,
    CommittedOffset,
    GroupPartition,
    OffsetFetchRequest,
)
from rayqueue.errors import (
    FencedInstance,
    IllegalGeneration,
    RayQueueError,
    RebalanceInProgress,
    RequestTimeout,
    StaleMemberEpoch,
    UnknownMember,
)
from rayqueue.server.groups import consumer_protocol
from rayqueue.server.groups.group import ConsumerGroup
from rayqueue.server.groups.records import by_topic
from tests.server.groups.simulation.checker import classic_partitions
from tests.server.groups.simulation.cluster import Cluster
from tests.simulation.framework import Clock, Process

REQUEST_TIMEOUT_S = 0.7
SESSION_TIMEOUT_MS = 3_000
REBALANCE_TIMEOUT_MS = 2_000


class KafkaConsumer(ABC):
    """Sends one request at a time. A request that has timed out can still arrive.

    Kafka's requests have no sequence numbers, so the coordinator relies on the order within a connection. A request is
    therefore dropped if a later one with the same `_connection_key` has overtaken it.

    Attributes:
        positions: The position in each owned partition, or None until the committed offset has been fetched.
        epoch: The generation or the member epoch.
        stall_us: An additional delay for the next request.
    """

    session_timeout_ms = math.inf  # For the checker. A Kafka consumer reads until it learns that it was removed.
    stream = None
    assignor = "uniform"

    def __init__(self, cluster: Cluster, name: str, group_id: str, topics: Sequence[str], instance_id: str) -> None:
        self.name, self.group_id, self.topics, self.instance_id = name, group_id, topics, instance_id
        self._cluster, self._random = cluster, cluster.random
        self._clock = Clock(cluster.scheduler, cluster.random.uniform(0.98, 1.02), cluster.random.randrange(10_000))
        self.stall_us = 0
        self._numbers = count(1)
        self._delivered: dict[Any, int] = {}  # The number of the last request that has arrived, by connection key.
        cluster.checker.consumers.append(self)
        self.start()

    @property
    def owned(self) -> Collection[GroupPartition]:
        return self.positions.keys()

    def start(self) -> None:
        self.member_id, self.epoch, self.is_leaving = "", JOIN_EPOCH, False
        self.positions: dict[GroupPartition, int | None] = {}
        self._coordinator: int | None = None
        self._tasks = TaskScheduler(lambda: self._clock.now_ms() / 1000)
        self.process = Process(self._cluster.scheduler, self._clock, self, self._step, lambda: None, lambda _: None)
        self._reset()
        self._application = self._tasks.start(self._run())
        self.process.post(lambda: None)

    def kill(self) -> None:
        self._cluster.trace.add(self.name, "is killed")
        self.shut_down()

    def shut_down(self) -> None:
        self.process.end()
        self._tasks.cancel_all()

    def leave(self) -> None:
        self.is_leaving = True

    def subscribe(self, topics: Sequence[str]) -> None:
        self.topics = topics

    @abstractmethod
    def is_reconciled(self, group: ConsumerGroup) -> bool:
        """Returns whether the consumer reads exactly what the log assigns to it."""

    @abstractmethod
    def _reset(self) -> None:
        """Drops all partitions, so that the next poll joins the group."""

    @abstractmethod
    async def _poll(self) -> None:
        """Sends the requests of the membership protocol."""

    @abstractmethod
    def _leave_request(self) -> Any: ...

    def _connection_key(self, request: Any) -> Any:
        return None

    # The driver

    def next_deadline_ms(self) -> int | None:
        delay = self._tasks.delay()
        return None if delay is None else self._clock.now_ms() + math.ceil(delay * 1000)

    def _step(self, event: Callable[[], Any], _: int) -> Sequence[Any]:
        event()
        while self._tasks.delay() == 0:
            self._tasks.run_due()
        if self._application.error is not None and not isinstance(self._application.error, Cancelled):
            raise self._application.error
        return ()

    async def _call(self, request: Any, timeout_s: float = REQUEST_TIMEOUT_S) -> Any:
        cluster, process = self._cluster, self.process
        broker_id = self._coordinator = self._coordinator or cluster.known_leader()
        number, key, outcome = next(self._numbers), self._connection_key(request), Future[Any]()

        def arrive(client: object) -> None:
            if number > self._delivered.get(key, 0) and (self.name, broker_id) not in cluster.black_holes:
                self._delivered[key] = number
                cluster.coordinators[broker_id].request(request, 0, partial(cluster.network.send, server, client))

        client, server = object(), object()
        cluster.network.attach(server, arrive)
        cluster.network.attach(client, lambda response: process.post(partial(outcome.set_result, response)))
        stall_us, self.stall_us = self.stall_us, 0
        cluster.scheduler.after(stall_us, cluster.network.send, client, server, client)
        response = outcome.result() if await self._tasks.wait(outcome, timeout_s) else RequestTimeout("No response.")
        if cluster.trace.on:
            cluster.trace.add(self.name, f"sent {request} and received {response!r}")
        if isinstance(response, RayQueueError):
            if response.retriable or isinstance(response, RequestTimeout):
                self._coordinator = None
            raise response
        return response

    # The application

    async def _run(self) -> None:
        while not self.is_leaving:
            is_slow = self._random.random() < 0.01
            await self._tasks.sleep(self._random.random() * (4.0 if is_slow else 0.3))
            try:
                await self._poll()
                await self._consume()
            except RayQueueError as error:
                self._failed(error)
        self.positions.clear()
        try:
            await self._call(self._leave_request())
        except RayQueueError as error:
            self._cluster.trace.add(self.name, f"failed to leave: {error}")

    def _failed(self, error: RayQueueError) -> None:
        # A predecessor's late request can fence a static member. The application then creates a new consumer.
        if isinstance(error, UnknownMember | FencedInstance | IllegalGeneration | StaleMemberEpoch):
            self._reset()

    async def _consume(self) -> None:
        if unknown := sorted(partition for partition, position in self.positions.items() if position is None):
            minimums = self._cluster.checker.acknowledged_offsets(self.group_id, unknown)
            offsets = (await self._call(OffsetFetchRequest(self.group_id, unknown))).offsets
            self._cluster.checker.fetched(offsets, minimums)
            self.positions.update({key: max(found.offset, 0) for key, found in zip(unknown, offsets, strict=True)})
        for partition, position in self.positions.items():
            end = self.positions[partition] = position + self._random.randrange(5)
            self._cluster.checker.finished(self.group_id, partition, position, end)
        if self._random.random() < 0.5:
            await self._commit()

    async def _commit(self) -> None:
        offsets = [
            CommittedOffset(partition.topic_id, partition.partition, position)
            for partition, position in sorted(self.positions.items())
            if position is not None
        ]
        if offsets:
            request = rpc.KafkaCommitRequest(self.group_id, self.member_id, self.epoch, offsets, self.instance_id)
            outcomes = zip(offsets, (await self._call(request)).errors, strict=True)
            self._cluster.checker.commit_acknowledged(self.group_id, [one for one, error in outcomes if not error])
            self._cluster.checker.seen[f"commit of a {type(self).__name__}"] += 1

    def _start_reading(self, partitions: Collection[GroupPartition]) -> None:
        self._cluster.trace.add(self.name, f"reads {sorted(partitions)}")
        self._cluster.checker.started_reading(self, sorted(partitions))
        self.positions.update(dict.fromkeys(sorted(partitions)))


class ClassicConsumer(KafkaConsumer):
    """A member with an eager assignor, which assigns all topics of the cluster. Its assignments name topics by id."""

    def is_reconciled(self, group: ConsumerGroup) -> bool:
        is_outdated_leader = self._is_leader and self._assigned_topics != self._cluster.topics
        return (
            not (self._must_join or is_outdated_leader)
            and self.epoch == group.classic.metadata.generation
            and self.owned == classic_partitions(group, self.member_id)
        )

    def _reset(self) -> None:
        self.positions.clear()
        self._must_join, self._is_leader, self._assigned_topics = True, False, None

    def _failed(self, error: RayQueueError) -> None:
        super()._failed(error)
        if isinstance(error, UnknownMember | FencedInstance):
            self.member_id = ""

    def _connection_key(self, request: Any) -> Any:
        """Requests of different generations can overtake each other, because the coordinator must fence them."""
        return None if isinstance(request, rpc.JoinGroupRequest) else self.epoch

    def _leave_request(self) -> Any:
        return rpc.LeaveGroupRequest(self.group_id, [] if self.instance_id else [rpc.MemberIdentity(self.member_id)])

    async def _poll(self) -> None:
        if self._is_leader and self._assigned_topics != self._cluster.topics:
            self._must_join = True
        if not self._must_join:
            try:
                await self._call(
                    rpc.ClassicHeartbeatRequest(self.group_id, self.member_id, self.epoch, self.instance_id)
                )
                return
            except RebalanceInProgress:
                self._must_join = True
        try:
            await self._commit()
        finally:
            self._reset()
        await self._join()

    async def _join(self) -> None:
        timeout_s = REBALANCE_TIMEOUT_MS / 1000 + REQUEST_TIMEOUT_S
        join = rpc.JoinGroupRequest(
            self.group_id,
            self.member_id,
            f"{self.name}.{next(self._numbers)}",
            consumer_protocol.PROTOCOL_TYPE,
            [rpc.GroupProtocol("roundrobin", consumer_protocol.encode_subscription([]))],
            SESSION_TIMEOUT_MS,
            REBALANCE_TIMEOUT_MS,
            self.instance_id,
        )
        joined = await self._call(join, timeout_s)
        self.member_id = joined.member_id
        if joined.generation == rpc.NO_GENERATION:
            return
        self.epoch, self._is_leader = joined.generation, joined.leader_id == joined.member_id
        sync = rpc.SyncGroupRequest(self.group_id, self.member_id, self.epoch, instance_id=self.instance_id)
        if self._is_leader and not joined.skip_assignment:
            self._assigned_topics = self._cluster.topics
            sync.assignments = self._assign([member.member_id for member in joined.members])
        assignment = consumer_protocol.decode_assignment((await self._call(sync, timeout_s)).assignment)
        self._must_join = False
        self._start_reading([GroupPartition(key.encode(), n) for key, numbers in assignment.items() for n in numbers])

    def _assign(self, member_ids: list[str]) -> list[rpc.AssignedMember]:
        topics = self._cluster.topics.values()
        partitions = [
            GroupPartition(topic.topic_id, number) for topic in topics for number in range(len(topic.replicas))
        ]
        self._random.shuffle(partitions)
        assignments = []
        for index, member_id in enumerate(member_ids):
            share = {key.decode(): value for key, value in by_topic(partitions[index :: len(member_ids)]).items()}
            assignments.append(rpc.AssignedMember(member_id, consumer_protocol.encode_assignment(share)))
        return assignments


class Kip848Consumer(KafkaConsumer):
    """A member that applies its assignment with a delay, and reports its partitions only after they have changed."""

    def is_reconciled(self, group: ConsumerGroup) -> bool:
        current = group.current[self.member_id]
        return (
            self.epoch == current.member_epoch
            and set(self.topics) == set(group.members[self.member_id].topics)
            and self.owned == current.assigned.keys()
        )

    def _reset(self) -> None:
        self.positions.clear()
        self.member_id = self.member_id or f"{self.name}.{next(self._numbers)}"
        self.epoch = JOIN_EPOCH
        self._target: set[GroupPartition] = set()
        self._is_acknowledged = True
        self._sent: tuple[Any, Any] | None = None  # The topics and the partitions that the coordinator has received.

    def _leave_request(self) -> Any:
        epoch = LEAVE_STATIC_EPOCH if self.instance_id else LEAVE_EPOCH
        return rpc.KafkaHeartbeatRequest(self.group_id, self.member_id, epoch, self.instance_id)

    async def _poll(self) -> None:
        sent, self._sent = self._sent, None
        topics, owned = list(self.topics), sorted(self.owned)
        request = rpc.KafkaHeartbeatRequest(
            self.group_id,
            self.member_id,
            self.epoch,
            self.instance_id,
            rebalance_timeout_ms=None if sent else 4 * REBALANCE_TIMEOUT_MS,
            topics=None if sent and sent[0] == topics else topics,
            assignor=None if sent else self.assignor,
            owned=None if sent and sent[1] == owned else owned,
        )
        response = await self._call(request)
        self.epoch, self._sent = response.member_epoch, (topics, owned)
        if response.assignment is not None and set(response.assignment) != self._target:
            self._target, self._is_acknowledged = set(response.assignment), False
        if not self._is_acknowledged and self._random.random() < 0.6:
            await self._reconcile()

    async def _reconcile(self) -> None:
        if revoked := self.owned - self._target:
            await self._commit()
            for partition in revoked:
                del self.positions[partition]
        self._start_reading(self._target - self.owned)
        self._is_acknowledged, self._sent = True, (self._sent[0], None)
