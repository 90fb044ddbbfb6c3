"""Cutting a log back: what a follower does with records that its leader does not have.

A reader may have mapped the bytes, so no file is shortened: the segment that is cut is written anew and swapped in,
those behind it are unlinked, and the log has a new generation. What may find the disk full comes first, and changes
nothing: the new files are written beside the old ones. After that the order is such that a crash at any point leaves
the old log, or a prefix of it that is not shorter than the cut:

1. the checkpoint: nothing at or above the cut counts as durable any more, and the new generation;
2. the segments behind the one that is cut, last one first;
3. its index, then its data (recovery makes an index again that knows less than the data).

In any other order recovery would find an index, or a segment, of records that are gone, and take them for lost.
"""

from __future__ import annotations

from rayqueue.errors import StorageError
from rayqueue.protocol.index_entries import Entries
from rayqueue.storage import snapshots
from rayqueue.storage.durability import Durability
from rayqueue.storage.files import PASSING, write_beside
from rayqueue.storage.reader import DATA_SUFFIX, INDEX_SUFFIX, Extent
from rayqueue.storage.segment import Segment, segment_row
from rayqueue.storage.state import LogState


def truncate(state: LogState, durability: Durability, offset: int) -> None:
    """See `Log.truncate`."""
    with state.cleaning.halted(), durability.alone():
        if offset >= state.log_end:
            return
        row = segment_row(state.segments, offset)
        if row < 0:
            _empty(state, durability, offset, sound=-1)
            return
        segment = state.segments[row]
        try:
            entries = durability.checked_entries(segment)
            kept = entries[: segment.view().row_of(offset, len(entries))]
        except OSError as error:
            raise _failed(state, durability, error) from error
        end = int(kept[-1]["last_offset"]) + 1 if len(kept) else segment.base_offset
        if end <= state.log_start:
            # Cut back exactly to its start, the log keeps the leader epochs and producers of the records deleted below:
            # those were committed.
            _empty(state, durability, end, sound=end if end == state.log_start else -1)
        else:
            _cut(state, durability, row, kept, end)


def reset(state: LogState, durability: Durability, start: int) -> None:
    """See `Log.reset`."""
    with state.cleaning.halted(), durability.alone():
        _empty(state, durability, start, sound=-1)


def _cut(state: LogState, durability: Durability, row: int, kept: Entries, end: int) -> None:
    """Cuts the log back to `end`, within or at the start of the segment in this row, of which `kept` stays."""
    segment, beside = state.segments[row], dict[str, str]()
    left = state.segments[:row]
    try:
        _pin(durability, state.segments[row:])
        if len(kept):
            _write_anew(state, segment, kept, beside)
        durability.note_cut(end, state.log_start, end)
    except OSError as error:
        raise _failed(state, durability, error, beside) from error
    try:
        _drop(state.segments[row + bool(len(kept)) :])
        for path, temporary in beside.items():
            state.files.replace(temporary, path)
        if len(kept):
            left = (*left, _swapped(state, segment, kept))
        _settle(state, end)
    except OSError as error:
        raise state.go_offline(error) from error
    state.segments = left
    state.log_end = end
    state.generation += 1


def _empty(state: LogState, durability: Durability, start: int, sound: int) -> None:
    try:
        _pin(durability, state.segments)
        durability.note_cut(start, start, sound)
    except OSError as error:
        raise _failed(state, durability, error) from error
    try:
        _drop(state.segments)
        _settle(state, sound)
    except OSError as error:
        raise state.go_offline(error) from error
    state.segments = ()
    state.log_end = start
    state.generation += 1


def _failed(
    state: LogState, durability: Durability, error: OSError, beside: dict[str, str] | None = None
) -> StorageError:
    """The error to raise when a step before the cut failed. On a full disk, or without a descriptor left, the log is as
    it was; after any other error it is offline."""
    if error.errno not in PASSING:
        return durability.refused(error)
    for segment in state.segments:
        segment.view().unpin()
    try:
        for temporary in (beside or {}).values():
            state.files.remove(temporary)
    except OSError as failure:
        return state.go_offline(failure)
    return StorageError(f"the log in {state.directory} cannot be cut back: {error.strerror}; nothing has changed")


def _pin(durability: Durability, segments: tuple[Segment, ...]) -> None:
    """Maps what will be replaced, see `Segment.pin`: a process without a descriptor left finds out before the cut."""
    for segment in segments:
        durability.with_indexes(segment.pin)


def _write_anew(state: LogState, segment: Segment, kept: Entries, beside: dict[str, str]) -> None:
    """Writes new files for a segment; `beside`: under which names, by those they are to have. The index first, for in
    this order they take their places: data without an index entry are a write cut short, the reverse is a loss."""
    size = int(kept[-1]["position"]) + int(kept[-1]["length"])
    for suffix, content in ((INDEX_SUFFIX, kept.tobytes()), (DATA_SUFFIX, segment.pin().data(0, size))):
        path = segment.path(suffix)
        beside[path] = write_beside(state.files, path, content)


def _swapped(state: LogState, segment: Segment, kept: Entries) -> Segment:
    """The segment whose new files have taken the place of the old; open for writing."""
    size = int(kept[-1]["position"]) + int(kept[-1]["length"])
    end = int(kept[-1]["last_offset"]) + 1
    made = Segment(state.files, state.directory, segment.base_offset, end, Extent(len(kept), size))
    made.created_ms = segment.created_ms
    segment.removed = True
    segment.release_writers()
    return made


def _drop(segments: tuple[Segment, ...]) -> None:
    """Unlinks segments, last one first."""
    for segment in reversed(segments):
        segment.replace_files()


def _settle(state: LogState, end: int) -> None:
    """Removes the snapshots above `end`, and makes the names in the directory durable."""
    snapshots.remove_above(state.files, state.directory, end)
    if state.files.list_directory(state.directory) is not None:
        state.files.sync_directory(state.directory)
