"""Readers and writers for Kafka's messages, which are built from the schemas in the `kio` package.

A message is a dict whose keys are kio's field names, so that one handler can serve all versions of an API:

* A decoded message lacks the keys of the fields that its version lacks.
* A message that is encoded may omit keys, which get their defaults. Keys that the version lacks are ignored.
* Durations and times are integers in milliseconds, UUIDs are 16 bytes, and arrays are lists.
* Bytes that are encoded can be a list of pieces, which saves a copy.

Reading and writing are generators that yield after every `ELEMENTS_PER_STEP` structures of an array, so that a server
can do other work in the middle of a large message.

kio's own reader is not used, because it rejects unknown tagged fields (KIP-482) and cannot limit the number of objects
that a request creates. Its writer is the oracle for the tests of this module.
"""

from __future__ import annotations

import dataclasses
import datetime
import importlib
import struct
import types
import typing
from collections.abc import Callable, Generator
from functools import cache
from typing import Any, NamedTuple, TypeVar

from rayqueue.errors import ProtocolError

Message = dict[str, Any]
T = TypeVar("T")
Steps = Generator[None, None, T]

MAX_STRING_BYTES = 2**15 - 1
# The limit for all array elements and tagged fields of a message together. It bounds the memory of a decoded request,
# and the time of a handler that passes over it in one step.
MAX_ELEMENTS = 25_000
ELEMENTS_PER_STEP = 32

_INT16 = struct.Struct(">h")
_INT32 = struct.Struct(">i")
_FIXED_FORMATS = {
    "bool": "?",
    "int8": "b",
    "int16": "h",
    "uint16": "H",
    "int32": "i",
    "int64": "q",
    "float64": "d",
    "uuid": "16s",
    "error_code": "h",
    "timedelta_i32": "i",
    "timedelta_i64": "q",
    "datetime_i64": "q",
}
_IMPLICIT_DEFAULTS = {"uuid": bytes(16), "datetime_i64": -1, "string": "", "bytes": b"", "records": b""}


class Reader:
    """A position in the bytes of a message. Reading past their end raises `struct.error` or `IndexError`.

    Attributes:
        elements: The number of array elements and tagged fields so far.
    """

    __slots__ = ("data", "elements", "position")

    def __init__(self, data: memoryview, position: int) -> None:
        self.data = data
        self.position = position
        self.elements = 0

    def fixed(self, layout: struct.Struct) -> Any:
        """Reads one value of a fixed size."""
        (value,) = layout.unpack_from(self.data, self.position)
        self.position += layout.size
        return value

    def varint(self) -> int:
        """Reads an unsigned varint of at most 32 bits."""
        value = 0
        for shift in range(0, 35, 7):
            byte = self.data[self.position]
            self.position += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise ProtocolError("A varint is longer than five bytes.")

    def take(self, size: int) -> memoryview:
        """Reads bytes without copying them."""
        start, self.position = self.position, self.position + size
        if self.position > len(self.data):
            raise IndexError
        return self.data[start : self.position]

    def count(self, elements: int) -> range:
        """Charges the elements of an array to the limit, and returns their positions."""
        self.elements += elements
        if self.elements > MAX_ELEMENTS:
            raise ProtocolError(f"The message has more than {MAX_ELEMENTS} array elements.")
        return range(elements)


class _Type(NamedTuple):
    """The encoding of one type. `write` appends the value to its first argument.

    Attributes:
        has_steps: Whether the type contains an array of structures. Both functions are then generators.
    """

    read: Callable[[Reader], Any]
    write: Callable[[bytearray, Any], Any]
    has_steps: bool = False


def _finish(steps: Steps[T]) -> T:
    """Runs all steps, and returns their result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            result: T = stop.value
            return result


class Schema:
    """One version of a message.

    Args:
        entity: kio's dataclass for the message.

    Attributes:
        flexible: Whether the version has compact lengths and tagged fields.
    """

    def __init__(self, entity: Any) -> None:
        self.name: str = entity.__name__
        self.flexible: bool = entity.__flexible__
        self._type = _struct(entity)

    def decode(self, data: bytes | memoryview, position: int = 0, *, has_tagged_header: bool = False) -> Message:
        """Decodes a message. Fields of the type "records" refer to `data`. Bytes after the message are ignored.

        Args:
            data: The bytes that contain the message.
            position: The position of the message.
            has_tagged_header: Whether the tagged fields of a request or response header precede the message.

        Raises:
            ProtocolError: The bytes are not a valid message.
        """
        return _finish(self.decode_in_steps(Reader(memoryview(data), position), has_tagged_header))

    def decode_in_steps(self, reader: Reader, has_tagged_header: bool) -> Steps[Message]:
        """Decodes the message at a reader's position, like `decode`."""
        try:
            if has_tagged_header:
                _read_tagged_fields(reader, {}, {})
            message = self._type.read(reader)
            return (yield from message) if self._type.has_steps else message
        except (struct.error, IndexError):
            raise ProtocolError(f"The {self.name} is shorter than its lengths declare.") from None
        except UnicodeDecodeError:
            raise ProtocolError(f"A string in the {self.name} is not valid UTF-8.") from None

    def encode(self, message: Message, output: bytearray) -> bytearray:
        """Appends a message to `output`, and returns `output`."""
        return _finish(self.encode_in_steps(message, output))

    def encode_in_steps(self, message: Message, output: bytearray) -> Steps[bytearray]:
        """Appends a message to `output`, like `encode`."""
        yield from self._type.write(output, message) or ()
        return output


@cache
def load_schemas(api_key: int, version: int) -> tuple[Schema, Schema]:
    """Returns the schemas of an API's request and response. This imports modules, so it must not run on a loop."""
    index = importlib.import_module("kio.index")
    return Schema(index.load_request_schema(api_key, version)), Schema(index.load_response_schema(api_key, version))


# Structures


@cache
def _struct(entity: Any) -> _Type:
    flexible = entity.__flexible__
    fields = [(field, _field_type(field, flexible)) for field in dataclasses.fields(entity)]
    tagged = {field.metadata["tag"]: (field.name, _at_once(kind)) for field, kind in fields if "tag" in field.metadata}
    tagged = dict(sorted(tagged.items()))
    regular = [(field, kind) for field, kind in fields if "tag" not in field.metadata]
    readers = [(field.name, kind.read) for field, kind in regular]
    writers = [(field.name, kind.write, _default(field)) for field, kind in regular]

    def read(reader: Reader) -> Message:
        message = {name: read_field(reader) for name, read_field in readers}
        if flexible:
            _read_tagged_fields(reader, tagged, message)
        return message

    def write(output: bytearray, message: Message) -> None:
        for name, write_field, default in writers:
            write_field(output, message.get(name, default))
        if tagged:
            _write_tagged_fields(output, tagged, message)
        elif flexible:
            output.append(0)

    def read_in_steps(reader: Reader) -> Steps[Message]:
        message = {}
        for field, kind in regular:
            message[field.name] = (yield from kind.read(reader)) if kind.has_steps else kind.read(reader)
        if flexible:
            _read_tagged_fields(reader, tagged, message)
        return message

    def write_in_steps(output: bytearray, message: Message) -> Steps[None]:
        for name, write_field, default in writers:
            yield from write_field(output, message.get(name, default)) or ()
        if flexible:
            _write_tagged_fields(output, tagged, message)

    if any(kind.has_steps for _, kind in regular):
        return _Type(read_in_steps, write_in_steps, has_steps=True)
    return _Type(read, write)


def _at_once(kind: _Type) -> _Type:
    """Returns a type that runs all steps of another one."""
    if not kind.has_steps:
        return kind
    return _Type(lambda reader: _finish(kind.read(reader)), lambda output, value: _finish(kind.write(output, value)))


def _read_tagged_fields(reader: Reader, known: dict[int, tuple[str, _Type]], message: Message) -> None:
    for _ in reader.count(reader.varint()):
        tag, size = reader.varint(), reader.varint()
        end = reader.position + size
        if tag in known:
            name, kind = known[tag]
            message[name] = kind.read(reader)
        else:
            reader.take(size)
        if reader.position != end:
            raise ProtocolError(f"The tagged field {tag} does not have its declared size.")


def _write_tagged_fields(output: bytearray, known: dict[int, tuple[str, _Type]], message: Message) -> None:
    present = [(tag, kind, message[name]) for tag, (name, kind) in known.items() if name in message]
    _write_varint(output, len(present))
    for tag, kind, value in present:
        encoded = bytearray()
        kind.write(encoded, value)
        _write_varint(output, tag)
        _write_varint(output, len(encoded))
        output += encoded


def _nullable_struct(kind: _Type) -> _Type:
    """Returns the type of a structure that a marker byte precedes (KIP-893)."""

    def read(reader: Reader) -> Message | None:
        return None if reader.take(1)[0] >= 0x80 else kind.read(reader)

    def write(output: bytearray, message: Message | None) -> None:
        output.append(0xFF if message is None else 1)
        if message is not None:
            kind.write(output, message)

    return _Type(read, write)


# Fields


def _without_none(annotation: Any) -> tuple[Any, bool]:
    """Returns the annotation without `| None`, and whether it had that."""
    if typing.get_origin(annotation) in (types.UnionType, typing.Union):
        return typing.get_args(annotation)[0], True
    return annotation, False


def _field_type(field: dataclasses.Field[Any], flexible: bool) -> _Type:
    annotation, nullable = _without_none(field.type)
    name = field.metadata.get("kafka_type")
    if typing.get_origin(annotation) is tuple:
        length = _length(_INT32, flexible, nullable)
        if name is None:
            return _struct_array(_struct(typing.get_args(annotation)[0]), length)
        return _array(_primitive(name, flexible, False), length)
    if name is None:
        return _nullable_struct(_at_once(_struct(annotation))) if nullable else _struct(annotation)
    return _primitive(name, flexible, nullable)


def _default(field: dataclasses.Field[Any]) -> Any:
    annotation, nullable = _without_none(field.type)
    name, default = field.metadata.get("kafka_type"), field.default
    if isinstance(default, datetime.timedelta):
        return default // datetime.timedelta(milliseconds=1)
    if isinstance(default, int | float | str):
        return default
    if typing.get_origin(annotation) is tuple:
        return None if default is None else ()
    if nullable and name not in _FIXED_FORMATS:
        return None
    return {} if name is None else _IMPLICIT_DEFAULTS.get(name, 0)


def _primitive(name: str, flexible: bool, nullable: bool) -> _Type:
    if name in _FIXED_FORMATS:
        layout = struct.Struct(f">{_FIXED_FORMATS[name]}")
        return _Type(lambda reader: reader.fixed(layout), lambda output, value: output.extend(layout.pack(value)))
    if name == "string":
        return _string(_length(_INT16, flexible, nullable))
    return _binary(_length(_INT32, flexible, nullable), copy=name != "records")


def _length(layout: struct.Struct, flexible: bool, nullable: bool) -> _Type:
    """Returns the type of the length before a string, bytes or an array. The length of a null is -1."""

    def read(reader: Reader) -> int:
        length = reader.varint() - 1 if flexible else reader.fixed(layout)
        if length < 0 and not nullable:
            raise ProtocolError("A field that is not nullable is null.")
        return length

    def write(output: bytearray, length: int) -> None:
        assert length >= 0 or nullable, "A field that is not nullable is None."
        if flexible:
            _write_varint(output, length + 1)
        else:
            output += layout.pack(length)

    return _Type(read, write)


def _string(length: _Type) -> _Type:
    def read(reader: Reader) -> str | None:
        size = length.read(reader)
        if size > MAX_STRING_BYTES:
            raise ProtocolError(f"A string has {size} bytes, but the limit is {MAX_STRING_BYTES}.")
        return None if size < 0 else str(reader.take(size), "utf-8")

    def write(output: bytearray, text: str | None) -> None:
        encoded = (text or "").encode()
        if len(encoded) > MAX_STRING_BYTES:  # Only an error message that quotes the request can be this long.
            encoded = encoded[:MAX_STRING_BYTES].decode(errors="ignore").encode()
        length.write(output, -1 if text is None else len(encoded))
        output += encoded

    return _Type(read, write)


def _binary(length: _Type, copy: bool) -> _Type:
    def read(reader: Reader) -> bytes | memoryview | None:
        size = length.read(reader)
        if size < 0:
            return None
        return reader.take(size).tobytes() if copy else reader.take(size)

    def write(output: bytearray, data: bytes | list[bytes] | None) -> None:
        pieces = data if isinstance(data, list) else [data or b""]
        length.write(output, -1 if data is None else sum(map(len, pieces)))
        for piece in pieces:
            output += piece

    return _Type(read, write)


def _array(element: _Type, length: _Type) -> _Type:
    read_element, write_element, _ = element

    def read(reader: Reader) -> list[Any] | None:
        count = length.read(reader)
        return None if count < 0 else [read_element(reader) for _ in reader.count(count)]

    def write(output: bytearray, values: list[Any] | None) -> None:
        length.write(output, -1 if values is None else len(values))
        for value in values or ():
            write_element(output, value)

    return _Type(read, write)


def _struct_array(element: _Type, length: _Type) -> _Type:
    read_element, write_element, has_steps = element

    def read(reader: Reader) -> Steps[list[Message] | None]:
        count = length.read(reader)
        if count < 0:
            return None
        values = []
        for number in reader.count(count):
            values.append((yield from read_element(reader)) if has_steps else read_element(reader))
            if number % ELEMENTS_PER_STEP == ELEMENTS_PER_STEP - 1:
                yield
        return values

    def write(output: bytearray, values: list[Message] | None) -> Steps[None]:
        length.write(output, -1 if values is None else len(values))
        for number, value in enumerate(values or ()):
            yield from write_element(output, value) or ()
            if number % ELEMENTS_PER_STEP == ELEMENTS_PER_STEP - 1:
                yield

    return _Type(read, write, has_steps=True)


def _write_varint(output: bytearray, value: int) -> None:
    while value >= 0x80:
        output.append(value & 0x7F | 0x80)
        value >>= 7
    output.append(value)
