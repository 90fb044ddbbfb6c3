"""`rayqueue perf cluster` on hosts whose links limit the rate."""

from __future__ import annotations

import json
import subprocess
from typing import Any

import pytest

from tests.multihost.hosts import TIMEOUT_S, Network
from tests.multihost.ray_cluster import RayCluster

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(900)]

LINK_MB_PER_S = 4
SLOW_LINK_MB_PER_S = 1


def start_perf(cluster: RayCluster, *options: object) -> subprocess.Popen[str]:
    return cluster.head.spawn("rayqueue", "perf", "cluster", "--json", *options, stdout=subprocess.PIPE)


def measure_brokers(cluster: RayCluster) -> dict[str, dict[str, Any]]:
    """Returns the figures of each broker by its host."""
    process = start_perf(cluster, "--seconds", 6, "--rate", 100)
    stdout, _ = process.communicate(timeout=2 * TIMEOUT_S)
    assert process.returncode == 0
    report = json.loads(stdout)
    assert (report["clients"], len(report["hosts"]), report["replication_factor"]) == (3, 3, 3)
    return {broker["host"]: broker for broker in report["brokers"]}


def test_report_shows_the_limit_of_the_links_and_a_slower_one(network: Network) -> None:
    cluster = RayCluster(network)
    hosts = [cluster.head, *cluster.add_nodes(2)]
    cluster.start_rayqueue()
    cluster.wait_until_healthy(hosts, voters=3)
    for host in hosts:
        host.limit_link(LINK_MB_PER_S * 10**6)

    for broker in measure_brokers(cluster).values():
        assert 0.6 * LINK_MB_PER_S < broker["megabytes_per_second"] < 1.05 * LINK_MB_PER_S
        assert not broker["is_slow"]

    hosts[1].limit_link(SLOW_LINK_MB_PER_S * 10**6)
    brokers = measure_brokers(cluster)
    assert [host for host, broker in brokers.items() if broker["is_slow"]] == [hosts[1].address]
    assert brokers[hosts[1].address]["megabytes_per_second"] < 1.1 * SLOW_LINK_MB_PER_S


def test_client_that_cannot_be_placed_is_an_error(network: Network) -> None:
    cluster = RayCluster(network)
    cluster.start_rayqueue()
    (lost,) = cluster.add_nodes(1)
    lost.power_off()  # Ray lists the node as alive for a while longer.

    process = start_perf(cluster)
    stdout, _ = process.communicate(timeout=2 * TIMEOUT_S)

    assert (process.returncode, stdout) == (1, "")
    assert [topic.name for topic in cluster.status().topics if not topic.name.startswith("__")] == []
