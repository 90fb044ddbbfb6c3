"""The reader of JSON Lines. The values have the form that `json_columns` defines."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.schema_inference import observed_type, propose_fields
from rayqueue.errors import RecordTooLarge
from rayqueue.format.json.json_columns import UNKNOWN_FIELD, InvalidJson, JsonRows
from rayqueue.format.schema.column_types import ColumnType
from rayqueue.format.schema.fields import SchemaField
from rayqueue.format.schema.former_names import ConflictingNames
from rayqueue.format.schema.log_schema import LogSchema
from rayqueue.ingest.formats.columns import NewField, SchemaInference, UnknownFields, current_name, find_new_fields
from rayqueue.ingest.formats.reader import PATH_COLUMN, PATH_CONFLICT, FileReader, record_table, records_of
from rayqueue.ingest.formats.records import LineSplitter, split_records
from rayqueue.ingest.formats.streams import MAX_ROW_BYTES, UnreadableFile
from rayqueue.ingest.formats.text_values import UnfitRows


class JsonLinesReader(FileReader):
    """Reads one JSON object from each line that is not blank."""

    def chunks(self) -> Iterator[pa.Table]:
        is_first = True
        for lines in split_records(self._text_blocks(), LineSplitter()):
            if pc.starts_with(lines, "{").false_count:  # Only then can a line be blank.
                lines = lines.filter(pc.match_substring_regex(lines, r"[^ \t]"))
            if is_first and len(lines):
                self._check_first_line(lines[0].as_py().strip())
                is_first = False
            yield record_table(lines)

    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        for text in records_of(raw).to_pylist():
            inference.add_json(text)

    def _check_first_line(self, line: bytes) -> None:
        is_document = line in (b"[", b"{")
        # A file named *.json is often one document. In JSON Lines, such a line is only one bad row.
        if "json" in self._path.rpartition("/")[2].lower().split("."):
            is_document = line.startswith(b"[") or line.endswith((b"[", b"{"))
        if is_document:
            raise UnreadableFile(
                "The file is a JSON array or has objects that span several lines. Write one object on each line, for "
                "example with `jq -c '.[]'` for an array or `jq -c .` for objects."
            )

    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        table = parse_objects(records_of(raw).to_pylist(), schema)
        path_name = current_name(PATH_COLUMN, schema)
        if self._path_column_value is not None and path_name in schema.declared:
            if table[path_name].null_count < len(table):
                raise UnfitRows(PATH_CONFLICT)
            table = table.drop_columns([path_name])
        return table

    def _with_directories(self, table: pa.Table, schema: LogSchema) -> pa.Table:
        """Fills the nulls of a column with the value of its directory. The table has all declared columns."""
        for name in self._directories:
            declared_name = current_name(name, schema)
            if declared_name not in table.schema.names:
                continue
            own = table[declared_name]
            if own.null_count == len(own):
                table = table.drop_columns([declared_name])
            elif own.null_count:
                try:
                    filled = own.fill_null(self._directory_value(name, schema).cast(own.type))
                except pa.ArrowException as error:
                    raise UnfitRows(f"The directory's value does not fit column {name!r} ({error}).") from error
                position = table.schema.get_field_index(declared_name)
                table = table.set_column(position, table.field(position), filled)
        return super()._with_directories(table, schema)


def parse_objects(texts: list[bytes], schema: LogSchema) -> pa.Table:
    """Returns all columns of a topic for some JSON objects, or raises `UnknownFields` or `UnfitRows`."""
    try:
        arrays = _read_objects(texts, schema)
    except InvalidJson as error:
        if error.reason.startswith(UNKNOWN_FIELD) and (new_fields := _find_new_fields(texts, schema)):
            raise UnknownFields(new_fields) from None
        raise UnfitRows(str(error)) from error
    except ConflictingNames as error:
        raise UnfitRows(f"Field {error.path!r}: {error}.") from error
    except RecordTooLarge as error:
        raise UnfitRows("The null and missing fields of the row take too much memory.") from error
    fields = [column.field.with_type(column.storage).with_nullable(True) for column in schema.declared.values()]
    return pa.Table.from_arrays(arrays, schema=pa.schema(fields))


def _nullable_rows(schema: LogSchema) -> JsonRows:
    """Returns a conversion that accepts missing columns, because a directory can supply them."""
    return JsonRows([ColumnType(column.field.with_nullable(True)) for column in schema.declared.values()])


def _read_objects(texts: list[bytes], schema: LogSchema) -> list[pa.Array]:
    """Returns the topic's columns. It translates former names, and ignores unknown fields that are null."""

    def prepare(index: int, row: Any) -> Any:
        if schema.former_names is not None and type(row) is dict:
            row = schema.former_names.translate_value(row)
        _remove_unknown_nulls(row, schema.root)
        return row

    rows = schema.conversion(_nullable_rows)
    try:
        return rows.read(texts, None, MAX_ROW_BYTES, find_first=False)
    except InvalidJson as error:
        if not error.reason.startswith(UNKNOWN_FIELD):
            raise
    return rows.read(texts, prepare, MAX_ROW_BYTES, find_first=False)


def _remove_unknown_nulls(value: Any, field: SchemaField) -> None:
    if field.is_struct and type(value) is dict:
        children = {child.name: child for child in field.children}
        for name, item in list(value.items()):
            if name not in children:
                if item is None:
                    del value[name]
            elif children[name].children:
                _remove_unknown_nulls(item, children[name])
    elif field.is_list and type(value) is list:
        for item in value:
            _remove_unknown_nulls(item, field.children[0])


def _find_new_fields(texts: list[bytes], schema: LogSchema) -> list[NewField]:
    """Returns the unknown fields that have a value, each with a type that accepts all of its values."""
    paths = {field.path for field in find_new_fields(pa.schema(observed_type(texts)), schema)}
    return [NewField(field.path, field.type) for field in propose_fields(schema.root, texts) if field.path in paths]
