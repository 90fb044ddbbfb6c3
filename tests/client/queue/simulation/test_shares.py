"""A simulated share group or queue keeps its invariants under faults, and planted bugs are detected."""

from __future__ import annotations

import pytest

from tests.client.queue.simulation.mutants import MUTANTS
from tests.client.queue.simulation.simulation import Simulation
from tests.simulation.framework import planted, soak_but
from tests.simulation.pinned_seeds import FindSeed

SEEDS_PER_TEST = 4
SEEDS_PER_MUTANT = 40
MIN_FAULTS = 5
MIN_ACKS = 50

# The anomaly that each bug causes, and the faults that expose it in the fewest seeds.
EXPECTED = {
    "a record is finished before its dead letter": ("lost task", ["failed dead letters", "kill leader"]),
    "locked records are stored as finished": ("lost lock", ["kill leader"]),
    "a repeated acknowledgement fails": ("lost lock", ["reset connection", "kill leader"]),
    "a lock expires early": ("double lock", ["pause worker"]),
    "a held lock is reclaimed": ("exceeded limit", ["reset connection"]),
    "a lock starts before its delivery": ("premature dead letter", ["slow reads"]),
    "a record is given up one delivery early": ("premature dead letter", ["move leader"]),
    "a record is given up without a limit": ("lost task", ["move leader"]),
    "a batch keeps failing as a whole": ("lost task", ["move leader"]),
    "a lost response counts as a delivery": ("premature dead letter", ["reset connection", "kill leader"]),
    "locks expire during a stall": ("lost lock", ["pause coordinator"]),
    "a reconnection does not end the grace period": ("lost lock", ["reset connection"]),
    "no check of the owner": ("repeat after ack", ["deposed leader"]),
    "response before the write": ("repeat after ack", ["deposed leader", "kill leader"]),
    "delivery without a write": ("lost lock", ["deposed leader"]),
    "the state log is not flushed": ("repeat after ack", ["power failure"]),
}


@pytest.mark.slow
@pytest.mark.parametrize("first", soak_but((0,), range(0, 200, SEEDS_PER_TEST)))
def test_share_group_is_safe_and_finishes_its_records(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        result = Simulation(seed).run()
        assert not result.problem, result.describe()
        assert len(result.faults) >= MIN_FAULTS and result.counts["acks"] >= MIN_ACKS


@pytest.mark.slow
def test_runs_are_deterministic() -> None:
    first, second, other = (Simulation(seed, trace=True).run() for seed in (5, 5, 6))
    assert first == second and len(first.trace) > 100
    assert first.trace != other.trace


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_planted_bug_is_detected(name: str, find_seed: FindSeed) -> None:
    anomaly, kinds = EXPECTED[name]
    with planted(MUTANTS, name):
        failing = find_seed(
            lambda seed: anomaly in Simulation(seed, kinds=kinds).run().problem, range(SEEDS_PER_MUTANT)
        )
    assert not Simulation(failing, kinds=kinds).run().problem
