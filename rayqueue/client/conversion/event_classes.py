"""Conversion of the dict of a row to an instance of an event's class.

Pydantic validates its own classes, and msgspec validates all others. A row first gets the form that they expect:

* A map is a list of pairs, and becomes a dict.
* The value of a JSON column is text, and is parsed.
* A null stands for a missing value, unless the field allows None. The field's default then applies. For example,
  the records from before a column was added have a null in it.
* A column can have the name of the attribute, or its alias.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from enum import Enum
from functools import partial
from types import SimpleNamespace
from typing import Any, Literal

import msgspec
import numpy as np
import pyarrow as pa

from rayqueue.common.format.schema.column_types import MAX_DEPTH, ColumnType
from rayqueue.common.util.class_fields import (
    CLASS_KINDS,
    LIST_CLASSES,
    Hint,
    class_fields,
    is_event_class,
    is_pydantic,
    is_root_model,
    read_hint,
)
from rayqueue.common.util.pydantic_values import is_json_field
from rayqueue.errors import ConfigError

type _Step = Callable[[Any], Any]


def instance_builder(value_type: type, columns: Mapping[str, ColumnType] | None = None) -> Callable[[Any], Any]:
    """Returns the function that converts the dict of a row to an instance of a class.

    The function does not modify the dict. For a row that the class rejects, it raises the error of the class's
    library, or that of the class's own code.

    Args:
        value_type: The class.
        columns: The types of the rows' columns. They determine which texts are JSON. A field of the type `str` gets
            the JSON text itself, as the producer has given it.

    Raises:
        ConfigError: The class is not a dataclass, a Pydantic model, a msgspec struct or a `TypedDict`, it contains
            itself, or its library does not support one of its annotations.
    """
    if not is_event_class(value_type):
        raise ConfigError(f"value_type must be {CLASS_KINDS}, not {value_type!r:.100}. Pass the class itself.")
    try:
        build = _builder(read_hint(value_type), 0)
        parse = _json_step_for_fields(columns or {}, value_type)
    except (NameError, TypeError) as error:
        raise ConfigError(f"Cannot use {value_type.__name__} as the value_type: {error}") from error
    return build if parse is None else lambda row: build(parse(row))


def _json_step(column: ColumnType, annotation: Any) -> _Step | None:
    """Returns the step that parses the JSON texts in the values of a column, or None if there are none."""
    hint = read_hint(annotation)
    if column.is_json:
        return None if hint.type is str or is_json_field(hint) else json.loads
    if not any(node.is_json for node in column.walk()):
        return None
    if pa.types.is_struct(column.storage):
        return _json_step_for_fields({child.field.name: child for child in column.children}, hint.type)
    if pa.types.is_map(column.storage):
        _, item = column.children[0].children
        return partial(_to_dict, None, _json_step(item, hint.entry[1] if hint.entry else Any))
    return partial(_to_list, _json_step(column.children[0], hint.item or Any))


def _json_step_for_fields(columns: Mapping[str, ColumnType], kind: Any) -> _Step | None:
    annotations = {field.name: field.annotation for field in class_fields(kind)} if is_event_class(kind) else {}
    steps = {name: _json_step(column, annotations.get(name, Any)) for name, column in columns.items()}
    needed = {name: step for name, step in steps.items() if step is not None}
    return partial(_prepare_fields, needed, [], None) if needed else None


def _builder(hint: Hint, depth: int) -> _Step:
    planner = _Planner(is_pydantic(hint.origin))
    prepare = planner.step_for_type(hint, depth)
    validate: _Step
    if planner.is_for_pydantic:
        validator = sys.modules["pydantic"].TypeAdapter(hint.type).validator
        # A strict model would reject the value of an enum, and the list that stands for a set.
        validate = partial(validator.validate_python, strict=False, by_name=True, by_alias=planner.has_distinct_aliases)
    else:
        msgspec.inspect.type_info(hint.type)  # This raises TypeError for an annotation that msgspec does not support.
        validate = partial(msgspec.convert, type=hint.type, from_attributes=True, str_keys=True, dec_hook=_to_numpy)
    return validate if prepare is None else lambda row: validate(prepare(row))


def _to_numpy(kind: Any, value: Any) -> Any:
    """Converts a value for a class that msgspec does not know. msgspec rejects a result of another class."""
    if kind is np.ndarray:
        return np.asarray(value)
    is_number = issubclass(kind, np.number | np.bool_) and isinstance(value, int | float)
    return converted if is_number and ((converted := kind(value)) == value or value != value) else value


class _Planner:
    """Derives from annotations the steps that prepare stored values for a library. None is a step that does nothing.

    A step leaves a value of an unexpected type as it is, so that the library rejects it with the field's path.

    Attributes:
        has_distinct_aliases: Whether no alias is the name of another field. Pydantic would prefer the alias.
    """

    def __init__(self, is_for_pydantic: bool) -> None:
        self.is_for_pydantic = is_for_pydantic
        self.has_distinct_aliases = True

    def step_for(self, annotation: Any, depth: int) -> _Step | None:
        """Returns the step for a value inside a row."""
        if depth > MAX_DEPTH:
            raise TypeError(f"it contains itself, or is nested more than {MAX_DEPTH} levels deep.")
        hint = read_hint(annotation)
        is_struct = isinstance(hint.origin, type) and issubclass(hint.origin, msgspec.Struct)
        is_foreign = is_struct if self.is_for_pydantic else is_pydantic(hint.origin)
        return _builder(hint, depth) if is_foreign else self.step_for_type(hint, depth)

    def step_for_type(self, hint: Hint, depth: int) -> _Step | None:
        origin, arguments = hint.origin, hint.arguments
        if is_event_class(hint.type):
            return self._step_for_class(hint, depth)
        if is_root_model(origin):
            return self.step_for(class_fields(origin)[0].annotation, depth + 1)
        if origin is Literal:
            members = {one.value: one for one in arguments if isinstance(one, Enum)}
            return (lambda value: members.get(value, value)) if members else None
        if origin in (dict, Mapping):
            key, item = hint.entry or (Any, Any)
            return partial(_to_dict, self.step_for(key, depth + 1), self.step_for(item, depth + 1))
        if origin in LIST_CLASSES:
            return partial(_to_list, self.step_for(hint.item or Any, depth + 1))
        return None

    def _step_for_class(self, hint: Hint, depth: int) -> _Step | None:
        fields = class_fields(hint.type)
        names = {field.name for field in fields}
        aliases = {field.name: field.alias for field in fields if field.alias != field.name}
        self.has_distinct_aliases &= names.isdisjoint(aliases.values())
        steps: dict[str, _Step] = {}
        defaulted: list[str] = []
        for field in fields:
            columns = [field.name] if field.alias in names else [field.name, field.alias]
            if (step := self.step_for(field.annotation, depth + 1)) is not None:
                steps.update(dict.fromkeys(columns, step))
            if field.has_default and not read_hint(field.annotation).allows_none:
                defaulted += columns
        options = getattr(hint.origin, "__struct_config__", None)
        if options is not None and options.array_like:
            return partial(_to_namespace, partial(_prepare_fields, steps, defaulted, None))
        if options is not None:
            sees_other_columns = options.forbid_unknown_fields
        else:
            sees_other_columns = getattr(hint.origin, "model_config", {}).get("extra") in ("allow", "forbid")
        known = {*names, *aliases.values()} if sees_other_columns else None
        prepare = partial(_prepare_fields, steps, defaulted, known)
        if aliases and not self.is_for_pydantic:
            return partial(_rename, aliases, prepare)
        return prepare if steps or defaulted or known else None


def _prepare_fields(steps: dict[str, _Step], defaulted: list[str], known: set[str] | None, row: Any) -> Any:
    """Applies the steps of the fields. It omits the nulls of the `defaulted` columns, and those outside `known`."""
    if type(row) is not dict:
        return row
    row = row.copy()
    for name in defaulted if known is None else [*defaulted, *(row.keys() - known)]:
        if row.get(name) is None:
            row.pop(name, None)
    for name, step in steps.items():
        if (value := row.get(name)) is not None:
            row[name] = step(value)
    return row


def _rename(aliases: dict[str, str], prepare: _Step, row: Any) -> Any:
    row = prepare(row)
    return {aliases.get(name, name): value for name, value in row.items()} if type(row) is dict else row


def _to_namespace(prepare: _Step, row: Any) -> Any:
    """msgspec accepts no dict for a struct with `array_like=True`, but it accepts an object with attributes."""
    return SimpleNamespace(prepare(row)) if type(row) is dict else row


def _to_list(step: _Step | None, items: Any) -> Any:
    if type(items) is np.ndarray:
        items = items.tolist()
    if step is None or type(items) is not list:
        return items
    return [None if item is None else step(item) for item in items]


def _to_dict(key_step: _Step | None, item_step: _Step | None, value: Any) -> Any:
    if type(value) is list and all(type(pair) is tuple for pair in value):
        pairs, value = value, dict(value)
        if len(value) < len(pairs):
            raise ValueError("A key occurs twice in a map, so a dict cannot hold all of its items.")
    if type(value) is not dict or (key_step is None and item_step is None):
        return value
    return dict(zip(_to_list(key_step, list(value)), _to_list(item_step, list(value.values())), strict=True))
