"""Measures how busy the workers of a stage are. It does no I/O. All times are monotonic and in seconds."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from rayqueue.protocol.stages import StageActivity

ACTIVITY_WINDOW_S = 60.0


class _Sample(NamedTuple):
    """What a worker has done between two of its reports."""

    end_s: float
    ready_s: float
    busy_s: float
    calls: int
    records: int


class ActivityWindow:
    """Sums up the work of all workers over the last `ACTIVITY_WINDOW_S`."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque()

    def add(self, now_s: float, ready_s: float, busy_s: float, calls: int, records: int) -> None:
        """Records the differences between two reports of a worker."""
        self._samples.append(_Sample(now_s, ready_s, busy_s, calls, records))

    def summarize(self, now_s: float) -> StageActivity | None:
        """Returns None if no ready worker has reported within the window."""
        samples = self._samples
        while samples and samples[0].end_s <= now_s - ACTIVITY_WINDOW_S:
            samples.popleft()
        if not samples:
            return None
        busy_fraction = sum(sample.busy_s for sample in samples) / sum(sample.ready_s for sample in samples)
        calls = sum(sample.calls for sample in samples)
        mean_batch_size = sum(sample.records for sample in samples) / calls if calls else 0.0
        return StageActivity(min(1.0, max(0.0, busy_fraction)), mean_batch_size)
