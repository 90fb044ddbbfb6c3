"""A service that the user's code calls. Its state is in files, so it also works in Ray's workers."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, Literal

# A slow call takes longer than every timeout of an impatient application.
SLOW_CALL_S = 2.5
State = Literal["down", "hanging", "slow", "holding the GIL", "loading", "missing its model"]


class Dependency:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(exist_ok=True)

    def being(self, state: State) -> AbstractContextManager[None]:
        """Puts the service into a state for the duration of a block."""
        return self._marked(state)

    def being_down_for(self, number: int) -> AbstractContextManager[None]:
        """Makes the calls with one id fail for the duration of a block."""
        return self._marked(f"down for {number}")

    def has_affected_a_call(self) -> bool:
        """Returns whether a call has met the current state."""
        return (self._directory / "affected").exists()

    def load_model(self) -> None:
        if self._meets("missing its model"):
            raise FileNotFoundError("model.onnx")
        while self._meets("loading"):
            time.sleep(0.05)

    def call(self, ids: Collection[int | None]) -> None:
        if self._meets("down") or any(self._meets(f"down for {number}") for number in ids):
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

    def hold_gil(self) -> None:
        """Is `call_with_gil` for a separate process, in which a call can hold the real GIL."""
        if self._meets("holding the GIL"):
            ctypes.PyDLL(None).usleep(int(SLOW_CALL_S * 1e6))

    def transform(self, batch: Any) -> Any:
        """Returns the records of an Arrow table without their position. It drops the rows of tombstones."""
        self.call(batch["id"].to_pylist())
        return batch.filter(batch["id"].is_valid()).drop_columns(["topic", "partition", "offset", "timestamp"])

    @contextmanager
    def _marked(self, state: str) -> Iterator[None]:
        (self._directory / "affected").unlink(missing_ok=True)
        (self._directory / state).touch()
        try:
            yield
        finally:
            (self._directory / state).unlink()

    def _meets(self, state: str) -> bool:
        if not (self._directory / state).exists():
            return False
        (self._directory / "affected").touch()
        return True
