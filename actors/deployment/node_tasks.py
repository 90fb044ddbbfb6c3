"""The functions that a caller runs on a node, which may have a neighbouring release.

The caller passes a function's name and plain data to `run` of the node's own release. Ray's pickle of the task names
`run`, so it must keep its path. The functions behind it can move.
"""

from __future__ import annotations

import contextlib
import errno
import importlib
import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from rayqueue.actors.runtime.cpus import usable_cpus
from rayqueue.common.metadata.voter import Voter
from rayqueue.common.protocol.features import THIS_RELEASE, Release
from rayqueue.common.ray import named_actors
from rayqueue.common.ray.plain_data import arguments_from_plain, result_from_plain, to_plain
from rayqueue.common.util.dependencies import find_problems_of_node
from rayqueue.common.util.file_locks import FileLock
from rayqueue.errors import StorageError, UnsupportedVersion
from rayqueue.server.controller.planner import RayNode
from rayqueue.server.storage import data_files

TIMEOUT_S = 60.0

LOCK_ADVICE = "Use local disks, or mount NFS without nolock and local_lock, or Lustre with flock."

# The module of each function. A task imports only its own, because most tasks do not need the Raft log.
_MODULES = {
    **dict.fromkeys(["inspect_installation", "set_aside_directory", "hold_lock", "can_lock"], __name__),
    **dict.fromkeys(
        ["inspect_replica", "settings_for_start", "recover_quorum"], "rayqueue.actors.runtime.coordinator_directory"
    ),
    "wait_for_ray_workers": "rayqueue.actors.runtime.process",
}


def function_named(name: str) -> Callable[..., Any]:
    """Returns the function that `run` calls for a name."""
    return getattr(importlib.import_module(_MODULES[name]), name)


def run(name: str, *arguments: Any) -> Any:
    """Calls a function of this node's release. The arguments and the result are plain data."""
    function = function_named(name)
    return to_plain(function(*arguments_from_plain(function, arguments)))


# The caller's side


def runtime_env(python_path: str, variables: Mapping[str, str] | None = None) -> dict[str, Any] | None:
    """Returns a Ray runtime environment with the variables, in which `python_path` is searched first if it is set."""
    env_vars = dict(variables or {})
    if python_path:
        inherited = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        env_vars["PYTHONPATH"] = os.pathsep.join(dict.fromkeys([python_path, *inherited]))
    return {"env_vars": env_vars} if env_vars else None


def run_on_node(node_id: str, python_path: str, function: Callable[..., Any], *args: Any) -> Any:
    """Runs a function as a task on one node, and returns the reference to its result."""
    remote: Any = ray.remote(num_cpus=0, max_retries=0)(function)
    strategy = NodeAffinitySchedulingStrategy(node_id, soft=False)
    return remote.options(scheduling_strategy=strategy, runtime_env=runtime_env(python_path)).remote(*args)


def call_on_node(node: RayNode, python_path: str, function: Callable[..., Any], *args: Any) -> Any:
    """Calls the node's own version of a function, and returns its result. Raises the errors of an actor call."""
    task = run_on_node(node.node_id, python_path, run, function.__name__, *map(to_plain, args))
    return result_from_plain(function, named_actors.result(task, f"{function.__name__} on node {node}", TIMEOUT_S))


# The node's side


class Installation(msgspec.Struct):
    """The part of a probe's result that needs rayqueue. The other fields are those of `NodeReport`.

    Attributes:
        unsupported: The reason why the release cannot open the data directory, or "".
    """

    release: Release
    usable_cpus: int = 1
    missing_dependencies: dict[str, str] = {}
    unsupported: str = ""
    token: str = ""
    member_token: str = ""


def inspect_installation(data_dir: str, ray_cpus: float, locked_id: int | None) -> Installation:
    """Checks whether this node's release can use a data directory, and reads the tokens in it.

    Args:
        data_dir: The absolute path of the data directory.
        ray_cpus: The node's CPU resource in Ray.
        locked_id: The id of a running coordinator whose directory this node sees, or None.
    """
    root = Path(data_dir)
    # The caller holds this lock. If this node gets it too, two processes could write the same log.
    if locked_id is not None and can_lock(str(root / f"coordinator-{locked_id}" / "lock")):
        raise ValueError(f"It is a copy, or the locks of another node do not apply to it. {LOCK_ADVICE}")
    found = Installation(THIS_RELEASE, usable_cpus(ray_cpus), find_problems_of_node())
    try:
        data_files.check_data_dir(root)
    except UnsupportedVersion as error:
        found.unsupported = str(error)
    else:
        found.token = data_files.read_token(root / data_files.CLIENT_TOKEN_FILE)
        found.member_token = data_files.read_token(root / data_files.MEMBER_TOKEN_FILE)
    return found


def set_aside_directory(data_dir: str, voter: Voter) -> bool:
    """Renames the directory of a former coordinator, so that its id is free. Returns False if it is in use.

    The directory is kept, because after a recovery of the quorum it can have metadata that the cluster has lost.
    """
    path = Path(data_dir, f"coordinator-{voter.coordinator_id}")
    if not (path / "identity.json").exists():
        return True
    with FileLock(path / "lock", os.O_CREAT) as lock:
        if not lock.try_acquire():
            return False
        # The caller's report can be outdated, and the directory may already belong to the new coordinator.
        if json.loads((path / "identity.json").read_bytes())["directory_id"] == voter.directory_id:
            path.rename(path.with_name(f"former-{path.name}-{voter.directory_id}"))
    return True


def hold_lock(data_dir: str, name: str, others: list[tuple[str, str]]) -> list[bool]:
    """Locks a new file, and returns whether each other node gets that lock too.

    Args:
        data_dir: The data directory on this node.
        name: The name of the file.
        others: The id and the data directory of each other node.
    """
    path = Path(data_dir, name)
    try:
        data_files.make_private_directory(path.parent)
        with FileLock(path, os.O_CREAT) as lock:
            try:
                lock.acquire()
                return ray.get([run_on_node(node, "", run, "can_lock", f"{root}/{name}") for node, root in others])
            finally:
                path.unlink()
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):  # A full disk must not prevent a start.
            return [False] * len(others)  # The placer's probes check the coordinator's lock instead.
        raise StorageError(f"Failed to lock a file in {data_dir}: {error}. Choose another data directory.") from None


def can_lock(path: str) -> bool:
    """Returns whether this node sees a file and gets its lock."""
    with contextlib.suppress(FileNotFoundError), FileLock(Path(path)) as lock:
        return lock.try_acquire()
    return False
