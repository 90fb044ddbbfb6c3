"""The processes of a cluster continue while another server has the port of a stopped one."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from rayqueue import errors
from rayqueue.common.network.connection import Connector
from rayqueue.testing import InProcessCluster, wait_until
from tests.common.security.support import TOKEN
from tests.server.network.listener_support import free_first_port
from tests.support.env import TIMEOUT, Env
from tests.support.foreign_server import HOST, HTTP_RESPONSE, foreign_server, ports_of_broker


@pytest.mark.parametrize("expected", [{"role": "coordinator"}, {"incarnation": "previous"}])
def test_another_process_of_the_cluster_is_unavailable(env: Env, expected: dict[str, str]):
    port = ports_of_broker(env.admin, 0)[0]
    with pytest.raises(errors.BrokerNotAvailable):
        asyncio.run(Connector(TOKEN).connect(HOST, port, TIMEOUT, **expected))


def test_server_allocates_nothing_for_the_response_of_another_protocol():
    allocations: list[int] = []
    port = free_first_port()
    with foreign_server([port], HTTP_RESPONSE), pytest.raises(errors.BrokerNotAvailable):
        asyncio.run(Connector(TOKEN).connect(HOST, port, TIMEOUT, allocate=allocations.append))
    assert allocations == []


@pytest.mark.slow
def test_coordinators_continue_while_the_broker_with_its_id_has_the_port_of_one(tmp_path: Path):
    with InProcessCluster(tmp_path, 3, coordinators=3) as cluster, closing(Env(cluster)) as env:
        stopped = cluster.active_coordinator_id
        port, broker_port = cluster._coordinators[stopped].port, ports_of_broker(env.admin, stopped)[0]
        cluster.stop_coordinator(stopped)
        with foreign_server([port], broker_port):
            for _ in range(3):
                env.fill(env.topic(), 1)
        cluster.start_coordinator(stopped)
        wait_until(lambda: not env.admin.describe_health().problems, TIMEOUT)


def test_broker_waits_while_another_cluster_has_the_port_of_its_only_coordinator(tmp_path: Path):
    with InProcessCluster(tmp_path / "own") as cluster, InProcessCluster(tmp_path / "other") as other:
        port, broker = cluster._coordinators[0].port, cluster._brokers[0]
        cluster.stop_coordinator(0)
        with foreign_server([port], other._coordinators[0].port):
            wait_until(lambda: "Expected cluster" in str(broker.coordinator._unavailable_error()), TIMEOUT)
            assert broker.coordinator._unavailable_error().retriable
        cluster.start_coordinator(0)
