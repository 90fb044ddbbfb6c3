"""Batches with recognisable records, and file systems that fail, crash or lose power."""

from __future__ import annotations

import errno
import os
import random
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pyarrow as pa

from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    COMPRESSION_CODES,
    SPARSE_BATCH,
    BatchHeader,
    parse_valid_entries,
)
from rayqueue.common.format.log.batches import decode, encode_batch, unpack_entries
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA, SchemaHistory
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, TIMESTAMP_TYPE, binary_array, nulls
from rayqueue.common.util.files import AppendFile, OsFiles, Piece
from rayqueue.server.storage.cleaner import (
    LogCleaner,
)
from rayqueue.server.storage.log import Log, marker_path

SETTINGS = {"cleanup_policy": "compact", "min_cleanable_dirty_ratio": 0, "delete_retention_ms": 100}

NO_LIMIT = 1 << 62

Record = tuple[bytes | None, bytes | None]


@contextmanager
def scratch() -> Iterator[Path]:
    """Yields a temporary directory, in memory if possible."""
    memory = "/dev/shm"
    with tempfile.TemporaryDirectory(dir=memory if os.access(memory, os.W_OK) else None) as directory:
        yield Path(directory)


def log_directory(broker: Path) -> Path:
    return broker / "partitions" / f"topic-{'0' * 32}-0"


def open_log(directory: Path, files: OsFiles | None = None, unclean: bool = False, **settings: object) -> Log:
    """Opens a log of the default schema. The default file system skips fsync."""
    config = TopicConfig.parse(settings)
    return Log.open(files or FastFiles(), str(directory), SchemaHistory(), config, marker_path(str(directory)), unclean)


def record(offset: int, size: int = 20) -> Record:
    """Returns the key and the value that `batch` uses for an offset."""
    return b"k%d" % offset, (b"record %d " % offset).ljust(size, b".")


def expected(start: int, end: int, size: int = 20) -> dict[int, Record]:
    return {offset: record(offset, size) for offset in range(start, end)}


def batch_of(
    base: int,
    records: Sequence[Record],
    timestamp: int = 1000,
    epoch: int = 0,
    producer: int = -1,
    codec: str = "none",
    attributes: int = 0,
) -> ipc.LogBatch:
    """Returns a batch of the default schema, whose timestamps count up from `timestamp`."""
    count = len(records)
    columns = [binary_array(column) for column in zip(*records, strict=True)]
    times = b"".join((timestamp + row).to_bytes(8, "little", signed=True) for row in range(count))
    columns += [nulls(count, HEADERS_TYPE), pa.Array.from_buffers(TIMESTAMP_TYPE, count, [None, pa.py_buffer(times)])]
    sequence = -1 if producer < 0 else base
    header = BatchHeader(
        base, base + count - 1, count, epoch, producer, min(producer, 0), sequence, timestamp, timestamp + count - 1,
        COMPRESSION_CODES[codec] | attributes, 0,
    )  # fmt: skip
    return ipc.to_log_batch(encode_batch(pa.record_batch(columns, schema=DEFAULT_SCHEMA), codec), header)


def batch(base: int, count: int = 1, size: int = 20, **options) -> ipc.LogBatch:
    return batch_of(base, list(expected(base, base + count, size).values()), **options)


def with_version(stored: ipc.LogBatch, version: int) -> ipc.LogBatch:
    """Returns the batch with another format version and a matching CRC."""
    metadata = bytearray(stored.metadata)
    metadata[ipc.VALUE_AT : ipc.VALUE_AT + 2] = b"%02x" % version
    metadata[ipc.CRC_AT : ipc.CRC_END] = b"0" * 8
    stored.header.crc = ipc.crc_of(b"".join((stored.body, metadata)))
    metadata[ipc.CRC_AT : ipc.CRC_END] = b"%08x" % stored.header.crc
    return ipc.LogBatch(stored.header, bytes(metadata), stored.body)


def fill(log: Log, batches: int, count: int = 1, now_ms: int = 1000, **options) -> None:
    """Appends batches one at a time, as a replica does."""
    for _ in range(batches):
        log.append([batch(log.end_offset, count, **options)], now_ms)
        log.write_index()


def read_all(log: Log) -> dict[int, Record]:
    """Returns the records from the start offset on, and checks that the batches cover every offset."""
    records, offset = {}, log.start_offset
    while (found := log.read(offset, 1 << 20, NO_LIMIT)) is not None:
        entries = unpack_entries(found.entries)
        for entry, rows in zip(entries, decode(pa.py_buffer(found.data), entries, UNTYPED_SCHEMA), strict=True):
            header = parse_valid_entries(entry.tobytes())[0].header()
            assert header.base_offset == offset or header.base_offset < offset == log.start_offset
            sparse = header.attributes & SPARSE_BATCH
            offsets = rows["offset"].to_pylist() if sparse else range(header.base_offset, header.last_offset + 1)
            pairs = zip(rows["key"].to_pylist(), rows["value"].to_pylist(), strict=True)
            records.update(zip(offsets, pairs, strict=True))
            offset = header.last_offset + 1
    assert offset == log.end_offset
    return {offset: pair for offset, pair in records.items() if offset >= log.start_offset}


def segment_files(directory: Path) -> list[Path]:
    return sorted(directory.glob("*.arrow"))


def contents(directory: Path) -> dict[str, bytes]:
    """Returns every file below a directory."""
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def flip_bit(path: Path, position: int, bit: int = 0) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        (byte,) = file.read(1)
        file.seek(position)
        file.write(bytes([byte ^ 1 << bit]))


def corrupt_record(directory: Path, offset: int) -> None:
    """Flips a bit in the value that `batch` wrote at an offset."""
    marker = b"record %d " % offset
    (path,) = [path for path in segment_files(directory) if marker in path.read_bytes()]
    flip_bit(path, path.read_bytes().index(marker) + len(marker))


class FastFiles(OsFiles):
    """Real files without fsync."""

    def sync(self, file: AppendFile) -> None:
        os.fstat(file.fd)

    def sync_directory(self, path: str) -> None:
        os.stat(path)


class FullDisk(FastFiles):
    """A disk with `room` free bytes, or unlimited room if it is None. The last write that fits is short."""

    def __init__(self) -> None:
        self.room: int | None = None

    def write(self, file: AppendFile, pieces: Sequence[Piece]) -> int:
        data = b"".join(pieces)
        if self.room is not None and data:
            data = data[: self.room]
            if not data:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), file.path)
            self.room -= len(data)
        return super().write(file, [data])


class Crash(Exception):
    """The process ends here."""


class PowerLoss(OsFiles):
    """Files that remember what is durable, and that can crash the process before any change.

    Attributes:
        changes_left: The number of changes after which every further change raises `Crash`, or None.
    """

    def __init__(self) -> None:
        self.changes_left: int | None = None
        self._contents: dict[int, bytes] = {}  # The content of each inode at its last fsync.
        self._names: dict[str, dict[str, int]] = {}  # The inode of each name at the directory's last fsync.
        self._open: dict[int, int] = {}  # A descriptor for each inode, which keeps removed files readable.

    def _change(self) -> None:
        if self.changes_left == 0:
            raise Crash
        if self.changes_left is not None:
            self.changes_left -= 1

    def open_append(self, path: str, create: bool = True) -> AppendFile:
        self._change()
        file = super().open_append(path, create)
        inode = os.fstat(file.fd).st_ino
        if inode not in self._open:
            self._open[inode] = os.open(path, os.O_RDONLY)
        return file

    def write(self, file: AppendFile, pieces: Sequence[Piece]) -> int:
        self._change()
        if self.changes_left == 0:  # The process is killed in the middle of this write.
            data = b"".join(pieces)
            super().write(file, [data[: len(data) * 2 // 3]])
            raise Crash
        return super().write(file, pieces)

    def overwrite(self, path: str, position: int, data: bytes) -> None:
        self._change()
        super().overwrite(path, position, data)

    def truncate(self, file: AppendFile, size: int) -> None:
        self._change()
        super().truncate(file, size)

    def replace(self, source: str, target: str) -> None:
        self._change()
        super().replace(source, target)

    def remove(self, path: str) -> None:
        self._change()
        super().remove(path)

    def sync(self, file: AppendFile) -> None:
        self._change()
        inode = os.fstat(file.fd).st_ino
        self._contents[inode] = self._content(inode)

    def sync_directory(self, path: str) -> None:
        self._change()
        self._names[path] = self._list(path)

    def lose_power(self, directory: str, target: Path, rng: random.Random) -> None:
        """Copies to `target` what a power loss might leave of a directory. Each unsynced name is decided separately."""
        durable, present = self._names.get(directory, {}), self._list(directory)
        target.mkdir(parents=True)
        for name in sorted(durable.keys() | present.keys()):
            inode = rng.choice([durable.get(name), present.get(name)])
            if inode is not None:
                (target / name).write_bytes(self._surviving_content(inode, rng))

    def adopt(self, directory: Path) -> None:
        """Treats the current content of a directory as durable."""
        for path in directory.iterdir():
            self.sync(self.open_append(str(path)))
        self.sync_directory(str(directory))

    def _surviving_content(self, inode: int, rng: random.Random) -> bytes:
        durable, current = self._contents.get(inode, b""), self._content(inode)
        if not current.startswith(durable):  # The file was truncated or overwritten.
            return rng.choice([durable, current])
        left = bytearray(current[: rng.choice([len(current), rng.randint(len(durable), len(current))])])
        if rng.random() < 0.3:  # Some blocks were allocated but not written.
            start = rng.randint(len(durable), len(left))
            end = rng.randint(start, len(left))
            left[start:end] = bytes(end - start)
        return bytes(left)

    def _content(self, inode: int) -> bytes:
        return os.pread(self._open[inode], os.fstat(self._open[inode]).st_size, 0)

    @staticmethod
    def _list(directory: str) -> dict[str, int]:
        return {entry.name: entry.inode() for entry in os.scandir(directory)} if os.path.isdir(directory) else {}

    def close(self) -> None:
        for descriptor in self._open.values():
            os.close(descriptor)
        self._open.clear()


def compacted_log(directory: Path, files=None, **settings: object) -> Log:
    return open_log(directory, files, **SETTINGS | settings)


def write_segment(log: Log, *records: Record, now_ms: int = 1000, **options) -> None:
    """Appends one batch for each record, and closes the segment."""
    for record in records:
        log.append([batch_of(log.end_offset, [record], now_ms, **options)], now_ms)
    log.roll_if_due(NO_LIMIT)


def clean(
    log: Log,
    now_ms: int = 1000,
    high_watermark: int = NO_LIMIT,
    producers: set[int] | None = None,
    memory: int = 1 << 20,
    throttle: Callable[[int], None] | None = None,
) -> bool:
    return LogCleaner(memory, throttle, (3, 4)).clean(log, now_ms, high_watermark, producers)
