"""Turns the records of a Kafka topic into rows for the target, with or without a `value_format`.

Plain JSON is parsed for the target's schema, like a file of JSON Lines. A decoder would take its types from the first
values that a worker reads, so one bad value after a restart could make all later ones undecodable.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.tables import PartitionRows, TableBuilder, TopicLayout
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.pipelines.datasets.reader import RangeReader
from rayqueue.pipelines.datasets.topic_range import TopicRange
from rayqueue.pipelines.sources.formats import (
    SchemaInference,
    UnfitRows,
    UnknownFields,
    UnreadableFile,
    find_new_fields,
    parse_objects,
    valid_objects,
)
from rayqueue.pipelines.sources.target import Converted, Target
from rayqueue.types import TIMESTAMP_CREATE_TIME

# The worker takes part in no rebalance while it waits for the registry.
REGISTRY_TIMEOUT_MS = 5000


class RecordConverter:
    """Converts tables with `RECORDS_SCHEMA`.

    Args:
        topic: The name of the Kafka topic, which determines its subject.
        connection: The settings with which a client reaches this cluster.
        decoding: `value_format` and the other settings of a decoder. It is empty for an untyped target.
        columns: The fields of the values to keep, or None for all.
    """

    def __init__(
        self,
        topic: str,
        connection: Mapping[str, Any],
        decoding: Mapping[str, Any],
        columns: Sequence[str] | None = None,
    ) -> None:
        self._columns = columns
        self._topic = TopicInfo(topic, b"", UNTYPED, {}, [])
        self._layout = TopicLayout(self._topic)
        self._is_typed = bool(decoding)
        self._reader = None
        if decoding.get("value_format") == "registry" or "value_schema" in decoding:
            settings = {"request_timeout_ms": REGISTRY_TIMEOUT_MS, **connection, **decoding, "on_bad_value": "rescue"}
            self._reader = RangeReader(settings)

    def close(self) -> None:
        if self._reader is not None:
            self._reader.close()

    def propose_schema(self, samples: list[pa.Table], add_columns: bool) -> pa.Schema | None:
        """Returns the schema for a new target, or None if neither the subject nor the samples have a field."""
        inference = SchemaInference(add_columns)
        if self._reader is None:
            for records in samples:
                for text in valid_objects(records["value"].drop_null().to_pylist(), self._columns)[0]:
                    inference.add_json(text)
        else:
            for records in samples:
                for _ in self._decode(records):  # The columns grow with the schemas that the records use.
                    pass
            decoder = self._reader.sample_columns(self._topic, TopicRange(self._topic.name, {}))
            for kind in decoder.layout.types.values() if decoder.row.children else ():
                if self._columns is None or kind.field.name in self._columns:
                    inference.add_field(kind.field)
        with suppress(UnreadableFile):
            return inference.choose_schema() if inference.names else None
        return None

    def convert(self, records: pa.Table, target: Target, place: str) -> Iterator[Converted]:
        """Works like `Target.convert`. It can also raise `SchemaRegistryUnavailable`."""
        if self._reader is None:
            yield from target.convert(records, partial(self._parse, None), place)
            return
        start = 0
        for decoded in self._decode(records):
            # A part of the records finds its decoded values by these numbers.
            step = records.slice(start, decoded.num_rows).append_column("row", [np.arange(decoded.num_rows)])
            yield from target.convert(step, partial(self._parse, decoded), place)
            start += decoded.num_rows

    def _decode(self, records: pa.Table) -> Iterator[pa.Table]:
        """Yields the fields of the values in steps of bounded size. The last column has the error of each value."""
        assert self._reader is not None
        batches = records.select(DEFAULT_SCHEMA.names).to_batches()
        stored = PartitionRows(self._layout, 0, TIMESTAMP_CREATE_TIME, batches, range(records.num_rows))
        for rows in self._reader.decode(stored):
            names = [name for name in rows.layout.value_columns if self._columns is None or name in self._columns]
            yield TableBuilder().build([rows], (*names, rows.layout.metadata_columns.rescued_error))

    def _parse(self, decoded: pa.Table | None, records: pa.Table, schema: LogSchema) -> pa.Table:
        if pc.any(records["is_damaged"]).as_py():
            raise UnfitRows("The name of a header is not UTF-8.")
        if not self._is_typed:
            return records.select(DEFAULT_SCHEMA.names)
        if decoded is None:
            table = _parse_json(records["value"], schema, self._columns)
        else:
            table = _select_fields(decoded.slice(records["row"][0].as_py(), records.num_rows), schema)
        table = table.append_column(schema.names.timestamp, records["timestamp"])
        table = table.append_column(schema.names.key, records["key"])
        table = table.append_column(schema.names.headers, records["headers"])
        return table.append_column(schema.names.tombstone, records["value"].is_null())


def _parse_json(values: pa.ChunkedArray, schema: LogSchema, columns: Sequence[str] | None) -> pa.Table:
    """Returns the target's columns. All of them are null for a tombstone."""
    table = parse_objects(values.drop_null().to_pylist(), schema, columns)
    if not values.null_count:
        return table
    has_value = values.is_valid().to_numpy()
    return table.take(pa.array(has_value.cumsum() - 1, mask=~has_value))


def _select_fields(decoded: pa.Table, schema: LogSchema) -> pa.Table:
    """Returns the fields of a result of `_decode`, except for the unknown ones that no record uses."""
    errors = decoded.columns[-1].drop_null()
    if len(errors):
        raise UnfitRows(errors[0].as_py())
    known = schema.root.fields_by_name
    used = []
    for name in decoded.column_names[:-1]:
        if name in known or decoded[name].null_count < decoded.num_rows:
            used.append(name)
    table = decoded.select(used)
    if new_fields := find_new_fields(table.schema, schema):
        raise UnknownFields(new_fields, is_in_all_rows=False)
    return table
