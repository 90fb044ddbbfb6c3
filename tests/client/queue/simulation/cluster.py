"""The brokers of the share simulation. Each has a process that leads partitions, and a share coordinator.

A leader's process runs the real `Server`, `ShareApis`, `SharePartitionManager`, `ActiveSharePartition` and
`SharePartition`, and for a queue also the `QueueLeader`. Models replace the partitions, their reader, the writer of
dead letters and the `ShardClient`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, NamedTuple

import msgspec

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.names import SHARE_STATE_TOPIC
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.batch_header import DELAYED_BATCH, BatchHeader, pack_entry
from rayqueue.common.format.log.batches import Entries, unpack_entries
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.metadata.records import ConfigRecord, GroupConfigRecord, PartitionRecord, TopicRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.api import Identity
from rayqueue.common.protocol.controller import MetadataResponse, PartitionInfo, TopicInfo
from rayqueue.common.protocol.share import WRITE_SHARE_STATE, StateBatch
from rayqueue.errors import NotEnoughReplicas, NotLeaderOrFollower, RayQueueError
from rayqueue.server.network.scheduler import FairScheduler
from rayqueue.server.replication.context import ReplicaContext
from rayqueue.server.replication.partition import FetchIsolation, ReadBounds
from rayqueue.server.share.active_partition import ShareServices
from rayqueue.server.share.apis import ShareApis
from rayqueue.server.share.coordinator import ShareCoordinatorShard
from rayqueue.server.share.manager import SharePartitionManager, ShareSession
from rayqueue.server.share.reader import Piece
from rayqueue.server.share.share_partition import SharePartition
from tests.client.queue.simulation.checker import Checker, Task
from tests.server.replication.simulation.event_loop import EventLoop
from tests.server.replication.simulation.transport import TcpNetwork, simulated_server
from tests.simulation.framework import Clock, Trace
from tests.simulation.runtime.coordinators import Coordinators
from tests.simulation.runtime.leaders import Leaders
from tests.simulation.runtime.process import CoordinatorProcess

GROUP = TOPIC = "tasks"  # The group of a queue has the name of its topic.
TOPIC_ID = TOPIC.encode().ljust(16, b".")
BROKER_IDS = [1, 2, 3]
SEGMENT_OFFSETS = 3
WALL_CLOCK_START_MS = 1_700_000_000_000
BROKER_CONFIG = BrokerConfig.parse({"group.disconnect.grace.ms": 500})


class Records(NamedTuple):
    """The content of a delivery. It takes the place of the Arrow message.

    Attributes:
        read_us: The time at which the leader has read the records. Their locks last from then on.
    """

    first_offset: int
    end_offset: int
    leader_epoch: int
    read_us: int


@dataclass
class TaskLog:
    """The committed offsets of one partition.

    Attributes:
        leaders: The leader of each epoch.
        epoch_ends: The offset at which each past epoch has ended.
        elected_us: The time at which the current epoch has begun.
        gaps: The offsets that have no record.
        delayed: The headers of the batches that were put with a delay.
        start_offset: The offset below which a queue has deleted its records.
        freed: The later offsets whose records it has freed.
        read_us: The maximum duration of a read.
    """

    leaders: list[int]
    end_offset: int = 0
    epoch_ends: list[int] = field(default_factory=list)
    elected_us: int = 0
    gaps: set[int] = field(default_factory=set)
    delayed: list[BatchHeader] = field(default_factory=list)
    start_offset: int = 0
    freed: set[int] = field(default_factory=set)
    read_us: int = 2_000

    @property
    def leader_epoch(self) -> int:
        return len(self.leaders) - 1


class Cluster:
    """The brokers and the metadata.

    Attributes:
        is_queue: Whether the topic is a queue.
        config: The settings of the group.
        uninformed: The leaders' processes that receive no metadata. A deposed leader among them keeps serving.
        is_repaired: Whether the workers can process the records that otherwise fail or kill them.
        dead_letter_fault_rate: The probability that a write of dead letters fails.
        failed_dead_letters: The number of writes that this rate has affected.
    """

    def __init__(
        self,
        network: TcpNetwork,
        trace: Trace,
        checker: Checker,
        partition_count: int,
        settings: Mapping[str, object],
        is_queue: bool = False,
    ) -> None:
        self.network, self.scheduler, self.random = network, network.scheduler, network.random
        self.trace, self.checker = trace, checker
        self.logs = [TaskLog([self.random.choice(BROKER_IDS[:2])]) for _ in range(partition_count)]
        self.is_queue = is_queue
        self.metadata = ClusterState()
        self.metadata.replay(TopicRecord(TOPIC, TOPIC_ID, SchemaDefinition()))
        if is_queue:
            self.metadata.replay(ConfigRecord(TOPIC_ID, "queue.enable", "true"))
        for index in range(partition_count):
            self.metadata.replay(PartitionRecord(TOPIC_ID, index, BROKER_IDS, 0, BROKER_IDS, [], 1, 0, 0))
        self.metadata.replay(GroupConfigRecord(GROUP, {name: str(value) for name, value in settings.items()}))
        self.config = self.metadata.group_config(GROUP)
        self.clocks = {broker: Clock(self.scheduler, wall_offset_ms=WALL_CLOCK_START_MS) for broker in BROKER_IDS}
        self.uninformed: set[LeaderProcess] = set()
        self.is_repaired = False
        self.dead_letter_fault_rate = 0.0
        self.failed_dead_letters = 0
        self.loops: list[EventLoop] = []
        self.leaders: dict[int, LeaderProcess] = {}
        state_leaders = Leaders(self.scheduler, self.random, BROKER_IDS)
        self.coordinators = Coordinators(state_leaders, [SHARE_STATE_TOPIC], self.clocks, _add_share_coordinator)
        for broker_id in BROKER_IDS:
            self.start_leader(broker_id)

    def close(self) -> None:
        """Ends all processes, and releases their tasks."""
        for loop in self.loops:
            loop.kill()
        self.coordinators.close()
        for loop in self.loops:
            loop.close()

    def new_loop(self) -> EventLoop:
        """Returns the event loop of a new process."""
        self.loops.append(EventLoop(self.scheduler, self.random))
        return self.loops[-1]

    def kill(self, address: object, loop: EventLoop) -> None:
        """Kills a leader or a worker. The kernel closes its connections."""
        loop.kill()
        for transport in self.network.transports(address):
            transport.shut_down()

    def start_leader(self, broker_id: int) -> None:
        self.leaders[broker_id] = LeaderProcess(self, broker_id)
        for index in self.led_by(broker_id):  # A restarted leader never resumes its epoch.
            self.elect(index, broker_id)

    def led_by(self, broker_id: int) -> list[int]:
        """Returns the partitions that a broker leads."""
        return [index for index, log in enumerate(self.logs) if log.leaders[-1] == broker_id]

    def elect(self, index: int, broker_id: int) -> None:
        """Starts a new leader epoch of a partition."""
        log = self.logs[index]
        log.epoch_ends.append(log.end_offset)
        log.leaders.append(broker_id)
        log.elected_us = self.scheduler.now_us
        self.trace.add("controller", f"Broker {broker_id} leads partition {index} in epoch {log.leader_epoch}")
        self.publish_metadata()

    def describe(self) -> MetadataResponse:
        """Returns the metadata for a client. The port of a leader is its broker id."""
        partitions = [
            PartitionInfo(index, log.leaders[-1], log.leader_epoch, BROKER_IDS, BROKER_IDS, "host", log.leaders[-1], "")
            for index, log in enumerate(self.logs)
        ]
        topic = TopicInfo(TOPIC, TOPIC_ID, SchemaDefinition(), {}, partitions)
        return MetadataResponse("cluster", sum(log.leader_epoch for log in self.logs), [], "", 0, -1, [topic])

    def is_connected_since(self, worker: str, time_us: int) -> bool:
        """Returns whether no connection of a worker has ended since a time."""
        return self.network.last_close_us.get(worker, -1) < time_us

    def publish_metadata(self) -> None:
        """Passes the current leaders and high watermarks to the processes."""
        for process in self.leaders.values():
            if process not in self.uninformed and process.loop.alive:
                process.loop.call_soon(process.update_partitions)

    def produce(self, index: int, count: int) -> None:
        """Commits records, and sometimes an offset without a record."""
        log = self.logs[index]
        if self.random.random() < 0.1:
            log.gaps.add(log.end_offset)
        log.end_offset += count
        self.publish_metadata()

    def put_delayed(self, delay_ms: int) -> None:
        """Commits one delayed item, if the leader of the queue accepts it."""
        process = self.leaders[self.logs[0].leaders[-1]]
        if process.loop.alive and not process.loop.paused and process not in self.uninformed:
            process.loop.call_soon(process.append_delayed, delay_ms)


def _add_share_coordinator(process: CoordinatorProcess) -> None:
    process.add_runtime(SHARE_STATE_TOPIC, ShareCoordinatorShard)


def group_shard(process: CoordinatorProcess) -> Any:
    """Returns the group's `Shard` in a coordinator's process."""
    return process.runtimes[SHARE_STATE_TOPIC].shard_for(GROUP)


class ModelLeader:
    """The role of a leader in one epoch. Freeing a range removes its records from every replica."""

    def __init__(self, log: TaskLog) -> None:
        self.finished_ranges: list[tuple[int, int]] = []
        self._log = log

    def free_finished(self, ranges: list[tuple[int, int]]) -> None:
        self.finished_ranges = ranges
        for first, end in ranges:
            self._log.freed.update(range(first, end))


class ModelPartition:
    """Has the attributes of a `Partition` that a share partition uses."""

    def __init__(self, index: int, log: TaskLog, config: TopicConfig) -> None:
        self.config = config
        self.index, self.key, self.log = index, (TOPIC_ID, index), log
        self.topic = SimpleNamespace(name=TOPIC, traffic=SimpleNamespace(records_out=0, bytes_out=0))
        self.size_bytes = 0
        self.leader: ModelLeader | None = None
        self.leader_epoch, self.log_start_offset, self.end_offset = -1, 0, 0
        self._consumers: list[Any] = []

    def __str__(self) -> str:
        return f"{TOPIC}-{self.index}"

    def update(self, broker_id: int) -> None:
        """Adopts the current leader epoch and high watermark."""
        log = self.log
        if (self.leader_epoch, self.end_offset) == (log.leader_epoch, log.end_offset):
            return
        self.log_start_offset = log.start_offset
        if self.leader_epoch != log.leader_epoch:
            self.leader = ModelLeader(log) if log.leaders[-1] == broker_id else None
        self.leader_epoch, self.end_offset = log.leader_epoch, log.end_offset
        for consumer in self._consumers:
            consumer.wake()

    def add_consumer(self, consumer: Any) -> None:
        self._consumers.append(consumer)

    def remove_consumer(self, consumer: Any) -> None:
        self._consumers.remove(consumer)

    def not_leader_error(self) -> RayQueueError:
        return NotLeaderOrFollower(f"This process does not lead partition {self}.")

    def leader_log(self) -> ModelPartition:
        if self.leader is None:
            raise self.not_leader_error()
        return self

    def read_bounds(self, isolation: FetchIsolation) -> ReadBounds:
        return ReadBounds(self.log_start_offset, self.end_offset, self.end_offset)

    @property
    def segments(self) -> list[SimpleNamespace]:
        starts = range(self.log_start_offset, self.end_offset, SEGMENT_OFFSETS)
        return [SimpleNamespace(base_offset=start, next_offset=start + SEGMENT_OFFSETS) for start in starts]

    async def read_log[T](self, read: Callable[[Any], T]) -> T:
        await asyncio.sleep(0.001)
        return read(self.leader_log())

    def entries_from(self, offset: int) -> Iterator[Entries]:
        """Yields the index entries of the delayed batches. The search for them needs no others."""
        entries = [pack_entry(header, 0, 0, 0) for header in self.log.delayed if header.base_offset >= offset]
        if entries:
            yield unpack_entries(b"".join(entries))

    async def delete_records(self, offset: int, deadline_s: float, followers_deadline_s: float) -> None:
        if self.leader_epoch != self.log.leader_epoch:
            raise self.not_leader_error()
        self.log_start_offset = self.log.start_offset = max(self.log.start_offset, offset)

    def end_of_epoch(self, epoch: int) -> tuple[int, int]:
        end_offset = self.leader_log().end_offset
        return epoch, self.log.epoch_ends[epoch] if epoch < self.leader_epoch else end_offset


class ObservedManager(SharePartitionManager):
    """Passes each acquisition to the checker, which cannot learn from a worker of a response that was lost."""

    def __init__(self, checker: Checker, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._checker = checker

    async def _deliver(self, session: ShareSession, acquired: Mapping[Any, Any], *arguments: Any) -> None:
        for share, ranges in acquired.items():
            for first, end, _ in ranges:
                for offset in range(first, end):
                    self._checker.acquired(session.member_id, Task(share.key.partition, offset))
        await super()._deliver(session, acquired, *arguments)


class LeaderProcess:
    """One run of a replica actor. It is also the reader and the `CoordinatorCaller` of its manager."""

    def __init__(self, cluster: Cluster, broker_id: int) -> None:
        self.loop = cluster.new_loop()
        self._cluster, self._broker_id = cluster, broker_id
        self._scheduler, self._random = cluster.scheduler, cluster.random
        config = TopicConfig.parse({"queue.enable": cluster.is_queue})
        self._partitions = {
            (TOPIC_ID, index): ModelPartition(index, log, config) for index, log in enumerate(cluster.logs)
        }
        self._manager: ObservedManager | None = None
        self.loop.call_soon(self._start)

    def _start(self) -> None:
        cluster, broker_id, loop = self._cluster, self._broker_id, self.loop
        clock = cluster.clocks[broker_id]
        context = ReplicaContext(broker_id, "", BROKER_CONFIG, None, "", lambda: clock.wall_ms() / 1e3, clock=loop.time)
        services = ShareServices(context, self, self._write_dead_letters, lambda: f"{self._random.getrandbits(64):x}")
        replicas = SimpleNamespace(context=context, partitions=self._partitions)
        manager = self._manager = ObservedManager(cluster.checker, replicas, services, self, None)
        manager.apply_metadata(cluster.metadata, [], True)
        identity, scheduler = Identity("replica", "", broker_id, ""), FairScheduler(loop.time, loop.time)
        server = simulated_server(identity, "member", scheduler)
        ShareApis(manager, server)
        cluster.network.listeners[broker_id] = loop, server
        self.update_partitions()

    def update_partitions(self) -> None:
        for partition in self._partitions.values():
            partition.update(self._broker_id)
        if self._cluster.is_queue:
            self._manager.schedule_queue(TOPIC_ID)

    def machine(self) -> SharePartition | None:
        """Returns the state of the queue, or None until it has been loaded."""
        shares = self._manager.active_partitions() if self._manager else []
        return shares[0][0].machine if shares else None

    def append_delayed(self, delay_ms: int) -> None:
        """Does what `Leader.append` does for a delayed put, and commits it."""
        self.update_partitions()
        log, wall_ms = self._cluster.logs[0], self._cluster.clocks[self._broker_id].wall_ms()
        offset = log.end_offset
        header = BatchHeader(offset, offset, 1, 0, -1, -1, -1, wall_ms + delay_ms, wall_ms, DELAYED_BATCH, 0)
        try:
            queue = self._manager.queue(TOPIC_ID)
            queue.check_room(offset, 1, is_delayed=True)
        except NotLeaderOrFollower:
            return
        queue.add_delayed_batch(header)
        log.delayed.append(header)
        log.end_offset += 1
        self._cluster.checker.counts["delayed puts"] += 1
        self._cluster.publish_metadata()

    # The reader

    def watch(self, partition: ModelPartition) -> None:
        """Does nothing, because the model has no cache."""

    async def read(self, partition: ModelPartition, first: int, end: int, max_bytes: int, _: object) -> Piece:
        """Returns some records from `first` on. Each of them has one byte."""
        log, epoch, read_us = partition.log, partition.leader_epoch, self._scheduler.now_us
        if self._random.random() < 0.5:
            await asyncio.sleep(self._random.random() * log.read_us / 1e6)
        if first in log.gaps or first in log.freed or first < log.start_offset:
            return Piece(first, first + 1, None)
        end = min(end, first + max(1, max_bytes), first + self._random.randint(1, 8))
        end = next((offset for offset in range(first, end) if offset in log.gaps), end)
        data = msgspec.msgpack.encode(Records(first, end, epoch, read_us))
        entry = pack_entry(BatchHeader(first, end - 1, end - first, epoch, -1, -1, -1, 0, 0, 0, 0), 0, len(data), 0)
        return Piece(first, end, LogSlice(entry, data, first, end, end - first))

    # The dead-letter topic

    async def _write_dead_letters(self, group_id: str, partition: ModelPartition, batch: StateBatch) -> int:
        cluster, end = self._cluster, self._random.randint(batch.first_offset + 1, batch.end_offset)
        await asyncio.sleep(self._random.random() * 0.05)
        fails = self._random.random() < cluster.dead_letter_fault_rate
        if not fails or self._random.random() < 0.3:
            for offset in range(batch.first_offset, end):
                cluster.checker.dead_letter(Task(partition.index, offset))
        if fails:
            cluster.failed_dead_letters += 1
            raise NotEnoughReplicas("The ISR of the dead-letter topic is too small.")
        return end

    # The share coordinator

    async def call(self, api: Any, request: Any) -> Any:
        """Sends a request to the current share coordinator, or to a deposed one."""
        cluster = self._cluster
        cluster.trace.add(f"leader {self._broker_id}", cluster.trace.on and str(request))
        # A leader repeats a write, but each attempt to load has its own owner id.
        response = await cluster.coordinators.call(
            self.loop,
            SHARE_STATE_TOPIC,
            lambda process: group_shard(process).call(request),
            may_repeat=api is WRITE_SHARE_STATE,
        )
        partition = self._partitions[TOPIC_ID, request.partition.partition]
        if (
            api is WRITE_SHARE_STATE
            and partition.leader is not None
            and partition.leader_epoch < partition.log.leader_epoch
        ):
            cluster.checker.deposed_leader_wrote(partition.log.elected_us)
        return response
