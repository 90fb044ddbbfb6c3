"""`rayqueue proxy`, and the error of a client that cannot reach the advertised addresses."""

from __future__ import annotations

import os
import signal
import socket
from contextlib import closing

import pytest
import trustme

import rayqueue
from rayqueue import errors
from rayqueue.client import proxy as proxy_module
from rayqueue.client.network import reachability
from rayqueue.common.network import framing
from rayqueue.common.network.addresses import parse_addresses
from rayqueue.common.protocol import controller, replica, tunnels
from rayqueue.common.protocol.api import AUTHENTICATE, AuthenticateMessage, Empty, HandshakeRequest, encode
from rayqueue.common.protocol.metrics import METRICS
from rayqueue.common.security.delegation import Delegation
from rayqueue.server.cluster import tunnels as tunnel_service
from rayqueue.server.storage.data_files import MEMBER_TOKEN_FILE, read_token
from rayqueue.testing import InProcessCluster, wait_until
from tests.common.security.support import PASSWORD, TOKEN, SecureEnv
from tests.server.network.listener_support import (
    free_first_port,
    kafka_listeners,
    kafka_settings,
    running_proxy,
    use_kafka_clients,
    use_native_clients,
)
from tests.support.certificates import node_files
from tests.support.cli_support import FAILURE, Cli
from tests.support.env import TIMEOUT, take, unique_name
from tests.support.raw_connection import RawConnection

HOST = "127.0.0.1"
SMALL = {"offsets.topic.num.partitions": 2}
# It is larger than the credit in either direction once four partitions have it.
LARGE_VALUE = os.urandom(1_000_000)
ADDRESS = tunnels.ProxyAddress(HOST, 20_000)
REPLICA_OFFSET = 1016


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A cluster whose external listener advertises ports on which nothing listens."""
    port = free_first_port()
    config = {**SMALL, "advertised.host": HOST, "external.port": port, "advertised.port": 1}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), brokers=2, replicas=2, config=config) as cluster:
        yield cluster, {"bootstrap.servers": f"{HOST}:{port}", "token": cluster.token}


@pytest.fixture
def forwarded(cluster):
    """The settings for the only port that works, as with port forwarding."""
    return cluster[1]


@pytest.fixture
def local(forwarded):
    """The settings for a client of a proxy."""
    with running_proxy(forwarded) as proxy:
        yield {**forwarded, "bootstrap.servers": proxy.bootstrap_servers}


def first_address(settings) -> tuple[str, int]:
    return parse_addresses(settings["bootstrap.servers"])[0]


def connect(settings) -> closing[RawConnection]:
    return closing(RawConnection(*first_address(settings), settings["token"]))


def count_tunnels(cluster: InProcessCluster) -> int:
    member = {"bootstrap.servers": cluster.internal_bootstrap_servers}
    with connect(member | {"token": read_token(cluster.data_dir / MEMBER_TOKEN_FILE)}) as broker:
        return broker.call(METRICS, Empty()).connections["tunnel"]


@pytest.mark.slow
def test_native_and_kafka_clients_work_through_one_port(cluster, local):
    topic = use_native_clients(local, LARGE_VALUE)
    kafka = kafka_settings(local["bootstrap.servers"], local["token"])
    use_kafka_clients(kafka, topic)
    ports = [first_address(local)[1] + REPLICA_OFFSET + offset for offset in (0, 1, 16, 17)]
    assert sorted(kafka_listeners(kafka)) == [f"SASL_PLAINTEXT://{HOST}:{port}" for port in ports]
    wait_until(lambda: count_tunnels(cluster[0]) == 0)


@pytest.mark.slow
def test_unreachable_address_is_explained(cluster, forwarded, caplog, monkeypatch):
    monkeypatch.setattr(reachability, "WARNING_S", 0.0)
    topic = use_native_clients({**forwarded, "bootstrap.servers": cluster[0].internal_bootstrap_servers})
    with (
        rayqueue.AdminClient(forwarded, request_timeout_ms=1000) as admin,
        pytest.raises(errors.BrokerNotAvailable) as raised,
    ):
        admin.describe_cluster_config()
    assert "rayqueue proxy" in str(raised.value) and "external listener" in str(raised.value)
    with (
        rayqueue.Producer(forwarded, delivery_timeout_ms=1000, request_timeout_ms=1000, linger_ms=0) as producer,
        pytest.raises(errors.RayQueueError, match="rayqueue proxy"),
    ):
        producer.produce(topic, b"value").result(TIMEOUT)
    caplog.clear()
    with rayqueue.Consumer(topic, forwarded, request_timeout_ms=1000) as consumer:
        wait_until(lambda: consumer.poll(0.05) or "rayqueue proxy" in caplog.text)


@pytest.mark.slow
def test_wrong_bootstrap_address_gets_no_advice_about_advertised_addresses():
    with (
        rayqueue.AdminClient(f"{HOST}:1", request_timeout_ms=300) as admin,
        pytest.raises(errors.BrokerNotAvailable) as raised,
    ):
        admin.list_topics()
    assert "rayqueue proxy" not in str(raised.value)


def test_proxy_needs_credentials(forwarded):
    with pytest.raises(errors.AuthenticationError), running_proxy({**forwarded, "token": "wrong"}):
        pass
    request = encode(tunnels.OpenTunnelRequest(0, ADDRESS))
    header = framing.REQUEST_HEADER.pack(
        tunnels.OPEN_TUNNEL.key, tunnels.OPEN_TUNNEL.max_version, 1, framing.NO_CLIENT_ID
    )
    with socket.create_connection(first_address(forwarded), TIMEOUT) as sock, sock.makefile("rb") as responses:
        sock.sendall(b"".join(framing.build_frame(header, request)))
        _, code = framing.RESPONSE_HEADER.unpack_from(responses.read(framing.RESPONSE_HEADER_END), framing.SIZE.size)
    assert code == errors.AuthenticationError.code


def test_client_of_the_proxy_has_only_the_rights_of_an_external_client(cluster, local):
    leader = HOST, first_address(local)[1] + REPLICA_OFFSET
    for token in (None, read_token(cluster[0].data_dir / MEMBER_TOKEN_FILE)):
        with pytest.raises(errors.AuthenticationError):
            RawConnection(*leader, token)
    with closing(RawConnection(*leader, local["token"])) as connection:
        assert not connection.call(replica.LOCATE_DATA, Empty()).path
        with pytest.raises(errors.AuthenticationError):
            connection.call(METRICS, Empty())
    with connect(local) as broker, pytest.raises(errors.ProtocolError):
        broker.call(tunnels.OPEN_TUNNEL, tunnels.OpenTunnelRequest(0, ADDRESS))


def test_only_the_internal_listener_accepts_a_delegation(cluster, forwarded, local):
    password = Delegation(None, HOST, expiry_s=2**40).password(read_token(cluster[0].data_dir / MEMBER_TOKEN_FILE))
    RawConnection(*parse_addresses(cluster[0].internal_bootstrap_servers)[0], password, "superuser").close()
    for settings in (forwarded, local):
        with pytest.raises(errors.AuthenticationError):
            RawConnection(*first_address(settings), password, "superuser")


def test_records_without_acknowledgements_arrive_after_their_producer_has_closed(local):
    topic, values = unique_name("t"), [os.urandom(100_000) for _ in range(30)]
    with rayqueue.AdminClient(local) as admin:
        admin.create_topic(topic, 1, 1)
    with rayqueue.Producer(local, acks=0, enable_idempotence=False) as producer:
        for value in values:
            producer.produce(topic, value)
    with rayqueue.Consumer(topic, local, auto_offset_reset="earliest") as consumer:
        assert [message.value for message in take(consumer, len(values))] == values


def test_tunnel_leads_only_to_a_process_that_clients_use(forwarded):
    with connect(forwarded) as broker:
        ports = broker.call(tunnels.DESCRIBE_PROXY_PORTS, Empty())
        assert ports == tunnels.ProxyPorts([0, 1, 500, 501, 1000, 1016, 1017, 1032, 1033], [0, 1])
        for offset in (-1, 2, 999):
            with pytest.raises(errors.BrokerNotAvailable):
                broker.call(tunnels.OPEN_TUNNEL, tunnels.OpenTunnelRequest(offset, ADDRESS))
        with pytest.raises(errors.AuthenticationError):
            broker.call(tunnels.ACCEPT_TUNNEL, tunnels.AcceptTunnelRequest(ADDRESS, ("192.0.2.1", 1)))
    with connect(forwarded) as broker, pytest.raises(errors.ProtocolError):
        broker.call(tunnels.TUNNEL, tunnels.TunnelFrame(b"early", 0))


@pytest.mark.slow
def test_tunnels_are_limited_for_each_user_and_in_total(tmp_path, monkeypatch):
    monkeypatch.setattr(tunnel_service, "MAX_TUNNELS", 4)
    monkeypatch.setattr(tunnel_service, "MAX_TUNNELS_PER_USER", 1)
    request = tunnels.OpenTunnelRequest(0, ADDRESS)
    with (
        InProcessCluster(tmp_path, config={**SMALL, "token": TOKEN}) as cluster,
        closing(SecureEnv(cluster)) as env,
    ):

        def open_tunnel(user: str | None) -> RawConnection:
            address = parse_addresses(cluster.bootstrap_servers)[0]
            broker = env.open(closing(RawConnection(*address, PASSWORD if user else TOKEN, user)))
            broker.call(tunnels.OPEN_TUNNEL, request)
            return broker

        greedy, other = env.user(), env.user()
        first = open_tunnel(greedy)
        with pytest.raises(errors.ProtocolError):
            first.call(tunnels.OPEN_TUNNEL, request)
        with pytest.raises(errors.BrokerNotAvailable):
            open_tunnel(greedy)
        for user in (other, None, None):
            open_tunnel(user)
        with pytest.raises(errors.BrokerNotAvailable):
            open_tunnel(None)

        first.close()
        wait_until(lambda: count_tunnels(cluster) == 3)
        open_tunnel(greedy)


def test_broker_disconnects_a_proxy_that_ignores_its_credit(cluster, forwarded):
    """The responses pile up at the process. It stops reading, and then the requests pile up at the broker."""
    login = AuthenticateMessage("PLAIN", f"\0any\0{forwarded['token']}".encode())
    handshake = framing.build_frame(framing.handshake_header(0, "", AUTHENTICATE), encode(login))
    handshake += framing.build_frame(framing.handshake_header(0, ""), encode(HandshakeRequest()))
    header = framing.REQUEST_HEADER.pack(
        controller.METADATA.key, controller.METADATA.max_version, 1, framing.NO_CLIENT_ID
    )
    request = b"".join(framing.build_frame(header, encode(controller.MetadataRequest(None))))
    with connect(forwarded) as broker:
        broker.call(tunnels.OPEN_TUNNEL, tunnels.OpenTunnelRequest(0, ADDRESS))
        broker.send(tunnels.TUNNEL, tunnels.TunnelFrame(b"".join(handshake), 0))
        with pytest.raises((errors.ProtocolError, errors.BrokerNotAvailable)):
            for _ in range(2000):
                broker.send(tunnels.TUNNEL, tunnels.TunnelFrame(request * (50_000 // len(request)), 0))
            while True:
                broker.receive()


@pytest.mark.slow
def test_proxy_follows_new_brokers_and_survives_a_restart_of_its_broker(tmp_path, monkeypatch):
    monkeypatch.setattr(proxy_module, "REFRESH_INTERVAL_S", 0.05)
    with (
        InProcessCluster(tmp_path, config=SMALL) as cluster,
        running_proxy({"bootstrap.servers": cluster.bootstrap_servers}) as proxy,
        rayqueue.AdminClient(proxy.bootstrap_servers) as admin,
        rayqueue.Producer(bootstrap_servers=proxy.bootstrap_servers) as producer,
    ):
        admin.create_topic("before")
        producer.produce("before", b"first").result(TIMEOUT)
        cluster.start_broker(1)
        cluster.kill_broker(0)
        cluster.start_broker(0)
        admin.create_topic("after", 2, 2)
        for future in [producer.produce("after", b"v", partition=0), producer.produce("after", b"v", partition=1)]:
            future.result(TIMEOUT)
        assert producer.produce("before", b"second").result(TIMEOUT).offset == 1
        assert len(parse_addresses(proxy.bootstrap_servers)) == 2


@pytest.mark.slow
def test_proxy_uses_tls_and_a_certificate_for_its_clients(tmp_path):
    tls = node_files(tmp_path, trustme.CA())
    with (
        InProcessCluster(tmp_path / "cluster", config={**SMALL, **tls, "ssl.client.auth": "required"}) as cluster,
        running_proxy({**tls, "bootstrap.servers": cluster.bootstrap_servers}) as proxy,
    ):
        topic = use_native_clients({"bootstrap.servers": proxy.bootstrap_servers}, LARGE_VALUE)
        use_kafka_clients(kafka_settings(proxy.bootstrap_servers, None), topic)


@pytest.mark.slow
def test_command_line_works_through_the_proxy_command(forwarded):
    remote, port, topic = Cli(forwarded["bootstrap.servers"]), free_first_port(), unique_name("t")
    remote.environment["RAYQUEUE_TOKEN"] = forwarded["token"]
    with remote.process("proxy", "--port", port) as proxy:
        proxy.stdout.readline()
        local = Cli(proxy.stdout.readline().strip().rpartition("=")[2])
        local.environment["RAYQUEUE_TOKEN"] = forwarded["token"]
        local("topic", "create", topic)
        local("topic", "produce", topic, input="hello\n")
        assert local.lines("topic", "consume", topic, "-o", "start", "-e") == ["hello"]
        assert local.json("status")["bootstrap_servers"] == f"{HOST}:{port},{HOST}:{port + 1}"
        assert str(port) in remote("proxy", "--port", port, status=FAILURE).stderr
        proxy.send_signal(signal.SIGINT)
        assert proxy.wait(TIMEOUT) == 128 + signal.SIGINT
