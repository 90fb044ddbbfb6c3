"""One read of one version of a file.

A read always starts at the beginning. It passes over the rows that the file's entry has counted, and continues only if
their checksum is unchanged. This one rule covers a restart, a file that was replaced, and the retry of a repaired file.
The checksum omits the failed rows, so the user can repair them. Each read tries those rows again.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pyarrow as pa
from msgspec.structs import replace

from rayqueue._internal.error_text import summary
from rayqueue.ingest.formats import FileReader, RowChecksum, UnreadableFile
from rayqueue.ingest.target import Converted, Target
from rayqueue.protocol.ledger import FileEntry

# An entry lists the failed rows, so a file fails as a whole if it has more of them.
MAX_FAILED_ROWS = 10_000
# The repaired rows stay in memory until the checksum is known. A further retry takes those beyond this size.
MAX_REPAIRED_BYTES = 128 << 20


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
        if converted.rows is None:
            self.failed_rows.append(number)
            self.error = _describe_failure(number, converted)
        else:
            self.repaired.append(pa.concat_batches([converted.rows]))  # The copy does not keep its chunk in memory.
            self._repaired_bytes += self.repaired[-1].get_total_buffer_size()
            self.checksum.update(raw)

    def check(self) -> None:
        """Raises `UnreadableFile` unless the file still has the rows that the target has."""
        # If the target has no row of the file, any content can take its place.
        if self._entry.committed_rows and self._committed.value != self._entry.checksum:
            raise UnreadableFile(
                f"The target has {self._entry.committed_rows:,} of its rows, but the file no longer has the same rows "
                "in the same positions. Retry it with rows='all' to add all of its rows, or with rows='none' to leave "
                "the target as it is."
            )


def read_file(entry: FileEntry, reader: FileReader, target: Target, uri: str) -> Iterator[Progress]:
    """Yields the rows that the target lacks. It yields often, also while it finds none.

    Raises:
        UnreadableFile: The rest of the file cannot be read.
        Exception: The errors of the file's store and of `Target.convert`.
    """
    replay = _Replay(entry, lambda raw: target.convert(raw, reader.parse, uri))
    chunks = reader.chunks()
    rest = None  # The new rows in the chunk that has the last counted one.
    while replay.remaining and (raw := next(chunks, None)) is not None:
        rest = raw.slice(min(replay.remaining, raw.num_rows))
        replay.add(raw.slice(0, replay.remaining))
        yield Progress(entry)
    replay.check()
    checksum = replay.checksum
    failed_rows = tuple(replay.failed_rows)
    entry = replace(entry, rows=replay.position, checksum=checksum.value, failed_rows=failed_rows, error=replay.error)
    yield Progress(entry, tuple(replay.repaired))
    del replay  # The repaired rows must not stay in memory for the rest of the file.
    raw = next(chunks, None) if rest is None else rest
    while raw is not None:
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
            if len(entry.failed_rows) >= MAX_FAILED_ROWS:
                raise UnreadableFile(f"More than {MAX_FAILED_ROWS:,} of its rows do not fit the target. {error}")
            entry = replace(entry, rows=number + 1, failed_rows=(*entry.failed_rows, number), error=error)
            yield Progress(entry, failed=FailedRow(number, reader.describe_row(converted.raw)))
        raw = next(chunks, None)


def _describe_failure(number: int, converted: Converted) -> str:
    assert converted.error is not None
    return f"Row {number + 1} does not fit: {summary(converted.error).partition(': ')[2].rstrip('.')}."
