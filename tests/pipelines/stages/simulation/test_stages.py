"""Simulated stages commit each result once under faults and always finish, and planted bugs are detected."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.pipelines.stages.simulation.mutants import MUTANTS
from tests.pipelines.stages.simulation.simulation import Simulation
from tests.simulation.framework import planted, slow_but, soak_but
from tests.simulation.pinned_seeds import FindSeed

SEEDS_PER_TEST = 4
SEEDS_PER_MUTANT = 100
CONCURRENT = {"targets": ("first",), "batch_size": 8, "batch_by_partition": False, "max_batches_in_flight": 4}

# The anomaly that each bug causes, and the faults and the stage's settings that expose it in the fewest seeds.
EXPECTED = {
    "a revoked partition is committed": ("released lane", ["rebalance"], {"commit_interval": 0.0, "max_workers": 2}),
    "results are reordered": ("reordering", ["slow call"], {}),
    "work is kept after a lost session": ("released lane", ["lost session"], {}),
    "an aborted commit is not repeated": ("lost record", ["aborted commits"], {}),
    "an unknown commit is repeated": ("duplicate", ["unknown commits"], {}),
    "a rebalance does not wait for calls": ("repeated call", ["rebalance"], {}),
    "a sink ignores keys": ("key order", ["outage of a shard"], {"targets": (), "ordered_calls": True}),
    "a call continues after a tombstone": ("reinsertion", ["slow call"], CONCURRENT),
    "a record is blamed without retry_timeout": ("wrong letter", ["unreachable record"], {}),
    "lanes stay tied to a delayed one": ("delayed lane", ["unreachable record"], CONCURRENT),
    "the read-ahead has no limit": ("unbounded memory", ["slow call"], {**CONCURRENT, "batch_size": 1}),
    "a retry has no deadline": ("missed wake-up", ["outage"], {}),
    "results take no room": ("no room", ["tiny room"], CONCURRENT),
    "a grant ignores uncommitted results": ("no room", ["tiny room", "late room"], CONCURRENT),
    "a rebalance waits for room": ("stall", ["no room", "rebalance"], {**CONCURRENT, "max_workers": 2}),
}
QUICK_MUTANTS = {"a revoked partition is committed", "results are reordered"}


@pytest.mark.parametrize(
    "first", [*slow_but([0], range(0, 80, SEEDS_PER_TEST)), *soak_but((), range(80, 500, SEEDS_PER_TEST))]
)
def test_results_are_exact_and_the_stage_finishes(first: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(first, first + SEEDS_PER_TEST):
        result = Simulation(seed).run()
        assert not result.problem, result.describe()
        counts.update(result.counts, faults=len(result.faults))
    assert counts["faults"] and counts["records"]


@pytest.mark.slow
def test_run_is_deterministic_with_and_without_trace() -> None:
    first = Simulation(7, trace=True).run()
    untraced = Simulation(7).run()
    assert first == Simulation(7, trace=True).run() and len(first.trace) > 100
    assert (untraced.events, untraced.faults) == (first.events, first.faults)


@pytest.mark.parametrize("name", slow_but(QUICK_MUTANTS, MUTANTS))
def test_planted_bug_is_detected(name: str, find_seed: FindSeed) -> None:
    anomaly, kinds, settings = EXPECTED[name]

    def problem(seed: int) -> str:
        return Simulation(seed, kinds=kinds, settings=settings).run().problem

    with planted(MUTANTS, name):
        failing = find_seed(lambda seed: anomaly in problem(seed), range(SEEDS_PER_MUTANT))
    assert not problem(failing)
