"""The transaction coordinators and the group coordinators next to the brokers of the partition simulation.

Each process runs the real `TransactionService`, `MarkerSender` and `GroupCoordinatorShard`. Markers reach the real
replicas through simulated connections, and their leaders run the real `TransactionVerifier`. Leaders and group
coordinators run the real `HangingTransactionDetector`, which must never find anything.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from types import SimpleNamespace
from typing import Any

from rayqueue.common.config.names import GROUPS_TOPIC, TRANSACTION_STATE_TOPIC
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.transactions import ADD_TO_TRANSACTION, CHECK_TRANSACTIONS, OpenTransaction
from rayqueue.errors import RayQueueError, RequestTimeout
from rayqueue.server.groups import coordinator as groups
from rayqueue.server.groups.assignors import SubscribedTopic
from rayqueue.server.replication.context import VerifyTransaction
from rayqueue.server.transactions.group_participant import GroupTransactions
from rayqueue.server.transactions.hanging import HangingTransactionDetector, Participant
from rayqueue.server.transactions.markers import MarkerSender
from rayqueue.server.transactions.participants import LeaderTransactions
from rayqueue.server.transactions.service import TransactionService
from rayqueue.server.transactions.verifier import TransactionVerifier
from tests.server.replication.simulation.broker import MEMBER_TOKEN, TOPIC, WALL_CLOCK_START_MS
from tests.server.replication.simulation.clients import REQUEST_TIMEOUT_S
from tests.server.replication.simulation.coordinator import TOPIC_ID
from tests.server.replication.simulation.event_loop import EventLoop
from tests.server.replication.simulation.transport import SimulatedConnector
from tests.server.replication.simulation.world import BROKER_CONFIG, World
from tests.simulation.framework import Clock
from tests.simulation.runtime.coordinators import MAX_LATE_US, Coordinators
from tests.simulation.runtime.leaders import Leaders
from tests.simulation.runtime.process import CoordinatorProcess

FIRST_PRODUCER_ID = 100  # The lower ids belong to producers without transactions.


class Cluster:
    """Adds the coordinators to a world whose brokers have not started yet. It is also their `Metadata`.

    Attributes:
        services: The services of each coordinator's process.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.services: dict[CoordinatorProcess, CoordinatorServices] = {}
        self._producer_ids = count(FIRST_PRODUCER_ID)
        clocks = {broker: Clock(world.scheduler, wall_offset_ms=WALL_CLOCK_START_MS) for broker in world.brokers}
        leaders = self._leaders = Leaders(world.scheduler, world.random, world.brokers)
        self.coordinators = Coordinators(leaders, (TRANSACTION_STATE_TOPIC, GROUPS_TOPIC), clocks, self._add_services)
        for broker in world.brokers.values():
            broker.create_verifier = self._create_verifier
            broker.on_manager = lambda loop, manager: self.watch(loop, LeaderTransactions(manager))

    @property
    def state(self) -> ClusterState:
        return self.world.coordinator.state

    @property
    def index(self) -> int:
        return self.world.coordinator.image.end

    async def new_producer_id(self) -> int:
        return next(self._producer_ids)

    def _add_services(self, process: CoordinatorProcess) -> None:
        self.services[process] = CoordinatorServices(self, process)

    def _create_verifier(self, loop: EventLoop) -> VerifyTransaction:
        return TransactionVerifier(self, Caller(self, loop, TRANSACTION_STATE_TOPIC)).queue

    def watch(self, loop: EventLoop, participant: Participant) -> None:
        """Makes a process search for hanging transactions, and fails the run if the current leader finds one."""
        metadata = SimpleNamespace(state=self._leaders.metadata(), index=0)  # Only the number of shards matters.
        detector = HangingTransactionDetector(participant, metadata, Caller(self, loop, TRANSACTION_STATE_TOPIC))

        async def search() -> None:
            while True:
                await asyncio.sleep(self.world.random.random())
                with suppress(RayQueueError):  # The coordinator is unavailable.
                    for found in (await detector.list_hanging(Empty())).transactions:
                        is_deposed = found.leader_epoch < self._leader_epoch(found)
                        is_excused = is_deposed or self._has_shortened_leader(found)
                        assert is_excused, f"torn transaction: no coordinator will end {found}"

        loop.spawn(search())

    def leads_shortened_log(self, broker_id: int) -> bool:
        records = self.world.coordinator.partitions
        replicas = self.world.brokers[broker_id].replicas
        return any(replica.shortened and records[replica.index].leader == broker_id for replica in replicas)

    def _has_shortened_leader(self, transaction: OpenTransaction) -> bool:
        """Returns whether a fault has cut the leader's log. The leader can lack the marker until it is replaced."""
        if transaction.group_id is not None:
            return False
        index = transaction.partition.partition
        leader = self.world.brokers.get(self.world.coordinator.partitions[index].leader)
        return leader is not None and leader.replicas[index].shortened

    def _leader_epoch(self, transaction: OpenTransaction) -> int:
        if transaction.group_id is not None:
            return self.coordinators.logs[GROUPS_TOPIC].leader_epoch
        return self.world.coordinator.partitions[transaction.partition.partition].leader_epoch

    def unfinished_transactions(self) -> list[Any]:
        """Returns the transactions that the current coordinator has not completed, or a problem of its shard."""
        shards = self.services[self.coordinators.owner(TRANSACTION_STATE_TOPIC)].transactions.runtime.shards
        if not shards or not shards[0].machine.is_loaded:
            return ["The shard is not loaded."]
        return shards[0].machine.describe_open_transactions()


@dataclass
class Caller:
    """Replaces a `ShardClient`, or a client's connection to a coordinator.

    Attributes:
        may_be_late: Whether a request can arrive late or twice.
    """

    cluster: Cluster
    loop: EventLoop
    topic: str
    may_be_late: bool = True

    async def call(self, api: Any, request: Any) -> Any:
        cluster, trace = self.cluster, self.cluster.world.trace

        async def handle(process: CoordinatorProcess) -> Any:
            services = cluster.services[process]
            trace.add(f"{self.topic[2:7]} {process.broker_id}", trace.on and str(request))
            if api is CHECK_TRANSACTIONS:
                return await services.transactions.query_shard(request)
            if self.topic == TRANSACTION_STATE_TOPIC:
                return await services.transactions.handle(request)
            return await services.groups.shard_for(request.group_id).call(request)

        return await cluster.coordinators.call(self.loop, self.topic, handle, self.may_be_late, self.may_be_late)

    async def call_shard(self, shard: int, api: Any, request: Any) -> Any:
        return await self.call(api, request)


class CoordinatorServices:
    """Takes the place of the `GroupCoordinator` actor. It is also the `Peers` of its `MarkerSender`."""

    def __init__(self, cluster: Cluster, process: CoordinatorProcess) -> None:
        self._cluster = cluster
        self._process = process
        self._connector = SimulatedConnector(cluster.world.network, process.broker_id, process.loop, MEMBER_TOKEN)
        markers = MarkerSender(cluster, self, Caller(cluster, process.loop, GROUPS_TOPIC))
        self.transactions = TransactionService(process, markers, cluster.new_producer_id, process.sources)
        self.groups = process.add_runtime(GROUPS_TOPIC, self._new_group_shard, self._start_verification)
        process.metadata_listeners.append(self._on_metadata)
        cluster.watch(process.loop, GroupTransactions(self.groups))

    def _on_metadata(self, state: ClusterState) -> None:
        self.transactions.on_metadata(state, BROKER_CONFIG)
        replicas = tuple(() for _ in self._cluster.world.coordinator.partitions)
        self.groups.shards[0].step(groups.TopicsChanged({TOPIC: SubscribedTopic(TOPIC_ID, replicas)}))

    def _new_group_shard(self) -> groups.GroupCoordinatorShard:
        return groups.GroupCoordinatorShard(self._process.broker_id, groups.GroupCoordinatorConfig())

    def _start_verification(self, effect: groups.VerifyTransaction) -> None:
        self._process.spawn(self._verify(effect))

    async def _verify(self, effect: groups.VerifyTransaction) -> None:
        caller = Caller(self._cluster, self._process.loop, TRANSACTION_STATE_TOPIC)
        try:
            result = (await caller.call(ADD_TO_TRANSACTION, effect.request)).transaction_number
        except RayQueueError as error:
            result = error
        self.groups.shards[0].step(groups.TransactionVerified(effect.verification, result))

    async def call(self, peer: Any, api: Any, request: Any, timeout_s: float) -> Any:
        """Sends markers to a leader. While messages are disturbed, a copy can arrive much later."""
        random = self._cluster.world.random
        if random.random() < self._cluster.coordinators.fault_rate:
            self._process.spawn(self._repeat(random.randrange(MAX_LATE_US) / 1e6, peer, api, request))
        return await self._send(peer, api, request)

    async def _repeat(self, delay_s: float, *call: Any) -> None:
        await asyncio.sleep(delay_s)
        with suppress(RayQueueError):  # The copy is lost.
            await self._send(*call)

    async def _send(self, peer: Any, api: Any, request: Any) -> Any:
        connection = await self._connector.connect(peer.host, peer.port, REQUEST_TIMEOUT_S)
        try:
            # Like the clients, the coordinator is kept away from such a leader. The leader could take an earlier
            # transaction for a hanging one and ignore the marker, which needs an operator.
            if self._cluster.leads_shortened_log(peer.broker_id):
                raise RequestTimeout("The leader did not respond.")
            return await connection.call(api, request, REQUEST_TIMEOUT_S)
        finally:
            connection.close()
