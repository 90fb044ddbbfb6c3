"""The description of a typed topic's messages from which the extension converts JSON.

A stored batch can have an older schema version than its JSON. The description then selects the stored field nodes by
field id, as `projection` does, so that the extension converts such a batch without a copy.
"""

# Decision: The extension parses and writes JSON itself. It declines invalid values and rare spellings, such as a
#   decimal with an exponent, and `json_columns` then handles the records.
# Reason: A typed topic stores a value exactly or rejects it, and the JSON readers of pyarrow and arro3 do not keep that
#   rule. For example, `pyarrow.json` 27 reads `1e39` into a `float32` column as infinity, and `9007199254740993` into a
#   `float64` column as `9007199254740992`. These readers also cost 120 to 400 µs for each call, however small the batch
#   is.
# Cost: One declined value makes its whole batch take the slow path. In return, only `json_columns` defines the rare
#   forms and the error messages.

from __future__ import annotations

from msgspec.structs import replace

from rayqueue.common.format.codec.layouts import describe_row
from rayqueue.common.format.codec.types import FieldKind, FieldLayout, RowLayout
from rayqueue.common.format.json.json_columns import JsonRows
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.log_schema import LogSchema

_KEY_KINDS = (FieldKind.INTEGER, FieldKind.STRING, FieldKind.BINARY, FieldKind.UUID)


def json_layout(stored: LogSchema, current: LogSchema, max_value_bytes: int) -> RowLayout | None:
    """Returns the layout for messages of one version and JSON of another, or None if the extension lacks a type.

    Args:
        stored: The version of the messages.
        current: The version of the JSON. It must be the same or a later one.
        max_value_bytes: The limit for the JSON of one record.
    """
    row = JsonRows(list(stored.declared.values())).describe()
    if row is None:
        return None
    layout = describe_row(row.children)
    row = _project(layout.row, stored.root, current.root)
    key_column = list(current.declared).index(current.key_column) if current.key_column else -1
    if key_column >= 0 and row.children[key_column].kind not in _KEY_KINDS:
        return None
    return replace(layout, row=row, key_column=key_column, max_value_bytes=max_value_bytes)


def _project(described: FieldLayout, stored: SchemaField, current: SchemaField) -> FieldLayout:
    """Gives the description of a stored field the name and the children of its current version."""
    if not current.children:
        is_widened = described.kind == FieldKind.FLOAT and stored.type != current.type
        return replace(described, name=current.name, is_widened=is_widened)
    if current.is_map:
        (entries,) = described.children
        entries = replace(entries, children=_project_children(entries, stored, current))
        return replace(described, name=current.name, children=(entries,))
    former_names = {name: None if last.dropped else last.name for name, last in current.former_names.items()}
    children = _project_children(described, stored, current)
    return replace(described, name=current.name, children=children, former_names=former_names)


def _project_children(described: FieldLayout, stored: SchemaField, current: SchemaField) -> tuple[FieldLayout, ...]:
    by_id = {field.id: (child, field) for child, field in zip(described.children, stored.children, strict=True)}
    return tuple(
        _project(*by_id[field.id], field) if field.id in by_id else FieldLayout(kind=FieldKind.NULL, name=field.name)
        for field in current.children
    )
