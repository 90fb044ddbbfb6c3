"""Compresses the closed segments of a log that consist of small batches.

Nearly all bytes of a batch with one record repeat in the next batch, so such a segment shrinks to about a twentieth.
It keeps its logical bytes, and `SegmentFile` hides its form from every reader. The steps for a segment are these:

1. The segment must be closed, committed and covered by a checkpoint. Nothing but a truncation changes it afterwards.
2. Each batch is checked against its CRC. Both files are then compressed to temporary files, which are made durable,
   read back and compared with the plain files.
3. With the log's lock held, the log must still have the segment, and must not have been truncated. The copies then
   get their names, the directory is synced, and the plain files are removed.

The second step holds no lock, so no other operation waits for it.

No operation makes a whole compressed log plain. The cleaner, a salvage, a restore and a new follower compress as they
go. The exception is a new follower of a topic with `segment.compression=none`.

A segment stays plain in these cases:

* It is active, or it has records that are not committed.
* Its batches are larger than 32 KiB on average, or one of them is larger than 64 MiB.
* It would shrink by less than half, or its data fits into one block of 4 KiB.
* Retention will delete it within a minute, and the disk is not low.
* The topic has `segment.compression=none`. The cleaner and a restore still compress what was compressed before.
"""

# Decision: Each replica compresses whole closed segments in the background, and keeps their logical bytes.
# Reason: Positions, index entries, CRCs and the wire format stay as they are, so replication, recovery and clients
#   need no further case. A batch cannot be compressed against its neighbours at the time of its append.
# Cost: The active segment of each partition stays plain. A read of a compressed segment costs a copy and about 1.5 µs
#   for each single event, and a replica sends the plain bytes over the network.
# Rejected: Merging small batches, which would lose the producers' sequence numbers and make the replicas differ.
#   A more compact batch format, which every reader would have to learn.

from __future__ import annotations

import contextlib
import errno
import sys
from collections.abc import Iterator

from rayqueue.common.format.batch_header import ENTRY_SIZE
from rayqueue.common.format.log import seekable
from rayqueue.common.format.log.segment import Segment
from rayqueue.common.format.log.segment_file import CompressedCopy
from rayqueue.errors import OffsetOutOfRange, StorageError
from rayqueue.server.storage.log import Log

# A segment whose batches are larger on average stays plain, so that consumers can map it without a copy.
SMALL_BATCH_BYTES = 32 << 10
# A file takes whole blocks of the disk, so a smaller data file cannot shrink.
BLOCK_BYTES = 4096
# The compressed segment may have at most this share of the plain size.
MAX_SIZE_SHARE = 0.5

_SAMPLED_FRAMES = 4
_VERIFIED_BYTES = 1 << 20  # The size of each read for the check of the CRCs.


class _Interrupted(Exception):
    """The log was truncated or closed, or it no longer has the segment."""


class _Incompressible(Exception):
    """The segment should stay plain."""


def waiting_segments(log: Log, offset: int = 0, committed_offset: int = 0) -> Iterator[Segment]:
    """Yields the segments that are due for compression and end above an offset, newest first. It does no I/O.

    The caller must check the feature level and `segment.compression`. With `committed_offset`, the result includes
    the segments that become due when the log's high watermark reaches that offset.
    """
    committed_offset = max(committed_offset, log.high_watermark)
    for segment in reversed(log.segments):
        if segment.next_offset <= offset:
            return
        if _is_due(log, segment, committed_offset):
            yield segment


def is_waiting(log: Log, segment: Segment) -> bool:
    """Returns whether a segment is among the `waiting_segments` of the whole log."""
    return log.has_segment(segment) and _is_due(log, segment, log.high_watermark)


def _is_due(log: Log, segment: Segment, committed_offset: int) -> bool:
    if segment.stays_plain or segment.is_compressed:
        return False
    is_final = segment is not log.active_segment and segment.next_offset <= committed_offset
    return is_final and segment.size > BLOCK_BYTES and has_small_batches(segment)


def has_small_batches(segment: Segment) -> bool:
    return segment.size <= SMALL_BATCH_BYTES * segment.batch_count


def plain_bytes(segment: Segment) -> int:
    """Returns the plain size of a segment with its index."""
    return segment.size + segment.batch_count * ENTRY_SIZE


def compress_segment(log: Log, segment: Segment, room_bytes: int = sys.maxsize) -> bool:
    """Compresses a segment if it is among `waiting_segments` and shrinks to half its size. It blocks.

    The segment stays as it is if the log is truncated or closed in the meantime, or if the segment is deleted or
    replaced. The call waits for any other compression of the log, because two could have the same temporary names.

    Args:
        log: The log. This function flushes it if no checkpoint covers the segment yet.
        segment: The segment.
        room_bytes: The disk space that the temporary files may take.

    Returns:
        Whether the segment was compressed.

    Raises:
        CorruptRecord: The segment is corrupt. It is unchanged.
        StorageError: A file cannot be read or written, or its copy differs from it. The segment is complete.
    """
    with log.compression_lock:
        compression = _Compression(log, segment, room_bytes)
        if not is_waiting(log, segment):
            return False
        try:
            compression.run()
            return True
        except _Incompressible:
            segment.stays_plain = True
        except (_Interrupted, OffsetOutOfRange, StorageError, OSError) as error:
            if log.failed or not compression.is_interrupted:
                raise StorageError(f"Failed to compress {segment.data_path}: {error}") from error
        return False


class _Compression:
    """One call of `compress_segment`."""

    def __init__(self, log: Log, segment: Segment, room_bytes: int) -> None:
        self._log = log
        self._segment = segment
        with log.lock:  # The caller checks the segment afterwards, so no truncation can fall in between unnoticed.
            self._generation = log.generation
        self._room_bytes = room_bytes
        self._written_bytes = 0

    @property
    def is_interrupted(self) -> bool:
        """Whether the copies may no longer describe a segment of the log. It waits for a change that is running."""
        log = self._log
        with log.lock:
            return log.closed or log.generation != self._generation or not log.has_segment(self._segment)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with self._log.lock:
            if self.is_interrupted:
                raise _Interrupted
            self._log.check_open()
            yield

    def run(self) -> None:
        log = self._log
        segment = self._segment
        self._check_segment()
        if not segment.checkpointed:
            log.flush()
        copies: list[CompressedCopy] = []
        try:
            with self._locked():
                if not segment.checkpointed:
                    raise StorageError("The disk has no room for the index or for the checkpoint.")
                for file in (segment.data_file, segment.index_file):
                    if not file.is_compressed:
                        copies.append(CompressedCopy(file, self._count_frame))
            for copy in copies:
                copy.finish()
            with self._locked():
                log.install_compressed(segment, copies)
        finally:
            with log.lock:
                if not log.closed:  # Otherwise another process may own the directory. Recovery removes the files.
                    for copy in copies:
                        copy.discard()

    def _check_segment(self) -> None:
        """Checks all CRCs, and rebuilds a corrupt index. Raises `_Incompressible` if that is clear without a copy."""
        log = self._log
        segment = self._segment
        last_offset = segment.next_offset - 1
        log.verify(last_offset)  # This notices a data file that is missing or has lost its end.
        if not _sample_shrinks(segment) or log.with_segment(last_offset, _largest_batch) > seekable.MAX_READ_BYTES:
            raise _Incompressible
        offset = segment.base_offset
        while (offset := max(offset, log.start_offset)) < segment.next_offset:
            offset = log.verify(offset, _VERIFIED_BYTES)

    def _count_frame(self, size: int) -> None:
        if self._log.closed:
            raise _Interrupted
        self._written_bytes += size
        if self._written_bytes > MAX_SIZE_SHARE * plain_bytes(self._segment):
            raise _Incompressible
        if self._written_bytes > self._room_bytes:
            raise OSError(errno.ENOSPC, "The disk has no room for the compressed copy")


def _sample_shrinks(segment: Segment) -> bool:
    """Returns whether a few frames of the data shrink enough. After a restart, every plain segment gets this test."""
    step = max(seekable.FRAME_BYTES, segment.size // _SAMPLED_FRAMES)
    chunks = [segment.data_file.read(position, seekable.FRAME_BYTES) for position in range(0, segment.size, step)]
    return sum(map(len, seekable.compress(chunks))) <= MAX_SIZE_SHARE * sum(map(len, chunks))


def _largest_batch(segment: Segment) -> int:
    return max(int(entries["length"].max()) for entries in segment.entry_blocks())
