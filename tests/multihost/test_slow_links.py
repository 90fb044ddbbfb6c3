"""Clients, a stage and a follower behind links of 1 Mbit/s, with the default settings.

A record takes more than 8 s on such a link, and each case moves more data than `request.timeout.ms` carries. The tests
assert progress, and never a duration.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import trustme

import rayqueue
from rayqueue.testing import InProcessCluster, wait_until
from tests.multihost.hosts import DISK, Network
from tests.multihost.ray_cluster import RayCluster, broker_id
from tests.multihost.stage_results import committed_results

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(900)]

LINK_BYTES_PER_S = 125_000
RECORD_BYTES = 1_000_000
RECORDS = 4
SHARED_RECORDS = 5  # Their download takes longer than a lock lasts.
WAIT_S = 90

Settings = dict[str, Any]


@pytest.mark.parametrize("uses_tls", [False, True], ids=["plaintext", "tls"])
def test_clients_make_progress(network: Network, uses_tls: bool) -> None:
    server = network.add_host()
    config = {"advertised.host": server.address, "external.listen.host": server.address, "external.port": 9092}
    security = {}
    if uses_tls:
        ca = trustme.CA()
        ca_path, node_path = str(network.directory / "ca.pem"), str(network.directory / "node.pem")
        ca.cert_pem.write_to_path(ca_path)
        ca.issue_cert("127.0.0.1", server.address).private_key_and_cert_chain_pem.write_to_path(node_path)
        security = {"security.protocol": "SSL", "ssl.ca.location": ca_path}
        config |= {**security, "ssl.certificate.location": node_path}
    settings = server.start_python().call(_start_cluster, config, security)

    # Each client has its own link, so they can run at the same time.
    clients = [_produce, _consume, _put, _get, _poll_queue, _poll_share_group]
    if not uses_tls:
        clients.append(_produce_through_proxy)
    hosts = [network.add_host() for _ in clients]
    for host in hosts:
        host.limit_link(LINK_BYTES_PER_S)
    with ThreadPoolExecutor(len(clients)) as pool:
        calls = [pool.submit(host.call, client, settings) for host, client in zip(hosts, clients, strict=True)]
    if errors := [str(error) for call in calls if (error := call.exception())]:
        pytest.fail("\n".join(errors))


def test_stage_makes_progress(network: Network) -> None:
    cluster = RayCluster(network)
    cluster.start_rayqueue(brokers=1)
    (worker,) = cluster.add_nodes(1, cpus=1)
    for topic in ("source", "copies"):
        cluster.create_topic(topic)
    cluster.call(_write_records, {}, "source")
    worker.limit_link(LINK_BYTES_PER_S)

    cluster.call(lambda: repr(rayqueue.map_topic(lambda rows: rows, "source", "copies", name="copies")))

    assert cluster.call(lambda: list(map(len, committed_results("copies", RECORDS)))) == [RECORD_BYTES] * RECORDS


def test_follower_catches_up_and_is_not_fenced(network: Network) -> None:
    cluster = RayCluster(network)
    hosts = [cluster.head, *cluster.add_nodes(2)]
    cluster.start_rayqueue()
    status = cluster.wait_until_healthy(hosts, voters=3)
    fast, slow = broker_id(status, hosts[0]), broker_id(status, hosts[2])
    # Each broker leads a partition of this topic. The partition gets a new epoch if its broker is fenced.
    cluster.create_topic("witness", partitions=3, replication_factor=1)
    cluster.create_topic("backlog", replication_factor=1)
    cluster.call(_reassign, "backlog", [fast])
    cluster.call(_write_records, {}, "backlog")
    epochs = cluster.call(_leader_epochs, "witness")
    hosts[2].limit_link(LINK_BYTES_PER_S)

    cluster.call(_reassign, "backlog", [fast, slow])
    # The follower stays in sync while it receives a record that takes longer than `replica.socket.timeout.ms`.
    cluster.call(_write_to_two_replicas, "backlog")

    assert cluster.call(_leader_epochs, "witness") == epochs


# The rest of this module runs on the hosts.


def _start_cluster(config: Settings, security: Settings) -> Settings:
    """Starts a cluster with the records that the readers need, and returns the settings of a client."""
    cluster = InProcessCluster(DISK / "data", config=config)
    cluster.start()
    settings = {"bootstrap.servers": cluster.bootstrap_servers, "token": cluster.token, **security}
    with rayqueue.AdminClient(settings) as admin:
        for topic in ("uploads", "downloads"):
            admin.create_topic(topic)
        admin.alter_group_config("shared", {"share.auto.offset.reset": "earliest"})
    _write_records(settings, "downloads", SHARED_RECORDS)
    _queue(settings, "large").put(os.urandom(5 * RECORD_BYTES))
    _queue(settings, "polled").put_nowait_batch([os.urandom(RECORD_BYTES) for _ in range(RECORDS)])
    return settings


def _queue(settings: Settings, name: str) -> rayqueue.Queue:
    return rayqueue.Queue(name=name, **{key.replace(".", "_"): value for key, value in settings.items()})


def _write_records(settings: Settings, topic: str, count: int = RECORDS) -> None:
    with rayqueue.Producer(settings) as producer:
        for _ in range(count):
            producer.produce(topic, os.urandom(RECORD_BYTES)).result(WAIT_S)


def _produce(settings: Settings) -> None:
    table = pa.table({"value": [os.urandom(1000) for _ in range(RECORDS * RECORD_BYTES // 1000)]})
    with rayqueue.Producer(settings) as producer:
        producer.produce_batch("uploads", table).result(WAIT_S)
        assert producer.metrics()["record-retry-total"] == 0


def _produce_through_proxy(settings: Settings) -> None:
    command = ["rayqueue", "proxy", "-b", settings["bootstrap.servers"], f"--token={settings['token']}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as proxy:
        try:
            proxy.stdout.readline()
            _produce({**settings, "bootstrap.servers": proxy.stdout.readline().strip().rpartition("=")[2]})
        finally:
            proxy.terminate()


def _consume(settings: Settings) -> None:
    offsets = []
    with rayqueue.Consumer("downloads", settings, group_id="readers", auto_offset_reset="earliest") as consumer:
        deadline = time.monotonic() + WAIT_S
        while len(offsets) < RECORDS and time.monotonic() < deadline:
            if (message := consumer.poll(1.0)) is not None:
                offsets.append(message.offset)
                consumer.commit()
    assert offsets == list(range(RECORDS))


def _put(settings: Settings) -> None:
    queue = _queue(settings, "uploaded")
    queue.put(os.urandom(RECORDS * RECORD_BYTES))
    assert queue.qsize() == 1


def _get(settings: Settings) -> None:
    """Takes an item whose download lasts longer than its lock. The link must carry it only once."""
    size = len(_queue(settings, "large").get(timeout=WAIT_S))
    received_bytes = int(Path("/proc/net/dev").read_text().partition("eth0:")[2].split()[0])
    assert size == 5 * RECORD_BYTES
    assert received_bytes < 1.5 * size


def _poll_queue(settings: Settings) -> None:
    """Takes items with calls whose timeout is shorter than a download."""
    queue = _queue(settings, "polled")
    items = []

    def has_all_items() -> bool:
        with contextlib.suppress(rayqueue.Empty), queue.receive(timeout=0.5) as task:
            items.append(task.value)
        return len(items) == RECORDS

    wait_until(has_all_items, WAIT_S, "the items")


def _poll_share_group(settings: Settings) -> None:
    """Reads more records than the link carries within a lock. None of them may be delivered twice."""
    deliveries = []
    with rayqueue.ShareConsumer("downloads", settings, group_id="shared") as consumer:

        def has_all_records() -> bool:
            for message in consumer.consume():
                deliveries.append((message.offset, message.delivery_count))
                consumer.acknowledge(message)
            return len(deliveries) >= SHARED_RECORDS

        wait_until(has_all_records, WAIT_S, "the records of the share group")
        assert consumer.consume(timeout=1) == []
    assert sorted(deliveries) == [(offset, 1) for offset in range(SHARED_RECORDS)]


def _leader_epochs(topic: str) -> list[int]:
    with rayqueue.AdminClient() as admin:
        return [partition.leader_epoch for partition in admin.describe_topic(topic).partitions]


def _reassign(topic: str, replicas: list[int]) -> None:
    with rayqueue.AdminClient() as admin:
        admin.reassign_partitions({(topic, 0): replicas})

        def is_in_sync() -> bool:
            return sorted(admin.describe_topic(topic).partitions[0].isr) == sorted(replicas)

        wait_until(is_in_sync, WAIT_S, f"the replicas {replicas}")


def _write_to_two_replicas(topic: str) -> None:
    with rayqueue.AdminClient() as admin, rayqueue.Producer() as producer:
        admin.alter_topic_config(topic, {"min.insync.replicas": 2})
        for _ in range(RECORDS):
            producer.produce(topic, os.urandom(RECORD_BYTES * 2 // 3)).result(WAIT_S)
        assert producer.metrics()["record-retry-total"] == 0
