"""Copies the entries of a journal back to the segments of a log, and deletes the journals that no log needs.

A log *joins* a journal by naming it in its checkpoint, together with a number that the journal gives out only once
(`JournalKey`). It *leaves* the journal by syncing its segments and then removing the key. All crash rules follow from
that checkpoint:

* An entry counts only if the checkpoint has its key, and it ends above the recovery point. A log leaves its journal
  before a truncation, and moves its recovery point past a segment before it replaces or deletes it. A deleted or
  quarantined directory takes its key along. A replay therefore revives nothing.
* A replay writes each entry at its position in an existing data file. It creates and shortens no file, so it can be
  repeated. The log leaves the journal before recovery changes anything else.
* The key does not depend on a slot, so any process can replay the log, whatever the number of replica actors is.
* A journal is missing only for the logs that name it, and it is deleted only when no directory names it.
"""

# Decision: Each log is replayed when it is opened, instead of a whole journal when a process starts.
# Reason: A file that is damaged or hangs then delays only its own partition, and no process waits for another one.
# Cost: A log writes a checkpoint when it joins and when it leaves.

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterable, Iterator

import msgspec

from rayqueue.common.format.log.checkpoint import (
    Checkpoint,
    JournalKey,
    marker_path,
    offset_path,
    read_checkpoint,
    write_checkpoint,
)
from rayqueue.common.format.log.segment import DATA_SUFFIX
from rayqueue.common.format.log.segment_file import SegmentFile, segment_offsets
from rayqueue.common.util.files import FileSystem
from rayqueue.errors import CorruptLog
from rayqueue.server.storage.journal_file import Entry, JournalContent, read_journal

JOURNALS_DIRECTORY = "journals"


class JournalReplay:
    """Replays logs that are not open. It reads each journal once, until `forget` is called.

    Any thread may call the methods, but only one at a time for the same log.
    """

    def __init__(self, files: FileSystem) -> None:
        self._files = files
        self._contents: dict[str, JournalContent] = {}
        self._lock = threading.Lock()

    def forget(self) -> None:
        """Releases the memory of the journals that were read."""
        self._contents = {}

    def replay(self, directory: str) -> str:
        """Durably writes the journal's entries to the log in `directory`, and changes no other file.

        Returns:
            The reason why the log may still lack acknowledged records after a power failure, or "".

        Raises:
            CorruptLog: An fsync has failed. Another one could succeed although the kernel has dropped the data.
            OSError: A file cannot be read or written.
            UnsupportedVersion: A newer release wrote the log.
        """
        checkpoint = _intact_checkpoint(self._files, directory)
        if checkpoint.journal is None:
            return ""
        entries, damage = self._entries(directory, checkpoint.journal, checkpoint.recovery_point)
        for base_offset, file in _unflushed_files(self._files, directory, checkpoint.recovery_point):
            # The bytes are written even if a read shows them. After a failed fsync, only the page cache may have them.
            for position, data in _runs(entries, base_offset):
                self._files.overwrite(file.path, position, bytes(data))
            writer = file.open_append(create=False)
            try:
                self._files.sync(writer)
            except OSError as error:
                raise CorruptLog(f"an fsync of {file.path} has failed ({error.strerror})") from error
        return damage

    def replay_and_leave(self, directory: str, unclean: bool) -> None:
        """Works like `replay`, and then lets the log leave its journal.

        Args:
            directory: The directory of a log or of a quarantine.
            unclean: Whether unsynced data may have been lost. Otherwise the segments do not need the journal.

        Raises:
            CorruptLog: The start is unclean, and the journal is damaged or missing. The log has not left it.
        """
        checkpoint = _intact_checkpoint(self._files, directory)
        if checkpoint.journal is None:
            return
        if (damage := self.replay(directory)) and unclean:
            raise CorruptLog(f"{damage}, and may have had the only copy of its last records")
        write_checkpoint(self._files, directory, msgspec.structs.replace(checkpoint, journal=None))

    def lacks_entries(self, directory: str) -> bool:
        """Returns whether `replay` would change the segments. It only reads, so the log may be open in any process."""
        checkpoint = _intact_checkpoint(self._files, directory)
        if checkpoint.journal is None:
            return False
        entries, _ = self._entries(directory, checkpoint.journal, checkpoint.recovery_point)
        with contextlib.suppress(FileNotFoundError):  # The log's owner has just removed a segment.
            for base_offset, file in _unflushed_files(self._files, directory, checkpoint.recovery_point):
                if any(file.read(position, len(data)) != data for position, data in _runs(entries, base_offset)):
                    # An open log changes its checkpoint before it changes those bytes.
                    return _intact_checkpoint(self._files, directory) == checkpoint
        return False

    def _entries(self, directory: str, key: JournalKey, recovery_point: int) -> tuple[list[Entry], str]:
        """Returns the entries that count for a log, and the damage of its journal."""
        broker_directory = os.path.dirname(os.path.dirname(directory))
        content = self._read(os.path.join(broker_directory, JOURNALS_DIRECTORY, key.name))
        entries = content.entries.get(key.number, [])
        return [entry for entry in entries if entry.next_offset > recovery_point], content.damage

    def _read(self, path: str) -> JournalContent:
        with self._lock:
            contents = self._contents
            if path not in contents:
                contents[path] = read_journal(self._files, path)
            return contents[path]


def names_journal(files: FileSystem, directory: str) -> bool:
    """Returns whether a directory is a log that has not left its journal. It raises like `JournalReplay.replay`."""
    return _intact_checkpoint(files, directory).journal is not None


def _intact_checkpoint(files: FileSystem, directory: str) -> Checkpoint:
    with contextlib.suppress(CorruptLog):  # Recovery decides whether that is a loss.
        return read_checkpoint(files, directory) or Checkpoint()
    return Checkpoint()


def _unflushed_files(files: FileSystem, directory: str, recovery_point: int) -> Iterator[tuple[int, SegmentFile]]:
    """Yields the plain data files that can have records from the recovery point on, with their base offsets."""
    bases = segment_offsets(files.list_directory(directory) or [], DATA_SUFFIX)
    first = max((base for base in bases if base <= recovery_point), default=0)
    for base in bases:
        if base >= first:
            file = SegmentFile.find(files, offset_path(directory, base, DATA_SUFFIX))
            if not file.is_compressed:
                yield base, file


def _runs(entries: Iterable[Entry], base_offset: int) -> list[tuple[int, bytearray]]:
    """Joins the adjacent entries of one segment, and returns the position and the bytes of each run."""
    runs: list[tuple[int, bytearray]] = []
    end = -1
    for entry in entries:
        if entry.base_offset != base_offset:
            continue
        if entry.position != end:
            runs.append((entry.position, bytearray()))
        runs[-1][1].extend(entry.data)
        end = entry.position + len(entry.data)
    return runs


def remove_unnamed_journals(files: FileSystem, broker_directory: str, names: Iterable[str]) -> None:
    """Deletes those of some journals that no log or quarantine of the broker names. No log may join them any more.

    Raises:
        OSError: A file cannot be read or removed.
        UnsupportedVersion: A newer release wrote a log.
    """
    parent = os.path.join(broker_directory, "partitions")
    directories = sorted(files.list_directory(parent) or [])
    unnamed = set(names)
    for name in directories:
        directory = os.path.join(parent, name)
        try:
            checkpoint = read_checkpoint(files, directory)
        except NotADirectoryError:
            continue
        except CorruptLog:
            if files.size(marker_path(directory)) is None:
                continue
            return  # Any journal may have this log's last records, until the log is salvaged or copied again.
        if checkpoint is not None and checkpoint.journal is not None:
            unnamed.discard(checkpoint.journal.name)
        if not unnamed:
            return
    # A log that was moved to a quarantine in the meantime has not been read.
    if sorted(files.list_directory(parent) or []) != directories:
        return
    # A power failure must not bring back an earlier checkpoint, or a deleted directory.
    for path in [*(os.path.join(parent, name) for name in directories), parent]:
        with contextlib.suppress(FileNotFoundError):
            files.sync_directory(path)
    for name in sorted(unnamed):
        files.remove(os.path.join(broker_directory, JOURNALS_DIRECTORY, name))
