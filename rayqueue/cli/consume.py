"""The `rayqueue topic consume` command."""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from rayqueue.cli import output
from rayqueue.cli.offsets import Position, parse_position
from rayqueue.cli.options import ConnectionOptions, connection_options, parsed_by
from rayqueue.cli.record_options import decoding_options, template_option
from rayqueue.common.util.interrupts import deferred_interrupts
from rayqueue.common.util.progress import progress_bar
from rayqueue.errors import UnknownTopicOrPartition
from rayqueue.types import TopicPartition, Watermarks

if TYPE_CHECKING:
    import pyarrow as pa

    from rayqueue.cli.export_writers import LineWriter, TableWriter
    from rayqueue.cli.formatting import Template
    from rayqueue.consumer import Consumer
    from rayqueue.pipelines.datasets.connection import MetadataClient
    from rayqueue.pipelines.datasets.record_consumer import RecordConsumer

MAX_BATCH_RECORDS = 10_000


@click.command()
@click.argument("topics", nargs=-1, required=True, metavar="TOPIC...")
@click.option(
    "-o",
    "--offset",
    "position",
    default="start",
    show_default=True,
    metavar="POSITION",
    callback=parsed_by(parse_position),
    help="Where to start in each partition: start (earliest), end (latest), an offset (42), a number of records before "
    "the end (-10), a time ago (@-1h), an ISO 8601 time (@2026-01-31T12:00, local unless it has a zone), or Unix "
    "milliseconds (@1769860800000). With --group, only start and end are allowed, and they apply to partitions without "
    "a committed offset.",
)
@click.option(
    "-n", "--count", type=click.IntRange(min=0), metavar="N", help="Exit after this many records. Default: no limit."
)
@click.option(
    "-e", "--exit-at-end", is_flag=True, help="Exit at the current end of the topics instead of waiting for records."
)
@click.option(
    "-p",
    "--partition",
    "partitions",
    type=click.IntRange(min=0),
    multiple=True,
    metavar="N",
    help="Read only this partition. Can be repeated. Default: all partitions.",
)
@click.option(
    "-g",
    "--group",
    metavar="GROUP",
    help="Join this consumer group, resume from its committed offsets, and commit the records that were written. "
    "Default: no group.",
)
@click.option(
    "--isolation-level",
    type=click.Choice(["read_committed", "read_uncommitted"]),
    default="read_committed",
    show_default=True,
    help="With read_committed, the command skips aborted records, and a partition ends at its first open transaction. "
    "With read_uncommitted, it also prints the records of open and aborted transactions.",
)
@decoding_options
@template_option
@click.option("--json", "as_json", is_flag=True, help="Print each record with its metadata as one line of JSON.")
@click.option(
    "--output-file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="PATH",
    help="Write to this file. A further suffix .gz, .bz2, .zst, .lz4 or .xz compresses it. An existing file is an "
    "error unless you pass --force or --append. Default: standard output.",
)
@click.option(
    "--output-format",
    type=click.Choice(["text", "json", "csv", "tsv", "parquet"]),
    help="Format of the output. It must not contradict the name of the output file. Default: json for a .json, .jsonl "
    "or .ndjson file, parquet for a .parquet or .pq file, csv or tsv for a file with that suffix, and text otherwise.",
)
@click.option("--force", is_flag=True, help="Overwrite the output file if it exists.")
@click.option("--append", is_flag=True, help="Append to the output file if it exists. Only for text and json.")
@connection_options
def consume(
    topics: tuple[str, ...],
    position: Position,
    count: int | None,
    exit_at_end: bool,
    partitions: tuple[int, ...],
    group: str | None,
    isolation_level: str,
    decoding: dict[str, Any],
    template: Template | None,
    as_json: bool,
    output_file: Path | None,
    output_format: str | None,
    force: bool,
    append: bool,
    connection: ConnectionOptions,
) -> None:
    """Print the records of one or more topics.

    The command reads from the start of each topic and then waits for new records until you press Ctrl-C. It prints the
    value of each record on its own line. The value of a typed topic, and a value that --value-format decodes, is a JSON
    object of its columns, or the original bytes of a rescued record. --json and Parquet also keep keys, headers and
    tombstones. With --value-format registry, --json also prints the type of each value and the id of its schema.

    On a terminal, the control characters of a record are escaped. A pipe or a file gets the exact bytes.

    In CSV and TSV, a text that a spreadsheet could run as a formula gets an apostrophe.

    A Parquet, CSV or TSV file has one schema. If the topic's schema changes, the export continues in a further file,
    such as flights.2.parquet.

    Examples:

    \b
        rayqueue topic consume clicks -e
        rayqueue topic consume clicks orders -o end -f '%t %p %o %k %v\\n'
        rayqueue topic consume clicks -o @-1h -n 5 --json
        rayqueue topic consume clicks -g stats
        rayqueue topic consume orders -e --value-format registry
        rayqueue topic consume flights -e --output-file flights.parquet
    """
    if output_file in (Path("-"), Path("/dev/stdout")):
        output_file = None
    if as_json and output_format not in (None, "json"):
        raise click.UsageError(f"--json cannot be used with --output-format {output_format}.")

    from rayqueue.cli.export_formats import TABLE_FORMATS, choose_format
    from rayqueue.cli.export_writers import LineWriter, TableWriter

    export = choose_format("json" if as_json else output_format, output_file, template is not None)
    output_format = export.name
    writes_tables = output_format in TABLE_FORMATS
    if writes_tables and _is_terminal(output_file):
        raise click.UsageError(f"Cannot write {output_format} to a terminal. Pass a file to --output-file.")
    mode = _choose_file_mode(output_file, writes_tables, force, append, commits=group is not None)
    if group is not None and partitions:
        raise click.UsageError("--partition cannot be used with --group, because the group assigns the partitions.")
    if group is not None and position.kind not in ("start", "end"):
        raise click.UsageError(
            "With --group, --offset must be start or end. Use 'rayqueue group seek' to move a group."
        )
    settings = connection.settings()

    from rayqueue.cli.formatting import choose_formatter
    from rayqueue.client.consumer.options import NEAREST_OFFSET
    from rayqueue.client.conversion.record_layout import RecordLayout, RecordLayoutWithTypes
    from rayqueue.common.config.clients import AdminConfig
    from rayqueue.pipelines.datasets.connection import MetadataClient
    from rayqueue.pipelines.datasets.record_consumer import RecordConsumer

    consumer_settings = {**settings, **decoding, "client.id": "rayqueue-cli", "isolation.level": isolation_level}
    consumer_settings["auto.offset.reset"] = {"start": "earliest", "end": "latest"}.get(position.kind, "none")
    # A reader that has started at the end continues at the oldest record if retention overtakes it.
    out_of_range_reset = NEAREST_OFFSET if position.kind == "end" else None
    # Lines are committed as they are written. A table gets its name when it is closed, so it is committed then.
    commit_on_close = group is not None and writes_tables
    if group is not None:
        consumer_settings |= {"group.id": group, "enable.auto.commit": not commit_on_close}

    with ExitStack() as stack:
        layout = RecordLayoutWithTypes if output_format == "json" else RecordLayout
        consumer = RecordConsumer(consumer_settings, layout, out_of_range_reset)
        stack.enter_context(consumer)
        consumer.subscribe(list(dict.fromkeys(topics)))
        available = None if group is not None else _seek(consumer, partitions, position)

        # The file is opened only now, so that a mistyped topic does not create or truncate it.
        writer: LineWriter | TableWriter
        if writes_tables:
            with closing(MetadataClient(AdminConfig.parse(settings))) as client:
                writer = TableWriter(output_file, export, force, _table_schema(client, topics[0]))
        else:
            formatter = choose_formatter(template, output_format == "json", _is_terminal(output_file))
            writer = LineWriter(output_file, mode, export.compression, formatter, group is not None)

        if available == 0 and not exit_at_end and count != 0 and sys.stderr.isatty():
            output.info("Waiting for records. Press Ctrl-C to exit.")
        limits = [limit for limit in (count, available if exit_at_end else None) if limit is not None]
        with progress_bar("Consuming", min(limits, default=None), enabled=output_file is not None) as advance:
            written = _copy(consumer, _read(consumer, count, exit_at_end), writer, advance, commit_on_close)
        if group is not None and written:
            consumer.commit()  # Unlike the commit on close, this one reports a failure.
    if output_file is not None:
        paths = writer.paths if isinstance(writer, TableWriter) else [output_file]
        output.info(f"Wrote {output.count_text(written, 'record')} to {', '.join(map(str, paths))}.")


def _choose_file_mode(path: Path | None, writes_tables: bool, force: bool, append: bool, commits: bool) -> str:
    """Return the mode in which to open the output file."""
    from rayqueue.cli.export_writers import is_stream

    if force and append:
        raise click.UsageError("--force cannot be used with --append.")
    if path is None and (force or append):
        raise click.UsageError("--force and --append require --output-file.")
    if append and writes_tables:
        raise click.UsageError("Cannot append to a Parquet, CSV or TSV file. Write a new file instead.")
    if append or path is None or is_stream(path):
        return "ab"
    alternative = "" if writes_tables else ", or pass --append to add to it"
    if commits and path.exists() and path.stat().st_size:
        raise click.UsageError(
            f"{path} may contain records that the group has committed and will not read again. "
            f"Choose a new file name{alternative}."
        )
    if path.exists() and not force:
        raise click.UsageError(f"{path} already exists. Pass --force to overwrite it{alternative}.")
    if not path.parent.is_dir():
        raise click.UsageError(f"The directory {path.parent} does not exist.")
    return "wb" if force else "xb"


def _is_terminal(path: Path | None) -> bool:
    """Return whether the output is a terminal. `None` is standard output."""
    if path is None:
        return output.stdout().isatty()
    if not path.is_char_device():
        return False
    with path.open("ab", buffering=0) as device:
        return device.isatty()


def _table_schema(client: MetadataClient, topic: str) -> pa.Schema:
    """Return the schema of the tables that a consumer returns for a topic. A pattern gets the untyped schema."""
    from rayqueue.client.conversion.record_layout import RecordLayout
    from rayqueue.client.conversion.tables import DEFAULT_TABLE_SCHEMA

    return DEFAULT_TABLE_SCHEMA if topic.startswith("^") else RecordLayout(client.topic(topic)).table_schema


def _seek(consumer: RecordConsumer, partitions: tuple[int, ...], position: Position) -> int:
    """Move a subscribed consumer to the position, and return the number of records from there to the current end.

    A consumer that reads whole topics from the start or the end stays subscribed, so it also finds new partitions.

    Raises:
        UnknownTopicOrPartition: A topic lacks one of the requested partitions.
        OffsetOutOfRange: No partition has the requested offset.
    """
    selected = consumer.assignment()
    if partitions:
        for topic in {tp.topic for tp in selected}:
            last = max(tp.partition for tp in selected if tp.topic == topic)
            if max(partitions) > last:
                raise UnknownTopicOrPartition(
                    f"Topic {topic!r} has no partition {max(partitions)}. Its partitions are 0 to {last}."
                )
        selected = [tp for tp in selected if tp.partition in partitions]
    watermarks = {tp: consumer.get_watermark_offsets(tp) for tp in selected}
    offsets = position.resolve(watermarks)
    if position.kind == "time":
        matches = consumer.offsets_for_times(dict.fromkeys(selected, position.value))
        offsets |= {tp: match.offset for tp, match in matches.items() if match is not None}
    elif position.kind == "last":
        offsets = {tp: _last_records(consumer, tp, marks, position.value) for tp, marks in watermarks.items()}
    if partitions or position.kind not in ("start", "end"):
        consumer.assign([TopicPartition(tp.topic, tp.partition, offset) for tp, offset in offsets.items()])
    return sum(consumer.lag().values())


def _last_records(consumer: RecordConsumer, partition: TopicPartition, marks: Watermarks, count: int) -> int:
    """Return the offset from which a partition has `count` records. Markers and aborted records also take offsets."""

    def has_enough(distance: int) -> bool:
        start = marks.high - distance
        return start <= marks.low or consumer.count_records(partition, start, marks.high) >= count

    shortest = longest = count
    while not has_enough(longest):
        shortest = longest + 1
        longest = 2 * longest
    distance = shortest + bisect_left(range(shortest, longest), True, key=has_enough)
    return max(marks.low, marks.high - distance)


def _read(consumer: Consumer, count: int | None, exit_at_end: bool) -> Iterator[pa.Table]:
    """Yield tables of records until `count` records are read or, with `exit_at_end`, until the end is reached."""
    stop_at: Any = "latest" if exit_at_end else None
    if count is None:
        yield from consumer.iter_batches(max_records=MAX_BATCH_RECORDS, stop_at=stop_at)
        return
    while count > 0:
        # A group member commits every record that it receives, so it must not receive more than it writes.
        table = next(consumer.iter_batches(max_records=min(MAX_BATCH_RECORDS, count), stop_at=stop_at), None)
        if table is None:
            return
        yield table
        count -= table.num_rows


def _copy(
    consumer: Consumer,
    tables: Iterator[pa.Table],
    writer: LineWriter | TableWriter,
    advance: Callable[[int], None],
    commit_on_interrupt: bool,
) -> int:
    """Write all tables, close the writer, and return the number of records.

    After Ctrl-C or SIGTERM the output is closed normally. With `commit_on_interrupt`, the records that it contains are
    then committed. The consumer's own positions can be one table further, so they are not used.
    """
    written = 0
    next_offsets: dict[TopicPartition, int] = {}
    try:
        for table in tables:
            if commit_on_interrupt:
                with deferred_interrupts():
                    writer.write(table)
                    next_offsets |= _next_offsets(table)
            else:
                writer.write(table)
            written += table.num_rows
            advance(table.num_rows)
        with deferred_interrupts():
            writer.close()
    except KeyboardInterrupt, SystemExit:
        with deferred_interrupts():
            writer.close(interrupted=True)
        if next_offsets and (owned := {tp: next_offsets[tp] for tp in consumer.assignment() if tp in next_offsets}):
            consumer.commit(offsets=owned)
        raise
    except BaseException:
        writer.abort()
        raise
    return written


def _next_offsets(table: pa.Table) -> dict[TopicPartition, int]:
    """Return the offset after the last record of each partition in the table."""
    positions = table.select([0, 1, 2]).rename_columns(["topic", "partition", "offset"]).unify_dictionaries()
    last = positions.group_by(["topic", "partition"]).aggregate([("offset", "max")]).to_pylist()
    return {TopicPartition(row["topic"], row["partition"]): row["offset_max"] + 1 for row in last}
