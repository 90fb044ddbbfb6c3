"""The service that the models of the month call. It adds HTTP errors and a broken device to a `Dependency`."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import AbstractContextManager
from email.message import Message
from http import HTTPStatus
from pathlib import Path
from urllib.error import HTTPError

from tests.ordinary_events.dependency import Dependency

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
        try:
            (self._directory / "breaking").unlink()  # Only one process succeeds.
        except FileNotFoundError:
            if not ModelServer._is_device_broken:
                return
        ModelServer._is_device_broken = True
        raise RuntimeError("CUDA error: an illegal memory access was encountered")
