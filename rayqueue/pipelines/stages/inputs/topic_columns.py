"""The columns that a stage reads from a topic. They stay as they were when the stage was deployed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import fields, replace
from functools import cached_property
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.tables import LEADING_COLUMNS, Decoding, TopicLayout, select_fields
from rayqueue.client.decoding.event_types import adds_alternatives, keep_alternatives
from rayqueue.common.config.clients import ConsumerConfig, DeserializingConfig
from rayqueue.common.format.schema.column_types import format_type
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.errors import SchemaMismatch
from rayqueue.pipelines.datasets.connection import ConnectionSettings, MetadataClient
from rayqueue.pipelines.datasets.reader import RangeReader, check_selection
from rayqueue.pipelines.datasets.topic_range import resolve_range
from rayqueue.pipelines.stages.calls import CallFailed
from rayqueue.pipelines.stages.inputs.interface import ReadRecords
from rayqueue.pipelines.stages.inputs.tombstones import TombstonePolicy, describe_choices
from rayqueue.pipelines.stages.records import HEADERS, KEY, PARTITION, TOMBSTONE, Lane, Positions, Records
from rayqueue.pipelines.stages.spec import StageSpec

# The first column of a decoded table has the number of the default columns under this metadata key.
_DEFAULT_COLUMNS_KEY = b"rayqueue:default_columns"
_DECODED_METADATA = (TOMBSTONE, KEY, HEADERS)


def decoding_settings(spec: StageSpec) -> dict[str, Any]:
    """Returns the settings with which a consumer without a group converts records as the workers do."""
    names = {field.name for field in fields(DeserializingConfig)}
    return {**spec.connection, **{name: value for name, value in spec.consumer_settings.items() if name in names}}


def check_columns(spec: StageSpec, source: TopicInfo) -> None:
    """Raises `SchemaMismatch` if the source lacks one of the selected columns."""
    columns = spec.columns
    if columns is not None and not source.typed:
        columns = tuple(name for name in columns if name != TOMBSTONE)  # The stage computes it for an untyped topic.
    check_selection(source, columns, spec.consumer_settings)


def find_decoded_schema(spec: StageSpec, client: MetadataClient, connection: ConnectionSettings) -> bytes | None:
    """Returns the columns that `value_format` gives for the source now. It returns None if they cannot change."""
    settings = decoding_settings(spec)
    if spec.schema_version is not None or not settings.get("value_format") or settings.get("value_schema") is not None:
        return None
    info, offsets = resolve_range(client, connection, spec.source)
    with closing(RangeReader({**settings, "on_bad_value": "rescue"}, "earliest")) as reader:
        decoder = reader.sample_columns(info, offsets)
    if not decoder.row.children:  # The topic has neither records nor a subject yet.
        return None
    return bytes(pa.schema([kind.field for kind in decoder.layout.types.values()]).serialize())


class _DecodedLayout(TopicLayout):
    """Contains all metadata columns, whose names depend on the decoded ones. It ends with `_DECODED_METADATA`."""

    @cached_property
    def table_schema(self) -> pa.Schema:
        names = self.metadata_columns
        default = self.row_schema
        extra = [field for field in self.extra_fields() if field.name not in default.names]
        raw_key = names.key if self.decoded_key is None else self.decoded_columns.raw_key
        last = [names.tombstone, raw_key, names.headers]
        extra.sort(key=lambda field: last.index(field.name) if field.name in last else -1)
        first, *others = default
        return pa.schema([first.with_metadata({_DEFAULT_COLUMNS_KEY: str(len(default))}), *others, *extra])


class TopicColumns:
    """Turns the tables of a consumer into `Records`. The consumer must use `create_layout`.

    Args:
        spec: The stage.
        source: The current metadata of the source.
        tombstones: What the stage does with tombstones.
        is_target_column: Returns whether a target has a column. A new decoded field with such a name is passed on,
            because the results need it. A sample of plain JSON can miss a rare one.

    Attributes:
        selected: The columns that the consumer must return, or None for its default ones.
        is_outdated: Whether the consumer has seen a schema of the source that is newer than the deployment.
        omitted_fields: The new decoded fields that the function does not receive, unless the user has selected columns.
    """

    def __init__(
        self, spec: StageSpec, source: TopicInfo, tombstones: TombstonePolicy, is_target_column: Callable[[str], bool]
    ) -> None:
        self.tombstones = tombstones
        self._spec = spec
        config = ConsumerConfig.parse(decoding_settings(spec))
        self._allow_pickle = config.allow_pickle
        self._source_id = source.topic_id
        # An untyped source has no version, and that of a deleted topic does not apply to its successor.
        is_known = spec.schema_version is not None and spec.source_id == source.topic_id
        self._version = spec.schema_version if is_known else source.schema.version
        self._is_decoded = config.decodes and not source.typed
        self._leading_count = LEADING_COLUMNS + (config.key_format is not None)
        self._rescued_count = 2 if config.on_bad_value == "rescue" else 0
        self._decoded = None if spec.decoded_schema is None else pa.ipc.read_schema(pa.py_buffer(spec.decoded_schema))
        self._is_target_column = is_target_column
        self.omitted_fields: tuple[str, ...] = ()
        self._is_typed = source.typed
        self._needed = self._needed_metadata()
        self.is_outdated = False
        self.selected: tuple[str, ...] | None = None
        if not self._is_decoded:
            layout = self.create_layout(source)
            self._names = layout.metadata_columns
            self._visible = list(spec.columns or layout.row_schema.names)
            self.selected = self._select_stored()

    def _needed_metadata(self) -> list[str]:
        """Returns the columns of `Records.metadata` other than the partition."""
        spec = self._spec
        needed = []
        if self.tombstones is not TombstonePolicy.PASS_TO_FUNCTION:
            needed.append(TOMBSTONE)
        if spec.keep_key_and_headers or spec.keeps_key_order or self.tombstones is TombstonePolicy.FORWARD:
            needed.append(KEY)
        if spec.keep_key_and_headers:
            needed.append(HEADERS)
        return needed

    def _select_stored(self) -> tuple[str, ...]:
        names = self._names
        selected = [names.topic, names.partition, names.offset, *self._visible]
        selected += [getattr(names, name) for name in self._needed]
        if not self._is_typed:  # The column `tombstone` is computed from the key and the value.
            selected = [*(name for name in selected if name != TOMBSTONE), KEY, "value"]
        return tuple(dict.fromkeys(selected))

    def create_layout(self, topic: TopicInfo, decoding: Decoding | None = None, **_: Any) -> TopicLayout:
        """Implements `ConsumerOptions.create_layout`."""
        if decoding is not None:
            return _DecodedLayout(topic, decoding=decoding)
        version = self._version if topic.typed and topic.topic_id == self._source_id else None
        self.is_outdated = version is not None and topic.schema.version > version
        return TopicLayout(topic, self._allow_pickle, version)

    def records_by_partition(self, table: pa.Table) -> Iterator[Records]:
        """Divides a table into its runs of one partition."""
        if not table.num_rows:
            return
        partitions = table.column(1).to_numpy()
        whole = self.records(table, 0, "", table.column(2).to_numpy())
        bounds = [0, *(np.flatnonzero(np.diff(partitions)) + 1).tolist(), len(partitions)]
        for start, end in pairwise(bounds):
            partition = int(partitions[start])
            origin = f"{self._spec.source}-{partition}"
            yield replace(whole.slice(start, end), lane=partition, origin=origin)

    def records(self, table: pa.Table, lane: Lane, origin: str, positions: Positions) -> Records:
        """Converts a table of the consumer."""
        if self._is_decoded:
            available = dict(zip(_DECODED_METADATA, table.columns[-len(_DECODED_METADATA) :], strict=True))
            visible = self._select_decoded(table)
        else:
            if not self._is_typed:  # As in Kafka, a record without a key deletes nothing.
                table = table.append_column(TOMBSTONE, pc.and_(table["value"].is_null(), table[KEY].is_valid()))
            available = {name: table[getattr(self._names, name)] for name in self._needed}
            visible = table.select(self._visible)
        metadata = pa.table({PARTITION: table.column(1), **{name: available[name] for name in self._needed}})
        partition_column = table.field(1).name if table.field(1).name in visible.column_names else ""
        records = Records(
            lane, origin, positions, visible, metadata, visible.nbytes + metadata.nbytes, partition_column
        )
        return replace(records, may_have_tombstones=records.has_tombstones)

    def until_tombstone(self, records: Records) -> Iterator[ReadRecords]:
        """Yields the records. If a tombstone must stop the stage, they end with it."""
        if self.tombstones is not TombstonePolicy.STOP or not records.has_tombstones:
            yield ReadRecords(records)
            return
        row = records.metadata[TOMBSTONE].to_pylist().index(True)
        if row > 0:
            yield ReadRecords(records.slice(0, row))
        tombstone = records.slice(row, row + 1)
        reason = f"The record at {tombstone.place} has no value, so it is a tombstone"
        yield ReadRecords(tombstone, CallFailed.of_deployment(reason, describe_choices(self._spec)))

    def _select_decoded(self, table: pa.Table) -> pa.Table:
        """Selects the columns of the deployment. A field that this worker has not seen in any record is null."""
        first = table.field(0)
        names = table.column_names[: int(first.metadata[_DEFAULT_COLUMNS_KEY])]
        table = table.set_column(0, first.remove_metadata(), table.column(0))
        if self._decoded is not None:
            names = self._fixed_names(names, self._decoded.names)
            for field in self._decoded:
                if field.name not in table.column_names:
                    table = table.append_column(field, pa.nulls(table.num_rows, field.type))
                elif self._spec.columns is None or field.name in self._spec.columns:
                    table = self._with_deployed_alternatives(table, field)
        if self._spec.columns is not None:
            names = list(self._spec.columns)
            select_fields(list(table.schema), names, f"The decoded topic {self._spec.source!r}")
        return table.select(names)

    def _with_deployed_alternatives(self, table: pa.Table, deployed: pa.Field) -> pa.Table:
        """Gives a column the form for several event types if and only if it had that form at the deployment."""
        name = deployed.name
        column = table[deployed.name]
        if adds_alternatives(column.type, deployed.type):
            raise SchemaMismatch(
                f"Topic {self._spec.source!r} has a new event type, in which the field {name!r} has another type. The "
                f"column was {format_type(deployed.type)} at the deployment, and is now {format_type(column.type)}. "
                "Change the function to accept that, and deploy it with the new type in value_schema. If it does not "
                "need the column, omit the column from `columns`."
            )
        kept = keep_alternatives(column, deployed.type)
        return table if kept is column else table.set_column(table.column_names.index(name), name, kept)

    def _fixed_names(self, current: list[str], deployed: list[str]) -> list[str]:
        end = len(current) - self._rescued_count
        added = [name for name in current[self._leading_count : end] if name not in deployed]
        passed = [name for name in added if self._is_target_column(name)]
        if self._spec.columns is None:
            self.omitted_fields = tuple(sorted({*self.omitted_fields, *added} - set(passed)))
        return [*current[: self._leading_count], *deployed, *passed, *current[end:]]
