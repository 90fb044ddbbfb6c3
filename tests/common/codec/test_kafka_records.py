"""The conversion of Kafka's record batches, compared with kafka-python and fuzzed."""

from __future__ import annotations

import random
import struct

import google_crc32c
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, strategies as st
from kafka.record.default_records import DefaultRecordBatchBuilder

from rayqueue.common.format.batch_header import LOG_APPEND_TIME, SPARSE_BATCH
from rayqueue.common.format.codec import plain
from rayqueue.common.format.codec.types import KAFKA_CODECS, MAX_ITEMS_PER_BATCH, KafkaRun
from rayqueue.common.format.log.batches import encode_batch, with_offsets
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, MAX_TIMESTAMP_MS, MIN_TIMESTAMP_MS
from rayqueue.common.protocol.kafka import records
from rayqueue.errors import CorruptRecord, InvalidRecord, RecordTooLarge
from tests.common.codec.twins import NO_LIMIT, NOW_MS, check_kafka_records, header_of, kafka_payload, store
from tests.server.kafka.support import build_batch, compress_batch, parse_batches, parse_records, replace_payload
from tests.support.seeds import seeded_random

LIMIT = 1 << 20

blobs = st.none() | st.binary(max_size=8) | st.sampled_from([63, 64, 8191, 8192]).map(bytes)
headers = st.lists(st.tuples(st.text(max_size=4), blobs), max_size=3)
times = st.integers(MIN_TIMESTAMP_MS, -2) | st.integers(0, MAX_TIMESTAMP_MS)  # -1 means that there is none.
rows = st.lists(st.tuples(blobs, blobs, headers, times), min_size=1, max_size=20)


def read(codec, data: bytes, limit: int = LIMIT, uses_append_time: bool = False) -> pa.RecordBatch:
    batch = records.read_batch(memoryview(data))
    payload = records.decompress(batch, limit)
    converted = codec.from_kafka(payload, batch.record_count, batch.base_timestamp, NOW_MS, uses_append_time)
    rows = pa.ipc.read_record_batch(converted.message, DEFAULT_SCHEMA)
    rows.validate(full=True)
    times = rows["timestamp"].cast(pa.int64()).to_pylist()
    assert (converted.min_timestamp, converted.max_timestamp) == (min(times), max(times))
    return rows


def write(codec, batch: pa.RecordBatch, offsets, max_bytes: int = NO_LIMIT, start: int = 0) -> tuple[bytes, int]:
    """Converts a compacted batch, which ends two offsets after its last row."""
    header = header_of(offsets[0], offsets[-1] + 3 - offsets[0], SPARSE_BATCH)
    run = codec.to_kafka(*store((with_offsets(encode_batch(batch), np.array(offsets)), header)), start, max_bytes)
    return b"".join(records.write_batch(run)), run.count


def as_rows(parsed) -> list[tuple]:
    return [(record.key, record.value, record.headers, record.timestamp) for record in parsed]


def encode(rows) -> bytes:
    builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 30)
    for offset, (key, value, pairs, timestamp) in enumerate(rows):
        builder.append(offset, timestamp, key, value, pairs)
    return bytes(builder.build())


@pytest.mark.slow
@given(rows, st.data())
def test_records_survive_the_conversion_to_arrow_and_back(codec, rows, data):
    start = data.draw(st.integers(0, len(rows) - 1))
    offsets = [10**12 + 1000 * row for row in range(len(rows))]
    encoded, count = write(codec, read(codec, encode(rows)), offsets, start=offsets[start] - 1)

    (written,) = parse_batches(encoded)
    assert (count, written.leader_epoch, written.next_offset) == (len(rows) - start, 7, offsets[-1] + 3)
    assert as_rows(parse_records(encoded)) == rows[start:]
    assert [record.offset for record in parse_records(encoded)] == offsets[start:]


@pytest.mark.slow
def test_large_batch_is_converted_in_both_directions(codec):
    rows = [(b"k%d" % row, bytes(row % 300), [("h", b"v")] * (row % 3), row) for row in range(3000)]
    assert as_rows(parse_records(write(codec, read(codec, encode(rows)), range(3000))[0])) == rows


def test_stored_batches_are_joined_while_they_can_share_a_header(codec):
    message = encode_batch(read(codec, build_batch([b"a", b"b"], timestamp=5)))
    headers = [header_of(0, 2), header_of(2, 2), header_of(4, 2, leader_epoch=8)]
    headers += [header_of(offset, 2, LOG_APPEND_TIME, leader_epoch=8) for offset in (6, 8, 10)]
    headers[-1].max_timestamp += 1
    data, entries = store(*((message, header) for header in headers))
    runs = [codec.to_kafka(data, entries, offset, NO_LIMIT) for offset in (1, 4, 6, 10)]
    assert [(run.base_offset, run.count, run.next_offset) for run in runs] == [
        (1, 3, 4),
        (4, 2, 6),
        (6, 4, 10),
        (10, 2, 12),
    ]
    assert [(run.leader_epoch, run.log_append_time) for run in runs] == [(7, False), (8, False), (8, True), (8, True)]
    assert [run.max_timestamp for run in runs] == [5, 5, NOW_MS, NOW_MS + 1]


def test_offsets_of_a_kafka_batch_fit_into_32_bits(codec):
    message = encode_batch(read(codec, build_batch([b"v"])))
    data, entries = store((message, header_of(0, 1)), (message, header_of(2**31, 1)))
    run = codec.to_kafka(data, entries, 0, NO_LIMIT)
    assert (run.count, run.next_offset) == (1, 2**31)


@pytest.mark.parametrize(("max_bytes", "count"), [(0, 1), (2 * 109 + 5, 2), (1 << 20, 5)])
def test_written_batch_stops_at_the_limit_but_has_at_least_one_record(codec, max_bytes, count):
    encoded, written = write(codec, read(codec, build_batch([bytes(100)] * 5)), [0, 2, 4, 6, 8], max_bytes)
    assert (written, len(parse_records(encoded))) == (count, count)
    assert parse_batches(encoded)[0].next_offset == (11 if count == 5 else 2 * count)


def test_bytes_and_headers_under_a_null_are_not_written(codec):
    def with_first_row_null(array: pa.Array) -> pa.Array:
        buffers = [pa.py_buffer(b"\x02"), *array.buffers()[1 : array.type.num_buffers]]
        children = [array.values] if array.type == HEADERS_TYPE else None
        return pa.Array.from_buffers(array.type, 2, buffers, children=children)

    columns = [pa.array([b"a", b"b"]), pa.array([b"c", b"d"]), pa.array([[("x", b"1")], [("y", b"2")]], HEADERS_TYPE)]
    batch = pa.record_batch([*map(with_first_row_null, columns), [5, 6]], schema=DEFAULT_SCHEMA)
    assert as_rows(parse_records(write(codec, batch, [0, 1])[0])) == [
        (None, None, [], 5),
        (b"b", b"d", [("y", b"2")], 6),
    ]


@pytest.mark.parametrize(("timestamp", "uses_append_time"), [(-1, False), (2**62, True)])
def test_record_without_a_usable_timestamp_gets_the_current_time(codec, timestamp, uses_append_time):
    rows = read(codec, build_batch([b"v"], timestamp=timestamp), uses_append_time=uses_append_time)
    assert rows["timestamp"].cast(pa.int64()).to_pylist() == [NOW_MS]


def xerial(*blocks: bytes) -> bytes:
    compressed = [pa.compress(block, "snappy", asbytes=True) for block in blocks]
    return (
        b"\x82SNAPPY\0" + struct.pack(">ii", 1, 1) + b"".join(struct.pack(">i", len(one)) + one for one in compressed)
    )


def compressed_batch(values: list[bytes], codec: str) -> bytes:
    plain = build_batch(values)
    payload = plain[records.HEADER_SIZE :]
    if codec == "xerial":
        return replace_payload(plain, xerial(payload[:50], payload[50:]), KAFKA_CODECS.index("snappy"))
    return compress_batch(plain, codec)


@pytest.mark.parametrize("compression", ["gzip", "snappy", "xerial", "lz4", "zstd"])
def test_compressed_batch_is_read_up_to_the_limit(compression):
    values = [b"%d" % number * 30 for number in range(100)]
    assert read(plain, compressed_batch(values, compression))["value"].to_pylist() == values
    with pytest.raises(RecordTooLarge):
        read(plain, compressed_batch([bytes(LIMIT)], compression))


@pytest.mark.parametrize("compression", ["gzip", "snappy", "lz4", "zstd"])
def test_written_batch_is_compressed_only_if_it_becomes_smaller(compression):
    def write_values(values):
        run = KafkaRun(kafka_payload(None, values), len(values), 0, len(values), 0, 0, 7, False)
        data = b"".join(records.write_batch(run, compression))
        assert read(plain, data)["value"].to_pylist() == values
        return records.read_batch(memoryview(data)).codec

    noise = seeded_random(0).randbytes(200_000)
    assert write_values([noise, bytes(300_000)]) == compression
    assert write_values([noise[:20]]) == "none"


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"", InvalidRecord),
        (build_batch([b"v"])[:-1], InvalidRecord),
        (build_batch([b"v"])[:-1] + b"\x01", CorruptRecord),
        (build_batch([b"v"]) * 2, InvalidRecord),
        (build_batch([b"v"])[:16] + b"\x01" + build_batch([b"v"])[17:], InvalidRecord),
        (replace_payload(build_batch([b"v"]), b""), InvalidRecord),
        (replace_payload(build_batch([b"v"]), build_batch([b"v", b"w"])[61:]), InvalidRecord),
        (replace_payload(build_batch([b"v"]), b"\xff" * 20), InvalidRecord),
        (replace_payload(build_batch([b"v"]), attributes=5), InvalidRecord),
        (replace_payload(build_batch([b"v"]), attributes=records.CONTROL_BATCH), InvalidRecord),
        (replace_payload(build_batch([b"v"]), attributes=1), CorruptRecord),
        (replace_payload(build_batch([b"v"], headers=[("ab", b"")]).replace(b"ab", b"\xff\xfe")), InvalidRecord),
        (build_batch([b"v"], producer=(1, 0, -1)), InvalidRecord),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_invalid_batch_is_rejected(codec, data, error):
    with pytest.raises(error):
        read(codec, data)


def test_endless_offset_delta_is_rejected_after_ten_bytes(codec):
    record = b"\0\0" + b"\x80" * 100 + b"\0" + b"\x01\x01\0"  # It is valid except for the length of the varint.
    with pytest.raises(InvalidRecord):
        read(
            codec,
            replace_payload(build_batch([b""]), bytes([2 * len(record) & 0x7F | 0x80, 2 * len(record) >> 7]) + record),
        )


def mutate(original: bytes, rng: random.Random) -> bytes:
    """Changes a few bytes of a batch, and corrects its length and its CRC."""
    mutated = bytearray(original)
    for _ in range(rng.randint(1, 3)):
        at = rng.randrange(21, len(mutated))
        mutated[at : at + rng.choice([1, 1, 1, 5])] = rng.choice([b"", b"\xff" * 5, b"\0", rng.randbytes(1)])
    struct.pack_into(">i", mutated, 8, len(mutated) - 12)
    struct.pack_into(">I", mutated, 17, google_crc32c.value(bytes(mutated[21:])))
    return bytes(mutated)


def test_declared_number_of_headers_is_limited(codec):
    record = b"\0\0\0\x01\x01" + plain._varint(MAX_ITEMS_PER_BATCH)
    with pytest.raises(RecordTooLarge):
        codec.from_kafka(plain._varint(len(record)) + record, 1, 0, NOW_MS, False)


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "gzip", "snappy", "xerial", "lz4", "zstd"])
def test_mutated_batch_with_a_valid_crc_is_converted_or_rejected_alike(compression, soak):
    rng = seeded_random(compression)
    values = [rng.randbytes(size) for size in (0, 5, 70, 200)]
    original = (
        build_batch(values, key=b"k", headers=[("h", b"1"), ("i", None)])
        if compression == "none"
        else compressed_batch(values, compression)
    )
    accepted = 0
    for _ in range((2_000 if compression == "none" else 300) * soak):
        try:
            batch = records.read_batch(memoryview(mutate(original, rng)))
            payload = bytes(records.decompress(batch, LIMIT))
        except CorruptRecord, InvalidRecord, RecordTooLarge:
            continue
        accepted += check_kafka_records(payload, batch.record_count, batch.base_timestamp)
    assert accepted
