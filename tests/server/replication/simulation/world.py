"""A simulated cluster with one topic."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.schema.schemas import serialize_schema
from rayqueue.common.protocol.controller import CreateTopicsRequest, TopicSpec
from rayqueue.server.controller.controller import FormatCluster
from rayqueue.server.replication import replica_manager
from tests.server.replication.simulation import typed_topic
from tests.server.replication.simulation.broker import TOPIC, Broker, broker_registration, log_directory
from tests.server.replication.simulation.checker import (
    Checker,
    ObservedLog,
    ObservedLogHealth,
    ObservedPartition,
    ObservedUnifiedLog,
)
from tests.server.replication.simulation.clients import Client, Consumer, Producer
from tests.server.replication.simulation.coordinator import Coordinator
from tests.server.replication.simulation.event_loop import EventLoop
from tests.server.replication.simulation.tiered_topic import TieredTopic, Uploads
from tests.server.replication.simulation.transport import TcpNetwork
from tests.simulation.framework import Scheduler, Trace
from tests.simulation.memory_store import MemoryStore

REPLICATION_FACTOR = 3
UNLIMITED = 2**62

# The timeouts are shorter than the defaults, so that they expire during faults of about a second.
BROKER_CONFIG = BrokerConfig.parse(
    {
        "leader.imbalance.check.interval.seconds": 3,
        "log.retention.check.interval.ms": 300,
        "replica.lag.time.max.ms": 800,
        "replica.socket.timeout.ms": 400,
        "log.io.timeout.ms": 500,
        "log.scrubber.interval.ms": 0,
        "fetch.max.bytes": 4096,
        "producer.id.expiration.ms": UNLIMITED,
        "remote.storage.uri": MemoryStore.uri,
    }
)
FRAME_BYTES = 2048
SCRUBBER_INTERVAL_MS = 500
# A lap of a journal has room for only a few batches, and a frame for one or several.
LAP_BYTES = (4_096, 8_192, 16_384)


class World:
    """Brokers, a coordinator and clients. Use it as a context manager.

    Args:
        random: The source of all decisions.
        settings: The settings of the topic.
        partitions: The number of partitions. By default, `min.insync.replicas` is 2.
        brokers: The number of brokers.
        trace: Whether to keep a trace.
        typed: Whether the topic is typed.
        scrubs: Whether the replicas run a fast scrubber.
        replication_factor: The number of replicas of each partition.
        pool_size: The number of replica actors of each broker.

    Attributes:
        loop: The event loop of the clients.
        tiering: The store, if `settings` has `remote.storage.enable`.
        uploads: The uploaders of each broker, if the topic is tiered.
    """

    def __init__(
        self,
        random: Random,
        settings: Mapping[str, object],
        partitions: int,
        brokers: int,
        trace: bool = False,
        typed: bool = False,
        scrubs: bool = False,
        replication_factor: int = REPLICATION_FACTOR,
        pool_size: int = 1,
    ) -> None:
        self.random = random
        self.scheduler = Scheduler(random)
        self.trace = Trace(self.scheduler, trace)
        self.network = TcpNetwork(self.scheduler, random)
        self.loop = EventLoop(self.scheduler, random)
        self.config = TopicConfig.parse(settings)
        config = replace(BROKER_CONFIG, log_scrubber_interval_ms=SCRUBBER_INTERVAL_MS if scrubs else 0)
        self.coordinator = Coordinator(self.network, self.trace, config)
        settings = {"min.insync.replicas": 2, "message.timestamp.after.max.ms": UNLIMITED, **settings}
        schema = serialize_schema(typed_topic.FIRST_COLUMNS) if typed else b""
        spec = TopicSpec(TOPIC, partitions, replication_factor, {k: str(v) for k, v in settings.items()}, schema, "")
        broker_ids = range(1, brokers + 1)
        registrations = [broker_registration(broker_id, f"{broker_id}.0", pool_size) for broker_id in broker_ids]
        self.coordinator.bootstrap([FormatCluster("simulated"), *registrations, CreateTopicsRequest([spec])])
        self.checker = Checker(self.coordinator, self.trace, self.config.compacted)
        if any(name.startswith("retention.") and value != -1 for name, value in settings.items()):
            for history in self.checker.histories:
                history.deletable = UNLIMITED
        self.brokers = {
            broker_id: Broker(broker_id, self.network, self.trace, self.coordinator, self.checker)
            for broker_id in broker_ids
        }
        self.producers: list[Producer] = []
        self.consumers: list[Consumer] = []
        self.tiering = TieredTopic(self.coordinator, self.checker, random.random) if self.checker.tiered else None
        self.uploads: dict[int, Uploads] = {}
        self._cleanups = ExitStack()

    def __enter__(self) -> World:
        logger = logging.getLogger("rayqueue")
        self._cleanups.callback(logger.setLevel, logger.level)
        logger.setLevel(logging.DEBUG if self.trace.on else logging.ERROR)
        for patcher in (
            patch.object(logger, "handlers", [_TraceHandler(self.trace)]),
            patch.object(logger, "propagate", False),
            patch.object(replica_manager, "Partition", partial(ObservedPartition, self.checker)),
            patch("rayqueue.server.replication.partition.UnifiedLog", ObservedUnifiedLog),
            patch("rayqueue.server.replication.partition.LogHealth", ObservedLogHealth),
            patch("rayqueue.server.replication.log_health.Log", ObservedLog),
            patch("rayqueue.server.replication.journal.MAX_LAP_BYTES", self.random.choice(LAP_BYTES)),
            patch("rayqueue.server.storage.journal_file.secrets", SimpleNamespace(token_bytes=self.random.randbytes)),
            # The tiny segments of a simulation are compressed too, in several frames.
            patch("rayqueue.server.storage.compression.BLOCK_BYTES", 0),
            patch("rayqueue.common.format.log.seekable.FRAME_BYTES", FRAME_BYTES),
            patch("rayqueue.common.format.log.segment_file.FRAME_BYTES", FRAME_BYTES),
        ):
            self._cleanups.enter_context(patcher)
        if (tiering := self.tiering) is not None:
            self._cleanups.enter_context(
                patch("rayqueue.common.format.tiered.manifests.open_store", lambda uri: tiering.store)
            )
            self.uploads = {number: Uploads(broker, self.loop, tiering) for number, broker in self.brokers.items()}
        self.start_brokers()
        return self

    def __exit__(self, *exception: object) -> None:
        for loop in (self.loop, *(loop for broker in self.brokers.values() for loop in broker.loops)):
            loop.close()
        self._cleanups.close()

    def start_brokers(self) -> None:
        """Starts all brokers that are not alive."""
        for broker in self.brokers.values():
            broker.start()

    # Clients

    def new_client(self, index: int) -> Client:
        return Client("admin", index, self.network, self.loop, self.coordinator, self.checker)

    def new_producer(self, index: int, producer_id: int) -> Producer:
        name = f"p{len(self.producers)}"
        self.producers.append(
            Producer(producer_id, name, index, self.network, self.loop, self.coordinator, self.checker)
        )
        return self.producers[-1]

    def new_consumer(self, index: int) -> Consumer:
        name = f"c{len(self.consumers)}"
        self.consumers.append(Consumer(name, index, self.network, self.loop, self.coordinator, self.checker))
        return self.consumers[-1]

    # Running

    def run_for(self, seconds: float) -> None:
        """Lets virtual time pass."""
        self.scheduler.run(self.scheduler.now_us + int(seconds * 1e6))

    def run_until(self, condition: Callable[[], object], timeout_s: float = 90.0) -> bool:
        """Runs until a condition is true, and returns whether that happened in time."""
        return bool(condition() or self.scheduler.run(self.scheduler.now_us + int(timeout_s * 1e6), condition))

    def complete[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine of a client, and returns its result."""
        task = self.loop.create_task(coroutine)
        assert self.run_until(task.done), "The client did not finish."
        return task.result()

    def converge(self) -> None:
        """Runs until all replicas are in sync and equal, and then checks the content of their files."""
        assert self.run_until(lambda: not self._obstacle()), f"The cluster did not recover. {self._obstacle()}"
        for record in self.coordinator.partitions:
            for broker_id in record.replicas:
                replica = self.checker.replicas[broker_id, record.partition]
                if not replica.damaged:  # Nothing reads the active segment of a follower.
                    self.checker.check_content(replica, replica.partition.log)
                    segments = replica.partition.log.segments
                    self.checker.counts["compressed segments"] += sum(one.is_compressed for one in segments)
            if self.tiering is not None:
                self.tiering.check_store(record.partition)

    def _obstacle(self) -> str:
        """Describes something that shows that the cluster has not recovered yet, or returns ""."""
        if any(producer.busy for producer in self.producers):
            return "A producer is waiting."
        for record in self.coordinator.partitions:
            if sorted(record.isr) != sorted(record.replicas) or record.target or record.suspect:
                return f"The metadata is {record}."
            leader = self.checker.replicas[record.leader, record.partition]
            for broker in self.brokers.values():
                replica, directory = broker.replicas[record.partition], log_directory(record.partition)
                partition = replica.partition
                for quarantine in broker.quarantines:
                    # Only an event that can lose records is a reason to keep a quarantine.
                    is_explained = quarantine.is_kept and record.last_loss_epoch >= 0
                    if quarantine.log_directory == directory and not is_explained:
                        return f"{replica} has the quarantine {quarantine.path}."
                if broker.broker_id not in record.replicas:
                    if broker.files.list_directory(directory) is not None:
                        return f"{replica} was reassigned, but still has files."
                elif not broker.alive or partition not in broker.partitions or partition.log is None:
                    return f"{replica} is not open."
                elif partition.health.suspect or partition.leader_epoch != record.leader_epoch:
                    return f"{replica} is in epoch {partition.leader_epoch}. {partition.problem}"
                elif partition.compression.failure and not replica.damaged:
                    return f"{replica} cannot compress. {partition.compression.failure}"
                elif not partition.high_watermark == replica.end == leader.end:
                    return f"{replica} has high watermark {partition.high_watermark}. {partition.problem}"
                elif (
                    replica.records[(start := max(replica.start, leader.start)) : replica.end]
                    != leader.records[start : leader.end]
                ):
                    return f"{replica} differs from the leader."
            for consumer in self.consumers:
                if consumer.index == record.partition and consumer.offset < leader.end:
                    return f"{consumer.name} has read only up to offset {consumer.offset} of {leader.end}."
        for broker in self.brokers.values():
            # A quarantine can name a journal, and a log that has no appends does not start a new one.
            if len(broker.journals) > len(broker.processes) + len(broker.quarantines) and broker.alive:
                return f"Broker {broker} still has the journals {broker.journals}."
        return "" if self.tiering is None else self.tiering.obstacle()


class _TraceHandler(logging.Handler):
    """Adds the product's log lines to the trace. An unexpected exception in a request handler ends the simulation."""

    def __init__(self, trace: Trace) -> None:
        super().__init__()
        self._trace = trace

    def emit(self, record: logging.LogRecord) -> None:
        self._trace.add(record.levelname, record.getMessage())
        if record.exc_info is not None:
            asyncio.get_running_loop().call_exception_handler({"exception": record.exc_info[1]})
