"""The stored form of a batch, its index entry, and decoding it."""

from __future__ import annotations

import subprocess
import sys

import google_crc32c
import msgspec
import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    CONTROL_BATCH,
    ENTRY_SIZE,
    LOG_APPEND_TIME,
    SPARSE_BATCH,
    BatchHeader,
    BatchLayout,
    count_valid_entries,
    entry_is_valid,
    pack_entry,
    parse_valid_entries,
)
from rayqueue.common.format.log.batches import Entries, decode, encode_batch, gap_batch, is_gap, unpack_entries
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.errors import CorruptRecord
from tests.server.storage.unit.harness import batch, expected
from tests.support.schemas import typed_schema

CODECS = ["none", "lz4", "zstd"]
COLUMNS = [
    pa.array([1, 2, None], pa.int64()),
    pa.array(["a", None, "ccc"]),
    pa.array([[1], [], None], pa.list_(pa.int8())),
    pa.array([{"x": 1}, None, {"x": 3}], pa.struct([("x", pa.int16())])),
    pa.array([[("k", b"v")], [], None], pa.map_(pa.string(), pa.binary())),
    pa.nulls(3),
    pa.array([True, None, False]),
    pa.array([b"ab", b"cd", None], pa.binary(2)),
]
ROWS = pa.record_batch(COLUMNS, names=[f"c{number}" for number in range(len(COLUMNS))])
INT64 = st.integers(-(2**63), 2**63 - 1)
INT32 = st.integers(-1, 2**31 - 1)


@st.composite
def headers(draw: st.DrawFn) -> BatchHeader:
    base, delta = draw(st.integers(0, 2**62)), draw(st.integers(0, 2**31 - 1))
    producer = draw(INT64), draw(st.integers(-1, 2**15 - 1)), draw(INT32)
    attributes = draw(st.integers(0, 2**16 - 1))
    return BatchHeader(base, base + delta, draw(INT32), draw(INT32), *producer, draw(INT64), draw(INT64), attributes, 0)


def stored(rows: pa.RecordBatch, count: int, attributes: int = 0, codec: str = "none") -> ipc.LogBatch:
    header = BatchHeader(0, max(0, count - 1), count, 1, -1, -1, -1, 5, 6, attributes, 0)
    return ipc.to_log_batch(encode_batch(rows, codec), header)


def joined(*batches: ipc.LogBatch) -> tuple[pa.Buffer, Entries]:
    entries, data = b"", b""
    for one in batches:
        entries += pack_entry(one.header, 1000 + len(data), len(one.metadata) + len(one.body), len(one.metadata))
        data += b"".join((one.metadata, one.body))
    return pa.py_buffer(data), unpack_entries(entries)


def flipped(data: bytes, position: int) -> bytes:
    return data[:position] + bytes([data[position] ^ 1 << position % 8]) + data[position + 1 :]


@pytest.mark.slow
@given(headers())
def test_header_round_trips_through_the_metadata_and_the_index(header: BatchHeader) -> None:
    result = ipc.to_log_batch(encode_batch(ROWS), header)
    assert ipc.read_header(result.metadata) == header
    assert ipc.matches_crc(result.metadata, ipc.crc_of(result.body), header.crc)
    entry = pack_entry(header, 64, 800, 400)
    assert entry_is_valid(entry) and len(entry) == 96
    (parsed,) = parse_valid_entries(entry)
    assert (parsed.header(), parsed.position, parsed.length, parsed.header_length) == (header, 64, 800, 400)
    assert unpack_entries(entry)[list(parsed.__struct_fields__)].item() == msgspec.structs.astuple(parsed)


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("count", [0, 1, 3])
def test_stored_message_is_ordinary_arrow(codec: str, count: int) -> None:
    data, _ = joined(stored(ROWS[:count], count, codec=codec))
    with pa.ipc.open_stream(b"".join((ROWS.schema.serialize(), data))) as stream:
        found, metadata = stream.read_next_batch_with_custom_metadata()
    found.validate(full=True)
    assert found.equals(ROWS[:count]) and len(metadata[b"rayqueue"]) == ipc.VALUE_DIGITS


@pytest.mark.slow
@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("size", [0, 9, 65_535, 65_536, 1_000_003])
def test_crc_is_the_same_for_every_buffer_type(size: int, native: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not native:
        monkeypatch.setattr(ipc, "_native_crc", None)
    data = np.random.default_rng(size).bytes(size + 1)
    for buffer in (data[1:], memoryview(data)[1:], pa.py_buffer(data).slice(1)):
        assert ipc.crc_of(buffer) == google_crc32c.value(data[1:])


@given(st.binary(max_size=300) | st.just(ROWS.schema.serialize().to_pybytes()))
def test_split_message_rejects_other_bytes(data: bytes) -> None:
    with pytest.raises(CorruptRecord):
        ipc.split_message(pa.py_buffer(data))


@pytest.mark.parametrize("codec", ["none", "zstd"])
def test_split_message_rejects_every_incomplete_message(codec: str) -> None:
    data, _ = joined(stored(ROWS, 3, codec=codec))
    for size in range(data.size):
        with pytest.raises(CorruptRecord):
            ipc.split_message(data.slice(0, size))


def test_decode_does_not_copy() -> None:
    data, entries = joined(batch(0, 2), batch(2, 3))
    decoded = decode(data, entries, UNTYPED_SCHEMA)
    values = [value for rows in decoded for value in rows["value"].to_pylist()]
    assert values == [value for _, value in expected(0, 5).values()]
    assert data.address < decoded[1]["value"].buffers()[2].address < data.address + data.size


def test_log_append_time_replaces_the_timestamps() -> None:
    (rows,) = decode(*joined(batch(0, 2)), UNTYPED_SCHEMA)
    (found,) = decode(*joined(stored(rows, 2, LOG_APPEND_TIME)), UNTYPED_SCHEMA)
    assert found["timestamp"].cast(pa.int64()).to_pylist() == [6, 6]


def test_gap_and_control_batches_have_no_rows() -> None:
    gap, control = (
        gap_batch(UNTYPED_SCHEMA.stored(SPARSE_BATCH), BatchLayout(0, SPARSE_BATCH), 5, 9, 1, 0),
        stored(pa.RecordBatch.from_pylist([], DEFAULT_SCHEMA), 0, CONTROL_BATCH),
    )
    assert is_gap(gap.header) and not is_gap(control.header)
    assert [decode(*joined(one), UNTYPED_SCHEMA)[0].num_rows for one in (gap, control)] == [0, 0]


def test_decode_detects_a_flipped_bit_in_any_byte() -> None:
    data, entries = joined(batch(7, 2))
    for position in range(data.size):
        with pytest.raises(CorruptRecord) as raised:
            decode(pa.py_buffer(flipped(data.to_pybytes(), position)), entries, UNTYPED_SCHEMA)
        assert raised.value.offset == 7
    for position in range(entries.nbytes):
        with pytest.raises(CorruptRecord):
            decode(data, unpack_entries(flipped(entries.tobytes(), position)), UNTYPED_SCHEMA)


def test_decode_detects_inconsistencies_without_the_crc() -> None:
    data, entries = joined(batch(0, 2))
    for arguments in (
        (data.slice(0, data.size - 8), entries, UNTYPED_SCHEMA),
        (data, entries, typed_schema(ROWS.schema)),
        (*joined(stored(ROWS, 2)), UNTYPED_SCHEMA),
        (*joined(stored(decode(data, entries, UNTYPED_SCHEMA)[0], 3)), UNTYPED_SCHEMA),
    ):
        with pytest.raises(CorruptRecord):
            decode(*arguments, check_crc=False)


@pytest.mark.parametrize("unpack", [unpack_entries, parse_valid_entries])
def test_incomplete_index_entry_is_rejected(unpack) -> None:
    with pytest.raises(CorruptRecord):
        unpack(joined(batch(0))[1].tobytes()[:-1])


@pytest.mark.slow
def test_modules_for_the_coordinator_import_neither_arrow_nor_numpy() -> None:
    script = (
        "import sys, rayqueue.common.format.batch_header, rayqueue.common.util.files\n"
        "assert not {'pyarrow', 'numpy'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize("row", [0, 31, 32, 63, 64, 69])
def test_first_corrupt_index_entry_is_found_in_any_block(row):
    headers = [BatchHeader(offset, offset, 1, 0, -1, -1, -1, 5, 5, 0, offset) for offset in range(70)]
    entries = bytearray().join(pack_entry(header, 800 * header.base_offset, 800, 500) for header in headers)
    assert count_valid_entries(bytes(entries)) == 70
    entries[row * ENTRY_SIZE + 17] ^= 4
    assert count_valid_entries(bytes(entries)) == row
