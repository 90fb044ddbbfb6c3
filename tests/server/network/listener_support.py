"""Workloads that use every kind of process, for the tests of listeners and of the proxy."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import confluent_kafka
from confluent_kafka.admin import AdminClient as KafkaAdminClient, ConfigResource

import rayqueue
from rayqueue.client.proxy import Proxy
from tests.support.env import TIMEOUT, take, unique_name

# The distances from a listener's first port that a test cluster with up to three brokers uses.
PORT_OFFSETS = (*range(3), *range(500, 503), *range(1000, 1064))


def free_first_port() -> int:
    """Returns a first port for a listener. It is below the range from which the operating system picks ports."""
    # The layouts of up to four parallel test processes fit into each other's gaps, so they never choose the same port.
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    for first in range(12_000 + worker % 4 * 100, 19_000, 1400):
        try:
            for offset in PORT_OFFSETS:
                socket.create_server(("127.0.0.1", first + offset)).close()
        except OSError:
            continue
        return first
    raise AssertionError("Every candidate has a port that is in use.")


def use_native_clients(settings: dict[str, Any], value: bytes = b"value") -> str:
    """Writes and reads a new topic through the coordinator, all leaders and a group coordinator. Returns its name."""
    topic, group = unique_name("t"), unique_name("g")
    with rayqueue.AdminClient(settings) as admin:
        admin.create_topic(topic, 4)
        with rayqueue.Producer(settings) as producer:
            for future in [producer.produce(topic, value, partition=number) for number in range(4)]:
                future.result(TIMEOUT)
        with rayqueue.Consumer(topic, settings, group_id=group, auto_offset_reset="earliest") as consumer:
            assert [message.value for message in take(consumer, 4)] == [value] * 4
            consumer.commit()
        assert admin.describe_group(group).lag == 0
    return topic


def kafka_settings(servers: str, token: str | None, protocol: str = "SASL_PLAINTEXT") -> dict[str, Any]:
    sasl = {"security.protocol": protocol, "sasl.mechanism": "PLAIN", "sasl.username": "any", "sasl.password": token}
    return {"bootstrap.servers": servers, "broker.address.family": "v4", **(sasl if token else {})}


def use_kafka_clients(settings: dict[str, Any], topic: str) -> None:
    """Adds a record to each partition of a topic from `use_native_clients`, and reads the topic in a group."""
    producer = confluent_kafka.Producer(settings)
    for number in range(4):
        producer.produce(topic, b"from Kafka", partition=number)
    assert producer.flush(TIMEOUT) == 0
    consumer = confluent_kafka.Consumer({**settings, "group.id": unique_name("g"), "auto.offset.reset": "earliest"})
    try:
        consumer.subscribe([topic])
        assert [message.value() for message in consumer.consume(8, TIMEOUT)].count(b"from Kafka") == 4
    finally:
        consumer.close()


def kafka_listeners(settings: dict[str, Any]) -> list[str]:
    """Returns `advertised.listeners` of each node, after checking it against the addresses in the other responses."""
    admin = KafkaAdminClient(settings)
    nodes = {node.id: f"{node.host}:{node.port}" for node in admin.describe_cluster().result(TIMEOUT).nodes}
    assert nodes == {one.id: f"{one.host}:{one.port}" for one in admin.list_topics(timeout=TIMEOUT).brokers.values()}
    listeners = []
    for number, address in sorted(nodes.items()):
        (future,) = admin.describe_configs([ConfigResource("broker", str(number))]).values()
        listeners.append(future.result(TIMEOUT)["advertised.listeners"].value)
        assert listeners[-1].endswith(f"://{address}")
    return listeners


@contextmanager
def running_proxy(settings: dict[str, Any]) -> Iterator[Proxy]:
    """Runs a proxy on the event loop of another thread."""
    with closing(asyncio.new_event_loop()) as loop:
        proxy = loop.run_until_complete(Proxy(settings, free_first_port()).__aenter__())
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield proxy
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.run_until_complete(proxy.__aexit__(None, None, None))
