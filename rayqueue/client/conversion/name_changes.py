"""The second conversion of rows that a producer has converted before it learned of a schema change.

A write gets the meaning that its names have when the leader appends it. For example, a producer converts the row
`{"lat": 59.9, "lon": 10.7}` while an operator exchanges the two names. The leader rejects the batch. The producer then
converts the stored columns again, like a table with the names `lat` and `lon`, and so each value keeps its name.

That works only if the stored columns still show what the application has written. Otherwise the rows fail.
"""

# Decision: A producer converts a rejected batch again from its stored columns. It remembers the names that it has
#   translated or ignored for each version of the schema, and not for each batch.
# Reason: Keeping the application's data until the acknowledgement would cost every write a second copy.
# Cost: A batch that is in flight during such a change can fail because an earlier batch has used the name.

from __future__ import annotations

from collections.abc import Collection

import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.decoding import with_declared_types
from rayqueue.client.conversion.table_converter import TableConverter
from rayqueue.common.format.log.projection import layout_converter
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.log_schema import LogSchema, reassigned_names
from rayqueue.errors import RecordTooLarge, SchemaMismatch


def convert_by_name(
    rows: pa.RecordBatch, old: LogSchema, new: LogSchema, topic: str, lost_names: Collection[str], max_added_bytes: int
) -> pa.RecordBatch:
    """Returns stored rows in a later version, in which each value has the name under which it was written.

    Args:
        rows: A batch of the version `old`.
        old: The version of the rows.
        new: The version of the result.
        topic: The topic's name, for error messages.
        lost_names: The names that the first conversion may have translated or ignored.
        max_added_bytes: The limit for the nulls of the new fields.

    Raises:
        SchemaMismatch: The rows no longer have a value as it was written, or the value does not fit its new field.
        RecordTooLarge: The nulls of the new fields exceed the limit.
    """
    for name in new.root.fields_by_name.keys() - old.root.fields_by_name.keys():
        if name in lost_names:
            raise outdated_names(topic, name)
    for name, old_field, new_field in old.conversion(reassigned_names, new):
        if name in lost_names:
            raise outdated_names(topic, name)
        if old_field is None or not _is_retyped(old_field, new_field):
            continue
        if _column_of(rows, old_field).null_count < rows.num_rows:
            raise outdated_names(topic, name)
    attributes = old.attributes_of(rows)
    if layout_converter(old, attributes, new, attributes).added_bytes(rows) > max_added_bytes:
        raise RecordTooLarge(
            f"Topic {topic!r} has gained fields whose nulls make the records too large for max.request.size. Produce "
            "them again."
        )
    metadata_names = dict(zip(old.names, new.names, strict=True))
    table = with_declared_types(pa.Table.from_batches([rows]), old.declared)
    table = table.rename_columns([metadata_names.get(name, name) for name in table.column_names])
    return TableConverter(new, topic).convert(table, now_ms=0)  # Every row has its timestamp.


def first_row_without_retyped_values(rows: pa.RecordBatch, old: LogSchema, new: LogSchema) -> int | None:
    """Returns the first row that has only nulls under the names whose types have changed, or None."""
    has_value = np.zeros(rows.num_rows, bool)
    for _, old_field, new_field in old.conversion(reassigned_names, new):
        if old_field is not None and _is_retyped(old_field, new_field):
            has_value |= _column_of(rows, old_field).is_valid().to_numpy(zero_copy_only=False)
    return None if has_value.all() else int(has_value.argmin())


def outdated_names(topic: str, name: str | None = None) -> SchemaMismatch:
    """Returns the error for rows that cannot be converted again. `name` is the name that prevents it, if one does."""
    subject = "a name" if name is None else f"the name {name!r}"
    return SchemaMismatch(
        f"A change of the schema of topic {topic!r} has given {subject} another meaning after the producer had "
        "converted the records. Produce them again.",
        field=name,
    )


def _is_retyped(old: SchemaField, new: SchemaField) -> bool:
    """Returns whether the field `old` may have other values than a write to `new` would have stored.

    Only equal types are certain to store the same value. For example, float64 stores the integer 5 as 5.0, which would
    become the text "5.0" instead of "5" in a JSON column.
    """
    if old.dropped or new.dropped:
        return False
    old_type, new_type = (field.to_field().with_name("").with_nullable(True) for field in (old, new))
    return not old_type.equals(new_type, check_metadata=True)


def _column_of(rows: pa.RecordBatch, field: SchemaField) -> pa.Array:
    """Returns the column that is the field or contains it."""
    column_name, *_ = field.names()
    return rows.column(column_name)
