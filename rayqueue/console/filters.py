"""Filters records with Arrow's compute functions. Regular expressions use RE2, which takes linear time."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Literal

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.common.format.json.json_columns import InvalidJson, JsonRows, encode_json
from rayqueue.common.format.schema.column_types import (
    UUID,
    ColumnType,
    boolean_array,
    boolean_values,
    fixed_width_values,
    flatten,
    is_text_or_bytes,
    list_lengths,
    validity,
)
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.schemas import binary_array
from rayqueue.console.records import TIMESTAMP, StorageLayout
from rayqueue.errors import ConfigError
from rayqueue.pipelines.datasets.period import ALL_TIMES, Period

Mask = npt.NDArray[np.bool_]
ArrayTest = Callable[[pa.Array], Mask]
LeafTest = Callable[[ColumnType, pa.Array], Mask]
BatchTest = Callable[[pa.RecordBatch], Mask]

MAX_CONDITIONS = 20

_BYTES = ColumnType(pa.field("bytes", pa.binary()))
_COMPARISONS = {"=": "equal", "!=": "not_equal", "<": "less", "<=": "less_equal", ">": "greater", ">=": "greater_equal"}
# The characters in the text of a type. Converting a column to text is slow, and other searches cannot match it.
_ALPHABETS = (
    (pa.types.is_integer, re.compile(r"[-\d]*")),
    (pa.types.is_floating, re.compile(r"[-.\de]*|[-nafity]*", re.IGNORECASE)),
    (pa.types.is_decimal, re.compile(r"[-.\d]*")),
    (pa.types.is_boolean, re.compile(r"[truefals]*", re.IGNORECASE)),
    (pa.types.is_interval, re.compile(r"[-\d,\[\]]*")),
    (pa.types.is_temporal, re.compile(r"[-:.\dTZPS]*", re.IGNORECASE)),
    (pa.types.is_fixed_size_binary, re.compile(r"[-\da-f]*", re.IGNORECASE)),  # Only a UUID is converted.
)
_NUMBER = re.compile(r"-?\d+(\.\d+)?(e[-+]?\d+)?", re.IGNORECASE | re.ASCII)
_SHORT_JSON_ESCAPES = dict(zip('"\\/\b\f\n\r\t', '"\\/bfnrt', strict=True))


class FilterCondition(msgspec.Struct, forbid_unknown_fields=True):
    """One condition of a filter. A null satisfies only the operator "null".

    Attributes:
        field: What to test. "text" is the key, the value and the headers. The value of a typed topic is every column
            and the original bytes of a rescued record, and it is null for a tombstone. "rescued" is the reason of a
            rescued record.
        name: The name of the header, or the current or former name of the column. Dots select the fields of a struct.
        op: The operator. "contains" ignores case, and also finds the text if it is written with JSON's escapes.
        value: The text to look for. For a comparison with a column, it is a value in the column's JSON form.
    """

    field: Literal["text", "key", "value", "header", "column", "rescued"]
    name: str = ""
    op: Literal["contains", "regex", "=", "!=", "<", "<=", ">", ">=", "null", "not_null"] = "contains"
    value: str = ""


class RecordFilter:
    """Selects the records that satisfy all conditions.

    Args:
        layout: The topic's columns.
        text: A JSON list of `FilterCondition`, or "" for none.
        period: The times that the timestamps of the records must have.

    Raises:
        ConfigError: A condition is invalid, or does not apply to the topic.
    """

    def __init__(self, layout: StorageLayout, text: str, period: Period = ALL_TIMES) -> None:
        try:
            conditions = msgspec.json.decode(text or "[]", type=list[FilterCondition])
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise ConfigError(f"The filter is not valid: {error}") from error
        if len(conditions) > MAX_CONDITIONS:
            raise ConfigError(f"A filter can have {MAX_CONDITIONS} conditions, not {len(conditions)}.")
        schema = layout.table_schema
        empty = pa.RecordBatch.from_arrays([pa.nulls(0, kind) for kind in schema.types], schema=schema)
        self._tests: list[BatchTest] = []
        if period.has_limit:
            self._tests.append(lambda batch: period.contains(pa.chunked_array([batch.column(TIMESTAMP)])))
        for condition in conditions:
            try:
                if condition.op == "regex":  # Arrow compiles the expression only if there is a value to test.
                    _text_test(condition)(_BYTES, binary_array([b""]))
                self._tests.append(test := _compile(layout, condition))
                test(empty)
            except pa.ArrowException as error:
                subject = condition.name or condition.field
                raise ConfigError(f"The condition '{subject} {condition.op}' cannot be applied: {error}") from error

    def apply(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Returns the matching records of a batch."""
        for test in self._tests:
            mask = test(batch)
            batch = batch.filter(boolean_array(mask))
        return batch


def _compile(layout: StorageLayout, condition: FilterCondition) -> BatchTest:
    field = condition.field
    names = layout.metadata_columns
    if field == "value" and layout.typed and condition.op in ("null", "not_null"):
        return lambda batch: _to_mask(batch.column(names.tombstone)) == (condition.op == "null")
    if field == "text" or (field == "value" and layout.typed):
        return _search(layout, condition)
    if field == "header":
        return _header_test(names.headers, condition)
    if field == "column":
        return _column_test(layout, condition.name, condition)
    if field == "rescued" and not layout.typed:
        raise ConfigError(f"Topic {layout.topic!r} is untyped, so it has no rescued records.")
    name = {"key": names.key, "value": "value", "rescued": names.rescued_error}[field]
    test = _value_test(ColumnType(layout.table_schema.field(name)), condition)
    if field != "key" or not layout.key_column:
        return lambda batch: test(batch.column(name))
    # The key of a rescued record can differ from the key column.
    test_column = _column_test(layout, layout.key_column, condition)
    return lambda batch: np.where(
        validity(batch.column(names.rescued_error)), test(batch.column(name)), test_column(batch)
    )


def _search(layout: StorageLayout, condition: FilterCondition) -> BatchTest:
    """Returns a test for the text of any part of the value or, for the field "text", of the whole record."""
    if condition.op not in ("contains", "regex", "="):
        raise ConfigError(f"A search in all columns supports contains, regex and =, not {condition.op}.")
    columns = {name: column for name, column in layout.declared.items() if column.tensor is None}
    names = layout.metadata_columns
    test = partial(_any_leaf, _text_test(condition))
    if layout.typed:
        system = [names.rescued_value, *([names.key, names.headers] if condition.field == "text" else [])]
        columns |= {name: ColumnType(layout.table_schema.field(name)) for name in system}

    def test_column(batch: pa.RecordBatch, name: str) -> Mask:
        mask = test(columns[name], batch.column(name))
        if name == names.key and layout.key_column:  # The bytes of an integer or a UUID could match by accident.
            return mask & validity(batch.column(names.rescued_error))
        return mask

    return lambda batch: _any([test_column(batch, name) for name in columns], batch.num_rows)


def _column_test(layout: StorageLayout, name: str, condition: FilterCondition) -> BatchTest:
    columns = list(layout.declared.values())
    found = _find_field(columns, name) or _find_field(columns, _current_path(layout.schema.root, name))
    if found is None:
        raise ConfigError(
            f"Topic {layout.topic!r} has no column {name!r}. Its columns are {', '.join(layout.declared)}."
        )
    (first, *path), column = found
    first_name = list(layout.declared)[first]
    test = _value_test(column, condition)
    return lambda batch: test(pc.struct_field(batch.column(first_name), path) if path else batch.column(first_name))


def _current_path(struct: SchemaField, path: str) -> str:
    """Replaces the former names in a path, so that a running tail and a saved link survive a rename."""
    for name, field in struct.fields_by_name.items():
        if not field.dropped and path == name:
            return field.name
        if not field.dropped and path.startswith(f"{name}."):
            return f"{field.name}.{_current_path(field, path.removeprefix(f'{name}.'))}"
    return path


def _find_field(fields: list[ColumnType], name: str) -> tuple[list[int], ColumnType] | None:
    """Returns the positions that lead to a nested field, and its type. The names on the way can contain dots too."""
    for index, field in enumerate(fields):
        if field.field.name == name:
            return [index], field
    for index, field in enumerate(fields):
        prefix = f"{field.field.name}."
        is_parent = pa.types.is_struct(field.storage) and name.startswith(prefix)
        if is_parent and (found := _find_field(field.children, name.removeprefix(prefix))):
            return [index, *found[0]], found[1]
    return None


def _header_test(column: str, condition: FilterCondition) -> BatchTest:
    """Returns a test for any header with the name, or for any header at all if the name is empty."""
    # A record satisfies "null" if it has no such header with a value.
    is_negated = condition.op == "null"
    positive = msgspec.structs.replace(condition, op="not_null") if is_negated else condition
    test_value = _value_test(_BYTES, positive)
    name = binary_array([condition.name.encode()])[0]

    def test(batch: pa.RecordBatch) -> Mask:
        headers = batch.column(column)
        names, values = flatten(flatten(headers)[0])
        matches = test_value(values)
        if condition.name:
            matches = matches & _to_mask(pc.equal(names.view(pa.binary()), name))
        return _any_item(headers, matches) != is_negated

    return test


def _value_test(column: ColumnType, condition: FilterCondition) -> ArrayTest:
    if condition.op in ("null", "not_null"):
        is_negated = condition.op == "null"
        return lambda array: _to_mask(array.is_valid()) != is_negated
    if condition.op not in _COMPARISONS:
        return partial(_any_leaf, _text_test(condition), column)
    if column.is_json and condition.op not in ("=", "!="):
        raise ConfigError(f"The JSON field {column.field.name!r} has no order. Use a SQL query to compare its content.")
    function = _COMPARISONS[condition.op]
    value = _parse_value(column, condition.value)
    if pa.types.is_floating(column.storage) and condition.op in ("=", "!=") and _is_nan(value):
        # Arrow considers NaN different from itself.
        return lambda array: validity(array) & (_to_mask(pc.is_nan(array.cast(pa.float64()))) == (condition.op == "="))
    if pa.types.is_float16(column.storage):  # Arrow cannot compare these.
        return lambda array: _to_mask(pc.call_function(function, [array.cast(pa.float32()), value.cast(pa.float32())]))
    return lambda array: _to_mask(pc.call_function(function, [array, value]))


def _is_nan(value: pa.Scalar) -> bool:
    return value.is_valid and math.isnan(value.cast(pa.float64()).as_py())


def _parse_value(column: ColumnType, text: str) -> pa.Scalar:
    """Converts the text of a value, which is its JSON form without the quotes of a string."""
    rows = JsonRows([column])
    name = encode_json(column.field.name)
    errors = []
    forms = (encode_json(text), text.encode())
    for value in reversed(forms) if column.is_json else forms:  # A JSON field accepts both, and 5 is not "5".
        try:
            return rows.read([b"{%s:%s}" % (name, value)])[0][0]
        except InvalidJson as error:
            errors.append(error)
    # Only an error in the value names the field. The others are syntax errors.
    raise ConfigError(f"The filter has an invalid value. {errors[1] if errors[1].path else errors[0]}")


def _text_test(condition: FilterCondition) -> LeafTest:
    """Returns a test of the text of an array without children."""
    op = condition.op
    pattern = condition.value
    # Searching without regard to case takes several times as long, so it is only done if there are letters.
    ignore_case = pattern.lower() != pattern.upper()
    whole = binary_array([pattern.encode()]).cast(pa.string())[0]
    escaped = _escaped_regex(pattern) if op == "contains" else None
    # A browser writes some floats differently from JSON, such as 1e+21 for 1e21 and 5 for 5.0.
    number = float(pattern) if op != "regex" and _NUMBER.fullmatch(pattern) else None

    def test_text(column: ColumnType, array: pa.Array) -> Mask:
        text = _to_text(column, array, None if op == "regex" else pattern)
        if text is None:
            return np.zeros(len(array), np.bool_)
        if op == "regex":
            return _to_mask(pc.match_substring_regex(text, pattern))
        if op == "=":
            return _to_mask(pc.equal(text, whole))
        if escaped is not None and is_text_or_bytes(array.type):
            return _to_mask(pc.match_substring_regex(text, escaped, ignore_case=True))
        return _to_mask(pc.match_substring(text, pattern, ignore_case=ignore_case))

    def test(column: ColumnType, array: pa.Array) -> Mask:
        if number is None or not pa.types.is_floating(array.type):
            return test_text(column, array)
        values = fixed_width_values(array, np.dtype(f"f{array.type.byte_width}"))
        with np.errstate(over="ignore"):
            is_equal = (values == values.dtype.type(number)) & np.isfinite(values) & validity(array)
        return is_equal | test_text(column, array)

    return test


def _escaped_regex(text: str) -> str | None:
    """Returns a regular expression for a text in which any character may be written with one of JSON's escapes.

    Many encoders escape quotes, slashes or everything beyond ASCII. None of them escapes an ASCII letter, a digit or
    one of a few other characters, so the result is None if the text has only those.
    """

    def is_plain(character: str) -> bool:
        return character.isascii() and (character.isalnum() or character in " -_.,:")

    def spellings(character: str) -> str:
        options = [f"\\x{{{ord(character):x}}}"]
        if character in _SHORT_JSON_ESCAPES:
            options.append(f"\\\\\\x{{{ord(_SHORT_JSON_ESCAPES[character]):x}}}")
        for variant in dict.fromkeys((character, character.lower(), character.upper())):
            if len(variant) == 1 and not is_plain(character):
                units = variant.encode("utf-16-be").hex(" ", 2).split()
                options.append("".join(f"\\\\u{unit}" for unit in units))
        return f"(?:{'|'.join(options)})"

    return None if all(map(is_plain, text)) else "".join(map(spellings, text))


def _to_text(column: ColumnType, array: pa.Array, substring: str | None) -> pa.Array | None:
    """Returns the values as the console shows them, or None if they cannot contain the substring.

    Bytes are returned as they are, without validation.
    """
    kind = array.type
    if is_text_or_bytes(kind) and column.extension != UUID:
        return array.cast(pa.large_binary()).view(pa.large_string())
    alphabet = next((alphabet for applies, alphabet in _ALPHABETS if applies(kind)), None)
    if alphabet is None or (substring is not None and not alphabet.fullmatch(substring)):
        return None
    # For these types, Arrow writes the JSON form much faster.
    if pa.types.is_integer(kind) or pa.types.is_boolean(kind) or pa.types.is_date32(kind):
        return array.cast(pa.string())
    if pa.types.is_timestamp(kind):
        text = pc.replace_substring(array.view(pa.timestamp(kind.unit)).cast(pa.string()), " ", "T")
        return text if kind.tz is None else pc.utf8_replace_slice(text, 64, 64, "Z")
    name = column.field.name
    values = (row[name] for row in JsonRows([column]).write([array]))
    texts = [None if value is None else encode_json(value).strip(b'"') for value in values]
    return binary_array(texts).view(pa.string())


def _any_leaf(test: LeafTest, column: ColumnType, array: pa.Array) -> Mask:
    """Returns for each row whether its value, or any value that is nested in it, passes a test."""
    if not pa.types.is_nested(array.type):
        return test(column, array)
    masks = [_any_leaf(test, *child) for child in zip(column.children, flatten(array), strict=True)]
    return _any(masks, len(array)) if pa.types.is_struct(array.type) else _any_item(array, masks[0])


def _any_item(lists: pa.Array, items: Mask) -> Mask:
    """Returns for each row of a list or map array whether one of its flattened items is set."""
    mask = np.zeros(len(lists), np.bool_)
    if items.any():
        ends = np.cumsum(list_lengths(lists))
        mask[np.flatnonzero(validity(lists))[np.searchsorted(ends, np.flatnonzero(items), side="right")]] = True
    return mask


def _any(masks: Sequence[Mask], rows: int) -> Mask:
    return reduce(np.logical_or, masks, np.zeros(rows, np.bool_))


def _to_mask(flags: pa.Array) -> Mask:
    """Converts booleans to NumPy, with False for null. `to_numpy` would import pandas."""
    return boolean_values(flags) & validity(flags)
