"""Which Ray a process uses: the one it is connected to, else RAY_ADDRESS, else one on this machine, else a new one."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import ray
import ray._private.worker
from ray._private import services

from rayqueue.errors import ClusterNotRunning, RayQueueError

log = logging.getLogger(__name__)

# A Ray of our own serves a log and its clients; nothing of ours lies in the object store.
OBJECT_STORE_BYTES = 256 * 1024 * 1024
SYSTEM_CONFIG = {
    # Ray's default of nice 15 would give the brokers a lower CPU priority than their clients.
    "worker_niceness": 0,
    # Ray prints a warning at four times this number of workers. Its default, the CPU count, triggers that warning for a
    # normal cluster on a small machine.
    "worker_maximum_startup_concurrency": max(8, os.cpu_count() or 1),
}
CONNECT_TIMEOUT_S = 3.0
HEAD_START_TIMEOUT_S = 60.0
HEAD_STOP_TIMEOUT_S = 20.0
_HEAD_FILE = "rayqueue-head.json"


# One thread of a process at a time connects: Ray refuses the second one.
_connecting = threading.Lock()


class _RayAuthenticationFailed(ClusterNotRunning):
    """Ray is running, but this process does not have its authentication token."""


class _Begun:
    """Whether this process began the Ray that it is connected to."""

    here = False


def _connect(address: str) -> None:
    """Connects to a Ray that runs. Raises ConnectionError."""
    _check_reachable(address)
    ray.init(address=address, log_to_driver=False, logging_level=logging.ERROR)


def _check_reachable(address: str) -> None:
    """A Ray that was killed leaves its address behind, and `ray.init` tries that for minutes, saying so on each try."""
    found = services.canonicalize_bootstrap_address("auto") if address == "auto" else address
    if found is None or "://" in found:
        return
    host, _, port = found.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()
    except (OSError, ValueError) as error:
        raise ConnectionError(f"Cannot connect to Ray at {found}: {error}") from error


def attach() -> bool:
    """Connects to a Ray that runs, unless this process is connected; True when it did connect.

    Raises:
        ClusterNotRunning: there is none.
    """
    with _connecting:
        return _attach()


def _attach() -> bool:
    if ray.is_initialized():
        return False
    given = os.environ.get("RAY_ADDRESS", "")
    try:
        if given == "local":
            raise ConnectionError("RAY_ADDRESS=local asks for a Ray of its own")
        _connect(given or "auto")
    except ConnectionError as error:
        where = f"at RAY_ADDRESS={given}" if given else "on this machine"
        if type(error).__name__ == "AuthenticationError" or "InvalidAuthToken" in str(error.__cause__):
            raise _RayAuthenticationFailed(
                f"Failed to authenticate with the Ray cluster {where}. Copy the token from its head node to "
                "~/.ray/auth_token, and set RAY_AUTH_MODE to the same value as on the head node."
            ) from error
        raise ClusterNotRunning(
            f"Ray is not running {where}, so there is no rayqueue cluster. Run 'rayqueue start' or call "
            "rayqueue.start(), with the same data directory as before if you have existing data. To connect without "
            "Ray, pass the bootstrap servers."
        ) from error
    return True


def try_attach() -> bool:
    """Connects to a Ray that runs, unless this process is connected; False when there is none."""
    try:
        attach()
    except ClusterNotRunning as error:
        if isinstance(error, _RayAuthenticationFailed):
            log.warning("%s", error)
        return False
    return True


def attach_or_begin(stay: bool) -> bool:
    """Connects to a Ray that runs, or begins one; True when it began one.

    Args:
        stay: a Ray that is begun outlives this process; else it ends with it, or with `end_if_begun`.

    Raises:
        ClusterNotRunning: RAY_ADDRESS is set and there is none. RayQueueError: Ray does not start.
    """
    with _connecting:
        return _attach_or_begin(stay)


def _attach_or_begin(stay: bool) -> bool:
    try:
        _attach()
        return False
    except ClusterNotRunning as error:
        if os.environ.get("RAY_ADDRESS", "local") != "local":
            raise
        if isinstance(error, _RayAuthenticationFailed):
            log.warning("%s A separate Ray instance is started instead.", error)
    log.info("Starting a local Ray instance...")
    if stay:
        _begin_head()
        return True
    ray.init(
        address="local",
        include_dashboard=False,
        log_to_driver=False,
        logging_level=logging.ERROR,
        object_store_memory=OBJECT_STORE_BYTES,
        _system_config=SYSTEM_CONFIG,
    )
    _Begun.here = True
    return True


@contextlib.contextmanager
def attached() -> Iterator[None]:
    """Connected to a Ray that runs; a connection that had to be made is given up at the end.

    Raises:
        ClusterNotRunning: there is none.
    """
    connected = attach()
    try:
        yield
    finally:
        if connected:
            ray.shutdown()


def end_if_begun() -> bool:
    """Ends the Ray that this process is connected to if `attach_or_begin` began it, here or in another process."""
    if _Begun.here:
        _Begun.here = False
        ray.shutdown()
        return True
    path = _head_file()
    if path is None or not path.exists():
        return False
    head = json.loads(path.read_text())
    ray.shutdown()
    path.unlink()
    _end_head(int(head["pid"]))
    _forget(path.parent.parent / "ray_current_cluster", head["address"])
    return True


# --- a Ray that outlives the process that began it --------------------------------------------------------------------


def _head_file() -> Path | None:
    """In the session's directory, where every process of this machine that is connected finds it."""
    node = ray._private.worker._global_node
    return Path(node.get_session_dir_path()) / _HEAD_FILE if node is not None else None


def _ensure_auth_token() -> None:
    """Create ~/.ray/auth_token if Ray requires a token and the user has none.

    Ray 2.61 enables token authentication by default. `ray.init()` creates the token for a new local instance, but
    `ray start` does not. An existing token and the user's RAY_AUTH_* variables are left unchanged.
    """
    try:
        from ray._private.authentication.authentication_token_setup import ensure_token_if_auth_enabled
    except ImportError:
        return  # This version of Ray has no token authentication.
    ensure_token_if_auth_enabled(create_token_if_missing=True)


def _begin_head() -> None:
    """Runs `ray start --head --block` in a session of its own; it ends all that it started when it is told to end."""
    _ensure_auth_token()
    port, client_port = _free_ports(2)
    command = [sys.executable, "-m", "ray.scripts.scripts", "start", "--head", "--block", f"--port={port}"]
    command += [f"--ray-client-server-port={client_port}", "--include-dashboard=false", "--disable-usage-stats"]
    command += [f"--object-store-memory={OBJECT_STORE_BYTES}", f"--system-config={json.dumps(SYSTEM_CONFIG)}"]
    head = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    said: list[str] = []
    up = threading.Event()

    def listen() -> None:
        assert head.stdout is not None
        for line in head.stdout:
            said.append(line.rstrip())
            if "Ray runtime started" in line:
                up.set()
        up.set()

    threading.Thread(target=listen, name="ray-head-output", daemon=True).start()
    try:
        if not up.wait(HEAD_START_TIMEOUT_S) or head.poll() is not None:
            raise RayQueueError("Failed to start Ray: " + " / ".join(line for line in said[-5:] if line))
        # RAY_ADDRESS=local would begin yet another one.
        with _without_ray_address():
            # "auto" is the Ray started last, and the only address for which Ray sees to its own authentication.
            _connect("auto")
        found = ray.get_runtime_context().gcs_address
        if not found.endswith(f":{port}"):
            ray.shutdown()
            raise RayQueueError(
                f"Another Ray instance was started at {found} at the same time. Set RAY_ADDRESS={found} to use it."
            )
        path = _head_file()
        if path is not None:
            path.write_text(json.dumps({"pid": head.pid, "address": found}))
    except BaseException:
        _end_head(head.pid)
        raise


@contextlib.contextmanager
def _without_ray_address() -> Iterator[None]:
    given = os.environ.pop("RAY_ADDRESS", None)
    try:
        yield
    finally:
        if given is not None:
            os.environ["RAY_ADDRESS"] = given


def _forget(path: Path, address: str) -> None:
    """Removes Ray's note of the Ray started last if it names the one that has ended (`ray stop` does the same)."""
    try:
        if path.read_text().strip() == address:
            path.unlink()
    except OSError as error:
        log.debug("Failed to remove Ray's address file: %s", error)


def _free_ports(count: int) -> list[int]:
    """Ports that nobody listens on at present, so that several Rays can live on a machine."""
    sockets = [socket.socket() for _ in range(count)]
    for one in sockets:
        one.bind(("", 0))
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


def _end_head(pid: int) -> None:
    """Ends a `ray start --block` and all that it started."""
    try:
        os.kill(pid, signal.SIGTERM)
    except ProcessLookupError:
        return
    deadline = time.monotonic() + HEAD_STOP_TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            if os.waitpid(pid, os.WNOHANG)[0] == pid:
                return
        except ChildProcessError:  # another process began it
            try:
                os.kill(pid, 0)
            except ProcessLookupError:
                return
        time.sleep(0.05)
    log.warning("Failed to stop the local Ray instance (process %d)", pid)
