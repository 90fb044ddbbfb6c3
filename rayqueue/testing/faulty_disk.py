"""A file system that fails or blocks on request. `InProcessCluster` gives one to each broker and coordinator."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from rayqueue.common.config.names import INTERNAL_TOPICS
from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import DEAD_LETTER_BATCH
from rayqueue.common.format.log.segment import DATA_SUFFIX
from rayqueue.common.util.files import MAX_RESERVE_SHARE, TEMPORARY_SUFFIX, AppendFile, OsFiles, Piece, Space
from rayqueue.errors import CorruptRecord

# The free space that a full disk reports. It is three quarters of the default of `log.disk.reserved.bytes`.
RESERVE_BYTES = 192 << 20
_RESERVE_SHARE = MAX_RESERVE_SHARE * 3 / 4


class FaultyDisk(OsFiles):
    """The real file system, with switches for write errors and blocked writes.

    An fsync can fail or block, but it never reaches the device. The cluster only simulates its power failures.
    """

    def __init__(self) -> None:
        self._errno = 0
        self._writes_hang = False
        self._dead_letter_logs: set[str] = set()  # The logs that have received dead letters while the disk was full.
        self._responsive = threading.Event()
        self._responsive.set()
        self._hang_lock = threading.Lock()  # A hang must not begin while the event loop uses the disk.

    def executor(self) -> Executor:
        """Returns an executor for `loop.run_in_executor` that needs a thread only while this disk hangs."""
        return _EagerExecutor(self._responsive, self._hang_lock)

    @contextmanager
    def failing(self, code: int) -> Iterator[None]:
        """Makes writes fail with the given errno. With EIO, fsync fails too.

        With ENOSPC, the disk is full except for its reserve, which internal topics, dead letters and temporary copies
        can use.
        """
        self._errno = code
        try:
            yield
        finally:
            self._errno = 0

    @contextmanager
    def hanging(self, only_fsync: bool = False) -> Iterator[None]:
        """Blocks writes and fsyncs, or only the latter. They complete normally after the block.

        A truncation also blocks, because a real file system makes it wait for a running fsync.
        """
        self._writes_hang = not only_fsync
        with self._hang_lock:
            self._responsive.clear()
        try:
            yield
        finally:
            self._responsive.set()

    def write(self, file: AppendFile, pieces: Sequence[Piece]) -> int:
        if self._writes_hang:
            self._responsive.wait()
        code = self._errno
        if code and not (code == errno.ENOSPC and self._may_use_reserve(file.path, pieces)):
            raise OSError(code, os.strerror(code), file.path)
        return super().write(file, pieces)

    def truncate(self, file: AppendFile, size: int) -> None:
        self._responsive.wait()
        super().truncate(file, size)

    def sync(self, file: AppendFile) -> None:
        self._responsive.wait()
        if self._errno == errno.EIO:
            raise OSError(errno.EIO, os.strerror(errno.EIO), file.path)

    def sync_directory(self, path: str) -> None:
        os.stat(path)  # A real fsync fails if the directory is missing.

    def space(self, path: str) -> Space:
        free, total = super().space(path)
        if self._errno == errno.ENOSPC:
            free = min(free, RESERVE_BYTES, int(total * _RESERVE_SHARE))
        return Space(free, total)

    def _may_use_reserve(self, path: str, pieces: Sequence[Piece]) -> bool:
        names = os.path.basename(path), os.path.basename(os.path.dirname(path))  # A marker is named like its log.
        if path.endswith(TEMPORARY_SUFFIX) or any(name.startswith(tuple(INTERNAL_TOPICS)) for name in names):
            return True
        if not path.endswith(DATA_SUFFIX):
            return not self._dead_letter_logs.isdisjoint(names)
        if len(pieces) < 2 or not _has_dead_letters(metadata=pieces[-2]):
            return False
        self._dead_letter_logs.add(names[1])
        return True


class _EagerExecutor(ThreadPoolExecutor):
    """Calls a function at once if it cannot block. Switching to a thread would double the time of an awaited write."""

    def __init__(self, responsive: threading.Event, hang_lock: threading.Lock) -> None:
        super().__init__(1, "hanging-disk")
        self._responsive = responsive
        self._hang_lock = hang_lock

    def submit(self, function: Callable[..., Any], /, *arguments: Any) -> Any:  # type: ignore[override]
        with self._hang_lock:
            if not self._responsive.is_set():
                return super().submit(function, *arguments)
            future = asyncio.get_running_loop().create_future()
            try:
                future.set_result(function(*arguments))
            except Exception as error:
                future.set_exception(error)
            return future


def _has_dead_letters(metadata: Piece) -> bool:
    try:
        return bool(ipc.read_header(bytes(metadata)).attributes & DEAD_LETTER_BATCH)
    except CorruptRecord:
        return False  # The piece is not the metadata of a batch.
