"""Simulated consumer groups stay safe under faults and become stable afterwards, and planted bugs are detected."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import get_args

import pytest

from rayqueue.server.coordinator_runtime.shard import Event
from rayqueue.server.groups.coordinator import GroupEvent
from tests.server.groups.simulation.mutants import KAFKA_MUTANTS, MUTANTS, RARE, STUCK_MEMBER_MUTANTS
from tests.server.groups.simulation.simulation import MIN_COMMITS, MIN_FAULTS, Simulation
from tests.simulation.framework import planted, soak_but
from tests.simulation.pinned_seeds import FindSeed

SEEDS_PER_TEST = 6
KAFKA_SEEDS_PER_TEST = 3
SEEDS_PER_MUTANT = 40

# The faults that expose a bug in the fewest seeds.
FAULTS_FOR_MUTANT = {
    "offsets committed out of order": ["slow network", "lossy network"],
    "a zombie coordinator responds": ["zombie coordinator", "kill consumer"],
    "no ownership check on a commit": ["slow network", "lossy network", "add consumer", "kill consumer", "leave"],
    "state kept after a failed append": ["failing appends", "leave", "add consumer"],
    "the offsets log is not flushed": ["power failure"],
    "skipped fence": ["failing appends"],
    "failed append counts as committed": ["failing appends"],
    **dict.fromkeys(KAFKA_MUTANTS, ("stall streams", "change topics", "leave")),
    **dict.fromkeys(STUCK_MEMBER_MUTANTS, ("stop polling", "add consumer", "subscribe")),
}


@pytest.mark.slow
@pytest.mark.parametrize("first", soak_but((0,), range(0, 60, SEEDS_PER_TEST)))
def test_groups_are_safe_and_become_stable(first: int) -> None:
    for seed in range(first, first + SEEDS_PER_TEST):
        result = Simulation(seed).run()
        assert not result.problem, result.describe()
        assert len(result.faults) >= MIN_FAULTS and result.counts["commits"] >= MIN_COMMITS


@pytest.mark.slow
@pytest.mark.parametrize("first", soak_but((0,), range(0, 60, KAFKA_SEEDS_PER_TEST)))
def test_groups_with_kafka_consumers_are_safe_and_become_stable(first: int) -> None:
    seen: Counter[str] = Counter()
    for seed in range(first, first + KAFKA_SEEDS_PER_TEST):
        result = Simulation(seed, kafka=True).run()
        assert not result.problem, result.describe()
        seen += result.seen
    assert seen["commit of a ClassicConsumer"] and seen["commit of a Kip848Consumer"]


@pytest.mark.slow
def test_schedules_cover_all_events_and_effects() -> None:
    seen: Counter[str] = Counter()
    seen += Simulation(0, kinds=["failing appends", "black hole", "stall streams"]).run().seen
    seen += Simulation(1, kinds=["zombie coordinator", "pause coordinator", "kill coordinator"]).run().seen
    events = {event.__name__ for event in get_args(Event | GroupEvent)}
    events.remove("TransactionVerified")  # The transaction simulation covers it.
    assert events | {"Append", "Respond", "Push", "failed append", "compared"} <= seen.keys()


@pytest.mark.slow
def test_runs_are_deterministic() -> None:
    first, second, other = (Simulation(seed, trace=True).run() for seed in (144, 144, 27))
    assert first == second and len(first.trace) > 100
    assert first.trace != other.trace


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in MUTANTS if name not in RARE])
def test_planted_bug_is_detected(name: str, find_seed: FindSeed) -> None:
    simulation = partial(Simulation, kinds=FAULTS_FOR_MUTANT.get(name, []), kafka=name in KAFKA_MUTANTS)
    with planted(MUTANTS, name):
        failing = find_seed(lambda seed: simulation(seed).run().problem, range(SEEDS_PER_MUTANT))
    assert not simulation(failing).run().problem
