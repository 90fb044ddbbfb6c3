"""Processes that take a slot, or stand by until one is free; without Ray."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import rayqueue
from rayqueue.actors import partition_replica
from rayqueue.actors.partition_replica import PartitionReplica
from rayqueue.actors.processes.directory_lock import DirectoryLock, replica_lock
from rayqueue.testing import wait_until
from rayqueue.testing.inprocess import InProcessCluster
from tests.seen_by import seen_by

WAIT_S = 20.0
HOLD = """
import sys
from pathlib import Path
from rayqueue.actors.processes.directory_lock import DirectoryLock, replica_lock
lock = DirectoryLock(Path(sys.argv[1]))
print(lock.try_acquire(), flush=True)
sys.stdin.read()
"""


def holder(lock: DirectoryLock) -> subprocess.Popen[str]:
    """Another process that has the lock."""
    child = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(lock.path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert child.stdout is not None and child.stdout.readline() == "True\n"
    return child


def fail(error: BaseException) -> None:
    pytest.fail(f"the process would end: {error!r}")


def until(process: PartitionReplica, condition: Callable[[], bool]) -> None:
    wait_until(condition, WAIT_S, f"what {process!r} should do")


def test_one_stands_by_and_takes_over_the_slot_with_all_its_records(tmp_path: Path) -> None:
    with InProcessCluster(tmp_path) as cluster:
        options = cluster._brokers[0].options
        spare = PartitionReplica(options, options.pool_size, fail)
        try:
            until(spare, lambda: spare.report().state == "waiting")
            report = spare.report()
            assert (report.role, report.slot, report.port) == ("replica", -1, 0) and report.problem
            rayqueue.AdminClient(bootstrap_servers=cluster.bootstrap_servers).create_topic("t")
            with rayqueue.Producer(bootstrap_servers=cluster.bootstrap_servers) as producer:
                assert producer.produce("t", b"before").result(WAIT_S).offset == 0
                port = cluster._replicas[0, 0].port
                cluster.stop_replica(0)
                assert producer.produce("t", b"after").result(WAIT_S).offset == 1
            report = spare.report()
            assert (report.state, report.slot, report.port) == ("running", 0, port)
        finally:
            spare.stop()


def test_its_own_slot_comes_first_and_one_that_stopped_takes_none(tmp_path: Path) -> None:
    with InProcessCluster(tmp_path, replicas=2) as cluster:
        options = cluster._brokers[0].options
        for slot in (0, 1):
            cluster.stop_replica(0, slot)
        second = PartitionReplica(options, 1, fail)
        until(second, lambda: second.report().state == "running")
        assert second.report().slot == 1
        third = PartitionReplica(options, 1, fail)  # as Ray starts it when another has taken over meanwhile
        until(third, lambda: third.report().state == "running")
        assert third.report().slot == 0
        late = PartitionReplica(options, 2, fail)
        until(late, lambda: late.report().state == "waiting")
        late.stop()
        third.stop()
        second.stop()
        for slot in (0, 1):
            lock = DirectoryLock(replica_lock(Path(options.directory), slot))
            until(late, lock.try_acquire)
            lock.release()
        assert late.report().slot == -1


@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="this system cannot watch a process")
def test_the_end_of_the_process_that_holds_the_lock_is_seen_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not only when it looks again: here that is long after."""
    monkeypatch.setattr(partition_replica, "LOOK_S", 10 * WAIT_S)
    watched: list[int] = []
    seen_by(monkeypatch, partition_replica, "os", pidfd_open=lambda pid: (watched.append(pid), os.pidfd_open(pid))[1])
    with InProcessCluster(tmp_path) as cluster:
        options = cluster._brokers[0].options
        cluster.stop_replica(0)
        child = holder(DirectoryLock(replica_lock(Path(options.directory), 0)))
        spare = PartitionReplica(options, options.pool_size, fail)
        try:
            until(spare, lambda: child.pid in watched)
            child.kill()
            assert wait_until(lambda: spare.report().slot == 0, WAIT_S)
        finally:
            spare.stop()
            child.kill()
            child.wait()
