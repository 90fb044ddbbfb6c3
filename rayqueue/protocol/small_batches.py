"""Encoding and decoding of small batches of the default schema with `struct` instead of pyarrow.

Every pyarrow or NumPy call costs microseconds regardless of the data size. One record takes about 50 microseconds with
pyarrow and about 5 with this module, on both the producer and the consumer.

The writer produces an ordinary uncompressed IPC message. The reader accepts a stored batch from any writer, and checks
every count, length and offset before it uses it. The body has these buffers, each padded to 8 bytes::

    key, value   validity bitmap (empty without nulls) | n + 1 int32 offsets | bytes
    headers      validity bitmap | n + 1 int32 offsets | empty bitmap of the m pairs
      names      empty bitmap | m + 1 int32 offsets | UTF-8
      values     validity bitmap | m + 1 int32 offsets | bytes
    timestamp    empty bitmap | n int64 values
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import NamedTuple, TypeAlias

import google_crc32c
import pyarrow as pa

from rayqueue.errors import CorruptRecord
from rayqueue.protocol import ipc

Pairs: TypeAlias = "Sequence[tuple[str, bytes | None]]"

# Within these limits, this module is faster than pyarrow. The limit for reading is lower because pyarrow does not
# convert columns that the caller never accesses.
WRITE_RECORDS_MAX = 256
READ_RECORDS_MAX = 64
READ_PAIRS_MAX = 16
BYTES_MAX = 256 * 1024

_NODES = 7  # key, value, headers, its struct, names, values; timestamp
_BUFFERS = 17
_TIMES = [struct.Struct(f"<{count}q") for count in range(WRITE_RECORDS_MAX + 1)]
_PAD = [bytes(-size % 8) for size in range(8)]

# Writing

# The flatbuffer is like the one in `ipc`, but has no custom metadata. Positions are counted from its start:
#   0    u32 -> Message; 4 vtable of Message; 16 vtable of RecordBatch
#   32   Message: -> RecordBatch, body length, version, type
#   52   RecordBatch: length, -> nodes, -> buffers
#   76   u32 count, FieldNodes (rows, nulls); 196 u32 count, Buffers (position, length)
_METADATA_SIZE = 472
_START = struct.pack(
    "<IiI6H5H6xiI",
    *(ipc.CONTINUATION, _METADATA_SIZE, 32),
    *(12, 20, 16, 18, 4, 8),  # Message: version, type, header, body length
    *(10, 20, 4, 12, 16),  # RecordBatch: length, nodes, buffers
    *(32 - 4, 52 - 36),
)
_TYPE = struct.pack("<hbxi", ipc.METADATA_V5, ipc.RECORD_BATCH, 52 - 16)
_NODES_HEAD = struct.pack("<II4xI", 76 - 64, 196 - 68, _NODES)
_BUFFERS_HEAD = struct.pack("<4xI", _BUFFERS)
_HEADER = struct.Struct(f"<48sq8sq16s{2 * _NODES}q8s{2 * _BUFFERS}q")
_INT64 = struct.Struct("<q")
assert len(_START) == 48 and _HEADER.size == ipc.PREFIX_SIZE + _METADATA_SIZE


# An encoded column: its null count, the position and length of each buffer, its bytes, and the position of its end.
# This is a plain tuple because creating a named tuple takes longer than encoding the column.
_Column: TypeAlias = "tuple[int, tuple[int, ...], bytes, int]"


def write_message(
    keys: Sequence[bytes | None] | None,
    values: Sequence[bytes | None],
    headers: Sequence[Pairs | None] | None,
    times: Sequence[int],
) -> tuple[bytes, int]:
    """Returns a record batch message of the default schema and its `ipc.wire_crc`.

    Args:
        keys: The key of each record, or None if no record has one.
        values: The value of each record. There must be between 1 and `WRITE_RECORDS_MAX` records.
        headers: The headers of each record, or None if no record has any.
        times: The timestamp of each record, in milliseconds since the epoch.
    """
    count = len(values)
    key_nulls, key_buffers, key_data, at = _write_nulls(count, 0) if keys is None else _write_binary(keys, 0)
    value_nulls, value_buffers, value_data, at = _write_binary(values, at)
    if headers is None:
        pairs = pair_nulls = 0
        header_nulls, header_buffers, header_data, at = _write_nulls(count, at)
        pair_buffers: tuple[int, ...] = (at, 0, at, 4, at + 8, 0, at + 8, 0, at + 8, 4, at + 16, 0)
        pair_data, at = bytes(16), at + 16
    else:
        header_nulls, header_buffers, header_data, at = _write_lists(headers, at)
        pairs, pair_nulls, pair_buffers, pair_data, at = _write_pairs(headers, at)
    body = b"".join((key_data, value_data, header_data, pair_data, _TIMES[count].pack(*times)))
    header = _HEADER.pack(
        *(_START, len(body), _TYPE, count, _NODES_HEAD),
        *(count, key_nulls, count, value_nulls, count, header_nulls, pairs, 0, pairs, 0, pairs, pair_nulls, count, 0),
        _BUFFERS_HEAD,
        *key_buffers,
        *value_buffers,
        *header_buffers,
        *pair_buffers,
        *(at, 0, at, 8 * count),
    )
    return header + body, google_crc32c.extend(google_crc32c.value(body), header)


@lru_cache(maxsize=256)
def _write_nulls(count: int, at: int) -> _Column:
    """Encodes a column of nulls that starts at position `at`."""
    bits, length = (count + 7) // 8, 4 * count + 4
    start = at + (bits + 7 & ~7)
    end = start + (length + 7 & ~7)
    return count, (at, bits, start, length, end, 0), bytes(end - at), end


def _write_binary(values: Sequence[bytes | None], at: int) -> _Column:
    """Encodes a binary column that starts at position `at`."""
    nulls, bits, bitmap = 0, 0, b""
    try:
        data = b"".join(values)  # type: ignore[arg-type]
    except TypeError:
        nulls, bits, bitmap = _validity(values)
        values = [value or b"" for value in values]
        data = b"".join(values)  # type: ignore[arg-type]
    length, offsets = _pack_offsets(values)  # type: ignore[arg-type]
    start = at + len(bitmap)
    middle, size = start + len(offsets), len(data)
    pad = _PAD[size & 7]
    buffers = (at, bits, start, length, middle, size)
    return nulls, buffers, bitmap + offsets + data + pad, middle + size + len(pad)


def _write_lists(lists: Sequence[Pairs | None], at: int) -> _Column:
    """Encodes the outer level of the headers column, which starts at position `at`."""
    nulls, bits, bitmap = _validity(lists) if None in lists else (0, 0, b"")
    length, offsets = _pack_offsets([items or () for items in lists])
    start = at + len(bitmap)
    end = start + len(offsets)
    return nulls, (at, bits, start, length, end, 0), bitmap + offsets, end


def _write_pairs(lists: Sequence[Pairs | None], at: int) -> tuple[int, int, tuple[int, ...], bytes, int]:
    """Encodes the header names and values. Returns the number of pairs, followed by the fields of a `_Column`."""
    pairs = [pair for items in lists if items for pair in items]
    _, name_buffers, names, at = _write_binary([name.encode() for name, _ in pairs], at)
    nulls, value_buffers, values, at = _write_binary([value for _, value in pairs], at)
    return len(pairs), nulls, name_buffers + value_buffers, names + values, at


def _validity(values: Sequence[object]) -> tuple[int, int, bytes]:
    """Returns the null count, the length of the validity bitmap, and the padded bitmap."""
    number = sum(1 << index for index, value in enumerate(values) if value is not None)
    bits = (len(values) + 7) // 8
    return values.count(None), bits, number.to_bytes(bits + 7 & ~7, "little")


def _pack_offsets(values: Sequence[Sequence[object]]) -> tuple[int, bytes]:
    """Returns the length of the values' offsets buffer, and the padded buffer."""
    packed = _offsets_struct(len(values)).pack(*accumulate(map(len, values), initial=0))
    length = len(packed)
    return length, packed + b"\0\0\0\0" if length & 7 else packed


@lru_cache(maxsize=1024)
def _offsets_struct(count: int) -> struct.Struct:
    return struct.Struct(f"<{count + 1}i")


# Reading

# The stored metadata of a default batch. Only the ranges in _VARIABLE differ between batches.
_STORED_METADATA = bytes(ipc.VALUE_DIGITS).join(
    ipc.metadata_template(ipc.IpcMessage(0, bytes(16 * _NODES), bytes(16 * _BUFFERS), "none", b"", pa.py_buffer(b"")))
)
_BODY_AT = len(_STORED_METADATA)
_NUMBERS = struct.Struct(f"<q24x{2 * _NODES}q8x{2 * _BUFFERS}q")
assert ipc.ROWS_AT + _NUMBERS.size == _BODY_AT
_VARIABLE = (
    (ipc.BODY_LENGTH_AT, ipc.BODY_LENGTH_AT + 8),
    (ipc.VALUE_AT, ipc.VALUE_AT + ipc.VALUE_DIGITS),
    (ipc.ROWS_AT, ipc.ROWS_AT + 8),
    (ipc.NODES_AT, ipc.NODES_AT + 16 * _NODES),
    (ipc.NODES_AT + 16 * _NODES + 8, _BODY_AT),
)
_FIXED = [(start, end, _STORED_METADATA[start:end]) for (_, start), (end, _) in pairwise(((0, 0), *_VARIABLE))]
# The index in _NUMBERS of each column's first buffer. Each buffer has a position and a length.
_KEYS, _VALUES, _LISTS, _NAMES, _CONTENTS, _TIMESTAMP_BITMAP, _TIMESTAMPS = 15, 21, 27, 33, 39, 45, 47


class Records(NamedTuple):
    """The records of a batch, with one list for each column.

    Attributes:
        keys: The key of each record.
        values: The value of each record.
        headers: The headers of each record, or None if no record has any.
        times: The timestamp of each record, in milliseconds since the epoch.
    """

    keys: list[bytes | None]
    values: list[bytes | None]
    headers: list[list[tuple[str, bytes | None]]] | None
    times: Sequence[int]


def read_batch(message: bytes, header_length: int, rows: int) -> Records | None:
    """Decodes a stored batch of the default schema. It does not check the CRC.

    Args:
        message: The whole message.
        header_length: The length of its metadata, in bytes.
        rows: The number of records according to the index.

    Returns:
        The records, or None if the batch is compressed, is too large or has another schema.

    Raises:
        CorruptRecord: The batch is inconsistent.
    """
    size = len(message) - _BODY_AT
    if header_length != _BODY_AT or size < 0 or not 0 < rows <= READ_RECORDS_MAX:
        return None
    for start, end, fixed in _FIXED:
        if message[start:end] != fixed:
            return None
    numbers = _NUMBERS.unpack_from(message, ipc.ROWS_AT)
    length, keys, key_nulls, values, value_nulls, lists, list_nulls, pairs, struct_nulls = numbers[:9]
    names, name_nulls, contents, content_nulls, timestamps, timestamp_nulls = numbers[9:_KEYS]
    if struct_nulls or name_nulls or names != pairs or contents != pairs or pairs > READ_PAIRS_MAX:
        return None
    if _INT64.unpack_from(message, ipc.BODY_LENGTH_AT)[0] != size or timestamp_nulls:
        raise CorruptRecord("the metadata does not match the body")
    if not rows == length == keys == values == lists == timestamps:
        raise CorruptRecord(f"it has {length} rows instead of {rows}")
    timestamps_at, timestamps_length = numbers[_TIMESTAMPS:]
    return Records(
        _read_binary(message, size, rows, key_nulls, *numbers[_KEYS:_VALUES]),
        _read_binary(message, size, rows, value_nulls, *numbers[_VALUES:_LISTS]),
        None if list_nulls == rows else _read_headers(message, size, rows, list_nulls, pairs, content_nulls, numbers),
        _TIMES[rows].unpack_from(message, _buffer_start(size, timestamps_at, timestamps_length, 8 * rows)),
    )


def _buffer_start(size: int, at: int, length: int, min_length: int) -> int:
    """Returns the position of a buffer in the message, after checking its bounds and its length."""
    if not (at >= 0 and min_length <= length <= size - at):
        raise CorruptRecord("a buffer is outside the body or too short")
    return _BODY_AT + at


def _read_offsets(message: bytes, size: int, count: int, at: int, length: int, limit: int) -> Sequence[int]:
    """Returns the `count` + 1 offsets of a column whose data has the length `limit`."""
    start = _buffer_start(size, at, length, 4 * count + 4)  # This check also bounds the count.
    offsets = _offsets_struct(count).unpack_from(message, start)
    if (
        offsets[0] < 0
        or offsets[-1] > limit
        or (offsets[0] > offsets[1] if count == 1 else list(offsets) != sorted(offsets))
    ):
        raise CorruptRecord("the offsets of a column are out of order or out of range")
    return offsets


def _read_valid(message: bytes, size: int, count: int, nulls: int, at: int, length: int) -> list[bool]:
    """Returns whether each of `count` values is not null."""
    min_length = (count + 7) // 8
    start = _buffer_start(size, at, length, min_length)
    bits = int.from_bytes(message[start : start + min_length], "little")
    valid = [bits >> index & 1 == 1 for index in range(count)]
    if valid.count(False) != nulls:
        raise CorruptRecord("a validity bitmap does not match its null count")
    return valid


def _read_bytes(
    message: bytes, size: int, count: int, offsets_at: int, offsets_length: int, data_at: int, data_length: int
) -> list[bytes]:
    """Returns the values of a binary column, ignoring its validity bitmap."""
    start = _buffer_start(size, data_at, data_length, 0)
    offsets = _read_offsets(message, size, count, offsets_at, offsets_length, data_length)
    if count == 1:
        return [message[start + offsets[0] : start + offsets[1]]]
    data = message[start : start + data_length]
    return [data[begin:end] for begin, end in pairwise(offsets)]


def _read_binary(
    message: bytes, size: int, count: int, nulls: int, bits_at: int, bits_length: int, *bytes_at: int
) -> list[bytes | None]:
    """Returns the values of a binary column. `bytes_at` locates its offsets and its data."""
    if nulls == count:
        return [None] * count
    result: list[bytes | None] = [*_read_bytes(message, size, count, *bytes_at)]
    if nulls:
        valid = _read_valid(message, size, count, nulls, bits_at, bits_length)
        result = [value if is_valid else None for value, is_valid in zip(result, valid, strict=True)]
    return result


def _read_headers(
    message: bytes, size: int, rows: int, nulls: int, pairs: int, content_nulls: int, numbers: Sequence[int]
) -> list[list[tuple[str, bytes | None]]]:
    """Returns the headers of each record. A record without headers has an empty list."""
    bits_at, bits, offsets_at, length = numbers[_LISTS : _LISTS + 4]
    offsets = _read_offsets(message, size, rows, offsets_at, length, pairs)
    result: list[tuple[str, bytes | None]] = []
    if pairs:
        # Names are never null, so reading them first checks the number of pairs against the body.
        names = _read_bytes(message, size, pairs, *numbers[_NAMES + 2 : _CONTENTS])
        contents = _read_binary(message, size, pairs, content_nulls, *numbers[_CONTENTS:_TIMESTAMP_BITMAP])
        try:
            result = [(name.decode(), content) for name, content in zip(names, contents, strict=True)]
        except UnicodeDecodeError as error:
            raise CorruptRecord(f"a header name is not valid UTF-8: {error}") from error
    lists = [result[start:end] for start, end in pairwise(offsets)]
    if nulls:
        valid = _read_valid(message, size, rows, nulls, bits_at, bits)
        lists = [items if is_valid else [] for items, is_valid in zip(lists, valid, strict=True)]
    return lists
