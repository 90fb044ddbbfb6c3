"""Makes a start visible in Ray while it waits for nodes or restores a backup.

Such a start has not created any actor of the cluster yet. Without an entry, `rayqueue status` would advise another
start, which would create an empty cluster of the same name in the default directory.
"""

# Decision: The entry is a named actor that belongs to the waiting process. A start with `min_nodes` creates it at once,
#   and any other start only when it first reports a wait.
# Reason: Ray ends the actor with its owner, so a killed start leaves nothing behind, and no entry needs an expiry time.
#   Most starts never wait, and a further process would slow them down.
# Cost: A waiting start has one more process. If Ray drains its node, that process keeps the node until the deadline.

from __future__ import annotations

from typing import Any

from rayqueue.actors.deployment import ray_actors
from rayqueue.actors.deployment.survey import WaitLog
from rayqueue.common.ray import named_actors
from rayqueue.common.ray.named_actors import WaitingStart
from rayqueue.errors import ConfigError

# On a busy machine, the actor of an entry can take a minute to start.
ENTRY_TIMEOUT_S = 90.0


def find_compatible_start(cluster: str, own: WaitingStart) -> WaitingStart | None:
    """Returns the start that is already waiting, or None if there is none.

    Raises:
        ConfigError: That start has another directory or node selector, so it could not join the caller's cluster.
    """
    waiting = named_actors.find_waiting_start(cluster, ENTRY_TIMEOUT_S)
    if waiting is None:
        return None
    if waiting.data_dir != own.data_dir:
        difference = f"in {waiting.data_dir}, not {own.data_dir}"
    elif None not in (waiting.node_selector, own.node_selector) and waiting.node_selector != own.node_selector:
        difference = f"with the node selector {waiting.node_selector}"
    else:
        return waiting
    raise already_starting(cluster, waiting, difference)


def already_starting(cluster: str, waiting: WaitingStart, difference: str) -> ConfigError:
    """Returns the error for a start that would create another cluster than the waiting one."""
    return ConfigError(
        f"Cluster {cluster!r} is already starting {difference}. Wait until 'rayqueue status' shows that it is running. "
        f"To start it with other arguments, first end {waiting.process}, and the boot script that runs it. That start "
        f"reports: {waiting.reason}"
    )


class StartReporter:
    """Logs what a start is waiting for, and shows it to other processes.

    If several starts wait, one of them has the entry. Another one takes it over when that start ends.
    """

    def __init__(self, cluster: str, own: WaitingStart) -> None:
        self._cluster = cluster
        self._own = own
        self._log = WaitLog()
        self._entry: Any | None = None

    def report(self, reason: str) -> None:
        """Logs and publishes a reason. It raises the errors of `publish`."""
        self._log.report(reason)
        self.publish(reason)

    def publish(self, reason: str) -> None:
        """Creates or updates the entry. Raises `ConfigError` if a start with other arguments has been faster."""
        note = tuple(self._own._replace(reason=reason))
        self._entry = ray_actors.try_lock(named_actors.waiting_start_name(self._cluster), note) or self._entry
        if self._entry is None:
            find_compatible_start(self._cluster, self._own)
        else:
            self._entry.write.remote(note)

    def close(self) -> None:
        """Removes the entry."""
        if self._entry is not None:
            named_actors.kill(self._entry)
