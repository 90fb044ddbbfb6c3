"""Runs a `TopicDecoder` on values in memory, with schemas that need no registry."""

from __future__ import annotations

import io
import json
from collections.abc import Sequence
from typing import Any

import fastavro
import pyarrow as pa
from google.protobuf import message_factory

from rayqueue.client.conversion.tables import PartitionRows, TableBuilder, TopicLayout
from rayqueue.client.decoding.decoder import TopicDecoder, find_fixed_columns
from rayqueue.client.decoding.registries import compile_schema
from rayqueue.common.config.clients import ConsumerConfig
from rayqueue.common.format.schema.schema_changes import UNTYPED
from rayqueue.common.format.schema.schemas import DEFAULT_SCHEMA
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.schemas.schemas import ResolvedSchema, SchemaType, parse_protobuf


def record(name: str = "Row", /, **fields: Any) -> dict[str, Any]:
    """Returns an Avro record. A tuple has the type of a field and its other attributes."""
    pairs = {key: value if isinstance(value, tuple) else (value, {}) for key, value in fields.items()}
    return {
        "type": "record",
        "name": name,
        "fields": [{"name": n, "type": t, **more} for n, (t, more) in pairs.items()],
    }


def avro(schema: Any) -> ResolvedSchema:
    return ResolvedSchema(SchemaType.AVRO, json.dumps(schema))


def json_schema(schema: Any, **references: Any) -> ResolvedSchema:
    linked = tuple((name, json_schema(one)) for name, one in references.items())
    return ResolvedSchema(SchemaType.JSON, json.dumps(schema), linked)


def proto_source(text: str) -> ResolvedSchema:
    return ResolvedSchema(SchemaType.PROTOBUF, f'syntax = "proto3"; {text}')


def message_class(schema: ResolvedSchema, name: str = "M") -> Any:
    return message_factory.GetMessageClass(parse_protobuf(schema).pool.FindMessageTypeByName(name))


def frame(schema_id: int, payload: bytes) -> bytes:
    return b"\0" + schema_id.to_bytes(4) + payload


def encode_avro(schema: Any, value: Any) -> bytes:
    output = io.BytesIO()
    fastavro.schemaless_writer(output, schema, value)
    return output.getvalue()


class _Catalog:
    """Has the schemas as the versions of the topic's subject, or in other subjects. The ids are their positions."""

    def __init__(self, schemas: Sequence[ResolvedSchema], other_subjects: bool) -> None:
        self.subjects = {"t-value": [] if other_subjects else list(range(len(schemas)))}
        self._schemas = dict(enumerate(map(compile_schema, schemas)))

    def get(self, subject: str, schema_id: int) -> Any:
        return self._schemas.get(schema_id, "The id is unknown")


def decode_steps(
    schemas: Sequence[ResolvedSchema],
    values: Sequence[bytes | None],
    other_subjects: bool = False,
    columns: tuple[str, ...] | None = None,
    **settings: Any,
) -> list[pa.Table]:
    """Returns one table for each step. The default columns are those after `timestamp`."""
    config = ConsumerConfig.parse({"value_format": "registry" if schemas else "json", **settings})
    catalog: Any = _Catalog(schemas, other_subjects)
    decoder = TopicDecoder(catalog, config, find_fixed_columns(config), TopicLayout, "t", b"id")
    stored = pa.RecordBatch.from_pylist([{"value": value, "timestamp": 0} for value in values], DEFAULT_SCHEMA)
    rows = PartitionRows(TopicLayout(TopicInfo("t", b"id", UNTYPED, {}, [])), 3, 0, [stored], range(len(values)))
    tables = []
    while len(rows.offsets):
        table = TableBuilder().build([decoder.decode(rows)], columns)
        table.validate(full=True)
        tables.append(table if columns else table.select(range(4, table.num_columns)))
        rows = rows.after(table.num_rows)
    return tables


def decode(schemas: Sequence[ResolvedSchema], values: Sequence[bytes | None], **settings: Any) -> pa.Table:
    return pa.concat_tables(decode_steps(schemas, values, **settings))


def bad_rows(schemas: Sequence[ResolvedSchema], values: Sequence[bytes | None]) -> list[int]:
    """Returns the positions of the values that are rescued."""
    tables = decode_steps(schemas, values, on_bad_value="rescue")
    rescued = [value for table in tables for value in table["rescued_value"].to_pylist()]
    assert all(kept in (None, value) for kept, value in zip(rescued, values, strict=True))
    return [row for row, value in enumerate(rescued) if value is not None]
