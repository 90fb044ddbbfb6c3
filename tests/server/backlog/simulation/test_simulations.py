"""Holds keep their invariants under faults, and planted bugs are detected."""

from __future__ import annotations

from typing import Any

import pytest

from tests.server.backlog.simulation import holds, retention
from tests.server.backlog.simulation.mutants import HOLD_MUTANTS, RETENTION_MUTANTS
from tests.simulation.framework import planted, slow_but
from tests.simulation.pinned_seeds import FindSeed

SEEDS_PER_MUTANT = 100
MUTANTS = {**HOLD_MUTANTS, **RETENTION_MUTANTS}

# The anomaly that each bug causes, and the faults that expose it.
EXPECTED = {
    "a hold advances before its transaction commits": ("hold ahead", ["late metadata"]),
    "a hold advances before its offsets are in the log": ("hold ahead", ["deposed coordinator", "failing appends"]),
    "unverified commits are ignored": ("hold ahead", ["slow verification"]),
    "no epoch check": ("hold ahead", ["late requests"]),
    "no reset before moving back": ("hold ahead", ["kill coordinator"]),
    "a commit passes after waiting for a load": ("hold ahead", []),
    "no reset before a deployment": ("missing hold", ["lost requests"]),
    "a hold never advances": ("stale hold", ["lost responses"]),
    "an idle hold advances": ("idle requests", ["pause coordinator"]),
    "a replica deletes before it knows the holds": ("lost record", ["coordinator partition"]),
    "a stage starts during a deletion": ("lost record", ["slow disk"]),
    "a follower expires records by itself": ("lost record", ["lost responses"]),
}


@pytest.mark.parametrize(("module", "work"), [(holds, "advances"), (retention, "stages")])
@pytest.mark.parametrize("seed", slow_but(range(2), range(20)))
def test_invariants_hold_under_faults(module: Any, work: str, seed: int) -> None:
    result = module.Simulation(seed).run()
    assert not result.problem, result.describe()
    assert result.faults and result.counts[work]


@pytest.mark.slow
@pytest.mark.parametrize("module", [holds, retention])
def test_run_is_deterministic_with_and_without_trace(module: Any) -> None:
    first = module.Simulation(7, trace=True).run()
    untraced = module.Simulation(7).run()
    assert first == module.Simulation(7, trace=True).run() and first.trace
    assert (untraced.events, untraced.faults) == (first.events, first.faults)


@pytest.mark.parametrize("name", MUTANTS)
def test_planted_bug_is_detected(name: str, find_seed: FindSeed) -> None:
    """The run that exposes a bug must pass without it, so the test also fails if the product gets that bug."""
    anomaly, kinds = EXPECTED[name]
    module = holds if name in HOLD_MUTANTS else retention

    def problem(seed: int) -> str:
        return module.Simulation(seed, kinds=kinds).run().problem

    with planted(MUTANTS, name):
        failing = find_seed(lambda seed: anomaly in problem(seed), range(SEEDS_PER_MUTANT))
    assert not problem(failing)
