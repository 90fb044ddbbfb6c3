"""Dumping, verifying and salvaging the files of a log without opening it. `rayqueue log` uses this module.

`dump` and `verify` change nothing, so they can run while a broker writes, deletes and compacts the segments. Salvage
requires that the broker is stopped.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    ENTRY_SIZE,
    MAX_BATCH_OFFSETS,
    SPARSE_BATCH,
    BatchHeader,
    BatchLayout,
    IndexEntry,
    entry_is_valid,
    parse_entries,
)
from rayqueue.common.format.log.batches import gap_batch, offsets_of
from rayqueue.common.format.log.checkpoint import (
    CHECKPOINT_FILE,
    SNAPSHOT_SUFFIX,
    Checkpoint,
    confirm_marker,
    marker_path,
    named_offsets,
    offset_path,
    read_checkpoint,
    write_checkpoint,
)
from rayqueue.common.format.log.segment import (
    DATA_SUFFIX,
    INDEX_SUFFIX,
    InvalidMessage,
    ScannedBatch,
    SegmentScanner,
    SegmentWriter,
)
from rayqueue.common.format.log.segment_file import (
    COMPRESSED_SUFFIX,
    CompressedCopy,
    SegmentFile,
    install_copies,
    segment_offsets,
)
from rayqueue.common.format.schema.schemas import (
    DEFAULT_SCHEMA,
    deserialize_schema,
    is_sparse_schema,
    serialize_schema,
    sparse_schema,
)
from rayqueue.common.util.files import OsFiles, replace_file, storage_errors
from rayqueue.errors import CorruptLog, StorageError
from rayqueue.server.storage.journal_replay import JournalReplay

STAGING_SUFFIX = ".salvage"
ORIGINAL_SUFFIX = ".original-"
# An operator can put segments into a directory with this suffix, from which salvage takes only the schemas.
SCHEMAS_SUFFIX = ".schemas"

# The time that a running broker gets to complete a change before a problem is checked again.
_RECHECK_DELAY_S = 0.2
_INDEX_BLOCK_BYTES = 16_384 * ENTRY_SIZE

_files = OsFiles()


class Problem(NamedTuple):
    """A defect in a file.

    Attributes:
        path: The file.
        position: The position in the file, in plain bytes.
        offset: The first affected offset, or -1 if it is unknown.
        message: A description of the defect.
    """

    path: str
    position: int
    offset: int
    message: str


class DumpedBatch(NamedTuple):
    """A batch in a data file.

    Attributes:
        path: The data file.
        position: The position of the message, in bytes.
        length: The length of the message, in bytes.
        header: The batch's header. It cannot be trusted if `rows` is None.
        rows: The records, or None if the batch is corrupt. A sparse batch has its offsets in the last column.
    """

    path: str
    position: int
    length: int
    header: BatchHeader
    rows: pa.RecordBatch | None


@dataclass
class SegmentReport:
    """The result of verifying a segment.

    Attributes:
        path: The data file, or the log's directory if it has no segment.
        size: The plain size of the data file, in bytes.
        stored_size: Its size on the disk, which is smaller if it is compressed.
        closed: Whether the segment can no longer be appended to.
        schema_version: The schema version of the batches, or 0 if the topic is untyped or no batch is valid.
    """

    path: str
    base_offset: int
    next_offset: int
    batches: int = 0
    records: int = 0
    size: int = 0
    stored_size: int = 0
    closed: bool = False
    schema_version: int = 0
    problems: list[Problem] = field(default_factory=list)


class _SegmentFiles:
    """An open data file with a copy of its index. It remains readable if a broker deletes or replaces the file.

    A damaged frame of a compressed file counts as zeros, so the batches after it can be read.

    Args:
        plain_path: The path of the data file in its plain form, whichever form it has.

    Raises:
        FileNotFoundError: The data file does not exist, or has changed its form just now.

    Attributes:
        files: The data file and the index.
        entries: The valid index entries by the position of their batch.
        corrupt_rows: The first row of each series of corrupt index entries.
        schema: The schema at the start of the file, or None if it is corrupt.
    """

    def __init__(self, plain_path: str) -> None:
        data_file = SegmentFile.find(_files, plain_path)
        self.path = data_file.path
        self.base_offset = int(os.path.basename(plain_path)[:20])
        with open(self.path, "rb") as opened:
            read = data_file.open(fills_damage=True)
            index_file = SegmentFile.find(_files, plain_path.removesuffix(DATA_SUFFIX) + INDEX_SUFFIX)
            # The index is read before the size of the data file, because a broker writes the data first.
            self.entries, self.corrupt_rows = _read_index(index_file)
            size = data_file.size()
            if not os.path.samestat(os.fstat(opened.fileno()), os.stat(self.path)):
                raise FileNotFoundError(self.path)  # The index or the size may belong to the file's replacement.
        self.files = data_file, index_file
        self.scanner = SegmentScanner(read, size)
        self.schema: pa.Schema | None = None
        self._first_batch = 0
        with contextlib.suppress(InvalidMessage):  # `walk` reports it.
            self.schema, self._first_batch = self.scanner.schema()
        if self.scanner.find_batch(ipc.PREFIX_SIZE) < self._first_batch:
            self.schema = None  # Its length is corrupt and covers the first batch.

    def walk(self) -> Iterator[ScannedBatch | Problem]:
        """Yields every batch, valid or not, and one problem for each series of unreadable ones."""
        scanner = self.scanner
        position = self._first_batch
        if self.schema is None:
            yield Problem(self.path, 0, -1, "the file does not start with a valid schema")
            position = scanner.find_batch(ipc.PREFIX_SIZE)
        is_unreadable = False
        while not scanner.ends_at(position):
            try:
                scanned = scanner.batch_at(position)
                is_unreadable = False
                yield scanned
                if scanned.valid:
                    position = scanned.end
                    continue
            except InvalidMessage as error:
                if not is_unreadable:
                    yield Problem(self.path, position, -1, str(error))
                is_unreadable = True
            # The length in a corrupt batch cannot be trusted. The index is more reliable than a search, which could
            # find a batch that is stored inside a record.
            entry = self.entries.get(position)
            position = position + entry.length if entry else scanner.find_batch(position + 8)


def _read_index(file: SegmentFile) -> tuple[dict[int, IndexEntry], list[int]]:
    try:
        read = file.open(fills_damage=True)
    except FileNotFoundError:
        return {}, []
    entries = {}
    corrupt_rows = []
    follows_valid_entry = True
    for block_at in range(0, file.size(), _INDEX_BLOCK_BYTES):
        block = read(block_at, _INDEX_BLOCK_BYTES)
        for at in range(0, len(block) - ENTRY_SIZE + 1, ENTRY_SIZE):
            entry = block[at : at + ENTRY_SIZE]
            if is_valid := entry_is_valid(entry):
                (parsed,) = parse_entries(entry)
                entries[parsed.position] = parsed
            elif follows_valid_entry:
                corrupt_rows.append((block_at + at) // ENTRY_SIZE)
            follows_valid_entry = is_valid
    return entries, corrupt_rows


def _segment_paths(path: str) -> list[str]:
    """Returns the plain paths of the data files in a log's directory in offset order, or that of one data file."""
    if os.path.isdir(path):
        names = os.listdir(path)
        bases = segment_offsets(names, DATA_SUFFIX)
        if not bases and CHECKPOINT_FILE not in names:
            raise StorageError(f"Found no log segments in {path}. Pass the directory of a partition.")
        return [offset_path(path, base, DATA_SUFFIX) for base in bases]
    if segment_offsets([os.path.basename(path)], DATA_SUFFIX):
        return [path.removesuffix(COMPRESSED_SUFFIX)]
    raise StorageError(
        f"{path} is neither the directory of a partition nor a segment (<20 digits>{DATA_SUFFIX}, or the same name "
        f"with {COMPRESSED_SUFFIX})."
    )


def _exists(plain_path: str) -> bool:
    return os.path.exists(plain_path) or os.path.exists(plain_path + COMPRESSED_SUFFIX)


def _open_segments(paths: list[str]) -> Iterator[_SegmentFiles]:
    """Opens one segment at a time, and skips those that a broker has deleted since they were listed."""
    for path in paths:
        while _exists(path):
            try:
                segment = _SegmentFiles(path)
            except FileNotFoundError:
                continue  # The broker has just compressed, replaced or deleted the file.
            yield segment
            break


def _decode(batch: ipc.LogBatch, schema: pa.Schema | None) -> pa.RecordBatch | None:
    """Returns the rows of a batch, or None if they are not consistent with the schema and the header."""
    header = batch.header
    if schema is None:
        return None
    try:
        rows = pa.ipc.read_record_batch(pa.py_buffer(b"".join((batch.metadata, batch.body))), schema)
        rows.validate(full=True)
    except pa.ArrowException, OSError:
        return None
    if not header.attributes & SPARSE_BATCH:
        return rows if rows.num_rows == header.record_count else None
    if not is_sparse_schema(schema):
        return None
    offsets = np.concatenate([[header.base_offset - 1], offsets_of(rows), [header.last_offset + 1]])
    return rows if (np.diff(offsets) > 0).all() else None


# Dump and verify


def dump(path: str) -> Iterator[DumpedBatch | Problem]:
    """Yields the batches in a data file or a log's directory, and a problem for each unreadable part.

    Raises:
        StorageError: The path is not a log or cannot be read.
        UnsupportedVersion: A batch has an unknown format version.
    """
    with storage_errors(f"Failed to access the log in {path}"):
        paths = _segment_paths(path)
        next_offset = 0
        while paths:
            # If compaction has merged the next segment into an earlier file, continue in that file.
            if not _exists(paths[0]) and os.path.isdir(path):
                current = _segment_paths(path)
                paths = [one for one in current if one < paths[0]][-1:] + [one for one in current if one > paths[0]]
            for segment in _open_segments(paths[:1]):
                for item in segment.walk():
                    if isinstance(item, Problem):
                        yield item
                    elif not item.valid or item.batch.header.last_offset >= next_offset:
                        header = item.batch.header
                        rows = _decode(item.batch, segment.schema) if item.valid else None
                        yield DumpedBatch(segment.path, item.position, item.end - item.position, header, rows)
                        next_offset = header.last_offset + 1 if item.valid else next_offset
            paths = paths[1:]


def verify(path: str) -> list[SegmentReport]:
    """Reads every byte of a data file or a log's directory, and returns a report for each segment.

    A change that a running broker has not completed can look like a problem. A problem is therefore reported only if a
    second pass finds it too.

    Raises:
        StorageError: The path is not a log or cannot be read.
        UnsupportedVersion: A file has an unknown format version.
    """
    with storage_errors(f"Failed to access the log in {path}"):
        reports = _verify_once(path)
        suspected = {problem for report in reports for problem in report.problems}
        if suspected:
            time.sleep(_RECHECK_DELAY_S)
            reports = _verify_once(path)
            for report in reports:
                report.problems = [problem for problem in report.problems if problem in suspected]
        return reports


def _verify_once(path: str) -> list[SegmentReport]:
    if not os.path.isdir(path):
        return [_verify_segment(segment) for segment in _open_segments(_segment_paths(path))]
    # The checkpoint is read first, because everything that it describes was written before it.
    checkpoint_path = os.path.join(path, CHECKPOINT_FILE)
    problems = []
    try:
        checkpoint = read_checkpoint(_files, path)
        if checkpoint is None:
            problems.append(Problem(checkpoint_path, 0, -1, "the checkpoint is missing"))
    except CorruptLog:
        checkpoint = None
        problems.append(Problem(checkpoint_path, 0, -1, "the checkpoint does not match its CRC32C"))
    reports = [_verify_segment(segment) for segment in _open_segments(_segment_paths(path))]
    end = checkpoint.log_start_offset if checkpoint else reports[0].base_offset if reports else 0
    for report in reports:
        if report.base_offset > end:
            message = f"offsets {end} to {report.base_offset - 1} are missing before this segment"
            report.problems.append(Problem(report.path, 0, end, message))
        report.closed |= report is not reports[-1]
        end = max(end, report.next_offset)
    if checkpoint is not None and end < checkpoint.recovery_point:
        message = f"offsets {end} to {checkpoint.recovery_point - 1} were durable but are missing at the end of the log"
        problems.append(Problem(checkpoint_path, 0, end, message))
    if problems:
        reports = reports or [SegmentReport(path, end, end)]
        reports[-1].problems += problems
    return reports


def _verify_segment(segment: _SegmentFiles) -> SegmentReport:
    report = SegmentReport(segment.path, segment.base_offset, segment.base_offset, size=segment.scanner.size)
    data_file, index_file = segment.files
    report.stored_size = data_file.stored_size(report.size)
    for file in segment.files:
        if file.compressed is not None and not file.compressed.has_valid_table:
            report.problems.append(Problem(file.path, file.size(), -1, "the seek table is corrupt or missing"))
    for row in segment.corrupt_rows:
        report.problems.append(Problem(index_file.path, row * ENTRY_SIZE, -1, f"index entry {row} is corrupt"))
    end = 0
    in_sequence = True
    layout: BatchLayout | None = None
    for item in segment.walk():
        offset = report.next_offset
        entry = segment.entries.get(item.position)
        if isinstance(item, Problem) or not item.valid:
            message = item.message if isinstance(item, Problem) else "the batch does not match its CRC32C"
            report.problems.append(Problem(segment.path, item.position, offset, message))
            report.next_offset = entry.last_offset + 1 if entry else offset
            report.batches += not isinstance(item, Problem)
            end = max(end, item.position + 1)
            in_sequence = entry is not None and not isinstance(item, Problem)  # A problem can cover several batches.
            continue
        header = item.batch.header
        rows = _decode(item.batch, segment.schema)
        layout = header.layout if layout is None else layout
        report.schema_version = layout.schema_version
        checks = (
            (header.layout != layout, "the batch has another schema version or other columns than its segment"),
            (in_sequence and header.base_offset != offset, f"the batch starts at offset {header.base_offset}"),
            (rows is None and segment.schema is not None, "the batch does not match the segment's schema"),
            (entry is not None and [entry] != parse_entries(item.entry()), "the batch does not match its index entry"),
        )
        report.problems += [Problem(segment.path, item.position, offset, text) for failed, text in checks if failed]
        report.batches += 1
        report.records += header.record_count if rows is None else rows.num_rows
        report.next_offset = header.last_offset + 1
        end = item.end
        in_sequence = True
    report.closed = data_file.is_compressed or (end < report.size and segment.scanner.ends_at(end))
    if segment.entries and max(segment.entries) >= end:
        last = segment.entries[max(segment.entries)].last_offset
        message = f"the data ends too early, because the index continues to offset {last}"
        report.problems.append(Problem(segment.path, end, report.next_offset, message))
    if report.problems and not data_file.is_compressed and os.path.exists(data_file.compressed_path):
        message = f"this file hides {data_file.compressed_path}, so remove it if it is an incomplete copy of that one"
        report.problems.append(Problem(segment.path, 0, -1, message))
    return report


# Salvage


@dataclass
class SalvagePlan:
    """A description of the healthy log that `salvage` builds from a corrupt one.

    Attributes:
        directory: The log's directory.
        source: The directory with the corrupt files. It differs from `directory` after an interrupted salvage.
        original: The path at which the corrupt files are kept, or None if the directory is missing.
        checkpoint: The old checkpoint, or None if it is missing or corrupt.
        schemas: The schema for the layout of each batch that remains.
        start_offset: The start offset of the new log.
        end_offset: The end offset of the new log. It is above every offset that the files show to be assigned.
        records: The number of records in the valid batches.
        size: The size of the valid batches, in bytes.
        lost: The (first, last) offsets of each range without a valid batch.
    """

    directory: str
    source: str
    original: str | None
    checkpoint: Checkpoint | None = None
    schemas: dict[BatchLayout, pa.Schema] = field(default_factory=dict)
    start_offset: int = 0
    end_offset: int = 0
    records: int = 0
    size: int = 0
    lost: list[tuple[int, int]] = field(default_factory=list)


def plan_salvage(directory: str, min_end_offset: int = 0) -> SalvagePlan:
    """Reads a log's files and returns what `salvage` would do. It changes nothing.

    Args:
        directory: The log's directory. It may be missing if its marker exists.
        min_end_offset: The lowest offset that the next record may get.

    Raises:
        StorageError: The path is not a log, or the files cannot be read.
        CorruptLog: There are valid batches, but their schema is lost.
        UnsupportedVersion: A file has an unknown format version.
    """
    with storage_errors(f"Failed to access the log in {directory}"):
        plan = _find_source(directory)
        names = _files.list_directory(plan.source) or []
        with contextlib.suppress(CorruptLog):  # The plan shows that there is no checkpoint.
            plan.checkpoint = read_checkpoint(_files, plan.source)
        starts = segment_offsets(names, DATA_SUFFIX) + segment_offsets(names, INDEX_SUFFIX)
        plan.start_offset = plan.checkpoint.log_start_offset if plan.checkpoint else min(starts, default=0)
        # A segment is created with its first batch, so its name shows that this offset was assigned.
        assigned = [min_end_offset, *(start + 1 for start in starts), *named_offsets(names, SNAPSHOT_SUFFIX)]
        if (checkpoint := plan.checkpoint) is not None:
            assigned += [checkpoint.recovery_point, checkpoint.end_offset, checkpoint.high_watermark]
        for base in segment_offsets(names, INDEX_SUFFIX):
            entries, _ = _read_index(SegmentFile.find(_files, offset_path(plan.source, base, INDEX_SUFFIX)))
            assigned.append(max((entry.last_offset + 1 for entry in entries.values()), default=0))

        end = plan.start_offset
        samples = dict[BatchLayout, ipc.LogBatch]()
        for item in _salvageable_batches(plan):
            header = item.batch.header
            if not item.valid:
                # The header is corrupt, but its offsets are plausible if it continues the log.
                if header.base_offset == end and header.record_count == header.last_offset - end + 1:
                    assigned.append(header.last_offset + 1)
                continue
            if header.base_offset > end:
                plan.lost.append((end, header.base_offset - 1))
            plan.records += int.from_bytes(item.batch.metadata[ipc.ROWS_AT : ipc.ROWS_AT + 8], "little")
            plan.size += item.end - item.position
            end = header.last_offset + 1
            samples.setdefault(header.layout, item.batch)
        plan.end_offset = max(end, *assigned)
        if plan.end_offset > end:
            plan.lost.append((end, plan.end_offset - 1))
        if not samples:
            plan.start_offset = plan.end_offset
        plan.schemas = _find_schemas(plan, samples)
        return plan


def _find_source(directory: str) -> SalvagePlan:
    paths = (f"{directory}{ORIGINAL_SUFFIX}{number}" for number in itertools.count(1))
    originals = list(itertools.takewhile(os.path.exists, paths))
    if os.path.isdir(directory):
        if not os.path.exists(marker_path(directory)):
            _segment_paths(directory)  # This raises if the directory is not a log.
        return SalvagePlan(directory, directory, f"{directory}{ORIGINAL_SUFFIX}{len(originals) + 1}")
    if originals and os.path.isdir(directory + STAGING_SUFFIX):
        return SalvagePlan(directory, originals[-1], originals[-1])  # A salvage stopped between its two renames.
    if not os.path.exists(marker_path(directory)):
        raise StorageError(f"{directory} is not the directory of a partition, and the broker has no marker for it.")
    return SalvagePlan(directory, directory, None)


def _segments_in(directory: str) -> Iterator[_SegmentFiles]:
    bases = segment_offsets(_files.list_directory(directory) or [], DATA_SUFFIX)
    return _open_segments([offset_path(directory, base, DATA_SUFFIX) for base in bases])


def _salvageable_batches(plan: SalvagePlan) -> Iterator[ScannedBatch]:
    """Yields the valid batches in offset order without overlaps, and the corrupt batches between them."""
    next_offset = 0
    for segment in _segments_in(plan.source):
        for item in segment.walk():
            if isinstance(item, Problem):
                continue
            header = item.batch.header
            if not item.valid:
                yield item
            elif (
                header.base_offset >= max(next_offset, segment.base_offset) and header.last_offset >= plan.start_offset
            ):
                next_offset = header.last_offset + 1
                yield item


def _find_schemas(plan: SalvagePlan, samples: dict[BatchLayout, ipc.LogBatch]) -> dict[BatchLayout, pa.Schema]:
    """Returns the schema of each layout. It is the most common one among the layout's segments that fits the sample."""
    candidates: defaultdict[BatchLayout, Counter[bytes]] = defaultdict(Counter)
    candidates[BatchLayout()][serialize_schema(DEFAULT_SCHEMA)] = 0
    for segment in itertools.chain(_segments_in(plan.source), _segments_in(plan.directory + SCHEMAS_SUFFIX)):
        first = next((item for item in segment.walk() if not isinstance(item, Problem) and item.valid), None)
        layouts = [first.batch.header.layout] if first else [entry.layout for entry in segment.entries.values()]
        if (schema := segment.schema) is not None and len(schema) and layouts:
            dense = schema.remove(len(schema) - 1) if is_sparse_schema(schema) else schema
            candidates[_dense(layouts[0])][serialize_schema(dense)] += 1
    schemas = {}
    for layout, sample in samples.items():
        for serialized, _ in candidates[_dense(layout)].most_common():
            schema = deserialize_schema(serialized)
            schema = sparse_schema(schema) if layout.attributes & SPARSE_BATCH else schema
            if _decode(sample, schema) is not None:
                schemas[layout] = schema
                break
        else:
            raise CorruptLog(
                f"No segment in {plan.source} has a valid schema for the batch at offset {sample.header.base_offset}, "
                f"which has schema version {layout.schema_version}. Create the directory "
                f"{plan.directory}{SCHEMAS_SUFFIX}, copy a segment with the same version and columns into it, and run "
                "the salvage again. The segment can be from another partition or replica, or from a new topic with the "
                "same schema. Its records are not used."
            )
    return schemas


def _dense(layout: BatchLayout) -> BatchLayout:
    return BatchLayout(layout.schema_version, layout.attributes & ~SPARSE_BATCH)


def salvage(plan: SalvagePlan) -> None:
    """Builds the planned log in a new directory and then swaps it in. The caller must exclude the broker.

    Raises:
        StorageError: A file cannot be read or written. The original files are intact, and salvage can be repeated.
    """
    directory = plan.directory
    staging = plan.directory + STAGING_SUFFIX
    with storage_errors(f"Failed to access the log in {directory}"):
        # The staging directory itself remains, because it is the evidence of an interrupted salvage.
        _files.make_directory(staging)
        for name in os.listdir(staging):
            _files.remove(os.path.join(staging, name))
        epochs = _write_segments(plan, staging)
        for offset in named_offsets(_files.list_directory(plan.source) or [], SNAPSHOT_SUFFIX):
            content = _files.read(offset_path(plan.source, offset, SNAPSHOT_SUFFIX))
            replace_file(_files, offset_path(staging, offset, SNAPSHOT_SUFFIX), content)
        old = plan.checkpoint or Checkpoint()
        checkpoint = Checkpoint(
            log_start_offset=plan.start_offset,
            recovery_point=plan.end_offset,
            end_offset=plan.end_offset,
            generation=old.generation + 1,
            leader_epochs=epochs,
            high_watermark=old.high_watermark,
            tombstone_horizon=old.tombstone_horizon,
            loss_epoch=old.loss_epoch,
        )
        write_checkpoint(_files, staging, checkpoint)
        if plan.original is not None and plan.source == directory:
            _files.replace(directory, plan.original)
        _files.replace(staging, directory)
        confirm_marker(_files, marker_path(directory), directory)
        if plan.original is not None:  # These files would otherwise keep the broker from deleting their journal.
            JournalReplay(_files).replay_and_leave(plan.original, unclean=False)


def _write_segments(plan: SalvagePlan, staging: str) -> list[tuple[int, int]]:
    """Writes the valid batches and the gap batches between them, and returns the leader epochs of the new log."""
    known = plan.checkpoint.leader_epochs if plan.checkpoint else []
    if not plan.schemas:
        return [(known[-1][0], plan.start_offset - 1)] if known else []
    epochs = [pair for pair in known if pair[1] < plan.start_offset]
    names = os.listdir(plan.source)
    bases = segment_offsets(names, DATA_SUFFIX)
    boundaries = set(bases)
    compressed_bases = set(named_offsets(names, DATA_SUFFIX + COMPRESSED_SUFFIX))
    writer: SegmentWriter | None = None

    def finish_segment() -> None:
        if writer is not None:
            source = bases[bisect_right(bases, writer.segment.base_offset, lo=1) - 1]
            _finish_segment(writer, staging, compresses=source in compressed_bases)

    for batch, schema in _with_gaps(plan, known):
        header = batch.header
        if writer is None or writer.segment.layout != header.layout or header.base_offset in boundaries:
            finish_segment()
            writer = SegmentWriter(_files, staging, header.base_offset, schema, header.layout)
        writer.add(batch)
        if not epochs or header.leader_epoch > epochs[-1][0]:
            epochs.append((header.leader_epoch, header.base_offset))
    finish_segment()
    return epochs


def _finish_segment(writer: SegmentWriter, staging: str, compresses: bool) -> None:
    """Gives the files their names. What was compressed is compressed again, because the plain log may not fit."""
    writer.finish()
    for temporary, path in writer.paths:
        _files.replace(temporary, path)
    if compresses:
        copies = [CompressedCopy(file) for file in (writer.segment.data_file, writer.segment.index_file)]
        for copy in copies:
            copy.finish()
        install_copies(_files, staging, copies)


def _with_gaps(plan: SalvagePlan, epochs: list[tuple[int, int]]) -> Iterator[tuple[ipc.LogBatch, pa.Schema]]:
    """Yields the valid batches, and gap batches for all other offsets of the new log, each with its schema."""

    def gaps(start: int, end: int, epoch: int, neighbour: BatchHeader) -> Iterator[tuple[ipc.LogBatch, pa.Schema]]:
        layout = BatchLayout(neighbour.schema_version, neighbour.layout.attributes | SPARSE_BATCH)
        schema = plan.schemas[neighbour.layout]
        schema = schema if neighbour.attributes & SPARSE_BATCH else sparse_schema(schema)
        # A gap keeps the leader epochs that the checkpoint knows, so that consumers do not detect a truncation.
        while start < end:
            epoch = max([epoch, *(known for known, first in epochs if first <= start)])
            stop = min([end, start + MAX_BATCH_OFFSETS, *(first for _, first in epochs if first > start)])
            yield gap_batch(schema, layout, start, stop - 1, epoch, neighbour.max_timestamp), schema
            start = stop

    offset, epoch = plan.start_offset, 0
    for item in _salvageable_batches(plan):
        if item.valid:
            header = item.batch.header
            yield from gaps(offset, header.base_offset, epoch, header)
            yield item.batch, plan.schemas[header.layout]
            offset, epoch = header.last_offset + 1, header.leader_epoch
    yield from gaps(offset, plan.end_offset, epoch, header)
