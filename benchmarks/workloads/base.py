"""The definition of a workload."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session
from benchmarks.systems.base import SYNCED

VALUE_SIZE = 100
"""The size of a record's value in bytes, unless a workload defines its own. Latency workloads use it as the mean."""


@dataclass(frozen=True)
class Workload:
    """A measurement that can be selected by name.

    Attributes:
        name: The name on the command line.
        metrics: The metrics that it measures.
        run: Measures all rounds and returns a figure for each metric.
        delays_syncs: Whether it needs `Session.sync_delay`.
    """

    name: str
    metrics: Sequence[Metric]
    run: Callable[[Session], Mapping[Metric, Figure]]
    delays_syncs: bool = False


def in_both_modes(*metrics: Metric) -> list[Metric]:
    """Returns the metrics for `Session.systems_for_writes`. Each is followed by its variant for a Kafka that syncs."""
    return [one for metric in metrics for one in (metric, metric.variant(SYNCED.suffix))]


def client_metrics(key: str, title: str) -> tuple[Metric, Metric]:
    """Returns the metrics for a Kafka client's throughput and the server's CPU time."""
    return (
        Metric(key, title, "records/s", higher_is_better=True),
        Metric(f"{key}_cpu", f"{title}: server CPU", "µs/record"),
    )
