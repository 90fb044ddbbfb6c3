"""Compares the extension with its plain twins. The tests and the fuzzer share these checks.

Each `check` function accepts hostile input. It raises `AssertionError` if the implementations disagree.
"""

from __future__ import annotations

import functools
import importlib.util
from collections.abc import Callable, Sequence
from random import Random
from typing import Any
from unittest import mock

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.decoding import create_run_reader, resolve, to_python, to_storage
from rayqueue.client.conversion.rows import RowValidator, to_columns
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import ENTRY_SIZE, BatchHeader, pack_entry
from rayqueue.common.format.codec import plain, wire_crc
from rayqueue.common.format.codec.layouts import describe_message
from rayqueue.common.format.codec.types import HEADER_OVERHEAD, RECORD_OVERHEAD, JsonConverter, KafkaRun
from rayqueue.common.format.json.json_blocks import JsonBlocks
from rayqueue.common.format.json.json_columns import JsonRows, encode_json
from rayqueue.common.format.json.json_layout import json_layout
from rayqueue.common.format.log.batches import encode_batch
from rayqueue.common.format.log.runs import Run, RunDecoder
from rayqueue.common.format.schema.column_types import ColumnType, is_text_or_bytes
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA, LogSchema, key_bytes
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, timestamp_array
from rayqueue.common.protocol.kafka.json_records import MAX_NULL_BYTES, MAX_VALUE_BYTES, JsonCodec
from rayqueue.errors import CorruptRecord, InvalidRecord, RecordTooLarge, UnsupportedVersion
from rayqueue.server.replication.log_validator import create_checker
from tests.support.schemas import typed_schema

_EXTENSION = "rayqueue.common.format.codec._compiled"
compiled: Any = importlib.import_module(_EXTENSION) if importlib.util.find_spec(_EXTENSION) else None

NOW_MS = 123_456
NO_LIMIT = 1 << 40


def header_of(
    base_offset: int, count: int, attributes: int = 0, leader_epoch: int = 7, version: int = 0
) -> BatchHeader:
    """Returns the header of a batch without a producer. Its timestamps are `NOW_MS`."""
    last_offset = base_offset + count - 1
    return BatchHeader(
        base_offset, last_offset, count, leader_epoch, -1, -1, -1, NOW_MS, NOW_MS, attributes, 0, version
    )


def store(*batches: tuple[ipc.IpcMessage, BatchHeader]) -> tuple[bytes, bytes]:
    """Returns the consecutive messages and the index entries of batches, as a log would read them."""
    data = entries = b""
    for message, header in batches:
        stored = ipc.to_log_batch(message, header)
        entries += pack_entry(header, 1000 + len(data), len(stored.metadata) + len(stored.body), len(stored.metadata))
        data += b"".join((stored.metadata, stored.body))
    return data, entries


def stored_rows(table: pa.Table) -> tuple[LogSchema, pa.RecordBatch]:
    """Returns the schema of a topic for a table, and the table as the log stores it."""
    schema = typed_schema(table.schema)
    columns = [to_storage(table[field.name].combine_chunks(), ColumnType(field)) for field in table.schema]
    return schema, schema.build_batch(columns, timestamp_array(range(table.num_rows)))


def store_rows(rows: pa.RecordBatch, attributes: int = 0, version: int = 0) -> tuple[bytes, bytes]:
    """Returns `store` for one batch at offset 0."""
    return store((encode_batch(rows), header_of(0, max(1, rows.num_rows), attributes, version=version)))


def kafka_payload(keys: Sequence[bytes | None] | None, values: Sequence[bytes | None], headers: Any = None) -> bytes:
    """Returns records in Kafka's encoding, with the timestamp delta 0."""
    message, _ = plain.write_message(keys, values, headers, [0] * len(values))
    return plain.to_kafka(message, pack_entry(header_of(0, len(values)), 0, len(message), 0), 0, NO_LIMIT).payload


def _outcome(function: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return function(*arguments)
    except (CorruptRecord, InvalidRecord, RecordTooLarge, ValueError) as error:
        return type(error)


def assert_same_rows(actual: pa.RecordBatch, expected: pa.RecordBatch) -> None:
    actual.validate(full=True)
    for found, wanted in zip(actual.columns, expected.columns, strict=True):
        # A NaN equals itself only as text.
        assert found.equals(wanted) or _as_text(found) == _as_text(wanted)


def _as_text(column: pa.Array) -> str:
    """Returns all values. Unlike `to_pylist`, it also works for times that Python cannot represent."""
    return column.to_string(window=9999, container_window=9999)


def check_table_copier(codec: Any, rows: pa.RecordBatch, random: Random) -> None:
    """Distributes and joins random slices of a valid batch, and compares the results with the selected rows."""
    tables = [rows.slice(random.randrange(len(rows)), random.randint(1, len(rows))) for _ in range(2)] + [rows]
    copier = codec.table_copier(rows.schema)
    read = functools.partial(pa.ipc.read_record_batch, schema=rows.schema)
    messages = [copier.snapshot(table, 2**30) for table in tables]
    for table, message in zip(tables, messages, strict=True):
        assert_same_rows(read(message), table)
        assert copier.snapshot(table, message.size - 1) is None
        assert copier.null_counts(message) == [column.null_count for column in table.columns]
        numbers = random.sample(range(len(table)), random.randint(1, min(len(table), 300)))
        forms = [numbers, np.array(numbers), range(0, min(len(table), 300), 2)]
        assignment = dict(zip(random.sample(range(4), 3), forms, strict=True))
        copies = copier.distribute(random.choice([table, message]), assignment.items())
        assert copies.keys() == assignment.keys()
        for partition, copy in copies.items():
            assert_same_rows(read(copy), pa.concat_batches([table.slice(row, 1) for row in assignment[partition]]))
    sources = [random.choice(pair) for pair in zip(tables, messages, strict=True)]
    assert_same_rows(read(copier.write(sources)), pa.concat_batches(tables))

    times = pa.array([7] * len(tables[0]), pa.int64())
    with_times = tables[0].append_column("appended time", times)
    copier = codec.table_copier(with_times.schema)
    message = copier.snapshot_unchecked(tables[0], 2**30, 7)
    assert (message is None) == (codec is plain)
    message = message or copier.write([with_times])
    assert_same_rows(pa.ipc.read_record_batch(message, with_times.schema), with_times)
    assert copier.time_range(message, rows.num_columns) == (7, 7)
    message = copier.snapshot_values(tables[0].columns, len(tables[0]), 2**30, 7)
    assert_same_rows(pa.ipc.read_record_batch(message, with_times.schema), with_times)


def check_twins(name: str, *arguments: Any) -> Any:
    """Calls one function of both implementations. Returns their result, or the type of their error."""
    expected = _outcome(getattr(plain, name), *arguments)
    if compiled is not None:
        actual = _outcome(getattr(compiled, name), *arguments)
        assert actual == expected, f"{name}: {actual!r:.500} != {expected!r:.500}"
    return expected


@functools.lru_cache(maxsize=4096)
def run_decoder(
    implementation: Any, schema: LogSchema, attributes: int = 0, columns: tuple[str, ...] | None = None
) -> RunDecoder:
    """Returns a decoder that joins batches with one implementation of the codec."""
    with mock.patch("rayqueue.common.format.codec.batch_joiner", implementation.batch_joiner):
        return RunDecoder(schema, attributes, columns)


def check_runs(
    schema: LogSchema, attributes: int, columns: tuple[str, ...] | None, data: bytes, entries: bytes, check_crc: bool
) -> Run | None:
    """Decodes the first run of small batches with both implementations. Returns None if its first batch is damaged."""

    def read(implementation: Any) -> tuple[Run | None, Any]:
        try:
            run = run_decoder(implementation, schema, attributes, columns).read(data, entries, check_crc=check_crc)
        except (CorruptRecord, UnsupportedVersion) as error:
            return None, (type(error), str(error))
        for batch in run.batches:
            batch.validate(full=True)
        assert sum(map(len, run.batches)) == len(run.offsets)
        return run, (list(run.offsets), run.stop, run.next_offset, run.size)

    expected, expected_summary = read(plain)
    actual, summary = read(compiled or plain)
    assert summary == expected_summary
    for ours, theirs in zip(actual.batches, expected.batches, strict=True) if expected else ():
        # NaN does not equal itself.
        assert ours.equals(theirs) or list(map(str, ours.columns)) == list(map(str, theirs.columns))
    return expected


@functools.lru_cache(maxsize=256)
def resolved_types(schema: LogSchema) -> dict[str, ColumnType]:
    return {name: resolve(one, pickled_values=False, pickled_metadata=False) for name, one in schema.declared.items()}


@functools.lru_cache(maxsize=4096)
def _row_reader(schema: LogSchema, attributes: int) -> Any:
    timestamp, *others = list(schema.stored(attributes))[len(schema.declared) :]
    layout = describe_message(resolved_types(schema).values(), [timestamp.with_type(pa.int64()), *others])
    return compiled and layout and compiled.row_reader(layout)


def check_row_reader(schema: LogSchema, attributes: int, message: bytes) -> bool:
    """Compares the extension's dicts for a stored message with `to_python`. Returns False if it declines them."""
    reader = _row_reader(schema, attributes)
    rows = reader and reader.read(message)
    if rows is None:
        return False
    batch = pa.ipc.read_record_batch(pa.py_buffer(message), schema.stored(attributes)).select(list(schema.declared))
    batch.validate(full=True)
    for name, column in resolved_types(schema).items():
        assert repr([row[name] for row in rows]) == repr(to_python(batch[name], column)), column
    return True


@functools.lru_cache(maxsize=4096)
def _run_reader(schema: LogSchema, attributes: int) -> Any:
    with mock.patch("rayqueue.common.format.codec.run_reader", (compiled or plain).run_reader):
        return create_run_reader(schema, resolved_types(schema) if schema.typed else {}, attributes)


def check_run_reader(schema: LogSchema, attributes: int, data: bytes, entries: bytes, check_crc: bool) -> int:
    """Compares the extension's records for the first run with those of Arrow. Returns the number of their batches."""
    reader = _run_reader(schema, attributes)
    records = reader and reader.read(data, entries, 0, NO_LIMIT, 1000, check_crc)
    if records is None:
        return 0
    run = run_decoder(plain, schema, attributes).read(data, entries[: records.stop * ENTRY_SIZE], check_crc=check_crc)
    assert (records.stop, records.next_offset, records.size) == (run.stop, run.next_offset, run.size)
    names, types, expected = schema.names, resolved_types(schema), []
    for batch in run.batches:
        batch.validate(full=True)
        columns = {name: to_python(batch[name], kind) for name, kind in types.items()}
        for name in (names.key, names.headers):
            columns[name] = batch[name].to_pylist() if name in batch.schema.names else [None] * len(batch)
        for row, time in enumerate(batch[names.timestamp].view(pa.int64()).to_pylist()):
            value = {name: columns[name][row] for name in types} if schema.typed else columns["value"][row]
            expected.append((columns[schema.key_column or names.key][row], value, columns[names.headers][row], time))
    assert repr(list(zip(records.keys, records.values, records.headers, records.times, strict=True))) == repr(expected)
    return records.stop


def check_kafka_records(data: bytes, count: int, base_timestamp: int, uses_append_time: bool = False) -> bool:
    """Checks the conversion of a producer's records in both directions. Returns whether they are valid."""
    converted = check_twins("from_kafka", data, count, base_timestamp, NOW_MS, uses_append_time)
    if isinstance(converted, type):
        return False
    assert check_record_message(converted.message)
    entry = pack_entry(header_of(0, count), 0, len(converted.message), 0)
    run = check_twins("to_kafka", converted.message, entry, 0, NO_LIMIT)
    assert check_twins("from_kafka", run.payload, count, run.base_timestamp, NOW_MS, False) == converted
    return True


def check_message(message: bytes) -> tuple[int, int, int, int] | None:
    """Returns the result of the leader's `BatchChecker` for an untyped topic, or None if this process has none."""
    checker = UNTYPED_SCHEMA.conversion(create_checker, 0)
    return checker and checker.check(message)


def check_row_writer(schema: LogSchema, rows: Sequence[Any]) -> int:
    """Compares the rows that the extension encodes with those of the Python code. Returns their number."""
    validator = schema.conversion(RowValidator, "t")
    if validator.writer is None:
        return 0
    buffer, copies = compiled.RecordBuffer(NO_LIMIT, True), []
    for row in rows:
        if (encoded := validator.writer.encode(row)) is not None:
            copy, size = validator.validate(row)
            assert encoded.size == size, row
            assert buffer.append(encoded, None, None, None, None, None, NO_LIMIT) == len(copies)
            copies.append(copy)
    if not copies:
        return 0
    buffer.seal()
    message = compiled.write_buffers([buffer])[0]
    actual = pa.ipc.read_record_batch(message, schema.stored())
    actual.validate(full=True)
    for position, expected in enumerate(to_columns(schema, copies)):
        # NaN does not equal itself.
        assert actual[position].equals(expected) or actual[position].to_string(window=99) == expected.to_string(
            window=99
        )
        if pa.types.is_integer(expected.type) or is_text_or_bytes(expected.type):
            assert buffer.keys(position) == key_bytes(expected).to_pylist()
    checker = schema.conversion(create_checker, 0)
    assert checker is None or checker.check(message)
    check_row_reader(schema, 0, message)
    return len(copies)


def read_records(message: bytes) -> list[tuple[Any, ...]]:
    """Returns the key, the value, the headers and the timestamp of each record of an untyped message, with Arrow."""
    batch = pa.ipc.read_record_batch(pa.py_buffer(message), DEFAULT_SCHEMA)
    batch.validate(full=True)
    *columns, times = batch.columns
    return list(zip(*(column.to_pylist() for column in (*columns, times.view(pa.int64()))), strict=True))


def check_record_message(message: bytes) -> bool:
    """Checks the readers of one message. Returns whether the leader would accept it."""
    rows = int.from_bytes(message[ipc.ROWS_AT : ipc.ROWS_AT + 8], "little")
    entry = pack_entry(header_of(0, min(max(1, rows), 2**15)), 0, len(message), 0)
    run = check_twins("to_kafka", message, entry, 0, NO_LIMIT)
    check_run_reader(UNTYPED_SCHEMA, 0, message, entry, check_crc=False)
    if UNTYPED_SCHEMA.conversion(create_checker, 0) is None:
        return not isinstance(run, type)
    return check_message(message) is not None and len(read_records(message)) == run.count


def check_stored_batches(data: bytes, entries: bytes, offset: int, max_bytes: int) -> None:
    """Checks the functions that read the batches of an untyped topic."""
    check_twins("count_intact_batches", data, entries)
    check_twins("to_kafka", data, entries, offset, max_bytes)


# The records of a producer


def _encoded(field: bytes | str | None) -> bytes | None:
    return field.encode() if isinstance(field, str) else field


def check_record_buffer(records: Sequence[tuple[Any, ...]], room: int) -> list[tuple[Any, ...]]:
    """Checks that both buffers accept the same records, and then contain exactly those. Returns these records.

    Each record is the arguments of `RecordBuffer.append`, with a timestamp.
    """
    buffers = {codec: codec.RecordBuffer(room) for codec in (plain, compiled) if codec is not None}
    initial_room = room
    accepted = []
    for record in records:
        rows = {buffer.append(*record) for buffer in buffers.values()}
        assert rows in ({-1}, {len(accepted)}), f"{rows} for {record!r:.500}"
        if rows != {-1}:
            accepted.append(record)

    keys, values, headers = [], [], []
    for value, key, _, given, *_ in accepted:
        pairs = given.items() if isinstance(given, dict) else given or ()
        keys.append(_encoded(key))
        values.append(_encoded(value))
        headers.append([(name, _encoded(content)) for name, content in pairs])
        fields = [keys[-1], values[-1], *(_encoded(field) for pair in pairs for field in pair)]
        room -= RECORD_OVERHEAD + HEADER_OVERHEAD * len(pairs) + sum(len(field or b"") for field in fields)
    partitions, times, callbacks = ([record[position] for record in accepted] for position in (2, 4, 5))
    assert room >= 0

    for codec, buffer in buffers.items():
        buffer.seal()
        assert buffer.append(b"", None, None, None, None, None, NO_LIMIT) == -1
        assert (buffer.count, buffer.room, buffer.keys(), buffer.times().tolist()) == (len(keys), room, keys, times)
        assert buffer.partitions() == (None if set(partitions) <= {None} else partitions)
        assert buffer.callbacks() == (None if set(callbacks) <= {None} else callbacks)
        if not accepted:
            continue
        message, crc = plain.write_message(keys, values, headers, times)
        assert codec.write_buffers([buffer]) == (message, crc, min(times), max(times), 0)
        table = buffer.to_table()
        table.validate(full=True)
        assert table.equals(pa.ipc.read_record_batch(message, DEFAULT_SCHEMA))
        halves = [buffer.select(range(start, buffer.count, 2)) for start in (1, 0)]
        columns = [column[1::2] + column[::2] for column in (keys, values, headers, times)]
        assert sum(half.size() for half in halves) == buffer.size() == initial_room - room
        assert codec.write_buffers(halves)[:2] == plain.write_message(*columns)
    return accepted


# JSON


def _create_converter(stored: LogSchema, current: LogSchema) -> JsonConverter | None:
    layout = json_layout(stored, current, MAX_VALUE_BYTES)
    return None if compiled is None or layout is None else compiled.json_converter(layout)


def converter_of(stored: LogSchema, current: LogSchema) -> JsonConverter | None:
    """Returns the extension's converter, or None if the extension is not built or lacks one of the types."""
    return stored.conversion(_create_converter, current)


def check_json_parser(schema: LogSchema, payload: bytes, count: int, config: TopicConfig) -> pa.RecordBatch | None:
    """Checks that whatever the extension parses is what `JsonCodec` stores. Returns None if the extension declines."""
    converter = converter_of(schema, schema)
    arguments = payload, count, 0, NOW_MS, False
    converted = converter and _outcome(converter.from_kafka, *arguments, config.compacted, MAX_NULL_BYTES)
    if isinstance(converted, type):
        assert converted is _outcome(plain.from_kafka, *arguments)
    if converted is None or isinstance(converted, type):
        return None
    untyped = plain.from_kafka(*arguments)
    json_codec = schema.conversion(JsonCodec)
    expected = json_codec.to_batch(pa.ipc.read_record_batch(untyped.message, DEFAULT_SCHEMA), config)
    assert converted.crc == wire_crc(pa.py_buffer(converted.message))
    assert converted.optional_columns == schema.attributes_of(expected)
    assert (converted.min_timestamp, converted.max_timestamp) == (untyped.min_timestamp, untyped.max_timestamp)
    rows = pa.ipc.read_record_batch(converted.message, expected.schema)
    rows.validate(full=True)
    schema.check_rows(rows)
    if rows.serialize() == expected.serialize():
        return rows
    # Arrow considers NaN different from itself and 0.0 equal to -0.0, but their JSON shows them exactly.
    assert rows.equals(expected) or b"NaN" in bytes(payload)
    assert _outcome(plain_records, rows, schema, schema) == _outcome(plain_records, expected, schema, schema)
    return rows


def _block_converters(schema: LogSchema) -> tuple[JsonBlocks, JsonRows]:
    columns = list(schema.declared.values())
    with mock.patch("rayqueue.common.format.codec.json_converter", (compiled or plain).json_converter):
        return JsonBlocks(columns), JsonRows(columns)


def check_json_blocks(schema: LogSchema, texts: Sequence[ipc.Bytes]) -> bool:
    """Checks that the extension reads and writes objects as `JsonRows` does. Returns whether it has read them."""
    blocks, json_rows = schema.conversion(_block_converters)
    columns = blocks.read(texts, MAX_NULL_BYTES)
    if columns is None:
        return False
    expected = json_rows.read(list(map(bytes, texts)), max_null_bytes=MAX_NULL_BYTES)
    rows = pa.record_batch(columns, list(schema.declared))
    rows.validate(full=True)
    assert [column.type for column in columns] == [column.type for column in expected]
    assert columns == expected or any(b"NaN" in bytes(text) for text in texts)
    assert encode_json(json_rows.write(columns)) == encode_json(json_rows.write(expected))
    check_written_block(rows, schema)
    return True


def check_written_block(rows: pa.RecordBatch, schema: LogSchema) -> bool:
    """Checks that the extension writes the user's columns as `JsonRows` does. Returns whether it has written them."""
    blocks, json_rows = schema.conversion(_block_converters)
    rows = rows.select(range(len(schema.declared)))
    texts = blocks.write(rows)
    assert texts is None or texts == list(map(encode_json, json_rows.write(rows.columns)))
    return texts is not None


def plain_records(rows: pa.RecordBatch, stored: LogSchema, current: LogSchema) -> pa.RecordBatch:
    """Returns all rows as records with the default schema, as `JsonCodec` converts them."""
    json_codec = current.conversion(JsonCodec)
    parts = [json_codec.to_records(rows, stored, NO_LIMIT)]
    while (done := sum(part.num_rows for part in parts)) < rows.num_rows:
        parts.append(json_codec.to_records(rows.slice(done), stored, NO_LIMIT))
    return pa.concat_batches(parts)


def check_json_writer(
    rows: pa.RecordBatch, stored: LogSchema, current: LogSchema, batch: tuple[ipc.Bytes, bytes] | None = None
) -> int:
    """Checks that the extension writes valid rows as `JsonCodec` does. Returns the number of written rows.

    `batch` is the message and the index entry of the rows. By default, pyarrow writes the message.
    """
    converter = converter_of(stored, current)
    data, entries = batch or store_rows(rows, stored.attributes_of(rows), stored.version)
    run: KafkaRun | None = converter and converter.to_kafka(data, entries, 0, NO_LIMIT)
    if run is None or not run.count:
        return 0
    expected = plain.to_kafka(*store_rows(plain_records(rows.slice(0, run.count), stored, current)), 0, NO_LIMIT)
    assert run == expected, f"{run.payload!r:.1000} != {expected.payload!r:.1000}"
    return run.count
