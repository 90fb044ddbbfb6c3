"""Conversion between Kafka's record batches and the stored batches of untyped and typed topics.

The codec converts only uncompressed messages, so this module adds and removes compression with Arrow. It also decides
between the two converters for JSON. The extension converts what it can, and `JsonCodec` converts or rejects the rest.

The functions whose names end in `_inline` may run on the event loop. They return None if the work could be slow, and
the caller then uses a thread. A *run* is a sequence of records that can share one Kafka batch.
"""

from __future__ import annotations

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.common.config.topic import STORED_CODECS, TopicConfig
from rayqueue.common.format import codec, ipc
from rayqueue.common.format.batch_header import (
    CODEC_ATTRIBUTES,
    COMPRESSION_MASK,
    ENTRY_SIZE,
    HAS_RESCUED,
    LAYOUT_ATTRIBUTES,
    LOG_APPEND_TIME,
    SPARSE_BATCH,
    SUBSTITUTE_CODEC,
    BatchHeader,
    IndexEntry,
    entry_at,
    find_entry,
    pack_entry,
    parse_entries,
)
from rayqueue.common.format.codec.types import ArrowBatch, JsonConverter, KafkaBatch, KafkaRun, run_key
from rayqueue.common.format.json.json_layout import json_layout
from rayqueue.common.format.log.batches import (
    compress_batch,
    decode,
    encode_batch,
    offsets_of,
    unpack_entries,
    with_offsets,
)
from rayqueue.common.format.log.segment import LogSlice
from rayqueue.common.format.schema.log_schema import LogSchema, SchemaHistory
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.common.protocol.kafka.json_records import MAX_NULL_BYTES, MAX_VALUE_BYTES, JsonCodec
from rayqueue.common.protocol.kafka.records import decompress
from rayqueue.errors import CorruptRecord, RecordTooLarge

# A field that the JSON omits still takes space in its column. On the event loop, such nulls may take this many times
# the size of the records.
_INLINE_NULL_FACTOR = 32
# Arrow compresses each buffer of a message separately. For a message up to this size, that takes longer than the rest
# of the request and saves little space or none. Such a message is not compressed unless the topic asks for it.
_SMALL_MESSAGE_BYTES = 3072
# The event loop decompresses and compresses this much of one request itself. It is faster than two thread switches.
_INLINE_COMPRESSION_BYTES = 128 << 10 if codec.NAME == "compiled" else 8 << 10
# Arrow's cost for each run is fixed, so the size of the batches does not bound the time for decompressing them.
MAX_DECOMPRESSED_RUNS = 1000
_KAFKA_CODECS = {attributes: name for name, attributes in CODEC_ATTRIBUTES.items()}


def _create_converter(stored: LogSchema, current: LogSchema) -> JsonConverter | None:
    """Returns the extension's converter for rows of the `stored` version, whose JSON has the `current` fields.

    It returns None without the extension, or if the extension does not support the schema. It can be slow, so it must
    not run on the event loop.
    """
    layout = json_layout(stored, current, MAX_VALUE_BYTES)
    return None if layout is None else codec.json_converter(layout)


# From a producer to the log


class ProducedBatch(msgspec.Struct, gc=False):
    """A Kafka batch in the form in which a native producer would have sent it.

    Attributes:
        records: The uncompressed message and its description.
        message: The message in the codec in which it is stored.
        crc: The `codec.wire_crc` of `message`.
        attributes: The bits for its compression and its optional columns.
    """

    records: ArrowBatch
    message: bytes | pa.Buffer
    crc: int
    attributes: int


def from_kafka(
    batch: KafkaBatch, data: ipc.Bytes, schema: LogSchema, config: TopicConfig, now_ms: int
) -> ProducedBatch:
    """Converts the batch of a Kafka producer. It can be slow, so it must not run on the event loop.

    Args:
        batch: The batch.
        data: Its uncompressed records.
        schema: The topic's current schema.
        config: The topic's settings.
        now_ms: The timestamp for records that have none.

    Raises:
        InvalidRecord: The records are inconsistent, or do not match the schema of a strict topic.
        RecordTooLarge: The batch has too many headers, or too much JSON.
    """
    arguments = data, batch.record_count, batch.base_timestamp, now_ms, _uses_append_time(config)
    if not schema.typed:
        records = codec.from_kafka(*arguments)
    else:
        converter = schema.conversion(_create_converter, schema)
        converted = converter and converter.from_kafka(*arguments, config.compacted, MAX_NULL_BYTES)
        records = converted or _parse_json(codec.from_kafka(*arguments), schema, config)
    return _compress(records, schema, _codec_for(batch, len(records.message), config))


def from_kafka_inline(
    batch: KafkaBatch, schema: LogSchema, config: TopicConfig, now_ms: int, batches_in_request: int = 1
) -> ProducedBatch | None:
    """Works like `from_kafka` if the work is small or proportional to the batch's size. Otherwise it returns None.

    It compresses only for an untyped topic that is not compacted. The leader must decompress the batches of other
    topics again in order to check them. The batches of a request share one limit for that work.
    """
    max_compressed_bytes = 0
    if not schema.typed and not config.compacted:
        max_compressed_bytes = min(_INLINE_COMPRESSION_BYTES // batches_in_request, config.max_message_bytes)

    def needs_thread(size: int) -> bool:
        return size > max_compressed_bytes and _codec_for(batch, size, config) != "none"

    data: ipc.Bytes = batch.payload
    if needs_thread(len(data)):
        return None
    if batch.codec != "none":
        try:
            data = decompress(batch, max(_SMALL_MESSAGE_BYTES, max_compressed_bytes))
        except RecordTooLarge:
            return None
    arguments = data, batch.record_count, batch.base_timestamp, now_ms, _uses_append_time(config)
    records = None
    if not schema.typed:
        records = codec.from_kafka(*arguments)
    elif (converter := schema.cached_conversion(_create_converter, schema)) is not None:
        records = converter.from_kafka(*arguments, config.compacted, _INLINE_NULL_FACTOR * len(batch.payload))
    if records is None or needs_thread(len(records.message)):
        return None
    return _compress(records, schema, _codec_for(batch, len(records.message), config))


def _compress(records: ArrowBatch, schema: LogSchema, codec_name: str) -> ProducedBatch:
    """Returns converted records in the codec with Kafka's name for it, unless `compress_batch` declines that."""
    message = None
    if codec_name != "none":
        rows = pa.ipc.read_record_batch(records.message, schema.stored(records.optional_columns))
        message = compress_batch(rows, STORED_CODECS[codec_name])
    if message is None:
        return ProducedBatch(records, records.message, records.crc, records.optional_columns)
    attributes = records.optional_columns | CODEC_ATTRIBUTES[codec_name]
    return ProducedBatch(records, message, codec.wire_crc(message), attributes)


def _uses_append_time(config: TopicConfig) -> bool:
    return config.message_timestamp_type == "LogAppendTime"


def _codec_for(batch: KafkaBatch, size: int, config: TopicConfig) -> str:
    """Returns Kafka's name for the codec in which to store a batch whose uncompressed message has `size` bytes."""
    if config.compression_type != "producer":
        return config.compression_type
    return "none" if size <= _SMALL_MESSAGE_BYTES else batch.codec


def _parse_json(untyped: ArrowBatch, schema: LogSchema, config: TopicConfig) -> ArrowBatch:
    """Converts the values of a record message with `JsonCodec`."""
    rows = schema.conversion(JsonCodec).to_batch(pa.ipc.read_record_batch(untyped.message, DEFAULT_SCHEMA), config)
    message = rows.serialize()
    columns = schema.attributes_of(rows)
    rescued_count = rows.num_rows - rows.column(schema.names.rescued_error).null_count if columns & HAS_RESCUED else 0
    return msgspec.structs.replace(
        untyped, message=message, crc=codec.wire_crc(message), optional_columns=columns, rescued_count=rescued_count
    )


# From the log to a consumer


def to_kafka_inline(slices: list[LogSlice], current: LogSchema, max_bytes: int) -> KafkaRun | None:
    """Works like `StoredRecords.to_kafka` from the start of consecutive slices, if the work is bounded by the sizes.

    It returns None unless the batches are intact and uncompressed, and have one layout of the current schema version.
    """
    data = b"".join([one.data for one in slices])
    entries = b"".join([one.entries for one in slices])
    parsed = parse_entries(entries)
    first = parsed[0]
    mask = LAYOUT_ATTRIBUTES | COMPRESSION_MASK
    required = current.version, first.attributes & LAYOUT_ATTRIBUTES  # No compression bit is set.
    if {(entry.schema_version, entry.attributes & mask) for entry in parsed} != {required}:
        return None
    # This also fails for slices of two segments, because the positions in their entries are not consecutive.
    if codec.count_intact_batches(data, entries) < len(parsed):
        return None
    if not current.typed:
        return codec.to_kafka(data, entries, first.base_offset, max_bytes)
    converter = current.cached_conversion(_create_converter, current)
    return None if converter is None else converter.to_kafka(data, entries, first.base_offset, max_bytes)


def ends_with_gap(run: KafkaRun, entries: bytes) -> bool:
    """Returns whether a run ends in a stored batch without rows. `entries` must include the entry of that batch."""
    has_gaps = run.next_offset - run.base_offset > run.count
    return has_gaps and not entry_at(entries, find_entry(entries, run.next_offset - 1)).record_count


class StoredRecords:
    """Stored batches that have been checked and decompressed, which one or more fetches convert run by run.

    Args:
        found: The batches as the log has returned them. They have one layout, because they are from one segment. The
            first corrupt batch and all later ones are left out. If any batch is compressed, so are those after the
            first `MAX_DECOMPRESSED_RUNS` runs.
        schemas: The versions of the topic's schema.

    Attributes:
        next_offset: The offset after the last batch.
        codec: Kafka's name for the compression of the first compressed batch, or "none". Consumers receive this codec,
            because they may lack the library for a codec that neither the producer nor the topic has chosen.

    Raises:
        CorruptRecord: The first batch is corrupt.
        UnsupportedVersion: The first batch has an unknown format version.
    """

    def __init__(self, found: LogSlice, schemas: SchemaHistory) -> None:
        self._schemas = schemas
        self._data = found.data
        self._entries = found.entries
        first = self._entry(0)
        self._schema = schemas.version(first.schema_version)
        count = codec.count_intact_batches(found.data, found.entries)
        if not count:
            self._decode(0, 1, check_crc=True)  # This raises the error that describes the problem.
            raise CorruptRecord(f"The batch at offset {first.base_offset} is corrupt.", offset=first.base_offset)
        self._entries = found.entries[: count * ENTRY_SIZE]
        self.codec = "none"
        attributes = unpack_entries(self._entries)["attributes"] if count > 1 else [first.attributes]
        if np.bitwise_or.reduce(attributes) & COMPRESSION_MASK:
            compressed = next(int(one) for one in attributes if one & COMPRESSION_MASK)
            self.codec = _KAFKA_CODECS[compressed & (COMPRESSION_MASK | SUBSTITUTE_CODEC)]
            self._decompress()
        self.next_offset = self._entry(len(self._entries) // ENTRY_SIZE - 1).last_offset + 1

    @property
    def size(self) -> int:
        """The memory that the batches take, in bytes."""
        return len(self._data) + len(self._entries)

    def to_kafka(self, offset: int, max_bytes: int) -> KafkaRun:
        """Returns the next records that can share a Kafka batch. It can be slow, so it must not run on the event loop.

        Args:
            offset: The first offset that is wanted. It must be below `next_offset`.
            max_bytes: The limit for the payload. The first record is returned even if it is larger.

        Raises:
            CorruptRecord: A batch is inconsistent.
            RecordTooLarge: The first record is too large to convert to JSON.
        """
        try:
            if not self._schema.typed:
                return codec.to_kafka(self._data, self._entries, offset, max_bytes)
            converter = self._schema.conversion(_create_converter, self._schemas.current)
            run = converter and converter.to_kafka(self._data, self._entries, offset, max_bytes)
            return run or self._to_kafka_with_json_codec(offset, max_bytes)
        except CorruptRecord as error:
            if error.offset is not None:
                raise
            raise CorruptRecord(f"A batch at or after offset {offset} is corrupt. {error}", offset=offset) from error

    def ends_with_gap(self, run: KafkaRun) -> bool:
        """Returns whether a result of `to_kafka` ends in a stored batch without rows."""
        return ends_with_gap(run, self._entries)

    def _to_kafka_with_json_codec(self, offset: int, max_bytes: int) -> KafkaRun:
        """Converts a run of a typed topic that the extension has declined, or for which there is no converter.

        `JsonCodec` converts the rows to untyped records. These become a stored batch with explicit offsets, which is
        the input that `codec.to_kafka` requires.
        """
        rows, header = self._join_run(offset)
        if header.attributes & SPARSE_BATCH:
            rows, offsets = rows.remove_column(rows.num_columns - 1), offsets_of(rows)
        else:
            offsets = np.arange(header.base_offset, header.base_offset + rows.num_rows)
        skipped = int(np.searchsorted(offsets, offset))
        records = self._schemas.current.conversion(JsonCodec).to_records(rows.slice(skipped), self._schema, max_bytes)
        stop = skipped + records.num_rows
        if stop < len(offsets):
            header.last_offset = int(offsets[stop]) - 1
        header.attributes = header.attributes & LOG_APPEND_TIME | SPARSE_BATCH
        header.schema_version = 0
        message, entry = _stored_form(with_offsets(encode_batch(records), offsets[skipped:stop]), header, 0)
        return codec.to_kafka(message, entry, offset, max_bytes)

    def _decompress(self) -> None:
        """Replaces the batches with one uncompressed batch for each run."""
        offset = self._entry(0).base_offset
        end = self._entry(len(self._entries) // ENTRY_SIZE - 1).last_offset + 1
        data = bytearray()
        new_entries = bytearray()
        while offset < end and len(new_entries) < MAX_DECOMPRESSED_RUNS * ENTRY_SIZE:
            rows, header = self._join_run(offset)
            message, entry = _stored_form(encode_batch(rows), header, len(data))
            data += message
            new_entries += entry
            offset = header.last_offset + 1
        self._data = memoryview(data)
        self._entries = bytes(new_entries)

    def _join_run(self, offset: int) -> tuple[pa.RecordBatch, BatchHeader]:
        """Joins the batches from `offset` on that can share a Kafka batch. Returns their rows and a header for them.

        Batches without rows are joined only with each other, because the offsets of rows follow from their positions.
        """
        start = find_entry(self._entries, offset)
        count = len(self._entries) // ENTRY_SIZE
        key = _join_key(self._entry(start))
        stop = next((row for row in range(start + 1, count) if _join_key(self._entry(row)) != key), count)
        batches = self._decode(start, stop, check_crc=False)
        header = self._entry(start).header()
        header.last_offset = self._entry(stop - 1).last_offset
        header.record_count = sum(batch.num_rows for batch in batches)
        header.attributes &= LAYOUT_ATTRIBUTES | LOG_APPEND_TIME
        return batches[0] if len(batches) == 1 else pa.concat_batches(batches), header

    def _decode(self, start: int, stop: int, check_crc: bool) -> list[pa.RecordBatch]:
        data = pa.py_buffer(self._data).slice(self._entry(start).position - self._entry(0).position)
        return decode(data, unpack_entries(self._entries)[start:stop], self._schema, check_crc=check_crc)

    def _entry(self, row: int) -> IndexEntry:
        return entry_at(self._entries, row)


def _join_key(entry: IndexEntry) -> tuple[object, bool]:
    return run_key(entry), entry.record_count > 0


def _stored_form(message: ipc.IpcMessage, header: BatchHeader, position: int) -> tuple[bytes, bytes]:
    """Returns a message as a segment would store it, and its index entry. The message has an empty batch header."""
    metadata = ipc.EMPTY_HEADER.join(ipc.metadata_template(message))
    stored = b"".join((metadata, message.body))
    return stored, pack_entry(header, position, len(stored), len(metadata))
