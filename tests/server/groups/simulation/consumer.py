"""A simulated consumer: the client's real membership and commit sender, and an application that polls and commits."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any

from rayqueue.client.consumer.interactive import InteractiveSession
from rayqueue.client.network.scheduler import Future
from rayqueue.common.protocol.groups import (
    CommittedOffset,
    FindGroupCoordinatorRequest,
    GroupPartition,
    OffsetCommitResponse,
    OffsetFetchRequest,
    OffsetFetchResponse,
)
from rayqueue.errors import RayQueueError
from tests.server.groups.simulation.client import GroupClient, HeartbeatConnection
from tests.server.groups.simulation.cluster import Cluster, Stream
from tests.simulation.framework import Clock, Process


class SimulatedConsumer:
    """A consumer that can be restarted. Each start has a new member id and the same instance id.

    Attributes:
        positions: The position in each owned partition, or None until the committed offset has been fetched.
        stream: The open connection to a coordinator.
        is_leaving: Whether the consumer has left the group and waits for its restart.
        is_stuck: Whether the application has stopped in the middle of its work, and does not poll.
        has_callbacks: Whether the application keeps state for each partition, which only a poll can save.
    """

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        group_id: str,
        topics: Sequence[str],
        instance_id: str,
        session: InteractiveSession | None = None,
    ) -> None:
        random = self._random = cluster.random
        self.name, self.group_id, self.topics, self.instance_id = name, group_id, topics, instance_id
        self.assignor = "range" if name[-1] in "258" else "uniform"
        self.session_timeout_ms = random.choice((2_000, 3_000, 6_000))
        self._cluster, self._scheduler = cluster, cluster.scheduler
        self._clock = Clock(cluster.scheduler, random.uniform(0.98, 1.02), random.randrange(10_000))
        self._processing_s = random.choice((0.02, 0.1, 0.4))
        self._commits_automatically = random.random() < 0.5
        self.has_callbacks = random.random() < 0.25
        self.is_stuck = False
        self._incarnations = count(1)
        self._settings = {
            "group.id": group_id,
            "enable.auto.commit": self._commits_automatically,
            "auto.offset.reset": "earliest",
            "partition.assignment": self.assignor,
            "session.timeout.ms": self.session_timeout_ms,
            "max.poll.interval.ms": 4_000,
            "max.poll.interval.action": random.choice(("warn", "warn", "leave")),
            "request.timeout.ms": 2_500,
            "retry.backoff.ms": 50,
            "retry.backoff.max.ms": 500,
            **({"group.instance.id": instance_id} if instance_id else {}),
        }
        cluster.checker.consumers.append(self)
        self.start(session)

    @property
    def owned(self) -> Collection[GroupPartition]:
        in_use = self._unfinished.keys() | self._with_state
        return self.membership.owned.keys() | (in_use - self.membership.lost.keys())

    def start(self, session: InteractiveSession | None = None) -> None:
        self._session = session or InteractiveSession(thread=1)
        self._client = GroupClient(
            self._settings,
            lambda: self._clock.now_ms() / 1000,
            self._send_request,
            self._connect,
            lambda: self._changed.set_result(None),
            self._random.randrange(2**32),
            self,
            self._session,
        )
        self.membership = self._client.membership
        self.member_id = self.membership.member_id = f"{self.name}.{next(self._incarnations)}"
        self.positions: dict[GroupPartition, int | None] = {}
        self._latest: dict[GroupPartition, int] = {}  # The first offsets of the latest result, until it is committed.
        self._unfinished: dict[GroupPartition, tuple[int, int]] = {}  # The ranges that the application has.
        self._committed: dict[GroupPartition, int | None] = {}
        self._last_commits: dict[GroupPartition, Future[None]] = {}
        self._has_returned: set[GroupPartition] = set()
        self._with_state: set[GroupPartition] = set()
        self.stream: Stream | None = None
        self.is_leaving = False
        self._changed: Future[None] = Future()
        self.process = Process(self._scheduler, self._clock, self, self._step, lambda: None, lambda _: None)
        self._client.scheduler.start(self._run_application())
        self.subscribe(self.topics)

    def kill(self) -> None:
        self._cluster.trace.add(self.name, "is killed")
        self.process.end()
        if self.stream is not None:
            self.stream.reset()
        self.shut_down()

    def shut_down(self) -> None:
        """Closes the coroutines of a process that has ended, without any effect on the cluster."""
        self.process.end()
        self._client.scheduler.cancel_all()
        self.membership.thread = None  # Otherwise the run would depend on when the member is garbage collected.

    def leave(self) -> None:
        """Leaves the group without a final commit."""
        self._cluster.trace.add(self.name, "leaves")
        self.is_leaving = True
        self.process.post(lambda: self._client.scheduler.spawn(self.membership.leave()))

    def run_cell_again(self, name: str) -> SimulatedConsumer:
        """Stops polling, and returns a new consumer with the same subscription that the same thread polls."""
        self.is_stuck = True
        return SimulatedConsumer(self._cluster, name, self.group_id, self.topics, "", self._session)

    def resume_polling(self) -> None:
        self.is_stuck = False

    def subscribe(self, topics: Sequence[str]) -> None:
        self.topics = topics
        self.process.post(partial(self.membership.subscribe, topics))

    # The driver

    def next_deadline_ms(self) -> int | None:
        delay = self._client.scheduler.delay()
        return None if delay is None else self._clock.now_ms() + math.ceil(delay * 1000)

    def _step(self, event: Callable[[], Any], _: int) -> Sequence[Any]:
        event()
        self._client.run_due()
        return ()

    def _in_this_process(self, action: Callable[..., Any]) -> Callable[..., None]:
        """Returns a callback that waits while the process is paused, and does nothing once it has ended."""
        process = self.process
        return lambda *args: process.post(partial(action, *args))

    def _send_request(self, broker_id: int, request: Any, on_response: Callable[[Any], None]) -> None:
        cluster, checker = self._cluster, self._cluster.checker
        if isinstance(request, FindGroupCoordinatorRequest):
            cluster.find_coordinator(request.failed_epoch, self._in_this_process(on_response))
            return
        is_fetch = isinstance(request, OffsetFetchRequest)
        minimums = checker.acknowledged_offsets(self.group_id, request.partitions) if is_fetch else []

        def check_and_respond(response: Any) -> None:
            if isinstance(response, OffsetFetchResponse):
                checker.fetched(response.offsets, minimums)
            elif isinstance(response, OffsetCommitResponse):
                outcomes = zip(request.offsets, response.errors, strict=True)
                checker.commit_acknowledged(self.group_id, [offset for offset, error in outcomes if not error])
            on_response(response)

        cluster.call(broker_id, request, self._in_this_process(check_and_respond))

    def _connect(self, connection: HeartbeatConnection) -> None:
        cluster, process = self._cluster, self.process

        def transmit(stream: Stream, heartbeat: Any) -> None:
            if cluster.trace.on:
                cluster.trace.add(self.name, f"sends {heartbeat}")
            stream.send_to_coordinator(heartbeat)

        def disconnect(stream: Stream) -> None:
            if process.alive:
                self.stream = None
                stream.close()

        @self._in_this_process
        def receive(_: Stream, response: Any) -> None:
            if cluster.trace.on:
                cluster.trace.add(self.name, f"receives {response}")
            if connection.opened.done:  # The real coordinator sends nothing before the first heartbeat.
                connection.receive(response)

        @self._in_this_process
        def connected(stream: Stream) -> None:
            if connection.closed:
                stream.close()
                return
            self.stream = stream
            connection.transmit, connection.disconnect = partial(transmit, stream), partial(disconnect, stream)
            connection.opened.set_result(None)

        close = self._in_this_process(lambda *_: connection.close())
        member = self.group_id, self.member_id

        def accept() -> None:
            coordinator = cluster.coordinators[connection.broker_id]
            if coordinator.process.alive and (self.name, connection.broker_id) not in cluster.black_holes:
                stream = Stream(cluster, coordinator, self.name, member, receive, close)
                self._scheduler.after(self._random.randrange(100, 2_000), connected, stream)
            else:
                self._scheduler.after(self._random.randrange(200, 50_000), close)

        self._scheduler.after(self._random.randrange(100, 2_000), accept)

    # The application

    async def _run_application(self) -> None:
        scheduler, random = self._client.scheduler, self._random
        while True:
            if random.random() < 0.02:
                await scheduler.sleep(random.random() * self._processing_s * 20)
            else:
                await scheduler.wait(self._changed, random.random() * self._processing_s)
            while self.is_stuck:
                await scheduler.sleep(0.2)
            if random.random() < (0.6 if self._commits_automatically else 0.25):
                self._finish_and_commit()
                if random.random() < 0.5:
                    await self._client.commits.flush()
            elif self._commits_automatically:  # Otherwise the application collects the records of several polls.
                self._finish()
            await self._poll()

    async def _poll(self) -> None:
        membership = self.membership
        self._changed = Future()
        self._latest = {}
        membership.polling, membership.newer_members = True, ()
        await self._reconcile()
        membership.polling, membership.polled = False, True
        for partition, position in self.positions.items():
            if position is not None and (count := self._random.choice((0, 0, 0, 1, 4))):
                self.positions[partition] = position + count
                self._latest[partition] = position
                self._unfinished[partition] = self._unfinished.get(partition, (position,))[0], position + count
                self._has_returned.add(partition)

    async def _reconcile(self) -> None:
        membership = self.membership
        if membership.take_lost():
            self._remove(list(self.positions))
            self._unfinished.clear()
            self._with_state.clear()
        if revoked := membership.to_release():
            self._finish_and_commit()
            await self._client.commits.flush()
            self._remove(revoked)
            self._with_state.difference_update(revoked)
            membership.release(revoked)
        if acquired := list(membership.acquire(membership.to_acquire())):
            self._cluster.trace.add(self.name, f"reads {sorted(partition.partition for partition in acquired)}")
            self._cluster.checker.started_reading(self, acquired)
            self.positions.update(dict.fromkeys(acquired))
            self._with_state.update(acquired if self.has_callbacks else ())
        if unknown := [partition for partition, position in self.positions.items() if position is None]:
            fetch = self._client.commits.fetch_committed(unknown, as_member=True)
            try:
                fetched = await self._client.scheduler.with_timeout(fetch, 2.0)
            except RayQueueError:
                return  # The next poll tries again.
            self.positions.update({partition: found.offset or 0 for partition, found in fetched.items()})
            self._committed.update({partition: found.offset for partition, found in fetched.items()})

    def _remove(self, partitions: Iterable[GroupPartition]) -> None:
        for partition in partitions:
            self.positions.pop(partition, None)
            self._committed.pop(partition, None)
            self._last_commits.pop(partition, None)
            self._has_returned.discard(partition)

    def _finish(self) -> None:
        for partition, (start, end) in self._unfinished.items():
            self._cluster.checker.finished(self.group_id, partition, start, end)
        self._unfinished = {}

    def _finish_and_commit(self) -> None:
        self._finish()
        self._latest = {}
        self._commit(self.positions)

    def _commit(self, positions: Mapping[GroupPartition, int | None]) -> None:
        known = {partition: position for partition, position in sorted(positions.items()) if position is not None}
        if self.is_leaving:
            return
        offsets = [CommittedOffset(key.topic_id, key.partition, position) for key, position in known.items()]
        future = self._client.commits.commit(offsets, self.membership.commit_epoch)
        self._committed.update(dict.fromkeys(known))
        self._last_commits.update(dict.fromkeys(known, future))

        def on_done() -> None:
            for partition, position in known.items():
                if future.error is None and self._last_commits.get(partition) is future:
                    self._committed[partition] = position

        future.add_done_callback(on_done)

    # The methods of `PartitionReader`

    def count_returned(self) -> int:
        return 0  # The simulated application receives records only from a poll.

    def is_task_running(self) -> bool:
        return False

    async def hand_over(self) -> bool:
        """Works like the real consumer, which `test_hand_over_model.py` tests."""
        if self.has_callbacks or not self.is_blocking():
            return False
        await self.commit_processed()
        finished = [
            key
            for key in self.membership.to_release()
            if (at := self.positions.get(key)) is not None
            and key not in self._latest
            and (at == self._committed.get(key) or key not in self._has_returned)
        ]
        self._remove(finished)
        self.membership.release(finished)
        return bool(finished)

    def is_blocking(self) -> bool:
        return any(key in self.positions for key in self.membership.to_release())

    async def commit_processed(self) -> None:
        if self._commits_automatically:
            self._commit({key: self._latest.get(key, position) for key, position in self.positions.items()})
        await self._client.commits.flush()
