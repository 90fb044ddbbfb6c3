"""Rewrites what Confluent's registry and Java accept, but Python's Protobuf library rejects.

No repair changes the encoding of a message or its position in the file, and none changes a file that `protoc` accepts
for proto3. `declared_name` reverses the changes of names.
"""

from __future__ import annotations

import re
from typing import Any

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto

from rayqueue.common.schemas.protobuf_options import declarations, qualify
from rayqueue.common.schemas.protobuf_source import camel_case, is_map_entry

_INVALID_CHARACTER = re.compile(r"-|(?<![^.])[0-9]")
_ESCAPED_CHARACTER = re.compile(r"__char([0-9]{2})__")
_ENUM_SCOPE_SUFFIX = "__EnumScope"
_ZERO_SUFFIX = "__ImplicitZero"


def escape_name(name: str) -> str:
    """Replaces the hyphens in a name, and the digits at the start of its parts."""
    return _INVALID_CHARACTER.sub(lambda match: f"__char{ord(match[0])}__", name)


def is_enum_scope(name: str) -> bool:
    """Returns whether a repair has added the message with this name, to contain an enum."""
    return name.endswith(_ENUM_SCOPE_SUFFIX)


def declared_name(name: str) -> str:
    """Returns a name or a full name of a repaired file as the schema has declared it."""
    if "__" not in name:
        return name
    *scopes, last = name.removesuffix(_ZERO_SUFFIX).split(".")
    name = ".".join([*(scope for scope in scopes if not is_enum_scope(scope)), last])
    return _ESCAPED_CHARACTER.sub(lambda match: chr(int(match[1])), name)


def repair(file: FileDescriptorProto, taken: set[str]) -> None:
    """Repairs a file in place. `taken` contains the full names in the other files, and receives the new ones."""
    if file.package:
        file.package = escape_name(file.package)
    for _, declaration in declarations(file):
        if declaration is not file and hasattr(declaration, "name"):
            declaration.name = escape_name(declaration.name)
    messages = [(scope, found) for scope, found in declarations(file) if isinstance(found, DescriptorProto)]
    _repair_enums(file, file.package, file.message_type, taken, file.syntax)
    for scope, message in messages:
        _repair_enums(message, qualify(scope, message.name), message.nested_type, taken, file.syntax)
        _repair_fields(message)
        if message.options.map_entry:
            _repair_map_entry(message)


def simplify(file: FileDescriptorProto) -> None:
    """Removes what does not affect the columns of a file whose types are resolved, but can keep it from being loaded.

    These are extensions, defaults, and the mark on a map's entry that is also the type of a single field.
    """
    for entry in map_entries_of_single_fields(file):
        entry.options.ClearField("map_entry")
    file.ClearField("extension")
    for _, declaration in declarations(file):
        if isinstance(declaration, FieldDescriptorProto):
            declaration.ClearField("default_value")
        elif isinstance(declaration, DescriptorProto):
            declaration.ClearField("extension")


def map_entries_of_single_fields(file: FileDescriptorProto) -> list[DescriptorProto]:
    """Returns the messages that are marked as a map's entry, but are the type of a field that is not repeated."""
    single_types = set()
    entries = {}
    for scope, declaration in declarations(file):
        if isinstance(declaration, FieldDescriptorProto) and declaration.label != FieldDescriptorProto.LABEL_REPEATED:
            single_types.add(declaration.type_name)
        elif isinstance(declaration, DescriptorProto) and declaration.options.map_entry:
            entries[f".{qualify(scope, declaration.name)}"] = declaration
    return [entry for name, entry in entries.items() if name in single_types]


def _repair_enums(parent: Any, scope: str, messages: Any, taken: set[str], syntax: str) -> None:
    """In Java, each enum is the scope of its values, and its first value is the default even if that is not zero."""
    for declaration in (*messages, *parent.enum_type, *parent.extension):
        taken.add(qualify(scope, declaration.name))
    moved = []
    for index, enum in enumerate(parent.enum_type):
        if not enum.value or (syntax == "proto3" and enum.value[0].number != 0):
            if all(value.number != 0 for value in enum.value):
                enum.value.add(name=(enum.value[0] if enum.value else enum).name + _ZERO_SUFFIX, number=0)
            enum.value.sort(key=lambda value: value.number != 0)
        names = {qualify(scope, value.name) for value in enum.value}
        if taken.isdisjoint(names):
            taken |= names
        else:
            messages.add(name=enum.name + _ENUM_SCOPE_SUFFIX).enum_type.append(enum)
            moved.append(index)
    for index in reversed(moved):
        del parent.enum_type[index]


def _repair_fields(message: DescriptorProto) -> None:
    owners = {field.name: field.name for field in message.field}
    for oneof in message.oneof_decl:
        if oneof.name in owners:
            oneof.name += "__Oneof"
    for field in message.field:
        if owners.setdefault(field.json_name or camel_case(field.name), field.name) != field.name:
            for other in message.field:
                other.json_name = other.name
            break


def _repair_map_entry(entry: DescriptorProto) -> None:
    """Gives an explicit entry the form of a generated one. One that no map could have becomes an ordinary message."""
    if all(field.proto3_optional for field in entry.field if field.HasField("oneof_index")):
        del entry.oneof_decl[:]
        for field in entry.field:
            field.ClearField("oneof_index")
            field.ClearField("proto3_optional")
    entry.field.sort(key=lambda field: field.number)
    if not is_map_entry(entry):
        entry.options.ClearField("map_entry")
