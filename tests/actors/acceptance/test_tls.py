"""Clients and the command line against an in-process cluster that accepts only TLS."""

from __future__ import annotations

import asyncio
import os
import ssl

import pyarrow as pa
import pytest

import rayqueue
from rayqueue import aio, errors
from rayqueue.testing import InProcessCluster
from tests.support.certificates import tls_config
from tests.support.cli_support import FAILURE, Cli
from tests.support.env import TIMEOUT, take, unique_name

# These values fill the socket buffers, and each one spans many TLS records.
VALUES = [os.urandom(500_000) for _ in range(24)]


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    return tls_config(tmp_path_factory.mktemp("tls"))


@pytest.fixture(scope="module")
def cluster(config, tmp_path_factory):
    with InProcessCluster(tmp_path_factory.mktemp("cluster"), brokers=3, config=config) as cluster:
        yield cluster


@pytest.fixture
def settings(cluster, config):
    return {
        "bootstrap.servers": cluster.bootstrap_servers,
        "security.protocol": "SSL",
        "ssl.ca.location": config["ssl.ca.location"],
    }


@pytest.fixture
def topic(settings):
    name = unique_name("t")
    with rayqueue.AdminClient(settings) as admin:
        admin.create_topic(name)
    return name


@pytest.mark.slow
def test_blocking_clients(settings, topic, group, mapped_reads):
    with rayqueue.Producer(settings) as producer:
        assert producer.produce(topic, b"small").result(TIMEOUT).offset == 0
        producer.produce_batch(topic, pa.table({"value": VALUES})).result(TIMEOUT)
    options = {"group_id": group, "auto_offset_reset": "earliest", "mapped_reads": mapped_reads}
    with rayqueue.Consumer(topic, settings, **options) as consumer:
        assert [message.value for message in take(consumer, len(VALUES) + 1)] == [b"small", *VALUES]
    with rayqueue.AdminClient(settings) as admin:
        assert admin.describe_group(group).lag == 0


def test_producer_sees_the_progress_of_a_large_request(settings, topic, monkeypatch):
    """A TLS socket reports only complete writes, so a large one would time out on a slow link."""
    send = ssl.SSLSocket.send
    sizes = []
    monkeypatch.setattr(ssl.SSLSocket, "send", lambda sock, data: sizes.append(len(data)) or send(sock, data))
    with rayqueue.Producer(settings) as producer:
        producer.produce(topic, VALUES[0]).result(TIMEOUT)
    assert max(sizes) <= 64 << 10


@pytest.mark.slow
def test_asyncio_clients(settings, topic, group):
    async def main():
        async with aio.Producer(settings) as producer:
            assert (await producer.send_and_wait(topic, b"small")).offset == 0
            await (await producer.produce_batch(topic, pa.table({"value": VALUES})))
        options = {"group_id": group, "auto_offset_reset": "earliest", "mapped_reads": False, "stop_at": "latest"}
        async with aio.Consumer(topic, settings, **options) as consumer:
            assert [message.value async for message in consumer] == [b"small", *VALUES]
        async with aio.AdminClient(settings) as admin:
            assert (await admin.describe_group(group)).lag == 0

    asyncio.run(main())


@pytest.mark.slow
def test_clients_reconnect_after_a_failover(cluster, settings, topic):
    with (
        rayqueue.AdminClient(settings) as admin,
        rayqueue.Producer(settings) as producer,
        rayqueue.Consumer(topic, settings, auto_offset_reset="earliest", mapped_reads=False) as consumer,
    ):
        producer.produce(topic, b"before").result(TIMEOUT)
        assert consumer.poll(TIMEOUT).value == b"before"
        leader = admin.describe_topic(topic).partitions[0].leader
        cluster.stop_replica(leader)
        try:
            producer.produce(topic, b"after").result(TIMEOUT)
            assert consumer.poll(TIMEOUT).value == b"after"
        finally:
            cluster.start_replica(leader)


@pytest.mark.slow
def test_range_reader(settings, topic):
    with rayqueue.Producer(settings) as producer:
        producer.produce(topic, b"a")
    assert [batch.num_rows for batch in rayqueue.train_iterator(topic, **settings)] == [1]


@pytest.mark.slow
def test_command_line(cluster, config, topic, group):
    cli = Cli(cluster.bootstrap_servers)
    cli("doctor", "--security-protocol", "SSL", status=FAILURE)
    cli.environment["RAYQUEUE_SSL_CA_LOCATION"] = config["ssl.ca.location"]
    cli("topic", "produce", topic, input="a\nb\n")
    assert cli.lines("topic", "consume", topic, "-g", group, "-o", "start", "-n", 2) == ["a", "b"]
    assert cli.json("group", "describe", group)["lag"] == 0


def list_topics_blocking(settings):
    with rayqueue.AdminClient(settings) as admin:
        admin.list_topics()


def list_topics_asyncio(settings):
    async def main():
        async with aio.AdminClient(settings) as admin:
            await admin.list_topics()

    asyncio.run(main())


def produce(settings):
    with rayqueue.Producer(settings, max_block_ms=settings.get("request.timeout.ms", "30s")) as producer:
        producer.produce("t", b"a").result(TIMEOUT)


def subscribe(settings):
    with rayqueue.Consumer("t", settings) as consumer:
        consumer.poll(TIMEOUT)


every_client = pytest.mark.parametrize("connect", [list_topics_blocking, list_topics_asyncio, produce, subscribe])


@every_client
def test_untrusted_certificate_is_rejected(connect, settings, tmp_path):
    with pytest.raises(errors.AuthenticationError):
        connect({**settings, "ssl.ca.location": tls_config(tmp_path)["ssl.ca.location"]})


def test_certificate_for_another_host_is_rejected(settings):
    servers = settings["bootstrap.servers"].replace("127.0.0.1", "localhost")
    with pytest.raises(errors.AuthenticationError) as raised:
        list_topics_blocking({**settings, "bootstrap.servers": servers})
    assert isinstance(raised.value.__cause__, ssl.SSLCertVerificationError)


@every_client
def test_missing_ca_file_is_a_config_error(connect, settings, tmp_path):
    with pytest.raises(errors.ConfigError):
        connect({**settings, "ssl.ca.location": tmp_path / "missing.pem"})


@pytest.mark.slow
@every_client
def test_error_of_a_plaintext_client_names_the_setting(connect, cluster):
    with pytest.raises(errors.RayQueueError, match=r"security\.protocol"):
        connect({"bootstrap.servers": cluster.bootstrap_servers, "request.timeout.ms": "1s"})


@pytest.mark.slow
def test_tls_client_does_not_fall_back_to_plaintext(env, settings):
    with pytest.raises(errors.BrokerNotAvailable, match=r"security\.protocol"):
        list_topics_blocking({**settings, "bootstrap.servers": env.servers, "request.timeout.ms": "1s"})
