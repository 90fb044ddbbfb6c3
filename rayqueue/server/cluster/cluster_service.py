"""What a broker or a replica actor does for a client that connects to the cluster, in either protocol.

It creates topics automatically, allocates producer ids, and finds group coordinators.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.names import GROUPS_TOPIC, INTERNAL_TOPICS
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol import controller as rpc
from rayqueue.common.protocol.api import MAX_SHORT_LIST, Api
from rayqueue.common.protocol.controller import METADATA, MetadataRequest
from rayqueue.common.protocol.groups import FindGroupCoordinatorRequest, GroupCoordinatorAddress, shard_of
from rayqueue.errors import BrokerNotAvailable, GroupCoordinatorNotAvailable, TopicAlreadyExists
from rayqueue.server.cluster.process import ServerProcess

log = logging.getLogger(__name__)

COORDINATOR_TIMEOUT_S = 10.0
# The maximum wait for a metadata index that a client or the coordinator has already seen.
METADATA_WAIT_S = 2.0
AUTO_CREATE_TIMEOUT_MS = 10_000
CREATE_INTERNAL_TOPIC_TIMEOUT_MS = 5_000
# The maximum wait for a newer group coordinator than the one that has rejected the client.
GROUP_COORDINATOR_WAIT_S = 0.2

CreateTopics = Callable[[rpc.CreateTopicsRequest], Awaitable[rpc.TopicsResponse]]


class _SharedCall:
    """Runs a coroutine function once for all callers that overlap.

    The coordinator serves the requests of members without delay, so concurrent clients must share one request.
    """

    def __init__(self, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._function = function
        self._task: asyncio.Task[None] | None = None

    async def run(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._function())
        await asyncio.shield(self._task)


class ClusterService:
    """Serves these requests from an actor's copy of the metadata, and through its connection to the coordinator.

    Every method raises a `RayQueueError` if it needs the active coordinator and there is none.
    """

    def __init__(self, actor: ServerProcess) -> None:
        self._options = actor.options
        self._metadata = actor.metadata
        self._coordinator = actor.coordinator
        self._producer_ids = range(0)
        self._allocation = _SharedCall(self.allocate_producer_ids)
        self._topic_creations = {
            name: _SharedCall(partial(self._create_internal_topic, name)) for name in INTERNAL_TOPICS
        }

    # Topics

    async def create_topics(self, request: rpc.CreateTopicsRequest) -> rpc.TopicsResponse:
        """Passes a request to the active coordinator."""
        timeout_s = request.timeout_ms / 1000 + COORDINATOR_TIMEOUT_S
        return await self._coordinator.call(rpc.CREATE_TOPICS, request, timeout_s)

    async def auto_create(self, names: Iterable[str]) -> list[rpc.NamedError]:
        """Creates the missing topics if `auto.create.topics.enable` is set, and returns their results."""
        missing = {name for name in names if name not in self._metadata.state.topics}
        if not missing or not self._options.config.auto_create_topics_enable:
            return []
        created = await _create_with_defaults(missing, self.create_topics)
        await self._metadata.wait_for(created.index, METADATA_WAIT_S)
        return created.results

    # Producer ids

    async def new_producer_id(self) -> int:
        """Returns an id that no other producer has."""
        while not self._producer_ids or self._producer_ids[0] < self._metadata.state.min_new_producer_id:
            await self._allocation.run()
        producer_id = self._producer_ids[0]
        self._producer_ids = self._producer_ids[1:]
        return producer_id

    async def allocate_producer_ids(self) -> None:
        """Fetches a block of unique producer ids."""
        request = rpc.AllocateProducerIds(self._options.broker_id)
        block = await self._coordinator.call(rpc.ALLOCATE_PRODUCER_IDS, request, COORDINATOR_TIMEOUT_S)
        self._producer_ids = range(block.first, block.first + block.count)

    # Group coordinators

    async def find_group_coordinator(
        self, request: FindGroupCoordinatorRequest, topic: str = GROUPS_TOPIC
    ) -> GroupCoordinatorAddress:
        """Returns a group's coordinator for an internal topic. It creates the topic, and waits briefly for a leader."""
        if topic not in self._metadata.state.topics:
            await self._topic_creations[topic].run()
        try:
            address = find_group_coordinator(self._metadata.state, request, topic)
            if address.leader_epoch > request.failed_epoch:
                return address
        except GroupCoordinatorNotAvailable as error:
            log.debug("Waiting for a group coordinator: %s", error)
        # A failover is probably in progress. Waiting for it here is faster than the client's backoff.
        await self._metadata.wait_for(self._metadata.index + 1, GROUP_COORDINATOR_WAIT_S)
        return find_group_coordinator(self._metadata.state, request, topic)

    async def _create_internal_topic(self, name: str) -> None:
        request = rpc.CreateInternalTopic(name, CREATE_INTERNAL_TOPIC_TIMEOUT_MS)
        response = await self._coordinator.call(rpc.CREATE_INTERNAL_TOPIC, request, request.timeout_ms / 1000 + 1)
        for result in response.results:
            if result.error:
                raise GroupCoordinatorNotAvailable(f"Failed to create the topic {result.name!r}: {result.message}")
        await self._metadata.wait_for(response.index, METADATA_WAIT_S)


def find_group_coordinator(
    state: ClusterState, request: FindGroupCoordinatorRequest, name: str = GROUPS_TOPIC
) -> GroupCoordinatorAddress:
    """Returns the group coordinator of the broker that leads the group's partition of an internal topic.

    Raises:
        GroupCoordinatorNotAvailable: No process serves the group at the moment.
    """
    topic = state.topics.get(name)
    if topic is None:
        raise GroupCoordinatorNotAvailable(f"The topic {name!r} is being created. Retry later.")
    count = len(topic.partitions)
    number = shard_of(request.group_id, count) if request.shard < 0 else request.shard
    if number >= count:
        raise GroupCoordinatorNotAvailable(f"The topic {name!r} has no partition {number}.")
    partition = topic.partitions[number]
    if state.leader_actor(partition) is None:
        raise GroupCoordinatorNotAvailable(f"{name}-{number} has no leader. See 'rayqueue status'.")
    actor = state.group_actors.get(partition.leader)
    if actor is None:
        raise GroupCoordinatorNotAvailable(f"The group coordinator of broker {partition.leader} is starting.")
    return GroupCoordinatorAddress(
        number,
        partition.leader,
        actor.host,
        actor.port,
        actor.incarnation,
        partition.leader_epoch,
        state.restore.rollback_epoch,
    )


async def describe_or_create(
    request: rpc.MetadataRequest,
    config: BrokerConfig,
    describe: Callable[[rpc.MetadataRequest], Awaitable[rpc.MetadataResponse]],
    create: CreateTopics,
) -> rpc.MetadataResponse:
    """Answers a metadata request. Missing topics are created first if both the client and the cluster allow that."""
    response = await describe(request)
    if not (request.auto_create and request.topics and config.auto_create_topics_enable):
        return response
    missing = set(request.topics) - {topic.name for topic in response.topics}
    if not missing:
        return response
    created = await _create_with_defaults(missing, create)
    return await describe(rpc.MetadataRequest(request.topics, max(created.index, request.min_index)))


async def _create_with_defaults(names: set[str], create: CreateTopics) -> rpc.TopicsResponse:
    specs = [rpc.TopicSpec(name, -1, -1, {}, b"", "") for name in sorted(names)[:MAX_SHORT_LIST]]  # Clients ask again.
    created = await create(rpc.CreateTopicsRequest(specs, AUTO_CREATE_TIMEOUT_MS))
    for result in created.results:
        # A topic that cannot be created is absent from the metadata, and the client reports it as unknown.
        if result.error not in (0, TopicAlreadyExists.code):
            log.warning("Failed to create the topic %r automatically: %s", result.name, result.message)
    return created


async def call_and_catch_up(process: ServerProcess, api: Api[Any, Any], request: Any) -> None:
    """Sends a request to the controller, and waits until the process has the metadata up to the response's `index`.

    Raises:
        RayQueueError: The request has failed, no coordinator is active, or the process has not caught up in time.
    """
    response = await process.coordinator.call(api, request, COORDINATOR_TIMEOUT_S)
    if not await process.metadata.wait_for(response.index, METADATA_WAIT_S):
        raise BrokerNotAvailable(f"The metadata of broker {process.options.broker_id} is behind. Retry later.")


async def catch_up_with_metadata(process: ServerProcess) -> None:
    """Waits until a process has the metadata that the active coordinator has now. See `call_and_catch_up`."""
    await call_and_catch_up(process, METADATA, MetadataRequest([]))
