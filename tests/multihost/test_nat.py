"""Clients that reach a cluster only through a gateway, which translates their addresses and ports with nftables.

    laptop (192.0.2.2) --- gateway (192.0.2.10 to 192.0.2.13) --- three nodes (10.77.0.x)

The laptop has no route to the nodes, and the gateway forwards nothing for the nodes.
"""

from __future__ import annotations

import shutil
import subprocess
from typing import Any

import pytest

import rayqueue
from rayqueue.common.health.cluster_status import ClusterStatus
from tests.multihost.hosts import Host, HostError, Network
from tests.multihost.ray_cluster import RayCluster, broker_id

pytestmark = [
    pytest.mark.multihost,
    pytest.mark.timeout(900),
    pytest.mark.skipif(shutil.which("nft") is None, reason="NAT requires nftables."),
]

LAPTOP = "192.0.2.2"
PUBLIC_HOSTS = [f"192.0.2.{number}" for number in (11, 12, 13)]
# The gateway forwards this one address to the internal listener of a broker, as `ssh -L` would.
FORWARDED_HOST, FORWARDED_PORT = "192.0.2.10", 9092
PARTITIONS = 6
TIMEOUT_S = 90.0


def add_outside_hosts(network: Network) -> tuple[Host, Host]:
    """Returns the gateway and the laptop."""
    gateway, laptop = network.add_host(), network.add_host()
    for host in (FORWARDED_HOST, *PUBLIC_HOSTS):
        gateway.run("ip", "address", "add", f"{host}/24", "dev", "eth0")
    gateway.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
    laptop.run("ip", "route", "flush", "default")
    laptop.run("ip", "address", "flush", "dev", "eth0")
    laptop.run("ip", "address", "add", f"{LAPTOP}/24", "dev", "eth0")
    return gateway, laptop


def forward_ports(gateway: Host, status: ClusterStatus) -> None:
    """Forwards exactly the external ports that the status lists, and the one port for the proxy."""
    targets = {(FORWARDED_HOST, FORWARDED_PORT): status.brokers[0].endpoint}
    for node in (one for one in status.ports if one.listener == "external"):
        for public_port, port in zip(node.advertised_ports, node.ports, strict=True):
            targets[node.advertised_host, public_port] = f"{node.node}:{port}"
    commands = [
        "add table ip nat",
        "add chain ip nat inbound { type nat hook prerouting priority dstnat; }",
        "add chain ip nat outbound { type nat hook postrouting priority srcnat; }",
        f"add rule ip nat outbound ip saddr {LAPTOP} snat to {gateway.address}",
        *(
            f"add rule ip nat inbound ip saddr {LAPTOP} ip daddr {host} tcp dport {port} dnat to {target}"
            for (host, port), target in targets.items()
        ),
    ]
    gateway.run("nft", "; ".join(commands))


def test_clients_work_through_nat_and_through_one_forwarded_port(network: Network) -> None:
    cluster = RayCluster(network, labels={"public": "11"})
    nodes = [cluster.head, *cluster.add_nodes(1, labels={"public": "12"}), *cluster.add_nodes(1)]
    gateway, laptop = add_outside_hosts(network)
    settings = {
        "advertised.host": f"192.0.2.{{public}},{nodes[2].address}={PUBLIC_HOSTS[2]}",
        "advertised.port": f"30000,{nodes[1].address}=40000",
        "external.port": 22_092,
    }
    cluster.start_rayqueue(settings, brokers=3)
    status = cluster.wait_until_healthy(nodes, voters=3)
    forward_ports(gateway, status)
    servers, token = cluster.call(lambda: (rayqueue.connect().bootstrap_servers, rayqueue.connect().token))
    first_ports = (30_000, 40_000, 30_000)
    expected = zip(nodes, PUBLIC_HOSTS, first_ports, strict=True)
    assert set(servers.split(",")) == {f"{host}:{port + broker_id(status, node)}" for node, host, port in expected}
    python = laptop.start_python()

    # The external listener
    assert python.call(_use_both_protocols, servers, token, "external") == {gateway.address}
    assert cluster.read("external") == list(range(2 * PARTITIONS))

    # One forwarded port
    forwarded = ("-b", f"{FORWARDED_HOST}:{FORWARDED_PORT}", "--token", token)
    with pytest.raises(HostError, match="rayqueue proxy"):
        laptop.run("rayqueue", "topic", "consume", "external", "-o", "start", "-e", *forwarded)
    proxy = laptop.spawn("rayqueue", "proxy", *forwarded, stdout=subprocess.PIPE)
    with proxy.stdout:  # The proxy ends when the laptop is powered off.
        proxy.stdout.readline()
        local = proxy.stdout.readline().strip().rpartition("=")[2]
    assert python.call(_use_both_protocols, local, token, "proxied") == {gateway.address}
    consumed = laptop.run("rayqueue", "topic", "consume", "proxied", "-o", "start", "-e", "-b", local, "--token", token)
    assert sorted(int(line) for line in consumed.splitlines() if line.isdigit()) == list(range(2 * PARTITIONS))

    # A failover
    nodes[2].power_off()
    cluster.wait_for(lambda now: now.coordinator_epoch >= 0 and now.under_replicated and not now.offline, "a failover")
    python.call(_use_both_protocols, servers, token, "after-failover", replication_factor=2)
    laptop.power_off()
    proxy.wait(TIMEOUT_S)


# The rest of this module runs on the laptop.


def _use_both_protocols(servers: str, token: str, topic: str, replication_factor: int = 3) -> set[str]:
    """Writes to each partition of a new topic with both protocols, and reads all records in a group with each.

    Returns the addresses from which the members of the Kafka group have reached the cluster.
    """
    import confluent_kafka

    native: dict[str, Any] = {"bootstrap.servers": servers, "token": token}
    kafka = {
        "bootstrap.servers": servers,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "any",
        "sasl.password": token,
    }
    numbers, groups = list(range(2 * PARTITIONS)), (f"{topic}-native", f"{topic}-kafka")
    with rayqueue.AdminClient(native) as admin:
        admin.create_topic(topic, PARTITIONS, replication_factor)
        with rayqueue.Producer(native) as producer:
            for future in [producer.produce(topic, str(number), partition=number) for number in range(PARTITIONS)]:
                future.result(TIMEOUT_S)
        kafka_producer = confluent_kafka.Producer(kafka)
        for number in range(PARTITIONS):
            kafka_producer.produce(topic, str(PARTITIONS + number), partition=number)
        assert kafka_producer.flush(TIMEOUT_S) == 0

        kafka_consumer = confluent_kafka.Consumer({**kafka, "group.id": groups[1], "auto.offset.reset": "earliest"})
        try:
            kafka_consumer.subscribe([topic])
            assert sorted(int(one.value()) for one in kafka_consumer.consume(len(numbers), TIMEOUT_S)) == numbers
            with rayqueue.Consumer(topic, native, group_id=groups[0], auto_offset_reset="earliest") as consumer:
                assert sorted(int(consumer.poll(TIMEOUT_S).value) for _ in numbers) == numbers
                return {member.host for member in admin.describe_group(groups[1]).members}
        finally:
            kafka_consumer.close()
