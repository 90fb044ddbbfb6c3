"""The external listener, with an in-process cluster. `tests/multihost/test_nat.py` uses it through real NAT."""

from __future__ import annotations

from contextlib import closing

import pytest

import rayqueue
from rayqueue import errors
from rayqueue.common.network.addresses import parse_addresses
from rayqueue.common.protocol import controller, replica
from rayqueue.common.protocol.api import Empty
from rayqueue.common.protocol.groups import FIND_GROUP_COORDINATOR, FindGroupCoordinatorRequest
from rayqueue.common.protocol.kafka import apis
from rayqueue.server.storage.data_files import MEMBER_TOKEN_FILE, read_token
from rayqueue.testing import InProcessCluster
from tests.server.kafka.support import RawKafkaConnection
from tests.server.network.listener_support import (
    free_first_port,
    kafka_listeners,
    kafka_settings,
    use_kafka_clients,
    use_native_clients,
)
from tests.support.certificates import tls_config
from tests.support.cli_support import Cli
from tests.support.env import TIMEOUT, take, unique_name
from tests.support.raw_connection import RawConnection

# The internal listener advertises 127.0.0.1, so the host of an address shows its listener.
INTERNAL, EXTERNAL = "127.0.0.1", "localhost"
SMALL = {"offsets.topic.num.partitions": 2}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    config = {**SMALL, "advertised.host": EXTERNAL}
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), brokers=3, config=config) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def topic(cluster):
    return use_native_clients(settings(cluster))


def settings(cluster, host=EXTERNAL):
    servers = cluster.bootstrap_servers if host == EXTERNAL else cluster.internal_bootstrap_servers
    return {"bootstrap.servers": servers, "token": cluster.token}


def broker_address(cluster, host=EXTERNAL):
    return parse_addresses(settings(cluster, host)["bootstrap.servers"])[0]


def call(address, token, api, request):
    with closing(RawConnection(*address, token)) as connection:
        return connection.call(api, request)


def metadata(address, token, topic):
    return call(address, token, controller.METADATA, controller.MetadataRequest([topic]))


@pytest.mark.slow
@pytest.mark.parametrize("host", [EXTERNAL, INTERNAL])
def test_native_client_receives_the_addresses_of_its_listener(cluster, topic, host):
    broker = broker_address(cluster, host)
    from_broker = metadata(broker, cluster.token, topic)
    from_coordinator = metadata((from_broker.coordinator_host, from_broker.coordinator_port), cluster.token, topic)
    for response in (from_broker, from_coordinator):
        partitions = response.topics[0].partitions
        processes = [*response.brokers, *partitions, *(one for each in partitions for one in each.followers)]
        assert {response.coordinator_host, *(process.host for process in processes)} == {host}
    assert call(broker, cluster.token, FIND_GROUP_COORDINATOR, FindGroupCoordinatorRequest("g")).host == host


@pytest.mark.slow
@pytest.mark.parametrize("host", [EXTERNAL, INTERNAL])
def test_kafka_client_receives_the_addresses_of_its_listener(cluster, topic, host):
    listeners = kafka_listeners(kafka_settings(settings(cluster, host)["bootstrap.servers"], cluster.token))
    assert [listener.rpartition(":")[0] for listener in listeners] == [f"SASL_PLAINTEXT://{host}"] * 3
    with closing(RawKafkaConnection(*broker_address(cluster, host))) as connection:
        connection.call(apis.SASL_HANDSHAKE, {"mechanism": "PLAIN"})
        connection.call(apis.SASL_AUTHENTICATE, {"auth_bytes": f"\0any\0{cluster.token}".encode()})
        (found,) = connection.call(apis.FIND_COORDINATOR, {"coordinator_keys": ["g"]})["coordinators"]
    assert f"SASL_PLAINTEXT://{found['host']}:{found['port']}" in listeners


@pytest.mark.slow
def test_external_listener_accepts_only_the_client_token(cluster, topic):
    member_token = read_token(cluster.data_dir / MEMBER_TOKEN_FILE)
    response = metadata(broker_address(cluster), cluster.token, topic)
    group = call(broker_address(cluster), cluster.token, FIND_GROUP_COORDINATOR, FindGroupCoordinatorRequest("g"))
    ports = [response.coordinator_port, response.brokers[0].port, response.topics[0].partitions[0].port, group.port]
    for port in ports:
        RawConnection(EXTERNAL, port, cluster.token).close()
        for token in (None, "wrong", member_token):
            with pytest.raises(errors.AuthenticationError):
                RawConnection(EXTERNAL, port, token)
    RawConnection(*broker_address(cluster, INTERNAL), member_token).close()


def test_external_listener_offers_no_mapped_reads(cluster, topic):
    def leader(host):
        return host, metadata(broker_address(cluster, host), cluster.token, topic).topics[0].partitions[0].port

    assert call(leader(INTERNAL), cluster.token, replica.LOCATE_DATA, Empty()).path
    assert call(leader(EXTERNAL), cluster.token, replica.LOCATE_DATA, Empty()) == replica.DataDirectory("", "")


@pytest.mark.slow
def test_external_clients_follow_a_failover(cluster):
    topic = unique_name("t")
    with rayqueue.AdminClient(settings(cluster)) as admin, rayqueue.Producer(settings(cluster)) as producer:
        admin.create_topic(topic)
        producer.produce(topic, b"before").result(TIMEOUT)
        leader, servers = admin.describe_topic(topic).partitions[0].leader, cluster.bootstrap_servers
        cluster.kill_broker(leader)
        try:
            producer.produce(topic, b"after").result(TIMEOUT)
        finally:
            cluster.start_broker(leader)
    assert cluster.bootstrap_servers == servers
    with rayqueue.Consumer(topic, settings(cluster), auto_offset_reset="earliest") as consumer:
        assert [message.value for message in take(consumer, 2)] == [b"before", b"after"]


@pytest.mark.slow
def test_external_listener_has_its_own_tls(tmp_path):
    files = tls_config(tmp_path, EXTERNAL)
    config = {
        **SMALL,
        "advertised.host": EXTERNAL,
        "external.security.protocol": "SSL",
        "external.ssl.certificate.location": files["ssl.certificate.location"],
    }
    trust = {"ssl.ca.location": files["ssl.ca.location"]}
    with InProcessCluster(tmp_path / "cluster", config=config) as cluster:
        topic = use_native_clients({**settings(cluster), "security.protocol": "SSL", **trust})
        kafka = kafka_settings(cluster.bootstrap_servers, cluster.token, "SASL_SSL") | trust
        use_kafka_clients(kafka, topic)
        assert kafka_listeners(kafka)[0].startswith("SASL_SSL://")
        assert metadata(broker_address(cluster, INTERNAL), cluster.token, topic).topics
        with pytest.raises(errors.BrokerNotAvailable):
            RawConnection(*broker_address(cluster), cluster.token)


@pytest.mark.slow
def test_cluster_works_if_only_its_clients_can_reach_the_advertised_addresses(tmp_path):
    port = free_first_port()
    config = {**SMALL, "advertised.host": "queue.invalid", "external.port": port, "advertised.port": 30_000}
    with InProcessCluster(tmp_path, brokers=2, config=config) as cluster:
        assert cluster.bootstrap_servers == "queue.invalid:30000,queue.invalid:30001"
        topic = use_native_clients(settings(cluster, INTERNAL))
        response = metadata((INTERNAL, port + 1), cluster.token, topic)
        assert response.coordinator_port == 31_000
        assert {partition.port for partition in response.topics[0].partitions} == {31_016, 31_032}

        cli, token = Cli(cluster.internal_bootstrap_servers), ("--token", cluster.token)
        external, internal = cli.json("status", *token)["ports"]
        offsets = [0, 1, 500, 501, 1000, 1016, 1032]
        assert external == {
            "listener": "external",
            "node": INTERNAL,
            "ports": [port + offset for offset in offsets],
            "advertised_host": "queue.invalid",
            "advertised_ports": [30_000 + offset for offset in offsets],
        }
        assert len(internal["ports"]) == len(offsets)
        assert (
            "queue.invalid ports 30000-30001, 30500-30501, 31000, 31016, 31032," in cli("status", "-v", *token).stdout
        )


@pytest.mark.slow
def test_existing_cluster_keeps_its_data_with_its_external_listener(tmp_path):
    with InProcessCluster(tmp_path, config=SMALL) as cluster:
        topic = use_native_clients(settings(cluster))
    with InProcessCluster(tmp_path, config={"advertised.host": EXTERNAL}) as cluster:
        assert cluster.token
        use_kafka_clients(kafka_settings(cluster.bootstrap_servers, cluster.token), topic)


def test_running_cluster_rejects_an_external_certificate_that_it_cannot_load(cluster, tmp_path):
    changes = {"external.security.protocol": "SSL", "external.ssl.certificate.location": str(tmp_path / "missing")}
    with rayqueue.AdminClient(settings(cluster)) as admin, pytest.raises(errors.ConfigError):
        admin.alter_cluster_config(changes)
