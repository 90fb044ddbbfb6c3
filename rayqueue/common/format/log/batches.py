"""Decoding stored batches into Arrow record batches, and building the sparse batches of compacted logs.

Compaction turns a batch into a *sparse batch*, which has an additional last column, `offset`. All batches of a segment
have the same layout, so it remains an Arrow stream with one schema.

A *gap batch* is a sparse batch without rows or a producer. It covers offsets whose batches were removed completely, so
that every batch still starts where the previous one ends. It never spans the start of a leader epoch.
"""

from __future__ import annotations

import struct
from functools import lru_cache

import google_crc32c
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.common.format import codec, ipc
from rayqueue.common.format.batch_header import (
    COMPRESSION_MASK,
    CONTROL_BATCH,
    ENTRY_SIZE,
    FORMAT_VERSION,
    LAYOUT_ATTRIBUTES,
    LOG_APPEND_TIME,
    NO_PRODUCER,
    SPARSE_BATCH,
    BatchHeader,
    BatchLayout,
    IndexEntry,
    entry_at,
    parse_entries,
    parse_valid_entries,
)
from rayqueue.common.format.schema.column_types import with_zero_based_lists
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import deserialize_schema, empty_batch, serialize_schema, timestamp_array
from rayqueue.errors import CorruptRecord, UnsupportedVersion

# Arrow passes each buffer of a batch to its thread pool, which pays only from these sizes of the codec's input on.
_PARALLEL_COMPRESSION_BYTES = 1 << 20
_PARALLEL_DECOMPRESSION_BYTES = 64 << 10
# `compress_batch` does not try to compress values that take less than this, plus the overhead for each column.
MIN_COMPRESSED_BYTES = 512
_COMPRESSED_BUFFER_OVERHEAD = 24

# An index entry as a NumPy record. `batch_header` describes the fields.
ENTRY = np.dtype(
    [
        ("base_offset", "<i8"),
        ("last_offset", "<i8"),
        ("position", "<i8"),
        ("min_timestamp", "<i8"),
        ("max_timestamp", "<i8"),
        ("producer_id", "<i8"),
        ("length", "<u4"),
        ("header_length", "<u4"),
        ("record_count", "<i4"),
        ("crc", "<u4"),
        ("leader_epoch", "<i4"),
        ("base_sequence", "<i4"),
        ("producer_epoch", "<i2"),
        ("attributes", "<u2"),
        ("schema_version", "<u2"),
        ("format_version", "u1"),
        ("spare", "V13"),
        ("entry_crc", "<u4"),
    ]
)
_ENTRY_CONTENT = np.dtype([("content", f"V{ENTRY_SIZE - 4}"), ("entry_crc", "<u4")])

Entries = npt.NDArray[np.void]
Offsets = npt.NDArray[np.int64]


def unpack_entries(data: bytes) -> Entries:
    """Returns index entries as an array of `ENTRY`, without copying them or checking their CRCs.

    Raises:
        CorruptRecord: The length is not a multiple of the entry size.
    """
    if len(data) % ENTRY_SIZE:
        raise CorruptRecord(f"{len(data)} bytes are not a whole number of {ENTRY_SIZE}-byte index entries.")
    return np.frombuffer(data, ENTRY)


def place_entries(entries: Entries, position: int = 0) -> bytes:
    """Returns valid index entries with new positions and CRCs, for messages that follow each other from `position`."""
    placed = np.frombuffer(bytearray(entries.tobytes()), ENTRY)
    placed["position"] = position + np.cumsum(entries["length"], dtype=np.int64) - entries["length"]
    placed["entry_crc"] = list(map(google_crc32c.value, placed.view(_ENTRY_CONTENT)["content"].tolist()))
    return placed.tobytes()


def first_layout(entries: Entries) -> BatchLayout:
    """Returns the layout of the first batch."""
    return BatchLayout(int(entries["schema_version"][0]), int(entries["attributes"][0]) & LAYOUT_ATTRIBUTES)


# Decoding


def check_crc(data: pa.Buffer, start: int, entry: IndexEntry) -> None:
    """Checks one message against the CRC in its index entry.

    Args:
        data: Consecutive messages.
        start: The position of the message in `data`.
        entry: The message's index entry.

    Raises:
        CorruptRecord: The message is incomplete or does not match the CRC.
    """
    _message(data, start, entry, check=True)


def check_leading_batches(data: ipc.Bytes, entries: bytes) -> int:
    """Checks the first of consecutive messages against its CRC, and returns the offset after the intact ones.

    Raises:
        CorruptRecord: The first message is incomplete or does not match its CRC.
    """
    intact = codec.count_intact_batches(data, entries)
    if not intact:  # The general code defines the error, so a fault of the extension cannot make a log suspect.
        check_crc(pa.py_buffer(data), 0, parse_valid_entries(entries[:ENTRY_SIZE])[0])
    return entry_at(entries, max(0, intact - 1)).last_offset + 1


def _message(data: pa.Buffer, start: int, entry: IndexEntry, check: bool) -> pa.Buffer:
    length = entry.length
    header_length = entry.header_length
    crc = entry.crc
    if start < 0 or start + length > data.size or header_length > length:
        raise corrupt_batch(entry, "is incomplete")
    message = data.slice(start, length)
    view = memoryview(message)
    if check and not ipc.matches_crc(bytes(view[:header_length]), codec.crc_of(view[header_length:]), crc):
        raise corrupt_batch(entry, "does not match its CRC32C")
    return message


def corrupt_batch(entry: IndexEntry, problem: str) -> CorruptRecord:
    """Returns the error for a damaged batch. `problem` continues a sentence about the batch."""
    return CorruptRecord(
        f"The batch with offsets {entry.base_offset} to {entry.last_offset} {problem}.", offset=entry.base_offset
    )


def message_size(data: ipc.Bytes, start: int, entry: IndexEntry) -> int:
    """Returns the decompressed size of one message. The arguments are the same as for `check_crc`."""
    length = entry.length
    header_length = entry.header_length
    if not entry.attributes & COMPRESSION_MASK:
        return length
    message = memoryview(data)[start : start + length]
    return ipc.compressed_message_size(message[:header_length], message[header_length:])


def message_sizes(data: ipc.Bytes, entries: Entries) -> Offsets:
    """Returns `message_size` for each of consecutive messages."""
    sizes = entries["length"].astype(np.int64)
    is_compressed = entries["attributes"] & COMPRESSION_MASK != 0
    origin = int(entries["position"][0])
    compressed = parse_entries(entries[is_compressed].tobytes())
    sizes[is_compressed] = [message_size(data, entry.position - origin, entry) for entry in compressed]
    return sizes


def decode(data: pa.Buffer, entries: Entries, log_schema: LogSchema, check_crc: bool = True) -> list[pa.RecordBatch]:
    """Returns `decode_batch` for each of consecutive batches with one layout. Readers use `runs` instead.

    Args:
        data: The messages.
        entries: Their index entries.
        log_schema: The schema version that the batches name.
        check_crc: Whether to check the CRC of each message and each entry first.

    Raises:
        CorruptRecord: A message or an entry is corrupt, or a batch has another schema version or layout.
        UnsupportedVersion: A batch has an unknown format version.
    """
    fields = (parse_valid_entries if check_crc else parse_entries)(entries.tobytes())
    batches = []
    for entry in fields:
        if entry.schema_version != log_schema.version or entry.layout != fields[0].layout:
            raise corrupt_batch(entry, "does not have the layout of its segment")
        start = entry.position - fields[0].position
        schema = log_schema.stored(entry.attributes)
        batches.append(decode_batch(data, start, entry, schema, log_schema.names.timestamp, None, check_crc))
    return batches


def decode_batch(
    data: pa.Buffer,
    start: int,
    entry: IndexEntry,
    schema: pa.Schema,
    timestamp_column: str,
    indices: list[int] | None,
    check_crc: bool,
) -> pa.RecordBatch:
    """Decodes one batch. Uncompressed columns share memory with `data`.

    Args:
        data: Consecutive messages.
        start: The position of the message in `data`.
        entry: The message's index entry.
        schema: The columns of the message.
        timestamp_column: The column that holds the append time in the result if the batch has `LogAppendTime`.
        indices: The ascending positions of the columns to return, or None for all.
        check_crc: Whether to check the message's CRC first.

    Raises:
        CorruptRecord: The message is corrupt.
        UnsupportedVersion: The batch has an unknown format version.
    """
    if entry.format_version != FORMAT_VERSION:
        raise UnsupportedVersion(
            f"The batch at offset {entry.base_offset} has format version {entry.format_version}, but this release "
            f"supports only version {FORMAT_VERSION}. Upgrade rayqueue."
        )
    attributes = entry.attributes
    message = _message(data, start, entry, check_crc)
    try:
        if attributes & COMPRESSION_MASK and (indices or len(message) < _PARALLEL_DECOMPRESSION_BYTES):
            # Only the stream reader can skip a column or work without threads. That saves more than its copy costs.
            batch = read_columns(message, schema, indices or []).read_next_batch()
        else:
            batch = pa.ipc.read_record_batch(message, schema)
            batch = batch if indices is None else batch.select(indices)
        if attributes & (SPARSE_BATCH | LOG_APPEND_TIME):
            batch.validate()  # The offsets and the append times are computed from the number of rows.
    except (pa.ArrowException, OSError, EOFError, StopIteration) as error:  # Zeros look like the end of a stream.
        raise corrupt_batch(entry, f"is not a record batch of the topic's schema ({error})") from error
    if batch.num_rows != entry.record_count and not attributes & (CONTROL_BATCH | SPARSE_BATCH):
        raise corrupt_batch(entry, f"has {batch.num_rows} rows instead of {entry.record_count}")
    return _with_timestamp(batch, timestamp_column, entry.max_timestamp) if attributes & LOG_APPEND_TIME else batch


def read_columns(messages: ipc.Bytes, schema: pa.Schema, indices: list[int]) -> pa.ipc.RecordBatchStreamReader:
    """Returns a reader over a copy of consecutive messages. It decodes the listed columns, or all for an empty list."""
    options = pa.ipc.IpcReadOptions(use_threads=False, included_fields=indices)
    return pa.ipc.open_stream(pa.py_buffer(b"".join((serialize_schema(schema), messages))), options=options)


def _with_timestamp(batch: pa.RecordBatch, name: str, timestamp: int) -> pa.RecordBatch:
    index = batch.schema.get_field_index(name)
    if index < 0:
        return batch
    column = timestamp_array(np.full(batch.num_rows, timestamp, np.int64))
    return batch.set_column(index, batch.schema.field(index), column)


# Sparse batches


def offsets_of(batch: pa.RecordBatch) -> Offsets:
    """Returns the offsets of the rows of a sparse batch."""
    return int64_values(batch.column(batch.num_columns - 1))


def int64_values(column: pa.Array) -> Offsets:
    """Returns the values of an int64 or timestamp column without nulls, without copying them."""
    if not len(column):
        return np.empty(0, np.int64)
    return np.frombuffer(column.buffers()[1], np.int64, len(column), column.offset * 8)


def with_offsets(message: ipc.IpcMessage, offsets: Offsets) -> ipc.IpcMessage:
    """Adds the offset column to a message without decoding it."""
    column = offsets.astype("<i8", copy=False).tobytes()
    if message.codec != "none" and column:
        column = struct.pack("<q", -1) + column  # This length marks an uncompressed buffer in a compressed body.
    end = message.body.size
    nodes = message.nodes + struct.pack("<qq", message.length, 0)
    buffers = message.buffers + struct.pack("<qqqq", end, 0, end, len(column))
    body = pa.py_buffer(b"".join((message.body, column)))
    return ipc.IpcMessage(message.length, nodes, buffers, message.codec, b"", body)


def serialize_batch(batch: pa.RecordBatch, compression: str) -> pa.Buffer:
    """Returns the IPC message of a record batch, compressed with "none", "lz4" or "zstd"."""
    batch = with_zero_based_lists(batch)
    if compression == "none":
        return batch.serialize()
    sink = pa.BufferOutputStream()  # Only the stream writer compresses. It writes the schema before the message.
    use_threads = batch.get_total_buffer_size() >= _PARALLEL_COMPRESSION_BYTES
    options = pa.ipc.IpcWriteOptions(compression=compression, use_threads=use_threads)
    with pa.ipc.new_stream(sink, batch.schema, options=options) as writer:
        writer.write_batch(batch)
        end = sink.tell()
    start = batch.schema.serialize().size
    return sink.getvalue().slice(start, end - start)


def compress_batch(batch: pa.RecordBatch, compression: str) -> pa.Buffer | None:
    """Returns the message of a batch compressed with "lz4" or "zstd", or None if the batch should stay uncompressed.

    Arrow compresses each buffer separately, which adds about 20 bytes to each. That makes a batch of a few rows larger,
    and several times slower to read. A small batch is therefore compressed only if that saves a tenth of its size.
    """
    if batch.get_total_buffer_size() <= MIN_COMPRESSED_BYTES + _COMPRESSED_BUFFER_OVERHEAD * batch.num_columns:
        return None
    message = serialize_batch(batch, compression)
    is_small = message.size <= codec.SMALL_BATCH_BYTES
    return None if is_small and message.size > 0.9 * pa.ipc.get_record_batch_size(batch) else message


def encode_batch(batch: pa.RecordBatch, compression: str = "none") -> ipc.IpcMessage:
    """Returns the parts of the message that `serialize_batch` returns."""
    return ipc.split_message(serialize_batch(batch, compression))


def gap_batch(
    schema: pa.Schema, layout: BatchLayout, first: int, last: int, leader_epoch: int, timestamp: int
) -> ipc.LogBatch:
    """Returns a gap batch for the offsets from `first` to `last` inclusive, with a sparse layout and its schema."""
    header = BatchHeader(
        first,
        last,
        0,
        leader_epoch,
        NO_PRODUCER,
        -1,
        -1,
        timestamp,
        timestamp,
        layout.attributes,
        0,
        layout.schema_version,
    )
    return ipc.to_log_batch(empty_message(schema), header)


def empty_message(schema: pa.Schema) -> ipc.IpcMessage:
    """Returns the message of a batch without rows, such as a gap batch or a marker."""
    return _empty_message(serialize_schema(schema))


@lru_cache(maxsize=256)
def _empty_message(serialized_schema: bytes) -> ipc.IpcMessage:
    return encode_batch(empty_batch(deserialize_schema(serialized_schema)))


def is_gap(header: BatchHeader) -> bool:
    """Returns whether the header belongs to a gap batch."""
    kind = header.attributes & (SPARSE_BATCH | CONTROL_BATCH)
    return kind == SPARSE_BATCH and header.producer_id == NO_PRODUCER and not header.record_count
