"""Prints a Protobuf descriptor as `.proto` source.

Python's serializer registers descriptors, and Java's deserializer needs source. The output is also the normal form of a
schema, because it depends neither on comments and spacing nor on the way in which names were qualified.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from google.protobuf import message_factory, text_encoding, text_format
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    Edition,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    ServiceDescriptorProto,
    UninterpretedOption,
)
from google.protobuf.message import Message

MAX_FIELD_NUMBER = 2**29 - 1
_Field = FieldDescriptorProto
_INVALID_KEY_TYPES = (_Field.TYPE_FLOAT, _Field.TYPE_DOUBLE, _Field.TYPE_BYTES)


def to_source(file: Any, declared: FileDescriptorProto | None = None) -> str:
    """Returns source that compiles to an equivalent descriptor. It has no comments.

    Args:
        file: A `FileDescriptor`, whose pool defines the custom options.
        declared: The declarations to print, if they are not those of `file`.
    """
    printer = _Printer(file.pool, declared or FileDescriptorProto.FromString(file.serialized_pb))
    return "".join(f"{line}\n" for line in printer.lines())


def is_map_entry(message: DescriptorProto) -> bool:
    """Returns whether a message is marked as the entry of a map, and a map could have its fields."""
    if not message.options.map_entry or message.oneof_decl or message.extension_range:
        return False
    fields = [(field.name, field.number, field.label) for field in message.field]
    if fields != [("key", 1, _Field.LABEL_OPTIONAL), ("value", 2, _Field.LABEL_OPTIONAL)]:
        return False
    return not message.field[0].type_name and message.field[0].type not in _INVALID_KEY_TYPES


def uninterpreted_value(option: UninterpretedOption) -> str:
    """Returns the source of the value of an option that has no definition."""
    if option.HasField("aggregate_value"):
        return f"{{ {option.aggregate_value} }}"
    if option.HasField("string_value"):
        return quote(option.string_value)
    number = option.positive_int_value or option.negative_int_value or option.double_value
    return option.identifier_value or str(number)


class _Printer:
    """Yields the lines of each kind of declaration."""

    def __init__(self, pool: Any, file: FileDescriptorProto) -> None:
        self._pool = pool
        self._file = file
        self._syntax = self._file.syntax or "proto2"

    def lines(self) -> Iterator[str]:
        file = self._file
        if self._syntax == "editions":
            yield f'edition = "{Edition.Name(file.edition).removeprefix("EDITION_")}";'
        else:
            yield f'syntax = "{self._syntax}";'
        if file.package:
            yield f"package {file.package};"
        for number, path in enumerate(file.dependency):
            yield f"import {'public ' if number in file.public_dependency else ''}{quote(path)};"
        yield from self._option_statements(file)
        # A record identifies its message by position, so the order of the messages must not change.
        declarations = [
            *map(self._enum, file.enum_type),
            *self._messages_and_fields(file.message_type, [], file.extension, []),
            *map(self._service, file.service),
        ]
        for declaration in declarations:
            yield ""
            yield from declaration

    def _message_body(self, message: DescriptorProto) -> Iterator[str]:
        yield from self._option_statements(message)
        yield from self._reserved(message, end_offset=-1)
        for span in message.extension_range:
            yield f"extensions {_range(span.start, min(span.end - 1, MAX_FIELD_NUMBER))}{self._option_list(span)};"
        for part in self._messages_and_fields(
            message.nested_type, message.field, message.extension, message.oneof_decl
        ):
            yield from part
        for enum in message.enum_type:
            yield from self._enum(enum)

    def _messages_and_fields(self, messages: Any, fields: Any, extensions: Any, oneofs: Any) -> Iterator[Iterable[str]]:
        """Yields the declarations of one scope in an order from which the compiler derives the same list of messages.

        A map or a group declares a message implicitly, at the position of its field.
        """
        by_name = {message.name: message for message in messages}
        implicit = {
            message.name for field in (*fields, *extensions) if (message := self._implicit_message(field, by_name))
        }
        pending = iter(messages)

        def messages_before(last: DescriptorProto | None) -> Iterator[Iterable[str]]:
            for message in pending:
                if last is not None and message.name == last.name:
                    return
                if message.name not in implicit:
                    yield _block(f"message {message.name}", self._message_body(message))

        members: dict[int, list[FieldDescriptorProto]] = {}
        for field in filter(_is_in_oneof, fields):
            members.setdefault(field.oneof_index, []).append(field)
        for field in (*fields, *extensions):
            if (message := self._implicit_message(field, by_name)) is not None:
                yield from messages_before(message)
            if field.extendee:
                yield _block(f"extend {field.extendee}", self._field(field, by_name))
            elif not _is_in_oneof(field):
                yield self._field(field, by_name)
            elif field.oneof_index in members:
                oneof = oneofs[field.oneof_index]
                lines = (line for member in members.pop(field.oneof_index) for line in self._field(member, by_name))
                yield _block(f"oneof {oneof.name}", [*self._option_statements(oneof), *lines])
        yield from messages_before(None)

    def _implicit_message(self, field: FieldDescriptorProto, messages: dict[str, Any]) -> DescriptorProto | None:
        """Returns the entry of a map field or the message of a group, or None for any other field."""
        message = messages.get(field.type_name.rpartition(".")[2])
        if message is None:
            return None
        is_map = is_map_entry(message) and message.name == camel_case(f"_{field.name}") + "Entry"
        is_map &= field.label == _Field.LABEL_REPEATED and not (message.nested_type or message.enum_type)
        return message if is_map or field.type == _Field.TYPE_GROUP else None

    def _field(self, field: FieldDescriptorProto, messages: dict[str, Any]) -> Iterator[str]:
        options = [f"default = {_default(field)}"] if field.HasField("default_value") else []
        if field.json_name not in ("", camel_case(field.name)):
            options.append(f"json_name = {quote(field.json_name)}")
        number = f"= {field.number}{self._option_list(field, options)}"
        message = self._implicit_message(field, messages)
        if message is None:
            yield f"{self._label(field)}{_type(field)} {field.name} {number};"
        elif message.options.map_entry:
            yield f"map<{', '.join(map(_type, message.field))}> {field.name} {number};"
        else:
            yield from _block(f"{self._label(field)}group {message.name} {number}", self._message_body(message))

    def _label(self, field: FieldDescriptorProto) -> str:
        if field.label == _Field.LABEL_REPEATED:
            return "repeated "
        if field.label == _Field.LABEL_REQUIRED:
            return "required "
        return "optional " if field.proto3_optional or (self._syntax == "proto2" and not _is_in_oneof(field)) else ""

    def _enum(self, enum: EnumDescriptorProto) -> Iterator[str]:
        values = (f"{value.name} = {value.number}{self._option_list(value)};" for value in enum.value)
        return _block(f"enum {enum.name}", [*self._option_statements(enum), *self._reserved(enum, 0), *values])

    def _service(self, service: ServiceDescriptorProto) -> Iterator[str]:
        lines = list(self._option_statements(service))
        for method in service.method:
            request = f"{'stream ' if method.client_streaming else ''}{method.input_type}"
            response = f"{'stream ' if method.server_streaming else ''}{method.output_type}"
            head = f"rpc {method.name}({request}) returns ({response})"
            options = self._option_statements(method)
            lines += _block(head, options) if options else [f"{head};"]
        return _block(f"service {service.name}", lines)

    def _reserved(self, declaration: Any, end_offset: int) -> Iterator[str]:
        for span in declaration.reserved_range:
            yield f"reserved {_range(span.start, span.end + end_offset)};"
        for name in declaration.reserved_name:
            yield f"reserved {name if self._syntax == 'editions' else quote(name)};"

    # Options

    def _option_statements(self, declaration: Any) -> list[str]:
        return [f"option {option};" for option in self._options(declaration)]

    def _option_list(self, declaration: Any, first: Iterable[str] = ()) -> str:
        options = [*first, *self._options(declaration)]
        return f" [{', '.join(options)}]" if options else ""

    def _options(self, declaration: Any) -> Iterator[str]:
        if not declaration.HasField("options"):
            return
        for field, value in self._with_extensions(declaration.options).ListFields():
            name = f"(.{field.full_name})" if field.is_extension else field.name
            for item in value if field.is_repeated else [value]:
                if name == "uninterpreted_option":
                    parts = [f"({part.name_part})" if part.is_extension else part.name_part for part in item.name]
                    yield f"{'.'.join(parts)} = {uninterpreted_value(item)}"
                else:
                    yield f"{name} = {_option_value(field, item)}"

    def _with_extensions(self, options: Message) -> Message:
        """Parses options again in the schema's pool, which is the only one that knows its custom options."""
        try:
            descriptor = self._pool.FindMessageTypeByName(options.DESCRIPTOR.full_name)
        except KeyError:  # The schema does not import descriptor.proto, so it has no custom options.
            return options
        return message_factory.GetMessageClass(descriptor).FromString(options.SerializeToString())


def _block(head: str, body: Iterable[str]) -> Iterator[str]:
    yield f"{head} {{"
    yield from (f"  {line}" for line in body)
    yield "}"


def _is_in_oneof(field: FieldDescriptorProto) -> bool:
    return field.HasField("oneof_index") and not field.proto3_optional


def _type(field: FieldDescriptorProto) -> str:
    return field.type_name or _Field.Type.Name(field.type).removeprefix("TYPE_").lower()


def _default(field: FieldDescriptorProto) -> str:
    if field.type == _Field.TYPE_STRING:
        return quote(field.default_value)
    # The descriptor has the default of a bytes field in its escaped form.
    return f'"{field.default_value}"' if field.type == _Field.TYPE_BYTES else field.default_value


def _option_value(field: Any, value: Any) -> str:
    if isinstance(value, Message):
        return f"{{ {text_format.MessageToString(value, as_one_line=True)} }}"
    if isinstance(value, str | bytes):
        return quote(value)
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return field.enum_type.values_by_number[value].name
    return str(value).lower()


def _range(first: int, last: int) -> str:
    return str(first) if first == last else f"{first} to {last}"


def quote(text: str | bytes) -> str:
    """Returns a string literal."""
    return f'"{text_encoding.CEscape(text, as_utf8=isinstance(text, str))}"'


def camel_case(name: str) -> str:
    """Returns the name that a field has in JSON by default."""
    first, *others = name.split("_")
    return first + "".join(word[:1].upper() + word[1:] for word in others)
