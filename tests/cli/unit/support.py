"""Prints and parses the records of a typed topic as the command line does, without a cluster."""

from __future__ import annotations

import pyarrow as pa

from rayqueue.cli.formatting import Formatter, format_table
from rayqueue.cli.input_parsers import RecordOptions, parse_records
from rayqueue.cli.inputs import LineChunk
from rayqueue.client.conversion.record_layout import record_schema
from rayqueue.client.record_text.input_records import RecordConverter
from rayqueue.common.format.schema.log_schema import LogSchema, MetadataColumns


def print_rows(rows: pa.Table, formatter: Formatter) -> bytes:
    """Returns the output of `topic consume` for a table with the user's columns."""
    count = rows.num_rows
    zeros, nulls = [0] * count, [None] * count
    schema = record_schema(rows.schema, MetadataColumns.for_columns(rows.column_names), "")
    columns = [["t"] * count, zeros, zeros, zeros, *rows.columns, nulls, nulls, [False] * count, nulls, nulls]
    return format_table(pa.table(columns, schema=schema), formatter)


def parse_lines(lines: bytes, schema: LogSchema) -> pa.Table:
    """Returns the table that `topic produce` sends."""
    records = [record for _, record in parse_records(LineChunk(1, lines.split(b"\n")), schema, RecordOptions())]
    return RecordConverter(schema).to_table(records)
