"""Decodes Avro's binary encoding.

pyruhvro decodes a whole batch, but it panics on many types and truncates integers. It therefore receives a *wire
schema*, which describes the same bytes with the few types that it handles well. `_Type.convert` turns its result into
the columns.

Three kinds of schema have no wire schema. These are schemas with `fixed`, recursive schemas, and schemas with values
that take no bytes, of which six bytes can declare billions. `_Type.read` decodes their values one at a time. Unlike the
libraries, it limits the number of items, and deep recursion cannot overflow the stack of the process.

Source: the Apache Avro specification, version 1.12.
"""

# Decision: pyruhvro decodes Avro in batches. A small reader in `decoding/avro.py` handles the schemas with `fixed`,
#   with recursion, or with values that take no bytes.
# Reason: pyruhvro panics on `fixed`. Neither it nor fastavro limits the number of items in an array, so six bytes that
#   declare an array of nulls keep both busy indefinitely.
# Cost: Such schemas are decoded about ten times more slowly.

from __future__ import annotations

import hashlib
import itertools
import json
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyruhvro

from rayqueue.client.decoding.columns import JSON_COLUMN, MAX_FIELDS, VALUE, Column, Kind
from rayqueue.client.decoding.writers import TOO_MANY_ITEMS, BinaryWriter, FieldCounter, Writer, is_panic
from rayqueue.common.format.schema.column_types import (
    MAX_DEPTH,
    boolean_array,
    children_of,
    fixed_width_values,
    validity,
    with_children,
)
from rayqueue.common.schemas import avro_names

# A value may have one item for each of its bytes, and this many more.
_MAX_EMPTY_ITEMS = 1000
# A byte belongs to at most one field at each level, so only fields that take no bytes can exceed this number.
_MAX_FIELDS_PER_BYTE = MAX_DEPTH + 1
# One step reads about this many fields and items that take no bytes.
_MAX_STEP_EMPTY_FIELDS = 1_000_000
# A default that could take more memory is ignored.
_MAX_DEFAULT_BYTES = 64 << 10
_MAX_DECIMAL_DIGITS = {pa.decimal128: 38, pa.decimal256: 76}
_LOGICAL_TYPES = {
    ("int", "date"): pa.date32(),
    ("int", "time-millis"): pa.time32("ms"),
    ("long", "time-micros"): pa.time64("us"),
    ("long", "timestamp-millis"): pa.timestamp("ms", "UTC"),
    ("long", "timestamp-micros"): pa.timestamp("us", "UTC"),
    ("long", "timestamp-nanos"): pa.timestamp("ns", "UTC"),
    ("long", "local-timestamp-millis"): pa.timestamp("ms"),
    ("long", "local-timestamp-micros"): pa.timestamp("us"),
    ("long", "local-timestamp-nanos"): pa.timestamp("ns"),
}
_LOGICAL_FIXED_TYPES = {(16, "uuid"): pa.uuid(), (12, "duration"): pa.month_day_nano_interval()}

Names = Iterator[str]


class _NoWireSchema(Exception):
    """pyruhvro cannot decode a type safely."""


class _Input:
    """The bytes of one value, which are read from the start.

    Args:
        data: The bytes.
        max_items: The most items that the arrays and maps may have.
        max_empty_fields: The most fields that the records may have if there are no bytes.
    """

    def __init__(self, data: bytes, max_items: int, max_empty_fields: int) -> None:
        self.is_in_json = False
        self._data = data
        self._position = 0
        self._items_left = min(max_items, len(data) + _MAX_EMPTY_ITEMS)
        self._fields_left = len(data) * _MAX_FIELDS_PER_BYTE + max_empty_fields

    def take(self, size: int) -> bytes:
        start, self._position = self._position, self._position + size
        if size < 0 or self._position > len(self._data):
            raise ValueError("The value ends too early, or contains an invalid length")
        return self._data[start : self._position]

    def long(self) -> int:
        number = 0
        for index, byte in enumerate(self._data[self._position : self._position + 10]):
            number |= (byte & 0x7F) << 7 * index
            if byte < 0x80:
                self._position += index + 1
                return number >> 1 ^ -(number & 1)
        raise ValueError("The value ends too early, or contains an invalid number")

    def sized_bytes(self) -> bytes:
        return self.take(self.long())

    def choose(self, options: Any) -> Any:
        """Reads an index and returns that option."""
        if not 0 <= (index := self.long()) < len(options):
            raise ValueError(f"{index} is not the index of a union's branch or of an enum's symbol")
        return options[index]

    def boolean(self) -> bool:
        if (byte := self.take(1)[0]) > 1:
            raise ValueError(f"{byte} is not a boolean")
        return bool(byte)

    def count_items(self, count: int) -> None:
        self._items_left -= count
        if self._items_left < 0:
            raise ValueError(TOO_MANY_ITEMS)

    def count_fields(self, count: int) -> None:
        self._fields_left -= count
        if self._fields_left < 0:
            raise ValueError(TOO_MANY_ITEMS)

    def items(self) -> Iterator[int]:
        """Yields once for each item of an array or a map. The caller reads the item."""
        while count := self.long():
            if count < 0:
                self.long()  # The size of the block follows a negative count.
            self.count_items(abs(count))
            yield from range(abs(count))


class _Type(ABC):
    """One use of an Avro type.

    Attributes:
        column: The result of `convert`.
        read_type: The Arrow type for the results of `read`.
    """

    column: Column
    read_type: pa.DataType

    @abstractmethod
    def wire_schema(self, names: Names) -> Any:
        """Returns the schema for pyruhvro, or raises `_NoWireSchema`. `names` yields unused names for types."""

    @abstractmethod
    def read(self, data: _Input) -> Any:
        """Reads one value."""

    @abstractmethod
    def from_default(self, value: Any) -> Any:
        """Converts a field's default from its JSON form to a result of `read`."""

    @abstractmethod
    def convert(self, array: pa.Array) -> pa.Array:
        """Converts the result of pyruhvro, or an array of `read_type`, to the storage type of `column`."""


# For each primitive type, its Arrow type, its wire type and its reader. pyruhvro does not look into strings.
_PRIMITIVES: dict[str, tuple[pa.DataType, str, Callable[[_Input], Any]]] = {
    "null": (pa.null(), "null", lambda data: None),
    "boolean": (pa.bool_(), "boolean", _Input.boolean),
    "int": (pa.int32(), "long", _Input.long),
    "long": (pa.int64(), "long", _Input.long),
    "float": (pa.float32(), "float", lambda data: struct.unpack("<f", data.take(4))[0]),
    "double": (pa.float64(), "double", lambda data: struct.unpack("<d", data.take(8))[0]),
    "bytes": (pa.binary(), "string", _Input.sized_bytes),
    "string": (pa.string(), "string", lambda data: data.sized_bytes().decode()),
}


class _Primitive(_Type):
    def __init__(self, schema: dict[str, Any]) -> None:
        name = schema["type"]
        self.read_type, self._wire_type, self._read = _PRIMITIVES[name]
        decimal = _decimal_type(schema) if name == "bytes" else None
        logical = _LOGICAL_TYPES.get((name, str(schema.get("logicalType"))), decimal)
        self.column = Column.leaf(self.read_type if logical is None else logical, name)

    def wire_schema(self, names: Names) -> Any:
        if _is_null(self):
            raise _NoWireSchema
        return self._wire_type

    def read(self, data: _Input) -> Any:
        return self._read(data)

    def from_default(self, value: Any) -> Any:
        return value.encode("latin-1") if self.read_type == pa.binary() else value

    def convert(self, array: pa.Array) -> pa.Array:
        array = array.cast(self.read_type)
        kind = self.column.storage
        if pa.types.is_decimal(kind):
            array = _to_decimals(array, kind)
        elif kind != array.type:
            array = array.view(kind)
        array.validate(full=True)  # This checks UTF-8, the digits of decimals, and the range of times.
        return array


class _Fixed(_Type):
    def __init__(self, schema: dict[str, Any], name: str) -> None:
        self._size = schema["size"]
        self.read_type = pa.binary(self._size)
        logical = _LOGICAL_FIXED_TYPES.get((self._size, str(schema.get("logicalType"))), _decimal_type(schema))
        self.column = Column.leaf(self.read_type if logical is None else logical, name)

    def wire_schema(self, names: Names) -> Any:
        raise _NoWireSchema

    def read(self, data: _Input) -> Any:
        return data.take(self._size)

    def from_default(self, value: Any) -> Any:
        return value.encode("latin-1")

    def convert(self, array: pa.Array) -> pa.Array:
        kind = self.column.storage
        if pa.types.is_interval(kind):
            return pa.array([None if value is None else _to_interval(value) for value in array.to_pylist()], kind)
        if pa.types.is_decimal(kind):
            array = _to_decimals(array, kind)
            array.validate(full=True)
        return array


def _to_interval(duration: bytes) -> tuple[int, int, int]:
    """Returns the months, the days and the nanoseconds of an Avro duration."""
    months, days, milliseconds = struct.unpack("<III", duration)
    return months, days, milliseconds * 1_000_000


def _decimal_type(schema: dict[str, Any]) -> pa.DataType | None:
    """Returns the type of a valid decimal, or None. Avro requires readers to ignore an invalid logical type."""
    precision = schema.get("precision")
    scale = schema.get("scale", 0)
    if schema.get("logicalType") == "decimal" and type(precision) is type(scale) is int and 0 <= scale <= precision:
        for create, max_digits in _MAX_DECIMAL_DIGITS.items():
            if 0 < precision <= max_digits:
                return create(precision, scale)
    return None


def _to_decimals(array: pa.Array, kind: pa.DataType) -> pa.Array:
    numbers = (int.from_bytes(value or b"", "big", signed=True) for value in array.to_pylist())
    data = b"".join(number.to_bytes(kind.byte_width, "little", signed=True) for number in numbers)
    return pa.Array.from_buffers(kind, len(array), [boolean_array(validity(array)).buffers()[1], pa.py_buffer(data)])


class _Enum(_Type):
    def __init__(self, symbols: list[str], name: str) -> None:
        self._symbols = symbols
        self.read_type = pa.string()
        self.column = Column.of_symbols(symbols, name)

    def wire_schema(self, names: Names) -> Any:
        return "long"

    def read(self, data: _Input) -> Any:
        return data.choose(self._symbols)

    def from_default(self, value: Any) -> Any:
        return value

    def convert(self, array: pa.Array) -> pa.Array:
        return array if array.type == pa.string() else pa.array(self._symbols, pa.string()).take(array)


class _Array(_Type):
    def __init__(self, item: _Type) -> None:
        self._item = item
        self.read_type = pa.list_(item.read_type)
        self.column = Column(Kind.LIST, children=(item.column,), type_name="array")

    def wire_schema(self, names: Names) -> Any:
        return {"type": "array", "items": self._item.wire_schema(names)}

    def read(self, data: _Input) -> Any:
        return [self._item.read(data) for _ in data.items()]

    def from_default(self, value: Any) -> Any:
        return list(map(self._item.from_default, value))

    def convert(self, array: pa.Array) -> pa.Array:
        return with_children(array, self.column.storage, [self._item.convert(*children_of(array))])


class _Map(_Type):
    def __init__(self, value: _Type) -> None:
        self._key, self._value = _Primitive({"type": "string"}), value
        self.read_type = pa.map_(pa.string(), value.read_type)
        self.column = Column(Kind.MAP, children=(self._key.column, value.column), type_name="map")

    def wire_schema(self, names: Names) -> Any:
        return {"type": "map", "values": self._value.wire_schema(names)}

    def read(self, data: _Input) -> Any:
        return {self._key.read(data): self._value.read(data) for _ in data.items()}

    def from_default(self, value: Any) -> Any:
        return {key: self._value.from_default(item) for key, item in value.items()}

    def convert(self, array: pa.Array) -> pa.Array:
        (entries,) = children_of(array)
        kind = self.column.storage
        keys, values = children_of(entries)
        entries = with_children(entries, kind.field(0).type, [self._key.convert(keys), self._value.convert(values)])
        return with_children(array, kind, [entries])


class _Record(_Type):
    def __init__(
        self, fields: list[tuple[dict[str, Any], _Type]], name: str, fingerprint: str, counter: FieldCounter
    ) -> None:
        self._counter = counter
        self._fields = {field["name"]: kind for field, kind in fields}
        self._defaults = {field["name"]: field.get("default") for field, _ in fields}
        self.read_type = pa.struct([(name, kind.read_type) for name, kind in self._fields.items()])
        children = [_field_column(field, kind, (fingerprint, index)) for index, (field, kind) in enumerate(fields)]
        self.column = Column(Kind.STRUCT, children=tuple(children), type_name=name)

    def wire_schema(self, names: Names) -> Any:
        if not self._fields:
            raise _NoWireSchema
        return _wire_record([kind.wire_schema(names) for kind in self._fields.values()], names)

    def read(self, data: _Input) -> Any:
        data.count_fields(len(self._fields))
        return {name: kind.read(data) for name, kind in self._fields.items()}

    def from_default(self, value: Any) -> Any:
        # The defaults of nested records can multiply each other.
        self._counter.add_texts(default for name, default in self._defaults.items() if name not in value)
        return {name: kind.from_default(value.get(name, self._defaults[name])) for name, kind in self._fields.items()}

    def convert(self, array: pa.Array) -> pa.Array:
        children = [kind.convert(child) for kind, child in zip(self._fields.values(), children_of(array), strict=True)]
        return with_children(array, self.column.storage, children)


def _wire_record(fields: list[Any], names: Names) -> Any:
    return {"type": "record", "name": next(names), "fields": [{"name": next(names), "type": one} for one in fields]}


def _field_column(field: dict[str, Any], kind: _Type, identity: tuple[str, int]) -> Column:
    default = None
    size = kind.column.width + kind.column.item_width * len(str(field.get("default")))
    if field.get("default") is not None and size <= _MAX_DEFAULT_BYTES:
        try:
            default = kind.convert(pa.array([kind.from_default(field["default"])], kind.read_type))
        except ArithmeticError, AttributeError, TypeError, ValueError, pa.ArrowException:
            default = None  # Registries accept invalid defaults, which do not keep the records from being read.
    column = kind.column.named(field["name"])
    return replace(column, numbers=frozenset([identity]), aliases=frozenset(avro_names.aliases(field)), default=default)


class _Optional(_Type):
    """A union with one branch other than null."""

    def __init__(self, branches: list[_Type], value: _Type) -> None:
        self._branches = branches
        self._value = value
        self.read_type = value.read_type
        self.column = value.column

    def wire_schema(self, names: Names) -> Any:
        if len(self._branches) == 1:
            raise _NoWireSchema
        return ["null" if _is_null(branch) else branch.wire_schema(names) for branch in self._branches]

    def read(self, data: _Input) -> Any:
        return data.choose(self._branches).read(data)

    def from_default(self, value: Any) -> Any:
        return None if value is None else self._value.from_default(value)

    def convert(self, array: pa.Array) -> pa.Array:
        return self._value.convert(array)


class _Union(_Type):
    def __init__(self, branches: list[_Type]) -> None:
        names = [branch.column.type_name for branch in branches]
        # Two named types can differ only in their namespaces.
        names = [f"{name}_{index}" if name in names[:index] else name for index, name in enumerate(names)]
        self._branches = list(zip(names, branches, strict=True))
        self._values = {name: branch for name, branch in self._branches if not _is_null(branch)}
        self.read_type = pa.struct([(name, branch.read_type) for name, branch in self._values.items()])
        children = tuple(branch.column.named(name).as_branch(name) for name, branch in self._values.items())
        self.column = Column(Kind.UNION, children=children)

    def wire_schema(self, names: Names) -> Any:
        # Two branches can have the same wire type, which is allowed only inside different records.
        return [
            "null" if _is_null(branch) else _wire_record([branch.wire_schema(names)], names)
            for _, branch in self._branches
        ]

    def read(self, data: _Input) -> Any:
        name, branch = data.choose(self._branches)
        return None if _is_null(branch) else {name: branch.read(data)}

    def from_default(self, value: Any) -> Any:
        name, branch = next(iter(self._values.items()))
        return None if value is None else {name: branch.from_default(value)}

    def convert(self, array: pa.Array) -> pa.Array:
        if pa.types.is_struct(array.type):
            pairs = zip(self._values.values(), children_of(array), strict=True)
            return with_children(array, self.column.storage, [branch.convert(child) for branch, child in pairs])
        chosen = fixed_width_values(array, np.dtype(np.int8))
        children = []
        is_null = np.ones(len(array), np.bool_)
        for index, (_, branch) in enumerate(self._branches):
            if not _is_null(branch):
                is_null &= chosen != index
                rows = pa.array(np.arange(len(array)), mask=chosen != index)
                children.append(branch.convert(array.field(index).field(0)).take(rows))
        return pa.StructArray.from_arrays(children, type=self.column.storage, mask=boolean_array(is_null))


def _is_null(kind: _Type) -> bool:
    return isinstance(kind, _Primitive) and kind.read_type == pa.null()


def _takes_no_bytes(kind: _Type) -> bool:
    try:
        kind.read(_Input(b"", 0, MAX_FIELDS))
    except ValueError:
        return False
    return True


class _Recursion(_Type):
    """The use of a record inside its own definition. Arrow has no recursive types, so the value becomes JSON."""

    def __init__(self, find_record: Callable[[], _Type], name: str) -> None:
        self._find_record = find_record
        self.read_type = pa.string()
        self.column = replace(JSON_COLUMN, type_name=name)

    def wire_schema(self, names: Names) -> Any:
        raise _NoWireSchema

    def read(self, data: _Input) -> Any:
        data.count_items(1)
        if data.is_in_json:
            return self._find_record().read(data)
        data.is_in_json = True
        value = self._find_record().read(data)
        data.is_in_json = False
        return msgspec.json.encode(value).decode()

    def from_default(self, value: Any) -> Any:
        return msgspec.json.encode(value).decode()

    def convert(self, array: pa.Array) -> pa.Array:
        return array


class _Compiler:
    """Turns the result of `avro_names.normalize` into a tree with one `_Type` for each use of a type.

    Args:
        fingerprint: Distinguishes the schema's fields from those of other versions that have the same names.

    Attributes:
        has_empty_items: Whether the items of an array take no bytes.
    """

    def __init__(self, fingerprint: str) -> None:
        self.has_empty_items = False
        self._fingerprint = fingerprint
        self._counter = FieldCounter()
        self._definitions: dict[str, dict[str, Any]] = {}
        # Each record that is being compiled has a list, which receives the result.
        self._open_records: dict[str, list[_Type]] = {}

    def compile(self, schema: Any, depth: int) -> _Type:
        self._counter.add(depth)
        if isinstance(schema, list):
            return self._union(schema, depth)
        if isinstance(schema, str) and schema not in _PRIMITIVES:
            schema = self._definitions[schema]
        elif isinstance(schema, str):
            schema = {"type": schema}
        self._counter.add_texts(schema.get(key, "") for key in ("name", "aliases", "logicalType", "symbols"))
        match schema["type"]:
            case "array":
                item = self.compile(schema["items"], depth + 1)
                self.has_empty_items |= _takes_no_bytes(item)
                return _Array(item)
            case "map":
                return _Map(self.compile(schema["values"], depth + 1))
            case "record" | "error" | "enum" | "fixed":
                named = self._named(schema, depth)
                short_names = frozenset(map(avro_names.short_name, avro_names.aliases(schema)))
                named.column = replace(named.column, type_aliases=short_names)
                return named
            case _:
                return _Primitive(schema)

    def _union(self, schemas: list[Any], depth: int) -> _Type:
        if len(schemas) - schemas.count("null") > 1:
            depth += 1  # The branches become the fields of a struct.
        branches = [self.compile(schema, depth) for schema in schemas]
        values = [branch for branch in branches if not _is_null(branch)]
        if len(values) > 1:
            return _Union(branches)
        return _Optional(branches, values[0] if values else _Primitive({"type": "null"}))

    def _named(self, schema: dict[str, Any], depth: int) -> _Type:
        full_name = schema["name"]
        name = avro_names.short_name(full_name)
        self._definitions[full_name] = schema
        if schema["type"] == "enum":
            return _Enum(schema["symbols"], name)
        if schema["type"] == "fixed":
            self._counter.add_size(schema["size"])  # Even a null takes that much memory.
            return _Fixed(schema, name)
        if full_name in self._open_records:
            return _Recursion(partial(self._open_records[full_name].__getitem__, 0), name)
        self._counter.add_texts(one.get(key) for one in schema["fields"] for key in ("name", "aliases", "default"))
        self._open_records[full_name] = []
        fields = [(field, self.compile(field["type"], depth + 1)) for field in schema["fields"]]
        record = _Record(fields, name, self._fingerprint, self._counter)
        self._open_records.pop(full_name).append(record)
        return record


def _type_name(schema: Any) -> str:
    """Returns the full name of a named type, and the kind of any other type that is not a union."""
    if isinstance(schema, str):
        return schema
    return str(schema["name"] if schema["type"] in avro_names.NAMED_TYPES else schema["type"])


class AvroWriter(BinaryWriter):
    """Decodes the values of one Avro schema.

    Args:
        schema: The result of `parse_avro`.

    Raises:
        InvalidSchema: The schema has too many fields.
    """

    def __init__(self, schema: Any) -> None:
        schema = avro_names.normalize(schema)
        fingerprint = hashlib.blake2b(json.dumps(schema).encode(), digest_size=16).hexdigest()
        compiler = _Compiler(fingerprint)
        root = compiler.compile(schema, -1)
        if isinstance(root, _Record):
            self._root = root
            super().__init__(root.column, schema["name"])
            namespace = self.name.rpartition(".")[0]
            self.former_names = [avro_names.qualify(alias, namespace) for alias in avro_names.aliases(schema)]
        else:
            # A record is encoded like its fields.
            self._root = _Record([({"name": VALUE}, root)], "", fingerprint, FieldCounter())
            super().__init__(replace(self._root.column, is_wrapper=True))
        # A union of records is how one schema describes a topic with several event types.
        self._branch_names = list(map(_type_name, schema)) if isinstance(schema, list) else []
        self.name_bytes = max([self.name_bytes, *(len(name.encode()) for name in self._branch_names)])
        self.extra_items = _MAX_EMPTY_ITEMS if compiler.has_empty_items else 0
        self._max_empty_fields = self.row.field_count + _MAX_EMPTY_ITEMS
        try:
            self._wire_schema = json.dumps(self._root.wire_schema(map("n{}".format, itertools.count())))
        except _NoWireSchema:
            self._wire_schema = ""
            self.max_step_rows = _MAX_STEP_EMPTY_FIELDS // self._max_empty_fields

    def type_names(self, payloads: list[bytes]) -> list[str] | None:
        if not self._branch_names:
            return None
        # The index of the branch takes at most three bytes, because a schema's fields are limited.
        starts = [payload[:1] if payload[:1] < b"\x80" else payload[:3] for payload in payloads]
        names = {start: self._branch_name(start) for start in set(starts)}
        return [names[start] for start in starts]

    def _branch_name(self, start: bytes) -> str:
        try:
            return str(_Input(start, 0, 0).choose(self._branch_names))
        except ValueError:
            return ""  # `read` rejects the value.

    def succeeds(self, previous: Writer) -> bool:
        # Schema resolution compares the names of records without their namespaces.
        return isinstance(previous, AvroWriter) and avro_names.short_name(previous.name) == avro_names.short_name(
            self.name
        )

    def read(self, payloads: list[bytes], max_items: int) -> pa.Array:
        # With a wire schema, each item takes at least one byte.
        if self._wire_schema and max(map(len, payloads)) <= max_items:
            try:
                return self._root.convert(pyruhvro.deserialize_array(payloads, self._wire_schema).to_struct_array())
            except ValueError:
                if len(payloads) > 1:  # The code below decodes a single value again, and raises a clearer error.
                    raise
            except BaseException as error:
                if not is_panic(error):
                    raise
                self._wire_schema = ""
        values = [self._root.read(_Input(payload, max_items, self._max_empty_fields)) for payload in payloads]
        return self._root.convert(pa.array(values, self._root.read_type))
