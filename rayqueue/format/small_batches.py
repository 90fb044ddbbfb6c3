"""Encoding and decoding of small batches of the default schema with `struct` instead of pyarrow.

Every pyarrow or NumPy call costs microseconds regardless of the data size. One record takes about 50 microseconds with
pyarrow and about 5 with this module, on both the producer and the consumer.

The writer produces an ordinary uncompressed IPC message. The reader accepts a stored batch from any writer, and checks
every count, length and offset before it uses it. The leader accepts a message without Arrow's validation if it is
exactly what the writer produces. The body has these buffers, each padded to 8 bytes::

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
from typing import Any, NamedTuple, TypeAlias

import google_crc32c
import pyarrow as pa

from rayqueue.errors import CorruptRecord
from rayqueue.format import ipc

Pairs: TypeAlias = "Sequence[tuple[str, bytes | None]]"

# Within these limits, this module is faster than pyarrow. The limit for reading is lower because pyarrow does not
# convert columns that the caller never accesses.
WRITE_RECORDS_MAX = 256
READ_RECORDS_MAX = 64
READ_PAIRS_MAX = 16
BYTES_MAX = 256 * 1024

# Batches with the same number of records and the same total sizes have the same metadata, which is cached.
_MAX_CACHED_SHAPES = 2048

_NODES = 7  # key, value, headers, its struct, names, values; timestamp
_BUFFERS = 17
_TIMES = [struct.Struct(f"<{count}q") for count in range(WRITE_RECORDS_MAX + 1)]
_OFFSETS = [struct.Struct(f"<{count + 1}i") for count in range(WRITE_RECORDS_MAX + 1)]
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
    nulls = (key_nulls, value_nulls, header_nulls, pairs, pair_nulls)
    header = _write_metadata(count, at, nulls, key_buffers + value_buffers + header_buffers + pair_buffers)
    return header + body, google_crc32c.extend(google_crc32c.value(body), header)


@lru_cache(maxsize=_MAX_CACHED_SHAPES)
def _write_metadata(count: int, timestamps_at: int, nulls: tuple[int, ...], buffers: tuple[int, ...]) -> bytes:
    key_nulls, value_nulls, header_nulls, pairs, pair_nulls = nulls
    return _HEADER.pack(
        *(_START, timestamps_at + 8 * count, _TYPE, count, _NODES_HEAD),
        *(count, key_nulls, count, value_nulls, count, header_nulls, pairs, 0, pairs, 0, pairs, pair_nulls, count, 0),
        _BUFFERS_HEAD,
        *buffers,
        *(timestamps_at, 0, timestamps_at, 8 * count),
    )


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
    layout = _OFFSETS[len(values)] if len(values) < len(_OFFSETS) else struct.Struct(f"<{len(values) + 1}i")
    packed = layout.pack(0, *accumulate(map(len, values)))
    length = len(packed)
    return length, packed + b"\0\0\0\0" if length & 7 else packed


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
_BAD_BUFFER = "a buffer is outside the body or too short"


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
    layout = _parse_stored_metadata(message[: ipc.VALUE_AT], message[ipc.CRC_END : _BODY_AT], size, rows)
    if layout is None:
        return None
    keys, values, headers, timestamps_at = layout
    return Records(
        [None] * rows if keys is None else _read_binary(message, *keys),
        _read_binary(message, *values),
        None if headers is None else _read_headers(message, *headers),
        _TIMES[rows].unpack_from(message, timestamps_at),
    )


@lru_cache(maxsize=_MAX_CACHED_SHAPES)
def _parse_stored_metadata(before: bytes, after: bytes, size: int, rows: int) -> tuple[Any, Any, Any, int] | None:
    """Checks the metadata around the batch header, and returns the arguments for reading each column."""
    metadata = bytes(ipc.VALUE_DIGITS).join((before, after))
    for start, end, fixed in _FIXED:
        if metadata[start:end] != fixed:
            return None
    numbers = _NUMBERS.unpack_from(metadata, ipc.ROWS_AT)
    length, keys, key_nulls, values, value_nulls, lists, list_nulls, pairs, struct_nulls = numbers[:9]
    names, name_nulls, contents, content_nulls, timestamps, timestamp_nulls = numbers[9:_KEYS]
    if struct_nulls or name_nulls or names != pairs or contents != pairs or pairs > READ_PAIRS_MAX:
        return None
    if _INT64.unpack_from(metadata, ipc.BODY_LENGTH_AT)[0] != size or timestamp_nulls or pairs < 0:
        raise CorruptRecord("the metadata does not match the body")
    if not rows == length == keys == values == lists == timestamps:
        raise CorruptRecord(f"it has {length} rows instead of {rows}")
    timestamps_at, timestamps_length = numbers[_TIMESTAMPS:]
    if timestamps_at < 0 or not 8 * rows <= timestamps_length <= size - timestamps_at:
        raise CorruptRecord(_BAD_BUFFER)
    return (
        None if key_nulls == rows else (size, rows, key_nulls, *numbers[_KEYS:_VALUES]),
        (size, rows, value_nulls, *numbers[_VALUES:_LISTS]),
        None if list_nulls == rows else (size, rows, list_nulls, pairs, content_nulls, numbers),
        _BODY_AT + timestamps_at,
    )


def _read_offsets(message: bytes, size: int, count: int, at: int, length: int, limit: int) -> Sequence[int]:
    """Returns the `count` + 1 offsets of a column whose data has the length `limit`."""
    if at < 0 or not 4 * count + 4 <= length <= size - at:
        raise CorruptRecord(_BAD_BUFFER)
    offsets = _OFFSETS[count].unpack_from(message, _BODY_AT + at)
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
    if at < 0 or not min_length <= length <= size - at:
        raise CorruptRecord(_BAD_BUFFER)
    bits = int.from_bytes(message[_BODY_AT + at : _BODY_AT + at + min_length], "little")
    valid = [bits >> index & 1 == 1 for index in range(count)]
    if valid.count(False) != nulls:
        raise CorruptRecord("a validity bitmap does not match its null count")
    return valid


def _read_binary(message: bytes, size: int, count: int, nulls: int, *buffers: int) -> list[bytes | None]:
    """Returns the values of a binary column. `buffers` has the position and the length of its three buffers."""
    if nulls == count:
        return [None] * count
    bits_at, bits_length, offsets_at, offsets_length, data_at, data_length = buffers
    if data_at < 0 or not 0 <= data_length <= size - data_at:
        raise CorruptRecord(_BAD_BUFFER)
    offsets = _read_offsets(message, size, count, offsets_at, offsets_length, data_length)
    data = message[_BODY_AT + data_at : _BODY_AT + data_at + data_length]
    result: list[bytes | None] = (
        [data[offsets[0] : offsets[1]]] if count == 1 else [data[start:end] for start, end in pairwise(offsets)]
    )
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
        names: list[Any] = _read_binary(message, size, pairs, 0, *numbers[_NAMES:_CONTENTS])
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


# Validating

# The field nodes and the buffers in the writer's metadata, and the constant parts of the stored metadata.
_WRITTEN_NODES = slice(88, 88 + 16 * _NODES)
_WRITTEN_BUFFERS = slice(_WRITTEN_NODES.stop + 8, None)
_STORED_PARTS = [part for _, _, part in _FIXED]


class _Shape(NamedTuple):
    """The meaning of a message's metadata.

    Attributes:
        columns: The position of the offsets and the size of the data, for the keys unless they are null and for the
            values. It is None if the batch has headers, or some null keys or values.
        zeros: The parts of the body that must contain only zeros, with those zeros.
    """

    template: tuple[bytes, bytes]
    body_size: int
    rows: int
    null_keys: int
    columns: list[tuple[int, int]] | None
    zeros: list[tuple[slice, bytes]]


def check_message(metadata: bytes, body: memoryview) -> tuple[tuple[bytes, bytes], int, Sequence[int]] | None:
    """Recognizes the output of `write_message`, which is always a valid batch of the default schema.

    Returns:
        The message's `ipc.metadata_template`, its number of null keys and its timestamps. None if the message is
        anything else, in which case Arrow must validate it.
    """
    shape = _parse_shape(metadata) if len(metadata) == _HEADER.size else None
    if shape is None or shape.body_size != len(body):
        return None
    template, size, rows, null_keys, columns, zeros = shape
    if columns is None and not _is_reproduced(metadata + body, shape):
        return None
    for at, data_size in columns or ():
        offsets = _OFFSETS[rows].unpack_from(body, at)
        if offsets[0] or offsets[-1] != data_size or (rows > 1 and list(offsets) != sorted(offsets)):
            return None
    for part, expected in zeros:
        if bytes(body[part]) != expected:
            return None
    return template, null_keys, _TIMES[rows].unpack_from(body, size - 8 * rows)


@lru_cache(maxsize=_MAX_CACHED_SHAPES)
def _parse_shape(metadata: bytes) -> _Shape | None:
    """Returns None if the writer cannot have produced this metadata."""
    start, size, kind, rows, nodes_head, *numbers = _HEADER.unpack(metadata)
    nodes, buffers_head, buffers = numbers[: 2 * _NODES], numbers[2 * _NODES], numbers[2 * _NODES + 1 :]
    if (start, kind, nodes_head, buffers_head) != (_START, _TYPE, _NODES_HEAD, _BUFFERS_HEAD):
        return None
    if not 0 < rows <= WRITE_RECORDS_MAX:
        return None
    before_size, before_header, before_rows, before_nodes, before_buffers = _STORED_PARTS
    tail = (before_rows, _INT64.pack(rows), before_nodes, metadata[_WRITTEN_NODES], before_buffers)
    template = before_size + _INT64.pack(size) + before_header, b"".join(tail) + metadata[_WRITTEN_BUFFERS]
    null_keys = nodes[1]
    if null_keys not in (0, rows) or nodes != [rows, null_keys, rows, 0, rows, rows, 0, 0, 0, 0, 0, 0, rows, 0]:
        return _Shape(template, size, rows, null_keys, None, [])

    # The sizes of the keys and the values determine all positions.
    length, bits, columns = 4 * rows + 4, (rows + 7) // 8, []
    _, expected, key_zeros, at = _write_nulls(rows, 0) if null_keys else (0, (), b"", 0)
    for data_size in (buffers[11],) if null_keys else (buffers[5], buffers[11]):
        if data_size < 0:
            return None
        columns.append((at, data_size))
        data_at = at + (length + 7 & ~7)
        expected += (at, 0, at, length, data_at, data_size)
        at = data_at + (data_size + 7 & ~7)
    lists_at = at + (bits + 7 & ~7)
    end = lists_at + (length + 7 & ~7)
    expected += (at, bits, lists_at, length, end, 0)
    expected += (end, 0, end, 4, end + 8, 0, end + 8, 0, end + 8, 4, end + 16, 0, end + 16, 0, end + 16, 8 * rows)
    if tuple(buffers) != expected or size != end + 16 + 8 * rows:
        return None
    zeros = [(slice(at, end + 16), bytes(end + 16 - at))] + [(slice(len(key_zeros)), key_zeros)] * bool(null_keys)
    return _Shape(template, size, rows, null_keys, columns, zeros)


def _is_reproduced(message: bytes, shape: _Shape) -> bool:
    """Returns whether decoding a message and encoding its records again gives the same bytes."""
    try:
        stored = bytes(ipc.VALUE_DIGITS).join(shape.template) + message[_HEADER.size :]
        records = read_batch(stored, _BODY_AT, shape.rows)
    except CorruptRecord:
        return False
    if records is None:
        return False
    keys = None if shape.null_keys == shape.rows else records.keys
    headers = None if records.headers is None else [pairs or None for pairs in records.headers]
    return write_message(keys, records.values, headers, records.times)[0] == message
