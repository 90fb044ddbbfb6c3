"""Tests that the stage checker finds each anomaly in a handwritten history, and finds none in valid histories."""

from __future__ import annotations

import pytest

from tests.chaos import transaction_checker
from tests.chaos.history import Event
from tests.chaos.stage_checker import KINDS, REJECTION, RESULT_PREFIX, check
from tests.chaos.transaction_checker import PLAIN_TOPIC

# The committed inputs, with their partitions and offsets. The transaction of the input "x" is aborted.
INPUTS = [(0, 0, "a"), (0, 1, "b"), (1, 0, "c")]
INPUT_EVENTS = [
    Event(1, "p.1", "init"),
    Event(2, "p.1", "initialized"),
    Event(3, "p.1", "begin"),
    *(Event(4, "p.1", "send", value=value, topic=PLAIN_TOPIC) for _, _, value in INPUTS),
    Event(5, "p.1", "commit"),
    Event(6, "p.1", "committed"),
    Event(7, "p.1", "begin"),
    Event(8, "p.1", "send", value="x", topic=PLAIN_TOPIC),
    Event(9, "p.1", "aborted"),
    Event(10, "final", "read", records=INPUTS),
    Event(11, "final", "done", offsets={}),
]


def results(inputs: str, partition: int = 0, process: str = "final") -> Event:
    """Returns the read of one partition of the target, which has the results of these inputs in this order."""
    records = [(partition, offset, RESULT_PREFIX + value) for offset, value in enumerate(inputs)]
    return Event(10, process, "read", records=records)


def letter(value: str, rejected: str) -> Event:
    return Event(10, "operator", "dead-letter", value=value, error=f"ValueError: {REJECTION}{rejected}")


def counted(records_out: int, dead_letters: int, resent: int) -> Event:
    counts = {"records_out": records_out, "dead_letters": dead_letters, "resent": resent}
    return Event(10, "operator", "counted", counts=counts)


VALID_HISTORIES = {
    "in order": [results("abc"), counted(3, 0, 0)],
    "partitions are interleaved": [results("acb")],
    "two readers": [results("ab", process="reader"), results("abc")],
    "a letter was resent": [results("bca"), letter("a", "a"), counted(3, 1, 1)],
    "a letter failed again": [results("bca"), letter("a", "a"), letter("a", "a"), counted(3, 2, 2)],
}
INVALID_HISTORIES = {
    "no result": ("lost-result", [results("ac")]),
    "a result vanished": ("lost-result", [results("abc", process="reader"), results("ab")]),
    "a letter has no result": ("lost-result", [results("bc"), letter("a", "a")]),
    "two results": ("repeated-result", [results("abbc")]),
    "a letter has two results": ("repeated-result", [results("baca"), letter("a", "a")]),
    "an aborted input": ("phantom-result", [results("abcx")]),
    "swapped": ("reordered-result", [results("bac")]),
    "in two partitions": ("reordered-result", [results("a"), results("cb", partition=1)]),
    "blamed for a neighbour": ("premature-dead-letter", [results("abc"), letter("a", "b")]),
    "a result is not counted": ("wrong-count", [results("abc"), counted(2, 0, 0)]),
    "a letter is counted twice": ("wrong-count", [results("bca"), letter("a", "a"), counted(3, 1, 2)]),
    "an operation failed": ("client-error", [results("abc"), Event(10, "operator", "error", error="StageFailed")]),
}


@pytest.mark.parametrize("name", VALID_HISTORIES)
def test_valid_history_has_no_anomaly(name: str) -> None:
    assert check(INPUT_EVENTS + VALID_HISTORIES[name]) == []


@pytest.mark.slow
@pytest.mark.parametrize("name", INVALID_HISTORIES)
def test_invalid_history_has_its_anomaly(name: str) -> None:
    kind, events = INVALID_HISTORIES[name]
    assert {anomaly.kind for anomaly in check(INPUT_EVENTS + events)} == {kind}


def test_every_kind_of_anomaly_has_a_history() -> None:
    assert {kind for kind, _ in INVALID_HISTORIES.values()} >= KINDS.keys() - transaction_checker.KINDS.keys()
