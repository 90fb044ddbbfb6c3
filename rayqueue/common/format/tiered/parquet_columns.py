"""The columns of a tiered topic's Parquet files, and the conversion of stored batches to them and back.

A file has the user's columns of one schema version, with their field ids, followed by the system columns::

    __partition  __offset  __timestamp  __timestamp_type  __producer_id
    __key  __headers  __tombstone  __rescued_value  __rescued_error          only in a typed topic

A system column has further leading underscores if the topic has a column with its name. The columns of an untyped topic
are `key`, `value` and `headers`. Headers are a list of structs, because their keys can repeat.

A column has the Parquet type that most engines read and that can represent all of its values. A reader converts it back
to the type in the topic's schema. Every field is optional, except the key of a map. Times are stored in microseconds
unless they have nanoseconds. If a time does not fit into that unit, its column has the nearest time that fits. Such a
file ends with a copy of each column with times, named `__raw_<field id>`, which has the exact times as integers.

Source: the Apache Iceberg table specification ("Appendix A: Format-specific Requirements").
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from rayqueue.common.format.batch_header import LOG_APPEND_TIME, OPTIONAL_COLUMNS
from rayqueue.common.format.log.batches import Entries, Offsets
from rayqueue.common.format.schema.column_types import children_of, to_bitmap, validity, value_offsets, with_children
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import TIMESTAMP_TYPE, metadata_column

# The system columns have the field ids from here on. The ids of the user's fields are lower.
FIRST_SYSTEM_FIELD_ID = 1_000_000
_FIRST_RAW_FIELD_ID = 1_100_000
# The fields inside an extension type have no ids in the topic's schema, so each user field has a range of ids for them.
_FIRST_EXTENSION_FIELD_ID = 2_000_000
_IDS_PER_EXTENSION = 100_000

_FIELD_ID = b"PARQUET:field_id"
_MICROSECONDS = pa.timestamp("us", tz="UTC")
MAX_DECIMAL128_DIGITS = 38
# The largest magnitudes that the types in a file can represent, in the units of the topic's types.
_MAX_TIMESTAMPS = {"s": (2**63 - 1) // 1_000_000, "ms": (2**63 - 1) // 1000}
_MAX_DATE64 = (2**31 - 1) * 86_400_000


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
        has_raw_times: Whether the file has copies of the user's columns with their exact dates and timestamps.
        names: The names of the system columns.
        schema: The columns, with their field ids.
        file_names: For each column of a stored batch, the column of the file that has its exact values.
    """

    def __init__(self, log_schema: LogSchema, has_raw_times: bool) -> None:
        self.log_schema = log_schema
        self.has_raw_times = has_raw_times
        self.names = SystemColumns(
            *(metadata_column(f"__{name}", log_schema.declared) for name in SystemColumns._fields)
        )
        names = self.names
        stored_names = log_schema.names
        self.file_names = {name: name for name in log_schema.declared} | {stored_names.timestamp: names.timestamp}
        fields = [
            _user_field(field.name, log_schema.declared[field.name].storage, field)
            for field in log_schema.root.children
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
        self._raw_names: dict[str, str] = {}
        raw_ids = itertools.count(_FIRST_RAW_FIELD_ID)
        for field in log_schema.root.children if has_raw_times else ():
            column = log_schema.declared[field.name]
            if any(_time_limit(nested.storage) for nested in column.walk()):
                self._raw_names[field.name] = metadata_column(f"__raw_{field.id}", log_schema.declared)
                fields.append(_numbered_field(self._raw_names[field.name], column.storage, raw_ids, is_raw=True))
        self.file_names |= self._raw_names
        self.schema = pa.schema(fields)

    def to_rows(self, batch: pa.RecordBatch, offsets: Offsets, entries: Entries, partition: int) -> pa.RecordBatch:
        """Returns the rows of a file for stored batches.

        Args:
            batch: The joined records of batches with this version and one layout.
            offsets: The offset of each record.
            entries: The index entries of those batches.
            partition: The number of their partition.

        Raises:
            pa.ArrowInvalid: A time does not fit, so the caller needs the layout with raw times.
        """
        names = self.names
        counts = np.diff(np.searchsorted(offsets, entries["last_offset"], side="right"), prepend=0)
        rows = batch.num_rows
        is_append_time = entries["attributes"] & LOG_APPEND_TIME != 0
        numbers = {
            names.partition: np.full(rows, partition, np.int32),
            names.offset: offsets,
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
            elif field.name in self._raw_names:
                columns.append(convert(stored[self._raw_names[field.name]], field.type, rounds_times=True))
            elif field.name == names.tombstone:
                columns.append(pa.Array.from_buffers(field.type, rows, [None, to_bitmap(np.zeros(rows, np.bool_))]))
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


def system_field_id(name: str) -> int:
    """Returns the field id of a system column. `name` is an attribute of `SystemColumns`."""
    return FIRST_SYSTEM_FIELD_ID + SystemColumns._fields.index(name)


def field_id_of(field: pa.Field) -> int:
    """Returns the id of a field of a file."""
    return int(field.metadata[_FIELD_ID])


def _field(name: str, kind: pa.DataType, field_id: int) -> pa.Field:
    return pa.field(name, kind, metadata={_FIELD_ID: b"%d" % field_id})


def _user_field(name: str, storage: pa.DataType, field: SchemaField) -> pa.Field:
    """Returns the field in a file for a field of the topic's schema."""
    if field.children:
        nested = zip(nested_fields(storage), field.children, strict=True)
        return _field(name, _nested_type(storage, [_user_field(*one, child) for one, child in nested]), field.id)
    inner_ids = itertools.count(_FIRST_EXTENSION_FIELD_ID + field.id * _IDS_PER_EXTENSION)
    return _numbered_field(name, storage, itertools.chain([field.id], inner_ids), is_raw=False)


def _numbered_field(name: str, storage: pa.DataType, ids: Iterator[int], is_raw: bool) -> pa.Field:
    """Returns a field of a file. It takes the next of `ids`, and its nested fields take the following ones."""
    field_id = next(ids)
    if not pa.types.is_nested(storage):
        return _field(name, pa.int64() if is_raw and _time_limit(storage) else _leaf_type(storage), field_id)
    children = [_numbered_field(*one, ids, is_raw) for one in nested_fields(storage)]
    return _field(name, _nested_type(storage, children), field_id)


def nested_fields(kind: pa.DataType) -> list[tuple[str, pa.DataType]]:
    """Returns the fields of a nested type, with the names that Parquet prescribes."""
    if pa.types.is_struct(kind):
        return [(field.name, field.type) for field in kind]
    if pa.types.is_map(kind):
        return [("key", kind.key_type), ("value", kind.item_type)]
    return [("element", kind.value_type)]


def _nested_type(kind: pa.DataType, children: list[pa.Field]) -> pa.DataType:
    if pa.types.is_struct(kind):
        return pa.struct(children) if children else pa.bool_()  # Parquet has no empty structs.
    if pa.types.is_map(kind):
        return pa.map_(children[0].with_nullable(False), children[1])
    return pa.large_list(children[0]) if pa.types.is_large_list(kind) else pa.list_(children[0])


def _headers_type() -> pa.DataType:
    first_id = FIRST_SYSTEM_FIELD_ID + 1000
    header = pa.struct([_field("key", pa.string(), first_id + 1), _field("value", pa.binary(), first_id + 2)])
    return pa.list_(_field("element", header, first_id))


def _leaf_type(kind: pa.DataType) -> pa.DataType:
    types = pa.types
    if _is_stored_as_bytes(kind):
        return pa.binary(kind.byte_width)
    if types.is_null(kind):  # pyiceberg rejects a file with this type, even if the column has been dropped.
        return pa.bool_()
    if types.is_duration(kind):
        return pa.int64()
    if types.is_timestamp(kind):
        return pa.timestamp("ns" if kind.unit == "ns" else "us", kind.tz and "UTC")
    if types.is_time32(kind):
        return pa.time64("us")
    if types.is_date64(kind):
        return pa.date32()
    if types.is_uint8(kind) or types.is_uint16(kind):  # Spark's reader for Iceberg rejects unsigned integers.
        return pa.int32()
    if types.is_uint32(kind):
        return pa.int64()
    if types.is_decimal(kind) and kind.precision <= MAX_DECIMAL128_DIGITS:
        return pa.decimal128(kind.precision, kind.scale)
    if types.is_fixed_size_binary(kind) and not kind.byte_width:
        return pa.binary()
    return kind


def _is_stored_as_bytes(kind: pa.DataType) -> bool:
    """Returns whether Parquet has no counterpart of a type."""
    return bool(pa.types.is_interval(kind) or (pa.types.is_decimal(kind) and not 0 <= kind.scale <= kind.precision))


def _time_limit(kind: pa.DataType) -> int | None:
    """Returns the largest magnitude that a file can store as a time, or None if every value of the type fits."""
    if pa.types.is_timestamp(kind):
        return _MAX_TIMESTAMPS.get(kind.unit)
    return _MAX_DATE64 if pa.types.is_date64(kind) else None


def convert(array: pa.Array, kind: pa.DataType, rounds_times: bool = False) -> pa.Array:
    """Converts an array from a storage type to its type in a file, or back.

    Raises:
        pa.ArrowInvalid: A value does not fit. With `rounds_times`, such a time becomes the nearest one that fits.
    """
    source = array.type
    types = pa.types
    if types.is_struct(source) != types.is_struct(kind):  # An empty struct is a boolean that is true or null.
        present = to_bitmap(validity(array))
        return pa.Array.from_buffers(kind, len(array), [present] if types.is_struct(kind) else [present, present])
    if types.is_struct(kind):
        # Flattening makes the fields of a null struct null, so that the values hidden there are not converted.
        # It can also give the keys of a map a bitmap, for which older versions of Arrow abort the process.
        fields = zip(array.flatten() if array.null_count else children_of(array), kind, strict=True)
        return with_children(array, kind, [convert(child, field.type, rounds_times) for child, field in fields])
    if types.is_nested(kind):
        return _convert_lists(array, kind, rounds_times)
    if source == kind:
        return array
    if types.is_null(kind):
        return pa.nulls(len(array))
    if rounds_times and (limit := _time_limit(source)):
        import pyarrow.compute as pc  # See `parquet_files`.

        at_most = pc.min_element_wise(array.view(pa.int64()), limit, skip_nulls=False)
        return pc.max_element_wise(at_most, -limit, skip_nulls=False).view(source).cast(kind, safe=False)
    return array.view(kind) if _is_stored_as_bytes(source) or _is_stored_as_bytes(kind) else array.cast(kind)


def _convert_lists(array: pa.Array, kind: pa.DataType, rounds_times: bool) -> pa.Array:
    """Converts lists or maps. A null list has no items in Parquet, whereas a null list of a fixed size has all."""
    (items,) = children_of(array)
    if not array.null_count:
        return with_children(array, kind, [convert(items, kind.field(0).type, rounds_times)])
    items = copy_unsafe_slices(items)
    is_valid = validity(array)
    lengths = np.diff(value_offsets(array))
    if lengths[~is_valid].any():
        is_kept = to_bitmap(np.repeat(is_valid, lengths))
        items = items.filter(pa.Array.from_buffers(pa.bool_(), len(items), [None, is_kept]))
    items = convert(items, kind.field(0).type, rounds_times)
    buffers = [to_bitmap(is_valid)]
    if pa.types.is_fixed_size_list(kind):
        has_item = np.repeat(is_valid, kind.list_size)
        positions = pa.py_buffer(np.maximum(np.cumsum(has_item, dtype=np.int64) - 1, 0))
        # A null list gets copies of other items, because the type of an item may not allow nulls.
        bitmap = None if len(items) else to_bitmap(has_item)
        items = items.take(pa.Array.from_buffers(pa.int64(), len(has_item), [bitmap, positions]))
    else:
        offsets = np.concatenate([[0], np.cumsum(lengths * is_valid)])
        buffers.append(pa.py_buffer(offsets.astype(np.int64 if pa.types.is_large_list(kind) else np.int32)))
    return pa.Array.from_buffers(kind, len(array), buffers, array.null_count, children=[items])
