"""`rayqueue status`, `rayqueue doctor`, the admin clients and the console agree on the health of a cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

import rayqueue
from rayqueue import aio
from rayqueue.errors import StorageError
from rayqueue.health.status import ClusterStatus
from rayqueue.testing import InProcessCluster, wait_until
from tests.acceptance.cli_support import FAILURE, Cli
from tests.console.test_metrics import Monitored


@pytest.fixture
def env(tmp_path: Path) -> Iterator[Monitored]:
    with (
        InProcessCluster(tmp_path, brokers=2, console=True) as cluster,
        rayqueue.AdminClient(cluster.bootstrap_servers) as admin,
    ):
        yield Monitored(cluster, admin)


def assert_verdict(env: Monitored, subjects: set[str]) -> None:
    """Waits for findings about exactly these subjects, and checks that every view of the cluster shows them."""
    wait_until(lambda: {finding.subject for finding in env.admin.describe_health().findings} == subjects)
    env.sample_when(lambda sample: {finding.subject for finding in sample.status.findings} == subjects)
    assert env.scrape().value("rayqueue_healthy") == (not subjects)
    cli, exit_status = Cli(env.cluster.bootstrap_servers), FAILURE if subjects else 0
    assert {finding["subject"] for finding in cli.json("status", status=exit_status)["findings"]} == subjects
    checks = cli.json("doctor", status=exit_status)["checks"]
    assert {check["name"] for check in checks if check["result"] == "fail"} == subjects


@pytest.mark.slow
def test_full_disk_is_reported_until_space_is_back(env: Monitored) -> None:
    env.admin.create_topic("events", 1, 1)
    leader = env.admin.describe_topic("events").partitions[0].leader
    assert_verdict(env, set())
    with rayqueue.Producer(env.servers) as producer, env.cluster.full_disk(leader):
        assert isinstance(producer.produce("events", b"x").exception(), StorageError)
        assert not env.admin.describe_health().healthy
        assert_verdict(env, {"disks"})
        writable = [env.scrape().value("rayqueue_disk_writable", process=f"broker-{n}/replica-0") for n in (0, 1)]
        assert writable == [number != leader for number in (0, 1)]
    assert_verdict(env, set())  # No producer has written since.


@pytest.mark.slow
def test_stopped_processes_are_reported(env: Monitored) -> None:
    env.cluster.stop_replica(1)  # The broker itself keeps running, and no partition is affected.
    assert_verdict(env, {"brokers"})
    env.cluster.start_replica(1)
    assert_verdict(env, set())
    env.cluster.stop_coordinator(0)
    assert_verdict(env, {"coordinator"})


def test_concurrent_requests_share_polls(env: Monitored) -> None:
    async def describe() -> list[ClusterStatus]:
        async with aio.AdminClient(env.servers) as admin:
            return await asyncio.gather(*(admin.describe_health() for _ in range(40)))

    assert all(status.healthy for status in asyncio.run(describe()))
    polls = env.scrape().value(
        "rayqueue_request_duration_seconds_count", process="coordinator-0", request="ReportHealth"
    )
    assert polls < 20
