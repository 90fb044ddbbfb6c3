"""Simulated transactions keep their invariants under faults and always end, and planted bugs are detected."""

from __future__ import annotations

import pytest

from tests.server.replication.simulation.simulation import COMPACTION
from tests.server.transactions.simulation.mutants import MUTANTS
from tests.server.transactions.simulation.simulation import Simulation
from tests.simulation.framework import planted, soak_but
from tests.simulation.pinned_seeds import FindSeed

SEEDS_PER_MUTANT = 60

# The anomaly that each bug causes, and the faults and the topic's settings that expose it in the fewest seeds.
EXPECTED = {
    "open transactions are readable": ("dirty read", ["kill application"], {}),
    "a snapshot lacks the aborted transactions": ("dirty read", ["clean restart"], {}),
    "the cleaner keeps aborted records": ("dirty read", ["kill application"], COMPACTION),
    "a repeated marker is appended": ("dirty read", ["faulty coordinator messages"], {}),
    "aborted offsets are committed": ("torn transaction", ["kill application"], {}),
    "failed writers are committed": ("dirty read", ["kill application"], {}),
    "a commit with an old epoch succeeds": ("zombie write", ["stall application"], {}),
    "the transaction log is not flushed": ("torn transaction", ["power failure"], {}),
    "the offsets log is not flushed": ("torn transaction", ["power failure"], {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", soak_but(range(3), range(200)))
def test_transactions_are_atomic_and_end(seed: int) -> None:
    result = Simulation(seed).run()
    assert not result.problem, result.describe()
    assert result.faults and result.counts["commits"] and result.counts["aborts"]


@pytest.mark.slow
def test_run_is_deterministic_with_and_without_trace() -> None:
    first, second, untraced = Simulation(7, trace=True).run(), Simulation(7, trace=True).run(), Simulation(7).run()
    assert first == second and len(first.trace) > 100
    assert (untraced.events, untraced.faults) == (first.events, first.faults)


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_planted_bug_is_detected(name: str, find_seed: FindSeed) -> None:
    anomaly, kinds, settings = EXPECTED[name]

    def problem(seed: int) -> str:
        return Simulation(seed, kinds=kinds, settings=settings).run().problem

    with planted(MUTANTS, name):
        failing = find_seed(lambda seed: anomaly in problem(seed), range(SEEDS_PER_MUTANT))
    assert not problem(failing)
