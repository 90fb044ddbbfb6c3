"""Proposes the types of fields from sample JSON objects.

A proposal accepts every sample and changes no value. All fields are optional. An integer is an `int64` and never a
time, and a string stays a string. A field whose samples do not determine one type becomes a JSON column. Each such
decision has a note, and each type has a text form, so that the user can edit the proposal.

The work is proportional to the size of the samples. The number of fields is limited here.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa

from rayqueue.common.format.json.json_columns import InvalidJson, parse_object
from rayqueue.common.format.schema.column_types import MAX_DEPTH
from rayqueue.common.format.schema.fields import SchemaField
from rayqueue.common.format.schema.schemas import MAX_COLUMNS
from rayqueue.common.format.schema.type_text import is_writable_name

# A nested object with more distinct keys probably uses them as data, such as user ids.
MAX_STRUCT_FIELDS = 100
# The limit for the nested fields of a whole proposal.
MAX_NESTED_FIELDS = 2_000

_ISO_TIME = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d\S{0,20})?", re.ASCII)
# The years 2001 to 2096 in seconds, milliseconds, microseconds and nanoseconds since the epoch.
_EPOCH_RANGES = {unit: range(10**9 * 1000**n, 4 * 10**9 * 1000**n) for n, unit in enumerate(("s", "ms", "us", "ns"))}
_INT64 = range(-(2**63), 2**63)
_KINDS = {bool: "booleans", int: "numbers", Decimal: "numbers", str: "strings", list: "arrays", dict: "objects"}


class Proposal(NamedTuple):
    """A proposed schema, with one note for each decision that the samples do not force."""

    schema: pa.Schema
    notes: list[str]


class ProposedField(NamedTuple):
    """A field that the samples have and a schema lacks.

    Attributes:
        path: The names from the column down to the field.
        samples: The number of samples that have the field.
    """

    path: tuple[str, ...]
    type: pa.DataType
    samples: int
    notes: list[str]


def infer_schema(samples: Iterable[bytes]) -> Proposal:
    """Returns a schema that accepts all samples, each of which is the text of a JSON object.

    Raises:
        InvalidJson: No schema accepts one of the samples. The error has its position.
    """
    survey = _Survey()
    for index, text in enumerate(samples):
        try:
            survey.add(parse_object(text))
            if survey.root.has_too_many_keys:
                raise InvalidJson(f"The samples have more than {MAX_COLUMNS} fields, which is the limit for a topic")
        except InvalidJson as error:
            error.index = index
            raise
    if not survey.root.fields:
        raise InvalidJson("The samples have no fields")
    notes: list[str] = []
    schema = pa.schema([(name, values.choose_type(name, notes)) for name, values in survey.root.fields.items()])
    return Proposal(schema, notes)


def propose_fields(root: SchemaField, samples: Sequence[bytes]) -> list[ProposedField]:
    """Returns the fields that a schema lacks for the samples, the most frequent first.

    Samples that are not JSON objects are ignored. The former names of fields are not proposed, because the schema
    accepts them already.
    """
    return sorted(_missing_fields(root, _survey_objects(samples).root, ()), key=lambda field: -field.samples)


def observed_type(samples: Sequence[bytes]) -> pa.DataType:
    """Returns a struct with the fields of those samples that are JSON objects.

    Unlike in a proposal, a field or an item that no sample has a value for has the null type. Integers that a decimal
    can hold have the type int64, which the caller widens.
    """
    fields = _survey_objects(samples).root.fields
    return pa.struct([(name, values.choose_type(name, [], keeps_null=True)) for name, values in fields.items()])


def _survey_objects(samples: Sequence[bytes]) -> _Survey:
    survey = _Survey()
    for text in samples:
        try:
            survey.add(parse_object(text))
        except InvalidJson:
            continue
    return survey


def _missing_fields(existing: SchemaField, values: _Values, path: tuple[str, ...]) -> Iterator[ProposedField]:
    if existing.is_list and values.items is not None:
        yield from _missing_fields(existing.children[0], values.items, path)
    if not existing.is_struct:
        return
    known = existing.fields_by_name
    for name, nested in values.fields.items():
        if name not in known:
            notes: list[str] = []
            kind = nested.choose_type(".".join((*path, name)), notes)
            yield ProposedField((*path, name), kind, nested.samples, notes)
        elif not known[name].dropped:
            yield from _missing_fields(known[name], nested, (*path, known[name].name))


class _Values:
    """What is known about the values at one position of the samples.

    Attributes:
        classes: The Python types of the values other than null.
        samples: The number of samples that have this position.
        last_sample: The number of the last sample that has it.
        fields: The values for each key of the objects.
        items: The values in the arrays, or None if all arrays are empty.
        fits_float: Whether a float64 holds all digits of each number.
        looks_like_time: Whether each string has the form of an ISO 8601 date or time.
    """

    def __init__(self) -> None:
        self.classes: set[type] = set()
        self.samples = self.last_sample = 0
        self.fields: dict[str, _Values] = {}
        self.items: _Values | None = None
        self.lowest_integer, self.highest_integer = _INT64.stop, _INT64.start
        self.fits_float = self.looks_like_time = True
        self.has_too_many_keys = self.is_too_deep = False

    def choose_type(self, path: str, notes: list[str], keeps_null: bool = False) -> pa.DataType:
        """Returns the type for the values, and appends the notes for this position and the nested ones.

        With `keeps_null`, a position without values has the null type instead of JSON, so that it can get a type later.
        Integers are then as `observed_type` describes them.
        """
        if keeps_null and not self.classes:
            return pa.null()
        if keeps_null and self.classes == {list} and self.items is None and not self.is_too_deep:
            return pa.list_(pa.null())
        if keeps_null and self.classes == {int} and max(-self.lowest_integer, self.highest_integer) < 10**38:
            return pa.int64()
        if reason := self._reason_for_json():
            notes.append(f"{path} is json, because {reason}.")
            return pa.json_()
        if dict in self.classes:
            return pa.struct(
                [(name, one.choose_type(f"{path}.{name}", notes, keeps_null)) for name, one in self.fields.items()]
            )
        if self.items is not None:
            return pa.list_(self.items.choose_type(f"{path}[]", notes, keeps_null))
        if Decimal in self.classes:
            if int in self.classes:
                notes.append(f"{path} is float64, because it has both integers and fractions.")
            return pa.float64()
        if int in self.classes:
            for unit, times in _EPOCH_RANGES.items():
                if self.lowest_integer in times and self.highest_integer in times:
                    notes.append(f"{path} is int64. If it is a Unix time, you can declare timestamp[{unit}, UTC].")
            return pa.int64()
        if str in self.classes and self.looks_like_time:
            notes.append(f"{path} is string. Its values look like ISO 8601, so you can declare a date or a timestamp.")
        return pa.string() if str in self.classes else pa.bool_()

    def _reason_for_json(self) -> str | None:
        kinds = sorted({_KINDS[one] for one in self.classes})
        if len(kinds) != 1:
            return f"it has {' and '.join(kinds)}" if kinds else "it is always null"
        if self.is_too_deep:
            return "it is nested too deeply"
        if self.has_too_many_keys:
            return "its objects have too many distinct keys"
        if not all(map(is_writable_name, self.fields)):
            return "its keys contain characters that the text of a type cannot have"
        if kinds[0] in ("objects", "arrays") and not self.fields and self.items is None:
            return f"its {kinds[0]} are always empty"
        if Decimal in self.classes:
            return None if self.fits_float else "a float64 cannot hold all digits of its numbers"
        if int in self.classes and not (self.lowest_integer in _INT64 and self.highest_integer in _INT64):
            return "its integers do not fit into an int64"
        return None


class _Survey:
    """Collects the `_Values` of all positions in the samples."""

    def __init__(self) -> None:
        self.root = _Values()
        self._samples = 0
        self._nested_fields = 0

    def add(self, sample: dict[str, Any]) -> None:
        self._samples += 1
        self._visit(self.root, sample, -1)

    def _visit(self, values: _Values, value: Any, depth: int) -> None:
        """Records one value. A column has the depth 0."""
        if values.last_sample != self._samples:
            values.samples += 1
            values.last_sample = self._samples
        if value is None:
            return
        kind = type(value)
        if kind is int and int not in values.classes:
            values.lowest_integer = values.highest_integer = value
        values.classes.add(kind)
        if kind is str:
            values.looks_like_time = values.looks_like_time and _ISO_TIME.fullmatch(value) is not None
        elif kind is int:
            values.lowest_integer = min(values.lowest_integer, value)
            values.highest_integer = max(values.highest_integer, value)
            values.fits_float = values.fits_float and value in _INT64 and float(value) == value
        elif kind is Decimal:
            values.fits_float = values.fits_float and _fits_float(value)
        elif kind is not bool and depth >= MAX_DEPTH:
            values.is_too_deep = True
        elif kind is list:
            for item in value:
                values.items = values.items or _Values()
                self._visit(values.items, item, depth + 1)
        elif kind is dict:
            for name, item in value.items():
                if (nested := values.fields.get(name) or self._add_field(values, name)) is not None:
                    self._visit(nested, item, depth + 1)

    def _add_field(self, values: _Values, name: str) -> _Values | None:
        if values is self.root:
            has_room = len(values.fields) < MAX_COLUMNS
        else:
            has_room = len(values.fields) < MAX_STRUCT_FIELDS and self._nested_fields < MAX_NESTED_FIELDS
            self._nested_fields += has_room
        if not has_room:
            values.has_too_many_keys = True
            return None
        return values.fields.setdefault(name, _Values())


def _fits_float(number: Decimal) -> bool:
    """Returns whether a number is what a program prints for a float64, in its shortest form or with 17 digits."""
    nearest = float(number)
    return Decimal(repr(nearest)) == number or Decimal(f"{nearest:.17g}") == number
