"""Tiered storage in a directory, which all hosts must share."""

from __future__ import annotations

from pathlib import Path

import pytest

import rayqueue
from rayqueue.errors import ConfigError
from tests.multihost.hosts import DISK, Network
from tests.multihost.ray_cluster import BROKER_LABEL, RayCluster

pytestmark = [pytest.mark.multihost, pytest.mark.timeout(900)]


def try_store(directory: Path) -> tuple[bool, str]:
    """Sets the store. Returns whether that was accepted, and the value of the setting afterwards."""
    with rayqueue.AdminClient() as admin:
        try:
            admin.alter_cluster_config({"remote.storage.uri": directory})
            is_accepted = True
        except ConfigError:
            is_accepted = False
        return is_accepted, admin.describe_cluster_config()["remote.storage.uri"].value


def test_directory_is_rejected_unless_all_hosts_share_it(network: Network, tmp_path: Path) -> None:
    cluster = RayCluster(network, labels=BROKER_LABEL)
    hosts = [cluster.head, *cluster.add_nodes(1, labels=BROKER_LABEL)]
    cluster.start_rayqueue(node_selector=BROKER_LABEL)
    cluster.wait_until_healthy(hosts, voters=1)
    private, shared = DISK / "history", tmp_path / "history"
    for host in hosts:
        host.run("mkdir", private)  # Every host can write to this path, but each one has its own disk there.

    assert cluster.call(try_store, private) == (False, "")
    assert [list((host.directory / "disk" / private.name).iterdir()) for host in hosts] == [[], []]
    assert cluster.call(try_store, shared) == (True, str(shared))
