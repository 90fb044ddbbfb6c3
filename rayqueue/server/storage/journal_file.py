"""The file of a journal, in which one fsync makes the small appends of many logs durable.

A journal holds copies of bytes that were appended to segments. Each fsync covers one *frame*, which has an *entry* for
each append. All numbers are little-endian::

    <broker directory>/journals/<slot>-<incarnation>-<count>

    +---------------------+----------------------------------+----------------------------------+
    | header, 4096 bytes  | frame 11 | frame 12 | (outdated) | frame 7 | ... | frame 10 | zeros |
    +---------------------+----------------------------------+----------------------------------+
                          |<--------- current lap ---------->|<--------- previous lap --------->|

    header  "RQJOURN1", then the journal's marker, which is 16 random bytes
    frame   the marker, a CRC32C of the rest (u32), the sequence number (u64), the first needed sequence number (u64),
            the durable size of the file (u64), the length of the entries (u32), the entries
    entry   the log's number (u32), the offset after the append (i64), the base offset of the segment (i64), the
            position in its data file (i64), the length (u32), the bytes

Invariants
----------
* A frame is written only after the previous one is durable, so a crash can tear only the last frame.
* A frame is overwritten only after its segments have been synced, and a durable frame has recorded that.
* The newest intact frame and those back to its first needed one are therefore all intact. Anything else is damage.
* No client knows the marker, so the bytes of a record cannot pass for a frame.
"""

# Decision: The file grows by steps of zeros during its first two laps, and is overwritten afterwards.
# Reason: An fsync that changes neither the size nor the blocks of a file needs no commit of the file system's metadata.
#   Writing the whole file in advance would delay each start, and take the space on an idle broker too.
# Cost: Each step makes one fsync slower.

from __future__ import annotations

import errno
import os
import secrets
import struct
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

import google_crc32c

from rayqueue.common.util.files import AppendFile, FileSystem, OverwriteFile, sync_file

MAGIC = b"RQJOURN1"
MARKER_BYTES = 16
HEADER_BYTES = 4096
ENTRY_HEADER = struct.Struct("<IqqqI")

_CRC = struct.Struct("<I")
_FRAME_FIELDS = struct.Struct("<QQQI")
_FRAME_HEADER_BYTES = MARKER_BYTES + _CRC.size + _FRAME_FIELDS.size
_GROWTH_STEPS_PER_LAP = 64


class JournalFile:
    """Writes a journal. One thread at a time may call `create` or `write`, and errors are `OSError`.

    After an error, the caller must not write again. The kernel may have dropped the pages of a failed fsync.

    Args:
        files: The file system.
        path: The path of the new file.
        lap_bytes: The size of each half of the file.

    Attributes:
        lap: The number of times that the frames have changed to the other half.
    """

    def __init__(self, files: FileSystem, path: str, lap_bytes: int) -> None:
        self.path = path
        self.lap = 0
        self.lap_bytes = lap_bytes
        self._files = files
        self._file: AppendFile | None = None
        self._overwrite: OverwriteFile | None = None
        self._marker = secrets.token_bytes(MARKER_BYTES)
        self._size = 0
        self._position = 0  # Of the next frame, within its lap.
        self._sequence = 0  # Of the next frame.
        self._first_in_lap = 0
        self._first_needed = 0
        self._recorded_first_needed = 0
        self._previous_lap_bytes = 0

    @property
    def fill(self) -> float:
        """The share of the journal that cannot be overwritten yet, from 0 to 1."""
        pinned = self._previous_lap_bytes if self._needs_previous_lap else 0
        return (pinned + self._position) / (2 * self.lap_bytes)

    @property
    def _needs_previous_lap(self) -> bool:
        return self._first_needed < self._first_in_lap

    def create(self) -> None:
        """Durably creates the file with one empty frame. A checkpoint may name the journal afterwards."""
        directory = os.path.dirname(self.path)
        self._files.make_directory(directory)
        self._file = self._files.open_append(self.path)
        self._overwrite = self._files.open_overwrite(self.path)
        self._files.append(self._file, [(MAGIC + self._marker).ljust(HEADER_BYTES, b"\0")], HEADER_BYTES)
        self._size = HEADER_BYTES
        self._grow(self._file, _FRAME_HEADER_BYTES)
        self._write_frame(b"")
        self._files.sync_directory(directory)
        self._files.sync_directory(os.path.dirname(directory))

    def has_room(self, size: int) -> bool:
        """Returns whether `write` accepts entries of this total size."""
        return self._fits(size, self._position) or (self._fits(size, 0) and not self._needs_previous_lap)

    def _fits(self, size: int, position: int) -> bool:
        # The lap keeps room for the empty frame that `_start_lap` may need.
        return position + size + 2 * _FRAME_HEADER_BYTES <= self.lap_bytes

    def release_previous_lap(self) -> None:
        """Records that the segments of all entries before the current lap are synced. Any thread may call it."""
        self._first_needed = self._first_in_lap

    def write(self, entries: bytes) -> None:
        """Makes entries durable. If they start a lap, the caller must release the previous one."""
        assert self.has_room(len(entries))
        if not self._fits(len(entries), self._position):
            self._start_lap()
        self._write_frame(entries)

    def _start_lap(self) -> None:
        if self._recorded_first_needed != self._first_needed:
            self._write_frame(b"")  # A replay would otherwise take the overwritten frames for damage.
        self._previous_lap_bytes = self._position
        self._first_in_lap = self._sequence
        self._position = 0
        self.lap += 1

    def _write_frame(self, entries: bytes) -> None:
        assert self._file is not None and self._overwrite is not None
        first_needed = self._first_needed
        content = _FRAME_FIELDS.pack(self._sequence, first_needed, self._size, len(entries)) + entries
        frame = b"".join((self._marker, _CRC.pack(google_crc32c.value(content)), content))
        position = HEADER_BYTES + self.lap % 2 * self.lap_bytes + self._position
        if (missing := position + len(frame) - self._size) > 0:
            self._grow(self._file, missing)
        self._overwrite(position, frame)
        sync_file(self._files, self._file)
        self._recorded_first_needed = first_needed
        self._position += len(frame)
        self._sequence += 1

    def _grow(self, file: AppendFile, missing: int) -> None:
        growth = missing + -missing % (self.lap_bytes // _GROWTH_STEPS_PER_LAP)
        self._files.append(file, [bytes(growth)], growth)
        self._size += growth


class Entry(NamedTuple):
    """An append to a segment.

    Attributes:
        next_offset: The offset after its last batch.
        base_offset: The first offset of the segment.
        position: The position of `data` in the segment's data file.
        data: The messages of the batches.
    """

    next_offset: int
    base_offset: int
    position: int
    data: memoryview


class JournalContent(NamedTuple):
    """What a replay needs from a journal.

    Attributes:
        entries: The entries of the intact frames that are still needed, by the log's number and in their order.
        damage: The reason why durable entries may be missing, or "".
    """

    entries: dict[int, list[Entry]]
    damage: str


class _Frame(NamedTuple):
    sequence: int
    first_needed: int
    file_size: int
    entries: memoryview


def read_journal(files: FileSystem, path: str) -> JournalContent:
    """Reads a journal, which may be missing or damaged. Raises `OSError` for any other cause of a failed read."""
    try:
        data = files.read(path)
    except FileNotFoundError:
        return JournalContent({}, f"the journal {path} is missing")
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return JournalContent({}, f"the journal {path} is unreadable")
    frames = sorted(_intact_frames(data), key=lambda frame: frame.sequence) if data.startswith(MAGIC) else []
    if not frames:
        return JournalContent({}, f"the journal {path} has no intact frame")
    newest = frames[-1]
    needed = [frame for frame in frames if frame.sequence >= newest.first_needed]
    entries: defaultdict[int, list[Entry]] = defaultdict(list)
    for frame in needed:
        for number, entry in _entries(frame.entries):
            entries[number].append(entry)
    damage = ""
    if lost := newest.sequence + 1 - newest.first_needed - len(needed):
        damage = f"the journal {path} has lost {lost} of its frames"
    elif len(data) < newest.file_size:
        damage = f"the journal {path} has {len(data)} bytes instead of at least {newest.file_size}"
    return JournalContent(dict(entries), damage)


def _intact_frames(data: bytes) -> Iterator[_Frame]:
    marker = data[len(MAGIC) : len(MAGIC) + MARKER_BYTES]
    position = HEADER_BYTES
    while 0 <= (start := data.find(marker, position)) <= len(data) - _FRAME_HEADER_BYTES:
        position = start + MARKER_BYTES
        (crc,) = _CRC.unpack_from(data, position)
        sequence, first_needed, file_size, length = _FRAME_FIELDS.unpack_from(data, position + _CRC.size)
        end = start + _FRAME_HEADER_BYTES + length
        if google_crc32c.value(data[position + _CRC.size : end]) == crc:
            yield _Frame(sequence, first_needed, file_size, memoryview(data)[end - length : end])
            position = end


def _entries(data: memoryview) -> Iterator[tuple[int, Entry]]:
    end = 0
    while end < len(data):
        number, next_offset, base_offset, position, length = ENTRY_HEADER.unpack_from(data, end)
        end += ENTRY_HEADER.size + length
        yield number, Entry(next_offset, base_offset, position, data[end - length : end])
