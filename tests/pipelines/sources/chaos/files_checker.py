"""Finds anomalies in the histories of the files workload."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from tests.chaos.history import Anomaly, Event, Position

KINDS = {
    "lost-row": "The target lacks a good row of a file.",
    "repeated-row": "The target has a row twice.",
    "phantom-row": "The target has a row that is bad, or that no file has.",
    "reordered-row": "The rows of a file are out of order in a partition.",
    "wrong-letters": "A bad row does not have exactly one dead letter, or something else has one.",
    "wrong-count": "The figures of the source or of a file differ from what was written.",
    "client-error": "An operation failed with an error that is not retriable.",
}


class _Run(NamedTuple):
    position: Position
    first_row: int
    last_row: int


@dataclass
class _File:
    """What was written to a file, and what the cluster has of it at the end. The rows count from 1."""

    rows: int = 0
    bad_rows: list[int] = field(default_factory=list)
    runs: list[_Run] = field(default_factory=list)
    letters: list[int] = field(default_factory=list)
    listed: dict[str, int] | None = None


def check(events: Sequence[Event]) -> list[Anomaly]:
    """Returns all anomalies."""
    files: dict[str | None, _File] = defaultdict(_File)
    figures = None
    anomalies = []
    for event in events:
        match event:
            case Event(event="written", counts={"rows": int(rows)}):
                files[event.value].rows = rows
                files[event.value].bad_rows = sorted(event.rows or ())
            case Event(event="rows", partition=int(partition), offset=int(offset), rows=[first_row, last_row]):
                files[event.value].runs.append(_Run(Position(partition, offset), first_row, last_row))
            case Event(event="dead-letter", rows=[row]):
                files[event.value].letters.append(row)
            case Event(event="listed"):
                files[event.value].listed = event.counts
            case Event(event="counted"):
                figures = event.counts
            case Event(event="error"):
                anomalies.append(Anomaly("client-error", f"{event.process}: {event.error}"))
    expected: Counter[str] = Counter()
    for name, file in files.items():
        anomalies += [Anomaly(kind, f"{name}: {text}") for kind, text in _check_file(file)]
        expected["records_in"] += file.rows
        expected["records_out"] += file.rows - len(file.bad_rows)
        expected["dead_letters"] += len(file.bad_rows)
        expected["failed_files"] += bool(file.bad_rows)
    if figures != dict(expected):
        anomalies.append(Anomaly("wrong-count", f"the source reports {figures} instead of {dict(expected)}"))
    return anomalies


def _check_file(file: _File) -> Iterator[tuple[str, str]]:
    """Yields the kind and the text of each anomaly of a file."""
    size = 1 + max([file.rows, *(run.last_row for run in file.runs)])
    is_good = np.zeros(size, bool)
    is_good[1 : file.rows + 1] = True
    is_good[file.bad_rows] = False
    copies = np.zeros(size, np.int32)
    for run in file.runs:
        copies[run.first_row : run.last_row + 1] += 1
    affected = {"lost-row": is_good & (copies == 0), "repeated-row": copies > 1, "phantom-row": ~is_good & (copies > 0)}
    for kind, is_affected in affected.items():
        rows = np.flatnonzero(is_affected)
        if rows.size:
            yield kind, f"{rows.size:,} rows between row {rows[0]} and row {rows[-1]}"
    for earlier, later in pairwise(sorted(file.runs)):
        if earlier.position.partition == later.position.partition and later.first_row < earlier.last_row:
            yield "reordered-row", f"row {later.first_row} at {later.position} follows row {earlier.last_row}"
    if sorted(file.letters) != file.bad_rows:
        yield "wrong-letters", f"the rows {file.bad_rows} are bad, but the rows {sorted(file.letters)} have letters"
    expected = {"rows": file.rows - len(file.bad_rows), "failed_rows": len(file.bad_rows)}
    if file.listed != expected:
        yield "wrong-count", f"the source lists it as finished with {file.listed} instead of {expected}"
