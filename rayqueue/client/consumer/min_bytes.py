"""Makes a consumer wait for `fetch.min.bytes`, for at most `fetch.max.wait.ms`."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from rayqueue.client.consumer.fetcher import Fetcher
from rayqueue.client.consumer.subscription_state import TopicPartitionState
from rayqueue.client.network.scheduler import TaskScheduler, Timer
from rayqueue.common.config.clients import ConsumerConfig


class MinBytesGate:
    """Holds back the ready partitions until they have enough bytes together, or until the wait is over.

    A partition leaves `ready` when its bytes have been counted, and the fetcher adds it again when it changes. The work
    therefore depends on the number of changes, and not on the number of partitions that wait.

    Args:
        fetcher: Knows the available bytes of a partition.
        ready: The partitions that may have records.
        config: The consumer's settings.
        scheduler: The client's scheduler.
        on_change: Wakes the caller that waits for records.
    """

    def __init__(
        self,
        fetcher: Fetcher,
        ready: OrderedDict[TopicPartitionState, None],
        config: ConsumerConfig,
        scheduler: TaskScheduler,
        on_change: Callable[[], None],
    ) -> None:
        self._is_open = False
        self._fetcher = fetcher
        self._ready = ready
        self._config = config
        self._scheduler = scheduler
        self._on_change = on_change
        self._held: dict[TopicPartitionState, int] = {}  # The available bytes of each partition, in order of arrival.
        self._held_bytes = 0
        self._timer: Timer | None = None

    def try_open(self) -> bool:
        """Counts the partitions that have changed, and returns whether records may be returned now."""
        if self._is_open:
            return True
        min_bytes = self._config.fetch_min_bytes
        while self._ready and self._held_bytes < min_bytes:
            state, _ = self._ready.popitem(last=False)
            is_readable = state.position is not None and not (state.paused or state.revoking)
            size = self._fetcher.available_bytes(state, min_bytes) if is_readable else 0
            self._held_bytes += size - self._held.get(state, 0)
            self._held[state] = size
        # Without any bytes, there is nothing to wait for. The collector then only removes the partitions from `ready`.
        if not 0 < self._held_bytes < min_bytes or not self._config.fetch_max_wait_ms:
            self._open()
        elif self._timer is None:
            self._timer = self._scheduler.call_later(self._config.fetch_max_wait_ms / 1000, self._end_wait)
        return self._is_open

    def close(self) -> None:
        """Makes the next records wait again. The collector calls this method when no partition has any left."""
        self._is_open = False

    def _end_wait(self) -> None:
        self._open()
        self._on_change()

    def _open(self) -> None:
        for state in reversed(self._held):
            self._ready[state] = None
            self._ready.move_to_end(state, last=False)
        self.reset()
        self._is_open = True

    def reset(self) -> None:
        """Closes the gate, and forgets the partitions that it holds."""
        if self._timer is not None:
            self._timer.cancel()
        self._is_open = False
        self._held = {}
        self._held_bytes = 0
        self._timer = None
