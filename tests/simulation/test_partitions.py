"""Random runs of the partition simulation, with and without planted bugs."""

from __future__ import annotations

import pytest

from tests.simulation.framework import slow_but
from tests.simulation.partitions.simulation import Simulation


@pytest.mark.parametrize("seed", slow_but(range(20), range(60)))
def test_invariants_hold_and_cluster_recovers(seed: int) -> None:
    result = Simulation(seed).run()
    assert not result.problem, result.describe()
    assert result.faults and result.counts["acks"]


def test_run_is_deterministic_with_and_without_trace() -> None:
    first, second, untraced = Simulation(7, trace=True).run(), Simulation(7, trace=True).run(), Simulation(7).run()
    assert first == second and len(first.trace) > 100
    assert (untraced.events, untraced.faults) == (first.events, first.faults)
