"""The definition of a workload."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from benchmarks.metrics import Figure, Metric
from benchmarks.session import Session

VALUE_SIZE = 100
"""The size of a record's value in bytes, in all workloads. The latency workloads vary sizes around this mean."""


@dataclass(frozen=True)
class Workload:
    """A measurement that can be selected by name.

    Attributes:
        name: The name on the command line.
        metrics: The metrics that it measures.
        run: Measures all rounds and returns a figure for each metric.
    """

    name: str
    metrics: Sequence[Metric]
    run: Callable[[Session], Mapping[Metric, Figure]]
