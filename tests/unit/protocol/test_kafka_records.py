"""The conversion of Kafka's record batches, compared with kafka-python and fuzzed."""

from __future__ import annotations

import random
import struct

import google_crc32c
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st
from kafka.record.default_records import DefaultRecordBatchBuilder

from rayqueue.errors import CorruptRecord, InvalidRecord, InvalidTimestamp, RecordTooLarge
from rayqueue.format.log_schema import UNTYPED_SCHEMA
from rayqueue.format.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, MAX_TIMESTAMP_MS, MIN_TIMESTAMP_MS
from rayqueue.protocol.kafka import records
from rayqueue.protocol.kafka.records import RecordRun
from tests.kafka.support import build_batch, parse_batches, parse_records, replace_payload

NOW_MS = 123_456
LIMIT = 1 << 20

blobs = st.none() | st.binary(max_size=8) | st.sampled_from([63, 64, 8191, 8192]).map(bytes)
headers = st.lists(st.tuples(st.text(max_size=4), blobs), max_size=3)
times = st.integers(MIN_TIMESTAMP_MS, -2) | st.integers(0, MAX_TIMESTAMP_MS)  # -1 means that there is none.
rows = st.lists(st.tuples(blobs, blobs, headers, times), min_size=1, max_size=20)


def read(data: bytes, limit: int = LIMIT) -> records.KafkaRecords:
    batch = records.read_batch(memoryview(data))
    return records.read_records(batch, records.decompress(batch, limit), NOW_MS)


def to_arrow(parsed: records.KafkaRecords) -> pa.RecordBatch:
    batch = pa.record_batch(records.default_columns(parsed), schema=DEFAULT_SCHEMA)
    batch.validate(full=True)
    return batch


def write(batch: pa.RecordBatch, offsets, max_bytes: int = 1 << 30) -> tuple[bytes, int]:
    run = RecordRun(batch, UNTYPED_SCHEMA, np.array(offsets), offsets[-1] + 3, 7, False)
    return records.write_batch(run, *batch.columns[:3], max_bytes)


def as_rows(parsed) -> list[tuple]:
    return [(record.key, record.value, record.headers, record.timestamp) for record in parsed]


def encode(rows) -> bytes:
    builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 30)
    for offset, (key, value, pairs, timestamp) in enumerate(rows):
        builder.append(offset, timestamp, key, value, pairs)
    return bytes(builder.build())


def read_vectorized(data: bytes) -> pa.RecordBatch | None:
    batch = records.read_batch(memoryview(data))
    columns = records.read_columns(batch, records.decompress(batch, 1 << 30))
    return None if columns is None else pa.record_batch(list(columns), schema=DEFAULT_SCHEMA)


@given(rows, st.data())
def test_records_survive_the_conversion_to_arrow_and_back(rows, data):
    batch = to_arrow(read(encode(rows)))

    start = data.draw(st.integers(0, len(rows) - 1))
    offsets = [10**12 + 1000 * row for row in range(start, len(rows))]
    encoded, count = write(batch.slice(start), offsets)

    (written,) = parse_batches(encoded)
    assert (count, written.leader_epoch, written.next_offset) == (len(offsets), 7, offsets[-1] + 3)
    assert as_rows(parse_records(encoded)) == rows[start:]
    assert [record.offset for record in parse_records(encoded)] == offsets


@given(rows)
def test_vectorized_reader_returns_the_same_columns_as_the_loop(rows):
    data = encode([(key, value, [], timestamp) for key, value, _, timestamp in (rows * 300)[:300]])
    assert read_vectorized(data) == to_arrow(read(data, limit=1 << 30))


@pytest.mark.parametrize("unusual", [(None, b"v", [("h", b"")], 5), (None, b"v", [], -1)])
@pytest.mark.parametrize("position", [0, 150, 300])
def test_vectorized_reader_leaves_headers_and_missing_timestamps_to_the_loop(unusual, position):
    rows = [(None, b"v", [], 5)] * 300
    assert read_vectorized(encode([*rows[:position], unusual, *rows[position:]])) is None


@pytest.mark.parametrize(("max_bytes", "count"), [(0, 1), (61 + 2 * 107 + 5, 2), (1 << 20, 5)])
def test_written_batch_stops_at_the_limit_but_has_at_least_one_record(max_bytes, count):
    encoded, written = write(to_arrow(read(build_batch([bytes(100)] * 5))), [0, 2, 4, 6, 8], max_bytes)
    assert (written, len(parse_records(encoded))) == (count, count)
    assert parse_batches(encoded)[0].next_offset == (11 if count == 5 else 2 * count)


def test_bytes_and_headers_under_a_null_are_not_written():
    def with_first_row_null(array: pa.Array) -> pa.Array:
        buffers = [pa.py_buffer(b"\x02"), *array.buffers()[1 : array.type.num_buffers]]
        children = [array.values] if array.type == HEADERS_TYPE else None
        return pa.Array.from_buffers(array.type, 2, buffers, children=children)

    columns = [pa.array([b"a", b"b"]), pa.array([b"c", b"d"]), pa.array([[("x", b"1")], [("y", b"2")]], HEADERS_TYPE)]
    batch = pa.record_batch([*map(with_first_row_null, columns), [5, 6]], schema=DEFAULT_SCHEMA)
    assert as_rows(parse_records(write(batch, [0, 1])[0])) == [(None, None, [], 5), (b"b", b"d", [("y", b"2")], 6)]


def test_record_without_a_timestamp_gets_the_current_time():
    assert read(build_batch([b"v"], timestamp=-1)).timestamps == [NOW_MS]


def xerial(*blocks: bytes) -> bytes:
    compressed = [pa.compress(block, "snappy", asbytes=True) for block in blocks]
    return (
        b"\x82SNAPPY\0" + struct.pack(">ii", 1, 1) + b"".join(struct.pack(">i", len(one)) + one for one in compressed)
    )


def compressed_batch(values: list[bytes], codec: str) -> bytes:
    plain = build_batch(values)
    payload = plain[records.HEADER_SIZE :]
    if codec == "xerial":
        return replace_payload(plain, xerial(payload[:50], payload[50:]), records.CODECS.index("snappy"))
    return replace_payload(plain, pa.compress(payload, codec, asbytes=True), records.CODECS.index(codec))


ALL_CODECS = pytest.mark.parametrize("codec", ["gzip", "snappy", "xerial", "lz4", "zstd"])


@ALL_CODECS
def test_compressed_batch_is_read_up_to_the_limit(codec):
    values = [b"%d" % number * 30 for number in range(100)]
    assert read(compressed_batch(values, codec)).values == values
    with pytest.raises(RecordTooLarge):
        read(compressed_batch([bytes(LIMIT)], codec))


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
        (replace_payload(build_batch([b"v"]), attributes=records.TRANSACTIONAL), InvalidRecord),
        (replace_payload(build_batch([b"v"]), attributes=1), CorruptRecord),
        (replace_payload(build_batch([b"v"], headers=[("ab", b"")]).replace(b"ab", b"\xff\xfe")), InvalidRecord),
        (build_batch([b"v"], producer=(1, 0, -1)), InvalidRecord),
        (build_batch([b"v"], timestamp=MIN_TIMESTAMP_MS - 1), InvalidTimestamp),
        (build_batch([b"v"], timestamp=MAX_TIMESTAMP_MS + 1), InvalidTimestamp),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_invalid_batch_is_rejected(data, error):
    with pytest.raises(error):
        read(data)


def test_endless_offset_delta_is_rejected_after_ten_bytes():
    record = b"\0\0" + b"\x80" * 100 + b"\0" + b"\x01\x01\0"  # It is valid except for the length of the varint.
    with pytest.raises(InvalidRecord):
        read(replace_payload(build_batch([b""]), bytes([2 * len(record) & 0x7F | 0x80, 2 * len(record) >> 7]) + record))


def mutate(original: bytes, rng: random.Random) -> bytes:
    """Changes a few bytes of a batch, and corrects its length and its CRC."""
    mutated = bytearray(original)
    for _ in range(rng.randint(1, 3)):
        at = rng.randrange(21, len(mutated))
        mutated[at : at + rng.choice([1, 1, 1, 5])] = rng.choice([b"", b"\xff" * 5, b"\0", rng.randbytes(1)])
    struct.pack_into(">i", mutated, 8, len(mutated) - 12)
    struct.pack_into(">I", mutated, 17, google_crc32c.value(bytes(mutated[21:])))
    return bytes(mutated)


def test_vectorized_reader_accepts_a_mutated_batch_only_if_the_loop_reads_the_same_records(soak):
    rng = random.Random(0)
    blobs = [None, b"", b"ab", bytes(64)]
    original = encode([(rng.choice(blobs), rng.choice(blobs), [], rng.randrange(10**6)) for _ in range(300)])
    accepted = 0
    for _ in range(1_000 * soak):
        mutated = mutate(original, rng)
        try:
            rows = read_vectorized(mutated)
        except (CorruptRecord, InvalidRecord, RecordTooLarge):  # The header is invalid.
            continue
        if rows is not None:
            accepted += 1
            assert rows == to_arrow(read(mutated))
    assert accepted


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "xerial", "lz4", "zstd"])
def test_mutated_batch_with_a_valid_crc_is_converted_or_rejected(codec, soak):
    rng = random.Random(codec)
    values = [rng.randbytes(size) for size in (0, 5, 70, 200)]
    original = (
        build_batch(values, key=b"k", headers=[("h", b"1"), ("i", None)])
        if codec == "none"
        else compressed_batch(values, codec)
    )
    accepted = 0
    for _ in range((3_000 if codec == "none" else 400) * soak):
        try:
            parsed = read(mutate(original, rng))
        except (CorruptRecord, InvalidRecord, RecordTooLarge):
            continue
        accepted += 1
        encoded, _ = write(to_arrow(parsed), list(range(len(parsed.values))))
        assert [record.value for record in parse_records(encoded)] == parsed.values
    assert accepted
