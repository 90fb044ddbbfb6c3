"""The decoder joins small stored batches, with the extension and without it."""

from __future__ import annotations

import struct
from itertools import pairwise
from random import Random

import numpy as np
import pyarrow as pa
import pytest
from msgspec.structs import replace

from rayqueue.common.format.batch_header import (
    COMPRESSION_CODES,
    CONTROL_BATCH,
    DEAD_LETTER_BATCH,
    HAS_KEYS,
    LOG_APPEND_TIME,
    SPARSE_BATCH,
    entry_at,
)
from rayqueue.common.format.log import runs
from rayqueue.common.format.log.batches import empty_message, encode_batch, with_offsets
from rayqueue.common.format.schema.schemas import timestamp_array
from rayqueue.errors import CorruptRecord
from tests.common.codec.twins import check_runs, compiled, header_of, run_decoder, store, stored_rows
from tests.support.column_samples import SUPPORTED, UNUSUAL, nested
from tests.support.generated_values import assert_same_values, generate_table
from tests.support.seeds import seeded_random

SCHEMA, ROWS = stored_rows(
    pa.table(
        {
            "city": ["Zürich", "Malmö", None],
            "tags": [["a", "b"], [None, "c"], []],
            "paid": [True, None, False],
            "labels": pa.array([[("k", 1)]] * 3, pa.map_(pa.string(), pa.int8())),
        }
    )
)


def single(offset: int, attributes: int = 0, **options):
    return encode_batch(ROWS.slice(offset % 3, 1)), header_of(offset, 1, attributes, **{"version": 1, **options})


def test_every_stored_type_is_joined(codec, monkeypatch):
    samples = (SUPPORTED | UNUSUAL).items()
    table = pa.table({f"{name} {place}": one for name, sample in samples for place, one in nested(sample).items()})
    schema, rows = stored_rows(table)
    parts = [rows.slice(number % 3, 1) for number in range(10)]
    data, entries = store(*((encode_batch(part), header_of(at, 1, version=1)) for at, part in enumerate(parts)))
    if codec is compiled:
        monkeypatch.delattr(runs, "decode_batch")  # The extension must not decline any of them.
    (joined,) = run_decoder(codec, schema).read(data, entries).batches
    joined.validate(full=True)
    assert joined.equals(pa.concat_batches(parts))


def random_log(random: Random, rows: pa.RecordBatch, attributes: int):
    """Stores rows in random batches with markers between them. Also returns their offsets and timestamps."""
    batches, offsets, times = [], [], []
    offset = 0
    for start, stop in pairwise([0, *sorted(random.sample(range(1, len(rows)), len(rows) // 2)), len(rows)]):
        compression = random.choice(["none"] * 6 + ["lz4", "zstd"])
        message = encode_batch(rows[start:stop], compression)
        count = (stop - start) * (2 if attributes & SPARSE_BATCH else 1)
        own = sorted(random.sample(range(offset, offset + count), stop - start))
        if attributes & SPARSE_BATCH:
            message = with_offsets(message, np.array(own))
        header = header_of(offset, count, attributes | COMPRESSION_CODES[compression], version=1)
        batches.append((message, replace(header, max_timestamp=-start)))
        offsets += own
        times += [-start] * len(own) if attributes & LOG_APPEND_TIME else range(start, stop)
        offset += count
        if random.random() < 0.3:  # A mapped reader marks an aborted batch like this.
            batches.append((message, header_of(offset, 2, attributes & SPARSE_BATCH | CONTROL_BATCH, version=1)))
            offset += 2
    return *store(*batches), offsets, times


@pytest.mark.parametrize("attributes", [0, LOG_APPEND_TIME, SPARSE_BATCH, SPARSE_BATCH | LOG_APPEND_TIME])
def test_random_batches_become_one_batch_with_the_same_records(codec, attributes, soak):
    for seed in range(3 * soak):
        random = seeded_random(seed + attributes)
        schema, rows = stored_rows(generate_table(random, 6, 30 if seed else 150))
        data, entries, offsets, times = random_log(random, rows, attributes)
        names = [name for name in schema.declared if name == "id" or random.random() < 0.7]
        decoder = run_decoder(codec, schema, attributes & SPARSE_BATCH, (*names, schema.names.timestamp))
        run = decoder.read(data, entries)
        (joined,) = run.batches
        joined.validate(full=True)
        assert_same_values(pa.table(joined.select(names)), pa.table(rows.select(names)))
        assert joined[schema.names.timestamp].equals(timestamp_array(times))
        assert list(run.offsets) == offsets and run.next_offset == entry_at(entries, -1).last_offset + 1


@pytest.mark.parametrize(
    "change",
    [
        {"leader_epoch": 8},
        {"version": 2},
        *({"attributes": one} for one in (LOG_APPEND_TIME, DEAD_LETTER_BATCH, HAS_KEYS)),
    ],
    ids=str,
)
def test_run_ends_where_the_records_differ_in_kind(codec, change):
    run = run_decoder(codec, SCHEMA).read(*store(single(0), single(1), single(2, **change), single(3)))
    assert (list(run.offsets), run.stop, run.next_offset) == ([0, 1], 2, 2)


def test_gap_does_not_end_a_run(codec):
    def sparse(offset: int):
        message, header = single(offset, SPARSE_BATCH | LOG_APPEND_TIME)
        return with_offsets(message, np.array([offset])), header

    gap = empty_message(SCHEMA.stored(SPARSE_BATCH)), replace(header_of(1, 8, SPARSE_BATCH, version=1), record_count=0)
    run = run_decoder(codec, SCHEMA, SPARSE_BATCH).read(*store(sparse(0), gap, sparse(9)))
    assert list(run.offsets) == [0, 9] and len(run.batches) == 1


def test_large_batch_is_not_copied_and_a_joined_batch_is_bounded(codec, monkeypatch):
    large = encode_batch(pa.concat_batches([ROWS] * 1000)), header_of(2, 3000, version=1)
    data, entries = store(single(0), single(1), large, single(3002), single(3003))
    data = pa.py_buffer(data)
    decoder = run_decoder(codec, SCHEMA)
    for copies in (False, True):
        batches = decoder.read(data, entries, copies=copies).batches
        assert list(map(len, batches)) == [2, 3000, 2]
        assert (0 < batches[1]["city"].buffers()[2].address - data.address < data.size) != copies
    assert len(run_decoder(codec, SCHEMA, 0, ("paid",)).read(data, entries).batches) == 1, "This column is small."
    monkeypatch.setattr(runs, "MAX_RUN_BYTES", 5000)
    assert 5000 <= decoder.read(*store(*map(single, range(20))), max_bytes=1 << 30).size < 6000


@pytest.mark.parametrize("check_crc", [True, False])
def test_any_damaged_byte_has_the_same_effect_with_both_codecs(check_crc):
    data, entries = store(*map(single, range(3)))
    start, length = entry_at(entries, 0).length, entry_at(entries, 1).length
    for position in range(start, start + length):
        damaged = bytearray(data)
        damaged[position] ^= 0x81
        run = check_runs(SCHEMA, 0, None, bytes(damaged), entries, check_crc)
        assert run.stop == 1 or (run.stop == 3 and not check_crc)
        assert run.batches[0][:1].equals(ROWS[:1])


@pytest.mark.parametrize(
    ("valid", "invalid"),
    [
        (struct.pack("<ii", 0, 6), struct.pack("<ii", 0, 1 << 20)),
        (struct.pack("<ii", 0, 2), struct.pack("<ii", 0, 3)),
        (struct.pack("<iii", 0, 0, 1), struct.pack("<iii", 0, -1, 1)),
        ("Malmö".encode(), b"Malm\xff\xff"),
        (struct.pack("<q", 1000), struct.pack("<q", 1001)),
    ],
    ids=["end of a string", "end of a list", "descending offsets", "UTF-8", "offset of a record"],
)
def test_damage_is_found_without_the_crc_after_the_records_before_it(codec, valid, invalid):
    batches = [single(offset, SPARSE_BATCH) for offset in (999, 1000, 1001)]
    data, entries = store(*((with_offsets(one, np.array([header.base_offset])), header) for one, header in batches))
    body_at = entry_at(entries, 0).length + entry_at(entries, 1).header_length
    data = data[:body_at] + data[body_at:].replace(valid, invalid, 1)
    decoder = run_decoder(codec, SCHEMA, SPARSE_BATCH)
    assert decoder.read(data, entries, check_crc=False).next_offset == 1000
    with pytest.raises(CorruptRecord) as caught:
        decoder.read(data, entries, 1, check_crc=False)
    assert caught.value.offset == 1000


@pytest.mark.parametrize("rows", [-1, 1 << 40])
def test_sparse_batch_with_an_impossible_length_is_corrupt(codec, rows):
    message, header = single(0, SPARSE_BATCH | LOG_APPEND_TIME)
    message = with_offsets(message, np.array([0]))
    message = replace(message, length=rows, nodes=struct.pack("<qq", rows, 0) * (len(message.nodes) // 16))
    with pytest.raises(CorruptRecord):
        run_decoder(codec, SCHEMA, SPARSE_BATCH).read(*store((message, header)))


def test_append_time_replaces_a_null_with_both_codecs():
    rows = ROWS.set_column(4, ROWS.field(4), pa.nulls(3, ROWS.field(4).type))
    assert check_runs(SCHEMA, 0, None, *store((encode_batch(rows), header_of(0, 3, LOG_APPEND_TIME))), True)
