"""Random runs of the partition simulation, with and without planted bugs."""

from __future__ import annotations

import pytest

from tests.replication.simulation.mutants import MUTANTS, TIERED_MUTANTS, TYPED_MUTANTS
from tests.replication.simulation.simulation import Simulation
from tests.simulation.framework import planted, slow_but

# For each planted bug: a seed that finds it, and the kinds of faults that make it likely.
CATCHING_RUNS = {
    "ack before replication": (0, ["kill"]),
    "shrunken ISR used before commit": (0, ["partition", "pause"]),
    "join below the epoch start": (2, ["kill all", "slow disk", "kill", "partition", "delay"]),
    "rejected member forgotten": (0, ["unconfirmed proposal"]),
    "ack of a stale incarnation": (0, ["late acks"]),
    "truncation by high watermark": (0, ["kill"]),
    "no epoch check on a follower": (3, ["zombie leader", "pause", "late metadata"]),
    "divergence in a missing epoch": (9, ["zombie leader", "pause", "partition", "kill"]),
    "committed records truncated": (0, ["shortened log"]),
    "tombstone horizon ignored": (29, ["kill", "pause"]),
    "skipped fsync": (2, ["power loss", "slow disk"]),
    "old epoch resumed": (0, ["quick restart"]),
    "unclean start treated as clean": (0, ["power loss"]),
    "replaced process continues": (0, ["late registration"]),
    "damage not reported": (1, ["damage while stopped"]),
    "quarantine without a newer epoch": (0, ["late proposal"]),
    "restart ignored": (0, ["kill all"]),
    "ISR member of any incarnation": (248, ["late proposal"]),
    "eligible forever": (0, ["kill", "pause"]),
    "logs not compared": (0, ["power loss"]),
    "replica without a log leads": (0, ["lost files"]),
    "suspect replica stays eligible": (2, ["damage while stopped"]),
}
CATCHING_TYPED_SEEDS = {"follower does not wait for the schema": 3, "old batch labelled with the new version": 7}
# A change of the product can change the course of a run, so the test continues with later seeds if it must.
MAX_SEEDS_PER_BUG = 150
QUICK_BUGS = {"ack before replication", "truncation by high watermark", "old epoch resumed", "damage not reported"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", slow_but(range(6), range(50)))
def test_invariants_hold_and_cluster_recovers(seed: int) -> None:
    result = Simulation(seed).run()
    assert not result.problem, result.describe()
    assert result.faults and result.counts["acks"]


@pytest.mark.slow
def test_run_is_deterministic_with_and_without_trace() -> None:
    first, second, untraced = Simulation(7, trace=True).run(), Simulation(7, trace=True).run(), Simulation(7).run()
    assert first == second and len(first.trace) > 100
    assert (untraced.events, untraced.faults) == (first.events, first.faults)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", slow_but(QUICK_BUGS, MUTANTS))
def test_planted_bug_is_caught(name: str) -> None:
    first_seed, kinds = CATCHING_RUNS[name]
    with planted(MUTANTS, name):
        results = (Simulation(seed, kinds=kinds).run() for seed in range(first_seed, first_seed + MAX_SEEDS_PER_BUG))
        caught = next((result for result in results if result.problem), None)
    assert caught is not None
    # Any other exception would mean that the planted code no longer fits the product.
    assert caught.problem.startswith("AssertionError"), caught.problem
    assert not Simulation(caught.seed, kinds=kinds).run().problem


@pytest.mark.slow
@pytest.mark.parametrize("seed", slow_but(range(4), range(15)))
def test_invariants_hold_while_the_schema_changes(seed: int) -> None:
    result = Simulation(seed, typed=True).run()
    assert not result.problem, result.describe()
    assert result.faults and result.counts["acks"] and result.counts["schema versions"] > 1


@pytest.mark.slow
@pytest.mark.parametrize("name", TYPED_MUTANTS)
def test_planted_bug_in_schema_changes_is_caught(name: str) -> None:
    kinds, first_seed = ["late metadata", "kill"], CATCHING_TYPED_SEEDS.get(name, 0)
    seeds = range(first_seed, first_seed + MAX_SEEDS_PER_BUG)
    with planted(TYPED_MUTANTS, name):
        results = (Simulation(seed, kinds=kinds, typed=True).run() for seed in seeds)
        caught = next((result for result in results if result.problem), None)
    assert caught is not None and not Simulation(caught.seed, kinds=kinds, typed=True).run().problem


@pytest.mark.slow
@pytest.mark.parametrize("seed", slow_but([3], range(1, 11)))
def test_invariants_hold_with_two_start_offsets(seed: int) -> None:
    result = Simulation(seed, tiered=True).run()
    assert not result.problem, result.describe()
    assert result.faults and result.counts["acks"] and result.counts["uploads"]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", TIERED_MUTANTS)
def test_planted_bug_in_tiering_is_caught(name: str) -> None:
    with planted(TIERED_MUTANTS, name):
        results = (Simulation(seed, tiered=True).run() for seed in range(1, MAX_SEEDS_PER_BUG))
        caught = next((result for result in results if result.problem), None)
    assert caught is not None and caught.problem.startswith("AssertionError")
    assert not Simulation(caught.seed, tiered=True).run().problem
