"""Keeps the records of user topics from using the last free bytes of a disk.

The *reserve* is the space that they leave free. The metadata log, the internal topics and the checkpoints use it, so
they keep working when the disk is full for producers. Deleting records uses it too. A segment that is only partly
deleted frees its space when the rest has been copied to a new file. A segment's compressed copy may use the reserve,
and so may the plain copy that a truncation needs. Dead letters may use half of the reserve, because a failed item
keeps its space until its dead letter has been written.

As a disk fills up, writers stop in this order. The figures are the free space as a multiple of the reserve:

    2       Sources pause. Retention deletes single batches, and tiered topics delete their uploaded records.
            Replicas compress their segments at the normal priority, and close their active ones early.
    1.5     A leader rejects the writes to a partition in which a stage holds records beyond the retention.
    1.25    A follower stops copying such a partition. On equal disks, the leader has stopped it before.
    1       All user topics reject writes.

A transaction's marker may use the reserve. Otherwise a full disk would keep the transaction open.
"""

# Decision: Appends to user topics stop before the disk is full. A replica frees a partly deleted segment by copying the
#   rest into the reserve. A segment has at most half the size of the reserve, so that the copy fits.
# Reason: The operator needs the metadata log to shorten the retention, and consumers need commits to make progress.
# Cost: A process measures the free space after about each MiB or 128 appends. Other programs can still fill the
#   reserve. Segments have 128 MiB by default instead of Kafka's 1 GiB.
# Rejected: A reserve that follows `segment.bytes`, because a development disk with 2 GiB free would reject all writes.
#   A ballast file, because producers would take its space as soon as it is released. Punching holes into a segment,
#   because consumers that have mapped it would read zeros.

from __future__ import annotations

from collections.abc import Callable

from rayqueue.common.protocol.health import FULL_DISK_ADVICE
from rayqueue.common.util.files import MAX_RESERVE_SHARE, FileSystem, Space, storage_errors
from rayqueue.errors import StorageError

LOW_SPACE = 2
HELD_LEADER_SPACE = 1.5
HELD_FOLLOWER_SPACE = 1.25

# A process measures the free space again after it has appended this fraction of the reserve. Other processes write to
# the same disk in the meantime, so together they may take a small part of the reserve.
_MEASUREMENTS_PER_RESERVE = 256
# A small append can still allocate a new block for the segment and one for its index.
_MIN_APPEND_BYTES = 8192
# The copy of any segment must fit into the reserve, even after the metadata and the internal topics have taken a part.
_SEGMENT_SHARE_OF_RESERVE = 0.5
_COPY_SHARE_OF_FREE_SPACE = 0.75


class DiskSpace:
    """The free space of the disk that has a broker's directory. Only the event loop may call `claim`.

    A measurement can block, so the event loop leaves `is_low` and `room_for_copy` to a thread.

    All methods raise `StorageError` if the space cannot be measured.

    Args:
        files: The file system.
        directory: The broker's directory.
        reserved_bytes: Returns the value of `log.disk.reserved.bytes`.
    """

    def __init__(self, files: FileSystem, directory: str, reserved_bytes: Callable[[], int]) -> None:
        self._files = files
        self._directory = directory
        self._reserved_bytes = reserved_bytes
        self._allowance = 0  # The bytes that may be appended before the next measurement.
        self._rejected_bytes = 0  # The size of the last claim, if it was rejected.
        self._total_bytes = 0  # The size of the disk at the last measurement.
        self._free_bytes = 0  # Its free space at that time.

    def _measure(self) -> Space:
        with storage_errors(f"Failed to measure the free space in {self._directory}"):
            space = self._files.space(self._directory)
        self._total_bytes = space.total
        self._free_bytes = space.free
        return space

    def _reserve(self) -> int:
        if not self._total_bytes:
            self._measure()
        return self.known_reserve

    @property
    def known_reserve(self) -> int:
        """The size of the reserve, or 0 before the first measurement. Any thread may read it."""
        return min(self._reserved_bytes(), int(self._total_bytes * MAX_RESERVE_SHARE))

    def claim(self, size: int) -> None:
        """Accounts for an append of `size` bytes to a user topic. Raises `StorageError` if it needs the reserve."""
        self._allowance -= max(size, _MIN_APPEND_BYTES)
        if self._allowance < 0:
            self._allowance = 0
            self._rejected_bytes = size
            self._allowance = self.check_room(size)
            self._rejected_bytes = 0

    def claim_for_dead_letters(self, size: int) -> None:
        """Works like `claim`, but the append may use half of the reserve."""
        self._allowance = 0
        if self._measure().free - size < self._reserve() // 2:
            raise StorageError(
                f"No space left on the disk of {self._directory}. Dead letters may use only half of the reserve "
                f"(log.disk.reserved.bytes). {FULL_DISK_ADVICE}."
            )

    def check_room(self, size: int) -> int:
        """Raises `StorageError` unless `size` bytes fit. Returns how many more may follow without another check."""
        space = self._measure()
        reserve = self._reserve()
        if space.free - size < reserve:
            raise StorageError(
                f"No space left on the disk of {self._directory}, except for up to {reserve} bytes reserved for "
                f"metadata and consumer groups (log.disk.reserved.bytes). {FULL_DISK_ADVICE}."
            )
        return min(space.free - size - reserve, reserve // _MEASUREMENTS_PER_RESERVE)

    def is_low(self) -> bool:
        """Returns whether appends fail or are about to, so that freeing a part of a segment is worth a copy."""
        return self.spare_bytes() <= self._rejected_bytes

    def spare_bytes(self, reserves: float = LOW_SPACE) -> int:
        """Returns the free bytes beyond a multiple of the reserve. By default, it is negative on a disk that is low."""
        return self._measure().free - int(reserves * self._reserve())

    def leaves_free(self, size: int, reserves: float) -> bool:
        """Returns whether an append leaves a multiple of the reserve free. It measures only a disk that seems short."""
        return self._free_bytes - reserves * self._reserve() >= size or self.spare_bytes(reserves) >= size

    def room_for_copy(self) -> int:
        """Returns the number of bytes that the temporary copy of a segment may take."""
        return int(self._measure().free * _COPY_SHARE_OF_FREE_SPACE)

    def check_room_for_compaction(self) -> None:
        """Raises `StorageError` if the compaction of a user topic must stop, because half of the reserve is in use."""
        if self._measure().free < self._reserve() // 2:
            raise StorageError(f"The disk of {self._directory} has no room for a compacted copy. {FULL_DISK_ADVICE}.")

    def max_segment_bytes(self) -> int:
        """Returns the size at which a segment is closed, even if `segment.bytes` is larger.

        It measures the disk only if no method has done so before.
        """
        return int(self._reserve() * _SEGMENT_SHARE_OF_RESERVE)
