"""Parses `.proto` source into a `FileDescriptorProto`, in time that is proportional to its length.

Like Confluent's registry, the parser checks only the grammar. It leaves the names of types as they were written, and
all options uninterpreted. `protobuf_files` completes the result to the descriptor that `protoc` would create.

Source: the language specifications for proto2, proto3 and editions in the Protobuf documentation.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from itertools import islice
from typing import Any

from google.protobuf import descriptor_pb2, text_encoding
from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto

from rayqueue.common.schemas.names import check_name_length
from rayqueue.common.schemas.protobuf_source import MAX_FIELD_NUMBER, camel_case, quote
from rayqueue.errors import InvalidSchema

_Field = FieldDescriptorProto
_MAX_ENUM_NUMBER = 2**31 - 1
_LABELS = {"optional": _Field.LABEL_OPTIONAL, "required": _Field.LABEL_REQUIRED, "repeated": _Field.LABEL_REPEATED}
_SCALAR_TYPES = {
    name.removeprefix("TYPE_").lower(): number
    for name, number in _Field.Type.items()
    if name not in ("TYPE_GROUP", "TYPE_MESSAGE", "TYPE_ENUM")
}
_CLOSING = {"{": "}", "[": "]"}
_WORD = re.compile(r"[A-Za-z0-9_.+-]+")
# The group is empty for a comment. A comment or a string without an end takes the rest, so no text is scanned twice.
_TOKEN = re.compile(
    rf"""//[^\n]*|/\*.*?\*/|(/\*.*|{_WORD.pattern}|"(?>[^"\\]|\\.)*+"?|'(?>[^'\\]|\\.)*+'?|\S)""", re.DOTALL
)
_ESCAPE = re.compile(
    rb"\\(?:([0-7]{1,3})|[xX]([0-9a-fA-F]{1,2})|((?:\\?u[0-9a-fA-F]{4})+|U[0-9a-fA-F]{8})|(.))", re.DOTALL
)
_CONTROL_CHARACTERS = {b"a": b"\a", b"b": b"\b", b"f": b"\f", b"n": b"\n", b"r": b"\r", b"t": b"\t", b"v": b"\v"}


def parse_source(source: str) -> FileDescriptorProto:
    """Returns the declarations of a file. Raises `InvalidSchema` if it has a syntax error."""
    parser = _Parser(source.removeprefix("\ufeff"))
    try:
        return parser.file()
    except (OverflowError, ValueError) as error:  # A descriptor also raises these for a number that is out of range.
        raise InvalidSchema(f"The Protobuf schema is invalid in line {parser.line()}: {str(error)[:200]}") from error


class _Parser:
    """Each method consumes the tokens of one construct, or raises `ValueError`."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._tokens = list(filter(None, _TOKEN.findall(source)))
        self._position = 0
        self._file = FileDescriptorProto()

    def line(self) -> int:
        """Returns the line of the last token that was consumed."""
        starts = (match.start() for match in _TOKEN.finditer(self._source) if match[1])
        start = next(islice(starts, max(self._position - 1, 0), None), len(self._source))
        return self._source.count("\n", 0, start) + 1

    # Declarations

    def file(self) -> FileDescriptorProto:
        file = self._file
        while self._peek():
            if self._accept(";") or self._definition(file, file.message_type):
                continue
            match self._take():
                case "syntax":
                    self._expect("=")
                    if (syntax := self._string().decode()) not in ("proto2", "proto3"):
                        raise ValueError(f"The syntax {syntax!r} is unknown.")
                    if syntax == "proto3":
                        file.syntax = syntax
                case "edition":
                    self._expect("=")
                    file.syntax = "editions"
                    file.edition = descriptor_pb2.Edition.Value(f"EDITION_{self._string().decode()}")
                case "package":
                    file.package = self._name()
                case "import":
                    self._import()
                case "service":
                    self._service(file.service.add(name=self._word()))
                    continue
                case token:
                    raise ValueError(f"A declaration cannot start with {token!r}.")
            self._expect(";")
        return file

    def _import(self) -> None:
        if self._accept("option"):
            self._file.option_dependency.append(self._string().decode())
            return
        if self._accept("public"):
            self._file.public_dependency.append(len(self._file.dependency))
        elif self._accept("weak"):
            self._file.weak_dependency.append(len(self._file.dependency))
        self._file.dependency.append(self._string().decode())

    def _definition(self, scope: Any, messages: Any) -> bool:
        """Parses a statement that both a file and a message can contain. Returns whether the next one is such."""
        if self._peek() in ("export", "local") and self._peek(1) in ("message", "enum") and self._peek(2) != "=":
            self._take()  # Visibility only restricts the imports of other files.
        if self._accept("message"):
            self._message(messages.add(name=self._word()))
        elif self._accept("enum"):
            self._enum(scope.enum_type.add(name=self._word()))
        elif self._accept("extend"):
            extendee = check_name_length(self._name())
            for _ in self._statements():
                self._field(scope.extension.add(extendee=extendee), messages)
        else:
            return self._option_statement(scope)
        return True

    def _message(self, message: DescriptorProto) -> None:
        for _ in self._statements():
            if self._accept("oneof"):
                oneof = message.oneof_decl.add(name=self._word())
                for _ in self._statements():
                    if not self._option_statement(oneof):
                        self._field(message.field.add(oneof_index=len(message.oneof_decl) - 1), message.nested_type)
            elif self._accept("reserved"):
                self._reserved(message, MAX_FIELD_NUMBER, end_offset=1)
            elif self._accept("extensions"):
                self._extension_ranges(message)
            elif not self._definition(message, message.nested_type):
                self._field(message.field.add(), message.nested_type)
        names = {declaration.name for declaration in (*message.field, *message.oneof_decl)}
        for field in message.field:
            if field.proto3_optional:  # Such a field is the only member of a oneof, which follows the declared ones.
                name = "_" + field.name.removeprefix("_")
                if name in names:
                    name = f"X{name}" if f"X{name}" not in names else f"X{field.number}{name}"
                names.add(name)
                field.oneof_index = len(message.oneof_decl)
                message.oneof_decl.add(name=name)

    def _field(self, field: FieldDescriptorProto, messages: Any) -> None:
        label = self._label()
        field.label = _LABELS.get(label, _Field.LABEL_OPTIONAL)
        if label == "optional" and self._file.syntax == "proto3" and not field.HasField("oneof_index"):
            field.proto3_optional = True
        kind = self._name()
        nested = None
        if kind == "map" and self._accept("<"):
            nested = self._map_entry(messages)
            field.label = _Field.LABEL_REPEATED
        field.name = self._word()
        if nested is not None:
            kind = nested.name = camel_case(f"_{field.name}") + "Entry"
        elif kind == "group":
            nested = messages.add(name=field.name)
            field.type, field.name, kind = _Field.TYPE_GROUP, field.name.lower(), field.name
        _set_type(field, kind)
        field.json_name = camel_case(field.name)
        self._expect("=")
        field.number = _integer(self._signed_word())
        for _ in self._option_list():
            if self._accept("json_name", "="):
                field.json_name = self._string().decode()
            elif self._accept("default", "="):
                field.default_value = self._default(field)
            else:
                self._option(field)
        if nested is not None and field.type == _Field.TYPE_GROUP:
            self._message(nested)
        else:
            self._expect(";")

    def _label(self) -> str:
        """Returns a field's label, or "". A fully qualified type can follow it without a space."""
        label, dot, kind = self._peek().partition(".")
        if label not in _LABELS:
            return ""
        if dot:
            self._tokens[self._position] = dot + kind
        else:
            self._take()
        return label

    def _map_entry(self, messages: Any) -> DescriptorProto:
        entry: DescriptorProto = messages.add(options={"map_entry": True})
        for number, name, end in ((1, "key", ","), (2, "value", ">")):
            field = entry.field.add(name=name, json_name=name, number=number, label=_Field.LABEL_OPTIONAL)
            _set_type(field, self._name())
            self._expect(end)
        return entry

    def _default(self, field: FieldDescriptorProto) -> str:
        """Returns a default in the form that descriptors use."""
        value = self._string() if self._is_at_string() else self._signed_word().encode()
        if field.type == _Field.TYPE_BYTES:
            return text_encoding.CEscape(value, as_utf8=False)
        text = value.decode(errors="replace")
        if field.type_name or field.type in (_Field.TYPE_STRING, _Field.TYPE_BOOL):
            return text
        if field.type in (_Field.TYPE_FLOAT, _Field.TYPE_DOUBLE):
            return _shortest_float(text, is_double=field.type == _Field.TYPE_DOUBLE)
        return str(_integer(text))

    def _enum(self, enum: Any) -> None:
        for _ in self._statements():
            if self._peek(1) != "=" and self._accept("reserved"):
                self._reserved(enum, _MAX_ENUM_NUMBER, end_offset=0)
            elif self._peek(1) == "=" or not self._option_statement(enum):
                value = enum.value.add(name=self._word())
                self._expect("=")
                value.number = _integer(self._signed_word())
                for _ in self._option_list():
                    self._option(value)
                self._expect(";")

    def _service(self, service: Any) -> None:
        for _ in self._statements():
            if self._option_statement(service):
                continue
            self._expect("rpc")
            method = service.method.add(name=self._word())
            self._expect("(")
            if self._accept("stream"):
                method.client_streaming = True
            method.input_type = self._name()
            self._expect(")", "returns", "(")
            if self._accept("stream"):
                method.server_streaming = True
            method.output_type = self._name()
            self._expect(")")
            if not self._accept(";"):
                method.options.SetInParent()
                for _ in self._statements():
                    self._expect("option")
                    self._option(method)
                    self._expect(";")

    def _reserved(self, declaration: Any, maximum: int, end_offset: int) -> None:
        for _ in self._items():
            if self._is_at_string():
                declaration.reserved_name.append(self._string().decode())
            elif self._peek().isidentifier():
                declaration.reserved_name.append(self._word())
            else:
                first, last = self._range(maximum)
                declaration.reserved_range.add(start=first, end=last + end_offset)
        self._expect(";")

    def _extension_ranges(self, message: DescriptorProto) -> None:
        for _ in self._items():
            first, last = self._range(MAX_FIELD_NUMBER)
            added = message.extension_range.add(start=first, end=last + 1)
        for _ in self._option_list():  # A copy for each range of the statement would take quadratic memory.
            self._option(added)
        self._expect(";")

    def _range(self, maximum: int) -> tuple[int, int]:
        first = _integer(self._signed_word())
        if not self._accept("to"):
            return first, first
        return first, maximum if self._accept("max") else _integer(self._signed_word())

    # Options

    def _option_statement(self, declaration: Any) -> bool:
        if not self._accept("option"):
            return False
        self._option(declaration)
        self._expect(";")
        return True

    def _option(self, declaration: Any) -> None:
        option = declaration.options.uninterpreted_option.add()
        while not option.name or not self._accept("="):
            if self._accept("("):
                option.name.add(name_part=self._name(), is_extension=True)
                self._expect(")")
            else:
                for part in filter(None, self._word().split(".")):
                    option.name.add(name_part=part, is_extension=False)
        if self._is_at_string():
            option.string_value = self._string()
        elif self._peek() == "{":
            option.aggregate_value = " ".join(self._bracketed()[1:-1])
        else:
            option.identifier_value = " ".join(self._bracketed()) if self._peek() == "[" else self._signed_word()

    def _bracketed(self) -> list[str]:
        """Returns the tokens from an opening bracket to the one that closes it."""
        tokens: list[str] = []
        closing: list[str] = []
        while closing or not tokens:
            token = quote(self._string()) if self._is_at_string() else self._take()
            tokens.append(token)
            if token in _CLOSING:
                closing.append(_CLOSING[token])
            elif token in _CLOSING.values() and token != closing.pop():
                raise ValueError(f"{token!r} does not match the opening bracket.")
        return tokens

    # Sequences. Each yields when the caller must consume one element.

    def _statements(self) -> Iterator[None]:
        self._expect("{")
        while not self._accept("}"):
            if not self._accept(";"):
                yield

    def _option_list(self) -> Iterator[None]:
        if self._accept("["):
            while not self._accept("]"):
                yield
                self._accept(",")

    def _items(self) -> Iterator[None]:
        yield
        while self._accept(","):
            yield

    # Tokens

    def _peek(self, distance: int = 0) -> str:
        position = self._position + distance
        return self._tokens[position] if position < len(self._tokens) else ""

    def _take(self) -> str:
        if not (token := self._peek()):
            raise ValueError("The file ends too early.")
        self._position += 1
        return token

    def _accept(self, token: str, following: str = "") -> bool:
        if self._peek() != token or (following and self._peek(1) != following):
            return False
        self._position += 2 if following else 1
        return True

    def _expect(self, *tokens: str) -> None:
        for token in tokens:
            if (found := self._take()) != token:
                raise ValueError(f"Expected {token!r}, but found {found!r}.")

    def _word(self) -> str:
        if not _WORD.fullmatch(token := self._take()):
            raise ValueError(f"Expected a name or a number, but found {token!r}.")
        return token

    def _signed_word(self) -> str:
        return f"-{self._word()}" if self._accept("-") else self._word()

    def _name(self) -> str:
        """Returns a qualified name, which can have spaces around its dots."""
        parts = [self._word()]
        while parts[-1].endswith(".") or self._peek().startswith("."):
            parts.append(self._word())
        return "".join(parts)

    def _is_at_string(self) -> bool:
        return self._peek().startswith(('"', "'"))

    def _string(self) -> bytes:
        """Returns the content of one or more adjacent strings."""
        parts: list[bytes] = []
        while not parts or self._is_at_string():
            token = self._take()
            if len(token) < 2 or token[0] not in "\"'" or token[-1] != token[0]:
                raise ValueError(f"Expected a string, but found {token!r}.")
            parts.append(_ESCAPE.sub(_unescape, token[1:-1].encode(errors="replace")))
        return b"".join(parts)


def _set_type(field: FieldDescriptorProto, name: str) -> None:
    if name in _SCALAR_TYPES:
        field.type = _SCALAR_TYPES[name]
    else:
        field.type_name = name


def _integer(text: str) -> int:
    digits = text.lstrip("+-").lower()
    if digits.startswith("0x"):
        return int(text, 16)
    return int(text, 8 if digits.startswith("0") else 10)


def _shortest_float(text: str, is_double: bool) -> str:
    def rounded(number: float) -> float:
        return number if is_double else struct.unpack("f", struct.pack("f", number))[0]

    value = rounded(_integer(text) if "x" in text.lower() else float(text))
    short = f"{value:.{15 if is_double else 6}g}"
    return short if rounded(float(short)) == value else f"{value:.{17 if is_double else 9}g}"


def _unescape(match: re.Match[bytes]) -> bytes:
    octal, hexadecimal, code_points, character = match.groups()
    if code_points:  # Two of them can be a surrogate pair.
        text = match[0].decode("unicode_escape")
        return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace").encode()
    if character:
        return _CONTROL_CHARACTERS.get(character, character)
    return bytes([int(octal, 8) & 0xFF if octal else int(hexadecimal, 16)])
