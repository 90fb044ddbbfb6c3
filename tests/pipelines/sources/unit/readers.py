"""Runs the readers of the file formats on bytes in memory."""

from __future__ import annotations

import io
from typing import Any

import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from rayqueue.client.conversion.table_converter import TableConverter
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schema_changes import SchemaDefinition
from rayqueue.common.format.schema.schemas import serialize_schema
from rayqueue.errors import SchemaMismatch
from rayqueue.pipelines.sources.formats import (
    FileReader,
    RowChecksum,
    SchemaInference,
    UnfitRows,
    check_options,
    open_reader,
)
from tests.support.schemas import typed_schema

UNFIT = "the row does not fit"


def reader_for(
    path: str, data: Any, format: str | None = None, with_path: bool = False, columns: Any = None, **options: Any
) -> FileReader:
    check_options(format, options)
    file = io.BytesIO(data) if isinstance(data, bytes) else data
    path_value = path if with_path else None
    return open_reader(
        file, len(file.getvalue()), path, format=format, options=options, path_column_value=path_value, columns=columns
    )


def inferred(columns: Any) -> LogSchema:
    """Returns the schema of a topic that a source has created."""
    return LogSchema(SchemaDefinition(serialize_schema(pa.schema(columns), is_inferred=True)))


def raw_records(reader: FileReader) -> list[bytes]:
    return [record for chunk in reader.chunks() for record in chunk.column(0).to_pylist()]


def convert(reader: FileReader, raw: pa.Table, schema: LogSchema) -> list[Any]:
    batch = TableConverter(schema, "topic").convert(reader.parse(raw, schema), 0)
    return batch.select(list(schema.declared)).to_pylist()


def read_rows(reader: FileReader, columns: Any) -> list[Any]:
    """Returns each row as the topic stores it, or `UNFIT`. The good rows must have the same values in one table."""
    schema = columns if isinstance(columns, LogSchema) else typed_schema(columns)
    rows: list[Any] = []
    reader.choose_layout(schema)
    for chunk in reader.complete_chunks(schema):
        fitting = {}
        for position in range(len(chunk)):
            try:
                (fitting[position],) = convert(reader, chunk.slice(position, 1), schema)
            except UnfitRows, SchemaMismatch:
                rows.append(UNFIT)
            else:
                rows.append(fitting[position])
        assert convert(reader, chunk.take(pa.array(fitting, pa.int64())), schema) == list(fitting.values())
        if len(fitting) < len(chunk):
            with pytest.raises((UnfitRows, SchemaMismatch)):
                convert(reader, chunk, schema)
    return rows


def propose(*readers: FileReader) -> pa.Schema:
    inference = SchemaInference(add_columns=False)
    for reader in readers:
        reader.sample(next(reader.chunks()), inference)
    return inference.choose_schema()


def parquet_bytes(columns: Any, **options: Any) -> bytes:
    file = io.BytesIO()
    pq.write_table(pa.table(columns), file, **options)
    return file.getvalue()


def checksum(chunks: Any) -> int:
    total = RowChecksum()
    for chunk in chunks:
        total.update(chunk)
    return total.value
