"""A pytest plugin that remembers the seed with which each test exposes its planted bug.

A change of the product can change the course of a run. A test whose seed no longer works searches for another one.
The summary of the run lists such tests, and the option `--pin-seeds` stores their new seeds.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

PATH = Path(__file__).with_suffix(".json")
# A test's report carries a new seed from a parallel worker to the main process.
NEW_SEED = "new_seed"

FindSeed = Callable[[Callable[[int], object], Sequence[int]], int]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--pin-seeds", action="store_true", help="Stores the seeds that have exposed the planted bugs.")


@pytest.fixture
def find_seed(request: pytest.FixtureRequest) -> FindSeed:
    """A function that returns a seed for which `exposes_bug` is true. It tries the pinned seed, and then `seeds`."""
    file, _, test = request.node.nodeid.partition("::")
    pinned = json.loads(PATH.read_text()).get(file, {}).get(test)

    def find(exposes_bug: Callable[[int], object], seeds: Sequence[int]) -> int:
        if pinned is not None and exposes_bug(pinned):
            return pinned
        for seed in seeds:
            if exposes_bug(seed):
                request.node.user_properties.append((NEW_SEED, seed))
                return seed
        pytest.fail(f"No seed in {seeds} exposes the planted bug. The pinned seed is {pinned}.")

    return find


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    pinned = json.loads(PATH.read_text())
    for report in terminalreporter.getreports("passed"):
        if (seed := dict(report.user_properties).get(NEW_SEED)) is not None:
            file, _, test = report.nodeid.partition("::")
            pinned.setdefault(file, {})[test] = seed
            terminalreporter.write_line(f"{report.nodeid} had to search for the seed {seed}, which --pin-seeds stores.")
    if config.getoption("pin_seeds"):
        PATH.write_text(json.dumps(pinned, indent=2, sort_keys=True) + "\n")
