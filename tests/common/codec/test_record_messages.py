"""Record messages, compared with pyarrow and with the other implementation."""

from __future__ import annotations

import struct

import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import ENTRY_SIZE, pack_entry
from rayqueue.common.format.codec import NAME, plain, wire_crc
from rayqueue.common.format.log.batches import encode_batch
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.errors import CorruptRecord
from tests.common.codec.twins import (
    NO_LIMIT,
    check_message,
    check_record_message,
    check_run_reader,
    check_stored_batches,
    check_twins,
    header_of,
    read_records,
    run_decoder,
    store,
    store_rows,
)
from tests.support.seeds import seeded_random

blobs = st.none() | st.binary(max_size=12)
headers = st.none() | st.lists(st.tuples(st.text(max_size=3), blobs), min_size=1, max_size=3)
records = st.lists(st.tuples(blobs, blobs, headers, st.integers(-(2**63), 2**63 - 1)), min_size=1, max_size=20)
SAMPLE = [b"k", None, b"key"], [b"first", b"", None], [[("é", b"1"), ("b", None)], None, [("c", b"")]], [1, 2, 3]
BUFFERS_AT = ipc.NODES_AT + 16 * 7 + 8


def entry_for(message: bytes) -> bytes:
    return pack_entry(header_of(0, 3), 0, len(message), 0)


def to_kafka(codec, message: bytes):
    return codec.to_kafka(message, entry_for(message), 0, NO_LIMIT)


def columns_of(rows) -> list[list]:
    return [list(column) for column in zip(*rows, strict=True)]


@pytest.mark.slow
@given(records)
def test_pyarrow_and_the_reader_read_the_written_message(codec, rows):
    message, crc = codec.write_message(*columns_of(rows))
    batch = pa.ipc.read_record_batch(message, DEFAULT_SCHEMA)
    batch.validate(full=True)
    assert batch == pa.record_batch(columns_of(rows), schema=DEFAULT_SCHEMA)
    assert crc == wire_crc(pa.py_buffer(message))
    assert check_record_message(message)
    keys, _, _, times = columns_of(rows)
    assert NAME == "plain" or check_message(message) == (len(rows), keys.count(None), min(times), max(times))
    assert (message, crc) == plain.write_message(*columns_of(rows))


@pytest.mark.parametrize("count", [1, 7, 8, 9, 63, 64, 65, 5000])
def test_late_null_and_omitted_columns_are_written(codec, count):
    values = [b"v" * 100] * (count - 1) + [None]
    message, _ = codec.write_message(None, values, None, range(count))
    assert check_record_message(message)
    assert read_records(message) == [(None, value, None, row) for row, value in enumerate(values)]


@pytest.mark.slow
@given(records, st.data())
def test_slice_that_pyarrow_has_written_is_read(codec, rows, data):
    start = data.draw(st.integers(0, len(rows) - 1))
    message, _ = store_rows(pa.record_batch(columns_of(rows), schema=DEFAULT_SCHEMA).slice(start))
    assert to_kafka(codec, message) == to_kafka(codec, plain.write_message(*columns_of(rows[start:]))[0])
    check_record_message(message)


def test_other_layouts_are_rejected(codec):
    batch = pa.record_batch(list(SAMPLE), schema=DEFAULT_SCHEMA)
    compressed, _ = store((encode_batch(batch, "zstd"), header_of(0, 3)))
    for message in (b"", batch.serialize(), compressed, store_rows(batch.drop_columns("key"))[0]):
        assert not check_record_message(message)
        with pytest.raises(CorruptRecord):
            to_kafka(codec, message)


def changed(message: bytes, at: int, layout: str, value: int) -> bytes:
    return message[:at] + struct.pack(layout, value) + message[at + struct.calcsize(layout) :]


@pytest.mark.slow
@pytest.mark.parametrize("value", [-1, 1 << 20, 2**63 - 1])
@pytest.mark.parametrize("field", [0, 8], ids=["position", "length"])
@pytest.mark.parametrize("buffer", [0, 1, 2, 4, 5, 6, 7, 10, 11, 12, 13, 14, 16])
def test_buffer_outside_the_body_is_rejected(codec, buffer, field, value):
    message = changed(plain.write_message(*SAMPLE)[0], BUFFERS_AT + 16 * buffer + field, "<q", value)
    assert not check_record_message(message)
    with pytest.raises(CorruptRecord):
        to_kafka(codec, message)


@pytest.mark.slow
@pytest.mark.parametrize("value", [-1, 100, 2**31 - 1])
@pytest.mark.parametrize("buffer", [1, 4, 7, 10, 13])
def test_invalid_offset_is_rejected(codec, buffer, value):
    message, _ = plain.write_message(*SAMPLE)
    (position,) = struct.unpack_from("<q", message, BUFFERS_AT + 16 * buffer)
    message = changed(message, BUFFERS_AT + 16 * 17 + position + 4, "<i", value)
    assert not check_record_message(message)
    with pytest.raises(CorruptRecord):
        to_kafka(codec, message)


def test_header_name_with_invalid_utf8_is_rejected(codec):
    message = plain.write_message(*SAMPLE)[0].replace("é".encode(), b"\xc0\x80")
    assert check_message(message) is None
    with pytest.raises(CorruptRecord):
        run_decoder(codec, UNTYPED_SCHEMA).read(message, entry_for(message), check_crc=False)
    assert not check_run_reader(UNTYPED_SCHEMA, 0, message, entry_for(message), check_crc=False)


@pytest.mark.slow
def test_implementations_agree_on_every_changed_byte():
    message, _ = plain.write_message(*SAMPLE)
    accepted = 0
    for at in range(len(message)):
        for value in (0, 0xFF, message[at] ^ 1, message[at] ^ 8):
            accepted += check_record_message(changed(message, at, "B", value))
        assert not check_record_message(message[:at])
    assert accepted


def test_batches_are_intact_up_to_the_first_changed_byte(codec):
    message = encode_batch(pa.record_batch(list(SAMPLE), schema=DEFAULT_SCHEMA))
    data, entries = store(*((message, header_of(3 * number, 3)) for number in range(3)))
    assert codec.count_intact_batches(data, entries) == 3
    assert codec.count_intact_batches(data[:-1], entries) == 2
    for at in range(0, len(data), 7):
        assert codec.count_intact_batches(changed(data, at, "B", data[at] ^ 1), entries) == at // (len(data) // 3)
    for at in range(len(entries)):
        assert codec.count_intact_batches(data, changed(entries, at, "B", entries[at] ^ 1)) == at // ENTRY_SIZE


@pytest.mark.slow
def test_implementations_agree_on_corrupt_stored_batches(soak):
    rng, message = seeded_random(0), encode_batch(pa.record_batch(list(SAMPLE), schema=DEFAULT_SCHEMA))
    data, entries = store((message, header_of(0, 3)), (message, header_of(3, 3)))
    for _ in range(2000 * soak):
        both = bytearray(entries + data)
        for _ in range(rng.randint(1, 3)):
            both[rng.randrange(len(both))] = rng.choice([0, 1, 0x80, 0xFF, rng.randrange(256)])
        check_stored_batches(
            bytes(both[len(entries) :]), bytes(both[: len(entries)]), rng.randrange(6), rng.randrange(99)
        )


def test_values_can_be_any_bytes_like_object():
    values = [bytearray(b"a"), memoryview(b"bc"), b""]
    assert check_twins("write_message", None, values, None, [0] * 3) == plain.write_message(
        None, [b"a", b"bc", b""], None, [0] * 3
    )
