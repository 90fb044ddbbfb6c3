"""Connects this process to a running Ray cluster.

The order of preference is the existing connection, `RAY_ADDRESS`, and a Ray instance on this machine.

An instance that `ray.init()` has started ends with its program, and Ray then kills all of its other drivers. A
*lasting* connection, which stays open after the call, therefore uses such an instance only if `RAY_ADDRESS` names it.

Under `uv run`, a plain `ray.init` uploads the current directory, and starts every worker with `uv run` in that copy.
The connections of this module use that *uv hook* only if the nodes may lack what the caller `Needs`.
"""

# Decision: A program uses a cluster in the Ray instance of another program only as a client.
# Reason: Ray kills the drivers of an instance that has ended, and a notebook's kernel has work that is not saved.
# Cost: The stages and datasets of that program start a second instance. A lookup may then have to ask several of them.

# Decision: rayqueue connects to Ray without Ray's uv hook. It connects again with the hook only if it is about to run
#   code that the nodes may lack. It never changes a connection that the application has opened.
# Reason: In the copy of a project, relative dependencies do not resolve, and relative files are temporary. The upload
#   also fails if the directory has large files. On several machines, the workers still get their packages from uv.
# Cost: Under `uv run`, a program connects to such a cluster more than once.

from __future__ import annotations

import contextlib
import enum
import faulthandler
import importlib.util
import logging
import os
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import ray

from rayqueue.common.ray import environments, private
from rayqueue.common.util.file_modes import DIRECTORY_MODE
from rayqueue.common.util.forks import delays_forks
from rayqueue.common.util.interrupts import InterruptSafeLock
from rayqueue.errors import ClusterNotRunning, ConfigError

log = logging.getLogger("rayqueue.cluster")

CONNECT_TIMEOUT_S = 3.0
# This file in Ray's session directory marks an instance that rayqueue has started.
OWN_INSTANCE_FILE = "rayqueue-instance"

# Ray rejects concurrent calls of `ray.init`.
connect_lock = InterruptSafeLock(threading.RLock())
# The address that was passed to `prefer_instance`.
_host_address = ""


class RayAuthenticationFailed(ClusterNotRunning):
    """Ray is running, but this process does not have its authentication token."""


class Needs(enum.Enum):
    """What the tasks and the actors of a connection must be able to import."""

    # The caller only finds, calls or stops actors.
    NOTHING = enum.auto()
    # The caller starts rayqueue's own processes.
    RAYQUEUE = enum.auto()
    # The caller runs the user's code.
    PROJECT = enum.auto()


def attach(is_lasting: bool = False, needs: Needs = Needs.NOTHING) -> bool:
    """Connects to a running Ray cluster. Returns False if this process was already connected.

    Args:
        is_lasting: Whether the user's program keeps the connection after the call. It then prints the output of its
            tasks and actors, as after a plain `ray.init()`.
        needs: What uv must bring to the nodes if they lack it.

    Raises:
        ClusterNotRunning: Ray is not running, or a lasting connection would end with another program.
        ConfigError: The cluster has another version of Python or Ray, or Ray cannot upload the uv project.
    """
    with connect_lock:
        if ray.is_initialized():
            return False
        _attach(is_lasting, uses_uv_hook=False)
        _add_uv_hook_if_needed(needs, is_lasting)
        return True


def _add_uv_hook_if_needed(needs: Needs, is_lasting: bool) -> None:
    try:
        if _needs_uv_hook(needs):
            _reconnect_with_uv_hook(is_lasting)
    except BaseException:
        ray.shutdown()  # Otherwise the caller's next attempt would use the connection without the hook.
        raise


def _reconnect_with_uv_hook(is_lasting: bool) -> None:
    ray.shutdown()
    try:
        _attach(is_lasting, uses_uv_hook=True)
    except (RuntimeError, ValueError, ray.exceptions.RuntimeEnvSetupError, ClusterNotRunning) as error:
        # Ray Client reports an environment in which its server cannot start as a failed connection.
        cause = error.__cause__ if isinstance(error, ClusterNotRunning) else error
        raise ConfigError(f"Ray cannot use a copy of the uv project: {cause} {environments.UV_ADVICE}") from None


def try_attach() -> bool:
    """Connects to a running Ray cluster if necessary, like `attach`. Returns False if there is none."""
    try:
        attach()
    except ClusterNotRunning as error:
        if isinstance(error, RayAuthenticationFailed):
            log.warning("%s", error)
        return False
    return True


def attach_if_running(needs: Needs) -> bool:
    """Connects for the application, like `attach`. Returns False if the caller should start a local instance instead.

    Raises:
        ClusterNotRunning: `RAY_ADDRESS` is set, and Ray is not running there.
    """
    try:
        attach(is_lasting=True, needs=needs)
    except ClusterNotRunning as error:
        # The user has named a Ray cluster. A local instance would hide that it is down.
        if os.environ.get("RAY_ADDRESS", "local") != "local":
            raise
        if isinstance(error, RayAuthenticationFailed):
            log.warning("%s A separate Ray instance is started instead.", error)
        return False
    return True


def attach_for_stage() -> None:
    """Connects to the running Ray cluster if necessary, or else starts a local instance with Ray's defaults."""
    with connect_lock:
        if not attach_if_running(Needs.PROJECT):
            start_instance(address="local")


def attach_for_dataset() -> None:
    """Calls `ray.init()` if necessary, as Ray Data does. It never joins an instance that ends with another program."""
    with connect_lock:
        if not ray.is_initialized():
            _init(uses_uv_hook=False)
            _add_uv_hook_if_needed(Needs.PROJECT, is_lasting=True)


@contextlib.contextmanager
def attached(needs: Needs = Needs.NOTHING) -> Iterator[None]:
    """Connects to a running Ray cluster for the duration of a block. An existing connection stays open.

    Raises:
        ClusterNotRunning: Ray is not running.
    """
    connected = attach(needs=needs)
    try:
        yield
    finally:
        if connected:
            ray.shutdown()


@contextlib.contextmanager
def closing_new_connection() -> Iterator[None]:
    """Closes the connection to Ray if the block has opened it."""
    was_connected = ray.is_initialized()
    try:
        yield
    finally:
        if not was_connected:
            ray.shutdown()


@contextlib.contextmanager
def keeps_connection_if_usable() -> Iterator[None]:
    """Surrounds a call that leaves a new connection to the application, and closes it if it lacks the uv project.

    A job's environment cannot change. A later stage, dataset or task therefore needs a new connection with the hook.
    """
    if ray.is_initialized() or not private.is_uv_hook_active():
        yield
        return
    is_usable = False
    try:
        yield
        is_usable = not _needs_uv_hook(Needs.PROJECT)
    finally:
        with connect_lock:
            if not is_usable and not _is_own_instance():  # `ray.shutdown` can stop an instance of this process.
                ray.shutdown()


def _needs_uv_hook(needs: Needs) -> bool:
    """Returns whether this process runs under `uv run`, and the workers of its connection may lack what it needs."""
    if needs is Needs.NOTHING or not private.is_uv_hook_active():
        return False
    if ray.get_runtime_context().runtime_env.get("py_executable"):  # The connection already has the hook.
        return False
    if _is_own_instance():
        return False
    is_remote = private.uses_ray_client() or not has_one_machine()
    if is_remote and needs is Needs.PROJECT:
        return True

    def inspect_head() -> tuple[str, bool]:
        spec = importlib.util.find_spec("rayqueue")  # Any directory with that name has a spec, but no origin.
        return sys.prefix, spec is not None and spec.origin is not None

    prefix, has_rayqueue = environments.run_task(inspect_head, node_id=environments.head_node_id())
    if needs is Needs.RAYQUEUE:
        return not has_rayqueue
    return prefix != sys.prefix


def has_one_machine() -> bool:
    """Returns whether all nodes of the connected Ray cluster have the same address."""
    return len({node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]}) <= 1


def start_instance(**options: Any) -> None:
    """Calls `ray.init` to start a local instance, whose workers use the interpreter and the directory of the caller."""
    _init(uses_uv_hook=False, **options)
    mark_own_instance()


def _init(uses_uv_hook: bool, **options: Any) -> None:
    with contextlib.ExitStack() as restore:
        if not uses_uv_hook:
            private.disable_uv_hook(restore)
        if "logging_level" in options:  # It should hide only the messages of the connection, and no later warning.
            restore.callback(logging.getLogger("ray").setLevel, logging.getLogger("ray").level)
        ray.init(**options)
    directory = private.session_directory()
    # The name of Ray's session ends with the pid of the process that started it.
    if directory is not None and directory.name.endswith(f"_{os.getpid()}"):
        protect_spilled_objects(directory)


def protect_spilled_objects(session_directory: Path) -> None:
    """Creates the directory to which a new local instance spills objects, which Ray would let all users read.

    The session's directory cannot be private, because each of Ray's workers gives it the mode 0777 again.
    """
    node_id = ray.get_runtime_context().get_node_id()
    (session_directory / f"ray_spilled_objects_{node_id}").mkdir(DIRECTORY_MODE, exist_ok=True)


def _is_own_instance() -> bool:
    directory = private.session_directory()
    return directory is not None and (directory / OWN_INSTANCE_FILE).exists()


def mark_own_instance() -> None:
    """Records that rayqueue has started the connected instance, so that later programs upload nothing to it either."""
    if directory := private.session_directory():
        (directory / OWN_INSTANCE_FILE).touch()


def _attach(is_lasting: bool, uses_uv_hook: bool) -> None:
    address = os.environ.get("RAY_ADDRESS", "")
    try:
        if address == "local":
            raise ConnectionError("RAY_ADDRESS=local requests a new Ray instance.")
        connect(address or _local_address(is_lasting), is_lasting, uses_uv_hook)
    except RuntimeError as error:
        if not str(error).startswith("Version mismatch"):  # Ray has no class for this error.
            raise
        raise ConfigError(
            f"Cannot connect to Ray. {' '.join(str(error).split())}. Use the cluster's versions of Python and Ray. In "
            "a uv project, run 'uv python pin VERSION' and 'uv add ray==VERSION'."
        ) from error
    except ConnectionError as error:
        place = f"at RAY_ADDRESS={address}" if address else "on this machine"
        if type(error).__name__ == "AuthenticationError" or "InvalidAuthToken" in str(error.__cause__):
            raise RayAuthenticationFailed(
                f"Failed to authenticate with the Ray cluster {place}. If it is another user's, ask for the address of "
                "its rayqueue cluster and a login, and pass bootstrap_servers or -b. If it is yours, copy the token "
                "from its head node to ~/.ray/auth_token, and set RAY_AUTH_MODE to the same value as on that node."
            ) from error
        first_step = "" if address in ("", "local") else "Start Ray at that address, or unset RAY_ADDRESS. "
        raise ClusterNotRunning(
            f"Ray is not running {place}, so there is no rayqueue cluster. {first_step}Run 'rayqueue start' or call "
            "rayqueue.start(), with the same data directory as before if you have existing data. To connect without "
            "Ray, pass the bootstrap servers."
        ) from error


def _local_address(is_lasting: bool) -> str:
    """Returns the address for a connection to a Ray instance on this machine."""
    if not is_lasting:
        return _host_address if _host_address and _host_address in private.instances_of_programs() else "auto"
    # In the opposite order, this process would join an instance that another program starts between the two calls.
    address = private.default_address()
    programs = private.instances_of_programs()
    if address in programs:
        raise ClusterNotRunning(
            f"The Ray instance on this machine belongs to process {programs[address]}. If this program joined it, Ray "
            "would kill it when that process ends. Run 'rayqueue start' for an instance that outlives its programs, or "
            f"set RAY_ADDRESS={address} to join this one anyway."
        )
    return "auto"


def other_programs() -> dict[str, int]:
    """Returns the `instances_of_programs` without the connected one. There are none if `RAY_ADDRESS` is set."""
    if os.environ.get("RAY_ADDRESS"):
        return {}
    own_address = private.connected_address()
    return {address: pid for address, pid in private.instances_of_programs().items() if address != own_address}


def local_instances() -> list[str]:
    """Returns the addresses that a connection which is not lasting can use. It uses the first one by default."""
    programs = other_programs()
    if not programs:
        return []
    preferred = [_host_address] if _host_address in programs else []
    try:
        default = private.default_address()
    except ConnectionError:  # The programs have just ended.
        return []
    return list(dict.fromkeys([*preferred, default or "auto", *programs]))


def is_named_by_user() -> bool:
    """Returns whether the user has selected a Ray cluster, so that no instance on this machine can replace it."""
    return bool(os.environ.get("RAY_ADDRESS")) or private.uses_ray_client()


def is_worker_beside_other_program() -> bool:
    """Returns whether this process works for the Ray instance of one program, while another program has one too."""
    owner = private.instances_of_programs().get(private.connected_address(), os.getpid())
    return owner != os.getpid() and bool(other_programs())


def prefer_instance(address: str) -> None:
    """Makes the connections that are not lasting use the instance of another program, for as long as that runs."""
    global _host_address
    _host_address = address


@delays_forks  # A child would inherit half a connection.
def connect(address: str, shows_output: bool, uses_uv_hook: bool = False) -> None:
    """Connects to Ray as `attach` does, or raises `ConnectionError`."""
    # A killed Ray instance leaves its address behind, and `ray.init` would retry that address for minutes.
    resolved = private.default_address() if address == "auto" else address
    if resolved is not None and "://" not in resolved:
        host, _, port = resolved.rpartition(":")
        try:
            socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()
        except (OSError, ValueError) as error:
            raise ConnectionError(f"Cannot connect to Ray at {resolved}: {error}") from error
    # With None, Ray follows the variable RAY_LOG_TO_DRIVER.
    with keeping_signal_handlers():
        _init(uses_uv_hook, address=address, log_to_driver=None if shows_output else False, logging_level=logging.ERROR)


@contextlib.contextmanager
def keeping_signal_handlers() -> Iterator[None]:
    """Surrounds a call of `ray.init`, so that the process keeps its signal handlers. It works on any thread."""
    with contextlib.ExitStack() as restore:
        if not faulthandler.is_enabled():
            restore.callback(faulthandler.disable)
        private.disable_signal_handlers(restore)
        yield
