"""The time at which an inode was created. It distinguishes a moved file from a new one with a reused inode."""

from __future__ import annotations

import ctypes
import os
import struct

# Python 3.14 has no os.statx. These values and offsets are those of linux/stat.h on every architecture.
_AT_FDCWD = -100
_STATX_INO = 0x100
_STATX_BTIME = 0x800
_STATX = struct.Struct("=I28xQ40xqI164x")  # stx_mask, stx_ino, and the seconds and nanoseconds of stx_btime.

_statx = getattr(ctypes.CDLL(None), "statx", None)


def birth_time_ns(path: str, status: os.stat_result) -> int:
    """Returns the birth time of the file with a status, or 0 if it is unknown or another file has taken the path.

    It is unknown outside of Linux, because macOS changes it when a program sets an earlier modification time.
    """
    buffer = ctypes.create_string_buffer(_STATX.size)
    if _statx is None or _statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_INO | _STATX_BTIME, buffer):
        return 0
    mask, inode, seconds, nanoseconds = _STATX.unpack(buffer.raw)
    return seconds * 10**9 + nanoseconds if mask & _STATX_BTIME and inode == status.st_ino else 0
