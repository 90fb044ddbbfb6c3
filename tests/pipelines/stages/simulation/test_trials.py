"""A simulated trial, fallback or rollback costs no record, and planted bugs are detected."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.pipelines.stages.simulation.mutants import TRIAL_MUTANTS
from tests.pipelines.stages.simulation.trials import Simulation
from tests.simulation.framework import planted, slow_but, soak_but
from tests.simulation.pinned_seeds import FindSeed

SEEDS_PER_TEST = 4
SEEDS_PER_MUTANT = 100

# The anomaly that each bug causes, and the stage's settings that expose it in the fewest seeds.
EXPECTED = {
    "a verdict ignores the trial": ("wrong letter", {}),
    "a worker ignores the trial": ("wrong letter", {}),
    "an outage fails a trial": ("failed trial", {"retry_timeout": 0}),
    "no record is excused": ("blocked release", {}),
}


@pytest.mark.parametrize(
    "first", [*slow_but([0], range(0, 48, SEEDS_PER_TEST)), *soak_but((), range(48, 500, SEEDS_PER_TEST))]
)
def test_results_are_exact_across_versions(first: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(first, first + SEEDS_PER_TEST):
        result = Simulation(seed).run()
        assert not result.problem, result.describe()
        counts.update(result.counts)
    assert counts["records"] and any(name.endswith("releases") for name in counts)


@pytest.mark.parametrize("name", slow_but(["a verdict ignores the trial"], TRIAL_MUTANTS))
def test_planted_bug_is_detected(name: str, find_seed: FindSeed) -> None:
    anomaly, settings = EXPECTED[name]

    def problem(seed: int) -> str:
        return Simulation(seed, kinds=["rebalance"], settings=settings).run().problem

    with planted(TRIAL_MUTANTS, name):
        failing = find_seed(lambda seed: anomaly in problem(seed), range(SEEDS_PER_MUTANT))
    assert not problem(failing)
