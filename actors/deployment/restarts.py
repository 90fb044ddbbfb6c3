"""Finds out why Ray has restarted the servers of a broker or a coordinator.

A broker reports the restarts of all its actors, because a restarted replica actor can become a standby, which has no
port. Nothing polls Ray. The history is read only when a restarted process has started.
"""

# Decision: Every server keeps `max_restarts=-1`. The status reports the kills with their cause. After a restart, the
#   broker or the coordinator reads the exits of its actors from Ray's tables.
# Reason: Among the busy workers, Ray's policy (`worker_killing_policy_by_time.cc`) takes the retriable ones first, and
#   then the newest. Their size does not affect the order, and an actor has no priority option. An actor is retriable
#   unless it has `max_restarts=0`. With that value, a server would return only if another process survived to create
#   it. Today a cluster recovers after all its processes have been killed at once. A recreated server would also be
#   newer than the greedy actor, and thus be the next victim again.
# Cost: A greedy actor without restarts can keep the servers of its node down. The report uses a private API, because
#   the public State API needs Ray's dashboard.
# Rejected: A restartable guardian that creates servers without restarts. The monitor would kill the guardian first, so
#   recovery would stop for as long as memory is short. Servers in subprocesses, which Ray would neither restart nor
#   show.

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

import ray

from rayqueue.common.protocol.health import CRASH, OUT_OF_MEMORY, Restart
from rayqueue.common.ray import named_actors, private
from rayqueue.common.util.error_text import first_line

log = logging.getLogger(__name__)

MAX_DETAIL_LENGTH = 400
NOTIFY_ATTEMPTS = 30
NOTIFY_RETRY_S = 1.0

# An older result must not replace a newer one.
_reading = threading.Lock()


def announce_restart() -> None:
    """Makes the broker or coordinator of this actor read the history, if Ray has restarted it. It does not block."""
    context = ray.get_runtime_context()
    if named_actors.is_restarted():
        member = "/".join(str(context.get_actor_name()).split("/")[:2])
        threading.Thread(target=_notify, args=(member,), name="restarts", daemon=True).start()


def _notify(member: str) -> None:
    """Retries, because a call fails while its receiver is restarting. The receiver can be this very process."""
    for _ in range(NOTIFY_ATTEMPTS):
        try:
            if (handle := named_actors.find(member)) is not None:
                reference = named_actors.invoke(handle, "read_restarts", member)
                named_actors.result(reference, "read_restarts", named_actors.CALL_TIMEOUT_S)
            return
        except Exception as error:  # Ray raises many types.
            log.info("Failed to report the restart to %s: %s", member, first_line(error))
        time.sleep(NOTIFY_RETRY_S)


def read_restarts(member: str, store: Callable[[tuple[Restart, ...]], None]) -> None:
    """Passes the unplanned restarts of a broker's or a coordinator's actors to `store`."""
    with _reading:
        names = named_actors.actor_names(member.partition("/")[0])
        handles = named_actors.find_each(name for name in names if f"{name}/".startswith(f"{member}/"))
        restarts = []
        for name, handle in handles.items():
            for time_ms, exit_type, detail in private.former_processes(handle):
                if not exit_type.startswith("INTENDED"):  # A rolling restart is no problem to report.
                    cause = OUT_OF_MEMORY if exit_type == "NODE_OUT_OF_MEMORY" else CRASH
                    # The rest of Ray's message has the command lines of other jobs.
                    summary = detail.partition("\n")[0].partition(". ")[0][:MAX_DETAIL_LENGTH]
                    restarts.append(Restart(name.partition("/")[2], time_ms, cause, summary))
        store(tuple(restarts))
