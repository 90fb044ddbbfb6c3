"""The process that runs one SQL query with DuckDB.

It reads a `QueryRequest` from standard input, and writes the result or a `QueryFailure` to standard output as JSON.
DuckDB cannot access files, the network, extensions, Python variables or its own configuration. It sees the records as
an Arrow stream, which this process reads from the cluster once for each scan. The range need not fit into memory.
"""

from __future__ import annotations

import math
import os
import resource
import signal
import sys
import time
from datetime import timedelta
from typing import Any

import msgspec
import pyarrow as pa

from rayqueue.client.conversion.decoding import to_storage
from rayqueue.common.format.json.json_columns import JsonRows, encode_json
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.console.query_source import QueryRequest, RecordSource
from rayqueue.console.records import preview_cell, small_slices
from rayqueue.console.sql_table import quote
from rayqueue.errors import ConfigError, RayQueueError, SchemaMismatch

MAX_ROWS = 1_000
MAX_RESULT_BYTES = 8 << 20
# The limit for the whole process. DuckDB's own limit is lower, because it gives a better error message.
MAX_PROCESS_BYTES = 2 << 30
NICENESS = 10
TABLE = "records"

_DUCKDB_SETTINGS: dict[str, Any] = {
    "allow_community_extensions": False,
    "allow_persistent_secrets": False,
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "memory_limit": "512MiB",
    "python_enable_replacements": False,
    "temp_directory": "",
    "threads": 2,
}


class QueryFailure(msgspec.Struct):
    """The code and the message of a `RayQueueError`. A result decodes to an empty message."""

    code: int = 0
    message: str = ""


def run(request: QueryRequest) -> dict[str, Any]:
    """Runs a query and returns the body of the response.

    Raises:
        ConfigError: The statement is not allowed or is invalid, or it failed.
        RayQueueError: The records cannot be read.
    """
    import duckdb

    started_s = time.monotonic()
    connection = duckdb.connect(":memory:", config=_DUCKDB_SETTINGS)
    connection.execute("SET TimeZone = 'UTC'; SET enable_external_access = false; SET lock_configuration = true")
    source = RecordSource(request)
    try:
        statements = connection.extract_statements(request.sql)
        if [statement.type for statement in statements] != [duckdb.StatementType.SELECT]:
            raise ConfigError("A query must be exactly one SELECT statement.")
        _create_views(connection, source)
        result = connection.sql(statements[0])
        columns = [{"name": name, "type": str(kind)} for name, kind, *_ in result.description]
        rows, truncated = _first_rows(pa.RecordBatchReader.from_stream(result.limit(MAX_ROWS + 1)))
    except (duckdb.Error, pa.ArrowException, OSError) as error:
        raise source.error or ConfigError("\n".join([str(error), *source.table.notes])) from error
    elapsed_ms = round(1000 * (time.monotonic() - started_s))
    return {
        "columns": columns,
        "rows": rows,
        "truncated": truncated,
        "notes": source.table.notes,
        "latest_per_key": source.latest is not None,
        "open_transactions": source.open_transactions,
        "scanned": source.scanned,
        "elapsed_ms": elapsed_ms,
    }


def _create_views(connection: Any, source: RecordSource) -> None:
    """Creates the view `records`, and one with the name of the topic. They omit columns that DuckDB cannot read."""
    import duckdb

    def is_supported(field: pa.Field) -> bool:
        try:
            connection.from_arrow(pa.RecordBatchReader.from_batches(pa.schema([field]), []).__arrow_c_stream__())
        except duckdb.NotImplementedException:
            source.table.notes.append(f"{field.name!r} is left out, because DuckDB cannot read its type.")
            return False
        return True

    source.schema = pa.schema(filter(is_supported, source.schema))
    connection.register("the stored records", source)
    columns = source.table.select_list
    for name in (TABLE, source.layout.topic):
        connection.execute(f'CREATE OR REPLACE VIEW {quote(name)} AS SELECT {columns} FROM "the stored records"')


def _first_rows(batches: pa.RecordBatchReader) -> tuple[list[tuple[Any, ...]], bool]:
    """Returns the rows within the limits in their JSON form, and whether there are more."""
    rows: list[tuple[Any, ...]] = []
    size = 0
    for batch in batches:
        for part in small_slices(batch):
            for row in zip(*map(_cells, part.columns), strict=True):
                size += len(encode_json(row))
                if len(rows) == MAX_ROWS or size > MAX_RESULT_BYTES:
                    return rows, True
                rows.append(row)
    return rows, False


def _cells(array: pa.Array) -> list[Any]:
    if array.type == pa.decimal128(38, 0):  # DuckDB's type for the sum of integers.
        values = [None if value is None else int(value) for value in array.to_pylist()]
        return [preview_cell(value)[0] for value in values]
    if array.type == pa.month_day_nano_interval():
        return [None if value is None else _format_interval(*value) for value in array.to_pylist()]
    try:
        column = ColumnType(pa.field("cell", array.type))
    except SchemaMismatch:  # A topic cannot have this type, so it has no JSON form.
        values = [None if value is None else str(value) for value in array.to_pylist()]  # type: ignore[misc]
    else:
        values = [row["cell"] for row in JsonRows([column]).write([to_storage(array, column)])]
    return [preview_cell(value)[0] for value in values]


def _format_interval(months: int, days: int, nanoseconds: int) -> str:
    duration = timedelta(days, microseconds=nanoseconds // 1000)
    text = f"-{-duration}" if duration < timedelta() else str(duration)
    return f"{months} months, {text}" if months else text


def _limit_process(timeout_s: float) -> None:
    os.nice(NICENESS)
    signal.alarm(math.ceil(timeout_s) + 5)  # The console kills the process earlier, unless it has crashed itself.
    for kind, limit in (
        (resource.RLIMIT_DATA, MAX_PROCESS_BYTES),
        (resource.RLIMIT_FSIZE, 0),
        (resource.RLIMIT_CORE, 0),
    ):
        _, hard = resource.getrlimit(kind)
        # macOS does not enforce a limit on data, and rejects one that is below its address space.
        if (hard == resource.RLIM_INFINITY or limit < hard) and (sys.platform == "linux" or not limit):
            resource.setrlimit(kind, (limit, limit))


def main() -> None:
    """Serves one request and exits."""
    sys.dont_write_bytecode = True
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=QueryRequest)
    _limit_process(request.timeout_s)
    try:
        response: Any = run(request)
    except RayQueueError as error:
        response = QueryFailure(error.code, str(error))
    sys.stdout.buffer.write(encode_json(response))
    sys.stdout.buffer.flush()
    os._exit(0)  # DuckDB's threads may still be scanning.


if __name__ == "__main__":
    main()
