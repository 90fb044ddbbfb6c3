"""Measures how busy the workers of a stage are. It does no I/O. All times are monotonic and in seconds."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from rayqueue.common.health.stages import StageStatus
from rayqueue.common.protocol.stages import StageActivity

ACTIVITY_WINDOW_S = 60.0
# A source behind a slow model finishes a file only now and then, so its rate needs a longer window.
RATE_WINDOW_S = 600.0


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

    def summarize(self, now_s: float, backlog_rate: float = 0.0) -> StageActivity | None:
        """Returns None if no ready worker has reported within the window."""
        samples = self._samples
        while samples and samples[0].end_s <= now_s - ACTIVITY_WINDOW_S:
            samples.popleft()
        if not samples:
            return None
        busy_fraction = sum(sample.busy_s for sample in samples) / sum(sample.ready_s for sample in samples)
        calls = sum(sample.calls for sample in samples)
        mean_batch_size = sum(sample.records for sample in samples) / calls if calls else 0.0
        return StageActivity(min(1.0, max(0.0, busy_fraction)), mean_batch_size, backlog_rate)


class BacklogRate:
    """Measures how fast a stage works through its lag.

    Attributes:
        per_second: The records or files per second since the stage was last idle, or 0 if that is unknown.
    """

    def __init__(self) -> None:
        self.per_second = 0.0
        self._finished = 0
        self._previous: StageStatus | None = None
        self._samples: deque[tuple[float, int]] = deque()  # The time, and `_finished` at that time.

    def observe(self, now_s: float, stage: StageStatus) -> None:
        previous, self._previous = self._previous, stage
        if previous is None or not previous.lag or not previous.workers or stage.lag is None:
            self._samples.clear()  # The time without input or without a worker shows nothing about the speed.
        elif stage.kind == "files":
            self._finished += max(0, previous.lag - stage.lag)  # A source does not count the files that are done.
        else:
            self._finished += max(0, stage.records_in - previous.records_in)
        self._samples.append((now_s, self._finished))
        while self._samples[0][0] < now_s - RATE_WINDOW_S:
            self._samples.popleft()
        start_s, finished_at_start = self._samples[0]
        if now_s > start_s:
            self.per_second = (self._finished - finished_at_start) / (now_s - start_s)
