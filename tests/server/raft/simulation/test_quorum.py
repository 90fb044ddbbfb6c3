"""Runs the Raft simulation, with and without planted bugs. `make soak` runs thousands of schedules."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import get_args

import pytest

from rayqueue.server.raft.messages import AnyMessage, Effect
from tests.server.raft.simulation.mutants import MUTANTS, RARE
from tests.server.raft.simulation.simulation import FAULTS, OPERATIONS, Simulation
from tests.simulation.framework import planted, soak_but
from tests.simulation.pinned_seeds import FindSeed

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[4]
BATCHES = 8
SEEDS = 25
# The number of schedules that must find a planted bug. Most bugs are found within the first dozen.
SEEDS_FOR_A_MUTANT = 150


@pytest.mark.parametrize("batch", soak_but((0, 4), range(BATCHES)))
def test_schedules(batch: int) -> None:
    for seed in range(batch * SEEDS, (batch + 1) * SEEDS):
        result = Simulation(seed).run()
        assert not result.problem, result.describe()
        counts = result.counts
        assert counts["nodes"] >= 3 and counts["operations known"] + counts["unknown"] >= OPERATIONS
        assert len(result.faults) >= FAULTS


def test_schedules_cover_all_effects_and_faults() -> None:
    seen: Counter[type] = Counter()
    faults: Counter[str] = Counter()
    for seed in range(40):
        result = Simulation(seed).run()
        seen += result.seen
        faults.update(line.split()[0] for line in result.faults)
    assert set(seen) == {*get_args(Effect), *get_args(AnyMessage)}
    assert min(seen.values()) >= 5, seen
    assert len(faults) >= 10, faults


@pytest.mark.parametrize("mutant", [name for name in MUTANTS if name not in RARE])
def test_planted_bugs_are_caught(mutant: str, find_seed: FindSeed) -> None:
    with planted(MUTANTS, mutant):
        find_seed(lambda seed: Simulation(seed).run().problem, range(1, SEEDS_FOR_A_MUTANT))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("mutant", RARE)
def test_rare_planted_bugs_are_caught(mutant: str, find_seed: FindSeed) -> None:
    with planted(MUTANTS, mutant):
        find_seed(lambda seed: Simulation(seed).run().problem, range(1, 1_000))


def test_schedule_is_deterministic() -> None:
    first, second, other = (Simulation(seed, trace=True).run() for seed in (7, 7, 8))
    assert first == second and len(first.trace) > 1_000
    assert first.trace != other.trace


def test_schedule_is_independent_of_hash_seed() -> None:
    printed = set()
    for hash_seed in ("1", "2"):
        environment = dict(os.environ, PYTHONHASHSEED=hash_seed, PYTHONPATH=str(ROOT))
        command = [sys.executable, "-m", "tests.simulation", "7", "--only", "quorum", "-v"]
        done = subprocess.run(command, cwd=ROOT, env=environment, timeout=50, capture_output=True, check=True)
        printed.add(done.stdout)
    assert len(printed) == 1 and len(printed.pop()) > 100_000


def test_failure_report_includes_reproduction_command() -> None:
    with planted(MUTANTS, "ack-before-fsync"):
        text = Simulation(3).run().describe()
    assert "FAILED at commit" in text and "acknowledges" in text
    assert "python -m tests.simulation 3 --only quorum -v" in text
