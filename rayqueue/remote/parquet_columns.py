"""The columns of a tiered topic's Parquet files, and the conversion of stored batches to them and back.

A file has the user's columns of one schema version, with their field ids, followed by the system columns::

    __partition  __offset  __timestamp  __timestamp_type  __producer_id
    __key  __headers  __tombstone  __rescued_value  __rescued_error          only in a typed topic

A system column has further leading underscores if the topic has a column with its name. The columns of an untyped topic
are `key`, `value` and `headers`. Headers are a list of structs, because their keys can repeat.

A column has the Parquet type that most engines read and that can represent all of its values. A reader converts it back
to the type in the topic's schema. Every field is optional, except the key of a map. Times are stored in microseconds
unless they have nanoseconds. A file in which a time does not fit into that unit stores its times as integers instead.

Source: the Apache Iceberg table specification ("Appendix A: Format-specific Requirements").
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.format.batch_header import LOG_APPEND_TIME, OPTIONAL_COLUMNS
from rayqueue.format.batches import Entries
from rayqueue.format.column_types import children_of, validity, value_offsets, with_children
from rayqueue.format.fields import SchemaField
from rayqueue.format.log_schema import LogSchema
from rayqueue.format.schemas import TIMESTAMP_TYPE, metadata_column

# The system columns have the field ids from here on. The ids of the user's fields are lower.
FIRST_SYSTEM_FIELD_ID = 1_000_000

_FIELD_ID = b"PARQUET:field_id"
_MICROSECONDS = pa.timestamp("us", tz="UTC")
_MAX_DECIMAL128_DIGITS = 38


class SystemColumns(NamedTuple):
    """The names of the system columns in a file. Their positions determine their field ids."""

    partition: str
    offset: str
    timestamp: str
    timestamp_type: str
    producer_id: str
    key: str
    headers: str
    tombstone: str
    rescued_value: str
    rescued_error: str


class FileLayout:
    """The columns of the files with one schema version. It is thread-safe. Use `file_layout` to get one.

    Attributes:
        log_schema: The schema version.
        has_raw_times: Whether dates, times and timestamps of the user's columns are stored as integers.
        names: The names of the system columns.
        schema: The columns, with their field ids.
        file_names: For each column of a stored batch, its name in the file.
    """

    def __init__(self, log_schema: LogSchema, has_raw_times: bool) -> None:
        self.log_schema = log_schema
        self.has_raw_times = has_raw_times
        self.names = SystemColumns(
            *(metadata_column(f"__{name}", log_schema.declared) for name in SystemColumns._fields)
        )
        names, stored_names = self.names, log_schema.names
        self.file_names = {name: name for name in log_schema.declared} | {stored_names.timestamp: names.timestamp}
        fields = [
            self._user_field(field, log_schema.declared[field.name].storage) for field in log_schema.root.children
        ]
        types = {
            names.partition: pa.int32(),
            names.offset: pa.int64(),
            names.timestamp: _MICROSECONDS,
            names.timestamp_type: pa.int32(),
            names.producer_id: pa.int64(),
        }
        if log_schema.typed:
            for name in ("key", "headers", "tombstone", "rescued_value", "rescued_error"):
                self.file_names[getattr(stored_names, name)] = getattr(names, name)
            types |= {
                names.key: pa.binary(),
                names.headers: _headers_type(),
                names.tombstone: pa.bool_(),
                names.rescued_value: pa.binary(),
                names.rescued_error: pa.string(),
            }
        else:
            fields[-1] = fields[-1].with_type(_headers_type())
        fields += [_field(name, kind, FIRST_SYSTEM_FIELD_ID + names.index(name)) for name, kind in types.items()]
        self.schema = pa.schema(fields)

    def _user_field(self, field: SchemaField, storage: pa.DataType, name: str | None = None) -> pa.Field:
        kind = self._parquet_type(storage, field)
        return _field(field.name if name is None else name, kind, field.id)

    def _parquet_type(self, kind: pa.DataType, field: SchemaField | None) -> pa.DataType:
        """Returns the type in a file. `field` is None inside an extension type, whose nested fields have no ids."""

        def child(index: int, name: str, storage: pa.DataType) -> pa.Field:
            if field is not None and field.children:
                return self._user_field(field.children[index], storage, name)
            return pa.field(name, self._parquet_type(storage, None))

        if pa.types.is_struct(kind):
            children = [child(index, one.name, one.type) for index, one in enumerate(kind)]
            return pa.struct(children) if children else pa.bool_()  # Parquet has no empty structs.
        if pa.types.is_map(kind):
            return pa.map_(child(0, "key", kind.key_type).with_nullable(False), child(1, "value", kind.item_type))
        if pa.types.is_nested(kind):
            item = child(0, "element", kind.value_type)
            return pa.large_list(item) if pa.types.is_large_list(kind) else pa.list_(item)
        return _leaf_type(kind, self.has_raw_times)

    def to_rows(self, batch: pa.RecordBatch, entries: Entries, partition: int) -> pa.RecordBatch:
        """Returns the rows of a file for stored batches.

        Args:
            batch: The joined records of batches with this version and one layout, which is not sparse.
            entries: The index entries of those batches. Each has a record for all of its offsets.
            partition: The number of their partition.

        Raises:
            pa.ArrowInvalid: A time does not fit, so the caller needs the layout with raw times.
        """
        names, counts, rows = self.names, entries["record_count"].astype(np.int64), batch.num_rows
        is_append_time = entries["attributes"] & LOG_APPEND_TIME != 0
        numbers = {
            names.partition: np.full(rows, partition, np.int32),
            names.offset: np.repeat(entries["base_offset"] - (np.cumsum(counts) - counts), counts) + np.arange(rows),
            names.timestamp_type: np.repeat(is_append_time.astype(np.int32), counts),
            names.producer_id: np.repeat(entries["producer_id"], counts),
        }
        stored = {self.file_names[name]: column for name, column in zip(batch.schema.names, batch.columns, strict=True)}
        columns = []
        for field in self.schema:
            if field.name in numbers:
                columns.append(pa.Array.from_buffers(field.type, rows, [None, pa.py_buffer(numbers[field.name])]))
            elif field.name in stored:
                columns.append(convert(stored[field.name], field.type))
            elif field.name == names.tombstone:
                columns.append(pa.Array.from_buffers(field.type, rows, [None, _bitmap(np.zeros(rows, np.bool_))]))
            else:
                columns.append(pa.nulls(rows, field.type))
        return pa.RecordBatch.from_arrays(columns, schema=self.schema)

    def to_stored(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Reverses `to_rows`. The result has only the optional columns that a row uses."""
        schema = self.log_schema
        stored = {
            field.name: convert(rows.column(self.file_names[field.name]), field.type)
            for field in schema.stored(OPTIONAL_COLUMNS)
        }
        if not schema.typed:
            return pa.RecordBatch.from_arrays(list(stored.values()), schema=schema.stored())
        names = schema.names
        return schema.build_batch(
            [stored[name] for name in schema.declared],
            stored[names.timestamp],
            keys=stored[names.key],
            headers=stored[names.headers],
            tombstones=stored[names.tombstone],
            rescued=(stored[names.rescued_value], stored[names.rescued_error]),
        )

    def timestamps(self, rows: pa.RecordBatch) -> pa.Array:
        """Returns the record timestamps of rows, in milliseconds."""
        return convert(rows.column(self.names.timestamp), TIMESTAMP_TYPE)


def file_layout(log_schema: LogSchema, has_raw_times: bool = False) -> FileLayout:
    """Returns a cached `FileLayout`."""
    return log_schema.conversion(FileLayout, has_raw_times)


def _field(name: str, kind: pa.DataType, field_id: int) -> pa.Field:
    return pa.field(name, kind, metadata={_FIELD_ID: b"%d" % field_id})


def _headers_type() -> pa.DataType:
    first_id = FIRST_SYSTEM_FIELD_ID + 1000
    header = pa.struct([_field("key", pa.string(), first_id + 1), _field("value", pa.binary(), first_id + 2)])
    return pa.list_(_field("element", header, first_id))


def _leaf_type(kind: pa.DataType, has_raw_times: bool) -> pa.DataType:
    types = pa.types
    if _is_stored_as_bytes(kind):
        return pa.binary(kind.byte_width)
    if types.is_duration(kind) or (has_raw_times and types.is_temporal(kind)):
        return pa.int32() if kind.bit_width == 32 else pa.int64()
    if types.is_timestamp(kind):
        return pa.timestamp("ns" if kind.unit == "ns" else "us", kind.tz and "UTC")
    if types.is_time32(kind):
        return pa.time64("us")
    if types.is_date64(kind):
        return pa.date32()
    if types.is_uint32(kind):
        return pa.int64()
    if types.is_decimal(kind) and kind.precision <= _MAX_DECIMAL128_DIGITS:
        return pa.decimal128(kind.precision, kind.scale)
    if types.is_fixed_size_binary(kind) and not kind.byte_width:
        return pa.binary()
    return kind


def _is_stored_as_bytes(kind: pa.DataType) -> bool:
    """Returns whether Parquet has no counterpart of a type."""
    return bool(pa.types.is_interval(kind) or (pa.types.is_decimal(kind) and not 0 <= kind.scale <= kind.precision))


def convert(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Converts an array from a storage type to its type in a file, or back.

    Raises:
        pa.ArrowInvalid: A value does not fit.
    """
    source, types = array.type, pa.types
    if types.is_struct(source) != types.is_struct(kind):  # An empty struct is a boolean that is true or null.
        present = _bitmap(validity(array))
        return pa.Array.from_buffers(kind, len(array), [present] if types.is_struct(kind) else [present, present])
    if types.is_struct(kind):
        # Flattening makes the fields of a null struct null, so that the values hidden there are not converted.
        children = [convert(child, field.type) for child, field in zip(array.flatten(), kind, strict=True)]
        return with_children(array, kind, children)
    if types.is_nested(kind):
        return _convert_lists(array, kind)
    if source == kind:
        return array
    return array.view(kind) if _is_stored_as_bytes(source) or _is_stored_as_bytes(kind) else array.cast(kind)


def _convert_lists(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Converts lists or maps. A null list has no items in Parquet, whereas a null list of a fixed size has all."""
    (items,) = children_of(array)
    if not array.null_count:
        return with_children(array, kind, [convert(items, kind.field(0).type)])
    is_valid, lengths = validity(array), np.diff(value_offsets(array))
    if lengths[~is_valid].any():
        is_kept = _bitmap(np.repeat(is_valid, lengths))
        items = items.filter(pa.Array.from_buffers(pa.bool_(), len(items), [None, is_kept]))
    items, buffers = convert(items, kind.field(0).type), [_bitmap(is_valid)]
    if pa.types.is_fixed_size_list(kind):
        has_item = np.repeat(is_valid, kind.list_size)
        positions = pa.py_buffer(np.maximum(np.cumsum(has_item, dtype=np.int64) - 1, 0))
        # A null list gets copies of other items, because the type of an item may not allow nulls.
        bitmap = None if len(items) else _bitmap(has_item)
        items = items.take(pa.Array.from_buffers(pa.int64(), len(has_item), [bitmap, positions]))
    else:
        offsets = np.concatenate([[0], np.cumsum(lengths * is_valid)])
        buffers.append(pa.py_buffer(offsets.astype(np.int64 if pa.types.is_large_list(kind) else np.int32)))
    return pa.Array.from_buffers(kind, len(array), buffers, array.null_count, children=[items])


def _bitmap(flags: np.ndarray) -> pa.Buffer:
    return pa.py_buffer(np.packbits(flags, bitorder="little"))
