"""The small-batch codec agrees with pyarrow, and it rejects inconsistent batches."""

from __future__ import annotations

import struct
from typing import Any

import google_crc32c
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rayqueue.errors import CorruptRecord
from rayqueue.format import ipc, small_batches
from rayqueue.format.batch_header import BatchHeader
from rayqueue.format.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, MAX_TIMESTAMP_MS, MIN_TIMESTAMP_MS, TIMESTAMP_TYPE
from rayqueue.format.small_batches import (
    READ_PAIRS_MAX,
    READ_RECORDS_MAX,
    WRITE_RECORDS_MAX,
    Records,
    read_batch,
    write_message,
)

BINARY = st.one_of(st.none(), st.just(b""), st.binary(max_size=40), st.binary(min_size=500, max_size=600))
HEADERS = st.one_of(st.none(), st.lists(st.tuples(st.text(max_size=9), BINARY), max_size=3))
RECORD = st.tuples(BINARY, BINARY, HEADERS, st.integers(MIN_TIMESTAMP_MS, MAX_TIMESTAMP_MS))
Columns = tuple[Any, list[Any], Any, list[int]]


@st.composite
def columns(draw: st.DrawFn, largest: int = 30) -> Columns:
    """Draws keys, values, headers and timestamps. The keys and the headers can be None."""
    keys, values, headers, times = map(list, zip(*draw(st.lists(RECORD, min_size=1, max_size=largest)), strict=True))
    return draw(st.sampled_from([keys, None])), values, draw(st.sampled_from([headers, None])), times


def arrow(given: Columns) -> pa.RecordBatch:
    """Returns the records as pyarrow encodes them."""
    keys, values, headers, times = given
    count = len(values)
    return pa.record_batch(
        [
            pa.nulls(count, pa.binary()) if keys is None else pa.array(keys, pa.binary()),
            pa.array(values, pa.binary()),
            pa.nulls(count, HEADERS_TYPE) if headers is None else pa.array(headers, HEADERS_TYPE),
            pa.array(times, TIMESTAMP_TYPE),
        ],
        schema=DEFAULT_SCHEMA,
    )


def stored(message: pa.Buffer | bytes, count: int) -> bytes:
    """Returns the stored form of a message."""
    split = ipc.split_message(pa.py_buffer(message))
    header = BatchHeader(0, count - 1, count, 1, -1, -1, -1, 0, 0, 0, 0)
    return ipc.to_log_batch(split, header).metadata + split.body.to_pybytes()


def header_length(message: bytes) -> int:
    return ipc.PREFIX_SIZE + int.from_bytes(message[4:8], "little")


def read(message: bytes, count: int) -> Records | None:
    return read_batch(message, header_length(message), count)


def as_read(given: Columns) -> Columns:
    keys, values, headers, times = given
    return (
        keys or [None] * len(values),
        values,
        [[]] * len(values) if headers is None else [pairs or [] for pairs in headers],
        times,
    )


def plain(records: Records | None) -> Columns:
    assert records is not None
    headers = [[]] * len(records.values) if records.headers is None else records.headers
    return records.keys, records.values, headers, list(records.times)


def few_pairs(given: Columns) -> bool:
    return sum(len(pairs or ()) for pairs in given[2] or ()) <= READ_PAIRS_MAX


# Writing


@given(columns())
def test_pyarrow_reads_the_written_message(given: Columns) -> None:
    message, crc = write_message(*given)
    found = pa.ipc.read_record_batch(pa.ipc.read_message(message), DEFAULT_SCHEMA)
    found.validate(full=True)
    assert found.equals(arrow(given))
    assert [column.null_count for column in found] == [column.null_count for column in arrow(given)]
    split = ipc.split_message(pa.py_buffer(message))
    assert split.codec == "none" and split.length == len(given[1])
    assert crc == ipc.wire_crc(split, google_crc32c.value(split.body))
    assert len(message) % 8 == len(split.header) % 8 == 0


@given(columns())
def test_body_is_identical_to_pyarrows(given: Columns) -> None:
    keys, values, headers, times = given
    if headers is None:
        headers = [None] * len(values)  # `pa.nulls` would produce larger buffers than necessary.
    ours = ipc.split_message(pa.py_buffer(write_message(keys, values, headers, times)[0]))
    theirs = ipc.split_message(arrow((keys, values, headers, times)).serialize())
    assert (ours.nodes, ours.buffers) == (theirs.nodes, theirs.buffers)
    assert ours.body.equals(theirs.body)


@pytest.mark.parametrize("count", [1, 2, 7, 8, 9, 63, 64, 65, WRITE_RECORDS_MAX])
def test_record_counts_around_bitmap_boundaries(count: int) -> None:
    pairs: list[Any] = [[("name", b"v" * i)] * (i % 4) if i % 3 else None for i in range(count)]
    given: Columns = ([b"k"] * count, [b"v" * (i % 11) if i % 5 else None for i in range(count)], pairs, [7] * count)
    for keys, headers in ((given[0], given[2]), (None, None), ([None] * count, [[]] * count)):
        variant: Columns = (keys, given[1], headers, given[3])
        found = pa.ipc.read_record_batch(pa.ipc.read_message(write_message(*variant)[0]), DEFAULT_SCHEMA)
        found.validate(full=True)
        assert found.equals(arrow(variant))


def test_large_values_and_unicode_header_names() -> None:
    given: Columns = ([b"\0" * 70_000], [b"x" * 150_000], [[("ключ", "значение".encode()), ("", None)]], [0])
    message, _ = write_message(*given)
    assert pa.ipc.read_record_batch(pa.ipc.read_message(message), DEFAULT_SCHEMA).equals(arrow(given))
    assert plain(read(stored(message, 1), 1)) == as_read(given)


# Reading


@given(columns())
def test_messages_of_both_writers_are_read_alike(given: Columns) -> None:
    count = len(given[1])
    for message in (write_message(*given)[0], arrow(given).serialize()):
        records = read(stored(message, count), count)
        if few_pairs(given):
            assert plain(records) == as_read(given)
        else:
            assert records is None


@given(columns(), st.data())
def test_slice_of_a_larger_batch_is_read(given: Columns, data: st.DataObject) -> None:
    """The offsets of a serialized slice need not start at zero."""
    count = len(given[1])
    start = data.draw(st.integers(0, count - 1))
    length = data.draw(st.integers(1, count - start))
    records = read(stored(arrow(given).slice(start, length).serialize(), length), length)
    if records is not None:
        assert plain(records) == tuple(column[start : start + length] for column in as_read(given))


def test_other_layouts_are_left_to_arrow() -> None:
    given: Columns = ([b"k"], [b"v"], None, [1])
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression="zstd")
    with pa.ipc.new_stream(sink, DEFAULT_SCHEMA, options=options) as writer:
        writer.write_batch(arrow(given))
    schema = DEFAULT_SCHEMA.serialize().size
    compressed = sink.getvalue().slice(schema, sink.getvalue().size - schema - 8)
    assert read(stored(compressed, 1), 1) is None
    assert read(arrow(given).serialize().to_pybytes(), 1) is None, "Arrow's own header"
    typed = pa.record_batch([pa.array([1])], names=["x"])
    assert read(stored(typed.serialize(), 1), 1) is None
    many = READ_RECORDS_MAX + 1
    assert read(stored(write_message(None, [b"v"] * many, None, [1] * many)[0], many), many) is None
    message = stored(write_message(*given)[0], 1)
    for position in (20, 100, 261, 276, 411):
        assert read(message[:position] + bytes([message[position] ^ 4]) + message[position + 1 :], 1) is None, position
    assert read(message[:600], 1) is None
    for bytes_, length, rows in ((b"", 0, 1), (message, 680, 1), (message, header_length(message), 0)):
        assert read_batch(bytes_, length, rows) is None


def test_omitted_and_reordered_buffers_are_read() -> None:
    """Arrow allows an empty array to omit its offsets, and buffers to be in any order."""
    message = bytearray(stored(write_message([b"key"], [b"value"], [None], [5])[0], 1))
    at = small_batches._BODY_AT - 16 * 17
    for buffer in (8, 9, 10, 11, 12, 13, 14):
        struct.pack_into("<qq", message, at + 16 * buffer, 0, 0)
    assert plain(read(bytes(message), 1)) == ([b"key"], [b"value"], [[]], [5])
    end = len(message) - small_batches._BODY_AT
    message += b"elsewhere" + bytes(7)
    struct.pack_into("<qq", message, at + 16 * 5, end + 4, 5)
    struct.pack_into("<q", message, ipc.BODY_LENGTH_AT, end + 16)
    assert plain(read(bytes(message), 1)) == ([b"key"], [b"where"], [[]], [5])


# Hostile bytes

HOSTILE: Columns = (
    [b"first", None, b"third"],
    [b"one", b"two", None],
    [[("a", b"1"), ("b", None)], None, [("c", b"3")]],
    [1, 2, 3],
)
MESSAGE = stored(write_message(*HOSTILE)[0], 3)
NODES_AT, BUFFERS_AT, BODY_AT = ipc.NODES_AT, small_batches._BODY_AT - 16 * 17, small_batches._BODY_AT
BUFFERS = list(struct.iter_unpack("<qq", MESSAGE[BUFFERS_AT:BODY_AT]))
LISTS, NAMES, CONTENTS, TIMES = 6, 9, 12, 15


def changed(layout: str, *changes: tuple[int, Any]) -> bytes:
    message = bytearray(MESSAGE)
    for at, value in changes:
        struct.pack_into(layout, message, at, value)
    return bytes(message)


def offset_position(column: int, index: int) -> int:
    """Returns the position of one offset of a column. `column` is the index of the column's first buffer."""
    return BODY_AT + BUFFERS[column + 1][0] + 4 * index


@pytest.mark.parametrize("column", [0, 3, LISTS, NAMES, CONTENTS])
@pytest.mark.parametrize(("index", "value"), [(0, -1), (0, 1000), (1, -5), (1, 1 << 30), (2, 0), (3, 1000), (3, -1)])
def test_invalid_offsets_are_rejected(column: int, index: int, value: int) -> None:
    message = changed("<i", (offset_position(column, index), value))
    if message != MESSAGE and not (value == 0 and column == LISTS):
        with pytest.raises(CorruptRecord):
            read(message, 3)


@pytest.mark.parametrize("buffer", [0, 1, 2, 3, 4, 5, 6, 7, 10, 11, 12, 13, 14, 16])
@pytest.mark.parametrize("value", [-1, -(1 << 63), 1 << 20, (1 << 63) - 1])
def test_buffer_outside_the_body_is_rejected(buffer: int, value: int) -> None:
    for field in (0, 8):
        with pytest.raises(CorruptRecord):
            read(changed("<q", (BUFFERS_AT + 16 * buffer + field, value)), 3)


@pytest.mark.parametrize("node", [0, 1, 2, 6])
@pytest.mark.parametrize("value", [-1, 0, 2, 1 << 62])
def test_wrong_column_length_is_rejected(node: int, value: int) -> None:
    with pytest.raises(CorruptRecord):
        read(changed("<q", (NODES_AT + 16 * node, value)), 3)


@pytest.mark.parametrize("node", [0, 1, 2, 5])
@pytest.mark.parametrize("value", [-1, 2, 1 << 62])
def test_wrong_null_count_is_rejected(node: int, value: int) -> None:
    with pytest.raises(CorruptRecord):
        read(changed("<q", (NODES_AT + 16 * node + 8, value)), 3)


def test_null_timestamp_is_rejected() -> None:
    with pytest.raises(CorruptRecord):
        read(changed("<q", (NODES_AT + 16 * 6 + 8, 1)), 3)


@pytest.mark.parametrize("value", [-1, -(1 << 63), 1 << 30, 1 << 62])
def test_wrong_number_of_header_pairs_is_not_read(value: int) -> None:
    message = changed("<q", *((NODES_AT + 16 * node, value) for node in (3, 4, 5)))
    if value > READ_PAIRS_MAX:
        assert read(message, 3) is None
    else:
        with pytest.raises(CorruptRecord):
            read(message, 3)


@pytest.mark.parametrize(("node", "field"), [(3, 0), (4, 0), (5, 0), (3, 8), (4, 8)])
def test_unusual_header_pairs_are_left_to_arrow(node: int, field: int) -> None:
    """Null names and surplus names are unusual, so pyarrow decides what they mean."""
    assert read(changed("<q", (NODES_AT + 16 * node + field, 2)), 3) is None


def test_header_name_with_invalid_utf8_is_rejected() -> None:
    with pytest.raises(CorruptRecord):
        read(changed("<B", (BODY_AT + BUFFERS[NAMES + 2][0], 0xFF)), 3)


def test_incomplete_body_is_rejected() -> None:
    for cut in range(BODY_AT, len(MESSAGE)):
        with pytest.raises(CorruptRecord):
            read(MESSAGE[:cut], 3)
        with pytest.raises(CorruptRecord):
            read(changed("<q", (ipc.BODY_LENGTH_AT, cut - BODY_AT))[:cut], 3)


@given(st.lists(st.tuples(st.integers(0, len(MESSAGE) - 9), st.integers(-(1 << 63), (1 << 63) - 1)), max_size=3))
def test_arbitrary_changes_give_records_or_corrupt_record(changes: list[tuple[int, int]]) -> None:
    message = changed("<q", *changes)
    try:
        records = read(message, 3)
    except CorruptRecord:
        return
    if records is not None:
        assert [len(column) for column in plain(records)] == [3, 3, 3, 3]


@given(st.binary(max_size=200), st.integers(1, READ_RECORDS_MAX))
def test_arbitrary_body_gives_records_or_corrupt_record(body: bytes, rows: int) -> None:
    message = bytearray(MESSAGE[:BODY_AT] + body)
    struct.pack_into("<q", message, ipc.BODY_LENGTH_AT, len(body))
    for node in (0, 1, 2, 6):
        struct.pack_into("<q", message, NODES_AT + 16 * node, rows)
    struct.pack_into("<q", message, ipc.ROWS_AT, rows)
    try:
        records = read(bytes(message), rows)
    except CorruptRecord:
        return
    assert records is None or [len(column) for column in plain(records)] == [rows] * 4
