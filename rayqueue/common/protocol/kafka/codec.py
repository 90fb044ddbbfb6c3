"""Readers and writers for Kafka's messages, which are built from the schemas in the `kio` package.

A message is a dict whose keys are kio's field names, so that one handler can serve all versions of an API:

* A decoded message lacks the keys of the fields that its version lacks.
* A message that is encoded may omit keys, which get their defaults. Keys that the version lacks are ignored.
  `response_fields` finds those that no version has.
* Durations and times are integers in milliseconds, UUIDs are 16 bytes, and arrays are lists.
* Bytes that are encoded can be a list of pieces, which saves a copy.

Each version of a message is compiled to one Python function for reading and one for writing, because a call for each
field would cost more than the handling of a small request. Only kio's schemas determine the source code. The functions
are generators that yield after every `ELEMENTS_PER_STEP` structures, so that a server can do other work in the middle
of a large message.

For a structure with two int32 fields and an array, the function for reading looks like this, with other names::

    def read(reader):
        data, at, structures = reader.data, reader.position, 0
        first, second, = unpack_two_int32(data, at)  # _Struct reads adjacent _Fixed fields in one call.
        at += 8
        length, = unpack_int32(data, at)             # _Length.reading
        at += 4
        if length < 0:
            items = None
        else:
            items = []                               # _Array.read
            for _ in reader.count_elements(length):
                ...                                  # The code of the element's type.
        value = {"first": first, "second": second, "items": items}
        reader.position = at
        return value

kio's own reader is not used, because it rejects unknown tagged fields (KIP-482) and cannot limit the number of objects
that a request creates. Its writer is the oracle for the tests of this module.
"""

# Decision: rayqueue builds its own readers and writers from the schema classes of the `kio` package. When a client
#   first uses a version of a message, the process generates one Python function for each direction.
# Reason: kio's reader rejects unknown tagged fields, which newer clients may send, and it cannot limit the number of
#   objects that a request creates. One codec for all APIs is also less code than separate ones for Produce, Fetch and
#   Metadata next to an adapter for kio. Compared with a call for each field, the generated functions save 10% of the
#   server's CPU time for a produce request with one record, and 39% for a fetch of 1,000 idle partitions.
# Cost: Messages are dicts, so the type checker sees neither their fields nor the generated code. The tests compare
#   every version of every message with kio's writer.
# Rejected: Sending the records of a fetch response without copying them into its frame, which gained nothing for
#   responses of 1 MB.

from __future__ import annotations

import dataclasses
import datetime
import importlib
import struct
import types
import typing
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import count, groupby
from typing import Any, NamedTuple, Protocol, TypeVar

from rayqueue.errors import ProtocolError

Message = dict[str, Any]
T = TypeVar("T")
Steps = Generator[None, None, T]

MAX_STRING_BYTES = 2**15 - 1
# The limit for all array elements and tagged fields of a message together. It bounds the memory of a decoded request,
# and the time of a handler that passes over it in one step.
MAX_ELEMENTS = 25_000
ELEMENTS_PER_STEP = 100

_FIRST_FLEXIBLE_PRODUCE = 9
_INT16 = struct.Struct(">h")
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

    def count_elements(self, elements: int) -> range:
        """Counts the elements of an array towards `MAX_ELEMENTS`, and returns a range for the loop over them."""
        self.elements += elements
        if self.elements > MAX_ELEMENTS:
            raise ProtocolError(f"The message has more than {MAX_ELEMENTS} array elements.")
        return range(elements)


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
        self._read, self._write = _compile(_struct(entity), self.name)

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
                reader.position = _read_tagged_fields(reader, reader.position, {}, {})
            message: Message = yield from self._read(reader)
        except struct.error, IndexError:
            raise ProtocolError(f"The {self.name} is shorter than its lengths declare.") from None
        except UnicodeDecodeError:
            raise ProtocolError(f"A string in the {self.name} is not valid UTF-8.") from None
        return message

    def encode(self, message: Message, output: bytearray) -> bytearray:
        """Appends a message to `output`, and returns `output`."""
        return _finish(self._write(output, message))

    def encode_in_steps(self, message: Message, output: bytearray) -> Steps[bytearray]:
        """Appends a message to `output`, like `encode`."""
        return self._write(output, message)


@cache
def load_schemas(api_key: int, version: int) -> tuple[Schema, Schema]:
    """Returns the schemas of an API's request and response. This imports modules, so it must not run on a loop."""
    index = importlib.import_module("kio.index")
    return Schema(index.load_request_schema(api_key, version)), Schema(index.load_response_schema(api_key, version))


def read_acks(reader: Reader, version: int) -> int | None:
    """Returns `acks` of a produce request without decoding the rest, or None if the request is malformed.

    Args:
        reader: The position after the client id in the request's header.
        version: The version of the request. From version 3 on, only the transactional id precedes `acks`.
    """
    data = reader.data
    at = reader.position
    try:
        if version >= _FIRST_FLEXIBLE_PRODUCE:
            size_plus_one, at = _read_varint(data, _read_tagged_fields(reader, at, {}, {}))
            at += max(0, size_plus_one - 1)
        else:
            at += _INT16.size + max(0, _INT16.unpack_from(data, at)[0])
        acks: int = _INT16.unpack_from(data, at)[0]
    except struct.error, IndexError, ProtocolError:
        return None
    return acks


def _finish[T](steps: Steps[T]) -> T:
    """Runs all steps, and returns their result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            result: T = stop.value
            return result


# Generating the functions


class _Source:
    """The source code of a module that is being generated, and the objects to which it refers."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.objects: dict[str, Any] = {}
        self._indentation = ""
        self._numbers = count()

    def add(self, *lines: str) -> None:
        self.lines += (self._indentation + line for line in lines)

    @contextmanager
    def block(self, header: str) -> Iterator[None]:
        """Adds a line such as `if x:`, and indents the lines that are added inside the `with` statement."""
        self.add(header)
        self._indentation += "    "
        yield
        self._indentation = self._indentation[:-4]

    def variable(self) -> str:
        """Returns a name that has not been used."""
        return f"v{next(self._numbers)}"

    def refer(self, value: Any) -> str:
        """Returns a name under which the code can use an object."""
        self.objects[name := self.variable()] = value
        return name


class _Type(Protocol):
    """Generates the code for the values of one type.

    The code for reading has the variables `reader`, its `data`, and the position `at`. The code for writing appends to
    the bytearray `output`. Both count the structures in arrays in the variable `structures`, to decide when to yield.
    The `read` and `write` methods run once for each version, and their arguments are the names of variables.
    """

    def read(self, source: _Source, target: str) -> None:
        """Adds the code that reads a value into the variable `target`."""

    def write(self, source: _Source, value: str) -> None:
        """Adds the code that writes the variable `value`."""


class _Functions(NamedTuple):
    read: Callable[[Reader], Steps[Any]]
    write: Callable[[bytearray, Any], Steps[bytearray]]


def _compile(kind: _Type, name: str) -> _Functions:
    """Generates the two functions for a type. Their final `yield` never runs, but makes each of them a generator."""
    source = _Source()
    with source.block("def read(reader):"):
        source.add("data, at, structures = reader.data, reader.position, 0")
        kind.read(source, "value")
        source.add("reader.position = at", "return value", "yield")
    with source.block("def write(output, value):"):
        source.add("structures = 0")
        kind.write(source, "value")
        source.add("return output", "yield")
    exec(compile("\n".join(source.lines), f"<Kafka's {name}>", "exec"), source.objects)
    return _Functions(source.objects["read"], source.objects["write"])


def _read_fixed(source: _Source, formats: str, targets: list[str]) -> None:
    layout = struct.Struct(f">{formats}")
    source.add(f"{', '.join(targets)}, = {source.refer(layout.unpack_from)}(data, at)", f"at += {layout.size}")


def _write_fixed(source: _Source, formats: str, values: list[str]) -> None:
    source.add(f"output += {source.refer(struct.Struct(f'>{formats}').pack)}({', '.join(values)})")


class _Fixed(NamedTuple):
    """A value of a fixed size, with its format for `struct`."""

    format: str

    def read(self, source: _Source, target: str) -> None:
        _read_fixed(source, self.format, [target])

    def write(self, source: _Source, value: str) -> None:
        _write_fixed(source, self.format, [value])


class _Length(NamedTuple):
    """The length before a string, bytes or an array. It is -1 for a null.

    A flexible version stores the length plus one as an unsigned varint (KIP-482). The others use the `struct` format.
    """

    format: str
    is_varint: bool
    nullable: bool

    @contextmanager
    def reading(self, source: _Source, target: str) -> Iterator[None]:
        """Adds the code that reads `length`. The code inside the `with` statement runs unless the value is null."""
        if self.is_varint:
            source.add("length = data[at] - 1", "at += 1")
            with source.block("if length >= 0x7F:"):  # The varint has more than one byte.
                source.add(f"length, at = {source.refer(_read_varint)}(data, at - 1)", "length -= 1")
        else:
            _read_fixed(source, self.format, ["length"])
        with source.block("if length < 0:"):
            error = f"raise {source.refer(ProtocolError)}('A field that is not nullable is null.')"
            source.add(f"{target} = None" if self.nullable else error)
        with source.block("else:"):
            yield

    @contextmanager
    def writing(self, source: _Source, value: str) -> Iterator[None]:
        """Adds the code that writes a null. The code inside the `with` statement writes any other value."""
        with source.block(f"if {value} is None:"):
            null = b"\0" if self.is_varint else struct.pack(f">{self.format}", -1)
            error = "raise AssertionError('A field that is not nullable is None.')"
            source.add(f"output += {null!r}" if self.nullable else error)
        with source.block("else:"):
            yield

    def write(self, source: _Source, length: str) -> None:
        """Adds the code that writes the expression `length`."""
        if not self.is_varint:
            _write_fixed(source, self.format, [length])
            return
        with source.block(f"if (length := {length} + 1) < 0x80:"):
            source.add("output.append(length)")
        with source.block("else:"):
            source.add(f"{source.refer(_write_varint)}(output, length)")


class _String(NamedTuple):
    length: _Length

    def read(self, source: _Source, target: str) -> None:
        with self.length.reading(source, target):
            source.add(f"{target} = {source.refer(_read_string)}(data, at, length)", "at += length")

    def write(self, source: _Source, value: str) -> None:
        with self.length.writing(source, value):
            source.add(f"encoded = {value}.encode()")
            # Only an error message that quotes the request can be this long.
            with source.block(f"if len(encoded) > {MAX_STRING_BYTES}:"):
                source.add(f"encoded = encoded[:{MAX_STRING_BYTES}].decode(errors='ignore').encode()")
            self.length.write(source, "len(encoded)")
            source.add("output += encoded")


class _Binary(NamedTuple):
    """Bytes. `copy` is whether a decoded value is independent of the message."""

    length: _Length
    copy: bool

    def read(self, source: _Source, target: str) -> None:
        with self.length.reading(source, target):
            source.add("at += length", "if at > len(data): raise IndexError")
            source.add(f"{target} = data[at - length : at]{'.tobytes()' if self.copy else ''}")

    def write(self, source: _Source, value: str) -> None:
        with self.length.writing(source, value):
            source.add(f"parts = {value} if type({value}) is list else [{value}]")
            self.length.write(source, "(sum(map(len, parts)) if parts else 0)")
            with source.block("for part in parts:"):
                source.add("output += part")


class _Array(NamedTuple):
    length: _Length
    element: _Type

    def read(self, source: _Source, target: str) -> None:
        with self.length.reading(source, target):
            source.add(f"{target} = []")
            with source.block("for _ in reader.count_elements(length):"):
                self.element.read(source, element := source.variable())
                source.add(f"{target}.append({element})")
                self._yield_periodically(source)

    def write(self, source: _Source, value: str) -> None:
        with self.length.writing(source, value):
            self.length.write(source, f"len({value})")
            with source.block(f"for {(element := source.variable())} in {value}:"):
                self.element.write(source, element)
                self._yield_periodically(source)

    def _yield_periodically(self, source: _Source) -> None:
        """Adds the code that yields after every `ELEMENTS_PER_STEP` structures."""
        if isinstance(self.element, _Struct):
            source.add("structures += 1", f"if not structures % {ELEMENTS_PER_STEP}: yield")


class _Field(NamedTuple):
    name: str
    kind: _Type
    default: Any


# The name and the functions of each tagged field, in the order of the tags.
_TaggedFields = dict[int, tuple[str, _Functions]]


class _Struct(NamedTuple):
    """A structure. `tagged` is None unless its version is flexible."""

    fields: list[_Field]
    tagged: _TaggedFields | None

    def read(self, source: _Source, target: str) -> None:
        variables = {field.name: source.variable() for field in self.fields}
        for formats, fields in self._field_groups():
            if formats:
                _read_fixed(source, formats, [variables[field.name] for field in fields])
            else:
                fields[0].kind.read(source, variables[fields[0].name])
        source.add(f"{target} = {{{', '.join(f'{name!r}: {variable}' for name, variable in variables.items())}}}")
        if self.tagged is not None:
            read = f"{source.refer(_read_tagged_fields)}(reader, at, {source.refer(self.tagged)}, {target})"
            source.add(f"at = {read} if data[at] else at + 1")

    def write(self, source: _Source, value: str) -> None:
        for formats, fields in self._field_groups():
            values = [f"{value}.get({field.name!r}, {source.refer(field.default)})" for field in fields]
            if formats:
                _write_fixed(source, formats, values)
            else:
                source.add(f"{(variable := source.variable())} = {values[0]}")
                fields[0].kind.write(source, variable)
        if self.tagged:
            with source.block(f"if {' or '.join(f'{name!r} in {value}' for name, _ in self.tagged.values())}:"):
                source.add(f"{source.refer(_write_tagged_fields)}(output, {source.refer(self.tagged)}, {value})")
            source.add("else: output.append(0)")
        elif self.tagged is not None:
            source.add("output.append(0)")

    def _field_groups(self) -> Iterator[tuple[str, list[_Field]]]:
        """Yields the fields in groups, each with its format for `struct`.

        Adjacent fields of fixed sizes form one group. Any other field is a group by itself, with an empty format.
        """
        for is_fixed, group in groupby(self.fields, lambda field: isinstance(field.kind, _Fixed)):
            fields = list(group)
            if is_fixed:
                yield "".join(field.kind.format for field in fields if isinstance(field.kind, _Fixed)), fields
            else:
                yield from (("", [field]) for field in fields)


class _NullableStruct(NamedTuple):
    """A structure that a marker byte precedes (KIP-893)."""

    kind: _Struct

    def read(self, source: _Source, target: str) -> None:
        source.add(f"{target} = None", "at += 1")
        with source.block("if data[at - 1] < 0x80:"):
            self.kind.read(source, target)

    def write(self, source: _Source, value: str) -> None:
        source.add(f"output.append(0xFF if {value} is None else 1)")
        with source.block(f"if {value} is not None:"):
            self.kind.write(source, value)


# The types of kio's fields


@cache
def _struct(entity: Any) -> _Struct:
    flexible = entity.__flexible__
    fields = []
    tagged = {}
    for field in dataclasses.fields(entity):
        kind = _field_type(field, flexible)
        if "tag" in field.metadata:
            tagged[field.metadata["tag"]] = field.name, _compile(kind, field.name)
        else:
            fields.append(_Field(field.name, kind, _default(field)))
    return _Struct(fields, dict(sorted(tagged.items())) if flexible else None)


def _without_none(annotation: Any) -> tuple[Any, bool]:
    """Returns the annotation without `| None`, and whether it had that."""
    if typing.get_origin(annotation) in (types.UnionType, typing.Union):
        return typing.get_args(annotation)[0], True
    return annotation, False


def _field_type(field: dataclasses.Field[Any], flexible: bool) -> _Type:
    annotation, nullable = _without_none(field.type)
    name = field.metadata.get("kafka_type")
    if typing.get_origin(annotation) is tuple:
        element = _struct(typing.get_args(annotation)[0]) if name is None else _primitive(name, flexible, False)
        return _Array(_Length("i", flexible, nullable), element)
    if name is None:
        return _NullableStruct(_struct(annotation)) if nullable else _struct(annotation)
    return _primitive(name, flexible, nullable)


def _default(field: dataclasses.Field[Any]) -> Any:
    annotation, nullable = _without_none(field.type)
    name = field.metadata.get("kafka_type")
    default = field.default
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
        return _Fixed(_FIXED_FORMATS[name])
    if name == "string":
        return _String(_Length("h", flexible, nullable))
    return _Binary(_Length("i", flexible, nullable), copy=name != "records")


# The functions that the generated code calls


def _read_varint(data: memoryview, at: int) -> tuple[int, int]:
    """Returns an unsigned varint of at most 32 bits, and the position after it."""
    value = 0
    for shift in range(0, 35, 7):
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    raise ProtocolError("A varint is longer than five bytes.")


def _write_varint(output: bytearray, value: int) -> None:
    while value >= 0x80:
        output.append(value & 0x7F | 0x80)
        value >>= 7
    output.append(value)


def _read_string(data: memoryview, at: int, size: int) -> str:
    if size > MAX_STRING_BYTES:
        raise ProtocolError(f"A string has {size} bytes, but the limit is {MAX_STRING_BYTES}.")
    if at + size > len(data):
        raise IndexError
    return str(data[at : at + size], "utf-8")


def _read_tagged_fields(reader: Reader, at: int, known: _TaggedFields, message: Message) -> int:
    """Adds the known tagged fields to a message, and returns the position after all of them."""
    data = reader.data
    if not data[at]:
        return at + 1
    field_count, at = _read_varint(data, at)
    for _ in reader.count_elements(field_count):
        tag, at = _read_varint(data, at)
        size, reader.position = _read_varint(data, at)
        at = reader.position + size
        if at > len(data):
            raise IndexError
        if tag in known:
            name, functions = known[tag]
            message[name] = _finish(functions.read(reader))
            if reader.position != at:
                raise ProtocolError(f"The tagged field {tag} does not have its declared size.")
    return at


def _write_tagged_fields(output: bytearray, known: _TaggedFields, message: Message) -> None:
    present = [(tag, functions, message[name]) for tag, (name, functions) in known.items() if name in message]
    _write_varint(output, len(present))
    for tag, functions, value in present:
        encoded = _finish(functions.write(bytearray(), value))
        _write_varint(output, tag)
        _write_varint(output, len(encoded))
        output += encoded
