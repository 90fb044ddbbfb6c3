"""The disk probe reports every reason for which a write fails, and ends its report when the write would succeed."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from rayqueue.common.util.files import AppendFile, FileSystem, OsFiles, Piece
from rayqueue.server.storage import disk_probe
from rayqueue.server.storage.disk_probe import DiskProbe
from rayqueue.testing.faulty_disk import FaultyDisk


class SmallDisk(OsFiles):
    """Rejects the appends that exceed `free_bytes`."""

    free_bytes = 100_000
    appends = 0

    def append(self, file: AppendFile, pieces: Sequence[Piece], total: int) -> None:
        self.appends += 1
        if total > self.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().append(file, pieces, total)


@pytest.fixture(autouse=True)
def short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_probe, "INTERVAL_S", 0.001)


@asynccontextmanager
async def probing(files: FileSystem, directory: Path, timeout_s: float = 60) -> AsyncIterator[DiskProbe]:
    probe = DiskProbe()
    task = asyncio.create_task(probe.run(files, str(directory / "probe"), lambda: timeout_s))
    try:
        yield probe
    finally:
        task.cancel()
        await asyncio.wait([task])


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.001)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, None])
def test_fault_is_reported_while_it_lasts(tmp_path: Path, code: int | None) -> None:
    async def run() -> None:
        disk = FaultyDisk()
        async with probing(disk, tmp_path, 60 if code else 0.05) as probe:
            with disk.failing(code) if code else disk.hanging():
                await until(lambda: probe.problem)
                assert str(tmp_path) in probe.problem
            await until(lambda: not probe.problem)

    asyncio.run(run())


def test_disk_stays_full_until_the_rejected_append_would_fit(tmp_path: Path) -> None:
    async def run() -> None:
        disk = SmallDisk()
        async with probing(disk, tmp_path) as probe:
            probe.write_failed(1 << 20, "The disk is full.")
            await until(lambda: disk.appends > 3)
            assert probe.problem
            disk.free_bytes = 1 << 20
            await until(lambda: not probe.problem)

    asyncio.run(run())
    assert (tmp_path / "probe").stat().st_size == 0
