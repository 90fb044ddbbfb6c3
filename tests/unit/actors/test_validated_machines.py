"""Wherever tests run actors and clients, each of their machines asserts its invariants after each event."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue.client.consumer.core.fetcher import Fetcher
from rayqueue.client.groups.core.member import MemberMachine
from rayqueue.client.producer.core.delivery import Delivery
from rayqueue.coordination.controller import Controller
from rayqueue.groups.machine import ShardMachine
from rayqueue.raft.raft import RaftNode
from rayqueue.replication.replica import Replica
from rayqueue.testing.inprocess import InProcessCluster


def test_every_machine_inside_of_actors_and_clients_is_validated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: set[type] = set()
    actors: tuple[type[Any], ...] = (RaftNode, Controller, Replica, ShardMachine)
    clients: tuple[type[Any], ...] = (Delivery, Fetcher, MemberMachine)
    for machine in actors + clients:

        def validate(self: Any, really: Any = machine.validate) -> None:
            seen.add(type(self))
            really(self)

        monkeypatch.setattr(machine, "validate", validate)
    with InProcessCluster(tmp_path) as cluster, rayqueue.AdminClient(cluster.bootstrap_servers) as admin:
        admin.create_topic("t")
        settings = {"group_id": "g", "auto_offset_reset": "earliest"}
        consumer = rayqueue.Consumer("t", **settings, bootstrap_servers=cluster.bootstrap_servers)
        with consumer, rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
            producer.produce("t", b"x")
            assert consumer.poll(20.0) is not None
    assert seen == {*actors, *clients}
