"""Batches that a consumer has fetched, and their decoding into messages and Arrow record batches.

A `CompletedFetch` holds batches as the log stores them, unless the server has pruned their columns. The consumer
decodes about a megabyte at a time into `DecodedBatches`, and converts a column to Python values only when the first
message needs it.
"""

from __future__ import annotations

import copy
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import chain, compress, count, repeat
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue._internal.dependencies import PANDAS
from rayqueue.client.consumer.message import LazyMessage, Message
from rayqueue.client.conversion.decoding import to_python
from rayqueue.client.conversion.serialization import decode_numpy
from rayqueue.client.conversion.tables import CONVERSION_ERRORS, PartitionRows, TopicLayout
from rayqueue.errors import ConfigError, CorruptRecord, SerializationError
from rayqueue.format.batch_header import (
    CONTROL_BATCH,
    DEAD_LETTER_BATCH,
    ENTRY_SIZE,
    LAYOUT_ATTRIBUTES,
    LOG_APPEND_TIME,
    OPTIONAL_COLUMNS,
    SPARSE_BATCH,
    IndexEntry,
    count_valid_entries,
    parse_entries,
)
from rayqueue.format.codec.types import Records
from rayqueue.format.log.batches import (
    check_crc,
    message_size,
    offsets_of,
    read_records,
    unpack_entries,
)
from rayqueue.format.log.projection import read_batches
from rayqueue.format.log.pruning import ALL_COLUMNS
from rayqueue.format.log.transactions import AbortedTransactions
from rayqueue.format.schema.column_types import ColumnType, validity
from rayqueue.format.schema.log_schema import key_bytes
from rayqueue.net.framing import Buffer
from rayqueue.types import TIMESTAMP_CREATE_TIME, TIMESTAMP_LOG_APPEND_TIME

_last_offset = attrgetter("last_offset")
# Batches are decoded together only if they agree in these attributes, their schema version and their leader epoch.
_KIND_ATTRIBUTES = CONTROL_BATCH | DEAD_LETTER_BATCH | LOG_APPEND_TIME | LAYOUT_ATTRIBUTES

Deserializer = Callable[[bytes], Any]


class Deserializers(NamedTuple):
    """The functions of `key.deserializer` and `value.deserializer`. None keeps the bytes."""

    key: Deserializer | None
    value: Deserializer | None


def resolve_deserializer(setting: Any, name: str) -> Deserializer | None:
    """Returns the function for the value of a deserializer setting, or raises `ConfigError`."""
    if setting == "json":
        return msgspec.json.decode
    if setting == "utf-8":
        return bytes.decode
    if setting == "numpy":
        return decode_numpy
    if setting is None or callable(setting):
        return setting
    raise ConfigError(f"{name} must be 'json', 'utf-8', 'numpy' or a function, not {setting!r}.")


class CompletedFetch:
    """Consecutive stored batches of one partition.

    Args:
        data: The Arrow IPC messages, from a response or from a mapped segment.
        entries: Their index entries.
        size: Their size after decompression, in bytes.
        check_crcs: Whether to verify the checksums.
        is_mapped: Whether `data` is in a mapped segment, whose index entries were verified when they were read.
        column_mask: The columns that the batches have.

    Attributes:
        base_offset: The first offset of the first batch.
        next_offset: The offset after the last batch.
        stored_size: The size of `data`, in bytes.

    Raises:
        CorruptRecord: An index entry is corrupt.
    """

    def __init__(
        self,
        data: Buffer,
        entries: bytes,
        size: int,
        check_crcs: bool,
        is_mapped: bool = False,
        column_mask: bytes = ALL_COLUMNS,
    ) -> None:
        valid = count_valid_entries(entries) if check_crcs and not is_mapped else len(entries) // ENTRY_SIZE
        if valid * ENTRY_SIZE != len(entries):
            raise CorruptRecord("An index entry is incomplete or does not match its CRC32C.")
        self._data = data
        self._entries = entries
        self._fields = parse_entries(entries)
        self._check_crcs = check_crcs
        self._verified = [not check_crcs] * len(self._fields)
        self._decoded: DecodedBatches | None = None
        self.base_offset: int = self._fields[0].base_offset
        self.next_offset: int = self._fields[-1].last_offset + 1
        self.size = size
        self.stored_size = len(data)
        self.is_mapped = is_mapped
        self.column_mask = column_mask

    def skip_aborted(self, aborted: AbortedTransactions) -> None:
        """Treats the batches of aborted transactions like markers, which have no records."""
        if aborted.reaches(self.base_offset):
            for entry in filter(aborted.is_aborted, self._fields):
                entry.attributes |= CONTROL_BATCH

    def offset_after_batch(self, offset: int) -> int:
        """Returns the offset after the batch that contains `offset`."""
        return self._fields[bisect_left(self._fields, offset, key=_last_offset)].last_offset + 1

    def schema_version_at(self, offset: int) -> int:
        """Returns the schema version of the batch that contains `offset`."""
        return self._fields[bisect_left(self._fields, offset, key=_last_offset)].schema_version

    def verify_ahead(self) -> None:
        """Verifies the checksums from the first batch on, so that `decode` need not. Another thread may call this."""
        for index in range(len(self._fields)):
            if self._find_corruption(index) is not None:
                return  # `decode` raises the error when it reaches the batch.

    def _find_corruption(self, index: int) -> CorruptRecord | None:
        if not self._verified[index]:
            entry = self._fields[index]
            try:
                check_crc(pa.py_buffer(self._data), entry.position - self._fields[0].position, entry)
            except CorruptRecord as error:
                return error
            self._verified[index] = True
        return None

    def decode(
        self,
        offset: int,
        layout: TopicLayout,
        partition: int,
        max_bytes: int,
        columns: tuple[str, ...] | None,
        deserializers: Deserializers | None,
    ) -> DecodedBatches:
        """Decodes the batch that contains `offset`, and the following ones up to about `max_bytes`.

        The result ends before a corrupt batch, so that the records before it are returned first.

        Args:
            offset: An offset in this fetch.
            layout: The topic's columns. It must know the schema version of the batch that contains `offset`.
            partition: The partition number.
            max_bytes: The stored size at which to stop.
            columns: The columns to read from the log, by their names in `layout`. None selects the user's columns
                and the system columns that the batches have.
            deserializers: The deserializers if the caller wants messages, or None if it wants Arrow data.

        Raises:
            CorruptRecord: The batch that contains `offset` is corrupt.
        """
        cached = self._decoded
        if (
            cached is not None
            and cached.base_offset <= offset < cached.next_offset
            and (cached.layout, cached.columns, cached.deserializers) == (layout, columns, deserializers)
        ):
            return cached

        fields = self._fields
        first = 0 if offset <= self.base_offset else bisect_left(fields, offset, key=_last_offset)
        entry = fields[first]
        end = first + 1
        kind = entry.attributes & _KIND_ATTRIBUTES
        limit = entry.position + max_bytes
        while (
            end < len(fields)
            and fields[end].position < limit
            and fields[end].attributes & _KIND_ATTRIBUTES == kind
            and fields[end].leader_epoch == entry.leader_epoch
            and fields[end].schema_version == entry.schema_version
        ):
            end += 1

        decoded = DecodedBatches(layout, partition, entry, columns, deserializers)
        if kind & CONTROL_BATCH:
            decoded.next_offset = fields[end - 1].last_offset + 1
        elif not (deserializers and not layout.typed and self._read_small_batches(decoded, first, end)):
            self._read_arrow_batches(decoded, first, end, sparse=bool(kind & SPARSE_BATCH))
        self._decoded = decoded
        return decoded

    def _read_small_batches(self, decoded: DecodedBatches, first: int, end: int) -> bool:
        """Copies the records out of small batches, which is faster than Arrow. Returns whether there were any."""
        origin = self._fields[0].position
        parts: list[Records] = []
        for entry in self._fields[first:end]:
            try:
                records = read_records(self._data, entry.position - origin, entry, self._check_crcs)
            except CorruptRecord:
                if not parts:
                    raise
                break
            if records is None:
                break
            parts.append(records)
            decoded.next_offset = entry.last_offset + 1
        if not parts:
            return False
        decoded.offsets = range(decoded.base_offset, decoded.next_offset)
        decoded.raw_keys, decoded.raw_values, headers, decoded.timestamps = (
            parts[0] if len(parts) == 1 else _concatenate(parts)
        )
        decoded.raw_headers = headers or [None] * len(decoded.offsets)
        return True

    def _read_arrow_batches(self, decoded: DecodedBatches, first: int, end: int, sparse: bool) -> None:
        layout = decoded.layout
        columns = decoded.columns
        if columns is None:
            columns = tuple(layout.schema.stored(self._fields[first].attributes & OPTIONAL_COLUMNS).names)
        origin = self._fields[0].position
        entries = unpack_entries(self._entries)

        def read(start: int, stop: int) -> list[pa.RecordBatch]:
            data = pa.py_buffer(self._data)[self._fields[start].position - origin :]
            if self.is_mapped and decoded.deserializers is not None:
                # An idle application still holds its last message, which must not keep a deleted segment on the disk.
                size = self._fields[stop].position - self._fields[start].position if stop < len(entries) else None
                data = _copy(memoryview(data)[:size])
            return read_batches(
                data,
                entries[start:stop],
                layout.schemas,
                layout.schema,
                columns,
                check_crc=False,
                mask=self.column_mask,
            )

        # This loop runs backward, so that it meets `verify_ahead` instead of repeating its work.
        for index in reversed(range(first, end)):
            if (corruption := self._find_corruption(index)) is not None:
                if index == first:
                    raise corruption
                end = index
        try:
            batches = read(first, end)
        except CorruptRecord as error:
            end = bisect_left(self._fields, error.offset or 0, key=_last_offset)
            if end <= first:
                raise
            batches = read(first, end)
        fields = self._fields[first:end]
        decoded.next_offset = fields[-1].last_offset + 1
        decoded.size = sum(message_size(self._data, entry.position - origin, entry) for entry in fields)
        if sparse:
            decoded.offsets = np.concatenate([offsets_of(batch) for batch in batches])
            decoded.batches = [batch.select(range(batch.num_columns - 1)) for batch in batches if batch.num_rows]
        else:
            decoded.offsets = range(decoded.base_offset, decoded.next_offset)
            decoded.batches = batches


def _copy(data: memoryview) -> pa.Buffer:
    buffer = pa.allocate_buffer(len(data))
    memoryview(buffer).cast("B")[:] = data.cast("B")
    return buffer


def _concatenate(parts: list[Records]) -> Records:
    return Records(
        [key for part in parts for key in part.keys],
        [value for part in parts for value in part.values],
        [pairs for part in parts for pairs in part.headers or [[] for _ in part.values]],
        [time for part in parts for time in part.times],
    )


class DecodedBatches:
    """The records of consecutive batches with one leader epoch and one timestamp type.

    Every `Message` refers to one of these objects and to a row in it.

    Attributes:
        base_offset: The first offset of the first batch.
        next_offset: The offset after the last batch.
        offsets: The offset of each row. It is a range, or an array if compaction has removed records.
        batches: The record batches, which share memory with the fetch. Small batches fill the `raw_*` lists instead.
        size: The size of the record batches in bytes.
        has_dead_letters: Whether a broker has written the records as dead letters, which no client can imitate.
        delivery_count: The number of this delivery to a share group, or None.
        latest_values: A decoder of `value.format`, and its latest result for some of these records, or None.
    """

    def __init__(
        self,
        layout: TopicLayout,
        partition: int,
        first_entry: IndexEntry,
        columns: tuple[str, ...] | None,
        deserializers: Deserializers | None,
    ) -> None:
        self.layout = layout
        self.partition = partition
        self.columns = columns
        self.deserializers = deserializers
        self.base_offset = self.next_offset = first_entry.base_offset
        self.leader_epoch = first_entry.leader_epoch
        self.has_dead_letters = bool(first_entry.attributes & DEAD_LETTER_BATCH)
        is_append_time = first_entry.attributes & LOG_APPEND_TIME
        self.timestamp_type = TIMESTAMP_LOG_APPEND_TIME if is_append_time else TIMESTAMP_CREATE_TIME
        self.offsets: Any = range(0)
        self.batches: list[pa.RecordBatch] = []
        self.size = 0
        self.delivery_count: int | None = None
        self.latest_values: tuple[object, DecodedBatches] | None = None

    def with_values(self, rows: PartitionRows, deserializers: Deserializers | None) -> DecodedBatches:
        """Returns some of these records in the form in which a `TopicDecoder` has returned them.

        No column of this object may have been converted to Python values.
        """
        result = copy.copy(self)
        result.layout = rows.layout
        result.deserializers = deserializers
        result.latest_values = None
        result.offsets = rows.offsets
        result.batches = rows.batches
        result.base_offset = int(rows.offsets[0])
        result.next_offset = int(rows.offsets[-1]) + 1
        result.size = sum(batch.get_total_buffer_size() for batch in rows.batches)
        return result

    def rows(self, start: int, stop: int) -> PartitionRows:
        """Returns the rows from `start` up to but excluding `stop`, for a table."""
        batches = list(self.batches)
        if start or stop < len(self.offsets):
            batches = pa.Table.from_batches(batches).slice(start, stop - start).to_batches()
        return PartitionRows(self.layout, self.partition, self.timestamp_type, batches, self.offsets[start:stop])

    def messages(self, start: int, stop: int) -> Iterator[Message]:
        """Returns the rows from `start` up to but excluding `stop`. C code creates each message when it is needed."""
        rows = range(start, stop)
        if self.layout.typed or self.deserializers != (None, None):
            return map(LazyMessage, repeat(self), rows)
        return map(Message, repeat(self), rows, self.raw_keys[start:stop], self.raw_values[start:stop])

    # The columns as Python values

    @cached_property
    def raw_keys(self) -> list[Any]:
        layout = self.layout
        return self._column(
            layout.metadata_columns.key if layout.decoded_key is None else layout.decoded_columns.raw_key
        )

    @cached_property
    def raw_values(self) -> list[Any]:
        return self._column("value")

    @cached_property
    def raw_headers(self) -> list[Any]:
        return self._column(self.layout.metadata_columns.headers)

    @cached_property
    def rescued_values(self) -> list[bytes | None]:
        return self._column(self.layout.metadata_columns.rescued_value)

    @cached_property
    def rescued_errors(self) -> list[str | None]:
        return self._column(self.layout.metadata_columns.rescued_error)

    @cached_property
    def value_types(self) -> list[str | None]:
        return self._column(self.layout.decoded_columns.value_type)

    @cached_property
    def schema_ids(self) -> list[int | None]:
        return self._column(self.layout.decoded_columns.schema_id)

    @cached_property
    def timestamps(self) -> Sequence[int]:
        name = self.layout.metadata_columns.timestamp
        return [time for batch in self.batches for time in batch.column(name).view(pa.int64()).to_pylist()]

    @cached_property
    def keys(self) -> Any:
        """The deserialized or decoded keys, or the values of the key column."""
        layout = self.layout
        if layout.decoding is not None and layout.decoding.key is not None:
            return self._decoded_keys(layout.decoding.key, layout.decoding.simplify_key)
        if not layout.key_column:
            return self._deserialized(self.raw_keys, "key")
        kind = layout.types[layout.key_column]
        keys = [key for batch in self.batches for key in to_python(batch.column(layout.key_column), kind)]
        if any(self.rescued_errors):  # The key of a rescued record can differ from its key column.
            stored = chain.from_iterable(
                key_bytes(batch.column(layout.key_column)).to_pylist() for batch in self.batches
            )
            keys = [
                key if raw in (None, own) else raw for key, raw, own in zip(keys, self.raw_keys, stored, strict=True)
            ]
        return keys

    def _decoded_keys(self, kind: ColumnType, simplify: Callable[[Any], Any] | None) -> Any:
        name = self.layout.metadata_columns.key
        keys = self._rows({name: kind}, lambda row: row[name] if simplify is None else simplify(row[name]))
        if any(self.rescued_errors):
            for row, is_null in enumerate(chain.from_iterable(~validity(batch.column(name)) for batch in self.batches)):
                if is_null and self.rescued_errors[row] is not None:
                    keys[row] = self.raw_keys[row]
        return keys

    @cached_property
    def values(self) -> Any:
        """The deserialized values. For a typed topic, they are dicts, and None for tombstones."""
        decoding = self.layout.decoding
        if not self.layout.typed or (decoding is not None and decoding.keeps_values):
            return self._deserialized(self.raw_values, "value")
        rows = self._rows(self.layout.types, decoding and decoding.simplify_value)
        for row in compress(count(), self._column(self.layout.metadata_columns.tombstone)):
            rows[row] = None
        return rows

    def _rows(self, types: dict[str, ColumnType], finish: Callable[[dict[str, Any]], Any] | None) -> Any:
        """Returns some columns as one dict for each row, or as the result of `finish` for that dict."""
        table = pa.Table.from_batches(self.batches).select(list(types))
        # Python objects are unpickled only when their message is accessed.
        if not any(kind.has_pickles for kind in types.values()):
            with suppress(*CONVERSION_ERRORS):  # The error is raised for the affected rows only.
                columns = [
                    list(chain.from_iterable(to_python(chunk, kind) for chunk in table.column(name).chunks))
                    for name, kind in types.items()
                ]
                rows = map(dict, map(zip, repeat(list(types)), zip(*columns, strict=True)))
                return list(rows if finish is None else map(finish, rows))
        return _LazyColumn(partial(_convert_row, table, types, finish), self._name, self.offsets)

    @property
    def _name(self) -> str:
        return f"{self.layout.topic}-{self.partition}"

    def _column(self, name: str) -> list[Any]:
        """Returns the values of a column. They are None if the batches lack it, which an optional column can."""
        if not self.batches or self.batches[0].schema.get_field_index(name) < 0:
            return [None] * len(self.offsets)
        values: list[Any] = []
        for batch in self.batches:
            column = batch.column(name)
            values += [None] * len(column) if column.null_count == len(column) else column.to_pylist()
        return values

    def _deserialized(self, raw: list[bytes | None], name: str) -> Any:
        deserializer = getattr(self.deserializers, name)
        if deserializer is None:
            return raw
        return _LazyColumn(partial(_deserialize, deserializer, name, raw), self._name, self.offsets)


class _LazyColumn(dict[int, Any]):
    """Converts the value of each row on first access, so that a failure affects only its own record."""

    def __init__(self, convert: Callable[[int], Any], partition_name: str, offsets: Sequence[int]) -> None:
        self._convert = convert
        self._partition_name = partition_name
        self._offsets = offsets

    def __missing__(self, row: int) -> Any:
        try:
            value = self[row] = self._convert(row)
        except SerializationError as error:
            place = f"{self._partition_name} at offset {self._offsets[row]}"
            raise SerializationError(f"Cannot read the record in {place}. {error}") from error.__cause__
        return value


def _deserialize(deserializer: Deserializer, name: str, raw: list[bytes | None], row: int) -> Any:
    data = raw[row]
    try:
        return None if data is None else deserializer(data)
    except Exception as error:
        raise SerializationError(f"The {name} deserializer failed on {len(data or b'')} bytes: {error}") from error


def _convert_row(
    table: pa.Table, types: dict[str, ColumnType], finish: Callable[[dict[str, Any]], Any] | None, row: int
) -> Any:
    values = {}
    for name, column in zip(table.column_names, table.columns, strict=True):
        try:
            (values[name],) = to_python(column.slice(row, 1).combine_chunks(), types[name])
        except CONVERSION_ERRORS as error:
            if "pandas" in str(error):  # Arrow returns a time with nanoseconds only as an object of pandas.
                PANDAS.named(f"The Python value of column {name!r} ({types[name]})").require()
            raise SerializationError(
                f"Column {name!r} ({types[name]}) has no Python value ({error}). Use consume_arrow() to read it."
            ) from error
    return values if finish is None else finish(values)
