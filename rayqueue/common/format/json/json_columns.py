"""The JSON form of the rows of a typed topic, which Kafka clients and the command line share.

A value is stored exactly or rejected, and reading the JSON that was written for a value gives the same value. The only
rounding is that of a number to the nearest value of a float column.

| Type | Written as | Also read from |
|---|---|---|
| Integer | A number | A string of digits, or a whole number such as `1.0` |
| Float | A number, `"NaN"`, `"Infinity"` or `"-Infinity"` | |
| Decimal | A string | A number |
| Binary | A string if it is valid UTF-8, and otherwise `{"base64": "..."}` | |
| Date, time, timestamp, duration | An ISO 8601 string, or the stored integer beyond the years 1 to 9999 | The integer |
| Interval | `[months, days, nanoseconds]`. Arrow's older types have `[months]` or `[days, milliseconds]`. | |
| List, struct | An array, an object | |
| Map | An object if its keys are distinct strings, and otherwise an array of `[key, value]` | Either form |
| UUID | A string | |
| JSON | The value itself, or a string if the stored text is not valid JSON | |
| Fixed-shape tensor | Nested arrays | |
| Dictionary, other extension type | The storage type | |

An integer for a time has the unit of its column, such as milliseconds for `timestamp[ms]`. The unit is never guessed,
but `unix_times` rejects a recent time in a coarser one.

This module defines the form. The extension in `codec` converts its usual spellings much faster, and leaves the rest to
this module. A change of the form needs the same change there.

Replica actors run this code on hostile input. It handles only storage types, so it never resolves an extension type. It
builds arrays from their buffers, because the first call of `pa.array` imports pandas.
"""

from __future__ import annotations

import base64
import decimal
import json
import math
import re
import reprlib
import struct
import uuid
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time
from decimal import Decimal
from functools import cached_property
from itertools import chain, pairwise, repeat
from operator import length_hint
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from rayqueue.common.format.codec.layouts import FRACTION_DIGITS, describe_field
from rayqueue.common.format.codec.types import FieldKind, FieldLayout
from rayqueue.common.format.json.json_syntax import explain_syntax_error
from rayqueue.common.format.schema.column_types import (
    UUID,
    ColumnType,
    children_of,
    fixed_width_values,
    is_list,
    is_text_or_bytes,
    to_bitmap,
    validity,
    value_offsets,
)
from rayqueue.common.format.schema.fixed_lists import copy_unsafe_slices
from rayqueue.common.format.schema.row_sizes import Sizes, row_sizes
from rayqueue.common.format.schema.schemas import binary_array
from rayqueue.common.format.schema.unix_times import find_wrong_unit, has_wrong_unit
from rayqueue.common.util.error_text import closest_name
from rayqueue.errors import RecordTooLarge

# Converts the position and the parsed JSON of a record to its row. It raises `InvalidJson` to reject the record.
RowHook = Callable[[int, Any], Any]

# Parsed JSON can take 30 times the memory of its text, so only this much text is parsed at a time.
_CHUNK_BYTES = 256 << 10
# One call of NumPy or Arrow can hold the GIL for its whole input, so only this many values are written at a time.
_CHUNK_VALUES = 1 << 14
# The limit for `JsonRows.conversion_sizes` in one call of `write` on a server. `encode_json` holds the GIL for a whole
# row, so this also bounds the time for which the event loop cannot run.
MAX_CONVERSION_BYTES = 128 << 20
_CONVERSION_BYTES_PER_BYTE = 4
_CONTAINER_BYTES = 96
# A lenient read checks values in blocks, and checks each value of a block that fails. That is slow, so it is limited.
_RESCUE_BLOCK = 32
_MAX_SINGLE_CHECKS = 100_000
_UNCHECKED = "the batch has too many invalid values to check each of them"
_SECONDS_PER_DAY = 86_400
_EPOCH = datetime(1970, 1, 1)
_EPOCH_UTC = _EPOCH.replace(tzinfo=UTC)
_FIRST_DAY, _LAST_DAY = (date.min - _EPOCH.date()).days, (date.max - _EPOCH.date()).days
# The memory layout and the parts of each interval type, by its size in bytes.
_INTERVAL_LAYOUTS = {
    4: (struct.Struct("<i"), ["months"]),
    8: (struct.Struct("<ii"), ["days", "milliseconds"]),
    16: (struct.Struct("<iiq"), ["months", "days", "nanoseconds"]),
}
_NON_FINITE = {"NaN": math.nan, "Infinity": math.inf, "-Infinity": -math.inf}

_NOT_AN_OBJECT = "The value must be a JSON object with the topic's columns"
UNKNOWN_FIELD = "the topic's schema has no such field"
NULL_IN_REQUIRED_FIELD = "the value is null or missing, but the field is not nullable"

_INTEGER = re.compile(r"-?\d{1,20}", re.ASCII)
_NUMBER = re.compile(r"[-+]?\d+(\.\d+)?([eE][-+]?\d+)?", re.ASCII)
_TIME = re.compile(r"(\d\d:\d\d)(?:(:\d\d)(?:[.,](\d+))?)?", re.ASCII)
_TIMESTAMP = re.compile(rf"(\d{{4}}-\d\d-\d\d)(?:[Tt ]{_TIME.pattern}([Zz]|[-+]\d\d(?::?[0-5]\d)?)?)?", re.ASCII)
_DURATION = re.compile(
    r"([-+]?)P(?=.)(?:(-?\d+)D)?(?:T(?=.)(?:(-?\d+)H)?(?:(-?\d+)M)?(?:(-?\d+)(?:[.,](\d+))?S)?)?", re.ASCII
)

encode_json = msgspec.json.Encoder().encode
_encode_with_decimals = msgspec.json.Encoder(decimal_format="number").encode
_check_syntax = msgspec.json.Decoder(msgspec.Raw).decode
_parse_with_floats = msgspec.json.Decoder().decode
_parse_with_decimals = msgspec.json.Decoder(float_hook=Decimal).decode


class InvalidJson(Exception):
    """A record is not valid JSON or does not match the columns.

    Attributes:
        reason: What is wrong with the value.
        summary: The reason without the value, so that it is the same for many records.
        path: The names of the column and of the nested fields that contain the value.
        index: The position of the record.
    """

    def __init__(self, reason: str, *path: str, summary: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.summary = summary or reason
        self.path = list(path)
        self.index = 0

    def __str__(self) -> str:
        return _sentence(self.path, self.reason)


def _sentence(path: Sequence[str], reason: str) -> str:
    return f"Field {'.'.join(path)!r:.200}: {reason}." if path else f"{reason}."


class JsonRows:
    """Converts between JSON objects and columns of storage types. It is thread-safe.

    Args:
        columns: The declared types of the columns.
        parses_text: Whether an integer or a decimal column also accepts a string. An inferred column must not.
    """

    def __init__(self, columns: Sequence[ColumnType], parses_text: bool = True) -> None:
        self._row = _Struct(ColumnType(pa.field("", pa.struct([]))), columns, parses_text)
        # Floats are faster to parse, but only float columns accept them, because they may have lost digits.
        has_json = any(node.is_json for column in columns for node in column.walk())
        self._parsers = [_parse_with_decimals] if has_json else [_parse_with_floats, _parse_with_decimals]

    def read(
        self,
        texts: Sequence[bytes],
        hook: RowHook | None = None,
        max_null_bytes: float = math.inf,
        find_first: bool = True,
    ) -> list[pa.Array]:
        """Returns one array for each column. A missing field is null, and an unknown field is an error.

        Args:
            texts: One JSON object for each row.
            hook: Changes each parsed object before it is converted. It may be called several times for a row.
            max_null_bytes: The memory that nulls may take. A null has the full size of a fixed-size type, so a few
                bytes of JSON could otherwise become gigabytes.
            find_first: Whether an error must describe the first invalid row, which takes longer.

        Raises:
            InvalidJson: A row is invalid.
            RecordTooLarge: The nulls exceed `max_null_bytes`.
        """
        chunks = []
        for rows in _chunks(texts):
            columns, max_null_bytes = self._read_chunk(texts, rows, hook, max_null_bytes, find_first)
            chunks.append(columns)
        return _join_chunks(chunks)

    def read_leniently(
        self, texts: Sequence[bytes], hook: RowHook | None = None, max_null_bytes: float = math.inf
    ) -> tuple[list[pa.Array], dict[int, str]]:
        """Works like `read`, but leaves out whatever does not fit. All columns must be nullable.

        An unknown field is omitted, and a field with an invalid value is null. A struct is null if a required field of
        it is, and a list or a map is null if one of its items is invalid. A text that is not an object has no fields.

        Args:
            texts: One text for each row.
            hook: Changes each parsed object in place. If it raises `InvalidJson`, the object is used as it is then.
            max_null_bytes: The memory that nulls may take.

        Returns:
            The columns, and the first reason for each row from which something was left out.

        Raises:
            RecordTooLarge: The nulls exceed `max_null_bytes`.
        """
        chunks = []
        budget = _NullBudget(max_null_bytes)
        rescue = _Rescue(max_null_bytes)
        for rows in _chunks(texts):
            objects = rescue.parse(texts[rows.start : rows.stop], rows)
            for row, parsed in zip(rows, objects, strict=True) if hook is not None else ():
                try:
                    hook(row, parsed)  # type: ignore[misc]
                except InvalidJson as error:
                    rescue.note(row, error.path, error.summary)
            self._row.rescue_fields(objects, list(rows), (), rescue)
            chunks.append(self._row.read_fields(objects, budget))
        return _join_chunks(chunks), rescue.reasons

    def write(self, columns: Sequence[pa.Array]) -> list[dict[str, Any]]:
        """Returns the rows as objects for `encode_json`."""
        return self._row.write_fields(columns)

    def describe(self) -> FieldLayout | None:
        """Returns the form of the rows for the extension, or None if a column has a type that it cannot convert."""
        return self._row.describe()

    def conversion_sizes(self, columns: Sequence[pa.Array]) -> Sizes:
        """Returns about how many bytes each row takes as Python objects and as text. Its stored size is no limit."""
        own_size = _CONTAINER_BYTES + sum(map(_field_bytes, self._row.names))
        return row_sizes(columns, _conversion_size, _CONVERSION_BYTES_PER_BYTE) + own_size

    def names_size(self, columns: Sequence[pa.Array]) -> int:
        """Returns about how many bytes the field names take in the JSON. The size of the columns does not limit it."""
        return sum(_names_size(name, column) for name, column in zip(self._row.names, columns, strict=True))

    def _read_chunk(
        self, texts: Sequence[bytes], rows: range, hook: RowHook | None, max_null_bytes: float, find_first: bool
    ) -> tuple[list[pa.Array], float]:
        """Returns the columns of some rows, and the memory that remains for nulls."""

        def convert(part: range, parse: Callable[[bytes], Any]) -> tuple[list[pa.Array], float]:
            objects = _parse(texts[part.start : part.stop], parse)
            if hook is not None:
                objects = list(map(hook, part, objects))
            if set(map(type, objects)) - {dict}:
                raise InvalidJson(_NOT_AN_OBJECT)
            budget = _NullBudget(max_null_bytes)
            return self._row.read_fields(objects, budget), budget.remaining

        failure = None
        try:
            for parse in self._parsers:
                try:
                    return convert(rows, parse)
                except InvalidJson as error:
                    failure = error
            # The conversion works column by column, so a binary search has to find the first invalid row.
            while find_first and len(rows) > 1:
                first_half = rows[: len(rows) // 2]
                try:
                    convert(first_half, _parse_with_decimals)
                    rows = rows[len(first_half) :]
                except InvalidJson as error:
                    rows = first_half
                    failure = error
            assert failure is not None
            failure.index = rows.start
            raise failure
        finally:
            del failure  # Its traceback refers to this frame, so the rows would stay in a reference cycle.


def _join_chunks(chunks: list[list[pa.Array]]) -> list[pa.Array]:
    return chunks[0] if len(chunks) == 1 else [pa.concat_arrays(parts) for parts in zip(*chunks, strict=True)]


def is_unchecked(reason: str) -> bool:
    """Returns whether a reason from `read_leniently` is for a value that was left out unchecked, and may be valid."""
    return reason.endswith(f"{_UNCHECKED}.")


def is_json(text: str) -> bool:
    """Returns whether a text is one valid JSON value."""
    try:
        _check_syntax(text)
    except ValueError, RecursionError:
        return False
    return True


def parse_object(text: bytes) -> dict[str, Any]:
    """Parses one JSON object as `JsonRows.read` does. A number with a fraction or an exponent becomes a `Decimal`.

    Raises:
        InvalidJson: No schema accepts the text.
    """
    (value,) = _parse([text], _parse_with_decimals)
    if type(value) is not dict:
        raise InvalidJson("The value is not a JSON object")
    return value


def json_values(array: pa.Array) -> list[Any]:
    """Returns the JSON form of each value in an array of a storage type, for `encode_json`."""
    return _form(ColumnType(pa.field("", array.type))).write(array)


def bytes_to_json(value: bytes) -> str | dict[str, bytes]:
    """Returns the JSON form of bytes, for `encode_json`."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"base64": value}  # msgspec encodes bytes as base64.


def _field_bytes(name: str) -> int:
    return 32 + len(name)


def _conversion_size(kind: pa.DataType) -> float:
    """Is the `ValueSize` of a conversion to JSON."""
    types = pa.types
    if types.is_null(kind) or types.is_boolean(kind):
        return 14
    if types.is_integer(kind) or types.is_floating(kind):
        return 48
    if types.is_struct(kind):
        return _CONTAINER_BYTES + sum(map(_field_bytes, kind.names))
    return _CONTAINER_BYTES + (_CONVERSION_BYTES_PER_BYTE * kind.byte_width if types.is_fixed_size_binary(kind) else 0)


def _names_size(name: str | None, array: pa.Array) -> int:
    size = 0 if name is None else len(array) * (len(name) + len('"":null,'))
    if pa.types.is_struct(array.type):
        return size + sum(map(_names_size, array.type.names, children_of(array)))
    return size + (_names_size(None, children_of(array)[0]) if array.type.num_fields else 0)


def _chunks(texts: Sequence[bytes]) -> Iterator[range]:
    """Divides the rows into at least one range. A range has about `_CHUNK_BYTES` of text, or one larger row."""
    chunk_numbers = np.fromiter(map(len, texts), np.int64, len(texts)).cumsum() // _CHUNK_BYTES
    starts = np.flatnonzero(chunk_numbers[1:] != chunk_numbers[:-1]) + 1
    return (range(start, stop) for start, stop in pairwise([0, *starts.tolist(), len(texts)]))


def _parse(texts: Sequence[bytes], parse: Callable[[bytes], Any]) -> list[Any]:
    """Parses JSON texts. It rejects an object with a repeated name, because parsers disagree on which value applies."""
    unparsed = iter(texts)
    try:
        values = list(map(parse, unparsed))
        # msgspec keeps the last value for a name. The values then contain fewer colons than the texts, unless the texts
        # contain escaped colons. This check is much faster than a parser that reports every name.
        joined = b"".join(texts)
        if joined.count(b":") != encode_json(values).count(b":") or b"\\u003a" in joined or b"\\u003A" in joined:
            for text in texts:
                json.loads(text.decode(), object_pairs_hook=_reject_repeated_names, parse_int=str)
    except RecursionError:
        raise InvalidJson("The value is nested too deeply") from None
    except ArithmeticError:
        raise InvalidJson("The value contains a number that is out of range") from None
    except (msgspec.DecodeError, ValueError) as error:
        reason = explain_syntax_error(texts[-1 - length_hint(unparsed)], error)
        raise InvalidJson(
            f"The value is not one valid JSON object: {reason}", summary="The value is not valid JSON"
        ) from None
    return values


def _reject_repeated_names(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise InvalidJson("the name occurs twice in one object", Counter(n for n, _ in pairs).most_common(1)[0][0])


class _NullBudget:
    """The memory that the nulls of a batch may still take, in bytes."""

    def __init__(self, remaining: float) -> None:
        self.remaining = remaining

    def spend(self, size: int) -> None:
        self.remaining -= size
        if self.remaining < 0:
            raise RecordTooLarge("The null and missing fields of the batch take too much memory. Send smaller batches.")


class _Rescue:
    """The state of one lenient read.

    Attributes:
        reasons: The first reason for each row that does not fit.
        single_checks: The number of values that may still be checked one by one.
    """

    def __init__(self, max_null_bytes: float) -> None:
        self.reasons: dict[int, str] = {}
        self.single_checks = _MAX_SINGLE_CHECKS
        self.max_null_bytes = max_null_bytes

    def note(self, row: int, path: Sequence[str], reason: str) -> None:
        if row not in self.reasons:
            self.reasons[row] = _sentence(path, reason)

    def parse(self, texts: Sequence[bytes], rows: range) -> list[dict[str, Any]]:
        """Returns one object for each text. It is empty if the text is not an object."""
        try:
            values = _parse(texts, _parse_with_decimals)
        except InvalidJson:
            values = list(map(self._parse_one, texts, rows))
        for position, value in enumerate(values):
            if type(value) is not dict:
                self.note(rows[position], (), _NOT_AN_OBJECT)
                values[position] = {}
        return values

    def _parse_one(self, text: bytes, row: int) -> Any:
        try:
            return _parse([text], _parse_with_decimals)[0]
        except InvalidJson as error:
            self.note(row, error.path, error.summary)
            return {}


class _Form(ABC):
    """The JSON form of one type. The subclasses never see nulls.

    Attributes:
        null_size: The approximate memory that a null takes, in bytes.
    """

    def __init__(self, column: ColumnType) -> None:
        self.column = column
        self.type = column.storage
        self.null_size = 8

    def read(self, values: list[Any], budget: _NullBudget) -> pa.Array:
        """Converts parsed JSON values to an array of the storage type."""
        classes = set(map(type, values))
        if type(None) not in classes:
            return self.read_present(values, classes, budget)
        if not self.column.field.nullable:
            raise InvalidJson(NULL_IN_REQUIRED_FIELD)
        present = [value for value in values if value is not None]
        budget.spend((len(values) - len(present)) * self.null_size)
        array = self.read_present(present, classes - {type(None)}, budget)
        is_valid = np.array([value is not None for value in values], np.bool_)
        buffers = [to_bitmap(is_valid), pa.py_buffer(is_valid.cumsum(dtype=np.int64) - 1)]
        return array.take(pa.Array.from_buffers(pa.int64(), len(values), buffers))

    def write(self, array: pa.Array) -> list[Any]:
        """Converts an array of the storage type to values for `encode_json`."""
        if array.null_count == len(array):
            return [None] * len(array)
        if len(array) > _CHUNK_VALUES:
            values = []
            for start in range(0, len(array), _CHUNK_VALUES):
                values += self.write(array.slice(start, _CHUNK_VALUES))
            return values
        if not array.null_count:
            return self.write_present(array)
        present = iter(self.write_present(copy_unsafe_slices(array).drop_null()))
        return [next(present) if is_valid else None for is_valid in validity(array).tolist()]

    def rescue(self, values: list[Any], rows: list[int], path: tuple[str, ...], rescue: _Rescue) -> set[int]:
        """Removes what does not fit from inside parsed values, and returns the positions of those that still do not.

        Args:
            values: The values, which can be null.
            rows: The row that contains each value.
            path: The names of the fields that contain the values.
            rescue: Receives the reasons.
        """
        misfits = set()
        present = []
        for position, value in enumerate(values):
            if value is not None:
                present.append(position)
            elif not self.column.field.nullable:
                rescue.note(rows[position], path, NULL_IN_REQUIRED_FIELD)
                misfits.add(position)
        found = self.rescue_present([values[at] for at in present], [rows[at] for at in present], path, rescue)
        return misfits | {present[position] for position in found}

    def rescue_present(self, values: list[Any], rows: list[int], path: tuple[str, ...], rescue: _Rescue) -> set[int]:
        """Is `rescue` for values other than null. A type without fields keeps or loses each value as a whole."""

        def problem(start: int, stop: int) -> tuple[list[str], str] | None:
            """Returns the path and the summary of the first invalid value in a range, or None."""
            part = values[start:stop]
            try:
                self.read_present(part, set(map(type, part)), _NullBudget(rescue.max_null_bytes))
            except InvalidJson as error:
                return [*path, *error.path], error.summary
            return None

        misfits: set[int] = set()
        if not values or problem(0, len(values)) is None:
            return misfits
        for start in range(0, len(values), _RESCUE_BLOCK):
            block = range(start, min(len(values), start + _RESCUE_BLOCK))
            for position in block if problem(block.start, block.stop) else ():
                rescue.single_checks -= 1
                if rescue.single_checks < 0:
                    rescue.note(rows[position], path, _UNCHECKED)
                    misfits.add(position)
                elif (found := problem(position, position + 1)) is not None:
                    rescue.note(rows[position], *found)
                    misfits.add(position)
        return misfits

    def rescue_items(
        self, item: _Form, groups: dict[int, list[Any]], rows: list[int], path: tuple[str, ...], rescue: _Rescue
    ) -> set[int]:
        """Rescues the items of the containers at some positions, and returns the positions with an invalid item."""
        owners = [position for position, items in groups.items() for _ in items]
        items = list(chain.from_iterable(groups.values()))
        return {owners[at] for at in item.rescue(items, [rows[owner] for owner in owners], path, rescue)}

    def split_by_shape(
        self, values: list[Any], rows: list[int], path: tuple[str, ...], rescue: _Rescue, unpack: Callable[[Any], Any]
    ) -> tuple[dict[int, Any], set[int]]:
        """Returns the result of `unpack` by position, and the positions for which it raises `ValueError`."""
        unpacked = {}
        misfits = set()
        for position, value in enumerate(values):
            try:
                unpacked[position] = unpack(value)
            except ValueError as error:
                rescue.note(rows[position], path, self.summary(str(error)))
                misfits.add(position)
        return unpacked, misfits

    @abstractmethod
    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        """Converts values other than null. `classes` is the set of their Python types."""

    @abstractmethod
    def write_present(self, array: pa.Array) -> list[Any]:
        """Converts an array without nulls."""

    def describe(self) -> FieldLayout | None:
        """Returns this form for the extension, or None if the extension cannot convert it."""
        return self.described()

    def described(self, *children: FieldLayout | None, **changes: Any) -> FieldLayout | None:
        """Returns the description of the storage type with some changes, or None if the extension lacks a form."""
        field = describe_field(self.column.storage_field)
        if None in children or field.kind == FieldKind.OPAQUE:
            return None
        return msgspec.structs.replace(field, null_size=self.null_size, children=children, **changes)

    def each(self, convert: Callable[[Any], Any], values: list[Any]) -> list[Any]:
        """Applies a function that raises `ValueError` or `ArithmeticError` for an invalid value."""
        results: list[Any] = []
        try:
            for value in values:
                results.append(convert(value))
        except (ValueError, ArithmeticError) as error:
            reason = str(error) if isinstance(error, ValueError) else "it is out of range"
            raise self.invalid(values[len(results)], reason) from None
        return results

    def expect(self, expected: type, description: str, values: list[Any], classes: set[type]) -> None:
        """Requires that all values have one Python type."""
        if classes - {expected}:
            raise self.invalid(next(v for v in values if type(v) is not expected), f"expected {description}")

    def invalid(self, value: Any, reason: str) -> InvalidJson:
        shown = str(value) if isinstance(value, Decimal) else reprlib.repr(value)
        return InvalidJson(f"{shown:.80} is not a valid {self.type_text} ({reason:.200})", summary=self.summary(reason))

    def summary(self, reason: str) -> str:
        return f"the value is not a valid {self.type_text} ({reason:.200})"

    @cached_property
    def type_text(self) -> str:
        return f"{self.column!s:.200}"

    def from_data(self, count: int, data: Any) -> pa.Array:
        """Returns an array of a fixed-width type with the given memory."""
        return pa.Array.from_buffers(self.type, count, [None, pa.py_buffer(data)])


def _form(column: ColumnType, parses_text: bool = True) -> _Form:
    types = pa.types
    kind = column.storage
    if column.extension == UUID:
        return _Uuid(column)
    if column.is_json:
        return _Json(column)
    if column.tensor is not None:
        return _RaggedTensor(column, column.children) if column.tensor.shape is None else _FixedTensor(column)
    if types.is_struct(kind):
        return _Struct(column, column.children, parses_text)
    if types.is_map(kind):
        return _Map(column, parses_text)
    if is_list(kind):
        return _List(column, parses_text)
    if not parses_text and (types.is_integer(kind) or types.is_decimal(kind)):
        return _NumberWithoutText(_form(column))
    forms: list[tuple[Callable[[pa.DataType], bool], Callable[[ColumnType], _Form]]] = [
        (types.is_null, _Null),
        (types.is_boolean, _Boolean),
        (types.is_integer, _Integer),
        (types.is_floating, _Float),
        (types.is_decimal, _Decimal),
        (types.is_string, _String),
        (types.is_large_string, _String),
        (is_text_or_bytes, _Binary),
        (types.is_date, _Date),
        (types.is_time, _Time),
        (types.is_timestamp, _Timestamp),
        (types.is_duration, _Duration),
        (types.is_interval, _Interval),
    ]
    return next(form for matches, form in forms if matches(kind))(column)


# Numbers


class _Null(_Form):
    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        self.expect(type(None), "null", values, classes)
        return pa.nulls(0)

    def write_present(self, array: pa.Array) -> list[Any]:
        return [None] * len(array)


class _Boolean(_Form):
    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        self.expect(bool, "true or false", values, classes)
        return self.from_data(len(values), to_bitmap(np.array(values, np.bool_)))

    def write_present(self, array: pa.Array) -> list[Any]:
        return fixed_width_values(array.cast(pa.uint8()), np.dtype(np.bool_)).tolist()


class _Integer(_Form):
    """An integer type, and the base class of the types that are stored as integers."""

    def __init__(self, column: ColumnType) -> None:
        super().__init__(column)
        self.dtype = np.dtype(f"{'u' if pa.types.is_unsigned_integer(self.type) else 'i'}{self.type.byte_width}")

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        numbers = self.each(self._to_integer, values) if classes - {int} else values
        try:
            stored = np.array(numbers, self.dtype)
        except OverflowError:
            limits = np.iinfo(self.dtype)
            index = next(i for i, number in enumerate(numbers) if not limits.min <= number <= limits.max)
            raise self.invalid(values[index], "it is out of range") from None
        self.check(stored, values)
        return self.from_data(len(values), stored)

    def write_present(self, array: pa.Array) -> list[Any]:
        return self.format(fixed_width_values(array, self.dtype))

    def _to_integer(self, value: Any) -> int:
        if type(value) is str:
            return self.parse(value)
        if type(value) is int:
            return value
        if type(value) is not Decimal or value != value.to_integral_value():
            raise ValueError("expected an integer or a string")
        if value and value.adjusted() > 20:  # The exponent can be so large that `int` would not finish.
            raise OverflowError
        return int(value)

    def parse(self, text: str) -> int:
        """Returns the stored integer for a string."""
        if not _INTEGER.fullmatch(text):
            raise ValueError("expected an integer")
        return int(text)

    def check(self, stored: npt.NDArray[Any], values: list[Any]) -> None:
        """Rejects integers that the type does not allow."""

    def check_unit(self, stored: npt.NDArray[Any], values: list[Any], unit: str) -> None:
        """Rejects a number that is a recent time in a coarser unit. A string names its time, so it is accepted."""
        for index in np.flatnonzero(has_wrong_unit(stored, unit)).tolist():
            if type(values[index]) is not str and (wrong := find_wrong_unit(int(stored[index]), unit)):
                advice = f"multiply it by {wrong.factor}, or send the time as ISO 8601 text"
                raise self.invalid(values[index], f"{wrong.reason}; {advice}")

    def format(self, stored: npt.NDArray[Any]) -> list[Any]:
        """Returns the JSON values for stored integers."""
        return stored.tolist()


class _Float(_Form):
    def __init__(self, column: ColumnType) -> None:
        super().__init__(column)
        self._dtype = np.dtype(f"f{self.type.byte_width}")

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        wide = np.array(self.each(_to_float, values) if classes - {float} else values, np.float64)
        if self._dtype == wide.dtype:
            return self.from_data(len(values), wide)
        with np.errstate(over="ignore"):
            stored = wide.astype(self._dtype)
        if (overflows := np.isinf(stored) & np.isfinite(wide)).any():
            raise self.invalid(values[overflows.argmax()], "it is out of range")
        return self.from_data(len(values), stored)

    def write_present(self, array: pa.Array) -> list[Any]:
        numbers = fixed_width_values(array, self._dtype)
        if self._dtype != np.float64:
            # Write the float32 0.1 as 0.1, not as 0.10000000149011612. For a few numbers, the short form would be read
            # back as another float32, because it is rounded twice.
            short = array.cast(pa.float32()).cast(pa.string()).cast(pa.float64())
            candidates = fixed_width_values(short, np.dtype(np.float64))
            with np.errstate(invalid="ignore"):
                numbers = np.where(candidates.astype(self._dtype) == numbers, candidates, numbers)
        values = numbers.tolist()
        for index in np.flatnonzero(~np.isfinite(numbers)).tolist():
            values[index] = json.dumps(values[index])
        return values


def _to_float(value: Any) -> float:
    if type(value) is float:
        return value
    if type(value) is str and value in _NON_FINITE:
        return _NON_FINITE[value]
    if type(value) is not int and type(value) is not Decimal:
        raise ValueError('expected a number, "NaN", "Infinity" or "-Infinity"')
    number = float(value)
    if math.isinf(number):
        raise OverflowError
    # JavaScript and Go write a large float as an integer, with its shortest digits followed by zeros.
    if type(value) is int and number != value and Decimal(repr(number)) != value:
        raise ValueError("a float cannot hold all digits of this integer")
    return number


class _Decimal(_Form):
    def __init__(self, column: ColumnType) -> None:
        super().__init__(column)
        self._precision = self.type.precision
        self._scale = self.type.scale
        self._width = self.type.byte_width
        self.null_size = max(8, self._width)

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        # An operation changes the flags of its context, so threads cannot share one.
        context = decimal.Context(self._precision, None, decimal.MIN_EMIN, decimal.MAX_EMAX, traps=[])
        step = Decimal(f"1e{-self._scale}")

        def to_bytes(value: Any) -> bytes:
            if type(value) not in (int, Decimal) and not (type(value) is str and _NUMBER.fullmatch(value)):
                raise ValueError("expected a number")
            number = Decimal(value)
            quantized = context.quantize(number, step)
            if quantized != number:
                raise ValueError("it has too many digits")
            return int(context.scaleb(quantized, self._scale)).to_bytes(self._width, "little", signed=True)

        return self.from_data(len(values), b"".join(self.each(to_bytes, values)))

    def write_present(self, array: pa.Array) -> list[Any]:
        stored = fixed_width_values(array, np.dtype(f"V{self._width}")).tolist()
        style = "f" if 0 <= self._scale <= self._precision else ""
        return [format(Decimal(f"{int.from_bytes(n, 'little', signed=True)}e{-self._scale}"), style) for n in stored]


class _NumberWithoutText(_Form):
    """An integer or a decimal type that rejects the strings which its usual form accepts."""

    def __init__(self, number: _Form) -> None:
        super().__init__(number.column)
        self._number = number
        self.null_size = number.null_size

    def describe(self) -> FieldLayout | None:
        return None

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        if str in classes:
            raise self.invalid(next(value for value in values if type(value) is str), "expected a number")
        return self._number.read_present(values, classes, budget)

    def write_present(self, array: pa.Array) -> list[Any]:
        return self._number.write_present(array)


# Strings and bytes


def _string_array(values: list[str]) -> pa.Array:
    return binary_array(list(map(str.encode, values))).view(pa.string())


class _String(_Form):
    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        self.expect(str, "a string", values, classes)
        array = _string_array(values)
        return array if array.type == self.type else array.cast(self.type)

    def write_present(self, array: pa.Array) -> list[Any]:
        return array.to_pylist()


class _Json(_String):
    """Any JSON value, which is stored as compact text. Its numbers keep all of their digits."""

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        try:
            array = binary_array(list(map(_encode_with_decimals, values))).view(pa.string())
        except RecursionError:
            raise InvalidJson("the value is nested too deeply") from None
        return array if array.type == self.type else array.cast(self.type)

    def write_present(self, array: pa.Array) -> list[Any]:
        # The leader does not check the texts of native producers. Unchecked, one could add fields to its record. A line
        # break in valid JSON is whitespace, and would break the formats that have one record on each line.
        return [
            msgspec.Raw(text.replace("\n", " ").replace("\r", " ")) if is_json(text) else text
            for text in array.to_pylist()
        ]

    def describe(self) -> FieldLayout | None:
        return self.described(kind=FieldKind.JSON)


class _Binary(_Form):
    """A binary type. It also accepts Python's bytes, with which a `RowHook` can fill a field."""

    def __init__(self, column: ColumnType) -> None:
        super().__init__(column)
        self._size = self.type.byte_width if pa.types.is_fixed_size_binary(self.type) else None
        self.null_size = max(8, self._size or 0)

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        contents = self.each(self._to_bytes, values)
        if self._size is None:
            return binary_array(contents).cast(self.type)
        return self.from_data(len(values), b"".join(contents))

    def write_present(self, array: pa.Array) -> list[Any]:
        return list(map(bytes_to_json, array.to_pylist()))

    def _to_bytes(self, value: Any) -> bytes:
        content = value if type(value) is bytes else self.parse(value)
        if self._size is not None and len(content) != self._size:
            raise ValueError(f"expected {self._size} bytes, not {len(content)}")
        return content

    def parse(self, value: Any) -> bytes:
        if type(value) is str:
            return value.encode()
        if type(value) is dict and len(value) == 1 and type(value.get("base64")) is str:
            return base64.b64decode(value["base64"], validate=True)
        raise ValueError('expected a string or {"base64": "..."}')


class _Uuid(_Binary):
    def parse(self, value: Any) -> bytes:
        if type(value) is not str:
            raise ValueError("expected a string")
        return uuid.UUID(value).bytes

    def write_present(self, array: pa.Array) -> list[Any]:
        return [str(uuid.UUID(bytes=content)) for content in array.to_pylist()]

    def describe(self) -> FieldLayout | None:
        return self.described(kind=FieldKind.UUID)


# Dates and times


class _Date(_Integer):
    def __init__(self, column: ColumnType) -> None:
        super().__init__(column)
        self._per_day = 1 if pa.types.is_date32(self.type) else _SECONDS_PER_DAY * 1000

    def parse(self, text: str) -> int:
        return (date.fromisoformat(text) - _EPOCH.date()).days * self._per_day

    def check(self, stored: npt.NDArray[Any], values: list[Any]) -> None:
        if pa.types.is_date64(self.type):
            self.check_unit(stored, values, "ms")
        if (remainders := stored % self._per_day).any():
            raise self.invalid(values[remainders.argmax()], "it includes a time of day")

    def format(self, stored: npt.NDArray[Any]) -> list[Any]:
        days = stored // self._per_day
        return _format_moments(days.astype("M8[D]"), days, stored, "naive")


class _WithUnit(_Integer):
    """A type that counts seconds, milliseconds, microseconds or nanoseconds."""

    def __init__(self, column: ColumnType) -> None:
        super().__init__(column)
        self.unit = self.type.unit
        self.digits = FRACTION_DIGITS[self.unit]
        self.per_second: int = 10**self.digits

    def fraction(self, digits: str | None) -> int:
        """Converts the digits after the decimal point of the seconds to the type's unit."""
        if digits is None:
            return 0
        if digits[self.digits :].strip("0"):
            raise ValueError(f"it is more precise than the unit {self.unit}")
        return int(digits[: self.digits].ljust(self.digits, "0") or 0)


class _Timestamp(_WithUnit):
    def __init__(self, column: ColumnType) -> None:
        super().__init__(column)
        self._has_zone = self.type.tz is not None
        fraction = rf"(?:\.\d{{1,{self.digits}}})?" if self.digits else ""
        zone = r"(?:Z|[-+][01]\d:[0-5]\d)" if self._has_zone else ""
        self._common_form = re.compile(rf"(?>(?:19|20)\d\d-\d\d-\d\dT[\d:]{{8}}{fraction}{zone}\n)*+", re.ASCII)

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        # Arrow parses the common form ten times faster. For other forms, its rules differ from those of `parse`.
        if classes == {str} and self._common_form.fullmatch("\n".join(values) + "\n"):
            with suppress(pa.ArrowInvalid):  # `parse` then reports the invalid value.
                return _string_array(values).cast(self.type)
        return super().read_present(values, classes, budget)

    def parse(self, text: str) -> int:
        match = _TIMESTAMP.fullmatch(text)
        if match is None:
            raise ValueError("expected a time such as 2026-01-31T12:00:00Z")
        fraction, zone = match.group(4, 5)
        if zone and not self._has_zone:
            raise ValueError("it has a time zone, but the column has none")
        elapsed = datetime.fromisoformat(text.upper()) - (_EPOCH_UTC if zone else _EPOCH)
        return (elapsed.days * _SECONDS_PER_DAY + elapsed.seconds) * self.per_second + self.fraction(fraction)

    def check(self, stored: npt.NDArray[Any], values: list[Any]) -> None:
        self.check_unit(stored, values, self.unit)

    def format(self, stored: npt.NDArray[Any]) -> list[Any]:
        days = stored // (_SECONDS_PER_DAY * self.per_second)
        return _format_moments(stored.view(f"M8[{self.unit}]"), days, stored, "UTC" if self._has_zone else "naive")


def _format_moments(
    moments: npt.NDArray[Any], days: npt.NDArray[Any], stored: npt.NDArray[Any], zone: Any
) -> list[Any]:
    """Returns ISO 8601 strings, and the stored integers for the moments that have no such string."""
    is_distant = (days < _FIRST_DAY) | (days > _LAST_DAY) | np.isnat(moments)
    values = np.datetime_as_string(np.where(is_distant, np.zeros_like(moments), moments), timezone=zone).tolist()
    for index in np.flatnonzero(is_distant).tolist():
        values[index] = int(stored[index])
    return values


class _Time(_WithUnit):
    def parse(self, text: str) -> int:
        match = _TIME.fullmatch(text)
        if match is None:
            raise ValueError("expected a time of day such as 12:00:00")
        clock = time.fromisoformat(text)
        return (clock.hour * 3600 + clock.minute * 60 + clock.second) * self.per_second + self.fraction(match[3])

    def check(self, stored: npt.NDArray[Any], values: list[Any]) -> None:
        if (is_outside := (stored < 0) | (stored >= _SECONDS_PER_DAY * self.per_second)).any():
            raise self.invalid(values[is_outside.argmax()], "it is not a time of day")

    def format(self, stored: npt.NDArray[Any]) -> list[Any]:
        moments = np.datetime_as_string(stored.astype(f"M8[{self.unit}]")).tolist()
        return [moment.partition("T")[2] for moment in moments]


class _Duration(_WithUnit):
    def parse(self, text: str) -> int:
        match = _DURATION.fullmatch(text)
        if match is None:
            raise ValueError("expected a duration such as PT1.5S")
        days, hours, minutes, seconds = (int(part or 0) for part in match.group(2, 3, 4, 5))
        # Java writes a sign before each part instead of before the whole duration.
        fraction = self.fraction(match[6]) * (-1 if (match[5] or "").startswith("-") else 1)
        total = (((days * 24 + hours) * 60 + minutes) * 60 + seconds) * self.per_second + fraction
        return -total if match[1] == "-" else total

    def format(self, stored: npt.NDArray[Any]) -> list[Any]:
        return list(map(self._to_text, stored.tolist()))

    def _to_text(self, count: int) -> str:
        seconds, fraction = divmod(abs(count), self.per_second)
        decimals = f".{fraction:0{self.digits}}".rstrip("0") if fraction else ""
        return f"{'-' if count < 0 else ''}PT{seconds}{decimals}S"


class _Interval(_Form):
    def __init__(self, column: ColumnType) -> None:
        super().__init__(column)
        self._layout, self._parts = _INTERVAL_LAYOUTS[self.type.byte_width]
        self.null_size = self._layout.size

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        return self.from_data(len(values), b"".join(self.each(self._to_bytes, values)))

    def write_present(self, array: pa.Array) -> list[Any]:
        return list(self._layout.iter_unpack(fixed_width_values(array, np.dtype(f"V{self._layout.size}")).tobytes()))

    def _to_bytes(self, value: Any) -> bytes:
        if type(value) is not list or list(map(type, value)) != [int] * len(self._parts):
            raise ValueError(f"expected [{', '.join(self._parts)}]")
        try:
            return self._layout.pack(*value)
        except struct.error:
            raise OverflowError from None


# Nested types


class _Struct(_Form):
    def __init__(self, column: ColumnType, fields: Sequence[ColumnType], parses_text: bool = True) -> None:
        super().__init__(column)
        self.names = [field.field.name for field in fields]
        self._forms = [_form(field, parses_text) for field in fields]
        self.null_size += sum(form.null_size for form in self._forms)

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        self.expect(dict, "an object", values, classes)
        return pa.Array.from_buffers(self.type, len(values), [None], children=self.read_fields(values, budget))

    def write_present(self, array: pa.Array) -> list[Any]:
        return self.write_fields(children_of(array)) if self._forms else [{}] * len(array)

    def describe(self) -> FieldLayout | None:
        return self.described(*(form.describe() for form in self._forms))

    def read_fields(self, objects: list[dict[str, Any]], budget: _NullBudget) -> list[pa.Array]:
        if unknown := set().union(*objects).difference(self.names):
            name = min(unknown)
            similar = closest_name(name, self.names, cutoff=0.5)
            hint = f"the closest is {similar!r}" if similar else f"it has {', '.join(self.names[:20])}"
            raise InvalidJson(f"{UNKNOWN_FIELD} ({hint:.400})", name)
        arrays = []
        for name, form in zip(self.names, self._forms, strict=True):
            try:
                arrays.append(form.read(list(map(dict.get, objects, repeat(name))), budget))
            except InvalidJson as error:
                error.path.insert(0, name)
                raise
        return arrays

    def rescue_present(self, values: list[Any], rows: list[int], path: tuple[str, ...], rescue: _Rescue) -> set[int]:
        if self.column.tensor is not None:
            return super().rescue_present(values, rows, path, rescue)
        objects, misfits = self.split_by_shape(values, rows, path, rescue, _as_object)
        positions = list(objects)
        found = self.rescue_fields(list(objects.values()), [rows[at] for at in positions], path, rescue)
        return misfits | {positions[at] for at in found}

    def rescue_fields(
        self, objects: list[dict[str, Any]], rows: list[int], path: tuple[str, ...], rescue: _Rescue
    ) -> set[int]:
        """Removes unknown and invalid fields, and returns the positions of the objects that lack a required one."""
        known = set(self.names)
        for row, fields in zip(rows, objects, strict=True):
            for name in sorted(fields.keys() - known):
                rescue.note(row, [*path, name], UNKNOWN_FIELD)
                del fields[name]
        misfits = set()
        used = set().union(*objects)
        for name, form in zip(self.names, self._forms, strict=True):
            if name in used or not form.column.field.nullable:
                found = form.rescue(list(map(dict.get, objects, repeat(name))), rows, (*path, name), rescue)
                for position in found:
                    objects[position][name] = None
                misfits |= set() if form.column.field.nullable else found
        return misfits

    def write_fields(self, arrays: Sequence[pa.Array]) -> list[dict[str, Any]]:
        columns = [form.write(array) for form, array in zip(self._forms, arrays, strict=True)]
        return list(map(dict, map(zip, repeat(self.names), zip(*columns, strict=True))))


def _as_object(value: Any) -> Any:
    if type(value) is not dict:
        raise ValueError("expected an object")
    return value


class _RaggedTensor(_Struct):
    """A tensor of variable shape, in the form of its storage. Nested arrays could not express every empty shape."""

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        return _checked_tensors(super().read_present(values, classes, budget), self.column)

    def describe(self) -> FieldLayout | None:
        return None


def _checked_tensors(array: pa.Array, column: ColumnType) -> pa.Array:
    try:
        column.check_tensors(array)
    except ValueError as error:
        raise InvalidJson(str(error)) from None
    return array


def _list_array(kind: pa.DataType, lengths: list[int], items: pa.Array) -> pa.Array:
    """Returns a list or map array without nulls."""
    buffers = [None]
    if not pa.types.is_fixed_size_list(kind):
        buffers.append(pa.py_buffer(np.cumsum([0, *lengths], dtype=np.int64 if pa.types.is_large_list(kind) else "i4")))
    return pa.Array.from_buffers(kind, len(lengths), buffers, children=[items])


def _split_items(array: pa.Array, items: list[Any]) -> list[list[Any]]:
    """Divides the converted items of a list or map array into its rows."""
    offsets = value_offsets(array)
    return [items[start:end] for start, end in pairwise((offsets - offsets[0]).tolist())]


class _List(_Form):
    def __init__(self, column: ColumnType, parses_text: bool = True) -> None:
        super().__init__(column)
        self.item = _form(column.children[0], parses_text)
        self._size = getattr(self.type, "list_size", None)
        if self._size is not None:
            item_type = self.item.type
            is_number = pa.types.is_integer(item_type) or pa.types.is_floating(item_type)
            self.null_size += self._size * (item_type.byte_width if is_number else self.item.null_size)

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        items = self.item.read(self.concatenate(values, self._size), budget)
        return _list_array(self.type, list(map(len, values)), items)

    def write_present(self, array: pa.Array) -> list[Any]:
        return _split_items(array, self.item.write(children_of(array)[0]))

    def describe(self) -> FieldLayout | None:
        return self.described(self.item.describe())

    def rescue_present(self, values: list[Any], rows: list[int], path: tuple[str, ...], rescue: _Rescue) -> set[int]:
        if self.column.tensor is not None:
            return super().rescue_present(values, rows, path, rescue)
        lists, misfits = self.split_by_shape(values, rows, path, rescue, self._as_list)
        return misfits | self.rescue_items(self.item, lists, rows, path, rescue)

    def _as_list(self, value: Any) -> Any:
        if type(value) is not list or self._size not in (None, len(value)):
            raise ValueError("expected an array" if self._size is None else f"expected an array of {self._size} items")
        return value

    def concatenate(self, lists: list[Any], size: int | None) -> list[Any]:
        """Returns the items of JSON arrays, each of which must have `size` items unless that is None."""
        self.expect(list, "an array", lists, set(map(type, lists)))
        if size is not None and (wrong := set(map(len, lists)) - {size}):
            value = next(value for value in lists if len(value) in wrong)
            raise self.invalid(value, f"expected {size} items, not {len(value)}")
        return list(chain.from_iterable(lists))


class _FixedTensor(_List):
    """A tensor of fixed shape, as nested arrays. A tensor without items is an empty array."""

    def __init__(self, column: ColumnType) -> None:
        super().__init__(column)
        tensor = column.tensor
        assert tensor is not None and tensor.shape is not None and tensor.value_shape is not None
        self._count = math.prod(tensor.shape)
        self._stored_shape = tensor.shape
        self._shape = tensor.value_shape
        self._axes = (0, *(axis + 1 for axis in tensor.axes))

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        items = values
        for size in self._shape if self._count else (0,):
            items = self.concatenate(items, size)
        if items and list(self._axes) != sorted(self._axes):
            tensors = np.fromiter(items, object, len(items)).reshape(-1, *self._shape)
            items = tensors.transpose(np.argsort(self._axes).tolist()).ravel().tolist()
        array = _list_array(self.type, [self._count] * len(values), self.item.read(items, budget))
        return _checked_tensors(array, self.column)

    def write_present(self, array: pa.Array) -> list[Any]:
        if not self._count:
            return [[]] * len(array)
        items = self.item.write(children_of(array)[0])
        return np.fromiter(items, object, len(items)).reshape(-1, *self._stored_shape).transpose(self._axes).tolist()

    def describe(self) -> FieldLayout | None:
        """Describes a vector of numbers, which is a list of a fixed length without nulls."""
        item = self.item.describe()
        if (
            len(self._shape) > 1
            or not self._count
            or item is None
            or item.kind not in (FieldKind.INTEGER, FieldKind.FLOAT)
        ):
            return None
        required_item = msgspec.structs.replace(item, nullable=False)
        return self.described(required_item, list_size=self._count)


class _Map(_Form):
    def __init__(self, column: ColumnType, parses_text: bool) -> None:
        super().__init__(column)
        key, item = column.children[0].children
        self._key = _form(key)
        self._item = _form(item, parses_text)

    def read_present(self, values: list[Any], classes: set[type], budget: _NullBudget) -> pa.Array:
        pairs = list(chain.from_iterable(self.each(_map_entries, values)))
        children = [self._key.read([key for key, _ in pairs], budget), self._item.read([v for _, v in pairs], budget)]
        entries = pa.Array.from_buffers(self.type.field(0).type, len(pairs), [None], children=children)
        return _list_array(self.type, list(map(len, values)), entries)

    def rescue_present(self, values: list[Any], rows: list[int], path: tuple[str, ...], rescue: _Rescue) -> set[int]:
        maps, misfits = self.split_by_shape(values, rows, path, rescue, _map_entries)
        for side, form in enumerate((self._key, self._item)):
            groups = {position: [pair[side] for pair in pairs] for position, pairs in maps.items()}
            misfits |= self.rescue_items(form, groups, rows, path, rescue)
        return misfits

    def write_present(self, array: pa.Array) -> list[Any]:
        keys, items = children_of(children_of(array)[0])
        maps = _split_items(array, list(zip(self._key.write(keys), self._item.write(items), strict=True)))
        if type(self._key) is not _String:
            return maps
        return [entries if len(entries := dict(pairs)) == len(pairs) else pairs for pairs in maps]

    def describe(self) -> FieldLayout | None:
        if type(self._key) is not _String:
            return None
        entries = self.described(self._key.describe(), self._item.describe(), kind=FieldKind.STRUCT, offset_width=0)
        return self.described(entries)


def _map_entries(value: Any) -> Any:
    if type(value) is dict:
        return value.items()
    if type(value) is list and all(type(pair) is list and len(pair) == 2 for pair in value):
        return value
    raise ValueError("expected an object, or an array of [key, value]")
