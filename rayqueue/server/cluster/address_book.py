"""Gives a client the addresses of the listener through which it has connected.

The metadata and all responses are built with internal addresses. A handler passes them through an `AddressBook` last.
"""

from __future__ import annotations

from functools import cached_property

from msgspec.structs import replace

from rayqueue.common.metadata.records import BrokerRecord, CoordinatorRecord, GroupActorRecord, ReplicaActorRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.protocol.controller import BrokerInfo, MetadataResponse, PartitionInfo
from rayqueue.common.protocol.groups import GroupCoordinatorAddress
from rayqueue.server.cluster.options import Address
from rayqueue.server.controller.placement import (
    COORDINATOR_PORT_OFFSET,
    DEFAULT_POOL_SIZE_MAX,
    GROUPS_PORT_OFFSET,
    REPLICA_PORT_OFFSET,
)
from rayqueue.server.network.listener import Listener
from rayqueue.server.network.scheduler import in_steps

Registration = BrokerRecord | CoordinatorRecord | GroupActorRecord | ReplicaActorRecord

# The address of a process that has not registered with the listener. A client treats the process as offline.
NO_ADDRESS: Address = ("", 0)


def processes_by_proxy_offset(state: ClusterState) -> dict[int, Registration]:
    """Returns the processes that clients use, by the distance of their port from the first port of a proxy.

    The layout is that of a listener. It depends only on the metadata, so all processes agree on it.
    """
    brokers = state.brokers_in_use()
    ports_per_broker = max([DEFAULT_POOL_SIZE_MAX, *(broker.pool_size for broker in brokers)])
    found: dict[int, Registration | None] = {
        COORDINATOR_PORT_OFFSET + number: coordinator for number, coordinator in state.coordinators.items()
    }
    for broker in brokers:
        number = broker.broker_id
        found[number] = broker
        found[GROUPS_PORT_OFFSET + number] = state.group_actors.get(number)
        for slot in range(broker.pool_size):
            found[REPLICA_PORT_OFFSET + number * ports_per_broker + slot] = state.replica_actors.get((number, slot))
    return {offset: process for offset, process in found.items() if process is not None}


class AddressBook:
    """The addresses of the cluster's processes for the clients of one listener. It serves one request."""

    def __init__(self, state: ClusterState, listener: Listener) -> None:
        self._state = state
        self._listener = listener

    def address_of(self, process: Registration) -> Address:
        """Returns the address of a process, or `NO_ADDRESS`."""
        if self._listener.is_internal:
            return process.host, process.port
        if self._listener.proxy is None:
            return process.external or NO_ADDRESS
        return self._by_incarnation.get(process.incarnation, NO_ADDRESS)

    def translate_group_coordinator(self, address: GroupCoordinatorAddress) -> GroupCoordinatorAddress:
        """Returns the result of a lookup with the listener's address."""
        host, port = self.address_of(self._state.group_actors[address.broker_id])
        return replace(address, host=host, port=port)

    async def translate_metadata(self, response: MetadataResponse) -> MetadataResponse:
        """Returns a response with the listener's addresses. It does not change the topics, which responses share."""
        if self._listener.is_internal:
            return response
        host, port = NO_ADDRESS
        for coordinator in self._state.coordinators.values():
            if (coordinator.host, coordinator.port) == (response.coordinator_host, response.coordinator_port):
                host, port = self.address_of(coordinator)
        brokers = [self._translate_broker(broker) for broker in response.brokers]
        topics = [
            replace(topic, partitions=[self._translate_partition(one) async for one in in_steps(topic.partitions)])
            async for topic in in_steps(response.topics)
        ]
        return replace(response, brokers=brokers, coordinator_host=host, coordinator_port=port, topics=topics)

    @cached_property
    def _by_incarnation(self) -> dict[str, Address]:
        proxy = self._listener.proxy
        return {
            process.incarnation: (proxy.host, proxy.first_port + offset) if proxy else process.external or NO_ADDRESS
            for offset, process in processes_by_proxy_offset(self._state).items()
        }

    def _translate_broker(self, broker: BrokerInfo) -> BrokerInfo:
        host, port = self._by_incarnation.get(broker.incarnation, NO_ADDRESS)
        return replace(broker, host=host, port=port, alive=broker.alive and bool(host))

    def _translate_partition(self, partition: PartitionInfo) -> PartitionInfo:
        host, port = self._by_incarnation.get(partition.incarnation, NO_ADDRESS)
        # A consumer uses a follower only to map its files, which requires the internal listener.
        return replace(partition, host=host, port=port, followers=[])
