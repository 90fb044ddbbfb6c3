"""A simulated machine with one replica actor.

`ReplicaProcess` takes the place of `PartitionReplica`, which needs real threads, locks and sockets. It registers,
follows the metadata log and maintains the clean-shutdown file in the same order. Everything below it is the real code.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock

import msgspec

from rayqueue.actors.partition_replica import ShutdownState
from rayqueue.config.topic import TopicConfig
from rayqueue.errors import BrokerNotAvailable, ProcessReplaced, RayQueueError
from rayqueue.format.log.checkpoint import CHECKPOINT_FILE, marker_path
from rayqueue.format.log.segment import DATA_SUFFIX
from rayqueue.format.log.segment_file import segment_offsets
from rayqueue.metadata.state import ClusterState
from rayqueue.protocol.api import Identity
from rayqueue.protocol.controller import MetadataRequest, RegisterBroker, RegisterReplicaActor
from rayqueue.protocol.replica import DataDirectory
from rayqueue.server.network import scheduler as net_scheduler
from rayqueue.server.network.server import Server
from rayqueue.server.replication.apis import ReplicaApis
from rayqueue.server.replication.context import ReplicaContext, VerifyTransaction
from rayqueue.server.replication.replica_manager import ReplicaManager, partition_directory, stored_logs
from rayqueue.server.replication.scrubber import check_without_lock
from rayqueue.server.replication.upload_apis import UploadApis
from rayqueue.server.storage.log import DELETED_SUFFIX, Log
from rayqueue.server.storage.quarantine import Quarantine
from tests.replication.simulation.checker import Checker
from tests.replication.simulation.coordinator import (
    COORDINATOR,
    HEARTBEAT_INTERVAL_US,
    TOPIC_ID,
    Coordinator,
    Disconnected,
    Heartbeat,
    MetadataBatch,
    Request,
    Response,
)
from tests.replication.simulation.event_loop import EventLoop, Killed
from tests.replication.simulation.file_system import SimulatedFiles
from tests.replication.simulation.transport import SimulatedConnector, TcpNetwork
from tests.simulation.framework import Clock, Trace

TOPIC = "t"
DIRECTORY = "/broker"
MEMBER_TOKEN = "member"
# The sets of files that `Broker.lose_files` can remove.
FILE_LOSSES = ("directory", "log", "marker", "marker and checkpoint", "marker and last segment")
WALL_CLOCK_START_MS = 1_700_000_000_000
MAX_STARTUP_US = 60_000


def broker_registration(broker_id: int, incarnation: str) -> RegisterBroker:
    """Returns the registration of a broker with one slot."""
    return RegisterBroker(broker_id, f"directory {broker_id}", incarnation, "host", broker_id, f"node {broker_id}", 1)


def log_directory(index: int) -> str:
    """Returns the directory of a partition on any broker."""
    return partition_directory(DIRECTORY, TOPIC, TOPIC_ID, index)


class Broker:
    """A machine. Its disk and its clean-shutdown file outlive its processes.

    Attributes:
        starts: The number of processes that have been started.
        disk_latency_us: The maximum duration of an operation on the write pool, or None while the disk hangs.
        loops: The event loops of all its processes. The last one is the current one.
        create_verifier: Returns the `verify_transaction` for the context of a new process.
        on_manager: Called with the loop and the manager of a new process.
        on_server: Called with the server and the manager of a new process.
    """

    process: ReplicaProcess

    def __init__(
        self, broker_id: int, network: TcpNetwork, trace: Trace, coordinator: Coordinator, checker: Checker
    ) -> None:
        self.broker_id = broker_id
        self.network, self.scheduler, self.random = network, network.scheduler, network.random
        self.trace = trace
        self.checker = checker
        self.coordinator = coordinator
        self.clock = Clock(self.scheduler, wall_offset_ms=WALL_CLOCK_START_MS)
        self.files = SimulatedFiles(self.random, self.clock.wall_ms)
        self.files.format(DIRECTORY)
        self.files.on_rename = self._directory_renamed
        self.replicas = [replica for (owner, _), replica in checker.replicas.items() if owner == broker_id]
        self.shutdown_state = ShutdownState()
        self.boots = self.starts = 0
        self.normal_disk_latency_us = self.random.choice((2_000, 2_000, 20_000))
        self.disk_latency_us: int | None = self.normal_disk_latency_us
        self.loops: list[EventLoop] = []
        self.create_verifier: Callable[[EventLoop], VerifyTransaction | None] = lambda loop: None
        self.on_manager: Callable[[EventLoop, ReplicaManager], None] = lambda loop, manager: None
        self.on_server: Callable[[Server, ReplicaManager], None] = lambda server, manager: None
        network.attach(broker_id, lambda message: self.process.receive(message))

    def __str__(self) -> str:
        return f"{self.broker_id}.{self.starts}"

    @property
    def alive(self) -> bool:
        return bool(self.loops) and self.loops[-1].alive

    @property
    def running(self) -> bool:
        return self.alive and not self.loops[-1].paused

    @property
    def leaderships(self) -> int:
        """The number of partitions that its process believes to lead."""
        return sum(partition.leader is not None for partition in self.process.partitions) if self.alive else 0

    @property
    def quarantines(self) -> list[Quarantine]:
        parent = f"{DIRECTORY}/partitions"
        names = sorted(self.files.list_directory(parent) or [])
        return [quarantine for name in names if (quarantine := Quarantine.parse(f"{parent}/{name}"))]

    def start(self) -> None:
        """Starts a process, unless one is alive."""
        if not self.alive:
            self.starts += 1
            self.files.frozen = False
            self.loops.append(EventLoop(self.scheduler, self.random))
            self.process = ReplicaProcess(self, self.loops[-1])
            self.trace.add(self, "Started")

    def restart_soon(self, max_delay_us: int = 50_000) -> None:
        """Starts the next process after a random delay, unless another one is started earlier."""
        starts = self.starts
        self.scheduler.after(self.random.randint(1_000, max_delay_us), lambda: starts == self.starts and self.start())

    def kill(self) -> None:
        """Kills the process. The kernel keeps its page cache and closes its connections."""
        if self.alive:
            self._end_process("Killed")
            for transport in self.network.transports(self.broker_id):
                transport.shut_down()
            self.network.send(self.broker_id, COORDINATOR, Disconnected(str(self)))

    def lose_power(self, may_lose_acknowledged: bool) -> None:
        """Stops the machine without notice to its peers, and loses a part of what is not durable."""
        self._end_process("Lost power")
        for transport in self.network.transports(self.broker_id):
            transport.break_silently()
        self.boots += 1
        self.files.lose_power()
        if may_lose_acknowledged:
            for replica in self.replicas:
                replica.lost_in_start, replica.recovering = self.starts, True

    def lose_disk(self) -> None:
        """Stops the machine and replaces its disk by an empty one."""
        self.lose_power(may_lose_acknowledged=True)
        self.files.format(DIRECTORY)
        self.shutdown_state = ShutdownState()
        for replica in self.replicas:
            replica.damaged, replica.start, replica.end = False, 0, 0

    def lose_files(self, index: int, loss: str) -> None:
        """Removes one of the `FILE_LOSSES` of a partition while the broker is stopped. Each includes the marker."""
        directory = log_directory(index)
        names = sorted(self.files.list_directory(directory) or [])
        segments = [f"{base:020d}" for base in segment_offsets(names, DATA_SUFFIX)]
        lost_names = {
            "marker and checkpoint": [CHECKPOINT_FILE],
            "marker and last segment": [name for name in names if name.startswith(tuple(segments[-1:]))],
        }
        paths = [marker_path(directory), *(f"{directory}/{name}" for name in lost_names.get(loss, []))]
        for path in [*paths, directory] if loss == "log" else paths:
            if any(self.files.walk(path)):
                self.files.unlink_durably(path)
        if loss == "directory":
            self.files.format(DIRECTORY)
            self.shutdown_state = ShutdownState()
        for replica in self.replicas if loss == "directory" else [self.replicas[index]]:
            replica.lost_in_start, replica.recovering = self.starts, True
            if loss in ("directory", "log"):
                replica.damaged, replica.start, replica.end = False, 0, 0

    def shorten_log(self, index: int, end: int) -> None:
        """Removes the records from `end` on while the broker is stopped, and leaves files that pass every check."""
        replica, directory = self.replicas[index], log_directory(index)
        self.files.frozen = False
        config = TopicConfig.parse({})
        log = Log.open(self.files, directory, self.checker.schemas, config, marker_path(directory), unclean=False)
        replica.end = log.truncate(end)
        log.close()
        replica.shortened = replica.recovering = True

    def _end_process(self, reason: str) -> None:
        self.trace.add(self, reason)
        self.process.loop.kill()
        self.files.frozen = True

    def _directory_renamed(self, source: str, target: str) -> None:
        for replica in self.replicas:
            directory, partition = log_directory(replica.index), replica.partition
            is_hosted = partition in self.process.partitions
            if source == directory and is_hosted and partition.health.suspect:
                self.checker.quarantining(replica)
            elif source == directory:
                self.checker.deleting_log(replica)
            elif target == directory + DELETED_SUFFIX:
                self.checker.deleting_quarantine(replica)


class ReplicaProcess:
    """One incarnation of a replica actor.

    Attributes:
        delayed_metadata: While this is a list, it collects the batches of the metadata log instead of applying them.
    """

    def __init__(self, broker: Broker, loop: EventLoop) -> None:
        self.loop = loop
        self.incarnation = str(broker)
        self.manager: ReplicaManager | None = None
        self.delayed_metadata: list[MetadataBatch] | None = None
        self._broker = broker
        self._state = ClusterState()
        self._index = 0
        self._log_failed = False
        self._stopping = False
        self._shutdown_state = ShutdownState()
        self._shutdown_file_lock = asyncio.Lock()
        loop.executor_delay_us = self._executor_delay_us
        broker.files.during_sync = self._during_sync
        broker.files.before_uncached_read = self._before_uncached_read
        loop.after_step = self._check_invariants
        self._main = loop.spawn(self._run())

    @property
    def partitions(self) -> list[Any]:
        return [] if self.manager is None else list(self.manager.partitions.values())

    async def _run(self) -> None:
        broker, broker_id = self._broker, self._broker.broker_id
        await asyncio.sleep(broker.random.randint(1_000, MAX_STARTUP_US) / 1e6)
        state = broker.shutdown_state = self._shutdown_state = broker.shutdown_state.restarted(str(broker.boots), 0)
        context = ReplicaContext(
            broker_id,
            self.incarnation,
            broker.coordinator.config,
            broker.files,
            DIRECTORY,
            lambda: broker.clock.wall_ms() / 1000,
            clock=self.loop.time,
            verify_transaction=broker.create_verifier(self.loop),
        )
        connector = SimulatedConnector(broker.network, broker_id, self.loop, MEMBER_TOKEN)
        manager = self.manager = ReplicaManager(context, 0, connector, self._call, self._on_log_failure)
        manager.unclean_start = state.unclean
        broker.on_manager(self.loop, manager)
        manager._cleaner.throttle = lambda size: self._maybe_preempt(0.1)
        identity = Identity("replica", "", broker_id, self.incarnation)
        scheduler = net_scheduler.FairScheduler(self.loop.time, self.loop.time)
        self._server = Server(identity, client_token=None, member_token=MEMBER_TOKEN, scheduler=scheduler)
        ReplicaApis(manager, self._server, DataDirectory(DIRECTORY, ""))
        UploadApis(manager, AsyncMock()).register(self._server)
        broker.on_server(self._server, manager)
        broker.network.listeners[broker_id] = self.loop, self._server

        # The manager must ignore metadata from before its registration, which belongs to the previous process.
        manager.apply_metadata(broker.coordinator.state, [], True)
        self.loop.spawn(self._register(broker_registration(broker_id, self.incarnation)))
        registration = RegisterReplicaActor(broker_id, 0, self.incarnation, "host", broker_id, 1)
        registration.unclean, registration.previous_incarnation = state.unclean, state.incarnation
        registration.logs, registration.unmarked_logs = stored_logs(broker.files, DIRECTORY)
        await self._register(registration)
        self._update_shutdown_state(incarnation=self.incarnation)
        self._send_heartbeat()

    async def _register(self, request: Any) -> None:
        while True:
            try:
                await self._call(None, request, 1.0)
                return
            except ProcessReplaced:
                self._exit_replaced()
                await self.loop.create_future()
            except RayQueueError:
                await asyncio.sleep(0.02)

    def _exit_replaced(self) -> None:
        """Restarts, because a late registration of a dead process has replaced this one."""
        self._broker.kill()
        self._broker.restart_soon()

    async def stop(self) -> None:
        """Shuts down cleanly."""
        if self._stopping:
            return
        self._stopping = True
        self._main.cancel()
        if self.manager is not None:
            self._server.close()
            del self._broker.network.listeners[self._broker.broker_id]
            if await self.manager.close():
                await self._update_shutdown_state(stopped=True, unclean=False)
        self._broker.kill()

    # The connection to the coordinator

    async def _call(self, api: Any, request: Any, timeout_s: float) -> Any:
        """Sends a request to the controller. A lost message looks like a connection that breaks after a while."""
        broker, future = self._broker, self.loop.create_future()

        def respond(response: Any) -> None:
            if not future.done():
                future.set_result(response)

        broker.network.send(broker.broker_id, COORDINATOR, Request(broker.broker_id, request, respond))
        timer = self.loop.call_later(broker.random.uniform(0.05, 0.5), respond, BrokerNotAvailable("No response."))
        response = await future
        timer.cancel()
        if isinstance(response, RayQueueError):
            raise response
        return response

    async def catch_up(self) -> None:
        """Acts like `catch_up_with_metadata`."""
        response = await self._call(None, MetadataRequest([]), 1.0)
        deadline_s = self.loop.time() + 1.0
        while self._index < response.index:
            if self.loop.time() > deadline_s:
                raise BrokerNotAvailable("The metadata is behind.")
            await asyncio.sleep(0.01)

    def _send_heartbeat(self) -> None:
        broker_id = self._broker.broker_id
        if not self._stopping:
            self._broker.network.send(broker_id, COORDINATOR, Heartbeat(broker_id, self.incarnation, self._index))
            self.loop.call_later(HEARTBEAT_INTERVAL_US / 1e6, self._send_heartbeat)

    def receive(self, message: Response | MetadataBatch) -> None:
        """Handles a message from the coordinator."""
        if isinstance(message, Response):
            self.loop.call_soon(message.respond, message.response)
        elif self.delayed_metadata is not None:
            self.delayed_metadata.append(message)
        elif message.incarnation == self.incarnation:
            self.loop.call_soon(self._load_metadata, message)

    def release_metadata(self) -> None:
        """Applies the delayed batches, one after the other."""
        batches, self.delayed_metadata = self.delayed_metadata or [], None
        for position, batch in enumerate(batches):
            self._broker.scheduler.after(position * 5_000, self.receive, batch)

    def _load_metadata(self, batch: MetadataBatch) -> None:
        manager = self.manager
        if manager is None or self._stopping or not batch.start <= self._index < batch.end:
            return
        is_snapshot = not batch.start
        records = list(batch.records if is_snapshot else batch.records[self._index - batch.start :])
        if is_snapshot:
            self._state = ClusterState()
        self._state.replay_all(records)
        self._index = batch.end
        self._broker.trace.add(self.incarnation, f"Loaded the metadata log up to index {batch.end}")
        if self._state.incarnation_of((self._broker.broker_id, 0)) != self.incarnation:
            self._exit_replaced()
            return
        manager.apply_metadata(self._state, records, is_snapshot)
        manager.when_opened(self._logs_opened)
        if self._broker.coordinator.tracks_progress:
            broker_id = self._broker.broker_id
            self._broker.network.send(broker_id, COORDINATOR, Heartbeat(broker_id, self.incarnation, self._index))

    # The clean-shutdown file

    def _logs_opened(self) -> None:
        if self.manager.unclean_start and all(partition.log is not None for partition in self.partitions):
            self.manager.unclean_start = False
            self._update_shutdown_state(unclean=False)

    def _on_log_failure(self) -> None:
        self._log_failed = True
        self._update_shutdown_state()

    def _update_shutdown_state(self, **changes: Any) -> asyncio.Task[None]:
        if self._log_failed:
            changes["unclean"] = True
        state = self._shutdown_state = msgspec.structs.replace(self._shutdown_state, **changes)

        async def write() -> None:
            async with self._shutdown_file_lock:
                await self.loop.run_in_executor(None, setattr, self._broker, "shutdown_state", state)

        return self.loop.spawn(write())

    # Threads

    def _executor_delay_us(self, executor: Any) -> int | None:
        broker = self._broker
        is_write = self.manager is not None and executor is self.manager.context.write_pool
        limit_us = broker.disk_latency_us if is_write else broker.normal_disk_latency_us
        return None if limit_us is None else int(broker.random.random() * limit_us)

    def _maybe_preempt(self, probability: float, max_us: int = 20_000) -> None:
        """Lets the rest of the simulation continue in the middle of a function that runs on an executor."""
        broker = self._broker
        if broker.random.random() < probability:
            broker.scheduler.sleep(broker.random.randint(1, max_us))
            if not self.loop.alive:
                raise Killed

    def _during_sync(self) -> None:
        # The simulation has one thread, so the log's lock would not exclude the cleaner or the rebuild of an index.
        function, broker = self.loop.executing, self._broker
        needs_lock = broker.checker.compacted or any(replica.damaged for replica in broker.replicas)
        if getattr(function, "__func__", None) is Log.flush and not needs_lock:
            # The compression takes that lock too, so it waits for the end of the flush.
            context, blocked = self.manager.context, self.loop.blocked_executors
            self.loop.blocked_executors = [context.compression_pool, context.urgent_compression_pool]
            try:
                self._maybe_preempt(0.2)
            finally:
                self.loop.blocked_executors = blocked

    def _before_uncached_read(self) -> None:
        """Lets the log change during a read that holds no lock. The read is slow if a truncation may be near."""
        if self.loop.executing is check_without_lock:
            logs = [partition.log for partition in self.partitions if partition.log is not None]
            has_uncommitted_segment = any(one.base_offset > log.high_watermark for log in logs for one in log.segments)
            self._maybe_preempt(0.3, 1_500_000 if has_uncommitted_segment else 20_000)
            self.loop.executing = check_without_lock

    def _check_invariants(self) -> None:
        for partition in self.partitions:
            self._broker.checker.observe(partition)
