"""Sends the input of `topic produce`, and counts the outcomes. The memory is bounded for input of any length."""

from __future__ import annotations

import itertools
import marshal
import tempfile
from abc import ABC, abstractmethod
from array import array
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from rayqueue.cli import copied_partitions, output
from rayqueue.cli.input_parsers import ChunkConverter, InvalidRow, RecordOptions, StoredRows, parse_records
from rayqueue.cli.inputs import Chunk, LineChunk, Places
from rayqueue.client.producer.batches import BatchSlice
from rayqueue.client.producer.futures import BatchFuture, RecordFuture, slice_of_each_row, spans_of
from rayqueue.client.producer.topic import ProducerTopic
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.util.files import storage_errors
from rayqueue.errors import DeliveryTimeout, RayQueueError, RecordTooLarge, SchemaMismatch, SerializationError
from rayqueue.producer import InternalProducer

# The maximum number of unchecked futures. The producer's buffer limits the number of bytes.
MAX_PENDING = 100_000
# The maximum size of the unacknowledged lines that the command keeps for a typed topic.
MAX_PENDING_BYTES = 32 << 20


class _DeliveryFailed(Exception):
    """Ends the reading of the input. `Sender.finish` then counts the remaining outcomes."""


class Sender[Pending: "RecordFuture | SentLines"](ABC):
    """Sends the lines of the input until a delivery fails, and counts the outcomes.

    Attributes:
        written: The number of delivered records, by partition.
        failed: The number of failed sends. A send is one record, or one chunk of lines for a typed topic.
        error: The first delivery error.
    """

    def __init__(
        self, producer: InternalProducer, topic: str, schema: LogSchema, advance: Callable[[int], None]
    ) -> None:
        self.written: Counter[int] = Counter()
        self.failed = 0
        self.error: RayQueueError | None = None
        self._producer = producer
        self._topic = topic
        self._schema = schema  # The version at the start of the command.
        self._advance = advance
        self._shown_records = 0
        self._pending: deque[Pending] = deque()  # The sends that have not been counted, from oldest to newest.

    def send_all(self, inputs: Iterable[Iterator[Chunk]]) -> None:
        """Send the lines up to the end of the inputs or the first failed delivery, and wait for their outcomes."""
        try:
            with suppress(_DeliveryFailed):
                try:
                    for chunks in inputs:
                        for chunk in chunks:
                            self._send(chunk)
                        self._end_input()
                except RecordTooLarge, SchemaMismatch, SerializationError:
                    # The user will continue at the invalid line, so an earlier failure takes precedence.
                    self._collect(max_pending=0)
                    raise
            self._producer.flush()
        except DeliveryTimeout as stall:
            # Its advice is for a program that keeps its producer open.
            self.error = self.error or DeliveryTimeout(
                f"The command has stopped waiting for the cluster, and has given up the remaining lines. Some of them "
                f"may have been written. Run `rayqueue status`. The last error was: {stall.__cause__}"
            )
        self.finish(0)

    def check(self) -> bool:
        """Handle the outcomes that have arrived, update the progress, and return whether outcomes are missing.

        The call blocks if too many are missing, or if lines must be sent again. After a failed delivery, it raises an
        exception that passes through the reader of the input to `send_all`.
        """
        self._collect(MAX_PENDING)
        self._show_progress()
        return bool(self._pending)

    def finish(self, timeout: float) -> None:
        """Close the producer within `timeout` seconds, and count the remaining outcomes. No line is sent again."""
        self._producer.close(timeout)
        while self._pending:
            self._count(self._pending.popleft())
        self._show_progress()

    def report(self, as_json: bool) -> None:
        """Print the summary."""
        topic = self._topic
        total = self.written.total()
        if as_json:
            partitions = {str(partition): count for partition, count in sorted(self.written.items())}
            output.write_json({"topic": topic, "records": total, "partitions": partitions, "failed": self.failed})
        else:
            failed = f" {output.count_text(self.failed, 'send')} failed." if self.failed else ""
            output.info(f"Wrote {output.count_text(total, 'record')} to {topic}.{failed}")

    def _end_input(self) -> None:
        """Wait for the outcomes of one input, so that an error in the next one shows where to continue."""
        self._producer.flush()
        self._collect(max_pending=0)

    def _show_progress(self) -> None:
        total = self.written.total()
        self._advance(total - self._shown_records)
        self._shown_records = total

    def _count_failure(self, error: RayQueueError) -> None:
        self.failed += 1
        self.error = self.error or error

    @abstractmethod
    def _send(self, chunk: Chunk) -> None:
        """Pass the lines of a chunk to the producer."""

    @abstractmethod
    def _collect(self, max_pending: int) -> None:
        """Handle the completed sends, and wait until at most `max_pending` remain. A failure raises an exception."""

    @abstractmethod
    def _count(self, sent: Pending) -> None:
        """Wait for the outcome of a send, and count it."""


class RecordSender(Sender["RecordFuture"]):
    """Sends each line as a record of an untyped topic."""

    def __init__(
        self,
        producer: InternalProducer,
        topic: str,
        schema: LogSchema,
        advance: Callable[[int], None],
        options: RecordOptions,
    ) -> None:
        super().__init__(producer, topic, schema, advance)
        self._options = options

    def _send(self, chunk: Chunk) -> None:
        produce = self._producer.produce
        pending = self._pending
        target, _ = self._producer.call_core(self._producer.core.find_topic, self._topic)
        checks_partitions = self._options.checks_partitions(chunk, target)
        for number, record in parse_records(chunk, self._schema, self._options):
            if checks_partitions:
                copied_partitions.check_record(target, record, chunk.places.at(number))
            pending.append(
                produce(self._topic, record.value, record.key, record.partition, record.headers, record.timestamp)
            )
            # Checking a future costs as much as sending a record, so a long queue is checked only now and then.
            if len(pending) < 256 or len(pending) % 256 == 0:
                self._collect(MAX_PENDING - 256)

    def _collect(self, max_pending: int) -> None:
        while self._pending and (len(self._pending) > max_pending or self._pending[0].done()):
            self._count(self._pending[0])
            self._pending.popleft()
        if self.error is not None:
            raise _DeliveryFailed

    def _count(self, sent: RecordFuture) -> None:
        try:
            self.written[sent.result().partition] += 1
        except RayQueueError as error:
            if isinstance(error, DeliveryTimeout) and error.is_pending:
                raise
            self._count_failure(error)


class SentLines(NamedTuple):
    """Lines of one chunk that the producer has accepted for a typed topic.

    Attributes:
        schema: The version with which the lines were parsed.
        numbers: The number of the line for each row of `future`.
    """

    chunk: Chunk
    target: ProducerTopic
    schema: LogSchema
    numbers: array[int]
    future: BatchFuture

    def done(self) -> bool:
        """Return whether every line has its outcome."""
        return self.future.done()

    def outcomes(self) -> Iterator[tuple[int, BatchSlice]]:
        """Yield the number of each line together with the slice that has its outcome. The future must be done."""
        yield from zip(self.numbers, slice_of_each_row(self.future), strict=True)

    def is_outdated(self, error: RayQueueError) -> bool:
        """Return whether an error means that the lines were not written, and may fit the current schema."""
        return isinstance(error, SchemaMismatch) and self.target.schema.version > self.schema.version


class TableSender(Sender[SentLines]):
    """Sends each chunk of lines to a typed topic as a table.

    A leader rejects a table if a schema change has given a name another meaning, and the producer had not learned of
    it yet. The producer cannot convert that table again, because the parser has resolved its names. This class
    therefore keeps the lines until they are acknowledged, and parses the rejected ones again.

    All pending lines have one version of the schema. A leader that rejects one of them thus rejects the later ones too,
    and the lines of each partition keep their order. A line without a key can get another partition by round robin.
    """

    def __init__(
        self,
        producer: InternalProducer,
        topic: str,
        schema: LogSchema,
        advance: Callable[[int], None],
        converter: ChunkConverter,
    ) -> None:
        super().__init__(producer, topic, schema, advance)
        self._converter = converter
        self._pending_bytes = 0
        self._last_written_line = 0  # It covers only the sends that were pending when a leader rejected some lines.

    def send_all(self, inputs: Iterable[Iterator[Chunk]]) -> None:
        """Work like `Sender.send_all`. The output of `log dump` is checked to its end before any line is sent."""
        super().send_all(map(self._checked, inputs))

    def _end_input(self) -> None:
        super()._end_input()
        self._last_written_line = 0

    def _checked(self, chunks: Iterator[Chunk]) -> Iterator[Chunk]:
        first = next(chunks, None)
        if first is None:
            return
        chunks = itertools.chain([first], chunks)
        if not self._converter.starts_with_saved_record(first, self._schema):
            yield from chunks
            return
        with storage_errors("Failed to keep the input in a temporary file"), tempfile.TemporaryFile() as spool:
            count = 0
            for chunk in chunks:
                assert isinstance(chunk, LineChunk)
                try:
                    self._converter.parse(chunk, None, self._schema)
                except (SchemaMismatch, SerializationError) as error:
                    raise type(error)(f"{error} Nothing of this input was written.") from None
                marshal.dump((chunk.first, chunk.lines, chunk.time_formats), spool)
                count += 1
            spool.seek(0)
            for _ in range(count):
                number, lines, time_formats = marshal.load(spool)
                yield LineChunk(number, lines, first.format, first.places, time_formats)

    def _send(self, chunk: Chunk, selected: Collection[int] | None = None) -> None:
        """Send all lines of a chunk, or those with the selected numbers."""
        producer = self._producer
        while True:
            target, _ = producer.call_core(producer.core.find_topic, self._topic)
            schema = target.schema
            if self._pending and self._pending[-1].schema is not schema:
                self._collect(max_pending=0)
                continue
            advice = self._advice(chunk.places, chunk.first if selected is None else min(selected))
            try:
                parts = self._converter.convert(chunk, selected, target, schema)
            except InvalidRow as error:
                producer.refresh_topic(self._topic)  # A newer version may accept the line.
                if target.schema is schema:
                    raise SchemaMismatch(f"{chunk.places.at(error.number)}: {error} {advice}") from None
                continue
            except (RecordTooLarge, SchemaMismatch, SerializationError) as error:
                raise type(error)(f"{error} {advice}") from None
            if parts:
                self._append(chunk, parts, target, schema)
            return

    def _advice(self, places: Places, first: int) -> str:
        """Return where to continue after an invalid line, which prevents the lines from `first` on from being sent."""
        last = self._last_written_line
        if last < first:
            return f"Nothing was written from {places.at(first, is_capitalized=False)} on, so continue the input there."
        return (
            f"Because of a schema change, only some of the {places.unit.lower()}s {first} to {last} were written. "
            f"Compare them with the topic, and then continue the input after {places.at(last, is_capitalized=False)}."
        )

    def _append(self, chunk: Chunk, parts: list[StoredRows], target: ProducerTopic, schema: LogSchema) -> None:
        """Pass the converted rows of a chunk to the producer."""
        producer = self._producer
        numbers = array("q")
        tables = []
        for part in parts:
            producer.call_core(producer.core.find_topic, self._topic, part.partition)
            tables += producer.core.route_table(target, part.rows, part.partition)
            numbers.extend(part.numbers)
        future = producer.append_table(self._topic, tables)
        self._pending.append(SentLines(chunk, target, schema, numbers, future))
        self._pending_bytes += chunk.size

    def _collect(self, max_pending: int) -> None:
        while self._pending:
            must_wait = len(self._pending) > max_pending or self._pending_bytes > MAX_PENDING_BYTES
            oldest = self._pending[0]
            if not must_wait and not oldest.done():
                return
            if oldest.future.exception() is None:
                self._count(self._pending.popleft())
            else:
                self._send_rejected_lines()

    def _send_rejected_lines(self) -> None:
        """Wait for all outcomes, and then send the lines again that were rejected because of a schema change."""
        self._producer.flush()
        if not self._can_send_again():
            raise _DeliveryFailed
        rejected: list[tuple[Chunk, set[int]]] = []
        while self._pending:
            sent = self._pending.popleft()
            self._count_written(sent)
            failed = {number for number, piece in sent.outcomes() if piece.error is not None}
            self._last_written_line = max([self._last_written_line, *set(sent.numbers) - failed])
            if failed:
                rejected.append((sent.chunk, failed))
        self.failed += len(rejected)  # An invalid line or Ctrl-C can end the next loop.
        for chunk, numbers in rejected:
            self._send(chunk, numbers)
            self.failed -= 1

    def _can_send_again(self) -> bool:
        """Return whether all failed lines are outdated, and no partition has accepted a line after one of them."""
        partitions_with_gap = set()
        for sent in self._pending:
            for _, piece in sent.outcomes():
                if piece.error is None:
                    if piece.partition in partitions_with_gap:  # A second change has undone the first one.
                        return False
                elif sent.is_outdated(piece.error):
                    partitions_with_gap.add(piece.partition)
                else:
                    return False
        return True

    def _count(self, sent: SentLines) -> None:
        if (error := sent.future.exception()) is not None:
            self._count_failure(error)
        self._count_written(sent)

    def _count_written(self, sent: SentLines) -> None:
        """Count the acknowledged lines of a send that is no longer pending."""
        self._pending_bytes -= sent.chunk.size
        for piece, _, count in spans_of(sent.future):
            if piece.error is None:
                self.written[piece.partition] += count
