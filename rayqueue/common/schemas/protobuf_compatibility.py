"""Decides whether a reader with one Protobuf schema can read the records that were written with another one.

The rules are those of "Updating A Message Type" in Protobuf's language guide. In addition, the reader must have each of
the writer's messages under the same name, because a deserializer finds its class by that name.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from google.protobuf.descriptor import Descriptor, FieldDescriptor, FileDescriptor
from google.protobuf.descriptor_pb2 import FieldDescriptorProto

from rayqueue.common.schemas.protobuf_repairs import declared_name, is_enum_scope

# The types in each group have the same encoding.
_INTERCHANGEABLE = (
    {"int32", "int64", "uint32", "uint64", "bool"},
    {"int32", "int64", "uint32", "uint64", "enum"},
    {"sint32", "sint64"},
    {"fixed32", "sfixed32"},
    {"fixed64", "sfixed64"},
    {"string", "bytes"},
)
# A list of any other type can be packed, which a singular field cannot read.
_NEVER_PACKED = ("string", "bytes", "message", "group")


def find_problems(reader: FileDescriptor, writer: FileDescriptor) -> Iterator[str]:
    """Yields the reasons why the reader cannot read the writer's records."""
    readable = {message.full_name: message for message in _with_nested(reader.message_types_by_name.values())}
    pending: list[tuple[Descriptor, Descriptor]] = []
    for message in _with_nested(writer.message_types_by_name.values()):
        if message.full_name in readable:
            pending.append((readable[message.full_name], message))
        else:
            yield f"The reader lacks the message {message.full_name}."
    compared = set()
    for read, written in pending:  # The list grows by the types of the fields, which can be in other files.
        if (read.full_name, written.full_name) not in compared:
            compared.add((read.full_name, written.full_name))
            yield from _compare_messages(read, written, pending)


def _with_nested(messages: Iterable[Descriptor]) -> Iterator[Descriptor]:
    for message in messages:
        if not _is_map_entry(message) and not is_enum_scope(message.name):
            yield message
            yield from _with_nested(message.nested_types)


def _compare_messages(
    reader: Descriptor, writer: Descriptor, pending: list[tuple[Descriptor, Descriptor]]
) -> Iterator[str]:
    for written in writer.fields:
        read = reader.fields_by_number.get(written.number)
        if read is None and written.is_required:
            yield f"The reader lacks the required field {written.full_name}."
        elif read is None and _oneof(written):
            yield f"The reader lacks the field {written.full_name}, so its oneof would appear to be unset."
        elif read is not None and not _has_readable_type(read, written):
            yield f"The reader's field {read.full_name} is {_describe(read)}, but the writer's is {_describe(written)}."
        elif read is not None and read.message_type is not None:
            pending.append((read.message_type, written.message_type))
    for read in reader.fields:
        written = writer.fields_by_number.get(read.number)
        if read.is_required and not (written is not None and written.is_required):
            yield f"The reader requires the field {read.full_name}, which the writer can omit."
    for oneof in reader.oneofs:
        members = [writer.fields_by_number[one.number] for one in oneof.fields if one.number in writer.fields_by_number]
        if len({_oneof(member) or member.number for member in members}) > 1:
            yield f"The writer can set several fields of the reader's oneof {oneof.full_name} at the same time."


def _has_readable_type(read: FieldDescriptor, written: FieldDescriptor) -> bool:
    kinds = {_kind(read), _kind(written)}
    if written.is_repeated and not read.is_repeated and _kind(written) not in _NEVER_PACKED:
        return False
    if len(kinds) > 1:
        return any(kinds <= group for group in _INTERCHANGEABLE)
    if read.message_type is not None and (_is_map_entry(read.message_type) or _is_map_entry(written.message_type)):
        return True  # The name of an entry follows the name of its field.
    return _type_name(read) == _type_name(written)


def _oneof(field: FieldDescriptor) -> str:
    """Returns the name of the field's oneof, or "". Each proto3 `optional` field is in a synthetic oneof."""
    oneof = field.containing_oneof
    return oneof.name if oneof is not None and len(oneof.fields) > 1 else ""


def _is_map_entry(message: Descriptor) -> bool:
    return message.GetOptions().map_entry


def _kind(field: FieldDescriptor) -> str:
    return FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()


def _type_name(field: FieldDescriptor) -> str:
    named = field.message_type or field.enum_type
    return _kind(field) if named is None else declared_name(named.full_name)


def _describe(field: FieldDescriptor) -> str:
    return f"{'repeated ' if field.is_repeated else ''}{_type_name(field)}"
