"""Tests that the stage checker finds each anomaly in a handwritten history, and finds none in valid histories."""

from __future__ import annotations

import pytest

from tests.chaos.history import Event
from tests.pipelines.stages.chaos.stage_checker import AUDIT, KINDS, OUTPUT, REJECTION, Target, check
from tests.server.transactions.chaos import transaction_checker
from tests.server.transactions.chaos.transaction_checker import PLAIN_TOPIC

# The committed inputs, with their partitions and offsets. The transaction of the input "x" is aborted.
# In the target `OUTPUT`, only "a" and "b" share a key.
INPUTS = [(0, 0, "a"), (0, 1, "b"), (1, 0, "c"), (0, 2, "d")]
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


def read(target: Target, inputs: str, partition: int = 0, process: str = "final") -> Event:
    """Returns the read of one partition of a target, which has the results of these inputs in this order."""
    records = [(partition, offset, target.prefix + value) for offset, value in enumerate(inputs)]
    return Event(10, process, "read", records=records)


def results(inputs: str, process: str = "final") -> list[Event]:
    """Returns the same read for both targets."""
    return [read(OUTPUT, inputs, process=process), read(AUDIT, inputs, process=process)]


def operations(*steps: tuple[str, str]) -> list[Event]:
    """Returns correct results, and the events of operators. Each step is a process and an event."""
    events = [Event(20 + time, process, event) for time, (process, event) in enumerate(steps)]
    return results("abcd") + sorted(events, key=lambda event: event.process)


def letter(value: str, rejected: str) -> Event:
    return Event(10, "operator", "dead-letter", value=value, error=f"ValueError: {REJECTION}{rejected}")


def counted(records_out: int, dead_letters: int, resent: int) -> Event:
    counts = {"records_out": records_out, "dead_letters": dead_letters, "resent": resent}
    return Event(10, "operator", "counted", counts=counts)


BREAK = ("a.0", "deploy-broken")
STORED = ("a.0", "broken-stored")
VALID_HISTORIES = {
    "in order": [*results("abcd"), counted(8, 0, 0)],
    "partitions are interleaved": results("acbd"),
    "keys are interleaved": [read(OUTPUT, "dabc"), read(AUDIT, "abcd")],
    "keys are in two partitions": [read(OUTPUT, "ab"), read(OUTPUT, "cd", partition=1), read(AUDIT, "abcd")],
    "two readers": results("ab", process="reader") + results("abcd"),
    "a letter was resent": [*results("bcda"), letter("a", "a"), counted(8, 1, 1)],
    "a letter failed again": [*results("bcda"), letter("a", "a"), letter("a", "a"), counted(8, 2, 2)],
    "a broken class is rejected": operations(BREAK, ("a.0", "broken-rejected")),
    "a broken class follows a stop": operations(BREAK, ("b.0", "stop"), STORED),
    "a stop ends during the call": operations(("b.0", "stop"), BREAK, ("b.0", "deployed"), STORED),
}
INVALID_HISTORIES = {
    "no result in the first target": ("lost-result", [read(OUTPUT, "acd"), read(AUDIT, "abcd")]),
    "no result in the second target": ("lost-result", [read(OUTPUT, "abcd"), read(AUDIT, "acd")]),
    "a result vanished": ("lost-result", results("abcd", process="reader") + results("abc")),
    "a letter has no result": ("lost-result", [*results("bcd"), letter("a", "a")]),
    "two results in the first target": ("repeated-result", [read(OUTPUT, "abbcd"), read(AUDIT, "abcd")]),
    "two results in the second target": ("repeated-result", [read(OUTPUT, "abcd"), read(AUDIT, "abbcd")]),
    "a letter has two results": ("repeated-result", [*results("bacda"), letter("a", "a")]),
    "an aborted input": ("phantom-result", results("abcdx")),
    "swapped in the first target": ("reordered-result", [read(OUTPUT, "bacd"), read(AUDIT, "abcd")]),
    "swapped in the second target": ("reordered-result", [read(OUTPUT, "abcd"), read(AUDIT, "dabc")]),
    "a key is in two partitions": (
        "reordered-result",
        [read(OUTPUT, "a"), read(OUTPUT, "cbd", partition=1), read(AUDIT, "abcd")],
    ),
    "blamed for a neighbour": ("premature-dead-letter", [*results("abcd"), letter("a", "b")]),
    "only one target is counted": ("wrong-count", [*results("abcd"), counted(4, 0, 0)]),
    "a letter is counted twice": ("wrong-count", [*results("bcda"), letter("a", "a"), counted(8, 1, 2)]),
    "a broken class is accepted": ("harmful-deployment", operations(BREAK, ("a.0", "broken-accepted"))),
    "a broken class replaces the stage": ("harmful-deployment", operations(BREAK, STORED)),
    "a stop has ended before the call": (
        "harmful-deployment",
        operations(("b.0", "stop"), ("b.1", "deployed"), BREAK, STORED),
    ),
    "an operation failed": ("client-error", [*results("abcd"), Event(10, "operator", "error", error="StageFailed")]),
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
