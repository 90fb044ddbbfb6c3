"""Growing, shrinking and healing a cluster."""

from __future__ import annotations

from collections import Counter

import pytest

import rayqueue
from tests.multihost.hosts import Network
from tests.multihost.ray_cluster import (
    FAST_REPLACEMENT,
    RayCluster,
    addresses,
    broker_addresses,
    broker_id,
    replicas,
    voter_addresses,
)
from tests.multihost.traffic import continuous_traffic

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(900)]


def test_cluster_grows_drains_and_heals_under_load(network: Network) -> None:
    cluster = RayCluster(network)
    workers = cluster.add_nodes(2)
    cluster.start_rayqueue(FAST_REPLACEMENT)
    cluster.wait_until_healthy([cluster.head, *workers], voters=3)
    cluster.create_topic("events", partitions=10, replication_factor=3)

    with continuous_traffic(cluster.head, "events") as wait_for_progress:
        added = cluster.add_nodes(2)
        assert len(cluster.status().brokers) == 3
        for host in added:
            cluster.call(lambda address: rayqueue.connect().add_broker(address), host.address)
        workers += added
        assert cluster.call(lambda: rayqueue.connect().rebalance()) > 0
        status = cluster.wait_until_healthy([cluster.head, *workers], voters=5)
        counts = Counter(broker for brokers in replicas(status, "events") for broker in brokers)
        assert counts.keys() == broker_addresses(status).keys()
        assert max(counts.values()) - min(counts.values()) <= 2
        wait_for_progress()

        drained = workers.pop(0)
        drained_id = broker_id(status, drained)
        cluster.preempt(drained)
        status = cluster.wait_until_healthy([cluster.head, *workers], voters=3)
        assert all(drained_id not in brokers for brokers in replicas(status, "events"))
        assert drained.address not in voter_addresses(status)
        drained.power_off(keep_disk=False)
        wait_for_progress()

        lost = next(host for host in workers if host.address in voter_addresses(status))
        workers.remove(lost)
        lost.power_off(keep_disk=False)
        wait_for_progress()
        status = cluster.wait_until_healthy([cluster.head, *workers], voters=3)

    assert voter_addresses(status) == addresses([cluster.head, *workers])
    for topic in status.topics:
        assert all(sorted(partition.isr) == sorted(broker_addresses(status)) for partition in topic.partitions)


def test_stable_node_that_joined_later_replaces_a_lost_node(network: Network) -> None:
    cluster = RayCluster(network)
    survivor, lost = cluster.add_nodes(2)
    cluster.start_rayqueue(FAST_REPLACEMENT)
    cluster.create_topic("events", partitions=3, replication_factor=3)
    cluster.write("events", range(100))
    cluster.add_nodes(1, gpus=1)
    (spare,) = cluster.add_nodes(1)
    cluster.wait_until_healthy([cluster.head, survivor, lost], voters=3)

    lost.power_off(keep_disk=False)

    status = cluster.wait_until_healthy([cluster.head, survivor, spare], voters=3)
    assert voter_addresses(status) == addresses([cluster.head, survivor, spare])
    assert [len(brokers) for brokers in replicas(status, "events")] == [3, 3, 3]

    # The replacement's replicas and vote must be usable, because the cluster now depends on them.
    survivor.power_off()
    cluster.write("events", range(100, 200))
    assert cluster.read("events") == list(range(200))


def test_quorum_recovers_from_one_voter_and_survives_the_return_of_the_old_disks(network: Network) -> None:
    cluster = RayCluster(network)
    old = cluster.add_nodes(2)
    cluster.start_rayqueue(FAST_REPLACEMENT)
    cluster.wait_until_healthy([cluster.head, *old], voters=3)
    cluster.create_topic("events", partitions=3, replication_factor=3)
    cluster.write("events", range(100))
    for host in old:
        host.power_off()
    cluster.wait_for(lambda status: voter_addresses(status) == [cluster.head.address], "the loss of two voters")

    cluster.head.run("rayqueue", "quorum", "recover", "--yes")

    cluster.create_topic("after-recovery", replication_factor=1)
    cluster.write("after-recovery", range(10))

    # The old topic needs the new nodes, because it has fewer than `min.insync.replicas` replicas.
    new = cluster.add_nodes(2)
    status = cluster.wait_until_healthy([cluster.head, *new], voters=3)
    assert [len(brokers) for brokers in replicas(status, "events")] == [3, 3, 3]
    cluster.write("events", range(100, 200))

    # The two old disks are a majority of the old quorum. They must not bring back the old metadata.
    for host in old:
        host.boot()
        cluster.join(host)
    cluster.wait_until_healthy([cluster.head, *new, *old], voters=5)
    cluster.write("events", range(200, 300))

    cluster.head.run("rayqueue", "shutdown")
    cluster.start_rayqueue(FAST_REPLACEMENT)
    cluster.wait_until_healthy([cluster.head, *new, *old], voters=5)
    assert cluster.read("events") == list(range(300))
    assert cluster.read("after-recovery") == list(range(10))
