"""`ingest_files`."""

from __future__ import annotations

import heapq
import logging
import os
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import islice
from typing import Any
from urllib.parse import unquote, urlsplit

from rayqueue.admin import AdminClient
from rayqueue.client.arguments import check_text, column_names, duration_ms
from rayqueue.common.config.clients import adding_cluster_to_errors
from rayqueue.common.config.settings import INT32_MAX, check_no_secret
from rayqueue.common.format.tiered.retries import repeat, retrying
from rayqueue.common.format.tiered.store import literal_uri
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.ray import environments, ray_session
from rayqueue.errors import ConfigError
from rayqueue.pipelines.sources import files
from rayqueue.pipelines.sources.deployment import find_target, new_spec, prepare_ledger
from rayqueue.pipelines.sources.files.documents import DOCUMENT_SCHEMAS
from rayqueue.pipelines.sources.files.sampling import MAX_TRIED_SAMPLES, Samples, create_target
from rayqueue.pipelines.sources.files.selection import FileSelection, find_enclosing_table
from rayqueue.pipelines.sources.files.source import MAX_LOGGED_FILES, FileOptions
from rayqueue.pipelines.sources.files.stores import StoreError
from rayqueue.pipelines.sources.formats import PATH_COLUMN, AmbiguousFile, check_options
from rayqueue.pipelines.sources.formats.options import ReaderOptions
from rayqueue.pipelines.stages.api import Stage, worker_fields
from rayqueue.pipelines.stages.deployment import deploy
from rayqueue.pipelines.stages.spec import StageSpec
from rayqueue.types import Duration

log = logging.getLogger("rayqueue.stage")

# The files for the schema of a new target are the first ones by path among this many.
MAX_LISTED_SAMPLES = 10_000
_SCHEMES = ("s3", "gs", "az", "abfs", "abfss")


def ingest_files(
    uri: str | os.PathLike[str],
    target: str,
    *,
    name: str | None = None,
    format: str | None = None,
    pattern: str = "**",
    reader_options: Mapping[str, Any] | None = None,
    include_paths: bool = False,
    track_changes: bool = False,
    allow_overwrites: bool = False,
    columns: Sequence[str] | None = None,
    add_columns: bool = False,
    poll_interval: Duration = 5,
    unfinished_timeout: Duration = 60,
    follow_links: bool = False,
    dead_letter_topic: str | None = None,
    concurrency: int | tuple[int, int] = 1,
    group_id: str | None = None,
    num_cpus: float = 1,
    ray_remote_args: Mapping[str, Any] | None = None,
    **settings: Any,
) -> Stage:
    """Deploys a source that continuously writes the rows of the files in a directory or a bucket to a typed topic.

    Readers of the target see each row exactly once, even if workers, brokers or the driver die. The rows of a file keep
    their order in each partition. The source stores its position in the compacted topic `<group_id>.ledger`, in the
    transaction of the rows (KIP-618). It never changes or deletes a file.

    A moved file continues at its new path. The source ignores hidden and temporary names, such as `_SUCCESS` and
    `a.tmp`. It reads a file in a directory or on Azure after three seconds without a change. A changed file
    continues if the written rows are still its beginning. See `AdminClient.list_files` and `AdminClient.retry_files`.

    A directory such as `day=2026-01-31` becomes a column. The target's schema decides how text is parsed.

    A source is a stage. `map_topic` describes when the call returns, and how it replaces a running version.

    A name that starts with `.` or `_` is hidden, unless its part of the pattern starts with that character. A `_` hides
    neither a binary file nor a directory such as `_day=1`. The status counts hidden files that look like data, and
    links that it does not follow, as `ignored_files`. The prefix of a URI is not percent-decoded.

    In a directory, a new path continues a file if it has that file's inode and written rows. In a bucket, it must have
    the same ETag and base name, and be written within an hour of a listing that had the original. The source waits 15
    seconds for the deletion of the original. A copy on Azure gets a new ETag, so it is a new file. A moved file keeps
    the format and the columns of its first path.

    A name in a file matches a column exactly, or else without case and surrounding spaces if that match is unique. A
    CSV file can have a title of up to 30 lines. Text after a closing quote fails its row, or the rest of the file if
    the end of that row is uncertain. A row of JSON can have 500 levels and about 2,000,000 values.

    Args:
        uri: A directory that all workers can read, or a URI such as `"s3://bucket/prefix"`. The schemes are those of
            `remote.storage.uri`, and the credentials come from the environment of the workers.
        target: The topic to write. If it does not exist, the source creates it with one partition and the schema of the
            first files.
        name: Makes the source outlive this process. Any process can then find it with `get_stage`.
        format: `"parquet"`, `"csv"`, `"json"`, `"jsonl"`, `"text"`, `"binary"` or `"paths"`. By default, the suffix of
            each file decides. A text file has a row for each line, in the column `text`. A binary file is one row, in
            the column `bytes`. `"paths"` reads no content, and writes the columns `path`, `size` and `modified`.
        pattern: The glob that the path of a file must match, relative to `uri`. `*` matches within a name, and `**`
            also matches directories. For example, `"**/*.csv"` selects the CSV files at every depth.
        reader_options: Options for parsing, such as `{"encoding": "cp1252", "skip_rows": 2}`. The guide lists them.
        include_paths: Whether each row gets the full path of its file, in the column `path`.
        track_changes: Whether each new version of a file is a new record, and a deleted or emptied file is a tombstone.
            It needs the format `"binary"` or `"paths"`, and a compacted target with the key column `path`. If a whole
            mount is empty or gone, its files are `missing` until you confirm their deletion with
            `AdminClient.retry_files`. Later deployments must pass the same value.
        allow_overwrites: Whether a file that no longer begins with its written rows is read again as a new file. The
            earlier rows stay, and a touch or an append repeats nothing. Otherwise the status reports such a file as a
            problem. You cannot combine it with `track_changes`.
        columns: The top-level columns of the files and of their directories to read. The source ignores all others. A
            file that lacks one of them fails, unless you set the reader option `include_missing_columns`.
        add_columns: Whether to add a column or a nested field that the target lacks, until the topic has had 500
            changes. Otherwise such a field of JSON fails its row, and such a column fails its file.
        poll_interval: The time between two listings, in seconds, as a `timedelta` or as a text such as `"1m"`.
        unfinished_timeout: The time after its last write for which a file in a directory or on Azure waits if it lacks
            its footer or its last line break. The source then reads it as it is. Pass 0 if all files are complete.
        follow_links: Whether to follow symbolic links that lead out of the directory. Every writer of the directory can
            then copy any file that the workers can read to the target.
        dead_letter_topic: The untyped topic that receives the rows that do not fit, and a letter for each file that
            cannot be read. It is created if necessary. Without it, the source fails at the first such row or file,
            unless the file is only ambiguous.
        concurrency: The number of workers, or the lowest and the highest number. One worker reads each file. The first
            deployment limits the number of useful workers to its own highest number, or to 8 if that is more.
        group_id: The consumer group of the source. The default is the name, or else `<target>.source`.
        num_cpus: The number of CPUs that Ray reserves for each worker.
        ray_remote_args: Further options for the workers' actors, as a dict.
        **settings: Connection and producer settings, and the actor options of `map_topic`, such as `runtime_env`.

    Returns:
        The handle of the source. Its `lag` counts files.

    Raises:
        ConfigError: An argument is invalid, the files cannot be listed, or the target is untyped. Or the source exists
            with another `uri`, or its ledger or its target has been deleted. Or the target was restored from an object
            store, which does not restore the ledger. Or the directory is a Delta, Iceberg or Hudi table.
        StageFailed: The workers cannot start.
    """
    if misplaced := sorted(settings.keys() & set(ReaderOptions.__struct_fields__)):
        raise ConfigError(f"Pass {misplaced[0]} as reader_options={{{misplaced[0]!r}: ...}}.")
    fields = worker_fields(concurrency, num_cpus, 0, ray_remote_args, settings)
    # The autoscaler adds workers if more than `batch_size` files wait for each.
    spec = new_spec(files.open_source, target, name, group_id, dead_letter_topic, {**fields, "batch_size": 1})
    options = FileOptions(
        origin=_parse_uri(uri),
        format=format,
        pattern=check_text(pattern, "pattern"),
        reader_options=dict(reader_options or {}),
        include_paths=bool(include_paths),
        track_changes=bool(track_changes),
        allow_overwrites=bool(allow_overwrites),
        columns=column_names(columns),
        add_columns=bool(add_columns),
        poll_interval=duration_ms(poll_interval, "poll_interval", INT32_MAX) / 1000,
        follow_links=bool(follow_links),
        unfinished_timeout=duration_ms(unfinished_timeout, "unfinished_timeout", INT32_MAX) / 1000,
    )
    check_options(format, options.reader_options)
    if options.poll_interval == 0:
        raise ConfigError("poll_interval must be positive.")
    if track_changes and allow_overwrites:
        raise ConfigError("track_changes already writes each new version of a file. Omit allow_overwrites.")
    if track_changes and format not in DOCUMENT_SCHEMAS:
        raise ConfigError("track_changes needs one row for each file. Pass format='binary' or format='paths'.")
    with adding_cluster_to_errors(spec.connection):
        spec = prepare_source(spec, options)
    return Stage(deploy(spec), spec.connection)


def prepare_source(spec: StageSpec, options: FileOptions) -> StageSpec:
    """Prepares the target and the ledger, and returns the spec with its `source_options`."""
    options = prepare_target(spec, replace(options, has_literal_escapes=literal_uri(options.origin) != options.origin))
    return prepare_ledger(spec, options.origin, options.to_dict(), fixed=["track_changes", "has_literal_escapes"])


def prepare_target(spec: StageSpec, options: FileOptions) -> FileOptions:
    """Checks the store, and creates a missing target if a file has rows. Returns the options with `creates_target`."""
    target = find_target(spec, options.origin, options.track_changes)
    if target is not None and not target.typed:
        raise ConfigError(
            f"The target {target.name!r} is untyped, but the rows of files have columns. Pass a typed topic, or a new "
            "name to let the source create one."
        )
    if target is not None and options.track_changes:
        _check_keeps_documents(target)
    if options.is_bucket:  # The workers can have other credentials than this process.
        ray_session.attach_for_stage()
        runtime_env = spec.actor_options.get("runtime_env")
        outcome = environments.run_task(_inspect, options, target is None, runtime_env=runtime_env)
    else:
        outcome = _inspect(options, target is None)
    if isinstance(outcome, ConfigError):
        raise outcome
    has_files, samples, skipped = outcome
    for path, reason in islice(skipped.items(), MAX_LOGGED_FILES):
        log.warning("The source %r ignores %r. %s", spec.label, path, reason)
    for path, error in islice(samples.refused.items(), MAX_LOGGED_FILES):
        if isinstance(error, AmbiguousFile):  # Another file may only be unfinished.
            log.warning("The source %r takes no columns from %r. %s", spec.label, path, error)
    if options.track_changes and target is None and samples.schema is None:
        samples = samples._replace(schema=DOCUMENT_SCHEMAS[str(options.format)])
    if samples.schema is not None:
        with AdminClient(spec.connection) as admin:
            create_target(admin, spec.targets[0], samples, options.track_changes)
    elif target is None:
        message = "%s has no readable file with rows yet. The source %r creates the topic %r when it finds one."
        log.warning(message, options.origin, spec.label, spec.targets[0])
    if not has_files and options.pattern != "**":
        message = "No file in %s matches the pattern %r yet. A pattern such as '**/*.csv' also searches directories."
        log.warning(message, options.origin, options.pattern)
    return replace(options, creates_target=target is None and samples.schema is None)


def _check_keeps_documents(target: TopicInfo) -> None:
    """Raises `ConfigError` unless a topic keeps the last record of each path, and a tombstone can reach that record."""
    column = target.configs.get("partition.by") or PATH_COLUMN
    is_keyed = target.key_column == column == PATH_COLUMN and target.configs.get("partitioner") != "round_robin"
    if not is_keyed or target.configs.get("cleanup.policy") != "compact":
        raise ConfigError(
            f"With track_changes, the target {target.name!r} needs key_column={PATH_COLUMN!r}, cleanup.policy=compact "
            "and partitions by that key. Pass such a topic, or a new name to let the source create one."
        )


def _inspect(options: FileOptions, wants_schema: bool) -> tuple[bool, Samples, dict[str, str]] | ConfigError:
    """Returns whether a file is selected, the samples of the first ones, and why other paths are skipped.

    It also returns its error, because Ray would wrap a raised one.
    """
    selection = FileSelection(options.pattern, options.format)
    try:
        with closing(options.open_store()) as store, retrying():
            listing = repeat(lambda: selection.list_files(store, limit=MAX_LISTED_SAMPLES))
            if refusal := find_enclosing_table(f"{options.origin}/{selection.prefix}"[:-1]):
                return ConfigError(refusal)
            first = heapq.nsmallest(MAX_TRIED_SAMPLES, listing.files)
            samples = repeat(lambda: options.sample(store, first if wants_schema else []))
            return bool(first), samples, listing.tables | listing.unlisted | listing.ignored
    except StoreError as error:
        if not options.is_bucket:
            return ConfigError(f"{error}. Pass a directory that exists, and that all workers can read.")
        return ConfigError(
            f"{error}. Check the URI, and the credentials in the environment of Ray's workers. You can pass them as "
            "runtime_env={'env_vars': {...}}. For a public bucket, set AWS_SKIP_SIGNATURE, GOOGLE_SKIP_SIGNATURE or "
            "AZURE_SKIP_SIGNATURE to 'true' there."
        )


def _parse_uri(uri: Any) -> str:
    """Returns the form of a directory or a URI by which the ledger identifies it."""
    text = check_text(os.fspath(uri) if isinstance(uri, os.PathLike) else uri, "uri")
    check_no_secret(text)
    parts = urlsplit(text) if "://" in text else None
    if parts is None or parts.scheme == "file":
        path = os.path.abspath(os.path.expanduser(text if parts is None else unquote(parts.path)))
        if not text or os.path.isfile(path) or ("*" in path and not os.path.isdir(path)):
            raise ConfigError(f"{text!r} is not a directory. Pass the directory, and select its files with pattern.")
        return path
    if parts.scheme not in _SCHEMES:
        schemes = ", ".join(f"{scheme}://" for scheme in _SCHEMES)
        raise ConfigError(f"uri must be a directory or start with one of {schemes}, not with {parts.scheme}://.")
    if "*" in text:
        raise ConfigError(f"{text!r} contains a wildcard. Pass the prefix, and select its files with pattern.")
    return text.rstrip("/")
