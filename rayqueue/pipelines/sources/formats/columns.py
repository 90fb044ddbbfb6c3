"""The comparison of a file's columns with those of a topic.

A user who declares a type asks for its conversions, such as that of "007" to an integer, of an integer to a time, or
of a double to the nearest float32. A type that a source has chosen is no such request, so `check_objects` and
`check_array` reject those values. `text_values` has the same rule for CSV.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.common.format.schema.column_types import flatten, format_type, is_list, with_fields
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.log_schema import LogSchema
from rayqueue.common.format.schema.schemas import binary_array
from rayqueue.pipelines.sources.formats.text_values import DECLARE_ADVICE, UnfitRows, could_infer

# Matches a number in a string, and a number that a double may not hold.
_UNUSUAL_NUMBER = r'"([-+.\deE]|\\u00..)+"|"NaN"|Infinity"|[^\d.][0.]*[1-9](\.?\d){17}|\d{10}\.|[eE]-\d{3}'
# A number with a fraction or an exponent becomes its text as bytes.
_parse_keeping_digits = msgspec.json.Decoder(float_hook=str.encode).decode


class NewField(NamedTuple):
    """A column or a nested field that a topic lacks. The path has no names for the items of lists and maps."""

    path: tuple[str, ...]
    type: pa.DataType


class UnknownFields(Exception):
    """The rows have values for columns or nested fields that the topic lacks.

    Attributes:
        is_in_all_rows: Whether they are columns of a whole file. In JSON, each row has its own fields.
    """

    def __init__(self, fields: list[NewField], is_in_all_rows: bool = True) -> None:
        super().__init__(fields)
        self.fields = fields
        self.is_in_all_rows = is_in_all_rows

    def __str__(self) -> str:
        names = ", ".join(repr(".".join(field.path)) for field in self.fields)
        return f"The topic's schema lacks these fields: {names:.1000}."


def find_new_fields(columns: pa.Schema, schema: LogSchema, keeps_null_types: bool = False) -> list[NewField]:
    """Returns the columns and nested fields that a topic lacks, except those of the null type.

    The former names of fields and the names of dropped fields are known. The names of metadata columns are not.
    The null types within a new field become strings, unless `keeps_null_types` is set.
    """
    fields = _new_fields(columns, schema.root, ())
    return [NewField(path, kind if keeps_null_types else open_type(kind)) for path, kind in fields]


def _new_fields(fields: Iterable[pa.Field], struct: SchemaField, path: tuple[str, ...]) -> Iterator[NewField]:
    known = struct.fields_by_name
    for field in fields:
        existing = known.get(field.name)
        kind = field.type
        if existing is None:
            if not pa.types.is_null(kind):
                yield NewField((*path, field.name), kind)
        elif existing.children and not existing.dropped:
            nested_path = (*path, existing.name)
            while (existing.is_list and is_list(kind)) or (existing.is_map and pa.types.is_map(kind)):
                kind = kind.item_type if existing.is_map else kind.value_type
                existing = existing.children[-1]
            if existing.is_struct and pa.types.is_struct(kind):
                yield from _new_fields(kind, existing, nested_path)


def open_type(kind: pa.DataType) -> pa.DataType:
    """Returns a type that later data can fit. It has strings in place of the null type, at any depth."""
    if pa.types.is_null(kind):
        return pa.string()
    if not (is_list(kind) or pa.types.is_struct(kind) or pa.types.is_map(kind)):
        return kind
    children = [kind.field(index) for index in range(kind.num_fields)]
    return with_fields(kind, [child.with_type(open_type(child.type)) for child in children])


def without_null_fields(kind: pa.DataType, observed: pa.DataType) -> pa.DataType:
    """Removes the nested fields for which JSON has had no value, so that their first value can choose their type."""
    if is_list(kind) and is_list(observed):
        return with_fields(kind, [kind.field(0).with_type(without_null_fields(kind.value_type, observed.value_type))])
    if not (pa.types.is_struct(kind) and pa.types.is_struct(observed)):
        return kind
    types = {field.name: field.type for field in observed if not pa.types.is_null(field.type)}
    fields = [
        field.with_type(without_null_fields(field.type, types[field.name])) for field in kind if field.name in types
    ]
    return pa.struct(fields) if fields else kind  # A struct needs at least one field.


def check_objects(texts: list[bytes], schema: LogSchema) -> None:
    """Raises `UnfitRows` if an inferred type changes a value. The objects must otherwise fit the schema."""
    kinds = {field.type for field in schema.root.walk() if field.is_inferred and not field.children}
    if not kinds:
        return
    # The types that JSON itself leads to can change only a few rows, so the others are not parsed again.
    if kinds <= {pa.string(), pa.bool_(), pa.int64(), pa.float64()}:
        rows = binary_array(texts)
        texts = rows.filter(pc.match_substring_regex(rows, _UNUSUAL_NUMBER)).to_pylist()
    _check_json(list(map(_parse_keeping_digits, texts)), schema.root)


def _check_json(values: list[Any], field: SchemaField) -> None:
    values = [value for value in values if value is not None]
    if not values or field.dropped:
        return
    if field.is_struct:
        for name, child in field.fields_by_name.items():
            _check_json([value.get(name) for value in values], child)
    elif field.is_list:
        _check_json([item for value in values for item in value], field.children[0])
    elif field.is_inferred and pa.types.is_temporal(field.type):
        if set(map(type, values)) != {str} or not could_infer(field.type, pa.array(values)):
            raise _changed(field, values)
    elif field.is_inferred and (pa.types.is_integer(field.type) or pa.types.is_floating(field.type)):
        fractions = pa.array([value for value in values if type(value) is bytes], pa.string())
        keeps_digits = pa.types.is_integer(field.type) or could_infer(
            field.type, fractions, fractions.cast(pa.float64())
        )
        if str in map(type, values) or not keeps_digits:
            raise _changed(field, [value.decode() if type(value) is bytes else value for value in values])


def check_array(values: pa.Array, field: SchemaField) -> None:
    """Raises `UnfitRows` if an inferred type changes one of the values of a field."""
    given = values.type
    kind = field.type
    if given == kind or field.dropped or values.null_count == len(values):
        return
    if field.is_struct and pa.types.is_struct(given):
        known = field.fields_by_name
        for name, nested in zip(given.names, values.flatten(), strict=True):
            if name in known:
                check_array(nested, known[name])
    elif field.is_list and is_list(given):
        check_array(flatten(values)[0], field.children[0])
    elif field.is_inferred and pa.types.is_temporal(kind):
        if not pa.types.is_temporal(given) or bool(getattr(given, "tz", None)) != bool(getattr(kind, "tz", None)):
            raise _changed(field, given)
    elif field.is_inferred and pa.types.is_float64(given) and pa.types.is_floating(kind):
        numbers = values.filter(pc.is_finite(values))
        if not numbers.cast(kind).cast(given).equals(numbers):
            raise _changed(field, given)


def _changed(field: SchemaField, values: object) -> UnfitRows:
    return UnfitRows(
        f"Field {field.short_path!r} has values ({values!s:.100}) that would change as {format_type(field.type)}. "
        f"{DECLARE_ADVICE}"
    )
