"""Runs deployment code without the runtime environment of the caller's Ray job.

A detached actor inherits the runtime environment of the job that creates it, and Ray has no option to prevent that. The
cluster would keep that job's secrets and working directory for its whole life. `in_clean_job` runs a function in a new
job, whose environment has only what is needed to import rayqueue.
"""

# Decision: If the caller's job has a runtime environment with more than the servers need, `start` runs in a subprocess
#   that connects to Ray as a new job.
# Reason: Ray merges a job's `env_vars` and `working_dir` into every actor that the job creates, and an actor's options
#   cannot remove them. Deleting the variables inside the actor would leave them in Ray's actor table.
# Cost: Such a start takes a few seconds longer.

from __future__ import annotations

import json
import logging
import logging.handlers
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

import ray

from rayqueue.actors.deployment.nodes import SERVER_PACKAGES, is_in_runtime_env_cache
from rayqueue.common.ray import environments
from rayqueue.common.ray.ray_client import pickled_outcome, unpickle_outcome
from rayqueue.errors import RayQueueError

# The fields of a runtime environment that provide the interpreter and its packages.
INTERPRETER_FIELDS = ("conda", "config", "container", "image_uri", "pip", "py_executable", "uv")

_CHILD_CODE = f"import json, sys; sys.path = json.loads(sys.argv[1]); import {__name__} as jobs; jobs.run_child()"


def in_clean_job[T](call: Callable[[], T]) -> T:
    """Runs a picklable function in a job whose runtime environment has only what is needed to import rayqueue.

    If the caller's own environment has nothing else, the function runs in this process.
    """
    context = ray.get_runtime_context()
    current = {name: value for name, value in context.runtime_env.items() if value and not name.startswith("_")}
    needed = needed_runtime_env(current, _server_package_paths()) if current else {}
    if needed == current:
        return call()

    connection, child_connection = multiprocessing.Pipe()
    with connection:
        with child_connection:
            command = [sys.executable, "-c", _CHILD_CODE, json.dumps(list(map(os.path.abspath, sys.path)))]
            child = subprocess.Popen(
                command, stdin=child_connection.fileno(), cwd="/", env=_child_environment(), start_new_session=True
            )
        try:
            connection.send((context.gcs_address, needed, call))
            while isinstance(message := connection.recv(), logging.LogRecord):
                logger = logging.getLogger(message.name)
                if logger.isEnabledFor(message.levelno):
                    logger.handle(message)
        except EOFError, ConnectionError:
            raise RayQueueError(f"The job that starts the cluster exited with status {child.wait()}.") from None
        except BaseException:
            child.send_signal(signal.SIGINT)  # The function cleans up as it would in this process.
            raise
        finally:
            child.wait()
    return unpickle_outcome(message)


def needed_runtime_env(runtime_env: dict[str, Any], package_paths: list[str]) -> dict[str, Any]:
    """Returns the part of a runtime environment that the servers need.

    Args:
        runtime_env: The environment of a job.
        package_paths: The files from which a worker of that job would import `SERVER_PACKAGES`.
    """

    def provides_a_package(directory: str) -> bool:
        return any(directory in path for path in package_paths)

    needed = {name: runtime_env[name] for name in INTERPRETER_FIELDS if name in runtime_env}
    # `uv run` finds its project in the working directory, and a requirement can name a file in it.
    if provides_a_package("/working_dir_files/") or "py_executable" in needed or "WORKING_DIR" in repr(needed):
        needed["working_dir"] = runtime_env.get("working_dir")
    if provides_a_package("/py_modules_files/"):
        needed["py_modules"] = runtime_env.get("py_modules")
    python_path = runtime_env.get("env_vars", {}).get("PYTHONPATH", "")
    if any(provides_a_package(os.path.normpath(entry)) for entry in python_path.split(os.pathsep) if entry):
        needed["env_vars"] = {"PYTHONPATH": python_path}
    return {name: value for name, value in needed.items() if value}


def _server_package_paths() -> list[str]:
    def find(packages: tuple[str, ...]) -> list[str]:
        import importlib.util

        return [spec.origin for name in packages if (spec := importlib.util.find_spec(name)) and spec.origin]

    # A driver does not run in its own runtime environment, so only a task can show what that provides.
    return environments.run_task(find, SERVER_PACKAGES, node_id=environments.head_node_id())


def _child_environment() -> dict[str, str]:
    """Returns this process's variables, except those through which `ray.init` would rebuild the job's environment."""
    variables = {**os.environ, "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0"}
    variables.pop("RAY_JOB_CONFIG_JSON_ENV_VAR", None)
    entries = variables.get("PYTHONPATH", "").split(os.pathsep)
    variables["PYTHONPATH"] = os.pathsep.join(
        entry for entry in entries if entry and not is_in_runtime_env_cache(entry)
    )
    return variables


class _ParentHandler(logging.handlers.QueueHandler):
    """Sends log records to the parent process."""

    def enqueue(self, record: logging.LogRecord) -> None:
        self.queue.send(record)  # type: ignore[attr-defined]


def _interrupt_after_parent(connection: Connection) -> None:
    """Interrupts this process when its parent is killed. A start would otherwise keep waiting, and block others."""
    connection.poll(None)  # The parent sends nothing more, so only its end makes the socket readable.
    os.kill(os.getpid(), signal.SIGINT)


def run_child() -> None:
    """The main function of the process that `in_clean_job` starts. Its standard input is a socket to the parent."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # The parent may have been started with SIGINT ignored.
    connection = Connection(os.dup(0))
    logger = logging.getLogger("rayqueue")
    logger.addHandler(_ParentHandler(connection))  # type: ignore[arg-type]
    logger.setLevel(logging.INFO)
    try:
        address, runtime_env, call = connection.recv()
        threading.Thread(target=_interrupt_after_parent, args=[connection], name="parent-watcher", daemon=True).start()
        ray.init(address=address, runtime_env=runtime_env, log_to_driver=False, logging_level=logging.ERROR)
        connection.send(pickled_outcome(call))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
