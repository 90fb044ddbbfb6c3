"""Every view of a cluster shows the servers that Ray has restarted."""

from __future__ import annotations

import signal

import pytest

import rayqueue
from rayqueue.testing import wait_until
from tests.console.support import Api
from tests.support.ray_processes import RAY_TIMEOUT, send_signal, wait_for_status, wait_until_healthy

pytestmark = [pytest.mark.soak, pytest.mark.timeout(400)]


def counts(status: rayqueue.ClusterStatus) -> dict[str, int]:
    return {restart.process: restart.count for restart in status.restarts}


def test_kills_are_counted_and_planned_restarts_are_not(ray_connection, tmp_path):
    config = {"num.replica.actors": 1, "num.standby.replica.actors": 1, "listen.host": "127.0.0.1"}
    with rayqueue.start("restarts", 1, tmp_path, config) as cluster, rayqueue.AdminClient(cluster="restarts") as admin:
        rayqueue.cluster.restart("restarts")
        wait_for_status(cluster, lambda status: any(one.role == "standby" for one in status.processes), "a standby")
        status = wait_until_healthy(cluster)
        for role in ("groups", "broker", "coordinator", "groups", "standby"):
            (victim,) = [process for process in status.processes if process.role == role]
            send_signal(victim, signal.SIGKILL)
            status = wait_until_healthy(cluster, without=[victim])

        expected = {"broker-0": 1, "broker-0/groups": 2, "broker-0/replica-1": 1, "coordinator-0": 1}
        wait_for_status(cluster, lambda status: counts(status) == expected, "the restarts")
        assert counts(admin.describe_health()) == expected
        console = Api(cluster.console_url)
        series = b'rayqueue_process_recent_restarts{cause="crash",process="broker-0/groups"} 2.0'
        wait_until(lambda: series in console.get("/metrics").body, RAY_TIMEOUT)
