"""Finds anomalies in the histories of a run. The names of the anomalies follow Jepsen's Kafka workload.

The checker assumes that values are unique and that the topic has no gaps in its offsets. An operation with an unknown
outcome may or may not have happened. `group_checker` has the checks for consumer groups.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from tests.chaos.group_checker import GROUP_KINDS, GroupChecker
from tests.chaos.history import FINAL_READER_PREFIX, Anomaly, Event, Position

KINDS = {
    "lost-write": "An acknowledged value was never read, although a later offset was.",
    "unseen": "An acknowledged value is missing from a final read.",
    "vanished": "A value that a consumer read is missing from a final read.",
    "inconsistent-offsets": "One offset has two values.",
    "duplicate": "One value is at two offsets.",
    "aborted-read": "A consumer read a value whose send definitely failed.",
    "phantom": "A consumer read a value that was never sent.",
    "non-monotonic-poll": "A consumer went backwards.",
    "poll-skip": "A consumer skipped offsets.",
    "non-monotonic-send": "A producer's acknowledged sends to a partition are out of order.",
    "consumer-error": "A consumer raised an error, or did not catch up after the faults.",
    **GROUP_KINDS,
}


def check(events: Iterable[Event]) -> list[Anomaly]:
    """Returns all anomalies. The events of each process must be in order."""
    values = _ValueChecker()
    polls = _PollChecker()
    groups: dict[str | None, GroupChecker] = defaultdict(GroupChecker)
    for event in events:
        values.add(event)
        polls.add(event)
        groups[event.group].add(event)
    anomalies = values.anomalies() + polls.anomalies()
    for name, group in groups.items():
        for anomaly in group.anomalies(values.acked):
            anomalies.append(Anomaly(anomaly.kind, f"group {name}: {anomaly.text}"))
    return anomalies


class _ValueChecker:
    """Compares the values that the producers sent with those that the consumers read.

    Attributes:
        acked: The position of each acknowledged value.
    """

    def __init__(self) -> None:
        self.acked: dict[str, Position] = {}
        self._acked_without_offset: list[str] = []
        self._sent: set[str] = set()
        self._sent_by_producer: dict[str, list[str]] = defaultdict(list)
        self._failures: dict[str, str] = {}  # The error of each value whose send definitely failed.
        self._read_positions: dict[str, set[Position]] = defaultdict(set)
        self._values_at: dict[Position, set[str]] = defaultdict(set)  # From both acknowledgements and reads.
        self._final_reads: dict[str, set[str]] = defaultdict(set)  # The values that each final reader received.
        self._highest_read_offsets: dict[int, int] = {}
        self._duplicate_acks: list[Anomaly] = []

    def add(self, event: Event) -> None:
        match event.event:
            case "send":
                assert event.value is not None
                self._sent.add(event.value)
                self._sent_by_producer[event.process].append(event.value)
            case "ack" if event.offset is None:
                assert event.value is not None
                self._acked_without_offset.append(event.value)
            case "ack":
                assert event.value is not None and event.partition is not None
                self._add_ack(event.value, Position(event.partition, event.offset))
            case "fail":
                assert event.value is not None
                self._failures[event.value] = event.error or ""
            case "read" | "processed":
                for partition, offset, value in event.records or ():
                    self._add_read(value, Position(partition, offset))
        if event.process.startswith(FINAL_READER_PREFIX):
            self._final_reads[event.process].update(value for _, _, value in event.records or ())

    def anomalies(self) -> list[Anomaly]:
        anomalies = self._locate_acks_without_offset()
        anomalies += self._duplicate_acks
        return [*anomalies, *self._missing_values(), *self._invalid_reads(), *self._reordered_sends()]

    def _locate_acks_without_offset(self) -> list[Anomaly]:
        """Gives each such acknowledgement the position at which its value was read, so that all checks apply to it."""
        anomalies = []
        for value in self._acked_without_offset:
            if value in self._read_positions:
                self._add_ack(value, min(self._read_positions[value]))
            else:
                anomalies.append(Anomaly("unseen", f"{value} was acknowledged, but no consumer read it"))
        return anomalies

    def _add_ack(self, value: str, position: Position) -> None:
        first = self.acked.setdefault(value, position)
        if first != position:
            self._duplicate_acks.append(Anomaly("duplicate", f"{value} was acknowledged at {first} and {position}"))
        self._values_at[position].add(value)

    def _add_read(self, value: str, position: Position) -> None:
        self._read_positions[value].add(position)
        self._values_at[position].add(value)
        highest = self._highest_read_offsets.get(position.partition, -1)
        self._highest_read_offsets[position.partition] = max(highest, position.offset)

    def _missing_values(self) -> list[Anomaly]:
        """Finds values that were acknowledged or read, and that a consumer should therefore have received."""
        anomalies = []
        # Without a final read, every acknowledged value is unseen.
        final_reads = self._final_reads or {"the final read": set()}
        for value, position in self.acked.items():
            acknowledged = f"{value} was acknowledged at {position}"
            highest_read = self._highest_read_offsets.get(position.partition, -1)
            if value not in self._read_positions and position.offset <= highest_read:
                anomalies.append(Anomaly("lost-write", f"{acknowledged}, but no consumer read it"))
            for reader, values in final_reads.items():
                if value not in values:
                    anomalies.append(Anomaly("unseen", f"{acknowledged}, but is missing from {reader}"))
        for value, positions in self._read_positions.items():
            for reader, values in self._final_reads.items():
                if value not in values and value not in self.acked:
                    text = f"{value} was read at {_format_positions(positions)}, but is missing from {reader}"
                    anomalies.append(Anomaly("vanished", text))
        return anomalies

    def _invalid_reads(self) -> list[Anomaly]:
        """Finds reads that contradict another read, an acknowledgement, or the outcome of a send."""
        anomalies = []
        for position, values in self._values_at.items():
            if len(values) > 1:
                anomalies.append(Anomaly("inconsistent-offsets", f"{position} holds {' and '.join(sorted(values))}"))
        for value, read_positions in self._read_positions.items():
            positions = set(read_positions)
            if value in self.acked:
                positions.add(self.acked[value])
            if len(positions) > 1:
                anomalies.append(Anomaly("duplicate", f"{value} is at {_format_positions(positions)}"))
            read = f"{value} was read at {_format_positions(read_positions)}"
            if value in self._failures:
                anomalies.append(Anomaly("aborted-read", f"{read}, but its send failed with {self._failures[value]}"))
            if value not in self._sent:
                anomalies.append(Anomaly("phantom", f"{read}, but was never sent"))
        return anomalies

    def _reordered_sends(self) -> list[Anomaly]:
        """Finds acknowledged values that do not follow their producer's previous value in the same partition."""
        anomalies = []
        for producer, values in self._sent_by_producer.items():
            previous_by_partition: dict[int, str] = {}
            for value in values:
                if value not in self.acked:
                    continue
                position = self.acked[value]
                previous = previous_by_partition.get(position.partition)
                if previous is not None and position.offset <= self.acked[previous].offset:
                    text = f"{producer} sent {previous} ({self.acked[previous]}) before {value} ({position})"
                    anomalies.append(Anomaly("non-monotonic-send", text))
                previous_by_partition[position.partition] = value
        return anomalies


class _PollChecker:
    """Checks that each consumer reads consecutive offsets without errors.

    A consumer may continue at another offset after an `assign`, and after a rebalance has assigned it the partition.
    """

    def __init__(self) -> None:
        self._anomalies: list[Anomaly] = []
        self._next_offsets: dict[str, dict[int, int]] = defaultdict(dict)  # By consumer and partition.

    def add(self, event: Event) -> None:
        match event.event:
            case "assign":
                offsets = event.offsets or {}
                self._next_offsets[event.process] = {int(partition): offset for partition, offset in offsets.items()}
            case "partitions-assigned":
                for partition in event.partitions or ():
                    self._next_offsets[event.process].pop(partition, None)
            case "read" | "processed":
                for partition, offset, value in event.records or ():
                    self._add_read(event.process, value, Position(partition, offset))
            case "error":
                self._anomalies.append(Anomaly("consumer-error", f"{event.process}: {event.error}"))

    def anomalies(self) -> list[Anomaly]:
        return self._anomalies

    def _add_read(self, consumer: str, value: str, position: Position) -> None:
        next_offsets = self._next_offsets[consumer]
        expected = next_offsets.get(position.partition, position.offset)
        if position.offset != expected:
            kind = "non-monotonic-poll" if position.offset < expected else "poll-skip"
            text = f"{consumer} expected offset {expected}, but received {value} at {position}"
            self._anomalies.append(Anomaly(kind, text))
        next_offsets[position.partition] = position.offset + 1


def _format_positions(positions: Iterable[Position]) -> str:
    return " and ".join(map(str, sorted(positions)))
