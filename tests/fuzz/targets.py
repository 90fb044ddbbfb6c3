"""The functions that the fuzzer calls, and their first inputs.

The first byte of an input selects a target. The target repairs the checksums and the lengths that would reject nearly
every mutation, and passes the result to the checks in `tests.common.codec.twins` or
`tests.server.kafka.produce_twins`. Any exception is a finding.
"""

from __future__ import annotations

import contextlib
import functools
import struct
from collections.abc import Callable, Iterator
from itertools import pairwise
from random import Random
from typing import Any, NamedTuple
from unittest import mock

import google_crc32c
import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.decoding import to_python_or_scalars
from rayqueue.client.conversion.integrity import check_table
from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import ipc
from rayqueue.common.format.batch_header import (
    CONTROL_BATCH,
    ENTRY_SIZE,
    LAYOUT_ATTRIBUTES,
    LOG_APPEND_TIME,
    OPTIONAL_COLUMNS,
    SPARSE_BATCH,
    BatchHeader,
    BatchLayout,
    pack_entry,
    parse_entries,
)
from rayqueue.common.format.codec import plain, wire_crc
from rayqueue.common.format.codec.types import KAFKA_CODECS
from rayqueue.common.format.log import seekable
from rayqueue.common.format.log.batches import encode_batch, with_offsets
from rayqueue.common.format.log.projection import layout_converter
from rayqueue.common.format.schema.column_types import ColumnType, offset_width
from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA, LogSchema, SchemaHistory, timestamp_position
from rayqueue.common.format.schema.schema_changes import (
    ROOT_ID,
    AddField,
    DropField,
    RenameField,
    SchemaUpdate,
    WidenField,
)
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA, serialize_schema
from rayqueue.common.protocol.kafka import apis, records
from rayqueue.common.protocol.kafka.json_records import JsonCodec
from rayqueue.common.protocol.replica import ProduceBatch
from rayqueue.errors import CorruptRecord, InvalidRecord, ProtocolError, RayQueueError, RecordTooLarge, SchemaMismatch
from rayqueue.server.replication.log_validator import LogValidator, ValidatedBatch
from tests.common.codec import twins
from tests.common.codec.json_samples import SAMPLES
from tests.common.codec.twins import NO_LIMIT, NOW_MS, header_of, kafka_payload
from tests.server.kafka import produce_twins
from tests.server.kafka.produce_twins import TwinServers, check_decoding, decode_request, produce_frame
from tests.server.kafka.support import build_batch, compress_batch
from tests.support.schemas import typed_definition, typed_history

_MAX_BYTES = 1 << 16
_MAX_FRAMES = 8
_BROKER = BrokerConfig.parse({})
_STRICT = TopicConfig.parse({})
_COMPACTED = TopicConfig.parse({"cleanup.policy": "compact"})
_COMPACTED_AT_ANY_TIME = TopicConfig.parse({"cleanup.policy": "compact", "message.timestamp.type": "LogAppendTime"})
_PERMISSIVE = TopicConfig.parse({"schema.validation": "lenient", "message.timestamp.type": "LogAppendTime"})
_RECORDS = (
    [b"k", None, b"key"],
    [b"first", b"", None],
    [[("é", b"1"), ("b", None)], None, [("c", b"")]],
    [1, 2, 3],
)


def _exact(data: bytes) -> memoryview:
    """Returns a copy that ends with its allocation. A `bytes` object has one more byte, which would hide an overrun."""
    return memoryview(np.frombuffer(data, np.uint8).copy())


def _split(layout: str, data: bytes) -> tuple:
    """Returns the numbers at the start of an input, followed by its remaining bytes."""
    size = struct.calcsize(layout)
    return *struct.unpack(layout, data[:size].ljust(size, b"\0")), data[size:]


# Topics


class Topic(NamedTuple):
    """A topic whose batches have version 1 of its schema, with valid keys and JSON values for that version."""

    history: SchemaHistory
    samples: list[tuple[bytes | None, bytes | None]]

    @property
    def first(self) -> LogSchema:
        return self.history.version(1)


def _topic_for_type(kind: pa.DataType, texts: list[bytes]) -> Topic:
    values = [b'{"x":%s}' % text for text in texts]
    values += [b'{"inner": {"x":%s}, "items":[%s,null]}' % (texts[0], texts[-1]), b'{"x":null,"items":[]}', None]
    history = typed_history({"x": kind, "items": pa.list_(kind), "inner": pa.struct({"x": kind})})
    return Topic(history, [(b"k" if number % 2 else None, value) for number, value in enumerate(values)])


def _topic_with_key_column(kind: pa.DataType, text: bytes, key: bytes) -> Topic:
    history = typed_history([pa.field("n", pa.int8(), nullable=False), ("id", kind)], "id")
    value = b'{"n":1,"id":%s}' % text
    return Topic(history, [(key, value), (None, value), (key, None), (None, b'{"n":2}')])


def _evolved_topic() -> Topic:
    def field(name: str, kind: pa.DataType) -> bytes:
        return serialize_schema(pa.schema({name: kind}))

    stop = pa.struct({"city": pa.string(), "zip": pa.int32()})
    columns = {"km": pa.float32(), "n": pa.uint8(), "note": pa.string(), "stops": pa.map_(pa.string(), stop)}
    definition = typed_definition(
        {**columns, "legs": pa.list_(stop), "grid": pa.list_(pa.list_(pa.list_(pa.int8(), 2)))}
    )
    ids = {one.path: one.id for one in LogSchema(definition).root.walk()}
    changes = [
        WidenField(ids["km"], field("km", pa.float64())),
        WidenField(ids["n"], field("n", pa.int64())),
        RenameField(ids["km"], "distance"),
        DropField(ids["note"]),
        RenameField(ids["stops.city"], "town"),
        DropField(ids["stops.zip"]),
        DropField(ids["legs.city"]),
        AddField(ROOT_ID, field("tip", pa.list_(pa.float32(), 3))),
        AddField(ROOT_ID, field("rule", pa.struct([_REQUIRED, ("b", pa.list_(pa.list_(_REQUIRED)))]))),
        WidenField(max(one.id for one in LogSchema(definition).root.walk()), field("item", pa.int32())),
    ]
    values = [
        b'{"km":0.1,"n":200,"note":"n","stops":{"a":{"city":"Oslo","zip":1}},"legs":[{"city":"A"},{"zip":2}]}',
        b'{"grid":[[[1,null],null],null,[]],"legs":[null]}',
        b'{"distance":1,"stops":{"a":{"town":"Oslo"},"b":null},"tip":[1,2,3]}',
        None,
    ]
    return Topic(SchemaHistory(definition.with_update(SchemaUpdate(changes, "", 0))), [(None, one) for one in values])


_REQUIRED = pa.field("a", pa.int8(), nullable=False)
_NESTED_SAMPLES = [
    (pa.list_(pa.struct({"a": pa.list_(pa.string(), 2), "b": pa.bool_()}), 2), [b'[{"a":["x",null],"b":true},null]']),
    (pa.map_(pa.string(), pa.map_(pa.string(), pa.json_())), [b'{"a":{"a":{"a":1},"b":[]},"b":{}}']),
    (pa.list_(pa.field("item", pa.int8(), nullable=False), 2), [b"[1,2]"]),
    (pa.list_(pa.list_(pa.int8(), 2), 2), [b"[[1,2],null]", b"null", b"[[null,4],[5,6]]"]),
    (pa.list_(pa.list_(pa.list_(pa.string()), 1), 2), [b'[[["a",null]],[null]]', b"null", b"[null,[[]]]"]),
    (pa.list_(pa.large_list(pa.list_(pa.int16()))), [b"[[[1,null],null,[]],null]", b"[]", b"[[],[[2]]]"]),
    (pa.struct([_REQUIRED, ("b", pa.list_(_REQUIRED, 2))]), [b'{"a":1,"b":null}', b"null", b'{"a":2,"b":[3,4]}']),
    (pa.map_(pa.string(), pa.list_(pa.struct([_REQUIRED]))), [b'{"k":[{"a":1},null],"l":null}', b"{}"]),
    (pa.list_(pa.null(), 2), [b"[null,null]"]),
    (pa.decimal32(9, 3), [b"-123456.789"]),
    (pa.time32("ms"), [b'"12:00:00.5"']),
    (pa.duration("ns"), [b'"PT0.000000001S"']),
]
TOPICS = [
    *(_topic_for_type(kind, texts) for kind, texts in SAMPLES + _NESTED_SAMPLES),
    _topic_with_key_column(pa.string(), b'"\\u00e9"', "é".encode()),
    _topic_with_key_column(pa.large_binary(), b'"ab"', b"ab"),
    _topic_with_key_column(pa.binary(2), b'"ab"', b"ab"),
    _topic_with_key_column(pa.uuid(), b'"00000000-0000-0000-0000-000000000000"', bytes(16)),
    _topic_with_key_column(pa.int16(), b"-2", struct.pack(">q", -2)),
    _topic_with_key_column(pa.uint32(), b"7", struct.pack(">q", 7)),
    _topic_with_key_column(pa.uint64(), b"18446744073709551615", b"\xff" * 8),
    _evolved_topic(),
]


# Kafka's batches


def fuzz_kafka_batch(data: bytes) -> None:
    """Converts a producer's batch for an untyped and for a typed topic."""
    topic, uses_append_time, attributes, base_timestamp, count, payload = _split(">B?Bqi", data)
    checked = struct.pack(">hIqqqhii", attributes, (count - 1) % 2**32, base_timestamp, 0, -1, -1, -1, count) + payload
    prefix = struct.pack(">qiibI", 0, len(checked) + 9, -1, records.MAGIC, google_crc32c.value(checked))
    try:
        uncompressed = _exact(bytes(records.decompress(records.read_batch(memoryview(prefix + checked)), _MAX_BYTES)))
    except CorruptRecord, InvalidRecord, RecordTooLarge:
        return
    twins.check_kafka_records(uncompressed, count, base_timestamp, uses_append_time)
    twins.check_json_parser(TOPICS[topic % len(TOPICS)].first, uncompressed, count, _STRICT)


def _kafka_batch_seeds() -> Iterator[bytes]:
    keys, values, headers, _ = _RECORDS
    for payload in kafka_payload(keys, values, headers), kafka_payload(keys, [b'{"x":true}', b"{}", None], headers):
        for number, codec in enumerate(KAFKA_CODECS):
            compressed = pa.compress(payload, codec, asbytes=True) if number else payload
            yield struct.pack(">B?Bqi", 1, False, number, 1000, len(keys)) + compressed
    # For this much input, the extension releases the GIL and reuses a buffer.
    large = pa.compress(kafka_payload(keys, [b" " * 40_000 + b"{}", b"{}", None], headers), "lz4", asbytes=True)
    yield struct.pack(">B?Bqi", 1, False, KAFKA_CODECS.index("lz4"), 1000, len(keys)) + large


# Kafka's Produce request


@functools.cache
def twin_servers() -> TwinServers:
    """Starts the two clusters at the first call."""
    return TwinServers()


def fuzz_produce_requests(data: bytes) -> int:
    """Sends the frames that the extension accepts to a server with the fast path, and to one without it.

    Returns the number of frames that the fast path has handled. The input has two bytes for the size of each frame.
    """
    frames = []
    while data and len(frames) < _MAX_FRAMES:
        size, rest = _split(">H", data)
        frame, data = bytearray(struct.pack(">i", len(rest[:size])) + rest[:size]), rest[size:]
        check_decoding(_exact(frame))
        _repair_batches(frame)
        if check_decoding(_exact(frame)):
            frames.append(bytes(frame))
    return twin_servers().compare(frames) if frames else 0


def _repair_batches(frame: bytearray) -> None:
    """Gives each batch of a Produce request the right CRC."""
    _, _, version, _, _, rest = _split(">ihhih", frame)
    if not rest or not apis.PRODUCE.min_version <= version <= apis.PRODUCE.max_version:
        return
    with contextlib.suppress(ProtocolError):
        for topic in decode_request(frame)["topic_data"]:
            for entry in topic["partition_data"]:
                if len(batch := entry["records"] or b"") >= records.HEADER_SIZE:
                    struct.pack_into(">I", batch, 17, google_crc32c.value(bytes(batch[21:])))


def _produce_request_seeds() -> Iterator[bytes]:
    def frame(version: int, topics: list[str], sequence: int, codec: str = "none") -> bytes:
        values, headers = [b'{"id":1,"text":"a"}', None], [("h", b"1")]
        batch = build_batch(
            values, key=b"k", headers=headers, timestamp=produce_twins.NOW_MS, producer=(7, 0, sequence)
        )
        if codec != "none":
            batch = compress_batch(batch, codec)
        body = produce_frame(version, [(name, {0: batch, 1: batch}) for name in topics])[4:]
        return struct.pack(">H", len(body)) + body

    for version, name in zip([3, 5, 8, 9, 12, 13], "abdega", strict=True):
        yield frame(version, [name, "c"], 0) + frame(version, [name], 2)
    for codec in KAFKA_CODECS[1:]:
        yield frame(9, ["a"], 0, codec) + frame(9, ["d"], 0, codec)


# Record messages and stored batches


def fuzz_record_message(data: bytes) -> None:
    """Reads a message whose metadata can be anything."""
    twins.check_record_message(_exact(data))


def _record_message_seeds() -> Iterator[bytes]:
    yield plain.write_message(*_RECORDS)[0]
    yield plain.write_message(None, [b"v"] * 8 + [None], None, range(9))[0]


def fuzz_stored_batches(data: bytes) -> None:
    """Reads consecutive batches of an untyped topic, with and without valid checksums."""
    count, offset, max_bytes, rest = _split("<Bqh", data)
    size = min(count % 4, len(rest) // ENTRY_SIZE) * ENTRY_SIZE
    entries, messages = rest[:size], rest[size:]
    twins.check_twins("count_intact_batches", _exact(messages), entries)
    messages, entries = _repair_checksums(bytearray(messages), entries)
    twins.check_stored_batches(_exact(messages), entries, offset, max_bytes)
    parsed = parse_entries(entries)
    if not parsed:
        return
    attributes = parsed[0].layout.attributes
    if twins.compiled is not None:
        joiner = twins.run_decoder(twins.compiled, UNTYPED_SCHEMA, attributes)._joiner
        joiner.join(_exact(messages), entries, 0, 0, max_bytes, count < 128)
    # Arrow allocates the size that a compressed buffer declares before it fails, which exceeds the fuzzer's limit.
    if all(_is_uncompressed(messages[entry.position - parsed[0].position :][: entry.length]) for entry in parsed):
        twins.check_runs(UNTYPED_SCHEMA, attributes, None, _exact(messages), entries, count < 128)


def _is_uncompressed(message: bytes) -> bool:
    try:
        return ipc.split_message(pa.py_buffer(message)).codec == "none"
    except CorruptRecord:
        return False


def _repair_checksums(messages: bytearray, entries: bytes) -> tuple[bytes, bytes]:
    parsed, repaired = parse_entries(entries), b""
    for entry in parsed:
        header, start = entry.header(), entry.position - parsed[0].position
        if 0 <= start <= len(messages) - ipc.CRC_END:
            digits, body_at = slice(start + ipc.CRC_AT, start + ipc.CRC_END), start + entry.header_length
            messages[digits] = b"00000000"
            header.crc = google_crc32c.value(bytes(messages[body_at : start + entry.length] + messages[start:body_at]))
            messages[digits] = b"%08x" % header.crc
        repaired += pack_entry(header, entry.position, entry.length, entry.header_length)
    return bytes(messages), repaired


def _stored_batch_seeds() -> Iterator[bytes]:
    message = encode_batch(pa.record_batch(list(_RECORDS), schema=DEFAULT_SCHEMA))
    for batches in (
        [(message, header_of(0, 3)), (message, header_of(3, 3))],
        [(message, header_of(0, 3, LOG_APPEND_TIME)), (message, header_of(2**31, 3, LOG_APPEND_TIME))],
        [(with_offsets(message, np.array([0, 2, 5])), header_of(0, 9, SPARSE_BATCH))],
    ):
        messages, entries = twins.store(*batches)
        yield struct.pack("<Bqh", len(batches), 1, 1000) + entries + messages


# JSON values

# UTF-8 never contains these bytes.
_RECORD_SEPARATOR, _KEY_SEPARATOR = b"\xfe", b"\xfd"


def fuzz_json_values(data: bytes) -> None:
    """Parses any values, alone and in valid Kafka records with any keys, and writes the rows as JSON again."""
    number, is_compacted, text = _split("BB", data)
    topic = TOPICS[number % len(TOPICS)]
    parts = [record.rpartition(_KEY_SEPARATOR) for record in text.split(_RECORD_SEPARATOR, 20)]
    payload = _exact(b"".join(_record(key if has_key else None, value or None) for key, has_key, value in parts))
    current = topic.history.current
    for schema in dict.fromkeys((topic.first, current)):
        rows = twins.check_json_parser(schema, payload, len(parts), _COMPACTED if is_compacted == 1 else _STRICT)
        if rows is not None:
            twins.check_json_writer(rows, schema, current)
        twins.check_json_blocks(schema, [_exact(value) for _, _, value in parts])


def _record(key: bytes | None, value: bytes | None) -> bytes:
    """Returns a record without headers in Kafka's encoding. It is much faster than `kafka_payload`."""
    return plain._nullable_bytes(b"\0\0\0" + plain._nullable_bytes(key) + plain._nullable_bytes(value) + b"\0")


def _json_value_seeds() -> Iterator[bytes]:
    for number, topic in enumerate(TOPICS):
        texts = [(b"" if key is None else key + _KEY_SEPARATOR) + (value or b"") for key, value in topic.samples]
        for text in *texts, _RECORD_SEPARATOR.join(texts):
            yield bytes([number, 0]) + text


# The messages of native producers

_MESSAGE_PREFIX = "<BHbhh"  # The topic, the attributes, the first offset and the limit of a fetch, and the rows.


def _parse_message(data: bytes) -> tuple[SchemaHistory, LogSchema, int, int, int, ipc.IpcMessage]:
    """Returns a topic's history and first version, the next three numbers of `_MESSAGE_PREFIX`, and a message."""
    number, attributes, offset, max_bytes, rows, rest = _split(_MESSAGE_PREFIX, data)
    history = TOPICS[number].history if number < len(TOPICS) else SchemaHistory()
    stored = history.version(min(1, history.latest))
    attributes &= LAYOUT_ATTRIBUTES if stored.typed else SPARSE_BATCH
    node_count, buffer_count = stored.count_nodes_and_buffers(attributes)
    # The input has 16 bits for each number in the metadata, so that most mutations are near the size of the body.
    *numbers, body = _split(f"<{2 * (node_count + buffer_count)}h", rest)
    described = struct.pack(f"<{len(numbers)}q", *map(_widen, numbers))
    nodes, buffers = described[: 16 * node_count], described[16 * node_count :]
    message = ipc.IpcMessage(_widen(rows), nodes, buffers, "none", b"", pa.py_buffer(body + bytes(-len(body) % 8)))
    return history, stored, attributes, offset, max_bytes, message


def _header_for(message: ipc.IpcMessage, offset: int, attributes: int, schema: LogSchema) -> BatchHeader:
    count = 100 if attributes & SPARSE_BATCH else min(max(1, message.length), 2**15)
    return header_of(offset, count, attributes, version=schema.version)


def fuzz_joined_batches(data: bytes) -> None:
    """Joins any columns with themselves and with a row of nulls, and reads them as dicts."""
    _, stored, attributes, options, selection, message = _parse_message(data)  # It has no fetch.
    schema = stored.stored(attributes)
    columns = tuple(name for index, name in enumerate(schema.names) if selection >> index % 3 & 1) or None
    nulls = encode_batch(pa.record_batch([pa.nulls(1, kind) for kind in schema.types], schema=schema))
    batches = []
    for index, one in enumerate([message, message, nulls, message]):
        flags = options & (LOG_APPEND_TIME | (CONTROL_BATCH if index == 1 else 0))
        offset = 0 if attributes & SPARSE_BATCH else index * 2**15
        batches.append((one, _header_for(one, offset, attributes | flags, stored)))
    messages, entries = twins.store(*batches)
    twins.check_runs(stored, attributes, columns, _exact(messages), entries, bool(options & 1))
    twins.check_run_reader(stored, attributes, _exact(messages), entries, bool(options & 1))
    twins.check_row_reader(stored, attributes, _exact(twins.store(batches[0])[0]))


def fuzz_produced_message(data: bytes) -> bool:
    """Converts any columns for a Kafka consumer. Returns whether the leader accepts them.

    The conversion must be correct for accepted columns. For others, it must only stay within their memory.
    """
    history, stored, attributes, offset, max_bytes, message = _parse_message(data)
    messages, entries = twins.store((message, _header_for(message, 0, attributes, stored)))

    if stored.typed and (converter := twins.converter_of(stored, history.current)):
        with contextlib.suppress(CorruptRecord):
            converter.to_kafka(_exact(messages), entries, offset, max_bytes)
        with contextlib.suppress(CorruptRecord):
            converter.to_texts(_exact(messages))
    elif not stored.typed:
        twins.check_stored_batches(_exact(messages), entries, offset, max_bytes)
    if not _leader_accepts(history, stored, attributes, message):
        return False
    batch = pa.ipc.read_record_batch(messages, stored.stored(attributes))
    if stored.typed:
        twins.check_json_writer(batch, stored, history.current, (_exact(messages), entries))
    else:
        expected = plain.to_kafka(*twins.store_rows(batch), 0, NO_LIMIT)
        assert twins.check_twins("to_kafka", _exact(messages), entries, 0, NO_LIMIT) == expected
    twins.check_run_reader(stored, attributes, _exact(messages), entries, check_crc=True)
    return True


def _widen(number: int) -> int:
    """Maps the largest 16-bit numbers to the neighbours of the powers of two up to 2**63, which cause overflows."""
    exponent, excess = divmod(2**15 - 1 - number, 3)
    return number if exponent > 63 else min(2**exponent + excess - 1, 2**63 - 1)


def _validate(
    history: SchemaHistory,
    schema: LogSchema,
    attributes: int,
    message: ipc.IpcMessage,
    config: TopicConfig = _PERMISSIVE,
    optional_columns: int = 0,
) -> ValidatedBatch | type[Exception]:
    """Returns what the leader would store, or the type of its error."""
    # The request must declare the timestamps, which precede the optional columns.
    start, _ = struct.unpack_from("<qq", message.buffers, 16 * (schema.count_nodes_and_buffers(0)[1] - 1))
    if start < 0 or message.length <= 0 or start + 8 * message.length > message.body.size:
        return ProtocolError
    times = struct.unpack_from(f"<{message.length}q", message.body, start)
    data = ipc.EMPTY_HEADER.join(ipc.metadata_template(message)) + message.body.to_pybytes()
    request = ProduceBatch(
        topic_id=0,
        partition=0,
        leader_epoch=-1,
        producer_id=-1,
        producer_epoch=-1,
        base_sequence=-1,
        record_count=message.length,
        min_timestamp=min(times),
        max_timestamp=max(times),
        attributes=attributes,
        crc=wire_crc(pa.py_buffer(data)),
        schema_version=schema.version,
    )
    try:
        return LogValidator(history, _BROKER).validate(request, _exact(data), config, NOW_MS, optional_columns)
    except RayQueueError as error:
        return type(error)


def _leader_accepts(history: SchemaHistory, schema: LogSchema, attributes: int, message: ipc.IpcMessage) -> bool:
    def rejection(config: TopicConfig) -> type[Exception] | None:
        outcome = _validate(history, schema, attributes, message, config)
        return outcome if isinstance(outcome, type) else None

    for config in (_COMPACTED_AT_ANY_TIME, _PERMISSIVE):
        with mock.patch("rayqueue.common.format.codec.SMALL_BATCH_BYTES", -1):
            by_arrow = rejection(config)
        assert rejection(config) == by_arrow
    return by_arrow is None


def _produced_message_seeds() -> Iterator[bytes]:
    def seed(number: int, attributes: int, message: ipc.IpcMessage) -> bytes:
        numbers = np.frombuffer(message.nodes + message.buffers, "<i8").astype("<i2").tobytes()
        return struct.pack(_MESSAGE_PREFIX, number, attributes, 0, 1000, message.length) + numbers + bytes(message.body)

    untyped = pa.record_batch(list(_RECORDS), schema=UNTYPED_SCHEMA.stored())
    yield seed(255, 0, encode_batch(untyped))
    for number, topic in enumerate(TOPICS):
        # The second batch has every optional column, because one of its values must be rescued.
        for samples, headers in (topic.samples[:2], None), ([*topic.samples, (b"k", b"?")], [("h", b"1")]):
            keys, values = zip(*samples, strict=True)
            columns = [list(keys), list(values), [headers] * len(keys), [NOW_MS] * len(keys)]
            batch = JsonCodec(topic.first).to_batch(pa.record_batch(columns, schema=DEFAULT_SCHEMA), _PERMISSIVE)
            attributes, message = topic.first.attributes_of(batch), encode_batch(batch)
            yield seed(number, attributes, message)
    yield seed(number, attributes | SPARSE_BATCH, with_offsets(message, np.arange(message.length)))


def fuzz_typed_rows(data: bytes) -> None:
    """Writes the Python values of any valid columns again as rows, for their own topic and for another one."""
    history, stored, attributes, other, _, message = _parse_message(data)
    if not stored.typed or not _leader_accepts(history, stored, attributes, message):
        return
    serialized, _ = twins.store((message, _header_for(message, 0, attributes, stored)))
    twins.check_row_reader(stored, attributes, _exact(serialized))
    batch = pa.ipc.read_record_batch(serialized, stored.stored(attributes))
    columns = [to_python_or_scalars(batch[name], kind) for name, kind in twins.resolved_types(stored).items()]
    rows = [dict(zip(stored.declared, values, strict=True)) for values in zip(*columns, strict=True)]
    for schema in (stored, TOPICS[other % len(TOPICS)].first):
        twins.check_row_writer(schema, rows)
        twins.check_row_writer(schema, _with_other_classes(rows, Random(data)))


def _with_other_classes(value: Any, random: Random) -> Any:
    """Replaces some numbers and lists of numbers by those of NumPy, with any dtype, stride and alignment."""
    if type(value) is dict:
        return {name: _with_other_classes(item, random) for name, item in value.items()}
    is_list = type(value) is list
    has_numbers = {*map(type, value if is_list else [value])} <= {int, float, bool}
    is_array = isinstance(value, np.ndarray) and value.dtype.kind in "iuf"
    if (has_numbers or is_array) and random.random() < 0.7:
        with np.errstate(all="ignore"):
            array = np.asarray(value).astype(random.choice(["?", "i1", "i8", "u8", "f2", "f4", "f8", ">f8"]))
        if not array.ndim:
            return random.choice([array[()], array.item()])
        unaligned = np.frombuffer(b" " + array.tobytes(), array.dtype, offset=1).reshape(array.shape)
        return random.choice([array, array[::-1], array[1:], unaligned, array.tolist()])
    return [_with_other_classes(item, random) for item in value] if is_list else value


def _accepted_rows(
    history: SchemaHistory, schema: LogSchema, attributes: int, message: ipc.IpcMessage
) -> pa.RecordBatch | None:
    """Returns the rows of a message that has few values, or None if it has many or the leader rejects it."""
    is_small = max(memoryview(message.nodes).cast("q")) < 1000
    if not is_small or isinstance(_validate(history, schema, attributes, message), type):
        return None
    serialized, _ = twins.store((message, _header_for(message, 0, attributes, schema)))
    return pa.ipc.read_record_batch(pa.py_buffer(_exact(serialized)), schema.stored(attributes))


def _random_slice(rows: pa.RecordBatch, random: Random) -> pa.RecordBatch:
    return rows.slice(random.randrange(len(rows)), random.randint(1, len(rows)))


def fuzz_rewritten_batch(data: bytes) -> bool:
    """Converts and slices an accepted batch, as servers do. Returns whether the leader has accepted the batch.

    Each result must have the same values, and must be a batch that the leader would accept.
    """
    history, stored, attributes, _, seed, message = _parse_message(data)
    rows = _accepted_rows(history, stored, attributes, message)
    if rows is None:
        return False
    random = Random(seed)
    part = _random_slice(rows, random)
    twins.assert_same_rows(_accepted_rows(history, stored, attributes, encode_batch(part)), part)
    if not stored.typed:
        return True
    twins.check_json_writer(part, stored, history.current)
    twins.check_written_block(part, stored)

    target = BatchLayout(history.latest, attributes | random.getrandbits(16) & OPTIONAL_COLUMNS)
    converted = _validate(history, stored, attributes, message, optional_columns=target.attributes)
    assert converted.layout == target
    result = ipc.split_message(pa.py_buffer(ipc.EMPTY_HEADER.join(converted.template) + bytes(converted.body)))
    assert _leader_accepts(history, history.current, target.attributes, result)
    actual = pa.ipc.read_record_batch(result.header + bytes(result.body), history.stored(target))
    twins.assert_same_rows(
        actual, layout_converter(stored, attributes, history.current, target.attributes).convert(rows)
    )
    return True


def _with_own_buffers(array: pa.Array, offsets: list[np.ndarray]) -> pa.Array:
    """Copies each buffer of an unsliced array to its own allocation, and appends writable views of its offsets."""
    kind = array.type
    copies = [None if one is None else _exact(one.to_pybytes()) for one in array.buffers()[: kind.num_buffers]]
    if kind.num_buffers == (2 if kind.num_fields else 3):  # The others are the bitmap and the bytes.
        offsets.append(np.frombuffer(copies[1], f"i{offset_width(kind)}", len(array) + 1))
    children = [array.field(index) if pa.types.is_struct(kind) else array.values for index in range(kind.num_fields)]
    children = [_with_own_buffers(child, offsets) for child in children]
    buffers = [None if copy is None else pa.py_buffer(copy) for copy in copies]
    return pa.Array.from_buffers(kind, len(array), buffers, array.null_count, children=children or None)


def fuzz_hostile_table(data: bytes) -> bool:
    """Changes offsets of a table after Arrow has checked it. Returns whether the producer rejects a slice of it.

    The copier must stay within the buffers of any table, and must copy the tables that the producer accepts.
    """
    history, stored, attributes, _, seed, message = _parse_message(data)
    rows = _accepted_rows(history, stored, attributes, message)
    if rows is None:
        return False
    random = Random(seed)
    offsets: list[np.ndarray] = []
    table = pa.record_batch([_with_own_buffers(column, offsets) for column in rows.columns], schema=rows.schema)
    table = _random_slice(table, random)
    for column in random.sample(offsets, min(len(offsets), random.randint(1, 3))):
        limits = np.iinfo(column.dtype)
        choices = [limits.min, -1, random.randint(0, 9), int(column[-1]) + 1, limits.max]
        column[random.randrange(len(column))] = random.choice(choices)
    if twins.compiled is not None:
        copier = twins.compiled.table_copier(table.schema)
        with contextlib.suppress(InvalidRecord):
            copier.write([table, table])
        with contextlib.suppress(InvalidRecord):
            copier.distribute(table, [(0, range(len(table)))])
        with_times = twins.compiled.table_copier(table.schema.append(pa.field("time", pa.int64())))
        if (message := with_times.snapshot_unchecked(table, 2**30, 0)) is not None:
            with_times.write([message, message])
        with contextlib.suppress(InvalidRecord, ValueError):
            columns = [random.choice([column, random.randbytes(random.randrange(64))]) for column in table.columns]
            with_times.snapshot_values(columns, random.randint(0, len(table) + 1), 2**30, 0)
    try:
        check_table(pa.Table.from_batches([table]), {field.name: ColumnType(field) for field in table.schema}, "t")
    except SchemaMismatch:
        return True
    for implementation in {plain, twins.compiled or plain}:
        copy = pa.ipc.read_record_batch(implementation.table_copier(table.schema).write([table]), table.schema)
        check_table(pa.Table.from_batches([copy]), {}, "t")
    return False


def fuzz_table_copier(data: bytes) -> None:
    """Copies a table that passes Arrow's basic checks. If it is invalid, the copier must only stay in its memory."""
    history, stored, attributes, seed, _, message = _parse_message(data)
    lengths = memoryview(message.nodes).cast("q")
    if twins.compiled is None or message.length <= 0 or not 0 <= min(lengths) <= max(lengths) < 1000:
        return
    serialized, _ = twins.store((message, _header_for(message, 0, attributes, stored)))
    copier = twins.compiled.table_copier(stored.stored(attributes))
    with contextlib.suppress(CorruptRecord, InvalidRecord, RecordTooLarge):
        unchecked = pa.py_buffer(_exact(serialized))
        copier.null_counts(unchecked)
        copier.time_range(unchecked, timestamp_position(len(stored.stored(attributes)), attributes))
        copier.write([unchecked, unchecked])
        copier.distribute(unchecked, [(0, range(message.length))])
    try:
        table = pa.ipc.read_record_batch(pa.py_buffer(_exact(serialized)), stored.stored(attributes))
        table.validate()
    except pa.ArrowException, OSError:
        return
    if _leader_accepts(history, stored, attributes, message):
        twins.check_table_copier(twins.compiled, table, Random(seed))
        return
    with contextlib.suppress(InvalidRecord, pa.ArrowException):
        copier.write([table, table])
        copier.distribute(table, [(0, range(len(table)))])


# A producer's records


def _field_of(data: bytes) -> object:
    """Returns a key, a value or a part of a header. The first byte selects its type, and a `str` may be invalid."""
    kind, content = _split("B", data)
    if kind == 0xFC:  # The buffer keeps a reference to a large value.
        return content + bytes(8190)
    return [content, content.decode(errors="surrogateescape"), None, bytearray(content)][kind % 4]


def fuzz_record_buffer(data: bytes) -> None:
    """Appends one record for each line to a producer's buffer. Commas separate the fields."""
    room, lines = _split("<H", data)
    appended = []
    for line in lines.split(b"\n"):
        flags, timestamp, max_size, text = _split("<BqH", line)
        value, key, *parts = map(_field_of, (text + b",").split(b","))
        pairs = list(zip(parts[::2], parts[1::2], strict=False))
        named = {name: content for name, content in pairs if not isinstance(name, bytearray)}
        headers = [None, pairs, tuple(pairs), named][flags % 4]
        partition, on_delivery = flags >> 4 if flags & 4 else None, print if flags & 8 else None
        appended.append((value, key, partition, headers, timestamp, on_delivery, max_size))
    twins.check_record_buffer(appended, room)


def _record_buffer_seeds() -> Iterator[bytes]:
    fields = b"\0value,\1k\xc3\xa9y,\1name,\0content,\1other,\2"
    yield struct.pack("<H", 1000) + b"\n".join(struct.pack("<BqH", flags, 1 << 40, 99) + fields for flags in (0, 1, 31))
    large = [struct.pack("<BqH", 1, 1 << 40, 9000) + value + b",\0key" for value in (b"\xfclarge", b"\0small") * 2]
    yield struct.pack("<H", 30_000) + b"\n".join(large)


# Key hashing


def fuzz_murmur2(data: bytes) -> None:
    """Hashes one key, and a column of keys with any offsets."""
    *offsets, keys = _split("<4q", data)
    twins.check_twins("murmur2", _exact(keys))
    twins.check_twins("murmur2_column", _exact(keys), _exact(struct.pack("<4q", *offsets)))


def _murmur2_seeds() -> Iterator[bytes]:
    yield struct.pack("<4q", 0, 1, 3, 10) + b"0123456789"


def fuzz_key_index(data: bytes) -> None:
    """Looks up keys with any offsets in an index whose entries have any rows and hashes."""
    *numbers, keys = _split("<4q4Q", data)
    offsets = struct.pack("<4q", *numbers[:4])
    own = [plain.murmur2(keys[start:end]) << 32 | row for row, (start, end) in enumerate(pairwise(numbers[:4]))]
    entries = struct.pack("<7Q", *sorted(own + numbers[4:]))
    arguments = _exact(keys), _exact(offsets)
    indexes = [codec.KeyIndex(_exact(entries), *arguments) for codec in (plain, twins.compiled or plain)]
    assert len({(index.find(_exact(keys)), index.find_all(*arguments)) for index in indexes}) == 1


def _key_index_seeds() -> Iterator[bytes]:
    yield struct.pack("<4q4Q", 0, 1, 3, 10, 0, 1, 2**63, 2**64 - 1) + b"0123456789"


# Compressed segments


def fuzz_compressed_file(data: bytes) -> None:
    """Reads a file that claims to be in zstd's seekable format. Damage ends a read early, or counts as zeros."""
    reader = seekable.SeekableReader(lambda position, length: data[position : position + length], len(data))
    length = min(reader.size, 3 * seekable.FRAME_BYTES)
    filled = reader.read(0, length, fills_damage=True)
    assert len(filled) == length and filled.startswith(reader.read(0, length))


def _compressed_file_seeds() -> Iterator[bytes]:
    for chunks in ([], [b"record " * 50], [bytes(seekable.FRAME_BYTES), Random(0).randbytes(300)]):
        yield b"".join(seekable.compress(chunks))


TARGETS: dict[Callable[[bytes], object], Callable[[], Iterator[bytes]]] = {
    fuzz_kafka_batch: _kafka_batch_seeds,
    fuzz_record_message: _record_message_seeds,
    fuzz_stored_batches: _stored_batch_seeds,
    fuzz_json_values: _json_value_seeds,
    fuzz_produced_message: _produced_message_seeds,
    fuzz_murmur2: _murmur2_seeds,
    fuzz_produce_requests: _produce_request_seeds,
    fuzz_record_buffer: _record_buffer_seeds,
    fuzz_joined_batches: _produced_message_seeds,
    fuzz_typed_rows: _produced_message_seeds,
    fuzz_table_copier: _produced_message_seeds,
    fuzz_rewritten_batch: _produced_message_seeds,
    fuzz_hostile_table: _produced_message_seeds,
    fuzz_compressed_file: _compressed_file_seeds,
    fuzz_key_index: _key_index_seeds,
}


# The targets that run, by the first byte of their inputs.
_selected = dict(enumerate(TARGETS))


def select(wanted: list[str]) -> None:
    """Makes `run_input` and `seeds` ignore all other targets.

    Raises:
        ValueError: No target has one of the names.
    """
    names = [target.__name__ for target in TARGETS]
    if unknown := set(wanted).difference(names):
        raise ValueError(f"There is no target {min(unknown)!r}. The targets are {', '.join(names)}.")
    for number, other in enumerate(names):
        if other not in wanted:
            del _selected[number]


def run_input(data: bytes) -> None:
    """Passes an input to the target that its first byte selects."""
    if data and data[0] in _selected:
        _selected[data[0]](data[1:])


def seeds() -> list[bytes]:
    """Returns valid inputs for the targets."""
    return [bytes([number]) + seed for number, target in _selected.items() for seed in TARGETS[target]()]
