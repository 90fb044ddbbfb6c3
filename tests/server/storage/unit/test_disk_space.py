"""The reserve that appends to user topics leave on a disk."""

from __future__ import annotations

import pytest

from rayqueue.common.util.files import OsFiles, Space
from rayqueue.errors import StorageError
from rayqueue.server.storage.disk_space import DiskSpace

MIB = 1 << 20


class SizedDisk(OsFiles):
    def __init__(self, total: int) -> None:
        self.free = self.total = total
        self.measurements = 0

    def space(self, path: str) -> Space:
        self.measurements += 1
        return Space(self.free, self.total)


def fill(disk: SizedDisk, writers: list[DiskSpace], size: int) -> None:
    with pytest.raises(StorageError):
        while disk.free > 0:
            for writer in writers:
                writer.claim(size)
                disk.free -= size


@pytest.mark.parametrize(("total", "reserve"), [(4000 * MIB, 256 * MIB), (100 * MIB, 10 * MIB)])
def test_several_processes_leave_almost_the_whole_reserve(total: int, reserve: int) -> None:
    disk = SizedDisk(total)
    fill(disk, [DiskSpace(disk, "/", lambda: 256 * MIB) for _ in range(8)], 20_000)
    assert 0.95 * reserve <= disk.free < reserve + 20_000


def test_small_appends_rarely_measure_the_disk() -> None:
    disk = SizedDisk(4000 * MIB)
    space = DiskSpace(disk, "/", lambda: 256 * MIB)
    for _ in range(1000):
        space.claim(100)
    assert disk.measurements <= 10


def test_disk_is_low_while_an_append_that_exceeds_the_reserve_does_not_fit() -> None:
    disk = SizedDisk(100 * MIB)
    space = DiskSpace(disk, "/", lambda: MIB)
    fill(disk, [space], 30 * MIB)
    assert disk.free == 10 * MIB and space.is_low()
    disk.free = 50 * MIB
    space.claim(30 * MIB)
    assert not space.is_low()


def test_compaction_stops_before_it_uses_half_of_the_reserve() -> None:
    disk = SizedDisk(100 * MIB)
    space = DiskSpace(disk, "/", lambda: 10 * MIB)
    disk.free = 6 * MIB
    space.check_room_for_compaction()
    disk.free = 4 * MIB
    with pytest.raises(StorageError):
        space.check_room_for_compaction()


@pytest.mark.parametrize("total", [100 * MIB, 4000 * MIB, 16_000_000 * MIB])
@pytest.mark.parametrize("reserved", [MIB, 256 * MIB, 4000 * MIB])
def test_copy_of_the_largest_segment_fits_on_a_full_disk(total: int, reserved: int) -> None:
    disk = SizedDisk(total)
    space = DiskSpace(disk, "/", lambda: reserved)
    disk.free = min(reserved, total // 10) * 3 // 4  # The internal topics have taken a quarter of the reserve.
    assert 0 < space.max_segment_bytes() <= space.room_for_copy()


def test_dead_letters_use_half_of_the_reserve() -> None:
    disk = SizedDisk(4000 * MIB)
    space = DiskSpace(disk, "/", lambda: 256 * MIB)
    disk.free = 129 * MIB
    space.claim_for_dead_letters(MIB)
    with pytest.raises(StorageError):
        space.claim(1)
    with pytest.raises(StorageError):
        space.claim_for_dead_letters(MIB + 1)
