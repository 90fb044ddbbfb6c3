"""The durations of a replica actor's fsyncs, for the metrics and for the status."""

from __future__ import annotations

import statistics
import time
from collections import deque

from rayqueue.common.protocol.metrics import Histogram

# A larger fsync measures the disk's throughput, which any bulk load exhausts, instead of its latency.
MAX_SMALL_SYNC_BYTES = 1 << 20
RECENT_S = 60.0
MIN_SAMPLES = 10  # One stall delays an fsync in each of the disk's threads, which must not decide the median.
MIN_TOTAL_S = 10.0  # Fewer samples are enough if they take this long, because such a disk cannot deliver more.
MAX_SAMPLES = 32


class SyncTimes:
    """Adds each fsync to a histogram, and remembers the latest small ones."""

    def __init__(self, histogram: Histogram) -> None:
        self._histogram = histogram
        self._recent: deque[tuple[float, float]] = deque(maxlen=MAX_SAMPLES)  # The end and the duration of each.

    def observe(self, size: int, duration_s: float) -> None:
        """Counts an fsync of `size` new bytes that has just finished."""
        self._histogram.observe(duration_s)
        if size <= MAX_SMALL_SYNC_BYTES:
            self._recent.append((time.monotonic(), duration_s))

    def recent_median_s(self) -> float | None:
        """Returns the median of the last minute's small fsyncs, or None if they are too few. Any thread may call it."""
        since_s = time.monotonic() - RECENT_S
        durations = [duration_s for end_s, duration_s in self._recent.copy() if end_s >= since_s]
        has_enough = len(durations) >= MIN_SAMPLES or sum(durations) >= MIN_TOTAL_S
        return statistics.median(durations) if has_enough else None
