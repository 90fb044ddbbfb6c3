"""Validation of batches before they are appended to a log.

Every consumer decodes what the leader accepts, so the leader treats a produced batch as hostile input. It first builds
the metadata that it will store, and then lets Arrow validate the body against that metadata. Arrow never sees the
producer's own metadata, which can make the same body mean something else. For example, Arrow's metadata version 4 can
name a compression codec in its custom metadata.

Extension types are opaque here, except that the leader checks tensors against their shapes. Ray's tensor types read
the memory that the shape describes, regardless of the length of the stored list.

Arrow takes over 100 microseconds even for one row, so two kinds of small batch skip it. The extension checks the
usual uncompressed batches of any schema. A batch that this process has converted from a Kafka batch is valid by
construction. If such an untyped batch is stored with compression, that also saves its decompression.

A segment has one layout. The leader therefore converts a batch from a producer with an older schema to the current
version, and adds the optional columns of the active segment. Otherwise producers that differ in these respects would
start a new segment with every batch. The result is what readers get, so the leader validates it too.

Followers receive batches that a leader has validated, so they check only the CRCs.
"""

# Decision: A leader with the extension accepts a small batch without Arrow's validation if the codec's
#   `BatchChecker` accepts it. The fuzzer checks that Arrow accepts every such batch. The leader also skips that
#   validation for a small typed batch that it has just converted from a Kafka batch, and for a converted untyped batch
#   with or without compression. In the latter case, the topic must not be compacted, and the whole batch must be within
#   `max.message.bytes`.
# Reason: Arrow's validation takes about 100 µs even for one record. A compressed batch would also need a thread and
#   another decompression.
# Cost: A new rule for the values of a batch must also be added to the extension, or to `create_checker`.

from __future__ import annotations

from operator import add

import google_crc32c
import msgspec
import pyarrow as pa

from rayqueue.common.config.broker import BrokerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format import codec, ipc
from rayqueue.common.format.batch_header import (
    COMPRESSION_CODES,
    COMPRESSION_MASK,
    HAS_KEYS,
    HAS_RESCUED,
    HAS_TOMBSTONES,
    NO_PRODUCER,
    OPTIONAL_COLUMNS,
    SUBSTITUTE_CODEC,
    BatchHeader,
    BatchLayout,
    check_entries,
    parse_entries,
)
from rayqueue.common.format.codec.layouts import describe_message
from rayqueue.common.format.codec.types import BatchChecker
from rayqueue.common.format.ipc import LogBatch
from rayqueue.common.format.log.batches import empty_message, encode_batch, int64_values
from rayqueue.common.format.log.projection import layout_converter
from rayqueue.common.format.log.record_rules import check_summary
from rayqueue.common.format.schema.column_types import offset_width
from rayqueue.common.format.schema.log_schema import LogSchema, SchemaHistory
from rayqueue.common.format.schema.row_sizes import find_oversized_row
from rayqueue.common.protocol.replica import ProduceBatch
from rayqueue.errors import (
    CorruptRecord,
    ProtocolError,
    RecordTooLarge,
    SchemaMismatch,
)

# The nulls of new fields may make a batch this many times larger, plus a constant. A batch that would grow by more
# keeps its version. That costs a segment, but the memory for a request stays proportional to its size.
_MAX_GROWTH_FACTOR = 8
_MAX_GROWTH_BYTES = 128 * 1024

# The number of rows, the number of null keys, and the smallest and the largest timestamp of a batch.
_Summary = tuple[int, int, int, int]


class ValidatedBatch(msgspec.Struct, gc=False):
    """A produced batch that may be appended once it has a header.

    Attributes:
        decompressed_size: The size of the stored metadata and the decompressed body, in bytes.
        layout: The layout of the body, which can differ from the producer's.
    """

    template: tuple[bytes, bytes]
    body: ipc.Bytes
    body_crc: int
    decompressed_size: int
    layout: BatchLayout

    def to_log_batch(self, header: BatchHeader) -> LogBatch:
        """Returns the stored form of the batch, and sets `header.crc`."""
        return LogBatch(header, ipc.build_metadata(self.template, header, self.body_crc), self.body)


class LogValidator:
    """Validates the produced batches of one topic. It is thread-safe.

    Args:
        schemas: The versions of the topic's schema.
        broker_config: Provides `socket.request.max.bytes`, the maximum size of a batch after decompression.
    """

    def __init__(self, schemas: SchemaHistory, broker_config: BrokerConfig) -> None:
        self._schemas = schemas
        self._typed = schemas.definition.typed
        self._broker_config = broker_config

    def validate(
        self,
        batch: ProduceBatch,
        data: ipc.Bytes,
        config: TopicConfig,
        now_ms: int,
        optional_columns: int = 0,
        is_from_converter: bool = False,
        limits_records: bool = True,
    ) -> ValidatedBatch:
        """Checks a batch against the request that describes it and against the topic.

        Args:
            batch: The producer's description of the batch.
            data: The IPC message. The result refers to it, so it must not change afterwards.
            config: The topic's settings.
            now_ms: The wall clock, in milliseconds since the epoch.
            optional_columns: The bits of the optional columns that the result should have even if the batch does not.
            is_from_converter: Whether this process has just converted the batch from a Kafka batch. A typed batch must
                come from `conversion.from_kafka_inline`, which requires a key in each record for a compacted topic.
            limits_records: Whether `max.message.bytes` applies to each record.

        Raises:
            UnknownSchemaVersion: This replica has not learned of the batch's schema version yet.
            CorruptRecord: The CRC does not match, or the message is malformed.
            SchemaMismatch: The batch is not a valid record batch of the topic's schema.
            InvalidRecord: A record for a compacted topic has no key.
            InvalidTimestamp: A timestamp is out of range, or too far from the leader's clock.
            RecordTooLarge: A record or the decompressed batch is too large.
            ProtocolError: The request does not describe the batch correctly.
        """
        view = memoryview(data).cast("B")
        body_at = ipc.PREFIX_SIZE + int.from_bytes(view[4:8], "little")
        metadata = bytes(view[:body_at])
        body = view[body_at:]
        body_crc = codec.crc_of(body)
        if google_crc32c.extend(body_crc, metadata) != batch.crc:
            raise CorruptRecord("The batch does not match its CRC32C. It was corrupted in transit.")

        size = len(body)
        layout = BatchLayout(batch.schema_version, batch.attributes & OPTIONAL_COLUMNS if self._typed else 0)
        target = BatchLayout(self._schemas.latest, layout.attributes | optional_columns)
        # Decompression, the check of each record's size, and a change of the layout all need Arrow.
        is_within_limits = size <= config.max_message_bytes and size <= self._broker_config.socket_request_max_bytes
        may_skip_arrow = is_within_limits and layout == target and not batch.attributes & COMPRESSION_MASK

        # In the usual case, the converter or the extension provides the summary.
        summary = checker = None
        if may_skip_arrow and is_from_converter and (self._typed or not config.compacted):
            summary = batch.record_count, 0, batch.min_timestamp, batch.max_timestamp
        elif may_skip_arrow and size <= codec.SMALL_BATCH_BYTES:
            checker = self._schemas.version(layout.schema_version).conversion(create_checker, layout.attributes)
            summary = None if checker is None else checker.check(view)
        if summary is not None:
            _check_attributes(batch, "none", layout)
            _check_request(batch, summary, layout, config, now_ms)
            template = (metadata[: ipc.VALUE_AT], metadata[ipc.CRC_END :])
            return ValidatedBatch(template, body, body_crc, ipc.CRC_END + len(template[1]) + size, layout)

        # Any other batch gets new metadata, after the checks that bound the cost of decoding it.
        message = ipc.split_message(pa.py_buffer(view))
        # This must precede decoding, because the attributes decide whether the event loop validates the batch.
        _check_attributes(batch, message.codec, layout)
        schema = self._schemas.version(batch.schema_version)
        _check_layout(message, schema, layout.attributes)
        size = self._check_sizes(message)
        template = ipc.metadata_template(message)

        # Arrow validates the records, unless the converter has created them or the extension accepts them now.
        if is_from_converter and message.codec != "none" and not self._must_read_records(size, config):
            summary = message.length, 0, batch.min_timestamp, batch.max_timestamp
        elif checker is not None:  # It may have declined the batch only because the metadata is that of pyarrow.
            summary = checker.check(message)
        if summary is None:
            records = _decode(template, message.body, schema, schema.stored(layout.attributes))
            if limits_records and size > config.max_message_bytes:
                _check_record_sizes(records, schema, config.max_message_bytes)
            summary = _summarize(records, schema, config)
        _check_request(batch, summary, layout, config, now_ms)

        validated = ValidatedBatch(template, body, body_crc, ipc.CRC_END + len(template[1]) + size, layout)
        if self._typed and target != layout:  # Such a batch has no checker, so its records were decoded above.
            return self._convert(validated, records, message.codec, target)
        return validated

    def must_decompress(self, data: ipc.Bytes, config: TopicConfig, is_from_converter: bool) -> bool:
        """Returns whether `validate` decompresses a compressed batch, in which case it must not run on the loop."""
        if not is_from_converter:
            return True
        return self._must_read_records(max(len(data), ipc.declared_decompressed_size(data)), config)

    def _must_read_records(self, size: int, config: TopicConfig) -> bool:
        """Returns whether a converted batch of this decompressed size can break a rule that the converter ignores."""
        return self._typed or config.compacted or size > config.max_message_bytes

    def empty_batch(self, layout: BatchLayout) -> ValidatedBatch:
        """Returns a batch without rows, for a marker."""
        message = empty_message(self._schemas.stored(layout))
        template = ipc.metadata_template(message)
        size = ipc.CRC_END + len(template[1]) + message.body.size
        return ValidatedBatch(template, message.body, codec.crc_of(message.body), size, layout)

    def _convert(
        self, batch: ValidatedBatch, records: pa.RecordBatch, compression: str, target: BatchLayout
    ) -> ValidatedBatch:
        """Returns the batch in the target layout, or unchanged if it would become too large or invalid."""
        source = batch.layout
        version = self._schemas.version
        converter = layout_converter(
            version(source.schema_version), source.attributes, version(target.schema_version), target.attributes
        )
        size = batch.decompressed_size
        room = min(_MAX_GROWTH_FACTOR * size + _MAX_GROWTH_BYTES, self._broker_config.socket_request_max_bytes - size)
        if converter.added_bytes(records) > room:
            return batch
        message = encode_batch(converter.convert(records), compression)
        template = ipc.metadata_template(message)
        schema = version(target.schema_version)
        checker = schema.conversion(create_checker, target.attributes)
        try:
            size = self._check_sizes(message) + ipc.CRC_END + len(template[1])
            if checker is None or size > codec.SMALL_BATCH_BYTES or not checker.check(message):
                _decode(template, message.body, schema, schema.stored(target.attributes))
        except RecordTooLarge, SchemaMismatch:
            # For example, a new column has more values than a batch of this size may have. The producer's batch is
            # valid, so it must not be rejected.
            return batch
        return ValidatedBatch(template, message.body, codec.crc_of(message.body), size, target)

    def _check_sizes(self, message: ipc.IpcMessage) -> int:
        """Bounds the memory that decoding can take, and returns the size of the decompressed body."""
        size = message.body.size
        if message.length <= 0:
            raise ProtocolError("The batch has no rows.")
        if size % 8:
            raise CorruptRecord(f"The body has {size} bytes, but Arrow requires a multiple of 8.")
        # Buffers that share their bytes would multiply when a consumer converts or copies the columns.
        # Arrow ignores the position of a buffer that it does not need, but the codec checks it.
        buffers = memoryview(message.buffers).cast("q")
        starts = buffers[::2]
        lengths = buffers[1::2]
        if min(buffers, default=0) < 0 or sum(lengths) > size or max(map(add, starts, lengths), default=0) > size:
            raise CorruptRecord("The buffers of the batch overlap or are outside its body.")
        if message.codec != "none":
            size = max(size, ipc.decompressed_body_size(message.buffers, message.body))
        if size > self._broker_config.socket_request_max_bytes:
            raise RecordTooLarge(
                f"The batch has {size} bytes after decompression, which exceeds socket.request.max.bytes "
                f"({self._broker_config.socket_request_max_bytes})."
            )
        nodes = memoryview(message.nodes).cast("q")
        if min(nodes, default=0) < 0:
            raise CorruptRecord("A column of the batch has a negative length or null count.")
        if max(nodes, default=0) > 8 * size + ipc.MAX_VALUES_WITHOUT_BYTES:
            raise RecordTooLarge(f"A column has {max(nodes)} values, which is too many for a batch of {size} bytes.")
        return size


def create_checker(schema: LogSchema, attributes: int) -> BatchChecker | None:
    """Returns the extension's checker for the batches with some optional columns, or None if they need Arrow."""
    # Only `LogSchema.check_rows` has the rules that relate these columns to the others.
    if attributes & (HAS_TOMBSTONES | HAS_RESCUED | (HAS_KEYS if schema.key_column else 0)):
        return None
    stored = schema.stored(attributes)
    layout = describe_message(schema.declared.values(), list(stored)[len(schema.declared) :])
    if layout is None:
        return None
    key_column = stored.get_field_index(schema.key_column or schema.names.key)
    return codec.batch_checker(msgspec.structs.replace(layout, key_column=key_column), schema.names.timestamp)


def _check_layout(message: ipc.IpcMessage, schema: LogSchema, attributes: int) -> None:
    """Requires exactly the field nodes and buffers of the schema.

    Arrow ignores additional ones, but compaction would mistake them for the offset column that it appends. The check
    also makes the size of the stored metadata depend only on the schema, whose size is limited.
    """
    counts = (len(message.nodes) // 16, len(message.buffers) // 16)
    required = schema.count_nodes_and_buffers(attributes)
    if counts != required:
        raise SchemaMismatch(
            f"The batch has {counts[0]} field nodes and {counts[1]} buffers, but the topic's schema requires "
            f"{required[0]} and {required[1]}. Its columns are {', '.join(schema.stored(attributes).names)}."
        )


def _decode(template: tuple[bytes, bytes], body: pa.Buffer, schema: LogSchema, stored: pa.Schema) -> pa.RecordBatch:
    """Decodes and fully validates the message that would be stored."""
    file = _MessageFile(ipc.EMPTY_HEADER.join(template), body)
    try:
        records = pa.ipc.read_record_batch(pa.ipc.read_message(pa.PythonFile(file, "r")), stored)
        records.validate(full=True)
    except (pa.ArrowException, OSError) as error:
        columns = ", ".join(stored.names)
        raise SchemaMismatch(f"The batch is not a valid record batch with columns {columns}: {error}") from error
    for index, kind in enumerate(stored.types):
        if kind.num_fields:
            _check_empty_arrays(records.column(index))
    schema.check_rows(records)
    for column in schema.extension_columns:
        try:
            column.check_tensors(records.column(column.field.name))
        except (ValueError, pa.ArrowException) as error:
            raise SchemaMismatch(f"The column {column.field.name} ({column}) is invalid: {error}.") from error
    return records


def _check_empty_arrays(array: pa.Array) -> None:
    """Checks the one offset of each empty array, at any depth.

    Arrow's validation skips this offset, but `nbytes` follows it and can then crash the process.
    """
    kind = array.type
    has_offsets = kind.num_buffers == (2 if kind.num_fields else 3)  # The others are the bitmap and the bytes.
    if has_offsets and not len(array):
        offset = bytes((array.buffers()[1] or b"")[: offset_width(kind)])
        if not offset or (kind.num_fields and int.from_bytes(offset, "little") > len(array.values)):
            raise SchemaMismatch(f"An empty array of the type {kind} has no valid offset. Give it the offset 0.")
    for index in range(kind.num_fields):
        _check_empty_arrays(array.field(index) if pa.types.is_struct(kind) else array.values)


def _summarize(records: pa.RecordBatch, schema: LogSchema, config: TopicConfig) -> _Summary:
    """Returns the summary of decoded records. Null keys matter only in a compacted topic."""
    null_keys = schema.record_keys(records).null_count if config.compacted else 0
    timestamps = int64_values(records.column(schema.names.timestamp))
    return records.num_rows, null_keys, int(timestamps.min()), int(timestamps.max())


def _check_attributes(batch: ProduceBatch, compression: str, layout: BatchLayout) -> None:
    """Requires the request's attributes to have the bits of the compression and of the layout, and no others."""
    ignored = 0 if compression == "none" else SUBSTITUTE_CODEC
    if batch.attributes & ~ignored != COMPRESSION_CODES[compression] | layout.attributes:
        raise ProtocolError(
            f"The attributes {batch.attributes} do not match the batch's compression ({compression}) or its topic."
        )


def _check_request(
    batch: ProduceBatch, summary: _Summary, layout: BatchLayout, config: TopicConfig, now_ms: int
) -> None:
    """Checks the request against the summary of its records, and then the summary against the topic's rules."""
    rows, null_keys, low, high = summary
    if rows != batch.record_count:
        raise ProtocolError(f"The batch has {rows} rows, but the request declares {batch.record_count}.")
    if batch.producer_id != NO_PRODUCER and (batch.producer_epoch < 0 or batch.base_sequence < 0):
        raise ProtocolError("An idempotent batch must have a producer epoch and a sequence number.")
    if low != batch.min_timestamp or high != batch.max_timestamp:
        raise ProtocolError(f"The batch has timestamps from {low} to {high}, but the request declares others.")
    check_summary(config, now_ms, layout.attributes, rows, null_keys, low, high)


class _MessageFile:
    """A file through which Arrow reads metadata and a body as one message, without a copy of the body."""

    closed = False

    def __init__(self, metadata: bytes, body: pa.Buffer) -> None:
        self._metadata = metadata
        self._body = body

    def read(self, size: int) -> bytes | pa.Buffer:
        if not self._metadata:
            return self._body
        part = self._metadata[:size]
        self._metadata = self._metadata[size:]
        return part


def _check_record_sizes(records: pa.RecordBatch, schema: LogSchema, limit: int) -> None:
    """Rejects a batch that has a record above the limit."""
    for limited in schema.limited_columns(records):
        if oversized := find_oversized_row(limited.columns, limit):
            _, size = oversized
            raise RecordTooLarge(
                f"A record has {size} bytes, which exceeds the topic's max.message.bytes ({limit}). Send smaller "
                "records, or raise the limit with 'rayqueue topic alter-config'."
            )


def parse_log_batches(entries: bytes, data: ipc.Bytes) -> list[LogBatch]:
    """Splits the batches that a follower received, and checks their CRCs. The bodies share memory with `data`.

    Args:
        entries: The index entries.
        data: The consecutive messages.

    Raises:
        CorruptRecord: An entry or a message is corrupt. For a message, `offset` is its base offset.
        UnsupportedVersion: A batch has an unknown format version.
    """
    view = memoryview(data).cast("B")
    batches = []
    start = 0
    check_entries(entries)
    for entry in parse_entries(entries):
        header = entry.header()
        length = entry.length
        header_length = entry.header_length
        metadata = bytes(view[start : start + header_length])
        body = view[start + header_length : start + length]
        start += length
        if start > len(view) or not ipc.matches_crc(metadata, codec.crc_of(body), header.crc):
            raise CorruptRecord(
                f"The batch with offsets {header.base_offset} to {header.last_offset} does not match its CRC32C.",
                offset=header.base_offset,
            )
        if not metadata.startswith(ipc.VERSION_DIGITS, ipc.VALUE_AT):
            ipc.check_version(metadata, body)
        batches.append(LogBatch(header, metadata, body))
    if start != len(view):
        raise CorruptRecord(f"The index entries describe {start} bytes, but {len(view)} bytes were received.")
    return batches
