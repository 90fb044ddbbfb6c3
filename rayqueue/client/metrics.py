"""The metrics of the producer and the consumer. The names are those of Kafka's Java client.

The clients count per batch or per request in these objects. Any thread may read them without the client's lock.
"""

from __future__ import annotations

from dataclasses import dataclass

# Maps the name of a metric to its value, or to None if it has no value yet.
Metrics = dict[str, float | None]


@dataclass(slots=True)
class ProducerCounters:
    """The totals of a producer. A retry counts as another send."""

    requests: int = 0
    batches: int = 0
    records: int = 0
    bytes: int = 0
    retried_records: int = 0
    responses: int = 0
    latency_sum_s: float = 0.0
    latency_max_s: float = 0.0


@dataclass(slots=True)
class CommitCounters:
    """The successful commit requests of a consumer."""

    commits: int = 0
    latency_sum_s: float = 0.0
    latency_max_s: float = 0.0


def average(total: float, count: int) -> float | None:
    """Returns an average, or None if there are no values."""
    return total / count if count else None


def latency_metrics(name: str, sum_s: float, max_s: float, count: int) -> Metrics:
    """Returns the average and the maximum of a latency, in milliseconds."""
    return {f"{name}-avg": average(sum_s * 1000, count), f"{name}-max": max_s * 1000 if count else None}
