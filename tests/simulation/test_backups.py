"""Random runs of the backup simulation, with and without planted bugs."""

from __future__ import annotations

import pytest

from tests.simulation.backups.mutants import MUTANTS
from tests.simulation.backups.simulation import Simulation
from tests.simulation.framework import planted, slow_but

pytestmark = pytest.mark.slow

# Every third seed from these on has transactions in a compacted topic.
CATCHING_SEEDS = {
    "cut without the hold": 49,
    "missing pin": 4,
    "watermark below the epoch start": 25,
    "pieces combined below the tombstone horizon": 16,
    "previous backup deleted": 1,
    "writes before the mark is removed": 28,
}
# A change of the product can change the course of a run, so the test continues with later seeds if it must.
MAX_SEEDS_PER_BUG = 150


@pytest.mark.parametrize("seed", slow_but(range(3), range(60)))
def test_every_backup_restores_an_instant_that_has_occurred(seed: int) -> None:
    result = Simulation(seed).run()

    assert not result.problem, result.describe()
    assert result.faults and result.counts["backups"] and result.counts["clean marks"]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", slow_but({"cut without the hold", "missing pin"}, MUTANTS))
def test_planted_bug_is_caught(name: str) -> None:
    first_seed = CATCHING_SEEDS[name]
    with planted(MUTANTS, name):
        results = (Simulation(first_seed + 3 * step).run() for step in range(MAX_SEEDS_PER_BUG))
        caught = next((result for result in results if result.problem), None)

    assert caught is not None and caught.problem.startswith("AssertionError")
    assert not Simulation(caught.seed).run().problem
