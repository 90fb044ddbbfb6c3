"""Batches that a consumer has fetched, and their decoding into messages and Arrow record batches.

A `CompletedFetch` holds batches as the log stores them, unless the server has pruned their columns. The consumer
decodes one run at a time into `DecodedBatches`. For messages, the extension converts small batches directly to Python
values. Arrow decodes all other batches, and a column becomes Python values only when the first message needs it.
"""

from __future__ import annotations

import copy
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache, cached_property, partial
from itertools import accumulate, chain, compress, count, repeat
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.client.consumer.deserializers import Deserializers
from rayqueue.client.consumer.message import SLICE_ROWS, LazyMessage, Message, NestedMessage
from rayqueue.client.conversion.decoding import DictConverter, to_python
from rayqueue.client.conversion.tables import CONVERSION_ERRORS, PartitionRows, TopicLayout
from rayqueue.common.format.batch_header import (
    CONTROL_BATCH,
    DEAD_LETTER_BATCH,
    ENTRY_SIZE,
    LAYOUT_ATTRIBUTES,
    LOG_APPEND_TIME,
    OPTIONAL_COLUMNS,
    IndexEntry,
    check_entries,
    entry_at,
    find_entry,
)
from rayqueue.common.format.log.batches import ENTRY, check_crc, place_entries, unpack_entries
from rayqueue.common.format.log.projection import projection
from rayqueue.common.format.log.pruning import ALL_COLUMNS
from rayqueue.common.format.log.runs import RunDecoder, row_offsets
from rayqueue.common.format.log.transactions import AbortedTransactions
from rayqueue.common.format.schema.column_types import ColumnType, validity
from rayqueue.common.format.schema.log_schema import key_bytes
from rayqueue.common.network.framing import Buffer
from rayqueue.common.util.dependencies import PANDAS
from rayqueue.errors import CorruptRecord, SerializationError
from rayqueue.types import TIMESTAMP_CREATE_TIME, TIMESTAMP_LOG_APPEND_TIME

# `verify_ahead` leaves smaller batches to the decoder, because their checksums do not release the GIL.
_MIN_VERIFIED_AHEAD_BYTES = 64 << 10
# Consecutive fetches up to this size are copied into one, so that the decoder can join their batches.
_SMALL_FETCH_BYTES = 64 << 10


class CompletedFetch:
    """Stored batches of one partition in the order of their offsets. They have one layout.

    Args:
        data: The Arrow IPC messages, from a response or from a mapped segment.
        entries: Their index entries.
        size: Their size after decompression, in bytes.
        check_crcs: Whether to verify the checksums of the messages.
        is_mapped: Whether `data` is in a mapped segment, whose index entries were verified when they were read.
        column_mask: The columns that the batches have.

    Attributes:
        base_offset: The first offset of the first batch.
        next_offset: The offset after the last batch.
        stored_size: The size of `data`, in bytes.
        schema_version: The schema version of the batches.

    Raises:
        CorruptRecord: An index entry is corrupt.
    """

    # A consumer at the end of a log can hold one of these objects for each record.
    __slots__ = (
        "_check_crcs",
        "_data",
        "_entries",
        "_is_small",
        "_layout_attributes",
        "_origin",
        "_to_verify",
        "_verified",
        "base_offset",
        "column_mask",
        "is_mapped",
        "next_offset",
        "schema_version",
        "size",
        "stored_size",
    )

    def __init__(
        self,
        data: Buffer,
        entries: bytes,
        size: int,
        check_crcs: bool,
        is_mapped: bool = False,
        column_mask: bytes = ALL_COLUMNS,
    ) -> None:
        if not is_mapped:
            check_entries(entries)
        self._data = data
        self._entries = entries
        self._check_crcs = check_crcs
        self._to_verify: list[int] | None = None
        self._verified: set[int] | None = None
        first = entry_at(entries, 0)
        last = first if len(entries) == ENTRY_SIZE else entry_at(entries, -1)
        self._origin = first.position
        self._layout_attributes = first.attributes & LAYOUT_ATTRIBUTES
        # A fetch that lacks bytes would take them from its successor in `join`.
        is_complete = len(data) == last.position + last.length - first.position
        self._is_small = is_complete and not is_mapped and size <= _SMALL_FETCH_BYTES
        self.base_offset: int = first.base_offset
        self.next_offset: int = last.last_offset + 1
        self.schema_version = last.schema_version
        self.size = size
        self.stored_size = len(data)
        self.is_mapped = is_mapped
        self.column_mask = column_mask

    def can_join(self, other: CompletedFetch) -> bool:
        """Returns whether `join` should combine this fetch with a later one of its partition."""
        has_same_layout = (
            self.schema_version == other.schema_version and self._layout_attributes == other._layout_attributes
        )
        has_same_columns = has_same_layout and self.column_mask == other.column_mask
        return has_same_columns and self._is_small and other._is_small and self.next_offset <= other.base_offset

    @staticmethod
    def join(fetches: Sequence[CompletedFetch]) -> CompletedFetch:
        """Returns one fetch with the batches of several. At the tail of a log, each batch arrives separately."""
        first = fetches[0]
        if len(fetches) == 1:
            return first
        data = b"".join([fetch._data for fetch in fetches])
        entries = place_entries(unpack_entries(b"".join([fetch._entries for fetch in fetches])))
        size = sum(fetch.size for fetch in fetches)
        return CompletedFetch(data, entries, size, first._check_crcs, column_mask=first.column_mask)

    def skip_aborted(self, aborted: AbortedTransactions) -> None:
        """Treats the batches of aborted transactions like markers, which have no records."""
        if aborted.reaches(self.base_offset):
            entries = np.frombuffer(bytearray(self._entries), ENTRY)
            entries["attributes"][aborted.mask(entries)] |= CONTROL_BATCH
            self._entries = entries.tobytes()

    def offset_after_batch(self, offset: int) -> int:
        """Returns the offset after the batch that contains `offset`."""
        return entry_at(self._entries, find_entry(self._entries, offset)).last_offset + 1

    def verify_ahead(self, run_in_background: Callable[[Callable[[], None]], None]) -> None:
        """Lets another thread verify the checksums of the large batches, so that `decode` need not."""
        lengths = unpack_entries(self._entries)["length"]
        self._verified = set()
        self._to_verify = np.flatnonzero(lengths >= _MIN_VERIFIED_AHEAD_BYTES).tolist()
        if self._to_verify:
            run_in_background(self._verify)

    def _verify(self) -> None:
        """Verifies the batches that `verify_ahead` has chosen. Two threads can share this work."""
        assert self._verified is not None
        # The other thread can take the last batch. `decode` raises the error for a corrupt one when it reaches it.
        with suppress(IndexError, CorruptRecord):
            while self._to_verify:
                row = self._to_verify.pop(0)
                entry = entry_at(self._entries, row)
                check_crc(pa.py_buffer(self._data), entry.position - self._origin, entry)
                self._verified.add(row)

    def decode(
        self,
        offset: int,
        layout: TopicLayout,
        partition: int,
        max_bytes: int,
        columns: tuple[str, ...] | None,
        deserializers: Deserializers | None,
    ) -> DecodedBatches:
        """Decodes the run that starts with the batch that contains `offset`, up to about `max_bytes`.

        The result ends before a corrupt batch, so that the records before it are returned first.

        Args:
            offset: An offset in this fetch.
            layout: The topic's columns. It must know `schema_version`.
            partition: The partition number.
            max_bytes: The decompressed size at which to stop.
            columns: The columns to read from the log, by their names in `layout`. None selects the user's columns
                and the system columns that the batches have.
            deserializers: The deserializers if the caller wants messages, or None if it wants Arrow data.

        Raises:
            CorruptRecord: The batch that contains `offset` is corrupt.
        """
        row = 0 if offset <= self.base_offset else find_entry(self._entries, offset)
        entry = entry_at(self._entries, row)
        decoded = DecodedBatches(layout, partition, entry, columns, deserializers)
        reader = layout.run_reader(entry) if deserializers else None
        records = (
            reader.read(self._data, self._entries, row, max_bytes, SLICE_ROWS, self._check_crcs) if reader else None
        )
        if records is None:
            self._read_run(decoded, row, entry, max_bytes)
        else:
            span = range(entry.base_offset, records.next_offset)
            decoded.offsets = row_offsets(self._entries, row, records.stop, span, len(records.times))
            decoded.next_offset = records.next_offset
            decoded.size = records.size
            decoded.timestamps = records.times
            decoded.raw_headers = records.headers
            if layout.typed:
                assert deserializers is not None
                is_plain = deserializers.value_type is None
                decoded.values = records.values if is_plain else decoded.instances(records.values, records.values)
            else:
                decoded.raw_values = records.values
            if layout.key_column:
                decoded.keys = records.keys
            else:
                decoded.raw_keys = records.keys
        return decoded

    def _read_run(self, decoded: DecodedBatches, row: int, entry: IndexEntry, max_bytes: int) -> None:
        """Fills `decoded` with the run that starts at an index entry."""
        layout = decoded.layout
        source = layout.schemas.version(entry.schema_version)
        selected = projection(source, entry.attributes & OPTIONAL_COLUMNS, layout.schema, decoded.columns)
        decoder = source.conversion(RunDecoder, entry.layout.attributes, selected.decoded, self.column_mask)
        if self._to_verify:
            self._verify()
        is_for_messages = decoded.deserializers is not None
        run = decoder.read(
            self._data,
            self._entries,
            row,
            max_bytes,
            check_crc=self._check_crcs,
            verified=self._verified or (),
            # An idle application still holds its last message, which must not keep a deleted segment on the disk.
            copies=self.is_mapped and is_for_messages,
            validates=is_for_messages,
        )
        decoded.batches = selected.apply_in_slices(run.batches)
        decoded.offsets = run.offsets
        decoded.next_offset = run.next_offset
        decoded.size = run.size


class DecodedBatches:
    """The records of one run of batches, which have one leader epoch and one timestamp type.

    Every `Message` refers to one of these objects and to a row in it.

    Attributes:
        base_offset: The first offset of the first batch.
        next_offset: The offset after the last batch.
        offsets: The offset of each row. It is a range, or an array if some offsets have no record.
        batches: The record batches. Large ones share memory with the fetch. They are empty if the extension has
            filled the lists of Python values instead, which it does for at most `SLICE_ROWS` rows.
        size: The decompressed size of the stored batches, in bytes.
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
        self._first_entry = first_entry
        self._latest_slice: tuple[int, DecodedBatches] | None = None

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
            starts = list(accumulate(map(len, batches), initial=0))
            first, end = bisect_right(starts, start) - 1, bisect_left(starts, stop)
            batches = [batches[at][max(0, start - starts[at]) : stop - starts[at]] for at in range(first, end)]
        return PartitionRows(self.layout, self.partition, self.timestamp_type, batches, self.offsets[start:stop])

    def messages(self, start: int, stop: int) -> Iterator[Message]:
        """Returns the rows from `start` up to but excluding `stop`. C code creates each message when it is needed."""
        rows = range(start, stop)
        assert self.deserializers is not None
        if not self.layout.typed and self.deserializers.keeps_bytes:
            return map(Message, repeat(self), rows, self.raw_keys[start:stop], self.raw_values[start:stop])
        if self.deserializers.value is not None:
            self.deserializers.warn_if_unused(self.layout)
        slices: Iterator[DecodedBatches] = repeat(self)
        if len(self.offsets) > SLICE_ROWS:
            # A list, because Ctrl-C would end a generator.
            firsts = range(start - start % SLICE_ROWS, stop, SLICE_ROWS)
            slices = chain(*[repeat(self._slice(at), at + SLICE_ROWS - max(at, start)) for at in firsts])
        has_dicts = bool(self.batches) and self.layout.typed and self.layout.decoding is None
        is_nested = has_dicts and self.deserializers.value_type is None and self.layout.value_converter.is_nested
        return map(NestedMessage if is_nested else LazyMessage, repeat(self), rows, repeat(None), repeat(None), slices)

    def _slice(self, start: int) -> DecodedBatches:
        """Returns up to `SLICE_ROWS` rows. Once a later slice exists, only its messages keep their Python values."""
        if self._latest_slice is None or self._latest_slice[0] != start:
            rows = self.rows(start, min(start + SLICE_ROWS, len(self.offsets)))
            part = DecodedBatches(self.layout, self.partition, self._first_entry, self.columns, self.deserializers)
            part.batches, part.offsets = rows.batches, rows.offsets
            self._latest_slice = start, part
        return self._latest_slice[1]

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
            return self._decoded_keys(layout.decoding.simplify_key)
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

    def _decoded_keys(self, simplify: Callable[[Any], Any] | None) -> Any:
        name = self.layout.metadata_columns.key
        keys = self._rows(self.layout.key_converter, lambda row: row[name] if simplify is None else simplify(row[name]))
        if any(self.rescued_errors):
            for row, is_null in enumerate(chain.from_iterable(~validity(batch.column(name)) for batch in self.batches)):
                if is_null and self.rescued_errors[row] is not None:
                    keys[row] = self.raw_keys[row]
        return keys

    @cached_property
    def values(self) -> Any:
        """The deserialized values. For a typed topic, they are dicts or instances. A tombstone is None."""
        assert self.deserializers is not None
        decoding = self.layout.decoding
        has_class = self.deserializers.value_type is not None
        if not self.layout.has_rows:
            values = self._deserialized(self.raw_values, "value")
            return self.instances(values, self.raw_values) if has_class else values
        rows = self._rows(self.layout.value_converter, decoding and decoding.simplify_value)
        for row in compress(count(), self._column(self.layout.metadata_columns.tombstone)):
            rows[row] = None
        if decoding is not None and decoding.own_value is not None:
            return self._decoded_instances(rows, decoding.own_value)
        return self.instances(rows, rows) if has_class else rows

    @cached_property
    def read_row(self) -> Callable[[int], dict[str, Any] | None]:
        """Converts one row of a typed topic to a new dict. It returns None if the row needs `values`."""
        has_tombstones = any(self._column(self.layout.metadata_columns.tombstone))
        rows = None if has_tombstones else self.layout.value_converter.open(self.batches)
        return (lambda _: None) if rows is None else rows.read

    def _decoded_instances(self, rows: Any, own_value: Callable[..., Any]) -> _LazyColumn:
        """Returns the instances for the rows of `value.format`. A JSON text is complete even if it was rescued."""
        texts = self._column(self.layout.decoded_columns.json_text)
        schema_ids, type_names = self.schema_ids, self.value_types
        values = _LazyColumn(
            lambda row: own_value(rows[row], texts[row], schema_ids[row], type_names[row]), self._name, self.offsets
        )
        errors = [error if text is None else None for error, text in zip(self.rescued_errors, texts, strict=True)]
        return self.instances(values, rows, errors)

    def instances(self, values: Any, stored: Any, errors: list[str | None] | None = None) -> _LazyColumn:
        """Returns the values as instances of `value_type`. A row is a tombstone if it is None in `stored`.

        `errors` has the reason for each incomplete value. The default is `rescued_errors`.
        """
        assert self.deserializers is not None
        # The converter is created at the first access, so that only an access raises its `ConfigError`.
        converter = cache(partial(self.deserializers.instance_converter, self.layout))
        rescued_errors = errors or self.rescued_errors

        def to_instance(row: int) -> Any:
            is_tombstone = stored[row] is None and rescued_errors[row] is None
            return None if is_tombstone else converter()(values[row], rescued_errors[row])

        return _LazyColumn(to_instance, self._name, self.offsets)

    def _rows(self, converter: DictConverter, finish: Callable[[dict[str, Any]], Any] | None) -> Any:
        """Returns some columns as one dict for each row, or as the result of `finish` for that dict."""
        if not converter.has_pickles:  # Python objects are unpickled only when their message is accessed.
            with suppress(*CONVERSION_ERRORS):  # The error is raised for the affected rows only.
                rows = chain.from_iterable(map(converter.convert, self.batches))
                return list(rows if finish is None else map(finish, rows))
        table = pa.Table.from_batches(self.batches).select(list(converter.types))
        return _LazyColumn(partial(_convert_row, table, converter.types, finish), self._name, self.offsets)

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
        assert self.deserializers is not None
        if getattr(self.deserializers, name) is None:
            return raw
        deserialize = self.deserializers.deserialize
        return _LazyColumn(lambda row: deserialize(name, raw[row]), self._name, self.offsets)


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
            place = f"Cannot read the record in {self._partition_name} at offset {self._offsets[row]}. "
            # The error can come from another column of this class, which has named the place.
            raise SerializationError(place + str(error).removeprefix(place)) from error.__cause__
        return value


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
