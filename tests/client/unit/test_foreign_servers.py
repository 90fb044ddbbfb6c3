"""The client's rules for an address at which another server listens, in virtual time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from rayqueue.client.network.client import Channel
from rayqueue.common.config.clients import AdminConfig
from rayqueue.common.protocol.api import HandshakeResponse, Identity
from rayqueue.common.protocol.controller import METADATA, BrokerInfo, Endpoint, MetadataRequest, MetadataResponse
from rayqueue.common.protocol.replica import LOCATE_DATA, DataDirectory
from rayqueue.errors import AuthenticationError, BrokerNotAvailable, ProtocolError, UnsupportedVersion
from tests.client.unit.fake_network import VERSIONS, FakeNetwork, FakeTransport

PORTS = (1, 2, 3)
LEADER = Endpoint(0, "host", 10, "leader")
COORDINATOR_PORT = 20

FAILED_LOGIN = AuthenticationError("The password is wrong.")
OTHER_CLUSTER = HandshakeResponse(Identity("broker", "other", 0, ""), VERSIONS, 5)
# What each kind of server sends in response to the handshake.
FOREIGN: dict[str, Any] = {
    "HTTP": b"HTTP/1.1 400 Bad Request\r\n\r\n",
    "HTTP/2": b"\x00\x00\x06\x04\x00\x00\x00\x00\x00\x00\x03\x00\x00\x00\x64",
    "TLS alert": b"\x15\x03\x03\x00\x02\x02\x46",
    "garbage in a frame": b"\x00\x00\x00\x10" + bytes(range(16)),
    "silence": b"",
    "failed login": FAILED_LOGIN,
    "other cluster": OTHER_CLUSTER,
    "replica actor": HandshakeResponse(Identity("replica", "cluster", 0, "other"), {}, 5),
}
each_foreign_server = pytest.mark.parametrize("greeting", FOREIGN.values(), ids=FOREIGN)


class Cluster(FakeNetwork):
    """Three brokers, a leader and a coordinator. `requests` counts the requests after the handshake, by port."""

    def __init__(self, ports: tuple[int, ...] = PORTS, seed: int = 0) -> None:
        super().__init__(AdminConfig.parse({"bootstrap.servers": [f"host:{port}" for port in ports]}), seed)
        self.requests: Counter[int] = Counter()
        self.coordinator_port = COORDINATOR_PORT
        self.servers = dict.fromkeys((*PORTS, LEADER.port, COORDINATOR_PORT), self._serve)

    def _serve(self, transport: FakeTransport, correlation_id: int, request: Any) -> None:
        self.requests[transport.port] += 1
        response: Any = DataDirectory("", "")
        if isinstance(request, MetadataRequest):
            is_other = self.greetings.get(transport.port) is OTHER_CLUSTER
            brokers = [broker_at(port) for port in ([transport.port] if is_other else PORTS)]
            cluster_id = "other" if is_other else "cluster"
            response = MetadataResponse(cluster_id, 1, brokers, "host", self.coordinator_port, 0, [])
        transport.respond(correlation_id, response)

    def replace(self, port: int, greeting: Any) -> None:
        self.greetings[port] = greeting
        for transport in self.open_transports(port):
            transport.disconnect()
        self.advance()

    def stop(self, *ports: int) -> None:
        for port in ports:
            del self.servers[port]
            self.replace(port, None)

    def refresh(self) -> str:
        """Returns the cluster that has responded."""
        return self.run(self.metadata.refresh([]), 30).cluster_id

    def call_leader(self) -> None:
        """Repeats the call after a retriable error, as the producer and the consumer do."""
        self.run(self.client.retry(lambda: self.client.call(LEADER, LOCATE_DATA, LOCATE_DATA.request())), 30)


def broker_at(port: int) -> BrokerInfo:
    return BrokerInfo(port - 1, "host", port, "", "", True)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A cluster whose client has connected to each broker."""
    cluster = Cluster()
    for _ in PORTS:
        cluster.refresh()
    yield cluster
    cluster.scheduler.cancel_all()


@each_foreign_server
def test_running_client_uses_the_other_brokers_and_rarely_tries_that_address(cluster: Cluster, greeting):
    cluster.replace(1, greeting)
    cluster.requests.clear()
    cluster.transports.clear()
    for _ in range(100):
        assert cluster.refresh() == "cluster"
        cluster.advance(3)
    assert cluster.requests[1] == 0
    assert 2 <= sum(transport.port == 1 for transport in cluster.transports) <= 6


@each_foreign_server
def test_running_client_waits_while_the_other_brokers_are_down(cluster: Cluster, greeting):
    serve = cluster.servers[2]
    cluster.stop(2, 3)
    cluster.replace(1, greeting)
    with pytest.raises(BrokerNotAvailable):
        cluster.refresh()
    cluster.servers[2] = serve
    assert cluster.refresh() == "cluster"


@each_foreign_server
@pytest.mark.parametrize("ports", [PORTS, (1, 2)])
def test_new_client_works_with_one_wrong_address(greeting, ports):
    for seed in range(6):
        cluster = Cluster(ports, seed)
        cluster.replace(1, greeting)
        assert cluster.refresh() == "cluster"


def test_new_client_waits_for_a_slow_broker_beside_a_wrong_address():
    cluster = Cluster((1, 2))
    cluster.replace(1, FOREIGN["HTTP"])
    cluster.frozen.add(2)
    cluster.scheduler.call_later(1.5, lambda: cluster.open_transports(2)[0].greet(1))
    cluster.scheduler.call_later(1.5, cluster.frozen.clear)
    assert cluster.refresh() == "cluster"


@pytest.mark.parametrize(
    ("kinds", "error"),
    [
        (["HTTP", "HTTP"], ProtocolError),
        (["replica actor", "replica actor"], UnsupportedVersion),
        (["HTTP", "failed login"], AuthenticationError),
    ],
)
def test_new_client_without_a_right_address_fails_at_once(kinds, error):
    cluster = Cluster()
    cluster.stop(3)
    for port, kind in enumerate(kinds, 1):
        cluster.replace(port, FOREIGN[kind])
    with pytest.raises(error):
        cluster.refresh()
    assert cluster.now == 0


@pytest.mark.parametrize("kind", [kind for kind in FOREIGN if kind != "replica actor"])
def test_foreign_server_at_the_port_of_a_leader_is_unavailable(cluster: Cluster, kind):
    cluster.replace(LEADER.port, FOREIGN[kind])
    with pytest.raises(BrokerNotAvailable):
        cluster.call_leader()
    assert cluster.requests[LEADER.port] == 0
    cluster.replace(LEADER.port, None)
    cluster.call_leader()


@each_foreign_server
def test_request_follows_the_coordinator_away_from_a_foreign_server(cluster: Cluster, greeting):
    cluster.replace(COORDINATOR_PORT, greeting)
    cluster.scheduler.call_later(2, lambda: setattr(cluster, "coordinator_port", LEADER.port))
    cluster.run(cluster.metadata.call_coordinator(LOCATE_DATA, LOCATE_DATA.request()))
    assert (cluster.requests[COORDINATOR_PORT], cluster.requests[LEADER.port]) == (0, 1)


def test_changed_password_is_raised_although_one_broker_is_down(cluster: Cluster):
    cluster.stop(3)
    for port in (1, 2):
        cluster.replace(port, FAILED_LOGIN)
    with pytest.raises(AuthenticationError):
        cluster.refresh()


def test_changed_password_is_raised_although_the_connections_to_the_brokers_stay_open(cluster: Cluster):
    cluster.greetings = dict.fromkeys(cluster.servers, FAILED_LOGIN)
    with pytest.raises(AuthenticationError):
        cluster.call_leader()
    assert cluster.refresh() == "cluster"

    # The operator restores the password. A single rejection then counts as little as before.
    cluster.greetings.clear()
    cluster.call_leader()
    cluster.replace(LEADER.port, FAILED_LOGIN)
    with pytest.raises(BrokerNotAvailable):
        cluster.call_leader()
    cluster.advance(1)
    assert Channel.LOGIN_CHECK not in {channel for _, channel, _ in cluster.client.connections}


def test_client_follows_a_cluster_that_has_replaced_its_own(cluster: Cluster, caplog):
    cluster.stop(3)
    for port in (1, 2):
        cluster.replace(port, OTHER_CLUSTER)
    assert cluster.run(cluster.metadata.call_broker(METADATA, MetadataRequest([]))).cluster_id == "other"
    assert [record.levelname for record in caplog.records if record.levelname != "DEBUG"] == ["WARNING"]
