"""The codec in plain Python. It is the fallback for the extension, and the oracle for its tests.

A *record message* is an uncompressed Arrow IPC message of the default schema, whose metadata has the layout that
`ipc` describes. Its batch header is all zeros until the leader stores it. It has these field nodes and buffers::

    key, value   validity bitmap | n + 1 int32 offsets | bytes
    headers      validity bitmap | n + 1 int32 offsets
      pairs      validity bitmap
      names      validity bitmap | m + 1 int32 offsets | UTF-8
      values     validity bitmap | m + 1 int32 offsets | bytes
    timestamp    validity bitmap | n int64 values

The writers pad each buffer to 8 bytes with zeros, and leave a bitmap empty if there are no nulls. The readers accept
the buffers of any Arrow writer, and check every count, length and offset before they use it.

Kafka's records (message format 2, KIP-98) have this layout::

    record   length | attributes i8 | timestamp delta | offset delta | key | value | header count | headers
    header   key | value

Their numbers are zigzag varints. A key or a value is its length, which is -1 for null, and its bytes.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, repeat
from operator import is_not
from time import time_ns
from typing import Any

import google_crc32c
import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    COMPRESSION_MASK,
    ENTRY_SIZE,
    FORMAT_VERSION,
    LOG_APPEND_TIME,
    NO_TIMESTAMP,
    SPARSE_BATCH,
    IndexEntry,
    count_valid_entries,
    entry_at,
    find_entry,
    parse_entries,
)
from rayqueue.common.format.codec.types import (
    HEADER_OVERHEAD,
    MAX_ITEMS_PER_BATCH,
    MAX_OFFSET_DELTA,
    RECORD_OVERHEAD,
    USUAL_TIMESTAMPS,
    ArrowBatch,
    BatchChecker,
    BatchJoiner,
    HeaderPairs,
    JsonConverter,
    KafkaRun,
    ProduceRequest,
    RowLayout,
    RowReader,
    Rows,
    RowWriter,
    RunReader,
    Table,
    read_table,
    row_array,
    run_key,
)
from rayqueue.common.format.ipc import Bytes
from rayqueue.common.format.schema.column_types import Int64Array, with_zero_based_lists
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, binary_array, nulls, timestamp_array
from rayqueue.errors import CorruptRecord, InvalidRecord, RecordTooLarge

# For a batch with up to this many records, `write_message` is faster than pyarrow.
SMALL_BATCH_RECORDS = 8

_RECORD_NODES = 7
_RECORD_BUFFERS = 17
_MAX_INT32 = 2**31 - 1
_PAIR = struct.Struct("<qq")
_BOUNDS = struct.Struct("<ii")
_INT32 = struct.Struct("<i")
_INT64 = struct.Struct("<q")


# Writing record messages


def write_message(
    keys: Sequence[bytes | None] | None,
    values: Sequence[bytes | None],
    headers: Sequence[HeaderPairs | None] | None,
    times: Sequence[int],
) -> tuple[bytes, int]:
    """Returns a record message and its `codec.wire_crc`.

    Args:
        keys: The key of each record, or None if no record has one.
        values: The value of each record.
        headers: The headers of each record, or None if no record has any. A record without headers has a null.
        times: The timestamp of each record, in milliseconds since the epoch.

    Raises:
        RecordTooLarge: A column has 2 GiB or more.
    """
    count = len(values)
    writer = _MessageWriter()
    writer.add_binary([None] * count if keys is None else keys)
    writer.add_binary(values)
    lists = [None] * count if headers is None else [pairs or None for pairs in headers]
    pairs = [pair for pairs in lists if pairs for pair in pairs]
    writer.add_node(lists)
    writer.add_offsets(lists)
    writer.add_node(pairs)
    writer.add_binary([name.encode() for name, _ in pairs])
    writer.add_binary([value for _, value in pairs])
    writer.add_node(times)
    writer.add_buffer(struct.pack(f"<{count}q", *times))
    return writer.finish(count)


class _MessageWriter:
    """Collects the field nodes and the buffers of a message in their order."""

    def __init__(self) -> None:
        self._nodes = bytearray()
        self._buffers = bytearray()
        self._body = bytearray()

    def add_buffer(self, data: bytes) -> None:
        self._buffers += _PAIR.pack(len(self._body), len(data))
        self._body += data
        self._body += bytes(-len(data) % 8)

    def add_node(self, values: Sequence[object]) -> None:
        """Adds a field node and its validity bitmap."""
        null_count = values.count(None)
        self._nodes += _PAIR.pack(len(values), null_count)
        bitmap = bytearray((len(values) + 7) // 8 if null_count else 0)
        for index, value in enumerate(values) if 0 < null_count < len(values) else ():
            bitmap[index // 8] |= (value is not None) << index % 8
        self.add_buffer(bytes(bitmap))

    def add_offsets(self, values: Sequence[Sequence[object] | None]) -> None:
        ends = list(accumulate([len(value or ()) for value in values], initial=0))
        if ends[-1] > _MAX_INT32:
            raise RecordTooLarge("A column of the batch has 2 GiB or more. Send less at once.")
        self.add_buffer(struct.pack(f"<{len(ends)}i", *ends))

    def add_binary(self, values: Sequence[bytes | None]) -> None:
        self.add_node(values)
        self.add_offsets(values)
        self.add_buffer(b"".join(filter(None, values)))

    def finish(self, rows: int) -> tuple[bytes, int]:
        body = pa.py_buffer(self._body)
        parts = ipc.IpcMessage(rows, bytes(self._nodes), bytes(self._buffers), "none", b"", body)
        metadata = ipc.EMPTY_HEADER.join(ipc.metadata_template(parts))
        return metadata + self._body, google_crc32c.extend(ipc.crc_of(body), metadata)


# Collecting a producer's records

# Records are stored in one flat list, because an object for each record would cost a tenth of the throughput. Each has
# four fields: the timestamp in nanoseconds, the value, the key, and its `_RecordOptions` or None.
_TIMESTAMP, _VALUE, _KEY, _OPTIONS = range(4)
_FIELD_COUNT = 4
_NS_PER_MS = 1_000_000


class _RecordOptions(msgspec.Struct, gc=False):
    """The arguments of `RecordBuffer.append` that most records do not have."""

    partition: int | None
    headers: HeaderPairs | None
    on_delivery: Any


class RecordBuffer:
    """The records of a producer's open batch. Threads, signal handlers and finalizers can append without a lock.

    `seal` ends the appends. Each record is then either in the buffer, or its `append` has returned -1. The methods that
    read the records need a sealed buffer.

    The extension achieves that by keeping the GIL. This class appends a record with one list operation, and then checks
    that the buffer is still open. If it is not, the length of the list decides: the first one that `seal` has stored.

    Args:
        room: The initial `room`.
        stores_rows: Whether the values are the rows of a typed topic, which the buffer keeps as objects.

    Attributes:
        room: The size of the further records that the buffer accepts, in bytes. The owner can increase it.
        timestamps_start: The smallest timestamp that `append` accepts without `size`.
        timestamps_stop: The end of those timestamps. The owner can narrow this range, which is `USUAL_TIMESTAMPS`.
        row_writer: The `RowWriter` that has encoded all rows, or None if there is no such writer.
    """

    __slots__ = (
        "_fields",
        "_has_options",
        "_is_open",
        "_sealed_lengths",
        "_stores_rows",
        "_times",
        "room",
        "timestamps_start",
        "timestamps_stop",
    )

    row_writer: RowWriter | None = None

    def __init__(self, room: int, stores_rows: bool = False) -> None:
        self.room = room
        self.timestamps_start = USUAL_TIMESTAMPS.start
        self.timestamps_stop = USUAL_TIMESTAMPS.stop
        self._stores_rows = stores_rows
        self._is_open = True
        self._fields: list[Any] = []
        self._has_options = False
        self._sealed_lengths: list[int] = []
        self._times: memoryview | None = None

    @property
    def count(self) -> int:
        """The number of records."""
        return (self._sealed_lengths[0] if self._sealed_lengths else len(self._fields)) // _FIELD_COUNT

    def append(
        self,
        value: Any,
        key: Any,
        partition: int | None,
        headers: Any,
        timestamp: Any,
        on_delivery: Any,
        max_size: int,
        size: int = -1,
    ) -> int:
        """Adds a record with the arguments of `Producer.produce`, and returns its row number.

        The method *declines* a record by returning -1. It does so if the buffer is sealed, if the record exceeds `room`
        or `max_size`, or if an argument is not in its usual form. The caller then converts or rejects the arguments.
        Subclasses are declined, so the method never runs the user's code. If it declines a record or raises
        `MemoryError`, the buffer is unchanged.

        Args:
            value: None, `bytes`, or a `str` that is valid Unicode.
            key: Like `value`.
            partition: None or a partition number.
            headers: None, a dict, or a list or a tuple of tuples. A name is a `str`, and a content is like `value`.
            timestamp: None for the current time, or an int from `timestamps_start` up to `timestamps_stop`.
            on_delivery: None or a callable object.
            max_size: The size of the largest record that the buffer may accept, in bytes.
            size: The size of a record that the caller has converted, in bytes. Its key and its value are not `str`, its
                headers are `HeaderPairs`, and its timestamp may be any valid one. A row needs this argument unless it
                is an `EncodedRow`. The default is `RECORD_OVERHEAD`, `HEADER_OVERHEAD` for each header, and the bytes
                of all fields.
        """
        if size < 0:
            if type(value) is bytes and key is None:
                size = RECORD_OVERHEAD + len(value)
            elif type(value) is bytes and type(key) is bytes:
                size = RECORD_OVERHEAD + len(value) + len(key)
            else:
                try:
                    value, key = _field_bytes(value), _field_bytes(key)
                except ValueError:
                    return -1
                size = RECORD_OVERHEAD + len(value or b"") + len(key or b"")
            if headers is not None:
                try:
                    headers, headers_size = _copy_headers(headers)
                except ValueError:
                    return -1
                size += headers_size
            if timestamp is not None and not (
                type(timestamp) is int and self.timestamps_start <= timestamp < self.timestamps_stop
            ):
                return -1
        if partition is None and headers is None and on_delivery is None:
            options = None
        elif on_delivery is None or callable(on_delivery):
            options = _RecordOptions(partition, headers, on_delivery)
            self._has_options = True
        else:
            return -1
        # This object identifies the record. The added microsecond avoids Python's shared objects for small integers.
        nanoseconds = time_ns() if timestamp is None else timestamp * _NS_PER_MS + 1000
        fields = self._fields
        start = len(fields)
        if size > self.room or size > max_size or not self._is_open:
            return -1
        fields += (nanoseconds, value, key, options)
        self.room -= size
        if self._is_open and fields[start] is nanoseconds:
            return start // _FIELD_COUNT
        while fields[start] is not nanoseconds:  # Another caller has appended meanwhile.
            start += _FIELD_COUNT
        if not self._is_open:
            self.seal()
            if start >= self._sealed_lengths[0]:
                return -1
        return start // _FIELD_COUNT

    def seal(self) -> None:
        """Fixes the records. Further calls have no effect."""
        self._is_open = False
        self._sealed_lengths.append(len(self._fields))

    def _column(self, field: int) -> list[Any]:
        return self._fields[field : self._sealed_lengths[0] : _FIELD_COUNT]

    def _option(self, name: str) -> list[Any] | None:
        """Returns one option of each record, or None if no record has it."""
        if not self._has_options:
            return None
        column = [entry and getattr(entry, name) for entry in self._column(_OPTIONS)]
        return column if any(map(is_not, column, repeat(None))) else None

    def times(self) -> memoryview:
        """Returns the timestamps in milliseconds since the epoch, as int64 values that do not refer to the buffer."""
        if self._times is None:
            self._times = (np.fromiter(self._column(_TIMESTAMP), np.int64, self.count) // _NS_PER_MS).data
        return self._times

    def callbacks(self) -> list[Any] | None:
        """Returns the `on_delivery` of each record, or None if no record has one."""
        return self._option("on_delivery")

    def partitions(self) -> list[int | None] | None:
        """Returns the `partition` of each record, or None if no record has one."""
        return self._option("partition")

    def keys(self, column: int | None = None) -> list[bytes | None]:
        """Returns the key of each record. A buffer with a `row_writer` can take them from the column at a position."""
        return self._column(_KEY)

    def rows(self) -> list[Any]:
        """Returns the values of a buffer that stores rows, and an empty list otherwise."""
        return self._column(_VALUE) if self._stores_rows else []

    def select(self, rows: Iterable[int]) -> RecordBuffer:
        """Returns the records with the given ascending row numbers, as a new buffer for `write_buffers`."""
        fields = self._fields
        selected = RecordBuffer(0, self._stores_rows)
        for row in rows:
            selected._fields += fields[row * _FIELD_COUNT : (row + 1) * _FIELD_COUNT]
        selected._has_options = self._has_options
        selected.seal()
        return selected

    def size(self) -> int:
        """Returns the sum of the default sizes of `append`. Rows count only if they are of the class `EncodedRow`."""
        fields = self.keys() if self._stores_rows else self.keys() + self._column(_VALUE)
        headers_size = sum(_copy_headers(pairs)[1] for pairs in self._option("headers") or () if pairs)
        return RECORD_OVERHEAD * self.count + sum(map(len, filter(None, fields))) + headers_size

    def to_table(self) -> pa.RecordBatch:
        """Returns the records with the default schema. If the buffer stores rows, the values are null."""
        count = self.count
        keys = self.keys()
        headers = self._option("headers")
        columns = [
            nulls(count, pa.binary()) if keys[0] is None and keys.count(None) == count else binary_array(keys),
            nulls(count, pa.binary()) if self._stores_rows else binary_array(self._column(_VALUE)),
            nulls(count, HEADERS_TYPE)
            if headers is None
            else pa.array([pairs or None for pairs in headers], HEADERS_TYPE),
            timestamp_array(np.asarray(self.times())),
        ]
        return pa.RecordBatch.from_arrays(columns, schema=DEFAULT_SCHEMA)


def _field_bytes(field: object) -> bytes | None:
    """Returns the bytes of a key, a value or a header's content. Raises `ValueError` unless it has the usual form."""
    if field is None or type(field) is bytes:
        return field
    if type(field) is str:
        return field.encode()
    raise ValueError("The field must be converted.")


def _copy_headers(headers: Any) -> tuple[HeaderPairs, int]:
    """Returns headers as pairs, and their size. Raises `ValueError` unless they have the usual form."""
    if type(headers) is dict:
        headers = headers.copy().items()
    elif type(headers) is not list and type(headers) is not tuple:
        raise ValueError("The headers must be converted.")
    pairs = []
    size = 0
    for pair in headers:
        if type(pair) is not tuple or len(pair) != 2 or type(pair[0]) is not str:
            raise ValueError("The header must be converted.")
        name = pair[0]
        content = _field_bytes(pair[1])
        pairs.append((name, content))
        size += HEADER_OVERHEAD + len(name.encode()) + len(content or b"")
    return pairs, size


def write_buffers(buffers: Sequence[RecordBuffer]) -> tuple[bytes, int, int, int, int]:
    """Works like `write_message` for the records of sealed buffers.

    If the buffers store rows, one `RowWriter` must have encoded all of them. The message then has its topic's columns.

    Returns:
        The message, its `codec.wire_crc`, the smallest and the largest timestamp, and the bits of its optional columns.
    """
    fields = []
    for buffer in buffers:
        fields += buffer._fields[: buffer._sealed_lengths[0]]
    times = [nanoseconds // _NS_PER_MS for nanoseconds in fields[_TIMESTAMP::_FIELD_COUNT]]
    options = fields[_OPTIONS::_FIELD_COUNT]
    headers = [entry and entry.headers for entry in options] if any(options) else None
    message, crc = write_message(fields[_KEY::_FIELD_COUNT], fields[_VALUE::_FIELD_COUNT], headers, times)
    return message, crc, min(times), max(times), 0


def batch_checker(layout: RowLayout, timestamp_column: str) -> BatchChecker | None:
    """Returns the checker for all columns of a message. It is None without the extension, and for `OPAQUE` values."""
    return None


def row_writer(layout: RowLayout, schema: Any) -> RowWriter | None:
    """Returns the writer for the user's columns of a `LogSchema`. It is None without the extension."""
    return None


crc_of = ipc.crc_of


def count_intact_batches(data: Bytes, entries: bytes) -> int:
    """Returns the number of leading batches that match their CRCs and have the format version of this release.

    Args:
        data: Consecutive stored messages.
        entries: Their index entries.
    """
    view = _view(data)
    parsed = parse_entries(entries)[: count_valid_entries(entries)]
    for number, entry in enumerate(parsed):
        try:
            message = _message_of(view, entry, parsed[0])
        except CorruptRecord:
            return number
        if entry.format_version != FORMAT_VERSION or not ipc.CRC_END <= entry.header_length <= entry.length:
            return number
        metadata, body = message[: entry.header_length], message[entry.header_length :]
        if not ipc.matches_crc(bytes(metadata), crc_of(body), entry.crc):
            return number
    return len(parsed)


def batch_joiner(
    stored: RowLayout, selected: RowLayout, timestamp_column: str, max_batch_bytes: int
) -> BatchJoiner | None:
    """Returns the joiner for a layout. Without the extension there is none, so `runs` joins the batches with Arrow.

    Args:
        stored: The columns of the stored messages.
        selected: The same layout with only the columns of the result.
        timestamp_column: The name of the column that the append time replaces.
        max_batch_bytes: The size of the largest message that is joined.
    """
    return None


def row_reader(layout: RowLayout) -> RowReader | None:
    """Returns the reader for a layout. It is None without the extension, and for nanoseconds or `OPAQUE` values."""
    return None


def run_reader(stored: RowLayout, record: RowLayout) -> RunReader | None:
    """Returns the reader for a layout, or None as `row_reader` does.

    Args:
        stored: The columns of the stored messages.
        record: Four fields of those messages, which are the key, the value, the headers and the timestamp. For a typed
            topic, the value is a struct without a node.
    """
    return None


class TableCopier:
    """Copies the rows of a producer's tables into uncompressed messages of one stored schema. It is thread-safe.

    The results of both implementations have the same values, but their bytes can differ. A message that a method takes
    must come from the same implementation, either from a copier or from `write_buffers`.
    """

    # Below this size for each partition, one call of Arrow's `take` and a second copy cost less than a call for each.
    MIN_TAKE_BYTES = 128 * 1024

    def __init__(self, schema: pa.Schema) -> None:
        self._schema = schema

    def snapshot(self, batch: pa.RecordBatch, max_size: int) -> pa.Buffer | None:
        """Returns a message with the rows of a valid batch, or None if it would exceed `max_size` bytes.

        The batch must have the types of the schema. Its names do not matter.
        """
        # The size of the buffers is known at once, but those of a slice belong to a larger table.
        if batch.get_total_buffer_size() > max_size and pa.ipc.get_record_batch_size(batch) > max_size:
            return None
        message = self.write([batch])
        return message if message.size <= max_size else None

    def snapshot_unchecked(self, batch: pa.RecordBatch, max_size: int, timestamp: int | None) -> pa.Buffer | None:
        """Works like `snapshot` for a batch that may be corrupt.

        With a timestamp, the batch lacks the last column of the schema, which gets that value in each row. The result
        is also None for a corrupt batch, for text that is not UTF-8, and without the extension. The caller then checks
        and converts the batch.
        """
        return None

    def snapshot_values(self, buffers: list[Any], rows: int, max_size: int, timestamp: int) -> pa.Buffer | None:
        """Works like `snapshot` for separate columns.

        Args:
            buffers: For each column but the last, a valid Arrow array of its type. For numbers, booleans or fixed-size
                lists of those without nulls, it can also be a contiguous buffer with the values as Arrow stores them.
            rows: The number of rows.
            max_size: The largest size of the result, in bytes.
            timestamp: The value of the last column in each row.
        """
        if rows > max_size // 8:
            return None
        columns = []
        for kind, data in zip(self._schema.types, [*buffers, np.full(rows, timestamp, np.int64)], strict=True):
            if isinstance(data, pa.Array):
                if len(data) < rows:
                    raise InvalidRecord("A column of the table is too short.")
                columns.append(data[:rows])
                continue
            is_list = isinstance(kind, pa.FixedSizeListType)
            item, length = (kind.value_type, rows * kind.list_size) if is_list else (kind, rows)
            values = pa.py_buffer(data)
            if 8 * values.size < item.bit_width * length:
                raise InvalidRecord("A column of the table is too short.")
            array = pa.Array.from_buffers(item, length, [None, values])
            columns.append(pa.Array.from_buffers(kind, rows, [None], children=[array]) if is_list else array)
        batch = pa.RecordBatch.from_arrays(columns, schema=self._schema)
        return self.snapshot(batch, max_size)

    def distribute(self, table: Table, assignment: Iterable[tuple[int, Rows]]) -> dict[int, pa.Buffer]:
        """Returns a message for each partition of an assignment, with the selected rows in the given order."""
        selections = {partition: row_array(rows) for partition, rows in assignment}
        batch = copy_unsafe_slices(read_table(table, self._schema))
        if batch.get_total_buffer_size() > len(selections) * self.MIN_TAKE_BYTES:
            return {partition: _serialize(_take(batch, rows)) for partition, rows in selections.items()}
        ordered = _take(batch, np.concatenate(list(selections.values())))
        copies = {}
        start = 0
        for partition, rows in selections.items():
            copies[partition] = self.write([ordered.slice(start, len(rows))])
            start += len(rows)
        return copies

    def write(self, tables: Sequence[Table]) -> pa.Buffer:
        """Returns one message with all rows of at least one table."""
        # The writer alone would pad a slice with the bytes of the next rows, so a single table is also joined.
        return _serialize(pa.concat_batches([read_table(table, self._schema) for table in tables]))

    def null_counts(self, message: pa.Buffer) -> list[int]:
        """Returns the number of nulls in each column of a message."""
        return [column.null_count for column in read_table(message, self._schema).columns]

    def time_range(self, message: pa.Buffer, column: int) -> tuple[int, int]:
        """Returns the earliest and the latest time in a column without nulls. The message must have rows."""
        array = read_table(message, self._schema).column(column)
        times = np.frombuffer(array.buffers()[1], np.int64, len(array))
        return times.item(times.argmin()), times.item(times.argmax())  # `min` has a high fixed cost.


def table_copier(schema: pa.Schema) -> TableCopier:
    """Returns the copier for a stored schema."""
    return TableCopier(schema)


def _serialize(batch: pa.RecordBatch) -> pa.Buffer:
    return with_zero_based_lists(batch).serialize()


def _take(table: pa.RecordBatch, rows: Int64Array) -> pa.RecordBatch:
    import pyarrow.compute as pc  # Every server imports this module, and most of them do not need that slow import.

    indices = pa.Array.from_buffers(pa.int64(), len(rows), [None, pa.py_buffer(rows)])
    return pc.call_function("take", [table, indices])  # The method `take` has a higher fixed cost.


def _view(data: Bytes) -> memoryview:
    return memoryview(data).cast("B") if len(data) else memoryview(b"")


def _message_of(data: memoryview, entry: IndexEntry, first: IndexEntry) -> memoryview:
    start = entry.position - first.position
    if start < 0 or start + entry.length > len(data):
        raise CorruptRecord("A message is incomplete.")
    return data[start : start + entry.length]


class _Message:
    """The field nodes, the buffers and the body of an uncompressed message with stored metadata."""

    def __init__(self, data: memoryview) -> None:
        try:
            (self.rows,) = _INT64.unpack_from(data, ipc.ROWS_AT)
            nodes_end = ipc.NODES_AT + 16 * max(0, _INT32.unpack_from(data, ipc.NODES_AT - 4)[0])
            body_at = nodes_end + 8 + 16 * max(0, _INT32.unpack_from(data, nodes_end + 4)[0])
        except struct.error:
            raise CorruptRecord("The metadata is incomplete.") from None
        if body_at > len(data):
            raise CorruptRecord("The metadata is incomplete.")
        nodes = bytes(data[ipc.NODES_AT : nodes_end])
        buffers = bytes(data[nodes_end + 8 : body_at])
        self.body = data[body_at:]
        expected = ipc.metadata_template(
            ipc.IpcMessage(self.rows, nodes, buffers, "none", b"", pa.py_buffer(self.body))
        )
        if expected != (bytes(data[: ipc.VALUE_AT]), bytes(data[ipc.CRC_END : body_at])) or self.rows < 0:
            raise CorruptRecord("The metadata does not describe an uncompressed batch of this size.")
        self.nodes: list[tuple[int, int]] = list(_PAIR.iter_unpack(nodes))
        self.buffers: list[tuple[int, int]] = list(_PAIR.iter_unpack(buffers))

    def buffer(self, index: int, min_size: int) -> memoryview:
        start, size = self.buffers[index]
        if start < 0 or size < min_size or start + size > len(self.body):
            raise CorruptRecord("A buffer is outside the body or too short.")
        return self.body[start : start + size]


class _Column:
    """One field node of a message, with its buffers.

    Args:
        message: The message.
        node: The position of the node.
        buffer: The position of its first buffer.
        min_length: The number of values that the node must have.
        has_offsets: Whether the type has offsets.
        value_width: The size of a value in bytes, 0 if it is variable, or None if the type has no values.
    """

    def __init__(
        self, message: _Message, node: int, buffer: int, min_length: int, has_offsets: bool, value_width: int | None
    ) -> None:
        self.length, null_count = message.nodes[node]
        if not min_length <= self.length <= ipc.MAX_NODE_LENGTH or null_count < 0:
            raise CorruptRecord("A column has too few values.")
        self._validity = message.buffer(buffer, (self.length + 7) // 8) if null_count else None
        if has_offsets:
            buffer += 1
            self._offsets = message.buffer(buffer, 4 * (self.length + 1) if self.length else 0)
        if value_width is not None:
            self._values = message.buffer(buffer + 1, value_width * self.length)

    def is_null(self, row: int) -> bool:
        return self._validity is not None and not self._validity[row // 8] >> row % 8 & 1

    def bounds(self, row: int, limit: int) -> tuple[int, int]:
        start, end = _BOUNDS.unpack_from(self._offsets, 4 * row)
        if not 0 <= start <= end <= limit:
            raise CorruptRecord("The offsets of a column are out of order or out of range.")
        return start, end

    def value(self, row: int) -> bytes | None:
        if self.is_null(row):
            return None
        start, end = self.bounds(row, len(self._values))
        return bytes(self._values[start:end])

    def integer(self, row: int) -> int:
        number: int = _INT64.unpack_from(self._values, 8 * row)[0]
        return number


class _RecordColumns:
    """The columns of a record message. A sparse message also has the offset of each row."""

    def __init__(self, message: _Message, is_sparse: bool) -> None:
        if (len(message.nodes), len(message.buffers)) != (_RECORD_NODES + is_sparse, _RECORD_BUFFERS + 2 * is_sparse):
            raise CorruptRecord("The batch does not have the columns of its topic.")
        self.rows = rows = message.rows
        self.keys = _Column(message, 0, 0, rows, True, 0)
        self.values = _Column(message, 1, 3, rows, True, 0)
        self._lists = _Column(message, 2, 6, rows, True, None)
        self._pairs = _Column(message, 3, 8, 0, False, None)
        self._names = _Column(message, 4, 9, self._pairs.length, True, 0)
        self._contents = _Column(message, 5, 12, self._pairs.length, True, 0)
        self.timestamps = _Column(message, 6, 15, rows, False, 8)
        self.offsets = _Column(message, 7, 17, rows, False, 8) if is_sparse else None

    def headers(self, row: int) -> list[tuple[bytes, bytes | None]]:
        if self._lists.is_null(row):
            return []
        pairs = range(*self._lists.bounds(row, self._pairs.length))
        return [(self._names.value(pair) or b"", self._contents.value(pair)) for pair in pairs]


# Kafka's records


def from_kafka(data: Bytes, count: int, base_timestamp: int, now_ms: int, uses_append_time: bool) -> ArrowBatch:
    """Converts the records of a Kafka batch to a record message.

    Args:
        data: The uncompressed records.
        count: The number of records that the batch declares. It must be positive.
        base_timestamp: The timestamp to which the records add their deltas.
        now_ms: The timestamp for records that have none, because every row of the log has a time.
        uses_append_time: Whether the leader's time replaces the timestamps, so that all records get `now_ms`.

    Raises:
        InvalidRecord: The lengths are inconsistent, or the key of a header is null or not UTF-8.
        RecordTooLarge: The batch has more than `MAX_ITEMS_PER_BATCH` records and headers.
    """
    batch = _KafkaReader(bytes(data))
    items = count
    keys = []
    values = []
    headers = []
    times = []
    for _ in range(count):
        record = _KafkaReader(batch.take(batch.varint()))
        record.take(1)  # The attributes are unused.
        timestamp = _wrap(base_timestamp + record.varint())
        times.append(now_ms if uses_append_time or timestamp == NO_TIMESTAMP else timestamp)
        record.varint()  # The offset delta is skipped, because the leader numbers the records itself.
        keys.append(record.nullable_bytes())
        values.append(record.nullable_bytes())
        if (header_count := record.varint()) < 0:
            raise InvalidRecord("A record has a negative number of headers.")
        items += header_count
        if items > MAX_ITEMS_PER_BATCH:
            raise RecordTooLarge(f"A batch may have at most {MAX_ITEMS_PER_BATCH} records and headers.")
        headers.append([(record.header_name(), record.nullable_bytes()) for _ in range(header_count)])
        record.check_end()
    batch.check_end()
    return ArrowBatch(*write_message(keys, values, headers, times), 0, min(times), max(times), items)


def find_invalid_header_keys(data: Bytes, count: int) -> list[int]:
    """Returns the positions of the records that have a header whose key is not UTF-8. Both codecs use it.

    It examines only the first `count` records, and stops at the record that exceeds `MAX_ITEMS_PER_BATCH` headers.

    Raises:
        InvalidRecord: The lengths are inconsistent.
    """
    batch = _KafkaReader(bytes(data))
    found = []
    items = 0
    for position in range(count):
        record = _KafkaReader(batch.take(batch.varint()))
        record.take(1)  # The attributes, the two deltas, the key and the value are skipped.
        record.varint()
        record.varint()
        record.nullable_bytes()
        record.nullable_bytes()
        header_count = record.varint()
        items += max(0, header_count)
        if items > MAX_ITEMS_PER_BATCH:
            break
        for _ in range(header_count):
            try:
                record.take(record.varint()).decode()
            except UnicodeDecodeError:
                found.append(position)
                break
            record.nullable_bytes()
    return found


class _KafkaReader:
    """A position in the bytes of a record or of several records."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def take(self, size: int) -> bytes:
        if not 0 <= size <= len(self._data) - self._at:
            raise InvalidRecord("The record batch is shorter than its lengths declare.")
        self._at += size
        return self._data[self._at - size : self._at]

    def varint(self) -> int:
        zigzag = 0
        for position, byte in enumerate(self._data[self._at : self._at + 10]):
            zigzag |= (byte & 0x7F) << 7 * position
            if byte < 0x80:
                self._at += position + 1
                zigzag &= (1 << 64) - 1
                return (zigzag >> 1) ^ -(zigzag & 1)
        raise InvalidRecord("A varint is incomplete or longer than ten bytes.")

    def nullable_bytes(self) -> bytes | None:
        size = self.varint()
        return None if size < 0 else self.take(size)

    def header_name(self) -> str:
        try:
            return self.take(self.varint()).decode()
        except UnicodeDecodeError:
            raise InvalidRecord("The key of a record header is not valid UTF-8.") from None

    def check_end(self) -> None:
        if self._at != len(self._data):
            raise InvalidRecord("The record batch is longer than its lengths declare.")


def to_kafka(data: Bytes, entries: bytes, offset: int, max_bytes: int) -> KafkaRun:
    """Converts stored records of an untyped topic to the records of one Kafka batch. It does not check the CRCs.

    The run ends before a stored batch that cannot share a Kafka batch with the first one. Such a batch has another
    leader epoch, another append time or another layout, or it is compressed.

    Args:
        data: Consecutive stored messages.
        entries: Their index entries. One of them must end at or after `offset`, and that one must not be compressed.
        offset: The first offset that is wanted.
        max_bytes: The limit for the payload. The first record is converted even if it is larger.

    Raises:
        CorruptRecord: A message is inconsistent.
    """
    start = find_entry(entries, offset)
    count = len(entries) // ENTRY_SIZE
    if start == count:
        raise CorruptRecord("No batch contains the offset.")
    origin = entry_at(entries, 0)
    first = entry_at(entries, start)
    payload = bytearray()
    has_append_time = bool(first.attributes & LOG_APPEND_TIME)
    run = KafkaRun(b"", 0, -1, offset, NO_TIMESTAMP, NO_TIMESTAMP, first.leader_epoch, has_append_time)
    for entry in (entry_at(entries, number) for number in range(start, count)):
        if run_key(entry) != run_key(first) or _encoding(entry) != _encoding(first):
            break
        columns = _RecordColumns(_Message(_message_of(_view(data), entry, origin)), entry.attributes & SPARSE_BATCH > 0)
        for row, row_offset in _rows_from(columns, entry, offset):
            timestamp = entry.max_timestamp if has_append_time else columns.timestamps.integer(row)
            if not run.count:
                run.base_offset = row_offset
                run.base_timestamp = timestamp
                run.max_timestamp = timestamp
            offset_delta = _wrap(row_offset - run.base_offset)
            record = _kafka_record(columns, row, _wrap(timestamp - run.base_timestamp), offset_delta)
            if run.count and (len(payload) + len(record) > max_bytes or offset_delta > MAX_OFFSET_DELTA):
                run.payload = bytes(payload)
                run.next_offset = row_offset
                return run
            payload += record
            run.count += 1
            run.max_timestamp = max(run.max_timestamp, timestamp)
        run.next_offset = _wrap(entry.last_offset + 1)
    run.payload = bytes(payload)
    return run


def _encoding(entry: IndexEntry) -> tuple[object, int]:
    """Returns the layout and the compression of a stored batch."""
    return entry.layout, entry.attributes & COMPRESSION_MASK


def _rows_from(columns: _RecordColumns, entry: IndexEntry, offset: int) -> Iterator[tuple[int, int]]:
    """Yields the position and the offset of each row from `offset` on."""
    rows = range(columns.rows)
    offset_of = columns.offsets.integer if columns.offsets else lambda row: _wrap(entry.base_offset + row)
    for row in rows[bisect_left(rows, offset, key=offset_of) :]:
        yield row, offset_of(row)


def _kafka_record(columns: _RecordColumns, row: int, timestamp_delta: int, offset_delta: int) -> bytes:
    headers = columns.headers(row)
    fields = [b"\0", _varint(timestamp_delta), _varint(offset_delta)]
    fields += _nullable_bytes(columns.keys.value(row)), _nullable_bytes(columns.values.value(row))
    fields.append(_varint(len(headers)))
    for name, value in headers:
        fields += _nullable_bytes(name), _nullable_bytes(value)
    return _nullable_bytes(b"".join(fields))


def _nullable_bytes(value: bytes | None) -> bytes:
    return _varint(-1) if value is None else _varint(len(value)) + value


def _varint(number: int) -> bytes:
    zigzag = (number << 1) ^ (number >> 63)
    encoded = bytearray()
    while zigzag >= 0x80:
        encoded.append(zigzag & 0x7F | 0x80)
        zigzag >>= 7
    encoded.append(zigzag)
    return bytes(encoded)


def _wrap(number: int) -> int:
    """Returns the result of an addition or a subtraction of 64-bit integers, as Java computes it."""
    return (number + 2**63) % 2**64 - 2**63


# JSON


def json_converter(layout: RowLayout) -> JsonConverter | None:
    """Returns the converter for a layout. Without the extension there is none, so the caller uses `json_columns`."""
    return None


# Kafka's Produce request


def read_produce_request(frame: memoryview, max_batches: int) -> ProduceRequest | None:
    """Decodes the frame of a request with at most `max_batches` batches, or declines it and returns None.

    `ProduceRequest` lists what the extension declines. Without the extension, every request is declined.
    """
    return None


# Key hashing

_MURMUR_SEED = 0x9747B28C
_MURMUR_FACTOR = 0x5BD1E995
_UINT32_MASK = 0xFFFFFFFF


def murmur2(key: bytes) -> int:
    """Returns Kafka's hash of a key as an unsigned 32-bit integer. The algorithm is Austin Appleby's MurmurHash2."""
    state = (_MURMUR_SEED ^ len(key)) & _UINT32_MASK
    words = len(key) // 4
    for word in struct.unpack_from(f"<{words}I", key):
        word = word * _MURMUR_FACTOR & _UINT32_MASK
        word = (word ^ word >> 24) * _MURMUR_FACTOR & _UINT32_MASK
        state = (state * _MURMUR_FACTOR & _UINT32_MASK) ^ word
    if tail := key[4 * words :]:
        state = (state ^ int.from_bytes(tail, "little")) * _MURMUR_FACTOR & _UINT32_MASK
    state = (state ^ state >> 13) * _MURMUR_FACTOR & _UINT32_MASK
    return state ^ state >> 15


def murmur2_column(data: Any, offsets: Any) -> bytes:
    """Returns the `murmur2` of each of n keys, as little-endian uint32 values.

    Args:
        data: A contiguous buffer with the concatenated keys.
        offsets: A contiguous buffer with the n + 1 int64 positions that delimit the keys.

    Raises:
        ValueError: The offsets are out of order or outside the data.
    """
    keys = _view(data)
    hashes = []
    positions = [position for (position,) in _INT64.iter_unpack(_view(offsets))]
    for start, end in zip(positions, positions[1:], strict=False):
        if not 0 <= start <= end <= len(keys):
            raise ValueError("The offsets of the keys are out of order or out of range.")
        hashes.append(murmur2(bytes(keys[start:end])))
    return struct.pack(f"<{len(hashes)}I", *hashes)


class KeyIndex:
    """Finds rows by their keys. It keeps its arguments, which must not change. It is thread-safe.

    Args:
        entries: A contiguous buffer with one uint64 for each row, in ascending order. Its upper half is the `murmur2`
            of the row's key, and its lower half is the row. A hash only selects candidates, and their keys decide.
        data: The keys of the rows, as for `murmur2_column`.
        offsets: Their positions. A key with invalid positions matches no other.
    """

    def __init__(self, entries: Any, data: Any, offsets: Any) -> None:
        self._entries = _view(entries).cast("Q")
        self._data = _view(data)
        self._offsets = _view(offsets).cast("q")

    def find(self, key: Any) -> int:
        """Returns the row of a key, or -1."""
        entries = self._entries
        key_hash = murmur2(key)
        at = bisect_left(entries, key_hash << 32)
        while at < len(entries) and entries[at] >> 32 == key_hash:
            row = entries[at] & 0xFFFFFFFF
            if _key_at(self._data, self._offsets, row) == key:
                return row
            at += 1
        return -1

    def find_all(self, data: Any, offsets: Any) -> bytes:
        """Returns the result of `find` for keys in the form of `murmur2_column`, as little-endian int64 values."""
        all_keys, positions = _view(data), _view(offsets).cast("q")
        keys = (_key_at(all_keys, positions, row) for row in range(len(positions) - 1))
        return b"".join(_INT64.pack(-1 if key is None else self.find(key)) for key in keys)


def _key_at(data: memoryview, offsets: memoryview, row: int) -> memoryview | None:
    is_valid = row < len(offsets) - 1 and 0 <= offsets[row] <= offsets[row + 1] <= len(data)
    return data[offsets[row] : offsets[row + 1]] if is_valid else None
