"""The service that the models of the month call. It adds HTTP errors and a broken device to a `Dependency`."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import AbstractContextManager
from email.message import Message
from http import HTTPStatus
from pathlib import Path
from typing import get_args
from urllib.error import HTTPError

from tests.ordinary_events.dependency import Dependency, State

# The error of an outage that a stage cannot recognize has this text, and then the day on which the outage began.
UNKNOWN_OUTAGE = "The outage of day"
LIMITED_CALL_INTERVAL_S = 1.5
SHARDS = 300


class ModelServer(Dependency):
    _is_device_broken = False  # As after a CUDA error, it concerns the whole process.

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._last_accepted_s = 0.0

    def failing(self, day: float) -> AbstractContextManager[None]:
        return self._marked(f"{UNKNOWN_OUTAGE} {day}")

    def limiting_its_rate(self) -> AbstractContextManager[None]:
        return self._marked("limiting its rate")

    def break_next_caller(self) -> None:
        (self._directory / "breaking").touch()

    def count_affected(self, state: str) -> int:
        """Returns how often the workers have met the states that begin with a text."""
        return sum(path.stat().st_size for path in self._directory.glob(f"met {state}*"))

    def states_without_effect(self) -> list[str]:
        states = [*get_args(State), "down for", "limiting its rate", UNKNOWN_OUTAGE, "breaking"]
        return [state for state in states if not self.count_affected(state)]

    def call(self, ids: Collection[int]) -> None:
        self._check_device()
        self.hold_gil()
        super().call({number % SHARDS for number in ids})
        for outage in self._directory.glob(f"{UNKNOWN_OUTAGE} *"):
            if self._meets(outage.name):
                raise HTTPError("", HTTPStatus.INTERNAL_SERVER_ERROR, outage.name, Message(), None)
        if time.monotonic() < self._last_accepted_s + LIMITED_CALL_INTERVAL_S and self._meets("limiting its rate"):
            headers = Message()
            headers["Retry-After"] = "1"
            raise HTTPError("", HTTPStatus.TOO_MANY_REQUESTS, "Slow down.", headers, None)
        self._last_accepted_s = time.monotonic()

    def _check_device(self) -> None:
        if not ModelServer._is_device_broken and self._meets("breaking"):
            (self._directory / "breaking").unlink(missing_ok=True)
            ModelServer._is_device_broken = True
        if ModelServer._is_device_broken:
            raise RuntimeError("CUDA error: an illegal memory access was encountered")

    def _meets(self, state: str) -> bool:
        if not super()._meets(state):
            return False
        with open(self._directory / f"met {state}", "a") as counter:
            counter.write("x")
        return True
