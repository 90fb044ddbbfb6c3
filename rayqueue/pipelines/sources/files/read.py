"""One read of one version of a file.

A read always starts at the beginning. It passes over the rows that the file's entry has counted, and continues only if
their checksum is unchanged. This one rule covers a restart, a touch, an append, and the retry of a repaired file.
The checksum omits the failed rows, so the user can repair them. Each read tries those rows again.
"""

# Decision: A read passes over the committed rows and compares their checksum. The checksum omits the failed rows, whose
#   numbers the entry lists.
# Reason: One rule covers a restart, a replaced file and a repair, for all formats. A compressed file allows no seek
#   anyway. A user can correct a failed row in its place, and a retry adds only that row.
# Cost: A worker that takes over a large file downloads its committed part again. A file stops after 10,000 failed rows.

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from itertools import chain
from typing import BinaryIO, NamedTuple

import pyarrow as pa
from msgspec.structs import replace

from rayqueue.common.protocol.ledger import FileEntry
from rayqueue.common.util.error_text import summary
from rayqueue.pipelines.sources.files.stores import ListedFile
from rayqueue.pipelines.sources.formats import AmbiguousFile, AmbiguousRows, FileReader, RowChecksum, UnreadableFile
from rayqueue.pipelines.sources.formats.options import format_of
from rayqueue.pipelines.sources.formats.streams import TruncatedFile
from rayqueue.pipelines.sources.target import Converted, Target

# An entry lists the failed rows, so a file fails as a whole if it has more of them.
MAX_FAILED_ROWS = 10_000
# The repaired rows stay in memory until the checksum is known. A further retry takes those beyond this size.
MAX_REPAIRED_BYTES = 128 << 20

# The first bytes of PNG, JPEG and PDF, and the bytes that a complete file has near its end.
_FOOTERS = {b"\x89PNG": b"IEND", b"\xff\xd8\xff": b"\xff\xd9", b"%PDF-": b"%%EOF"}
# The first bytes of gzip, bzip2, Zstandard, LZ4 and xz.
_COMPRESSED = (b"\x1f\x8b", b"BZh", b"\x28\xb5\x2f\xfd", b"\x04\x22\x4d\x18", b"\xfd7zXZ")
_TAIL_BYTES = 64 << 10


class RowsChanged(Exception):
    """A file no longer begins with the rows that the target has of it."""


class FailedRow(NamedTuple):
    """A row that does not fit the target. Its number counts from 0."""

    number: int
    content: bytes


class Progress(NamedTuple):
    """Rows or a failed row, and the entry that must be committed with them."""

    entry: FileEntry
    rows: tuple[pa.RecordBatch, ...] = ()
    failed: FailedRow | None = None


class _Replay:
    """Passes over the rows that an entry has counted.

    Attributes:
        position: The number of rows that it has passed.
        checksum: The checksum of those rows that are in the target or in `repaired`.
        repaired: The failed rows that fit now.
        failed_rows: The numbers of the others.
        error: Why the last of them has failed, or "".
    """

    def __init__(self, entry: FileEntry, convert: Callable[[pa.Table], Iterator[Converted]]) -> None:
        self.position = 0
        self.checksum = RowChecksum()
        self.repaired: list[pa.RecordBatch] = []
        self.failed_rows: list[int] = []
        self.error = ""
        self._entry = entry
        self._convert = convert
        self._committed = RowChecksum()
        self._repaired_bytes = 0

    @property
    def remaining(self) -> int:
        return self._entry.rows - self.position

    def add(self, raw: pa.Table) -> None:
        failed = self._entry.failed_rows
        end = self.position + raw.num_rows
        start = 0
        for number in failed[bisect_left(failed, self.position) : bisect_left(failed, end)]:
            index = number - self.position
            self._add_committed(raw.slice(start, index - start))
            self._try_again(number, raw.slice(index, 1))
            start = index + 1
        self._add_committed(raw.slice(start))
        self.position = end

    def _add_committed(self, raw: pa.Table) -> None:
        self._committed.update(raw)
        self.checksum.update(raw)

    def _try_again(self, number: int, raw: pa.Table) -> None:
        if self._repaired_bytes >= MAX_REPAIRED_BYTES:
            self.failed_rows.append(number)
            self.error = "The repaired rows were too large for one retry. Retry the file again."
            return
        (converted,) = self._convert(raw)
        # The lines after it may continue its value. That cannot be so if the target already has later rows.
        if isinstance(converted.error, AmbiguousRows) and not self._has_committed_rows_after(number):
            raise UnreadableFile(_describe_failure(number, converted))
        if converted.rows is None:
            self.failed_rows.append(number)
            self.error = _describe_failure(number, converted)
        else:
            self.repaired.append(pa.concat_batches([converted.rows]))  # The copy does not keep its chunk in memory.
            self._repaired_bytes += self.repaired[-1].get_total_buffer_size()
            self.checksum.update(raw)

    def _has_committed_rows_after(self, number: int) -> bool:
        return number - bisect_left(self._entry.failed_rows, number) < self._entry.committed_rows

    def check(self) -> None:
        """Raises `RowsChanged` unless the file still has the rows that the target has."""
        # If the target has no row of the file, any content can take its place.
        if self._entry.committed_rows and self._committed.value != self._entry.checksum:
            raise RowsChanged(
                f"The target has {self._entry.committed_rows:,} of its rows, but the file no longer has the same rows "
                "in the same positions. Retry it with rows='all' to add all of its rows, or with rows='none' to leave "
                "the target as it is. A source with allow_overwrites=True reads such a file as a new one."
            )


_CountedRows = Generator[Progress, None, tuple[_Replay, Iterator[pa.Table]]]


def looks_unfinished(content: BinaryIO, file: ListedFile, format: str | None) -> bool:
    """Returns whether a file lacks its footer or its last line break, or has a name such as `a.csv.uploading`."""
    if format_of(file.path) is None and format_of(file.path.rpartition(".")[0]) is not None:
        return True
    format = format or format_of(file.path)
    if format is None:
        return False
    head, tail = _read_ends(content, file.size)
    if head.startswith(_COMPRESSED):  # The decompressor raises `TruncatedFile`.
        return False
    if format == "parquet":
        return not tail[4:].endswith(b"PAR1")
    if format == "binary":
        return any(head.startswith(start) and footer not in tail for start, footer in _FOOTERS.items())
    last_line = tail.rpartition(b"\n")[2].rpartition(b"\r")[2]
    if format in ("json", "jsonl") and last_line.rstrip(b"\0 ").endswith((b"}", b"]")):
        # Most writers of JSON add no line break. The brace may close only a nested object, though.
        return last_line.count(b"{") > last_line.count(b"}")
    return last_line not in (b"", b"\0", b"\0\0\0")  # The zeros belong to a line break in UTF-16 or UTF-32.


def hides_its_end(content: BinaryIO, file: ListedFile, format: str | None) -> bool:
    """Returns whether only `find_end` can show that a file with several rows is complete."""
    format = format or format_of(file.path)
    if format in ("csv", "jsonl", "text"):
        return _read_ends(content, file.size)[0].startswith(_COMPRESSED)
    return format == "json"


def find_end(entry: FileEntry, reader: FileReader) -> Iterator[Progress]:
    """Raises `TruncatedFile` before any row is written. After a rename, the complete file would repeat those rows."""
    reader.resume(None)  # Any layout leads to the end, and the target may not exist yet.
    try:
        for _ in reader.chunks():
            yield Progress(entry)
    except TruncatedFile:
        raise
    except UnreadableFile:
        return  # The read that follows writes the rows before this damage, and then reports it.


def size_of_complete_lines(content: BinaryIO, file: ListedFile) -> int:
    """Returns the size of a text file up to its last line break, or 0 if the file cannot be read in parts."""
    head, tail = _read_ends(content, file.size)
    if head.startswith(_COMPRESSED) or b"\0" in tail or b"\n" not in tail:
        return 0
    return file.size - len(tail.rpartition(b"\n")[2])


def _read_ends(content: BinaryIO, size: int) -> tuple[bytes, bytes]:
    content.seek(0)
    head = content.read(8)
    content.seek(max(0, size - _TAIL_BYTES))
    return head, content.read()


def read_file(entry: FileEntry, reader: FileReader, target: Target, uri: str) -> Iterator[Progress]:
    """Yields the rows that the target lacks. It yields often, also while it finds none.

    Raises:
        RowsChanged: The file cannot be continued.
        UnreadableFile: The rest of the file cannot be read.
        Exception: The errors of the file's store and of `Target.convert`.
    """
    if entry.committed_rows:
        replay, chunks = yield from _resume(entry, reader, target, uri)
    else:
        _choose_layout(reader, target)
        chunks = reader.complete_chunks(target.topic.schema)
        replay, chunks = yield from _pass_counted_rows(entry, chunks, reader, target, uri)
    checksum = replay.checksum
    failed_rows = tuple(replay.failed_rows)
    entry = replace(
        entry,
        rows=replay.position,
        checksum=checksum.value,
        failed_rows=failed_rows,
        error=replay.error,
        is_settling=False,
        layout=reader.layout,
        has_new_division=entry.has_new_division or not entry.committed_rows,
    )
    yield Progress(entry, tuple(replay.repaired))
    del replay  # The repaired rows must not stay in memory for the rest of the file.
    for raw in chunks:
        if not raw.num_rows:  # A long run of blank lines must not keep the worker from a rebalance.
            yield Progress(entry)
        for converted in target.convert(raw, reader.parse, uri) if raw.num_rows else ():
            if converted.rows is not None:
                checksum.update(converted.raw)
                entry = replace(entry, rows=entry.rows + converted.raw.num_rows, checksum=checksum.value)
                yield Progress(entry, (converted.rows,))
                continue
            number = entry.rows
            error = _describe_failure(number, converted)
            if isinstance(converted.error, AmbiguousRows):
                raise UnreadableFile(error)
            if len(entry.failed_rows) >= MAX_FAILED_ROWS:
                raise UnreadableFile(f"More than {MAX_FAILED_ROWS:,} of its rows do not fit the target. {error}")
            entry = replace(
                entry, rows=number + 1, failed_rows=(*entry.failed_rows, number), error=error, omits_failed_rows=False
            )
            yield Progress(entry, failed=FailedRow(number, reader.describe_row(converted.raw)))


def _choose_layout(reader: FileReader, target: Target) -> None:
    try:
        reader.choose_layout(target.topic.schema)
    except AmbiguousFile:
        target.refresh()  # The user may have changed the target for this file.
        reader.choose_layout(target.topic.schema)


def _resume(entry: FileEntry, reader: FileReader, target: Target, uri: str) -> _CountedRows:
    """Passes over the rows in the way in which they were read. If that fails, the checksum may confirm another way."""
    reader.resume(entry.layout)
    try:
        return (yield from _pass_counted_rows(entry, reader.chunks(), reader, target, uri))
    except RowsChanged, UnreadableFile:
        # An entry without `has_new_division` may number the rows differently.
        if not entry.has_new_division and reader.use_former_division():
            return (yield from _pass_counted_rows(entry, reader.chunks(), reader, target, uri))
        # The user may have removed the title while repairing a row.
        stored = reader.layout
        with suppress(UnreadableFile):
            reader.choose_layout(target.topic.schema)
            if reader.layout != stored:
                return (yield from _pass_counted_rows(entry, reader.chunks(), reader, target, uri))
        raise


def _pass_counted_rows(
    entry: FileEntry, chunks: Iterator[pa.Table], reader: FileReader, target: Target, uri: str
) -> _CountedRows:
    """Returns the checked replay of the rows that an entry has counted, and the chunks after them."""
    replay = _Replay(entry, lambda raw: target.convert(raw, reader.parse, uri))
    rest = []  # The new rows in the chunk that has the last counted one.
    while replay.remaining and (raw := next(chunks, None)) is not None:
        rest = [raw.slice(min(replay.remaining, raw.num_rows))]
        replay.add(raw.slice(0, replay.remaining))
        yield Progress(entry)
    replay.check()
    return replay, chain(rest, chunks)


def _describe_failure(number: int, converted: Converted) -> str:
    assert converted.error is not None
    return f"Row {number + 1} does not fit: {summary(converted.error).partition(': ')[2].rstrip('.')}."
