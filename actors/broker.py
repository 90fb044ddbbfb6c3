"""The `Broker` actor: the address that clients bootstrap from, and the supervisor of its node's other processes.

A broker answers metadata requests from its own copy of the metadata, so clients keep working while no coordinator is
active. Records never pass through it. They go to its replica actors.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from rayqueue.actors.actor import BrokerActor
from rayqueue.actors.data_files import read_json, write_json
from rayqueue.actors.options import BrokerOptions
from rayqueue.actors.supervisor import Supervised
from rayqueue.config.broker import BrokerConfig
from rayqueue.config.names import GROUPS_TOPIC
from rayqueue.coordination.metadata import ClusterState, Record, describe_cluster
from rayqueue.errors import BrokerNotAvailable, ClusterMismatch, GroupCoordinatorNotAvailable, TopicAlreadyExists
from rayqueue.protocol import controller as rpc
from rayqueue.protocol.api import MAX_SHORT_LIST, Empty
from rayqueue.protocol.groups import (
    FIND_GROUP_COORDINATOR,
    FindGroupCoordinatorRequest,
    GroupCoordinatorAddress,
    shard_of,
)

log = logging.getLogger(__name__)

COORDINATOR_TIMEOUT_S = 10.0
# The maximum wait for a metadata index that a client or the coordinator has already seen.
METADATA_WAIT_S = 2.0
AUTO_CREATE_TIMEOUT_MS = 10_000
CREATE_GROUPS_TOPIC_TIMEOUT_MS = 5_000
# The maximum wait for a newer group coordinator than the one that has rejected the client.
GROUP_COORDINATOR_WAIT_S = 0.2
CONTROLLED_SHUTDOWN_TIMEOUT_S = 30.0
CONTROLLED_SHUTDOWN_RETRY_S = 0.25
STANDBY_RETRY_S = 1.0


class BrokerIdentity(msgspec.Struct):
    """The content of a broker's `identity.json`, which never changes."""

    cluster_id: str
    broker_id: int
    directory_id: str


class Broker(BrokerActor):
    """The process that represents a broker. The keyword arguments are those of `Actor`.

    Args:
        options: The broker's options.
        start_replica: Starts the replica actor with a number unless it exists, without waiting for it. The numbers
            from `pool_size` on are standbys.
        start_groups: Starts the group coordinator in the same way.
    """

    def __init__(
        self,
        options: BrokerOptions,
        start_replica: Callable[[int], None],
        start_groups: Callable[[], None],
        **keywords: Any,
    ) -> None:
        super().__init__("broker", options, **keywords)
        self._start_replica = start_replica
        self._start_groups = start_groups
        self._needs_group_coordinator = False
        self._producer_ids = range(0)
        self.server.register(rpc.METADATA, self._handle_metadata)
        self.server.register(rpc.INIT_PRODUCER_ID, self._handle_init_producer_id)
        self.server.register(FIND_GROUP_COORDINATOR, self._handle_find_group_coordinator)
        self.start()

    # Starting and stopping

    async def run(self) -> None:
        options = self.options
        await self.acquire_lock([options.broker_lock])
        identity = await self.retry(lambda: self.run_blocking(self._load_identity))
        await self.listen("broker", options.port)
        request = rpc.RegisterBroker(
            options.broker_id,
            identity.directory_id,
            self.incarnation,
            options.advertised_host,
            self.port,
            options.node_id,
            options.pool_size,
            options.zone,
        )
        await self.register(rpc.REGISTER_BROKER, request)
        # With a block in reserve, new producers can start while no coordinator is active.
        await self.retry(self._allocate_producer_ids)
        log.info("Broker %d is listening on port %d", options.broker_id, self.port)
        self.set_running()
        self.start_supervisor()
        await self._start_standbys()

    def _load_identity(self) -> BrokerIdentity:
        """Reads the directory's identity, or creates one for a new directory.

        Raises:
            ClusterMismatch: The directory belongs to another cluster or broker.
        """
        options = self.options
        path = options.directory / "identity.json"
        identity = read_json(path, BrokerIdentity)
        if identity is None:
            identity = BrokerIdentity(options.cluster_id, options.broker_id, uuid.uuid4().hex)
            write_json(path, identity)
        if (identity.cluster_id, identity.broker_id) != (options.cluster_id, options.broker_id):
            raise ClusterMismatch(
                f"{options.directory} belongs to broker {identity.broker_id} of cluster {identity.cluster_id}, not to "
                f"broker {options.broker_id} of cluster {options.cluster_id}. Use another data directory."
            )
        return identity

    def controlled_shutdown(self, timeout_s: float = CONTROLLED_SHUTDOWN_TIMEOUT_S) -> int:
        """Moves the leadership of this broker's partitions to other replicas. Call it from another thread.

        Returns:
            The number of partitions that this broker still leads, because no other replica caught up in time.

        Raises:
            RayQueueError: The coordinator did not respond, or this process has been replaced.
        """

        async def move_leaders() -> int:
            deadline = self.loop.time() + timeout_s
            request = rpc.ControlledShutdownRequest(self.options.broker_id, self.incarnation)
            while True:
                response = await self.coordinator.call(rpc.CONTROLLED_SHUTDOWN, request, COORDINATOR_TIMEOUT_S + 1)
                if not response.remaining or self.loop.time() + CONTROLLED_SHUTDOWN_RETRY_S > deadline:
                    return response.remaining
                await asyncio.sleep(CONTROLLED_SHUTDOWN_RETRY_S)

        return self.call_coroutine(move_leaders, timeout_s + 2 * COORDINATOR_TIMEOUT_S)

    # The other processes of the node

    def registered_incarnation(self, state: ClusterState) -> str | None:
        record = state.brokers.get(self.options.broker_id)
        return record.incarnation if record else None

    def on_metadata(self, state: ClusterState, records: list[Record], index: int, is_snapshot: bool) -> None:
        # A cluster that has never had a consumer group runs no group coordinators.
        if not self._needs_group_coordinator and self.options.broker_id in state.group_brokers():
            self._needs_group_coordinator = True
            # The first consumer is waiting, so the start does not wait for the supervisor's next check.
            self.spawn(self._try_start("the group coordinator", self._start_groups))

    def supervised_processes(self) -> list[Supervised]:
        options = self.options
        slots = range(options.pool_size)
        processes = [Supervised(options.replica_lock(slot), partial(self._start_replica, slot)) for slot in slots]
        if self._needs_group_coordinator:
            processes.append(Supervised(options.groups_lock, self._start_groups))
        try:
            processes += [Supervised(lock) for lock in Path(options.data_dir).glob("coordinator-*/lock")]
        except OSError as error:
            log.warning("Failed to list the coordinators in %s: %s", options.data_dir, error)
        return processes

    async def _start_standbys(self) -> None:
        """Starts the standbys after the replica actors have registered, so that they do not compete for the CPU."""
        options = self.options
        slots = {(options.broker_id, slot) for slot in range(options.pool_size)}
        for number in range(options.pool_size, options.pool_size + options.standbys):
            while not slots <= self.metadata.state.replica_actors.keys():
                await self.metadata.wait_for(self.metadata.index + 1, METADATA_WAIT_S)
            while not await self._try_start("a standby replica actor", partial(self._start_replica, number)):
                await asyncio.sleep(STANDBY_RETRY_S)

    async def _try_start(self, description: str, start: Callable[[], None]) -> bool:
        try:
            await self.run_blocking(start)
        except Exception:  # Ray raises many types, and every start is retried.
            log.exception("Failed to start %s", description)
            return False
        return True

    # Requests

    def _check_registered(self) -> None:
        """Rejects requests while the metadata is incomplete, because existing topics would appear to be missing."""
        if not self.registered:
            raise BrokerNotAvailable(f"Broker {self.options.broker_id} is starting. Retry later.")

    async def _handle_metadata(self, request: rpc.MetadataRequest) -> rpc.MetadataResponse:
        self._check_registered()
        return await describe_or_create(request, self.options.config, self._describe, self._create_topics)

    async def _describe(self, request: rpc.MetadataRequest) -> rpc.MetadataResponse:
        await self.metadata.wait_for(request.min_index, METADATA_WAIT_S)
        address = self.coordinator.active_address or self.options.coordinators[0]
        return describe_cluster(self.metadata.state, request, self.metadata.index, address, self.coordinator.epoch)

    async def _create_topics(self, request: rpc.CreateTopicsRequest) -> rpc.TopicsResponse:
        timeout_s = request.timeout_ms / 1000 + COORDINATOR_TIMEOUT_S
        return await self.coordinator.call(rpc.CREATE_TOPICS, request, timeout_s)

    async def _handle_init_producer_id(self, _: Empty) -> rpc.InitProducerIdResponse:
        self._check_registered()
        if not self._producer_ids:
            await self._allocate_producer_ids()
        producer_id, self._producer_ids = self._producer_ids[0], self._producer_ids[1:]
        return rpc.InitProducerIdResponse(producer_id, 0)

    async def _allocate_producer_ids(self) -> None:
        """Fetches a block of unique producer ids. Concurrent calls each fetch a block, which only wastes ids."""
        request = rpc.AllocateProducerIds(self.options.broker_id)
        block = await self.coordinator.call(rpc.ALLOCATE_PRODUCER_IDS, request, COORDINATOR_TIMEOUT_S)
        self._producer_ids = range(block.first, block.first + block.count)

    async def _handle_find_group_coordinator(self, request: FindGroupCoordinatorRequest) -> GroupCoordinatorAddress:
        self._check_registered()
        if GROUPS_TOPIC not in self.metadata.state.topics:
            await self._create_groups_topic()
        try:
            address = find_group_coordinator(self.metadata.state, request)
            if address.leader_epoch > request.failed_epoch:
                return address
        except GroupCoordinatorNotAvailable as error:
            log.debug("Waiting for a group coordinator: %s", error)
        # A failover is probably in progress. Waiting for it here is faster than the client's backoff.
        await self.metadata.wait_for(self.metadata.index + 1, GROUP_COORDINATOR_WAIT_S)
        return find_group_coordinator(self.metadata.state, request)

    async def _create_groups_topic(self) -> None:
        request = rpc.CreateGroupsTopic(CREATE_GROUPS_TOPIC_TIMEOUT_MS)
        response = await self.coordinator.call(rpc.CREATE_GROUPS_TOPIC, request, request.timeout_ms / 1000 + 1)
        for result in response.results:
            if result.error:
                raise GroupCoordinatorNotAvailable(f"Failed to create the topic {result.name!r}: {result.message}")
        await self.metadata.wait_for(response.index, METADATA_WAIT_S)


def find_group_coordinator(state: ClusterState, request: FindGroupCoordinatorRequest) -> GroupCoordinatorAddress:
    """Returns the group coordinator of the broker that leads the group's partition of the offsets topic.

    Raises:
        GroupCoordinatorNotAvailable: No process serves the group at the moment.
    """
    topic = state.topics.get(GROUPS_TOPIC)
    if topic is None:
        raise GroupCoordinatorNotAvailable(f"The topic {GROUPS_TOPIC!r} is being created. Retry later.")
    count = len(topic.partitions)
    number = shard_of(request.group_id, count) if request.shard < 0 else request.shard
    if number >= count:
        raise GroupCoordinatorNotAvailable(f"The topic {GROUPS_TOPIC!r} has no partition {number}.")
    partition = topic.partitions[number]
    if state.leader_actor(partition) is None:
        raise GroupCoordinatorNotAvailable(f"{GROUPS_TOPIC}-{number} has no leader. See 'rayqueue status'.")
    actor = state.group_actors.get(partition.leader)
    if actor is None:
        raise GroupCoordinatorNotAvailable(f"The group coordinator of broker {partition.leader} is starting.")
    return GroupCoordinatorAddress(
        number, partition.leader, actor.host, actor.port, actor.incarnation, partition.leader_epoch
    )


async def describe_or_create(
    request: rpc.MetadataRequest,
    config: BrokerConfig,
    describe: Callable[[rpc.MetadataRequest], Awaitable[rpc.MetadataResponse]],
    create: Callable[[rpc.CreateTopicsRequest], Awaitable[rpc.TopicsResponse]],
) -> rpc.MetadataResponse:
    """Answers a metadata request. Missing topics are created first if both the client and the cluster allow that."""
    response = await describe(request)
    if not (request.auto_create and request.topics and config.auto_create_topics_enable):
        return response
    missing = sorted(set(request.topics) - {topic.name for topic in response.topics})
    if not missing:
        return response
    specs = [rpc.TopicSpec(name, -1, -1, {}, b"", "") for name in missing[:MAX_SHORT_LIST]]  # Clients ask again.
    created = await create(rpc.CreateTopicsRequest(specs, AUTO_CREATE_TIMEOUT_MS))
    for result in created.results:
        # A topic that cannot be created is absent from the response, and the client reports it as unknown.
        if result.error not in (0, TopicAlreadyExists.code):
            log.warning("Failed to create the topic %r automatically: %s", result.name, result.message)
    return await describe(rpc.MetadataRequest(request.topics, max(created.index, request.min_index)))
