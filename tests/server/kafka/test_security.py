"""TLS and SASL/PLAIN for Kafka clients."""

from __future__ import annotations

import struct
from contextlib import closing

import confluent_kafka
import pytest

import rayqueue
from rayqueue import errors
from rayqueue.common.protocol.api import HANDSHAKE
from rayqueue.common.protocol.kafka import apis
from rayqueue.common.protocol.kafka.apis import ErrorCode
from rayqueue.common.security.sasl import MECHANISMS
from rayqueue.server.network.connection import MAX_UNAUTHENTICATED_REQUESTS
from rayqueue.testing import InProcessCluster
from tests.server.kafka.support import RawKafkaConnection
from tests.support.certificates import tls_config
from tests.support.env import TIMEOUT

TOKEN = "secret-token-0123456789"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), config={"token": TOKEN}) as running:
        yield running


@pytest.fixture
def connection(cluster):
    host, port = cluster.bootstrap_servers.split(":")
    with closing(RawKafkaConnection(host, int(port))) as opened:
        yield opened


def authenticate(connection, password: str):
    assert connection.call(apis.SASL_HANDSHAKE, {"mechanism": "PLAIN"})["error_code"] == 0
    return connection.call(apis.SASL_AUTHENTICATE, {"auth_bytes": f"\0user\0{password}".encode()})


def assert_closed(connection) -> None:
    with pytest.raises(ConnectionError):
        connection.call(apis.METADATA, {"topics": None})


@pytest.mark.slow
def test_client_produces_with_tls_and_the_token(tmp_path):
    config = tls_config(tmp_path)
    with InProcessCluster(tmp_path / "cluster", config={**config, "token": TOKEN}) as cluster:
        common = {"bootstrap.servers": cluster.bootstrap_servers, "ssl.ca.location": config["ssl.ca.location"]}
        native = {**common, "security.protocol": "SSL", "token": TOKEN}
        sasl = {"security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN", "sasl.username": "any"}
        with rayqueue.AdminClient(native) as admin:
            admin.create_topic("t")
        producer = confluent_kafka.Producer({**common, **sasl, "sasl.password": TOKEN})
        producer.produce("t", bytes(500_000))
        assert producer.flush(TIMEOUT) == 0
        with rayqueue.Consumer("t", native, auto_offset_reset="earliest", stop_at="latest") as consumer:
            assert [message.value for message in consumer] == [bytes(500_000)]


@pytest.mark.slow
def test_request_before_authentication_closes_the_connection(connection):
    assert connection.call(apis.API_VERSIONS, {})["error_code"] == 0
    assert_closed(connection)


@pytest.mark.parametrize("password", ["", "wrong", TOKEN[:-1]])
def test_wrong_password_gets_an_error_and_closes_the_connection(connection, password):
    assert authenticate(connection, password)["error_code"] == errors.AuthenticationError.code
    assert_closed(connection)


def test_peer_cannot_send_many_requests_without_authenticating(connection):
    for _ in range(MAX_UNAUTHENTICATED_REQUESTS):
        assert connection.call(apis.API_VERSIONS, {})["error_code"] == 0
    with pytest.raises(ConnectionError):
        connection.call(apis.API_VERSIONS, {})


def test_other_mechanism_is_rejected(connection):
    response = connection.call(apis.SASL_HANDSHAKE, {"mechanism": "GSSAPI"})
    assert response == {"error_code": ErrorCode.UNSUPPORTED_SASL_MECHANISM, "mechanisms": list(MECHANISMS)}
    assert_closed(connection)


def test_handshake_version_0_takes_the_credentials_without_a_header(connection):
    connection.call(apis.SASL_HANDSHAKE, {"mechanism": "PLAIN"}, version=0)
    credentials = f"\0user\0{TOKEN}".encode()
    connection.socket.sendall(struct.pack(">i", len(credentials)) + credentials)
    assert connection.read_frame() == b""
    assert connection.call(apis.METADATA, {"topics": None})["brokers"]


def test_large_request_before_authentication_closes_the_connection(connection):
    connection.call(apis.API_VERSIONS, {})
    with pytest.raises(ConnectionError):
        connection.call(apis.API_VERSIONS, {"client_software_name": "x" * 10_000})


def test_kafka_connection_cannot_send_native_requests(connection):
    assert authenticate(connection, TOKEN)["error_code"] == 0
    connection.socket.sendall(struct.pack(">ihhih", 10, HANDSHAKE.key, 0, 1, -1))
    with pytest.raises(ConnectionError):
        connection.read_frame()


@pytest.mark.slow
def test_cluster_without_a_token_rejects_an_unknown_user(env):
    connection = env.connect()
    assert authenticate(connection, "anything")["error_code"] == errors.AuthenticationError.code
    assert_closed(connection)
