"""`to_parquet` and `from_parquet`, which archive a topic to Parquet files and load Parquet files into a topic.

An archive is a directory with the records of one topic::

    clicks-0-00000000000000000000-00000000000000050000.parquet      partition 0, offsets 0 to 49,999
    clicks-0-00000000000000050000-00000000000000061234.parquet
    .clicks-0-00000000000000061234-5f0c...a1.draft                  a file that is incomplete or was abandoned
    .lock                                                           locked while a draft is renamed, on local disks

The file names determine which offsets the archive contains. Each file also has a JSON object in its metadata, under the
key `rayqueue`, with its offsets, the topic's id, the topic's number of partitions and its schema definition.

A file of a typed topic has one schema version, and only those optional system columns that the partition has used. A
restore converts all files to the newest version in the archive.
"""

from __future__ import annotations

import base64
import fcntl
import hashlib
import json
import logging
import os
import re
import sys
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NamedTuple, TypeVar

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow import fs
from pyarrow.dataset import HivePartitioning, get_partition_keys

from rayqueue._internal.files import OsFiles
from rayqueue.client.arguments import positive_int
from rayqueue.client.producer.accumulator import ProducerTopic
from rayqueue.client.values.coercion import TableConverter
from rayqueue.client.values.decoding import to_declared
from rayqueue.client.values.tables import LEADING_COLUMNS, TopicLayout
from rayqueue.config.clients import ProducerConfig
from rayqueue.data.connection import MetadataClient, connect
from rayqueue.data.reader import RangeReader
from rayqueue.data.topic_range import IsolationLevel, OnMissing, Slice, TopicRange, fetch_watermarks, resolve_range
from rayqueue.data.writer import RowsWritten, RowWriter, WriteTarget, named_producer_id
from rayqueue.errors import ArchiveMismatch, ConfigError, OffsetOutOfRange, SchemaMismatch, UnknownTopicOrPartition
from rayqueue.format.batch_header import HAS_KEYS, HAS_RESCUED, HAS_TOMBSTONES
from rayqueue.format.log_schema import LogSchema, SchemaHistory
from rayqueue.format.projection import layout_converter
from rayqueue.format.schema_changes import UNTYPED, SchemaDefinition
from rayqueue.format.schemas import declared_type
from rayqueue.protocol.controller import TopicInfo

log = logging.getLogger("rayqueue.data")

Client = TypeVar("Client", RangeReader, RowWriter)
Item = TypeVar("Item")
Result = TypeVar("Result")

_METADATA_KEY = b"rayqueue"
_ARCHIVE_FORMAT = 1
_ARCHIVE_FILE_NAME = re.compile(r"(?P<topic>.+)-(?P<partition>\d+)-(?P<start>\d{20})-(?P<end>\d{20})\.parquet")
_DRAFT_SUFFIX = ".draft"
# A draft that has not been modified for this long belongs to a process that has crashed.
_MAX_DRAFT_AGE = timedelta(days=1)
_ROW_GROUP_BYTES = 64 << 20

_LOAD_TABLE_BYTES = 4 << 20
# The rows are also limited, because repeated values take almost no space in a file but their full size in a table.
_LOAD_TABLE_ROWS = 1 << 16
_FOOTER_THREADS = 16
# The end of a file contains the footer, with the sizes and statistics of all columns.
_FINGERPRINT_BYTES = 64 << 10
_PARQUET_MAGIC = b"PAR1"
# These files have the Parquet format, but only repeat the footers of other files.
_SUMMARY_FILES = ("_metadata", "_common_metadata")


# Archiving


class TopicArchive(NamedTuple):
    """The result of `to_parquet`.

    Attributes:
        files: The names of the files that this call wrote, sorted by partition and offset.
        records: The number of records in those files.
        archived: All offsets that the directory now covers, including those from earlier calls.
    """

    files: list[str]
    records: int
    archived: TopicRange


def to_parquet(
    source: str | TopicRange,
    path: str | os.PathLike[str],
    *,
    max_records: int | None = None,
    max_bytes: int = 256 << 20,
    compression: str = "zstd",
    threads: int = 2,
    on_missing: OnMissing = "error",
    isolation_level: IsolationLevel = "read_committed",
    filesystem: fs.FileSystem | None = None,
    **settings: Any,
) -> TopicArchive:
    """Copies a topic to Parquet files, skipping the records that the directory already contains.

    Each file contains consecutive offsets of one partition, with the columns of `Consumer.consume_arrow`. For a
    typed topic, it also has `key`, `headers`, `tombstone` and the rescued columns if its records use them. A file
    becomes visible only when it is complete, so you can interrupt and repeat the call. Concurrent calls are safe on a
    local file system. Use `from_parquet` to restore the records.

    Args:
        source: The name of a topic, or a `TopicRange`.
        path: A directory or a URI such as `s3://bucket/directory`. It is created if necessary, and must be used for
            this topic only.
        max_records: The maximum number of records in a file.
        max_bytes: The approximate maximum size of a file, in bytes.
        compression: The compression codec, as in `pyarrow.parquet.ParquetWriter`.
        threads: The number of partitions to write concurrently. Each thread uses about 100 MB of memory.
        on_missing: What to do if retention deletes records before they are read, during this call or since the previous
            one. `"error"` raises `OffsetOutOfRange`. `"earliest"` skips them and logs a warning, and later calls treat
            their offsets as archived.
        isolation_level: With `"read_committed"`, a partition ends before its first open transaction, and aborted
            records are skipped. `"read_uncommitted"` includes the records of open and aborted transactions.
        filesystem: The file system of `path`. By default it is inferred from the path.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Raises:
        ArchiveMismatch: The directory contains other files, or the archive of an earlier topic with the same name.
        OffsetOutOfRange: Retention deleted records before they were read, or the log ends before the archive does.
        SchemaMismatch: Parquet does not support the type of a column.
        ConfigError: An argument is invalid.
        OSError: The directory cannot be written.
    """
    options = _FileOptions(
        sys.maxsize if max_records is None else positive_int(max_records, "max_records"),
        positive_int(max_bytes, "max_bytes"),
        compression,
    )
    with connect(settings) as (client, connection):
        connection["isolation_level"] = isolation_level
        info, offsets = resolve_range(client, connection, source, on_missing=on_missing)
        archive = _Archive(*_resolve_path(path, filesystem), info, offsets.schema_version)
        archived = archive.offsets()
        if not isinstance(source, TopicRange):
            offsets = offsets.part([*offsets, *_deleted_since(archived, client)])
    files = _run_concurrently(
        partial(_archive_partition, archive, offsets, options),
        list((offsets - archived).intervals),
        partial(RangeReader, connection, on_missing),
        threads,
    )
    return TopicArchive([name for name, _ in files], sum(records for _, records in files), archive.offsets())


def _deleted_since(archived: TopicRange, client: MetadataClient) -> Iterator[Slice]:
    """Yields the offsets between the end of the archive and the start of the log. Reading them applies `on_missing`."""
    watermarks = client.run(fetch_watermarks(client.metadata, archived.topic, list(archived.intervals)))
    for partition, (low, high) in watermarks.items():
        end = archived.intervals[partition][-1][1]
        if end > high:
            raise OffsetOutOfRange(
                f"The archive of {archived.topic}-{partition} ends at offset {end}, but the log ends at {high}. "
                "Records may have been lost in an unclean leader election. Use a new directory, because this one would "
                "omit the records that reuse their offsets."
            )
        if end < low:
            yield Slice(partition, end, low)


class _FileOptions(NamedTuple):
    max_records: int
    max_bytes: int
    compression: str


def _archive_partition(
    archive: _Archive, offsets: TopicRange, options: _FileOptions, reader: RangeReader, partition: int
) -> Iterator[tuple[str, int]]:
    """Writes the offsets of a partition that the archive lacks. Yields each file's name and number of records."""
    offset_column = archive.layout.metadata_columns.offset
    while missing := (offsets - archive.offsets()).intervals.get(partition):
        start, end = missing[0]
        with closing(reader.read(offsets.part([Slice(partition, start, end)]), archive.columns)) as tables:
            table, optional_columns = next(tables, None), 0
            while start < end:
                optional_columns |= 0 if table is None else archive.optional_columns(table)
                with closing(
                    _Draft(archive, partition, start, archive.file_schema(optional_columns), options)
                ) as draft:
                    while table is not None and (capacity := draft.capacity()):
                        if archive.optional_columns(table) & ~optional_columns:
                            break  # The table needs a file with more columns.
                        draft.append(table.slice(0, capacity))
                        next_offset = table[offset_column][min(capacity, table.num_rows) - 1].as_py() + 1
                        table = table.slice(capacity) if capacity < table.num_rows else next(tables, None)
                    contents = Slice(partition, start, end if table is None else next_offset)
                    if not draft.publish(contents):
                        break  # A concurrent call has archived some of these records.
                log.info("Archived %s with %d records", archive.file_name(contents), draft.records)
                yield archive.file_name(contents), draft.records
                start = contents.end


class _Archive:
    """An archive directory. The constructor creates it if necessary.

    Attributes:
        columns: The columns to read from the topic.

    Raises:
        ArchiveMismatch: The directory contains other Parquet files, or the archive of an earlier topic.
    """

    def __init__(self, filesystem: fs.FileSystem, path: str, info: TopicInfo, schema_version: int | None) -> None:
        self.filesystem = filesystem
        self.layout = layout = TopicLayout(info, schema_version=schema_version)
        self._optional_fields = layout.metadata_columns.optional_fields() if layout.typed else []
        self.columns = [*layout.table_schema.names, *(field.name for _, field in self._optional_fields)]
        self._definition = info.schema.at_version(layout.schema.version)
        self._path = path
        self._partition_count = len(info.partitions)
        filesystem.create_dir(path, recursive=True)
        self._check_topic_id()
        self._remove_abandoned_drafts()

    def offsets(self) -> TopicRange:
        """Returns the offsets that the archive contains."""
        return TopicRange(self.layout.topic, {}, self.layout.topic_id.hex()).part(self._files())

    def optional_columns(self, table: pa.Table) -> int:
        """Returns the bits of the optional system columns that a table with `columns` uses."""
        attributes, names = 0, self.layout.metadata_columns
        for bit, field in self._optional_fields:
            column = table[field.name]
            if pc.any(column).as_py() if field.name == names.tombstone else column.null_count < len(column):
                attributes |= bit
        if self.layout.key_column and not attributes & HAS_RESCUED:
            attributes &= ~HAS_KEYS  # The key column has the keys.
        return attributes

    def file_schema(self, optional_columns: int) -> pa.Schema:
        """Returns the schema of a file with the given optional system columns."""
        fields = list(self.layout.table_schema)
        if optional_columns & (HAS_TOMBSTONES | HAS_RESCUED):
            fields[LEADING_COLUMNS:] = [field.with_nullable(True) for field in fields[LEADING_COLUMNS:]]
        return pa.schema([*fields, *(field for bit, field in self._optional_fields if optional_columns & bit)])

    def file_name(self, contents: Slice) -> str:
        return f"{self.layout.topic}-{contents.partition}-{contents.start:020}-{contents.end:020}.parquet"

    def draft_path(self, partition: int, start: int) -> str:
        return f"{self._path}/.{self.layout.topic}-{partition}-{start:020}-{uuid.uuid4().hex}{_DRAFT_SUFFIX}"

    def file_metadata(self, contents: Slice, records: int) -> dict[bytes, bytes]:
        metadata = {
            "format": _ARCHIVE_FORMAT,
            "topic_id": self.layout.topic_id.hex(),
            "topic": self.layout.topic,
            **contents._asdict(),
            "typed": self.layout.typed,
            "records": records,
            "partitions": self._partition_count,
            "key_column": self.layout.key_column,
            "schema": base64.b64encode(msgspec.msgpack.encode(self._definition)).decode(),
        }
        return {_METADATA_KEY: json.dumps(metadata).encode()}

    def publish(self, draft_path: str, contents: Slice) -> bool:
        """Renames a complete draft. Returns False if the archive already contains some of its offsets.

        Only a local file system has a lock. On others, two concurrent calls can both publish the same records.
        """
        if not isinstance(self.filesystem, fs.LocalFileSystem):
            return self._rename_if_new(draft_path, contents)
        with open(draft_path, "rb") as draft:
            os.fsync(draft.fileno())
        with open(f"{self._path}/.lock", "ab") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            published = self._rename_if_new(draft_path, contents)
            OsFiles().sync_directory(self._path)
        return published

    def _rename_if_new(self, draft_path: str, contents: Slice) -> bool:
        partition, start, end = contents
        if any(file.partition == partition and file.start < end and start < file.end for file in self._files()):
            return False
        self.filesystem.move(draft_path, f"{self._path}/{self.file_name(contents)}")
        return True

    def _list(self) -> list[fs.FileInfo]:
        return [info for info in self.filesystem.get_file_info(fs.FileSelector(self._path)) if info.is_file]

    def _files(self) -> Iterator[Slice]:
        for info in self._list():
            if _is_hidden(info.base_name) or not info.base_name.endswith(".parquet"):
                continue
            match = _ARCHIVE_FILE_NAME.fullmatch(info.base_name)
            if match is None or match["topic"] != self.layout.topic:
                raise ArchiveMismatch(
                    f"{self._path} contains {info.base_name}, which is not part of an archive of topic "
                    f"{self.layout.topic!r}. Use a separate directory for each topic."
                )
            yield Slice(int(match["partition"]), int(match["start"]), int(match["end"]))

    def _check_topic_id(self) -> None:
        """Checks only one file, because this check prevents the files of two topics from being mixed."""
        contents = next(self._files(), None)
        if contents is None:
            return
        with self.filesystem.open_input_file(f"{self._path}/{self.file_name(contents)}") as file:
            metadata = _archive_metadata(pq.read_metadata(file))
        if metadata is None or metadata["topic_id"] != self.layout.topic_id.hex():
            raise ArchiveMismatch(
                f"{self._path} contains the archive of an earlier topic named {self.layout.topic!r}, which was "
                "deleted. Use a different directory."
            )

    def _remove_abandoned_drafts(self) -> None:
        oldest = datetime.now(UTC) - _MAX_DRAFT_AGE
        for info in self._list():
            if info.base_name.endswith(_DRAFT_SUFFIX) and info.mtime is not None and info.mtime < oldest:
                self.filesystem.delete_file(info.path)


class _Draft:
    """An archive file that is being written. `close` deletes it unless it was published.

    Attributes:
        records: The number of records that were appended.
    """

    def __init__(self, archive: _Archive, partition: int, start: int, schema: pa.Schema, options: _FileOptions) -> None:
        self.records = 0
        self._schema = schema
        self._archive = archive
        self._options = options
        self._row_group: list[pa.Table] = []
        self._row_group_bytes = 0
        self._published = False
        self._path = archive.draft_path(partition, start)
        self._stream = archive.filesystem.open_output_stream(self._path)
        try:
            self._writer = pq.ParquetWriter(self._stream, schema, compression=options.compression)
        except pa.ArrowException as error:
            self._delete()
            if isinstance(error, pa.ArrowNotImplementedError):
                raise SchemaMismatch(
                    f"Parquet does not support a column type of topic {archive.layout.topic!r}: {error}"
                ) from error
            raise ConfigError(f"Parquet does not support compression={options.compression!r}: {error}") from error

    def capacity(self) -> int:
        """Returns the number of records that can still be appended. The size in bytes is known only afterwards."""
        if self.records and self._stream.tell() >= self._options.max_bytes:
            return 0
        return self._options.max_records - self.records

    def append(self, table: pa.Table) -> None:
        table = pa.Table.from_arrays(table.select(self._schema.names).columns, schema=self._schema)
        self._row_group.append(table)
        self._row_group_bytes += table.nbytes
        self.records += table.num_rows
        if self._row_group_bytes >= min(_ROW_GROUP_BYTES, self._options.max_bytes):
            self._write_row_group()

    def publish(self, contents: Slice) -> bool:
        """Completes the file. See `_Archive.publish`."""
        self._write_row_group()
        self._writer.add_key_value_metadata(self._archive.file_metadata(contents, self.records))
        self._writer.close()
        self._stream.close()
        self._published = self._archive.publish(self._path, contents)
        return self._published

    def close(self) -> None:
        if not self._published:
            self._writer.is_open = False  # Otherwise its finalizer would write a footer to the closed stream.
            self._delete()

    def _write_row_group(self) -> None:
        if self._row_group:
            table = pa.concat_tables(self._row_group)
            self._writer.write_table(table, row_group_size=table.num_rows)
        self._row_group, self._row_group_bytes = [], 0

    def _delete(self) -> None:
        self._stream.close()
        self._archive.filesystem.delete_file(self._path)


# Loading


class TopicLoad(NamedTuple):
    """The result of `from_parquet`.

    Attributes:
        files: The paths of the files that were read, in order.
        records: The number of rows in those files.
        deleted: The number of rows that an earlier call wrote and that have since been deleted from the topic. They are
            not written again unless you use a different `load_id`.
    """

    files: list[str]
    records: int
    deleted: int


def from_parquet(
    path: str | os.PathLike[str],
    topic: str,
    key_column: str | None = None,
    *,
    ignore: str | Sequence[str] = (),
    load_id: str = "",
    threads: int = 2,
    producer_config: Mapping[str, Any] | None = None,
    filesystem: fs.FileSystem | None = None,
    **settings: Any,
) -> TopicLoad:
    """Writes the rows of Parquet files to a topic.

    The records of an archive from `to_parquet` return to their original partitions, in their original order, with their
    keys, headers and timestamps. They get new offsets. Other Parquet files are read in the order of their names, and
    their rows are partitioned by key. A column may come from the path, as in `day=2026-01-31/part-0.parquet`.

    Every file in a directory must be a Parquet file, whatever its extension. The exceptions are hidden files that
    contain no rows, such as `_SUCCESS` and `.part-0.crc`, and the files that you list in `ignore`.

    You can repeat an interrupted call without creating duplicates, within `producer.id.expiration.ms` (one day by
    default). Until the load is complete, do not change the files, the number of partitions or the partitioner. You may
    add files.

    Args:
        path: A file, a directory to read recursively, or a URI such as `s3://bucket/directory`.
        topic: The name of the topic. The files must have the columns that `Producer.produce_batch` expects.
        key_column: For an untyped topic, the column to use as the key instead of `key`.
        ignore: Glob patterns for files and directories to omit, such as `["*.md", "_temporary"]`. A pattern matches a
            name, or a path relative to `path`.
        load_id: The scope of deduplication. Use a different id to write the same rows again.
        threads: The number of partitions of an archive to write concurrently.
        producer_config: Settings for the producers, such as `{"compression.type": "zstd"}`.
        filesystem: The file system of `path`. By default it is inferred from the path.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Raises:
        UnknownTopicOrPartition: The topic does not exist, or has fewer partitions than the archive.
        SchemaMismatch: A file's columns do not match the topic. No row was written.
        ArchiveMismatch: A file is not in Parquet format, a Parquet file is hidden, or the files overlap or belong to
            several topics. It is also raised if the topic is compacted and its number of partitions differs from the
            archive's. No row was written.
        OSError: The path does not exist or cannot be read.
    """
    with connect(settings) as (client, connection):
        info = client.topic(topic, refresh=True)
    target = WriteTarget.of(info, connection, key_column, producer_config)
    producer_topic = ProducerTopic(info, ProducerConfig.parse(target.connection))
    filesystem, base = _resolve_path(path, filesystem)
    paths = _list_files(filesystem, base, [ignore] if isinstance(ignore, str) else ignore)
    with ThreadPoolExecutor(_FOOTER_THREADS) as pool:
        files = list(pool.map(partial(_inspect_file, filesystem, producer_topic), paths))
    files = _with_newest_schema(files)
    _check_schemas(files, producer_topic, key_column)
    _warn_about_directory_columns(files, base, topic)
    sequences = _order_files(files, target)
    _check_partition_count(files, producer_topic)
    # Sequence numbers identify rows only while the routing is unchanged, so the routing is part of the producer id.
    routing = (
        f"{target.partitions} {producer_topic.partitioner.strategy} {producer_topic.partition_field_id} {key_column}"
    )

    def load(writer: RowWriter, sequence: Sequence[_InputFile]) -> Iterator[RowsWritten]:
        for file in sequence:
            name = f"{load_id} {file.identity} {routing if file.partition is None else ''}".strip()
            written = writer.write(named_producer_id(name), partial(_read_file, filesystem, file), file.partition)
            log.info("Loaded %s: wrote %d records to topic %s", file.path, written.rows, topic)
            if written.deleted:
                log.warning(
                    "Skipped part of %s: %d records were written to topic %s earlier and have since been deleted. Use "
                    "a different load_id to write them again.",
                    file.path,
                    written.deleted,
                    topic,
                )
            yield written

    results = _run_concurrently(load, sequences, partial(RowWriter, target), threads)
    loaded = [file.path for sequence in sequences for file in sequence]
    return TopicLoad(loaded, sum(result.rows for result in results), sum(result.deleted for result in results))


@dataclass(frozen=True)
class _InputFile:
    """A Parquet file to load.

    Attributes:
        identity: A text that is the same whenever the same rows are loaded. The producer id is derived from it.
        schema: The schema of the rows, including `path_columns`.
        path_columns: The columns whose values come from directory names.
        int96_columns: The columns with the legacy timestamps of Spark and Hive, each with the time zone to assume.
        table_rows: The number of rows to read at a time.
        archive: The metadata from `to_parquet`, or None if the file is not part of an archive.
        has_keys: Whether the file has a column for the record keys that may contain a value.
        upgrade: Converts the tables of an archived file to the archive's newest schema version, or is None.
    """

    path: str
    identity: str
    schema: pa.Schema
    path_columns: dict[str, pa.Scalar]
    int96_columns: dict[str, str | None]
    table_rows: int
    archive: dict[str, Any] | None
    has_keys: bool
    upgrade: Callable[[pa.Table], pa.Table] | None = None

    @property
    def partition(self) -> int | None:
        """The partition to which an archived file is restored."""
        return None if self.archive is None else self.archive["partition"]


def _list_files(filesystem: fs.FileSystem, base: str, ignore: Sequence[str]) -> list[fs.FileInfo]:
    """Returns the files to load, sorted by path. It omits only ignored files and hidden files without rows."""
    root = filesystem.get_file_info(base)
    if root.type == fs.FileType.NotFound:
        raise FileNotFoundError(f"{base} does not exist.")
    if root.type != fs.FileType.Directory:
        return [root]
    entries = filesystem.get_file_info(fs.FileSelector(base, recursive=True))
    if isinstance(filesystem, fs.LocalFileSystem):  # Arrow does not list broken symbolic links.
        directories = [Path(info.path) for info in (root, *entries) if info.type == fs.FileType.Directory]
        broken = [path for directory in directories for path in directory.iterdir() if not path.exists()]
        entries += [fs.FileInfo(str(path), fs.FileType.File) for path in broken if path.is_symlink()]
    files = []
    for info in sorted(entries, key=lambda info: info.path):
        relative_path = info.path.removeprefix(root.path).lstrip("/")
        parts = relative_path.split("/")
        if not info.is_file or any(
            fnmatchcase(name, pattern) for name in (relative_path, *parts) for pattern in ignore
        ):
            continue
        hidden = next(filter(_is_hidden, parts), None)
        if hidden is None:
            files.append(info)
        elif _has_parquet_rows(filesystem, info):
            raise ArchiveMismatch(
                f"{info.path} is a Parquet file, but the name {hidden!r} marks it as hidden or temporary. To omit it, "
                f"pass ignore=[{hidden!r}]. To load it, pass its path to from_parquet."
            )
    if not files:
        raise FileNotFoundError(f"{base} contains no Parquet files.")
    return files


def _is_hidden(name: str) -> bool:
    """Applies the convention of Hadoop and Spark, except to partition directories and to the files of an archive."""
    if name.endswith("_$folder$"):  # Hadoop's marker for a directory in an object store.
        return True
    return name.startswith((".", "_")) and "=" not in name and not _ARCHIVE_FILE_NAME.fullmatch(name)


def _has_parquet_rows(filesystem: fs.FileSystem, info: fs.FileInfo) -> bool:
    """Returns whether a hidden file is Parquet data, unlike markers, checksums, summaries and our own drafts."""
    if not info.size or info.base_name in _SUMMARY_FILES or info.base_name.endswith(_DRAFT_SUFFIX):
        return False
    with filesystem.open_input_file(info.path) as file:
        return bool(file.read(len(_PARQUET_MAGIC)) == _PARQUET_MAGIC)


def _inspect_file(filesystem: fs.FileSystem, topic: ProducerTopic, info: fs.FileInfo) -> _InputFile:
    with filesystem.open_input_file(info.path) as file:
        try:
            parquet = pq.ParquetFile(file, coerce_int96_timestamp_unit="us")
        except pa.ArrowInvalid as error:
            raise ArchiveMismatch(
                f"{info.path} is not a Parquet file ({error}). Remove it, or pass ignore=[{info.base_name!r}]."
            ) from error
        footer, schema = parquet.metadata, parquet.schema_arrow
        # A file can be replaced without a change of its size or time, and a derived file can keep the archive metadata.
        tail = file.read_at(_FINGERPRINT_BYTES, max(0, file.size() - _FINGERPRINT_BYTES))
        fingerprint = hashlib.blake2b(tail, digest_size=16).hexdigest()
    archive = _archive_metadata(footer)
    if archive is None:
        # The identity contains the whole path, because many jobs use the same file names in every directory.
        identity = f"file {info.path} {info.size} {info.mtime_ns} {fingerprint}"
    else:
        identity = "archive {topic_id} {partition} {start} {end} {fingerprint}".format(
            **archive, fingerprint=fingerprint
        )
    size = sum(footer.row_group(index).total_byte_size for index in range(footer.num_row_groups))
    table_rows = min(_LOAD_TABLE_ROWS, max(1, _LOAD_TABLE_BYTES * footer.num_rows // max(1, size)))
    path_columns = _parse_path_columns(
        info.path, [field for field in topic.schema.stored() if field.name not in schema.names]
    )
    for name, value in path_columns.items():
        schema = schema.append(pa.field(name, value.type))
    # INT96 values are in UTC, although the type does not state that.
    zoned = {field.name for field in topic.schema.stored() if pa.types.is_timestamp(field.type) and field.type.tz}
    int96_columns = {
        column.path: "UTC" if column.path in zoned else None
        for column in map(footer.schema.column, range(footer.num_columns))
        if column.physical_type == "INT96" and column.path in schema.names
    }
    for name, zone in int96_columns.items():
        schema = schema.set(schema.get_field_index(name), schema.field(name).with_type(pa.timestamp("us", zone)))
    has_keys = _has_values(footer, topic.schema.names.key)
    return _InputFile(info.path, identity, schema, path_columns, int96_columns, table_rows, archive, has_keys)


def _with_newest_schema(files: list[_InputFile]) -> list[_InputFile]:
    """Gives all files of a typed topic's archive the columns of the newest one. Fields are matched by their ids."""
    archived = {
        file.path: _archived_definition(file.archive, file.path)
        for file in files
        if file.archive and file.archive["typed"]
    }
    if len({file.archive["topic_id"] for file in files if file.archive}) != 1 or not archived:
        return files
    history = SchemaHistory(max(archived.values(), key=lambda definition: definition.version))
    upgraded = []
    for file in files:
        if file.path in archived and 0 < (version := archived[file.path].version) < history.latest:
            upgrade = partial(_upgrade, TableConverter(history.version(version), file.path), history.current)
            file = replace(file, upgrade=upgrade)
        upgraded.append(file)
    return upgraded


def archived_columns(file: pq.ParquetFile, path: str) -> pa.Schema | None:
    """Returns the user's columns in a file that `to_parquet` wrote for a typed topic, or None for any other file."""
    archive, schema = _archive_metadata(file.metadata), file.schema_arrow
    if archive is None or not (definition := _archived_definition(archive, path)).typed:
        return None
    declared = LogSchema(definition).declared
    if schema.names[LEADING_COLUMNS:][: len(declared)] != list(declared):
        return None  # Another program has changed the columns and kept the metadata.
    return pa.schema([schema.field(name).with_nullable(column.field.nullable) for name, column in declared.items()])


def _archived_definition(archive: Mapping[str, Any], path: str) -> SchemaDefinition:
    try:
        return msgspec.msgpack.decode(base64.b64decode(archive["schema"]), type=SchemaDefinition)
    except KeyError:  # Release 0.1 had no schema versions.
        return UNTYPED
    except (ValueError, TypeError) as error:
        raise ArchiveMismatch(f"The schema in the metadata of {path} is invalid: {error}") from error


def _upgrade(converter: TableConverter, newest: LogSchema, table: pa.Table) -> pa.Table:
    batch = converter.convert(table, 0)
    attributes = converter.schema.attributes_of(batch)
    batch = layout_converter(converter.schema, attributes, newest, attributes).convert(batch)
    kinds = list(map(declared_type, batch.schema))
    columns = [to_declared(pa.chunked_array([column]), kind) for column, kind in zip(batch.columns, kinds, strict=True)]
    return pa.Table.from_arrays(columns, schema=pa.schema([kind.field for kind in kinds]))


def _has_values(footer: pq.FileMetaData, column: str) -> bool:
    indexes = [index for index in range(footer.num_columns) if footer.schema.column(index).path == column]
    chunks = (footer.row_group(group).column(index) for index in indexes for group in range(footer.num_row_groups))
    return any(chunk.statistics is None or chunk.statistics.num_values for chunk in chunks)


def _parse_path_columns(path: str, fields: Sequence[pa.Field]) -> dict[str, pa.Scalar]:
    """Returns the values of those fields that occur in the path as Hive-style directories, such as `day=2026-01-31`."""
    names = _directory_columns(path)
    schema = pa.schema([field for field in fields if field.name in names])
    if not schema.names:
        return {}
    try:
        values = get_partition_keys(HivePartitioning(schema).parse(path))
        return {name: pa.scalar(value, schema.field(name).type) for name, value in values.items()}
    except pa.ArrowException as error:
        raise SchemaMismatch(f"A directory name in {path} is not a valid value for its column: {error}") from error


def _directory_columns(path: str) -> set[str]:
    return {part.partition("=")[0] for part in path.split("/")[:-1] if "=" in part}


def _warn_about_directory_columns(files: Sequence[_InputFile], base: str, topic: str) -> None:
    """Warns about Hive-style directories below `base` whose values are not loaded."""
    ignored = {
        name
        for file in files
        for name in _directory_columns(file.path.removeprefix(base))
        if name not in file.schema.names
    }
    if ignored:
        log.warning(
            "Ignored the partition columns %s in the directory names below %s, because topic %s does not have them. To "
            "store them, include them in the topic's schema.",
            sorted(ignored),
            base,
            topic,
        )


def _check_schemas(files: Sequence[_InputFile], topic: ProducerTopic, key_column: str | None) -> None:
    checked: list[pa.Schema] = []
    for file in files:
        if file.schema not in checked:
            checked.append(file.schema)
            try:
                empty = pa.Table.from_batches([], file.schema)
                topic.convert_table(empty if file.upgrade is None else file.upgrade(empty), key_column)
            except SchemaMismatch as error:
                raise SchemaMismatch(f"{file.path}: {error}") from error


def _order_files(files: Sequence[_InputFile], target: WriteTarget) -> list[list[_InputFile]]:
    """Returns the sequences of files that must be loaded in order: one for each archived partition, and the rest."""
    topics = {file.archive["topic_id"]: file.archive["topic"] for file in files if file.archive}
    if len(topics) > 1:
        raise ArchiveMismatch(
            f"The path contains archives of {len(topics)} topics ({', '.join(sorted(topics.values()))}). Load one at "
            "a time."
        )
    sequences: dict[int | None, list[_InputFile]] = {}
    for file in sorted(files, key=lambda file: file.archive["start"] if file.archive else 0):
        if file.partition is not None and file.partition >= target.partitions:
            raise UnknownTopicOrPartition(
                f"The archive contains partition {file.partition}, but topic {target.topic!r} has only "
                f"{target.partitions} partitions. Run `rayqueue topic add-partitions {target.topic} TOTAL`."
            )
        sequence = sequences.setdefault(file.partition, [])
        previous = sequence[-1] if sequence else None
        if previous and previous.archive and file.archive:
            if previous.archive["end"] > file.archive["start"]:
                raise ArchiveMismatch(f"{previous.path} and {file.path} contain the same records. Remove one of them.")
            if previous.archive["end"] < file.archive["start"]:
                log.warning("The archive lacks the offsets between %s and %s.", previous.path, file.path)
        sequence.append(file)
    return list(sequences.values())


def _check_partition_count(files: Sequence[_InputFile], topic: ProducerTopic) -> None:
    """Checks that new records will go to the same partitions as the restored records with the same keys."""
    archived_count = max((file.archive["partitions"] for file in files if file.archive), default=topic.partition_count)
    has_keys = topic.partition_column or any(file.has_keys for file in files if file.archive)
    if archived_count == topic.partition_count or not has_keys or not topic.partitioner.uses_keys:
        return
    problem = (
        f"The archived topic had {archived_count} partitions, but {topic.name!r} has {topic.partition_count}. New "
        "records may go to a different partition than restored records with the same key"
    )
    advice = f"Restore into a topic with {archived_count} partitions"
    if "compact" in topic.info.configs.get("cleanup.policy", ""):
        raise ArchiveMismatch(f"{problem}, so compaction would not replace the restored records. {advice}.")
    log.warning("%s, so their order is not preserved. %s to avoid this.", problem, advice)


def _read_file(filesystem: fs.FileSystem, file: _InputFile) -> Iterator[pa.Table]:
    with filesystem.open_input_file(file.path) as stream:
        if file.int96_columns:
            nanoseconds = pq.ParquetFile(stream).iter_batches(file.table_rows, columns=list(file.int96_columns))
        for batch in pq.ParquetFile(stream, coerce_int96_timestamp_unit="us").iter_batches(file.table_rows):
            table = pa.Table.from_batches([batch])
            if file.int96_columns:
                table = _with_int96_columns(table, next(nanoseconds), file.int96_columns)
            for name, value in file.path_columns.items():
                table = table.append_column(name, pa.repeat(value, table.num_rows))
            yield table if file.upgrade is None else file.upgrade(table)


def _with_int96_columns(table: pa.Table, nanoseconds: pa.RecordBatch, zones: Mapping[str, str | None]) -> pa.Table:
    """Uses nanoseconds where they can represent the values. Arrow would silently wrap a date such as 9999-12-31."""
    for name, zone in zones.items():
        largest_us = pc.max(pc.abs(table[name].cast(pa.int64()))).as_py() or 0
        column = nanoseconds[name] if largest_us < 2**63 // 1000 else table[name]
        column = column.cast(pa.timestamp(column.type.unit, zone))
        table = table.set_column(table.schema.get_field_index(name), name, column)
    return table


# Shared functions


def _resolve_path(path: str | os.PathLike[str], filesystem: fs.FileSystem | None) -> tuple[fs.FileSystem, str]:
    """Returns the file system of a path or URI, and the path within that file system."""
    text = os.fspath(path)
    if filesystem is not None:
        return filesystem, text
    if "://" in text:
        return fs.FileSystem.from_uri(text)
    return fs.LocalFileSystem(), os.path.abspath(os.path.expanduser(text))


def _archive_metadata(footer: pq.FileMetaData) -> dict[str, Any] | None:
    """Returns the metadata that `to_parquet` stored in a file, or None if another program wrote the file."""
    metadata = (footer.metadata or {}).get(_METADATA_KEY)
    return None if metadata is None else json.loads(metadata)


def _run_concurrently(
    process: Callable[[Client, Item], Iterator[Result]],
    items: Sequence[Item],
    create_client: Callable[[], Client],
    threads: int,
) -> list[Result]:
    """Processes items on a thread pool with one client for each thread, and returns all results in order.

    The first error or Ctrl-C stops all clients. The exception is raised after the threads have ended.
    """
    idle: SimpleQueue[Client] = SimpleQueue()

    def run(item: Item) -> list[Result]:
        client = idle.get()
        try:
            return list(process(client, item))
        finally:
            idle.put(client)

    with ExitStack() as stack:
        clients: list[Client] = []
        for _ in range(min(positive_int(threads, "threads"), len(items))):
            clients.append(client := create_client())
            stack.enter_context(client)
            idle.put(client)
        pool = stack.enter_context(ThreadPoolExecutor(threads, thread_name_prefix="rayqueue-parquet"))
        try:
            futures = [pool.submit(run, item) for item in items]
            for future in as_completed(futures):
                future.result()
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            for client in clients:
                client.stop()
            raise
        return [result for future in futures for result in future.result()]
