"""The `rayqueue topic produce` command. It uses a bounded amount of memory for input of any length."""

from __future__ import annotations

import os
import shlex
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import TYPE_CHECKING

import click

from rayqueue._internal.progress import progress_bar
from rayqueue.cli import output
from rayqueue.cli.input_lines import Chunk, read_json_lines, read_lines, read_text_lines, split_lines
from rayqueue.cli.options import ConnectionOptions, connection_options, parsed_by, unescape
from rayqueue.errors import RayQueueError, SchemaMismatch, SerializationError

if TYPE_CHECKING:
    from rayqueue.client.producer.futures import BatchFuture, RecordFuture
    from rayqueue.format.schema.log_schema import LogSchema
    from rayqueue.producer import InternalProducer
    from rayqueue.record_text.input_records import InputRecord

# How long to wait for the records that were already sent, after an error or Ctrl-C.
CLOSE_TIMEOUT_S = 5.0
# The maximum number of unchecked futures. The producer's buffer limits the number of bytes.
MAX_PENDING = 100_000

Headers = list[tuple[str, bytes | None]]


def _parse_header(text: str) -> tuple[str, bytes]:
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise click.BadParameter(f"Expected NAME=VALUE, got {text!r}.")
    return name, os.fsencode(value)


# Extra arguments are allowed so that the command can explain where records come from.
@click.command(context_settings={"allow_extra_args": True})
@click.argument("topic")
@click.option(
    "-k",
    "--key",
    metavar="KEY",
    callback=parsed_by(os.fsencode),
    help="Key for every record for which the input has none. Default: no key.",
)
@click.option(
    "-K",
    "--key-separator",
    metavar="SEP",
    callback=parsed_by(unescape),
    help=r"Split each line into key and value at the first SEP. Escapes such as \t are accepted. Default: the whole "
    "line is the value.",
)
@click.option(
    "-H",
    "--header",
    "headers",
    multiple=True,
    metavar="NAME=VALUE",
    callback=lambda context, parameter, values: [_parse_header(value) for value in values],
    help="Add this header to every record. Can be repeated.",
)
@click.option(
    "-p",
    "--partition",
    type=click.IntRange(min=0),
    metavar="N",
    help="Send every record to this partition. Default: the topic's partitioner chooses.",
)
@click.option(
    "--input-format",
    type=click.Choice(["lines", "json"]),
    default="lines",
    show_default=True,
    help="Format of the input. With lines, each line is a value. With json, each line is an object with the fields "
    "value, key, headers, partition and timestamp, as printed by 'topic consume --json'.",
)
@click.option(
    "--acks",
    type=click.Choice(["all", "1", "0"]),
    default="all",
    show_default=True,
    help="Acknowledgements to wait for: all in-sync replicas, only the leader (1), or none (0).",
)
@click.option(
    "--compression",
    type=click.Choice(["none", "lz4", "zstd"]),
    default="none",
    show_default=True,
    help="Compression codec for record batches.",
)
@click.option("-q", "--quiet", is_flag=True, help="Do not print the summary unless there is an error.")
@click.option("--json", "as_json", is_flag=True, help="Print the summary as JSON on standard output.")
@connection_options
def produce(
    topic: str,
    key: bytes | None,
    key_separator: bytes | None,
    headers: Headers,
    partition: int | None,
    input_format: str,
    acks: str,
    compression: str,
    quiet: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Write each line of standard input to a topic as a record.

    For a typed topic, a value is a JSON object with the topic's columns. It can use the former names of fields. A line
    can also be a record as printed by 'topic consume --json', whose partition applies only with --input-format json.
    JSON objects can also be indented or be the items of an array, and their text can start with a byte order mark.
    The command stops at the first invalid line and reports how many records it has written.

    Examples:

    \b
        echo hello | rayqueue topic produce clicks -k user1 -H source=web
        printf 'user1:login\\nuser2:logout\\n' | rayqueue topic produce clicks -K :
        rayqueue topic produce flights < flights.jsonl
        rayqueue topic consume a -e --json | rayqueue topic produce b --input-format json
    """
    if extra := click.get_current_context().args:
        raise click.UsageError(
            f"Unexpected argument {extra[0]!r}. Records are read from standard input, as in: "
            f"echo {shlex.quote(' '.join(extra))} | rayqueue topic produce {topic}"
        )
    if key_separator == b"":
        raise click.UsageError("--key-separator must not be empty.")
    if key_separator and input_format == "json":
        raise click.UsageError("--key-separator cannot be used with --input-format json.")
    settings = connection.settings()

    from rayqueue.client.network.metadata import unknown_partition
    from rayqueue.config.clients import AdminConfig
    from rayqueue.data.connection import MetadataClient
    from rayqueue.format.schema.log_schema import LogSchema
    from rayqueue.producer import InternalProducer

    with closing(MetadataClient(AdminConfig.parse(settings))) as client:
        metadata = client.topic(topic, auto_create=True)
    if partition is not None and not 0 <= partition < len(metadata.partitions):
        raise unknown_partition(metadata, partition)  # Fail before reading any input.
    schema = LogSchema(metadata.schema)

    stdin = sys.stdin.buffer
    if stdin.isatty() and not quiet:
        output.info("Type one record per line. Press Ctrl-D to finish.")
    producer = InternalProducer(
        {**settings, "client.id": "rayqueue-cli", "acks": acks, "compression.type": compression, "linger.ms": 5}
    )
    futures: Iterator[RecordFuture | BatchFuture]
    parser = LineParser(schema, input_format == "json", key, key_separator, headers, partition)
    if schema.typed:
        chunks = read_text_lines(stdin) if key_separator else read_json_lines(stdin)
        is_lenient = metadata.configs.get("schema.validation") == "lenient"
        futures = _send_tables(producer, topic, chunks, parser, is_lenient)
    else:
        chunks = read_json_lines(stdin) if input_format == "json" else read_lines(stdin)
        futures = _send_records(producer, topic, chunks, parser)

    with progress_bar("Producing", None, enabled=not stdin.isatty() and not quiet) as advance:
        deliveries = DeliveryTracker(advance)
        try:
            deliveries.track(futures)
            producer.flush()
            deliveries.collect(max_pending=0)
        except BaseException:
            producer.flush(timeout=CLOSE_TIMEOUT_S)
            deliveries.collect(max_pending=MAX_PENDING + 1)
            if as_json or deliveries.written:
                deliveries.report(topic, as_json)
            raise
        finally:
            producer.close(timeout=CLOSE_TIMEOUT_S)
    if as_json or not quiet or deliveries.error is not None:
        deliveries.report(topic, as_json)
    if deliveries.error is not None:
        raise deliveries.error


class DeliveryTracker:
    """Counts delivered records and keeps the first delivery error.

    Attributes:
        written: The number of delivered records, by partition.
        failed: The number of failed sends. A send is one record, or one batch of rows for a typed topic.
        error: The first delivery error.
    """

    def __init__(self, advance: Callable[[int], None]) -> None:
        self._advance = advance
        self._pending: deque[RecordFuture | BatchFuture] = deque()
        self.written: Counter[int] = Counter()
        self.failed = 0
        self.error: RayQueueError | None = None

    def track(self, futures: Iterable[RecordFuture | BatchFuture]) -> None:
        """Take futures from the iterable until it ends or a delivery fails."""
        for future in futures:
            self._pending.append(future)
            # Checking a future costs as much as sending a record, so a long queue is checked only now and then.
            if len(self._pending) < 256 or len(self._pending) % 256 == 0:
                self.collect(MAX_PENDING - 256)
                if self.error is not None:
                    return

    def collect(self, max_pending: int) -> None:
        """Count the completed futures, and wait until at most `max_pending` remain."""
        delivered = 0
        while self._pending and (len(self._pending) > max_pending or self._pending[0].done()):
            try:
                result = self._pending.popleft().result()
            except RayQueueError as error:
                self.failed += 1
                self.error = self.error or error
                continue
            for partition, _, count in result if isinstance(result, list) else [(result.partition, result.offset, 1)]:
                self.written[partition] += count
                delivered += count
        if delivered:
            self._advance(delivered)

    def report(self, topic: str, as_json: bool) -> None:
        """Print the summary."""
        total = sum(self.written.values())
        if as_json:
            partitions = {str(partition): count for partition, count in sorted(self.written.items())}
            output.write_json({"topic": topic, "records": total, "partitions": partitions, "failed": self.failed})
        else:
            failed = f" {output.count_text(self.failed, 'send')} failed." if self.failed else ""
            output.info(f"Wrote {output.count_text(total, 'record')} to {topic}.{failed}")


class LineParser:
    """Converts lines of input to records, and applies the command's options to them.

    Attributes:
        schema: The version of the topic's schema, whose columns distinguish a plain value from a printed record.
    """

    def __init__(
        self,
        schema: LogSchema,
        is_json: bool,
        key: bytes | None,
        separator: bytes | None,
        headers: Headers,
        partition: int | None,
    ) -> None:
        self.schema = schema
        self._is_json = is_json
        self._key = key
        self._separator = separator
        self._headers = headers or None
        self._partition = partition

    def parse(self, first: int, data: bytes, unit: str = "Line") -> Iterator[tuple[int, InputRecord]]:
        """Yield the number and the record of each line of a `Chunk`. Empty lines are skipped if the values are JSON.

        Raises:
            SerializationError: A line lacks the key separator, or is not a valid record.
        """
        from rayqueue.cli.json_input import is_record, parse_record
        from rayqueue.record_text.input_records import InputRecord

        schema = self.schema
        separator = self._separator
        columns = {*schema.declared, *schema.root.former_names}
        for number, line in split_lines(first, data):
            if (schema.typed or self._is_json) and not line.strip():
                continue
            if self._is_json or (schema.typed and not separator and is_record(line, columns)):
                record = parse_record(line, f"{unit} {number}", schema.typed)
                record.key = self._key if record.key is None else record.key
                record.headers = [*(record.headers or ()), *(self._headers or ())] or None
                if self._partition is not None or not self._is_json:
                    record.partition = self._partition
            elif separator and separator in line:
                key, value = line.split(separator, 1)
                record = InputRecord(value, key, self._headers, self._partition)
            elif separator and self._key is None:
                raise SerializationError(
                    f"Line {number} does not contain the key separator {os.fsdecode(separator)!r}. "
                    "Pass --key to set a key for such lines."
                )
            else:
                record = InputRecord(line, self._key, self._headers, self._partition)
            yield number, record


def _send_records(
    producer: InternalProducer, topic: str, chunks: Iterable[Chunk], parser: LineParser
) -> Iterator[RecordFuture]:
    for chunk in chunks:
        for _, record in parser.parse(*chunk):
            yield producer.produce(topic, record.value, record.key, record.partition, record.headers, record.timestamp)


def _parse_chunk(parser: LineParser, chunk: Chunk, advice: str) -> dict[int, InputRecord]:
    try:
        return dict(parser.parse(*chunk))
    except SerializationError as error:
        raise SerializationError(f"{error} {advice}") from None


def _send_tables(
    producer: InternalProducer, topic: str, chunks: Iterable[Chunk], parser: LineParser, is_lenient: bool
) -> Iterator[BatchFuture]:
    """Send each chunk of lines as a table. If a line does not match the schema, a newer version may accept it.

    An invalid line prevents its whole chunk from being sent, so the error names the line at which to continue.
    """
    from rayqueue.format.json.json_columns import InvalidJson
    from rayqueue.record_text.input_records import RecordConverter

    core = producer.core
    converter = RecordConverter(parser.schema)
    for chunk in chunks:
        advice = f"Nothing was written from {chunk.unit.lower()} {chunk.first} on, so continue the input there."
        while True:
            target, _ = producer.call_core(core.find_topic, topic)
            schema = parser.schema = target.schema
            if schema is not converter.schema:
                converter = RecordConverter(schema)
            lines = _parse_chunk(parser, chunk, advice)
            if not lines:
                break
            records = [record if is_lenient else record.original() for record in lines.values()]
            try:
                table = converter.to_table(records)
            except InvalidJson as error:
                producer.refresh_topic(topic)
                if target.schema is schema:
                    raise SchemaMismatch(f"{chunk.unit} {list(lines)[error.index]}: {error} {advice}") from None
                continue
            rows: defaultdict[int | None, list[int]] = defaultdict(list)
            for index, record in enumerate(records):
                rows[record.partition].append(index)
            for partition, indices in rows.items():
                producer.call_core(core.find_topic, topic, partition)
                stored = target.convert_parsed(table if len(rows) == 1 else table.take(indices), schema)
                yield producer.append_table(topic, core.route_table(target, stored, partition))
            break
