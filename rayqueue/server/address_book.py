"""Gives a client the addresses of the listener through which it has connected.

The metadata and all responses are built with internal addresses. A handler passes them through an `AddressBook` last.
"""

from __future__ import annotations

from functools import cached_property

from msgspec.structs import replace

from rayqueue.net.listener import Listener
from rayqueue.net.scheduler import in_steps
from rayqueue.protocol.controller import BrokerInfo, MetadataResponse, PartitionInfo
from rayqueue.protocol.groups import GroupCoordinatorAddress
from rayqueue.server.coordination.metadata import (
    BrokerRecord,
    ClusterState,
    CoordinatorRecord,
    GroupActorRecord,
    ReplicaActorRecord,
)
from rayqueue.server.options import Address

Registration = BrokerRecord | CoordinatorRecord | GroupActorRecord | ReplicaActorRecord

# The address of a process that has not registered with the listener. A client treats the process as offline.
NO_ADDRESS: Address = ("", 0)


class AddressBook:
    """The addresses of the cluster's processes for the clients of one listener. It serves one request."""

    def __init__(self, state: ClusterState, listener: Listener) -> None:
        self._state = state
        self._listener = listener

    def address_of(self, process: Registration) -> Address:
        """Returns the address of a process, or `NO_ADDRESS`."""
        if self._listener.is_internal:
            return process.host, process.port
        return process.external or NO_ADDRESS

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
        processes: list[Registration] = [*self._state.brokers.values(), *self._state.replica_actors.values()]
        return {process.incarnation: self.address_of(process) for process in processes}

    def _translate_broker(self, broker: BrokerInfo) -> BrokerInfo:
        host, port = self._by_incarnation.get(broker.incarnation, NO_ADDRESS)
        return replace(broker, host=host, port=port, alive=broker.alive and bool(host))

    def _translate_partition(self, partition: PartitionInfo) -> PartitionInfo:
        host, port = self._by_incarnation.get(partition.incarnation, NO_ADDRESS)
        # A consumer uses a follower only to map its files, which requires the internal listener.
        return replace(partition, host=host, port=port, followers=[])
