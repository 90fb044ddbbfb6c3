"""Streams the selected records of a topic as a Parquet, CSV or JSON Lines file, sorted by partition and offset."""

from __future__ import annotations

import csv
import io
from collections.abc import Callable, Generator, Iterable
from contextlib import aclosing, closing
from itertools import chain
from typing import Any, Literal

import pyarrow as pa
from aiohttp import web

from rayqueue.client.conversion.decoding import with_declared_types
from rayqueue.console.http import read_query, write
from rayqueue.console.reader import RecordSelection, TopicReader
from rayqueue.console.reader_threads import READERS
from rayqueue.console.records import StorageLayout, small_slices
from rayqueue.console.visitor import VISITOR, on_topic, requires
from rayqueue.format.json.json_columns import encode_json
from rayqueue.record_text.exported_records import ParquetExport
from rayqueue.record_text.printed_records import Record, format_json, json_fields
from rayqueue.security.acls import Operation

Batches = Iterable[pa.RecordBatch]

_UNTYPED_CSV_COLUMNS = ["partition", "offset", "timestamp", "key", "value", "headers"]

routes = web.RouteTableDef()


class ExportRequest(RecordSelection):
    """The query parameters of an export."""

    format: Literal["parquet", "csv", "jsonl"] = "parquet"


@routes.get("/api/topics/{topic}/export", allow_head=False)
@requires(on_topic(Operation.READ))
async def export(request: web.Request) -> web.StreamResponse:
    """Sends the file. After an error in the middle of it, the connection is aborted so that the download fails."""
    topic = request.match_info["topic"]
    selection = read_query(request, ExportRequest)
    content_type, encode = _FORMATS[selection.format]

    def chunks(reader: TopicReader) -> Generator[bytes]:
        layout, offsets, record_filter = reader.select(topic, selection)
        with closing(reader.batches(offsets)) as batches:
            yield from encode(layout, map(record_filter.apply, batches))

    async with aclosing(request.app[READERS].run(VISITOR.get(), chunks)) as file:
        first = await anext(file)  # Most errors occur here, and can still get an error response.
        disposition = f'attachment; filename="{topic}.{selection.format}"'
        response = web.StreamResponse(headers={"Content-Type": content_type, "Content-Disposition": disposition})
        await response.prepare(request)
        await write(request, response, first)
        async for chunk in file:
            await write(request, response, chunk)
    return response


# Each writer yields at least one chunk, and yields the first one before it reads a batch.


class _Sink(io.RawIOBase):
    """A file whose content can be taken away while it is being written."""

    def __init__(self) -> None:
        self._chunks: list[bytes] = []

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._chunks.append(bytes(data))
        return len(self._chunks[-1])

    def take(self) -> bytes:
        chunks, self._chunks = self._chunks, []
        return b"".join(chunks)


def _write_parquet(layout: StorageLayout, batches: Batches) -> Generator[bytes]:
    """Writes the columns of a Parquet file from `rayqueue topic consume`. All extension types are opaque."""
    sink = _Sink()
    schema = with_declared_types(pa.Table.from_batches([], layout.table_schema), layout.declared).schema
    with closing(ParquetExport(sink, schema, "zstd")) as export:
        yield sink.take()
        for batch in batches:
            if batch.num_rows:
                export.write(with_declared_types(pa.Table.from_batches([batch]), layout.declared))
            yield sink.take()
    yield sink.take()


def _write_json_lines(layout: StorageLayout, batches: Batches) -> Generator[bytes]:
    """Writes the lines of `rayqueue topic consume --json`, which `rayqueue topic produce` can read."""
    yield b""
    for part in chain.from_iterable(map(small_slices, batches)):
        yield b"".join(map(format_json, layout.rows(part)))


def _write_csv(layout: StorageLayout, batches: Batches) -> Generator[bytes]:
    """Writes strings as they are, null as an empty field, and all other values in their JSON form."""

    def lines(rows: Iterable[Iterable[Any]]) -> bytes:
        text = io.StringIO()
        csv.writer(text).writerows(
            [cell if cell is None or type(cell) in (str, int) else encode_json(cell).decode() for cell in row]
            for row in rows
        )
        return text.getvalue().encode()

    def cells(record: Record) -> list[Any]:
        fields = json_fields(record)
        position = [record.partition, record.offset, record.timestamp]
        if not layout.typed:
            return [*position, fields["key"], fields["value"], fields["headers"]]
        row = record.value or dict.fromkeys(layout.value_columns)
        system = [fields["key"], fields["headers"], record.value is None, fields.get("rescued_value")]
        return [*position, *row.values(), *system, record.rescued_error]

    yield lines([layout.table_schema.names[1:] if layout.typed else _UNTYPED_CSV_COLUMNS])
    for part in chain.from_iterable(map(small_slices, batches)):
        yield lines(map(cells, layout.rows(part)))


_FORMATS: dict[str, tuple[str, Callable[[StorageLayout, Batches], Generator[bytes]]]] = {
    "parquet": ("application/vnd.apache.parquet", _write_parquet),
    "csv": ("text/csv; charset=utf-8", _write_csv),
    "jsonl": ("application/jsonl", _write_json_lines),
}
