"""Reads the output of a stage's workers from Ray's log files.

Ray's table of actors includes the dead ones, with their names and their owners. A worker is an actor that a supervisor
of the stage owns, so neither of them has to be alive. A task on the worker's node reads the files.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Any

import ray

from rayqueue.common.ray import private
from rayqueue.common.ray.ray_client import on_cluster
from rayqueue.common.util.error_text import last_line
from rayqueue.pipelines.stages.control.supervisor_handle import NAMESPACE, SupervisorName

READ_TIMEOUT_S = 60.0
# The task reads this much from the end of each file.
MAX_TAIL_BYTES = 1 << 20


@dataclass
class WorkerLog:
    """The last lines of one worker.

    Attributes:
        problem: Why its files could not be read, or "".
    """

    process: private.ActorProcess
    stdout: list[str] = field(default_factory=list)
    stderr: list[str] = field(default_factory=list)
    problem: str = ""


@on_cluster
def find_workers(name: str, cluster_id: str | None) -> list[private.ActorProcess]:
    """Returns the workers of all deployments with a name or a group id. None stands for any rayqueue cluster."""

    def is_supervisor(actor_name: str) -> bool:
        found = SupervisorName.parse(actor_name)
        return found is not None and name in (found.name, found.group_id) and cluster_id in (None, found.cluster_id)

    return list(private.owned_actors(NAMESPACE, is_supervisor))


@on_cluster
def read_logs(workers: list[private.ActorProcess], lines: int) -> list[WorkerLog]:
    """Returns the last lines of each worker's two files. A node that fails affects only its own workers."""
    logs = [WorkerLog(worker) for worker in workers]
    live_nodes = {node["NodeID"] for node in ray.nodes() if node["Alive"]}
    tasks: dict[str, Any] = {}
    for node_id in live_nodes & {worker.node_id for worker in workers}:
        worker_ids = [worker.worker_id for worker in workers if worker.node_id == node_id]
        tasks[node_id] = private.start_reading_output(node_id, worker_ids, MAX_TAIL_BYTES)
    deadline_s = time.monotonic() + READ_TIMEOUT_S
    for log in logs:
        if log.process.node_id not in live_nodes:
            log.problem = "Its node has left the Ray cluster."
            continue
        try:
            tails = ray.get(tasks[log.process.node_id], timeout=max(0.0, deadline_s - time.monotonic()))
        except ray.exceptions.RayError as error:
            log.problem = f"Failed to read its log files: {last_line(error)}"
            continue
        files = tails[log.process.worker_id]
        if not files:
            log.problem = "Its node has no log files for it."
        log.stdout = last_lines(files.get(".out", b""), lines)
        log.stderr = last_lines(files.get(".err", b""), lines)
    return logs


def last_lines(tail: bytes, count: int) -> list[str]:
    """Returns the last lines of a log file, without the markers that Ray has written to it."""
    lines = []
    for line in tail.decode(errors="replace").split("\n"):
        if line and not line.startswith(private.LOG_MARKERS):
            # A progress bar overwrites its line after each carriage return.
            lines.append(line.rstrip("\r").rpartition("\r")[2])
    return lines[-count:]
