"""Streams the selected records of a topic as a Parquet, CSV or JSON Lines file, sorted by partition and offset."""

from __future__ import annotations

import io
from collections.abc import Callable, Generator, Iterable
from contextlib import aclosing, closing
from itertools import chain
from typing import Any, Literal

import pyarrow as pa
from aiohttp import web

from rayqueue.client.conversion.decoding import with_declared_types
from rayqueue.client.record_text.csv_records import csv_header, csv_lines
from rayqueue.client.record_text.exported_records import ParquetExport
from rayqueue.client.record_text.printed_records import format_json
from rayqueue.common.security.acls import Operation
from rayqueue.console.http import read_query, write
from rayqueue.console.reader import RecordSelection, TopicReader
from rayqueue.console.reader_threads import READERS
from rayqueue.console.records import StorageLayout, small_slices
from rayqueue.console.visitor import VISITOR, on_topic, requires

Batches = Iterable[pa.RecordBatch]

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
        layout, offsets, record_filter, _ = reader.select(topic, selection)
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
    yield csv_header(layout.table_schema)
    for part in chain.from_iterable(map(layout.convertible_slices, batches)):
        yield csv_lines(part, layout.declared)


_FORMATS: dict[str, tuple[str, Callable[[StorageLayout, Batches], Generator[bytes]]]] = {
    "parquet": ("application/vnd.apache.parquet", _write_parquet),
    "csv": ("text/csv; charset=utf-8", _write_csv),
    "jsonl": ("application/jsonl", _write_json_lines),
}
