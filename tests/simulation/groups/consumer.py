"""A simulated consumer: the client's real membership state machine, and an application that polls and commits.

It commits like the real client. One commit is in progress at a time, and each retry carries the epoch in which the
positions were read. An abandoned request can still arrive.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import count
from typing import Any

from rayqueue.client.groups.core.effects import Connect, Find, HangUp, Member, Say, Tell
from rayqueue.client.groups.core.member import MemberMachine
from rayqueue.errors import RayQueueError
from rayqueue.protocol.groups import (
    CommittedOffset,
    GroupHeartbeatResponse,
    GroupPartition,
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetFetchRequest,
    OffsetFetchResponse,
)
from tests.simulation.framework import Clock, Process
from tests.simulation.groups.cluster import BROKER_IDS, Cluster, Stream

COMMIT_TIMEOUT_US = 2_500_000
RETRY_BACKOFF_US = 200_000


class SimulatedConsumer:
    """A consumer that can be restarted. Each start has a new member id and the same instance id.

    Attributes:
        positions: The position in each owned partition, or None until the committed offset has been fetched.
        stream: The open connection to a coordinator.
        is_leaving: Whether the consumer has left the group and waits for its restart.
    """

    def __init__(self, cluster: Cluster, name: str, group_id: str, topics: Sequence[str], instance_id: str) -> None:
        random = self._random = cluster.random
        self.name, self.group_id, self.topics, self.instance_id = name, group_id, topics, instance_id
        self.assignor = "range" if name[-1] in "258" else "uniform"
        self._cluster, self._scheduler = cluster, cluster.scheduler
        self._clock = Clock(cluster.scheduler, random.uniform(0.98, 1.02), random.randrange(10_000))
        self.session_timeout_ms = random.choice((2_000, 3_000, 6_000))
        self._rebalance_timeout_ms = random.choice((0, 0, 4_000))
        self._local_broker = random.choice(BROKER_IDS)
        self._processing_us = random.choice((20_000, 100_000, 400_000))
        self._incarnations = count(1)
        cluster.checker.consumers.append(self)
        self.start()

    @property
    def owned(self) -> Collection[GroupPartition]:
        return self.machine.held.keys()

    def start(self) -> None:
        self.member_id = f"{self.name}.{next(self._incarnations)}"
        member = Member(
            self.group_id,
            self.member_id,
            self.instance_id,
            f"host{self._local_broker}",
            self.name,
            self.assignor,
            self.session_timeout_ms,
            self._rebalance_timeout_ms,
            3_000,
            1_000,
            1_000,
            lambda failures: min(50 << min(failures, 4), 500) + self._random.randrange(50),
        )
        self.machine = MemberMachine(member)
        self.machine.local_brokers = [self._local_broker]
        self.positions: dict[GroupPartition, int | None] = {}
        self.stream: Stream | None = None
        self.is_leaving = False
        self._attempt: object = None  # Identifies the current attempt to reach a coordinator.
        self._sequences = count(1)
        self._is_committing = False
        self.process = Process(self._scheduler, self._clock, self.machine, self._step, lambda _: None, self._perform)
        self.subscribe(self.topics)
        self._schedule_work()

    def kill(self) -> None:
        self._cluster.trace.add(self.name, "is killed")
        self.process.end()
        if self.stream is not None:
            self.stream.reset()

    def leave(self) -> None:
        """Leaves the group without a final commit."""
        self._cluster.trace.add(self.name, "leaves")
        self.is_leaving = True
        self.process.post(self.machine.leave)

    def subscribe(self, topics: Sequence[str]) -> None:
        self.topics = topics
        self.process.post(lambda _: self.machine.subscribe(topics))

    # Membership

    def _in_this_process(self, action: Callable[..., Any]) -> Callable[..., None]:
        """Returns a callback that waits while the process is paused, and does nothing once it has ended."""
        process = self.process
        return lambda *args: process.post(lambda _: action(*args))

    def _step(self, event: Callable[[int], Any], now_ms: int) -> Sequence[Any]:
        event(now_ms)
        effects = self.machine.plan(now_ms)
        self.machine.validate()
        return effects

    def _perform(self, effects: Sequence[Any]) -> None:
        for effect in effects:
            match effect:
                case Find(failed_epoch):
                    self._attempt = object()
                    on_found = self._in_this_process(partial(self._on_found, self._attempt))
                    self._cluster.find_coordinator(failed_epoch, on_found)
                case Connect(address):
                    self._attempt = object()
                    self._connect(address.broker_id)
                case Say(heartbeat):
                    assert self.stream is not None
                    if self._cluster.trace.on:
                        self._cluster.trace.add(self.name, f"sends {heartbeat}")
                    self.stream.send_to_coordinator(heartbeat)
                case HangUp():
                    if self.stream is not None:
                        self.stream.close()
                    self._attempt = self.stream = None
                case Tell():
                    delay_us = self._random.randrange(1, self._processing_us)
                    self._scheduler.after(delay_us, self._in_this_process(self._poll))

    def _on_found(self, attempt: object, response: Any) -> None:
        if attempt is self._attempt:
            self.machine.on_found(response, self._clock.now_ms())

    def _connect(self, broker_id: int) -> None:
        cluster, member = self._cluster, (self.group_id, self.member_id)
        on_connected = self._in_this_process(partial(self._on_connected, self._attempt))
        callbacks = self._in_this_process(self._on_response), self._in_this_process(self._on_closed)

        def accept() -> None:
            coordinator = cluster.coordinators[broker_id]
            if coordinator.process.alive and (self.name, broker_id) not in cluster.black_holes:
                stream = Stream(cluster, coordinator, self.name, member, *callbacks)
                self._scheduler.after(self._random.randrange(100, 2_000), partial(on_connected, stream))
            else:
                self._scheduler.after(self._random.randrange(200, 50_000), partial(on_connected, None))

        self._scheduler.after(self._random.randrange(100, 2_000), accept)

    def _on_connected(self, attempt: object, stream: Stream | None) -> None:
        if attempt is not self._attempt:
            if stream is not None:
                stream.close()
        elif stream is None:
            self.machine.on_closed(RayQueueError("Failed to connect."), self._clock.now_ms())
        else:
            self.stream = stream
            self.machine.on_opened(self._clock.now_ms())

    def _on_response(self, stream: Stream, response: GroupHeartbeatResponse) -> None:
        if stream is self.stream:
            if self._cluster.trace.on:
                self._cluster.trace.add(self.name, f"receives {response}")
            self.machine.on_response(response, self._clock.now_ms())

    def _on_closed(self, stream: Stream) -> None:
        if stream is self.stream:
            self.stream = None
            self.machine.on_closed(RayQueueError("The connection was reset."), self._clock.now_ms())

    # The application

    def _schedule_work(self) -> None:
        max_us = self._processing_us * (20 if self._random.random() < 0.02 else 1)
        self._scheduler.after(self._random.randrange(1, max_us), self._in_this_process(self._work))

    def _work(self) -> None:
        self._poll()
        for partition, position in self.positions.items():
            if position is not None:
                self.positions[partition] = position + self._random.randrange(5)
        if self._random.random() < 0.5 and not self._is_committing:
            self._commit(lambda: None)
        self._schedule_work()

    def _poll(self) -> None:
        if self._is_committing:
            return  # The application's thread is blocked in the commit.
        if self.machine.changes().lost:
            self.machine.take_lost()
            self.positions.clear()
        changes = self.machine.changes()
        if changes.revoke:
            self._commit(partial(self._release, list(changes.revoke)))
        elif changes.assign:
            partitions = self.machine.take(list(changes.assign))
            self._cluster.trace.add(self.name, f"reads {sorted(partition.partition for partition in partitions)}")
            self._cluster.checker.started_reading(self, partitions)
            self.positions.update(dict.fromkeys(partitions))
            self._fetch_offsets()

    def _release(self, partitions: list[GroupPartition]) -> None:
        for partition in partitions:
            self.positions.pop(partition, None)
        self.machine.gave_up(partitions)

    def _fetch_offsets(self) -> None:
        partitions = [partition for partition, position in self.positions.items() if position is None]
        if not partitions:
            return
        minimums = self._cluster.checker.acknowledged_offsets(self.group_id, partitions)

        def on_response(response: Any) -> None:
            if not isinstance(response, OffsetFetchResponse):
                self._scheduler.after(RETRY_BACKOFF_US, self._in_this_process(self._fetch_offsets))
                return
            self._cluster.checker.fetched(response.offsets, minimums)
            for partition, committed in zip(partitions, response.offsets, strict=True):
                if partition in self.positions and self.positions[partition] is None and self.machine.epoch:
                    self.positions[partition] = max(committed.offset, 0)

        request = OffsetFetchRequest(self.group_id, partitions, self.member_id)
        self._cluster.call(request, self._in_this_process(on_response))

    def _commit(self, on_done: Callable[[], None]) -> None:
        """Commits all positions, and calls `on_done` after a response or the timeout."""
        offsets = [
            CommittedOffset(partition.topic_id, partition.partition, position)
            for partition, position in sorted(self.positions.items())
            if position is not None and partition in self.owned
        ]
        if not offsets:
            on_done()
            return
        epoch, deadline_us = self.machine.epoch, self._scheduler.now_us + COMMIT_TIMEOUT_US

        def send() -> None:
            request = OffsetCommitRequest(self.group_id, self.member_id, epoch, offsets, next(self._sequences))
            self._cluster.call(request, self._in_this_process(on_response))

        def on_response(response: Any) -> None:
            if isinstance(response, OffsetCommitResponse):
                accepted = [offset for offset, error in zip(offsets, response.errors, strict=True) if not error]
                self._cluster.checker.commit_acknowledged(self.group_id, accepted)
            elif (response is None or response.retriable) and self._scheduler.now_us < deadline_us:
                self._scheduler.after(self._random.randrange(1, RETRY_BACKOFF_US), self._in_this_process(send))
                return
            self._is_committing = False
            on_done()

        self._is_committing = True
        send()
