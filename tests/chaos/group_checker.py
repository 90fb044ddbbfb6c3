"""Finds anomalies in the histories of the members of one consumer group.

Ownership is judged by successful commits, so the commits of two owners of a partition must not interleave. A member may
briefly process records of a partition that it has lost, but its commits must then be rejected.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from tests.chaos.history import Anomaly, Event

GROUP_KINDS = {
    "two-owners": "The successful commits of two owners of a partition interleave.",
    "offset-regress": "A committed offset decreased.",
    "unhandled": "No member of a group processed an acknowledged value.",
}


class Commit(NamedTuple):
    """A successful commit of one partition. `owner` is the member and the count of its assignments of the partition."""

    asked: int
    answered: int
    owner: tuple[str, int]
    offset: int


class GroupChecker:
    """Collects the events of one group. The events of each member must be in order."""

    def __init__(self) -> None:
        self._given: dict[tuple[str, int], int] = defaultdict(int)
        self._asked: dict[str, Event] = {}
        self._commits: dict[int, list[Commit]] = defaultdict(list)
        self._handled: set[tuple[int, int]] = set()
        self._members = False

    def take(self, event: Event) -> None:
        match event.event:
            case "given":
                self._members = True
                for partition in map(int, event.offsets or ()):
                    self._given[event.process, partition] += 1
            case "handled":
                self._handled.update((partition, offset) for partition, offset, _ in event.records or ())
            case "commit":
                self._asked[event.process] = event
            case "committed":
                asked = self._asked.pop(event.process)
                for name, offset in (event.offsets or {}).items():
                    owner = (event.process, self._given[event.process, int(name)])
                    self._commits[int(name)].append(Commit(asked.time, event.time, owner, offset))

    def anomalies(self, acked: Mapping[str, tuple[int, int]]) -> list[Anomaly]:
        """Returns the anomalies. `acked` has the partition and the offset of each acknowledged value."""
        found = []
        for partition, commits in sorted(self._commits.items()):
            found += _regress(partition, commits) + _mixed(partition, commits)
        if self._members:
            found += [
                Anomaly("unhandled", f"{value}, acked at {partition}/{offset}")
                for value, (partition, offset) in acked.items()
                if (partition, offset) not in self._handled
            ]
        return found


def _regress(partition: int, commits: list[Commit]) -> list[Anomaly]:
    """Finds commits that were requested after a commit of a higher offset had succeeded."""
    found = []
    answered = sorted(commits, key=lambda commit: commit.answered)
    highest: Commit | None = None
    seen = 0
    for commit in sorted(commits, key=lambda one: one.asked):
        while seen < len(answered) and answered[seen].answered < commit.asked:
            if highest is None or answered[seen].offset > highest.offset:
                highest = answered[seen]
            seen += 1
        if highest is not None and commit.offset < highest.offset:
            text = f"p{partition}: {highest.owner[0]} at {highest.offset}, later {commit.owner[0]} at {commit.offset}"
            found.append(Anomaly("offset-regress", text))
    return found


def _mixed(partition: int, commits: list[Commit]) -> list[Anomaly]:
    """Finds owners that committed both before and after a commit of another owner."""
    first: dict[tuple[str, int], int] = {}
    last: dict[tuple[str, int], int] = {}
    for commit in commits:
        first[commit.owner] = min(commit.answered, first.get(commit.owner, commit.answered))
        last[commit.owner] = max(commit.asked, last.get(commit.owner, commit.asked))
    found = []
    for owner in first:
        others = [c for c in commits if c.owner != owner and first[owner] < c.asked and c.answered < last[owner]]
        if others:
            text = f"p{partition}: {others[0].owner[0]} commits {others[0].offset} amid the commits of {owner[0]}"
            found.append(Anomaly("two-owners", text))
    return found
