"""The translation of data that still uses the former name of a field, or a field that was dropped.

Python values, tables and JSON identify fields by name and have no schema version. A name means the field that has it
now. Otherwise it means the field that had it last, and its value is discarded if that field was dropped. Unknown names
remain, so that the caller can reject them.

Source: the Apache Iceberg table specification ("Name Mapping").
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from rayqueue.common.format.schema.column_types import children_of, is_list, with_children, with_fields
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices
from rayqueue.common.util.instance_values import unpack_instance


class ConflictingNames(ValueError):
    """The data has different values for two names of one field.

    Attributes:
        path: The current path of the field.
    """

    def __init__(self, path: str, former_name: str) -> None:
        super().__init__(f"it is also given under its former name {former_name!r}, with another value")
        self.path = path


class FormerNames:
    """The former names within one field, at any depth. Use `FormerNames.of` to create it. It is thread-safe.

    Attributes:
        current: For each former name in a struct, the current name, or None if the field was dropped.
        nested: The fields of a struct that contain further former names, by their current name.
    """

    def __init__(self, field: SchemaField, nested: dict[str, FormerNames], items: FormerNames | None) -> None:
        self.current = {name: None if last.dropped else last.name for name, last in field.former_names.items()}
        self.nested = nested
        self._field = field
        self._items = items

    @classmethod
    def of(cls, field: SchemaField) -> FormerNames | None:
        """Returns the former names within a field or the root, or None if there are none."""
        if not field.is_struct:
            items = cls.of(field.children[-1]) if field.children else None
            return None if items is None else cls(field, {}, items)
        nested = {child.name: names for child in field.children if (names := cls.of(child)) is not None}
        return cls(field, nested, None) if nested or field.former_names else None

    def note_translation(self, former_name: str, translated: set[str] | None) -> None:
        """Adds a former name to a set, with the names of the field that receives its value and of the enclosing ones.

        If any of these names gets another meaning, the translated data no longer shows where the value belongs.
        """
        if translated is not None:
            translated.update([former_name, self.current[former_name] or former_name], self._field.names())

    def translate_value(self, value: Any, translated: set[str] | None = None) -> Any:
        """Returns a Python value with current names. The value is not modified.

        Args:
            value: A value of this field.
            translated: A set for `note_translation`, or None.

        Raises:
            ConflictingNames: Two names of a field have different values, and neither of them is None.
        """
        if self._items is None:
            if isinstance(fields := unpack_instance(value), Mapping):
                return self._translate_mapping(fields, translated)
            if _is_struct_as_pairs(value):
                return list(self._translate_mapping(dict(value), translated).items())
            return value
        translate = partial(self._items.translate_value, translated=translated)
        if self._field.is_map and isinstance(value, Mapping):
            return {key: translate(item) for key, item in value.items()}
        if not isinstance(value, (list, tuple)) and getattr(value, "dtype", None) != np.object_:
            return value
        if not self._field.is_map:
            return [translate(item) for item in value]
        return [[pair[0], translate(pair[1])] if _is_pair(pair) else pair for pair in value]

    def _translate_mapping(self, mapping: Mapping[Any, Any], translated: set[str] | None) -> dict[Any, Any]:
        result: dict[Any, Any] = {}
        former_name = {}
        for given, value in mapping.items():
            name: Any = self.current.get(given, given)
            if given in self.current:
                if value is not None:
                    self.note_translation(given, translated)
                if name is None:
                    continue
                former_name[name] = given
            if name in self.nested:
                value = self.nested[name].translate_value(value, translated)
            known = result.get(name)
            if known is None:
                result[name] = value
            elif value is not None and not _equal(known, value):
                raise ConflictingNames(self._field.child_path(name), former_name[name])
        return result

    def translate_columns(
        self, fields: list[pa.Field], columns: list[Any], translated: set[str]
    ) -> tuple[list[pa.Field], list[Any]]:
        """Returns the fields of a struct or a table, and their arrays or chunked arrays, with current names.

        `translated` is a set for `note_translation`.

        Raises:
            ConflictingNames: Two names of a field have different values in a row, and neither of them is null.
        """
        new_fields: list[pa.Field] = []
        new_columns: list[Any] = []
        given_names: dict[str, tuple[str, int]] = {}
        for field, column in zip(fields, columns, strict=True):
            name = self.current.get(field.name, field.name)
            if field.name in self.current and column.null_count < len(column):
                self.note_translation(field.name, translated)
            if name is None:
                continue
            if name in self.nested:
                column = self.nested[name]._translate_column(column, translated)
            renamed = field.with_name(name).with_type(column.type)
            given, position = given_names.setdefault(name, (field.name, len(new_fields)))
            if given == field.name:  # This also keeps a name that occurs twice, which the caller rejects.
                new_fields.append(renamed)
                new_columns.append(column)
            elif new_columns[position].null_count == len(column):
                new_fields[position] = renamed
                new_columns[position] = column
            elif column.null_count < len(column):
                new_columns[position] = _merge(new_columns[position], column)
                if new_columns[position] is None:
                    raise ConflictingNames(self._field.child_path(name), given if given != name else field.name)
        return new_fields, new_columns

    def _translate_column(self, column: Any, translated: set[str]) -> Any:
        if not isinstance(column, pa.ChunkedArray):
            return self._translate_array(column, translated)
        return pa.chunked_array([self._translate_array(column.combine_chunks(), translated)])

    def _translate_array(self, array: pa.Array, translated: set[str]) -> pa.Array:
        kind = array.type
        if self._items is None and pa.types.is_struct(kind):
            fields, children = self.translate_columns(list(kind), children_of(array), translated)
            return with_children(array, pa.struct(fields), children)
        if self._items is None or not (is_list(kind) or pa.types.is_map(kind)):
            return array
        (items,) = children_of(array)
        if not self._field.is_map:
            items = self._items._translate_array(items, translated)
        elif pa.types.is_struct(items.type) and items.type.num_fields == 2:
            keys, values = children_of(items)
            values = self._items._translate_array(values, translated)
            entries = pa.struct([items.type.field(0), items.type.field(1).with_type(values.type)])
            items = with_children(items, entries, [keys, values])
        return with_children(array, with_fields(kind, [kind.field(0).with_type(items.type)]), [items])


def _merge(first: Any, second: Any) -> Any:
    """Fills the nulls of an array or a chunked array from another one. Returns None if their values differ in a row."""
    if first.type != second.type:
        return None
    first, second = copy_unsafe_slices(first), copy_unsafe_slices(second)
    has_first, has_second = (np.asarray(column.is_valid()) for column in (first, second))
    if not first.filter(has_first & has_second).equals(second.filter(has_first & has_second)):
        return None
    rows = np.arange(len(first)) + np.where(has_first, 0, len(first))
    if isinstance(first, pa.ChunkedArray):
        return pa.chunked_array([*first.chunks, *second.chunks]).take(rows)
    return pa.concat_arrays([first, second]).take(rows)


def _is_pair(value: Any) -> bool:
    return isinstance(value, (list, tuple)) and len(value) == 2


def _is_struct_as_pairs(value: Any) -> bool:
    """Returns whether a value is a list of pairs with distinct names."""
    if not isinstance(value, (list, tuple)) or not all(_is_pair(pair) and isinstance(pair[0], str) for pair in value):
        return False
    return len(dict(value)) == len(value)


def _equal(left: Any, right: Any) -> bool:
    """Compares two values. NumPy arrays are equal only if they are the same object."""
    try:
        return left is right or (left == right) is True
    except ValueError:  # A container has compared two arrays.
        return False
