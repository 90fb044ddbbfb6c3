"""The header and the compression of Kafka's record batches (message format 2, KIP-98).

A Kafka batch has a fixed header, followed by its records, which may be compressed as a whole::

    header   base offset i64 | length i32 | leader epoch i32 | magic i8 | CRC32C u32 | attributes i16 |
             last offset delta i32 | base timestamp i64 | max timestamp i64 |
             producer id i64 | producer epoch i16 | base sequence i32 | record count i32

The CRC covers everything from the attributes on. `format.codec` converts the records.
"""

from __future__ import annotations

import struct

import google_crc32c
import pyarrow as pa

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    COMPRESSION_MASK,
    CONTROL_BATCH,
    LOG_APPEND_TIME,
    NO_PRODUCER,
    NO_TIMESTAMP,
    TRANSACTIONAL,
)
from rayqueue.common.format.codec.types import KAFKA_CODECS, MAX_ITEMS_PER_BATCH, MAX_OFFSET_DELTA, KafkaBatch, KafkaRun
from rayqueue.errors import CorruptRecord, InvalidRecord, RecordTooLarge

MAGIC = 2

_PREFIX = struct.Struct(">qiibI")
_CHECKED_HEADER = struct.Struct(">hiqqqhii")
HEADER_SIZE = _PREFIX.size + _CHECKED_HEADER.size
_BEFORE_LENGTH = 12  # The length of a batch counts the bytes after this position.
_XERIAL_MAGIC = b"\x82SNAPPY\0"
_XERIAL_HEADER = _XERIAL_MAGIC + struct.pack(">ii", 1, 1)  # The version and the oldest compatible version.
_MIN_XERIAL_BLOCK_SIZE = 1024  # A smaller block counts as this large, so that the limit also bounds their number.
_DECOMPRESSION_STEP = 1 << 18
# The start of an LZ4 frame with independent blocks of 64 KiB. Arrow's frames have linked blocks, which Java rejects.
_LZ4_HEADER = bytes.fromhex("04224d18 60 40 82")
_LZ4_END = bytes(4)
_LZ4_UNCOMPRESSED_BLOCK = 1 << 31
_BLOCK_SIZE = 64 << 10
# A commit marker in version 0, with the coordinator epoch 0. These are its length, attributes, timestamp delta and
# offset delta, then its key and its value with their lengths, and the number of its headers.
_CONTROL_RECORD = bytes.fromhex("20 00 00 00  08 0000 0001  0c 0000 00000000  00")
CONTROL_BATCH_SIZE = HEADER_SIZE + len(_CONTROL_RECORD)


# Reading the batch of a producer


def length_of(batch: KafkaBatch) -> int:
    """Returns the size of a batch on the wire in bytes, without the base offset and the length field."""
    return HEADER_SIZE - _BEFORE_LENGTH + len(batch.payload)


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
    if attributes & CONTROL_BATCH:
        raise InvalidRecord("Clients cannot write control batches.")
    if attributes & COMPRESSION_MASK >= len(KAFKA_CODECS):
        raise InvalidRecord(f"The compression codec {attributes & COMPRESSION_MASK} is unknown.")
    if count <= 0 or count != last_delta + 1:
        raise InvalidRecord(f"The record batch declares {count} records, but its last offset delta is {last_delta}.")
    if count > MAX_ITEMS_PER_BATCH:
        raise RecordTooLarge(f"A batch may have at most {MAX_ITEMS_PER_BATCH} records and headers. Lower batch.size.")
    if producer_id < 0:
        producer_id = NO_PRODUCER
        epoch = -1
        sequence = -1
    elif epoch < 0 or sequence < 0:
        raise InvalidRecord("An idempotent batch must have a producer epoch and a sequence number.")
    codec = KAFKA_CODECS[attributes & COMPRESSION_MASK]
    is_transactional = bool(attributes & TRANSACTIONAL)
    return KafkaBatch(codec, base_timestamp, producer_id, epoch, sequence, count, is_transactional, data[HEADER_SIZE:])


def decompress(batch: KafkaBatch, limit: int) -> ipc.Bytes:
    """Returns the uncompressed records of a batch. Decompression stops as soon as it exceeds `limit` bytes.

    Raises:
        CorruptRecord: The payload is not valid for its codec.
        RecordTooLarge: The payload exceeds the limit after decompression.
    """
    if batch.codec == "none":
        return batch.payload
    try:
        data = _decompress_snappy(batch.payload, limit) if batch.codec == "snappy" else _decompress_stream(batch, limit)
    except (pa.ArrowException, OSError, struct.error) as error:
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
    codec = pa.Codec("snappy")
    output = bytearray()
    position = len(_XERIAL_HEADER) if is_framed else 0
    while position < len(payload):
        length = len(payload)
        if is_framed:
            (length,) = struct.unpack_from(">I", payload, position)
            position += 4
        block = payload[position : position + length]
        position += length
        size = _snappy_block_size(block)
        limit -= max(size, _MIN_XERIAL_BLOCK_SIZE)
        if limit < 0:
            return None
        output += codec.decompress(block, size, asbytes=True)
    return bytes(output)


def _snappy_block_size(block: memoryview) -> int:
    """Returns the uncompressed size with which a block starts. It is an unsigned varint of at most five bytes."""
    size = 0
    for position, byte in enumerate(block[:5]):
        size |= (byte & 0x7F) << 7 * position
        if byte < 0x80:
            return size
    raise CorruptRecord("Failed to decompress the record batch with snappy: a block does not start with its size.")


# Writing batches for a consumer


def write_batch(run: KafkaRun, codec: str = "none", ends_with_gap: bool = False) -> list[bytes]:
    """Returns the pieces of a batch without a producer, and of a control batch if the run ends without a record.

    Markers, aborted transactions and compaction leave offsets without records. A consumer skips those between two
    records by itself. A control record moves it past those at the end. A batch that only covers them would not be
    enough, because kafkajs would fetch it forever, and librdkafka would not commit the offset after it.

    Args:
        run: The records. A run without any becomes only the control batch.
        codec: One of `KAFKA_CODECS`. The batch is uncompressed if the codec would not make it smaller.
        ends_with_gap: Whether the last offset of the run has no record.
    """
    last_offset = run.next_offset - 1
    if not run.count:
        return _write_control_batch(last_offset, run.leader_epoch)
    payload = run.payload
    attributes = LOG_APPEND_TIME if run.log_append_time else 0
    if codec != "none" and len(compressed := _compress(run.payload, codec)) < len(payload):
        payload = compressed
        attributes = attributes | KAFKA_CODECS.index(codec)
    last_offset_delta = min(last_offset - ends_with_gap - run.base_offset, MAX_OFFSET_DELTA)
    checked = _CHECKED_HEADER.pack(
        attributes, last_offset_delta, run.base_timestamp, run.max_timestamp, NO_PRODUCER, -1, -1, run.count
    )
    pieces = _with_prefix(run.base_offset, run.leader_epoch, checked, payload)
    return pieces + _write_control_batch(last_offset, run.leader_epoch) if ends_with_gap else pieces


def _write_control_batch(offset: int, leader_epoch: int) -> list[bytes]:
    checked = _CHECKED_HEADER.pack(CONTROL_BATCH, 0, NO_TIMESTAMP, NO_TIMESTAMP, NO_PRODUCER, -1, -1, 1)
    return _with_prefix(offset, leader_epoch, checked, _CONTROL_RECORD)


def _with_prefix(base_offset: int, leader_epoch: int, checked_header: bytes, payload: bytes) -> list[bytes]:
    crc = google_crc32c.extend(google_crc32c.value(checked_header), payload)
    prefix = _PREFIX.pack(base_offset, HEADER_SIZE - _BEFORE_LENGTH + len(payload), leader_epoch, MAGIC, crc)
    return [prefix + checked_header, payload]


def _compress(payload: bytes, codec: str) -> bytes:
    """Compresses records at the fastest level, in a framing that every Kafka client reads."""
    if codec in ("gzip", "zstd"):
        return pa.Codec(codec, 1).compress(payload, asbytes=True)
    view = memoryview(payload)
    block_codec = pa.Codec("snappy" if codec == "snappy" else "lz4_raw")
    pieces = [_XERIAL_HEADER if codec == "snappy" else _LZ4_HEADER]
    for start in range(0, len(payload), _BLOCK_SIZE):
        block = view[start : start + _BLOCK_SIZE]
        compressed = block_codec.compress(block, asbytes=True)
        if codec == "snappy":
            pieces += struct.pack(">I", len(compressed)), compressed
        elif len(compressed) < len(block):
            pieces += struct.pack("<I", len(compressed)), compressed
        else:
            pieces += struct.pack("<I", len(block) | _LZ4_UNCOMPRESSED_BLOCK), block.tobytes()
    return b"".join(pieces) + (b"" if codec == "snappy" else _LZ4_END)
