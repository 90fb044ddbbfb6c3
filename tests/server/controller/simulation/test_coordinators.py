"""Runs the simulation of whole coordinators, with and without planted bugs."""

from __future__ import annotations

import pytest

from tests.server.controller.simulation.simulation import MUTANTS, Simulation
from tests.simulation.framework import planted, soak_but
from tests.simulation.pinned_seeds import FindSeed

# For each bug, the fault that exposes it fastest and a part of the resulting problem.
CAUGHT = {
    "read without a majority": ("isolate", "stale"),
    "no backpressure": ("slow network", "rejected a proposal"),
    "removed voter is never readmitted": ("slow network", "not all coordinators are voters"),
    "creation is not idempotent": ("isolate one way", "retried creation"),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", soak_but(range(10), range(60)))
def test_schedule(seed: int) -> None:
    result = Simulation(seed).run()
    assert not result.problem, result.describe()


def test_tracing_does_not_change_schedule() -> None:
    assert Simulation(0, trace=True).run().describe() == Simulation(0).run().describe()


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_planted_bug_is_caught(name: str, find_seed: FindSeed) -> None:
    kind, problem = CAUGHT[name]
    with planted(MUTANTS, name):
        seed = find_seed(lambda seed: problem in Simulation(seed, kinds=[kind]).run().problem, range(30))
    assert not Simulation(seed, kinds=[kind]).run().problem
