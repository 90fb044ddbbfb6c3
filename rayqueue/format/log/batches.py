"""Decoding stored batches into Arrow record batches, and building the sparse batches of compacted logs.

Compaction turns a batch into a *sparse batch*, which has an additional last column, `offset`. All batches of a segment
have the same layout, so it remains an Arrow stream with one schema.

A *gap batch* is a sparse batch without rows or a producer. It covers offsets whose batches were removed completely, so
that every batch still starts where the previous one ends. It never spans the start of a leader epoch.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.errors import CorruptRecord, SchemaMismatch, UnsupportedVersion
from rayqueue.format import codec, ipc
from rayqueue.format.batch_header import (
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
    count_valid_entries,
    parse_entries,
)
from rayqueue.format.codec.types import Records
from rayqueue.format.schema.log_schema import LogSchema
from rayqueue.format.schema.schemas import deserialize_schema, serialize_schema, timestamp_array

# Arrow passes each buffer of a batch to its thread pool, which pays only from these sizes of the codec's input on.
_PARALLEL_COMPRESSION_BYTES = 1 << 20
_PARALLEL_DECOMPRESSION_BYTES = 64 << 10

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


def _message(data: pa.Buffer, start: int, entry: IndexEntry, check: bool) -> pa.Buffer:
    length = entry.length
    header_length = entry.header_length
    crc = entry.crc
    if start < 0 or start + length > data.size or header_length > length:
        raise _corrupt(entry, "is incomplete")
    message = data.slice(start, length)
    if check and not ipc.matches_crc(message.slice(0, header_length).to_pybytes(), message.slice(header_length), crc):
        raise _corrupt(entry, "does not match its CRC32C")
    return message


def _corrupt(entry: IndexEntry, problem: str) -> CorruptRecord:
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


def read_records(data: ipc.Bytes, start: int, entry: IndexEntry, check_crc: bool = True) -> Records | None:
    """Copies the records out of a small batch of the default schema, without using Arrow.

    Args:
        data: Consecutive messages.
        start: The position of the message in `data`.
        entry: The message's index entry.
        check_crc: Whether to check the message's CRC first.

    Returns:
        The records, or None if the batch must be read with `decode`.

    Raises:
        CorruptRecord: The message is corrupt.
    """
    length = entry.length
    header_length = entry.header_length
    count = entry.record_count
    attributes = entry.attributes
    if attributes & (COMPRESSION_MASK | CONTROL_BATCH | SPARSE_BATCH) or entry.format_version != FORMAT_VERSION:
        return None
    if count > codec.SMALL_BATCH_RECORDS or length > codec.SMALL_BATCH_BYTES:
        return None
    if start < 0 or start + length > len(data) or header_length > length:
        raise _corrupt(entry, "is incomplete")
    message = bytes(data[start : start + length])
    if check_crc and not ipc.matches_crc(message[:header_length], message[header_length:], entry.crc):
        raise _corrupt(entry, "does not match its CRC32C")
    try:
        records = codec.read_message(message)
    except CorruptRecord as error:
        raise _corrupt(entry, f"is corrupt ({error})") from error
    if len(records.times) != count:
        raise _corrupt(entry, f"has {len(records.times)} rows instead of {count}")
    if attributes & LOG_APPEND_TIME:
        return records._replace(times=[entry.max_timestamp] * count)
    return records


def decode(
    data: pa.Buffer,
    entries: Entries,
    log_schema: LogSchema,
    columns: Sequence[str] | None = None,
    check_crc: bool = True,
    pruned_schema: pa.Schema | None = None,
) -> list[pa.RecordBatch]:
    """Decodes consecutive batches with one layout. Uncompressed columns share memory with `data`.

    Args:
        data: The messages.
        entries: Their index entries.
        log_schema: The schema version that the batches name.
        columns: The stored columns to return, in this order, or None for all.
        check_crc: Whether to check the CRC of each message and each entry first.
        pruned_schema: The columns that the messages still have if they were pruned.

    Returns:
        One record batch for each entry. With `LogAppendTime`, the `timestamp` column holds the append time.

    Raises:
        CorruptRecord: A message or an entry is corrupt, or a batch has another schema version or layout.
        SchemaMismatch: One of `columns` does not exist.
        UnsupportedVersion: A batch has an unknown format version.
    """
    raw = entries.tobytes()
    if check_crc and (valid := count_valid_entries(raw)) < len(entries):
        raise CorruptRecord(f"Index entry {valid} of {len(entries)} does not match its CRC32C.")
    fields = parse_entries(raw)
    if not fields:
        return []
    layout_attributes = fields[0].attributes & LAYOUT_ATTRIBUTES
    schema = log_schema.stored(layout_attributes) if pruned_schema is None else pruned_schema
    indices = None if columns is None else _column_indices(schema, columns)
    batches = []
    for entry in fields:
        count = entry.record_count
        attributes = entry.attributes
        if entry.format_version != FORMAT_VERSION:
            raise UnsupportedVersion(
                f"The batch at offset {entry.base_offset} has format version {entry.format_version}, but this release "
                f"supports only version {FORMAT_VERSION}. Upgrade rayqueue."
            )
        if entry.schema_version != log_schema.version or attributes & LAYOUT_ATTRIBUTES != layout_attributes:
            raise _corrupt(entry, "does not have the layout of its segment")
        message = _message(data, entry.position - fields[0].position, entry, check_crc)
        try:
            if indices is not None and attributes & COMPRESSION_MASK:
                # Only the stream reader can skip decompressing a column. That saves more than the copy costs.
                batch = read_columns(message, schema, indices).read_next_batch()
            elif attributes & COMPRESSION_MASK and len(message) < _PARALLEL_DECOMPRESSION_BYTES:
                # Only the stream reader can work without threads.
                batch = read_columns(message, schema, []).read_next_batch()
            else:
                batch = pa.ipc.read_record_batch(message, schema)
        except (pa.ArrowException, OSError) as error:
            raise _corrupt(entry, f"is not a record batch of the topic's schema ({error})") from error
        if batch.num_rows != count and not attributes & (CONTROL_BATCH | SPARSE_BATCH):
            raise _corrupt(entry, f"has {batch.num_rows} rows instead of {count}")
        if attributes & LOG_APPEND_TIME:
            batch = _with_timestamp(batch, log_schema.names.timestamp, entry.max_timestamp)
        batches.append(batch if columns is None else batch.select(columns))
    return batches


def read_columns(messages: ipc.Bytes, schema: pa.Schema, indices: list[int]) -> pa.ipc.RecordBatchStreamReader:
    """Returns a reader over a copy of consecutive messages. It decodes the listed columns, or all for an empty list."""
    options = pa.ipc.IpcReadOptions(use_threads=False, included_fields=indices)
    return pa.ipc.open_stream(pa.py_buffer(b"".join((serialize_schema(schema), messages))), options=options)


def _column_indices(schema: pa.Schema, columns: Sequence[str]) -> list[int]:
    indices = [schema.get_field_index(name) for name in columns]
    if missing := [name for name, index in zip(columns, indices, strict=True) if index < 0]:
        raise SchemaMismatch(f"The topic has no column {', '.join(missing)}. It has {', '.join(schema.names)}.")
    return sorted(set(indices))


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
    schema = deserialize_schema(serialized_schema)
    return encode_batch(pa.RecordBatch.from_arrays([pa.nulls(0, field.type) for field in schema], schema=schema))


def is_gap(header: BatchHeader) -> bool:
    """Returns whether the header belongs to a gap batch."""
    kind = header.attributes & (SPARSE_BATCH | CONTROL_BATCH)
    return kind == SPARSE_BATCH and header.producer_id == NO_PRODUCER and not header.record_count
