"""Growing, shrinking and healing a cluster."""

from __future__ import annotations

from collections import Counter

import pytest

import rayqueue
from tests.multihost.hosts import Host, Network
from tests.multihost.ray_cluster import (
    BROKER_LABEL,
    FAST_REPLACEMENT,
    RayCluster,
    addresses,
    broker_addresses,
    broker_id,
    replicas,
    voter_addresses,
)
from tests.multihost.traffic import continuous_traffic
from tests.support.cli_support import advised

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(900)]


def follow_advice(cluster: RayCluster, verb: str, *options: str) -> None:
    """Waits until the status advises a command, runs it, and waits until the advice is gone."""
    status = cluster.wait_for(lambda status: verb in advised(status), f"the advice to {verb}")
    cluster.head.run("rayqueue", *advised(status)[verb], *options)
    cluster.wait_for(lambda status: verb not in advised(status), f"the end of the advice to {verb}")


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


def active_coordinator_host(cluster: RayCluster, hosts: list[Host]) -> Host:
    endpoint = cluster.status().coordinator.endpoint
    (host,) = (host for host in hosts if endpoint.startswith(f"{host.address}:"))
    return host


def test_node_of_the_active_coordinator_is_drained_and_then_another_is_lost_under_load(network: Network) -> None:
    cluster = RayCluster(network)
    brokers = cluster.add_nodes(3, labels=BROKER_LABEL)
    cluster.start_rayqueue(FAST_REPLACEMENT, node_selector=BROKER_LABEL)
    cluster.wait_until_healthy(brokers, voters=3)
    cluster.create_topic("events", partitions=6, replication_factor=3)

    with continuous_traffic(cluster.head, "events") as wait_for_progress:
        # No node is free yet, so the leaders move at once and the replicas have to wait.
        drained = active_coordinator_host(cluster, brokers)
        drained_id = broker_id(cluster.status(), drained)
        cluster.preempt(drained)
        status = cluster.wait_for(
            lambda status: all(one.leader != drained_id for topic in status.topics for one in topic.partitions),
            "the leaders to leave the drained node",
        )
        assert [len(partition) for partition in replicas(status, "events")] == [3] * 6
        brokers.remove(drained)
        brokers += cluster.add_nodes(1, labels=BROKER_LABEL)
        cluster.wait_until_healthy(brokers, voters=3)
        drained.power_off(keep_disk=False)
        wait_for_progress()

        lost = active_coordinator_host(cluster, brokers)
        brokers.remove(lost)
        lost.power_off(keep_disk=False)
        wait_for_progress()
        brokers += cluster.add_nodes(1, labels=BROKER_LABEL)
        status = cluster.wait_until_healthy(brokers, voters=3)

    assert [len(partition) for partition in replicas(status, "events")] == [3] * 6


def test_cluster_is_ready_only_after_a_drained_node_has_its_replicas_and_its_vote_back(network: Network) -> None:
    cluster = RayCluster(network)
    brokers = cluster.add_nodes(3, labels=BROKER_LABEL)
    cluster.head.run("rayqueue", "ready", "--timeout", "60")
    cluster.start_rayqueue(node_selector=BROKER_LABEL)
    cluster.create_topic("events", partitions=3, replication_factor=3)
    cluster.wait_for(lambda status: status.ready, "a ready cluster")
    cluster.head.run("rayqueue", "ready", "--timeout", "60")

    drained = brokers.pop()
    cluster.preempt(drained)
    assert not cluster.wait_for(lambda status: any(broker.drain for broker in status.brokers), "the drain").ready
    drained.power_off()
    brokers.append(network.add_host(disk_from=drained))
    cluster.join(brokers[-1], labels=BROKER_LABEL)

    status = cluster.wait_for(lambda status: status.ready, "a ready cluster")
    assert voter_addresses(status) == addresses(brokers)
    assert len(status.voters) == 3 and not status.under_replicated

    # This time no node is free, so the advised broker shares a node until another one joins.
    cluster.preempt(brokers.pop())
    follow_advice(cluster, "add")
    cluster.wait_for(lambda status: not any(broker.drain for broker in status.brokers), "the end of the drain")
    cluster.add_nodes(1, labels=BROKER_LABEL)
    follow_advice(cluster, "rebalance")
    status = cluster.wait_for(lambda status: status.ready, "a ready cluster")
    hosts = broker_addresses(status)
    assert [len({hosts[broker] for broker in partition}) for partition in replicas(status, "events")] == [3, 3, 3]


def test_disks_keep_their_brokers_when_they_move_to_hosts_with_new_addresses(network: Network) -> None:
    """KubeRay does this when it recreates one pod, and to all pods after the head is lost."""

    def recreate(host: Host) -> Host:
        successor = network.add_host(disk_from=host)
        cluster.join(successor, labels=BROKER_LABEL)
        return successor

    cluster = RayCluster(network)
    brokers = cluster.add_nodes(3, labels=BROKER_LABEL)
    cluster.start_rayqueue(node_selector=BROKER_LABEL)
    status = cluster.wait_until_healthy(brokers, voters=3)
    ids = [broker_id(status, host) for host in brokers]
    cluster.create_topic("events", partitions=6, replication_factor=3)
    cluster.create_topic("kept", partitions=3, replication_factor=3)
    cluster.write("kept", range(100))

    with continuous_traffic(cluster.head, "events"):
        index = brokers.index(active_coordinator_host(cluster, brokers))
        brokers[index].power_off()
        brokers[index] = recreate(brokers[index])
        status = cluster.wait_until_healthy(brokers, voters=3)
        assert [broker_id(status, host) for host in brokers] == ids

    for host in (cluster.head, *brokers):
        host.power_off()
    cluster = RayCluster(network)
    brokers = [recreate(host) for host in brokers]
    cluster.start_rayqueue(node_selector=BROKER_LABEL)

    status = cluster.wait_until_healthy(brokers, voters=3)
    assert [broker_id(status, host) for host in brokers] == ids
    assert cluster.read("kept") == list(range(100))


def test_quorum_recovers_from_one_voter_and_survives_the_return_of_the_old_disks(network: Network) -> None:
    def min_insync_replicas(status: rayqueue.ClusterStatus) -> set[int]:
        return {one.min_isr for topic in status.topics if topic.name == "events" for one in topic.partitions}

    cluster = RayCluster(network)
    old = cluster.add_nodes(2)
    cluster.start_rayqueue(FAST_REPLACEMENT)
    cluster.wait_until_healthy([cluster.head, *old], voters=3)
    cluster.create_topic("events", partitions=3, replication_factor=3)
    cluster.write("events", range(100))
    for host in old:
        host.power_off()
    cluster.wait_for(lambda status: voter_addresses(status) == [cluster.head.address], "the loss of two voters")

    follow_advice(cluster, "recover", "--yes")

    assert cluster.read("events") == list(range(100))
    cluster.write("events", range(100, 150))
    assert min_insync_replicas(cluster.status()) == {1}
    cluster.create_topic("after-recovery", replication_factor=1)
    cluster.write("after-recovery", range(10))

    new = cluster.add_nodes(2)
    status = cluster.wait_until_healthy([cluster.head, *new], voters=3)
    assert [len(brokers) for brokers in replicas(status, "events")] == [3, 3, 3]
    cluster.wait_for(lambda status: min_insync_replicas(status) == {2}, "min.insync.replicas to be restored")
    cluster.write("events", range(150, 200))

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
