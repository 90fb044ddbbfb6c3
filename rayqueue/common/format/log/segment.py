"""One segment of a log: a data file and its index. `log` describes their format.

`Segment` appends batches and finds them through the index. `SegmentScanner` reads a data file without the index.
"""

from __future__ import annotations

import contextlib
import errno
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.common.format import codec, ipc
from rayqueue.common.format.batch_header import (
    COMPRESSION_MASK,
    DELETE_HORIZON,
    ENTRY_SIZE,
    NO_TIMESTAMP,
    SPARSE_BATCH,
    BatchLayout,
    count_valid_entries,
    entry_at,
    entry_is_valid,
    pack_entry,
)
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.format.log.batches import Entries, message_sizes, unpack_entries
from rayqueue.common.format.log.checkpoint import offset_path
from rayqueue.common.format.log.segment_file import SegmentFile
from rayqueue.common.format.schema.column_types import read_opaque_schema
from rayqueue.common.format.schema.schemas import serialize_schema
from rayqueue.common.util.files import TEMPORARY_SUFFIX, AppendFile, FileSystem, Piece, sync_file
from rayqueue.errors import CorruptRecord

DATA_SUFFIX = ".arrow"
INDEX_SUFFIX = ".index"
NEVER_MS = 1 << 62
# Copying fewer bytes takes no longer than creating a pipe. A frame with pipes must also exceed `SMALL_FRAME_BYTES`.
MIN_PIPED_BYTES = 256 << 10

_SEARCH_BLOCK_ENTRIES = 128
_BLOCK_ENTRIES = 65_536
_FIRST_READ_ENTRIES = 32  # A read estimates from this many batches how much of the index it needs.
_IO_BYTES = 1 << 20
_MAX_METADATA_BYTES = 64 << 20
_INT64 = struct.Struct("<q")


class LogSlice(msgspec.Struct, gc=False):
    """Consecutive whole batches of one segment.

    Attributes:
        entries: Their index entries. There is at least one.
        data: Their messages. They are `PipedBytes` only if the reader has allowed that with `pipe_limit`.
        base_offset: The first offset of the first batch. It can be below the requested offset.
        next_offset: The offset after the last batch.
        decompressed_size: The size of their metadata and their decompressed bodies, which counts towards fetch limits.
    """

    entries: bytes
    data: ipc.Bytes
    base_offset: int
    next_offset: int
    decompressed_size: int


class SplitPoints(NamedTuple):
    """Points at which a range of offsets can be split, including its start and its end.

    Attributes:
        offsets: The offset of each point, ascending. All except the first and the last are the start of a batch.
        records: The number of records between the start of the range and each point.
        sizes: The number of stored bytes between the start of the range and each point.
    """

    offsets: list[int]
    records: list[int]
    sizes: list[int]


class Timestamps(NamedTuple):
    """The times that retention and compaction need to know about a segment, in milliseconds since the epoch.

    Attributes:
        batch_count: The number of batches that these values cover.
        first: The largest timestamp of the first batch.
        largest: The largest timestamp of all batches, or -1 if all of them are before 1970.
        delete_horizon: The earliest time at which a tombstone may be removed, or `NEVER_MS`.
    """

    batch_count: int = 0
    first: int = NO_TIMESTAMP
    largest: int = NO_TIMESTAMP
    delete_horizon: int = NEVER_MS


class CorruptIndex(Exception):
    """A segment's index is missing or corrupt. The data file may be intact. This error does not leave the package."""

    def __init__(self, segment: Segment) -> None:
        super().__init__(f"{segment.index_path} is missing or corrupt.")
        self.segment = segment


class Segment:
    """A segment. One thread at a time modifies it, and any thread can read it.

    The writer assigns `index` before `size` and `next_offset`. A reader that has seen an offset therefore finds its
    batch without a lock.

    Attributes:
        base_offset: The first offset.
        next_offset: The offset after the last batch.
        size: The position after the last batch in the data file. Like all positions, it counts plain bytes.
        data_file: The data file.
        index_file: The index file.
        layout: The layout of all batches.
        created_ms: The time of the first append. After a restart it can be the time of the last append instead.
        appended_ms: The time of the last append. After a restart it can be the time of a later rewrite instead.
        index: The number of entries in the index file, and the entries that have not been written yet.
        synced_size: The value that `size` had before the last fsync of the data file.
        checkpointed: Whether the file names and the index were durable at the last checkpoint, and have not changed.
        timestamps: The result of the last call to `load_timestamps`.
        skipped_counts: The results that `Log.count_skipped` remembers for parts of the index.
        stays_plain: Whether an attempt in this process has shown that the segment should not be compressed.
    """

    __slots__ = (
        "_data_writer",
        "_files",
        "_index_writer",
        "_next_read",
        "appended_ms",
        "base_offset",
        "checkpointed",
        "created_ms",
        "data_file",
        "index",
        "index_file",
        "layout",
        "next_offset",
        "size",
        "skipped_counts",
        "stays_plain",
        "synced_size",
        "timestamps",
    )

    def __init__(self, files: FileSystem, directory: str, base_offset: int, layout: BatchLayout) -> None:
        self._files = files
        self._data_writer: AppendFile | None = None
        self._index_writer: AppendFile | None = None
        self._next_read = (base_offset, 0)  # The offset and the index row at which a sequential reader continues.
        self.data_file = SegmentFile(files, offset_path(directory, base_offset, DATA_SUFFIX))
        self.index_file = SegmentFile(files, offset_path(directory, base_offset, INDEX_SUFFIX))
        self.base_offset = self.next_offset = base_offset
        self.size = self.synced_size = 0
        self.layout = layout
        self.created_ms = NO_TIMESTAMP
        self.appended_ms = NO_TIMESTAMP
        self.index = (0, b"")
        self.checkpointed = False
        self.timestamps = Timestamps()
        self.skipped_counts: dict[tuple[int, bool], tuple[list[int], int]] = {}
        self.stays_plain = False

    @classmethod
    def find(cls, files: FileSystem, directory: str, base_offset: int) -> Segment:
        """Returns a segment whose files have the forms that they have on the disk. The caller sets its content."""
        segment = cls(files, directory, base_offset, BatchLayout())
        segment.data_file = SegmentFile.find(files, segment.data_path)
        segment.index_file = SegmentFile.find(files, segment.index_path)
        return segment

    @property
    def data_path(self) -> str:
        """The path of the data file in its current form."""
        return self.data_file.path

    @property
    def index_path(self) -> str:
        """The path of the index in its current form."""
        return self.index_file.path

    @property
    def is_compressed(self) -> bool:
        """Whether both files are compressed."""
        return self.data_file.compressed is not None and self.index_file.compressed is not None

    @property
    def stored_size(self) -> int:
        """The bytes that both files take on the disk."""
        return self.data_file.stored_size(self.size) + self.index_file.stored_size(self.batch_count * ENTRY_SIZE)

    @property
    def sparse(self) -> bool:
        """Whether the batches were compacted."""
        return bool(self.layout.attributes & SPARSE_BATCH)

    @property
    def batch_count(self) -> int:
        written, buffered = self.index
        return written + len(buffered) // ENTRY_SIZE

    # Writing

    def write(self, pieces: Sequence[Piece], end: int) -> None:
        """Appends to the data file, which then ends at `end`. The caller publishes the batches or undoes the write."""
        file = self._data_writer
        if file is None:
            # A missing file must not be created again, because it would be shorter than `size`.
            file = self._data_writer = self.data_file.open_append(create=not self.size)
        self._files.append(file, pieces, end - self.size)

    def undo_write(self) -> None:
        """Removes the bytes after `size`. No reader can have accessed them, because they were never published."""
        if not self.size:
            self.delete()
        elif self._data_writer is not None:
            self._files.truncate(self._data_writer, self.size)

    def write_index(self) -> None:
        """Writes the buffered index entries. After an error, they remain buffered."""
        written, buffered = self.index
        if not buffered:
            return
        file = self._index_writer
        if file is None:
            file = self.index_file.open_append()
            if self.index_file.size() != written * ENTRY_SIZE:  # A write failed, or the index was rebuilt.
                self._files.truncate(file, written * ENTRY_SIZE)
        self._index_writer = None
        self._files.append(file, [buffered], len(buffered))
        self._index_writer = file
        self.index = (written + len(buffered) // ENTRY_SIZE, b"")

    def replace_index(self, entries: bytes) -> None:
        """Replaces the index by rebuilt entries. They remain buffered until `write_index` succeeds."""
        self.index = (0, entries)
        self._index_writer = None
        self.checkpointed = False

    def sync(self) -> None:
        """Makes the published batches durable. Another thread may append in the meantime."""
        size = self.size
        if size != self.synced_size:
            self.data_file.sync(self._data_writer, create=False)
            self.synced_size = size

    def sync_index(self) -> None:
        """Makes the index file durable, so that recovery does not have to rebuild it."""
        self.index_file.sync(self._index_writer)

    def truncate(self, batch_count: int, size: int, next_offset: int) -> None:
        """Durably ends the segment after its first `batch_count` batches. It cannot be appended to afterwards.

        The data file is not shortened, because a consumer that has mapped it would get SIGBUS. An end-of-stream marker
        replaces the start of the first removed batch instead. The index is truncated first, since recovery treats
        an index entry without a batch as lost data.
        """
        written, buffered = self.index
        kept = min(written, batch_count)
        self.skipped_counts = {}
        self.drop_files()
        data_file = self.data_file.open_append(create=False)
        index_file = self.index_file.open_append()
        self._files.truncate(index_file, kept * ENTRY_SIZE)
        sync_file(self._files, index_file)
        self._files.overwrite(self.data_path, size, ipc.END_OF_STREAM)
        sync_file(self._files, data_file)
        self.index = (kept, buffered[: (batch_count - kept) * ENTRY_SIZE])
        self.size = self.synced_size = size
        self.next_offset = next_offset
        self.timestamps = Timestamps()
        self._next_read = (self.base_offset, 0)

    def drop_files(self) -> None:
        """Releases the file descriptors. The next write opens the files again."""
        self._data_writer = self._index_writer = None

    def delete(self) -> None:
        """Removes the files. The index goes first, since recovery treats an index without a data file as lost data."""
        self.drop_files()
        self.index_file.remove()
        self.data_file.remove()

    # Reading

    def read_file(self, file: SegmentFile, position: int, length: int) -> bytes:
        """Returns bytes of the data file or of the index."""
        return file.read(position, length)

    def _read_index(self, first: int, count: int) -> bytes:
        """Returns up to `count` index entries from row `first`, without checking their CRCs."""
        written, buffered = self.index
        data = b""
        if first < written:
            length = min(count, written - first) * ENTRY_SIZE
            try:
                data = self.read_file(self.index_file, first * ENTRY_SIZE, length)
            except FileNotFoundError:
                raise CorruptIndex(self) from None
            if len(data) < length:
                raise CorruptIndex(self)
        return data + buffered[max(0, first - written) * ENTRY_SIZE : max(0, first + count - written) * ENTRY_SIZE]

    def entries(self, first: int, count: int = 1) -> Entries:
        """Returns up to `count` index entries from row `first`. There must be at least one.

        Raises:
            CorruptIndex: An entry is missing or corrupt.
        """
        data = self._read_index(first, count)
        if not data or count_valid_entries(data) * ENTRY_SIZE != len(data):
            raise CorruptIndex(self)
        return unpack_entries(data)

    def entry_blocks(self, first: int = 0) -> Iterator[Entries]:
        """Yields the index entries from row `first` to the current end, in blocks of bounded size."""
        count = self.batch_count
        for row in range(first, count, _BLOCK_ENTRIES):
            yield self.entries(row, min(_BLOCK_ENTRIES, count - row))

    def find_row(self, offset: int) -> int:
        """Returns the index row of the batch that contains `offset`.

        Raises:
            CorruptIndex: The index has no valid entry for the offset.
        """
        # Every batch covers at least one offset, so the distance from the base offset bounds the row.
        low = 0
        high = min(self.batch_count, offset - self.base_offset + 1)
        # The first probe is near the upper bound. That finds recent batches and single-record batches immediately.
        middle = high - _SEARCH_BLOCK_ENTRIES
        while high - low > _SEARCH_BLOCK_ENTRIES:
            if self.entries(middle)["base_offset"][0] <= offset:
                low = middle
            else:
                high = middle
            middle = (low + high) // 2
        block = self._read_index(low, high - low)
        rows = range(0, len(block), ENTRY_SIZE)
        row = bisect_left(rows, offset, key=lambda at: _INT64.unpack_from(block, at + 8)[0])
        entry = block[row * ENTRY_SIZE : (row + 1) * ENTRY_SIZE]
        if not entry_is_valid(entry) or _INT64.unpack_from(entry)[0] > offset:
            raise CorruptIndex(self)
        return low + row

    def read(
        self,
        offset: int,
        max_bytes: int,
        limit: int,
        read_data: Callable[[int, int], ipc.Bytes] | None = None,
        pipe_limit: int = 0,
    ) -> LogSlice | None:
        """Returns whole batches, starting with the one that contains `offset`. It does not check their CRCs.

        Args:
            offset: An offset in this segment.
            max_bytes: The maximum decompressed size. The first batch is returned even if it is larger.
            limit: Only batches that end below this offset are returned.
            read_data: Returns bytes of the data file by position and length. The default reads the file.
            pipe_limit: The caller only sends the batches that end below this offset, so they may be `PipedBytes`.

        Returns:
            The batches, or None if the first one does not end below the limit.

        Raises:
            CorruptIndex: The first batch has no valid index entry.
            CorruptRecord: The data file ends before the first batch does.
            OSError: A file cannot be read.
        """
        expected_offset, row = self._next_read
        if offset != expected_offset:
            row = self.find_row(offset)
        entries = self._select(row, offset, max_bytes, limit)
        if not len(entries):
            return None
        start = int(entries["position"][0])
        ends = entries["length"].cumsum(dtype=np.int64)
        length = int(ends[-1])
        base_offset = int(entries["base_offset"][0])
        next_offset = int(entries["last_offset"][-1]) + 1
        is_compressed = np.bitwise_or.reduce(entries["attributes"]) & COMPRESSION_MASK
        # Only the bytes of a compressed batch show its decompressed size.
        may_use_pipes = next_offset <= pipe_limit and length >= MIN_PIPED_BYTES and not is_compressed
        if may_use_pipes and (piped := self.data_file.read_to_pipes(start, length)):
            self._next_read = (next_offset, row + len(entries))
            return LogSlice(entries.tobytes(), piped, base_offset, next_offset, length)
        data = read_data(start, length) if read_data else self.read_file(self.data_file, start, length)
        complete = bisect_right(ends, len(data))
        if not complete:
            message = f"{self.data_path} ends or is damaged within the batch at offset {offset}."
            raise CorruptRecord(message, offset=base_offset)
        sizes = np.cumsum(message_sizes(data, entries[:complete])) if is_compressed else ends[:complete]
        last = max(0, bisect_right(sizes, max_bytes) - 1)
        next_offset = int(entries["last_offset"][last]) + 1
        found = LogSlice(
            entries[: last + 1].tobytes(), data[: int(ends[last])], base_offset, next_offset, int(sizes[last])
        )
        self._next_read = (found.next_offset, row + last + 1)
        return found

    def _select(self, row: int, offset: int, max_bytes: int, limit: int) -> Entries:
        """Returns the index entries from `row` whose stored size fits the limits. They end before a corrupt one."""
        wanted = _FIRST_READ_ENTRIES
        while True:
            block = self._read_index(row, min(wanted, limit - offset))
            entries = unpack_entries(block[: count_valid_entries(block) * ENTRY_SIZE])
            sizes = entries["length"].cumsum(dtype=np.int64)
            if len(entries) < wanted or sizes[-1] > max_bytes or wanted > _BLOCK_ENTRIES:
                break
            estimate = wanted * max_bytes // int(sizes[-1])
            wanted = max(2 * wanted, min(_BLOCK_ENTRIES, estimate + estimate // 8))  # The margin saves a third read.
        base_offsets = entries["base_offset"]
        last_offsets = entries["last_offset"]
        if not len(entries) or not base_offsets[0] <= offset <= last_offsets[0]:
            raise CorruptIndex(self)
        (breaks,) = (base_offsets[1:] != last_offsets[:-1] + 1).nonzero()
        consecutive = int(breaks[0]) + 1 if len(breaks) else len(entries)
        fitting = max(1, bisect_right(sizes, max_bytes))
        below_limit = bisect_left(last_offsets, limit, hi=consecutive)
        return entries[: min(fitting, below_limit)]

    def skip_damage(self, offset: int) -> int:
        """Returns the start of the first intact batch after the one that contains `offset`, or `next_offset`."""
        next_offset = self.next_offset
        file_size = self.data_file.size()
        # An index cannot be rebuilt from damaged data, so the batches behind a corrupt entry cannot be found.
        with contextlib.suppress(CorruptIndex, FileNotFoundError):
            for row in range(self.find_row(offset) + 1, self.batch_count):
                stored_entry = self.entries(row).tobytes()
                entry = entry_at(stored_entry, 0)
                if entry.position >= file_size:
                    break
                try:
                    data = self.read_file(self.data_file, entry.position, entry.length)
                except OSError as error:
                    if error.errno != errno.EIO:
                        raise
                    continue  # A bad sector affects only the batches that it contains.
                if codec.count_intact_batches(data, stored_entry):
                    return entry.base_offset
        return next_offset

    def load_timestamps(self) -> Timestamps:
        """Updates `timestamps` from the index entries that it does not cover yet, and returns it."""
        count, first, largest, delete_horizon = self.timestamps
        for entries in self.entry_blocks(count):
            first = first if count else int(entries["max_timestamp"][0])
            largest = max(largest, int(entries["max_timestamp"].max()))
            horizons = entries["min_timestamp"][entries["attributes"] & DELETE_HORIZON != 0]
            delete_horizon = int(horizons.min(initial=delete_horizon))
            count += len(entries)
        self.timestamps = result = Timestamps(count, first, largest, delete_horizon)
        return result

    def last_write_ms(self) -> int:
        """Returns the modification time of the data file, in milliseconds since the epoch."""
        return self.data_file.modified_ms()

    def scanner(self, size: int) -> SegmentScanner:
        """Returns a scanner for the first `size` bytes of the data file."""
        return SegmentScanner(self.data_file.read, size)


class SegmentWriter:
    """Writes a complete segment under temporary names, for compaction and salvage. `schema` belongs to `layout`.

    Attributes:
        segment: The segment as it will be once the caller has renamed the files.
        paths: The temporary and the final path of the data file, and then of the index.
    """

    def __init__(
        self, files: FileSystem, directory: str, base_offset: int, schema: pa.Schema, layout: BatchLayout
    ) -> None:
        self.segment = segment = Segment(files, directory, base_offset, layout)
        self.paths = [(path + TEMPORARY_SUFFIX, path) for path in (segment.data_path, segment.index_path)]
        self._files = files
        self.discard()
        self._data_file, self._index_file = (files.open_append(temporary) for temporary, _ in self.paths)
        self._pieces: list[Piece] = [serialize_schema(schema)]
        self._entries: list[bytes] = []
        segment.size = len(self._pieces[0])

    def add(self, batch: LogBatch) -> None:
        """Appends the next batch."""
        segment = self.segment
        length = len(batch.metadata) + len(batch.body)
        self._entries.append(pack_entry(batch.header, segment.size, length, len(batch.metadata)))
        self._pieces += (batch.metadata, batch.body)
        segment.size += length
        segment.next_offset = batch.header.last_offset + 1
        if segment.size - segment.synced_size >= _IO_BYTES:
            self._write()

    def _write(self) -> None:
        entries = b"".join(self._entries)
        segment = self.segment
        self._files.append(self._data_file, self._pieces, sum(map(len, self._pieces)))
        self._files.append(self._index_file, [entries], len(entries))
        segment.index = (segment.index[0] + len(self._entries), b"")
        segment.synced_size = segment.size  # This becomes true in `finish`.
        self._pieces = []
        self._entries = []

    def finish(self) -> None:
        """Ends the stream and makes both files durable under their temporary names."""
        self._pieces.append(ipc.END_OF_STREAM)
        self._write()
        self._files.sync(self._data_file)
        self._files.sync(self._index_file)
        self.segment.checkpointed = True

    def discard(self) -> None:
        """Removes the temporary files if they exist."""
        for temporary, _ in self.paths:
            self._files.remove(temporary)


class ScannedBatch(NamedTuple):
    """A batch in a data file.

    Attributes:
        position: The position of its message.
        valid: Whether it matches its CRC. Otherwise its header cannot be trusted.
    """

    batch: LogBatch
    position: int
    valid: bool

    @property
    def end(self) -> int:
        """The position after the message."""
        return self.position + len(self.batch.metadata) + len(self.batch.body)

    def entry(self) -> bytes:
        """Returns its index entry."""
        return pack_entry(self.batch.header, self.position, self.end - self.position, len(self.batch.metadata))


class InvalidMessage(Exception):
    """A data file has no readable message at a position. This error does not leave the package.

    Attributes:
        incomplete: The file ends within the message, as it does after an interrupted write.
    """

    def __init__(self, problem: str, incomplete: bool = False) -> None:
        super().__init__(problem)
        self.incomplete = incomplete


class SegmentScanner:
    """Reads the messages of a data file without its index, and trusts none of its bytes.

    Args:
        read: Returns bytes of the file by position and length.
        size: The size of the file.
    """

    def __init__(self, read: Callable[[int, int], bytes], size: int) -> None:
        self.size = size
        self._read_file = read
        self._buffer = b""
        self._buffer_at = 0
        self._read_ahead = 4096

    def read(self, position: int, length: int) -> bytes:
        """Returns `length` bytes from a position, or fewer at the end of the file."""
        start = position - self._buffer_at
        if start < 0 or start + length > len(self._buffer):
            self._buffer = self._read_file(position, max(0, min(max(length, self._read_ahead), self.size - position)))
            self._buffer_at = position
            start = 0
            self._read_ahead = min(4 * self._read_ahead, _IO_BYTES)
        return self._buffer[start : start + length]

    def _read_exactly(self, position: int, length: int) -> bytes:
        if position + length > self.size or len(data := self.read(position, length)) < length:
            raise InvalidMessage("the file ends within a message", incomplete=True)
        return data

    def _metadata(self, position: int) -> bytes:
        continuation, length = ipc.PREFIX.unpack(self._read_exactly(position, ipc.PREFIX_SIZE))
        if continuation != ipc.CONTINUATION or not 0 < length <= _MAX_METADATA_BYTES:
            raise InvalidMessage("the bytes are not the start of a message")
        return self._read_exactly(position, ipc.PREFIX_SIZE + length)

    def schema(self) -> tuple[pa.Schema, int]:
        """Returns the schema at the start of the file and the position of the first batch.

        Raises:
            InvalidMessage: The file does not start with a schema.
        """
        message = self._metadata(0)
        try:
            schema = read_opaque_schema(bytes(message))
            schema.names  # noqa: B018 (This raises if a name is not valid UTF-8.)
        except (pa.ArrowException, OSError, ValueError) as error:
            raise InvalidMessage(f"the schema message is corrupt ({error})") from error
        return schema, len(message)

    def ends_at(self, position: int) -> bool:
        """Returns whether the file ends at a position or has an end-of-stream marker there."""
        return position >= self.size or self.read(position, ipc.PREFIX_SIZE) == ipc.END_OF_STREAM

    def batch_at(self, position: int) -> ScannedBatch:
        """Returns the batch at a position.

        Raises:
            InvalidMessage: There is no readable batch.
            UnsupportedVersion: The batch has an unknown format version.
        """
        metadata = self._metadata(position)
        if len(metadata) < ipc.CRC_END:
            raise InvalidMessage("the message is too short for a batch")
        (body_size,) = _INT64.unpack_from(metadata, ipc.BODY_LENGTH_AT)
        if body_size < 0 or (len(metadata) + body_size) % 8:
            raise InvalidMessage(f"the message has an invalid body length of {body_size}")
        body = self._read_exactly(position + len(metadata), body_size)
        ipc.check_version(metadata, body)
        try:
            header = ipc.read_header(metadata)
        except CorruptRecord as error:
            raise InvalidMessage("the batch header is corrupt") from error
        is_intact = ipc.matches_crc(metadata, codec.crc_of(body), header.crc)
        return ScannedBatch(LogBatch(header, metadata, body), position, is_intact)

    def find_batch(self, start: int) -> int:
        """Returns the first position from `start` that looks like a batch, or the size of the file if there is none.

        The search also finds the first batch that a truncation removed, for which `ends_at` returns True.
        """
        overlap = len(ipc.SIGNATURE)
        for block_at in range(start + ipc.SIGNATURE_AT, self.size, _IO_BYTES):
            found = self.read(block_at, _IO_BYTES + overlap).find(ipc.SIGNATURE)
            if found >= 0:
                return block_at + found - ipc.SIGNATURE_AT
        return self.size

    def valid_batches(self, position: int, offset: int) -> Iterator[ScannedBatch]:
        """Yields the batches from a position to the end of the stream. The first one must start at `offset`.

        Raises:
            InvalidMessage: A batch is unreadable, is corrupt or does not continue the previous one.
            UnsupportedVersion: A batch has an unknown format version.
        """
        while not self.ends_at(position):
            scanned = self.batch_at(position)
            header = scanned.batch.header
            if not scanned.valid:
                raise InvalidMessage("the batch does not match its CRC32C")
            if header.base_offset != offset or header.last_offset < offset:
                raise InvalidMessage(f"the batch starts at offset {header.base_offset}")
            yield scanned
            position = scanned.end
            offset = header.last_offset + 1
