"""Kills and stops processes for a fault, and confirms through /proc that the signal took effect."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator

from tests.chaos.faults.outcome import TargetUnavailable
from tests.chaos.processes import STOPPED, is_running, process_state, send_signal
from tests.chaos.waiting import wait_for

SIGNAL_TIMEOUT_S = 5.0


def kill(pids: list[int]) -> str:
    """Sends SIGKILL and waits until the processes have exited. Returns the evidence."""
    send_signal(pids, signal.SIGKILL)
    wait_for(lambda: not any(map(is_running, pids)), SIGNAL_TIMEOUT_S, f"processes {pids} to exit")
    return f"killed {', '.join(map(str, pids))}"


@contextlib.contextmanager
def stopped(pids: list[int]) -> Iterator[str]:
    """Stops the processes with SIGSTOP for the duration of the block. Yields the evidence.

    Raises:
        TargetUnavailable: All of the processes have exited.
    """

    def all_stopped_or_gone() -> bool:
        return all(process_state(pid) in (STOPPED, None) for pid in pids)

    send_signal(pids, signal.SIGSTOP)
    try:
        wait_for(all_stopped_or_gone, SIGNAL_TIMEOUT_S, f"processes {pids} to stop")
        stopped_pids = [pid for pid in pids if process_state(pid) == STOPPED]
        if not stopped_pids:
            raise TargetUnavailable(f"processes {pids} have exited")
        yield f"stopped {', '.join(map(str, stopped_pids))}"
    finally:
        send_signal(pids, signal.SIGCONT)
