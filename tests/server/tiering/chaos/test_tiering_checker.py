"""Tests the checks of tiered storage with handwritten histories."""

from __future__ import annotations

import pytest

from tests.chaos.history import Event
from tests.server.tiering.chaos.tiering_checker import check


@pytest.mark.parametrize(("local_start", "kinds"), [(5, []), (6, ["early-deletion"])])
def test_disk_may_start_only_where_the_store_has_all_earlier_records(local_start: int, kinds: list[str]) -> None:
    history = [
        Event(0, "store", "stored", partition=0, offset=5),
        Event(1, "store", "stored", partition=1, offset=9),
        Event(2, "store", "local-start", partition=0, offset=local_start),
    ]
    assert [anomaly.kind for anomaly in check(history)] == kinds


def test_file_that_was_not_deleted_is_an_orphan() -> None:
    assert [anomaly.kind for anomaly in check([Event(0, "store", "orphan", value="a.parquet")])] == ["orphan"]
