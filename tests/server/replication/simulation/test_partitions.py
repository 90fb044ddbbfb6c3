"""Random runs of the partition simulation, with and without planted bugs."""

from __future__ import annotations

import pytest

from tests.server.replication.simulation.mutants import MUTANTS, TIERED_MUTANTS, TWO_FAULT_MUTANTS, TYPED_MUTANTS
from tests.server.replication.simulation.simulation import Simulation
from tests.server.replication.simulation.two_faults import TwoFaults
from tests.simulation.framework import planted, slow_but
from tests.simulation.pinned_seeds import FindSeed

# The kinds of faults that make each planted bug likely.
FAULTS_FOR_MUTANT = {
    "ack before replication": ["kill"],
    "shrunken ISR used before commit": ["partition", "pause"],
    "join below the epoch start": ["kill all", "slow disk", "kill", "partition", "delay"],
    "rejected member forgotten": ["unconfirmed proposal"],
    "ack of a stale incarnation": ["late acks"],
    "truncation by high watermark": ["kill"],
    "no epoch check on a follower": ["zombie leader", "pause", "late metadata"],
    "divergence in a missing epoch": ["zombie leader", "pause", "partition", "kill"],
    "committed records truncated": ["shortened log"],
    "tombstone horizon ignored": ["kill", "pause"],
    "skipped fsync": ["power loss", "slow disk"],
    "old epoch resumed": ["quick restart"],
    "unclean start treated as clean": ["power loss"],
    "replaced process continues": ["late registration"],
    "damage not reported": ["damage while stopped"],
    "quarantine without a newer epoch": ["late proposal"],
    "truncated segment reported as damaged": ["zombie leader", "partition"],
    "finding stops the writes": ["damaged file", "kill"],
    "restart ignored": ["kill all"],
    "ISR member of any incarnation": ["late proposal"],
    "eligible forever": ["kill", "pause"],
    "logs not compared": ["power loss"],
    "replica without a log leads": ["lost files"],
    "suspect replica stays eligible": ["damage while stopped"],
}
MAX_SEEDS_PER_BUG = 400


@pytest.mark.slow
@pytest.mark.parametrize("seed", slow_but(range(6), range(50)))
def test_invariants_hold_and_cluster_recovers(seed: int) -> None:
    result = Simulation(seed).run()
    assert not result.problem, result.describe()
    assert result.faults and result.counts["acks"]


@pytest.mark.slow
def test_runs_compress_segments() -> None:
    assert any(Simulation(seed).run().counts.get("compressed segments") for seed in range(10))


@pytest.mark.slow
def test_run_is_deterministic_with_and_without_trace() -> None:
    first, second, untraced = Simulation(7, trace=True).run(), Simulation(7, trace=True).run(), Simulation(7).run()
    assert first == second and len(first.trace) > 100
    assert (untraced.events, untraced.faults) == (first.events, first.faults)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", MUTANTS)
def test_planted_bug_is_caught(name: str, find_seed: FindSeed) -> None:
    kinds = FAULTS_FOR_MUTANT[name]
    with planted(MUTANTS, name):
        failing = find_seed(
            lambda seed: Simulation(seed, kinds=kinds).run().violates_invariant(), range(MAX_SEEDS_PER_BUG)
        )
    assert not Simulation(failing, kinds=kinds).run().problem


@pytest.mark.slow
@pytest.mark.parametrize("seed", slow_but(range(4), range(15)))
def test_invariants_hold_while_the_schema_changes(seed: int) -> None:
    result = Simulation(seed, typed=True).run()
    assert not result.problem, result.describe()
    assert result.faults and result.counts["acks"] and result.counts["schema versions"] > 1


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", TYPED_MUTANTS)
def test_planted_bug_in_schema_changes_is_caught(name: str, find_seed: FindSeed) -> None:
    kinds = ["late metadata", "kill"]
    with planted(TYPED_MUTANTS, name):
        failing = find_seed(
            lambda seed: Simulation(seed, kinds=kinds, typed=True).run().problem, range(MAX_SEEDS_PER_BUG)
        )
    assert not Simulation(failing, kinds=kinds, typed=True).run().problem


@pytest.mark.slow
@pytest.mark.parametrize("seed", slow_but([3], range(1, 11)))
def test_invariants_hold_with_two_start_offsets(seed: int) -> None:
    result = Simulation(seed, tiered=True).run()
    assert not result.problem, result.describe()
    assert result.faults and result.counts["acks"] and result.counts["uploads"]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", TIERED_MUTANTS)
def test_planted_bug_in_tiering_is_caught(name: str, find_seed: FindSeed) -> None:
    with planted(TIERED_MUTANTS, name):
        failing = find_seed(
            lambda seed: Simulation(seed, tiered=True).run().violates_invariant(), range(MAX_SEEDS_PER_BUG)
        )
    assert not Simulation(failing, tiered=True).run().problem


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_two_faults_leave_each_acknowledged_record_readable_or_reported(seed: int) -> None:
    result = TwoFaults(seed).run()
    assert not result.problem, result.describe()
    assert len(result.faults) == 2 and result.counts["acks"]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", TWO_FAULT_MUTANTS)
def test_planted_bug_after_two_faults_is_caught(name: str, find_seed: FindSeed) -> None:
    # A replica that is absent during a power failure most often has the only copy of a record.
    kinds = ["power failure"] if name == "lost records truncated" else ["power failure", "reassignment"]
    with planted(TWO_FAULT_MUTANTS, name):
        failing = find_seed(
            lambda seed: TwoFaults(seed, kinds=kinds).run().violates_invariant(), range(MAX_SEEDS_PER_BUG)
        )
    assert not TwoFaults(failing, kinds=kinds).run().problem
