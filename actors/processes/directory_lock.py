"""The lock for the threaded actors of version 0.1. Delete this package with its last user."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from pathlib import Path

from rayqueue.actors.supervisor import ProcessLock


class DirectoryLock(ProcessLock):
    def acquire(self, stop: threading.Event, waiting: Callable[[str], None]) -> bool:
        while not self.try_acquire():
            waiting(f"{self.path} is locked by another process.")
            if stop.wait(0.1):
                return False
        threading.Thread(target=self._send_heartbeats, daemon=True).start()
        return True

    def _send_heartbeats(self) -> None:
        while self._fd is not None:
            try:
                self.heartbeat()
            except (OSError, TypeError):
                return  # The lock was released.
            time.sleep(0.5)


def replica_lock(directory: Path, slot: int) -> Path:
    return directory / "locks" / f"replica-{slot}"


def groups_lock(directory: Path) -> Path:
    return directory / "locks" / "groups"
