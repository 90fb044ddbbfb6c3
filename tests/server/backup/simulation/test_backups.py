"""Random runs of the backup simulation, with and without planted bugs."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from tests.server.backup.simulation.mutants import MUTANTS
from tests.server.backup.simulation.simulation import Simulation
from tests.simulation.framework import planted
from tests.simulation.pinned_seeds import FindSeed

pytestmark = pytest.mark.slow

# These bugs are found soonest with faults that let the cluster take many cuts.
QUICK_BUGS = {
    "cut without the hold": ["kill application"],
    "missing pin": ["kill application"],
    "cleanup ignores the older instants": ["kill application"],
}
MAX_SEEDS_PER_BUG = 150


def _soak(cases: Iterable[object]) -> list[object]:
    return [pytest.param(case, marks=pytest.mark.soak) for case in cases]


@pytest.mark.parametrize("seed", [*range(6), *_soak(range(6, 60))])
def test_every_backup_restores_an_instant_that_has_occurred(seed: int) -> None:
    result = Simulation(seed).run()

    assert not result.problem, result.describe()
    assert result.faults and result.counts["backups"] and result.counts["clean marks"]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", [*QUICK_BUGS, *_soak(name for name in MUTANTS if name not in QUICK_BUGS)])
def test_planted_bug_is_caught(name: str, find_seed: FindSeed) -> None:
    kinds = QUICK_BUGS.get(name, ())
    # These runs have transactions in a compacted topic.
    seeds = range(1, 3 * MAX_SEEDS_PER_BUG, 3)
    with planted(MUTANTS, name):
        failing = find_seed(lambda seed: Simulation(seed, kinds=kinds).run().violates_invariant(), seeds)
    assert not Simulation(failing, kinds=kinds).run().problem
