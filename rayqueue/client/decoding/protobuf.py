"""Decodes Protobuf messages.

The protobuf package parses each message and serializes it again. That rejects invalid bytes, and leaves one value for
each field, map key and oneof. ptars then converts the whole batch to Arrow.

ptars receives a *wire descriptor* with the same field numbers, in which an enum is an integer, a map is a list, and a
well-known type is an ordinary message. A recursive field is bytes, because ptars would overflow the stack. The
functions in this module convert those types, and check their ranges.

Source: "Encoding" in the Protobuf documentation, and "Wire format" in that of Confluent's serializers.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, NamedTuple

import ptars
import pyarrow as pa
import pyarrow.compute as pc
from google.protobuf import descriptor_pb2, descriptor_pool, empty_pb2, json_format, message_factory, unknown_fields
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError

from rayqueue.client.decoding.columns import JSON_COLUMN, MAX_FIELDS, Column, Kind
from rayqueue.client.decoding.writers import TOO_MANY_ITEMS, BinaryWriter, FieldCounter, Writer, WriterSchema, is_panic
from rayqueue.common.format.schema.column_types import children_of, flatten, with_children
from rayqueue.common.schemas.protobuf_repairs import declared_name, escape_name
from rayqueue.errors import InvalidSchema

_SCALAR_TYPES = {
    FieldDescriptor.CPPTYPE_BOOL: pa.bool_(),
    FieldDescriptor.CPPTYPE_INT32: pa.int32(),
    FieldDescriptor.CPPTYPE_INT64: pa.int64(),
    FieldDescriptor.CPPTYPE_UINT32: pa.uint32(),
    FieldDescriptor.CPPTYPE_UINT64: pa.uint64(),
    FieldDescriptor.CPPTYPE_FLOAT: pa.float32(),
    FieldDescriptor.CPPTYPE_DOUBLE: pa.float64(),
    FieldDescriptor.CPPTYPE_STRING: pa.string(),
}
_TIME_TYPES = {"google.protobuf.Timestamp": pa.timestamp("us", "UTC"), "google.protobuf.Duration": pa.duration("us")}
_TIME_FILES = ("google/protobuf/timestamp.proto", "google/protobuf/duration.proto")
_WRAPPERS_FILE = "google/protobuf/wrappers.proto"
_JSON_FILE = "google/protobuf/struct.proto"
_LENGTH_DELIMITED = 2
# The limit for the number of nested messages that a frame can name.
_MAX_INDEXES = 32
# Each of the many small messages of a file can expand to `MAX_FIELDS` fields.
_MAX_FILE_FIELDS = 10 * MAX_FIELDS

Convert = Callable[[pa.Array], pa.Array]


class _Type(NamedTuple):
    """One use of a type. `convert` turns the result of ptars into the storage type of `column`.

    Attributes:
        wire_type: The type in the wire descriptor.
        wire_message: The name of the message in the wire descriptor, if the type is one.
    """

    column: Column
    convert: Convert
    wire_type: Any
    wire_message: str | None = None


class _Compiler:
    """Builds the columns and the wire descriptor of a message."""

    def __init__(self) -> None:
        # With this syntax, ptars returns null for every field that a message lacks.
        self.wire_file = descriptor_pb2.FileDescriptorProto(name="wire.proto", syntax="proto2")
        self._counter = FieldCounter()

    def message(self, descriptor: Any, parents: tuple[Any, ...], depth: int) -> _Type:
        """Returns a message as a struct."""
        wire = self.wire_file.message_type.add(name=f"M{len(self.wire_file.message_type)}")
        fields = [self._field(field, (*parents, descriptor), depth + 1) for field in descriptor.fields]
        for field, kind in zip(descriptor.fields, fields, strict=True):
            label: Any = FieldDescriptor.LABEL_REPEATED if field.is_repeated else FieldDescriptor.LABEL_OPTIONAL
            name = f"f{field.number}"
            number = field.number
            wire.field.add(name=name, number=number, label=label, type=kind.wire_type, type_name=kind.wire_message)
        column = Column(Kind.STRUCT, children=tuple(kind.column for kind in fields), type_name=descriptor.full_name)
        names = [field.name for field in wire.field]

        def convert(array: pa.Array) -> pa.Array:
            children = [kind.convert(array.field(name)) for name, kind in zip(names, fields, strict=True)]
            return with_children(array, column.storage, children)

        return _Type(column, convert, FieldDescriptor.TYPE_MESSAGE, wire.name)

    def _field(self, field: Any, parents: tuple[Any, ...], depth: int) -> _Type:
        self._counter.add(depth)
        self._counter.add_texts([field.full_name])
        is_map = field.message_type is not None and field.message_type.GetOptions().map_entry
        is_list = field.is_repeated and not is_map  # The message of a map's entries already counts as a level.
        kind = self._value(field, parents, depth + 1 if is_list else depth)
        column = kind.column
        convert = kind.convert
        if field.is_repeated:
            column = Column(Kind.MAP, children=column.children) if is_map else Column(Kind.LIST, children=(column,))
            convert = partial(_convert_items, column, kind.convert)
            column = replace(column, default=pa.array([[]], column.storage))
        elif not field.has_presence:
            default = kind.convert(pa.array([field.default_value], _scalar_type(field)))
            column = replace(column, default=default)
            convert = partial(_convert_with_default, default[0], kind.convert)
        numbers = frozenset([(field.containing_type.full_name, field.number)])
        return kind._replace(column=replace(column, name=declared_name(field.name), numbers=numbers), convert=convert)

    def _value(self, field: Any, parents: tuple[Any, ...], depth: int) -> _Type:
        message = field.message_type
        if field.type == FieldDescriptor.TYPE_GROUP:
            raise InvalidSchema(f"The field {field.full_name} is a group, which is not supported.")
        if field.enum_type is not None:
            self._counter.add_texts(field.enum_type.values_by_name)
            names = {value.number: declared_name(value.name) for value in reversed(field.enum_type.values)}
            return _Type(Column.of_symbols(names.values()), partial(_convert_enum, names), FieldDescriptor.TYPE_INT32)
        if message is None:
            return _Type(Column.leaf(_scalar_type(field)), lambda array: array, field.type)
        if message in parents or message.file.name == _JSON_FILE:
            return _Type(JSON_COLUMN, partial(_convert_to_json, message), FieldDescriptor.TYPE_BYTES)
        struct = self.message(message, parents, depth)
        if message.file.name in _TIME_FILES:
            column = Column.leaf(_TIME_TYPES[message.full_name])
            return struct._replace(column=column, convert=partial(_convert_time, column.storage, struct.convert))
        if message.file.name == _WRAPPERS_FILE:
            column = Column.leaf(struct.column.children[0].type)
            return struct._replace(column=column, convert=lambda array: flatten(struct.convert(array))[0])
        return struct


def _scalar_type(field: Any) -> pa.DataType:
    return pa.binary() if field.type == FieldDescriptor.TYPE_BYTES else _SCALAR_TYPES.get(field.cpp_type, pa.int32())


def _convert_with_default(default: pa.Scalar, convert: Convert, array: pa.Array) -> pa.Array:
    return convert(array).fill_null(default)


def _convert_items(column: Column, convert: Convert, array: pa.Array) -> pa.Array:
    items = convert(*children_of(array))
    if column.kind is Kind.MAP:
        items = with_children(items, column.storage.field(0).type, children_of(items))
    return with_children(array, column.storage, [items])


def _convert_enum(names: dict[int, str], numbers: pa.Array) -> pa.Array:
    """Returns the name of each number. A number without a name becomes its digits."""
    found = pa.array(names.values(), pa.string()).take(pc.index_in(numbers, pa.array(names, pa.int32())))
    return found if found.null_count == numbers.null_count else pc.coalesce(found, numbers.cast(pa.string()))


def _convert_time(kind: pa.DataType, convert: Convert, array: pa.Array) -> pa.Array:
    seconds, nanos = flatten(convert(array))
    return pc.add_checked(pc.multiply_checked(seconds, 1_000_000), pc.divide(nanos, 1000)).view(kind)


def _convert_to_json(descriptor: Any, array: pa.Array) -> pa.Array:
    parse = message_factory.GetMessageClass(descriptor).FromString

    def to_json(data: bytes) -> str:
        pool = descriptor.file.pool
        value = json_format.MessageToDict(parse(data), preserving_proto_field_name=True, descriptor_pool=pool)
        return json.dumps(value, ensure_ascii=False, separators=(",", ":"), sort_keys=True)

    try:
        return pa.array([None if data is None else to_json(data) for data in array.to_pylist()], pa.string())
    except (json_format.Error, TypeError) as error:  # An `Any` names a type that the schema lacks.
        raise ValueError(f"A {descriptor.full_name} has no JSON form: {error}") from error


class ProtobufWriter(BinaryWriter):
    """Decodes the values of one message type.

    Raises:
        InvalidSchema: The message has too many fields, or a group.
    """

    def __init__(self, descriptor: Any) -> None:
        self._descriptor = descriptor
        self._compiler = _Compiler()
        self._root = self._compiler.message(descriptor, (), -1)
        super().__init__(self._root.column, declared_name(descriptor.full_name))

    @cached_property
    def _handler(self) -> Any:
        pool = descriptor_pool.DescriptorPool()
        pool.Add(self._compiler.wire_file)
        message = pool.FindMessageTypeByName(self._root.wire_message or "")
        return ptars.HandlerPool([message.file]).get_for_message(message)

    def read(self, payloads: list[bytes], max_items: int) -> pa.Array:
        parse = message_factory.GetMessageClass(self._descriptor).FromString
        normalized = []
        try:
            for payload in payloads:
                if len(payload) > max_items and _count_items(self._descriptor, payload) > max_items:
                    raise ValueError(TOO_MANY_ITEMS)
                message = parse(payload)
                message.DiscardUnknownFields()
                normalized.append(message.SerializePartialToString())
        except DecodeError as error:
            raise ValueError(f"The value is not a valid {self.name} message") from error
        if not self.row.children:
            return pa.array([{}] * len(payloads), self.row.storage)
        try:
            batch = self._handler.list_to_record_batch(normalized)
        except BaseException as error:
            if not is_panic(error):
                raise
            raise ValueError(f"The Protobuf library has failed on the value: {error}") from error
        return self._root.convert(batch.to_struct_array())


def _count_items(descriptor: Any, payload: bytes) -> int:
    """Counts the nested messages and the repeated enums, which can take a thousand times their size once built."""
    count = 0
    for item in unknown_fields.UnknownFieldSet(empty_pb2.Empty.FromString(payload)):  # type: ignore[attr-defined]
        field = descriptor.fields_by_number.get(item.field_number)
        if field is not None and field.message_type is not None and item.wire_type == _LENGTH_DELIMITED:
            count += 1 + (_count_items(field.message_type, item.data) if item.data else 0)
        elif field is not None and field.enum_type is not None and field.is_repeated:
            count += len(item.data) if item.wire_type == _LENGTH_DELIMITED else 1
    return count


class ProtobufSchema(WriterSchema):
    """The messages of one file. Each value names its message with a list of indexes.

    Args:
        file: The result of `parse_protobuf`.
    """

    def __init__(self, file: Any) -> None:
        self._file = file
        self._definition = descriptor_pb2.FileDescriptorProto.FromString(file.serialized_pb)
        self._writers: dict[str, Writer | str] = {}
        self._field_count = 0

    def split(self, rows: list[int], payloads: list[bytes]) -> Iterator[tuple[Writer | str, list[int], list[bytes]]]:
        groups: dict[bytes, tuple[list[int], list[bytes]]] = {}
        for row, payload in zip(rows, payloads, strict=True):
            size = 1 if payload[:1] == b"\0" else _read_indexes(payload)[1]
            group = groups.get(payload[:size]) or groups.setdefault(payload[:size], ([], []))
            group[0].append(row)
            group[1].append(payload[size:])
        for prefix, group in groups.items():
            yield self._writer_at(_read_indexes(prefix)[0]), *group

    def writers(self, names: Collection[str]) -> list[Writer]:
        found = map(self._writer_named, names) if names else [self._writer_at([0])]
        return [writer for writer in found if isinstance(writer, Writer)]

    def _writer_at(self, indexes: list[int]) -> Writer | str:
        names = [self._definition.package]
        messages = self._definition.message_type
        for index in indexes or [-1]:  # An empty list is invalid.
            if not 0 <= index < len(messages):
                return "The value does not name a message of its schema"
            names.append(messages[index].name)
            messages = messages[index].nested_type
        return self._writer_named(declared_name(".".join(filter(None, names))))

    def _writer_named(self, name: str) -> Writer | str:
        if name not in self._writers:
            try:
                descriptor = self._file.pool.FindMessageTypeByName(escape_name(name))
            except KeyError:
                return f"The schema has no message {name}"
            if self._field_count > _MAX_FILE_FIELDS:
                return f"The messages in use of the value's schema have more than {_MAX_FILE_FIELDS} fields"
            try:
                self._writers[name] = writer = ProtobufWriter(descriptor)
                self._field_count += writer.row.field_count
            except InvalidSchema as error:
                self._writers[name] = f"The message {name} cannot be converted to columns. {error}"
        return self._writers[name]


def _read_indexes(payload: bytes) -> tuple[list[int], int]:
    """Returns the message indexes at the start of a payload and their size. The list is empty if they are invalid.

    They are zigzag varints, preceded by their count. The count 0 stands for the first message of the file.
    """
    numbers = []
    number = 0
    shift = 0
    for size, byte in enumerate(payload[: 2 * _MAX_INDEXES], 1):
        number = number | (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            numbers.append(number >> 1 ^ -(number & 1))
            number = shift = 0
            if len(numbers) == numbers[0] + 1:
                return numbers[1:] or [0], size
    return [], 0
