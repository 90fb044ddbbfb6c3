"""Starts a local Ray instance if none is running, and stops it again."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import ray

from rayqueue.actors.runtime.cpus import usable_cpus
from rayqueue.actors.runtime.process import ProcessId, wait_for_exits
from rayqueue.common.ray import private, ray_session
from rayqueue.common.ray.ray_session import Needs
from rayqueue.common.util.file_locks import FileLock
from rayqueue.common.util.files import storage_errors
from rayqueue.errors import ClusterNotRunning, ConfigError, RayQueueError

log = logging.getLogger("rayqueue.cluster")

SYSTEM_CONFIG = {
    # Ray's default of nice 15 would give the brokers a lower CPU priority than their clients.
    "worker_niceness": 0,
    # Ray prints a warning at four times this number of workers. Its default, the CPU count, triggers that warning for a
    # normal cluster on a small machine.
    "worker_maximum_startup_concurrency": max(8, usable_cpus()),
}
ATTACH_RETRY_S = 1.0
HEAD_START_TIMEOUT_S = 60.0
HEAD_STOP_TIMEOUT_S = 20.0
# The file in Ray's session directory that identifies a head process that rayqueue started.
HEAD_FILE = "rayqueue-head.json"
# Runs Ray's command line with a handler of SIGINT. A background job of a shell starts with that signal ignored.
_RAY_COMMAND = (
    "import signal, ray.scripts.scripts as ray; signal.signal(signal.SIGINT, signal.default_int_handler); ray.main()"
)

# Whether this process started a Ray instance that ends with it.
_owns_instance = False


def wait_for_ray(report: Callable[[str], None]) -> None:
    """Connects to Ray as soon as it is running. `report` receives the reason for the wait after each attempt.

    Raises:
        ClusterNotRunning: Ray has rejected this process's authentication token.
    """
    address = os.environ.get("RAY_ADDRESS", "")
    if address == "local":  # The user has asked for a new instance.
        return
    while True:
        try:
            ray_session.attach(is_lasting=True, needs=Needs.RAYQUEUE)
            return
        except ray_session.RayAuthenticationFailed:
            raise
        except ClusterNotRunning:
            place = f"at RAY_ADDRESS={address}" if address else "on this machine"
            report(f"Waiting for Ray {place}. With min_nodes, rayqueue does not start Ray itself.")
        time.sleep(ATTACH_RETRY_S)


@contextlib.contextmanager
def one_start_at_a_time(name: str, data_dir: str) -> Iterator[None]:
    """Makes programs without Ray start a cluster one after the other, so that the later ones find it running.

    Each of them would otherwise start its own Ray instance, and all but one would fail on the data directory.
    `data_dir` is its absolute path.
    """
    if ray.is_initialized() or os.environ.get("RAY_ADDRESS"):
        yield
        return
    key = hashlib.sha256(os.fsencode(f"{name} {data_dir}")).hexdigest()[:16]
    path = Path(tempfile.gettempdir(), f"rayqueue-start-{os.getuid()}-{key}.lock")
    with storage_errors(f"Failed to open {path}"):
        lock = FileLock(path, os.O_CREAT | os.O_NOFOLLOW)
    with lock:
        if not lock.try_acquire():
            log.info("Waiting for another process that is starting cluster %r...", name)
            lock.acquire()
        yield


def attach_or_start(stay: bool) -> bool:
    """Connects to a running Ray cluster, or starts a local instance. Returns whether it started one.

    The new instance has the resources and the object store of a plain `ray.init()`, because the program uses it too.

    Args:
        stay: Whether a new instance keeps running after this process exits.

    Raises:
        ClusterNotRunning: `RAY_ADDRESS` is set, and Ray is not running there.
        RayQueueError: Ray failed to start.
    """
    global _owns_instance
    with ray_session.connect_lock:
        if ray_session.attach_if_running(Needs.RAYQUEUE):
            return False
        log.info("Starting a local Ray instance...")
        if stay:
            _start_head()
            return True
        # If the application does not handle SIGTERM, Ray's handler stops the instance in an orderly way.
        has_handler = signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
        with ray_session.keeping_signal_handlers() if has_handler else contextlib.nullcontext():
            ray_session.start_instance(
                address="local",
                include_dashboard=False,
                logging_level=logging.ERROR,
                _system_config=SYSTEM_CONFIG,
            )
        _owns_instance = True
        return True


def stop_if_started() -> None:
    """Stops the connected Ray instance if `attach_or_start` started it, in this process or in another one."""
    global _owns_instance
    if _owns_instance:
        _owns_instance = False
        ray.shutdown()
        return
    path = _head_file()
    # The user has started this Ray, so it keeps running.
    if path is None or not path.exists():
        return
    head = json.loads(path.read_text())
    ray.shutdown()
    path.unlink()
    _stop_head(ProcessId(head["pid"], head.get("start_time", "")))
    # Like `ray stop`, remove the file that makes this instance the default one.
    address_file = path.parent.parent / "ray_current_cluster"
    try:
        if address_file.read_text().strip() == head["address"]:
            address_file.unlink()
    except OSError as error:
        log.debug("Failed to remove Ray's address file: %s", error)


def is_private() -> bool:
    """Returns whether rayqueue or a plain `ray.init()` started the connected Ray instance on this machine.

    Other machines are not expected to join such an instance.
    """
    path = _head_file()
    if path is None or not ray_session.has_one_machine():
        return False
    return path.exists() or belongs_to_program()


def belongs_to_program() -> bool:
    """Returns whether `ray.init()` has started the connected Ray instance, which therefore ends with that program."""
    directory = private.session_directory()
    if directory is None:
        return False
    # The name of Ray's session ends with the pid of the process that started it. That of `ray start` is not a driver.
    starter = directory.resolve().name.rpartition("_")[2]
    return starter in map(str, private.driver_pids())


# A Ray instance that outlives this process


def _head_file() -> Path | None:
    directory = private.session_directory()
    return None if directory is None else directory / HEAD_FILE


def _start_head() -> None:
    """Runs `ray start --head --block` in a new session and connects to it."""
    # uv keeps its temporary environments in this directory of its cache.
    if Path(sys.prefix).parent.name.startswith("builds-v"):
        raise ConfigError(
            f"Ray would outlive the Python environment {sys.prefix}, which uv deletes when this command exits. Add the "
            "packages to your project with 'uv add', and use 'uv run' without --with and --isolated."
        )
    private.ensure_auth_token()
    port, client_port = _free_ports(2)
    command = [sys.executable, "-c", _RAY_COMMAND, "start", "--head", "--block", f"--port={port}"]
    if importlib.util.find_spec("grpc") is not None:  # Only then does Ray run the server of Ray Client.
        command.append(f"--ray-client-server-port={client_port}")
    command += ["--include-dashboard=false", "--disable-usage-stats", f"--system-config={json.dumps(SYSTEM_CONFIG)}"]
    child = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    head = ProcessId.of(child.pid)
    output: list[str] = []
    started_or_exited = threading.Event()

    def read_output() -> None:
        assert child.stdout is not None
        for line in child.stdout:
            output.append(line.rstrip())
            if "Ray runtime started" in line:
                started_or_exited.set()
        started_or_exited.set()
        child.wait()

    threading.Thread(target=read_output, name="ray-head-output", daemon=True).start()
    try:
        if not started_or_exited.wait(HEAD_START_TIMEOUT_S) or head is None or not head.is_running():
            raise RayQueueError("Failed to start Ray: " + " / ".join(filter(None, output[-5:])))
        # "auto" selects the newest instance, and Ray authenticates automatically only for this address.
        with _without_ray_address():
            ray_session.connect("auto", shows_output=True)
        address = ray.get_runtime_context().gcs_address
        if not address.endswith(f":{port}"):
            ray.shutdown()
            raise RayQueueError(
                f"Another Ray instance was started at {address} at the same time. Set RAY_ADDRESS={address} to use it."
            )
        if (path := _head_file()) is not None:
            ray_session.protect_spilled_objects(path.parent)
            path.write_text(json.dumps({**head._asdict(), "address": address}))
        ray_session.mark_own_instance()
        log.info("Ray is running at %s", address)
    except BaseException:
        if head is not None:
            _stop_head(head)
        raise


def _stop_head(head: ProcessId) -> None:
    # After SIGTERM, Ray waits 30 s for the remaining actors to exit, and those of Ray Data never do. SIGINT skips that
    # wait. SIGTERM follows for a head that ignores SIGINT. A head can be older than the cluster's release.
    head.send_signal(signal.SIGINT)
    if wait_for_exits([head], HEAD_STOP_TIMEOUT_S):
        head.send_signal(signal.SIGTERM)
    if wait_for_exits([head], HEAD_STOP_TIMEOUT_S):
        log.warning("Failed to stop the local Ray instance (process %d)", head.pid)


@contextlib.contextmanager
def _without_ray_address() -> Iterator[None]:
    """Hides `RAY_ADDRESS`, because the value "local" would start yet another instance."""
    address = os.environ.pop("RAY_ADDRESS", None)
    try:
        yield
    finally:
        if address is not None:
            os.environ["RAY_ADDRESS"] = address


def _free_ports(count: int) -> list[int]:
    """Returns unused ports, so that several Ray instances can run on one machine."""
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("", 0))).getsockname()[1] for _ in range(count)]
