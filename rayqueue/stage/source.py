"""The input of a stage, whose columns stay as they were when the stage was deployed."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import fields
from functools import cached_property
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.admin.queues import DeadLetter
from rayqueue.client.conversion.record_layout import KEY, key_column_of
from rayqueue.client.conversion.tables import LEADING_COLUMNS, Decoding, TopicLayout, select_fields
from rayqueue.client.decoding.event_types import adds_alternatives, keep_alternatives
from rayqueue.config.clients import ConsumerConfig, DeserializingConfig
from rayqueue.data.connection import ConnectionSettings, MetadataClient
from rayqueue.data.reader import RangeReader
from rayqueue.data.record_consumer import RecordConsumer
from rayqueue.data.topic_range import resolve_range
from rayqueue.errors import OffsetOutOfRange, RequestTimeout, SchemaMismatch
from rayqueue.format.json.json_columns import encode_json
from rayqueue.protocol.controller import TopicInfo
from rayqueue.protocol.dead_letters import RecordContent
from rayqueue.record_text.printed_records import table_records
from rayqueue.stage.batch import Batch
from rayqueue.stage.spec import StageSpec
from rayqueue.types import TopicPartition

log = logging.getLogger("rayqueue.stage")

READ_RECORD_TIMEOUT_S = 30.0
# The first column of a decoded table has the number of the default columns under this metadata key.
_DEFAULT_COLUMNS_KEY = b"rayqueue:default_columns"


def decoding_settings(spec: StageSpec) -> dict[str, Any]:
    """Returns the settings with which a consumer without a group converts records as the workers do."""
    names = {field.name for field in fields(DeserializingConfig)}
    return {**spec.connection, **{name: value for name, value in spec.consumer_settings.items() if name in names}}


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
    """Contains all metadata columns, whose names depend on the decoded ones. The raw key and the headers are last."""

    @cached_property
    def table_schema(self) -> pa.Schema:
        names = self.metadata_columns
        default = super().table_schema
        extra = [field for field in self.extra_fields() if field.name not in default.names]
        raw_key = names.key if self.decoded_key is None else self.decoded_columns.raw_key
        extra.sort(key=lambda field: (field.name == names.headers, field.name == raw_key))
        first, *others = default
        return pa.schema([first.with_metadata({_DEFAULT_COLUMNS_KEY: str(len(default))}), *others, *extra])


class StageInput:
    """Turns the tables of a consumer into batches for the function. The consumer must use `create_layout`.

    Args:
        spec: The stage.
        source: The current metadata of the source.
        find_target_columns: Receives the names of new decoded fields, and returns the columns of the target. A field
            with such a name is passed on, because the results need it. A sample of plain JSON can miss a rare one.

    Attributes:
        columns: The columns that the consumer must return, or None for its default ones.
    """

    def __init__(
        self, spec: StageSpec, source: TopicInfo, find_target_columns: Callable[[Collection[str]], Collection[str]]
    ) -> None:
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
        self._find_target_columns = find_target_columns
        self._omitted: set[str] = set()
        self.columns: tuple[str, ...] | None = None
        if not self._is_decoded:
            layout = self.create_layout(source)
            names = layout.metadata_columns
            self._visible = list(spec.columns or layout.table_schema.names)
            self._inherited = [names.key, names.headers] if spec.keep_key_and_headers else []
            positions = [names.topic, names.partition, names.offset]
            self.columns = tuple(dict.fromkeys([*positions, *self._visible, *self._inherited]))

    def create_layout(self, topic: TopicInfo, decoding: Decoding | None = None, **_: Any) -> TopicLayout:
        """Implements `ConsumerOptions.create_layout`."""
        if decoding is not None:
            return _DecodedLayout(topic, decoding=decoding)
        version = self._version if topic.typed and topic.topic_id == self._source_id else None
        return TopicLayout(topic, self._allow_pickle, version)

    def batches(self, table: pa.Table) -> Iterator[Batch]:
        """Divides a table into its runs of one partition."""
        if not table.num_rows:
            return
        partitions = table.column(1).to_numpy()
        bounds = [0, *(np.flatnonzero(np.diff(partitions)) + 1).tolist(), len(partitions)]
        for start, end in pairwise(bounds):
            yield self.batch(table.slice(start, end - start))

    def batch(self, table: pa.Table, letters: tuple[DeadLetter, ...] = ()) -> Batch:
        """Converts a table with records of one partition."""
        inherited = None
        if self._spec.keep_key_and_headers:
            key_and_headers = table.columns[-2:] if self._is_decoded else table.select(self._inherited).columns
            inherited = pa.table(key_and_headers, names=["key", "headers"])
        visible = self._select_decoded(table) if self._is_decoded else table.select(self._visible)
        return Batch(table.column(1)[0].as_py(), table.column(2).to_numpy(), visible, inherited, letters)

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
                f"column was {deployed.type} at the deployment, and is now {column.type}. Change the function to "
                "accept that, and deploy it with the new type in value_schema. If it does not need the column, omit "
                "the column from `columns`."
            )
        kept = keep_alternatives(column, deployed.type)
        return table if kept is column else table.set_column(table.column_names.index(name), name, kept)

    def _fixed_names(self, current: list[str], deployed: list[str]) -> list[str]:
        end = len(current) - self._rescued_count
        added = [name for name in current[self._leading_count : end] if name not in deployed]
        target_columns = self._find_target_columns(added) if added else ()
        passed = [name for name in added if name in target_columns]
        omitted = set(added) - set(passed) - self._omitted
        if omitted and self._spec.columns is None:
            self._omitted |= omitted
            message = "The stage %r omits the fields %s, which its source did not have when it was deployed."
            log.warning(message, self._spec.label, ", ".join(sorted(omitted)))
        return [*current[: self._leading_count], *deployed, *passed, *current[end:]]


class RecordReader:
    """Reads single records of the source again for their dead letters, because a batch can lack some of their parts."""

    def __init__(self, source: str, connection: Mapping[str, Any]) -> None:
        self._source = source
        self._settings = {**connection, "auto_offset_reset": "none", "isolation_level": "read_uncommitted"}
        self._consumer: RecordConsumer | None = None

    def close(self) -> None:
        if self._consumer is not None:
            self._consumer.close()

    def read(self, partition: int, offset: int) -> tuple[RecordContent | str, int | None]:
        """Returns a record or the reason why it is missing, and its time in milliseconds. A typed value is JSON."""
        consumer = self._consumer = self._consumer or RecordConsumer(self._settings)
        consumer.assign([TopicPartition(self._source, partition, offset)])
        try:
            table = consumer.consume_arrow(1, READ_RECORD_TIMEOUT_S)
        except OffsetOutOfRange as error:
            return str(error), None
        finally:
            consumer.unassign()
        record = next(table_records(table), None)
        if record is None:
            raise RequestTimeout(f"Failed to read offset {offset} of {self._source}-{partition} again in time.")
        if record.offset != offset:
            return "Compaction has removed the record.", None
        key = record.key if key_column_of(table.schema) is None else table.columns[KEY][0].as_py()
        value = record.whole_value
        if value is not None and not isinstance(value, bytes):
            value = encode_json(value)
        return RecordContent(key, value, record.headers or []), record.timestamp
