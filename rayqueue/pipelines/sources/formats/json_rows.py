"""The readers of JSON. The values have the form that `json_columns` defines."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.client.conversion.schema_inference import observed_type, propose_fields
from rayqueue.common.format.json.json_columns import UNKNOWN_FIELD, InvalidJson, JsonRows, encode_json, parse_object
from rayqueue.common.format.json.json_syntax import explain_syntax_error
from rayqueue.common.format.schema.column_types import ColumnType
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.former_names import ConflictingNames
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.errors import RecordTooLarge
from rayqueue.pipelines.sources.formats.columns import (
    NewField,
    UnknownFields,
    check_objects,
    find_new_fields,
    without_null_fields,
)
from rayqueue.pipelines.sources.formats.inference import SchemaInference
from rayqueue.pipelines.sources.formats.json_documents import DocumentSplitter, is_document, shows_form
from rayqueue.pipelines.sources.formats.json_limits import JsonTooComplex, check_json_limits
from rayqueue.pipelines.sources.formats.names import current_name, known_names, match_names
from rayqueue.pipelines.sources.formats.reader import (
    PATH_COLUMN,
    PATH_CONFLICT,
    FileReader,
    directory_value,
    record_table,
    records_of,
)
from rayqueue.pipelines.sources.formats.records import LineSplitter, split_records
from rayqueue.pipelines.sources.formats.spellings import date_advice, parse_time, standard_time
from rayqueue.pipelines.sources.formats.streams import HEAD_BYTES, MAX_ROW_BYTES, UnreadableFile
from rayqueue.pipelines.sources.formats.text_values import UnfitRows, has_times

# The fields of a shorter text take little memory.
_UNCHECKED_BYTES = 1 << 20
_ARRAY_OF_ROWS = re.compile(rb"\[\s*\{")
_FIELDS = msgspec.json.Decoder(dict[str, msgspec.Raw])


class JsonReader(FileReader):
    """Reads the objects in a file. They can be on one line each, indented, concatenated or in an array."""

    _has_varying_columns = True
    _expects_lines = False
    _detects_documents = True
    # Whether earlier rows have needed `_respell`. The next ones then probably need it too.
    _has_other_spellings = False

    def chunks(self) -> Iterator[pa.Table]:
        has_lines, arrays = self.divide()
        for rows in arrays:
            if has_lines and pc.starts_with(rows, "{").false_count:  # Only then can a line be blank.
                rows = rows.filter(pc.match_substring_regex(rows, r"[^ \t]"))
            yield record_table(rows)

    def divide(self) -> tuple[bool, Iterator[pa.Array]]:
        """Returns whether the rows are lines, and the rows as binary arrays. Unlike `chunks`, it keeps blank lines."""
        blocks = self._text_blocks()
        first = next(blocks, b"")
        blocks = chain([first], blocks)
        if self._options.field is not None or (
            self._detects_documents and is_document(first[:HEAD_BYTES], self._expects_lines)
        ):
            return False, DocumentSplitter(blocks, self._options.field).chunks()
        return True, split_records(blocks, LineSplitter())

    @cached_property
    def time_formats(self) -> tuple[str, ...]:
        """The formats of the option `timestamp_parsers`, for `respell_object`."""
        return tuple(self._options.time_formats)

    def _can_start(self, head: bytes) -> bool:
        return self._options.field is not None or shows_form(head)

    def use_former_division(self) -> bool:
        self._detects_documents = False
        return self._options.field is None

    def sample_rows(self, raw: pa.Table, inference: SchemaInference) -> None:
        objects, error = valid_objects(records_of(raw).to_pylist(), self._columns)
        if 2 * len(objects) < len(raw):
            raise UnreadableFile(f"Most of its first rows are invalid, so they give no schema for a new topic. {error}")
        known = inference.names
        for text in objects:
            inference.add_json(self._respell(text, known, {}) if known else text)

    def _names_in(self, raw: pa.Table) -> Iterator[tuple[str, ...]]:
        yield ()
        for text in records_of(raw).to_pylist():
            with suppress(UnfitRows):  # The row fails when it is parsed.
                yield tuple(_split_fields(text))

    def _parse_objects(self, texts: list[bytes], schema: LogSchema) -> pa.Table:
        """Works like `parse_objects`, and also accepts other spellings of the names and of declared times."""
        texts = _select(texts, self._columns)
        times = schema.conversion(declared_times)
        error = None
        if not self._has_other_spellings:
            try:
                return parse_objects(texts, schema)
            except (UnknownFields, UnfitRows) as first_error:
                if isinstance(first_error, UnfitRows) and not times:
                    raise
                error = first_error
        respelled = [self._respell(text, schema.conversion(known_names), times) for text in texts]
        self._has_other_spellings = respelled != texts
        if error is not None and not self._has_other_spellings:
            raise error
        return parse_objects(respelled, schema)

    def _respell(self, text: bytes, known: frozenset[str], times: Mapping[str, pa.DataType]) -> bytes:
        return respell_object(text, lambda names: self._match_names(names, known), times, self.time_formats)

    def _parse_rows(self, raw: pa.Table, schema: LogSchema) -> pa.Table:
        table = self._parse_objects(records_of(raw).to_pylist(), schema)
        path_name = current_name(PATH_COLUMN, schema)
        if self._path_column_value is not None and path_name in schema.declared:
            if table[path_name].null_count < len(table):
                raise UnfitRows(PATH_CONFLICT)
            table = table.drop_columns([path_name])
        return table

    def _with_directories(self, table: pa.Table, schema: LogSchema) -> pa.Table:
        """Fills the nulls of a column with the value of its directory. The table has all declared columns."""
        for name, text in self._directory_texts(schema).items():
            declared_name = current_name(name, schema)
            if declared_name not in table.schema.names:
                continue
            own = table[declared_name]
            if own.null_count == len(own):
                table = table.drop_columns([declared_name])
            elif own.null_count:
                try:
                    filled = own.fill_null(directory_value(name, text, schema).cast(own.type))
                except pa.ArrowException as error:
                    raise UnfitRows(f"The directory's value does not fit column {name!r} ({error}).") from error
                position = table.schema.get_field_index(declared_name)
                table = table.set_column(position, table.field(position), filled)
        return super()._with_directories(table, schema)


class JsonLinesReader(JsonReader):
    """Reads each line that is not blank as one row, unless the first value shows that the file has another form."""

    _expects_lines = True


def respell_object(
    text: bytes,
    match: Callable[[tuple[str, ...]], tuple[str, ...]],
    times: Mapping[str, pa.DataType],
    time_formats: Sequence[str],
) -> bytes:
    """Returns an object with the names that `match` returns, and with standard times. An invalid text stays."""
    try:
        own = _split_fields(text)
        fields = dict(zip(match(tuple(own)), own.values(), strict=True))
        for name in times.keys() & fields.keys():
            if bytes(memoryview(fields[name])[:1]) == b'"':
                time = msgspec.json.decode(fields[name])
                if (standard := standard_time(parse_time(time, time_formats), times[name])) != time:
                    fields[name] = msgspec.Raw(encode_json(standard))
        if fields == own:
            return text
        parse_object(text)  # The new text would hide a repeated name.
    except ValueError, InvalidJson:
        return text
    return encode_json(fields)


def declared_times(schema: LogSchema) -> dict[str, pa.DataType]:
    """Returns the `times` of `respell_object`. Call it through `LogSchema.conversion`."""
    fields = schema.root.fields_by_name.items()
    return {name: field.type for name, field in fields if has_times(field.type) and not field.is_inferred}


def explain_invalid_json(error: InvalidJson) -> str:
    """Returns the message of an error, with the reader option for a date whose order is in doubt."""
    is_time = " is not a valid date" in error.reason or " is not a valid timestamp" in error.reason
    return f"{error} {date_advice(error.reason) if is_time else ''}".rstrip()


def _check_limits(texts: list[bytes]) -> None:
    try:
        check_json_limits(texts)
    except JsonTooComplex as error:
        raise UnfitRows(str(error)) from None


def _split_fields(text: bytes) -> dict[str, msgspec.Raw]:
    """Returns the text of each field of an object. Raises `UnfitRows`."""
    if len(text) > _UNCHECKED_BYTES:
        _check_limits([text])
    try:
        return _FIELDS.decode(text)
    except (ValueError, RecursionError) as error:
        raise UnfitRows(f"The value is not a valid JSON object: {explain_syntax_error(text, error)}.") from error


def _select(texts: list[bytes], columns: Collection[str] | None) -> list[bytes]:
    """Returns objects with only some of their fields, whose text does not change. Raises `UnfitRows`."""
    if columns is None:
        return texts
    names = frozenset(columns)
    return [_select_fields(_split_fields(text), names) for text in texts]


def _select_fields(fields: dict[str, msgspec.Raw], columns: frozenset[str]) -> bytes:
    selected = {name: value for name, value in fields.items() if name in columns}
    if len(selected) < min(len(columns), len(fields)):
        matches = zip(match_names(tuple(fields), columns), fields.values(), strict=True)
        selected = {name: value for name, value in matches if name in columns}
    # An object that only wraps the rows would become one row of nulls.
    if not selected and any(_ARRAY_OF_ROWS.match(value) for value in fields.values()):
        raise UnfitRows(
            "The object has none of the selected columns. If its array has the rows, name it with the "
            "reader option field."
        )
    return encode_json(selected)


def valid_objects(texts: list[bytes], columns: Collection[str] | None) -> tuple[list[bytes], str]:
    """Returns the selected fields of the texts that are valid objects, and why the first of the others is not."""
    objects = []
    reason = ""
    for number, text in enumerate(texts, 1):
        try:
            _check_limits([text])
            (selected,) = _select([text], columns)
            parse_object(selected)
        except (UnfitRows, InvalidJson) as error:
            reason = reason or f"Row {number}: {error}"
        else:
            objects.append(selected)
    return objects, reason


def parse_objects(texts: list[bytes], schema: LogSchema, columns: Collection[str] | None = None) -> pa.Table:
    """Returns all columns of a topic for the selected fields of JSON objects. Raises `UnknownFields` or `UnfitRows`."""
    texts = _select(texts, columns)
    _check_limits(texts)
    try:
        arrays = _read_objects(texts, schema)
    except InvalidJson as error:
        if error.reason.startswith(UNKNOWN_FIELD) and (new_fields := _find_new_fields(texts, schema)):
            raise UnknownFields(new_fields, is_in_all_rows=False) from None
        raise UnfitRows(explain_invalid_json(error)) from error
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
