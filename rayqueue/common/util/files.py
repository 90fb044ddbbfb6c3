"""The file system interface through which the server reads and writes all durable state.

`OsFiles` is the real implementation. Tests and the simulator replace it with file systems that fail, run out of space
or lose unsynced data. Paths are strings, and every error is an `OSError`.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import mmap
import os
import shutil
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import ClassVar, NamedTuple, Protocol

from rayqueue.common.util.file_modes import DIRECTORY_MODE, FILE_MODE
from rayqueue.errors import StorageError

type Piece = bytes | memoryview
# Reads an open file by position and length. The file is closed when the last reference is dropped.
ReadFile = Callable[[int, int], bytes]
# Writes bytes at a position of an open file, which is closed in the same way.
OverwriteFile = Callable[[int, bytes], None]

NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT})
# These errors do not indicate a fault of the disk, so a write that fails with one of them can be undone and retried.
RESOURCE_ERRORS = NO_SPACE | {errno.EMFILE, errno.ENFILE}
# The suffix of a file that will replace another one. Recovery removes such files.
TEMPORARY_SUFFIX = ".tmp"
# The largest share of a disk that `log.disk.reserved.bytes` can reserve.
MAX_RESERVE_SHARE = 0.1

UNLIMITED_BYTES = 1 << 62
_IOV_MAX = 1024
_DIRECT_IO_BYTES = 4096

PIPE_BYTES = 1 << 20  # This is the largest size that Linux allows by default.
# Linux allows all pipes of a user 64 MiB by default, and then gives that user's new pipes only 8 KiB.
MAX_PIPES = 24


class Space(NamedTuple):
    """The bytes of a file system that this user can still write, and its size in bytes."""

    free: int
    total: int


class AppendFile:
    """A file that is open for appending.

    The descriptor is closed when the last reference is dropped. A thread that is syncing a file can therefore finish
    while another thread rolls or deletes it.
    """

    __slots__ = ("fd", "path")

    def __init__(self, fd: int, path: str) -> None:
        self.fd = fd
        self.path = path

    def __del__(self) -> None:
        if self.fd >= 0:  # A simulated file has no descriptor.
            os.close(self.fd)


class PipedBytes:
    """Bytes of a file whose pages are held in memory by pipes, without a copy. They outlast the removal of the file.

    They can only be sent, and only once. The pipes are closed when the last reference is dropped.
    """

    open_pipes: ClassVar[set[int]] = set()  # The descriptors of all instances.

    def __init__(self) -> None:
        self._unsent: dict[int, int] = {}  # The number of bytes in each pipe, in the order of the file.

    def __len__(self) -> int:
        return sum(self._unsent.values())

    def __del__(self) -> None:
        for pipe in self._unsent:
            self.open_pipes.discard(pipe)
            os.close(pipe)

    def extend(self, file: int, position: int, max_length: int) -> int:
        """Adds a pipe with bytes of an open file, and returns their number. It is 0 at the end of the file."""
        pipe, entry = os.pipe()
        self.open_pipes.add(pipe)
        self._unsent[pipe] = 0
        try:
            fcntl.fcntl(entry, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
            self._unsent[pipe] = os.splice(file, entry, max_length, position, flags=os.SPLICE_F_NONBLOCK)
        finally:
            os.close(entry)
        return self._unsent[pipe]

    def send(self, socket: int) -> None:
        """Moves all bytes to a non-blocking socket. After a `BlockingIOError`, the next call sends the rest."""
        for pipe in self._unsent:
            while self._unsent[pipe]:
                self._unsent[pipe] -= os.splice(pipe, socket, self._unsent[pipe])


class FileSystem(Protocol):
    """The file operations that the logs need."""

    def open_append(self, path: str, create: bool = True) -> AppendFile:
        """Opens a file for appending, and creates it if it is missing and `create` is set."""

    def append(self, file: AppendFile, pieces: Sequence[Piece], total: int) -> None:
        """Appends the pieces, which have `total` bytes. After an error, the file may contain a part of them."""

    def truncate(self, file: AppendFile, size: int) -> None:
        """Sets the file's size. Even if the size is unchanged, this can wait for an fsync of any file on the disk."""

    def overwrite(self, path: str, position: int, data: bytes) -> None:
        """Writes `data` at a position of an existing file. A position beyond the end leaves a gap of zeros."""

    def open_overwrite(self, path: str) -> OverwriteFile:
        """Opens an existing file for many calls that work like `overwrite`."""

    def sync(self, file: AppendFile) -> None:
        """Makes the file's content durable."""

    def sync_directory(self, path: str) -> None:
        """Makes the names in a directory durable."""

    def make_directory(self, path: str) -> bool:
        """Creates a directory and its parents. Returns whether it was missing."""

    def list_directory(self, path: str) -> list[str] | None:
        """Returns the names in a directory, or None if it does not exist."""

    def replace(self, source: str, target: str) -> None:
        """Atomically renames a file or a directory. An existing target file is replaced."""

    def remove(self, path: str) -> None:
        """Removes a file if it exists."""

    def remove_tree(self, path: str) -> None:
        """Removes an existing directory with its content."""

    def size(self, path: str) -> int | None:
        """Returns the size of a file in bytes, or None if it does not exist."""

    def space(self, path: str) -> Space:
        """Returns the space of the file system that has an existing path."""

    def modified_ms(self, path: str) -> int:
        """Returns the modification time of a file, in milliseconds since the epoch."""

    def set_modified_ms(self, path: str, time_ms: int) -> None:
        """Changes the modification time of a file."""

    def read(self, path: str, position: int = 0, length: int = -1) -> bytes:
        """Returns `length` bytes from a position, or fewer at the end of the file. A length of -1 reads to the end."""

    def open_read(self, path: str) -> ReadFile:
        """Opens a file for reading. It stays readable if it is removed or replaced."""

    def read_to_pipes(self, path: str, position: int, length: int) -> PipedBytes | None:
        """Returns exactly `length` bytes from a position, or None. `read` then returns them or reports the problem."""

    def uncached(self) -> FileSystem:
        """Returns the same files with a `read` that reads from the device, and adds nothing to the page cache."""


class OsFiles:
    """The operating system's file system. Only the owner can access the files and directories that it creates."""

    def open_append(self, path: str, create: bool = True) -> AppendFile:
        return AppendFile(os.open(path, os.O_WRONLY | os.O_APPEND | (os.O_CREAT if create else 0), FILE_MODE), path)

    def append(self, file: AppendFile, pieces: Sequence[Piece], total: int) -> None:
        written = self.write(file, pieces[:_IOV_MAX])
        if written == total:
            return
        # There are more pieces than one system call accepts, or the write was short.
        rest = [memoryview(piece).cast("B") for piece in pieces]
        while total := total - written:
            first = 0
            while written >= len(rest[first]):
                written -= len(rest[first])
                first += 1
            rest = [rest[first][written:], *rest[first + 1 :]]
            written = self.write(file, rest[:_IOV_MAX])
            if written == 0:
                raise OSError(errno.EIO, "A write made no progress", file.path)

    def write(self, file: AppendFile, pieces: Sequence[Piece]) -> int:
        """Makes one write system call and returns the number of bytes written. Tests override it to inject faults."""
        return os.writev(file.fd, pieces)

    def truncate(self, file: AppendFile, size: int) -> None:
        os.ftruncate(file.fd, size)

    def overwrite(self, path: str, position: int, data: bytes) -> None:
        fd = os.open(path, os.O_WRONLY)
        try:
            _write_at(fd, position, data)
        finally:
            os.close(fd)

    def open_overwrite(self, path: str) -> OverwriteFile:
        fd = os.open(path, os.O_WRONLY)
        write = functools.partial(_write_at, fd)
        weakref.finalize(write, os.close, fd)
        return write

    def sync(self, file: AppendFile) -> None:
        sync_descriptor(file.fd, data_only=True)

    def sync_directory(self, path: str) -> None:
        sync_path(path)

    def make_directory(self, path: str) -> bool:
        if os.path.isdir(path):
            return False
        # os.makedirs applies the mode only to the last directory.
        self.make_directory(os.path.dirname(os.path.abspath(path)))
        os.makedirs(path, DIRECTORY_MODE, exist_ok=True)
        return True

    def list_directory(self, path: str) -> list[str] | None:
        try:
            return os.listdir(path)
        except FileNotFoundError:
            return None

    def replace(self, source: str, target: str) -> None:
        os.replace(source, target)

    def remove(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)

    def remove_tree(self, path: str) -> None:
        shutil.rmtree(path)

    def size(self, path: str) -> int | None:
        try:
            return os.stat(path).st_size
        except FileNotFoundError:
            return None

    def space(self, path: str) -> Space:
        status = os.statvfs(path)
        if not status.f_blocks:  # Some file systems have no fixed size.
            return Space(UNLIMITED_BYTES, UNLIMITED_BYTES)
        return Space(status.f_bavail * status.f_frsize, status.f_blocks * status.f_frsize)

    def modified_ms(self, path: str) -> int:
        return os.stat(path).st_mtime_ns // 1_000_000

    def set_modified_ms(self, path: str, time_ms: int) -> None:
        os.utime(path, ns=(time_ms * 1_000_000, time_ms * 1_000_000))

    def read(self, path: str, position: int = 0, length: int = -1) -> bytes:
        fd = os.open(path, os.O_RDONLY)
        try:
            return read_at(fd, position, max(0, os.fstat(fd).st_size - position) if length < 0 else length)
        finally:
            os.close(fd)

    def open_read(self, path: str) -> ReadFile:
        fd = os.open(path, os.O_RDONLY)
        read = functools.partial(read_at, fd)
        weakref.finalize(read, os.close, fd)
        return read

    def read_to_pipes(self, path: str, position: int, length: int) -> PipedBytes | None:
        if not hasattr(os, "splice"):
            return None
        piped, end = PipedBytes(), position + length
        with contextlib.suppress(OSError), open(path, "rb", buffering=0) as file:
            while len(piped.open_pipes) < MAX_PIPES and (
                count := piped.extend(file.fileno(), position, end - position)
            ):
                position += count
                if position == end:
                    return piped
        return None

    def uncached(self) -> FileSystem:
        return _UncachedFiles()


class _UncachedFiles(OsFiles):
    """Reads with direct I/O. A file system that lacks it, such as one in memory, is read normally."""

    def read(self, path: str, position: int = 0, length: int = -1) -> bytes:
        try:
            return self._read_directly(path, position, length)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return super().read(path, position, length)

    def _read_directly(self, path: str, position: int, length: int) -> bytes:
        fd = os.open(path, os.O_RDONLY | getattr(os, "O_DIRECT", 0))
        try:
            if hasattr(fcntl, "F_NOCACHE"):  # This is the counterpart of O_DIRECT on macOS.
                fcntl.fcntl(fd, fcntl.F_NOCACHE, 1)
            size = os.fstat(fd).st_size
            end = size if length < 0 else min(size, position + length)
            if position >= end:
                return b""
            # Direct I/O needs a position, a length and an address that are multiples of the device's block size.
            start = position - position % _DIRECT_IO_BYTES
            with mmap.mmap(-1, end - start + (start - end) % _DIRECT_IO_BYTES) as buffer:
                count = os.preadv(fd, [buffer], start)
                return buffer[position - start : min(count, end - start)]
        finally:
            os.close(fd)


def read_at(fd: int, position: int, length: int) -> bytes:
    """Returns `length` bytes from a position of an open file, or fewer at its end."""
    data = os.pread(fd, length, position)
    while 0 < len(data) < length and (more := os.pread(fd, length - len(data), position + len(data))):
        data += more
    return data


def _write_at(fd: int, position: int, data: bytes) -> None:
    while data:
        written = os.pwrite(fd, data, position)
        data = data[written:]
        position += written


@contextlib.contextmanager
def storage_errors(message: str) -> Iterator[None]:
    """Converts an `OSError` to a `StorageError` whose text starts with `message`."""
    try:
        yield
    except OSError as error:
        raise StorageError(f"{message}: {error}") from error


def replace_file(files: FileSystem, path: str, data: Piece, durable: bool = True) -> None:
    """Atomically replaces the content of a file. The change is durable once the caller has synced the directory.

    Raises:
        OSError: The file is unchanged.
    """
    temporary = path + TEMPORARY_SUFFIX
    files.remove(temporary)
    file = files.open_append(temporary)
    try:
        files.append(file, [data], len(data))
        if durable:
            sync_file(files, file)
        files.replace(temporary, path)
    except OSError:
        files.remove(temporary)
        raise


def sync_descriptor(fd: int, data_only: bool = False) -> None:
    """Makes an open file or directory durable. With `data_only`, its times and its mode need not be."""
    if hasattr(fcntl, "F_FULLFSYNC"):  # On macOS, fsync does not flush the drive's cache.
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    elif data_only:
        os.fdatasync(fd)
    else:
        os.fsync(fd)


def sync_path(path: str | os.PathLike[str]) -> None:
    """Makes a directory durable, or a file that is not open."""
    fd = os.open(path, os.O_RDONLY)
    try:
        sync_descriptor(fd)
    finally:
        os.close(fd)


def sync_file(files: FileSystem, file: AppendFile) -> None:
    """Makes a file durable, and reports every failure as EIO.

    After a failed fsync, the kernel may have dropped the dirty pages, and a second fsync would falsely succeed. Even
    ENOSPC must therefore not look like an error that can be retried.
    """
    try:
        files.sync(file)
    except OSError as error:
        raise OSError(errno.EIO, f"fsync failed: {error.strerror}", file.path) from error
