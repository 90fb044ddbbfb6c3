"""Metrics, their targets, and the figures that a run measures for them."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field, replace


@dataclass(frozen=True)
class Metric:
    """One row of the report.

    Attributes:
        key: A stable identifier, used in results files.
        title: The description in the report.
        unit: The unit of the measured values.
        higher_is_better: Whether a target is a lower bound. Otherwise it is an upper bound.
        target_ratio: The target for rayqueue's value divided by the peer's value.
    """

    key: str
    title: str
    unit: str
    higher_is_better: bool = False
    target_ratio: float | None = None

    def variant(self, suffix: str, target_ratio: float | None = None) -> Metric:
        """Returns the metric for the same values and another peer. Its key ends with `suffix`."""
        return replace(self, key=self.key + suffix, target_ratio=target_ratio)

    def is_met(self, figure: Figure) -> bool | None:
        """Returns whether the ratio meets the target, or None if there is no target or the required peer is absent."""
        if self.target_ratio is None or not figure.ratios:
            return None
        return figure.ratio >= self.target_ratio if self.higher_is_better else figure.ratio <= self.target_ratio

    def advantage(self, ratio: float) -> float:
        """Converts a ratio to the peer into a factor that is above 1 if rayqueue is better."""
        return ratio if self.higher_is_better else 1 / ratio


@dataclass(frozen=True)
class Figure:
    """The values that were measured for one metric.

    Attributes:
        values: rayqueue's value in each round.
        peer: The name of the system that rayqueue is compared with, if any.
        peer_values: The peer's value in each round.
        settings: By system, the client settings that gave the best result.
    """

    values: list[float]
    peer: str | None = None
    peer_values: list[float] = field(default_factory=list)
    settings: dict[str, str] = field(default_factory=dict)

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    @property
    def peer_median(self) -> float:
        return statistics.median(self.peer_values)

    @property
    def ratio(self) -> float:
        """rayqueue's median divided by the peer's. Unlike the median of `ratios`, it follows from a row's figures."""
        return self.median / self.peer_median

    @property
    def ratios(self) -> list[float]:
        """rayqueue's value divided by the peer's, for each round. A single peer value applies to all rounds."""
        if not self.peer_values:
            return []
        if len(self.peer_values) == 1:
            return [value / self.peer_values[0] for value in self.values]
        return [ours / theirs for ours, theirs in zip(self.values, self.peer_values, strict=True)]
