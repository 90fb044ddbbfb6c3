"""Turns the stored rows of an untyped topic into the rows of a typed one. All readers decode keys and values here.

The columns of the values come from one of three sources. The type of the keys comes from the first or the last.

* Without `value.schema`, they grow. They have the fields of all versions of the subject `<topic>-value` or
  `<topic>-key`, of any other schema that a record has used, and of the JSON objects that were read.
* The user's `value.schema` fixes them, and other fields are dropped.
* The driver of a range read finds them with a sample, and passes them to its tasks as `value.schema`. Another field
  then makes a record undecodable, because dropping it would lose data that the user has not chosen to omit.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from rayqueue.client.conversion.schema_arguments import arrow_schema
from rayqueue.client.conversion.tables import Decoding, PartitionRows, TopicLayout
from rayqueue.client.decoding.catalog import SchemaCatalog
from rayqueue.client.decoding.columns import VALUE, Column
from rayqueue.client.decoding.event_types import EventTypes, create_simplifier, with_alternatives
from rayqueue.client.decoding.own_values import OwnValues
from rayqueue.client.decoding.payloads import PayloadDecoder, Step, topic_schema
from rayqueue.client.decoding.writers import MAX_STEP_ROWS
from rayqueue.client.network.metadata import ClusterMetadata
from rayqueue.common.config.clients import DeserializingConfig
from rayqueue.common.format.schema.column_types import ColumnType, boolean_array, validity, value_offsets
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.format.schema.schemas import binary_array, check_columns, nulls, serialize_schema
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.errors import ConfigError, SchemaMismatch, UndecodableValue

MAX_STEP_BYTES = 1 << 20
_MAX_REASON_CHARACTERS = 500
# The columns of a reader that decodes only the keys.
_RAW_VALUES = Column.from_type(pa.struct([(VALUE, pa.binary())]))

CreateLayout = Callable[..., TopicLayout]


class FixedColumns(NamedTuple):
    """The columns that do not grow. It is the form of `value.schema` in which the readers of a range share a sample.

    Attributes:
        values: The user's columns, the event types of the sample, or None.
        keys: The event types of the keys in the sample, or None.
    """

    values: Column | EventTypes | None = None
    keys: EventTypes | None = None


class TopicDecoders:
    """The decoders of one client's topics.

    Args:
        metadata: The client's metadata cache.
        config: Settings with a `value.format` or a `key.format`.
        create_layout: Returns the layout for a typed topic.

    Raises:
        ConfigError: `value.schema` is not a schema that a typed topic could have, or there is no `value.format` for it.
    """

    def __init__(self, metadata: ClusterMetadata, config: DeserializingConfig, create_layout: CreateLayout) -> None:
        self.catalog = SchemaCatalog(metadata, config)
        self._create_layout = create_layout
        self.configure(config)

    def configure(self, config: DeserializingConfig, shows_tombstones: bool = False) -> None:
        """Starts again with other columns or another `on.bad.value`. The catalog keeps its schemas.

        With `shows_tombstones`, the default columns include `tombstone`, so that no tombstone ends a sample.
        """
        self.config = config
        self._shows_tombstones = shows_tombstones
        self.fixed_columns = find_fixed_columns(config)
        self._decoders: dict[bytes, TopicDecoder] = {}

    def of(self, stored: TopicLayout) -> TopicDecoder | None:
        """Returns the decoder of a topic, or None for a typed topic, which already has columns."""
        return None if stored.typed else self.of_untyped(stored.topic, stored.topic_id, stored.is_compacted)

    def of_untyped(self, topic: str, topic_id: bytes, is_compacted: bool) -> TopicDecoder:
        """Returns the decoder of an untyped topic."""
        if topic_id not in self._decoders:
            decoder = TopicDecoder(
                self.catalog,
                self.config,
                self.fixed_columns,
                self._create_layout,
                topic,
                topic_id,
                is_compacted=is_compacted,
                shows_tombstones=self._shows_tombstones,
            )
            self._decoders.setdefault(topic_id, decoder)
        return self._decoders[topic_id]


def find_fixed_columns(config: DeserializingConfig) -> FixedColumns:
    """Returns the columns that `value.schema` fixes, or raises `ConfigError`."""
    schema = config.value_schema
    if schema is None:
        return FixedColumns()
    if isinstance(schema, FixedColumns):
        return schema
    if config.value_format is None:
        raise ConfigError("value.schema has no effect without value.format. Set value.format, or omit value.schema.")
    try:
        schema = arrow_schema(schema)
        check_columns(schema)
    except SchemaMismatch as error:
        raise ConfigError(f"value.schema is invalid. {error}") from error
    return FixedColumns(with_alternatives(Column.from_type(pa.struct(schema))))


class _Shape(NamedTuple):
    """A layout, with the columns of the values and of the keys from which it was created."""

    values: Column
    keys: Column | None
    layout: TopicLayout
    own_values: OwnValues | None


class TopicDecoder:
    """Decodes the keys and the values of one topic."""

    def __init__(
        self,
        catalog: SchemaCatalog,
        config: DeserializingConfig,
        fixed_columns: FixedColumns,
        create_layout: CreateLayout,
        topic: str,
        topic_id: bytes,
        *,
        is_compacted: bool = False,
        shows_tombstones: bool = False,
    ) -> None:
        self._create_layout = create_layout
        configs = {"cleanup.policy": "compact"} if is_compacted else {}
        self._topic = TopicInfo(topic, topic_id, SchemaDefinition(), configs, [])
        self._shows_tombstones = shows_tombstones
        self._rescues = config.on_bad_value == "rescue"
        self._builds_instances = config.value_type is not None and config.value_format is not None
        self._values: PayloadDecoder | None = None
        self._keys: PayloadDecoder | None = None
        if config.value_format is not None:
            self._values = PayloadDecoder(catalog, topic, "value", config.value_format, fixed_columns.values)
        if config.key_format is not None:
            self._keys = PayloadDecoder(catalog, topic, "key", config.key_format, fixed_columns.keys)
        self._shape: _Shape | None = None

    # The columns

    @property
    def row(self) -> Column:
        """The current columns of the values."""
        return _RAW_VALUES if self._values is None else self._values.row

    @property
    def layout(self) -> TopicLayout:
        """The layout of a typed topic with the current columns. It is the same object until they change."""
        return self._current_shape().layout

    def _current_shape(self) -> _Shape:
        values = self.row
        keys = None if self._keys is None else self._keys.row
        shape = self._shape
        if shape is None or shape.values is not values or shape.keys is not keys:
            own_values = OwnValues() if self._builds_instances else None
            shape = self._shape = _Shape(values, keys, self._build_layout(values, keys, own_values), own_values)
        return shape

    def _build_layout(self, values: Column, keys: Column | None, own_values: OwnValues | None) -> TopicLayout:
        decoding = Decoding(
            self._rescues,
            self._values is None,
            simplify_value=create_simplifier(values),
            shows_tombstones=self._shows_tombstones,
            own_value=None if own_values is None else own_values.restore,
        )
        if keys is not None:
            key = _key_column(keys)
            decoding = decoding._replace(key=ColumnType(pa.field("key", key.type)), simplify_key=create_simplifier(key))
        info = replace(self._topic, schema=SchemaDefinition(serialize_schema(topic_schema(values))))
        return self._create_layout(info, decoding=decoding)

    def current_columns(self) -> FixedColumns:
        """Returns the `value.schema` with which another reader returns the current columns, and no further ones."""
        values = None if self._values is None else self._values.chosen_row or self._values.event_types
        return FixedColumns(values, None if self._keys is None else self._keys.event_types)

    def add_schemas(self) -> None:
        """Adds the columns of the topic's subjects.

        Raises:
            SchemasNeeded: A subject has not been looked up.
        """
        for decoder in (self._keys, self._values):
            if decoder is not None:
                decoder.add_schemas()

    def provisional_schema(self, columns: Sequence[str] | None) -> pa.Schema:
        """Returns the schema of an empty table. A selected column that no record has had yet has the null type."""
        layout = self.layout
        if columns is None or self._values is None or not self._values.grows:
            return layout.project(columns).schema
        known = {*layout.table_schema.names, *(field.name for field in layout.extra_fields())}
        return pa.schema(
            [layout.project([name]).schema.field(0) if name in known else (name, pa.null()) for name in columns]
        )

    # Decoding

    def decode(self, stored: PartitionRows, is_for_messages: bool = False) -> PartitionRows:
        """Decodes at least the first of some rows with all stored columns. The result has the current `layout`.

        A message with an instance of `value.type` needs only the text of a JSON value. Its columns then stay null,
        unless `value.schema` declares them.

        Raises:
            SchemasNeeded: The first row needs a lookup.
            UndecodableValue: The first row is undecodable, and the reader does not rescue such rows.
        """
        decoders = [decoder for decoder in (self._keys, self._values) if decoder is not None]
        records = _first_records(stored.batches, [decoder.part for decoder in decoders])
        count = records.num_rows
        steps: dict[str, Step] = {}
        for decoder in decoders:
            gives_instances = is_for_messages and self._builds_instances and decoder is self._values
            payloads = records.column(decoder.part).slice(0, count)
            step = steps[decoder.part] = decoder.decode(payloads, skips_json=gives_instances and decoder.grows)
            count = step.count
            if not self._rescues and step.reasons:
                if 0 in step.reasons:
                    raise self._error(decoder, stored.partition, int(stored.offsets[0]), step.reasons[0])
                count = min(count, *step.reasons)
        for step in steps.values():
            step.count = count
        *_, layout, own_values = self._current_shape()
        if own_values is not None and self._values is not None:
            own_values.columns |= self._values.binary_columns(steps["value"])
        batch = self._build_batch(layout, records.slice(0, count), steps.get("key"), steps.get("value"))
        return PartitionRows(layout, stored.partition, stored.timestamp_type, [batch], stored.offsets[:count])

    def _build_batch(
        self, layout: TopicLayout, records: pa.RecordBatch, keys: Step | None, values: Step | None
    ) -> pa.RecordBatch:
        count = records.num_rows
        raw_keys = records.column("key")
        raw_values = records.column("value")
        if values is None:
            fields = [raw_values]
            types = [nulls(count, pa.string()), nulls(count, pa.int64())]
        else:
            fields = values.decoded(self.row).flatten() or [pa.nulls(count)]
            types = [values.type_names(), values.schema_ids()]
        columns = [
            *fields,
            records.column("timestamp"),
            raw_keys if keys is None else self._decoded_keys(keys),
            records.column("headers"),
            boolean_array(~validity(raw_values)),
            *self._rescued_columns(raw_values, keys, values),
            *types,
            *([] if keys is None else [raw_keys]),
        ]
        if values is not None and self._builds_instances:
            columns.append(values.json_texts())
        return pa.RecordBatch.from_arrays(columns, schema=layout.stored_schema)

    def _decoded_keys(self, step: Step) -> pa.Array:
        assert self._keys is not None
        row = self._keys.row
        if not row.children:
            return pa.nulls(step.count)
        keys = step.decoded(row)
        return keys.flatten()[0] if row.is_wrapper else keys

    def _rescued_columns(self, raw_values: pa.Array, keys: Step | None, values: Step | None) -> list[pa.Array]:
        reasons: dict[int, str] = {}
        for part, step in (("value", values), ("key", keys)):
            if self._rescues and step is not None:
                reasons |= {row: _rescued_error(part, reason) for row, reason in step.reasons.items()}
        if not reasons:
            return [nulls(len(raw_values), pa.binary()), nulls(len(raw_values), pa.string())]
        originals = [value if row in reasons else None for row, value in enumerate(raw_values.to_pylist())]
        return [binary_array(originals), pa.array(map(reasons.get, range(len(raw_values))), pa.string())]

    def _error(self, decoder: PayloadDecoder, partition: int, offset: int, reason: str) -> UndecodableValue:
        advice = "Pass on_bad_value='rescue' to receive such records with their bytes and the reason."
        if decoder is self._values and not decoder.grows and decoder.chosen_row is None:
            advice += " If the record has other fields than the sampled ones, you can also pass value_schema."
        if decoder is self._keys and not decoder.grows:
            advice += " If the key has another type than the sampled ones, omit key_format to receive its bytes."
        place = f"{self._topic.name}-{partition} at offset {offset}"
        message = f"Cannot decode the {decoder.part} in {place}. {_sentence(decoder.part, reason)} {advice}"
        return UndecodableValue(message, topic=self._topic.name, partition=partition, offset=offset)


def _key_column(row: Column) -> Column:
    """Returns the column of the keys. It is a struct only if their schema is a record."""
    if not row.children:
        return Column.leaf(pa.null())
    return row.children[0] if row.is_wrapper else row


def _sentence(part: str, reason: str) -> str:
    """Returns the reason of a format as a sentence. The formats call every payload a value."""
    return f"{reason[:_MAX_REASON_CHARACTERS].rstrip('.')}.".replace("The value", f"The {part}", 1)


def _rescued_error(part: str, reason: str) -> str:
    sentence = _sentence(part, reason)
    return sentence if part == "value" else f"Cannot decode the key. {sentence}"


def _first_records(batches: list[pa.RecordBatch], parts: list[str]) -> pa.RecordBatch:
    """Copies the most rows that a step can have. The copy does not keep a mapped segment on the disk."""
    table = pa.Table.from_batches(batches).slice(0, MAX_STEP_ROWS)
    sizes = np.zeros(table.num_rows, np.int64)
    for part in {"value", *parts}:
        sizes += np.concatenate([np.diff(value_offsets(chunk)) for chunk in table.column(part).chunks])
    return pa.concat_batches(table.slice(0, 1 + int(np.searchsorted(sizes.cumsum(), MAX_STEP_BYTES))).to_batches())
