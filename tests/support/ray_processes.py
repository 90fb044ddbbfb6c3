"""Helpers for the processes of a cluster on Ray."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable
from typing import Any

from rayqueue import RayQueueError
from rayqueue.testing import wait_until

# Ray can take a minute to restart a dozen processes on a busy machine.
RAY_TIMEOUT = 120.0
# Settings for a client whose request waits for such a start.
PATIENT = {"request_timeout_ms": int(RAY_TIMEOUT * 1000)}


def wait_for_status(cluster: Any, condition: Callable[[Any], Any], description: str) -> Any:
    """Returns the first status that satisfies the condition. There is no status while no coordinator is active."""

    def check() -> Any:
        try:
            status = cluster.status()
        except RayQueueError:
            return None
        return status if condition(status) else None

    return wait_until(check, RAY_TIMEOUT, description)


def wait_until_healthy(cluster: Any, without: Any = ()) -> Any:
    """Returns the status once all processes run and none of them is one of the processes in `without`."""
    replaced = {process.pid for process in without}
    return wait_for_status(
        cluster,
        lambda status: status.healthy and all(p.state == "running" and p.pid not in replaced for p in status.processes),
        "a healthy cluster",
    )


def send_signal(process: Any, number: signal.Signals) -> None:
    assert process.pid > 0, "The process has not started, and pid 0 would signal the whole process group."
    os.kill(process.pid, number)


def process_title(process: Any) -> str:
    """Returns the command line of a process, or an empty string if it has exited."""
    result = subprocess.run(["ps", "-o", "stat=,args=", "-p", str(process.pid)], capture_output=True, text=True)
    state, _, title = result.stdout.strip().partition(" ")
    return "" if state.startswith("Z") else title.strip()
