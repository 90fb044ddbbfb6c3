"""The API of the Messages page: browsing, the live tail, single records, and producing a test message."""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections import deque
from collections.abc import Generator
from contextlib import aclosing, closing
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from aiohttp import web

from rayqueue import aio
from rayqueue.client.record_text.input_records import InputRecord, RecordConverter
from rayqueue.common.format.json.json_columns import InvalidJson
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.metadata.responses import describe_topic
from rayqueue.common.protocol.kafka.json_records import MAX_NULL_BYTES
from rayqueue.common.security.acls import Operation
from rayqueue.console.context import CONTEXT
from rayqueue.console.filters import RecordFilter
from rayqueue.console.http import json_response, read_body, read_query, send_events
from rayqueue.console.reader import NonNegative, RecordSelection, TopicReader
from rayqueue.console.reader_threads import READERS, ReaderThreads
from rayqueue.console.records import TIMESTAMP, StorageLayout
from rayqueue.console.visitor import VISITOR, on_topic, requires
from rayqueue.errors import ConfigError, OffsetOutOfRange, SchemaMismatch, UnknownTopicOrPartition
from rayqueue.pipelines.datasets.topic_range import Slice

Event = tuple[str, Any]
Record = dict[str, Any]

MAX_PAGE_RECORDS = 1_000
PROGRESS_INTERVAL_S = 0.1
# A search reads a partition in steps that grow by this factor up to about this size.
STEP_GROWTH = 8
STEP_BYTES = 16 << 20

TAIL_INTERVAL_S = 0.25
# In each interval, the tail shows this many of the newest matches, and searches at most this much data.
TAIL_RECORDS = 25
TAIL_BYTES = 16 << 20
# Proxies close connections that stay silent.
TAIL_KEEPALIVE_S = 5.0

PRODUCE_TIMEOUT_MS = 15_000

routes = web.RouteTableDef()


def setup(app: web.Application) -> None:
    """Adds the routes, and the threads that exports use too."""
    app[READERS] = ReaderThreads()
    app.on_cleanup.append(app[READERS].wait_closed)
    app.add_routes(routes)


# Browsing


class PageRequest(RecordSelection):
    """The query parameters for one page.

    Attributes:
        cursor: The offsets that the previous pages have left, as `partition:start-end,...`.
    """

    order: Literal["newest", "oldest"] = "newest"
    limit: Annotated[int, msgspec.Meta(ge=1, le=MAX_PAGE_RECORDS)] = 50
    cursor: str = ""


@routes.get("/api/topics/{topic}/messages", allow_head=False)
@requires(on_topic(Operation.READ))
async def browse(request: web.Request) -> web.StreamResponse:
    """Streams one page of matching records as the events `start`, `records`, `progress` and `done`."""

    def events(reader: TopicReader) -> Generator[Event]:
        page = read_query(request, PageRequest)
        yield from Search(reader, request.match_info["topic"], page).events()

    return await send_events(request, request.app[READERS].run(VISITOR.get(), events))


@dataclass
class _PartitionSearch:
    """The progress of a search in one partition.

    Attributes:
        start: The first offset that has not been searched.
        end: The offset after the last one that has not been searched.
        step: The number of offsets to read next.
        reached_ms: The timestamp of the record that was searched last, or None before the first one.
        matches: The matches that have not been sent, in the order of the search.
    """

    partition: int
    start: int
    end: int
    step: int
    reached_ms: int | None = None
    matches: deque[Record] = field(default_factory=deque)


class Search:
    """Finds one page of records. It merges the partitions by timestamp, and keeps the order of each partition.

    The search always continues in the partition that is furthest behind in time. A match can be sent as soon as all
    other partitions have been searched up to its timestamp.
    """

    def __init__(self, reader: TopicReader, topic: str, page: PageRequest) -> None:
        self._reader = reader
        self._is_backward = page.order == "newest"
        self._limit = page.limit
        self._layout, offsets, self._filter, self._open_transactions = reader.select(topic, page)
        if page.cursor:
            already_read = offsets - offsets.part(_parse_cursor(page.cursor))
            offsets -= already_read
        self._offsets = offsets
        self._total = offsets.offsets
        self._scanned = self._matched = 0
        step = 2 * math.ceil(page.limit / max(1, len(offsets.intervals)))
        self._partitions = [_PartitionSearch(*interval, step) for interval in offsets]

    def events(self) -> Generator[Event]:
        """Yields the events of the response."""
        yield "start", {**self._layout.describe(), "total": self._total, "open_transactions": self._open_transactions}
        queue = [(-math.inf, index) for index in range(len(self._partitions))]
        found: list[Record] = []
        next_progress_s = time.monotonic() + PROGRESS_INTERVAL_S
        while queue and self._matched < self._limit:
            _, index = heapq.heappop(queue)
            one = self._partitions[index]
            if one.matches:
                found.append(one.matches.popleft())
                self._matched += 1
            else:
                if found:
                    yield "records", found
                    found = []
                if time.monotonic() >= next_progress_s:
                    yield "progress", self._progress()
                    next_progress_s = time.monotonic() + PROGRESS_INTERVAL_S
                self._read_step(one)
            if one.matches or one.start < one.end:
                heapq.heappush(queue, (self._priority(one), index))
        if found:
            yield "records", found
        yield "done", {**self._progress(), "cursor": self._cursor()}

    def _progress(self) -> dict[str, int]:
        return {"scanned": self._scanned, "total": self._total, "matched": self._matched}

    def _priority(self, one: _PartitionSearch) -> float:
        timestamp = one.matches[0]["timestamp"] if one.matches else one.reached_ms
        return -math.inf if timestamp is None else -timestamp if self._is_backward else timestamp

    def _read_step(self, one: _PartitionSearch) -> None:
        """Searches the next offsets of a partition, and keeps as many matches as could still be sent."""
        wanted = self._limit - self._matched
        count = min(one.step, one.end - one.start)
        size = 1
        start = one.end - count if self._is_backward else one.start
        end = start + count
        matches: list[pa.RecordBatch] = []
        with closing(self._reader.batches(self._offsets.part([Slice(one.partition, start, end)]))) as batches:
            for index, batch in enumerate(batches):
                size += batch.nbytes
                if index == 0 or not self._is_backward:
                    one.reached_ms = batch.column(TIMESTAMP)[0 if self._is_backward else -1].value
                kept = pa.concat_batches([*matches, self._head(self._filter.apply(batch), wanted)])
                matches = [self._head(kept, wanted)]
        records = [record for batch in matches for record in self._layout.records(batch)]
        one.matches.extend(reversed(records) if self._is_backward else records)
        if self._is_backward:
            one.end = records[0]["offset"] if len(records) == wanted else start
        else:
            one.start = records[-1]["offset"] + 1 if len(records) == wanted else end
        self._scanned += end - one.end if self._is_backward else one.start - start
        one.step = max(1, min(count * STEP_GROWTH, count * STEP_BYTES // size))

    def _head(self, batch: pa.RecordBatch, count: int) -> pa.RecordBatch:
        """Returns the first records in the order of the search."""
        return batch.slice(max(0, batch.num_rows - count)) if self._is_backward else batch.slice(0, count)

    def _cursor(self) -> str | None:
        parts = []
        for one in self._partitions:
            start, end = one.start, one.end
            if one.matches and self._is_backward:
                end = one.matches[0]["offset"] + 1
            elif one.matches:
                start = one.matches[0]["offset"]
            if start < end:
                parts.append(f"{one.partition}:{start}-{end}")
        return ",".join(parts) or None


def _parse_cursor(cursor: str) -> list[Slice]:
    try:
        return [Slice(*map(int, part.replace(":", "-").split("-"))) for part in cursor.split(",")]
    except ValueError, TypeError:
        raise ConfigError("The cursor is not valid. Start again from the first page.") from None


@routes.get(r"/api/topics/{topic}/messages/{partition:[0-9]{1,9}}/{offset:[0-9]{1,18}}")
@requires(on_topic(Operation.READ))
async def get_record(request: web.Request) -> web.Response:
    """Returns one record without truncating it."""
    topic = request.match_info["topic"]
    partition = int(request.match_info["partition"])
    offset = int(request.match_info["offset"])
    value_format = read_query(request, RecordSelection).value_format

    def read(reader: TopicReader) -> Generator[web.Response]:
        layout, offsets, _, open_transactions = reader.select(
            topic, RecordSelection(partition, offset, offset + 1, value_format=value_format)
        )
        if open_transactions:
            raise OffsetOutOfRange(
                f"An open transaction hides the records of {topic}-{partition} from offset "
                f"{open_transactions[0].offset} on. Wait for its end, or abort it on the Transactions page."
            )
        for batch in list(reader.batches(offsets)):
            yield json_response(layout.records(batch, whole=True)[0])

    async with aclosing(request.app[READERS].run(VISITOR.get(), read)) as responses:
        async for response in responses:
            return response
    raise OffsetOutOfRange(f"{topic}-{partition} has no record at offset {offset}. It may have been deleted.")


# The live tail


@routes.get("/api/topics/{topic}/tail", allow_head=False)
@requires(on_topic(Operation.READ))
async def tail(request: web.Request) -> web.StreamResponse:
    """Streams the records that arrive from now on as the events `start`, `records` and `progress`.

    The event `schema` has the content of `start`. It precedes the first records with a new version of the schema.
    """

    def events(reader: TopicReader) -> Generator[Event]:
        yield from _tail_events(reader, request.match_info["topic"], read_query(request, RecordSelection))

    return await send_events(request, request.app[READERS].run(VISITOR.get(), events, is_endless=True))


def _tail_events(reader: TopicReader, topic: str, selection: RecordSelection) -> Generator[Event]:
    layout, open_transactions = reader.follow(topic, selection)
    record_filter = RecordFilter(layout, selection.filter)
    yield "start", {**layout.describe(), "total": 0, "open_transactions": open_transactions}
    progress = {"scanned": 0, "matched": 0, "skipped": 0}
    next_keepalive_s = time.monotonic() + TAIL_KEEPALIVE_S
    while True:
        time.sleep(TAIL_INTERVAL_S)
        newest = pa.Table.from_batches([], layout.table_schema)
        size = matched = 0
        while size < TAIL_BYTES and (table := reader.consume_arrow(timeout=0)).num_rows:
            if table.schema != layout.table_schema:
                previous, layout = layout, reader.layout_of(table)
                if layout.topic_id != previous.topic_id:
                    raise UnknownTopicOrPartition(f"Topic {topic!r} was deleted and created again with other columns.")
                if newest.num_rows:
                    yield "records", _table_records(previous, newest)
                    progress["matched"] += newest.num_rows
                    matched -= newest.num_rows
                record_filter = RecordFilter(layout, selection.filter)
                newest = pa.Table.from_batches([], layout.table_schema)
                yield "schema", layout.describe()
            # The table has a chunk for each partition, and the filter has a fixed cost for each chunk.
            matches = pa.Table.from_batches(map(record_filter.apply, table.combine_chunks().to_batches()), table.schema)
            size += table.nbytes
            matched += matches.num_rows
            progress["scanned"] += table.num_rows
            newest = _newest(pa.concat_tables([newest, matches]))
        if size >= TAIL_BYTES:
            progress["skipped"] += sum(reader.lag().values())
            reader.seek_to_end()
        progress["matched"] += matched
        progress["skipped"] += matched - newest.num_rows
        if newest.num_rows:
            yield "records", _table_records(layout, newest)
        if size or time.monotonic() >= next_keepalive_s:
            yield "progress", dict(progress)
            next_keepalive_s = time.monotonic() + TAIL_KEEPALIVE_S


def _table_records(layout: StorageLayout, table: pa.Table) -> list[Record]:
    return [record for batch in table.to_batches() for record in layout.records(batch)]


def _newest(table: pa.Table) -> pa.Table:
    """Returns the `TAIL_RECORDS` records with the highest timestamps, oldest first. The sort is stable."""
    order = pc.sort_indices(table.column(TIMESTAMP))
    return table.take(order.slice(max(0, len(order) - TAIL_RECORDS)))


# Producing


class Header(msgspec.Struct):
    """A header of a `NewMessage`."""

    name: str
    value: str | None = None


class NewMessage(msgspec.Struct, forbid_unknown_fields=True):
    """A record to produce. `value` is null for a tombstone. For a typed topic, it is the text of a JSON object."""

    key: str | None = None
    value: str | None = None
    headers: list[Header] = []
    partition: NonNegative | None = None


@routes.post("/api/topics/{topic}/messages")
@requires(on_topic(Operation.WRITE))
async def produce(request: web.Request) -> web.Response:
    """Produces one record and returns its position."""
    context = request.app[CONTEXT]
    name = request.match_info["topic"]
    message = await read_body(request, NewMessage)
    await context.wait_for_topic(name)
    schema = LogSchema(describe_topic(context.state, context.state.topics[name]).schema)
    headers = [(header.name, _encode(header.value)) for header in message.headers]
    record = InputRecord(_encode(message.value), _encode(message.key), headers)
    table = await asyncio.to_thread(_to_table, schema, record) if schema.typed else None
    async with create_producer() as producer:
        if table is None:
            _, partition, offset, _ = await producer.send_and_wait(
                name, record.value, record.key, message.partition, headers
            )
        else:
            ((partition, offset, _),) = await (await producer.produce_batch(name, table, partition=message.partition))
    return json_response({"partition": partition, "offset": offset})


def create_producer() -> aio.Producer:
    """Returns a producer that has the visitor's permissions, and that fails before a browser stops waiting."""
    timeouts = {"delivery.timeout.ms": PRODUCE_TIMEOUT_MS, "max.block.ms": PRODUCE_TIMEOUT_MS}
    return aio.Producer(VISITOR.get().client_settings() | timeouts)


def _encode(text: str | None) -> bytes | None:
    return None if text is None else text.encode()


def _to_table(schema: LogSchema, record: InputRecord) -> pa.Table:
    try:
        return RecordConverter(schema).to_table([record], MAX_NULL_BYTES)
    except InvalidJson as error:
        raise SchemaMismatch(str(error)) from None
