"""The loop around the fetch machine: drain the inbox, plan, perform. It runs in the user's thread, inside `poll`."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import NamedTuple
from weakref import WeakMethod

from rayqueue.backoff import earlier
from rayqueue.client.cluster_client import ClusterClient
from rayqueue.client.consumer.background import ask_metadata, ask_offsets, ask_repair
from rayqueue.client.consumer.chunk import LogChunk, Run
from rayqueue.client.consumer.core.cursor import Cursor
from rayqueue.client.consumer.core.effects import (
    Close,
    DropMapping,
    Effect,
    Limits,
    LookUp,
    Open,
    Refresh,
    Repair,
    Send,
    Warn,
)
from rayqueue.client.consumer.core.fetcher import Fetcher
from rayqueue.client.consumer.core.readiness import Readiness
from rayqueue.client.consumer.fetch_link import FetchLink
from rayqueue.client.consumer.inbox import (
    Closed,
    CommittedCame,
    Event,
    Inbox,
    MetadataCame,
    OffsetsCame,
    Opened,
    Received,
    RepairEnded,
    WakeUp,
)
from rayqueue.client.consumer.layout import TopicLayout
from rayqueue.client.consumer.read_ahead import Ahead
from rayqueue.client.interrupts import Uninterrupted
from rayqueue.config.clients import ConsumerConfig
from rayqueue.errors import CorruptRecord, OffsetOutOfRange, RayQueueError, StorageError
from rayqueue.net.addresses import may_be_local_host
from rayqueue.protocol.batches import unpack_entries
from rayqueue.protocol.controller import Endpoint, MetadataResponse
from rayqueue.protocol.groups import CommittedOffset
from rayqueue.storage.mapped import MappedLog
from rayqueue.validation import validate

log = logging.getLogger("rayqueue.consumer")

_CLOSE_TIMEOUT_S = 2.0
# While the caller works on a mapped chunk of this size or more, the next one is checked.
_BULK_BYTES = 1 << 20


class OpenedRows(NamedTuple):
    """Opened records of the partition whose turn it is: rows [start, stop) of the run."""

    cursor: Cursor
    layout: TopicLayout
    run: Run
    start: int
    stop: int


class Engine:
    """Owns streams, mappings and the machine of one consumer. One thread at a time.

    Attributes:
        closed: nothing comes any more. A callback may close the consumer in the middle of a call.
    """

    def __init__(self, client: ClusterClient, config: ConsumerConfig) -> None:
        self.client = client
        self.config = config
        self.closed = False
        self.inbox = Inbox()
        self.machine = Fetcher(
            Limits(
                stream_bytes=config.fetch_max_bytes,
                partition_bytes=config.max_partition_fetch_bytes,
                reset=config.auto_offset_reset,
                mapped=config.mapped_reads,
                metadata_max_age_ms=config.metadata_max_age_ms,
                backoff_ms=lambda attempt: int(client.backoff(attempt) * 1000),
            )
        )
        # Weak: whoever keeps the engine must not keep the callbacks of a consumer that is forgotten.
        self.on_committed: WeakMethod[Callable[[int, list[CommittedOffset] | RayQueueError], None]] | None = None
        self.readiness = Readiness(config.fetch_min_bytes, config.fetch_max_wait_ms)
        self._cluster_id = ""
        self._timeout_s = config.request_timeout_ms / 1000
        self._streams: dict[Endpoint, FetchLink] = {}
        self._mapped: dict[Cursor, MappedLog] = {}
        self._layouts: dict[bytes, TopicLayout] = {}
        self._ahead = Ahead()

    # --- the loop ----------------------------------------------------------------------------------------------

    @staticmethod
    def now_ms() -> int:
        """The clock of all deadlines."""
        return time.monotonic_ns() // 1_000_000

    def turn(self) -> None:
        """Takes in what has happened, and does what follows from it. Never waits."""
        with Uninterrupted():  # an interrupt would lose events taken and not handled, and effects not performed
            for event in self.inbox.take():
                self._handle(event)
            self._perform_all()

    def perform(self) -> None:
        """Does what the machine's state asks for."""
        if self.machine.may_plan(self.now_ms()):  # to hold signals back costs more than to ask
            with Uninterrupted():
                self._perform_all()

    def _perform_all(self) -> None:
        if self.closed:
            return
        effects = self.machine.plan(self.now_ms(), time.time_ns() // 1_000_000)
        validate(self.machine)
        for effect in effects:
            self._perform(effect)

    def wait(self, timeout_s: float | None) -> None:
        """Sleeps until something happens, a deadline of the machine's comes, or time is out."""
        deadline_ms = earlier(self.machine.next_deadline_ms(), self.readiness.deadline_ms())
        if deadline_ms is not None:
            soonest = max(0.001, (deadline_ms - self.now_ms()) / 1000)
            timeout_s = soonest if timeout_s is None else min(timeout_s, soonest)
        self.inbox.wait(timeout_s)

    def _handle(self, event: Event) -> None:
        now = self.now_ms()
        match event:
            case Received(stream, endpoint, response, rows):
                if self._streams.get(endpoint) is stream:
                    for index, part in enumerate(response.parts):
                        data = rows[index] if index < len(rows) and part.entries else None
                        if data is None:
                            self.machine.on_part(endpoint, part, None, 0, now)
                        else:
                            chunk = LogChunk(data, unpack_entries(part.entries), self.config.check_crcs, size=part.cost)
                            self.machine.on_part(endpoint, part, chunk, chunk.size, now)
            case Opened(stream, endpoint, local):
                if self._streams.get(endpoint) is stream:
                    self.inbox.watch(stream)
                    self.machine.on_opened(endpoint, local)
            case Closed(stream, endpoint, error):
                if self._streams.get(endpoint) is stream:
                    del self._streams[endpoint]
                    self.machine.on_closed(endpoint, error)
            case MetadataCame(asked, answer):
                if isinstance(answer, RayQueueError):
                    self.machine.on_refresh_failed(answer, now)
                elif self.client.is_outdated(answer):  # `assign` has asked itself meanwhile
                    self.machine.on_outdated(now)
                else:
                    self._cluster_id = answer.cluster_id
                    self.learn(answer, asked)
            case OffsetsCame(number, answer):
                self.machine.on_offsets(number, answer if isinstance(answer, RayQueueError) else answer.results)
            case RepairEnded(repair, failure):
                self.machine.repairs.ended(repair, failure)
            case CommittedCame(number, committed):
                handler = None if self.on_committed is None else self.on_committed()
                if handler is not None:
                    handler(number, committed)
            case WakeUp():
                pass  # it only has the reader look around

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Send(endpoint, request):
                self._streams[endpoint].send(request)
            case Open(endpoint):
                self._streams[endpoint] = FetchLink(
                    self.client, endpoint, self.inbox, self.config.client_id, self._cluster_id, self._timeout_s
                )
            case Close(endpoint):
                self._streams.pop(endpoint).close()
            case Refresh():
                ask_metadata(self.client, effect, self.inbox)
            case LookUp():
                ask_offsets(self.client, effect, self.inbox, self._timeout_s)
            case Repair():
                ask_repair(self.client, effect, self.inbox)
            case DropMapping(cursor):
                mapped = self._mapped.pop(cursor, None)
                if mapped is not None:
                    mapped.close()
            case Warn(text):
                log.warning("%s", text)

    # --- topics ------------------------------------------------------------------------------------------------

    def learn(self, answer: MetadataResponse, asked: list[str] | None) -> None:
        """Takes in metadata of the topics `asked` for (None: all)."""
        local_hosts = [broker.host for broker in answer.brokers if may_be_local_host(broker.host)]
        self.machine.on_metadata(answer.topics, asked, answer.index, local_hosts, self.now_ms())

    def layout(self, cursor: Cursor) -> TopicLayout:
        """The columns of a cursor's topic."""
        found = self._layouts.get(cursor.topic_id)
        if found is None:
            info = self.machine.leaders.topics.get(cursor.topic)
            if info is None or info.topic_id != cursor.topic_id:
                info = self.client.topic(cursor.topic)
            found = self._layouts[cursor.topic_id] = TopicLayout(info)
        return found

    # --- records -----------------------------------------------------------------------------------------------

    def anything(self) -> bool:
        """Whether records may be handed out now (`fetch.min.bytes`)."""
        if self.readiness.passive:
            return bool(self.machine.ring)
        ready = self.machine.ring.ready()
        for cursor in ready:
            while cursor.mapping is not None and cursor.fetch_offset < cursor.high_watermark:
                if cursor.buffered >= self.readiness.min_bytes or self._read_mapped(cursor) is None:
                    break
        buffered = sum(cursor.buffered for cursor in ready)
        return self.readiness.check(buffered, self.now_ms())

    def open_next(
        self,
        stored: Callable[[TopicLayout], tuple[str, ...] | None],
        max_bytes: int,
        accept: Callable[[Cursor], bool] | None = None,
        records: bool = False,
    ) -> OpenedRows | None:
        """Opens the next records, of the partition whose turn it is.

        Args:
            stored: the columns to read of a topic; None for all.
            max_bytes: of messages to open, one batch at least.
            accept: leaves partitions out.
            records: records will do, no Arrow is needed.

        Raises:
            CorruptRecord: the next batch of the partition is damaged beyond repair; so it is until the user seeks.
        """
        ring = self.machine.ring
        while (cursor := ring.next(accept)) is not None:
            chunk = cursor.buffer[0] if cursor.buffer else self._read_mapped(cursor)
            if chunk is None or cursor.position is None:
                continue
            assert isinstance(chunk, LogChunk)
            layout = self.layout(cursor)
            try:
                plain = records and layout.plain
                run = chunk.run_at(cursor.position, layout.log_schema, stored(layout), max_bytes, plain)
            except CorruptRecord as error:
                self.machine.repairs.damaged(cursor, cursor.position, str(error), chunk.after_batch(cursor.position))
                if cursor.error is not None:
                    raise cursor.error from error
                continue
            if isinstance(run, int):
                self.machine.advance(cursor, run)
                continue
            if not records:
                self._read_ahead(cursor, chunk)
            end = run.next_offset if cursor.limit is None else min(run.next_offset, cursor.limit)
            start, stop = run.row_at(cursor.position), run.row_at(end)
            if start == stop:  # what was there has been compacted away
                self.machine.advance(cursor, end)
                continue
            return OpenedRows(cursor, layout, run, start, stop)
        return None

    def _read_ahead(self, cursor: Cursor, chunk: LogChunk) -> None:
        """While the caller works on a large mapped chunk, a thread checks the next one.

        Not for messages: their readers hold the interpreter's lock nearly all the time, so there is nothing to gain.
        """
        end = cursor.high_watermark if cursor.limit is None else min(cursor.limit, cursor.high_watermark)
        if chunk.size < _BULK_BYTES or len(cursor.buffer) > 1 or cursor.fetch_offset >= end:
            return
        following = self._read_mapped(cursor)
        if following is not None:
            self._ahead.check(following)

    def _read_mapped(self, cursor: Cursor) -> LogChunk | None:
        """Reads on in the mapped segments, up to the high watermark told; what fails goes on over the stream."""
        if cursor.mapping is None:
            return None
        mapped = self._mapped.get(cursor)
        if mapped is None:
            mapped = self._mapped[cursor] = MappedLog(*cursor.mapping)
        try:
            found = mapped.read(cursor.fetch_offset, self.config.max_partition_fetch_bytes, cursor.high_watermark)
        except OffsetOutOfRange:
            self.machine.unmap(cursor)  # deleted, or lost by this replica: on the stream the leader says which
            return None
        except (StorageError, CorruptRecord) as error:
            log.warning("reading on over the stream: %s", error)
            self.machine.unmap(cursor)
            return None
        if found is None:
            self.machine.unmap(cursor)
            return None
        chunk = LogChunk(found.data, unpack_entries(found.entries), self.config.check_crcs, entries_checked=True)
        cursor.accept(chunk, charged=False)
        return chunk

    def close(self) -> None:
        """Ends streams, mappings and connections."""
        self.closed = True
        streams, self._streams = list(self._streams.values()), {}
        for stream in streams:
            stream.close()
        for stream in streams:
            stream.join(_CLOSE_TIMEOUT_S)
        mapped, self._mapped = list(self._mapped.values()), {}
        for one in mapped:
            one.close()
        self._ahead.close()
        self.inbox.close()
        self.client.close()
