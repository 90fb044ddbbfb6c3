"""A file system that fails or blocks on request. `InProcessCluster` gives one to each broker."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from rayqueue._internal.files import TEMPORARY_SUFFIX, AppendFile, OsFiles, Piece, Space
from rayqueue.config.names import INTERNAL_TOPICS

# The free space that a full disk reports. It is less than the default of `log.disk.reserved.bytes`.
RESERVE_BYTES = 64 << 20


class FaultyDisk(OsFiles):
    """The real file system, with switches for write errors and blocked writes."""

    def __init__(self) -> None:
        self._errno = 0
        self._writes_hang = False
        self._responsive = threading.Event()
        self._responsive.set()

    @contextmanager
    def failing(self, code: int) -> Iterator[None]:
        """Makes writes fail with the given errno. With EIO, fsync fails too.

        With ENOSPC, the disk is full except for its reserve, which internal topics and temporary copies can use.
        """
        self._errno = code
        try:
            yield
        finally:
            self._errno = 0

    @contextmanager
    def hanging(self, only_fsync: bool = False) -> Iterator[None]:
        """Blocks writes and fsyncs, or only the latter. They complete normally after the block."""
        self._writes_hang = not only_fsync
        self._responsive.clear()
        try:
            yield
        finally:
            self._responsive.set()

    def write(self, file: AppendFile, pieces: Sequence[Piece]) -> int:
        if self._writes_hang:
            self._responsive.wait()
        code = self._errno
        if code and not (code == errno.ENOSPC and _may_use_reserve(file.path)):
            raise OSError(code, os.strerror(code), file.path)
        return super().write(file, pieces)

    def sync(self, file: AppendFile) -> None:
        self._responsive.wait()
        if self._errno == errno.EIO:
            raise OSError(errno.EIO, os.strerror(errno.EIO), file.path)
        super().sync(file)

    def space(self, path: str) -> Space:
        free, total = super().space(path)
        return Space(min(free, RESERVE_BYTES, total // 20) if self._errno == errno.ENOSPC else free, total)


def _may_use_reserve(path: str) -> bool:
    names = os.path.basename(path), os.path.basename(os.path.dirname(path))  # A marker is named like its log.
    return path.endswith(TEMPORARY_SUFFIX) or any(name.startswith(tuple(INTERNAL_TOPICS)) for name in names)
