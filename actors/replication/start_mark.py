"""Whether a replica actor's process starts cleanly: what the one before it wrote has not been lost.

When a process dies, what it wrote stays in the page cache, and its successor finds all of it. When the machine goes
down or the device is detached, whatever was not fsynced is lost; nothing is, if the process had stopped in order, with
every log flushed. The kernel may also drop from the page cache what it fails to write. So each process keeps a mark, a
file that says in which boot of the machine and to which device it writes, whether one of its logs has failed, and
whether it has stopped in order.
`<broker's directory>/starts/<layout>-<replica actors>/replica-<slot>`:

    {"boot_id": "...", "device": 2049, "stopped": false, "unclean": false, "recovered": true,
     "processes": ["...", "..."], "taken": "..."}

The mark names the last processes that began here. By them the coordinator sees that a directory is older than what it
last heard of, a copy that somebody brought back (KIP-966 has a broker epoch for that); or that its own metadata are.

When the number of replica actors changes, the broker's partitions are shared out anew (`ClusterState.slot_of`): that is
a new layout. A replica actor that starts in a layout for the first time goes by the marks of all replica actors that
may have had its partitions in the layouts before, back to one in which each of them had begun. Once all replica actors
have begun in a layout, the marks of older layouts are removed.

A mark that cannot be read makes the start unclean. Where there is none, though there are partitions, the directory
counts as an older copy, too. The replica then has to catch up with another one, or to be compared with the others
(`coordination.unclean`).
"""

from __future__ import annotations

import logging
import math
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from rayqueue.actors.data_files import read_json, write_json
from rayqueue.errors import StorageError
from rayqueue.storage.files import OsFiles

log = logging.getLogger(__name__)

PROCESSES_MAX = 16  # more may begin without being registered; then the next start counts as unclean
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")

_LAYOUT = re.compile(r"(\d+)-(\d+)")


class Mark(msgspec.Struct, frozen=True):
    """What the file says.

    Attributes:
        boot_id: of the kernel; "": it has none, so nobody can tell whether it is still the same boot.
        device: where the broker's directory lies (st_dev).
        stopped: the process has stopped in order, with its logs flushed.
        unclean: the next start counts as unclean, whatever else the mark says: a log of this process has failed, or
            this process started uncleanly and the coordinator has not heard of that.
        recovered: every log here has been recovered since the machine went down. A mark of an earlier version does not
            say; then a loss may go unnoticed once.
        processes: the last that began here, by their incarnations. taken: the last that the coordinator took.
    """

    boot_id: str
    device: int
    stopped: bool = False
    unclean: bool = False
    recovered: bool = False
    processes: list[str] = []
    taken: str = ""


class _Layout(NamedTuple):
    """A number of replica actors, from when a broker was started with it. number: a newer one's is higher."""

    number: int
    pool_size: int
    path: Path

    def mark(self, slot: int) -> Path:
        """Where that of a replica actor lies."""
        return self.path / f"replica-{slot}"


class StartMark:
    """The mark of one replica actor; written by who holds its lock.

    Args:
        root: the broker's directory.
        slot: which of its replica actors. pool_size: how many it has.
        boot_id: where the kernel says which boot this is.

    Attributes:
        before: the processes that began here before, after `begin`; None: their mark cannot be read.
        taken: as in the mark.
        recovered: as in the mark. So what a log lacks when it is opened, no power failure has taken.
    """

    def __init__(self, root: Path, slot: int, pool_size: int = 1, boot_id: Path = BOOT_ID) -> None:
        self._root = root
        self._slot = slot
        self._pool_size = pool_size
        self._boot_id = boot_id
        self._files = OsFiles()
        self._path = root
        self._older: list[_Layout] = []
        self.before: list[str] | None = []
        self.taken = ""
        self.recovered = False
        self._unclean: bool | None = None  # of this start; None before `begin`
        self._mark: Mark | None = None  # as this process has written it

    def begin(self, incarnation: str) -> bool:
        """Writes this process's mark, and returns whether its start is unclean; if so, the next start is unclean too
        until `told` is called. To be called before this process writes to a log.

        Raises:
            StorageError: the mark can be neither written nor removed.
        """
        boot_id = self._boot_id.read_text().strip() if self._boot_id.exists() else ""
        device = os.stat(self._root).st_dev
        present, self._older = self._layouts()
        self._path = present.mark(self._slot)
        if self._unclean is None:  # a start that is tried again would read its own mark
            self._unclean = self._read_predecessor(boot_id, device)
        processes = [*(self.before or []), incarnation][-PROCESSES_MAX:]
        self._write(Mark(boot_id, device, False, self._unclean, self.recovered, processes, self.taken))
        if self._mark is not None and all(present.mark(slot).exists() for slot in range(self._pool_size)):
            self._forget_older()
        return self._unclean

    def _read_predecessor(self, boot_id: str, device: int) -> bool:
        """Sets the attributes from the marks of the processes before; returns whether this start is unclean."""
        unclean = True
        try:
            mine = read_json(self._path, Mark)
            marks = [mine] if mine is not None else self._marks_before()
            unclean = any(_is_lost(mark, boot_id, device) for mark in marks) if marks else self._has_partitions
            self.recovered = not unclean and all(mark.recovered for mark in marks)
            last = mine or next(filter(None, (read_json(one.mark(self._slot), Mark) for one in self._older)), None)
            if last is not None:
                self.before, self.taken = last.processes, last.taken
        except StorageError as error:
            log.warning("it is not known how the process before ended: %s", error)
            self.before = None
        return unclean

    def _layouts(self) -> tuple[_Layout, list[_Layout]]:
        """The present one, which may have to be made, and those before it, the newest first."""
        parent = self._root / "starts"
        names = self._files.list_directory(str(parent)) or []
        found = [_Layout(int(one[1]), int(one[2]), parent / one[0]) for one in map(_LAYOUT.fullmatch, names) if one]
        found.sort(reverse=True)
        if not found or found[0].pool_size != self._pool_size:
            number = found[0].number + 1 if found else 0
            found.insert(0, _Layout(number, self._pool_size, parent / f"{number}-{self._pool_size}"))
        return found[0], found[1:]

    def _marks_before(self) -> Sequence[Mark]:
        """The marks of all replica actors that may have had this one's partitions before; none if no layout has all.

        With n replica actors, a partition of slot s belongs to number s % n. So number i of n and number j of m may
        have had the same partition when i and j are equal modulo the greatest common divisor of n and m.
        """
        marks: list[Mark] = []
        common = self._pool_size
        for layout in self._older:
            common = math.gcd(common, layout.pool_size)
            slots = range(self._slot % common, layout.pool_size, common)
            found = [mark for slot in slots if (mark := read_json(layout.mark(slot), Mark)) is not None]
            marks += found
            if len(found) == len(slots):
                return marks
        return []

    @property
    def _has_partitions(self) -> bool:
        partitions = self._root / "partitions"
        return partitions.is_dir() and any(partitions.iterdir())

    def _write(self, mark: Mark) -> None:
        try:
            write_json(self._path, mark)
            self._files.sync_directory(str(self._path.parent.parent))
        except (StorageError, OSError) as error:
            log.warning("the next start will count as unclean: %s", error)
            self._forget_older()  # they could say that all is well
            # `told` will not write here either, so who was taken last is not known from now on.
            self._write_over(msgspec.structs.replace(mark, stopped=False, unclean=True, taken=""))
            return
        self._mark = mark

    def _write_over(self, mark: Mark) -> None:
        """Writes in place, which a full disk allows where there is a mark already. If that fails, the mark goes: the
        next start then counts the directory as an older copy, too."""
        try:
            if not self._path.exists():
                return
            with open(self._path, "r+b") as file:
                file.write(msgspec.json.encode(mark))
                file.truncate()
                file.flush()
                os.fsync(file.fileno())
        except OSError:
            self._remove()

    def _remove(self) -> None:
        try:
            self._files.remove(str(self._path))
            self._files.sync_directory(str(self._path.parent))
        except OSError as error:
            raise StorageError(f"cannot remove {self._path}: {error.strerror}") from error

    def _forget_older(self) -> None:
        older, self._older = self._older, []
        for layout in reversed(older):  # oldest first: if this is cut short, the newer marks are left
            try:
                self._files.remove_tree(str(layout.path))
            except FileNotFoundError:  # another replica actor is at it
                continue
            except OSError as error:
                raise StorageError(f"cannot remove {layout.path}: {error.strerror}") from error

    def told(self) -> None:
        """The coordinator has taken this process, and knows how it started."""
        if self._mark is not None:
            self.taken = self._mark.processes[-1]
            self._write(msgspec.structs.replace(self._mark, unclean=False, taken=self.taken))

    def note_recovered(self) -> None:
        """Every log here is open."""
        self.recovered = True
        if self._mark is not None:
            self._write(msgspec.structs.replace(self._mark, recovered=True))

    def failed(self) -> None:
        """A log could not be written: what the disk has of it is not known. Noted once."""
        if self._mark is None or self._mark.unclean:
            return
        mark, self._mark = self._mark, None
        try:
            self._write(msgspec.structs.replace(mark, unclean=True))
        except StorageError as error:  # nor can a process start there, as long as that is so
            log.error("the next start should count as unclean, and may not: %s", error)

    def end(self) -> None:
        """Every log that this process may have written to, or that one before it had, is flushed and closed."""
        if self._mark is not None:
            self._write(msgspec.structs.replace(self._mark, stopped=True, recovered=True))


def _is_lost(mark: Mark, boot_id: str, device: int) -> bool:
    """Whether something may be lost of what the mark's process had written."""
    same = bool(boot_id) and (mark.boot_id, mark.device) == (boot_id, device)
    return mark.unclean or not (same or mark.stopped)
