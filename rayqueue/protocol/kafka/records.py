"""Conversion between Kafka's record batches (message format 2, KIP-98) and the Arrow batches of the log.

A Kafka batch has a fixed header, followed by its records, which may be compressed as a whole::

    header   base offset i64 | length i32 | leader epoch i32 | magic i8 | CRC32C u32 | attributes i16 |
             last offset delta i32 | base timestamp i64 | max timestamp i64 |
             producer id i64 | producer epoch i16 | base sequence i32 | record count i32
    record   length | attributes i8 | timestamp delta | offset delta | key | value | header count | headers
    header   key | value

The numbers in a record are zigzag varints. A key or a value is its length, which is -1 for null, and its bytes. The
CRC covers everything from the attributes on.

`read_records` reads any batch with a plain loop. `read_columns` is a vectorized shortcut for large batches without
headers. Writing is always vectorized.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

import google_crc32c
import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.errors import CorruptRecord, InvalidRecord, InvalidTimestamp, RecordTooLarge
from rayqueue.format import ipc
from rayqueue.format.batch_header import (
    COMPRESSION_MASK,
    CONTROL_BATCH,
    LOG_APPEND_TIME,
    NO_PRODUCER,
    NO_TIMESTAMP,
    SPARSE_BATCH,
)
from rayqueue.format.batches import Entries, Offsets, decode, first_layout, int64_values, offsets_of
from rayqueue.format.column_types import validity, value_offsets
from rayqueue.format.log_schema import LogSchema, SchemaHistory
from rayqueue.format.schemas import (
    HEADERS_TYPE,
    MAX_TIMESTAMP_MS,
    MIN_TIMESTAMP_MS,
    binary_array,
    nulls,
    timestamp_array,
)

MAGIC = 2
TRANSACTIONAL = 1 << 4
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
# The limit for the records and the headers of one batch together. Each of them becomes a few Python objects.
MAX_ITEMS_PER_BATCH = 1_000_000

_PREFIX = struct.Struct(">qiibI")
_CHECKED_HEADER = struct.Struct(">hiqqqhii")
HEADER_SIZE = _PREFIX.size + _CHECKED_HEADER.size
_BEFORE_LENGTH = 12  # The length of a batch counts the bytes after this position.
_MAX_OFFSET_DELTA = 2**31 - 1
_XERIAL_MAGIC = b"\x82SNAPPY\0"
_XERIAL_HEADER_SIZE = 16
_MIN_XERIAL_BLOCK_SIZE = 1024  # A smaller block counts as this large, so that the limit also bounds their number.
_DECOMPRESSION_STEP = 1 << 18
_MIN_VECTORIZED_RECORDS = 300  # The plain loop is faster for fewer records.

HeaderPairs = list[tuple[str, bytes | None]]


# Reading the batch of a producer


class KafkaBatch(NamedTuple):
    """A batch whose header and CRC are valid.

    Attributes:
        payload: The records, compressed with `codec`.
    """

    codec: str
    base_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    record_count: int
    payload: memoryview


class KafkaRecords(NamedTuple):
    """The records of a batch, with one list for each field. `headers` is None if no record has any."""

    keys: list[bytes | None]
    values: list[bytes | None]
    headers: list[HeaderPairs | None] | None
    timestamps: list[int]

    @property
    def item_count(self) -> int:
        """The number of records and headers."""
        return len(self.keys) + sum(map(len, filter(None, self.headers or ())))


class KafkaColumns(NamedTuple):
    """The records of a batch without headers, as the columns of an untyped topic."""

    keys: pa.Array
    values: pa.Array
    headers: pa.Array
    timestamps: pa.Array

    @property
    def item_count(self) -> int:
        """The number of records."""
        return len(self.keys)


def read_batch(data: memoryview) -> KafkaBatch:
    """Checks the header and the CRC of the one batch that a produce request has for a partition.

    Raises:
        CorruptRecord: The batch does not match its CRC.
        InvalidRecord: The data is not exactly one complete batch of ordinary records in format 2.
    """
    if len(data) < _PREFIX.size:
        raise InvalidRecord(f"{len(data)} bytes are too short for a record batch.")
    _, length, _, magic, crc = _PREFIX.unpack_from(data)
    if magic != MAGIC:
        raise InvalidRecord(f"Message format {magic} is not supported. Use a client for Kafka 0.11 or later.")
    if not HEADER_SIZE <= _BEFORE_LENGTH + length <= len(data):
        raise InvalidRecord(f"The record batch declares {length} bytes, but has {len(data) - _BEFORE_LENGTH}.")
    if _BEFORE_LENGTH + length < len(data):
        raise InvalidRecord("A produce request must have exactly one record batch for each partition.")
    if ipc.crc_of(data[_PREFIX.size :]) != crc:
        raise CorruptRecord("The record batch does not match its CRC32C. It was corrupted in transit.")
    attributes, last_delta, base_timestamp, _, producer_id, epoch, sequence, count = _CHECKED_HEADER.unpack_from(
        data, _PREFIX.size
    )
    if attributes & (TRANSACTIONAL | CONTROL_BATCH):
        raise InvalidRecord("rayqueue has no transactions. Remove the producer's transactional.id.")
    if attributes & COMPRESSION_MASK >= len(CODECS):
        raise InvalidRecord(f"The compression codec {attributes & COMPRESSION_MASK} is unknown.")
    if count <= 0 or count != last_delta + 1:
        raise InvalidRecord(f"The record batch declares {count} records, but its last offset delta is {last_delta}.")
    if count > MAX_ITEMS_PER_BATCH:
        raise _too_many_items()
    if producer_id < 0:
        producer_id, epoch, sequence = NO_PRODUCER, -1, -1
    elif epoch < 0 or sequence < 0:
        raise InvalidRecord("An idempotent batch must have a producer epoch and a sequence number.")
    codec = CODECS[attributes & COMPRESSION_MASK]
    return KafkaBatch(codec, base_timestamp, producer_id, epoch, sequence, count, data[HEADER_SIZE:])


def _too_many_items() -> RecordTooLarge:
    return RecordTooLarge(f"A batch may have at most {MAX_ITEMS_PER_BATCH} records and headers. Lower batch.size.")


def decompress(batch: KafkaBatch, limit: int) -> bytes:
    """Returns the uncompressed records of a batch. Decompression stops as soon as it exceeds `limit` bytes.

    Raises:
        CorruptRecord: The payload is not valid for its codec.
        RecordTooLarge: The payload exceeds the limit after decompression.
    """
    if batch.codec == "none":
        return batch.payload.tobytes()
    try:
        data = _decompress_snappy(batch.payload, limit) if batch.codec == "snappy" else _decompress_stream(batch, limit)
    except (pa.ArrowException, OSError, struct.error, IndexError) as error:
        raise CorruptRecord(f"Failed to decompress the record batch with {batch.codec}: {error}") from error
    if data is None:
        raise RecordTooLarge(f"The record batch exceeds {limit} bytes after decompression. Lower batch.size.")
    return data


def _decompress_stream(batch: KafkaBatch, limit: int) -> bytes | None:
    stream = pa.CompressedInputStream(pa.BufferReader(pa.py_buffer(batch.payload)), batch.codec)
    pieces = []
    while piece := stream.read(_DECOMPRESSION_STEP):
        pieces.append(piece)
        limit -= len(piece)
        if limit < 0:
            return None
    return b"".join(pieces)


def _decompress_snappy(payload: memoryview, limit: int) -> bytes | None:
    """Decompresses one raw block, or the blocks in the xerial framing that Java writes."""
    is_framed = payload[: len(_XERIAL_MAGIC)] == _XERIAL_MAGIC
    codec, output, position = pa.Codec("snappy"), bytearray(), _XERIAL_HEADER_SIZE if is_framed else 0
    while position < len(payload):
        length = len(payload)
        if is_framed:
            (length,) = struct.unpack_from(">I", payload, position)
            position += 4
        block = payload[position : position + length]
        position += length
        size, _ = _read_unsigned(block, 0)  # A block starts with its uncompressed size.
        limit -= max(size, _MIN_XERIAL_BLOCK_SIZE)
        if limit < 0:
            return None
        output += codec.decompress(block, size, asbytes=True)
    return bytes(output)


def read_records(batch: KafkaBatch, data: bytes, now_ms: int, uses_append_time: bool = False) -> KafkaRecords:
    """Splits the uncompressed records of a batch into their fields.

    Args:
        batch: The batch.
        data: The result of `decompress`.
        now_ms: The timestamp for records that have none, because every row of the log has a time.
        uses_append_time: Whether the leader's time replaces the timestamps, so that any value is valid.

    Raises:
        InvalidRecord: The lengths are inconsistent, or a header key is not UTF-8.
        InvalidTimestamp: A timestamp is out of range.
        RecordTooLarge: The batch has too many headers.
    """
    try:
        records = _split_records(data, batch.record_count, batch.base_timestamp)
    except IndexError:
        raise InvalidRecord("The record batch is shorter than its lengths declare.") from None
    except UnicodeDecodeError:
        raise InvalidRecord("The key of a record header is not valid UTF-8.") from None
    if uses_append_time:
        return records._replace(timestamps=[now_ms] * batch.record_count)
    low, high = min(records.timestamps), max(records.timestamps)
    if low < MIN_TIMESTAMP_MS or high > MAX_TIMESTAMP_MS:
        raise InvalidTimestamp(
            f"Timestamps must be between {MIN_TIMESTAMP_MS} and {MAX_TIMESTAMP_MS} ms, not {low} to {high}."
        )
    if low <= NO_TIMESTAMP:
        return records._replace(timestamps=[now_ms if one == NO_TIMESTAMP else one for one in records.timestamps])
    return records


def _split_records(data: bytes, count: int, base_timestamp: int) -> KafkaRecords:
    """The loop over the records. It decodes short varints inline, because a call would double its time.

    The numbers stay in zigzag form, in which a length n is 2n and the length of a null is 1.
    """
    keys: list[bytes | None] = []
    values: list[bytes | None] = []
    timestamps: list[int] = []
    headers: list[HeaderPairs | None] | None = None
    items, at = count, 0
    for row in range(count):
        length = data[at]
        if length < 0x80:
            at += 1
        elif (second := data[at + 1]) < 0x80:
            length, at = length - 0x80 + (second << 7), at + 2
        else:
            length, at = _read_unsigned(data, at)
        end = at + (length >> 1)

        delta = data[at + 1]  # The byte before it holds the unused attributes.
        if delta < 0x80:
            at += 2
        else:
            delta, at = _read_unsigned(data, at + 1)
        timestamps.append(base_timestamp + (~(delta >> 1) if delta & 1 else delta >> 1))

        if data[at] >= 0x80:  # The offset delta is skipped, because the leader numbers the records itself.
            at = at + 1 if data[at + 1] < 0x80 else _read_unsigned(data, at)[1] - 1

        length = data[at + 1]
        if length < 0x80:
            at += 2
        else:
            length, at = _read_unsigned(data, at + 1)
        keys.append(None if length & 1 else data[at : (at := at + (length >> 1))])

        length = data[at]
        if length < 0x80:
            at += 1
        elif (second := data[at + 1]) < 0x80:
            length, at = length - 0x80 + (second << 7), at + 2
        else:
            length, at = _read_unsigned(data, at)
        values.append(None if length & 1 else data[at : (at := at + (length >> 1))])

        if data[at]:
            length, at = _read_unsigned(data, at)
            items += length >> 1
            if items > MAX_ITEMS_PER_BATCH:
                raise _too_many_items()
            if headers is None:
                headers = [None] * count
            headers[row], at = _read_headers(data, at, length >> 1)
        else:
            at += 1
        if at != end:
            raise InvalidRecord(f"Record {row} of the batch does not have its declared length.")
    if at != len(data):
        raise InvalidRecord(f"The record batch does not end after its {count} records.")
    return KafkaRecords(keys, values, headers, timestamps)


def _read_headers(data: bytes, at: int, count: int) -> tuple[HeaderPairs, int]:
    pairs: HeaderPairs = []
    for _ in range(count):
        length, at = _read_unsigned(data, at)
        if length & 1:
            raise InvalidRecord("The key of a record header is null.")
        key = data[at : (at := at + (length >> 1))].decode()
        length, at = _read_unsigned(data, at)
        pairs.append((key, None if length & 1 else data[at : (at := at + (length >> 1))]))
    return pairs, at


def _read_unsigned(data: bytes | memoryview, at: int) -> tuple[int, int]:
    """Returns the unsigned varint at a position, and the position after it."""
    value = 0
    for shift in range(0, 70, 7):
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    raise InvalidRecord("A varint is longer than ten bytes.")


def default_columns(records: KafkaRecords) -> list[pa.Array]:
    """Returns the key, value, headers and timestamp columns of an untyped topic."""
    keys, headers = key_and_header_columns(records)
    return [keys, binary_array(records.values), headers, timestamp_array(records.timestamps)]


def key_and_header_columns(records: KafkaRecords) -> tuple[pa.Array, pa.Array]:
    """Returns the keys as a binary array, and the headers with `HEADERS_TYPE`."""
    count = len(records.keys)
    keys = nulls(count, pa.binary()) if records.keys.count(None) == count else binary_array(records.keys)
    return keys, nulls(count, HEADERS_TYPE) if records.headers is None else _headers_column(records.headers)


def _headers_column(headers: list[HeaderPairs | None]) -> pa.Array:
    pairs = [pair for record in headers if record for pair in record]
    names = binary_array([name.encode() for name, _ in pairs]).view(pa.string())
    entries = pa.StructArray.from_arrays(
        [names, binary_array([value for _, value in pairs])], fields=[HEADERS_TYPE.key_field, HEADERS_TYPE.item_field]
    )
    counts = np.fromiter((len(record or ()) for record in headers), np.int32, len(headers))
    bitmap = np.packbits(counts > 0, bitorder="little")
    buffers = [pa.py_buffer(bitmap), pa.py_buffer(_offsets_of(counts))]
    return pa.Array.from_buffers(HEADERS_TYPE, len(headers), buffers, children=[entries])


def read_columns(batch: KafkaBatch, data: bytes) -> KafkaColumns | None:
    """Returns the columns of a batch without creating a Python object for each field.

    Args:
        batch: The batch.
        data: The result of `decompress`.

    Returns:
        The columns, or None if the caller must use `read_records`. That is the case if the batch is small or invalid,
        or if a record has headers or no timestamp.
    """
    if batch.record_count < _MIN_VECTORIZED_RECORDS or not data.endswith(b"\0"):  # The last record has headers.
        return None
    octets = np.frombuffer(data, np.uint8)
    try:
        bounds = _record_bounds(data, batch.record_count)
        _, at = _read_varints(octets, bounds[:-1])
        deltas, at = _read_varints(octets, at + 1)  # The byte before it holds the unused attributes.
        _, at = _read_varints(octets, at)  # The offset delta.
        key_lengths, key_starts = _read_varints(octets, at)
        value_lengths, value_starts = _read_varints(octets, key_starts + key_lengths.clip(0))
        header_counts_at = value_starts + value_lengths.clip(0)
        has_headers = octets[header_counts_at].any()
    except (IndexError, OverflowError, InvalidRecord):
        return None
    if has_headers or bounds[-1] != len(data) or (header_counts_at + 1 != bounds[1:]).any():
        return None
    low, high = batch.base_timestamp + int(deltas.min()), batch.base_timestamp + int(deltas.max())
    if low < MIN_TIMESTAMP_MS or high > MAX_TIMESTAMP_MS:
        return None
    if low <= NO_TIMESTAMP and (batch.base_timestamp + deltas == NO_TIMESTAMP).any():
        return None
    return KafkaColumns(
        _gather(data, key_starts, key_lengths),
        _gather(data, value_starts, value_lengths),
        nulls(batch.record_count, HEADERS_TYPE),
        timestamp_array(batch.base_timestamp + deltas),
    )


def _record_bounds(data: bytes, count: int) -> Offsets:
    """Returns the position of each record, and the end of the last one. Each position depends on the one before it."""
    bounds, at = [0], 0
    for _ in range(count):
        length = data[at]
        if length < 0x80:
            at += 1 + (length >> 1)
        elif (second := data[at + 1]) < 0x80:
            at += 2 + ((length - 0x80 + (second << 7)) >> 1)
        else:
            length, at = _read_unsigned(data, at)
            at += length >> 1
        bounds.append(at)
    return np.array(bounds, np.int64)


def _read_varints(octets: np.ndarray, at: Offsets) -> tuple[Offsets, Offsets]:
    """Returns the zigzag varint at each position, and the position after it.

    Raises:
        IndexError: A varint is outside the data.
        OverflowError: A varint has more than eight bytes.
    """
    zigzag = np.zeros(len(at), np.int64)
    continues = np.ones(len(at), np.bool_)
    for shift in range(0, 56, 7):
        groups = octets[at] * continues
        zigzag |= (groups & 0x7F).astype(np.int64) << shift
        at, continues = at + continues, groups >= 0x80
        if not continues.any():
            return (zigzag >> 1) ^ -(zigzag & 1), at
    raise OverflowError("A varint has more than eight bytes.")


def _gather(data: bytes, starts: Offsets, lengths: Offsets) -> pa.Array:
    """Copies ascending ranges of the data into a binary array. A range with a negative length becomes a null."""
    count, is_valid = len(starts), lengths >= 0
    if not is_valid.any():
        return nulls(count, pa.binary())
    # The ranges are the even rows of this array, and the gaps between them are the odd rows.
    pieces = _binary(np.column_stack([starts, starts + lengths.clip(0)]).ravel(), pa.py_buffer(data))
    bitmap = None if is_valid.all() else pa.py_buffer(np.packbits(is_valid, bitorder="little"))
    even_rows = pa.py_buffer(np.arange(0, 2 * count, 2, dtype=np.int64))
    return pieces.take(pa.Array.from_buffers(pa.int64(), count, [bitmap, even_rows]))


# Writing batches for a consumer


class RecordRun(msgspec.Struct, frozen=True):
    """Consecutive records of the log that can share one Kafka batch.

    Attributes:
        rows: The records as they are stored, but without offsets. There are none if compaction has removed them.
        schema: The schema version of `rows`.
        offsets: The offset of each row.
        next_offset: The offset at which a consumer continues after this run.
        log_append_time: Whether the rows have the same timestamp, which the leader has set.
    """

    rows: pa.RecordBatch
    schema: LogSchema
    offsets: Offsets
    next_offset: int
    leader_epoch: int
    log_append_time: bool

    def slice(self, start: int, stop: int) -> RecordRun:
        """Returns the rows from `start` up to `stop`."""
        next_offset = self.next_offset if stop >= len(self.offsets) else int(self.offsets[stop])
        rows, offsets = self.rows.slice(start, stop - start), self.offsets[start:stop]
        return RecordRun(rows, self.schema, offsets, next_offset, self.leader_epoch, self.log_append_time)


def read_runs(data: pa.Buffer, entries: Entries, schemas: SchemaHistory, offset: int) -> list[RecordRun]:
    """Decodes consecutive batches of one segment, and joins them into as few runs as possible.

    Args:
        data: The messages.
        entries: Their index entries.
        schemas: The versions of the topic's schema.
        offset: The first offset that is wanted. It must be inside the first batch.

    Raises:
        CorruptRecord: A message or an entry is corrupt.
    """
    schema = schemas.version(first_layout(entries).schema_version)
    batches = decode(data, entries, schema)
    append_times = np.where(entries["attributes"] & LOG_APPEND_TIME, entries["max_timestamp"], NO_TIMESTAMP)
    runs, stop = [], 0
    for (epoch, append_time), group in groupby(
        zip(entries["leader_epoch"].tolist(), append_times.tolist(), strict=True)
    ):
        start, stop = stop, stop + len(list(group))
        rows = batches[start] if stop - start == 1 else pa.concat_batches(batches[start:stop])
        next_offset = int(entries["last_offset"][stop - 1]) + 1
        if entries["attributes"][start] & SPARSE_BATCH:
            rows, offsets = rows.remove_column(rows.num_columns - 1), offsets_of(rows)
        else:
            offsets = np.arange(next_offset - rows.num_rows, next_offset)
        runs.append(RecordRun(rows, schema, offsets, next_offset, epoch, append_time != NO_TIMESTAMP))
    runs[0] = runs[0].slice(int(np.searchsorted(runs[0].offsets, offset)), len(runs[0].offsets))
    return runs


def write_batch(
    run: RecordRun, keys: pa.Array, values: pa.Array, headers: pa.Array | None, max_bytes: int
) -> tuple[bytes, int]:
    """Encodes the first rows of a run as one uncompressed batch without a producer.

    Args:
        run: The records. There must be at least one.
        keys: The key of each row, as a binary array.
        values: The value of each row, as a binary array.
        headers: The headers of each row, with `HEADERS_TYPE`, or None.
        max_bytes: The limit for the batch. The first row is written even if it is larger.

    Returns:
        The batch, and its number of rows.
    """
    timestamps = int64_values(run.rows.column(run.schema.names.timestamp))
    base_offset, base_timestamp = int(run.offsets[0]), int(timestamps[0])
    zeros = _varints(np.zeros(len(keys), np.int64))
    has_headers = headers is not None and headers.null_count < len(headers)
    fields = [
        zeros,  # The attributes.
        _varints(timestamps - base_timestamp),
        _varints(run.offsets - base_offset),
        *_with_lengths(keys),
        *_with_lengths(values),
        *(_header_fields(headers) if has_headers else [zeros]),
    ]
    lengths = np.diff(np.sum([value_offsets(field) for field in fields], axis=0))
    records = _concatenate([_varints(lengths), *fields])

    ends = value_offsets(records)[1:]
    fitting = np.searchsorted(ends, max_bytes - HEADER_SIZE, "right")
    count = max(1, int(min(fitting, np.searchsorted(run.offsets, base_offset + _MAX_OFFSET_DELTA, "right"))))
    payload = records.buffers()[2].slice(0, int(ends[count - 1]))
    last_offset = (run.next_offset if count == len(keys) else int(run.offsets[count])) - 1
    attributes = LOG_APPEND_TIME if run.log_append_time else 0
    span = base_offset, min(last_offset, base_offset + _MAX_OFFSET_DELTA)
    times = base_timestamp, int(timestamps[:count].max())
    return _frame_batch(span, run.leader_epoch, attributes, times, count, payload), count


def write_empty_batch(next_offset: int, leader_epoch: int) -> bytes:
    """Returns a batch without records, which moves a consumer past offsets that compaction has removed."""
    return _frame_batch((next_offset - 1, next_offset - 1), leader_epoch, 0, (NO_TIMESTAMP, NO_TIMESTAMP), 0, b"")


def _frame_batch(
    span: tuple[int, int], leader_epoch: int, attributes: int, times: tuple[int, int], count: int, payload: ipc.Bytes
) -> bytes:
    """Adds the header. `span` holds the first and the last offset, and `times` the base and the maximum timestamp."""
    header = _CHECKED_HEADER.pack(attributes, span[1] - span[0], *times, NO_PRODUCER, -1, -1, count)
    checked = b"".join((header, payload))
    length = _PREFIX.size - _BEFORE_LENGTH + len(checked)
    return _PREFIX.pack(span[0], length, leader_epoch, MAGIC, google_crc32c.value(checked)) + checked


def _header_fields(headers: pa.Array) -> list[pa.Array]:
    """Returns the encoded number of headers of each row, and the encoded headers of each row."""
    bounds = value_offsets(headers)
    entries = headers.values.slice(bounds[0], bounds[-1] - bounds[0])
    if headers.null_count and np.diff(bounds)[~validity(headers)].any():  # Arrow allows a null to cover entries.
        return _header_fields(headers.take(_positions(len(headers))))
    pairs = _concatenate([*_with_lengths(entries.field(0).view(pa.binary())), *_with_lengths(entries.field(1))])
    return [_varints(np.diff(bounds)), _binary(value_offsets(pairs)[bounds - bounds[0]], pairs.buffers()[2])]


def _with_lengths(column: pa.Array) -> list[pa.Array]:
    """Returns the encoded length of each value, and the values with nulls as empty strings."""
    bounds = value_offsets(column)
    lengths = np.diff(bounds)
    if column.null_count:
        valid = validity(column)
        if lengths[~valid].any():  # Arrow allows a null to cover bytes.
            return _with_lengths(column.take(_positions(len(column))))
        lengths[~valid] = -1
    return [_varints(lengths), _binary(bounds, column.buffers()[2])]


def _varints(numbers: Offsets) -> pa.Array:
    """Returns the zigzag varint of each number, as a binary array."""
    numbers = numbers.astype(np.int64, copy=False)
    zigzag = ((numbers << 1) ^ (numbers >> 63)).view(np.uint64)
    width = max(1, -(-int(zigzag.max(initial=0)).bit_length() // 7))
    if width == 1:
        return _binary(np.arange(len(numbers) + 1, dtype=np.int32), pa.py_buffer(zigzag.astype(np.uint8)))
    # Each row holds the 7-bit groups of one number. A group is written if it or a later one is not zero.
    groups = np.empty((len(numbers), width), np.uint8)
    written = np.ones((len(numbers), width), np.bool_)
    sizes = np.ones(len(numbers), np.int32)
    for index in range(width):
        continues = zigzag >= 0x80
        groups[:, index] = zigzag.astype(np.uint8) | continues.view(np.uint8) << 7
        if index + 1 < width:
            written[:, index + 1] = continues
            sizes += continues
            zigzag >>= np.uint64(7)
    return _binary(_offsets_of(sizes), pa.py_buffer(groups[written]))


def _concatenate(columns: Sequence[pa.Array]) -> pa.Array:
    """Concatenates the values of each row of binary arrays without nulls."""
    import pyarrow.compute  # The import is deferred, because it costs memory and only Kafka consumers need it.

    separators = _binary(np.zeros(len(columns[0]) + 1, np.int32), None)
    return pyarrow.compute.binary_join_element_wise(*columns, separators)


# The arrays are built from buffers, because the first call of `pa.array` imports pandas.


def _binary(bounds: np.ndarray, data: pa.Buffer | None) -> pa.Array:
    buffers = [None, pa.py_buffer(bounds.astype(np.int32, copy=False)), pa.py_buffer(b"") if data is None else data]
    return pa.Array.from_buffers(pa.binary(), len(bounds) - 1, buffers, 0)


def _positions(count: int) -> pa.Array:
    return pa.Array.from_buffers(pa.int64(), count, [None, pa.py_buffer(np.arange(count, dtype=np.int64))], 0)


def _offsets_of(sizes: np.ndarray) -> np.ndarray:
    bounds = np.zeros(len(sizes) + 1, np.int32)
    np.cumsum(sizes, out=bounds[1:])
    return bounds
