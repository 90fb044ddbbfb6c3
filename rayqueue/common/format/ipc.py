"""The stored form of a batch: an Arrow IPC message whose metadata contains the batch header.

A producer sends an encapsulated IPC record batch message. The leader keeps the body unchanged and writes new metadata.
The new metadata describes the same buffers and holds the `BatchHeader` as custom metadata under the key ``rayqueue``.
The value is fixed-width hexadecimal text, so it is valid UTF-8 for every Arrow library and has a fixed position::

    0xFFFFFFFF | i32 flatbuffer length | flatbuffer | body

    The flatbuffer, little endian, with positions counted from its start:
      0    u32 -> Message table
      4    vtables: Message (14 bytes), KeyValue (8), RecordBatch (12), BodyCompression (8)
      48   Message: version V5, header type RecordBatch, -> RecordBatch, -> [KeyValue], body length
      72   [KeyValue] with one element, whose key is "rayqueue"
      108  The value: u32 length, 130 hex digits (format version, BatchHeader, 6 spare bytes, CRC)
      248  RecordBatch: length, -> nodes, -> buffers, -> compression
      272  BodyCompression (unreferenced if the body is not compressed)
      284  u32 count, FieldNode structs of 16 bytes
      ...  u32 count, Buffer structs of 16 bytes

In this package, "metadata" means everything before the body, including the 8-byte prefix. The CRC32C of a batch covers
the body and then the metadata, with zeros in place of the CRC's own digits. The body comes first so that the leader can
check the producer's CRC and compute the stored CRC in one pass.

Source: the Arrow columnar format ("Encapsulated message format" and Message.fbs) and the FlatBuffers internals.
"""

from __future__ import annotations

import ctypes
import importlib.util
import struct
from binascii import hexlify
from collections.abc import Callable

import google_crc32c
import msgspec
import pyarrow as pa

from rayqueue.common.format.batch_header import FORMAT_VERSION, BatchHeader
from rayqueue.errors import CorruptRecord, SchemaMismatch, UnsupportedVersion

type Bytes = bytes | memoryview | pa.Buffer

CONTINUATION = 0xFFFFFFFF
PREFIX = struct.Struct("<Ii")
PREFIX_SIZE = PREFIX.size
END_OF_STREAM = PREFIX.pack(CONTINUATION, 0)
SCHEMA = 1  # MessageHeader.Schema
RECORD_BATCH = 3  # MessageHeader.RecordBatch
METADATA_V5 = 4  # MetadataVersion.V5

_HEADER = struct.Struct(">BHqiiiqhiqqH6x")  # The CRC follows.
_ZERO_CRC = b"00000000"
VALUE_DIGITS = 2 * _HEADER.size + len(_ZERO_CRC)
EMPTY_HEADER = b"0" * VALUE_DIGITS  # It stands for the batch header in a message that has not been stored.
VERSION_DIGITS = b"%02x" % FORMAT_VERSION

# Positions in the flatbuffer.
_RECORD_BATCH_TABLE = 248
_COMPRESSION_TABLE = 272
_NODES = 288
# Positions in the message.
BODY_LENGTH_AT = PREFIX_SIZE + 64
SIGNATURE_AT = PREFIX_SIZE + 72
VALUE_AT = PREFIX_SIZE + 112
CRC_END = VALUE_AT + VALUE_DIGITS
CRC_AT = CRC_END - len(_ZERO_CRC)
ROWS_AT = PREFIX_SIZE + _RECORD_BATCH_TABLE + 8
BUFFERS_REFERENCE_AT = PREFIX_SIZE + _RECORD_BATCH_TABLE + 16
NODES_AT = PREFIX_SIZE + _NODES
MAX_NODE_LENGTH = 1 << 48  # No batch has this many values, and arithmetic on such a length cannot overflow.
# Values of the null type occupy no bytes. A batch may have this many more values than its body has bits.
MAX_VALUES_WITHOUT_BYTES = 1 << 16

# The custom metadata up to the value. These bytes are the same in every stored batch.
SIGNATURE = struct.pack("<IIiII I8s4x I", 1, 80 - 76, 80 - 18, 92 - 84, 108 - 88, 8, b"rayqueue", VALUE_DIGITS)
_ARROW_CODECS = {0: "lz4", 1: "zstd"}
_ROOT_AND_VTABLES = {
    compressed: struct.pack(
        "<I7H4H6H4H2x", 48, 14, 24, 4, 6, 8, 16, 12, 8, 12, 4, 8, 12, 24, 8, 4, 16, 20 if compressed else 0, 8, 8, 4, 5
    )
    for compressed in (False, True)
}
_MESSAGE = struct.Struct("<ihBxIIq")
_RECORD_BATCH = struct.Struct("<iIqII")
_COMPRESSION = {
    codec: struct.pack("<ibb2x", _COMPRESSION_TABLE - 38, code, 0)
    for code, codec in (*_ARROW_CODECS.items(), (0, "none"))
}
_COUNT = struct.Struct("<4xI")
_UINT16 = struct.Struct("<H")
_INT32 = struct.Struct("<i")
_UINT32 = struct.Struct("<I")
_INT64 = struct.Struct("<q")
_VTABLES = [struct.Struct(f"<{count}H") for count in range(8)]  # The longest table that is read has seven fields.
_MAX_DECOMPRESSED_SIZE = 1 << 31
_TIMESTAMP = 10  # Type.Timestamp
# The least that a table and its references take in a schema message.
_MIN_FIELD_BYTES = 24
_MIN_KEY_VALUE_BYTES = 16


class IpcMessage(msgspec.Struct, frozen=True, gc=False):
    """The parts of a record batch message.

    Attributes:
        length: The number of rows.
        nodes: The FieldNode structs.
        buffers: The Buffer structs.
        codec: The body's compression: "none", "lz4" or "zstd".
        header: The metadata as it was received.
        body: The body. It shares memory with the message.
    """

    length: int
    nodes: bytes
    buffers: bytes
    codec: str
    header: bytes
    body: pa.Buffer


class LogBatch(msgspec.Struct, gc=False):
    """A batch in its stored form. The message is `metadata` followed by `body`, and `metadata` contains `header`."""

    header: BatchHeader
    metadata: bytes
    body: Bytes


# Checksums


def _load_native_crc() -> Callable[[int, int, int], int] | None:
    """Returns `crc32c_extend` from the C library behind google_crc32c, or None if it is not exported.

    google_crc32c holds the GIL for buffers below 1 MiB, which covers most batches. A call through ctypes releases it.
    """
    spec = importlib.util.find_spec("google_crc32c._crc32c")
    if spec is None or spec.origin is None:
        return None
    try:
        function = ctypes.CDLL(spec.origin).crc32c_extend
    except OSError, AttributeError:
        return None
    function.argtypes = [ctypes.c_uint32, ctypes.c_void_p, ctypes.c_size_t]
    function.restype = ctypes.c_uint32
    sample = b"123456789"
    return function if function(0, sample, len(sample)) == google_crc32c.value(sample) else None


_native_crc = _load_native_crc()
MIN_CRC_BYTES_WITHOUT_GIL = 64 * 1024  # For smaller buffers, releasing the GIL costs more than it gains.
CRC_RELEASES_GIL = _native_crc is not None


def crc_of(data: Bytes) -> int:
    """Returns the CRC32C of `data`. Other threads can run while a large buffer is processed."""
    if _native_crc is not None and len(data) >= MIN_CRC_BYTES_WITHOUT_GIL:
        buffer = data if isinstance(data, pa.Buffer) else pa.py_buffer(data)
        return _native_crc(0, buffer.address, buffer.size)
    return google_crc32c.value(data)


def matches_crc(metadata: bytes, body_crc: int, crc: int) -> bool:
    """Returns whether a stored message has the given CRC, both in its content and in its header."""
    computed = google_crc32c.extend(body_crc, metadata[:CRC_AT] + _ZERO_CRC + metadata[CRC_END:])
    return computed == crc and metadata[CRC_AT:CRC_END] == b"%08x" % crc


# Messages from any Arrow writer


def split_message(message: pa.Buffer) -> IpcMessage:
    """Parses an encapsulated record batch message without copying its body.

    Raises:
        CorruptRecord: The bytes are not exactly one record batch message.
    """
    size = message.size
    if size < PREFIX_SIZE + 8:
        raise CorruptRecord(f"{size} bytes are too few for a record batch message.")
    continuation, length = PREFIX.unpack_from(message)
    if continuation != CONTINUATION or length <= 0 or PREFIX_SIZE + length > size:
        raise CorruptRecord("The data is not an Arrow IPC message.")
    metadata = message.slice(0, PREFIX_SIZE + length).to_pybytes()
    try:
        _, type_at, batch_at, body_length_at = _table_fields(metadata, PREFIX_SIZE)
        if not type_at or not batch_at or metadata[type_at] != RECORD_BATCH:
            raise CorruptRecord("The Arrow IPC message is not a record batch.")
        body_size = _INT64.unpack_from(metadata, body_length_at)[0] if body_length_at else 0
        rows_at, nodes_at, buffers_at, compression_at = _table_fields(metadata, batch_at)
        rows = _INT64.unpack_from(metadata, rows_at)[0] if rows_at else 0
        nodes = _struct_vector(metadata, nodes_at)
        buffers = _struct_vector(metadata, buffers_at)
        codec = "none"
        if compression_at:
            codec_at = _table_fields(metadata, compression_at)[0]
            codec = _ARROW_CODECS[metadata[codec_at] if codec_at else 0]
    except (struct.error, LookupError) as error:
        raise CorruptRecord(f"The metadata of the record batch message is corrupt: {error!r}") from error
    if len(metadata) + body_size != size:
        raise CorruptRecord(f"The body has {size - len(metadata)} bytes, but the metadata declares {body_size}.")
    return IpcMessage(rows, nodes, buffers, codec, metadata, message.slice(len(metadata), body_size))


def _table_fields(metadata: bytes, reference: int, wanted: int = 4) -> list[int]:
    """Returns the positions of the first fields of the table that `reference` points to. An absent field has 0."""
    table = reference + _UINT32.unpack_from(metadata, reference)[0]
    vtable = table - _INT32.unpack_from(metadata, table)[0]
    # A vtable omits trailing fields that have their default value.
    count = max(0, min((_UINT16.unpack_from(metadata, vtable)[0] - 4) // 2, wanted))
    fields = [table + offset if offset else 0 for offset in _VTABLES[count].unpack_from(metadata, vtable + 4)]
    return fields + [0] * (wanted - count)


def _struct_vector(metadata: bytes, reference: int) -> bytes:
    """Returns the elements of the vector of 16-byte structs that `reference` points to."""
    if not reference:
        return b""
    start = reference + _UINT32.unpack_from(metadata, reference)[0]
    end = start + 4 + _UINT32.unpack_from(metadata, start)[0] * 16
    if end > len(metadata):
        raise CorruptRecord("A vector in the record batch message extends beyond the metadata.")
    return metadata[start + 4 : end]


def check_schema_message(data: bytes) -> None:
    """Checks that the memory and the time which Arrow needs for a schema message are proportional to its size.

    A flatbuffer can refer to one table or string any number of times, and Arrow makes a copy for each reference. A few
    kilobytes could therefore expand to gigabytes. Arrow's writers share nothing, so the parts of their messages never
    add up to more than the whole.

    Raises:
        SchemaMismatch: The bytes are not a schema message, or its parts are shared.
    """
    remaining = len(data)

    def elements(reference: int, element_bytes: int) -> range:
        """Counts a vector or a string against the size of the message. Returns the references in a vector."""
        nonlocal remaining
        if not reference:
            return range(0)
        start = reference + _UINT32.unpack_from(data, reference)[0]
        (count,) = _UINT32.unpack_from(data, start)
        remaining -= count * element_bytes
        if remaining < 0:
            raise SchemaMismatch("The schema describes more than its message contains. Serialize it with pyarrow.")
        return range(start + 4, start + 4 + 4 * count, 4)

    try:
        _, type_at, schema_at, _, metadata_at = _table_fields(data, PREFIX_SIZE, 5)
        if PREFIX.unpack_from(data)[0] != CONTINUATION or not type_at or not schema_at or data[type_at] != SCHEMA:
            raise SchemaMismatch("The data is not a serialized Arrow schema.")
        _, fields_at, schema_metadata_at = _table_fields(data, schema_at, 3)
        fields = list(elements(fields_at, _MIN_FIELD_BYTES))
        metadata_vectors = [metadata_at, schema_metadata_at]
        while fields:
            name_at, _, type_id_at, type_at, _, children_at, metadata_at = _table_fields(data, fields.pop(), 7)
            elements(name_at, 1)
            if type_id_at and type_at and data[type_id_at] == _TIMESTAMP:
                elements(_table_fields(data, type_at, 2)[1], 1)  # The time zone.
            fields += elements(children_at, _MIN_FIELD_BYTES)
            metadata_vectors.append(metadata_at)
        for vector_at in metadata_vectors:
            for pair_at in elements(vector_at, _MIN_KEY_VALUE_BYTES):
                for string_at in _table_fields(data, pair_at, 2):
                    elements(string_at, 1)
    except (struct.error, LookupError) as error:
        raise SchemaMismatch(f"The data is not a serialized Arrow schema: {error!r}") from error


def decompressed_body_size(buffers: bytes, body: Bytes) -> int:
    """Returns the size of a compressed body after decompression, without decompressing it.

    Each compressed buffer starts with its original length as an int64. A length of -1 marks an uncompressed buffer.

    Args:
        buffers: The message's Buffer structs.
        body: The compressed body.

    Raises:
        CorruptRecord: A buffer is outside the body or has an invalid length.
    """
    total = 0
    for offset, length in struct.iter_unpack("<qq", buffers):
        if length == 0:
            continue
        if offset < 0 or length < 8 or offset + length > len(body):
            raise CorruptRecord("A buffer of the compressed batch is outside its body.")
        (original,) = _INT64.unpack_from(body, offset)
        if original < -1:
            raise CorruptRecord("A buffer of the compressed batch has a negative length.")
        total += length - 8 if original == -1 else original
    return total


def declared_decompressed_size(data: Bytes) -> int:
    """Returns the number of bytes that decoding a message would decompress. It is 0 without compression.

    Raises:
        CorruptRecord: The bytes are not a record batch message.
    """
    message = split_message(pa.py_buffer(data))
    return 0 if message.codec == "none" else decompressed_body_size(message.buffers, message.body)


# Stored messages


def metadata_template(message: IpcMessage) -> tuple[bytes, bytes]:
    """Returns the parts of a message's stored metadata that come before and after the batch header."""
    nodes = message.nodes
    buffers = message.buffers
    buffers_at = _NODES + len(nodes) + 8
    table = _RECORD_BATCH_TABLE
    before = (
        PREFIX.pack(CONTINUATION, buffers_at + len(buffers)),
        _ROOT_AND_VTABLES[message.codec != "none"],
        _MESSAGE.pack(48 - 4, METADATA_V5, RECORD_BATCH, table - 56, 72 - 60, message.body.size),
        SIGNATURE,
    )
    after = (
        bytes(PREFIX_SIZE + table - CRC_END),
        _RECORD_BATCH.pack(
            table - 26,
            _NODES - 4 - (table + 4),
            message.length,
            buffers_at - 4 - (table + 16),
            _COMPRESSION_TABLE - (table + 20),
        ),
        _COMPRESSION[message.codec],
        _COUNT.pack(len(nodes) // 16),
        nodes,
        _COUNT.pack(len(buffers) // 16),
        buffers,
    )
    return b"".join(before), b"".join(after)


def build_metadata(template: tuple[bytes, bytes], header: BatchHeader, body_crc: int) -> bytes:
    """Returns the stored metadata of a batch, and sets `header.crc`.

    Args:
        template: The result of `metadata_template`.
        header: The batch's header.
        body_crc: The CRC32C of the body.
    """
    before, after = template
    before += hexlify(
        _HEADER.pack(
            FORMAT_VERSION,
            header.attributes,
            header.base_offset,
            header.last_offset - header.base_offset,
            header.record_count,
            header.leader_epoch,
            header.producer_id,
            header.producer_epoch,
            header.base_sequence,
            header.min_timestamp,
            header.max_timestamp,
            header.schema_version,
        )
    )
    header.crc = crc = google_crc32c.extend(body_crc, before + _ZERO_CRC + after)
    return b"%b%08x%b" % (before, crc, after)


def to_log_batch(message: IpcMessage, header: BatchHeader) -> LogBatch:
    """Returns the stored form of a message, and sets `header.crc`."""
    return LogBatch(header, build_metadata(metadata_template(message), header, crc_of(message.body)), message.body)


def read_header(metadata: bytes) -> BatchHeader:
    """Returns the batch header in stored metadata. It checks neither the version nor the CRC.

    Raises:
        CorruptRecord: The metadata contains no readable header.
    """
    try:
        values = _HEADER.unpack(bytes.fromhex(metadata[VALUE_AT:CRC_AT].decode("ascii")))
        crc = int(metadata[CRC_AT:CRC_END], 16)
    except (ValueError, struct.error) as error:
        raise CorruptRecord("The batch header is corrupt.") from error
    _, attributes, base, delta, count, epoch, producer, producer_epoch, sequence, low, high, version = values
    return BatchHeader(
        base, base + delta, count, epoch, producer, producer_epoch, sequence, low, high, attributes, crc, version
    )


def check_version(metadata: bytes, body: Bytes) -> None:
    """Checks that a stored message was not written in another format version.

    Damage can also change the version, together with any other bytes. Another version therefore counts only if the
    message matches its CRC, which every version must keep in its place. Otherwise this function returns normally, and
    the caller's CRC check fails.

    Raises:
        UnsupportedVersion: The message has another format version.
    """
    digits = metadata[VALUE_AT : VALUE_AT + 2]
    if digits == VERSION_DIGITS or len(digits) < 2 or digits.strip(b"0123456789abcdef"):
        return
    without_crc = metadata[:CRC_AT] + _ZERO_CRC + metadata[CRC_END:]
    if b"%08x" % google_crc32c.extend(crc_of(body), without_crc) == metadata[CRC_AT:CRC_END]:
        raise UnsupportedVersion(
            f"A batch has format version {int(digits, 16)}, but this release supports only version {FORMAT_VERSION}. "
            "Upgrade rayqueue."
        )


def compressed_message_size(metadata: Bytes, body: Bytes) -> int:
    """Returns the size of the metadata and the decompressed body of a stored message whose body is compressed.

    Callers use this before the CRC is checked. A corrupt message therefore counts with its stored size, and the error
    is left to the CRC check.
    """
    try:
        buffers_at = NODES_AT + 16 * _UINT32.unpack_from(metadata, NODES_AT - 4)[0] + 8
        size = decompressed_body_size(bytes(metadata[buffers_at:]), body)
    except CorruptRecord, struct.error:
        size = 0
    return len(metadata) + (size if len(body) < size <= _MAX_DECOMPRESSED_SIZE else len(body))
