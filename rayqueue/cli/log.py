"""The `rayqueue log` commands that read segment files directly, without a running cluster."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from rayqueue.cli import output
from rayqueue.cli.options import confirm, json_option, parsed_by, yes_option
from rayqueue.cli.record_options import parse_format
from rayqueue.common.config.settings import size_text
from rayqueue.common.util.clock import utc_text
from rayqueue.common.util.file_locks import FileLock
from rayqueue.common.util.files import OsFiles, storage_errors
from rayqueue.common.util.progress import progress_bar
from rayqueue.errors import StorageError
from rayqueue.server.storage.data_files import check_data_dir

if TYPE_CHECKING:  # These modules import Arrow, which would slow down every other command.
    import pyarrow as pa

    from rayqueue.cli.formatting import Template
    from rayqueue.client.record_text.printed_records import Record
    from rayqueue.common.format.batch_header import BatchHeader
    from rayqueue.server.storage.inspection import DumpedBatch, Problem, SalvagePlan, SegmentReport


_PARTITION_DIRECTORY = re.compile(r"(?P<topic>.+)-(?P<topic_id>[0-9a-f]{32})-(?P<partition>\d+)")
# A quarantine, the original files of a salvaged log, or a log that is being deleted.
_SET_ASIDE_DIRECTORY = re.compile(_PARTITION_DIRECTORY.pattern + r"\.[a-z0-9.-]+")
_SEGMENT_FILE = re.compile(r"\d+\.arrow(\.zst)?")


@click.group("log")
def log_commands() -> None:
    """Inspect, verify and salvage log files on disk.

    These commands do not need a running cluster. For dump and verify, PATH is a segment file (.arrow or .arrow.zst),
    the directory of a partition, or any directory above it, such as the data directory. Positions in a compressed file
    count its plain bytes.

    If a broker is stopped and was not shut down cleanly, each command first copies the records from its journals to
    the segments, as the next start would.
    """


@log_commands.command()
@click.argument("path", type=click.Path(exists=True, path_type=Path))
@click.option("--batches", is_flag=True, help="Print the header of each batch instead of the records.")
@click.option(
    "-f",
    "--format",
    "template",
    metavar="TEMPLATE",
    callback=parsed_by(parse_format),
    help=r"Template for each record, with the same fields as in 'topic consume'. Default: '%o %T %k %v\n'.",
)
@click.option(
    "-n",
    "--count",
    type=click.IntRange(min=0),
    metavar="N",
    help="Exit after this many records or batches. Default: no limit.",
)
@click.option(
    "--from-offset",
    type=click.IntRange(min=0),
    default=0,
    metavar="OFFSET",
    help="Skip the records and the batches below this offset. Default: print all of them.",
)
@click.option("--skip-aborted", is_flag=True, help="Skip the transactions whose abort markers are in the log.")
@click.option("--json", "as_json", is_flag=True, help="Print each record or batch as one line of JSON.")
def dump(
    path: Path,
    batches: bool,
    template: Template | None,
    count: int | None,
    from_offset: int,
    skip_aborted: bool,
    as_json: bool,
) -> None:
    """Print the records in the log files at PATH.

    The records of a typed topic have the columns of the schema version with which they are stored, which --json and
    --batches show. 'topic produce' converts the output of --json to the current version. If the topic has a key column,
    a key is printed only if the value does not contain it.

    By default, the output includes the records of open and aborted transactions. --batches shows which batches are
    transactional, and the commit and abort markers of their producers.

    Corrupt data is skipped and reported on standard error. The exit status is then 1.

    Examples:

    \b
        rayqueue log dump ~/.rayqueue/default/0/partitions -f '%t %p %o %v\\n'
        rayqueue log dump 00000000000000000000.arrow --batches
    """
    if template is not None and (as_json or batches):
        raise click.UsageError("--format cannot be used with --json or --batches.")
    from rayqueue.cli.formatting import Template, json_formatter
    from rayqueue.server.storage import inspection

    formatter_for = json_formatter if as_json else (template or Template(r"%o %T %k %v\n")).formatter
    format_record = formatter_for(output.stdout().isatty())
    corrupt = False

    def report(message: str) -> None:
        nonlocal corrupt
        corrupt = True
        output.info(message)

    def read(log: str) -> Iterator[DumpedBatch | Problem]:
        aborted = _aborted_batches(inspection.dump(log)) if skip_aborted else set()
        for batch in _from_offset(inspection.dump(log), from_offset):
            if (batch.path, batch.position) not in aborted:
                yield batch

    def lines() -> Iterator[bytes]:
        logs = _find_logs(path)
        for damage in _replay_stopped_logs(logs):
            report(damage)
        for batch in _read_logs(logs, read):
            if isinstance(batch, inspection.Problem):
                report(f"{batch.path}: skipped unreadable data at byte {batch.position}: {batch.message}")
                continue
            header = batch.header
            if batch.rows is None:
                report(
                    f"{batch.path}: the batch at byte {batch.position} is corrupt ({batch.length} bytes). "
                    f"Its header has offsets {header.base_offset} to {header.last_offset}."
                )
            if batches:
                yield _format_batch(batch, as_json)
            elif batch.rows is not None and batch.rows.num_rows:  # Markers and placeholders have no rows.
                yield from (format_record(record) for record in _batch_records(batch) if record.offset >= from_offset)

    output.binary_stdout().writelines(itertools.islice(lines(), count))
    output.binary_stdout().flush()
    if corrupt:
        output.info("Some data is corrupt. Run 'rayqueue log verify' for details.")
        raise click.exceptions.Exit(1)


def _from_offset(batches: Iterable[DumpedBatch | Problem], offset: int) -> Iterator[DumpedBatch | Problem]:
    """Yield the batches of a log that end at an offset or later, and the damage that may hide such batches."""
    from rayqueue.server.storage.inspection import Problem

    # The offsets in a corrupt header prove nothing, so the next intact batch decides.
    damage: list[DumpedBatch | Problem] = []
    for batch in batches:
        if isinstance(batch, Problem) or batch.rows is None:
            damage.append(batch)
            continue
        if not 0 < batch.header.base_offset <= offset:
            yield from damage
        damage.clear()
        if batch.header.last_offset >= offset:
            yield batch
    yield from damage


def _aborted_batches(batches: Iterable[DumpedBatch | Problem]) -> set[tuple[str, int]]:
    """Return the file and the position of each batch in a log whose transaction ends with an abort marker."""
    from rayqueue.common.format.batch_header import ABORT_MARKER, CONTROL_BATCH, TRANSACTIONAL
    from rayqueue.server.storage.inspection import Problem

    aborted: set[tuple[str, int]] = set()
    open_transactions: dict[int, list[tuple[str, int]]] = defaultdict(list)
    for batch in batches:
        if isinstance(batch, Problem) or batch.rows is None:
            open_transactions.clear()  # The damage may hide their commit markers.
        elif batch.header.attributes & TRANSACTIONAL:
            open_transactions[batch.header.producer_id].append((batch.path, batch.position))
            if batch.header.attributes & CONTROL_BATCH:
                ended = open_transactions.pop(batch.header.producer_id)
                aborted.update(ended if batch.header.attributes & ABORT_MARKER else ())
    return aborted


def _format_batch(batch: DumpedBatch, as_json: bool) -> bytes:
    from rayqueue.common.format.batch_header import ABORT_MARKER, CONTROL_BATCH, TRANSACTIONAL
    from rayqueue.common.format.schema.log_schema import UNTYPED_SCHEMA

    header = batch.header
    marker = None
    if header.attributes & TRANSACTIONAL and header.attributes & CONTROL_BATCH:
        marker = "abort" if header.attributes & ABORT_MARKER else "commit"
    optional = [field.name for bit, field in UNTYPED_SCHEMA.names.optional_fields() if header.attributes & bit]
    fields = {
        "position": batch.position,
        "length": batch.length,
        "base_offset": header.base_offset,
        "last_offset": header.last_offset,
        "record_count": header.record_count,
        "leader_epoch": header.leader_epoch,
        "producer_id": header.producer_id,
        "producer_epoch": header.producer_epoch,
        "base_sequence": header.base_sequence,
        "min_timestamp": utc_text(header.min_timestamp, "milliseconds"),
        "max_timestamp": utc_text(header.max_timestamp, "milliseconds"),
        "attributes": header.attributes,
        "transactional": bool(header.attributes & TRANSACTIONAL),
        "marker": marker if as_json else marker or "none",
        "schema_version": header.schema_version,
        "optional_columns": optional if as_json else ",".join(optional) or "none",
        "crc": f"{header.crc:08x}",
        "valid": batch.rows is not None,
    }
    if as_json:
        return msgspec.json.encode({"path": batch.path, **fields}) + b"\n"
    return " ".join(f"{name}={value}" for name, value in fields.items()).encode() + b"\n"


def _batch_records(batch: DumpedBatch) -> Iterator[Record]:
    """Return the records of a valid batch. The topic and the partition come from the name of its directory."""
    import pyarrow as pa

    from rayqueue.client.conversion.tables import DEFAULT_TABLE_SCHEMA, LEADING_COLUMNS
    from rayqueue.client.record_text.printed_records import table_records
    from rayqueue.common.format.batch_header import LOG_APPEND_TIME, SPARSE_BATCH
    from rayqueue.common.format.schema.log_schema import timestamp_position

    table = pa.Table.from_batches([batch.rows])
    header = batch.header
    count = table.num_rows
    offsets = range(header.base_offset, header.base_offset + count)
    if header.attributes & SPARSE_BATCH:  # A sparse batch stores its offsets.
        offsets = table.column(-1)
        table = table.remove_column(table.num_columns - 1)
    position = timestamp_position(table.num_columns, header.attributes & ~SPARSE_BATCH)
    timestamps = [header.max_timestamp] * count if header.attributes & LOG_APPEND_TIME else table.column(position)
    name = Path(batch.path).resolve().parent.name
    match = _PARTITION_DIRECTORY.fullmatch(name) or _SET_ASIDE_DIRECTORY.fullmatch(name)
    topic, topic_id, partition = (match["topic"], match["topic_id"], int(match["partition"])) if match else ("", "", -1)
    leading = [[topic] * count, [partition] * count, offsets, timestamps]
    if header.schema_version:
        return _typed_records(leading, table.remove_column(position), position, header, topic_id)
    columns = table.select(DEFAULT_TABLE_SCHEMA.names[LEADING_COLUMNS:]).columns
    return table_records(pa.table([*leading, *columns], schema=DEFAULT_TABLE_SCHEMA))


def _typed_records(
    leading: list[Any], stored: pa.Table, user_columns: int, header: BatchHeader, topic_id: str
) -> Iterator[Record]:
    """Yield the records of a typed batch.

    Args:
        leading: The topic, the partition, the offset and the timestamp of each record.
        stored: The user's columns, followed by the optional system columns that the batch has.
        user_columns: The number of the user's columns.
        header: The header of the batch.
        topic_id: The id of the topic in hexadecimal, or "".
    """
    import pyarrow as pa

    from rayqueue.client.conversion.record_layout import TOMBSTONE, record_schema
    from rayqueue.client.record_text.printed_records import table_records
    from rayqueue.common.format.schema.log_schema import MetadataColumns

    count = stored.num_rows
    columns = stored.select(range(user_columns))
    names = MetadataColumns.for_columns(columns.column_names)
    present = iter(stored.columns[user_columns:])
    system = [
        next(present) if header.attributes & bit else pa.array([None if field.nullable else False] * count, field.type)
        for bit, field in names.optional_fields()
    ]
    # A segment does not name the key column, but it is the only column in which a tombstone has a value.
    tombstones = columns.filter(system[TOMBSTONE])
    key_column = next((name for name in columns.column_names if tombstones[name].null_count < len(tombstones)), "")
    schema = record_schema(columns.schema, names, key_column)
    for record in table_records(pa.table([*leading, *columns.columns, *system], schema=schema)):
        is_in_value = key_column and record.value is not None and record.rescued_error is None
        key = None if is_in_value else record.key
        yield record._replace(key=key, schema_version=header.schema_version, topic_id=topic_id)


@log_commands.command()
@click.argument("path", type=click.Path(exists=True, path_type=Path))
@json_option
def verify(path: Path, as_json: bool) -> None:
    """Check the log files at PATH for corruption.

    The command reads every byte and reports the position of each problem. The exit status is 1 if it finds any. You can
    run it while the brokers are running.

    Examples:

    \b
        rayqueue log verify ~/.rayqueue/default
    """
    from rayqueue.server.storage.inspection import verify as verify_log

    reports: list[SegmentReport] = []
    logs = _find_logs(path)
    journal_damage = _replay_stopped_logs(logs)
    for damage in journal_damage:
        output.info(damage)
    total_bytes = sum(_file_size(segment) for log in logs for segment in _segments(log))
    with progress_bar("Verifying bytes", total_bytes) as advance:
        for report in _read_logs(logs, verify_log):
            reports.append(report)
            advance(report.stored_size)
    problems = len(journal_damage) + sum(len(report.problems) for report in reports)
    records = sum(report.records for report in reports)
    if as_json:
        segments = [_segment_json(report) for report in reports]
        output.write_json({"valid": not problems, "segments": segments, "records": records, "problems": problems})
    else:
        for report in reports:
            _print_segment(report)
        output.write(
            f"Checked {output.count_text(len(reports), 'segment')} with {output.count_text(records, 'record')}. "
            f"Found {output.count_text(problems, 'problem') if problems else 'no problems'}."
        )
    if problems:
        raise click.exceptions.Exit(1)


def _print_segment(report: SegmentReport) -> None:
    on_disk = "" if report.stored_size == report.size else f" ({size_text(report.stored_size)} on disk)"
    output.write_check(
        "fail" if report.problems else "ok",
        f"{report.path}: start offset {report.base_offset}, end offset {report.next_offset}, "
        f"{output.count_text(report.records, 'record')} in {output.count_text(report.batches, 'batch')}, "
        f"{size_text(report.size)}{on_disk}, {'closed' if report.closed else 'open'}"
        + (f", schema version {report.schema_version}" if report.schema_version else ""),
    )
    for problem in report.problems:
        output.write(f"      {os.path.basename(problem.path)} at byte {problem.position}: {problem.message}")


def _segment_json(report: SegmentReport) -> dict[str, Any]:
    return {**vars(report), "problems": [p._asdict() for p in report.problems]}


@log_commands.command()
@click.argument("path", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--min-end-offset",
    type=click.IntRange(min=0, max=1 << 56),
    default=0,
    metavar="OFFSET",
    help="Give new records at least this offset. Use it if consumers have read records of which no file remains.",
)
@yes_option
def salvage(path: Path, min_end_offset: int, yes: bool) -> None:
    """Rebuild a corrupt log from its valid batches.

    Use this command only if no other replica has the records. PATH is the directory of one partition, which may be
    missing. Its broker must be stopped.

    Every valid batch keeps its offsets, and consumers skip the offsets that are lost. The original files are kept next
    to the new log, so you need free space for a copy.

    Damage to a compressed segment loses the records of one frame. A reassignment that waits for the partition continues
    after the salvage, and deletes the replicas that it removes.

    Examples:

    \b
        rayqueue log salvage ~/.rayqueue/default/0/partitions/clicks-5f0c2d9e8b7a4c31a6e4d2f0b9c87a15-0
    """
    from rayqueue.server.storage import inspection

    path = path.resolve()
    if path.parent.name != "partitions" or not _PARTITION_DIRECTORY.fullmatch(path.name):
        raise click.UsageError(f"{path} is not a directory of the form BROKER/partitions/TOPIC-ID-PARTITION.")
    broker = path.parent.parent
    check_data_dir(broker)
    if broker.exists() and broker.stat().st_uid != os.geteuid():
        raise StorageError(
            f"Run this command as the owner of {broker}. The broker could not read another user's files."
        )
    with _try_locks([*broker.glob("lock"), *_replica_locks(broker)]) as is_stopped:
        if not is_stopped:
            raise StorageError(f"A broker is using {broker}. Stop it before you salvage a log.")
        for damage in _replay([path]):
            output.write(f"{damage} If consumers have read beyond the end below, pass --min-end-offset.")
        plan = inspection.plan_salvage(str(path), min_end_offset)
        _print_plan(plan)
        if not yes:
            confirm("Salvage the log?")
        inspection.salvage(plan)
    output.write("Salvaged the log. You can start the broker now.")


@contextlib.contextmanager
def _try_locks(paths: Iterable[Path]) -> Iterator[bool]:
    """Yield whether the locks of some processes are all free. None of the processes can then start within the block."""
    are_free = True
    with contextlib.ExitStack() as stack:
        for path in paths:
            with storage_errors(f"Failed to lock {path}"):
                # A read-only copy can still be inspected, but it allows only a shared lock.
                lock = stack.enter_context(FileLock(path, shared=not os.access(path, os.W_OK)))
                are_free &= lock.try_acquire()
        yield are_free


def _replica_locks(broker: Path) -> Iterator[Path]:
    return broker.glob("locks/replica-*")


def _replay_stopped_logs(logs: list[Path]) -> list[str]:
    """Work like `_replay` for the results of `_find_logs`. It never writes to the logs of a running broker."""
    from rayqueue.server.storage.journal_replay import names_journal

    by_broker: defaultdict[Path, list[Path]] = defaultdict(list)
    for log in map(Path.resolve, logs):
        directory = log if log.is_dir() else log.parent
        with storage_errors(f"Failed to read the checkpoint in {directory}"):
            if names_journal(OsFiles(), str(directory)):
                by_broker[directory.parent.parent].append(directory)
    damage = []
    for broker, directories in by_broker.items():
        with _try_locks(_replica_locks(broker)) as is_stopped:
            if is_stopped:
                output.info(
                    f"The broker in {broker} was not shut down cleanly. After a power failure, damage in an index or "
                    "after the last acknowledged record is normal, and the next start repairs it."
                )
                damage += _replay(directories)
            else:
                _check_replayed(directories)
    return damage


def _check_replayed(directories: list[Path]) -> None:
    from rayqueue.server.storage.journal_replay import JournalReplay

    journals = JournalReplay(OsFiles())
    for directory in directories:
        with storage_errors(f"Failed to compare {directory} with its journal"):
            lacks_entries = journals.lacks_entries(str(directory))
        if lacks_entries:
            raise StorageError(
                f"{directory} lacks records that its running broker has not copied back from the journal yet. Wait "
                "until the broker has started, or stop it. Then run this command again."
            )


def _replay(directories: list[Path]) -> list[str]:
    """Copy back the records that only a journal has. Return a message for each log whose journal is damaged."""
    from rayqueue.server.storage.journal_replay import JournalReplay

    journals = JournalReplay(OsFiles())
    messages = []
    for directory in directories:
        with storage_errors(f"Failed to copy the last records from the journal to {directory}, which must be writable"):
            if damage := journals.replay(str(directory)):
                messages.append(f"{directory} may lack its last records, because {damage}.")
    return messages


def _print_plan(plan: SalvagePlan) -> None:
    output.write(f"Log: {plan.directory}")
    output.write(f"Keep {output.count_text(plan.records, 'record')} ({size_text(plan.size)}).")
    if versions := sorted({layout.schema_version for layout in plan.schemas} - {0}):
        output.write(f"Schema versions of these records: {', '.join(map(str, versions))}.")
    for first, last in plan.lost:
        output.write(f"Skip offsets {first} to {last}, which are lost.")
    output.write(
        f"The log will start at offset {plan.start_offset}. The next record will get offset {plan.end_offset}."
    )
    if plan.checkpoint is None:
        output.write(
            "The checkpoint is lost, so higher offsets may have been assigned. If consumers have committed a higher "
            "offset, pass it as --min-end-offset."
        )
    if plan.original is not None:
        output.write(f"The original files will be kept in {plan.original}.")


def _read_logs[T](logs: list[Path], read: Callable[[str], Iterable[T]]) -> Iterator[T]:
    """Apply `read` to each log. A log whose topic is deleted in the meantime is skipped."""
    for log in logs:
        try:
            yield from read(str(log))
        except StorageError:
            if len(logs) == 1 or log.exists():
                raise


def _find_logs(path: Path) -> list[Path]:
    """Return the path if it is a segment or a log directory, and otherwise all log directories below it.

    If there are no logs, the path itself is returned, so that reading it reports the error.
    """
    from rayqueue.common.format.log.checkpoint import CHECKPOINT_FILE

    check_data_dir(path)
    if not path.is_dir() or _segments(path):
        return [path]
    # Unlike `Path.rglob`, `os.walk` tolerates directories that are deleted during the search.
    logs = [
        Path(directory)
        for directory, _, files in os.walk(path)
        if CHECKPOINT_FILE in files or any(map(_SEGMENT_FILE.fullmatch, files))
        if directory == str(path) or not _SET_ASIDE_DIRECTORY.fullmatch(os.path.basename(directory))
    ]
    return sorted(logs) or [path]


def _segments(log: Path) -> list[Path]:
    return [log] if log.is_file() else sorted(path for path in log.glob("[0-9]*") if _SEGMENT_FILE.fullmatch(path.name))


def _file_size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0  # The broker has deleted or compressed the segment since it was listed.
