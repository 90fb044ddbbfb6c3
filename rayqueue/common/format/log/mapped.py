"""Zero-copy reads of a log by a consumer on the same host.

The consumer maps the data files and reads the index files. The replica sends it the directory, the log's generation and
the high watermark. The replica writes each batch before its index entry and never shortens a data file below a
published batch, so the consumer can safely access every batch that it finds in the index.

The batches of a compressed segment are decompressed into the consumer's own memory instead.
"""

# Decision: While the application works on a table from a mapped segment, the consumer's callback thread verifies the
#   checksums of the next batches.
# Reason: On two cores, mapped reads reached 5,900 MB/s with this thread and 3,700 to 4,300 MB/s without it.
# Cost: A consumer that reads large tables has two threads. The asyncio consumer does not read ahead.

from __future__ import annotations

import contextlib
import ctypes
import functools
import mmap
import os
import sys
from bisect import bisect_right
from collections.abc import Iterator, Sequence

import pyarrow as pa

from rayqueue.common.format.batch_header import ENTRY_SIZE
from rayqueue.common.format.log.checkpoint import offset_path, read_checkpoint
from rayqueue.common.format.log.segment import DATA_SUFFIX, CorruptIndex, LogSlice, Segment
from rayqueue.common.format.log.segment_file import COMPRESSED_SUFFIX, segment_offsets
from rayqueue.common.util.files import OsFiles
from rayqueue.errors import CorruptRecord, OffsetOutOfRange, StorageError, UnsupportedVersion

_MIN_MAPPING_BYTES = 16 << 20
_CACHED_LISTINGS = 32

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64]
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_MAP_FAILED = ctypes.c_void_p(-1).value


class _Mapping:
    """Owns a memory mapping, and unmaps it when the last Arrow buffer that refers to it is released."""

    __slots__ = ("_address", "_length", "_munmap")

    def __init__(self, address: int, length: int) -> None:
        self._address = address
        self._length = length
        self._munmap = _libc.munmap  # The module's globals may be cleared before this object at exit.

    def __del__(self) -> None:
        self._munmap(self._address, self._length)


def _map_file(path: str) -> tuple[pa.Buffer, int]:
    """Maps a file with room to grow, and returns the buffer and the file's inode number.

    Python's `mmap` rejects a length beyond the end of the file and keeps a descriptor for each mapping. Accessing the
    buffer beyond the current end of the file raises SIGBUS.
    """
    fd = os.open(path, os.O_RDONLY)
    try:
        status = os.fstat(fd)
        length = max(_MIN_MAPPING_BYTES, 2 * status.st_size)
        address = _libc.mmap(None, length, mmap.PROT_READ, mmap.MAP_SHARED, fd, 0)
        if address == _MAP_FAILED:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)
    finally:
        os.close(fd)
    return pa.foreign_buffer(address, length, _Mapping(address, length)), status.st_ino


def _list_segments(directory: str) -> list[int]:
    return segment_offsets(os.listdir(directory), DATA_SUFFIX)


@functools.lru_cache(_CACHED_LISTINGS)
def _list_segments_cached(directory: str, modified_ns: int) -> list[int]:
    """Shares a listing among the readers that seeks create. It can lack a change in the same tick of the clock."""
    return _list_segments(directory)


class _SegmentChanged(Exception):
    """The mapped file was replaced or has outgrown its mapping."""


class MappedLog:
    """A reader for a log that another process writes. It is not thread-safe, and it holds no file descriptors.

    Args:
        directory: The log's directory.
        generation: The log's generation at the time of the high watermarks that the caller passes to `read`.
    """

    def __init__(self, directory: str, generation: int) -> None:
        self.generation = generation
        self._directory = directory
        self._files = OsFiles()
        self._segment: Segment | None = None
        self._base_offset = 0  # That of the latest segment, also after `release`.
        self._data = pa.py_buffer(b"")
        self._inode = 0

    @property
    def is_copying(self) -> bool:
        """Whether the latest read has returned decompressed bytes, which take the memory of this process."""
        return self._segment is not None and self._segment.data_file.is_compressed

    def read(self, offset: int, max_bytes: int, limit: int, max_copied_bytes: int = sys.maxsize) -> LogSlice | None:
        """Returns batches like `Log.read`. Their data is a buffer in the mapping, which it keeps alive.

        The data of a compressed segment is a copy, to which `max_copied_bytes` applies in addition to `max_bytes`.

        Raises:
            OffsetOutOfRange: The records were deleted.
            StorageError: The files are missing or belong to another generation. Fetch from the replica instead.
            CorruptRecord: The index is corrupt, or the data file is too short.
        """
        if offset >= limit:
            return None

        def read_from(segment: Segment) -> LogSlice | None:
            segment.index = (segment.index_file.size() // ENTRY_SIZE, b"")
            size = min(max_bytes, max_copied_bytes) if self.is_copying else max_bytes
            return segment.read(offset, size, limit, self._slice)

        if self._segment is not None and offset >= self._segment.base_offset:
            try:
                return read_from(self._segment)
            except CorruptIndex, _SegmentChanged, OSError:
                self._segment = None  # The offset is in the next segment, or this one was replaced or deleted.
        try:
            # A new listing comes last, because its cost grows with the number of segments. An attempt also fails if the
            # replica compresses the segment between two of its steps.
            for bases in self._likely_base_offsets(offset):
                with contextlib.suppress(CorruptIndex, _SegmentChanged, FileNotFoundError, OffsetOutOfRange):
                    return read_from(self._open_segment(offset, bases))
            return read_from(self._open_segment(offset, _list_segments(self._directory)))
        except CorruptIndex as error:
            raise CorruptRecord(f"{error.segment.index_path} has no valid entry for offset {offset}.") from None
        except (OSError, _SegmentChanged, UnsupportedVersion) as error:
            raise StorageError(f"Failed to map the log in {self._directory}: {error!r}") from error

    def _likely_base_offsets(self, offset: int) -> Iterator[Sequence[int]]:
        """Yields base offsets among which the segment of an offset probably is, the cheapest ones first."""
        # A sequential reader continues at the start of a segment, or in the segment that it has released.
        path = offset_path(self._directory, offset, DATA_SUFFIX)
        starts_segment = os.path.exists(path) or os.path.exists(path + COMPRESSED_SUFFIX)
        yield [offset if starts_segment else self._base_offset]
        yield _list_segments_cached(self._directory, os.stat(self._directory).st_mtime_ns)

    def _open_segment(self, offset: int, bases: Sequence[int]) -> Segment:
        if not bases or offset < bases[0]:
            raise OffsetOutOfRange(f"Offset {offset} is no longer in {self._directory}.")
        # The layout of a segment matters only to its writer. A reader takes it from each index entry.
        segment = Segment.find(self._files, self._directory, bases[bisect_right(bases, offset) - 1])
        self._data, self._inode = _map_file(segment.data_path)
        # A truncation writes the checkpoint first. If the generation is unchanged, this file is from before any
        # truncation, and the caller's high watermark applies to it.
        checkpoint = read_checkpoint(self._files, self._directory)
        if checkpoint is None or checkpoint.generation != self.generation:
            raise StorageError(f"The log in {self._directory} was truncated or replaced.")
        self._segment = segment
        self._base_offset = segment.base_offset
        return segment

    def _slice(self, position: int, length: int) -> pa.Buffer:
        assert self._segment is not None
        file = self._segment.data_file
        copy = None if file.compressed is None else file.compressed.read_buffer(position, length)
        # The index and the copy were read before this check. An unchanged inode proves that they belong to the mapped
        # file, because the mapping prevents the reuse of its inode number.
        status = os.stat(file.path)
        end = min(position + length, status.st_size)
        if status.st_ino != self._inode or end > self._data.size:
            raise _SegmentChanged(file.path)
        return self._data.slice(min(position, end), max(0, end - position)) if copy is None else copy

    def release(self) -> None:
        """Releases the mapping until the next read, so that a deleted segment frees its disk space.

        Slices that were returned remain valid.
        """
        self._data = pa.py_buffer(b"")
        self._segment = None
