"""Converts the forms in which a user can declare columns to an Arrow schema."""

from __future__ import annotations

import re
import reprlib
import textwrap
from annotationlib import type_repr
from collections.abc import Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, Literal, TypeVar, Union
from uuid import UUID

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.client.conversion.exports import export_table, is_exported_frame, is_pandas
from rayqueue.client.conversion.foreign_tensors import nested_as_numpy
from rayqueue.client.conversion.table_converter import index_column_name
from rayqueue.client.conversion.tables import CONVERSION_ERRORS, pandas_field
from rayqueue.common.format.schema.column_types import MAX_DEPTH
from rayqueue.common.format.schema.schemas import leaf_types
from rayqueue.common.format.schema.type_text import parse_type
from rayqueue.common.util.class_fields import CLASS_KINDS, Hint, class_fields, is_event_class, is_pydantic, read_hint
from rayqueue.common.util.pydantic_values import stored_form
from rayqueue.errors import ConfigError, SchemaMismatch

# An Arrow schema, a table or a DataFrame, a dict from column name to type, or an event's class.
type SchemaLike = pa.Schema | pa.Table | pa.RecordBatch | Mapping[str, Any] | type

_MAX_DECIMAL128_DIGITS = 38
_MAX_TYPE_CHARACTERS = 80
_PYTHON_TYPES: dict[type, pa.DataType] = {
    bool: pa.bool_(),
    int: pa.int64(),
    float: pa.float64(),
    str: pa.string(),
    bytes: pa.binary(),
    datetime: pa.timestamp("us", "UTC"),
    date: pa.date32(),
    time: pa.time64("us"),
    timedelta: pa.duration("us"),
    UUID: pa.uuid(),
}


def arrow_schema(schema: Any) -> pa.Schema:
    """Converts an Arrow schema, the schema of a Ray dataset, a table, a DataFrame, a dict of types or a class.

    Raises:
        SchemaMismatch: The argument has none of these forms, or a type has no equivalent in Arrow.
    """
    if isinstance(schema, pa.Schema):
        return schema
    if isinstance(schema, pa.Table | pa.RecordBatch):
        return schema.schema
    if is_pandas(schema):
        return _schema_of_frame(schema)
    if is_exported_frame(schema):
        return export_table(schema).schema
    if _declares_fields(schema):
        return pa.schema(_fields(schema, ()))
    if not hasattr(schema, "base_schema"):
        raise SchemaMismatch(
            "A schema must be a pyarrow.Schema, a dict such as {'city': str, 'km': float}, a Table, a DataFrame, "
            f"{CLASS_KINDS}, not {getattr(schema, '__name__', f'an instance of {type(schema).__name__}')}."
        )
    base = schema.base_schema
    if isinstance(base, pa.Schema):
        return pa.schema([column for column in base if column.name in schema.names])
    return pa.schema(list(map(pandas_field, base.names, base.types)))


def _schema_of_frame(frame: Any) -> pa.Schema:
    """Returns the columns of a pandas DataFrame. A level of its index is a column too, as after a `groupby`."""
    columns = []
    for level, name in enumerate(frame.index.names):
        values = frame.index.get_level_values(level)
        only_numbers_rows = name is None and values.dtype.kind in "iu"
        if not only_numbers_rows and name not in frame.columns:
            columns.append((index_column_name(name, level, []), values))
    return pa.schema([_field_of_series(str(name), series) for name, series in [*columns, *frame.items()]])


def _field_of_series(name: str, series: Any) -> pa.Field:
    """Returns the field for the dtype of a column, or for its values if they are Python objects."""
    advice = "Declare the types, as in schema={'city': str, 'image': pa.fixed_shape_tensor(pa.uint8(), [8, 8])}."
    try:
        if series.dtype != np.object_:
            return pandas_field(name, series.dtype)
        kind = pa.array(nested_as_numpy(list(series)), from_pandas=True).type
    except (SchemaMismatch, *CONVERSION_ERRORS) as error:
        raise SchemaMismatch(f"No Arrow type fits all values of column {name!r} ({series.dtype}). {advice}") from error
    if pa.types.is_decimal128(kind):  # Later values can have more digits before the point.
        kind = pa.decimal128(_MAX_DECIMAL128_DIGITS, kind.scale)
    if any(map(pa.types.is_null, leaf_types(kind))):
        raise SchemaMismatch(f"Column {name!r} has no value that determines its type. {advice}")
    return pa.field(name, kind)


def arrow_field(path: tuple[str, ...], kind: Any) -> pa.Field:
    """Returns the field at a path for any type that a dict of types can contain, or raises `SchemaMismatch`.

    The field is optional, unless the type is a required `pyarrow.Field` or a text that ends with "not null".
    """
    name = path[-1]
    if len(path) > MAX_DEPTH + 1:
        raise SchemaMismatch(f"Column {path[0]!r} contains itself, or is nested more than {MAX_DEPTH} levels deep.")
    if isinstance(kind, pa.Field):
        return kind.with_name(name)
    if isinstance(kind, str):
        text = kind.strip()
        try:
            return pa.field(name, parse_type(text.removesuffix(" not null")), not text.endswith(" not null"))
        except ConfigError as error:
            raise SchemaMismatch(f"Column {'.'.join(path)!r} has an invalid type. {error}") from None
    hint = read_hint(kind)
    declared = next((one for one in (*hint.notes, hint.type) if isinstance(one, pa.DataType | pa.Field)), None)
    if declared is None:
        declared = _arrow_type(path, hint)
    if not isinstance(declared, pa.Field):
        return pa.field(name, declared)
    # `Any` allows None too, but its field decides.
    is_optional = hint.allows_none and hint.type not in (Any, object)
    return declared.with_name(name).with_nullable(declared.nullable or is_optional)


def _arrow_type(path: tuple[str, ...], hint: Hint) -> pa.DataType:
    kind = hint.type
    if isinstance(kind, str):
        return arrow_field(path, kind).type
    if _declares_fields(kind):
        return pa.struct(_fields(kind, path))
    if hint.item is not None:
        return pa.list_(arrow_field((*path, "item"), hint.item))
    if hint.entry is not None:
        key, item = hint.entry
        return pa.map_(arrow_field((*path, "key"), key).type, arrow_field((*path, "value"), item))
    if hint.origin is Literal:
        return _type_of_choices(path, kind, [choice for choice in hint.arguments if choice is not None])
    if isinstance(kind, type) and issubclass(kind, Enum):
        return _type_of_choices(path, kind, kind.__members__.values())
    if kind is datetime and any(isinstance(note, msgspec.Meta) and note.tz is False for note in hint.notes):
        return pa.timestamp("us")
    if kind is Decimal and (scale := _constraint(hint, "decimal_places")) is not None:
        digits = _constraint(hint, "max_digits") or _MAX_DECIMAL128_DIGITS
        return pa.decimal128(digits, scale) if digits <= _MAX_DECIMAL128_DIGITS else pa.decimal256(digits, scale)
    if isinstance(kind, type) and kind in _PYTHON_TYPES:
        return _PYTHON_TYPES[kind]
    if _is_numpy_number(kind):
        return pa.from_numpy_dtype(kind)
    raise SchemaMismatch(
        f"Column {'.'.join(path)!r} has the type {_type_text(kind)}, which does not determine an Arrow type. "
        + _advice_for(hint)
    )


def _type_text(kind: Any) -> str:
    """Returns an annotation without modules and notes, such as "Cat | Dog". It shortens a long one."""
    if isinstance(kind, (list, tuple, dict, bytes, int)):  # A value in the place of a type can have any size and depth.
        return reprlib.repr(kind)
    hint = read_hint(kind)
    if hint.origin is Union:
        text = " | ".join(map(_type_text, hint.arguments))
    else:
        text = "None" if hint.type is NoneType else re.sub(r"[\w.<>]*\.(?=[A-Za-z_])", "", type_repr(hint.type)[:1000])
    return textwrap.shorten(text, _MAX_TYPE_CHARACTERS, placeholder=" ...") if " " in text else text


def _advice_for(hint: Hint) -> str:
    """Returns how to declare a column for an annotation that determines no Arrow type."""
    kind = hint.type
    members = {_type_text(one) for one in hint.arguments} - {"None", "UnsetType"}
    if isinstance(kind, TypeVar):
        return "Give the generic class its arguments, as in Page[Order]."
    if kind is Decimal:
        return "Give its digits and its scale, as in Annotated[Decimal, pa.decimal128(12, 2)]."
    if hint.origin is tuple and len(members) == 1:
        return f"Declare it as tuple[{_type_text(hint.arguments[0])}, ...]."
    if hint.origin is tuple and members:
        return "Declare a class with one field for each item."
    if hint.origin is Union and members == {"int", "float"}:
        return "Declare it as float."
    if hint.origin is Union:
        return "Use one optional field for each type. In a Pydantic model, you can also write Annotated[T, pa.json_()]."
    if kind in (Any, object, dict, list):
        container = "list" if kind is list else "dict"
        return f"Declare the type of its values, or store a whole {container} with Annotated[{container}, pa.json_()]."
    return "Use a type such as int, str, list[float] or a dataclass, or an Arrow type such as pa.int32()."


def _is_numpy_number(kind: Any) -> bool:
    is_scalar_class = isinstance(kind, type) and issubclass(kind, np.generic)
    return (is_scalar_class or isinstance(kind, np.dtype)) and np.dtype(kind).kind in "biuf"


def _constraint(hint: Hint, name: str) -> Any:
    """Returns the value of one of Pydantic's constraints, or None."""
    return next((value for note in hint.notes if (value := getattr(note, name, None)) is not None), None)


def _type_of_choices(path: tuple[str, ...], kind: Any, choices: Iterable[Any]) -> pa.DataType:
    """Returns the type of the values of an enum or a `Literal`."""
    classes = {type(choice.value if isinstance(choice, Enum) else choice) for choice in choices}
    if len(classes) != 1 or not classes <= _PYTHON_TYPES.keys():
        raise SchemaMismatch(
            f"Column {'.'.join(path)!r} has the type {kind!r}, whose values do not determine an Arrow type. Give "
            "all of them one type, such as str or int."
        )
    return _PYTHON_TYPES[classes.pop()]


def _declares_fields(value: Any) -> bool:
    return isinstance(value, Mapping) or is_event_class(value)


def _fields(declaration: Any, path: tuple[str, ...]) -> list[pa.Field]:
    """Returns the fields of a dict of types or of a class."""
    types = declaration if isinstance(declaration, Mapping) else _class_types(declaration)
    fields = []
    for name, kind in types.items():
        if not isinstance(name, str):
            raise SchemaMismatch(f"The name of a column must be a str, not {name!r}.")
        fields.append(arrow_field((*path, name), kind))
    return fields


def _class_types(cls: Any) -> dict[str, Any]:
    """Returns the annotations of the stored values. It rejects a class whose instances could not be read back."""
    try:
        fields = class_fields(cls)
    except NameError as error:
        raise SchemaMismatch(
            f"Cannot evaluate the annotations of {cls.__name__}: {error}. Define or import that name at the top level "
            "of the module."
        ) from error
    for field in fields:
        if field.is_excluded and not field.has_default:
            raise SchemaMismatch(
                f"Field {field.name!r} of {cls.__name__} has exclude=True, so no column stores it, but it is required. "
                "Give it a default, or remove exclude=True."
            )
        if field.may_be_absent and read_hint(field.annotation).allows_none:
            raise SchemaMismatch(
                f"Field {field.name!r} of {cls.__name__} can be None or absent, but a column stores both as null. "
                "Allow only one of them in its annotation."
            )
    types = {field.name: field.annotation for field in fields if not field.is_excluded}
    return {name: stored_form(kind).annotation for name, kind in types.items()} if is_pydantic(cls) else types
