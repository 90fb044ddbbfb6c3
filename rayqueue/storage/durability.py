"""Making a log durable: fsync, checkpoint, and the moves of the log start that depend on it."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import TypeVar

from rayqueue.errors import CorruptRecord, StorageError
from rayqueue.protocol.batch_header import NO_TIMESTAMP
from rayqueue.protocol.index_entries import Entries, sound_entries
from rayqueue.storage import checkpoint as checkpoints
from rayqueue.storage import deletion_marks
from rayqueue.storage.begun_mark import BegunMark
from rayqueue.storage.checkpoint import Checkpoint
from rayqueue.storage.epochs import epochs_from
from rayqueue.storage.files import PASSING, FileSystem
from rayqueue.storage.reader import DATA_SUFFIX, INDEX_SUFFIX
from rayqueue.storage.recovery import rebuild_index
from rayqueue.storage.segment import Segment
from rayqueue.storage.state import LogState

# Bytes after which a flush also writes a checkpoint: bounds what a start after a crash has to verify.
CHECKPOINT_BYTES = 64 << 20
# Of a directory that is to be removed: whoever lists its parent may do so.
DELETED_SUFFIX = ".deleted"

_log = logging.getLogger(__name__)

T = TypeVar("T")


class Durability:
    """Flushes and checkpoints of a log.

    `flush` may run beside the writer, and the fsync of a segment may take seconds. Appending and moving the log start
    do not wait for it; `close` does, and whatever runs `alone`. Moving the log start may wait for a checkpoint.
    """

    def __init__(self, state: LogState, flushed: int, begun: BegunMark) -> None:
        self._state = state
        self._begun_mark = begun
        self._flushed = flushed
        self._checkpointed = flushed
        self._checkpointed_bytes = 0
        # Value of `LogState.begun` up to which new files' directory entries are durable. -1 where records lie above the
        # recovery point: a process that died wrote them, and nobody knows which of its fsyncs it completed.
        self._begun = -1 if state.log_end > flushed else 0
        self._directory_durable = False  # whether the directory's own entry in its parent is known to be durable
        self._owes_checkpoint = False  # there was no room for the last one
        # Held by a flush, so that only one runs at a time. Taken before `_checkpoint_lock`.
        self._flush_lock = threading.Lock()
        # Held while the log start moves, and while a checkpoint is made and written, so that an older checkpoint never
        # replaces a newer one. A flush does not hold it during the fsync of a segment.
        self._checkpoint_lock = threading.RLock()

    @property
    def flushed(self) -> int:
        """Everything below this offset is durable."""
        return self._flushed

    def flush(self) -> int:
        """See `Log.flush`."""
        with self._flush_lock:
            return self._flush()

    def _flush(self, checkpoint: bool = False) -> int:
        state = self._state
        state.check_online()
        with self._checkpoint_lock:  # waits for a move of the log start, which may still be undone
            # Read before any fsync begins, and the log end first: the writer publishes it last, so `begun` and
            # `segments` cover all records below `end`.
            end, begun, appended = state.log_end, state.begun, state.appended_bytes
            segments = state.segments
        checkpoint |= self._owes_checkpoint or begun != self._begun
        checkpoint |= appended - self._checkpointed_bytes >= CHECKPOINT_BYTES
        if end == self._flushed and not checkpoint:
            return end
        try:
            # An index must be durable only below a checkpoint's recovery point: above it, recovery makes it again.
            for segment in segments:
                segment.sync(index=checkpoint)
                if segment.closed:
                    segment.release_writers()
            self._sync_directory(begun)
            self._flushed = max(self._flushed, end)
            if checkpoint and self._try_checkpoint():
                self._checkpointed_bytes = appended
        except OSError as error:
            state.check_online()  # discarded meanwhile, it has not failed
            state.lost_file |= isinstance(error, FileNotFoundError)
            raise state.go_offline(error) from error
        return self._flushed

    def _sync_directory(self, begun: int) -> None:
        """Makes the directory entries of new files durable, and once that of the directory itself."""
        directory = self._state.directory
        if begun != self._begun or not self._directory_durable:
            self._state.files.sync_directory(directory)
        if not self._directory_durable:
            self._state.files.sync_directory(os.path.dirname(directory))
            self._directory_durable = True
        self._begun = begun

    def _try_checkpoint(self, durable: bool = True) -> bool:
        """Writes a checkpoint unless the disk is full: the one before it still holds, and a later flush writes one."""
        try:
            self._write_checkpoint(durable=durable)
        except OSError as error:
            if error.errno not in PASSING:
                raise
            self._owes_checkpoint = True
            _log.warning("no room for a checkpoint in %s: a start after a crash takes longer", self._state.directory)
            return False
        return True

    def _write_checkpoint(self, rewriting: bool = False, durable: bool = True) -> None:
        """rewriting: the checkpoint names the next generation already; readers are not told of it yet."""
        state = self._state
        with self._checkpoint_lock:
            state.check_online()  # after a discard another log may have this directory's name
            point = max(self._flushed, state.log_start)
            segments = state.segments
            checkpoint = Checkpoint(
                log_start_offset=state.log_start,
                recovery_point=point,
                generation=state.generation + rewriting,
                leader_epochs=[epoch for epoch in state.epochs if epoch[1] < point],
                segment_created_ms=segments[-1].created_ms if segments else NO_TIMESTAMP,
                committed=min(state.committed, state.log_end),
                compacted=state.compacted,
                is_short=state.is_short,
                hole=state.hole,
                damaged_from=state.damaged_from,
                damaged_below=state.damaged_below,
            )
            checkpoints.write(state.files, state.directory, checkpoint, durable)
            self._checkpointed = point
            self._owes_checkpoint = False
            if self._begun_mark.is_due:
                self._begun_mark.set()

    def begin(self) -> None:
        """The log has records: from now on it has a checkpoint, and its `BegunMark`. Neither is fsynced, for thousands
        of logs may begin at once.

        Raises:
            StorageError: the disk failed, and the log is offline.
        """
        state = self._state
        if not self._begun_mark.is_due:
            return
        with self._checkpoint_lock:
            try:
                if state.files.size(os.path.join(state.directory, checkpoints.NAME)) is None:
                    self._try_checkpoint(durable=False)
                else:
                    self._begun_mark.set()
            except OSError as error:
                raise state.go_offline(error) from error

    def move_start(self, offset: int) -> None:
        """Moves the log start, durably, and only then unlinks the segments that lie below it. A flush may be under way:
        it skips them.

        Raises:
            StorageError: the disk is full, and the log start has moved only as far as whole segments could be deleted;
                or the disk failed, and the log is offline.
        """
        state = self._state
        with self._checkpoint_lock:
            before = state.log_start, state.epochs
            gone = [segment for segment in state.segments if segment.next_offset <= offset]
            state.log_start = offset
            state.segments = tuple(segment for segment in state.segments if segment.next_offset > offset)
            state.epochs = epochs_from(state.epochs, offset)
            try:
                if not self._try_checkpoint():
                    # Delete segments first, to make room. Recovery lets a log start where its first segment does, so
                    # they may go before the checkpoint says so. If all are to go, the last one waits for the
                    # checkpoint: nothing else on disk tells where the log ends.
                    last = [] if state.segments else gone[-1:]
                    gone = [segment for segment in gone if segment not in last]
                    if gone:
                        deletion_marks.write(state.files, state.directory, gone[-1].next_offset)
                    _remove(gone)
                    gone = last
                    if not self._try_checkpoint():
                        state.segments = (*last, *state.segments)
                        state.log_start = max(before[0], state.segments[0].base_offset)
                        state.epochs = epochs_from(before[1], state.log_start)
                        raise StorageError(
                            f"no room for a checkpoint in {state.directory}: its log starts at {state.log_start}, not "
                            f"{offset}; free space, then delete again"
                        )
                _remove(gone)
            except OSError as error:
                raise state.go_offline(error) from error

    @contextmanager
    def alone(self) -> Iterator[None]:
        """No flush and no other checkpoint meanwhile; the log is online, and is not closed before the end of it.

        Raises:
            StorageError: the log failed or is closed.
        """
        with self._flush_lock, self._checkpoint_lock:
            self._state.check_online()
            yield

    @contextmanager
    def noting(self) -> Iterator[None]:
        """No other checkpoint meanwhile. Unlike `alone` it does not wait for a flush."""
        with self._checkpoint_lock:
            yield

    def note_cut(self, end: int, start: int, sound: int) -> None:
        """Writes a checkpoint before the log is cut back to `end` (to nothing, where `start` is `end`): nothing from
        `end` on counts as durable any more, and the next generation is noted as by `note_rewrite`. Called `alone`.

        Args:
            sound: leader epochs that begin below this offset are kept.

        Raises:
            OSError: it could not be noted; nothing has changed.
        """
        state = self._state
        before = self._flushed, state.log_start, state.committed, state.epochs, state.compacted, state.damaged_below
        state.cuts += 1
        state.damaged_below = min(state.damaged_below, end) if end > max(start, state.damaged_from) else 0
        state.epochs = [epoch for epoch in state.epochs if epoch[1] < sound]
        self._flushed = end if start == end else min(self._flushed, end)
        state.committed = min(state.committed, end)
        state.compacted = min(state.compacted, end)
        state.log_start = start
        try:
            if state.files.make_directory(state.directory):  # durable now: perhaps no flush follows an emptied log
                state.files.sync_directory(os.path.dirname(state.directory))
            self._write_checkpoint(rewriting=True)
        except OSError:
            self._flushed, state.log_start, state.committed, state.epochs, state.compacted, state.damaged_below = before
            raise

    def note_rewrite(self) -> None:
        """Writes the next generation to the checkpoint before files are replaced, so that the next process has it even
        if this one dies meanwhile. Called `alone`. The caller raises `LogState.generation` only after it has replaced
        the files: a reader that is told the new generation maps them at once.

        Raises:
            OSError: it could not be noted; nothing has changed.
        """
        self._write_checkpoint(rewriting=True)

    def note_compacted(self, end: int) -> None:
        """Notes that all below `end` has been compacted. If a crash loses the note, that is compacted once more.

        Raises:
            StorageError: the log failed, or is closed.
        """
        with self.alone():
            self._state.compacted = min(end, self._state.log_end)
            self.note()

    def accept_end(self) -> None:
        """See `Log.accept_end`."""
        with self.alone():
            self._state.is_short = False
            self.note()

    def note(self) -> None:
        """Writes a checkpoint; on a full disk, later. Raises: StorageError, and the log is offline."""
        try:
            self._try_checkpoint()
        except OSError as error:
            raise self._state.go_offline(error) from error

    def refused(self, error: OSError) -> StorageError:
        """As `LogState.refused`, for the writer, who may find a file gone and has changed nothing yet."""
        state = self._state
        if isinstance(error, FileNotFoundError):
            try:
                if any(state.files.size(last.path(DATA_SUFFIX)) is None for last in state.segments[-1:]):
                    state.is_short = True  # a recovery does not miss a last segment that no checkpoint has heard of
                    self.note()
            finally:
                state.lost_file = True  # also where the whole directory is gone
        return state.refused(error)

    def checked_entries(self, segment: Segment) -> Entries:
        """All index entries of a segment. A damaged index is made again first: recovery may have missed the damage, as
        it looks only at the first and last entry of a durable segment.

        Raises:
            CorruptRecord, StorageError: as `repair_index`.
            OSError: the index cannot be read.
        """
        entries = self.with_indexes(segment.entries)
        if sound_entries(entries) < len(entries):
            self.repair_index(segment)
            entries = segment.entries()
        return entries

    def with_indexes(self, use: Callable[[], T]) -> T:
        """What `use` gives. Where it misses the index of a closed segment, that is made again, and it is called again.

        Raises:
            FileNotFoundError: another file is gone. StorageError: as `repair_index`.
        """
        state = self._state
        while True:
            try:
                return use()
            except FileNotFoundError as error:
                lost = next((one for one in state.segments if one.path(INDEX_SUFFIX) == error.filename), None)
                if lost is None or not lost.closed or state.files.size(lost.path(DATA_SUFFIX)) is None:
                    raise
                self.repair_index(lost)

    def repair_index(self, segment: Segment) -> None:
        """Makes the index of a closed segment again from its data file. Does nothing if the segment was deleted or
        written anew since the caller took it: its name then stands for other files, or for none.

        Raises:
            CorruptRecord: the segment is the active one; the next start makes its index again.
            StorageError: the index could not be written, or the log was closed: another process may own its files.
        """
        state = self._state
        with self._checkpoint_lock:
            state.check_online()
            if segment.removed:
                return
            if not segment.closed:
                raise CorruptRecord(f"{segment.path('.index')} is damaged: restart the replica actor to rebuild it")
            try:
                rebuild_index(state.files, segment, state.schema)
                state.generation += 1
                self._write_checkpoint()
            except OSError as error:
                raise StorageError(f"cannot rebuild the index of {segment.path('.arrow')}: {error}") from error

    def close(self) -> None:
        """Flushes and writes the checkpoint where anything changed since the last; then the log is closed.

        Raises:
            StorageError: the last flush failed; the log is closed all the same.
        """
        state = self._state
        with (
            state.cleaning.halted(),
            self._flush_lock,
        ):  # a flush under way must not write a checkpoint after another process has opened the log
            try:
                has_changed = state.log_end != self._checkpointed or state.begun != self._begun
                if state.online and (has_changed or self._owes_checkpoint):
                    self._flush(checkpoint=True)
            finally:
                with self._checkpoint_lock:  # nor may a reader go on making an index again
                    state.closed = True
                state.release()

    def discard(self) -> str:
        """See `Log.discard`."""
        state = self._state
        with state.cleaning.halted(), self._checkpoint_lock:
            state.closed = True
            for segment in state.segments:
                segment.removed = True
            state.release()
            try:
                return discarded(state.files, state.directory)
            except OSError as error:
                raise StorageError(f"cannot delete {state.directory}: {error}") from error


def discarded(files: FileSystem, directory: str) -> str:
    """Gives a log's directory a name under which it is to be removed, and returns that; "" when there is none.

    Raises:
        OSError: it has its old name.
    """
    if files.list_directory(directory) is None:
        return ""
    names = (f"{directory}.{number}{DELETED_SUFFIX}" for number in count())
    name = next(name for name in names if files.list_directory(name) is None)
    files.replace(directory, name)
    return name


def _remove(segments: list[Segment]) -> None:
    for segment in segments:
        segment.remove_files()
