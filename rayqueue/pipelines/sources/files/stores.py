"""Lists and reads the files of a source, in a directory or in an object store. It never changes them.

Without `follow_links`, both the listing and each opened file are checked to be inside the directory.
"""

from __future__ import annotations

import errno
import io
import math
import os
import re
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, Protocol

import msgspec

from rayqueue.common.format.tiered.retries import reason_of
from rayqueue.common.format.tiered.store import open_cloud_store
from rayqueue.common.protocol.ledger import UNKNOWN_VERSION
from rayqueue.common.text.control_characters import printable
from rayqueue.pipelines.sources.files.birth_times import birth_time_ns

# A file that can grow is read after it has had the same version for this time.
SETTLE_S = 3.0
# A file that is this old has stopped changing, even if the clock of a file server differs a little.
OLD_FILE_S = 60.0
# A smaller file is read at once.
SMALL_FILE_BYTES = 1 << 20
# The next bytes of the waiting objects are downloaded in blocks, for up to this many files and this many bytes.
PREFETCHED_FILES = 16
PREFETCHED_BYTES = 48 << 20
BLOCK_BYTES = 4 << 20
REQUEST_TIMEOUT_S = 60.0
# A file that becomes longer during a read has only grown if this many bytes before its listed end are unchanged.
COMPARED_BYTES = 4096
MOUNT_TABLE = Path("/proc/self/mountinfo")

# A name has been deleted or replaced during the listing, or is a link that leads nowhere.
_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
# obstore's errors for a response that Google Cloud Storage has decompressed.
_TRANSCODED = re.compile("non-partial response|Content-Length Header missing", re.IGNORECASE)


class StoreError(Exception):
    """The store has failed to list the files or to read one. The message is a sentence without a full stop."""


class _InvalidKey(StoreError):
    """A page of a listing has a key that obstore rejects, such as `a//b`."""


class FileChanged(Exception):
    """A file no longer has the version that was listed, or no longer exists."""


# A listing creates one instance for each file. The garbage collector would scan all of them several times.
class ListedFile(msgspec.Struct, frozen=True, order=True, gc=False):
    """One version of a file.

    Attributes:
        path: Its path relative to the root of the store, with slashes.
        version: A text that changes with its content.
        size: Its size, in bytes.
        settle_s: The time for which it must keep this version before it is read.
        age_s: The time since its last write. It is infinite for an object that appears only when it is complete.
        is_outside: Whether it is a link that leads out of the root, and must not be followed.
        error: Why a directory cannot be listed. The path of a directory ends with a slash.
        modified_ms: The time of its last write, since the epoch.
        is_growing: Whether a read may return its first `size` bytes although the file has become longer.
        inode: The inode of a file in a directory, or 0.
        born_ns: See `FileStatus`. Only the result of a search has it.
    """

    path: str
    version: str
    size: int
    settle_s: float = 0.0
    age_s: float = math.inf
    is_outside: bool = False
    error: str = ""
    modified_ms: int = 0
    is_growing: bool = False
    inode: int = 0
    born_ns: int = 0


class FileStatus(NamedTuple):
    """The result of a lookup.

    Attributes:
        version: See `ListedFile`.
        inode: See `ListedFile`.
        born_ns: The time at which the inode was created, or 0 if the system does not report it.
        modified_ms: The time at which an object was written, since the epoch. It is 0 in a directory.
    """

    version: str
    inode: int = 0
    born_ns: int = 0
    modified_ms: int = 0

    def has_version(self, version: str) -> bool:
        """Compares versions without the quotes of an ETag, which the listings of Azure omit."""
        return self.version.strip('"') == version.strip('"')


class FileStore(Protocol):
    """The files below one root. One thread may list them while another one reads."""

    def list_files(self, is_wanted: Callable[[str], bool], prefix: str = "") -> Iterator[ListedFile]:
        """Yields the wanted files and the directories that cannot be listed. Raises `StoreError` for the root.

        A file can appear twice if the store has to repeat a part of the listing.

        Args:
            is_wanted: Receives the path of each file. It may also receive that of a directory, with a final slash.
            prefix: The only directory to search, with a final slash. It need not exist.
        """

    def open(self, file: ListedFile, upcoming: Iterable[ListedFile] | None = None) -> BinaryIO:
        """Opens a file. This call and each read raise `FileChanged` or `StoreError`.

        Args:
            file: The version to read. No read returns bytes of another one.
            upcoming: The files that the caller will probably open next, or None to download nothing in advance.
        """

    def look_up(self, path: str) -> FileStatus | None:
        """Returns the status of a file, or None if nothing has that name. Raises `StoreError`."""

    def mount_table(self) -> Mapping[str, str]:
        """Returns the identity of the mount at each mount point. The result is empty if the system has no table."""

    def mount_of(self, directory: str, table: Mapping[str, str]) -> str:
        """Returns the identity of a directory's mount. The directory need not exist.

        With an empty table, it returns the mount point without a final slash, and can miss a bind mount.
        """

    def close(self) -> None:
        """Ends the downloads."""


def open_file_store(uri: str, follow_links: bool = False) -> FileStore:
    """Returns the store for an absolute path or a URI, without accessing it. Raises `StoreError`."""
    return BucketFiles(uri) if "://" in uri else DirectoryFiles(uri, follow_links)


class DirectoryFiles:
    """Implements `FileStore` with a directory.

    It does not use obstore, which enters hidden directories and fails on a name that is not valid UTF-8.
    """

    def __init__(self, root: str, follow_links: bool = False) -> None:
        self._root = root
        self._real_root = root
        self._follow_links = follow_links

    def close(self) -> None:
        """Does nothing."""

    def list_files(self, is_wanted: Callable[[str], bool], prefix: str = "") -> Iterator[ListedFile]:
        self._real_root = os.path.realpath(self._root)  # The root itself may be a link, which can change.
        # Each directory has the identities of its parents, which reveal a link that leads back up.
        pending: list[tuple[str, tuple[tuple[int, int], ...]]] = [(prefix, ())]
        while pending:
            directory, parents = pending.pop()
            path = os.path.join(self._root, directory)
            try:
                status = os.stat(path)
                identity = status.st_dev, status.st_ino
                if (not parents or os.path.islink(path.rstrip("/"))) and self._is_outside(os.path.realpath(path)):
                    yield ListedFile(directory, "", 0, is_outside=True)
                elif identity not in parents:
                    children = yield from self._scan(directory, is_wanted)
                    pending += [(child, (*parents, identity)) for child in children]
            except OSError as error:
                message = f"Failed to list {path.rstrip('/')}: {error.strerror}"
                if not directory or not os.path.isdir(self._root):
                    raise StoreError(message) from error
                if error.errno not in _ABSENT:
                    yield ListedFile(
                        directory, "", 0, error=f"{message}. Give the workers access, or exclude it with a pattern."
                    )

    def _scan(self, directory: str, is_wanted: Callable[[str], bool]) -> Generator[ListedFile, None, list[str]]:
        """Yields the wanted files of one directory, and returns its wanted subdirectories."""
        children = []
        with os.scandir(os.path.join(self._root, directory)) as entries:
            for entry in entries:
                path = directory + entry.name
                # Unlike the entry's method, isdir raises no error for a link whose destination is inaccessible.
                if os.path.isdir(entry) if entry.is_symlink() else entry.is_dir():
                    children.append(f"{path}/")
                elif is_wanted(path) and (file := self._describe(path, entry)):
                    yield file
        return list(filter(is_wanted, children))

    def _describe(self, path: str, entry: os.DirEntry[str]) -> ListedFile | None:
        if entry.is_symlink() and self._is_outside(os.path.realpath(entry)):
            return ListedFile(path, "", 0, is_outside=True)
        try:
            status = entry.stat()
        except OSError as error:  # The read of the file reports the error, so the other files continue.
            return None if error.errno in _ABSENT else ListedFile(path, UNKNOWN_VERSION, 0)
        now_s = time.time()
        settle_s = 0.0 if max(status.st_mtime, status.st_ctime) < now_s - OLD_FILE_S else SETTLE_S
        age_s = max(0.0, now_s - status.st_mtime)
        version, modified_ms = _version_of(status), status.st_mtime_ns // 10**6
        file = ListedFile(path, version, status.st_size, settle_s, age_s, modified_ms=modified_ms, inode=status.st_ino)
        return file if entry.is_file() else None

    def look_up(self, path: str) -> FileStatus | None:
        path = os.path.join(self._root, path)
        with suppress(OSError):  # The lookups below report the error.
            return _status_of(path, os.stat(path))
        # A link that leads nowhere still exists, because its destination may be on a missing mount.
        if not os.path.lexists(path) and any(map(_is_dangling_link, Path(path).parents)):
            return FileStatus(UNKNOWN_VERSION)
        for stat in (os.stat, os.lstat):
            with suppress(FileChanged), _file_errors(path):
                return _status_of(path, stat(path))
        return None

    def mount_table(self) -> Mapping[str, str]:
        try:
            lines = MOUNT_TABLE.read_bytes().split(b"\n")
        except FileNotFoundError, PermissionError:
            return {}
        except OSError as error:
            raise StoreError(f"Failed to read {MOUNT_TABLE}: {error.strerror}") from error
        table = {}
        for line in filter(None, lines):
            fields = os.fsdecode(line).split(" ")
            root, point, kind = fields[3], fields[4], fields[fields.index("-") + 1]
            path = re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), point)
            # The ids of the mount and of its device would differ after a remount, and on another node.
            table[path] = f"{kind} {root} {point}"
        return table

    def mount_of(self, directory: str, table: Mapping[str, str]) -> str:
        directory = os.path.realpath(os.path.join(self._root, directory))
        while directory != "/" and not (directory in table if table else os.path.ismount(directory)):
            directory = os.path.dirname(directory)
        return printable(table.get(directory, directory.rstrip("/")))

    def _is_outside(self, real_path: str) -> bool:
        return not self._follow_links and not f"{real_path}/".startswith(os.path.join(self._real_root, ""))

    def open(self, file: ListedFile, upcoming: Iterable[ListedFile] | None = None) -> BinaryIO:
        path = os.path.join(self._root, file.path)
        # A pipe or a link may have taken the file's place since the listing.
        with _file_errors(path):
            descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        if self._is_outside(_real_path(descriptor, path)):
            os.close(descriptor)
            raise FileChanged
        first_tail: bytes | None = None

        def read_tail() -> bytes:
            return os.pread(descriptor, min(file.size, COMPARED_BYTES), max(0, file.size - COMPARED_BYTES))

        def read_range(start: int, end: int) -> bytes:
            nonlocal first_tail
            with _file_errors(path):
                if file.is_growing and first_tail is None:
                    first_tail = read_tail()
                data = os.pread(descriptor, end - start, start)
                status = os.fstat(descriptor)
                has_only_grown = file.is_growing and status.st_size > file.size and read_tail() == first_tail
                is_other_file = file.inode not in (0, status.st_ino)
                if is_other_file or (_version_of(status) != file.version and not has_only_grown):
                    raise FileChanged
            return data

        return _open_ranges(file.size, read_range, lambda: os.close(descriptor))


def _is_dangling_link(path: Path) -> bool:
    return os.path.islink(path) and not os.path.exists(path)


def _real_path(descriptor: int, path: str) -> str:
    """Returns the location of an open file. Linux reports it, whatever has happened to `path` in the meantime."""
    try:
        return os.readlink(f"/proc/self/fd/{descriptor}")
    except OSError:
        return os.path.realpath(path)


def _status_of(path: str, status: os.stat_result) -> FileStatus:
    return FileStatus(_version_of(status), status.st_ino, birth_time_ns(path, status))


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
            # Google Cloud Storage decompresses an object with `Content-Encoding: gzip` and ignores the range, unless
            # the request accepts gzip. Only a second attempt does, as obstore cannot decompress a token or a listing.
            headers = {"Accept-Encoding": "gzip"}
            self._gzip_store = open_cloud_store(uri, REQUEST_TIMEOUT_S, 0, headers) if uri.startswith("gs:") else None
        self._gzip_encoded: set[ListedFile] = set()  # The files in `_downloads` and the open one that need it.
        # Azure shows each flush of an append blob and of a file in Data Lake Storage.
        self._has_growing_files = not uri.startswith(("s3://", "gs://"))
        self._threads = ThreadPoolExecutor(PREFETCHED_FILES, "rayqueue-source-download")
        self._downloads: dict[tuple[ListedFile, int], Future[bytes]] = {}  # By the start of each block.

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def list_files(self, is_wanted: Callable[[str], bool], prefix: str = "") -> Iterator[ListedFile]:
        """Lists each subdirectory separately if a key is invalid, so that only the key's own directory fails."""
        with suppress(_InvalidKey), self._errors("list", prefix):
            for page in self._store.list(prefix or None, chunk_size=1000):
                yield from self._wanted_objects(page, is_wanted)
            return
        with self._errors("list", prefix):
            level = self._store.list_with_delimiter(prefix or None)
        yield from self._wanted_objects(level["objects"], is_wanted)
        for directory in filter(is_wanted, (f"{name}/" for name in level["common_prefixes"])):
            try:
                yield from self.list_files(is_wanted, directory)
            except _InvalidKey as error:
                yield ListedFile(directory, "", 0, error=f"{error}.")

    def _wanted_objects(self, objects: Iterable[Any], is_wanted: Callable[[str], bool]) -> list[ListedFile]:
        files = []
        now_s = time.time()
        for one in objects:
            if is_wanted(one["path"]):
                modified_s = one["last_modified"].timestamp()
                age_s = max(0.0, now_s - modified_s) if self._has_growing_files else math.inf
                settle_s = SETTLE_S if age_s <= OLD_FILE_S else 0.0
                version, modified_ms = one["e_tag"] or "", round(1000 * modified_s)
                files.append(ListedFile(one["path"], version, one["size"], settle_s, age_s, modified_ms=modified_ms))
        return files

    def open(self, file: ListedFile, upcoming: Iterable[ListedFile] | None = None) -> BinaryIO:
        if file.is_growing:
            return self._open_growing(file)
        files = [] if upcoming is None else [file, *(one for one in upcoming if not one.is_growing)]
        self._gzip_encoded -= self._gzip_encoded.copy().difference(files)  # A download may be adding a file.
        self._read_ahead(files, 0)
        first = 0  # The start of the first block that is kept.

        def read_range(start: int, end: int) -> bytes:
            nonlocal first
            block = start - start % BLOCK_BYTES
            # Only a read in order moves the window. A jump, such as to Parquet's footer, downloads no block twice.
            if block == first + BLOCK_BYTES and file.size > PREFETCHED_BYTES:
                first = block
                self._read_ahead(files, first)
            download = self._downloads.get((file, block))
            if download is None or download.exception():  # The error may be from an outage that has ended.
                return self._get(file, start, end)
            return download.result()[start - block : end - block]

        content = _open_ranges(file.size, read_range, lambda: None)
        if self._gzip_store is not None and file.size > SMALL_FILE_BYTES:
            read_range(0, 1)  # The response shows the encoding.
        return GzipEncodedContent(content) if file in self._gzip_encoded else content

    def _open_growing(self, file: ListedFile) -> BinaryIO:
        """Accepts each longer version that has the same bytes before the listed end."""
        tail = max(0, file.size - COMPARED_BYTES), file.size
        first_tail = self._get(file, *tail)

        def read_range(start: int, end: int) -> bytes:
            data = self._get(file, start, end)
            if self._get(file, *tail) != first_tail:
                raise FileChanged
            return data

        return _open_ranges(file.size, read_range, lambda: None)

    def look_up(self, path: str) -> FileStatus | None:
        with suppress(FileChanged), self._errors("read", path):
            meta, _ = self._request(lambda store: store.head(path))
            return FileStatus(meta["e_tag"] or "", modified_ms=round(1000 * meta["last_modified"].timestamp()))
        return None

    def mount_table(self) -> Mapping[str, str]:
        return {}

    def mount_of(self, directory: str, table: Mapping[str, str]) -> str:
        return ""

    def _read_ahead(self, files: list[ListedFile], first: int) -> None:
        """Downloads the blocks that follow a position in the first file, and discards all others."""
        earlier = self._downloads
        self._downloads = {}
        room = PREFETCHED_BYTES
        for file in files:
            for start in range(first if file is files[0] else 0, file.size, BLOCK_BYTES):
                end = min(start + BLOCK_BYTES, file.size)
                room -= end - start
                if room < 0:
                    return
                self._downloads[file, start] = earlier.get((file, start)) or self._threads.submit(
                    self._get, file, start, end
                )

    def _get(self, file: ListedFile, start: int, end: int) -> bytes:
        if start == end:
            return b""
        with self._errors("read", file.path):
            condition = {} if file.is_growing else {"if_match": file.version}
            options = {**condition, "range": (start, end)}
            response, accepts_gzip = self._request(lambda store: store.get(file.path, options=options))
            if accepts_gzip and response.attributes.get("Content-Encoding") == "gzip":
                self._gzip_encoded.add(file)
            has_only_grown = file.is_growing and response.meta["size"] > file.size
            # Some servers ignore If-Match.
            if not (FileStatus(response.meta["e_tag"] or "").has_version(file.version) or has_only_grown):
                raise FileChanged
            return bytes(response.bytes())

    def _request(self, send: Callable[[Any], Any]) -> tuple[Any, bool]:
        """Returns the response to a request for an object, and whether the request had to accept gzip."""
        from obstore.exceptions import BaseError

        try:
            return send(self._store), False
        except BaseError as error:
            if self._gzip_store is None or not _TRANSCODED.search(str(error)):
                raise
        return send(self._gzip_store), True

    @contextmanager
    def _errors(self, action: str, path: str) -> Iterator[None]:
        from obstore.exceptions import BaseError, PreconditionError

        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            if action == "read" and isinstance(error, FileNotFoundError | PreconditionError):
                raise FileChanged from None
            message = f"Failed to {action} {self._uri}/{path}: {reason_of(error)}"
            if action == "list" and "invalid path" in message.lower():
                raise _InvalidKey(f"{message}. Rename or delete the objects whose keys begin with that path") from None
            if action == "read" and self._gzip_store is not None and _TRANSCODED.search(str(error)):
                message += (
                    ". The service does not send parts of this object, which probably has Content-Encoding: gzip. "
                    "Remove that metadata with 'gcloud storage objects update --clear-content-encoding'"
                )
            raise StoreError(message) from None


def _open_ranges(size: int, read_range: Callable[[int, int], bytes], close: Callable[[], None]) -> Any:
    file = _RangeFile(size, read_range, close)
    if size > SMALL_FILE_BYTES:
        return file
    with file:
        # The empty range checks the version, because a writer may have filled an empty file since the listing.
        return io.BytesIO(file.read() if size else read_range(0, 0))


class GzipEncodedContent(io.BufferedReader):
    """The stored bytes of an object whose content, as the service defines it, is their decompressed form."""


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

    def readinto(self, buffer: Any) -> int:
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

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
