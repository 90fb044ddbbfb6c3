"""Finds the anomalies of a month in its database, its dead letters and its use of memory and storage."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rayqueue.server.backup.pieces import MAX_AMPLIFICATION
from tests.chaos.month.backup_space import BackupSpace
from tests.chaos.month.landing import Expectation
from tests.chaos.month.model_server import UNKNOWN_OUTAGE

# The start of an outage with an unknown error looks like bad last records, so a stage may give up this many.
MAX_LETTERS_PER_OUTAGE = 10
# A size may rise by this share and by these bytes between the two halves of the observed days. Half of those days
# bring about 30 MB of files.
GROWTH_SHARE = 0.1
GROWTH_BYTES = 3 << 20
# The backup keeps one instant for each hour of its day, the two newest ones, and one from before that day.
MAX_INSTANTS = 24 + 3


class Sample(NamedTuple):
    """The bytes on each disk and in each process at one moment, and the content of the backup."""

    day: int
    sizes: dict[str, int]
    backup: BackupSpace = BackupSpace()


class Letter(NamedTuple):
    """A dead letter of a stage. `name` is that of its row in the database."""

    stage: str
    name: str
    error: str

    @classmethod
    def of(cls, stage: str, key: bytes | None, value: bytes, error: str) -> Letter:
        return cls(stage, key.decode() if key else json.loads(value)["ride"], error)


@dataclass
class Outcome:
    """What the pipeline has made of the files.

    Attributes:
        database: The value of each row, by name.
        priced: The number of rides that the model's stage has committed. The upserts would hide a repeated one.
        surplus_results: How many more results the sink has read than the models have committed.
        source_letters: The number of dead letters of the sources.
        letters: The dead letters of the other stages, including the repaired ones.
    """

    database: dict[str, str]
    priced: int
    surplus_results: int
    source_letters: int
    letters: list[Letter]

    def good_letters(self, expected: Expectation) -> list[Letter]:
        """Returns the letters of records without a defect."""
        return [letter for letter in self.letters if letter.name not in expected.rejected]


def check_outcome(expected: Expectation, outcome: Outcome) -> dict[str, str]:
    """Returns a description of each kind of anomaly in the results."""
    anomalies = {}
    good_letters = outcome.good_letters(expected)
    different = {name for name, _ in expected.database.items() ^ outcome.database.items()}
    # A dead letter leaves a ride without a row. The advice of the status must have repaired each document.
    excused = {one.name for one in good_letters if one.stage == "price" and one.name not in outcome.database}
    if wrong := different - excused:
        anomalies["wrong rows"] = f"{len(wrong)} rows differ from the files, such as {sorted(wrong)[:5]}."
    if outcome.priced != expected.rides:
        anomalies["wrong count"] = f"The files have {expected.rides} rides, but the stage has counted {outcome.priced}."
    if outcome.surplus_results:
        anomalies["wrong count"] = f"The sink's count differs from that of the models by {outcome.surplus_results}."
    reported = sorted(letter.name for letter in outcome.letters if letter.name in expected.rejected)
    if reported != sorted(expected.rejected) or outcome.source_letters != expected.malformed:
        anomalies["wrong letters"] = (
            f"{len(expected.rejected)} rejected rides have {len(reported)} letters, "
            f"and {expected.malformed} malformed rows have {outcome.source_letters}."
        )
    for (stage, error), count in Counter((letter.stage, letter.error) for letter in good_letters).items():
        if count > (MAX_LETTERS_PER_OUTAGE if UNKNOWN_OUTAGE in error else 0):
            anomalies["premature dead letter"] = f"The stage {stage} has given up {count} good records after {error}"
    return anomalies


def observed_days(days: int) -> range:
    """Returns the last third of the days, in which nothing may grow."""
    return range(days - days // 3 + 1, days + 1)


def measure_growth(samples: Sequence[Sample], days: int) -> dict[str, tuple[int, int]]:
    """Returns the lowest value of each size in each half of the observed days.

    A backlog raises a size for some time, whereas a leak also raises its lowest value. A process counts only if it has
    run from the day before those days until their end.
    """
    observed = observed_days(days)
    middle = observed[len(observed) // 2]
    lasting = set.intersection(*(set(sample.sizes) for sample in samples if sample.day >= observed.start - 1))
    growth = {}
    for name in sorted(lasting):
        earlier = min(sample.sizes[name] for sample in samples if observed.start <= sample.day < middle)
        later = min(sample.sizes[name] for sample in samples if sample.day >= middle)
        growth[name] = (earlier, later)
    return growth


def check_growth(growth: Mapping[str, tuple[int, int]]) -> dict[str, str]:
    anomalies = {}
    for name, (earlier, later) in growth.items():
        if later > earlier * (1 + GROWTH_SHARE) + GROWTH_BYTES:
            anomalies[f"growth of {name}"] = f"Its lowest size has risen from {earlier} to {later} bytes."
    for actor in ("PartitionReplica", "StageWorkerActor"):
        if not any(actor in name for name in growth):
            anomalies["unobserved memory"] = f"No {actor} has run through the observed days."
    return anomalies


def check_backup(samples: Sequence[Sample], days: int) -> dict[str, str]:
    """Checks the limits of the backup's design, each of which must hold at some time in the second observed half.

    Together they bound its size, because each older instant has once been the newest one.
    """
    observed = observed_days(days)
    late = [sample for sample in samples if sample.day >= observed[len(observed) // 2]]
    anomalies = {}
    if (garbage := min(sample.backup.garbage_bytes for sample in late)) > GROWTH_BYTES:
        anomalies["garbage in the backup"] = f"It has always had at least {garbage} bytes that no instant needs."
    if (instants := min(sample.backup.instants for sample in late)) > MAX_INSTANTS:
        anomalies["instants of the backup"] = f"It has always had at least {instants} instants."
    # Every broker has a replica of every partition.
    if (factor := min(sample.backup.newest_bytes / sample.sizes["disk 0"] for sample in late)) > MAX_AMPLIFICATION**2:
        anomalies["size of the backup"] = (
            f"Its newest instant has always taken at least {factor:.1f} times a disk's data."
        )
    return anomalies
