"""Floods a cluster on Ray with the largest requests of every API. `make overload` runs this file alone."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count, islice
from typing import Any
from urllib.parse import urlsplit

import psutil
import pytest
import ray

import rayqueue
from rayqueue.cluster import Cluster
from rayqueue.common.format import codec
from rayqueue.common.network import framing
from rayqueue.common.network.addresses import format_address
from rayqueue.common.protocol import controller, groups, replica, share, transactions
from rayqueue.common.protocol.api import AUTHENTICATE, AuthenticateMessage, HandshakeRequest, encode
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.codec import MAX_ELEMENTS
from rayqueue.console.app import MAX_REQUEST_BYTES as MAX_HTTP_BODY_BYTES
from rayqueue.errors import ConcurrentTransactions, NotGroupCoordinator
from rayqueue.server.kafka.produce import MAX_INLINE_REQUEST_BYTES
from rayqueue.server.network.http import MAX_BODY_BYTES
from rayqueue.server.replication.replica_manager import BATCHES_PER_STEP
from rayqueue.testing import wait_until
from tests.overload.flood import Flood
from tests.overload.requests import KAFKA_APIS, NATIVE_APIS, Target, kafka_frames, native_frame, native_frames
from tests.server.kafka.support import FETCH_VERSION, PRODUCE_VERSION, build_batch, fetch_request, request_frame
from tests.server.schema_registry.support import Rest
from tests.support.local_ray import local_ray
from tests.support.raw_connection import RawConnection, call
from tests.support.ray_processes import RAY_TIMEOUT

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]

PARTITIONS = 1_000
MAX_REQUEST_BYTES = 16 << 20
CONFIG = {
    "num.replica.actors": 1,
    "num.standby.replica.actors": 0,
    "socket.request.max.bytes": MAX_REQUEST_BYTES,
    "queued.max.bytes": 64 << 20,
    "auto.leader.rebalance.enable": False,
}
# This covers `queued.max.bytes`, one request beyond it, the libraries that Kafka clients need, and free heap memory.
MAX_GROWTH_BYTES = 500 << 20
FLOOD_S = 2.0  # Longer than `broker.session.timeout.ms`.
NATIVE_GREETING = b"".join(framing.build_frame(framing.handshake_header(0, "flood"), encode(HandshakeRequest())))
PASSWORD = "password-of-the-guest"
KAFKA_GREETING = request_frame(apis.API_VERSIONS, 0, {})


@dataclass
class Server:
    """A process that the suite overloads."""

    role: str
    address: tuple[str, int]
    process: psutil.Process
    initial_bytes: int


class World:
    """A cluster with two brokers. The topic "wide" and the groups are on broker 0, and "watched" is on both."""

    def __init__(self, cluster: Cluster, admin: rayqueue.AdminClient) -> None:
        self._cluster, self.admin = cluster, admin
        admin.create_topic("watched", partitions=2, replication_factor=2)
        admin.create_topic("wide", partitions=PARTITIONS, replication_factor=1)
        bootstrap = _address(cluster.bootstrap_servers.split(",")[0])
        topic_id = call(*bootstrap, controller.METADATA, controller.MetadataRequest(["wide"])).topics[0].topic_id
        self.leader = admin.describe_topic("wide").partitions[0].leader
        with rayqueue.Consumer(cluster=cluster.name, group_id="first") as consumer:
            consumer.committed([rayqueue.TopicPartition("wide", 0)], RAY_TIMEOUT)
        wait_until(lambda: len(self._running({"groups", "console"})) == 3, RAY_TIMEOUT, "all processes")
        find = groups.FindGroupCoordinatorRequest
        names = (f"group-{number}" for number in count())
        local = (n for n in names if call(*bootstrap, groups.FIND_GROUP_COORDINATOR, find(n)).broker_id == self.leader)
        group, share_group = islice(local, 2)
        lookups = (find(f"transaction-{number}", is_transactional_id=True) for number in count())
        found = ((one.group_id, call(*bootstrap, groups.FIND_GROUP_COORDINATOR, one)) for one in lookups)
        transactional_id = next(name for name, address in found if address.broker_id == self.leader)
        self._names = "wide", topic_id, PARTITIONS, group, share_group, MAX_REQUEST_BYTES, transactional_id
        with rayqueue.Producer(cluster=cluster.name) as producer:
            for number in range(200):
                producer.produce("wide", bytes(100_000), partition=0)
                producer.produce("wide", b"v", partition=number)
        self.servers = {}
        for one in self._running({"coordinator", "broker", "replica", "groups", "console"}):
            if one.broker_id == self.leader or one.quorum_role == "active" or one.role == "console":
                process = psutil.Process(one.pid)
                self.servers[one.role] = Server(one.role, _address(one.endpoint), process, process.memory_info().rss)
        settings = controller.AlterGroupConfigRequest(share_group, {"share.auto.offset.reset": "earliest"})
        call(*self.servers["coordinator"].address, controller.ALTER_GROUP_CONFIG, settings)

    @property
    def target(self) -> Target:
        """What the next flood refers to. Its producer has a new epoch, because a flood can fence the previous one."""
        request = transactions.InitTransactionsRequest(self._names[-1], timeout_ms=60_000)

        def initialize() -> transactions.ProducerIdAndEpoch | None:
            with suppress(ConcurrentTransactions, NotGroupCoordinator):
                return call(*self.servers["groups"].address, transactions.INIT_TRANSACTIONS, request)
            return None

        return Target(*self._names, wait_until(initialize, RAY_TIMEOUT, "the end of the previous transaction"))

    def _running(self, roles: set[str]) -> list[Any]:
        return [one for one in self._cluster.status().processes if one.role in roles and one.state == "running"]

    def locate(self, topic: str) -> tuple[tuple[str, int], groups.GroupPartition]:
        """Moves a topic with one partition to the overloaded replica actor. Returns its address and the partition."""
        self.admin.reassign_partitions({(topic, 0): [self.leader]})
        wait_until(lambda: not self.admin.list_partition_reassignments(), RAY_TIMEOUT, "the reassignment")
        metadata = call(*self.servers["coordinator"].address, controller.METADATA, controller.MetadataRequest([topic]))
        return self.servers["replica"].address, groups.GroupPartition(metadata.topics[0].topic_id, 0)

    def leaders(self) -> Any:
        """Returns everything that a failover would change."""
        metadata = call(
            *self.servers["coordinator"].address, controller.METADATA, controller.MetadataRequest(["watched"])
        )
        partitions = [(one.leader, one.leader_epoch, one.incarnation) for one in metadata.topics[0].partitions]
        return partitions, metadata.coordinator_epoch, [server.process.is_running() for server in self.servers.values()]

    def run(self, flood: Flood, before_closing: Callable[[], None] | None = None) -> None:
        """Runs a flood until it has had responses, and checks that the cluster has not suffered from it.

        `before_closing` is called at the end of the flood, while its requests still wait at the servers.
        """
        peaks = dict.fromkeys(self.servers, 0)

        def measure() -> None:
            for role, server in self.servers.items():
                peaks[role] = max(peaks[role], server.process.memory_info().rss - server.initial_bytes)

        before, end_s = self.leaders(), time.monotonic() + FLOOD_S
        with closing(flood):
            while flood.open_connections and (time.monotonic() < end_s or not flood.received_bytes):
                flood.poll(0.05)
                measure()
            if before_closing is not None:
                before_closing()
        while any(self._is_busy()):
            measure()
        assert self.leaders() == before
        assert {role: size for role, size in peaks.items() if size > MAX_GROWTH_BYTES} == {}
        assert flood.received_bytes, "The servers answered no request."

    def _is_busy(self) -> list[bool]:
        """Returns for each server whether it is still working off the requests of a flood."""
        before = [sum(server.process.cpu_times()[:2]) for server in self.servers.values()]
        time.sleep(0.3)
        after = [sum(server.process.cpu_times()[:2]) for server in self.servers.values()]
        return [end - start > 0.04 for start, end in zip(before, after, strict=True)]


def _address(endpoint: str) -> tuple[str, int]:
    url = urlsplit(f"//{endpoint}")
    return url.hostname, url.port


@pytest.fixture(scope="module")
def own_ray() -> Iterator[None]:
    """Connects to a Ray instance whose actors do not check their invariants after every event, which is very slow."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("RAYQUEUE_VALIDATE", raising=False)
        with local_ray() as address, ray.init(address=address, log_to_driver=False, logging_level="ERROR"):
            yield


@pytest.fixture(scope="module")
def world(own_ray: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with (
        rayqueue.start("overload", 2, tmp_path_factory.mktemp("cluster"), CONFIG) as cluster,
        rayqueue.AdminClient(cluster=cluster.name) as admin,
    ):
        yield World(cluster, admin)


@pytest.fixture
def connections(soak: int) -> int:
    """The number of connections to each server."""
    return min(300, 48 * soak)


@pytest.mark.parametrize("api", NATIVE_APIS, ids=lambda api: api.name)
def test_native_api(world: World, connections: int, api: Any) -> None:
    flood, frames = Flood(), native_frames(api, world.target)
    for server in world.servers.values():
        if server.role != "console":
            with closing(RawConnection(*server.address)) as connection:
                if api.key in connection.handshake.api_versions:
                    flood.add_many(connections, server.address, NATIVE_GREETING, frames)
    if api is share.CANCEL_SHARE_FETCH:  # This request has no response.
        answered = native_frames(share.QUEUE_SIZE, world.target)
        flood.add_many(1, world.servers["replica"].address, NATIVE_GREETING, answered)
    world.run(flood)


@pytest.mark.parametrize("api", KAFKA_APIS, ids=lambda api: api.name)
def test_kafka_api(world: World, connections: int, api: Any) -> None:
    flood, frames = Flood(), kafka_frames(api, world.target)
    flood.add_many(connections, world.servers["replica"].address, KAFKA_GREETING, frames)
    flood.add_many(len(frames), world.servers["broker"].address, KAFKA_GREETING, frames)  # It has the same handlers.
    if api is apis.SASL_AUTHENTICATE:  # The server closes these connections without a response.
        flood.add(world.servers["replica"].address, b"", KAFKA_GREETING, reads=True)
    world.run(flood)


def test_fast_path_of_kafka_produce(world: World, connections: int) -> None:
    """Sends the smallest request that the fast path accepts, and those with the most records, batches and bytes."""
    partitions = world.admin.describe_topic("wide").partitions
    led = [partition.partition for partition in partitions if partition.leader == world.leader]

    def frame(values: list[bytes], count: int) -> bytes:
        entries = [{"index": index, "records": build_batch(values, timestamp=-1)} for index in led[:count]]
        body = {"acks": -1, "timeout": 30_000, "topic_data": [{"name": "wide", "partition_data": entries}]}
        request = request_frame(apis.PRODUCE, PRODUCE_VERSION, body)
        assert codec.NAME != "compiled" or len(request) <= MAX_INLINE_REQUEST_BYTES
        return request

    frames = [
        frame([b""], 1),
        frame([b""] * 28_000, 1),
        frame([b""] * 900, BATCHES_PER_STEP),
        frame([bytes(250_000)], 1),
    ]
    flood = Flood()
    flood.add_many(connections, world.servers["replica"].address, KAFKA_GREETING, frames)
    world.run(flood)


def test_kafka_consumers_that_stop_reading(world: World) -> None:
    flood, address = Flood(), world.servers["replica"].address
    body = fetch_request("wide", 0, partition_max_bytes=16 << 20) | {"max_bytes": 16 << 20}
    for number in range(301):
        flood.add(address, KAFKA_GREETING, request_frame(apis.FETCH, FETCH_VERSION, body), reads=number == 300)
    world.run(flood)


def test_kafka_fetch_sessions(world: World, connections: int) -> None:
    partitions = [{"partition": index} for index in range(MAX_ELEMENTS - 1)]
    body = {"session_epoch": 0, "topics": [{"topic": "wide", "partitions": partitions}]}
    flood, frame = Flood(), request_frame(apis.FETCH, FETCH_VERSION, body)
    flood.add_many(connections, world.servers["replica"].address, KAFKA_GREETING, [frame])
    world.run(flood)


@pytest.mark.parametrize("provisional", [False, True])
def test_queue_members(world: World, connections: int, provisional: bool) -> None:
    """Many members take the items of a real queue and never acknowledge them, while others wait for room."""
    name, flood = f"jobs-{provisional}", Flood()
    queue = rayqueue.Queue(20_000, name=name, format="bytes", cluster="overload")
    queue.put_nowait_batch([b"v"] * 19_900)
    for _ in range(100):
        queue.put(bytes(500_000))
    address, partition = world.locate(name)
    for number in range(connections):
        fetch = share.ShareFetchRequest(name, f"member-{number}", 1, [partition], 1 if number % 2 else 1 << 30)
        fetch.provisional, fetch.max_bytes, fetch.max_wait_ms = provisional, 1 << 30, 500
        flood.add(address, NATIVE_GREETING, native_frame(share.SHARE_FETCH, encode(fetch)), reads=number % 4 != 3)
        size = share.QueueSizeRequest(partition.topic_id, 1 << 30, 500)
        flood.add(address, NATIVE_GREETING, native_frame(share.QUEUE_SIZE, encode(size)), reads=True)
    world.run(flood)
    wait_until(lambda: not queue.in_flight(), RAY_TIMEOUT, "the locks to end")
    assert queue.qsize() + queue.dead_letters.qsize() >= 20_000
    queue.delete()


def test_share_groups_that_wait_for_one_large_record(world: World, connections: int) -> None:
    world.admin.create_topic("large", config={"max.message.bytes": MAX_REQUEST_BYTES})
    (address, partition), flood = world.locate("large"), Flood()
    for number in range(4 * connections):
        fetch = share.ShareFetchRequest(f"large-{number}", "member", 1, [partition], 1)
        call(*address, share.SHARE_FETCH, fetch)  # The group now starts before the record.
    for number in range(4 * connections):
        fetch = share.ShareFetchRequest(f"large-{number}", "member", 1, [partition], 1, max_wait_ms=30_000)
        flood.add(address, NATIVE_GREETING, native_frame(share.SHARE_FETCH, encode(fetch)), reads=number % 4 == 0)
    for _ in range(40):
        flood.poll(0.05)
    with rayqueue.Producer(cluster="overload") as producer:
        producer.produce("large", os.urandom(MAX_REQUEST_BYTES // 2))
    world.run(flood)


@pytest.mark.parametrize("quota", [{"producer_byte_rate": 1_000}, {"request_percentage": 0.01}], ids=["bytes", "time"])
def test_throttled_user(world: World, connections: int, quota: dict[str, float]) -> None:
    """A user who has exceeded a quota keeps sending large requests, while another one writes large records."""
    user, flood, target = f"guest-{'-'.join(quota)}", Flood(), world.target
    world.admin.create_user(user, PASSWORD)
    world.admin.create_acls([rayqueue.Acl(user, "write", "topic", "wide")])
    login = f"\0{user}\0{PASSWORD}".encode()
    native_greeting = native_frame(AUTHENTICATE, encode(AuthenticateMessage("PLAIN", login))) + NATIVE_GREETING
    kafka_greeting = request_frame(apis.SASL_HANDSHAKE, 1, {"mechanism": "PLAIN"})
    kafka_greeting += request_frame(apis.SASL_AUTHENTICATE, 1, {"auth_bytes": login})
    address = world.servers["replica"].address
    flood.add_many(connections, address, native_greeting, native_frames(replica.PRODUCE, target))
    flood.add_many(connections, address, kafka_greeting, kafka_frames(apis.PRODUCE, target))
    world.admin.set_quota(quota, user=user)
    partition = next(one for one in world.admin.describe_topic("wide").partitions if one.leader == world.leader)

    def write_large_records() -> None:
        with rayqueue.Producer(cluster="overload") as producer:
            for _ in range(5):
                producer.produce("wide", bytes(500_000), partition=partition.partition).result(RAY_TIMEOUT)

    world.run(flood, write_large_records)
    world.admin.delete_quota(user=user)


def test_schema_registry(world: World, connections: int) -> None:
    def request(line: str, body: str = "") -> bytes:
        return f"{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()

    address = world.servers["broker"].address
    rest = Rest(f"http://{format_address(*address)}")
    large = json.dumps({"type": "record", "name": "Large", "fields": [], "doc": "x" * 1_000_000})
    for number in range(10):
        schema_id = rest.register(f"large{number}-value", large)
    frames = [request(f"GET {path}") for path in ("/schemas", f"/schemas/ids/{schema_id}", "/schemas/ids/999")]
    frames.append(request("POST /subjects/large0-value/versions", json.dumps({"schema": large})))
    frames.append(request("POST /subjects/new-value/versions", json.dumps({"schema": "[" * (MAX_BODY_BYTES - 100)})))
    frames.append(b"POST / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 100_000)
    flood = Flood()
    flood.add_many(4 * connections, address, b"", frames)
    world.run(flood)


def test_console(world: World, connections: int) -> None:
    headers = "HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    paths = ("/metrics", "/api/topics/wide", "/api/topics/wide/messages", "/vendor/chart.js", "/" + "a" * 200_000)
    frames = [f"GET {path} {headers}\r\n".encode() for path in paths]
    body = b'{"token": "%s"}' % (b"a" * (MAX_HTTP_BODY_BYTES - 100))
    frames.append(f"POST /api/session {headers}Content-Length: {len(body)}\r\n\r\n".encode() + body)
    flood = Flood()
    flood.add_many(4 * connections, world.servers["console"].address, b"", frames)
    world.run(flood)
