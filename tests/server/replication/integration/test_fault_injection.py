"""The faults of `rayqueue.testing` at moments that its public interface cannot select."""

from __future__ import annotations

import pytest

from rayqueue.actors.partition_replica import PartitionReplica
from rayqueue.errors import BrokerNotAvailable
from rayqueue.testing import InProcessCluster
from rayqueue.testing.faulty_network import Node

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("stop", [InProcessCluster.stop_replica, InProcessCluster.kill_broker])
def test_link_stays_cut_while_an_actor_stops(tmp_path, monkeypatch, stop):
    checked_ports = []

    def check_and_stop(replica: PartitionReplica) -> None:
        monkeypatch.undo()
        try:
            with pytest.raises(BrokerNotAvailable):
                cluster._network.check_link(Node("broker", 1), replica.port)
            checked_ports.append(replica.port)
        finally:
            replica.stop()

    with InProcessCluster(tmp_path, brokers=2) as cluster, cluster.cut_broker_link(0, 1):
        monkeypatch.setattr(PartitionReplica, "stop", check_and_stop)
        stop(cluster, 0)
    assert len(checked_ports) == 1
