"""Three real coordinators serve 100 simulated brokers with 10,000 partitions, and hold no election."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rayqueue.actors.coordinator import Coordinator
from rayqueue.common.network.connection import ClientConnection, Connector
from rayqueue.common.protocol import controller as rpc
from rayqueue.common.util import validation
from rayqueue.testing import wait_until
from tests.actors.servers import HOST, MEMBER_TOKEN, Servers, blocked_loop
from tests.server.controller.unit.harness import OK, create, spec

BROKERS = 100
POOL_SIZE = 4
PARTITIONS = 10_000
TIMEOUT_S = 120
# All simulated processes share one thread, so their sessions need more time. Raft has its real timeouts.
CONFIG = {"broker.session.timeout.ms": 60_000, "broker.heartbeat.interval.ms": 5_000, "process.hang.timeout.ms": 60_000}


class SimulatedBrokers:
    """Brokers and replica actors that have a connection each. They fetch the metadata log and discard it."""

    def __init__(self, coordinator: Coordinator, zones: int) -> None:
        self._port = coordinator.port
        self._zones = zones
        self._indexes: dict[str, int] = {}
        self._sessions: list[asyncio.Task[None]] = []

    async def call(self, api: Any, *requests: Any) -> list[Any]:
        """Sends all requests at once."""
        with closing(await self._connect()) as connection:
            return await asyncio.gather(*(connection.call(api, request, TIMEOUT_S) for request in requests))

    async def register(self, generation: int) -> None:
        brokers, actors = [], []
        for number in range(BROKERS):
            name, zone = f"{number}.{generation}", f"z{number % self._zones}"
            brokers.append(rpc.RegisterBroker(number, f"d{number}", name, HOST, 1, f"n{number}", POOL_SIZE, zone))
            for slot in range(POOL_SIZE):
                previous = f"{number}.{generation - 1}/{slot}"
                actors.append(
                    rpc.RegisterReplicaActor(number, slot, f"{name}/{slot}", HOST, 1, POOL_SIZE, False, previous)
                )
        await self.call(rpc.REGISTER_BROKER, *brokers)
        await self.call(rpc.REGISTER_REPLICA_ACTOR, *actors)
        self._indexes = {request.incarnation: 0 for request in brokers + actors}

    async def open_sessions(self) -> None:
        connections = {incarnation: await self._connect() for incarnation in self._indexes}
        epochs = await asyncio.gather(*(self._heartbeat(*item, rpc.NOT_ACTIVE) for item in connections.items()))
        self._sessions = [asyncio.create_task(self._follow(*item, max(epochs))) for item in connections.items()]

    async def close_sessions(self) -> None:
        for session in self._sessions:
            assert session.cancel(), session.exception()
        await asyncio.wait(self._sessions)

    async def _connect(self) -> ClientConnection:
        return await Connector(MEMBER_TOKEN).connect(HOST, self._port, TIMEOUT_S)

    async def _follow(self, incarnation: str, connection: ClientConnection, epoch: int) -> None:
        with closing(connection):
            while True:
                await self._heartbeat(incarnation, connection, epoch)

    async def _heartbeat(self, incarnation: str, connection: ClientConnection, epoch: int) -> int:
        index = self._indexes[incarnation]
        request = rpc.HeartbeatRequest(incarnation, epoch, index, index)
        response = await connection.call(rpc.HEARTBEAT, request, TIMEOUT_S)
        self._indexes[incarnation] = max(index, response.end_index)
        response.records.clear()  # The responses for all processes would take too much memory.
        return response.coordinator_epoch


@pytest.fixture
def coordinators(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Coordinator]]:
    """Three voters, of which the first is active."""
    monkeypatch.setattr(validation, "IS_ENABLED", False)  # It visits all partitions after each event.
    with closing(Servers(tmp_path)) as servers:
        first = servers.active_coordinator(CONFIG)
        options = {"cluster_id": first.cluster_id, "peers": {0: (HOST, first.port)}}
        others = [servers.coordinator(CONFIG, coordinator_id=number, **options) for number in (1, 2)]
        wait_until(lambda: len(first.quorum_status().membership.voters) == 3, TIMEOUT_S)
        yield [first, *others]
    assert not servers.failures


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_large_topic_and_reopened_sessions_cause_no_election(coordinators: list[Coordinator]) -> None:
    active = coordinators[0]
    epoch = active.quorum_status().epoch
    brokers = SimulatedBrokers(active, zones=3)

    async def create_topic(name: str, partitions: int) -> None:
        request = create(spec(name, partitions, 3), timeout_ms=1000 * TIMEOUT_S)
        (response,) = await brokers.call(rpc.CREATE_TOPICS, request)
        assert response.results[0].error == OK

    async def run() -> None:
        await brokers.register(generation=0)
        await brokers.open_sessions()
        await create_topic("large", PARTITIONS)
        await brokers.close_sessions()
        await brokers.open_sessions()
        await create_topic("after-reconnect", 1)
        await brokers.close_sessions()
        await brokers.register(generation=1)
        await brokers.open_sessions()
        await create_topic("after-restart", 1)
        (metadata,) = await brokers.call(rpc.METADATA, rpc.MetadataRequest(["large"]))
        assert sum(partition.leader_online for partition in metadata.topics[0].partitions) == PARTITIONS
        await brokers.close_sessions()

    asyncio.run(run())
    assert [one.quorum_status().epoch for one in coordinators] == [epoch] * 3
    with blocked_loop(active):
        wait_until(lambda: any(one.active for one in coordinators[1:]), TIMEOUT_S, "a successor of the hung leader")
