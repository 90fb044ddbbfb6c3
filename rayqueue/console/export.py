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

from rayqueue.console.http import read_query, write
from rayqueue.console.reader import Selection, TopicReader
from rayqueue.console.reader_threads import READERS
from rayqueue.console.records import StorageLayout, small_slices
from rayqueue.errors import SchemaMismatch
from rayqueue.format.json_columns import bytes_to_json, encode_json

Batches = Iterable[pa.RecordBatch]

routes = web.RouteTableDef()


class ExportRequest(Selection):
    """The query parameters of an export."""

    format: Literal["parquet", "csv", "jsonl"] = "parquet"


def setup(app: web.Application) -> None:
    """Adds the route."""
    app.add_routes(routes)


@routes.get("/api/topics/{topic}/export", allow_head=False)
async def export(request: web.Request) -> web.StreamResponse:
    """Sends the file. After an error in the middle of it, the connection is aborted so that the download fails."""
    topic, selection = request.match_info["topic"], read_query(request, ExportRequest)
    content_type, encode = _FORMATS[selection.format]

    def chunks(reader: TopicReader) -> Generator[bytes]:
        layout, offsets, record_filter = reader.select(topic, selection)
        with closing(reader.batches(offsets)) as batches:
            yield from encode(layout, map(record_filter.apply, batches))

    async with aclosing(request.app[READERS].run(chunks)) as file:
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
    """Writes the columns of `Consumer.consume_arrow`, with their storage types."""
    import pyarrow.parquet  # The import takes time, and most consoles never need it.

    sink = _Sink()
    try:
        writer = pyarrow.parquet.ParquetWriter(sink, layout.table_schema, compression="zstd")
    except pa.ArrowNotImplementedError as error:
        raise SchemaMismatch(
            f"Parquet cannot store a column of {layout.topic!r} ({error}). Export it as JSON."
        ) from error
    with writer:
        yield sink.take()
        for batch in batches:
            if batch.num_rows:
                writer.write_batch(batch)
            yield sink.take()
    yield sink.take()


def _write_json_lines(layout: StorageLayout, batches: Batches) -> Generator[bytes]:
    """Writes the lines of `rayqueue topic consume --json`, which `rayqueue topic produce --json` can read."""

    def line(partition: int, offset: int, timestamp: int, row: dict[str, Any]) -> bytes:
        key = row[layout.key_column] if layout.key_column else None
        content = {"key": key, "value": row, "headers": []} if layout.typed else _untyped(row)
        position = {"topic": layout.topic, "partition": partition, "offset": offset, "timestamp": timestamp}
        return encode_json(position | content) + b"\n"

    yield b""
    for part in chain.from_iterable(map(small_slices, batches)):
        yield b"".join(line(*record) for record in layout.rows(part))


def _write_csv(layout: StorageLayout, batches: Batches) -> Generator[bytes]:
    """Writes strings as they are, null as an empty field, and all other values in their JSON form."""

    def lines(rows: Iterable[Iterable[Any]]) -> bytes:
        text = io.StringIO()
        csv.writer(text).writerows(
            [cell if cell is None or type(cell) in (str, int) else encode_json(cell).decode() for cell in row]
            for row in rows
        )
        return text.getvalue().encode()

    names = layout.metadata_columns
    columns = layout.value_columns if layout.typed else ["key", "value", "headers"]
    yield lines([[names.partition, names.offset, names.timestamp, *columns]])
    for part in chain.from_iterable(map(small_slices, batches)):
        yield lines(
            (partition, offset, timestamp, *(row if layout.typed else _untyped(row)).values())
            for partition, offset, timestamp, row in layout.rows(part)
        )


def _untyped(row: dict[str, Any]) -> dict[str, Any]:
    def to_json(data: bytes | None) -> Any:
        return None if data is None else bytes_to_json(data)

    headers = [[name, to_json(value)] for name, value in row["headers"] or ()]
    return {"key": to_json(row["key"]), "value": to_json(row["value"]), "headers": headers}


_FORMATS: dict[str, tuple[str, Callable[[StorageLayout, Batches], Generator[bytes]]]] = {
    "parquet": ("application/vnd.apache.parquet", _write_parquet),
    "csv": ("text/csv; charset=utf-8", _write_csv),
    "jsonl": ("application/jsonl", _write_json_lines),
}
