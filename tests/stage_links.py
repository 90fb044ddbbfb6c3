"""The `WorkerLinks` of a stage's workers that run on threads of this process."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from rayqueue.stage.calls import CallRequest, Outcome
from rayqueue.stage.worker import StageWorker


@dataclass
class Links:
    """Stands for the supervisor, and calls the peers directly.

    Attributes:
        deaths: Returns how many workers have died on some records.
        streak: The number of records that have failed in a row in the whole stage.
        peers: The other workers by their ids.
    """

    deaths: Callable[[Sequence[int]], int] = lambda _: 0
    streak: int = 0
    peers: dict[str, StageWorker] = field(default_factory=dict)

    def announce(self, record_ids: Sequence[int]) -> int:
        return self.deaths(record_ids)

    def count_failure(self, successes: int, record_id: int) -> int:
        return self.streak

    def ask_free_slots(self, peer: str, on_response: Callable[[int], None]) -> None:
        threading.Thread(target=lambda: on_response(self.peers[peer].free_slots())).start()

    def send_call(self, peer: str, request: CallRequest, on_end: Callable[[Outcome | None], None]) -> None:
        threading.Thread(target=lambda: on_end(self.peers[peer].run_for_peer(request))).start()
