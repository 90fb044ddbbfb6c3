"""A service that the user's code calls. Its state is in files, so it also works in Ray's workers."""

from __future__ import annotations

import asyncio
import ctypes
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal

# A slow call takes longer than every timeout of an impatient application.
SLOW_CALL_S = 2.5
State = Literal["down", "hanging", "slow", "holding the GIL"]


class Dependency:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir()

    @contextmanager
    def being(self, state: State) -> Iterator[None]:
        """Puts the service into a state for the duration of a block."""
        (self._directory / "affected").unlink(missing_ok=True)
        (self._directory / state).touch()
        try:
            yield
        finally:
            (self._directory / state).unlink()

    def has_affected_a_call(self) -> bool:
        """Returns whether a call has met the current state."""
        return (self._directory / "affected").exists()

    def call(self) -> None:
        if self._meets("down"):
            raise ConnectionError("The service is down.")
        if self._meets("slow"):
            time.sleep(SLOW_CALL_S)
        while self._meets("hanging"):
            time.sleep(0.05)

    def call_with_gil(self, io_lock: Any) -> None:
        """Stops the I/O thread of one client. Holding the real GIL would stop the cluster in this process too."""
        if self._meets("holding the GIL"):
            with io_lock:
                time.sleep(SLOW_CALL_S)

    def transform(self, batch: Any) -> Any:
        """Returns the records of an Arrow table without their position, whichever columns they have."""
        self.call()
        return batch.drop_columns(["topic", "partition", "offset", "timestamp"])

    def transform_with_gil(self, batch: Any) -> Any:
        """Is `transform` for a separate process, in which a call can hold the real GIL."""
        if self._meets("holding the GIL"):
            ctypes.PyDLL(None).usleep(int(SLOW_CALL_S * 1e6))
        return self.transform(batch)

    async def transform_async(self, batch: Any) -> Any:
        return await asyncio.to_thread(self.transform_with_gil, batch)

    def _meets(self, state: State) -> bool:
        if not (self._directory / state).exists():
            return False
        (self._directory / "affected").touch()
        return True
