"""The readers of JSON. The values have the form that `json_columns` defines."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.schema_inference import observed_type, propose_fields
from rayqueue.errors import RecordTooLarge
from rayqueue.format.json.json_columns import UNKNOWN_FIELD, InvalidJson, JsonRows
from rayqueue.format.schema.column_types import ColumnType
from rayqueue.format.schema.fields import SchemaField
from rayqueue.format.schema.former_names import ConflictingNames
from rayqueue.format.schema.log_schema import LogSchema
from rayqueue.format.schema.schemas import binary_array
from rayqueue.ingest.formats.columns import (
    NewField,
    SchemaInference,
    UnknownFields,
    check_objects,
    current_name,
    find_new_fields,
    without_null_fields,
)
from rayqueue.ingest.formats.json_documents import HEAD_BYTES, DocumentSplitter, is_document
from rayqueue.ingest.formats.reader import PATH_COLUMN, PATH_CONFLICT, FileReader, record_table, records_of
from rayqueue.ingest.formats.records import LineSplitter, split_records
from rayqueue.ingest.formats.streams import MAX_ROW_BYTES, UnreadableFile
from rayqueue.ingest.formats.text_values import UnfitRows

# A chunk of a document ends at this size, like one of lines.
_CHUNK_BYTES = 1 << 20
_ARRAY_OF_ROWS = re.compile(rb"\[\s*\{")
_FIELDS = msgspec.json.Decoder(dict[str, msgspec.Raw])


class JsonReader(FileReader):
    """Reads the objects in a file. They can be on one line each, indented, concatenated or in an array."""

    _expects_lines = False
    _detects_documents = True

    def chunks(self) -> Iterator[pa.Table]:
        blocks = self._text_blocks()
        first = next(blocks, b"")
        blocks = chain([first], blocks)
        if self._options.field is not None or (
            self._detects_documents and is_document(first[:HEAD_BYTES], self._expects_lines)
        ):
            yield from _in_chunks(DocumentSplitter(blocks, self._options.field).rows())
            return
        for lines in split_records(blocks, LineSplitter()):
            if pc.starts_with(lines, "{").false_count:  # Only then can a line be blank.
                lines = lines.filter(pc.match_substring_regex(lines, r"[^ \t]"))
            yield record_table(lines)

    def use_former_division(self) -> bool:
        self._detects_documents = False
        return self._options.field is None

    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        sample_objects(records_of(raw).to_pylist(), inference, self._columns)

    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        table = parse_objects(records_of(raw).to_pylist(), schema, self._columns)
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


class JsonLinesReader(JsonReader):
    """Reads each line that is not blank as one row, unless the first value shows that the file has another form."""

    _expects_lines = True


def _in_chunks(rows: Iterator[bytes]) -> Iterator[pa.Table]:
    chunk: list[bytes] = []
    size = 0
    try:
        for row in rows:
            if size + len(row) > _CHUNK_BYTES:
                yield record_table(binary_array(chunk))
                chunk = []
                size = 0
            chunk.append(row)
            size += len(row)
    except UnreadableFile:  # The target gets the rows before the damage.
        yield record_table(binary_array(chunk))
        raise
    yield record_table(binary_array(chunk))


def _select(text: bytes, columns: Collection[str] | None) -> bytes:
    """Returns an object with only some of its fields, whose text does not change. Raises `UnfitRows`."""
    if columns is None:
        return text
    try:
        fields = _FIELDS.decode(text)
    except (ValueError, RecursionError) as error:
        raise UnfitRows(f"The value is not a valid JSON object ({error}).") from error
    selected = {name: value for name, value in fields.items() if name in columns}
    # An object that only wraps the rows would become one row of nulls.
    if not selected and any(_ARRAY_OF_ROWS.match(value) for value in fields.values()):
        raise UnfitRows(
            "The object has none of the selected columns. If its array has the rows, name it with the "
            "reader option field."
        )
    return msgspec.json.encode(selected)


def sample_objects(texts: list[bytes], inference: SchemaInference, columns: Collection[str] | None) -> None:
    """Adds the selected fields of the valid objects to the samples for a new topic."""
    for text in texts:
        with suppress(UnfitRows):
            inference.add_json(_select(text, columns))


def parse_objects(texts: list[bytes], schema: LogSchema, columns: Collection[str] | None = None) -> pa.Table:
    """Returns all columns of a topic for the selected fields of JSON objects. Raises `UnknownFields` or `UnfitRows`."""
    if columns is not None:
        texts = [_select(text, columns) for text in texts]
    try:
        arrays = _read_objects(texts, schema)
    except InvalidJson as error:
        if error.reason.startswith(UNKNOWN_FIELD) and (new_fields := _find_new_fields(texts, schema)):
            raise UnknownFields(new_fields, is_in_all_rows=False) from None
        raise UnfitRows(str(error)) from error
    except ConflictingNames as error:
        raise UnfitRows(f"Field {error.path!r}: {error}.") from error
    except RecordTooLarge as error:
        raise UnfitRows("The null and missing fields of the row take too much memory.") from error
    check_objects(texts, schema)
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
    observed = dict(find_new_fields(pa.schema(observed_type(texts)), schema, keeps_null_types=True))
    return [
        NewField(field.path, without_null_fields(field.type, observed[field.path]))
        for field in propose_fields(schema.root, texts)
        if field.path in observed
    ]
