"""The `rayqueue topic produce` command. It uses a bounded amount of memory for input of any length."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from rayqueue.cli import output
from rayqueue.cli.options import (
    ConnectionOptions,
    connection_options,
    input_format_option,
    parsed_by,
    reader_option,
    unescape,
)
from rayqueue.common.util.commands import advised, command_line, quote
from rayqueue.common.util.progress import progress_bar
from rayqueue.errors import UnknownTopicOrPartition

if TYPE_CHECKING:
    from rayqueue.cli.inputs import Chunk, Input
    from rayqueue.common.protocol.controller import TopicInfo

# How long to wait for the records that were already sent, after an error or Ctrl-C.
CLOSE_TIMEOUT_S = 5.0


def _parse_header(text: str) -> tuple[str, bytes]:
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise click.BadParameter(f"Expected NAME=VALUE, got {text!r}.")
    return name, os.fsencode(value)


@click.command()
@click.argument("topic")
@click.argument("files", nargs=-1, metavar="[FILE]...")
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
    "--keep-partitions/--repartition",
    "keeps_partitions",
    default=None,
    help="With --input-format json, keep the partition of each record, or let the topic's partitioner choose. "
    "Default: keep it, but stop if a compacted topic routes the record's key to another partition.",
)
@input_format_option(
    "Format of the input. With lines, each line of text is a value. With raw, the bytes up to each LF are a value, "
    "without any conversion. With json, each object has the fields value, key, headers, partition and timestamp, as "
    "printed by 'topic consume --json'. With jsonl, each object is a value. csv, tsv and parquet need a typed topic. "
    "Default: the file's suffix decides, or else lines. The suffix .json means jsonl.",
    "lines",
    "raw",
    "json",
)
@reader_option
@click.option("--columns", metavar="A,B", help="Read only these columns of CSV, TSV or Parquet. Default: all columns.")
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
    files: tuple[str, ...],
    key: bytes | None,
    key_separator: bytes | None,
    headers: list[tuple[str, bytes | None]],
    partition: int | None,
    keeps_partitions: bool | None,
    input_format: str | None,
    reader_options: dict[str, Any],
    columns: str | None,
    acks: str,
    compression: str,
    quiet: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Write the lines or rows of files, or of standard input, to a topic as records.

    The command reads files as 'ingest files' does. Text can be compressed, and can have a byte order mark and CRLF.

    For a typed topic, a value is a JSON object with the topic's columns. It can use the former names of fields. A line
    can also be a record as printed by 'topic consume --json', whose partition applies only with --input-format json.
    A record from 'log dump --json' is converted from its schema version, so its columns keep their meaning.
    JSON objects can also be indented or be the items of an array.
    The command stops at the first invalid line and reports how many records it has written.

    Examples:

    \b
        echo hello | rayqueue topic produce clicks -k user1 -H source=web
        printf 'user1:login\\nuser2:logout\\n' | rayqueue topic produce clicks -K :
        rayqueue topic produce flights january.csv february.jsonl.gz
        rayqueue topic consume a -e --json | rayqueue topic produce b --input-format json
    """
    for file in files:
        if file != "-" and not os.path.exists(file):
            raise click.UsageError(
                f"The file {file!r} does not exist. To send this text as a record, run: "
                f"echo {quote(file)} | {command_line('rayqueue topic produce', topic)}"
            )
        if os.path.isdir(file):
            raise click.UsageError(f"{file} is a directory. Pass its files, or use 'rayqueue ingest files'.")
    if key_separator == b"":
        raise click.UsageError("--key-separator must not be empty.")

    from rayqueue.cli.input_parsers import ChunkConverter, RecordOptions, needs_typed_topic
    from rayqueue.cli.inputs import Input
    from rayqueue.cli.senders import RecordSender, Sender, TableSender
    from rayqueue.client.network.metadata import unknown_partition
    from rayqueue.client.record_text.saved_records import SavedRecords
    from rayqueue.common.config.clients import AdminConfig
    from rayqueue.common.format.schema.log_schema import LogSchema
    from rayqueue.pipelines.datasets.connection import MetadataClient
    from rayqueue.producer import InternalProducer

    selected = None if columns is None else columns.split(",")
    inputs = [Input.choose(file, input_format, reader_options, selected) for file in files or ["-"]]
    for source in inputs:
        if key_separator and source.format not in ("lines", "raw"):
            raise click.UsageError(
                f"--key-separator needs --input-format lines or raw, but the format of {source.name} is "
                f"{source.format}."
            )
    settings = connection.settings()

    def find_topic(name: str, auto_create: bool = False) -> TopicInfo:
        with closing(MetadataClient(AdminConfig.parse(settings))) as client:
            return client.topic(name, auto_create=auto_create)

    table = next((source for source in inputs if source.has_columns), None)
    try:
        metadata = find_topic(topic, auto_create=table is None)  # Such a topic would be untyped.
    except UnknownTopicOrPartition:
        if table is None:
            raise
        command = advised("topic create", topic, infer_schema=table.path or "FILE")
        raise UnknownTopicOrPartition(f"Topic {topic!r} does not exist. To create it, run {command}.") from None
    if partition is not None and not 0 <= partition < len(metadata.partitions):
        raise unknown_partition(metadata, partition)  # Fail before reading any input.
    schema = LogSchema(metadata.schema)
    if schema.typed and not key_separator:
        inputs = [replace(source, format="jsonl") if source.format == "lines" else source for source in inputs]
    for source in inputs:
        source.check()
        if not schema.typed and source.format in ("csv", "tsv"):  # Parquet can be the export of an untyped topic.
            raise needs_typed_topic(source.name, source.format)

    is_interactive = any(source.path is None for source in inputs) and sys.stdin.isatty()
    if is_interactive and not quiet:
        output.info("Type one record per line. Press Ctrl-D to finish.")
    producer = InternalProducer(
        {**settings, "client.id": "rayqueue-cli", "acks": acks, "compression.type": compression, "linger.ms": 5}
    )
    options = RecordOptions(key, key_separator, headers or None, partition, keeps_partitions)
    with progress_bar("Producing", None, enabled=not is_interactive and not quiet) as advance:
        sender: Sender[Any]
        if schema.typed:
            is_lenient = metadata.configs.get("schema.validation") == "lenient"
            converter = ChunkConverter(options, is_lenient, SavedRecords(metadata, find_topic))
            sender = TableSender(producer, topic, schema, advance, converter)
        else:
            sender = RecordSender(producer, topic, schema, advance, options)

        def read(source: Input) -> Iterator[Chunk]:
            with source.open() as stream:
                yield from source.chunks(stream, schema, sender.check)

        try:
            sender.send_all(map(read, inputs))
        except BaseException:
            sender.finish(CLOSE_TIMEOUT_S)
            if as_json or sender.written or sender.failed:
                sender.report(as_json)
            raise
    if as_json or not quiet or sender.error is not None:
        sender.report(as_json)
    if sender.error is not None:
        raise sender.error
