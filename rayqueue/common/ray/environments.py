"""Detects that Ray cannot start a process in a runtime environment, and finds the cause.

Ray reports an environment that it cannot install. It does not report a worker process that exits before it has
registered, as when `uv run` fails. It starts another one instead, so the task or the actor stays pending for ever.

The tasks of this module are nested functions. Ray pickles them by value, so they also run on a node without rayqueue.
"""

from __future__ import annotations

import logging
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from concurrent.futures import wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import ray
import ray.exceptions
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from rayqueue.common.ray import private
from rayqueue.common.text.passwords import without_passwords
from rayqueue.errors import BrokerNotAvailable, ConfigError, RayQueueError

log = logging.getLogger("rayqueue.cluster")

RuntimeEnv = Mapping[str, Any]
Task = Any  # The reference to the result of a task.

# Ray gives this resource to the head node.
HEAD_RESOURCE = "node:__internal_head__"

# A process can take a minute to start on a busy node.
PROCESS_TIMEOUT_S = 120.0
# This is Ray's default for the option `setup_timeout_seconds` of a runtime environment.
SETUP_TIMEOUT_S = 600.0
PROGRESS_INTERVAL_S = 20.0
MAX_OUTPUT_CHARACTERS = 2000

UV_ADVICE = (
    "Under 'uv run', Ray uploads the current directory, and runs uv again in that copy. If the nodes already have your "
    "packages, as on a single machine, set RAY_ENABLE_UV_RUN_RUNTIME_ENV=0. Otherwise install uv on every node, use "
    "the cluster's versions of Python and Ray, run uv in the project's directory, keep all path dependencies inside "
    "that directory and out of .gitignore, and list large files in .gitignore. To move a dependency there, run "
    "'uv build --wheel PATH -o vendor --no-create-gitignore' and 'uv add vendor/*.whl'. See docs/installation.md."
)
_ADVICE = (
    "Correct the runtime_env of the job or the stage. If the node's Python environment has been moved or changed, "
    "restart Ray there."
)
# A worker also exits if its versions differ from those of the node, which are the script's argument.
_TRIAL_SCRIPT = """
import sys
import ray
found = f"Ray {ray.__version__} and Python {sys.version_info.major}.{sys.version_info.minor}"
if found != sys.argv[1]:
    sys.exit(f"The environment has {found}, but the node has {sys.argv[1]}.")
"""


def head_node_id() -> str:
    """Returns the id of Ray's head node, or of another node while Ray has no head."""
    nodes = [node for node in ray.nodes() if node["Alive"]]
    return max(nodes, key=lambda node: HEAD_RESOURCE in node["Resources"])["NodeID"]


def run_task[T](function: Callable[..., T], *args: Any, runtime_env: RuntimeEnv | None = None, node_id: str = "") -> T:
    """Runs a function as a task, by default on this node. Only the start of its process has a time limit.

    It raises the errors of `check_node`.
    """
    if not node_id:
        node_id = head_node_id() if private.uses_ray_client() else ray.get_runtime_context().get_node_id()
    check_node(node_id, runtime_env)
    result: Any = ray.get(_submit(node_id, runtime_env, function, *args))
    return result


def check_node(node_id: str, runtime_env: RuntimeEnv | None = None) -> None:
    """Checks that a node can start a process. `runtime_env` extends the environment of the caller.

    Raises:
        ConfigError: Ray cannot install the environment, or the command that starts a process fails.
        BrokerNotAvailable: No process has started within the time limit.
    """
    submit = partial(_submit, node_id, runtime_env, lambda: None)
    try:
        tasks, errors = run_on_nodes({node_id: submit}, PROCESS_TIMEOUT_S, runtime_env)
    except ValueError as invalid:
        raise ConfigError(f"Ray rejects the runtime_env: {invalid}") from None
    if errors:
        raise errors[node_id]
    if error := tasks[node_id].future().exception():
        # Ray's error is not attached as the cause, because a traceback would show the passwords in it.
        raise ConfigError(f"Ray cannot install the runtime_env, or cannot start a process in it: {error}")


def run_on_nodes(
    submitters: Mapping[str, Callable[[], Task]], timeout_s: float, runtime_env: RuntimeEnv | None = None
) -> tuple[dict[str, Task], dict[str, RayQueueError]]:
    """Runs one short task on each of several nodes, and waits for them.

    Args:
        submitters: The function that submits each task, by the id of its node.
        timeout_s: The time limit. The time that Ray may need to install the environment is added to it.
        runtime_env: What the tasks add to the environment of the caller.

    Returns:
        The submitted tasks, and the error of each node that has not finished one. It is a `ConfigError` if the command
        that starts a process fails, and `BrokerNotAvailable` after the time limit.
    """
    environment = {**ray.get_runtime_context().runtime_env, **(runtime_env or {})}
    command = environment.get("py_executable") or ""
    advice = UV_ADVICE if "uv run" in command else _ADVICE
    timeout_s += _setup_timeout_s(environment)
    errors: dict[str, RayQueueError] = {}
    # The trial comes first, because a process that fails to start keeps its node from starting another for a minute.
    if command:
        trials = {node_id: _try_command(node_id, runtime_env, command) for node_id in submitters}
        errors = _wait_or_cancel(trials, timeout_s, advice)
        for node_id in trials.keys() - errors.keys():
            trial = trials[node_id].future()
            # If Ray could not run the trial, it gives the task the same error.
            if trial.exception() is None and (failure := trial.result()):
                errors[node_id] = ConfigError(
                    f"Ray cannot start a process on node {_address(node_id)} with {command!r}. {failure} {advice}"
                )
    tasks = {node_id: submit() for node_id, submit in submitters.items() if node_id not in errors}
    return tasks, errors | _wait_or_cancel(tasks, timeout_s, advice)


def _wait_or_cancel(tasks: Mapping[str, Task], timeout_s: float, advice: str) -> dict[str, RayQueueError]:
    """Waits for the task of each node. It cancels the tasks that exceed the time limit, and returns their errors."""
    deadline_s = time.monotonic() + timeout_s
    # In an async actor, `ray.wait` prints a warning, even on another thread than that of the event loop.
    node_ids = {task.future(): node_id for node_id, task in tasks.items()}
    while True:
        _, pending = wait(node_ids, min(PROGRESS_INTERVAL_S, deadline_s - time.monotonic()))
        late = [node_ids[future] for future in pending]
        if not late or time.monotonic() >= deadline_s:
            break
        log.warning("Waiting up to %g s for Ray to start a process on %s.", timeout_s, ", ".join(map(_address, late)))
    errors: dict[str, RayQueueError] = {}
    for node_id in late:
        ray.cancel(tasks[node_id])  # Otherwise Ray would keep starting processes for it.
        errors[node_id] = BrokerNotAvailable(
            f"Node {_address(node_id)} has not run a task within {timeout_s:g} s. Either the node is overloaded, or "
            f"Ray's processes hang or fail while they start. {advice} {_describe_log(node_id)}"
        )
    return errors


def _submit(node_id: str, runtime_env: RuntimeEnv | None, function: Callable[..., Any], *args: Any) -> Task:
    """Starts a task on a node, or on another one if that node has left the cluster."""
    remote: Any = ray.remote(num_cpus=0)(function)
    strategy = NodeAffinitySchedulingStrategy(node_id, soft=True)
    return remote.options(scheduling_strategy=strategy, runtime_env=runtime_env).remote(*args)


def _setup_timeout_s(environment: RuntimeEnv) -> float:
    """Returns the time that a node may take to download and install an environment."""
    if not any(value for name, value in environment.items() if name != "env_vars" and not name.startswith("_")):
        return 0.0
    timeout_s = (environment.get("config") or {}).get("setup_timeout_seconds", SETUP_TIMEOUT_S)
    return math.inf if timeout_s == -1 else timeout_s  # With -1, the user has turned Ray's own limit off.


def _try_command(node_id: str, runtime_env: RuntimeEnv | None, command: str) -> Task:
    """Runs the `py_executable` of an environment as Ray does. The task's result describes its failure, or is ""."""

    def try_command() -> str:
        expected = f"Ray {ray.__version__} and Python {sys.version_info.major}.{sys.version_info.minor}"
        with tempfile.TemporaryDirectory() as directory:
            script = Path(directory, "trial.py")
            script.write_text(_TRIAL_SCRIPT)
            result = subprocess.run(
                ["bash", "-c", f'exec {command} "$@"', "bash", script, expected],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                errors="replace",
            )
        if result.returncode == 0:
            return ""
        words = result.stderr[-MAX_OUTPUT_CHARACTERS:].split()
        is_cut = len(result.stderr) > MAX_OUTPUT_CHARACTERS  # The first word can then be the rest of a password.
        output = " ".join(words[1:] if is_cut else words)
        return f"The command exits with status {result.returncode} and the output {output!r}."

    # With an empty command, the task uses the node's own interpreter, but keeps the directory and the variables.
    return _submit(node_id, {**(runtime_env or {}), "py_executable": ""}, try_command)


def _address(node_id: str) -> str:
    return next((node["NodeManagerAddress"] for node in ray.nodes() if node["NodeID"] == node_id), node_id)


def _describe_log(node_id: str) -> str:
    """Refers to the log that has the output of the failed processes, and quotes its end if it is on this node."""
    is_local = not private.uses_ray_client() and node_id == ray.get_runtime_context().get_node_id()
    if is_local and (directory := private.log_directory()):
        with suppress(OSError), open(directory / "raylet.err", "rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - 2 * MAX_OUTPUT_CHARACTERS))
            if output := without_passwords(file.read().decode(errors="replace"))[-MAX_OUTPUT_CHARACTERS:].strip():
                return f"The log {file.name} ends with:\n{output}"
    return "The file raylet.err in Ray's log directory on that node has the output of the failed processes."
