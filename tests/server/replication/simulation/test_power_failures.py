"""Random runs in which all machines lose power, with and without planted bugs in the journal."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.server.replication.simulation.mutants import POWER_FAILURE_MUTANTS
from tests.server.replication.simulation.power_failures import ACTIVITIES, PowerFailures
from tests.simulation.framework import planted, slow_but
from tests.simulation.pinned_seeds import FindSeed

# The violation that each bug causes, and the kinds of faults that make it likely.
EXPECTED = {
    "ack before the journal's sync": ("had synced", ["kill"]),
    "lap reused before its segments are synced": ("had synced", ["kill"]),
    "truncated batch replayed": ("has revived", ["deposed leader"]),
    "journal deleted while a log names it": ("is unusable", ["pool size change", "hanging log"]),
    "lost journal ignored": ("had synced", ["lost journal"]),
}
MAX_SEEDS_PER_BUG = 200


@pytest.mark.parametrize("seed", slow_but([1], range(12)))
def test_power_failures_lose_nothing_and_revive_nothing(seed: int) -> None:
    result = PowerFailures(seed).run()
    assert not result.problem, result.describe()
    assert result.counts["acks"]


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_power_fails_during_every_activity() -> None:
    counts: Counter[str] = Counter()
    for seed in range(200):
        result = PowerFailures(seed).run()
        assert not result.problem, result.describe()
        counts.update(result.counts)
    assert [activity for activity in ACTIVITIES if not counts[f"during {activity}"]] == []


@pytest.mark.slow
def test_run_is_deterministic_with_and_without_trace() -> None:
    first, second, untraced = (PowerFailures(1, trace).run() for trace in (True, True, False))
    assert first == second and len(first.trace) > 100
    assert (untraced.events, untraced.counts) == (first.events, first.counts)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", slow_but(list(EXPECTED)[:3], POWER_FAILURE_MUTANTS))
def test_planted_bug_is_caught(name: str, find_seed: FindSeed) -> None:
    violation, kinds = EXPECTED[name]
    with planted(POWER_FAILURE_MUTANTS, name):
        find_seed(lambda seed: violation in PowerFailures(seed, kinds=kinds).run().problem, range(MAX_SEEDS_PER_BUG))
