"""zstd's seekable format, with intact, damaged and forged files."""

from __future__ import annotations

import random
import struct
import tracemalloc
from unittest import mock

import pyarrow as pa
import pytest

from rayqueue.common.format.log import seekable
from rayqueue.common.format.log.seekable import FRAME_BYTES, MAX_READ_BYTES, SeekableReader


def text(size: int) -> bytes:
    return b"".join(b"%d\n" % number for number in range(size // 2 + 1))[:size]


def compress(data: bytes) -> bytes:
    return b"".join(seekable.compress(data[at : at + FRAME_BYTES] for at in range(0, len(data), FRAME_BYTES)))


def reader_of(stored: bytes) -> SeekableReader:
    return SeekableReader(lambda position, length: stored[position : position + length], len(stored))


def table(*frames: tuple[int, int]) -> bytes:
    entries = b"".join(struct.pack("<II", *sizes) for sizes in frames)
    return struct.pack("<II", 0x184D2A5E, len(entries) + 9) + entries + struct.pack("<IBI", len(frames), 0, 0x8F92EAB1)


DATA = text(2 * FRAME_BYTES + 1000)
STORED = compress(DATA)
TABLE_BYTES = len(table((0, 0), (0, 0), (0, 0)))


@pytest.mark.parametrize("size", [0, 1, FRAME_BYTES - 1, FRAME_BYTES, len(DATA)])
def test_any_range_is_read_back(size: int) -> None:
    data, rng = DATA[:size], random.Random(size)
    reader = reader_of(compress(data))
    assert reader.size == size and reader.has_valid_table
    ranges = [(rng.randrange(size + 10), rng.choice([0, 7, FRAME_BYTES, 2 * size])) for _ in range(30)]
    for position, length in [(0, size), (FRAME_BYTES, FRAME_BYTES), *ranges]:
        assert reader.read(position, length) == data[position : position + length]


def test_long_range_is_decompressed_in_one_call_unless_it_is_damaged() -> None:
    data = text(5 * FRAME_BYTES + 8)
    stored = bytearray(compress(data))
    reader = reader_of(bytes(stored))
    for position, length in [(0, len(data)), (8, 4 * FRAME_BYTES), (FRAME_BYTES, 3 * FRAME_BYTES), (16, 1 << 30)]:
        with mock.patch.object(seekable, "_decompress", wraps=seekable._decompress) as decompress:
            assert reader.read_buffer(position, length).to_pybytes() == data[position : position + length]
        assert decompress.call_count == 1
    stored[reader.frame_start(4 * FRAME_BYTES)] ^= 1
    assert reader_of(bytes(stored)).read_buffer(8, len(data)).to_pybytes() == data[8 : 4 * FRAME_BYTES]


def test_file_is_an_ordinary_zstd_stream_with_a_standard_seek_table() -> None:
    assert pa.input_stream(pa.py_buffer(STORED), compression="zstd").read() == DATA
    reader = reader_of(STORED)
    starts = [0, reader.frame_start(FRAME_BYTES), reader.frame_start(2 * FRAME_BYTES), len(STORED) - TABLE_BYTES]
    stored_sizes = [starts[number + 1] - starts[number] for number in range(3)]
    assert STORED[-TABLE_BYTES:] == table(*zip(stored_sizes, [FRAME_BYTES, FRAME_BYTES, 1000], strict=True))


def test_damaged_frame_ends_a_read_or_counts_as_zeros() -> None:
    stored = bytearray(STORED)
    stored[reader_of(STORED).frame_start(FRAME_BYTES)] ^= 1
    reader = reader_of(bytes(stored))
    assert reader.read(5, len(DATA)) == DATA[5:FRAME_BYTES]
    assert reader.read(2 * FRAME_BYTES, 1000) == DATA[-1000:]
    assert reader.read(0, len(DATA), fills_damage=True) == DATA[:FRAME_BYTES] + bytes(FRAME_BYTES) + DATA[-1000:]


def test_no_flipped_bit_of_the_seek_table_loses_data() -> None:
    for bit in range(8 * TABLE_BYTES):
        stored = bytearray(STORED)
        stored[-1 - bit // 8] ^= 1 << bit % 8
        reader = reader_of(bytes(stored))
        assert not reader.has_valid_table and reader.size == len(DATA)
        assert reader.read(len(DATA) - 2000, 2000) == DATA[-2000:]


@pytest.mark.parametrize("data", [bytes(FRAME_BYTES + 9), random.Random(1).randbytes(FRAME_BYTES + 300), DATA])
def test_frames_of_all_kinds_are_found_without_the_table(data: bytes) -> None:
    assert reader_of(compress(data)[:-1]).read(0, len(data)) == data


def test_shortened_file_keeps_its_complete_frames() -> None:
    assert reader_of(STORED[: -TABLE_BYTES - 1]).read(0, len(DATA)) == DATA[: 2 * FRAME_BYTES]
    assert reader_of(STORED[:3]).size == reader_of(b"").size == 0


def test_forged_files_cost_bounded_memory() -> None:
    bomb = pa.compress(bytes(32 << 20), "zstd", asbytes=True)
    files = [
        bomb + table((len(bomb), 32 << 20)),
        bomb + table((len(bomb), FRAME_BYTES)),
        bomb + table((len(bomb), 2**32 - 1)),
        table(*[(0, FRAME_BYTES)] * 100_000),
        STORED[:-9] + struct.pack("<IBI", 2**32 - 1, 0, 0x8F92EAB1),
    ]
    arrow_bytes = pa.total_allocated_bytes()
    tracemalloc.start()
    try:
        results = [reader_of(stored).read(0, 1 << 40) for stored in files]
        assert tracemalloc.get_traced_memory()[1] + pa.total_allocated_bytes() - arrow_bytes < 8 << 20
    finally:
        tracemalloc.stop()
    assert results == [b"", b"", b"", b"", DATA]


def test_one_read_of_a_small_file_with_gigabytes_of_zeros_is_limited() -> None:
    frame = pa.compress(bytes(FRAME_BYTES), "zstd", asbytes=True)
    reader = reader_of(frame * 16_000 + table(*[(len(frame), FRAME_BYTES)] * 16_000))
    assert len(reader.read(0, reader.size)) == MAX_READ_BYTES
