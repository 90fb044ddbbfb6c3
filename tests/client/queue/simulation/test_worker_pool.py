"""In a simulated queue, good items reach a healthy worker, and no item waits without a reason."""

from __future__ import annotations

import pytest

from tests.client.queue.simulation.mutants import WORKER_MUTANTS
from tests.client.queue.simulation.worker_pool import WorkerPool
from tests.simulation.framework import planted, soak_but

SEEDS_PER_MUTANT = 60

# The anomaly that each bug causes, and the workers that expose it in the fewest seeds.
EXPECTED = {
    "any worker gets a last delivery": ("good letter", ["raises and exits"]),
    "any worker gets the item of a dead one": ("good letter", ["dies"]),
    "a busy worker counts as absent": ("good letter", ["raises"]),
    "a worker that has left reserves items": ("idle wait", ["leaves", "dies"]),
    "a worker reserves what it gives back": ("idle wait", ["gives back"]),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", soak_but(range(8), range(200)))
def test_items_reach_a_healthy_worker_and_wait_only_for_a_reason(seed):
    result = WorkerPool(seed).run()
    assert not result.problem, result.describe()
    assert result.counts["deliveries"]


@pytest.mark.slow
@pytest.mark.parametrize("name", WORKER_MUTANTS)
def test_planted_bug_is_detected(name, find_seed):
    anomaly, kinds = EXPECTED[name]
    with planted(WORKER_MUTANTS, name):
        failing = find_seed(
            lambda seed: anomaly in WorkerPool(seed, kinds=kinds).run().problem, range(SEEDS_PER_MUTANT)
        )
    assert not WorkerPool(failing, kinds=kinds).run().problem
