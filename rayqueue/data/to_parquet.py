"""`to_parquet`: the archive of a topic. Run again, it goes on after what is there."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

from rayqueue.client.arguments import positive_int
from rayqueue.client.tables import TopicLayout
from rayqueue.data.archive_directory import ArchivedFile, ArchiveDirectory
from rayqueue.data.connection import connected
from rayqueue.data.positions import resolve
from rayqueue.data.reading import OnMissing, RangeReader, check_on_missing, check_same_topic
from rayqueue.data.threads import share_out
from rayqueue.data.topic_range import Interval, Slice, TopicRange
from rayqueue.errors import ConfigError, SchemaMismatch

log = logging.getLogger("rayqueue.data")

_ROW_GROUP_BYTES = 64 << 20


class TopicArchive(NamedTuple):
    """The result of `to_parquet`.

    Attributes:
        files: The names of the files that this call wrote, sorted by partition and offset.
        records: The number of records in those files.
        archived: All offsets that the directory now contains, including those from earlier calls.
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
    filesystem: fs.FileSystem | None = None,
    **settings: Any,
) -> TopicArchive:
    """Copies a topic to Parquet files, skipping the records that the directory already contains.

    Each file contains consecutive offsets of one partition, with the columns of `Consumer.consume_arrow`. A file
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
        on_missing: What to do if retention deletes records before they are read. `"error"` raises `OffsetOutOfRange`,
            and `"earliest"` skips them.
        filesystem: The file system of `path`. By default it is inferred from the path.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Raises:
        ArchiveMismatch: The directory contains other files, or the archive of an earlier topic with the same name.
        OffsetOutOfRange: Retention deleted records before they were read.
        SchemaMismatch: Parquet does not support the type of a column.
        ConfigError: An argument is invalid.
        OSError: The directory cannot be written.
    """
    check_on_missing(on_missing)
    limits = _Limits(
        None if max_records is None else positive_int(max_records, "max_records"), positive_int(max_bytes, "max_bytes")
    )
    with connected(settings) as (client, connection):
        info = client.topic(source.topic if isinstance(source, TopicRange) else source, refresh=True)
        if isinstance(source, TopicRange):
            check_same_topic(source, info.topic_id)
        else:
            source = resolve(client, connection, info, "earliest", "latest", None, on_missing)
    directory = ArchiveDirectory(path, filesystem, info.name, info.topic_id.hex())
    held = directory.held()
    _tell_of_gaps(source, held)
    partitions = list((source - held).intervals)
    job = _Job(source, directory, TopicLayout(info), len(info.partitions), limits, compression)
    with ExitStack() as stack:
        count = min(positive_int(threads, "threads"), len(partitions))
        readers = [stack.enter_context(RangeReader(connection, on_missing)) for _ in range(count)]
        written = [file for files in share_out(job.archive, partitions, readers) for file in files]
    return TopicArchive([name for name, _ in written], sum(records for _, records in written), directory.held())


def _tell_of_gaps(wanted: TopicRange, held: TopicRange) -> None:
    for partition, intervals in wanted.intervals.items():
        before = held.intervals.get(partition)
        if before and before[-1][1] < intervals[0][0]:
            log.warning(
                "The archive of %s-%d lacks offsets %d to %d, which may have been deleted. Run to_parquet more often "
                "than the retention period.",
                wanted.topic,
                partition,
                before[-1][1],
                intervals[0][0] - 1,
            )


class _Limits(NamedTuple):
    """Of a file."""

    records: int | None
    size: int


class _Job(NamedTuple):
    """What all partitions have in common."""

    wanted: TopicRange
    directory: ArchiveDirectory
    layout: TopicLayout
    partitions: int
    limits: _Limits
    compression: str

    def archive(self, reader: RangeReader, partition: int) -> list[tuple[str, int]]:
        """Writes what is wanted of a partition and not there; each file's name and number of records."""
        written: list[tuple[str, int]] = []
        while left := (self.wanted - self.directory.held()).intervals.get(partition):
            written += self._write(reader, partition, left[0])
        return written

    def _write(self, reader: RangeReader, partition: int, interval: Interval) -> Iterator[tuple[str, int]]:
        """Ends early where somebody else has published a file in the way."""
        at, end = interval
        tables = reader.read(self.wanted.part([Slice(partition, *interval)]))
        table = next(tables, None)
        while at < end:
            with _Draft(self, partition, at) as draft:
                while table is not None and (room := draft.room()):
                    draft.add(table.slice(0, room))
                    after = table["offset"][min(room, table.num_rows) - 1].as_py() + 1
                    table = table.slice(room) if room < table.num_rows else next(tables, None)
                file = ArchivedFile(self.wanted.topic, partition, at, end if table is None else after)
                if not draft.publish(file):
                    return
            log.info("Archived %s with %d records", file.name, draft.records)
            yield file.name, draft.records
            at = file.end


class _Draft:
    """A file in the making: published, or gone when its block is left."""

    def __init__(self, job: _Job, partition: int, start: int) -> None:
        self._job = job
        self._limits = job.limits
        self.records = 0
        self._path = job.directory.draft(partition, start)
        self._stream = job.directory.filesystem.open_output_stream(self._path)
        self._waiting: list[pa.Table] = []  # of the next row group
        self._waiting_bytes = 0
        self._group_bytes = min(_ROW_GROUP_BYTES, self._limits.size)
        self._writer: Any = None
        self._published = False

    def __enter__(self) -> _Draft:
        try:
            self._writer = pq.ParquetWriter(
                self._stream, self._job.layout.table_schema, compression=self._job.compression
            )
        except pa.ArrowNotImplementedError as error:
            self.__exit__()
            raise SchemaMismatch(
                f"Parquet does not support a column type of topic {self._job.wanted.topic!r}: {error}"
            ) from error
        except pa.ArrowException as error:
            self.__exit__()
            raise ConfigError(f"Parquet does not support compression={self._job.compression!r}: {error}") from error
        return self

    def __exit__(self, *_: object) -> None:
        if not self._published:
            if self._writer is not None:
                self._writer.is_open = False  # or it would write its footer when it is forgotten
            self._stream.close()
            self._job.directory.filesystem.delete_file(self._path)

    def room(self) -> int:
        """How many more records fit; as far as bytes go it is known only afterwards."""
        if self.records and self._stream.tell() >= self._limits.size:
            return 0
        return 2**62 if self._limits.records is None else self._limits.records - self.records

    def add(self, table: pa.Table) -> None:
        """More records."""
        self._waiting.append(table)
        self._waiting_bytes += table.nbytes
        self.records += table.num_rows
        if self._waiting_bytes >= self._group_bytes:
            self._write_group()

    def _write_group(self) -> None:
        if self._waiting:
            group = pa.concat_tables(self._waiting)
            self._writer.write_table(group, row_group_size=group.num_rows)
        self._waiting, self._waiting_bytes = [], 0

    def publish(self, file: ArchivedFile) -> bool:
        """Finishes it under its name; see `ArchiveDirectory.publish`."""
        job = self._job
        self._write_group()
        facts = {"records": self.records, "partitions": job.partitions, "key_column": job.layout.key_column}
        self._writer.add_key_value_metadata(job.directory.facts(file, typed=job.layout.typed, **facts))
        self._writer.close()
        self._stream.close()
        self._published = job.directory.publish(self._path, file)
        return self._published
