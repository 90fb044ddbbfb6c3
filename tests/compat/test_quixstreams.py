"""quixstreams computes windows and a join over the results of a stage, as the guide to stages shows."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.compat import install
from tests.compat.harness import run

pytestmark = pytest.mark.compat

EXAMPLES_DIR = Path(__file__).parents[2] / "examples"


def test_example_joins_each_closed_window_with_the_price_of_its_hour():
    environment = {**os.environ, "RAY_ADDRESS": "local"}
    result = run([install.quixstreams(), "windows_and_joins.py"], cwd=EXAMPLES_DIR, env=environment)
    assert result.stdout.splitlines() == [
        "kettle  09:00  count=2  score=1.0  price=30",
        "kettle  10:00  count=2  score=0.0  price=39",
        "lamp    09:00  count=2  score=0.5  price=45",
        "lamp    10:00  count=1  score=1.0  price=45",
    ]
