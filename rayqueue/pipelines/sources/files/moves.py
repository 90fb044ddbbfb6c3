"""Decides whether a file at a new path is a known file that has moved. It does no I/O.

A *mark* is what a file keeps when it moves: its inode in a directory, and its ETag in a bucket. An entry without an
inode has its version as its mark. A mark only finds candidates, because links and copies share it, and a file system
reuses inodes.

1. A listing that has another mark at a path makes the entry *unidentified*. The earlier position joins its `former`.
2. `inquiries` collects the *sightings* of the mark, which are the entries that have it in any shard.
3. Before the first read, an `Identification` chooses the position at which the file continues.

Two paths never continue the same position. A position is inherited only after its shard has stored that the file has
left, and that shard reads no further row without a new inquiry. An entry is stored before its inquiry, so of two files
that want one position, at least one sees the other.

Suppose that `app.log` had inode 7 and 100 written rows, and the next listing has `app.log.1` with inode 7 and `app.log`
with inode 9. `app.log.1` continues at row 100. `app.log` starts at row 0, because its former file still exists.

A rotation can also copy or compress a log, which keeps no mark. A new file with such a name is compared with the
positions at the paths of `originals_of`. It is held if it begins with the rows of one, because the original may go on.
"""

# Decision: The entry of a file stays in the shard of its path, and a new file asks all shards for its mark.
# Reason: A file that is replaced keeps its path but not its mark, so no choice of the shard makes both cases local.
# Cost: With several workers, a new file waits for two commits, and for every shard to have a working owner.

from __future__ import annotations

import zlib
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from rayqueue.common.protocol.ledger import FileEntry, Mark, Move, Sighting, escape_path, unescape_path
from rayqueue.pipelines.sources.files.names import (
    adds_columns,
    is_backup,
    is_rotation,
    name_of,
    originals_of,
    read_as_new,
)
from rayqueue.pipelines.sources.files.stores import FileChanged, FileStatus, ListedFile

# An entry keeps the positions of this many files that have left its path.
MAX_FORMER_FILES = 8
# A shard reports this many files of one mark that have left their paths, and this many that have not.
MAX_SIGHTINGS = 8
# A bucket copies before it deletes. A new object with the ETag of another one waits this long for the deletion.
COPY_WAIT_S = 15.0
# A rotated file is compared with this many positions at each path from which it may have been copied.
MAX_ORIGINALS = 3
# An object is no direct copy of a deleted one if it was written this long after the last listing that had the latter.
MAX_UNSEEN_MS = 3_600_000
# The clock of a bucket may be this far ahead of a worker's.
MAX_CLOCK_SKEW_MS = 5000
# Some file systems number their inodes differently on each node. After this many attempts, a lookup that contradicts
# another worker's listing is taken as such a difference.
MAX_ATTEMPTS = 3

_HELD = (
    "The source cannot decide whether this is a new file, or the file that it has read as {path!r}. Retry it by its "
    "path with rows='all' if it is new, or with rows='missing' if it is the same file."
)
_UNREAD_ROTATION = (
    "The previous file at this path has been rotated to {path!r} with unread rows, and the pattern excludes that name. "
    "Deploy the source with a pattern that also selects it, such as '**/*.log*', or do without those rows. Then retry "
    "this file by its path with rows='all'."
)


@dataclass(eq=False)
class Claim:
    """What a worker has learned about an unidentified file.

    Attributes:
        marks: The marks to ask for.
        unanswered: The shards that have not reported their sightings yet.
        sightings: Those of the other shards.
        since_s: The monotonic time of the listing that has begun the claim.
        since_ms: That time since the epoch.
        attempts: The number of earlier claims whose sightings were out of date.
        elsewhere: The files with the mark of the path's previous file, or None until a listing has searched for them.
    """

    marks: tuple[Mark, ...]
    unanswered: frozenset[int]
    since_s: float
    since_ms: int
    attempts: int = 0
    elsewhere: Sequence[ListedFile] | None = None
    sightings: list[Sighting] = field(default_factory=list)

    @property
    def is_complete(self) -> bool:
        return not self.unanswered and self.elsewhere is not None


class Comparison(NamedTuple):
    """Asks the caller whether a file begins with the rows that a position has committed at `path`."""

    file: ListedFile
    position: FileEntry
    path: str


class Identity(NamedTuple):
    """The result of an `Identification`.

    Attributes:
        entry: The entry of the file.
        moves: What the shards of its earlier paths must learn.
        has_overwritten_rows: Whether it has moved over a file that the source had not finished.
        replaces_previous_file: Whether it continues the position of the previous file at its path.
    """

    entry: FileEntry
    moves: Sequence[Move] = ()
    has_overwritten_rows: bool = False
    replaces_previous_file: bool = False

    def applied_to(self, entry: FileEntry) -> FileEntry:
        """Returns the next entry of the path. A move can have changed its former files since the decision began."""
        former = entry.former
        if self.replaces_previous_file:
            former = (*former[:-1], replace(former[-1], is_replaced=True))
        return replace(self.entry, former=former)


# Entries


def mark_of(file: ListedFile) -> Mark:
    return file.inode or file.version


def lineage_of(path: str, entry: FileEntry) -> int:
    """Returns the number that all paths of a file share."""
    return entry.lineage or zlib.crc32(f"{escape_path(path)} {entry.serial}".encode())


def arrived(entry: FileEntry | None, listed: ListedFile, left_ms: int = 0) -> FileEntry:
    """Returns the unidentified entry of a path that has another file than its entry describes.

    `left_ms` is the value for the earlier file, unless its entry has one.
    """
    entry = entry or FileEntry("done")
    former = list(entry.former)
    if entry.mark and not entry.is_unidentified:
        former.append(replace(entry.left(left_ms, is_displaced=True).without_history(), retries=0))
    if len(former) > MAX_FORMER_FILES:
        former.remove(next((one for one in former[:-1] if one.has_moved), former[0]))
    is_changing = entry.is_unidentified and entry.state == "waiting"
    return FileEntry(
        "waiting",
        entry.version if is_changing else "",
        retries=entry.retries,
        inode=listed.inode,
        is_unidentified=True,
        former=tuple(former),
    )


def after_move(entry: FileEntry, move: Move) -> FileEntry:
    """Returns the entry of a path whose file continues at another path. A repetition changes nothing."""

    def is_meant(position: FileEntry) -> bool:
        return position.has_left and (position.mark, position.serial) == (move.mark, move.serial)

    if is_meant(entry):
        entry = replace(entry.forgotten(), former=arrived(entry, ListedFile("", "", 0)).former)
    former = (replace(one, has_moved=True, error="") if is_meant(one) else one for one in entry.former)
    return replace(entry, former=tuple(former))


def marks_to_ask(entry: FileEntry, listed: ListedFile) -> tuple[Mark, ...]:
    """Returns the marks whose sightings an `Identification` needs."""
    marks: list[Mark] = [mark for mark in (listed.inode, listed.size and listed.version) if mark]
    if sought := sought_mark(entry):
        marks.append(sought)
    return tuple(dict.fromkeys(marks))


def sought_mark(entry: FileEntry) -> Mark | None:
    """Returns the mark of the previous file at a path, if the decision depends on where that file is."""
    if not entry.former:
        return None
    previous = entry.former[-1]
    if previous.inode:  # It may have unread rows, or be the backup of the new file.
        return previous.mark if previous.is_displaced or not previous.has_moved else None
    return previous.mark if previous.committed_rows and not previous.has_moved else None


def seems_same(position: FileEntry, file: ListedFile) -> bool:
    """Returns whether a file with the mark of a position is the same file, without a look at its rows."""
    if position.born_ns and file.born_ns:
        return position.born_ns == file.born_ns
    return (position.left_version or position.version) == file.version


# Sightings


class Sightings:
    """The entries and the former files of some shards that have one of some marks.

    Attributes:
        present_paths: The paths of those that have not left.
        may_be_outdated: Whether a listing could change one of them.
    """

    def __init__(self, entries: Iterable[Mapping[str, FileEntry]], marks: set[Mark]) -> None:
        found: list[tuple[str, FileEntry]] = []
        self._entries = list(entries)
        for one_shard in self._entries:
            for path, entry in one_shard.items():
                if entry.mark in marks:
                    found.append((path, entry))
                if entry.former:
                    found += [(path, one) for one in entry.former if one.mark in marks]
        self.present_paths = [path for path, entry in found if not entry.has_left]
        self.may_be_outdated = any(not entry.has_moved for _, entry in found)
        self._by_mark: dict[Mark, list[tuple[str, FileEntry]]] = {}
        for path, entry in sorted(found, key=lambda one: -one[1].serial):
            self._by_mark.setdefault(entry.mark, []).append((path, entry))
        self._groups: dict[Mark, dict[tuple[bool, str | None], list[tuple[str, FileEntry]]]] = {}

    def for_file(self, path: str, marks: Iterable[Mark]) -> list[Sighting]:
        """Returns the sightings for an unidentified file, without its own entry."""
        sightings = []
        for mark in marks:
            found = self._by_mark.get(mark, [])
            for other, entry in found if len(found) <= MAX_SIGHTINGS else self._select(mark, name_of(path)):
                if entry.has_left:
                    sightings.append(Sighting(escape_path(other), entry.without_history()))
                elif other != path:  # The position of a file that has stayed is of no use, and can be large.
                    brief = replace(entry.without_history(), failed_rows=(), error="")
                    sightings.append(Sighting(escape_path(other), brief))
        for original in originals_of(path):
            sightings += [Sighting(escape_path(original), one, is_by_path=True) for one in self._positions_at(original)]
        return sightings

    def _positions_at(self, path: str) -> list[FileEntry]:
        """Returns the last positions at a path that no other path has continued, with the latest one first."""
        entry = next((one_shard[path] for one_shard in self._entries if path in one_shard), FileEntry("done"))
        positions = (one for one in (entry, entry.before_rewind, *reversed(entry.former)) if one is not None)
        return [one.without_history() for one in positions if one.committed_rows and not one.has_moved][:MAX_ORIGINALS]

    def _select(self, mark: Mark, name: str) -> list[tuple[str, FileEntry]]:
        """Prefers the latest files of an inode, which a file system reuses, and else the files with the same name."""
        if (groups := self._groups.get(mark)) is None:
            groups = self._groups[mark] = {}
            for path, entry in self._by_mark[mark]:
                for group in (None,) if entry.inode else (None, name_of(path)):
                    groups.setdefault((entry.has_left, group), []).append((path, entry))
        selected = []
        for has_left in (False, True):
            named, any_name = (groups.get((has_left, group), [])[:MAX_SIGHTINGS] for group in (name, None))
            selected += list(dict.fromkeys(named + any_name))[:MAX_SIGHTINGS]
        return selected


class _Known(NamedTuple):
    """A sighting with its exact path."""

    path: str
    entry: FileEntry

    @property
    def lineage(self) -> int:
        return lineage_of(self.path, self.entry)

    @property
    def move(self) -> Move:
        return Move(escape_path(self.path), self.entry.mark, self.entry.serial)


def _sightings_of(claim: Claim, *marks: Mark) -> list[_Known]:
    with_mark = (one for one in claim.sightings if one.entry.mark in marks and not one.is_by_path)
    found = (_Known(unescape_path(one.path), one.entry) for one in with_mark)
    return sorted(found, key=lambda known: (-known.entry.serial, known.path))


def has_twin(claim: Claim, listed: ListedFile) -> bool:
    """Returns whether another path had the mark of a file when its shard answered."""
    return any(not known.entry.has_left for known in _sightings_of(claim, mark_of(listed)))


def paths_to_look_up(claim: Claim, listed: ListedFile) -> list[str]:
    """Returns the paths whose statuses an `Identification` needs. The caller must look the file itself up last."""
    known = _sightings_of(claim, listed.inode, listed.version)
    others = {one.path for one in known if not one.entry.has_moved} - {listed.path}
    return [*sorted(others), listed.path] if others or listed.inode else []


def _has_mark(status: FileStatus | None, mark: Mark) -> bool:
    return status is not None and (status.has_version(mark) if isinstance(mark, str) else status.inode == mark)


# The decision


class Identification:
    """The decision about one unidentified file.

    Args:
        entry: Its entry.
        listed: Its version.
        claim: A complete claim.
        statuses: The status of each path of `paths_to_look_up`, or None if it has no file.
        selects: Returns a true value for a path that the source's pattern selects.
        reads_content: Whether the rows of a file depend on its content.
        allows_overwrites: Whether the user expects jobs to replace their files.

    Raises:
        FileChanged: A file has moved since its shard answered, so the caller needs a new claim.
    """

    def __init__(
        self,
        entry: FileEntry,
        listed: ListedFile,
        claim: Claim,
        statuses: Mapping[str, FileStatus | None],
        selects: Callable[[str], object],
        reads_content: bool,
        allows_overwrites: bool,
    ) -> None:
        self._listed = listed
        self._claim = claim
        self._statuses = statuses
        self._selects = selects
        self._reads_content = reads_content
        self._allows_overwrites = allows_overwrites
        # In a directory, only the entries without an inode have a version as their mark.
        self._known = _sightings_of(claim, listed.inode, listed.version)
        self._twins = [known for known in self._known if not known.entry.has_left]
        self._check_sightings()
        status = statuses.get(listed.path)
        serial = self._known[0].entry.serial + 1 if self._known else 0
        self._new = replace(entry, is_unidentified=False, born_ns=status.born_ns if status else 0, serial=serial)

    def _check_sightings(self) -> None:
        listed = self._listed
        if listed.path in self._statuses and not _has_mark(self._statuses[listed.path], mark_of(listed)):
            raise FileChanged
        may_wait = self._claim.attempts < MAX_ATTEMPTS
        for twin in self._twins:
            status = self._statuses[twin.path]
            if not _has_mark(status, twin.entry.mark) and (may_wait or not _has_mark(status, twin.entry.version)):
                raise FileChanged
        for known in self._known if may_wait else ():
            status = self._statuses.get(known.path)
            # The object may be moving back to its original's path, which then has not stayed for the whole wait.
            is_recent = status is not None and status.modified_ms > self._claim.since_ms
            if is_recent and _has_mark(status, listed.version):
                raise FileChanged

    def decide(self) -> Generator[Comparison, bool, Identity]:
        """Yields the comparisons that it needs, and receives their results."""
        left = self._files_that_have_left()
        # These have no rows to inherit, but their paths must not be reported as missing.
        gone = (known for known in self._known if known.entry.has_left and not known.entry.has_moved)
        unread = [known.move for known in gone if not known.entry.committed_rows and self._is_surely(known.entry)]
        matching = []
        for known in left:
            if (yield from self._matches(known)):
                matching.append(known)
        # A file that is rewritten again can reuse the inode of a version that it had at an earlier path.
        only_replaced = matching and all(known.entry.is_replaced for known in matching)
        original = (yield from self._find_original()) if only_replaced or not matching else None
        if original is not None and not (yield from self._begins_like_previous_file()):
            return Identity(replace(self._held(original), held_for=None, read_as=""), unread)
        if not matching or (only_replaced and (yield from self._begins_like_previous_file())):
            entry = yield from self._follow_previous_file()
            if not entry.rows and (rotated := self._find_unread_rotation()):
                entry = replace(entry, state="failed", is_held=True, error=_UNREAD_ROTATION.format(path=rotated))
            return Identity(entry, unread, replaces_previous_file=entry.rows > 0 and not entry.is_held)
        # The position of a held file is only a guess.
        held = [known for known in matching if known.entry.is_held]
        candidates = [known for known in matching if known not in held] or held
        chosen = _preferred(candidates, self._listed.path)
        moves = [*unread, *(known.move for known in held)]
        has_overwritten_rows = yield from self._has_overwritten_rows(chosen[0])
        if self._is_ambiguous(chosen, candidates):
            return Identity(self._held(chosen[0]), moves, has_overwritten_rows)
        # Two links can both continue an unread file. With one lineage, each would hide the position of the other.
        may_be_shared = not chosen[0].entry.rows and any(twin.entry.is_unidentified for twin in self._twins)
        lineage = 0 if may_be_shared else chosen[0].lineage
        return Identity(self._continued(chosen[0], lineage), [*moves, chosen[0].move], has_overwritten_rows)

    def _begins_like_previous_file(self) -> Generator[Comparison, bool, bool]:
        previous = self._new.former[-1] if self._new.former else None
        if previous is None or previous.has_moved or not previous.committed_rows:
            return False
        return (yield Comparison(self._listed, previous, self._listed.path))

    def _find_original(self) -> Generator[Comparison, bool, _Known | None]:
        """Returns the log with whose written rows a file begins, if it has the name of a rotated or compressed copy."""
        listed = self._listed
        can_compare = self._reads_content and listed.size and self._claim.sightings
        for path in originals_of(listed.path) if can_compare else ():
            positions = [one.entry for one in self._claim.sightings if one.is_by_path and one.path == escape_path(path)]
            for position in positions:
                # The copy's name shows its compression.
                if (yield Comparison(listed, replace(position, read_as=""), listed.path)):
                    return _Known(path, position)
        return None

    def _find_unread_rotation(self) -> str | None:
        """Returns the excluded path to which the previous file has been rotated before the source had finished it."""
        for file in self._claim.elsewhere or () if self._reads_content else ():
            previous = self._new.former[-1]
            is_excluded_rotation = is_rotation(file.path, self._listed.path) and not self._selects(file.path)
            is_finished = previous.state == "done" and file.size <= previous.size
            if is_excluded_rotation and not is_finished and not previous.has_moved:
                return file.path
        return None

    def _has_overwritten_rows(self, source: _Known) -> Generator[Comparison, bool, bool]:
        previous = self._new.former[-1] if self._new.former else None
        if previous is None or previous.state != "waiting" or not previous.committed_rows:
            return False
        if previous.mark == source.entry.mark:
            return False
        has_moved = yield from self._has_moved(_Known(self._listed.path, previous))
        return not has_moved or self._find_unread_rotation() is not None

    def _files_that_have_left(self) -> list[_Known]:
        """Returns the files with the mark that are no longer at their paths, and that no other path has continued."""
        latest: dict[int, _Known] = {}
        left = []
        for known in self._known:
            is_latest = known.entry.is_unidentified or latest.setdefault(known.lineage, known) is known
            if is_latest and known.entry.has_left and not known.entry.has_moved and not self._has_stayed(known):
                left.append(known)
        return left

    def _has_stayed(self, known: _Known) -> bool:
        """Returns whether a file is at its path although the listings lack it, as after a change of the pattern."""
        is_claimed = known.path == self._listed.path or any(twin.path == known.path for twin in self._twins)
        if is_claimed or not _has_mark(self._statuses[known.path], known.entry.mark):
            return False
        if self._claim.attempts < MAX_ATTEMPTS:  # It may have returned after its shard answered.
            raise FileChanged
        return True

    def _is_surely(self, position: FileEntry) -> bool:
        return seems_same(position, replace(self._listed, born_ns=self._new.born_ns))

    def _has_other_birth_time(self, position: FileEntry) -> bool:
        return bool(position.born_ns and self._new.born_ns) and position.born_ns != self._new.born_ns

    def _matches(self, known: _Known) -> Generator[Comparison, bool, bool]:
        """Returns whether the file may be a known one that has left its path."""
        position = known.entry
        # a.csv became b.csv and then c.csv, before the source had identified b.csv. Only a.csv has a position.
        if position.is_unidentified:
            return False
        # A job saves state.json as A, B and A again, with the first inode or ETag. The position of B is what counts.
        is_later_object = self._allows_overwrites and not self._listed.inode and self._is_written_later(position)
        if position.is_replaced and (known.path == self._listed.path or is_later_object):
            return False
        has_birth_times = bool(position.born_ns and self._new.born_ns)
        can_compare = self._reads_content and position.committed_rows > 0
        # On an overlay file system, `mv a.csv b.csv` keeps the inode and the version, but changes the birth time.
        may_be_recreated = self._has_other_birth_time(position) and position.left_version == self._listed.version
        # a.csv is deleted, and b.csv gets its inode with a later birth time.
        if has_birth_times and not may_be_recreated:
            return self._is_surely(position)
        # An object or an unread file moves to processed/, and only its version can show that.
        if not self._listed.inode or not can_compare:
            return self._is_surely(position)
        # A changed file moves to rejected/. Its rows already differed from the written ones before the move.
        if self._is_surely(position) and (position.state in ("changed", "failed") or position.omits_failed_rows):
            return True
        # Without birth times, app.log.1 is either the rotated log or another file that has reused its inode.
        return (yield Comparison(self._listed, position, known.path))

    def _is_ambiguous(self, chosen: list[_Known], candidates: list[_Known]) -> bool:
        """Returns whether the file must be held, because continuing the first chosen position could be wrong."""
        path, first = self._listed.path, chosen[0]
        # a.csv moves before its first read, so both answers write all rows.
        if not any(known.entry.rows for known in chosen):
            return False
        # Two links were read up to rows 10 and 20. One is deleted, and the other one is renamed.
        if len({(known.entry.rows, known.entry.failed_rows) for known in chosen}) > 1:
            return True
        # in/a.csv is gone, and both x/a.csv and y/a.csv are new and have its mark.
        rivals = [twin.path for twin in self._twins if twin.entry.is_unidentified]
        if not self._listed.inode:  # An object with another name never continues a position.
            rivals = [rival for rival in rivals if name_of(rival) == name_of(first.path)]
        if any(_preferred(candidates, rival)[0] is first for rival in rivals):
            return True
        # a.csv was absent from one listing, and is back.
        if first.path == path:
            return False
        # An editor replaces a.csv, or a user deletes it. A new b.csv with the same first rows then gets the free inode.
        if self._listed.inode:
            is_rotated = not first.entry.is_replaced and (first.entry.is_displaced or is_rotation(path, first.path))
            return self._has_other_birth_time(first.entry) or not (self._is_surely(first.entry) or is_rotated)
        # day=1/dim.csv expires, and a job writes the same content to day=3/dim.csv or to day=1/other.csv.
        if not _may_be_same_object(path, first):
            return True
        # So many objects have this content that the shards may not have reported all new objects that have it.
        if len(self._twins) >= MAX_SIGHTINGS - 1:
            return True
        # in/a.csv is overwritten or deleted, and old/a.csv gets its content on the next day.
        return first.entry.is_replaced or self._is_written_later(first.entry)

    def _is_written_later(self, position: FileEntry) -> bool:
        """Returns whether an object was written too late to be a direct copy of a known one."""
        skew_ms = 0 if position.is_displaced else MAX_CLOCK_SKEW_MS  # Only a deletion has the time of a worker.
        return self._listed.modified_ms > position.left_ms + skew_ms

    def _follow_previous_file(self) -> Generator[Comparison, bool, FileEntry]:
        """Returns the entry of a file that has not moved here. It replaces the previous file unless that has moved."""
        if not self._new.former:
            return self._new
        previous = _Known(self._listed.path, self._new.former[-1])
        if not previous.entry.committed_rows:
            is_unchanged = previous.entry.left_version == self._listed.version and not previous.entry.has_moved
            return self._continued(previous, 0) if is_unchanged else self._new
        if not (yield from self._has_moved(previous)):
            return self._continued(previous, 0)
        if not previous.entry.is_displaced or not self._reads_content:
            return self._new
        # `sed -i.bak` looks like a rotation, but its new file is the old one with a correction.
        has_backup = any(is_backup(file.path, previous.path) for file in self._claim.elsewhere or ())
        if has_backup and not self._allows_overwrites:
            return self._held(previous)
        if (yield Comparison(self._listed, previous.entry, previous.path)):
            return self._held(previous)
        return self._new

    def _has_moved(self, previous: _Known) -> Generator[Comparison, bool, bool]:
        """Returns whether the previous file of the path has been continued, or has a selected or rotated name."""
        position = previous.entry
        others = _sightings_of(self._claim, position.mark)
        has_successor = any(one.lineage == previous.lineage and one.entry.serial > position.serial for one in others)
        if position.has_moved or has_successor:
            return True
        # These are links, copies or files with a reused inode.
        different = {one.path for one in others if not one.entry.has_left and not one.entry.is_unidentified}
        for file in self._claim.elsewhere or ():
            is_followed = self._selects(file.path) or is_rotation(file.path, previous.path)
            if file.path in different or file.path == previous.path or not is_followed:
                continue
            if not file.inode:
                is_same = _may_be_same_object(file.path, previous)
            elif file.born_ns and position.born_ns:
                is_same = file.born_ns == position.born_ns
            else:
                is_same = yield Comparison(file, position, previous.path)
            if is_same:
                return True
        return False

    def _continued(self, known: _Known, lineage: int) -> FileEntry:
        """Returns the entry of a file that continues a position. An unchanged file needs no read."""
        position, new = known.entry, self._new
        is_moved = known.path != self._listed.path
        # A new name can make a file readable.
        has_new_format = not position.rows and name_of(known.path) != name_of(self._listed.path)
        is_unchanged = position.version == new.version and position.state != "missing" and not has_new_format
        keeps_state = position.is_held or (is_unchanged and position.state != "waiting")
        read_as = position.read_as or (escape_path(known.path) if is_moved else "")
        return replace(
            position,
            state=position.state if keeps_state else "waiting",
            error=position.error if keeps_state else "",
            omits_failed_rows=position.omits_failed_rows and (keeps_state or position.committed_rows > 0),
            version=new.version,
            size=new.size,
            retries=new.retries,
            is_settling=new.is_settling and not position.rows,
            has_stopped_source=False,
            inode=new.inode,
            born_ns=new.born_ns,
            serial=new.serial,
            lineage=lineage,
            read_as=read_as if position.committed_rows else read_as_new(self._listed.path, read_as),
            left_version="",
            left_ms=0,
            is_displaced=False,
            has_moved=False,
            is_replaced=False,
            former=new.former,
        )

    def _held(self, known: _Known) -> FileEntry:
        """Returns an entry with the position of a known file, from which a retry can continue."""
        if known.entry.is_held:
            return self._continued(known, 0)
        held_for = None if known.path == self._listed.path else known.move
        return replace(
            self._continued(known, 0),
            state="failed",
            is_held=True,
            error=_HELD.format(path=known.path),
            held_for=held_for,
        )


def _may_be_same_object(path: str, known: _Known) -> bool:
    """Returns whether a path has the name of a known file, and gives its rows no other columns."""
    first_path = unescape_path(known.entry.read_as) or known.path
    return name_of(path) == name_of(known.path) and not adds_columns(path, first_path)


def _preferred(candidates: list[_Known], path: str) -> list[_Known]:
    """Returns the candidates that had a path, or else its name and its columns, or else its name, or else all."""
    same_name = [known for known in candidates if name_of(known.path) == name_of(path)]
    same_columns = [known for known in same_name if _may_be_same_object(path, known)]
    return [known for known in same_name if known.path == path] or same_columns or same_name or candidates
