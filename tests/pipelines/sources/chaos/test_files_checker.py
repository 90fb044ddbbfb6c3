"""Tests that the files checker finds each anomaly in a handwritten history, and finds none in valid histories."""

from __future__ import annotations

import pyarrow as pa
import pytest

from tests.chaos.history import Event
from tests.pipelines.sources.chaos.files_checker import KINDS, check
from tests.pipelines.sources.chaos.files_clients import Run, runs_in

FIGURES = {"records_in": 6, "records_out": 5, "dead_letters": 1, "failed_files": 1}


def history(
    partitions: tuple[str, ...] = ("12456",),
    letters: str = "3",
    listed_rows: int = 5,
    figures: dict[str, int] = FIGURES,
) -> list[Event]:
    """Returns the history of a file with six rows, of which the third is bad. Each digit is a row."""
    events = [Event(1, "files", "written", value="a", counts={"rows": 6}, rows=[3])]
    for partition, rows in enumerate(partitions):
        for offset, row in enumerate(map(int, rows)):
            events.append(Event(2, "operator", "rows", value="a", partition=partition, offset=offset, rows=[row, row]))
    events += [Event(3, "operator", "dead-letter", value="a", rows=[int(row)]) for row in letters]
    events.append(Event(4, "operator", "listed", value="a", counts={"rows": listed_rows, "failed_rows": 1}))
    return [*events, Event(5, "operator", "counted", counts=figures)]


INVALID_HISTORIES = {
    "the last row is missing": ("lost-row", history(("1245",))),
    "a row is in two partitions": ("repeated-row", history(("124", "456"))),
    "the bad row is in the target": ("phantom-row", history(("123456",))),
    "a row is beyond the file": ("phantom-row", history(("124567",))),
    "two rows are swapped": ("reordered-row", history(("12546",))),
    "a letter is missing": ("wrong-letters", history(letters="")),
    "a letter is repeated": ("wrong-letters", history(letters="33")),
    "a good row has a letter": ("wrong-letters", history(letters="34")),
    "the file has a wrong figure": ("wrong-count", history(listed_rows=4)),
    "the source has a wrong figure": ("wrong-count", history(figures=FIGURES | {"records_out": 6})),
    "the source has no figures": ("wrong-count", history()[:-1]),
    "an operation failed": ("client-error", [*history(), Event(6, "operator", "error", error="StageFailed")]),
}


@pytest.mark.parametrize("partitions", [("12456",), ("46", "125")])
def test_valid_history_has_no_anomaly(partitions: tuple[str, ...]) -> None:
    assert check(history(partitions)) == []


@pytest.mark.parametrize("name", INVALID_HISTORIES)
def test_invalid_history_has_its_anomaly(name: str) -> None:
    kind, events = INVALID_HISTORIES[name]
    assert {anomaly.kind for anomaly in check(events)} == {kind}


def test_every_kind_of_anomaly_has_a_history() -> None:
    assert {kind for kind, _ in INVALID_HISTORIES.values()} == KINDS.keys()


def test_run_ends_at_a_gap_at_another_file_and_at_another_partition() -> None:
    columns = {"file": list("aaabb"), "row": [1, 2, 4, 5, 6], "partition": [0, 0, 0, 0, 1], "offset": [0, 1, 2, 3, 0]}
    runs = [Run("a", 0, 0, 1, 2), Run("a", 0, 2, 4, 4), Run("b", 0, 3, 5, 5), Run("b", 1, 0, 6, 6)]
    assert list(runs_in(pa.table(columns))) == runs
