"""Tests that the transaction checker finds each anomaly in a handwritten history, and finds none in valid histories.

The times are in seconds. A transaction times out after six seconds.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.chaos.history import NS_PER_S, Event
from tests.server.transactions.chaos.transaction_checker import (
    COMPACTED_TOPIC,
    EXPIRING_TOPIC,
    KINDS,
    OUTPUT_TOPIC,
    PLAIN_TOPIC,
    check,
)

# The records that the histories use. The offset of a record is its position in this table.
RECORDS: dict[str, dict[str, Any]] = {
    "old": {"topic": COMPACTED_TOPIC, "key": "k"},
    "new": {"topic": COMPACTED_TOPIC, "key": "k"},
    "x": {"topic": EXPIRING_TOPIC},
    "y": {"topic": EXPIRING_TOPIC},
    "input": {"topic": PLAIN_TOPIC},
    "output": {"topic": OUTPUT_TOPIC, "source": "input"},
    "repeated": {"topic": OUTPUT_TOPIC, "source": "input"},
}
OFFSETS = {value: offset for offset, value in enumerate(RECORDS)}


def event(time_s: float, process: str, name: str, **fields: Any) -> list[Event]:
    return [Event(round(time_s * NS_PER_S), process, name, **fields)]


def init(start_s: float, process: str, end_s: float | None = None) -> list[Event]:
    return event(start_s, process, "init") + event(end_s or start_s + 0.1, process, "initialized")


def write(time_s: float, *values: str, process: str = "p.1") -> list[Event]:
    events = event(time_s, process, "begin")
    for value in values:
        events += event(time_s, process, "send", value=value, partition=0, **RECORDS[value])
        events += event(time_s, process, "ack", value=value, partition=0, offset=OFFSETS[value])
    return events


def commit(start_s: float, result: str = "committed", process: str = "p.1") -> list[Event]:
    return event(start_s, process, "commit") + event(start_s + 0.1, process, result)


def read(time_s: float, *values: str, process: str = "reader") -> list[Event]:
    return event(time_s, process, "read", records=[(0, OFFSETS[value], value) for value in values])


def final(*values: str, start_offset: int = 0) -> list[Event]:
    return read(98, *values, process="final") + event(99, "final", "done", offsets={"0": start_offset})


def fenced(time_s: float) -> list[Event]:
    return event(time_s, "p.1", "fenced", error="ProducerFenced")


XY = write(1, "x", "y")
INPUT = write(1, "input") + commit(2) + init(0, "stage.1")
ABORTED = event(2, "p.1", "aborted")
UNKNOWN = commit(2, "commit-unknown")


def process_input(time_s: float, value: str, result: str = "committed") -> list[Event]:
    return write(time_s, value, process="stage.1") + commit(time_s + 0.5, result, "stage.1")


# Each history follows the initialization of the producer p.1.
VALID_HISTORIES = {
    "committed": [XY, commit(2), read(3, "x"), final("x", "y")],
    "read before the confirmation": [XY, commit(2), read(2.05, "x"), final("x", "y")],
    "aborted": [XY, ABORTED, final()],
    "abandoned": [XY, final()],
    "an unknown commit took effect": [XY, UNKNOWN, final("x", "y")],
    "an unknown commit had no effect": [XY, UNKNOWN, final()],
    "killed during a commit": [XY, event(2, "p.1", "commit"), final("x", "y")],
    "compacted": [write(1, "old", "x"), commit(2), write(3, "new"), commit(4), final("new", "x")],
    "expired": [XY, commit(2), final("y", start_offset=OFFSETS["y"])],
    "processed once": [INPUT, process_input(3, "output"), final("input", "output")],
    "processed again after a failure": [
        INPUT,
        process_input(3, "output", "commit-failed"),
        process_input(4, "repeated"),
        final("input", "repeated"),
    ],
    "a fenced commit failed": [XY, init(2, "p.2"), commit(3, "commit-failed"), fenced(3.1), final()],
    "a commit overlapped with a successor's init": [XY, init(2, "p.2", 3), commit(2.5), final("x", "y")],
    "another transactional id": [XY, init(2, "q.1"), commit(3), final("x", "y")],
    "the order of two inits is unknown": [init(0.05, "p.2"), XY, commit(2), final("x", "y")],
    "fenced by the delayed init of a killed producer": [event(-1, "p.0", "init"), XY, fenced(2)],
}

INVALID_HISTORIES = {
    "aborted": ("dirty-read", [XY, ABORTED, read(3, "x")]),
    "failed": ("dirty-read", [XY, commit(2, "commit-failed"), final("x", "y")]),
    "abandoned": ("dirty-read", [XY, final("x", "y")]),
    "committed later": ("dirty-read", [XY, read(1.5, "x"), commit(2), final("x", "y")]),
    "never sent": ("dirty-read", [read(1, "x")]),
    "a confirmed commit is missing": ("torn-transaction", [XY, commit(2), final()]),
    "a part of an unknown commit": ("torn-transaction", [XY, UNKNOWN, final("y")]),
    "an unknown commit vanished": ("torn-transaction", [XY, UNKNOWN, read(3, "x", "y"), final()]),
    "replaced by an aborted record": (
        "torn-transaction",
        [write(1, "old"), commit(1.5), write(2, "new"), ABORTED, final()],
    ),
    "the older record of a key remains": ("torn-transaction", [write(1, "old", "new"), commit(2), final("old")]),
    "missing at the start offset": ("torn-transaction", [XY, commit(2), final(start_offset=OFFSETS["y"])]),
    "no output": ("torn-transaction", [INPUT, process_input(3, "output", "commit-failed"), final("input")]),
    "two outputs": (
        "torn-transaction",
        [INPUT, process_input(3, "output"), process_input(4, "repeated"), final("input", "output", "repeated")],
    ),
    "a confirmed zombie": ("zombie-write", [XY, init(2, "p.2"), commit(3)]),
    "an unconfirmed zombie": ("zombie-write", [XY, init(2, "p.2"), commit(3, "commit-unknown"), final("x", "y")]),
    "two offsets": ("duplicate", [XY, commit(2), event(3, "reader", "read", records=[(0, 50, "x")])]),
    "blocked": ("blocked-partition", [XY, event(99, "final", "blocked", error="chaos-0 at 0 of 2")]),
    "a fatal error": ("client-error", [XY, event(2, "p.1", "error", error="OutOfOrderSequence")]),
    "fenced without a successor": ("client-error", [XY, fenced(2), init(3, "p.2")]),
    "fenced by a predecessor": ("client-error", [init(-1, "p.0"), XY, fenced(2)]),
}


def kinds(parts: list[list[Event]], timeouts_are_fatal: bool = False) -> set[str]:
    events = [*init(0, "p.1"), *(one for part in parts for one in part)]
    return {anomaly.kind for anomaly in check(events, timeouts_are_fatal)}


@pytest.mark.slow
@pytest.mark.parametrize("name", VALID_HISTORIES)
def test_valid_history_has_no_anomaly(name: str) -> None:
    assert kinds(VALID_HISTORIES[name]) == set()


@pytest.mark.slow
@pytest.mark.parametrize("name", INVALID_HISTORIES)
def test_invalid_history_has_its_anomaly(name: str) -> None:
    kind, parts = INVALID_HISTORIES[name]
    assert kinds(parts) == {kind}


def test_every_kind_of_anomaly_has_a_history() -> None:
    assert {kind for kind, _ in INVALID_HISTORIES.values()} == set(KINDS)


def test_timeout_explains_a_fencing_only_for_clients_that_cannot_recover() -> None:
    assert kinds([XY, fenced(8)], timeouts_are_fatal=True) == set()
    assert kinds([XY, fenced(6)], timeouts_are_fatal=True) == {"client-error"}
    assert kinds([XY, fenced(8)]) == {"client-error"}
