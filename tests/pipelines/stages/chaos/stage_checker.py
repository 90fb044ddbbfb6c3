"""Finds anomalies in the histories of the stage workload.

For each input, the stage's function writes one result to each of the `TARGETS`. The transaction checker judges all
other records, so this module can rely on the inputs that the final readers have received.
"""

from __future__ import annotations

import math
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from tests.chaos.history import FINAL_READER_PREFIX, Anomaly, Event, Position
from tests.server.transactions.chaos import transaction_checker
from tests.server.transactions.chaos.transaction_checker import OUTPUT_TOPIC, PLAIN_TOPIC

KINDS = {
    "lost-result": "An input has no result in a target, although all dead letters were resent.",
    "repeated-result": "An input has results at two offsets of a target.",
    "phantom-result": "A result belongs to no committed input.",
    "reordered-result": "The results of a key are out of order, and neither record was a dead letter.",
    "premature-dead-letter": "The stage gave up a record for which its function had not failed.",
    "wrong-count": "The stage's numbers of results and dead letters differ from its topics.",
    "harmful-deployment": "A class that cannot be constructed replaced a running stage, or map_topic reported success.",
    **transaction_checker.KINDS,
}

AUDIT_TOPIC = "audit"
# The function's error for a record consists of this text and the record's value.
REJECTION = "The model rejects "


class Target(NamedTuple):
    """A topic for the results. A key belongs to one partition of the source, so its results have a defined order."""

    topic: str
    keys_per_partition: int

    @property
    def prefix(self) -> str:
        """The value of a result consists of this text and the value of its input."""
        return f"{self.topic}-of-"

    def key_of(self, value: str, partition: int) -> str:
        """Returns the key of the result for the input with this value and this partition."""
        return f"{partition}-{zlib.crc32(value.encode()) % self.keys_per_partition}"


# The first target spreads a source partition over several partitions. The second one shows its complete order.
OUTPUT = Target(OUTPUT_TOPIC, keys_per_partition=2)
AUDIT = Target(AUDIT_TOPIC, keys_per_partition=1)
TARGETS = (OUTPUT, AUDIT)


def check(events: Sequence[Event]) -> list[Anomaly]:
    """Returns all anomalies. The events of each process must be in order."""
    checker = _Checker()
    prefixes = tuple(target.prefix for target in TARGETS)
    other_events = []
    for event in events:
        checker.add(event)
        if event.event == "read":
            records = [record for record in event.records or () if not record[2].startswith(prefixes)]
            other_events.append(replace(event, records=records))
        else:
            other_events.append(event)
    anomalies = [*checker.anomalies(), *_harmful_deployments(events)]
    return anomalies + transaction_checker.check(other_events, expects_outputs=False)


class _Checker:
    def __init__(self) -> None:
        self._sent: set[str | None] = set()  # The values for the source, including those of aborted transactions.
        self._final_reads: dict[str, Position] = {}  # The values that a final reader has received.
        # The positions in each target by input, from all readers.
        self._results: dict[Target, dict[str, set[Position]]] = {target: defaultdict(set) for target in TARGETS}
        self._letters: list[Event] = []
        self._counts: dict[str, int] | None = None

    def add(self, event: Event) -> None:
        match event.event:
            case "send" if event.topic == PLAIN_TOPIC:
                self._sent.add(event.value)
            case "read":
                for partition, offset, value in event.records or ():
                    self._add_read(event.process, value, Position(partition, offset))
            case "dead-letter":
                self._letters.append(event)
            case "counted":
                self._counts = event.counts

    def _add_read(self, reader: str, value: str, position: Position) -> None:
        if reader.startswith(FINAL_READER_PREFIX):
            self._final_reads[value] = position
        for target in TARGETS:
            if value.startswith(target.prefix):
                self._results[target][value.removeprefix(target.prefix)].add(position)

    def anomalies(self) -> Iterator[Anomaly]:
        inputs = {value: position for value, position in self._final_reads.items() if value in self._sent}
        for target in TARGETS:
            yield from self._inexact_results(target, inputs)
            yield from self._reordered_results(target, inputs)
        for letter in self._letters:
            if not (letter.error or "").endswith(f"{REJECTION}{letter.value}"):
                yield Anomaly("premature-dead-letter", f"{letter.value} was given up after {letter.error}")
        yield from self._wrong_counts()

    def _inexact_results(self, target: Target, inputs: dict[str, Position]) -> Iterator[Anomaly]:
        for value, position in inputs.items():
            if target.prefix + value not in self._final_reads:
                yield Anomaly("lost-result", f"{value} at {position} has no result in {target.topic}")
        for value, positions in self._results[target].items():
            if value not in inputs:
                yield Anomaly("phantom-result", f"{value} has a result in {target.topic} at {min(positions)}")
            if len(positions) > 1:
                places = " and ".join(map(str, sorted(positions)))
                yield Anomaly("repeated-result", f"{value} has results in {target.topic} at {places}")

    def _reordered_results(self, target: Target, inputs: dict[str, Position]) -> Iterator[Anomaly]:
        """Compares each result with that of the preceding input with the same key. Both must be in one partition."""
        given_up = {letter.value for letter in self._letters}
        results = self._results[target]
        previous_results: dict[str, Position] = {}
        for value, source in sorted(inputs.items(), key=lambda item: item[1]):
            if value in given_up or value not in results:
                continue
            key = target.key_of(value, source.partition)
            result = min(results[value])
            previous = previous_results.get(key, result)
            if result.partition != previous.partition or result.offset < previous.offset:
                yield Anomaly(
                    "reordered-result",
                    f"{value} at {source} has its result in {target.topic} at {result}, "
                    f"and the preceding input with the key {key} at {previous}",
                )
            previous_results[key] = result

    def _wrong_counts(self) -> Iterator[Anomaly]:
        records_out = 0
        for results in self._results.values():
            records_out += sum(map(len, results.values()))
        letters = len(self._letters)
        actual = {"records_out": records_out, "dead_letters": letters, "resent": letters}
        if self._counts is not None and self._counts != actual:
            yield Anomaly("wrong-count", f"the stage reports {self._counts} instead of {actual}")


@dataclass
class _Stop:
    """The time from an operator's attempt to stop the stage until the next deployment in that operator's role."""

    role: str
    began_ns: int
    ended_ns: float = math.inf


def _harmful_deployments(events: Sequence[Event]) -> Iterator[Anomaly]:
    """A broken deployment may replace a stage that the other operator has stopped, because nothing is running then."""
    stops: list[_Stop] = []
    began_ns: dict[str, int] = {}
    for event in sorted(events, key=lambda event: event.time):
        role = event.process.partition(".")[0]
        match event.event:
            case "stop":
                stops.append(_Stop(role, event.time))
            case "deployed":
                for stop in stops:
                    if stop.role == role:
                        stop.ended_ns = min(stop.ended_ns, event.time)
            case "deploy-broken":
                began_ns[event.process] = event.time
            case "broken-accepted":
                yield Anomaly("harmful-deployment", f"map_topic returned to {event.process} without a warning")
            case "broken-stored" if all(stop.ended_ns < began_ns[event.process] for stop in stops):
                yield Anomaly("harmful-deployment", f"the broken class of {event.process} replaced a running stage")
