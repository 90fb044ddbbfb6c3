"""Collects the reports of a cluster's processes. The console polls all the time, and a broker polls for its clients."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping

from rayqueue.common.metadata.records import BrokerRecord, CoordinatorRecord, GroupActorRecord, ReplicaActorRecord
from rayqueue.common.metadata.state import ClusterState
from rayqueue.common.network.connection import ClientConnection, Connector
from rayqueue.common.protocol.api import Api, Empty, Request, Response
from rayqueue.common.protocol.health import REPORT_HEALTH, REPORT_TIMEOUT_S, ClusterReport, Process, ProcessHealth
from rayqueue.errors import RayQueueError
from rayqueue.server.cluster.options import broker_name, coordinator_name, group_coordinator_name, replica_name
from rayqueue.server.cluster.process import ServerProcess

log = logging.getLogger(__name__)

_Registration = CoordinatorRecord | BrokerRecord | ReplicaActorRecord | GroupActorRecord

# A broker pauses this long between two polls, however many clients ask.
MIN_PAUSE_S = 0.1


def expected_processes(state: ClusterState) -> list[Process]:
    """Returns the processes that should be running, in the order of `rayqueue status`."""
    processes = []

    def add(actor: str, role: str, member_id: int, slot: int, node_id: str, record: _Registration | None) -> None:
        address = (record.incarnation, record.host, record.port) if record else ("", "", 0)
        processes.append(Process(actor.removeprefix("/"), role, member_id, slot, node_id, *address))

    for number, coordinator in sorted(state.coordinators.items()):
        if number not in state.retiring:
            add(coordinator_name("", number), "coordinator", number, -1, coordinator.node_id, coordinator)
    for broker in state.brokers_in_use():
        number = broker.broker_id
        node_id = broker.node_id
        processes.append(broker_process(broker))
        for slot in range(broker.pool_size):
            add(
                replica_name("", number, slot),
                "replica",
                number,
                slot,
                node_id,
                state.replica_actors.get((number, slot)),
            )
        add(group_coordinator_name("", number), "groups", number, -1, node_id, state.group_actors.get(number))
    return processes


def broker_process(broker: BrokerRecord) -> Process:
    """Returns the main process of a broker."""
    name = broker_name("", broker.broker_id).removeprefix("/")
    return Process(name, "broker", broker.broker_id, -1, broker.node_id, broker.incarnation, broker.host, broker.port)


def cluster_report(responses: Mapping[Process, ProcessHealth | None]) -> ClusterReport:
    """Combines the responses of all processes. If two coordinators consider themselves active, the newer one counts."""
    controllers = [health.controller for health in responses.values() if health and health.controller]
    return ClusterReport(
        [(process, health.report if health else None) for process, health in responses.items()],
        max(controllers, key=lambda controller: controller.epoch, default=None),
    )


class ProcessPoller:
    """Sends requests to the processes of the cluster, and keeps one connection to each of them."""

    def __init__(self, connector: Connector) -> None:
        self._connector = connector
        self._connections: dict[Process, ClientConnection] = {}

    async def call(self, process: Process, api: Api[Request, Response], request: Request) -> Response | None:
        """Sends a request to a process, and returns None if that fails."""
        if not process.incarnation:
            return None
        connection = self._connections.get(process)
        try:
            if connection is None or connection.closed:
                connection = self._connections[process] = await self._connector.connect(
                    process.host, process.port, REPORT_TIMEOUT_S, incarnation=process.incarnation
                )
            return await connection.call(api, request, REPORT_TIMEOUT_S)
        except RayQueueError as error:
            log.debug("Failed to send the %s request to %s: %s", api.name, process.name, error)
            if connection is not None:
                connection.close()  # Requests must not pile up in a process that hangs.
            return None

    def close(self, keep: Iterable[Process] = ()) -> None:
        """Closes the connections, except those to the processes in `keep`."""
        for process in self._connections.keys() - keep:
            self._connections.pop(process).close()


class HealthService:
    """Answers `DESCRIBE_HEALTH` on a broker. All requests that arrive before a poll starts share that poll."""

    def __init__(self, actor: ServerProcess) -> None:
        self._actor = actor
        self._polling = asyncio.Lock()
        self._next_poll: asyncio.Task[ClusterReport] | None = None
        self._earliest_poll_s = 0.0

    async def describe(self) -> ClusterReport:
        """Returns reports that were all made after this call."""
        if self._next_poll is None:
            self._next_poll = self._actor.spawn(self._poll_in_turn())
        return await asyncio.shield(self._next_poll)

    async def _poll_in_turn(self) -> ClusterReport:
        loop = self._actor.loop
        metadata = self._actor.metadata
        async with self._polling:
            await asyncio.sleep(max(0.0, self._earliest_poll_s - loop.time()))
            self._next_poll = None
            processes = expected_processes(metadata.state)
            report = await self._poll(processes)
            if report.controller is not None:
                # This broker may not have known of a process that had just registered.
                await metadata.wait_for(report.controller.metadata_index, REPORT_TIMEOUT_S)
                if (current := expected_processes(metadata.state)) != processes:
                    report = await self._poll(current)
            self._earliest_poll_s = loop.time() + MIN_PAUSE_S
            return report

    async def _poll(self, processes: list[Process]) -> ClusterReport:
        poller = ProcessPoller(self._actor.connector)
        try:
            responses = await asyncio.gather(*(poller.call(process, REPORT_HEALTH, Empty()) for process in processes))
        finally:
            poller.close()
        return cluster_report(dict(zip(processes, responses, strict=True)))
