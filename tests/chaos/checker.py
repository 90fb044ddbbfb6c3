"""Finds anomalies in the histories of a run. The names of the anomalies follow Jepsen's Kafka workload.

The checker assumes that values are unique and that the topic has no gaps in its offsets. An operation with an unknown
outcome may or may not have happened. `group_checker` has the checks for consumer groups.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from tests.chaos.group_checker import GROUP_KINDS, GroupChecker
from tests.chaos.history import FINAL, Anomaly, Event

KINDS = {
    "lost-write": "An acknowledged value was never read, although a later offset was.",
    "unseen": "An acknowledged value is missing from a final read.",
    "vanished": "A value that a consumer read is missing from a final read.",
    "inconsistent-offsets": "One offset has two values.",
    "duplicate": "One value is at two offsets.",
    "aborted-read": "A consumer read a value whose send definitely failed.",
    "phantom": "A consumer read a value that was never sent.",
    "nonmonotonic-poll": "A consumer went backwards.",
    "poll-skip": "A consumer skipped offsets.",
    "nonmonotonic-send": "A producer's acknowledged sends to a partition are out of order.",
    "consumer-error": "A consumer raised an error, or did not catch up after the faults.",
    **GROUP_KINDS,
}

Place = tuple[int, int]  # partition, offset


@dataclass
class _Seen:
    """The sends and reads of all histories."""

    sent: set[str] = field(default_factory=set)
    order: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    acked: dict[str, Place] = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)
    read_at: dict[str, set[Place]] = field(default_factory=lambda: defaultdict(set))
    values: dict[Place, set[str]] = field(default_factory=lambda: defaultdict(set))
    final: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    highest: dict[int, int] = field(default_factory=dict)


def check(events: Iterable[Event]) -> list[Anomaly]:
    """Returns all anomalies. The events of each process must be in order."""
    seen = _Seen()
    found: list[Anomaly] = []
    polls = _Polls(found)
    groups: dict[str | None, GroupChecker] = defaultdict(GroupChecker)
    for event in events:
        _collect(seen, event, found)
        polls.take(event)
        groups[event.group].take(event)
    found += _writes(seen) + _reads(seen) + _sends(seen)
    for name, group in groups.items():
        found += [Anomaly(one.kind, f"group {name}: {one.text}") for one in group.anomalies(seen.acked)]
    return found


def _collect(seen: _Seen, event: Event, found: list[Anomaly]) -> None:
    value = event.value
    match event.event:
        case "send":
            assert value is not None
            seen.sent.add(value)
            seen.order[event.process].append(value)
        case "ack":
            assert value is not None and event.partition is not None and event.offset is not None
            place = (event.partition, event.offset)
            if seen.acked.setdefault(value, place) != place:
                found.append(Anomaly("duplicate", f"{value} is acked at {seen.acked[value]} and at {place}"))
            seen.values[place].add(value)
        case "fail":
            assert value is not None
            seen.failed[value] = event.error or ""
        case "read" | "handled":
            for partition, offset, one in event.records or ():
                seen.read_at[one].add((partition, offset))
                seen.values[partition, offset].add(one)
                seen.highest[partition] = max(offset, seen.highest.get(partition, -1))
        case "error":
            found.append(Anomaly("consumer-error", f"{event.process}: {event.error}"))
    if event.process.startswith(FINAL):
        seen.final[event.process].update(one for _, _, one in event.records or ())


class _Polls:
    """Checks that each consumer reads consecutive offsets, except after an `assign` or a rebalance of a partition."""

    def __init__(self, found: list[Anomaly]) -> None:
        self._found = found
        self._next: dict[str, dict[int, int]] = {}

    def take(self, event: Event) -> None:
        if event.event == "assign":
            self._next[event.process] = {int(p): offset for p, offset in (event.offsets or {}).items()}
        elif event.event == "given":
            for partition in event.offsets or ():
                self._next.get(event.process, {}).pop(int(partition), None)
        elif event.event in ("read", "handled"):
            position = self._next.setdefault(event.process, {})
            for partition, offset, value in event.records or ():
                expected = position.get(partition, offset)
                where = f"{event.process} at {partition}/{expected} is given {partition}/{offset} ({value})"
                if offset < expected:
                    self._found.append(Anomaly("nonmonotonic-poll", where))
                elif offset > expected:
                    self._found.append(Anomaly("poll-skip", where))
                position[partition] = offset + 1


def _writes(seen: _Seen) -> list[Anomaly]:
    found = []
    for value, (partition, offset) in seen.acked.items():
        if value not in seen.read_at and offset <= seen.highest.get(partition, -1):
            found.append(Anomaly("lost-write", f"{value}, acked at {partition}/{offset}"))
        found += [
            Anomaly("unseen", f"{value}, acked at {partition}/{offset}, is not read by {process}")
            for process, values in (seen.final or {"anybody": set()}).items()
            if value not in values
        ]
    for value, places in seen.read_at.items():
        found += [
            Anomaly("vanished", f"{value}, read at {_places(places)}, is not read by {process}")
            for process, values in seen.final.items()
            if value not in values and value not in seen.acked
        ]
    return found


def _reads(seen: _Seen) -> list[Anomaly]:
    found = []
    for place, values in seen.values.items():
        if len(values) > 1:
            found.append(Anomaly("inconsistent-offsets", f"{_places({place})} holds {' and '.join(sorted(values))}"))
    for value, read in seen.read_at.items():
        places = read | ({seen.acked[value]} if value in seen.acked else set())
        if len(places) > 1:
            found.append(Anomaly("duplicate", f"{value} stands at {_places(places)}"))
        if value in seen.failed:
            found.append(Anomaly("aborted-read", f"{value} failed ({seen.failed[value]}), read at {_places(read)}"))
        if value not in seen.sent:
            found.append(Anomaly("phantom", f"{value}, read at {_places(read)}"))
    return found


def _sends(seen: _Seen) -> list[Anomaly]:
    found = []
    for process, values in seen.order.items():
        last: dict[int, tuple[int, str]] = {}
        for value in values:
            if value not in seen.acked:
                continue
            partition, offset = seen.acked[value]
            before, other = last.get(partition, (-1, ""))
            if offset <= before:
                where = f"{other} at {partition}/{before}, then {value} at {partition}/{offset}"
                found.append(Anomaly("nonmonotonic-send", f"{process} sent {where}"))
            last[partition] = (offset, value)
    return found


def _places(places: Iterable[Place]) -> str:
    return " and ".join(f"{partition}/{offset}" for partition, offset in sorted(places))
