"""Tests that the queue checker finds each anomaly in a handwritten history, and finds none in valid histories.

The times are in seconds. A lock lasts for four seconds.
"""

from __future__ import annotations

import msgspec
import pytest

from tests.chaos.history import NS_PER_S, Event
from tests.client.queue.chaos.queue_checker import KINDS, QUEUE, check


def event(time_s: float, process: str, name: str, *values: str) -> list[Event]:
    return [Event(round(time_s * NS_PER_S), process, name, values=list(values), group="g")]


def put(value: str, result: str = "ack") -> list[Event]:
    return [Event(0, "producer", name, value=value, group="g") for name in ("send", result)]


def receive(start_s: float, worker: str, value: str = "x", end_s: float | None = None) -> list[Event]:
    return event(start_s, worker, "receive") + event(end_s or start_s + 0.1, worker, "received", value)


def get(start_s: float, worker: str, value: str = "x") -> list[Event]:
    return event(start_s, worker, "get") + event(start_s + 0.1, worker, "removed", value)


def failed_get(start_s: float, worker: str) -> list[Event]:
    return event(start_s, worker, "get") + event(start_s + 0.1, worker, "get-unknown")


def acknowledge(start_s: float, worker: str, kind: str = "accept", result: str = "confirmed") -> list[Event]:
    return event(start_s, worker, kind, "x") + event(start_s + 0.1, worker, result)


def finish(start_s: float, worker: str) -> list[Event]:
    """Returns the events of a worker that receives the task and accepts it half a second later."""
    return receive(start_s, worker) + acknowledge(start_s + 0.5, worker)


def fail(start_s: float, worker: str, times: int) -> list[Event]:
    """Returns the events of a worker that receives the task and releases it once in each second."""
    events = []
    for number in range(times):
        events += receive(start_s + number, worker) + acknowledge(start_s + number + 0.5, worker, "release")
    return events


DEAD_LETTER = event(99, "final", "dead-letter", "x")
UNKNOWN = "acknowledgement-unknown"

# Each history follows a successful put of the task x.
VALID_HISTORIES = {
    "accepted": [finish(1, "a")],
    "removed by get": [get(1, "a")],
    "released and accepted": [receive(1, "a"), acknowledge(2, "a", "release"), finish(2.01, "b")],
    "rejected": [receive(1, "a"), acknowledge(2, "a", "reject"), DEAD_LETTER, DEAD_LETTER],
    "failed four times": [fail(1, "a", 4), DEAD_LETTER],
    "a killed worker may have received the last delivery": [fail(1, "a", 3), event(5, "b", "receive"), DEAD_LETTER],
    "a frozen worker may have missed the last delivery": [
        fail(1, "a", 3),
        event(5, "b", "receive") + event(10, "b", "received") + event(10.1, "b", "done"),
        DEAD_LETTER,
    ],
    "failed and unknown puts are missing": [finish(1, "a"), put("y", "fail"), put("z", "unknown")],
    "an unknown accept took effect": [receive(1, "a"), acknowledge(2, "a", result=UNKNOWN)],
    "an unknown accept had no effect": [receive(1, "a"), acknowledge(2, "a", result=UNKNOWN), finish(3, "b")],
    "killed during an accept": [receive(1, "a"), event(2, "a", "accept", "x")],
    "killed with a lock": [receive(1, "a"), acknowledge(1.5, "a", "renew"), finish(2, "b")],
    "killed during a get": [event(1, "a", "get")],
    "killed before a failed get put its item back": [failed_get(1, "a")],
    "a failed get put its item back": [failed_get(1, "a"), event(2, "a", "done"), get(3, "b")],
    "the lock expired": [receive(1, "a"), finish(5, "b"), acknowledge(7, "a", result="refused")],
    "a closed connection ended the lock": [
        receive(1, "a"),
        finish(2, "b"),
        event(3, "a", "accept", "x"),
        event(3.1, "a", "disconnected"),
        event(3.2, "a", "refused"),
    ],
    "the connection closed before the call returned": [
        event(1, "a", "receive"),
        event(1.1, "a", "disconnected"),
        event(1.2, "a", "received", "x"),
        finish(2, "b"),
        acknowledge(3, "a", result="refused"),
    ],
    "frozen while the lock expired": [
        receive(1, "a", end_s=8),
        receive(6, "b"),
        acknowledge(8.5, "a", result="refused"),
        acknowledge(9, "b"),
    ],
    "frozen until after another worker's accept": [finish(6, "b"), receive(1, "a", end_s=8)],
    "an unknown renewal does not extend the lock": [
        receive(1, "a"),
        acknowledge(3, "a", "renew", UNKNOWN),
        finish(5, "b"),
        acknowledge(6, "a", result="refused"),
    ],
}

INVALID_HISTORIES = {
    "lost-task": {
        "never delivered": [],
        "not delivered after its worker was killed": [receive(1, "a")],
        "not delivered after a release": [receive(1, "a"), acknowledge(2, "a", "release")],
        "not delivered after a refused accept": [receive(1, "a"), acknowledge(9, "a", result="refused")],
        "rejected without a dead letter": [receive(1, "a"), acknowledge(2, "a", "reject")],
        "delivered after an unknown put": [finish(1, "a"), put("y", "unknown"), receive(2, "a", "y")],
        "one killed get cannot remove two tasks": [put("y"), event(1, "a", "get")],
        "a killed receive removes nothing": [event(1, "a", "receive")],
        "a failed get did not put its item back": [failed_get(1, "a"), event(2, "a", "done")],
        "a killed get in another group": [[Event(0, "a", "get", group="other")]],
    },
    "double-lock": {
        "both locks were confirmed": [
            receive(1, "a"),
            event(2, "a", "disconnected"),
            receive(10, "b"),
            acknowledge(11, "b", "release"),
            acknowledge(12, "a"),
        ],
        "the lock ended early": [receive(1, "a"), finish(3, "b"), acknowledge(7, "a", result="refused")],
        "a renewed lock ended early": [
            receive(1, "a"),
            acknowledge(4, "a", "renew"),
            finish(6, "b"),
            acknowledge(7, "a", result="refused"),
        ],
        "an earlier disconnection explains nothing": [
            event(0.5, "a", "disconnected"),
            receive(1, "a"),
            finish(2, "b"),
            acknowledge(3, "a", result="refused"),
        ],
    },
    "repeat-after-ack": {
        "delivered after an accept": [finish(1, "a"), receive(2, "b")],
        "delivered to the same worker": [finish(1, "a"), receive(2, "a")],
        "delivered after a rejection": [receive(1, "a"), acknowledge(2, "a", "reject"), receive(3, "b"), DEAD_LETTER],
        "delivered after a get": [get(1, "a"), receive(2, "b")],
        "removed by two concurrent gets": [get(1, "a"), get(1, "b")],
    },
    "premature-dead-letter": {
        "never delivered": [DEAD_LETTER],
        "failed three times": [fail(1, "a", 3), DEAD_LETTER],
        "a worker was killed after the dead letter": [fail(1, "a", 3), event(100, "b", "receive"), DEAD_LETTER],
    },
    "client-error": {"an error is not retriable": [finish(1, "a"), event(2, "a", "error")]},
}


def kinds(history: list[list[Event]]) -> set[str]:
    return {anomaly.kind for anomaly in check(one for events in [put("x"), *history] for one in events)}


@pytest.mark.slow
@pytest.mark.parametrize("name", VALID_HISTORIES)
def test_valid_history_has_no_anomalies(name: str) -> None:
    assert kinds(VALID_HISTORIES[name]) == set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "name"), [(kind, name) for kind, cases in INVALID_HISTORIES.items() for name in cases]
)
def test_checker_finds_only_the_expected_anomaly(kind: str, name: str) -> None:
    assert kinds(INVALID_HISTORIES[kind][name]) == {kind}


def test_only_a_queue_accepts_a_late_result() -> None:
    history = put("x") + receive(1, "a") + receive(6, "b") + acknowledge(7, "a") + acknowledge(8, "b")
    assert {anomaly.kind for anomaly in check(history)} == {"double-lock", "repeat-after-ack"}
    assert not check(msgspec.structs.replace(recorded, group=QUEUE) for recorded in history)


def test_every_kind_of_anomaly_has_a_test_case() -> None:
    assert set(INVALID_HISTORIES) == set(KINDS)
