"""Stored batches become the same messages with the extension's `RunReader` and with Arrow."""

from __future__ import annotations

import gc
import struct
import weakref
from collections.abc import Iterator
from itertools import pairwise
from typing import Any
from unittest import mock

import pyarrow as pa
import pytest
from msgspec.structs import replace

from rayqueue import Message
from rayqueue.client.consumer.completed_fetch import CompletedFetch, DecodedBatches
from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.client.consumer.message import SLICE_ROWS
from rayqueue.client.conversion.decoding import DictConverter
from rayqueue.client.conversion.tables import TopicLayout
from rayqueue.common.format.batch_header import (
    COMPRESSION_CODES,
    CONTROL_BATCH,
    DEAD_LETTER_BATCH,
    LOG_APPEND_TIME,
    entry_at,
)
from rayqueue.common.format.codec import plain
from rayqueue.common.format.log.batches import encode_batch
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, HEADERS_TYPE, timestamp_array
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.errors import CorruptRecord, SerializationError, UnsupportedVersion
from tests.common.codec.twins import check_run_reader, compiled, header_of, store, store_rows, stored_rows
from tests.support.generated_values import generate_table
from tests.support.schemas import typed_definition
from tests.support.seeds import seeded_random

needs_extension = pytest.mark.skipif(compiled is None, reason="The extension is not built.")

RAW = Deserializers(None, None)
EVENTS = pa.table({"city": ["Zürich", "Malmö", "Oslo"], "tags": [["a", "b"], [None, "c"], []]})
SCHEMA, ROWS = stored_rows(EVENTS)
DEFINITION = typed_definition(EVENTS.schema)


def single(offset: int, attributes: int = 0, **options: Any):
    return encode_batch(ROWS.slice(offset % 3, 1)), header_of(offset, 1, attributes, version=1, **options)


def decode_all(
    codec: Any,
    definition: SchemaDefinition,
    data: bytes,
    entries: bytes,
    *,
    check_crc: bool = True,
    max_bytes: int = 1 << 20,
    deserializers: Deserializers = RAW,
) -> Iterator[DecodedBatches]:
    layout = TopicLayout(TopicInfo("t", b"id", definition, {}, []))
    fetch = CompletedFetch(data, entries, len(data), check_crc)
    offset = fetch.base_offset
    while offset < fetch.next_offset:
        with mock.patch("rayqueue.common.format.codec.run_reader", codec.run_reader):
            decoded = fetch.decode(offset, layout, 0, max_bytes, None, deserializers)
        offset = decoded.next_offset
        yield decoded


def read_all(*arguments: Any, **options: Any) -> Iterator[Message]:
    for decoded in decode_all(*arguments, **options):
        yield from decoded.messages(0, len(decoded.offsets))


def contents(*arguments: Any, **options: Any) -> list[str]:
    """Returns each message as text, because NaN does not equal itself. An error takes the place of its message."""
    found = []
    names = ("offset", "timestamp", "timestamp_type", "leader_epoch", "headers", "key", "value")
    try:
        for message in read_all(*arguments, **options):
            try:
                found.append(repr([getattr(message, name) for name in names]))
            except SerializationError as error:
                found.append(repr(error))
    except (CorruptRecord, UnsupportedVersion) as error:
        found.append(repr(error))
    return found


@needs_extension
@pytest.mark.parametrize("kind", ["untyped", "typed", "keys and headers", "key column"])
def test_random_logs_give_the_same_messages_with_both_codecs(kind: str, soak: int):
    direct_rows = 0
    for seed in range(8 * soak):
        random, count = seeded_random(seed), 40
        blobs = pa.array([random.choice([None, b"", random.randbytes(9)]) for _ in range(count)], pa.binary())
        pairs = [None, [], [("é", b"1"), ("b", None)]]
        headers = pa.array(random.choices(pairs, k=count), HEADERS_TYPE)
        if kind == "untyped":
            definition, version, attributes = SchemaDefinition(), 0, 0
            rows = pa.record_batch([blobs, blobs[::-1], headers, timestamp_array(range(count))], schema=DEFAULT_SCHEMA)
        else:
            table = generate_table(random, 2, count)
            table = table.append_column("key", [list(map(str, range(count)))])  # This renames the system column.
            schema, rows = stored_rows(table)
            definition, version = typed_definition(table.schema, "id" if kind == "key column" else ""), 1
            if kind != "typed":
                rows = schema.build_batch(rows.columns[:-1], rows.columns[-1], keys=blobs, headers=headers)
            attributes = schema.attributes_of(rows)

        batches, offset, epoch = [], 5, 0
        for start, stop in pairwise([0, *sorted(random.sample(range(1, count), count // 2)), count]):
            compression = random.choice(["none"] * 15 + ["zstd"])
            flag = random.choice([0] * 9 + [LOG_APPEND_TIME, DEAD_LETTER_BATCH, CONTROL_BATCH, CONTROL_BATCH])
            epoch += random.random() < 0.1
            header = header_of(offset, stop - start, attributes | flag | COMPRESSION_CODES[compression], epoch, version)
            batches.append((encode_batch(rows[start:stop], compression), header))
            offset += stop - start
        log = definition, *store(*batches)
        assert contents(compiled, *log, max_bytes=random.choice([0, 3000, 1 << 20])) == contents(plain, *log)
        direct_rows += sum(len(run.offsets) for run in decode_all(compiled, *log) if not run.batches)
    assert direct_rows > 20


@needs_extension
@pytest.mark.parametrize("check_crc", [True, False])
def test_any_damaged_byte_is_read_as_arrow_reads_it(check_crc: bool):
    data, entries = store(*map(single, range(3)))
    start, length = entry_at(entries, 0).length, entry_at(entries, 1).length
    for position in range(start, start + length):
        damaged = bytearray(data)
        damaged[position] ^= 0x81
        assert check_run_reader(SCHEMA, 0, bytes(damaged), entries, check_crc) in ((1,) if check_crc else (1, 3))


@pytest.mark.parametrize("damage", ["checksum", "offsets", "count", "missing bytes"])
def test_records_before_a_corrupt_batch_are_returned_first(codec, damage: str):
    message, header = single(1)
    last = message, replace(header, last_offset=2, record_count=2) if damage == "count" else header
    data, entries = store(single(0), last)
    if damage == "checksum":
        data = b"Palm".join(data.rsplit(b"Malm", 1))
    elif damage == "offsets":
        data = data.replace(struct.pack("<ii", 0, 6), struct.pack("<ii", 0, 1 << 20))
    elif damage == "missing bytes":
        data = data[:-8]
    messages = read_all(codec, DEFINITION, data, entries, check_crc=damage == "checksum")
    assert next(messages).value == EVENTS.to_pylist()[0]
    with pytest.raises(CorruptRecord) as caught:
        next(messages)
    assert caught.value.offset == 1


@pytest.mark.parametrize("size", [100_000, 1_000_000])
def test_wrong_offset_in_a_large_batch_is_found_without_the_crc(codec, size: int):
    message, _ = plain.write_message(None, [bytes(size), b"v"], None, [0, 0])
    data, entries = store_rows(pa.ipc.read_record_batch(message, DEFAULT_SCHEMA))
    data = data.replace(struct.pack("<iii", 0, size, size + 1), struct.pack("<iii", 0, size + 4, size + 1))
    with pytest.raises(CorruptRecord):
        next(read_all(codec, SchemaDefinition(), data, entries, check_crc=False))


@pytest.mark.parametrize("count", [3, 3 * SLICE_ROWS])
def test_value_that_python_cannot_represent_fails_only_its_record(codec, count: int):
    table = pa.table({"at": pa.array([0] * (count - 2) + [2**60, 0], pa.timestamp("us", "UTC"))})
    _, rows = stored_rows(table)
    first = encode_batch(rows[:1]), header_of(0, 1, version=1)
    log = store(first, (encode_batch(rows), header_of(1, count, version=1)))
    *before, failing, last = read_all(codec, typed_definition(table.schema), *log)
    assert [message.offset for message in before] == list(range(count - 1))
    assert all(message.value == table.slice(0, 1).to_pylist()[0] for message in (*before, last))
    with pytest.raises(SerializationError, match=f"offset {count - 1}"):
        _ = failing.value


@needs_extension
def test_small_batches_are_read_without_arrow_in_bounded_runs():
    log = DEFINITION, *store(*map(single, range(SLICE_ROWS + 10)))
    runs = list(decode_all(compiled, *log))
    assert [(len(run.offsets), run.batches) for run in runs] == [(SLICE_ROWS, []), (10, [])]
    assert 5000 <= next(decode_all(compiled, *log, max_bytes=5000)).size < 6000


def test_large_batch_becomes_dicts_one_slice_at_a_time(codec):
    table = pa.table({"id": range(20 * SLICE_ROWS + 1)})
    log = store((encode_batch(stored_rows(table)[1]), header_of(7, len(table), version=1)))
    (run,) = decode_all(codec, typed_definition(table.schema, "id"), *log)
    with mock.patch.object(DictConverter, "convert", autospec=True, side_effect=DictConverter.convert) as convert:
        for start, stop in pairwise([0, 1, 2, 500, SLICE_ROWS, 3000, len(table)]):
            found = [(message.offset - 7, message.key, message.value["id"]) for message in run.messages(start, stop)]
            assert found == [(row, row, row) for row in range(start, stop)]
    assert [len(call.args[1]) for call in convert.call_args_list] == [SLICE_ROWS] * 20 + [1]


def test_slices_have_the_values_of_their_batch(soak: int, monkeypatch: pytest.MonkeyPatch):
    for seed in range(10 * soak):
        table = generate_table(seeded_random(seed), 4, 40)
        message = encode_batch(stored_rows(table)[1], "zstd")
        log = typed_definition(table.schema), *store((message, header_of(0, 40, COMPRESSION_CODES["zstd"], version=1)))
        expected = contents(plain, *log)
        with monkeypatch.context() as patch:
            patch.setattr("rayqueue.client.consumer.message.SLICE_ROWS", 7)
            patch.setattr("rayqueue.client.consumer.completed_fetch.SLICE_ROWS", 7)
            assert contents(plain, *log) == expected


def test_deserialized_value_of_a_large_batch_lives_as_long_as_the_messages_of_its_slice(codec):
    class Value:
        def __init__(self, data: bytes) -> None: ...

    count = 3 * SLICE_ROWS
    rows = pa.ipc.read_record_batch(plain.write_message(None, [b"v"] * count, None, range(count))[0], DEFAULT_SCHEMA)
    log = store((encode_batch(rows), header_of(0, count)))
    (run,) = decode_all(codec, SchemaDefinition(), *log, deserializers=Deserializers(None, Value))
    (first,) = run.messages(0, 1)
    value = weakref.ref(first.value)
    (last,) = run.messages(count - 1, count)
    assert last.value is not first.value is value()
    del first
    gc.collect()
    assert value() is None
