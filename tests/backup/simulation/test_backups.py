"""Random runs of the backup simulation, with and without planted bugs."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from tests.backup.simulation.mutants import MUTANTS
from tests.backup.simulation.simulation import Simulation
from tests.simulation.framework import planted

pytestmark = pytest.mark.slow

# These bugs are found soonest with faults that let the cluster take many cuts.
QUICK_BUGS = {
    "cut without the hold": ["kill application"],
    "missing pin": ["kill application"],
    "cleanup ignores the older instants": ["kill application"],
}
MAX_SEEDS_PER_BUG = 150
# Starting at a seed that has caught the bug before keeps the test short.
FIRST_SEEDS = {"cut without the hold": 22}


def _soak(cases: Iterable[object]) -> list[object]:
    return [pytest.param(case, marks=pytest.mark.soak) for case in cases]


@pytest.mark.parametrize("seed", [*range(6), *_soak(range(6, 60))])
def test_every_backup_restores_an_instant_that_has_occurred(seed: int) -> None:
    result = Simulation(seed).run()

    assert not result.problem, result.describe()
    assert result.faults and result.counts["backups"] and result.counts["clean marks"]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", [*QUICK_BUGS, *_soak(name for name in MUTANTS if name not in QUICK_BUGS)])
def test_planted_bug_is_caught(name: str) -> None:
    kinds = QUICK_BUGS.get(name, ())
    # These runs have transactions in a compacted topic.
    seeds = range(FIRST_SEEDS.get(name, 1), 3 * MAX_SEEDS_PER_BUG, 3)
    with planted(MUTANTS, name):
        results = (Simulation(seed, kinds=kinds).run() for seed in seeds)
        caught = next((result for result in results if result.problem), None)

    assert caught is not None and caught.problem.startswith("AssertionError")
    assert not Simulation(caught.seed, kinds=kinds).run().problem
