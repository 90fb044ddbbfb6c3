"""The checker of the restores finds each of its anomalies."""

from __future__ import annotations

import pytest

from tests.server.backup.chaos.restore_checker import Records, find_anomalies


def topics(*lives: int, receipts: int = 0) -> dict[str, Records]:
    """Returns the topics of two rows. `lives` has the life in which each finished row was processed."""
    squares = [{"id": row, "square": row * row, "first_life": life} for row, life in enumerate(lives)]
    return {
        "rows": [{"id": 0}, {"id": 1}],
        "squares": squares,
        "results": [{**record, "call": 0} for record in squares],
        "receipts": [{"id": number % 2, "call": 0} for number in range(receipts)],
    }


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, set()),
        ({"final": topics(0, 1) | {"receipts": [{"id": 0, "call": 0}, {"id": 1, "call": 1}]}}, {"lost"}),
        ({"final": topics(0, receipts=2)}, {"lost"}),
        ({"final": topics(0, 1, receipts=4)}, {"duplicate"}),
        ({"final": topics(0, 1, receipts=2) | {"results": topics(0, 1)["results"] * 2}}, {"duplicate"}),
        ({"final": topics(0, 1, receipts=2) | {"squares": topics(0, 0)["squares"]}}, {"wrong-result"}),
        ({"final": topics(1, 1, receipts=2)}, {"lost-progress"}),
        ({"final": topics(0, 0, receipts=2)}, {"no-rollback"}),
        ({"restored": topics(0, 1, receipts=2)}, {"idle"}),
    ],
)
def test_checker_finds_the_anomaly(changes, expected):
    first = {"backed-up": topics(0), "seen": topics(0, 0)}
    last = {"restored": topics(0), "final": topics(0, 1, receipts=3), **changes}
    assert find_anomalies(2, [first, last]).keys() == expected
