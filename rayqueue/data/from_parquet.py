"""`from_parquet`: Parquet files into a topic, each row once, however often it is run."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs
from pyarrow.dataset import HivePartitioning, get_partition_keys

from rayqueue.client.accumulator import ProducerTopic
from rayqueue.client.arguments import positive_int
from rayqueue.config.clients import ProducerConfig
from rayqueue.data.archive_directory import facts_of, locate
from rayqueue.data.connection import connected
from rayqueue.data.threads import share_out
from rayqueue.data.write_ids import named_producer
from rayqueue.data.writing import RowsWritten, RowWriter, WriteTarget
from rayqueue.errors import ArchiveMismatch, SchemaMismatch, UnknownTopicOrPartition

log = logging.getLogger("rayqueue.data")

_TABLE_BYTES = 4 << 20
_TABLE_ROWS = 1 << 16  # values that repeat take next to nothing in a file, and all their bytes in a table
_FOOTERS_AT_ONCE = 16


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

    You can repeat an interrupted call without creating duplicates, within `producer.id.expiration.ms` (one day by
    default). Until the load is complete, do not change the files, the number of partitions or the partitioner. You may
    add files.

    Args:
        path: A file, a directory to read recursively, or a URI such as `s3://bucket/directory`.
        topic: The name of the topic. The files must have the columns that `Producer.produce_batch` expects.
        key_column: For an untyped topic, the column to use as the key instead of `key`.
        load_id: The scope of deduplication. Use a different id to write the same rows again.
        threads: The number of partitions of an archive to write concurrently.
        producer_config: Settings for the producers, such as `{"compression.type": "zstd"}`.
        filesystem: The file system of `path`. By default it is inferred from the path.
        **settings: Connection settings, such as `cluster`, `bootstrap_servers` and `token`.

    Raises:
        UnknownTopicOrPartition: The topic does not exist, or has fewer partitions than the archive.
        SchemaMismatch: A file's columns do not match the topic. No row was written.
        ArchiveMismatch: A file is not in Parquet format, or the files overlap or belong to several topics. It is also
            raised if the topic is compacted and its number of partitions differs from the archive's.
        OSError: The path does not exist or cannot be read.
    """
    with connected(settings) as (client, connection):
        info = client.topic(topic, refresh=True)
        target = WriteTarget.of(info, connection, key_column, producer_config)
    found, base = locate(path, filesystem)
    producer_topic = ProducerTopic(info, ProducerConfig.parse(target.connection))
    # By another rule rows go elsewhere: what one partition had taken would be left out of what another one is to take.
    rule = f"{target.partitions} {producer_topic.partitioner.strategy} {producer_topic.partition_column} {key_column}"
    files = _files(found, base, rule, load_id, producer_topic.schema)
    _check_schemas(files, producer_topic, key_column)
    chains = _chains(files, target)
    _check_keys_stay(files, producer_topic, target, compacted="compact" in info.configs.get("cleanup.policy", ""))
    with ExitStack() as stack:
        count = min(positive_int(threads, "threads"), len(chains))
        writers = [stack.enter_context(RowWriter(target)) for _ in range(count)]
        written = [one for chain in share_out(partial(_load, found, topic), chains, writers) for one in chain]
    paths = [file.path for chain in chains for file in chain]
    return TopicLoad(paths, sum(one.rows for one in written), sum(one.deleted for one in written))


class _File(NamedTuple):
    """A Parquet file.

    Attributes:
        work: names the work of writing it, whoever does it. schema: of its rows, with those columns that stand in its
            path. batch_rows: as many as make a table of some megabytes.
        archived: of what `to_parquet` wrote, its facts. has_keys: whether it has a column `key` that is not all null.
    """

    path: str
    work: str
    schema: pa.Schema
    in_path: dict[str, pa.Scalar]
    batch_rows: int
    archived: dict[str, Any] | None
    has_keys: bool


def _files(filesystem: fs.FileSystem, base: str, rule: str, load_id: str, wanted: pa.Schema) -> list[_File]:
    info = filesystem.get_file_info(base)
    infos = [info]
    if info.type == fs.FileType.NotFound:
        raise FileNotFoundError(f"{base} does not exist.")
    if info.type == fs.FileType.Directory:
        below = filesystem.get_file_info(fs.FileSelector(base, recursive=True))
        infos = sorted((one for one in below if _is_data(one, base)), key=lambda one: one.path)
        if not infos:
            raise FileNotFoundError(f"{base} contains no Parquet files.")
    with ThreadPoolExecutor(_FOOTERS_AT_ONCE) as pool:
        return list(pool.map(partial(_look_at, filesystem, rule, load_id, wanted), infos))


def _is_data(info: fs.FileInfo, base: str) -> bool:
    """Whether a file is one that readers of Parquet directories take: hidden ones are somebody's notes or drafts."""
    parts = info.path[len(base) :].split("/")
    return info.is_file and info.path.endswith(".parquet") and not any(part.startswith((".", "_")) for part in parts)


def _look_at(filesystem: fs.FileSystem, rule: str, load_id: str, wanted: pa.Schema, info: fs.FileInfo) -> _File:
    with filesystem.open_input_file(info.path) as opened:
        try:
            parquet = pq.ParquetFile(opened)
        except pa.ArrowInvalid as error:
            raise ArchiveMismatch(f"{info.path} is not a Parquet file: {error}") from error
        metadata = parquet.metadata
        facts = facts_of(metadata.metadata)
        if facts is None:
            # The whole path: jobs give their files the same names in each directory.
            work = f"file {info.path} {info.size} {info.mtime_ns} {rule}"
        else:
            work = "archive {topic_id} {partition} {start} {end} {records}".format(**facts)
        size = sum(metadata.row_group(index).total_byte_size for index in range(metadata.num_row_groups))
        rows = min(_TABLE_ROWS, max(1, _TABLE_BYTES * metadata.num_rows // max(1, size)))
        schema = parquet.schema_arrow
        in_path = _in_path(info.path, [field for field in wanted if field.name not in schema.names])
        for name, value in in_path.items():
            schema = schema.append(pa.field(name, value.type))
        work = f"{load_id} {work}" if load_id else work
        return _File(info.path, work, schema, in_path, rows, facts, _has_keys(metadata))


def _has_keys(metadata: pq.FileMetaData) -> bool:
    places = [n for n in range(metadata.num_columns) if metadata.schema.column(n).path == "key"]
    chunks = (metadata.row_group(group).column(n) for n in places for group in range(metadata.num_row_groups))
    return any(chunk.statistics is None or chunk.statistics.num_values for chunk in chunks)


def _in_path(path: str, missing: Sequence[pa.Field]) -> dict[str, pa.Scalar]:
    """Columns whose value, the same in all rows, is a directory's name, as Hive, Spark and Ray Data have them."""
    directories = {part.partition("=")[0] for part in path.split("/")[:-1] if "=" in part}
    fields = pa.schema([field for field in missing if field.name in directories])
    if not fields.names:
        return {}
    try:
        found = get_partition_keys(HivePartitioning(fields).parse(path))
        return {name: pa.scalar(value, fields.field(name).type) for name, value in found.items()}
    except pa.ArrowException as error:
        raise SchemaMismatch(f"A directory name in {path} is not a valid value for its column: {error}") from error


def _check_schemas(files: Sequence[_File], topic: ProducerTopic, key_column: str | None) -> None:
    seen: list[pa.Schema] = []
    for file in files:
        if file.schema not in seen:
            seen.append(file.schema)
            try:
                topic.convert_table(pa.Table.from_batches([], file.schema), key_column)
            except SchemaMismatch as error:
                raise SchemaMismatch(f"{file.path}: {error}") from error


def _chains(files: Sequence[_File], target: WriteTarget) -> list[list[_File]]:
    """What has to be written one after another: the files of a partition, and those that are no archive's."""
    ids = {file.archived["topic_id"]: file.archived["topic"] for file in files if file.archived}
    if len(ids) > 1:
        raise ArchiveMismatch(
            f"The path contains archives of {len(ids)} topics ({', '.join(sorted(ids.values()))}). Load one at a time."
        )
    chains: dict[int, list[_File]] = {}
    for file in sorted(files, key=lambda one: one.archived["start"] if one.archived else 0):
        partition = file.archived["partition"] if file.archived else -1
        chain = chains.setdefault(partition, [])
        before = chain[-1] if chain else None
        if partition >= target.partitions:
            raise UnknownTopicOrPartition(
                f"The archive contains partition {partition}, but topic {target.topic!r} has only {target.partitions} "
                f"partitions. Run `rayqueue topic add-partitions {target.topic} TOTAL`."
            )
        if before and before.archived and file.archived and before.archived["end"] > file.archived["start"]:
            raise ArchiveMismatch(f"{before.path} and {file.path} contain the same records. Remove one of them.")
        chain.append(file)
    return list(chains.values())


def _check_keys_stay(files: Sequence[_File], topic: ProducerTopic, target: WriteTarget, *, compacted: bool) -> None:
    """An archive's records go back where they were, and a key's later ones where the number of partitions says."""
    had = max((file.archived["partitions"] for file in files if file.archived), default=target.partitions)
    keyed = topic.partition_column if topic.typed else any(file.has_keys for file in files if file.archived)
    if had == target.partitions or not keyed or not topic.partitioner.uses_keys:
        return
    split = (
        f"The archived topic had {had} partitions, but {target.topic!r} has {target.partitions}. New records may go "
        "to a different partition than restored records with the same key"
    )
    if compacted:
        raise ArchiveMismatch(
            f"{split}, so compaction would not replace the restored records. Restore into a topic with {had} "
            "partitions."
        )
    log.warning(
        "%s, so their order is not preserved. Restore into a topic with %d partitions to avoid this.", split, had
    )


def _load(filesystem: fs.FileSystem, topic: str, writer: RowWriter, chain: Sequence[_File]) -> list[RowsWritten]:
    """Writes files, one after another."""
    done = []
    for file in chain:
        partition = None if file.archived is None else file.archived["partition"]
        written = writer.write(named_producer(file.work), partial(_rows, filesystem, file), partition)
        log.info("Loaded %s: wrote %d records to topic %s", file.path, written.rows, topic)
        if written.deleted:
            log.warning(
                "Skipped part of %s: %d records were written to topic %s earlier and have since been deleted. Use a "
                "different load_id to write them again.",
                file.path,
                written.deleted,
                topic,
            )
        done.append(written)
    return done


def _rows(filesystem: fs.FileSystem, file: _File) -> Iterator[pa.Table]:
    with filesystem.open_input_file(file.path) as opened:
        for batch in pq.ParquetFile(opened).iter_batches(file.batch_rows):
            table = pa.Table.from_batches([batch])
            for name, value in file.in_path.items():
                table = table.append_column(name, pa.repeat(value, table.num_rows))
            yield table
