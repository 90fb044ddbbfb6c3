"""Ends the waits of a producer's callers during an outage, and logs the outage. This module does no I/O.

A partition *fails* from an error until its next acknowledgement. A connection reports silence as an error, so a frozen
leader fails too, but a slow link or a quota does not. A wait without a timeout has *stalled* if one of its partitions
fails, and has acknowledged nothing during two minutes of that wait. The caller then gets a `DeliveryTimeout`, and the
records stay in the buffer.
"""

# Decision: Without `delivery.timeout.ms`, a record waits until it can be sent, and only its caller's wait is limited.
#   The records of a transaction and of `write_topic` still expire after two minutes.
# Reason: Kafka's default drops the records of a service during an outage of a few minutes. A transaction fails as a
#   whole, and blocks readers while it is open. `write_topic` has its rows, and continues from the state of the logs.
# Cost: A record can arrive after its caller has given up. `DeliveryTimeout.is_pending` distinguishes that case.

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping

import msgspec

from rayqueue.client.producer.accumulator import RecordAccumulator
from rayqueue.client.producer.batches import ALL_ROWS, Awaited, TopicBatch
from rayqueue.client.producer.partition_queue import PartitionQueue
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.errors import DeliveryTimeout

log = logging.getLogger("rayqueue.producer")

# A failover is over before the first warning.
FIRST_WARNING_S = 10.0
WARNING_INTERVAL_S = 60.0


class LimitedWaiter(msgspec.Struct, eq=False):
    """The entry in `TopicBatch.waiters` for a wait without a timeout. It is also called if the wait has stalled.

    Attributes:
        started: The time at which the caller began to wait, on the scheduler's clock.
    """

    wake: Callable[[], object]
    started: float

    def __call__(self) -> None:
        self.wake()


class OutageMonitor:
    """Finds the stalled waits of one producer. Callers hold the client's lock, and the times are in seconds.

    Args:
        config: The producer's settings.
        accumulator: The records.
        topics: A live view of the producer's topics.
    """

    def __init__(
        self, config: ProducerConfig, accumulator: RecordAccumulator, topics: Mapping[str, ProducerTopic]
    ) -> None:
        # With `delivery.timeout.ms`, the expiry of the records ends each wait.
        self._limit_s = config.outage_timeout_s if config.delivery_timeout_ms is None else math.inf
        self._accumulator = accumulator
        self._topics = topics
        self._warned_at = -math.inf

    def wake_stalled_waiters(self, now: float) -> None:
        """Calls and removes each `LimitedWaiter` that has stalled."""
        for batch in list(self._accumulator.incomplete):
            if now - batch.created < self._limit_s:
                return
            for waiter, awaited in batch.waiters.copy().items():
                # A caller that stops waiting removes its entry without the lock. Only one side gets the entry.
                if self._has_stalled(waiter, batch, awaited, now) and batch.waiters.pop(waiter, None) is not None:
                    waiter()

    def _has_stalled(self, waiter: object, batch: TopicBatch, awaited: Awaited, now: float) -> bool:
        if not isinstance(waiter, LimitedWaiter) or now - waiter.started < self._limit_s:
            return False
        return any(now - queue.acknowledged_at >= self._limit_s for queue in _failing_queues(batch, awaited))

    def has_buffer_stalled(self, started: float, now: float) -> bool:
        """Returns whether a wait for memory has stalled. An acknowledgement from any partition frees memory."""
        last_progress = max([started, *(queue.acknowledged_at for queue in self.queues())])
        return now - last_progress >= self._limit_s and self.failing_queue() is not None

    def queues(self) -> list[PartitionQueue]:
        """Returns the queues of all partitions."""
        return [queue for topic in list(self._topics.values()) for queue in topic.queues]

    def failing_queue(self) -> PartitionQueue | None:
        """Returns a failing partition that has records, or None."""
        return next((one for one in self.queues() if one.last_error and (one.slices or one.sequence.batches)), None)

    def warn(self, oldest: TopicBatch, now: float) -> None:
        """Logs at intervals that the oldest records wait for a failing partition."""
        age_s = now - oldest.created
        is_due = age_s >= FIRST_WARNING_S and now - self._warned_at >= WARNING_INTERVAL_S
        if is_due and (queue := failing_queue_of(oldest)) is not None:
            self._warned_at = now
            log.warning(
                "The producer has waited %.0f s for the cluster, and keeps trying to deliver %s.%s",
                age_s,
                count_records(self._accumulator.undelivered()),
                explain(queue),
            )


def _failing_queues(batch: TopicBatch, awaited: Awaited) -> Iterator[PartitionQueue]:
    queues = batch.topic.queues
    for piece in batch.slices_of(awaited):
        if piece.is_done or piece.partition >= len(queues):
            continue
        queue = queues[piece.partition]
        if queue.last_error is not None:
            yield queue


def failing_queue_of(batch: TopicBatch, awaited: Awaited = ALL_ROWS) -> PartitionQueue | None:
    """Returns a failing partition that some records of a batch wait for. This function does not need the lock."""
    return next(_failing_queues(batch, awaited), None)


def explain(queue: PartitionQueue | None) -> str:
    """Returns a space and a sentence with the last error of a partition, or an empty string."""
    if queue is None or (error := queue.last_error) is None:
        return ""
    return f" The last error for {queue.topic.name}-{queue.partition} was {type(error).__name__}: {error}"


def stall_error(config: ProducerConfig, queue: PartitionQueue | None, advice: str = "") -> DeliveryTimeout:
    """Returns the error of a stalled wait. `advice` replaces the sentences about the caller's records."""
    advice = advice or (
        "The records can still arrive, because the producer keeps trying until it is closed. Do not send them again. "
        "To wait longer, repeat this call."
    )
    error = DeliveryTimeout(
        f"No acknowledgement has arrived for {config.outage_timeout_s:g} s. {advice}{explain(queue)}"
    )
    error.is_pending = True
    error.__cause__ = None if queue is None else queue.last_error
    config.add_cluster_to(error)
    return error


def is_pending(error: BaseException) -> bool:
    """Returns whether an error has only ended a wait, so that the producer still has the records."""
    return isinstance(error, DeliveryTimeout) and error.is_pending


def count_records(count: int) -> str:
    """Returns a text such as "1 record" or "2 records"."""
    return "1 record" if count == 1 else f"{count} records"
