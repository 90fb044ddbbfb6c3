"""Putting a sound copy of a batch in the place of a damaged one.

The index entry, which has a CRC of its own, says what has to stand there: offsets, leader epoch, length and CRC. Only
such bytes are written, so they are written in place: a reader of the mapping, or a crash meanwhile, finds the batch
either sound or still damaged, and every other batch as it was.
"""

from __future__ import annotations

import contextlib
import errno

import numpy as np
import pyarrow as pa

from rayqueue.errors import CorruptRecord, StorageError
from rayqueue.protocol import ipc
from rayqueue.protocol.batches import check_crc
from rayqueue.protocol.index_entries import batch_header
from rayqueue.storage.durability import Durability
from rayqueue.storage.reader import DATA_SUFFIX, LogSlice
from rayqueue.storage.segment import Segment, segment_row
from rayqueue.storage.state import LogState


def damaged_entries(found: LogSlice) -> list[np.void]:
    """The index entries of the batches that do not match their CRC32C."""
    first = int(found.entries[0]["position"])
    return [entry for entry in found.entries if not _is_sound(found.data, int(entry["position"]) - first, entry)]


def _is_sound(data: pa.Buffer, start: int, entry: np.void) -> bool:
    try:
        check_crc(data, start, entry.item())
    except CorruptRecord:
        return False
    return True


def check_copy(entry: np.void, message: bytes) -> None:
    """Raises CorruptRecord unless the message is the batch of this index entry, whole and sound."""
    fits = len(message) == entry["length"] and _is_sound(pa.py_buffer(message), 0, entry)
    if not fits or ipc.read_header(message[: entry["header_length"]]) != batch_header(entry):
        raise CorruptRecord("its copy is damaged, too")


def unmapped(state: LogState, found: LogSlice) -> LogSlice:
    """See `Log.read_unmapped`. Called `alone`, as `found` was read."""
    segment = _holder(state, found.entries[0])
    assert segment is not None
    path = segment.path(DATA_SUFFIX)
    try:
        data = state.files.read(path, int(found.entries[0]["position"]), found.data.size)
    except OSError as error:
        kind = CorruptRecord if error.errno in (errno.ENOENT, errno.EIO) else StorageError
        raise kind(f"cannot read {path}: {error}") from error
    if len(data) < found.data.size:
        raise CorruptRecord(f"{path} is cut short")
    return found._replace(data=pa.py_buffer(data))


def restore(state: LogState, durability: Durability, entry: np.void, message: bytes) -> None:
    """See `Log.restore`."""
    check_copy(entry, message)
    files = state.files
    try:
        with durability.alone():  # no cut and no compaction gives the segment's name to another file meanwhile
            segment = _holder(state, entry)
            if segment is None:
                return
            path = segment.path(DATA_SUFFIX)
            file, modified_ms = files.open_append(path, create=False), files.modified_ms(path)
            files.overwrite(path, int(entry["position"]), message)
            if segment.closed:
                with contextlib.suppress(PermissionError):  # another user's file: it seems younger, no more
                    files.date(path, modified_ms)  # by which the next process knows its age
    except OSError as error:
        raise state.refused(error) from error
    try:
        files.sync(file)
    except OSError as error:
        raise state.go_offline(error) from error


def _holder(state: LogState, entry: np.void) -> Segment | None:
    """The segment that has this very entry; None: it was deleted, cut off or compacted since it was read."""
    offset, segments = int(entry["base_offset"]), state.segments
    row = segment_row(segments, offset)
    if row < 0:
        return None
    entries = segments[row].entries()
    at = segments[row].view().row_of(offset, len(entries))
    return segments[row] if entries[at : at + 1].tobytes() == entry.tobytes() else None
