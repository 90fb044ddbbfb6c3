"""Group coordinators with the real `HoldManager`, the controller's real handlers, and the invariants of both logs."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from rayqueue.common.config.names import GROUPS_TOPIC
from rayqueue.common.metadata.records import Record
from rayqueue.common.metadata.state import ClusterState, MetadataImage
from rayqueue.common.protocol.backlog import AdvanceHoldRequest, ResetHoldRequest
from rayqueue.common.protocol.groups import DeleteGroupRequest, OffsetCommitRequest
from rayqueue.common.protocol.stages import UpdateStageRequest
from rayqueue.common.protocol.transactions import TransactionalCommitRequest
from rayqueue.errors import RequestTimeout
from rayqueue.server.backlog.holds import HoldManager
from rayqueue.server.controller import holds as controller
from rayqueue.server.coordinator_runtime.records import RUNTIME_KEYS, EncodedRecord
from rayqueue.server.groups import coordinator as groups
from rayqueue.server.groups.assignors import SubscribedTopic
from rayqueue.server.groups.group import ConsumerGroup, ShardState
from rayqueue.server.groups.records import decode_record
from tests.simulation.framework import Clock, Injected, Scheduler, Trace, increase
from tests.simulation.runtime.coordinators import CALL_TIMEOUT_S, Coordinators
from tests.simulation.runtime.leaders import InternalPartition, Leaders
from tests.simulation.runtime.process import CoordinatorProcess

GROUP = "stage"
SOURCE = "simulated-source"
SOURCE_ID = SOURCE.encode()
PARTITIONS = range(2)
BROKERS = (1, 2, 3)
TRANSACTION_NUMBER = 1  # Each transaction has its own producer.
MESSAGE_FAULTS = ("late requests", "lost requests", "lost responses", "late metadata", "slow verification")


class Cluster:
    """The coordinators of one stage. It checks the invariants after each change of either log.

    Attributes:
        metadata_log: The committed records of the holds.
        hosts: The services of each process.
    """

    def __init__(self, scheduler: Scheduler, random: Random, trace: Trace) -> None:
        self.scheduler = scheduler
        self.counts: Counter[str] = Counter()
        self.metadata_log: list[Record] = []
        self.hosts: dict[CoordinatorProcess, Host] = {}
        self._random = random
        self._trace = trace
        self._faults: Counter[str] = Counter()
        self._affected: Counter[str] = Counter()
        self._groups = ShardState()
        self._leaders = Leaders(scheduler, random, BROKERS)
        self._leaders.create_topic(SOURCE, [InternalPartition(1, lambda _: None) for _ in PARTITIONS])
        self._image = MetadataImage()
        self._image.state = self.first_metadata()
        clocks = {broker_id: Clock(scheduler, wall_offset_ms=1_000) for broker_id in BROKERS}
        self.coordinators = Coordinators(self._leaders, [GROUPS_TOPIC], clocks, self._add_host, self._on_append)

    def first_metadata(self) -> ClusterState:
        return self._leaders.metadata()

    def _add_host(self, process: CoordinatorProcess) -> None:
        self.hosts[process] = Host(self, process)

    # Faults

    def faults(self) -> dict[str, Callable[[], Injected | None]]:
        return self.coordinators.faults() | {kind: partial(self._begin_fault, kind) for kind in MESSAGE_FAULTS}

    def _begin_fault(self, kind: str) -> Injected:
        self._faults[kind] += 1
        return Injected(kind, partial(self._faults.subtract, [kind]), increase(lambda: self._affected[kind], "times"))

    def strikes(self, kind: str) -> bool:
        is_affected = self._faults[kind] > 0 and self._random.random() < 0.4
        self._affected[kind] += is_affected
        return is_affected

    def delay_us(self, fault: str) -> int:
        return self._random.randint(100, 1_000_000 if self.strikes(fault) else 3_000)

    # The two logs

    @property
    def group(self) -> ConsumerGroup:
        """The group as its committed log has it."""
        return self._groups.group_or_empty(GROUP)

    @property
    def offsets(self) -> list[int]:
        """The positions from which the stage would continue."""
        stored = {key.partition: value.offset for key, value in self.group.offsets.items()}
        return [stored.get(partition, 0) for partition in PARTITIONS]

    @property
    def held_offsets(self) -> list[int] | None:
        hold = self._image.state.holds.get(GROUP)
        return None if hold is None else [hold.offset(partition) for partition in PARTITIONS]

    def handle_at_controller(self, request: Any) -> None:
        self.counts["controller requests"] += 1
        records: list[Record] = []
        if isinstance(request, ResetHoldRequest):
            records = controller.reset_hold(self._image, request).records
        elif isinstance(request, AdvanceHoldRequest):
            records = controller.advance_hold(self._image.state, request).records
            self.counts["advances"] += len(records)
        for record in records:
            self._trace.add("metadata", str(record))
            self._image.replay(record)
            self.metadata_log.append(record)
        self._check()
        for process, host in self.hosts.items():
            self.scheduler.after(self.delay_us("late metadata"), process.post, host.load, len(self.metadata_log))

    def _on_append(self, records: list[EncodedRecord]) -> None:
        for key, value in records:
            if key not in RUNTIME_KEYS:
                record = decode_record(key, value)
                self._trace.add("group", str(record))
                self._groups.replay(record)
        self._check()

    def _check(self) -> None:
        stage = self.group.stage
        # A deployment that has failed to start gives up its first offsets, and reads nothing.
        if stage is None or not stage.deployment.name or stage.report.state == "failed":
            return
        held = self.held_offsets
        assert held is not None, f"missing hold: {stage.deployment} is stored"
        for partition, offset in enumerate(self.offsets):
            assert held[partition] <= offset, f"hold ahead: it is at {held}, and the offsets are {self.offsets}"


class Host:
    """Takes the place of `GroupCoordinator` in one process."""

    def __init__(self, cluster: Cluster, process: CoordinatorProcess) -> None:
        self._cluster = cluster
        self._process = process
        self._metadata = cluster.first_metadata()
        self._index = 0
        new_shard = partial(groups.GroupCoordinatorShard, process.broker_id, groups.GroupCoordinatorConfig())
        self._groups = process.add_runtime(GROUPS_TOPIC, new_shard, self._verify)
        self._holds = HoldManager(self._groups, lambda: self._metadata, self._call_controller)
        process.metadata_listeners.append(self._on_election)
        process.spawn(self._holds.run())

    def handle(self, request: Any) -> Any:
        match request:
            case OffsetCommitRequest() | TransactionalCommitRequest():
                return self._holds.commit(request)
            case UpdateStageRequest():
                return self._holds.update_stage(request)
            case DeleteGroupRequest():
                return self._holds.delete(request)
        return self._groups.shard_for(GROUP).call(request)

    def load(self, end: int) -> None:
        self._metadata.replay_all(self._cluster.metadata_log[self._index : end])
        self._index = max(self._index, end)

    def _on_election(self, _: ClusterState) -> None:
        self.load(len(self._cluster.metadata_log))  # Elections are in the same log as the holds.
        topic = SubscribedTopic(SOURCE_ID, tuple(() for _ in PARTITIONS))
        self._groups.shards[0].step(groups.TopicsChanged({SOURCE: topic}))

    def _verify(self, effect: groups.VerifyTransaction) -> None:
        event = groups.TransactionVerified(effect.verification, TRANSACTION_NUMBER)
        delay_us = self._cluster.delay_us("slow verification")
        self._cluster.scheduler.after(delay_us, self._process.post, self._groups.shards[0].step, event)

    async def _call_controller(self, _: Any, request: Any) -> None:
        """Acts like `call_and_catch_up`. A late request can arrive after the call has failed."""
        cluster = self._cluster
        response_index: int | None = None

        def arrive() -> None:
            nonlocal response_index
            cluster.handle_at_controller(request)
            if not cluster.strikes("lost responses"):
                response_index = len(cluster.metadata_log)

        if not cluster.strikes("lost requests"):
            cluster.scheduler.after(cluster.delay_us("late requests"), arrive)
        deadline_s = self._process.loop.time() + CALL_TIMEOUT_S
        while response_index is None or self._index < response_index:
            if self._process.loop.time() > deadline_s:
                raise RequestTimeout("The controller did not respond.")
            await asyncio.sleep(0.01)
