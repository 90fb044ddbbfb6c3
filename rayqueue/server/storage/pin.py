"""A pin, through which a backup reads a log as it was at one moment.

A pin delays no deletion. Before the log removes or replaces the files of a pinned segment, the pin opens them. Their
space is freed when the pin ends or the process exits.

Deletions after a backup's cut depend on commits after it. For example, compaction removes an offset after a newer one.
The backup lacks the newer record, so it needs the older one. The pin is therefore the list of the log's segments at the
start of the cut's hold. Records that were deleted after that moment return with a restore. A truncation ends the pin,
and so does a disk that is almost full.
"""

# Decision: Retention, compaction and deletions run during an upload. The upload reads removed segments through open
#   files.
# Reason: With a slow store, one upload follows another, so a pin that delays deletions would never end.
#   `delete_records` would wait for the store.
# Cost: A replica actor keeps at most 256 removed segments for each cut. If the upload needs more, the next cut repeats
#   it.

from __future__ import annotations

import logging
import threading
from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter

from rayqueue.common.format.log.segment import CorruptIndex, LogSlice, Segment
from rayqueue.common.format.log.segment_file import SegmentFile
from rayqueue.common.util.files import FileSystem, ReadFile
from rayqueue.errors import CorruptRecord, StorageError

logger = logging.getLogger(__name__)


class LogPin:
    """The segments of a log at one moment. `Log.pin` creates it, and any thread may use it.

    Args:
        files: The file system.
        segments: The log's segments.
        log_lock: The lock that the log holds while it changes files.
        slots: Limits the number of removed segments that all pins of the process keep open.

    Attributes:
        segments: The pinned segments. If the log was replacing some when the pin began, it assigns the new ones.
    """

    def __init__(
        self, files: FileSystem, segments: Sequence[Segment], log_lock: threading.RLock, slots: threading.Semaphore
    ) -> None:
        self.segments = segments
        self._files = files
        self._log_lock = log_lock
        self._slots = slots
        self._first_offset = 0
        self._has_read = False
        self._end_reason = ""
        self._removed: dict[SegmentFile, ReadFile | None] = {}  # None stands for a file that could not be kept.

    @property
    def uses_space(self) -> bool:
        """Whether the pin keeps files that the log has removed."""
        return bool(self._removed)

    def keep(self, segments: Sequence[Segment]) -> None:
        """Opens the files of segments that the log is about to remove. The caller holds the log's lock."""
        removed = self._removed  # If the pin ends in the meantime, the files close when this call returns.
        pinned = set(self.segments)
        for segment in reversed(segments):  # The newest segments are the most likely ones to be needed.
            is_needed = segment in pinned and segment.next_offset > self._first_offset and not self._end_reason
            if is_needed and segment.data_file not in removed:
                has_slot = self._slots.acquire(blocking=False)
                for file in (segment.index_file, segment.data_file):
                    removed[file] = self._open(file) if has_slot else None

    def _open(self, file: SegmentFile) -> ReadFile | None:
        try:
            return file.open()
        except OSError as error:  # The read that needs the file reports its loss.
            logger.debug("Failed to keep %s for the backup: %s", file.path, error)
            return None

    def release_before(self, offset: int) -> None:
        """Stops keeping the segments that end at or below an offset."""
        self._first_offset = offset

    def end(self, reason: str) -> None:
        """Closes all files. Later reads fail with `reason`."""
        self._end_reason = self._end_reason or reason
        self.segments = ()
        self._removed = {}

    def read(self, offset: int, max_bytes: int, limit: int) -> LogSlice | None:
        """Works like `Log.read` for an offset that the log had when the pin began. It blocks.

        Raises:
            StorageError: The pin has ended, or a file cannot be read.
            CorruptRecord: A file is missing or corrupt.
        """
        if not self._has_read:
            with self._log_lock:  # A change that began before the pin has not kept any files.
                self._has_read = True
        segments = self.segments
        self._check_active()
        segment = segments[bisect_right(segments, offset, key=attrgetter("base_offset")) - 1]
        try:
            return _PinnedSegment(self._files, segment, self).read(offset, max_bytes, limit)
        except (CorruptIndex, OSError) as error:
            raise CorruptRecord(f"Failed to read {segment.data_path}: {error}", offset=offset) from error
        finally:
            self._check_active()

    def _check_active(self) -> None:
        if self._end_reason:
            raise StorageError(self._end_reason)

    def read_file(self, file: SegmentFile, position: int, length: int) -> bytes:
        """Reads a file of a pinned segment, even if the log has removed it."""
        removed = self._removed
        if file not in removed:
            try:
                data = file.read(position, length)
                if file not in removed:  # Otherwise the path may already have led to the file's replacement.
                    return data
            except FileNotFoundError:
                if file not in removed:
                    raise
        read = removed[file]
        if read is None:
            raise StorageError(f"{file.path} was deleted before its upload, and the process could not keep it open.")
        return read(position, length)


class _PinnedSegment(Segment):
    """A read-only copy of a segment, which reads its files through a pin."""

    def __init__(self, files: FileSystem, original: Segment, pin: LogPin) -> None:
        super().__init__(files, original.data_path.rpartition("/")[0], original.base_offset, original.layout)
        self.data_file = original.data_file
        self.index_file = original.index_file
        self.index = original.index
        self._pin = pin

    def read_file(self, file: SegmentFile, position: int, length: int) -> bytes:
        return self._pin.read_file(file, position, length)
