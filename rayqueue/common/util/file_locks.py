"""Locks on files, by which processes exclude each other. This is the only module that calls `flock`."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Self

from rayqueue.common.util.file_modes import open_private


class FileLock:
    """An open lock file. Closing it releases the lock, and so does the exit of the process.

    NFS implements `flock` with byte-range locks. An exclusive lock therefore needs a descriptor that is open for
    writing, and a shared lock needs one that is open for reading. See "NFS details" in flock(2).

    All methods raise `OSError`.

    Args:
        path: The lock file.
        flags: Further flags for `os.open`, such as `os.O_CREAT`.
        shared: Whether several holders can have the lock at the same time.

    Attributes:
        fd: The file descriptor.
    """

    def __init__(self, path: Path, flags: int = 0, *, shared: bool = False) -> None:
        self.fd = open_private(path, flags | (os.O_RDONLY if shared else os.O_RDWR))
        self._operation = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
        self._is_held = False

    def try_acquire(self) -> bool:
        """Takes the lock unless another holder excludes it, and returns whether this object holds it."""
        try:
            fcntl.flock(self.fd, self._operation | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        self._is_held = True
        return True

    def acquire(self) -> None:
        """Waits for the lock."""
        fcntl.flock(self.fd, self._operation)
        self._is_held = True

    def close(self) -> None:
        """Releases the lock and closes the file."""
        try:
            if self._is_held:  # A child that was forked in the meantime would otherwise keep the lock.
                fcntl.flock(self.fd, fcntl.LOCK_UN)
        finally:
            os.close(self.fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def is_locked(path: Path) -> bool:
    """Returns whether an existing file has an exclusive lock. It takes a free lock for a moment."""
    with FileLock(path, shared=True) as lock:
        return not lock.try_acquire()


def is_waiting_for_lock() -> bool:
    """Returns whether a thread of this process is blocked on the lock of a file. Only Linux reports that."""
    try:
        table = Path("/proc/locks").read_text()
    except FileNotFoundError, PermissionError:
        return False
    # A request that waits has a line such as "1: -> FLOCK  ADVISORY  WRITE 4711 08:01:131 0 EOF".
    return any(fields[1] == "->" and fields[5] == str(os.getpid()) for fields in map(str.split, table.splitlines()))
