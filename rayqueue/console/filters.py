"""Filters records with Arrow's compute functions. Regular expressions use RE2, which takes linear time."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Literal

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from rayqueue.console.records import StorageLayout
from rayqueue.errors import ConfigError
from rayqueue.format.column_types import ColumnType, flatten, is_text_or_bytes, list_lengths, validity
from rayqueue.format.json_columns import InvalidJson, JsonRows, encode_json
from rayqueue.format.schemas import binary_array

Mask = npt.NDArray[np.bool_]
ArrayTest = Callable[[pa.Array], Mask]
BatchTest = Callable[[pa.RecordBatch], Mask]

MAX_CONDITIONS = 20

_COMPARISONS = {"=": "equal", "!=": "not_equal", "<": "less", "<=": "less_equal", ">": "greater", ">=": "greater_equal"}
# The characters in the text of a type. Converting a column to text is slow, and other searches cannot match it.
_ALPHABETS = (
    (pa.types.is_integer, re.compile(r"[-\d]*")),
    (pa.types.is_floating, re.compile(r"[-+.\de]*|nan|inf", re.IGNORECASE)),
    (pa.types.is_decimal, re.compile(r"[-.\d]*")),
    (pa.types.is_boolean, re.compile(r"[truefals]*", re.IGNORECASE)),
    (
        lambda kind: pa.types.is_temporal(kind) and not pa.types.is_interval(kind),
        re.compile(r"[-:.\dTZ]*", re.IGNORECASE),
    ),
)


class Condition(msgspec.Struct, forbid_unknown_fields=True):
    """One condition of a filter. A null satisfies only the operator "null".

    Attributes:
        field: What to test. "text" is the key, the value and the headers, or every column of a typed topic.
        name: The name of the header or the column. Dots select the fields of a struct.
        op: The operator. "contains" ignores case.
        value: The text to look for. For a comparison with a column, it is a value in the column's JSON form.
    """

    field: Literal["text", "key", "value", "header", "column"]
    name: str = ""
    op: Literal["contains", "regex", "=", "!=", "<", "<=", ">", ">=", "null", "not_null"] = "contains"
    value: str = ""


class RecordFilter:
    """Selects the records that satisfy all conditions.

    Args:
        layout: The topic's columns.
        text: A JSON list of `Condition`, or "" for none.

    Raises:
        ConfigError: A condition is invalid, or does not apply to the topic.
    """

    def __init__(self, layout: StorageLayout, text: str) -> None:
        try:
            conditions = msgspec.json.decode(text or "[]", type=list[Condition])
        except (msgspec.DecodeError, UnicodeError) as error:
            raise ConfigError(f"The filter is not valid: {error}") from error
        if len(conditions) > MAX_CONDITIONS:
            raise ConfigError(f"A filter can have {MAX_CONDITIONS} conditions, not {len(conditions)}.")
        schema = layout.table_schema
        empty = pa.RecordBatch.from_arrays([pa.nulls(0, kind) for kind in schema.types], schema=schema)
        self._tests = []
        for condition in conditions:
            try:
                if condition.op == "regex":  # Arrow compiles the expression only if there is a value to test.
                    _text_test(condition)(binary_array([b""]))
                self._tests.append(test := _compile(layout, condition))
                test(empty)
            except pa.ArrowException as error:
                subject = condition.name or condition.field
                raise ConfigError(f"The condition '{subject} {condition.op}' cannot be applied: {error}") from error

    def apply(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Returns the matching records of a batch."""
        for test in self._tests:
            mask = test(batch)
            bits = pa.py_buffer(np.packbits(mask, bitorder="little"))
            batch = batch.filter(pa.Array.from_buffers(pa.bool_(), len(mask), [None, bits]))
        return batch


def _compile(layout: StorageLayout, condition: Condition) -> BatchTest:
    field = condition.field
    if field == "text" or (field == "value" and layout.typed):
        if condition.op not in ("contains", "regex", "="):
            raise ConfigError(f"A search in all columns supports contains, regex and =, not {condition.op}.")
        names = [name for name, column in layout.declared.items() if column.tensor is None]
        test = partial(_any_leaf, _text_test(condition))
        return lambda batch: _any([test(batch.column(name)) for name in names], batch.num_rows)
    if field == "header":
        if layout.typed:
            raise ConfigError(f"Topic {layout.topic!r} is typed, so its records have no headers.")
        return _header_test(condition)
    if field == "key" and layout.typed and not layout.key_column:
        raise ConfigError(f"Topic {layout.topic!r} has no key column. Filter by a column instead.")
    name = condition.name if field == "column" else layout.key_column or field
    return _column_test(layout, name, condition)


def _column_test(layout: StorageLayout, name: str, condition: Condition) -> BatchTest:
    first, *path = [name] if name in layout.declared else name.split(".")
    column = layout.declared.get(first)
    for part in path:
        fields = column.children if column and pa.types.is_struct(column.storage) else []
        column = next((child for child in fields if child.field.name == part), None)
    if column is None:
        raise ConfigError(
            f"Topic {layout.topic!r} has no column {name!r}. Its columns are {', '.join(layout.declared)}."
        )
    test = _value_test(column, condition)
    return lambda batch: test(pc.struct_field(batch.column(first), path) if path else batch.column(first))


def _header_test(condition: Condition) -> BatchTest:
    """Returns a test for any header with the name, or for any header at all if the name is empty."""
    # A record satisfies "null" if it has no such header with a value.
    is_negated = condition.op == "null"
    positive = msgspec.structs.replace(condition, op="not_null") if is_negated else condition
    test_value = _value_test(ColumnType(pa.field("header", pa.binary())), positive)
    name = binary_array([condition.name.encode()])[0]

    def test(batch: pa.RecordBatch) -> Mask:
        headers = batch.column("headers")
        names, values = flatten(flatten(headers)[0])
        matches = test_value(values)
        if condition.name:
            matches = matches & _to_mask(pc.equal(names.view(pa.binary()), name))
        return _any_item(headers, matches) != is_negated

    return test


def _value_test(column: ColumnType, condition: Condition) -> ArrayTest:
    if condition.op in ("null", "not_null"):
        is_negated = condition.op == "null"
        return lambda array: _to_mask(array.is_valid()) != is_negated
    if condition.op not in _COMPARISONS:
        return partial(_any_leaf, _text_test(condition))
    function, value = _COMPARISONS[condition.op], _parse_value(column, condition.value)
    if pa.types.is_float16(column.storage):  # Arrow cannot compare these.
        return lambda array: _to_mask(pc.call_function(function, [array.cast(pa.float32()), value.cast(pa.float32())]))
    return lambda array: _to_mask(pc.call_function(function, [array, value]))


def _parse_value(column: ColumnType, text: str) -> pa.Scalar:
    """Converts the text of a value, which is its JSON form without the quotes of a string."""
    rows, name = JsonRows([column]), encode_json(column.field.name)
    errors = []
    for value in (encode_json(text), text.encode()):
        try:
            return rows.read([b"{%s:%s}" % (name, value)])[0][0]
        except InvalidJson as error:
            errors.append(error)
    # Only an error in the value names the field. The others are syntax errors.
    raise ConfigError(f"The filter has an invalid value. {errors[1] if errors[1].path else errors[0]}")


def _text_test(condition: Condition) -> ArrayTest:
    """Returns a test of the text of an array without children."""
    op, pattern = condition.op, condition.value
    # Searching without regard to case takes several times as long, so it is only done if there are letters.
    ignore_case = pattern.lower() != pattern.upper()
    whole = binary_array([pattern.encode()]).cast(pa.string())[0]

    def test(array: pa.Array) -> Mask:
        text = _to_text(array, None if op == "regex" else pattern)
        if text is None:
            return np.zeros(len(array), np.bool_)
        if op == "regex":
            return _to_mask(pc.match_substring_regex(text, pattern))
        if op == "=":
            return _to_mask(pc.equal(text, whole))
        return _to_mask(pc.match_substring(text, pattern, ignore_case=ignore_case))

    return test


def _to_text(array: pa.Array, substring: str | None) -> pa.Array | None:
    """Returns the values as strings, or None if they cannot contain the substring. Bytes are not validated."""
    kind = array.type
    if is_text_or_bytes(kind):
        return array.cast(pa.large_binary()).view(pa.large_string())
    alphabet = next((alphabet for applies, alphabet in _ALPHABETS if applies(kind)), None)
    if alphabet is None or (substring is not None and not alphabet.fullmatch(substring)):
        return None
    if not pa.types.is_timestamp(kind):
        return array.cast(pa.string())
    text = pc.replace_substring(array.view(pa.timestamp(kind.unit)).cast(pa.string()), " ", "T")
    return text if kind.tz is None else pc.utf8_replace_slice(text, 64, 64, "Z")


def _any_leaf(test: ArrayTest, array: pa.Array) -> Mask:
    """Returns for each row whether its value, or any value that is nested in it, passes a test."""
    if pa.types.is_struct(array.type):
        return _any([_any_leaf(test, child) for child in flatten(array)], len(array))
    if pa.types.is_nested(array.type):
        return _any_item(array, _any_leaf(test, flatten(array)[0]))
    return test(array)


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
    if not len(flags):
        return np.zeros(0, np.bool_)
    bits = np.unpackbits(np.frombuffer(flags.buffers()[1], np.uint8), bitorder="little")
    return bits[flags.offset : flags.offset + len(flags)].view(np.bool_) & validity(flags)
