"""Looking into a log's files without opening the log: `rayqueue log dump` and `rayqueue log verify`.

Nothing is changed. A broker may be at work on the log: it writes, deletes segments and compacts them meanwhile.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from time import sleep
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.errors import StorageError
from rayqueue.protocol.batch_header import SPARSE_BATCH, BatchHeader
from rayqueue.protocol.index_entries import ENTRY, ENTRY_SIZE, Entries, pack_entry, sound_entries
from rayqueue.protocol.ipc import END_OF_STREAM
from rayqueue.protocol.sparse import OFFSET_COLUMN, offsets_of
from rayqueue.storage import checkpoint as checkpoints
from rayqueue.storage import scan
from rayqueue.storage.files import OsFiles
from rayqueue.storage.reader import DATA_SUFFIX, INDEX_SUFFIX, segment_bases, segment_path

_NO_SCHEMA = "there is no schema message at the start"
_LOOKS_MAX = 10  # at a segment that is compacted while it is looked at
_PAUSES_S = (0.001, 0.004, 0.015, 0.08, 0.4)  # between looks at what a broker may be in the middle of


class Problem(NamedTuple):
    """Something that is not as it should be.

    Attributes:
        path: the file.
        position: byte in the file.
        offset: the first offset concerned; -1: not known.
        message: what is wrong.
    """

    path: str
    position: int
    offset: int
    message: str


@dataclass
class SegmentReport:
    """What a segment holds, and what is wrong with it.

    Attributes:
        path: the data file; the log's directory if all its segments are lost.
        base_offset, next_offset: of its records; equal when there are none.
        size: of the data file, bytes.
        closed: it ends with an end-of-stream marker.
    """

    path: str
    base_offset: int
    next_offset: int
    batches: int = 0
    records: int = 0
    size: int = 0
    closed: bool = False
    problems: list[Problem] = field(default_factory=list)


class DumpedBatch(NamedTuple):
    """A batch in a segment file.

    Attributes:
        path: the data file.
        position, length: of the message, bytes.
        header: the batch's header.
        sound: whether it matches its CRC32C.
        rows: the batch's records, in the mapping of the file, a sparse one's with their offsets in the last column;
            None when it is damaged.
    """

    path: str
    position: int
    length: int
    header: BatchHeader
    sound: bool
    rows: pa.RecordBatch | None


def segment_files(path: str) -> list[str]:
    """The data files that a path means: a segment's own, or all of a log's directory, in offset order.

    Raises:
        StorageError: the path is neither.
    """
    if os.path.isdir(path):
        bases = segment_bases(os.listdir(path))
        if not bases and not os.path.exists(os.path.join(path, checkpoints.NAME)):
            raise StorageError(f"Found no log segments in {path}. Pass the directory of a partition.")
        return [segment_path(path, base, DATA_SUFFIX) for base in bases]
    stem = os.path.basename(path)[: -len(DATA_SUFFIX)]
    if path.endswith(DATA_SUFFIX) and len(stem) == 20 and stem.isdigit() and os.path.isfile(path):
        return [path]
    raise StorageError(f"{path} is neither a partition's directory nor a segment (<20 digits>{DATA_SUFFIX})")


def dump(path: str, skipped: Callable[[Problem], None] | None = None) -> Iterator[DumpedBatch]:
    """The batches in a segment file or a log's directory, as far as each file can be read.

    Args:
        path: the file or directory.
        skipped: told where a file cannot be read further; batches that are damaged are yielded.

    Raises:
        StorageError: the path is neither, or cannot be read.
    """
    for file, data in _at_one_moment(path):
        try:
            schema, position = _schema(data)
            if schema is None:
                raise scan.Torn(_NO_SCHEMA)
            for batch in scan.scan(data, position):
                rows = _rows(data.slice(batch.position, batch.length), schema) if batch.sound else None
                yield DumpedBatch(file, batch.position, batch.length, batch.header, batch.sound, rows)
        except scan.Torn as torn:
            if skipped is not None:
                skipped(Problem(file, torn.position, -1, str(torn)))


def verify(path: str) -> Iterator[SegmentReport]:
    """Reads every byte of a segment file or a log's directory and says what is wrong, a report a segment.

    Raises:
        StorageError: the path is neither, or cannot be read.
    """
    if os.path.isdir(path):
        yield from _verify_directory(path)
    else:
        yield from map(_verify_segment, segment_files(path))


def _verify_directory(directory: str) -> Iterator[SegmentReport]:
    checkpoint_path = os.path.join(directory, checkpoints.NAME)
    # The checkpoint first: what it calls durable was written before it.
    has_checkpoint = os.path.exists(checkpoint_path)
    noted = _checkpoint(directory)
    damaged = has_checkpoint and noted is None
    files = segment_files(directory)
    if noted is not None and not files and (lost := _lost_end(directory, noted, noted.log_start_offset)):
        yield SegmentReport(directory, noted.log_start_offset, noted.log_start_offset, problems=lost)
    previous: SegmentReport | None = None
    for i, file in enumerate(files):
        report = _verify_present(file)
        if report is None:
            previous = None
            continue
        if previous is not None and report.base_offset != previous.next_offset:
            missing = f"offsets {previous.next_offset} to {report.base_offset - 1} are missing before this segment"
            report.problems.append(Problem(file, 0, previous.next_offset, missing))
        if i + 1 < len(files) and not report.closed and _stays_open(report, files[i + 1]):
            report.problems.append(
                Problem(file, report.size, report.next_offset, "no end-of-stream marker although it is closed")
            )
        if damaged and i == 0:
            report.problems.append(Problem(checkpoint_path, 0, -1, "the checkpoint does not match its CRC32C"))
        if noted is not None and i == 0:
            report.problems += _lost_start(directory, noted, report)
        if noted is not None and i + 1 == len(files):
            report.problems += _lost_end(directory, noted, report.next_offset)
        previous = report
        yield report


def _stays_open(report: SegmentReport, following: str) -> bool:
    """A writer closes a segment just after it has made the following one; and that one may have been cut off since."""
    return not _soon(lambda: OsFiles().size(report.path) != report.size or not os.path.exists(following))


def _checkpoint(directory: str) -> checkpoints.Checkpoint | None:
    try:
        return checkpoints.read(OsFiles(), directory)
    except FileNotFoundError:  # the log was deleted just now
        return None


def _lost_start(directory: str, noted: checkpoints.Checkpoint, first: SegmentReport) -> list[Problem]:
    """What is missing before the first segment. On a full disk segments are deleted before the checkpoint says so."""

    def is_explained() -> bool:
        now = _checkpoint(directory)
        return now is None or now.log_start_offset >= first.base_offset or not os.path.exists(first.path)

    if noted.log_start_offset >= first.base_offset or _soon(is_explained):
        return []
    missing = (
        f"offsets {noted.log_start_offset} to {first.base_offset - 1} are missing before this segment: lost, or "
        "deleted on a disk too full for a new checkpoint"
    )
    return [Problem(first.path, 0, noted.log_start_offset, missing)]


def _lost_end(directory: str, noted: checkpoints.Checkpoint, end: int) -> list[Problem]:
    """What was durable from `end` on, unless it has been deleted or cut off since: both are noted beforehand."""
    now = _checkpoint(directory)
    if now is None or now.generation != noted.generation:
        return []
    first = max(end, now.log_start_offset)
    if first >= noted.recovery_point:
        return []
    missing = f"offsets {first} to {noted.recovery_point - 1} were durable, and are missing at the end of the log"
    return [Problem(os.path.join(directory, checkpoints.NAME), 0, first, missing)]


def _soon(is_done: Callable[[], bool]) -> bool:
    """Whether something is so, now or after a broker has had a moment to finish it."""
    for pause_s in _PAUSES_S:
        if is_done():
            return True
        sleep(pause_s)
    return is_done()


def _gets_entries(index: str, count: int) -> bool:
    """Whether the index soon has so many entries: a writer appends them after their batches."""
    return _soon(lambda: (OsFiles().size(index) or 0) >= count * ENTRY_SIZE)


def _at_one_moment(path: str) -> list[tuple[str, pa.Buffer]]:
    """All data files that a path means, mapped at one moment: so they stay readable when they are deleted. Compaction
    joins segments: a file opened later could repeat the records of one before it, or be gone with its own."""
    for _ in range(_LOOKS_MAX):
        files = segment_files(path)
        before = [_inodes(file)[0] for file in files]
        try:
            found = [(file, _mapped(file)[0]) for file in files]
        except StorageError:
            if all(before) and [_inodes(file)[0] for file in files] == before:
                raise
            continue
        if [_inodes(file)[0] for file in files] == before:
            return found
    raise StorageError(f"{path} is written anew again and again: look at it later")


def _verify_present(path: str) -> SegmentReport | None:
    """The report of a segment whose files were the same all the time; None: it was deleted, or joined with another."""
    for _ in range(_LOOKS_MAX):
        before = _inodes(path)
        if not before[0]:
            return None
        try:
            report = _verify_segment(path)
        except StorageError:
            if _inodes(path) == before:
                raise
            continue
        if _inodes(path) == before:
            return report
    raise StorageError(f"{path} is written anew again and again: verify it later")


def _inodes(path: str) -> list[int]:
    """Of a segment's data file and its index; 0 where there is none."""
    found = []
    for file in (path, path[: -len(DATA_SUFFIX)] + INDEX_SUFFIX):
        try:
            found.append(os.stat(file).st_ino)
        except FileNotFoundError:
            found.append(0)
    return found


def _verify_segment(path: str) -> SegmentReport:
    base = int(os.path.basename(path)[: -len(DATA_SUFFIX)])
    # The index first: what it names was written before it.
    index = path[: -len(DATA_SUFFIX)] + INDEX_SUFFIX
    entries, problems = _index(index)
    data, size = _mapped(path)
    report = SegmentReport(path, base, base, size=size, problems=problems)
    schema, position = _schema(data)
    if schema is None:
        report.problems.append(Problem(path, 0, -1, _NO_SCHEMA))
        position = int(entries["position"][0]) if len(entries) else size
    unindexed: tuple[int, int] | None = None
    try:
        for batch in scan.scan(data, position):
            if report.batches == len(entries):
                unindexed = batch.position, report.next_offset
            _check_batch(report, batch, data, schema, entries)
            position = batch.position + batch.length
    except scan.Torn as torn:
        if report.batches < len(entries) or not _gets_entries(index, report.batches + 1):
            report.problems.append(Problem(path, torn.position, report.next_offset, str(torn)))
        position = -1
    report.closed = position >= 0 and data.slice(position).equals(pa.py_buffer(END_OF_STREAM))
    # An index that is missing is named already; one of a log that is being written has grown since it was read.
    if unindexed is not None and _inodes(path)[1] and not _gets_entries(index, report.batches):
        at, first = unindexed
        batches, last = report.batches - len(entries), report.next_offset - 1
        report.problems.append(
            Problem(path, at, first, f"offsets {first} to {last} (batches: {batches}) have no index entry")
        )
    if report.batches < len(entries):
        last = int(entries["last_offset"][-1])
        lost = f"the index goes on to offset {last}, the data ends before it"
        report.problems.append(Problem(path, size, report.next_offset, lost))
    return report


def _check_batch(
    report: SegmentReport, batch: scan.ScannedBatch, data: pa.Buffer, schema: pa.Schema | None, entries: Entries
) -> None:
    header, row, expected = batch.header, report.batches, report.next_offset
    name = f"offsets {expected} to {header.last_offset}"
    report.batches += 1

    def problem(message: str) -> None:
        report.problems.append(Problem(report.path, batch.position, expected, message))

    if not batch.sound:
        # Its header is not to be trusted; where the next batch should begin is in the index.
        problem(f"the batch of offset {expected} does not match its CRC32C")
        report.next_offset = int(entries["last_offset"][row]) + 1 if row < len(entries) else expected
        return
    report.next_offset = header.last_offset + 1
    if header.base_offset != expected:
        problem(f"offset {header.base_offset} stands where {expected} should be")
    rows = None if schema is None else _rows(data.slice(batch.position, batch.length), schema)
    report.records += header.record_count if rows is None else rows.num_rows
    if schema is not None and rows is None:
        problem(f"{name} are not a record batch of the segment's schema")
    elif rows is not None and header.attributes & SPARSE_BATCH and not _ascend(rows, header):
        problem(f"{name} are sparse, and the offsets of their rows do not ascend within them")
    if row < len(entries) and entries[row].tobytes() != pack_entry(
        header, batch.position, batch.length, batch.header_length
    ):
        problem(f"{name} have another index entry ({row}) than their header says")


def _ascend(rows: pa.RecordBatch, header: BatchHeader) -> bool:
    """Whether a sparse batch has a column of offsets, which ascend from its first offset on to at most its last."""
    if rows.schema.names[-1] != OFFSET_COLUMN:
        return False
    offsets = np.concatenate([[header.base_offset - 1], offsets_of(rows), [header.last_offset + 1]])
    return bool((np.diff(offsets) > 0).all())


def _index(path: str) -> tuple[Entries, list[Problem]]:
    try:
        with open(path, "rb") as file:
            raw = file.read()
    except FileNotFoundError:
        return np.empty(0, ENTRY), [Problem(path, 0, -1, "the index is missing; it is made again at the next start")]
    problems = []
    count, rest = divmod(len(raw), ENTRY_SIZE)
    entries = np.frombuffer(raw, ENTRY, count)
    if rest:
        problems.append(Problem(path, count * ENTRY_SIZE, -1, f"{rest} bytes at the end are no whole entry"))
    row = 0
    while (row := row + sound_entries(entries[row:])) < count:
        problems.append(Problem(path, row * ENTRY_SIZE, -1, f"entry {row} does not match its CRC32C"))
        row += 1
    return entries, problems


def _mapped(path: str) -> tuple[pa.Buffer, int]:
    try:
        size = os.path.getsize(path)
        return (OsFiles().map(path, size) if size else pa.py_buffer(b"")), size
    except OSError as error:
        raise StorageError(f"cannot read {path}: {error}") from error


def _schema(data: pa.Buffer) -> tuple[pa.Schema | None, int]:
    """The schema a data file begins with and where its message ends, or None."""
    try:
        end = scan.metadata_end(data, 0)
        return pa.ipc.read_schema(data.slice(0, end)), end
    except (scan.Torn, pa.ArrowException, OSError, ValueError):
        return None, 0


def _rows(message: pa.Buffer, schema: pa.Schema) -> pa.RecordBatch | None:
    try:
        batch = pa.ipc.read_record_batch(message, schema)
        batch.validate(full=True)
    except (pa.ArrowException, OSError):
        return None
    return batch
