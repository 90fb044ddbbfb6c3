"""Finds anomalies in the histories of the members of one consumer group.

The checker derives ownership from successful commits, so the commits of two owners of a partition must not interleave.
A member may briefly process records of a partition that it has lost, but its commits must then be rejected.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping
from typing import NamedTuple

from tests.chaos.history import Anomaly, Event, Position

GROUP_KINDS = {
    "two-owners": "The successful commits of two owners of a partition interleave.",
    "offset-regression": "A committed offset decreased.",
    "unprocessed": "No member of a group processed an acknowledged value.",
}


class Owner(NamedTuple):
    """One period in which a member owns a partition. `assignment` counts how often the member has received it."""

    member: str
    assignment: int


class Commit(NamedTuple):
    """A successful commit of one partition. It took effect between `start_ns` and `end_ns`."""

    start_ns: int
    end_ns: int
    owner: Owner
    offset: int


class GroupChecker:
    """Collects the events of one group. The events of each member must be in order."""

    def __init__(self) -> None:
        self._assignment_counts: dict[tuple[str, int], int] = defaultdict(int)  # By member and partition.
        self._commit_start_ns: dict[str, int] = {}  # The start of each member's latest commit.
        self._commits: dict[int, list[Commit]] = defaultdict(list)  # By partition.
        self._processed: set[Position] = set()
        self._has_members = False

    def add(self, event: Event) -> None:
        member = event.process
        match event.event:
            case "partitions-assigned":
                self._has_members = True
                for partition in event.partitions or ():
                    self._assignment_counts[member, partition] += 1
            case "processed":
                self._processed.update(Position(partition, offset) for partition, offset, _ in event.records or ())
            case "commit":
                self._commit_start_ns[member] = event.time
            case "committed":
                start_ns = self._commit_start_ns.pop(member)
                for key, offset in (event.offsets or {}).items():
                    partition = int(key)
                    owner = Owner(member, self._assignment_counts[member, partition])
                    self._commits[partition].append(Commit(start_ns, event.time, owner, offset))

    def anomalies(self, acked: Mapping[str, Position]) -> list[Anomaly]:
        """Returns the anomalies. `acked` has the position of each acknowledged value."""
        anomalies = []
        for partition, commits in sorted(self._commits.items()):
            anomalies += _offset_regressions(partition, commits)
            anomalies += _interleaved_owners(partition, commits)
        if self._has_members:
            anomalies += [
                Anomaly("unprocessed", f"{value} was acknowledged at {position}, but no member processed it")
                for value, position in acked.items()
                if position not in self._processed
            ]
        return anomalies


def _offset_regressions(partition: int, commits: list[Commit]) -> list[Anomaly]:
    """Finds commits that started after a commit of a higher offset had succeeded."""
    anomalies = []
    unfinished = deque(sorted(commits, key=lambda commit: commit.end_ns))
    highest: Commit | None = None  # The commit with the highest offset among those that have finished.
    for commit in sorted(commits, key=lambda commit: commit.start_ns):
        while unfinished and unfinished[0].end_ns < commit.start_ns:
            finished = unfinished.popleft()
            if highest is None or finished.offset > highest.offset:
                highest = finished
        if highest is not None and commit.offset < highest.offset:
            text = (
                f"{commit.owner.member} committed {Position(partition, commit.offset)} "
                f"after {highest.owner.member} had committed offset {highest.offset}"
            )
            anomalies.append(Anomaly("offset-regression", text))
    return anomalies


def _interleaved_owners(partition: int, commits: list[Commit]) -> list[Anomaly]:
    """Finds owners that committed both before and after a commit of another owner."""
    commits_by_owner: dict[Owner, list[Commit]] = defaultdict(list)
    for commit in commits:
        commits_by_owner[commit.owner].append(commit)
    anomalies = []
    for owner, own_commits in commits_by_owner.items():
        first_end_ns = min(commit.end_ns for commit in own_commits)
        last_start_ns = max(commit.start_ns for commit in own_commits)
        for other in commits:
            if other.owner != owner and first_end_ns < other.start_ns and other.end_ns < last_start_ns:
                text = (
                    f"{other.owner.member} committed {Position(partition, other.offset)} "
                    f"between two commits of {owner.member}"
                )
                anomalies.append(Anomaly("two-owners", text))
                break
    return anomalies
