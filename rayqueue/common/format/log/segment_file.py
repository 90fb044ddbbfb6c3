"""The data file or the index of a segment, in its plain or its compressed form. Readers see no difference.

::

    00000000000000004181.arrow        the plain form
    00000000000000004181.arrow.zst    the compressed form, with the same logical bytes (`seekable`)

Three rules make every crash safe, for each file separately:

* A new form gets its name only when it is complete and durable. The old form is removed after that name is durable.
* If both forms exist, the plain one counts. The compressed one may be older, because compaction writes plain files.
* Only the plain form is ever modified, and only after the compressed form has been removed durably.

The two files of a segment can therefore have different forms after a crash, or after the index was rebuilt.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
from collections.abc import Callable, Iterable, Iterator

from rayqueue.common.format.log import seekable
from rayqueue.common.format.log.checkpoint import named_offsets
from rayqueue.common.format.log.seekable import FRAME_BYTES, SeekableReader
from rayqueue.common.util.files import TEMPORARY_SUFFIX, AppendFile, FileSystem, PipedBytes, ReadFile, sync_file

COMPRESSED_SUFFIX = ".zst"
_DECOMPRESSED_SUFFIX = ".plain" + TEMPORARY_SUFFIX  # The cleaner may be using the usual temporary name.


def segment_offsets(names: Iterable[str], suffix: str) -> list[int]:
    """Returns the base offsets of the segments that have a file with this suffix in either form, in ascending order."""
    return named_offsets({name.removesuffix(COMPRESSED_SUFFIX) for name in names}, suffix)


class SegmentFile:
    """One file of a segment. Positions and sizes refer to its plain bytes. Errors are `OSError`.

    One thread at a time modifies the file. Any thread can read it, also while its form changes.

    Args:
        files: The file system.
        plain_path: The path of the plain form. The file is plain, and need not exist yet. See also `find`.

    Attributes:
        compressed: The reader of the compressed form, or None if the file is plain.
    """

    __slots__ = ("compressed", "files", "plain_path")

    def __init__(self, files: FileSystem, plain_path: str) -> None:
        self.files = files
        self.plain_path = plain_path
        self.compressed: SeekableReader | None = None

    @classmethod
    def find(cls, files: FileSystem, plain_path: str) -> SegmentFile:
        """Returns a file in the form that it has on the disk. A missing file counts as plain."""
        file = cls(files, plain_path)
        if files.size(plain_path) is None and files.size(file.compressed_path) is not None:
            file.compressed = _open_by_path(files, file.compressed_path)
        return file

    @property
    def is_compressed(self) -> bool:
        return self.compressed is not None

    @property
    def compressed_path(self) -> str:
        return self.plain_path + COMPRESSED_SUFFIX

    @property
    def path(self) -> str:
        """The path of the current form."""
        return self.compressed_path if self.is_compressed else self.plain_path

    # Reading

    def size(self) -> int:
        """Returns the plain size in bytes, or 0 if the file is missing."""
        compressed = self.compressed
        return (self.files.size(self.plain_path) or 0) if compressed is None else compressed.size

    def stored_size(self, plain_size: int) -> int:
        """Returns the bytes that the file takes on the disk, given its plain size. It does no I/O."""
        compressed = self.compressed
        return plain_size if compressed is None else compressed.stored_size

    def modified_ms(self) -> int:
        """Returns the modification time, in milliseconds since the epoch. Both forms have the same one."""
        try:
            return self.files.modified_ms(self.path)
        except FileNotFoundError:  # The form may have changed just now.
            return self.files.modified_ms(self.path)

    def read(self, position: int, length: int) -> bytes:
        """Returns `length` bytes from a position. They end early at the end of the file or at a damaged frame."""
        while True:
            compressed = self.compressed
            try:
                if compressed is None:
                    return self.files.read(self.plain_path, position, length)
                return compressed.read(position, length)
            except FileNotFoundError:
                if compressed is self.compressed:
                    raise

    def read_to_pipes(self, position: int, length: int) -> PipedBytes | None:
        """Works like `FileSystem.read_to_pipes`, and returns None for a compressed file."""
        return None if self.is_compressed else self.files.read_to_pipes(self.plain_path, position, length)

    def open(self, fills_damage: bool = False) -> ReadFile:
        """Opens the current form, which then stays readable if it is removed. See `SeekableReader.read`."""
        compressed = self.compressed
        if compressed is None:
            return self.files.open_read(self.plain_path)
        reader = SeekableReader(self.files.open_read(self.compressed_path), compressed.stored_size)
        return functools.partial(reader.read, fills_damage=fills_damage)

    # Writing

    def open_append(self, create: bool = True) -> AppendFile:
        """Makes the file plain, and opens it for appending."""
        self.decompress()
        return self.files.open_append(self.plain_path, create)

    def sync(self, writer: AppendFile | None, create: bool = True) -> None:
        """Makes the file durable, through `writer` if it is open. A compressed file always is durable."""
        if not self.is_compressed:
            sync_file(self.files, writer or self.open_append(create))

    def decompress(self) -> None:
        """Durably replaces the compressed form by the plain one. A damaged frame becomes zeros."""
        compressed = self.compressed
        if compressed is None:
            return
        files = self.files
        temporary = self.plain_path + _DECOMPRESSED_SUFFIX
        try:
            files.remove(temporary)
            file = files.open_append(temporary)
            for chunk in _chunks(functools.partial(compressed.read, fills_damage=True), compressed.size):
                files.append(file, [chunk], len(chunk))
            files.set_modified_ms(temporary, self.modified_ms())
            sync_file(files, file)
            files.replace(temporary, self.plain_path)
        except OSError:
            files.remove(temporary)
            raise
        files.sync_directory(os.path.dirname(self.plain_path))
        self.remove_compressed()

    def remove_compressed(self) -> None:
        """Durably removes the compressed form, which a durable plain file has replaced or which is worthless."""
        self.compressed = None
        if self.files.size(self.compressed_path) is not None:
            self.files.remove(self.compressed_path)
            self.files.sync_directory(os.path.dirname(self.plain_path))

    def remove(self) -> None:
        """Removes both forms."""
        self.files.remove(self.compressed_path)
        self.files.remove(self.plain_path)


class CompressedCopy:
    """The compressed form of a closed, plain file, while it has a temporary name. Errors are `OSError`.

    The caller must call `finish`, and then `install_copies`.

    Args:
        original: The plain file.
        on_frame: Called with the stored size of each frame that is about to be written, and with 0 for each frame that
            is about to be compared. It can end the work by raising an exception.
    """

    def __init__(self, original: SegmentFile, on_frame: Callable[[int], None] = lambda size: None) -> None:
        self.original = original
        self.path = original.compressed_path + TEMPORARY_SUFFIX
        self._files = original.files
        self._on_frame = on_frame
        self.discard()
        self._file = self._files.open_append(self.path)

    def finish(self) -> None:
        """Writes the copy with the original's modification time, makes it durable, and verifies it."""
        original = self.original
        for frame in seekable.compress(_chunks(original.read, original.size())):
            self._on_frame(len(frame))
            self._files.append(self._file, [frame], len(frame))
        self._files.set_modified_ms(self.path, original.modified_ms())
        sync_file(self._files, self._file)
        self._compare()

    def _compare(self) -> None:
        """Reads the copy back as a reader will, and raises `OSError` unless it has exactly the original's bytes."""
        reader = _open_by_path(self._files, self.path)
        is_equal = reader.has_valid_table and reader.size == self.original.size()
        for position in range(0, reader.size, FRAME_BYTES):
            self._on_frame(0)
            is_equal = is_equal and reader.read(position, FRAME_BYTES) == self.original.read(position, FRAME_BYTES)
        if not is_equal:
            raise OSError(errno.EIO, "The compressed copy differs from the plain file", self.path)

    def discard(self) -> None:
        """Removes the copy if it still has its temporary name."""
        self._files.remove(self.path)


def install_copies(files: FileSystem, directory: str, copies: list[CompressedCopy]) -> None:
    """Replaces plain files by their finished copies. After an `OSError`, each file is complete in one of its forms."""
    originals = [copy.original for copy in copies]
    with contextlib.ExitStack() as on_error:
        for copy in copies:
            on_error.callback(files.remove, copy.original.compressed_path)
            files.replace(copy.path, copy.original.compressed_path)
        files.sync_directory(directory)
        readers = [_open_by_path(files, original.compressed_path) for original in originals]
        on_error.pop_all()
    for original, reader in zip(originals, readers, strict=True):
        original.compressed = reader
        files.remove(original.plain_path)


def _open_by_path(files: FileSystem, path: str) -> SeekableReader:
    """Returns a reader that holds no file descriptor."""
    return SeekableReader(functools.partial(files.read, path), files.size(path) or 0)


def _chunks(read: ReadFile, size: int) -> Iterator[bytes]:
    return (read(position, FRAME_BYTES) for position in range(0, size, FRAME_BYTES))
