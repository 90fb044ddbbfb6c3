"""Tests that the checker finds each anomaly in a handwritten history, and finds none in valid histories."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import msgspec
import pytest

from tests.chaos.checker import KINDS, check
from tests.chaos.history import Event, Recorder, load


def send(value: str, process: str = "producer-0", partition: int | None = None) -> Event:
    return Event(0, process, "send", value=value, partition=partition)


def ack(value: str, partition: int, offset: int | None, process: str = "producer-0") -> Event:
    return Event(0, process, "ack", value=value, partition=partition, offset=offset)


def fail(value: str) -> Event:
    return Event(0, "producer-0", "fail", value=value, error="RecordTooLarge")


def unknown(value: str) -> Event:
    return Event(0, "producer-0", "unknown", value=value, error="DeliveryTimeout")


def assign(process: str = "consumer-0", **offsets: int) -> Event:
    return Event(0, process, "assign", offsets={name.removeprefix("p"): offset for name, offset in offsets.items()})


def read(*records: tuple[int, int, str], process: str = "consumer-0") -> Event:
    return Event(0, process, "read", records=list(records))


def final_read(*records: tuple[int, int, str], process: str = "final-0") -> list[Event]:
    return [assign(process, p0=0, p1=0), read(*records, process=process)]


def assigned(time: int, process: str, *partitions: int) -> Event:
    return Event(time, process, "partitions-assigned", partitions=list(partitions))


def committed(start: int, end: int, process: str, **offsets: int) -> list[Event]:
    """Returns the events of a successful commit."""
    by_partition = {name.removeprefix("p"): offset for name, offset in offsets.items()}
    return [
        Event(start, process, "commit", offsets=by_partition),
        Event(end, process, "committed", offsets=by_partition),
    ]


def processed(*records: tuple[int, int, str], process: str = "m") -> Event:
    return Event(0, process, "processed", records=list(records))


def in_group(group: str, *events: Event) -> list[Event]:
    return [msgspec.structs.replace(event, group=group) for event in events]


def kinds(events: Iterable[Event]) -> set[str]:
    return {anomaly.kind for anomaly in check(events)}


A, B, C = (0, 0, "a"), (0, 1, "b"), (1, 0, "c")
SENT = [send("a"), send("b"), send("c"), ack("a", 0, 0), ack("b", 0, 1), ack("c", 1, 0)]
READ = [assign(p0=0, p1=0), read(A, C), read(B)]

# Member m owns both partitions, processes all records, and commits twice.
GROUP = [assigned(0, "m", 0, 1), processed(A, B, C), *committed(1, 2, "m", p0=1), *committed(5, 8, "m", p0=2, p1=1)]

VALID_HISTORIES = {
    "a partition moves to another member and back": [
        *SENT,
        *READ,
        *GROUP,
        assigned(7, "n", 0),
        *committed(9, 10, "n", p0=2),
        assigned(11, "m", 0),
        *committed(12, 13, "m", p0=2),
        *final_read(A, B, C),
    ],
    "uncommitted records are processed again": [
        *SENT,
        *READ,
        assigned(0, "m", 0, 1),
        processed(A, B),
        Event(1, "m", "commit", offsets={"0": 2}),
        Event(2, "m", "commit-unknown", error="UnknownMember"),
        assigned(3, "n", 0, 1),
        processed(A, B, C, process="n"),
        *committed(4, 5, "n", p0=2, p1=1),
        *final_read(A, B, C),
    ],
    "the requests of two owners overlap without interleaving": [
        *SENT,
        *READ,
        *GROUP,
        assigned(2, "n", 0),
        *committed(3, 6, "n", p0=2),
        *final_read(A, B, C),
    ],
    "a member reads again after a rebalance": [
        *SENT,
        *GROUP,
        assigned(9, "m", 0),
        processed(A, B),
        *final_read(A, B, C),
    ],
    "groups commit independently": [
        *SENT,
        *GROUP,
        *in_group("other", assigned(2, "n", 0, 1), processed(A, B, C, process="n"), *committed(3, 4, "n", p0=0)),
        *final_read(A, B, C),
    ],
    "all values are acknowledged and read": [*SENT, *READ, *final_read(A, B, C)],
    "an empty history": [],
    "acknowledgements arrive out of order": [*SENT[:3], *reversed(SENT[3:]), *READ, *final_read(A, B, C)],
    "an acknowledgement has no offset": [*SENT[:3], ack("a", 0, None), *SENT[4:], *READ, *final_read(A, B, C)],
    "a consumer rewinds": [*SENT, *READ, assign(p0=0), read(A, B), *final_read(A, B, C)],
    "a consumer without a start offset starts anywhere": [
        *SENT,
        assign(),
        read(B),
        *final_read(A, B, C),
    ],
    "a send with an unknown outcome was written": [
        *SENT,
        send("u"),
        unknown("u"),
        *READ,
        read((0, 2, "u")),
        *final_read(A, B, C, (0, 2, "u")),
    ],
    "a send with an unknown outcome was not written": [*SENT, send("u"), unknown("u"), *READ, *final_read(A, B, C)],
    "a send without an outcome was written": [*SENT, send("u"), *READ, *final_read(A, B, C, (1, 1, "u"))],
    "a failed send was not written": [*SENT, send("f"), fail("f"), *READ, *final_read(A, B, C)],
    "only the final read sees the last value": [
        *SENT,
        send("d"),
        ack("d", 1, 1),
        *READ,
        *final_read(A, B, C, (1, 1, "d")),
    ],
    "two final reads": [*SENT, *READ, *final_read(A, B, C), *final_read(C, A, B, process="final-1")],
    "the sends of two producers interleave": [
        send("x", "producer-1"),
        *SENT,
        ack("x", 0, 2, "producer-1"),
        *final_read(A, B, C, (0, 2, "x")),
    ],
}

INVALID_HISTORIES = {
    "lost-write": {
        "a later offset was read": [
            *SENT,
            assign(),
            read(B, C),
            *final_read(A, B, C)[:1],
            read(B, C, process="final-0"),
        ],
        "the highest offset read has another value": [*SENT[:4], *final_read((0, 0, "z"))],
    },
    "unseen": {
        "the last value is missing": [*SENT, *READ, *final_read(A, C)],
        "only an earlier consumer read the value": [*SENT, *READ, *final_read(B, C)],
        "one of two final reads misses a value": [
            *SENT,
            *READ,
            *final_read(A, B, C),
            *final_read(A, B, process="final-1"),
        ],
        "a final read is empty": [*SENT, *READ, *final_read(A, B, C), assign("final-1", p0=0, p1=0)],
        "there is no final read": [*SENT, *READ],
        "a value without an offset is never read": [*SENT, send("d"), ack("d", 1, None), *final_read(A, B, C)],
        "a value without an offset is lost later": [send("a"), ack("a", 0, None), assign(), read(A), *final_read()],
    },
    "vanished": {
        "an unacknowledged value was read and then lost": [
            send("u"),
            unknown("u"),
            *SENT,
            *READ,
            read((1, 1, "u")),
            *final_read(A, B, C),
        ]
    },
    "inconsistent-offsets": {
        "two consumers disagree": [
            *SENT,
            send("d"),
            *READ,
            read((1, 0, "d"), process="consumer-1"),
            *final_read(A, B, C),
        ],
        "an acknowledgement and a consumer disagree": [
            *SENT,
            send("d"),
            ack("d", 1, 0),
            *READ,
            *final_read(A, B, C, (1, 1, "d")),
        ],
        "two acknowledgements disagree": [*SENT, send("d"), ack("d", 0, 1), *final_read(A, B, C)],
    },
    "duplicate": {
        "read at two offsets": [*SENT, *READ, *final_read(A, B, C, (0, 2, "a"))],
        "read in two partitions": [*SENT, *READ, *final_read(A, B, C, (1, 1, "a"))],
        "acknowledged and read at different offsets": [*SENT[:3], ack("a", 0, 7), *final_read(A)],
        "acknowledged at two offsets": [*SENT, ack("a", 0, 2), *final_read(A, B, C)],
    },
    "aborted-read": {"a failed send is read": [*SENT, send("f"), fail("f"), *READ, *final_read(A, B, C, (1, 1, "f"))]},
    "phantom": {"no producer sent the value": [*SENT, *READ, *final_read(A, B, C, (1, 1, "z"))]},
    "non-monotonic-poll": {
        "an earlier record is read again": [*SENT, *READ, read(A), *final_read(A, B, C)],
        "a member goes back without a rebalance": [*SENT, *GROUP, processed(B), *final_read(A, B, C)],
        "the last record is read again": [*SENT, *READ, read(B), *final_read(A, B, C)],
        "within one poll": [*SENT, assign(p0=0), read(A, B, A), *final_read(A, B, C)],
        "before the assigned offset": [*SENT, assign(p0=1), read(A), *final_read(A, B, C)],
    },
    "poll-skip": {
        "within one poll": [*SENT, send("d"), assign(p0=0), read(A, (0, 2, "d")), *final_read(A, B, C, (0, 2, "d"))],
        "between polls": [
            *SENT,
            send("d"),
            assign(p0=0),
            read(A),
            read((0, 2, "d")),
            *final_read(A, B, C, (0, 2, "d")),
        ],
        "at the assigned offset": [*SENT, assign(p0=0), read(B), *final_read(A, B, C)],
        "in the final read": [*SENT, *READ, *final_read(B, C)],
    },
    "non-monotonic-send": {
        "a later send has a lower offset": [
            *SENT[:2],
            ack("a", 0, 1),
            ack("b", 0, 0),
            *final_read((0, 0, "b"), (0, 1, "a")),
        ],
    },
    "two-owners": {
        "a member commits between two commits of another member": [
            *SENT,
            *READ,
            *GROUP,
            assigned(2, "n", 0),
            *committed(3, 4, "n", p0=2),
            *final_read(A, B, C),
        ],
    },
    "offset-regression": {
        "the next owner commits a lower offset": [
            *SENT,
            *READ,
            *GROUP,
            assigned(9, "n", 0),
            *committed(9, 10, "n", p0=1),
            *final_read(A, B, C),
        ],
        "the same owner commits a lower offset": [
            *SENT,
            *READ,
            *GROUP,
            *committed(9, 10, "m", p1=0),
            *final_read(A, B, C),
        ],
    },
    "unprocessed": {
        "the group skips a record": [*SENT, *READ, assigned(0, "m", 0, 1), processed(A, C), *final_read(A, B, C)],
        "one of two groups processes nothing": [
            *SENT,
            *GROUP,
            *in_group("other", assigned(0, "n", 0, 1)),
            *final_read(A, B, C),
        ],
    },
    "consumer-error": {
        "a consumer raises an error": [*SENT, *READ, Event(0, "consumer-0", "error", error="x"), *final_read(A, B, C)]
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("name", VALID_HISTORIES)
def test_valid_history_has_no_anomalies(name: str) -> None:
    assert check(VALID_HISTORIES[name]) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "name"), [(kind, name) for kind, cases in INVALID_HISTORIES.items() for name in cases]
)
def test_checker_finds_anomaly(kind: str, name: str) -> None:
    found = kinds(INVALID_HISTORIES[kind][name])
    assert kind in found
    assert found <= set(KINDS)


def test_every_kind_of_anomaly_has_a_test_case() -> None:
    assert set(INVALID_HISTORIES) == set(KINDS)


def test_load_returns_recorded_events_and_skips_a_torn_line(tmp_path: Path) -> None:
    path = tmp_path / "producer-0.jsonl"
    recorder = Recorder(path, "producer-0")
    recorder.add("send", value="a", partition=1)
    recorder.add("ack", value="a", partition=1, offset=0)
    recorder.add("read", records=[(1, 0, "a")])
    with path.open("ab") as file:
        file.write(b'{"time":1,"process":"producer-0","ev')  # The client was killed during this write.
    events = list(load([path]))
    assert [event.event for event in events] == ["send", "ack", "read"]
    assert events[1].offset == 0 and events[2].records == [(1, 0, "a")]
    assert events[0].time < events[1].time
    assert check([*events, *final_read((1, 0, "a"))]) == []
