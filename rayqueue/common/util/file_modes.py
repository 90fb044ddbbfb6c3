"""The permissions of the files and directories that rayqueue creates.

Only the owner can access them, whatever the umask is. The one exception is a tiered store in a directory that the
owner has shared with a Unix group. See `group_access`.
"""

from __future__ import annotations

import logging
import os
import stat
from pathlib import Path

log = logging.getLogger(__name__)

FILE_MODE = 0o600
DIRECTORY_MODE = 0o700


def open_private(path: str | Path, flags: int) -> int:
    """Opens a file descriptor, also as the `opener` of `open`. Only the owner can access a new file."""
    return os.open(path, flags, FILE_MODE)


def group_access(directory: str) -> int:
    """Returns the permissions of a directory's group if the directory has the setgid bit, and otherwise none.

    For example, the result is 0o050 for the mode 2750, and 0 for the mode 0755.
    """
    mode = os.stat(directory).st_mode
    return mode & stat.S_IRWXG if mode & stat.S_ISGID else 0


def share_with_group(path: str, access: int) -> None:
    """Adds a result of `group_access` to a new file or directory, if the umask has removed it."""
    mode = stat.S_IMODE(os.stat(path).st_mode)
    if access & ~mode:
        os.chmod(path, mode | access)


def make_private(target: str | Path | int, kept: int = 0) -> None:
    """Removes the permissions of all users but the owner. It logs a warning if the file system refuses that.

    Args:
        target: The path or the descriptor of a file or a directory that rayqueue or Ray has created.
        kept: The permission bits that remain if they are set.
    """
    try:
        mode = stat.S_IMODE(os.stat(target).st_mode)
        if removed := mode & (stat.S_IRWXG | stat.S_IRWXO) & ~kept:
            os.chmod(target, mode & ~removed)
    except OSError as error:  # Some network file systems have fixed permissions.
        log.warning("Other users may be able to read %s, because changing its mode failed: %s", target, error.strerror)


def make_output_private() -> None:
    """Protects the files in which Ray keeps an actor's standard output and error, because errors can quote records."""
    for descriptor in (1, 2):
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            make_private(descriptor)
