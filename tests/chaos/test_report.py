"""Tests the report of a run with handwritten rounds and histories."""

from __future__ import annotations

import json
from pathlib import Path

from tests.chaos.checker import KINDS, check
from tests.chaos.history import Event
from tests.chaos.nemesis import Round
from tests.chaos.report import Report

SECOND_NS = 1_000_000_000

# Three values are acknowledged after 1, 2 and 7 seconds, and the final read receives all of them.
HISTORY = [
    Event(0 * SECOND_NS, "producer", "send", value="v0"),
    Event(1 * SECOND_NS, "producer", "send", value="v1"),
    Event(2 * SECOND_NS, "producer", "send", value="v2"),
    Event(1 * SECOND_NS, "producer", "ack", value="v0", partition=0, offset=0),
    Event(2 * SECOND_NS, "producer", "ack", value="v1", partition=0, offset=1),
    Event(7 * SECOND_NS, "producer", "ack", value="v2", partition=0, offset=2),
    Event(9 * SECOND_NS, "final", "assign", offsets={"0": 0}),
    Event(9 * SECOND_NS, "final", "read", records=[(0, 0, "v0"), (0, 1, "v1"), (0, 2, "v2")]),
]


def make_round(fault: str, start_s: float, end_s: float, **result: str) -> Round:
    return Round(fault, start_s, int(start_s * SECOND_NS), end_s, int(end_s * SECOND_NS), **result)


def make_report(rounds: list[Round], history: list[Event]) -> Report:
    report = Report(seed=7, commit="abc", settings={}, anomaly_kinds=KINDS, rounds=rounds, recovery_s=1.5)
    report.add_histories(history, check(history))
    return report


def test_report_of_a_valid_run(tmp_path: Path) -> None:
    rounds = [
        make_round("kill-leader", 1.2, 1.8, target="replica 0 (pid 7)", evidence="killed 7"),
        make_round("", 2.0, 2.0),
        make_round("fill-disk", 2.1, 4.0, skip_reason="no disk"),
    ]
    report = make_report(rounds, HISTORY)
    assert report.valid

    report.write(tmp_path / "report.json")
    written = json.loads((tmp_path / "report.json").read_text())
    assert written["valid"]
    assert (written["seed"], written["rounds"], written["rounds_without_fault"]) == (7, 3, 1)
    assert written["anomalies"] == dict.fromkeys(KINDS, 0)
    assert [fault["evidence"] for fault in written["faults"]] == ["killed 7", ""]
    assert [fault["longest_ack_gap_s"] for fault in written["faults"]] == [1.0, 5.0]
    assert written["longest_ack_gap_s"] == 5.0
    assert written["operations"]["ack"] == 3
    assert written["operations"]["records read"] == 3

    text = str(report)
    assert "kill-leader: replica 0 (pid 7): killed 7" in text
    assert "fill-disk: skipped: no disk" in text
    assert text.endswith("PASSED")


def test_fault_without_an_effect_fails_the_run() -> None:
    report = make_report([make_round("kill-leader", 0.0, 0.0)], HISTORY)
    assert not report.valid
    assert "NO EFFECT" in str(report)


def test_problem_fails_the_run() -> None:
    report = make_report([], HISTORY)
    report.problems.append("The cluster did not recover.")
    assert not report.valid
    assert "PROBLEM  The cluster did not recover." in str(report)


def test_anomaly_fails_the_run() -> None:
    report = make_report([], [event for event in HISTORY if event.event != "read"])
    assert not report.valid
    assert report.to_dict()["anomalies"]["unseen"] == 3
    assert "v0 was acknowledged at 0/0, but is missing from final" in str(report)
    assert str(report).endswith("FAILED")
