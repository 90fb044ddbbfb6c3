"""Finds anomalies in the histories of the stage workload.

The stage's function returns `RESULT_PREFIX` and the value of its input. The transaction checker judges all other
records, so this module can rely on the inputs that the final readers have received.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from tests.chaos import transaction_checker
from tests.chaos.history import FINAL_READER_PREFIX, Anomaly, Event, Position
from tests.chaos.transaction_checker import PLAIN_TOPIC

KINDS = {
    "lost-result": "An input has no result, although all dead letters were resent.",
    "repeated-result": "An input has results at two offsets.",
    "phantom-result": "A result belongs to no committed input.",
    "reordered-result": "The results of a partition are out of order, and neither record was a dead letter.",
    "premature-dead-letter": "The stage gave up a record for which its function had not failed.",
    "wrong-count": "The stage's numbers of results and dead letters differ from its topics.",
    **transaction_checker.KINDS,
}

RESULT_PREFIX = "result-of-"
# The function's error for a record consists of this text and the record's value.
REJECTION = "The model rejects "


def check(events: Sequence[Event]) -> list[Anomaly]:
    """Returns all anomalies. The events of each process must be in order."""
    checker = _Checker()
    other_events = []
    for event in events:
        checker.add(event)
        if event.event == "read":
            records = [record for record in event.records or () if not record[2].startswith(RESULT_PREFIX)]
            other_events.append(replace(event, records=records))
        else:
            other_events.append(event)
    return [*checker.anomalies(), *transaction_checker.check(other_events, expects_outputs=False)]


class _Checker:
    def __init__(self) -> None:
        self._sent: set[str | None] = set()  # The values for the source, including those of aborted transactions.
        self._final_reads: dict[str, Position] = {}  # The values that a final reader has received.
        self._results: dict[str, set[Position]] = defaultdict(set)  # By input, from all readers.
        self._letters: list[Event] = []
        self._counts: dict[str, int] | None = None

    def add(self, event: Event) -> None:
        match event.event:
            case "send" if event.topic == PLAIN_TOPIC:
                self._sent.add(event.value)
            case "read":
                for partition, offset, value in event.records or ():
                    if event.process.startswith(FINAL_READER_PREFIX):
                        self._final_reads[value] = Position(partition, offset)
                    if value.startswith(RESULT_PREFIX):
                        self._results[value.removeprefix(RESULT_PREFIX)].add(Position(partition, offset))
            case "dead-letter":
                self._letters.append(event)
            case "counted":
                self._counts = event.counts

    def anomalies(self) -> Iterator[Anomaly]:
        inputs = {value: position for value, position in self._final_reads.items() if value in self._sent}
        for value, position in inputs.items():
            if RESULT_PREFIX + value not in self._final_reads:
                yield Anomaly("lost-result", f"{value} at {position} has no result")
        for value, positions in self._results.items():
            if value not in inputs:
                yield Anomaly("phantom-result", f"{value} has a result at {min(positions)}")
            if len(positions) > 1:
                yield Anomaly("repeated-result", f"{value} has results at {' and '.join(map(str, sorted(positions)))}")
        for letter in self._letters:
            if not (letter.error or "").endswith(f"{REJECTION}{letter.value}"):
                yield Anomaly("premature-dead-letter", f"{letter.value} was given up after {letter.error}")
        yield from self._reordered_results(inputs)
        yield from self._wrong_counts()

    def _reordered_results(self, inputs: dict[str, Position]) -> Iterator[Anomaly]:
        """Compares each result with that of the preceding input. Both must be in one partition of the target."""
        given_up = {letter.value for letter in self._letters}
        previous_results: dict[int, Position] = {}
        for value, source in sorted(inputs.items(), key=lambda item: item[1]):
            if value in given_up or value not in self._results:
                continue
            result = min(self._results[value])
            previous = previous_results.get(source.partition, result)
            if result.partition != previous.partition or result.offset < previous.offset:
                text = f"{value} at {source} has its result at {result}, and the preceding input at {previous}"
                yield Anomaly("reordered-result", text)
            previous_results[source.partition] = result

    def _wrong_counts(self) -> Iterator[Anomaly]:
        results, letters = sum(map(len, self._results.values())), len(self._letters)
        actual = {"records_out": results, "dead_letters": letters, "resent": letters}
        if self._counts is not None and self._counts != actual:
            yield Anomaly("wrong-count", f"the stage reports {self._counts} instead of {actual}")
