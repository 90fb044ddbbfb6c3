"""The conversion of stored batches to the columns of another schema version or layout.

Fields are matched by id and never by name. A field that a batch lacks is null, so a name that was dropped and added
again does not bring old values back. Columns that have not changed are not copied.

Source: the Apache Iceberg table specification ("Column Projection").
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import pyarrow as pa

from rayqueue.common.format.batch_header import HAS_TOMBSTONES, LAYOUT_ATTRIBUTES, OPTIONAL_COLUMNS, SPARSE_BATCH
from rayqueue.common.format.schema.column_types import children_of, format_type, with_children
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.row_sizes import null_size
from rayqueue.common.format.schema.schemas import nulls
from rayqueue.errors import SchemaMismatch

# `Projection.apply_in_slices` divides a batch so that the nulls of one slice take at most about this much memory.
_MAX_NULL_BYTES = 16 << 20


# Returns a number of nulls of a type.
_Nulls = Callable[[int, pa.DataType], pa.Array]


class Projection:
    """Converts batches with one layout to columns of a target version. It is thread-safe.

    Args:
        source: The version of the batches.
        attributes: The attributes of the batches.
        target: The version of the result. It can be older than `source`.
        columns: The user's columns and the system columns to return, by their names in `target`. The offsets of a
            sparse batch follow them. None selects the user's columns and the system columns that the batches have.
        record_keys: Whether the `key` column is the key of the record, instead of the stored system column.

    Attributes:
        decoded: The stored columns that `apply` needs, in their stored order, or None if it needs all.
        sources: For each of `columns` that the batches have, its stored name.
    """

    def __init__(
        self,
        source: LogSchema,
        attributes: int,
        target: LogSchema,
        columns: Sequence[str] | None,
        record_keys: bool = True,
    ) -> None:
        stored = source.stored(attributes)
        if columns is None:
            columns = target.stored(attributes & OPTIONAL_COLUMNS).names
        every_column = target.stored(OPTIONAL_COLUMNS)
        fields = [every_column.field(name) for name in columns]
        self._source = source
        self._key = target.names.key if record_keys and target.key_column else None
        self._tombstone = target.names.tombstone
        self._changed: dict[str, tuple[SchemaField, SchemaField]] = {}
        self.sources: dict[str, str] = {}

        by_id = {column.id: column for column in source.root.children}
        targets = {column.name: column for column in target.root.children}
        system_names = dict(zip(target.names, source.names, strict=True))
        for field in fields:
            if field.name not in targets:
                if system_names[field.name] in stored.names:
                    self.sources[field.name] = system_names[field.name]
            elif (old := by_id.get(targets[field.name].id)) is not None:
                self.sources[field.name] = old.name
                if stored.field(old.name).type != field.type or _ids(old) != _ids(targets[field.name]):
                    self._changed[field.name] = old, targets[field.name]

        needed = list(self.sources.values())
        if self._key in columns:
            needed.append(source.key_column)
        if attributes & SPARSE_BATCH:
            offsets = stored.field(len(stored) - 1)
            fields.append(offsets.with_name(target.names.offset))
            self.sources[target.names.offset] = offsets.name
            needed.append(offsets.name)
        # A batch without columns has no length.
        needed = sorted(set(needed), key=stored.get_field_index) or [source.names.timestamp]
        self.decoded = None if len(needed) == len(stored) else tuple(needed)
        self._schema = pa.schema(fields)
        unchanged = self._schema.names == needed == list(self.sources.values())
        self._is_identity = unchanged and not self._changed and self._key not in columns

    def apply(self, batch: pa.RecordBatch, create_nulls: _Nulls = nulls) -> pa.RecordBatch:
        """Converts a batch that has at least the columns in `decoded`. Its fields may become nullable.

        Raises:
            SchemaMismatch: The target is the older version, and a value does not fit into its narrower type.
        """
        arrays = []
        for field in self._schema:
            if field.name == self._key:
                arrays.append(self._source.record_keys(batch))
            elif field.name not in self.sources:
                is_flag = field.name == self._tombstone
                arrays.append(_all_false(batch.num_rows) if is_flag else create_nulls(batch.num_rows, field.type))
            elif field.name in self._changed:
                column = batch.column(self.sources[field.name])
                arrays.append(_convert(column, *self._changed[field.name], field.type, create_nulls))
            else:
                arrays.append(batch.column(self.sources[field.name]))
        return pa.RecordBatch.from_arrays(arrays, schema=self._schema) if arrays else batch.select([])

    def apply_in_slices(self, batches: list[pa.RecordBatch]) -> list[pa.RecordBatch]:
        """Converts batches that have exactly the columns in `decoded`. The result can have more batches.

        A null takes as much memory as a value if its type has a fixed size. Old batches of narrow rows could therefore
        grow enormously when a wide column is added. All batches and their slices share their nulls instead.
        """
        if self._is_identity:
            return batches
        longest: dict[pa.DataType, pa.Array] = {}

        def shared_nulls(count: int, kind: pa.DataType) -> pa.Array:
            array = longest.get(kind)
            if array is None or len(array) < count:
                array = longest[kind] = nulls(count if array is None else max(count, 2 * len(array)), kind)
            return array.slice(0, count)

        converted = []
        for batch in batches:
            rows = batch.num_rows
            step = max(1, rows * _MAX_NULL_BYTES // max(_MAX_NULL_BYTES, self.added_bytes(batch)))
            converted += [self.apply(batch.slice(start, step), shared_nulls) for start in range(0, max(1, rows), step)]
        return converted

    def added_bytes(self, batch: pa.RecordBatch) -> int:
        """Returns about how much memory `apply` allocates for a batch, in bytes."""
        size = 0.0
        for field in self._schema:
            if field.name not in self.sources:
                size += batch.num_rows * null_size(field.type)
            elif field.name in self._changed:
                size += _added_bytes(batch.column(self.sources[field.name]), *self._changed[field.name], field.type)
        return int(size)


def projection(source: LogSchema, attributes: int, target: LogSchema, columns: tuple[str, ...] | None) -> Projection:
    """Returns a cached `Projection` for readers, in which the column `key` is the key of the record.

    If the batches have the column `tombstone`, the result has it too, so that a reader cannot miss a deletion.
    """
    if attributes & HAS_TOMBSTONES and target.typed and columns and target.names.tombstone not in columns:
        columns = (*columns, target.names.tombstone)
    return source.conversion(Projection, attributes, target, columns)


class LayoutConverter:
    """Converts whole batches to a layout with the same or a newer version, and with at least their optional columns.

    Args:
        source: The version of the batches.
        source_attributes: The attributes of the batches.
        target: The version of the result.
        target_attributes: The attributes of the result. Only a sparse batch becomes a sparse batch.
    """

    def __init__(self, source: LogSchema, source_attributes: int, target: LogSchema, target_attributes: int) -> None:
        assert not source_attributes & OPTIONAL_COLUMNS & ~target_attributes, "An optional column would be lost."
        dense = target_attributes & OPTIONAL_COLUMNS
        self._projection = Projection(source, source_attributes, target, target.stored(dense).names, record_keys=False)
        self._schema = target.stored(dense | source_attributes & SPARSE_BATCH)

    def added_bytes(self, batch: pa.RecordBatch) -> int:
        """Returns about how many bytes a batch grows by at most."""
        return self._projection.added_bytes(batch)

    def convert(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Returns the batch in the new layout."""
        return pa.RecordBatch.from_arrays(self._projection.apply(batch).columns, schema=self._schema)


def layout_converter(source: LogSchema, old_attributes: int, target: LogSchema, new_attributes: int) -> LayoutConverter:
    """Returns a cached `LayoutConverter`."""
    return source.conversion(
        LayoutConverter, old_attributes & LAYOUT_ATTRIBUTES, target, new_attributes & LAYOUT_ATTRIBUTES
    )


def _ids(field: SchemaField) -> list[int]:
    return [nested.id for nested in field.walk()]


def _all_false(rows: int) -> pa.Array:
    return pa.Array.from_buffers(pa.bool_(), rows, [None, pa.py_buffer(bytes(-(-rows // 8)))])


def _matched_children(
    array: pa.Array, source: SchemaField, target: SchemaField, kind: pa.DataType
) -> list[tuple[tuple[pa.Array, SchemaField] | None, SchemaField, pa.DataType]]:
    """Returns each child of `target` with its type, and with its stored array and field if `source` has it.

    For a map, `array` and `kind` describe its entries.
    """
    stored = {old.id: (values, old) for values, old in zip(children_of(array), source.children, strict=True)}
    return [(stored.get(new.id), new, kind.field(index).type) for index, new in enumerate(target.children)]


def _convert(
    array: pa.Array, source: SchemaField, target: SchemaField, kind: pa.DataType, create_nulls: _Nulls
) -> pa.Array:
    """Converts the values of the field `source` to `kind`, which is the storage type of `target`."""
    if not target.children:
        try:
            return array if array.type == kind else _cast_exactly(array, kind)
        except pa.ArrowInvalid as error:
            raise SchemaMismatch(
                f"Field {target.path!r} was widened to {format_type(array.type)} after this reader had fixed its "
                f"type as {format_type(kind)}, and a newer value does not fit ({error}). Create the reader again."
            ) from error
    if pa.types.is_map(kind):
        entries = _convert(children_of(array)[0], source, target, kind.field(0).type, create_nulls)
        return with_children(array, kind, [entries])
    children = [
        create_nulls(len(array), child_type) if old is None else _convert(*old, new, child_type, create_nulls)
        for old, new, child_type in _matched_children(array, source, target, kind)
    ]
    return with_children(array, kind, children)


def _cast_exactly(array: pa.Array, kind: pa.DataType) -> pa.Array:
    """Casts an array, or raises `ArrowInvalid` if that changes a value. Arrow itself would round floats."""
    result = array.cast(kind)
    if pa.types.is_floating(kind) and kind.bit_width < array.type.bit_width:
        exact, rounded = (values.to_numpy(zero_copy_only=False) for values in (array, result))
        if not np.array_equal(exact, rounded, equal_nan=True):
            raise pa.ArrowInvalid("it would be rounded")
    return result


def _added_bytes(array: pa.Array, source: SchemaField, target: SchemaField, kind: pa.DataType) -> float:
    if not target.children:
        return 0 if array.type == kind else len(array) * null_size(kind)
    if pa.types.is_map(kind):
        return _added_bytes(children_of(array)[0], source, target, kind.field(0).type)
    return sum(
        len(array) * null_size(child_type) if old is None else _added_bytes(*old, new, child_type)
        for old, new, child_type in _matched_children(array, source, target, kind)
    )
