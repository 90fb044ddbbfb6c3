"""What a worker keeps in memory about the files of its shards. `state` and `claims` change it."""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from rayqueue.admin.ledgers import FAILED_STATES
from rayqueue.common.protocol.ledger import FileEntry, Mark
from rayqueue.pipelines.sources.files.moves import Claim
from rayqueue.pipelines.sources.files.stores import ListedFile
from rayqueue.pipelines.sources.source import Shard


@dataclass(eq=False)
class WaitingFile:
    """A file in the state "waiting".

    Attributes:
        first_poll: The number of the first poll that must wait for it.
        listed: The version to read, or None until the next listing.
        listed_in: The number of the poll that has found that version.
        read_through: The number of the last poll whose complete lines have been read while the file was growing, or 0.
        failures: The number of reads that the store has failed.
        is_continued: Whether the target already had rows of it when it began to wait.
        modified_s: The time at which the listed version was written.
        settled_s: The time from which that version may be read, or None before the first listing.
        claim: What is known about an unidentified file, or None until the next listing.
        stale_claims: The number of its claims whose sightings were out of date.
        left_s: The time at which a listing has first found the file at another path instead, or None.
    """

    shard: FileShard
    path: str
    first_poll: int
    listed: ListedFile | None = None
    listed_in: int = 0
    read_through: int = 0
    failures: int = 0
    is_continued: bool = False
    modified_s: float = 0.0
    settled_s: float | None = None
    claim: Claim | None = None
    stale_claims: int = 0
    left_s: float | None = None

    @property
    def is_growing(self) -> bool:
        return self.listed is not None and self.listed.is_growing

    @property
    def entry(self) -> FileEntry:
        return self.shard.entries[self.path]


@dataclass(eq=False)
class FileShard:
    """The files of one shard.

    Attributes:
        entries: The entries after the steps so far and the changes in `unsaved`, by path.
        waiting: The waiting files, in the order in which they began to wait.
        unsaved: The paths whose entries no step contains yet.
        directories: The paths of the entries that stand for a directory that cannot be read.
        next_read_s: The earliest time for another read of each file that has recently been continued.
        listed_in: The number of the last poll whose listing has been applied, or 0.
        failed_files: The number of entries that need a person.
        changed_files: The number of those in the state "changed".
        open_letters: The number of dead letters that those stand for.
        listed_files: The number of files in the last listing.
        listed_ms: The time of the last known listing of a bucket, since the epoch, or 0.
        stored_listed_ms: The last such time in the ledger or in a step.
    """

    number: Shard
    entries: dict[str, FileEntry] = field(default_factory=dict)
    waiting: dict[str, WaitingFile] = field(default_factory=dict)
    unsaved: set[str] = field(default_factory=set)
    directories: set[str] = field(default_factory=set)
    next_read_s: dict[str, float] = field(default_factory=dict)
    listed_in: int = 0
    failed_files: int = 0
    changed_files: int = 0
    open_letters: int = 0
    listed_files: int = -1
    listed_ms: int = 0
    stored_listed_ms: int = 0

    def count(self, entry: FileEntry, sign: int) -> None:
        """Adds an entry to the figures, or with -1 subtracts it."""
        self.failed_files += sign * (entry.reported_state in FAILED_STATES)
        self.changed_files += sign * (entry.state == "changed")
        has_letter = entry.state in ("failed", "missing") and not (entry.awaits_confirmation or entry.is_held)
        self.open_letters += sign * (entry.open_rows + has_letter)


class AppliedListing(NamedTuple):
    """A listing, and the shards that the worker has owned since it began.

    `FileSourceState` describes `elsewhere` and `listed_ms`.
    """

    shards: list[FileShard]
    found: Mapping[Shard, list[ListedFile]]
    unlisted: tuple[str, ...]
    elsewhere: Mapping[Mark, Sequence[ListedFile]]
    listed_ms: int

    def lacks(self, paths: set[str]) -> list[str]:
        """Returns those of some paths of its shards that have no file."""
        for files in self.shards if paths else ():
            paths = paths.difference(listed.path for listed in self.found[files.number])
        return sorted(path for path in paths if not path.startswith(self.unlisted))


class _QueuedFile(NamedTuple):
    """The place of a file in the queue. It is stale if the file has stopped waiting for that version."""

    due_s: float
    path: str
    order: int
    file: WaitingFile
    listed: ListedFile

    @property
    def is_stale(self) -> bool:
        return self.file.listed is not self.listed


class FileQueue:
    """The waiting files, in the order in which they become due, and then in that of their paths."""

    def __init__(self) -> None:
        self._delayed: list[_QueuedFile] = []  # A heap.
        self._due: deque[_QueuedFile] = deque()
        self._order = itertools.count()

    @property
    def next_due_s(self) -> float:
        """The time at which the next delayed file becomes due."""
        return self._delayed[0].due_s if self._delayed else math.inf

    def add(self, file: WaitingFile, due_s: float) -> None:
        assert file.listed is not None
        heapq.heappush(self._delayed, _QueuedFile(due_s, file.path, next(self._order), file, file.listed))

    def has_due_file(self, now_s: float) -> bool:
        """Returns whether `take` has a result."""
        while self.next_due_s <= now_s:
            self._due.append(heapq.heappop(self._delayed))
        while self._due and self._due[0].is_stale:
            self._due.popleft()
        return bool(self._due)

    def take(self) -> WaitingFile:
        return self._due.popleft().file

    def upcoming(self, count: int) -> list[ListedFile]:
        return [queued.listed for queued in itertools.islice(self._due, count)]
