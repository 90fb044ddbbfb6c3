"""Simulated replicated partitions under faults: nothing is lost, everything converges; and planted bugs are caught."""

from __future__ import annotations

import gc
import weakref

import pytest

from tests.simulation.partitions.mutants import MUTANTS
from tests.simulation.partitions.simulation import FAULTS, OPERATIONS, Simulation
from tests.simulation.planting import planted
from tests.simulation.quick import slow_but, soak_but

SEEDS_A_TEST = 10
SEEDS_A_MUTANT = 120


def check(seed: int) -> None:
    result = Simulation(seed).run()
    assert not result.problem, result.describe()
    operations = result.counts["operations known"] + result.counts["unknown"]
    assert len(result.faults) >= FAULTS and operations >= OPERATIONS


@pytest.mark.parametrize("first", soak_but(range(40), range(0, 300, SEEDS_A_TEST)))
def test_whatever_happens_nothing_acked_is_lost_and_all_converges(first: int) -> None:
    for seed in range(first, first + SEEDS_A_TEST):
        check(seed)


@pytest.mark.parametrize("seed", [400147])
def test_what_failed_once(seed: int) -> None:
    """400147: the consumer asked a follower whose log had just been emptied to begin inside of a batch."""
    check(seed)


def test_records_that_a_disk_has_lost_are_not_lost_where_another_has_them() -> None:
    for seed in range(SEEDS_A_TEST):
        result = Simulation(seed, kinds=["lost records", "kill", "slow follower"]).run()
        assert not result.problem, result.describe()
        assert any("lost records" in fault for fault in result.faults)


def test_the_same_seed_is_the_same_run() -> None:
    first, second = Simulation(7, trace=True).run(), Simulation(7, trace=True).run()
    assert first.trace == second.trace and first.faults == second.faults


def test_a_run_that_is_over_does_not_stay_in_memory() -> None:
    simulation = Simulation(7)
    simulation.run()
    world = weakref.ref(simulation.world)
    del simulation
    gc.collect()
    assert world() is None


# The faults that bring a bug to light soonest; each is found by the usual mix of faults too, in more seeds.
KINDS = {
    "no epoch check on a follower": ["zombie leader", "pause", "late metadata"],
    "skipped flush": ["power loss"],
    "join without the epoch start": ["kill all", "slow follower", "kill", "cut"],
    "ack of a stale incarnation": ["late acks"],
    "refused addition forgotten": ["lost answers", "late metadata", "quick restart"],
    "member by its number": ["late acks", "delay"],
    "logs not compared": ["power loss"],
    "lost records not told": ["lost records"],
    "replaced process goes on": ["late registration"],
    "cut inside of a batch": ["zombie leader", "pause", "cut", "cut off from the coordinator"],
}


# The others take longer to be found.
QUICK = {"ack before replication", "shrunk ISR before it is committed", "lost records not told"}


@pytest.mark.parametrize("name", slow_but(QUICK, MUTANTS))
def test_planted_bugs_are_caught(name: str) -> None:
    kinds = KINDS.get(name, [])
    with planted(MUTANTS, name):
        results = (Simulation(seed, kinds=kinds).run() for seed in range(SEEDS_A_MUTANT))
        caught = next((result for result in results if result.problem), None)
    assert caught is not None, f"nothing catches: {name}"
    assert caught.problem.startswith("AssertionError"), "by an invariant, not because the planted code is out of date"
    assert not Simulation(caught.seed, kinds=kinds).run().problem, "without the bug that seed passes"
