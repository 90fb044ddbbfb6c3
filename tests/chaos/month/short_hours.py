"""Shortens the hours of the backup in the servers, as the run shortens the days.

The backup keeps the last instant of each hour. With real hours, its size would rise by a step whenever an hour ended
during the run, and the checker would report that as growth.
"""

from __future__ import annotations

import os

from ray._private.ray_constants import WORKER_PROCESS_SETUP_HOOK_ENV_VAR

from rayqueue.server.backup import instants

_HOUR_VARIABLE = "RAYQUEUE_CHAOS_HOUR_MS"


def node_environment(day_s: float) -> dict[str, str]:
    """Returns the environment variables with which each worker of a Ray node calls `shorten_hours` when it starts."""
    hook = f"{__name__}.{shorten_hours.__name__}"
    return {WORKER_PROCESS_SETUP_HOOK_ENV_VAR: hook, _HOUR_VARIABLE: str(int(day_s * 1000 / 24))}


def shorten_hours() -> None:
    assert instants.HOUR_MS, "The assignment would have no effect if the constant had been renamed."
    instants.HOUR_MS = int(os.environ[_HOUR_VARIABLE])
