"""Turns the stored rows of an untyped topic into the rows of a typed one. All readers decode values here.

A reader's columns come from one of three sources:

* Without `value.schema`, they grow. They have the fields of all versions of the subject `<topic>-value`, of any other
  schema that a record has used, and of the JSON objects that were read.
* The user's `value.schema` fixes them, and other fields are dropped.
* The driver of a range read finds them with a sample, and passes them to its tasks as `value.schema`. Another field
  then makes a record undecodable, because dropping it would lose data that the user has not chosen to omit.

One call decodes a *step*, which is as many leading rows as take bounded time and memory. A library reports only that a
batch has failed, so a binary search finds the undecodable records.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from rayqueue.client.conversion.schema_inference import observed_type
from rayqueue.client.conversion.tables import PartitionRows, TopicLayout
from rayqueue.client.decoding import SchemasNeeded
from rayqueue.client.decoding.catalog import SchemaCatalog
from rayqueue.client.decoding.columns import MAX_FIELDS, NO_COLUMNS, VALUE, Column, conform, merge
from rayqueue.client.decoding.json_values import PLAIN_JSON, JsonReader
from rayqueue.client.decoding.writers import MAX_DECODED_BYTES, MAX_STEP_ROWS, BinaryWriter, Writer, WriterSchema
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.config.clients import DeserializingConfig
from rayqueue.errors import ConfigError, SchemaMismatch, UndecodableValue
from rayqueue.format.batch_header import OPTIONAL_COLUMNS
from rayqueue.format.schema.column_types import Int64Array, boolean_array, validity, value_offsets
from rayqueue.format.schema.schema_changes import SchemaDefinition
from rayqueue.format.schema.schemas import binary_array, check_columns, nulls, serialize_schema
from rayqueue.protocol.controller import TopicInfo

log = logging.getLogger("rayqueue.consumer")

MAX_STEP_BYTES = 1 << 20
# A step ends after this many failed attempts, unless it has no rows yet.
MAX_STEP_FAILURES = 128
# Converting or merging a field takes a fixed time, however few rows there are. This limit applies separately to the
# writers of a step, to its failed attempts, and to the versions of a subject.
MAX_STEP_FIELDS = 50_000
_MAX_REASON_CHARACTERS = 500
# Confluent's frame is a zero byte and the schema id as a 32-bit big-endian integer.
_FRAME_BYTES = 5
_NOT_FRAMED = "The value does not start with a zero byte and a schema id, as the values of a registry's serializer do"
# The errors with which the libraries and the conversions reject a value.
_VALUE_ERRORS = (ValueError, OverflowError, RecursionError, pa.ArrowIndexError, pa.ArrowCapacityError)

CreateLayout = Callable[..., TopicLayout]


class ValueDecoders:
    """The decoders of one client's topics.

    Args:
        metadata: The client's metadata cache.
        config: Settings with a `value.format`.
        create_layout: Returns the layout for a typed topic.

    Raises:
        ConfigError: `value.schema` is not a schema that a typed topic could have.
    """

    def __init__(self, metadata: ClusterMetadata, config: DeserializingConfig, create_layout: CreateLayout) -> None:
        self.catalog = SchemaCatalog(metadata, config)
        self._create_layout = create_layout
        self.configure(config)

    def configure(self, config: DeserializingConfig) -> None:
        """Starts again with other columns or another `on.bad.value`. The catalog keeps its schemas."""
        self.config = config
        self._fixed_columns = _fixed_columns(config.value_schema)
        self._decoders: dict[bytes, TopicDecoder] = {}

    def of(self, stored: TopicLayout) -> TopicDecoder | None:
        """Returns the decoder of a topic, or None for a typed topic, which already has columns."""
        return None if stored.typed else self.of_untyped(stored.topic, stored.topic_id)

    def of_untyped(self, topic: str, topic_id: bytes) -> TopicDecoder:
        """Returns the decoder of an untyped topic."""
        if topic_id not in self._decoders:
            decoder = TopicDecoder(self.catalog, self.config, self._fixed_columns, self._create_layout, topic, topic_id)
            self._decoders.setdefault(topic_id, decoder)
        return self._decoders[topic_id]


def _fixed_columns(schema: Any) -> Column | None:
    if schema is None or isinstance(schema, Column):
        return schema
    if not isinstance(schema, pa.Schema):
        raise ConfigError(f"value.schema must be a pyarrow.Schema, not {schema!r}.")
    try:
        check_columns(schema)
    except SchemaMismatch as error:
        raise ConfigError(f"value.schema is invalid. {error}") from error
    return Column.from_type(pa.struct(schema))


class _Group(NamedTuple):
    """The positions and the payloads of the rows in a step that have the same writer."""

    writer: Writer
    rows: list[int]
    payloads: list[bytes]

    def part(self, start: int, stop: int | None) -> _Group:
        return _Group(self.writer, self.rows[start:stop], self.payloads[start:stop])

    def before(self, row: int) -> _Group:
        return self.part(0, bisect_left(self.rows, row))


class _Step:
    """The results of one step.

    Attributes:
        count: The number of rows. It can only decrease. The other attributes can describe further rows.
        sizes: The size of each value in bytes.
        parts: The positions of decoded rows, with their values as a struct array.
        reasons: The reason for each row that is undecodable.
    """

    def __init__(self, sizes: Int64Array) -> None:
        self.count = len(sizes)
        self.sizes = sizes
        self.failures = 0
        self.parts: list[tuple[list[int], pa.Array]] = []
        self.reasons: dict[int, str] = {}

    def values(self, row: Column) -> list[pa.Array]:
        """Returns the columns. They are null in the rows that no part has."""
        if len(self.parts) == 1 and self.parts[0][0] == list(range(self.count)):
            return self.parts[0][1].flatten()
        if not self.parts:
            return [nulls(self.count, column.storage) for column in row.children]
        rows = np.concatenate([rows for rows, _ in self.parts])
        sources = np.full(max(self.count, rows.max() + 1), -1)
        sources[rows] = np.arange(len(rows))
        sources = sources[: self.count]
        joined = pa.concat_arrays([values for _, values in self.parts])
        return joined.take(pa.array(sources, mask=sources < 0)).flatten()


class TopicDecoder:
    """Decodes the values of one topic.

    Attributes:
        row: The current columns.
        layout: The layout of a typed topic with these columns.
    """

    def __init__(
        self,
        catalog: SchemaCatalog,
        config: DeserializingConfig,
        fixed_columns: Column | None,
        create_layout: CreateLayout,
        topic: str,
        topic_id: bytes,
    ) -> None:
        self._catalog = catalog
        self._create_layout = create_layout
        self._topic = TopicInfo(topic, topic_id, SchemaDefinition(), {}, [])
        self._is_framed = config.value_format == "registry"
        self._rescues = config.on_bad_value == "rescue"
        self._grows = fixed_columns is None
        self._ignores_unknown = isinstance(config.value_schema, pa.Schema)
        self._subject = f"{topic}-value" if self._is_framed and self._grows else None
        self._used_writers: dict[Writer, None] = {}
        self._set_columns(fixed_columns or NO_COLUMNS)

    # The columns

    def _set_columns(self, row: Column) -> None:
        """Raises `SchemaMismatch` and changes nothing if a topic cannot have the columns."""
        # A typed topic needs at least one column.
        columns = check_columns(pa.schema(row.type if row.children else [(VALUE, pa.null())]))
        info = replace(self._topic, schema=SchemaDefinition(serialize_schema(columns)))
        layout = self._create_layout(info, shows_rescued=self._rescues)
        self.row, self.layout, self._json = row, layout, JsonReader(row, self._ignores_unknown)

    def _grow(self, row: Column) -> None:
        """Adopts larger columns if that is possible. Otherwise the records that need them are undecodable."""
        if row == self.row:
            return
        try:
            if row.field_count > MAX_FIELDS or max(row.width, row.item_width) > MAX_DECODED_BYTES:
                raise SchemaMismatch(f"They would have more than {MAX_FIELDS} fields, or take too much memory.")
            self._set_columns(row)
        except SchemaMismatch as error:
            log.warning("Failed to add columns for the values of topic %s. %s", self._topic.name, error)

    def add_schemas(self, used: Sequence[Writer] = ()) -> None:
        """Adds the columns of the topic's subject, and of the writers that records have used.

        Raises:
            SchemasNeeded: The subject has not been looked up.
        """
        if self._subject is None:
            return
        if self._subject not in self._catalog.subjects:
            raise SchemasNeeded([], self._subject)
        self._used_writers |= dict.fromkeys(used)
        versions = self._latest_versions(self._subject)
        # A schema that is not among these is probably a deleted or an early version, so it counts as older.
        writers = [*(writer for writer in self._used_writers if writer not in versions), *versions]
        if not writers:
            return
        row = writers[0].row
        for writer in writers[1:]:
            row = merge(row, writer.row)
            if row.field_count > MAX_FIELDS:
                break  # `_grow` rejects these columns.
        self._grow(merge(self.row, row))

    def _latest_versions(self, subject: str) -> list[Writer]:
        """Returns the writers of as many of the latest versions as `MAX_STEP_FIELDS` allows, oldest first."""
        names = dict.fromkeys(writer.name for writer in self._used_writers)
        versions: list[Writer] = []
        for schema in map(self._catalog.get, reversed(self._catalog.subjects[subject])):
            if sum(writer.row.field_count for writer in versions) >= MAX_STEP_FIELDS:
                break
            if isinstance(schema, WriterSchema):
                versions = [*schema.writers(names), *versions]
        return versions

    def provisional_schema(self, columns: Sequence[str] | None) -> pa.Schema:
        """Returns the schema of an empty table. A selected column that no record has had yet has the null type."""
        if columns is None or not self._grows:
            return self.layout.project(columns).schema
        known = {*self.layout.value_columns, *self.layout.metadata_columns}
        return pa.schema(
            [self.layout.project([name]).schema.field(0) if name in known else (name, pa.null()) for name in columns]
        )

    # Decoding

    def decode(self, stored: PartitionRows) -> PartitionRows:
        """Decodes at least the first of some rows with all stored columns. The result has the current `layout`.

        Raises:
            SchemasNeeded: The first row needs a lookup.
            UndecodableValue: The first row is undecodable, and the reader does not rescue such rows.
        """
        records = _first_records(stored.batches)
        values = records.column("value").to_pylist()
        step = _Step(np.diff(value_offsets(records.column("value"))))
        groups = self._group(values, step)
        if self._subject is not None and not self._used_writers.keys() >= {group.writer for group in groups}:
            self.add_schemas([group.writer for group in groups])
        self._limit_memory([group.writer for group in groups], step)
        # JSON comes first, because it can add columns.
        self._read_json([group for group in groups if not isinstance(group.writer, BinaryWriter)], step)
        for group in groups:
            if isinstance(group.writer, BinaryWriter):
                self._read_in_parts(group, self._read_binary, step)

        if not self._rescues and step.reasons:
            if 0 in step.reasons:
                raise self._error(stored.partition, int(stored.offsets[0]), step.reasons[0])
            step.count = min(step.count, *step.reasons)
        batch = self._build_batch(records.slice(0, step.count), values, step)
        return PartitionRows(
            self.layout, stored.partition, stored.timestamp_type, [batch], stored.offsets[: step.count]
        )

    def _group(self, values: list[bytes | None], step: _Step) -> list[_Group]:
        """Finds the writer of each value. It ends the step before a schema that needs a lookup or exceeds a limit."""
        frames: dict[bytes, list[int]] = {}
        frame_bytes = _FRAME_BYTES if self._is_framed else 0
        for row, value in enumerate(values):
            if value is not None:
                frames.setdefault(value[:frame_bytes], []).append(row)
        groups, missing, fields_left = [], [], MAX_STEP_FIELDS
        for frame, rows in frames.items():
            payloads = [values[row][frame_bytes:] for row in rows]  # type: ignore[index]
            if not self._is_framed:
                return [_Group(PLAIN_JSON, rows, payloads)]
            schema_id = int.from_bytes(frame[1:])
            schema = self._catalog.get(schema_id) if len(frame) == _FRAME_BYTES and not frame[0] else _NOT_FRAMED
            if schema is None:
                missing.append(schema_id)
                step.count = min(step.count, rows[0])
                continue
            if isinstance(schema, str):
                step.reasons |= dict.fromkeys(rows, schema)
                continue
            if rows[0] >= step.count:
                continue
            for writer, own_rows, own_payloads in schema.split(rows, payloads):
                if fields_left <= 0:
                    step.count = min(step.count, own_rows[0])
                    break
                if isinstance(writer, str):
                    fields_left -= MAX_FIELDS  # The schema may have tried to compile a message.
                    step.reasons |= dict.fromkeys(own_rows, writer)
                else:
                    fields_left -= writer.row.field_count
                    step.count = min(step.count, writer.max_step_rows)
                    groups.append(_Group(writer, own_rows, own_payloads))
        if not step.count:
            raise SchemasNeeded(missing, self._subject)
        return groups

    def _limit_memory(self, writers: list[Writer], step: _Step) -> None:
        """Ends the step where its columns could exceed the limit. Each byte of a value can be one item of a list."""
        item_width = max([self.row.item_width, *(writer.item_width for writer in writers)])
        items = step.sizes + max((writer.extra_items for writer in writers), default=0)
        sizes = items * item_width + max([self.row.width, *(writer.row.width for writer in writers)])
        step.count = min(step.count, max(1, int(np.searchsorted(sizes.cumsum(), MAX_DECODED_BYTES))))

    def _read_binary(self, group: _Group, step: _Step) -> None:
        writer = group.writer
        assert isinstance(writer, BinaryWriter)
        if writer.row.width > MAX_DECODED_BYTES:
            raise ValueError("A record of the value's schema takes too much memory")
        max_items = int(MAX_DECODED_BYTES / max(1, writer.item_width, self.row.item_width))
        values = writer.read(group.payloads, max_items)
        step.parts.append((group.rows, conform(values, writer.row, self.row, self._ignores_unknown)))

    def _read_json(self, groups: list[_Group], step: _Step) -> None:
        pairs = sorted(pair for group in groups for pair in zip(group.rows, group.payloads, strict=True))
        group = _Group(PLAIN_JSON, [row for row, _ in pairs], [text for _, text in pairs]).before(step.count)
        if not group.rows:
            return
        values = self._json.read(group.payloads)
        if values is None and self._grows:
            # The second merge keeps the existing type of a column if the new values conflict with it.
            self._grow(merge(merge(self.row, Column.from_type(observed_type(group.payloads))), self.row))
            self._limit_memory([], step)
            group = group.before(step.count)
            values = self._json.read(group.payloads)
        if values is None:
            self._read_in_parts(group, self._read_json_leniently, step)
        else:
            step.parts.append((group.rows, values))

    def _read_json_leniently(self, group: _Group, step: _Step) -> None:
        values, reasons = self._json.read_leniently(group.payloads)
        step.parts.append((group.rows, values))
        step.reasons |= {group.rows[index]: reason for index, reason in reasons.items()}

    def _read_in_parts(self, group: _Group, read: Callable[[_Group, _Step], None], step: _Step) -> None:
        """Calls `read` for a group, and for the halves of each part for which it fails."""
        fields = group.writer.row.field_count + self.row.field_count
        max_failures = min(MAX_STEP_FAILURES, MAX_STEP_FIELDS / fields)
        pending = [group.before(step.count)]
        while pending and (part := pending.pop()).rows:
            if step.failures >= max_failures and part.rows[0]:
                step.count = part.rows[0]
                return
            try:
                read(part, step)
            except _VALUE_ERRORS as error:
                step.failures += 1
                if half := len(part.rows) // 2:
                    pending += [part.part(half, None), part.part(0, half)]
                else:
                    is_too_deep = isinstance(error, RecursionError)
                    step.reasons[part.rows[0]] = "The value is nested too deeply" if is_too_deep else str(error)

    def _build_batch(self, records: pa.RecordBatch, values: list[bytes | None], step: _Step) -> pa.RecordBatch:
        rescued = [nulls(step.count, pa.binary()), nulls(step.count, pa.string())]
        if self._rescues and step.reasons:
            reasons = list(map(step.reasons.get, range(step.count)))
            originals = [None if reason is None else value for value, reason in zip(values, reasons, strict=False)]
            rescued = [binary_array(originals), pa.array([one and _sentence(one) for one in reasons], pa.string())]
        columns = [
            *(step.values(self.row) or [pa.nulls(step.count)]),
            *records.select(["timestamp", "key", "headers"]).columns,
            boolean_array(~validity(records.column("value"))),
            *rescued,
        ]
        return pa.RecordBatch.from_arrays(columns, schema=self.layout.schema.stored(OPTIONAL_COLUMNS))

    def _error(self, partition: int, offset: int, reason: str) -> UndecodableValue:
        advice = "Pass on_bad_value='rescue' to receive such records with their bytes and the reason."
        if not self._grows and not self._ignores_unknown:
            advice += " If the record has other fields than the sampled ones, you can also pass value_schema."
        place = f"{self._topic.name}-{partition} at offset {offset}"
        message = f"Cannot decode the value in {place}. {_sentence(reason)} {advice}"
        return UndecodableValue(message, topic=self._topic.name, partition=partition, offset=offset)


def _sentence(reason: str) -> str:
    return f"{reason[:_MAX_REASON_CHARACTERS].rstrip('.')}."


def _first_records(batches: list[pa.RecordBatch]) -> pa.RecordBatch:
    """Copies the most rows that a step can have. The copy does not keep a mapped segment on the disk."""
    table = pa.Table.from_batches(batches).slice(0, MAX_STEP_ROWS)
    sizes = np.concatenate([np.diff(value_offsets(chunk)) for chunk in table.column("value").chunks])
    return pa.concat_batches(table.slice(0, 1 + int(np.searchsorted(sizes.cumsum(), MAX_STEP_BYTES))).to_batches())
