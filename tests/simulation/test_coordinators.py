"""Whole coordinators under faults: some seeds, and the planted bugs."""

from __future__ import annotations

import pytest

from tests.simulation.coordinators.mutants import MUTANTS
from tests.simulation.coordinators.simulation import Simulation
from tests.simulation.planting import planted
from tests.simulation.quick import soak_but

# By bug: the kind of fault that shows it soonest, and what goes wrong then.
CAUGHT = {
    "reads without a majority": ("isolate", "stale"),
    "commands without room": ("slow network", "rejected a proposal"),
    "given up for ever": ("slow network", "not all vote"),
    "a second try is not known": ("isolate one way", "its own success"),
}


@pytest.mark.parametrize("seed", soak_but(range(10), range(60)))
def test_a_schedule(seed: int) -> None:
    result = Simulation(seed).run()
    assert not result.problem, result.describe()


def test_a_seed_is_the_same_run_with_and_without_its_trace() -> None:
    assert Simulation(0, trace=True).run().describe() == Simulation(0).run().describe()


@pytest.mark.parametrize("name", MUTANTS)
def test_a_planted_bug_is_caught(name: str) -> None:
    kind, problem = CAUGHT[name]
    with planted(MUTANTS, name):
        seed = next(seed for seed in range(30) if problem in Simulation(seed, kinds=[kind]).run().problem)
    assert not Simulation(seed, kinds=[kind]).run().problem
