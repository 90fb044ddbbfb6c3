"""The supervisor, process locks, and signalling processes safely."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from rayqueue.actors.runtime import supervisor as supervisor_module
from rayqueue.actors.runtime.process import ProcessId, wait_for_exits, wait_for_ray_workers
from rayqueue.actors.runtime.supervisor import ProcessLock, Supervised, Supervisor, wait_for_exit
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.testing import wait_until
from tests.actors.servers import TIMEOUT_S, Servers, blocked_loop

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="The tests use /proc and pidfds.")

MAX_MISSED = 3
# Takes the lock, and makes one heartbeat for each line of input.
HOLDER = """
import pathlib, sys
from rayqueue.actors.runtime.supervisor import ProcessLock
lock = ProcessLock(pathlib.Path(sys.argv[1]))
assert lock.try_acquire()
print(flush=True)
for _ in sys.stdin:
    lock.heartbeat()
    print(flush=True)
"""
# Hides the descriptors in /proc from a holder.
WITHOUT_PROC = """
import os
os.path.samefile = lambda *_: os.stat("/proc/missing")
"""


@pytest.fixture
def spawn():
    """Starts Python processes, waits for their first line of output, and kills them after the test."""
    children = []

    def start(code: str, *args: object) -> subprocess.Popen:
        command = [sys.executable, "-c", code, *map(str, args)]
        children.append(child := subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0))
        assert child.stdout.readline()
        return child

    yield start
    for child in children:
        child.kill()
        child.communicate()


@pytest.fixture
def lock(tmp_path: Path) -> Path:
    return tmp_path / "lock"


@pytest.fixture(params=["python", "ctypes"])
def pidfd_support(request, spawn, monkeypatch):
    if request.param == "ctypes":
        monkeypatch.delattr(os, "pidfd_open", raising=False)
        monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)
    with monkeypatch.context() as patch:
        patch.setattr(os, "kill", lambda *_: pytest.fail("A process was signalled by its pid."))
        yield


@pytest.fixture
def without_proc(monkeypatch):
    """Hides the descriptors in /proc from this process, as on macOS."""
    monkeypatch.setattr(os.path, "samefile", lambda *_: os.stat("/proc/missing"))


def heartbeat(child: subprocess.Popen) -> None:
    """Makes the holder send a heartbeat, which also proves that it has not been killed."""
    child.stdin.write(b"\n")
    assert child.stdout.readline()


def hang_timeout(timeout_ms: int) -> BrokerConfig:
    return BrokerConfig.parse({"process.hang.timeout.ms": timeout_ms, "broker.session.timeout.ms": 1000})


def check(supervisor: Supervisor, times: int) -> None:
    for _ in range(times):
        supervisor.check()


def test_hung_process_is_killed_and_started_again(spawn, lock, pidfd_support):
    starts = []
    supervisor = Supervisor(lambda: [Supervised(lock, lambda: starts.append(1))], hang_timeout(MAX_MISSED * 1000))
    child = spawn(HOLDER, lock)
    check(supervisor, MAX_MISSED + 1)
    assert (child.wait(TIMEOUT_S), starts) == (-signal.SIGKILL, [])
    supervisor.check()
    assert starts == [1]


@pytest.mark.slow
def test_hung_process_is_killed_without_proc(spawn, lock, without_proc):
    starts = []
    supervisor = Supervisor(lambda: [Supervised(lock, lambda: starts.append(1))], hang_timeout(MAX_MISSED * 1000))
    child = spawn(WITHOUT_PROC + HOLDER, lock)
    for _ in range(3):
        check(supervisor, MAX_MISSED)
        heartbeat(child)
    check(supervisor, MAX_MISSED + 1)
    assert (child.wait(TIMEOUT_S), starts) == (-signal.SIGKILL, [])
    supervisor.check()
    assert starts == [1]


def test_copied_or_released_lock_has_no_holder_without_proc(lock, without_proc):
    own = ProcessLock(lock)
    assert own.try_acquire()
    assert own.holder() == (ProcessId.of(os.getpid()), 0)
    assert ProcessLock(Path(shutil.copy(lock, lock.with_name("copy")))).holder() is None
    own.release()
    assert own.holder() is None


def test_full_disk_does_not_look_like_a_hang_without_proc(lock, without_proc, monkeypatch):
    def reject(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    own = ProcessLock(lock)
    assert own.try_acquire()
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", reject)
        own.heartbeat()
    assert own.holder() is None
    own.heartbeat()
    assert own.holder().heartbeats == 2
    own.release()


@pytest.mark.slow
def test_heartbeat_or_a_new_process_resets_the_timeout(spawn, lock):
    supervisor = Supervisor(lambda: [Supervised(lock)], hang_timeout(MAX_MISSED * 1000))
    for _ in range(2):
        child = spawn(HOLDER, lock)
        for _ in range(3):
            check(supervisor, MAX_MISSED)
            heartbeat(child)
        check(supervisor, MAX_MISSED)
        child.stdin.close()
        child.stdin = None
        assert child.wait(TIMEOUT_S) == 0


def test_supervisor_does_not_kill_its_own_process(lock, monkeypatch):
    monkeypatch.setattr(ProcessId, "send_signal", lambda *_: pytest.fail("The supervisor killed its own process."))
    own = ProcessLock(lock)
    assert own.try_acquire()
    check(Supervisor(lambda: [Supervised(lock)], hang_timeout(1000)), 3)
    own.release()
    assert own.holder() is None


def test_failed_start_is_reported_and_retried(lock):
    outcomes = [RuntimeError("Ray is unavailable."), None]

    def start() -> None:
        if error := outcomes.pop(0):
            raise error

    supervisor = Supervisor(lambda: [Supervised(lock, start)], hang_timeout(1000))
    supervisor.check()
    assert isinstance(supervisor.error, RuntimeError)
    supervisor.check()
    assert supervisor.error is None


@pytest.mark.slow
def test_process_that_reused_the_pid_is_not_signalled(spawn, lock):
    child = spawn(HOLDER, lock)
    pid, start_time, fd = lock.read_text().split()
    earlier = ProcessId(child.pid, str(int(start_time) - 1))
    earlier.send_signal(signal.SIGKILL)
    lock.write_text(f"{pid} {earlier.start_time} {fd}")
    check(Supervisor(lambda: [Supervised(lock)], hang_timeout(1000)), 3)
    heartbeat(child)


@pytest.mark.slow
def test_event_loop_sends_the_heartbeats(servers: Servers):
    coordinator = servers.active_coordinator({"broker.heartbeat.interval.ms": 10})
    broker = servers.running_broker(coordinator)
    coordinator_lock = ProcessLock(coordinator.options.directory / "lock")
    broker_lock = ProcessLock(broker.options.broker_lock)
    assert coordinator_lock.path in [process.lock for process in broker.supervised_processes()]
    with blocked_loop(broker):
        frozen, start = broker_lock.holder(), coordinator_lock.holder().heartbeats
        wait_until(lambda: coordinator_lock.holder().heartbeats > start + 5)
        assert broker_lock.holder() == frozen
    wait_until(lambda: broker_lock.holder() != frozen)


@pytest.mark.slow
def test_waiter_wakes_up_when_the_holder_exits(spawn, lock, pidfd_support, monkeypatch):
    monkeypatch.setattr(supervisor_module, "LOCK_RETRY_S", 600)
    monkeypatch.setattr(supervisor_module, "WATCHED_LOCK_RETRY_S", 600)
    spawn(HOLDER, lock)
    waiter = ProcessLock(lock)
    assert not waiter.try_acquire()
    holder = waiter.holder()

    async def take_over() -> None:
        asyncio.get_running_loop().call_soon(holder.process.send_signal, signal.SIGKILL)
        await asyncio.wait_for(wait_for_exit([holder]), TIMEOUT_S)

    asyncio.run(take_over())
    assert waiter.try_acquire()
    waiter.release()


def test_shutdown_kills_only_ray_workers(spawn):
    code = "import sys; f = open('/proc/self/comm', 'w'); f.write(sys.argv[1]); f.close(); print(flush=True); input()"
    worker, other = spawn(code, "ray::Broker"), spawn(code, "postgres")
    wait_for_ray_workers([other.pid, worker.pid], 0.05)
    assert (worker.wait(TIMEOUT_S), other.poll()) == (-signal.SIGKILL, None)


def test_process_counts_as_running_until_its_last_thread_has_exited(spawn):
    """The main thread becomes a zombie first, while the other threads still hold the locks and ports."""
    child = spawn(
        "import ctypes, threading; threading.Thread(target=input).start(); print(flush=True);"
        "ctypes.CDLL(None).pthread_exit(None)"
    )
    wait_until(lambda: ") Z " in Path(f"/proc/{child.pid}/stat").read_text())
    process = ProcessId.of(child.pid)
    assert process is not None
    child.kill()
    assert wait_for_exits([process], TIMEOUT_S) == []


@pytest.mark.slow
def test_log_files_are_private_and_receive_the_stack_of_a_crash(tmp_path):
    code = """
import logging, os, resource, sys
from rayqueue.actors.runtime.process import setting_up_process
os.umask(0)
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
with setting_up_process(sys.argv[1], "INFO"):
    pass
logging.getLogger("rayqueue").handlers[-1].doRollover()
def crashing_function(): os.abort()
crashing_function()
"""
    path = tmp_path / "logs" / "broker-0.log"
    assert subprocess.run([sys.executable, "-c", code, path]).returncode == -signal.SIGABRT
    assert "crashing_function" in path.read_text()
    assert [one.stat().st_mode & 0o777 for one in (path.parent, *path.parent.iterdir())] == [0o700, 0o600, 0o600]
