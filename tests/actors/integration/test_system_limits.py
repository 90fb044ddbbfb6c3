"""The rules of NFS for locks, and the limit of open files on macOS. `tests/conftest.py` gives `flock` those rules."""

from __future__ import annotations

import errno
import fcntl
import os
import resource
from pathlib import Path

import pytest

import rayqueue
from rayqueue.actors.runtime import process
from rayqueue.common.util.file_locks import FileLock, is_locked
from rayqueue.testing import InProcessCluster


def test_locks_follow_the_rules_of_nfs(tmp_path: Path):
    path = tmp_path / "lock"
    with FileLock(path, os.O_CREAT, shared=True) as reader, FileLock(path) as writer:
        with pytest.raises(OSError) as raised:
            fcntl.flock(reader.fd, fcntl.LOCK_EX)
        assert raised.value.errno == errno.EBADF
        assert reader.try_acquire() and not is_locked(path) and not writer.try_acquire()
    with FileLock(path) as writer:
        assert writer.try_acquire() and is_locked(path)
        inherited = os.dup(writer.fd)  # A forked child has such a copy.
    assert not is_locked(path)
    os.close(inherited)


def test_one_module_takes_all_locks():
    sources = [path for package in (rayqueue, rayqueue.actors) for path in Path(package.__path__[0]).rglob("*.py")]
    assert [path.name for path in sources if b"flock(" in path.read_bytes()] == ["file_locks.py"]


@pytest.mark.slow
def test_number_of_replica_actors_can_change_on_nfs(tmp_path: Path):
    for replicas in (1, 2, 1):
        with InProcessCluster(tmp_path, replicas=replicas):
            assert is_locked(tmp_path / "0" / "locks" / f"replica-{replicas - 1}")


@pytest.mark.slow
def test_in_process_cluster_raises_the_limit_of_open_files(tmp_path: Path):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowered = min(soft, 10240) - 1  # The clusters of other tests may have more than 256 files open.
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowered, hard))
    try:
        with InProcessCluster(tmp_path):
            assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > lowered
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize(("before", "after"), [(256, 10240), (20000, 20000)])
def test_limit_is_raised_although_macos_rejects_its_hard_limit(monkeypatch, before: int, after: int):
    """See "COMPATIBILITY" in setrlimit(2) of macOS."""
    limits = [before, resource.RLIM_INFINITY]

    def setrlimit(_: int, new_limits: tuple[int, int]) -> None:
        if new_limits[0] == resource.RLIM_INFINITY:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = new_limits

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    process.raise_open_file_limit()
    assert limits == [after, resource.RLIM_INFINITY]
