"""Lists and reads the files of a source, in a directory or in an object store. It never changes them."""

from __future__ import annotations

import errno
import io
import math
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, BinaryIO, NamedTuple, Protocol

from rayqueue.format.tiered.store import open_cloud_store, reason_of

# A file in a directory is read after it has had the same version for this time.
SETTLE_S = 3.0
# A file that is this old has stopped changing, even if the clock of a file server differs a little.
OLD_FILE_S = 60.0
# A smaller file is read at once.
SMALL_FILE_BYTES = 1 << 20
# This many small objects are downloaded at the same time.
PREFETCHED_FILES = 16
REQUEST_TIMEOUT_S = 60.0

# Writers use these endings for a file that they rename when it is complete.
_TEMPORARY_SUFFIXES = (
    ".tmp",
    ".temp",
    ".part",
    ".partial",
    ".filepart",
    ".crdownload",
    ".inprogress",
    "._copying_",
    "~",
)
_GLOB_PARTS = re.compile(r"\*\*/|\*\*|\*|\?|\[!?[^\]]+\]|[^*?\[]+|\[")
_WILDCARDS = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}


class StoreError(Exception):
    """The store has failed to list the files or to read one. The message is a sentence without a full stop."""


class FileChanged(Exception):
    """A file no longer has the version that was listed, or no longer exists."""


class ListedFile(NamedTuple):
    """One version of a file.

    Attributes:
        path: Its path relative to the root of the store, with slashes.
        version: A text that changes with its content.
        size: Its size, in bytes.
        settle_s: The time for which it must keep this version before it is read.
        age_s: The time since its last write. It is infinite for an object, which appears only when it is complete.
    """

    path: str
    version: str
    size: int
    settle_s: float = 0.0
    age_s: float = math.inf


class FileStore(Protocol):
    """The files below one root. One thread may list them while another one reads."""

    def list_files(self, is_wanted: Callable[[str], bool]) -> Iterator[ListedFile]:
        """Yields the files whose paths are wanted, except the hidden and the temporary ones. Raises `StoreError`."""

    def open(self, file: ListedFile, upcoming: Iterable[ListedFile] = ()) -> BinaryIO:
        """Opens a file. This call and each read raise `FileChanged` or `StoreError`.

        Args:
            file: The version to read. No read returns bytes of another one.
            upcoming: The files that the caller will probably open next.
        """

    def close(self) -> None:
        """Ends the downloads."""


def open_file_store(uri: str) -> FileStore:
    """Returns the store for an absolute path or a URI, without accessing it. Raises `StoreError`."""
    return BucketFiles(uri) if "://" in uri else DirectoryFiles(uri)


def compile_pattern(pattern: str) -> re.Pattern[str]:
    """Returns the expression for a glob. `*` and `?` stay within a name, and `**` also crosses directories."""
    expression = ""
    for part in _GLOB_PARTS.findall(pattern):
        if part in _WILDCARDS:
            expression += _WILDCARDS[part]
        elif part.startswith("[") and part.endswith("]"):
            members = re.escape(part[1:-1].removeprefix("!")).replace("\\-", "-")
            expression += f"[^/{members}]" if part.startswith("[!") else f"[{members}]"
        else:
            expression += re.escape(part)
    return re.compile(expression, re.DOTALL)


def _is_hidden(name: str) -> bool:
    """Follows Hadoop and Spark, in which a Hive directory such as `_day=1` is not hidden."""
    return name[:1] == "." or (name[:1] == "_" and "=" not in name) or name.lower().endswith(_TEMPORARY_SUFFIXES)


class DirectoryFiles:
    """Implements `FileStore` with a directory.

    It does not use obstore, which enters hidden directories and fails on a name that is not valid UTF-8.
    """

    def __init__(self, root: str) -> None:
        self._root = root

    def close(self) -> None:
        """Does nothing."""

    def list_files(self, is_wanted: Callable[[str], bool]) -> Iterator[ListedFile]:
        try:
            yield from self._list("", is_wanted, time.time() - OLD_FILE_S, ())
        except OSError as error:
            raise StoreError(f"Failed to list {error.filename or self._root}: {error.strerror}") from error

    def _list(
        self, prefix: str, is_wanted: Callable[[str], bool], old_before_s: float, parents: tuple[tuple[int, int], ...]
    ) -> Iterator[ListedFile]:
        directory = os.path.join(self._root, prefix)
        status = os.stat(directory)
        identity = status.st_dev, status.st_ino
        if identity in parents:  # A symbolic link leads back up.
            return
        with os.scandir(directory) as entries:
            for entry in entries:
                if _is_hidden(entry.name) or entry.name == "lost+found":
                    continue
                path = prefix + entry.name
                try:
                    if entry.is_dir():
                        yield from self._list(f"{path}/", is_wanted, old_before_s, (*parents, identity))
                    elif is_wanted(path) and entry.is_file():
                        status = entry.stat()
                        is_old = max(status.st_mtime, status.st_ctime) < old_before_s
                        yield ListedFile(
                            path,
                            _version_of(status),
                            status.st_size,
                            0.0 if is_old else SETTLE_S,
                            max(0.0, time.time() - status.st_mtime),
                        )
                except OSError as error:
                    # The file has been deleted during the listing, or is a link that leads to itself.
                    if error.errno not in (errno.ENOENT, errno.ELOOP):
                        raise

    def open(self, file: ListedFile, upcoming: Iterable[ListedFile] = ()) -> BinaryIO:
        path = os.path.join(self._root, file.path)
        with _file_errors(path):
            descriptor = os.open(path, os.O_RDONLY)

        def read_range(start: int, end: int) -> bytes:
            with _file_errors(path):
                data = os.pread(descriptor, end - start, start)
                if _version_of(os.fstat(descriptor)) != file.version:
                    raise FileChanged
            return data

        return _open_ranges(file.size, read_range, lambda: os.close(descriptor))


def _version_of(status: os.stat_result) -> str:
    """Omits the inode and the time of the last change, which differ after a directory has been moved or restored."""
    return f"{status.st_size}-{status.st_mtime_ns}"


@contextmanager
def _file_errors(path: str) -> Iterator[None]:
    try:
        yield
    except (FileNotFoundError, NotADirectoryError) as error:
        raise FileChanged from error
    except OSError as error:
        raise StoreError(f"Failed to read {path}: {error.strerror}") from error


class BucketFiles:
    """Implements `FileStore` for S3, Google Cloud Storage and Azure. The credentials come from the environment."""

    def __init__(self, uri: str) -> None:
        self._uri = uri
        with self._errors("open", ""):
            self._store = open_cloud_store(uri, REQUEST_TIMEOUT_S)
        self._threads = ThreadPoolExecutor(PREFETCHED_FILES, "rayqueue-source-download")
        self._downloads: dict[ListedFile, Future[bytes]] = {}

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def list_files(self, is_wanted: Callable[[str], bool]) -> Iterator[ListedFile]:
        with self._errors("list", ""):
            for page in self._store.list(chunk_size=1000):
                for found in page:
                    path = found["path"]
                    if is_wanted(path) and not any(map(_is_hidden, path.split("/"))):
                        yield ListedFile(path, found["e_tag"] or "", found["size"])

    def open(self, file: ListedFile, upcoming: Iterable[ListedFile] = ()) -> BinaryIO:
        download = self._downloads.pop(file, None)
        earlier = self._downloads
        self._downloads = {}
        for other in upcoming:
            if 0 < other.size <= SMALL_FILE_BYTES:
                self._downloads[other] = earlier.get(other) or self._threads.submit(self._get, other, 0, other.size)
        if download is not None:
            return io.BytesIO(download.result())
        return _open_ranges(file.size, lambda start, end: self._get(file, start, end), lambda: None)

    def _get(self, file: ListedFile, start: int, end: int) -> bytes:
        if start == end:
            return b""
        with self._errors("read", file.path):
            response = self._store.get(file.path, options={"if_match": file.version, "range": (start, end)})
            if (response.meta["e_tag"] or "").strip('"') != file.version.strip('"'):  # Some servers ignore If-Match.
                raise FileChanged
            return bytes(response.bytes())

    @contextmanager
    def _errors(self, action: str, path: str) -> Iterator[None]:
        from obstore.exceptions import BaseError, PreconditionError

        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            if action == "read" and isinstance(error, FileNotFoundError | PreconditionError):
                raise FileChanged from None
            raise StoreError(f"Failed to {action} {self._uri}/{path}: {reason_of(error)}") from None


def _open_ranges(size: int, read_range: Callable[[int, int], bytes], close: Callable[[], None]) -> Any:
    file = _RangeFile(size, read_range, close)
    if size > SMALL_FILE_BYTES:
        return file
    with file:
        # The empty range checks the version, because a writer may have filled an empty file since the listing.
        return io.BytesIO(file.read() if size else read_range(0, 0))


class _RangeFile(io.RawIOBase):
    """A seekable file whose reads return all requested bytes."""

    def __init__(self, size: int, read_range: Callable[[int, int], bytes], close: Callable[[], None]) -> None:
        self._size = size
        self._read_range = read_range
        self._close = close
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def read(self, size: int | None = -1) -> bytes:
        end = self._size if size is None or size < 0 else min(self._size, self._position + size)
        parts = []
        while self._position < end:
            if not (part := self._read_range(self._position, end)):  # The file has been truncated.
                raise FileChanged
            parts.append(part)
            self._position += len(part)
        return b"".join(parts)

    def close(self) -> None:
        if not self.closed:
            super().close()
            self._close()
