"""The month draws every event, and its checker finds each kind of anomaly."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.chaos.month.audit import Audit, names_of
from tests.chaos.month.backup_space import BackupSpace
from tests.chaos.month.checker import Letter, Outcome, Sample, check_backup, check_growth, check_outcome, measure_growth
from tests.chaos.month.events import EVENTS, EXCLUSIVE, NIGHTS, draw_calendar
from tests.chaos.month.landing import Expectation
from tests.chaos.month.model_server import UNKNOWN_OUTAGE

pytestmark = pytest.mark.slow  # The modules import Ray.

ROWS = {str(number): "value" for number in range(20)}
EXPECTED = Expectation(ROWS, rides=21, malformed=1, rejected={"bad"})
CORRECT = Outcome(ROWS, priced=21, surplus_results=0, source_letters=1, letters=[Letter("price", "bad", "ValueError")])


def given_up(count: int, error: str) -> dict[str, Any]:
    names = list(ROWS)
    letters = [Letter("price", name, error) for name in names[:count]]
    return {"database": dict.fromkeys(names[count:], "value"), "letters": CORRECT.letters + letters}


def failed_document(name: str, database: dict[str, str]) -> dict[str, Any]:
    return {"database": database, "letters": [*CORRECT.letters, Letter("embed", name, UNKNOWN_OUTAGE)]}


@pytest.mark.parametrize(
    ("changes", "anomalies"),
    [
        ({}, []),
        (given_up(10, f"{UNKNOWN_OUTAGE} 3"), []),
        (given_up(11, f"{UNKNOWN_OUTAGE} 3"), ["premature dead letter"]),
        (given_up(1, "HTTP Error 429"), ["premature dead letter"]),
        ({"database": {}}, ["wrong rows"]),
        ({"database": {**ROWS, "0": "old value"}}, ["wrong rows"]),
        ({"database": {**ROWS, "deleted": "value"}}, ["wrong rows"]),
        ({**given_up(1, UNKNOWN_OUTAGE), "database": {**ROWS, "0": "garbage"}}, ["wrong rows"]),
        (failed_document("0", ROWS), []),
        (failed_document("0", {**ROWS, "0": "old value"}), ["wrong rows"]),
        (failed_document("deleted", {**ROWS, "deleted": "value"}), ["wrong rows"]),
        ({"surplus_results": 1}, ["wrong count"]),
        ({"priced": 22}, ["wrong count"]),
        ({"letters": CORRECT.letters * 2}, ["wrong letters"]),
        ({"source_letters": 0}, ["wrong letters"]),
    ],
)
def test_checker_compares_the_results_with_the_files(changes: dict[str, Any], anomalies: list[str]) -> None:
    assert list(check_outcome(EXPECTED, replace(CORRECT, **changes))) == anomalies


def test_checker_reports_a_leak_but_not_a_backlog() -> None:
    samples = []
    for day in range(1, 31):
        backlog = 40 << 20 if day > 27 else 0
        samples.append(Sample(day, {"disk": backlog, "leak": day << 21, "PartitionReplica": 1, "StageWorkerActor": 1}))
    assert list(check_growth(measure_growth(samples, 30))) == ["growth of leak"]


@pytest.mark.parametrize(
    ("backup", "anomalies"),
    [
        (BackupSpace(newest_bytes=30 << 20, instants=27), []),
        (BackupSpace(newest_bytes=33 << 20), ["size of the backup"]),
        (BackupSpace(garbage_bytes=4 << 20), ["garbage in the backup"]),
        (BackupSpace(instants=28), ["instants of the backup"]),
    ],
)
def test_checker_reports_a_backup_that_stays_beyond_its_limits(backup: BackupSpace, anomalies: list[str]) -> None:
    samples = [Sample(day, {"disk 0": 8 << 20}, backup if day > 21 else BackupSpace()) for day in range(1, 31)]
    assert list(check_backup(samples, 30)) == anomalies


def test_checker_reports_that_restarts_have_hidden_the_memory() -> None:
    samples = [Sample(day, {f"PartitionReplica {day}": 1}) for day in range(1, 31)]
    assert list(check_growth(measure_growth(samples, 30))) == ["unobserved memory"]


@pytest.mark.parametrize(
    ("days", "anomalies"),
    [([1, 2, 3], []), ([1, 3], []), ([1, 2, 2, 3], []), ([2, 3], ["paused group"]), ([1, 1, 2, 3], ["paused group"])],
)
def test_audit_excuses_only_the_day_before_a_loss_of_the_disks(days: list[int], anomalies: list[str]) -> None:
    audit = Audit(3)
    audit.uncertain_days = {2}
    audit.received = [name for day in days for name in names_of(day)]
    assert list(audit.check()) == anomalies


def test_every_month_has_all_events_and_nights() -> None:
    for seed in range(50):
        calendar = draw_calendar(seed, 30)
        assert calendar == draw_calendar(seed, 30)
        assert {event.name for day in calendar for event in day.events} == set(EVENTS)
        assert {day.night for day in calendar} == {None, *NIGHTS}
        for day in calendar:
            assert all(sum(event.name in names for event in day.events) <= 1 for names in EXCLUSIVE)
