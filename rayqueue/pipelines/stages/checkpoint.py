"""`Checkpoint`, the work that one transaction of a stage's worker commits."""

# Decision: The workers of `map_topic` store their counters and their error in the metadata of the offsets that they
#   commit.
# Reason: The counters are then exact and durable. The console and the metrics read them from the group, without Ray,
#   and the stage's supervisor has no state to lose.
# Cost: The counters advance only with a commit.

from __future__ import annotations

import enum
from dataclasses import dataclass, field

from rayqueue.common.protocol.dead_letters import RecordContent
from rayqueue.pipelines.stages.calls import Result
from rayqueue.pipelines.stages.records import Lane, Records


@dataclass
class Counts:
    """What a checkpoint adds to the figures of a lane. `records_in` includes the dead letters."""

    records_in: int = 0
    records_out: int = 0
    dead_letters: int = 0


@dataclass
class Checkpoint:
    """Results with the progress that they belong to. They stay in memory, so no transaction waits for a call.

    The progress of a topic is in `counts`, `errors` and `positions`. That of a source is in `ledger_entries` and
    `ledger_offsets`. Each kind of input leaves the fields of the other kind empty.

    Attributes:
        results: The results in the order in which they are written.
        letters: The dead letters.
        counts: The figures of each lane. The results of a call with several lanes count for the first one.
        errors: Why the stage stops at the position of a lane.
        positions: The position of the next record to process, for each lane in which anything has changed.
        has_call: Whether it has a row that the function has returned, or the records of a sink's call.
        size: The memory of the results and the letters, in bytes.
        ledger_entries: The records that a source writes to its ledger, by their shards and keys.
        ledger_offsets: The offset and the metadata that a source commits for each of its shards.
    """

    results: list[Result] = field(default_factory=list)
    letters: list[RecordContent] = field(default_factory=list)
    counts: dict[Lane, Counts] = field(default_factory=dict)
    errors: dict[Lane, str] = field(default_factory=dict)
    positions: dict[Lane, int] = field(default_factory=dict)
    has_call: bool = False
    size: int = 0
    ledger_entries: dict[tuple[Lane, bytes], bytes | None] = field(default_factory=dict)
    ledger_offsets: dict[Lane, tuple[int, str]] = field(default_factory=dict)

    def add_results(self, sources: list[Records], results: list[Result]) -> None:
        """Adds the results of one call with its records."""
        for records in sources:
            self._counts_of(records).records_in += len(records)
        for result in results:
            self.results.append(result)
            self._counts_of(sources[0]).records_out += result.count
            self.size += result.size

    def add_letter(self, record: Records, letter: RecordContent) -> None:
        self.letters.append(letter)
        self._counts_of(record).records_in += 1
        self._counts_of(record).dead_letters += 1
        self.size += len(letter.value or b"")

    def add_source_work(self, later: Checkpoint) -> None:
        """Adds the work of a source. Its offsets already contain its figures."""
        self.results += later.results
        self.letters += later.letters
        self.size += later.size
        self.ledger_entries.update(later.ledger_entries)
        self.ledger_offsets.update(later.ledger_offsets)

    def _counts_of(self, records: Records) -> Counts:
        return self.counts.setdefault(records.lane, Counts())


class CommitOutcome(enum.Enum):
    COMMITTED = enum.auto()
    ABORTED = enum.auto()  # Nothing was written, and the same checkpoint can be tried again.
    REJECTED = enum.auto()  # Nothing was written, because the worker has lost a lane or a target rejects a record.
    UNKNOWN = enum.auto()  # Only the stored positions show the outcome, to the next worker.
