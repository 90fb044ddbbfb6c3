"""Finds out whether a disk accepts writes, by writing to it.

The number of free bytes cannot answer that question. A quota, a lack of inodes or of file descriptors, and a read-only
or hanging file system all reject writes too. The outcome of the last append cannot either, because producers may stop
writing before the disk recovers.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from rayqueue.common.util.files import UNLIMITED_BYTES, FileSystem
from rayqueue.errors import StorageError

INTERVAL_S = 1.0
MIN_PROBE_BYTES = 4096
# The time for which a stopping process waits for a probe that is still running.
STOP_WAIT_S = 1.0

# Raises `StorageError` if an append of that many bytes would be rejected although the disk could take it.
CheckRoom = Callable[[int], object]

_ZEROS = memoryview(bytes(64 << 10))


class DiskProbe:
    """Periodically fills a file and empties it again. The bytes are never flushed, so a probe causes almost no I/O.

    Attributes:
        problem: The reason why the disk does not accept writes, or "". Any thread may read it.
        free_bytes: The free space at the last probe. It is None before the first, and for a disk without a fixed size.
    """

    def __init__(self) -> None:
        self.problem = ""
        self.free_bytes: int | None = None
        self._needed_bytes = 0

    def write_failed(self, size: int, reason: str) -> None:
        """Records that an append of `size` bytes has failed. The problem lasts until a probe of that size succeeds."""
        self._needed_bytes = max(self._needed_bytes, size)
        self.problem = self.problem or reason

    async def run(
        self, files: FileSystem, path: str, timeout_s: Callable[[], float], check_room: CheckRoom | None = None
    ) -> None:
        """Probes until it is cancelled.

        Args:
            files: The file system.
            path: The file to write. No other process may use it.
            timeout_s: Returns the time after which a write counts as hanging.
            check_room: The check that precedes the appends of this process, if there is one.
        """
        loop = asyncio.get_running_loop()
        # With its own thread, a probe that hangs delays no other work.
        thread = ThreadPoolExecutor(1, "disk-probe")
        try:
            while True:
                size = self._needed_bytes
                probe = loop.run_in_executor(thread, self._probe, files, path, max(size, MIN_PROBE_BYTES), check_room)
                if not (await asyncio.wait([probe], timeout=timeout_s()))[0]:
                    self.problem = f"A write to {os.path.dirname(path)} has taken longer than log.io.timeout.ms."
                    await asyncio.wait([probe])
                if problem := probe.result():
                    self.problem = problem
                elif self._needed_bytes == size:  # Otherwise a larger append has failed during the probe.
                    self.problem = ""
                    self._needed_bytes = 0
                await asyncio.sleep(INTERVAL_S)
        finally:
            thread.shutdown(wait=False)
            await asyncio.wait([probe], timeout=STOP_WAIT_S)

    def _probe(self, files: FileSystem, path: str, size: int, check_room: CheckRoom | None) -> str:
        """Measures the free space, writes at least `size` bytes and removes them. Returns why that failed, or ""."""
        chunk = _ZEROS[:size]
        count = -(-size // len(chunk))
        try:
            free_bytes = files.space(os.path.dirname(path)).free
            self.free_bytes = None if free_bytes == UNLIMITED_BYTES else free_bytes
            if check_room is not None:
                check_room(size)
            file = files.open_append(path)
            try:
                files.append(file, [chunk] * count, len(chunk) * count)
            finally:
                files.truncate(file, 0)
        except StorageError as error:
            return str(error)
        except OSError as error:
            return f"Failed to write to {os.path.dirname(path)}: {error.strerror}."
        return ""
