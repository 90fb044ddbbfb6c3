"""What a producer knows about a topic: its schema, its limits and its rules for records. It does no I/O."""

from __future__ import annotations

import math
import time
from collections import defaultdict, deque
from functools import lru_cache
from operator import attrgetter
from random import Random
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.large_inputs import MAX_PART_BYTES
from rayqueue.client.conversion.name_changes import convert_by_name, outdated_names
from rayqueue.client.conversion.rows import RowValidator, TypedValue, to_columns
from rayqueue.client.conversion.serialization import check_row_sizes, make_serializer
from rayqueue.client.conversion.table_converter import ConvertedTable, TableConverter, copier_of
from rayqueue.client.conversion.time_zones import UNKNOWN_ORIGIN, TimeOrigin
from rayqueue.client.network.client import NodeConnection
from rayqueue.client.producer.expiry import age_limit_ms
from rayqueue.client.producer.partitioner import Partitioner
from rayqueue.common.config.clients import ProducerConfig
from rayqueue.common.config.topic import TopicConfig
from rayqueue.common.format.batch_header import HAS_KEYS, BatchLayout
from rayqueue.common.format.codec import (
    NAME as CODEC_NAME,
    SMALL_BATCH_BYTES,
    SMALL_BATCH_RECORDS,
    RecordBuffer,
    write_buffers,
)
from rayqueue.common.format.codec.plain import TableCopier
from rayqueue.common.format.codec.types import USUAL_TIMESTAMPS, Table, read_table
from rayqueue.common.format.log.record_rules import accepted_timestamps, check_records, check_summary
from rayqueue.common.format.schema.column_types import boolean_array
from rayqueue.common.format.schema.log_schema import LogSchema, SchemaHistory, reassigned_names, timestamp_position
from rayqueue.common.format.schema.schema_changes import SchemaCheck
from rayqueue.common.format.schema.schemas import MAX_TIMESTAMP_MS, MIN_TIMESTAMP_MS
from rayqueue.common.network.framing import SMALL_FRAME_BYTES
from rayqueue.common.protocol.controller import TopicInfo
from rayqueue.common.text.excerpts import quoted
from rayqueue.common.util.clock import wall_ms
from rayqueue.common.util.commands import advised
from rayqueue.errors import RayQueueError, SchemaMismatch, UnknownTopicOrPartition

# The schema version, the `server_limits` and the `record_settings` of a topic decide whether it accepts a record.
Rules = tuple[int, dict[str, int], TopicConfig]
# The settings that `record_rules` reads.
_RECORD_SETTINGS = (
    "cleanup.policy",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.type",
    "queue.enable",
    "schema.validation",
)

# The limits for collecting records of a topic with many partitions. They bound the time to partition one topic batch,
# which is longer for single records than for tables.
MAX_TOPIC_BATCH_BYTES = 4 << 20
MAX_TABLE_BATCH_BYTES = 8 << 20
MIN_LARGE_RECORD_BYTES = 32 * 1024
# Up to this length, the rows of a dict of lists cost less than the conversion of each of its columns.
MAX_TRANSPOSED_ROWS = 128
# `SendPolicy` holds an open batch for at most this long after `linger.ms`.
MAX_EXTRA_LINGER_MS = 1000
# A row takes up to this multiple of its size while it is a dict.
DICT_SIZE_FACTOR = 32
# The objects of a small Arrow batch take more memory than its values. These sizes count in `buffer.memory`.
TABLE_OVERHEAD = 1024
FIELD_OVERHEAD = 640  # An Arrow batch has this for each column and each nested field.
# The metadata of an Arrow message has a header, and an entry for each field and each buffer.
IPC_HEADER_BYTES = 96
IPC_ENTRY_BYTES = 16

_ARROW_TABLES = (pa.Table, pa.RecordBatch)
_is_tombstone = attrgetter("is_tombstone")


class _KeyColumn(NamedTuple):
    """The position of the column that determines the partitions in a layout, or -1, and the layout's copier."""

    position: int
    copier: TableCopier


class ProducerTopic:
    """A topic's schema, settings and buffered records.

    Args:
        info: The topic's metadata.
        config: The producer's settings.
        random: Chooses the partition at which round robin starts.
        checks_records: Whether `produce` and `produce_batch` apply `record_rules`. In a transaction, they leave that to
            the leader, whose rejection prevents the commit.

    Attributes:
        schemas: The versions of the topic's schema that the producer knows.
        schema: The version against which new records are validated.
        rules: All that decides whether the topic accepts a record. An update replaces the tuple and its items.
        announced_version: The latest version that a leader has announced. The metadata may not have it yet.
        notifier: The open connection on which a leader announces new versions, or None.
        schema_checked_at: The time at which the producer last asked for the schema because it may be outdated.
        row_validator: Validates single rows against the current version.
        partition_column: The current name of the column whose hash determines the partition, or None if the record
            key determines it.
        partition_field_id: The field id of `partition_column`, or None.
        partition_function: The producer's own partitioner, or None.
        partition_position: The position of `partition_column` in the current version, or None.
        row_writer: The `writer` of `row_validator`.
        accepts_arguments: Whether the usual arguments of `produce` need no Python code, such as a serializer.
        buffer_layout: The layout of a slice with `records` in the current version.
        table_overhead: The memory of an Arrow batch of the topic without its values, in bytes.
        metadata_size: The size of the metadata in an Arrow message of the topic, in bytes.
        server_limits: The limits of the topic and of the cluster for the size of a record, by their names.
        record_settings: The topic's settings for `record_rules`. All others have their defaults.
        requires_key: Whether `produce` rejects a record without a key.
        max_record_size: The size of the largest record that these limits and the buffer allow, in bytes.
        max_request_size: The size up to which the producer fills a request, in bytes.
        max_slice_size: The size up to which the records of `produce` form one batch for a partition, in bytes.
        max_small_size: The size up to which records stay in their buffers until they are sent, in bytes.
        max_message_size: The size of the largest encoded batch that a server reads, in bytes.
        keeps_dicts: Whether the rows of `produce` stay Python objects until their batch is partitioned.
        max_batch_size: The size at which a topic batch accepts no further record, in bytes.
        max_table_batch_size: The size up to which it accepts tables and large records, in bytes.
        age_limit_ms: The age at which a record's timestamp makes it expire, or -1.
        queues: The `PartitionQueue` of each partition.
        pending: Each `TopicBatch` that is not in the queues yet, in order.
        open_batch: The last of `pending` if it still accepts records, or None.
        accepted_bytes: The total size of all topic batches so far, including the room of the open ones.
        last_seen: The latest time at which the topic is known to have existed under its current id.
        error: The reason why the topic accepts no more records, or None.
    """

    def __init__(
        self, info: TopicInfo, config: ProducerConfig, random: Random | None = None, checks_records: bool = True
    ) -> None:
        self.name = info.name
        self.checks_records = checks_records
        self.schemas = SchemaHistory(info.schema)
        self.announced_version = 0
        self.notifier: NodeConnection | None = None
        self.schema_checked_at = -math.inf
        self._translated_names: defaultdict[int, set[str]] = defaultdict(set)  # By schema version.
        self.typed = info.typed
        self.partitioner = Partitioner(random.getrandbits(31) if random else 0)
        self.partition_function = config.partitioner if callable(config.partitioner) else None
        self.queues: list[Any] = []
        self.pending: deque[Any] = deque()
        self.open_batch: Any = None
        self.accepted_bytes = 0
        self.last_seen = -1.0
        self.error: RayQueueError | None = None
        self.config = config
        self._adopt_schema()
        self.update(info)

    def _adopt_schema(self) -> None:
        schema = self.schemas.current
        config = self.config
        # All rows of a buffer have one version, so the rows of the new version start a new batch.
        self.open_batch = None
        for batch in list(self.pending):
            if batch.records is not None:
                batch.records.seal()
        keeps_dicts = self.partition_function is not None
        validator = RowValidator(schema, self.name, keeps_dicts, self._translated_names[schema.version])
        self.row_validator, self.row_writer = validator, validator.writer
        converts_values = self.row_writer is None if self.typed else config.value_serializer
        self.accepts_arguments = not (converts_values or self.partition_function or config.key_serializer)
        self.buffer_layout = BatchLayout(schema.version)
        nodes, buffers = schema.count_nodes_and_buffers(0)
        self.table_overhead = TABLE_OVERHEAD + FIELD_OVERHEAD * nodes
        self.metadata_size = IPC_HEADER_BYTES + IPC_ENTRY_BYTES * (nodes + buffers)
        self._converter = self._create_converter(schema)
        self.schema = schema

    def _create_converter(self, schema: LogSchema) -> TableConverter:
        return TableConverter(
            schema,
            self.name,
            key_serializer=make_serializer(self.config.key_serializer, "key"),
            value_serializer=make_serializer(self.config.value_serializer, "value"),
            translated_names=self._translated_names[schema.version],
        )

    def update(self, info: TopicInfo) -> None:
        """Applies new metadata of the topic. Records that were already accepted keep their schema version."""
        config = self.config
        settings = info.configs
        self.schemas.update(info.schema)
        if self.schema.version != self.schemas.latest:
            self._adopt_schema()
        self.partition_count = len(info.partitions)
        max_message_bytes = int(settings.get("max.message.bytes", 1 << 20))
        max_request_bytes = info.max_request_bytes
        self.server_limits = {"socket.request.max.bytes": max_request_bytes, "max.message.bytes": max_message_bytes}
        # The cluster's limit applies to a whole batch, whose padding is smaller than its metadata.
        self.max_record_size = min(max_message_bytes, max_request_bytes - self.metadata_size, config.buffer_memory)
        # The other half is for what the sizes of the records omit, such as padding and the headers of the batches.
        self.max_request_size = min(config.max_request_size, max_request_bytes // 2)
        self.max_slice_size = min(config.batch_size, self.max_request_size)  # A request has at least one whole batch.
        self.max_small_size = min(self.max_slice_size, SMALL_BATCH_BYTES)
        self.max_message_size = max_request_bytes + SMALL_FRAME_BYTES // 2
        self.keeps_dicts = self.typed and self.row_writer is None
        self.age_limit_ms = age_limit_ms(settings)
        self.record_settings = _parse_settings(tuple(item for item in settings.items() if item[0] in _RECORD_SETTINGS))
        self.rules: Rules = self.schema.version, self.server_limits, self.record_settings
        self.requires_key = self.checks_records and self.record_settings.compacted
        if (open_batch := self.open_batch) is not None:
            open_batch.copy_rules()
        codec = settings.get("compression.type", "producer")
        self.codec: str = config.compression_type if codec == "producer" else codec
        self._limit_batches()
        strategy = config.partitioner if isinstance(config.partitioner, str) else settings.get("partitioner", "default")
        with_leader = [partition.partition for partition in info.partitions if partition.leader_endpoint]
        self.partitioner.configure(strategy, self.partition_count, with_leader)
        partition_by = settings.get("partition.by") if config.partitioner is None else None
        self.partition_column = partition_by or info.key_column or None
        columns = self.schema.root.children
        position = next((at for at, column in enumerate(columns) if column.name == self.partition_column), None)
        self.partition_position: int | None = position
        self.partition_field_id: int | None = None if position is None else columns[position].id
        self._key_columns: dict[BatchLayout, _KeyColumn] = {}  # They depend on the fields above.
        is_compacted = "compact" in settings.get("cleanup.policy", "")
        self._needs_tombstone_partition = is_compacted and self.partition_column not in (None, info.key_column)
        self.info = info

    def _limit_batches(self) -> None:
        config = self.config
        full_size = config.batch_size * self.partition_count
        for_records = min(full_size, max(config.batch_size, MAX_TOPIC_BATCH_BYTES))
        for_tables = for_records
        if self.codec == "none":  # The sender compresses an open batch under the lock.
            # Tables can fill a whole request, unless they would linger for longer than `batch.size` asks.
            min_size = config.batch_size if config.linger_ms else max(config.batch_size, self.max_request_size)
            for_tables = max(min_size, min(full_size, MAX_TABLE_BATCH_BYTES))
        memory = config.buffer_memory
        self.max_batch_size = min(for_records, memory // (2 * DICT_SIZE_FACTOR if self.keeps_dicts else 4))
        self.max_table_batch_size = min(for_tables, memory // 4)

    def is_large(self, record_size: int) -> bool:
        """Returns whether records of this size have the limits of tables. Only a few would fit into `batch.size`."""
        return record_size >= MIN_LARGE_RECORD_BYTES and not self.keeps_dicts

    def batch_limit_for(self, record_size: int) -> int:
        """Returns the size up to which a topic batch accepts a single record."""
        return self.max_table_batch_size if self.is_large(record_size) else self.max_batch_size

    def encode_rows(self, data: Any, key_column: Any) -> ConvertedTable | None:
        """Returns a message with the rows of a list or of a short dict of lists. None means `convert_data` is needed.

        The result has passed all checks. This method does not need the lock.
        """
        validator = self.row_validator
        schema = validator.schema
        rows = data if isinstance(data, (list, tuple)) else _rows_of_columns(data, schema)
        if not rows:
            return None
        if self.typed:
            key_name = schema.names.key
            is_usual = validator.writer is not None and key_column in (None, schema.key_column or None)
        else:
            key_name = "key" if key_column is None else key_column
            is_usual = type(key_name) is str and key_name not in ("value", "headers", "timestamp")
        if not (is_usual and self.accepts_arguments):
            return None
        records = RecordBuffer(MAX_PART_BYTES, self.typed)
        self.limit_timestamps(records)
        requires_key = self.requires_key or (key_column is not None and not self.typed)
        if not validator.append_list(records, rows, key_name, self.max_record_size, requires_key):
            return None
        records.seal()
        message, *_, attributes = write_buffers([records])
        kept = records if self.stays_in_buffer(records, len(message)) else None
        return ConvertedTable(pa.py_buffer(message), schema, attributes, records.count, len(message), True, kept)

    def convert_data(
        self,
        data: Any,
        key_column: str | None = None,
        inherited: pa.Table | None = None,
        allow_pickle: bool = False,
        origin: TimeOrigin = UNKNOWN_ORIGIN,
    ) -> ConvertedTable:
        """Converts and validates the data of `Producer.produce_batch`. This method does not need the lock."""
        if self.typed and key_column is not None and not self._is_key_column(key_column):
            raise SchemaMismatch(
                f"The key column of typed topic {self.name!r} is {self.schema.key_column or None!r}, not "
                f"{quoted(key_column)}. Omit key_column."
            )
        now_ms = time.time_ns() // 1_000_000
        table = self._converter.convert_data(data, now_ms, key_column, inherited, allow_pickle, origin)
        if table.message_size > self.max_record_size:
            self.check_sizes(table.rows)
        return table

    def copy_unchanged(self, data: Any, key_column: str | None) -> ConvertedTable | None:
        """Returns the result of `convert_data` for a small table that needs no conversion, and otherwise None."""
        if key_column is not None:
            return None
        now_ms = time.time_ns() // 1_000_000
        if isinstance(data, _ARROW_TABLES):
            table = self._converter.copy_unchanged(data, None, now_ms)
        else:
            table = self._converter.copy_arrays(data, now_ms)
        return table if table is not None and table.message_size <= self.max_record_size else None

    def convert_table(
        self, data: Any, key_column: str | None = None, inherited: pa.Table | None = None
    ) -> pa.RecordBatch:
        """Returns only the rows of `convert_data`. They share no memory with the data."""
        table = self.copy_unchanged(data, key_column) if inherited is None else None
        table = table or self.convert_data(data, key_column, inherited)
        return pa.concat_batches([table.rows]) if isinstance(table.content, pa.RecordBatch) else table.rows

    def convert_parsed(self, table: pa.Table, schema: LogSchema) -> pa.RecordBatch:
        """Works like `convert_table` for rows that the caller has parsed with a version, which the result keeps.

        A later version would hide from the leader that the caller has resolved the names with an earlier one.
        """
        converter = self._converter
        if converter.schema.version != schema.version:
            converter = self._create_converter(schema)
        # The meaning of a time in a file must not depend on the machine that reads it.
        origin = TimeOrigin(utc_columns={*schema.declared, schema.names.timestamp})
        rows = converter.convert_data(table, time.time_ns() // 1_000_000, origin=origin).rows
        self.check_sizes(rows)
        return rows

    # The leader's rules for keys and timestamps

    def accepted_timestamps(self) -> tuple[int, int]:
        """Returns the smallest and the largest timestamp that `produce` accepts now."""
        if not self.checks_records:
            return MIN_TIMESTAMP_MS, MAX_TIMESTAMP_MS
        return accepted_timestamps(self.record_settings, wall_ms())

    def limit_timestamps(self, records: RecordBuffer) -> None:
        """Makes a buffer accept only timestamps that stay valid until it is sent. The others need `check_record`."""
        earliest, latest = self.accepted_timestamps()
        earliest_at_send = earliest + math.ceil(self.config.linger_ms) + MAX_EXTRA_LINGER_MS
        records.timestamps_start = max(USUAL_TIMESTAMPS.start, earliest_at_send)
        records.timestamps_stop = latest + 1

    def check_record(self, lacks_key: bool, timestamp: int | None) -> None:
        """Raises the `InvalidRecord` with which the leader would reject a record of `produce`."""
        now_ms = wall_ms()
        timestamp = now_ms if timestamp is None else timestamp
        null_keys = 1 if lacks_key and self.requires_key else 0
        check_summary(self.record_settings, now_ms, 0, 1, null_keys, timestamp, timestamp, "producer")

    def check_rows(self, rows: pa.RecordBatch) -> None:
        """Raises the error with which the leader would reject converted rows, and with them their whole batch."""
        check_records(self.record_settings, wall_ms(), self.schemas.version_of(rows), rows)

    def check_converted(self, table: ConvertedTable) -> None:
        """Works like `check_rows`, but decodes a message only for the rules that need more than its timestamps."""
        settings = self.record_settings
        is_large_with_times = table.has_timestamps and isinstance(table.content, pa.RecordBatch)
        if settings.compacted or table.attributes or is_large_with_times:
            self.check_rows(table.rows)
        elif table.has_timestamps and table.count:  # The rules accept the current time.
            position = timestamp_position(len(table.schema.stored()), 0)
            low, high = copier_of(table.schema, 0).time_range(table.content, position)
            check_summary(settings, wall_ms(), 0, table.count, 0, low, high, "producer")

    # Schema changes

    def is_outdated(self, version: int) -> bool:
        """Returns whether a leader that has the latest known version would reject a batch of this version."""
        return self.schemas.is_outdated(version, SchemaCheck.NAMES)

    def convert_by_name(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Returns the outdated rows of one partition in the current version. See `name_changes.convert_by_name`."""
        old = self.schemas.version_of(rows)
        self.check_routing(old.version)
        lost_names = self._translated_names[old.version]
        return convert_by_name(rows, old, self.schema, self.name, lost_names, self.max_request_size)

    def check_routing(self, version: int) -> None:
        """Raises `SchemaMismatch` if a row may have another key or partition now than in an earlier version."""
        schema = self.schema
        key_ids = [column.id for column in schema.root.children if column.name == schema.key_column]
        routing_ids = {*key_ids, self.partition_field_id}
        for name, old, new in self.schemas.version(version).conversion(reassigned_names, schema):
            if old is not None and routing_ids & {old.id, new.id}:
                raise outdated_names(self.name, name)

    # Tables

    def check_sizes(self, table: pa.RecordBatch) -> None:
        """Raises `RecordTooLarge` if a row of a converted table exceeds one of the `server_limits`."""
        for columns in self.schemas.version_of(table).limited_columns(table):
            check_row_sizes(columns, self.name, self.server_limits)

    def _is_key_column(self, name: Any) -> bool:
        schema = self.schema
        former_names = schema.former_names.current if schema.former_names and isinstance(name, str) else None
        return bool((name if former_names is None else former_names.get(name, name)) == schema.key_column)

    def partition_column_in(self, schema: LogSchema) -> str | None:
        """Returns the name that `partition_column` has in a version of the schema, or None if it has none."""
        return schema.conversion(_names_by_id).get(self.partition_field_id)

    def check_tombstone_is_routable(self) -> None:
        """Rejects a tombstone without a partition if its key does not determine where the key's records are."""
        if self._needs_tombstone_partition:
            raise SchemaMismatch(
                f"Topic {self.name!r} is partitioned by {self.partition_column!r}, which a tombstone does not have. "
                "Pass the partition of the records that it deletes."
            )

    def keys_of(self, table: pa.RecordBatch) -> pa.Array | None:
        """Returns the column whose hash determines the partitions, or None if no row has a key."""
        layout = self.layout_of(table)
        if self._has_record_keys(layout):
            return self.schemas.version(layout.schema_version).record_keys(table)
        position = self._key_column(layout).position
        keys = None if position < 0 else table.column(position)
        return keys if keys is not None and keys.null_count < len(keys) else None

    def has_keys(self, table: Table, layout: BatchLayout, row_count: int) -> bool:
        """Returns whether `keys_of` would return a column, without decoding a message."""
        if self.typed and self.partition_column is None:
            return bool(layout.attributes & HAS_KEYS)
        if layout.attributes and self._has_record_keys(layout):
            return True
        position, copier = self._key_column(layout)
        if position < 0:
            return False
        if isinstance(table, pa.RecordBatch):
            return bool(table.column(position).null_count < row_count)
        return copier.null_counts(table)[position] < row_count

    def _key_name(self, schema: LogSchema) -> str | None:
        return schema.names.key if self.partition_column is None else self.partition_column_in(schema)

    def _has_record_keys(self, layout: BatchLayout) -> bool:
        """Returns whether each key is either in the key column or in the optional column for keys."""
        if not layout.attributes & HAS_KEYS:
            return False
        schema = self.schemas.version(layout.schema_version)
        return self._key_name(schema) == schema.key_column

    def _key_column(self, layout: BatchLayout) -> _KeyColumn:
        columns = self._key_columns
        if (column := columns.get(layout)) is None:
            schema = self.schemas.version(layout.schema_version)
            name = self._key_name(schema)
            position = -1 if name is None else schema.stored(layout.attributes).get_field_index(name)
            column = columns[layout] = _KeyColumn(position, self.copier(layout))
        return column

    def size_of(self, table: Table) -> int:
        """Returns the approximate size of a table's values in bytes. It is several times as fast as `nbytes`."""
        size: int = pa.ipc.get_record_batch_size(table) if isinstance(table, pa.RecordBatch) else table.size
        return max(1, size - self.metadata_size)

    def read(self, table: Table, layout: BatchLayout) -> pa.RecordBatch:
        """Returns a table as a record batch."""
        return read_table(table, self.schemas.stored(layout))

    def max_joined_size(self, limit: int) -> int:
        """Returns `BatchSlice.max_joined_size` for slices that have at most `limit` bytes."""
        # Compressing takes too long to do it under the lock, so a large slice is encoded at once and is not joined.
        return limit if self.codec == "none" else min(limit, self.config.batch_size)

    def layout_of(self, table: pa.RecordBatch) -> BatchLayout:
        """Returns the layout of a batch that `convert_table` or `build_table` has returned."""
        schema = self.schemas.version_of(table)
        return BatchLayout(schema.version, schema.attributes_of(table))

    def copier(self, layout: BatchLayout) -> TableCopier:
        """Returns the copier for the tables with a layout."""
        return copier_of(self.schemas.version(layout.schema_version), layout.attributes)

    def stays_in_buffer(self, records: RecordBuffer, size: int) -> bool:
        """Returns whether a sealed buffer needs no table. The codec encodes a few records much faster than Arrow."""
        is_small = size <= self.max_small_size and records.count <= SMALL_BATCH_RECORDS
        has_current_writer = self.row_writer is not None and records.row_writer is self.row_writer
        return is_small and (not self.typed or has_current_writer)

    def table_of(self, records: RecordBuffer, version: int) -> tuple[Table, BatchLayout]:
        """Works like `build_table`, but returns a message if the extension writes one."""
        if CODEC_NAME == "compiled" and (not self.typed or records.row_writer is not None):
            message, *_, attributes = write_buffers([records])
            return pa.py_buffer(message), BatchLayout(version, attributes)
        table = self.build_table(records)
        return table, self.layout_of(table)

    def build_table(self, records: RecordBuffer) -> pa.RecordBatch:
        """Returns single records as one batch, in the version with which they were validated."""
        if not self.typed:
            return records.to_table()
        values = records.rows()
        schema = values[0].schema  # The caller may not hold the lock, so the topic's version can change at any time.
        if records.row_writer is not None:
            return _read_encoded(records, schema)
        # The extension has declined some rows. Each group of rows is converted at once.
        groups: defaultdict[type, list[int]] = defaultdict(list)
        for row, value in enumerate(values):
            groups[type(value)].append(row)
        parts = []
        for form, rows in groups.items():
            if form is TypedValue:
                columns = to_columns(schema, [values[row].row for row in rows])
            else:
                columns = _read_encoded(records.select(rows), schema).columns[: len(schema.declared)]
            parts.append(pa.record_batch(columns, list(schema.declared)))
        table = parts[0]
        if len(parts) > 1:
            order = pa.py_buffer(np.argsort(np.concatenate(list(groups.values()))))
            table = pa.concat_batches(parts).take(pa.Array.from_buffers(pa.int64(), len(values), [None, order]))
        keys, _, headers, timestamps = records.to_table().columns
        tombstones = boolean_array(np.fromiter(map(_is_tombstone, values), np.bool_, len(values)))
        return schema.build_batch(table.columns, timestamps, keys=keys, headers=headers, tombstones=tombstones)

    def unknown_partition(self, partition: object) -> UnknownTopicOrPartition:
        """Returns the error for a partition that the topic does not have."""
        return UnknownTopicOrPartition(
            f"Topic {self.name!r} has partitions 0 to {self.partition_count - 1}, not {quoted(partition)}. To add "
            f"partitions, run {advised('topic add-partitions', self.name, 'TOTAL')}."
        )


@lru_cache
def _parse_settings(settings: tuple[tuple[str, str], ...]) -> TopicConfig:
    return TopicConfig.parse(dict(settings))


def _rows_of_columns(data: Any, schema: LogSchema) -> list[dict[str, Any]]:
    """Returns the rows of a dict that has a short list for each column of a typed topic. Other data has none."""
    if type(data) is not dict or not schema.typed or data.keys() != schema.declared.keys():
        return []
    if any(type(column) is not list for column in data.values()):
        return []
    lengths = set(map(len, data.values()))
    if len(lengths) > 1 or lengths.pop() > MAX_TRANSPOSED_ROWS:
        return []
    return [dict(zip(data, values, strict=True)) for values in zip(*data.values(), strict=True)]


def _read_encoded(records: RecordBuffer, schema: LogSchema) -> pa.RecordBatch:
    """Returns the rows that the `RowWriter` of a schema has encoded."""
    message, *_, optional_columns = write_buffers([records])
    return pa.ipc.read_record_batch(message, schema.stored(optional_columns))


def _names_by_id(schema: LogSchema) -> dict[int | None, str]:
    return {column.id: column.name for column in schema.root.children}
