"""A broker that starts again with fewer replica actors: those that are left host the partitions of the others."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import rayqueue
from rayqueue.testing import inprocess, wait_until
from rayqueue.testing.inprocess import InProcessCluster

WAIT_S = 20.0


def test_partitions_move_also_when_the_replica_actor_has_registered_before_its_broker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On Ray they are started together."""
    with InProcessCluster(tmp_path, replicas=2) as cluster:
        where = {"bootstrap_servers": cluster.bootstrap_servers}
        with rayqueue.AdminClient(**where) as admin, rayqueue.Producer(**where) as producer:
            admin.create_topic("t", 2)
            for number in range(2):
                producer.produce("t", b"before", partition=number).result(WAIT_S)
    smaller, broker = InProcessCluster(tmp_path, replicas=1), inprocess.Broker

    def late(options: Any, start_replica: Any, start_groups: Any, **keywords) -> Any:
        start_replica(0)
        replica = smaller._replicas[0, 0]
        wait_until(
            lambda: replica.ready.is_set() or "registration" in replica.report().problem, WAIT_S, "that it registers"
        )
        return broker(options, start_replica, start_groups)

    monkeypatch.setattr(inprocess, "Broker", late)
    with smaller:
        where = {"bootstrap_servers": smaller.bootstrap_servers}
        with rayqueue.Producer(**where) as producer:
            for number in range(2):
                assert producer.produce("t", b"after", partition=number).result(WAIT_S).offset == 1
