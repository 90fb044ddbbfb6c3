"""Runs the shards of one internal topic whose partitions the local broker leads."""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple, Protocol

from rayqueue.common.metadata.records import PartitionRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.network.connection import Connector
from rayqueue.common.protocol.groups import shard_of
from rayqueue.common.util.backoff import doubled
from rayqueue.common.util.clock import boot_ms, wall_ms
from rayqueue.common.util.retry_log import RetryLog
from rayqueue.common.util.validation import validate
from rayqueue.errors import CorruptRecord, NotGroupCoordinator, RayQueueError, UnsupportedVersion
from rayqueue.server.coordinator_runtime.log import ShardLeader, ShardLog, max_write_bytes
from rayqueue.server.coordinator_runtime.records import ShardOwner
from rayqueue.server.coordinator_runtime.shard import (
    Append,
    Committed,
    CoordinatorShard,
    Elected,
    Loaded,
    Replay,
    Request,
    Respond,
    Tick,
    Unload,
    Warn,
)

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 5.0
RELOAD_BACKOFF_S = 0.02
RELOAD_BACKOFF_MAX_S = 1.0
# A shard is reported as a problem after this many consecutive failed loads, which take at least three seconds.
LOAD_FAILURES_TO_REPORT = 8
# Requests wait this long for a shard that is loading. That is usually faster than a retry by the client.
LOAD_WAIT_S = 1.0
MAX_BATCH_BYTES = 256 * 1024


class Host(Protocol):
    """The services of the process in which a runtime runs."""

    @property
    def broker_id(self) -> int:
        """The id of the local broker."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop on which all methods of the runtime are called."""

    @property
    def connector(self) -> Connector:
        """Opens connections with the member token."""

    @property
    def on_failure(self) -> Callable[[Exception], object]:
        """Ends the process after a bug."""

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs a background task. An exception in the task ends the process."""


class Sources(NamedTuple):
    """The inputs that differ between two runs. The simulator replaces them.

    Attributes:
        boot_ms: Returns the monotonic time.
        wall_ms: Returns the wall-clock time.
        new_attempt_id: Returns a string that no other attempt to load a shard has used, in any process.
    """

    boot_ms: Callable[[], int]
    wall_ms: Callable[[], int]
    new_attempt_id: Callable[[], str]


SYSTEM_SOURCES = Sources(boot_ms, wall_ms, lambda: uuid.uuid4().hex)


class CoordinatorRuntime[Machine: CoordinatorShard]:
    """Owns the shards of one internal topic in one process.

    Args:
        host: The process.
        topic: The name of the internal topic.
        new_machine: Creates the state machine of a shard.
        on_effect: Performs the effects that the state machine defines itself, if there are any.
        sources: The clocks and the attempt ids.

    Attributes:
        shards: The shards by partition. The list is empty until the topic exists.
        topic_id: The id of the topic, once it exists.
    """

    def __init__(
        self,
        host: Host,
        topic: str,
        new_machine: Callable[[], Machine],
        on_effect: Callable[[Any], None] | None = None,
        sources: Sources = SYSTEM_SOURCES,
    ) -> None:
        self.shards: list[Shard[Machine]] = []
        self.topic_id = b""
        self._host = host
        self._topic = topic
        self._new_machine = new_machine
        self._on_effect = on_effect
        self._sources = sources

    def on_metadata(self, state: ClusterState) -> None:
        """Creates the shards once the topic exists, and starts or stops each of them according to its leader.

        Loading begins in a later iteration of the event loop, so the caller can still pass events to new shards first.
        """
        topic = state.topics.get(self._topic)
        if topic is None:
            return
        if not self.shards:  # The number of partitions of an internal topic never changes.
            self.topic_id = topic.topic_id
            batch_bytes = min(MAX_BATCH_BYTES, max_write_bytes(state.topic_config(topic).max_message_bytes))
            self.shards = [
                Shard(self._host, self._topic, self._new_machine(), self._on_effect, self._sources, batch_bytes)
                for _ in topic.partitions
            ]
        for shard, partition in zip(self.shards, topic.partitions, strict=True):
            shard.set_leader(self._local_leader(state, partition))

    def _local_leader(self, state: ClusterState, partition: PartitionRecord) -> ShardLeader | None:
        actor = state.leader_actor(partition)
        if actor is None or actor.broker_id != self._host.broker_id:
            return None
        address = actor.broker_id, actor.host, actor.port, actor.incarnation
        has_loss = partition.last_loss_epoch >= 0
        return ShardLeader(
            partition.topic_id, partition.partition, partition.leader_epoch, *address, has_loss, state.restore
        )

    def shard_for(self, key: str) -> Shard[Machine]:
        """Returns the shard of a key, such as a group id. The shard rejects requests unless this process owns it.

        Raises:
            NotGroupCoordinator: This process does not know the topic yet.
        """
        if not self.shards:
            raise NotGroupCoordinator(
                f"The coordinator of broker {self._host.broker_id} does not know {self._topic} yet. Retry later."
            )
        return self.shards[shard_of(key, len(self.shards))]

    def problems(self) -> list[RayQueueError]:
        """Returns the `problem` of each shard that has one. Any thread may call it."""
        return [problem for shard in self.shards if (problem := shard.problem) is not None]

    def close(self) -> None:
        """Unloads all shards, and fails their requests."""
        for shard in self.shards:
            shard.set_leader(None)


class Shard[Machine: CoordinatorShard]:
    """Drives the state machine of one shard. While the broker leads the shard, a task loads and appends to its log.

    The `call` of each request is a function that receives the response. A request waits at most `LOAD_WAIT_S` for the
    load, and then for at most two appends, each of which has a deadline. A state machine that answers a request in
    a later step can add its own wait.

    Args:
        host: The process.
        topic: The name of the internal topic.
        machine: The state machine.
        on_effect: Performs the effects that the state machine defines itself.
        sources: The clocks and the attempt ids.
        max_batch_bytes: The size up to which appends are combined into one batch.

    Attributes:
        machine: The state machine. Its state can include changes that are not committed yet.
        problem: An error that needs an operator or that has repeatedly prevented loading, or None.
            Any thread may read it.
    """

    def __init__(
        self,
        host: Host,
        topic: str,
        machine: Machine,
        on_effect: Callable[[Any], None] | None,
        sources: Sources,
        max_batch_bytes: int,
    ) -> None:
        self.machine = machine
        self.problem: RayQueueError | None = None
        self._host = host
        self._topic = topic
        self._on_effect = on_effect
        self._sources = sources
        self._max_batch_bytes = max_batch_bytes
        self._leader: ShardLeader | None = None
        self._task: asyncio.Task[None] | None = None
        self._log: ShardLog | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline_ms: int | None = None
        self._waiting: list[tuple[Request, Callable[[], bool] | None]] = []  # The submissions that wait for the load.
        self._waiting_timer: asyncio.TimerHandle | None = None

    # Requests

    def call(self, message: Any, is_outdated: Callable[[], bool] | None = None) -> asyncio.Future[Any]:
        """Submits a request, and returns a future for its response or its error."""
        future: asyncio.Future[Any] = self._host.loop.create_future()

        def respond(response: Any) -> None:
            if future.cancelled():
                return
            if isinstance(response, RayQueueError):
                future.set_exception(response)
            else:
                future.set_result(response)

        self.submit(Request(respond, message), is_outdated)
        return future

    def submit(self, request: Request, is_outdated: Callable[[], bool] | None = None) -> None:
        """Passes a request to the state machine, after a short wait if the shard is being loaded.

        Another process can own the shard during that wait. If `is_outdated` then returns true, the request fails with
        `NotGroupCoordinator`, so that its sender repeats it.
        """
        if self.machine.is_loaded or self._leader is None or self.problem is not None:
            self.step(request)
            return
        self._waiting.append((request, is_outdated))
        if self._waiting_timer is None:
            self._waiting_timer = self._host.loop.call_later(LOAD_WAIT_S, self._release_waiting)

    def _release_waiting(self) -> None:
        if self._waiting_timer is not None:
            self._waiting_timer.cancel()
        waiting = self._waiting
        self._waiting = []
        self._waiting_timer = None
        for request, is_outdated in waiting:
            if is_outdated is not None and is_outdated():
                request.call(NotGroupCoordinator("The coordinator was still loading its state. Retry the request."))
            else:
                self.step(request)

    # The state machine

    def step(self, event: object) -> None:
        """Passes an event to the state machine and performs the effects."""
        try:
            effects = self.machine.step(event, self._sources.boot_ms(), self._sources.wall_ms())
            validate(self.machine)
        except Exception as error:
            if not isinstance(event, Replay):
                # The server would only fail one request, but the state may now differ from the log.
                self._host.on_failure(error)
            raise
        for effect in effects:
            match effect:
                case Append():
                    assert self._log is not None
                    self._log.append(effect.number, effect.records)
                case Respond():
                    effect.call(effect.response)
                case Warn():
                    log.warning("%s", effect.message)
                case _:
                    assert self._on_effect is not None
                    self._on_effect(effect)
        self._schedule_tick()

    def _schedule_tick(self) -> None:
        deadline_ms = self.machine.next_deadline_ms()
        if deadline_ms == self._timer_deadline_ms:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._timer_deadline_ms = deadline_ms
        if deadline_ms is not None:
            delay_ms = max(0, deadline_ms - self._sources.boot_ms())
            self._timer = self._host.loop.call_later(delay_ms / 1000, self._tick)

    def _tick(self) -> None:
        self._timer = self._timer_deadline_ms = None
        self.step(Tick())

    # The log

    def set_leader(self, leader: ShardLeader | None) -> None:
        """Sets the local leader of the shard's partition, or None. Every change unloads the shard."""
        if leader == self._leader:
            return
        if self._task is not None:
            self._task.cancel()
        self._leader = leader
        self.problem = None
        self._unload(None)
        self._task = None if leader is None else self._host.spawn(self._run(leader))
        if leader is None:
            self._release_waiting()

    def _unload(self, error: RayQueueError | None) -> None:
        self._log = None
        self.step(Unload(error))

    async def _run(self, leader: ShardLeader) -> None:
        """Serves the shard until the task is cancelled. After any error, it loads the shard again."""
        name = f"{self._topic}-{leader.partition}"
        failures = 0
        previous_message = ""
        retry_log = RetryLog(log)
        while self._leader is leader:
            try:
                await self._serve(leader, is_retry=failures > 0)
            except RayQueueError as error:
                if self._leader is not leader:
                    return
                was_loaded = self.machine.is_loaded
                failures = 0 if was_loaded else failures + 1
                if was_loaded:
                    retry_log.succeeded()
                message = f"Failed to {'append to' if was_loaded else 'load'} {name}: {error}"
                needs_operator = isinstance(error, UnsupportedVersion | CorruptRecord)
                is_problem = needs_operator or failures >= LOAD_FAILURES_TO_REPORT
                if not needs_operator:
                    retry_log.failed("%s", message)
                elif message != previous_message:
                    log.error("%s", message)
                previous_message = message
                self.problem = type(error)(message) if is_problem else None
                if isinstance(error, UnsupportedVersion):
                    self._unload(self.problem)
                    self._release_waiting()
                    return
                self._unload(NotGroupCoordinator(message))
                await asyncio.sleep(doubled(RELOAD_BACKOFF_S, failures, RELOAD_BACKOFF_MAX_S))

    async def _serve(self, leader: ShardLeader, is_retry: bool) -> None:
        """Loads the shard, and then commits its appends until one fails."""
        connection = await self._host.connector.connect(
            leader.host, leader.port, CONNECT_TIMEOUT_S, broker_id=leader.broker_id, incarnation=leader.incarnation
        )
        try:
            if self._leader is not leader:
                return
            shard_log = ShardLog(connection, leader, self._max_batch_bytes, self._sources.wall_ms)
            await self._load(shard_log, leader, is_retry)
            self._log = shard_log
            self.problem = None
            self.step(Loaded())
            self._release_waiting()
            while True:
                self.step(Committed(await shard_log.commit_next()))
        finally:
            connection.close()

    async def _load(self, shard_log: ShardLog, leader: ShardLeader, is_retry: bool) -> None:
        """Replays the log and fences the previous owners. Nothing is appended to a log that cannot be replayed."""
        self.step(Elected(leader.leader_epoch, leader.may_have_lost_records, leader.restore))
        async for records in shard_log.read():
            self.step(Replay(records))
        previous = self.machine.owner.generation if self.machine.owner else 0
        generation = (await shard_log.last_generation(previous) if is_retry else previous) + 1
        owner = ShardOwner(generation, leader.broker_id, self._sources.new_attempt_id(), leader.leader_epoch)
        async for records in shard_log.read(await shard_log.fence(owner)):
            self.step(Replay(records))
        if self.machine.owner != owner:
            raise NotGroupCoordinator(f"Another process has taken generation {generation}.")
        shard_log.stop_reading()
        log.info("Loaded %s-%d in generation %d", self._topic, leader.partition, generation)
