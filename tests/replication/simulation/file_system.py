"""A file system in memory that distinguishes the page cache from the disk, and that can fail."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from random import Random
from types import SimpleNamespace
from typing import Any

from rayqueue._internal.files import AppendFile, Piece, Space
from tests.replication.simulation.event_loop import Killed

DISK_BYTES = 1 << 40


class File:
    """An inode.

    Attributes:
        data: The content that readers see.
        durable: The content at the last fsync.
        dropped: The range that a failed fsync has marked as clean without writing it.
    """

    def __init__(self, modified_ms: int) -> None:
        self.data = bytearray()
        self.durable = b""
        self.dropped = (0, 0)
        self.modified_ms = modified_ms

    def write_back(self) -> None:
        start, end = self.dropped
        self.durable = bytes(self.data[:start] + bytes(len(self.data[start:end])) + self.data[end:])

    def lose_power(self, random: Random) -> None:
        durable = self.durable
        self.write_back()
        written = self.durable
        if not written.startswith(durable):  # The file was truncated or overwritten.
            self.data = bytearray(random.choice((durable, written)))
        else:
            size = random.choice((len(durable), len(written), random.randint(len(durable), len(written))))
            self.data = bytearray(written[:size])
            if random.random() < 0.3:  # Some blocks were allocated but not written.
                start = random.randint(len(durable), size)
                end = random.randint(start, size)
                self.data[start:end] = bytes(end - start)
        self.durable, self.dropped = bytes(self.data), (0, 0)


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
    """Implements `rayqueue._internal.files.FileSystem` for one machine.

    Attributes:
        full: Whether writes fail with ENOSPC.
        free_bytes: The free space that the file system reports. It does not depend on the files.
        has_io_error: Decides whether a write or an fsync of a path fails with EIO.
        errors: The number of operations that have failed.
        frozen: Whether the process was killed during an operation. Its remaining code must not change any file.
        on_rename: Called with the source and the target before a directory is renamed.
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
        data, inode = b"".join(pieces), file.inode
        assert len(data) == total
        if self.frozen:
            raise Killed
        code = errno.ENOSPC if self.full else errno.EIO if self._fails(file.path) else 0
        written = self._random.randrange(total) if total and (code or self._crash is not None) else 0
        inode.data += data[:written]
        self._before_change()
        if code:
            raise self._fail(code, file.path)
        inode.data += data[written:]
        inode.modified_ms = self._wall_ms()

    def truncate(self, file: OpenFile, size: int) -> None:
        self._before_change()
        file.inode.data = file.inode.data[:size].ljust(size, b"\0")
        file.inode.dropped = min(file.inode.dropped[0], size), min(file.inode.dropped[1], size)

    def overwrite(self, path: str, position: int, data: bytes) -> None:
        self._before_change()
        inode = self._file(path)
        inode.data = inode.data.ljust(position, b"\0")
        inode.data[position : position + len(data)] = data

    def sync(self, file: OpenFile) -> None:
        self._before_change()
        inode = file.inode
        if self._fails(file.path):
            if len(inode.durable) < len(inode.data):
                inode.dropped = len(inode.durable), len(inode.data)
            raise self._fail(errno.EIO, file.path)
        inode.write_back()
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
