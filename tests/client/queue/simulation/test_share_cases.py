"""Scripted races between the requests of a share consumer, on the simulated cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from rayqueue.client.network.scheduler import Future
from rayqueue.client.share.fetcher import Demand
from rayqueue.common.format.batch_header import parse_entries
from rayqueue.common.network.connection import ClientConnection
from rayqueue.common.protocol.groups import GroupPartition
from rayqueue.common.protocol.share import SHARE_FETCH, Acknowledgement, AcknowledgeType, ShareFetchRequest
from rayqueue.server.share.active_partition import RECOVERY_GRACE_MS, ActiveSharePartition
from rayqueue.server.share.share_partition import SENDING_TIME_MS
from tests.client.queue.simulation.checker import Checker
from tests.client.queue.simulation.client import ShareClient
from tests.client.queue.simulation.cluster import GROUP, TOPIC_ID, Cluster, LeaderProcess
from tests.server.replication.simulation.transport import SimulatedConnector, TcpNetwork
from tests.simulation.framework import Scheduler, Trace

LOCK_MS = 3_000
STEP_US = 300_000


class Script:
    """Two partitions on broker 1, each with one record. Every action runs the cluster for a moment.

    Attributes:
        stalled: The names of the methods of `LeaderProcess` that hang for partition 1. With "response", a
            call takes effect before it hangs.
    """

    def __init__(self, time_limit_ms: int) -> None:
        random = Random(0)
        self.scheduler = Scheduler(random)
        self.stalled: set[str] = set()
        settings = {"share.record.lock.duration.ms": LOCK_MS}
        settings["share.record.time.limit.ms"] = time_limit_ms
        network = TcpNetwork(self.scheduler, random)
        self.cluster = Cluster(network, Trace(self.scheduler, False), Checker(self.scheduler), 2, settings)
        self._loop = self.cluster.new_loop()
        self._connector = SimulatedConnector(network, "client", self._loop, "")
        for index, log in enumerate(self.cluster.logs):
            log.end_offset = 1
            self.cluster.elect(index, 1)
        self.run()

    def run(self, duration_us: int = STEP_US) -> None:
        self.scheduler.run(self.scheduler.now_us + duration_us)

    def connect(self) -> ClientConnection:
        task = self._loop.spawn(self._connector.connect("host", 1, 1.0))
        self.run()
        return task.result()

    def fetch(self, member_id: str, indexes: list[int], max_records: int = 2, **fields: Any) -> asyncio.Task[Any]:
        """Starts a fetch on a new connection, which replaces the member's previous one."""
        keys = [GroupPartition(TOPIC_ID, index) for index in indexes]
        request = ShareFetchRequest(GROUP, member_id, 0, keys, max_records, **fields)
        task = self._loop.spawn(self.connect().call(SHARE_FETCH, request, 60.0))
        self.run()
        return task

    def client_with_both_records(self) -> ShareClient:
        """Returns a real client that has just received the first delivery of both records."""
        client = ShareClient("a", self.cluster, max_bytes=100, auto_renew=True)
        client.scheduler.start(client.open())
        self.run()
        demand = Demand(2)
        client.scheduler.start(client.fetcher.fetch(demand, None))
        assert self.scheduler.run(self.scheduler.now_us + STEP_US, lambda: len(demand.acquired) == 2)
        return client

    def resume(self) -> None:
        self.stalled.clear()
        self.run()

    async def wait_if_stalled(self, method: str, index: int) -> None:
        while index == 1 and method in self.stalled:
            await asyncio.sleep(0.01)


def delivered(fetch: asyncio.Task[Any]) -> list[tuple[int, int, int]]:
    """Returns the partition, the first offset and the delivery count of each part of a response."""
    return [
        (part.partition.partition, parse_entries(part.entries)[0].base_offset, part.delivery_count)
        for part in fetch.result().parts
    ]


def acknowledge(client: ShareClient, kind: AcknowledgeType) -> Future[None]:
    """Acknowledges the first delivery of the record in partition 1."""
    return client.fetcher.acknowledgements.send(GroupPartition(TOPIC_ID, 1), [Acknowledgement(0, 1, kind, 1)])


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Script]:
    read, call = LeaderProcess.read, LeaderProcess.call

    async def stalling_read(process: LeaderProcess, partition: Any, *args: Any) -> Any:
        await script.wait_if_stalled("read", partition.index)
        return await read(process, partition, *args)

    async def stalling_call(process: LeaderProcess, api: Any, request: Any) -> Any:
        await script.wait_if_stalled("call", request.partition.partition)
        response = await call(process, api, request)
        await script.wait_if_stalled("response", request.partition.partition)
        return response

    monkeypatch.setattr(LeaderProcess, "read", stalling_read)
    monkeypatch.setattr(LeaderProcess, "call", stalling_call)
    script = Script(time_limit_ms=getattr(request, "param", -1))
    yield script
    script.cluster.close()


@pytest.mark.parametrize("read_ms", [LOCK_MS, LOCK_MS + SENDING_TIME_MS])
def test_slow_read_does_not_use_a_delivery(script: Script, read_ms: int) -> None:
    script.stalled.add("read")
    fetch = script.fetch("a", [1], max_bytes=1)
    script.run(read_ms * 1_100)
    script.resume()
    assert delivered(fetch) == [(1, 0, 1)]


def test_fetch_of_a_replaced_connection_does_not_give_back_a_later_lock(script: Script) -> None:
    script.stalled.add("read")
    script.fetch("a", [1, 0])
    assert delivered(script.fetch("a", [0], held=[])) == [(0, 0, 1)]
    script.resume()
    assert not delivered(script.fetch("b", [0]))


def test_fetch_of_a_replaced_connection_does_not_reclaim_a_later_lock(script: Script) -> None:
    script.stalled.add("call")
    script.fetch("a", [1, 0], held=[])
    assert delivered(script.fetch("a", [0])) == [(0, 0, 1)]
    script.fetch("a", [0], max_records=0)
    script.resume()
    assert not delivered(script.fetch("b", [0]))


@pytest.mark.parametrize(("kind", "next_delivery"), [(AcknowledgeType.RELEASE, 2), (AcknowledgeType.RETURN, 1)])
def test_lost_redelivery_to_the_same_member_does_not_count(script: Script, kind: AcknowledgeType, next_delivery: int):
    """The leader stores an acknowledgement and the member's next lock of that record, but sends no response."""
    cluster, client, demand = script.cluster, script.client_with_both_records(), Demand(1)
    client.scheduler.start(client.fetcher.fetch(demand, None))
    script.run()
    script.stalled.add("response")
    outcome = acknowledge(client, kind)
    script.run()
    cluster.kill(1, cluster.leaders[1].loop)
    for index in (0, 1):
        cluster.elect(index, 2)
    script.run()  # The member reports its locks while the acknowledgement has no outcome.
    assert not outcome.done and not demand.acquired

    script.resume()
    script.run(2 * RECOVERY_GRACE_MS * 1_000)
    assert outcome.error is None
    assert [(one.partition.partition, one.delivery_count) for one in demand.acquired] == [(1, next_delivery)]
    client.close()


@pytest.mark.parametrize("script", [LOCK_MS // 5], indirect=True)
def test_time_limit_does_not_end_during_a_stall_that_is_short_for_a_lock(script: Script) -> None:
    client = script.client_with_both_records()
    script.stalled.add("call")
    acknowledge(client, AcknowledgeType.RENEW)
    script.run(10_000)
    outcome = acknowledge(client, AcknowledgeType.ACCEPT)  # It waits behind the renewal.
    script.run(LOCK_MS // 4 * 1_000)
    script.resume()
    assert outcome.done and outcome.error is None
    client.close()


def test_member_keeps_inherited_locks_if_its_connection_to_the_new_leader_breaks(script: Script) -> None:
    """That connection has delivered no record."""
    client = script.client_with_both_records()
    for index in (0, 1):
        script.cluster.elect(index, 2)
    acknowledge(client, AcknowledgeType.RENEW)
    client.scheduler.start(client.fetcher.fetch(Demand(1), 0.1))
    script.run()
    for transport in script.cluster.network.transports(2):
        transport.shut_down()
    script.run(LOCK_MS * 1_000)
    outcome = acknowledge(client, AcknowledgeType.ACCEPT)
    script.run()
    assert outcome.done and outcome.error is None
    client.close()


def test_fetch_from_a_new_leader_ends_the_wait_for_a_frozen_one(script: Script) -> None:
    """The renewals of the fetched records would wait behind the acknowledgement."""
    client = script.client_with_both_records()
    script.cluster.leaders[1].loop.pause()
    outcome = acknowledge(client, AcknowledgeType.ACCEPT)
    script.run(1_000)
    for index in (0, 1):
        script.cluster.elect(index, 2)
    client.metadata.request_update()
    script.run(STEP_US // 2)
    client.scheduler.start(client.fetcher.fetch(Demand(1), 0.1))
    script.run(STEP_US // 2)
    assert outcome.done and outcome.error is None
    client.close()


@pytest.mark.parametrize("script", [LOCK_MS // 5], indirect=True)
def test_time_limit_ends_although_every_write_is_slow(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    start_store, call = ActiveSharePartition.start_store, LeaderProcess.call
    partitions: list[ActiveSharePartition] = []

    def note_partition(partition: ActiveSharePartition) -> Any:
        partitions.append(partition)
        return start_store(partition)

    async def slow_call(process: LeaderProcess, api: Any, request: Any) -> Any:
        await asyncio.sleep(LOCK_MS / 10 / 1_000)
        return await call(process, api, request)

    async def write_steadily(partition: ActiveSharePartition) -> None:
        while partition.serving_machine().has_locks:
            await partition.store()

    monkeypatch.setattr(ActiveSharePartition, "start_store", note_partition)
    client = script.client_with_both_records()
    monkeypatch.setattr(LeaderProcess, "call", slow_call)
    writes = script.cluster.leaders[1].loop.create_task(write_steadily(partitions[0]))

    script.run(2 * RECOVERY_GRACE_MS * 1_000)

    assert writes.done() and writes.exception() is None
    client.close()
