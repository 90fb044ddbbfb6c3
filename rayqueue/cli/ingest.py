"""The `rayqueue ingest` commands, which deploy sources, and list and retry the files of one."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import wraps
from typing import TYPE_CHECKING, Any, get_args

import click

from rayqueue.cli import output
from rayqueue.cli.options import (
    ConnectionOptions,
    DurationType,
    confirm,
    connection_options,
    json_option,
    reader_option,
    yes_option,
)
from rayqueue.common.config.settings import size_text
from rayqueue.common.text.control_characters import printable
from rayqueue.common.util.commands import advised
from rayqueue.common.util.dependencies import RAY
from rayqueue.common.util.text_files import decode_text

if TYPE_CHECKING:
    from rayqueue.common.health.stages import StageStatus
    from rayqueue.pipelines.stages.api import Stage

# The progress goes to a log file at this interval, and to a terminal with each status.
LOG_INTERVAL_S = 10.0
MAX_ERROR_CHARACTERS = 400
# A file of Kafka settings often has those of the schema registry too.
_REGISTRY_PREFIXES = ("schema.registry.", "basic.auth.")


@click.group("ingest")
def ingest_commands() -> None:
    """Write files or a Kafka topic to a topic, continuously and exactly once.

    A source is a stage, so 'rayqueue stage' shows, scales, stops and deletes it.
    """


@dataclass(frozen=True)
class _Deployment:
    """The options that both kinds of sources have."""

    name: str | None
    once: bool
    columns: str | None
    add_columns: bool
    dead_letter_topic: str | None
    concurrency: int
    as_json: bool
    connection: ConnectionOptions


def _deployment_options(command: Callable[..., None]) -> Callable[..., None]:
    @click.option(
        "--source-name",
        "source_name",
        metavar="NAME",
        help="Name of the source, under which it stores its position. The default is TOPIC.source.",
    )
    @click.option(
        "--once",
        is_flag=True,
        help="Show the progress, and stop the source when it has written the input that exists now. The exit status is "
        "1 if a part of the input has failed. Without this option, the source keeps running in the Ray cluster.",
    )
    @click.option("--columns", metavar="A,B", help="Top-level fields to read. The source ignores all others.")
    @click.option(
        "--add-columns", is_flag=True, help="Add the columns that the topic lacks. Otherwise their input fails."
    )
    @click.option(
        "--dead-letter-topic",
        metavar="TOPIC",
        help="Topic for the input that cannot be written. Without it, the source stops at such input.",
    )
    @click.option("--concurrency", type=click.IntRange(min=1), default=1, show_default=True, help="Number of workers.")
    @json_option
    @connection_options
    @wraps(command)
    def with_options(
        source_name: str | None,
        once: bool,
        columns: str | None,
        add_columns: bool,
        dead_letter_topic: str | None,
        concurrency: int,
        as_json: bool,
        connection: ConnectionOptions,
        **arguments: Any,
    ) -> None:
        options = _Deployment(
            source_name, once, columns, add_columns, dead_letter_topic, concurrency, as_json, connection
        )
        command(options, **arguments)

    return with_options


@ingest_commands.command()
@click.argument("uri")
@click.argument("topic")
@click.option(
    "--format",
    "file_format",
    type=click.Choice(["parquet", "csv", "json", "jsonl", "text", "binary", "paths"]),
    help="Format of the files. By default, the suffix of each file decides.",
)
@click.option("--pattern", default="**", show_default=True, help="Glob that the path of a file must match, below URI.")
@reader_option
@click.option("--include-paths", is_flag=True, help="Add the full path of its file to each row, in the column 'path'.")
@click.option(
    "--track-changes",
    is_flag=True,
    help="Write a record for each version of a file, and a tombstone for a deleted one. It needs the format 'binary' "
    "or 'paths'.",
)
@click.option(
    "--allow-overwrites",
    is_flag=True,
    help="Read a file as a new one if it no longer begins with its written rows. The earlier rows stay in the topic.",
)
@click.option("--follow-links", is_flag=True, help="Also follow the symbolic links that lead out of the directory.")
@click.option("--poll-interval", type=DurationType(), default=5, show_default=True, help="Time between two listings.")
@click.option(
    "--unfinished-timeout",
    type=DurationType(),
    default=60,
    show_default=True,
    help="Time after its last write for which a file without its footer or its last line break waits.",
)
@_deployment_options
def files(deployment: _Deployment, uri: str, topic: str, file_format: str | None, **arguments: Any) -> None:
    """Write the rows of the files in a directory or a bucket to a typed topic.

    The command creates a missing topic with the schema of the first files. If you repeat it, the source continues with
    the files that it has not read.

    Examples:

    \b
        rayqueue ingest files ./landing rides --once
        rayqueue ingest files s3://landing/rides rides --pattern '**/*.csv.gz' --reader-option 'delimiter=;'
    """
    _deploy(deployment, "ingest_files", uri, topic, format=file_format, **arguments)


def _parse_settings(texts: Iterable[str]) -> dict[str, str]:
    """Parses lines of the form NAME=VALUE. The error repeats no line, because that can contain a secret."""
    settings = {}
    for number, text in enumerate(map(str.strip, texts), 1):
        name, separator, value = text.partition("=")
        if not text or text.startswith(("#", "!")):
            continue
        if not separator:
            raise click.BadParameter(f"Line or value {number} does not have the form NAME=VALUE.")
        settings[name.strip()] = value.strip()
    return settings


@ingest_commands.command()
@click.argument("kafka_topic")
@click.argument("topic")
@click.option("--kafka-servers", metavar="HOST:PORT,...", help="Bootstrap servers of the other cluster.")
@click.option(
    "-X",
    "--kafka-option",
    "kafka_options",
    metavar="NAME=VALUE",
    multiple=True,
    callback=lambda _, __, texts: _parse_settings(texts),
    help="Setting of librdkafka, such as security.protocol=SASL_SSL. It overrides the file. You can repeat it.",
)
@click.option(
    "--kafka-config",
    "file_settings",
    type=click.File("rb"),
    callback=lambda _, __, file: _parse_settings(decode_text(file.read(), file.name).split("\n") if file else ()),
    help="File with one NAME=VALUE on each line, which keeps secrets off the command line. It has the settings of "
    "librdkafka, and those of the schema registry, such as schema.registry.url and basic.auth.user.info.",
)
@click.option(
    "--value-format",
    type=click.Choice(["registry", "json"]),
    help="Decode the values, and write a typed topic. 'registry' needs the setting schema.registry.url.",
)
@click.option(
    "--on-missing",
    type=click.Choice(["error", "earliest"]),
    default="error",
    show_default=True,
    help="Whether to stop or to continue if retention has deleted records that the source has not read.",
)
@_deployment_options
def kafka(
    deployment: _Deployment,
    kafka_topic: str,
    topic: str,
    kafka_servers: str | None,
    kafka_options: dict[str, str],
    file_settings: dict[str, str],
    **arguments: Any,
) -> None:
    """Copy the committed records of a topic in a Kafka cluster.

    The command creates a missing topic with the partitions, the cleanup policy and the retention time of KAFKA_TOPIC.
    If you repeat it, the source continues with the records that it has not read. It needs the extra 'kafka'.

    Examples:

    \b
        rayqueue ingest kafka orders orders --kafka-servers kafka:9092 --once
        rayqueue ingest kafka orders orders --kafka-config kafka.properties --value-format registry
    """
    config = {}
    for name, value in (file_settings | kafka_options).items():
        if not name.startswith(_REGISTRY_PREFIXES):
            config[name] = value
        elif arguments["value_format"] == "registry" and name != "basic.auth.credentials.source":
            arguments[name] = value
    if kafka_servers is not None:
        config["bootstrap.servers"] = kafka_servers
    if "bootstrap.servers" not in config:
        raise click.UsageError("Pass --kafka-servers, or put bootstrap.servers into the file of --kafka-config.")
    _deploy(deployment, "ingest_kafka", kafka_topic, topic, kafka_config=config, **arguments)


def _deploy(deployment: _Deployment, function: str, origin: str, topic: str, **arguments: Any) -> None:
    RAY.named("A source").require()
    output.reserve_stdout()
    import rayqueue
    from rayqueue.common.ray import ray_session
    from rayqueue.pipelines.sources.deployment import default_name

    settings = {name: value for name, value in deployment.connection.settings().items() if value is not None}
    if deployment.once:
        ray_session.attach_if_running(ray_session.Needs.RAYQUEUE)
    else:  # A Ray instance that this command started would end with it.
        ray_session.attach(is_lasting=True, needs=ray_session.Needs.RAYQUEUE)
    name = deployment.name or default_name(topic)
    # A source without a name ends with this process, however that ends.
    arguments |= {"group_id": name} if deployment.once else {"name": name}
    source: Stage = getattr(rayqueue, function)(
        origin,
        topic,
        columns=None if deployment.columns is None else deployment.columns.split(","),
        add_columns=deployment.add_columns,
        dead_letter_topic=deployment.dead_letter_topic,
        concurrency=deployment.concurrency,
        **arguments,
        **settings,
    )
    if deployment.once:
        _run_once(source, name, deployment.as_json)
    elif deployment.as_json:
        output.write_json(source.status().to_dict())
    else:
        command = output.for_this_cluster(advised("stage describe", name))
        output.write(f"Deployed source {name}. Run {command} to see its progress.")


def _run_once(source: Stage, name: str, as_json: bool) -> None:
    progress = _Progress()
    with output.on_interrupt("The command was interrupted. Run it again to continue."), source:
        try:
            caught_up = source.wait(until_caught_up=True, on_progress=progress.show)
        finally:
            progress.clear()
    if caught_up.state == "stopped":
        raise click.ClickException("The source was stopped before it had caught up. Run the command again to continue.")
    status = source.status()
    letters = status.dead_letters - status.resent
    if as_json:
        output.write_json(status.to_dict())
    else:
        records = output.count_text(status.records_out, "record")
        output.write(f"The source has caught up. It has written {records} to {status.target} in all of its runs.")
    if status.failed_files:
        count = output.count_text(status.failed_files, "file")
        raise click.ClickException(f"The source could not finish {count}. Run {advised('ingest list', name)}.")
    if letters > 0:
        count = output.count_text(letters, "dead letter")
        raise click.ClickException(f"The source has {count}. Run {advised('stage dead-letters', name)}.")


class _Progress:
    """Shows the figures of a source on standard error."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._shown_s = time.monotonic()
        self._reason = ""

    def show(self, status: StageStatus) -> None:
        if status.reason != self._reason and status.reason and status.state != "failed":
            self.clear()
            output.info(printable(f"The source is {status.state}. {status.reason}"))
        self._reason = status.reason
        line = f"Written: {output.count_text(status.records_out, 'record')}."
        if status.lag is not None:
            line += f" Waiting: {output.count_text(status.lag, 'file' if status.kind == 'files' else 'record')}."
        if self._is_terminal:
            click.echo(f"\r{line}\x1b[K", nl=False, err=True)
        elif time.monotonic() - self._shown_s >= LOG_INTERVAL_S:
            self._shown_s = time.monotonic()
            output.info(line)

    def clear(self) -> None:
        if self._is_terminal:
            click.echo("\r\x1b[K", nl=False, err=True)


@ingest_commands.command("list")
@click.argument("name")
@click.option("--all", "shows_all", is_flag=True, help="Also list the files that are done.")
@json_option
@connection_options
def list_files(name: str, shows_all: bool, as_json: bool, connection: ConnectionOptions) -> None:
    """List the files of a source that are waiting, have failed, have changed, are missing or are held.

    ROWS counts the rows of a file that are in the topic, and FAILED those that are dead letters.

    Examples:

    \b
        rayqueue ingest list rides.source
    """
    from rayqueue.common.protocol.ledger import FileState

    with connection.admin() as admin:
        found = admin.list_files(name, get_args(FileState) if shows_all else None)
        stage = admin.describe_stage(name)
    if stage.state != "running":
        output.info(f"The source's state is {stage.state!r}, so it may not have found the newest files.")
    if as_json:
        output.write_json([file.to_dict() for file in found])
    elif not found:
        output.info("The source has found no files." if shows_all else "No file is waiting or has failed.")
    else:
        rows = []
        for file in found:
            error = printable(file.error[:MAX_ERROR_CHARACTERS]) or None
            size = size_text(file.size)
            rows.append((printable(file.path), file.state, size, file.rows, file.failed_rows, error))
        output.table(("PATH", "STATE", "SIZE", "ROWS", "FAILED", "ERROR"), rows, right=("SIZE", "ROWS", "FAILED"))


@ingest_commands.command()
@click.argument("name")
@click.argument("paths", metavar="[PATH]...", nargs=-1)
@click.option(
    "--rows",
    type=click.Choice(["missing", "all", "none", "delete"]),
    default="missing",
    show_default=True,
    help="Rows of each file that go to the topic. 'missing' repeats no row, and fails if the rows that the topic has "
    "are no longer in their positions. 'all' also repeats those. 'none' leaves the topic as it is. 'delete' confirms "
    "the deletion of the missing files of a source with --track-changes.",
)
@click.option(
    "--failed-in",
    metavar="STAGE",
    help="Write the documents or the deletions again that are dead letters of this stage, and discard those letters. "
    "It needs --rows all and a running source with --track-changes.",
)
@yes_option
@json_option
@connection_options
def retry(
    name: str,
    paths: tuple[str, ...],
    rows: Any,
    failed_in: str | None,
    yes: bool,
    as_json: bool,
    connection: ConnectionOptions,
) -> None:
    """Make a source read files again after you have repaired them or the topic.

    Without PATH, the command retries all files that have failed, have changed or are missing. It stores a request, so
    the source may be stopped. For a held file, pass PATH if it is a moved file, or --rows all if it is a new one.

    Examples:

    \b
        rayqueue ingest retry rides.source
        rayqueue ingest retry rides.source 2026/01/broken.csv --rows none
    """
    subject = output.count_text(len(paths), "file") if paths else "all reported files"
    if failed_in is not None:
        subject = f"the documents that have failed in stage {failed_in}"
    if rows == "all" and not yes:
        confirm(f"Write all rows of {subject}, including those that the topic already has?")
    if rows == "delete" and not yes:
        confirm(f"Delete the records of {subject if paths else 'all missing files'} from the topic?")
    if rows == "none" and not paths and not yes:
        confirm(f"Omit the remaining rows of {subject}?")
    if failed_in is not None:
        output.info("Waiting until the source has written the documents again.")
    with connection.admin() as admin:
        retried = admin.retry_files(name, paths or None, rows, failed_in=failed_in)
        stage = admin.describe_stage(name)
        has_held_files = not paths and rows == "missing" and stage.failed_files and admin.list_files(name, "held")
    if has_held_files:
        output.info(f"The held files need a decision. Run {advised('ingest list', name)} to see the choices.")
    if retried and stage.state not in ("running", "retrying"):
        output.info(f"The source's state is {stage.state!r}. The request is stored, and waits until the source runs.")
    if as_json:
        output.write_json({"retried": retried})
    elif rows == "delete":
        output.write(f"The source deletes the records of {output.count_text(len(retried), 'file')}.")
    elif rows == "none":
        output.write(f"The source omits the remaining rows of {output.count_text(len(retried), 'file')}.")
    else:
        output.write(f"The source reads {output.count_text(len(retried), 'file')} again.")
