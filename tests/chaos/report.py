"""The report of a run, as text and as JSON."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.chaos.history import NS_PER_S, Anomaly, Event
from tests.chaos.nemesis import Round

MAX_EXAMPLES = 5
# The events whose values a client has read from a queue, a share group or their dead letters.
TAKE_EVENTS = ("received", "removed", "dead-letter")
# A gap that a fault causes starts with the last acknowledgement before the fault. That can be this much earlier.
GAP_MARGIN_NS = 300_000_000


class AckGap(NamedTuple):
    """The interval between two consecutive acknowledgements in one partition."""

    start_ns: int
    end_ns: int

    @property
    def duration_s(self) -> float:
        return (self.end_ns - self.start_ns) / NS_PER_S


@dataclass
class Report:
    """The results of one run.

    Attributes:
        anomaly_kinds: The meaning of each kind of anomaly that the run checks.
        operations: The number of events of each type in the histories, and the number of records read.
        errors: The number of errors in the histories, by the type of the event and the type of the error.
        problems: The failures that are not anomalies, such as a cluster that did not recover or a client that crashed.
        scrubber_findings: The number of damaged logs that the scrubbers have found.
        compactions: The number of compactions in all topics, including the internal ones.
        compressed_segments: The number of compressed segments on all nodes at the end of the run.
        recovery_s: The time from the end of the last fault until all processes were running and all replicas were in
            the ISR. It is None if the cluster did not recover.
        duration_s: The duration of the whole run.
        final_status: The output of `rayqueue status` at the end of the run.
    """

    seed: int
    commit: str
    settings: dict[str, Any]
    anomaly_kinds: Mapping[str, str]
    rounds: list[Round] = field(default_factory=list)
    operations: dict[str, int] = field(default_factory=dict)
    errors: dict[str, int] = field(default_factory=dict)
    ack_gaps: list[AckGap] = field(default_factory=list)
    anomalies: list[Anomaly] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    scrubber_findings: int = 0
    compactions: int = 0
    compressed_segments: int = 0
    recovery_s: float | None = None
    duration_s: float = 0.0
    final_status: str = ""

    @property
    def injected(self) -> list[Round]:
        """The rounds that had a fault and did not skip it."""
        return [entry for entry in self.rounds if entry.fault and not entry.skip_reason]

    @property
    def without_effect(self) -> list[Round]:
        """The rounds whose fault had no observable effect."""
        return [entry for entry in self.injected if not entry.evidence]

    @property
    def rounds_without_fault(self) -> int:
        return sum(not entry.fault for entry in self.rounds)

    @property
    def longest_ack_gap_s(self) -> float:
        """The longest time for which a partition acknowledged no record."""
        return max((gap.duration_s for gap in self.ack_gaps), default=0.0)

    @property
    def valid(self) -> bool:
        """Whether the run had no anomalies and no problems, and every injected fault took effect."""
        return not (self.anomalies or self.problems or self.without_effect)

    def add_histories(self, events: Sequence[Event], anomalies: list[Anomaly]) -> None:
        """Records the statistics of the histories and the anomalies that the checker found in them."""
        self.anomalies = anomalies
        self.operations = dict(sorted(Counter(event.event for event in events).items()))
        taken = sum(len(event.values or ()) for event in events if event.event in TAKE_EVENTS)
        self.operations["records read"] = taken + sum(len(event.records or ()) for event in events)
        errors: Counter[str] = Counter()
        for event in events:
            if event.error is not None:
                error_type = event.error.partition(":")[0]
                errors[f"{event.event}: {error_type}"] += 1
        self.errors = dict(errors.most_common())
        self.ack_gaps = _find_ack_gaps(events)

    def to_dict(self) -> dict[str, Any]:
        """Returns the report as values that JSON can encode."""
        counts = Counter(anomaly.kind for anomaly in self.anomalies)
        return {
            "seed": self.seed,
            "commit": self.commit,
            "valid": self.valid,
            "settings": self.settings,
            "duration_s": round(self.duration_s, 1),
            "rounds": len(self.rounds),
            "rounds_without_fault": self.rounds_without_fault,
            "faults": [
                {**asdict(entry), "longest_ack_gap_s": round(self._longest_ack_gap_during(entry), 3)}
                for entry in self.rounds
                if entry.fault
            ],
            "operations": self.operations,
            "errors": self.errors,
            "longest_ack_gap_s": round(self.longest_ack_gap_s, 3),
            "scrubber_findings": self.scrubber_findings,
            "compactions": self.compactions,
            "compressed_segments": self.compressed_segments,
            "recovery_s": self.recovery_s,
            "anomalies": {kind: counts[kind] for kind in self.anomaly_kinds},
            "examples": {kind: self._examples(kind) for kind in counts},
            "problems": self.problems,
            "final_status": self.final_status,
        }

    def write(self, path: Path) -> None:
        """Writes the report to a JSON file."""
        path.write_text(json.dumps(self.to_dict(), indent=2) + "\n")

    def __str__(self) -> str:
        sections = [
            [f"Chaos run with seed {self.seed} at commit {self.commit}, {self.duration_s:.0f} s"],
            self._fault_lines(),
            self._statistics_lines(),
            self._anomaly_lines(),
            [*(f"PROBLEM  {problem}" for problem in self.problems), "PASSED" if self.valid else "FAILED"],
        ]
        return "\n\n".join("\n".join(lines) for lines in sections)

    def _fault_lines(self) -> list[str]:
        lines = ["Faults"]
        for entry in self.rounds:
            gap = f"  [{self._longest_ack_gap_during(entry):.2f} s without an ack]" if entry.fault else ""
            lines.append(f"  {entry}{gap}")
        lines.append(
            f"  {len(self.rounds)} rounds, {self.rounds_without_fault} without a fault; "
            f"{len(self.injected)} faults injected, {len(self.without_effect)} without an effect"
        )
        return lines

    def _statistics_lines(self) -> list[str]:
        recovery = "TIMED OUT" if self.recovery_s is None else f"{self.recovery_s:.1f} s after the last fault"
        return [
            f"Operations       {_format_counts(self.operations)}",
            f"Errors           {_format_counts(self.errors)}",
            f"Longest ack gap  {self.longest_ack_gap_s:.2f} s in one partition",
            f"Compactions      {self.compactions}",
            f"Damaged logs     {self.scrubber_findings}",
            f"Compressed       {self.compressed_segments} segments at the end",
            f"Recovery         {recovery}",
        ]

    def _anomaly_lines(self) -> list[str]:
        counts = Counter(anomaly.kind for anomaly in self.anomalies)
        lines = ["Anomalies"]
        for kind, meaning in self.anomaly_kinds.items():
            lines.append(f"  {kind:22} {counts[kind] or 'none':>6}   {meaning}")
            lines += [f"      {example}" for example in self._examples(kind)]
        return lines

    def _examples(self, kind: str) -> list[str]:
        return [anomaly.text for anomaly in self.anomalies if anomaly.kind == kind][:MAX_EXAMPLES]

    def _longest_ack_gap_during(self, entry: Round) -> float:
        """Returns the duration, in seconds, of the longest gap that starts during a round or just before it."""
        gaps = [gap for gap in self.ack_gaps if entry.start_ns - GAP_MARGIN_NS <= gap.start_ns <= entry.end_ns]
        return max((gap.duration_s for gap in gaps), default=0.0)


def _find_ack_gaps(events: Sequence[Event]) -> list[AckGap]:
    ack_times: dict[tuple[str | None, int], list[int]] = defaultdict(list)
    for event in events:
        if event.event == "ack" and event.partition is not None:
            ack_times[event.topic, event.partition].append(event.time)
    return [AckGap(start, end) for times in ack_times.values() for start, end in pairwise(sorted(times))]


def _format_counts(counts: dict[str, int]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.items()) or "none"
