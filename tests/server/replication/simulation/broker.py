"""A simulated machine with its replica actors.

`ReplicaProcess` takes the place of `PartitionReplica`, which needs real threads, locks and sockets. It registers,
follows the metadata log and maintains the clean-shutdown file in the same order. Everything below it is the real code.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import msgspec

from rayqueue.actors.partition_replica import ShutdownState
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.log.checkpoint import CHECKPOINT_FILE, marker_path, read_checkpoint
from rayqueue.common.format.log.segment import DATA_SUFFIX
from rayqueue.common.format.log.segment_file import segment_offsets
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.api import Identity
from rayqueue.common.protocol.controller import MetadataRequest, RegisterBroker, RegisterReplicaActor
from rayqueue.common.protocol.replica import DataDirectory
from rayqueue.errors import BrokerNotAvailable, ProcessReplaced, RayQueueError
from rayqueue.server.network import scheduler as net_scheduler
from rayqueue.server.network.server import Server
from rayqueue.server.replication.apis import ReplicaApis
from rayqueue.server.replication.context import ReplicaContext, VerifyTransaction
from rayqueue.server.replication.journal import Journal
from rayqueue.server.replication.log_directories import partition_directory, stored_logs
from rayqueue.server.replication.log_health import LogHealth
from rayqueue.server.replication.replica_manager import ReplicaManager
from rayqueue.server.replication.scrubber import check_without_lock
from rayqueue.server.replication.upload_apis import UploadApis
from rayqueue.server.storage.journal_replay import JOURNALS_DIRECTORY
from rayqueue.server.storage.log import DELETED_SUFFIX, Log
from rayqueue.server.storage.quarantine import Quarantine
from tests.server.replication.simulation.checker import Checker
from tests.server.replication.simulation.coordinator import (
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
from tests.server.replication.simulation.event_loop import EventLoop, Killed
from tests.server.replication.simulation.file_system import SimulatedFiles
from tests.server.replication.simulation.transport import SimulatedConnector, TcpNetwork, simulated_server
from tests.simulation.framework import Clock, Trace

TOPIC = "t"
DIRECTORY = "/broker"
JOURNALS = f"{DIRECTORY}/{JOURNALS_DIRECTORY}"
MEMBER_TOKEN = "member"
# The sets of files that `Broker.lose_files` can remove.
FILE_LOSSES = ("directory", "log", "marker", "marker and checkpoint", "marker and last segment")
WALL_CLOCK_START_MS = 1_700_000_000_000
MAX_STARTUP_US = 60_000


def broker_registration(broker_id: int, incarnation: str, pool_size: int) -> RegisterBroker:
    directory_id, node_id = f"directory {broker_id}", f"node {broker_id}"
    return RegisterBroker(broker_id, directory_id, incarnation, "host", broker_id, node_id, pool_size)


def replica_port(broker_id: int, slot: int) -> int:
    """Returns the port of a replica actor. That of slot 0 is the broker's id, which is also its address."""
    return broker_id + 100 * slot


def log_directory(index: int) -> str:
    """Returns the directory of a partition on any broker."""
    return partition_directory(DIRECTORY, TOPIC, TOPIC_ID, index)


def _log_directory_of(function: Callable[..., Any]) -> str | None:
    """Returns the directory of the log that a job of the write pool changes or recovers, if there is one."""
    owner = getattr(function, "__self__", None)
    return owner._partition.directory if isinstance(owner, LogHealth) else getattr(owner, "directory", None)


class Broker:
    """A machine. Its disk and its clean-shutdown files outlive its processes.

    Attributes:
        pool_size: The number of replica actors that `start` starts.
        processes: The latest process of each slot.
        starts: The number of processes that have been started.
        shutdown_states: The clean-shutdown files, by pool size and slot.
        disk_latency_us: The maximum duration of a write to a log or a journal, or None while the disk hangs.
        hanging_directory: A log's directory or `JOURNALS`, in which alone the writes hang.
        loops: The event loops of all its processes.
        create_verifier: Returns the `verify_transaction` for the context of a new process.
        on_manager: Called with the loop and the manager of a new process.
        on_server: Called with the server and the manager of a new process.
    """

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
        self.files.before_sync = lambda: self._executing(ReplicaProcess.before_sync)
        self.files.during_sync = lambda: self._executing(ReplicaProcess.during_sync)
        self.files.before_uncached_read = lambda: self._executing(ReplicaProcess.before_uncached_read)
        self.pool_size = coordinator.state.brokers[broker_id].pool_size
        self.processes: list[ReplicaProcess] = []
        self.shutdown_states: dict[tuple[int, int], ShutdownState] = {}
        self.hanging_directory = ""
        self.boots = self.starts = 0
        self.normal_disk_latency_us = self.random.choice((2_000, 2_000, 20_000))
        self.disk_latency_us: int | None = self.normal_disk_latency_us
        self.loops: list[EventLoop] = []
        self.create_verifier: Callable[[EventLoop], VerifyTransaction | None] = lambda loop: None
        self.on_manager: Callable[[EventLoop, ReplicaManager], None] = lambda loop, manager: None
        self.on_server: Callable[[Server, ReplicaManager], None] = lambda server, manager: None
        network.attach(broker_id, self._receive)

    def __str__(self) -> str:
        return f"{self.broker_id}.{self.starts}"

    @property
    def process(self) -> ReplicaProcess:
        """The process of slot 0, which also stands for the broker's actor."""
        return self.processes[0]

    @property
    def alive(self) -> bool:
        return any(process.loop.alive for process in self.processes)

    @property
    def running(self) -> bool:
        return self.alive and not self.process.loop.paused

    @property
    def has_stopped_cleanly(self) -> bool:
        states = [self.shutdown_states.get(process.shutdown_file, ShutdownState()) for process in self.processes]
        return not self.alive and all(state.stopped for state in states)

    @property
    def partitions(self) -> list[Any]:
        return [partition for process in self.processes for partition in process.partitions]

    @property
    def leaderships(self) -> int:
        """The number of partitions that its processes believe to lead."""
        return sum(partition.leader is not None for partition in self.partitions) if self.alive else 0

    @property
    def journals(self) -> list[str]:
        """The names of the journals on the disk."""
        return sorted(self.files.list_directory(JOURNALS) or [])

    def journal_of(self, index: int) -> str | None:
        """Returns the name of the journal in the checkpoint of a log."""
        checkpoint = read_checkpoint(self.files, log_directory(index))
        return checkpoint and checkpoint.journal and checkpoint.journal.name

    @property
    def quarantines(self) -> list[Quarantine]:
        parent = f"{DIRECTORY}/partitions"
        names = sorted(self.files.list_directory(parent) or [])
        return [quarantine for name in names if (quarantine := Quarantine.parse(f"{parent}/{name}"))]

    def start(self) -> None:
        """Starts a process for each slot, unless one is alive."""
        if not self.alive:
            self.files.frozen = False
            self.processes = [self._start_process(slot, self.pool_size) for slot in range(self.pool_size)]

    def _start_process(self, slot: int, pool_size: int) -> ReplicaProcess:
        self.starts += 1
        self.loops.append(EventLoop(self.scheduler, self.random))
        self.trace.add(self, f"Started in slot {slot} of {pool_size}")
        return ReplicaProcess(self, self.loops[-1], slot, pool_size)

    def replace_process(self, slot: int) -> None:
        """Kills one process, whose slot a standby takes over while the others continue."""
        self.processes[slot].kill()
        self.files.frozen = False
        self.processes[slot] = self._start_process(slot, len(self.processes))

    def stop(self) -> None:
        """Starts a clean shutdown."""
        for process in self.processes:
            process.loop.spawn(process.stop())

    def restart_soon(self, max_delay_us: int = 50_000) -> None:
        """Starts the next process after a random delay, unless another one is started earlier."""
        starts = self.starts
        self.scheduler.after(self.random.randint(1_000, max_delay_us), lambda: starts == self.starts and self.start())

    def kill(self) -> None:
        """Kills all processes."""
        for process in self.processes:
            process.kill()

    def lose_power(self, may_lose_acknowledged: bool) -> None:
        """Stops the machine without notice to its peers, and loses a part of what is not durable."""
        self.trace.add(self, "Lost power")
        for process in self.processes:
            process.loop.kill()
        self.files.frozen = True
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
        self.shutdown_states.clear()
        for replica in self.replicas:
            replica.forget_log()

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
            self.shutdown_states.clear()
        for replica in self.replicas if loss == "directory" else [self.replicas[index]]:
            replica.lost_in_start, replica.recovering = self.starts, True
            replica.synced_offset = 0
            if loss in ("directory", "log"):
                replica.forget_log()

    def shorten_log(self, index: int, end: int) -> None:
        """Removes the records from `end` on while the broker is stopped, and leaves files that pass every check."""
        replica, directory = self.replicas[index], log_directory(index)
        self.files.frozen = False
        config = TopicConfig.parse({})
        log = Log.open(self.files, directory, self.checker.schemas, config, marker_path(directory), unclean=False)
        replica.end = log.truncate(end)
        replica.synced_offset = min(replica.synced_offset, replica.end)
        log.close()
        replica.shortened = replica.recovering = True

    def _receive(self, message: Response | MetadataBatch) -> None:
        if isinstance(message, Response):
            message.respond(message.response)
        else:
            for process in self.processes:
                process.receive(message)

    def _executing(self, hook: Callable[[ReplicaProcess], None]) -> None:
        """Calls a method of the process on whose executor the current file operation runs."""
        if process := next((one for one in self.processes if one.loop.executing is not None), None):
            hook(process)

    def _directory_renamed(self, source: str, target: str) -> None:
        for replica in self.replicas:
            directory, partition = log_directory(replica.index), replica.partition
            is_hosted = partition in self.partitions
            if source == directory and is_hosted and partition.health.suspect:
                self.checker.quarantining(replica)
            elif source == directory:
                self.checker.deleting_log(replica)
            elif target == directory + DELETED_SUFFIX:
                self.checker.deleting_quarantine(replica)


class ReplicaProcess:
    """One incarnation of a replica actor.

    Attributes:
        shutdown_file: Its key in `Broker.shutdown_states`.
        delayed_metadata: While this is a list, it collects the batches of the metadata log instead of applying them.
    """

    def __init__(self, broker: Broker, loop: EventLoop, slot: int, pool_size: int) -> None:
        self.loop = loop
        self.shutdown_file = pool_size, slot
        self.incarnation = str(broker)
        self.manager: ReplicaManager | None = None
        self.delayed_metadata: list[MetadataBatch] | None = None
        self._broker = broker
        self._slot = slot
        self._pool_size = pool_size
        self._port = replica_port(broker.broker_id, slot)
        self._state = ClusterState()
        self._index = 0
        self._log_failed = False
        self._stopping = False
        self._shutdown_state = ShutdownState()
        self._shutdown_file_lock = asyncio.Lock()
        loop.executor_delay_us = self._executor_delay_us
        loop.after_step = self._check_invariants
        self._main = loop.spawn(self._run())

    @property
    def partitions(self) -> list[Any]:
        return [] if self.manager is None else list(self.manager.partitions.values())

    async def _run(self) -> None:
        broker, broker_id = self._broker, self._broker.broker_id
        await asyncio.sleep(broker.random.randint(1_000, MAX_STARTUP_US) / 1e6)
        state = broker.shutdown_states.get(self.shutdown_file, ShutdownState()).restarted(str(broker.boots), 0)
        broker.shutdown_states[self.shutdown_file] = self._shutdown_state = state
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
        self.loop.serial_executors[context.journal_pool] = deque()
        connector = SimulatedConnector(broker.network, broker_id, self.loop, MEMBER_TOKEN)
        manager = self.manager = ReplicaManager(
            context, self._slot, self._pool_size, connector, self._call, self._on_log_failure
        )
        manager.unclean_start = state.unclean
        broker.on_manager(self.loop, manager)
        manager._cleaning._cleaner.throttle = lambda size: self._maybe_preempt(0.1)
        identity = Identity("replica", "", broker_id, self.incarnation)
        scheduler = net_scheduler.FairScheduler(self.loop.time, self.loop.time)
        self._server = simulated_server(identity, MEMBER_TOKEN, scheduler)
        ReplicaApis(manager, self._server, DataDirectory(DIRECTORY, ""))
        UploadApis(manager, AsyncMock()).register(self._server)
        broker.on_server(self._server, manager)
        broker.network.listeners[self._port] = self.loop, self._server
        broker.network.machines[self._port] = broker_id

        # The manager must ignore metadata from before its registration, which belongs to the previous process.
        manager.apply_metadata(broker.coordinator.state, [], True)
        if not self._slot:
            self.loop.spawn(self._register(broker_registration(broker_id, self.incarnation, self._pool_size)))
        registration = RegisterReplicaActor(
            broker_id, self._slot, self.incarnation, "host", self._port, self._pool_size
        )
        registration.unclean, registration.previous_incarnation = state.unclean, state.incarnation
        registration.logs, registration.unmarked_logs = stored_logs(broker.files, DIRECTORY)
        await self._register(registration)
        self._update_shutdown_state(incarnation=self.incarnation)
        broker.shutdown_states = {key: one for key, one in broker.shutdown_states.items() if key[0] == self._pool_size}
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
            del self._broker.network.listeners[self._port]
            if await self.manager.close():
                await self._update_shutdown_state(stopped=True, unclean=False)
        self.kill()

    def kill(self) -> None:
        """Ends the process. The kernel keeps its page cache and closes its connections."""
        broker = self._broker
        if self.loop.alive:
            broker.trace.add(self.incarnation, "Killed")
            self.loop.kill()
            broker.files.frozen = not broker.alive
            for transport in broker.network.transports(broker.broker_id, self.loop):
                transport.shut_down()
            broker.network.send(broker.broker_id, COORDINATOR, Disconnected(self.incarnation))

    # The connection to the coordinator

    async def _call(self, api: Any, request: Any, timeout_s: float) -> Any:
        """Sends a request to the controller. A lost message looks like a connection that breaks after a while."""
        broker, future = self._broker, self.loop.create_future()

        def respond(response: Any) -> None:
            if not future.done():
                future.set_result(response)

        message = Request(broker.broker_id, request, partial(self.loop.call_soon, respond))
        broker.network.send(broker.broker_id, COORDINATOR, message)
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

    def receive(self, message: MetadataBatch) -> None:
        """Handles a batch of the metadata log, which may be meant for another process."""
        if self.delayed_metadata is not None:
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
        if self._state.incarnation_of((self._broker.broker_id, self._slot)) != self.incarnation:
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
                await self.loop.run_in_executor(
                    None, lambda: self._broker.shutdown_states.update({self.shutdown_file: state})
                )

        return self.loop.spawn(write())

    # Threads

    def _executor_delay_us(self, executor: Any, function: Callable[..., Any]) -> int | None:
        broker = self._broker
        limit_us: int | None = broker.normal_disk_latency_us
        if self.manager is not None:
            context = self.manager.context
            if executor in (context.write_pool, context.journal_pool):
                directory = JOURNALS if executor is context.journal_pool else _log_directory_of(function)
                limit_us = None if directory == broker.hanging_directory else broker.disk_latency_us
        return None if limit_us is None else int(broker.random.random() * limit_us)

    def _maybe_preempt(self, probability: float, max_us: int = 20_000) -> None:
        """Lets the rest of the simulation continue in the middle of a function that runs on an executor."""
        broker = self._broker
        if broker.random.random() < probability:
            function, self.loop.executing = self.loop.executing, None
            broker.scheduler.sleep(broker.random.randint(1, max_us))
            self.loop.executing = function
            if not self.loop.alive:
                raise Killed

    def before_sync(self) -> None:
        """Lets the simulation continue while a frame or a replay is not durable yet. Neither holds a log's lock."""
        if isinstance(getattr(self.loop.executing, "__self__", None), (Journal, LogHealth)):
            self._maybe_preempt(0.2)

    def during_sync(self) -> None:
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

    def before_uncached_read(self) -> None:
        """Lets the log change during a read that holds no lock. The read is slow if a truncation may be near."""
        if self.loop.executing is check_without_lock:
            logs = [partition.log for partition in self.partitions if partition.log is not None]
            has_uncommitted_segment = any(one.base_offset > log.high_watermark for log in logs for one in log.segments)
            self._maybe_preempt(0.3, 1_500_000 if has_uncommitted_segment else 20_000)

    def _check_invariants(self) -> None:
        for partition in self.partitions:
            self._broker.checker.observe(partition)
