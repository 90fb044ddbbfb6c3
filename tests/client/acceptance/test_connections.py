"""How clients find a cluster, and how they fail when they cannot."""

from __future__ import annotations

import socket

import pytest

from rayqueue import AdminClient, Consumer, Producer, errors
from tests.support.env import TIMEOUT, Env, numbers, take

CLOSED_PORT = "127.0.0.1:1"


def connect(address: str) -> socket.socket:
    return socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])), TIMEOUT)


@pytest.mark.parametrize("client", [AdminClient, Producer, Consumer])
def test_malformed_bootstrap_servers_are_rejected(client):
    for servers in ["host", "host:0", "host:70000", ":9000", "http://host:9500", "", ",", [], [9500], 5, None]:
        with pytest.raises(errors.ConfigError, match=r"bootstrap\.servers"):
            client(bootstrap_servers=servers)


@pytest.mark.slow
def test_bootstrap_servers_can_be_a_list(env: Env):
    topic = env.topic()
    for servers in (env.servers.split(","), tuple(env.servers.split(","))):
        with AdminClient(bootstrap_servers=servers) as by_keyword, AdminClient(servers) as by_position:
            assert topic in by_keyword.list_topics()
            assert topic in by_position.list_topics()


def test_dead_bootstrap_server_is_skipped(env: Env):
    topic = env.topic()
    for _ in range(5):
        with AdminClient(f"{CLOSED_PORT},{env.servers}") as admin:
            assert topic in admin.list_topics()


@pytest.mark.slow
def test_refused_connection_raises_and_names_the_address():
    with (
        AdminClient(CLOSED_PORT, request_timeout_ms=200) as admin,
        pytest.raises(errors.BrokerNotAvailable, match=CLOSED_PORT),
    ):
        admin.list_topics()


@pytest.mark.slow
def test_request_to_a_silent_server_times_out():
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        AdminClient(f"127.0.0.1:{silent.getsockname()[1]}", request_timeout_ms=300) as admin,
        pytest.raises((errors.BrokerNotAvailable, errors.RequestTimeout)),
    ):
        admin.list_topics()


def test_closed_admin_client_rejects_calls(env: Env):
    env.admin.close()
    env.admin.close()
    with pytest.raises(errors.RayQueueError):
        env.admin.list_topics()


@pytest.mark.slow
def test_broker_with_stale_metadata_does_not_hide_a_new_topic(replicated: Env):
    env = replicated
    with env.cluster.cut_coordinator_link(2):
        topic = env.topic(replication_factor=2)
        assert all(topic in env.admin.list_topics() for _ in range(20))


@pytest.mark.parametrize(
    "junk", [b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 64, b"\x16\x03\x01" + b"\x7f" * 200], ids=["http", "ones", "tls"]
)
def test_foreign_bytes_on_a_port_disturb_no_client(env: Env, junk):
    topic = env.topic()
    consumer = env.consumer(topic)
    env.fill(topic, 1)
    for address in (env.servers, env.partition(topic).endpoint, env.admin.describe_cluster().coordinator):
        with connect(address) as connection:
            connection.sendall(junk)
    env.fill(topic, 1, start=1)
    assert numbers(take(consumer, 2)) == [0, 1]


def test_idle_connections_disturb_no_client(env: Env):
    topic = env.topic()
    address = env.partition(topic).endpoint
    idle = [connect(address) for _ in range(100)]
    try:
        env.fill(topic, 1)
        assert env.read_numbers(topic) == [0]
    finally:
        for connection in idle:
            connection.close()


@pytest.mark.slow
def test_address_of_an_unsupported_family_is_skipped(env: Env, monkeypatch):
    resolve = socket.getaddrinfo

    def resolve_with_unsupported_family(*arguments, **options):
        return [(255, socket.SOCK_STREAM, 0, "", ("::1", 1)), *resolve(*arguments, **options)]

    topic = env.topic()
    monkeypatch.setattr(socket, "getaddrinfo", resolve_with_unsupported_family)
    with AdminClient(env.servers) as admin:
        assert topic in admin.list_topics()
