"""Counts the failed records that the application has had no way to notice.

The application notices the outcome of a record if it passes `on_delivery`, or if it inspects the record's future. The
producer reports each other failure once, in `flush` or `close`.
"""

# Decision: `flush`, `close` and the end of a `with` block raise the delivery error of records that had no callback, and
#   whose future was not inspected. A wait that has timed out is no inspection, because it returns no outcome. The error
#   has the type of the delivery error.
# Reason: A program takes the return of these calls for success. Kafka's producers drop such failures, and a script that
#   loads a file then reports success. The producer stores only a count for each topic and type of error, so it can fail
#   for any length of time.
# Cost: Code that inspects its futures only after such a call gets the error from that call first.

from __future__ import annotations

import threading
from collections import Counter

from rayqueue.client.network.client import copy_error
from rayqueue.client.producer.batches import BatchSlice, TablePart, TopicBatch
from rayqueue.client.producer.outages import count_records
from rayqueue.common.util.interrupts import InterruptSafeLock
from rayqueue.errors import DeliveryTimeout, RayQueueError

# A topic and a type of error.
_Kind = tuple[str, type[RayQueueError]]


class UnnoticedFailures:
    """The unnoticed failures of one producer. It is thread-safe.

    It stores a count for each topic and type of error, and no record, so a producer can fail for any length of time.
    """

    def __init__(self) -> None:
        self._lock = InterruptSafeLock(threading.RLock())  # A signal handler can inspect a future.
        self._counts: Counter[_Kind] = Counter()
        self._first_errors: dict[_Kind, RayQueueError] = {}
        self._is_counting = True
        self._report = 0  # The number of the report to which the counts belong.

    def stop_counting(self) -> None:
        """Ignores all later failures, because the application learns of them in another way."""
        self._is_counting = False

    def add(self, batch: TopicBatch, piece: BatchSlice) -> None:
        """Counts the records of a failed slice, except those that have a callback or whose future was inspected."""
        assert piece.error is not None
        with self._lock:
            if not self._is_counting:
                return
            noticed = _noticed_rows(batch)
            if batch.callbacks is not None:
                noticed.update(int(row) for row in piece.rows if batch.callbacks[row] is not None)
            count = len(piece.rows)
            if batch.tables:
                count -= batch.count_noticed_table_rows(piece)
            if noticed:
                count -= len(noticed.intersection(piece.rows))
            if batch.tables and not count:
                return
            kind = (batch.topic.name, type(piece.error))
            self._first_errors.setdefault(kind, piece.error)
            self._counts[kind] += count
            piece.failure_report = self._report

    def notice(self, batch: TopicBatch, row: int) -> None:
        """Records that the application receives the outcome of a single record."""
        with self._lock:
            noticed = _noticed_rows(batch)
            if row in noticed:
                return
            noticed.add(row)
            if (outcome := batch.outcome(row)) is not None:
                self._subtract(batch, outcome[0], 1)

    def notice_table(self, batch: TopicBatch, part: TablePart) -> None:
        """Works like `notice` for a table."""
        with self._lock:
            if part.is_noticed:
                return
            part.is_noticed = True
            for piece, _, count in batch.spans(part) if batch.completed else ():
                self._subtract(batch, piece, count)

    def _subtract(self, batch: TopicBatch, piece: BatchSlice, count: int) -> None:
        if piece.error is not None and piece.failure_report == self._report:
            self._counts[batch.topic.name, type(piece.error)] -= count

    def take_error(self) -> RayQueueError | None:
        """Returns the result of `as_error`, and forgets those failures."""
        with self._lock:
            error = self.as_error()
            if error is not None:
                self._report += 1
                self._counts.clear()
                self._first_errors.clear()
            return error

    def as_error(self) -> RayQueueError | None:
        """Returns an error that describes the unnoticed failures, or None if there are none.

        The error has the type of a delivery error. It is a `DeliveryTimeout` if any record may have been written.
        """
        with self._lock:
            counts = +self._counts  # This drops the kinds whose count is zero.
            errors = [self._first_errors[kind] for kind in counts]
        if not errors:
            return None
        cause = next((error for error in errors if isinstance(error, DeliveryTimeout)), errors[0])
        topics = ", ".join(sorted({repr(topic) for topic, _ in counts}))
        records = count_records(counts.total())
        error = copy_error(cause)
        error.args = (
            f"The producer failed to deliver {records} to {topics}. To handle such a failure when it occurs, pass "
            f"on_delivery, or call result() on the future before you flush or close. The error was: {cause}",
        )
        return error


def _noticed_rows(batch: TopicBatch) -> set[int]:
    if batch.noticed_rows is None:
        batch.noticed_rows = set()
    return batch.noticed_rows
