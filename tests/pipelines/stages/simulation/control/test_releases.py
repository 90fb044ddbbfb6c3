"""Simulated releases end with one working version, and planted bugs are detected."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.pipelines.stages.simulation.control.mutants import MUTANTS
from tests.pipelines.stages.simulation.control.simulation import Simulation
from tests.simulation.framework import planted, slow_but, soak_but
from tests.simulation.pinned_seeds import FindSeed

SEEDS_PER_TEST = 8
SEEDS_PER_MUTANT = 600

# The anomaly that each bug causes, and the faults that expose it in the fewest seeds.
EXPECTED = {
    "a failed trial requests no fallback": ("stall", ["none"]),
    "a version on trial becomes the previous one": ("no fallback", ["no input", "dead script"]),
    "a late request replaces any entry": ("undone command", ["late deployments", "dead script"]),
    "a late request replaces a stopped entry": ("undone command", ["late deployments", "dead script"]),
    "a candidate ignores later deployments": ("undone command", ["dead script"]),
    "no worker is preempted": ("leftover", ["none"]),
    "a standby never ends": ("leftover", ["none"]),
    "the new workers do not wait for the old ones": ("two versions", ["none"]),
    "a restart revives a replaced deployment": ("undone command", ["restarted supervisor", "dead script", "no input"]),
    "a restart proves a candidate": ("leftover", ["restarted supervisor"]),
    "a silent version is not protected": ("no fallback", ["outage"]),
}
QUICK_MUTANTS = {"a late request replaces any entry", "the new workers do not wait for the old ones"}


@pytest.mark.parametrize(
    "first", [*slow_but([0], range(0, 80, SEEDS_PER_TEST)), *soak_but((), range(80, 1_000, SEEDS_PER_TEST))]
)
def test_one_working_version_runs_after_the_faults(first: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(first, first + SEEDS_PER_TEST):
        result = Simulation(seed).run()
        assert not result.problem, result.describe()
        counts.update(result.counts, faults=len(result.faults))
    assert counts["faults"] and counts["replacements"] > SEEDS_PER_TEST


@pytest.mark.slow
def test_run_is_deterministic_with_and_without_trace() -> None:
    first = Simulation(7, trace=True).run()
    untraced = Simulation(7).run()
    assert first == Simulation(7, trace=True).run() and len(first.trace) > 50
    assert (untraced.events, untraced.faults) == (first.events, first.faults)


@pytest.mark.parametrize("name", slow_but(QUICK_MUTANTS, MUTANTS))
def test_planted_bug_is_detected(name: str, find_seed: FindSeed) -> None:
    anomaly, kinds = EXPECTED[name]

    def problem(seed: int) -> str:
        return Simulation(seed, kinds=kinds).run().problem

    with planted(MUTANTS, name):
        failing = find_seed(lambda seed: anomaly in problem(seed), range(SEEDS_PER_MUTANT))
    assert not problem(failing)
