"""A file system in memory that distinguishes the page cache from the disk, and that can fail."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any

from rayqueue.common.util.files import AppendFile, Piece, Space
from tests.server.replication.simulation.event_loop import Killed

DISK_BYTES = 1 << 40
BLOCK_BYTES = 4096
SECTOR_BYTES = 128  # The disk writes a sector atomically. It is small, so that a tiny batch can be torn.


class File:
    """An inode. The sectors that have changed since the last fsync reach the disk in any order.

    Attributes:
        data: The content that readers see.
        durable: The content at the last fsync.
        dropped: The positions of the sectors that a failed fsync has marked as clean without writing them.
        is_atomic: Whether the file's only block is overwritten in place, which `write_checkpoint` takes to be atomic.
    """

    def __init__(self, modified_ms: int) -> None:
        self.data = bytearray()
        self.durable = b""
        self.dropped: set[int] = set()
        self.is_atomic = False
        self.modified_ms = modified_ms

    def write(self, position: int, data: bytes) -> None:
        if data:
            self.data += bytes(max(0, position - len(self.data)))
            self.data[position : position + len(data)] = data
            self.dropped.difference_update(
                range(position - position % SECTOR_BYTES, position + len(data), SECTOR_BYTES)
            )

    def write_back(self) -> None:
        self.durable = bytes(self._without(self.dropped))

    def fail_sync(self, random: Random) -> None:
        self.dropped |= self._some_changed_sectors(random, random.choice((0.5, 1.0)))

    def lose_power(self, random: Random) -> None:
        if self.is_atomic:
            self.data = bytearray(random.choice((self.durable, self.data)))
        elif self.data != self.durable:
            unwritten = self.dropped | self._some_changed_sectors(random, random.choice((0.0, 0.0, 0.1, 0.5, 1.0)))
            sizes = sorted((len(self.durable), len(self.data)))
            size = random.choice((*sizes, random.randint(*sizes)))
            self.data = (self._without(unwritten) + self.durable[len(self.data) :])[:size]
        self.durable, self.dropped = bytes(self.data), set()

    def _some_changed_sectors(self, random: Random, share: float) -> set[int]:
        return {
            start
            for start in range(0, len(self.data), SECTOR_BYTES)
            if self.data[start : start + SECTOR_BYTES] != self.durable[start : start + SECTOR_BYTES]
            and random.random() < share
        }

    def _without(self, unwritten: set[int]) -> bytearray:
        """Returns the content in which some sectors have their durable bytes, or zeros if they are new."""
        content = self.data.copy()
        for start in unwritten:
            size = len(content[start : start + SECTOR_BYTES])
            content[start : start + size] = self.durable[start : start + size].ljust(size, b"\0")
        return content


class Directory:
    """A directory. A power loss keeps a random prefix of the changes since its last fsync.

    Attributes:
        versions: The entries at the last fsync, and after each later change.
    """

    def __init__(self) -> None:
        self.versions: list[dict[str, File | Directory]] = [{}]

    @property
    def entries(self) -> dict[str, File | Directory]:
        return self.versions[-1]

    def change(self, changes: dict[str, File | Directory | None]) -> None:
        """Atomically adds, replaces or removes entries."""
        self.versions.append({name: node for name, node in {**self.entries, **changes}.items() if node is not None})

    def write_back(self) -> None:
        del self.versions[:-1]

    def lose_power(self, random: Random) -> None:
        self.versions = [random.choice(self.versions)]


class OpenFile(AppendFile):
    __slots__ = ("inode",)

    def __init__(self, path: str, inode: File) -> None:
        super().__init__(-1, path)
        self.inode = inode


def _error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)


class SimulatedFiles:
    """Implements `rayqueue.common.util.files.FileSystem` for one machine.

    Attributes:
        full: Whether writes fail with ENOSPC.
        free_bytes: The free space that the file system reports. It does not depend on the files.
        has_io_error: Decides whether a write or an fsync of a path fails with EIO.
        errors: The number of operations that have failed.
        frozen: Whether the process was killed during an operation. Its remaining code must not change any file.
        on_rename: Called with the source and the target before a directory is renamed.
        on_change: Called in the middle of each change. If it freezes the files, the change is not completed.
        before_sync: Called when an fsync has started and has written nothing yet.
        during_sync: Called before an fsync returns. Data that is appended during the call is not durable.
        before_uncached_read: Called before each read of the scrubber.
    """

    def __init__(self, random: Random, wall_ms: Callable[[], int]) -> None:
        self.full = False
        self.free_bytes = DISK_BYTES
        self.has_io_error: Callable[[str], bool] | None = None
        self.errors = 0
        self.frozen = False
        self.on_rename: Callable[[str, str], None] = lambda source, target: None
        self.on_change: Callable[[], None] | None = None
        self.before_sync: Callable[[], None] = lambda: None
        self.during_sync: Callable[[], None] = lambda: None
        self.before_uncached_read: Callable[[], None] = lambda: None
        self._random = random
        self._wall_ms = wall_ms
        self._root = Directory()
        self._changes_until_crash = 0
        self._crash: Callable[[], None] | None = None

    # Faults

    def crash_after(self, changes: int, crash: Callable[[], None] | None) -> None:
        """Calls `crash` in the middle of a later change. If that freezes the files, the change is not completed."""
        self._changes_until_crash, self._crash = changes, crash

    @property
    def will_crash(self) -> bool:
        """Whether a crash from `crash_after` is pending."""
        return self._crash is not None

    def write_back(self) -> None:
        """Makes everything durable, as the kernel does after some time."""
        for _, node in self.walk():
            node.write_back()

    def lose_power(self) -> None:
        """Discards a random part of everything that is not durable."""
        for _, node in self.walk():
            node.lose_power(self._random)

    def format(self, directory: str) -> None:
        """Replaces the disk by one that has only an empty top-level directory."""
        self._root = Directory()
        self._root.versions = [{directory.lstrip("/"): Directory()}]

    def unlink_durably(self, path: str) -> None:
        """Makes a file or a directory disappear."""
        parent, name = self._parent(path)
        for version in parent.versions:
            version.pop(name, None)

    def walk(self, path: str = "") -> Iterator[tuple[str, File | Directory]]:
        """Yields a path and everything below it. The caller may change a directory before its entries are visited."""
        node = self._find(path)
        if node is not None:
            yield path, node
        if isinstance(node, Directory):
            for name in node.entries:
                yield from self.walk(f"{path}/{name}")

    def _before_change(self) -> None:
        if self._crash is not None and not self.frozen:
            self._changes_until_crash -= 1
            if self._changes_until_crash <= 0:
                crash, self._crash = self._crash, None
                crash()
        if self.on_change is not None and not self.frozen:
            self.on_change()
        if self.frozen:
            raise Killed

    def _fail(self, code: int, path: str) -> OSError:
        self.errors += 1
        return _error(code, path)

    def _fails(self, path: str) -> bool:
        return self.has_io_error is not None and self.has_io_error(path)

    # Paths

    def _find(self, path: str) -> File | Directory | None:
        node: File | Directory | None = self._root
        for name in path.split("/"):
            if name:
                node = node.versions[-1].get(name) if isinstance(node, Directory) else None
        return node

    def _file(self, path: str) -> File:
        node = self._find(path)
        if not isinstance(node, File):
            raise _error(errno.ENOENT, path)
        return node

    def _directory(self, path: str) -> Directory:
        node = self._find(path)
        if not isinstance(node, Directory):
            raise _error(errno.ENOENT, path)
        return node

    def _parent(self, path: str) -> tuple[Directory, str]:
        parent, _, name = path.rpartition("/")
        return self._directory(parent), name

    # The interface of `FileSystem`

    def open_append(self, path: str, create: bool = True) -> AppendFile:
        if create and self._find(path) is None:
            self._before_change()
            parent, name = self._parent(path)
            parent.change({name: File(self._wall_ms())})
        return OpenFile(path, self._file(path))

    def append(self, file: OpenFile, pieces: Sequence[Piece], total: int) -> None:
        data = b"".join(pieces)
        assert len(data) == total
        self._write(file.path, file.inode, len(file.inode.data), data)

    def truncate(self, file: OpenFile, size: int) -> None:
        self._before_change()
        file.inode.data = file.inode.data[:size].ljust(size, b"\0")

    def open_overwrite(self, path: str) -> Callable[[int, bytes], None]:
        return partial(self.overwrite, path)

    def overwrite(self, path: str, position: int, data: bytes) -> None:
        inode = self._file(path)
        if position == 0 and max(len(data), len(inode.data)) <= BLOCK_BYTES:
            self._before_change()
            inode.is_atomic = True
            inode.write(0, data)
        else:
            self._write(path, inode, position, data)

    def _write(self, path: str, inode: File, position: int, data: bytes) -> None:
        """Writes the data, or only a prefix of it if the write fails or the process ends."""
        if self.frozen:
            raise Killed
        grows = position + len(data) > len(inode.data)
        code = errno.ENOSPC if self.full and grows else errno.EIO if self._fails(path) else 0
        may_end_early = code or self._crash is not None or self.on_change is not None
        written = self._random.randrange(len(data)) if data and may_end_early else 0
        if not grows:  # The kernel copies whole pages.
            written = max(0, written - (position + written) % SECTOR_BYTES)
        inode.write(position, data[:written])
        self._before_change()
        if code:
            raise self._fail(code, path)
        inode.write(position + written, data[written:])
        inode.modified_ms = self._wall_ms()

    def sync(self, file: OpenFile) -> None:
        self._before_change()
        self.before_sync()
        if self._fails(file.path):
            file.inode.fail_sync(self._random)
            raise self._fail(errno.EIO, file.path)
        file.inode.write_back()
        self.during_sync()

    def sync_directory(self, path: str) -> None:
        self._before_change()
        if self._fails(path):
            raise self._fail(errno.EIO, path)
        self._directory(path).write_back()

    def make_directory(self, path: str) -> bool:
        if self._find(path) is not None:
            return False
        self.make_directory(os.path.dirname(path))
        self._before_change()
        if self.full:
            raise self._fail(errno.ENOSPC, path)
        parent, name = self._parent(path)
        parent.change({name: Directory()})
        return True

    def list_directory(self, path: str) -> list[str] | None:
        node = self._find(path)
        return list(node.entries) if isinstance(node, Directory) else None

    def replace(self, source: str, target: str) -> None:
        self._before_change()
        assert os.path.dirname(source) == os.path.dirname(target)
        parent, name = self._parent(source)
        node = parent.entries.get(name)
        if node is None:
            raise _error(errno.ENOENT, source)
        if isinstance(node, Directory):
            if self.list_directory(target):
                raise _error(errno.ENOTEMPTY, target)
            self.on_rename(source, target)
        parent.change({name: None, os.path.basename(target): node})

    def remove(self, path: str) -> None:
        if self._find(path) is not None:
            self._before_change()
            parent, name = self._parent(path)
            parent.change({name: None})

    def remove_tree(self, path: str) -> None:
        for name in self._directory(path).entries:
            self.remove(f"{path}/{name}")
        self.remove(path)

    def size(self, path: str) -> int | None:
        node = self._find(path)
        return len(node.data) if isinstance(node, File) else None

    def space(self, path: str) -> Space:
        return Space(self.free_bytes, DISK_BYTES)

    def set_modified_ms(self, path: str, time_ms: int) -> None:
        self._file(path).modified_ms = time_ms

    def modified_ms(self, path: str) -> int:
        return self._file(path).modified_ms

    def read(self, path: str, position: int = 0, length: int = -1) -> bytes:
        return bytes(self._file(path).data[position : None if length < 0 else position + length])

    def read_to_pipes(self, path: str, position: int, length: int) -> None:
        return None

    def uncached(self) -> Any:
        def read(path: str, position: int = 0, length: int = -1) -> bytes:
            self.before_uncached_read()
            return self.read(path, position, length)

        return SimpleNamespace(read=read, size=self.size)

    def open_read(self, path: str) -> Callable[[int, int], bytes]:
        inode = self._file(path)
        return lambda position, length: bytes(inode.data[position : position + length])
